//! `portwarden run` with Python programs that use sockets and child processes in special ways.

use std::process::Command;

use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::{Spawned, free_ports};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{assert_nothing_left, run_program, worker_here};

/// The program leaves a process behind that listens on one of its two ports. `run` must not mistake
/// it for another program, and start the program again on the next port.
#[test]
fn failed_start_is_not_a_port_conflict() {
    const PROGRAM: &str = "import os, socket, time
listener = socket.create_server(('127.0.0.1', int(os.environ['PORT'])))
if os.fork() == 0: time.sleep(1000)
os._exit(3)";
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    let mut run = run_program(&cluster, "a", &["--ports", "2"], &["python3", "-c", PROGRAM]);
    assert_eq!(run.ended(), 3, "{}", run.stderr());
    assert!(!run.stderr().contains("is in use"), "{}", run.stderr());
    assert_nothing_left(&cluster);
}

/// Field failure itchysats-2916: CI repeated tests because of port conflicts, and so hid real
/// failures. The closed connection of this program is no conflict, with or without SO_REUSEADDR.
#[test]
fn itchysats_2916() {
    const SUITE: &str = "import os, socket as s, sys
address = ('127.0.0.1', int(os.environ['PORT']))
server = s.socket()
server.setsockopt(s.SOL_SOCKET, s.SO_REUSEADDR, int(sys.argv[1]))
server.bind(address)
server.listen()
client = s.create_connection(address)
server.accept()[0].close()
print('started')
sys.exit(3)";
    let cluster = Cluster::start(1);
    worker_here(&cluster, 8);
    for reuse in ["0", "1"] {
        let program = ["python3", "-c", SUITE, reuse];
        let mut run = run_program(&cluster, "a", &["--ports", "2"], &program);
        assert_eq!((run.ended(), run.stdout().as_str()), (3, "started\n"), "{}", run.stderr());
    }
    assert_nothing_left(&cluster);
}

/// Field failure llama-swap-804: a server that a script started without `exec` never got the signal
/// to stop. Here the server gets one SIGTERM, whether the signal goes to `run` or to its process
/// group, and outlives the script.
#[test]
fn llama_swap_804() {
    const SERVER: &str = "import signal as s
s.pthread_sigmask(s.SIG_BLOCK, {s.SIGTERM})
print('started', flush=True)
s.sigwait({s.SIGTERM})
print('aborted' if s.sigtimedwait({s.SIGTERM}, 1) else 'saved')";
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    for group in ["", "-"] {
        let program = ["bash", "-c", "python3 -c \"$0\"; echo done", SERVER];
        let flags = ["--ports", "1", "--listens", "none", "--stop-timeout", "30s"];
        let mut run = run_program(&cluster, "a", &flags, &program);
        wait_for("the server to start", || run.stdout().contains("started").then_some(()));
        let target = format!("{group}{}", run.pid());
        assert!(Command::new("kill").args(["--", &target]).status().expect("kill runs").success());
        assert_eq!((run.ended(), run.stdout().as_str()), (128 + 15, "started\nsaved\n"));
    }
    assert_nothing_left(&cluster);
}

#[test]
fn run_needs_no_name_prints_one_line_and_warns_of_a_loopback_address() {
    const SERVER: &str = "import signal, socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
signal.pause()";
    let cluster = Cluster::start(1);
    let first = free_ports(2);
    let range = format!("service={first}-{}", first + 1);
    cluster.cli(&["worker", "register", "w", "--address", "10.0.0.2", "--range", &range]).ok();
    let stderr_with = |host| {
        let args = ["run", "--worker", "w", "--ports", "1", "--", "python3", "-c", SERVER];
        let mut run = Spawned::cli(&cluster, &[&args[..], &[host, "{port}"]].concat());
        let held = wait_for("the confirmation", || {
            cluster.list().pop().filter(|held| held["phase"] == "BOUND")
        });
        assert_eq!(run.terminate(), 128 + 15);
        assert_eq!(held["program"], "python3");
        (held["name"].as_str().expect("a name").to_string(), run.stderr())
    };
    let (name, stderr) = stderr_with("0.0.0.0");
    assert!(name.starts_with("python3-"), "{name}");
    assert_eq!(stderr, format!("portwarden: {name} on 10.0.0.2, port {first}\n"));
    let (_, stderr) = stderr_with("127.0.0.1");
    assert!(stderr.contains("cannot reach it at 10.0.0.2; add --private"), "{stderr}");
}

/// Field failure web-1951: parallel test runners chose the same free port. Here every runner
/// starts, although each leaves a closing connection behind, and all of them compete for the one
/// spare port.
#[test]
fn web_1951() {
    const RUNNER: &str = "import os, socket
server = socket.create_server(('', int(os.environ['PORT'])))
client = socket.create_connection(('127.0.0.1', server.getsockname()[1]))
server.accept()[0].close()
client.recv(1)";
    let cluster = Cluster::start(1);
    worker_here(&cluster, 5);
    for _ in 0..10 {
        let start =
            |name| run_program(&cluster, name, &["--ports", "1"], &["python3", "-c", RUNNER]);
        for mut run in ["a", "b", "c", "d"].map(start) {
            assert_eq!(run.ended(), 0, "{}", run.stderr());
        }
    }
}
