//! The format of log entries in sled. Entries are split into chunks, because sled stores large
//! values in separate files that it never syncs.
//!
//! ```text
//! key           index of the entry u64, number of the chunk u16
//! first chunk   version u8, number of chunks u16, length of the payload u32,
//!               CRC-32 u32, term u64, node u64, beginning of the payload
//! other chunks  the rest of the payload
//! ```
//!
//! All numbers are big-endian, so the keys sort in the order of the log. The checksum covers the
//! position and the payload.

use std::ops::{Bound, Range};
use std::path::Path;

use super::StoreError;
use super::codec::Position;
use super::disk::{Disk, Key};
use super::record::LogRecord;

/// Largest value that is written to sled, in bytes. sled stores a page in a separate file if it
/// exceeds a quarter of a segment, which is 128 KiB. A page has up to 17 values, or 20 after a
/// merge.
///
/// The size also bounds the memory: whatever its capacity, each of the 256 shards of sled's cache
/// keeps a few pages. With sled's reference count, a value has 2 KiB, which is a size class of the
/// allocator. The next one is a quarter larger.
const CHUNK_BYTES: usize = (2 << 10) - size_of::<usize>();

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 1 + 2 + 4 + 4 + 8 + 8;

/// Returns the key of a chunk.
pub(super) fn key(index: u64, chunk: u16) -> Key {
    let mut key = [0; 10];
    key[..8].copy_from_slice(&index.to_be_bytes());
    key[8..].copy_from_slice(&chunk.to_be_bytes());
    key
}

/// Returns the index of the entry and the number of the chunk. `None` if the key has a wrong
/// length.
pub(super) fn parse_key(key: &[u8]) -> Option<(u64, u16)> {
    let (index, chunk) = key.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*index), u16::from_be_bytes(chunk.try_into().ok()?)))
}

fn checksum(at: Position, payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    for number in [at.index, at.term, at.node] {
        crc.update(&number.to_be_bytes());
    }
    crc.update(payload);
    crc.finalize()
}

/// Splits an entry into chunks. [`super::ENTRY_MAX_BYTES`] limits their number to less than 65 536.
pub(super) fn chunks(record: &LogRecord) -> Vec<(Key, Vec<u8>)> {
    let LogRecord { at, payload, .. } = record;
    let (first, rest) = payload.split_at(payload.len().min(CHUNK_BYTES - HEADER_BYTES));
    let count = 1 + rest.len().div_ceil(CHUNK_BYTES);
    let mut value = Vec::with_capacity(HEADER_BYTES + first.len());
    value.push(VERSION);
    value.extend_from_slice(&(count as u16).to_be_bytes());
    value.extend_from_slice(&(payload.len() as u32).to_be_bytes());
    value.extend_from_slice(&checksum(*at, payload).to_be_bytes());
    value.extend_from_slice(&at.term.to_be_bytes());
    value.extend_from_slice(&at.node.to_be_bytes());
    value.extend_from_slice(first);
    let mut all = vec![(key(at.index, 0), value)];
    for (i, chunk) in rest.chunks(CHUNK_BYTES).enumerate() {
        all.push((key(at.index, i as u16 + 1), chunk.to_vec()));
    }
    all
}

/// An entry of which some chunks have been read.
struct PartialEntry {
    at: Position,
    chunks: u16,
    next: u16,
    length: usize,
    checksum: u32,
    payload: Vec<u8>,
}

impl PartialEntry {
    /// Reads the header of the first chunk.
    fn begin(path: &Path, index: u64, value: &[u8]) -> Result<PartialEntry, StoreError> {
        let short =
            || StoreError::damaged(path, format!("entry {index}: its first chunk is too short"));
        let version = *value.first().ok_or_else(short)?;
        if version != VERSION {
            return Err(StoreError::version(path, "the log", version, VERSION));
        }
        let mut rest = &value[1..];
        let chunks = u16::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        let length = u32::from_be_bytes(take(&mut rest).ok_or_else(short)?) as usize;
        let checksum = u32::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        let term = u64::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        let node = u64::from_be_bytes(take(&mut rest).ok_or_else(short)?);
        let at = Position { term, node, index };
        Ok(PartialEntry { at, chunks, next: 1, length, checksum, payload: rest.to_vec() })
    }

    /// Returns the entry if all its chunks have been read, after checking its length and checksum.
    fn complete(&self, path: &Path) -> Result<Option<LogRecord>, StoreError> {
        if self.next < self.chunks {
            return Ok(None);
        }
        let index = self.at.index;
        if self.payload.len() != self.length || checksum(self.at, &self.payload) != self.checksum {
            return Err(StoreError::damaged(path, format!("entry {index}: wrong checksum")));
        }
        Ok(Some(LogRecord::new(self.at, self.payload.clone())))
    }
}

/// Removes the first `N` bytes from `bytes` and returns them. `None` if there are fewer.
pub(super) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = bytes.split_first_chunk::<N>()?;
    *bytes = rest;
    Some(*head)
}

/// Returns the position of an entry, read from its first chunk.
#[cfg(any(test, feature = "testing"))]
pub(super) fn position_of(index: u64, first_chunk: &[u8]) -> Option<Position> {
    PartialEntry::begin(Path::new(""), index, first_chunk).ok().map(|partial| partial.at)
}

/// Reads entries from `chunks`, beginning with index `first`. It returns an error for a missing
/// chunk or entry, and ends after the first error.
pub(super) fn read_entries(
    path: &Path,
    first: u64,
    mut chunks: impl Iterator<Item = sled::Result<(sled::IVec, sled::IVec)>>,
) -> impl Iterator<Item = Result<LogRecord, StoreError>> {
    let mut expected = first;
    let mut next_entry = move || -> Result<Option<LogRecord>, StoreError> {
        let mut open: Option<PartialEntry> = None;
        for pair in chunks.by_ref() {
            let (key, value) = pair.map_err(StoreError::sled(path, "cannot be read"))?;
            let (index, chunk) = parse_key(&key).ok_or_else(|| {
                StoreError::damaged(path, format!("it contains the invalid key {key:?}"))
            })?;
            let awaited = (expected, open.as_ref().map_or(0, |a| a.next));
            if (index, chunk) != awaited {
                let what = format!(
                    "chunk {} of entry {} is missing (found chunk {chunk} of entry {index})",
                    awaited.1, awaited.0
                );
                return Err(StoreError::damaged(path, what));
            }

            match &mut open {
                None => open = Some(PartialEntry::begin(path, index, &value)?),
                Some(partial) => {
                    partial.payload.extend_from_slice(&value);
                    partial.next += 1;
                }
            }
            if let Some(partial) = &open
                && let Some(record) = partial.complete(path)?
            {
                expected += 1;
                return Ok(Some(record));
            }
        }

        match open {
            None => Ok(None),
            Some(PartialEntry { at, next, .. }) => {
                let what = format!("chunk {next} of entry {} is missing", at.index);
                Err(StoreError::damaged(path, what))
            }
        }
    };

    let mut failed = false;
    std::iter::from_fn(move || {
        if failed {
            return None;
        }
        let result = next_entry().transpose();
        failed = matches!(result, Some(Err(_)));
        result
    })
}

/// Reads the entries of `range` from the disk, up to `max_bytes` of payloads but at least one.
/// Returns the entries, the size of their payloads, and whether `range` was read completely.
pub(super) fn read_disk(
    path: &Path,
    disk: &dyn Disk,
    range: Range<u64>,
    max_bytes: usize,
) -> Result<(Vec<LogRecord>, usize, bool), StoreError> {
    let mut records = Vec::new();
    let mut bytes = 0;
    if range.is_empty() {
        return Ok((records, 0, true));
    }

    let bounds = (key(range.start, 0), key(range.end, 0));
    let found = disk.range((Bound::Included(bounds.0), Bound::Excluded(bounds.1)));
    for record in read_entries(path, range.start, found) {
        let record = record?;
        if !records.is_empty() && bytes + record.payload.len() > max_bytes {
            return Ok((records, bytes, false));
        }
        bytes += record.payload.len();
        records.push(record);
    }

    let missing = range.start + records.len() as u64;
    if missing < range.end {
        return Err(StoreError::damaged(path, format!("entry {missing} is missing")));
    }
    Ok((records, bytes, true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ENTRY_MAX_BYTES;

    #[test]
    fn chunk_format_is_stable() {
        let at = Position { term: 3, node: 2, index: 258 };
        let record = LogRecord::new(at, &b"payload"[..]);
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let all = chunks(&record);
        let [(key, value)] = all.as_slice() else { panic!("one chunk: {all:?}") };
        assert_eq!(hex(key), "00000000000001020000");
        assert_eq!(
            hex(value),
            "01000100000007a114f65500000000000000030000000000000002\
             7061796c6f6164"
        );
        let partial = PartialEntry::begin(Path::new("log"), 258, value).unwrap();
        assert_eq!(partial.complete(Path::new("log")).unwrap(), Some(record));
    }

    #[test]
    fn chunks_stay_below_the_size_limit() {
        for bytes in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, ENTRY_MAX_BYTES] {
            let at = Position { term: 1, node: 1, index: 0 };
            let all = chunks(&LogRecord::new(at, vec![1; bytes]));
            assert!(all.iter().all(|(_, value)| value.len() <= CHUNK_BYTES));
            let sum: usize = all.iter().map(|(_, value)| value.len()).sum();
            assert_eq!(sum, bytes + HEADER_BYTES);
        }
    }
}
