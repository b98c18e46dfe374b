//! Snapshot files. Each contains the whole table as of one log entry; the newest two are kept.
//!
//! ```text
//! file    magic "PWSNAP", version u16, blocks
//! block   kind u8, length u32, CRC-32 of kind and data, data          (numbers big-endian)
//! kinds   1 head (SnapshotHead)   2 records of the table   3 end: number of blocks before it
//!         4 records of the history, and then the time of the file; only in backups
//! ```
//!
//! A snapshot is written to a temporary file, synced, renamed, and then the directory is synced. So
//! a file with a final name is always complete. The name contains the last log entry, so names sort
//! like snapshots. Files are read and written as streams, with at most some tens of blocks in
//! memory.
//!
//! - Opening the store checks every block of every file. A damaged file is renamed to `*.damaged`
//!   with an error in the log, and the next older one is used.
//! - The newest two snapshots are kept, and the log reaches back to the older one ([`Coverage`]).
//! - A snapshot from a peer replaces all existing ones.
//! - A directory of 0.10.0 or earlier can have a copy of the newest one in place of the older one.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::num::NonZero;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use portwarden_table::{Millis, State};
use rustix::fs::{Advice, fadvise};
use tempfile::{NamedTempFile, TempPath};

use super::StoreError;
use super::codec::{self, SnapshotHead, StateDecoder};
use super::files::{DirLock, sync_dir};
use super::purge_limit::Coverage;

const MAGIC: &[u8; 6] = b"PWSNAP";
const VERSION: u16 = 1;
const HEAD: u8 = 1;
const RECORDS: u8 = 2;
const END: u8 = 3;
const HISTORY: u8 = 4;
/// The start of the block with the time of a backup, which follows as a little-endian `u64`.
///
/// Version 0.10.0 refuses a new kind of block, and must read these backups after a downgrade. So
/// the block is also a valid `HistoryBatch`: it covers only revision 1, at which no allocation can
/// have ended, and has the time in field 15, which that version skips.
const TIME_PREFIX: &[u8] = b"\x08\x01\x10\x01\x79";
/// Records are collected until a block has at least this size.
const BLOCK_BYTES: usize = 64 << 10;
/// Largest size of a block. The largest possible record has 17 MiB: a worker of which every port is
/// quarantined, each with the longest reason.
const BLOCK_MAX_BYTES: u32 = 32 << 20;
/// Number of snapshots that are kept.
const KEEP: usize = 2;
const SUFFIX: &str = "snap";

/// A complete snapshot, open for reading. It remains readable after its file was deleted. Clones
/// share the open file.
#[derive(Debug, Clone)]
pub struct SnapshotFile(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    head: SnapshotHead,
    file: File,
    length_bytes: u64,
    history_bytes: u64,
    written_at: Option<Millis>,
    path: PathBuf,
    /// Set for a received snapshot that is not installed yet. Dropping it deletes the file.
    temp: Mutex<Option<TempPath>>,
    /// The table that `verify` loaded. The next `load` takes it.
    verified: Mutex<Option<State>>,
}

impl SnapshotFile {
    pub fn head(&self) -> &SnapshotHead {
        &self.0.head
    }

    pub fn length_bytes(&self) -> u64 {
        self.0.length_bytes
    }

    /// The size of the history in a backup. It is 0 if the backup has none.
    pub fn history_bytes(&self) -> u64 {
        self.0.history_bytes
    }

    /// The Unix time at which a backup was taken. Snapshots have none, and neither have the backups
    /// of 0.10.0 and earlier.
    pub fn written_at(&self) -> Option<Millis> {
        self.0.written_at
    }

    /// Calls `each` with each block of the history.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::check`]. The first error of `each` ends the reading, and is
    /// returned as [`StoreError::Io`].
    pub fn read_history(
        &self,
        mut each: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        self.blocks(|kind, data| match kind {
            HISTORY if decode_time(data).is_none() => {
                each(data).map_err(StoreError::io(&self.0.path, "cannot restore its history"))
            }
            _ => Ok(()),
        })
    }

    /// The path of the file, for messages. A later snapshot may have replaced the file.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Reads at `offset` into the buffer and returns the number of bytes read, which is 0 at the
    /// end of the file.
    ///
    /// # Errors
    ///
    /// The error of the operating system if the file cannot be read.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.file.read_at(buffer, offset)
    }

    /// Loads the table. Checks all checksums and all invariants of the table.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if the file cannot be read.
    /// - [`StoreError::Damaged`] if a block is damaged, or the table violates an invariant.
    /// - [`StoreError::Version`] or [`StoreError::VersionTooOld`] for another format version.
    /// - [`StoreError::FeatureLevel`] or [`StoreError::FeatureLevelTooOld`] if this build does not
    ///   support the feature level of the table.
    pub fn load(&self) -> Result<State, StoreError> {
        if let Some(state) = self.0.verified.lock().take() {
            return Ok(state);
        }
        self.decode(StateDecoder::default())
    }

    /// Like [`SnapshotFile::load`], but only for a restore: see [`StateDecoder::for_restore`].
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::load`].
    pub fn load_for_restore(&self) -> Result<State, StoreError> {
        self.decode(StateDecoder::for_restore())
    }

    fn decode(&self, mut decoder: StateDecoder) -> Result<State, StoreError> {
        self.blocks(|kind, data| match kind {
            RECORDS => decoder.block(data).map_err(StoreError::codec(&self.0.path)),
            _ => Ok(()),
        })?;
        decoder.finish().map_err(StoreError::codec(&self.0.path))
    }

    /// Returns the feature level of the table, even if this build does not support it.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::check`], and [`StoreError::Damaged`] if the table has no
    /// header.
    pub fn feature_level(&self) -> Result<u32, StoreError> {
        let path = &self.0.path;
        let mut level = None;
        self.blocks(|kind, data| {
            if kind == RECORDS && level.is_none() {
                level = Some(codec::decode_feature_level(data).map_err(StoreError::codec(path))?);
            }
            Ok(())
        })?;
        level.ok_or_else(|| StoreError::damaged(path, "its table is missing"))
    }

    /// Loads and checks the table like [`SnapshotFile::load`], and keeps it for the next call of
    /// `load`.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotFile::load`].
    pub fn verify(&self) -> Result<(), StoreError> {
        let state = self.load()?;
        *self.0.verified.lock() = Some(state);
        Ok(())
    }

    /// Checks the checksums of all blocks, but does not decode the table.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if the file cannot be read.
    /// - [`StoreError::Damaged`] if it is truncated or malformed, or a checksum is wrong.
    /// - [`StoreError::Version`] if it has another format version.
    pub fn check(&self) -> Result<(), StoreError> {
        self.blocks(|_, _| Ok(()))
    }

    /// Calls `each` with the kind and the data of each block.
    fn blocks(
        &self,
        each: impl FnMut(u8, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        read_blocks(&self.0.path, &self.0.file, each)
    }

    /// Opens a single snapshot file, such as a backup, for reading.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if the file cannot be opened or read.
    /// - [`StoreError::Damaged`] if it is truncated or malformed, or a checksum is wrong.
    /// - [`StoreError::Version`] or [`StoreError::VersionTooOld`] if it has another format version.
    pub fn read(path: &Path) -> Result<SnapshotFile, StoreError> {
        SnapshotFile::open(path, None)
    }

    /// Opens a file and checks all its blocks. `temp` deletes the file on drop.
    fn open(path: &Path, temp: Option<TempPath>) -> Result<SnapshotFile, StoreError> {
        let file = File::open(path).map_err(StoreError::io(path, "cannot be opened"))?;
        let length_bytes = file.metadata().map_err(StoreError::io(path, "cannot be read"))?.len();

        let (mut head, mut history_bytes, mut written_at) = (None, 0, None);
        read_blocks(path, &file, |kind, data| {
            match kind {
                HEAD => head = Some(codec::decode_head(data).map_err(StoreError::codec(path))?),
                HISTORY => match decode_time(data) {
                    Some(time) => written_at = Some(time),
                    None => history_bytes += data.len() as u64,
                },
                _ => {}
            }
            Ok(())
        })?;
        let head = head.ok_or_else(|| StoreError::damaged(path, "its head is missing"))?;

        let path = path.to_path_buf();
        let temp = Mutex::new(temp);
        let verified = Mutex::default();
        Ok(SnapshotFile(Arc::new(Inner {
            head,
            file,
            length_bytes,
            history_bytes,
            written_at,
            path,
            temp,
            verified,
        })))
    }
}

fn decode_time(block: &[u8]) -> Option<Millis> {
    let bytes = block.strip_prefix(TIME_PREFIX)?.try_into().ok()?;
    Some(Millis(u64::from_le_bytes(bytes)))
}

/// Returns whether a file begins like a snapshot or a backup, of any version.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn is_snapshot(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
    Ok(start == MAGIC)
}

/// Reads a file from its start. It does not use the cursor of the file, because other readers share
/// it.
struct FromStart<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for FromStart<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// Checks the whole file, and calls `each` for the head and for each block of records. The end
/// block is checked here. Data after the end block is an error.
fn read_blocks(
    path: &Path,
    file: &File,
    mut each: impl FnMut(u8, &[u8]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let fail = |what: &str| Err(StoreError::damaged(path, what));
    let mut from = BufReader::with_capacity(BLOCK_BYTES, FromStart { file, offset: 0 });
    let mut read = |buffer: &mut [u8]| match from.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(StoreError::damaged(path, "it ends too early"))
        }
        result => result.map_err(StoreError::io(path, "cannot be read")),
    };

    let mut start = [0; 8];
    read(&mut start)?;
    if start[..6] != *MAGIC {
        return fail("it is not a snapshot");
    }
    let version = u16::from_be_bytes([start[6], start[7]]);
    if version != VERSION {
        return Err(StoreError::version(path, "the snapshot", version, VERSION));
    }

    let mut data = Vec::new();
    let mut count: u64 = 0;
    loop {
        let mut head = [0; 9];
        read(&mut head)?;
        let kind = head[0];
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
        let sum = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        if length > BLOCK_MAX_BYTES {
            return fail(&format!("block {count} exceeds the limit of {BLOCK_MAX_BYTES} bytes"));
        }

        data.resize(length as usize, 0);
        read(&mut data)?;
        if checksum(kind, &data) != sum {
            return fail(&format!("block {count} has a wrong checksum"));
        }

        match kind {
            HEAD if count == 0 => each(kind, &data)?,
            RECORDS | HISTORY if count > 0 => each(kind, &data)?,
            END if data == count.to_be_bytes() => break,
            _ => return fail(&format!("block {count} is out of place")),
        }
        count += 1;
    }

    match from.read(&mut [0]) {
        Ok(0) => Ok(()),
        Ok(_) => fail("something follows its end"),
        Err(error) => Err(StoreError::io(path, "cannot be read")(error)),
    }
}

fn checksum(kind: u8, data: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&[kind]);
    crc.update(data);
    crc.finalize()
}

fn write_block(out: &mut impl Write, kind: u8, data: &[u8]) -> io::Result<()> {
    let length = u32::try_from(data.len()).ok().filter(|length| *length <= BLOCK_MAX_BYTES);
    let length = length.ok_or_else(|| {
        let bytes = data.len();
        io::Error::other(format!("a block has {bytes} bytes; the limit is {BLOCK_MAX_BYTES}"))
    })?;
    out.write_all(&[kind])?;
    out.write_all(&length.to_be_bytes())?;
    out.write_all(&checksum(kind, data).to_be_bytes())?;
    out.write_all(data)
}

/// Writes a file, and lets the kernel write the data to the disk while more is produced. The sync
/// at the end then has little left to do.
struct EarlyWriteback<'a> {
    file: &'a File,
    /// Bytes written so far.
    length_bytes: u64,
    submitted_bytes: u64,
}

impl Write for EarlyWriteback<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        const PORTION_BYTES: u64 = 8 << 20;
        let written = self.file.write(data)?;
        self.length_bytes += written as u64;
        let due = NonZero::new(self.length_bytes - self.submitted_bytes);
        if let Some(due) = due.filter(|due| due.get() >= PORTION_BYTES) {
            // For data that is not on the disk yet, this call starts the writeback and returns
            // immediately. It is only a hint: if the kernel ignores it, the final sync writes
            // everything.
            let _ = fadvise(self.file, self.submitted_bytes, Some(due), Advice::DontNeed);
            self.submitted_bytes = self.length_bytes;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a complete snapshot to `out`.
///
/// # Errors
///
/// Fails if `out` fails, or a block exceeds the size limit. The output is then incomplete.
pub fn write_snapshot(out: &mut impl Write, head: &SnapshotHead, state: &State) -> io::Result<()> {
    write_snapshot_with(out, head, state, std::iter::empty())
}

/// Like [`write_snapshot`], with blocks of the history and the Unix time after the table.
///
/// # Errors
///
/// The errors of [`write_snapshot`], and the first error of `history`.
pub fn write_backup(
    out: &mut impl Write,
    head: &SnapshotHead,
    state: &State,
    history: impl Iterator<Item = io::Result<Vec<u8>>>,
    now: Millis,
) -> io::Result<()> {
    let time = [TIME_PREFIX, &now.0.to_le_bytes()].concat();
    write_snapshot_with(out, head, state, history.chain([Ok(time)]))
}

fn write_snapshot_with(
    out: &mut impl Write,
    head: &SnapshotHead,
    state: &State,
    history: impl Iterator<Item = io::Result<Vec<u8>>>,
) -> io::Result<()> {
    out.write_all(MAGIC)?;
    out.write_all(&VERSION.to_be_bytes())?;
    write_block(out, HEAD, &codec::encode_head(head))?;
    let mut count: u64 = 1;
    codec::encode_state(state, BLOCK_BYTES, |block| {
        count += 1;
        write_block(out, RECORDS, block)
    })?;
    for block in history {
        count += 1;
        write_block(out, HISTORY, &block?)?;
    }
    write_block(out, END, &count.to_be_bytes())
}

/// The snapshots of one node. Clones share the same store.
#[derive(Debug, Clone)]
pub struct SnapshotStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    coverage: Arc<Coverage>,
    /// The good snapshots, newest first.
    files: Mutex<Vec<SnapshotFile>>,
    _lock: Arc<DirLock>,
}

impl SnapshotStore {
    /// Opens a directory of snapshots that is used without a log.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if a file operation fails, and [`StoreError::Version`] or
    /// [`StoreError::VersionTooOld`] if a snapshot has another format version. A damaged snapshot
    /// is not an error: it is renamed and skipped.
    pub fn open(dir: &Path) -> Result<SnapshotStore, StoreError> {
        fs::create_dir_all(dir).map_err(StoreError::io(dir, "cannot be created"))?;
        let lock = File::open(dir).map_err(StoreError::io(dir, "cannot be opened"))?;
        let coverage = Arc::new(Coverage::new(dir.to_path_buf()));
        SnapshotStore::open_in(dir, coverage, Arc::new(DirLock::new(lock)))
    }

    /// Opens the snapshots of a data directory. Fails if entries are missing between the newest
    /// good snapshot and the log.
    pub(super) fn open_in(
        dir: &Path,
        coverage: Arc<Coverage>,
        lock: Arc<DirLock>,
    ) -> Result<SnapshotStore, StoreError> {
        fs::create_dir_all(dir).map_err(StoreError::io(dir, "cannot be created"))?;
        sync_dir(dir.parent().unwrap_or(dir))?;

        let mut paths = Vec::new();
        let list = fs::read_dir(dir).map_err(StoreError::io(dir, "cannot be read"))?;
        for item in list {
            let path = item.map_err(StoreError::io(dir, "cannot be read"))?.path();
            match path.extension().and_then(|e| e.to_str()) {
                Some(SUFFIX) => paths.push(path),
                // Left by a process that ended while it was writing a snapshot.
                Some("tmp") => {
                    fs::remove_file(&path).map_err(StoreError::io(&path, "cannot be removed"))?;
                }
                _ => {}
            }
        }

        paths.sort();
        let mut files = Vec::new();
        for path in paths.iter().rev() {
            match SnapshotFile::open(path, None) {
                Ok(file) => files.push(file),
                Err(error @ StoreError::Damaged { .. }) => rename_damaged(path, &error)?,
                Err(error) => return Err(error),
            }
        }

        let shared = Shared { dir: dir.to_path_buf(), coverage, files: files.into(), _lock: lock };
        let store = SnapshotStore { shared: Arc::new(shared) };
        store.update_coverage(&store.files(), false)?;
        Ok(store)
    }

    /// Returns the newest good snapshot.
    pub fn newest(&self) -> Option<SnapshotFile> {
        self.files().first().cloned()
    }

    /// Returns all good snapshots, newest first.
    pub fn all(&self) -> Vec<SnapshotFile> {
        self.files().clone()
    }

    /// Removes a snapshot from use. This is for files whose blocks are intact, but whose table
    /// violates an invariant.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the file cannot be renamed, and [`StoreError::Gap`] if entries are
    /// missing between the newest remaining snapshot and the log.
    pub fn set_aside(&self, file: &SnapshotFile, why: &StoreError) -> Result<(), StoreError> {
        let mut files = self.files();
        files.retain(|kept| kept.0.path != file.0.path);
        rename_damaged(&file.0.path, why)?;
        self.update_coverage(&files, false)
    }

    /// Writes a new snapshot, and deletes all but the newest two.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if the file cannot be written, or an old one cannot be deleted.
    /// - [`StoreError::Gap`] if entries are missing between the newest snapshot and the log.
    /// - The errors of [`SnapshotFile::read`], because the new file is read back.
    pub fn write(&self, head: &SnapshotHead, state: &State) -> Result<SnapshotFile, StoreError> {
        let temp = self.temp()?;
        let fill = || {
            let out = EarlyWriteback { file: temp.as_file(), length_bytes: 0, submitted_bytes: 0 };
            let mut out = BufWriter::with_capacity(4 * BLOCK_BYTES, out);
            write_snapshot(&mut out, head, state)?;
            out.into_inner().map_err(|e| e.into_error())?.file.sync_all()
        };
        fill().map_err(StoreError::io(temp.path(), "cannot be written"))?;

        let file = self.persist(temp.into_temp_path(), &self.shared.dir.join(name(head)))?;
        self.add(&mut self.files(), file.clone())?;
        Ok(file)
    }

    /// Adds a stored snapshot, and deletes all but the newest two.
    fn add(&self, files: &mut Vec<SnapshotFile>, file: SnapshotFile) -> Result<(), StoreError> {
        files.retain(|kept| kept.0.path != file.0.path);
        files.push(file);
        files.sort_by(|a, b| b.0.path.cmp(&a.0.path));
        let gone = files.split_off(files.len().min(KEEP));
        self.update_coverage(files, false)?;
        remove(&gone)
    }

    /// Starts to receive a snapshot from a peer.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the temporary file cannot be created.
    pub fn receive(&self) -> Result<Incoming, StoreError> {
        Ok(Incoming { temp: self.temp()?, crc: crc32fast::Hasher::new(), length_bytes: 0 })
    }

    /// Makes a received snapshot the only one of this store. If its file is in another directory,
    /// it is copied.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if the file cannot be stored, or an old one cannot be deleted.
    /// - [`StoreError::Gap`] if entries are missing between this snapshot and the log.
    /// - The errors of [`SnapshotFile::read`], because the stored file is read back.
    pub fn install(&self, received: &SnapshotFile) -> Result<SnapshotFile, StoreError> {
        let dir = &self.shared.dir;
        let path = dir.join(name(received.head()));
        let temp = received.0.temp.lock().take();
        let temp = match temp {
            Some(temp) if temp.parent() == Some(dir) => temp,
            _ => self.copy_to_temp(received)?,
        };
        let file = self.persist(temp, &path)?;

        let mut files = self.files();
        let gone: Vec<_> = files.drain(..).filter(|kept| kept.0.path != path).collect();
        files.push(file.clone());
        self.update_coverage(&files, true)?;
        remove(&gone)?;
        Ok(file)
    }

    fn files(&self) -> MutexGuard<'_, Vec<SnapshotFile>> {
        self.shared.files.lock()
    }

    /// Reports the ends of the snapshots to the [`Coverage`], which checks them against the log.
    fn update_coverage(&self, files: &[SnapshotFile], installed: bool) -> Result<(), StoreError> {
        let ends = files.iter().map(|file| file.head().last).collect();
        self.shared.coverage.snapshots(ends, installed)
    }

    /// Copies a snapshot into a temporary file, and syncs that.
    fn copy_to_temp(&self, source: &SnapshotFile) -> Result<TempPath, StoreError> {
        let copy = self.temp()?;
        let mut from = FromStart { file: &source.0.file, offset: 0 };
        io::copy(&mut from, &mut copy.as_file())
            .and_then(|_| copy.as_file().sync_all())
            .map_err(StoreError::io(copy.path(), "cannot be written"))?;
        Ok(copy.into_temp_path())
    }

    /// Renames a synced temporary file to `path`, makes that durable, and reads the file back.
    fn persist(&self, temp: TempPath, path: &Path) -> Result<SnapshotFile, StoreError> {
        temp.persist(path).map_err(|e| StoreError::io(path, "cannot be created")(e.error))?;
        sync_dir(&self.shared.dir)?;
        SnapshotFile::open(path, None)
    }

    /// Creates a temporary file in the directory of the snapshots.
    fn temp(&self) -> Result<NamedTempFile, StoreError> {
        let dir = &self.shared.dir;
        let made = tempfile::Builder::new().prefix("part-").suffix(".tmp").tempfile_in(dir);
        made.map_err(StoreError::io(dir, "cannot create a temporary file"))
    }
}

/// A snapshot that is being received from a peer. Dropping it deletes the file.
#[derive(Debug)]
pub struct Incoming {
    temp: NamedTempFile,
    crc: crc32fast::Hasher,
    length_bytes: u64,
}

impl Incoming {
    /// Appends received data.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the temporary file cannot be written.
    pub fn write(&mut self, data: &[u8]) -> Result<(), StoreError> {
        self.crc.update(data);
        self.length_bytes += data.len() as u64;
        let path = self.temp.path().to_path_buf();
        self.temp.write_all(data).map_err(StoreError::io(&path, "cannot be written"))
    }

    /// Completes the transfer. Checks the length, the checksum of the whole file, and all blocks.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Misuse`] if the received data does not match `length_bytes` or `crc32`.
    /// - [`StoreError::Io`] if the file cannot be synced.
    /// - The errors of [`SnapshotFile::read`].
    pub fn finish(self, length_bytes: u64, crc32: u32) -> Result<SnapshotFile, StoreError> {
        let path = self.temp.path().to_path_buf();
        if self.length_bytes != length_bytes || self.crc.finalize() != crc32 {
            let what = format!(
                "received {} bytes of {length_bytes}, or the data has a wrong checksum",
                self.length_bytes
            );
            return Err(StoreError::Misuse { path, what });
        }
        self.temp.as_file().sync_all().map_err(StoreError::io(&path, "cannot be synced"))?;
        SnapshotFile::open(&path, Some(self.temp.into_temp_path()))
    }
}

/// Opens the snapshots in a directory that are not damaged. Unlike [`SnapshotStore::open`], this
/// changes no file.
pub(super) fn read_intact(dir: &Path) -> Result<Vec<SnapshotFile>, StoreError> {
    let list = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        list => list.map_err(StoreError::io(dir, "cannot be read"))?,
    };

    let mut files = Vec::new();
    for item in list {
        let path = item.map_err(StoreError::io(dir, "cannot be read"))?.path();
        if path.extension().is_none_or(|extension| extension != SUFFIX) {
            continue;
        }
        match SnapshotFile::read(&path) {
            Ok(file) => files.push(file),
            Err(StoreError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(files)
}

/// Returns the file name of a snapshot. Names sort in the order of the snapshots. The first number
/// is the index after the last entry, so that an empty snapshot has a name too.
fn name(head: &SnapshotHead) -> String {
    let (next, term, node) = head.last.map_or((0, 0, 0), |at| (at.index + 1, at.term, at.node));
    format!("{next:020}-{term:020}-{node:020}.{SUFFIX}")
}

/// Renames a damaged snapshot to `*.damaged`.
fn rename_damaged(path: &Path, why: &StoreError) -> Result<(), StoreError> {
    tracing::error!(
        path = %path.display(),
        error = %why,
        "renamed a damaged snapshot to *.damaged"
    );
    let renamed = path.with_extension("damaged");
    fs::rename(path, &renamed).map_err(StoreError::io(path, "cannot be renamed"))?;
    match path.parent() {
        Some(dir) => sync_dir(dir),
        None => Ok(()),
    }
}

fn remove(files: &[SnapshotFile]) -> Result<(), StoreError> {
    for file in files {
        let path = &file.0.path;
        match fs::remove_file(path) {
            // The file was deleted already.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => removed.map_err(StoreError::io(path, "cannot be removed"))?,
        }
    }
    Ok(())
}
