//! The leader's memory of one service: the recent calls, the age of each server's condition, and
//! the failed starts.
//!
//! A timer that can lead to a stop uses the service's own clock. That starts at 0 with the first
//! call, and stands still while no calls arrive. So neither an election nor an outage makes a wish
//! expire, or a server count as proven. Offers and starts use the real time, like the grants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Allocation, Claim, InstanceName, Request, WorkerName, limits};

use crate::servers::{Condition, Roster, Server};
use crate::service::{Service, Version};

/// The most that the clock advances between two calls.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(5);
/// The time for which a count or a version stays wanted after a call. It outlasts a call that times
/// out, and the restart of a replica.
const WISH_TTL: Duration = Duration::from_secs(20);
/// Most different wishes. A further one evicts the oldest.
const WISHES_MAX: usize = 32;
/// The time for which a failed start makes claims avoid its worker, and slows its slot down.
const FAILURE_TTL: Duration = Duration::from_secs(600);
/// The time after which a grant is offered a second time. It doubles with each further offer,
/// because several `run`s for each grant would add to the load that delays them.
const OFFER_TTL: Duration = Duration::from_secs(7);
/// The number of starts that a slot gets without a delay, until one of its servers is proven.
const IMMEDIATE_STARTS: u32 = 2;
/// The interval of its further starts. The slot holds its next grant meanwhile, so this must be
/// shorter than [`limits::COLLECT_MAX_MS`].
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Memory {
    clock: Duration,
    /// The real time of the last call.
    now: Duration,
    /// The different wishes of the last [`WISH_TTL`], each with the time of its last call. The
    /// oldest is first.
    wishes: Vec<(Wish, Duration)>,
    /// Wishes up to this time may be missing.
    wishes_since: Duration,
    servers: BTreeMap<InstanceName, Observation>,
    slots: BTreeMap<InstanceName, Starts>,
    /// The last failure of each worker and version. The oldest is first.
    failed_starts: Vec<FailedStart>,
    /// The number of servers that were tried in vain for a replacement in place.
    pub(crate) failed_trials: usize,
}

/// The request of one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wish {
    pub count: usize,
    pub version: Option<Version>,
    priority: i32,
}

#[derive(Debug)]
struct Observation {
    held: Arc<Allocation>,
    condition: Condition,
    since: Duration,
    /// The server was seen starting, and is neither proven nor has it failed yet.
    is_new: bool,
    offers: u32,
    /// The time from which the grant may be offered again.
    offer_ends: Duration,
}

/// The starts of a slot since its last proven server.
#[derive(Debug)]
struct Starts {
    count: u32,
    last: Duration,
}

/// The way in which a server has failed. The table does not store the ends of allocations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// No `run` has collected the grant.
    Uncollected,
    /// `description` is a predicate, such as "exited with 1".
    Ended { exit_code: Option<i32>, description: String },
    /// The server still exists, and has an unhealthy mark with this reason.
    Unhealthy(String),
}

#[derive(Debug, Clone)]
pub(crate) struct FailedStart {
    pub claim: Arc<Claim>,
    pub worker: WorkerName,
    pub failure: Failure,
    at: Duration,
}

impl Memory {
    // Calls.

    /// Advances the clock, and records the wish of a call. `now` is any monotonic time.
    pub(crate) fn record_call(&mut self, service: &Service, now: Duration) {
        if !self.wishes.is_empty() {
            self.clock += now.saturating_sub(self.now).min(CLOCK_STEP_MAX);
        }
        self.now = now;
        let clock = self.clock;

        let (count, priority) = (service.count, service.priority);
        let wish = Wish { count, version: service.version().cloned(), priority };
        self.wishes.retain(|(other, at)| *other != wish && clock < *at + WISH_TTL);
        self.wishes.push((wish, clock));
        if self.wishes.len() > WISHES_MAX {
            self.wishes_since = self.wishes.remove(0).1;
        }

        self.failed_starts.retain(|failed| now < failed.at + FAILURE_TTL);
        self.slots.retain(|_, starts| now < starts.last + FAILURE_TTL);
    }

    fn wishes(&self) -> impl Iterator<Item = &Wish> {
        self.wishes.iter().map(|(wish, _)| wish)
    }

    /// The latest wish for another count or version, and the time for which it still counts.
    pub(crate) fn other_wish(&self, service: &Service) -> Option<(&Wish, Duration)> {
        let differs =
            |wish: &Wish| wish.count != service.count || wish.version.as_ref() != service.version();
        let (wish, at) = self.wishes.iter().rfind(|(wish, _)| differs(wish))?;
        Some((wish, (*at + WISH_TTL).saturating_sub(self.clock)))
    }

    /// The time until every replica that still runs has certainly called.
    pub(crate) fn all_wishes_known_in(&self) -> Duration {
        (self.wishes_since + WISH_TTL).saturating_sub(self.clock)
    }

    pub(crate) fn knows_all_wishes(&self) -> bool {
        self.all_wishes_known_in().is_zero()
    }

    /// The highest count of the recent calls.
    pub(crate) fn count(&self) -> usize {
        self.wishes().map(|wish| wish.count).max().unwrap_or(0)
    }

    /// Whether no recent call has had the version of this claim.
    pub(crate) fn is_outdated(&self, claim: &Claim) -> bool {
        self.knows_all_wishes() && !self.wishes().any(|wish| wish.has_version(claim))
    }

    /// Like [`Memory::is_outdated`], but a request must also have a wanted priority.
    pub(crate) fn is_outdated_request(&self, request: &Request) -> bool {
        let wants =
            |wish: &Wish| wish.has_version(&request.claims[0]) && wish.priority == request.priority;
        self.knows_all_wishes() && !self.wishes().any(wants)
    }

    // Servers.

    /// Records the conditions of the servers. `failure_of` looks up a server that has ended.
    pub(crate) fn observe(
        &mut self,
        roster: &Roster,
        min_ready: Duration,
        failure_of: impl Fn(&InstanceName) -> Option<Failure>,
    ) {
        let is_present = |name: &InstanceName| {
            roster.servers.binary_search_by(|server| server.name().cmp(name)).is_ok()
        };
        let ended: Vec<_> = self.servers.extract_if(.., |name, _| !is_present(name)).collect();
        for (name, seen) in ended.into_iter().filter(|(_, seen)| seen.is_new) {
            match failure_of(&name) {
                // The only replica that has received the grant may have died.
                Some(Failure::Uncollected) if seen.offers < 2 => {}
                Some(failure) => self.record_failure(&seen.held, failure),
                None => {}
            }
        }

        for server in &roster.servers {
            self.observe_server(server, min_ready);
        }
    }

    fn observe_server(&mut self, server: &Server, min_ready: Duration) {
        let Server { held, condition, .. } = server;
        let clock = self.clock;
        let seen = self.servers.entry(held.name().clone()).or_insert_with(|| Observation {
            held: held.clone(),
            condition: *condition,
            since: clock,
            is_new: *condition == Condition::Starting,
            offers: 0,
            offer_ends: Duration::ZERO,
        });
        if seen.condition != *condition {
            (seen.condition, seen.since) = (*condition, clock);
        }
        if !seen.is_new {
            return;
        }

        match condition {
            Condition::Working if clock >= seen.since + min_ready => {
                seen.is_new = false;
                self.record_success(held);
            }
            Condition::Unhealthy | Condition::Dead => {
                seen.is_new = false;
                let reason = held.unhealthy.as_ref().map(|mark| mark.reason.clone());
                self.record_failure(held, Failure::Unhealthy(reason.unwrap_or_default()));
            }
            _ => {}
        }
    }

    /// The time until the server has been in its condition for `min_ready`.
    pub(crate) fn settles_in(&self, server: &Server, min_ready: Duration) -> Duration {
        let seen = self.servers.get(server.name());
        let seen = seen.filter(|seen| seen.condition == server.condition);
        let since = seen.map_or(self.clock, |seen| seen.since);
        (since + min_ready).saturating_sub(self.clock)
    }

    // Failed starts.

    fn record_failure(&mut self, held: &Allocation, failure: Failure) {
        self.forget_failure(held);
        let (claim, worker) = (held.claim.clone(), held.worker.clone());
        self.failed_starts.push(FailedStart { claim, worker, failure, at: self.now });

        // A claim cannot avoid more workers.
        if self.failed_starts.len() > limits::EXCLUSIONS_MAX {
            self.failed_starts.remove(0);
        }
    }

    fn record_success(&mut self, held: &Allocation) {
        self.forget_failure(held);
        if let Some(slot) = &held.claim.slot {
            self.slots.remove(slot);
        }
    }

    /// The labels contain the version.
    fn forget_failure(&mut self, held: &Allocation) {
        self.failed_starts.retain(|failed| {
            failed.worker != held.worker || failed.claim.labels != held.claim.labels
        });
    }

    /// The recent failures of the caller's version, the newest first.
    pub(crate) fn failed_starts<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = &'a FailedStart> {
        self.failed_starts.iter().rev().filter(|failed| service.has_version(&failed.claim))
    }

    /// The worker on which starts fail, if there is only one. A server that becomes unhealthy may
    /// be overloaded, and so says nothing about its worker.
    pub(crate) fn broken_worker<'a>(&'a self, service: &'a Service) -> Option<&'a WorkerName> {
        let failed = self.failed_starts(service).exactly_one().ok()?;
        (!matches!(failed.failure, Failure::Unhealthy(_))).then_some(&failed.worker)
    }

    // Offers.

    /// Whether a replica has recently received this grant.
    pub(crate) fn is_offered(&self, held: &Allocation) -> bool {
        self.servers.get(held.name()).is_some_and(|seen| self.now < seen.offer_ends)
    }

    /// The time for which a new grant is withheld, because the starts of its slot keep failing.
    pub(crate) fn start_delay(&self, held: &Allocation) -> Duration {
        let is_first_offer = self.servers.get(held.name()).is_none_or(|seen| seen.offers == 0);
        let starts = held.claim.slot.as_ref().and_then(|slot| self.slots.get(slot));
        match starts {
            Some(starts) if is_first_offer && starts.count >= IMMEDIATE_STARTS => {
                (starts.last + RESTART_INTERVAL).saturating_sub(self.now)
            }
            _ => Duration::ZERO,
        }
    }

    pub(crate) fn record_offer(&mut self, held: &Allocation) {
        let Some(seen) = self.servers.get_mut(held.name()) else { return };
        seen.offer_ends = self.now + OFFER_TTL * 2_u32.saturating_pow(seen.offers);
        seen.offers += 1;

        if seen.offers == 1
            && let Some(slot) = &held.claim.slot
        {
            let count = self.slots.get(slot).map_or(0, |starts| starts.count) + 1;
            self.slots.insert(slot.clone(), Starts { count, last: self.now });
        }
    }
}

impl Wish {
    fn has_version(&self, claim: &Claim) -> bool {
        self.version.as_ref().is_some_and(|version| version.matches(claim))
    }
}
