//! GPUs as the agent reports them. A replacement for NVIDIA's management library (`stand_in`)
//! simulates the GPUs, so these tests need no GPU.

use std::process::Command;

use portwarden_probes::stand_in::StandIn;
use portwarden_proto::v1;
use serde_json::{Value, json};

use crate::run::worker_here;
use crate::spawned::Spawned;
use crate::support::{BINARY, Cluster, connect_client, wait_for};

/// Starts a cluster, a worker `w`, and its agent, which reads the simulated GPUs once a second.
fn cluster_with_gpus(library: &StandIn) -> (Cluster, Spawned) {
    with_agent(Cluster::start(1), library)
}

pub fn with_agent(cluster: Cluster, library: &StandIn) -> (Cluster, Spawned) {
    worker_here(&cluster, 4);
    let library = library.path();
    let library = library.to_str().expect("a path in UTF-8");
    let flags = ["agent", "--worker", "w", "--interval", "1s", "--nvidia-library", library];
    let agent = Spawned::cli(&cluster, &flags);
    (cluster, agent)
}

/// The GPUs of the worker, each as [index, UUID, is it quarantined].
fn gpus(cluster: &Cluster) -> Value {
    let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
    let gpus = worker["gpus"].as_array().expect("a list").iter();
    gpus.map(|gpu| json!([gpu["index"], gpu["uuid"], !gpu["quarantined"].is_null()])).collect()
}

/// Waits until [`gpus`] returns `expected`.
pub fn wait_until(cluster: &Cluster, expected: &Value) {
    wait_for(&format!("the GPUs to be {expected}"), || (gpus(cluster) == *expected).then_some(()));
}

/// Waits until a problem in the status contains this text.
fn wait_for_problem(cluster: &Cluster, text: &str) {
    let problems = || cluster.cli(&["status", "-o", "json"]).ok()["problems"].to_string();
    wait_for(&format!("the problem {text:?}"), || problems().contains(text).then_some(()));
}

/// Allocates a whole GPU, and returns its UUID.
fn allocate(cluster: &Cluster, name: &str) -> Value {
    let flags = ["--worker", "w", "--gpus", "1", "--bound", "-o", "json"];
    cluster.cli(&[&["allocate", name][..], &flags[..]].concat()).ok()["gpus"][0]["uuid"].clone()
}

/// Field failures gpustack-6044 and volcano-1818: a GPU that a foreign process had filled counted
/// as idle, and a GPU that had fallen off the bus was granted again and again. In portwarden the
/// agent reports both, and the leader quarantines them.
#[test]
#[ignore = "slow"]
fn gpustack_6044_and_volcano_1818() {
    let library = StandIn::new("gpu GPU-a 24576 0\ngpu GPU-b 24576 0\ngpu GPU-c 24576 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", false], [1, "GPU-b", false], [2, "GPU-c", false]]));
    library.shows("gpu GPU-a 24576 20004 4000000 20000\nlost\ngpu GPU-c 24576 0\n");
    wait_until(&cluster, &json!([[0, "GPU-a", true], [1, "GPU-b", true], [2, "GPU-c", false]]));
    assert_eq!(allocate(&cluster, "a"), "GPU-c");
    let index = |index| {
        let flags = ["allocate", "b", "--worker", "w", "--gpu", index];
        cluster.cli(&flags)
    };
    index("0").refused(5, "GPU 0, which is quarantined: 20000 MiB are in use and 0 MiB are held");
    index("1").refused(5, "fell off the bus");
    let shown = cluster.cli(&["worker", "get", "w"]);
    assert!(shown.stdout().contains("GPU 1: quarantined since revision"), "{}", shown.stdout());
    library.shows("gpu GPU-a 24576 0\ngpu GPU-b 24576 0\ngpu GPU-c 24576 0\n");
    wait_until(&cluster, &json!([[0, "GPU-a", false], [1, "GPU-b", false], [2, "GPU-c", false]]));
    // Only an operator can lift a quarantine that an operator has set.
    cluster.cli(&["worker", "quarantine", "w", "--gpu", "1", "--reason", "memory errors"]).ok();
    index("1").refused(5, "GPU 1, which is quarantined: memory errors");
    cluster.cli(&["worker", "lift", "w", "--gpu", "1"]).ok();
    index("1").ok();
}

/// Field failures k8s-device-plugin-414 and pai-4344: a driver that was loaded after the plugin was
/// never found. And if one of several GPUs failed to start, the machine counted as having none. The
/// agent of portwarden reads the driver for every report, and each GPU on its own.
#[test]
#[ignore = "slow"]
fn k8s_device_plugin_414_and_pai_4344() {
    let library = StandIn::without_driver();
    let (cluster, agent) = cluster_with_gpus(&library);
    agent.wait_for_stderr("listed the worker's allocations");
    assert_eq!(gpus(&cluster), json!([]));
    library.shows("gpu GPU-a 8192 0\nlost\nhang\ngpu GPU-d 8192 0\n");
    wait_until(&cluster, &json!([[0, "GPU-a", false], [3, "GPU-d", false]]));
}

/// A GPU is replaced while an allocation holds it. The worker keeps the old GPU, quarantined, until
/// that allocation is released. Then it offers the new one.
#[test]
#[ignore = "slow"]
fn replacement_gpu_is_offered_once_the_old_one_is_released() {
    let library = StandIn::new("gpu GPU-a 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", false]]));
    assert_eq!(allocate(&cluster, "a"), "GPU-a");
    library.shows("gpu GPU-new 8192 0\n");
    wait_until(&cluster, &json!([[0, "GPU-a", true]]));
    let shown = cluster.cli(&["worker", "get", "w"]);
    assert!(shown.stdout().contains("the driver shows GPU-new in its place"), "{}", shown.stdout());
    cluster.cli(&["release", "a", "--force", "--reason", "its GPU is gone"]).ok();
    wait_until(&cluster, &json!([[0, "GPU-new", false]]));
    assert_eq!(allocate(&cluster, "a"), "GPU-new");
}

#[test]
fn mig_slices_are_granted_only_on_request() {
    let library =
        StandIn::new("mig GPU-a\nslice MIG-1 4096 0\nslice MIG-2 4096 0\ngpu GPU-b 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[1, "GPU-b", false], [16, "MIG-1", false], [17, "MIG-2", false]]));
    assert_eq!(allocate(&cluster, "a"), "GPU-b");
    let any = ["allocate", "b", "--worker", "w", "--gpus", "1"];
    cluster.cli(&any).refused(5, "only if requested by model, size or index");
    let sized = cluster.cli(&[&any[..], &["--gpu-min-memory", "4GiB", "-o", "json"]].concat()).ok();
    assert_eq!(sized["gpus"][0]["uuid"], "MIG-1");
}

#[test]
fn gpu_is_not_offered_whole_while_its_mig_mode_is_unknown() {
    let library = StandIn::new("mig GPU-a\nslice MIG-1 4096 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[16, "MIG-1", false]]));
    assert_eq!(allocate(&cluster, "a"), "MIG-1");
    library.shows("mig GPU-a\nerror mig_mode 999\nslice MIG-1 4096 0\n");
    wait_until(&cluster, &json!([[16, "MIG-1", true]]));
    assert_eq!(cluster.cli(&["allocate", "b", "--worker", "w", "--gpus", "1"]).code(), 5);
    wait_for_problem(&cluster, "an internal driver error occurred");
}

/// Field failures DeepSpeed-5278 and vllm-20939: a launcher read `CUDA_VISIBLE_DEVICES` as
/// integers, and crashed on UUIDs.
#[test]
fn deepspeed_5278_and_vllm_20939() {
    let all = "gpu GPU-a 8192 0\ngpu GPU-b 8192 0\ngpu GPU-c 8192 0\n";
    let library = StandIn::new(all);
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", false], [1, "GPU-b", false], [2, "GPU-c", false]]));
    let of_run = StandIn::new(all);
    for (visible, expected) in [
        (all, "1 1 GPU-b\n"),
        ("lost\ngpu GPU-b 8192 0\ngpu GPU-c 8192 0\n", "GPU-b GPU-b GPU-b\n"),
        ("gpu GPU-a 8192 0\ngpu GPU-b 8192 0\nlost\n", "1 1 GPU-b\n"),
        ("gpu GPU-b 8192 0\ngpu GPU-c 8192 0\n", "GPU-b GPU-b GPU-b\n"),
    ] {
        of_run.shows(visible);
        let mut command = Command::new(BINARY);
        command.env("LD_LIBRARY_PATH", of_run.path().parent().expect("a directory"));
        command.args(["--endpoints", &cluster.endpoints(), "run", "--worker", "w", "--gpu", "1"]);
        command.args([
            "--",
            "sh",
            "-c",
            "echo {gpus} $CUDA_VISIBLE_DEVICES $NVIDIA_VISIBLE_DEVICES",
        ]);
        let mut run = Spawned::start(&cluster, "run".into(), command);
        assert_eq!((run.ended(), run.stdout()), (0, expected.into()), "{}", run.stderr());
        assert_eq!(run.stderr().contains("GPU 0 has a fault"), visible.starts_with("lost"));
    }
}

/// Field failure k8s-device-plugin-546: the two GPUs of a job had no NVLink, although a linked pair
/// was free.
#[test]
fn k8s_device_plugin_546() {
    let gpus = ["a", "b", "c", "d"].map(|name| format!("gpu GPU-{name} 8192 0\n")).concat();
    let library = StandIn::new(&(gpus + "nvlink 12 0 2\npcie 10 0 1\n"));
    let (cluster, _agent) = cluster_with_gpus(&library);
    let row = "GPU0  X     PIX   NV12  SYS   Stand-in";
    let shown = wait_for("the GPUs", || {
        Some(cluster.cli(&["worker", "get", "w"]).stdout()).filter(|text| text.contains("GPU 0"))
    });
    assert!(shown.contains(row), "the GPUs must not be offered before their links: {shown}");

    assert_eq!(allocate(&cluster, "single"), "GPU-d");
    let pair = |command, model| {
        cluster.cli(&[
            command,
            "pair",
            "--gpus",
            "2",
            "--gpu-model",
            model,
            "--gpu-linked",
            "-o",
            "json",
        ])
    };
    pair("allocate", "A100").refused(5, "the cluster has 4 × Stand-in (8 GiB)");
    let reasons = pair("explain", "stand-in").ok()["claims"][0]["gpu_reasons"].clone();
    assert_eq!(reasons[0], "GPUs 0, 2 are the best connected free set: 1 × NV12");
    assert_eq!(pair("allocate", "stand-in").ok()["gpus"][1]["uuid"], "GPU-c");
}

#[test]
fn gpu_with_a_small_foreign_process_is_the_last_choice_and_its_holder_is_told() {
    let pid = std::process::id();
    let library = StandIn::new(&format!("gpu GPU-a 24576 900 {pid} 900 100\ngpu GPU-b 24576 0\n"));
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_for("the mark", || {
        let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
        (worker["gpus"][0]["foreign_use"] == true).then_some(())
    });
    assert_eq!(cluster.cli(&["status", "-o", "json"]).ok()["load"]["free_gpus"], 1);
    assert_eq!(allocate(&cluster, "a"), "GPU-b");
    let line: Vec<_> = "run b --worker w --gpus 1 -- sleep 1000".split(' ').collect();
    let run = Spawned::cli(&cluster, &line);
    run.wait_for_stderr(&format!("GPU 0 is also used by process {pid} ("));
    wait_for_problem(&cluster, "uses GPU 0 of worker w, which is granted to b;");
}

#[test]
fn foreign_processes_and_reservations_are_shown() {
    let pid = std::process::id();
    let library = StandIn::new(&format!(
        "gpu GPU-a 24576 20000 {pid} 20000\ngpu GPU-b 24576 0\ngpu GPU-c 24576 0\n"
    ));
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", true], [1, "GPU-b", false], [2, "GPU-c", false]]));
    let shown = || cluster.cli(&["gpus", "--all", "-o", "json"]).ok()["gpus"].take();
    let foreign = shown()[0]["foreign"][0].take();
    let program = std::fs::read_to_string("/proc/self/comm").expect("a name");
    assert_eq!(json!([foreign["pid"], foreign["program"]]), json!([pid, program.trim()]));
    assert!(foreign["user"].as_str().is_some_and(|user| user.starts_with("unix:")), "{foreign}");

    assert_eq!(allocate(&cluster, "a"), "GPU-b");
    let line: Vec<_> = "run pair --worker w --gpus 2 -- true".split(' ').collect();
    let pair = Spawned::cli(&cluster, &line);
    pair.wait_for_stderr("in the queue");
    wait_for("the reservation", || (shown()[2]["reserved_for"] == "pair").then_some(()));
}

#[test]
#[ignore = "slow"]
fn usage_is_shown_for_each_holder_and_is_unknown_to_a_new_leader() {
    let library = StandIn::new("gpu GPU-a 24576 0\n");
    let pid = library.spawn(&json!({ "name": "python" }));
    let (mut cluster, mut agent) = with_agent(Cluster::start(3), &library);
    wait_until(&cluster, &json!([[0, "GPU-a", false]]));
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
#[ignore = "slow"]
fn sick_gpu_is_withheld_until_it_was_reset_on_a_cordoned_worker() {
    let healthy = "gpu GPU-a 8192 0\n";
    let library = StandIn::new(healthy);
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", false]]));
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
    wait_for_problem(&cluster, "nvidia-smi -r -i 0");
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
    wait_for_problem(&cluster, "nvidia-smi -r -i 0");
    next.assert_running();
    library.shows(healthy);
    assert_eq!(next.ended(), 0);
}

#[test]
#[ignore = "slow"]
fn upgrade_of_the_driver_withholds_its_gpus_but_no_ports() {
    let library = StandIn::new("gpu GPU-a 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", false]]));
    library.shows("error init 18\ngpu GPU-a 8192 0\n");
    library.reinstall();
    wait_until(&cluster, &json!([[0, "GPU-a", true]]));
    let mut waiting =
        Spawned::cli(&cluster, &["run", "--worker", "w", "--gpus", "1", "--", "true"]);
    waiting.wait_for_stderr("library and kernel module differ");
    cluster.cli(&["allocate", "web", "--worker", "w", "--ports", "1"]).ok();
    library.shows("gpu GPU-a 8192 0\n");
    assert_eq!(waiting.ended(), 0);
}

#[test]
#[ignore = "slow"]
fn shutdown_of_the_library_that_hangs_loses_no_worker() {
    let library = StandIn::new("gpu GPU-a 8192 0\n");
    let (cluster, _agent) = cluster_with_gpus(&library);
    wait_until(&cluster, &json!([[0, "GPU-a", false]]));
    library.shows("shutdown hangs\ngpu GPU-a 8192 0\ngpu GPU-b 8192 0\n");
    library.reinstall();
    // The agent counts the GPUs only when it opens the library again.
    wait_until(&cluster, &json!([[0, "GPU-a", false], [1, "GPU-b", false]]));
    cluster.cli(&["allocate", "web", "--worker", "w", "--ports", "1"]).ok();
}
