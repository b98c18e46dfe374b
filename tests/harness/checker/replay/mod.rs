//! Rule `ReplayMatches`: the history is linearizable, with the table module itself as the model.
//!
//! Checking linearizability is expensive in general, because the order of the operations must be
//! searched for. Here the order of all changes is known: each response carries a table revision,
//! and each revision is exactly one change. The replay starts with an empty table, applies one
//! change after the other, and does three things at each revision:
//!
//! 1. It finds the cause of the change. This is a request that was answered with this revision, a
//!    request without a definite outcome, or an automatic change by the leader (a deadline passed,
//!    evidence came in, or the queue was served). The replay applies the candidate to the model.
//!    The result must equal the recorded response and the recorded watch events.
//! 2. It answers every read and every repeated request that returned this revision from the model,
//!    and compares.
//! 3. It tries to explain responses without a revision, such as refusals. These are correct if the
//!    model gives the same response in *some* state that real time allows: after all operations
//!    that ended before the request began, and before all operations that began after it ended. The
//!    replay takes the earliest such state, because this restricts the remaining operations least.
//!
//! *Real time*: an operation must not end before an operation that precedes it in the order began.
//! To check this, the replay only has to remember the latest start of all operations so far.
//!
//! *Uncertain changes*: if no response and no watch event belongs to a revision, several candidates
//! may have caused it. The replay tries them in turn, and checks each alternative against the rest
//! of the history (depth-first search). This is rare: with a watch there is almost always one
//! candidate, because the events name the allocation. Without a watch, later observations of an
//! allocation still show the revisions of its grant and of its last change. The search stops after
//! [`TRIES_MAX`] attempts and reports a violation, because then nothing is proven.
//!
//! The time is linear in the length of the history, apart from the search.

mod facts;
mod system;

use std::collections::{BTreeMap, BTreeSet};

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use portwarden_table::{Command, State, check_invariants};

use self::facts::{Facts, apply_to_copy, is_unstated_release, subject_of_read, subjects_of_events};
use self::system::{initial_sizing, possible_system_commands, system_commands_for};
use super::inspect;
use crate::history::{History, Nanos, Op};

/// Maximum number of changes that the replay applies to the model before it gives up.
const TRIES_MAX: u64 = 1_000_000;
/// The replay checks all table invariants at each 64th revision. A check takes time proportional to
/// the table.
const INVARIANTS_EVERY: u64 = 64;

/// Returns the violations and a note about the amount of work.
pub fn check(history: &History) -> (Vec<String>, String) {
    if !history.header.complete {
        let note = "replay: not checked: the history does not start with an empty table";
        return (Vec::new(), note.into());
    }
    let facts = Facts::new(history);
    OrderSearch { facts: &facts, tries: 0, furthest: (0, String::new()) }.run()
}

/// The state of the replay after some revision. The search clones it where several causes are
/// possible, and continues with the older clone if the chosen cause leads to a contradiction.
#[derive(Clone)]
struct Branch {
    /// The model: the table at the current revision.
    state: State,
    /// The latest start of all operations that the replay has put into the order so far.
    latest: Nanos,
    /// Index into `facts.without_revision`: the first response that cannot belong to the current
    /// revision yet.
    next_without_revision: usize,
    /// Responses without a revision that no state has explained so far.
    pending: Vec<usize>,
    /// The same two fields for stale reads: the index into `facts.stale`, and the unexplained
    /// responses.
    next_stale: usize,
    pending_stale: Vec<usize>,
    /// Requests without a definite outcome that caused an earlier revision. They cannot cause
    /// another one, unless the client library retries them.
    used: BTreeSet<usize>,
}

/// A candidate for the cause of a revision.
#[derive(Clone)]
enum Cause {
    /// A recorded request, by its index in the history.
    Call(usize),
    /// A command of the leader: the history does not contain it.
    System(Box<Command>),
}

/// The depth-first search for an order that explains the history.
struct OrderSearch<'a> {
    facts: &'a Facts<'a>,
    tries: u64,
    /// The highest revision that the search could not explain, and the reasons. The report shows
    /// them.
    furthest: (u64, String),
}

impl OrderSearch<'_> {
    /// Replays the whole history, and returns the violations with a note.
    fn run(mut self) -> (Vec<String>, String) {
        let mut branch = Branch {
            state: self.facts.first_table(),
            latest: 0,
            next_without_revision: 0,
            pending: Vec::new(),
            next_stale: 0,
            pending_stale: Vec::new(),
            used: BTreeSet::new(),
        };
        if let Err(why) = self.check_revision(&mut branch, None, &[]) {
            return (vec![why], self.note(false));
        }
        // Earlier branches with other possible causes, each with the causes that the search has not
        // tried.
        let mut alternatives: Vec<(Branch, Vec<Cause>)> = Vec::new();
        let mut untried = None;
        // After the last known revision, an uncertain change may still explain a refusal.
        while branch.state.revision.0 < self.facts.last || !branch.pending.is_empty() {
            let causes = untried.take().unwrap_or_else(|| self.causes(&branch.state, &branch.used));
            if let Some((next, others)) = self.step(&branch, causes) {
                let before = std::mem::replace(&mut branch, next);
                if !others.is_empty() {
                    alternatives.push((before, others));
                }
            } else if self.tries > TRIES_MAX {
                let undecided = format!("not decided after {TRIES_MAX} tries: {}", self.furthest.1);
                return (vec![undecided], self.note(true));
            } else if let Some((before, others)) = alternatives.pop() {
                branch = before;
                untried = Some(others);
            } else {
                return (vec![self.furthest.1.clone()], self.note(false));
            }
        }
        (Vec::new(), self.note(false))
    }

    /// Advances by one revision with the first cause that fits. Returns the new branch, and the
    /// causes that are left to try if it ends in a contradiction. `None` if no cause fits.
    fn step(&mut self, branch: &Branch, causes: Vec<Cause>) -> Option<(Branch, Vec<Cause>)> {
        let revision = branch.state.revision.0 + 1;
        let delivered = self.facts.events.contains_key(&revision);
        let mut reasons = Vec::new();
        let mut causes = causes.into_iter();
        while let Some(cause) = causes.next() {
            self.tries += 1;
            match self.apply_cause(branch, &cause) {
                Ok(next) => {
                    // The response or the watch events confirm this cause. Another cause would lead
                    // to the same state.
                    let settled = match cause {
                        Cause::Call(at) => self.answered(revision, at),
                        Cause::System(_) => delivered,
                    };
                    return Some((next, if settled { Vec::new() } else { causes.collect() }));
                }
                Err(why) => reasons.push(why),
            }
        }
        if self.furthest.0 < revision {
            let why = match branch.pending.first() {
                Some(at) if revision > self.facts.last => unexplained_answer(self.facts.op(*at)),
                _ => self.unexplained(revision, reasons),
            };
            self.furthest = (revision, why);
        }
        None
    }

    /// Describes a revision that no candidate explains, with the reasons against each.
    fn unexplained(&self, revision: u64, mut reasons: Vec<String>) -> String {
        reasons.retain(|why| !why.is_empty());
        reasons.truncate(8);
        let delivered = match self.facts.events.get(&revision) {
            Some(events) => format!("watch events: {events:?}"),
            None => "no watch delivered it".into(),
        };
        format!(
            "no operation explains revision {revision} ({delivered}):\n    {}",
            reasons.join("\n    ")
        )
    }

    /// True if the request returned this revision.
    fn answered(&self, revision: u64, at: usize) -> bool {
        self.facts.writes.get(&revision).is_some_and(|writes| writes.contains(&at))
    }

    /// All candidates for the cause of the next revision, the likeliest first.
    fn causes(&self, state: &State, used: &BTreeSet<usize>) -> Vec<Cause> {
        let facts = self.facts;
        let revision = state.revision.0 + 1;
        let by_invocation = |mut calls: Vec<usize>| {
            calls.sort_by_key(|at| (facts.op(*at).invoked, *at));
            calls.dedup();
            calls.into_iter().map(Cause::Call)
        };
        let answered = by_invocation(facts.writes.get(&revision).cloned().unwrap_or_default());
        let may = |at: &usize| {
            let op = facts.op(*at);
            op.invoked <= facts.exists_by(revision) && (op.repeats || !used.contains(at))
        };
        let about = |subjects: BTreeSet<String>| {
            let found = subjects.iter().filter_map(|subject| facts.unknown.get(subject));
            by_invocation(found.flatten().copied().filter(|at| may(at)).collect())
        };
        let seen = facts.seen.get(&revision).into_iter().flatten().map(|held| &held.name);
        let seen = seen.chain(facts.granted.get(&revision).into_iter().flatten());
        let seen: BTreeSet<_> = seen.map(|name| format!("instance {name}")).collect();
        let by_leader = |commands: Vec<Command>| {
            let sizing = initial_sizing(&facts.history.header, state);
            let dispatch = state.needs_dispatch().then_some(Command::Dispatch);
            let due = [dispatch, sizing, facts.level_raise(state)].into_iter().flatten();
            due.chain(commands).map(Box::new).map(Cause::System)
        };
        match facts.events.get(&revision) {
            Some(events) => {
                let system = by_leader(system_commands_for(state, events));
                answered.chain(system).chain(about(subjects_of_events(events))).collect()
            }
            None => {
                let all = || facts.unknown.keys().cloned().collect();
                let mut unknown: Vec<_> = about(if seen.is_empty() { all() } else { seen })
                    .filter(|cause| match cause {
                        Cause::Call(at) => facts.may_have_caused(*at, revision),
                        Cause::System(_) => true,
                    })
                    .collect();
                // Recent requests are more likely to be the cause than requests from long ago.
                unknown.reverse();
                let system = by_leader(possible_system_commands(state));
                answered.chain(unknown).chain(system).collect()
            }
        }
    }

    /// Applies a cause to the model and checks everything that the history contains about the new
    /// revision. Returns the branch after it, or the contradiction. The error text is empty if the
    /// cause simply does not fit, which explains nothing.
    fn apply_cause(&self, branch: &Branch, cause: &Cause) -> Result<Branch, String> {
        let facts = self.facts;
        let revision = branch.state.revision.0 + 1;
        let mut next = branch.clone();
        let (after, events, cause_op) = match cause {
            Cause::System(command) => {
                let (_, after, events) = apply_to_copy(&branch.state, "", command);
                (after, events, None)
            }
            Cause::Call(at) => {
                let op = facts.op(*at);
                let (answer, after, events) = facts.outcome(*at, &branch.state);
                let answered = self.answered(revision, *at) && facts.matches_recorded(*at, &answer);
                // After the first step of a release, its second one can still follow.
                let lingers =
                    matches!(&answer, Ok(Response::Release(release)) if release.lingering);
                if answered {
                    check_real_time(op, branch.latest)?;
                } else if self.answered(revision, *at) && !op.repeats {
                    return Err(format!("{}: the model answers {answer:?}", shown(op)));
                } else if !op.repeats && !(is_unstated_release(op) && lingers) {
                    next.used.insert(*at);
                }
                next.latest = next.latest.max(op.invoked);
                // The client library may have caused the revision by an earlier attempt than the
                // one whose response was recorded.
                (after, events, answered.then_some(*at))
            }
        };
        if after.revision.0 != revision {
            return Err(String::new());
        }
        if facts.events.get(&revision).is_some_and(|delivered| *delivered != events) {
            return Err(match cause {
                Cause::Call(at) if self.answered(revision, *at) => {
                    format!("{} causes the events {events:?} in the model", shown(facts.op(*at)))
                }
                _ => String::new(),
            });
        }
        next.state = after;
        self.check_seen(&next.state)?;
        self.check_overdue(&next)?;
        self.check_revision(&mut next, cause_op, &events)?;
        Ok(next)
    }

    /// Compares the model with every allocation that later responses show as last changed at this
    /// revision.
    fn check_seen(&self, state: &State) -> Result<(), String> {
        for seen in self.facts.seen.get(&state.revision.0).into_iter().flatten() {
            let request =
                Request::Get(v1::GetRequest { name: seen.name.clone(), ..Default::default() });
            let held = match request.read(state) {
                Ok(Response::Get(v1::GetResponse { allocation: Some(held), .. })) => held,
                other => {
                    return Err(format!("a client received {seen:?}, the model has {other:?}"));
                }
            };
            if inspect::of_version(&held) != *seen {
                return Err(format!("a client received {seen:?}, the model has {held:?}"));
            }
        }
        Ok(())
    }

    /// Fails if an unexplained request ended before the latest operation of the order began. No
    /// later state can explain it.
    fn check_overdue(&self, branch: &Branch) -> Result<(), String> {
        let left = branch.pending.iter().chain(&branch.pending_stale).map(|at| self.facts.op(*at));
        match left.into_iter().find(|op| op.returned < branch.latest) {
            Some(op) => Err(unexplained_answer(op)),
            None => Ok(()),
        }
    }

    /// Checks all responses that belong to the current revision: reads, repeated writes, and
    /// responses without a revision. `cause_op` is the request that caused the revision, which is
    /// already checked.
    fn check_revision(
        &self,
        branch: &mut Branch,
        cause_op: Option<usize>,
        events: &[v1::WatchEvent],
    ) -> Result<(), String> {
        let facts = self.facts;
        let revision = branch.state.revision.0;
        if revision > 0 && revision.is_multiple_of(INVARIANTS_EVERY) {
            check_invariants(&branch.state)?;
        }
        while let Some((at, from)) = facts.without_revision.get(branch.next_without_revision)
            && *from <= revision
        {
            branch.pending.push(*at);
            branch.next_without_revision += 1;
        }
        self.explain_pending(branch);
        self.explain_stale(branch, events);
        let mut latest = branch.latest;
        let writes = facts.writes.get(&revision).into_iter().flatten();
        let reads = facts.reads.get(&revision).into_iter().flatten();
        for at in writes.chain(reads).filter(|at| Some(**at) != cause_op) {
            let op = facts.op(*at);
            let (answer, after, _) = facts.outcome(*at, &branch.state);
            if after.revision != branch.state.revision || !facts.matches_recorded(*at, &answer) {
                return Err(format!("{}: the model answers {answer:?}", shown(op)));
            }
            check_real_time(op, branch.latest)?;
            if inspect::stale(&op.request).is_none() {
                latest = latest.max(op.invoked);
            }
        }
        branch.latest = latest;
        self.check_overdue(branch)
    }

    /// Removes the stale reads that the current state explains. To save time, it only looks at new
    /// ones, and at those whose allocation, worker or lease the last change has touched.
    fn explain_stale(&self, branch: &mut Branch, events: &[v1::WatchEvent]) {
        let Branch { state, pending_stale, next_stale, .. } = branch;
        let explains =
            |at: &usize| self.facts.matches_recorded(*at, &self.facts.outcome(*at, state).0);
        if !pending_stale.is_empty() {
            let changed = subjects_of_events(events);
            pending_stale.retain(|at| {
                let asked = subject_of_read(&self.facts.op(*at).request);
                !changed.contains(&asked) || !explains(at)
            });
        }
        while let Some((at, min)) = self.facts.stale.get(*next_stale)
            && *min <= state.revision.0
        {
            if !explains(at) {
                pending_stale.push(*at);
            }
            *next_stale += 1;
        }
    }

    /// Removes the responses without a revision that the current state explains. A request must
    /// wait if it began after the end of another one that is still unexplained.
    fn explain_pending(&self, branch: &mut Branch) {
        let mut waited_for = Nanos::MAX;
        let state = &branch.state;
        branch.pending.retain(|at| {
            let op = self.facts.op(*at);
            let may = op.invoked <= waited_for;
            let explained =
                may && self.facts.matches_recorded(*at, &self.facts.outcome(*at, state).0);
            if !explained {
                waited_for = waited_for.min(op.returned);
            }
            !explained
        });
    }

    /// Summarizes the work of the search for the report.
    fn note(&self, gave_up: bool) -> String {
        let Facts { last, writes, reads, without_revision, stale, events, .. } = self.facts;
        let count = |all: &BTreeMap<u64, Vec<usize>>| all.values().map(Vec::len).sum::<usize>();
        let (writes, reads, refusals) =
            (count(writes), count(reads), without_revision.len() + stale.len());
        let undelivered = last - (events.len() as u64).min(*last);
        format!(
            "replay: {last} revisions ({undelivered} without watch event), {writes} writes, \
             {reads} reads, {refusals} refusals, {} tries{}",
            self.tries,
            if gave_up { ": given up" } else { "" }
        )
    }
}

/// Fails if the operation ended before `latest`, the latest start of the operations that precede it
/// in the order.
fn check_real_time(op: &Op, latest: Nanos) -> Result<(), String> {
    if op.returned < latest {
        return Err(format!(
            "{} ended at {} ns, but an operation that precedes it began later, at {latest} ns",
            shown(op),
            op.returned
        ));
    }
    Ok(())
}

fn unexplained_answer(op: &Op) -> String {
    format!("no state explains the response of {}", shown(op))
}

fn shown(op: &Op) -> String {
    format!(
        "op {} of process {} ({} to {} ns) {:?}, ended {:?}",
        op.id, op.process, op.invoked, op.returned, op.request, op.end
    )
}
