//! Runs blocking or long work on separate threads, so that the async runtime stays responsive.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};

static INLINE: AtomicBool = AtomicBool::new(false);

/// From now on, all work in this process runs on the runtime's own thread. Simulations need this,
/// because the timing of threads is not repeatable.
pub fn disable_blocking_threads() {
    INLINE.store(true, Ordering::Relaxed);
}

/// Whether [`disable_blocking_threads`] was called.
pub fn blocking_threads_disabled() -> bool {
    INLINE.load(Ordering::Relaxed)
}

/// Runs `work` on a thread for blocking work. It continues if the returned value is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    let (sender, result) = oneshot::channel();
    // The caller may have dropped the task.
    let work = Box::new(move || drop(sender.send(work())));
    BlockingTask { ended: spawn_boxed(work), result }
}

/// Starts boxed work. All work has the same type here, so the compiler generates the code of the
/// runtime only once.
fn spawn_boxed(work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
    if blocking_threads_disabled() {
        tokio::spawn(async move { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// Work on a thread for blocking work. Waiting for it returns its result, or an error if it
/// panicked or the runtime ends.
pub struct BlockingTask<T> {
    ended: JoinHandle<()>,
    result: oneshot::Receiver<T>,
}

impl<T> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        ready!(Pin::new(&mut self.ended).poll(context))?;
        let result = self.result.try_recv();
        Poll::Ready(Ok(result.unwrap_or_else(|_| unreachable!("the work sends its result first"))))
    }
}

/// Frees a value on a separate thread when it is dropped. An old copy of the table needs this: it
/// is the only owner of all data that has changed since, so it takes long to free.
pub struct BackgroundDrop<T: Send + 'static>(Option<T>);

impl<T: Send> From<T> for BackgroundDrop<T> {
    fn from(value: T) -> Self {
        BackgroundDrop(Some(value))
    }
}

impl<T: Send> Deref for BackgroundDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap_or_else(|| unreachable!("the value is present until the drop"))
    }
}

impl<T: Send> Drop for BackgroundDrop<T> {
    fn drop(&mut self) {
        let value = self.0.take();
        if Handle::try_current().is_ok() {
            spawn_blocking(move || drop(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::thread::{ThreadId, current};

    use super::*;

    struct SendsThreadOnDrop(Sender<ThreadId>);

    impl Drop for SendsThreadOnDrop {
        fn drop(&mut self) {
            self.0.send(current().id()).unwrap();
        }
    }

    fn value_and_receiver() -> (BackgroundDrop<SendsThreadOnDrop>, Receiver<ThreadId>) {
        let (sender, dropped_on) = channel();
        (SendsThreadOnDrop(sender).into(), dropped_on)
    }

    #[tokio::test]
    async fn value_is_freed_on_another_thread() {
        let (value, dropped_on) = value_and_receiver();
        drop(value);
        assert_ne!(dropped_on.recv().unwrap(), current().id());
    }

    #[test]
    fn value_is_freed_at_once_without_a_runtime() {
        let (value, dropped_on) = value_and_receiver();
        drop(value);
        assert_eq!(dropped_on.try_recv().unwrap(), current().id());
    }
}
