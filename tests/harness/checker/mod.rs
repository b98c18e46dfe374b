//! Checks whether a recorded history is one that a correct cluster can produce.
//!
//! A history ([`crate::history`]) lists every request with its response and times, every watch
//! message, and what the test did to the cluster. [`check`] applies the independent rules of
//! [`Rule::ALL`] to it and returns a [`Report`] of all violations. Each rule is a module, reads the
//! whole history, and explains at its top how it decides. The module of `ReplayMatches` is
//! [`replay`].
//!
//! The rules overlap on purpose. `ReplayMatches` implies most of the others if the history is
//! complete, but it uses the table module as its model. So it shares the bugs of the table. The
//! other rules use no code of the table, and docs/internals/testing.md names the guarantee that
//! each one checks.

mod evidence;
pub(crate) mod expiry;
mod growth;
mod healing;
mod holding;
pub mod inspect;
mod lateness;
mod queue;
mod replay;
mod replicas;
mod restarts;
mod serving;
mod watches;
mod whole;

use std::fmt;

use crate::history::{End, History, Record};

/// The rule that a [`Violation`] breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    NoDoubleGrant,
    NoEarlyExpiry,
    NoLateExpiry,
    NoEarlyReclaim,
    NoPartialGrant,
    NoLostRequest,
    NoLostEvent,
    RevisionsGrow,
    NodesAgree,
    ReplayMatches,
    MajorityServes,
    RestartIsSafe,
    ClusterRecovers,
}

impl Rule {
    /// Each rule with its name in reports, and its requirement.
    pub const ALL: [(Rule, &str, &str); 13] = [
        (
            Rule::NoDoubleGrant,
            "No double grant",
            "two allocations never hold the same port, GPU memory, name or slot at once, and a \
             retry creates no second allocation",
        ),
        (
            Rule::NoEarlyExpiry,
            "No early expiry",
            "leases, confirm deadlines and time limits never end early",
        ),
        (
            Rule::NoLateExpiry,
            "No late expiry",
            "under one leader, a lease ends at most 5 s of service after its TTL",
        ),
        (
            Rule::NoEarlyReclaim,
            "No early reclaim",
            "on a worker with an agent, an allocation outlasts its instance",
        ),
        (
            Rule::NoPartialGrant,
            "No partial grant",
            "a grant has everything that the request asked for",
        ),
        (
            Rule::NoLostRequest,
            "No lost request",
            "a waiting request keeps its place, is granted once with its own token, and is gone \
             after its cancellation",
        ),
        (
            Rule::NoLostEvent,
            "No lost event",
            "no watch skips or repeats a revision; all agree with each other and the table",
        ),
        (
            Rule::RevisionsGrow,
            "Revisions grow",
            "revisions and tokens only grow; a (name, token) pair identifies one grant",
        ),
        (Rule::NodesAgree, "Nodes agree", "all nodes have the same table at the same revision"),
        (
            Rule::ReplayMatches,
            "Replay matches",
            "all responses equal those of the table module, in an order that real time allows",
        ),
        (
            Rule::MajorityServes,
            "Majority serves",
            "a healthy majority acknowledges writes while the leader is paused or cut off, and a \
             release while nodes are sick",
        ),
        (
            Rule::RestartIsSafe,
            "Restart is safe",
            "after `status --check --members` has passed, a restart causes no lasting outage",
        ),
        (
            Rule::ClusterRecovers,
            "Cluster recovers",
            "after the last fault the cluster recovers in time, and released resources are free",
        ),
    ];

    /// Whether the history has the kind of records that the rule needs.
    pub fn applies_to(self, history: &History) -> bool {
        let mut records = history.records.iter();
        match self {
            Rule::ReplayMatches => history.header.complete,
            Rule::NoLostRequest => {
                inspect::all_events(history).any(|event| event.waiting.is_some())
            }
            Rule::NoLostEvent => !history.streams.is_empty(),
            Rule::NodesAgree => records.any(|record| matches!(record, Record::Copy { .. })),
            Rule::MajorityServes => records.any(|record| {
                matches!(record, Record::MustServe { .. } | Record::MustRelease { .. })
            }),
            Rule::NoEarlyReclaim => records.any(|record| matches!(record, Record::Listens { .. })),
            Rule::NoEarlyExpiry => expiry::applies_to(history),
            Rule::NoLateExpiry => lateness::applies_to(history),
            Rule::RestartIsSafe => records.any(|record| matches!(record, Record::Restarted { .. })),
            Rule::NoDoubleGrant
            | Rule::RevisionsGrow
            | Rule::NoPartialGrant
            | Rule::ClusterRecovers => true,
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name, _) = Rule::ALL.iter().find(|(rule, ..)| rule == self).ok_or(fmt::Error)?;
        f.write_str(name)
    }
}

/// A contradiction in a history: the rule that it breaks, and a description with the operations
/// involved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

/// The result of a check: all violations, and how many requests ended in which way.
#[derive(Debug, Default)]
pub struct Report {
    pub violations: Vec<Violation>,
    /// Remarks about the check itself: the amount of work, undecided questions, and violations left
    /// out.
    pub notes: Vec<String>,
    /// Requests that succeeded.
    pub ok: usize,
    /// Requests that the table refused.
    pub refused: usize,
    /// Requests without a definite outcome: the cluster may have executed them or not.
    pub unknown: usize,
    /// Requests that were certainly not executed.
    pub failed: usize,
}

/// Maximum number of violations that a report lists for each rule, because one bug often shows up
/// in a thousand places.
const SHOWN_MAX: usize = 20;

/// Applies all rules to a history.
pub fn check(history: &History) -> Report {
    let mut report = Report::default();
    for op in &history.ops {
        *match op.end {
            End::Ok(_) => &mut report.ok,
            End::Refused { .. } => &mut report.refused,
            End::Unknown => &mut report.unknown,
            End::Fail => &mut report.failed,
        } += 1;
    }
    for (rule, broken) in [
        (Rule::NoDoubleGrant, holding::check(history)),
        (Rule::NoEarlyExpiry, expiry::check(history)),
        (Rule::NoLateExpiry, lateness::check(history)),
        (Rule::NoEarlyReclaim, evidence::check(history)),
        (Rule::RevisionsGrow, growth::check(history)),
        (Rule::NoPartialGrant, whole::check(history)),
        (Rule::NoLostRequest, queue::check(history)),
        (Rule::NoLostEvent, watches::check(history)),
        (Rule::NodesAgree, replicas::check(history)),
        (Rule::MajorityServes, serving::check(history)),
        (Rule::RestartIsSafe, restarts::check(history)),
        (Rule::ClusterRecovers, healing::check(history)),
    ] {
        report.add(rule, broken);
    }
    let (broken, note) = replay::check(history);
    report.add(Rule::ReplayMatches, broken);
    report.notes.push(note);
    report
}

impl Report {
    /// Adds the violations of one rule, and a note if there are more than [`SHOWN_MAX`].
    fn add(&mut self, rule: Rule, mut broken: Vec<String>) {
        if broken.len() > SHOWN_MAX {
            self.notes.push(format!("{rule}: {} more are not shown", broken.len() - SHOWN_MAX));
            broken.truncate(SHOWN_MAX);
        }
        self.violations.extend(broken.into_iter().map(|what| Violation { rule, what }));
    }
}
