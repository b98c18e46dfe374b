//! Checks with `strace` that the nodes sync their disks before they acknowledge a write.

use std::path::PathBuf;
use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::wait::wait_for;

/// The number of acknowledged writes.
const WRITES: usize = 40;

/// The file to which `strace` writes the system calls of one node.
struct Trace(PathBuf);

impl Trace {
    fn text(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap_or_default()
    }

    /// The number of calls of any of these system calls.
    fn count(&self, calls: &[&str]) -> usize {
        let begun = |line: &str| {
            let call = line.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ');
            calls.iter().any(|name| call.strip_prefix(name).is_some_and(|c| c.starts_with('(')))
        };
        self.text().lines().filter(|line| begun(line)).count()
    }

    /// The number of calls that make data durable.
    fn syncs(&self) -> usize {
        self.count(&["fsync", "fdatasync"])
    }
}

/// Field failures sled-1351 and sled-1452: flushed data was gone after a power loss, because sled
/// calls `sync_file_range`, which makes nothing durable. portwarden replaces that function with one
/// that calls `fdatasync` (docs/decisions/0002-sled-durability.md). This test fails if the
/// replacement stops working.
#[test]
fn acknowledged_writes_are_synced_on_a_majority() {
    let mut cluster = Cluster::prepare(3);
    let traces: Vec<_> =
        (0..3).map(|at| Trace(cluster.dir().join(format!("strace-{at}")))).collect();
    for (at, trace) in traces.iter().enumerate() {
        let mut command = Command::new("strace");
        // With -D, `strace` runs as a grandchild. So the pid, the signals and the exit code of the
        // child are those of the node. `strace` ends with the node.
        command.args([
            "-D",
            "-f",
            "-e",
            "trace=fsync,fdatasync,sync_file_range",
            "-e",
            "signal=none",
        ]);
        command.arg("-o").arg(&trace.0).arg(binary()).args(cluster.serve_args(at));
        cluster.spawn_as(at, command);
    }
    cluster.leader();
    cluster.worker("w", 40_063);

    let before: Vec<_> = traces.iter().map(Trace::syncs).collect();
    for i in 0..WRITES {
        cluster.cli(&["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"]).ok();
    }
    let during: Vec<_> = traces.iter().zip(before).map(|(t, before)| t.syncs() - before).collect();
    let syncing = during.iter().filter(|count| **count >= WRITES).count();
    assert!(syncing >= 2, "{WRITES} acknowledged writes, syncs per node: {during:?}");

    for at in 0..3 {
        assert_eq!(cluster.terminate(at), Some(0));
    }
    for (at, trace) in traces.iter().enumerate() {
        wait_for("strace to end with its node", || {
            trace.text().contains("+++ exited with 0 +++").then_some(())
        });
        let ineffective = trace.count(&["sync_file_range"]);
        assert_eq!(ineffective, 0, "node {at} called sync_file_range, which makes nothing durable");
    }
    eprintln!("{WRITES} writes, syncs per node: {during:?}");
}
