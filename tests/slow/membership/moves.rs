//! A real process that continues at another peer address. `tests/scenarios/moves` has the rules.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::members::{member, spawn_at_port, wait_for_log};

#[test]
fn moved_member_can_be_stopped_while_it_waits() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let old = cluster.nodes[1].peer();
    let new = old.replace(":7701", ":7711");

    cluster.kill(1);
    cluster.kill(2);
    spawn_at_port(&mut cluster, 1, &old, &new);
    wait_for_log(&cluster, 1, "a majority of the other voters has recorded");
    assert_eq!(cluster.terminate(1), Some(0));

    spawn_at_port(&mut cluster, 1, &old, &new);
    cluster.spawn(2);
    cluster.wait_until_healthy();
    let moved = member(&cluster, cluster.nodes[1].id).expect("the member");
    assert_eq!(moved["peer_endpoint"], new);
}
