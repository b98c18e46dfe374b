//! Write-ahead journal in front of sled.
//!
//! sled is slow for small durable writes: it hands each write to a pool of threads, and rewrites a
//! whole page for a few new entries. Therefore a flush writes one frame to a journal file and syncs
//! it, on the thread of the caller. Another thread transfers the content of the journal to sled
//! later, in batches.
//!
//! The journal consists of two files that are used in turns:
//!
//! 1. New frames go to the active file, from its beginning on.
//! 2. When the active file is full, it is *sealed*, and the other file becomes active.
//! 3. While new frames go to the other file, the content of the sealed file is written to sled and
//!    flushed.
//! 4. The sealed file can be reused only when that is done. If the active file fills up earlier,
//!    writers wait.
//!
//! Both files are allocated once and then overwritten within their size, so a sync has no metadata
//! to write. Writes also bypass the page cache if the file system allows it. They consist of whole
//! blocks: a new frame that begins inside a block is written together with the existing content of
//! that block.
//!
//! Format and recovery:
//!
//! - A frame contains all changes between two flushes, and a checksum. A very large flush can take
//!   several frames.
//! - Frames are numbered without gaps across both files. Each frame contains the number of the last
//!   frame that was synced before it was written. This distinguishes a frame that a power cut left
//!   incomplete, which is ignored, from a synced frame that was damaged later, which is an error.
//! - Each time the journal is opened, a new *run* with a random id begins, with frame 1 at the
//!   start of the first file. Frames with another run id are leftovers and are ignored. Clients
//!   cannot predict the id, so no payload of theirs can be mistaken for a frame.
//! - sled stores the run id and the number of the last frame that was transferred
//!   ([`Transferred`]). At the start, later frames are replayed into sled before the next run
//!   begins. Only the last change of each key is replayed.

mod files;
mod frames;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use itertools::{EitherOrBoth, Itertools as _};
use parking_lot::{Condvar, Mutex, MutexGuard};
use sled::IVec;

use self::files::{Journal, Sizes};
use super::StoreError;
use super::chunks::take;
use super::disk::{Changes, Disk, Key, Pairs};
use super::files::sync_dir;
use super::sync::ExitOnPanic;

/// Size of each journal file, in bytes. A frame that does not fit makes its file larger.
const FILE_BYTES: u64 = 2 << 20;
/// Frames are written early, before the next flush, once they have this size in bytes.
const FRAME_BYTES: usize = 512 << 10;
/// Number of keys in each batch that is transferred to sled.
const BATCH_KEYS: usize = 32;
/// Longest pause between two batches.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(100);

/// Key of the [`Transferred`] record in sled.
const TRANSFERRED: &str = "journal";

/// A [`Disk`] that writes to a journal first, and to the backing disk (sled) later. Reads combine
/// both.
#[derive(Debug)]
pub(super) struct JournaledDisk {
    backing: Arc<dyn Disk>,
    recent: Arc<Recent>,
    journal: Mutex<Journal>,
    /// The thread that transfers sealed files. `None` in tests: [`JournaledDisk::seal`] does the
    /// transfer itself.
    transfer_thread: Mutex<Option<TransferThread>>,
}

/// The changes that may be missing from the backing disk.
#[derive(Debug, Default)]
struct Recent {
    layers: Mutex<Layers>,
    /// Notified when the sealed layer has been transferred.
    transfer_done: Condvar,
    /// Notified when the transfer should continue with its next batch.
    resume: Condvar,
}

#[derive(Debug, Default)]
struct Layers {
    /// Changes in the active file, and in the frame that is being filled.
    active: Layer,
    /// Changes in the sealed file, while they are being transferred.
    sealed: Option<(Arc<Layer>, Transferred)>,
    /// A writer is waiting for the end of the transfer, so the transfer makes no more pauses.
    awaited: bool,
    /// The transfer continues once the active layer has this size, in bytes.
    resume_at_bytes: usize,
}

/// How much of the journal the backing disk contains.
#[derive(Debug, Clone, Copy, Default)]
struct Transferred {
    run: u64,
    /// Number of the last frame of `run` that is in the backing disk.
    last: u64,
}

/// The last change of each key. `None` means that the key was removed.
#[derive(Debug, Default)]
struct Layer {
    entries: BTreeMap<Key, Option<IVec>>,
    values: BTreeMap<String, Option<IVec>>,
    /// Size of all changes, including those that a later change replaced.
    bytes: usize,
}

/// The thread that transfers sealed files to the backing disk. A message on `sealed` wakes it.
#[derive(Debug)]
struct TransferThread {
    sealed: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl JournaledDisk {
    /// Opens the journal in `dir`, and replays the changes that an earlier process left in it. Then
    /// a new run begins. `failed` is called if the backing disk fails later, during a transfer.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails, the journal is damaged, a newer version wrote it, or the transfer
    /// thread cannot be started.
    pub fn open(
        dir: &Path,
        backing: Arc<dyn Disk>,
        failed: impl Fn(sled::Error) + Send + 'static,
    ) -> Result<JournaledDisk, StoreError> {
        let sizes = Sizes { file: FILE_BYTES, frame: FRAME_BYTES };
        let opened = JournaledDisk::begin(dir, backing, sizes)?;

        let (backing, recent) = (opened.backing.clone(), opened.recent.clone());
        let (sealed, wakeups) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("log-transfer".into())
            .spawn(move || {
                let _guard = ExitOnPanic("the thread that transfers the journal to sled");
                let pause = |written| recent.pause(written);
                for () in wakeups {
                    recent.transfer(&*backing, pause).unwrap_or_else(&failed);
                }
            })
            .map_err(StoreError::io(dir, "cannot start the thread that writes to sled"))?;

        let transfer_thread = Mutex::new(Some(TransferThread { sealed, thread }));
        Ok(JournaledDisk { transfer_thread, ..opened })
    }

    /// Does the work of [`JournaledDisk::open`], but starts no thread.
    fn begin(
        dir: &Path,
        backing: Arc<dyn Disk>,
        sizes: Sizes,
    ) -> Result<JournaledDisk, StoreError> {
        let path = dir.join("journal");
        files::create(&path, sizes.file).map_err(StoreError::io(&path, "cannot be opened"))?;
        sync_dir(&path)?;
        sync_dir(dir)?;

        let transferred =
            Transferred::read(&*backing).map_err(StoreError::sled(dir, "cannot be read"))?;
        let found = frames::replay(&path, transferred)?;
        let next = Transferred { run: rand::random(), last: 0 };
        found
            .write_to(&*backing, next, |_| ())
            .map_err(StoreError::sled(dir, "cannot be written"))?;

        // The backing disk now contains everything, so the journal files can be overwritten.
        let journal = Journal::begin(&path, sizes, next.run)
            .map_err(StoreError::io(&path, "cannot be opened"))?;
        let recent = Arc::default();
        let journal = Mutex::new(journal);
        Ok(JournaledDisk { backing, recent, journal, transfer_thread: Mutex::default() })
    }

    /// Seals the active file, and starts its transfer. First waits for the end of the previous
    /// transfer.
    fn seal(&self, journal: &mut Journal) -> sled::Result<()> {
        self.recent.wait();
        journal.seal()?;
        let transferred = Transferred { run: journal.run, last: journal.synced };
        let mut layers = self.recent.layers();
        layers.sealed = Some((Arc::new(std::mem::take(&mut layers.active)), transferred));
        drop(layers);
        match &*self.transfer_thread.lock() {
            // Sending fails only if the thread panicked, which ends the process.
            Some(TransferThread { sealed, .. }) => drop(sealed.send(())),
            None => self.recent.transfer(&*self.backing, |_| ())?,
        }
        Ok(())
    }

    /// Adds changes of `bytes` bytes to the current frame and to the active layer.
    fn add(&self, bytes: usize, add: impl FnOnce(&mut Vec<u8>, &mut Layer)) -> sled::Result<()> {
        let mut journal = self.journal.lock();
        if journal.is_full(bytes) {
            self.seal(&mut journal)?;
        }
        let mut layers = self.recent.layers();
        add(&mut journal.frame, &mut layers.active);
        layers.active.bytes += bytes;
        if layers.active.bytes >= layers.resume_at_bytes {
            layers.resume_at_bytes = usize::MAX;
            self.recent.resume.notify_one();
        }
        drop(layers);
        if journal.frame.len() >= journal.sizes.frame {
            journal.write()?;
        }
        Ok(())
    }
}

impl Recent {
    fn layers(&self) -> MutexGuard<'_, Layers> {
        self.layers.lock()
    }

    /// Waits until no sealed layer is left.
    fn wait(&self) {
        let mut layers = self.layers();
        layers.awaited = true;
        self.resume.notify_one();
        self.transfer_done.wait_while(&mut layers, |layers| layers.sealed.is_some());
        layers.awaited = false;
    }

    /// Pauses the transfer after `written` bytes, until the active layer has half that size. In
    /// this way, the transfer is complete when the active file is half full, and writers are not
    /// delayed by a burst of writes to sled.
    fn pause(&self, written: usize) {
        let mut layers = self.layers();
        layers.resume_at_bytes = written / 2;
        self.resume.wait_while_for(&mut layers, |now| now.is_early(written), MAX_BATCH_DELAY);
        layers.resume_at_bytes = usize::MAX;
    }

    /// Transfers the sealed layer to the backing disk and flushes it. `pause` is called before each
    /// batch, with the number of bytes written so far.
    fn transfer(&self, backing: &dyn Disk, pause: impl Fn(usize)) -> sled::Result<()> {
        let sealed = self.layers().sealed.clone();
        if let Some((layer, transferred)) = sealed {
            layer.write_to(backing, transferred, pause)?;
        }
        self.layers().sealed = None;
        self.transfer_done.notify_all();
        Ok(())
    }
}

impl Layers {
    /// Returns whether the transfer is ahead of its schedule after `written` bytes.
    fn is_early(&self, written: usize) -> bool {
        !self.awaited && self.active.bytes < written / 2
    }

    /// All layers, oldest first.
    fn all(&self) -> impl Iterator<Item = &Layer> {
        self.sealed.iter().map(|(layer, _)| &**layer).chain([&self.active])
    }
}

impl Layer {
    /// Writes all changes and the new [`Transferred`] record to the backing disk, and flushes it.
    fn write_to(
        &self,
        backing: &dyn Disk,
        transferred: Transferred,
        pause: impl Fn(usize),
    ) -> sled::Result<()> {
        let mut bytes = 0;
        let change =
            |(key, value): (&Key, &Option<IVec>)| (*key, value.as_ref().map(|v| v.to_vec()));
        for batch in &self.entries.iter().map(change).chunks(BATCH_KEYS) {
            pause(bytes);
            let changes: Changes = batch.collect();
            bytes += frames::entries_bytes(&changes);
            backing.write(changes)?;
        }
        for (key, value) in &self.values {
            backing.set(key, value.as_ref().map(|value| value.to_vec()))?;
        }

        let numbers = [transferred.run, transferred.last].map(u64::to_be_bytes);
        backing.set(TRANSFERRED, Some(numbers.concat()))?;
        backing.flush()
    }
}

impl Disk for JournaledDisk {
    fn write(&self, changes: Changes) -> sled::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let bytes = frames::entries_bytes(&changes);
        self.add(bytes, |frame, layer| {
            for (key, value) in changes {
                frames::put_entry(frame, &key, value.as_deref());
                layer.entries.insert(key, value.map(IVec::from));
            }
        })
    }

    // The layers are read before the backing disk. A layer that is transferred in between is then
    // found in the backing disk.
    fn range(&self, bounds: (Bound<Key>, Bound<Key>)) -> Pairs<'_> {
        let mut recent = BTreeMap::new();
        for layer in self.recent.layers().all() {
            recent.extend(layer.entries.range(bounds).map(|(key, value)| (*key, value.clone())));
        }
        merged(recent, self.backing.range(bounds))
    }

    fn set(&self, key: &str, value: Option<Vec<u8>>) -> sled::Result<()> {
        self.add(frames::value_bytes(key, value.as_deref()), |frame, layer| {
            frames::put_value(frame, key, value.as_deref());
            layer.values.insert(key.into(), value.map(IVec::from));
        })
    }

    fn get(&self, key: &str) -> sled::Result<Option<IVec>> {
        let recent =
            self.recent.layers().all().filter_map(|layer| layer.values.get(key).cloned()).last();
        match recent {
            Some(value) => Ok(value),
            None => self.backing.get(key),
        }
    }

    fn values(&self) -> Pairs<'_> {
        let mut recent = BTreeMap::new();
        for layer in self.recent.layers().all() {
            recent.extend(layer.values.iter().map(|(key, value)| (key.clone(), value.clone())));
        }
        merged(recent, self.backing.values())
    }

    fn flush(&self) -> sled::Result<()> {
        Ok(self.journal.lock().flush()?)
    }

    fn close(&self) -> sled::Result<()> {
        self.seal(&mut self.journal.lock())?;
        self.recent.wait();
        if let Some(TransferThread { sealed, thread }) = self.transfer_thread.lock().take() {
            drop(sealed);
            let _ = thread.join(); // if it panicked, the process has ended
        }
        Ok(())
    }
}

impl Transferred {
    /// Reads the record from the backing disk. A new disk has none: nothing was transferred yet.
    fn read(backing: &dyn Disk) -> sled::Result<Transferred> {
        let found = backing.get(TRANSFERRED)?.unwrap_or_default();
        let mut rest = &*found;
        let numbers = (take(&mut rest), take(&mut rest));
        Ok(match numbers {
            (Some(run), Some(last)) => {
                Transferred { run: u64::from_be_bytes(run), last: u64::from_be_bytes(last) }
            }
            _ => Transferred::default(),
        })
    }
}

/// Merges both sources in key order. A recent change replaces the value of the backing disk.
fn merged<'a, K>(recent: BTreeMap<K, Option<IVec>>, backing: Pairs<'a>) -> Pairs<'a>
where
    K: AsRef<[u8]> + 'a,
{
    let order = |(key, _): &(K, Option<IVec>), backing: &sled::Result<(IVec, IVec)>| match backing {
        Ok((backing, _)) => key.as_ref().cmp(backing),
        Err(_) => Ordering::Greater,
    };
    type Pair = sled::Result<(IVec, IVec)>;
    let one = |pair: EitherOrBoth<(K, Option<IVec>), Pair>| match pair {
        EitherOrBoth::Right(pair) => Some(pair),
        EitherOrBoth::Left((key, value)) | EitherOrBoth::Both((key, value), _) => {
            value.map(|value| Ok((IVec::from(key.as_ref()), value)))
        }
    };
    Box::new(recent.into_iter().merge_join_by(backing, order).filter_map(one))
}
