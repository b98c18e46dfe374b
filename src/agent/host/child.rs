//! The child process that `run` supervises.
//!
//! - The child does not outlive its supervisor: the kernel kills it when the thread that started it ends
//!   (`PR_SET_PDEATHSIG`). Therefore a dedicated thread starts it, which lives as long as the [`Child`].
//! - The child leads its own process group. So a signal from a terminal reaches it only once, through the supervisor,
//!   and its orphaned child processes can be found and ended.
//! - Descendants that leave the process group, such as daemons, are found by their parent. When their own parent has
//!   ended, the supervisor becomes their parent ([`adopt_orphans`]).

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use portwarden_proto::v1;
use portwarden_runtime::spawn_blocking;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, child_subreaper, getpid, getppid, kill_process,
    kill_process_group, pidfd_open, pidfd_send_signal, set_child_subreaper,
    set_parent_process_death_signal, waitpid,
};
use tokio::process::{Child as Process, Command};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::processes;
use crate::processes::{Process as Seen, Processes};

/// Pause between two searches for orphans that have ended. Each search scans all processes.
const REAP_PAUSE: Duration = Duration::from_secs(1);
/// Signals that request the termination of a program.
pub const ENDING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// Makes this process a child subreaper: it becomes the parent of its orphaned descendants. Returns
/// an error if that is not possible. It is also an error if this process already has children, for example after a
/// shell's `exec`, because their orphans could not be distinguished from the program's.
pub fn adopt_orphans() -> Result<(), String> {
    let all = processes::processes(&[]).map_err(|error| error.to_string())?;
    let me = std::process::id();
    let before = all.iter().find(|process| process.parent == me && !process.dead);
    // The attribute survives an `exec`, so it is cleared if it must not apply.
    let reaper = before.is_none().then(getpid);
    set_child_subreaper(reaper).map_err(|error| error.to_string())?;
    match before {
        Some(child) => Err(format!("this process already had a child (process {})", child.pid)),
        None => Ok(()),
    }
}

/// A program to start.
#[derive(Debug, Clone)]
pub struct Program {
    pub path: OsString,
    pub args: Vec<OsString>,
    /// Variables in addition to the environment of this process.
    pub env: Vec<(String, String)>,
}

/// A running child process.
pub struct Child {
    process: Process,
    pid: Pid,
    handle: v1::Process,
    /// Whether this process adopts the orphans of the child.
    adopts: bool,
    /// Ends the thread that started the child when it is dropped.
    _parent: mpsc::Sender<()>,
}

/// Starts a program. The caller must be in a tokio runtime.
pub async fn start(program: Program) -> io::Result<Child> {
    let (parent, dropped) = mpsc::channel::<()>();
    let (started, start) = tokio::sync::oneshot::channel();
    let runtime = Handle::current();
    thread::Builder::new().name("parent".into()).spawn(move || {
        let _entered = runtime.enter();
        let _ = started.send(spawn(&program));
        // Blocks until the `Child` is dropped.
        let _ = dropped.recv();
    })?;
    let process = start.await.map_err(io::Error::other)??;
    let gone = || io::Error::other("the started process has no pid");
    let number = process.id().ok_or_else(gone)?;
    let pid = i32::try_from(number).ok().and_then(Pid::from_raw).ok_or_else(gone)?;
    // The entry in /proc exists until the process has been reaped.
    let start_ticks = processes::start_ticks(number).map_err(io::Error::other)?;
    let handle = v1::Process { pid: number, start_ticks };
    let adopts = child_subreaper().is_ok_and(|reaper| reaper.is_some());
    Ok(Child { process, pid, handle, adopts, _parent: parent })
}

fn spawn(program: &Program) -> io::Result<Process> {
    let mut command = Command::new(&program.path);
    command.args(&program.args).envs(program.env.iter().map(|(key, value)| (key, value)));
    command.process_group(0);
    if io::stdin().is_terminal() {
        // The child is not in the terminal's foreground process group, so reading from the terminal would suspend it.
        command.stdin(Stdio::null());
    }
    let supervisor = getpid();
    let die_with_supervisor = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The supervisor may have ended before the signal was set.
        match getppid() == Some(supervisor) {
            true => Ok(()),
            false => Err(io::Error::other("the supervisor has ended")),
        }
    };
    // SAFETY: between fork and exec, the closure makes two system calls. It allocates memory only if the supervisor
    // has ended, and then no other thread can hold the allocator's lock for long.
    unsafe { command.pre_exec(die_with_supervisor) };
    command.spawn()
}

impl Child {
    /// A handle that identifies the child among all processes of this boot.
    pub fn handle(&self) -> v1::Process {
        self.handle
    }

    /// Waits until the child has ended. Cancel-safe.
    pub async fn ended(&mut self) -> io::Result<ExitStatus> {
        let orphans = reap_orphans(self.handle.pid);
        tokio::select! {
            status = self.process.wait() => status,
            error = orphans, if self.adopts => Err(error),
        }
    }

    /// Sends a signal to the child, unless it has ended. A termination signal is followed by SIGCONT, because a
    /// suspended process would not handle it.
    pub fn signal(&self, signal: Signal) {
        if self.process.id().is_some() {
            let _ = kill_process(self.pid, signal); // it may be ending
            if ENDING.contains(&signal) {
                let _ = kill_process(self.pid, Signal::CONT);
            }
        }
    }

    /// Sends a signal once to each remaining process of the program.
    ///
    /// The kernel does not reuse the number of a process group while the group has members. If the group is empty, a
    /// new group could only have the number if the pid was reused in the short time since the child was reaped.
    pub async fn signal_all(&self, signal: Signal) {
        let elsewhere = self.left().await.unwrap_or_default();
        let elsewhere = elsewhere.into_iter().filter(|process| process.group != self.handle.pid);
        for signal in [signal, Signal::CONT] {
            let _ = kill_process_group(self.pid, signal); // nothing may be left
            elsewhere.clone().for_each(|process| drop(send(&process, signal))); // it may have ended
        }
    }

    /// Whether any process of the program has not ended. Zombies do not count, because their parent may never reap
    /// them.
    pub async fn has_left(&self) -> bool {
        self.left().await.map_or(true, |left| !left.is_empty())
    }

    /// Whether a process is the program or was started by it.
    pub fn has_started(&self, pid: u32, all: &Processes) -> bool {
        all.belongs(pid, &v1::liveness::Handle::Process(self.handle))
            || self.is_below_here(pid, all)
    }

    /// Whether a process descends from this one, if orphans are adopted.
    fn is_below_here(&self, pid: u32, all: &Processes) -> bool {
        self.adopts && all.is_below(pid, std::process::id())
    }

    /// The remaining processes of the program: its process group and, if orphans are adopted, all descendants.
    async fn left(&self) -> io::Result<Vec<Seen>> {
        let all = scan().await?;
        let is_left =
            |p: &&Seen| !p.dead && (p.group == self.handle.pid || self.is_below_here(p.pid, &all));
        Ok(all.iter().filter(is_left).cloned().collect())
    }

    /// Whether the child has ended and has been reaped.
    pub fn has_ended(&self) -> bool {
        self.process.id().is_none()
    }
}

/// Scans all processes, which takes long on a large host.
async fn scan() -> io::Result<Processes> {
    let scan = || processes::processes(&[]).map_err(io::Error::other);
    spawn_blocking(scan).await.map_err(io::Error::other)?
}

/// Sends a signal to a process of an earlier scan. Returns an error if the pid has been reused since, as far as the
/// kernel allows to detect that.
fn send(process: &Seen, signal: Signal) -> io::Result<()> {
    let pid = i32::try_from(process.pid).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or(io::ErrorKind::NotFound)?;
    let open = pidfd_open(pid, PidfdFlags::empty());
    match processes::start_ticks(process.pid).map_err(io::Error::other)? == process.start_ticks {
        true => match open {
            Ok(open) => Ok(pidfd_send_signal(&open, signal)?),
            // pidfds need Linux 5.3 and may be forbidden by a seccomp filter.
            Err(_) => Ok(kill_process(pid, signal)?),
        },
        false => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Reaps adopted processes that have ended, except `program`. Returns only if the signals of ended children cannot be
/// received.
async fn reap_orphans(program: u32) -> io::Error {
    let mut child_signals = match signal(SignalKind::child()) {
        Ok(child_signals) => child_signals,
        Err(error) => return error,
    };
    let me = std::process::id();
    loop {
        child_signals.recv().await;
        let all = scan().await.unwrap_or_default();
        for orphan in all.iter().filter(|p| p.dead && p.parent == me && p.pid != program) {
            let pid = i32::try_from(orphan.pid).ok().and_then(Pid::from_raw);
            let _ = waitpid(pid, WaitOptions::NOHANG); // the status is not needed
        }
        sleep(REAP_PAUSE).await;
    }
}

/// The exit code that a shell reports: 128 plus the signal's number if a signal ended the process.
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Program {
        let args = ["-c", script].map(OsString::from).to_vec();
        Program { path: "/bin/sh".into(), args, env: vec![("GREETING".into(), "7".into())] }
    }

    #[tokio::test]
    async fn exit_codes_match_those_of_a_shell() {
        for (script, code) in [("exit $GREETING", 7), ("kill -TERM $$", 143), ("true", 0)] {
            let mut child = start(shell(script)).await.unwrap();
            assert_eq!(exit_code(child.ended().await.unwrap()), code, "{script}");
        }
        let missing = Program { path: "/no/such/program".into(), args: vec![], env: vec![] };
        assert_eq!(start(missing).await.err().unwrap().kind(), io::ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn signals_reach_the_child_and_its_remaining_processes_are_found() {
        let mut child = start(shell("sleep 1000 & wait")).await.unwrap();
        let (handle, group) = (child.handle(), child.handle().pid);
        let of_its_group =
            || processes::processes(&[]).unwrap().iter().filter(|p| p.group == group).count();
        while of_its_group() < 2 {
            tokio::task::yield_now().await;
        }
        child.signal(Signal::TERM);
        assert_eq!(exit_code(child.ended().await.unwrap()), 143);
        child.signal(Signal::TERM); // it is gone
        assert!(child.has_left().await, "its child is left");
        child.signal_all(Signal::KILL).await;
        while processes::processes(&[&handle]).unwrap().is_alive(&handle) {
            tokio::task::yield_now().await;
        }
    }

    /// The child must survive the blocking thread that calls `start`.
    #[tokio::test]
    async fn child_is_killed_when_its_parent_thread_ends() {
        let child = tokio::task::spawn_blocking(|| {
            Handle::current().block_on(start(shell("exec sleep 1000")))
        });
        let mut child = child.await.unwrap().unwrap();
        let handle = child.handle();
        assert!(processes::processes(&[&handle]).unwrap().is_alive(&handle));
        child._parent = mpsc::channel().0;
        assert_eq!(exit_code(child.ended().await.unwrap()), 137);
    }
}
