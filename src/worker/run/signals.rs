//! Receives the signals that `run` handles, each with its sender.
//!
//! A terminal signals a whole process group, so the program already has such a signal. Tokio does
//! not report the sender of a signal. The handler here sends it through a socket pair.

use std::io;
use std::mem::MaybeUninit;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use rustix::process::Signal;
use signal_hook_registry::register_sigaction;

/// Signals that request the termination of a program.
pub const TERMINATING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// Signals that request the suspension of a job. SIGTTOU keeps its default action: with a handler,
/// the kernel would restart a write to the terminal forever.
pub const SUSPENDING: [Signal; 2] = [Signal::TSTP, Signal::TTIN];
const OTHERS: [Signal; 5] =
    [Signal::CONT, Signal::USR1, Signal::USR2, Signal::ALARM, Signal::WINCH];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    pub signal: Signal,
    pub sender: Sender,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// The terminal has sent the signal to the whole process group.
    Terminal,
    /// The pid is 0 for the kernel, and for a process in an outer PID namespace.
    Process(u32),
}

pub struct Signals {
    queue: tokio::net::UnixDatagram,
    termination: Option<Received>,
}

impl Signals {
    /// Starts to receive signals. A signal that is ignored, as under `nohup`, stays ignored, also
    /// by the program.
    pub fn listen() -> io::Result<Self> {
        let status = procfs::process::Process::myself().and_then(|process| process.status());
        let ignored = status.map_err(io::Error::other)?.sigign;
        let (queue, sender) = UnixDatagram::pair()?;
        queue.set_nonblocking(true)?;
        sender.set_nonblocking(true)?;
        let sender = Arc::new(sender);
        for signal in handled().filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0) {
            let sender = sender.clone();
            // A full queue drops the signal, as the kernel drops one that is already pending.
            let enqueue = move |info: &libc::siginfo_t| drop(sender.send(&encode(info)));
            // SAFETY: the handler only calls `send`, which is async-signal-safe. It neither
            // allocates nor panics.
            unsafe { register_sigaction(signal.as_raw(), enqueue) }?;
        }
        Ok(Signals { queue: tokio::net::UnixDatagram::from_std(queue)?, termination: None })
    }

    /// Returns a signal that has already arrived, even if the runtime has not noticed it yet.
    pub fn try_next(&mut self) -> Option<Received> {
        let mut message = [0; 6];
        rustix::io::read(&self.queue, &mut message).ok()?;
        self.record(message)
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) -> Received {
        let mut message = [0; 6];
        let read = self.queue.recv(&mut message).await;
        match read.ok().and_then(|_| self.record(message)) {
            Some(received) => received,
            // The runtime is shutting down.
            None => std::future::pending().await,
        }
    }

    fn record(&mut self, message: [u8; 6]) -> Option<Received> {
        let received = decode(message)?;
        if TERMINATING.contains(&received.signal) {
            self.termination = Some(received);
        }
        Some(received)
    }

    /// Waits for a signal that requests termination, while no program runs. Ctrl-Z suspends this
    /// process meanwhile.
    pub async fn next_termination(&mut self) -> Signal {
        loop {
            let Received { signal, .. } = self.next().await;
            if TERMINATING.contains(&signal) {
                return signal;
            }
            if SUSPENDING.contains(&signal) {
                raise_with_default_action(signal);
            }
        }
    }

    /// Discards the signals that have arrived, and returns the last request for termination since
    /// the start.
    pub fn last_termination(&mut self) -> Option<Received> {
        while self.try_next().is_some() {}
        self.termination
    }
}

fn handled() -> impl Iterator<Item = Signal> {
    TERMINATING.into_iter().chain(SUSPENDING).chain(OTHERS)
}

fn encode(info: &libc::siginfo_t) -> [u8; 6] {
    // SIGHUP from the kernel does not count as coming from the terminal: after a hangup, only the
    // leader of the session gets it, so it must be forwarded.
    let from_terminal =
        info.si_code == libc::SI_KERNEL && !matches!(info.si_signo, libc::SIGHUP | libc::SIGALRM);
    // SAFETY: the kernel initializes the whole structure. The field is 0 if no process has sent the
    // signal.
    let [a, b, c, d] = unsafe { info.si_pid() }.to_ne_bytes();
    [info.si_signo as u8, from_terminal.into(), a, b, c, d]
}

fn decode([number, from_terminal, pid @ ..]: [u8; 6]) -> Option<Received> {
    let signal = handled().find(|signal| signal.as_raw() == i32::from(number))?;
    let sender = match from_terminal {
        0 => Sender::Process(u32::from_ne_bytes(pid)),
        _ => Sender::Terminal,
    };
    Some(Received { signal, sender })
}

/// Ends or stops this process, so that its parent sees `signal` as the cause. Returns when the
/// process continues.
pub fn raise_with_default_action(signal: Signal) {
    let number = signal.as_raw();
    // SAFETY: a zeroed `sigaction` is the default action. The previous action is restored only if
    // it was read.
    unsafe {
        let mut previous = MaybeUninit::uninit();
        let replaced = libc::sigaction(number, &std::mem::zeroed(), previous.as_mut_ptr()) == 0;
        libc::raise(number);
        if replaced {
            libc::sigaction(number, previous.as_ptr(), std::ptr::null_mut());
        }
    }
}
