//! `portwarden run` in a pseudo-terminal, typed into an interactive shell with job control.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::ptr::{null, null_mut};
use std::sync::Arc;

use parking_lot::Mutex;
use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::spawned::{is_running, send};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{
    cluster_with_agent, get, wait_for_reports, wait_until_bound, worker_here,
};

const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";
/// `portwarden run` for a program that does not listen. The name and further flags follow.
const RUN: &str = "$PORTWARDEN run --worker w --ports 1 --listens none";

/// An interactive bash on a new terminal, which does not echo its input.
struct Terminal {
    shell: Child,
    master: File,
    /// The output that no call of `expect` has consumed yet.
    output: Arc<Mutex<String>>,
}

impl Terminal {
    fn open(cluster: &Cluster) -> Terminal {
        let (mut master, mut slave) = (0, 0);
        // SAFETY: `openpty` returns two new descriptors, which have no other owner.
        let (master, slave) = unsafe {
            assert_eq!(libc::openpty(&mut master, &mut slave, null_mut(), null(), null()), 0);
            (File::from_raw_fd(master), File::from_raw_fd(slave))
        };
        // Unlike the originals, the copies are closed by `exec`.
        let copy = |file: &File| file.try_clone().expect("a descriptor");
        let mut command = Command::new("bash");
        command.args(["--norc", "--noediting", "-i"]).current_dir(cluster.dir());
        command.env("PORTWARDEN", binary()).env("PORTWARDEN_ENDPOINTS", cluster.endpoints());
        command.env("HISTFILE", "").env("LC_ALL", "C");
        command.stdin(copy(&slave)).stdout(copy(&slave)).stderr(copy(&slave));
        let originals = [master.as_raw_fd(), slave.as_raw_fd()];
        // SAFETY: the closure only makes system calls.
        unsafe {
            command.pre_exec(move || {
                libc::setsid();
                libc::ioctl(0, libc::TIOCSCTTY, 0);
                originals.iter().for_each(|fd| _ = libc::close(*fd));
                Ok(())
            })
        };
        let shell = command.spawn().expect("bash starts");
        let output = Arc::new(Mutex::new(String::new()));
        let (mut reader, shown) = (copy(&master), output.clone());
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                shown.lock().push_str(&String::from_utf8_lossy(&buffer[..length]));
            }
        });
        let mut terminal = Terminal { shell, master: copy(&master), output };
        terminal.enter("stty -echo; echo ready-$?");
        terminal.expect("ready-0");
        terminal
    }

    fn press(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).expect("the terminal is open");
    }

    fn enter(&mut self, line: &str) {
        self.press(&format!("{line}\n"));
    }

    /// Waits for a text, and returns the output before it.
    fn expect(&self, text: &str) -> String {
        wait_for(&format!("the terminal to show {text:?}"), || {
            let mut output = self.output.lock();
            let (before, after) = output.split_once(text)?;
            let before = before.to_string();
            *output = after.to_string();
            Some(before)
        })
    }

    /// Waits for a line `pid=N`.
    fn expect_pid(&self) -> u32 {
        self.expect("pid=");
        self.expect("\r\n").parse().expect("a pid")
    }

    fn resize(&self, rows: u16, columns: u16) {
        let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the request reads one `winsize`.
        assert_eq!(unsafe { libc::ioctl(self.master.as_raw_fd(), libc::TIOCSWINSZ, &size) }, 0);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The shell passes the signal on to its jobs.
        send(self.shell.id(), "HUP");
        let _ = self.shell.wait();
        if std::thread::panicking() {
            eprintln!("--- the terminal shows:\n{:?}", self.output.lock());
        }
    }
}

/// Field failure canhazgpu-8: a program that got its GPU from the tool could not read the keyboard.
/// Under `run`, the program is part of the shell's foreground job.
#[test]
fn canhazgpu_8() {
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    let mut terminal = Terminal::open(&cluster);
    terminal.enter(&format!("{RUN} a -- bash --norc --noediting; echo status=$?"));
    terminal.expect("portwarden: a on 127.0.0.1, port ");
    terminal.enter("sh -c 'echo inside=$PORTWARDEN_NAME; exec sleep 1000'");
    terminal.expect("inside=a");
    terminal.press(CTRL_C);
    terminal.enter("suspend");
    terminal.expect("Stopped");
    terminal.enter("fg; echo status=$?");
    terminal.enter("exit 7");
    terminal.expect("status=7");

    // A pager reads the keyboard while the program runs.
    let pager = "sh -c 'read first; echo $first; read key < /dev/tty; echo key=$key'";
    terminal
        .enter(&format!("echo piped | {RUN} -- sh -c 'cat; exec yes' | {pager}; echo status=$?"));
    terminal.expect("piped");
    terminal.enter("q");
    terminal.expect("key=q");
    terminal.expect("status=0");
    assert!(cluster.list().is_empty());
}

#[test]
fn keys_and_window_size_reach_the_program_once() {
    // `run` forwards signals in order, so a repeated one would precede SIGUSR1.
    const PROGRAM: &str = "import os, signal as s
wanted = {s.SIGINT, s.SIGUSR1, s.SIGWINCH}
s.pthread_sigmask(s.SIG_BLOCK, wanted)
print(f'pid={os.getppid()}')
while (got := s.sigwait(wanted)) != s.SIGUSR1: print(got.name, os.get_terminal_size().columns)";
    let cluster = Cluster::start(1);
    worker_here(&cluster, 4);
    std::fs::write(cluster.dir().join("program.py"), PROGRAM).expect("a file");
    let mut terminal = Terminal::open(&cluster);
    terminal.enter(&format!("{RUN} -- python3 program.py; echo status=$?"));
    let run = terminal.expect_pid();
    terminal.resize(30, 99);
    terminal.expect("SIGWINCH 99");
    terminal.press(CTRL_C);
    terminal.expect("SIGINT");
    send(run, "USR1");
    assert!(!terminal.expect("status=0").contains("SIG"));

    // Ctrl-C ends the program below a wrapper, and the loop around `run`.
    let wrapper = "bash -c 'sh -c \"echo pid=\\$\\$; exec sleep 1000\"; echo done'";
    terminal.enter(&format!("for round in 1 2; do {RUN} -- {wrapper}; done"));
    let sleep = terminal.expect_pid();
    terminal.press(CTRL_C);
    terminal.enter("echo status=$?");
    assert!(!terminal.expect("status=130").contains("done"));
    assert!(!is_running(sleep));
    assert!(cluster.list().is_empty());
}

#[test]
fn suspended_job_lingers_and_is_confirmed_again() {
    let (cluster, _, _agent) = cluster_with_agent(2);
    let mut terminal = Terminal::open(&cluster);
    terminal.enter(&format!("{RUN} a --lease-ttl 2s -- sh -c 'read line; echo got=$line'"));
    let before = wait_until_bound(&cluster, "a");
    terminal.press(CTRL_Z);
    terminal.expect("Stopped");
    wait_for("the lease to expire", || get(&cluster, "a").filter(|a| a["phase"] == "LINGERING"));
    // In the background, the program stops again when it reads.
    terminal.enter("set -b; bg");
    terminal.expect("Stopped");
    terminal.enter("fg; echo status=$?");
    assert_eq!(wait_until_bound(&cluster, "a")["token"], before["token"]);
    terminal.enter("more");
    terminal.expect("got=more");
    terminal.expect("status=0");
    assert!(cluster.list().is_empty());
}

#[test]
fn suspended_job_without_agent_continues_only_with_its_allocation() {
    // A signal handler could interrupt the first `print`, or run just before `pause`.
    const PROGRAM: &str = "import signal as s
s.pthread_sigmask(s.SIG_BLOCK, {s.SIGCONT})
print('started')
while s.sigwait({s.SIGCONT}): print('continued')";
    let cluster = Cluster::start(1);
    worker_here(&cluster, 2);
    std::fs::write(cluster.dir().join("program.py"), PROGRAM).expect("a file");
    let mut terminal = Terminal::open(&cluster);
    terminal.enter(&format!("{RUN} a --lease-ttl 12s -- python3 program.py"));
    terminal.expect("started");
    terminal.press(CTRL_Z);
    terminal.expect("a suspended job does not renew its lease");
    terminal.expect("Stopped");
    terminal.enter("fg");
    terminal.expect("continued");
    terminal.press(CTRL_Z);
    terminal.expect("Stopped");
    wait_for("the lease to expire", || get(&cluster, "a").is_none().then_some(()));
    terminal.enter("fg; echo status=$?");
    assert!(!terminal.expect("status=6").contains("continued"));
}

/// In a terminal, the program has no process group by which the agent could find its children.
#[test]
fn children_of_a_killed_run_keep_the_allocation() {
    let (cluster, _, _agent) = cluster_with_agent(2);
    let mut terminal = Terminal::open(&cluster);
    terminal.enter(&format!("{RUN} a -- sh -c 'sleep 1000 & echo pid=$!; echo pid=$PPID; wait'"));
    let (sleep, run) = (terminal.expect_pid(), terminal.expect_pid());
    wait_until_bound(&cluster, "a");
    send(run, "KILL");
    wait_for_reports(&cluster, 5.0);
    assert!(get(&cluster, "a").is_some());
    send(sleep, "KILL");
    wait_for("the allocation to be reclaimed", || get(&cluster, "a").is_none().then_some(()));
}
