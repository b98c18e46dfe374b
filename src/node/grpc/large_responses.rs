//! Builds and encodes large responses outside the async runtime.
//!
//! A page of 10 000 allocations takes 10 ms or more to build and encode. The threads of the runtime
//! also run Raft, and followers replace a leader that sends no heartbeat for a second. So listings,
//! explanations and dry runs use the blocking thread pool, [`LARGE_AT_ONCE_MAX`] at a time.
//!
//! - Calls wait in the order of their arrival, at most until their deadlines.
//! - At most [`LARGE_PER_CONNECTION_MAX`](portwarden_listener::budget::LARGE_PER_CONNECTION_MAX)
//!   calls of one connection are in this queue, or have a response that is not sent yet. Its other
//!   calls wait outside, so a client that requests a thousand pages at once delays other clients
//!   only a little.
//! - An ordinary Unix account has only one call in this queue, whatever its method is.
//! - A waiting call holds no view of the table, because a view keeps all data in memory that
//!   changes meanwhile. The call takes the newest view when its turn comes.

use std::sync::Arc;

use portwarden_server::request_trace::{self, Stage};
use portwarden_server::{CallError, Deadline, RETRY_AFTER};
use portwarden_util::spawn_blocking;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout_at;

use crate::account::Account;

/// Maximum number of large responses that a node builds concurrently.
pub const LARGE_AT_ONCE_MAX: usize = 2;

/// The queue for building large responses. Clones share it.
#[derive(Clone)]
pub(super) struct Builders(Arc<Semaphore>);

/// The permit to build one large response.
pub(super) struct Turn {
    _permit: OwnedSemaphorePermit,
    _place: Option<OwnedSemaphorePermit>,
}

impl Default for Builders {
    fn default() -> Self {
        Builders(Arc::new(Semaphore::new(LARGE_AT_ONCE_MAX)))
    }
}

impl Builders {
    /// Waits for a permit. Returns [`CallError::Overloaded`] at the deadline.
    pub async fn turn(&self, deadline: Deadline) -> Result<Turn, CallError> {
        let _place = match Account::current().share() {
            Some(share) => Some(acquire_before(&share.builder, deadline).await?),
            None => None,
        };
        Ok(Turn { _place, _permit: acquire_before(&self.0, deadline).await? })
    }

    /// Waits for a permit, and then runs `work` as [`Turn::run`] does.
    pub async fn run<T: Send + 'static>(
        &self,
        deadline: Deadline,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        self.turn(deadline).await?.run(work).await
    }
}

impl Turn {
    /// Runs `work` on a blocking thread. It runs to its end even if the caller drops the future.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let done = spawn_blocking(move || {
            let result = work();
            drop(self);
            result
        });
        done.await.map_err(|error| CallError::NotReady(format!("the response failed: {error}")))
    }
}

/// Waits for a permit until the deadline. Semaphores of tokio are fair, so earlier callers get
/// theirs first.
pub(super) async fn acquire_before(
    permits: &Arc<Semaphore>,
    deadline: Deadline,
) -> Result<OwnedSemaphorePermit, CallError> {
    let _stage = request_trace::enter(Stage::Queue);
    match timeout_at(deadline, permits.clone().acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        Ok(Err(_)) => Err(CallError::NotReady("the node is stopping".into())),
        Err(_) => Err(CallError::Overloaded { retry_after: RETRY_AFTER }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    /// The only thread of this runtime must keep running while a response is built.
    #[tokio::test]
    async fn responses_are_built_outside_the_runtime() {
        let limit = Duration::from_secs(60);
        let turn = Builders::default().turn(Instant::now() + limit).await.unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let built = turn.run(move || receiver.recv_timeout(limit));
        let (built, ()) = futures::join!(built, async { sender.send(7).unwrap() });
        assert_eq!(built, Ok(Ok(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn turns_are_fair_and_respect_the_deadline() {
        let builders = Builders::default();
        let deadline = Instant::now() + Duration::from_secs(1);
        let mut held = Vec::new();
        for _ in 0..LARGE_AT_ONCE_MAX {
            held.push(builders.turn(deadline).await.unwrap());
        }
        let mut first = Box::pin(builders.turn(deadline));
        let mut second = Box::pin(builders.turn(deadline));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        assert_eq!(held.pop().unwrap().run(|| 7).await, Ok(7));
        assert!(second.as_mut().now_or_never().is_none(), "the first caller is served first");
        assert!(first.await.is_ok());
        drop(held);
        assert!(second.await.is_ok());

        let held = (builders.turn(deadline).await, builders.turn(deadline).await);
        let refused = builders.turn(deadline).await.map(drop);
        assert_eq!(refused, Err(CallError::Overloaded { retry_after: RETRY_AFTER }));
        drop(held);
    }
}
