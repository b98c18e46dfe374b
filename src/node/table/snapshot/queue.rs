//! The queue and the quotas as a list of records, for snapshots and digests, and their invariants.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use crate::command::validate::{check_claims, check_options, check_team};
use crate::limits::{LEASE_ALLOCATIONS_MAX, QUEUE_MAX, QUOTAS_MAX, TEAM_MEMBERS_MAX};
use crate::state::State;
use crate::state::queue::Queue;
use crate::state::queue::scans::{PendingScans, Scan};
use crate::values::horizon::Horizon;
use crate::values::names::Revision;
use crate::values::owner::Owner;
use crate::values::quota::Quota;
use crate::values::request::{OrderKey, Request, Status, shape};

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum QueueRecord {
    /// The quota of an owner, or the default quota.
    Quota(Option<Owner>, Quota),
    Member {
        member: Owner,
        team: Owner,
    },
    Request(Arc<Request>),
    /// A pending scan with its cursor.
    Scan(Scan, OrderKey),
    /// The horizon of the request that arrived at this revision.
    Horizon(Revision, Horizon),
}

impl State {
    /// All records in the order of their variants. The requests are in order of arrival.
    pub fn queue_records(&self) -> impl Iterator<Item = QueueRecord> {
        let default = Some(self.default_quota()).filter(|quota| *quota != Quota::default());
        let own = self.quotas().map(|(owner, quota)| (Some(owner.clone()), *quota));
        let quotas = default.map(|quota| (None, quota)).into_iter().chain(own);
        let members = self.teams().map(|(member, team)| (member.clone(), team.clone()));
        let scans = self.queue.scans.iter();
        let horizons = self.queue.horizons.iter();
        (quotas.map(|(owner, quota)| QueueRecord::Quota(owner, quota)))
            .chain(members.map(|(member, team)| QueueRecord::Member { member, team }))
            .chain(self.requests().cloned().map(QueueRecord::Request))
            .chain(scans.map(|(scan, cursor)| QueueRecord::Scan(scan.clone(), *cursor)))
            .chain(horizons.map(|(arrived, horizon)| QueueRecord::Horizon(*arrived, *horizon)))
    }

    /// Adds the records of a snapshot to a table without a queue. They must be as
    /// [`State::queue_records`] lists them.
    pub(crate) fn restore_queue(&mut self, records: &[QueueRecord]) -> Result<(), String> {
        let mut scans = PendingScans::default();
        for record in records.iter().cloned() {
            match record {
                QueueRecord::Quota(None, quota) => self.quotas.default = quota,
                QueueRecord::Quota(Some(owner), quota) => {
                    self.quotas.by_owner.insert(owner, quota);
                }
                QueueRecord::Member { member, team } => {
                    self.quotas.teams.insert(member, team);
                }
                QueueRecord::Request(request) => self.queue.restore(request)?,
                QueueRecord::Scan(scan, cursor) => scans.schedule(scan, cursor),
                QueueRecord::Horizon(arrived, horizon) => {
                    self.queue.horizons.insert(arrived, horizon);
                }
            }
        }
        self.queue.scans = scans;

        if !self.queue_records().eq(records.iter().cloned()) {
            return Err("the records of the queue are repeated or out of order".into());
        }
        Ok(())
    }
}

impl Queue {
    /// Validates a single request, and appends it.
    fn restore(&mut self, request: Arc<Request>) -> Result<(), String> {
        let fail = |what: &str| Err(format!("the request of revision {}: {what}", request.arrived));
        let valid = check_claims(&request.claims, request.confirm_within)
            .and_then(|()| check_options(&request.claims, request.options()));
        if let Err(invalid) = valid {
            return fail(&invalid.to_string());
        }
        if self.requests.get_max().is_some_and(|(last, _)| *last >= request.arrived) {
            return fail("it is out of order");
        }

        let shape = shape(&request.claims, request.options());
        let is_untouched = *request == request.behind_head();
        if !is_untouched && self.head_of_line(shape, &request.owner).is_some() {
            return fail("it has a status or a turn, but is not the head of its line");
        }
        let is_complete =
            request.reservation().is_none_or(|r| r.places.len() == request.claims.len());
        let is_one_server = request.guarantee().is_none()
            || request.claims.len() == request.claims[0].nodes() as usize
            || request.claims.len() == 1;
        if !is_complete || !is_one_server || request.preemptible && request.status != Status::Waiting {
            return fail("its status does not match its claims");
        }

        self.push(request, shape);
        Ok(())
    }
}

/// Checks the invariants of the queue and the quotas. The error describes the first violation.
pub(crate) fn check_queue(state: &State) -> Result<(), String> {
    let (queue, quotas) = (&state.queue, &state.quotas);
    if state.queue_len() > QUEUE_MAX
        || quotas.by_owner.len() > QUOTAS_MAX
        || quotas.teams.len() > TEAM_MEMBERS_MAX
    {
        return Err("there are too many waiting requests, quotas or members of teams".into());
    }

    for quota in quotas.by_owner.values().chain([&quotas.default]) {
        quota.validate().map_err(|e| e.to_string())?;
    }
    for (member, team) in state.teams() {
        check_team(team, std::slice::from_ref(member)).map_err(|e| e.to_string())?;
    }

    if !queue.horizons.keys().all(|arrived| queue.requests.contains_key(arrived)) {
        return Err("a horizon belongs to no waiting request".into());
    }

    let mut rebuilt = Queue::default();
    for request in state.requests() {
        rebuilt.restore(request.clone())?;
        check_request(state, request)
            .map_err(|what| format!("request {}: {what}", request.name()))?;
    }
    rebuilt.scans = queue.scans.clone();
    rebuilt.horizons = queue.horizons.clone();
    if rebuilt != *queue {
        return Err("the indexes of the queue do not match its requests".into());
    }
    Ok(())
}

fn check_request(state: &State, request: &Request) -> Result<(), &'static str> {
    if request.arrived.0 == 0 || request.arrived > request.turn || request.turn > state.revision {
        return Err("its revisions are out of order");
    }
    if request.options().feature_level_with(&request.claims) > state.feature_level {
        return Err("it has a field of a higher feature level");
    }
    if request.arrived_clock > request.turn_clock || request.turn_clock > state.clock.now {
        return Err("its times are out of order");
    }

    for claim in &request.claims {
        let has_name = state.request(&claim.name).is_some_and(|r| r.arrived == request.arrived);
        if !has_name || state.allocation(&claim.name).is_some() {
            return Err("another request or an allocation has one of its names");
        }
    }

    for slot in request.slots() {
        let has_slot = state.queue.for_slot(slot).is_some_and(|r| r.arrived == request.arrived);
        if !has_slot || state.is_filled(slot) {
            return Err("another request or an allocation has one of its slots");
        }
    }

    for id in request.leases() {
        let lease = state.lease(id).ok_or("one of its leases does not exist")?;
        if lease.allocations.len() + state.queue.claims_on(id) > LEASE_ALLOCATIONS_MAX {
            return Err("one of its leases has too many claims");
        }
    }
    Ok(())
}
