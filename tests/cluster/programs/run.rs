//! `portwarden run` with real processes and sockets.
//!
//! `run` allocates ports, starts a program, waits until it listens, and confirms the allocation. It
//! keeps the lease alive, and releases everything when the program ends.

use std::fs;
use std::io::Read as _;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;

use itertools::Itertools as _;
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::gpus::one_gpu;
use portwarden_runner::json::port;
use portwarden_runner::spawned::{
    Spawned, child_of, foreign_listener, is_free, is_listened_on, is_running, send, server,
    tcp_socket, wait_for_pid,
};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    assert_nothing_left, run_program, run_server, wait_until_bound, worker_here,
};

/// Nomad granted a port that another program on the host used. `portwarden run` binds each port
/// before it starts the program. If a port is in use, it reports the conflict and gets another
/// port.
#[test]
fn run_skips_ports_in_use() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 4);
    let _listeners = [first, first + 1, first + 2].map(foreign_listener);
    let mut run = run_server(&cluster, "a", &["--ports", "1"]);
    let allocation = wait_until_bound(&cluster, "a");
    assert_eq!(port(&allocation), first + 3);
    assert!(is_listened_on(first + 3), "the program listens on its port");
    let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
    // Reports of holders can quarantine at most a quarter of a range, here one port. The other
    // reported ports only move to the end of the queue.
    assert_eq!(worker["ranges"][0]["quarantined_count"], 1);
    let program = child_of(run.pid());
    assert_eq!(run.terminate(), 128 + 15, "{}", run.stderr());
    assert!(!is_running(program));
    assert!(is_free(first + 3));
    assert_nothing_left(&cluster);
}

/// `run` exits with the exit code of its program, with 128 plus the signal that killed it, or with
/// the codes 126 and 127 of a shell. In each case it releases everything.
#[test]
fn run_exits_with_the_code_of_its_program() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    for (program, code) in [
        (&["sh", "-c", "exit 7"][..], 7),
        (&["sh", "-c", "kill -KILL $$"][..], 128 + 9),
        (&["true"][..], 0),
        (&["/no/such/program"][..], 127),
        (&["/"][..], 126),
    ] {
        let mut run = run_program(&cluster, "a", &["--ports", "1"], program);
        assert_eq!(run.ended(), code, "{program:?}: {}", run.stderr());
        assert_eq!(run.stderr().contains("was killed: signal: 9 (SIGKILL)"), code == 128 + 9);
        assert_nothing_left(&cluster);
    }
    let sleep = ["sh", "-c", "exec sleep 1000"];
    let flags = ["--ports", "1", "--start-timeout", "1s"];
    let mut run = run_program(&cluster, "a", &flags, &sleep);
    assert_eq!(run.ended(), 6, "{}", run.stderr());
    assert!(run.stderr().contains("did not listen on"), "{}", run.stderr());
    assert_nothing_left(&cluster);
    run_program(&cluster, "a", &["--ports", "1"], &["x", "{port:http}"]).ended();
}

#[test]
fn container_that_would_escape_its_grant_is_refused() {
    let cluster = one_gpu();
    let script = cluster.dir().join("job.sh");
    fs::write(&script, "cd /\n./docker run --gpus all image\n").expect("a file");
    let command = "-- env ./docker run --gpus all image";
    let line = "env ./docker run --cidfile {cidfile} -e CUDA_VISIBLE_DEVICES --gpus all image";

    cluster.line(&format!("run --worker w --gpus 1 {command}")).refused(2, line);
    cluster.line(&format!("submit --worker w --gpus 1 {command}")).refused(2, line);
    let submit = format!("submit --worker w --gpus 1 --script {}", script.display());
    cluster.line(&submit).refused(2, "./docker run --cidfile \"$1\" -e CUDA_VISIBLE_DEVICES");
    assert!(cluster.list().is_empty());

    let grant = cluster.line("allocate a --worker w --gpus 1 --handover -o json").ok();
    cluster.line(&format!("run a --grant {} {command}", grant["token"])).refused(4, line);
    cluster.line(&format!("run a --grant {} -- true", grant["token"])).ok();
}

#[test]
fn port_with_closing_connections_is_replaced_if_there_is_another() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 2);
    let leave_connection = |port| {
        let listener = foreign_listener(port);
        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("it listens");
        // The side that closes first keeps the connection in TIME_WAIT.
        drop(listener.accept().expect("it connects"));
        assert_eq!(client.read(&mut [0]).expect("the server closes the connection"), 0);
        // A child of a parallel test keeps a copy of the listener open until its `exec`.
        rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).expect("it listens");
    };
    let port_of_program = |flags: &[&str]| {
        let mut run = run_program(&cluster, "a", flags, &["echo", "{port}"]);
        assert_eq!(run.ended(), 0, "{}", run.stderr());
        run.stdout().trim().parse::<u16>().expect("a port")
    };
    leave_connection(first);
    assert_eq!(port_of_program(&["--ports", "1"]), first + 1);
    leave_connection(first + 1);
    assert_eq!(port_of_program(&["--port", &(first + 1).to_string()]), first + 1);
    port_of_program(&["--ports", "1"]);
}

/// A shell leaves such children to its last command: `run … 2> >(tee log)`.
#[test]
fn children_that_run_has_inherited_are_left_alone() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    let mut command = Command::new("sh");
    command.args(["-c", "sleep 1000 & echo $!; exec \"$@\"", "sh", binary()]);
    command.args(["--endpoints", &cluster.endpoints(), "run", "--worker", "w", "--ports", "1"]);
    command.args(["--", "sh", "-c", "setsid sleep 1000 & echo $!"]);
    let mut run = Spawned::start(&cluster, "run with a child".into(), command);
    assert_eq!(run.ended(), 0, "{}", run.stderr());
    let pids: Vec<u32> = run.stdout().lines().map(|pid| pid.parse().expect("a pid")).collect();
    assert_eq!((is_running(pids[0]), is_running(pids[1])), (true, false));
    send(pids[0], "KILL");
}

/// Model servers gain from huge pages, and our own processes would only grow.
#[test]
fn run_requests_no_huge_pages_and_leaves_them_to_its_program() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    let script = "grep THP_enabled /proc/self/status; grep -E '^(Size|VmFlags)' /proc/$PPID/smaps";
    let run = cluster.cli(&["run", "--worker", "w", "--ports", "1", "--", "sh", "-c", script]);
    let output = run.stdout();

    let (of_program, mappings_of_run) = output.split_once('\n').expect("two parts");
    let own_status = std::fs::read_to_string("/proc/self/status").expect("the status");
    assert!(own_status.lines().any(|line| line == of_program), "{of_program}");

    // The heap is the largest mapping. mimalloc maps an index of 2 MiB before we can set options.
    let kib = |size: &str| size.split_whitespace().find_map(|word| word.parse::<u64>().ok());
    let (_, flags) = mappings_of_run.lines().tuples().max_by_key(|(size, _)| kib(size)).unwrap();
    assert!(flags.starts_with("VmFlags") && !flags.contains(" hg"), "{flags}");
}

/// An inference engine chose its own second port, and another instance held that port. In
/// portwarden one claim can have several named ports and a contiguous block. The program gets all
/// of them in its environment and its arguments.
#[test]
fn gpustack_4312() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 16);
    // The second port is in use, and one in the middle of the block that would be granted first.
    let _listeners = [first + 1, first + 4].map(foreign_listener);
    let received = cluster.dir().join("received");
    let script = format!(
        "echo $PORT $PORT_HTTP $PORT_VLLM $PORTS \"$@\" > {0}.new && mv {0}.new {0}; exec sleep \
         1000",
        received.display()
    );
    let program = ["sh", "-c", &script, "sh", "--api={port:http}", "--vllm={port:vllm}", "{ports}"];
    let flags =
        ["--port", "http=any", "--port", "vllm=any", "--contiguous", "4", "--listens", "none"];
    let mut run = run_program(&cluster, "a", &flags, &program);
    let allocation = wait_until_bound(&cluster, "a");
    let ports: Vec<u64> = allocation["ports"]
        .as_array()
        .expect("ports")
        .iter()
        .map(|port| port["number"].as_u64().expect("a number"))
        .collect();
    assert_eq!(ports.len(), 6);
    let taken = [first + 1, first + 4].map(u64::from);
    assert!(ports.iter().all(|port| !taken.contains(port)), "{ports:?}");
    assert!(
        ports[2..].windows(2).all(|pair| pair[1] == pair[0] + 1),
        "a contiguous block: {ports:?}"
    );
    let all = ports.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let expected = format!("{0} {0} {1} {all} --api={0} --vllm={1} {all}\n", ports[0], ports[1]);
    let output =
        wait_for("the program to write its ports", || std::fs::read_to_string(&received).ok());
    assert_eq!(output, expected);
    assert_eq!(run.terminate(), 128 + 15);
    assert_nothing_left(&cluster);
}

#[test]
fn program_that_lost_its_port_is_restarted_on_the_next() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 4);
    // At its first start the program waits until another process has taken the port, and fails.
    let (started, taken) = (cluster.dir().join("started"), cluster.dir().join("taken"));
    let server = server().join(" ");
    let script = format!(
        "if [ ! -e {0} ]; then touch {0}; until [ -e {1} ]; do sleep 0.02; done; exit 1; fi; \
         exec {server}",
        started.display(),
        taken.display()
    );
    let mut run = run_program(&cluster, "a", &["--ports", "1"], &["sh", "-c", &script]);
    wait_for("the program to be started", || started.exists().then_some(()));
    let _listener = foreign_listener(first);
    std::fs::write(taken, "").expect("the directory is there");
    let allocation = wait_until_bound(&cluster, "a");
    assert_eq!(port(&allocation), first + 1, "{}", run.stderr());
    run.wait_for_stderr(&format!("starting the program again, because port {first} is in use"));
    assert_eq!(run.terminate(), 128 + 15);
    assert_nothing_left(&cluster);
}

/// The program becomes a daemon: the process that holds the port leaves the process group and the
/// session, and has no parent.
#[test]
fn daemon_is_stopped_before_its_port_is_released() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    let (daemon, go) = (cluster.dir().join("daemon"), cluster.dir().join("go"));
    let script = format!(
        "(setsid {} & echo $! > {}); while [ ! -e {} ]; do sleep 0.02; done; exit 9",
        server().join(" "),
        daemon.display(),
        go.display()
    );
    let flags = ["--ports", "1", "--listens", "none"];
    let mut run = run_program(&cluster, "a", &flags, &["sh", "-c", &script]);
    let at = port(&wait_until_bound(&cluster, "a"));
    wait_for("the daemon to listen", || is_listened_on(at).then_some(()));
    let daemon = wait_for_pid(&daemon);
    std::fs::write(&go, "").expect("the directory is there");
    assert_eq!(run.ended(), 9, "{}", run.stderr());
    run.wait_for_stderr("stopping its orphaned child processes");
    assert!(!is_running(daemon));
    assert!(is_free(at), "run released the port, so it must be free");
    assert_nothing_left(&cluster);
}

/// The child ignores all signals that it can, and has no environment by which it could be found.
#[test]
fn process_group_of_the_program_ends_when_run_is_killed() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 1);
    let script = "trap '' HUP TERM IO; env -i sleep 1000 & echo $!; wait";
    let mut run = run_program(&cluster, "a", &["--ports", "1"], &["sh", "-c", script]);
    let child = wait_for("the pid of the child", || run.stdout().trim().parse().ok());

    run.kill();
    wait_for("the end of the child", || (!is_running(child)).then_some(()));
}

#[test]
fn program_survives_a_tool_that_reads_the_open_files_of_run() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 1);
    let script = "trap 'echo alive' USR1; echo started; while :; do sleep 0.1; done";
    let flags = ["--ports", "1", "--listens", "none"];
    let mut run = run_program(&cluster, "a", &flags, &["sh", "-c", script]);
    run.wait_for_stdout("started");

    for entry in fs::read_dir(format!("/proc/{}/fd", run.pid())).unwrap() {
        let mut read = Command::new("dd");
        read.args(["iflag=nonblock", "count=1"]);
        read.arg(format!("if={}", entry.unwrap().path().display())).output().unwrap();
    }

    run.signal("USR1");
    wait_for("the response of the program", || {
        run.assert_running();
        run.stdout().contains("alive").then_some(())
    });
}

#[test]
fn listener_of_another_process_does_not_count_as_the_program() {
    let cluster = Cluster::start(3);
    let first = worker_here(&cluster, 2);
    // The program starts on a free port and does not listen. Then another process listens on that
    // port.
    let started = cluster.dir().join("started");
    let server = server().join(" ");
    let script = format!(
        "[ $PORT = {first} ] || exec {server}; touch {}; exec sleep 1000",
        started.display()
    );
    let mut run = run_program(&cluster, "a", &["--ports", "1"], &["sh", "-c", &script]);
    wait_for("the program to be started", || started.exists().then_some(()));
    let _listener = foreign_listener(first);
    assert_eq!(port(&wait_until_bound(&cluster, "a")), first + 1);
    run.wait_for_stderr(&format!("process {} listens on it", std::process::id()));
    assert_eq!(run.terminate(), 128 + 15);
}

#[test]
fn invalid_flags_are_refused_without_a_cluster() {
    for (args, message) in [
        (&["--worker", "w", "--ports", "1", "--", "x", "{port:http}"][..], "not requested"),
        (&["--worker", "w", "--ports", "1"][..], "<CMD>"),
        (&["--worker", "w", "--ports", "1", "--retries", "33", "--", "x"][..], "0..=32"),
        (&["--worker", "w", "--ports", "1", "--lease-ttl", "1ms", "--", "x"][..], "1s to 24h"),
    ] {
        let output =
            Command::new(binary()).args(["run", "a"]).args(args).output().expect("it runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {stderr}");
        assert!(stderr.contains(message), "{args:?}: {stderr}");
    }
}

/// A port is also in use if only a UDP socket has it, or a TCP socket that does not listen.
#[test]
fn sockets_that_do_not_listen_count_as_conflicts() {
    let cluster = Cluster::start(3);
    let first = worker_here(&cluster, 3);
    let _udp = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).expect("the port is free");
    let tcp = tcp_socket();
    let address = std::net::SocketAddr::from((Ipv4Addr::LOCALHOST, first + 1));
    rustix::net::bind(&tcp, &address).expect("the port is free");
    let mut run = run_server(&cluster, "a", &["--ports", "1"]);
    assert_eq!(port(&wait_until_bound(&cluster, "a")), first + 2);
    assert_eq!(run.terminate(), 128 + 15);
}
