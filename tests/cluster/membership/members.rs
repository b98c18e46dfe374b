//! Membership changes that the cluster refuses. [`crate::mission`] replaces nodes.

use portwarden_runner::cli::CliOutput;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::members::{member_ids, start_joining};

/// Every invalid change is refused with the reason and a solution, and the membership stays the
/// same.
#[test]
fn invalid_membership_changes_are_refused() {
    let mut cluster = Cluster::start(3);
    let at = start_joining(&mut cluster, 4);
    let leader = cluster.nodes[cluster.leader()].id.to_string();
    let refused = |ran: CliOutput, message: &str| ran.refused(4, message);
    for change in ["promote", "remove", "transfer-leader"] {
        cluster.cli(&["member", change, "9"]).refused(3, "there is no member 9");
    }
    refused(cluster.cli(&["member", "transfer-leader", "4"]), "is a learner, and cannot lead");
    let used = cluster.nodes[0].peer();
    let add = |cluster: &Cluster, id: &str, peer: &str, client: &str| {
        cluster.cli(&["member", "add", id, "--peer", peer, "--client", client])
    };
    refused(add(&cluster, "7", &used, "127.0.0.1:1"), "is the address of member 1");
    refused(add(&cluster, "1", "127.0.0.1:1", "127.0.0.1:2"), "does not change in place");
    cluster.cli(&["member", "add", "x", "--peer", "a:1", "--client", "a:2"]).refused(2, "x");
    cluster.cli(&["member", "add", "7", "--peer", "a", "--client", "a:2"]).refused(2, "HOST:PORT");
    cluster.cli(&["member", "remove", "0"]).refused(2, "0");
    // The id of a removed member is never used again.
    cluster.cli(&["member", "remove", "4"]).ok();
    cluster.cli(&["member", "remove", "4"]).refused(3, "there is no member 4");
    assert_eq!(cluster.ended(at), Some(0));
    refused(add(&cluster, "4", "127.0.0.1:1", "127.0.0.1:2"), "is never used again");
    // With a dead node among the three, removing another one would leave no majority.
    let down = (0..3).find(|at| cluster.nodes[*at].id.to_string() != leader).expect("a follower");
    let down_id = cluster.nodes[down].id.to_string();
    cluster.kill(down);
    let live = cluster.nodes.iter().map(|n| n.id.to_string());
    let live = live.take(3).find(|id| *id != down_id && *id != leader).expect("another follower");
    // The leader refuses it at once, while the last response of the dead node is still recent, and
    // also later.
    refused(cluster.cli(&["member", "remove", &live]), "no majority");
    refused(cluster.cli(&["member", "transfer-leader", &down_id]), "does not respond");
    assert_eq!(
        cluster.nodes[cluster.leader()].id.to_string(),
        leader,
        "the leadership must not change"
    );
    refused(cluster.cli(&["member", "remove", &live]), "no majority");
    assert_eq!(member_ids(&cluster), [1, 2, 3]);
}

#[test]
fn last_voter_cannot_be_removed() {
    let cluster = Cluster::start(1);
    cluster.cli(&["member", "remove", "1"]).refused(4, "is the last voter");
}
