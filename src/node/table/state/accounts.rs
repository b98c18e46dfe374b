//! The caps of an ordinary Unix account (decision 32). `limits` has their values, and the worst
//! case that they allow.
//!
//! Quotas limit ports and GPUs. The caps protect the table itself, so they need no quota, and they
//! include preemptible allocations. Callers with a token or a certificate may serve a whole fleet,
//! and have no caps.

use std::sync::Arc;

use imbl::OrdMap;
use portwarden_identity::is_user_name;

use crate::limits::{
    ACCOUNT_CLAIMS_MAX, ACCOUNT_GANG_MAX, ACCOUNT_LEASES_MAX, ACCOUNT_SHAPE_PORTS_MAX,
    ACCOUNT_SHAPES_MAX, ACCOUNT_SMALL_SHARES_MAX,
};
use crate::values::claim::Claim;

const GIB: u64 = 1 << 30;

/// A kind of object of which an account can have only a limited number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cap {
    /// The claims of a single request. They are never added up.
    Gang,
    Claims,
    SmallShares,
    Leases,
    Shapes,
    ShapePorts,
}

impl Cap {
    /// The name of the objects in messages, and their limit.
    pub(crate) fn limit(self) -> (&'static str, usize) {
        match self {
            Cap::Gang => ("claims in one request", ACCOUNT_GANG_MAX),
            Cap::Claims => ("allocations and waiting claims", ACCOUNT_CLAIMS_MAX),
            Cap::SmallShares => ("GPU shares below 1 GiB", ACCOUNT_SMALL_SHARES_MAX),
            Cap::Leases => ("leases", ACCOUNT_LEASES_MAX),
            Cap::Shapes => ("claims in different waiting requests", ACCOUNT_SHAPES_MAX),
            Cap::ShapePorts => ("ports in different waiting requests", ACCOUNT_SHAPE_PORTS_MAX),
        }
    }

    /// The amounts that these claims count while they wait or are granted.
    pub fn of_claims(claims: &[Arc<Claim>]) -> [(Cap, usize); 2] {
        let gpus = claims.iter().flat_map(|claim| &claim.gpus);
        let small_shares = gpus.map(|request| request.which.count_shares_below(GIB)).sum();
        [(Cap::Claims, claims.len()), (Cap::SmallShares, small_shares)]
    }

    /// The amounts that count once for all waiting requests with the shape of these claims.
    pub fn of_shape(claims: &[Arc<Claim>]) -> [(Cap, usize); 2] {
        let ports = claims.iter().map(|claim| claim.port_count() as usize).sum();
        [(Cap::Shapes, claims.len()), (Cap::ShapePorts, ports)]
    }
}

/// The number of objects of each Unix account. Operators are counted too, because an object does
/// not store the role of its creator.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct AccountCounts(OrdMap<(Arc<str>, Cap), usize>);

impl AccountCounts {
    /// Adds or subtracts objects of `creator`.
    pub fn count(&mut self, creator: Option<&Arc<str>>, amounts: &[(Cap, usize)], is_added: bool) {
        let Some(account) = creator.filter(|name| is_user_name(name)) else { return };
        for &(cap, amount) in amounts {
            let before = self.get(account, cap);
            let after = if is_added { before + amount } else { before - amount };
            match after {
                0 => self.0.remove(&(account.clone(), cap)),
                _ => self.0.insert((account.clone(), cap), after),
            };
        }
    }

    pub fn get(&self, account: &Arc<str>, cap: Cap) -> usize {
        self.0.get(&(account.clone(), cap)).copied().unwrap_or(0)
    }

    pub fn keys(&self) -> impl Iterator<Item = &(Arc<str>, Cap)> {
        self.0.keys()
    }
}
