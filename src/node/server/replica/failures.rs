//! Remembers the handovers that have ended although nobody asked for that, and how they ended.
//!
//! The table forgets an allocation at its release, and never stores an exit code. So each node
//! keeps the recent failures in memory, from the log entries that it applies. They survive an
//! election, but a restart can lose them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use portwarden_raft::ApplyObserver;
use portwarden_table::{
    Applied, Claim, Command, Event, Holder, Millis, Origin, ReleaseReason, WorkerName,
};

/// Most failures that a node remembers for one caller. A further one evicts the oldest, so a
/// scheduler in a crash loop does not displace the failures of another one.
const FAILURES_PER_CALLER_MAX: usize = 128;
/// Most callers with failures. A further one evicts the caller whose last failure is the oldest.
const CALLERS_MAX: usize = 64;

/// A handover that has ended without a request to end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub claim: Arc<Claim>,
    pub worker: WorkerName,
    /// The leader's wall clock at the end.
    pub at: Millis,
    pub stage: Stage,
    pub cause: FailureCause,
}

/// The last stage that a handover has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// No `run` has collected the grant.
    Uncollected,
    Starting,
    Ready,
}

/// The text of a cause continues a sentence about the server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FailureCause {
    #[error("exited with {0}")]
    Exited(i32),
    /// `run` has stopped the program at its `--start-timeout`. The text names the failing check.
    #[error("was not ready in time: {0}")]
    TimedOut(String),
    /// A scheduler releases a grant whose `run` it cannot start.
    #[error("was released before any `run` collected it")]
    NotLaunched,
    #[error("was reclaimed: {0}")]
    Reclaimed(String),
}

impl Failure {
    /// Returns the failure that an event of this command shows, if any.
    pub fn of(command: &Command, event: &Event, at: Millis) -> Option<Failure> {
        let Event::Released { allocation: held, why } = event else { return None };
        if held.claim.holder != Holder::Handover || held.status().is_ending() {
            return None;
        }

        let stage = if held.is_uncollected() {
            Stage::Uncollected
        } else if held.has_been_ready() {
            Stage::Ready
        } else {
            Stage::Starting
        };

        let cause = match why {
            ReleaseReason::Forced { .. } => return None,
            ReleaseReason::Reclaimed { reason, .. } => FailureCause::Reclaimed(reason.clone()),
            ReleaseReason::ByHolder if stage == Stage::Uncollected => FailureCause::NotLaunched,
            ReleaseReason::ByHolder => {
                match (command.release_facts()?.exit_code()?, held.failed_check()) {
                    (_, Some(check)) if held.is_starting() => FailureCause::TimedOut(check.into()),
                    // A program without a slot may be a job, which has finished.
                    (0, _) if held.claim.slot.is_none() => return None,
                    (code, _) => FailureCause::Exited(code),
                }
            }
        };
        let (claim, worker) = (held.claim.clone(), held.worker.clone());
        Some(Failure { claim, worker, at, stage, cause })
    }

    pub fn is_failed_start(&self) -> bool {
        self.stage != Stage::Ready
    }
}

/// The identity that has requested a handover; `None` without authentication.
type Caller = Option<Arc<str>>;

/// The recent failures of each caller, oldest first.
#[derive(Default)]
pub(crate) struct Failures(Mutex<BTreeMap<Caller, VecDeque<Arc<Failure>>>>);

impl Failures {
    /// Returns the failures of one caller, oldest first.
    pub fn of_caller(&self, granted_by: Option<&str>) -> Vec<Arc<Failure>> {
        let callers = self.0.lock();
        callers.get(&granted_by.map(Arc::from)).into_iter().flatten().cloned().collect()
    }

    /// Returns the failures of each caller, oldest first.
    pub fn by_caller(&self) -> Vec<Vec<Arc<Failure>>> {
        let callers: Vec<_> = self.0.lock().keys().cloned().collect();
        callers.iter().map(|caller| self.of_caller(caller.as_deref())).collect()
    }

    fn record(&self, caller: Caller, failure: Failure) {
        let mut callers = self.0.lock();
        if callers.len() == CALLERS_MAX && !callers.contains_key(&caller) {
            let oldest = callers.iter().min_by_key(|(_, all)| all.back().map(|last| last.at));
            if let Some(oldest) = oldest.map(|(caller, _)| caller.clone()) {
                callers.remove(&oldest);
            }
        }

        let failures = callers.entry(caller).or_default();
        if failures.len() == FAILURES_PER_CALLER_MAX {
            failures.pop_front();
        }
        failures.push_back(Arc::new(failure));
    }
}

impl ApplyObserver for Failures {
    fn applied(&self, origin: &Origin, command: &Command, _: &Applied, events: &[Event]) {
        for event in events {
            if let Some(failure) = Failure::of(command, event, origin.at)
                && let Some(held) = event.allocation()
            {
                self.record(held.grant.by.clone(), failure);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _, ORIGIN};
    use portwarden_table::{LeaseId, ReclaimReason, Revision, State, Token, apply};

    use super::*;

    const LEASE: LeaseId = LeaseId(1);
    const TOKEN: Token = Token(3);

    /// Grants the claim on a worker without an agent, and applies the commands.
    fn failure_of(claim: Claim, commands: &[Command]) -> Option<Arc<Failure>> {
        let (mut state, failures) = (State::default(), Failures::default());
        let first = [
            make::grant_lease(10_000),
            make::register("w", make::spec(&[("s", 40_000, 40_009)], &[])),
            make::allocate(&[claim]),
        ];
        for command in first.iter().chain(commands) {
            let (applied, events) = apply(&mut state, &ORIGIN, command);
            assert!(applied.outcome.is_ok(), "{applied:?}");
            failures.applied(&ORIGIN, command, &applied, &events);
        }
        assert_eq!(state.allocation_count(), 0);
        failures.by_caller().concat().pop()
    }

    fn job() -> Claim {
        Claim { holder: Holder::Handover, ..make::claim("llm.a", "w").count(1) }
    }

    fn server() -> Claim {
        Claim { slot: Some(make::instance("llm")), ..job() }
    }

    fn collect() -> Command {
        make::collect("llm.a", TOKEN, LEASE, 7)
    }

    fn exit(code: i32) -> Command {
        make::release_exited("llm.a", TOKEN, code)
    }

    #[test]
    fn failure_has_its_stage_and_its_cause() {
        let describe = |claim, commands: &[Command]| {
            let failure = failure_of(claim, commands).expect("a failure");
            format!("{:?}, {}", failure.stage, failure.cause)
        };
        let confirm = make::confirm("llm.a", TOKEN, 0);
        let time_out = make::set_health("llm.a", TOKEN, Some("/health: 503"));

        assert_eq!(describe(job(), &[collect(), exit(1)]), "Starting, exited with 1");
        assert_eq!(describe(server(), &[collect(), exit(0)]), "Starting, exited with 0");
        assert_eq!(describe(server(), &[collect(), confirm, exit(1)]), "Ready, exited with 1");
        assert_eq!(
            describe(server(), &[collect(), time_out, exit(143)]),
            "Starting, was not ready in time: /health: 503"
        );

        for release in [make::release("llm.a", TOKEN), exit(255)] {
            let text = describe(server(), &[release]);
            assert_eq!(text, "Uncollected, was released before any `run` collected it");
        }

        let reclaim = Command::Reclaim {
            name: make::instance("llm.a"),
            token: TOKEN,
            version: Revision(TOKEN.0),
            ground: ReclaimReason::Unconfirmed,
            under: ORIGIN.leader,
        };
        let text = describe(server(), &[reclaim]);
        assert!(text.starts_with("Uncollected, was reclaimed: not collected within"), "{text}");
    }

    #[test]
    fn requested_or_successful_end_is_no_failure() {
        for (claim, commands) in [
            (server(), vec![collect(), make::stop("llm.a", TOKEN, ""), exit(143)]),
            (server(), vec![collect(), make::unlist("llm.a", TOKEN), exit(143)]),
            (server(), vec![collect(), make::force_now("llm.a", "")]),
            (server(), vec![make::stop("llm.a", TOKEN, "surplus")]),
            (job(), vec![collect(), exit(0)]),
            (Claim { holder: Holder::Scheduler, ..server() }, vec![exit(1)]),
        ] {
            assert_eq!(failure_of(claim, &commands), None, "{commands:?}");
        }
    }

    #[test]
    fn oldest_failures_and_callers_are_evicted() {
        let example = failure_of(job(), &[collect(), exit(1)]).unwrap();
        let failures = Failures::default();
        let record = |caller: usize, at: usize| {
            let failure = Failure { at: Millis(at as u64), ..Failure::clone(&example) };
            failures.record(Some(format!("{caller:03}").into()), failure);
        };

        for caller in 0..=CALLERS_MAX {
            record(caller, caller);
        }
        for at in 1000..1000 + FAILURES_PER_CALLER_MAX {
            record(1, at);
        }

        let callers = failures.by_caller();
        assert_eq!(callers.len(), CALLERS_MAX);
        assert_eq!((callers[0].len(), callers[0][0].at), (FAILURES_PER_CALLER_MAX, Millis(1000)));
        assert_eq!(callers[1][0].at, Millis(2));
    }
}
