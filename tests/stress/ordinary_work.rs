//! The heaviest ordinary work of one user stays within the caps of an account (decision 32).

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::machine::Machine;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::{wait_for, wait_within};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(300);
/// The number of an array's jobs that are in the queue.
const QUEUED: usize = 256;

/// A machine with two GPUs. bob holds GPU 0, so a job for that one waits.
struct Lab {
    _up: Spawned,
    machine: Machine,
}

impl Lab {
    fn start() -> Lab {
        let machine = Machine::new();
        let up = machine.up("root", "--worker w1");
        machine.cli("root", "worker apply w1 --gpu memory=1GiB --gpu memory=1GiB").ok();
        machine.cli("root", "quota set alice --max-priority 5").ok();
        machine.cli("bob", "hold --name blocker --gpu 0").ok();
        Lab { _up: up, machine }
    }

    fn alice(&self, line: &str) -> Value {
        self.machine.cli("alice", &format!("-o json --timeout 2m {line}")).ok()
    }

    fn rows(&self, line: &str) -> Vec<Value> {
        serde_json::from_value(self.alice(line)).expect("an array")
    }

    /// Waits until a listing has at least `count` rows with this value in a field.
    fn wait_for_rows(&self, line: &str, count: usize, field: &str, value: impl Into<Value>) {
        let value = value.into();
        wait_within(TIMEOUT, &format!("{count} rows of `{line}` with {field} {value}"), || {
            let found = self.rows(line).iter().filter(|row| row[field] == value).count();
            (found >= count).then_some(())
        });
    }

    /// Checks that alice can still run a program, and wait in the queue with a new shape.
    fn assert_interactive_use(&self) {
        self.machine.cli("alice", "run --ports 1 -- true").ok();
        let mut run = self.machine.spawn("alice", "run waits --gpu 0 --time 7d -- true");
        self.wait_for_rows("queue", 1, "name", "alice/waits");
        run.terminate();
    }
}

#[test]
fn user_has_200_concurrent_runs_and_a_console() {
    const RUNS: usize = 200;
    let lab = Lab::start();
    let machine = &lab.machine;
    let console = machine.spawn("alice", "ui");
    let link = wait_for("the link", || Some(console.stdout()).filter(|text| text.ends_with('\n')));
    let (address, secret) = link.trim().split_once("/#secret=").expect("a link");
    let call = |method: &str, body: &str| {
        format!(
            "exec curl -fsSN -H 'Authorization: Bearer {secret}' -H 'Content-Type: \
             application/json' -d '{body}' {address}/portwarden.v1.Allocator/{method}"
        )
    };
    let watch = machine.command("alice", &call("Watch", r#"{"fromRevision": 1}"#));
    let mut watch = Spawned::start(&machine.files, "the page".into(), watch);

    let start = |number| {
        machine.spawn("alice", &format!("run r{number} --ports 1 --listens none -- sleep 900"))
    };
    let mut runs = (0..RUNS).map(start).collect_vec();
    lab.wait_for_rows("list --mine", RUNS, "phase", "BOUND");
    lab.assert_interactive_use();
    let listed =
        machine.sh("alice", &call("List", r#"{"namePrefix": "alice/r", "pageSize": 1000}"#)).ok();
    assert!(listed["allocations"].as_array().expect("an array").len() >= RUNS);
    wait_for("an event of each run", || {
        watch.assert_running();
        let events = watch.stdout();
        (0..RUNS).all(|number| events.contains(&format!("\"alice/r{number}\""))).then_some(())
    });

    lab.alice("stop --mine --yes");
    for run in &mut runs {
        assert_eq!(run.ended(), 128 + 15, "{}", run.stderr());
    }
}

#[test]
fn array_of_4000_blocks_no_other_job_and_follows_update_and_stop() {
    let lab = Lab::start();
    lab.alice("submit sweep --gpu 0 --array 1-4000 -- true");
    lab.wait_for_rows("queue", QUEUED, "owner", "unix:alice");
    lab.alice("submit other --gpu 1 --array 1-2 -- true");
    lab.wait_for_rows("jobs other", 2, "state", "succeeded");
    assert_eq!(lab.rows("queue").len(), QUEUED);
    lab.wait_for_rows("jobs sweep-4000", 1, "reason", "held back behind your jobs in the queue");
    lab.assert_interactive_use();

    lab.machine.cli("alice", "update sweep-4000 --priority 6").refused(1, "up to 5");
    lab.alice("update sweep --time 1h");
    assert_eq!(lab.alice("update sweep-4000 --priority 5")["jobs"][0], "alice/sweep-4000");
    lab.wait_for_rows("queue", 1, "priority", 5);
    let queue = lab.rows("queue");
    assert_eq!(queue[0]["name"], "alice/sweep-4000");
    assert!(queue.iter().all(|request| request["time_ms"] == 3_600_000));

    lab.alice("stop sweep");
    assert!(lab.rows("jobs sweep").iter().all(|job| job["state"] == "stopped"));
    wait_for("an empty queue", || lab.rows("queue").is_empty().then_some(()));
}

#[test]
fn stop_of_an_operator_and_the_end_of_the_wait_reach_held_back_jobs() {
    let lab = Lab::start();
    lab.alice("submit sweep --gpu 0 --array 1-600 -- true");
    lab.wait_for_rows("queue", QUEUED, "owner", "unix:alice");
    lab.machine
        .cli("root", "update alice/sweep --priority -1")
        .refused(0, "only the jobs 1-256 of");
    // The stop of one job admits the next one.
    lab.machine.cli("root", "stop alice/sweep-1").ok();
    lab.wait_for_rows("queue", 1, "priority", 0);
    lab.wait_for_rows("queue", QUEUED - 1, "priority", -1);
    lab.machine.cli("root", "stop alice/sweep").ok();
    lab.wait_for_rows("jobs sweep", 600, "state", "stopped");

    lab.alice("submit impatient --gpu 0 --array 1-600 --wait 1s -- true");
    lab.wait_for_rows("jobs impatient", 600, "exit_code", 5);
}

#[test]
fn job_starts_behind_more_shapes_than_an_account_can_queue() {
    let lab = Lab::start();
    for hours in 1..=70 {
        lab.alice(&format!("submit --gpu 0 --time {hours}h -- true"));
    }
    lab.alice("submit fits --gpu 1 --array 1-2 -- true");
    lab.wait_for_rows("jobs fits", 2, "state", "succeeded");
    lab.alice("submit impatient --gpu 0 --array 1-2 --wait 1s -- true");
    lab.wait_for_rows("jobs impatient", 2, "exit_code", 5);
    lab.alice("submit urgent --gpu 0 --priority 5 -- true");
    lab.wait_for_rows("queue", 1, "name", "alice/urgent");
    lab.assert_interactive_use();
    assert!(lab.rows("jobs")[..70].iter().all(|job| job["state"] == "waiting"));
}
