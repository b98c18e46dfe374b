//! Keeps the leader's memory of each service, and lets the calls for one service take turns.
//!
//! The memory belongs to one term. Losing it only delays steps, so it can be evicted at any time
//! between two calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use portwarden_planner::{Call, Memory};
use portwarden_server::{CallError, Deadline, RETRY_AFTER};
use portwarden_table::Leader;
use portwarden_util::guard;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// Most services that the leader remembers for one identity. A further one evicts the service with
/// the oldest call, so one caller cannot displace the services of another.
const SERVICES_PER_IDENTITY_MAX: usize = 1024;
/// The time without a call after which the leader forgets a service.
const MEMORY_TTL: Duration = Duration::from_secs(600);

/// The state that each call for a service passes to the next one.
pub(super) struct ServiceState {
    pub memory: Memory,
    /// The origin of the planner's time.
    pub created: Instant,
    /// A command of an earlier call may be in the log, and not yet in the table.
    pub has_step_in_flight: bool,
}

/// The exclusive right to plan for a service.
pub(super) type ServiceTurn = OwnedMutexGuard<ServiceState>;

#[derive(Default)]
pub(crate) struct ServiceTurns(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    term: Leader,
    /// The services of each identity, by their prefixes.
    by_identity: BTreeMap<Option<Arc<str>>, BTreeMap<String, Entry>>,
    last_expiry: Option<Instant>,
}

struct Entry {
    state: Arc<tokio::sync::Mutex<ServiceState>>,
    last_call: Instant,
}

impl Entry {
    fn new(now: Instant) -> Entry {
        let state =
            ServiceState { memory: Memory::default(), created: now, has_step_in_flight: false };
        Entry { state: Arc::new(state.into()), last_call: now }
    }

    /// Whether no call has the turn or waits for it, and no step is in flight. Otherwise a new
    /// entry would let a call plan without the steps of the last one.
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.state) == 1
            && self.state.try_lock().is_ok_and(|state| !state.has_step_in_flight)
    }
}

impl ServiceTurns {
    /// Waits until the earlier calls for the service have ended.
    pub(super) async fn wait_for_turn(
        &self,
        term: Leader,
        call: &Call,
        deadline: Deadline,
    ) -> Result<ServiceTurn, CallError> {
        let state = guard(&self.0).find_or_add(term, call)?;
        timeout_at(deadline, state.lock_owned()).await.map_err(|_| CallError::Expired)
    }
}

impl Registry {
    fn find_or_add(
        &mut self,
        term: Leader,
        call: &Call,
    ) -> Result<Arc<tokio::sync::Mutex<ServiceState>>, CallError> {
        let now = Instant::now();
        if term < self.term {
            return Err(CallError::NotLeader { leader: None });
        }
        if term > self.term {
            *self = Registry { term, ..Registry::default() };
        }
        self.expire(now);

        let identity = call.caller.as_ref().map(|caller| caller.name.clone());
        let services = self.by_identity.entry(identity).or_default();
        let name = call.prefix().to_string();
        if services.len() >= SERVICES_PER_IDENTITY_MAX && !services.contains_key(&name) {
            let idle = services.iter().filter(|(_, entry)| entry.is_idle());
            let oldest =
                idle.min_by_key(|(_, entry)| entry.last_call).map(|(name, _)| name.clone());
            services.remove(&oldest.ok_or(CallError::Overloaded { retry_after: RETRY_AFTER })?);
        }

        let entry = services.entry(name).or_insert_with(|| Entry::new(now));
        entry.last_call = now;
        Ok(entry.state.clone())
    }

    /// Forgets the services without recent calls, at most once in each [`MEMORY_TTL`]. No call
    /// lasts that long, and a leader that cannot commit a step for so long has stepped down.
    fn expire(&mut self, now: Instant) {
        if self.last_expiry.is_some_and(|last| now < last + MEMORY_TTL) {
            return;
        }
        self.last_expiry = Some(now);
        self.by_identity.retain(|_, services| {
            services.retain(|_, entry| now < entry.last_call + MEMORY_TTL);
            !services.is_empty()
        });
    }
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
        let turns = ServiceTurns::default();
        assert!(!is_remembered(&turns, TERM, "ann", "llm").await);
        turn(&turns, TERM, "bob", "in-doubt").await.has_step_in_flight = true;
        let busy = turn(&turns, TERM, "bob", "busy").await;
        for number in 0..SERVICES_PER_IDENTITY_MAX - 1 {
            assert!(!is_remembered(&turns, TERM, "bob", &format!("s{number}")).await);
        }
        drop(busy);

        for (caller, name) in [("ann", "llm"), ("bob", "in-doubt"), ("bob", "busy"), ("bob", "s1")]
        {
            assert!(is_remembered(&turns, TERM, caller, name).await, "{name}");
        }
        assert!(!is_remembered(&turns, TERM, "bob", "s0").await);
    }

    #[tokio::test(start_paused = true)]
    async fn memory_ends_with_the_term_or_without_calls() {
        let (turns, next_term) = (ServiceTurns::default(), Leader { term: 2, node: 1 });
        assert!(!is_remembered(&turns, TERM, "ann", "llm").await);
        assert!(!is_remembered(&turns, next_term, "ann", "llm").await);
        assert!(is_remembered(&turns, next_term, "ann", "llm").await);

        tokio::time::advance(MEMORY_TTL).await;
        assert!(!is_remembered(&turns, next_term, "ann", "llm").await);
    }
}
