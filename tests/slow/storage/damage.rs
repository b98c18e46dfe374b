//! Damaged files. A test stops one node, damages a file in its data directory, and starts it again.
//! The node must either recover, or exit with an error that names the file. It must never serve a
//! wrong table.
//!
//! `PORTWARDEN_ROUNDS` sets the number of rounds, and `PORTWARDEN_SEED` repeats a run. The first
//! rounds damage each file once, and the rest random ones.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use portwarden_client::{Client, Options};
use portwarden_proto::v1;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::random::number_from_env;
use portwarden_runner::wait::wait_for;
use portwarden_storage::FATAL_EXIT;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The default number of rounds.
const ROUNDS: u64 = 12;
/// The time within which a damaged node must serve or exit.
const LIMIT: Duration = Duration::from_secs(10);

/// The complete table at each revision since the first allocation.
type History = BTreeMap<u64, Vec<v1::Allocation>>;

/// Three nodes, a client, and the expected table at each revision.
struct TestCluster {
    cluster: Cluster,
    runtime: tokio::runtime::Runtime,
    client: Client,
    history: History,
    next: u64,
    rng: StdRng,
}

impl TestCluster {
    /// Starts the cluster, and makes 150 changes.
    fn start(seed: u64) -> TestCluster {
        let cluster = Cluster::start_with(3, &["--snapshot-every", "40"]);
        cluster.worker("w", 49_999);
        let (runtime, client) = connect_client(&cluster);
        let mut test = TestCluster {
            cluster,
            runtime,
            client,
            history: History::new(),
            next: 0,
            rng: StdRng::seed_from_u64(seed),
        };
        test.write(150);
        test
    }

    /// Allocates or releases this many times, and records the table after each change. No other
    /// client changes the table.
    fn write(&mut self, times: u64) {
        for _ in 0..times {
            let mut table = self.history.last_entry().map(|e| e.get().clone()).unwrap_or_default();
            let release = self.rng.random_ratio(1, 3) && !table.is_empty();
            let revision = if release {
                let gone = table.remove(self.rng.random_range(0..table.len()));
                let released = self.client.release(&gone.name, gone.token);
                self.runtime.block_on(released).expect("a release").revision
            } else {
                let ports = v1::PortRequest {
                    ports: Some(v1::port_request::Ports::Count(1)),
                    ..Default::default()
                };
                let claim = v1::Claim {
                    name: format!("i{:06}", self.next),
                    placement: Some(v1::claim::Placement::Worker("w".into())),
                    ports: vec![ports],
                    bound: true,
                    ..Default::default()
                };
                self.next += 1;
                let granted = self.runtime.block_on(self.client.allocate(vec![claim]));
                let granted = granted.expect("an allocation");
                table.extend(granted.allocations);
                granted.revision
            };
            table.sort_by(|a, b| a.name.cmp(&b.name));
            self.history.insert(revision, table);
        }
    }

    /// The latest revision, and the table at that revision.
    fn newest(&self) -> (u64, &Vec<v1::Allocation>) {
        let (revision, table) = self.history.last_key_value().expect("something was written");
        (*revision, table)
    }

    /// Asserts that a linearizable read returns the latest table.
    fn check_cluster(&self) {
        let listed = self.runtime.block_on(self.client.list(v1::ListRequest::default()));
        let listed = listed.expect("a list");
        assert_eq!(&listed.items, self.newest().1, "at revision {}", listed.revision);
    }

    /// Reads the copy of one node (a stale read), and asserts that it equals the table at its
    /// revision. Returns the revision, or `None` if the node does not respond.
    fn check_copy(&self, at: usize) -> Option<u64> {
        let endpoint = vec![self.cluster.nodes[at].client()];
        let listed = self.runtime.block_on(async {
            let options = Options { timeout: Duration::from_millis(300), ..Options::default() };
            let client = Client::connect(endpoint, options).expect("a client");
            let read = Some(v1::ReadOptions { stale: true, min_revision: 0 });
            client.list(v1::ListRequest { read, ..Default::default() }).await
        });
        let listed = listed.ok()?;
        let then = self.history.get(&listed.revision);
        // The history lacks the revisions before the first allocation.
        let then = then.unwrap_or_else(|| panic!("no table ever had revision {}", listed.revision));
        assert_eq!(&listed.items, then, "node {at} at revision {}", listed.revision);
        Some(listed.revision)
    }

    /// Starts a damaged node, and waits until it serves the latest table or exits. Returns `None`
    /// if it recovered, or else its log since `log_start`.
    fn start_damaged(&mut self, at: usize, log_start: usize) -> Option<String> {
        self.cluster.spawn(at);
        let began = Instant::now();
        wait_for("a damaged node to serve or to end", || {
            let late = began.elapsed() > LIMIT;
            if let Some(code) = self.cluster.try_exit_code(at) {
                assert_ne!(code, 0, "the node must exit with an error");
                assert!(!late, "the node exited only after {:?}", began.elapsed());
                return Some(Some(self.cluster.log(at)[log_start..].to_string()));
            }
            if self.check_copy(at).is_some_and(|revision| revision >= self.newest().0) {
                return Some(None);
            }
            assert!(!late, "neither served nor ended within {LIMIT:?}");
            None
        })
    }
}

/// Copies a directory with everything in it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for item in fs::read_dir(from).expect("a directory") {
        let item = item.expect("an entry").path();
        let target = to.join(item.file_name().expect("a name"));
        if item.is_dir() {
            copy(&item, &target);
        } else {
            fs::copy(&item, &target).expect("a copy");
        }
    }
}

/// All files below a directory, sorted by path. It leaves out the files that a node has renamed to
/// `*.damaged`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for item in fs::read_dir(dir).expect("a directory") {
        let item = item.expect("an entry").path();
        if item.is_dir() {
            files.extend(self::files(&item));
        } else {
            files.push(item);
        }
    }
    files.retain(|file| file.extension().is_none_or(|e| e != "damaged"));
    files.sort();
    files
}

/// Damages a file in a random way: it flips a bit, overwrites or zeroes some bytes, or truncates
/// the file. Returns a description.
fn damage(path: &Path, rng: &mut StdRng) -> String {
    let mut bytes = fs::read(path).expect("it reads");
    let place = rng.random_range(0..bytes.len().max(1));
    let what = match rng.random_range(0..4) {
        _ if bytes.is_empty() => "is empty".into(),
        0 => {
            bytes[place] ^= 1 << rng.random_range(0..8);
            format!("a bit of byte {place} flipped")
        }
        1 => {
            let end = (place + 64).min(bytes.len());
            rng.fill(&mut bytes[place..end]);
            format!("bytes {place} to {end} at random")
        }
        2 => {
            let end = (place + 4096).min(bytes.len());
            bytes[place..end].fill(0);
            format!("bytes {place} to {end} zeroed")
        }
        _ => {
            bytes.truncate(place);
            format!("truncated to {place} bytes")
        }
    };
    fs::write(path, bytes).expect("it is written");
    what
}

/// Whether an error names the damaged file or one of its directories, and a solution.
fn is_named(log: &str, file: &Path) -> bool {
    let named = file.ancestors().take(3).any(|path| log.contains(&path.display().to_string()));
    let solutions = ["join on an empty data directory", "start the build that wrote it"];
    named && solutions.iter().any(|text| log.contains(text))
}

#[test]
fn damaged_node_recovers_or_exits() {
    let rounds = number_from_env("PORTWARDEN_ROUNDS").unwrap_or(ROUNDS);
    let seed =
        number_from_env("PORTWARDEN_SEED").unwrap_or_else(|| rand::rng().random_range(0..1 << 32));
    eprintln!(
        "PORTWARDEN_ROUNDS={rounds} PORTWARDEN_SEED={seed} cargo test --test slow damaged_node \
         -- --nocapture"
    );
    let mut test = TestCluster::start(seed);
    let (mut recovered, mut refused) = (0, 0);
    let backup = test.cluster.dir().join("backup");
    for round in 0..rounds {
        let at = test.rng.random_range(0..3);
        let log_start = test.cluster.log(at).len();
        assert_eq!(test.cluster.terminate(at), Some(0));
        // The other nodes get some changes that the damaged node lacks.
        test.write(5);
        let dir = test.cluster.data_dir(at);
        copy(&dir, &backup);
        let files = files(&dir);
        let file = match files.get(round as usize) {
            Some(file) => file.clone(),
            None => files[test.rng.random_range(0..files.len())].clone(),
        };
        let what = damage(&file, &mut test.rng);
        let name = file.strip_prefix(&dir).expect("it is in there").display();
        match test.start_damaged(at, log_start) {
            None => {
                recovered += 1;
                eprintln!("round {round}: node {at}, {name} {what}: recovered");
            }
            Some(log) => {
                refused += 1;
                let error = log.lines().rev().find(|line| line.starts_with("error"));
                let error = error.unwrap_or("");
                eprintln!("round {round}: node {at}, {name} {what}: {error}");
                assert!(is_named(error, &file), "{what}: {log}");
                // The node has not served any request since it was stopped. So its original data is
                // still valid.
                fs::remove_dir_all(&dir).expect("the removal");
                copy(&backup, &dir);
                test.cluster.spawn(at);
            }
        }
        fs::remove_dir_all(&backup).expect("the removal");
        test.check_cluster();
        wait_for("the node to have the latest table", || {
            test.check_copy(at).filter(|revision| *revision >= test.newest().0)
        });
    }
    eprintln!("{rounds} damaged nodes: {recovered} recovered automatically, {refused} exited");
}

/// If the leader did not exit, it would send the same damaged snapshot again and again, and the
/// member would always reject it.
#[test]
fn leader_exits_if_a_member_needs_its_damaged_snapshot() {
    let mut test = TestCluster::start(1);
    let leader = test.cluster.leader();
    // No other snapshot may be written before a member needs the damaged one.
    wait_for("a recent snapshot", || {
        test.write(1);
        let index = |of| test.cluster.metric(leader, of);
        let since = index("portwarden_log_applied_index")? - index("portwarden_snapshot_index")?;
        (since < 5.0).then_some(())
    });
    let dir = test.cluster.data_dir(leader).join("snapshots");
    let newest = files(&dir).into_iter().max().expect("a snapshot");
    let file = fs::OpenOptions::new().read(true).write(true).open(&newest).expect("it opens");
    let (middle, mut byte) = (file.metadata().expect("its size").len() / 2, [0]);
    file.read_exact_at(&mut byte, middle).expect("it reads");
    file.write_all_at(&[!byte[0]], middle).expect("it writes");

    let joins = test.cluster.add_joining(4);
    test.cluster.spawn(joins);
    assert_eq!(test.cluster.ended(leader), Some(FATAL_EXIT));
    let log = test.cluster.log(leader);
    assert!(log.contains("a snapshot that a member needs is damaged"), "{log}");
    test.cluster.spawn(leader);

    // Without a snapshot, the new member serves the empty table, which the history lacks.
    wait_for("the new member to install a snapshot", || {
        let installed = test.cluster.metric(joins, "portwarden_snapshots_installed_total")?;
        (installed > 0.0).then_some(())
    });
    for at in [leader, joins] {
        wait_for("the node to have the latest table", || {
            test.check_copy(at).filter(|revision| *revision >= test.newest().0)
        });
    }
    assert!(newest.with_extension("damaged").exists());
    test.check_cluster();
}

/// A file with a newer format version: the node names the file and the version, and exits before it
/// serves any request.
#[test]
fn newer_format_version_is_refused_in_every_file() {
    let mut test = TestCluster::start(1);
    let at = 2;
    assert_eq!(test.cluster.terminate(at), Some(0));
    let dir = test.cluster.data_dir(at);
    let snapshots = files(&dir.join("snapshots"));
    assert_eq!(snapshots.len(), 2);
    let patch = |path: &Path, change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = fs::read(path).expect("it reads");
        change(&mut bytes);
        fs::write(path, bytes).expect("it is written");
    };
    let digit = |bytes: &mut Vec<u8>| {
        let place = bytes.iter().position(|b| *b == b'\n').expect("a line") - 1;
        bytes[place] = b'9';
    };
    let slots = |bytes: &mut Vec<u8>| {
        for slot in [0, 4096] {
            bytes[slot + 4] = 9;
        }
    };
    type Change<'a> = &'a dyn Fn(&mut Vec<u8>);
    let cases: [(PathBuf, Change, &str); 4] = [
        (dir.join("identity"), &digit, "the data directory has format version 9"),
        (dir.join("log/mark"), &slots, "the log's mark has format version 9"),
        (snapshots[0].clone(), &|bytes| bytes[7] = 9, "the snapshot has format version 9"),
        (snapshots[1].clone(), &|bytes| bytes[7] = 9, "the snapshot has format version 9"),
    ];
    for (file, change, message) in cases {
        let sound = fs::read(&file).expect("it reads");
        patch(&file, change);
        let log_start = test.cluster.log(at).len();
        let log = test.start_damaged(at, log_start).expect("it must not start");
        assert!(log.contains(message), "{message}: {log}");
        assert!(log.contains(&file.display().to_string()), "{log}");
        assert!(log.contains("start the build that wrote it"), "{log}");
        fs::write(&file, sound).expect("it is written");
    }
    // The log entries, the vote and the log positions are values in sled. The test changes them
    // there.
    let values: [(&str, &[u8], usize, &str); 4] = [
        ("entries", b"", 0, "the log has format version 9"),
        ("meta", b"vote", 1, "vote has format version 9"),
        ("meta", b"purged", 1, "log position has format version 9"),
        ("meta", b"committed", 1, "log position has format version 9"),
    ];
    for (tree, key, byte, message) in values {
        let change = |put: Option<Vec<u8>>| {
            let db = wait_for("sled's lock", || sled::open(dir.join("log")).ok());
            let tree = db.open_tree(tree).expect("a tree");
            let first = tree.first().expect("it reads");
            let key =
                if key.is_empty() { first.expect("an entry").0.to_vec() } else { key.to_vec() };
            let old = tree.get(&key).expect("it reads").expect("a value").to_vec();
            let mut new = old.clone();
            new[byte] = 9;
            tree.insert(key, put.unwrap_or(new)).expect("it is written");
            db.flush().expect("a flush");
            old
        };
        let old = change(None);
        let log_start = test.cluster.log(at).len();
        let log = test.start_damaged(at, log_start).expect("it must not start");
        assert!(log.contains(message), "{message}: {log}");
        change(Some(old));
    }
    test.cluster.spawn(at);
    wait_for("the node to have the latest table", || {
        test.check_copy(at).filter(|revision| *revision >= test.newest().0)
    });
}
