//! The filters and the output of `portwarden watch`. `tests/scenarios/watches` tests crashes.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use serde_json::Value;

/// The current revision of the table.
fn revision(cluster: &Cluster) -> u64 {
    cluster.cli(&["status", "-o", "json"]).ok()["revision"].as_u64().expect("a revision")
}

/// Makes three changes: it allocates, confirms and releases.
fn make_three_changes(cluster: &Cluster, name: &str, flags: &[&str]) {
    let wait_flags = ["--timeout", "60s", "-o", "json"];
    let allocate = ["allocate", name, "--ports", "1", "--uid", "u"];
    let token =
        cluster.cli(&[&allocate[..], flags, &wait_flags[..]].concat()).ok()["token"].to_string();
    for command in ["confirm", "release"] {
        cluster.cli(&[&[command, name, "--token", &token][..], &wait_flags[..]].concat()).ok();
    }
}

/// The type and the name of each event that a watch has printed.
fn events(watch: &Spawned) -> Vec<(String, String)> {
    let field = |event: &Value, key: &str| event[key].as_str().expect("a string").to_string();
    watch.json_lines().iter().map(|e| (field(e, "type"), field(e, "name"))).collect()
}

#[test]
fn filters_select_events() {
    let cluster = Cluster::start(3);
    for worker in ["w1", "w2"] {
        cluster.worker(worker, 40_003);
    }
    let from = (revision(&cluster) + 1).to_string();
    let watch = |flags: &[&str]| {
        let args = ["watch", "--from-revision", &from, "-o", "json"];
        Spawned::cli(&cluster, &[&args[..], flags].concat())
    };
    let by_worker = watch(&["--worker", "w2"]);
    let by_label = watch(&["--selector", "team=ml"]);
    let by_prefix = watch(&["--prefix", "web-"]);
    let all = watch(&[]);
    make_three_changes(&cluster, "web-1", &["--worker", "w1"]);
    make_three_changes(&cluster, "qwen-1", &["--worker", "w2", "--label", "team=ml"]);
    cluster.cli(&["worker", "cordon", "w1"]).ok();
    cluster.cli(&["worker", "cordon", "w2"]).ok();
    let lease =
        cluster.cli(&["lease", "grant", "--ttl", "60s", "-o", "json"]).ok()["id"].to_string();
    let life = |name: &str| ["allocated", "confirmed", "released"].map(|t| (t.into(), name.into()));
    let cordoned = |name: &str| ("worker".to_string(), name.to_string());
    let (web, qwen): (Vec<_>, Vec<_>) = (life("web-1").into(), life("qwen-1").into());
    let lease = vec![("lease_granted".to_string(), lease)];
    let workers = vec![cordoned("w1"), cordoned("w2")];
    for (mut watch, expected) in [
        (all, [web.clone(), qwen.clone(), workers, lease].concat()),
        (by_worker, [qwen.clone(), vec![cordoned("w2")]].concat()),
        (by_label, qwen),
        (by_prefix, web),
    ] {
        wait_for("all matching events", || (events(&watch).len() >= expected.len()).then_some(()));
        assert_eq!(events(&watch), expected);
        assert_eq!(watch.terminate(), 0);
    }
}

#[test]
fn watch_ends_when_its_output_is_closed() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    let mut watch = Command::new(binary())
        .args(["--endpoints", &cluster.endpoints(), "watch", "--from-revision", "1"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    assert!(lines.next().expect("a line").expect("text").starts_with("REVISION"));
    assert!(lines.next().expect("a line").expect("text").contains("worker"));
    drop(lines);
    make_three_changes(&cluster, "a", &["--worker", "w"]);
    let status = wait_for("the watch to end", || watch.try_wait().expect("its status"));
    assert_eq!(status.code(), Some(0));
    cluster.cli_at("127.0.0.1:1", &["watch", "--timeout", "300ms"]).refused(6, "127.0.0.1:1");
}
