//! The logs explain a slow request, as `docs/guides/monitoring.md` describes.

use std::process::Command;

use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;

const GUIDE: &str = include_str!("../../../docs/guides/monitoring.md");

/// Waits for a line that has all these parts in the log of a node.
fn wait_for_line(cluster: &Cluster, at: usize, parts: &[&str]) -> String {
    wait_for(&format!("{parts:?} in the log of node {at}"), || {
        let has_parts = |line: &&str| parts.iter().all(|part| line.contains(part));
        cluster.log(at).lines().find(has_parts).map(String::from)
    })
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("no {start:?} in {text}")).0
}

fn slow_down_disk(cluster: &Cluster, at: usize) -> Spawned {
    let mut command = Command::new("strace");
    command.args(["-f", "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=4s"]);
    command.args(["-p", &cluster.pids()[at].to_string()]);
    let strace = Spawned::start(cluster, format!("strace-{at}"), command);
    strace.wait_for_stderr("attached");
    strace
}

#[test]
fn id_in_the_error_leads_to_the_slow_disks() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let _straces = followers.map(|at| slow_down_disk(&cluster, at));

    let endpoint = cluster.nodes[followers[0]].client();
    let error = cluster.cli_at(&endpoint, &["allocate", "a", "--ports=1", "--timeout=3s"]).stderr();

    let id = between(&error, "(request id ", ")");
    wait_for_line(&cluster, leader, &["WARN", id, "Allocate", "commit_ms="]);
    for at in followers {
        wait_for_line(&cluster, at, &["slow disk sync"]);
    }
}

#[test]
fn abandoned_json_request_shows_the_missing_leader() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let survivor = (leader + 2) % 3;
    cluster.kill((leader + 1) % 3);
    cluster.kill(leader);

    curl(&cluster, survivor, "Leases/List", "{}");

    let line = wait_for_line(&cluster, survivor, &["WARN", "abandoned request", "my-id"]);
    assert!(line.contains("no_leader_ms=") && !line.contains("commit_ms="), "{line}");
}

#[test]
fn filter_of_the_guide_shows_a_request_on_both_nodes() {
    let cluster = Cluster::start_with(3, &["--log-level", between(GUIDE, "`--log-level ", "`")]);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;

    curl(&cluster, follower, "Leases/Grant", r#"{"ttlMs": 60000}"#);

    wait_for_line(&cluster, follower, &["my-id", "took_ms="]);
    wait_for_line(&cluster, leader, &["my-id", "took_ms=", "forwarded=true"]);

    let is_noise = |line: &str| line.contains("openraft") && !line.contains("ERROR");
    assert!(!cluster.log(leader).lines().any(is_noise), "{}", cluster.log(leader));
}

/// Sends a request with the id `my-id`, and disconnects if there is no response within 3 s.
fn curl(cluster: &Cluster, at: usize, method: &str, json: &str) {
    let mut curl = Command::new("curl");
    curl.args(["-m", "3", "-H", "Content-Type: application/json", "-H", "X-Request-Id: my-id"]);
    curl.args(["-d", json, &format!("{}/portwarden.v1.{method}", cluster.nodes[at].client())]);
    curl.output().unwrap();
}
