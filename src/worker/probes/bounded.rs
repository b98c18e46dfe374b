//! Reads from the processes of users within limits of size and time.
//!
//! A user decides how large most files in `/proc/PID` are, and how long a read of them takes:
//!
//! - `environ` and `cmdline` wait for the lock of the address space, which a page fault in a FUSE
//!   mount can hold.
//! - `stat` waits for the end of `exec`, which on some kernels can hang at a file in such a mount.
//! - `fd` can have a million entries, and `net/fib_trie` as many routes.
//!
//! Only `status` waits for no such lock, so the list of processes comes from it. [`read_each`]
//! reads everything else, with a thread for each account and one deadline for all. A read cannot be
//! canceled, so its thread stays behind. Later calls of the same kind skip that process until the
//! read returns. For example, process 12 of alice hangs:
//!
//! ```text
//!              alice: 13  12       11       bob: 20  duration
//! first call   read       unknown  unknown  read     READ_TIMEOUT
//! later calls  read       unknown  read     read     as usual
//! ```

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::accounts::find_range;
use crate::process_tree::Process;

/// How long a sample waits for one kind of data, such as the environments of all processes.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// While an account has this many overdue reads of one kind, all its processes are unknown.
const OVERDUE_READS_MAX: usize = 4;
/// Maximum size of a file. `exec` accepts 6 MiB of arguments and variables, but `prctl` can declare
/// any size.
const FILE_MAX_BYTES: usize = 8 << 20;

/// An account, and a kind of read: the type of the function that reads.
type Key = (u32, TypeId);

/// The threads that have missed their deadline, each with the pid that it reads.
static OVERDUE: Mutex<Vec<(Key, Weak<AtomicU32>)>> = Mutex::new(Vec::new());

/// Calls `read` with the pid of each process, and returns the results by pid. A process without a
/// result is unknown: its read has failed, or has not ended within [`READ_TIMEOUT`].
///
/// The processes are read from the last to the first, because a new socket usually belongs to a new
/// process.
pub fn read_each<'a, T: Send + 'static>(
    processes: impl Iterator<Item = &'a Process>,
    read: impl Fn(u32) -> io::Result<T> + Send + Sync + 'static,
) -> BTreeMap<u32, T> {
    let read = Arc::new(read);
    let mut readers = Vec::new();
    let (sender, receiver) = mpsc::channel();
    for (account, pids) in by_account(processes) {
        let key = (account, Any::type_id(&read));
        let overdue = overdue_pids(key);
        if overdue.len() >= OVERDUE_READS_MAX {
            continue;
        }

        let read = read.clone();
        let sender = sender.clone();
        let current = Arc::new(AtomicU32::new(0));
        readers.push((key, Arc::downgrade(&current)));
        // If the thread cannot start, its processes are unknown.
        let _ = thread::Builder::new().spawn(move || {
            pids.into_iter().rev().filter(|pid| !overdue.contains(pid)).try_for_each(|pid| {
                current.store(pid, Relaxed);
                sender.send(read(pid).map(|value| (pid, value)))
            })
        });
    }
    drop(sender);

    let began = Instant::now();
    let mut results = Vec::new();
    while let Some(left) = READ_TIMEOUT.checked_sub(began.elapsed())
        && let Ok(result) = receiver.recv_timeout(left)
    {
        results.extend(result);
    }

    if began.elapsed() >= READ_TIMEOUT {
        OVERDUE.lock().extend(readers);
    }
    results.into_iter().collect()
}

fn overdue_pids(key: Key) -> Vec<u32> {
    let mut readers = OVERDUE.lock();
    readers.retain(|(_, pid)| pid.strong_count() > 0);
    let own = readers.iter().filter(|(of, _)| *of == key);
    own.filter_map(|(_, pid)| Some(pid.upgrade()?.load(Relaxed))).collect()
}

/// Groups the pids by user id. A range of subordinate ids is one account, which has the first id of
/// the range.
pub fn by_account<'a>(processes: impl Iterator<Item = &'a Process>) -> BTreeMap<u32, Vec<u32>> {
    let ranges = fs::read_to_string("/etc/subuid").unwrap_or_default();
    let account_of = |uid: &u32| find_range(&ranges, *uid).map_or(*uid, |(_, first)| first);
    let mut accounts = BTreeMap::new();
    let mut pids = BTreeMap::<_, Vec<_>>::new();
    for process in processes {
        let account = accounts.entry(process.uid).or_insert_with_key(account_of);
        pids.entry(*account).or_default().push(process.pid);
    }
    pids
}

/// Reads `/proc/PID/NAME`. A file that is too large is an error, because its rest is unknown.
pub fn read_file(pid: u32, name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(4096); // most files then need one system call
    let file = File::open(format!("/proc/{pid}/{name}"))?;
    match file.take(FILE_MAX_BYTES as u64 + 1).read_to_end(&mut bytes)? {
        0..=FILE_MAX_BYTES => Ok(bytes),
        _ => Err(io::ErrorKind::FileTooLarge.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::eventually;

    /// Reads the processes 1 to 9 of `uid`, and process 10 of another user, until exactly
    /// `expected` have a result.
    fn wait_for_results(uid: u32, hanging: &[u32], gate: &'static Mutex<()>, expected: &[u32]) {
        let process = |pid| Process { pid, uid: uid + pid / 10, ..Process::default() };
        let all = Vec::from_iter((1..=10).map(process));
        eventually(|| {
            let hanging = hanging.to_vec();
            let read = move |pid| Ok(hanging.contains(&pid).then(|| drop(gate.lock())));
            let known = Vec::from_iter(read_each(all.iter(), read).into_keys());
            if known == expected { Ok(()) } else { Err(known) }
        });
    }

    #[test]
    fn only_the_hanging_process_is_unknown_and_only_while_it_hangs() {
        static GATE: Mutex<()> = Mutex::new(());
        let closed = GATE.lock();
        wait_for_results(61_000, &[5], &GATE, &[1, 2, 3, 4, 6, 7, 8, 9, 10]);
        drop(closed);
        wait_for_results(61_000, &[5], &GATE, &Vec::from_iter(1..=10));
    }

    #[test]
    fn many_hanging_processes_take_few_threads_and_hide_no_other_account() {
        static GATE: Mutex<()> = Mutex::new(());
        let _closed = GATE.lock();
        wait_for_results(62_000, &Vec::from_iter(1..=8), &GATE, &[10]);
        let threads = OVERDUE.lock().iter().filter(|((uid, _), _)| *uid == 62_000).count();
        assert!(threads <= OVERDUE_READS_MAX);
    }

    #[test]
    fn endless_file_is_an_error() {
        let error = read_file(std::process::id(), "root/dev/zero").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
