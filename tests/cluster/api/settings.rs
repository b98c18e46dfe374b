//! Commands that set a value: each acknowledged change stays.

use portwarden_runner::cluster::Cluster;
use serde_json::json;

#[test]
fn concurrent_changes_of_different_limits_all_stay() {
    let cluster = Cluster::start(1);
    for round in 1..=5 {
        std::thread::scope(|scope| {
            for limit in ["gpus", "ports", "cpus", "max-waiting"] {
                let line = format!("quota set unix:ann --{limit} {round} --timeout 60s");
                let cluster = &cluster;
                scope.spawn(move || cluster.line(&line).ok());
            }
        });

        let quota = &cluster.line("quota list unix:ann -o json").ok()[0]["quota"];
        let limits = ["gpus", "ports", "cpus", "max_waiting"].map(|limit| &quota[limit]);
        assert_eq!(limits, [&json!(round); 4], "{quota}");
    }
}

#[test]
fn concurrent_changes_of_different_labels_all_stay() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    let keys = ["rack", "row", "team", "zone"];
    for round in 1..=5 {
        std::thread::scope(|scope| {
            for key in keys {
                let line = format!("worker apply w --label {key}={round} --timeout 60s");
                let cluster = &cluster;
                scope.spawn(move || cluster.line(&line).ok());
            }
        });

        let worker = cluster.line("worker get w -o json").ok();
        let labels = keys.map(|key| &worker["labels"][key]);
        assert_eq!(labels, [&json!(round.to_string()); 4], "{worker}");
    }
}

#[test]
fn removal_of_an_absent_quota_or_team_fails() {
    let cluster = Cluster::start(1);
    cluster.line("quota set unix:ann --gpus 1").ok();
    cluster.line("quota remove unix:anne").refused(3, "no limits are set for unix:anne");
    cluster.line("quota remove unix:ann").ok();
    cluster.line("quota team @nobody").refused(3, "there is no team @nobody");
}
