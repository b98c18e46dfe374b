//! The nodes compare digests of their tables. A replica that differs must exit; a planted bug makes
//! it differ.

use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::wait::wait_for;

/// Starts one replica with a bug that makes the result of a command depend on the process. The
/// replica must detect the difference and exit with a message that contains its id and both
/// digests. The other two continue and still agree. `choose` gets the index of the leader and
/// returns the index of the replica with the bug.
fn replica_with_bug_exits(choose: impl Fn(usize) -> usize) {
    let mut cluster = Cluster::start_with(3, &["--checkpoint-every", "4"]);
    cluster.worker("w", 40_063);
    let differing = choose(cluster.leader());
    let leader = cluster.leader();
    cluster.kill(differing);
    let mut buggy = Command::new(binary());
    buggy.args(cluster.serve_args(differing)).env(portwarden_planted::CHOSEN, "depends-on-process");
    cluster.spawn_as(differing, buggy);
    if differing == leader {
        // A restarted leader is a follower.
        make_leader(&cluster, differing);
    }
    cluster.cli(&["worker", "quarantine", "w", "--port", "40050", "--reason", "seen"]).ok();
    for i in 0..8 {
        let args = ["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"];
        let ran = cluster.cli(&[&args[..], &["--timeout", "20s"]].concat());
        // Exit status 6 means that the leader has just exited.
        assert!(matches!(ran.code(), 0 | 6), "{}", ran.stderr());
    }
    assert_eq!(cluster.ended(differing), Some(portwarden_server::DISAGREES_EXIT));
    let log_text = cluster.log(differing);
    let (id, line) = (cluster.nodes[differing].id, "does not agree with the cluster: at log entry");
    let line = log_text.lines().find(|l| l.starts_with("portwarden:") && l.contains(line));
    let line = line.unwrap_or_else(|| panic!("the log lacks the reason of the exit: {log_text}"));
    assert!(line.contains(&format!("node {id} ")) && line.contains("revision"), "{line}");
    let hex = |word: &&str| word.len() == 64 && word.chars().all(|c| c.is_ascii_hexdigit());
    let words: Vec<_> = line.split([' ', ',', ';']).collect();
    let digests: Vec<_> = words.iter().copied().filter(hex).collect();
    assert!(digests.len() == 2 && digests[0] != digests[1], "{line}");

    wait_for("the status to name the cause", || {
        let status = cluster.cli(&["status", "-o", "json"]).ok();
        problems::member_has(&status, id, Kind::MemberTableDiffers).then_some(())
    });

    // The other two continue, and still agree.
    let others: Vec<_> = (0..3).filter(|at| *at != differing).collect();
    let before = cluster.cli(&["status", "-o", "json"]).ok()["revision"].as_f64();
    for i in 8..16 {
        let args = ["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"];
        cluster.cli(&[&args[..], &["--timeout", "20s"]].concat()).ok();
    }
    for at in others {
        wait_for("the others to agree", || {
            let agreed = cluster.metric(at, "portwarden_checkpoint_revision");
            (agreed > before).then_some(())
        });
    }
}

/// Transfers the leadership to a node, once it has caught up.
fn make_leader(cluster: &Cluster, wanted: usize) {
    let id = cluster.nodes[wanted].id.to_string();
    wait_for("the wanted leader", || {
        let transfer = cluster.cli(&["member", "transfer-leader", &id]);
        (transfer.code() == 0 && cluster.leader() == wanted).then_some(())
    });
}

#[test]
fn follower_that_differs_exits() {
    replica_with_bug_exits(|leader| (leader + 1) % 3);
}

#[test]
fn leader_that_differs_exits() {
    replica_with_bug_exits(|leader| leader);
}
