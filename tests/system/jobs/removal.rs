//! Jobs whose machine stays dead, and the messages about jobs that have ended or cannot start.
//!
//! `jobs` itself looks for removals before it prints, so one call shows that there was none.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::json::text;
use portwarden_runner::machine::Machine;
use portwarden_runner::wait::{wait_for, wait_within};

/// Records its start, and runs until the file `go` exists. After SIGTERM, it exits with 0.
const PROGRAM: &str = r#"sh -c 'trap "exit 0" TERM; echo $PORTWARDEN_NAME >>starts
    until [ -e go ]; do sleep 0.5; done'"#;

/// Submits jobs that share the GPUs, and waits until the number of all starts is `starts`.
fn start_jobs(machine: &Machine, jobs: &[&str], starts: usize) {
    for job in jobs {
        let flags = "--gpus 1 --gpu-memory 64MiB --lease-ttl 10s --timeout 3m";
        machine.cli("alice", &format!("submit {job} {flags} -- {PROGRAM}")).ok();
    }
    let have_started = || (machine.lines("alice", "starts").len() == starts).then_some(());
    wait_within(Duration::from_secs(180), "the starts", have_started);
}

fn detail(machine: &Machine, job: &str, field: &str) -> String {
    text(&machine.cli("alice", &format!("get {job} -o json")).ok()[field])
}

fn assert_in_first_attempt(machine: &Machine, names: &str) {
    for job in machine.jobs("alice", names) {
        assert!(job["state"] == "running" && job["attempt"] == 1, "{job}");
    }
}

#[test]
fn forced_removal_of_a_lost_worker_interrupts_its_jobs() {
    let [first, mut second, mut third, mut fourth] = Machine::cluster(&["worker"; 3]);
    let alice = |line: &str| first.cli("alice", line);
    let root = |line: &str| first.cli("root", line);
    root("worker cordon w4").ok();
    let jobs = [
        "train --requeue --nodes 2 --selector @worker!=w3",
        "dropped --requeue --nodes 2 --selector @worker!=w3",
        "forced --requeue --worker w2",
        "again --requeue --selector @worker!=w1,@worker!=w2",
        "once --worker w3",
        "eval --after train",
    ];
    start_jobs(&first, &jobs, 7);
    root("worker uncordon w4").ok();

    second.power_off();
    third.power_off();
    for job in ["train", "dropped", "again"] {
        let is_lost = || detail(&first, job, "next_step").contains("member remove").then_some(());
        wait_within(Duration::from_secs(180), "the lost worker", is_lost);
    }
    // Each machine is one problem, although its allocations linger.
    wait_within(Duration::from_secs(180), "one problem for each machine", || {
        let status = root("status -o json").json()?;
        let [second, _third] = &status["problem_details"].as_array()?[..] else { return None };
        text(&second["advice"]).contains("`portwarden member remove w2 --force`").then_some(())
    });
    root("release alice/forced --force --now --reason 'its machine was removed'").ok();
    assert_in_first_attempt(&first, "train dropped forced again once");

    // A job that was given up keeps its name, so neither a new job nor a retry can overlap it.
    alice("stop dropped").refused(0, "may still run, because w2 is LOST");
    assert_eq!(detail(&first, "dropped", "state"), "stopped");
    assert!(detail(&first, "dropped", "next_step").contains("member remove w2 --force"));
    alice("submit dropped --gpus 1 -- true").refused(4, "may still run");
    alice("jobs dropped --retry=stopped").ok();
    assert!(detail(&first, "dropped", "reason").contains("w2, which is LOST"));
    alice("stop dropped").ok();

    // On a terminal, which `script` provides, the removal asks first.
    let declined = "echo n | script -qec 'portwarden member remove w2 --force' /dev/null >&2";
    first.sh("root", declined).refused(1, "w2 has submitted jobs. Is the machine off? [y/N]");
    assert_in_first_attempt(&first, "train");

    // The scheduler repeats both ranks of `train`, and `again`, without a command of their user.
    root("member remove w2 --force").refused(0, "w2 must be off; its removal interrupts");
    root("worker remove w3 --force --yes").refused(0, "w3 must be off; its removal interrupts");
    start_jobs(&first, &[], 10);
    first.wait_for_states("", "running stopped running running interrupted waiting");
    assert_eq!(detail(&first, "once", "reason"), "w3 was LOST, and an operator has removed it");
    first.sh("alice", "touch go").ok();
    first.wait_for_states("train again eval", "succeeded succeeded succeeded");

    first.sh("alice", "rm go").ok();
    start_jobs(&first, &["early --requeue --worker w4"], 12);
    fourth.power_off();
    let confirmed = "echo y | script -qec 'portwarden member remove w4 --force' /dev/null >&2";
    first.sh("root", confirmed).refused(0, "not LOST");
    root("worker get w4").refused(3, "w4");
    assert_in_first_attempt(&first, "forced early");
    alice("stop forced early").ok();
}

#[test]
fn outage_and_restore_repeat_no_job() {
    let [mut first, mut second] = Machine::cluster(&["worker"]);
    start_jobs(&first, &["local", "saved --requeue --worker w2"], 2);
    first.cli("root", "snapshot save backup").ok();
    start_jobs(&first, &["missing --requeue --worker w2"], 3);
    second.power_off();

    first.sh("root", "kill -9 $(cat /tmp/root)").ok();
    first.up.take().unwrap().ended();
    for (name, is_stale) in [("local", false), ("saved", true)] {
        let job = first.cli("alice", &format!("get {name} -o json --timeout 1s")).ok();
        assert_eq!(job["stale"], is_stale, "{job}");
        assert!(text(&job["next_step"]).starts_with("wait for the cluster"), "{job}");
    }

    first.sh("root", "rm -r /var/lib/portwarden").ok();
    let _up = first.spawn("root", "up --worker w1 --address 10.65.0.1 --restore backup --replace");
    wait_for("the new cluster", || (first.cli("alice", "list").code() == 0).then_some(()));
    assert_in_first_attempt(&first, "");
    first.cli("root", "worker remove w2 --force --yes").refused(0, "UNVERIFIED and not LOST");
    assert_in_first_attempt(&first, "");
    assert!(detail(&first, "saved", "next_step").contains("stop alice/saved"));
}

#[test]
fn get_and_history_show_the_true_ends_of_arrays_and_gangs() {
    let [first, _second] = Machine::cluster(&["worker"]);
    let alice = |line: &str| first.cli("alice", line);
    let history = |flags: &str| {
        let records = first.cli("bob", &format!("history {flags} -o json")).ok();
        records.as_array().unwrap().clone()
    };
    alice("submit job.sh").refused(2, "--script job.sh");
    assert_eq!(alice("run --memory 64MiB -- printenv OMP_NUM_THREADS").stdout(), "1\n");

    alice("submit sweep --gpus 1 --array 1-3 -- test {i} != 3").ok();
    alice("submit strict --after sweep -- true").ok();
    alice("submit sweep-9 --after-any sweep -- true").ok();
    first.wait_for_states("strict sweep-9", "failed succeeded");
    assert!(alice("get sweep").stdout().contains("/3.log"));
    let names = history("--name sweep").iter().map(|job| text(&job["name"])).sorted().join(" ");
    assert_eq!(names, "alice/sweep-1 alice/sweep-2 alice/sweep-3");

    start_jobs(&first, &["train --nodes 2"], 2);
    for field in ["TOKEN:", "VERSION:"] {
        assert!(!alice("get train").stdout().contains(field));
        assert!(alice("get train -o wide").stdout().contains(field));
    }
    alice("submit later --after sweep-9,train -- true").ok();
    assert_eq!(detail(&first, "later", "reason"), "starts after alice/train");

    alice("submit big --gpus 2 -- true").ok();
    wait_for("the request", || (first.count("queue") == 1).then_some(()));
    first.cli("root", "stop alice/big").ok();
    let job = first.jobs("alice", "big").remove(0);
    assert!(job["state"] == "stopped" || text(&job["reason"]).contains("was stopped"), "{job}");

    first.cli("root", "worker drain w2 --evict --reason 'new driver'").ok();
    first.wait_for_states("train", "interrupted");
    let reasons =
        history("--name train").iter().map(|rank| text(&rank["stop"]["reason"])).collect_vec();
    assert_eq!(reasons, ["new driver"; 2]);
    assert_eq!(history("--name train --worker w1")[0]["end"]["exit_code"], 143);
    assert!(alice("worker get w2").stdout().contains("evicted by unix:root: new driver"));
}
