//! A node that is stopped or loses its log output disturbs no client. [`crate::mission`] crashes
//! nodes.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;

/// A leader that gets SIGTERM transfers its leadership before it exits with code 0. A client that
/// writes all the time gets no error.
#[test]
fn stopped_leader_transfers_leadership() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40999);
    let leader = cluster.leader();
    let stopped = AtomicBool::new(false);
    let endpoints = cluster.endpoints();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut after = 0;
            for i in 0.. {
                let name = format!("i{i}");
                let out = Command::new(binary())
                    .args(["--endpoints", &endpoints, "allocate", &name, "--worker", "w"])
                    .args(["--ports", "1"])
                    .output()
                    .expect("the CLI runs");
                assert!(out.status.success(), "{name}: {}", String::from_utf8_lossy(&out.stderr));
                after += usize::from(stopped.load(Ordering::Acquire));
                if after == 10 {
                    return;
                }
            }
        });
        let code = cluster.terminate(leader);
        stopped.store(true, Ordering::Release);
        assert_eq!(code, Some(0));
        writer.join().expect("the writer");
    });
    let log = cluster.log(leader);
    assert!(log.contains("transferring leadership"), "{log}");
    assert_unique(&cluster.list());
}

/// The log of the node goes to a closed pipe, as with `serve … 2>&1 | head`. The node must keep
/// serving.
#[test]
fn node_survives_a_closed_log_pipe() {
    let mut cluster = Cluster::prepare(1);
    let mut command = Command::new("bash");
    command.args(["-c", "exec 2> >(true); wait $!; exec \"$@\"", "bash", binary()]);
    command.args(cluster.serve_args(0)).args(["--log-level", "trace"]);
    cluster.spawn_as(0, command);
    cluster.leader();
    cluster.worker("w", 40_999);
    cluster.assert_serving();
    assert_eq!(cluster.terminate(0), Some(0));
}
