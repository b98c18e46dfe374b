//! The cluster status, as any node can report it, even without a leader or a quorum.
//!
//! - **A healthy status rests on fresh evidence.** Each member has responded during the request,
//!   has contact with the leader, and has opened a new connection to each other member. Missing
//!   evidence is a problem.
//! - **One cause is one problem.** A dead machine is not reported again for its worker, its
//!   allocations or its replication.

pub(crate) mod avoided;
mod connections;
mod credentials;
mod failed_starts;
mod lag;
pub(crate) mod lost_workers;
mod machines;
mod members;
pub(crate) mod own_state;
pub(crate) mod table_stats;
pub mod telemetry;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use portwarden_proto::{MemberRole, MemberState, peer, v1};
use portwarden_raft::{Member, Membership, NodeId};
use portwarden_table::{FEATURE_LEVEL, Request, Sizing, State, WorkerName};
use tokio::time::Instant;

use self::avoided::AvoidedPlaces;
use self::connections::Connections;
use self::credentials::{ca_key_problem, credentials_problem};
use self::lost_workers::LostWorkers;
use self::machines::Machines;
use self::members::Survey;
use self::own_state::OwnState;
use self::table_stats::{StatsSource, TableStats};
use crate::common::outcome::Deadline;
use crate::common::problem::{LostWorker, Problem, Reached, SignOfLeader};
use crate::common::wall_clock::wall_clock;
use crate::membership::machines::name_of;
use crate::membership::probe::{PROBE_TIMEOUT, Prober};
use crate::membership::report::{Report, Role};
use crate::replica::Replica;
use crate::replica::failures::Failures;
use crate::requests::throttle::Throttle;

/// Time limit for the new connections. It is generous, so that a busy cluster counts as healthy.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(4);
/// How long before its expiry the status mentions a certificate.
const EXPIRY_NOTICE_DAYS: u64 = 30;
/// The status mentions clocks that differ by more than this.
const CLOCK_SKEW_NOTICE_MS: u64 = 60_000;
/// A request that has waited for longer is a problem. The alert `PortwardenRequestWaits` has the
/// same limit.
const LONG_WAIT: Duration = Duration::from_secs(6 * 3600);
/// Maximum number of accounts that the status names because they have filled their part of the
/// table.
const ACCOUNTS_NAMED_MAX: usize = 8;
const DAY_MS: u64 = 24 * 3600 * 1000;
const TWO_VOTERS: &str =
    "two voters tolerate no failure, because a majority needs both; add a third one";

/// Assembles the status from the responses of the members, and from this node's table.
pub(crate) struct StatusReporter {
    pub replica: Arc<Replica>,
    pub prober: Arc<Prober>,
    pub own_state: Arc<OwnState>,
    pub stats: Arc<StatsSource>,
    pub avoided: Arc<AvoidedPlaces>,
    pub failures: Arc<Failures>,
    pub lost_workers: Arc<LostWorkers>,
    pub throttle: Arc<Throttle>,
    pub has_tls: bool,
}

impl StatusReporter {
    /// Probes every member and reports the result. The fields about the caller stay empty.
    pub async fn status(&self, deadline: Deadline) -> v1::StatusResponse {
        let membership = self.replica.metrics().membership_config;
        let voters: Vec<NodeId> = membership.membership().voter_ids().collect();
        let configs = membership.membership().get_joint_config();
        let (answers, connections) = self.survey(membership.membership(), deadline).await;
        let stats = self.stats.current().await;
        let table = self.replica.view.table();

        let term = answers.iter().flat_map(|a| &a.2).map(|a| a.details.term).max().unwrap_or(0);
        let (leader, of_leadership) = leadership(self.replica.id(), &answers, configs);
        let of_leader = answer_of(&answers, find_leader(&answers));
        let members = member_messages(&table.state, &answers, leader, &voters);

        let survey = Survey {
            members: members.iter().zip(answers.iter().map(|a| a.2.as_ref())).collect(),
            of_leader,
            connections: &connections,
            starved: self.own_state.processor.problems(),
            differing: self.prober.differing.members(),
        };
        let machines =
            Machines { state: &table.state, members: &members, has_leader: leader.is_some() };
        let mut lost = self.silent_workers(&table.state, &stats, of_leader);

        let mut problems = Vec::new();
        if !survey.is_split_by_certificates() {
            problems.extend(of_leadership);
        }
        problems.extend(survey.problems(&machines, &mut lost));
        if configs.len() > 1 {
            problems.push(Problem::JointConfiguration);
        } else if leader.is_some()
            && self.replica.metrics().committed_membership_config.log_id() < membership.log_id()
        {
            problems.push(Problem::MembershipNotCommitted);
        }
        if problems.is_empty() {
            problems.extend(survey.missing_evidence());
        }

        let two_voters = two_voters_problem(&table.state, membership.membership());
        let mut notes = notes(self.has_tls, &answers);
        if voters.len() == 2 && two_voters.is_none() {
            notes.push(TWO_VOTERS.into());
        }
        notes.extend(self.avoided.notes(&table.state, wall_clock()));
        notes.extend(failed_starts::notes(&self.failures.by_caller(), wall_clock()));
        notes.extend(stats.notes());
        problems.extend(two_voters);
        problems.extend(one_voter_problem(&table.state, membership.membership()));

        let mut of_table = lost.into_iter().map(|lost| machines.worker_problem(lost)).collect_vec();
        of_table.extend(unverified_problems(&machines, &stats, of_leader));
        of_table.extend(self.table_problems(&table.state, &stats, of_leader));
        of_table.extend(backup_problems(&answers));
        let of_voters = answers.iter().filter(|(id, ..)| voters.contains(id));
        of_table.extend(ca_key_problem(of_voters.map(|(.., answer)| answer)));
        of_table.extend(credentials_problem(&table.state).filter(|_| self.has_tls));

        let mut status = v1::StatusResponse {
            cluster_id: self.replica.cluster_id().unwrap_or_default().to_string(),
            leader: leader.unwrap_or(0),
            revision: table.state.revision.0,
            notes,
            members,
            node: self.replica.id(),
            term,
            workers: table.state.worker_count() as u64,
            allocations: table.state.allocation_count() as u64,
            load: Some(stats.load),
            backups: backup_places(&answers),
            feature_level: table.state.feature_level,
            sizing: sizing_message(&table.state),
            version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        status.set_problems(problem_messages(problems, of_table));
        status
    }

    async fn survey<'a>(
        &self,
        members: &'a Membership,
        deadline: Deadline,
    ) -> (Vec<Answer<'a>>, Connections) {
        let mut answers = self.ask_all(members, deadline).await;
        let mut connections = self.check_connections(&answers, deadline).await;

        // A member gets a second chance if it accepts all new connections, or was healthy a moment
        // ago. Its machine may only have paused.
        let has_time = Instant::now() + PROBE_TIMEOUT * 2 < deadline;
        let may_respond =
            |id| connections.have_all_succeeded() || has_time && was_healthy(&answers, id);
        if answers.iter().any(|(id, _, answer)| answer.is_none() && may_respond(*id)) {
            answers = self.ask_all(members, deadline).await;
            connections = self.check_connections(&answers, deadline).await;
        }
        (answers, connections)
    }

    async fn ask_all<'a>(&self, members: &'a Membership, deadline: Deadline) -> Vec<Answer<'a>> {
        let timeout = PROBE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let asked = members.nodes().map(|(id, member)| async move {
            let answer = if *id == self.replica.id() {
                Some(self.own_state.report().into())
            } else {
                self.prober.ask(*id, member, timeout).await
            };
            (*id, member, answer)
        });
        join_all(asked).await
    }

    /// Lets the members that have responded try new connections. The probe has made them reload
    /// their certificate files.
    async fn check_connections(&self, answers: &Answers<'_>, deadline: Deadline) -> Connections {
        // A silent member is a problem in any case, and must not delay the status for long.
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = if answers.iter().all(|(.., answer)| answer.is_some()) {
            CONNECTIONS_TIMEOUT.min(left * 7 / 8)
        } else {
            PROBE_TIMEOUT.min(left / 2)
        };

        let mut checks = Vec::new();
        for &(id, member, _) in answers.iter().filter(|(.., answer)| answer.is_some()) {
            checks.push(async move {
                Some((id, self.prober.ask_for_connections(id, member, timeout).await?))
            });
        }
        Connections(join_all(checks).await.into_iter().flatten().collect())
    }

    /// Returns the committed members with their states.
    pub async fn probe_members(&self, deadline: Deadline) -> v1::ListMembersResponse {
        let membership = self.replica.view.with_table(|table| table.membership.clone());
        let membership = membership.membership();
        let answers = self.ask_all(membership, deadline).await;

        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let (leader, _) = leadership(self.replica.id(), &answers, membership.get_joint_config());
        let members = member_messages(&self.replica.table().state, &answers, leader, &voters);
        v1::ListMembersResponse { members, ..self.membership() }
    }

    /// Returns the members as the membership lists them, without contacting them.
    pub fn membership(&self) -> v1::ListMembersResponse {
        let membership = self.replica.metrics().membership_config;
        let voters: Vec<NodeId> = membership.membership().voter_ids().collect();
        let cluster_id = self.replica.cluster_id().unwrap_or_default().to_string();
        self.replica.with_state(|state| {
            let members = membership
                .nodes()
                .map(|(id, member)| member_message(state, *id, member, voters.contains(id)));
            v1::ListMembersResponse {
                cluster_id,
                members: members.collect(),
                sizing: sizing_message(state),
                caller: String::new(),
            }
        })
    }

    /// Returns the first lost workers. It omits those whose agents report why they cannot sample.
    fn silent_workers(
        &self,
        state: &State,
        stats: &TableStats,
        of_leader: Option<&peer::ProbeResponse>,
    ) -> Vec<LostWorker> {
        let unsampled = of_leader.map_or(&[][..], |leader| &leader.unsampled_workers);
        let silent = stats.lost.iter().filter(|name| !unsampled.contains(&name.to_string()));
        let workers = silent.filter_map(|name| {
            let lost_for = self.lost_workers.lost_for(name);
            let allocations = state.worker(name)?.allocations.len();
            Some(LostWorker { name: name.clone(), allocations, lost_for })
        });
        workers.collect()
    }

    /// Describes the problems of ports, GPUs, allocations and accounts. None of them makes the
    /// restart of a node unsafe.
    fn table_problems(
        &self,
        state: &State,
        stats: &TableStats,
        of_leader: Option<&peer::ProbeResponse>,
    ) -> Vec<Problem> {
        let mut problems = stats.problems();
        let level = state.feature_level;
        if level < FEATURE_LEVEL && self.replica.is_bootstrapped() {
            problems.push(Problem::FeatureLevelOutdated { level });
        }

        problems.extend(queue_problem(state));
        for (account, text) in state.full_accounts().take(ACCOUNTS_NAMED_MAX) {
            problems.push(Problem::AccountAtLimit { account: account.into(), text });
        }
        problems.extend(self.throttle.problems());
        if let Some(leader) = of_leader {
            problems.extend(leader.problem_details.iter().cloned().map(Problem::Reported));
        }
        problems
    }
}

/// Describes a cluster that should tolerate a failure, and has only two voters.
fn two_voters_problem(state: &State, members: &Membership) -> Option<Problem> {
    let size = state.sizing()?.voters;
    (size >= 3 && members.voter_ids().count() == 2).then_some(Problem::TwoVoters { size })
}

/// Describes a cluster that should tolerate a failure, and whose further members do not vote. A
/// single machine is no problem, because every cluster of `up` begins with one.
fn one_voter_problem(state: &State, members: &Membership) -> Option<Problem> {
    let size = state.sizing()?.voters;
    let has_only_spares = members.voter_ids().count() == 1 && members.nodes().count() > 1;
    (size >= 3 && has_only_spares).then_some(Problem::OneVoter { size })
}

/// Describes the first unverified workers. Only the leader has the reports of their agents.
fn unverified_problems(
    machines: &Machines<'_>,
    stats: &TableStats,
    of_leader: Option<&peer::ProbeResponse>,
) -> Vec<Problem> {
    let reporting = of_leader.map_or(&[][..], |leader| &leader.reporting_unverified_workers);
    let describe = |worker: &WorkerName| {
        machines.unverified_problem(worker.clone(), reporting.contains(&worker.to_string()))
    };
    stats.unverified.iter().map(describe).collect()
}

fn backup_places(answers: &Answers<'_>) -> Vec<v1::BackupPlace> {
    answers.iter().filter_map(|(.., answer)| answer.as_ref()?.details.backups.clone()).collect()
}

/// Describes the members whose scheduled backups fail. That makes no restart unsafe.
fn backup_problems(answers: &Answers<'_>) -> Vec<Problem> {
    let reports = answers.iter().filter_map(|(.., answer)| answer.as_ref());
    let problems = reports.flat_map(|report| &report.details.problem_details);
    let of_backups = problems.filter(|problem| problem.kind() == v1::problem::Kind::BackupFails);
    of_backups.cloned().map(Problem::Reported).collect()
}

/// Several members can report the same problem, which is listed once.
fn problem_messages(of_members: Vec<Problem>, of_table: Vec<Problem>) -> Vec<v1::Problem> {
    let of_members = of_members.into_iter().map(v1::Problem::from);
    let of_table =
        of_table.into_iter().map(|problem| v1::Problem { concerns_table: true, ..problem.into() });
    of_members.chain(of_table).unique_by(|problem| problem.text.clone()).collect()
}

/// Returns the request that has waited for longest, and for how long.
pub(crate) fn oldest_request(state: &State) -> Option<(&Request, Duration)> {
    let oldest = state.requests().next()?;
    Some((oldest, Duration::from_millis(wall_clock().0.saturating_sub(oldest.requested_at.0))))
}

/// Describes a request that has waited for too long.
fn queue_problem(state: &State) -> Option<Problem> {
    let (request, waited) = oldest_request(state).filter(|(_, waited)| *waited > LONG_WAIT)?;
    Some(Problem::RequestWaits { request: request.name().clone(), waited })
}

/// Returns what is known about a member without contacting it.
fn member_message(state: &State, id: NodeId, member: &Member, is_voter: bool) -> v1::Member {
    let pending = member.is_pending();
    v1::Member {
        id,
        name: name_of(state.certificates(), member).into(),
        role: if is_voter { MemberRole::Voter } else { MemberRole::Learner }.name().into(),
        endpoint: member.client.clone(),
        peer_endpoint: member.peer.clone(),
        pending,
        // The leader can promote such a learner automatically.
        spare: state.sizing().is_some() && !is_voter && !pending,
        ..Default::default()
    }
}

fn sizing_message(state: &State) -> Option<v1::Sizing> {
    let Sizing { voters, replace_after } = state.sizing()?;
    Some(v1::Sizing { voters, replace_after_ms: replace_after.0 })
}

/// A member with its response, if there is one.
type Answer<'a> = (NodeId, &'a Member, Option<Report>);
type Answers<'a> = [Answer<'a>];

fn answer_of<'a>(answers: &'a Answers<'_>, id: Option<NodeId>) -> Option<&'a peer::ProbeResponse> {
    let (.., answer) = answers.iter().find(|(member, ..)| id == Some(*member))?;
    Some(&answer.as_ref()?.details)
}

/// Returns the latest leader, because a deposed one may still consider itself the leader. Within
/// one term, a node with a higher id can depose another one.
fn find_leader(answers: &Answers<'_>) -> Option<NodeId> {
    answers
        .iter()
        .filter_map(|(id, _, answer)| answer.as_ref().map(|a| (a, *id)))
        .filter(|(answer, _)| answer.role == Role::Leader)
        .max_by_key(|(answer, id)| (answer.details.term, *id))
        .map(|(_, id)| id)
}

/// Describes each member by its record and its response to the probe.
fn member_messages(
    state: &State,
    answers: &Answers<'_>,
    leader: Option<NodeId>,
    voters: &[NodeId],
) -> Vec<v1::Member> {
    let furthest = answers.iter().flat_map(|a| &a.2).map(|a| a.details.last_log).max().unwrap_or(0);
    let of_leader = answer_of(answers, leader);

    let mut members = Vec::new();
    for &(id, member, ref answer) in answers {
        let applied = answer.as_ref().map_or(0, |a| a.details.applied);
        members.push(v1::Member {
            state: match answer.as_ref().map(|a| a.role) {
                None => MemberState::Unreachable,
                Some(Role::Leader) if leader == Some(id) => MemberState::Leader,
                Some(Role::Candidate) => MemberState::Candidate,
                Some(_) => MemberState::Follower,
            }
            .name()
            .into(),
            // A node that was restarted may have a new client address that is not in the
            // membership yet.
            endpoint: match answer {
                Some(answer) if !answer.details.client_endpoint.is_empty() => {
                    answer.details.client_endpoint.clone()
                }
                _ => member.client.clone(),
            },
            applied,
            lag: furthest.saturating_sub(applied),
            version: answer.as_ref().map(|a| a.details.version.clone()).unwrap_or_default(),
            replaced_in_ms: of_leader.and_then(|leader| leader.replaced_in_ms.get(&id).copied()),
            ..member_message(state, id, member, voters.contains(&id))
        });
    }
    members
}

/// Describes missing TLS, certificates that expire soon, an upgrade that is not complete, clocks
/// that differ, histories that are incomplete, and harmless drift.
fn notes(has_tls: bool, answers: &Answers<'_>) -> Vec<String> {
    let now_ms = wall_clock().0;
    let answered =
        || answers.iter().filter_map(|(id, _, answer)| Some((*id, &answer.as_ref()?.details)));
    let mut notes = Vec::new();

    if !has_tls {
        let no_tls = "the nodes do not use TLS: everybody who reaches them can change the cluster";
        notes.push(no_tls.into());
    }
    for (id, answer) in answered() {
        notes.extend(expiry_note(id, answer.certificate_expires_at_ms, now_ms));
    }

    let versions = answered().map(|(_, answer)| answer.version.as_str());
    let versions: BTreeSet<_> = versions.filter(|version| !version.is_empty()).collect();
    if versions.len() > 1 {
        notes.push(format!("members run different versions: {}", versions.iter().join(", ")));
    }

    notes.extend(clock_note(answers));
    notes.extend(answered().filter_map(|(id, answer)| history_note(id, answer)));
    notes.extend(answered().flat_map(|(_, answer)| answer.notes.iter().cloned()));
    notes
}

fn history_note(id: NodeId, state: &peer::ProbeResponse) -> Option<String> {
    match state.history_error.as_str() {
        "" => state
            .copies_history
            .then(|| format!("member {id} is still copying the history from the voters")),
        error => Some(format!("member {id} cannot write its history: {error}")),
    }
}

/// Describes the two members whose clocks differ most, if that is too much.
fn clock_note(answers: &Answers<'_>) -> Option<String> {
    let clocks =
        answers.iter().filter_map(|(id, _, answer)| Some((answer.as_ref()?.details.clock_ms, id)));
    let known = clocks.filter(|(clock_ms, _)| *clock_ms != 0);
    let ((earliest_ms, behind), (latest_ms, ahead)) = known.minmax().into_option()?;
    let skew_ms = latest_ms - earliest_ms;
    (skew_ms > CLOCK_SKEW_NOTICE_MS).then(|| {
        format!(
            "the clock of member {ahead} is {} s ahead of that of member {behind}; synchronize \
             them, because tokens and certificates expire by these clocks",
            skew_ms / 1000
        )
    })
}

/// Describes the certificate of a member if it expires soon. An `expires_at_ms` of 0 means that
/// there is none.
fn expiry_note(id: NodeId, expires_at_ms: u64, now_ms: u64) -> Option<String> {
    let when = match expires_at_ms.saturating_sub(now_ms) / DAY_MS {
        _ if expires_at_ms == 0 => return None,
        0 | 1 => "has expired, or expires within 2 days".into(),
        days if days < EXPIRY_NOTICE_DAYS => format!("expires in {days} days"),
        _ => return None,
    };
    Some(format!("the certificate of member {id} {when}; replace its files, without a restart"))
}

/// Returns a sign that the cluster has a leader with a majority. The response of that leader
/// itself overrides those of its followers.
fn sign_of_leader(answers: &Answers<'_>) -> Option<SignOfLeader> {
    answers.iter().find_map(|(id, _, answer)| {
        let leader = answer.as_ref()?.live_leader?;
        if leader == *id {
            Some(SignOfLeader::Leads { leader })
        } else if has_responded(answers, leader) {
            None
        } else {
            Some(SignOfLeader::Heartbeat { follower: *id, leader })
        }
    })
}

/// Whether the leader counts a member as healthy. For the leader itself, its heartbeats count.
fn was_healthy(answers: &Answers<'_>, member: NodeId) -> bool {
    match answer_of(answers, find_leader(answers)) {
        Some(leader) => !leader.not_replicating_details.contains_key(&member),
        None => {
            let mut reports = answers.iter().flat_map(|(.., answer)| answer);
            reports.any(|report| report.live_leader == Some(member))
        }
    }
}

fn has_responded(answers: &Answers<'_>, member: NodeId) -> bool {
    answers.iter().any(|(id, _, answer)| *id == member && answer.is_some())
}

/// Returns the leader that the status of the node `own` shows, and the problem if that node reaches
/// no majority or no leader. Its own links may be the cause, so the reports of the others count
/// too.
///
/// `configs` contains the voters. During a membership change there are two sets, and each needs a
/// majority.
fn leadership(
    own: NodeId,
    answers: &Answers<'_>,
    configs: &[BTreeSet<NodeId>],
) -> (Option<NodeId>, Option<Problem>) {
    if answers.is_empty() {
        return (None, Some(Problem::NotBootstrapped));
    }

    let count = |voters: &BTreeSet<NodeId>| Reached {
        live: voters.iter().filter(|id| has_responded(answers, **id)).count(),
        voters: voters.len(),
    };
    let lacking = configs.iter().map(count).find(|reached| reached.live * 2 <= reached.voters);
    let leader = find_leader(answers);
    if lacking.is_none() && leader.is_some() {
        return (leader, None);
    }

    if let Some(sign) = sign_of_leader(answers) {
        return (leader, Some(Problem::CutOff { own, reached: lacking, sign }));
    }
    match lacking {
        Some(reached) => (None, Some(Problem::NoQuorum { own, reached })),
        None => (None, Some(Problem::NoLeader)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the leader and the problem in the status of member 1. Each voter reports a live
    /// leader, or does not respond.
    fn seen_by_first(leads: NodeId, reports: &[Option<NodeId>]) -> (Option<NodeId>, Problem) {
        let member = Member::default();
        let answer = |id, live_leader| peer::ProbeResponse {
            state: if id == leads { "leader" } else { "follower" }.into(),
            live_leader: Some(live_leader),
            ..Default::default()
        };
        let answers: Vec<_> = (1..)
            .zip(reports)
            .map(|(id, report)| (id, &member, report.map(|leader| answer(id, leader).into())))
            .collect();

        let voters = answers.iter().map(|(id, ..)| *id).collect();
        let (leader, problem) = leadership(1, &answers, &[voters]);
        (leader, problem.unwrap())
    }

    #[test]
    fn cut_link_to_the_leader_is_no_election() {
        let (_, problem) = seen_by_first(3, &[Some(0), Some(3), None]);
        let sign = SignOfLeader::Heartbeat { follower: 2, leader: 3 };
        assert_eq!(problem, Problem::CutOff { own: 1, reached: None, sign });

        let (_, problem) = seen_by_first(3, &[Some(0), Some(0), None]);
        assert_eq!(problem, Problem::NoLeader);
    }

    #[test]
    fn hub_that_leads_has_a_quorum() {
        let (leader, problem) = seen_by_first(2, &[Some(2), Some(2), None, None, None]);
        assert_eq!(leader, Some(2));
        let (reached, sign) = (Reached { live: 2, voters: 5 }, SignOfLeader::Leads { leader: 2 });
        assert_eq!(problem, Problem::CutOff { own: 1, reached: Some(reached), sign });
    }

    #[test]
    fn leader_without_a_quorum_is_not_shown() {
        let (leader, problem) = seen_by_first(2, &[Some(2), Some(0), None, None, None]);
        assert_eq!(leader, None);
        assert_eq!(problem, Problem::NoQuorum { own: 1, reached: Reached { live: 2, voters: 5 } });
    }

    /// Otherwise `status --check --members` would fail between two steps of an upgrade.
    #[test]
    fn different_versions_are_a_note() {
        let member = Member::default();
        let answer =
            |version: &str| peer::ProbeResponse { version: version.into(), ..Default::default() };
        let notes_of = |second| {
            let answers = [Some(answer("0.1.0")), Some(answer(second)), None];
            let answers: Vec<_> = (1..)
                .zip(answers)
                .map(|(id, answer)| (id, &member, answer.map(Report::from)))
                .collect();
            notes(true, &answers)
        };
        assert_eq!(notes_of("0.1.0"), Vec::<String>::new());
        assert_eq!(notes_of("0.2.0"), ["members run different versions: 0.1.0, 0.2.0"]);
    }

    #[test]
    fn clocks_are_mentioned_if_they_differ_by_more_than_a_minute() {
        let member = Member::default();
        let note = |clocks_ms: [u64; 3]| {
            let answer =
                |clock_ms| Some(peer::ProbeResponse { clock_ms, ..Default::default() }.into());
            let answers = (1..).zip(clocks_ms).map(|(id, ms)| (id, &member, answer(ms)));
            notes(true, &answers.collect_vec()).concat()
        };
        assert_eq!(note([DAY_MS, DAY_MS + 60_000, 0]), "", "a node that is starting sends 0");
        let text = note([DAY_MS + 1, DAY_MS + 60_001, DAY_MS]);
        assert!(text.contains("member 2 is 60 s ahead of that of member 3"), "{text}");
    }

    #[test]
    fn long_wait_and_overdue_holder_are_problems() {
        use portwarden_table::make::{self, Ask as _, ORIGIN};
        use portwarden_table::{LeaseId, Millis, Origin, Token, apply};
        let job = |name| [make::claim(name, "w").gpus_alone(1)];
        let problems = |waited: Duration, last: &[_]| {
            let at = Millis(wall_clock().0 - waited.as_millis() as u64);
            let first = [
                make::grant_lease(10_000),
                make::register("w", make::spec(&[], &[80])),
                make::allocate(&job("a")),
                make::submit(&job("b"), make::waiting(LeaseId(1))),
                make::stop("a", Token(3), ""),
            ];
            let mut state = State::default();
            for command in first.iter().chain(last) {
                apply(&mut state, &Origin { at, ..ORIGIN }, command).0.outcome.unwrap();
            }
            queue_problem(&state).into_iter().chain(TableStats::of(&state).problems()).collect_vec()
        };
        assert_eq!(problems(LONG_WAIT / 2, &[]), []);

        let found = problems(LONG_WAIT * 2, &[]);
        let [Problem::RequestWaits { request, .. }] = &found[..] else { panic!("{found:?}") };
        assert_eq!(request.as_str(), "b");

        let found = problems(Duration::ZERO, &[make::mark_overdue("a", Token(3))]);
        let [Problem::AllocationOverdue(holder)] = &found[..] else { panic!("{found:?}") };
        assert_eq!(holder.name.as_str(), "a");
    }

    #[test]
    fn certificate_is_mentioned_in_its_last_30_days() {
        let now = 1000 * DAY_MS;
        let note = |expires_at_ms| expiry_note(2, expires_at_ms, now).unwrap_or_default();
        assert!(note(now + 2 * DAY_MS).contains("member 2 expires in 2 days"));
        assert!(note(now + 30 * DAY_MS - 1).contains("expires in 29 days"));
        assert_eq!(note(now + 30 * DAY_MS), "");
        assert!(note(now - DAY_MS).contains("member 2 has expired"));
        assert_eq!(note(0), "", "the member does not use TLS");
    }
}
