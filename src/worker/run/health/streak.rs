//! Reports for how long a server of a service has passed all its checks. `Reconcile` stops an old
//! server only once its replacement has done so for `min_ready`.
//!
//! ```text
//! time   check     passed for
//!  0 s   passes    0 s
//!  2 s   passes    2 s
//!  4 s   fails     none
//!  5 s   passes    0 s
//!  7 s   hangs     0 s, for as long as it hangs
//! ```

use std::time::Duration;

use portwarden_client::Client;
use portwarden_proto::v1;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::debug;

/// Longest time between two reports, and the timeout of each. A new leader has no earlier ones.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

/// The first and the last success since the last failure. `None` while the checks fail.
pub struct Streak(watch::Sender<Option<(Instant, Instant)>>);

impl Streak {
    /// The server has just passed its first check.
    pub fn begin() -> Streak {
        let now = Instant::now();
        Streak(watch::Sender::new(Some((now, now))))
    }

    /// Runs a check, and records its result. A slow success shows only that the server worked when
    /// the check began.
    pub async fn record(
        &self,
        check: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        let began = Instant::now();
        let result = check.await;

        self.0.send_if_modified(|streak| {
            let first = streak.map_or_else(Instant::now, |(first, _)| first);
            let next = result.is_ok().then_some((first, began));
            std::mem::replace(streak, next) != next
        });
        result
    }

    fn passed_for(&self) -> Option<Duration> {
        self.0.borrow().map(|(first, last)| last.saturating_duration_since(first))
    }

    /// Sends each change to the leader.
    pub async fn keep_reporting(&self, client: &Client, held: &v1::Allocation) -> ! {
        let (client, mut changes) = (client.with_timeout(REPORT_INTERVAL), self.0.subscribe());
        loop {
            if let Err(error) = client.report_checks(held, self.passed_for()).await {
                debug!(%error, "cannot report the checks of the program");
            }
            let _ = timeout(REPORT_INTERVAL, changes.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streak_ends_with_a_failure_and_does_not_grow_during_a_check() {
        let streak = Streak::begin();
        for (takes_s, passes, passed_for_s) in [
            (0, true, Some(2)),
            (20, true, Some(4)),
            (0, false, None),
            (9, true, Some(0)),
            (0, true, Some(2)),
        ] {
            sleep(Duration::from_secs(2)).await;
            let check = async {
                sleep(Duration::from_secs(takes_s)).await;
                if passes { Ok(()) } else { Err("503".to_string()) }
            };
            let _ = streak.record(check).await;
            assert_eq!(streak.passed_for(), passed_for_s.map(Duration::from_secs));
        }
    }
}
