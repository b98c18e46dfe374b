//! Judges the history of a run, with two rules:
//!
//! - [`overlaps`]: no two programs have one port, or together more than the memory of a GPU.
//! - [`settings`]: an acknowledged setting stays until the operator changes it.
//!
//! The only excuse is that a restore loses the settings that its backup lacks. A restore does not
//! excuse an overlap. A run avoids the other limits of the product: its worker has an agent, each
//! program has the variables of its grant, and a wrong cluster can reach the right one.

pub mod overlaps;
mod settings;
#[cfg(test)]
mod tests;

use itertools::Itertools as _;
use portwarden_harness::linearizability::Verdict;

use self::overlaps::{Life, Overlap};
use super::records::{Event, Outcome, Record, Time};

pub const RULES: [&str; 2] = [NO_OVERLAP, SETTINGS_STAY];
const NO_OVERLAP: &str = "No overlap";
const SETTINGS_STAY: &str = "Settings stay";

pub struct Violation {
    pub rule: &'static str,
    pub at: Time,
    pub what: String,
}

pub struct Findings {
    pub lives: Vec<Life>,
    pub overlaps: Vec<Overlap>,
    pub violations: Vec<Violation>,
    /// The reason why a history without violations proves nothing.
    pub doubt: Option<String>,
    faults: Vec<String>,
    outcomes: Vec<Outcome>,
}

pub fn check(records: &[Record]) -> Findings {
    let (mut gpu_mib, mut faults, mut outcomes) = (0, Vec::new(), Vec::new());
    let mut doubt = Some("the run was interrupted".to_string());
    for record in records {
        match &record.event {
            Event::Began { gpu_mib: mib, .. } => gpu_mib = *mib,
            Event::Injected { fault, .. } => faults.push(fault.clone()),
            Event::Called { outcome, .. } => outcomes.push(*outcome),
            Event::Aborted { why } => doubt = Some(format!("the run was aborted in {why}")),
            Event::Completed => doubt = None,
            _ => {}
        }
    }

    let lives = overlaps::lives(records);
    if lives.iter().all(|life| life.used_from.is_none()) {
        doubt.get_or_insert("no program has used its grant".into());
    }
    let overlaps = overlaps::find(&lives, gpu_mib);
    let violations = overlaps.iter().map(|overlap| Violation {
        rule: NO_OVERLAP,
        at: overlap.time.start,
        what: overlap.to_string(),
    });
    let undone = settings::undone(records).into_iter().unique_by(|(_, what)| what.clone());
    let undone = undone.map(|(at, what)| Violation { rule: SETTINGS_STAY, at, what });
    let violations = violations.chain(undone).collect();
    Findings { lives, overlaps, violations, doubt, faults, outcomes }
}

impl Findings {
    pub fn verdict(&self) -> Verdict {
        RULES.map(|rule| self.verdict_of(rule)).into_iter().fold(Verdict::Valid, Verdict::max)
    }

    pub fn verdict_of(&self, rule: &str) -> Verdict {
        if self.violations.iter().any(|violation| violation.rule == rule) {
            Verdict::Invalid
        } else if self.doubt.is_some() {
            Verdict::Unknown
        } else {
            Verdict::Valid
        }
    }

    pub fn print(&self) {
        println!("injected: {}", self.faults.join(", "));
        if let Some(doubt) = &self.doubt {
            println!("{doubt}");
        }
        for Violation { rule, what, .. } in &self.violations {
            println!("VIOLATION {rule}: {what}");
        }

        let count = |wanted| self.outcomes.iter().filter(|outcome| **outcome == wanted).count();
        let programs = self.lives.iter().unique_by(|life| &life.holding.program).count();
        println!("programs: {programs}");
        println!("ops: {} ok, {} unknown", count(Outcome::Ok), count(Outcome::Unknown));
        println!("violations: {}", self.violations.len());
    }
}
