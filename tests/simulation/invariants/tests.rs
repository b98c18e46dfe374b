//! Violates each invariant on purpose, because a check that cannot fail proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use portwarden_raft::{LeaderId, LogId, Membership, Metrics, StoredMembership, Vote, position};
use portwarden_server::NodeId;
use portwarden_storage::codec::{self, Ballot, Member, MembershipRecord, Payload};
use portwarden_storage::{DataDir, LogRecord, SimulatedDisk};
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Claim, Event, LeaseId, Millis, Policy, RequestOptions, Revision, State, WorkerSpec, apply,
};

use super::ends::Ends;
use super::{Invariants, NodeView, Violation, idleness, queue, ranks, slots, successors, tables};
use crate::notebooks;

/// Runs all cases, and fails if a line in this directory creates a violation that no case causes.
pub fn each_invariant_can_fail() {
    let mut cases = Cases::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        violate_votes(&mut cases).await;
        violate_logs(&mut cases).await;
        violate_quorums(&mut cases).await;
        violate_replicas(&mut cases).await;
    });
    violate_rules(&mut cases);
    violate_slots(&mut cases);
    violate_successors(&mut cases);
    violate_ranks(&mut cases);

    assert_eq!(cases.failed_checks, checks_in_source(), "each check needs a case in {}", file!());
}

/// The name of a file, and a line in it.
type SourceLine = (String, u32);

fn file_name(path: impl AsRef<Path>) -> String {
    path.as_ref().file_name().unwrap().to_string_lossy().into()
}

fn checks_in_source() -> BTreeSet<SourceLine> {
    let this_file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file!());
    let files = fs::read_dir(this_file.parent().unwrap()).unwrap();

    let mut checks = BTreeSet::new();
    for path in files.map(|file| file.unwrap().path()).filter(|path| *path != this_file) {
        let source = fs::read_to_string(&path).unwrap();
        let lines = (1..).zip(source.lines()).filter(|(_, line)| line.contains("Violation::new"));
        checks.extend(lines.map(|(number, _)| (file_name(&path), number)));
    }
    checks
}

#[derive(Default)]
struct Cases {
    failed_checks: BTreeSet<SourceLine>,
}

impl Cases {
    #[track_caller]
    fn expect(&mut self, expected: &str, result: Result<(), Violation>) {
        let Err(Violation { text, check }) = result else { panic!("no violation: {expected}") };
        assert!(text.contains(expected), "expected {expected:?}, but got {text:?}");
        self.failed_checks.insert((file_name(check.file()), check.line()));
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: LeaderId { term, node_id: 1 }, index }
}

/// Returns a node that has synced these entries of node 1, and its vote for node 1 in this term.
async fn node(id: NodeId, term: u64, payloads: &[Payload]) -> NodeView {
    let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
    let log = DataDir::simulated(dir.path(), id, disk.clone()).unwrap().log().unwrap();
    for (index, payload) in (0..).zip(payloads) {
        let record = LogRecord::new(position(&log_id(term, index)), codec::encode_payload(payload));
        log.append(vec![record], Box::new(|| ())).unwrap();
    }
    log.save_vote(Ballot { term, node: 1, committed: true }).await;

    let mut metrics = Metrics::new_initial(id);
    metrics.vote = Vote::new_committed(term, 1);
    metrics.state = if id == 1 { ServerState::Leader } else { ServerState::Follower };
    let (purged, last) = log.bounds();
    let table = Arc::default();
    NodeView { id, process: 1, log, has_recovered: true, disk, metrics, table, last, purged }
}

/// Like [`node`], and the node has committed all its entries.
async fn committed(id: NodeId, term: u64, payloads: &[Payload]) -> NodeView {
    let mut view = node(id, term, payloads).await;
    view.metrics.local_committed = view.last.map(|last| log_id(term, last.index));
    view
}

fn with_table(mut view: NodeView, applied: Option<u64>, revision: u64) -> NodeView {
    let table = Arc::make_mut(&mut view.table);
    table.applied = applied.map(|index| log_id(1, index));
    table.state.revision = Revision(revision);
    view
}

/// Checks a step of the simulation in which only this node runs, and no other disk has any entry.
fn step(invariants: &mut Invariants, view: NodeView) -> Result<(), Violation> {
    let disks = [(view.id, view.disk.clone())].into();
    invariants.check(&[view], &disks, &mut Vec::new())
}

fn first_step(view: NodeView) -> Result<(), Violation> {
    step(&mut Invariants::default(), view)
}

/// Returns the invariants after a first step, which must be valid.
#[track_caller]
fn after(view: NodeView) -> Invariants {
    let mut invariants = Invariants::default();
    assert_eq!(step(&mut invariants, view).map_err(|violation| violation.text), Ok(()));
    invariants
}

/// Returns three voters, of which node 2 has this address.
fn voters(address: &str) -> MembershipRecord {
    let mut nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, Member::default())).collect();
    nodes.insert(2, Member { peer: address.into(), ..Member::default() });
    MembershipRecord { configs: vec![[1, 2, 3].into()], nodes }
}

async fn violate_votes(cases: &mut Cases) {
    let mut unsynced = node(2, 1, &[]).await;
    unsynced.metrics.vote = Vote::new(2, 3);
    cases.expect("durability", first_step(unsynced));

    let mut seen = after(node(1, 1, &[]).await);
    let restarted = NodeView { process: 2, ..node(1, 1, &[]).await };
    cases.expect("election safety", step(&mut seen, restarted));

    let mut seen = after(node(2, 2, &[]).await);
    seen.ended(2);
    cases.expect("the vote of node 2", step(&mut seen, node(2, 1, &[]).await));

    seen.monotonic.wiped(2);
    cases.expect("lost its disk", step(&mut seen, node(2, 2, &[]).await));
}

async fn violate_logs(cases: &mut Cases) {
    let blank = [Payload::Blank];
    for (expected, next) in [
        ("log matching", node(3, 1, &[Payload::Membership(voters("a"))]).await),
        ("committed entries persist", committed(3, 2, &blank).await),
        ("leader completeness", node(1, 2, &[]).await),
        ("the commit of node 2", node(2, 1, &blank).await),
    ] {
        let mut seen = after(committed(2, 1, &blank).await);
        cases.expect(expected, step(&mut seen, next));
    }

    let mut purged = committed(2, 1, &[Payload::Blank, Payload::Blank]).await;
    purged.purged = Some(position(&log_id(1, 0)));
    cases.expect("missed the committed entry 0", first_step(purged));
}

async fn violate_quorums(cases: &mut Cases) {
    let mut leader = committed(1, 1, &[Payload::Blank]).await;
    let MembershipRecord { configs, nodes } = voters("a");
    let membership = Membership::new(configs, nodes).unwrap();
    leader.metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
    cases.expect("committed on a majority", first_step(leader));

    let moved = ["a", "b"].map(|address| Payload::Membership(voters(address)));
    cases.expect("moves node 2 from a to b", first_step(committed(3, 1, &moved).await));
}

async fn violate_replicas(cases: &mut Cases) {
    let replica = async |applied, revision| {
        with_table(committed(2, 1, &[Payload::Blank]).await, applied, revision)
    };
    cases.expect("has a different table", first_step(replica(Some(0), 7).await));
    cases.expect("is not committed", first_step(replica(Some(1), 0).await));

    let mut seen = after(replica(Some(0), 0).await);
    cases.expect("the applied entry of node 2", step(&mut seen, replica(None, 0).await));

    let mut seen = after(replica(None, 7).await);
    cases.expect("the revision of node 2", step(&mut seen, replica(None, 6).await));
    seen.ended(2);
    cases.expect("revision after a restart", step(&mut seen, replica(None, 6).await));
}

/// Forges events for a table in which `a` holds the only GPU for 10 s, and `b` waits.
fn violate_rules(cases: &mut Cases) {
    let job = |name| [make::claim(name, "w").gpus_alone(1)];
    let limited = RequestOptions { time: Some(Millis(10_000)), ..Default::default() };
    let mut state = State::default();
    for command in [
        make::grant_lease(60_000),
        make::register("w", make::spec(&[], &[80])),
        make::submit(&job("a"), limited),
        make::submit(&job("b"), make::waiting(LeaseId(1))),
    ] {
        apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
    }
    let mut held = state.allocation(&make::instance("a")).unwrap().clone();
    let stopping = [Event::Stopping(held.clone())];
    let tick = make::tick(&state, 1_000);

    let mut ends = Ends::default();
    let granted = [Event::Allocated(held.clone())];
    assert!(ends.check(&make::allocate(&job("a")), &granted, Duration::ZERO).is_ok());
    cases.expect("ends: a", ends.check(&tick, &stopping, Duration::from_millis(9_999)));

    let stop = make::stop_idle("b", &[&held]);
    cases.expect("its usage is unknown", idleness::check(&stop, &stopping));
    Arc::make_mut(&mut held).grant.by = Some(notebooks::OWNERS[0].into());
    cases.expect("without a warning", idleness::check(&stop, &[Event::Stopping(held)]));

    // The request vanishes. Planted bugs break the other promises of the queue.
    cases.expect("queue: ", queue::check_step(&state, &tick, &[], &State::default()));

    state.revision = Revision(0);
    cases.expect("table invariants", tables::check_table(&state, "node 1"));
}

/// Checks the commands of a correct replacement against the tables of other steps.
fn violate_slots(cases: &mut Cases) {
    let spec = || make::spec(&[("s", 1, 9)], &[]);
    let start = |name, worker| {
        let slot = Some(make::instance("s"));
        make::allocate(&[Claim { slot, ..make::claim(name, worker).count(1) }])
    };
    let mut state = State::default();
    let mut step = |command| {
        let (applied, events) = apply(&mut state, &make::ORIGIN, &command);
        applied.outcome.unwrap();
        (command, events, state.clone())
    };

    step(make::register("v", WorkerSpec { identity: Some(make::booted("b")), ..spec() }));
    step(make::register("w", spec()));
    let (.., in_contact) = step(start("s.old", "v"));
    let (.., lost) = step(make::lose("v"));
    let (grant, granted, loading) = step(start("s.new", "w"));
    let token = loading.allocation(&make::instance("s.new")).unwrap().token;
    let (confirm, confirmed, replaced) = step(make::confirm("s.new", token, 0));

    cases.expect("is in contact", slots::check(&in_contact, &grant, &granted, &loading));
    cases.expect("is stopped before", slots::check(&lost, &grant, &granted, &replaced));
    cases.expect("stays although", slots::check(&loading, &confirm, &confirmed, &loading));
}

/// The events are checked against a table from before them.
fn violate_ranks(cases: &mut Cases) {
    let mut state = State::default();
    for worker in ["v", "w"] {
        apply(&mut state, &make::ORIGIN, &make::register(worker, make::spec(&[], &[24])));
    }
    let first = make::claim("s.a", "any").select("", Policy::Spread).gpus_alone(1);
    let grant = make::allocate(&make::ranks(make::with_ranks(first, 2)));

    let empty = state.clone();
    let (_, granted) = apply(&mut state, &make::ORIGIN, &grant);
    cases.expect("without all others", ranks::check(&granted, &empty));

    let release = make::release("s.a", state.allocation(&make::instance("s.a")).unwrap().token);
    let (_, released) = apply(&mut state.clone(), &make::ORIGIN, &release);
    cases.expect("runs on without", ranks::check(&released, &state));
}

/// The table lacks the successor's request when the old server ends.
fn violate_successors(cases: &mut Cases) {
    let slot = Some(make::instance("s"));
    let server = |name| Claim { slot: slot.clone(), ..make::claim(name, "w").gpus_alone(1) };
    let mut state = State::default();
    apply(&mut state, &make::ORIGIN, &make::grant_lease(10_000));
    apply(&mut state, &make::ORIGIN, &make::register("w", make::spec(&[], &[24])));
    apply(&mut state, &make::ORIGIN, &make::allocate(&[server("s.old")]));
    let token = state.allocation(&make::instance("s.old")).unwrap().token;

    let mut followed = Default::default();
    let mut check = |mut state: State, command| {
        let (applied, events) = apply(&mut state, &make::ORIGIN, &command);
        applied.outcome.unwrap();
        successors::check(&mut followed, &command, &events, &state)
    };
    let replace = make::succeed("s.old", token, server("s.new"), LeaseId(1), 0);
    assert!(check(state.clone(), replace).is_ok());
    cases.expect("has ended without one", check(state, make::release("s.old", token)));
}
