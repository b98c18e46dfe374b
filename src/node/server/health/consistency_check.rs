//! Consistency checks: the replicas regularly prove that their tables are equal.
//!
//! A check has these steps:
//!
//! 1. The leader writes `Checkpoint::Take` to the log.
//! 2. Every replica that applies this entry computes the digest of its table at that point. It
//!    works on a copy of the table, in a background thread, so that `apply` does not wait.
//! 3. The leader collects the digests of the members, and writes the one of the majority of the
//!    voters to the log as `Checkpoint::Compare`. Without a majority in time, it uses its own.
//! 4. A replica with another digest for the same point logs both digests and exits at once. This
//!    may be the leader itself.
//!
//! Details:
//!
//! - A point is a position in the log and not a revision. So a replica with a wrong revision is
//!   found too.
//! - A replica computes one digest at a time. If further `Take` entries arrive, only the newest
//!   waits. So a long replay computes only as many digests as it has time for.
//! - A `Compare` waits until the digest is ready. If the replica has skipped that digest, the
//!   result is `unknown`.
//! - A replica that exits leaves a marker file in its data directory. From its next start until it
//!   agrees again, the metric `portwarden_replica_differed` is 1. The leader also reports replicas
//!   that differ. For that, it waits a while for the remaining digests after it has a majority.
//!   It informs all members before step 4, so that each can name the cause in its status.
//! - There is no check while the table does not change, or while allocations are refused for lack
//!   of disk space. After a check, the leader pauses ten times as long as its own digest took.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use portwarden_raft::{CommandAt, NodeId};
use portwarden_table::{Checkpoint, Command, Revision};
use tokio::time::{Instant, sleep, timeout};

use super::digests::{Digests, Taken, from_proto};
use crate::membership::probe::{PROBE_TIMEOUT, Prober};
use crate::replica::Replica;
use crate::replica::last_change::LastChange;
use crate::requests::Writer;

/// Time after which a check starts if more than the cluster clock has changed, even if there were
/// too few entries.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a majority of digests, or ten times as long as the leader's own digest took, if
/// that is more.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the leader waits for the remaining digests once it has a majority, or as long as its
/// own digest took, if that is more.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the leader's own digest.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(600);
/// The leader pauses this many times as long as its own digest took.
const REST_FACTOR: u32 = 10;

/// The leader's side of the checks.
pub(crate) struct ConsistencyCheck {
    replica: Arc<Replica>,
    writer: Arc<Writer>,
    prober: Arc<Prober>,
    digests: Digests,
    last_change: Arc<LastChange>,
}

impl ConsistencyCheck {
    pub fn new(
        replica: Arc<Replica>,
        writer: Arc<Writer>,
        prober: Arc<Prober>,
        digests: Digests,
        last_change: Arc<LastChange>,
    ) -> ConsistencyCheck {
        ConsistencyCheck { replica, writer, prober, digests, last_change }
    }

    /// Starts checks while this node leads: after `every_entries` applied entries, or after
    /// [`CHECKPOINT_INTERVAL`].
    pub async fn run(self, every_entries: u64) {
        let mut last = Instant::now();
        let mut rest = Duration::ZERO;
        while self.replica.runs() {
            sleep(CHECK_INTERVAL).await;
            if self.replica.leads().is_none()
                || last.elapsed() < rest
                || self.writer.refuses_growth().is_some()
            {
                continue;
            }

            let table = self.replica.table();
            let latest = self.digests.latest();
            let checked = latest.map_or(Revision(0), |taken| taken.revision);
            if checked == table.state.revision {
                continue;
            }

            let applied = table.applied.map_or(0, |at| at.index);
            let entries = applied.saturating_sub(latest.map_or(0, |taken| taken.at.0));
            let has_changed = self.last_change.revision() > checked;
            if entries < every_entries && (last.elapsed() < CHECKPOINT_INTERVAL || !has_changed) {
                continue;
            }

            drop(table);
            match self.round(latest.map(|taken| taken.at)).await {
                Ok(hashing) => rest = hashing * REST_FACTOR,
                Err(why) => tracing::info!(why, "cannot complete a consistency check"),
            }
            last = Instant::now();
        }
    }

    /// Runs one check. Returns how long this node's own digest took. Fails if this node stops
    /// leading.
    async fn round(&self, before: Option<CommandAt>) -> Result<Duration, String> {
        let propose = async |checkpoint| {
            let deadline = Instant::now() + PROPOSE_TIMEOUT;
            let done = self.writer.propose(Command::Checkpoint(checkpoint), deadline).await;
            done.map_err(|error| error.to_string())
        };

        propose(Checkpoint::Take).await?;
        let began = Instant::now();
        let mut latest = self.digests.subscribe();
        let newer = |taken: &Option<Taken>| taken.map(|taken| taken.at) > before;
        let own = match timeout(DIGEST_TIMEOUT, latest.wait_for(newer)).await {
            Ok(Ok(taken)) => taken.ok_or("no digest")?,
            _ => return Err("this node's own digest was not ready in time".into()),
        };
        let hashing = began.elapsed();

        let wait = MAJORITY_TIMEOUT.max(hashing * REST_FACTOR);
        let extra_wait = STRAGGLER_TIMEOUT.max(hashing);
        let (expected, digests) = self.collect_digests(own, wait, extra_wait).await;
        self.report_differences(&digests, expected).await;

        let Taken { at: (entry, command), revision, digest } = expected;
        propose(Checkpoint::Compare { entry, command, revision, digest }).await?;
        Ok(hashing)
    }

    /// Collects the digests of the members for the point of `own`. Returns them after the one of
    /// the majority of the voters, which is `own` if there is no majority within `wait`. Once there
    /// is a majority, it waits up to `extra_wait` for the other members that respond or vote.
    async fn collect_digests(
        &self,
        own: Taken,
        wait: Duration,
        extra_wait: Duration,
    ) -> (Taken, BTreeMap<NodeId, Taken>) {
        let mut deadline = Instant::now() + wait;
        // The digests are kept across rounds of probes, because a node that has responded may be
        // unreachable later.
        let mut digests = BTreeMap::from([(self.replica.id(), own)]);
        loop {
            let membership = self.replica.metrics().membership_config;
            let voters: Vec<_> = membership.membership().voter_ids().collect();
            let mut awaited = voters.clone();
            for (id, answer) in self.prober.probe_others(PROBE_TIMEOUT).await {
                let Some(answer) = answer else { continue };
                awaited.push(id);
                let taken = from_proto(&answer.details).filter(|taken| taken.at == own.at);
                digests.extend(taken.map(|taken| (id, taken)));
            }

            let mut votes = digests.clone();
            votes.retain(|id, _| *id == self.replica.id() || voters.contains(id));
            let now = Instant::now();
            let most = majority(&votes, voters.len());
            if most.is_some() {
                deadline = deadline.min(now + extra_wait);
            }

            let is_complete = awaited.iter().all(|id| digests.contains_key(id));
            if now >= deadline || most.is_some() && is_complete {
                return (most.unwrap_or(own), digests);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Logs and counts each replica that lacks the `expected` digest, and informs the members.
    async fn report_differences(&self, digests: &BTreeMap<NodeId, Taken>, expected: Taken) {
        for (id, taken) in digests {
            self.prober.differing.record(*id, *taken != expected);
            if *taken != expected {
                counter!("portwarden_replicas_differ_total").increment(1);
                tracing::error!(
                    node = id,
                    revision = %taken.revision,
                    digest = %taken.digest,
                    cluster_revision = %expected.revision,
                    cluster_digest = %expected.digest,
                    "a replica differs from the others"
                );
            }
        }

        // The regular probes would be too late if this node exits.
        if digests.values().any(|taken| *taken != expected) {
            self.prober.probe_others(PROBE_TIMEOUT).await;
        }
    }
}

/// Returns the digest that more than half of the voters have.
fn majority(votes: &BTreeMap<NodeId, Taken>, voters: usize) -> Option<Taken> {
    let count = |taken: &Taken| votes.values().filter(|other| *other == taken).count();
    votes.values().copied().find(|taken| count(taken) > voters / 2)
}

#[cfg(test)]
mod tests {
    use portwarden_table::Digest;

    use super::*;

    #[test]
    fn majority_needs_more_than_half_of_the_voters() {
        let taken = |entry, revision| Taken {
            at: (entry, 0),
            revision: Revision(revision),
            digest: Digest([revision as u8; 32]),
        };
        let (a, b) = (taken(10, 5), taken(10, 6));
        let most =
            |votes: &[(NodeId, Taken)], voters| majority(&votes.iter().copied().collect(), voters);
        assert_eq!(most(&[(1, b), (2, a), (3, a)], 3), Some(a), "the leader may be wrong");
        assert_eq!(most(&[(1, a), (2, b)], 3), None);
        assert_eq!(most(&[(1, a), (2, a)], 3), Some(a), "the third is not needed");
        assert_eq!(most(&[(1, a), (2, a)], 4), None);
        assert_eq!(most(&[(1, a)], 1), Some(a));
    }
}
