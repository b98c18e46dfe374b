//! Claims: the requests for ports and GPUs, as clients send them.
//!
//! The table stores each [`Claim`] in the allocation that was granted for it. So it can recognise a
//! retried request, and find a replacement for a port later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use itertools::Either;

use super::collections::{SmallList, SmallMap};
use super::difference::Difference;
use super::extensions::ClaimExtensions;
use super::gpu_filter::{GpuFilter, GpuKind};
use super::holder::Holder;
use super::invalid::{Invalid, check_count, check_text};
use super::liveness::Liveness;
use super::names::{
    ITEM_BYTES, InstanceName, Labels, LeaseId, Millis, Port, PortName, RangeName, Uid, WorkerName,
    label_bytes,
};
use super::selector::Selector;
use super::worker_spec::GpuShare;
use crate::limits::*;

/// The request of one instance. A retry must be equal to the first request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Claim {
    pub name: InstanceName,
    pub uid: Uid,
    /// A slot admits one instance and its replacement (`rules::replicas`). The name begins with it.
    pub slot: Option<InstanceName>,
    pub placement: Placement,
    /// The claims of a gang that set this get different workers.
    pub distinct_worker: bool,
    pub exclusions: Exclusions,
    pub ports: PortRequests,
    pub gpus: Option<Box<GpuRequest>>,
    /// The number of CPUs; 0 if the claim requests none.
    pub cpus: u32,
    /// Host memory; 0 if the claim requests none.
    pub memory_bytes: u64,
    pub lease: Option<LeaseId>,
    /// The time that the allocation may stay `Reserved`. `None` means the default of the server.
    pub confirm_within: Option<Millis>,
    /// Whether the allocation is `Bound` from the start, for clients that do not confirm.
    pub bound: bool,
    pub labels: Labels,
    /// The name of the instance's program, for display only. A retry may have another one.
    pub program: Option<Arc<str>>,
    /// The handle of an instance that already runs on the requested ports and GPUs (see
    /// `rules::adopt`).
    pub adopt: Option<Arc<Liveness>>,
    /// A retry may have another one.
    pub holder: Holder,
    pub extensions: ClaimExtensions,
}

/// The claims of one request. Most requests have one, which needs no heap allocation.
pub type ClaimList = SmallList<Arc<Claim>>;

/// The port requests of one claim. A single one needs no heap allocation.
pub type PortRequests = SmallList<PortRequest>;

/// The GPUs that a claim must not get, by worker and index. An empty set stands for the whole
/// worker.
pub type Exclusions = BTreeMap<WorkerName, BTreeSet<u32>>;

/// The workers on which an instance may run.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Placement {
    Worker(WorkerName),
    Select { selector: Selector, policy: Policy },
}

impl Placement {
    /// The order in which workers are tried. It also applies to the GPUs on a worker if the GPU
    /// request has no policy of its own. For a claim that names its worker, this is `Binpack`.
    pub fn policy(&self) -> Policy {
        match self {
            Placement::Worker(_) => Policy::Binpack,
            Placement::Select { policy, .. } => *policy,
        }
    }

    /// The worker, if the claim names one.
    pub fn worker(&self) -> Option<&WorkerName> {
        match self {
            Placement::Worker(name) => Some(name),
            Placement::Select { .. } => None,
        }
    }
}

/// The preference among the workers or GPUs that fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub enum Policy {
    /// The fullest one that fits, which keeps others free for large requests.
    #[default]
    Binpack,
    /// The emptiest one, among the workers with the fewest servers of the same service.
    Spread,
}

/// A request for ports of one range. `range` defaults to the first range of the worker.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct PortRequest {
    pub name: Option<PortName>,
    pub range: Option<RangeName>,
    pub ports: Ports,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Ports {
    /// This many ports, in any order.
    Count(u32),
    /// This port and the next ones; the number is their count. If no range is named, they may be in
    /// any range of the worker.
    Specific(Port, u32),
    /// This many contiguous ports.
    Contiguous(u32),
}

impl Ports {
    /// The number of requested ports.
    pub fn count(self) -> u32 {
        match self {
            Ports::Count(n) | Ports::Specific(_, n) | Ports::Contiguous(n) => n,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct GpuRequest {
    pub which: GpuChoice,
    /// Whether to prefer full or empty GPUs. `None` means the policy of the placement.
    pub policy: Option<Policy>,
    pub filter: GpuFilter,
}

impl From<GpuChoice> for GpuRequest {
    fn from(which: GpuChoice) -> GpuRequest {
        GpuRequest { which, policy: None, filter: GpuFilter::default() }
    }
}

impl GpuRequest {
    /// Whether a GPU of this kind can serve the request.
    pub(crate) fn accepts(&self, kind: &GpuKind) -> bool {
        self.filter.accepts(&kind.model, kind.memory_bytes)
            && !(self.avoids(kind) && self.filter.models.is_empty())
    }

    /// Whether this GPU is unsuitable by default: it is minor ([`GpuKind::is_minor`]), and the
    /// request names neither an index nor an amount of memory. Such a request gets it only if it
    /// names the model, and no other GPU is free.
    pub(crate) fn avoids(&self, kind: &GpuKind) -> bool {
        kind.is_minor
            && matches!(self.which, GpuChoice::Count(_, GpuShare::Exclusive))
            && self.filter.min_memory_bytes == 0
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum GpuChoice {
    /// This many GPUs of one worker, and the same share of each.
    Count(u32, GpuShare),
    /// The GPUs with these indexes, each with its own share.
    Indexes(SmallMap<u32, GpuShare>),
}

impl GpuChoice {
    /// Chooses the GPUs with these indexes, and the same share of each.
    pub fn indexes(indexes: impl IntoIterator<Item = u32>, share: GpuShare) -> GpuChoice {
        GpuChoice::Indexes(indexes.into_iter().map(|index| (index, share)).collect())
    }

    /// The number of requested GPUs.
    pub fn count(&self) -> usize {
        match self {
            GpuChoice::Count(n, _) => *n as usize,
            GpuChoice::Indexes(shares) => shares.len(),
        }
    }

    /// The most memory that is requested of one GPU. `None` if all GPUs are requested whole.
    pub(crate) fn largest_share_bytes(&self) -> Option<u64> {
        let bytes = self.shares().filter_map(|share| match share {
            GpuShare::MemoryBytes(bytes) => Some(bytes),
            GpuShare::Exclusive => None,
        });
        bytes.max()
    }

    /// The number of GPUs of which less than this much memory is requested.
    pub(crate) fn count_shares_below(&self, limit_bytes: u64) -> usize {
        let is_below =
            |share: &_| matches!(share, GpuShare::MemoryBytes(bytes) if *bytes < limit_bytes);
        match self {
            GpuChoice::Count(count, share) => usize::from(is_below(share)) * *count as usize,
            GpuChoice::Indexes(shares) => shares.values().filter(|share| is_below(share)).count(),
        }
    }

    /// The requested shares. A share that is the same for all GPUs appears once.
    pub(crate) fn shares(&self) -> impl Iterator<Item = GpuShare> {
        match self {
            GpuChoice::Count(_, share) => Either::Left(std::iter::once(*share)),
            GpuChoice::Indexes(shares) => Either::Right(shares.values().copied()),
        }
    }
}

impl Claim {
    /// An estimate of the memory for the parts whose size the caller chooses.
    pub fn data_bytes(&self) -> usize {
        let terms = match &self.placement {
            Placement::Worker(_) => 0,
            Placement::Select { selector, .. } => selector.data_bytes(),
        };
        let slot = self.slot.as_ref().map_or("", InstanceName::as_str);
        let names = self.name.as_str().len() + self.uid.as_str().len() + slot.len();
        let models = self.gpus.iter().flat_map(|gpus| &gpus.filter.models);
        let models: usize = models.map(|model| ITEM_BYTES + model.len()).sum();
        let port_names =
            self.ports.iter().map(|ask| ask.name.as_ref().map_or("", PortName::as_str));
        let ports: usize = port_names.map(|name| ITEM_BYTES + name.len()).sum();
        let exclusions = self.exclusions.iter();
        let exclusions: usize =
            exclusions.map(|(on, gpus)| ITEM_BYTES + on.as_str().len() + 4 * gpus.len()).sum();
        let labels = label_bytes(&self.labels);
        let preferred: usize = self.preferred().iter().map(|on| ITEM_BYTES + on.as_str().len()).sum();
        names + terms + ports + models + exclusions + preferred + labels + self.holder.data_bytes()
    }

    /// The workers on which the instance should start if it can.
    pub fn preferred(&self) -> &[WorkerName] {
        self.extensions.prefer.as_deref().unwrap_or_default()
    }

    pub(crate) fn has_selector(&self) -> bool {
        matches!(self.placement, Placement::Select { .. })
    }

    /// Whether two claims of one gang need different workers.
    pub(crate) fn repels(&self, other: &Claim) -> bool {
        self.distinct_worker && other.distinct_worker
    }

    pub(crate) fn names_ports(&self) -> bool {
        self.ports.iter().any(|ask| matches!(ask.ports, Ports::Specific(..)))
    }

    /// The number of requested ports.
    pub(crate) fn port_count(&self) -> u64 {
        self.ports.iter().map(|request| u64::from(request.ports.count())).sum()
    }

    /// Checks all limits that the field types do not enforce themselves.
    ///
    /// # Errors
    ///
    /// Returns the first field that is outside its limits or conflicts with another field. A claim
    /// that requests no resources is invalid too.
    pub fn validate(&self) -> Result<(), Invalid> {
        if let Some(slot) = &self.slot
            && !self.name.as_str().starts_with(slot.as_str())
        {
            return Err(Invalid::new("slot", slot, format!("a prefix of the name {}", self.name)));
        }
        check_count("labels", self.labels.len(), LABELS_MAX)?;
        check_count("prefer", self.preferred().len(), PREFERRED_WORKERS_MAX)?;

        check_count("exclude", self.exclusions.len(), EXCLUSIONS_MAX)?;
        for gpus in self.exclusions.values() {
            check_count("exclude.gpus", gpus.len(), GPUS_PER_WORKER_MAX)?;
            if let Some(index) = gpus.last().filter(|index| **index > GPU_INDEX_MAX) {
                return Err(Invalid::new("exclude.gpus", index, format!("0 to {GPU_INDEX_MAX}")));
            }
        }

        self.validate_ports()?;
        if let Some(gpus) = &self.gpus {
            Self::validate_gpus(gpus)?;
        }
        check_count("cpus", self.cpus as usize, CPUS_MAX)?;
        check_count("memory_bytes", self.memory_bytes as usize, MEMORY_MAX_BYTES)?;
        if let Some(span) = self.confirm_within {
            Millis::span("confirm_within", span.0)?;
        }
        if self.is_only_counted() && self.counted().next().is_none() {
            let limit = "at least one, unless GPUs, CPUs or memory are requested";
            return Err(Invalid::new("ports", 0, limit));
        }

        check_text("program", self.program.as_deref().unwrap_or_default(), PROGRAM_MAX_BYTES)?;
        if let Holder::Run(requester) = &self.holder {
            requester.validate().map_err(|e| e.within("holder.run"))?;
        }
        if self.holder == Holder::Handover
            && (self.lease.is_some() || self.bound || self.adopt.is_some())
        {
            let limit = "used without lease, bound and adopt, because `portwarden run` confirms \
                         the allocation on its own lease";
            return Err(Invalid::new("holder", "handover", limit));
        }
        if let Some(handle) = &self.adopt {
            self.validate_adoption(handle)?;
        } else if let Some(is_ready) = self.extensions.is_ready {
            return Err(Invalid::new("ready", is_ready, "absent in a claim that does not adopt"));
        }
        Ok(())
    }

    fn validate_ports(&self) -> Result<(), Invalid> {
        check_count("ports", self.ports.len(), PORT_REQUESTS_MAX)?;

        let mut total: u32 = 0;
        let mut specific = BTreeSet::new();
        let mut named = BTreeSet::new();
        for (i, request) in self.ports.iter().enumerate() {
            let count = request.ports.count();
            if count == 0 || count > PORTS_PER_CLAIM_MAX {
                let field = match request.ports {
                    Ports::Contiguous(_) | Ports::Specific(..) => "contiguous",
                    Ports::Count(_) => "count",
                };
                let limit = format!("1 to {PORTS_PER_CLAIM_MAX}");
                return Err(Invalid::new(format!("ports[{i}].{field}"), count, limit));
            }
            total += count;

            if let Ports::Specific(first, count) = request.ports {
                if first.run_of(count).count() < count as usize {
                    let limit = format!("at most {}", 65_536 - count);
                    return Err(Invalid::new(format!("ports[{i}].first"), first, limit));
                }
                if let Some(port) = first.run_of(count).find(|port| !specific.insert(*port)) {
                    let limit = "requested only once in a claim";
                    return Err(Invalid::new(format!("ports[{i}].specific"), port, limit));
                }
            }

            if let Some(name) = &request.name
                && self.ports.len() > 1
                && !named.insert(name)
            {
                let limit = "unique in a claim";
                return Err(Invalid::new(format!("ports[{i}].name"), name, limit));
            }
        }

        if total > PORTS_PER_CLAIM_MAX {
            let limit = format!("at most {PORTS_PER_CLAIM_MAX} ports in all");
            return Err(Invalid::new("ports", total, limit));
        }
        Ok(())
    }

    fn validate_gpus(gpus: &GpuRequest) -> Result<(), Invalid> {
        gpus.filter.validate()?;

        let count = gpus.which.count();
        if count == 0 || count > GPUS_PER_CLAIM_MAX {
            let limit = format!("1 to {GPUS_PER_CLAIM_MAX}");
            return Err(Invalid::new("gpus.count", count, limit));
        }
        if let GpuChoice::Indexes(indexes) = &gpus.which
            && let Some(index) = indexes.keys().find(|i| **i > GPU_INDEX_MAX)
        {
            let limit = format!("0 to {GPU_INDEX_MAX}");
            return Err(Invalid::new("gpus.indexes", index, limit));
        }

        for share in gpus.which.shares() {
            if let GpuShare::MemoryBytes(bytes) = share
                && (bytes == 0 || bytes > GPU_MEMORY_MAX_BYTES)
            {
                let limit = format!("1 to {GPU_MEMORY_MAX_BYTES} bytes (16 TiB)");
                return Err(Invalid::new("gpus.memory_bytes", bytes, limit));
            }
        }
        Ok(())
    }

    /// Checks that the claim names its worker, ports and GPUs. Its instance already runs, so the
    /// cluster cannot choose them.
    fn validate_adoption(&self, handle: &Liveness) -> Result<(), Invalid> {
        let missing = |field: String| Err(Invalid::new(field, "", "given in a claim that adopts"));
        if !matches!(self.placement, Placement::Worker(_)) {
            return missing("worker".into());
        }
        if let Some(i) = self.ports.iter().position(|ask| !matches!(ask.ports, Ports::Specific(..)))
        {
            return missing(format!("ports[{i}].specific"));
        }
        if self.gpus.as_ref().is_some_and(|gpus| !matches!(gpus.which, GpuChoice::Indexes(_))) {
            return missing("gpus.indexes".into());
        }
        handle.validate().map_err(|e| Invalid { field: e.field.replace("liveness", "adopt"), ..e })
    }

    /// The first field in which another request for the same name differs. The refusal of a name
    /// that is taken mentions it.
    pub fn first_difference(&self, other: &Claim) -> Option<Difference> {
        // A new extension does not compile until it is compared or ignored here.
        let ClaimExtensions { is_ready: _, prefer: _, replaces: _ } = &self.extensions;

        [
            (Difference::Uid, self.uid != other.uid),
            (Difference::Slot, self.slot != other.slot),
            (Difference::Placement, self.placement != other.placement),
            (Difference::Placement, self.exclusions != other.exclusions),
            (Difference::Placement, self.distinct_worker != other.distinct_worker),
            (Difference::Ports, self.ports != other.ports),
            (Difference::Gpus, self.gpus != other.gpus),
            (Difference::Cpus, self.cpus != other.cpus),
            (Difference::Memory, self.memory_bytes != other.memory_bytes),
            (Difference::Lease, self.lease != other.lease),
            (Difference::ConfirmWithin, self.confirm_within != other.confirm_within),
            (Difference::Bound, self.bound != other.bound),
            (Difference::Labels, self.labels != other.labels),
            (Difference::Adopt, self.adopt != other.adopt),
        ]
        .into_iter()
        .find_map(|(field, differs)| differs.then_some(field))
    }
}

/// The only claim, if it requests shares and no whole GPUs.
pub(crate) fn single_share(claims: &[Arc<Claim>]) -> Option<&Claim> {
    let [claim] = claims else { return None };
    claim.gpus.as_ref()?.which.shares().all(|share| share != GpuShare::Exclusive).then_some(claim)
}
