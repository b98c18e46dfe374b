//! Checks whether a recorded history is one that a correct cluster can produce.
//!
//! A history ([`crate::history`]) lists every request with its response and times, every watch
//! message, and what the test did to the cluster. [`check`] applies the independent rules of
//! [`Rule::ALL`] to it and returns a [`Report`] of all violations. Each rule is a module, reads the
//! whole history, and explains at its top how it decides. The module of `Linear` is [`replay`].
//!
//! The rules overlap on purpose. `Linear` implies most of the others if the history is complete,
//! but it uses the table module as its model. The other rules need less: no complete history, no
//! revisions, or no model. Therefore a bug in the model or in the replay cannot hide a violation
//! from all of them.

mod growth;
mod healing;
mod holding;
pub mod inspect;
mod queue;
mod replay;
mod replicas;
mod serving;
mod survival;
#[cfg(test)]
mod tests;
mod watches;
mod whole;

use std::fmt;

use crate::history::{End, History, Record};

/// The rule that a [`Violation`] breaks. Reports print these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    Holding,
    Linear,
    Growth,
    Whole,
    Survival,
    Queue,
    Watches,
    Replicas,
    Serving,
    Healing,
}

impl Rule {
    /// Each rule with its requirement.
    pub const ALL: [(Rule, &str); 10] = [
        (
            Rule::Holding,
            "two allocations never hold the same port, GPU memory or exclusive GPU at once",
        ),
        (
            Rule::Linear,
            "all responses equal those of the table module, in an order that real time allows",
        ),
        (Rule::Growth, "revisions and tokens only grow; a (name, token) pair identifies one grant"),
        (Rule::Whole, "a grant has everything that the request asked for"),
        (Rule::Survival, "acknowledged grants persist, released grants stay released, leases last"),
        (
            Rule::Queue,
            "a request keeps its place, is granted once with its own token, and is gone after its \
             cancellation",
        ),
        (
            Rule::Watches,
            "no watch skips or repeats a revision; all agree with each other and the table",
        ),
        (Rule::Replicas, "all nodes have the same table at the same revision"),
        (
            Rule::Serving,
            "a healthy majority acknowledges writes while the leader is paused or cut off",
        ),
        (
            Rule::Healing,
            "after the last fault the cluster recovers in time, and released resources are free",
        ),
    ];

    /// Whether the history has the kind of records that the rule needs.
    pub fn applies_to(self, history: &History) -> bool {
        let mut records = history.records.iter();
        match self {
            Rule::Linear => history.header.complete,
            Rule::Queue => inspect::all_events(history).any(|event| event.waiting.is_some()),
            Rule::Watches => !history.streams.is_empty(),
            Rule::Replicas => records.any(|record| matches!(record, Record::Copy { .. })),
            Rule::Serving => records.any(|record| matches!(record, Record::MustServe { .. })),
            Rule::Holding | Rule::Growth | Rule::Whole | Rule::Survival | Rule::Healing => true,
        }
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
        write!(f, "{:?}: {}", self.rule, self.what)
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
        (Rule::Holding, holding::check(history)),
        (Rule::Growth, growth::check(history)),
        (Rule::Whole, whole::check(history)),
        (Rule::Survival, survival::check(history)),
        (Rule::Queue, queue::check(history)),
        (Rule::Watches, watches::check(history)),
        (Rule::Replicas, replicas::check(history)),
        (Rule::Serving, serving::check(history)),
        (Rule::Healing, healing::check(history)),
    ] {
        report.add(rule, broken);
    }
    let (broken, note) = replay::check(history);
    report.add(Rule::Linear, broken);
    report.notes.push(note);
    report
}

impl Report {
    /// Adds the violations of one rule, and a note if there are more than [`SHOWN_MAX`].
    fn add(&mut self, rule: Rule, mut broken: Vec<String>) {
        if broken.len() > SHOWN_MAX {
            self.notes.push(format!("{rule:?}: {} more are not shown", broken.len() - SHOWN_MAX));
            broken.truncate(SHOWN_MAX);
        }
        self.violations.extend(broken.into_iter().map(|what| Violation { rule, what }));
    }
}
