//! Runs the changes that an operator or a joining node requests. Only the leader can.
//!
//! Each change is idempotent: a change that is already done succeeds. If two operators make changes
//! at the same time, the second change is decided again on the result of the first.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use openraft::{ChangeMembers, ServerState};
use portwarden_proto::peer;
use portwarden_raft::{Member, NodeId, PeerNetwork};
use portwarden_table::{Command, Invalid, Millis, Refusal, Sizing};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};

use super::Membership;
use super::member_change::{MemberChange, NotChanged, PROMOTE_LAG_MAX_ENTRIES};
use super::probe::{PROBE_TIMEOUT, Role};
use super::view::{CONTACT_TIMEOUT, MembershipView, POLL_INTERVAL};
use crate::common::outcome::{CallError, Deadline};

/// Pause between two attempts at a change.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a change waits for other changes to finish.
const CONCURRENT_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a removal waits for an unreachable voter that may have the last copy of some records of
/// the history.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that is kept free before the caller's deadline, so that an error with details still
/// arrives.
const RESPONSE_MARGIN: Duration = Duration::from_millis(300);
/// How long a stopping leader waits for another node to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Number and interval of attempts to notify a node that it was removed.
const NOTIFY_ATTEMPTS: u32 = 10;
const NOTIFY_INTERVAL: Duration = Duration::from_millis(300);
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Changes the membership. Works only on the leader. A change that is already done succeeds. If
    /// another change is in progress, this one waits for up to [`CONCURRENT_CHANGE_TIMEOUT`], and
    /// is then decided on the new membership.
    pub async fn change_members(
        &self,
        change: MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let until = (Instant::now() + CONCURRENT_CHANGE_TIMEOUT).min(deadline - RESPONSE_MARGIN);
        loop {
            match self.try_change(&change, deadline).await {
                Err(NotChanged::UnderWay) if Instant::now() < until => sleep(RETRY_DELAY).await,
                decided => return decided,
            }
        }
    }

    /// Makes one attempt at a change, based on the newest membership.
    async fn try_change(
        &self,
        change: &MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        // A linearizable read proves that this node leads and has the newest membership.
        self.reader.read(deadline).await?;

        match change.clone() {
            MemberChange::Add { id, peer, client, by } => {
                self.add(id, self.new_record(peer, client, &by), &by, deadline).await
            }
            MemberChange::Promote { id } => self.promote(id, deadline).await,
            MemberChange::Remove { id, force } => self.remove(id, force, deadline).await,
            MemberChange::Transfer { id } => self.transfer(id, deadline).await,
            MemberChange::FeatureLevel { level } => self.raise_level(level, deadline).await,
            MemberChange::Size { voters, replace_after } => {
                self.set_size(voters, replace_after, deadline).await
            }
        }
    }

    async fn promote(&self, id: NodeId, deadline: Deadline) -> Result<(), NotChanged> {
        loop {
            let view = self.view();
            let member = view.member(id)?;
            if view.voters().contains(&id) && !view.is_joint() {
                return Ok(());
            }
            view.leads()?;

            let (lag, live) = (view.lag(id), view.is_live(id));
            let pending = member.is_pending();
            if lag <= PROMOTE_LAG_MAX_ENTRIES && live && !pending {
                info!(id, lag, "promoting a member");
                // A node that has lost its data directory replaces its former member: both have one
                // certificate, and must not have two votes.
                let is_replaced =
                    |other: &NodeId| view.member(*other).is_ok_and(|held| held.peer == member.peer);
                let mut voters = view.voters();
                voters.retain(|other| !is_replaced(other));
                voters.insert(id);
                let change = ChangeMembers::ReplaceAllVoters(voters);
                return self.editor.commit(&view, change, deadline).await;
            }

            if Instant::now() + RESPONSE_MARGIN >= deadline {
                return Err(if pending {
                    NotChanged::Pending(id)
                } else {
                    NotChanged::Lagging { id, lag }
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove(&self, id: NodeId, force: bool, deadline: Deadline) -> Result<(), NotChanged> {
        let view = self.view();
        let Ok(member) = view.member(id) else {
            return match self.replica.table().state.member_incarnation(id) {
                Some(_) => Ok(()),
                None => Err(NotChanged::NoMember(id)),
            };
        };
        let member = member.clone();

        let mut left = view.voters();
        let is_voter = left.remove(&id);
        if left.is_empty() {
            return Err(NotChanged::LastVoter(id));
        }
        if is_voter && !force {
            self.keeps_majority(id, &left, deadline).await?;
        }

        if id == self.replica.id() {
            // This leader cannot remove itself. It transfers the leadership, and the client retries
            // at the next leader.
            let to = self.successor(deadline).await?;
            self.hand_over_to(to).await;
            return Err(CallError::NotLeader { leader: Some(to) }.into());
        }

        info!(id, peer = member.peer, "removing a member");
        let change = if is_voter {
            ChangeMembers::RemoveVoters([id].into())
        } else {
            ChangeMembers::RemoveNodes([id].into())
        };
        self.editor.commit(&view, change, deadline).await?;
        tokio::spawn(notify_removed(self.replica.network.clone(), id, member));
        Ok(())
    }

    async fn transfer(&self, id: NodeId, deadline: Deadline) -> Result<(), NotChanged> {
        let view = self.view();
        view.member(id)?;
        if id == self.replica.id() {
            return Ok(());
        }
        if !view.voters().contains(&id) {
            return Err(NotChanged::Learner(id));
        }
        if !view.is_live(id) || !self.answers(id).await {
            return Err(NotChanged::Dead(id));
        }

        // The successor takes over only once it has every entry. A small lag is caught up during
        // the transfer.
        let lag = view.lag(id);
        if lag > PROMOTE_LAG_MAX_ENTRIES {
            return Err(NotChanged::Lagging { id, lag });
        }

        info!(to = id, "transferring leadership at an operator's request");
        self.hand_over_to(id).await;
        let led = self.replica.wait_for_raft(|now| now.current_leader == Some(id));
        match timeout_at(deadline, led).await {
            Ok(_) => Ok(()),
            Err(_) => Err(CallError::Unknown("the member did not take over in time".into()).into()),
        }
    }

    /// Transfers the leadership to a live follower that has the whole log, if this node leads. Call
    /// it before the node stops serving: clients then need not wait for an election.
    pub async fn hand_over(&self) {
        let Ok(successor) = self.successor(Instant::now()).await else { return };
        info!(successor, "transferring leadership");
        self.hand_over_to(successor).await;
    }

    pub(crate) async fn hand_over_to(&self, successor: NodeId) {
        if let Err(e) = self.replica.raft.trigger().transfer_leader(successor).await {
            warn!(successor, error = %e, "cannot transfer leadership");
            return;
        }
        let handed_over = self.replica.wait_for_raft(|now| now.state != ServerState::Leader);
        if timeout(TRANSFER_TIMEOUT, handed_over).await.is_err() {
            warn!(successor, "the successor did not take over in time; an election follows");
        }
    }

    /// Returns whether a member responds now. A member that has just died may still count as live.
    pub(super) async fn answers(&self, id: NodeId) -> bool {
        let view = self.view();
        let Ok(member) = view.member(id) else { return false };
        let answer = self.prober.ask(id, member, PROBE_TIMEOUT).await;
        answer.is_some_and(|answer| answer.role != Role::Starting)
    }

    /// Returns the voter that should lead after this node. Waits until one has caught up.
    async fn successor(&self, deadline: Deadline) -> Result<NodeId, NotChanged> {
        successor(|| self.view(), |id| self.answers(id), deadline).await
    }

    async fn raise_level(&self, level: u32, deadline: Deadline) -> Result<(), NotChanged> {
        let held = self.replica.table().state.feature_level;
        // If the level is already reached, no entry may be written: members of an older build could
        // not read it.
        if level == held {
            return Ok(());
        }
        if level < held {
            return Err(Refusal::FeatureLevelPassed { asked: level, held }.into());
        }

        let _lock = self.editor.try_lock()?;
        let view = self.view();
        let levels = view.members().into_iter().map(|(id, member)| async move {
            let answer = self.prober.ask(id, member, PROBE_TIMEOUT).await;
            (id, answer.map(|answer| answer.details.feature_level_max))
        });
        all_support(level, join_all(levels).await)?;

        let raised = self.writer.propose(Command::SetFeatureLevel { level }, deadline).await?;
        raised.applied.outcome.map(drop).map_err(NotChanged::from)
    }

    /// Sets the number of voters. A value that is `None` stays.
    async fn set_size(
        &self,
        voters: Option<u32>,
        replace_after: Option<Millis>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let held = self.replica.table().state.sizing();
        let Some(voters) = voters.or(held.map(|held| held.voters)) else {
            let why = "set, because the cluster does not keep its size yet";
            return Err(Refusal::Invalid(Invalid::new("voters", "", why)).into());
        };
        let replace_after = replace_after.or(held.map(|held| held.replace_after));
        let replace_after = replace_after.unwrap_or(Sizing::REPLACE_AFTER);
        let sizing = Sizing { voters, replace_after };
        sizing.validate().map_err(Refusal::Invalid)?;
        let set =
            self.writer.propose(Command::SetSizing { sizing, initial: false }, deadline).await?;
        set.applied.outcome.map(drop).map_err(NotChanged::from)
    }

    /// Fails unless a majority of the remaining voters responds now. A member that has just died
    /// may still count as live, and a change that has started without a majority cannot be undone.
    async fn keeps_majority(
        &self,
        without: NodeId,
        left: &BTreeSet<NodeId>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        keeps_majority(|| self.view(), without, left, deadline).await?;
        let answers = join_all(left.iter().map(|id| self.answers(*id))).await;
        let live = answers.into_iter().filter(|answers| *answers).count();
        if live * 2 > left.len() {
            Ok(())
        } else {
            Err(NotChanged::NoQuorum { id: without, live, voters: left.len() })
        }
    }

    /// Copies the records that this leader lacks from a voter that an operator removes, unless the
    /// voter is unreachable.
    ///
    /// A leader never removes itself, so this keeps one copy of each record in the cluster.
    pub(super) async fn keep_history_of(
        &self,
        id: NodeId,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let state = &self.reader.read(deadline).await?.state;
        let view = self.view();
        let is_other_voter = id != self.replica.id() && view.voters().contains(&id);
        if !is_other_voter {
            return Ok(());
        }

        let member = view.member(id)?;
        self.history.flush(state.revision, deadline).await?;
        // A leader without a usable store lacks everything.
        let missing = self.history.missing(state.revision).await;
        let missing = missing.unwrap_or_else(|_| vec![1..=state.revision.0]);
        if missing.is_empty() || self.stays_unreachable(id, deadline).await {
            return Ok(());
        }

        let copy = self.history.copy_from(&self.replica, id, &member.peer, missing);
        let copied = timeout_at(deadline - RESPONSE_MARGIN, copy).await;
        let copied = copied.unwrap_or_else(|_| Err("the copy is still in progress".into()));
        copied.map_err(|why| NotChanged::HistoryNotCopied { id, why })
    }

    /// Returns whether a member does not respond for [`SILENCE_TIMEOUT`], or for half of the
    /// remaining time.
    async fn stays_unreachable(&self, id: NodeId, deadline: Deadline) -> bool {
        let responds = async {
            while !self.answers(id).await {
                sleep(RETRY_DELAY).await;
            }
        };
        let limit = SILENCE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        timeout(limit, responds).await.is_err() && !self.view().is_live(id)
    }
}

/// Fails unless every member supports the feature level. Each member comes with the highest level
/// that it supports.
fn all_support(asked: u32, members: Vec<(NodeId, Option<u32>)>) -> Result<(), NotChanged> {
    for (id, known) in members {
        let known = known.ok_or(NotChanged::LevelUntold(id))?;
        if known < asked {
            return Err(NotChanged::LevelUnknown { id, asked, known });
        }
    }
    Ok(())
}

/// Fails unless a majority of the remaining voters is live. A new leader has not received responses
/// from all members yet, so this waits up to [`CONTACT_TIMEOUT`].
async fn keeps_majority(
    look: impl Fn() -> MembershipView,
    without: NodeId,
    left: &BTreeSet<NodeId>,
    deadline: Deadline,
) -> Result<(), NotChanged> {
    let until = (Instant::now() + CONTACT_TIMEOUT).min(deadline - RESPONSE_MARGIN);
    loop {
        let view = look();
        view.leads()?;
        let live = view.live(left);
        if live * 2 > left.len() {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(NotChanged::NoQuorum { id: without, live, voters: left.len() });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the voter that should lead next: the one with the smallest lag that has caught up and
/// responds. Waits until there is one; if the deadline has passed, it checks once. A transfer to a
/// dead node would block all writes for an election timeout.
async fn successor<Answer: Future<Output = bool>>(
    look: impl Fn() -> MembershipView,
    answers: impl Fn(NodeId) -> Answer,
    deadline: Deadline,
) -> Result<NodeId, NotChanged> {
    loop {
        let view = look();
        view.leads()?;

        // The successor takes over once it has every entry. A small lag is caught up during the
        // transfer.
        let (caught_up, behind): (Vec<_>, Vec<_>) =
            view.successors().partition(|(lag, _)| *lag <= PROMOTE_LAG_MAX_ENTRIES);
        for (_, id) in &caught_up {
            if answers(*id).await {
                return Ok(*id);
            }
        }

        if Instant::now() + RESPONSE_MARGIN >= deadline {
            return Err(match behind.first() {
                Some((lag, id)) if caught_up.is_empty() => {
                    NotChanged::Lagging { id: *id, lag: *lag }
                }
                _ => NotChanged::NoSuccessor(view.metrics.id),
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Notifies a node that it was removed, so that it stops at once.
async fn notify_removed(network: PeerNetwork, id: NodeId, member: Member) {
    for _ in 0..NOTIFY_ATTEMPTS {
        let request = peer::ProbeRequest { removed: true, ..Default::default() };
        match network.probe(id, &member.peer, request, NOTIFY_TIMEOUT).await {
            Ok(_) => return,
            Err(why) => tracing::debug!(id, why, "cannot notify a removed member yet"),
        }
        sleep(NOTIFY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use openraft::{Membership, StoredMembership};
    use portwarden_raft::{LeaderId, LogId, Metrics, TypeConfig};

    use super::*;

    /// The view of leader 1 with voters 1 to 3 and 1000 log entries. For each follower: its lag,
    /// and whether it is live.
    fn view(followers: [(u64, bool); 2]) -> MembershipView {
        use openraft::async_runtime::Instant as _;
        let mut metrics = Metrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.last_log_index = Some(999);
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, Member::default())).collect();
        let membership = Membership::new(vec![[1, 2, 3].into()], nodes).unwrap();
        metrics.membership_config = StoredMembership::new(None, membership).into();
        let with_id = || followers.into_iter().zip(2..);
        let leader = LeaderId { term: 1, node_id: 1 };
        let at = |lag| LogId::new(leader, 999 - lag);
        metrics.replication = Some(with_id().map(|((lag, _), id)| (id, Some(at(lag)))).collect());
        let now = openraft::type_config::alias::InstantOf::<TypeConfig>::now();
        let heard = with_id().map(|((_, live), id)| (id, live.then(|| now.into())));
        metrics.heartbeat = Some(heard.collect());
        MembershipView { metrics, last_led: None }
    }

    fn soon() -> Deadline {
        Instant::now() + Duration::from_secs(2)
    }

    async fn answers(_: NodeId) -> bool {
        true
    }

    #[tokio::test(start_paused = true)]
    async fn successor_is_live_voter_with_smallest_lag() {
        assert_eq!(successor(|| view([(7, true), (3, true)]), answers, soon()).await, Ok(3));
        assert_eq!(successor(|| view([(7, true), (0, false)]), answers, soon()).await, Ok(2));
        let none = successor(|| view([(0, false), (0, false)]), answers, soon()).await;
        assert_eq!(none, Err(NotChanged::NoSuccessor(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn successor_must_respond_now() {
        let look = || view([(7, true), (3, true)]);
        let but_the_third = async |id| id != 3;
        assert_eq!(successor(look, but_the_third, Instant::now()).await, Ok(2), "checks once");
        let none = successor(look, async |_| false, Instant::now()).await;
        assert_eq!(none, Err(NotChanged::NoSuccessor(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn successor_waits_until_a_voter_has_caught_up() {
        let lag = Cell::new(PROMOTE_LAG_MAX_ENTRIES + 10);
        let looked = || {
            lag.set(lag.get() - 1);
            view([(lag.get(), true), (900, true)])
        };
        let began = Instant::now();
        assert_eq!(successor(looked, answers, soon()).await, Ok(2));
        assert_eq!(began.elapsed(), POLL_INTERVAL * 9);
    }

    #[tokio::test(start_paused = true)]
    async fn successor_reports_lag_before_the_deadline() {
        let deadline = soon();
        let lag = PROMOTE_LAG_MAX_ENTRIES + 1;
        let look = || view([(lag, true), (900, true)]);
        let refused = successor(look, answers, deadline).await.unwrap_err();
        assert_eq!(refused, NotChanged::Lagging { id: 2, lag });
        assert!(refused.to_string().contains("member 2 is 257 log entries behind"), "{refused}");
        assert!(Instant::now() < deadline, "there is time left to return the error");
    }

    #[test]
    fn interrupted_replacement_keeps_the_old_voter() {
        for (voters, is_replacing) in
            [(&[1, 2][..], false), (&[1, 2, 3, 4], true), (&[1, 2, 4], true)]
        {
            let nodes: BTreeMap<_, _> = (1..=4).map(|id| (id, Member::default())).collect();
            let configs = vec![[1, 2, 3].into(), voters.iter().copied().collect()];
            let membership = Membership::new(configs, nodes).unwrap();
            let mut view = view([(0, true); 2]);
            view.metrics.membership_config = StoredMembership::new(None, membership).into();
            assert_eq!(view.is_replacing(), is_replacing, "{voters:?}");
        }
    }

    #[test]
    fn feature_level_requires_support_of_all_members() {
        assert_eq!(all_support(2, vec![(1, Some(2)), (2, Some(3))]), Ok(()));
        let unknown = Err(NotChanged::LevelUnknown { id: 2, asked: 2, known: 1 });
        assert_eq!(all_support(2, vec![(1, Some(2)), (2, Some(1))]), unknown);
        let untold = Err(NotChanged::LevelUntold(3));
        assert_eq!(all_support(2, vec![(1, Some(2)), (3, None), (2, Some(1))]), untold);
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_waits_for_responses_before_it_refuses_a_removal() {
        let left = BTreeSet::from([2, 3]);
        let looks = Cell::new(0);
        let hears_late = || {
            looks.set(looks.get() + 1);
            view([(0, looks.get() > 9), (0, looks.get() > 3)])
        };
        assert_eq!(keeps_majority(hears_late, 1, &left, soon()).await, Ok(()));
        assert_eq!(looks.get(), 10, "both of the two remaining voters are needed");
        let began = Instant::now();
        let refused = keeps_majority(|| view([(0, true), (0, false)]), 1, &left, soon()).await;
        assert_eq!(refused, Err(NotChanged::NoQuorum { id: 1, live: 1, voters: 2 }));
        assert_eq!(began.elapsed(), CONTACT_TIMEOUT);
    }

    #[tokio::test]
    async fn leader_without_live_majority_does_not_count() {
        assert!(view([(0, true), (0, false)]).has_leader());
        assert!(!view([(0, false), (0, false)]).has_leader());
    }

    #[tokio::test(start_paused = true)]
    async fn follower_has_leader_while_it_receives_messages() {
        let mut follower = view([(0, false), (0, false)]);
        follower.metrics.state = ServerState::Follower;
        assert!(!follower.has_leader());
        follower.metrics.current_leader = Some(2);
        assert!(!follower.has_leader(), "its leader has not contacted it");
        follower.last_led = Some((3, Instant::now()));
        assert!(!follower.has_leader(), "another leader has contacted it");
        follower.last_led = Some((2, Instant::now()));
        assert!(follower.has_leader());
        tokio::time::advance(CONTACT_TIMEOUT).await;
        assert!(!follower.has_leader(), "its leader is silent");
    }

    #[tokio::test(start_paused = true)]
    async fn deposed_leader_returns_not_leader() {
        let mut deposed = view([(0, false), (0, false)]);
        deposed.metrics.state = ServerState::Follower;
        let (metrics, not_leader) = (deposed.metrics, CallError::NotLeader { leader: None });
        let look = || MembershipView { metrics: metrics.clone(), last_led: None };
        let began = Instant::now();
        assert_eq!(successor(look, answers, soon()).await, Err(not_leader.clone().into()));
        let left = BTreeSet::from([2, 3]);
        assert_eq!(keeps_majority(look, 1, &left, soon()).await, Err(not_leader.into()));
        assert_eq!(began.elapsed(), Duration::ZERO, "at once");
    }
}
