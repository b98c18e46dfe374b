//! Each row has the facts that a scheduler has observed, and the steps that it must take.
//!
//! The submission is the array `s` with the jobs 1 and 2, which wait unless a fact says otherwise.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_probes::own_runner;
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::{self, stop::Cause};
use tokio::time::Instant;

use super::avoidance::{Avoidance, Places, record_outage};
use super::backlog::{Backlog, Queued, Refusal, Role, SuspensionCause, WaitLease};
use super::election::{Candidate, Election, Precedence};
use super::round::{Next, Observed, REQUESTS_PER_ROUND, Step, decide};
use crate::runner::order::Action;
use crate::spec::Dependency;
use crate::spec::queue_settings::QueueSettings;
use crate::store::failures::FailingPlace;
use crate::store::record::{Record, Start, State};
use crate::store::submission::Submission;

const OWN_LEASE: u64 = 50;
const WAIT_LEASE: u64 = 51;

struct Scene {
    observed: Observed,
    backlog: Backlog,
}

fn candidate(precedence: &str, worker: &str, lease: u64) -> Candidate {
    let precedence: Precedence = serde_json::from_value(precedence.into()).unwrap();
    Candidate { lease, precedence, worker: worker.into(), is_feasible: true }
}

fn parse_state(name: &str) -> State {
    serde_json::from_value(name.into()).unwrap()
}

impl Scene {
    fn new() -> Scene {
        let observed = Observed { lease: Some(OWN_LEASE), ..Observed::at(Instant::now(), 0) };
        let mut scene = Scene { observed, backlog: Backlog::default() };
        scene.backlog.submission.spec.job.grant.claim.name = "s".into();
        scene.add("array 1-2");
        scene.add("serving as Origin");
        scene
    }

    fn add(&mut self, fact: &str) {
        let words = fact.split(' ').collect_vec();
        if let Ok(index) = words[0].parse() {
            return self.add_to_job(index, &words[1..]);
        }

        let Scene { observed, backlog } = self;
        let Submission { spec, jobs, avoided, .. } = &mut backlog.submission;
        match words[..] {
            ["array", indexes] => {
                spec.array = indexes.parse().ok();
                *jobs =
                    spec.indexes().into_iter().map(|index| (index, Record::default())).collect();
            }
            ["only", worker] => {
                spec.job.grant.claim.placement = Some(Placement::Worker(worker.into()))
            }
            ["gang"] => spec.job.grant.nodes = Some(2),
            ["max-fails", count] => spec.max_fails = count.parse().ok(),
            ["wait"] => spec.job.grant.wait = Some(Duration::from_secs(1)),
            [flag @ ("after" | "after-any"), state] => {
                let may_fail = flag == "after-any";
                spec.after.push(Dependency { id: String::new(), name: "prep".into(), may_fail });
                let jobs = [(0, Record::default().in_state(parse_state(state)))].into();
                backlog.dependencies.push(Submission { jobs, ..Submission::default() });
            }

            ["serving", "as", precedence] => {
                let own = candidate(precedence, "here", OWN_LEASE);
                backlog.election = Election { number: 1, incumbent: Some(own.clone()) };
                backlog.role = Role::Active(own);
            }
            [own, "finds", other, worker, lease] => {
                backlog.role = Role::Active(candidate(own, "here", OWN_LEASE));
                backlog.election.incumbent = Some(candidate(other, worker, lease.parse().unwrap()));
            }
            ["vacant"] => backlog.is_vacant = true,
            ["barred"] => backlog.set_candidate(None),
            ["infeasible"] => {
                let Role::Active(own) = &mut backlog.role else { panic!("it is barred") };
                own.is_feasible = false;
            }
            ["incumbent", "infeasible"] => {
                backlog.election.incumbent.as_mut().unwrap().is_feasible = false
            }
            ["had", "turn"] => backlog.standby.has_had_turn = true,
            [worker, "doubtful"] => backlog.standby.doubtful.push(worker.into()),

            [worker, "unreachable"] => {
                let outages = observed.outages.entry(backlog.needs()).or_default();
                record_outage(outages, worker, "no route", 0);
            }
            [worker, "failing"] => avoided.push(FailingPlace {
                worker: worker.into(),
                gpus: Vec::new(),
                failures: 3,
                probe_at_ms: 30_000,
                probe_gpus: Vec::new(),
            }),
            [worker, "busy"] => observed.busy.extend([(worker.into(), None)]),
            [worker, "starts", name] => observed.busy.extend([(worker.into(), Some(name.into()))]),
            [worker, "local"] => spec.local.push(worker.into()),
            [worker, "unconfirmed"] => backlog.unconfirmed.extend([worker.into()]),
            ["audit"] => observed.queue = Some(observed.queue.take().unwrap_or_default()),
            ["full", "disk"] => observed.store.mark_suspect(),
            ["unreadable"] => backlog.suspend(SuspensionCause::Disk, observed.now),
            ["suspended"] => backlog.suspend(SuspensionCause::Refusal, observed.now),
            ["lease", "gone"] => backlog.requests.lease.as_mut().unwrap().is_gone = true,
            ["later"] => {
                backlog.classify_jobs(&observed.held, observed.now);
                observed.now += Duration::from_secs(60);
                observed.now_ms += 60_000;
            }
            _ => panic!("unknown fact: {fact}"),
        }
    }

    fn add_to_job(&mut self, index: u32, words: &[&str]) {
        let Scene { observed, backlog } = self;
        let name = backlog.submission.spec.name_of(index);
        let holder = backlog.submission.holder(index);
        let job = backlog.submission.jobs.get_mut(&index).unwrap();
        let held = observed.held.get_mut(&name);

        match *words {
            ["granted", worker] => {
                let held = v1::Allocation {
                    name: name.clone(),
                    uid: name.clone(),
                    worker: worker.into(),
                    phase: v1::Phase::Reserved.into(),
                    holder: Some(holder.into()),
                    uncollected: true,
                    ..Default::default()
                };
                observed.held.insert(name, held);
            }
            ["collected"] => {
                let held = held.unwrap();
                (held.lease, held.uncollected) = (9, false);
            }
            ["lingers"] => held.unwrap().set_phase(v1::Phase::Lingering),
            ["is", "a", "hold"] => held.unwrap().holder = None,
            ["marked"] => {
                let stop = v1::Stop { cause: Cause::Requested.into(), ..Default::default() };
                held.unwrap().stop = Some(stop);
            }
            ["started"] => {
                *job = job.started(Start::new(held.unwrap(), own_runner().unwrap()).unwrap());
            }

            ["queued"] => {
                let outages = observed.outages.get(&backlog.needs());
                let places = Avoidance::new(outages, &backlog.submission.avoided).restrict(None);
                backlog.requests.lease =
                    Some(WaitLease { id: WAIT_LEASE, places: places.unwrap(), is_gone: false });
                backlog
                    .requests
                    .queued
                    .insert(index, Queued { holder: Some(holder), ..Queued::default() });
            }
            ["listed", "on", lease, "at", priority] => {
                let request = v1::WaitingRequest {
                    lease: lease.parse().unwrap(),
                    priority: priority.parse().unwrap(),
                    holder: Some(holder.into()),
                    ..Default::default()
                };
                observed.queue.get_or_insert_default().insert(name, request);
            }
            ["refused"] => {
                backlog.requests.refusal =
                    Some(Refusal { index, why: "quota".into(), at: observed.now })
            }

            ["raised"] => job.queue_settings = Some(QueueSettings { priority: 5, time_ms: 0 }),
            ["retried"] => *job = job.retried(7),
            ["continued"] => job.continuations = 1,
            [state] => job.stage = job.in_state(parse_state(state)).stage,
            _ => panic!("unknown fact: {words:?}"),
        }
    }
}

fn describe(step: &Step) -> String {
    match step {
        Step::Campaign(own) if !own.is_feasible => "serve as infeasible".into(),
        Step::Campaign(_) => "take over".into(),
        Step::Resign => "resign".into(),
        Step::Request(index, Places { placement, exclude }) => {
            let placement = match placement.as_ref().unwrap() {
                Placement::Worker(worker) => worker,
                Placement::Select(selection) => &selection.selector,
            };
            let excluded = exclude.iter().map(|place| format!("not {}", place.worker)).join(" ");
            format!("request {index} {placement} {excluded}").split_whitespace().join(" ")
        }
        Step::RequestIfItFits(index, _) => format!("try {index}"),
        Step::Withdraw => "withdraw".into(),
        Step::RevokeLease(id) => format!("revoke {id}"),
        Step::LookUp(index) => format!("look up {index}"),
        Step::Adopt(index, _) => format!("adopt {index}"),
        Step::UpdateRecord(index, _) => format!("update record {index}"),
        Step::UpdateRequest { index, .. } => format!("update request {index}"),
        Step::Order(worker, action) => match action {
            Action::Start { index, .. } => format!("start {index}"),
            Action::Reap => format!("check {worker}"),
            Action::Probe => format!("probe {worker}"),
            Action::StandBy => format!("stand by on {worker}"),
            Action::Signal(_) => format!("signal {worker}"),
        },
        Step::GiveBack(index, _) => format!("give back {index}"),
        Step::CheckRemovals => "check removals".into(),
        Step::ProbePlace(index, place) => format!("probe {} with {index}", place.worker),
        Step::MarkStopping(index) => format!("mark {index}"),
        Step::Record(index, State::Waiting, why) => format!("{index}: {why}"),
        Step::Record(index, state, _) => format!("{index} {state}"),
        Step::TimeOut(index) => format!("time out {index}"),
    }
}

#[track_caller]
fn check(rows: &[(&str, &str)]) {
    for (facts, expected) in rows {
        let mut scene = Scene::new();
        for fact in facts.split_terminator(", ") {
            scene.add(fact);
        }
        let Scene { observed, mut backlog } = scene;
        backlog.step_down_if_replaced();
        backlog.classify_jobs(&observed.held, observed.now);

        let round = decide(&observed, &[(String::new(), backlog)].into());
        let next = match round.next {
            Next::AfterChange => None,
            Next::ObserveAgain => Some("again".into()),
            Next::Audit => Some("audit".into()),
        };
        let steps = round.steps.iter().map(|(_, step)| describe(step)).chain(next).join(", ");
        assert_eq!(steps, *expected, "{facts}");
    }
}

#[test]
fn job_is_requested_once_nothing_holds_it_back() {
    let first = (1..=REQUESTS_PER_ROUND).map(|index| format!("request {index}")).join(", ");
    check(&[
        ("", "request 1, request 2"),
        ("array 1-100", &format!("{first}, again")),
        ("1 queued", "request 2"),
        ("1 queued, 1 retried", "request 1, request 2"),
        ("2 raised", "request 2, request 1"),
        ("array 1-9%2, 1 granted v, 1 started", "request 2"),
        ("1 granted v, 1 started, 1 waiting", "request 2"),
        ("1 refused", "1: quota"),
        ("after running", ""),
        ("after succeeded", "request 1, request 2"),
        ("after failed", "1 failed, 2 failed, again"),
        ("after-any failed", "request 1, request 2"),
        ("max-fails 1, 1 failed", "2 stopped, again"),
        ("max-fails 1, 1 failed, 2 continued", "request 2"),
        ("max-fails 1, 1 failed, 2 retried", "request 2"),
    ]);
}

#[test]
fn grant_is_used_or_given_back_unless_it_has_a_program() {
    check(&[
        ("1 granted v, 2 granted w", "start 1, start 2"),
        ("1 granted v, 2 granted v", "start 1"),
        ("1 granted v, 2 granted w, v busy", "start 2"),
        ("v local, 1 granted v, 2 granted v", "start 1, start 2"),
        ("v local, 1 granted v, 2 granted v, v starts s-1", "start 2"),
        ("v local, 1 granted v, 2 granted v, v starts a, v starts b, v starts c", "start 1"),
        ("1 granted v, 1 collected", "request 2"),
        ("1 granted v, 1 stopped", "give back 1, again"),
        ("1 granted v, 1 lingers", "give back 1, again"),
        ("1 granted v, 1 started, 1 lingers", "request 2"),
        ("1 granted v, gang", "give back 1, again"),
        ("1 granted v, 1 marked", "mark 1, again"),
        ("1 granted v, 1 marked, 1 retried", "give back 1, again"),
        ("1 granted v, full disk", "give back 1, again"),
        ("1 granted v, 2 queued, suspended, unreadable", "withdraw, give back 1"),
        ("1 granted v, 2 queued, suspended", ""),
        ("1 running, 2 failed, v unconfirmed, audit", "check removals, check v"),
    ]);
}

#[test]
fn each_kind_of_avoided_place_is_excluded_given_back_and_probed() {
    check(&[
        ("array 1, v unreachable, w failing", "request 1 @worker notin (v) not w"),
        ("only v, v unreachable", "1: cannot start on v: no route"),
        ("v unreachable, 1 granted v", "give back 1, again"),
        ("v failing, 1 granted v", "give back 1, again"),
        ("v unreachable, 1 queued, 2 queued, later", "probe v"),
        ("v failing, 1 queued, 2 queued, 1 continued, later", "probe v with 2"),
        ("v failing, 1 granted v, 2 queued, later", "start 1"),
        ("v failing, v unreachable, 1 granted v, later", "give back 1, probe v, again"),
        ("1 queued, v failing", "audit"),
        ("1 queued, v failing, 1 listed on 51 at 5", "update record 1, withdraw, again"),
    ]);
}

#[test]
fn audit_changes_only_the_job_whose_request_differs() {
    check(&[
        ("array 1-300%1, 1 queued, 1 listed on 51 at 5", "update record 1"),
        ("array 1, 1 queued, 1 raised, 1 listed on 51 at 0", "update request 1"),
        ("array 1, 1 queued, audit", "look up 1"),
        ("1 queued, lease gone, audit", "look up 1, withdraw, again"),
        ("1 listed on 8 at 0, 2 listed on 8 at 0", "adopt 1, adopt 2, revoke 8, again"),
    ]);
}

#[test]
fn wait_ends_only_while_the_job_cannot_be_granted() {
    check(&[
        ("wait, later", "request 1, request 2"),
        ("wait, later, full disk", "time out 1, time out 2"),
        ("wait, later, 1 refused", "1: quota, time out 1, time out 2"),
        ("wait, 1 refused, later", "1: quota"),
        ("wait, 1 granted v, 1 is a hold, later", "time out 1, request 2"),
        ("wait, 1 queued, later, 1 listed on 51 at 0", "time out 1, time out 2, again"),
    ]);
}

#[test]
fn one_scheduler_serves_and_a_replaced_one_only_withdraws() {
    check(&[
        ("Remote finds Origin v 7, 1 granted v", ""),
        ("Remote finds Remote v 7", ""),
        ("Remote finds Origin v 7, vacant", "take over, audit"),
        ("Remote finds Origin v 7, vacant, barred", ""),
        ("Remote finds Origin v 7, vacant, 1 failed, 2 succeeded", ""),
        ("Remote finds Confined v 70", "take over, audit"),
        ("Origin finds Local v 70", "take over, audit"),
        ("Origin finds Origin here 7", "take over, audit"),
        ("Origin finds Origin here 70", ""),
        ("1 granted v, 2 queued, Remote finds Remote v 70", "withdraw"),
        ("1 granted v, 2 queued, Remote finds Remote v 70, suspended", "withdraw"),
        ("serving as Confined, 1 granted v", "request 2 here"),
        ("serving as Confined, 1 queued, barred", "withdraw, resign"),
    ]);
}

#[test]
fn infeasible_standby_displaces_nobody_and_probes_only_if_that_could_change() {
    check(&[
        ("Remote finds Confined v 7, infeasible, w doubtful", "probe w"),
        ("Remote finds Confined v 7, infeasible, w doubtful, w unreachable", ""),
        ("Remote finds Confined v 7, infeasible, w doubtful, w unreachable, later", "probe w"),
        ("Remote finds Confined v 7, infeasible, w doubtful, had turn", ""),
        ("Remote finds Remote v 7, infeasible, w doubtful", ""),
        ("Remote finds Remote v 7, infeasible, w doubtful, incumbent infeasible", "probe w"),
        ("Remote finds Remote here 7, infeasible", ""),
        ("Remote finds Origin v 7, infeasible, vacant", "serve as infeasible, audit"),
    ]);
}

#[test]
fn infeasible_successor_serves_until_a_feasible_one_replaces_it_for_good() {
    check(&[
        ("serving as Remote, 1 queued, infeasible", "serve as infeasible, audit"),
        ("serving as Remote, infeasible, incumbent infeasible, 1 granted v", "start 1, request 2"),
        ("serving as Remote, 1 queued, incumbent infeasible, had turn", "take over, audit"),
        ("Confined finds Remote v 7, incumbent infeasible", "take over, audit"),
        ("Confined finds Remote v 7, incumbent infeasible, had turn", "take over, audit"),
        ("Remote finds Confined v 7, had turn", ""),
    ]);
}
