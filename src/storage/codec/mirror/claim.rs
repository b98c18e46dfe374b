//! Claims: the ports and GPUs that an instance requests, and the workers it accepts.
//!
//! Commands, waiting requests and allocations also share the liveness handles and the granted GPUs here.

use std::iter::{once, repeat};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_table::{self as table, LeaseId, Millis};

use super::convert::{Checked, InvalidData, each, mirror_enum, optional, port};
use super::worker::{Pairs, labels, pairs};
use crate::codec::small_list::SmallList;
use crate::codec::version::Since;

#[derive(Debug, Encode, BorrowDecode)]
pub struct Claim<'a> {
    pub(super) name: &'a str,
    uid: &'a str,
    placement: Placement<'a>,
    ports: SmallList<PortRequest<'a>>,
    gpus: Option<GpuRequest>,
    lease: Option<u64>,
    confirm_within: Option<u64>,
    bound: bool,
    labels: Pairs<'a>,
    memory_bytes: u64,
    program: Since<4, Option<&'a str>>,
    adopt: Since<4, Option<Liveness<'a>>>,
}

#[derive(Debug, Encode, BorrowDecode)]
enum Placement<'a> {
    Worker(&'a str),
    Binpack(Vec<Term<'a>>),
    Spread(Vec<Term<'a>>),
}

#[derive(Debug, Encode, BorrowDecode)]
enum Term<'a> {
    In(&'a str, Vec<&'a str>),
    NotIn(&'a str, Vec<&'a str>),
    Exists(&'a str),
    Absent(&'a str),
    NotWorker(Vec<&'a str>),
}

#[derive(Debug, Encode, BorrowDecode)]
struct PortRequest<'a> {
    name: Option<&'a str>,
    range: Option<&'a str>,
    ports: Ports,
}

#[derive(Debug, Encode, BorrowDecode)]
enum Ports {
    Count(u32),
    Specific(u16),
    Contiguous(u32),
    /// Several specific ports: the first one, and their count.
    SpecificRun(u16, u32),
}

#[derive(Debug, Encode, BorrowDecode)]
struct GpuRequest {
    which: GpuChoice,
    /// The share of the first GPU.
    share: GpuShare,
    policy: Option<Policy>,
    /// The shares of the other GPUs. Empty if they are equal to the first one.
    more_shares: Vec<GpuShare>,
    models: Since<4, Vec<String>>,
    min_memory_bytes: Since<4, u64>,
    linked: Since<4, bool>,
}

mirror_enum!(Policy { Binpack, Spread });

#[derive(Debug, Encode, BorrowDecode)]
enum GpuChoice {
    Count(u32),
    Indexes(Vec<u32>),
}

mirror_enum!(GpuShare { MemoryBytes(bytes: u64), Exclusive });

impl<'a> From<&'a table::Claim> for Claim<'a> {
    fn from(claim: &'a table::Claim) -> Self {
        Claim {
            name: claim.name.as_str(),
            uid: claim.uid.as_str(),
            placement: match &claim.placement {
                table::Placement::Worker(worker) => Placement::Worker(worker.as_str()),
                table::Placement::Select { selector, policy } => {
                    let terms = selector.terms().iter().map(Term::from).collect();
                    match policy {
                        table::Policy::Binpack => Placement::Binpack(terms),
                        table::Policy::Spread => Placement::Spread(terms),
                    }
                }
            },
            ports: claim.ports.iter().map(PortRequest::from).collect(),
            gpus: claim.gpus.as_deref().map(GpuRequest::from),
            lease: claim.lease.map(|id| id.0),
            confirm_within: claim.confirm_within.map(|span| span.0),
            bound: claim.bound,
            labels: pairs(&claim.labels),
            memory_bytes: claim.memory_bytes,
            program: Since(claim.program.as_deref()),
            adopt: Since(claim.adopt.as_deref().map(Liveness::from)),
        }
    }
}

pub(super) fn restore_claims(claims: SmallList<Claim<'_>>) -> Checked<table::ClaimList> {
    claims.into_iter().map(|claim| claim.restore().map(Arc::new)).collect()
}

impl Claim<'_> {
    pub(super) fn restore(self) -> Checked<table::Claim> {
        let select = |terms, policy| {
            let terms = each(terms, Term::restore)?;
            let selector = table::Selector::new(terms)?;
            Ok::<_, InvalidData>(table::Placement::Select { selector, policy })
        };
        let ports = self.ports.into_iter().map(PortRequest::restore);
        let mut ports: table::PortRequests = ports.collect::<Checked<_>>()?;
        ports.shrink_to_fit(); // the claim stays in the table
        Ok(table::Claim {
            name: table::InstanceName::parse(self.name)?,
            uid: table::Uid::parse(self.uid)?,
            placement: match self.placement {
                Placement::Worker(name) => {
                    table::Placement::Worker(table::WorkerName::parse(name)?)
                }
                Placement::Binpack(terms) => select(terms, table::Policy::Binpack)?,
                Placement::Spread(terms) => select(terms, table::Policy::Spread)?,
            },
            ports,
            gpus: self.gpus.map(GpuRequest::restore).map(Box::new),
            memory_bytes: self.memory_bytes,
            lease: self.lease.map(LeaseId),
            confirm_within: self.confirm_within.map(Millis),
            bound: self.bound,
            labels: labels(self.labels)?,
            program: self.program.0.map(Arc::from),
            adopt: optional(self.adopt.0, Liveness::restore)?.map(Arc::new),
        })
    }
}

impl<'a> From<&'a table::Term> for Term<'a> {
    fn from(term: &'a table::Term) -> Self {
        match term {
            table::Term::In(key, values) => {
                Term::In(key.as_str(), values.iter().map(|v| v.as_str()).collect())
            }
            table::Term::NotIn(key, values) => {
                Term::NotIn(key.as_str(), values.iter().map(|v| v.as_str()).collect())
            }
            table::Term::Exists(key) => Term::Exists(key.as_str()),
            table::Term::Absent(key) => Term::Absent(key.as_str()),
            table::Term::NotWorker(names) => {
                Term::NotWorker(names.iter().map(|name| name.as_str()).collect())
            }
        }
    }
}

impl Term<'_> {
    fn restore(self) -> Checked<table::Term> {
        let key = table::LabelKey::parse;
        let values = |list: Vec<&str>| {
            list.into_iter().map(table::LabelValue::parse).collect::<Result<table::Values, _>>()
        };
        Ok(match self {
            Term::In(name, list) => table::Term::In(key(name)?, values(list)?),
            Term::NotIn(name, list) => table::Term::NotIn(key(name)?, values(list)?),
            Term::Exists(name) => table::Term::Exists(key(name)?),
            Term::Absent(name) => table::Term::Absent(key(name)?),
            Term::NotWorker(list) => table::Term::NotWorker(values(list)?),
        })
    }
}

impl<'a> From<&'a table::PortRequest> for PortRequest<'a> {
    fn from(table::PortRequest { name, range, ports }: &'a table::PortRequest) -> Self {
        PortRequest {
            name: name.as_ref().map(|n| n.as_str()),
            range: range.as_ref().map(|r| r.as_str()),
            ports: match ports {
                table::Ports::Count(n) => Ports::Count(*n),
                table::Ports::Specific(port, 1) => Ports::Specific(port.get()),
                table::Ports::Specific(first, count) => Ports::SpecificRun(first.get(), *count),
                table::Ports::Contiguous(n) => Ports::Contiguous(*n),
            },
        }
    }
}

impl PortRequest<'_> {
    fn restore(self) -> Checked<table::PortRequest> {
        let PortRequest { name, range, ports } = self;
        Ok(table::PortRequest {
            name: optional(name, |n| Ok(table::PortName::parse(n)?))?,
            range: optional(range, |r| Ok(table::RangeName::parse(r)?))?,
            ports: match ports {
                Ports::Count(n) => table::Ports::Count(n),
                Ports::Specific(number) => table::Ports::Specific(port(number)?, 1),
                Ports::SpecificRun(first, count) => table::Ports::Specific(port(first)?, count),
                Ports::Contiguous(n) => table::Ports::Contiguous(n),
            },
        })
    }
}

impl From<&table::GpuRequest> for GpuRequest {
    fn from(table::GpuRequest { which, policy, filter }: &table::GpuRequest) -> Self {
        let (choice, share, more) = match which {
            table::GpuChoice::Count(n, share) => (GpuChoice::Count(*n), Some(*share), vec![]),
            table::GpuChoice::Indexes(shares) => {
                let first = shares.values().next().copied();
                let more = match shares.values().all(|share| Some(*share) == first) {
                    true => vec![],
                    false => shares.values().skip(1).map(|share| (*share).into()).collect(),
                };
                (GpuChoice::Indexes(shares.keys().copied().collect()), first, more)
            }
        };
        GpuRequest {
            which: choice,
            // A request without GPUs is invalid, so its share does not matter.
            share: share.map_or(GpuShare::Exclusive, GpuShare::from),
            policy: policy.map(Policy::from),
            more_shares: more,
            models: Since(filter.models.clone()),
            min_memory_bytes: Since(filter.min_memory_bytes),
            linked: Since(filter.linked),
        }
    }
}

impl GpuRequest {
    fn restore(self) -> table::GpuRequest {
        let GpuRequest {
            which,
            share,
            policy,
            more_shares: more,
            models,
            min_memory_bytes,
            linked,
        } = self;
        let share = table::GpuShare::from(share);
        table::GpuRequest {
            which: match which {
                GpuChoice::Count(n) => table::GpuChoice::Count(n, share),
                GpuChoice::Indexes(indexes) => {
                    let others = more.into_iter().map(table::GpuShare::from);
                    let shares = once(share).chain(others).chain(repeat(share));
                    table::GpuChoice::Indexes(indexes.into_iter().zip(shares).collect())
                }
            },
            policy: policy.map(table::Policy::from),
            filter: table::GpuFilter {
                models: models.0,
                min_memory_bytes: min_memory_bytes.0,
                linked: linked.0,
            },
        }
    }
}

#[derive(Debug, PartialEq, Encode, BorrowDecode)]
pub struct Liveness<'a> {
    boot_id: &'a str,
    handle: Handle<'a>,
}

#[derive(Debug, PartialEq, Encode, BorrowDecode)]
enum Handle<'a> {
    Process { pid: u32, start_ticks: u64 },
    Cgroup(&'a str),
    Container(&'a str),
}

impl<'a> From<&'a table::Liveness> for Liveness<'a> {
    fn from(table::Liveness { boot_id, handle }: &'a table::Liveness) -> Self {
        let handle = match handle {
            table::Handle::Process { pid, start_ticks } => {
                Handle::Process { pid: *pid, start_ticks: *start_ticks }
            }
            table::Handle::Cgroup(path) => Handle::Cgroup(path),
            table::Handle::Container(id) => Handle::Container(id),
        };
        Liveness { boot_id, handle }
    }
}

impl Liveness<'_> {
    pub(super) fn restore(self) -> Checked<table::Liveness> {
        let Liveness { boot_id, handle } = self;
        let handle = match handle {
            Handle::Process { pid, start_ticks } => table::Handle::Process { pid, start_ticks },
            Handle::Cgroup(path) => table::Handle::Cgroup(path.into()),
            Handle::Container(id) => table::Handle::Container(id.into()),
        };
        let liveness = table::Liveness { boot_id: boot_id.into(), handle };
        liveness.validate()?;
        Ok(liveness)
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub(super) struct HeldGpu<'a> {
    pub index: u32,
    uuid: &'a str,
    memory_bytes: u64,
    exclusive: bool,
}

impl<'a> From<&'a table::HeldGpu> for HeldGpu<'a> {
    fn from(table::HeldGpu { index, uuid, memory_bytes, exclusive }: &'a table::HeldGpu) -> Self {
        HeldGpu { index: *index, uuid, memory_bytes: *memory_bytes, exclusive: *exclusive }
    }
}

impl HeldGpu<'_> {
    pub(super) fn restore(self) -> table::HeldGpu {
        let HeldGpu { index, uuid, memory_bytes, exclusive } = self;
        table::HeldGpu { index, uuid: uuid.into(), memory_bytes, exclusive }
    }
}
