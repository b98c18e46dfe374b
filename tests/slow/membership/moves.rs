//! Members that continue at another peer address, and copies of data directories that try to.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use portwarden_runner::backups::copy_dir;
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::members::spawn_at_port;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;

fn new_address(cluster: &Cluster, at: usize) -> String {
    cluster.nodes[at].peer().replace(":7701", ":7711")
}

/// Starts a node with its data directory at another peer address.
fn spawn_elsewhere(cluster: &mut Cluster, at: usize) {
    let (old, new) = (cluster.nodes[at].peer(), new_address(cluster, at));
    spawn_at_port(cluster, at, &old, &new);
}

/// Copies the data directory of a node.
fn copy_data(cluster: &Cluster, at: usize) -> PathBuf {
    let copy = cluster.dir().join("copy");
    copy_dir(&cluster.data_dir(at), &copy);
    copy
}

/// The command that starts a node on a copy of its data directory, at other addresses.
fn on_copy(cluster: &Cluster, at: usize, copy: &Path) -> Command {
    let original = cluster.data_dir(at).display().to_string();
    let (old, new) = (cluster.nodes[at].peer(), new_address(cluster, at));
    let args = cluster.serve_args(at).into_iter().map(|arg| {
        if arg == original {
            copy.display().to_string()
        } else {
            arg.replace(&old, &new).replace(":7601", ":7611").replace(":7801", ":7811")
        }
    });
    let mut command = Command::new(binary());
    command.args(args).stdin(Stdio::null());
    command
}

/// Starts a node that must end with this error.
fn assert_refused(cluster: &Cluster, node: Command, says: &str) {
    let mut node = Spawned::start(cluster, "the copy".into(), node);
    assert_ne!(node.ended(), 0);
    assert!(node.stderr().contains(says), "{}", node.stderr());
}

fn allocate(cluster: &Cluster, name: &str) {
    cluster.cli(&["allocate", name, "--worker", "w", "--ports", "1"]).ok();
}

fn peer_address(cluster: &Cluster, at: usize) -> Option<String> {
    let id = cluster.nodes[at].id;
    let members = cluster.cli(&["member", "list", "-o", "json"]).json()?;
    let member = members.as_array()?.iter().find(|member| member["id"] == id)?.clone();
    Some(member["peer_endpoint"].as_str()?.into())
}

/// Starts another node, and waits until it is a member.
fn add_learner(cluster: &mut Cluster) -> usize {
    let at = cluster.add_joining(cluster.nodes.len() as u64 + 1);
    cluster.spawn(at);
    wait_for("the learner to join", || peer_address(cluster, at));
    at
}

#[test]
fn member_continues_at_another_address_and_votes_there() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let leader = cluster.leader();
    let (moved, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(moved);
    allocate(&cluster, "a");
    spawn_elsewhere(&mut cluster, moved);
    cluster.wait_until_healthy();
    assert_eq!(peer_address(&cluster, moved), Some(new_address(&cluster, moved)));
    cluster.kill(other);
    allocate(&cluster, "b");
    cluster.kill(leader);
    cluster.spawn(other);
    cluster.leader();
    allocate(&cluster, "c");
    cluster.spawn(leader);
    cluster.wait_until_healthy();
    assert_eq!(cluster.list().len(), 3);
    assert_unique(&cluster.list());
}

/// A single other voter is not enough. A copy at the old address could form a majority with the
/// third one.
#[test]
fn moved_member_waits_for_a_majority_of_the_others() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    cluster.kill(1);
    cluster.kill(2);
    spawn_elsewhere(&mut cluster, 1);
    wait_for("the node to wait", || {
        cluster.log(1).contains("a majority of the other voters has recorded").then_some(())
    });
    let first = cluster.nodes[0].client();
    let read = cluster.cli_at(&first, &["list", "--timeout", "3s"]);
    assert_eq!(read.code(), 6, "two of three nodes run, but one has moved: {}", read.stderr());
    assert_eq!(cluster.terminate(1), Some(0), "a node that waits can be stopped");
    spawn_elsewhere(&mut cluster, 1);
    cluster.spawn(2);
    cluster.wait_until_healthy();
    allocate(&cluster, "a");
}

/// The node ends before it receives the entry with its new address, and the next election needs its
/// vote.
#[test]
fn recorded_move_needs_no_leader_after_a_restart() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let moved = (cluster.leader() + 1) % 3;
    cluster.kill(moved);
    let (old, new) = (cluster.nodes[moved].peer(), new_address(&cluster, moved));
    let mut command = Command::new(binary());
    command.args(cluster.serve_args(moved).into_iter().map(|arg| arg.replace(&old, &new)));
    command.env("FAILPOINTS", "move-recorded=pause");
    cluster.spawn_as(moved, command);
    wait_for("the move", || (peer_address(&cluster, moved)? == new).then_some(()));
    // The second entry carries a commit index after the move to the other follower.
    allocate(&cluster, "a");
    allocate(&cluster, "b");
    cluster.kill(moved);
    cluster.kill(cluster.leader());
    spawn_elsewhere(&mut cluster, moved);
    cluster.leader();
    allocate(&cluster, "c");
}

#[test]
fn status_names_the_way_out_if_a_majority_has_moved() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    (1..3).for_each(|at| cluster.kill(at));
    for at in 1..3 {
        spawn_elsewhere(&mut cluster, at);
        wait_for("the node to wait", || cluster.log(at).contains("old addresses").then_some(()));
    }
    let status = wait_for("the last heartbeat to be outdated", || {
        let status = cluster.cli_at(&cluster.nodes[0].client(), &["status"]).stdout();
        status.contains("no quorum").then_some(status)
    });
    assert!(status.contains("start the others at their recorded addresses"), "{status}");
    assert!(status.contains(&format!("at {} is unreachable", cluster.nodes[1].peer())), "{status}");
    // One node at its old address is enough to record the move of the other one.
    cluster.kill(1);
    cluster.spawn(1);
    cluster.wait_until_healthy();
    assert_eq!(peer_address(&cluster, 2), Some(new_address(&cluster, 2)));
}

#[test]
fn copy_is_refused_while_the_original_runs() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let original = (cluster.leader() + 1) % 3;
    cluster.kill(original);
    let copy = copy_data(&cluster, original);
    cluster.spawn(original);
    cluster.wait_until_healthy();
    let (id, address) = (cluster.nodes[original].id, cluster.nodes[original].peer());
    let says = format!("node {id} still runs at {address}");
    assert_refused(&cluster, on_copy(&cluster, original, &copy), &says);
    cluster.wait_until_healthy();
    assert_eq!(peer_address(&cluster, original), Some(address));
}

/// Copies the directory of a follower, lets it acknowledge a further entry, and kills it. Returns
/// the follower, the copy, and the term of that entry.
fn outdated_copy(cluster: &mut Cluster) -> (usize, PathBuf, f64) {
    cluster.worker("w", 40_063);
    let leader = cluster.leader();
    let (original, third) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(original);
    let copy = copy_data(cluster, original);
    cluster.spawn(original);
    cluster.wait_until_healthy();
    // Without the third node, the original must acknowledge the next entry of the leader.
    cluster.kill(third);
    let id = cluster.nodes[leader].id.to_string();
    let mut attempts = 0..;
    let term = wait_for("an entry of the leader", || {
        cluster.cli(&["member", "transfer-leader", &id]).ok();
        let term = cluster.metric(leader, "portwarden_term")?;
        allocate(cluster, &format!("a-{}", attempts.next()?));
        (cluster.leader() == leader).then_some(term)
    });
    cluster.spawn(third);
    cluster.wait_until_healthy();
    cluster.kill(original);
    (original, copy, term)
}

#[test]
fn outdated_copy_is_refused_at_another_address() {
    let mut cluster = Cluster::start(3);
    let (original, copy, _) = outdated_copy(&mut cluster);
    let says = "copy of its data directory that is outdated";
    assert_refused(&cluster, on_copy(&cluster, original, &copy), says);
    cluster.spawn(original);
    cluster.wait_until_healthy();
}

/// The original can acknowledge entries after the copy has checked its directory.
#[test]
fn leader_refuses_an_outdated_copy_that_has_passed_its_own_check() {
    let mut cluster = Cluster::start(3);
    let (original, copy, term) = outdated_copy(&mut cluster);
    let mut unchecked = on_copy(&cluster, original, &copy);
    unchecked.env("FAILPOINTS", "probes-lost=return");
    let unchecked = Spawned::start(&cluster, "the copy".into(), unchecked);
    // Only a leader of a later term may accept the copy.
    wait_for("the refusal", || {
        let is_refused = unchecked.stderr().contains("lacks acknowledged entries");
        let has_later_term = cluster.metric((original + 1) % 3, "portwarden_term")? > term;
        (is_refused || has_later_term).then_some(())
    });
}

/// The original is only slow, and the cluster needs it. A move in the log would cut it off for
/// ever.
#[test]
fn leader_begins_no_move_that_the_other_voters_cannot_commit() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let leader = cluster.leader();
    let (original, third) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(third);
    cluster.pause(original);
    let copy = on_copy(&cluster, original, &copy_data(&cluster, original));
    let copy = Spawned::start(&cluster, "the copy".into(), copy);
    copy.wait_for_stderr("too few of the other voters are live");
    cluster.resume(original);
    allocate(&cluster, "a");
}

/// A machine is frozen, and its disk continues on another machine. When the first one wakes up, it
/// must not vote.
#[test]
fn process_that_wakes_up_after_the_move_ends() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let original = (cluster.leader() + 1) % 3;
    cluster.pause(original);
    let copy = copy_data(&cluster, original);
    let successor = on_copy(&cluster, original, &copy);
    let mut successor = Spawned::start(&cluster, "the successor".into(), successor);
    let moved = new_address(&cluster, original);
    wait_for("the move", || (peer_address(&cluster, original)? == moved).then_some(()));
    allocate(&cluster, "a");
    cluster.resume(original);
    assert!(cluster.ended(original).is_some_and(|code| code != 0));
    successor.assert_running();
    allocate(&cluster, "b");
}

/// A learner has no other voter to ask about the move of the only one.
#[test]
fn learner_follows_the_only_voter_to_another_address() {
    let mut cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    let learner = add_learner(&mut cluster);
    cluster.kill(0);
    spawn_elsewhere(&mut cluster, 0);
    allocate(&cluster, "a");
    cluster.wait_until_healthy();
    assert_eq!(peer_address(&cluster, 0), Some(new_address(&cluster, 0)));
    let id = cluster.nodes[learner].id.to_string();
    cluster.cli(&["member", "promote", &id]).ok();
}

/// The member that was down has the old address in its log. The leader at the new one must be able
/// to send it the rest.
#[test]
fn member_that_missed_a_move_accepts_the_moved_leader() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let absent = add_learner(&mut cluster);
    cluster.kill(absent);
    let moved = (cluster.leader() + 1) % 3;
    cluster.kill(moved);
    spawn_elsewhere(&mut cluster, moved);
    let address = new_address(&cluster, moved);
    wait_for("the move", || (peer_address(&cluster, moved)? == address).then_some(()));
    let id = cluster.nodes[moved].id.to_string();
    wait_for("the moved member to lead", || {
        (cluster.cli(&["member", "transfer-leader", &id]).code() == 0).then_some(())
    });
    cluster.spawn(absent);
    let id = cluster.nodes[absent].id.to_string();
    cluster.cli(&["member", "promote", &id, "--timeout", "30s"]).ok();
    allocate(&cluster, "a");
}

/// The log of the learner has no address at which a voter still runs, so only the leader can report
/// its own move.
#[test]
fn member_that_missed_the_moves_of_all_voters_catches_up() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let absent = add_learner(&mut cluster);
    let endpoint = cluster.nodes[absent].client();
    let serves = |cluster: &Cluster| {
        (cluster.cli_at(&endpoint, &["list", "--timeout", "2s"]).code() == 0).then_some(())
    };
    wait_for("the learner to serve", || serves(&cluster));
    cluster.kill(absent);
    for at in 0..3 {
        cluster.kill(at);
        spawn_elsewhere(&mut cluster, at);
        wait_for("the move", || {
            cluster.log(at).contains("the cluster has recorded the new address").then_some(())
        });
    }
    cluster.spawn(absent);
    wait_for("the learner to serve again", || serves(&cluster));
    cluster.wait_until_healthy();
}
