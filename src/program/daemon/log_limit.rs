//! Limits the rate of each log statement, because callers can repeat the causes of many messages
//! without end.
//!
//! One caller must not hide the messages about another one. So each statement has three budgets in
//! each [`LOG_INTERVAL`]:
//!
//! - Messages that name no caller, such as those about requests without a credential, share
//!   [`LOG_MESSAGES_MAX`].
//! - Messages that name a caller share another [`LOG_MESSAGES_MAX`].
//! - The first [`LOG_MESSAGES_PER_CALLER`] messages about each caller always pass.
//!
//! For example, a stranger and alice each cause 5 000 slow requests, and then bob causes 50. The
//! log has 200 of the stranger, 200 of alice, and 10 of bob. Debug messages do not count.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber, warn};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LOG_MESSAGES_MAX: u64 = 200;
const LOG_MESSAGES_PER_CALLER: u64 = 10;
/// Bounds the memory and the lines of one statement. Further callers have only the shared budget.
const LOG_CALLERS_MAX: usize = 1000;

/// The fields that name a caller. Their values must be authenticated, because a client that could
/// choose them would have many budgets.
const CALLER_FIELDS: [&str; 2] = ["caller", "owner"];

#[derive(Default)]
pub(crate) struct RateLimit(Mutex<HashMap<Identifier, Counts>>);

/// The messages of one statement in its current interval.
struct Counts {
    began: Instant,
    without_caller: u64,
    with_caller: u64,
    by_caller: HashMap<String, u64>,
    has_dropped: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Log,
    /// This is the first dropped message of the interval.
    DropAndReport,
    Drop,
}

impl Counts {
    fn new(began: Instant) -> Counts {
        let by_caller = HashMap::new();
        Counts { began, without_caller: 0, with_caller: 0, by_caller, has_dropped: false }
    }

    /// Counts a message, and returns whether it fits into a budget.
    fn admit(&mut self, caller: Option<String>) -> bool {
        let Some(caller) = caller else {
            self.without_caller += 1;
            return self.without_caller <= LOG_MESSAGES_MAX;
        };

        self.with_caller += 1;
        let fits_shared = self.with_caller <= LOG_MESSAGES_MAX;
        if self.by_caller.len() == LOG_CALLERS_MAX && !self.by_caller.contains_key(&caller) {
            return fits_shared;
        }

        let own = self.by_caller.entry(caller).or_default();
        *own += 1;
        fits_shared || *own <= LOG_MESSAGES_PER_CALLER
    }
}

impl RateLimit {
    fn judge(&self, statement: Identifier, caller: Option<String>, now: Instant) -> Verdict {
        let mut statements = self.0.lock();
        let counts = statements.entry(statement).or_insert_with(|| Counts::new(now));
        if now - counts.began >= LOG_INTERVAL {
            *counts = Counts::new(now);
        }

        if counts.admit(caller) {
            Verdict::Log
        } else if counts.has_dropped {
            Verdict::Drop
        } else {
            counts.has_dropped = true;
            Verdict::DropAndReport
        }
    }
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let kind = event.metadata();
        if *kind.level() >= Level::DEBUG {
            return true;
        }

        let mut caller = CallerField(None);
        event.record(&mut caller);

        let verdict = self.judge(kind.callsite(), caller.0, Instant::now());
        if verdict == Verdict::DropAndReport {
            warn!(
                source = kind.target(),
                line = kind.line(),
                "dropping repeated messages for up to a minute"
            );
        }
        verdict == Verdict::Log
    }
}

/// Finds the caller among the fields of a message.
struct CallerField(Option<String>);

impl Visit for CallerField {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if CALLER_FIELDS.contains(&field.name()) {
            self.0 = Some(format!("{value:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Callsite as _, callsite, metadata::Kind};

    use super::*;

    #[test]
    fn no_caller_uses_up_the_budget_of_another() {
        let mut counts = Counts::new(Instant::now());
        let mut logged = |caller: Option<&str>| {
            (0..5000).filter(|_| counts.admit(caller.map(String::from))).count()
        };
        assert_eq!([None, Some("alice"), Some("bob")].map(&mut logged), [200, 200, 10]);
    }

    #[test]
    fn many_callers_need_bounded_memory() {
        let mut counts = Counts::new(Instant::now());
        let logged = (0..5000).filter(|caller| counts.admit(Some(caller.to_string()))).count();
        assert_eq!([logged, counts.by_caller.len()], [LOG_CALLERS_MAX; 2]);
        assert!(counts.admit(Some("0".into())));
    }

    #[test]
    fn each_log_statement_has_its_own_count_for_each_interval() {
        let first = callsite!(name: "first", kind: Kind::EVENT, fields:).metadata().callsite();
        let second = callsite!(name: "second", kind: Kind::EVENT, fields:).metadata().callsite();
        let (limit, began) = (RateLimit::default(), Instant::now());
        let judge =
            |statement: &Identifier, time| limit.judge(statement.clone(), None, began + time);
        for _ in 0..LOG_MESSAGES_MAX {
            assert_eq!(judge(&first, Duration::ZERO), Verdict::Log);
        }

        let early = LOG_INTERVAL / 2;
        assert_eq!(judge(&first, early), Verdict::DropAndReport);
        assert_eq!(judge(&first, early), Verdict::Drop);
        assert_eq!(judge(&second, early), Verdict::Log);
        assert_eq!(judge(&first, LOG_INTERVAL), Verdict::Log);
    }
}
