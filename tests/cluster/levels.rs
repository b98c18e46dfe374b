//! The upgrade of a cluster that was bootstrapped at the lowest feature level.

use std::collections::BTreeMap;
use std::process::Command;

use fail::FailScenario;
use portwarden_grpc::startup::{Listeners, Server};
use portwarden_server::{ClusterStart, Lifecycle, NodeConfig, Upkeep};
use portwarden_table::{FEATURE_LEVEL, FEATURE_LEVEL_MIN};

use crate::support::{Cluster, wait_for};
use crate::wire::block_on;

/// Creates the data directory of a cluster with the feature level of the first release.
fn create_data_of_first_level(cluster: &Cluster) {
    let first = cluster.dir().join("first");
    let failures = FailScenario::setup();
    fail::cfg("bootstrap-at-lowest-level", "return").expect("a failpoint");
    let node = &cluster.nodes[0];
    let address = |text: String| text.parse().expect("an address");
    block_on(async {
        let (clients, peers) = (address(node.client()), address(node.peer()));
        let listeners = Listeners::bind(clients, peers, None).await.expect("free addresses");
        let config = NodeConfig {
            id: node.id,
            data_dir: first.clone(),
            entry: ClusterStart::Create(BTreeMap::from([(node.id, node.peer())])),
            advertise_peer: node.peer(),
            advertise: node.client(),
            snapshot_every: 20_000,
            upkeep: Upkeep::default(),
            lifecycle: Lifecycle::default(),
            backups: None,
            initial_sizing: None,
            machine: None,
        };
        let server = Server::start(config, listeners).await.expect("it starts");
        server.enter_cluster().await.expect("the cluster begins");
        server.stop().await;
    });
    failures.teardown();
    // This process still holds the lock of the directory. A copy is not locked.
    let copied = Command::new("cp").arg("-a").args([first, cluster.data_dir(0)]).status();
    assert!(copied.expect("cp runs").success());
}

#[test]
fn status_shows_how_to_raise_the_feature_level() {
    let mut cluster = Cluster::prepare(1);
    create_data_of_first_level(&cluster);
    cluster.spawn(0);
    cluster.leader();
    let status = || cluster.cli(&["status", "-o", "json"]).ok();
    assert_eq!(status()["feature_level"], FEATURE_LEVEL_MIN);
    let problems = status()["problems"].to_string();
    let command = format!("portwarden member set-feature-level {FEATURE_LEVEL}");
    assert!(problems.contains(&command), "{problems}");
    cluster.worker("w", 40_063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
    cluster.cli(&["member", "size", "--voters", "3"]).refused(4, "needs feature level 3");
    cluster.cli(&["history"]).refused(4, "needs feature level 4");

    let args: Vec<_> = command.split(' ').skip(1).collect();
    cluster.cli(&args).ok();
    let raised = || {
        let status = cluster.cli(&["status", "-o", "json"]).json()?;
        (status["feature_level"] == FEATURE_LEVEL && status["problems"] == serde_json::json!([]))
            .then_some(())
    };
    wait_for("the level to be raised", raised);
    cluster.kill(0);
    cluster.spawn(0);
    cluster.leader();
    let level = cluster.cli(&["status", "-o", "json"]).ok()["feature_level"].clone();
    assert_eq!(level, FEATURE_LEVEL, "the level must survive a restart");
    assert_eq!(cluster.list().len(), 1);
    let history = cluster.cli(&["history", "-o", "json", "--timeout", "60s"]);
    assert_eq!(history.ok()[0]["name"], "a");
    assert!(
        history.stderr().contains("lacks the allocations that ended before"),
        "{}",
        history.stderr()
    );
}
