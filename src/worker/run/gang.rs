//! The link between the ranks of a job on several machines (decision 42).
//!
//! Each rank has its own `run`. The crate `portwarden_jobs` connects them, and gives each one a
//! [`Membership`].

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use portwarden_util::spawn_blocking;
use tokio::sync::watch;
use tokio::time::timeout;

/// Longest wait for a function of [`Membership`], which may wait for a file server.
const FILES_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a rank must stop: another one has failed or is being stopped.
#[derive(Debug, Clone)]
pub struct Halt {
    pub why: String,
    /// The grace that the cluster has given to that rank. It applies to all.
    pub grace: Option<Duration>,
}

/// The connection of one rank with the others, once all are ready.
#[derive(Clone)]
pub struct Membership {
    pub halt: watch::Receiver<Option<Halt>>,
    /// Looks for a halt that the channel does not have yet. It can block.
    pub find_halt: Arc<dyn Fn() -> Option<Halt> + Send + Sync>,
    /// Reports that this rank has failed or must stop, with the grace of its stop mark. It can
    /// block.
    pub on_failure: Arc<dyn Fn(Option<Duration>) + Send + Sync>,
}

impl Membership {
    pub(super) async fn wait_for_halt(mut self) -> Halt {
        let halt = self.halt.wait_for(Option::is_some).await.ok().and_then(|halt| halt.clone());
        match halt {
            Some(halt) => halt,
            None => pending().await,
        }
    }

    pub(super) async fn latest_halt(&self) -> Option<Halt> {
        let find = self.find_halt.clone();
        timeout(FILES_TIMEOUT, spawn_blocking(move || find())).await.ok()?.ok()?
    }

    pub(super) async fn report_failure(&self, grace: Option<Duration>) {
        let report = self.on_failure.clone();
        let _ = timeout(FILES_TIMEOUT, spawn_blocking(move || report(grace))).await;
    }
}
