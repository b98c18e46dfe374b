//! The problems of the members. Each member is reported by its cause, and not by the symptoms.
//!
//! For example, a member whose disk hangs also accepts no log entries, and falls behind. The status
//! names only the disk.

use portwarden_proto::peer::connection_attempt::Outcome;
use portwarden_proto::{peer, v1};

use super::connections::Connections;
use super::lag::LAG_PROBLEM_ENTRIES;
use super::machines::{DownMember, LostWorker, Machines};
use crate::membership::report::{Report, Role};

/// The evidence about the members.
pub(super) struct Survey<'a> {
    /// Each member, with its response to the probe.
    pub members: Vec<(&'a v1::Member, Option<&'a Report>)>,
    pub of_leader: Option<&'a peer::ProbeResponse>,
    pub connections: &'a Connections,
}

impl Survey<'_> {
    /// Takes the workers of dead members out of `lost`, because they have the same cause.
    pub fn problems(&self, machines: &Machines<'_>, lost: &mut Vec<LostWorker<'_>>) -> Vec<String> {
        let mut problems = Vec::from_iter(self.connections.certificate_problem());
        let is_any_down = self
            .members
            .iter()
            .any(|(member, answer)| answer.is_none() && self.as_down(member).is_some());
        problems.extend(self.connections.link_problem(is_any_down));
        problems.extend(self.space_problems());

        for &(member, answer) in &self.members {
            let v1::Member { id, peer_endpoint, .. } = member;
            if member.pending {
                problems.push(format!(
                    "member {id} was added and has not joined yet; start it with --join, or run \
                     `portwarden member remove {id}`"
                ));
            } else if let Some(why) = self.connections.reason(*id, Outcome::OtherCluster) {
                problems.push(format!(
                    "the members belong to two clusters, which may grant the same ports and GPUs \
                     ({why}). If the node at {peer_endpoint} has lost its data and founded a new \
                     cluster, stop it, and run `portwarden member remove {id}`. Then start it with \
                     an empty data directory, --join and a new --id"
                ));
            } else if let Some(answer) = answer {
                problems.extend(self.problems_of_running(member, &answer.details));
            } else if let Some(down) = self.as_down(member) {
                problems.push(machines.member_problem(&down, lost));
            }
        }
        problems
    }

    /// Whether some members do not respond, and certificates are the reason for all of them.
    pub fn is_split_by_certificates(&self) -> bool {
        let mut silent = self.members.iter().filter(|(_, answer)| answer.is_none()).peekable();
        silent.peek().is_some()
            && silent.all(|(member, _)| self.connections.has_certificate_conflict(member.id))
    }

    /// Describes the first piece of evidence that a healthy status would need, and that is missing.
    pub fn missing_evidence(&self) -> Option<String> {
        let of_member = self.members.iter().find_map(|(member, answer)| {
            let what = match answer {
                None => "is running, but has not responded in time",
                Some(Report { role: Role::Starting | Role::Undisclosed, .. }) => "is starting",
                Some(Report { live_leader: None, .. }) => "has had no recent heartbeat",
                Some(_) if self.connections.0.contains_key(&member.id) => return None,
                Some(_) => "has not checked its connections in time",
            };
            Some(format!("member {} at {} {what}; try again", member.id, member.peer_endpoint))
        });

        // The membership of this node may lack the target of a failed attempt.
        let has_failure = !self.connections.have_all_succeeded();
        of_member
            .or_else(|| has_failure.then(|| "a new member cannot be reached; try again".into()))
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
    fn space_problems(&self) -> Vec<String> {
        let low = self.members.iter().filter_map(|(member, answer)| {
            let free = answer.filter(|answer| answer.details.low_space)?.details.free_bytes;
            Some(format!(
                "member {} at {} is low on disk space: {free} bytes free for its data directory",
                member.id, member.peer_endpoint
            ))
        });
        let mut problems: Vec<_> = low.collect();

        let why = self.of_leader.map_or("", |leader| &leader.growth_refused);
        if why.is_empty() {
            return problems;
        }
        problems.push(format!(
            "disk nearly full: new allocations are refused; releases, confirmations and renewals \
             still work ({why})"
        ));
        vec![problems.join("; ")]
    }

    fn problems_of_running(&self, member: &v1::Member, own: &peer::ProbeResponse) -> Vec<String> {
        let v1::Member { id, lag, .. } = member;
        let is_cut_off = self.connections.has_certificate_conflict(*id)
            || self.connections.reason(*id, Outcome::Unreachable).is_some();
        if !own.local_problems.is_empty() || is_cut_off {
            let mut problems = own.local_problems.clone();
            let not_replaced = self.of_leader.and_then(|leader| leader.not_replaced.get(id));
            if let (Some(problem), Some(why)) = (problems.first_mut(), not_replaced) {
                *problem += &format!(". It is not replaced automatically, because {why}");
            }
            return problems;
        }

        if let Some(problem) = self.of_leader.and_then(|leader| leader.not_replicating.get(id)) {
            vec![problem.clone()]
        } else if own.recovering {
            vec![format!("member {id} is still recovering its table after a restart")]
        } else if *lag > LAG_PROBLEM_ENTRIES {
            // The leader's verdict covers the stored entries, and this lag the applied ones.
            vec![format!("member {id} is {lag} log entries behind")]
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use itertools::Itertools as _;
    use portwarden_table::make::{self, ORIGIN};
    use portwarden_table::{State, WorkerSpec, apply};

    use super::*;

    /// Three members, of which the first one leads. The machine of member 3 has the worker `gpu3`.
    #[derive(Default)]
    struct Scene {
        /// The caller, the target and the outcome of each attempt that fails.
        failures: Vec<(u64, u64, Outcome)>,
        silent: Option<u64>,
        without_check: Option<u64>,
        is_worker_lost: bool,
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

        fn only_problem(&self) -> String {
            let mut state = State::default();
            let spec = WorkerSpec { address: "host3".into(), ..make::spec(&[], &[80]) };
            apply(&mut state, &ORIGIN, &make::register("gpu3", spec)).0.outcome.unwrap();
            let worker = state.worker(&make::worker("gpu3")).unwrap();
            let lost = LostWorker { worker, lost_for: Duration::ZERO };
            let mut lost = Vec::from_iter(self.is_worker_lost.then_some(lost));

            let members = [1, 2, 3].map(|id| v1::Member {
                id,
                peer_endpoint: format!("host{id}:7701"),
                ..Default::default()
            });
            let answer = &peer::ProbeResponse {
                state: "follower".into(),
                live_leader: Some(1),
                not_replicating: self.failures.iter().map(|(_, to, _)| (*to, "".into())).collect(),
                ..Default::default()
            };
            let report = &Report::from(answer.clone());
            let answer_of = |id| (self.silent != Some(id)).then_some(report);
            let checked = (1..=3).filter(|id| self.silent.or(self.without_check) != Some(*id));
            let survey = Survey {
                members: members.iter().map(|member| (member, answer_of(member.id))).collect(),
                of_leader: Some(answer),
                connections: &Connections(checked.map(|id| (id, self.check_of(id))).collect()),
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
        assert!(scene.only_problem().ends_with("run `portwarden member remove 3`"));

        scene.is_worker_lost = true;
        assert_eq!(
            scene.only_problem(),
            "member 3 at host3:7701 is unreachable (for at least 3 min: why), and its worker gpu3 \
             is LOST. Start the node, or check its machine and the network. Only if the machine is \
             off and will not return, run `portwarden member remove 3` and `portwarden worker \
             remove gpu3 --force`"
        );
    }

    #[test]
    fn member_that_another_one_reaches_is_not_dead() {
        for silent in [None, Some(3)] {
            let failures = vec![(1, 3, Outcome::Unreachable)];
            let problem = Scene { failures, silent, ..Scene::default() }.only_problem();
            assert!(problem.starts_with("member 1 cannot call member 3 at host3"), "{problem}");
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
        let problem = Scene { failures, ..Scene::default() }.only_problem();
        let refusal = ": members 1, 2 refuse the certificate n3 of member 3 (why). Repair";
        assert!(problem.contains(refusal), "{problem}");
    }

    #[test]
    fn missing_evidence_is_a_problem() {
        let problem = Scene { without_check: Some(2), ..Scene::default() }.only_problem();
        assert!(problem.contains("has not checked its connections"), "{problem}");
        let problem = Scene { silent: Some(2), ..Scene::default() }.only_problem();
        assert!(problem.contains("has not responded in time"), "{problem}");
    }
}
