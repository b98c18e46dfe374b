//! Slows a Unix account that floods the history, and records throttled accounts for the status
//! (decision 32).
//!
//! The history deletes its oldest records when it is full, so one account could erase those of all
//! others. Each account therefore has a token bucket for the bytes of its ended allocations. While
//! it is empty, the leader refuses the account's new allocations with a transient error. Every node
//! keeps the buckets, so an election does not refill them.
//!
//! A second bucket does the same for the events of an account, which would push those of others out
//! of the [watch hub](super::watch).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_identity::{Principal, is_user_name};
use portwarden_listener::caps::ACCOUNT_EVENTS_PER_SECOND_MAX;
use portwarden_raft::ApplyObserver;
use portwarden_table::{Allocation, Applied, Command, Event, Origin};
use portwarden_util::TokenBucket;
use tokio::time::Instant;

use super::event_weight::Weigher;
use crate::common::outcome::CallError;
use crate::common::problem::Problem;

/// An account can add this part of `--history-size` at once, and the same again in each
/// [`REFILL_INTERVAL`].
const HISTORY_SHARE_DIVISOR: u64 = 16;
/// The smallest share, so that a small history does not slow an ordinary sweep.
const HISTORY_SHARE_MIN_BYTES: u64 = 8 << 20;
const REFILL_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// An estimate of the parts of a record that have a fixed size.
const RECORD_BYTES: usize = 400;
/// The same for each port of a record, together with its entry in the index.
const PORT_BYTES: usize = 56;
/// An account that was idle can cause the events of this time at once, for example to submit all
/// its jobs.
const BURST_INTERVAL: Duration = Duration::from_secs(4);
/// The number of quarantined ports that count for one event. A user may report conflicts without
/// having caused them.
const QUARANTINES_COUNTED_MAX: usize = 1000;
/// How long the status names a limit after an account has reached it.
const NOTICE_TTL: Duration = Duration::from_secs(30);

pub struct Throttle {
    /// The part of the history that one account can fill. `None` if the history is disabled.
    share_bytes: Option<u64>,
    buckets: Mutex<BTreeMap<Arc<str>, TokenBucket>>,
    event_buckets: Mutex<BTreeMap<Arc<str>, TokenBucket>>,
    weigher: Weigher,
    /// Each text, with the last time at which it was true.
    notices: Mutex<BTreeMap<(String, String), Instant>>,
}

impl Throttle {
    pub(crate) fn new(history_bytes: u64) -> Throttle {
        let share_bytes = (history_bytes / HISTORY_SHARE_DIVISOR).max(HISTORY_SHARE_MIN_BYTES);
        let (buckets, event_buckets, weigher, notices) = Default::default();
        let share_bytes = (history_bytes > 0).then_some(share_bytes);
        Throttle { share_bytes, buckets, event_buckets, weigher, notices }
    }

    /// Returns the error for a request of an ordinary user who has used up its share of the history
    /// or of the events.
    pub(crate) fn refusal(&self, caller: &Principal, command: &Command) -> Option<CallError> {
        let name = caller.is_limited_to_own().then_some(&caller.name)?;
        let debt = |buckets: &Mutex<BTreeMap<Arc<str>, TokenBucket>>| {
            Some(buckets.lock().get(name)?.debt()).filter(|debt| !debt.is_zero())
        };

        let allocates = matches!(command, Command::Allocate { .. } | Command::Replace(_));
        // The other commands count, but this limit does not refuse them: running programs need them
        // to keep or release their grants.
        let is_repeatable = allocates
            || matches!(
                command,
                Command::Attach { .. }
                    | Command::TakeOver { .. }
                    | Command::Update { .. }
                    | Command::ReportConflict { .. }
            );

        let (why, remaining) = if allocates && let Some(debt) = debt(&self.buckets) {
            let share_mib = self.share_bytes? >> 20;
            (format!("{name} has reached its limit of {share_mib} MiB of history a day"), debt)
        } else if is_repeatable && let Some(debt) = debt(&self.event_buckets) {
            (format!("{name} is slowed to {ACCOUNT_EVENTS_PER_SECOND_MAX} events a second"), debt)
        } else {
            return None;
        };

        self.notify(name, why.clone());
        Some(CallError::Throttled { why, remaining })
    }

    /// Makes the status show for a while that an account has reached a limit.
    pub fn notify(&self, account: &str, text: String) {
        self.notices.lock().insert((account.into(), text), Instant::now());
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut notices = self.notices.lock();
        notices.retain(|_, at| at.elapsed() < NOTICE_TTL);
        notices
            .keys()
            .cloned()
            .map(|(account, text)| Problem::AccountAtLimit { account, text })
            .collect()
    }
}

impl ApplyObserver for Throttle {
    fn applied(&self, origin: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        if let Some(user) = origin.caller.as_ref().filter(|caller| caller.is_limited_to_own()) {
            let quarantines: usize = events.iter().map(listed_quarantines).sum();
            let burst = ACCOUNT_EVENTS_PER_SECOND_MAX * BURST_INTERVAL.as_secs();
            self.event_buckets
                .lock()
                .entry(user.name.clone())
                .or_insert_with(|| TokenBucket::new(burst, BURST_INTERVAL))
                .take(self.weigher.weigh(events) + quarantines);
        }

        for event in events {
            if let Event::Released { allocation, .. } = event
                && let Some(account) = &allocation.grant.by
                && is_user_name(account)
                && let Some(share_bytes) = self.share_bytes
            {
                self.buckets
                    .lock()
                    .entry(account.clone())
                    .or_insert_with(|| TokenBucket::new(share_bytes, REFILL_INTERVAL))
                    .take(record_bytes(allocation));
            }
        }
    }
}

/// The number of quarantined ports that watchers receive with an event. Each counts like an event
/// of its own.
fn listed_quarantines(event: &Event) -> usize {
    let Event::Worker(worker) = event else { return 0 };
    let counts = worker.pools.iter().map(|pool| pool.quarantined_count() as usize);
    counts.sum::<usize>().min(QUARANTINES_COUNTED_MAX)
}

/// Estimates the size of the record of an allocation. It repeats the names for each port, and each
/// swap can replace all ports.
fn record_bytes(held: &Allocation) -> usize {
    let name_bytes = |port| held.port_name(port).map_or(0, |name| name.as_str().len());
    let ports =
        held.ports.iter().map(|port| PORT_BYTES + name_bytes(port) + port.range.as_str().len());
    RECORD_BYTES + held.data_bytes() + ports.sum::<usize>() * (1 + held.conflicts.swaps as usize)
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{State, Token, apply};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_account_that_floods_the_history_is_slowed() {
        let (throttle, mut state) = (Throttle::new(1), State::default());
        apply(&mut state, &make::ORIGIN, &make::register("w", make::spec(&[("s", 1, 9)], &[])));
        let allocate = |name| make::allocate(&[make::claim(name, "w").count(1)]);
        let refusal = |name, command| throttle.refusal(&*make::origin_of(name).caller?, &command);
        for (name, caller) in [("a", "unix:ann"), ("b", "fleet")] {
            let origin = make::origin_of(caller);
            apply(&mut state, &origin, &allocate(name));
            let release = make::release(name, Token(state.revision.0));
            let (applied, events) = apply(&mut state, &origin, &release);
            for count in [15_000, 5_000] {
                assert_eq!(refusal(caller, allocate("c")), None);
                (0..count).for_each(|_| throttle.applied(&origin, &release, &applied, &events));
                // The limit on the rate of events ends long before that of the history.
                tokio::time::advance(Duration::from_secs(10)).await;
            }
        }
        assert_eq!(refusal("fleet", allocate("c")), None);
        assert_eq!(refusal("unix:bob", allocate("c")), None);
        assert_eq!(refusal("unix:ann", make::release("c", Token(1))), None);
        let Some(CallError::Throttled { remaining, why }) = refusal("unix:ann", allocate("c"))
        else {
            panic!("ann is not slowed");
        };
        assert_eq!(why, "unix:ann has reached its limit of 8 MiB of history a day");
        let (account, text) = ("unix:ann".into(), why);
        assert_eq!(throttle.problems(), [Problem::AccountAtLimit { account, text }]);
        tokio::time::advance(remaining).await;
        assert_eq!((refusal("unix:ann", allocate("c")), throttle.problems()), (None, vec![]));
    }
}
