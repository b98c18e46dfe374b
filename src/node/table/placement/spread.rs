//! The first criterion of the policy `Spread`: a claim prefers the workers with the fewest servers
//! of its [`Service`] (decision 56).
//!
//! # Example
//!
//! Two workers have eight GPUs each, and jobs use three of `w1`. A service starts three servers:
//!
//! ```text
//! claim  servers on w1, w2  idle GPUs  worker
//! a      0, 0               5, 8       w2, which is emptier
//! b      0, 1               5, 7       w1, which has fewer servers
//! c      1, 1               4, 7       w2, which is emptier
//! ```
//!
//! The preference only reorders the first [`PLACEMENT_CANDIDATES_MAX`] candidates of the index of
//! free capacity. It reads them only up to the first one without a server.
//!
//! A claim can also name [preferred workers](Claim::preferred). These come before all others, and
//! among them again those with the fewest servers.

use std::sync::Arc;

use itertools::{Either, Itertools as _};

use super::budget::{Budget, LOOKUP_STEPS};
use crate::limits::PLACEMENT_CANDIDATES_MAX;
use crate::state::State;
use crate::state::servers::{ServerCounts, Service};
use crate::state::worker::WorkerPhase;
use crate::values::claim::{Claim, Policy};
use crate::values::names::WorkerName;
use crate::values::owner::Owner;

/// The servers from which the claims of one request keep away.
#[derive(Clone)]
pub(crate) struct Spread {
    owner: Owner,
    servers: ServerCounts,
}

impl Spread {
    /// Returns `None` if no claim has this preference.
    pub(crate) fn of(state: &State, owner: &Owner, claims: &[Arc<Claim>]) -> Option<Spread> {
        let applies = claims.iter().any(|claim| claim.placement.policy() == Policy::Spread);
        applies.then(|| Spread { owner: owner.clone(), servers: state.indexes.servers.clone() })
    }

    /// The number of servers on this worker from which the claim keeps away.
    pub(crate) fn servers_on(&self, claim: &Claim, worker: &WorkerName) -> u64 {
        Service::of(&self.owner, claim).map_or(0, |service| self.servers.on(&service, worker))
    }

    /// The key by which [`reorder`] sorts a worker.
    pub(crate) fn order_of(&self, claim: &Claim, worker: &WorkerName) -> (bool, u64) {
        (!claim.preferred().contains(worker), self.servers_on(claim, worker))
    }

    /// Counts an earlier claim of the same gang.
    pub(super) fn add(&mut self, claim: &Claim, worker: &WorkerName) {
        self.servers.count(&self.owner, claim, worker, true);
    }
}

/// Runs a search with the preference, and again without it if that fails. Another order of the
/// workers can exceed the limits of a search, and a preference must cause no refusal.
pub(crate) fn with_fallback<T, E>(
    spread: Option<Spread>,
    budget: &mut Budget,
    search: impl Fn(Option<&Spread>, &mut Budget) -> Result<T, E>,
) -> Result<T, E> {
    if let Some(spread) = spread {
        let spent_before = budget.spent();
        if let Ok(found) = search(Some(&spread), budget) {
            return Ok(found);
        }
        budget.refund_to(spent_before);
    }
    search(None, budget)
}

/// Sorts the candidates of a claim by their number of servers, after its preferred workers. Equal
/// ones keep their order.
pub(crate) fn reorder<'a, I: Iterator<Item = &'a WorkerName>>(
    state: &'a State,
    spread: Option<&Spread>,
    claim: &Claim,
    names: I,
    budget: &mut Budget,
) -> impl Iterator<Item = &'a WorkerName> + use<'a, I> {
    let applies = claim.placement.policy() == Policy::Spread && budget.can_afford_preferences();
    let Some(spread @ Spread { owner, servers }) = spread.filter(|_| applies) else {
        return Either::Left(names);
    };

    let preferred = claim.preferred().iter().filter_map(|name| state.worker(name));
    let preferred = preferred.filter(|on| on.phase == WorkerPhase::Ready).map(|on| &on.name);
    let preferred = preferred.sorted_by_cached_key(|name| spread.servers_on(claim, name));
    budget.add_overhead(LOOKUP_STEPS * claim.preferred().len() as u64);

    let mut sorted = FewestServers {
        names,
        service: Service::of(owner, claim).expect("a claim that spreads has a service"),
        servers: servers.clone(),
        examined: 0,
        deferred: Vec::new(),
        sorted: None,
    };
    let first = sorted.next();
    budget.add_overhead(LOOKUP_STEPS * sorted.examined as u64);
    Either::Right(preferred.chain(first).chain(sorted))
}

/// Yields the workers without a server as it finds them, and afterwards the others.
struct FewestServers<'a, I> {
    names: I,
    service: Service,
    servers: ServerCounts,
    examined: usize,
    /// The examined workers that have servers, each with their number.
    deferred: Vec<(u64, &'a WorkerName)>,
    /// The rest of the deferred workers, once no further worker is examined.
    sorted: Option<std::vec::IntoIter<(u64, &'a WorkerName)>>,
}

impl<'a, I: Iterator<Item = &'a WorkerName>> Iterator for FewestServers<'a, I> {
    type Item = &'a WorkerName;

    fn next(&mut self) -> Option<&'a WorkerName> {
        while self.examined < PLACEMENT_CANDIDATES_MAX
            && let Some(name) = self.names.next()
        {
            self.examined += 1;
            match self.servers.on(&self.service, name) {
                0 => return Some(name),
                count => self.deferred.push((count, name)),
            }
        }

        let sorted = self.sorted.get_or_insert_with(|| {
            self.deferred.sort_by_key(|(count, _)| *count);
            std::mem::take(&mut self.deferred).into_iter()
        });
        sorted.next().map(|(_, name)| name).or_else(|| self.names.next())
    }
}
