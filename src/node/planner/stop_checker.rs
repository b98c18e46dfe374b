//! Follows each server that its scheduler has stopped too early to do without a replacement, until
//! the table grants one. The planner's tests and the simulation of the cluster both use this. It
//! reads only events, and shares no rule with the planner or the queue.
//!
//! The replacement is due as soon as the old server has ended. `docs/guides/schedulers.md` lists
//! the exceptions:
//!
//! - A request of a higher priority has come in between.
//! - A worker or a GPU has gone out of service.
//! - The old server has not ended in time.
//! - The scheduler has stopped calling.

use std::sync::Arc;

use portwarden_table::{Allocation, Claim, Departure, Event, State, WorkerPhase};

#[derive(Default)]
pub struct StopChecker(Vec<Followed>);

struct Followed {
    stopped: Arc<Allocation>,
    /// The priority of the replacement.
    priority: i32,
    /// Other resources have become free since the stop.
    has_freed_more: bool,
    is_withdrawn: bool,
}

/// The events after a stop, if none of the exceptions applies.
#[derive(Debug)]
pub enum StopOutcome {
    /// This server was granted.
    Replaced(Arc<Allocation>),
    /// The scheduler has withdrawn its request for a replacement of this server.
    Withdrawn(Arc<Allocation>),
    /// This server has ended, and its service has got no other one.
    Lost(Arc<Allocation>),
}

impl StopChecker {
    pub fn follow(&mut self, stopped: Arc<Allocation>, priority: i32) {
        self.0.push(Followed { stopped, priority, has_freed_more: false, is_withdrawn: false });
    }

    /// Takes the events of a command or a `Dispatch`, and the table after it.
    pub fn observe(&mut self, events: &[Event], state: &State) -> Vec<StopOutcome> {
        let mut outcomes = Vec::new();
        for event in events {
            if let Event::Allocated(new) = event
                && *new.name() == new.claim.server_name()
                && let Some(at) = self.position_of_replaced(new)
            {
                self.0.remove(at);
                outcomes.push(StopOutcome::Replaced(new.clone()));
            }
            self.0.retain_mut(|followed| !followed.is_excused_by(event, state));
        }

        if !state.needs_dispatch() {
            let has_ended = |followed: &mut Followed| followed.has_ended(state);
            outcomes.extend(self.0.extract_if(.., has_ended).map(Followed::into_outcome));
        }
        outcomes
    }

    /// Prefers the server of the same slot.
    fn position_of_replaced(&self, new: &Allocation) -> Option<usize> {
        let all = self.0.iter().enumerate();
        let own = all.filter(|(_, followed)| followed.has_service_of(&new.claim, &new.grant.by));
        own.min_by_key(|(_, old)| old.stopped.claim.slot != new.claim.slot).map(|(at, _)| at)
    }
}

impl Followed {
    fn has_service_of(&self, claim: &Claim, sent_by: &Option<Arc<str>>) -> bool {
        let service = |claim: &Claim| claim.labels.get("portwarden/service").cloned();
        service(claim) == service(&self.stopped.claim) && *sent_by == self.stopped.grant.by
    }

    /// One of several ranks may stay for ever on a dead machine, which must delay nothing.
    fn has_ended(&self, state: &State) -> bool {
        let has_ranks = self.stopped.claim.nodes() > 1;
        state.ranks_of(&self.stopped).iter().all(|held| has_ranks && held.is_out_of_contact())
    }

    fn has_rank(&self, held: &Allocation) -> bool {
        held.claim.server_name() == *self.stopped.name()
    }

    /// Whether the replacement has another owner, because its caller has joined or left a team.
    fn frees_quota(&self, state: &State) -> bool {
        state.requests().any(|request| {
            self.has_service_of(&request.claims[0], &request.requested_by)
                && request.owner != self.stopped.owner
        })
    }

    fn is_excused_by(&mut self, event: &Event, state: &State) -> bool {
        let is_excused = match event {
            Event::Queued(request) => request.priority > self.priority,
            Event::Allocated(held) => {
                held.priority > self.priority && held.grant.waited.0 == 0 && !self.has_ended(state)
            }
            Event::Worker(worker) => {
                self.has_freed_more = true;
                worker.phase != WorkerPhase::Ready || !worker.quarantined_gpus.is_empty()
            }
            Event::WorkerRemoved(_) => true,
            Event::Overdue(held) => self.has_rank(held),
            Event::Dequeued { request, why }
                if request.claims[0].slot == self.stopped.claim.slot =>
            {
                self.is_withdrawn |= matches!(why, Departure::Stopped { .. });
                *why == Departure::LeaseEnded
            }
            Event::Released { allocation, .. } => {
                self.has_freed_more |= !self.has_rank(allocation) || self.frees_quota(state);
                false
            }
            // A vacancy expires without an event.
            Event::Tick(_) => {
                self.has_freed_more |= state.vacancies().next().is_some();
                false
            }
            Event::Dequeued { .. } | Event::VacancyEnded(_) | Event::Quota(_) => {
                self.has_freed_more |= !self.has_ended(state);
                false
            }
            _ => false,
        };

        // A request that was already waiting may fit only now.
        let is_outranked = || state.requests().any(|request| request.priority > self.priority);
        is_excused || self.has_freed_more && is_outranked()
    }

    fn into_outcome(self) -> StopOutcome {
        if self.is_withdrawn {
            StopOutcome::Withdrawn(self.stopped)
        } else {
            StopOutcome::Lost(self.stopped)
        }
    }
}
