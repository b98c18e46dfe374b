//! Other machines take over the jobs of a submitter. The only voter is w1, so the cluster survives
//! the loss of w2.

use std::time::Duration;

use portwarden_runner::json::text;
use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::wait::{wait_for, wait_within};

const STORE: &str = "/home/alice/.local/state/portwarden/jobs";
const LIMIT: Duration = Duration::from_secs(180);

/// Records its start and its machine, and runs until the file `exit-INDEX` has its exit code.
const STEP: &str = "--gpus 2 --lease-ttl 3s --timeout 3m -- sh -c '
    echo {i} $(cat /etc/machine-id) >>~/starts
    until [ -s ~/exit-{i} ]; do sleep 0.1; done; exit $(cat ~/exit-{i})'";

/// Waits without any command, because that would start a scheduler.
fn wait_for_starts(machine: &Machine, count: usize) -> Vec<String> {
    let starts = || Some(machine.lines("alice", "starts")).filter(|all| all.len() >= count);
    wait_within(LIMIT, &format!("{count} starts"), starts)
}

fn expect_starts(machine: &Machine, expected: &[&str]) {
    assert_eq!(wait_for_starts(machine, expected.len()), expected);
}

fn wait_for_election(machine: &Machine, worker: &str) {
    let latest = format!("readlink $(ls -v {STORE}/*/scheduler-* | tail -n 1)");
    wait_for(worker, || machine.sh("alice", &latest).stdout().contains(worker).then_some(()));
}

fn wait_for_schedulers(machine: &Machine, count: usize) {
    let pids = || machine.sh("alice", "pgrep --full 'internal [s]chedule'").stdout();
    wait_for("the schedulers", || (pids().lines().count() == count).then_some(()));
}

#[test]
fn submitter_that_dies_during_the_first_attempt_has_a_standby() {
    let [mut node, mut submitter] = Machine::boot_all(Kind::Rebootable);
    node.start_up("--worker-lost-after 12s");
    let root = |line: &str| node.cli("root", line).ok();
    root("join-token create --role node >token");
    submitter.start_up("--join 10.65.0.1 --join-token-file token");
    for worker in ["w1", "w2"] {
        root(&format!("worker apply {worker} --gpu memory=1GiB --gpu memory=1GiB"));
    }

    // A job for this machine alone gets no standby.
    submitter.cli("alice", "submit local --ports 1 --listens none -- sleep 600").ok();
    wait_for_schedulers(&node, 0);

    root("allocate blocker --worker w1 --gpus 2 --bound");
    let flags = "--anywhere --time 24h --continue 6 --stop-delay 0s --requeue --array 1-2%1";
    submitter.cli("alice", &format!("submit week {flags} {STEP}")).ok();
    expect_starts(&node, &["1 w2"]);

    submitter.power_off();
    root("release blocker --force --now --yes --reason test");
    let is_lost = || (root("worker get w2 -o json")["phase"] == "LOST").then_some(());
    wait_within(LIMIT, "the loss of w2", is_lost);
    node.sh("alice", "echo 0 | tee exit-1 >exit-2").ok();
    root("member remove w2 --force");

    let mut starts = wait_for_starts(&node, 3);
    starts.sort();
    assert_eq!(starts, ["1 w1", "1 w2", "2 w1"]);
}

#[test]
fn retry_starts_the_standby_again_and_a_failure_only_warns() {
    let [node, submitter] = Machine::cluster(&["node"]);
    submitter.sh("alice", "echo 7 >exit-1").ok();
    submitter.cli("alice", &format!("submit s --worker w1 --array 1 {STEP}")).ok();
    submitter.wait_for_states("s", "failed");
    wait_for_schedulers(&node, 0);

    submitter.sh("alice", "rm exit-1; portwarden jobs s --retry --timeout 3m").ok();
    wait_for_schedulers(&node, 1);

    submitter
        .sh("alice", "rm .ssh/known_hosts; portwarden jobs s --retry --timeout 3m")
        .refused(0, "cannot start a standby on w1");
}

#[test]
fn jobs_of_a_dead_submitter_continue_only_where_their_flags_allow() {
    let [node, mut submitter, worker] = Machine::cluster(&["node", "worker"]);
    let selector = "--selector '@worker notin (w1,w2)'";
    submitter.cli("alice", &format!("submit sweep {selector} --array 1-2%1 {STEP}")).ok();
    submitter.cli("alice", &format!("submit home --after-any sweep --array 3 {STEP}")).ok();
    let others = "others --selector @worker!=w3,@worker!=w2 --after home";
    submitter.cli("alice", &format!("submit {others} --array 4 {STEP}")).ok();
    expect_starts(&worker, &["1 w3"]);

    // Without the standbys of `submit`, the end of an attempt starts the successor.
    for machine in [&node, &worker] {
        machine.sh("alice", "kill -9 $(pgrep --full 'internal [s]chedule')").ok();
    }
    submitter.power_off();
    worker.sh("alice", "echo 0 | tee exit-1 exit-3 >exit-4; echo 7 >exit-2").ok();
    expect_starts(&worker, &["1 w3", "2 w3"]);
    worker.wait_for_states("sweep", "succeeded failed");
    worker.sh("alice", "echo 0 >exit-2; portwarden jobs sweep --retry").ok();
    worker.wait_for_states("sweep", "succeeded succeeded");
    wait_for_schedulers(&worker, 1);

    // A machine that has joined as a worker cannot use others.
    for name in ["home-3", "others-4"] {
        let shown = worker.cli("alice", &format!("get {name}")).stdout();
        assert!(shown.contains("no scheduler serves") && !shown.contains("automatic"), "{shown}");
    }

    // Nobody logs in to the rebooted machine.
    submitter.power_on();
    node.cli("alice", "submit unrelated -- true").ok();
    expect_starts(&node, &["1 w3", "2 w3", "2 w3", "3 w2", "4 w1"]);
    for machine in [&node, &submitter, &worker] {
        wait_for_schedulers(machine, 0);
    }
}

#[test]
fn successor_of_a_cut_off_scheduler_repeats_nothing_and_needs_the_proven_directory() {
    let [node, submitter] = Machine::cluster(&["node"]);
    let submit = format!("mkdir work; cd work; portwarden submit s --worker w1 --array 1-3 {STEP}");
    submitter.sh("alice", &submit).ok();
    expect_starts(&node, &["1 w1"]);

    // The submitter keeps its processes and the shared files.
    submitter.sh("root", "ip link set eth0 down").ok();
    wait_for_election(&node, "w1");
    node.wait_for_states("s", "running waiting waiting");

    node.sh("root", "mount -t tmpfs tmpfs ../alice/work; echo 0 >../alice/exit-1").ok();
    let reason = || text(&node.jobs("alice", "s-2")[0]["reason"]);
    wait_for("the reason", || reason().contains("not proven to be that of w2").then_some(()));
    expect_starts(&node, &["1 w1"]);
    node.sh("root", "umount ../alice/work").ok();
    expect_starts(&node, &["1 w1", "2 w1"]);

    submitter.sh("root", "ip link set eth0 up").ok();
    wait_for_election(&node, "w2");
    node.sh("alice", "echo 0 | tee exit-2 >exit-3").ok();
    node.wait_for_states("s", "succeeded succeeded succeeded");
    expect_starts(&node, &["1 w1", "2 w1", "3 w1"]);
}

#[test]
fn standby_serves_while_the_mount_of_the_submitter_fails_or_hangs() {
    let [node, submitter] = Machine::cluster(&["node"]);
    let on_submitter = |line: &str| submitter.sh("root", &format!("dir={STORE}; {line}")).ok();
    submitter.cli("alice", &format!("submit s --worker w1 --array 1-4%1 {STEP}")).ok();
    let starts = ["1 w1", "2 w1", "3 w1", "4 w1"];
    expect_starts(&node, &starts[..1]);

    // Each access fails, then the directory is missing as during a remount, and then a read blocks.
    let faults = [
        ("mount -t tmpfs -o mode=0 tmpfs $dir", "umount --lazy $dir"),
        ("mount -t tmpfs tmpfs ${dir%/*}", "umount --lazy ${dir%/*}"),
        (
            "mkfifo -m 666 /tmp/fifo && mount --bind /tmp/fifo $dir/wakeup",
            "exec 3<>/tmp/fifo; umount --lazy $dir/wakeup",
        ),
    ];
    for (ended, (fault, repair)) in (1..).zip(faults) {
        on_submitter(fault);
        node.sh("alice", &format!("echo 0 >exit-{ended}")).ok();
        wait_for_election(&node, "w1");
        expect_starts(&node, &starts[..=ended]);

        on_submitter(repair);
        wait_for_election(&node, "w2");
    }
}

#[test]
fn get_promises_no_start_by_a_scheduler_with_a_read_only_mount() {
    let [submitter, worker] = Machine::cluster(&["worker"]);
    submitter.cli("alice", &format!("submit s --array 1-2 {STEP}")).ok();
    expect_starts(&worker, &["1 w1"]);

    submitter.sh("root", &format!("mount --bind -o ro {STORE} {STORE}")).ok();
    let shown = || worker.cli("alice", "get s-2").stdout();
    wait_for("the reason", || shown().contains("no scheduler serves").then_some(()));
}
