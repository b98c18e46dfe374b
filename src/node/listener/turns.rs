//! Lets many tasks together use the runtime like one task.
//!
//! The runtime is fair between tasks, and each request is a task. So a client with 1 000 requests
//! would get 1 000 turns before the one request of another client. With [`Turns`], only one of its
//! requests is runnable at a time.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures::{pending, poll};
use tokio::sync::{Mutex, OwnedRwLockReadGuard, RwLock};
use tokio::task::yield_now;

#[derive(Default)]
pub struct Turns {
    current: Mutex<()>,
    /// Each task that was spawned in a turn holds a read lock until it starts.
    unstarted: Arc<RwLock<()>>,
}

impl Turns {
    /// Delays the next turn until the guard is dropped. One turn of a connection can spawn 1 000
    /// tasks, and those of many connections must not pile up in the queue of the runtime.
    pub fn delay_next(&self) -> Option<OwnedRwLockReadGuard<()>> {
        self.unstarted.clone().try_read_owned().ok()
    }

    /// Runs a future, and waits for a turn before each poll. The future holds no turn while it
    /// waits.
    pub async fn run<F: Future>(&self, future: F) -> F::Output {
        self.run_while(|| true, future).await
    }

    /// Like [`Turns::run`], until the condition is false. The future then runs freely.
    pub async fn run_while<F: Future>(&self, condition: impl Fn() -> bool, future: F) -> F::Output {
        let mut future = pin!(future);
        while condition() {
            let turn = self.current.lock().await;
            drop(self.unstarted.write().await);
            yield_now().await;
            if let Poll::Ready(output) = poll!(&mut future) {
                return output;
            }
            drop(turn);
            pending!();
        }
        future.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn other_task_overtakes_a_flood_and_a_waiting_future_blocks_nothing() {
        let shared = Arc::new((Turns::default(), AtomicUsize::new(0)));
        let idle = shared.clone();
        tokio::spawn(async move { idle.0.run(std::future::pending::<()>()).await });
        let mut flood = JoinSet::new();
        for shared in vec![shared.clone(); 1000] {
            flood
                .spawn(async move { shared.0.run(async { shared.1.fetch_add(1, Relaxed) }).await });
        }
        let served_before = tokio::spawn(async move { shared.1.load(Relaxed) });
        assert!(served_before.await.unwrap() < 10);
        assert_eq!(flood.join_all().await.len(), 1000);
    }
}
