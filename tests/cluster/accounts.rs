//! One account cannot stop the others (decision 32). bob attacks a machine of `portwarden up`, while alice and root use it.
//!
//! Each flood prints its effect on their commands and on the memory of `up`. Memory keeps growing for a while after a flood
//! has begun, so this command repeats the measurement each second, and prints the highest values:
//!
//! ```sh
//! PORTWARDEN_ROUNDS=20 cargo test --release --test cluster accounts:: -- --include-ignored --nocapture --test-threads 1
//! ```

use std::process::Command;
use std::time::{Duration, Instant};

use crate::spawned::Spawned;
use crate::support::{CliOutput, number_from_env, processor_bound, wait_for, wait_within};
use crate::up::Host;
use crate::users::Machine;

/// The memory that a flood may add to `up`.
const GROWTH_MAX_MB: u64 = 100;
/// The size of the floods of processes and of costly heads. They would starve an unoptimised build and concurrent tests, so
/// they have their full size only in a release build, which is used for measurements.
const SCALE: u32 = if cfg!(debug_assertions) { 1 } else { 32 };

fn peak_resident_mb(process: &Spawned) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a process");
    peak.trim_end_matches("kB").trim().parse::<u64>().unwrap() * 1024 / 1_000_000
}

impl Machine {
    /// Starts a machine with two GPUs. They are so large that an account can fill its share of the table on this one worker.
    fn with_gpus(flags: &str) -> (Machine, Spawned) {
        let machine = Machine::new(Host::new(), 2001);
        let up = machine.up("root", &format!("--worker w1 {flags}"));
        machine.cli("root", "worker apply w1 --gpu memory=16TiB --gpu memory=16TiB").ok();
        (machine, up)
    }

    /// The command that runs a function of `floods.py` as bob.
    fn flood_command(&self, name: &str) -> Command {
        let mut command = self.command("bob", &format!("exec python3 -uc \"$FLOODS\" {name}"));
        command.env("FLOODS", include_str!("floods.py")).env("SCALE", SCALE.to_string());
        command
    }

    /// Starts a flood, and waits until it prints this text.
    fn flood(&self, name: &str, effect: &str) -> Spawned {
        let mut flood = Spawned::start(&self.host.files, name.into(), self.flood_command(name));
        wait_within(Duration::from_secs(280), effect, || {
            flood.assert_running();
            flood.stdout().contains(effect).then_some(())
        });
        flood
    }

    /// Returns the durations of alice's `run` and of root's `stop`.
    fn assert_usable(&self, name: &str) -> [Duration; 2] {
        let timed = |user, line: &str| {
            let began = Instant::now();
            self.cli(user, line).ok();
            began.elapsed()
        };
        let run = timed("alice", "run --ports 1 -- true");
        let mut program = self.run("alice", name);
        let durations = [run, timed("root", &format!("stop {name}"))];
        assert_eq!(program.ended(), 128 + 15);
        assert_eq!(self.cli("root", "worker get w1 -o json").ok()["phase"], "READY");
        durations
    }

    /// Starts a flood, and checks that the others can use the machine during it, and that `up` stays small.
    fn withstand(&self, up: &Spawned, name: &str, effect: &str) -> Spawned {
        let [usual_run, usual_stop] = self.assert_usable(&format!("before-{name}"));
        let usual_mb = peak_resident_mb(up);
        let mut flood = self.flood(name, effect);
        let [mut run, mut stop] = self.assert_usable(&format!("during-{name}"));
        for sample in 1..number_from_env("PORTWARDEN_ROUNDS").unwrap_or(1) {
            // This pause only spaces the samples of a measurement. An ordinary test has one sample.
            std::thread::sleep(Duration::from_secs(1));
            let [next_run, next_stop] = self.assert_usable(&format!("during-{name}-{sample}"));
            (run, stop) = (run.max(next_run), stop.max(next_stop));
        }
        let growth_mb = peak_resident_mb(up) - usual_mb;
        println!(
            "{name}: run {run:.2?} (usually {usual_run:.2?}), stop {stop:.2?} (usually {usual_stop:.2?}), up +{growth_mb} MB"
        );
        flood.assert_running();
        assert!(!up.stderr().contains("Too many open files"), "{name}");
        assert!(growth_mb <= GROWTH_MAX_MB, "{name}: up has grown by {growth_mb} MB");
        flood
    }

    fn wait_for_status(&self, text: &str) {
        wait_for(text, || self.cli("root", "status -o json").stdout().contains(text).then_some(()));
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_leases_ends_at_the_share_of_its_account() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    let _flood =
        machine.withstand(&up, "leases", "bob has reached its limit of leases, which is 20000");
    machine.wait_for_status("unix:bob has 20000 leases");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_labels_ends_at_the_share_of_its_account() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    machine.withstand(&up, "labels", "bob has reached its limit of bytes in claims");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_events_is_slowed_and_ends_no_watch() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    let mut watch = machine.spawn("alice", "watch --prefix during");
    machine.withstand(&up, "events", "unix:bob is slowed to 10000 events a second");
    wait_for("the last event", || watch.stdout().contains("released").then_some(()));
    watch.assert_running();
    assert!(!up.stderr().contains("listing it again"), "{}", up.stderr());
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_the_history_is_slowed_and_deletes_no_record() {
    let _turn = processor_bound();
    for name in ["history", "history_of_ports"] {
        let (machine, up) = Machine::with_gpus("--history-size 32MiB");
        machine.cli("alice", "run early --ports 1 -- true").ok();
        let limit = "unix:bob has reached its limit of 8 MiB of history a day";
        let _flood = machine.withstand(&up, name, limit);
        machine.wait_for_status(limit);
        assert!(machine.cli("alice", "history --owner alice").stdout().contains("early"));
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_connections_and_handshakes_leave_the_socket_to_the_others() {
    let (machine, up) = Machine::with_gpus("");
    let _floods = ["handshakes", "connections"].map(|name| machine.withstand(&up, name, name));
    let limit = "connections for unix:bob is reached";
    wait_for("the refusal", || {
        machine.cli("bob", "list --timeout 1s").stderr().contains(limit).then_some(())
    });
    machine.wait_for_status(limit);
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_that_cost_their_sender_few_bytes_leave_the_node_to_the_others() {
    let _turn = processor_bound();
    for (name, effect) in [
        ("storm", "storm"),
        ("responses", "the results of the batch are too large"),
        ("metrics", "metrics"),
        ("hellos", "hellos"),
        ("heads", "heads"),
        ("reflection", "calls"),
        ("pipelined_metrics", "metrics"),
        ("grants", "released"),
        ("reports", "reported"),
        ("burst_of_reports", "reported"),
    ] {
        let (machine, up) = Machine::with_gpus("");
        machine.withstand(&up, name, effect);
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn run_finds_the_ports_that_another_user_has_not_used() {
    for name in ["bound_ports", "closed_connections", "reusable_ports", "shared_port"] {
        let (machine, up) = Machine::with_gpus("");
        machine.withstand(&up, name, "ports");
    }
}

/// Each command has a new machine, because its report makes later grants avoid the bound ports.
#[test]
#[ignore = "needs root, ip and python3"]
fn every_way_to_start_a_program_skips_the_ports_that_another_user_has_bound() {
    for line in [
        "run --ports 64 -- true",
        "run --contiguous 8 -- true",
        "hold --name h --ports 2 && portwarden run h --ports 2 -- true",
        "submit j --ports 2 -- true && portwarden logs j --follow",
    ] {
        let (machine, _up) = Machine::with_gpus("");
        let _flood = machine.flood("bound_ports", "ports");
        machine.cli("alice", line).ok();
        // The scheduler of `submit` would wait for the cluster forever.
        let scheduler = "pgrep --ns $$ --nslist net --full 'internal [s]chedule'";
        wait_for("the scheduler", || (machine.sh("alice", scheduler).code() == 1).then_some(()));
    }
}

/// `run` asks with a dry run whether the range has another port. Its name and the quota must not decide that.
#[test]
#[ignore = "needs root, ip and python3"]
fn run_replaces_closing_ports_although_its_dry_run_is_refused() {
    for obstacle in ["quota set --default --ports 2", "allocate web.dry-run --worker w1 --gpus 1"] {
        let (machine, _up) = Machine::with_gpus("");
        machine.cli("root", obstacle).ok();
        let _flood = machine.flood("closed_connections", "ports");
        assert_eq!(machine.cli("alice", "run web --ports 2 -- echo {port}").stdout(), "23900\n");
    }
}

/// Only `--enforce` can prevent this attack.
#[test]
#[ignore = "needs root, ip and python3"]
fn run_fails_without_a_leftover_while_another_user_has_bound_all_ports() {
    let (machine, _up) = Machine::with_gpus("");
    let _flood = machine.flood("all_ports", "ports");
    machine.cli("alice", "run a --ports 1 -- true").refused(5, "no port was free in 10 retries");
    assert_eq!(machine.cli("alice", "list -o json").ok(), serde_json::json!([]));
    machine.cli("alice", "run --gpus 1 -- true").ok();
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_processes_leaves_the_machine_to_the_others() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    machine.withstand(&up, "processes", "processes");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_allocations_can_end_at_once() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    machine.withstand(&up, "revocation", "revoked");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_that_refills_the_share_of_its_account_keeps_no_old_table() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    machine.withstand(&up, "refills", "filled 2 times");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_work_for_the_table_leave_the_queue_to_the_others() {
    let _turn = processor_bound();
    for (name, effect) in [
        ("tiny_shares", "bob has reached its limit of GPU shares below 1 GiB"),
        ("costly_heads", "100 heads"),
        ("costly_gangs", "cancelled"),
        ("subsets_of_victims", "cancelled"),
        ("stacked_reservations", "all heads"),
        ("kept_ports", "too many calls at once"),
        ("reservations", "reserved often"),
        ("scattered_conflicts", "unix:bob is slowed"),
        ("quarantines", "unix:bob is slowed"),
    ] {
        let (machine, up) = Machine::with_gpus("");
        machine.withstand(&up, name, effect);
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn flood_of_warnings_does_not_fill_the_log() {
    let (machine, up) = Machine::with_gpus("");
    let _flood = machine.withstand(&up, "drift", "ports");
    wait_for("the limit", || up.stderr().contains("dropping repeated messages").then_some(()));
    assert!(up.stderr().lines().count() < 1000);
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_streams_lose_their_connections() {
    let _turn = processor_bound();
    for name in ["streams", "headers", "anonymous"] {
        let (machine, up) = Machine::with_gpus("");
        machine.withstand(&up, name, "closed 100 connections");
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_requests_that_expand_in_memory_stay_within_the_share() {
    let _turn = processor_bound();
    for (name, effect) in [
        ("parked_requests", "all connections"),
        ("declared_lengths", "all connections"),
        ("large_errors", "all connections"),
        ("listings", "1000 listed"),
        ("targets", "the targets have more than 2097152 bytes"),
        ("long_lists", "items, and the limit is"),
        ("stalled_watches", "20 watches"),
    ] {
        let (machine, up) = Machine::with_gpus("");
        machine.withstand(&up, name, effect);
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_frames_without_a_credential_fill_neither_the_memory_nor_the_log() {
    let _turn = processor_bound();
    for (name, effect) in
        [("resets", "closed"), ("oversized_headers", "sending"), ("pongs", "sending")]
    {
        let (machine, up) = Machine::with_gpus("");
        machine.withstand(&up, name, effect);
        assert!(!up.stderr().contains(" h2::"), "{name}");
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn floods_of_unread_watches_lose_their_connections() {
    let _turn = processor_bound();
    for name in ["json_watches", "grpc_watches", "bundled_watches"] {
        let (machine, up) = Machine::with_gpus("");
        let _flood = machine.withstand(&up, name, "all connections");
        wait_for("the limit", || up.stderr().contains("unread responses").then_some(()));
    }
}

#[test]
#[ignore = "needs root, ip and python3"]
fn unread_watches_count_with_the_size_of_their_json() {
    let _turn = processor_bound();
    let (machine, up) = Machine::with_gpus("");
    let _flood = machine.withstand(&up, "small_events", "watches");
    // The node first converts events for all watches, which takes an unoptimised build 10 s of processor time.
    let is_at_limit = || up.stderr().contains("unread responses").then_some(());
    wait_within(Duration::from_secs(180), "the limit", is_at_limit);
}

#[test]
#[ignore = "needs root, ip and python3"]
fn socket_refuses_descriptors() {
    let (machine, _up) = Machine::with_gpus("");
    CliOutput::of(&["descriptors"], &mut machine.flood_command("descriptors")).ok();
}

#[test]
#[ignore = "needs root and ip"]
fn subordinate_ids_share_the_quota_of_their_user() {
    let (machine, _up) = Machine::with_gpus("");
    machine.sh("root", "printf 'bob:100000:10\\nroot:200000:10\\n' >/etc/subuid").ok();
    machine.cli("root", "quota set --default --gpus 1").ok();
    let allocate = |uid| machine.cli(uid, &format!("allocate a{uid} --worker w1 --gpus 1 -o json"));
    assert_eq!(allocate("100001").ok()["owner"], "unix:bob");
    allocate("100002").refused(5, "bob holds 1 of 1 GPUs");
    assert_eq!(allocate("200003").ok()["owner"], "unix:uid/200000");
}

#[test]
#[ignore = "needs root, ip and python3"]
fn preemptible_allocation_without_a_program_ends_after_its_grace_although_it_changes() {
    let (machine, _up) = Machine::with_gpus("");
    machine.cli("root", "quota set --default --max-grace 1s").ok();
    let _churn = machine.flood("churn", "changed");
    machine.cli("alice", "run --port 20000 --wait 2m -- true").ok();
}

/// The cluster cannot end this attack, because it frees nothing that a live process may use.
#[test]
#[ignore = "needs root and ip"]
fn preemptible_allocation_with_a_live_handle_is_reported_and_an_operator_can_end_it() {
    let (machine, up) = Machine::with_gpus("");
    machine.cli("root", "quota set --default --max-grace 1s").ok();
    let held = machine.cli("bob", "allocate hog --worker w1 --gpus 2 --preemptible -o json").ok();
    machine.cli("bob", &format!("confirm hog --token {} --pid {}", held["token"], up.pid())).ok();
    let mut waiting = machine.spawn("alice", "run --gpus 1 -- true");
    // `status` reports the holder a minute after its grace.
    wait_within(Duration::from_secs(180), "the report", || {
        machine.cli("root", "status").stdout().contains("has not ended in time").then_some(())
    });
    machine.cli("root", "release hog --force --now").ok();
    assert_eq!(waiting.ended(), 0);
}

#[test]
#[ignore = "needs root, ip and python3"]
fn worker_restarts_although_a_user_has_bound_all_ephemeral_ports() {
    let (_switch, hosts) = Host::network(2);
    let machines: Vec<_> = hosts.into_iter().map(|host| Machine::new(host, 2001)).collect();
    let [node, worker] = &machines[..] else { unreachable!() };
    let _node = node.up("root", "--address 10.65.0.1 --worker w1");
    worker.join(node, "worker", "--address 10.65.0.2 --worker w2").terminate();
    worker.sh("root", "echo 61000 61099 >/proc/sys/net/ipv4/ip_local_port_range").ok();
    let _flood = worker.flood("ephemeral_ports", "all ephemeral ports");

    let _worker = worker.up("root", "");
    worker.cli("alice", "run --ports 1 -- true").ok();
    assert_eq!(node.cli("root", "worker get w2 -o json").ok()["phase"], "READY");
}

#[test]
#[ignore = "needs root, ip and nft"]
fn users_of_a_worker_need_no_new_connection_and_keep_their_places_through_an_outage() {
    let (_switch, hosts) = Host::network(2);
    let machines: Vec<_> = hosts.into_iter().map(|host| Machine::new(host, 2001)).collect();
    let [node, worker] = &machines[..] else { unreachable!() };
    let _node = node.up("root", "--address 10.65.0.1 --worker w1 --worker-lost-after 12s");
    let _worker = worker.join(node, "worker", "--address 10.65.0.2 --worker w2");
    let mut holder = worker.run("bob", "holder");
    let block = |packets: &str| {
        let chain = "add table ip t; add chain ip t c { type filter hook input priority 0; }";
        node.sh(
            "root",
            &format!("nft '{chain}; add rule ip t c ip saddr 10.65.0.2 {packets} drop'"),
        )
        .ok();
    };
    block("tcp flags == syn");
    let mut waiting = worker.spawn("alice", "run next --port 20000 --lease-ttl 12s -- true");
    waiting.wait_for_stderr("is number 1 in the queue");

    block("");
    // This lease expires after that of the request. The outage then ends during a backoff of TCP, which lasts 13 s.
    let lease = node.cli("root", "lease grant --ttl 16s -o json").ok()["id"].clone();
    wait_for("the expiry", || {
        (node.cli("root", &format!("lease get {lease}")).code() == 3).then_some(())
    });
    assert!(node.cli("root", "queue").stdout().contains("next"));
    node.sh("root", "nft flush ruleset").ok();
    wait_for("the worker", || {
        (node.cli("root", "worker get w2 -o json").ok()["phase"] == "READY").then_some(())
    });
    holder.terminate();
    assert_eq!(waiting.ended(), 0);
    assert!(!waiting.stderr().contains("lost its place"), "{}", waiting.stderr());
}
