//! A machine that people share, made of namespaces. It needs root.
//!
//! It has the accounts alice, bob, carol and exporter, and its own network, boot id, `/etc`,
//! `/home`, `/run`, `/tmp` and `/var`. So portwarden runs there with all its default paths and
//! ports:
//!
//! ```ignore
//! let machine = Machine::new();
//! let _up = machine.up("root", "--worker w1");
//! machine.cli("alice", "run --ports 1 -- true").ok();
//! ```

mod floods;
mod hardware;
mod jobs;

use std::process::Command;
use std::time::Duration;

use portwarden_probes::stand_in::StandIn;
use serde_json::Value;

use self::hardware::Hardware;
pub use self::hardware::Kind;
use crate::cli::CliOutput;
use crate::cluster::Cluster;
use crate::network::{Host, Network};
use crate::spawned::Spawned;
use crate::wait::{WAIT_MAX, poll_within, wait_for, wait_within};

/// `up` prints this text once the machine can be used.
const IS_UP: &str = "To add another";

/// Dropping a machine kills all its processes.
pub struct Machine {
    init: Spawned,
    /// The process that [`Machine::start_up`] has started.
    pub up: Option<Spawned>,
    hardware: Hardware,
    /// No node of it is started. It has the directory for the output of processes.
    pub files: Cluster,
}

impl Machine {
    /// Boots a machine that has no network besides loopback.
    pub fn new() -> Machine {
        Machine::boot(Hardware::new(Host::isolated(), Kind::Watched))
    }

    /// Boots machines on one [`Network`].
    pub fn network(count: usize) -> Vec<Machine> {
        let mut network = Network::new();
        (0..count)
            .map(|_| Machine::boot(Hardware::new(network.add_host(), Kind::Watched)))
            .collect()
    }

    /// Boots a machine on which alice has this user id, and the other accounts the following ones.
    pub fn with_first_uid(host: Host, first_uid: u32) -> Machine {
        let mut hardware = Hardware::new(host, Kind::Watched);
        hardware.first_uid = first_uid;
        Machine::boot(hardware)
    }

    /// Boots a machine with a stand-in for NVIDIA's driver and with device nodes. Its program
    /// `probe` prints the devices and ports that its caller can use.
    pub fn with_driver(driver: StandIn) -> Machine {
        let mut hardware = Hardware::new(Host::isolated(), Kind::Watched);
        hardware.driver = Some(driver);

        let machine = Machine::boot(hardware);
        machine.sh("root", include_str!("devices.sh")).ok();
        machine.write("root", "/run/bin/probe", include_str!("probe.py"));
        machine
    }

    fn boot(hardware: Hardware) -> Machine {
        let files = Cluster::prepare(1);
        Machine { init: hardware.boot(&files), up: None, hardware, files }
    }

    /// The position of the machine in its network, from 1.
    pub fn number(&self) -> u8 {
        self.hardware.number()
    }

    pub fn driver(&self) -> &StandIn {
        self.hardware.driver.as_ref().expect("the machine has a driver")
    }

    /// The pid of the machine's first process, as the test sees it.
    pub fn first_process(&self) -> u32 {
        self.hardware.first_process(&self.init)
    }

    /// A shell command of a user, in the user's home directory.
    pub fn command(&self, user: &str, line: &str) -> Command {
        let mut command = self.hardware.enter(&self.init);
        command.env("HOME", format!("/home/{user}"));
        if self.hardware.driver.is_some() {
            command.env("LD_LIBRARY_PATH", "/run/lib");
        }
        command.args(["setpriv", "--reuid", user, "--regid", "65534", "--clear-groups"]);
        command.args(["sh", "-c", &format!("cd; {line}")]);
        command
    }

    /// Runs a shell command until it ends.
    pub fn sh(&self, user: &str, line: &str) -> CliOutput {
        CliOutput::of(&[user, line], &mut self.command(user, line))
    }

    /// Runs a `portwarden` subcommand until it ends.
    pub fn cli(&self, user: &str, line: &str) -> CliOutput {
        self.sh(user, &format!("portwarden {line}"))
    }

    /// Returns the trimmed output of a shell command that must succeed.
    pub fn output(&self, user: &str, line: &str) -> String {
        let output = self.sh(user, line);
        output.ok();
        output.stdout().trim().into()
    }

    /// Repeats a shell command until it succeeds with this output.
    pub fn wait_for_output(&self, user: &str, line: &str, expected: &str) {
        let is_expected = |ran: &CliOutput| ran.code() == 0 && ran.stdout().trim() == expected;
        self.repeat_until(user, line, expected, is_expected);
    }

    /// Waits until the status that this user sees contains `text`.
    pub fn wait_for_status(&self, user: &str, text: &str) {
        let has_text = |ran: &CliOutput| ran.stdout().contains(text);
        self.repeat_until(user, "portwarden status -o json", text, has_text);
    }

    /// Repeats a shell command until `is_done` accepts its result. Panics after [`WAIT_MAX`], with
    /// `what` and the last result in the message.
    fn repeat_until(
        &self,
        user: &str,
        line: &str,
        what: &str,
        is_done: impl Fn(&CliOutput) -> bool,
    ) {
        let mut last = String::new();
        let done = poll_within(WAIT_MAX, || {
            let ran = self.sh(user, line);
            last = format!("{:?}", ran.output);
            is_done(&ran).then_some(())
        });
        assert!(done.is_some(), "waited {WAIT_MAX:?} for {what:?} from `{line}`; last: {last}");
    }

    /// Starts a program, and writes its pid on the machine to `/tmp/USER`.
    pub fn spawn_program(&self, user: &str, line: &str) -> Spawned {
        let command = self.command(user, &format!("echo $$ >/tmp/{user}; exec {line}"));
        Spawned::start(&self.files, format!("{user}: {line}"), command)
    }

    /// Like [`Machine::spawn_program`], for a `portwarden` subcommand.
    pub fn spawn(&self, user: &str, line: &str) -> Spawned {
        self.spawn_program(user, &format!("portwarden {line}"))
    }

    /// Writes an executable file.
    pub fn write(&self, user: &str, file: &str, content: &str) {
        self.sh(user, &format!("cat >{file} <<'END'\n{content}\nEND\nchmod +x {file}")).ok();
    }

    /// Starts portwarden, and waits until it can be used.
    pub fn up(&self, user: &str, flags: &str) -> Spawned {
        let up = self.spawn(user, &format!("up {flags}"));
        wait_within(Duration::from_secs(180), "`up`", || up.stdout().contains(IS_UP).then_some(()));
        up
    }

    /// Starts portwarden with a join token of the machine at 10.65.0.1. `role` is `node` or
    /// `worker`.
    pub fn join(&self, first: &Machine, role: &str, flags: &str) -> Spawned {
        let token = first.cli("root", &format!("join-token create --role {role}")).stdout();
        self.sh("root", &format!("echo {} >/tmp/join.token", token.trim())).ok();
        self.up("root", &format!("{flags} --join 10.65.0.1 --join-token-file /tmp/join.token"))
    }

    /// Starts a program, and waits until its allocation is confirmed.
    pub fn run(&self, user: &str, name: &str) -> Spawned {
        let run = self.spawn(
            user,
            &format!("run {name} --ports 1 --lease-ttl 6s --listens none -- sleep 300"),
        );
        wait_for("the confirmation", || (self.get(user, name)?["phase"] == "BOUND").then_some(()));
        run
    }

    pub fn get(&self, user: &str, name: &str) -> Option<Value> {
        self.cli(user, &format!("get {name} -o json")).json()
    }
}
