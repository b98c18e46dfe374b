//! Determines from the cgroup file systems whether a cgroup or a container has processes.
//!
//! Functions that return `Option<bool>` return `None` if the answer is unknown, for example because
//! a directory cannot be read. An unknown answer must not count as "no processes": the agent would
//! report a running container as gone.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use portwarden_proto::v1::liveness::Handle;
use procfs::process::MountInfo;

use super::absence::{GONE, absent_if};
use crate::process_tree::names_container;

/// `CGROUP_NS_INIT_INO` of the kernel's `proc_ns.h`: the inode number of the initial cgroup
/// namespace. In other namespaces, paths are relative to another root.
const INIT_CGROUP_NAMESPACE: u64 = 0xEFFF_FFFB;
/// Maximum number of cgroups that one search for a container visits.
const CGROUPS_MAX: usize = 20_000;

/// Lists the mounts of this process. A user's mount can have a path that is not UTF-8, which must
/// not hide the others.
pub fn mounts() -> io::Result<Vec<MountInfo>> {
    let text = fs::read("/proc/self/mountinfo")?;
    Ok(String::from_utf8_lossy(&text).lines().flat_map(MountInfo::from_line).collect())
}

/// The cgroup hierarchies that are mounted completely, for one sample.
#[derive(Default)]
pub struct Hierarchies {
    /// The mount points. There is at least one.
    roots: Vec<PathBuf>,
    /// All cgroups, and whether the list is complete. The searches for containers share it.
    listed: OnceCell<(Vec<PathBuf>, bool)>,
}

impl Hierarchies {
    /// Finds the hierarchies. Returns the reason if this process cannot see all cgroups of the
    /// host; then a missing cgroup may still have processes.
    pub fn mounted() -> Result<Self, String> {
        let namespace = fs::metadata("/proc/self/ns/cgroup").map(|ns| ns.ino());
        if !matches!(namespace, Ok(INIT_CGROUP_NAMESPACE)) {
            return Err("not in the host's cgroup namespace, so the paths of cgroups differ".into());
        }

        let mounts = mounts().map_err(|error| format!("cannot read the mounts: {error}"))?;
        let whole = mounts.into_iter().filter(|m| m.fs_type.starts_with("cgroup") && m.root == "/");
        let roots: Vec<_> = whole.map(|mount| mount.mount_point).collect();
        if roots.is_empty() {
            return Err("no cgroup file system is mounted".into());
        }
        Ok(Hierarchies { roots, listed: OnceCell::new() })
    }

    /// Whether the cgroup at `path`, or one below it, has a process. A cgroup that does not exist
    /// has none.
    pub fn is_populated(&self, path: &str) -> Option<bool> {
        let path = path.trim_start_matches('/');
        any(self.roots.iter().map(|root| is_populated(&root.join(path))))
    }

    /// Whether a container has a process. The answer is also unknown if the host has more than
    /// `CGROUPS_MAX` cgroups.
    pub fn is_container_populated(&self, id: &str) -> Option<bool> {
        let (all, is_complete) = self.listed.get_or_init(|| walk(self.roots.clone()));
        let is_named = |name: &OsStr| names_container(&name.to_string_lossy(), id);
        let named = all.iter().filter(|dir| dir.file_name().is_some_and(is_named));
        any(named.map(|dir| is_populated(dir)).chain([is_complete.then_some(false)]))
    }

    /// The pids of all processes in a container or cgroup, and below it, as far as they can be
    /// read.
    pub fn processes(&self, handle: &Handle) -> BTreeSet<i32> {
        let dirs = self.roots.iter().flat_map(|root| dirs_of(root, handle));
        let pids: String = dirs.filter_map(|dir| text(&dir.join("cgroup.procs")).ok()?).collect();
        pids.lines().flat_map(str::parse).collect()
    }
}

/// The directories of a container or cgroup in one hierarchy, each after its parent, as far as they
/// can be read.
pub fn dirs_of(root: &Path, handle: &Handle) -> Vec<PathBuf> {
    let (path, id) = match handle {
        Handle::Cgroup(path) => (path.trim_start_matches('/'), None),
        Handle::Container(id) => ("", Some(id)),
        Handle::Process(_) => return Vec::new(),
    };
    let (mut dirs, _) = walk([root.join(path)]);
    dirs.retain(|dir| id.is_none_or(|id| names_container(&dir.to_string_lossy(), id)));
    dirs
}

/// Whether a cgroup has processes. Version 2 of cgroups provides the answer in `cgroup.events`.
/// With version 1, the process lists of the cgroup and of all cgroups below it are read.
fn is_populated(dir: &Path) -> Option<bool> {
    if let Some(events) = text(&dir.join("cgroup.events")).ok()? {
        return Some(events.lines().any(|line| line == "populated 1"));
    }
    let (all, is_complete) = walk([dir.into()]);
    let lists = all.iter().map(|dir| text(&dir.join("cgroup.procs")).ok());
    let populated = lists.map(|list| Some(list?.is_some_and(|pids| !pids.is_empty())));
    any(populated.chain([is_complete.then_some(false)]))
}

/// Lists `roots` and the directories below them, each after its parent. Also returns whether the
/// list is complete. An empty list counts as incomplete.
fn walk(roots: impl Into<Vec<PathBuf>>) -> (Vec<PathBuf>, bool) {
    let mut found = roots.into();
    let mut next = 0;
    let mut is_complete = true;
    while next < found.len() && found.len() <= CGROUPS_MAX {
        match children(&found[next]) {
            Ok(children) => found.extend(children),
            Err(_) => is_complete = false,
        }
        next += 1;
    }
    is_complete &= (1..=CGROUPS_MAX).contains(&found.len());
    (found, is_complete)
}

/// True if one answer is true, false if all are false, and unknown otherwise. Without any answer,
/// the result is unknown.
fn any(each: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    each.reduce(|a, b| if a == Some(true) || b == Some(false) { a } else { b })?
}

/// Reads a file; `None` if it does not exist.
fn text(path: &Path) -> io::Result<Option<String>> {
    absent_if(&[GONE], fs::read_to_string(path))
}

/// The subdirectories of a directory, up to the limit of a search. A directory that does not exist
/// has none.
fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = absent_if(&[GONE], fs::read_dir(dir))? else { return Ok(Vec::new()) };
    let dir = |entry: fs::DirEntry| Ok(entry.file_type()?.is_dir().then(|| entry.path()));
    entries.filter_map(|entry| entry.and_then(dir).transpose()).take(CGROUPS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a directory with the files of a hierarchy.
    fn hierarchy(files: &[(&str, &str, &str)]) -> (tempfile::TempDir, Hierarchies) {
        let dir = tempfile::tempdir().unwrap();
        for (cgroup, file, text) in files {
            let at = dir.path().join(cgroup);
            fs::create_dir_all(&at).unwrap();
            fs::write(at.join(file), text).unwrap();
        }
        let roots = Hierarchies { roots: vec![dir.path().into()], ..Default::default() };
        (dir, roots)
    }

    #[test]
    fn cgroup_v2_is_read_from_its_events_file() {
        let (_dir, hierarchies) = hierarchy(&[
            ("a", "cgroup.events", "populated 1\nfrozen 0\n"),
            ("b", "cgroup.events", "populated 0\nfrozen 0\n"),
        ]);
        assert_eq!(hierarchies.is_populated("/a"), Some(true));
        assert_eq!(hierarchies.is_populated("b"), Some(false));
        assert_eq!(hierarchies.is_populated("nowhere"), Some(false));
    }

    #[test]
    fn cgroup_v1_is_searched_for_processes() {
        let (_dir, hierarchies) = hierarchy(&[
            ("a", "cgroup.procs", ""),
            ("a/b", "cgroup.procs", "42\n"),
            ("c/d", "cgroup.procs", ""),
        ]);
        assert_eq!(hierarchies.is_populated("a"), Some(true));
        assert_eq!(hierarchies.is_populated("c"), Some(false));
    }

    #[test]
    fn processes_of_a_container_are_those_of_its_cgroups() {
        let (_dir, hierarchies) = hierarchy(&[
            ("docker/0123456789abcdef", "cgroup.procs", "42\n"),
            ("docker/0123456789abcdef/init", "cgroup.procs", "43\n44\n"),
            ("docker/fedcba9876543210", "cgroup.procs", "50\n"),
        ]);
        let of = |handle| hierarchies.processes(&handle);
        assert_eq!(of(Handle::Container("0123456789ab".into())), [42, 43, 44].into());
        assert_eq!(of(Handle::Cgroup("/docker".into())), [42, 43, 44, 50].into());
        assert_eq!(of(Handle::Cgroup("nowhere".into())), [].into());
    }

    #[test]
    fn unreadable_cgroup_has_an_unknown_state() {
        // Reading a directory as a file fails for every user, also for root.
        let (_dir, hierarchies) = hierarchy(&[
            ("a/cgroup.events", "x", ""),
            ("b/c/cgroup.procs", "x", ""),
            ("docker/0123456789ab/cgroup.events", "x", ""),
        ]);
        for path in ["a", "b"] {
            assert_eq!(hierarchies.is_populated(path), None, "{path}");
        }
        assert_eq!(hierarchies.is_container_populated("0123456789ab"), None);
        assert_eq!(hierarchies.is_container_populated("ffffffffffff"), Some(false));
    }

    #[test]
    fn without_mounted_hierarchies_the_state_is_unknown() {
        let hierarchies = Hierarchies::default();
        assert_eq!(hierarchies.is_populated("a"), None);
        assert_eq!(hierarchies.is_container_populated("0123456789ab"), None);
    }

    #[test]
    fn container_is_found_by_its_id_in_every_layout() {
        let populated = ("cgroup.events", "populated 1\n");
        let (_dir, hierarchies) = hierarchy(&[
            ("system.slice/docker-0123456789abcdef.scope", populated.0, populated.1),
            ("docker/fedcba9876543210", "cgroup.events", "populated 0\n"),
        ]);
        assert_eq!(hierarchies.is_container_populated("0123456789ab"), Some(true));
        assert_eq!(hierarchies.is_container_populated("fedcba987654"), Some(false));
        assert_eq!(hierarchies.is_container_populated("aaaaaaaaaaaa"), Some(false));
    }
}
