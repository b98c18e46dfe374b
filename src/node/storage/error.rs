//! Errors of the storage layer.

use std::io;
use std::path::{Path, PathBuf};

use portwarden_table::FEATURE_LEVEL_MIN;

use super::Exposure;
use super::codec::{self, CodecError, Position};

/// The remedy for data that is too old for this build.
const START_ANEW: &str = "to start anew, move the old data directory of every machine away, start \
                          without a backup, and record each program that still runs with \
                          `portwarden adopt` (\"Start anew\" in docs/guides/upgrades.md)";

/// The remedy for data of a feature level that this build no longer supports.
const THROUGH_0_8_0: &str = "with version 0.8.0, run `portwarden member set-feature-level 11` \
                             (\"From 0.7.0\" in docs/guides/upgrades.md)";

/// A problem with a data directory. Most messages name the affected file, and what the operator can
/// do.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{}: {what}: {source}", .path.display())]
    Io { path: PathBuf, what: &'static str, source: io::Error },
    #[error(
        "{} is in use by process {holder}; stop that process, or start this node with another \
         --data-dir",
        .path.display()
    )]
    Locked { path: PathBuf, holder: String },
    #[error("{} {exposure}", .path.display())]
    Exposed { path: PathBuf, exposure: Exposure },
    #[error(
        "{} is the data directory of node {held}, not of node {given}; start it with --id {held}, \
         or start node {given} with another --data-dir",
        .path.display()
    )]
    WrongNode { path: PathBuf, held: u64, given: u64 },
    #[error(
        "{} belongs to cluster {held} and not to {given}; a data directory cannot change its \
         cluster: start this node on an empty data directory with a new id",
        .path.display()
    )]
    WrongCluster { path: PathBuf, held: String, given: String },
    #[error(
        "{} has the data of a cluster that `portwarden recover` has replaced, and must not run \
         beside its successor; start the recovered data directory instead",
        .path.display()
    )]
    Replaced { path: PathBuf },
    /// The file has content that this program cannot have written in this place.
    #[error(
        "{}: {what}; this node must not continue under its id: remove it from the cluster and let \
         it join on an empty data directory with a new id",
        .path.display()
    )]
    Damaged { path: PathBuf, what: String },
    #[error(
        "{}: {what} has format version {found}, this build reads {supported}; start the build that \
         wrote it, or a newer one",
        .path.display()
    )]
    Version { path: PathBuf, what: &'static str, found: u32, supported: u32 },
    #[error(
        "{}: {what} has format version {found}, this build reads only {}, and has changed nothing; \
         {START_ANEW}",
        .path.display(), codec::VERSION
    )]
    VersionTooOld { path: PathBuf, what: &'static str, found: u32 },
    #[error(
        "the cluster has feature level {found}, this build supports up to {known}; start the build \
         that the other nodes run, or a newer one"
    )]
    FeatureLevel { found: u32, known: u32 },
    /// The entries after such a snapshot, or in such a log, were applied under rules that this
    /// build does not have.
    #[error(
        "the data has feature level {found}, this build needs at least {FEATURE_LEVEL_MIN}; \
         {THROUGH_0_8_0}"
    )]
    FeatureLevelTooOld { found: u32 },
    /// The cluster may have a supported level by now, but this node could still need older data.
    #[error(
        "{} has log entries or snapshots of feature level {found}, this build needs at least \
         {FEATURE_LEVEL_MIN}, and has changed nothing; {THROUGH_0_8_0}",
        .path.display()
    )]
    RetiredData { path: PathBuf, found: u32 },
    #[error("{}: the log begins after entry {purged}, but {}; the entries in between are lost: \
             remove this node from the cluster and let it join on an empty data directory with a \
             new id",
        .path.display(), describe_newest(.newest))]
    /// Entries are missing between the newest good snapshot and the beginning of the log.
    Gap { path: PathBuf, purged: Position, newest: Option<Position> },
    /// The caller violated the contract of the log or of the directory. The operation had no
    /// effect.
    #[error("{}: {what}", .path.display())]
    Misuse { path: PathBuf, what: String },
    #[error(
        "this binary uses the sync_file_range of the C library and not that of \
         portwarden_storage::sync, so flushes would not be durable; build it with the default \
         linker settings"
    )]
    /// See [`super::sync`].
    NotDurable,
}

impl StoreError {
    /// Returns whether the disk or the quota is full. The operation can succeed once there is free
    /// space.
    pub fn is_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, StoreError::Io { source, .. }
            if matches!(source.kind(), StorageFull | QuotaExceeded))
    }

    /// Converts an I/O error in `map_err`. `what` says what failed, for example "cannot be opened".
    pub(super) fn io(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> StoreError {
        let path = path.to_path_buf();
        move |source| StoreError::Io { path, what, source }
    }

    pub fn damaged(path: &Path, what: impl Into<String>) -> StoreError {
        StoreError::Damaged { path: path.to_path_buf(), what: what.into() }
    }

    pub(super) fn version<N: Into<u32>>(
        path: &Path,
        what: &'static str,
        found: N,
        supported: N,
    ) -> StoreError {
        let path = path.to_path_buf();
        let found = found.into();
        let supported = supported.into();
        StoreError::Version { path, what, found, supported }
    }

    /// The error for data whose version is not [`codec::VERSION`].
    pub(super) fn other_format(path: &Path, what: &'static str, found: u32) -> StoreError {
        let supported = u32::from(codec::VERSION);
        if found < supported {
            StoreError::VersionTooOld { path: path.to_path_buf(), what, found }
        } else {
            StoreError::version(path, what, found, supported)
        }
    }

    /// Converts an error of the codec in `map_err`, and adds the path.
    pub(super) fn codec(path: &Path) -> impl FnOnce(CodecError) -> StoreError {
        let path = path.to_path_buf();
        move |error| match error {
            CodecError::Version { what, found } => StoreError::other_format(&path, what, found),
            CodecError::FeatureLevel { found, known } => StoreError::FeatureLevel { found, known },
            CodecError::FeatureLevelTooOld { found } => StoreError::FeatureLevelTooOld { found },
            CodecError::Malformed { .. } => StoreError::Damaged { path, what: error.to_string() },
        }
    }

    /// Converts an error of sled in `map_err`.
    pub(super) fn sled(path: &Path, what: &'static str) -> impl FnOnce(sled::Error) -> StoreError {
        let path = path.to_path_buf();
        move |error| match error {
            // Only an I/O error with an error number comes from the disk. sled reports damage in
            // its files as an I/O error without one.
            sled::Error::Io(source) if source.raw_os_error().is_some() => {
                StoreError::Io { path, what, source }
            }
            other => StoreError::Damaged { path, what: format!("{what}: {other}") },
        }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> io::Error {
        io::Error::other(error)
    }
}

fn describe_newest(newest: &Option<Position>) -> String {
    match newest {
        Some(at) => format!("the newest good snapshot ends at entry {at}"),
        None => "there is no good snapshot".into(),
    }
}
