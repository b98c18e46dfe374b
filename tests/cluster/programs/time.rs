//! Time limits, the grace of a stop, `hold` and `update`, with a real node and `portwarden run`.

use std::process::Command;

use portwarden_probes::stand_in::StandIn;
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::gpus::{UNUSED_GPU, one_gpu, one_watched_gpu, run_on_gpu};
use portwarden_runner::spawned::{Spawned, child_of, is_running, send};
use portwarden_runner::tls;
use portwarden_runner::tls::Certificates;
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{get, wait_until_bound};
use serde_json::{Value, json};

const SLEEPS: &str = "echo started; exec sleep 1000";

fn queue(cluster: &Cluster) -> Value {
    cluster.line("queue -o json").ok()
}

#[test]
fn program_is_warned_and_stopped_at_its_time_limit() {
    let cluster = one_gpu();
    let began = std::time::Instant::now();
    let mut job = run_on_gpu(&cluster, "job --time 2s", SLEEPS);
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
    let mut first = run_on_gpu(&cluster, "first --time 1h --label batch=b", SLEEPS);
    wait_until_bound(&cluster, "first");
    let second = run_on_gpu(&cluster, "second --label batch=b", SLEEPS);
    second.wait_for_stderr("in the queue");
    let starts_in = queue(&cluster)[0]["starts_in_ms"].as_u64().expect("an estimate");
    assert!((3_000_000..=3_700_000).contains(&starts_in), "{starts_in}");
    for (command, text) in [("queue", "STARTS IN"), ("list", "LEFT"), ("gpus --all", " left")] {
        let shown = cluster.line(command).stdout();
        assert!(shown.contains(text), "{shown}");
    }

    cluster.line("update --selector batch=b --time 8h").refused(2, "--yes is required");
    cluster.line("update --selector batch=b --time 8h --priority 5 --yes").ok();
    for changed in [&queue(&cluster)[0], &wait_until_bound(&cluster, "first")] {
        assert_eq!((&changed["time_ms"], &changed["priority"]), (&json!(28_800_000), &json!(5)));
    }
    cluster.line("update nobody --time 1h").refused(3, "nobody");

    cluster.line("update first --time 1s").ok();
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
        let mut job = run_on_gpu(&cluster, &format!("{flags} --stop-delay 1h"), saves);
        job.wait_for_stdout("started");
        cluster.line(command).ok();
        assert_eq!((job.ended(), &*job.stdout()), (code, "started\nstop\n"));
        job.wait_for_stderr("the program ended with 0 after the notice");
    }

    let mut job = run_on_gpu(&cluster, "job --stop-delay 1h", saves);
    wait_until_bound(&cluster, "job");
    job.signal("TERM");
    assert_eq!((job.ended(), &*job.stdout()), (0, "started\nstop\n"));
}

#[test]
fn job_that_ended_before_its_signal_is_not_requeued() {
    let cluster = one_gpu();
    let script = "trap 'exit 3' USR1; echo started; while :; do sleep 0.1; done";
    let mut job = run_on_gpu(&cluster, "job --preemptible --requeue", script);
    wait_until_bound(&cluster, "job");
    job.wait_for_stdout("started");
    let program = child_of(job.pid());
    job.signal("STOP");
    let mut next = run_on_gpu(&cluster, "next", "true");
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
    let mut before = run_on_gpu(&cluster, "before", SLEEPS);
    wait_until_bound(&cluster, "before");
    let mut shell = Command::new("sh");
    let script = r#"eval "$("$0" hold --name ide --worker w --gpus 1 --time 1h)"; printenv"#;
    shell.args(["-c", script, binary()]).env("PORTWARDEN_ENDPOINTS", cluster.endpoints());
    let mut shell = Spawned::start(&cluster, "a shell".into(), shell);
    shell.wait_for_stderr("ide is number 1 in the queue");
    before.terminate();
    assert_eq!(shell.ended(), 0);
    assert!(shell.stdout().contains("CUDA_VISIBLE_DEVICES=GPU-a\n"), "{}", shell.stderr());
    shell.wait_for_stderr("`portwarden stop ide` ends it");
    let held = cluster.line("hold --name ide --worker w --gpus 1 -o json").ok();
    let shown = ["phase", "program", "lease", "time_ms"].map(|field| &held[field]);
    assert_eq!(json!(shown), json!(["BOUND", "hold", null, 3_600_000]));
    for other in ["--gpus 2", "--gpus 1 --gpu-model H100", "--gpus 1 --gpu-min-memory 80GiB"] {
        let line = format!("hold --name ide --worker w {other}");
        cluster.line(&line).refused(4, "a hold with other resources");
    }

    cluster.line("update ide --time 1s").ok();
    assert_eq!(run_on_gpu(&cluster, "next", "true").ended(), 0);
}

#[test]
fn failed_hold_fails_its_eval_and_leaves_the_shell_without_gpus() {
    let cluster = one_gpu();
    cluster.line("hold --name other --worker w --gpus 1").ok();
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script, binary()]).env("PORTWARDEN_ENDPOINTS", cluster.endpoints());
        CliOutput::of(&[script], shell.env("CUDA_VISIBLE_DEVICES", "0"))
    };
    let unreachable = "--endpoints 127.0.0.1:1 --only-endpoints hold --worker w --gpus 1";
    for (command, code) in [
        ("$0 hold --worker w --gpus 1 --wait 0s", 5),
        ("$0 hold --worker w --gpus one", 2),
        ("$0 --no-such-flag hold", 2),
        (&format!("$0 {unreachable} --wait 0s --timeout 1s"), 6),
    ] {
        let eval = format!(r#"eval "$({command})""#);
        let strict = shell(&format!("set -e; {eval}; echo trains"));
        assert_eq!((strict.code(), &*strict.stdout()), (code, ""), "{}", strict.stderr());
        let lenient = shell(&format!("{eval}; echo $? GPUs: ${{CUDA_VISIBLE_DEVICES-all}}"));
        assert_eq!(lenient.stdout(), format!("{code} GPUs:\n"), "{command}");
    }
    assert_eq!(cluster.line("hold --worker w --gpus 1 --wait 0s -o json").stdout(), "");
}

#[test]
fn second_program_waits_while_the_first_one_starts_in_a_hold() {
    let cluster = one_gpu();
    cluster.line("hold --name shared --worker w --gpus 1 --ports 1").ok();
    let mut first = run_on_gpu(&cluster, "shared --ports 1", SLEEPS);
    first.wait_for_stdout("started");
    let mut second = run_on_gpu(&cluster, "shared --ports 1", SLEEPS);
    second.wait_for_stderr("another program may still run in shared");
    first.signal("HUP");
    assert_eq!(first.ended(), 129);
    second.wait_for_stdout("started");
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
