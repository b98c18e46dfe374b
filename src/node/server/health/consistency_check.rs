//! Consistency checks: the replicas regularly prove that their tables are equal.
//!
//! A check has these steps:
//!
//! 1. The leader writes `Checkpoint::Take` to the log.
//! 2. Every replica that applies this entry computes the digest of its table at that point. It
//!    works on a copy of the table, in a background thread, so that `apply` does not wait.
//! 3. The leader collects the digests of the voters, and writes the one of the majority to the log
//!    as `Checkpoint::Compare`. Without a majority in time, it uses its own.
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
        let Taken { at: (entry, command), revision, digest } =
            self.collect_digests(own, wait, extra_wait).await;
        propose(Checkpoint::Compare { entry, command, revision, digest }).await?;
        Ok(hashing)
    }

    /// Collects the digests of the voters for the point of `own`. Returns the one of the majority,
    /// or `own` if there is no majority within `wait`. Once there is a majority, it waits up to
    /// `extra_wait` for the other voters, to report those that differ.
    async fn collect_digests(&self, own: Taken, wait: Duration, extra_wait: Duration) -> Taken {
        let mut deadline = Instant::now() + wait;
        // The digests are kept across rounds of probes, because a node that has responded may be
        // unreachable later.
        let mut votes = BTreeMap::from([(self.replica.id(), own)]);
        loop {
            let membership = self.replica.metrics().membership_config;
            let voters: Vec<_> = membership.membership().voter_ids().collect();
            let answers = self.prober.probe_others(PROBE_TIMEOUT).await.into_iter();
            for (id, answer) in answers.filter(|(id, _)| voters.contains(id)) {
                let taken = answer.and_then(|answer| from_proto(&answer.details));
                votes.extend(taken.filter(|taken| taken.at == own.at).map(|taken| (id, taken)));
            }
            votes.retain(|id, _| *id == self.replica.id() || voters.contains(id));

            let now = Instant::now();
            let most = majority(&votes, voters.len());
            if most.is_some() {
                deadline = deadline.min(now + extra_wait);
            }

            let complete = voters.iter().all(|id| votes.contains_key(id));
            let late = now >= deadline;
            match most {
                Some(most) if complete || late => {
                    report_differences(&votes, most);
                    return most;
                }
                None if late => {
                    report_differences(&votes, own);
                    return own;
                }
                _ => sleep(CHECK_INTERVAL).await,
            }
        }
    }
}

/// Logs and counts each replica whose digest is not the `expected` one.
fn report_differences(votes: &BTreeMap<NodeId, Taken>, expected: Taken) {
    for (id, odd) in votes.iter().filter(|(_, taken)| **taken != expected) {
        counter!("portwarden_replicas_differ_total").increment(1);
        tracing::error!(
            node = id,
            revision = %odd.revision,
            digest = %odd.digest,
            cluster_revision = %expected.revision,
            cluster_digest = %expected.digest,
            "a replica differs from the others"
        );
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
