//! Runs the changes that an operator or a joining node requests. Only the leader can.
//!
//! Each change is idempotent: a change that is already done succeeds. If two operators make changes
//! at the same time, the second change is decided again on the result of the first.
//!
//! Done means committed. Raft uses a membership as soon as it is in the log, but the next leader
//! may lack that entry. So a retry waits until the entries of the earlier attempt are committed.

use std::time::Duration;

use futures::future::{join, join_all};
use openraft::ChangeMembers;
use portwarden_proto::peer;
use portwarden_raft::{Member, NodeId, PeerNetwork};
use portwarden_table::{Command, Guard, Invalid, Millis, Refusal, Sizing};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::info;

use super::Membership;
use super::assessor::RESPONSE_MARGIN;
use super::member_change::{MemberChange, NarrowLinks, NotChanged, Urgency};
use super::probe::PROBE_TIMEOUT;
use super::roster::Roster;
use super::transfer::{hand_over_to, wait_until_led_by};
use super::view::MembershipView;
use crate::common::outcome::{CallError, Deadline};

/// Pause between two attempts at a change.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a change waits for other changes to finish.
const CONCURRENT_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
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
            let base = self.view().at();
            match self.try_change(&change, deadline).await {
                // Another change has overtaken this one while it waited for a member.
                Err(NotChanged::UnderWay) if self.view().at() != base => {}
                Err(NotChanged::UnderWay) if Instant::now() < until => sleep(RETRY_DELAY).await,
                Err(NotChanged::UnderWay) if may_have_started(&change, &self.view()) => {
                    let why = "a change of this member is in the log, and is not committed yet";
                    return Err(CallError::Unknown(why.into()).into());
                }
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
        let view = &self.view();
        if may_have_started(change, view) {
            return Err(NotChanged::UnderWay);
        }

        match change.clone() {
            MemberChange::Add { id, peer, client, by } => {
                self.add(view, id, self.new_record(peer, client, &by), &by, deadline).await
            }
            MemberChange::Promote { id } => self.promote(view, id, deadline).await,
            MemberChange::Remove { id, urgency } => self.remove(view, id, urgency, deadline).await,
            MemberChange::Transfer { id } => self.transfer(view, id, deadline).await,
            MemberChange::FeatureLevel { level } => self.raise_level(level, deadline).await,
            MemberChange::Size { voters, replace_after, guard } => {
                self.set_size(voters, replace_after, guard, deadline).await
            }
        }
    }

    async fn promote(
        &self,
        view: &MembershipView,
        id: NodeId,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        view.member(id)?;
        if view.voters().contains(&id) {
            return Ok(());
        }

        self.assessor.probe_all(view, view.voters().into_iter().chain([id])).await;
        let rule = |roster: &Roster| roster.check_promotion(id);
        let voters = self.assessor.verify(view, id, deadline, rule).await?;
        info!(id, "promoting a member");
        self.editor.commit(view, ChangeMembers::ReplaceAllVoters(voters), deadline).await
    }

    async fn remove(
        &self,
        view: &MembershipView,
        id: NodeId,
        urgency: Urgency,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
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

        let narrow = if is_voter && urgency == Urgency::Planned {
            let disks = self.assessor.probe_all(view, left.clone());
            join(self.assessor.find_narrow_links(view, &left), disks).await.0
        } else {
            NarrowLinks::new()
        };
        let check_removal = |roster: &Roster| {
            roster.check_removal(id, urgency)?;
            roster.check_links(&left, &narrow)
        };

        let force = urgency == Urgency::Forced;
        if id == self.replica.id() {
            // This leader cannot remove itself. It transfers the leadership, and the client retries
            // at the next leader.
            let rule = |roster: &Roster| {
                if !force {
                    check_removal(roster)?;
                    roster.check_transfer(roster.successor()?)?;
                }
                roster.successor()
            };
            let successor = self.assessor.verify(view, id, deadline, rule).await?;
            hand_over_to(&self.replica, successor).await;
            return Err(CallError::NotLeader { leader: Some(successor) }.into());
        }
        if is_voter && !force {
            self.assessor.verify(view, id, deadline, check_removal).await?;
        } else if !force {
            self.assessor.roster(view).check_learner_change()?;
        }

        info!(id, peer = member.peer, "removing a member");
        let change = if is_voter {
            ChangeMembers::RemoveVoters([id].into())
        } else {
            ChangeMembers::RemoveNodes([id].into())
        };
        self.editor.commit(view, change, deadline).await?;
        tokio::spawn(notify_removed(self.replica.network.clone(), id, member));
        Ok(())
    }

    async fn transfer(
        &self,
        view: &MembershipView,
        id: NodeId,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        view.member(id)?;
        if id == self.replica.id() {
            return Ok(());
        }
        if !view.voters().contains(&id) {
            return Err(NotChanged::Learner(id));
        }
        self.assessor.verify(view, id, deadline, |roster| roster.check_transfer(id)).await?;

        info!(to = id, "transferring leadership at an operator's request");
        let started = Instant::now();
        hand_over_to(&self.replica, id).await;
        match timeout_at(deadline, wait_until_led_by(&self.replica, id, started)).await {
            Ok(()) => Ok(()),
            Err(_) => Err(CallError::Unknown("the member did not take over in time".into()).into()),
        }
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
        guard: Option<Guard>,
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

        let command = Command::SetSizing { sizing, initial: false };
        let command = self.writer.guarded(command, guard, deadline).await?;
        let set = self.writer.propose(command, deadline).await?;
        set.applied.outcome.map(drop).map_err(NotChanged::from)
    }
}

/// Whether the unfinished change in the log may be an earlier attempt at this one.
fn may_have_started(change: &MemberChange, view: &MembershipView) -> bool {
    match change {
        MemberChange::Add { id, .. }
        | MemberChange::Promote { id }
        | MemberChange::Remove { id, .. } => view.is_changing(*id),
        // These are no entries of the membership.
        MemberChange::Transfer { .. }
        | MemberChange::FeatureLevel { .. }
        | MemberChange::Size { .. } => false,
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
    use super::*;

    #[test]
    fn feature_level_requires_support_of_all_members() {
        assert_eq!(all_support(2, vec![(1, Some(2)), (2, Some(3))]), Ok(()));
        let unknown = Err(NotChanged::LevelUnknown { id: 2, asked: 2, known: 1 });
        assert_eq!(all_support(2, vec![(1, Some(2)), (2, Some(1))]), unknown);
        let untold = Err(NotChanged::LevelUntold(3));
        assert_eq!(all_support(2, vec![(1, Some(2)), (3, None), (2, Some(1))]), untold);
    }
}
