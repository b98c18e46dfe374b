use std::ops::RangeInclusive;

use tempfile::TempDir;

use super::read::{EXPORT_MAX_BYTES, SCAN_SEGMENTS_MAX};
use super::*;

const KEEP_ALL: Retention = Retention { age_ms: u64::MAX, bytes: u64::MAX };
/// Seals a segment after about ten records.
const SMALL: Retention = Retention { age_ms: u64::MAX, bytes: 40_000 };

fn open() -> (TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("history")).unwrap();
    (dir, store)
}

/// Revision `r` is at second `r`. It ends one allocation, which had port `r % 7` for `r % 50`
/// seconds.
fn record(revision: u64) -> Record {
    Record {
        revision,
        granted_ms: (revision - revision % 50) * 1000,
        ended_ms: revision * 1000,
        worker: Tag::of(["w0", "w1"][revision as usize % 2]),
        owner: Tag::of("alice"),
        terms: vec![IndexTerm::name(&format!("n{revision}")), IndexTerm::port(revision as u32 % 7)]
            .into(),
        data: revision.to_le_bytes().to_vec().into(),
    }
}

fn span(revisions: RangeInclusive<u64>) -> Span {
    let (first, last) = revisions.into_inner();
    Span { first, last, from_ms: first * 1000, until_ms: last * 1000 }
}

fn write(store: &Store, revisions: RangeInclusive<u64>, retention: Retention) -> u64 {
    let records: Vec<_> = revisions.clone().map(record).collect();
    store.write(span(revisions), &records, retention, u64::MAX).unwrap()
}

/// Reads all pages of a query, with three records each. Returns their revisions in ascending order.
fn find(store: &Store, mut query: Query) -> Vec<u64> {
    let mut found = Vec::new();
    loop {
        let next = store.read().unwrap().scan(&query, |data| {
            found.insert(0, u64::from_le_bytes(data.try_into().unwrap()));
            Ok(found.len() % 3 != 0)
        });
        match next.unwrap() {
            Some(next) => query.keys.end = next,
            None => return found,
        }
    }
}

fn gaps(store: &Store, revision: u64) -> Vec<(u64, Option<u64>, bool)> {
    let gaps = store.read().unwrap().gaps(revision).into_iter();
    gaps.map(|gap| (gap.from_ms, gap.until_ms, gap.is_expired)).collect()
}

#[test]
fn queries_find_the_same_in_open_and_sealed_segments() {
    for retention in [KEEP_ALL, SMALL] {
        let (_dir, store) = open();
        for revisions in [1..=3, 4..=4, 5..=90, 91..=95, 96..=200] {
            write(&store, revisions, retention);
        }
        let all = |keep: fn(&u64) -> bool| (1..=200).filter(keep).collect::<Vec<_>>();
        assert_eq!(find(&store, Query::ALL), all(|_| true));
        let port = Query { term: Some(IndexTerm::port(3)), ..Query::ALL };
        assert_eq!(find(&store, port.clone()), all(|r| r % 7 == 3));
        let on_worker = Query { worker: Some(Tag::of("w1")), ..port.clone() };
        assert_eq!(find(&store, on_worker), all(|r| r % 14 == 3));
        assert_eq!(find(&store, Query { term: Some(IndexTerm::name("n77")), ..Query::ALL }), [77]);
        assert_eq!(find(&store, Query { term: Some(IndexTerm::gpu(3)), ..Query::ALL }), []);
        assert_eq!(find(&store, Query { owner: Some(Tag::of("bob")), ..Query::ALL }), []);
        // Records that end long after the moment are found too.
        let mut at = find(&store, Query { since_ms: 60_000, until_ms: 60_000, ..port });
        at.retain(|revision| *revision >= 60);
        assert_eq!(at, [66, 73, 80, 87, 94]);
    }
}

#[test]
fn records_of_one_revision_stay_together_and_appear_once() {
    let (_dir, store) = open();
    let twice = Record {
        terms: vec![IndexTerm::name("a"), IndexTerm::port(1), IndexTerm::port(1)].into(),
        ..record(2)
    };
    store.write(span(1..=3), &vec![twice; 40], SMALL, 0).unwrap();
    assert_eq!(find(&store, Query { term: Some(IndexTerm::port(1)), ..Query::ALL }), [2; 40]);
    assert_eq!(store.read().unwrap().export(2..=2).unwrap().unwrap().1.len(), 40);
    assert_eq!(gaps(&store, 3), []);
}

#[test]
fn writes_fill_gaps_in_any_order_and_are_idempotent() {
    let (_dir, store) = open();
    assert_eq!((gaps(&store, 0), gaps(&store, 1)), (vec![], vec![(0, None, false)]));
    write(&store, 40..=50, SMALL);
    write(&store, 10..=20, SMALL);
    assert_eq!(store.read().unwrap().missing(60), [1..=9, 21..=39, 51..=60]);
    let expected = [(0, Some(10_000), false), (20_000, Some(40_000), false), (50_000, None, false)];
    assert_eq!(gaps(&store, 60), expected);
    assert_eq!(gaps(&store, 20), expected[..1]);
    let bytes = write(&store, 1..=60, SMALL);
    assert_eq!(write(&store, 1..=60, SMALL), bytes);
    assert_eq!((gaps(&store, 60), find(&store, Query::ALL)), (vec![], (1..=60).collect()));
}

#[test]
fn copy_of_a_clipped_span_does_not_shorten_the_gap_before_it() {
    let ((_dir, source), (_other_dir, copy)) = (open(), open());
    write(&source, 1..=20, Retention { bytes: 1, ..KEEP_ALL });
    write(&source, 1..=30, KEEP_ALL);
    let (span, _) = source.read().unwrap().export(1..=30).unwrap().unwrap();
    copy.write(span, &[], KEEP_ALL, 0).unwrap();
    assert_eq!(gaps(&copy, 30), [(0, Some(20_000), false)]);
}

#[test]
fn export_skips_gaps_and_oversized_segments() {
    let (_dir, store) = open();
    write(&store, 5..=8, KEEP_ALL);
    let huge = Record { data: vec![0; EXPORT_MAX_BYTES as usize].into(), ..record(10) };
    store.write(span(10..=10), &[huge], KEEP_ALL, 0).unwrap();
    let export = |revisions| {
        let found = store.read().unwrap().export(revisions).unwrap();
        found.map(|(span, data)| (span.first, span.last, data.len()))
    };
    assert_eq!(export(1..=20), Some((5, 8, 4)));
    assert_eq!(export(6..=7), Some((6, 7, 2)));
    assert_eq!((export(1..=4), export(9..=20)), (None, None));
    let reader = store.read().unwrap();
    let found = [1..=9, 1..=10, 10..=20, 11..=20].map(|range| reader.has_oversized(range));
    assert_eq!(found, [false, true, true, false]);
}

#[test]
fn oldest_records_expire_by_size_and_are_not_written_again() {
    let (_dir, store) = open();
    for first in (1..1000).step_by(100) {
        assert!(write(&store, first..=first + 99, SMALL) <= SMALL.bytes);
    }
    assert!(write(&store, 1..=1000, SMALL) > SMALL.bytes * 9 / 10);
    let kept = find(&store, Query::ALL);
    assert_eq!(kept, (kept[0]..=1000).collect::<Vec<_>>());
    assert_eq!(gaps(&store, 1000), [(0, Some((kept[0] - 1) * 1000), true)]);
    assert_eq!(store.read().unwrap().missing(1000), []);
    assert_eq!(store.read().unwrap().export(1..=kept[0] - 1).unwrap(), None);
}

#[test]
fn records_expire_only_if_both_clocks_show_their_age() {
    let (_dir, store) = open();
    let retention = Retention { age_ms: 10_000, ..KEEP_ALL };
    for revision in 1..=30 {
        store.write(span(revision..=revision), &[record(revision)], retention, 0).unwrap();
    }
    assert_eq!(gaps(&store, 30), []);
    write(&store, 31..=31, retention);
    assert_eq!(find(&store, Query::ALL), (21..=31).collect::<Vec<_>>());
    assert_eq!(gaps(&store, 31), [(0, Some(20_000), true)]);
}

#[test]
fn scan_reads_a_limited_number_of_segments() {
    let (_dir, store) = open();
    let segments = SCAN_SEGMENTS_MAX as u64 + 1;
    let transaction = store.0.begin_write().unwrap();
    for first in 1..=segments {
        let segment = Segment { granted_ms: 0, ..Segment::empty(span(first..=first)) };
        transaction.open_table(SEGMENTS).unwrap().insert(first, segment.row()).unwrap();
    }
    transaction.commit().unwrap();
    let scan =
        |end| store.read().unwrap().scan(&Query { keys: (0, 0)..end, ..Query::ALL }, |_| Ok(true));
    assert_eq!(scan((segments + 1, 0)).unwrap(), Some((2, 0)));
    assert_eq!(scan((segments, 0)).unwrap(), None);
}

#[test]
fn store_is_reopened_unless_it_is_damaged() {
    let (dir, store) = open();
    let path = dir.path().join("history");
    let marked = Record { data: "the only record".into(), ..record(1) };
    store.write(span(1..=1), &[marked], KEEP_ALL, 0).unwrap();
    assert!(!is_damage(&Store::open(&path).unwrap_err()), "it is only in use");
    drop(store);
    assert_eq!(gaps(&Store::open(&path).unwrap(), 1), []);
    let good = std::fs::read(&path).unwrap();
    let mut flipped = good.clone();
    flipped[good.windows(8).position(|bytes| bytes == b"the only").unwrap()] ^= 1;
    for damaged in [&flipped[..], &good[..good.len() / 2], &good[..20], &[7; 5000]] {
        std::fs::write(&path, damaged).unwrap();
        let error = Store::open(&path).unwrap_err();
        assert!(is_damage(&error), "{error}");
    }
}

/// A damaged header may be harmless, or hide the last write. It must never leave a file that cannot
/// be replaced.
#[test]
fn damaged_header_is_repaired_or_reported_as_damage() {
    const HEADER_BYTES: usize = 320;
    let (dir, store) = open();
    let path = dir.path().join("history");
    write(&store, 1..=1, KEEP_ALL);
    let after_crash = std::fs::read(&path).unwrap();
    drop(store);
    for good in [after_crash, std::fs::read(&path).unwrap()] {
        for (at, bits) in (0..HEADER_BYTES).flat_map(|at| [(at, 0x01), (at, 0xff)]) {
            let mut damaged = good.clone();
            damaged[at] ^= bits;
            std::fs::write(&path, damaged).unwrap();
            match Store::open(&path) {
                Ok(store) => {
                    let found = find(&store, Query::ALL).len() + gaps(&store, 1).len();
                    assert_eq!(found, 1, "byte {at} ^ {bits}: neither the record nor a gap");
                }
                Err(error) => assert!(is_damage(&error), "byte {at} ^ {bits}: {error}"),
            }
        }
    }
}

#[test]
fn clock_step_affects_the_periods_near_its_two_times() {
    const HOUR_MS: u64 = 3_600_000;
    let affected = |low: u64, high: u64, hours: [u64; 4]| {
        let step = ClockStep::if_later(high * HOUR_MS, low * HOUR_MS).unwrap();
        hours.map(|hour| step.affects(hour * HOUR_MS, hour * HOUR_MS))
    };
    assert_eq!(affected(11, 12, [9, 10, 13, 14]), [false, true, true, false]);
    assert_eq!(affected(100, 9000, [124, 125, 8975, 8976]), [true, false, false, true]);
    assert_eq!((ClockStep::if_later(3000, 1000), ClockStep::if_later(0, 9000)), (None, None));
    assert!(ClockStep::if_later(3001, 1000).unwrap().affects(63_001, u64::MAX));
}

#[test]
fn store_keeps_the_latest_clock_steps() {
    let (_dir, store) = open();
    let step = |low_ms| ClockStep { low_ms, high_ms: low_ms + 5000 };
    let limit = CLOCK_STEPS_MAX as u64;
    for last in [limit, limit + 1] {
        store.add_clock_steps(&(1..=last).map(step).collect()).unwrap();
        let latest: Vec<_> = (last + 1 - limit..=last).map(step).collect();
        assert_eq!(store.clock_steps().unwrap(), latest);
    }
}
