//! The high-water mark: a small file with the last entry and the vote that are known to be durable.
//!
//! sled skips damaged data at the end of its files without an error, so the log could lose its last
//! entries unnoticed. The next start compares the log with this file, and refuses to continue if
//! entries or the vote are missing.
//!
//! The file consists of two pages. Each page has a sequence number and a checksum,
//! and the valid page with the highest number counts. After each flush of the log, the writer
//! updates the current page. It syncs the page after [`SYNC_INTERVAL`], or at once if the vote
//! changed. After each sync, the other page becomes the current one.
//!
//! - There is always one synced page that is not being written, so an interrupted write cannot
//!   destroy both.
//! - The mark is never ahead of the log. It is lowered durably before entries are truncated.
//! - If only the process is killed, the mark is complete. After a power failure it can lack the
//!   entries of the last [`SYNC_INTERVAL`].

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use super::StoreError;
use super::codec::{Ballot, Position};
use super::files::{open_or_create, sync_dir};

/// Longest time between a write to the mark and its sync.
const SYNC_INTERVAL: Duration = Duration::from_millis(50);
const PAGE_BYTES: u64 = 4096;
const MAGIC: &[u8; 4] = b"PWMK";
const VERSION: u8 = 2;
/// Magic, version, sequence, position (index + 1, 0 for none), vote (0 for none), CRC-32.
const RECORD_BYTES: usize = 4 + 1 + 8 + 3 * 8 + (1 + 2 * 8) + 4;

type Record = [u8; RECORD_BYTES];

/// The last entry and the vote of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LogEnd {
    pub last: Option<Position>,
    pub vote: Option<Ballot>,
}

impl LogEnd {
    /// Checks an entry of the log: at the marked index, it must be the marked entry.
    pub fn check_entry(&self, log: &Path, at: Position) -> Result<(), StoreError> {
        match self.last {
            Some(marked) if marked.index == at.index && marked != at => {
                let what =
                    format!("the log contains entry {at}, but entry {marked} had been on the disk");
                Err(StoreError::damaged(log, what))
            }
            _ => Ok(()),
        }
    }

    /// Checks the end of the log: it must not be before the marked entry.
    pub fn check_end(&self, log: &Path, last: Option<Position>) -> Result<(), StoreError> {
        match self.last {
            Some(marked) if last.is_none_or(|last| last.index < marked.index) => {
                let end = last.map_or("is empty".into(), |at| format!("ends at entry {at}"));
                let what = format!("the log {end}, but entry {marked} had been on the disk");
                Err(StoreError::damaged(log, what))
            }
            _ => Ok(()),
        }
    }

    /// Checks the vote of the log: it must not be older than the marked one.
    pub fn check_vote(&self, log: &Path, vote: Option<Ballot>) -> Result<(), StoreError> {
        let order = |ballot: &Ballot| (ballot.term, ballot.node, ballot.committed);
        match &self.vote {
            Some(marked) if vote.as_ref().is_none_or(|vote| order(vote) < order(marked)) => {
                let Ballot { term, node, .. } = marked;
                let what = format!("the vote of term {term} for node {node} is lost");
                Err(StoreError::damaged(log, what))
            }
            _ => Ok(()),
        }
    }
}

/// The open file of the mark.
#[derive(Debug)]
pub(super) struct HighWaterMark {
    file: File,
    /// The content that was written last.
    written: LogEnd,
    /// Sequence number for the current page. Each sync increments it, which selects the other page.
    sequence: u64,
    /// Time of the first write since the last sync.
    unsynced: Option<Instant>,
}

impl HighWaterMark {
    /// Opens or creates the file. Also returns its content, which the log must not fall short of.
    pub fn open(path: &Path) -> Result<(HighWaterMark, LogEnd), StoreError> {
        let file = open_or_create(path).map_err(StoreError::io(path, "cannot be opened"))?;
        HighWaterMark::allocate_pages(path, &file)?;
        let (sequence, marked) = HighWaterMark::read_newest_page(path, &file)?.unwrap_or_default();

        // A killed process may have left unsynced content. Sync it now, because the other page is
        // written next.
        file.sync_data().map_err(StoreError::io(path, "cannot be synced"))?;
        let mark = HighWaterMark { file, written: marked, sequence: sequence + 1, unsynced: None };
        Ok((mark, marked))
    }

    /// Allocates both pages of a new file at once, so that later writes change no metadata. Checks
    /// the size of an existing file.
    fn allocate_pages(path: &Path, file: &File) -> Result<(), StoreError> {
        let size = file.metadata().map_err(StoreError::io(path, "cannot be read"))?.len();
        // If a crash interrupted the creation of the file, it is short and contains only zeros.
        let is_new = size < 2 * PAGE_BYTES && {
            let mut made = vec![0; size as usize];
            let read = file.read_exact_at(&mut made, 0);
            read.map_err(StoreError::io(path, "cannot be read"))?;
            made.iter().all(|byte| *byte == 0)
        };

        if is_new {
            let fill = || {
                file.write_all_at(&[0; 2 * PAGE_BYTES as usize], 0)?;
                file.sync_all()
            };
            fill().map_err(StoreError::io(path, "cannot be written"))?;
            if let Some(dir) = path.parent() {
                sync_dir(dir)?;
            }
        } else if size != 2 * PAGE_BYTES {
            let what = format!("it has {size} bytes instead of {}", 2 * PAGE_BYTES);
            return Err(StoreError::damaged(path, what));
        }
        Ok(())
    }

    /// Returns the sequence number and the content of the newest valid page, or `None` if both
    /// pages are empty.
    fn read_newest_page(path: &Path, file: &File) -> Result<Option<(u64, LogEnd)>, StoreError> {
        let mut newest: Option<(u64, LogEnd)> = None;
        let mut damaged = 0;
        for page in 0..2 {
            let mut bytes = [0; RECORD_BYTES];
            file.read_exact_at(&mut bytes, page * PAGE_BYTES)
                .map_err(StoreError::io(path, "cannot be read"))?;
            match decode(&bytes) {
                Some(found) if newest.is_none_or(|newest| newest.0 < found.0) => {
                    newest = Some(found);
                }
                Some(_) => {}
                None if bytes == [0; RECORD_BYTES] => {}
                None if bytes[..4] == *MAGIC && bytes[4] != VERSION => {
                    return Err(StoreError::version(path, "the log's mark", bytes[4], VERSION));
                }
                None => damaged += 1,
            }
        }

        if damaged == 2 || (damaged == 1 && newest.is_none()) {
            return Err(StoreError::damaged(path, "neither page is valid"));
        }
        Ok(newest)
    }

    /// Records that this state of the log is durable. If only the process is killed, the record
    /// survives without a sync.
    pub fn note(&mut self, marked: LogEnd) -> io::Result<()> {
        if marked != self.written {
            let votes = marked.vote != self.written.vote;
            self.write(marked)?;
            if votes {
                self.sync()?;
            }
        }
        match self.due() {
            Some(due) if due.is_zero() => self.sync(),
            _ => Ok(()),
        }
    }

    /// Returns the remaining time until the next sync, or `None` if everything is synced.
    pub fn due(&self) -> Option<Duration> {
        self.unsynced.map(|since| SYNC_INTERVAL.saturating_sub(since.elapsed()))
    }

    /// Lowers the marked entry to the one in `marked` if it was higher. Returns once this is
    /// durable.
    pub fn lower(&mut self, marked: LogEnd) -> io::Result<()> {
        let index = |marked: &LogEnd| marked.last.map(|at| at.index);
        if index(&self.written) > index(&marked) {
            // The other page is synced and has the higher entry, so the new content needs a higher
            // number and a sync.
            self.write(marked)?;
        }
        self.sync()
    }

    /// Writes the current page without a sync.
    fn write(&mut self, marked: LogEnd) -> io::Result<()> {
        let offset = self.sequence % 2 * PAGE_BYTES;
        self.file.write_all_at(&encode(self.sequence, &marked), offset)?;
        self.written = marked;
        self.unsynced.get_or_insert_with(Instant::now);
        Ok(())
    }

    /// Syncs the current page if it was written, and switches to the other one.
    pub fn sync(&mut self) -> io::Result<()> {
        if self.unsynced.take().is_some() {
            self.file.sync_data()?;
            self.sequence += 1;
        }
        Ok(())
    }
}

fn encode(sequence: u64, marked: &LogEnd) -> Record {
    let (next, term, node) = marked.last.map_or((0, 0, 0), |at| (at.index + 1, at.term, at.node));
    let (vote, of, by) = match marked.vote {
        None => (0, 0, 0),
        Some(Ballot { term, node, committed }) => (1 + u8::from(committed), term, node),
    };

    let mut bytes = Vec::with_capacity(RECORD_BYTES);
    bytes.extend(MAGIC);
    bytes.push(VERSION);
    for number in [sequence, next, term, node] {
        bytes.extend(number.to_be_bytes());
    }
    bytes.push(vote);
    for number in [of, by] {
        bytes.extend(number.to_be_bytes());
    }
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());

    let mut record = [0; RECORD_BYTES];
    record.copy_from_slice(&bytes);
    record
}

/// Returns the sequence number and the content of a page. `None` if the page is empty or damaged.
fn decode(bytes: &Record) -> Option<(u64, LogEnd)> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    let sound = crc32fast::hash(body) == u32::from_be_bytes(*checksum);
    let mut rest = body.strip_prefix(MAGIC)?.strip_prefix(&[VERSION])?;
    let number = |rest: &mut &[u8]| {
        let (head, tail) = rest.split_first_chunk::<8>()?;
        *rest = tail;
        Some(u64::from_be_bytes(*head))
    };

    let (sequence, next) = (number(&mut rest)?, number(&mut rest)?);
    let (term, node) = (number(&mut rest)?, number(&mut rest)?);
    let last = next.checked_sub(1).map(|index| Position { term, node, index });

    let (vote, tail) = rest.split_first()?;
    rest = tail;
    let (term, node) = (number(&mut rest)?, number(&mut rest)?);
    let vote = match vote {
        0 => None,
        committed => Some(Ballot { term, node, committed: *committed == 2 }),
    };

    sound.then_some((sequence, LogEnd { last, vote }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogEnd {
        LogEnd { last: Some(Position { term: 3, node: 2, index }), vote: None }
    }

    #[test]
    fn mark_contains_the_last_write() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let write = |marked| {
            let (mut mark, _) = HighWaterMark::open(&path).unwrap();
            mark.note(marked).unwrap();
            mark.sync().unwrap();
        };
        let read = || HighWaterMark::open(&path).map(|(_, marked)| marked);
        assert_eq!(read().unwrap(), LogEnd::default());
        let voted = LogEnd { vote: Some(Ballot { term: 4, node: 1, committed: true }), ..at(8) };
        for marked in [at(0), at(7), voted, LogEnd::default(), at(3)] {
            write(marked);
            assert_eq!(read().unwrap(), marked);
        }
        // Destroying one page, as an interrupted write can do, leaves the older one.
        let file = File::options().write(true).open(&path).unwrap();
        write(at(4));
        let tear = |page| file.write_all_at(b"torn", PAGE_BYTES * page + 6).unwrap();
        tear(0);
        assert_eq!(read().unwrap(), at(3));
        tear(1);
        let error = read().unwrap_err().to_string();
        assert!(error.contains("neither page is valid"), "{error}");
        file.set_len(100).unwrap();
        assert!(read().unwrap_err().to_string().contains("it has 100 bytes"));
    }

    #[test]
    fn mark_with_interrupted_creation_is_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        for made in [0, 100, PAGE_BYTES as usize] {
            std::fs::write(&path, vec![0; made]).unwrap();
            assert_eq!(HighWaterMark::open(&path).unwrap().1, LogEnd::default());
            assert_eq!(std::fs::metadata(&path).unwrap().len(), 2 * PAGE_BYTES);
        }
    }

    #[test]
    fn log_behind_the_mark_is_an_error() {
        let log = Path::new("log");
        let position = |term, index| Position { term, node: 2, index };
        at(5).check_entry(log, position(2, 4)).unwrap();
        at(5).check_entry(log, position(3, 5)).unwrap();
        assert!(at(5).check_entry(log, position(2, 5)).is_err());
        at(5).check_end(log, Some(position(3, 5))).unwrap();
        at(5).check_end(log, Some(position(4, 6))).unwrap();
        assert!(at(5).check_end(log, Some(position(3, 4))).is_err());
        assert!(at(5).check_end(log, None).is_err());
        let vote = |term, committed| Some(Ballot { term, node: 1, committed });
        let voted = LogEnd { last: None, vote: vote(4, false) };
        voted.check_vote(log, vote(4, true)).unwrap();
        voted.check_vote(log, vote(5, false)).unwrap();
        for lost in [None, vote(3, true)] {
            let error = voted.check_vote(log, lost).unwrap_err().to_string();
            assert!(error.contains("vote of term 4 for node 1 is lost"), "{error}");
        }
    }

    #[test]
    fn format_is_stable() {
        let vote = Some(Ballot { term: 9, node: 1, committed: false });
        let marked = LogEnd { vote, ..at(41) };
        let bytes = encode(5, &marked);
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            "50574d4b020000000000000005000000000000002a0000000000000003000000000000000201\
             00000000000000090000000000000001b59c9c07"
        );
        assert_eq!(decode(&bytes), Some((5, marked)));
    }
}
