//! The results of both checkers for one history.

use itertools::Itertools as _;
use portwarden_harness::checker::{self, Report};
use portwarden_harness::history::{History, Record};
use portwarden_harness::linearizability::model::Action;
use portwarden_harness::linearizability::{self, Anomaly, Partition, SEARCH_TIMEOUT, Verdict};

/// The number of successful requests that a history with this many faults needs for a verdict. A
/// cluster that responds to nothing breaks no safety rule.
pub fn successes_needed(faults: usize) -> usize {
    50 * faults.max(1)
}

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
        linearizability::verdict(&self.partitions).max(self.without_violation())
    }

    /// The verdict of a check that has found no violation.
    pub fn without_violation(&self) -> Verdict {
        if self.too_few_successes().is_some() { Verdict::Unknown } else { Verdict::Valid }
    }

    /// Explains why the history is too short to be valid; `None` if it is long enough.
    pub fn too_few_successes(&self) -> Option<String> {
        let (ok, needed) = (self.rules.ok, successes_needed(self.faults().count()));
        (ok < needed).then(|| {
            format!("only {ok} requests succeeded, and this run needs {needed}; raise --seconds")
        })
    }

    /// The kind of each injected fault.
    fn faults(&self) -> impl Iterator<Item = &String> {
        self.history.records.iter().filter_map(|record| match record {
            Record::Injected { kind, .. } => Some(kind),
            _ => None,
        })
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
        println!("injected: {}", self.faults().format(", "));
        if let Some(why) = self.too_few_successes() {
            println!("{why}");
        }
        rules.notes.iter().for_each(|note| println!("{note}"));
        println!("refused: {}, certainly not executed: {}", rules.refused, rules.failed);
        for violation in &rules.violations {
            println!("VIOLATION {violation}");
        }
        for problem in anomalies.iter().filter_map(|(partition, _)| partition.problem()) {
            println!("VIOLATION {problem}");
        }
        let modelled = || self.partitions.iter().flat_map(|partition| &partition.operations);
        let refusals = modelled().filter(|op| matches!(op.action, Action::Refuse(_))).count();
        println!("model: {} operations, of which {refusals} are refusals", modelled().count());
        println!("linearizability: {}", self.linearizability().name());
        println!("ops: {} ok, {} unknown", rules.ok, rules.unknown);
        println!("violations: {}", rules.violations.len() + anomalies.len());
    }
}

#[test]
fn each_fault_needs_successful_requests_for_a_verdict() {
    let fault = Record::Injected { from: 0, at: 1, kind: "kill".into(), what: String::new() };
    let header = Record::Header(crate::run::header(String::new(), 0, false));
    let history = History::new(vec![header, fault.clone(), fault]).expect("a history");

    for (ok, worker, overall) in [
        (100, Verdict::Valid, Verdict::Valid),
        (99, Verdict::Valid, Verdict::Unknown),
        (99, Verdict::Invalid, Verdict::Invalid),
    ] {
        let (operations, lifetimes) = Default::default();
        let partitions =
            vec![Partition { worker: "w", operations, lifetimes, verdict: worker, anomaly: None }];
        let rules = Report { ok, ..Report::default() };
        assert_eq!(Verdicts { history: &history, rules, partitions }.overall(), overall);
    }
}
