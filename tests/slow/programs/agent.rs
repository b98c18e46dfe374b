//! The agent with real processes and sockets. Agents report the ports and processes of their host,
//! and the leader reclaims allocations or quarantines ports accordingly.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::{assert_unique, port, ports};
use portwarden_runner::problems::{self, Kind, wait_for_problem};
use portwarden_runner::spawned::{
    Spawned, foreign_listener, is_listened_on, is_running, send, server, tcp_socket, wait_for_pid,
};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    SERVE, allocate, cluster_with_agent, confirm, get, get_worker, node_with_gpu_agent,
    quarantined, run_program, run_server, start_agent, wait_for_reports, wait_until_bound,
    wait_until_quarantined, worker_here,
};
use serde_json::{Value, json};

#[test]
fn agent_registers_new_worker_and_updates_existing_one() {
    let cluster = Cluster::start(3);
    let mut without = start_agent(&cluster, &[]);
    assert_eq!(without.ended(), 3);
    assert!(without.stderr().contains("--address"), "{}", without.stderr());

    let range = ["--range", "service=20000-20003"];
    let mut new = start_agent(
        &cluster,
        &[&["--address", "10.0.0.1", "--label", "zone=a"], &range[..]].concat(),
    );
    new.wait_for_stderr("registered the worker");
    let registered = get_worker(&cluster);
    assert_eq!(registered["labels"], json!({"zone": "a"}));
    assert!(registered["identity"]["namespace"].is_u64(), "{registered}");
    assert_eq!(new.terminate(), 0, "{}", new.stderr());

    // An operator has registered the worker. The agent changes only the fields that its flags name.
    cluster.cli(&["worker", "remove", "w"]).ok();
    cluster.worker("w", 40_003);
    let before = get_worker(&cluster);
    assert!(before["identity"].is_null());
    let updates = start_agent(&cluster, &["--label", "zone=b"]);
    updates.wait_for_stderr("updating the existing worker");
    let after = wait_for("the worker to have an identity", || {
        Some(get_worker(&cluster)).filter(|worker| worker["identity"].is_object())
    });
    assert_eq!(after["labels"], json!({"zone": "b"}));
    assert_eq!((&after["gpus"], &after["ranges"]), (&before["gpus"], &before["ranges"]));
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
fn zombie_is_reclaimed_after_a_restart_of_everything() {
    let mut cluster = Cluster::start_with(1, &["--zombie-after", "1s"]);
    worker_here(&cluster, 2);
    let mut before = start_agent(&cluster, &[]);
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
    let _after = start_agent(&cluster, &[]);
    wait_for("the zombie to be reclaimed", || {
        (cluster.cli(&["get", "zombie"]).code() == 3).then_some(())
    });
    wait_for("the status to name only the other one", || {
        let status = cluster.cli(&["status", "-o", "json"]).ok();
        let problem = problems::of_kind(&status, Kind::AllocationEndUnproven).pop()?;
        let names_zombie = problem["text"].as_str()?.contains("zombie");
        (problem["subject"]["allocation"] == "unseen" && !names_zombie).then_some(())
    });
}

/// Field failure nomad-1728: among sixty instances a static and a dynamic port collided, because
/// the dynamic choice ignored other programs on the host. In portwarden the ports that an agent
/// sees in use are quarantined.
#[test]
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

/// The supervisor (`portwarden run`) is killed, but a process of its program survives. The
/// allocation stays until that process has ended, and its port is granted again once it is closed.
#[test]
fn orphaned_process_keeps_its_port_until_it_ends() {
    let (cluster, first, _agent) = cluster_with_agent(1);
    let pid = cluster.dir().join("survivor");
    // The kernel kills the shell when its supervisor dies, but no process in another session.
    let script = format!("setsid {} & echo $! > {}; wait", server().join(" "), pid.display());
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
    let survivor = wait_for_pid(&pid);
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

/// The lease outlasts the test, so only the agent can report that the server is dead.
#[test]
fn server_with_only_orphans_keeps_its_gpu_and_is_no_longer_preferred() {
    let (cluster, _agent, _) = node_with_gpu_agent();
    let flags = ["--ports", "1", "--label", "app=llm", "--lease-ttl", "1h"];
    let _healthy = run_server(&cluster, "healthy", &flags);
    let pid_file = cluster.dir().join("engine");
    let script =
        format!("setsid sleep 1000 & echo $! >{}; exec {}", pid_file.display(), server().join(" "));
    let flags = [&flags[..], &["--gpus", "1"]].concat();
    let mut run = run_program(&cluster, "dead", &flags, &["sh", "-c", &script]);
    let engine = wait_for_pid(&pid_file);
    let listed = || cluster.line("resolve --selector app=llm").stdout().lines().count();
    wait_for("both servers", || (listed() == 2).then_some(()));

    run.kill();
    let orphan = format!("orphaned process {engine} ");
    wait_for_problem(&cluster, Kind::AllocationHasOrphans, &orphan);
    wait_for("the end of its listing", || (listed() == 1).then_some(()));
    let mut stop = Spawned::cli(&cluster, &["stop", "dead"]);
    stop.wait_for_stderr(&orphan);
    wait_for_reports(&cluster, 4.0);
    assert_eq!(cluster.line("allocate next --gpus 1").code(), 5);

    send(engine, "KILL");
    assert_eq!(stop.ended(), 0, "{}", stop.stderr());
    cluster.line("allocate next --gpus 1").ok();
}

/// A supervisor is paused for longer than its lease. Its program continues, and the allocation
/// lingers. After it resumes, it confirms the allocation again, with the same token and a new
/// lease.
#[test]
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

#[test]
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
fn status_names_an_agent_that_cannot_sample_its_host() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
    let cluster = Cluster::start_with(1, &SERVE);
    worker_here(&cluster, 1);
    let agent = start_agent(&cluster, &[]);
    agent.wait_for_stderr("listed the worker's allocations");
    let set_limit = |current| {
        let limit = Rlimit { current, ..getrlimit(Resource::Nofile) };
        prlimit(Pid::from_raw(agent.pid().cast_signed()), Resource::Nofile, limit)
            .expect("a child");
    };
    let is_named = || problems::has(&cluster.line("status -o json").ok(), Kind::AgentCannotObserve);
    set_limit(Some(3));
    wait_for_problem(&cluster, Kind::AgentCannotObserve, "Too many open files");
    let has_phase = |phase: &str| get_worker(&cluster)["phase"] == phase;
    wait_for("the worker to be lost", || has_phase("LOST").then_some(()));
    set_limit(Some(1024));
    wait_for("the end of the problem", || (!is_named() && has_phase("READY")).then_some(()));
}
