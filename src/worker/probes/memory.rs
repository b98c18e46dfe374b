//! Measures the host memory that a tree of processes uses.
//!
//! The measure is the proportional set size (PSS) of anonymous and shared memory. The resident set
//! would count the pages of forked workers repeatedly, and a cgroup would count the page cache.
//!
//! The kernel walks the page tables for it, which takes seconds for a large process and can hang.
//! So callers measure in the background, and wait for [`pause_after`] in between.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, io};

use super::absence::{GONE, absent_if};
use super::bounded::read_file;

const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Measurements take at most one part in this many of a CPU.
const PAUSE_FACTOR: u32 = 100;

/// The time until the next measurement, if the last one has taken this long.
pub fn pause_after(took: Duration) -> Duration {
    PAUSE_MIN.max(took * PAUSE_FACTOR)
}

/// Lists the descendants of a process. Its cost does not depend on the other processes of the host.
pub fn descendants(root: u32) -> io::Result<BTreeSet<u32>> {
    let mut found = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(pid) = pending.pop() {
        let threads = absent_if(&[GONE], fs::read_dir(format!("/proc/{pid}/task")))?;
        for thread in threads.into_iter().flatten() {
            let read = thread.and_then(|thread| fs::read_to_string(thread.path().join("children")));
            let Some(children) = absent_if(&[GONE], read)? else { continue };
            let children = children.split_whitespace().flat_map(str::parse::<u32>);
            pending.extend(children.filter(|child| found.insert(*child)));
        }
    }
    Ok(found)
}

/// The bytes that these processes use together.
pub fn used_bytes(pids: &BTreeSet<u32>) -> io::Result<u64> {
    let of_process = |pid: &u32| match absent_if(&[GONE], read_file(*pid, "smaps_rollup"))? {
        Some(text) => parse_rollup(&String::from_utf8_lossy(&text))
            .ok_or_else(|| io::Error::other("the kernel is older than Linux 5.3")),
        None => Ok(0),
    };
    pids.iter().map(of_process).sum()
}

fn parse_rollup(text: &str) -> Option<u64> {
    Some(kib_field(text, "Pss_Anon:")? + kib_field(text, "Pss_Shmem:")?)
}

/// Returns the bytes of a line such as `MemTotal: 4 kB`.
pub(super) fn kib_field(text: &str, key: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = value.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_files_do_not_count() {
        let text = "Rss: 90 kB\nPss: 70 kB\nPss_Anon: 10 kB\nPss_File: 58 kB\nPss_Shmem: 2 kB\n";
        assert_eq!(parse_rollup(text), Some(12 * 1024));
        assert_eq!(parse_rollup("Rss: 90 kB\nPss: 70 kB\n"), None);
    }
}
