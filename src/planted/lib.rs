//! Known bugs that tests switch on, to prove that the other tests would find them (docs/testing.md,
//! `scripts/planted`).
//!
//! This module exists only under `cfg(planted)`. build.rs sets it if the environment variable `PORTWARDEN_PLANTABLE`
//! is set, and a build without debug assertions then fails. So no normal build has this code. Each bug is one line in
//! the source, next to the code that it breaks. The environment variable [`CHOSEN`] selects one bug when the process
//! starts.

#![cfg(planted)]

#[cfg(not(debug_assertions))]
compile_error!(
    "PORTWARDEN_PLANTABLE is set: planted bugs are for tests, and this is no test build"
);

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::OnceLock;

/// The environment variable that has the name of the bug.
pub const CHOSEN: &str = "PORTWARDEN_PLANTED";

macro_rules! bugs {
    ($($bug:ident = $name:literal: $what:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Bug {
            $(#[doc = $what] $bug,)*
        }

        /// All bugs, with their names and descriptions.
        pub const ALL: &[(Bug, &str, &str)] = &[$((Bug::$bug, $name, $what)),*];
    };
}

bugs! {
    AckedBeforeSync = "acked-before-sync": "a log entry is acknowledged before it is on disk";
    VoteNotDurable = "vote-not-durable": "a vote is granted, but never written to disk";
    ReadWithoutRound = "read-without-round": "a leader answers reads without asking a quorum";
    ReadJoinsRound = "read-joins-round": "a read joins a quorum check that began before it";
    ReadFromFollower = "read-from-follower": "any node answers reads from its own copy";
    ReleaseIgnoresToken = "release-ignores-token": "a release ignores the fencing token";
    ExpiryOutsideLog = "expiry-outside-log": "a leader expires leases outside of the log";
    DeposedExpiry = "deposed-expiry": "commands from the timers of a former leader are applied";
    RenewedTooLate = "renewed-too-late": "a keepalive succeeds after the expiry was proposed";
    SweepWithoutEvidence = "sweep-without-evidence": "ports count as closed without evidence";
    LeaseLossFrees = "lease-loss-frees": "an expired lease frees ports despite an agent";
    SnapshotWithoutQuarantines = "snapshot-without-quarantines": "a snapshot has no quarantines";
    AppliedTwice = "applied-twice": "after a restart the last entry is applied a second time";
    HashOrder = "hash-order": "workers are tried in the order of a hash map";
    WatchSkips = "watch-skips": "a resumed watch skips its first revision";
    GangInPart = "gang-in-part": "a gang that does not fit is granted in part";
    RetryGrantsAnew = "retry-grants-anew": "a repeated request is granted a second time";
    RestoreReusesTokens = "restore-reuses-tokens": "a restored table continues at the old revision";
    RecoveredEarly = "recovered-early": "a restarted node counts as recovered too early";
    WipedNodeVotes = "wiped-node-votes": "a node without its data takes part under its old id";
    MovedNodeVotesEarly = "moved-node-votes-early": "a moved node takes part before its new address is committed";
    MoveWithOldSelfAlive = "move-with-old-self-alive": "a node moves although its old process still runs";
    MoveOfOutdatedCopy = "move-of-outdated-copy": "a node moves with an outdated copy of its data directory";
    ReplacedWhileHealthy = "replaced-while-healthy": "a voter that responds again still counts as gone";
    SecondReplacementEarly = "second-replacement-early": "a voter is replaced while another one is down";
    DependsOnProcess = "depends-on-process": "a stored reason contains the process id";
}

/// Whether this bug is on in this process. Panics if [`CHOSEN`] has an unknown name; [`check`] finds that earlier.
pub fn is(bug: Bug) -> bool {
    static PLANTED: OnceLock<Option<Bug>> = OnceLock::new();
    *PLANTED.get_or_init(|| check().unwrap_or_else(|why| panic!("{why}"))) == Some(bug)
}

/// The bug that the environment selects. Fails if there is none with that name.
pub fn check() -> Result<Option<Bug>, String> {
    let Some(name) = std::env::var_os(CHOSEN).filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let found = ALL.iter().find(|(_, known, _)| name == *known);
    found.map(|(bug, ..)| Some(*bug)).ok_or_else(|| format!("{CHOSEN}={name:?}: no such bug"))
}

/// Returns the items in their order, or with [`Bug::HashOrder`] in an order that differs between processes.
pub fn in_hash_order<T: Hash + Eq>(all: impl Iterator<Item = T>) -> std::vec::IntoIter<T> {
    let all: Vec<T> = all.collect();
    if !is(Bug::HashOrder) {
        return all.into_iter();
    }
    let mixed: HashMap<T, ()> = all.into_iter().map(|item| (item, ())).collect();
    mixed.into_keys().collect::<Vec<_>>().into_iter()
}
