//! A disk in memory for simulations. It survives a crash of its node, and then contains only the
//! flushed writes. Simulations can also make it slow or low on space, or let it hang or fail.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sled::IVec;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::chunks;
use super::codec::{self, Ballot, Position};
use super::disk::{COMMITTED, Changes, Disk, Key, Pairs, VOTE};

/// The latency of a disk that hangs: a year, which is longer than any simulation.
const HANG_DELAY: Duration = Duration::from_secs(365 * 24 * 3600);
/// The free space of a disk without a limit.
const PLENTY_BYTES: u64 = 1 << 40;

/// Clones share the same disk.
#[derive(Debug, Clone, Default)]
pub struct SimulatedDisk(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The content that survives a crash.
    durable: Maps,
    /// The durable content with all writes since the last flush.
    written: Maps,
    /// The writes since the last flush, in order.
    pending: Vec<Change>,
    /// Duration of a flush.
    latency: watch::Sender<Duration>,
    /// The free space that the disk reports, if it is limited. Writes succeed nevertheless.
    free_bytes: Option<u64>,
    fails: bool,
    flushes: u64,
}

#[derive(Debug, Clone, Default)]
struct Maps {
    entries: BTreeMap<Key, Vec<u8>>,
    values: BTreeMap<String, Vec<u8>>,
}

#[derive(Debug, Clone)]
enum Change {
    Entries(Changes),
    Value(String, Option<Vec<u8>>),
}

impl Maps {
    fn apply(&mut self, change: Change) {
        match change {
            Change::Entries(changes) => {
                for (key, value) in changes {
                    match value {
                        Some(value) => drop(self.entries.insert(key, value)),
                        None => drop(self.entries.remove(&key)),
                    }
                }
            }
            Change::Value(key, Some(value)) => drop(self.values.insert(key, value)),
            Change::Value(key, None) => drop(self.values.remove(&key)),
        }
    }
}

impl SimulatedDisk {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Simulates a crash of the node. Only the first `kept` of the unflushed writes survive. A
    /// failed disk works again.
    pub fn crash(&self, kept: usize) {
        let mut state = self.state();
        let pending = std::mem::take(&mut state.pending);
        for change in pending.into_iter().take(kept) {
            state.durable.apply(change);
        }
        state.written = state.durable.clone();
        state.fails = false;
    }

    /// Returns another disk with the content that would survive a crash now.
    pub fn duplicate(&self) -> SimulatedDisk {
        let durable = self.state().durable.clone();
        let written = durable.clone();
        SimulatedDisk(Arc::new(Mutex::new(State { durable, written, ..State::default() })))
    }

    /// Returns the number of unflushed writes.
    pub fn pending(&self) -> usize {
        self.state().pending.len()
    }

    /// Sets the duration of a flush. This also applies to a flush in progress, so a disk that hung
    /// completes it once it is repaired.
    pub fn set_latency(&self, latency: Duration) {
        self.state().latency.send_replace(latency);
    }

    /// Returns the duration of a flush.
    pub fn latency(&self) -> Duration {
        *self.state().latency.borrow()
    }

    /// Lets every flush hang, also after a crash, until [`SimulatedDisk::set_latency`] repairs the
    /// disk.
    pub fn hang(&self) {
        self.set_latency(HANG_DELAY);
    }

    pub fn hangs(&self) -> bool {
        self.latency() == HANG_DELAY
    }

    /// Waits for the duration of a flush that begins now.
    pub(super) async fn flush_time(&self) {
        let began = Instant::now();
        let mut latency = self.state().latency.subscribe();
        loop {
            let until = began + *latency.borrow_and_update();
            if timeout_at(until, latency.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Sets the free space that the disk reports. `None` is a disk with plenty of space.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.state().free_bytes = bytes;
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.state().free_bytes.unwrap_or(PLENTY_BYTES)
    }

    /// Lets every write and flush fail until the next crash.
    pub fn fail(&self) {
        self.state().fails = true;
    }

    /// Returns whether this entry would survive a crash now.
    pub fn has_durable_entry(&self, at: Position) -> bool {
        let state = self.state();
        let first = state.durable.entries.get(&chunks::key(at.index, 0));
        first.and_then(|chunk| chunks::position_of(at.index, chunk)) == Some(at)
    }

    /// Returns the vote that would survive a crash now.
    pub fn durable_vote(&self) -> Option<Ballot> {
        let state = self.state();
        state.durable.values.get(VOTE).and_then(|bytes| codec::decode_ballot(bytes).ok())
    }

    /// Returns the committed position that would survive a crash now.
    pub fn durable_commit(&self) -> Option<Position> {
        let state = self.state();
        state.durable.values.get(COMMITTED).and_then(|bytes| codec::decode_position(bytes).ok())
    }

    /// Returns the number of completed flushes.
    pub fn flushes(&self) -> u64 {
        self.state().flushes
    }

    fn change(&self, change: Change) -> sled::Result<()> {
        let mut state = self.state();
        if state.fails {
            return Err(broken());
        }
        state.written.apply(change.clone());
        state.pending.push(change);
        Ok(())
    }
}

fn broken() -> sled::Error {
    sled::Error::Io(io::Error::from_raw_os_error(libc::EIO))
}

impl Disk for SimulatedDisk {
    fn write(&self, changes: Changes) -> sled::Result<()> {
        self.change(Change::Entries(changes))
    }

    fn range(&self, bounds: (Bound<Key>, Bound<Key>)) -> Pairs<'_> {
        let pair = |(key, value): (&Key, &Vec<u8>)| Ok((key.into(), value.as_slice().into()));
        let found: Vec<_> = self.state().written.entries.range(bounds).map(pair).collect();
        Box::new(found.into_iter())
    }

    fn set(&self, key: &str, value: Option<Vec<u8>>) -> sled::Result<()> {
        self.change(Change::Value(key.into(), value))
    }

    fn get(&self, key: &str) -> sled::Result<Option<IVec>> {
        Ok(self.state().written.values.get(key).map(|value| value.as_slice().into()))
    }

    fn values(&self) -> Pairs<'_> {
        let pair =
            |(key, value): (&String, &Vec<u8>)| Ok((key.as_str().into(), value.as_slice().into()));
        let found: Vec<_> = self.state().written.values.iter().map(pair).collect();
        Box::new(found.into_iter())
    }

    fn flush(&self) -> sled::Result<()> {
        let mut state = self.state();
        if state.fails {
            return Err(broken());
        }
        for change in std::mem::take(&mut state.pending) {
            state.durable.apply(change);
        }
        state.flushes += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8) -> Key {
        [n; 10]
    }

    fn keys(disk: &SimulatedDisk) -> Vec<u8> {
        let all = disk.range((Bound::Unbounded, Bound::Unbounded));
        all.map(|pair| pair.unwrap().0[0]).collect()
    }

    #[test]
    fn crash_keeps_a_prefix_of_unflushed_writes() {
        let disk = SimulatedDisk::default();
        disk.write(vec![(key(1), Some(vec![1]))]).unwrap();
        disk.flush().unwrap();
        disk.write(vec![(key(2), Some(vec![2])), (key(1), None)]).unwrap();
        disk.set("vote", Some(vec![7])).unwrap();
        assert_eq!(keys(&disk), [2], "reads include unflushed writes");
        let other = disk.clone();
        disk.crash(0);
        assert_eq!((keys(&other), other.get("vote").unwrap()), (vec![1], None));

        disk.write(vec![(key(3), Some(vec![3]))]).unwrap();
        disk.set("vote", Some(vec![8])).unwrap();
        disk.crash(1);
        assert_eq!((keys(&disk), disk.get("vote").unwrap()), (vec![1, 3], None));
    }

    #[test]
    fn duplicate_has_flushed_writes_and_changes_alone() {
        let disk = SimulatedDisk::default();
        disk.write(vec![(key(1), Some(vec![1]))]).unwrap();
        disk.flush().unwrap();
        disk.write(vec![(key(2), Some(vec![2]))]).unwrap();
        let duplicate = disk.duplicate();
        duplicate.write(vec![(key(3), Some(vec![3]))]).unwrap();
        assert_eq!((keys(&disk), keys(&duplicate)), (vec![1, 2], vec![1, 3]));
    }

    #[test]
    fn failed_disk_rejects_writes_until_the_crash() {
        let disk = SimulatedDisk::default();
        disk.fail();
        assert!(disk.write(vec![]).is_err() && disk.flush().is_err());
        disk.crash(0);
        disk.write(vec![(key(1), Some(vec![1]))]).unwrap();
        disk.flush().unwrap();
    }
}
