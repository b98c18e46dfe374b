//! Saves the members of the cluster in a file, so that a restarted client finds them, and stays
//! with their cluster.
//!
//! Each list of configured endpoints has its own file in the directory of
//! [`Options::members_dir`](crate::Options::members_dir). The lines of the file are the configured
//! endpoints, the id of the cluster, and the endpoint of each member.
//!
//! The client works without the file, too: it ignores a damaged one, and only logs that it cannot
//! write. Several processes can write at the same time, because each replaces the whole file.

use std::path::PathBuf;
use std::{fs, io};

use itertools::Itertools as _;
use portwarden_util::{Publish, write_file};

/// Maximum number of files in the directory. A new file replaces the oldest one.
const FILES_MAX: usize = 100;
/// Maximum length of the name of a file, without its extension.
const NAME_MAX_BYTES: usize = 200;
const EXTENSION: &str = "members";

/// The endpoints of all members of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members {
    pub cluster_id: String,
    pub endpoints: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct SavedMembers {
    dir: PathBuf,
    /// The configured endpoints, sorted and separated by commas.
    configured: String,
}

impl SavedMembers {
    pub fn new<'a>(dir: PathBuf, configured: impl Iterator<Item = &'a str>) -> SavedMembers {
        SavedMembers { dir, configured: configured.sorted().join(",") }
    }

    pub fn path(&self) -> PathBuf {
        let allowed = |c: char| c.is_ascii_alphanumeric() || ".,:-[]".contains(c);
        let name = self.configured.chars().map(|c| if allowed(c) { c } else { '_' });
        let name: String = name.take(NAME_MAX_BYTES).collect();
        self.dir.join(format!("{name}.{EXTENSION}"))
    }

    /// Returns `None` if there is no usable file for these endpoints.
    pub fn load(&self) -> Option<Members> {
        let text = fs::read_to_string(self.path()).ok()?;
        let mut lines = text.lines().map(String::from);
        let is_own = lines.next()? == self.configured;
        let is_valid = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_graphic());
        let cluster_id = lines.next().filter(|id| is_own && is_valid(id))?;
        Some(Members { cluster_id, endpoints: lines.collect() })
    }

    /// Writes the file, unless it has these members already.
    pub fn save(&self, members: &Members) {
        if self.load().as_ref() == Some(members) {
            return;
        }
        if let Err(error) = self.write(members) {
            let dir = self.dir.display();
            tracing::debug!(%dir, %error, "cannot save the members of the cluster");
        }
    }

    fn write(&self, Members { cluster_id, endpoints }: &Members) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let path = self.path();
        let text = [&self.configured, cluster_id].into_iter().chain(endpoints);
        if !path.exists() {
            self.remove_oldest()?;
        }
        let text: String = text.map(|line| format!("{line}\n")).collect();
        write_file(&path, &text, 0o666, Publish::ReplaceUnsynced)
    }

    /// Makes room for one more file.
    fn remove_oldest(&self) -> io::Result<()> {
        let paths = fs::read_dir(&self.dir)?.flatten().map(|entry| entry.path());
        let files = paths.filter(|path| path.extension().is_some_and(|ext| ext == EXTENSION));
        let written = |path: &PathBuf| path.metadata().and_then(|data| data.modified()).ok();
        let newest_first = files.sorted_by_cached_key(written).rev();
        for oldest in newest_first.skip(FILES_MAX - 1) {
            let _ = fs::remove_file(oldest); // another process may have removed it
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(endpoints: &[&str]) -> Members {
        let endpoints = endpoints.iter().map(ToString::to_string).collect();
        Members { cluster_id: "c1".into(), endpoints }
    }

    #[test]
    fn saved_members_are_loaded_for_the_same_endpoints_only() {
        let dir = tempfile::tempdir().unwrap();
        let saved = |configured: &[&str]| {
            SavedMembers::new(dir.path().join("new"), configured.iter().copied())
        };
        assert_eq!(saved(&["a:1"]).load(), None);
        let of_a = members(&["a:1", "b:1"]);
        saved(&["a:1", "c:1"]).save(&of_a);
        assert_eq!(saved(&["c:1", "a:1"]).load(), Some(of_a));
        assert_eq!(saved(&["a:1"]).load(), None);

        // The names of their files are equal, because a name has a maximum length.
        let long = "x".repeat(NAME_MAX_BYTES);
        let (first, second) = (format!("{long}:1"), format!("{long}:2"));
        saved(&[&first]).save(&members(&["a:1"]));
        assert_eq!(saved(&[&second]).load(), None);
        saved(&["../../a:1"]).save(&members(&["a:1"]));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "all files are in the directory");
    }

    #[test]
    fn damaged_file_is_ignored_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedMembers::new(dir.path().into(), ["a:1"].into_iter());
        for damaged in [&b""[..], b"a:1", b"a:1\n\nb:1\n", b"\xff\xfe", b"b:1\nc1\nb:1\n"] {
            fs::write(saved.path(), damaged).unwrap();
            assert_eq!(saved.load(), None, "{damaged:?}");
        }
        saved.save(&members(&["b:1"]));
        assert_eq!(saved.load(), Some(members(&["b:1"])));
    }

    #[test]
    fn file_is_written_only_after_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedMembers::new(dir.path().into(), ["a:1"].into_iter());
        let inode = || std::os::unix::fs::MetadataExt::ino(&saved.path().metadata().unwrap());
        saved.save(&members(&["a:1"]));
        let before = inode();
        saved.save(&members(&["a:1"]));
        assert_eq!(inode(), before);
        saved.save(&members(&["a:1", "b:1"]));
        assert_ne!(inode(), before);
    }

    #[test]
    fn oldest_file_is_removed_at_the_limit_and_other_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("notes.txt"), "").unwrap();
        let file = |number: usize| {
            let endpoint = format!("a:{number}");
            SavedMembers::new(dir.path().into(), [endpoint.as_str()].into_iter())
        };
        for number in 0..=FILES_MAX {
            file(number).save(&members(&["a:1"]));
            // The clock of the file system has a low resolution.
            let written = std::time::UNIX_EPOCH + std::time::Duration::from_secs(number as u64);
            let saved = fs::File::options().write(true).open(file(number).path()).unwrap();
            saved.set_modified(written).unwrap();
        }
        assert_eq!(file(0).load(), None);
        assert!((1..=FILES_MAX).all(|number| file(number).load().is_some()));
        assert!(dir.path().join("notes.txt").exists());
    }

    #[test]
    fn directory_that_cannot_be_written_is_no_error() {
        let saved = SavedMembers::new("/dev/null".into(), ["a:1"].into_iter());
        saved.save(&members(&["a:1"]));
        assert_eq!(saved.load(), None);
    }
}
