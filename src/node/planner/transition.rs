//! Follows a service from call to call until it is complete, and decides whether it is stuck.
//!
//! A *step* ends whenever a server is proven, or an old one has ended. The service is stuck if:
//!
//! - a start of the step has failed, and so has a later attempt,
//! - nothing has changed for [`IDLE_TIMEOUT`], or
//! - the step has lasted for [`STEP_TIMEOUT`] plus `min_ready`.
//!
//! One failed start is not enough, because the next attempt avoids that place.

use std::time::Duration;

use portwarden_table::Revision;

use crate::calls::CALL_INTERVAL_MAX;
use crate::memory::Memory;
use crate::report::is_managed;
use crate::roster::Roster;
use crate::server::Server;
use crate::service::Service;

/// The time for which a service may have no server that starts, stops or is being proven.
const IDLE_TIMEOUT: Duration = CALL_INTERVAL_MAX.saturating_mul(2);
/// The time that one step may need, in addition to `min_ready`.
const STEP_TIMEOUT: Duration = Duration::from_secs(1800);

/// The current step of a service that is not complete. Its times are those of the calls.
#[derive(Debug, Clone)]
pub(crate) struct Transition {
    /// Working servers are replaced, because of a new version or a drain.
    pub is_rollout: bool,
    /// The old servers, and the wanted ones that are not proven yet.
    remaining: usize,
    step_ends: Duration,
    /// The service is stuck at this time, unless a later call finds a change in progress.
    idle_ends: Duration,
    /// The grant of the last failed start before the step.
    earlier_failure: Option<Revision>,
    failures: Failures,
    called_at: Duration,
}

/// The failed starts of one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failures {
    None,
    /// Each start that is granted after `seen_at` is a later attempt.
    FirstAttempt {
        seen_at: Revision,
    },
    LaterAttempt,
}

impl Transition {
    /// Continues `ongoing` with a call that has planned for the revision `read_at`.
    pub fn follow(
        ongoing: Option<&Transition>,
        is_rollout: bool,
        service: &Service,
        roster: &Roster,
        memory: &Memory,
        read_at: Revision,
    ) -> Transition {
        let (now, remaining) = (memory.calls.now, remaining(service, roster, memory));
        let failed = service
            .template
            .as_ref()
            .and_then(|own| memory.recent_failures(&own.claim).last().map(|failed| failed.granted));

        let is_same_step =
            |step: &&Transition| remaining >= step.remaining && is_rollout == step.is_rollout;
        let Some(step) = ongoing.filter(is_same_step) else {
            return Transition {
                is_rollout,
                remaining,
                step_ends: now + STEP_TIMEOUT + service.min_ready,
                idle_ends: now + IDLE_TIMEOUT,
                earlier_failure: failed,
                failures: Failures::None,
                called_at: now,
            };
        };

        let failed = failed.filter(|granted| Some(*granted) != step.earlier_failure);
        let failures = match (failed, step.failures) {
            (None, _) => Failures::None,
            (Some(_), Failures::None) => Failures::FirstAttempt { seen_at: read_at },
            (Some(granted), Failures::FirstAttempt { seen_at }) if granted > seen_at => {
                Failures::LaterAttempt
            }
            (Some(_), unchanged) => unchanged,
        };

        // A rollout in the queue leaves old servers in place, which needs a person. Any other
        // request just waits for its turn.
        let waits_for_turn = !is_rollout && roster.requests().next().is_some();
        let is_busy = waits_for_turn || is_changing(service, roster, memory);
        let idle_ends = if is_busy { now + IDLE_TIMEOUT } else { step.idle_ends };
        Transition { remaining, idle_ends, failures, called_at: now, ..step.clone() }
    }

    /// `silence` is the time since the last call.
    pub fn is_stuck(&self, silence: Duration) -> bool {
        self.failures == Failures::LaterAttempt
            || self.called_at + silence >= self.step_ends.min(self.idle_ends)
    }

    /// Whether the step goes as planned, so that a rollout may lack servers within its budget.
    pub fn advances(&self, silence: Duration) -> bool {
        self.failures == Failures::None && !self.is_stuck(silence)
    }
}

fn remaining(service: &Service, roster: &Roster, memory: &Memory) -> usize {
    // Replicas that disagree must not take turns to count each other's servers as old.
    let (old, wanted): (Vec<_>, Vec<_>) = roster.servers.iter().partition(|server| {
        server.is_on_draining_worker() || !memory.calls.is_wanted(&server.held.claim)
    });
    let has_run = |server: &&Server| server.held.has_been_ready() && is_managed(server);
    let is_proven = |server: &&Server| memory.history_of(server, service.min_ready).was_proven;

    let proven = wanted.into_iter().filter(is_proven).count();
    old.into_iter().filter(has_run).count() + memory.calls.count().saturating_sub(proven)
}

/// Whether the next step will follow without any help.
fn is_changing(service: &Service, roster: &Roster, memory: &Memory) -> bool {
    let is_on_trial = |server: &Server| {
        server.is_active() && !memory.history_of(server, service.min_ready).was_proven
    };
    roster.servers.iter().any(|server| server.is_changing() || is_on_trial(server))
        || memory.calls.disagreement(service).is_some()
        || !memory.calls.has_seen_all_replicas()
}
