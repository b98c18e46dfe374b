//! Follows the deadlines that the cluster sets for a program: its time limit, and the grace of a stop (decision 31).
//!
//! The cluster ends a time limit with a stop mark, so `run` only warns of it. But `run` itself must keep the grace of a
//! mark, whatever its own settings are. With a grace of 5 minutes:
//!
//! ```text
//! 0:00  `run` sees the grace, and the stop delay begins
//! 2:30  SIGTERM, if the stop delay has not ended earlier
//! 4:30  SIGKILL, if the stop timeout has not ended earlier
//! ```

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_enforce::is_enforced;
use portwarden_proto::v1;
use portwarden_table::{Millis, limits};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::tenure::find_again;

/// The parts of the grace after which the program receives SIGTERM and SIGKILL at the latest, in percent.
pub const TERM_PERCENT: u32 = 50;
pub const KILL_PERCENT: u32 = 90;
/// The warning comes when a tenth of the time limit is left, but not earlier than this before the end.
const WARNING_LEAD_MAX: Duration = Duration::from_secs(300);
/// Interval of the lookups that find a grace while the program is ending.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// The deadlines of one allocation. Clones share them.
#[derive(Clone, Default)]
pub struct Deadlines(watch::Sender<Observed>);

#[derive(Default)]
struct Observed {
    /// The time limit, and its expected end.
    limit: Option<(Duration, Instant)>,
    /// The grace of the stop mark, and when `run` first saw it.
    grace: Option<(Duration, Instant)>,
    notice: String,
}

impl Deadlines {
    /// Records the allocation as the cluster has just sent it, and logs a new notice.
    pub fn observe(&self, found: &v1::Allocation) {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let grace = found.stop.as_ref().map(|stop| stop.grace_ms).filter(|grace| *grace > 0);
        self.0.send_modify(|seen| {
            seen.limit = found.remaining_ms.map(|left| (ms(found.time_ms), now + ms(left)));
            seen.grace = seen.grace.or(grace.map(|grace| (ms(grace), now)));
            if seen.notice != found.notice && !found.notice.is_empty() {
                warn!("{}: {}", found.name, found.notice);
            }
            seen.notice.clone_from(&found.notice);
        });
    }

    /// The time until the end of the time limit. `None` without a limit.
    pub fn remaining(&self) -> Option<Duration> {
        self.0.borrow().limit.map(|(_, end)| end.saturating_duration_since(Instant::now()))
    }

    /// Logs a warning shortly before the end, once for each value of the time limit.
    pub async fn warn_before_end(self, name: String) -> Infallible {
        let mut changes = self.0.subscribe();
        let mut warned_of = None;
        loop {
            let limit = changes.borrow_and_update().limit;
            let due = async {
                let Some((time, end)) = limit.filter(|(time, _)| warned_of != Some(*time)) else {
                    return pending().await;
                };
                sleep_until(end - WARNING_LEAD_MAX.min(time / 10)).await;
                time
            };
            let time = tokio::select! {
                time = due => time,
                _ = changes.changed() => continue,
            };
            warned_of = Some(time);
            let left = self.remaining().unwrap_or_default().as_secs_f64().ceil() as u64;
            let [time, left] = [time.as_secs(), left].map(|seconds| Millis(seconds * 1000));
            warn!(
                "{name} reaches its time limit of {time} in {left}; `portwarden update {name} \
                 --time …` sets a longer one"
            );
        }
    }

    /// Resolves when `percent` of the grace has passed. The [`Monitor`](super::monitor::Monitor) does not run while a
    /// program is ending, so this looks for a grace until it finds one.
    pub async fn wait_for_grace(self, client: Client, held: v1::Allocation, percent: u32) {
        loop {
            let grace = self.0.borrow().grace;
            if let Some((grace, since)) = grace {
                return sleep_until(since + grace * percent / 100).await;
            }
            sleep(LOOKUP_INTERVAL).await;
            let Ok(Some(found)) = find_again(&client, &held).await else { continue };
            self.observe(&found);
            // An enforcing agent applies the grace to every request to end.
            if found.request_to_end().is_some_and(|stop| stop.grace_ms == 0)
                && matches!(is_enforced(&found.worker), Ok(true))
                && let Ok(grace_of) = client.graces(limits::GRACE_DEFAULT_MS).await
            {
                self.0.send_modify(|it| it.grace = Some((grace_of(&found.owner), Instant::now())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn grace_counts_from_its_first_sight() {
        let client = Client::connect(vec!["127.0.0.1:1".into()], Default::default()).unwrap();
        let stop = Some(v1::Stop { grace_ms: 300_000, ..Default::default() });
        let marked = v1::Allocation { stop, ..Default::default() };
        let (deadlines, began) = (Deadlines::default(), Instant::now());
        for (percent, seconds) in [(TERM_PERCENT, 150), (KILL_PERCENT, 270)] {
            deadlines.observe(&marked);
            deadlines.clone().wait_for_grace(client.clone(), marked.clone(), percent).await;
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
