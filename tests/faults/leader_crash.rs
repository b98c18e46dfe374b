//! The smallest fault run, which needs no root: concurrent schedulers compete for a few ports,
//! while the leader of three real nodes is killed. The checkers of all fault runs then judge their
//! history.
//!
//! The history and the report of the last run that passed are in `target/tmp/leader-crash`.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use portwarden_client::{Client, Options};
use portwarden_grpc::replay::Request;
use portwarden_harness::caller::{Caller, Credentials};
use portwarden_harness::history::{Record, Recorder};
use portwarden_harness::linearizability::Verdict;
use portwarden_harness::watcher::Watcher;
use portwarden_harness::workload::{self, Actor, WORKLOADS};
use portwarden_runner::node::{Node, PEER_PORT, loopback_addresses};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::leaders;
use crate::run::{AVAILABLE_WITHIN, header};

/// The number of changes before the crash, while the former leader is down, and after its restart.
const CHANGES_PER_PHASE: u64 = 150;
/// The factor by which the schedulers pause longer than in other fault runs, because other tests
/// run at the same time.
const PACE: u32 = 4;

#[tokio::test]
async fn concurrent_schedulers_never_share_a_port_although_the_leader_is_killed() {
    let dir = tempfile::tempdir().expect("a temporary directory").keep();
    let history = dir.join("history.jsonl");
    println!("check again: scripts/faults --check {}", history.display());
    record(&dir, &history).await;
    assert_eq!(crate::check_file(&history), Ok(Verdict::Valid));
    let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join("leader-crash");
    std::fs::create_dir_all(&kept).expect("a directory in target/tmp");
    for file in ["history.jsonl", crate::REPORT] {
        std::fs::copy(dir.join(file), kept.join(file)).expect("the run has written the file");
    }
    std::fs::remove_dir_all(dir).expect("the nodes have ended");
}

/// Runs the nodes in `dir`, with one scheduler for each workload, and writes their history.
async fn record(dir: &Path, history: &Path) {
    let seed = rand::random();
    let header = header("cargo test --test faults leader_crash".into(), seed, true);
    let recorder = Arc::new(Recorder::create(history, header).expect("a new file"));
    let mut nodes = Node::new_cluster(&loopback_addresses()[..3], PEER_PORT, dir);
    nodes.iter_mut().for_each(start);
    let addresses: Vec<_> = nodes.iter().map(Node::client).collect();
    let anonymous = Credentials::default();
    let caller = |at| Caller::new(recorder.clone(), 0, anonymous.connect(&addresses), at);
    let options = Options { timeout: AVAILABLE_WITHIN, ..Options::default() };
    let client = Client::connect(addresses.clone(), options).expect("a client");

    let mut operator = caller(0);
    for worker in workload::workers() {
        let register = Request::Register(worker);
        wait_for("a registration", async || operator.call(register.clone()).await.ok()).await;
    }
    let delivered = Arc::new(AtomicU64::new(0));
    let watcher = Watcher {
        recorder: recorder.clone(),
        number: 0,
        worker: String::new(),
        delivered: delivered.clone(),
    };
    let watch = tokio::spawn(watcher.follow(caller(0)));
    let wait_for_changes = async |changes| {
        let table = client.list(Default::default()).await.expect("a majority serves");
        let wanted = table.revision + changes;
        let is_delivered = || delivered.load(Ordering::Acquire) >= wanted;
        wait_for("the watch to deliver the changes", async || is_delivered().then_some(())).await;
    };

    let workloads = WORKLOADS.iter().chain(workload::schedulers::CLIENTS);
    let schedulers = (1..).zip(workloads).map(|(me, workload)| {
        let rng = StdRng::seed_from_u64(seed ^ u64::from(me));
        let endpoints = anonymous.connect(&addresses);
        workload.run(Actor::new(recorder.clone(), me, endpoints, rng, &anonymous), PACE)
    });
    let crash = async {
        wait_for_changes(CHANGES_PER_PHASE).await;
        let leader = wait_for("a leader", async || {
            let leader = client.status().await.ok()?.leader;
            nodes.iter().position(|node| node.id == leader)
        })
        .await;
        let (from, what) = (recorder.elapsed(), format!("node {}", nodes[leader].id));
        nodes[leader].kill();
        wait_for_changes(CHANGES_PER_PHASE).await;
        start(&mut nodes[leader]);
        recorder.put(|at| Record::Injected { from, at, kind: "kill-leader".into(), what });
        wait_for_changes(CHANGES_PER_PHASE).await;
    };
    let sampler = leaders::record(recorder.clone(), anonymous.connect(&addresses));
    tokio::select! {
        _ = join_all(schedulers) => unreachable!("a workload never ends"),
        () = sampler => unreachable!("the sampler never ends"),
        () = crash => {}
    }

    // The checker compares this last listing with all acknowledged changes.
    let list = Request::List(Default::default());
    wait_for("a listing", async || operator.call(list.clone()).await.ok()).await;
    wait_for_changes(0).await;
    watch.abort();
    recorder.flush();
}

fn start(node: &mut Node) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_portwarden"));
    node.start(command.args(node.serve_args())).expect("the node starts");
}

/// Calls `poll` until it returns a value. Panics after [`AVAILABLE_WITHIN`].
async fn wait_for<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + AVAILABLE_WITHIN;
    loop {
        if let Some(value) = poll().await {
            return value;
        }
        assert!(Instant::now() < deadline, "waited {AVAILABLE_WITHIN:?} for {what}");
        sleep(Duration::from_millis(20)).await;
    }
}
