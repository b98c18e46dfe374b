//! Turns the table of a backup into the table of a new cluster (decision 9).
//!
//! The backup is older than the last state of the old cluster, and the missing changes are unknown.
//! So the new table must not trust it completely:
//!
//! - **Revisions.** The new revision is far above any that the old cluster, or an earlier restore
//!   of the same backup, can have reached. Every allocation gets it as its token and version. So no
//!   old token, version or watch is valid in the new cluster. A holder gets its new token when it
//!   retries its request with the same uid.
//! - **Workers.** Every worker becomes `Unverified`. It keeps its allocations and grants no new
//!   ones until its agent has reported or an operator has verified it. Allocations of a lost worker
//!   stay marked as lost until then.
//! - **Uids.** Uids that were chosen before the restore are refused, because it is unknown which of
//!   them have ended since.
//! - **Grants.** None counts as uncollected, because its program may have started since the backup.
//! - **Queue.** It is empty, because its requests may have run since the backup. Quotas and teams
//!   stay.
//! - **Vacancies.** There are none, because their resources may have been granted since the backup.
//! - **Members.** The new cluster may use all node ids again.
//! - **Access tokens.** The new cluster has none: some may have been revoked since the backup. Only
//!   [`State::recovered`] keeps them.
//! - **Certificates.** It has no records of them either, for the same reason. Revoked names stay
//!   revoked.
//! - **Credentials.** [`State::with_unconfirmed_credentials`] marks those that stay valid.
//! - **Predecessors.** It has none, so that a rehearsal affects nobody. [`State::successor`]
//!   records them (decision 35).

use portwarden_planted::{self as planted, Bug};

use crate::levels::GUARDS_LEVEL;
use crate::limits::PREDECESSORS_MAX;
use crate::state::State;
use crate::state::recent_settings::RecentSettings;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::Allocation;
use crate::values::names::{COUNTER_MAX, Millis, Revision, Token};
use crate::values::predecessor::Predecessor;

/// The amount by which a restore raises the revision if the clock cannot be used. A cluster with
/// 1000 changes per second needs more than 30 years for it. It is also small enough that programs
/// can store revisions as floating-point numbers.
pub const RESTORE_GAP: u64 = 1 << 40;

/// The new revision is the Unix time in milliseconds multiplied by this number. No cluster makes
/// 1024 changes per millisecond, so a table that was restored earlier cannot have reached the
/// revision of a later restore.
const REVISIONS_PER_MS: u64 = 1 << 10;
/// The revision from the clock must be at least this much above that of the backup, which
/// corresponds to 70 minutes. Otherwise the clocks may differ, and [`RESTORE_GAP`] is used instead.
const CLOCK_MARGIN: u64 = 1 << 32;

impl Revision {
    /// Whether the cluster may have been restored from a backup since the revision `earlier`. A
    /// restore makes the revision jump; without one, a cluster with 1000 changes per second needs
    /// 25 days to advance as far.
    pub fn is_restored_since(self, earlier: Revision) -> bool {
        // The jump is measured from the backup, which can be older than `earlier`. So half of the
        // margin counts.
        self.0.saturating_sub(earlier.0) >= CLOCK_MARGIN / 2
    }
}

impl State {
    /// Like [`State::successor`], for the table of a surviving node. That lacks at most the latest
    /// changes, so the access tokens stay, and their programs keep running. Join tokens do not,
    /// because they lead to new certificates.
    pub fn recovered(&self, replaced: Predecessor, now: Millis) -> State {
        let mut access_tokens = self.access_tokens.clone();
        for token in self.access_tokens.for_joining() {
            access_tokens.remove(&token.principal.name);
        }
        access_tokens.bootstrapped = false;
        State { access_tokens, ..self.successor(replaced, now) }
    }

    /// Like [`State::restored`], for a new cluster that replaces the cluster of this table and all
    /// its predecessors.
    pub fn successor(&self, replaced: Predecessor, now: Millis) -> State {
        let all = [replaced].into_iter().chain(self.predecessors.iter().cloned());
        State { predecessors: all.take(PREDECESSORS_MAX).collect(), ..self.restored(now) }
    }

    /// Returns this table as the table of a new cluster. `now` is the Unix time.
    pub fn restored(&self, now: Millis) -> State {
        let mut state = self.clone();
        let from_clock = now.0.saturating_mul(REVISIONS_PER_MS).min(COUNTER_MAX / 2);
        let revision = if from_clock >= self.revision.0 + CLOCK_MARGIN {
            Revision(from_clock)
        } else {
            // The clock is added here too, so that a second restore of the same backup gets another
            // revision.
            Revision(self.revision.0 + RESTORE_GAP + from_clock % RESTORE_GAP)
        };
        let revision = if planted::is(Bug::RestoreReusesTokens) { self.revision } else { revision };

        state.revision = revision;
        state.queue = Default::default();
        state.predecessors = Default::default();
        state.members = Default::default();
        state.access_tokens = Default::default();
        state.certificates = self.certificates.without_records();
        state.fence.refuse_before(revision);
        if state.feature_level >= GUARDS_LEVEL {
            // All guards of the old cluster are outdated.
            state.recent_settings = RecentSettings { last: revision.0, ..Default::default() };
        }

        for slot in self.vacancies.keys() {
            state.take_vacancy(slot);
        }

        for worker in self.workers.values() {
            let worker = Worker::clone(worker);
            let phase = WorkerPhase::Unverified;
            state.put_worker(Worker { phase, version: revision, ..worker });
        }

        for held in self.allocations.values() {
            let mut held = Allocation::clone(held);
            held.token = Token(revision.0);
            held.grant.token = held.token;
            held.version = revision;
            held.last_change = None;
            held.collection = held.collection.no_longer_pending();
            state.put_allocation(held);
        }
        state
    }
}
