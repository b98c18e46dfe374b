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

use super::dispatch::HEAD_WORK;
use crate::limits::LINES_MAX;
use crate::rules::change::Change;
use crate::state::State;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::names::{Millis, Revision};
use crate::values::owner::Owner;
use crate::values::request::{Request, Standing};

/// A line without a turn for this long goes before the others, whatever its owner holds.
const PASSED_OVER_DELAY: Millis = Millis(3_600_000);

impl State {
    /// The standing of a request that arrives now. Preemptible requests are compared by preemptible
    /// allocations, and a request without GPUs does not compete for them.
    pub(crate) fn standing_of_new(
        &self,
        owner: &Owner,
        claims: &[Arc<Claim>],
        preemptible: bool,
    ) -> Standing {
        if claims.iter().all(|claim| claim.gpus.is_none()) {
            Standing::Holds(0)
        } else if preemptible {
            Standing::Holds(self.preemptible_usage_of(owner).gpus)
        } else {
            Standing::Holds(self.usage_of(owner).gpus)
        }
    }

    /// The standing that a head should have now.
    pub(super) fn standing_of(&self, head: &Request) -> Standing {
        match (head.reservation(), head.standing) {
            (Some(_), standing @ Standing::Reserved(_)) => standing,
            (Some(_), _) => Standing::Reserved(Revision(self.revision.0 + 1)),
            _ if self.clock.now.since(head.turn_clock) >= PASSED_OVER_DELAY => Standing::PassedOver,
            _ => self.standing_of_new(&head.owner, &head.claims, head.preemptible),
        }
    }

    /// Stores the first request of a line with its current standing.
    pub(super) fn put_head(&mut self, head: Request) -> Arc<Request> {
        let head = Arc::new(Request { standing: self.standing_of(&head), ..head });
        self.queue.replace_head(head.clone());
        head
    }
}

impl Change<'_> {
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
