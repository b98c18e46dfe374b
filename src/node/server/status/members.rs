//! The problems of the members. Each member is reported by its cause, and not by the symptoms.
//!
//! For example, a member whose disk hangs also accepts no log entries, and falls behind. The status
//! names only the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use portwarden_proto::peer::connection_attempt::Outcome;
use portwarden_proto::v1::problem::Kind;
use portwarden_proto::{peer, v1};
use portwarden_raft::NodeId;

use super::connections::Connections;
use super::lag::LAG_PROBLEM_ENTRIES;
use super::machines::{DownMember, Machines};
use crate::common::problem::{LostWorker, LowDisk, MissingEvidence, Problem, not_replaced_because};
use crate::membership::report::{Report, Role};

/// A member that lacks processor time misses many probes. It counts as unreachable only once it has
/// missed all of them for this time.
const STARVED_TIMEOUT: Duration = Duration::from_secs(10);

/// The evidence about the members.
pub(super) struct Survey<'a> {
    /// Each member, with its response to the probe.
    pub members: Vec<(&'a v1::Member, Option<&'a Report>)>,
    pub of_leader: Option<&'a peer::ProbeResponse>,
    pub connections: &'a Connections,
    /// The recent reports of members that lack processor time, and so may not respond now.
    pub starved: BTreeMap<NodeId, v1::Problem>,
    /// The members whose tables differed in their last comparison.
    pub differing: BTreeSet<NodeId>,
}

impl Survey<'_> {
    /// Takes the workers of dead members out of `lost`, because they have the same cause.
    pub fn problems(&self, machines: &Machines<'_>, lost: &mut Vec<LostWorker>) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.connections.certificate_problem());
        let is_any_down = self
            .members
            .iter()
            .any(|(member, answer)| answer.is_none() && self.as_down(member).is_some());
        problems.extend(self.connections.link_problem(is_any_down, &self.starved_members()));
        problems.extend(self.connections.large_message_problem());
        problems.extend(self.space_problems());

        for &(member, answer) in &self.members {
            if member.pending {
                problems.push(Problem::MemberPending { member: member.id });
            } else if let Some(why) = self.connections.reason(member.id, Outcome::OtherCluster) {
                let (peer, why) = (member.peer_endpoint.clone(), why.into());
                problems.push(Problem::MemberOfOtherCluster { member: member.id, peer, why });
            } else if let Some(answer) = answer {
                problems.extend(self.problems_of_running(member, &answer.details));
            } else if self.differing.contains(&member.id) && self.as_down(member).is_some() {
                let peer = member.peer_endpoint.clone();
                problems.push(Problem::TableDiffers { member: member.id, peer });
            } else {
                let report = self.starved.get(&member.id);
                let down = self.as_down(member);
                match down.filter(|down| report.is_none() || down.silent_for >= STARVED_TIMEOUT) {
                    Some(down) => problems.push(machines.member_problem(&down, lost)),
                    None => problems.extend(report.cloned().map(Problem::Reported)),
                }
            }
        }
        problems
    }

    /// Returns the members that lack processor time, by their response or else by a recent report.
    fn starved_members(&self) -> BTreeSet<NodeId> {
        let is_starved = |id, answer: Option<&Report>| match answer {
            Some(answer) => {
                let mut problems = answer.details.local_problem_details.iter();
                problems.any(|problem| problem.kind() == Kind::MemberLacksCpu)
            }
            None => self.starved.contains_key(&id),
        };
        let starved = self.members.iter().filter(|(member, answer)| is_starved(member.id, *answer));
        starved.map(|(member, _)| member.id).collect()
    }

    /// Whether some members do not respond, and certificates are the reason for all of them.
    pub fn is_split_by_certificates(&self) -> bool {
        let mut silent = self.members.iter().filter(|(_, answer)| answer.is_none()).peekable();
        silent.peek().is_some()
            && silent.all(|(member, _)| self.connections.has_certificate_conflict(member.id))
    }

    /// Describes the first piece of evidence that a healthy status would need, and that is missing.
    pub fn missing_evidence(&self) -> Option<Problem> {
        let of_member = self.members.iter().find_map(|(member, answer)| {
            let missing = match answer {
                None => MissingEvidence::Response,
                Some(Report { role: Role::Starting | Role::Undisclosed, .. }) => {
                    MissingEvidence::Start
                }
                Some(Report { live_leader: None, .. }) => MissingEvidence::Heartbeat,
                Some(_) if self.connections.0.contains_key(&member.id) => return None,
                Some(_) => MissingEvidence::ConnectionCheck,
            };
            let peer = member.peer_endpoint.clone();
            Some(Problem::MemberNotChecked { member: member.id, peer, missing })
        });

        // The membership of this node may lack the target of a failed attempt.
        let has_failure = !self.connections.have_all_succeeded();
        of_member.or(has_failure.then_some(Problem::NewMemberNotChecked))
    }

    /// Returns `None` for a silent member that runs behind a blocked link or a refused certificate.
    fn as_down<'a>(&'a self, member: &'a v1::Member) -> Option<DownMember<'a>> {
        let id = member.id;
        if self.connections.is_running(id) || self.connections.has_certificate_conflict(id) {
            return None;
        }

        let not_replaced = self.of_leader.and_then(|leader| leader.not_replaced.get(&id));
        Some(DownMember {
            member,
            silent_for: self.connections.silent_for(id),
            why: self.connections.reason(id, Outcome::Unreachable).unwrap_or("no response"),
            not_replaced: not_replaced.map(String::as_str),
        })
    }

    /// Describes the disks that are nearly full. If they stop new allocations, they are one
    /// problem.
    fn space_problems(&self) -> Vec<Problem> {
        let low = self.members.iter().filter_map(|(member, answer)| {
            let free_bytes = answer.filter(|answer| answer.details.low_space)?.details.free_bytes;
            Some(LowDisk { member: member.id, peer: member.peer_endpoint.clone(), free_bytes })
        });

        match self.of_leader.map_or("", |leader| &leader.growth_refused) {
            "" => low.map(Problem::DiskLow).collect(),
            why => vec![Problem::AllocationsRefused { low: low.collect(), why: why.into() }],
        }
    }

    fn problems_of_running(&self, member: &v1::Member, own: &peer::ProbeResponse) -> Vec<Problem> {
        let v1::Member { id, lag, .. } = member;
        let is_cut_off = self.connections.has_certificate_conflict(*id)
            || self.connections.loses_large_messages(*id)
            || self.connections.reason(*id, Outcome::Unreachable).is_some();
        if !own.local_problem_details.is_empty() || is_cut_off {
            let mut problems = own.local_problem_details.clone();
            let not_replaced = self.of_leader.and_then(|leader| leader.not_replaced.get(id));
            if let (Some(problem), Some(why)) = (problems.first_mut(), not_replaced) {
                problem.text += &not_replaced_because(why);
            }
            return problems.into_iter().map(Problem::Reported).collect();
        }

        let verdict = self.of_leader.and_then(|leader| leader.not_replicating_details.get(id));
        if let Some(problem) = verdict {
            vec![Problem::Reported(problem.clone())]
        } else if own.recovering {
            vec![Problem::MemberRecovers { member: *id }]
        } else if *lag > LAG_PROBLEM_ENTRIES {
            // The leader's verdict covers the stored entries, and this lag the applied ones.
            vec![Problem::MemberLags { member: *id, entries: *lag }]
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;
    use portwarden_table::make::{self, ORIGIN};
    use portwarden_table::{State, WorkerSpec, apply};

    use super::*;
    use crate::common::problem::{RefusedCertificate, Removal};

    /// Three members, of which the first one leads. The machine of member 3 has the worker `gpu3`.
    #[derive(Default)]
    struct Scene {
        /// The caller, the target and the outcome of each attempt that fails.
        failures: Vec<(u64, u64, Outcome)>,
        silent: Option<u64>,
        without_check: Option<u64>,
        is_worker_lost: bool,
        starved: BTreeMap<NodeId, v1::Problem>,
    }

    impl Scene {
        fn check_of(&self, caller: u64) -> peer::ConnectionCheck {
            let attempt = |target| {
                let mut failures = self.failures.iter();
                let failure = failures.find(|(from, to, _)| (*from, *to) == (caller, target));
                peer::ConnectionAttempt {
                    target,
                    peer: format!("host{target}:7701"),
                    outcome: failure.map_or(Outcome::Connected, |(.., outcome)| *outcome).into(),
                    why: "why".into(),
                    silent_for_ms: caller * 90_000,
                    is_calling: false,
                }
            };
            let attempts = (1..=3).filter(|id| *id != caller).map(attempt).collect();
            peer::ConnectionCheck { certificate: format!("n{caller}"), attempts }
        }

        fn only_problem(&self) -> Problem {
            let mut state = State::default();
            let spec = WorkerSpec { address: "host3".into(), ..make::spec(&[], &[80]) };
            apply(&mut state, &ORIGIN, &make::register("gpu3", spec)).0.outcome.unwrap();
            let name = make::worker("gpu3");
            let lost = LostWorker { name, allocations: 0, lost_for: Duration::ZERO };
            let mut lost = Vec::from_iter(self.is_worker_lost.then_some(lost));

            let members = [1, 2, 3].map(|id| v1::Member {
                id,
                peer_endpoint: format!("host{id}:7701"),
                ..Default::default()
            });
            let answer = peer::ProbeResponse {
                state: "follower".into(),
                live_leader: Some(1),
                not_replicating_details: self
                    .failures
                    .iter()
                    .map(|(_, to, _)| (*to, Default::default()))
                    .collect(),
                ..Default::default()
            };
            let report = &Report::from(answer);
            let answer_of = |id| (self.silent != Some(id)).then_some(report);
            let checked = (1..=3).filter(|id| self.silent.or(self.without_check) != Some(*id));
            let survey = Survey {
                members: members.iter().map(|member| (member, answer_of(member.id))).collect(),
                of_leader: Some(&report.details),
                connections: &Connections(checked.map(|id| (id, self.check_of(id))).collect()),
                starved: self.starved.clone(),
                differing: BTreeSet::new(),
            };

            let machines = Machines { state: &state, members: &members, has_leader: true };
            let problems = survey.problems(&machines, &mut lost);
            assert!(lost.is_empty(), "the worker is a second problem");
            problems.into_iter().at_most_one().unwrap().or(survey.missing_evidence()).unwrap()
        }
    }

    #[test]
    fn dead_machine_is_one_problem_with_its_age_and_its_commands() {
        let failures = vec![(1, 3, Outcome::Unreachable), (2, 3, Outcome::Unreachable)];
        let mut scene = Scene { failures, silent: Some(3), ..Scene::default() };
        let Problem::MemberUnreachable(down) = scene.only_problem() else { panic!("it runs") };
        assert_eq!(down.silent_for, Duration::from_secs(180));
        assert_eq!(down.removals, [Removal::Member(3)]);

        scene.is_worker_lost = true;
        let Problem::MemberUnreachable(down) = scene.only_problem() else { panic!("it runs") };
        assert_eq!(down.worker.unwrap().name, make::worker("gpu3"));
        assert_eq!(down.removals, [Removal::Member(3), Removal::Worker(make::worker("gpu3"))]);
    }

    #[test]
    fn member_that_another_one_reaches_is_not_dead() {
        for silent in [None, Some(3)] {
            let failures = vec![(1, 3, Outcome::Unreachable)];
            let problem = Scene { failures, silent, ..Scene::default() }.only_problem();
            let Problem::LinksBlocked(links) = problem else { panic!("{problem:?}") };
            assert_eq!(links.iter().map(|link| (link.caller, link.target)).collect_vec(), [(1, 3)]);
        }
    }

    #[test]
    fn lack_of_processor_time_is_not_blamed_on_firewalls() {
        let window = Duration::from_secs(10);
        let report = v1::Problem::from(Problem::LacksCpu { member: 3, late_percent: 90, window });
        let (failures, starved) =
            (vec![(1, 3, Outcome::Unreachable)], [(3, report.clone())].into());
        let scene = Scene { failures, silent: Some(3), starved, ..Scene::default() };
        assert_eq!(scene.only_problem(), Problem::Reported(report));
    }

    #[test]
    fn wrong_mtu_is_one_problem_of_the_member_on_all_its_links() {
        let lost = |(caller, target)| (caller, target, Outcome::LargeMessageLost);
        for silent in [None, Some(3)] {
            let failures = [(1, 3), (2, 3), (3, 1), (3, 2)].map(lost).into();
            assert_eq!(
                Scene { failures, silent, ..Scene::default() }.only_problem(),
                Problem::LargeMessagesLost { links: [[1, 3], [2, 3]].into(), common: Some(3) }
            );
        }
    }

    #[test]
    fn refused_certificate_is_not_blamed_on_firewalls() {
        let failures = vec![
            (1, 3, Outcome::TargetCertificateRefused),
            (2, 3, Outcome::TargetCertificateRefused),
            (3, 1, Outcome::CallerCertificateRefused),
            (3, 2, Outcome::Unreachable),
        ];
        let (by, name) = ([1, 2].into(), Some("n3".into()));
        let refused = vec![RefusedCertificate { by, holder: 3, name, why: "why".into() }];
        assert_eq!(
            Scene { failures, ..Scene::default() }.only_problem(),
            Problem::CertificatesRefused { refused, silent_holder: None }
        );
    }

    #[test]
    fn missing_evidence_is_a_problem() {
        for (scene, missing) in [
            (
                Scene { without_check: Some(2), ..Scene::default() },
                MissingEvidence::ConnectionCheck,
            ),
            (Scene { silent: Some(2), ..Scene::default() }, MissingEvidence::Response),
        ] {
            let peer = "host2:7701".into();
            assert_eq!(
                scene.only_problem(),
                Problem::MemberNotChecked { member: 2, peer, missing }
            );
        }
    }
}
