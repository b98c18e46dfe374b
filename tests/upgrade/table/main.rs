//! Checks that this version has the same rules as the baseline, at that release's feature
//! level. During an upgrade, nodes of both versions apply one log, and a node whose table differs
//! stops.
//!
//! `lab.rs` generates random logs with the types of the baseline. Both tables receive each command
//! as bytes, like a follower, so this version may have further fields and variants. The test
//! compares the results after each command, and the digests at intervals. With an even seed,
//! this version also restarts from the baseline's snapshots.
//!
//! Equal results show nothing about a rule that never ran. So the test also fails unless the logs
//! reach each situation in `coverage.rs`.

mod coverage;
mod effect;
mod lab;

// `replica.rs` is compiled once for each version of the table.
#[path = "."]
mod baseline {
    use baseline_table as table;
    pub mod replica;
}
#[path = "."]
mod current {
    use portwarden_table as table;
    pub mod replica;
}

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use baseline_table::{Command, FEATURE_LEVEL, Origin};

use crate::coverage::Coverage;
use crate::effect::encode;
use crate::lab::Lab;

const DEFAULT_SEEDS: RangeInclusive<u64> = 1..=18;
const COMMANDS_PER_LOG: usize = 4000;
/// A digest costs as much as dozens of commands.
const COMMANDS_PER_DIGEST: usize = 100;

fn main() -> ExitCode {
    let parse = |word: String| word.parse().expect("each argument must be a seed");
    let given: Vec<u64> = std::env::args().skip(1).map(parse).collect();
    let seeds = if given.is_empty() { DEFAULT_SEEDS.collect() } else { given.clone() };

    let mut coverage = Coverage::default();
    for seed in seeds {
        if catch_unwind(AssertUnwindSafe(|| compare_log(seed, &mut coverage))).is_err() {
            eprintln!("level {FEATURE_LEVEL} is released, so a changed rule needs a higher level");
            eprintln!("to replay seed {seed}: scripts/upgrade-table {seed}");
            return ExitCode::FAILURE;
        }
    }

    print!("{coverage}");
    if given.is_empty() {
        coverage.assert_complete();
    }
    println!("both versions have the same results at feature level {FEATURE_LEVEL}");
    ExitCode::SUCCESS
}

fn compare_log(seed: u64, coverage: &mut Coverage) {
    let mut lab = Lab::new(seed);
    let mut pair = Pair {
        baseline: baseline::replica::Replica::at_level(FEATURE_LEVEL),
        current: current::replica::Replica::at_level(FEATURE_LEVEL),
    };

    for number in 1..=COMMANDS_PER_LOG {
        let (origin, command) = lab.next_command(&pair.baseline.state);
        pair.apply(&origin, &command, coverage);

        if lab.ends_entry(&pair.baseline.state) {
            pair.baseline.end_entry();
            pair.current.end_entry();
        }
        if number.is_multiple_of(COMMANDS_PER_DIGEST) {
            pair.compare_digests();
        }
        if seed.is_multiple_of(2) && lab.takes_snapshot(&pair.baseline.state) {
            pair.compare_digests();
            pair.current.install(&pair.baseline.snapshot());
            coverage.count_snapshot(&pair.baseline.state);
        }
        if lab.restores_backup() {
            pair.baseline.restore();
            pair.current.restore();
        }
    }
}

struct Pair {
    baseline: baseline::replica::Replica,
    current: current::replica::Replica,
}

impl Pair {
    fn apply(&mut self, origin: &Origin, command: &Command, coverage: &mut Coverage) {
        let before = self.baseline.state.clone();
        let bytes = encode(&(origin.leader, origin.at, &origin.caller, command));

        let expected = self.baseline.apply(&bytes, |applied, events| {
            coverage.count_result(&before, command, applied, events);
        });
        let actual = self.current.apply(&bytes, |_, _| {});

        if let Some(difference) = first_difference(&expected, &actual) {
            panic!("the results differ at revision {}\n{command:?}\n{difference}", before.revision);
        }
    }

    fn compare_digests(&self) {
        if self.baseline.digest() == self.current.digest() {
            return;
        }
        let records = first_difference(&self.baseline.snapshot(), &self.current.snapshot());
        let difference = records.unwrap_or("the records are equal".into());
        panic!("the digests differ at revision {}\n{difference}", self.baseline.state.revision);
    }
}

fn first_difference<T: PartialEq + std::fmt::Debug>(
    baseline: &[T],
    current: &[T],
) -> Option<String> {
    let index = (0..=baseline.len()).find(|&index| baseline.get(index) != current.get(index))?;
    Some(format!("baseline:     {:?}\nthis version: {:?}", baseline.get(index), current.get(index)))
}
