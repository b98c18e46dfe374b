//! The filter of listings and watches.

use portwarden_table::{
    Allocation, Claim, Placement, Selector, State, WorkerName, check_text, limits,
};
use tonic::Status;

use super::convert;
use crate::errors;

/// Selects allocations. All conditions must match; empty conditions match everything.
pub(crate) struct Filter {
    pub worker: Option<WorkerName>,
    /// Matches the labels of the allocation.
    pub selector: Selector,
    pub prefix: String,
    /// A watch also receives the ticks of the cluster clock.
    pub ticks: bool,
    /// A listing of the queue also has the claims whose selection accepts the worker.
    pub selections: bool,
}

impl Filter {
    pub fn parse(worker: &str, selector: &str, prefix: &str) -> Result<Filter, Status> {
        check_text("name_prefix", prefix, limits::NAME_MAX_BYTES).map_err(errors::invalid)?;
        let worker = Some(worker).filter(|name| !name.is_empty());
        Ok(Filter {
            worker: worker.map(|name| convert::worker_name("worker", name)).transpose()?,
            selector: convert::selector(selector)?,
            prefix: prefix.into(),
            ticks: false,
            selections: false,
        })
    }

    pub fn matches(&self, allocation: &Allocation) -> bool {
        self.worker.as_ref().is_none_or(|worker| *worker == allocation.worker)
            && self.matches_name_and_labels(&allocation.claim)
    }

    /// Like [`Filter::matches`], for a claim that is not granted yet. With a filter for a worker,
    /// the claim must name that worker: a claim with a selector matches only with `selections`.
    pub fn matches_claim(&self, claim: &Claim, view: &State) -> bool {
        let is_for = |name| match &claim.placement {
            Placement::Worker(named) => named == name,
            selection => {
                self.selections && view.worker(name).is_some_and(|worker| selection.accepts(worker))
            }
        };
        self.worker.as_ref().is_none_or(is_for) && self.matches_name_and_labels(claim)
    }

    fn matches_name_and_labels(&self, claim: &Claim) -> bool {
        claim.name.as_str().starts_with(self.prefix.as_str())
            && self.selector.matches(&claim.labels)
    }

    /// Returns true if the filter selects allocations by name or label. It then excludes workers
    /// and leases.
    pub fn is_allocations_only(&self) -> bool {
        !self.selector.terms().is_empty() || !self.prefix.is_empty()
    }
}
