//! `status` reports the loss of the quorum.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::wait::wait_for;

#[test]
fn status_shows_no_leader_without_a_quorum() {
    let mut cluster = Cluster::start(2);
    let leader = cluster.leader();
    cluster.kill(1 - leader);

    let status = wait_for("the loss of the quorum in the status", || {
        let status = cluster.cli(&["status", "-o", "json"]).json()?;
        status["problems"].to_string().contains("no quorum: 1 of 2").then_some(status)
    });
    assert!(status["leader"].is_null(), "{status}");
}
