//! Checks the invariants of the table, which the documentation of the crate lists.
//!
//! The checks do not rely on counts or indexes, but derive everything again from the stored
//! objects. They take O(table). Tests run them after every command, and a node runs them when it
//! loads a snapshot, so that a corrupt one is rejected.

use std::collections::{BTreeMap, BTreeSet};

use imbl::{OrdMap, OrdSet};
use itertools::Itertools as _;

use super::queue::check_queue;
use crate::levels::{FEATURE_LEVEL, FEATURE_LEVEL_MIN};
use crate::limits::{GPU_INDEX_MAX, LEASE_ALLOCATIONS_MAX, SWAPS_MAX, TOMBSTONES_MAX};
use crate::state::State;
use crate::state::free_capacity::Free;
use crate::state::free_index::{FreeSets, scopes};
use crate::state::indexes::{Indexes, advertised_sites, namespace_key, sites};
use crate::state::port_pool::{PastPortState, PortUnavailable, Source};
use crate::state::worker::{HeldAmounts, Worker, WorkerPhase};
use crate::values::allocation::{
    Allocation, ChangeKind, HeldGpu, LastChange, Lease, ReleaseReason, Tombstone,
};
use crate::values::claim::{GpuChoice, Ports};
use crate::values::lifecycle::{Phase, StopCause};
use crate::values::names::{
    COUNTER_MAX, InstanceName, LeaseId, Millis, Port, Revision, WorkerName,
};
use crate::values::owner::Owner;
use crate::values::vacancy::VACANCY_SPAN;
use crate::values::worker_spec::{GpuShare, uuids};

/// Checks all invariants.
///
/// # Errors
///
/// Returns a description of the first violation.
pub fn check_invariants(state: &State) -> Result<(), String> {
    let level = state.feature_level;
    if !(FEATURE_LEVEL_MIN..=FEATURE_LEVEL).contains(&level) {
        return Err(format!(
            "feature level {level} is not in {FEATURE_LEVEL_MIN} to {FEATURE_LEVEL}"
        ));
    }
    if state.revision.0 > COUNTER_MAX {
        return Err(format!("revision {} is too high", state.revision));
    }

    for (name, worker) in &state.workers {
        check_worker(state, name, worker)?;
    }
    for (name, held) in &state.allocations {
        check_allocation(state, name, held)?;
    }
    for (id, lease) in &state.leases {
        check_lease(state, *id, lease)?;
    }
    for (name, record) in &state.tombstones {
        check_tombstone(state, name, record)?;
    }

    if state.tombstones.len() > TOMBSTONES_MAX {
        return Err("there are too many tombstones".into());
    }
    if state.fence.newest() > state.revision {
        return Err("an ended uid has a later revision than the table".into());
    }
    if let Some(sizing) = state.sizing {
        sizing.validate().map_err(|error| error.to_string())?;
    }
    if !state.demand.is_valid() {
        return Err("the demand for GPU models is invalid".into());
    }

    check_vacancies(state)?;
    check_queue(state)?;
    check_indexes(state)?;
    check_sites(state)
}

/// Checks that no two workers manage the same port at the same address. The index of sites is
/// ordered by address and first port, so if any ranges overlap, two adjacent ones do.
fn check_sites(state: &State) -> Result<(), String> {
    let mut adjacent = state.indexes.sites.iter().tuple_windows();
    match adjacent.find(|(low, high)| low.address == high.address && high.first <= low.last) {
        None => Ok(()),
        Some((low, high)) => Err(format!(
            "workers {} and {} both manage port {} at {}",
            low.worker, high.worker, high.first, high.address
        )),
    }
}

fn check_worker(state: &State, name: &WorkerName, worker: &Worker) -> Result<(), String> {
    let fail = |what: String| Err(format!("worker {name}: {what}"));
    if *name != worker.name {
        return fail(format!("its key differs from its name {}", worker.name));
    }
    if worker.version > state.revision
        || worker.created > worker.version
        || worker.booted > worker.version
    {
        return fail("its revisions are out of order".into());
    }
    if ![&worker.gpu_run_times, &worker.cpu_run_times]
        .iter()
        .all(|times| times.is_valid(state.clock.now))
    {
        return fail("its run times exceed their limits, or end in the future".into());
    }

    let is_unavailable = matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
    if !is_unavailable && worker.phase != worker.phase_before {
        return fail("it is neither lost nor unverified, but its earlier phase differs".into());
    }
    if matches!(worker.phase_before, WorkerPhase::Lost | WorkerPhase::Unverified) {
        return fail("its earlier phase is lost or unverified".into());
    }
    if worker.has_agent() != (worker.booted.0 > 0) {
        return fail("it has an agent without a boot revision, or the reverse".into());
    }

    worker.spec.validate().map_err(|e| format!("worker {name}: {e}"))?;
    if worker.pools.len() != worker.spec.ranges.len() || worker.gpus.len() != worker.spec.gpus.len()
    {
        return fail("the number of its pools or GPUs differs from its spec".into());
    }

    check_pools(state, worker).or_else(fail)?;
    check_past_ports(worker).or_else(fail)?;
    check_gpus(worker).or_else(fail)?;
    check_holders(state, worker).or_else(fail)
}

fn check_pools(state: &State, worker: &Worker) -> Result<(), String> {
    for (pool, range) in worker.pools.iter().zip(&worker.spec.ranges) {
        pool.check()?;
        if pool.quarantines().any(|(_, quarantine)| quarantine.since > worker.version) {
            return Err("a quarantine is newer than the worker".into());
        }
        if let Some((number, _)) = pool.closing().find(|(_, since)| *since > state.revision) {
            return Err(format!("port {number} was released after the table's revision"));
        }
        if pool.closing_count() > 0 && !worker.has_agent() {
            return Err("it has closing ports, but no agent".into());
        }

        let bounds = (range.first.get(), range.last.get());
        if pool.name != range.name || (pool.first(), pool.last()) != bounds {
            return Err(format!("range {} differs from its spec", range.name));
        }
        let bounds = range.first..=range.last;
        let mut reserved = worker.spec.reserved.range(bounds.clone());
        if reserved.any(|port| pool.taken(port.get()) != Some(PortUnavailable::Reserved))
            || pool.reserved_count() as usize != worker.spec.reserved.range(bounds).count()
        {
            return Err(format!("range {}: its reserved ports differ from the spec", range.name));
        }
    }
    Ok(())
}

fn check_past_ports(worker: &Worker) -> Result<(), String> {
    for (number, past) in &worker.past {
        if worker
            .pool_of(*number)
            .is_some_and(|pool| pool.taken(*number) != Some(PortUnavailable::Reserved))
        {
            return Err(format!("port {number} is managed, but has a state from before"));
        }

        let since = match past {
            PastPortState::Freed => Revision(0),
            PastPortState::Closing(since) => *since,
            PastPortState::Quarantined(quarantine) => quarantine.since,
        };
        if since > worker.version {
            return Err(format!("the past state of port {number} is newer than the worker"));
        }
    }
    Ok(())
}

fn check_gpus(worker: &Worker) -> Result<(), String> {
    for (index, quarantine) in worker.gpu_quarantines() {
        if quarantine.since > worker.version {
            return Err(format!("the quarantine of GPU {index} is newer than the worker"));
        }
        let is_there = worker.gpus.iter().any(|gpu| gpu.index == index);
        if !is_there && (quarantine.source != Source::Operator || index > GPU_INDEX_MAX) {
            return Err(format!("GPU {index} is quarantined, but does not exist"));
        }
    }

    for index in &worker.foreign_use {
        if worker.gpus.iter().all(|g| g.index != *index) {
            return Err(format!("GPU {index} cannot have a mark of foreign use"));
        }
    }

    for (gpu, spec) in worker.gpus.iter().zip(&worker.spec.gpus) {
        let sizes = (spec.memory_bytes, worker.spec.capacity_bytes(spec), spec.resident_bytes);
        if gpu.index != spec.index
            || (gpu.memory_bytes, gpu.capacity_bytes, gpu.resident_bytes) != sizes
        {
            return Err(format!("GPU {} differs from its spec", gpu.index));
        }

        let sum: u128 = gpu.holders().map(|(_, share)| u128::from(gpu.taken_bytes(share))).sum();
        if sum != u128::from(gpu.held_bytes) || sum > u128::from(gpu.capacity_bytes) {
            return Err(format!(
                "GPU {}: {sum} bytes are held, but the count is {} and {} can be granted",
                gpu.index, gpu.held_bytes, gpu.capacity_bytes
            ));
        }
        let exclusive = gpu.holders().any(|(_, share)| share == GpuShare::Exclusive);
        if exclusive && gpu.holders().count() > 1 {
            return Err(format!("GPU {} has an exclusive holder and another one", gpu.index));
        }
    }
    Ok(())
}

/// Checks that the allocations and the worker agree on who holds each resource.
fn check_holders(state: &State, worker: &Worker) -> Result<(), String> {
    let mut ports = BTreeSet::new();
    let mut gpus = BTreeSet::new();
    let mut amounts = HeldAmounts::default();
    for holder in worker.allocations.keys() {
        let Some(held) = state.allocations.get(holder) else {
            return Err(format!("lists {holder}, which does not exist"));
        };
        if held.worker != worker.name {
            return Err(format!("lists {holder}, which is on {}", held.worker));
        }

        amounts.add(&held.claim);
        for port in &held.ports {
            let in_range = worker.pool_of(port.number).is_some_and(|p| p.name == port.range);
            if !in_range || !ports.insert((port.number, holder.clone())) {
                return Err(format!("{holder}: port {} is repeated or out of range", port.number));
            }
        }
        for gpu in &held.gpus {
            let spec = worker.spec.gpus.iter().find(|s| s.index == gpu.index);
            if spec.is_none_or(|s| s.uuid != gpu.uuid) {
                return Err(format!("{holder}: GPU {} is missing or was replaced", gpu.index));
            }
            gpus.insert((gpu.index, holder.clone(), gpu.memory_bytes, gpu.exclusive));
        }
    }

    if amounts != worker.held {
        return Err(format!("the claims have {amounts:?}, but the count is {:?}", worker.held));
    }
    if let Some(excess) = amounts.describe_excess(&worker.spec) {
        return Err(format!("it has {excess}"));
    }

    let mut port_holders = BTreeSet::new();
    for pool in &worker.pools {
        port_holders.extend(pool.holders().map(|(number, holder)| (number, holder.clone())));
    }
    if ports != port_holders {
        return Err("its ports and its allocations name different holders".into());
    }

    let mut gpu_holders = BTreeSet::new();
    for gpu in &worker.gpus {
        gpu_holders.extend(gpu.holders().map(|(holder, share)| {
            (gpu.index, holder.clone(), gpu.granted_bytes(share), share == GpuShare::Exclusive)
        }));
    }
    if gpus != gpu_holders {
        return Err("its GPUs and its allocations name different holders".into());
    }
    Ok(())
}

fn check_allocation(state: &State, name: &InstanceName, held: &Allocation) -> Result<(), String> {
    let fail = |what: &str| Err(format!("allocation {name}: {what}"));
    if name != held.name() {
        return fail("its key differs from its name");
    }

    let Some(worker) = state.workers.get(&held.worker) else {
        return fail("its worker does not exist");
    };
    if !worker.allocations.contains_key(name) {
        return fail("its worker does not list it");
    }
    let may_be_silent = worker.phase == WorkerPhase::Unverified;
    if !may_be_silent && held.observed.worker_lost != (worker.phase == WorkerPhase::Lost) {
        return fail("it does not show whether its worker is lost");
    }
    if held.occupied_slot().is_some_and(|slot| state.occupants(slot).len() > 2) {
        return fail("its slot has more than one replacement");
    }

    let granted = Revision(held.grant.token.0);
    let revisions = [granted, Revision(held.token.0), held.version, state.revision];
    if granted <= worker.created || !revisions.is_sorted() {
        return fail("its revisions are out of order");
    }
    let starts = held.limit.map(|limit| limit.starts);
    if held.grant.clock > state.clock.now || starts > Some(state.clock.short_until) {
        return fail("its times are ahead of the clock");
    }

    if !last_change_matches_version(held) {
        return fail("its last change does not match its version");
    }

    held.claim.validate().map_err(|e| format!("allocation {name}: {e}"))?;
    Millis::span("confirm_within", held.grant.confirm_within.0)
        .map_err(|e| format!("allocation {name}: {e}"))?;
    let level = held.extensions.feature_level().max(held.claim.extensions.feature_level());
    if level > state.feature_level {
        return fail("it has a field of a higher feature level");
    }
    if !matches_claim(held) {
        return fail("it does not hold what its claim requests");
    }

    if held.phase() == Phase::Lingering && !worker.has_agent() {
        return fail("it lingers on a worker without an agent");
    }
    if held.is_released() && held.phase() != Phase::Lingering {
        return fail("it was released, but does not linger");
    }
    if held.overdue && held.stop.is_none() && held.phase() != Phase::Lingering {
        return fail("it is overdue, but neither lingers nor was asked to end");
    }

    let mut ports = held.ports.iter();
    if !held.observed.loopback_ports.iter().all(|number| ports.any(|port| port.number == *number)) {
        return fail("its loopback ports are not among its ports, or are in another order");
    }

    let is_preempted = held.stop.as_ref().is_some_and(|stop| stop.cause == StopCause::Preempted);
    if is_preempted && !held.grant.preemptible {
        return fail("it was preempted without being preemptible");
    }
    if held.grant.gang > granted {
        return fail("its gang is newer than its token");
    }
    let has_team = held.owner != Owner::of(held.grant.by.as_deref());
    if has_team && !held.owner.is_team() {
        return fail("its owner is neither its caller nor a team");
    }

    if held.conflicts.replaced.len() > held.conflicts.swaps as usize * held.ports.len()
        || held.conflicts.replaced.iter().any(|old| usize::from(old.position) >= held.ports.len())
    {
        return fail("its replaced ports do not match its ports and its number of swaps");
    }

    if let Some(liveness) = held.liveness() {
        liveness.validate().map_err(|e| format!("allocation {name}: {e}"))?;
    }
    let lease = held.lease().map(|id| state.leases.get(&id));
    if !lease.is_none_or(|lease| lease.is_some_and(|l| l.allocations.contains_key(name))) {
        return fail("its lease does not exist or does not list it");
    }
    if state.tombstones.contains_key(name) {
        return fail("it exists, but has a tombstone");
    }
    Ok(())
}

fn last_change_matches_version(held: &Allocation) -> bool {
    let granted = Revision(held.grant.token.0);
    match &held.last_change {
        None => held.version == granted,
        Some(LastChange { kind: ChangeKind::Lingered { .. }, .. })
            if held.phase() != Phase::Lingering =>
        {
            false
        }
        Some(LastChange { from, .. }) => granted <= *from && *from < held.version,
    }
}

fn check_vacancies(state: &State) -> Result<(), String> {
    for vacancy in state.vacancies() {
        let fail = |what: &str| Err(format!("the vacancy of {}: {what}", vacancy.slot()));
        let ended = &vacancy.ended;
        if !ended.is_restartable() || !matches_claim(ended) {
            return fail("its allocation cannot have left one");
        }
        if ![ended.grant.clock, vacancy.since, state.clock.now].is_sorted()
            || vacancy.until.since(state.clock.now) > VACANCY_SPAN
            || ended.limit.is_some_and(|limit| limit.starts > state.clock.short_until)
        {
            return fail("its times are ahead of the clock");
        }
    }

    for name in state.indexes.vacancies_on.keys() {
        if state.worker(name).is_none_or(|worker| !state.displaced_vacancies(worker).is_empty()) {
            return Err(format!("worker {name}: a vacancy is taken or out of service"));
        }
    }
    Ok(())
}

fn check_lease(state: &State, id: LeaseId, lease: &Lease) -> Result<(), String> {
    let fail = |what: &str| Err(format!("lease {id}: {what}"));
    if lease.id != id || !(1..=state.revision.0).contains(&id.0) {
        return fail("its id is not that of its key, or is newer than the table");
    }
    Millis::span("ttl", lease.ttl.0).map_err(|e| format!("lease {id}: {e}"))?;
    let is_on_it = |name| state.allocations.get(name).is_some_and(|a| a.lease() == Some(id));
    if !lease.allocations.keys().all(is_on_it) {
        return fail("it lists an allocation that is not on it");
    }
    if lease.allocations.len() > LEASE_ALLOCATIONS_MAX {
        return fail("it has too many allocations");
    }
    Ok(())
}

fn check_tombstone(state: &State, name: &InstanceName, record: &Tombstone) -> Result<(), String> {
    let Tombstone { revision, at: _, worker: _, token, why, by: _ } = record;
    if *revision > state.revision || token.0 > revision.0 || token.0 == 0 {
        return Err(format!("the tombstone of {name}: its revisions are out of order"));
    }
    if *why == ReleaseReason::ByHolder {
        return Err(format!("the tombstone of {name}: its holder released it"));
    }
    Ok(())
}

/// Whether an allocation holds exactly what its claim requests, in the same order.
fn matches_claim(held: &Allocation) -> bool {
    let mut ports = held.ports.as_slice();
    for (i, request) in held.claim.ports.iter().enumerate() {
        let count = request.ports.count() as usize;
        let Some((given, rest)) = ports.split_at_checked(count) else { return false };
        ports = rest;

        let in_place = given.iter().all(|p| {
            usize::from(p.request) == i
                && request.range.as_ref().is_none_or(|range| *range == p.range)
        });
        let is_as_requested = match request.ports {
            Ports::Count(_) => true,
            Ports::Specific(first, count) => {
                given.iter().map(|port| port.number).eq(first.run_of(count).map(Port::get))
            }
            Ports::Contiguous(_) => {
                given.windows(2).all(|w| u32::from(w[0].number) + 1 == u32::from(w[1].number))
            }
        };
        if !in_place || !is_as_requested {
            return false;
        }
    }

    let has_share = |gpu: &HeldGpu, share: &GpuShare| match share {
        GpuShare::Exclusive => gpu.exclusive,
        GpuShare::MemoryBytes(bytes) => !gpu.exclusive && gpu.memory_bytes == *bytes,
    };
    let gpus_are_as_requested = match held.claim.gpus.as_deref().map(|gpus| &gpus.which) {
        None => held.gpus.is_empty(),
        Some(which) if held.gpus.len() != which.count() => false,
        Some(GpuChoice::Count(_, share)) => held.gpus.iter().all(|gpu| has_share(gpu, share)),
        Some(GpuChoice::Indexes(shares)) => held
            .gpus
            .iter()
            .zip(shares)
            .all(|(gpu, (index, share))| gpu.index == *index && has_share(gpu, share)),
    };

    ports.is_empty() && gpus_are_as_requested && held.conflicts.swaps <= SWAPS_MAX
}

/// Builds all indexes again and compares them with those of the state, after the index of free
/// capacity is up to date.
fn check_indexes(state: &State) -> Result<(), String> {
    let mut state = state.clone();
    state.refresh_free_index();

    let mut by_free = FreeSets::new();
    let mut gpu_owner = BTreeMap::new();
    let (mut gpu_kinds, mut gpu_models) = (OrdMap::new(), OrdMap::new());
    let mut identities = BTreeSet::new();
    let mut namespaces = OrdSet::new();
    let mut not_ready = OrdSet::new();
    for (name, worker) in &state.workers {
        if worker.phase != WorkerPhase::Ready {
            not_ready.insert(name.clone());
        }
        for (resource, amount) in Free::on(worker).entries(&worker.spec) {
            for scope in scopes(worker) {
                by_free
                    .entry((scope, resource.clone()))
                    .or_default()
                    .insert((amount, name.clone()));
            }
        }

        for kind in worker.spec.gpu_kinds() {
            *gpu_models.entry(kind.model.clone()).or_default() += 1;
            *gpu_kinds.entry(kind).or_default() += 1;
        }

        for uuid in uuids(&worker.spec) {
            if gpu_owner.insert(uuid.clone(), name.clone()).is_some() {
                return Err(format!("GPU {uuid} belongs to worker {name} and to another one"));
            }
        }
        if let Some(identity) = &worker.spec.identity {
            if !identities.insert(identity) {
                return Err(format!("the namespace of worker {name} belongs to another one too"));
            }
            namespaces.insert(namespace_key(identity, name));
        }
    }

    let mut of_allocations = Indexes::default();
    for held in state.allocations.values() {
        of_allocations.replace_allocation(None, Some(held));
    }
    for vacancy in state.vacancies() {
        of_allocations.add_vacancy(vacancy);
    }
    for lease in state.leases.values() {
        of_allocations.count_lease(lease, true);
    }

    let all_sites = state.workers.values().flat_map(|on| sites(on).chain(advertised_sites(on)));
    let adjacent = all_sites.sorted().dedup().tuple_windows();
    let overlapping =
        adjacent.filter(|(low, high)| low.address == high.address && high.first <= low.last);

    let rebuilt = Indexes {
        contested_addresses: overlapping.map(|(low, _)| low.address).collect(),
        tombstones_by_age: state.tombstones.iter().map(|(n, d)| (d.revision, n.clone())).collect(),
        free: state.indexes.free.clone(),
        gpu_kinds,
        gpu_models,
        gpu_owner: gpu_owner.into_iter().collect(),
        namespaces,
        sites: state.workers.values().flat_map(|worker| sites(worker)).collect(),
        advertised: state.workers.values().flat_map(|worker| advertised_sites(worker)).collect(),
        not_ready,
        ..of_allocations
    };

    if rebuilt != state.indexes || by_free != *state.workers_by_free() {
        return Err("the indexes do not match the maps".into());
    }
    Ok(())
}
