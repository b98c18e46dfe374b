//! `portwarden run` under signals, with an expired lease, and in a race for ports.

use std::process::Command;

use portwarden_runner::cli::must_run;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::port;
use portwarden_runner::spawned::{
    child_of, foreign_listener, is_free, is_listened_on, is_running, server,
};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    assert_nothing_left, get, run_program, run_server, wait_until_bound, worker_here,
};

#[test]
fn run_lists_all_ports_that_it_tried() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 3);
    let ports = [first, first + 1, first + 2];
    let _listeners = ports.map(foreign_listener);
    let mut run = run_server(&cluster, "a", &["--ports", "1"]);
    assert_eq!(run.ended(), 5);
    let output = run.stderr();
    let error = output.lines().find(|line| line.starts_with("error: ")).expect("an error");
    let me = std::process::id();
    for port in ports {
        assert!(
            error.contains(&format!(" {port} (TCP 0.0.0.0: Address already in use")),
            "{error}"
        );
    }
    assert!(error.contains(&format!("by process {me} ")), "{error}");
    assert_nothing_left(&cluster);
    // With a limit of one retry it gives up earlier, and releases its allocation too.
    cluster.cli(&["worker", "lift", "w", "--port", &format!("{first}-{}", first + 2)]).ok();
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--retries", "1"]);
    assert_eq!(run.ended(), 5);
    assert!(run.stderr().contains("no port was free in 1 retries"), "{}", run.stderr());
    assert_nothing_left(&cluster);
}

/// Without a terminal, SIGTSTP suspends only the program. It keeps its lease, and can still be
/// terminated.
#[test]
fn suspended_program_keeps_its_lease() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--lease-ttl", "12s"]);
    let allocation = wait_until_bound(&cluster, "a");
    let program = child_of(run.pid());
    let state = || {
        let stat = std::fs::read_to_string(format!("/proc/{program}/stat")).unwrap_or_default();
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next())
    };
    run.signal("TSTP");
    wait_for("the program to be stopped", || (state() == Some('T')).then_some(()));
    // Without keepalives the lease would have expired by then.
    let since = std::time::Instant::now();
    wait_for("more than the TTL of the lease", || (since.elapsed().as_secs() >= 14).then_some(()));
    assert_eq!(get(&cluster, "a").expect("it is held")["lease"], allocation["lease"]);
    run.signal("CONT");
    wait_for("the program to resume", || (state() != Some('T')).then_some(()));
    // SIGTERM also ends a suspended program.
    run.signal("TSTP");
    wait_for("the program to be stopped", || (state() == Some('T')).then_some(()));
    assert_eq!(run.terminate(), 128 + 15);
    assert_nothing_left(&cluster);
}

/// systemd stops a service like this: it sends SIGTERM to each process, to `run` and to its
/// program.
#[test]
fn term_to_run_and_its_program_releases_everything() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    for _ in 0..4 {
        let mut run = run_server(&cluster, "a", &["--ports", "1"]);
        wait_until_bound(&cluster, "a");
        let program = child_of(run.pid()).to_string();
        must_run(Command::new("sh").arg("-c").arg(format!("kill {program} {}", run.pid())));
        assert_eq!(run.ended(), 128 + 15, "{}", run.stderr());
        assert_nothing_left(&cluster);
    }
}

/// Many programs exit at once, without cleaning up, when they get a second SIGTERM.
#[test]
fn program_gets_one_sigterm() {
    let cluster = Cluster::start(3);
    worker_here(&cluster, 4);
    let term_received = cluster.dir().join("term_received");
    let script = format!(
        "trap 'echo x >> {}; got=1' TERM; while [ -z \"$got\" ]; do sleep 0.02; done; sleep 1; \
         exit 3",
        term_received.display()
    );
    let flags = ["--ports", "1", "--start-timeout", "5s"];
    let mut run = run_program(&cluster, "a", &flags, &["sh", "-c", &script]);
    assert_eq!(run.ended(), 6, "{}", run.stderr());
    assert_eq!(std::fs::read_to_string(&term_received).expect("the program got SIGTERM"), "x\n");
}

#[test]
fn signals_are_forwarded_and_leftover_processes_stopped() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 4);
    let traps = "trap 'exit 42' USR1; echo ready; while :; do sleep 0.02; done";
    let flags = ["--ports", "1", "--listens", "none"];
    let mut run = run_program(&cluster, "a", &flags, &["sh", "-c", traps]);
    wait_until_bound(&cluster, "a");
    wait_for("the trap", || run.stdout().contains("ready").then_some(()));
    run.signal("USR1");
    assert_eq!(run.ended(), 42, "{}", run.stderr());

    // The shell ends at once on SIGTERM. `run` must also stop the server that the shell has
    // started.
    let script = format!("{} & wait", server().join(" "));
    let mut run = run_program(&cluster, "b", &["--ports", "1"], &["sh", "-c", &script]);
    let at = port(&wait_until_bound(&cluster, "b"));
    assert!(is_listened_on(at));
    assert_eq!(run.terminate(), 128 + 15);
    assert!(is_free(at), "run released the port, so it must be free");
    assert_ne!(at, first, "the port that was released last is granted last");
    assert_nothing_left(&cluster);
}

/// On a worker without an agent the ports are granted to others as soon as the lease expires. So
/// `run` stops its program before that, even if no node responds.
#[test]
fn program_without_agent_is_stopped_before_its_lease_expires() {
    let mut cluster = Cluster::start(3);
    worker_here(&cluster, 4);
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--lease-ttl", "12s"]);
    let at = port(&wait_until_bound(&cluster, "a"));
    cluster.kill_all();
    let outage_start = std::time::Instant::now();
    wait_for("the program to be stopped", || (!is_listened_on(at)).then_some(()));
    // The last keepalive was sent before the outage. The lease can expire 12 s after it.
    assert!(outage_start.elapsed().as_secs() < 12, "{:?}", outage_start.elapsed());
    assert_eq!(run.ended(), 6, "{}", run.stderr());
    assert!(run.stderr().contains("the lease could not be kept alive"), "{}", run.stderr());
}

/// The supervisor is paused until its lease has expired. When it resumes, it stops the program at
/// once.
#[test]
fn resumed_supervisor_without_lease_stops_its_program() {
    let cluster = Cluster::start(3);
    worker_here(&cluster, 1);
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--lease-ttl", "12s"]);
    let at = port(&wait_until_bound(&cluster, "a"));
    run.signal("STOP");
    wait_for("the lease to end", || get(&cluster, "a").is_none().then_some(()));
    run.signal("CONT");
    assert_eq!(run.ended(), 6, "{}", run.stderr());
    assert!(is_free(at));
}

#[test]
fn forced_release_stops_the_program() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 1);
    let flags = ["--ports", "1", "--lease-ttl", "10s", "--on-lease-lost", "keep"];
    let mut run = run_server(&cluster, "a", &flags);
    let at = port(&wait_until_bound(&cluster, "a"));
    cluster.cli(&["release", "a", "--force", "--reason", "test"]).ok();
    assert_eq!(run.ended(), 4, "{}", run.stderr());
    assert!(run.stderr().contains("forced out: test"), "{}", run.stderr());
    assert!(is_free(at));
    assert_nothing_left(&cluster);
}

/// If `run` is killed, the kernel kills its program, and the allocation ends with the lease.
#[test]
fn program_ends_with_its_supervisor() {
    let cluster = Cluster::start(3);
    worker_here(&cluster, 4);
    let mut run = run_server(&cluster, "a", &["--ports", "1", "--lease-ttl", "12s"]);
    let at = port(&wait_until_bound(&cluster, "a"));
    let program = child_of(run.pid());
    run.kill();
    wait_for("the program to die", || (!is_running(program)).then_some(()));
    assert!(is_free(at));
    wait_for("the allocation to be released", || get(&cluster, "a").is_none().then_some(()));
    cluster.cli(&["get", "a"]).refused(3, "expired");
}

/// Another program may already use the ports and the GPU memory.
#[test]
fn starting_program_is_stopped_when_its_allocation_is_released() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 1);
    let flags = ["--ports", "1", "--lease-ttl", "12s", "--on-lease-lost", "keep"];
    let mut run = run_program(&cluster, "a", &flags, &["sleep", "1000"]);
    let program = child_of(run.pid());
    cluster.cli(&["release", "a", "--force", "--reason", "test"]).ok();
    assert_eq!(run.ended(), 4, "{}", run.stderr());
    assert!(!is_running(program));
}
