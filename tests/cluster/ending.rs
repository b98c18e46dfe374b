//! The end of instances, and instances that outlive their allocations: `stop`, `release`, `adopt`,
//! and a restore.

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::run::{child_of, get, run_server, wait_until_bound};
use crate::spawned::{Spawned, foreign_listener, free_ports, is_listened_on, send};
use crate::support::{CliOutput, Cluster, connect_client, port, wait_for};

/// Runs a command line whose words have no spaces.
fn cli(cluster: &Cluster, line: &str) -> CliOutput {
    cluster.cli(&line.split(' ').collect::<Vec<_>>())
}

/// Starts a cluster, and the agent of a worker `w` with two ports and one GPU. Also returns the
/// first port.
fn cluster_with_agent() -> (Cluster, Spawned, u16) {
    let cluster = Cluster::start(1);
    let first = free_ports(2);
    let range = format!("--range=service={first}-{}", first + 1);
    let flags = ["--worker=w", "--address=127.0.0.1", "--interval=1s", "--gpu=memory=8GiB"];
    let agent = Spawned::cli(&cluster, &[&["agent", &range], &flags[..]].concat());
    wait_for("the worker", || (cli(&cluster, "worker get w").code() == 0).then_some(()));
    (cluster, agent, first)
}

#[test]
#[ignore = "slow"]
fn gpu_is_granted_again_only_after_its_holder_has_ended() {
    let (cluster, _agent, _) = cluster_with_agent();
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--gpus", "1"]);
    assert!(wait_until_bound(&cluster, "a")["program"].is_string());
    let stopped = cli(&cluster, "stop a --reason maintenance -o json").ok();
    assert_eq!(stopped, json!({"stopped": ["a"], "stopping": []}));
    assert_eq!(run.ended(), 143, "{}", run.stderr());
    run.wait_for_stderr("portwarden: a was asked to stop: maintenance");
    assert_eq!(run.stderr().matches("asked to stop").count(), 1, "{}", run.stderr());

    // This process has no holder that would react.
    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let mut sleep = Spawned::start(&cluster, "sleep".into(), sleep);
    let pid = sleep.pid();
    cli(&cluster, &format!("adopt b --worker w --pid {pid} --gpu 0")).ok();
    cli(&cluster, "stop b --wait 100ms").refused(6, &format!("end process {pid} yourself"));
    assert_eq!(cli(&cluster, "release b --force -o json").ok()["lingering"], true);
    cli(&cluster, "allocate c --gpus 1").refused(5, "");
    sleep.kill();
    wait_for("b to end", || get(&cluster, "b").is_none().then_some(()));
    cli(&cluster, "allocate c --gpus 1").ok();
    assert_eq!(cli(&cluster, "release c --force --now -o json").ok()["lingering"], false);
}

#[test]
fn unused_gpu_is_freed_after_its_release_without_waiting_for_the_report_interval() {
    let cluster = Cluster::start_with(1, &["--worker-lost-after=1d"]);
    let flags = ["--worker=w", "--address=127.0.0.1", "--interval=1h", "--gpu=memory=8GiB"];
    let agent = Spawned::cli(&cluster, &[&["agent"], &flags[..]].concat());
    agent.wait_for_stderr("listed the worker's allocations");
    for name in ["a", "b"] {
        cli(&cluster, &format!("allocate {name} --gpus 1 --bound")).ok();
        assert_eq!(
            cli(&cluster, &format!("release {name} --force -o json")).ok()["lingering"],
            true
        );
        wait_for("the end of the allocation", || get(&cluster, name).is_none().then_some(()));
    }
}

/// A server closes its port at once, and needs much longer to free its GPU.
#[test]
fn release_frees_the_gpu_of_a_handle_only_after_its_end() {
    let (cluster, _agent, _) = cluster_with_agent();
    let (runtime, client) = connect_client(&cluster);
    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let mut server = Spawned::start(&cluster, "sleep".into(), sleep);
    cli(&cluster, &format!("adopt a --worker w --pid {} --gpu 0", server.pid())).ok();
    let held = runtime.block_on(client.get("a", None)).unwrap().allocation.unwrap();
    assert!(runtime.block_on(client.release_allocation(&held)).unwrap().lingering);
    cli(&cluster, "allocate b --gpus 1").refused(5, "");
    server.kill();
    assert!(!runtime.block_on(client.release_allocation(&held)).unwrap().lingering);
    cli(&cluster, "allocate b --gpus 1").ok();
}

/// Field failure gpustack-4063: requests reached a port that another instance had taken over.
#[test]
#[ignore = "slow"]
fn restarted_instance_gets_its_own_port_again() {
    let (cluster, _agent, first) = cluster_with_agent();
    let claim = |name| format!("allocate {name} --worker w --port {first} --timeout 60s -o json");
    let before = cli(&cluster, &claim("a")).ok();
    let shutting_down = foreign_listener(first);
    cli(&cluster, &format!("release a --token {}", before["token"])).ok();
    let mut restart = Spawned::cli(&cluster, &claim("a").split(' ').collect::<Vec<_>>());
    cli(&cluster, &claim("sibling")).refused(6, "kept for a");
    restart.assert_running();
    drop(shutting_down);
    assert_eq!(restart.ended(), 0, "{}", restart.stderr());

    // If the instance does not return, a claim that needs the whole range only has to wait.
    cli(&cluster, "release a --force").ok();
    cli(&cluster, "allocate sibling --worker w --ports 2 --timeout 60s").ok();
}

/// The orphan has neither the process group nor the environment of the program, like a daemon below
/// `sudo`.
#[test]
#[ignore = "slow"]
fn orphan_keeps_the_gpu_while_run_waits_for_it() {
    let (cluster, _agent, first) = cluster_with_agent();
    let script = "trap '' TERM; env -i setsid sleep 120 & echo $!; wait";
    let flags = ["run", "a", "--worker=w", "--gpus=1", "--stop-timeout=10m"];
    let mut run = Spawned::cli(&cluster, &[&flags[..], &["--", "sh", "-c", script]].concat());
    wait_until_bound(&cluster, "a");
    let orphan = wait_for("the pid of the orphan", || run.stdout().trim().parse().ok());
    send(child_of(run.pid()), "KILL");
    run.wait_for_stderr("stopping its orphaned child processes");

    // The reports that prove the end of this later process would also have proven that of the
    // program.
    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let mut sleep = Spawned::start(&cluster, "sleep".into(), sleep);
    cli(&cluster, &format!("adopt b --worker w --pid {} --port {first}", sleep.pid())).ok();
    sleep.kill();
    wait_for("b to end", || get(&cluster, "b").is_none().then_some(()));
    assert_eq!(get(&cluster, "a").expect("it is held")["phase"], "BOUND");

    send(orphan, "KILL");
    assert_eq!(run.ended(), 128 + 9, "{}", run.stderr());
    assert_eq!(get(&cluster, "a"), None);
}

#[test]
#[ignore = "slow"]
fn release_and_exit_code_arrive_after_an_outage() {
    let (mut cluster, _agent, _) = cluster_with_agent();
    let script = "trap 'exit 7' USR1; echo trapped >&2; while :; do sleep 0.1; done";
    let flags = ["run", "a", "--worker=w", "--gpus=1", "--timeout=3s"];
    let mut run = Spawned::cli(&cluster, &[&flags[..], &["--", "sh", "-c", script]].concat());
    wait_until_bound(&cluster, "a");
    run.wait_for_stderr("trapped");
    cluster.kill(0);
    run.signal("USR1");
    // The outage lasts longer than the timeout of a request.
    std::thread::sleep(Duration::from_secs(6));
    cluster.spawn(0);
    assert_eq!(run.ended(), 7, "{}", run.stderr());
    let record = wait_for("the record of the end", || {
        let records = cli(&cluster, "history --name a -o json").json()?;
        records.get(0)?.get("end").filter(|end| end.is_object()).cloned()
    });
    assert_eq!(record["exit_code"], 7, "{record}");
}

#[test]
#[ignore = "slow"]
fn grant_of_a_suspended_run_returns_and_the_run_waits_again() {
    let (cluster, _agent, _) = cluster_with_agent();
    cli(&cluster, "allocate first --gpus 1").ok();
    let line = "run a --worker w --gpus 1 --lease-ttl 1h --start-timeout 3s --confirm-within 3s -- \
                echo started";
    let mut run = Spawned::cli(&cluster, &line.split(' ').collect::<Vec<_>>());
    run.wait_for_stderr("in the queue");
    run.signal("STOP");
    cli(&cluster, "release first --force --now").ok();
    wait_for("the end of the grant", || {
        cli(&cluster, "get a").stderr().contains("not collected").then_some(())
    });
    run.signal("CONT");
    assert_eq!((run.ended(), &*run.stdout()), (0, "started\n"), "{}", run.stderr());
}

/// The steps of "Adopt a running process" in docs/guides/users.md.
#[test]
fn adoption_lifts_the_quarantine_that_the_process_has_caused() {
    let (cluster, agent, first) = cluster_with_agent();
    let (_listener, pid) = (foreign_listener(first), std::process::id());
    let shown = || cli(&cluster, "worker get w").stdout();
    wait_for("the quarantine", || shown().contains(&format!("process {pid}")).then_some(()));
    let adopt =
        |pid| cli(&cluster, &format!("adopt a --worker w --pid {pid} --port {first} -o json"));
    adopt(agent.pid()).refused(4, &format!("listens on port {first}"));
    let adopted = adopt(pid).ok();
    assert_eq!((port(&adopted), &adopted["phase"]), (first, &json!("BOUND")));
    assert!(shown().contains("0 quarantined"), "{}", shown());
}

/// The backup shows an earlier holder of the GPU, which has ended since.
#[test]
#[ignore = "slow"]
fn program_survives_a_restore_from_an_older_backup() {
    let (mut cluster, _agent, _) = cluster_with_agent();
    let flags = ["--ports", "1", "--gpus", "1", "--lease-ttl", "3s"];
    let mut earlier = run_server(&cluster, "earlier", &flags);
    wait_until_bound(&cluster, "earlier");
    let file = cluster.dir().join("saved.snap").display().to_string();
    cli(&cluster, &format!("snapshot save {file}")).ok();
    earlier.terminate();
    let mut later = run_server(&cluster, "later", &flags);
    let before = wait_until_bound(&cluster, "later");

    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    let (dir, list) = (cluster.data_dir(0).display().to_string(), cluster.initial_cluster());
    cli(
        &cluster,
        &format!("snapshot restore {file} --data-dir {dir} --id 1 --initial-cluster {list}"),
    )
    .ok();
    cluster.spawn(0);
    let after = wait_for("the allocation on a new lease", || {
        later.assert_running();
        get(&cluster, "later").filter(|found| !found["lease"].is_null())
    });
    for field in ["uid", "ports", "gpus", "liveness", "program"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    assert!(is_listened_on(port(&before)));
    later.terminate();
    assert!(cluster.list().is_empty());
}
