//! A job: the cgroup of a program under `run`, and the conditions under which the agent kills it
//! (decision 33).

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use portwarden_proto::v1;
use procfs::process::Process;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::cgroup::{self, Cgroup};
use crate::error::{cannot, if_exists};
use crate::policy::{AllocationKey, Cgroups};
use crate::protocol::JobSettings;
use crate::store;

const FILE_PREFIX: &str = "job-";
/// The agent leaves `run` this much time beyond its own stop timeout.
const KILL_DELAY: Duration = Duration::from_secs(2);
/// The grace of a job whose GPUs were freed while it runs, as by `release --now`. They may have a
/// new holder already.
const FREED_GPUS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub struct Job {
    pub key: AllocationKey,
    pub uid: u32,
    pub cgroups: Cgroups,
    dir: PathBuf,
    run_pid: i32,
    /// A pidfd of `run`. `None` if it had ended before the agent started.
    #[serde(skip)]
    run: Option<OwnedFd>,
    stop_within: Duration,
    /// The deadline on the monotonic clock of the machine, which continues through a restart of the
    /// agent.
    kill_at: Option<Duration>,
    /// The owner of the allocation, until its grace limits a deadline that follows from
    /// `stop_within`.
    pub needs_grace_of: Option<String>,
    /// Whether `run` has asked for the check before its release.
    #[serde(skip)]
    pub is_finished: bool,
}

impl Job {
    /// Moves the caller of a request into a new cgroup below its current one. The parent of the
    /// caller is its `run`.
    pub fn create(key: AllocationKey, pid: i32, uid: u32, asked: JobSettings) -> io::Result<Job> {
        let gone = || io::Error::other("the process has ended, or has another user or namespace");
        // The caller may have ended since it connected, and another process may have its pid. That
        // can be a daemon of root, which takes the caller's effective user id for a moment.
        let caller = open_process(pid)?.ok_or_else(gone)?;
        let status =
            Process::new(pid).and_then(|process| process.status()).map_err(io::Error::other)?;
        if status.ruid != uid || status.euid != uid {
            return Err(gone());
        }
        let run = open_process(status.ppid)?.ok_or_else(gone)?;

        let dir = cgroup::dir_of(pid).map_err(cannot("use the cgroup of `run`"))?;
        let dir = dir.join(format!("portwarden-{pid}-{}", now().as_micros()));
        let cgroup = Cgroup::create(&dir)?;
        let check = || if has_exited(&caller)? { Err(gone()) } else { Ok(()) };
        let moved = check().and_then(|()| cgroup.add(pid)).and_then(|()| check());
        moved.inspect_err(|_| cgroup::remove(&dir)).map_err(cannot("enter a new cgroup"))?;

        let container = asked.has_container.then(Vec::new);
        Ok(Job {
            key,
            uid,
            cgroups: Cgroups { job: cgroup.id, container, ..Cgroups::default() },
            dir,
            run_pid: status.ppid,
            run: Some(run),
            stop_within: asked.stop_within.saturating_add(KILL_DELAY),
            kill_at: None,
            needs_grace_of: None,
            is_finished: false,
        })
    }

    /// Loads the jobs of an earlier agent process. If another process has the pid of a `run` by
    /// now, its job counts as supervised, which kills nothing.
    pub fn load_all() -> io::Result<Vec<Job>> {
        let mut jobs = Vec::new();
        for name in store::names()?.iter().filter(|name| name.starts_with(FILE_PREFIX)) {
            if let Some(job) = store::load::<Job>(name)? {
                jobs.push(Job { run: open_process(job.run_pid)?, ..job });
            }
        }
        Ok(jobs)
    }

    pub fn save(&self) -> io::Result<()> {
        store::save(&format!("{FILE_PREFIX}{}", self.cgroups.job), self)
    }

    pub fn delete(&self) -> io::Result<()> {
        store::delete(&format!("{FILE_PREFIX}{}", self.cgroups.job))
    }

    /// Sets the deadline if the allocation was asked to end, or is freed. No later change extends a
    /// deadline.
    pub fn follow(&mut self, held: &v1::Allocation, is_freed: bool) -> io::Result<()> {
        let within = match held.request_to_end() {
            _ if is_freed && !held.gpus.is_empty() => self.stop_within.min(FREED_GPUS_TIMEOUT),
            Some(stop) if stop.grace_ms > 0 => Duration::from_millis(stop.grace_ms),
            None if !is_freed => return Ok(()),
            _ => {
                self.needs_grace_of = Some(held.owner.clone());
                self.stop_within
            }
        };
        self.kill_within(within)
    }

    pub fn apply_grace(&mut self, grace_of: impl Fn(&str) -> Duration) -> io::Result<()> {
        let Some(owner) = self.needs_grace_of.take() else { return Ok(()) };
        self.kill_within(grace_of(&owner) + KILL_DELAY)
    }

    fn kill_within(&mut self, within: Duration) -> io::Result<()> {
        let deadline = now().saturating_add(within);
        self.kill_at = Some(self.kill_at.map_or(deadline, |earlier| earlier.min(deadline)));
        self.save()
    }

    /// Kills the job if it is due, and sets [`Cgroups::has_ended`] once it is empty.
    pub fn kill_if_due(&mut self) -> io::Result<()> {
        let why = if self.run.as_ref().map_or(Ok(true), has_exited)? {
            "its `run` has ended"
        } else if self.kill_at.is_some_and(|deadline| now() >= deadline) {
            "the deadline of its stop has passed"
        } else {
            return Ok(());
        };
        let Some(cgroup) = self.remove_if_empty()? else {
            self.cgroups.has_ended = true;
            self.run = None;
            return Ok(());
        };
        // A process that waits for a device can take minutes to die, and one log line is enough.
        if !std::mem::replace(&mut self.cgroups.was_killed, true) {
            warn!(name = self.key.name, why, "killing the processes of a job");
        }
        cgroup.kill()
    }

    /// Returns the cgroup if it has a process.
    pub fn remove_if_empty(&self) -> io::Result<Option<Cgroup>> {
        let Some(cgroup) = Cgroup::open(&self.dir, self.cgroups.job)? else { return Ok(None) };
        if cgroup.is_populated()? {
            return Ok(Some(cgroup));
        }
        cgroup::remove(&self.dir);
        Ok(None)
    }
}

/// Returns `None` if no process has the pid. The kernel returns `EINVAL` if a thread has it.
fn open_process(pid: i32) -> io::Result<Option<OwnedFd>> {
    match Pid::from_raw(pid).map(|pid| pidfd_open(pid, PidfdFlags::empty())) {
        None | Some(Err(rustix::io::Errno::INVAL)) => Ok(None),
        Some(opened) => if_exists(opened),
    }
}

fn has_exited(process: &OwnedFd) -> io::Result<bool> {
    Ok(poll(&mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO)? > 0)
}

fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("the monotonic clock is not negative")
}
