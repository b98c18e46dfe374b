//! Membership changes through the CLI. `tests/scenarios/membership` has those under faults.

use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::members::{member, member_ids, spawn_at_port, start_joining};
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::block_on;
use portwarden_server::membership::MEMBERS_MAX;
use portwarden_table::FEATURE_LEVEL;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::metadata::MetadataValue;

/// A learner does not start elections, so it must ask the members whether it still belongs to the
/// cluster. The leader that removed it is not the leader any more, and does not contact it.
#[test]
fn learner_removed_while_down_exits_at_its_next_start() {
    let mut cluster = Cluster::start(3);
    let at = start_joining(&mut cluster, 4);
    cluster.kill(at);
    cluster.cli(&["member", "remove", "4"]).ok();
    restart_leader(&mut cluster);
    cluster.leader();
    cluster.spawn(at);
    assert_eq!(cluster.ended(at), Some(1));
    assert!(cluster.log(at).contains("node 4 was removed from the cluster"), "{}", cluster.log(at));
}

/// Kills the leader, and starts it again.
fn restart_leader(cluster: &mut Cluster) {
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.spawn(leader);
}

/// `member add` and `serve --join` can run in either order, and are idempotent. `status` shows a
/// member that has not joined yet, and this member cannot vote.
#[test]
fn member_add_and_join_work_in_either_order() {
    let mut cluster = Cluster::start(3);
    let at = cluster.add_joining(4);
    let (peer, client) = (cluster.nodes[at].peer(), cluster.nodes[at].client());
    let add = ["member", "add", "4", "--peer", &peer, "--client", &client];
    cluster.cli(&add).ok();
    cluster.cli(&add).ok();
    let mut promotion = Spawned::cli(&cluster, &["member", "promote", "4", "--timeout", "3m"]);
    let began = Instant::now();
    cluster.cli(&["member", "promote", "4", "--timeout", "10s"]).refused(4, "has not joined yet");
    assert!(began.elapsed().as_secs() >= 10, "the promotion gave up before its timeout");

    let status = cluster.cli(&["status", "-o", "json"]).ok();
    assert!(problems::member_has(&status, 4, Kind::MemberPending), "{status}");
    let pending = || member(&cluster, 4).map(|member| member["pending"].clone());
    assert_eq!(pending(), Some(Value::Bool(true)));
    cluster.spawn(at);
    let joined = |found: &Value| found["state"] == "follower" && found["pending"] == false;
    wait_for("the node to join", || joined(&member(&cluster, 4)?).then_some(()));
    assert_eq!(promotion.ended(), 0, "the promotion waits until the node has joined");
    cluster.cli(&add).ok();
    // The node starts again with its data. It is already a member.
    cluster.kill(at);
    cluster.spawn(at);
    wait_for("the node to run again", || {
        (member(&cluster, 4)?["state"] == "follower").then_some(())
    });
    // With an empty data directory it would be another node under the same id, so it is refused.
    cluster.kill(at);
    std::fs::remove_dir_all(cluster.data_dir(at)).expect("its data");
    cluster.spawn(at);
    assert_eq!(cluster.ended(at), Some(1));
    assert!(cluster.log(at).contains("must join under a new id"), "{}", cluster.log(at));
}

/// An operator adds an address at which somebody else listens. This server answers each call with
/// the refusal that the caller was removed from the cluster. A node ends only if more than half of
/// the other voters claim this.
#[test]
fn added_member_cannot_end_the_others() {
    let mut cluster = Cluster::start(3);
    block_on(async {
        let (sender, mut called) = mpsc::unbounded_channel();
        let refuse = move || {
            let _ = sender.send(());
            let mut status = Status::failed_precondition("you were removed from the cluster");
            let kind = MetadataValue::from_static("sender-removed");
            status.metadata_mut().insert("portwarden-refusal", kind);
            async { status.into_http::<Body>() }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let app = Router::new().fallback(refuse);
        tokio::spawn(async move { axum::serve(listener, app).await });

        cluster.cli(&["member", "add", "7", "--peer", &address, "--client", "127.0.0.1:1"]).ok();
        restart_leader(&mut cluster);
        cluster.leader();
        while called.try_recv().is_ok() {}
        // Each node sends a probe to all members.
        for node in &cluster.nodes {
            cluster.cli_at(&node.client(), &["status"]).ok();
            called.recv().await.expect("a call");
        }
    });
    // A removed node runs for 3 s more.
    std::thread::sleep(Duration::from_secs(4));
    cluster.assert_running();
    cluster.cli(&["worker", "list"]).ok();
}

#[test]
fn number_of_members_is_limited() {
    let cluster = Cluster::start(1);
    let add = |id: u64| {
        let (id, peer, client) = (id.to_string(), format!("127.0.0.1:{id}"), format!("h:{id}"));
        cluster.cli(&["member", "add", &id, "--peer", &peer, "--client", &client])
    };
    (2..=MEMBERS_MAX as u64).for_each(|id| drop(add(id).ok()));
    add(MEMBERS_MAX as u64 + 1).refused(4, "the cluster has 16 members");
    assert_eq!(member_ids(&cluster).len(), MEMBERS_MAX);
}

/// The feature level can only be raised, and only to a level that every member supports.
#[test]
fn feature_level_rises_only_to_a_level_that_all_support() {
    let cluster = Cluster::start(3);
    let revision = || cluster.cli(&["status", "-o", "json"]).ok()["revision"].clone();
    let (shown, before) = (cluster.cli(&["status", "-o", "wide"]).stdout(), revision());
    let (level, next) = (FEATURE_LEVEL.to_string(), (FEATURE_LEVEL + 1).to_string());
    assert!(shown.contains(&format!("\nlevel:        {level}\n")), "{shown}");
    let set = |level: &str| cluster.cli(&["member", "set-feature-level", level, "-o", "json"]);
    assert_eq!(set(&level).ok()["feature_level"], FEATURE_LEVEL);
    set("1").refused(4, "cannot be lowered to 1");
    set(&next).refused(4, &format!("supports feature levels up to {level}, not {next}: upgrade"));
    set("0").refused(2, "0");
    assert_eq!(revision(), before);
}

#[test]
fn client_address_can_change_at_a_restart() {
    let mut cluster = Cluster::start(3);
    let moved = (cluster.leader() + 1) % 3;
    let (id, old) = (cluster.nodes[moved].id, cluster.nodes[moved].client());
    let new = old.replace(":7601", ":7611");
    cluster.kill(moved);
    spawn_at_port(&mut cluster, moved, &old, &new);
    let shown = |cluster: &Cluster| member(cluster, id).is_some_and(|m| m["endpoint"] == *new);
    wait_for("the new address", || shown(&cluster).then_some(()));
    wait_for("the membership to have the new address", || {
        let leader = cluster.leader();
        cluster.log(leader).contains("have new client addresses").then_some(())
    });
    cluster.kill(moved);
    assert!(shown(&cluster), "the new address must be known while the node is down");
}
