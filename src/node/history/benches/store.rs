//! Measures writes and queries of a large history: `cargo bench -p portwarden-history`. It needs
//! 3 GB in `TMPDIR`.
//!
//! The history has ten million records in 90 days, on 100 workers with 1000 ports and 8 GPUs each.
//! Most allocations last for ten minutes, and one in a hundred for up to 30 days. `cargo test` uses
//! only a few records.

#![expect(clippy::disallowed_types, reason = "a benchmark measures real time")]

use std::hint::black_box;
use std::os::unix::fs::MetadataExt as _;
use std::time::Instant;

use portwarden_history::{Error, IndexTerm, Query, Record, Retention, Span, Store, Tag};

const DAY_MS: u64 = 24 * 3600 * 1000;
const START_MS: u64 = 20_000 * DAY_MS;
/// The size of an encoded record with a port, a GPU and a label.
const RECORD_BYTES: usize = 220;
const RECORDS_PER_WRITE: u64 = 8192;
const PAGE_SIZE: usize = 1000;

fn record(revision: u64, count: u64) -> Record {
    let draw = |salt: u8, below: u64| {
        let hash = (revision << 8 | u64::from(salt)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((hash ^ hash >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16) % below
    };
    let ended_ms = START_MS + revision * (90 * DAY_MS / count);
    let held_ms = if draw(0, 100) == 0 { draw(1, 30 * DAY_MS) } else { 600_000 };
    let port = 40_000 + draw(2, 1000) as u32;
    let gpu = draw(3, 8) as u32;
    Record {
        revision,
        granted_ms: ended_ms - held_ms,
        ended_ms,
        worker: Tag::of(&format!("gpu{}", draw(4, 100))),
        owner: Tag::of("alice"),
        terms: vec![
            IndexTerm::name(&format!("job-{revision}")),
            IndexTerm::port(port),
            IndexTerm::gpu(gpu),
        ]
        .into(),
        data: vec![7; RECORD_BYTES].into(),
    }
}

/// Writes the revisions from `first` to `last`, and prints the time for each record.
fn fill(store: &Store, first: u64, last: u64, count: u64, bytes: u64) -> Result<u64, Error> {
    let began = Instant::now();
    let mut stored = 0;
    for start in (first..=last).step_by(RECORDS_PER_WRITE as usize) {
        let end = last.min(start + RECORDS_PER_WRITE - 1);
        let records: Vec<_> = (start..=end).map(|revision| record(revision, count)).collect();
        let from_ms = records[0].ended_ms;
        let until_ms = records[records.len() - 1].ended_ms;
        let span = Span { first: start, last: end, from_ms, until_ms };
        stored = store.write(span, &records, Retention { age_ms: u64::MAX, bytes }, 0)?;
    }
    let each_us = began.elapsed().as_secs_f64() * 1e6 / (last - first + 1) as f64;
    println!("write {} records: {each_us:.1} µs each, with syncs", last - first + 1);
    Ok(stored)
}

fn main() -> Result<(), Error> {
    let count =
        if std::env::args().any(|argument| argument == "--bench") { 10_000_000 } else { 2000 };
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("history");
    let stored = fill(&Store::open(&path)?, 1, count, count, u64::MAX)?;
    let began = Instant::now();
    let store = Store::open(&path)?;
    println!("open and verify: {:.1?}", began.elapsed());

    let worker = Some(Tag::of("gpu1"));
    let port = Some(IndexTerm::port(40_052));
    let gpu = Some(IndexTerm::gpu(2));
    let moment_ms = START_MS + 10 * DAY_MS;
    let at = Query { since_ms: moment_ms, until_ms: moment_ms, ..Query::ALL };
    let recent = Query { since_ms: START_MS + 90 * DAY_MS - DAY_MS / 2, ..Query::ALL };
    for (name, query) in [
        ("port of a worker, 80 days ago", Query { term: port, worker, ..at.clone() }),
        ("port of a worker, 90 days", Query { term: port, worker, ..Query::ALL }),
        ("port, 90 days", Query { term: port, ..Query::ALL }),
        ("GPU of a worker, 80 days ago", Query { term: gpu, worker, ..at.clone() }),
        ("GPU of a worker, 90 days", Query { term: gpu, worker, ..Query::ALL }),
        ("GPU, 12 hours", Query { term: gpu, ..recent }),
        ("name, 90 days", Query { term: Some(IndexTerm::name("job-7")), ..Query::ALL }),
    ] {
        let began = Instant::now();
        let mut found = 0;
        let reader = store.read()?;
        black_box(reader.gaps(count));
        reader.scan(&query, |data| {
            black_box(data.to_vec());
            found += 1;
            Ok(found < PAGE_SIZE)
        })?;
        println!("{name}: {found} records in the first page, {:.1?}", began.elapsed());
    }

    println!("at the limit, where each write also deletes:");
    fill(&store, count + 1, count + count / 10, count, stored)?;
    println!(
        "size: {} MB counted, {} MB on disk",
        stored / 1_000_000,
        path.metadata()?.blocks() * 512 / 1_000_000
    );
    Ok(())
}
