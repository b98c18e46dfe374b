//! A committed entry that panics. A failpoint plays the bug, in the nodes and in `recover`.

use std::process::Command;

use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::tls::{self, Certificates};
use portwarden_runner::wait::wait_for;
use portwarden_storage::PANIC_EXIT;

/// The program, with a rule that panics after it has quarantined a port.
fn buggy_program() -> Command {
    let mut command = Command::new(binary());
    command.env("FAILPOINTS", "quarantine=panic(a broken rule)");
    command
}

fn spawn_buggy(cluster: &mut Cluster) {
    let mut command = buggy_program();
    command.args(cluster.serve_args(0));
    cluster.spawn_as(0, command);
}

fn recover(cluster: &Cluster, flags: &[&str]) -> CliOutput {
    let mut command = buggy_program();
    command.args(["recover", "-o", "json", "--data-dir"]).arg(cluster.data_dir(0)).args(flags);
    CliOutput::of(flags, &mut command)
}

#[test]
fn recover_stops_before_an_entry_that_panics_only_on_request() {
    let certificates = Certificates::new();
    certificates.create("client alice --role admin");
    let alice = certificates.flags("alice");
    let call = |cluster: &Cluster, line: &str| tls::call(cluster, &alice, line);
    let start = |cluster: &mut Cluster| {
        spawn_buggy(cluster);
        wait_for("the node to serve", || (call(cluster, "list").code() == 0).then_some(()));
    };

    let mut cluster = Cluster::prepare(1);
    tls::certify(&mut cluster, 0, &certificates);
    start(&mut cluster);
    call(&cluster, "worker register w --address 127.0.0.1 --range service=40000-40001").ok();
    call(&cluster, "allocate before --worker w --ports 1").ok();

    // The node exits at the entry, and again after a restart.
    call(&cluster, "worker quarantine w --port 40001 --reason poison --timeout 3s");
    assert_eq!(cluster.ended(0), Some(PANIC_EXIT));
    spawn_buggy(&mut cluster);
    assert_eq!(cluster.ended(0), Some(PANIC_EXIT));

    // Its log names the entry, the command and the caller.
    let inspected = recover(&cluster, &["--inspect"]).ok();
    let index = inspected["panics_at"].as_u64().expect("the index of the entry");
    assert!(inspected["index"].as_u64() >= Some(index), "{inspected}");
    let log = cluster.log(0);
    let has_line = |parts: &[&str]| log.lines().any(|l| parts.iter().all(|part| l.contains(part)));
    assert!(has_line(&[&format!("entry {index} "), "a broken rule"]), "{log}");
    assert!(has_line(&["alice", "Quarantine", "poison"]), "{log}");

    recover(&cluster, &[]).refused(4, "--stop-before-panic");
    recover(&cluster, &["--stop-before-panic"]).ok();

    // The new cluster has the earlier allocation, and no part of the entry.
    start(&mut cluster);
    call(&cluster, "get before").ok();
    let confirm = format!("recover --confirm alice --data-dir {}", cluster.data_dir(0).display());
    call(&cluster, &confirm).ok();
    call(&cluster, "worker verify w").ok();
    let after = call(&cluster, "allocate after --worker w --ports 1 -o json").ok();
    assert_eq!(after["ports"][0]["number"], 40_001);
}
