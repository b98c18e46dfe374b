//! Converts allocations into records of the API, and those into the records of the store.

use std::io;
use std::sync::Arc;

use portwarden_history::{EXPORT_TERMS_MAX, Export, IndexTerm, Record, Span, Tag};
use portwarden_proto::{peer, v1};
use portwarden_table::{Allocation, Cause, Holder, Millis, Ports, ReleaseReason, Revision, Worker};
use prost::Message as _;
use prost::bytes::Bytes;

use crate::common::messages::{held_gpu, labels, stop_message};

/// With these causes, the cluster has noticed an end that nobody reported.
const INFERRED_CAUSES: [Cause; 4] =
    [Cause::Unconfirmed, Cause::LeaseEnded, Cause::Gone, Cause::NamespaceEnded];

/// An allocation, and how it ended.
pub(super) struct Ended {
    pub allocation: Arc<Allocation>,
    pub worker: Option<Arc<Worker>>,
    pub why: ReleaseReason,
    pub revision: Revision,
    pub at: Millis,
    pub by: Option<Arc<str>>,
    pub exit_code: Option<i32>,
    pub lost_worker_removed: bool,
}

impl Ended {
    pub fn into_stored(self) -> Record {
        let (cause, reason) = match self.why {
            ReleaseReason::ByHolder => ("released", String::new()),
            ReleaseReason::Forced { reason } => ("forced", reason),
            ReleaseReason::Reclaimed { cause, reason } => (cause.name(), reason),
        };
        let end = v1::HistoryEnd {
            at_ms: self.at.0,
            revision: self.revision.0,
            cause: cause.into(),
            reason,
            by: self.by.as_deref().unwrap_or_default().into(),
            exit_code: self.exit_code,
            lost_worker_removed: self.lost_worker_removed,
            ..Default::default()
        };
        let record = record_of(&self.allocation, self.worker.as_ref(), Some(end));
        stored(&record, record.encode_to_vec().into())
    }
}

/// Returns the record of an allocation. Without `end`, it still exists.
#[expect(clippy::disallowed_methods, reason = "the API shows the marks")]
pub fn record_of(
    held: &Allocation,
    worker: Option<&Arc<Worker>>,
    end: Option<v1::HistoryEnd>,
) -> v1::HistoryRecord {
    let claim = &held.claim;
    let is_shared = |index| held.gpus.iter().any(|gpu| gpu.index == index && !gpu.exclusive);
    let shared = worker.iter().flat_map(|worker| &worker.gpus).filter(|gpu| is_shared(gpu.index));
    let array = match &claim.holder {
        Holder::Job(job) => job.array.as_ref(),
        _ => None,
    };

    v1::HistoryRecord {
        name: claim.name.as_str().into(),
        uid: claim.uid.as_str().into(),
        token: held.grant.token.0,
        owner: held.owner.as_str().into(),
        granted_by: held.grant.by.as_deref().unwrap_or_default().into(),
        program: claim.program.as_deref().unwrap_or_default().into(),
        labels: labels(&claim.labels),
        worker: held.worker.as_str().into(),
        gpus: held.gpus.iter().map(|gpu| held_gpu(None, gpu)).collect(),
        ports: port_periods(held, end.as_ref().map_or(0, |end| end.at_ms)),
        requested_at_ms: held.grant.at.0.saturating_sub(held.grant.waited.0),
        granted_at_ms: held.grant.at.0,
        end,
        stop: held.marks().stop.map(stop_message),
        gpu_capacity_bytes: shared.map(|gpu| (gpu.index, gpu.capacity_bytes)).collect(),
        array: array.map(ToString::to_string).unwrap_or_default(),
    }
}

/// Lists each port or block of an allocation, after those that it has replaced.
fn port_periods(held: &Allocation, end_ms: u64) -> Vec<v1::PortPeriod> {
    let mut periods = Vec::new();
    let mut position = 0;
    while let Some(port) = held.ports.get(position) {
        let count = match held.claim.ports[usize::from(port.request)].ports {
            Ports::Count(_) => 1,
            block => block.count(),
        };

        let replaced =
            held.conflicts.replaced.iter().filter(|old| usize::from(old.position) == position);
        let mut from_ms = held.grant.at.0;
        for (number, until_ms) in
            replaced.map(|old| (old.number, old.at.0)).chain([(port.number, end_ms)])
        {
            let name = held.port_name(port).map_or("", |name| name.as_str()).into();
            let range = port.range.as_str().into();
            let number = number.into();
            periods.push(v1::PortPeriod { name, range, number, count, from_ms, until_ms });
            from_ms = until_ms;
        }
        position += count as usize;
    }
    periods
}

/// A Unix user has the same tag as a token of that name, so one query finds both.
pub fn owner_tag(owner: &str) -> Tag {
    Tag::of(owner.trim_start_matches("unix:"))
}

fn stored(record: &v1::HistoryRecord, data: Bytes) -> Record {
    let names =
        [IndexTerm::name(&record.name)].into_iter().chain(record.parents().map(IndexTerm::parent));
    let ports = record.ports.iter().flat_map(v1::PortPeriod::numbers).map(IndexTerm::port);
    let gpus = record.gpus.iter().map(|gpu| IndexTerm::gpu(gpu.index));
    let (revision, ended_ms) = record.end.as_ref().map_or((0, 0), |end| (end.revision, end.at_ms));
    Record {
        revision,
        // After a step of the clock, the end can have an earlier time than the grant.
        granted_ms: record.granted_at_ms.min(ended_ms),
        ended_ms: record.granted_at_ms.max(ended_ms),
        worker: Tag::of(&record.worker),
        owner: owner_tag(&record.owner),
        terms: names.chain(ports).chain(gpus).collect(),
        data,
    }
}

/// Decodes a stored record. `is_upper_bound` is derived and not stored.
pub fn decode_record(data: &[u8]) -> io::Result<v1::HistoryRecord> {
    let mut record = v1::HistoryRecord::decode(data)?;
    if let Some(end) = &mut record.end {
        end.is_upper_bound = INFERRED_CAUSES.iter().any(|cause| cause.name() == end.cause);
    }
    Ok(record)
}

/// Builds the message for a part of the store.
pub(super) fn batch_of((span, records): Export) -> peer::HistoryBatch {
    let Span { first, last, from_ms, until_ms } = span;
    let records = records.into_iter().map(Into::into).collect();
    peer::HistoryBatch { first, last, from_ms, until_ms, records }
}

/// Checks a batch from a peer or a backup, and prepares it for the store.
pub(super) fn parse_batch(batch: peer::HistoryBatch) -> io::Result<(Span, Vec<Record>)> {
    let peer::HistoryBatch { first, last, from_ms, until_ms, records } = batch;
    let invalid = |problem: &str| {
        let why = format!("the records of revisions {first} to {last} {problem}");
        io::Error::new(io::ErrorKind::InvalidData, why)
    };

    let mut ports = 0;
    let records = records.into_iter().map(|data| {
        let record = decode_record(&data)?;
        // The number of ports is limited, because a few bytes can describe a block of ports that
        // needs an index entry for each.
        ports += record.ports.iter().map(|period| period.numbers().len()).sum::<usize>();
        if ports > EXPORT_TERMS_MAX {
            return Err(invalid(&format!("have more than {EXPORT_TERMS_MAX} ports")));
        }
        Ok(stored(&record, data))
    });
    let records = records.collect::<io::Result<Vec<_>>>()?;

    // The revisions must ascend within `first..=last`, which includes neither 0 nor `u64::MAX`.
    let revisions = records.iter().map(|record| record.revision);
    if ![1, first].into_iter().chain(revisions).chain([last, u64::MAX - 1]).is_sorted() {
        return Err(invalid("are out of order"));
    }
    Ok((Span { first, last, from_ms, until_ms }, records))
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{Origin, State, Token, apply};

    use super::*;

    #[test]
    fn replaced_ports_and_blocks_have_their_own_periods() {
        let mut state = State::default();
        let commands = [
            make::register("w", make::spec(&[("service", 10, 99)], &[])),
            make::allocate(&[make::claim("a", "w").count(2).contiguous(3)]),
            make::report("a", Token(2), 0, 11),
            make::report("a", Token(2), 0, 15),
            make::report("a", Token(2), 0, 13),
        ];
        for (at, command) in (0..).zip(&commands) {
            let origin = Origin { at: Millis(at), ..make::ORIGIN };
            apply(&mut state, &origin, command).0.outcome.unwrap();
        }
        let periods = port_periods(state.allocation(&make::instance("a")).unwrap(), 9);
        let periods: Vec<_> =
            periods.iter().map(|p| (p.numbers(), p.from_ms, p.until_ms)).collect();
        let expected = [
            (13..14, 1, 4),
            (18..19, 4, 9),
            (14..15, 1, 9),
            (10..13, 1, 2),
            (15..18, 2, 3),
            (19..22, 3, 9),
        ];
        assert_eq!(periods, expected);
    }

    #[test]
    fn batch_has_a_limited_number_of_ports() {
        let record = v1::HistoryRecord {
            end: Some(v1::HistoryEnd { revision: 1, ..Default::default() }),
            ports: vec![v1::PortPeriod { count: 1 << 16, ..Default::default() }],
            ..Default::default()
        };
        let span = Span { first: 1, last: 1, from_ms: 0, until_ms: 0 };
        let parse = |count| parse_batch(batch_of((span, vec![record.encode_to_vec(); count])));
        let fitting = EXPORT_TERMS_MAX >> 16;
        assert!(parse(fitting).is_ok() && parse(fitting + 1).is_err());
    }

    #[test]
    fn batch_needs_its_records_in_order_and_within_its_revisions() {
        let is_valid = |first, last, revisions: &[u64]| {
            let record = |&revision: &u64| {
                let end = Some(v1::HistoryEnd { revision, ..Default::default() });
                v1::HistoryRecord { end, ..Default::default() }.encode_to_vec()
            };
            let span = Span { first, last, from_ms: 0, until_ms: 0 };
            parse_batch(batch_of((span, revisions.iter().map(record).collect()))).is_ok()
        };
        assert!(is_valid(2, 4, &[2, 2, 4]) && is_valid(1, 1, &[]));
        assert!(!is_valid(2, 4, &[1]) && !is_valid(2, 4, &[5]) && !is_valid(2, 4, &[3, 2]));
        assert!(!is_valid(0, 1, &[]) && !is_valid(2, 1, &[]) && !is_valid(1, u64::MAX, &[]));
    }

    #[test]
    fn end_is_an_upper_bound_unless_somebody_has_reported_it() {
        let is_upper_bound = |cause: &str| {
            let end = Some(v1::HistoryEnd { cause: cause.into(), ..Default::default() });
            let data = v1::HistoryRecord { end, ..Default::default() }.encode_to_vec();
            decode_record(&data).unwrap().end.unwrap().is_upper_bound
        };
        assert_eq!(["released", "forced", "conflict"].map(is_upper_bound), [false; 3]);
        let inferred = ["gone", "lease_ended", "unconfirmed", "namespace_ended"];
        assert_eq!(inferred.map(is_upper_bound), [true; 4]);
    }
}
