//! Counts the heap allocations and instructions of one allocation with its release.
//!
//! The counts cover the Rust client and three nodes, from the request to the history, without TLS and the disk of the
//! log. A simulation has no noise, so a test can compare them with recorded values. That finds losses of a few percent,
//! which no benchmark can.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use futures::future::try_join_all;
use mimalloc::MiMalloc;
use portwarden_client::{Client, ClientError, Options, v1};
use portwarden_server::{Lifecycle, Retention};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cluster::{Cluster, Connector, Settings};
use crate::world::{HostId, World};
use crate::{ARGUMENTS, runner};

/// A count may differ from the recorded one by this much.
const TOLERANCE_PERCENT: u64 = 5;
const CALLERS: usize = 128;
const WORKERS: usize = 16;
const ROUNDS: usize = 2;
const PAIRS: u64 = (CALLERS * ROUNDS) as u64;
const TIMEOUT: Duration = Duration::from_secs(10);
const LABEL: &str = "heap allocations for one allocation and its release: ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// The client combines the concurrent calls
    Batch,
    /// Each call is a request
    Unary,
}

impl Workload {
    /// The recorded heap allocations, and the recorded instructions of an unoptimised build for x86-64.
    fn recorded(self) -> (u64, u64) {
        match self {
            Workload::Batch => (66, 1_723_000),
            Workload::Unary => (215, 3_683_000),
        }
    }
}

thread_local! {
    static HEAP_ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// The allocator of the server, with a counter.
pub struct CountingAllocator;

// SAFETY: each method passes its arguments on to a correct allocator. The default of `realloc` calls them.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HEAP_ALLOCATIONS.set(HEAP_ALLOCATIONS.get() + 1);
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}

/// Runs each workload under callgrind, and compares its counts with the recorded ones.
pub fn test_counts() {
    let mut changes = Vec::new();
    for &workload in Workload::value_variants() {
        let name = format!("{workload:?}").to_lowercase();
        let profile = tempfile::NamedTempFile::new().unwrap();
        let output = Command::new("valgrind")
            .args(["--quiet", "--tool=callgrind", "--toggle-collect=*Fleet::count_pairs"])
            .arg(format!("--callgrind-out-file={}", profile.path().display()))
            .arg(std::env::current_exe().unwrap())
            .env(ARGUMENTS, format!("--cost {name}"))
            .output()
            .expect("valgrind is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let number_after = |label: &str, text: &str| -> u64 {
            text.lines().find_map(|line| line.strip_prefix(label)?.parse().ok()).expect(label)
        };
        let allocations = number_after(LABEL, &String::from_utf8_lossy(&output.stdout));
        let profile = std::fs::read_to_string(profile.path()).unwrap();
        let instructions = number_after("summary: ", &profile) / PAIRS;
        println!("{name}: {allocations} heap allocations, {instructions} instructions");

        let recorded = workload.recorded();
        let differs = |now: u64, then: u64| now.abs_diff(then) * 100 > then * TOLERANCE_PERCENT;
        if differs(allocations, recorded.0)
            || cfg!(target_arch = "x86_64") && differs(instructions, recorded.1)
        {
            changes
                .push(format!("{name}: {:?}, recorded {recorded:?}", (allocations, instructions)));
        }
    }
    assert!(
        changes.is_empty(),
        "{changes:?}; record the new counts in {}, and explain an increase in the commit message",
        file!()
    );
}

/// Runs a workload in this process, and prints its heap allocations.
pub fn count(workload: Workload) -> ExitCode {
    let dir = runner::enter_simulation(1);
    let mut fleet = Fleet::start(workload);
    // The first round opens the connections and fills the buffers.
    fleet.allocate_and_release(0);
    fleet.write_history();
    println!("{LABEL}{}", fleet.count_pairs() / PAIRS);
    drop(dir);
    std::process::exit(0)
}

/// Three nodes with registered workers, and a client of their leader.
struct Fleet {
    world: World,
    cluster: Cluster,
    scheduler: HostId,
    client: Client,
}

impl Fleet {
    fn start(workload: Workload) -> Fleet {
        let mut world = World::new(1);
        let settings = Settings {
            snapshot_every: u32::MAX.into(),
            checkpoint_every: u32::MAX.into(),
            lifecycle: Lifecycle::default(),
            disk_latency: Duration::ZERO,
            sizing: None,
            history: Retention::default(),
        };
        let mut cluster = Cluster::new(&mut world, Path::new("."), 1..4, settings);
        (0..3).for_each(|at| cluster.start(&mut world, at));
        let leader = loop {
            assert!(world.step().is_empty() && world.now() < TIMEOUT, "the cluster has no leader");
            let Some(leader) = cluster.leader() else { continue };
            break cluster.endpoints().swap_remove(leader);
        };
        let scheduler = world.add_host("scheduler");
        world.start(scheduler, || Box::pin(std::future::pending()));
        let connector =
            Connector { net: world.net.clone(), from: scheduler, endpoints: vec![leader] };
        let options = Options { combines_calls: workload == Workload::Batch, ..Options::default() };
        let client = world.within(scheduler, || Client::from_channels(connector.open(), options));
        let mut fleet = Fleet { world, cluster, scheduler, client: client.unwrap() };
        let client = fleet.client.clone();
        fleet.run_on(scheduler, async move {
            for name in (0..WORKERS).map(worker) {
                client.worker_register(&name, spec_of(&name)).await.unwrap();
            }
        });
        fleet
    }

    /// Returns the heap allocations of [`PAIRS`] pairs. Callgrind counts the instructions of this function.
    #[inline(never)]
    fn count_pairs(&mut self) -> u64 {
        let before = HEAP_ALLOCATIONS.get();
        (1..=ROUNDS).for_each(|round| self.allocate_and_release(round));
        self.write_history();
        HEAP_ALLOCATIONS.get() - before
    }

    fn allocate_and_release(&mut self, round: usize) {
        let client = self.client.clone();
        let released = self.run_on(self.scheduler, async move {
            let allocate = |caller| client.allocate(vec![claim(round * CALLERS + caller)]);
            let granted = try_join_all((0..CALLERS).map(allocate)).await?;
            let held = granted.iter().flat_map(|granted| &granted.allocations);
            try_join_all(held.map(|held| client.release(&held.name, held.token))).await?;
            Ok::<_, ClientError>(())
        });
        released.unwrap();
    }

    /// Waits until each node has applied all changes, and has written its history.
    fn write_history(&mut self) {
        let nodes: Vec<_> =
            self.cluster.nodes.iter().map(|slot| (slot.host, slot.node().unwrap())).collect();
        let revision = nodes.iter().map(|(_, node)| node.table().state.revision).max().unwrap();
        for (host, node) in nodes {
            while node.table().state.revision < revision {
                self.step();
            }
            let history = Arc::clone(node.history());
            let flush = async move { history.flush(revision, Instant::now() + TIMEOUT).await };
            self.run_on(host, flush).unwrap();
        }
    }

    fn run_on<T: 'static>(&mut self, host: HostId, work: impl Future<Output = T> + 'static) -> T {
        let (done, mut result) = oneshot::channel();
        self.world.spawn(host, async { drop(done.send(work.await)) });
        loop {
            self.step();
            if let Ok(result) = result.try_recv() {
                return result;
            }
        }
    }

    fn step(&mut self) {
        assert_eq!((self.world.step(), self.world.panics()), (vec![], vec![]));
    }
}

fn worker(number: usize) -> String {
    format!("worker-{}", number % WORKERS)
}

fn spec_of(worker: &str) -> v1::WorkerSpec {
    let ranges = vec![v1::PortRange { name: "service".into(), first: 10_000, last: 10_999 }];
    v1::WorkerSpec { address: format!("{worker}.example"), ranges, ..Default::default() }
}

fn claim(number: usize) -> v1::Claim {
    let ports = Some(v1::port_request::Ports::Count(1));
    v1::Claim {
        name: format!("instance-{number}"),
        uid: format!("{number:016x}"),
        placement: Some(v1::claim::Placement::Worker(worker(number))),
        ports: vec![v1::PortRequest { ports, ..Default::default() }],
        bound: true,
        ..Default::default()
    }
}
