//! A reference to a process that stays valid if another process gets its pid.

use std::io;
use std::os::fd::OwnedFd;

use itertools::Itertools as _;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::absence::{GONE, absent_if};
use crate::processes::blind_spot;

/// The fields describe another process only if this one has ended, and then a signal has no effect.
pub struct PinnedProcess {
    pub pid: u32,
    /// `None` if its user ids differ, as those of `sudo` do.
    pub user: Option<u32>,
    pub name: String,
    pidfd: OwnedFd,
}

impl PinnedProcess {
    /// Takes a pid of the host's PID namespace, such as one from a GPU driver. Returns `None` if
    /// the process has ended.
    pub fn open(pid: u32) -> io::Result<Option<PinnedProcess>> {
        if let Some(why) = blind_spot() {
            return Err(io::Error::other(why));
        }
        let raw = i32::try_from(pid).map_err(io::Error::other)?;
        let pidfd = match Pid::from_raw(raw).map(|pid| pidfd_open(pid, PidfdFlags::empty())) {
            None | Some(Err(Errno::SRCH)) => return Ok(None),
            Some(opened) => opened?,
        };
        let Some(status) = absent_if(&[GONE], std::fs::read(format!("/proc/{pid}/status")))? else {
            return Ok(None);
        };
        // A process can choose a name that is no UTF-8.
        let status = String::from_utf8_lossy(&status);
        let field =
            |key| status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        let user =
            field("Uid:").split_whitespace().all_equal_value().ok().and_then(|id| id.parse().ok());
        Ok(Some(PinnedProcess { pid, user, name: field("Name:\t").into(), pidfd }))
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Err(Errno::SRCH) => Ok(()),
            sent => Ok(sent?),
        }
    }
}
