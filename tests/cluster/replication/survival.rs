//! A node that is stopped or loses its log output disturbs no client. [`crate::mission`] crashes
//! nodes.

use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;

/// The scenario `stopped_leader` shows that an orderly stop transfers the leadership.
#[test]
fn sigterm_stops_a_node_in_order() {
    let mut cluster = Cluster::start(1);
    assert_eq!(cluster.terminate(0), Some(0));
    let log = cluster.log(0);
    assert!(log.lines().any(|line| line.ends_with(" stopped")), "{log}");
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
