//! Discovery lists only the instances that can serve.

use std::fs;
use std::net::TcpListener;

use serde_json::json;

use crate::run::{get, wait_until_bound, worker_here};
use crate::spawned::{Spawned, foreign_listener, free_ports};
use crate::support::{CliOutput, Cluster, port, wait_for};

/// Runs a command line whose words have no spaces.
fn cli(cluster: &Cluster, line: &str) -> CliOutput {
    cluster.cli(&line.split(' ').collect::<Vec<_>>())
}

/// Starts `portwarden run FLAGS -- python3 ARGUMENTS` on worker `w`.
fn run_python(cluster: &Cluster, flags: &str, arguments: &[&str]) -> Spawned {
    let line = format!("run --worker w {flags} -- python3 -u");
    Spawned::cli(cluster, &[&line.split(' ').collect::<Vec<_>>(), arguments].concat())
}

/// The server listens at once, and responds with 404 until the file `health` exists.
#[test]
fn allocation_is_confirmed_only_after_the_path_has_responded_with_success() {
    let cluster = Cluster::start_with(1, &["--confirm-within", "1s"]);
    worker_here(&cluster, 4);
    let dir = cluster.dir().display().to_string();
    let server = ["-m", "http.server", "--directory", &dir, "{port}"];
    let mut loading = run_python(&cluster, "a --ports 1 --ready /health", &server);
    loading.wait_for_stderr(": 404 Not Found");

    // This start takes longer than the default deadline of the cluster, which the first one must
    // survive.
    let flags = "b --ports 1 --listens none --ready /health --start-timeout 2s";
    let mut late = run_python(&cluster, flags, &server);
    assert_eq!(late.ended(), 6);
    late.wait_for_stderr("/health did not respond with success within 2s");
    assert_eq!(get(&cluster, "b"), None);
    cli(&cluster, "resolve a").refused(3, "a is RESERVED");

    fs::write(cluster.dir().join("health"), "").expect("a directory");
    wait_until_bound(&cluster, "a");
    assert_eq!(loading.terminate(), 128 + 15);
    cli(&cluster, "run --gpus 1 --ready /health -- true").refused(2, "--ports");
    cli(&cluster, "run --ports 1 --ready health -- true").refused(2, "such as /health");
}

/// Starts a server that prints each signal, and exits with 3 after SIGUSR1. Returns when it is
/// discoverable.
fn run_stubborn_server(cluster: &Cluster, flags: &str) -> Spawned {
    const SERVER: &str = "import os, signal as s, socket
handled = {s.SIGTERM, s.SIGHUP, s.SIGUSR1}
s.pthread_sigmask(s.SIG_BLOCK, handled)
server = socket.create_server(('', int(os.environ['PORT'])))
while (signal := s.sigwait(handled)) != s.SIGUSR1: print(signal.name)
exit(3)";
    let run = run_python(cluster, &format!("a --ports 1 {flags}"), &["-c", SERVER]);
    wait_until_bound(cluster, "a");
    run
}

fn wait_for_stdout(run: &Spawned, expected: &str) {
    wait_for(expected, || (run.stdout() == expected).then_some(()));
}

/// Field failures nomad-15602 and nomad-2441: a server that was shutting down stayed in service
/// discovery.
#[test]
fn nomad_15602_and_2441() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    let mut run = run_stubborn_server(&cluster, "--stop-delay 1h");
    run.signal("HUP");
    wait_for_stdout(&run, "SIGHUP\n");
    assert_eq!(cli(&cluster, "resolve a").code(), 0, "other signals change nothing");

    run.signal("TERM");
    wait_for("a to leave the list", || (cli(&cluster, "resolve a").code() == 3).then_some(()));
    run.signal("TERM");
    run.signal("HUP");
    wait_for_stdout(&run, "SIGHUP\nSIGHUP\n");
    run.signal("USR1");
    assert_eq!((run.ended(), run.stdout().as_str()), (3, "SIGHUP\nSIGHUP\n"));
    let record = wait_for("the record", || {
        let records = cli(&cluster, "history -o json").ok();
        Some(records[0].clone()).filter(|record| !record["end"].is_null())
    });
    assert_eq!((&record["end"]["exit_code"], &record["stop"]), (&json!(3), &json!(null)));
}

#[test]
fn sigterm_is_forwarded_once_and_only_a_later_stop_kills() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    let mut run = run_stubborn_server(&cluster, "--stop-timeout 1s");
    run.signal("TERM");
    wait_for_stdout(&run, "SIGTERM\n");
    let since = std::time::Instant::now();
    wait_for("twice the stop timeout", || (since.elapsed().as_secs() >= 2).then_some(()));
    run.assert_running();
    assert_eq!(run.stdout(), "SIGTERM\n");
    cli(&cluster, "resolve a").refused(3, "its holder received SIGTERM");

    cli(&cluster, "stop a").ok();
    assert_eq!(run.ended(), 143);
    run.wait_for_stderr("killing the remaining processes");
}

#[test]
fn program_that_survives_sigterm_is_still_preempted() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 1);
    let mut run = run_stubborn_server(&cluster, "--preemptible --stop-timeout 1s");
    run.signal("TERM");
    wait_for("a to leave the list", || (cli(&cluster, "resolve a").code() == 3).then_some(()));
    let mut urgent = run_python(&cluster, "b --ports 1", &["-c", "pass"]);
    assert_eq!((run.ended(), urgent.ended()), (75, 0));
}

#[test]
fn sigterm_is_forwarded_while_the_cluster_hangs() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    // With these times, only a `run` that does not wait for the cluster can pass.
    let mut run = run_stubborn_server(&cluster, "--stop-delay 1s --lease-ttl 1h --timeout 1h");
    cluster.pause(0);
    run.signal("TERM");
    wait_for_stdout(&run, "SIGTERM\n");
    cluster.resume(0);
    wait_for("a to leave the list", || (cli(&cluster, "resolve a").code() == 3).then_some(()));
    run.signal("USR1");
    assert_eq!(run.ended(), 3);
}

const ON_LOOPBACK: [&str; 5] = ["-m", "http.server", "--bind", "127.0.0.1", "{port}"];

/// The worker has no agent, so only `run` can have recorded the port.
#[test]
fn loopback_port_of_run_is_published_only_under_a_loopback_address() {
    for (address, is_published) in [("10.0.0.2", false), ("127.0.0.1", true)] {
        let (cluster, first) = (Cluster::start(1), free_ports(1));
        cli(&cluster, &format!("worker register w --address {address} --range s={first}-{first}"))
            .ok();
        let _run = run_python(&cluster, "a --ports 1", &ON_LOOPBACK);
        wait_until_bound(&cluster, "a");
        if is_published {
            assert_eq!(cli(&cluster, "resolve a").stdout(), format!("127.0.0.1:{first}\n"));
        } else {
            cli(&cluster, "resolve a").refused(3, "not only on loopback");
        }
    }
}

#[test]
#[ignore = "slow"]
fn agent_hides_the_loopback_port_of_any_client_and_accepts_a_private_one() {
    let (cluster, first) = (Cluster::start(1), free_ports(2));
    let range = format!("--range=s={first}-{}", first + 1);
    let agent = ["agent", "--worker=w", "--address=10.0.0.2", "--interval=1s", &range];
    let _agent = Spawned::cli(&cluster, &agent);
    wait_for("the worker", || (cli(&cluster, "worker get w").code() == 0).then_some(()));
    let notebook = run_python(&cluster, "notebook --ports 1 --private", &ON_LOOPBACK);
    wait_until_bound(&cluster, "notebook");
    cli(&cluster, "resolve notebook").refused(3, "notebook is private");
    assert!(!notebook.stderr().contains("loopback"), "{}", notebook.stderr());

    let number = port(&cli(&cluster, "allocate a --worker w --ports 1 --bound -o json").ok());
    let listener = foreign_listener(number);
    for (address, code) in [("10.0.0.2", 3), ("127.0.0.1", 0), ("10.0.0.2", 3)] {
        cli(&cluster, &format!("worker apply w --address {address}")).ok();
        wait_for(address, || (cli(&cluster, "resolve a").code() == code).then_some(()));
    }
    let problems = || cli(&cluster, "status -o json").ok()["problems"].to_string();
    assert!(problems().contains("1 managed ports"), "{}", problems());

    drop(listener);
    let _listener = wait_for("the port", || TcpListener::bind(("0.0.0.0", number)).ok());
    let mut resolve = Spawned::cli(&cluster, &["resolve", "a", "--wait"]);
    assert_eq!((resolve.ended(), resolve.stdout()), (0, format!("10.0.0.2:{number}\n")));
    wait_for("the end of the drift", || (!problems().contains("drift")).then_some(()));
}
