//! Membership changes through the CLI, most of them while clients write.

use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::load::{failed_calls, under_load};
use portwarden_runner::members::{is_voter, member, member_ids, spawn_at_port, start_joining};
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

/// A leader that is removed first transfers its leadership.
#[test]
fn removing_the_leader_fails_no_write_under_load() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let id = cluster.nodes[leader].id;
    under_load(&mut cluster, 2, |cluster, load| {
        load.wait_for_progress(5);
        // If another node is still starting, the removal would leave no majority, and the leader
        // refuses it.
        cluster.wait_until_healthy();
        cluster.cli(&["member", "remove", &id.to_string()]).ok();
        load.wait_for_progress(10);
        assert_eq!(failed_calls(load), 0);
        assert_eq!(cluster.ended(leader), Some(0));
    });
    assert_eq!(member_ids(&cluster).len(), 2);
}

/// The cluster grows from three nodes to five, and shrinks to three others. Clients write all the
/// time, and the leader is killed during each change.
#[test]
fn membership_changes_survive_leader_crashes_under_load() {
    let mut cluster = Cluster::start(3);
    under_load(&mut cluster, 3, |cluster, load| {
        for id in [4, 5] {
            start_joining(cluster, id);
            let promoting = in_background(cluster, &["member", "promote", &id.to_string()]);
            restart_leader(cluster);
            promoting.join().expect("the command");
            wait_for("the promotion", || {
                cluster.cli(&["member", "promote", &id.to_string(), "--timeout", "30s"]);
                is_voter(cluster, id).then_some(())
            });
            load.wait_for_progress(5);
        }
        for id in [1, 2] {
            let removing = in_background(cluster, &["member", "remove", &id.to_string()]);
            restart_leader(cluster);
            removing.join().expect("the command");
            wait_for("the removal", || {
                cluster.cli(&["member", "remove", &id.to_string(), "--timeout", "30s"]);
                (!member_ids(cluster).contains(&id)).then_some(())
            });
            load.wait_for_progress(5);
        }
    });
    wait_for("a healthy cluster of the last three nodes", || {
        let check = cluster.cli_at(&endpoints(&cluster, 3..5), &["status", "--check"]);
        (check.code() == 0).then_some(())
    });
    assert_eq!(member_ids(&cluster), [3, 4, 5]);
}

/// The client addresses of some nodes, as a value for `--endpoints`.
fn endpoints(cluster: &Cluster, nodes: std::ops::Range<usize>) -> String {
    nodes.map(|at| cluster.nodes[at].client()).collect::<Vec<_>>().join(",")
}

/// Kills the leader, and starts it again.
fn restart_leader(cluster: &mut Cluster) {
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.spawn(leader);
}

/// Runs a CLI command in another thread. The command may fail.
fn in_background(cluster: &Cluster, args: &[&str]) -> std::thread::JoinHandle<()> {
    let endpoints = cluster.endpoints();
    let args: Vec<String> = args.iter().map(ToString::to_string).collect();
    std::thread::spawn(move || {
        let ran = std::process::Command::new(binary())
            .args(["--endpoints", &endpoints, "--timeout", "20s"])
            .args(args)
            .output();
        ran.expect("the CLI runs");
    })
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
    assert!(status["problems"].to_string().contains("member 4 was added and has not joined"));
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

/// The log that a new learner needs is purged, so it gets a snapshot.
#[test]
fn learner_catches_up_by_snapshot_and_becomes_a_voter() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-every", "20"]);
    cluster.worker("w", 41999);
    for i in 0..60 {
        cluster.cli(&["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"]).ok();
    }
    let at = start_joining(&mut cluster, 4);
    cluster.cli(&["member", "promote", "4", "--timeout", "60s"]).ok();

    // A promotion tolerates some lag, so the read waits for the last grant.
    let last = cluster.line("get i59 -o json").ok()["token"].to_string();
    let list = ["list", "--stale", "--min-revision", &last, "--timeout", "60s", "-o", "json"];
    let stale = cluster.cli_at(&cluster.nodes[at].client(), &list).ok();
    assert_eq!(stale.as_array().expect("an array").len(), 60);
    assert!(cluster.metric(at, "portwarden_snapshots_installed_total") >= Some(1.0));
}

/// A node that is down is a problem in `status`, until it runs again.
#[test]
fn status_names_unreachable_member() {
    let mut cluster = Cluster::start(3);
    cluster.cli(&["status", "--check"]).ok();
    let follower = (cluster.leader() + 1) % 3;
    cluster.kill(follower);
    let id = cluster.nodes[follower].id;
    let problem = format!("member {id} at");
    wait_for("status to show the problem", || {
        let ran = cluster.cli(&["status", "--check", "-o", "json"]);
        (ran.code() == 1 && ran.stdout().contains(&problem)).then_some(())
    });
    cluster.spawn(follower);
    wait_for("all members to be healthy", || {
        (cluster.cli(&["status", "--check"]).code() == 0).then_some(())
    });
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

/// A machine often replaces a dead one at the same address. The error must name the command that
/// removes the dead member.
#[test]
fn joining_at_the_address_of_a_dead_member_is_refused() {
    let mut cluster = Cluster::start(3);
    cluster.kill(2);
    let at = cluster.add_joining(4);
    let (own, dead) = (cluster.nodes[at].peer(), cluster.nodes[2].peer());
    spawn_at_port(&mut cluster, at, &own, &dead);
    assert!(cluster.ended(at).is_some_and(|code| code != 0));
    let log = cluster.log(at);
    assert!(log.contains(&format!("{dead} is the address of member 3")), "{log}");
    assert!(log.contains("portwarden member remove 3"), "{log}");
    cluster.cli(&["member", "remove", "3"]).ok();
    spawn_at_port(&mut cluster, at, &own, &dead);
    wait_for("the node to be a member", || member(&cluster, 4));
}
