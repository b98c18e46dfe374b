//! Identity checks between nodes. A node refuses a peer that lost its disk, runs on a copy of
//! another data directory, or belongs to another cluster. It also refuses requests that are
//! addressed to another node. `tests/scenarios/identity` has the cases that need no real files.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use portwarden_proto::peer::Header;
use portwarden_runner::backups::copy_dir;
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::peer::Peer;
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::block_on;
use portwarden_storage::codec::Position;
use portwarden_storage::{DataDir, Progress};
use tonic::Code;

/// A node that is refused must exit within 10 s. The limit is higher for busy machines.
const REFUSED_WITHIN: Duration = Duration::from_secs(15);

/// The data directory has its identity file, but no log. The node exits without contacting its
/// peers. A remaining snapshot does not help, because it lacks later votes and log entries.
#[test]
fn node_without_its_log_does_not_start() {
    let mut cluster = Cluster::start_with(3, &["--snapshot-every", "10"]);
    cluster.worker("w", 40063);
    let snapshots = cluster.data_dir(2).join("snapshots");
    wait_for("a snapshot", || {
        cluster.cli(&["lease", "grant", "--ttl", "60s"]).ok();
        let mut files = std::fs::read_dir(&snapshots).ok()?.filter_map(Result::ok);
        files.any(|file| file.path().extension().is_some_and(|is| is == "snap")).then_some(())
    });
    cluster.kill(2);
    for part in ["log", "snapshots"] {
        std::fs::remove_dir_all(cluster.data_dir(2).join(part)).expect("a part of its data");
        cluster.spawn(2);
        assert!(cluster.ended(2).is_some_and(|code| code != 0));
        let log = cluster.log(2);
        let last = log.lines().last().unwrap_or_default();
        for message in ["was node 3 of cluster", "its log is gone", "--join"] {
            assert!(last.contains(message), "the error lacks {message:?}: {last}");
        }
    }
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
}

/// Two processes run on copies of one data directory, with the same incarnation. The process that
/// is not at the address of the member is refused and exits. The other one continues, and still
/// counts for the majority.
#[test]
fn copy_of_a_data_directory_is_refused() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    let leader = cluster.leader();
    let original = (leader + 1) % 3;
    cluster.kill(original);
    let twin_dir = cluster.dir().join("twin");
    copy_dir(&cluster.data_dir(original), &twin_dir);
    cluster.spawn(original);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();

    let address = cluster.nodes[original].peer();
    let mut args = cluster.serve_args(original);
    for arg in &mut args {
        if *arg == cluster.data_dir(original).display().to_string() {
            *arg = twin_dir.display().to_string();
        }
        for (port, other) in [(":7601", ":7611"), (":7701", ":7711"), (":7801", ":7811")] {
            if arg.ends_with(port) && !arg.contains('=') {
                *arg = arg.replace(port, other);
            }
        }
    }
    args.extend(["--advertise-peer".into(), address.clone()]);
    let started = Instant::now();
    let twin = Command::new(binary()).args(&args).stdin(Stdio::null()).output().expect("it runs");
    let said = String::from_utf8_lossy(&twin.stderr);
    assert!(started.elapsed() < REFUSED_WITHIN, "{said}");
    assert!(!twin.status.success(), "{said}");
    let id = cluster.nodes[original].id;
    let runs = format!("node {id} runs at {address}");
    // The peers may also notice that the copy lacks entries which the original has acknowledged
    // since.
    let older = format!("node {id} started over a copy of its data directory that is outdated");
    assert!(said.contains(&runs) || said.contains(&older), "{said}");
    assert!(said.contains("a copy of its data directory"), "{said}");

    let third = 3 - leader - original;
    cluster.kill(third);
    cluster.cli(&["allocate", "b", "--worker", "w", "--ports", "1", "--timeout", "30s"]).ok();
    let log = cluster.log(original);
    assert!(!log.contains("is refused by its peers"), "{log}");
    assert_unique(&cluster.list());
}

/// Stores a report about an entry that never existed, from a node that is no voter.
fn store_false_suspicion(cluster: &Cluster, at: usize) {
    let data = DataDir::open(&cluster.data_dir(at), 0).expect("its data directory");
    let entry = Position { term: 1_000, node: 9, index: 1 };
    data.store_suspicion(Progress { term: 1_000, leader: 9, entry }).expect("a new file");
}

/// With one suspected node, the leader clears it. With two, there is no leader.
#[test]
fn false_suspicion_needs_no_operator() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    cluster.wait_until_healthy();

    for suspected in [0..1, 0..2] {
        for at in suspected.clone() {
            cluster.kill(at);
            store_false_suspicion(&cluster, at);
        }
        for at in suspected {
            cluster.spawn(at);
        }
        cluster.wait_until_healthy();
        assert!(!cluster.data_dir(0).join("suspicion").exists());
    }
}

/// A node of another cluster runs at the address of a member. Both sides refuse the requests of
/// each other.
#[test]
fn node_of_another_cluster_is_refused() {
    let mut ours = Cluster::start(3);
    let mut theirs = Cluster::start(1);
    theirs.worker("theirs", 40063);
    ours.worker("ours", 40063);
    theirs.kill(0);
    ours.kill(0);
    let mut args = ours.serve_args(0);
    for arg in &mut args {
        if *arg == ours.data_dir(0).display().to_string() {
            *arg = theirs.data_dir(0).display().to_string();
        }
    }
    let mut command = Command::new(binary());
    command.args(args);
    ours.spawn_as(0, command);
    // A remaining node becomes the leader, commits this write, and sends requests to the address of
    // the third member.
    let two = [1, 2].map(|at| ours.nodes[at].client()).join(",");
    let args = ["allocate", "a", "--worker", "ours", "--ports", "1", "--timeout", "30s"];
    ours.cli_at(&two, &args).ok();
    wait_for("the refusal", || {
        let log = ours.log(0);
        (log.contains("belongs to cluster") && log.contains("calls from cluster")).then_some(())
    });
    // The foreign node is still a cluster of one node, with its own table.
    let workers =
        ours.cli_at(&ours.nodes[0].client(), &["worker", "list", "-o", "json", "--timeout", "30s"]);
    let workers = workers.ok();
    let names: Vec<_> = workers.as_array().expect("an array").iter().map(|w| &w["name"]).collect();
    assert_eq!(names, ["theirs"]);
}

/// The incarnation in the identity file of a node.
fn incarnation(cluster: &Cluster, at: usize) -> String {
    let text = std::fs::read_to_string(cluster.data_dir(at).join("identity")).expect("identity");
    let line = text.lines().find_map(|line| line.strip_prefix("incarnation "));
    line.expect("an incarnation").into()
}

/// Each request with a wrong or incomplete header fails with FAILED_PRECONDITION and the kind of
/// the error, and changes nothing.
#[test]
fn every_peer_request_checks_its_header() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    let (from, to) = (cluster.nodes[0].id, cluster.nodes[1].id);
    block_on(async {
        let mut one = Peer::to(&cluster.nodes[0].peer());
        let mut two = Peer::to(&cluster.nodes[1].peer());
        let ask = Header { from: to, to: from, ..Header::default() };
        let known = one.probe(ask).await.unwrap();
        let right = Header {
            cluster: known.cluster.clone(),
            from,
            to,
            from_incarnation: incarnation(&cluster, 0),
            to_incarnation: incarnation(&cluster, 1),
            from_session: known.session.clone(),
            peer: String::new(),
        };
        assert_eq!(known.incarnation, right.from_incarnation);
        let term = two.probe(right.clone()).await.unwrap().term;

        let other = || "other".to_string();
        let wrong: [(&str, Header, bool); 9] = [
            ("cluster", Header { cluster: other(), ..right.clone() }, true),
            ("receiver", Header { to: 9, ..right.clone() }, true),
            ("receiver", Header { to: from, ..right.clone() }, true),
            ("sender-incarnation", Header { from_incarnation: other(), ..right.clone() }, true),
            ("sender-session", Header { from_session: other(), ..right.clone() }, false),
            ("incomplete", Header { cluster: String::new(), ..right.clone() }, false),
            ("incomplete", Header { from_incarnation: String::new(), ..right.clone() }, false),
            ("incomplete", Header { from_session: String::new(), ..right.clone() }, false),
            ("incomplete", Header::default(), false),
        ];
        for (kind, header, probe_too) in wrong {
            let mut answers = two.send_all(&header).await;
            if probe_too {
                answers.push(("probe", two.probe(header.clone()).await.err()));
            }
            for (call, status) in answers {
                let status = status.unwrap_or_else(|| panic!("{call} was accepted: {header:?}"));
                assert_eq!(status.code(), Code::FailedPrecondition, "{call} {kind}: {status:?}");
                let said = status.metadata().get("portwarden-refusal").expect("a kind");
                assert_eq!(said, kind, "{call}: {status:?}");
            }
        }
        assert_eq!(
            two.probe(right.clone()).await.unwrap().term,
            term,
            "the node must not accept a vote"
        );
        // A header with another incarnation of the receiver means that the receiver was wiped.
        let wiped = Header { to_incarnation: other(), ..right.clone() };
        let status = two.probe(wiped).await.unwrap_err();
        assert_eq!(status.metadata().get("portwarden-refusal").unwrap(), "receiver-incarnation");
    });
    // The receiver asks the third node, which does not agree. So it continues.
    wait_for("the receiver to ask the others", || {
        cluster.log(1).contains("requests that this node shuts down").then_some(())
    });
    cluster.cli(&["worker", "get", "w"]).ok();
    cluster.assert_running();
}
