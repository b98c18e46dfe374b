//! Upgrades three busy machines of the baseline, with the steps of `docs/guides/upgrades.md`. The
//! leader fails while the versions are mixed, and again after the rise of the feature level.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_runner::cli::{CliOutput, binary};
use portwarden_runner::json::text;
use portwarden_runner::machine::{Kind, Machine};
use portwarden_runner::releases::baseline;
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::{wait_for, wait_within};
use portwarden_table::FEATURE_LEVEL;
use serde_json::Value;

use super::install;

/// The environment variable with the directory of the baseline's Python client, its
/// dependencies, and its `examples/scheduler.py`.
const BASELINE_PYTHON: &str = "PORTWARDEN_BASELINE_PYTHON";
const TIMEOUT: Duration = Duration::from_secs(180);

/// The machines have six GPUs, and the service holds two of them.
const JOB_GPUS: usize = 4;
const JOBS: usize = 16;
/// Job 7 runs until the file `end-7` exists.
const JOB: &str = "sh -c 'echo {i} >>starts; until [ -e end-{i} ]; do sleep 0.5; done'";
const SERVER: &str = "--ports 1 -- python3 -m http.server {port}";

/// The file for the example scheduler. Its servers spread over two machines, and write their pids
/// to `/tmp/llm` there.
const SERVICE: &str = r#"{
    "name": "bob/llm", "count": 2, "version": "v1", "gpuMemoryMiB": 1024, "minReadySeconds": 1,
    "command": ["sh", "-c", "echo $$ >/tmp/llm; exec python3 -m http.server {port}"]
}"#;

/// Holds a port on a lease during the whole upgrade, and then uses the new cluster once more. An
/// ordinary user reaches only the local node, so the TTL must outlast its restart.
const PYTHON: &str = r#"
import os, socket
from portwarden_client import Claim, Client, Ports

client = Client()
with client.hold(Claim("python", worker="w2", ports=[Ports("http")]), ttl=300) as held:
    listener = socket.create_server(("", held.port("http")))
    held.confirm(pid=os.getpid())
    print("confirmed", flush=True)
    while not held.stopping.wait(1):
        assert not held.lost.is_set()
    listener.close()
assert client.run(Claim("again", ports=[Ports("http")]), ["true"]) == 0
"#;

fn restart_with(machine: &mut Machine, program: &Path) {
    install(machine, program, "/run/bin/portwarden");
    machine.stop_up();
    machine.start_up("");
    wait_until_healthy(machine);
}

fn wait_until_healthy(machine: &Machine) {
    wait_within(TIMEOUT, "healthy members", || {
        (machine.cli("root", "status --check --members").code() == 0).then_some(())
    });
}

/// Cuts the leader's machine off until the others have elected a successor, and then kills that
/// one.
fn inject_faults(machines: &mut [Machine; 3]) {
    let [follower, _, leader] = followers_first(&machines[0]);
    machines[leader].sh("root", "ip link set eth0 down").ok();
    let successor = wait_within(TIMEOUT, "another leader", || {
        let [.., successor] = followers_first(&machines[follower]);
        (successor != leader).then_some(successor)
    });
    machines[leader].sh("root", "ip link set eth0 up").ok();
    wait_until_healthy(&machines[leader]);

    let machine = &mut machines[successor];
    machine.sh("root", "kill -9 $(cat /tmp/root)").ok();
    machine.up.take().expect("`up` runs").ended();
    machine.start_up("");
    wait_until_healthy(machine);
}

/// Checks that processes of the baseline still run a server, wait for a port, run a job, and
/// schedule the waiting jobs.
fn assert_baseline_is_busy(machines: &[Machine; 3]) {
    let version = CliOutput::of(&["--version"], Command::new(baseline()).arg("--version")).stdout();
    for pattern in ["[r]un web-", "[r]un next", "internal [e]xecute", "internal [s]chedule"] {
        let list = format!("for pid in $(pgrep -f '{pattern}'); do /proc/$pid/exe --version; done");
        let versions = machines.iter().map(|machine| machine.sh("root", &list).stdout()).join("");
        assert!(versions.contains(&version), "{pattern} runs only as {versions:?}");
    }

    let queue = machines[0].output("root", "portwarden queue");
    assert!(queue.contains("bob/next") && queue.contains("alice/sweep"), "{queue}");
}

/// The name, the uid and the ports of each allocation of bob, apart from those of the service.
fn list_servers(machine: &Machine) -> Vec<[Value; 3]> {
    let listed = machine.cli("bob", "list --mine -o json").ok();
    let fields = |held: &Value| ["name", "uid", "ports"].map(|field| held[field].clone());
    let all = listed.as_array().expect("an array").iter();
    all.filter(|held| held["labels"]["app"] != "bob/llm").map(fields).collect()
}

/// The names of the service's confirmed servers. Each start has a new one.
fn list_service(machine: &Machine) -> Vec<String> {
    let listed = machine.cli("bob", "list --selector app=bob/llm -o json").ok();
    let all = listed.as_array().expect("an array").iter();
    all.filter(|held| held["phase"] == "BOUND").map(|held| text(&held["name"])).collect()
}

/// Starts the scheduler of the baseline, and waits for its servers.
fn start_service(machine: &Machine) -> Spawned {
    machine.write("bob", "service.json", SERVICE);
    machine.sh("bob", "touch health").ok();
    // The scheduler reaches a worker by its name.
    let hosts = (1..=3).map(|number| format!("Host w{number}\nHostName 10.65.0.{number}\n"));
    machine.write("bob", ".ssh/config", &hosts.collect::<String>());

    let scheduler = machine.spawn_program("bob", "python3 /run/python/scheduler.py service.json");
    wait_within(TIMEOUT, "the service", || (list_service(machine).len() == 2).then_some(()));
    scheduler
}

/// Kills a server of the service, and waits until the scheduler has replaced it.
fn crash_server(machines: &[Machine; 3], name: &str) {
    let held = machines[0].get("bob", name).expect("the server");
    let is_host = |machine: &&Machine| held["worker"] == format!("w{}", machine.number());
    let host = machines.iter().find(is_host).expect("its machine");
    host.sh("bob", "kill -9 $(cat /tmp/llm)").ok();

    wait_within(TIMEOUT, "the replacement of the server", || {
        let service = list_service(host);
        (service.len() == 2 && service.iter().all(|server| server != name)).then_some(())
    });
}

fn wait_for_starts(machine: &Machine, count: usize) {
    let has_started = || (machine.lines("alice", "starts").len() == count).then_some(());
    wait_within(TIMEOUT, &format!("{count} starts"), has_started);
}

/// Waits for three voters, and returns their positions with the leader last.
fn followers_first(machine: &Machine) -> [usize; 3] {
    let leader = wait_within(TIMEOUT, "three voters", || {
        let status = machine.cli("root", "status -o json").json()?;
        let members = status["members"].as_array()?;
        let leader = members.iter().find(|member| member["id"] == status["leader"])?;
        let votes = |member: &Value| !text(&member["role"]).eq_ignore_ascii_case("learner");
        members.iter().all(votes).then(|| text(&leader["endpoint"]))
    });

    let mut order = [0, 1, 2];
    order.sort_by_key(|at| leader.contains(&format!(".{}:", at + 1)));
    order
}

/// Starts a server on each machine, the Python client, and a `run` that waits for a server's port.
fn start_programs(machines: &[Machine; 3]) -> Vec<Spawned> {
    let mut programs = Vec::new();
    for machine in machines {
        let name = format!("web-{}", machine.number());
        programs.push(machine.spawn("bob", &format!("run {name} {SERVER}")));
        machine.cli("bob", &format!("resolve {name} --wait --timeout 2m")).ok();
    }

    let [first, second, _] = machines;
    let client = std::env::var(BASELINE_PYTHON).expect("scripts/upgrade-test sets the variable");
    install(second, client.as_ref(), "/run/python");
    let command = second.command("bob", &format!("PYTHONPATH=/run/python python3 -c '{PYTHON}'"));
    let python = Spawned::start(&second.files, "the Python client".into(), command);
    wait_for("the Python client", || python.stdout().contains("confirmed").then_some(()));

    let port = first.cli("bob", "get web-1 -o json").ok()["ports"][0]["number"].clone();
    let waiting = first
        .spawn("bob", &format!("run next --port {port} --lease-ttl 5m --listens none -- true"));
    waiting.wait_for_stderr("in the queue");

    programs.extend([python, waiting]);
    programs
}

#[test]
#[ignore = "needs the baseline: scripts/upgrade-test"]
fn baseline_servers_jobs_and_backups_survive_the_upgrade_of_their_machines() {
    let (old, new) = (&*baseline(), Path::new(binary()));
    let mut machines = Machine::boot_all::<3>(Kind::Rebootable);
    for machine in &machines {
        machine.sh("root", "umount /run/bin/portwarden").ok();
        install(machine, old, "/run/bin/portwarden");
        // The scheduler of the service needs the program in the default path of sshd.
        machine.sh("root", "mount --bind /run/bin /usr/local/bin").ok();
    }
    Machine::form_cluster(&mut machines, &["node", "node"]);
    let [follower, other, leader] = followers_first(&machines[0]);

    let mut programs = start_programs(&machines);
    let servers = list_servers(&machines[0]);
    let mut scheduler = start_service(&machines[1]);
    let service = list_service(&machines[0]);
    let sweep = format!("submit sweep --gpus 1 --array 1-{JOBS} --anywhere --timeout 3m -- {JOB}");
    machines[0].cli("alice", &sweep).ok();
    machines[0].cli("alice", "submit eval --after sweep --gpus 1 -- true").ok();
    wait_for_starts(&machines[0], JOB_GPUS);
    machines[0].cli("root", "snapshot save backup").ok();

    // One machine goes back. After each restart, a job ends there, and the old scheduler starts the
    // next one.
    let steps = [(follower, new), (follower, old), (follower, new), (other, new), (leader, new)];
    for (ended, (at, program)) in (1..).zip(steps) {
        restart_with(&mut machines[at], program);
        if at == other {
            inject_faults(&mut machines);
        }

        let machine = &machines[at];
        let worker = format!("w{}", machine.number());
        let mut jobs = machine.jobs("alice", "sweep").into_iter();
        let last = jobs.rposition(|job| job["state"] == "running" && job["worker"] == worker);
        machine.sh("alice", &format!("touch end-{}", last.expect("a running job") + 1)).ok();
        wait_for_starts(machine, JOB_GPUS + ended);

        programs.iter_mut().for_each(Spawned::assert_running);
        assert_eq!(list_servers(machine), servers);
        assert_eq!(list_service(machine), service, "{}", scheduler.stdout());
    }

    machines[0].cli("root", &format!("member set-feature-level {FEATURE_LEVEL}")).ok();
    assert_baseline_is_busy(&machines);
    inject_faults(&mut machines);
    programs.iter_mut().for_each(Spawned::assert_running);
    assert_eq!(list_servers(&machines[0]), servers);
    assert_eq!(list_service(&machines[0]), service, "{}", scheduler.stdout());

    // At the new feature level, the old service still keeps its GPU through a crash, although jobs
    // wait.
    let first = &machines[0];
    crash_server(&machines, &service[0]);
    assert_eq!(first.lines("alice", "starts").len(), JOB_GPUS + steps.len());
    scheduler.assert_running();

    // A new scheduler continues the array, of which an old process still runs a job.
    first.sh("alice", "kill -9 $(pgrep -f 'internal [s]chedule')").ok();
    first.sh("alice", &format!("touch $(seq -f end-%g {JOBS})")).ok();
    first.wait_for_states("", &["succeeded"; JOBS + 1].join(" "));
    let starts = first.lines("alice", "starts");
    itertools::assert_equal(
        starts.iter().map(|index| index.parse::<usize>().unwrap()).sorted(),
        1..=JOBS,
    );

    first.cli("bob", "stop python web-1").ok();
    for mut program in programs.split_off(machines.len()) {
        assert_eq!(program.ended(), 0, "{}", program.stderr());
        assert!(!program.stderr().contains("lost its place"), "{}", program.stderr());
    }

    // The new version restores the old backup, with the servers that still run.
    machines.iter_mut().for_each(Machine::stop_up);
    machines[0].restore("backup");
    let restored = list_servers(&machines[0]);
    assert!(servers[1..].iter().all(|server| restored.contains(server)), "{restored:?}");
    programs[1..].iter_mut().for_each(Spawned::assert_running);
}
