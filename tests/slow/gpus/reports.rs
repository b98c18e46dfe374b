//! The agent reports GPUs that fail, return or are replaced, and a driver that hangs.

use portwarden_probes::processes::blind_spot;
use portwarden_probes::stand_in::StandIn;
use portwarden_proto::v1;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::gpus::{
    allocate_gpu, cluster_with_gpus, gpus, one_watched_gpu, run_on_gpu, wait_for_gpus, with_agent,
};
use portwarden_runner::problems::{Kind, wait_for_problem};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::wait_for_reports;
use serde_json::json;

/// Field failures gpustack-6044 and volcano-1818: a GPU that a foreign process had filled counted
/// as idle, and a GPU that had fallen off the bus was granted again and again. In portwarden the
/// agent reports both, and the leader quarantines them.
#[test]
fn gpustack_6044_and_volcano_1818() {
    let library = StandIn::new("gpu GPU-a 24576 0\ngpu GPU-b 24576 0\ngpu GPU-c 24576 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_for_gpus(
        &cluster,
        &json!([[0, "GPU-a", false], [1, "GPU-b", false], [2, "GPU-c", false]]),
    );
    library.shows("gpu GPU-a 24576 20004 4000000 20000\nlost\ngpu GPU-c 24576 0\n");
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", true], [1, "GPU-b", true], [2, "GPU-c", false]]));
    assert_eq!(allocate_gpu(&cluster, "a"), "GPU-c");
    let index = |index| {
        let flags = ["allocate", "b", "--worker", "w", "--gpu", index];
        cluster.cli(&flags)
    };
    index("0").refused(5, "GPU 0, which is quarantined: 20000 MiB are in use and 0 MiB are held");
    index("1").refused(5, "fell off the bus");
    let shown = cluster.cli(&["worker", "get", "w"]);
    assert!(shown.stdout().contains("GPU 1: quarantined since revision"), "{}", shown.stdout());
    library.shows("gpu GPU-a 24576 0\ngpu GPU-b 24576 0\ngpu GPU-c 24576 0\n");
    wait_for_gpus(
        &cluster,
        &json!([[0, "GPU-a", false], [1, "GPU-b", false], [2, "GPU-c", false]]),
    );
    // Only an operator can lift a quarantine that an operator has set.
    cluster.cli(&["worker", "quarantine", "w", "--gpu", "1", "--reason", "memory errors"]).ok();
    index("1").refused(5, "GPU 1, which is quarantined: memory errors");
    cluster.cli(&["worker", "lift", "w", "--gpu", "1"]).ok();
    index("1").ok();
}

/// Field failure skypilot-9463: a killed job left its memory in use, without a process. The next
/// job already waits, so no report ever shows the GPU without a holder.
#[test]
fn skypilot_9463() {
    let library = StandIn::new("gpu GPU-a 24576 0\n");
    let (cluster, _agent) = one_watched_gpu(&library);
    let job = "echo started; exec sleep 600";
    let mut first = run_on_gpu(&cluster, "first", job);
    first.wait_for_stdout("started");
    let mut second = run_on_gpu(&cluster, "second", job);
    wait_for("the queue", || cluster.cli(&["queue"]).stdout().contains("second").then_some(()));

    library.shows("gpu GPU-a 24576 22000\n");
    wait_for_reports(&cluster, 3.0);
    assert_eq!(gpus(&cluster), json!([[0, "GPU-a", false]]), "it may be the holder's memory");

    first.terminate();
    second.wait_for_stdout("started");
    wait_for_reports(&cluster, 3.0);
    // If this test runs in a container, the memory may belong to a process that the agent misses.
    let is_withheld = blind_spot().is_none();
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", is_withheld]]));

    library.shows("gpu GPU-a 24576 0\n");
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    second.assert_running();
}

/// Field failures k8s-device-plugin-414 and pai-4344: a driver that was loaded after the plugin was
/// never found. And if one of several GPUs failed to start, the machine counted as having none. The
/// agent of portwarden reads the driver for every report, and each GPU on its own.
#[test]
fn k8s_device_plugin_414_and_pai_4344() {
    let library = StandIn::without_driver();
    let (cluster, agent) = cluster_with_gpus(&library);
    agent.wait_for_stderr("listed the worker's allocations");
    assert_eq!(gpus(&cluster), json!([]));
    library.shows("gpu GPU-a 8192 0\nlost\nhang\ngpu GPU-d 8192 0\n");
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false], [3, "GPU-d", false]]));
}

/// A GPU is replaced while an allocation holds it. The worker keeps the old GPU, quarantined, until
/// that allocation is released. Then it offers the new one.
#[test]
fn replacement_gpu_is_offered_once_the_old_one_is_released() {
    let library = StandIn::new("gpu GPU-a 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    assert_eq!(allocate_gpu(&cluster, "a"), "GPU-a");
    library.shows("gpu GPU-new 8192 0\n");
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", true]]));
    let shown = cluster.cli(&["worker", "get", "w"]);
    assert!(shown.stdout().contains("the driver shows GPU-new in its place"), "{}", shown.stdout());
    cluster.cli(&["release", "a", "--force", "--reason", "its GPU is gone"]).ok();
    wait_for_gpus(&cluster, &json!([[0, "GPU-new", false]]));
    assert_eq!(allocate_gpu(&cluster, "a"), "GPU-new");
}

#[test]
fn usage_is_shown_for_each_holder_and_is_unknown_to_a_new_leader() {
    let library = StandIn::new("gpu GPU-a 24576 0\n");
    let pid = library.spawn(&json!({ "name": "python" }));
    let (mut cluster, mut agent) = with_agent(Cluster::start(3), &library);
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    let cli = |cluster: &Cluster, line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let held = cli(&cluster, "allocate a --worker w --gpus 1 --gpu-memory 2GiB -o json").ok();
    cli(&cluster, &format!("confirm a --token {} --pid {pid}", held["token"])).ok();
    cli(&cluster, "worker register x --address gpu2 --gpu memory=8GiB --label zone=b").ok();
    cli(&cluster, "worker register without-gpus --address cpu1 --range s=1-9").ok();
    library.shows(&format!("gpu GPU-a 24576 4000 {pid} 3500 85\n"));
    let shown = |cluster: &Cluster| cli(cluster, "gpus --all -o json").ok()["gpus"].take();
    let gpus = wait_for("the usage of the holder", || {
        Some(shown(&cluster)).filter(|gpus| gpus[0]["holders"][0]["used_bytes"] == 3500_u64 << 20)
    });
    let measured = ["used_bytes", "utilization_percent", "overused"].map(|field| &gpus[0][field]);
    assert_eq!(json!(measured), json!([4000_u64 << 20, 85, true]));
    assert_eq!(gpus[1]["unknown"], "the worker has no agent");

    let (runtime, client) = connect_client(&cluster);
    for (selector, expected) in [("", &["w", "x"][..]), ("zone=b", &["x"])] {
        let request =
            v1::ListUsageRequest { selector: selector.into(), page_size: 1, ..Default::default() };
        let listed = runtime.block_on(client.worker_usage(request)).expect("all pages").items;
        assert_eq!(Vec::from_iter(listed.iter().map(|usage| &usage.worker)), expected);
    }

    agent.kill();
    let leader = cluster.leader();
    cluster.kill(leader);
    // The new leader can still receive the last report, if it was in flight.
    let gpu = wait_for("a leader without the usage", || {
        let gpu = cli(&cluster, "gpus --worker w -o json").json()?["gpus"][0].take();
        (gpu["used_bytes"] != 4000_u64 << 20).then_some(gpu)
    });
    assert_eq!(
        json!([gpu["used_bytes"], gpu["idle"], gpu["granted_bytes"]]),
        json!([null, null, 2_u64 << 30])
    );
}

/// The procedure of docs/guides/hardware.md, from the fault of a card in use to its next grant.
#[test]
fn sick_gpu_is_withheld_until_it_was_reset_on_a_cordoned_worker() {
    let healthy = "gpu GPU-a 8192 0\n";
    let library = StandIn::new(healthy);
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    let run = |name: &str, program: &str| {
        let line = format!("run {name} --worker w --gpus 1 -- {program}");
        Spawned::cli(&cluster, &line.split(' ').collect::<Vec<_>>())
    };
    let mut running = run("running", "sleep 1000");
    running.wait_for_stderr("GPU 0");
    library.shows("gpu GPU-a 8192 0\nvalue recovery_action 1\n");
    running.wait_for_stderr(
        "GPU 0 is quarantined, but the program keeps it: the driver asks for a reset",
    );
    wait_for_problem(&cluster, Kind::GpuQuarantined, "nvidia-smi -r -i 0");
    wait_for("the metric", || {
        (cluster.metric(0, "portwarden_quarantined_gpus") == Some(1.0)).then_some(())
    });
    let mut next = run("next", "true");
    next.wait_for_stderr("waits for GPU 0 of w, which is quarantined: the driver asks for a reset");

    cluster.cli(&["worker", "cordon", "w"]).ok();
    running.assert_running();
    assert!(library.is_open());
    running.terminate();
    wait_for("the agent to close the driver", || (!library.is_open()).then_some(()));
    cluster.cli(&["worker", "uncordon", "w"]).ok();
    wait_for("the agent to open the driver", || library.is_open().then_some(()));
    wait_for_problem(&cluster, Kind::GpuQuarantined, "nvidia-smi -r -i 0");
    next.assert_running();
    library.shows(healthy);
    assert_eq!(next.ended(), 0);
}

#[test]
fn upgrade_of_the_driver_withholds_its_gpus_but_no_ports() {
    let library = StandIn::new("gpu GPU-a 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    library.shows("error init 18\ngpu GPU-a 8192 0\n");
    library.reinstall();
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", true]]));
    let mut waiting =
        Spawned::cli(&cluster, &["run", "--worker", "w", "--gpus", "1", "--", "true"]);
    waiting.wait_for_stderr("library and kernel module differ");
    cluster.cli(&["allocate", "web", "--worker", "w", "--ports", "1"]).ok();
    library.shows("gpu GPU-a 8192 0\n");
    assert_eq!(waiting.ended(), 0);
}

#[test]
fn shutdown_of_the_library_that_hangs_loses_no_worker() {
    let library = StandIn::new("gpu GPU-a 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    library.shows("shutdown hangs\ngpu GPU-a 8192 0\ngpu GPU-b 8192 0\n");
    library.reinstall();
    // The agent counts the GPUs only when it opens the library again.
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false], [1, "GPU-b", false]]));
    cluster.cli(&["allocate", "web", "--worker", "w", "--ports", "1"]).ok();
}
