//! Helpers for the server processes.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::thread;

use anyhow::Context as _;
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};

/// Makes the kernel send `signal` to the server when this process ends, however it ends. Returns
/// the command.
///
/// # Panics
///
/// Panics on a thread other than the main one, because the kernel would stop the server when that
/// thread ends.
pub fn end_with_parent(command: &mut Command, signal: Signal) -> &mut Command {
    assert_eq!(thread::current().name(), Some("main"));
    let parent = getpid();
    let stop_with_parent = move || {
        // A shell lets its background jobs ignore some signals. The server would inherit that until
        // it installs its own handler.
        // SAFETY: this is a single system call. For SIGKILL it has no effect.
        unsafe { libc::signal(signal.as_raw(), libc::SIG_DFL) };
        set_parent_process_death_signal(Some(signal))?;
        // The parent may have ended before the signal was set.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: between fork and exec, the closure makes three system calls and allocates no memory.
    unsafe { command.pre_exec(stop_with_parent) };
    // The servers do not receive signals from the terminal; this process stops them in order.
    command.process_group(0)
}

/// The processor time that a process has used so far.
pub fn processor_seconds(pid: u32) -> anyhow::Result<f64> {
    let stat = procfs::process::Process::new(pid as i32)?.stat()?;
    Ok((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
}

/// Finds ports on which no process listens at the moment.
pub fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let listeners: Vec<_> =
        (0..count).map(|_| std::net::TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Runs a program and returns its output on stdout, trimmed.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let run = command.stdin(Stdio::null()).output();
    let run = run.with_context(|| format!("cannot start {command:?}"))?;
    let stderr = String::from_utf8_lossy(&run.stderr);
    anyhow::ensure!(run.status.success(), "{command:?} failed, {}: {stderr}", run.status);
    Ok(String::from_utf8_lossy(&run.stdout).trim().to_string())
}
