//! One server, as the rules see it: the allocations of its ranks, summed up in one status.
//!
//! A server on one machine has one rank, and the status of that allocation. With several ranks, the
//! first row that applies decides:
//!
//! | if | the server is |
//! |---|---|
//! | a rank is ending, and so the table has asked all to end | `Stopping` |
//! | its first rank is unreachable | `Unreachable` |
//! | a rank is missing, as during the adoptions after a restore | `Unknown` |
//! | rank 0 is active, but another one is starting or unhealthy | `Starting`, or `Unhealthy` |
//! | none of these applies, even if a further rank is out of contact | like rank 0 |

use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_table::{
    Allocation, AllocationStatus, InstanceName, Revision, State, WorkerName, WorkerPhase,
    slot_of_server,
};

#[derive(Debug, Clone)]
pub(crate) struct Server {
    name: InstanceName,
    /// The first of `ranks`. A stop of this one stops all.
    pub held: Arc<Allocation>,
    /// The ranks that still exist, in order.
    pub ranks: Vec<Arc<Allocation>>,
    pub status: AllocationStatus,
    /// If a worker of the server is draining: the revision of that worker's last change.
    pub drain: Option<Revision>,
    /// The server was unreachable, and its slot has a newer one. The table stops it once that one
    /// is ready.
    pub is_replaced: bool,
}

/// Groups the allocations of one service into servers, in the order of their names.
pub(crate) fn servers_of<'a>(
    state: &State,
    allocations: impl IntoIterator<Item = &'a Arc<Allocation>>,
) -> Vec<Server> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for held in allocations {
        by_name.entry(held.claim.server_name()).or_default().push(held.clone());
    }
    by_name.into_iter().map(|(name, ranks)| Server::new(state, name, ranks)).collect()
}

impl Server {
    fn new(state: &State, name: InstanceName, mut ranks: Vec<Arc<Allocation>>) -> Server {
        ranks.sort_by_cached_key(|held| held.claim.rank());

        // A worker keeps its drain in `phase_before` while it is lost or unverified.
        let workers = ranks.iter().filter_map(|held| state.worker(&held.worker));
        let draining = workers
            .filter(|worker| [worker.phase, worker.phase_before].contains(&WorkerPhase::Draining));
        let drain = draining.map(|worker| worker.version).min();

        let (held, status) = (ranks[0].clone(), status_of(&ranks));
        Server { name, held, ranks, status, drain, is_replaced: false }
    }

    /// The name of rank 0, also after its end.
    pub fn name(&self) -> &InstanceName {
        &self.name
    }

    /// A restore can leave a server without a slot.
    pub fn slot(&self) -> Option<InstanceName> {
        self.held.claim.slot.as_ref().map(slot_of_server)
    }

    pub fn nodes(&self) -> u32 {
        self.held.claim.nodes()
    }

    pub fn workers(&self) -> impl Iterator<Item = &WorkerName> {
        self.ranks.iter().map(|held| &held.worker)
    }

    pub fn is_on(&self, worker: &WorkerName) -> bool {
        self.workers().any(|own| own == worker)
    }

    pub fn is_on_draining_worker(&self) -> bool {
        self.drain.is_some()
    }

    pub fn is_active(&self) -> bool {
        self.status == AllocationStatus::Active
    }

    /// The grants that wait for their `run`.
    pub fn uncollected(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.ranks.iter().filter(|held| held.is_uncollected())
    }

    /// A rank whose program has ended, while orphaned processes keep its allocation.
    pub fn orphaned_rank(&self) -> Option<&Arc<Allocation>> {
        self.ranks.iter().find(|held| held.has_only_orphans())
    }

    /// One of several ranks whose machine may be dead.
    pub fn lost_rank(&self) -> Option<&Arc<Allocation>> {
        self.ranks.iter().find(|held| held.is_out_of_contact() && self.nodes() > 1)
    }

    /// Whether the server cannot recover: the program of a rank has ended, or a rank is lost and
    /// rank 0 does not pass its checks.
    pub fn is_dead(&self) -> bool {
        let fails = matches!(self.status, AllocationStatus::Starting | AllocationStatus::Unhealthy);
        !self.status.is_ending() && self.orphaned_rank().is_some()
            || fails && self.lost_rank().is_some()
    }

    /// Whether rank 0 is unreachable, while a `run` keeps another rank and its place.
    pub fn is_stranded(&self) -> bool {
        self.status == AllocationStatus::Unreachable && self.is_supervised() && !self.is_replaced
    }

    /// Whether the server counts towards the size of the service.
    pub fn counts(&self) -> bool {
        use AllocationStatus::*;
        match self.status {
            Starting | Active | Unhealthy | Unknown => !self.is_dead() && !self.is_replaced,
            Unreachable | Draining | Stopping => false,
        }
    }

    /// Whether a rank has a `run`.
    pub fn is_supervised(&self) -> bool {
        self.ranks.iter().any(|held| held.is_supervised())
    }

    /// Whether the ranks end when they are asked to, apart from those on dead machines.
    pub fn ends_on_request(&self) -> bool {
        let mut in_contact = self.ranks.iter().filter(|held| !held.is_out_of_contact());
        self.is_supervised() && in_contact.all(|held| held.is_supervised())
    }

    /// Whether each `run` has begun to start the server, on workers where it could stay.
    pub fn may_finish_start(&self) -> bool {
        self.status == AllocationStatus::Starting
            && self.uncollected().next().is_none()
            && !self.is_on_draining_worker()
    }

    /// Whether the server is starting or shutting down.
    pub fn is_changing(&self) -> bool {
        self.status == AllocationStatus::Starting || self.is_shutting_down()
    }

    /// Whether a `run` is shutting the server down, so that its place will soon be free.
    pub fn is_shutting_down(&self) -> bool {
        self.status.is_ending()
            && self.ranks.iter().any(|held| held.is_supervised() && !held.overdue)
    }
}

fn status_of(ranks: &[Arc<Allocation>]) -> AllocationStatus {
    use AllocationStatus::*;
    let (first, further) = (&ranks[0], &ranks[1..]);
    match first.status() {
        status @ (Draining | Stopping) => status,
        _ if further.iter().any(|held| held.status().is_ending()) => Stopping,
        Unreachable => Unreachable,
        _ if ranks.len() < first.claim.nodes() as usize => Unknown,
        Active if further.iter().any(|held| !held.has_been_ready()) => Starting,
        Active if further.iter().any(|held| held.failed_check().is_some()) => Unhealthy,
        status @ (Starting | Active | Unhealthy | Unknown) => status,
    }
}
