//! Identifies the processes of `portwarden run`. A pid and a start time are valid only on one boot
//! and in one PID namespace.

use std::io;

use portwarden_proto::v1;

use crate::identity::boot_id;
use crate::processes::{pid_namespace, start_ticks};

pub fn own_process() -> io::Result<v1::Process> {
    let pid = std::process::id();
    Ok(v1::Process { pid, start_ticks: start_ticks(pid)? })
}

/// This process, as a runner without a container.
pub fn own_runner() -> io::Result<v1::Runner> {
    Ok(v1::Runner {
        process: Some(own_process()?),
        boot_id: boot_id()?,
        pid_namespace: pid_namespace()?,
        has_container: false,
    })
}

/// The process of a runner, if it was started on this boot and in this PID namespace.
pub fn local_process(runner: &v1::Runner) -> io::Result<Option<v1::Process>> {
    let is_local = runner.boot_id == boot_id()? && runner.pid_namespace == pid_namespace()?;
    Ok(if is_local { runner.process } else { None })
}
