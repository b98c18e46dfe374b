//! The store of the history: one record for each allocation that has ended, in a redb file
//! (decision 27).
//!
//! The content of a record is opaque here. Its [`Key`] is the same on all replicas.
//!
//! A *segment* is a range of revisions whose records are all in the store. Writes extend a segment
//! until it is large or old enough, and then seal it. The segment is the unit of everything else:
//!
//! - A revision outside of all segments is in a [`Gap`].
//! - A write ignores the revisions that a segment already has, so it is idempotent.
//! - Each segment has its own [index], so a write changes only a few pages of the file.
//! - [`Retention`] deletes the oldest segments. An empty segment from revision 0 on takes their
//!   place, so that these revisions do not count as missing and are not copied again.
//!
//! All functions block on the disk.

mod clock;
mod index;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::panic::catch_unwind;
use std::path::Path;

use bytes::Bytes;
pub use redb::Error;
use redb::{Database, ReadableTable, TableDefinition};
use smallvec::SmallVec;

pub use self::clock::{CLOCK_STEPS_MAX, ClockStep};
pub use self::index::{IndexTerm, Tag};
pub use self::read::{EXPORT_TERMS_MAX, Export, Gap, Query, Reader};

/// The revision at which an allocation ended, and its position among those of that revision.
pub type Key = (u64, u32);

const RECORDS: TableDefinition<Key, &[u8]> = TableDefinition::new("records");
/// The key is the first revision of the segment.
const SEGMENTS: TableDefinition<u64, SegmentRow> = TableDefinition::new("segments");
/// The key is the first revision of a segment, a bucket, and the number of a row. The value is a
/// list of postings.
const INDEX: TableDefinition<(u64, u16, u32), &[u8]> = TableDefinition::new("index");
/// The key is the two times of a [`ClockStep`].
const CLOCK_STEPS: TableDefinition<(u64, u64), ()> = TableDefinition::new("clock_steps");

/// The memory for cached pages. The page cache of the kernel holds the rest.
const CACHE_BYTES: usize = 2 << 20;

/// The limits of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    pub age_ms: u64,
    pub bytes: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Retention { age_ms: 90 * 24 * 3600 * 1000, bytes: 1 << 30 }
    }
}

/// A range of revisions, including both ends, with their Unix times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub first: u64,
    pub last: u64,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// An ended allocation, with the values by which queries find it.
#[derive(Debug, Clone)]
pub struct Record {
    /// The revision of its end.
    pub revision: u64,
    pub granted_ms: u64,
    pub ended_ms: u64,
    pub worker: Tag,
    pub owner: Tag,
    /// Its name, which every record must have, and its ports and GPUs.
    pub terms: SmallVec<IndexTerm, 4>,
    pub data: Bytes,
}

#[derive(Debug, Clone, Copy)]
struct Segment {
    span: Span,
    /// The earliest grant of its records.
    granted_ms: u64,
    /// An estimate of its space in the file.
    bytes: u64,
    is_sealed: bool,
}

type SegmentRow = (u64, u64, u64, u64, u64, bool);

/// The key is the first revision.
type Segments = BTreeMap<u64, Segment>;

impl Segment {
    fn empty(span: Span) -> Segment {
        Segment { span, granted_ms: u64::MAX, bytes: 0, is_sealed: false }
    }

    fn row(&self) -> SegmentRow {
        let Span { last, from_ms, until_ms, first: _ } = self.span;
        (last, from_ms, until_ms, self.granted_ms, self.bytes, self.is_sealed)
    }

    /// Whether this is the empty segment that stands for all deleted ones.
    fn is_tombstone(&self) -> bool {
        self.span.first == 0
    }
}

fn load_segments(table: &impl ReadableTable<u64, SegmentRow>) -> Result<Segments, Error> {
    let rows = table.iter()?.map(|row| {
        let (first, row) = row?;
        let (last, from_ms, until_ms, granted_ms, bytes, is_sealed) = row.value();
        let span = Span { first: first.value(), last, from_ms, until_ms };
        Ok((span.first, Segment { span, granted_ms, bytes, is_sealed }))
    });
    rows.collect()
}

/// The parts of a range of revisions that no segment has, in ascending order.
fn missing(segments: &Segments, revisions: RangeInclusive<u64>) -> Vec<RangeInclusive<u64>> {
    let (mut next, last) = revisions.into_inner();
    let mut found = Vec::new();
    for Segment { span, .. } in segments.range(..=last).map(|(_, segment)| segment) {
        if next < span.first {
            found.push(next..=span.first - 1);
        }
        next = next.max(span.last + 1);
    }
    if next <= last {
        found.push(next..=last);
    }
    found
}

/// An open history. Writes wait for each other, but not for readers.
#[derive(Debug)]
pub struct Store(Database);

impl Store {
    /// Opens or creates the file, and verifies all its checksums. See [`is_damage`] for the error.
    pub fn open(path: &Path) -> Result<Store, Error> {
        // Parts of the header have no checksum, and redb panics on some of their values.
        catch_unwind(|| Store::open_and_verify(path))
            .unwrap_or_else(|_| Err(Error::Corrupted("redb has panicked while opening it".into())))
    }

    fn open_and_verify(path: &Path) -> Result<Store, Error> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        let database = builder.create(path)?;
        let transaction = database.begin_write()?;
        transaction.open_table(RECORDS)?;
        transaction.open_table(SEGMENTS)?;
        transaction.open_table(INDEX)?;
        transaction.open_table(CLOCK_STEPS)?;
        transaction.commit()?;
        Ok(Store(database))
    }
}

/// Whether an error of [`Store::open`] means that the content of the file is unusable.
pub fn is_damage(error: &Error) -> bool {
    match error {
        Error::Io(error) => {
            matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
        }
        // No version of portwarden has written an older format of redb, so the version in the
        // header is damaged.
        error => matches!(error, Error::Corrupted(_) | Error::UpgradeRequired(_)),
    }
}
