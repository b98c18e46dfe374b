//! Equal shares: within a priority, the owner who is on the fewest GPUs goes first (decision 31).
//!
//! # Example
//!
//! A worker has four GPUs. ann holds three with long jobs, and bob one with a short job. Both have
//! more jobs waiting.
//!
//! ```text
//! bob's job ends   ann is on 3 GPUs and bob on 0, so bob gets the GPU again,
//!                  although it is ann's turn.
//! ann's job ends   ann is on 2 GPUs and bob on 1, so bob gets this GPU too. Now each has two.
//! ```
//!
//! Each head stores its [`Standing`], because that is a part of its order key, by which all indexes
//! are ordered.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools as _;

use super::dispatch::HEAD_WORK;
use crate::limits::LINES_MAX;
use crate::placement::budget::{Budget, LOOKUP_STEPS};
use crate::rules::change::Change;
use crate::state::State;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::names::{Millis, Revision};
use crate::values::owner::Owner;
use crate::values::place::Place;
use crate::values::request::{Request, RequestOptions, Standing};

/// A line without a turn for this long goes before the others, whatever its owner holds.
const PASSED_OVER_DELAY: Millis = Millis(86_400_000);
/// A head lets another owner complete a turn only if it has waited for this long. The clock is too
/// coarse to tell the rounds of shorter jobs apart.
const ROUND_MIN: Millis = Millis(60_000);
/// The number of later heads that are tried to complete a turn. Each costs a search.
const TURN_CANDIDATES_MAX: usize = 16;

impl State {
    /// The standing of a request that arrives now. Preemptible requests are compared by preemptible
    /// allocations, and a request without GPUs does not compete for them.
    pub(crate) fn standing_of_new(
        &self,
        owner: &Owner,
        claims: &[Arc<Claim>],
        options: RequestOptions,
    ) -> Standing {
        if claims.iter().all(|claim| claim.gpus.is_none()) || options.kind().is_move() {
            Standing::Holds(0)
        } else if options.preemptible {
            Standing::Holds(self.preemptible_usage_of(owner).gpus)
        } else {
            Standing::Holds(self.usage_of(owner).gpus)
        }
    }

    /// The standing that a head should have now.
    pub(super) fn standing_of(&self, head: &Request) -> Standing {
        match (head.reservation(), head.standing) {
            _ if head.guarantee().is_some() => Standing::Reserved(Revision(0)),
            (Some(_), standing @ Standing::Reserved(_)) => standing,
            (Some(_), _) => Standing::Reserved(Revision(self.revision.0 + 1)),
            _ if self.passed_over_in(head) == Millis(0) => Standing::PassedOver,
            _ => self.standing_of_new(&head.owner, &head.claims, head.options()),
        }
    }

    /// The time until a head counts as passed over, and goes first whatever its owner holds.
    pub(super) fn passed_over_in(&self, head: &Request) -> Millis {
        // An owner whose jobs run for weeks must not gain a GPU each day. So the delay is longer
        // while the job of the owner's last turn still runs. That job may never end, so the delay
        // is only as long as the head had waited before that turn.
        let delay = if self.indexes.gpu_jobs.contains_key(&head.turn) {
            PASSED_OVER_DELAY.max(head.turn_clock.since(head.arrived_clock))
        } else {
            PASSED_OVER_DELAY
        };
        Millis(delay.0.saturating_sub(self.clock.now.since(head.turn_clock).0))
    }

    /// The other owners who have just started a job on these workers ahead of the head, and are
    /// still on fewer GPUs than it requests.
    fn owners_in_turn(
        &self,
        head: &Request,
        places: &[Place],
        budget: &mut Budget,
    ) -> BTreeSet<Owner> {
        let workers = places.iter().filter_map(|place| self.worker(&place.worker));
        let names = workers.flat_map(|worker| &worker.gpus).flat_map(|gpu| gpu.holders.keys());

        let mut owners = BTreeSet::new();
        for held in names.filter_map(|name| self.allocation(name)) {
            budget.add_overhead(LOOKUP_STEPS);
            if held.grant.clock == self.clock.now
                && held.owner != head.owner
                && self.usage_of(&held.owner).gpus < head.gpu_count()
            {
                owners.insert(held.owner.clone());
            }
        }
        owners
    }

    /// Stores the first request of a line with its current standing.
    pub(super) fn put_head(&mut self, head: Request) -> Arc<Request> {
        let head = Arc::new(Request { standing: self.standing_of(&head), ..head });
        self.queue.replace_head(head.clone());
        head
    }
}

impl Change<'_> {
    /// Grants a later head instead of letting this one reserve these places, if that continues the
    /// turn of another owner. Returns true if it does.
    ///
    /// For example, ann's jobs need all 8 GPUs, and bob's need one. In his turn, bob gets a GPU of
    /// the free worker. ann now holds fewer, but has to wait for his job in any case. If she
    /// reserved at once, 7 GPUs would be idle in each of his turns. So he starts up to 8 jobs.
    pub(super) fn continue_turn_before(&mut self, head: &Request, places: &[Place]) -> bool {
        if head.reservation().is_some() || self.state.clock.now.since(head.turn_clock) < ROUND_MIN {
            return false;
        }
        let owners = self.with_budget(|state, budget| state.owners_in_turn(head, places, budget));
        if owners.is_empty() {
            return false;
        }

        let Some((next, free)) = self.next_that_fits(head) else { return false };
        if !owners.contains(&next.owner) {
            return false;
        }
        self.state.queue.scans.schedule_head(head.order_key());
        self.grant(&next, free);
        true
    }

    /// The first later head of the same priority that could start now, with its places.
    fn next_that_fits(&mut self, head: &Request) -> Option<(Arc<Request>, Vec<Place>)> {
        let queue = &self.state.queue;
        let later = queue.heads.range(head.order_key().next()..).take(TURN_CANDIDATES_MAX);
        let later = later.map(|order_key| queue.get(order_key.arrived).clone());
        let equals = later.filter(|next| next.priority == head.priority && !next.preemptible);

        for next in equals.collect_vec() {
            if self.state.excess(&next.owner, &next.claims, next.order_key()).is_none()
                && let Some(places) = self.find_free_places(&next, None)
            {
                return Some((next, places));
            }
        }
        None
    }

    /// Updates the standings of an owner's heads after a grant or the end of an allocation.
    ///
    /// An owner can have lines on every worker. To bound the work, this covers only its first
    /// heads, and those that name the allocation's worker. `Dispatch` corrects the others when it
    /// examines them.
    pub(crate) fn update_standings(&mut self, held: &Allocation) {
        if held.gpus.is_empty() {
            return;
        }
        let index = &self.state.queue.heads_by_owner;
        let owner = &held.owner;
        let all = index.entries_from((owner.clone(), None)).take_while(|((of, _), _)| of == owner);
        let first = all.take(LINES_MAX).map(|(_, arrived)| *arrived);
        let heads = first.chain(index.values((owner.clone(), Some(held.worker.clone()))));
        for arrived in heads.collect::<BTreeSet<_>>() {
            let head = self.state.queue.get(arrived);
            if self.state.standing_of(head) != head.standing {
                self.state.put_head(Request::clone(head));
                self.work += HEAD_WORK;
            }
        }
    }
}
