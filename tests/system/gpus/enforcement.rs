//! `up --enforce`, with real accounts and filters, and with made-up device nodes. The root cgroup
//! of each machine is one that the test has created, so no filter applies to any other process.

use std::io::Write as _;

use portwarden_probes::stand_in::StandIn;
use portwarden_runner::machine::Machine;
use portwarden_runner::spawned::{Spawned, is_running};
use portwarden_runner::wait::wait_for;
use serde_json::json;

/// These GPUs have the indexes 0 to 2, and the nodes `gpu1` to `gpu3`.
const GPUS: &str = "gpu GPU-a 1000 0\ngpu GPU-b 1000 0\ngpu GPU-c 1000 0\n";
const PROBE: &str = "probe gpu1 gpu2 gpu3 20001 20002 20003";
const EVERYTHING: &str = "gpu1 gpu2 gpu3 20001 20002 20003";

/// Sends the request with which `run` shares the grant with this name and holder. Returns the
/// response.
fn send_share(
    machine: &Machine,
    user: &str,
    (name, holder): (&str, &str),
    cgroups: &[u64],
) -> String {
    let held = machine.sh(user, &format!("portwarden get {name} -o json")).ok();
    let key = json!({ "name": held["name"], "uid": held["uid"], "user": holder });
    let request = json!({ "key": key, "version": 0, "action": { "Share": cgroups } });
    let send = "import socket; s = socket.socket(socket.AF_UNIX); \
                s.connect('/run/portwarden-enforce/socket'); \
                s.send(open(0, 'rb').read()); print(s.recv(999))";
    machine.output(user, &format!("echo '{request}' | python3 -c \"{send}\""))
}

/// Starts a shell under `run`, and waits until its allocation is confirmed.
fn start_job(machine: &Machine, user: &str, name: &str, flags: &str) -> Shell {
    let line = format!("exec portwarden run {name} --listens none {flags} -- sh");
    let (stdin, input) = std::io::pipe().unwrap();
    let command = machine.command(user, &line);
    let run = Spawned::with_stdin(&machine.files, line, command, stdin.into());
    machine.wait_for_output(
        user,
        &format!("portwarden get {name} -o json | grep -o BOUND"),
        "BOUND",
    );
    Shell { run, input }
}

struct Shell {
    run: Spawned,
    input: std::io::PipeWriter,
}

impl Shell {
    /// Runs a command that prints one line.
    fn sh(&self, line: &str) -> String {
        let before = self.run.stdout().len();
        writeln!(&self.input, "{line}").unwrap();
        wait_for(line, || self.run.stdout()[before..].strip_suffix('\n').map(String::from))
    }

    /// Starts a daemon that ignores SIGTERM, as the shell then does. Returns its pid.
    fn detach(&self) -> u32 {
        self.sh("trap '' TERM; env -i setsid -f sh -c 'echo $$; exec sleep 600'").parse().unwrap()
    }
}

#[test]
fn each_account_has_exactly_its_grants_also_through_a_restart() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let mut up = machine.up("root", "--worker w --enforce");
    let job = start_job(&machine, "alice", "a", "--gpu 1 --port http=20001");
    let variables = machine.output("bob", "portwarden hold --name b --gpu 2 --port http=20002");
    assert!(variables.contains("CUDA_VISIBLE_DEVICES='GPU-c'"), "{variables}");
    assert_eq!(job.sh("echo $CUDA_VISIBLE_DEVICES $NVIDIA_VISIBLE_DEVICES"), "0 GPU-b");
    assert!(job.sh("grep ^0: /proc/self/cgroup").starts_with("0::/session/portwarden-"));
    let check = |wrapper: &str| {
        let probe = format!("{wrapper} {PROBE}");
        assert_eq!(job.sh(&probe), "gpu2 20001");
        let outside =
            ["alice", "bob", "carol", "exporter", "root"].map(|user| machine.output(user, &probe));
        assert_eq!(outside, ["20001", "gpu3 20002", "", "gpu1 gpu2 gpu3", EVERYTHING]);
    };
    check("setsid --wait unshare --user");
    assert_eq!(machine.output("carol", "probe gpu4 cap1 19999 24000"), "gpu4 cap1 19999 24000");
    assert_eq!(
        machine.output("carol", &format!("unshare --user --net {PROBE}")),
        "20001 20002 20003"
    );
    for user in ["bob", "root"] {
        let confined = machine.output(user, "portwarden run --gpu 0 -- probe gpu1 gpu2 gpu3");
        assert_eq!(confined, "gpu1");
    }
    assert!(machine.output("carol", "portwarden gpus").contains("GPUs are enforced"));

    let second = "portwarden agent --worker other --endpoints 127.0.0.1:1 --enforce";
    machine.sh("carol", second).refused(4, "needs root");
    machine.sh("root", second).refused(4, "another agent enforces");
    up.kill();
    assert_eq!(machine.output("carol", "probe 7601 7701 7801"), "", "a user can block the restart");
    machine.sh("root", second).refused(4, "the rules of another agent");
    machine.sh("root", "portwarden up").refused(4, "portwarden unenforce");
    check("");
    // The devices stay enforced although the driver has failed meanwhile.
    machine.driver().shows("gpu GPU-a 1000 0\nlost\nlost\n");
    let mut up = machine.up("root", "--worker w --enforce");
    assert_eq!(machine.output("carol", &format!("portwarden run --gpu 0 -- {PROBE}")), "gpu1");
    check("");

    up.kill();
    machine.output("root", "echo damaged >/run/portwarden-enforce/owner; portwarden unenforce");
    assert_eq!([job.sh(PROBE), machine.output("carol", PROBE)], [EVERYTHING; 2]);
}

#[test]
fn separate_agent_serves_callers_without_an_identity_and_outlasts_its_cluster() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let serve = "portwarden serve --id 1 --data-dir /var/n --initial-cluster 1=127.0.0.1:7701";
    let agent = "portwarden agent --worker w --address 127.0.0.1 --range a=20001-20003 --enforce";
    let [mut node, mut first] = [serve, agent].map(|line| machine.spawn_program("root", line));
    // The probe binds ports, and a port that is in use when the enforcement begins stays open.
    machine.wait_for_status("carol", "ports are enforced");
    assert_eq!(machine.output("carol", PROBE), "");

    let mut job = start_job(&machine, "alice", "a", "--worker w --gpu 0");
    let submit = "portwarden submit s --worker w --gpu 1 --label portwarden/user=bob";
    machine.output("bob", &format!("cd; {submit} -- sh -c '{PROBE} >seen'"));
    machine.wait_for_output("bob", "cat ~/seen", "gpu2");
    machine.output("bob", "portwarden hold --worker w --gpu 1");
    let contained = "portwarden run --worker w --gpu 2 --cgroup /none -- probe gpu3";
    let contained = machine.spawn_program("carol", contained);
    wait_for("the client of the engine", || (contained.stdout() == "gpu3\n").then_some(()));

    node.kill();
    first.kill();
    let second = machine.spawn_program("root", agent);
    second.wait_for_stderr("agent is starting");
    assert_eq!([job.sh(PROBE), machine.output("bob", PROBE)], ["gpu1", "gpu2"]);
    let daemon = job.detach();
    job.run.kill();
    wait_for("the end of the orphan", || (!is_running(daemon)).then_some(()));
}

#[test]
fn grant_ends_although_the_name_of_the_node_no_longer_resolves() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    machine.output("root", "echo 10.66.0.1 node.example >/etc/hosts");
    let mut up = machine.up("root", "--worker w --enforce --address node.example");
    machine.output("bob", "portwarden hold --name h --gpu 0");
    up.terminate();
    machine.output("root", "rm /etc/hosts");

    let _up = machine.up("root", "--worker w --enforce");
    assert_eq!(machine.output("bob", PROBE), "gpu1");
    machine.output("bob", "portwarden release h --force --now");
    machine.wait_for_output("bob", PROBE, "");
}

#[test]
fn only_the_owner_connects_to_a_private_port() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce=ports");
    let mut job = start_job(&machine, "alice", "a", "--private --port http=20001");
    let hosts = ["127.0.0.1", "127.1.2.3", "0.0.0.0", "10.66.0.1", "::1", "::", "::ffff:127.0.0.9"];
    let local = hosts.map(|host| format!("{host}:20001")).join(" ");
    let reached =
        ["alice", "root", "bob"].map(|user| machine.output(user, &format!("probe {local}")));
    assert_eq!(reached, [&local, &local, ""]);
    let others = "10.66.0.2:20001 fd00::1:20001 127.0.0.1:20002 gpu1";
    assert_eq!(machine.output("bob", &format!("probe {others}")), others);

    // With IP_MINTTL (21), a socket ignores the refusal of its connection, and keeps trying.
    let connect = "from socket import *; import time; tcp, udp = socket(), \
                   socket(type=SOCK_DGRAM); tcp.setsockopt(0, 21, 255); tcp.setblocking(False); \
                   tcp.connect_ex(('127.0.0.1', 20000)); udp.connect(('127.0.0.1', 20002)); \
                   print(flush=True); time.sleep(600)";
    let early = machine.spawn_program("bob", &format!("python3 -c \"{connect}\""));
    wait_for("the early clients", || (early.stdout() == "\n").then_some(()));
    assert_eq!(
        machine.output("alice", "portwarden run --private --ports 1 -- echo {port}"),
        "20003"
    );
    machine.output("alice", "portwarden hold --name h --ports 1");
    machine.sh("alice", "portwarden run h --private --ports 1 -- true").refused(4, "not private");

    let mut server = machine.spawn_program("alice", "python3 -m http.server 20001");
    machine.wait_for_output("root", "ss -Hltn sport 20001 | wc -l", "1");
    job.run.kill();
    machine.wait_for_output("alice", "probe 127.0.0.1:20001", "");
    assert_eq!(machine.output("bob", "probe 127.0.0.1:20001"), "", "the server outlives its grant");
    server.kill();

    machine.output("root", "portwarden unenforce");
    machine.wait_for_status("bob", "the rules were removed");
    assert_eq!(machine.output("bob", &format!("portwarden run --gpus 1 -- {PROBE}")), EVERYTHING);
}

#[test]
fn agent_ends_a_job_that_its_run_does_not_end() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let mut up = machine.up("root", "--worker w --enforce");
    let flags = "--gpus 1 --stop-timeout 1s --lease-ttl 1h";
    let mut jobs =
        ["killed", "stopped", "freed"].map(|name| start_job(&machine, "alice", name, flags));
    let bystander = start_job(&machine, "alice", "bystander", "--ports 1");
    let daemons = jobs.each_ref().map(Shell::detach);
    up.kill();
    let _up = machine.up("root", "--worker w --enforce");
    machine.output("bob", "portwarden hold --ports 1");
    jobs.iter().for_each(|job| job.run.signal("STOP"));
    assert_eq!(daemons.map(is_running), [true; 3]);

    machine.output("root", "portwarden release alice/freed --force --now");
    jobs[0].run.kill();
    let _stop = machine.spawn("alice", "stop stopped");
    let next = machine.output("bob", "portwarden run --gpus 3 --wait 60s -- probe gpu1 gpu2 gpu3");
    assert_eq!(next, "gpu1 gpu2 gpu3");
    assert!(!is_running(daemons[0]) && !is_running(daemons[1]));
    wait_for("the end of the freed job", || (!is_running(daemons[2])).then_some(()));
    assert_eq!(bystander.sh("echo alive"), "alive");
    machine.wait_for_output("root", "ls /sys/fs/cgroup/session | grep -c portwarden", "1");
}

#[test]
fn run_hands_its_gpu_over_only_if_the_driver_shows_no_process() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    machine.output("alice", "portwarden run first --gpu 0 -- true");
    machine.sh("alice", "portwarden get first").refused(3, "");

    let Shell { mut run, input } = start_job(&machine, "alice", "a", "--gpu 0");
    // This process stands for one that has opened the GPU, and has then left the job.
    let mut escaped = machine.spawn_program("alice", "sleep 600");
    machine.driver().shows(&GPUS.replacen(" 0\n", &format!(" 100 {} 100\n", escaped.pid()), 1));
    drop(input);
    assert_eq!(run.ended(), 0);
    run.wait_for_stderr(&format!("GPU 0 is not free: process {} (", escaped.pid()));
    assert_eq!(machine.sh("bob", "portwarden get a -o json").ok()["phase"], "LINGERING");

    escaped.kill();
    machine.driver().shows(GPUS);
    assert_eq!(
        machine.output("bob", &format!("portwarden run --gpu 0 --wait 60s -- {PROBE}")),
        "gpu1"
    );
}

#[test]
fn process_of_root_cannot_enter_the_job_of_its_effective_user() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    let run = "setpriv --euid alice portwarden run --gpus 1 -- true";
    machine.sh("root", run).refused(1, "has another user");
}

#[test]
fn turning_it_on_takes_nothing_from_running_programs() {
    let machine = Machine::with_driver(StandIn::new(
        "gpu GPU-a 1000 0\ngpu GPU-b 1000 0\ngpu GPU-c 1000 0\nvalue display_active 1\n",
    ));
    machine.output("root", "sysctl net.ipv4.ip_local_port_range='23000 60000'");
    let refused = machine.sh("root", "portwarden up --worker w --enforce");
    refused.refused(4, "ip_local_reserved_ports=7601,7701,7801,20000-23999");
    machine.output("root", "sysctl net.ipv4.ip_local_reserved_ports=20000-23999");
    let mut up = machine.up("root", "--worker w");
    let job = start_job(&machine, "alice", "a", "--gpu 0 --port http=20001");
    machine.output("root", "portwarden worker apply w --reserve 20002");
    machine.output("root", "portwarden allocate s --worker w --gpu 1 --label portwarden/user=bob");
    let mut server = machine.spawn_program("carol", "python3 -m http.server 20003");
    machine.wait_for_output("root", "ss -Hltn sport 20003 | wc -l", "1");
    up.terminate();

    let _up = machine.up("root", "--worker w --enforce");
    server.assert_running();
    server.kill();
    assert_eq!(job.sh(PROBE), "gpu1 gpu3 20001 20002 20003");
    assert_eq!(machine.output("bob", PROBE), "gpu2 gpu3 20002 20003");
    machine.wait_for_status("bob", "GPU 2 is not enforced, because it drives a display");
    let note = "port 20003 was already in use";
    machine.wait_for_status("bob", note);

    machine.output("bob", "portwarden run --port http=20003 --wait 60s -- true");
    assert_eq!(machine.output("carol", "probe 20003"), "", "a grant ends the exception");
    let has_note = || machine.output("bob", "portwarden status -o json").contains(note);
    wait_for("the end of the note", || (!has_note()).then_some(()));
}

#[test]
fn ended_hold_denies_new_opens_and_kills_nothing_during_its_grace() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce=gpus");
    machine.output("alice", "portwarden hold --name h --gpu 0");
    assert_eq!(machine.output("alice", PROBE), "gpu1 20001 20002 20003");
    // A node without a driver can be opened only with O_PATH.
    let keep = "import os, time; os.open('/run/dev/gpu1', os.O_PATH); time.sleep(600)";
    let mut user = machine.spawn_program("alice", &format!("python3 -c \"{keep}\""));
    machine.driver().shows(&GPUS.replacen(" 0\n", &format!(" 9 {} 9\n", user.pid()), 1));
    let _stop = machine.spawn("alice", "stop h");
    machine.wait_for_output("alice", "probe gpu1", "");
    machine
        .wait_for_status("bob", &format!("process {} of user 2001 keeps GPU 0 open", user.pid()));
    machine.output("alice", "portwarden get h");
    user.assert_running();
}

#[test]
fn program_in_a_hold_is_ended_after_the_grace() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce=gpus");
    machine.output("root", "portwarden quota set --default --max-time 1h --max-grace 1s");
    let users = ["alice", "exporter"];
    let [mut ordinary, mut exempt] =
        users.map(|user| machine.spawn_program(user, "env --ignore-signal=TERM sleep 600"));
    let mut bystander = machine.spawn_program("alice", "sleep 600");
    for (gpu, user) in users.into_iter().enumerate() {
        machine.sh(user, &format!("portwarden hold --name h --gpu {gpu}")).refused(0, "are killed");
    }
    let pids = [&ordinary, &exempt, &bystander].map(Spawned::pid);
    let in_use = |gpus: String, pid| gpus.replacen(" 0\n", &format!(" 9 {pid} 9\n"), 1);
    machine.driver().shows(&pids.into_iter().fold(GPUS.into(), in_use));
    machine.output("root", "portwarden update alice/h exporter/h --time 1s");
    assert_eq!(ordinary.ended(), -1);
    machine.wait_for_status("bob", &format!("process {} stays on GPU 1", exempt.pid()));
    exempt.assert_running();
    bystander.assert_running();
}

#[test]
fn plain_allocation_of_a_user_ends_at_its_time_limit() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce=gpus");
    machine.output("root", "portwarden quota set --default --max-time 1h --max-grace 1s");
    let mut program = machine.spawn_program("alice", "sleep 600");
    machine.output("alice", "portwarden allocate alice/plain --gpu 0");
    machine.driver().shows(&GPUS.replacen(" 0\n", &format!(" 9 {} 9\n", program.pid()), 1));

    machine.output("root", "portwarden update alice/plain --time 1s");
    assert_eq!(program.ended(), -1);
    machine.driver().shows(GPUS);
    machine.wait_for_output("root", "portwarden list -o json", "[]");
}

#[test]
fn user_can_adopt_a_gpu_in_use_only_after_a_restore() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let mut up = machine.up("root", "--worker w --enforce=gpus --data-dir /var/up");
    machine.output("root", "portwarden snapshot save /var/backup");
    let user = machine.spawn_program("bob", "sleep 600");
    let uses_gpu = format!("a 8192 4096 {} 4096", user.pid());
    machine.driver().shows(&GPUS.replace("a 1000 0", &uses_gpu));
    machine.wait_for_output(
        "bob",
        "portwarden gpus -o wide | grep -om1 quarantined",
        "quarantined",
    );
    let adopt = format!("portwarden adopt kept --pid {} --gpu 0", user.pid());
    machine.sh("bob", &adopt).refused(1, "only an operator can adopt one in use");
    machine.output("root", &adopt);

    up.kill();
    machine.output("root", "rm -r /var/up");
    let _up =
        machine.up("root", "--worker w --enforce=gpus --data-dir /var/up --restore /var/backup");
    machine.wait_for_output("bob", "portwarden worker get w | grep -om1 READY", "READY");
    machine.output("bob", &adopt);
}

#[test]
fn job_with_a_mig_slice_shares_it_only_with_its_container() {
    let machine =
        Machine::with_driver(StandIn::new("mig GPU-a\nslice MIG-a 500 0\nslice MIG-b 500 0\n"));
    let _up = machine.up("root", "--worker w --enforce");
    let probe = "probe gpu1 cap1 cap2 cap3 cap4";
    let job = start_job(&machine, "bob", "b", "--gpu 16");
    assert_eq!(job.sh(&format!("echo $CUDA_VISIBLE_DEVICES $({probe})")), "MIG-a gpu1 cap1 cap2");

    let _run = start_job(&machine, "alice", "a", "--gpu 17 --container 0123456789ab");
    let dir = "/sys/fs/cgroup/docker-0123456789ab.scope";
    let engine =
        format!("mkdir -p {dir}; echo $$ >{dir}/cgroup.procs; setpriv --reuid 777 {probe}");
    machine.wait_for_output("root", &engine, "gpu1 cap3 cap4");
    assert_eq!(machine.output("777", probe), "");

    let response = send_share(&machine, "alice", ("b", "bob"), &[1]);
    assert!(response.contains("no such allocation for user 2001"), "{response}");
}

#[test]
fn program_does_not_start_if_the_agent_refuses_its_job() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    let run_below = |path_bytes: usize| {
        let dir = format!("/sys/fs/cgroup/{}", &"abcdefghi/".repeat(103)[..path_bytes]);
        format!("mkdir -p {dir}; echo $$ >{dir}/cgroup.procs; portwarden run --gpus 3 -- echo ran")
    };
    let refused = machine.sh("root", &run_below(1025));
    refused.refused(1, "has 1025 bytes; the limit is 1024");
    assert_eq!(refused.stdout(), "");
    assert_eq!(machine.output("root", &run_below(1024)), "ran");
}

#[test]
fn holder_shares_its_grant_with_neither_an_older_cgroup_nor_another_job() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    let _alice = start_job(&machine, "alice", "a", "--gpu 0");
    let bob = start_job(&machine, "bob", "b", "--gpu 1");
    let ids = machine.output("alice", "find /sys/fs/cgroup -type d -printf '%i\n'");
    let ids: Vec<_> = ids.lines().map(|id| id.parse().unwrap()).collect();
    assert!(send_share(&machine, "alice", ("a", "alice"), &ids).contains("Ok"));
    assert_eq!([bob.sh(PROBE), machine.output("carol", PROBE)], ["gpu2", ""]);
}

#[test]
fn grace_of_the_operator_limits_every_stop() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    machine.output("root", "portwarden quota set --default --max-grace 1s");
    machine.output("root", "portwarden quota set bob --max-grace 10s");
    let flags = "--gpus 1 --stop-delay 24h --stop-timeout 24h --lease-ttl 1h";
    let [suspended, delayed] = ["alice", "bob"].map(|user| start_job(&machine, user, user, flags));
    let daemon = suspended.detach();
    suspended.run.signal("STOP");
    delayed.sh("trap 'echo saved; exit' TERM; echo; sleep 600 & wait");
    let _stops = ["alice", "bob"].map(|user| machine.spawn("root", &format!("stop {user}/{user}")));
    machine.output("carol", "portwarden run --gpus 3 --wait 60s -- true");
    assert!(!is_running(daemon));
    assert!(delayed.run.stdout().contains("saved"), "SIGTERM must precede the kill");
}

#[test]
fn submitted_jobs_take_turns_on_exactly_their_grant() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    let submit = |user, flags: &str, rest: &str| {
        let program = format!("echo $CUDA_VISIBLE_DEVICES $({PROBE}) >seen; {rest}");
        machine
            .output(user, &format!("cd; portwarden submit s --gpu 1 {flags} -- sh -c '{program}'"));
    };
    let stubborn = r#"trap "" TERM; env -i setsid sleep 600 & echo $! >pid; wait"#;
    submit("alice", "--port http=20001 --listens none --stop-timeout 1s", stubborn);
    let daemon =
        wait_for("the job", || machine.sh("alice", "cat ~/pid").stdout().trim().parse().ok());
    assert_eq!(machine.output("alice", &format!("cat ~/seen; {PROBE}")), "0 gpu2 20001\n20001");
    submit("bob", "", "");
    machine.output("alice", "portwarden stop s");
    machine.wait_for_output("bob", "cat ~/seen", "0 gpu2");
    assert!(!is_running(daemon));
}

#[test]
fn jobs_keep_their_grants_through_a_restore() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let mut up = machine.up("root", "--worker w --enforce --data-dir /var/up");
    let older = start_job(&machine, "alice", "a", "--gpu 0 --port http=20001");
    machine.output("root", "portwarden snapshot save /var/backup");
    let newer = start_job(&machine, "bob", "b", "--gpu 1");
    let pid = newer.sh("echo $$");
    machine.driver().shows(&GPUS.replace("b 1000 0", &format!("b 1000 9 {pid} 9")));
    up.kill();
    machine.output("root", "rm -r /var/up");
    let _up = machine.up("root", "--worker w --enforce --data-dir /var/up --restore /var/backup");
    assert_eq!(machine.output("carol", &format!("portwarden run --gpus 1 -- {PROBE}")), "gpu3");

    // The worker is ready as soon as the GPU of the newer job is withheld, before its adoption.
    newer.run.wait_for_stderr("claimed it again");
    wait_for("the right to the GPU", || (newer.sh(PROBE) == "gpu2").then_some(()));
    assert_eq!([older.sh(PROBE), newer.sh(PROBE)], ["gpu1 20001", "gpu2"]);
    assert_eq!(["alice", "bob"].map(|user| machine.output(user, PROBE)), ["20001", ""]);
}

#[test]
fn container_of_a_killed_run_loses_its_right_and_delays_the_next_job() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let up = machine.up("root", "--worker w --enforce");
    // The agent judges containers only in the initial cgroup namespace, so it is shown that of this
    // process.
    let links = format!(
        "/proc/{}/ns/cgroup /proc/thread-self/ns/net /proc/thread-self/ns/pid",
        std::process::id()
    );
    let disguise =
        format!("mkdir /run/ns; ln -s {links} /run/ns; mount -B /run/ns /proc/{}/ns", up.pid());
    machine.output("root", &disguise);
    let mut job =
        start_job(&machine, "alice", "a", "--gpu 0 --container 0123456789ab --lease-ttl 1h");
    let dir = "/sys/fs/cgroup/docker-0123456789ab.scope";
    let engine = format!("mkdir -p {dir}; echo $$ >{dir}/cgroup.procs; exec setpriv --reuid 777");
    let mut container = machine.spawn_program("root", &format!("sh -c '{engine} sleep 600'"));
    machine.wait_for_output("root", &format!("{engine} {PROBE}"), "gpu1");

    let mut plain = start_job(&machine, "carol", "c", "--gpu 1 --lease-ttl 1h");
    job.run.kill();
    machine.wait_for_output("root", &format!("{engine} {PROBE}"), "");
    // The report that frees the later job also covers the earlier one.
    plain.run.kill();
    machine.output("bob", "portwarden run --gpu 1 --wait 60s -- true");
    machine.output("alice", "portwarden get a");
    container.assert_running();
    container.kill();
    assert_eq!(
        machine.output("bob", &format!("portwarden run --gpu 0 --wait 60s -- {PROBE}")),
        "gpu1"
    );
}

#[test]
fn other_user_cannot_imitate_a_container() {
    let machine = Machine::with_driver(StandIn::new(GPUS));
    let _up = machine.up("root", "--worker w --enforce");
    let mode = "umask 0; portwarden run --gpus 1 -- sh -c 'stat -c %a $(dirname {cidfile})'";
    assert_eq!(machine.output("alice", mode), "700");
    let _job = start_job(&machine, "alice", "a", "--gpu 0 --container 0123456789ab");
    let [imitation, rootless] = ["bob", "alice"].map(|user| {
        let dir = format!("/sys/fs/cgroup/{user}/job/libpod-0123456789ab.scope");
        machine
            .output("root", &format!("install -d -o {user} /sys/fs/cgroup/{user}; mkdir -p {dir}"));
        format!("echo $$ >{dir}/cgroup.procs; setpriv --reuid 777 {PROBE}")
    });
    machine.wait_for_output("root", &rootless, "gpu1");
    assert_eq!(machine.output("root", &imitation), "");
}
