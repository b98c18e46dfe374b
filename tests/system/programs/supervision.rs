//! `portwarden run` with transient errors: an earlier run that was killed, an agent that does not
//! report, a port that is not closed yet. Also `run` with a program that only starts a container,
//! as `docker run` does.

use std::fs;
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::port;
use portwarden_runner::spawned::{
    Spawned, as_child, child_of, foreign_listener, free_ports, is_child, is_listened_on,
    is_running, send, server, wait_for_pid,
};
use portwarden_runner::wait::{WAIT_MAX, wait_for, wait_within};
use portwarden_runner::wire::{NodeClient, block_on, claim, refused};
use portwarden_runner::worker::{get, run_server, wait_until_bound, worker_here};
use tonic::Code;

/// A lease that does not expire during a test.
const LONG_LEASE: [&str; 2] = ["--lease-ttl", "24h"];

/// Starts the agent of worker `w`, and waits until it is connected.
fn agent(cluster: &Cluster) -> Spawned {
    let agent = Spawned::cli(cluster, &["agent", "--worker", "w", "--interval", "1s"]);
    agent.wait_for_stderr("listed the worker's allocations");
    agent
}

/// Starts `portwarden run` with one port on worker `w`.
fn run(cluster: &Cluster, name: &str, flags: &[&str], program: &[&str]) -> Spawned {
    let run = ["run", name, "--worker", "w", "--ports", "1"];
    Spawned::cli(cluster, &[&run[..], flags, &["--"], program].concat())
}

/// Field failure kubernetes-42412: a GPU container died, and its successor found the GPU in use. In
/// portwarden the next run under the same name releases the allocation of the killed run, long
/// before that lease expires.
#[test]
fn kubernetes_42412() {
    let cluster = Cluster::start(3);
    let first = free_ports(1);
    let range = format!("service={first}-{first}");
    let worker = ["worker", "register", "w", "--address", "127.0.0.1", "--gpu", "memory=8GiB"];
    cluster.cli(&[&worker[..], &["--range", &range]].concat()).ok();
    let mut first_agent = agent(&cluster);
    let alone = ["--ports", "1", "--gpus", "1"];
    let flags = [&alone[..], &LONG_LEASE, &["-v"]].concat();
    let mut killed = run_server(&cluster, "a", &flags);
    let before = wait_until_bound(&cluster, "a");
    // The agent could report the end of the killed run before its successor finds out.
    first_agent.terminate();
    killed.kill();
    let mut successor = run_server(&cluster, "a", &flags);
    successor.wait_for_stderr("released the allocation of an earlier run that has ended");
    let _agent = agent(&cluster);
    let after = wait_for("the successor to be bound", || {
        get(&cluster, "a").filter(|a| a["phase"] == "BOUND" && a["token"] != before["token"])
    });
    assert_eq!((&after["ports"], &after["gpus"]), (&before["ports"], &before["gpus"]));

    // A run under a name that is still in use fails.
    let mut rival = run_server(&cluster, "a", &flags);
    assert_eq!(rival.ended(), 4, "{}", rival.stderr());
    let running = format!("still running (process {})", successor.pid());
    assert!(rival.stderr().contains(&running), "{}", rival.stderr());

    // A run under another name waits until the GPU is released.
    successor.kill();
    let mut other = run_server(&cluster, "b", &alone);
    other.wait_for_stderr("is number 1 in the queue");
    cluster.cli(&["lease", "revoke", &after["lease"].to_string()]).ok();
    wait_until_bound(&cluster, "b");
    assert_eq!(other.terminate(), 128 + 15);
    assert!(cluster.list().is_empty());
}

/// The supervisor was killed, but a process of its program still uses the port. The next run under
/// this name logs that process, and waits for its end.
#[test]
fn next_run_waits_for_leftover_processes() {
    let cluster = Cluster::start(3);
    worker_here(&cluster, 2);
    let pid = cluster.dir().join("survivor");
    // The kernel kills the shell when its supervisor dies. The server survives, because it has left
    // the session of the shell.
    let script = format!("setsid {} & echo $! > {}; wait", server().join(" "), pid.display());
    let mut killed = run(&cluster, "a", &LONG_LEASE, &["sh", "-c", &script]);
    let before = wait_until_bound(&cluster, "a");
    let survivor = wait_for_pid(&pid);
    killed.kill();
    let mut successor = run_server(&cluster, "a", &["--ports", "1"]);
    successor.wait_for_stderr(&format!("has left this behind: process {survivor}"));
    assert!(is_running(survivor) && is_listened_on(port(&before)));
    assert_eq!(get(&cluster, "a").expect("it is held")["token"], before["token"]);
    send(survivor, "KILL");
    wait_for("the successor to be bound", || {
        get(&cluster, "a").filter(|a| a["phase"] == "BOUND" && a["token"] != before["token"])
    });
    assert_eq!(successor.terminate(), 128 + 15);
}

/// Field failure nomad-24904: a port was granted while its last holder was still shutting down. In
/// portwarden a released port is granted again once the agent of the worker has reported it closed.
#[test]
fn nomad_24904() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 1);
    let _agent = agent(&cluster);
    let held = cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1", "-o", "json"]).ok();
    let shutting_down = foreign_listener(first);
    cluster.cli(&["release", "a", "--token", &held["token"].to_string()]).ok();
    // The CLI would retry until its timeout, which could cut the last attempt short.
    let attempt = async { NodeClient::to(&cluster, 0).allocate(claim("b", "w", 1)).await };
    let refusal = refused(Code::Unavailable, block_on(attempt));
    assert!(refusal.message().contains("1 released and not seen closed yet"), "{refusal:?}");
    // `run` waits until the port is closed.
    let mut waits = run_server(&cluster, "b", &["--ports", "1"]);
    waits.wait_for_stderr("is number 1 in the queue");
    assert!(get(&cluster, "b").is_none());
    drop(shutting_down);
    assert_eq!(port(&wait_until_bound(&cluster, "b")), first);
    // `run` has checked that its port is closed, and reports that with the release. So the next
    // allocation need not wait for the agent.
    assert_eq!(waits.terminate(), 128 + 15);
    cluster.line("allocate b --worker w --ports 1").ok();
}

#[test]
fn run_waits_until_the_agent_reports_again() {
    let cluster = Cluster::start_with(3, &["--worker-lost-after", "5s"]);
    worker_here(&cluster, 2);
    let mut before = agent(&cluster);
    assert_eq!(before.terminate(), 0);
    wait_for("the worker to be lost", || {
        let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
        (worker["phase"] == "LOST").then_some(())
    });
    let mut given_up = run_server(&cluster, "a", &["--ports", "1", "--wait", "1s"]);
    assert_eq!(given_up.ended(), 5, "{}", given_up.stderr());
    let mut waits = run_server(&cluster, "a", &["--ports", "1"]);
    waits.wait_for_stderr("is number 1 in the queue");
    let _after = agent(&cluster);
    wait_until_bound(&cluster, "a");
    assert_eq!(waits.terminate(), 128 + 15);
}

/// Whether the kernel still has closed connections on a local port (state TIME_WAIT).
fn is_closing(port: u16) -> bool {
    let sockets = fs::read_to_string("/proc/net/tcp").expect("the kernel shows them");
    sockets.lines().any(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        words.get(1).is_some_and(|local| local.ends_with(&format!(":{port:04X}")))
            && words.get(3) == Some(&"06")
    })
}

/// Field failure vllm-9737: a restarted server found its own port in use, because old connections
/// were still in TIME_WAIT. `portwarden run` starts the program once the kernel has removed them,
/// after one minute.
#[test]
fn vllm_9737() {
    if is_child() {
        listen_without_reuseaddr();
    }
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 4);
    let program = as_child();
    let number = first.to_string();
    let run = ["run", "a", "--worker", "w", "--port", &number, "--"].into_iter();
    let args: Vec<_> = run.chain(program.iter().map(String::as_str)).collect();
    let mut before = Spawned::cli(&cluster, &args);
    wait_until_bound(&cluster, "a");
    let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, first)).expect("it listens");
    // The side that closes first keeps the connection in TIME_WAIT. Here that is the server.
    assert_eq!(client.read(&mut [0]).expect("the server closes the connection"), 0);
    drop(client);
    assert_eq!(before.terminate(), 128 + 15);
    assert!(is_closing(first));

    let mut after = Spawned::cli(&cluster, &args);
    after.wait_for_stderr("are still closing");
    // The kernel keeps the state for 60 s.
    wait_within(2 * WAIT_MAX, "the kernel to remove the old connections", || {
        (!is_closing(first)).then_some(())
    });
    assert_eq!(port(&wait_until_bound(&cluster, "a")), first);
    assert_eq!(after.terminate(), 128 + 15);
}

/// Listens on the port in the environment variable `PORT`, without SO_REUSEADDR.
fn listen_without_reuseaddr() -> ! {
    use rustix::net::{AddressFamily, SocketType, accept, bind, listen, socket};
    let port: u16 = std::env::var("PORT").expect("run sets PORT").parse().expect("a number");
    let fd = socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
    bind(&fd, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))).expect("the port is free");
    listen(&fd, 1).expect("it listens");
    loop {
        drop(accept(&fd));
    }
}

/// A cgroup with the name that Docker gives to the cgroup of a container.
struct Cgroup {
    id: String,
    path: PathBuf,
}

impl Cgroup {
    fn new(number: u32) -> Cgroup {
        let mounts = fs::read_to_string("/proc/self/mounts").expect("the kernel shows them");
        let mounted = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let mut roots = mounted.filter(|words| words[2] == "cgroup2").map(|words| words[1]);
        let root = roots.next().expect("this test needs a cgroup file system of version 2");
        let id = format!("{:08x}{number:08x}", std::process::id()).repeat(4);
        let path = PathBuf::from(root).join(format!("docker-{id}.scope"));
        fs::create_dir(&path).expect("a new cgroup");
        Cgroup { id, path }
    }

    /// Starts a program in the cgroup. Its parent is the test, as the Docker daemon is the parent
    /// of a container.
    fn start(&self, cluster: &Cluster, program: &[String], port: &str) -> Spawned {
        let mut command = Command::new("sh");
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$@\"", self.path.display());
        command.args(["-c", &enter, "sh"]).args(program).env("PORTS", port);
        Spawned::start(cluster, "the program of a container".into(), command)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // The kernel can refuse to remove the cgroup for a moment after its last process has ended.
        let removed = (0..200).any(|_| {
            std::thread::park_timeout(std::time::Duration::from_millis(10));
            fs::remove_dir(&self.path).is_ok()
        });
        if !removed {
            eprintln!("could not remove the cgroup {}", self.path.display());
        }
    }
}

/// The command of a program that behaves like `docker run --cidfile FILE -p PORT:80`. It writes the
/// container id, requests the container, and waits until SIGUSR1 makes it fail. The test acts as
/// the Docker daemon. It reads the requested port from the returned file.
fn client(cluster: &Cluster, container: &Cgroup) -> (Vec<String>, PathBuf) {
    let request_file = cluster.dir().join(format!("request_file-{}", container.id));
    let script = format!(
        "trap 'kill $!; exit 125' USR1; sleep 1000 & \
         printf %s {} > $1; echo $2 > {file}.new; mv {file}.new {file}; wait",
        container.id,
        file = request_file.display()
    );
    let client = ["sh", "-c", &script, "docker", "{cidfile}", "{port}"].map(String::from);
    (client.to_vec(), request_file)
}

/// Waits until the client has requested a container, and returns the port.
fn requested_port(file: &PathBuf) -> String {
    wait_for("the client to ask for a container", || {
        Some(fs::read_to_string(file).ok()?.trim().to_string())
    })
}

/// Field failure moby-4469: the daemon starts the container of `docker run`, so the container is no
/// child of the client. For portwarden a listener in the container belongs to the program. If the
/// client is killed, the allocation stays as long as the container runs.
#[test]
fn moby_4469() {
    let cluster = Cluster::start(3);
    let first = worker_here(&cluster, 2);
    let _agent = agent(&cluster);
    let cgroup = Cgroup::new(1);
    let (program, request_file) = client(&cluster, &cgroup);
    let program: Vec<_> = program.iter().map(String::as_str).collect();
    let mut run = run(&cluster, "a", &["--lease-ttl", "5s"], &program);
    let number = requested_port(&request_file);
    let mut container = cgroup.start(&cluster, &server(), &number);
    let before = wait_until_bound(&cluster, "a");
    assert_eq!(port(&before), first, "{}", run.stderr());

    send(child_of(run.pid()), "KILL");
    run.wait_for_stderr("its container is still running");
    let since = std::time::Instant::now();
    wait_for("more than the TTL of the lease", || (since.elapsed().as_secs() >= 7).then_some(()));
    let after = get(&cluster, "a").expect("it is held");
    assert_eq!((&after["token"], &after["phase"]), (&before["token"], &before["phase"]));
    assert!(is_listened_on(first));

    container.kill();
    assert_eq!(run.ended(), 128 + 9, "{}", run.stderr());
    assert!(cluster.list().is_empty());
}

/// The engine starts a detached container, and then its daemon cannot be reached for a while.
#[test]
fn container_keeps_its_allocation_while_its_engine_cannot_be_asked() {
    let cluster = Cluster::start(1);
    let first = worker_here(&cluster, 1);
    let cgroup = Cgroup::new(3);
    let [docker, started, id] = ["docker", "started", "id"].map(|name| cluster.dir().join(name));
    let script = format!(
        "#!/bin/sh\n[ $1 = run ] && exec sh -c 'echo $PORT > {}'\n\
         cat {} 2>/dev/null || ! echo Cannot connect to the Docker daemon >&2\n",
        started.display(),
        id.display()
    );
    // A child of a parallel test could inherit a descriptor for writing, and `exec` would fail with
    // ETXTBSY.
    let mut write = Command::new("sh");
    write.args(["-c", r#"printf %s "$1" > "$0" && chmod +x "$0""#]).arg(&docker).arg(script);
    assert!(write.status().expect("sh runs").success());
    let docker = docker.to_str().expect("a path in UTF-8");
    let mut run = run(&cluster, "a", &["--container", "web"], &[docker, "run"]);
    run.wait_for_stderr("the allocation is kept, because its container may be running");
    assert!(run.stderr().contains("Cannot connect to the Docker daemon"), "{}", run.stderr());
    let mut container = cgroup.start(&cluster, &server(), &requested_port(&started));
    wait_for("the container to listen", || is_listened_on(first).then_some(()));
    assert_eq!(get(&cluster, "a").expect("it is held")["phase"], "RESERVED");

    fs::write(id, &cgroup.id).expect("a file");
    assert_eq!(port(&wait_until_bound(&cluster, "a")), first);
    container.kill();
    assert_eq!(run.ended(), 0, "{}", run.stderr());
    assert!(cluster.list().is_empty());
}

/// The container belongs to another user, and `run` lacks the permission to signal it.
#[test]
fn engine_kills_a_container_within_the_grace() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 1);
    cluster.cli(&["quota", "set", "--default", "--max-grace", "1s"]).ok();
    let cgroup = Cgroup::new(4);
    let as_nobody = ["setpriv", "--reuid", "65534", "sleep", "1000"].map(String::from);
    let mut container = cgroup.start(&cluster, &as_nobody, "");
    let [docker, calls] = ["docker", "calls"].map(|name| cluster.dir().join(name));
    let script = format!(
        "#!/bin/sh\ntrap '' TERM\n[ $1 = run ] && exec sleep 1000\nsleep 0.5; echo $* > {}\n",
        calls.display()
    );
    let mut write = Command::new("sh");
    write.args(["-c", r#"printf %s "$1" > "$0" && chmod +x "$0""#]).arg(&docker).arg(script);
    assert!(write.status().expect("sh runs").success());
    let mut command = Command::new("setpriv");
    command.args(["--bounding-set", "-kill", binary(), "--endpoints", &cluster.endpoints()]);
    command
        .args("run a --worker w --ports 1 --listens none --time 1s --stop-timeout 24h".split(' '));
    command.args(["--container", &cgroup.id, "--"]).arg(docker).arg("run");
    let mut run = Spawned::start(&cluster, "run".into(), command);
    let expected = format!("kill {}\n", cgroup.id);
    wait_for("the call of the engine", || {
        fs::read_to_string(&calls).ok().filter(|text| *text == expected)
    });
    container.assert_running();
    container.kill();
    assert_eq!(run.ended(), 124, "{}", run.stderr());
    assert!(cluster.list().is_empty());
}

/// The proxy of an engine listens before anything shows that it works for the container. So only
/// the failure of the engine proves that a port is taken.
#[test]
fn port_of_a_container_is_replaced_only_after_its_engine_has_failed() {
    const UNKNOWN_LISTENER: &str = "the listener is not known to work for the container";
    let cluster = Cluster::start(3);
    let first = worker_here(&cluster, 2);
    let cgroup = Cgroup::new(2);
    let (program, request_file) = client(&cluster, &cgroup);
    let program: Vec<_> = program.iter().map(String::as_str).collect();
    let mut run = run(&cluster, "a", &["--log-level", "info,portwarden_run=debug"], &program);
    assert_eq!(requested_port(&request_file), first.to_string());
    fs::remove_file(&request_file).expect("it is there");
    let _listener = foreign_listener(first);
    let idle = cgroup.start(&cluster, &["sleep", "1000"].map(String::from), "");
    wait_for("five checks", || (run.stderr().matches(UNKNOWN_LISTENER).count() >= 5).then_some(()));
    drop(idle);
    send(child_of(run.pid()), "USR1");
    run.wait_for_stderr("the program ended with 125");
    assert_eq!(requested_port(&request_file), (first + 1).to_string());
    let _container = cgroup.start(&cluster, &server(), &(first + 1).to_string());
    assert_eq!(port(&wait_until_bound(&cluster, "a")), first + 1);
    // The client ends without forwarding the signal to the container. `run` stops the container.
    assert_eq!(run.terminate(), 128 + 15);
    assert!(!is_listened_on(first + 1));
}
