//! The end of instances, and instances that outlive their allocations: `stop`, `release`, `adopt`,
//! and a restore.

use std::process::Command;
use std::time::Duration;

use portwarden_runner::json::port;
use portwarden_runner::spawned::{Spawned, child_of, foreign_listener, is_listened_on, send};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{get, node_with_gpu_agent, run_server, wait_until_bound};
use serde_json::json;

#[test]
fn gpu_is_granted_again_only_after_its_holder_has_ended() {
    let (cluster, _agent, _) = node_with_gpu_agent();
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--gpus", "1"]);
    assert!(wait_until_bound(&cluster, "a")["program"].is_string());
    let stopped = cluster.line("stop a --reason maintenance -o json").ok();
    assert_eq!(
        stopped,
        json!({"stopped": ["a"], "stopping": [], "ended_places": [], "deleted_services": []})
    );
    assert_eq!(run.ended(), 143, "{}", run.stderr());
    run.wait_for_stderr("portwarden: a was asked to stop: maintenance");
    assert_eq!(run.stderr().matches("asked to stop").count(), 1, "{}", run.stderr());

    // This process has no holder that would react.
    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let mut sleep = Spawned::start(&cluster, "sleep".into(), sleep);
    let pid = sleep.pid();
    cluster.line(&format!("adopt b --worker w --pid {pid} --gpu 0")).ok();
    cluster.line("stop b --wait 100ms").refused(6, &format!("end process {pid} yourself"));
    assert_eq!(cluster.line("release b --force -o json").ok()["lingering"], true);
    cluster.line("allocate c --gpus 1").refused(5, "");
    sleep.kill();
    wait_for("b to end", || get(&cluster, "b").is_none().then_some(()));
    cluster.line("allocate c --gpus 1").ok();
    assert_eq!(cluster.line("release c --force --now -o json").ok()["lingering"], false);
}

/// Field failure gpustack-4063: requests reached a port that another instance had taken over.
#[test]
fn restarted_instance_gets_its_own_port_again() {
    let (cluster, _agent, first) = node_with_gpu_agent();
    let claim = |name| format!("allocate {name} --worker w --port {first} --timeout 60s -o json");
    let before = cluster.line(&claim("a")).ok();
    let shutting_down = foreign_listener(first);
    cluster.line(&format!("release a --token {}", before["token"])).ok();
    let mut restart = Spawned::cli(&cluster, &claim("a").split(' ').collect::<Vec<_>>());
    cluster.line(&claim("sibling")).refused(6, "kept for a");
    restart.assert_running();
    drop(shutting_down);
    assert_eq!(restart.ended(), 0, "{}", restart.stderr());

    // If the instance does not return, a claim that needs the whole range only has to wait.
    cluster.line("release a --force").ok();
    cluster.line("allocate sibling --worker w --ports 2 --timeout 60s").ok();
}

/// The orphan has neither the process group nor the environment of the program, like a daemon below
/// `sudo`.
#[test]
fn orphan_keeps_the_gpu_while_run_waits_for_it() {
    let (cluster, agent, first) = node_with_gpu_agent();
    let script = "trap '' TERM; env -i setsid sleep 120 & echo $!; wait";
    let flags = ["run", "a", "--worker=w", "--gpus=1", "--stop-timeout=10m"];
    let mut run = Spawned::cli(&cluster, &[&flags[..], &["--", "sh", "-c", script]].concat());
    let before = wait_until_bound(&cluster, "a");
    let orphan = wait_for("the pid of the orphan", || run.stdout().trim().parse().ok());

    // The agent pauses until `run` has made itself the handle, so a stall of `run` does no harm.
    agent.signal("STOP");
    send(child_of(run.pid()), "KILL");
    run.wait_for_stderr("stopping its orphaned child processes");
    wait_for("the new handle", || {
        get(&cluster, "a").filter(|held| held["liveness"] != before["liveness"])
    });
    agent.signal("CONT");

    // The reports that prove the end of this later process would also have proven that of the
    // program.
    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let mut sleep = Spawned::start(&cluster, "sleep".into(), sleep);
    cluster.line(&format!("adopt b --worker w --pid {} --port {first}", sleep.pid())).ok();
    sleep.kill();
    wait_for("b to end", || get(&cluster, "b").is_none().then_some(()));
    assert_eq!(get(&cluster, "a").expect("it is held")["phase"], "BOUND");

    send(orphan, "KILL");
    assert_eq!(run.ended(), 128 + 9, "{}", run.stderr());
    assert_eq!(get(&cluster, "a"), None);
}

#[test]
fn release_and_exit_code_arrive_after_an_outage() {
    let (mut cluster, _agent, _) = node_with_gpu_agent();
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
        let records = cluster.line("history --name a -o json").json()?;
        records.get(0)?.get("end").filter(|end| end.is_object()).cloned()
    });
    assert_eq!(record["exit_code"], 7, "{record}");
}

#[test]
fn grant_of_a_suspended_run_returns_and_the_run_waits_again() {
    let (cluster, _agent, _) = node_with_gpu_agent();
    cluster.line("allocate first --gpus 1").ok();
    let line = "run a --worker w --gpus 1 --lease-ttl 1h --start-timeout 3s --confirm-within 3s -- \
                echo started";
    let mut run = Spawned::cli(&cluster, &line.split(' ').collect::<Vec<_>>());
    run.wait_for_stderr("in the queue");
    run.signal("STOP");
    cluster.line("release first --force --now").ok();
    wait_for("the end of the grant", || {
        cluster.line("get a").stderr().contains("not collected").then_some(())
    });
    run.signal("CONT");
    assert_eq!((run.ended(), &*run.stdout()), (0, "started\n"), "{}", run.stderr());
}

/// The backup shows an earlier holder of the GPU, which has ended since.
#[test]
fn program_survives_a_restore_from_an_older_backup() {
    let (mut cluster, _agent, _) = node_with_gpu_agent();
    let flags = ["--ports", "1", "--gpus", "1", "--lease-ttl", "3s"];
    let mut earlier = run_server(&cluster, "earlier", &flags);
    wait_until_bound(&cluster, "earlier");
    let file = cluster.dir().join("saved.snap").display().to_string();
    cluster.line(&format!("snapshot save {file}")).ok();
    earlier.terminate();
    let mut later = run_server(&cluster, "later", &flags);
    let before = wait_until_bound(&cluster, "later");

    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    let (dir, list) = (cluster.data_dir(0).display().to_string(), cluster.initial_cluster());
    cluster
        .line(&format!("snapshot restore {file} --data-dir {dir} --id 1 --initial-cluster {list}"))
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
