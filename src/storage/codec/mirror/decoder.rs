//! Rebuilds a table from the records of a snapshot, and checks their order and number.

use std::sync::Arc;

use portwarden_table::{self as table, LeaseId, Millis, Revision};

use super::certificates::CertificateRecord;
use super::convert::{Checked, InvalidData, each};
use super::snapshot::{AccessToken, Counts, Record};

/// A table that is being decoded, and the number of records that are still missing.
#[derive(Debug)]
pub struct PartialState {
    restore: table::StateBuilder,
    left: Counts,
    /// The number of lists after the tombstones, according to the header.
    lists: Option<u8>,
    last_lease: Option<LeaseId>,
    last_worker: Option<table::WorkerName>,
    last_allocation: Option<table::InstanceName>,
    /// The list of members was read.
    members: bool,
    /// The fence was read.
    fence: bool,
    /// The access tokens were read.
    tokens: bool,
    /// The size was read.
    sizing: bool,
    /// The restrictions were read.
    restrictions: bool,
    /// The number of records of the queue that are still missing.
    queue_records: u64,
}

/// Adds the next record to the table. The first record must be the header, which creates `progress`.
pub fn take_record(progress: &mut Option<PartialState>, record: Record<'_>) -> Checked<()> {
    let out_of_place = |what: &str| Err(InvalidData(format!("{what} is out of place")));
    let (record, progress) = match (record, progress) {
        (
            Record::Header { feature_level, revision, counts, lists, demand, queue_records, clock },
            slot @ None,
        ) => {
            let mut restore = table::StateBuilder::new(feature_level, Revision(revision));
            restore.demand(demand.0.restore());
            let [now, short_until] = clock.0.map(Millis);
            restore.clock(table::Clock { now, short_until });
            *slot = Some(PartialState {
                restore,
                left: counts,
                lists,
                last_lease: None,
                last_worker: None,
                last_allocation: None,
                members: false,
                fence: false,
                tokens: false,
                sizing: false,
                restrictions: false,
                queue_records: queue_records.0,
            });
            return Ok(());
        }
        (Record::Header { .. }, Some(_)) => return out_of_place("a second header"),
        (_, None) => return out_of_place("a record before the header"),
        (record, Some(progress)) => (record, progress),
    };
    let PartialState {
        restore,
        left,
        lists: _,
        last_lease,
        last_worker,
        last_allocation,
        members,
        fence,
        tokens,
        sizing,
        restrictions,
        queue_records,
    } = progress;
    let Counts { leases, workers, allocations, tombstones } = left;
    // A record may appear only after all records of the kinds before it.
    let before = [*leases, *workers, *allocations, *tombstones];
    let (what, due, kinds_before) = match &record {
        Record::Header { .. } => return out_of_place("a header"),
        Record::Lease { .. } => ("a lease", Some(leases), 0),
        Record::Worker(_) => ("a worker", Some(workers), 1),
        Record::Allocation(_) => ("an allocation", Some(allocations), 2),
        Record::Tombstone(_) => ("a tombstone", Some(tombstones), 3),
        Record::Members(_) => ("a list of members", None, 4),
        Record::Fence { .. } => ("a list of ended uids", None, 4),
        Record::AccessTokens { .. } => ("a list of access tokens", None, 4),
        Record::Sizing(_) => ("a size", None, 4),
        Record::Restrictions { .. } => ("a list of restrictions", None, 4),
        Record::Queue(_) => ("a record of the queue", Some(queue_records), 4),
    };
    // Only the restrictions can follow the size, and they are the last list.
    let is_late = match record {
        Record::Queue(_) => false,
        Record::Restrictions { .. } => *restrictions,
        _ => *restrictions || *sizing,
    };
    if before[..kinds_before].iter().any(|due| *due > 0) || is_late {
        return out_of_place(what);
    }
    if let Some(due) = due {
        *due = match due.checked_sub(1) {
            Some(left) => left,
            None => return out_of_place(what),
        };
    }
    match record {
        Record::Header { .. } => {}
        Record::Lease { id, ttl, owner } => {
            if last_lease.is_some_and(|last| LeaseId(id) <= last) {
                return out_of_place("a lease that does not follow in order");
            }
            restore.lease(LeaseId(id), Millis::span("ttl", ttl)?, owner.map(Arc::from))?;
            *last_lease = Some(LeaseId(id));
        }
        Record::Worker(worker) => {
            let name = Some(worker.restore(restore)?);
            if name <= *last_worker {
                return out_of_place("a worker that does not follow in order");
            }
            *last_worker = name;
        }
        Record::Allocation(allocation) => {
            // Check the order before adding the allocation: the table relies on unique names.
            let name = table::InstanceName::parse(allocation.claim.name)?;
            if last_allocation.as_ref().is_some_and(|last| name <= *last) {
                return out_of_place("an allocation that does not follow in order");
            }
            *last_allocation = Some(allocation.restore(restore)?);
        }
        Record::Tombstone(tombstone) => tombstone.restore(restore)?,
        Record::Members(list) => {
            if *members || *fence || *tokens {
                return out_of_place(what);
            }
            if list.is_empty() || !list.is_sorted_by(|(a, _), (b, _)| a < b) {
                return Err(InvalidData("the list of members is empty or out of order".into()));
            }
            *members = true;
            for (id, incarnation) in list {
                restore.member(id, incarnation);
            }
        }
        Record::Fence { evicted, ended } => {
            if *tokens || std::mem::replace(fence, true) {
                return out_of_place(what);
            }
            let mut revision = 0_u64;
            let ended = each(ended, |(after, fingerprint)| {
                let next = revision.checked_add(after);
                revision = next.ok_or_else(|| {
                    InvalidData("the revision of an ended uid is too large".into())
                })?;
                Ok((Revision(revision), u64::from_be_bytes(fingerprint)))
            })?;
            restore.fence(Revision(evicted), ended)?;
        }
        Record::AccessTokens { bootstrapped, tokens: list } => {
            if std::mem::replace(tokens, true) {
                return out_of_place(what);
            }
            let list = each(list, AccessToken::restore)?;
            restore.access_tokens(table::AccessTokens::restore(bootstrapped, list)?);
        }
        Record::Queue(record) => restore.queue_record(record.restore()?),
        Record::Sizing(held) => {
            *sizing = true;
            restore.sizing(held.restore());
        }
        Record::Restrictions { records, revoked, operator_labels } => {
            *restrictions = true;
            let records = each(records, CertificateRecord::restore)?;
            let revoked = revoked.into_iter().map(Arc::from).collect();
            restore.certificates(table::Certificates::restore(records, revoked)?);
            restore.operator_labels(each(operator_labels, |key| Ok(table::LabelKey::parse(key)?))?);
        }
    }
    Ok(())
}

impl PartialState {
    /// Returns the decoded table once all records were read.
    pub fn complete(self) -> Checked<table::StateBuilder> {
        let Counts { leases, workers, allocations, tombstones } = self.left;
        if [leases, workers, allocations, tombstones].iter().any(|due| *due > 0) {
            return Err(InvalidData(format!(
                "{leases} leases, {workers} workers, {allocations} allocations and {tombstones} \
                 tombstones are missing"
            )));
        }
        if self.queue_records > 0 {
            return Err(InvalidData(format!(
                "{} records of the queue are missing",
                self.queue_records
            )));
        }
        let lists = [self.members, self.fence, self.tokens, self.sizing, self.restrictions];
        let lists = lists.map(u8::from).iter().sum::<u8>();
        if self.lists != Some(lists) {
            return Err(InvalidData("a list after the tombstones is missing".into()));
        }
        Ok(self.restore)
    }
}
