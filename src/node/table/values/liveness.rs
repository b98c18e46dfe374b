//! The handles by which an agent checks whether an instance still runs.

use std::fmt;

use bincode::{BorrowDecode, Encode};

use super::invalid::{Invalid, check_text};
use crate::limits::{
    ADDRESS_MAX_BYTES, CGROUP_MAX_BYTES, CONTAINER_ID_MAX_BYTES, CONTAINER_ID_MIN_BYTES,
};

/// A handle that exists exactly as long as the instance does. The holder sends it with its
/// confirmation, and the worker's agent checks it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Liveness {
    /// The boot of the machine for which the handle is valid.
    pub boot_id: String,
    pub handle: Handle,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Handle {
    /// `start_ticks` is the time from the boot to the start of the process, in clock ticks. It
    /// distinguishes the process from a later one with the same pid.
    Process { pid: u32, start_ticks: u64 },
    /// The path of a cgroup below the root of the cgroup file system.
    Cgroup(String),
    /// A container id of 12 to 64 hexadecimal digits. They are in lower case, as in the cgroup
    /// paths that the agent compares it with.
    Container(String),
}

/// The number of characters of a long cgroup path that are displayed.
const CGROUP_SHOWN_CHARS: usize = 50;

impl fmt::Display for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.handle {
            Handle::Process { pid, .. } => write!(f, "process {pid}"),
            // The end of a path is more specific than its beginning. The text becomes part of a
            // reason, whose length is limited.
            Handle::Cgroup(path) => match path.char_indices().nth_back(CGROUP_SHOWN_CHARS - 1) {
                Some((at, _)) if at > 0 => write!(f, "cgroup …{}", &path[at..]),
                _ => write!(f, "cgroup {path}"),
            },
            Handle::Container(id) => write!(f, "container {id}"),
        }
    }
}

impl Liveness {
    /// # Errors
    ///
    /// Fails if the boot ID is empty, too long or has control characters, or if the PID, cgroup
    /// path or container ID of the handle is malformed.
    pub fn validate(&self) -> Result<(), Invalid> {
        check_text("liveness.boot_id", &self.boot_id, ADDRESS_MAX_BYTES)?;
        if self.boot_id.is_empty() {
            let limit = "not empty: a handle is valid for one boot";
            return Err(Invalid::new("liveness.boot_id", "", limit));
        }
        self.handle.validate()
    }
}

impl Handle {
    fn validate(&self) -> Result<(), Invalid> {
        match self {
            Handle::Process { pid: 0, .. } => {
                Err(Invalid::new("liveness.process.pid", 0, "1 or more"))
            }
            Handle::Process { .. } => Ok(()),
            Handle::Cgroup(path) => {
                check_text("liveness.cgroup", path, CGROUP_MAX_BYTES)?;
                if path.is_empty() || path.split('/').any(|part| part == "..") {
                    return Err(Invalid::new("liveness.cgroup", path, "a path without \"..\""));
                }
                Ok(())
            }
            Handle::Container(id) => {
                let span = CONTAINER_ID_MIN_BYTES..=CONTAINER_ID_MAX_BYTES;
                let is_digit = |c: char| matches!(c, '0'..='9' | 'a'..='f');
                if span.contains(&id.len()) && id.chars().all(is_digit) {
                    return Ok(());
                }

                let (low, high) = span.into_inner();
                let limit = format!("{low} to {high} hexadecimal digits in lower case");
                Err(Invalid::new("liveness.container", id, limit))
            }
        }
    }
}
