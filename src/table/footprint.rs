//! The part of the table that one Unix account fills, and its limits (decision 32).
//!
//! Quotas limit ports and GPUs. These limits protect the table itself, so they need no quota, and they include
//! preemptible allocations. Callers with a token or a certificate may serve a whole fleet, and have no such limits.

use std::sync::Arc;

use imbl::OrdMap;
use itertools::Itertools as _;
use portwarden_identity::is_user_name;

use crate::claim::Claim;
use crate::limits::{
    ACCOUNT_MAX_BYTES, ACCOUNT_OBJECTS_MAX, ACCOUNT_SMALL_SHARES_MAX, OPERATOR_RESERVE_DIVISOR,
};
use crate::owner::Owner;
use crate::refusal::Refusal;
use crate::rules::change::{Change, check_room};
use crate::state::State;

/// The name and the limit of each amount in a [`Footprint`].
const LIMITS: [(&str, usize); 4] = [
    ("allocations and waiting claims", ACCOUNT_OBJECTS_MAX),
    ("bytes in claims and their labels", ACCOUNT_MAX_BYTES),
    ("GPU shares below 1 GiB", ACCOUNT_SMALL_SHARES_MAX),
    ("leases", ACCOUNT_OBJECTS_MAX),
];
const GIB: u64 = 1 << 30;

/// An estimate of the memory for the fixed parts of a claim, its allocation and their indexes.
pub const CLAIM_BYTES: usize = 1400;
/// An estimate of the memory for the agent's copy of an allocation. `portwarden up` runs the agent in the node's process.
pub(crate) const CLAIM_COPY_BYTES: usize = 500;

/// An amount for each of the [`LIMITS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Footprint([usize; LIMITS.len()]);

impl Footprint {
    pub const LEASE: Footprint = Footprint([0, 0, 0, 1]);

    pub fn of(claims: &[Arc<Claim>]) -> Footprint {
        let bytes = claims.iter().map(|claim| CLAIM_BYTES + claim.data_bytes());
        let gpus = claims.iter().flat_map(|claim| &claim.gpus);
        let small_shares = gpus.map(|request| request.which.count_shares_below(GIB));
        Footprint([claims.len(), bytes.sum(), small_shares.sum(), 0])
    }

    /// The amounts that count against the limits.
    fn amounts(self) -> [usize; LIMITS.len()] {
        let [claims, bytes, small_shares, leases] = self.0;
        [claims, bytes + claims * CLAIM_COPY_BYTES, small_shares, leases]
    }
}

/// The footprint of each Unix account that has any.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Footprints(OrdMap<Arc<str>, Footprint>);

impl Footprints {
    /// Adds or subtracts an object of `creator`.
    pub fn count(&mut self, creator: Option<&Arc<str>>, object: Footprint, is_added: bool) {
        let Some(account) = creator.filter(|name| is_user_name(name)) else { return };
        let sums = self.0.entry(account.clone()).or_default();
        for (sum, amount) in sums.0.iter_mut().zip(object.0) {
            *sum = if is_added { *sum + amount } else { *sum - amount };
        }
        if *sums == Footprint::default() {
            self.0.remove(account);
        }
    }
}

impl State {
    /// The amounts that an account has, each with its name and its limit.
    fn footprint_of(&self, account: &str) -> [(usize, (&'static str, usize)); LIMITS.len()] {
        let parts = [&self.indexes.footprints, &self.queue.footprints]
            .map(|of| of.0.get(account).copied().unwrap_or_default().amounts());
        std::array::from_fn(|i| (parts.iter().map(|part| part[i]).sum(), LIMITS[i]))
    }

    /// Describes the accounts that have used 95 % of a limit. A gang can be refused before the limit is reached exactly.
    pub fn full_accounts(&self) -> impl Iterator<Item = String> {
        let accounts = self.indexes.footprints.0.keys().merge(self.queue.footprints.0.keys());
        accounts.dedup().filter_map(|account| {
            let mut amounts = self.footprint_of(account).into_iter();
            let (have, (what, limit)) =
                amounts.find(|(have, (_, most))| *have >= most / 20 * 19)?;
            Some(format!(
                "{account} has {have} {what}; the limit of an ordinary account is {limit}"
            ))
        })
    }
}

impl Change<'_> {
    /// Refuses new objects with which an ordinary Unix user would exceed a limit of its account.
    pub(crate) fn check_footprint(&self, more: Footprint) -> Result<(), Refusal> {
        let Some(user) = self.caller.filter(|caller| caller.is_limited_to_own()) else {
            return Ok(());
        };
        let more = more.amounts();
        for ((have, (what, limit)), more) in
            self.state.footprint_of(&user.name).into_iter().zip(more)
        {
            if more > 0 && have + more > limit {
                let owner = Owner::of(Some(&user.name));
                return Err(Refusal::OwnerAtLimit { owner, what, limit: limit as u64 });
            }
        }
        Ok(())
    }

    /// Like [`check_room`], for a limit of which only operators can use the last part.
    pub(crate) fn check_shared_room(
        &self,
        what: &'static str,
        have: usize,
        more: usize,
        limit: usize,
    ) -> Result<(), Refusal> {
        let reserve = if self.is_by_operator() { 0 } else { limit / OPERATOR_RESERVE_DIVISOR };
        check_room(what, have, more, limit - reserve)
    }
}
