//! Keeps processes stopped although they receive SIGCONT.
//!
//! A shell resumes a job by sending SIGCONT to its process group, so `run` and its program continue
//! at the same time. A thread that is stopped by `ptrace` does not continue, and the kernel
//! releases it when the tracing thread ends.

#![expect(clippy::disallowed_types, reason = "the kernel ties a tracer to its thread")]

use std::ptr::null_mut;
use std::sync::mpsc;
use std::{io, thread};

use procfs::process::Process;

/// The processes continue when this value is dropped, or when this process ends.
pub struct Frozen {
    _tracer: mpsc::Sender<()>,
}

/// Freezes descendants of this process. It skips those that it may not trace, such as setuid
/// programs.
pub fn freeze(pids: impl Iterator<Item = u32>) -> io::Result<Frozen> {
    let processes = pids.filter_map(|pid| Process::new(i32::try_from(pid).ok()?).ok());
    let tasks = processes.filter_map(|process| process.tasks().ok()).flatten().flatten();
    let threads: Vec<_> = tasks.map(|task| task.tid).collect();
    let (tracer, dropped) = mpsc::channel();
    let (seizing, seized) = mpsc::channel::<()>();
    thread::Builder::new().name("tracer".into()).spawn(move || {
        for thread in threads {
            for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
                // SAFETY: these requests access no memory.
                unsafe { libc::ptrace(request, thread, null_mut::<u8>(), null_mut::<u8>()) };
            }
        }
        drop(seizing);
        let _ = dropped.recv(); // it returns when the sender is dropped
    })?;
    let _ = seized.recv(); // the same
    Ok(Frozen { _tracer: tracer })
}
