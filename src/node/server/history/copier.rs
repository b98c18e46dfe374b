//! Copies missing revisions between the stores of the nodes.
//!
//! A node copies only from voters, because learners are not trusted. It repeats its request with a
//! backoff for as long as it lacks revisions: a voter may be unreachable, or may get them later.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use portwarden_proto::peer;
use portwarden_raft::NodeId;
use portwarden_table::Revision;
use portwarden_util::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, info};

use super::History;
use super::record::{batch_of, parse_batch};
use crate::replica::Replica;

const COPY_TIMEOUT: Duration = Duration::from_secs(20);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Fills the gaps of this node's store until the node stops.
pub(crate) async fn copy_missing(history: Arc<History>, replica: Arc<Replica>) {
    let mut losses = history.losses.subscribe();
    let copy = async {
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let count = *losses.borrow_and_update();
            let round = history.copy_round(&replica).await;
            match &round {
                Ok(_) => history.repaired.store(count, Ordering::Relaxed),
                Err(why) => {
                    debug!(why, "cannot copy the history yet");
                    // While the store is unusable, each change of the table can signal a loss. The
                    // pause prevents a busy loop.
                    sleep(FIRST_RETRY_DELAY).await;
                }
            }

            delay = tokio::select! {
                _ = losses.changed() => FIRST_RETRY_DELAY,
                () = sleep(delay), if round != Ok(true) => LONGEST_RETRY_DELAY.min(delay * 2),
            };
        }
    };

    tokio::select! {
        () = copy => {}
        () = replica.network.closed() => {}
    }
}

impl History {
    /// Asks each voter for all missing revisions. Returns whether the store is complete. Fails if
    /// it cannot be written.
    async fn copy_round(self: &Arc<Self>, replica: &Replica) -> Result<bool, String> {
        let last = self.flush_all().await.ok_or("the writer is busy")?;
        let mut missing = self.missing(last).await?;
        let applied = replica.view.with_table(|table| table.membership.clone());
        let is_source =
            |id: NodeId| id != replica.id() && applied.voter_ids().any(|voter| voter == id);
        for (id, member) in applied.nodes().filter(|(id, _)| is_source(**id)) {
            if missing.is_empty() {
                break;
            }
            self.blocking(History::check_space).await?;
            if let Err(why) = self.copy_from(replica, *id, &member.peer, missing).await {
                debug!(member = *id, why, "cannot copy the history of a voter");
            }
            missing = self.missing(last).await?;
        }
        Ok(missing.is_empty())
    }

    /// Returns the revisions up to `last` that the store lacks.
    pub(crate) async fn missing(
        self: &Arc<Self>,
        last: Revision,
    ) -> Result<Vec<RangeInclusive<u64>>, String> {
        self.blocking(move |history| history.read(|reader| Ok(reader.missing(last.0)))).await
    }

    /// Copies these revisions from one member, as far as it has them. If some are in an oversized
    /// segment, this copies the rest and then fails.
    pub(crate) async fn copy_from(
        self: &Arc<Self>,
        replica: &Replica,
        member: NodeId,
        address: &str,
        missing: Vec<RangeInclusive<u64>>,
    ) -> Result<(), String> {
        let mut has_oversized = false;
        for revisions in missing {
            has_oversized |= self.copy_range(replica, member, address, revisions).await?;
        }
        if has_oversized {
            return Err("some are in a segment that is too large to copy".into());
        }
        Ok(())
    }

    /// Returns whether the member has skipped an oversized segment.
    async fn copy_range(
        self: &Arc<Self>,
        replica: &Replica,
        member: NodeId,
        address: &str,
        revisions: RangeInclusive<u64>,
    ) -> Result<bool, String> {
        let (mut first, last) = revisions.clone().into_inner();
        let mut has_oversized = false;
        while first <= last {
            let request = peer::HistoryRequest { header: None, first, last };
            let response = replica.network.history(member, address, request, COPY_TIMEOUT).await?;
            has_oversized |= response.has_oversized;
            let Some(batch) = response.batch else { break };

            if !self.is_enabled() {
                return Err(format!("member {} runs with --history-size 0", replica.id()));
            }
            if batch.first < first || batch.last > last {
                return Err(format!(
                    "member {member} has sent other revisions than {first} to {last}"
                ));
            }

            first = batch.last + 1;
            self.blocking(move |history| {
                let (span, records) = parse_batch(batch).map_err(|error| error.to_string())?;
                history.check_space()?;
                history.write(span, &records)
            })
            .await?;
        }

        if first > *revisions.start() {
            info!(
                member,
                from = revisions.start(),
                to = first - 1,
                "copied revisions of the history"
            );
        }
        Ok(has_oversized)
    }

    /// Handles the request of another member.
    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        request: peer::HistoryRequest,
    ) -> Result<peer::HistoryResponse, String> {
        self.flush_all().await;
        let revisions = request.first..=request.last;
        self.blocking(move |history| {
            let batch = history.export(revisions.clone())?;
            let has_oversized = history.is_enabled()
                && history.read(|reader| Ok(reader.has_oversized(revisions)))?;
            Ok(peer::HistoryResponse { batch, has_oversized })
        })
        .await
    }

    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&History) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let history = self.clone();
        spawn_blocking(move || work(&history)).await.map_err(|error| error.to_string())?
    }

    /// Returns the first part of a range of revisions that this node has. Blocks on the disk.
    pub(super) fn export(
        &self,
        revisions: RangeInclusive<u64>,
    ) -> Result<Option<peer::HistoryBatch>, String> {
        if !self.is_enabled() {
            return Ok(None);
        }
        Ok(self.read(|reader| reader.export(revisions))?.map(batch_of))
    }
}
