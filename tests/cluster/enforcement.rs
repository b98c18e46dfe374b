//! `up --enforce`, with real accounts and filters, and with made-up device nodes. The root cgroup of each machine is one
//! that the test has created, so no filter applies to any other process.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::gpus::stand_in::StandIn;
use crate::spawned::{Spawned, is_running};
use crate::support::{BINARY, CliOutput, Cluster, wait_for};

/// These GPUs have the indexes 0 to 2, and the nodes `gpu1` to `gpu3`.
const GPUS: &str = "gpu GPU-a 1000 0\ngpu GPU-b 1000 0\ngpu GPU-c 1000 0\n";
const PROBE: &str = "probe gpu1 gpu2 gpu3 20001 20002 20003";
const EVERYTHING: &str = "gpu1 gpu2 gpu3 20001 20002 20003";

struct Machine {
    namespaces: Spawned,
    driver: StandIn,
    cgroup: TempDir,
    /// No node of it is started. It has the directory for the output of processes.
    files: Cluster,
}

/// A command that runs its arguments in a cgroup.
fn in_cgroup(dir: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", r#"echo $$ >"$0/cgroup.procs"; exec "$@""#]).arg(dir);
    command
}

impl Machine {
    fn new(gpus: &str) -> Machine {
        let mounts = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let mount = mounts.iter().find(|it| it.join("cgroup.controllers").exists());
        let cgroup = TempDir::with_prefix_in("portwarden-test", mount.expect("cgroup v2")).unwrap();
        let (driver, files) = (StandIn::new(gpus), Cluster::prepare(1));
        let probe = driver.path().with_file_name("probe");
        fs::write(&probe, include_str!("enforcement/probe.py")).unwrap();
        let mut command = in_cgroup(cgroup.path());
        command.args(["unshare", "--cgroup", "--mount", "--net", "sh", "-c"]);
        command.args([include_str!("enforcement/machine.sh"), "machine", BINARY]);
        command.arg(probe.parent().unwrap());
        let namespaces = Spawned::start(&files, "the machine".into(), command);
        wait_for("the machine", || namespaces.stdout().contains("ready").then_some(()));
        Machine { namespaces, driver, cgroup, files }
    }

    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = in_cgroup(&self.cgroup.path().join("session"));
        command.env_clear().env("PATH", "/run/bin:/run/lib:/usr/sbin:/usr/bin:/sbin:/bin");
        command.env("HOME", format!("/home/{user}")).env("LD_LIBRARY_PATH", "/run/lib");
        command.args(["nsenter", "--cgroup", "--mount", "--net", "--target"]);
        command.arg(self.namespaces.pid().to_string());
        command.args(["setpriv", "--reuid", user, "--regid", "65534", "--clear-groups"]);
        command.args(["sh", "-c", line]);
        command
    }

    fn try_sh(&self, user: &str, line: &str) -> CliOutput {
        CliOutput::of(&[user, line], &mut self.command(user, line))
    }

    /// Returns the output of a command that must succeed.
    fn sh(&self, user: &str, line: &str) -> String {
        let output = self.try_sh(user, line);
        output.ok();
        output.stdout().trim().into()
    }

    /// Waits for an output. A command fails if the rules change between two of its attempts.
    fn wait_for(&self, user: &str, line: &str, expected: &str) {
        let is_expected = |it: CliOutput| it.code() == 0 && it.stdout().trim() == expected;
        wait_for(line, || is_expected(self.try_sh(user, line)).then_some(()));
    }

    fn wait_for_status(&self, text: &str) {
        wait_for(text, || self.sh("bob", "portwarden status -o json").contains(text).then_some(()));
    }

    fn spawn(&self, user: &str, line: &str) -> Spawned {
        Spawned::start(&self.files, line.into(), self.command(user, &format!("exec {line}")))
    }

    fn up(&self, flags: &str) -> Spawned {
        let up = self.spawn("root", &format!("portwarden up --worker w {flags}"));
        wait_for("the next steps", || up.stdout().contains("To add another").then_some(()));
        up
    }

    /// Starts a shell under `run`, and waits until its allocation is confirmed.
    fn job(&self, user: &str, name: &str, flags: &str) -> Shell {
        let line = format!("exec portwarden run {name} --listens none {flags} -- sh");
        let (stdin, input) = std::io::pipe().unwrap();
        let command = self.command(user, &line);
        let run = Spawned::with_stdin(&self.files, line, command, stdin.into());
        self.wait_for(user, &format!("portwarden get {name} -o json | grep -o BOUND"), "BOUND");
        Shell { run, input }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let remove = "echo 1 >$0/cgroup.kill; until find $0 -type d -delete; do sleep 0.1; done";
        let _ = Command::new("timeout")
            .args(["60", "sh", "-c", remove])
            .arg(self.cgroup.path())
            .output();
    }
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
#[ignore = "needs root"]
fn each_account_has_exactly_its_grants_also_through_a_restart() {
    let machine = Machine::new(GPUS);
    let mut up = machine.up("--enforce");
    let job = machine.job("alice", "a", "--gpu 1 --port http=20001");
    let variables = machine.sh("bob", "portwarden hold --name b --gpu 2 --port http=20002");
    assert!(variables.contains("CUDA_VISIBLE_DEVICES='GPU-c'"), "{variables}");
    assert_eq!(job.sh("echo $CUDA_VISIBLE_DEVICES $NVIDIA_VISIBLE_DEVICES"), "0 GPU-b");
    assert!(job.sh("grep ^0: /proc/self/cgroup").starts_with("0::/session/portwarden-"));
    let check = |wrapper: &str| {
        let probe = format!("{wrapper} {PROBE}");
        assert_eq!(job.sh(&probe), "gpu2 20001");
        let outside =
            ["alice", "bob", "carol", "exporter", "root"].map(|it| machine.sh(it, &probe));
        assert_eq!(outside, ["20001", "gpu3 20002", "", "gpu1 gpu2 gpu3", EVERYTHING]);
    };
    check("setsid --wait unshare --user");
    assert_eq!(machine.sh("carol", "probe gpu4 cap1 19999 24000"), "gpu4 cap1 19999 24000");
    assert_eq!(machine.sh("carol", &format!("unshare --user --net {PROBE}")), "20001 20002 20003");
    for user in ["bob", "root"] {
        let confined = machine.sh(user, "portwarden run --gpu 0 -- probe gpu1 gpu2 gpu3");
        assert_eq!(confined, "gpu1");
    }
    assert!(machine.sh("carol", "portwarden gpus").contains("GPUs are enforced"));

    let second = "portwarden agent --worker other --endpoints 127.0.0.1:1 --enforce";
    machine.try_sh("carol", second).refused(4, "needs root");
    machine.try_sh("root", second).refused(4, "another agent enforces");
    up.kill();
    machine.try_sh("root", second).refused(4, "the rules of another agent");
    machine.try_sh("root", "portwarden up").refused(4, "portwarden unenforce");
    check("");
    // The devices stay enforced although the driver has failed meanwhile.
    machine.driver.shows("gpu GPU-a 1000 0\nlost\nlost\n");
    let mut up = machine.up("--enforce");
    assert_eq!(machine.sh("carol", &format!("portwarden run --gpu 0 -- {PROBE}")), "gpu1");
    check("");

    up.kill();
    machine.sh("root", "echo damaged >/run/portwarden-enforce/owner; portwarden unenforce");
    assert_eq!([job.sh(PROBE), machine.sh("carol", PROBE)], [EVERYTHING; 2]);
}

#[test]
#[ignore = "needs root"]
fn separate_agent_serves_callers_without_an_identity_and_outlasts_its_cluster() {
    let machine = Machine::new(GPUS);
    let serve = "portwarden serve --id 1 --data-dir /var/n --initial-cluster 1=127.0.0.1:7701";
    let agent = "portwarden agent --worker w --address 127.0.0.1 --range a=20001-20003 --enforce";
    let [mut node, mut first] = [serve, agent].map(|line| machine.spawn("root", line));
    machine.wait_for("carol", PROBE, "");
    let mut job = machine.job("alice", "a", "--worker w --gpu 0");
    machine.sh("bob", "portwarden hold --worker w --gpu 1");
    let contained = "portwarden run --worker w --gpu 2 --cgroup /none -- probe gpu3";
    let contained = machine.spawn("carol", contained);
    wait_for("the client of the engine", || (contained.stdout() == "gpu3\n").then_some(()));

    node.kill();
    first.kill();
    let second = machine.spawn("root", agent);
    second.wait_for_stderr("agent is starting");
    assert_eq!([job.sh(PROBE), machine.sh("bob", PROBE)], ["gpu1", "gpu2"]);
    let daemon = job.detach();
    job.run.kill();
    wait_for("the end of the orphan", || (!is_running(daemon)).then_some(()));
}

#[test]
#[ignore = "needs root"]
fn only_the_owner_connects_to_a_private_port() {
    let machine = Machine::new(GPUS);
    let _up = machine.up("--enforce=ports");
    let _job = machine.job("alice", "a", "--private --port http=20001");
    let hosts = ["127.0.0.1", "127.1.2.3", "0.0.0.0", "10.66.0.1", "::1", "::", "::ffff:127.0.0.9"];
    let local = hosts.map(|host| format!("{host}:20001")).join(" ");
    let reached = ["alice", "root", "bob"].map(|user| machine.sh(user, &format!("probe {local}")));
    assert_eq!(reached, [&local, &local, ""]);
    let others = "10.66.0.2:20001 fd00::1:20001 127.0.0.1:20002 gpu1";
    assert_eq!(machine.sh("bob", &format!("probe {others}")), others);

    // With IP_MINTTL (21), a socket ignores the refusal of its connection, and keeps trying.
    let connect = "from socket import *; import time; tcp, udp = socket(), socket(type=SOCK_DGRAM); \
                   tcp.setsockopt(0, 21, 255); tcp.setblocking(False); \
                   tcp.connect_ex(('127.0.0.1', 20000)); udp.connect(('127.0.0.1', 20002)); \
                   print(flush=True); time.sleep(600)";
    let early = machine.spawn("bob", &format!("python3 -c \"{connect}\""));
    wait_for("the early clients", || (early.stdout() == "\n").then_some(()));
    assert_eq!(machine.sh("alice", "portwarden run --private --ports 1 -- echo {port}"), "20003");
    machine.sh("alice", "portwarden hold --name h --ports 1");
    machine
        .try_sh("alice", "portwarden run h --private --ports 1 -- true")
        .refused(4, "not private");

    machine.sh("root", "portwarden unenforce");
    machine.wait_for_status("the rules were removed");
    assert_eq!(machine.sh("bob", &format!("portwarden run --gpus 1 -- {PROBE}")), EVERYTHING);
}

#[test]
#[ignore = "needs root"]
fn agent_ends_a_job_that_its_run_does_not_end() {
    let machine = Machine::new(GPUS);
    let mut up = machine.up("--enforce");
    let flags = "--gpus 1 --stop-timeout 1s --lease-ttl 1h";
    let mut jobs = ["killed", "stopped", "freed"].map(|name| machine.job("alice", name, flags));
    let bystander = machine.job("alice", "bystander", "--ports 1");
    let daemons = jobs.each_ref().map(Shell::detach);
    up.kill();
    let _up = machine.up("--enforce");
    machine.sh("bob", "portwarden hold --ports 1");
    jobs.iter().for_each(|job| job.run.signal("STOP"));
    assert_eq!(daemons.map(is_running), [true; 3]);

    machine.sh("root", "portwarden release freed --force --now");
    jobs[0].run.kill();
    let _stop = machine.spawn("alice", "portwarden stop stopped");
    let next = machine.sh("bob", "portwarden run --gpus 3 --wait 60s -- probe gpu1 gpu2 gpu3");
    assert_eq!(next, "gpu1 gpu2 gpu3");
    assert!(!is_running(daemons[0]) && !is_running(daemons[1]));
    wait_for("the end of the freed job", || (!is_running(daemons[2])).then_some(()));
    assert_eq!(bystander.sh("echo alive"), "alive");
    machine.wait_for("root", "ls /sys/fs/cgroup/session | grep -c portwarden", "1");
}

#[test]
#[ignore = "needs root"]
fn turning_it_on_takes_nothing_from_running_programs() {
    let machine = Machine::new("gpu GPU-a 1000 0\ngpu GPU-b 1000 0\ndesktop GPU-c 1000 0\n");
    machine.sh("root", "sysctl net.ipv4.ip_local_port_range='23000 60000'");
    let refused = machine.try_sh("root", "portwarden up --worker w --enforce");
    refused.refused(4, "ip_local_reserved_ports=20000-23999");
    machine.sh("root", "sysctl net.ipv4.ip_local_reserved_ports=20000-23999");
    let mut up = machine.up("");
    let job = machine.job("alice", "a", "--gpu 0 --port http=20001");
    machine.sh("root", "portwarden worker apply w --reserve 20002");
    machine.sh("root", "portwarden allocate s --worker w --gpu 1 --label portwarden/user=bob");
    let mut server = machine.spawn("carol", "python3 -m http.server 20003");
    machine.wait_for("root", "ss -Hltn sport 20003 | wc -l", "1");
    up.terminate();

    let _up = machine.up("--enforce");
    server.assert_running();
    server.kill();
    assert_eq!(job.sh(PROBE), "gpu1 gpu3 20001 20002 20003");
    assert_eq!(machine.sh("bob", PROBE), "gpu2 gpu3 20002 20003");
    machine.wait_for_status("GPU 2 is not enforced, because it drives a display");
}

#[test]
#[ignore = "needs root"]
fn ended_hold_denies_new_opens_and_kills_nothing() {
    let machine = Machine::new(GPUS);
    let _up = machine.up("--enforce=gpus");
    machine.sh("alice", "portwarden hold --name h --gpu 0");
    assert_eq!(machine.sh("alice", PROBE), "gpu1 20001 20002 20003");
    // A node without a driver can be opened only with O_PATH.
    let keep = "import os, time; os.open('/run/dev/gpu1', os.O_PATH); time.sleep(600)";
    let mut user = machine.spawn("alice", &format!("python3 -c \"{keep}\""));
    machine.driver.shows(&GPUS.replacen(" 0\n", &format!(" 9 {} 9\n", user.pid()), 1));
    let _stop = machine.spawn("alice", "portwarden stop h");
    machine.wait_for("alice", "probe gpu1", "");
    machine.wait_for_status(&format!("process {} of user 2001 keeps GPU 0 open", user.pid()));
    machine.sh("alice", "portwarden get h");
    user.assert_running();
}

#[test]
#[ignore = "needs root"]
fn job_with_a_mig_slice_shares_it_only_with_its_container() {
    let machine = Machine::new("mig GPU-a\nslice MIG-a 500 0\nslice MIG-b 500 0\n");
    let _up = machine.up("--enforce");
    let probe = "probe gpu1 cap1 cap2 cap3 cap4";
    let job = machine.job("bob", "b", "--gpu 16");
    assert_eq!(job.sh(&format!("echo $CUDA_VISIBLE_DEVICES $({probe})")), "MIG-a gpu1 cap1 cap2");

    let _run =
        machine.spawn("alice", "portwarden run --gpu 17 --container 0123456789ab -- sleep 600");
    let dir = "/sys/fs/cgroup/docker-0123456789ab.scope";
    let engine =
        format!("mkdir -p {dir}; echo $$ >{dir}/cgroup.procs; setpriv --reuid 777 {probe}");
    machine.wait_for("root", &engine, "gpu1 cap3 cap4");
    assert_eq!(machine.sh("777", probe), "");

    let uid = &machine.try_sh("alice", "portwarden get b -o json").ok()["uid"];
    let key = serde_json::json!({ "name": "b", "uid": uid, "user": "bob" });
    let request = serde_json::json!({ "key": key, "version": 0, "action": { "Share": [1] } });
    let send = "import socket; s = socket.socket(socket.AF_UNIX); \
                s.connect('/run/portwarden-enforce/socket'); \
                s.send(open(0, 'rb').read()); print(s.recv(999))";
    let response = machine.sh("alice", &format!("echo '{request}' | python3 -c \"{send}\""));
    assert!(response.contains("no such allocation for user 2001"), "{response}");
}

#[test]
#[ignore = "needs root"]
fn program_does_not_start_if_the_agent_refuses_its_job() {
    let machine = Machine::new(GPUS);
    let _up = machine.up("--enforce");
    let run_below = |path_bytes: usize| {
        let dir = format!("/sys/fs/cgroup/{}", &"abcdefghi/".repeat(103)[..path_bytes]);
        format!("mkdir -p {dir}; echo $$ >{dir}/cgroup.procs; portwarden run --gpus 3 -- echo ran")
    };
    let refused = machine.try_sh("root", &run_below(1025));
    refused.refused(1, "has 1025 bytes; the limit is 1024");
    assert_eq!(refused.stdout(), "");
    assert_eq!(machine.sh("root", &run_below(1024)), "ran");
}
