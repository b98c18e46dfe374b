//! Submitted jobs, on machines with real accounts, sshd and a shared `/home`.

mod gangs;
mod identities;
mod master_port;
mod reinstalled;
mod removal;
mod stored;
mod submit;
mod takeover;
mod training;
mod upgrade;

use std::path::Path;
use std::process::Command;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::machine::Machine;

/// A program that records its start, and runs until the file `go` exists.
const JOB: &str = "sh -c 'echo {i} >>starts; echo output {i}; until [ -e go ]; do sleep 0.2; done'";

/// Copies a file or a directory to this machine. It replaces a file as a package manager does,
/// so running processes keep the old one.
fn install(machine: &Machine, source: &Path, target: &str) {
    let copy = format!("/proc/{}/root{target}.new", machine.first_process());
    CliOutput::of(&["cp", target], Command::new("cp").arg("-r").arg(source).arg(copy)).ok();
    machine.sh("root", &format!("mv {target}.new {target}")).ok();
}

fn install_torchrun(machine: &Machine) {
    // The default of these options crashes Debian 12's torchrun. They redirect only a process
    // that does not exist.
    let script = "#!/bin/sh\nPET_REDIRECTS=9:1 PET_TEE=9:1 exec /usr/bin/torchrun \"$@\"";
    machine.write("root", "/run/bin/torchrun", script);
}
