//! Processes that run beside a test: agents, watches, `portwarden run`, and the programs that `run`
//! starts.

use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

use portwarden_probes::sockets::sockets;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use serde_json::Value;

use crate::cli::{binary, must_run};
use crate::cluster::Cluster;
use crate::node::{PROCESSES_MAX, process_number};
use crate::wait::wait_for;

/// The argument that marks a child process. The test harness takes it for a filter that matches no
/// test.
const CHILD: &str = "as-child";

/// Waits until a process has a child, and returns the pid of the first one.
pub fn child_of(pid: u32) -> u32 {
    wait_for("a child", || {
        let children = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
        let children = children
            .filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok())
            .collect::<String>();
        children.split_whitespace().next()?.parse().ok()
    })
}

/// Waits until a file contains a pid. In `server & echo $! >FILE`, the server can be ready first.
pub fn wait_for_pid(file: &Path) -> u32 {
    wait_for("a pid", || std::fs::read_to_string(file).ok()?.trim().parse().ok())
}

/// Waits until the wrappers of a process, such as `ip netns exec`, have executed this program.
pub fn wait_for_exec(pid: u32, program: &str) {
    let name = || std::fs::read_to_string(format!("/proc/{pid}/comm")).expect("the process exists");
    wait_for(program, || (name().trim_end() == program).then_some(()));
}

/// A running child process, and the files with its output. Dropping it kills the process. If the
/// test is panicking, it also prints the output.
pub struct Spawned {
    what: String,
    child: Child,
    out: PathBuf,
    err: PathBuf,
}

impl Spawned {
    /// Starts a `portwarden` subcommand with the endpoints of all nodes.
    pub fn cli(cluster: &Cluster, args: &[&str]) -> Spawned {
        let mut command = Command::new(binary());
        command.args(["--endpoints", &cluster.endpoints()]).args(args);
        Spawned::start(cluster, args.join(" "), command)
    }

    /// Starts any command. `what` names it in failure messages. The output goes to files in the
    /// directory of the cluster.
    pub fn start(cluster: &Cluster, what: String, command: Command) -> Spawned {
        Spawned::with_stdin(cluster, what, command, Stdio::null())
    }

    /// Like [`Spawned::start`], with the given standard input.
    pub fn with_stdin(
        cluster: &Cluster,
        what: String,
        mut command: Command,
        stdin: Stdio,
    ) -> Spawned {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let file = |kind: &str| cluster.dir().join(format!("spawned-{number}.{kind}"));
        let (out, err) = (file("out"), file("err"));
        let create = |path: &PathBuf| std::fs::File::create(path).expect("a file");
        command.stdin(stdin).stdout(create(&out)).stderr(create(&err));
        let child = command.spawn().unwrap_or_else(|error| panic!("{what} starts: {error}"));
        Spawned { what, child, out, err }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn stdout(&self) -> String {
        std::fs::read_to_string(&self.out).unwrap_or_default()
    }

    pub fn stderr(&self) -> String {
        std::fs::read_to_string(&self.err).unwrap_or_default()
    }

    /// The standard output as JSON, one value a line. It leaves out a last line that is not
    /// complete yet.
    pub fn json_lines(&self) -> Vec<Value> {
        let text = self.stdout();
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        whole.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
    }

    /// Waits until the standard output contains `text`.
    pub fn wait_for_stdout(&self, text: &str) {
        wait_for(&format!("{} to print {text:?}", self.what), || {
            self.stdout().contains(text).then_some(())
        });
    }

    /// Waits until the error output contains `text`.
    pub fn wait_for_stderr(&self, text: &str) {
        wait_for(&format!("{} to print {text:?}", self.what), || {
            self.stderr().contains(text).then_some(())
        });
    }

    /// Sends a signal, for example STOP, CONT or TERM.
    pub fn signal(&self, signal: &str) {
        send(self.pid(), signal);
    }

    /// Kills the process with SIGKILL, and waits for its end.
    pub fn kill(&mut self) {
        self.child.kill().expect("a process of our own");
        self.child.wait().expect("it ends");
    }

    /// Sends SIGTERM, waits for the end of the process, and returns its exit code.
    pub fn terminate(&mut self) -> i32 {
        self.signal("TERM");
        self.ended()
    }

    /// Waits until the process exits. Returns its exit code, or -1 if a signal killed it.
    pub fn ended(&mut self) -> i32 {
        let what = format!("{} to end", self.what);
        let status = wait_for(&what, || self.child.try_wait().expect("its status"));
        status.code().unwrap_or(-1)
    }

    pub fn assert_running(&mut self) {
        let ended = self.child.try_wait().expect("its status");
        assert!(ended.is_none(), "{} has ended: {ended:?}: {}", self.what, self.stderr());
    }
}

impl Drop for Spawned {
    fn drop(&mut self) {
        // SIGKILL also ends a process that is stopped by SIGSTOP.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- output of {}:\n{}{}", self.what, self.stdout(), self.stderr());
        }
    }
}

/// Sends a signal to any process.
pub fn send(pid: u32, signal: &str) {
    must_run(Command::new("sh").arg("-c").arg(format!("kill -s {signal} {pid}")));
}

/// Whether a process has a thread that has not ended. A zombie is not running.
pub fn is_running(pid: u32) -> bool {
    // The main thread can be a zombie while others run. The files stay open until the last thread
    // has ended.
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let stats =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    let mut states = stats.filter_map(|stat| stat.rsplit_once(") ")?.1.chars().next());
    states.any(|state| state != 'Z')
}

/// Finds `count` contiguous free ports, and returns the first. No other test gets the same
/// ports. They lie below the ephemeral range of the kernel, so no outgoing connection takes them.
///
/// This function binds no port, because a process that a parallel test is starting would inherit
/// the socket. It also skips ports with closing connections, which `run` would replace.
pub fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = 20_000 + (process_number() % PROCESSES_MAX) as u16 * 100;
    #[expect(clippy::single_range_in_vec_init, reason = "it is a list of ranges")]
    let used = sockets(&[0..=u16::MAX]).expect("the kernel lists the sockets");
    loop {
        let first = start + NEXT.fetch_add(count, Ordering::Relaxed);
        if !used.iter().any(|socket| (first..first + count).contains(&socket.port)) {
            return first;
        }
    }
}

/// Whether a port can be bound, for TCP and for UDP.
pub fn is_free(port: u16) -> bool {
    let address = (Ipv4Addr::UNSPECIFIED, port);
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

/// Listens on a port from the test process, as a program would that has no allocation.
pub fn foreign_listener(port: u16) -> TcpListener {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("the port is free")
}

/// A TCP socket that is not bound yet. Without `CLOEXEC`, the processes that parallel tests start
/// would keep it open.
pub fn tcp_socket() -> OwnedFd {
    socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)
        .expect("a socket")
}

/// Whether a connection to the port succeeds.
pub fn is_listened_on(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// The command of a program that listens on all ports in the environment variable `PORTS`.
pub fn server() -> Vec<String> {
    child_command("server_listens_on_all_its_ports")
}

/// The command that re-executes the current test as a child process. The test begins with a check
/// of [`is_child`], and then acts as the program instead.
pub fn as_child() -> Vec<String> {
    child_command(std::thread::current().name().expect("the thread has the name of its test"))
}

fn child_command(test: &str) -> Vec<String> {
    let binary = std::env::current_exe().expect("the path of this test").display().to_string();
    [&binary, "--exact", test, CHILD, "--nocapture"].map(String::from).into()
}

/// Whether this process was started with [`as_child`].
pub fn is_child() -> bool {
    std::env::args().any(|argument| argument == CHILD)
}

/// Tests [`server`], and is its program in a child process. Each suite calls this function from a
/// test with the name `server_listens_on_all_its_ports`.
pub fn test_server() {
    if is_child() {
        listen_on_all_ports();
    }
    let (program, first) = (server(), free_ports(2));
    let mut command = Command::new(&program[0]);
    command.args(&program[1..]).env("PORTS", format!("{first},{}", first + 1));
    let cluster = Cluster::prepare(1);
    let _server = Spawned::start(&cluster, "the server".into(), command);
    wait_for("both ports", || (is_listened_on(first) && is_listened_on(first + 1)).then_some(()));
}

fn listen_on_all_ports() -> ! {
    let ports = std::env::var("PORTS").expect("run sets PORTS");
    let bind = |port: &str| {
        let port: u16 = port.parse().expect("a number");
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).expect("the port is free")
    };
    // Accepts each connection, and closes it at once.
    for listener in ports.split(',').map(bind).collect::<Vec<_>>() {
        std::thread::spawn(move || listener.incoming().for_each(drop));
    }
    loop {
        std::thread::park();
    }
}
