//! A standard error that never blocks its writers.
//!
//! A write to a full pipe waits for the reader, and would stall the timers of a node. So after
//! [`start_queue`], writes to [`Stderr`] go into a bounded queue, which a thread empties. If the
//! queue is full, it drops its oldest lines, because the newest ones explain an exit.
//!
//! `tracing-appender` drops the newest lines instead, and only the owner of its guard can flush
//! it. Here, any thread that ends the process can call [`flush`].

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tracing::warn;

use crate::secret::redact;

/// The size of the queue, which is enough for about 20 000 lines.
const QUEUE_MAX_BYTES: usize = 4 << 20;
/// How long an exit waits for the reader: first for all lines, and then for the last ones.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of these last lines, which is enough for a backtrace.
const LAST_LINES_MAX_BYTES: usize = 16 << 10;

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// The standard error of this process. The queue keeps or drops each write as a whole. Access
/// tokens in a write are redacted.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        let text = redact(&text);
        match QUEUE.get() {
            Some(queue) => queue.push(text.as_bytes().into()),
            None => io::stderr().write_all(text.as_bytes())?,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the queue and its thread. Only the first call has an effect.
#[expect(clippy::disallowed_types, reason = "the thread must outlive the runtime")]
pub fn start_queue() -> io::Result<()> {
    if QUEUE.set(Queue::default()).is_err() {
        return Ok(());
    }
    let write_lines = || loop {
        QUEUE.wait().write_next(&mut io::stderr());
    };
    std::thread::Builder::new().name("stderr".into()).spawn(write_lines).map(drop)
}

/// Waits until the queued lines are written, for at most 2 s. Call it before the process exits.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.wait_until_empty();
        queue.state.lock().shorten_to(LAST_LINES_MAX_BYTES);
        queue.wait_until_empty();
    }
}

/// The number of lines that the queue has dropped since its start.
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.state.lock().dropped)
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// A line is in the queue, or is being written.
    is_busy: bool,
    dropped: u64,
    /// The part of `dropped` that the log has mentioned.
    reported: u64,
}

impl State {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let line = self.lines.pop_front()?;
        self.bytes -= line.len();
        Some(line)
    }

    /// Drops the oldest lines, but never the newest one.
    fn shorten_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes && self.lines.len() > 1 {
            self.pop();
            self.dropped += 1;
        }
    }
}

impl Queue {
    fn push(&self, line: Vec<u8>) {
        let mut state = self.state.lock();
        state.bytes += line.len();
        state.lines.push_back(line);
        state.shorten_to(QUEUE_MAX_BYTES);
        state.is_busy = true;
        self.filled.notify_one();
    }

    fn wait_until_empty(&self) {
        self.emptied.wait_while_for(&mut self.state.lock(), |state| state.is_busy, FLUSH_TIMEOUT);
    }

    /// Waits for a line, and writes it.
    fn write_next(&self, out: &mut impl Write) {
        let mut state = self.state.lock();
        self.filled.wait_while(&mut state, |state| state.lines.is_empty());
        let line = state.pop().unwrap_or_default();
        drop(state);

        // A closed standard error must not end the process.
        let _ = out.write_all(&line);

        let mut state = self.state.lock();
        if state.lines.is_empty() && state.dropped > state.reported {
            let lines = state.dropped - state.reported;
            state.reported = state.dropped;
            // The warning goes through this queue.
            drop(state);
            warn!(lines, "dropped log lines, because stderr was read too slowly");
            state = self.state.lock();
        }
        if state.lines.is_empty() {
            state.is_busy = false;
            self.emptied.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_and_counts_its_oldest_lines() {
        let queue = Queue::default();
        for number in 1..=6 {
            queue.push(vec![number; QUEUE_MAX_BYTES / 4]);
        }

        let mut written = Vec::new();
        while queue.state.lock().is_busy {
            queue.write_next(&mut written);
        }
        written.dedup();
        assert_eq!(written, [3, 4, 5, 6]);
        assert_eq!(queue.state.lock().reported, 2);
    }
}
