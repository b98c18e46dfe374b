//! Takes an instance out of service discovery before its program receives a SIGTERM that was sent
//! to `run`.
//!
//! `run` unlists its own allocation. That is no request to end, so the program gets no second
//! signal and no SIGKILL, and keeps its exit code.
//!
//! - The signal is forwarded in time, whether or not the cluster responds. The request continues in
//!   the background.
//! - Further SIGTERMs during the delay merge with the first, as pending signals do. `timeout`, for
//!   example, sends two.
//! - A stop by the cluster can follow, as it does for each server of a service. It neither shortens
//!   nor repeats the delay.

use std::time::Duration;

use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::holder::find_again;
use super::spec::SUMMARY_TARGET;
use crate::signals::Received;

/// Longest wait for the cluster, if the delay is shorter.
const UNLIST_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause after a failed attempt to unlist the instance.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct Drain {
    client: Client,
    held: v1::Allocation,
    /// Time between the first SIGTERM and its forwarding. It is zero until the program is ready.
    pub delay: Duration,
    /// The end of the delay, once there was a SIGTERM.
    delay_ends: Option<Instant>,
    /// The signal that is held back, and a task that ends when it is due.
    pending: Option<(Received, JoinHandle<()>)>,
}

impl Drain {
    pub fn new(client: Client, held: v1::Allocation) -> Self {
        Drain { client, held, delay: Duration::ZERO, delay_ends: None, pending: None }
    }

    /// Holds a SIGTERM back, and returns true. Returns false once the first one was forwarded.
    pub fn hold_back(&mut self, sigterm: Received) -> bool {
        if self.delay_ends.is_none() {
            let delay = self.delay;
            self.delay_ends = Some(Instant::now() + delay);
            if !delay.is_zero() {
                info!(target: SUMMARY_TARGET, "received SIGTERM; forwarding it in {delay:?}");
            }
            let unlisted = tokio::spawn(unlist(self.client.clone(), self.held.clone()));
            let due = async move {
                let _ = tokio::join!(sleep(delay), timeout(UNLIST_TIMEOUT, unlisted));
            };
            self.pending = Some((sigterm, tokio::spawn(due)));
        }
        self.pending.is_some()
    }

    /// The rest of the delay. `None` until there is a SIGTERM.
    pub fn delay_left(&self) -> Option<Duration> {
        Some(self.delay_ends?.saturating_duration_since(Instant::now()))
    }

    /// Waits until there is a signal that is due. Cancel-safe. The caller must then
    /// [`take`](Self::take) it.
    pub async fn wait_until_due(&mut self) {
        match &mut self.pending {
            Some((_, due)) => drop(due.await),
            None => std::future::pending().await,
        }
    }

    /// Returns the signal that is held back, even if it is not due yet.
    pub fn take(&mut self) -> Option<Received> {
        self.pending.take().map(|(sigterm, _)| sigterm)
    }
}

/// Unlists the instance, and retries while the cluster is unreachable. An allocation without ports
/// is never listed, but a rank takes its whole server off the list.
async fn unlist(client: Client, held: v1::Allocation) {
    // The lookup finds the current token after a restore.
    let attempt = async || match find_again(&client, &held).await? {
        Some(found) => {
            client.unlist(&found.name, found.token, "its holder received SIGTERM").await.map(drop)
        }
        None => Ok(()),
    };
    while (!held.ports.is_empty() || held.rank.is_some())
        && let Err(error) = attempt().await
        && !matches!(error, ClientError::Refused(_))
    {
        warn!("cannot take the instance out of service discovery yet: {error}");
        sleep(RETRY_DELAY).await;
    }
}
