//! Queries, gaps, and the export of segments.

use std::io;
use std::ops::{Range, RangeInclusive};

use redb::{ReadOnlyTable, ReadableDatabase as _, ReadableTable as _};

use super::index::{OPEN, POSTING_BYTES, Posting};
use super::{
    Error, INDEX, IndexTerm, Key, RECORDS, SEGMENTS, Segment, Segments, Span, Store, Tag,
    load_segments, missing,
};

/// Maximum number of segments whose index one scan reads.
pub(super) const SCAN_SEGMENTS_MAX: usize = 2048;
/// Maximum size of a segment that can be exported. Only a command that ends tens of thousands of
/// allocations creates a larger one.
pub(super) const EXPORT_MAX_BYTES: u64 = 20 << 20;
/// Maximum number of terms in the records of one export. Each counts towards the size of its
/// segment.
pub const EXPORT_TERMS_MAX: usize = EXPORT_MAX_BYTES as usize / POSTING_BYTES;

/// Selects records. All conditions must hold.
#[derive(Debug, Clone)]
pub struct Query {
    pub keys: Range<Key>,
    /// The allocation existed at some moment of this period.
    pub since_ms: u64,
    pub until_ms: u64,
    pub term: Option<IndexTerm>,
    pub worker: Option<Tag>,
    pub owner: Option<Tag>,
}

impl Query {
    pub const ALL: Query = Query {
        keys: (0, 0)..(u64::MAX, 0),
        since_ms: 0,
        until_ms: u64::MAX,
        term: None,
        worker: None,
        owner: None,
    };
}

/// A period for which the store lacks the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// 0: from the beginning.
    pub from_ms: u64,
    /// `None`: until now.
    pub until_ms: Option<u64>,
    /// The records were deleted because of the limits.
    pub is_expired: bool,
}

/// A range of revisions, and the data of all its records.
pub type Export = (Span, Vec<Vec<u8>>);

/// The content of a store at one moment. The store cannot reuse pages while a reader exists, so
/// drop it soon.
pub struct Reader {
    segments: Segments,
    records: ReadOnlyTable<Key, &'static [u8]>,
    index: ReadOnlyTable<(u64, u16, u32), &'static [u8]>,
}

impl Store {
    pub fn read(&self) -> Result<Reader, Error> {
        let transaction = self.0.begin_read()?;
        Ok(Reader {
            segments: load_segments(&transaction.open_table(SEGMENTS)?)?,
            records: transaction.open_table(RECORDS)?,
            index: transaction.open_table(INDEX)?,
        })
    }
}

impl Reader {
    /// Calls `visit` with the data of the records, in descending order of key, for as long as it
    /// returns true. Some of them may not match the query, so the caller must check each.
    ///
    /// If the scan ends early, it returns the end of [`Query::keys`] for the next one.
    pub fn scan(
        &self,
        query: &Query,
        mut visit: impl FnMut(&[u8]) -> io::Result<bool>,
    ) -> Result<Option<Key>, Error> {
        let relevant =
            self.segments.values().rev().filter(|Segment { span, granted_ms, .. }| {
                (span.first, 0) < query.keys.end
                    && span.last >= query.keys.start.0
                    && span.until_ms >= query.since_ms
                    && *granted_ms <= query.until_ms
            });

        for (scanned, segment) in relevant.enumerate() {
            if scanned == SCAN_SEGMENTS_MAX {
                return Ok(Some((segment.span.last + 1, 0)));
            }
            for key in self.search(segment, query)?.into_iter().rev() {
                let lost = || Error::Corrupted(format!("the indexed record {key:?} is missing"));
                if !visit(self.records.get(key)?.ok_or_else(lost)?.value())? {
                    return Ok(Some(key));
                }
            }
        }
        Ok(None)
    }

    /// Returns the keys that the index of a segment has for a query, in ascending order.
    fn search(&self, segment: &Segment, query: &Query) -> Result<Vec<Key>, Error> {
        let bucket = if segment.is_sealed { query.term.map_or(0, IndexTerm::bucket) } else { OPEN };
        let first = segment.span.first;
        let mut keys = Vec::new();
        for row in self.index.range((first, bucket, 0)..=(first, bucket, u32::MAX))? {
            let (_, row) = row?;
            let found = Posting::all(row.value()).filter(|posting| posting.matches(query));
            keys.extend(found.map(Posting::key).filter(|key| query.keys.contains(key)));
        }
        // A record has two postings for one port if the allocation lost that port in a conflict and
        // later got it back.
        keys.dedup();
        Ok(keys)
    }

    /// Returns the gaps up to a revision, oldest first.
    pub fn gaps(&self, revision: u64) -> Vec<Gap> {
        let expired = self.segments.get(&0).map(|deleted| Gap {
            from_ms: 0,
            until_ms: Some(deleted.span.until_ms),
            is_expired: true,
        });
        let others = self.missing(revision).into_iter().map(|revisions| {
            let before = self.segments.range(..*revisions.start()).next_back();
            let after = self.segments.range(*revisions.end()..).next();
            Gap {
                from_ms: before.map_or(0, |(_, segment)| segment.span.until_ms),
                until_ms: after.map(|(_, segment)| segment.span.from_ms),
                is_expired: false,
            }
        });
        expired.into_iter().chain(others).collect()
    }

    /// Returns the revisions up to this one that were never written, in ascending order.
    pub fn missing(&self, revision: u64) -> Vec<RangeInclusive<u64>> {
        missing(&self.segments, 1..=revision)
    }

    /// Returns whether the store has some of these revisions in a segment that is too large for
    /// [`Reader::export`].
    pub fn has_oversized(&self, revisions: RangeInclusive<u64>) -> bool {
        let (first, last) = revisions.into_inner();
        self.segments.values().any(|Segment { span, bytes, .. }| {
            *bytes > EXPORT_MAX_BYTES && span.first.max(first) <= span.last.min(last)
        })
    }

    /// Returns the first part of a range of revisions that the store has, with the data of its
    /// records. The part is within one segment. Oversized segments are skipped.
    pub fn export(&self, revisions: RangeInclusive<u64>) -> Result<Option<Export>, Error> {
        let (first, last) = revisions.into_inner();
        let mut spans = self
            .segments
            .values()
            .filter(|segment| !segment.is_tombstone() && segment.bytes <= EXPORT_MAX_BYTES)
            .map(|Segment { span, .. }| Span {
                first: span.first.max(first),
                last: span.last.min(last),
                ..*span
            });
        let Some(span) = spans.find(|span| span.first <= span.last) else { return Ok(None) };
        let rows = self.records.range((span.first, 0)..=(span.last, u32::MAX))?;
        let data = rows.map(|row| Ok(row?.1.value().to_vec())).collect::<Result<_, Error>>()?;
        Ok(Some((span, data)))
    }
}
