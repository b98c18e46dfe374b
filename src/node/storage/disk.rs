//! The interface between the log and the disk below it.
//!
//! The log runs on sled behind a journal ([`super::journal`]). Simulations replace both by a
//! `SimulatedDisk`.

use std::fmt::Debug;
use std::ops::Bound;

use sled::IVec;

/// Key of one chunk of a log entry: the index of the entry and the number of the chunk, big-endian.
pub type Key = [u8; 10];

/// Keys of the named values.
pub const VOTE: &str = "vote";
pub const COMMITTED: &str = "committed";
pub const PURGED: &str = "purged";

/// Chunks to write, or to remove (`None`).
pub type Changes = Vec<(Key, Option<Vec<u8>>)>;

/// Keys and values in key order.
pub type Pairs<'a> = Box<dyn Iterator<Item = sled::Result<(IVec, IVec)>> + 'a>;

/// Two persistent maps: the chunks of log entries, and a few named values. Flushed changes are
/// durable. A crash may lose changes that are not flushed, but only the most recent ones: the
/// remaining changes are a prefix of all changes.
pub trait Disk: Debug + Send + Sync {
    /// Applies the changes in order. The simulated disk and the journal apply all of them or none.
    /// sled may stop in the middle, but then the journal replays all changes at the next start.
    fn write(&self, changes: Changes) -> sled::Result<()>;
    /// Returns the chunks within `bounds`.
    fn range(&self, bounds: (Bound<Key>, Bound<Key>)) -> Pairs<'_>;
    /// Sets a named value, or removes it (`None`).
    fn set(&self, key: &str, value: Option<Vec<u8>>) -> sled::Result<()>;
    fn get(&self, key: &str) -> sled::Result<Option<IVec>>;
    /// Returns all named values.
    fn values(&self) -> Pairs<'_>;
    /// Returns once all earlier changes are durable.
    fn flush(&self) -> sled::Result<()>;
    /// Flushes and shuts down. The caller must not write afterwards.
    fn close(&self) -> sled::Result<()> {
        self.flush()
    }
}

/// The sled database of a log.
#[derive(Debug)]
pub struct Sled {
    pub db: sled::Db,
    pub entries: sled::Tree,
    pub meta: sled::Tree,
}

impl Disk for Sled {
    /// Writes the changes one by one. For a batch, sled writes and syncs its buffered data twice.
    fn write(&self, changes: Changes) -> sled::Result<()> {
        changes.into_iter().try_for_each(|(key, value)| match value {
            Some(value) => self.entries.insert(key, value).map(drop),
            None => self.entries.remove(key).map(drop),
        })
    }

    fn range(&self, bounds: (Bound<Key>, Bound<Key>)) -> Pairs<'_> {
        Box::new(self.entries.range(bounds))
    }

    fn set(&self, key: &str, value: Option<Vec<u8>>) -> sled::Result<()> {
        match value {
            Some(value) => self.meta.insert(key, value).map(drop),
            None => self.meta.remove(key).map(drop),
        }
    }

    fn get(&self, key: &str) -> sled::Result<Option<IVec>> {
        self.meta.get(key)
    }

    fn values(&self) -> Pairs<'_> {
        Box::new(self.meta.iter())
    }

    fn flush(&self) -> sled::Result<()> {
        self.db.flush().map(drop)
    }
}
