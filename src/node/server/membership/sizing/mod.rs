//! Keeps the number of voters, in a cluster that has a [`Sizing`].
//!
//! Members beyond this number are *spares*: learners, which receive the log and do not vote. Once a
//! second, the leader compares the members with the setting, and takes at most one step.
//! [`decision`] has the rules.

mod decision;
mod failures;
pub(super) mod replacements;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, gauge};
use openraft::ChangeMembers;
use portwarden_raft::NodeId;
use portwarden_table::{Command, Sizing};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::decision::{Step, decide};
use self::failures::Failures;
use self::replacements::Reported;
use super::editor::AUTOMATIC_CHANGE_TIMEOUT;
use super::member_change::NotChanged;
use super::roster::Roster;
use super::view::MembershipView;
use super::{Membership, transfer};
use crate::common::config::ClusterStart;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval until a new cluster has its size. It is short, so that the size is set before the
/// cluster is stopped.
const INITIAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The values of the label `kind` of the metric for automatic changes.
pub(crate) const KINDS: [&str; 3] = ["growth", "replacement", "removal"];

/// Runs on every node, and keeps the number of voters while the node leads.
pub(crate) async fn run(membership: Arc<Membership>) {
    let Membership { config, replica, assessor, replacements, .. } = &*membership;
    let blocked_voters = gauge!("portwarden_voters_overdue", "node" => replica.id().to_string());
    let mut failures = Failures::default();

    while replica.runs() {
        let stored_sizing = || replica.with_state(|state| state.sizing());
        let begins = stored_sizing().is_none() && config.initial_sizing.is_some();
        sleep(if begins { INITIAL_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;

        let view = membership.view();
        if view.leads().is_err() || replica.has_unreported_term() {
            failures = Failures::default();
            blocked_voters.set(0.0);
            replacements.report(Reported::default());
            continue;
        }

        let roster = assessor.roster(&view);
        failures.update(view.term(), &roster);
        let Some(sizing) = stored_sizing() else {
            propose_initial_sizing(&membership).await;
            continue;
        };
        if view.is_joint() {
            continue;
        }

        let overdue = failures.overdue(sizing, &roster);
        let step = decide(sizing, &roster, &overdue);
        let mut report =
            Reported { due_at: failures.due_at(sizing, &roster), ..Default::default() };
        if let Step::Blocked(obstacle) = step {
            report.blocked = overdue.iter().map(|id| (*id, obstacle.to_string())).collect();
        }
        blocked_voters.set(report.blocked.len() as f64);
        replacements.report(report);

        match take(&membership, &step, &view, sizing, &mut failures).await {
            Ok(()) | Err(NotChanged::UnderWay) => {}
            Err(error) => warn!(%error, "cannot change the voters yet"),
        }
    }
}

/// Takes a step, unless the membership has changed since `view`.
async fn take(
    Membership { replica, assessor, editor, .. }: &Membership,
    step: &Step,
    view: &MembershipView,
    sizing: Sizing,
    failures: &mut Failures,
) -> Result<(), NotChanged> {
    let deadline = Instant::now() + AUTOMATIC_CHANGE_TIMEOUT;
    let [growth, replacement, _] = KINDS;

    match step {
        Step::Wait | Step::Blocked(_) => {}
        Step::HandOver => {
            let rule = |roster: &Roster| {
                roster.check_quorum(&roster.voters())?;
                roster.successor()
            };
            let successor = assessor.verify(view, replica.id(), deadline, rule).await?;
            info!(successor, "the disk of this leader hangs; transferring leadership");
            transfer::hand_over_to(replica, successor).await;
        }
        Step::Remove(id) => {
            editor.commit(view, ChangeMembers::RemoveNodes([*id].into()), deadline).await?;
            report_removal(*id);
        }
        Step::ChangeVoters { added, replaced } => {
            // A spare that has just joined has not reported its free space yet.
            assessor.probe_all(view, &assessor.roster(view).healthy() - &view.voters()).await;

            // The verdicts after the test entry must lead to the same step, but may choose other
            // spares. A low one must not win only because it has stored the entry first.
            let rule = |roster: &Roster| {
                failures.update(view.term(), roster);
                let count_low = |spares: &BTreeSet<NodeId>| (spares & &roster.low()).len();
                match decide(sizing, roster, &failures.overdue(sizing, roster)) {
                    Step::ChangeVoters { added: tested, replaced: failed }
                        if failed == *replaced
                            && tested.len() == added.len()
                            && count_low(&tested) <= count_low(added) =>
                    {
                        Ok(tested)
                    }
                    _ => Err(NotChanged::UnderWay),
                }
            };
            let subject = *added.first().expect("a change adds a voter");
            let added = &assessor.verify(view, subject, deadline, rule).await?;

            let voters = &(&view.voters() - replaced) | added;
            editor.commit(view, ChangeMembers::ReplaceAllVoters(voters), deadline).await?;
            count(if replaced.is_empty() { growth } else { replacement });
            info!(?added, ?replaced, "spares have become voters");
        }
    }
    Ok(())
}

/// Logs and counts the removal of a learner whose address another node has taken.
pub(super) fn report_removal(id: NodeId) {
    let [.., removal] = KINDS;
    count(removal);
    info!(id, "removed a member whose node has a new id");
}

fn count(kind: &'static str) {
    counter!("portwarden_automatic_changes_total", "kind" => kind).increment(1);
}

/// Proposes the size from the flags of this node, if the node is one of those that have
/// bootstrapped the cluster.
async fn propose_initial_sizing(membership: &Membership) {
    let Some(sizing) = membership.config.initial_sizing else { return };
    let agreed = membership.replica.data.proposal();
    let is_agreed = agreed.is_some_and(|agreed| {
        membership.replica.cluster_id().is_some_and(|cluster| cluster == agreed.cluster_id())
    });
    let entry = &membership.config.entry;
    // A single voter counts as having bootstrapped the cluster: `portwarden up` may have been
    // restarted before it could propose the size.
    let is_alone = membership.view().is_only_voter();
    let has_bootstrapped = is_agreed || is_alone || matches!(entry, ClusterStart::Create(_));
    if !has_bootstrapped {
        return;
    }
    let command = Command::SetSizing { sizing, initial: true };
    match membership.writer.propose(command, Instant::now() + AUTOMATIC_CHANGE_TIMEOUT).await {
        Ok(_) => info!(%sizing, "the cluster keeps its size"),
        Err(error) => warn!(%error, "cannot set the size of the cluster yet"),
    }
}
