//! The results of both checkers for one history.

use itertools::Itertools as _;
use portwarden_harness::checker::{self, Report};
use portwarden_harness::history::{History, Record};

use crate::linearizability::{self, Anomaly, Partition, SEARCH_TIMEOUT, Verdict};

pub struct Verdicts<'a> {
    pub history: &'a History,
    pub rules: Report,
    pub partitions: Vec<Partition<'a>>,
}

impl<'a> Verdicts<'a> {
    pub fn new(history: &'a History) -> Self {
        let partitions = linearizability::check(history, SEARCH_TIMEOUT);
        Verdicts { history, rules: checker::check(history), partitions }
    }

    pub fn linearizability(&self) -> Verdict {
        linearizability::verdict(&self.partitions)
    }

    pub fn overall(&self) -> Verdict {
        if self.rules.violations.is_empty() { self.linearizability() } else { Verdict::Invalid }
    }

    /// The invalid partitions, beginning with the earliest anomaly.
    pub fn anomalies(&self) -> Vec<(&Partition<'a>, &Anomaly<'a>)> {
        let all = self
            .partitions
            .iter()
            .filter_map(|partition| Some((partition, partition.anomaly.as_ref()?)));
        all.sorted_by_key(|(_, anomaly)| anomaly.operation.returned).collect()
    }

    pub fn print(&self) {
        let (rules, anomalies) = (&self.rules, self.anomalies());
        let faults = self.history.records.iter().filter_map(|record| match record {
            Record::Injected { kind, .. } => Some(kind),
            _ => None,
        });
        println!("injected: {}", faults.format(", "));
        rules.notes.iter().for_each(|note| println!("{note}"));
        println!("refused: {}, certainly not executed: {}", rules.refused, rules.failed);
        for violation in &rules.violations {
            println!("VIOLATION {violation}");
        }
        for (Partition { worker, .. }, Anomaly { operation, contradiction }) in &anomalies {
            println!(
                "VIOLATION Linearizability: worker {worker}: {operation}, but {contradiction}"
            );
        }
        println!("linearizability: {}", self.linearizability().name());
        println!("ops: {} ok, {} unknown", rules.ok, rules.unknown);
        println!("violations: {}", rules.violations.len() + anomalies.len());
    }
}
