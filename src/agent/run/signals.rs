//! Signals that `run` receives and forwards to its program.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use futures::FutureExt as _;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

use crate::host::child::ENDING;

/// The signals that `run` forwards. None of them ends `run` itself. Signals that were ignored when `run` started, as
/// by `nohup`, stay ignored by `run` and by the program.
const FORWARDED: [Signal; 9] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
    // Ctrl-Z in a terminal suspends the program; it keeps its allocation.
    Signal::TSTP,
    Signal::CONT,
];

pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    #[cfg(test)]
    pub fn none() -> Self {
        Signals(Vec::new())
    }

    /// Starts to receive the signals that are not ignored.
    pub fn listen() -> io::Result<Self> {
        let status = procfs::process::Process::myself().and_then(|process| process.status());
        let ignored = status.map_err(io::Error::other)?.sigign;
        let is_not_ignored = |kind: &Signal| ignored & (1 << (kind.as_raw() - 1)) == 0;
        let listen = |kind: Signal| Ok((kind, signal(SignalKind::from_raw(kind.as_raw()))?));
        let signals = FORWARDED.into_iter().filter(is_not_ignored).map(listen);
        signals.collect::<io::Result<_>>().map(Signals)
    }

    /// Returns the next signal. Cancel-safe.
    pub async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (kind, stream) in &mut self.0 {
                if let Poll::Ready(Some(())) = stream.poll_recv(context) {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Discards the signals that have arrived so far.
    pub fn discard_pending(&mut self) {
        while self.next().now_or_never().is_some() {}
    }

    /// Returns the next signal that requests termination, and discards the others.
    pub async fn next_termination(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if requests_termination(signal) {
                return signal;
            }
        }
    }
}

/// Whether a signal requests termination. The program may ignore it, but `run` does not start a program again after
/// such a signal.
pub fn requests_termination(signal: Signal) -> bool {
    ENDING.contains(&signal)
}
