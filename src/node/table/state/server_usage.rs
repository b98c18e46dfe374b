//! Counts what the servers of `Reconcile` hold, for the rules of `server_quota.rs`.

use imbl::OrdMap;

use super::indexes::count;
use crate::values::allocation::Allocation;
use crate::values::names::WorkerName;
use crate::values::owner::Owner;
use crate::values::quota::Usage;

/// The usage of each owner's servers of `Reconcile`, and of their vacancies. A clone is O(1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServerUsage {
    pub(super) sums: OrdMap<Owner, Usage>,
    /// The number of an owner's servers that share each GPU.
    pub(super) shares: OrdMap<(Owner, WorkerName, u32), u64>,
}

impl ServerUsage {
    /// Adds an allocation or subtracts it, if it is such a server.
    pub(super) fn count(&mut self, held: &Allocation, is_added: bool) {
        if !held.is_reconciled() {
            return;
        }

        let mut repeated = 0;
        for gpu in held.gpus.iter().filter(|gpu| !gpu.exclusive) {
            let key = (held.owner.clone(), held.worker.clone(), gpu.index);
            let others = self.shares.get(&key).map_or(0, |all| all - u64::from(!is_added));
            repeated += u64::from(others > 0);
            count(&mut self.shares, &key, is_added);
        }

        let sum = self.sums.entry(held.owner.clone()).or_default();
        sum.count(held, is_added);
        sum.gpus = if is_added { sum.gpus - repeated } else { sum.gpus.wrapping_add(repeated) };
        if *sum == Usage::default() {
            self.sums.remove(&held.owner);
        }
    }
}
