//! Finds the ranks of a server, and the rules of their vacancies (see `rules/ranks.rs`).

use std::sync::Arc;

use smallvec::SmallVec;

use super::State;
use super::servers::is_same_service;
use crate::levels::RANKS_LEVEL;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::ranks::{ServerRank, name_of_rank, slot_of_server};
use crate::values::vacancy::Vacancy;

impl State {
    /// The rank of a claim, if the table has the rules for ranks.
    pub fn rank_of(&self, claim: &Claim) -> Option<ServerRank> {
        claim.rank().filter(|_| self.feature_level >= RANKS_LEVEL)
    }

    /// The existing ranks of the allocation's server, in order. A server on one machine is its own
    /// only rank. Anybody can copy a name, so the ranks must also have the same caller.
    pub fn ranks_of(&self, held: &Allocation) -> SmallVec<&Arc<Allocation>, 1> {
        let Some(ServerRank { server, nodes, .. }) = self.rank_of(&held.claim) else {
            return self.allocation(held.name()).into_iter().collect();
        };

        let names = (0..nodes).filter_map(|number| name_of_rank(&server, number));
        let named = names.filter_map(|name| self.allocation(&name));
        named
            .filter(|other| other.grant.by == held.grant.by && other.claim.nodes() == nodes)
            .collect()
    }

    /// Whether preemptible jobs may borrow the vacancy. That of a rank can wait for half an hour,
    /// until the other ranks have places too. Its first 30 s are for a restart without a delay.
    pub(crate) fn is_lent(&self, vacancy: &Vacancy) -> bool {
        vacancy.is_prolonged(self.clock.now) && self.rank_of(&vacancy.ended.claim).is_some()
    }

    /// Whether the vacancy is that of a rank which the next version of its server lacks. No server
    /// could store a fallback for that rank, so the vacancy takes that part.
    pub(crate) fn is_kept_for_rollback(&self, vacancy: &Vacancy) -> bool {
        let ended = &vacancy.ended;
        let Some(rank) = self.rank_of(&ended.claim).filter(|rank| rank.number > 0) else {
            return false;
        };

        let slot = slot_of_server(vacancy.slot());
        let is_smaller = |claim: &Claim, by: &Option<Arc<str>>| {
            *by == ended.grant.by
                && is_same_service(claim, &ended.claim)
                && claim.nodes() <= rank.number
        };
        let successor = self.queue.for_slot(&slot).filter(|next| next.guarantee().is_some());
        let occupants = self.occupants(&slot);
        let mut servers = occupants.iter().chain(self.places_kept_for(&slot));
        successor.is_some_and(|next| is_smaller(&next.claims[0], &next.requested_by))
            || servers.any(|held| is_smaller(&held.claim, &held.grant.by))
    }

    /// Whether a claim of the same owner may use a vacancy that is kept for a rollback. That ends
    /// the vacancy, so only another version of the same server may do it. Restarts and further
    /// servers of a failing version would give the place away.
    pub(crate) fn is_left_to(&self, vacancy: &Vacancy, claim: &Claim) -> bool {
        let Some(slot) = &claim.slot else { return false };
        is_same_service(claim, &vacancy.ended.claim)
            && slot_of_server(slot) == slot_of_server(vacancy.slot())
            && self.is_kept_for_rollback(vacancy)
            && self.places_kept_for(slot).all(|held| held.claim.labels != claim.labels)
    }
}
