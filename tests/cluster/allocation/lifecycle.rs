//! The life cycle of an allocation and of a worker, through the CLI.

use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::node::http_get;
use portwarden_runner::wait::wait_for;

#[test]
fn allocation_is_granted_confirmed_swapped_and_released() {
    let cluster = Cluster::start(3);
    cluster.worker("gpu1", 40002);
    let a = cluster
        .cli(&[
            "allocate",
            "qwen-1",
            "--worker",
            "gpu1",
            "--port",
            "http=40001",
            "--ports",
            "1",
            "--gpus",
            "1",
            "--gpu-memory",
            "8GiB",
            "--label",
            "team=ml",
            "--uid",
            "try-1",
            "-o",
            "json",
        ])
        .ok();
    assert_eq!(a["phase"], "RESERVED");
    assert_eq!(a["uid"], "try-1");
    assert_eq!(a["address"], "127.0.0.1");
    assert_eq!(a["gpus"][0]["memory_bytes"], 8u64 << 30);
    assert_eq!(a["gpus"][0]["exclusive"], false);
    assert_eq!(a["labels"]["team"], "ml");
    assert!(a["lease"].is_null());
    let token = a["token"].to_string();

    // A repeated request with the same uid gets the same allocation. With another uid, the name is
    // taken.
    let flags = [
        "allocate",
        "qwen-1",
        "--worker",
        "gpu1",
        "--port",
        "http=40001",
        "--ports",
        "1",
        "--gpus",
        "1",
        "--gpu-memory",
        "8GiB",
        "--label",
        "team=ml",
        "-o",
        "json",
    ];
    assert_eq!(cluster.cli(&[&flags[..], &["--uid", "try-1"]].concat()).ok(), a);
    cluster.cli(&flags).refused(4, "try-1");

    cluster.cli(&["confirm", "qwen-1", "--token", "1"]).refused(4, "token");
    let confirmed = cluster.cli(&["confirm", "qwen-1", "--token", &token, "-o", "json"]).ok();
    assert_eq!(confirmed["phase"], "BOUND");

    // The port that was chosen by the cluster is in use. It is quarantined, and the allocation gets
    // the next port of the range.
    let report = ["report-conflict", "qwen-1", "--token", &token, "-o", "json", "--port"];
    let swapped = cluster.cli(&[&report[..], &["40000"]].concat()).ok();
    let worker = cluster.cli(&["worker", "get", "gpu1", "-o", "json"]).ok();
    assert_eq!(worker["ranges"][0]["quarantined"][0]["number"], 40000, "{worker}");
    assert!(swapped.to_string().contains("40002"), "{swapped}");
    // The port that was requested by number cannot be replaced. So the allocation is reclaimed.
    let reclaimed = cluster.cli(&[&report[..], &["40001"]].concat());
    reclaimed.refused(5, "reclaimed");
    cluster.cli(&["get", "qwen-1"]).refused(3, "qwen-1");

    // Releasing an allocation that does not exist any more is no error.
    cluster.cli(&["release", "qwen-1", "--token", &token]).ok();
    cluster.cli(&["worker", "lift", "gpu1", "--port", "40000"]).ok();
    cluster.cli(&["worker", "remove", "gpu1"]).ok();
    cluster.cli(&["worker", "get", "gpu1"]).refused(3, "gpu1");
}

#[test]
fn worker_changes_never_remove_held_ports() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    cluster.cli(&["worker", "cordon", "w"]).ok();
    let allocate = ["allocate", "a", "--worker", "w", "--ports", "1"];
    cluster.cli(&allocate).refused(4, "CORDONED");
    cluster.cli(&["worker", "uncordon", "w"]).ok();
    cluster.cli(&allocate).ok();
    cluster.cli(&["worker", "remove", "w"]).refused(4, "allocation");
    cluster.cli(&["worker", "apply", "w", "--range", "service=40001-40063"]).refused(4, "40000");
    cluster.cli(&["worker", "apply", "w", "--range", "service=40000-40100"]).ok();
    let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
    assert_eq!(worker["ranges"][0]["last"], 40100);
    assert_eq!(worker["ranges"][0]["held"], 1);
    cluster.cli(&["release", "a", "--force"]).ok();
    cluster.cli(&["worker", "remove", "w"]).ok();
}

#[test]
fn selector_places_by_policy_and_explains_refusals() {
    let cluster = Cluster::start(3);
    for (name, zone) in [("w1", "a"), ("w2", "a"), ("w3", "b")] {
        let label = format!("zone={zone}");
        let range = ["--range", "service=40000-40009", "--label", &label];
        let args = ["worker", "register", name, "--address", "127.0.0.1"];
        cluster.cli(&[&args[..], &range[..]].concat()).ok();
    }
    let place = |name: &str, flags: &[&str]| {
        let args = ["allocate", name, "--ports", "2", "-o", "json"];
        cluster.cli(&[&args[..], flags].concat())
    };
    let zone_a = ["--selector", "zone=a"];
    assert_eq!(place("a", &zone_a).ok()["worker"], "w1");
    assert_eq!(place("b", &zone_a).ok()["worker"], "w1", "binpack prefers the fullest worker");
    let spread = [&zone_a[..], &["--policy", "spread"]].concat();
    assert_eq!(place("c", &spread).ok()["worker"], "w2", "spread prefers the emptiest worker");
    assert_eq!(place("d", &["--selector", "zone notin (a)"]).ok()["worker"], "w3");
    place("e", &["--selector", "zone=nowhere"]).refused(5, "no ready worker matches");
    place("f", &["--selector", "zone=a", "--contiguous", "9"]).refused(5, "on 2");
    place("g", &["--selector", "zone=="]).code();
    place("h", &["--selector", "(("]).refused(2, "selector");
    let listed = cluster.cli(&["list", "--worker", "w1", "-o", "json"]).ok();
    assert_eq!(listed.as_array().map(Vec::len), Some(2));
}

#[test]
fn status_and_metrics_show_the_state_of_the_cluster() {
    let mut cluster = Cluster::start(3);
    let status = cluster.cli(&["status", "-o", "json"]).ok();
    assert_eq!(status["members"].as_array().map(Vec::len), Some(3));
    assert_eq!(status["problems"].as_array().map(Vec::len), Some(0), "{status}");
    assert!(status["members"].as_array().expect("members").iter().all(|m| m["role"] == "voter"));
    cluster.cli(&["status", "--check"]).ok();

    let metrics = http_get(&cluster.nodes[0].http(), "/metrics").expect("metrics");
    for family in
        ["portwarden_revision", "portwarden_proposals_refused_total", "portwarden_is_leader"]
    {
        assert!(metrics.contains(family), "{family} is missing: {metrics}");
    }
    assert!(http_get(&cluster.nodes[0].http(), "/readyz").expect("an answer").contains("200 OK"));

    let follower = (0..3).find(|at| *at != cluster.leader()).expect("a follower");
    cluster.kill(follower);
    let id = cluster.nodes[follower].id;
    wait_for("status to show the member as unreachable", || {
        let ran = cluster.cli(&["status", "-o", "json"]);
        let members = ran.ok()["members"].clone();
        let mut lost = members.as_array()?.iter().filter(|m| m["state"] == "unreachable");
        (lost.next()?["id"].as_u64() == Some(id)).then_some(())
    });
    let check = cluster.cli(&["status", "--check"]);
    assert_eq!(check.code(), 1, "{}", check.stdout());
}

/// The data directory has the membership, so a restart needs no `--initial-cluster`.
#[test]
fn restart_needs_no_initial_cluster_flag() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40_063);
    let without_list = |cluster: &Cluster, at| {
        let args = cluster.serve_args(at);
        let list = args.iter().position(|arg| arg == "--initial-cluster").expect("a list");
        let mut command = Command::new(binary());
        command.args(&args[..list]).args(&args[list + 2..]);
        command
    };
    cluster.kill_all();
    for at in 0..3 {
        let command = without_list(&cluster, at);
        cluster.spawn_as(at, command);
    }
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
    cluster.wait_until_healthy();
    // With an empty data directory the flag is required.
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("the removal");
    let command = without_list(&cluster, 2);
    cluster.spawn_as(2, command);
    assert_eq!(cluster.ended(2), Some(2));
    assert!(cluster.log(2).contains("--initial-cluster or --join is required"));
}

#[test]
fn dry_run_and_explain_change_nothing() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40_001);
    let claim = ["a", "--selector", "", "--ports", "1", "--gpus", "1", "--gpu-memory", "8GiB"];
    let json =
        |command: &[&str]| cluster.cli(&[command, &claim[..], &["-o", "json"]].concat()).ok();
    assert_eq!(json(&["allocate", "--dry-run"])["ports"][0]["number"], 40_000);
    let explained = json(&["explain"]);
    assert_eq!(explained["fits"], true);
    assert_eq!(explained["claims"][0]["workers"][0]["worker"], "w");
    assert_eq!(cluster.list().len(), 0);
    let large = ["explain", "b", "--worker", "w", "--ports", "3", "-o", "json"];
    let explained = cluster.cli(&large).ok();
    assert_eq!(explained["fits"], false);
    let lack = explained["claims"][0]["workers"][0]["lack"].as_str().expect("what is missing");
    assert!(lack.contains("2 free ports in range service; 3 requested"), "{lack}");
}
