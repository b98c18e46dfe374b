//! Copies missing revisions between the stores of the nodes.
//!
//! A node copies only from voters, because learners are not trusted. It repeats its request with a
//! backoff for as long as it lacks revisions: a voter may be unreachable, or may get them later.

use std::ops::RangeInclusive;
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
use crate::Node;

const COPY_TIMEOUT: Duration = Duration::from_secs(20);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const LONGEST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Fills the gaps of this node's store until the node stops.
pub(crate) async fn copy_missing(node: Node) {
    let history = node.history();
    let mut losses = history.losses.subscribe();
    let copy = async {
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let count = *losses.borrow_and_update();
            let round = node.copy_round().await;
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
        () = node.inner.network.closed() => {}
    }
}

impl Node {
    /// Asks each voter for all missing revisions. Returns whether the store is complete. Fails if
    /// it cannot be written.
    async fn copy_round(&self) -> Result<bool, String> {
        let last = self.history().flush_all().await.ok_or("the writer is busy")?;
        let mut missing = self.missing_history(last).await?;
        let applied = self.inner.view.with_table(|table| table.membership.clone());
        let is_source =
            |id: NodeId| id != self.id() && applied.voter_ids().any(|voter| voter == id);
        for (id, member) in applied.nodes().filter(|(id, _)| is_source(**id)) {
            if missing.is_empty() {
                break;
            }
            self.on_history(History::check_space).await?;
            if let Err(why) = self.copy_history_from(*id, &member.peer, missing).await {
                debug!(member = *id, why, "cannot copy the history of a voter");
            }
            missing = self.missing_history(last).await?;
        }
        Ok(missing.is_empty())
    }

    /// Returns the revisions up to `last` that the store lacks.
    pub(crate) async fn missing_history(
        &self,
        last: Revision,
    ) -> Result<Vec<RangeInclusive<u64>>, String> {
        self.on_history(move |history| history.read(|reader| Ok(reader.missing(last.0)))).await
    }

    /// Copies these revisions from one member, as far as it has them. If some are in an oversized
    /// segment, this copies the rest and then fails.
    pub(crate) async fn copy_history_from(
        &self,
        member: NodeId,
        address: &str,
        missing: Vec<RangeInclusive<u64>>,
    ) -> Result<(), String> {
        let mut has_oversized = false;
        for revisions in missing {
            has_oversized |= self.copy_range(member, address, revisions).await?;
        }
        if has_oversized {
            return Err("some are in a segment that is too large to copy".into());
        }
        Ok(())
    }

    /// Returns whether the member has skipped an oversized segment.
    async fn copy_range(
        &self,
        member: NodeId,
        address: &str,
        revisions: RangeInclusive<u64>,
    ) -> Result<bool, String> {
        let (mut first, last) = revisions.clone().into_inner();
        let mut has_oversized = false;
        while first <= last {
            let request = peer::HistoryRequest { header: None, first, last };
            let response =
                self.inner.network.history(member, address, request, COPY_TIMEOUT).await?;
            has_oversized |= response.has_oversized;
            let Some(batch) = response.batch else { break };

            if !self.history().is_enabled() {
                return Err(format!("member {} runs with --history-size 0", self.id()));
            }
            if batch.first < first || batch.last > last {
                return Err(format!(
                    "member {member} has sent other revisions than {first} to {last}"
                ));
            }

            first = batch.last + 1;
            self.on_history(move |history| {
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
    pub(crate) async fn export_history(
        &self,
        request: peer::HistoryRequest,
    ) -> Result<peer::HistoryResponse, String> {
        self.history().flush_all().await;
        let revisions = request.first..=request.last;
        self.on_history(move |history| {
            let batch = history.export(revisions.clone())?;
            let has_oversized = history.is_enabled()
                && history.read(|reader| Ok(reader.has_oversized(revisions)))?;
            Ok(peer::HistoryResponse { batch, has_oversized })
        })
        .await
    }

    /// Runs `work` on a thread that may block.
    async fn on_history<T: Send + 'static>(
        &self,
        work: impl FnOnce(&History) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let history = self.history().clone();
        spawn_blocking(move || work(&history)).await.map_err(|error| error.to_string())?
    }
}

impl History {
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
