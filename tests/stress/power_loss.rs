//! Power losses at random moments under load. Each node runs on a
//! [`lossy_fs`](portwarden_runner::lossy_fs) disk that drops unsynced data.
//!
//! Several clients allocate and release ports without pause, and record each response. After a
//! power loss the test compares the table with these records: no acknowledged change may be lost.
//!
//! `PORTWARDEN_ROUNDS` sets the number of power losses, and `PORTWARDEN_SEED` repeats a run.
//! `scripts/power-cuts` runs 200 of them. The tests need root and /dev/fuse.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::lossy_fs::{Cut, Disk};
use portwarden_runner::problems::{self, Kind};
use portwarden_runner::random::number_from_env;
use portwarden_runner::wait::wait_for;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The default number of power losses.
const ROUNDS: u64 = 8;
const CLIENTS: u64 = 6;
/// Log entries between two snapshots. The small value makes nodes write snapshots and purge their
/// log during the test.
const SNAPSHOT_EVERY: &str = "150";

/// The last response that a client got for one allocation.
#[derive(Debug, Clone, PartialEq)]
enum LastReply {
    Granted {
        token: u64,
        ports: BTreeSet<(String, u32)>,
    },
    Released,
    /// A request is in flight, or it failed without a definite result. The change may or may not
    /// have happened.
    Unknown,
}

/// The responses that all clients got, by name of the allocation, and the progress of the test.
#[derive(Default)]
struct Records {
    replies: Mutex<BTreeMap<String, LastReply>>,
    /// The number of successful requests.
    acknowledged: AtomicU64,
    /// The number of requests with an unknown outcome.
    unknown: AtomicU64,
    /// Tells the clients to stop.
    done: AtomicBool,
}

impl Records {
    fn set(&self, name: &str, reply: LastReply) {
        self.replies.lock().insert(name.into(), reply);
    }

    fn snapshot(&self) -> BTreeMap<String, LastReply> {
        self.replies.lock().clone()
    }

    fn acknowledge(&self, name: &str, reply: LastReply) {
        self.set(name, reply);
        self.acknowledged.fetch_add(1, Ordering::AcqRel);
    }
}

/// The pairs (worker, port) of an allocation.
fn held(allocation: &v1::Allocation) -> BTreeSet<(String, u32)> {
    allocation.ports.iter().map(|port| (allocation.worker.clone(), port.number)).collect()
}

fn ports(count: u32) -> Vec<v1::PortRequest> {
    let ports = Some(v1::port_request::Ports::Count(count));
    vec![v1::PortRequest { ports, ..Default::default() }]
}

/// The value of a successful request, or `None` if the outcome is unknown. Panics on any other
/// error.
fn known_result<T>(what: &str, result: Result<T, ClientError>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. }) => None,
        Err(error) => panic!("{what}: {error}"),
    }
}

/// Allocates two ports at a time, and releases two thirds of the allocations, until the test is
/// done.
async fn write_until_done(client: Client, me: u64, seed: u64, records: &Records) {
    let mut rng = StdRng::seed_from_u64(seed ^ me);
    for round in 0.. {
        if records.done.load(Ordering::Acquire) {
            return;
        }
        let name = format!("c{me}-{round}");
        records.set(&name, LastReply::Unknown);
        let claim = v1::Claim {
            name: name.clone(),
            uid: name.clone(),
            placement: Some(v1::claim::Placement::Worker(format!("w{}", me % 2))),
            ports: ports(2),
            bound: true,
            ..Default::default()
        };
        let Some(granted) = known_result(&name, client.allocate(vec![claim]).await) else {
            records.unknown.fetch_add(1, Ordering::AcqRel);
            continue;
        };
        let allocation = &granted.allocations[0];
        let token = allocation.token;
        records.acknowledge(&name, LastReply::Granted { token, ports: held(allocation) });
        if rng.random_ratio(2, 3) {
            records.set(&name, LastReply::Unknown);
            match known_result(&name, client.release(&name, token).await) {
                Some(_) => records.acknowledge(&name, LastReply::Released),
                None => {
                    records.unknown.fetch_add(1, Ordering::AcqRel);
                }
            }
        }
    }
}

/// Compares a table with the recorded responses, and returns a description of each violation.
///
/// Clients may continue while the table is read. So the test passes the records from before and
/// after the read, and only checks allocations whose record did not change in between.
fn violations(
    table: &[v1::Allocation],
    before: &BTreeMap<String, LastReply>,
    after: &BTreeMap<String, LastReply>,
) -> Vec<String> {
    let mut violations = Vec::new();
    let by_name: BTreeMap<_, _> = table.iter().map(|a| (a.name.as_str(), a)).collect();
    let mut owners: BTreeMap<(String, u32), &str> = BTreeMap::new();
    for allocation in table {
        for port in held(allocation) {
            if let Some(other) = owners.insert(port.clone(), &allocation.name) {
                violations.push(format!("{port:?} is held by {other} and {}", allocation.name));
            }
        }
        if !after.contains_key(&allocation.name) {
            violations.push(format!("no client requested {}", allocation.name));
        }
    }
    for (name, reply) in before.iter().filter(|(name, reply)| after.get(*name) == Some(reply)) {
        match (reply, by_name.get(name.as_str())) {
            (LastReply::Granted { .. }, None) => violations.push(format!("{name} was lost")),
            (LastReply::Granted { token, ports }, Some(found))
                if *token != found.token || *ports != held(found) =>
            {
                violations.push(format!("{name} differs from the granted allocation: {found:?}"));
            }
            (LastReply::Released, Some(_)) => violations.push(format!("{name} is still held")),
            _ => {}
        }
    }
    violations
}

/// Three nodes on lossy disks, two workers, and a client of all nodes.
struct LossyCluster {
    cluster: Cluster,
    disks: Vec<Disk>,
    client: Client,
    runtime: tokio::runtime::Runtime,
}

impl Drop for LossyCluster {
    /// Kills the nodes before it unmounts their disks. Otherwise the temporary directory could not
    /// be removed.
    fn drop(&mut self) {
        self.disks.iter().for_each(Disk::resume);
        self.cluster.kill_all();
        self.disks.clear();
    }
}

impl LossyCluster {
    fn start() -> LossyCluster {
        LossyCluster::start_with(SNAPSHOT_EVERY)
    }

    fn start_with(snapshot_every: &str) -> LossyCluster {
        let mut cluster = Cluster::prepare(3);
        let mut disks = Vec::new();
        for at in 0..3 {
            disks.push(Disk::mount(&cluster.dir().join(format!("disk-{at}"))).expect("a disk"));
            cluster.nodes[at].data_dir = cluster.dir().join(format!("disk-{at}/data"));
        }
        cluster.add_flag("--snapshot-every", snapshot_every);
        for at in 0..3 {
            cluster.spawn(at);
        }
        cluster.leader();
        let (runtime, client) = connect_client(&cluster);
        for worker in ["w0", "w1"] {
            let range = v1::PortRange { name: "all".into(), first: 10_000, last: 65_000 };
            let spec = v1::WorkerSpec {
                address: "127.0.0.1".into(),
                ranges: vec![range],
                ..Default::default()
            };
            runtime.block_on(client.worker_register(worker, spec)).expect("a worker");
        }
        LossyCluster { cluster, disks, client, runtime }
    }

    /// Runs `what` while the given number of clients write. It stops the clients even if `what`
    /// panics.
    fn while_writing<T>(
        &mut self,
        (clients, seed): (u64, u64),
        records: &Records,
        what: impl FnOnce(&mut LossyCluster) -> T,
    ) -> T {
        let handle = self.runtime.handle().clone();
        std::thread::scope(|scope| {
            for me in 0..clients {
                let (client, handle) = (self.client.clone(), handle.clone());
                scope.spawn(move || handle.block_on(write_until_done(client, me, seed, records)));
            }
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| what(self)));
            records.done.store(true, Ordering::Release);
            outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Kills these nodes, and then simulates a power loss on their disks. `all` drops all unsynced
    /// data, otherwise a random part of it.
    fn cut(&mut self, nodes: &[usize], rng: &mut StdRng, all: bool) {
        for at in nodes {
            self.cluster.kill(*at);
        }
        for at in nodes {
            self.disks[*at].cut(if all { Cut::ForgetsAll } else { Cut::ForgetsSome(rng) });
        }
    }

    /// Appends at least this many bytes to the log, with large allocate commands.
    fn pile_up(&self, bytes: usize) {
        let labels = (0..32).map(|i| (format!("{i:0>63}"), format!("{i:0>63}")));
        let labels: BTreeMap<_, _> = labels.collect();
        let gang = |gang: usize| {
            let claim = |i| v1::Claim {
                name: format!("pile-{gang}-{i}"),
                uid: "pile".into(),
                // There is no such worker, so the command is refused. Its log entry is written all
                // the same.
                placement: Some(v1::claim::Placement::Worker("nowhere".into())),
                ports: ports(1),
                labels: labels.clone(),
                ..Default::default()
            };
            (0..64).map(claim).collect::<Vec<_>>()
        };
        let bytes_each = 64 * 32 * 2 * 63;
        for number in 0..bytes.div_ceil(bytes_each) {
            let refused = self.runtime.block_on(self.client.allocate(gang(number)));
            let refused = refused.expect_err("the worker does not exist");
            assert!(refused.to_string().contains("nowhere"), "{refused}");
        }
    }

    /// All allocations, from a linearizable read.
    fn table(&self) -> Vec<v1::Allocation> {
        wait_for("the table", || {
            let listed = self.runtime.block_on(self.client.list(v1::ListRequest::default()));
            known_result("the list", listed).map(|listing| listing.items)
        })
    }

    /// Panics if the table contradicts the recorded responses.
    fn check(&self, records: &Records) {
        let before = records.snapshot();
        let table = self.table();
        let found = violations(&table, &before, &records.snapshot());
        assert!(found.is_empty(), "{found:#?}");
    }

    /// Waits until clients got this many more successful responses.
    fn wait_for_acknowledged(&mut self, records: &Records, more: u64) {
        let enough = records.acknowledged.load(Ordering::Acquire) + more;
        wait_for("clients to make progress", || {
            self.cluster.assert_running();
            (records.acknowledged.load(Ordering::Acquire) >= enough).then_some(())
        });
    }
}

/// No acknowledged change is lost in a power loss of one, two or all nodes (field failures
/// sled-1351 and sled-1452).
#[test]
fn power_cuts_lose_nothing() {
    let rounds = number_from_env("PORTWARDEN_ROUNDS").unwrap_or(ROUNDS);
    let seed =
        number_from_env("PORTWARDEN_SEED").unwrap_or_else(|| rand::rng().random_range(0..1 << 32));
    let replay = format!(
        "PORTWARDEN_ROUNDS={rounds} PORTWARDEN_SEED={seed} cargo test --test stress power_cuts \
         -- --nocapture"
    );
    eprintln!("{replay}");
    let mut test = LossyCluster::start();
    let mut rng = StdRng::seed_from_u64(seed);
    let records = Records::default();
    let began = Instant::now();
    let mut cuts = [0; 4];

    test.while_writing((CLIENTS, seed), &records, |test| {
        for round in 1..=rounds {
            test.wait_for_acknowledged(&records, rng.random_range(1..40));
            let count = [1, 1, 2, 3, 3][rng.random_range(0..5)];
            let mut nodes: Vec<usize> = (0..3).collect();
            while nodes.len() > count {
                nodes.remove(rng.random_range(0..nodes.len()));
            }
            let all = rng.random();
            test.cut(&nodes, &mut rng, all);
            cuts[count] += 1;
            // Sometimes the node stays down long enough to miss some log entries.
            if count == 1 && rng.random() {
                test.wait_for_acknowledged(&records, rng.random_range(1..20));
            }
            for at in &nodes {
                test.cluster.spawn(*at);
            }
            test.check(&records);
            let acknowledged = records.acknowledged.load(Ordering::Acquire);
            let kind = if all { "all" } else { "some" };
            eprintln!(
                "round {round}: nodes {nodes:?} forgot {kind}; {acknowledged} calls acknowledged, \
                 {:.0?}",
                began.elapsed()
            );
        }
    });

    test.check(&records);
    let syncs: u64 = test.disks.iter().map(Disk::syncs).sum();
    eprintln!(
        "{rounds} cuts in {:.0?} ({} of one node, {} of two, {} of all): {} calls acknowledged, {} \
         of unknown outcome, {} allocations in the table, {syncs} syncs; nothing was lost",
        began.elapsed(),
        cuts[1],
        cuts[2],
        cuts[3],
        records.acknowledged.load(Ordering::Acquire),
        records.unknown.load(Ordering::Acquire),
        test.table().len(),
    );
}

/// The leader would keep ever more entries in memory, because the others commit without its disk.
/// So it transfers its leadership after a while.
#[test]
fn leader_with_hanging_disk_transfers_leadership() {
    let mut test = LossyCluster::start();
    let records = Records::default();
    let leader = test.cluster.leader();
    test.while_writing((1, 1), &records, |test| {
        test.wait_for_acknowledged(&records, 10);
        test.disks[leader].hang();
        // Writes continue, because the two followers are a majority.
        test.wait_for_acknowledged(&records, 10);
        assert_eq!(test.cluster.leader(), leader);
        test.pile_up(40 << 20);
        let leads = |at: usize| test.cluster.metric(at, "portwarden_is_leader") == Some(1.0);
        wait_for("another node to lead", || (0..3).find(|at| *at != leader && leads(*at)));
        test.wait_for_acknowledged(&records, 10);
        wait_for("the node to log that its disk hangs", || {
            test.cluster.log(leader).contains("the disk accepts no log entries").then_some(())
        });
        // The node still responds to every request, so only `status` shows that the cluster has
        // lost a replica.
        let id = test.cluster.nodes[leader].id;
        wait_for("status to name the node that accepts no entries", || {
            let status = test.cluster.cli(&["status", "-o", "json"]).ok();
            problems::member_has(&status, id, Kind::DiskHangs).then_some(())
        });
        test.disks[leader].resume();
        let waits = |at: usize| test.cluster.metric(at, "portwarden_log_waits_seconds");
        wait_for("the disk to write all waiting entries", || {
            (waits(leader) < Some(1.0)).then_some(())
        });
        test.wait_for_acknowledged(&records, 10);
    });
    test.check(&records);
    assert_eq!(records.unknown.load(Ordering::Acquire), 0);
    assert_eq!(test.cluster.log(leader).matches("transferring leadership").count(), 1);
}

/// The follower responds to each request, but its disk is slower than the writes. Without a
/// snapshot the leader would have to keep its log for this follower, and the log would grow without
/// bound.
#[test]
fn slow_follower_gets_snapshot_and_log_is_purged() {
    let mut test = LossyCluster::start_with("15");
    let records = Records::default();
    let leader = test.cluster.leader();
    let slow = (leader + 1) % 3;
    let snapshots_received = |test: &LossyCluster| {
        test.cluster.log(slow).matches("receiving a snapshot from the leader").count()
    };
    test.while_writing((CLIENTS, 1), &records, |test| {
        for _ in 0..3 {
            test.wait_for_acknowledged(&records, 10);
            let before = snapshots_received(test);
            test.disks[slow].slow(Duration::from_secs(1));
            wait_for("the slow follower to receive a snapshot", || {
                (snapshots_received(test) > before).then_some(())
            });
            test.disks[slow].slow(Duration::ZERO);
            let index = |at, name| test.cluster.metric(at, name).unwrap_or_default();
            let written = index(leader, "portwarden_log_last_index");
            wait_for("the log to be purged", || {
                (index(leader, "portwarden_log_purged_index") > written).then_some(())
            });
            wait_for("the follower to catch up", || {
                (index(slow, "portwarden_log_applied_index") > written).then_some(())
            });
        }
    });
    test.check(&records);
}

/// Checks the tests above: if the disks ignore syncs, acknowledged changes are lost, and the check
/// finds that.
#[test]
fn check_detects_disks_that_ignore_syncs() {
    let mut test = LossyCluster::start();
    let records = Records::default();
    let write = |test: &LossyCluster, count: u64| {
        test.runtime.block_on(async {
            let writing = write_until_done(test.client.clone(), 0, 1, &records);
            let enough = async {
                while records.acknowledged.load(Ordering::Acquire) < count {
                    tokio::task::yield_now().await;
                }
                records.done.store(true, Ordering::Release);
            };
            tokio::join!(writing, enough);
        });
        records.done.store(false, Ordering::Release);
    };
    test.disks.iter().for_each(Disk::lie);
    write(&test, 30);
    let before = records.snapshot();
    assert!(before.values().any(|reply| matches!(reply, LastReply::Granted { .. })));
    let mut rng = StdRng::seed_from_u64(0);
    test.cut(&[0, 1, 2], &mut rng, true);
    for at in 0..3 {
        test.cluster.spawn(at);
    }
    let found = violations(&test.table(), &before, &before);
    assert!(found.iter().any(|violation| violation.contains("was lost")), "{found:?}");
}

/// Tests the lossy file system itself.
#[test]
fn file_system_keeps_only_synced_data() {
    let dir = tempfile::tempdir().expect("a directory");
    let root = dir.path().join("disk");
    let disk = Disk::mount(&root).expect("a disk");
    let sync = |path: &Path| fs::File::open(path).and_then(|f| f.sync_all()).expect("a sync");

    let mut file = fs::File::create(root.join("kept")).expect("a file");
    file.write_all(b"synced").expect("a write");
    file.sync_all().expect("a sync");
    fs::write(root.join("renamed"), "old").expect("a file");
    sync(&root.join("renamed"));
    fs::create_dir(root.join("dir")).expect("a directory");
    sync(&root);
    file.write_all(b" and more").expect("a write");
    fs::write(root.join("unnamed"), "synced, but its name was not").expect("a file");
    sync(&root.join("unnamed"));
    fs::write(root.join("dir/inner"), "x").expect("a file");
    fs::rename(root.join("renamed"), root.join("new")).expect("a rename");
    drop(file);
    assert_eq!(fs::read_to_string(root.join("kept")).expect("it reads"), "synced and more");
    assert_eq!(fs::read_to_string(root.join("new")).expect("it reads"), "old");

    disk.cut(Cut::ForgetsAll);
    let names = |dir: &Path| -> BTreeSet<String> {
        let list = fs::read_dir(dir).expect("a directory");
        list.map(|e| e.expect("an entry").file_name().into_string().expect("UTF-8")).collect()
    };
    assert_eq!(names(&root), ["dir", "kept", "renamed"].map(String::from).into());
    assert_eq!(names(&root.join("dir")), BTreeSet::new());
    assert_eq!(fs::read_to_string(root.join("kept")).expect("it reads"), "synced");
    assert_eq!(fs::read_to_string(root.join("renamed")).expect("it reads"), "old");
}
