//! The index of a segment: one *posting* for the name, for each port and for each GPU of every
//! record.
//!
//! An open segment appends its postings to the bucket [`OPEN`]. Sealing moves each of them to the
//! bucket of its term, so a query for one port reads about one page of each segment. All names
//! share one bucket, which thus lists every record. The postings for the *parents* of a record,
//! such as its array, are there too.
//!
//! Postings contain hashes and rounded times. So a query can find records that do not match, but
//! never misses one.

use super::{Key, Query, Record};

/// The bucket of all postings of a segment that is not sealed.
pub(super) const OPEN: u16 = u16::MAX;
pub(super) const POSTING_BYTES: usize = 24;
/// The number of postings in one row of a sealed segment. The row then fits into a page of 4 KiB.
pub(super) const POSTINGS_PER_ROW: usize = 168;

/// The number of buckets for ports, and that for GPUs.
const BUCKETS: u32 = 128;
const VALUE_BITS: u32 = 30;

/// A name, a port, a GPU or a parent. The two highest bits are the kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexTerm(u32);

impl IndexTerm {
    /// Only the part after the last slash counts, so that one query finds a name with the prefix of
    /// any user.
    pub fn name(name: &str) -> IndexTerm {
        let name = name.rsplit_once('/').map_or(name, |(_, bare)| bare);
        IndexTerm::new(0, crc32fast::hash(name.as_bytes()))
    }

    pub fn port(number: u32) -> IndexTerm {
        IndexTerm::new(1, number)
    }

    pub fn gpu(index: u32) -> IndexTerm {
        IndexTerm::new(2, index)
    }

    /// A query for this name also finds the record.
    pub fn parent(name: &str) -> IndexTerm {
        IndexTerm::new(3, IndexTerm::name(name).0)
    }

    /// The term of the queries that find this one.
    fn queried_as(self) -> IndexTerm {
        if self.0 >> VALUE_BITS == 3 { IndexTerm::new(0, self.0) } else { self }
    }

    fn new(kind: u32, value: u32) -> IndexTerm {
        IndexTerm((kind << VALUE_BITS) | (value % (1 << VALUE_BITS)))
    }

    fn is_name(self) -> bool {
        self.0 >> VALUE_BITS == 0
    }

    pub(super) fn bucket(self) -> u16 {
        if self.queried_as().is_name() {
            0
        } else {
            ((self.0 >> VALUE_BITS) * BUCKETS + self.0 % BUCKETS) as u16
        }
    }
}

/// A short hash of the name of a worker or an owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag(u16);

impl Tag {
    pub fn of(name: &str) -> Tag {
        Tag(crc32fast::hash(name.as_bytes()) as u16)
    }
}

/// A term of a record. The fields are little-endian:
///
/// ```text
/// term u32, worker u16, owner u16, Unix time of the grant in seconds u32, position u32,
/// revision u64
/// ```
#[derive(Clone, Copy)]
pub(super) struct Posting<'a>(pub &'a [u8; POSTING_BYTES]);

impl Posting<'_> {
    /// Appends the postings of a record to a row.
    pub fn write(record: &Record, position: u32, row: &mut Vec<u8>) {
        for term in &record.terms {
            row.extend(term.0.to_le_bytes());
            row.extend(record.worker.0.to_le_bytes());
            row.extend(record.owner.0.to_le_bytes());
            row.extend(seconds(record.granted_ms).to_le_bytes());
            row.extend(position.to_le_bytes());
            row.extend(record.revision.to_le_bytes());
        }
    }

    pub fn all(row: &[u8]) -> impl Iterator<Item = Posting<'_>> {
        row.as_chunks().0.iter().map(Posting)
    }

    fn field<const BYTES: usize>(self, offset: usize) -> [u8; BYTES] {
        std::array::from_fn(|i| self.0[offset + i])
    }

    pub fn term(self) -> IndexTerm {
        IndexTerm(u32::from_le_bytes(self.field(0)))
    }

    pub fn key(self) -> Key {
        (u64::from_le_bytes(self.field(16)), u32::from_le_bytes(self.field(12)))
    }

    pub fn matches(self, query: &Query) -> bool {
        query.term.map_or(self.term().is_name(), |term| term == self.term().queried_as())
            && query.worker.is_none_or(|tag| tag.0 == u16::from_le_bytes(self.field(4)))
            && query.owner.is_none_or(|tag| tag.0 == u16::from_le_bytes(self.field(6)))
            && u32::from_le_bytes(self.field(8)) <= seconds(query.until_ms)
    }
}

fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}
