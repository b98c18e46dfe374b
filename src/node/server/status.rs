//! The cluster status, as any node can report it, even without a leader or a quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use portwarden_proto::{peer, v1};
use portwarden_raft::{Member, NodeId};
use portwarden_table::{FEATURE_LEVEL, Phase, Request, Sizing, State};
use tokio::time::Instant;

use super::health::lag::LAG_PROBLEM_ENTRIES;
use super::leader::machines::name_of;
use super::probe::PROBE_TIMEOUT;
use super::wall_clock::wall_clock;
use super::{Deadline, Node};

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

impl Node {
    /// Probes every member and reports the result. Takes at most half of the time until the
    /// deadline. The fields about the caller stay empty.
    pub async fn status(&self, deadline: Deadline) -> v1::StatusResponse {
        let timeout = PROBE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let table = self.inner.view.table();
        let membership = self.inner.metrics().membership_config;
        let voters: Vec<NodeId> = membership.membership().voter_ids().collect();
        let asked = membership
            .nodes()
            .map(|(id, member)| async move { (*id, member, self.ask(*id, member, timeout).await) });
        let answers = join_all(asked).await;

        let term = answers.iter().flat_map(|a| &a.2).map(|a| a.term).max().unwrap_or(0);
        let configs = membership.membership().get_joint_config();
        let (leader, of_leadership) = leadership(self.id(), &answers, configs);
        let own = own_problems(find_leader(&answers), &answers);

        let mut notes = notes(self.inner.tls.get().is_some(), &answers);
        if voters.len() == 2 {
            notes.push(TWO_VOTERS.into());
        }
        notes.extend(self.inner.avoided.notes(&table.state, wall_clock()));

        let members = member_messages(&table.state, &answers, leader, &voters);
        let stats = self.table_stats().await;
        let of_table = self.table_problems(stats.problems());
        let problems = [
            Vec::from_iter(of_leadership),
            member_problems(&members),
            self.membership_problems(&members),
            own,
            self.inner.throttle.problems(),
            of_table.clone(),
        ];

        v1::StatusResponse {
            cluster_id: self.inner.cluster.get().unwrap_or_default().to_string(),
            leader: leader.unwrap_or(0),
            revision: table.state.revision.0,
            problems: problems.into_iter().flatten().unique().collect(),
            table_problems: of_table,
            notes,
            members,
            node: self.id(),
            term,
            workers: table.state.worker_count() as u64,
            allocations: table.state.allocation_count() as u64,
            load: Some(stats.load),
            feature_level: table.state.feature_level,
            sizing: sizing_message(&table.state),
            version: env!("CARGO_PKG_VERSION").into(),
            caller: String::new(),
            caller_role: String::new(),
        }
    }

    /// Returns the members as the membership lists them, without contacting them.
    pub fn membership(&self) -> v1::ListMembersResponse {
        let membership = self.inner.metrics().membership_config;
        let voters: Vec<NodeId> = membership.membership().voter_ids().collect();
        let cluster_id = self.inner.cluster.get().unwrap_or_default().to_string();
        self.with_state(|state| {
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

    fn membership_problems(&self, members: &[v1::Member]) -> Vec<String> {
        let membership = self.inner.metrics().membership_config;
        let mut problems: Vec<_> = members
            .iter()
            .filter(|member| member.pending)
            .map(|member| format!("member {} was added and has not joined yet", member.id))
            .collect();
        if membership.membership().get_joint_config().len() > 1 {
            problems.push("the membership is being changed (joint configuration)".into());
        }
        problems
    }

    /// Adds the other problems in this node's own copy of the table to those of its workers.
    fn table_problems(&self, mut problems: Vec<String>) -> Vec<String> {
        let table = self.table();
        let level = table.state.feature_level;
        if level < FEATURE_LEVEL && self.inner.is_bootstrapped() {
            problems.push(format!(
                "the cluster has feature level {level}, and this version supports {FEATURE_LEVEL}: \
                 once all members run it, raise the level with `portwarden member \
                 set-feature-level {FEATURE_LEVEL}`"
            ));
        }

        if let Some(example) = table.state.lingering().next() {
            let name = example.name();
            let worker = &example.worker;
            let reason = example.lingering_reason().unwrap_or_default();
            problems.push(match table.state.phase_count(Phase::Lingering) {
                1 => format!("{name} on worker {worker} is LINGERING ({reason})"),
                all => format!(
                    "{all} allocations are LINGERING, for example {name} on worker {worker} \
                     ({reason})"
                ),
            });
        }

        problems.extend(queue_problems(&table.state));
        problems.extend(table.state.full_accounts().take(ACCOUNTS_NAMED_MAX));
        problems
    }
}

/// Returns the request that has waited for longest, and for how long.
pub(crate) fn oldest_request(state: &State) -> Option<(&Request, Duration)> {
    let oldest = state.requests().next()?;
    Some((oldest, Duration::from_millis(wall_clock().0.saturating_sub(oldest.requested_at.0))))
}

/// Describes a request that has waited for too long, and a holder that does not end.
fn queue_problems(state: &State) -> impl Iterator<Item = String> {
    let waits = oldest_request(state).filter(|(_, age)| *age > LONG_WAIT).map(|(request, age)| {
        let name = request.name();
        let hours = age.as_secs() / 3600;
        format!("{name} has waited in the queue for {hours} h; `portwarden queue` shows why")
    });
    let stays = state.overdue().next().map(|held| {
        let name = held.name();
        let worker = &held.worker;
        let owner = held.owner.short();
        format!(
            "{name} of {owner} on worker {worker} was asked to end, and has not ended in time; end \
             its processes there"
        )
    });
    waits.into_iter().chain(stays)
}

/// Returns what is known about a member without contacting it.
fn member_message(state: &State, id: NodeId, member: &Member, is_voter: bool) -> v1::Member {
    let pending = member.incarnation.is_empty();
    v1::Member {
        id,
        name: name_of(state.certificates(), member).into(),
        role: if is_voter { "voter" } else { "learner" }.into(),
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

/// The response of each member, if there is one.
type Answers<'a> = [(NodeId, &'a Member, Option<peer::ProbeResponse>)];

/// Returns the leader with the highest term. A deposed leader may still consider itself the leader.
fn find_leader(answers: &Answers<'_>) -> Option<NodeId> {
    answers
        .iter()
        .filter_map(|(id, _, answer)| answer.as_ref().map(|a| (a, *id)))
        .filter(|(answer, _)| answer.state == "leader")
        .max_by_key(|(answer, _)| answer.term)
        .map(|(_, id)| id)
}

/// Describes each member by its record and its response to the probe.
fn member_messages(
    state: &State,
    answers: &Answers<'_>,
    leader: Option<NodeId>,
    voters: &[NodeId],
) -> Vec<v1::Member> {
    let furthest = answers.iter().flat_map(|a| &a.2).map(|a| a.last_log).max().unwrap_or(0);
    let of_leader = answers.iter().find(|(id, ..)| leader == Some(*id));
    let of_leader = of_leader.and_then(|(.., answer)| answer.as_ref());

    let mut members = Vec::new();
    for &(id, member, ref answer) in answers {
        let applied = answer.as_ref().map_or(0, |a| a.applied);
        members.push(v1::Member {
            state: match answer.as_ref().map(|a| a.state.as_str()) {
                None => "unreachable",
                Some("leader") if leader == Some(id) => "leader",
                Some("candidate") => "candidate",
                Some(_) => "follower",
            }
            .into(),
            // A node that was restarted may have a new client address that is not in the
            // membership yet.
            endpoint: match answer {
                Some(answer) if !answer.client_endpoint.is_empty() => {
                    answer.client_endpoint.clone()
                }
                _ => member.client.clone(),
            },
            applied,
            lag: furthest.saturating_sub(applied),
            version: answer.as_ref().map(|a| a.version.clone()).unwrap_or_default(),
            replaced_in_ms: of_leader.and_then(|leader| leader.replaced_in_ms.get(&id).copied()),
            ..member_message(state, id, member, voters.contains(&id))
        });
    }
    members
}

/// Describes missing TLS, certificates that expire soon, an upgrade that is not complete, clocks
/// that differ, and histories that are incomplete.
fn notes(has_tls: bool, answers: &Answers<'_>) -> Vec<String> {
    let now_ms = wall_clock().0;
    let answered = || answers.iter().filter_map(|(id, _, answer)| Some((*id, answer.as_ref()?)));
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
    let clocks = answers.iter().filter_map(|(id, _, answer)| Some((answer.as_ref()?.clock_ms, id)));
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

/// Describes the problems that the members report about themselves.
fn own_problems(leader: Option<NodeId>, answers: &Answers<'_>) -> Vec<String> {
    let answered = || answers.iter().filter_map(|(id, m, answer)| Some((*id, m, answer.as_ref()?)));
    let recovering = answered().filter(|(.., answer)| answer.recovering);
    let mut problems: Vec<_> = recovering
        .map(|(id, ..)| format!("member {id} is still recovering its table after a restart"))
        .collect();

    let low = answered().filter(|(.., answer)| answer.low_space).map(|(id, member, answer)| {
        let peer = &member.peer;
        let free = answer.free_bytes;
        format!(
            "member {id} at {peer} is low on disk space: {free} bytes free for its data directory"
        )
    });
    problems.extend(low);
    problems.extend(answered().flat_map(|(.., answer)| answer.local_problems.iter().cloned()));

    if let Some((.., answer)) = answered().find(|(id, ..)| leader == Some(*id)) {
        let why = &answer.growth_refused;
        if !why.is_empty() {
            problems.push(format!(
                "disk nearly full: new allocations are refused; releases, confirmations and \
                 renewals still work ({why})"
            ));
        }
        problems.extend_from_slice(&answer.problems);
    }
    problems
}

/// Describes a sign that the cluster has a leader with a majority. The response of that leader
/// itself overrides those of its followers.
fn sign_of_leader(answers: &Answers<'_>) -> Option<String> {
    answers.iter().find_map(|(id, _, answer)| {
        let answer = answer.as_ref()?;
        match answer.live_leader {
            Some(0) => None,
            Some(leader) if leader == *id => {
                Some(format!("member {id} reports that it leads a majority"))
            }
            Some(leader) if has_responded(answers, leader) => None,
            Some(leader) => {
                Some(format!("member {id} has just had a heartbeat from leader {leader}"))
            }
            None => {
                (answer.state == "leader").then(|| format!("member {id} reports that it leads"))
            }
        }
    })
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
) -> (Option<NodeId>, Option<String>) {
    if answers.is_empty() {
        let problem = "the cluster has not begun: waiting for all nodes of --initial-cluster";
        return (None, Some(problem.into()));
    }

    let count = |voters: &BTreeSet<NodeId>| {
        (voters.iter().filter(|id| has_responded(answers, **id)).count(), voters.len())
    };
    let lacking = configs.iter().map(count).find(|(live, voters)| live * 2 <= *voters);
    let leader = find_leader(answers);
    if lacking.is_none() && leader.is_some() {
        return (leader, None);
    }

    if let Some(sign) = sign_of_leader(answers) {
        let seen = match lacking {
            Some((live, voters)) => format!("reaches only {live} of {voters} voters"),
            None => "reaches no leader".into(),
        };
        let problem = format!(
            "member {own} {seen}, but {sign}; the cluster may still serve, so check the links of \
             member {own}"
        );
        return (leader, Some(problem));
    }

    let problem = match lacking {
        Some((live, voters)) => format!(
            "no quorum: {live} of {voters} voters can be reached; this is the view of member \
             {own}, so first check that it is not partitioned. Then start the others at their \
             recorded addresses, because a new address needs a quorum. Use `portwarden recover` \
             only if they are lost permanently"
        ),
        None => "no leader: no reachable member reports one; an election may be in progress".into(),
    };
    (None, Some(problem))
}

/// Describes unreachable and slow members.
fn member_problems(members: &[v1::Member]) -> Vec<String> {
    let mut problems = Vec::new();
    for member in members {
        let id = member.id;
        let endpoint = &member.peer_endpoint;
        if member.state == "unreachable" {
            let hint = if member.spare {
                format!("; if it is permanently gone, remove it (portwarden member remove {id})")
            } else {
                String::new()
            };
            problems.push(format!("member {id} at {endpoint} is unreachable{hint}"));
        } else if member.lag > LAG_PROBLEM_ENTRIES {
            problems.push(format!("member {id} is {} log entries behind", member.lag));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the leader and the problem in the status of member 1. Each voter reports a live
    /// leader, or does not respond.
    fn seen_by_first(leads: NodeId, reports: &[Option<NodeId>]) -> (Option<NodeId>, String) {
        let member = Member::default();
        let answer = |id, live_leader| peer::ProbeResponse {
            state: if id == leads { "leader" } else { "follower" }.into(),
            live_leader: Some(live_leader),
            ..Default::default()
        };
        let answers: Vec<_> = (1..)
            .zip(reports)
            .map(|(id, report)| (id, &member, report.map(|leader| answer(id, leader))))
            .collect();

        let voters = answers.iter().map(|(id, ..)| *id).collect();
        let (leader, problem) = leadership(1, &answers, &[voters]);
        (leader, problem.unwrap_or_default())
    }

    #[test]
    fn cut_link_to_the_leader_is_no_election() {
        let (_, problem) = seen_by_first(3, &[Some(0), Some(3), None]);
        assert!(
            problem.contains("but member 2 has just had a heartbeat from leader 3"),
            "{problem}"
        );

        let (_, problem) = seen_by_first(3, &[Some(0), Some(0), None]);
        assert!(problem.starts_with("no leader"), "{problem}");
    }

    #[test]
    fn hub_that_leads_has_a_quorum() {
        let (leader, problem) = seen_by_first(2, &[Some(2), Some(2), None, None, None]);
        assert_eq!(leader, Some(2));
        assert!(problem.contains("2 of 5 voters, but member 2 reports that it leads"), "{problem}");
        assert!(!problem.contains("recover"), "{problem}");
    }

    #[test]
    fn leader_without_a_quorum_is_not_shown() {
        let (leader, problem) = seen_by_first(2, &[Some(2), Some(0), None, None, None]);
        assert_eq!(leader, None);
        assert!(problem.starts_with("no quorum: 2 of 5"), "{problem}");
    }

    /// Otherwise `status --check --members` would fail between two steps of an upgrade.
    #[test]
    fn different_versions_are_a_note() {
        let member = Member::default();
        let answer =
            |version: &str| peer::ProbeResponse { version: version.into(), ..Default::default() };
        let notes_of = |second| {
            let answers = [Some(answer("0.1.0")), Some(answer(second)), None];
            let answers: Vec<_> =
                (1..).zip(answers).map(|(id, answer)| (id, &member, answer)).collect();
            notes(true, &answers)
        };
        assert_eq!(notes_of("0.1.0"), Vec::<String>::new());
        assert_eq!(notes_of("0.2.0"), ["members run different versions: 0.1.0, 0.2.0"]);
    }

    #[test]
    fn clocks_are_mentioned_if_they_differ_by_more_than_a_minute() {
        let member = Member::default();
        let note = |clocks_ms: [u64; 3]| {
            let answer = |clock_ms| Some(peer::ProbeResponse { clock_ms, ..Default::default() });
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
            queue_problems(&state).join("\n")
        };
        assert_eq!(problems(LONG_WAIT / 2, &[]), "");
        assert!(problems(LONG_WAIT * 2, &[]).starts_with("b has waited in the queue for "));
        let text = problems(Duration::ZERO, &[make::mark_overdue("a", Token(3))]);
        assert!(text.starts_with("a of @anonymous on worker w was asked to end"), "{text}");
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
