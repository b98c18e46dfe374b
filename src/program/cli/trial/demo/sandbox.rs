//! Keeps the processes of the demo apart from the rest of the machine, and ends them with the demo.
//!
//! - They have a temporary directory, and none of the user's settings.
//! - They use a block of ports that no other demo uses. A demo locks its block by listening on the
//!   first port.
//! - Dropping a [`Process`] kills it. If the demo itself is killed, the kernel kills them all, and
//!   only the directory remains.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context as _, anyhow};
use itertools::Itertools as _;
use portwarden_probes::probe::{Probe, probe_each};
use rustix::io::Errno;
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use tempfile::TempDir;
use tokio::time::sleep;

/// These ports are below the default range of a worker, and below those that Linux uses for
/// outgoing connections.
const PORTS: Range<u16> = 10_000..20_000;
const BLOCK_PORTS: u16 = 80;
/// The parts of a block, as offsets from its lock.
const NODE_PORTS: Range<u16> = 1..10;
const WORKER_PORTS: Range<u16> = 10..50;
const NAIVE_PORTS: Range<u16> = 50..BLOCK_PORTS;
/// The only variables that the processes inherit.
const INHERITED: [&str; 2] = ["LD_LIBRARY_PATH", portwarden_planted::CHOSEN];
/// The number of worker threads of each node; the other processes always have one. By default, a
/// node on two cores also has one. Beside 30 busy threads, that thread gets about 6 % of a core,
/// but an idle node of an unoptimised build needs up to 9 %. More threads get a larger share.
const NODE_THREADS: &str = "4";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An error shows this many of the last lines of a log.
const LOG_LINES: usize = 10;

pub struct Sandbox {
    pub program: PathBuf,
    pub node_ports: Range<u16>,
    /// The ports that the cluster manages.
    pub worker_ports: Range<u16>,
    /// The ports of the schedulers without portwarden.
    pub naive_ports: Range<u16>,
    dir: TempDir,
    _lock: TcpListener,
}

impl Sandbox {
    pub fn create() -> anyhow::Result<Sandbox> {
        let (first, lock) = PORTS.step_by(BLOCK_PORTS.into()).find_map(lock_block).context(
            format!("cannot bind {BLOCK_PORTS} contiguous ports of 127.0.0.1 within {PORTS:?}"),
        )?;
        let part = |offsets: Range<u16>| first + offsets.start..first + offsets.end;

        let dir = TempDir::with_prefix("demo-of-portwarden-");
        Ok(Sandbox {
            program: env::current_exe().context("cannot find the file of this program")?,
            node_ports: part(NODE_PORTS),
            worker_ports: part(WORKER_PORTS),
            naive_ports: part(NAIVE_PORTS),
            dir: dir.context("cannot create a temporary directory; set TMPDIR")?,
            _lock: lock,
        })
    }

    /// Starts this program in the temporary directory. Call it only on the main thread, because the
    /// kernel kills the process when the calling thread ends.
    pub fn start(
        &self,
        name: &str,
        args: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> anyhow::Result<Process> {
        let dir = self.dir.path();
        let log = dir.join(format!("{name}.log"));

        let mut command = Command::new(&self.program);
        command.args(args).current_dir(dir).env_clear();
        command.envs(INHERITED.iter().filter_map(|key| Some((key, env::var_os(key)?))));
        command.envs(["HOME", "TMPDIR", "XDG_CACHE_HOME"].map(|key| (key, dir)));
        command.env("PORTWARDEN_CLIENT_CONFIG", "/dev/null");
        command.env("TOKIO_WORKER_THREADS", NODE_THREADS);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);

        // A new process group keeps Ctrl-C from reaching the process. A new session would do that
        // too, but Linux can give each session a fixed share of processor time (autogroups, see
        // sched(7)). A node would then gain nothing from `NODE_THREADS`. The drawback is that the
        // whole demo has only one such share when other sessions are busy.
        command.process_group(0);

        let demo = getpid();
        let tie_to_demo = move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // The demo may have been killed before that call.
            if getppid() == Some(demo) { Ok(()) } else { Err(Errno::SRCH.into()) }
        };
        // SAFETY: between fork and exec, the closure only makes system calls.
        unsafe { command.pre_exec(tie_to_demo) };

        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(Process { name: name.into(), child: child.into(), log })
    }
}

/// Adds a tag of this demo to the name of an allocation. An agent recognises a holder's processes
/// by the name and the token in their environment, and must not find those of another cluster.
pub fn unique_name(stem: &str) -> String {
    format!("{stem}-{:x}", std::process::id())
}

/// Locks the block that begins at this port, if all of its ports are free.
fn lock_block(first: u16) -> Option<(u16, TcpListener)> {
    let lock = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?;
    let others = (first + 1..first + BLOCK_PORTS).collect_vec();
    let is_taken = |(_, probe)| matches!(probe, Probe::InUse(_) | Probe::Closing { .. });
    let is_free = !probe_each(&others).any(is_taken);
    is_free.then_some((first, lock))
}

/// A child process of the demo.
pub struct Process {
    pub name: String,
    child: RefCell<Child>,
    log: PathBuf,
}

impl Process {
    /// Returns `None` while the process runs.
    pub fn exit_status(&self) -> io::Result<Option<ExitStatus>> {
        self.child.borrow_mut().try_wait()
    }

    /// Returns an error if the process has ended.
    pub fn check_running(&self) -> anyhow::Result<()> {
        self.exit_status()?.map_or(Ok(()), |status| Err(self.unexpected_end(status)))
    }

    /// Describes the end of the process, with the last lines of its log.
    pub fn unexpected_end(&self, status: ExitStatus) -> anyhow::Error {
        let log = fs::read_to_string(&self.log).unwrap_or_else(|error| error.to_string());
        let last_lines = log.lines().tail(LOG_LINES).join("\n");
        anyhow!("{} has ended unexpectedly ({status}):\n{last_lines}", self.name)
    }

    /// Sends SIGKILL, and waits until the process has ended. For a `run`, it also waits for the
    /// server, which the kernel then kills.
    pub fn kill(&self) -> io::Result<()> {
        let mut child = self.child.borrow_mut();
        child.kill()?;
        child.wait()?;

        // The server shares this pipe with its `run`, so the pipe ends when both have ended.
        if let Some(mut stdout) = child.stdout.take() {
            io::copy(&mut stdout, &mut io::sink())?;
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // After an error, the kernel still kills the process at the end of the demo.
        let _ = self.kill();
    }
}

/// Repeats a check until it returns a value or an error.
pub async fn wait_for<T>(
    mut check: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    loop {
        if let Some(value) = check().await? {
            return Ok(value);
        }
        sleep(POLL_INTERVAL).await;
    }
}
