//! Waiting requests, quotas and teams. They are written from feature level 4 on.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_table::{self as table, LeaseId, Millis, Owner, Revision, WorkerName};

use super::claim::{Claim, HeldGpu};
use super::convert::{Checked, each, mirror_enum, ms};
use crate::codec::version::Since;

#[derive(Debug, Encode, BorrowDecode)]
pub struct Terms {
    priority: i32,
    preemptible: bool,
    wait: Option<u64>,
    time: Since<5, Option<u64>>,
}

impl From<table::Terms> for Terms {
    fn from(table::Terms { priority, preemptible, wait, time }: table::Terms) -> Self {
        Terms { priority, preemptible, wait: wait.map(|lease| lease.0), time: Since(ms(time)) }
    }
}

impl From<Terms> for table::Terms {
    fn from(Terms { priority, preemptible, wait, time }: Terms) -> Self {
        table::Terms { priority, preemptible, wait: wait.map(LeaseId), time: time.0.map(Millis) }
    }
}

/// The quota of an owner, or the default quota.
#[derive(Debug, Encode, BorrowDecode)]
pub struct Quota<'a> {
    owner: Option<&'a str>,
    gpus: Option<u64>,
    gpu_memory_bytes: Option<u64>,
    ports: Option<u64>,
    max_priority: Option<i32>,
    max_waiting: Option<u64>,
    /// `max_time`, `max_idle` and `max_grace`.
    times: Since<5, [Option<u64>; 3]>,
}

impl<'a> Quota<'a> {
    pub(super) fn of(owner: Option<&'a Owner>, quota: table::Quota) -> Self {
        let table::Quota { gpus, gpu_memory_bytes, ports, max_priority, max_waiting, .. } = quota;
        let owner = owner.map(Owner::as_str);
        let times = Since([quota.max_time, quota.max_idle, quota.max_grace].map(ms));
        Quota { owner, gpus, gpu_memory_bytes, ports, max_priority, max_waiting, times }
    }

    pub(super) fn restore(self) -> Checked<(Option<Owner>, table::Quota)> {
        let Quota { owner, gpus, gpu_memory_bytes, ports, max_priority, max_waiting, times } = self;
        let [max_time, max_idle, max_grace] = times.0.map(|time| time.map(Millis));
        let quota = table::Quota {
            gpus,
            gpu_memory_bytes,
            ports,
            max_priority,
            max_waiting,
            max_time,
            max_idle,
            max_grace,
        };
        Ok((owner.map(Owner::parse).transpose()?, quota))
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub enum QueueRecord<'a> {
    Quota(Quota<'a>),
    Member { member: &'a str, team: &'a str },
    Request(Request<'a>),
    Scan(Scan<'a>, Rank),
}

impl<'a> From<&'a table::QueueRecord> for QueueRecord<'a> {
    fn from(record: &'a table::QueueRecord) -> Self {
        match record {
            table::QueueRecord::Quota(owner, quota) => {
                QueueRecord::Quota(Quota::of(owner.as_ref(), *quota))
            }
            table::QueueRecord::Member { member, team } => {
                QueueRecord::Member { member: member.as_str(), team: team.as_str() }
            }
            table::QueueRecord::Request(request) => QueueRecord::Request((&**request).into()),
            table::QueueRecord::Scan(scan, cursor) => QueueRecord::Scan(scan.into(), cursor.into()),
        }
    }
}

impl QueueRecord<'_> {
    pub(super) fn restore(self) -> Checked<table::QueueRecord> {
        Ok(match self {
            QueueRecord::Quota(quota) => {
                let (owner, quota) = quota.restore()?;
                table::QueueRecord::Quota(owner, quota)
            }
            QueueRecord::Member { member, team } => table::QueueRecord::Member {
                member: Owner::parse(member)?,
                team: Owner::parse(team)?,
            },
            QueueRecord::Request(request) => {
                table::QueueRecord::Request(Arc::new(request.restore()?))
            }
            QueueRecord::Scan(scan, cursor) => {
                table::QueueRecord::Scan(scan.restore()?, cursor.into())
            }
        })
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct Rank {
    preemptible: bool,
    priority_gap: u32,
    turn: u64,
    arrived: u64,
    standing: Since<5, Standing>,
}

impl From<&table::Rank> for Rank {
    fn from(rank: &table::Rank) -> Self {
        let table::Rank { preemptible, priority_gap, standing, turn, arrived } = *rank;
        let standing = Since(standing.into());
        Rank { preemptible, priority_gap, standing, turn: turn.0, arrived: arrived.0 }
    }
}

impl From<Rank> for table::Rank {
    fn from(Rank { preemptible, priority_gap, standing, turn, arrived }: Rank) -> Self {
        let (turn, arrived) = (Revision(turn), Revision(arrived));
        table::Rank { preemptible, priority_gap, standing: standing.0.into(), turn, arrived }
    }
}

#[derive(Debug, PartialEq, Encode, BorrowDecode)]
enum Standing {
    Reserved(u64),
    PassedOver,
    Holds(u64),
}

impl Default for Standing {
    fn default() -> Self {
        table::Standing::default().into()
    }
}

impl From<table::Standing> for Standing {
    fn from(standing: table::Standing) -> Self {
        match standing {
            table::Standing::Reserved(since) => Standing::Reserved(since.0),
            table::Standing::PassedOver => Standing::PassedOver,
            table::Standing::Holds(gpus) => Standing::Holds(gpus),
        }
    }
}

impl From<Standing> for table::Standing {
    fn from(standing: Standing) -> Self {
        match standing {
            Standing::Reserved(since) => table::Standing::Reserved(Revision(since)),
            Standing::PassedOver => table::Standing::PassedOver,
            Standing::Holds(gpus) => table::Standing::Holds(gpus),
        }
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub enum Scan<'a> {
    WorkerChanged(&'a str),
    ReservationEnded(&'a str),
    Head(u64),
    Owner(&'a str),
    All,
}

impl<'a> From<&'a table::Scan> for Scan<'a> {
    fn from(scan: &'a table::Scan) -> Self {
        match scan {
            table::Scan::WorkerChanged(worker) => Scan::WorkerChanged(worker.as_str()),
            table::Scan::ReservationEnded(worker) => Scan::ReservationEnded(worker.as_str()),
            table::Scan::Head(arrived) => Scan::Head(arrived.0),
            table::Scan::Owner(owner) => Scan::Owner(owner.as_str()),
            table::Scan::All => Scan::All,
        }
    }
}

impl Scan<'_> {
    fn restore(self) -> Checked<table::Scan> {
        Ok(match self {
            Scan::WorkerChanged(worker) => table::Scan::WorkerChanged(WorkerName::parse(worker)?),
            Scan::ReservationEnded(worker) => {
                table::Scan::ReservationEnded(WorkerName::parse(worker)?)
            }
            Scan::Head(arrived) => table::Scan::Head(Revision(arrived)),
            Scan::Owner(owner) => table::Scan::Owner(Owner::parse(owner)?),
            Scan::All => table::Scan::All,
        })
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct Request<'a> {
    claims: Vec<Claim<'a>>,
    confirm_within: u64,
    priority: i32,
    preemptible: bool,
    lease: u64,
    owner: &'a str,
    requested_by: Option<&'a str>,
    arrived: u64,
    requested_at: u64,
    turn: u64,
    status: Status<'a>,
    time: Since<5, Option<u64>>,
    arrived_clock: Since<5, u64>,
    turn_clock: Since<5, u64>,
    standing: Since<5, Standing>,
}

#[derive(Debug, Encode, BorrowDecode)]
enum Status<'a> {
    Waiting,
    OverQuota(Option<Limit>),
    Reserved { places: Vec<Place<'a>>, has_victims: bool },
}

mirror_enum!(Limit { Gpus, GpuMemory, Ports });

#[derive(Debug, Encode, BorrowDecode)]
struct Place<'a> {
    worker: &'a str,
    /// The position of the port request, the range and the number.
    ports: Vec<(u16, &'a str, u16)>,
    gpus: Vec<HeldGpu<'a>>,
}

impl<'a> From<&'a table::Request> for Request<'a> {
    fn from(request: &'a table::Request) -> Self {
        Request {
            claims: request.claims.iter().map(|claim| Claim::from(&**claim)).collect(),
            confirm_within: request.confirm_within.0,
            priority: request.priority,
            preemptible: request.preemptible,
            lease: request.lease.0,
            owner: request.owner.as_str(),
            requested_by: request.requested_by.as_deref(),
            arrived: request.arrived.0,
            requested_at: request.requested_at.0,
            turn: request.turn.0,
            time: Since(ms(request.time)),
            arrived_clock: Since(request.arrived_clock.0),
            turn_clock: Since(request.turn_clock.0),
            standing: Since(request.standing.into()),
            status: match &request.status {
                table::Status::Waiting => Status::Waiting,
                table::Status::OverQuota(limit) => Status::OverQuota(limit.map(Limit::from)),
                table::Status::Reserved(reservation) => Status::Reserved {
                    places: reservation.places.iter().map(Place::from).collect(),
                    has_victims: reservation.has_victims,
                },
            },
        }
    }
}

impl Request<'_> {
    fn restore(self) -> Checked<table::Request> {
        Ok(table::Request {
            claims: each(self.claims, |claim| claim.restore().map(Arc::new))?,
            confirm_within: Millis(self.confirm_within),
            priority: self.priority,
            preemptible: self.preemptible,
            lease: LeaseId(self.lease),
            owner: Owner::parse(self.owner)?,
            requested_by: self.requested_by.map(Arc::from),
            arrived: Revision(self.arrived),
            requested_at: Millis(self.requested_at),
            turn: Revision(self.turn),
            time: self.time.0.map(Millis),
            arrived_clock: Millis(self.arrived_clock.0),
            turn_clock: Millis(self.turn_clock.0),
            standing: self.standing.0.into(),
            status: match self.status {
                Status::Waiting => table::Status::Waiting,
                Status::OverQuota(limit) => table::Status::OverQuota(limit.map(Limit::into)),
                Status::Reserved { places, has_victims } => {
                    let places = each(places, Place::restore)?;
                    table::Status::Reserved(Arc::new(table::Reservation { places, has_victims }))
                }
            },
        })
    }
}

impl<'a> From<&'a table::Place> for Place<'a> {
    fn from(table::Place { worker, ports, gpus }: &'a table::Place) -> Self {
        Place {
            worker: worker.as_str(),
            ports: ports
                .iter()
                .map(|port| (port.request, port.range.as_str(), port.number))
                .collect(),
            gpus: gpus.iter().map(HeldGpu::from).collect(),
        }
    }
}

impl Place<'_> {
    fn restore(self) -> Checked<table::Place> {
        let port = |(request, range, number)| {
            Ok(table::HeldPort { request, range: table::RangeName::parse(range)?, number })
        };
        Ok(table::Place {
            worker: WorkerName::parse(self.worker)?,
            ports: each(self.ports, port)?.into(),
            gpus: self.gpus.into_iter().map(HeldGpu::restore).collect(),
        })
    }
}
