//! Snapshots: the head, and the records that contain the table.

use std::hint::black_box;
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_planted::{self as planted, Bug};
use portwarden_table::{self as table, LeaseId, Millis, Revision, Token};

use super::certificates::CertificateRecord;
use super::claim::{Claim, HeldGpu, Liveness};
use super::command::{Principal, Sizing};
use super::convert::{Checked, InvalidData, each, mirror_enum, ms, optional};
use super::log::Membership;
use super::queue::QueueRecord;
use super::worker::{WorkerPhase, WorkerSpec};
use crate::codec::metadata;
use crate::codec::small_list::SmallList;
use crate::codec::version::Since;

#[derive(Debug, Encode, BorrowDecode)]
pub struct SnapshotHead<'a> {
    last: Option<metadata::Position>,
    membership_at: Option<metadata::Position>,
    membership: Membership<'a>,
}

impl<'a> From<&'a metadata::SnapshotHead> for SnapshotHead<'a> {
    fn from(head: &'a metadata::SnapshotHead) -> Self {
        let metadata::SnapshotHead { last, membership_at, membership } = head;
        SnapshotHead { last: *last, membership_at: *membership_at, membership: membership.into() }
    }
}

impl SnapshotHead<'_> {
    pub fn restore(self) -> metadata::SnapshotHead {
        let SnapshotHead { last, membership_at, membership } = self;
        metadata::SnapshotHead { last, membership_at, membership: membership.restore() }
    }
}

/// A record of a table. A snapshot contains its records in this order:
///
/// 1. The header.
/// 2. The leases, sorted by id.
/// 3. The workers, sorted by name.
/// 4. The allocations, sorted by instance name.
/// 5. The tombstones, oldest first.
/// 6. All members that the cluster ever had, sorted by id. Omitted if there are none.
/// 7. The fence with the ended uids. Omitted if it is empty.
/// 8. The access tokens, sorted by name. Omitted if there never were any.
/// 9. The number of voters that the leader keeps. Omitted if it was never set.
/// 10. The certificates and the label keys of operators. Omitted if there are none.
/// 11. The records of the queue and the quotas.
#[derive(Debug, Encode, BorrowDecode)]
#[allow(clippy::large_enum_variant)] // one exists at a time, and most are allocations
pub enum Record<'a> {
    Header {
        feature_level: u32,
        revision: u64,
        counts: Counts,
        /// The number of lists after the tombstones. `None` is invalid.
        lists: Option<u8>,
        demand: Since<4, Demand<'a>>,
        queue_records: Since<4, u64>,
        /// `now` and `short_until` of the cluster clock.
        clock: Since<5, [u64; 2]>,
    },
    Lease {
        id: u64,
        ttl: u64,
        owner: Option<&'a str>,
    },
    Worker(Worker<'a>),
    Allocation(Allocation<'a>),
    Tombstone(Tombstone<'a>),
    /// The ids, each with the incarnation of its data directory. An empty incarnation means that the
    /// member has not joined yet.
    Members(Vec<(u64, &'a str)>),
    /// The ended uids, oldest first, each with its fingerprint. The number is the difference between
    /// its revision and that of the previous one.
    Fence {
        evicted: u64,
        ended: Vec<(u64, [u8; 8])>,
    },
    AccessTokens {
        bootstrapped: bool,
        tokens: Vec<AccessToken<'a>>,
    },
    Sizing(Sizing),
    Restrictions {
        records: Vec<CertificateRecord<'a>>,
        revoked: Vec<&'a str>,
        operator_labels: Vec<&'a str>,
    },
    Queue(QueueRecord<'a>),
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct AccessToken<'a> {
    principal: Principal<'a>,
    hash: [u8; 32],
    expires_at: Option<u64>,
    created_at: u64,
    created_by: Option<&'a str>,
}

impl<'a> From<&'a table::AccessToken> for AccessToken<'a> {
    fn from(token: &'a table::AccessToken) -> Self {
        let table::AccessToken { principal, hash, expires_at, created_at, created_by } = token;
        AccessToken {
            principal: (&**principal).into(),
            hash: *hash,
            expires_at: expires_at.map(|at| at.0),
            created_at: created_at.0,
            created_by: created_by.as_deref(),
        }
    }
}

impl AccessToken<'_> {
    pub(super) fn restore(self) -> Checked<table::AccessToken> {
        let AccessToken { principal, hash, expires_at, created_at, created_by } = self;
        Ok(table::AccessToken {
            principal: principal.restore()?,
            hash,
            expires_at: expires_at.map(Millis),
            created_at: Millis(created_at),
            created_by: created_by.map(Arc::from),
        })
    }
}

/// The demand for GPU models.
#[derive(Debug, Default, PartialEq, Encode, BorrowDecode)]
pub struct Demand<'a> {
    by_model: Vec<(&'a str, u64)>,
    granted: u64,
}

impl<'a> From<&'a table::Demand> for Demand<'a> {
    fn from(table::Demand { by_model, granted }: &'a table::Demand) -> Self {
        let by_model = by_model.iter().map(|(model, amount)| (model.as_str(), *amount)).collect();
        Demand { by_model, granted: *granted }
    }
}

impl Demand<'_> {
    pub(super) fn restore(self) -> table::Demand {
        table::Demand { by_model: self.by_model.into_iter().collect(), granted: self.granted }
    }
}

/// Number of records of each kind that follow the header.
#[derive(Debug, Encode, BorrowDecode)]
pub struct Counts {
    pub(super) leases: u64,
    pub(super) workers: u64,
    pub(super) allocations: u64,
    pub(super) tombstones: u64,
}

/// A worker, without its allocations.
#[derive(Debug, Encode, BorrowDecode)]
pub struct Worker<'a> {
    name: &'a str,
    spec: WorkerSpec<'a>,
    phase: WorkerPhase,
    phase_before: WorkerPhase,
    pools: Vec<Pool<'a>>,
    created: u64,
    version: u64,
    booted: u64,
    past: Vec<PastPortState<'a>>,
    quarantined_gpus: Vec<QuarantinedGpu<'a>>,
    foreign_use: Since<5, Vec<u32>>,
}

/// The last state of a port that was used before, and is now reserved or in no range.
#[derive(Debug, Encode, BorrowDecode)]
enum PastPortState<'a> {
    Freed(u16),
    /// The port number, and the revision at which the port was released.
    Closing(u16, u64),
    Quarantined(Quarantined<'a>),
}

impl<'a> From<(&u16, &'a table::PastPortState)> for PastPortState<'a> {
    fn from((port, past): (&u16, &'a table::PastPortState)) -> Self {
        match past {
            table::PastPortState::Freed => PastPortState::Freed(*port),
            table::PastPortState::Closing(since) => PastPortState::Closing(*port, since.0),
            table::PastPortState::Quarantined(quarantine) => {
                PastPortState::Quarantined(Quarantined { port: *port, why: (&**quarantine).into() })
            }
        }
    }
}

impl PastPortState<'_> {
    fn restore(self) -> (u16, table::PastPortState) {
        match self {
            PastPortState::Freed(port) => (port, table::PastPortState::Freed),
            PastPortState::Closing(port, since) => {
                (port, table::PastPortState::Closing(Revision(since)))
            }
            PastPortState::Quarantined(Quarantined { port, why }) => {
                (port, table::PastPortState::Quarantined(Arc::new(why.restore())))
            }
        }
    }
}

/// The state of a port range that follows neither from the specification of the worker nor from the
/// allocations.
#[derive(Debug, Encode, BorrowDecode)]
struct Pool<'a> {
    cursor: u32,
    next_freed: u64,
    /// Free ports that were used before, each with its place in the queue for reuse.
    freed: Vec<(u64, u16)>,
    quarantined: Vec<Quarantined<'a>>,
    /// Ports that were released but may still be open, each with the revision of its release.
    closing: Vec<(u16, u64)>,
    /// Closing ports that are kept, each with the name and the owner of its last holder, and whether it was seen
    /// closed.
    kept: Since<5, Vec<(u16, &'a str, &'a str, bool)>>,
}

#[derive(Debug, Encode, BorrowDecode)]
struct Quarantined<'a> {
    port: u16,
    why: Quarantine<'a>,
}

#[derive(Debug, Encode, BorrowDecode)]
struct QuarantinedGpu<'a> {
    index: u32,
    why: Quarantine<'a>,
}

#[derive(Debug, Encode, BorrowDecode)]
struct Quarantine<'a> {
    reason: &'a str,
    source: Source,
    since: u64,
}

mirror_enum!(Source { Operator, Conflict, Observed });

impl<'a> From<&'a table::Quarantine> for Quarantine<'a> {
    fn from(table::Quarantine { reason, source, since }: &'a table::Quarantine) -> Self {
        Quarantine { reason, source: (*source).into(), since: since.0 }
    }
}

impl Quarantine<'_> {
    fn restore(self) -> table::Quarantine {
        let Quarantine { reason, source, since } = self;
        table::Quarantine { reason: reason.into(), source: source.into(), since: Revision(since) }
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct Allocation<'a> {
    pub(super) claim: Claim<'a>,
    worker: &'a str,
    ports: SmallList<HeldPort<'a>>,
    gpus: SmallList<HeldGpu<'a>>,
    token: u64,
    version: u64,
    phase: Phase,
    confirmed: bool,
    reason: Option<&'a str>,
    lease: Option<u64>,
    liveness: Option<Liveness<'a>>,
    confirm_within: u64,
    granted_at: u64,
    changed_at: u64,
    swaps: u32,
    last_change: Option<LastChange>,
    granted_by: Option<&'a str>,
    changed_by: Option<&'a str>,
    stop: Since<4, Option<Stop<'a>>>,
    /// The owner, if it is not the caller.
    team: Since<4, Option<&'a str>>,
    preemptible: Since<4, Option<u64>>,
    overdue: Since<4, bool>,
    waited: Since<4, u64>,
    /// The position, the old port number and the time of each replacement.
    replaced: Since<4, Vec<(u16, u16, u64)>>,
    seen_open: Since<5, bool>,
    loopback_ports: Since<5, Vec<u16>>,
    granted_clock: Since<5, u64>,
    /// The length and the start of the time limit.
    limit: Since<5, Option<(u64, u64)>>,
    priority: Since<5, i32>,
    backfilled: Since<5, bool>,
    notice: Since<5, Option<&'a str>>,
}

#[derive(Debug, PartialEq, Encode, BorrowDecode)]
struct Stop<'a> {
    cause: StopCause,
    reason: &'a str,
    by: Option<&'a str>,
    at: u64,
    grace: Since<5, Option<u64>>,
}

mirror_enum!(StopCause { Requested, Released, Forced, Preempted, Unlisted, Idle, Expired });

impl<'a> From<&'a table::Stop> for Stop<'a> {
    fn from(table::Stop { cause, reason, by, at, grace }: &'a table::Stop) -> Self {
        let grace = Since(ms(*grace));
        Stop { cause: (*cause).into(), reason, by: by.as_deref(), at: at.0, grace }
    }
}

impl Stop<'_> {
    fn restore(self) -> table::Stop {
        let Stop { cause, reason, by, at, grace } = self;
        table::Stop {
            cause: cause.into(),
            reason: reason.into(),
            by: by.map(Arc::from),
            at: Millis(at),
            grace: grace.0.map(Millis),
        }
    }
}

mirror_enum!(Phase { Reserved, Bound, Lingering });

#[derive(Debug, Encode, BorrowDecode)]
struct HeldPort<'a> {
    request: u16,
    name: Option<&'a str>,
    range: &'a str,
    number: u16,
}

#[derive(Debug, Encode, BorrowDecode)]
struct LastChange {
    from: u64,
    kind: ChangeKind,
}

#[derive(Debug, Encode, BorrowDecode)]
enum ChangeKind {
    Confirmed,
    Attached,
    Lingered(Cause),
    Swapped(u16),
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct Tombstone<'a> {
    name: &'a str,
    revision: u64,
    at: u64,
    worker: &'a str,
    token: u64,
    why: ReleaseReason<'a>,
    by: Option<&'a str>,
}

#[derive(Debug, Encode, BorrowDecode)]
enum ReleaseReason<'a> {
    ByHolder,
    Forced(&'a str),
    Reclaimed { cause: Cause, reason: &'a str },
}

mirror_enum!(Cause { Conflict, Unconfirmed, LeaseEnded, Gone, NamespaceEnded, Released });

/// The records before the allocations: the header, the leases and the workers.
pub fn records_before(state: &table::State) -> impl Iterator<Item = Record<'_>> {
    let header = Record::Header {
        feature_level: state.feature_level,
        revision: state.revision.0,
        counts: Counts {
            leases: state.lease_count() as u64,
            workers: state.worker_count() as u64,
            allocations: state.allocation_count() as u64,
            tombstones: state.tombstones().count() as u64,
        },
        lists: Some(has_lists(state).map(u8::from).iter().sum()),
        demand: Since(state.demand().into()),
        queue_records: Since(state.queue_records().count() as u64),
        clock: Since([state.clock().now.0, state.clock().short_until.0]),
    };
    let leases = state.leases_after(None).map(|lease| Record::Lease {
        id: lease.id.0,
        ttl: lease.ttl.0,
        owner: lease.owner.as_deref(),
    });
    let workers = state.workers_after(None).map(|w| Record::Worker(Worker::from(&**w)));
    std::iter::once(header).chain(leases).chain(workers)
}

/// The records of some allocations.
pub fn records_of<'a>(
    allocations: &'a [&'a Arc<table::Allocation>],
) -> impl Iterator<Item = Record<'a>> {
    const AHEAD: usize = 64;
    allocations
        .chunks(AHEAD)
        .inspect(|allocations| fetch(allocations))
        .flatten()
        .map(|allocation| Record::Allocation(Allocation::from(&***allocation)))
}

/// Reads a few fields of each allocation, so that they are in the processor cache when they are
/// encoded. These reads do not depend on each other, so the processor loads many cache lines at the
/// same time. During encoding, it would wait for each one.
fn fetch(allocations: &[&Arc<table::Allocation>]) {
    for a in allocations {
        black_box((a.token, a.version, a.swaps, a.changed_at, a.worker.as_str().len()));
        black_box((a.liveness.is_some(), a.reason.is_some(), a.lease, a.last_change.is_some()));
    }
    for a in allocations {
        let claim = &a.claim;
        black_box((claim.name.as_str().len(), claim.uid.as_str().len(), claim.bound));
        black_box((claim.lease, claim.labels.len(), claim.ports.len(), claim.gpus.is_some()));
        black_box(a.ports.first().map(|port| port.number));
    }
    for a in allocations {
        black_box(a.claim.ports.first().map(|port| port.ports));
    }
}

/// The records after the allocations: the tombstones, and the lists of [`has_lists`].
pub fn records_after(state: &table::State) -> impl Iterator<Item = Record<'_>> {
    let tombstones = state.tombstones().map(|d| Record::Tombstone(Tombstone::from(d)));
    let [members, fence, tokens, _, restrictions] = has_lists(state);
    let members = members.then(|| Record::Members(state.members().collect()));
    let fence = fence.then(|| self::fence(state.fence()));
    let tokens = tokens.then(|| Record::AccessTokens {
        bootstrapped: state.access_tokens().is_bootstrapped(),
        tokens: state.access_tokens().iter().map(|token| AccessToken::from(&**token)).collect(),
    });
    let sizing = state.sizing().map(|sizing| Record::Sizing(sizing.into()));
    let certificates = state.certificates();
    let restrictions = restrictions.then(|| Record::Restrictions {
        records: certificates.records_after("").map(|record| (&**record).into()).collect(),
        revoked: certificates.revoked_after("").map(|name| &**name).collect(),
        operator_labels: state.operator_labels().map(table::LabelKey::as_str).collect(),
    });
    tombstones.chain(members).chain(fence).chain(tokens).chain(sizing).chain(restrictions)
}

/// Whether a snapshot of this table has a list of members, a fence, a list of access tokens, a size and restrictions.
fn has_lists(state: &table::State) -> [bool; 5] {
    [
        state.members().next().is_some(),
        *state.fence() != table::Fence::default(),
        *state.access_tokens() != table::AccessTokens::default(),
        state.sizing().is_some(),
        *state.certificates() != table::Certificates::default()
            || state.operator_labels().next().is_some(),
    ]
}

fn fence(fence: &table::Fence) -> Record<'_> {
    let mut before = 0;
    let ended = fence.ended().map(|(Revision(revision), fingerprint)| {
        let after = revision - std::mem::replace(&mut before, revision);
        (after, fingerprint.to_be_bytes())
    });
    Record::Fence { evicted: fence.evicted().0, ended: ended.collect() }
}

impl<'a> From<&'a table::Worker> for Worker<'a> {
    fn from(worker: &'a table::Worker) -> Self {
        // The ports and GPUs in use are restored from the allocations.
        let table::Worker {
            name,
            spec,
            phase,
            phase_before,
            pools,
            gpus: _,
            held_memory_bytes: _,
            past,
            quarantined_gpus: _,
            foreign_use,
            allocations: _,
            created,
            version,
            booted,
        } = worker;
        Worker {
            name: name.as_str(),
            spec: (&**spec).into(),
            phase: (*phase).into(),
            phase_before: (*phase_before).into(),
            pools: pools.iter().map(Pool::from).collect(),
            created: created.0,
            version: version.0,
            booted: booted.0,
            past: past.iter().map(PastPortState::from).collect(),
            quarantined_gpus: worker
                .gpu_quarantines()
                .map(|(index, quarantine)| QuarantinedGpu { index, why: quarantine.into() })
                .collect(),
            foreign_use: Since(foreign_use.iter().copied().collect()),
        }
    }
}

impl<'a> From<&'a table::Pool> for Pool<'a> {
    fn from(pool: &'a table::Pool) -> Self {
        let (cursor, next_freed) = pool.cursors();
        let quarantines = pool.quarantines();
        let quarantines = quarantines.filter(|_| !planted::is(Bug::SnapshotWithoutQuarantines));
        let kept = pool.kept().map(|(port, table::Kept { name, owner, seen_closed })| {
            (port, name.as_str(), owner.as_str(), *seen_closed)
        });
        Pool {
            cursor,
            next_freed,
            freed: pool.freed_order().collect(),
            quarantined: quarantines
                .map(|(port, quarantine)| Quarantined { port, why: quarantine.into() })
                .collect(),
            closing: pool.closing().map(|(port, since)| (port, since.0)).collect(),
            kept: Since(kept.collect()),
        }
    }
}

impl Pool<'_> {
    fn restore(self, range: &table::RangeSpec, spec: &table::WorkerSpec) -> Checked<table::Pool> {
        let Pool { cursor, next_freed, freed, quarantined, closing, kept } = self;
        let unused = table::Pool::new(
            range.name.clone(),
            range.first,
            range.last,
            spec.reserved.iter().copied(),
        );
        let quarantined = quarantined.into_iter().map(|q| (q.port, q.why.restore()));
        let closing = closing.into_iter().map(|(port, since)| (port, Revision(since)));
        let kept = each(kept.0, |(port, name, owner, seen_closed)| {
            let (name, owner) = (table::InstanceName::parse(name)?, table::Owner::parse(owner)?);
            Ok((port, table::Kept { name, owner, seen_closed }))
        })?;
        table::Pool::restore(unused, (cursor, next_freed), freed, quarantined, closing, kept)
            .map_err(InvalidData)
    }
}

impl Worker<'_> {
    pub(super) fn restore(self, into: &mut table::StateBuilder) -> Checked<table::WorkerName> {
        let Worker {
            name,
            spec,
            phase,
            phase_before,
            pools,
            created,
            version,
            booted,
            past,
            quarantined_gpus,
            foreign_use: Since(foreign_use),
        } = self;
        let name = table::WorkerName::parse(name)?;
        let spec = spec.restore()?;
        spec.validate().map_err(|e| format!("worker {name}: {e}"))?;
        if pools.len() != spec.ranges.len() {
            let (pools, ranges) = (pools.len(), spec.ranges.len());
            let why = format!("worker {name}: {pools} pools for {ranges} ranges");
            return Err(InvalidData(why));
        }
        let pools = pools.into_iter().zip(&spec.ranges);
        let pools = each(pools, |(pool, range)| pool.restore(range, &spec))
            .map_err(|InvalidData(why)| InvalidData(format!("worker {name}: {why}")))?;
        let phases = (phase.into(), phase_before.into());
        into.worker(name.clone(), spec, phases, pools, [created, version, booted].map(Revision))?;
        into.past(&name, past.into_iter().map(PastPortState::restore));
        into.foreign_use(&name, foreign_use);
        for QuarantinedGpu { index, why } in quarantined_gpus {
            into.gpu_quarantine(&name, index, why.restore())?;
        }
        Ok(name)
    }
}

impl<'a> From<&'a table::Allocation> for Allocation<'a> {
    fn from(held: &'a table::Allocation) -> Self {
        Allocation {
            claim: (&*held.claim).into(),
            worker: held.worker.as_str(),
            ports: held
                .ports
                .iter()
                .map(|port| HeldPort {
                    request: port.request,
                    name: held.port_name(port).map(|name| name.as_str()),
                    range: port.range.as_str(),
                    number: port.number,
                })
                .collect(),
            gpus: held.gpus.iter().map(HeldGpu::from).collect(),
            token: held.token.0,
            version: held.version.0,
            phase: held.phase.into(),
            confirmed: held.confirmed,
            reason: held.reason.as_deref(),
            lease: held.lease.map(|id| id.0),
            liveness: held.liveness.as_deref().map(Liveness::from),
            confirm_within: held.confirm_within.0,
            granted_at: held.granted_at.0,
            changed_at: held.changed_at.0,
            swaps: held.swaps,
            last_change: held.last_change.as_ref().map(|last| LastChange {
                from: last.from.0,
                kind: match &last.kind {
                    table::ChangeKind::Confirmed => ChangeKind::Confirmed,
                    table::ChangeKind::Attached => ChangeKind::Attached,
                    table::ChangeKind::Lingered { cause } => ChangeKind::Lingered((*cause).into()),
                    table::ChangeKind::Swapped { port } => ChangeKind::Swapped(*port),
                },
            }),
            granted_by: held.granted_by.as_deref(),
            changed_by: held.changed_by.as_deref(),
            stop: Since(held.stop.as_deref().map(Stop::from)),
            team: Since(
                Some(&held.owner)
                    .filter(|owner| **owner != table::Owner::of(held.granted_by.as_deref()))
                    .map(table::Owner::as_str),
            ),
            preemptible: Since(held.preemptible.map(|gang| gang.0)),
            overdue: Since(held.overdue),
            seen_open: Since(held.seen_open),
            waited: Since(held.waited.0),
            replaced: Since(held.replaced.iter().map(|r| (r.position, r.number, r.at.0)).collect()),
            loopback_ports: Since(held.loopback_ports.to_vec()),
            granted_clock: Since(held.granted_clock.0),
            limit: Since(held.limit.map(|limit| (limit.time.0, limit.starts.0))),
            priority: Since(held.priority),
            backfilled: Since(held.backfilled),
            notice: Since(held.notice.as_deref()),
        }
    }
}

impl Allocation<'_> {
    pub(super) fn restore(self, into: &mut table::StateBuilder) -> Checked<table::InstanceName> {
        let claim = self.claim.restore()?;
        claim.validate().map_err(|e| format!("allocation {}: {e}", claim.name))?;
        let name = claim.name.clone();
        if !self.gpus.is_sorted_by(|a, b| a.index < b.index) {
            return Err(InvalidData(format!("allocation {name}: its GPUs are out of order")));
        }
        let limit = |(time, starts): (u64, u64)| match starts.checked_add(time) {
            Some(_) => Ok(table::TimeLimit { time: Millis(time), starts: Millis(starts) }),
            None => Err(InvalidData(format!("allocation {name}: its end is out of range"))),
        };
        into.allocation(table::Allocation {
            worker: table::WorkerName::parse(self.worker)?,
            ports: each(self.ports, |port| port.restore(&claim))?.into(),
            gpus: self.gpus.into_iter().map(HeldGpu::restore).collect(),
            token: Token(self.token),
            version: Revision(self.version),
            phase: self.phase.into(),
            confirmed: self.confirmed,
            reason: self.reason.map(Arc::from),
            lease: self.lease.map(LeaseId),
            liveness: optional(self.liveness, Liveness::restore)?.map(Arc::new),
            confirm_within: Millis(self.confirm_within),
            granted_at: Millis(self.granted_at),
            changed_at: Millis(self.changed_at),
            granted_by: self.granted_by.map(Arc::from),
            changed_by: self.changed_by.map(Arc::from),
            swaps: self.swaps,
            last_change: self.last_change.map(|LastChange { from, kind }| table::LastChange {
                from: Revision(from),
                kind: match kind {
                    ChangeKind::Confirmed => table::ChangeKind::Confirmed,
                    ChangeKind::Attached => table::ChangeKind::Attached,
                    ChangeKind::Lingered(cause) => {
                        table::ChangeKind::Lingered { cause: cause.into() }
                    }
                    ChangeKind::Swapped(port) => table::ChangeKind::Swapped { port },
                },
            }),
            stop: self.stop.0.map(Stop::restore).map(Arc::new),
            owner: self
                .team
                .0
                .map_or(Ok(table::Owner::of(self.granted_by)), table::Owner::parse)?,
            preemptible: self.preemptible.0.map(Revision),
            overdue: self.overdue.0,
            seen_open: self.seen_open.0,
            waited: Millis(self.waited.0),
            replaced: self
                .replaced
                .0
                .into_iter()
                .map(|(position, number, at)| table::Replacement {
                    position,
                    number,
                    at: Millis(at),
                })
                .collect(),
            loopback_ports: self.loopback_ports.0.into(),
            granted_clock: Millis(self.granted_clock.0),
            limit: optional(self.limit.0, limit)?,
            priority: self.priority.0,
            backfilled: self.backfilled.0,
            notice: self.notice.0.map(Arc::from),
            claim: Arc::new(claim),
        })?;
        Ok(name)
    }
}

impl<'a> From<(&'a table::InstanceName, &'a table::Tombstone)> for Tombstone<'a> {
    fn from((name, tombstone): (&'a table::InstanceName, &'a table::Tombstone)) -> Self {
        let table::Tombstone { revision, at, worker, token, why, by } = tombstone;
        Tombstone {
            name: name.as_str(),
            revision: revision.0,
            at: at.0,
            worker: worker.as_str(),
            token: token.0,
            why: match why {
                table::ReleaseReason::ByHolder => ReleaseReason::ByHolder,
                table::ReleaseReason::Forced { reason } => ReleaseReason::Forced(reason),
                table::ReleaseReason::Reclaimed { cause, reason } => {
                    ReleaseReason::Reclaimed { cause: (*cause).into(), reason }
                }
            },
            by: by.as_deref(),
        }
    }
}

impl Tombstone<'_> {
    pub(super) fn restore(self, into: &mut table::StateBuilder) -> Checked<()> {
        let Tombstone { name, revision, at, worker, token, why, by } = self;
        let tombstone = table::Tombstone {
            revision: Revision(revision),
            at: Millis(at),
            worker: table::WorkerName::parse(worker)?,
            token: Token(token),
            why: match why {
                ReleaseReason::ByHolder => table::ReleaseReason::ByHolder,
                ReleaseReason::Forced(reason) => {
                    table::ReleaseReason::Forced { reason: reason.into() }
                }
                ReleaseReason::Reclaimed { cause, reason } => {
                    table::ReleaseReason::Reclaimed { cause: cause.into(), reason: reason.into() }
                }
            },
            by: by.map(Arc::from),
        };
        into.tombstone(table::InstanceName::parse(name)?, tombstone)?;
        Ok(())
    }
}

impl HeldPort<'_> {
    fn restore(self, claim: &table::Claim) -> Checked<table::HeldPort> {
        let HeldPort { request, name, range, number } = self;
        let asked = claim.ports.get(usize::from(request));
        if asked.is_none_or(|asked| asked.name.as_ref().map(|name| name.as_str()) != name) {
            let name = &claim.name;
            let why = format!("allocation {name}: port {number} does not match its request");
            return Err(InvalidData(why));
        }
        Ok(table::HeldPort { request, range: table::RangeName::parse(range)?, number })
    }
}
