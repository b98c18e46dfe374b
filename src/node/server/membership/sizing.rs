//! Keeps the number of voters, in a cluster that has a [`Sizing`].
//!
//! Members beyond this number are *spares*: learners, which receive the log and do not vote. Once a
//! second, the leader compares the members with the setting and takes at most one of these steps:
//!
//! - **Growth.** If there are too few voters, spares become voters, all in one joint change. The
//!   result is always an odd number, because an even one tolerates no more failures than the odd
//!   number below it.
//! - **Replacement.** If a voter has not responded for [`Sizing::replace_after`], a spare takes its
//!   place, also in one joint change. The replaced member becomes a learner. If its machine comes
//!   back with its disk, it is a spare.
//! - **Removal.** A node that has lost its disk joins as a new member at its old address. Once the
//!   new member responds there, the old one can never respond again. The leader then removes it, if
//!   it is no voter any more.
//!
//! Each step needs these conditions:
//!
//! - A majority of the voters is healthy: they respond, and have nearly all of the log.
//! - All voters are healthy, except those that can be replaced. So the next replacement waits until
//!   the last spare has the log.
//! - The spares respond, and have nearly all of the log.
//!
//! A voter that responds to the leader never loses its vote, also if there are more voters than
//! necessary.
//!
//! The leader measures the absence of each member itself. After an election, the new leader starts
//! again from zero. So a replacement can take longer than the setting, but never less.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use metrics::{counter, gauge};
use openraft::ChangeMembers;
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::{Member, NodeId};
use portwarden_table::{Command, Sizing};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::Membership;
use super::editor::AUTOMATIC_CHANGE_TIMEOUT;
use super::member_change::{NotChanged, PROMOTE_LAG_MAX_ENTRIES};
use super::replacements::Reported;
use super::view::MembershipView;
use crate::ClusterStart;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval until a new cluster has its size. It is short, so that the size is set before the
/// cluster is stopped.
const INITIAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The values of the label `kind` of the metric for automatic changes.
pub(crate) const KINDS: [&str; 3] = ["growth", "replacement", "removal"];

/// A member, as the leader sees it.
#[derive(Debug, Clone)]
struct MemberView<'a> {
    is_voter: bool,
    /// The member responds, and has nearly all of the log.
    is_healthy: bool,
    /// How long the member has not responded. `None`: it responds.
    gone_for: Option<Duration>,
    peer: &'a str,
}

/// The next step of the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Make the spares in `added` voters, in place of the voters in `replaced`.
    ChangeVoters {
        added: BTreeSet<NodeId>,
        replaced: BTreeSet<NodeId>,
    },
    /// Remove a learner whose address now belongs to another member.
    Remove(NodeId),
    /// The voters in `gone` must be replaced, and cannot be yet.
    Blocked {
        gone: BTreeSet<NodeId>,
        why: &'static str,
    },
    Wait,
}

type Members<'a> = BTreeMap<NodeId, MemberView<'a>>;

fn decide(sizing: Sizing, members: &Members<'_>) -> Step {
    let select = |which: &dyn Fn(&MemberView<'_>) -> bool| -> BTreeSet<NodeId> {
        members.iter().filter(|(_, member)| which(member)).map(|(id, _)| *id).collect()
    };
    let gone_learners = select(&|member| !member.is_voter && member.gone_for.is_some());
    if let Some(id) = gone_learners.into_iter().find(|id| is_superseded(members, *id)) {
        return Step::Remove(id);
    }

    let voters = select(&|member| member.is_voter);
    let healthy = select(&|member| member.is_voter && member.is_healthy);
    let spares = select(&|member| !member.is_voter && member.is_healthy);
    let limit = Duration::from_millis(sizing.replace_after.0);
    let is_overdue = |gone_for: Duration| !limit.is_zero() && gone_for >= limit;
    let overdue = select(&|member| member.is_voter && member.gone_for.is_some_and(is_overdue));

    let others_gone = healthy.len() + overdue.len() < voters.len();
    let others_gone = others_gone && !planted::is(Bug::SecondReplacementEarly);
    let why = if overdue.is_empty() {
        return if healthy == voters {
            grow(sizing.voters as usize, voters.len(), spares)
        } else {
            Step::Wait
        };
    } else if healthy.len() * 2 <= voters.len() {
        "no majority of the voters is healthy"
    } else if others_gone {
        "another voter does not respond, or has not caught up"
    } else if spares.is_empty() {
        "there is no spare that has caught up; start another node with --join"
    } else {
        return replace(members, overdue, spares);
    };
    Step::Blocked { gone: overdue, why }
}

/// Whether another member responds at the address of this one.
fn is_superseded(members: &Members<'_>, id: NodeId) -> bool {
    let supersedes = |(other, member): (&NodeId, &MemberView<'_>)| {
        *other != id && member.peer == members[&id].peer && member.gone_for.is_none()
    };
    members.iter().any(supersedes)
}

/// Replaces as many voters as there are spares.
///
/// A node that has lost its disk always replaces its former member. Both have the same certificate,
/// which must not have two votes.
fn replace(members: &Members<'_>, gone: BTreeSet<NodeId>, spares: BTreeSet<NodeId>) -> Step {
    let sorted = |ids: &BTreeSet<NodeId>, others: &BTreeSet<NodeId>| {
        let is_among_others =
            |id: &NodeId| others.iter().any(|o| members[o].peer == members[id].peer);
        ids.iter().copied().sorted_by_key(|id| !is_among_others(id))
    };
    let (added, replaced) = sorted(&spares, &gone).zip(sorted(&gone, &spares)).unzip();
    Step::ChangeVoters { added, replaced }
}

/// Adds as many voters as possible, up to `wanted`, so that their number is odd.
fn grow(wanted: usize, voters: usize, spares: BTreeSet<NodeId>) -> Step {
    let possible = wanted.min(voters + spares.len());
    let odd = if possible.is_multiple_of(2) { possible.saturating_sub(1) } else { possible };
    match odd.checked_sub(voters) {
        None | Some(0) => Step::Wait,
        Some(missing) => {
            let added = spares.into_iter().take(missing).collect();
            Step::ChangeVoters { added, replaced: BTreeSet::new() }
        }
    }
}

/// The time at which each member stopped responding to this leader.
#[derive(Debug, Default)]
struct Absences {
    term: u64,
    since: BTreeMap<NodeId, Instant>,
}

impl Absences {
    fn update(&mut self, view: &MembershipView) {
        if self.term != view.term() {
            *self = Absences { term: view.term(), since: BTreeMap::new() };
        }
        let now = Instant::now();
        let is_gone = |id: &NodeId| !view.is_live(*id);
        let is_gone = |id: &NodeId| {
            is_gone(id) || planted::is(Bug::ReplacedWhileHealthy) && self.since.contains_key(id)
        };
        let gone = view.members().into_keys().filter(is_gone);
        self.since = gone.map(|id| (id, *self.since.get(&id).unwrap_or(&now))).collect();
    }

    fn members<'a>(&self, view: &'a MembershipView) -> Members<'a> {
        let voters = view.voters();
        let member = |(id, member): (NodeId, &'a Member)| {
            let gone_for = self.since.get(&id).map(Instant::elapsed);
            let is_healthy = gone_for.is_none() && view.lag(id) <= PROMOTE_LAG_MAX_ENTRIES;
            let is_voter = voters.contains(&id);
            (id, MemberView { is_voter, is_healthy, gone_for, peer: &member.peer })
        };
        view.members().into_iter().map(member).collect()
    }
}

impl Reported {
    fn new(sizing: Sizing, absences: &Absences, view: &MembershipView, step: &Step) -> Reported {
        let limit = Duration::from_millis(sizing.replace_after.0);
        let voters = view.voters();
        let gone = absences.since.iter().filter(|(id, _)| !limit.is_zero() && voters.contains(id));
        let blocked = match step {
            Step::Blocked { gone, why } => gone.iter().map(|id| (*id, why.to_string())).collect(),
            _ => BTreeMap::new(),
        };
        Reported { due_at: gone.map(|(id, since)| (*id, *since + limit)).collect(), blocked }
    }
}

/// Runs on every node, and keeps the number of voters while the node leads.
pub(crate) async fn run(membership: Arc<Membership>) {
    let overdue =
        gauge!("portwarden_voters_overdue", "node" => membership.replica.id().to_string());
    let mut absences = Absences::default();
    while membership.replica.runs() {
        let sizing = membership.replica.view.with_table(|table| table.state.sizing());
        let begins = sizing.is_none() && membership.config.initial_sizing.is_some();
        sleep(if begins { INITIAL_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;

        let view = membership.view();
        if view.leads().is_err() {
            absences = Absences::default();
            overdue.set(0.0);
            membership.replacements.report(Reported::default());
            continue;
        }

        absences.update(&view);
        let Some(sizing) = sizing else {
            membership.propose_initial_sizing().await;
            continue;
        };
        if view.is_joint() {
            continue;
        }

        let step = decide(sizing, &absences.members(&view));
        overdue.set(match &step {
            Step::Blocked { gone, .. } => gone.len() as f64,
            _ => 0.0,
        });
        membership.replacements.report(Reported::new(sizing, &absences, &view, &step));
        membership.take(step, &view).await;
    }
}

impl Membership {
    /// Proposes the size from the flags of this node, if the node is one of those that have
    /// bootstrapped the cluster.
    async fn propose_initial_sizing(&self) {
        let Some(sizing) = self.config.initial_sizing else { return };
        let agreed = self.replica.data.proposal();
        let is_agreed = agreed.is_some_and(|agreed| {
            self.replica.cluster_id().is_some_and(|cluster| cluster == agreed.cluster_id())
        });
        let entry = &self.config.entry;
        // A single voter counts as having bootstrapped the cluster: `portwarden up` may have been
        // restarted before it could propose the size.
        let is_alone = self.view().is_only_voter();
        let has_bootstrapped = is_agreed || is_alone || matches!(entry, ClusterStart::Create(_));
        if !has_bootstrapped {
            return;
        }
        let command = Command::SetSizing { sizing, initial: true };
        match self.writer.propose(command, Instant::now() + AUTOMATIC_CHANGE_TIMEOUT).await {
            Ok(_) => info!(%sizing, "the cluster keeps its size"),
            Err(error) => warn!(%error, "cannot set the size of the cluster yet"),
        }
    }

    /// Changes the membership, unless it has changed since `view`.
    async fn take(&self, step: Step, view: &MembershipView) {
        let deadline = Instant::now() + AUTOMATIC_CHANGE_TIMEOUT;
        let (kind, change) = match &step {
            Step::Wait | Step::Blocked { .. } => return,
            Step::Remove(id) => (KINDS[2], ChangeMembers::RemoveNodes([*id].into())),
            Step::ChangeVoters { added, replaced } => {
                let voters: BTreeSet<_> = &(&view.voters() - replaced) | added;
                // A member that has just died may still count as live.
                let live = voters.iter().filter(|id| view.is_live(**id));
                let answers = join_all(live.map(|id| self.answers(*id))).await;
                if answers.contains(&false) || self.reader.read(deadline).await.is_err() {
                    return;
                }
                let kind = if replaced.is_empty() { KINDS[0] } else { KINDS[1] };
                (kind, ChangeMembers::ReplaceAllVoters(voters))
            }
        };

        match self.editor.commit(view, change, deadline).await {
            Ok(()) => {
                counter!("portwarden_automatic_changes_total", "kind" => kind).increment(1);
                match step {
                    Step::ChangeVoters { added, replaced } => {
                        info!(?added, ?replaced, "spares have become voters");
                    }
                    Step::Remove(id) => info!(id, "removed a member whose node has a new id"),
                    Step::Wait | Step::Blocked { .. } => {}
                }
            }
            Err(NotChanged::UnderWay) => {}
            Err(error) => warn!(%error, "cannot change the voters yet"),
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::Millis;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Parses members such as `1 2 3:gone 4:spare`. A member without a state is a healthy voter.
    /// `4:spare@3` has the address of member 3.
    fn members(text: &str) -> Members<'_> {
        let member = |word| {
            let (word, peer) = str::split_once(word, '@').unwrap_or((word, ""));
            let (id, state) = word.split_once(':').unwrap_or((word, "voter"));
            let peer = if peer.is_empty() { id } else { peer };
            let gone_for = match state {
                "gone" | "gone-spare" => Some(LIMIT),
                "away" => Some(LIMIT - Duration::from_millis(1)),
                _ => None,
            };
            let is_voter = ["voter", "slow", "away", "gone"].contains(&state);
            let is_healthy = ["voter", "spare"].contains(&state);
            (id.parse().unwrap(), MemberView { is_voter, is_healthy, gone_for, peer })
        };
        text.split(' ').map(member).collect()
    }

    fn step(voters: u32, text: &str) -> String {
        let replace_after = Millis(LIMIT.as_millis() as u64);
        match decide(Sizing { voters, replace_after }, &members(text)) {
            Step::ChangeVoters { added, replaced } if replaced.is_empty() => {
                format!("add {}", added.iter().join(" "))
            }
            Step::ChangeVoters { added, replaced } => {
                format!("{} for {}", added.iter().join(" "), replaced.iter().join(" "))
            }
            Step::Remove(id) => format!("remove {id}"),
            Step::Blocked { gone, why } => format!("{}: {why}", gone.iter().join(" ")),
            Step::Wait => "wait".into(),
        }
    }

    #[test]
    fn cluster_grows_through_odd_sizes() {
        for (voters, members, expected) in [
            (3, "1", "wait"),
            (3, "1 2:spare", "wait"),
            (3, "1 2:spare 3:slow-spare", "wait"),
            (3, "1 2:spare 3:gone-spare", "wait"),
            (3, "1 2:spare 3:spare 4:spare", "add 2 3"),
            (5, "1 2:spare 3:spare 4:spare", "add 2 3"),
            (5, "1 2:spare 3:spare 4:spare 5:spare", "add 2 3 4 5"),
            (5, "1 2 3 4:spare", "wait"),
            (5, "1 2 3 4:spare 5:spare", "add 4 5"),
            // An operator has made the number even.
            (3, "1 2 3:spare", "add 3"),
            (5, "1 2 3:spare", "add 3"),
            (5, "1 2 3 4 5:spare", "add 5"),
            (3, "1 2 3 4", "wait"),
            // All present voters must be healthy.
            (5, "1 2 3:slow 4:spare 5:spare", "wait"),
            (5, "1 2 3:away 4:spare 5:spare", "wait"),
        ] {
            assert_eq!(step(voters, members), expected, "{voters} voters of {members}");
        }
    }

    #[test]
    fn voters_that_are_gone_are_replaced() {
        for (members, expected) in [
            ("1 2 3 4:spare", "wait"),
            ("1 2 3:away 4:spare", "wait"),
            ("1 2 3:gone 4:spare", "4 for 3"),
            ("1 2 3:gone 4:slow-spare 5:spare", "5 for 3"),
            ("1 2 3 4:gone 5:gone 6:spare 7:spare 8:spare", "6 7 for 4 5"),
            ("1 2 3 4:gone 5:gone 6:spare", "6 for 4"),
            // The second one is replaced after the first spare has caught up.
            ("1 2 3 5:gone 6:slow 7:spare", "5: another voter"),
            ("1 2 3 5:gone 6 7:spare", "7 for 5"),
            // The number of voters stays the same, also if it is too high or even.
            ("1 2 3 4:gone 5:spare", "5 for 4"),
            ("1 2 3 4 5:gone 6:spare", "6 for 5"),
            ("1 2 3 4:gone", "4: there is no spare"),
            ("1 2 3 4 5 6:gone", "6: there is no spare"),
            ("1 2 3:gone", "3: there is no spare"),
            ("1 2 3:gone 4:slow-spare", "3: there is no spare"),
            ("1 2 3:gone 4:gone-spare", "3: there is no spare"),
            ("1 2 3:away 4 5:gone 6:spare", "5: another voter"),
            ("1 2 3:slow 4 5:gone 6:spare", "5: another voter"),
            ("1 2:gone 3:gone 4:spare 5:spare", "2 3: no majority"),
            ("1 2:gone 3:spare", "2: no majority"),
        ] {
            let found = step(3, members);
            assert!(found.starts_with(expected), "{members}: {found}, expected {expected}");
        }
    }

    #[test]
    fn node_with_a_new_disk_replaces_its_earlier_self() {
        for (members, expected) in [
            ("1 2 3:away 4:spare@3", "wait"),
            ("1 2 3:gone 4:spare@3", "4 for 3"),
            ("1 2 3:gone 4:spare 5:spare@3", "5 for 3"),
            ("1 2 3 4:gone 5:gone 6:spare 7:spare@5", "6 7 for 4 5"),
            ("1 2 3 4:gone 5:gone 7:spare@5", "7 for 5"),
            ("1 2 3 4:gone 5:gone 6:slow-spare@4 7:spare@5", "7 for 5"),
            // The earlier self is no voter any more.
            ("1 2 4@3 3:gone-spare", "remove 3"),
            ("1 2 5 3:gone-spare 4:spare@3", "remove 3"),
            ("1 2 5 3:gone-spare 4:slow-spare@3", "remove 3"),
            ("1 2 5 3:gone-spare 4:gone-spare@3", "wait"),
            ("1 2 5 3:gone-spare", "wait"),
            // The old disk has been mounted again.
            ("1 2 3 4:gone-spare@3", "remove 4"),
        ] {
            assert_eq!(step(3, members), expected, "{members}");
        }
    }

    #[test]
    fn replacement_can_be_switched_off() {
        let sizing = Sizing { voters: 3, replace_after: Millis(0) };
        assert_eq!(decide(sizing, &members("1 2 3:gone 4:spare")), Step::Wait);
        let grown = Step::ChangeVoters { added: [2, 3].into(), replaced: [].into() };
        assert_eq!(decide(sizing, &members("1 2:spare 3:spare")), grown);
    }
}
