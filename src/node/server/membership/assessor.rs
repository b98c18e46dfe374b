//! Collects the facts for the [verdicts](super::verdict) while this node leads.
//!
//! Raft's metrics have the heartbeats and the lag. Each member reports its disk in a probe.
//!
//! These facts can be seconds old, and in an idle cluster nothing reveals a hanging disk. So before
//! a change that could cost the quorum, the leader writes a blank *test entry* into the log. Only
//! the members that have stored it then count as healthy. This works for members of any version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use portwarden_proto::peer::connection_attempt::Outcome;
use portwarden_raft::{Member, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::member_change::{LowSpace, NarrowLinks, NotChanged};
use super::probe::{PROBE_TIMEOUT, Prober};
use super::progress::{Behind, Standstills};
use super::report::Role;
use super::roster::{Roster, Standing};
use super::verdict::{Facts, Verdict};
use super::view::{MembershipView, POLL_INTERVAL};
use crate::common::outcome::Deadline;
use crate::common::ticks::ticks;
use crate::replica::Replica;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the report about a disk counts. One lost probe must not end a stall.
const DISK_REPORT_TTL: Duration = Duration::from_secs(5);
/// A lost packet also blocks the heartbeats behind it, until the connection is replaced. So a stuck
/// member counts as silent only after this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change waits for a silent or stalled member. A new leader has had no responses yet,
/// and a busy machine can pause for a moment.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// A retry within this time continues with the test entry of the previous attempt. A slow disk can
/// need longer for the entry than one attempt of a client lasts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// An older test entry says too little about the members that have stored it.
const TEST_ENTRY_TTL: Duration = Duration::from_secs(10);
/// Time that is kept free before the caller's deadline, so that an error with details still
/// arrives.
pub(super) const RESPONSE_MARGIN: Duration = Duration::from_millis(300);

pub(crate) struct Assessor {
    replica: Arc<Replica>,
    prober: Arc<Prober>,
    disks: Mutex<BTreeMap<NodeId, DiskReport>>,
    standstills: Mutex<Standstills>,
    lacked_test_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// The test entry for which the last attempt at a change has waited in vain, and until when.
    unfinished_test: Mutex<Option<(TestEntry, Instant)>>,
}

struct DiskReport {
    wait: Option<Duration>,
    low_space: Option<LowSpace>,
    received_at: Instant,
}

#[derive(Clone, Copy)]
struct TestEntry {
    /// The member that the change concerns. Only a retry of that change can use the entry again.
    subject: NodeId,
    term: u64,
    index: u64,
    written_at: Instant,
}

impl Assessor {
    pub(super) fn new(replica: Arc<Replica>, prober: Arc<Prober>) -> Assessor {
        Assessor {
            replica,
            prober,
            disks: Mutex::default(),
            standstills: Mutex::default(),
            lacked_test_at: Mutex::default(),
            unfinished_test: Mutex::default(),
        }
    }

    /// Runs on every node, and follows the disks and the progress of the members while it leads.
    pub async fn run(self: Arc<Self>) {
        let mut every = ticks(PROBE_INTERVAL);
        while self.replica.runs() {
            every.tick().await;
            let view = MembershipView::of(&self.replica);
            if view.leads().is_ok() {
                self.probe_all(&view, view.members().into_keys()).await;
            }
            self.disks.lock().retain(|_, report| report.received_at.elapsed() < DISK_REPORT_TTL);
            self.update_standstills();
        }
    }

    /// Only members with a recent report count, so that one that was down has time to catch up.
    fn update_standstills(&self) {
        let view = MembershipView::of(&self.replica);
        let running: Vec<NodeId> = self.disks.lock().keys().copied().collect();
        let behind = running.into_iter().filter_map(|id| self.behind(&view, id));
        self.standstills.lock().update(behind);
    }

    fn behind(&self, view: &MembershipView, member: NodeId) -> Option<Behind> {
        if view.lag(member) == 0 || self.replica.network.is_receiving_snapshot(member) {
            return None;
        }
        Some(Behind { member, term: view.term(), acknowledged: view.acknowledged(member) })
    }

    /// Updates the reports about these disks. A new leader has none yet.
    pub(super) async fn probe_all(
        &self,
        view: &MembershipView,
        members: impl IntoIterator<Item = NodeId>,
    ) {
        join_all(members.into_iter().map(|id| self.probe(view, id))).await;
    }

    /// Updates the report about a member's disk. Returns whether the member runs and has responded.
    pub(super) async fn probe(&self, view: &MembershipView, id: NodeId) -> bool {
        let Ok(member) = view.member(id) else { return false };
        let Some(report) = self.prober.ask(id, member, PROBE_TIMEOUT).await else { return false };

        let free_bytes = report.details.free_bytes;
        let low_space = report.details.low_space.then_some(LowSpace { free_bytes });
        let disk = DiskReport { wait: report.disk_wait, low_space, received_at: Instant::now() };
        self.disks.lock().insert(id, disk);
        report.role != Role::Starting
    }

    /// Lets these members send large messages to each other, and returns the links that lose them.
    /// Heartbeats and test entries are small, so the verdicts do not show such links.
    pub(super) async fn find_narrow_links(
        &self,
        view: &MembershipView,
        members: &BTreeSet<NodeId>,
    ) -> NarrowLinks {
        let checks = members.iter().map(|&id| async move {
            let member = view.member(id).ok()?;
            Some((id, self.prober.ask_for_connections(id, member, PROBE_TIMEOUT).await?))
        });

        let mut narrow = NarrowLinks::new();
        for (caller, check) in join_all(checks).await.into_iter().flatten() {
            for attempt in check.attempts.iter().filter(|tried| members.contains(&tried.target)) {
                if attempt.outcome() == Outcome::LargeMessageLost {
                    narrow.insert([caller.min(attempt.target), caller.max(attempt.target)]);
                }
            }
        }
        narrow
    }

    /// Returns the verdicts from the facts at hand. They mean nothing unless this node leads.
    pub fn roster(&self, view: &MembershipView) -> Roster {
        self.assess(view, None)
    }

    pub(super) fn verdict(&self, id: NodeId) -> Verdict {
        self.roster(&MembershipView::of(&self.replica)).verdict(id)
    }

    /// Waits until `rule` allows a change of the membership in `base`, first by the facts at hand,
    /// and then after a test entry. Otherwise returns the last refusal of `rule`. The change
    /// concerns the member `subject`.
    pub(super) async fn verify<T>(
        &self,
        base: &MembershipView,
        subject: NodeId,
        deadline: Deadline,
        mut rule: impl FnMut(&Roster) -> Result<T, NotChanged>,
    ) -> Result<T, NotChanged> {
        self.wait_until_allowed(base, None, deadline, &mut rule).await?;

        let test = self.start_test(subject);
        let decision = self.wait_until_allowed(base, Some(test), deadline, &mut rule).await;
        if decision.as_ref().is_err_and(NotChanged::is_transient) {
            *self.unfinished_test.lock() = Some((test, Instant::now()));
        }
        decision
    }

    async fn wait_until_allowed<T>(
        &self,
        base: &MembershipView,
        test: Option<TestEntry>,
        deadline: Deadline,
        rule: &mut impl FnMut(&Roster) -> Result<T, NotChanged>,
    ) -> Result<T, NotChanged> {
        let started = Instant::now();
        loop {
            let view = MembershipView::of(&self.replica);
            view.leads()?;
            if view.is_joint() || view.at() != base.at() || view.term() != base.term() {
                return Err(NotChanged::UnderWay);
            }

            let roster = self.assess(&view, test);
            let refusal = match rule(&roster) {
                Ok(decision) => return Ok(decision),
                Err(refusal) => refusal,
            };

            let may_improve = started.elapsed() < RECOVERY_TIMEOUT
                || roster.verdicts().any(|(_, verdict)| verdict.is_lagging());
            if !may_improve || Instant::now() + RESPONSE_MARGIN >= deadline {
                return Err(refusal);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes a test entry, or continues with that of the previous attempt.
    fn start_test(&self, subject: NodeId) -> TestEntry {
        let metrics = self.replica.metrics();
        let term = metrics.current_term;
        if let Some((test, ended_at)) = self.unfinished_test.lock().take()
            && ended_at.elapsed() < RETRY_TIMEOUT
            && test.subject == subject
            && test.term == term
            && test.written_at.elapsed() < TEST_ENTRY_TTL
        {
            return test;
        }

        // If a client's entry gets this index first, it serves as well. If the write fails, no
        // member reaches the index.
        let index = metrics.last_log_index.map_or(0, |last| last + 1);
        let raft = self.replica.raft.clone();
        tokio::spawn(timeout(TEST_ENTRY_TTL, async move { drop(raft.write_blank().await) }));
        TestEntry { subject, term, index, written_at: Instant::now() }
    }

    fn assess(&self, view: &MembershipView, test: Option<TestEntry>) -> Roster {
        let voters = view.voters();
        let disks = self.disks.lock();
        let standstills = self.standstills.lock();
        let mut lacked_test_at = self.lacked_test_at.lock();
        lacked_test_at.retain(|id, _| view.member(*id).is_ok());
        let now = Instant::now();

        let assess = |(id, member): (NodeId, &Member)| {
            let lacks_test_entry = test.is_some_and(|test| view.acknowledged(id) < test.index);
            if lacks_test_entry {
                lacked_test_at.insert(id, now);
            }

            let lag_entries = view.lag(id);
            let has_contact = view.has_responded_within(id, RECONNECT_TIMEOUT);
            let behind = self.behind(view, id).filter(|_| has_contact);
            let verdict = Verdict::of(Facts {
                is_pending: member.is_pending(),
                responds_to_heartbeats: view.responds_to_heartbeats(id),
                disk_wait: disks.get(&id).and_then(|report| report.wait),
                lag_entries,
                standstill: behind.map_or(Duration::ZERO, |behind| standstills.duration(behind)),
                lacks_test_entry,
            });
            let is_voter = voters.contains(&id);
            let peer = member.peer.clone();
            let lacked_test_at = lacked_test_at.get(&id).copied();
            let low_space = disks.get(&id).and_then(|report| report.low_space);
            (id, Standing { is_voter, peer, verdict, low_space, lag_entries, lacked_test_at })
        };

        let members = view.members().into_iter().map(assess).collect();
        Roster { leader: self.replica.id(), members }
    }
}
