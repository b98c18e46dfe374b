//! Converts between the messages of `portwarden.v1` and the types of [`portwarden_table`].
//!
//! Requests are parsed once and checked against their limits. An error names the path of the field
//! in the message, its value and the limit, for example `claims[0].ports[1].count`. Converting
//! responses cannot fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_identity::{Principal, Role};
use portwarden_listener::connections::Caller;
use portwarden_proto::{PLAIN_WORD, is_plain_word, v1};
use portwarden_server::Node;
use portwarden_server::leader::sweeper::{Drift, GpuUse, InUse, LostGrant, Sample};
use portwarden_server::messages::{held_gpu, labels, stop_message};
use portwarden_table::{
    Allocation, AllocationStatus, Claim, ClaimExtensions, ClaimList, Counted, Exclusions, Gpu,
    GpuChoice, GpuFilter, GpuLinks, GpuRequest, GpuShare, GpuSpec, Handle, InstanceName, Invalid,
    LabelKey, LabelValue, Labels, Lease, LeaseId, Liveness, Marks, Millis, Phase, Placement,
    Policy, Pool, Port, PortName, PortRequest, Ports, RangeName, RangeSpec, Refusal, Revision,
    Selector, SmallList, Source, Specs, State, Token, Uid, Worker, WorkerIdentity, WorkerName,
    WorkerPatch, WorkerPhase, WorkerSpec, check_count, check_text, limits,
};
use tonic::Status;

use super::{holder, user_jobs};
use crate::address::check_host;
use crate::errors;

/// Maximum number of quarantined ports, and of closing ports, in a response about a worker.
pub const PORTS_SHOWN_MAX: usize = 2048;
/// Maximum number of open ports in an agent's report, which is the number of all ports.
pub const REPORTED_PORTS_MAX: usize = 65_535;
/// Maximum number of liveness handles in an agent's report.
pub const REPORTED_HANDLES_MAX: usize = 16_384;
/// Maximum number of differences between host and table in an agent's report.
pub const REPORTED_DRIFT_MAX: usize = 1024;
/// Maximum number of allocations with their used host memory in an agent's report.
const REPORTED_MEMORY_MAX: usize = 1024;
/// Maximum number of shown grants in a report, and of lost ones.
const REPORTED_GRANTS_MAX: usize = 1024;
/// Maximum number of findings in an agent's report, and of inquiries in the response to it.
pub const FINDINGS_MAX: usize = 16;
/// Maximum number of holders of a GPU in a response, and in an agent's report.
pub const HOLDERS_SHOWN_MAX: usize = 64;
/// Maximum number of foreign processes of one GPU in a report, and the length to which their users
/// and names are cut.
pub(crate) const REPORTED_FOREIGN_MAX: usize = 8;
const FOREIGN_NAME_MAX_BYTES: usize = 64;
/// The length to which the text about the unknown of an agent is cut.
const UNKNOWN_MAX_BYTES: usize = 512;
/// Maximum number of problems of the enforcement that a node keeps from a report.
const REPORTED_PROBLEMS_MAX: usize = 8;

// Requests.

pub fn instance(name: &str) -> Result<InstanceName, Status> {
    InstanceName::parse(name).map_err(errors::invalid)
}

/// Parses a worker name. `field` is its name in the message, for errors.
pub fn worker_name(field: &str, name: &str) -> Result<WorkerName, Status> {
    WorkerName::parse(name).map_err(|e| errors::invalid(with_field(field, e)))
}

pub fn port(field: &str, number: u32) -> Result<Port, Status> {
    Port::new(field, number.into()).map_err(errors::invalid)
}

pub fn ports(field: &str, numbers: &[u32]) -> Result<Vec<Port>, Status> {
    // A list can be long, so the name of an item is formatted only for an error.
    let item =
        |(i, &number)| port(field, number).or_else(|_| port(&format!("{field}[{i}]"), number));
    numbers.iter().enumerate().map(item).collect()
}

pub fn selector(text: &str) -> Result<Selector, Status> {
    Selector::parse(text).map_err(errors::invalid)
}

pub fn claims(claims: &[v1::Claim]) -> Result<ClaimList, Status> {
    if claims.len() > limits::CLAIMS_MAX {
        let limit = format!("1 to {} claims", limits::CLAIMS_MAX);
        return Err(errors::invalid(Invalid::new("claims", claims.len(), limit)));
    }
    parse_each("claims", claims, |claim| parse_claim(claim).map(Arc::new)).map_err(errors::invalid)
}

/// Returns the smallest `known_revision` of the claims, ignoring claims without one. 0 if no claim
/// has one.
pub fn oldest_known_revision(claims: &[v1::Claim]) -> Revision {
    let known = claims.iter().map(|claim| claim.known_revision).filter(|revision| *revision != 0);
    Revision(known.min().unwrap_or(0))
}

pub(super) fn parse_claim(claim: &v1::Claim) -> Result<Claim, Invalid> {
    let only_in_service = "absent, except in the claim of Reconcile";
    if claim.nodes != 0 {
        return Err(Invalid::new("nodes", claim.nodes, only_in_service));
    }
    if let Some(worker) = claim.prefer.first() {
        return Err(Invalid::new("prefer", worker, only_in_service));
    }

    Ok(Claim {
        name: InstanceName::parse(&claim.name)?,
        uid: Uid::parse(&claim.uid)?,
        slot: non_empty(&claim.slot)
            .map(InstanceName::parse)
            .transpose()
            .map_err(|e| with_field("slot", e))?,
        placement: parse_placement(claim.placement.as_ref())?,
        distinct_worker: claim.distinct_worker,
        exclusions: parse_exclusions(&claim.exclude)?,
        ports: parse_each("ports", &claim.ports, parse_port_request)?,
        gpus: claim
            .gpus
            .as_ref()
            .map(|gpus| parse_gpus(gpus).map(Box::new).map_err(|e| e.within("gpus")))
            .transpose()?,
        cpus: claim.cpus,
        memory_bytes: claim.memory_bytes,
        lease: lease(claim.lease),
        confirm_within: match claim.confirm_within_ms {
            0 => None,
            ms => Some(Millis::span("confirm_within_ms", ms)?),
        },
        bound: claim.bound,
        labels: parse_labels(&claim.labels)?,
        holder: holder::parse(claim.holder.as_ref())?,
        extensions: ClaimExtensions { is_ready: claim.ready, ..ClaimExtensions::default() },
        program: non_empty(&claim.program).map(Arc::from),
        adopt: claim
            .adopt
            .as_ref()
            .map(|handle| parse_liveness(handle).map_err(|e| with_field("adopt.handle", e)))
            .transpose()?
            .map(Arc::new),
    })
}

/// Parses a lease id; 0 means no lease.
pub fn lease(id: u64) -> Option<LeaseId> {
    (id != 0).then_some(LeaseId(id))
}

pub fn parse_liveness(liveness: &v1::Liveness) -> Result<Liveness, Invalid> {
    let handle = match &liveness.handle {
        Some(v1::liveness::Handle::Process(v1::Process { pid, start_ticks })) => {
            Handle::Process { pid: *pid, start_ticks: *start_ticks }
        }
        Some(v1::liveness::Handle::Cgroup(path)) => Handle::Cgroup(path.clone()),
        Some(v1::liveness::Handle::Container(id)) => Handle::Container(id.clone()),
        None => {
            let limit = "one of process, cgroup, container";
            return Err(Invalid::new("liveness.handle", "", limit));
        }
    };
    Ok(Liveness { boot_id: liveness.boot_id.clone(), handle })
}

fn parse_placement(placement: Option<&v1::claim::Placement>) -> Result<Placement, Invalid> {
    match placement {
        Some(v1::claim::Placement::Worker(name)) => Ok(Placement::Worker(WorkerName::parse(name)?)),
        Some(v1::claim::Placement::Select(select)) => {
            let policy = parse_policy("select.policy", select.policy)?;
            let selector = Selector::parse(&select.selector).map_err(|e| e.within("select"))?;
            Ok(Placement::Select { selector, policy })
        }
        None => Ok(Placement::Select { selector: Selector::default(), policy: Policy::default() }),
    }
}

fn parse_exclusions(list: &[v1::Exclusion]) -> Result<Exclusions, Invalid> {
    check_count("exclude", list.len(), limits::EXCLUSIONS_MAX)?;
    let mut parsed = Exclusions::new();
    for (i, v1::Exclusion { worker, gpus }) in list.iter().enumerate() {
        let name = WorkerName::parse(worker).map_err(|e| e.within(format!("exclude[{i}]")))?;
        if parsed.insert(name, gpus.iter().copied().collect()).is_some() {
            return Err(Invalid::new(format!("exclude[{i}].worker"), worker, "unique in a claim"));
        }
    }
    Ok(parsed)
}

fn parse_policy(field: &str, policy: i32) -> Result<Policy, Invalid> {
    match v1::Policy::try_from(policy) {
        Ok(v1::Policy::Binpack) => Ok(Policy::Binpack),
        Ok(v1::Policy::Spread) => Ok(Policy::Spread),
        Err(_) => Err(Invalid::new(field, policy, "BINPACK (0) or SPREAD (1)")),
    }
}

fn parse_port_request(request: &v1::PortRequest) -> Result<PortRequest, Invalid> {
    let ports = match request.ports {
        Some(v1::port_request::Ports::Count(n)) => Ports::Count(n),
        Some(v1::port_request::Ports::Specific(n)) => {
            Ports::Specific(Port::new("specific", n.into())?, 1)
        }
        Some(v1::port_request::Ports::Contiguous(n)) => match request.first {
            0 => Ports::Contiguous(n),
            first => Ports::Specific(Port::new("first", first.into())?, n),
        },
        None => return Err(Invalid::new("ports", "", "one of count, specific, contiguous")),
    };
    if request.first != 0 && !matches!(request.ports, Some(v1::port_request::Ports::Contiguous(_)))
    {
        return Err(Invalid::new("first", request.first, "0 without contiguous"));
    }

    let name = non_empty(&request.name);
    let range = non_empty(&request.range);
    Ok(PortRequest {
        name: name.map(PortName::parse).transpose().map_err(|e| with_field("name", e))?,
        range: range.map(RangeName::parse).transpose()?,
        ports,
    })
}

fn parse_gpus(gpus: &v1::GpuRequest) -> Result<GpuRequest, Invalid> {
    let policy = gpus.policy.map(|policy| parse_policy("policy", policy)).transpose()?;
    let filter = GpuFilter {
        models: gpus.models.clone(),
        min_memory_bytes: gpus.min_memory_bytes,
        linked: gpus.linked,
    };

    if !gpus.memory_by_index.is_empty() {
        if gpus.count != 0 || !gpus.indexes.is_empty() || gpus.share.is_some() {
            let limit = "given without count, indexes, memory_bytes and exclusive";
            return Err(Invalid::new("memory_by_index", "", limit));
        }
        let shares = gpus.memory_by_index.iter();
        let shares = shares.map(|(index, bytes)| (*index, GpuShare::MemoryBytes(*bytes)));
        return Ok(GpuRequest { which: GpuChoice::Indexes(shares.collect()), policy, filter });
    }

    let share = match gpus.share {
        Some(v1::gpu_request::Share::MemoryBytes(bytes)) => GpuShare::MemoryBytes(bytes),
        Some(v1::gpu_request::Share::Exclusive(true)) => GpuShare::Exclusive,
        Some(v1::gpu_request::Share::Exclusive(false)) => {
            return Err(Invalid::new("exclusive", false, "true, or memory_bytes be given"));
        }
        None => return Err(Invalid::new("share", "", "memory_bytes or exclusive")),
    };

    let which = match (gpus.count, gpus.indexes.as_slice()) {
        (count, []) => GpuChoice::Count(count, share),
        (0, indexes) => match indexes.iter().duplicates().next() {
            Some(index) => return Err(Invalid::new("indexes", index, "given only once")),
            None => GpuChoice::indexes(indexes.iter().copied(), share),
        },
        (count, _) => return Err(Invalid::new("count", count, "0 where indexes are given")),
    };
    Ok(GpuRequest { which, policy, filter })
}

pub fn parse_labels(labels: &BTreeMap<String, String>) -> Result<Labels, Invalid> {
    // `collect` would allocate room for at least four labels, and the table keeps this map.
    let mut parsed = Labels::with_capacity(labels.len());
    for (key, value) in labels {
        let key = LabelKey::parse(key).map_err(|e| with_field("labels", e))?;
        let value =
            LabelValue::parse(value).map_err(|e| with_field(&format!("labels[{key}]"), e))?;
        parsed.insert(key, value);
    }
    Ok(parsed)
}

pub fn worker_spec(spec: Option<&v1::WorkerSpec>) -> Result<WorkerSpec, Status> {
    let spec = required_spec(spec)?;
    parse_spec(spec).map_err(|e| errors::invalid(e.within("spec")))
}

fn required_spec(spec: Option<&v1::WorkerSpec>) -> Result<&v1::WorkerSpec, Status> {
    spec.ok_or_else(|| errors::invalid(Invalid::new("spec", "", "given")))
}

/// Parses the sample in an agent's report.
pub fn sample(request: &v1::ReportRequest) -> Result<Sample, Invalid> {
    check_count("ports", request.ports.len(), REPORTED_PORTS_MAX)?;
    check_count("handles", request.handles.len(), REPORTED_HANDLES_MAX)?;
    check_count("closed", request.closed.len(), REPORTED_HANDLES_MAX)?;
    check_count("emptied", request.emptied.len(), REPORTED_HANDLES_MAX)?;
    check_count("gpus", request.gpus.len(), limits::GPUS_PER_WORKER_MAX)?;
    check_count("gpu_faults", request.gpu_faults.len(), limits::GPUS_PER_WORKER_MAX)?;
    check_count("memory", request.memory.len(), REPORTED_MEMORY_MAX)?;
    check_count("shown", request.shown.len(), REPORTED_GRANTS_MAX)?;
    check_count("lost", request.lost.len(), REPORTED_GRANTS_MAX)?;
    check_count("findings", request.findings.len(), FINDINGS_MAX)?;
    check_count("drift", request.drift.len(), REPORTED_DRIFT_MAX)?;
    let missing = || Invalid::new("identity", "", "given: it identifies the machine and its boot");
    check_text("run", &request.run, limits::UID_MAX_BYTES)?;

    let in_use = parse_each("ports", &request.ports, |port| {
        let v1::PortInUse { number, listening, pid } = *port;
        let number = Port::new("number", number.into())?.get();
        Ok((number, InUse { listening, pid }))
    })?;
    let handles = parse_each("handles", &request.handles, |handle| {
        Ok((InstanceName::parse(&handle.name)?, (Token(handle.token), handle.alive)))
    })?;
    let gpu_faults = parse_each("gpu_faults", &request.gpu_faults, |fault| {
        check_text("reason", &fault.reason, limits::REASON_MAX_BYTES)?;
        Ok((fault.index, fault.reason.clone()))
    })?;
    let gpus = parse_each("gpus", &request.gpus, |gpu| {
        check_count("holders", gpu.holders.len(), HOLDERS_SHOWN_MAX)?;
        check_count("foreign", gpu.foreign.len(), REPORTED_FOREIGN_MAX)?;
        check_count("vacated", gpu.vacated.len(), REPORTED_HANDLES_MAX)?;
        Ok((gpu.index, gpu_in_use(gpu)?))
    })?;
    let shown = parse_each("shown", &request.shown, |grant| {
        let pid = (grant.pid != 0).then_some(grant.pid);
        Ok((InstanceName::parse(&grant.name)?, (Token(grant.token), pid)))
    })?;
    let lost = parse_each("lost", &request.lost, |grant| {
        check_count("gpus", grant.gpus.len(), limits::GPUS_PER_WORKER_MAX)?;
        let ports =
            parse_each("ports", &grant.ports, |port| Ok(Port::new("port", (*port).into())?.get()))?;
        let name = InstanceName::parse(&grant.name)?;
        Ok(LostGrant { name, pid: grant.pid, ports: ports.to_vec(), gpus: grant.gpus.clone() })
    })?;
    let closed = parse_each("closed", &request.closed, |name| InstanceName::parse(name))?;
    let problems = |texts: &[String]| {
        let first = texts.iter().take(REPORTED_PROBLEMS_MAX);
        first.map(|text| printable(text, UNKNOWN_MAX_BYTES)).collect()
    };

    Ok(Sample {
        worker: WorkerName::parse(&request.worker)?,
        identity: request.identity.as_ref().ok_or_else(missing)?.into(),
        revision: Revision(request.revision),
        run: request.run.clone(),
        number: request.sample,
        in_use: in_use.into_iter().collect(),
        handles: handles.into_iter().collect(),
        orphans: (request.handles.iter())
            .filter(|handle| handle.orphan_pid != 0)
            .filter_map(|handle| Some((handle.name.parse().ok()?, handle.orphan_pid)))
            .collect(),
        shown: shown.into_iter().collect(),
        lost: lost.into_iter().collect(),
        may_miss_lost: request.may_miss_lost,
        closed: closed.into_iter().collect(),
        gpus: gpus.into_iter().collect(),
        gpu_faults: gpu_faults.into_iter().collect(),
        gpus_pending: request.gpus_pending,
        unknown: printable(&request.unknown, UNKNOWN_MAX_BYTES),
        emptied: request.emptied.iter().copied().map(Token).collect(),
        enforcement_problems: problems(&request.enforcement_problems),
        gpu_problems: problems(&request.gpu_problems),
        missing_gpus: request.missing_gpus,
        memory: request.memory.clone(),
        drift: drift(&request.drift)?,
        not_listening: (request.drift.iter())
            .filter(|drift| drift.kind() == v1::DriftKind::BoundButClosed)
            .filter_map(|drift| drift.name.parse().ok())
            .collect(),
    })
}

/// Shortens a text, and replaces the characters that are not printable ASCII.
fn printable(text: &str, max_bytes: usize) -> String {
    text.chars().take(max_bytes).map(|c| if (' '..='~').contains(&c) { c } else { '?' }).collect()
}

fn gpu_in_use(gpu: &v1::GpuInUse) -> Result<GpuUse, Invalid> {
    let holders = parse_each("holders", &gpu.holders, |holder| {
        Ok((InstanceName::parse(&holder.name)?, holder.used_bytes))
    })?;

    // A process chooses its own name. Its text is shortened and made printable, so that it cannot
    // make the report or the reason of a quarantine invalid.
    let foreign = gpu.foreign.iter().map(|process| v1::ForeignProcess {
        user: printable(&process.user, FOREIGN_NAME_MAX_BYTES),
        program: printable(&process.program, FOREIGN_NAME_MAX_BYTES),
        ..*process
    });

    Ok(GpuUse {
        foreign: foreign.collect(),
        processes: gpu.processes,
        used_bytes: gpu.used_bytes,
        pid: gpu.pid,
        vacated: gpu.vacated.iter().copied().map(Token).collect(),
        resident_bytes: gpu.resident_bytes,
        hides_processes: gpu.hides_processes,
        // A wrong value from a driver is no reason to refuse the report, which would make the
        // worker `LOST`.
        utilization_percent: gpu.utilization_percent.filter(|percent| *percent <= 100),
        idle_for: Duration::from_millis(gpu.idle_ms),
        holders: holders.into_iter().collect(),
    })
}

fn drift(list: &[v1::Drift]) -> Result<Drift, Invalid> {
    let mut counts = Drift::default();
    for (i, drift) in list.iter().enumerate() {
        match v1::DriftKind::try_from(drift.kind) {
            Ok(v1::DriftKind::BoundButClosed) => counts.bound_but_closed += 1,
            Ok(v1::DriftKind::OpenButUnknown) => counts.open_but_unknown += 1,
            Ok(v1::DriftKind::HeldByAnother) => counts.held_by_another += 1,
            Ok(v1::DriftKind::Unspecified) | Err(_) => {
                let limit = "BOUND_BUT_CLOSED, OPEN_BUT_UNKNOWN or HELD_BY_ANOTHER";
                return Err(Invalid::new(format!("drift[{i}].kind"), drift.kind, limit));
            }
        }
    }
    Ok(counts)
}

fn parse_spec(spec: &v1::WorkerSpec) -> Result<WorkerSpec, Invalid> {
    let parsed = WorkerSpec {
        address: spec.address.clone(),
        advertise_address: spec.advertise_address.clone(),
        labels: parse_labels(&spec.labels)?,
        ranges: parse_each("ranges", &spec.ranges, parse_range)?.to_vec(),
        reserved: parse_reserved(&spec.reserved)?,
        gpus: parse_each("gpus", &spec.gpus, parse_gpu_spec)?.to_vec(),
        gpu_links: parse_gpu_links(&spec.gpu_links)?,
        gpu_overcommit_percent: parse_overcommit(spec.gpu_overcommit_percent),
        cpus: spec.cpus,
        memory_bytes: spec.memory_bytes,
        identity: spec.identity.as_ref().map(WorkerIdentity::from),
        extensions: Default::default(),
    };
    parsed.validate()?;
    check_host("address", &parsed.address)?;
    check_advertise_address(&parsed.advertise_address)?;
    Ok(parsed)
}

fn check_advertise_address(address: &str) -> Result<(), Invalid> {
    if address.is_empty() { Ok(()) } else { check_host("advertise_address", address) }
}

/// The table stores the default of 100 percent as 0.
fn parse_overcommit(percent: u32) -> u32 {
    if percent == 100 { 0 } else { percent }
}

fn parse_range(range: &v1::PortRange) -> Result<RangeSpec, Invalid> {
    Ok(RangeSpec {
        name: RangeName::parse(&range.name).map_err(|e| with_field("name", e))?,
        first: Port::new("first", range.first.into())?,
        last: Port::new("last", range.last.into())?,
    })
}

fn parse_reserved(reserved: &[u32]) -> Result<BTreeSet<Port>, Invalid> {
    let parse = |(i, n): (usize, &u32)| Port::new(&format!("reserved[{i}]"), (*n).into());
    reserved.iter().enumerate().map(parse).collect()
}

fn parse_gpu_spec(gpu: &v1::GpuSpec) -> Result<GpuSpec, Invalid> {
    if !is_plain_word(&gpu.uuid) {
        return Err(Invalid::new("uuid", &gpu.uuid, PLAIN_WORD));
    }
    Ok(GpuSpec {
        index: gpu.index,
        uuid: gpu.uuid.clone(),
        model: gpu.model.clone(),
        memory_bytes: gpu.memory_bytes,
        vendor: gpu.vendor.clone(),
        unified_memory: gpu.unified_memory,
        resident_bytes: gpu.resident_bytes,
    })
}

fn parse_gpu_links(links: &[v1::GpuLink]) -> Result<GpuLinks, Invalid> {
    let parse = |pair: &v1::GpuLink| Ok((pair.a, pair.b, pair.link.parse()?));
    GpuLinks::new(parse_each("gpu_links", links, parse)?)
}

/// Takes only the named fields from a specification.
pub fn worker_patch(
    spec: Option<&v1::WorkerSpec>,
    fields: &[String],
) -> Result<WorkerPatch, Status> {
    const FIELDS: &str = "some of address, labels, ranges, reserved, gpus, identity, \
                          advertise_address, cpus, memory_bytes, gpu_overcommit_percent, gpu_links";
    let spec = required_spec(spec)?;
    if fields.is_empty() {
        return Err(errors::invalid(Invalid::new("fields", "", FIELDS)));
    }

    let mut patch = WorkerPatch::default();
    let within = |e: Invalid| errors::invalid(e.within("spec"));
    for (i, field) in fields.iter().enumerate() {
        match field.as_str() {
            "address" => {
                check_host("address", &spec.address).map_err(within)?;
                patch.address = Some(spec.address.clone());
            }
            "advertise_address" => {
                check_advertise_address(&spec.advertise_address).map_err(within)?;
                patch.advertise_address = Some(spec.advertise_address.clone());
            }
            "cpus" => patch.cpus = Some(spec.cpus),
            "memory_bytes" => patch.memory_bytes = Some(spec.memory_bytes),
            "gpu_overcommit_percent" => {
                patch.gpu_overcommit_percent = Some(parse_overcommit(spec.gpu_overcommit_percent));
            }
            "labels" => patch.labels = Some(parse_labels(&spec.labels).map_err(within)?),
            "ranges" => {
                patch.ranges =
                    Some(parse_each("ranges", &spec.ranges, parse_range).map_err(within)?.to_vec());
            }
            "reserved" => patch.reserved = Some(parse_reserved(&spec.reserved).map_err(within)?),
            "gpus" => {
                let gpus = parse_each("gpus", &spec.gpus, parse_gpu_spec).map_err(within)?;
                patch.gpus = Some(gpus.to_vec());
            }
            "gpu_links" => {
                patch.gpu_links = Some(parse_gpu_links(&spec.gpu_links).map_err(within)?)
            }
            "identity" => {
                let missing = || {
                    Invalid::new(
                        "identity",
                        "",
                        "given: a worker with an agent must keep an identity",
                    )
                };
                let given = spec.identity.as_ref().ok_or_else(|| within(missing()))?;
                patch.identity = Some(given.into());
            }
            other => {
                let error = Invalid::new(format!("fields[{i}]"), other, FIELDS);
                return Err(errors::invalid(error));
            }
        }
    }
    Ok(patch)
}

/// Parses a worker phase that an operator may set.
pub fn settable_phase(phase: i32) -> Result<WorkerPhase, Status> {
    match v1::WorkerPhase::try_from(phase) {
        Ok(v1::WorkerPhase::Ready) => Ok(WorkerPhase::Ready),
        Ok(v1::WorkerPhase::Cordoned) => Ok(WorkerPhase::Cordoned),
        Ok(v1::WorkerPhase::Draining) => Ok(WorkerPhase::Draining),
        other => {
            let shown = other.map_or_else(|_| phase.to_string(), |p| p.as_str_name().to_string());
            Err(errors::invalid(Invalid::new("phase", shown, "READY, CORDONED or DRAINING")))
        }
    }
}

/// Parses a phase filter. `PHASE_UNSPECIFIED` matches every phase.
pub fn phase_filter(phase: i32) -> Result<v1::Phase, Status> {
    v1::Phase::try_from(phase)
        .map_err(|_| errors::invalid(Invalid::new("phase", phase, "RESERVED, BOUND or LINGERING")))
}

/// Parses all items of a repeated field. The result has no spare capacity, because most results are
/// stored in the table.
pub(super) fn parse_each<T, U>(
    field: &str,
    items: &[T],
    parse: impl Fn(&T) -> Result<U, Invalid>,
) -> Result<SmallList<U>, Invalid> {
    let mut all = SmallList::with_capacity(items.len());
    for (i, item) in items.iter().enumerate() {
        all.push(parse(item).map_err(|e| e.within(format!("{field}[{i}]")))?);
    }
    Ok(all)
}

/// Returns the error with another field name.
fn with_field(field: &str, error: Invalid) -> Invalid {
    Invalid { field: field.into(), ..error }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

// Responses.

/// Looks up the parts of the table that complete the responses about allocations.
pub trait Lookup {
    /// Returns `None` if there is no such worker.
    fn find_spec(&self, worker: &WorkerName) -> Option<&WorkerSpec>;

    /// Returns the cluster clock.
    fn now(&self) -> Millis;
}

impl Lookup for State {
    fn find_spec(&self, worker: &WorkerName) -> Option<&WorkerSpec> {
        self.worker(worker).map(|found| &*found.spec)
    }

    fn now(&self) -> Millis {
        self.clock().now
    }
}

/// The specs that came with outcomes or events, and the node that has applied them. Only an
/// allocation with a time limit needs the lock of the node's table.
pub struct NodeLookup<'a> {
    pub specs: &'a Specs,
    pub node: &'a Node,
}

impl Lookup for NodeLookup<'_> {
    fn find_spec(&self, worker: &WorkerName) -> Option<&WorkerSpec> {
        self.specs.get(worker).map(|spec| &**spec)
    }

    fn now(&self) -> Millis {
        self.node.with_state(|state| state.clock().now)
    }
}

/// Converts an allocation for a caller. The fencing token is 0 unless the caller can change the
/// allocation.
pub fn allocation_for(caller: &Caller, held: &Allocation, lookup: &dyn Lookup) -> v1::Allocation {
    let mut shown = allocation(held, lookup);
    if !sees_token(caller, held) {
        shown.hide_tokens();
    }
    shown
}

/// Hides the token of the allocation that has caused a refusal, as [`allocation_for`] does.
pub fn refusal_for(caller: &Caller, mut refusal: Refusal) -> Refusal {
    if let Refusal::NameTaken { holder, .. } | Refusal::SlotFilled { occupant: holder, .. } =
        &mut refusal
        && !sees_token(caller, holder)
    {
        Arc::make_mut(holder).token = Token(0);
    }
    refusal
}

/// Returns true if the caller can see the fencing token of an allocation.
pub fn sees_token(caller: &Caller, allocation: &Allocation) -> bool {
    caller.principal().is_none_or(|caller| {
        let Principal { role, scope, .. } = &**caller;
        role.allows(Role::Scheduler)
            && scope.has_name(allocation.name().as_str())
            && scope.has_worker(allocation.worker.as_str())
            && (!caller.is_limited_to_own() || allocation.is_owned_by(caller))
            && !user_jobs::is_protected(&allocation.claim, allocation.grant.by.as_deref(), caller)
    })
}

#[expect(clippy::disallowed_methods, reason = "the API shows the marks")]
pub fn allocation(held: &Allocation, lookup: &dyn Lookup) -> v1::Allocation {
    let claim = &held.claim;
    let spec = lookup.find_spec(&held.worker);
    let ports = held.ports.iter().map(|port| v1::Port {
        name: held.port_name(port).map_or("", |name| name.as_str()).into(),
        range: port.range.as_str().into(),
        number: port.number.into(),
    });

    let marks = held.marks();
    let mut shown = v1::Allocation {
        name: claim.name.as_str().into(),
        uid: claim.uid.as_str().into(),
        worker: held.worker.as_str().into(),
        address: spec.map(WorkerSpec::client_address).unwrap_or_default().into(),
        ports: ports.collect(),
        gpus: held.gpus.iter().map(|gpu| held_gpu(spec, gpu)).collect(),
        token: held.token.0,
        first_token: held.grant.token.0,
        slot: claim.slot.as_ref().map_or("", InstanceName::as_str).into(),
        worker_lost: held.observed.worker_lost,
        supervised: held.is_supervised(),
        lease_ended: held.has_lease_ended(),
        confirmed: held.is_confirmed(),
        version: held.version.0,
        phase: phase(held.phase()).into(),
        lease: held.lease().map_or(0, |id| id.0),
        labels: labels(&claim.labels),
        swaps: held.conflicts.swaps,
        reason: held.lingering_reason().unwrap_or_default().into(),
        liveness: held.liveness().map(liveness),
        confirm_within_ms: held.grant.confirm_within.0,
        granted_at_ms: held.grant.at.0,
        changed_at_ms: held.changed_at.0,
        granted_by: held.grant.by.as_deref().unwrap_or_default().into(),
        changed_by: held.changed_by.as_deref().unwrap_or_default().into(),
        cpus: claim.cpus,
        memory_bytes: claim.memory_bytes,
        program: claim.program.as_deref().unwrap_or_default().into(),
        stop: stop_or_draining(marks),
        unhealthy: marks.unhealthy.map(|mark| v1::Unhealthy {
            reason: mark.reason.clone(),
            at_ms: mark.at.0,
            starting: mark.starting,
        }),
        owner: held.owner.as_str().into(),
        preemptible: held.grant.preemptible,
        loopback_ports: held.observed.loopback_ports.iter().copied().map(u32::from).collect(),
        time_ms: held.limit.map_or(0, |limit| limit.time.0),
        remaining_ms: held.limit.map(|limit| limit.remaining(lookup.now()).0),
        priority: held.priority,
        holder: holder::message(&claim.holder),
        uncollected: held.is_uncollected(),
        runner: held.runner().map(holder::runner_message),
        notice: held.notice.as_deref().unwrap_or_default().into(),
        state: Some(state(held.status()).into()),
        fills_slot: Some(held.fills_slot()),
        discovery: None,
        rank: rank(held),
    };
    shown.set_discovery(shown.derive_discovery());
    shown
}

fn rank(held: &Allocation) -> Option<v1::Rank> {
    let rank = held.claim.rank()?;
    // An adoption after a restore lacks the mark, but its program already runs.
    let ports_final = held.extensions.has_final_ports.is_some() || held.is_confirmed();
    let server = rank.server.to_string();
    Some(v1::Rank { number: rank.number, nodes: rank.nodes, server, ports_final })
}

fn state(status: AllocationStatus) -> v1::allocation::State {
    use v1::allocation::State;
    match status {
        AllocationStatus::Active => State::Active,
        AllocationStatus::Unhealthy => State::Unhealthy,
        AllocationStatus::Starting => State::Starting,
        AllocationStatus::Unknown => State::Unknown,
        AllocationStatus::Unreachable => State::Unreachable,
        AllocationStatus::Draining | AllocationStatus::Stopping => State::Stopping,
    }
}

/// Converts an allocation that the table has just removed.
pub fn ended_allocation(held: &Allocation, lookup: &dyn Lookup) -> v1::Allocation {
    let mut shown = allocation(held, lookup);
    shown.set_ended();
    shown
}

/// The API shows draining as a stop with the cause `UNLISTED`, until the instance is asked to end.
fn stop_or_draining(marks: Marks) -> Option<v1::Stop> {
    if let Some(stop) = marks.stop {
        return Some(stop_message(stop));
    }

    let draining = marks.draining?;
    Some(v1::Stop {
        cause: v1::stop::Cause::Unlisted.into(),
        reason: draining.reason.clone(),
        by: draining.by.as_deref().unwrap_or_default().into(),
        at_ms: draining.at.0,
        grace_ms: 0,
    })
}

pub(crate) fn liveness(liveness: &Liveness) -> v1::Liveness {
    let handle = match &liveness.handle {
        Handle::Process { pid, start_ticks } => {
            v1::liveness::Handle::Process(v1::Process { pid: *pid, start_ticks: *start_ticks })
        }
        Handle::Cgroup(path) => v1::liveness::Handle::Cgroup(path.clone()),
        Handle::Container(id) => v1::liveness::Handle::Container(id.clone()),
    };
    v1::Liveness { boot_id: liveness.boot_id.clone(), handle: Some(handle) }
}

pub fn lease_message(lease: &Lease) -> v1::Lease {
    v1::Lease {
        id: lease.id.0,
        ttl_ms: lease.ttl.0,
        allocations: lease.allocations.len() as u64,
        owner: lease.owner.as_deref().unwrap_or_default().into(),
    }
}

pub fn phase(phase: Phase) -> v1::Phase {
    match phase {
        Phase::Reserved => v1::Phase::Reserved,
        Phase::Bound => v1::Phase::Bound,
        Phase::Lingering => v1::Phase::Lingering,
    }
}

pub fn worker(worker: &Worker) -> v1::Worker {
    let mut budget = PortBudget { quarantined: PORTS_SHOWN_MAX, closing: PORTS_SHOWN_MAX };
    v1::Worker {
        name: worker.name.to_string(),
        spec: Some(spec(&worker.spec)),
        phase: worker_phase(worker.phase).into(),
        ranges: worker.pools.iter().map(|pool| range_use(pool, &mut budget)).collect(),
        gpus: worker.gpus.iter().map(|gpu| gpu_use(worker, gpu)).collect(),
        allocations: worker.allocations.len() as u64,
        created: worker.created.0,
        version: worker.version.0,
        phase_before: match worker.phase {
            WorkerPhase::Lost | WorkerPhase::Unverified => worker_phase(worker.phase_before).into(),
            _ => v1::WorkerPhase::Unspecified.into(),
        },
        booted: worker.booted.0,
        memory_held_bytes: worker.held_amount(Counted::Memory),
        cpus_held: worker.held_amount(Counted::Cpus) as u32,
    }
}

fn worker_phase(phase: WorkerPhase) -> v1::WorkerPhase {
    match phase {
        WorkerPhase::Ready => v1::WorkerPhase::Ready,
        WorkerPhase::Cordoned => v1::WorkerPhase::Cordoned,
        WorkerPhase::Draining => v1::WorkerPhase::Draining,
        WorkerPhase::Lost => v1::WorkerPhase::Lost,
        WorkerPhase::Unverified => v1::WorkerPhase::Unverified,
    }
}

fn spec(spec: &WorkerSpec) -> v1::WorkerSpec {
    let range = |range: &RangeSpec| v1::PortRange {
        name: range.name.to_string(),
        first: range.first.get().into(),
        last: range.last.get().into(),
    };
    let gpu = |gpu: &GpuSpec| v1::GpuSpec {
        index: gpu.index,
        uuid: gpu.uuid.clone(),
        model: gpu.model.clone(),
        memory_bytes: gpu.memory_bytes,
        vendor: gpu.vendor.clone(),
        unified_memory: gpu.unified_memory,
        resident_bytes: gpu.resident_bytes,
    };

    v1::WorkerSpec {
        address: spec.address.clone(),
        advertise_address: spec.advertise_address.clone(),
        labels: labels(&spec.labels),
        ranges: spec.ranges.iter().map(range).collect(),
        reserved: spec.reserved.iter().map(|port| port.get().into()).collect(),
        gpus: spec.gpus.iter().map(gpu).collect(),
        gpu_links: spec
            .gpu_links
            .iter()
            .map(|(a, b, link)| v1::GpuLink { a, b, link: link.to_string() })
            .collect(),
        gpu_overcommit_percent: spec.gpu_overcommit_percent.max(100),
        cpus: spec.cpus,
        memory_bytes: spec.memory_bytes,
        identity: spec.identity.as_ref().map(v1::Identity::from),
    }
}

/// The number of ports of each kind that the response about a worker may still list.
struct PortBudget {
    quarantined: usize,
    closing: usize,
}

/// Converts the state of a port range, and subtracts its listed ports from `budget`.
fn range_use(pool: &Pool, budget: &mut PortBudget) -> v1::RangeUse {
    let quarantined: Vec<_> = pool
        .quarantines()
        .take(budget.quarantined)
        .map(|(number, quarantine)| v1::QuarantinedPort {
            number: number.into(),
            reason: quarantine.reason.clone(),
            since: quarantine.since.0,
            source: quarantine_source(quarantine.source).into(),
        })
        .collect();
    budget.quarantined -= quarantined.len();

    let closing: Vec<u32> =
        pool.closing().take(budget.closing).map(|(number, _)| number.into()).collect();
    budget.closing -= closing.len();
    let kept = closing.iter().copied().filter(|port| pool.is_seen_closed(*port as u16)).collect();

    v1::RangeUse {
        name: pool.name.to_string(),
        first: pool.first().into(),
        last: pool.last().into(),
        managed: pool.managed_count(),
        free: pool.free_count(),
        held: pool.held_count(),
        reserved: pool.reserved_count(),
        quarantined,
        quarantined_count: pool.quarantined_count(),
        closing,
        closing_count: pool.closing_count(),
        kept,
    }
}

fn quarantine_source(source: Source) -> v1::QuarantineSource {
    match source {
        Source::Operator => v1::QuarantineSource::Operator,
        Source::Conflict => v1::QuarantineSource::Conflict,
        Source::Observed => v1::QuarantineSource::Observed,
    }
}

fn gpu_use(worker: &Worker, gpu: &Gpu) -> v1::GpuUse {
    let exclusive = gpu.holders().any(|(_, share)| share == GpuShare::Exclusive);
    v1::GpuUse {
        index: gpu.index,
        memory_bytes: gpu.capacity_bytes,
        held_bytes: gpu.held_bytes(),
        holders: gpu.holders().take(HOLDERS_SHOWN_MAX).map(|(name, _)| name.to_string()).collect(),
        exclusive,
        holder_count: gpu.holders().count() as u32,
        quarantine: worker.gpu_quarantine(gpu.index).map(|quarantine| v1::GpuQuarantine {
            reason: quarantine.reason.clone(),
            since: quarantine.since.0,
            source: quarantine_source(quarantine.source).into(),
        }),
        foreign_use: worker.has_foreign_use(gpu),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_a_foreign_process_becomes_short_and_printable() {
        let process = v1::ForeignProcess { program: "a\n長".repeat(99), ..Default::default() };
        let gpu = gpu_in_use(&v1::GpuInUse { foreign: vec![process], ..Default::default() });
        assert_eq!(gpu.unwrap().foreign[0].program, "a??".repeat(99)[..FOREIGN_NAME_MAX_BYTES]);
    }

    #[test]
    fn worker_address_is_a_host_without_a_port() {
        for good in ["10.0.0.1", "::1", "fd00::7", "h", "node-1.rack_2.example.com", "n1.local."] {
            assert_eq!(check_host("address", good), Ok(()), "{good}");
        }
        for bad in
            [" ", "a b", "http://a", "10.0.0.999", "a:1", "[::1]", "1.2.3", "a..b", ".", "a/b"]
        {
            let error = check_host("address", bad).expect_err(bad).to_string();
            assert!(error.contains("address") && error.contains("without a port"), "{error}");
        }
    }
}
