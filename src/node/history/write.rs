//! Adds records to the store, seals segments, and deletes the oldest ones.

use std::ops::Bound;

use redb::Table;

use super::index::{OPEN, POSTING_BYTES, POSTINGS_PER_ROW, Posting};
use super::{
    Error, INDEX, Key, RECORDS, Record, Retention, SEGMENTS, Segment, SegmentRow, Segments, Span,
    Store, load_segments, missing,
};

/// A segment is sealed at this size.
const SEGMENT_BYTES: u64 = 2 << 20;
/// A segment is also sealed when its size or its age reaches the limit of the whole history divided
/// by this number.
const SEGMENT_DIVISOR: u64 = 32;
/// An estimate of the space that a record needs for its key, and for the unused parts of pages.
const RECORD_OVERHEAD_BYTES: usize = 48;

impl Store {
    /// Adds all records of a span, in ascending order of revision, and enforces the limits. Returns
    /// the size of the history once the change is durable.
    ///
    /// Ages count up to `now_ms` or the latest time in the store, whichever is earlier.
    pub fn write(
        &self,
        span: Span,
        records: &[Record],
        retention: Retention,
        now_ms: u64,
    ) -> Result<u64, Error> {
        let transaction = self.0.begin_write()?;
        let rows = transaction.open_table(SEGMENTS)?;
        let mut writer = Writer {
            segments: load_segments(&rows)?,
            rows,
            records: transaction.open_table(RECORDS)?,
            index: transaction.open_table(INDEX)?,
            retention,
        };

        for part in missing(&writer.segments, span.first.max(1)..=span.last) {
            let (first, last) = part.into_inner();
            let start = records.partition_point(|record| record.revision < first);
            let end = records.partition_point(|record| record.revision <= last);
            writer.append(Span { first, last, ..span }, &records[start..end])?;
        }

        let bytes = writer.expire(now_ms)?;
        drop(writer);
        transaction.commit()?;
        Ok(bytes)
    }
}

/// The tables of one write transaction.
struct Writer<'a> {
    /// A copy of `rows`.
    segments: Segments,
    rows: Table<'a, u64, SegmentRow>,
    records: Table<'a, Key, &'static [u8]>,
    index: Table<'a, (u64, u16, u32), &'static [u8]>,
    retention: Retention,
}

impl Writer<'_> {
    /// Adds a span that overlaps no segment.
    fn append(&mut self, span: Span, records: &[Record]) -> Result<(), Error> {
        let full_bytes = SEGMENT_BYTES.min(self.retention.bytes / SEGMENT_DIVISOR);
        self.insert_records(span, records)?;

        let mut segment = self.segment_for(span)?;
        let mut postings = Vec::new();
        for group in records.chunk_by(|a, b| a.revision == b.revision) {
            for (position, record) in (0..).zip(group) {
                Posting::write(record, position, &mut postings);
                let bytes = record.data.len() + record.terms.len() * POSTING_BYTES;
                segment.bytes += (bytes + RECORD_OVERHEAD_BYTES) as u64;
                segment.granted_ms = segment.granted_ms.min(record.granted_ms);
                segment.span.until_ms = segment.span.until_ms.max(record.ended_ms);
                segment.span.last = record.revision;
            }

            if segment.bytes >= full_bytes {
                self.seal(segment, &std::mem::take(&mut postings))?;
                let Span { last, until_ms, .. } = segment.span;
                if last == span.last {
                    return Ok(());
                }
                segment =
                    Segment::empty(Span { first: last + 1, last, from_ms: until_ms, until_ms });
            }
        }

        segment.span.last = span.last;
        segment.span.until_ms = segment.span.until_ms.max(span.until_ms);
        if !postings.is_empty() {
            // The size of the segment serves as the number of the row. It grows with each write, so
            // the rows stay in order.
            self.index.insert((segment.span.first, OPEN, segment.bytes as u32), &*postings)?;
        }
        self.put(segment)
    }

    /// Inserts the records through a cursor, which builds each page once.
    fn insert_records(&mut self, span: Span, records: &[Record]) -> Result<(), Error> {
        let mut cursor = self.records.upper_bound_mut(Bound::Excluded((span.first, 0)))?;
        for group in records.chunk_by(|a, b| a.revision == b.revision) {
            for (position, record) in (0..).zip(group) {
                cursor.insert_before((record.revision, position), &*record.data)?;
            }
        }
        Ok(cursor.close()?)
    }

    /// Returns the open segment that ends right before the span, or else a new one.
    fn segment_for(&mut self, span: Span) -> Result<Segment, Error> {
        let before = self.segments.range(..span.first).next_back().map(|(_, segment)| *segment);
        if let Some(open) = before.filter(|s| !s.is_sealed && s.span.last + 1 == span.first) {
            let age_ms = span.from_ms.saturating_sub(open.span.from_ms);
            if age_ms < self.retention.age_ms / SEGMENT_DIVISOR {
                return Ok(open);
            }
            self.seal(open, &[])?;
        }
        // The span may be the later part of a larger one, and still have the start time of the
        // whole. The segment must not begin before the previous one ends, or a gap between them
        // would be reported as too short.
        let from_ms = before.map_or(0, |before| before.span.until_ms).max(span.from_ms);
        Ok(Segment::empty(Span { from_ms, until_ms: span.from_ms, ..span }))
    }

    /// Moves the postings of a segment, followed by `newest`, to the buckets of their terms.
    fn seal(&mut self, segment: Segment, newest: &[u8]) -> Result<(), Error> {
        let first = segment.span.first;
        let mut all = Vec::new();
        for row in self.index.extract_if((first, OPEN, 0)..=(first, OPEN, u32::MAX), |_, _| true)? {
            all.extend(row?.1.value());
        }
        all.extend(newest);
        let mut postings: Vec<_> = Posting::all(&all).collect();
        postings.sort_by_cached_key(|posting| posting.term().bucket());
        for bucket in postings.chunk_by(|a, b| a.term().bucket() == b.term().bucket()) {
            for (number, postings) in (0..).zip(bucket.chunks(POSTINGS_PER_ROW)) {
                let row: Vec<_> = postings.iter().map(|posting| *posting.0).collect();
                self.index
                    .insert((first, bucket[0].term().bucket(), number), row.as_flattened())?;
            }
        }
        self.put(Segment { is_sealed: true, ..segment })
    }

    fn put(&mut self, segment: Segment) -> Result<(), Error> {
        self.rows.insert(segment.span.first, segment.row())?;
        self.segments.insert(segment.span.first, segment);
        Ok(())
    }

    /// Deletes the oldest segments while the history exceeds a limit. Returns the size of the rest.
    fn expire(&mut self, now_ms: u64) -> Result<u64, Error> {
        let latest_ms = self.segments.values().next_back().map_or(0, |last| last.span.until_ms);
        let keep_from_ms = now_ms.min(latest_ms).saturating_sub(self.retention.age_ms);
        let mut bytes = self.segments.values().map(|segment| segment.bytes).sum();
        while let Some(oldest) = self.segments.values().find(|s| !s.is_tombstone()).copied()
            && (bytes > self.retention.bytes || oldest.span.until_ms < keep_from_ms)
        {
            let Span { first, last, until_ms, .. } = oldest.span;
            self.records.retain_in((first, 0)..=(last, u32::MAX), |_, _| false)?;
            self.index.retain_in((first, 0, 0)..=(first, OPEN, u32::MAX), |_, _| false)?;
            self.rows.remove(first)?;
            self.segments.remove(&first);
            bytes -= oldest.bytes;
            // The clocks of two leaders can differ, so an earlier segment can have a later time.
            let until_ms = self.segments.get(&0).map_or(0, |old| old.span.until_ms).max(until_ms);
            let deleted = Segment::empty(Span { first: 0, last, from_ms: 0, until_ms });
            self.put(Segment { is_sealed: true, ..deleted })?;
        }
        Ok(bytes)
    }
}
