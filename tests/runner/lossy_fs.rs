//! An in-memory file system (FUSE) that simulates a power loss: it drops all data that was not
//! synced.
//!
//! The normal path: mount a [`Disk`], run a node on it, kill the node, call [`Disk::cut`], and
//! start the node again. After the cut,
//! - a file has the content of its last `fsync` or `fdatasync`;
//! - a directory has the entries of its own last `fsync`. Most real file systems sync the name of a
//!   file together with the file, but POSIX does not guarantee it.
//!
//! A real disk also writes some pages on its own before the power fails. [`Cut::ForgetsSome`]
//! simulates this: it keeps a random part of the unsynced pages, sizes and directories.
//!
//! The kernel must not cache anything, because the file system stays mounted during the cut. So
//! files use direct I/O, and names and attributes expire at once.
//!
//! The kernel does not pass `sync_file_range` to a file system. So the flush of unmodified sled,
//! which uses that call, makes nothing durable here.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;

const PAGE_BYTES: usize = 4096;
const ROOT: u64 = 1;
/// The time for which the kernel may cache names and attributes.
const NEVER: Duration = Duration::ZERO;

/// The data that a power loss destroys.
pub enum Cut<'a> {
    /// All unsynced data is lost.
    ForgetsAll,
    /// Each unsynced page, file size and directory is lost with a probability of one half.
    ForgetsSome(&'a mut StdRng),
}

/// A mounted file system. Dropping it unmounts it.
pub struct Disk {
    tree: Arc<Mutex<Tree>>,
    sync_gate: Arc<SyncGate>,
    _session: BackgroundSession,
}

/// Blocks syncs while its flag is true (see [`Disk::hang`]).
#[derive(Default)]
struct SyncGate(Mutex<bool>, Condvar);

impl SyncGate {
    fn set_closed(&self, closed: bool) {
        *self.0.lock() = closed;
        self.1.notify_all();
    }

    fn wait(&self) {
        self.1.wait_while(&mut self.0.lock(), |closed| *closed);
    }
}

/// All files and directories, by inode number.
struct Tree {
    inodes: BTreeMap<u64, Inode>,
    /// The number of the next inode.
    next: u64,
    /// The number of syncs so far.
    syncs: u64,
    /// Whether syncs report success without making anything durable (see [`Disk::lie`]).
    lies: bool,
    /// The duration of each sync (see [`Disk::slow`]).
    slow: Duration,
    /// The free space that the file system reports (see [`Disk::set_free_bytes`]).
    free_bytes: Option<u64>,
}

/// A file or a directory: its current state, and the state of its last sync.
enum Inode {
    Dir { names: BTreeMap<OsString, u64>, synced: BTreeMap<OsString, u64> },
    File(File),
}

#[derive(Default)]
struct File {
    data: Vec<u8>,
    synced: Vec<u8>,
    /// The pages that changed since the last sync.
    dirty: BTreeSet<usize>,
}

impl File {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.data.len() < end {
            self.resize(end);
        }
        self.data[offset..end].copy_from_slice(bytes);
        self.dirty.extend(offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES));
    }

    fn resize(&mut self, size: usize) {
        let (low, high) = (self.data.len().min(size), self.data.len().max(size));
        self.data.resize(size, 0);
        self.dirty.extend(low / PAGE_BYTES..high.div_ceil(PAGE_BYTES));
    }

    fn sync(&mut self) {
        self.synced.resize(self.data.len(), 0);
        for page in std::mem::take(&mut self.dirty) {
            copy_page(&self.data, &mut self.synced, page);
        }
    }

    /// Returns the file to its durable state. For [`Cut::ForgetsSome`] some changed pages become
    /// durable first.
    fn cut(&mut self, cut: &mut Cut) {
        if let Cut::ForgetsSome(rng) = cut {
            if rng.random() {
                self.synced.resize(self.data.len(), 0);
            }
            for page in &self.dirty {
                if rng.random() {
                    copy_page(&self.data, &mut self.synced, *page);
                }
            }
        }
        self.dirty.clear();
        self.data.clone_from(&self.synced);
    }
}

/// Copies one page, up to the end of the shorter buffer.
fn copy_page(from: &[u8], to: &mut [u8], page: usize) {
    let start = page * PAGE_BYTES;
    let end = (start + PAGE_BYTES).min(from.len()).min(to.len());
    if start < end {
        to[start..end].copy_from_slice(&from[start..end]);
    }
}

impl Disk {
    /// Mounts an empty file system. Needs root and /dev/fuse.
    pub fn mount(at: &Path) -> io::Result<Disk> {
        std::fs::create_dir_all(at)?;
        let root = Inode::Dir { names: BTreeMap::new(), synced: BTreeMap::new() };
        let tree = Tree {
            inodes: [(ROOT, root)].into(),
            next: ROOT + 1,
            syncs: 0,
            lies: false,
            slow: Duration::ZERO,
            free_bytes: None,
        };
        let tree = Arc::new(Mutex::new(tree));
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("lossy_fs".into())];
        let sync_gate = Arc::<SyncGate>::default();
        let session = fuser::spawn_mount(LossyFs(tree.clone(), sync_gate.clone()), at, &config)?;
        Ok(Disk { tree, sync_gate, _session: session })
    }

    /// Simulates a power loss. The process that uses the file system must have been killed before.
    pub fn cut(&self, mut cut: Cut) {
        self.tree().cut(&mut cut);
    }

    /// The number of `fsync` and `fdatasync` calls so far.
    pub fn syncs(&self) -> u64 {
        self.tree().syncs
    }

    /// From now on syncs report success, but make nothing durable.
    pub fn lie(&self) {
        self.tree().lies = true;
    }

    /// From now on each sync takes this long. Operations on other files continue meanwhile.
    pub fn slow(&self, by: Duration) {
        self.tree().slow = by;
    }

    /// The duration of each sync.
    pub fn sync_delay(&self) -> Duration {
        self.tree().slow
    }

    /// Sets the free space that the file system reports. `None` is plenty. Writes never fail.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.tree().free_bytes = bytes;
    }

    /// From now on no sync ends before [`Disk::resume`], and all other file operations wait for it.
    pub fn hang(&self) {
        self.sync_gate.set_closed(true);
    }

    /// Ends the effect of [`Disk::hang`].
    pub fn resume(&self) {
        self.sync_gate.set_closed(false);
    }

    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.tree.lock()
    }
}

type FsResult<T> = Result<T, Errno>;

impl Tree {
    /// Returns all files and directories to their durable state, and deletes inodes that have no
    /// name any more.
    fn cut(&mut self, cut: &mut Cut) {
        for inode in self.inodes.values_mut() {
            match inode {
                Inode::File(file) => file.cut(cut),
                Inode::Dir { names, synced } => {
                    if let Cut::ForgetsSome(rng) = cut
                        && rng.random()
                    {
                        synced.clone_from(names);
                    }
                    names.clone_from(synced);
                }
            }
        }
        let mut reachable = BTreeSet::new();
        let mut todo = vec![ROOT];
        while let Some(id) = todo.pop() {
            reachable.insert(id);
            if let Some(Inode::Dir { names, .. }) = self.inodes.get(&id) {
                todo.extend(names.values());
            }
        }
        self.inodes.retain(|id, _| reachable.contains(id));
    }

    fn dir(&mut self, id: INodeNo) -> FsResult<&mut BTreeMap<OsString, u64>> {
        match self.inodes.get_mut(&id.0) {
            Some(Inode::Dir { names, .. }) => Ok(names),
            Some(_) => Err(Errno::ENOTDIR),
            None => Err(Errno::ENOENT),
        }
    }

    fn file(&mut self, id: INodeNo) -> FsResult<&mut File> {
        match self.inodes.get_mut(&id.0) {
            Some(Inode::File(file)) => Ok(file),
            Some(_) => Err(Errno::EISDIR),
            None => Err(Errno::ENOENT),
        }
    }

    fn find(&mut self, parent: INodeNo, name: &OsStr) -> FsResult<u64> {
        self.dir(parent)?.get(name).copied().ok_or(Errno::ENOENT)
    }

    fn make(&mut self, parent: INodeNo, name: &OsStr, inode: Inode) -> FsResult<FileAttr> {
        let id = self.next;
        let names = self.dir(parent)?;
        if names.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        names.insert(name.into(), id);
        self.next += 1;
        self.inodes.insert(id, inode);
        self.attr(id)
    }

    fn attr(&self, id: u64) -> FsResult<FileAttr> {
        let (kind, perm, size) = match self.inodes.get(&id).ok_or(Errno::ENOENT)? {
            Inode::Dir { .. } => (FileType::Directory, 0o755, 0),
            Inode::File(file) => (FileType::RegularFile, 0o644, file.data.len() as u64),
        };
        Ok(FileAttr {
            ino: INodeNo(id),
            size,
            blocks: size.div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: PAGE_BYTES as u32,
            flags: 0,
        })
    }

    fn sync(&mut self, id: INodeNo) -> FsResult<()> {
        self.syncs += 1;
        if self.lies {
            return Ok(());
        }
        match self.inodes.get_mut(&id.0).ok_or(Errno::ENOENT)? {
            Inode::File(file) => file.sync(),
            Inode::Dir { names, synced } => synced.clone_from(names),
        }
        Ok(())
    }

    fn remove(&mut self, parent: INodeNo, name: &OsStr, dir: bool) -> FsResult<()> {
        let id = self.find(parent, name)?;
        match self.inodes.get(&id) {
            Some(Inode::Dir { .. }) if !dir => return Err(Errno::EISDIR),
            Some(Inode::File(_)) if dir => return Err(Errno::ENOTDIR),
            Some(Inode::Dir { names, .. }) if !names.is_empty() => return Err(Errno::ENOTEMPTY),
            _ => {}
        }
        // The inode stays: open descriptors still use it, and the durable state of the directory
        // may name it. The next cut deletes it.
        self.dir(parent)?.remove(name);
        Ok(())
    }

    fn rename(&mut self, from: (INodeNo, &OsStr), to: (INodeNo, &OsStr)) -> FsResult<()> {
        let id = self.find(from.0, from.1)?;
        self.dir(to.0)?.insert(to.1.into(), id);
        if from != to {
            self.dir(from.0)?.remove(from.1);
        }
        Ok(())
    }
}

/// The FUSE callbacks. The comment of the module describes the behaviour.
struct LossyFs(Arc<Mutex<Tree>>, Arc<SyncGate>);

impl LossyFs {
    /// One thread serves all requests. So a slow sync waits on a thread of its own, or else the
    /// delays of concurrent syncs would add up.
    fn sync(&self, id: INodeNo, reply: ReplyEmpty) {
        self.1.wait();
        let delay = self.tree().slow;
        if delay.is_zero() {
            return reply_empty(self.tree().sync(id), reply);
        }

        let same = LossyFs(self.0.clone(), self.1.clone());
        std::thread::spawn(move || {
            std::thread::sleep(delay);
            reply_empty(same.tree().sync(id), reply);
        });
    }

    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.0.lock()
    }
}

fn reply_entry(result: FsResult<FileAttr>, reply: ReplyEntry) {
    match result {
        Ok(attr) => reply.entry(&NEVER, &attr, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn reply_empty(result: FsResult<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for LossyFs {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut tree = self.tree();
        let found = tree.find(parent, name);
        reply_entry(found.and_then(|id| tree.attr(id)), reply);
    }

    fn getattr(&self, _: &Request, id: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.tree().attr(id.0) {
            Ok(attr) => reply.attr(&NEVER, &attr),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        id: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let mut tree = self.tree();
        let resized = match changes.size {
            Some(size) => tree.file(id).map(|file| file.resize(size as usize)),
            None => Ok(()),
        };
        match resized.and_then(|()| tree.attr(id.0)) {
            Ok(attr) => reply.attr(&NEVER, &attr),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let dir = Inode::Dir { names: BTreeMap::new(), synced: BTreeMap::new() };
        reply_entry(self.tree().make(parent, name, dir), reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.tree().remove(parent, name, false), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.tree().remove(parent, name, true), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let mut tree = self.tree();
        let taken = tree.find(new_parent, new_name).is_ok();
        reply_empty(
            match (flags.is_empty(), flags == RenameFlags::RENAME_NOREPLACE, taken) {
                (true, _, _) | (_, true, false) => {
                    tree.rename((parent, name), (new_parent, new_name))
                }
                (_, true, true) => Err(Errno::EEXIST),
                _ => Err(Errno::EINVAL),
            },
            reply,
        );
    }

    fn open(
        &self,
        _: &Request,
        id: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let mut tree = self.tree();
        match tree.file(id) {
            Ok(file) => {
                if flags.0 & libc::O_TRUNC != 0 {
                    file.resize(0);
                }
                reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
            }
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.tree().make(parent, name, Inode::File(File::default())) {
            Ok(attr) => reply.created(
                &NEVER,
                &attr,
                Generation(0),
                FileHandle(0),
                FopenFlags::FOPEN_DIRECT_IO,
            ),
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        id: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.tree().file(id) {
            Ok(file) => {
                let start = (offset as usize).min(file.data.len());
                let end = (start + size as usize).min(file.data.len());
                reply.data(&file.data[start..end]);
            }
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        id: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.tree().file(id) {
            Ok(file) => {
                file.write(offset as usize, data);
                reply.written(data.len() as u32);
            }
            Err(error) => reply.error(error),
        }
    }

    /// The kernel calls this when a descriptor is closed. It makes nothing durable.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, id: INodeNo, _: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.sync(id, reply);
    }

    fn fsyncdir(
        &self,
        _: &Request,
        id: INodeNo,
        _: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.sync(id, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        id: INodeNo,
        _fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let mut tree = self.tree();
        let names = match tree.dir(id) {
            Ok(names) => names.clone(),
            Err(error) => return reply.error(error),
        };
        let dots = [(OsString::from("."), id.0), (OsString::from(".."), id.0)];
        let all = dots.into_iter().chain(names);
        for (place, (name, id)) in all.enumerate().skip(offset as usize) {
            let Ok(attr) = tree.attr(id) else { continue };
            if reply.add(INodeNo(id), place as u64 + 1, attr.kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = 1 << 20;
        let free = self.tree().free_bytes.map_or(blocks, |bytes| bytes / PAGE_BYTES as u64);
        reply.statfs(
            blocks,
            free,
            free,
            1 << 20,
            1 << 20,
            PAGE_BYTES as u32,
            255,
            PAGE_BYTES as u32,
        );
    }
}
