//! The leader's memory of one service: the recent calls, the failed starts, the age of each
//! server's status, and the offers of each grant.
//!
//! The ages use the clock of the calls (`calls.rs`). Offers and starts use the real time, like the
//! grants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_table::{Allocation, AllocationStatus, Claim, InstanceName, Revision};

use crate::calls::RecentCalls;
use crate::evidence::{Checks, Evidence, Failure};
use crate::failed_starts::{FAILURE_TTL, FailedStarts, RecentFailures};
use crate::roster::Roster;
use crate::server::Server;
use crate::service::Service;

/// The time after which a grant is offered a second time. It doubles with each further offer,
/// because several `run`s for each grant would add to the load that delays them.
const OFFER_TTL: Duration = Duration::from_secs(7);
/// The number of starts that a slot gets without a delay, until one of its servers is proven.
const IMMEDIATE_STARTS: u32 = 2;
/// The interval of its further starts. The slot holds its next grant meanwhile, so this must be
/// shorter than [`COLLECT_MAX_MS`](portwarden_table::limits::COLLECT_MAX_MS).
const RESTART_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Memory {
    pub(crate) calls: RecentCalls,
    pub(crate) failed_starts: FailedStarts,
    servers: BTreeMap<InstanceName, Observation>,
    slots: BTreeMap<InstanceName, Starts>,
    /// The position of the first server to try for a replacement in place. Earlier calls have tried
    /// those before it in vain.
    pub(crate) next_candidate: usize,
    /// The service has had a server or a request since its last deletion.
    pub(crate) has_started: bool,
}

#[derive(Debug)]
struct Observation {
    /// The ranks at the time of `first_seen`.
    ranks: Vec<Arc<Allocation>>,
    first_seen: Duration,
    status: AllocationStatus,
    since: Duration,
    checks: Option<Checks>,
    /// The first time at which the server was active.
    ready_since: Option<Duration>,
    was_proven: bool,
    /// The server was seen starting, and is neither proven nor has it failed yet.
    is_start_undecided: bool,
    /// The server has started while another one was on a draining worker.
    has_started_during_drain: bool,
    /// The count of the service when the server was first seen.
    first_count: usize,
    offers: u32,
    /// The time from which the grant may be offered again.
    offer_ends: Duration,
}

/// The facts about a server that the table does not store.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ServerHistory {
    /// The time until the server has had its status for `min_ready`.
    pub settles_in: Duration,
    /// The further time for which it must pass its checks to be proven.
    pub proven_in: Duration,
    pub has_failed_last_check: bool,
    pub was_proven: bool,
    /// It first became active at least `min_ready` ago.
    pub is_past_start: bool,
    pub has_started_during_drain: bool,
    /// The service wants fewer servers than at the start of this one.
    pub has_count_fallen: bool,
}

/// The starts of a slot since its last proven server.
#[derive(Debug)]
struct Starts {
    count: u32,
    last: Duration,
}

impl Memory {
    /// A count or a version stays wanted for `desired_state_ttl` after its last call.
    pub fn new(desired_state_ttl: Duration) -> Memory {
        Memory {
            calls: RecentCalls::new(desired_state_ttl),
            failed_starts: FailedStarts::default(),
            servers: BTreeMap::new(),
            slots: BTreeMap::new(),
            next_candidate: 0,
            has_started: false,
        }
    }

    /// Whether a start has failed. Forgetting that could allow an early stop, whereas the loss of
    /// the rest of this memory only delays steps.
    pub fn has_failed_starts(&self) -> bool {
        !self.failed_starts.is_empty()
    }

    /// `now` is any monotonic time.
    pub(crate) fn record_call(&mut self, service: &Service, now: Duration) {
        self.calls.record(service, now);
        self.has_started &= service.template.is_some();
        self.failed_starts.retain_versions(|claim| self.calls.is_wanted(claim));
        self.slots.retain(|_, starts| now < starts.last + FAILURE_TTL);
    }

    pub(crate) fn recent_failures<'a>(&'a self, claim: &'a Claim) -> RecentFailures<'a> {
        self.failed_starts.recent(claim, self.calls.now)
    }

    // Servers.

    /// Records the status of each server, and the failures of those that have ended.
    pub(crate) fn observe(
        &mut self,
        roster: &Roster,
        min_ready: Duration,
        evidence: &impl Evidence,
    ) {
        self.has_started |= !roster.servers.is_empty() || roster.requests().next().is_some();

        let find = |name: &InstanceName| {
            let at = roster.servers.binary_search_by(|server| server.name().cmp(name)).ok()?;
            Some(&roster.servers[at])
        };
        for (name, seen) in self.servers.iter_mut().filter(|(_, seen)| seen.is_start_undecided) {
            if find(name).is_some_and(|server| server.ranks.len() >= seen.ranks.len()) {
                continue;
            }
            seen.is_start_undecided = false;

            // The table stops all ranks at the first failure, so only one rank can have failed.
            match seen.ranks.iter().find_map(|held| Some((held, evidence.failure_of(held.name())?))) {
                // The only replica that has received the grant may have died.
                Some((_, Failure::Uncollected)) if seen.offers < 2 => {}
                Some((held, failure)) => {
                    let took = self.calls.clock - seen.first_seen;
                    self.failed_starts.record(held, failure, took, self.calls.now);
                }
                None => {}
            }
        }
        self.servers.retain(|name, _| find(name).is_some());

        let drain = roster.counted().filter_map(|server| server.drain).min();
        for server in &roster.servers {
            let checks = evidence.checks_of(server.name());
            let checks = checks.filter(|_| !planted::is(Bug::FailedChecksIgnored));
            self.observe_server(server, checks, drain);
            self.judge_start(server, min_ready);
        }
    }

    fn observe_server(&mut self, server: &Server, checks: Option<Checks>, drain: Option<Revision>) {
        let (status, clock) = (server.status, self.calls.clock);
        let is_starting = status == AllocationStatus::Starting;
        let seen = self.servers.entry(server.name().clone()).or_insert_with(|| Observation {
            ranks: server.ranks.clone(),
            first_seen: clock,
            status,
            since: clock,
            checks,
            ready_since: None,
            was_proven: false,
            is_start_undecided: is_starting,
            // A new leader has not seen the start.
            has_started_during_drain: drain
                .is_some_and(|drain| is_starting || server.held.grant.gang > drain),
            first_count: self.calls.count(),
            offers: 0,
            offer_ends: Duration::ZERO,
        });

        seen.checks = checks;
        if seen.status != status {
            (seen.status, seen.since) = (status, clock);
        }
        if status == AllocationStatus::Active {
            seen.ready_since.get_or_insert(clock);
        }
    }

    /// Records that a server is proven, or that its start has failed.
    fn judge_start(&mut self, server: &Server, min_ready: Duration) {
        let is_proven =
            server.is_active() && self.history_of(server, min_ready).proven_in.is_zero();
        let seen = self.servers.get_mut(server.name()).expect("it was just observed");

        if is_proven && !std::mem::replace(&mut seen.was_proven, true) {
            seen.is_start_undecided = false;
            for held in &server.ranks {
                self.failed_starts.record_success(held);
            }
            if let Some(slot) = server.slot() {
                self.slots.remove(&slot);
            }
        } else if let Some((held, failure)) = visible_failure(server)
            && std::mem::take(&mut seen.is_start_undecided)
        {
            let took = self.calls.clock - seen.first_seen;
            self.failed_starts.record(held, failure, took, self.calls.now);
        }
    }

    pub(crate) fn history_of(&self, server: &Server, min_ready: Duration) -> ServerHistory {
        let seen = self.servers.get(server.name()).filter(|seen| seen.status == server.status);
        let Some(seen) = seen else {
            return ServerHistory {
                settles_in: min_ready,
                proven_in: min_ready,
                ..ServerHistory::default()
            };
        };

        let left_since = |since: Duration| (since + min_ready).saturating_sub(self.calls.clock);
        let checks_pass_in = match seen.checks {
            None => Duration::ZERO,
            Some(Checks::Failing) => min_ready,
            Some(Checks::PassedFor(span)) => min_ready.saturating_sub(span),
        };
        ServerHistory {
            settles_in: left_since(seen.since),
            proven_in: left_since(seen.since).max(checks_pass_in),
            has_failed_last_check: seen.checks == Some(Checks::Failing),
            was_proven: seen.was_proven,
            is_past_start: seen.ready_since.is_some_and(|since| left_since(since).is_zero()),
            has_started_during_drain: seen.has_started_during_drain,
            has_count_fallen: self.calls.count() < seen.first_count,
        }
    }

    // Offers.

    /// Whether a replica has recently received the grants of this server.
    pub(crate) fn is_offered(&self, server: &Server) -> bool {
        self.servers.get(server.name()).is_some_and(|seen| self.calls.now < seen.offer_ends)
    }

    /// The time for which a new server is withheld, because the starts of its slot keep failing.
    pub(crate) fn start_delay(&self, server: &Server) -> Duration {
        let is_first_offer = self.servers.get(server.name()).is_none_or(|seen| seen.offers == 0);
        match server.slot().and_then(|slot| self.slots.get(&slot)) {
            Some(starts) if is_first_offer && starts.count >= IMMEDIATE_STARTS => {
                (starts.last + RESTART_INTERVAL).saturating_sub(self.calls.now)
            }
            _ => Duration::ZERO,
        }
    }

    pub(crate) fn record_offer(&mut self, server: &Server) {
        let now = self.calls.now;
        let Some(seen) = self.servers.get_mut(server.name()) else { return };
        seen.offer_ends = now + OFFER_TTL * 2_u32.saturating_pow(seen.offers);
        seen.offers += 1;

        if seen.offers == 1
            && let Some(slot) = server.slot()
        {
            let count = self.slots.get(&slot).map_or(0, |starts| starts.count) + 1;
            self.slots.insert(slot, Starts { count, last: now });
        }
    }
}

/// A failure that the table shows while the server exists, with the rank to blame. The loss of a
/// machine is none, because it says nothing about the version.
fn visible_failure(server: &Server) -> Option<(&Arc<Allocation>, Failure)> {
    if let Some(held) = server.orphaned_rank().filter(|_| server.is_dead()) {
        let description = "left orphaned processes".into();
        return Some((held, Failure::Ended { exit_code: None, description }));
    }
    if server.status != AllocationStatus::Unhealthy || server.lost_rank().is_some() {
        return None;
    }
    server.ranks.iter().find_map(|held| Some((held, Failure::Unhealthy(held.failed_check()?.into()))))
}
