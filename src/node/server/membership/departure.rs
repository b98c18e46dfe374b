//! Saves the data that only one voter may have, before an operator's planned removal of it: the key
//! of the CA, and records of the history. Neither is in the log.

use std::time::Duration;

use futures::future::join_all;
use portwarden_raft::NodeId;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;

use super::Membership;
use super::assessor::RESPONSE_MARGIN;
use super::changes::RETRY_DELAY;
use super::member_change::NotChanged;
use super::probe::PROBE_TIMEOUT;
use crate::common::outcome::Deadline;

/// How long a removal waits for a failed voter that may have the last copy of some records of
/// the history.
const FAILED_VOTER_TIMEOUT: Duration = Duration::from_secs(10);

impl Membership {
    /// Returns once the cluster loses no data with this member, as far as it can still send any.
    pub(super) async fn save_data_of(
        &self,
        id: NodeId,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        self.keep_history_of(id, deadline).await?;

        // A new voter fetches the key automatically, within seconds.
        let until = Instant::now() + time_for_failed_voter(deadline);
        while self.has_only_ca_key(id).await {
            if Instant::now() >= until {
                return Err(NotChanged::CaKeyNotCopied(id));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Whether this voter responds with the key of the CA, and all other voters that respond lack
    /// it. A node of `serve` reports neither.
    async fn has_only_ca_key(&self, id: NodeId) -> bool {
        if self.config.machine.is_none() {
            return false;
        }

        let view = self.view();
        let voters = view.members().into_iter().filter(|(id, _)| view.voters().contains(id));
        let asked = voters.map(|(voter, member)| async move {
            let report = self.prober.ask(voter, member, PROBE_TIMEOUT).await?;
            Some((voter, report.details.has_ca_key))
        });
        let (leaving, others): (Vec<_>, Vec<_>) =
            join_all(asked).await.into_iter().flatten().partition(|(voter, _)| *voter == id);

        leaving == [(id, Some(true))]
            && !others.is_empty()
            && others.iter().all(|(_, has_key)| *has_key == Some(false))
    }

    /// Copies the records that this leader lacks from a voter that an operator removes. The records
    /// of a silent voter are lost, and so are those that a stalled voter cannot send.
    ///
    /// A leader never removes itself, so this keeps one copy of each record in the cluster.
    async fn keep_history_of(&self, id: NodeId, deadline: Deadline) -> Result<(), NotChanged> {
        let state = &self.reader.read(deadline).await?.state;
        let view = self.view();
        let is_other_voter = id != self.replica.id() && view.voters().contains(&id);
        if !is_other_voter {
            return Ok(());
        }
        if self.assessor.verdict(self.replica.id()).is_stalled() {
            // This leader cannot store a copy, but a silent voter would send none anyway.
            if self.stays_silent(id, deadline).await {
                return Ok(());
            }
            return Err(NotChanged::LeaderStalled(self.replica.id()));
        }

        let member = view.member(id)?;
        self.history.flush(state.revision, deadline).await?;
        // A leader without a usable store lacks everything.
        let missing = self.history.missing(state.revision).await;
        #[expect(clippy::single_range_in_vec_init, reason = "it is a list of ranges")]
        let missing = missing.unwrap_or_else(|_| vec![1..=state.revision.0]);
        if missing.is_empty() || self.stays_silent(id, deadline).await {
            return Ok(());
        }

        let copy = self.history.copy_from(&self.replica, id, &member.peer, missing);
        if self.assessor.verdict(id).is_stalled() {
            if !matches!(timeout(time_for_failed_voter(deadline), copy).await, Ok(Ok(()))) {
                warn!(id, "cannot copy the history of a member whose disk hangs");
            }
            return Ok(());
        }

        let copied = timeout_at(deadline - RESPONSE_MARGIN, copy).await;
        let copied = copied.unwrap_or_else(|_| Err("the copy is still in progress".into()));
        copied.map_err(|why| NotChanged::HistoryNotCopied { id, why })
    }

    /// Waits for a response of a member, which may only be restarting.
    async fn stays_silent(&self, id: NodeId, deadline: Deadline) -> bool {
        let responds = async {
            while !self.assessor.probe(&self.view(), id).await {
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(time_for_failed_voter(deadline), responds).await.is_err()
            && self.assessor.verdict(id).is_absent()
    }
}

/// Leaves at least half of the remaining time for the removal itself.
fn time_for_failed_voter(deadline: Deadline) -> Duration {
    FAILED_VOTER_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2)
}
