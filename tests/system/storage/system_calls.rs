//! Checks which system calls reach the disk, with strace. sled alone would not write durably (see
//! `storage::sync`).
//!
//! Each test starts this test binary again, where the same test finds [`DIR`] set and acts as the
//! child process.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;

use portwarden_storage::codec::{Ballot, Position};
use portwarden_storage::{DataDir, FATAL_EXIT, LogRecord, LogStore};

const DIR: &str = "PORTWARDEN_TEST_DURABLE_DIR";
const APPENDS: u64 = 200;
const VOTES: u64 = 20;

fn record(index: u64) -> LogRecord {
    let at = Position { term: 1, node: 1, index };
    LogRecord::new(at, vec![7; 300])
}

/// The arguments that run the current test again. The harness names each thread after its test.
fn this_test() -> [String; 3] {
    let thread = std::thread::current();
    ["--exact", thread.name().unwrap(), "--nocapture"].map(String::from)
}

fn strace(dir: &Path, options: &[&str]) -> (Output, String) {
    let trace = dir.join("trace");
    let output = Command::new("strace")
        .args(["-f", "-y", "-e", "trace=openat,fdatasync,sync_file_range", "-o"])
        .arg(&trace)
        .args(options)
        .arg(std::env::current_exe().unwrap())
        .args(this_test())
        .arg("--test-threads=1")
        .env(DIR, dir.join("log"))
        .output()
        .unwrap();
    let trace = std::fs::read_to_string(&trace).unwrap_or_else(|_| {
        panic!("strace wrote nothing: {}", String::from_utf8_lossy(&output.stderr))
    });
    (output, trace)
}

fn append_and_vote(dir: &Path) {
    let log = LogStore::open(dir).unwrap();
    for index in 0..APPENDS {
        let (done, saved) = mpsc::channel();
        log.append(vec![record(index)], Box::new(move || done.send(()).unwrap())).unwrap();
        saved.recv().unwrap();
        println!("answered {index}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for term in 0..VOTES {
        runtime.block_on(log.save_vote(Ballot { term, node: 1, committed: false }));
    }
}

#[test]
fn every_acknowledgement_follows_a_sync() {
    if let Some(dir) = std::env::var_os(DIR) {
        return append_and_vote(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    let (output, trace) = strace(dir.path(), &[]);
    assert!(output.status.success(), "{output:?}");
    let syncs = |what: &str| trace.lines().filter(|line| line.contains(what)).count() as u64;
    let log_syncs = trace
        .lines()
        .filter(|line| line.contains("fdatasync(") && line.contains("/log/journal/"))
        .count() as u64;
    assert!(log_syncs >= APPENDS + VOTES, "{log_syncs} for {APPENDS} appends, {VOTES} votes");
    assert_eq!(syncs("sync_file_range("), 0);
    let is_direct = |line: &str| {
        line.contains("/log/journal/") && line.contains("O_DIRECT") && !line.contains("= -1")
    };
    assert!(trace.lines().any(is_direct), "does the file system of {dir:?} take O_DIRECT?");
    println!("{log_syncs} fdatasync of the log, {} in all", syncs("fdatasync("));
}

#[test]
fn failed_sync_ends_the_process() {
    if let Some(dir) = std::env::var_os(DIR) {
        return append_and_vote(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    // strace counts the calls of each thread separately.
    let inject = ["-e", "inject=fdatasync:error=EIO:when=60+"];
    let (output, _) = strace(dir.path(), &inject);
    assert_eq!(output.status.code(), Some(FATAL_EXIT), "{output:?}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("cannot be written"), "{errors}");
    // All acknowledged entries are in the log, and nothing was acknowledged after the failed sync.
    let answered = String::from_utf8_lossy(&output.stdout).matches("answered").count() as u64;
    assert!((1..APPENDS).contains(&answered), "{answered}");
    let log = LogStore::open(&dir.path().join("log")).unwrap();
    let kept = log.read(0..APPENDS, usize::MAX).unwrap();
    assert!(kept.len() as u64 >= answered, "{} of {answered}", kept.len());
}

/// Appends, truncates and purges until it is killed. Prints each truncation before it begins, and
/// each append after its acknowledgement.
fn write_until_killed(dir: &Path) {
    let log = LogStore::open(dir).unwrap();
    let mut term = log.bounds().1.map_or(1, |last| last.term + 1);
    for round in 0..=u64::MAX {
        let (purged, last) = log.bounds();
        if let Some(last) = last.filter(|last| round % 5 == 4 && last.index > 20) {
            let keep = log.read(last.index - 3..last.index, usize::MAX).unwrap()[0].at;
            println!("cut {}", keep.index);
            futures::executor::block_on(log.truncate_after(Some(keep)));
            term += 1;
        }
        if round % 7 == 6 {
            let first = purged.map_or(0, |at| at.index + 1);
            log.purge(log.read(first + 1..first + 2, usize::MAX).unwrap()[0].at);
        }
        let first = log.bounds().1.map_or(0, |last| last.index + 1);
        let record = |index| {
            let mut record = record(index);
            record.at.term = term;
            record.at.node = 1;
            record
        };
        let records: Vec<_> = (first..first + 4).map(record).collect();
        let (done, saved) = mpsc::channel();
        log.append(records, Box::new(move || done.send(()).unwrap())).unwrap();
        saved.recv().unwrap();
        println!("answered {}", first + 3);
    }
}

#[test]
fn killed_process_keeps_acknowledged_entries() {
    if let Some(dir) = std::env::var_os(DIR) {
        return write_until_killed(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    for lines in [1, 7, 20, 33, 64, 5, 90] {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(this_test())
            .env(DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        let number = |line: &str, what| line.strip_prefix(what).and_then(|n| n.parse::<u64>().ok());
        let (mut count, mut reached) = (0, None);
        for line in output {
            let line = line.unwrap();
            let answered = number(&line, "answered ");
            reached = answered.or(number(&line, "cut ")).or(reached);
            count += u64::from(answered.is_some());
            if count == lines {
                child.kill().unwrap(); // the loop still reads the remaining output
            }
        }
        child.wait().unwrap();
        let log = LogStore::open(dir.path()).unwrap();
        let (purged, last) = log.bounds();
        assert!(last.map(|at| at.index) >= reached, "{last:?} of {reached:?}");
        let kept = log.read(0..u64::MAX, usize::MAX).unwrap();
        let first = purged.map_or(0, |at| at.index + 1);
        assert_eq!(kept.len() as u64, last.unwrap().index + 1 - first);
    }
}

fn start_for_the_first_time(dir: &Path) {
    let dir = DataDir::open(dir, 1).unwrap();
    let (log, snapshots) = (dir.log().unwrap(), dir.snapshots().unwrap());
    assert!(snapshots.newest().is_none());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(log.save_vote(Ballot { term: 1, node: 1, committed: false }));
    println!("voted");
    dir.set_cluster_id("c").unwrap();
}

/// Kills the first start of a node at each of its system calls that change the disk, one after the
/// other. The directory must always open again, and contain the vote if it was acknowledged.
#[test]
fn first_start_survives_a_kill_at_any_moment() {
    if let Some(dir) = std::env::var_os(DIR) {
        return start_for_the_first_time(Path::new(&dir));
    }
    const CHANGES: &str = "openat,write,pwrite64,ftruncate,fallocate,mkdir,rename,renameat,unlink,\
                           unlinkat,rmdir,fsync,fdatasync,sync_file_range";
    let mut ends = 0;
    for call in CHANGES.split(',') {
        for at in 1.. {
            let dir = tempfile::tempdir().unwrap();
            let inject = format!("inject={call}:signal=KILL:when={at}");
            let options = ["-e", &format!("trace={call}")];
            let (output, _) = strace(dir.path(), &[&options[..], &["-e", &inject]].concat());
            if output.status.success() {
                break;
            }
            ends += 1;
            let data = DataDir::open(&dir.path().join("log"), 1)
                .unwrap_or_else(|error| panic!("killed at {call} {at}: {error}"));
            let log = data.log().unwrap_or_else(|error| panic!("killed at {call} {at}: {error}"));
            data.snapshots().unwrap_or_else(|error| panic!("killed at {call} {at}: {error}"));
            let voted = String::from_utf8_lossy(&output.stdout).contains("voted");
            assert!(!voted || log.vote().is_some(), "killed at {call} {at}: the vote is lost");
        }
    }
    println!("killed {ends} times");
}
