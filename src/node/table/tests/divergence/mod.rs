//! Searches for replicas that diverge. Two tables apply the same long random log, and one of them
//! restarts from its snapshot at random points. Both must have the same results, events, counted
//! work and digests.
//!
//! A table in memory has more than its snapshot, such as indexes that are updated lazily. No rule
//! may depend on that part. The counted work is the most sensitive sign of such a rule: it differs
//! as soon as a search takes another path, even if that ends at the same place. In a full log
//! entry, the work then decides which commands are refused.
//!
//! `PORTWARDEN_CASES` is the number of logs, and `PORTWARDEN_SEED` the seed of the first one.

mod random_log;

use std::panic::catch_unwind;

use portwarden_identity as identity;

use self::random_log::RandomLog;
use super::properties::{cases, number};
use crate::make::{ORIGIN, rebuilt};
use crate::{self as table, *};

/// The number of logs in a full run.
const CASES: u32 = 20;
const COMMANDS_PER_LOG: usize = 2000;
/// A digest costs as much as dozens of commands.
const COMMANDS_PER_DIGEST: usize = 100;
/// The mean distance between the restarts at arbitrary points.
const COMMANDS_PER_RESTART: u32 = 50;

struct Replica {
    state: State,
    budget: EntryBudget,
}

impl Replica {
    fn new() -> Replica {
        Replica { state: State::at_level(FEATURE_LEVEL_MIN), budget: EntryBudget::default() }
    }

    /// Applies a command and serves the queue, as a node does. Returns the results of both.
    fn apply(&mut self, origin: &Origin, command: &Command) -> Vec<(Applied, Events)> {
        let mut results = vec![self.budget.apply(&mut self.state, origin, command)];
        results.extend(std::iter::from_fn(|| self.budget.dispatch(&mut self.state, origin)));
        results
    }
}

struct Pair {
    running: Replica,
    restarted: Replica,
}

impl Pair {
    fn apply(&mut self, origin: &Origin, command: &Command) {
        let at = self.running.state.revision;
        let results = self.running.apply(origin, command);
        assert_eq!(results, self.restarted.apply(origin, command), "revision {at}: {command:?}");

        let (expected, actual) = (self.running.budget.work(), self.restarted.budget.work());
        assert_eq!(expected, actual, "the work differs after revision {at}: {command:?}");
    }

    fn compare_digests(&self) {
        let (expected, actual) = (&self.running.state, &self.restarted.state);
        assert_eq!(digest(expected), digest(actual), "at revision {}", expected.revision);
    }

    fn both(&mut self) -> [&mut Replica; 2] {
        [&mut self.running, &mut self.restarted]
    }
}

/// A selector updates the lazy index, which makes the replicas equal again. So a restart matters
/// most right before a request that reaches the queue without one.
fn waits_without_selector(command: &Command) -> bool {
    let Command::Allocate { claims, options, .. } = command else { return false };
    options.wait.is_some() && !claims.iter().any(|claim| claim.has_selector())
}

/// The log begins at the lowest feature level, which rises to the highest one in the middle.
fn compare_log(seed: u64) {
    let mut log = RandomLog::new(seed);
    let mut pair = Pair { running: Replica::new(), restarted: Replica::new() };

    for position in 0..COMMANDS_PER_LOG {
        if position == COMMANDS_PER_LOG / 2 {
            pair.apply(&ORIGIN, &Command::SetFeatureLevel { level: FEATURE_LEVEL });
        }
        let (origin, command) = log.next_command(&pair.running.state);
        if waits_without_selector(&command) || log.one_in(COMMANDS_PER_RESTART) {
            pair.restarted.state = rebuilt(&pair.restarted.state).unwrap();
        }
        pair.apply(&origin, &command);

        if log.ends_entry(&pair.running.state) {
            for replica in pair.both() {
                replica.budget = EntryBudget::default();
            }
        }
        if position.is_multiple_of(COMMANDS_PER_DIGEST) {
            pair.compare_digests();
        }
        if log.restores_backup() {
            for replica in pair.both() {
                replica.state = replica.state.restored(Millis(0));
            }
        }
    }
    pair.compare_digests();
}

#[test]
fn replica_that_restarts_from_snapshots_never_diverges() {
    let first = number("PORTWARDEN_SEED", 1);
    let seeds = first..first + u64::from(cases(CASES));

    let fails = |seed: &u64| catch_unwind(|| compare_log(*seed)).is_err();
    let failed: Vec<_> = seeds.filter(fails).collect();
    assert!(
        failed.is_empty(),
        "{} logs fail, with the seeds {failed:?}\n  replay: PORTWARDEN_SEED={} PORTWARDEN_CASES=1 \
         cargo test -p portwarden-table divergence",
        failed.len(),
        failed[0]
    );
}
