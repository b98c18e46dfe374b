//! Known bugs that tests enable, to prove that the other tests would find them
//! (docs/internals/testing.md, `scripts/planted`).
//!
//! Each bug is a branch on [`is`], next to the code that it breaks. With the feature `testing`,
//! the environment variable [`CHOSEN`] enables one bug for a process. In all other builds [`is`] is
//! the constant `false`, so the compiler removes the branch.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::LazyLock;

/// The environment variable that has the name of the bug.
pub const CHOSEN: &str = "PORTWARDEN_PLANTED";

/// Whether this build contains the bugs. The feature alone is not enough, because `cargo bench` and
/// `cargo build --release --all-targets` also build the program with the features of the
/// dev-dependencies.
const HAS_BUGS: bool = cfg!(all(feature = "testing", debug_assertions));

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
    ReadBeforeApply = "read-before-apply": "a follower answers a read before it has applied the \
                                            read index";
    WitnessVoteIgnored = "witness-vote-ignored":
        "a follower confirms a read although it has voted for another leader";
    WitnessAmongFive = "witness-among-five": "the leader and one of five voters confirm a read";
    ReleaseIgnoresToken = "release-ignores-token": "a release ignores the fencing token";
    TakeoverKeepsToken = "takeover-keeps-token": "a takeover leaves the token of the former holder \
                                                  valid";
    ExpiryOutsideLog = "expiry-outside-log": "a leader expires leases outside of the log";
    DeposedExpiry = "deposed-expiry": "commands from the timers of a former leader are applied";
    RenewedTooLate = "renewed-too-late": "a keepalive succeeds after the expiry was proposed";
    OutageCounts = "outage-counts": "the timers of a leader run while it has no quorum";
    UnverifiedNeverLost = "unverified-never-lost": "a silent worker from a backup seems healthy";
    SweepWithoutEvidence = "sweep-without-evidence": "ports count as closed without evidence";
    LeaseLossFrees = "lease-loss-frees": "an expired lease frees ports despite an agent";
    ReleaseFreesBusyGpu = "release-frees-busy-gpu": "a release frees a GPU while its holder may \
                                                     run";
    ReleaseIgnoresHandle = "release-ignores-handle": "a plain release frees the GPU of a live \
                                                      handle";
    SnapshotWithoutQuarantines = "snapshot-without-quarantines": "a snapshot has no quarantines";
    AppliedTwice = "applied-twice": "after a restart the last entry is applied a second time";
    HashOrder = "hash-order": "workers are tried in the order of a hash map";
    WatchSkips = "watch-skips": "a resumed watch skips its first revision";
    GangInPart = "gang-in-part": "a gang that does not fit is granted in part";
    RetryGrantsAnew = "retry-grants-anew": "a repeated request is granted a second time";
    PortGrantedTwice = "port-granted-twice": "a request for any port gets one that is held";
    RestoreReusesTokens = "restore-reuses-tokens": "a restored table continues at the old revision";
    RecoveredEarly = "recovered-early": "a restarted node counts as recovered too early";
    WipedNodeVotes = "wiped-node-votes": "a node without its data takes part under its old id";
    MovedNodeVotesEarly = "moved-node-votes-early": "a moved node takes part before its new \
                                                     address is committed";
    MoveWithOldSelfAlive = "move-with-old-self-alive": "a node moves although its old process \
                                                        still runs";
    MoveOfOutdatedCopy = "move-of-outdated-copy": "a node moves with an outdated copy of its data \
                                                   directory";
    ReplacedWhileHealthy = "replaced-while-healthy": "a voter that responds again still counts as \
                                                      gone";
    SecondReplacementEarly = "second-replacement-early":
        "a voter is replaced while another one is down";
    HungDiskIgnored = "hung-disk-ignored": "a member whose disk hangs counts as healthy";
    PriorityIgnored = "priority-ignored": "the queue ignores priorities";
    TurnsIgnored = "turns-ignored": "an owner keeps its turn after a grant";
    ReservationIgnored = "reservation-ignored": "later requests take reserved resources";
    UnboundedReservations = "unbounded-reservations": "reservations can keep the whole fleet idle";
    CancelledRequestReturns = "cancelled-request-returns":
        "a late copy queues a cancelled request again";
    QuotaForgetsHoldings = "quota-forgets-holdings": "a quota ignores what its owner holds";
    NeedlessVictims = "needless-victims": "more allocations are preempted than needed";
    VictimsPlaceIsLent = "victims-place-is-lent": "the place of a victim goes to a preemptible \
                                                   request";
    EndsEarly = "ends-early": "a time limit also counts time from before its grant";
    BacklogAbandoned = "backlog-abandoned": "the leader does not serve the queue beyond the budget \
                                             of an entry";
    UncollectedGrantLingers = "uncollected-grant-lingers":
        "a grant that nobody has collected waits for evidence";
    StartNotRecorded = "start-not-recorded": "the start of a submitted job is not stored";
    DependsOnProcess = "depends-on-process": "a stored reason contains the process id";
    OutdatedFreeIndex = "outdated-free-index": "a reservation reads an outdated index of free \
                                                capacity";
    SlowVoteLost = "slow-vote-lost": "a candidate waits only 300 ms for a vote";
    ElectionInterrupted = "election-interrupted": "the next election does not wait for slow disks";
    ServiceIgnoresIdentity = "service-ignores-identity":
        "a service counts the servers of another caller as its own";
    StartingServerCounts = "starting-server-counts":
        "a rollout counts a server that still starts as working";
    GuaranteeIgnored = "guarantee-ignored": "a job takes the place of a server's successor";
    FailedChecksIgnored = "failed-checks-ignored":
        "a server without the unhealthy mark counts as proven, although its checks fail";
    TransferInterrupted = "transfer-interrupted": "a leader that leaves competes with its slow \
                                                   successor";
    LateSettingApplied = "late-setting-applied": "a late copy of a setting undoes a newer one";
    LostGrantIgnored = "lost-grant-ignored":
        "a restored cluster grants the ports and GPUs of a program that still loads";
    ShownGrantIgnored = "shown-grant-ignored":
        "an allocation ends although a live process has its variables";
    WrongClusterGrants = "wrong-cluster-grants":
        "a cluster grants despite evidence that it is the wrong one";
}

/// Whether this bug is enabled in this process. Panics if [`CHOSEN`] has an unknown name.
#[inline(always)]
pub fn is(bug: Bug) -> bool {
    static ENABLED: LazyLock<Option<Bug>> = LazyLock::new(chosen);
    HAS_BUGS && *ENABLED == Some(bug)
}

fn chosen() -> Option<Bug> {
    let name = std::env::var_os(CHOSEN).filter(|name| !name.is_empty())?;
    let found = ALL.iter().find(|(_, known, _)| name == *known);
    Some(found.unwrap_or_else(|| panic!("{CHOSEN}={name:?}: no such bug")).0)
}

/// Returns the items in their order, or with [`Bug::HashOrder`] in an order that differs between
/// processes.
pub fn in_hash_order<T: Hash + Eq>(all: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut all = all.fuse();
    let shuffled: Option<HashSet<T>> = is(Bug::HashOrder).then(|| all.by_ref().collect());
    shuffled.into_iter().flatten().chain(all)
}
