//! Follows the deadlines that the cluster sets for a program: its time limit, and the grace of a
//! stop (decision 31).
//!
//! The cluster ends a time limit with a stop mark, so `run` only warns of it. But `run` itself must
//! keep the grace of a mark, whatever its own settings are. With a grace of 5 minutes:
//!
//! ```text
//! 0:00  `run` sees the grace and gives the notice; the stop delay begins
//! 2:30  SIGTERM, if the stop delay has not ended earlier
//! 5:00  SIGKILL, unless the job has asked for a shorter stop timeout
//! ```

use std::future::pending;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_enforce::is_enforced;
use portwarden_proto::v1;
use portwarden_proto::v1::stop::Cause;
use portwarden_table::{Millis, limits};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::warn;

use super::holder::find_again;
use super::inherited::{set_by_user, with_copy};

/// The parts of the grace after which the program receives SIGTERM and SIGKILL at the latest, in
/// percent.
pub const TERM_PERCENT: u32 = 50;
pub const KILL_PERCENT: u32 = 100;
/// The warning comes when a tenth of the time limit is left, but not earlier than this before the
/// end.
const WARNING_LEAD_MAX: Duration = Duration::from_secs(300);
/// Interval of the lookups that find a grace while the program is ending.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// The default time between SIGTERM and SIGKILL, unless the cluster itself has asked for the stop.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// torchrun kills its workers this long after a signal. From PyTorch 2.12 on, the variable sets
/// another time.
const TORCHRUN_TIMEOUT: Duration = Duration::from_secs(30);
const TORCHRUN_VARIABLE: &str = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT";
/// Longest delay of a start for reading the quota.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(1);

/// The deadlines of one allocation. Clones share them.
#[derive(Clone, Default)]
pub struct Deadlines(watch::Sender<Observed>);

#[derive(Default)]
struct Observed {
    /// The time limit, and its expected end.
    limit: Option<(Duration, Instant)>,
    remaining: Option<Duration>,
    /// The grace of the stop mark, and when `run` first saw it.
    grace: Option<(Duration, Instant)>,
    /// Whether the cluster itself has asked for the stop. That of a user can have a grace too, as
    /// an upper limit.
    is_stopped_by_cluster: bool,
    notice: String,
}

impl Deadlines {
    /// Records the allocation as the cluster has just sent it, and logs a new notice.
    pub fn observe(&self, found: &v1::Allocation) {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let is_by_cluster = |stop: &v1::Stop| {
            matches!(stop.cause(), Cause::Expired | Cause::Preempted | Cause::Evicted | Cause::Idle)
        };
        self.0.send_modify(|seen| {
            seen.is_stopped_by_cluster |= found.stop.as_ref().is_some_and(is_by_cluster);
            seen.remaining = found.remaining_ms.map(ms);
            seen.limit = seen.remaining.map(|left| (ms(found.time_ms), now + left));
            seen.grace = seen.grace.or(found.stop_grace().map(|grace| (grace, now)));
            if seen.notice != found.notice && !found.notice.is_empty() {
                warn!("{}: {}", found.name, found.notice);
            }
            seen.notice.clone_from(&found.notice);
        });
    }

    /// The grace of the stop mark, if the cluster itself has asked for the stop.
    pub fn grace(&self) -> Option<Duration> {
        let seen = self.0.borrow();
        if !seen.is_stopped_by_cluster {
            return None;
        }
        seen.grace.map(|(grace, _)| grace)
    }

    /// Begins the grace that another rank of the gang has received, unless this one has its own.
    pub fn share_grace(&self, grace: Option<Duration>) {
        self.0.send_modify(|seen| {
            seen.grace = seen.grace.or(grace.zip(Some(Instant::now())));
            seen.is_stopped_by_cluster |= grace.is_some();
        });
    }

    /// The rest of the time limit, as the cluster last sent it. The time since then may have been
    /// an outage, which does not count. `None` without a limit.
    pub fn remaining(&self) -> Option<Duration> {
        self.0.borrow().remaining
    }

    /// The time between SIGTERM and SIGKILL for a job that has not chosen one.
    pub fn default_stop_timeout(&self) -> Duration {
        self.grace().unwrap_or(STOP_TIMEOUT)
    }

    /// Logs a warning shortly before the end, once for each value of the time limit.
    pub async fn warn_before_end(self, name: String) -> ! {
        let mut changes = self.0.subscribe();
        let mut warned_of = None;
        loop {
            let limit = changes.borrow_and_update().limit;
            let due = async {
                let Some((time, end)) = limit.filter(|(time, _)| warned_of != Some(*time)) else {
                    return pending().await;
                };
                sleep_until(end - WARNING_LEAD_MAX.min(time / 10)).await;
                (time, end)
            };
            let (time, end) = tokio::select! {
                reached = due => reached,
                _ = changes.changed() => continue,
            };

            warned_of = Some(time);
            let left = end.saturating_duration_since(Instant::now()).as_secs_f64().ceil() as u64;
            let [time, left] = [time.as_secs(), left].map(|seconds| Millis(seconds * 1000));
            warn!(
                "{name} reaches its time limit of {time} in {left}; `portwarden update {name} \
                 --time …` sets a longer one"
            );
        }
    }

    /// Resolves when `percent` of the grace has passed. The [`Monitor`](super::monitor::Monitor)
    /// does not run while a program is ending, so this looks for a grace until it finds one.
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
                self.0.send_modify(|state| {
                    state.grace = Some((grace_of(&found.owner), Instant::now()))
                });
            }
        }
    }
}

/// Returns the variables with which torchrun leaves its workers as much time as `run` does, unless
/// the user has set another time.
///
/// The time is not simply unlimited, because after Ctrl-C only torchrun kills a worker that hangs.
pub async fn torchrun_timeout(
    client: &Client,
    held: &v1::Allocation,
    stop_timeout: Option<Duration>,
) -> Vec<(String, String)> {
    if set_by_user(TORCHRUN_VARIABLE).is_some() {
        return Vec::new();
    }

    let time = match stop_timeout {
        Some(time) => time,
        None => {
            let quotas = timeout(QUOTA_TIMEOUT, client.quotas(&held.owner)).await;
            let (default, owners) = quotas.ok().and_then(Result::ok).unwrap_or_else(|| {
                warn!(
                    "cannot read the quota, so {TORCHRUN_VARIABLE} is set to the default grace of \
                     {}; set it yourself if torchrun needs more time to save",
                    Millis(limits::GRACE_DEFAULT_MS)
                );
                Default::default()
            });
            let own = owners.first().and_then(|owner| owner.quota?.max_grace_ms);
            Duration::from_millis(own.or(default.max_grace_ms).unwrap_or(limits::GRACE_DEFAULT_MS))
        }
    };

    let seconds = time.max(TORCHRUN_TIMEOUT).as_secs().to_string();
    with_copy(TORCHRUN_VARIABLE, seconds).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stop_by_the_cluster_has_the_whole_grace() {
        for (cause, seconds) in [(Cause::Expired, 300), (Cause::Idle, 300), (Cause::Requested, 10)]
        {
            let stop = v1::Stop { cause: cause.into(), grace_ms: 300_000, ..Default::default() };
            let deadlines = Deadlines::default();
            deadlines.observe(&v1::Allocation { stop: Some(stop), ..Default::default() });
            assert_eq!(deadlines.default_stop_timeout().as_secs(), seconds, "{cause:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn outage_does_not_shorten_the_remaining_time() {
        let deadlines = Deadlines::default();
        let (time_ms, remaining_ms) = (7_200_000, Some(600_000));
        deadlines.observe(&v1::Allocation { time_ms, remaining_ms, ..Default::default() });

        sleep(Duration::from_secs(3600)).await;

        assert_eq!(deadlines.remaining(), Some(Duration::from_secs(600)));
    }

    #[tokio::test(start_paused = true)]
    async fn grace_counts_from_its_first_sight() {
        let client = Client::connect(vec!["127.0.0.1:1".into()], Default::default()).unwrap();
        let stop = Some(v1::Stop { grace_ms: 300_000, ..Default::default() });
        let marked = v1::Allocation { stop, ..Default::default() };
        let (deadlines, began) = (Deadlines::default(), Instant::now());
        for (percent, seconds) in [(TERM_PERCENT, 150), (KILL_PERCENT, 300)] {
            deadlines.observe(&marked);
            deadlines.clone().wait_for_grace(client.clone(), marked.clone(), percent).await;
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
