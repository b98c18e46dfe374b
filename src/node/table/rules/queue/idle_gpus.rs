//! Stops allocations with idle GPUs, so that a waiting request fits (decision 31).
//!
//! The table has no samples of usage. The leader names the idle allocations, and the table finds
//! those without which a head would fit. They are stopped like the victims of a preemption.

use std::sync::Arc;

use itertools::Itertools as _;

use super::preemption::least_loss;
use crate::command::outcome::Outcome;
use crate::command::refusal::Refusal;
use crate::limits::{LINES_MAX, PLACEMENT_CANDIDATES_MAX};
use crate::placement::budget::Budget;
use crate::placement::candidates::Order;
use crate::placement::claimant::QueueSearch;
use crate::placement::queue_search::Clearance;
use crate::placement::worker_copies::{Names, candidates_for};
use crate::rules::change::Change;
use crate::state::State;
use crate::values::allocation::Allocation;
use crate::values::lifecycle::StopCause;
use crate::values::names::{InstanceName, Token};
use crate::values::place::Place;
use crate::values::request::{Request, Status};

type Allocations = Vec<Arc<Allocation>>;

impl State {
    /// Finds the first heads that would fit without some of these idle allocations, each with the
    /// fewest that it needs. An allocation is returned for at most one head. With `may_stop`, the
    /// result has only what [`Command::StopIdle`](crate::Command) would accept.
    ///
    /// This may update the index of free capacity, so it must be called on a copy of the table.
    pub fn blocked_by_idle(
        &mut self,
        idle: &[Arc<Allocation>],
        may_stop: bool,
    ) -> Vec<(Arc<Request>, Allocations)> {
        self.refresh_free_index();
        let mut idle = idle.to_vec();
        let mut blocked = Vec::new();
        let heads = self.queue.heads.iter().map(|order_key| self.queue.get(order_key.arrived));
        for head in heads.filter(|head| head.wants_gpus()).take(LINES_MAX) {
            let found = self.find_idle(head, &idle, may_stop, &mut Budget::default());
            if let Some((_, needed)) = found {
                idle.retain(|held| needed.iter().all(|other| other.name() != held.name()));
                blocked.push((head.clone(), needed));
            }
        }
        blocked
    }

    /// Finds places for the head, and the idle allocations that hold them.
    fn find_idle(
        &self,
        head: &Request,
        idle: &[Arc<Allocation>],
        may_stop: bool,
        budget: &mut Budget,
    ) -> Option<(Vec<Place>, Allocations)> {
        let is_allowed = |held: &Allocation| {
            self.quota_for(&held.owner, held.grant.by.as_deref()).max_idle.is_some()
                && held.owner != head.owner
                && !head.preemptible
                && head.priority >= held.priority
        };
        let idle = idle.iter().filter(|held| !held.overdue && (!may_stop || is_allowed(held)));
        let idle = idle.collect_vec();
        let waits_for_owner = head.is_over_quota() || head.status == Status::AwaitsOutgoing;
        if idle.is_empty() || head.has_hard_reservation() || waits_for_owner {
            return None;
        }

        let leaving = self.leaving().take(PLACEMENT_CANDIDATES_MAX);
        let workers = leaving.chain(idle.iter().copied()).map(|held| &held.worker).collect_vec();
        let names = |claim, budget: &mut _| -> Names<'_> {
            Box::new(candidates_for(self, claim, Order::Policy, budget).chain(workers.clone()))
        };
        let is_idle = |held: &Allocation| idle.iter().any(|other| other.name() == held.name());
        // A holder that is already leaving may be enough.
        let may_end = |held: &Allocation| self.is_leaving_for_good(held) || is_idle(held);
        let Clearance { places, holders } =
            least_loss(QueueSearch::of(self, head), names, may_end, |_| 0, budget)?;

        let holders = holders.into_iter().filter(|held| is_idle(held)).cloned().collect_vec();
        (!holders.is_empty() && self.has_room_for_reservation(&places)).then_some((places, holders))
    }
}

impl Change<'_> {
    /// Stops those of the idle allocations that the waiting request needs.
    pub(crate) fn stop_idle(
        &mut self,
        name: &InstanceName,
        idle: &[(InstanceName, Token)],
    ) -> Result<Outcome, Refusal> {
        let refusal = || {
            let what = "stopping these idle allocations for it is not allowed, or would not help";
            Refusal::NotProven { name: name.clone(), what: what.into() }
        };
        let head = self.state.request(name).filter(|head| self.state.queue.is_head(head));
        let head = head.cloned().ok_or_else(refusal)?;

        let current = |(name, token): &(InstanceName, Token)| {
            self.state.allocation(name).filter(|held| held.token == *token).cloned()
        };
        let idle = idle.iter().filter_map(current).collect_vec();
        self.state.refresh_free_index();
        let found = self.with_budget(|state, budget| state.find_idle(&head, &idle, true, budget));
        let (places, victims) = found.ok_or_else(refusal)?;

        self.stop_victims(&head, places, &victims, StopCause::Idle);
        Ok(Outcome::Waiting(self.state.queue.get(head.arrived).clone()))
    }
}
