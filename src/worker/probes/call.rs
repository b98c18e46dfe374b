//! Calls of a driver that may never return.

use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// A call that runs on a thread of its own. It is not repeated before that thread has ended, so a
/// call that hangs costs one thread.
pub struct Call<T>(Option<(Instant, Receiver<T>)>);

/// The reason why a [`Call`] has no result.
#[derive(Debug)]
pub enum CallError {
    /// The call has been running for this long.
    Pending(Duration),
    /// Its thread has panicked, or could not start.
    Aborted,
}

impl CallError {
    /// Describes a call that was given up after `timeout`. The text stays the same while the call
    /// hangs.
    pub fn describe(&self, timeout: Duration) -> String {
        match self {
            CallError::Pending(_) => format!(
                "no response from the driver for {} s; look for its errors in `dmesg`, and reboot",
                timeout.as_secs()
            ),
            CallError::Aborted => "the thread that reads the driver has failed".into(),
        }
    }
}

impl<T> Default for Call<T> {
    fn default() -> Self {
        Call(None)
    }
}

impl<T: Send + 'static> Call<T> {
    /// Starts the call, unless the result of an earlier one has not been fetched.
    pub fn start(&mut self, call: impl FnOnce() -> T + Send + 'static) {
        if self.is_started() {
            return;
        }
        let (sender, receiver) = sync_channel(1);
        let run = move || drop(sender.send(call())); // the receiver may be gone
        // Without a thread, the sender is dropped, and the result is `Aborted`.
        let _ = thread::Builder::new().name("gpus".into()).spawn(run);
        self.0 = Some((Instant::now(), receiver));
    }

    /// Whether the call was started, and its result has not been fetched.
    pub fn is_started(&self) -> bool {
        self.0.is_some()
    }

    /// The time since the start of the call.
    pub fn age(&self) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }

    /// Fetches the result of a call that has ended, with the time of its start.
    pub fn take_result(&mut self) -> Option<(Instant, T)> {
        let (since, receiver) = self.0.take()?;
        match receiver.try_recv() {
            Ok(result) => return Some((since, result)),
            Err(TryRecvError::Empty) => self.0 = Some((since, receiver)),
            Err(TryRecvError::Disconnected) => {}
        }
        None
    }

    /// Waits for the result until `timeout` after the start of the call.
    pub fn wait(&mut self, timeout: Duration) -> Result<T, CallError> {
        let Some((since, receiver)) = &self.0 else { return Err(CallError::Aborted) };
        let result = match receiver.recv_timeout(timeout.saturating_sub(since.elapsed())) {
            Ok(result) => Ok(result),
            Err(RecvTimeoutError::Timeout) => return Err(CallError::Pending(since.elapsed())),
            Err(RecvTimeoutError::Disconnected) => Err(CallError::Aborted),
        };
        self.0 = None;
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_in_the_library_is_reported_as_a_failure() {
        let mut call = Call::default();
        let long = Duration::from_secs(60);
        call.start(|| -> u32 { panic!("a fault in the library") });
        assert!(matches!(call.wait(long), Err(CallError::Aborted)));
        call.start(|| 9);
        assert!(matches!(call.wait(long), Ok(9)));
    }
}
