//! The data directory: its identity, and the lock that keeps other processes out.
//!
//! The identity file is text, so an operator can read it:
//!
//! ```text
//! portwarden data directory, format 8
//! node 1
//! incarnation 0b9bd6a5-6f3c-4f0e-9a56-5b6b7a1f8d0e
//! cluster 5be0a9a1-1f0e-4b43-8f27-8c5d5dbe2f6b
//! crc32 2b6f24a5
//! ```
//!
//! - The *incarnation* is a random id, chosen when the directory is created. Peers use it to detect
//!   a node that lost its disk and started again under the same id.
//! - The *cluster* line is missing until the node has bootstrapped or joined a cluster. It never
//!   changes afterwards.
//! - The node id is 0 while a node that was started with `--expect` does not have one.
//! - The checksum covers the lines before it.
//!
//! In addition, each opening of the directory gets a random *session* id, which is not stored.
//! Peers use it to detect two processes that run on copies of the same directory.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::files::{DirLock, IDENTITY, LOCK, STAGING, open_or_create, replace_file, sync_dir};
use super::progress::{Progress, SUSPICION};
use super::proposal::{self, Proposal};
use super::purge_limit::Coverage;
use super::succession::{self, REPLACED_IDENTITY};
#[cfg(any(test, feature = "testing"))]
use super::testing::SimulatedDisk;
use super::{
    LogStore, Reserve, SnapshotStore, StoreError, oldest_level, open_regular_file, secure_dir,
};

const FORMAT: u32 = super::codec::VERSION as u32;
const CHECKSUM: &str = "crc32 ";
const FIRST_LINE: &str = "portwarden data directory, format ";

/// An open data directory. The log and the snapshots obtained from it also hold its lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Mutex<IdentityFile>,
    proposal: Mutex<Option<Proposal>>,
    incarnation: String,
    session: String,
    node_id: u64,
    coverage: Arc<Coverage>,
    lock: Arc<DirLock>,
    /// The simulated disk that replaces the files of the log, if any.
    #[cfg(any(test, feature = "testing"))]
    disk: Option<SimulatedDisk>,
    opened: Mutex<Opened>,
}

/// The log and the snapshots are opened once. Later calls return clones.
#[derive(Debug, Default)]
struct Opened {
    log: Option<LogStore>,
    snapshots: Option<SnapshotStore>,
}

/// The content of the identity file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct IdentityFile {
    node_id: u64,
    incarnation: String,
    cluster_id: Option<String>,
}

impl DataDir {
    /// Returns whether the directory belongs to a node that has bootstrapped or joined a cluster.
    /// An unreadable directory counts as no; opening it reports the error.
    pub fn has_cluster(path: &Path) -> bool {
        DataDir::cluster_of(path).is_some()
    }

    /// Like [`DataDir::has_cluster`], and returns the id of that cluster.
    pub fn cluster_of(path: &Path) -> Option<String> {
        let file = path.join(IDENTITY);
        let text = open_regular_file(&file).and_then(io::read_to_string).ok()?;
        IdentityFile::parse(&file, &text).ok()?.cluster_id
    }

    /// Checks that this build may use the directory. If not, it changes no file.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Replaced`] if it has the data of a replaced cluster.
    /// - [`StoreError::Version`] or [`StoreError::VersionTooOld`] if it has another format version.
    /// - [`StoreError::RetiredData`] if it has log entries or snapshots of a retired feature level.
    /// - [`StoreError::Io`] if their level cannot be determined.
    ///
    /// Opening the directory reports all other errors.
    pub fn check_format(path: &Path) -> Result<(), StoreError> {
        match DataDir::check_format_strictly(path) {
            Err(StoreError::Locked { .. } | StoreError::Exposed { .. }) => Ok(()),
            checked => checked,
        }
    }

    /// Like [`DataDir::check_format`], but also fails if the directory cannot be inspected now.
    fn check_format_strictly(path: &Path) -> Result<(), StoreError> {
        if path.join(REPLACED_IDENTITY).exists() {
            return Err(StoreError::Replaced { path: path.into() });
        }
        match DataDir::owner(path) {
            Err(error @ (StoreError::Version { .. } | StoreError::VersionTooOld { .. })) => {
                Err(error)
            }
            Err(_) => Ok(()),
            Ok(_) => oldest_level::check(path),
        }
    }

    /// Opens and locks a directory, or creates it if it does not exist. It also completes a
    /// recovery in place.
    ///
    /// `node_id` is 0 if the caller does not know the id. The directory then keeps the id that it
    /// has, and a new directory has none. The next call with an id sets it permanently.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Locked`] if another process uses the directory.
    /// - [`StoreError::WrongNode`] if it belongs to another node.
    /// - [`StoreError::Damaged`] if its identity file or its proposal is damaged, or if it contains
    ///   a log, snapshots or a proposal but no identity file.
    /// - [`StoreError::Misuse`] if a restore into it was interrupted.
    /// - [`StoreError::Io`] if a file operation fails.
    /// - The errors of [`DataDir::check_format`] and of [`secure_dir`].
    pub fn open(path: &Path, node_id: u64) -> Result<DataDir, StoreError> {
        DataDir::open_under(path, node_id, take_lock)
    }

    /// Opens a directory, using `lock` to lock it.
    fn open_under(
        path: &Path,
        node_id: u64,
        lock: fn(&Path) -> Result<File, StoreError>,
    ) -> Result<DataDir, StoreError> {
        // Taking the lock already writes to the directory.
        DataDir::check_format_strictly(path)?;

        secure_dir(path)?;
        sync_parent(path)?;
        let lock = Arc::new(DirLock::new(lock(&path.join(LOCK))?));

        let mut identity = read_or_create_identity(path, node_id)?;
        if let Some(cluster_id) = &identity.cluster_id
            && succession::complete(path, cluster_id)?
        {
            identity = read_or_create_identity(path, node_id)?;
        }

        if identity.node_id == 0 && node_id != 0 {
            identity.node_id = node_id;
            identity.write(path)?;
        }
        if node_id != 0 && identity.node_id != node_id {
            let path = path.to_path_buf();
            let held = identity.node_id;
            return Err(StoreError::WrongNode { path, held, given: node_id });
        }

        Ok(DataDir {
            path: path.to_path_buf(),
            proposal: Mutex::new(Proposal::read(path)?),
            incarnation: identity.incarnation.clone(),
            session: uuid::Uuid::new_v4().to_string(),
            node_id: identity.node_id,
            identity: Mutex::new(identity),
            coverage: Arc::new(Coverage::new(path.to_path_buf())),
            lock,
            #[cfg(any(test, feature = "testing"))]
            disk: None,
            opened: Mutex::default(),
        })
    }

    /// Opens a directory like [`DataDir::open`], but for a simulation. The log is stored on `disk`.
    /// The directory is not locked, because leftovers of a killed simulated process would keep the
    /// lock.
    ///
    /// # Errors
    ///
    /// The errors of [`DataDir::open`], except [`StoreError::Locked`].
    #[cfg(any(test, feature = "testing"))]
    pub fn simulated(
        path: &Path,
        node_id: u64,
        disk: SimulatedDisk,
    ) -> Result<DataDir, StoreError> {
        let unlocked =
            |path: &Path| File::create(path).map_err(StoreError::io(path, "cannot be created"));
        Ok(DataDir { disk: Some(disk), ..DataDir::open_under(path, node_id, unlocked)? })
    }

    /// Returns the id of the node that the directory belongs to.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if the identity file is missing or cannot be read.
    /// - [`StoreError::Damaged`] if it is malformed.
    /// - [`StoreError::Version`] or [`StoreError::VersionTooOld`] if it has another format version.
    pub fn owner(path: &Path) -> Result<u64, StoreError> {
        let file = path.join(IDENTITY);
        let text = open_regular_file(&file).and_then(io::read_to_string);
        let text = text.map_err(StoreError::io(&file, "cannot be read"))?;
        Ok(IdentityFile::parse(&file, &text)?.node_id)
    }

    /// Returns the Unix user who owns the files of the node. The directory itself can have another
    /// owner: a volume of Kubernetes belongs to root.
    ///
    /// # Errors
    ///
    /// Fails if the identity file is missing or inaccessible.
    pub fn unix_user(path: &Path) -> io::Result<u32> {
        Ok(path.join(IDENTITY).symlink_metadata()?.uid())
    }

    /// Returns the process that has the directory open, if it runs on this host and this process
    /// may look at it.
    ///
    /// After a crash the lock file still has the id of the process, which the system may have given
    /// to another one. So the process counts only if it has the lock file open.
    pub fn holder(path: &Path) -> Option<u32> {
        let file = open_regular_file(&path.join(LOCK)).ok()?;
        let id = |file: fs::Metadata| (file.dev(), file.ino());
        let locked = id(file.metadata().ok()?);
        // This closes the file. The stored id can be that of this process, as in a container.
        let pid = io::read_to_string(file).ok()?.trim().parse::<u32>().ok()?;

        let mut open = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let has_it =
            open.any(|open| fs::metadata(open.path()).is_ok_and(|open| id(open) == locked));
        has_it.then_some(pid)
    }

    /// Closes the directory, and returns once nothing in this process uses it any more, including
    /// all clones of the log and of the snapshots. The tasks of Raft end some time after its
    /// `shutdown`. Callers that want to open the directory again should wait here, with a timeout.
    pub async fn close(self) {
        let mut released = self.lock.released.subscribe();
        drop(self);
        while released.changed().await.is_ok() {}
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The id of the node, or 0 if it has none yet.
    pub fn node_id(&self) -> u64 {
        self.node_id
    }

    /// Random id, chosen when the directory was created.
    pub fn incarnation(&self) -> &str {
        &self.incarnation
    }

    /// Random id, chosen each time the directory is opened.
    pub fn session(&self) -> &str {
        &self.session
    }

    pub fn cluster_id(&self) -> Option<String> {
        self.identity.lock().cluster_id.clone()
    }

    /// Stores the id of the cluster, and returns once it is durable. Setting the same id again
    /// succeeds.
    ///
    /// # Errors
    ///
    /// - [`StoreError::WrongCluster`] if the directory already has another id.
    /// - [`StoreError::Misuse`] if `id` is empty or contains white space.
    /// - [`StoreError::Io`] if the identity file cannot be written.
    pub fn set_cluster_id(&self, id: &str) -> Result<(), StoreError> {
        let mut identity = self.identity.lock();
        match &identity.cluster_id {
            Some(held) if held == id => Ok(()),
            Some(held) => Err(StoreError::WrongCluster {
                path: self.path.clone(),
                held: held.clone(),
                given: id.into(),
            }),
            None if id.is_empty() || id.contains(char::is_whitespace) => {
                let what = format!("cluster id {id:?} is empty or contains white space");
                Err(StoreError::Misuse { path: self.path.clone(), what })
            }
            None => {
                let new = IdentityFile { cluster_id: Some(id.into()), ..identity.clone() };
                new.write(&self.path)?;
                *identity = new;
                Ok(())
            }
        }
    }

    /// The proposal for a new cluster that this node has accepted, if any.
    pub fn proposal(&self) -> Option<Proposal> {
        self.proposal.lock().clone()
    }

    /// Stores a proposal, and returns once it is durable. A node accepts at most one proposal.
    ///
    /// # Errors
    ///
    /// [`StoreError::WrongCluster`] if the node has accepted another proposal, and
    /// [`StoreError::Io`] if the file cannot be written.
    pub fn accept_proposal(&self, proposal: &Proposal) -> Result<(), StoreError> {
        let mut held = self.proposal.lock();
        match &*held {
            Some(held) if held == proposal => Ok(()),
            Some(held) => Err(StoreError::WrongCluster {
                path: self.path.clone(),
                held: held.cluster_id().into(),
                given: proposal.cluster_id().into(),
            }),
            None => {
                replace_file(&self.path, proposal::FILE, &proposal.text())?;
                *held = Some(proposal.clone());
                Ok(())
            }
        }
    }

    /// Returns the acknowledgement that this node is suspected to have lost, if there is one.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the file cannot be read, and [`StoreError::Damaged`] if it is
    /// malformed.
    pub fn suspicion(&self) -> Result<Option<Progress>, StoreError> {
        let file = self.path.join(SUSPICION);
        let damaged = || StoreError::damaged(&file, "it names no leader and no log entry");
        match fs::read_to_string(&file) {
            Ok(text) => Progress::parse(&text).map(Some).ok_or_else(damaged),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StoreError::io(&file, "cannot be read")(error)),
        }
    }

    /// Replaces the suspicion, and returns once it is durable.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the file cannot be written.
    pub fn store_suspicion(&self, acknowledged: Progress) -> Result<(), StoreError> {
        replace_file(&self.path, SUSPICION, &acknowledged.text())
    }

    /// Removes the suspicion, if there is one.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the file cannot be removed.
    pub fn clear_suspicion(&self) -> Result<(), StoreError> {
        let file = self.path.join(SUSPICION);
        match fs::remove_file(&file) {
            Ok(()) => sync_dir(&self.path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(StoreError::io(&file, "cannot be removed")(error)),
        }
    }

    /// Returns whether the directory has no log entry, no vote and no snapshot. The node has then
    /// made no promise to any other node.
    ///
    /// # Errors
    ///
    /// The errors of [`DataDir::log`] and [`DataDir::snapshots`].
    pub fn is_pristine(&self) -> Result<bool, StoreError> {
        Ok(self.log()?.is_pristine() && self.snapshots()?.newest().is_none())
    }

    /// Records that the directory has no data of a retired feature level. Opening it has checked
    /// that, and this build stores no such data. Call this only once the directory has data.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the file cannot be written.
    pub fn record_supported_level(&self) -> Result<(), StoreError> {
        oldest_level::record_supported(&self.path)
    }

    /// Opens the log. The first call reads and checks all of it.
    ///
    /// # Errors
    ///
    /// The errors of [`LogStore::open`], and [`StoreError::Gap`] if the snapshots are open and
    /// entries are missing between the newest good one and the log.
    pub fn log(&self) -> Result<LogStore, StoreError> {
        let mut opened = self.opened.lock();
        if let Some(log) = &opened.log {
            return Ok(log.clone());
        }
        let path = self.path.join("log");
        let coverage = self.coverage.clone();
        #[cfg(any(test, feature = "testing"))]
        if let Some(disk) = &self.disk {
            let log = LogStore::simulated(&path, disk.clone(), coverage, self.lock.clone())?;
            return Ok(opened.log.insert(log).clone());
        }
        let log = LogStore::open_in(&path, coverage, self.lock.clone())?;
        Ok(opened.log.insert(log).clone())
    }

    /// Describes a reserve of `bytes` bytes in this directory. [`Reserve::tend`] creates it.
    pub fn reserve(&self, bytes: u64) -> Reserve {
        #[cfg(any(test, feature = "testing"))]
        if let Some(disk) = &self.disk {
            return Reserve::simulated(&self.path, disk.clone());
        }
        Reserve::new(&self.path, bytes)
    }

    /// Opens the snapshots. The first call checks them and renames damaged ones.
    ///
    /// # Errors
    ///
    /// The errors of [`SnapshotStore::open`], and [`StoreError::Gap`] if the log is open and
    /// entries are missing between the newest good snapshot and the log.
    pub fn snapshots(&self) -> Result<SnapshotStore, StoreError> {
        let mut opened = self.opened.lock();
        if let Some(snapshots) = &opened.snapshots {
            return Ok(snapshots.clone());
        }
        let path = self.path.join("snapshots");
        let snapshots = SnapshotStore::open_in(&path, self.coverage.clone(), self.lock.clone())?;
        opened.snapshots = Some(snapshots.clone());
        Ok(snapshots)
    }
}

/// Makes the creation of a directory durable.
pub(super) fn sync_parent(path: &Path) -> Result<(), StoreError> {
    let absolute = path.canonicalize().map_err(StoreError::io(path, "cannot be found"))?;
    sync_dir(absolute.parent().unwrap_or(&absolute))
}

/// Locks the directory and writes the process id into the lock file, for messages. The kernel
/// releases the lock when the process ends.
pub(super) fn take_lock(path: &Path) -> Result<File, StoreError> {
    let mut file = open_or_create(path).map_err(StoreError::io(path, "cannot be opened"))?;
    try_lock(&file, path)?;

    // Free the reserve before the first write, but only after the directory is locked.
    if let Some(dir) = path.parent() {
        super::space::free_reserve_if_full(dir)?;
    }

    let write = |file: &mut File| {
        file.set_len(0)?;
        file.rewind()?;
        writeln!(file, "{}", std::process::id())
    };
    write(&mut file).map_err(StoreError::io(path, "cannot be written"))?;
    Ok(file)
}

/// Locks the open lock file at `path`. If another process has the lock, the error names it.
pub(super) fn try_lock(mut file: &File, path: &Path) -> Result<(), StoreError> {
    match file.try_lock() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let read = file.read_to_string(&mut holder);
            let holder = match (read, holder.trim()) {
                (Ok(_), pid) if !pid.is_empty() => pid.to_string(),
                _ => "(unknown)".into(),
            };
            Err(StoreError::Locked { path: path.to_path_buf(), holder })
        }
        Err(TryLockError::Error(error)) => Err(StoreError::io(path, "cannot be locked")(error)),
    }
}

fn read_or_create_identity(path: &Path, node_id: u64) -> Result<IdentityFile, StoreError> {
    let file = path.join(IDENTITY);
    match fs::read_to_string(&file) {
        Ok(text) => IdentityFile::parse(&file, &text),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(StoreError::damaged(&file, "it is not an identity file"))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => create_identity(path, node_id),
        Err(error) => Err(StoreError::io(&file, "cannot be read")(error)),
    }
}

/// Creates the identity of a new directory. Fails if the directory has been used before.
fn create_identity(path: &Path, node_id: u64) -> Result<IdentityFile, StoreError> {
    if succession::exists(&path.join(STAGING))? {
        let what = "a restore or a recovery into it was interrupted; repeat that command".into();
        return Err(StoreError::Misuse { path: path.into(), what });
    }

    for part in ["log", "snapshots", proposal::FILE] {
        if path.join(part).exists() {
            let what = format!("it contains {part} but no identity file");
            return Err(StoreError::damaged(path, what));
        }
    }
    let incarnation = uuid::Uuid::new_v4().to_string();
    let identity = IdentityFile { node_id, incarnation, cluster_id: None };
    identity.write(path)?;
    Ok(identity)
}

impl IdentityFile {
    /// Returns the content of the file.
    fn text(&self) -> String {
        let IdentityFile { node_id, incarnation, cluster_id } = self;
        let mut text = format!("{FIRST_LINE}{FORMAT}\nnode {node_id}\nincarnation {incarnation}\n");
        if let Some(cluster) = cluster_id {
            text.push_str(&format!("cluster {cluster}\n"));
        }
        text.push_str(&format!("{CHECKSUM}{:08x}\n", crc32fast::hash(text.as_bytes())));
        text
    }

    fn parse(file: &Path, text: &str) -> Result<IdentityFile, StoreError> {
        let damaged = || StoreError::damaged(file, "it is not an identity file");
        let mut lines = text.lines();
        let format = lines.next().and_then(|line| line.strip_prefix(FIRST_LINE));
        let found: u32 = format.and_then(|f| f.parse().ok()).ok_or_else(damaged)?;
        if found != FORMAT {
            return Err(StoreError::other_format(file, "the data directory", found));
        }

        let mut field = |name: &str| {
            let value = lines.next().and_then(|line| line.strip_prefix(name)?.strip_prefix(' '));
            value.filter(|v| !v.is_empty()).map(String::from)
        };
        let identity = IdentityFile {
            node_id: field("node").and_then(|id| id.parse().ok()).ok_or_else(damaged)?,
            incarnation: field("incarnation").ok_or_else(damaged)?,
            cluster_id: field("cluster"),
        };

        // Accept only files that this program would write in exactly the same way.
        if identity.text() != text {
            return Err(damaged());
        }
        Ok(identity)
    }

    fn write(&self, dir: &Path) -> Result<(), StoreError> {
        replace_file(dir, IDENTITY, &self.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    #[test]
    fn directory_keeps_its_identity() {
        let temp = temp();
        let dir = DataDir::open(temp.path(), 3).unwrap();
        assert_eq!(dir.cluster_id(), None);
        assert!(dir.is_pristine().unwrap());
        dir.set_cluster_id("c1").unwrap();
        let incarnation = dir.incarnation().to_string();
        drop(dir);

        let dir = DataDir::open(temp.path(), 3).unwrap();
        assert_eq!(dir.incarnation(), incarnation);
        assert_eq!(dir.cluster_id().as_deref(), Some("c1"));
        dir.set_cluster_id("c1").unwrap();
        let error = dir.set_cluster_id("c2").unwrap_err().to_string();
        assert!(error.contains("belongs to cluster c1 and not to c2"), "{error}");
        drop(dir);

        let error = DataDir::open(temp.path(), 4).unwrap_err().to_string();
        assert!(error.contains("is the data directory of node 3, not of node 4"), "{error}");
    }

    #[test]
    fn id_can_be_set_later_and_only_once() {
        let temp = temp();
        let open = |id| DataDir::open(temp.path(), id);
        let unnamed = open(0).unwrap();
        assert_eq!(unnamed.node_id(), 0);
        let incarnation = unnamed.incarnation().to_string();
        drop(unnamed);
        assert_eq!(open(2).unwrap().incarnation(), incarnation);
        assert_eq!(open(0).unwrap().node_id(), 2);
        assert!(open(3).is_err());
    }

    #[test]
    fn directory_accepts_one_proposal() {
        let temp = temp();
        let members = |last: &str| {
            let members = [("a:1", "x"), ("b:1", last)];
            Proposal::new(members.map(|(peer, incarnation)| (peer.into(), incarnation.into())))
        };
        let dir = DataDir::open(temp.path(), 0).unwrap();
        assert_eq!(dir.proposal(), None);
        dir.accept_proposal(&members("y")).unwrap();
        drop(dir);
        let dir = DataDir::open(temp.path(), 0).unwrap();
        assert_eq!(dir.proposal(), Some(members("y")));
        dir.accept_proposal(&members("y")).unwrap();
        dir.accept_proposal(&members("z")).unwrap_err();
        assert_eq!(dir.proposal(), Some(members("y")));
        drop(dir);
        fs::write(temp.path().join(proposal::FILE), "portwarden").unwrap();
        let error = DataDir::open(temp.path(), 0).unwrap_err().to_string();
        assert!(error.contains("not a proposal"), "{error}");
    }

    #[test]
    fn directory_is_locked_while_open() {
        let temp = temp();
        let dir = DataDir::open(temp.path(), 1).unwrap();
        let error = DataDir::open(temp.path(), 1).unwrap_err().to_string();
        let pid = std::process::id();
        assert!(error.contains("LOCK") && error.contains(&pid.to_string()), "{error}");
        assert_eq!(DataDir::holder(temp.path()), Some(pid));
        drop(dir);
        assert_eq!(DataDir::holder(temp.path()), None, "the file still has the id");
    }

    #[tokio::test]
    async fn closed_directory_can_be_opened_again() {
        let temp = temp();
        for _ in 0..20 {
            let dir = DataDir::open(temp.path(), 1).unwrap();
            let log = dir.log().unwrap();
            let (closed, _) = tokio::join!(dir.close(), async move { drop(log) });
            closed
        }
    }

    #[test]
    fn missing_identity_of_a_used_directory_is_an_error() {
        let temp = temp();
        DataDir::open(temp.path(), 1).unwrap().log().unwrap();
        fs::remove_file(temp.path().join(IDENTITY)).unwrap();
        let error = DataDir::open(temp.path(), 1).unwrap_err().to_string();
        assert!(error.contains("it contains log but no identity file"), "{error}");
    }

    #[test]
    fn identity_file_is_parsed_strictly() {
        let fixture = "portwarden data directory, format 8\nnode 7\nincarnation a-b\ncluster c-d\n\
                       crc32 74c2fe6c\n";
        let path = Path::new("identity");
        let identity = IdentityFile::parse(path, fixture).unwrap();
        assert_eq!(identity.text(), fixture);
        assert_eq!((identity.node_id, identity.cluster_id.as_deref()), (7, Some("c-d")));
        for wrong in [
            "",
            "something else\n",
            "portwarden data directory, format 8\nnode x\nincarnation a\n",
            "portwarden data directory, format 8\nnode 7\nincarnation a\nmore\n",
            &fixture.replace("node 7", "node 6"),
            &fixture.replace("c-d", "c-e"),
            "portwarden data directory, format 8\nnode 7\nincarnation a-b\ncluster c-d\n",
        ] {
            let error = IdentityFile::parse(path, wrong).unwrap_err().to_string();
            assert!(error.contains("not an identity file"), "{error}");
        }
        let newer = fixture.replace("format 8", "format 9");
        let error = IdentityFile::parse(path, &newer).unwrap_err().to_string();
        assert!(error.contains("format version 9, this build reads 8"), "{error}");
    }
}
