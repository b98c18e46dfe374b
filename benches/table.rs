//! Micro-benchmarks of single commands, in the table, the codec, snapshots and the log.
//! `cargo bench` runs them. They are not part of the tests, and no limit applies to their results.

use std::collections::{HashMap, VecDeque};
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use portwarden_storage::codec::{Batch, MembershipRecord, SnapshotHead, decode_payload};
use portwarden_storage::{LogRecord, LogStore, SnapshotFile, write_snapshot};
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Allocation, Applied, Claim, Command, GpuSpec, LabelValue, Millis, Origin, Outcome, Placement,
    Policy, Port, Ports, RangeSpec, ReleaseFacts, Selector, State, WorkerSpec, apply, digest,
};

/// The time for the confirmation in all allocations.
const SPAN: Millis = Millis(600_000);
/// Allocations that are held at the same time in the group "in turns".
const IN_FLIGHT: u64 = 2048;

/// The numbers of workers to measure. `cargo test` only checks that each benchmark works, and uses
/// one small table: an unoptimised build would fill the large ones for minutes.
fn sizes(measured: &[u32]) -> &[u32] {
    if std::env::args().any(|arg| arg == "--bench") { measured } else { &[32] }
}

/// A table with 50 000 allocations on 1 000 workers.
fn half_full() -> State {
    filled(sizes(&[1_000])[0], 50)
}

fn port(number: u64) -> Port {
    Port::new("port", number).expect("a port")
}

/// Applies a command, which must succeed.
fn done(state: &mut State, command: &Command) -> Applied {
    let (applied, _) = apply(state, &Origin::default(), command);
    assert!(applied.outcome.is_ok(), "{applied:?}");
    applied
}

/// A table with this number of workers. Each worker has 100 ports and one label.
fn table(workers: u32) -> State {
    table_of(workers, 1)
}

/// The same with this number of labels on each worker.
fn table_of(workers: u32, labels: usize) -> State {
    let mut state = State::default();
    for i in 0..workers {
        let value: LabelValue = format!("z{}", i % 10).parse().expect("a value");
        let keys = ["zone", "rack", "model", "pool"].map(|key| key.parse().expect("a key"));
        let spec = WorkerSpec {
            address: format!("{}.example", worker(i)),
            labels: keys.into_iter().map(|key| (key, value.clone())).take(labels).collect(),
            ranges: vec![RangeSpec {
                name: "service".parse().expect("a name"),
                first: port(40_000),
                last: port(40_099),
            }],
            reserved: Default::default(),
            gpus: vec![GpuSpec {
                index: 0,
                uuid: String::new(),
                model: "RTX4090".into(),
                memory_bytes: 24 << 30,
                ..GpuSpec::default()
            }],
            identity: None,
            ..WorkerSpec::default()
        };
        done(&mut state, &Command::RegisterWorker { name: worker(i), spec });
    }
    state
}

fn worker(i: u32) -> portwarden_table::WorkerName {
    format!("worker-{i:06}").parse().expect("a name")
}

fn claim(name: &str, placement: Placement) -> Claim {
    Claim { placement, bound: true, ..make::claim(name, "w").uid("uid-1").count(1) }
}

fn allocate(claims: Vec<Claim>) -> Command {
    Command::allocate(claims, SPAN)
}

/// Allocates, and returns the allocations.
fn allocate_all(state: &mut State, claims: Vec<Claim>) -> Vec<Arc<Allocation>> {
    let applied = done(state, &allocate(claims));
    let Ok(Outcome::Allocated { allocations, .. }) = applied.outcome else { panic!("granted") };
    allocations.into_vec()
}

fn release(state: &mut State, held: Vec<Arc<Allocation>>) {
    for held in held {
        let (name, facts) = (held.name().clone(), ReleaseFacts::by_holder(held.token));
        done(state, &Command::Release { name, facts });
    }
}

/// Allocates and releases, so that the size of the table stays the same.
fn pair(state: &mut State, name: &str, placement: Placement) {
    let held = allocate_all(state, vec![claim(name, placement)]);
    release(state, held);
}

/// A table in which `held` ports of each worker are allocated.
fn filled(workers: u32, held: u32) -> State {
    fill(table(workers), workers, held)
}

fn fill(mut state: State, workers: u32, held: u32) -> State {
    for j in 0..held {
        for i in 0..workers {
            let at = Placement::Worker(worker(scattered(i.into(), workers)));
            done(&mut state, &allocate(vec![claim(&format!("held-{i:06}-{j:02}"), at)]));
        }
    }
    state
}

/// Returns the worker for a turn. Each worker has its turn once before any has its second, but
/// neighbours do not follow each other. Requests of schedulers have no order either, and accessing
/// the workers in memory order would take only a third of the time.
fn scattered(turn: u64, workers: u32) -> u32 {
    const STRIDE: u64 = 48_271;
    (turn * STRIDE % u64::from(workers)) as u32
}

/// Allocates one port on each of the next [`IN_FLIGHT`] workers.
fn allocate_in_turns(state: &mut State, workers: u32, next: &mut u64) -> Vec<Arc<Allocation>> {
    let mut held = Vec::new();
    for _ in 0..IN_FLIGHT {
        *next += 1;
        let at = Placement::Worker(worker(scattered(*next, workers)));
        held.extend(allocate_all(state, vec![claim(&format!("i{next}"), at)]));
    }
    held
}

fn allocate_and_release_in_turns(state: &mut State, workers: u32, next: &mut u64) {
    let held = allocate_in_turns(state, workers, next);
    release(state, held);
}

/// The simplest table that grants each port only once and stores its holder. It consists of hash
/// maps that share nothing with other views, and it has no quarantine, labels, leases or revisions.
/// Its speed is the upper limit for any table.
struct MinimalTable {
    workers: HashMap<String, MinimalWorker>,
    held: HashMap<String, Box<MinimalAllocation>>,
    granted: u64,
}

struct MinimalWorker {
    free: VecDeque<u16>,
    holders: Box<[u64; 100]>,
}

struct MinimalAllocation {
    worker: String,
    uid: String,
    at: u16,
    token: u64,
}

impl MinimalTable {
    fn new(workers: u32) -> MinimalTable {
        let fresh = || MinimalWorker { free: (0..100).collect(), holders: Box::new([0; 100]) };
        let workers = (0..workers).map(|i| (worker(i).to_string(), fresh())).collect();
        MinimalTable { workers, held: HashMap::new(), granted: 0 }
    }

    fn allocate(&mut self, name: &str, on: u32) -> u64 {
        assert!(!self.held.contains_key(name), "the name is free");
        let worker = worker(on).to_string();
        let table = self.workers.get_mut(&worker).expect("it was made");
        let at = table.free.pop_front().expect("a free port");
        self.granted += 1;
        let token = self.granted;
        table.holders[usize::from(at)] = token;
        let held = MinimalAllocation { worker, uid: "uid-1".into(), at, token };
        self.held.insert(name.into(), Box::new(held));
        token
    }

    fn release(&mut self, name: &str, token: u64) {
        let held = self.held.remove(name).expect("it is held");
        assert_eq!((held.token, held.uid.as_str()), (token, "uid-1"));
        let table = self.workers.get_mut(&held.worker).expect("it was made");
        assert_eq!(std::mem::take(&mut table.holders[usize::from(held.at)]), token);
        table.free.push_back(held.at);
    }

    fn allocate_and_release_in_turns(&mut self, workers: u32, next: &mut u64) {
        let mut held = Vec::new();
        for _ in 0..IN_FLIGHT {
            *next += 1;
            let name = format!("i{next}");
            held.push((self.allocate(&name, scattered(*next, workers)), name));
        }
        held.iter().for_each(|(token, name)| self.release(name, *token));
    }
}

fn bench_apply(c: &mut Criterion) {
    let mut group = c.benchmark_group("apply");
    group.throughput(Throughput::Elements(2)).measurement_time(Duration::from_secs(3));
    for &workers in sizes(&[10, 1_000, 10_000]) {
        let mut state = filled(workers, 50);
        let mut next = 0;
        group.bench_function(format!("allocate+release, one worker of {workers}"), |b| {
            b.iter(|| {
                next += 1;
                pair(&mut state, &format!("i{next}"), Placement::Worker(worker(0)));
            });
        });
        group.bench_function(format!("allocate+release, spread over {workers}"), |b| {
            b.iter(|| {
                next += 1;
                let at = scattered(next, workers);
                pair(&mut state, &format!("i{next}"), Placement::Worker(worker(at)));
            });
        });
        let selector = Selector::parse("zone=z3").expect("a selector");
        let select = Placement::Select { selector, policy: Policy::Binpack };
        group.bench_function(format!("allocate+release, by label of {workers}"), |b| {
            b.iter(|| {
                next += 1;
                pair(&mut state, &format!("i{next}"), select.clone());
            });
        });
        // A clone of the table exists, so shared data is copied before it is changed.
        group.bench_function(
            format!("allocate+release with a clone, one worker of {workers}"),
            |b| {
                b.iter(|| {
                    next += 1;
                    let view = state.clone();
                    pair(&mut state, &format!("i{next}"), Placement::Worker(worker(0)));
                    black_box(view);
                });
            },
        );
    }
    group.finish();
    // Eight full batches have this many allocations in flight. Each one is on the next worker.
    let mut group = c.benchmark_group("in turns");
    group.throughput(Throughput::Elements(2 * IN_FLIGHT)).measurement_time(Duration::from_secs(5));
    for &workers in sizes(&[1_000, 100_000]) {
        let mut state = filled(workers, 2);
        let mut next = 0;
        group.bench_function(format!("2048 pairs, on {workers}"), |b| {
            b.iter(|| allocate_and_release_in_turns(&mut state, workers, &mut next));
        });
        // An allocation by label first has to update the index of free capacity.
        let selector = Selector::parse("zone=z3").expect("a selector");
        let select = Placement::Select { selector, policy: Policy::Binpack };
        group.bench_function(format!("one by label after 2048 on named workers, {workers}"), |b| {
            b.iter_custom(|rounds| {
                let mut took = Duration::ZERO;
                for _ in 0..rounds {
                    let held = allocate_in_turns(&mut state, workers, &mut next);
                    let began = Instant::now();
                    pair(&mut state, "selected", select.clone());
                    took += began.elapsed();
                    release(&mut state, held);
                }
                took
            });
        });
    }
    // Each label of a worker adds an index that must be updated, and there is always one more.
    for (labels, &workers) in itertools::iproduct!([0, 4], sizes(&[1_000, 100_000])) {
        let mut state = fill(table_of(workers, labels), workers, 2);
        let mut next = 0;
        group.bench_function(format!("2048 pairs, {labels} labels each, on {workers}"), |b| {
            b.iter(|| allocate_and_release_in_turns(&mut state, workers, &mut next));
        });
    }
    for &workers in sizes(&[1_000, 100_000]) {
        let mut minimal = MinimalTable::new(workers);
        for i in 0..2 * workers {
            minimal.allocate(&format!("held-{i}"), scattered(i.into(), workers));
        }
        let mut next = 0;
        group.bench_function(format!("2048 pairs in a minimal table of {workers}"), |b| {
            b.iter(|| minimal.allocate_and_release_in_turns(workers, &mut next));
        });
    }
    group.finish();
    let mut group = c.benchmark_group("gang");
    for ports in [1, 8] {
        group.throughput(Throughput::Elements(64 * u64::from(ports)));
        let mut state = half_full();
        let mut round = 0;
        group.bench_function(format!("64 claims of {ports} ports, allocated and released"), |b| {
            b.iter(|| {
                round += 1;
                let claims = (0..64).map(|i| {
                    let mut claim =
                        claim(&format!("g{round}-{i}"), Placement::Worker(worker(i % 32)));
                    claim.ports[0].ports = Ports::Count(ports);
                    claim
                });
                let held = allocate_all(&mut state, claims.collect());
                release(&mut state, held);
            });
        });
    }
    group.finish();
}

fn bench_digest(c: &mut Criterion) {
    let state = half_full();
    c.bench_function("digest of 50 000 allocations", |b| b.iter(|| digest(black_box(&state))));
}

/// Writes a snapshot to memory, and reads it back as at the start of a node, with a check of all
/// invariants.
fn bench_snapshots(c: &mut Criterion) {
    let state = half_full();
    let mut bytes = Vec::new();
    let head = SnapshotHead {
        last: None,
        membership_at: None,
        membership: MembershipRecord { configs: Vec::new(), nodes: Default::default() },
    };
    write_snapshot(&mut bytes, &head, &state).expect("written");
    let mut group = c.benchmark_group("snapshot of 50 000 allocations");
    group.throughput(Throughput::Bytes(bytes.len() as u64)).sample_size(20);
    group.bench_function("write", |b| {
        b.iter(|| {
            bytes.clear();
            write_snapshot(&mut bytes, &head, black_box(&state)).expect("written");
        });
    });
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("one.snap");
    std::fs::write(&path, &bytes).expect("written");
    group.bench_function("read", |b| {
        b.iter(|| SnapshotFile::read(&path).and_then(|file| file.load()).expect("read"));
    });
    group.finish();
}

fn bench_codec(c: &mut Criterion) {
    let commands: Vec<_> = (0..256)
        .map(|i| allocate(vec![claim(&format!("instance-{i}"), Placement::Worker(worker(i)))]))
        .collect();
    let mut group = c.benchmark_group("codec");
    group.throughput(Throughput::Elements(256));
    let encode = || Batch::new(Millis(1), commands.clone());
    group.bench_function("encode 256 commands", |b| b.iter(|| black_box(encode())));
    let bytes = encode().payload().clone();
    group.bench_function("decode 256 commands", |b| {
        b.iter(|| black_box(decode_payload(&bytes)).expect("it was encoded"));
    });
    group.finish();
}

fn bench_log(c: &mut Criterion) {
    let dir = tempfile::tempdir().expect("a directory");
    let log = LogStore::open(&dir.path().join("log")).expect("a log");
    let mut index = 0;
    let mut group = c.benchmark_group("log");
    group.measurement_time(Duration::from_secs(3));
    for (name, entries, bytes) in
        [("one small entry", 1, 200), ("one entry of 32 KiB", 1, 32 << 10)]
    {
        group.bench_function(format!("append and flush {name}"), |b| {
            b.iter_batched(
                || {
                    let records = (0..entries).map(|_| {
                        index += 1;
                        let at = portwarden_storage::codec::Position { term: 1, node: 1, index };
                        LogRecord::new(at, vec![7; bytes])
                    });
                    records.collect::<Vec<_>>()
                },
                |records| {
                    let (done, waited) = std::sync::mpsc::channel();
                    let notify = Box::new(move || done.send(()).expect("it waits"));
                    log.append(records, notify).expect("appended");
                    waited.recv().expect("flushed");
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

criterion_group!(benches, bench_apply, bench_digest, bench_snapshots, bench_codec, bench_log);
criterion_main!(benches);
