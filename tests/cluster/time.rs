//! Time limits, the grace of a stop, `hold` and `update`, with a real node and `portwarden run`.

use std::process::Command;

use portwarden_probes::stand_in::StandIn;
use serde_json::{Value, json};

use crate::gpus::{wait_until, with_agent};
use crate::run::{child_of, get, run_server, wait_until_bound};
use crate::spawned::{Spawned, free_ports, is_running, send};
use crate::support::{BINARY, CliOutput, Cluster, wait_for};
use crate::tls::{self, Certificates};

const SLEEPS: &str = "echo started; exec sleep 1000";
const SURVIVES_SIGTERM: &str =
    "trap 'echo SIGTERM' TERM; echo started; while :; do sleep 0.1; done";
const UNUSED_GPU: &str = "gpu GPU-a 24576 0\n";

/// Starts a node with the worker `w`, which has one GPU, one port and no agent.
fn one_gpu() -> Cluster {
    let cluster = Cluster::start(1);
    let port = free_ports(1);
    let flags = format!("--address 127.0.0.1 --range service={port}-{port} --gpu memory=24GiB");
    cli(&cluster, &format!("worker register w {flags}")).ok();
    cluster
}

/// Like [`one_gpu`], with an agent that reads `library`.
fn one_watched_gpu(library: &StandIn) -> (Cluster, Spawned) {
    let (cluster, agent) = with_agent(Cluster::start(1), library);
    wait_until(&cluster, &json!([[0, "GPU-a", false]]));
    (cluster, agent)
}

fn cli(cluster: &Cluster, line: &str) -> CliOutput {
    cluster.cli(&line.split(' ').collect::<Vec<_>>())
}

/// Starts `run` with a shell script, for the GPU of `w`.
fn run(cluster: &Cluster, flags: &str, script: &str) -> Spawned {
    let line = format!("run --worker w --gpus 1 {flags} -- sh -c");
    Spawned::cli(cluster, &line.split(' ').chain([script]).collect::<Vec<_>>())
}

fn wait_for_stdout(process: &Spawned, text: &str) {
    wait_for(&format!("the output {text:?}"), || process.stdout().contains(text).then_some(()));
}

fn queue(cluster: &Cluster) -> Value {
    cli(cluster, "queue -o json").ok()
}

#[test]
fn program_is_warned_and_stopped_at_its_time_limit() {
    let cluster = one_gpu();
    let began = std::time::Instant::now();
    let mut job = run(&cluster, "job --time 2s", SLEEPS);
    assert_eq!(job.ended(), 124);
    assert!(began.elapsed().as_secs() >= 2, "an end is never early");
    let stderr = job.stderr();
    assert_eq!(stderr.matches("job reaches its time limit of 2s").count(), 1, "{stderr}");
    assert!(stderr.contains("job was out of time"), "{stderr}");
    assert!(cluster.list().is_empty());
}

#[test]
fn update_changes_requests_and_allocations() {
    let cluster = one_gpu();
    let mut first = run(&cluster, "first --time 1h --label batch=b", SLEEPS);
    wait_until_bound(&cluster, "first");
    let second = run(&cluster, "second --label batch=b", SLEEPS);
    second.wait_for_stderr("in the queue");
    let starts_in = queue(&cluster)[0]["starts_in_ms"].as_u64().expect("an estimate");
    assert!((3_000_000..=3_700_000).contains(&starts_in), "{starts_in}");
    for (command, text) in [("queue", "STARTS IN"), ("list", "LEFT"), ("gpus --all", " left")] {
        let shown = cli(&cluster, command).stdout();
        assert!(shown.contains(text), "{shown}");
    }

    cli(&cluster, "update --selector batch=b --time 8h").refused(2, "--yes is required");
    cli(&cluster, "update --selector batch=b --time 8h --priority 5 --yes").ok();
    for changed in [&queue(&cluster)[0], &wait_until_bound(&cluster, "first")] {
        assert_eq!((&changed["time_ms"], &changed["priority"]), (&json!(28_800_000), &json!(5)));
    }
    cli(&cluster, "update nobody --time 1h").refused(3, "nobody");

    cli(&cluster, "update first --time 1s").ok();
    assert_eq!(first.ended(), 124);
    first.wait_for_stderr("first was out of time: its limit is 1s");
    assert_eq!(wait_until_bound(&cluster, "second")["time_ms"], 28_800_000);
}

#[test]
fn program_saves_through_its_pipe_after_the_notice_and_does_not_succeed() {
    let cluster = one_gpu();
    let saves = "(echo started; until [ -e $PORTWARDEN_STOP_FILE ]; do sleep 0.1; done; ls \
                 {stop_dir}) | tee";
    // The second program never becomes ready.
    for (flags, command, code) in
        [("job", "update job --time 1s", 124), ("job --ports 1", "stop job", 143)]
    {
        let mut job = run(&cluster, &format!("{flags} --stop-delay 1h"), saves);
        wait_for_stdout(&job, "started");
        cli(&cluster, command).ok();
        assert_eq!((job.ended(), &*job.stdout()), (code, "started\nstop\n"));
        job.wait_for_stderr("the program ended with 0 after the notice");
    }

    let mut job = run(&cluster, "job --stop-delay 1h", saves);
    wait_until_bound(&cluster, "job");
    job.signal("TERM");
    assert_eq!((job.ended(), &*job.stdout()), (0, "started\nstop\n"));
}

#[test]
fn grace_ends_the_stop_delay_and_the_stop_timeout() {
    let cluster = one_gpu();
    cli(&cluster, "quota set --default --max-grace 3s").ok();
    let flags = "greedy --preemptible --stop-delay 24h --stop-timeout 24h";
    let mut greedy = run(&cluster, flags, SURVIVES_SIGTERM);
    wait_for_stdout(&greedy, "started");
    let mut next = run(&cluster, "next", "true");
    assert_eq!((greedy.ended(), next.ended()), (75, 0));
    assert_eq!(greedy.stdout(), "started\nSIGTERM\n");
    greedy.wait_for_stderr("the program ended with 137 after SIGKILL");
}

#[test]
#[ignore = "slow"]
fn save_after_the_time_limit_has_the_whole_grace_unless_the_job_asks_for_less() {
    let cluster = one_gpu();
    cli(&cluster, "quota set --default --max-grace 7m").ok();
    let saves = "trap 'sleep 12; echo saved; exit' TERM; echo torchrun waits \
                 $TORCH_ELASTIC_SHUTDOWN_TIMEOUT s; while :; do sleep 0.1; done";
    for (flags, output) in [
        ("job", "torchrun waits 420 s\nsaved\n"),
        ("job --stop-timeout 1s", "torchrun waits 30 s\n"),
    ] {
        let mut job = run(&cluster, flags, saves);
        wait_for_stdout(&job, "torchrun");
        cli(&cluster, "update job --time 1s").ok();
        assert_eq!((job.ended(), &*job.stdout()), (124, output));
    }
}

/// A user can begin a stop of 24 hours in three ways before the cluster asks for its own.
#[test]
#[ignore = "slow"]
fn grace_also_ends_a_stop_that_has_already_begun() {
    let cluster = one_gpu();
    cli(&cluster, "quota set --default --max-grace 1s").ok();
    let flags = "--stop-timeout 24h --time 1h";
    let expire = |name: &str| drop(cli(&cluster, &format!("update {name} --time 1s")).ok());

    let mut delayed = run(&cluster, &format!("delayed --stop-delay 24h {flags}"), SURVIVES_SIGTERM);
    wait_until_bound(&cluster, "delayed");
    delayed.signal("TERM");
    delayed.wait_for_stderr("forwarding it in");
    expire("delayed");
    assert_eq!(delayed.ended(), 124);

    let orphan = "trap '' TERM; sleep 1000 & exit 7";
    let mut orphaned = run(&cluster, &format!("orphaned {flags}"), orphan);
    orphaned.wait_for_stderr("stopping its orphaned child processes");
    expire("orphaned");
    assert_eq!(orphaned.ended(), 7);

    let mut stopped = run(&cluster, "stopped --stop-timeout 24h --preemptible", SURVIVES_SIGTERM);
    wait_for_stdout(&stopped, "started");
    cli(&cluster, "stop stopped --wait 0s").ok();
    wait_for_stdout(&stopped, "SIGTERM");
    let mut next = run(&cluster, "next", "true");
    assert_eq!((stopped.ended(), next.ended()), (143, 0));
}

#[test]
fn job_that_ended_before_its_signal_is_not_requeued() {
    let cluster = one_gpu();
    let script = "trap 'exit 3' USR1; echo started; while :; do sleep 0.1; done";
    let mut job = run(&cluster, "job --preemptible --requeue", script);
    wait_until_bound(&cluster, "job");
    wait_for_stdout(&job, "started");
    let program = child_of(job.pid());
    job.signal("STOP");
    let mut next = run(&cluster, "next", "true");
    wait_for("the preemption", || get(&cluster, "job").filter(|held| !held["stop"].is_null()));
    send(program, "USR1");
    wait_for("the end of the program", || (!is_running(program)).then_some(()));
    job.signal("CONT");
    assert_eq!((job.ended(), next.ended()), (3, 0));
    assert_eq!(job.stdout(), "started\n");
}

#[test]
fn hold_waits_prints_its_variables_and_ends_once_it_is_unused() {
    let library = StandIn::new(UNUSED_GPU);
    let (cluster, _agent) = one_watched_gpu(&library);
    let mut before = run(&cluster, "before", SLEEPS);
    wait_until_bound(&cluster, "before");
    let mut shell = Command::new("sh");
    let script = r#"eval "$("$0" hold --name ide --worker w --gpus 1 --time 1h)"; printenv"#;
    shell.args(["-c", script, BINARY]).env("PORTWARDEN_ENDPOINTS", cluster.endpoints());
    let mut shell = Spawned::start(&cluster, "a shell".into(), shell);
    shell.wait_for_stderr("ide is number 1 in the queue");
    before.terminate();
    assert_eq!(shell.ended(), 0);
    assert!(shell.stdout().contains("CUDA_VISIBLE_DEVICES=GPU-a\n"), "{}", shell.stderr());
    shell.wait_for_stderr("`portwarden stop ide` ends it");
    let held = cli(&cluster, "hold --name ide --worker w --gpus 1 -o json").ok();
    let shown = ["phase", "program", "lease", "time_ms"].map(|field| &held[field]);
    assert_eq!(json!(shown), json!(["BOUND", "hold", null, 3_600_000]));
    cli(&cluster, "hold --name ide --worker w --gpus 2").refused(4, "a hold with other resources");

    cli(&cluster, "update ide --time 1s").ok();
    assert_eq!(run(&cluster, "next", "true").ended(), 0);
}

#[test]
#[ignore = "slow"]
fn service_in_a_hold_keeps_its_gpu_through_a_crash() {
    let library = StandIn::new(UNUSED_GPU);
    let (cluster, _agent) = one_watched_gpu(&library);
    let held = cli(&cluster, "hold --name llm --worker w --gpus 1 --ports 1 -o json").ok();
    let mut sweep = run(&cluster, "sweep", "true");
    sweep.wait_for_stderr("in the queue");
    let is_listed = || cli(&cluster, "resolve llm").code() == 0;
    let start = || {
        assert!(!is_listed());
        let service =
            run_server(&cluster, "llm", &["--gpus", "1", "--ports", "1", "--lease-ttl", "3s"]);
        wait_for("the service to be listed", || is_listed().then_some(()));
        assert_eq!(wait_until_bound(&cluster, "llm")["token"], held["token"]);
        service
    };

    let mut service = start();
    cli(&cluster, "run llm --worker w --gpus 1 --ports 1 --wait 0s -- true")
        .refused(4, "may still run");
    send(child_of(service.pid()), "KILL");
    assert_eq!(service.ended(), 137);
    // The agent would need three reports to reclaim another allocation.
    crate::agent::wait_for_reports(&cluster, 5.0);

    start().kill();
    wait_for("the lease of the killed run to expire", || (!is_listed()).then_some(()));

    let mut service = start();
    sweep.assert_running();
    cli(&cluster, "stop llm").ok();
    assert_eq!((service.ended(), sweep.ended()), (143, 0));
}

#[test]
fn second_program_waits_while_the_first_one_starts_in_a_hold() {
    let cluster = one_gpu();
    cli(&cluster, "hold --name shared --worker w --gpus 1 --ports 1").ok();
    let mut first = run(&cluster, "shared --ports 1", SLEEPS);
    wait_for_stdout(&first, "started");
    let mut second = run(&cluster, "shared --ports 1", SLEEPS);
    second.wait_for_stderr("another program may still run in shared");
    first.signal("HUP");
    assert_eq!(first.ended(), 129);
    wait_for_stdout(&second, "started");
    assert_eq!(wait_until_bound(&cluster, "shared")["program"], "hold");
    assert_eq!(second.terminate(), 143);
    assert!(cluster.list().is_empty(), "SIGTERM ends the hold");
}

#[test]
fn quota_is_the_default_and_the_maximum_of_the_time() {
    let certificates = Certificates::new();
    certificates.create("client alice --role scheduler");
    let cluster = tls::cluster(&certificates);
    let call = |user: &str, line: &str| tls::call(&cluster, &certificates.flags(user), line);
    call("admin", "worker register w --address 127.0.0.1 --gpu memory=24GiB").ok();
    call("admin", "quota set --default --max-idle 2h --max-grace 1m").ok();
    let shown = call("admin", "quota set token:alice --max-time 1h").stdout();
    assert!(shown.contains("max time 1h; max grace 1m"), "alice is no Unix user: {shown}");

    call("alice", "allocate a --gpus 1 --time 2h").refused(1, "--max-time");
    assert_eq!(call("alice", "allocate a --gpus 1 -o json").ok()["time_ms"], 3_600_000);
    call("alice", "update a --time 2h").refused(1, "--max-time");
    call("admin", "update a --time 2h").ok();
    call("admin", "quota set token:alice --max-time none").ok();
    call("alice", "update a --time 14d").ok();
}
