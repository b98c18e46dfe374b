//! The rollback check: a node must not start over an outdated copy of its data directory.
//!
//! An outdated copy appears when a disk image or the snapshot of a virtual machine is restored. The
//! copy has the right incarnation, but lacks log entries that the node has acknowledged. Its vote
//! could elect a leader without these entries, and acknowledged writes would be lost.
//!
//! So before a starting node takes part in Raft, it asks each member for the last acknowledgement
//! that this member has received from it. If the node's own [`Progress`] is less, the node is
//! *suspected*. A crash cannot cause that, because a node syncs before it acknowledges.
//!
//! A suspected node does not vote. It stores the report, because the reporter forgets it in a
//! crash. One false report must not stop a node permanently, so the node waits for a *confirmed*
//! leader: a majority of the other voters follows that leader, and none has a later vote.
//!
//! | the confirmed leader | the node |
//! |---|---|
//! | has made the report, or has the reporter's entry in its log | exits |
//! | has committed an entry of its own, and lacks the reporter's entry | starts |
//!
//! The second case is safe even after a rollback. A quorum without this node then has all committed
//! entries, and no leader counts the lost acknowledgements.
//!
//! A reporter that is a learner in this node's log may have been promoted since. Its report counts,
//! unless a majority of the other voters denies the promotion. Otherwise one learner could keep all
//! voters from electing a leader.
//!
//! The check does not find an outdated copy in these cases:
//!
//! - The leader that has received the lost acknowledgements has restarted, or responds to none of
//!   [`ATTEMPTS`] probes. The start then looks like a cold start, which must not wait.
//! - This node was that leader itself.
//! - That leader became a member after the copy was made, so this node does not ask it.
//! - A virtual machine returns to an earlier state while this process runs, so there is no start.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::{peer, v1};
use portwarden_raft::{read_progress, wire_progress};
use portwarden_storage::Progress;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use super::probe::{PROBE_TIMEOUT, Probed, Prober};
use super::report::{Report, Role};
use super::view::MembershipView;
use crate::common::problem::Problem;
use crate::replica::Replica;
use crate::{NodeId, StartError};

/// Maximum number of attempts. The node retries if a member did not respond in time and no leader
/// was found.
const ATTEMPTS: u32 = 4;
/// Pause between two probes of a suspected node.
const SUSPECTED_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a suspected node logs why it waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Whether a process with the progress `own` has lost an acknowledgement of its member.
pub(crate) fn is_rolled_back(own: Option<Progress>, acknowledged: Progress) -> bool {
    own < Some(acknowledged) && !planted::is(Bug::MoveOfOutdatedCopy)
}

enum Finding {
    /// This node has lost the acknowledgement.
    Confirmed(Progress),
    Cleared,
    Unknown,
}

pub(crate) struct RollbackCheck {
    replica: Arc<Replica>,
    prober: Arc<Prober>,
    suspicion: Mutex<Option<Problem>>,
}

impl RollbackCheck {
    pub fn new(replica: Arc<Replica>, prober: Arc<Prober>) -> RollbackCheck {
        RollbackCheck { replica, prober, suspicion: Mutex::default() }
    }

    /// The problem for the status while the rollback check keeps this node from voting.
    pub fn suspicion(&self) -> Option<Problem> {
        self.suspicion.lock().clone()
    }

    /// Like [`Self::run_once`], but retries while a leader may be among the silent members.
    pub async fn run(&self) -> Result<Probed, StartError> {
        for _ in 1..ATTEMPTS {
            let asked = Instant::now();
            let probed = self.run_once().await?;

            let silent = probed.iter().filter(|(_, answer)| answer.is_none()).map(|(id, _)| *id);
            let has_leader = confirmed_leader(&probed, &self.other_voters()).is_some();
            if has_leader || self.have_ended(silent).await {
                return Ok(probed);
            }
            // A call can fail at once, for example if the network of this host is not up yet.
            sleep_until(asked + PROBE_TIMEOUT).await;
        }
        self.run_once().await
    }

    /// Probes the other members, and returns their last responses. Waits while this node is
    /// suspected, and fails if a leader confirms the rollback.
    pub async fn run_once(&self) -> Result<Probed, StartError> {
        let data = &self.replica.data;
        let own = self.replica.progress();
        let mut voters = self.other_voters();
        let mut learners = BTreeSet::new();
        // The operator may have put the newest log back.
        let mut stored = data.suspicion()?.filter(|report| is_rolled_back(own, *report));
        let mut log_at = Instant::now();

        let probed = loop {
            let probed = self.prober.probe_others(PROBE_TIMEOUT).await;
            let mut reports = lost_acknowledgements(&probed, own);
            reports.retain(|report| !learners.contains(&report.leader));

            let all = reports.iter().copied().chain(stored);
            let strongest = all.max_by_key(|report| (voters.contains(&report.leader), *report));
            let Some(suspicion) = strongest else { break probed };
            if stored.replace(suspicion) != Some(suspicion) {
                data.store_suspicion(suspicion)?;
            }

            let reporter = suspicion.leader;
            match self.is_voter(reporter, &voters).await {
                Some(true) => voters.extend([reporter]),
                Some(false) if confirmed_leader(&probed, &voters).is_none() => {
                    learners.insert(reporter);
                    stored = None;
                    continue;
                }
                Some(false) | None => {}
            }

            match self.judge(confirmed_leader(&probed, &voters), suspicion, &reports).await {
                Finding::Confirmed(acknowledged) => {
                    data.store_suspicion(acknowledged)?;
                    let path = data.path().to_path_buf();
                    let last = own.map_or(0, |own| own.entry.index);
                    return Err(StartError::OutdatedData {
                        id: self.replica.id(),
                        path,
                        acknowledged,
                        last,
                    });
                }
                Finding::Cleared => {
                    info!("the leader has cleared the suspicion of an outdated data directory");
                    break probed;
                }
                Finding::Unknown => self.report_and_pause(suspicion, &mut log_at).await?,
            }
        };

        data.clear_suspicion()?;
        *self.suspicion.lock() = None;
        Ok(probed)
    }

    /// Lets the confirmed leader decide about a suspicion. `reports` are those of the latest
    /// probes.
    async fn judge(
        &self,
        leader: Option<NodeId>,
        suspicion: Progress,
        reports: &[Progress],
    ) -> Finding {
        let Some(leader) = leader else { return Finding::Unknown };
        if let Some(own) = reports.iter().chain([&suspicion]).find(|report| report.leader == leader)
        {
            return Finding::Confirmed(*own);
        }

        let view = MembershipView::of(&self.replica);
        let Ok(member) = view.member(leader) else { return Finding::Unknown };
        let request =
            peer::ProbeRequest { entry: wire_progress(suspicion).entry, ..Default::default() };
        let answer = self.replica.network.probe(leader, &member.peer, request, PROBE_TIMEOUT).await;

        // Only an entry that the reporter has written shows that the reporter was a leader.
        let is_of_reporter = (suspicion.entry.term, suspicion.entry.node) == suspicion.leader_id();
        match answer.ok().and_then(|answer| answer.has_entry) {
            Some(true) if is_of_reporter => Finding::Confirmed(suspicion),
            Some(_) => Finding::Cleared,
            None => Finding::Unknown,
        }
    }

    /// Shows the suspicion in the status and in the log, and waits until the next probe is due.
    /// Fails if the cluster no longer accepts this node.
    async fn report_and_pause(
        &self,
        suspicion: Progress,
        log_at: &mut Instant,
    ) -> Result<(), StartError> {
        let id = self.replica.id();
        let problem = Problem::DataOutdated { member: id, reported: suspicion };
        if Instant::now() >= *log_at {
            *log_at = Instant::now() + LOG_INTERVAL;
            warn!("{}", v1::Problem::from(problem.clone()));
        }
        *self.suspicion.lock() = Some(problem);

        tokio::select! {
            biased;
            why = self.replica.refused() => Err(StartError::Refused { id, why }),
            why = self.replica.removed() => Err(StartError::Refused { id, why }),
            () = sleep(SUSPECTED_PROBE_INTERVAL) => Ok(()),
        }
    }

    /// Whether a member is one of the other `voters`, or one of these reports its promotion. `None`
    /// if too few of them respond.
    async fn is_voter(&self, member: NodeId, voters: &BTreeSet<NodeId>) -> Option<bool> {
        if voters.contains(&member) {
            return Some(true);
        }

        let mut denials = 0;
        let view = MembershipView::of(&self.replica);
        for id in voters {
            let Ok(voter) = view.member(*id) else { continue };
            let request = peer::ProbeRequest { voter: member, ..Default::default() };
            match self.replica.network.probe(*id, &voter.peer, request, PROBE_TIMEOUT).await {
                Ok(answer) if !answer.voter_peer.is_empty() => return Some(true),
                Ok(answer) if answer.progress.is_some() => denials += 1,
                Ok(_) | Err(_) => {}
            }
        }
        (denials * 2 > voters.len()).then_some(false)
    }

    fn other_voters(&self) -> BTreeSet<NodeId> {
        &MembershipView::of(&self.replica).voters() - &[self.replica.id()].into()
    }

    /// Whether none of these members runs, so that it is useless to ask them again.
    async fn have_ended(&self, ids: impl Iterator<Item = NodeId>) -> bool {
        let view = MembershipView::of(&self.replica);
        let ended = ids.map(async |id| match view.member(id) {
            Ok(member) => self.replica.network.has_process_ended(id, &member.peer).await,
            Err(_) => true,
        });
        join_all(ended).await.into_iter().all(|ended| ended)
    }
}

/// Returns the reported acknowledgements that are ahead of `own`. A member can report only those
/// that it has received itself.
fn lost_acknowledgements(probed: &Probed, own: Option<Progress>) -> Vec<Progress> {
    let reports = probed.iter().filter_map(|(id, answer)| {
        read_progress(answer.as_ref()?.details.last_acknowledgement)
            .filter(|report| report.leader == *id)
    });
    reports.filter(|report| is_rolled_back(own, *report)).collect()
}

/// Returns the leader that a majority of the other `voters` follows, if it has responded and no
/// voter has a later vote.
fn confirmed_leader(probed: &Probed, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
    let answers = || probed.iter().filter_map(|(id, answer)| Some((*id, answer.as_ref()?)));
    let vote = |answer: &Report| Some(read_progress(answer.details.progress)?.leader_id());
    let votes = || answers().filter(|(id, _)| voters.contains(id)).map(|(_, answer)| vote(answer));

    let latest = votes().max()?;
    let (_, leader) = latest?;
    let has_majority = votes().filter(|vote| *vote == latest).count() * 2 > voters.len();
    let (_, answer) = answers().find(|(id, _)| *id == leader)?;
    (has_majority && answer.role == Role::Leader && vote(answer) == latest).then_some(leader)
}

#[cfg(test)]
mod tests {
    use portwarden_storage::codec::Position;

    use super::*;

    fn progress((term, leader): (u64, NodeId), entry: (u64, NodeId, u64)) -> Progress {
        Progress { term, leader, entry: Position { term: entry.0, node: entry.1, index: entry.2 } }
    }

    /// Whether a node is suspected after it has acknowledged entry 28 to node 2 in term 3.
    fn is_suspected(reporter: NodeId, own: Progress) -> bool {
        let last_acknowledgement = Some(wire_progress(progress((3, 2), (3, 2, 28))));
        let answer = peer::ProbeResponse { last_acknowledgement, ..Default::default() };
        !lost_acknowledgements(&vec![(reporter, Some(answer.into()))], Some(own)).is_empty()
    }

    #[test]
    fn uncommitted_tail_hides_no_rollback() {
        assert!(is_suspected(2, progress((3, 2), (3, 2, 27))));
        assert!(is_suspected(2, progress((2, 1), (2, 1, 90))), "a tail of an earlier term");
        assert!(is_suspected(2, progress((3, 1), (3, 1, 90))), "a tail of the same term");
        assert!(is_suspected(2, progress((3, 2), (3, 1, 90))), "only the vote is current");
    }

    #[test]
    fn entries_that_a_later_leader_has_replaced_are_no_rollback() {
        assert!(!is_suspected(2, progress((3, 2), (3, 2, 28))));
        assert!(!is_suspected(2, progress((3, 3), (3, 3, 21))), "a later leader of the same term");
        assert!(!is_suspected(2, progress((4, 1), (2, 1, 20))), "a crash after the truncation");
    }

    #[test]
    fn member_cannot_report_in_the_name_of_another() {
        assert!(!is_suspected(3, progress((3, 2), (3, 2, 27))));
    }

    #[test]
    fn leader_needs_the_votes_of_a_majority_of_the_other_voters() {
        // The members have the ids 1, 2 and 3. Each one leads if it has voted for itself.
        let find = |voters: &[NodeId], votes: &[(u64, NodeId)]| {
            let answer = |id, vote: (u64, NodeId)| peer::ProbeResponse {
                state: if vote.1 == id { "leader" } else { "follower" }.into(),
                progress: Some(wire_progress(progress(vote, (1, 1, 1)))),
                ..Default::default()
            };
            let probed = (1..).zip(votes).map(|(id, vote)| (id, Some(answer(id, *vote).into())));
            confirmed_leader(&probed.collect(), &voters.iter().copied().collect())
        };
        assert_eq!(find(&[1], &[(3, 1)]), Some(1));
        assert_eq!(find(&[1, 2], &[(3, 1), (3, 1)]), Some(1));
        assert_eq!(find(&[1, 2], &[(3, 1)]), None, "one member alone proves nothing");
        assert_eq!(find(&[1, 2], &[(3, 1), (2, 1)]), None);
        assert_eq!(find(&[1, 2], &[(3, 1), (3, 2)]), None, "two leaders of one term");
        assert_eq!(find(&[1, 2, 3], &[(3, 1), (3, 1), (4, 3)]), None);
        assert_eq!(find(&[1, 3], &[(3, 1), (3, 1)]), None, "node 2 is no voter");
        assert_eq!(find(&[1, 2], &[(3, 3), (3, 3), (3, 3)]), Some(3), "node 3 was promoted");
    }
}
