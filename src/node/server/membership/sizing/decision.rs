//! Decides the next automatic change, as a pure function. There are four kinds:
//!
//! - **Growth.** If there are too few voters, spares become voters, all in one joint change. The
//!   result is always an odd number, because an even one tolerates no more failures than the odd
//!   number below it.
//! - **Replacement.** A voter is *overdue* once it has been silent or stalled for
//!   [`Sizing::replace_after`]. A spare then takes its place, also in one joint change. The
//!   replaced member becomes a learner. If it recovers, it is a spare.
//! - **Takeover.** A node that has lost its disk joins as a new member at its old peer address.
//!   That shows that the old member is gone, so the new one replaces it without the delay. This
//!   needs only a healthy majority, and that replacement is on.
//! - **Removal.** A silent learner is removed once another member responds at its address.
//!
//! Growth and replacement need these conditions:
//!
//! - A majority of the voters is healthy.
//! - All voters are healthy, except the overdue ones. So the next replacement waits until the last
//!   spare has the log.
//! - The spares are healthy.
//!
//! A spare that is low on disk space is the last choice. It replaces a failed voter, because a low
//! voter is better than none. But growth never makes the cluster refuse allocations.
//!
//! A healthy or lagging voter never loses its vote, also if there are more voters than necessary.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::NodeId;
use portwarden_table::Sizing;

use crate::membership::roster::Roster;
use crate::membership::verdict::Verdict;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Make the spares in `added` voters, in place of the voters in `replaced`.
    ChangeVoters {
        added: BTreeSet<NodeId>,
        replaced: BTreeSet<NodeId>,
    },
    /// Transfer the leadership, because only another leader can replace this one.
    HandOver,
    /// Remove a learner whose address now belongs to another member.
    Remove(NodeId),
    /// The overdue voters cannot be replaced yet.
    Blocked(Obstacle),
    Wait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("no majority of the voters is healthy")]
    NoQuorum,
    #[error("another voter has failed, or has not caught up")]
    OtherVoter,
    #[error("there is no spare that has caught up; start another node with --join")]
    NoSpare,
}

pub(super) fn decide(sizing: Sizing, roster: &Roster, overdue: &BTreeSet<NodeId>) -> Step {
    let learners = roster.select(|member| !member.is_voter);
    if let Some(id) = learners.iter().find(|id| is_superseded(roster, **id)) {
        return Step::Remove(*id);
    }

    let voters = roster.voters();
    let has_quorum = roster.check_quorum(&voters).is_ok();
    let is_replacement_on = sizing.replace_after.0 > 0;
    if is_replacement_on
        && has_quorum
        && let Some(step) = takeover(roster)
    {
        return step;
    }

    let unhealthy = &voters - &roster.healthy();
    let mut spares = &learners & &roster.healthy();
    // Two members at one address have the same certificate, which must not have two votes.
    spares.retain(|id| roster.at_address_of(*id).is_disjoint(&voters));
    let low = roster.low();
    let spares: Vec<NodeId> = spares.into_iter().sorted_by_key(|id| low.contains(id)).collect();

    if overdue.is_empty() && unhealthy.is_empty() {
        grow(sizing.voters as usize, roster, &spares)
    } else if overdue.is_empty() {
        Step::Wait
    } else if !has_quorum {
        Step::Blocked(Obstacle::NoQuorum)
    } else if !unhealthy.is_subset(overdue) && !planted::is(Bug::SecondReplacementEarly) {
        Step::Blocked(Obstacle::OtherVoter)
    } else if spares.is_empty() {
        Step::Blocked(Obstacle::NoSpare)
    } else if overdue.contains(&roster.leader) {
        Step::HandOver
    } else {
        let (added, replaced) = spares.into_iter().zip(overdue.iter().copied()).unzip();
        Step::ChangeVoters { added, replaced }
    }
}

/// Whether this member is gone, and another one responds at its address.
fn is_superseded(roster: &Roster, id: NodeId) -> bool {
    let responds = |id| roster.verdict(id) == Verdict::Healthy || roster.verdict(id).is_lagging();
    roster.verdict(id).is_absent() && roster.at_address_of(id).into_iter().any(responds)
}

/// Gives the vote of an absent voter to a healthy learner at its address, if there is such a pair.
fn takeover(roster: &Roster) -> Option<Step> {
    let absent = roster.select(|member| member.is_voter && member.verdict.is_absent());
    let spares = &roster.healthy() - &roster.voters();
    absent.into_iter().find_map(|old| {
        let new = roster.at_address_of(old).into_iter().find(|id| spares.contains(id))?;
        Some(Step::ChangeVoters { added: [new].into(), replaced: [old].into() })
    })
}

/// Adds as many voters as possible, up to `wanted`, so that their number is odd.
fn grow(wanted: usize, roster: &Roster, spares: &[NodeId]) -> Step {
    let voters = roster.voters();
    let possible = spares.len().min(wanted.saturating_sub(voters.len()));
    for count in (1..=possible).rev() {
        let added: BTreeSet<NodeId> = spares[..count].iter().copied().collect();
        let grown = &voters | &added;
        if !grown.len().is_multiple_of(2) && roster.check_space(&grown).is_ok() {
            return Step::ChangeVoters { added, replaced: BTreeSet::new() };
        }
    }
    Step::Wait
}

#[cfg(test)]
mod tests {
    use portwarden_table::Millis;

    use super::*;
    use crate::membership::roster::tests::roster;

    /// [`roster`] has the syntax. The voters that are `gone` or `hung` are overdue.
    fn step(voters: u32, text: &str) -> String {
        let ids = text.split(' ').filter_map(|word| {
            word.strip_suffix(":gone").or(word.strip_suffix(":hung"))?.parse().ok()
        });
        let overdue = ids.collect();

        let sizing = Sizing { voters, replace_after: Sizing::REPLACE_AFTER };
        match decide(sizing, &roster(text), &overdue) {
            Step::ChangeVoters { added, replaced } if replaced.is_empty() => {
                format!("add {}", added.iter().join(" "))
            }
            Step::ChangeVoters { added, replaced } => {
                format!("{} for {}", added.iter().join(" "), replaced.iter().join(" "))
            }
            Step::Remove(id) => format!("remove {id}"),
            Step::Blocked(why) => format!("{}: {why}", overdue.iter().join(" ")),
            Step::HandOver => "hand over".into(),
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
    fn overdue_voters_are_replaced() {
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
            // A hanging disk counts like silence.
            ("1 2 3:stalled 4:spare", "wait"),
            ("1 2 3:hung 4:spare", "4 for 3"),
            ("1 2 3:gone 4:stalled-spare 5:spare", "5 for 3"),
            ("1 2:stalled 3:gone 4:spare", "3: no majority"),
            ("1:hung 2 3 4:spare", "hand over"),
            ("1:hung 2 3", "1: there is no spare"),
        ] {
            let found = step(3, members);
            assert!(found.starts_with(expected), "{members}: {found}, expected {expected}");
        }
    }

    #[test]
    fn node_with_a_new_disk_replaces_its_earlier_self() {
        for (members, expected) in [
            ("1 2 3:away 4:spare@3", "4 for 3"),
            ("1 2 3:away 4:slow-spare@3", "wait"),
            ("1 2 3:stalled 4:spare@3", "wait"),
            ("1 2:stalled 3:away 4:spare@3", "wait"),
            ("1 2 3 4:away 5:away 6:spare@5", "6 for 5"),
            ("1 2 3:gone 4:spare@3", "4 for 3"),
            ("1 2 3:gone 4:spare 5:spare@3", "5 for 3"),
            ("1 2 3 4:gone 5:gone 6:spare 7:spare@5", "7 for 5"),
            ("1 2 3 4:gone 5:gone 7:spare@5", "7 for 5"),
            ("1 2 3 4:gone 5:gone 6:slow-spare@4 7:spare@5", "7 for 5"),
            // The earlier self is no voter any more.
            ("1 2 4@3 3:gone-spare", "remove 3"),
            ("1 2 5 3:gone-spare 4:spare@3", "remove 3"),
            ("1 2 5 3:gone-spare 4:slow-spare@3", "remove 3"),
            ("1 2 5 3:gone-spare 4:gone-spare@3", "wait"),
            ("1 2 5 3:gone-spare", "wait"),
            ("1 2 4@3 3:stalled-spare", "wait"),
            // The old disk has been mounted again.
            ("1 2 3 4:gone-spare@3", "remove 4"),
        ] {
            assert_eq!(step(3, members), expected, "{members}");
        }
    }

    #[test]
    fn low_spare_is_the_last_choice() {
        for (voters, members, expected) in [
            (3, "1 2:low 3:gone 4:low-spare 5:spare", "5 for 3"),
            (3, "1 2:low 3:gone 4:low-spare", "4 for 3"),
            (3, "1 2:low 3:away 4:low-spare@3", "4 for 3"),
            (3, "1:hung 2:low 3:low 4:spare", "hand over"),
            (3, "1 2 3:low 4:spare", "wait"),
            (3, "1 2:low-spare 3:spare 4:spare", "add 3 4"),
            (3, "1 2:low-spare 3:spare", "add 2 3"),
            (3, "1 2:low-spare 3:low-spare", "wait"),
            (5, "1 2:low-spare 3:low-spare 4:low-spare 5:spare", "add 2 5"),
        ] {
            assert_eq!(step(voters, members), expected, "{voters} voters of {members}");
        }
    }

    #[test]
    fn replacement_can_be_switched_off() {
        let sizing = Sizing { voters: 3, replace_after: Millis(0) };
        assert_eq!(decide(sizing, &roster("1 2 3:away 4:spare@3"), &[].into()), Step::Wait);
        let grown = Step::ChangeVoters { added: [2, 3].into(), replaced: [].into() };
        assert_eq!(decide(sizing, &roster("1 2:spare 3:spare"), &[].into()), grown);
    }
}
