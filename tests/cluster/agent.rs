//! The agent with real processes and sockets. Agents report the ports and processes of their host,
//! and the leader reclaims allocations or quarantines ports accordingly.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use serde_json::{Value, json};

use crate::namespaces::Namespace;
use crate::run::{get, run_server, wait_until_bound, worker_here};
use crate::spawned::{
    Spawned, foreign_listener, free_ports, is_listened_on, is_running, send, server, tcp_socket,
};
use crate::support::{Cluster, assert_unique, port, ports, wait_for};

/// Short limits for the tests: the leader reclaims a bound allocation after its ports were closed
/// for 4 s, and marks a worker LOST after 5 s without a report.
pub const SERVE: [&str; 4] = ["--zombie-after", "4s", "--worker-lost-after", "5s"];
/// The limits for tests in which the worker must not become LOST. A busy machine can delay reports
/// for 5 s.
pub const ZOMBIE_AFTER: [&str; 2] = [SERVE[0], SERVE[1]];
/// Agent flags: worker `w`, and one report a second.
const EVERY_SECOND: [&str; 4] = ["--worker", "w", "--interval", "1s"];

/// Starts an agent for worker `w`.
fn agent(cluster: &Cluster, flags: &[&str]) -> Spawned {
    Spawned::cli(cluster, &[&["agent"], &EVERY_SECOND[..], flags].concat())
}

fn worker(cluster: &Cluster) -> Value {
    cluster.cli(&["worker", "get", "w", "-o", "json", "--timeout", "20s"]).ok()
}

/// Starts a cluster, a worker `w` on this host with `count` free ports, and its agent. Returns them
/// with the first port.
pub fn cluster_with_agent(count: u16) -> (Cluster, u16, Spawned) {
    cluster_with_agent_and_flags(count, &ZOMBIE_AFTER)
}

/// Like [`cluster_with_agent`], with these `serve` flags.
fn cluster_with_agent_and_flags(count: u16, flags: &[&str]) -> (Cluster, u16, Spawned) {
    let cluster = Cluster::start_with(3, flags);
    let first = worker_here(&cluster, count);
    let agent = agent(&cluster, &[]);
    agent.wait_for_stderr("listed the worker's allocations");
    (cluster, first, agent)
}

/// Allocates on worker `w`, and returns the allocation.
pub fn allocate(cluster: &Cluster, name: &str, flags: &[&str]) -> Value {
    let args = ["allocate", name, "--worker", "w", "-o", "json"];
    cluster.cli(&[&args[..], flags].concat()).ok()
}

/// Confirms an allocation, as its holder does once its program has started.
pub fn confirm(cluster: &Cluster, allocation: &Value, flags: &[&str]) {
    let name = allocation["name"].as_str().expect("a name");
    let token = allocation["token"].to_string();
    cluster.cli(&[&["confirm", name, "--token", &token], flags].concat()).ok();
}

/// The quarantined ports in the first range of worker `w`.
pub fn quarantined(cluster: &Cluster) -> Vec<u64> {
    let worker = worker(cluster);
    let ports = worker["ranges"][0]["quarantined"].as_array().expect("an array").iter();
    ports.map(|port| port["number"].as_u64().expect("a number")).collect()
}

pub fn wait_until_quarantined(cluster: &Cluster, ports: &[u16]) {
    let ports: Vec<u64> = ports.iter().copied().map(u64::from).collect();
    wait_for(&format!("{ports:?} to be quarantined"), || {
        (quarantined(cluster) == ports).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn agent_registers_new_worker_and_updates_existing_one() {
    let cluster = Cluster::start(3);
    let mut without = agent(&cluster, &[]);
    assert_eq!(without.ended(), 3);
    assert!(without.stderr().contains("--address"), "{}", without.stderr());

    let range = ["--range", "service=20000-20003"];
    let mut new =
        agent(&cluster, &[&["--address", "10.0.0.1", "--label", "zone=a"], &range[..]].concat());
    new.wait_for_stderr("registered the worker");
    let registered = worker(&cluster);
    assert_eq!(registered["labels"], json!({"zone": "a"}));
    assert!(registered["identity"]["namespace"].is_u64(), "{registered}");
    assert_eq!(new.terminate(), 0, "{}", new.stderr());

    // An operator has registered the worker. The agent changes only the fields that its flags name.
    cluster.cli(&["worker", "remove", "w"]).ok();
    cluster.worker("w", 40_003);
    let before = worker(&cluster);
    assert!(before["identity"].is_null());
    let updates = agent(&cluster, &["--label", "zone=b"]);
    updates.wait_for_stderr("updating the existing worker");
    let after = wait_for("the worker to have an identity", || {
        Some(worker(&cluster)).filter(|worker| worker["identity"].is_object())
    });
    assert_eq!(after["labels"], json!({"zone": "b"}));
    assert_eq!((&after["gpus"], &after["ranges"]), (&before["gpus"], &before["ranges"]));
}

/// Waits until the cluster has received this many more reports of agents.
pub fn wait_for_reports(cluster: &Cluster, more: f64) {
    let reports = || {
        let counted = |at| cluster.metric(at, "portwarden_reports_total").unwrap_or(0.0);
        (0..cluster.nodes.len()).map(counted).sum::<f64>()
    };
    let so_far = reports();
    wait_for(&format!("{more} more reports"), || (reports() >= so_far + more).then_some(()));
}

/// Opens a port, waits until the agent has reported it in use, and closes it.
fn was_open(cluster: &Cluster, port: u16) {
    let _listener = foreign_listener(port);
    // The first of the two reports may have been sampled before the port was open.
    wait_for_reports(cluster, 2.0);
}

/// The leader reclaims a bound allocation only if the agent has seen its port open, the port is
/// closed now, and no process of it runs.
#[test]
#[ignore = "slow"]
fn allocation_is_reclaimed_once_its_port_is_closed() {
    let (cluster, first, _agent) = cluster_with_agent(5);
    // The agent has never seen this port open. The program may use it in a place that the agent
    // cannot see, so the allocation stays.
    let unseen = allocate(&cluster, "unseen", &["--ports", "1"]);
    confirm(&cluster, &unseen, &[]);
    let zombie = allocate(&cluster, "zombie", &["--ports", "1"]);
    let listening = allocate(&cluster, "listening", &["--ports", "1"]);
    let living = allocate(&cluster, "living", &["--ports", "1"]);
    let _listener = foreign_listener(port(&listening));
    was_open(&cluster, port(&zombie));
    confirm(&cluster, &zombie, &[]);
    confirm(&cluster, &listening, &[]);
    // The port of this one is closed, but its process runs. The agent reports the difference, and
    // the allocation stays.
    let me = std::process::id().to_string();
    confirm(&cluster, &living, &["--pid", &me]);
    wait_for("the zombie to be reclaimed", || get(&cluster, "zombie").is_none().then_some(()));
    cluster.cli(&["get", "zombie"]).refused(3, "its ports were closed for 4s");
    // When the second zombie is reclaimed, the other allocations have been bound for longer than
    // the limit too.
    let again = allocate(&cluster, "zombie", &["--ports", "1"]);
    assert_eq!(port(&again), first + 4);
    was_open(&cluster, first + 4);
    confirm(&cluster, &again, &[]);
    wait_for("the next zombie to be reclaimed", || get(&cluster, "zombie").is_none().then_some(()));
    for name in ["unseen", "listening", "living"] {
        assert_eq!(get(&cluster, name).expect("it is held")["phase"], "BOUND", "{name}");
    }
}

/// The program ends while both the leader and the agent are down, as during a restart of `up`.
#[test]
#[ignore = "slow"]
fn zombie_is_reclaimed_after_a_restart_of_everything() {
    let mut cluster = Cluster::start_with(1, &["--zombie-after", "1s"]);
    worker_here(&cluster, 2);
    let mut before = agent(&cluster, &[]);
    let zombie = allocate(&cluster, "zombie", &["--ports", "1", "--bound"]);
    allocate(&cluster, "unseen", &["--ports", "1", "--bound"]);
    let listener = foreign_listener(port(&zombie));
    let watch = Spawned::cli(&cluster, &["watch", "--from-revision", "1", "-o", "json"]);
    wait_for("the agent to see the port open", || {
        watch.json_lines().iter().any(|event| event["type"] == "seen_open").then_some(())
    });
    before.kill();
    cluster.kill(0);
    drop(listener);
    cluster.spawn(0);
    let _after = agent(&cluster, &[]);
    wait_for("the zombie to be reclaimed", || {
        (cluster.cli(&["get", "zombie"]).code() == 3).then_some(())
    });
    wait_for("the status to name the other one", || {
        cluster
            .cli(&["status", "-o", "json"])
            .stdout()
            .contains("have ended: unseen; ")
            .then_some(())
    });
}

/// Field failure nomad-1728: among sixty instances a static and a dynamic port collided, because
/// the dynamic choice ignored other programs on the host. In portwarden the ports that an agent
/// sees in use are quarantined.
#[test]
#[ignore = "slow"]
fn nomad_1728() {
    let (cluster, first, _agent) = cluster_with_agent(64);
    let taken = [first, first + 7, first + 20, first + 63];
    let listeners = taken.map(foreign_listener);
    wait_until_quarantined(&cluster, &taken);
    cluster.cli(&["worker", "get", "w"]).ok();
    let fixed = format!("http={}", first + 30);
    allocate(&cluster, "fixed", &["--port", &fixed]);
    for i in 0..59 {
        allocate(&cluster, &format!("i{i}"), &["--ports", "1"]);
    }
    let all = cluster.list();
    assert_unique(&all);
    let given = ports(&all);
    assert_eq!(given.len(), 60);
    assert!(taken.iter().all(|port| !given.contains(&("w".into(), u64::from(*port)))), "{given:?}");
    let full = ["allocate", "more", "--worker", "w", "--ports", "1"];
    cluster.cli(&full).refused(5, "4 quarantined");
    let other = format!("{}", first + 7);
    cluster
        .cli(&["allocate", "more", "--worker", "w", "--port", &other])
        .refused(5, "in use by process");
    // The ports can be granted once the other programs have closed them.
    drop(listeners);
    wait_until_quarantined(&cluster, &[]);
    cluster.cli(&full).ok();
}

/// A connected socket that uses `port` as its local port. It does not listen.
fn connected(port: u16, to: SocketAddr) -> rustix::fd::OwnedFd {
    use rustix::net::{bind, connect};
    let fd = tcp_socket();
    bind(&fd, &SocketAddr::from((Ipv4Addr::LOCALHOST, port))).expect("the port is free");
    connect(&fd, &to).expect("the other end listens");
    fd
}

/// Field failures gpustack-4557 and nomad-4285: a port was granted while an outgoing connection of
/// the platform used it as its local port. A probe that connects to the port does not find such a
/// socket. The agent of portwarden reads all local ports in use, and `run` probes a port by binding
/// it.
#[test]
#[ignore = "slow"]
fn gpustack_4557_and_nomad_4285() {
    let (cluster, first, _agent) = cluster_with_agent(4);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let to = listener.local_addr().expect("it is bound");
    let connection = connected(first, to);
    let (server_side, _) = listener.accept().expect("it connects");
    assert!(
        TcpStream::connect((Ipv4Addr::LOCALHOST, first)).is_err(),
        "a probe by connecting finds nothing"
    );
    wait_until_quarantined(&cluster, &[first]);
    assert_eq!(port(&allocate(&cluster, "a", &["--ports", "1"])), first + 1);
    let at = first.to_string();
    cluster.cli(&["allocate", "b", "--worker", "w", "--port", &at]).refused(5, "quarantined");

    // If a port is taken between two reports of the agent, `run` finds it when it binds the port.
    let _other = connected(first + 2, to);
    let mut run = run_server(&cluster, "c", &["--ports", "1"]);
    assert_eq!(port(&wait_until_bound(&cluster, "c")), first + 3, "{}", run.stderr());
    assert_eq!(run.terminate(), 128 + 15);
    // The server side closes first, so that no closing connection stays on the port of the worker.
    drop(server_side);
    drop(connection);
    wait_for("the port to be given again", || {
        (!quarantined(&cluster).contains(&u64::from(first))).then_some(())
    });
}

/// Field failure gpustack-5181: the managed range overlapped with the ephemeral range of the
/// kernel, without a warning. The agent of portwarden warns, and prints the `sysctl` command that
/// resolves it.
#[test]
#[ignore = "needs root, ip and sysctl"]
fn gpustack_5181() {
    let cluster = Cluster::start(1);
    let read = |name: &str| {
        std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).expect("the setting")
    };
    let range = read("ip_local_port_range");
    let last: u16 = range.split_whitespace().nth(1).and_then(|n| n.parse().ok()).expect("a number");
    let service = format!("service={}-{last}", last - 9);
    let flags = ["--address", "127.0.0.1", "--range", &service];
    let warns = agent(&cluster, &flags);
    warns.wait_for_stderr(&format!(
        "10 of range service ({} to {last}) lie in ip_local_port_range",
        last - 9
    ));
    let line = "sysctl -w net.ipv4.ip_local_reserved_ports=";
    warns.wait_for_stderr(line);
    let warning = warns.stderr();
    let ports = warning.lines().find_map(|l| l.trim().strip_prefix(line)).expect("the line");
    assert!(ports.ends_with(&format!("{}-{last}", last - 9)), "{ports}");

    // After that command the agent does not warn. The setting belongs to a network namespace, so
    // the test runs the command in a new one.
    let apart = Namespace::new(&cluster);
    let changed = apart
        .command(Path::new("sysctl"))
        .args(["-qw", &format!("net.ipv4.ip_local_reserved_ports={ports}")])
        .status();
    assert!(changed.is_ok_and(|status| status.success()), "sysctl runs");
    let args = ["agent", "--worker", "v", "--interval", "1s"];
    let silent = apart.cli(&cluster, &[&args[..], &flags].concat());
    silent.wait_for_stderr("listed the worker's allocations");
    wait_for("a report", || {
        (cluster.metric(0, "portwarden_reports_total").unwrap_or(0.0) >= 4.0).then_some(())
    });
    assert!(!silent.stderr().contains(line), "{}", silent.stderr());
}

/// The supervisor (`portwarden run`) is killed, but a process of its program survives. The
/// allocation stays until that process has ended, and its port is granted again once it is closed.
#[test]
#[ignore = "slow"]
fn orphaned_process_keeps_its_port_until_it_ends() {
    let (cluster, first, _agent) = cluster_with_agent(1);
    let pid = cluster.dir().join("survivor");
    // The kernel kills the shell when its supervisor dies, but not the children of the shell.
    let script = format!("{} & echo $! > {}; wait", server().join(" "), pid.display());
    let args = [
        "run",
        "a",
        "--worker",
        "w",
        "--ports",
        "1",
        "--lease-ttl",
        "5s",
        "--",
        "sh",
        "-c",
        &script,
    ];
    let mut run = Spawned::cli(&cluster, &args);
    wait_until_bound(&cluster, "a");
    let survivor: u32 =
        std::fs::read_to_string(&pid).expect("it is written").trim().parse().expect("a pid");
    run.kill();
    wait_for("the allocation to linger", || {
        Some(get(&cluster, "a")?).filter(|a| a["phase"] == "LINGERING")
    });
    assert!(is_running(survivor) && is_listened_on(first));
    let full = ["allocate", "b", "--worker", "w", "--ports", "1"];
    cluster.cli(&full).refused(5, "held by a");
    send(survivor, "KILL");
    wait_for("the allocation to be reclaimed", || get(&cluster, "a").is_none().then_some(()));
    cluster.cli(&["get", "a"]).refused(3, "is gone");
    wait_for("the agent to report the port as closed", || {
        (cluster.cli(&full).code() == 0).then_some(())
    });
}

/// A supervisor is paused for longer than its lease. Its program continues, and the allocation
/// lingers. After it resumes, it confirms the allocation again, with the same token and a new
/// lease.
#[test]
#[ignore = "slow"]
fn resumed_supervisor_recovers_lingering_allocation() {
    let (cluster, first, _agent) = cluster_with_agent(1);
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--lease-ttl", "5s"]);
    let before = wait_until_bound(&cluster, "a");
    run.signal("STOP");
    wait_for("the allocation to linger", || {
        Some(get(&cluster, "a")?).filter(|a| a["phase"] == "LINGERING")
    });
    assert!(is_listened_on(first), "its program still runs");
    let shown = cluster.cli(&["get", "a"]).stdout();
    assert!(shown.contains("lingers: lease"), "{shown}");
    run.signal("CONT");
    let after = wait_until_bound(&cluster, "a");
    assert_eq!(after["token"], before["token"]);
    assert_eq!(after["ports"], before["ports"]);
    assert_ne!(after["lease"], before["lease"]);
    assert!(is_listened_on(first));
    assert_eq!(run.terminate(), 128 + 15);
    assert_eq!(cluster.list(), Vec::<Value>::new());
}

/// A worker is disconnected for longer than every timeout. Its ports are not granted to others, and
/// after it reconnects its allocation is the same.
#[test]
#[ignore = "needs root and ip"]
fn ports_of_disconnected_worker_are_not_granted_twice() {
    let cluster = Cluster::start_with(3, &SERVE);
    let apart = Namespace::new(&cluster);
    let first = free_ports(2);
    let range = format!("service={first}-{}", first + 1);
    let args = ["agent", "--address", "10.0.0.1", "--range", &range];
    let agent = apart.cli(&cluster, &[&args[..], &EVERY_SECOND].concat());
    agent.wait_for_stderr("listed the worker's allocations");
    let program = server();
    let program = program.iter().map(String::as_str);
    let flags = ["run", "a", "--worker", "w", "--ports", "1", "--lease-ttl", "5s", "--"];
    let mut run = apart.cli(&cluster, &flags.into_iter().chain(program).collect::<Vec<_>>());
    let before = wait_until_bound(&cluster, "a");

    apart.disconnect();
    wait_for("the worker to be lost", || (worker(&cluster)["phase"] == "LOST").then_some(()));
    let lingers = wait_for("the allocation to linger", || {
        Some(get(&cluster, "a")?).filter(|a| a["phase"] == "LINGERING")
    });
    assert_eq!(lingers["ports"], before["ports"]);
    for claim in [["--ports", "1"], ["--port", &port(&before).to_string()]] {
        let refused = cluster.cli(&[&["allocate", "b", "--worker", "w"], &claim[..]].concat());
        refused.refused(4, "LOST");
    }
    run.assert_running();

    apart.reconnect();
    let after = wait_until_bound(&cluster, "a");
    assert_eq!((&after["token"], &after["ports"]), (&before["token"], &before["ports"]));
    wait_for("the worker to be ready again", || {
        (worker(&cluster)["phase"] == "READY").then_some(())
    });
    let other = allocate(&cluster, "b", &["--ports", "1"]);
    assert_ne!(port(&other), port(&before));
    assert_unique(&cluster.list());
    assert_eq!(run.terminate(), 128 + 15, "{}", run.stderr());
    assert!(get(&cluster, "a").is_none());
}

/// Two agents in different network namespaces are started for one worker. Only the first one
/// reports.
#[test]
#[ignore = "needs root and ip"]
fn second_agent_waits_until_the_first_is_silent() {
    let (cluster, _, mut first) = cluster_with_agent_and_flags(2, &SERVE);
    let apart = Namespace::new(&cluster);
    let held = allocate(&cluster, "a", &["--ports", "1"]);
    confirm(&cluster, &held, &[]);
    let second = apart.cli(&cluster, &["agent", "--worker", "w", "--interval", "1s"]);
    second.wait_for_stderr("its agent still reports");
    second.wait_for_stderr("lost_after=5s");
    // `portwarden run` refuses to start in a namespace that the agent of the worker does not see.
    let run = ["run", "b", "--worker", "w", "--ports", "1", "--", "true"];
    let mut elsewhere = apart.cli(&cluster, &run);
    assert_eq!(elsewhere.ended(), 4, "{}", elsewhere.stderr());
    assert!(elsewhere.stderr().contains("is not this machine"), "{}", elsewhere.stderr());
    first.assert_running();
    // Once the first agent is silent, the second one takes over. When the first one resumes, it
    // exits.
    first.signal("STOP");
    second.wait_for_stderr("listed the worker's allocations");
    first.signal("CONT");
    assert_eq!(first.ended(), 4, "{}", first.stderr());
    assert!(first.stderr().contains("another agent has taken over worker w"));
}

#[test]
#[ignore = "slow"]
fn agent_survives_outage_and_exits_when_its_worker_is_removed() {
    let (mut cluster, _, mut agent) = cluster_with_agent(2);
    cluster.kill_all();
    agent.wait_for_stderr("the cluster did not accept the report");
    for at in 0..3 {
        cluster.spawn(at);
    }
    agent.wait_for_stderr("the cluster accepts reports again");
    cluster.cli(&["worker", "remove", "w", "--timeout", "60s"]).ok();
    assert_eq!(agent.ended(), 3, "{}", agent.stderr());
    assert!(agent.stderr().contains("worker w was removed"), "{}", agent.stderr());
    cluster.cli(&["worker", "get", "w"]).refused(3, "no worker w");
}

/// Starts an agent that reads another boot id, as on a clone of this machine, or after a reboot.
/// The boot id is replaced in a new mount namespace.
fn agent_with_other_boot_id(cluster: &Cluster) -> Spawned {
    let boot_id = cluster.dir().join("boot_id");
    std::fs::write(&boot_id, "00000000-0000-4000-8000-000000000001\n").expect("a file");
    let script = format!(
        "mount --bind {} /proc/sys/kernel/random/boot_id && exec \"$@\"",
        boot_id.display()
    );
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script, "sh", crate::support::BINARY]);
    command.args(["--endpoints", &cluster.endpoints(), "agent"]).args(EVERY_SECOND);
    Spawned::start(cluster, "the agent with another boot id".into(), command)
}

/// After a reboot no earlier process is alive, even if another process has its pid now. So once the
/// agent has registered the new boot id, allocations from before the reboot are reclaimed at once.
#[test]
#[ignore = "needs root"]
fn reboot_reclaims_confirmed_allocations() {
    let (cluster, first, mut agent_before) = cluster_with_agent_and_flags(2, &SERVE);
    let me = std::process::id().to_string();
    let alive = allocate(&cluster, "a", &["--ports", "1"]);
    confirm(&cluster, &alive, &["--pid", &me]);
    let _listener = foreign_listener(first);
    assert_eq!(agent_before.terminate(), 0);
    let _after = agent_with_other_boot_id(&cluster);
    wait_for("the allocation to be reclaimed", || get(&cluster, "a").is_none().then_some(()));
    cluster.cli(&["get", "a"]).refused(3, "its worker has booted since");
}

/// Field failure gpustack-4578: machines made from one image had the same id, and overwrote each
/// other's worker record. In portwarden the agent of a clone must wait as long as the original
/// reports.
#[test]
#[ignore = "needs root"]
fn gpustack_4578() {
    let (cluster, first, mut original) = cluster_with_agent_and_flags(2, &SERVE);
    let mut production = run_server(&cluster, "production", &["--ports", "1"]);
    let before = wait_until_bound(&cluster, "production");
    let registered = worker(&cluster)["identity"].clone();
    let clone = agent_with_other_boot_id(&cluster);
    clone.wait_for_stderr("its agent still reports");
    clone.wait_for_stderr("clone");
    // Ten reports take longer than the limit for a silent agent.
    wait_for_reports(&cluster, 10.0);
    assert_eq!(worker(&cluster)["identity"], registered);
    production.assert_running();
    assert_eq!(wait_until_bound(&cluster, "production")["token"], before["token"]);
    assert_eq!(port(&allocate(&cluster, "other", &["--ports", "1"])), first + 1);
    assert_eq!(production.terminate(), 128 + 15);
    assert_eq!(original.terminate(), 0);
    clone.wait_for_stderr("listed the worker's allocations");
    assert_ne!(worker(&cluster)["identity"], registered);
}

/// A listening socket that shares its port with others (SO_REUSEPORT).
fn shared_listener(port: u16) -> rustix::fd::OwnedFd {
    use rustix::net::{bind, listen, sockopt};
    let fd = tcp_socket();
    sockopt::set_socket_reuseport(&fd, true).expect("the kernel supports it");
    bind(&fd, &SocketAddr::from((Ipv4Addr::LOCALHOST, port))).expect("the others share it");
    listen(&fd, 1).expect("it listens");
    fd
}

/// Field failure llama.cpp-20963: with SO_REUSEPORT a second server shared a port, and answered the
/// clients of the first. The agent of portwarden reports such a listener, although the holder
/// listens as well.
#[test]
#[ignore = "slow"]
fn llama_cpp_20963() {
    let (cluster, _, agent) = cluster_with_agent(2);
    let held = allocate(&cluster, "a", &["--ports", "1"]);
    // The holder inherits this socket as its standard input.
    let mut holder = std::process::Command::new("sleep");
    holder.arg("1000");
    let own = shared_listener(port(&held));
    let holder = Spawned::with_stdin(&cluster, "the holder".into(), holder, own.into());
    confirm(&cluster, &held, &["--pid", &holder.pid().to_string()]);
    wait_for_reports(&cluster, 3.0);
    assert!(!agent.stderr().contains("HELD_BY_ANOTHER"), "{}", agent.stderr());
    let _second = shared_listener(port(&held));
    agent.wait_for_stderr(&format!("in use by process {}", std::process::id()));
    agent.wait_for_stderr("kind=\"HELD_BY_ANOTHER\" name=\"a\"");
}

/// The agent logs each difference between the table and the host, and the leader counts them in a
/// metric.
#[test]
#[ignore = "slow"]
fn agent_logs_and_leader_counts_drift() {
    let (cluster, first, agent) = cluster_with_agent(3);
    let bound_but_closed = allocate(&cluster, "a", &["--ports", "1"]);
    let held_by_another = allocate(&cluster, "b", &["--ports", "1"]);
    let mut sleep = std::process::Command::new("sleep").arg("1000").spawn().expect("it starts");
    let pid = sleep.id().to_string();
    confirm(&cluster, &bound_but_closed, &["--pid", &pid]);
    confirm(&cluster, &held_by_another, &["--pid", &pid]);
    let _listener = foreign_listener(port(&held_by_another));
    agent.wait_for_stderr("kind=\"BOUND_BUT_CLOSED\" name=\"a\"");
    agent.wait_for_stderr(&format!(
        "in use by process {}, not by process {pid} kind=\"HELD_BY_ANOTHER\" name=\"b\"",
        std::process::id()
    ));
    let _unknown = foreign_listener(first + 2);
    agent.wait_for_stderr(&format!("kind=\"OPEN_BUT_UNKNOWN\" name=\"\" port={}", first + 2));
    wait_for("the leader to count them", || {
        let counted = |at| cluster.metric(at, "portwarden_drift").unwrap_or(0.0);
        (0..3).any(|at| counted(at) >= 2.0).then_some(())
    });
    sleep.kill().expect("a child of our own");
    sleep.wait().expect("it ends");
    wait_for("both to be reclaimed", || cluster.list().is_empty().then_some(()));
}

/// An agent without free file descriptors can read nothing, but keeps its connection to the
/// cluster.
#[test]
#[ignore = "slow"]
fn status_names_an_agent_that_cannot_sample_its_host() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
    let cluster = Cluster::start_with(1, &SERVE);
    worker_here(&cluster, 1);
    let agent = agent(&cluster, &[]);
    agent.wait_for_stderr("listed the worker's allocations");
    let set_limit = |current| {
        let limit = Rlimit { current, ..getrlimit(Resource::Nofile) };
        prlimit(Pid::from_raw(agent.pid().cast_signed()), Resource::Nofile, limit)
            .expect("a child");
    };
    let problems = || cluster.cli(&["status", "-o", "json"]).ok()["problems"].to_string();
    let is_named = || problems().contains("the agent of worker w cannot sample the host");
    set_limit(Some(3));
    wait_for("the problem", || is_named().then_some(()));
    assert!(problems().contains("Too many open files"), "{}", problems());
    let has_phase = |phase: &str| worker(&cluster)["phase"] == phase;
    wait_for("the worker to be lost", || has_phase("LOST").then_some(()));
    set_limit(Some(1024));
    wait_for("the end of the problem", || (!is_named() && has_phase("READY")).then_some(()));
}
