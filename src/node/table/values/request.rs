//! Waiting requests, and their order.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};
use smallvec::SmallVec;
use strum::IntoStaticStr;

use super::claim::Claim;
use super::digest::Hasher;
use super::extensions::{ClaimExtensions, RequestExtensions};
use super::invalid::Invalid;
use super::names::{InstanceName, LeaseId, Millis, Revision, Token, WorkerName};
use super::owner::Owner;
use super::place::Place;
use super::quota::Limit;
use crate::limits::PRIORITY_MAX;

/// The conditions under which claims compete with others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct RequestOptions {
    /// A higher priority goes first.
    pub priority: i32,
    /// The claims may use reserved capacity and exceed the quota. They are asked to end when others
    /// need their place.
    pub preemptible: bool,
    /// If the claims do not fit now, they wait while this lease exists.
    pub wait: Option<LeaseId>,
    /// The allocations are asked to end this long after their grant.
    pub time: Option<Millis>,
    pub extensions: RequestExtensions,
}

/// The purpose of a request. [`RequestExtensions`] stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    Ordinary,
    /// The request replaces a server of the same size on a draining or lost worker. Its owner gains
    /// no GPU, so it competes like the request of an owner who has none.
    Move,
    /// The request only keeps a position in the queue for a later successor (`successors.rs`). With
    /// `is_move`, it competes like a move.
    Placeholder {
        is_move: bool,
    },
    /// The request comes from [`Command::Replace`](crate::Command).
    Successor,
}

impl RequestKind {
    pub fn is_move(self) -> bool {
        matches!(self, RequestKind::Move | RequestKind::Placeholder { is_move: true })
    }

    pub fn is_placeholder(self) -> bool {
        matches!(self, RequestKind::Placeholder { .. })
    }

    /// Whether the request never waits behind an equal one of its owner.
    pub(crate) fn has_own_line(self) -> bool {
        self.is_placeholder() || self == RequestKind::Successor
    }
}

impl From<RequestKind> for RequestExtensions {
    fn from(kind: RequestKind) -> Self {
        RequestExtensions {
            is_successor: (kind == RequestKind::Successor).then_some(true),
            is_placeholder: kind.is_placeholder().then_some(true),
            is_move: kind.is_move().then_some(true),
            turn_ends: None,
            replaced_ranks: None,
        }
    }
}

impl RequestOptions {
    pub fn kind(&self) -> RequestKind {
        match self.extensions {
            RequestExtensions { is_placeholder: Some(true), is_move, .. } => {
                RequestKind::Placeholder { is_move: is_move == Some(true) }
            }
            RequestExtensions { is_successor: Some(true), .. } => RequestKind::Successor,
            RequestExtensions { is_move: Some(true), .. } => RequestKind::Move,
            RequestExtensions { .. } => RequestKind::Ordinary,
        }
    }

    /// The lowest feature level at which all nodes accept a request for these claims.
    pub(crate) fn feature_level_with(&self, claims: &[Arc<Claim>]) -> u32 {
        let levels = claims.iter().map(|claim| claim.extensions.feature_level());
        levels.fold(self.extensions.feature_level(), u32::max)
    }
}

/// A gang of claims that waits in the queue. No other request or allocation can use their names
/// meanwhile.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Request {
    pub claims: Vec<Arc<Claim>>,
    /// The time to confirm after the grant, for claims that do not set their own.
    pub confirm_within: Millis,
    pub priority: i32,
    pub preemptible: bool,
    /// The request leaves the queue when this lease ends. Its allocations get only the leases of
    /// their claims.
    pub lease: LeaseId,
    pub owner: Owner,
    /// The caller that sent the request. It differs from `owner` in a team.
    pub requested_by: Option<Arc<str>>,
    /// The revision at which the request joined the queue. It identifies the request.
    pub arrived: Revision,
    /// The leader's wall clock at that time, for display only.
    pub requested_at: Millis,
    /// The revision by which the request is ordered among those of equal priority. It is `arrived`
    /// at first. A competing grant to the same owner sets it to the revision of that grant, which
    /// lets other owners go first.
    pub turn: Revision,
    pub status: Status,
    /// The time limit for its allocations.
    pub time: Option<Millis>,
    /// The cluster clock at the arrival.
    pub arrived_clock: Millis,
    /// The cluster clock when the request became the head of its line, or when `turn` last changed.
    pub turn_clock: Millis,
    /// It has the default value unless the request is the head of its line.
    pub standing: Standing,
    pub extensions: RequestExtensions,
}

/// The order of the heads of one priority, before their turns decide. The default value is the
/// lowest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
pub enum Standing {
    /// The head has had a reservation since this revision. A [`Guarantee`] has the revision 0.
    Reserved(Revision),
    /// The head's line has had no turn for at least a day.
    PassedOver,
    /// The owner is on this many GPUs.
    Holds(u64),
}

impl Default for Standing {
    fn default() -> Self {
        Standing::Reserved(Revision(0))
    }
}

/// A request that is not the head of its line is always `Waiting`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Status {
    Waiting,
    /// The request waits until its owner holds less of this resource. `None`: the request alone
    /// exceeds the quota, which was lowered after its arrival.
    OverQuota(Option<Limit>),
    Reserved(Arc<Reservation>),
    /// An allocation of the request's slot is about to end and to leave a vacancy. Until then, the
    /// request takes only resources that are free.
    AwaitsOutgoing,
    Guaranteed(Arc<Guarantee>),
    /// The owner's servers of `Reconcile` leave too little of its quota. Unlike a request that is
    /// `OverQuota`, this one keeps none from later requests (`state/server_quota.rs`).
    BlockedByServers,
}

/// The place that a request gets once the server that it replaces has ended (`successors.rs`).
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Guarantee {
    pub replaces: InstanceName,
    pub reservation: Reservation,
}

/// The position of a request in the order of the queue. The fields are compared from top to bottom,
/// and the lowest order key goes first. The default value is before all requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, BorrowDecode)]
pub struct OrderKey {
    pub preemptible: bool,
    /// `PRIORITY_MAX` minus the priority, so that a higher priority sorts first.
    pub priority_gap: u32,
    pub standing: Standing,
    pub turn: Revision,
    pub arrived: Revision,
}

impl OrderKey {
    /// The order key of a request that arrives at this revision.
    pub(crate) fn new(options: RequestOptions, standing: Standing, arrived: Revision) -> OrderKey {
        let priority = if planted::is(Bug::PriorityIgnored) { 0 } else { options.priority };
        let priority_gap = PRIORITY_MAX.abs_diff(priority);
        OrderKey {
            preemptible: options.preemptible,
            priority_gap,
            standing,
            turn: arrived,
            arrived,
        }
    }

    /// The order key before all requests of this priority.
    pub(crate) fn first_of(priority: i32) -> OrderKey {
        OrderKey { priority_gap: PRIORITY_MAX.abs_diff(priority), ..OrderKey::default() }
    }

    /// The lowest order key after this one.
    pub(crate) fn next(self) -> OrderKey {
        OrderKey { arrived: Revision(self.arrived.0 + 1), ..self }
    }
}

/// A hash of the priority and the time limit of a request, and of the workers and resources that
/// its claims ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shape(pub u128);

impl Request {
    /// The name of the first claim.
    pub fn name(&self) -> &InstanceName {
        &self.claims[0].name
    }

    /// The token with which `Stop` removes the request. Its grant gets another one.
    pub fn token(&self) -> Token {
        Token(self.arrived.0)
    }

    pub fn options(&self) -> RequestOptions {
        let Request { priority, preemptible, lease, time, extensions, .. } = *self;
        RequestOptions { priority, preemptible, wait: Some(lease), time, extensions }
    }

    pub fn order_key(&self) -> OrderKey {
        OrderKey { turn: self.turn, ..OrderKey::new(self.options(), self.standing, self.arrived) }
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = &InstanceName> {
        self.claims.iter().filter_map(|claim| claim.slot.as_ref())
    }

    pub(crate) fn wants_gpus(&self) -> bool {
        self.claims.iter().any(|claim| claim.gpus.is_some())
    }

    pub(crate) fn gpu_count(&self) -> u64 {
        let wanted = self.claims.iter().flat_map(|claim| &claim.gpus);
        wanted.map(|ask| ask.which.count() as u64).sum()
    }

    /// Whether both requests fit in the same places. Unlike their shapes, this ignores the options.
    pub(crate) fn has_same_needs(&self, other: &Request) -> bool {
        self.claims.iter().map(needs).eq(other.claims.iter().map(needs))
    }

    /// Returns a copy without the fields that only a head has: its status, standing and turn.
    pub(crate) fn behind_head(&self) -> Request {
        Request {
            status: Status::Waiting,
            standing: Standing::default(),
            turn: self.arrived,
            turn_clock: self.arrived_clock,
            ..self.clone()
        }
    }

    /// Returns the request with the later of the two turns, so that it gains no place in the order.
    pub(crate) fn not_before(self, other: &Request) -> Request {
        let turn = self.turn.max(other.turn);
        let turn_clock = self.turn_clock.max(other.turn_clock);
        Request { turn, turn_clock, ..self }
    }

    pub fn reservation(&self) -> Option<&Reservation> {
        match &self.status {
            Status::Reserved(reservation) => Some(reservation),
            Status::Guaranteed(guarantee) => Some(&guarantee.reservation),
            Status::Waiting
            | Status::OverQuota(_)
            | Status::AwaitsOutgoing
            | Status::BlockedByServers => None,
        }
    }

    pub fn is_over_quota(&self) -> bool {
        matches!(self.status, Status::OverQuota(_) | Status::BlockedByServers)
    }

    pub fn guarantee(&self) -> Option<&Guarantee> {
        if let Status::Guaranteed(guarantee) = &self.status { Some(guarantee) } else { None }
    }

    pub fn kind(&self) -> RequestKind {
        self.options().kind()
    }

    pub fn is_placeholder(&self) -> bool {
        self.kind().is_placeholder()
    }

    /// The leases whose limit of allocations the request counts against. Each claim counts once on
    /// the waiting lease, and once on its own lease if that is another one.
    pub(crate) fn leases(&self) -> impl Iterator<Item = LeaseId> {
        let own = |claim: &Claim| claim.lease.filter(|own| *own != self.lease);
        self.claims.iter().flat_map(move |claim| std::iter::once(self.lease).chain(own(claim)))
    }

    /// The claims that have reserved a place on this worker.
    pub(crate) fn reserved_on<'a>(
        &'a self,
        worker: &'a WorkerName,
    ) -> impl Iterator<Item = (&'a Arc<Claim>, &'a Place)> {
        self.claims.iter().zip(self.places()).filter(move |(_, place)| place.worker == *worker)
    }

    /// The reserved places. Empty without a reservation.
    pub(crate) fn places(&self) -> &[Place] {
        self.reservation().map_or(&[], |reservation| &reservation.places)
    }

    /// The workers of the reserved places, without duplicates.
    pub(crate) fn reserved_workers(&self) -> impl Iterator<Item = &WorkerName> {
        self.reservation().into_iter().flat_map(Reservation::workers)
    }

    /// An estimate of the memory for the reserved places.
    pub fn reservation_bytes(&self) -> usize {
        let bytes = |place: &Place| {
            size_of_val(place) + size_of_val(place.ports.as_slice()) + size_of_val(&*place.gpus)
        };
        self.places().iter().map(bytes).sum()
    }

    pub(crate) fn has_hard_reservation(&self) -> bool {
        self.reservation().is_some_and(|reservation| reservation.is_hard)
    }
}

/// The reason why a request has left the queue.
#[derive(Debug, Clone, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Departure {
    Granted,
    Cancelled,
    Stopped {
        reason: String,
    },
    /// The waiting lease or the lease of a claim has ended.
    LeaseEnded,
    /// Another allocation has filled the slot of a claim.
    SlotFilled,
}

impl Departure {
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

/// The GPUs, ports and counted resources that a head gets when their holders have ended, unless it
/// fits elsewhere sooner.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Reservation {
    /// In the order of the claims.
    pub places: Vec<Place>,
    /// The reservation lends nothing to preemptible or short jobs, and the horizon does not end it.
    /// A head has such a reservation if holders were stopped for it, or if it is a placeholder
    /// whose turn has come.
    pub is_hard: bool,
}

impl Reservation {
    /// The workers of the places, without duplicates.
    pub fn workers(&self) -> SmallVec<&WorkerName, 1> {
        self.places.iter().map(|place| &place.worker).sorted().dedup().collect()
    }
}

/// The fields of a claim that decide where it fits.
fn needs(claim: &Arc<Claim>) -> impl Encode + PartialEq {
    // A new extension does not compile until it is returned or ignored here.
    let ClaimExtensions { is_ready: _, prefer: _, replaces: _ } = &claim.extensions;
    let resources = (&claim.ports, &claim.gpus, claim.memory_bytes, claim.cpus);
    (claim.distinct_worker, &claim.placement, resources, &claim.exclusions)
}

/// Computes the shape of a request.
pub(crate) fn shape(claims: &[Arc<Claim>], options: RequestOptions) -> Shape {
    // A new extension does not compile until it is hashed or ignored here.
    let RequestExtensions { is_successor: _, is_placeholder: _, is_move: _, turn_ends: _, replaced_ranks: _ } =
        options.extensions;
    let mut hasher = Hasher::default();
    if options.kind().has_own_line() {
        hasher.add(&claims[0].name);
    }
    hasher.add((options.priority, options.preemptible, options.time));
    for claim in claims {
        hasher.add(needs(claim));
    }
    let hash = hasher.finish();
    Shape(u128::from_be_bytes(std::array::from_fn(|i| hash[i])))
}

/// # Errors
///
/// Fails if the priority is beyond [`PRIORITY_MAX`] in either direction.
pub fn check_priority(field: &str, priority: i32) -> Result<(), Invalid> {
    if (-PRIORITY_MAX..=PRIORITY_MAX).contains(&priority) {
        return Ok(());
    }
    Err(Invalid::new(field, priority, format!("-{PRIORITY_MAX} to {PRIORITY_MAX}")))
}
