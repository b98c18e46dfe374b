//! Valid callers whose requests cost a node far more than their size. None may add 100 MiB to a
//! node, or keep it busy with one log entry.

use std::process::Command;

use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::{Reason, v1};
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::{claim, ports, spec};

/// Runs an attack on a cluster of one node, and asserts that its peak memory grows by less than
/// 100 MiB.
fn assert_small(cluster: &Cluster, attack: impl FnOnce()) {
    let before = cluster.peak_resident_mib(0);
    attack();
    let added = cluster.peak_resident_mib(0) - before;
    assert!(added < 100, "the node has grown by {added} MiB");
    cluster.cli(&["allocate", "other", "--worker", "w", "--ports", "1"]).ok();
}

#[test]
fn changes_of_a_worker_with_many_used_ports_need_little_memory() {
    let cluster = Cluster::start(1);
    let (runtime, client) = connect_client(&cluster);
    let with_last = |last| {
        let mut spec = spec(last);
        spec.ranges[0].first = 500;
        spec
    };
    runtime.block_on(async {
        client.worker_register("w", with_last(65_000)).await.expect("a worker");
        for number in 0..62 {
            let name = format!("many-{number}");
            let granted = client.allocate(vec![claim(&name, "w", 1024)]).await.expect("free ports");
            client.release(&name, granted.allocations[0].token).await.expect("a release");
        }
    });
    assert_small(&cluster, || {
        let relabelled = (0..390).map(|number| {
            let labels = [("version".to_string(), number.to_string())].into();
            v1::WorkerSpec { labels, ..with_last(65_000) }
        });
        // Each of these rebuilds the state of the ports, which takes 2 MiB.
        let extended = (1..=60).map(|more| with_last(65_000 + more));
        for spec in relabelled.chain(extended) {
            runtime.block_on(client.worker_register("w", spec)).expect("a change");
        }
    });
}

#[test]
fn json_with_empty_claims_needs_little_memory() {
    let cluster = Cluster::start(1);
    cluster.worker("w", 40_063);
    let file = cluster.dir().join("request.json");
    std::fs::write(&file, format!("{{\"claims\":[{}{{}}]}}", "{},".repeat(340_000))).unwrap();
    let url = format!("http://{}/portwarden.v1.Allocator/Explain", cluster.nodes[0].client());
    assert_small(&cluster, || {
        let output = Command::new("curl")
            .args(["-sS", "--noproxy", "*", "--parallel", "--parallel-immediate"])
            .args(["-H", "Content-Type: application/json", "-d", &format!("@{}", file.display())])
            .args([&url; 16])
            .output()
            .expect("curl runs");
        let errors = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            errors.matches("340002 objects, and the limit is 20000").count(),
            16,
            "{errors}"
        );
    });
}

#[test]
fn batch_of_expensive_claims_is_spread_over_several_log_entries() {
    let cluster = Cluster::start(1);
    let (runtime, client) = connect_client(&cluster);
    let hopeless = |number| {
        let claims = vec![v1::Claim {
            placement: Some(Placement::Select(v1::Selection::default())),
            ports: vec![ports(Ports::Specific(9))],
            ..claim(&format!("claim-{number}"), "", 1)
        }];
        client.allocate(claims)
    };
    runtime.block_on(async {
        let workers = (0..200).map(async |number| {
            let spec = v1::WorkerSpec { address: format!("10.0.0.{number}"), ..spec(40_009) };
            client.worker_register(&format!("w{number}"), spec).await.expect("a worker")
        });
        futures::future::join_all(workers).await;
        // The client retries the deferred claims, so each gets its real answer.
        for result in futures::future::join_all((0..256).map(hopeless)).await {
            assert_eq!(result.expect_err("no worker has port 9").reason(), Some(Reason::Capacity));
        }
    });
    let deferred = r#"portwarden_commands_applied_total{command="allocate",outcome="overloaded"}"#;
    wait_for("the metric", || cluster.metric(0, deferred).filter(|count| *count > 0.0));
}
