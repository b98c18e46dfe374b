//! Keeps the leader's memory of each service, and lets the calls for one service take turns.
//!
//! The memory belongs to one term, and can be evicted between two calls. That delays steps, and
//! lets the planner try a version again whose starts have failed.
//!
//! Observers read only the summary of each service's last call, which needs no turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_planner::{Call, Memory, ServiceId, Summary};
use portwarden_server::{CallError, Deadline, Node, RETRY_AFTER};
use portwarden_table::Leader;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout_at};

/// Most services that the leader remembers for one identity. A further one evicts a service of the
/// same identity, so one caller cannot displace the services of another.
pub(super) const SERVICES_PER_IDENTITY_MAX: usize = 1024;
/// The time without a call after which the leader forgets a service, unless it has servers or
/// failed starts.
const MEMORY_TTL: Duration = Duration::from_secs(600);
/// The time without a call after which a service yields its memory to a further one.
const YIELD_DELAY: Duration = Duration::from_secs(60);
/// How often a node checks whether it leads, to record the time of its election.
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state that each call for a service passes to the next one.
pub(super) struct ServiceState {
    pub memory: Memory,
    /// The origin of the planner's time.
    pub created: Instant,
    /// A command of an earlier call may be in the log, and not yet in the table.
    pub has_step_in_flight: bool,
    /// The identity has too many services, so this memory may not last until the next call.
    pub is_beyond_limit: bool,
}

/// The exclusive right to plan for a service.
pub(super) type ServiceTurn = OwnedMutexGuard<ServiceState>;

/// A copy of the last call for each service.
pub(super) struct LastCalls {
    pub by_service: BTreeMap<ServiceId, LastCall>,
    /// The time for which calls have been able to reach this leader without a break.
    pub reachable_for: Duration,
    /// The age of the newest call that each identity has lost by an eviction.
    evicted: BTreeMap<Option<Arc<str>>, Duration>,
}

pub(super) struct LastCall {
    age: Duration,
    pub summary: Option<Arc<Summary>>,
}

impl LastCalls {
    /// The age of the service's last call, or a lower bound if the leader has no record of one.
    pub fn age_of(&self, id: &ServiceId) -> Duration {
        match (self.by_service.get(id), self.evicted.get(&id.caller)) {
            (Some(call), _) => call.age,
            (None, Some(evicted)) => self.reachable_for.min(*evicted),
            (None, None) => self.reachable_for,
        }
    }
}

pub(crate) struct ServiceTurns {
    desired_state_ttl: Duration,
    registry: Mutex<Registry>,
}

#[derive(Default)]
struct Registry {
    term: Leader,
    /// The services of each identity, by their prefixes.
    by_identity: BTreeMap<Option<Arc<str>>, BTreeMap<String, Entry>>,
    last_expiry: Option<Instant>,
    /// The election, or the end of a later loss of the quorum.
    reachable_since: Option<Instant>,
    /// The newest call that each identity has lost by an eviction.
    evicted_calls: BTreeMap<Option<Arc<str>>, Instant>,
    /// The identities that have called without an access token, and so with a certificate.
    without_token: BTreeSet<Arc<str>>,
}

struct Entry {
    id: ServiceId,
    summary: Option<Arc<Summary>>,
    state: Arc<tokio::sync::Mutex<ServiceState>>,
    first_call: Instant,
    last_call: Instant,
}

impl Entry {
    /// Whether no call has the turn or waits for it, and no step is in flight. Otherwise a new
    /// entry would let a call plan without the steps of the last one.
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.state) == 1
            && self.state.try_lock().is_ok_and(|state| !state.has_step_in_flight)
    }

    fn is_expired(&self, now: Instant) -> bool {
        let has_failed_starts =
            || self.state.try_lock().is_ok_and(|state| state.memory.has_failed_starts());
        let has_servers = self.summary.as_ref().is_some_and(|last| last.has_servers);
        now >= self.last_call + MEMORY_TTL && !has_servers && !has_failed_starts()
    }
}

impl ServiceTurns {
    pub(super) fn new(desired_state_ttl: Duration) -> ServiceTurns {
        ServiceTurns { desired_state_ttl, registry: Mutex::default() }
    }

    /// Waits until the earlier calls for the service have ended.
    pub(super) async fn wait_for_turn(
        &self,
        term: Leader,
        call: &Call,
        deadline: Deadline,
    ) -> Result<ServiceTurn, CallError> {
        let state = self.registry.lock().find_or_add(term, call, self.desired_state_ttl)?;
        timeout_at(deadline, state.lock_owned()).await.map_err(|_| CallError::Expired)
    }

    pub(super) fn record_caller_without_token(&self, name: &Arc<str>) {
        self.registry.lock().without_token.insert(name.clone());
    }

    /// Only the calls of this term count.
    pub(super) fn has_called_without_token(&self, name: &str) -> bool {
        self.registry.lock().without_token.contains(name)
    }

    pub(super) fn last_summary(&self, term: Leader, call: &Call) -> Option<Arc<Summary>> {
        self.registry.lock().entry_of(term, call)?.summary.clone()
    }

    pub(super) fn record_summary(&self, term: Leader, call: &Call, summary: Summary) {
        if let Some(entry) = self.registry.lock().entry_of(term, call) {
            entry.summary = Some(Arc::new(summary));
        }
    }

    pub(super) fn last_calls(&self, term: Leader) -> Result<LastCalls, CallError> {
        let mut registry = self.registry.lock();
        let now = Instant::now();
        let reachable_for = now - registry.enter(term, now)?;

        let entries = registry.by_identity.values().flat_map(BTreeMap::values);
        let copy = |Entry { id, summary, last_call, .. }: &Entry| {
            (id.clone(), LastCall { age: now - *last_call, summary: summary.clone() })
        };
        let calls: Vec<_> = entries.map(copy).collect();
        let evicted = registry.evicted_calls.iter();
        let evicted = evicted.map(|(identity, at)| (identity.clone(), now - *at)).collect();
        drop(registry);

        Ok(LastCalls { by_service: calls.into_iter().collect(), reachable_for, evicted })
    }

    /// Records since when calls can reach this leader. A service is abandoned only if it has had no
    /// call although one was possible.
    pub(crate) async fn follow_leadership(&self, node: &Node) {
        loop {
            match node.leads().filter(|_| node.is_ready()) {
                Some(term) => drop(self.registry.lock().enter(term, Instant::now())),
                None => self.registry.lock().reachable_since = None,
            }
            sleep(LEADERSHIP_CHECK_INTERVAL).await;
        }
    }
}

impl Registry {
    /// Forgets the services of earlier terms. Returns the time since which calls can arrive.
    fn enter(&mut self, term: Leader, now: Instant) -> Result<Instant, CallError> {
        if term < self.term {
            return Err(CallError::NotLeader { leader: None });
        }
        if term > self.term {
            *self = Registry { term, ..Registry::default() };
        }
        Ok(*self.reachable_since.get_or_insert(now))
    }

    fn entry_of(&mut self, term: Leader, call: &Call) -> Option<&mut Entry> {
        let identity = call.caller.as_ref().map(|caller| caller.name.clone());
        self.by_identity.get_mut(&identity).filter(|_| term == self.term)?.get_mut(call.prefix())
    }

    fn find_or_add(
        &mut self,
        term: Leader,
        call: &Call,
        desired_state_ttl: Duration,
    ) -> Result<Arc<tokio::sync::Mutex<ServiceState>>, CallError> {
        let now = Instant::now();
        self.enter(term, now)?;
        self.expire(now);

        let identity = call.caller.as_ref().map(|caller| caller.name.clone());
        let services = self.by_identity.entry(identity.clone()).or_default();
        if let Some(entry) = services.get_mut(call.prefix()) {
            entry.last_call = now;
            return Ok(entry.state.clone());
        }

        let mut is_beyond_limit = false;
        if services.len() >= SERVICES_PER_IDENTITY_MAX {
            let evicted_call = evict_one(services, now)?.last_call;
            is_beyond_limit = now < evicted_call + YIELD_DELAY;
            let newest = self.evicted_calls.entry(identity).or_insert(evicted_call);
            *newest = evicted_call.max(*newest);
        }
        let memory = Memory::new(desired_state_ttl);
        let state =
            ServiceState { memory, created: now, has_step_in_flight: false, is_beyond_limit };
        let state = Arc::new(tokio::sync::Mutex::new(state));
        let entry = Entry {
            id: call.id(),
            summary: None,
            state: state.clone(),
            first_call: now,
            last_call: now,
        };
        services.insert(call.prefix().into(), entry);
        Ok(state)
    }

    /// Forgets the services without recent calls, at most once in each [`MEMORY_TTL`]. No call
    /// lasts that long, and a leader that cannot commit a step for so long has stepped down.
    fn expire(&mut self, now: Instant) {
        if self.last_expiry.is_some_and(|last| now < last + MEMORY_TTL) {
            return;
        }
        self.last_expiry = Some(now);
        self.by_identity.retain(|_, services| {
            services.retain(|_, entry| !entry.is_expired(now));
            !services.is_empty()
        });
    }
}

/// Evicts a service that is no longer called, or else the newest one. A caller visits its services
/// in turn, so evicting the one with the oldest call would evict each of them before its next call.
fn evict_one(services: &mut BTreeMap<String, Entry>, now: Instant) -> Result<Entry, CallError> {
    let idle = || services.iter().filter(|(_, entry)| entry.is_idle());
    let abandoned = idle().find(|(_, entry)| now >= entry.last_call + YIELD_DELAY);
    let evicted = abandoned.or_else(|| idle().max_by_key(|(_, entry)| entry.first_call));

    let name = evicted.map(|(name, _)| name.clone());
    name.and_then(|name| services.remove(&name))
        .ok_or(CallError::Overloaded { retry_after: RETRY_AFTER })
}

#[cfg(test)]
mod tests {
    use portwarden_planner::Service;
    use portwarden_table::make;

    use super::*;

    const TERM: Leader = Leader { term: 1, node: 1 };

    async fn turn(turns: &ServiceTurns, term: Leader, caller: &str, service: &str) -> ServiceTurn {
        let service = Service::stopped(service, Duration::ZERO).unwrap();
        let call = Call::new(Arc::new(service), make::origin_of(caller).caller);
        turns.wait_for_turn(term, &call, Instant::now() + MEMORY_TTL).await.unwrap()
    }

    /// Returns whether the leader remembers an earlier call.
    async fn is_remembered(turns: &ServiceTurns, term: Leader, caller: &str, name: &str) -> bool {
        tokio::time::advance(Duration::from_millis(1)).await;
        turn(turns, term, caller, name).await.created < Instant::now()
    }

    #[tokio::test(start_paused = true)]
    async fn identity_evicts_only_its_own_idle_services() {
        let turns = ServiceTurns::new(Duration::ZERO);
        assert!(!is_remembered(&turns, TERM, "ann", "llm").await);
        turn(&turns, TERM, "bob", "in-doubt").await.has_step_in_flight = true;
        let busy = turn(&turns, TERM, "bob", "busy").await;
        for number in 0..SERVICES_PER_IDENTITY_MAX - 1 {
            assert!(!is_remembered(&turns, TERM, "bob", &format!("s{number}")).await);
        }
        drop(busy);

        for (caller, name) in [("ann", "llm"), ("bob", "in-doubt"), ("bob", "busy"), ("bob", "s0")]
        {
            assert!(is_remembered(&turns, TERM, caller, name).await, "{name}");
        }
        assert!(turn(&turns, TERM, "bob", "s1021").await.is_beyond_limit);
        assert!(!is_remembered(&turns, TERM, "bob", "s1022").await);

        tokio::time::advance(YIELD_DELAY).await;
        assert!(!turn(&turns, TERM, "bob", "later").await.is_beyond_limit);
    }

    #[tokio::test(start_paused = true)]
    async fn memory_ends_with_the_term_or_without_calls() {
        let (turns, next_term) = (ServiceTurns::new(Duration::ZERO), Leader { term: 2, node: 1 });
        assert!(!is_remembered(&turns, TERM, "ann", "llm").await);
        assert!(!is_remembered(&turns, next_term, "ann", "llm").await);
        assert!(is_remembered(&turns, next_term, "ann", "llm").await);

        tokio::time::advance(MEMORY_TTL).await;
        assert!(!is_remembered(&turns, next_term, "ann", "llm").await);
    }
}
