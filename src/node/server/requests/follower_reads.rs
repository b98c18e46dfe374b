//! Linearizable reads on followers and learners (decision 44).
//!
//! A follower answers from its own table, once that contains everything that was committed before
//! the read arrived:
//!
//! ```text
//! reads A and B arrive    the follower has applied entry 40, and requests a read index from the
//!                         leader
//! read C arrives          C waits for the next round, because the leader may have chosen the index
//!                         already
//! the leader responds     a quorum has confirmed its leadership, and the index is 42; with three
//!                         voters, this follower's vote is that confirmation (`witness.rs`)
//! entry 42 is applied     A and B get the table
//! ```
//!
//! A round fails with [`CallError::NotLeader`] if the leader sends no index, or if this node lags.
//! Its reads are then forwarded to the leader. So a timeout only decides which node answers, and
//! never whether a table is current.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fail::fail_point;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::{methods, peer};
use portwarden_raft::Table;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::forward::{Sender, forward};
use super::read_rounds::{ROUND_TIMEOUT, Rounds};
use super::witness::testify;
use crate::common::outcome::CallError;
use crate::replica::Replica;

/// How long a round waits for this node to apply the read index. A healthy follower needs a few
/// milliseconds.
const APPLY_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs the rounds until the node stops.
pub(crate) async fn run(replica: Arc<Replica>, rounds: Rounds) {
    let follower = &Follower { replica: &replica, missed_index: AtomicU64::new(0) };
    let serve = rounds.serve(move || async move {
        follower.catch_up().await.ok_or(CallError::NotLeader { leader: None })
    });

    tokio::select! {
        () = serve => {}
        () = replica.network.closed() => {}
    }
}

struct Follower<'a> {
    replica: &'a Replica,
    /// The highest read index that was not applied in time. Until it is, rounds fail at once, and
    /// do not each wait for the timeout.
    missed_index: AtomicU64,
}

impl Follower<'_> {
    /// Returns a table with everything that was committed before this call, or `None` if the leader
    /// must answer.
    async fn catch_up(&self) -> Option<Arc<Table>> {
        let view = &self.replica.view;
        if !view.with_table(|table| table.has_applied(self.missed_index.load(Ordering::Relaxed))) {
            return None;
        }

        let index = self.request_read_index().await?;
        if planted::is(Bug::ReadBeforeApply) {
            return Some(view.table());
        }

        let applied = timeout(APPLY_TIMEOUT, view.wait_for(|table| table.has_applied(index))).await;
        if applied.is_err() {
            self.missed_index.fetch_max(index, Ordering::Relaxed);
        }
        applied.ok()
    }

    /// Returns `None` after any error. The forwarded reads then retry, and report the error if it
    /// lasts.
    async fn request_read_index(&self) -> Option<u64> {
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let leader = self.replica.route(deadline).await.ok()??;
        let method = methods::NEWEST_REVISION.info.path;
        let request = peer::RevisionRequest { urgent: false, witness: testify(self.replica) };
        let request = request.encode_to_vec().into();
        let forwarded = forward(self.replica, leader, method, request, Sender::default(), deadline);
        let response = tokio::select! {
            response = forwarded => response,
            () = self.replica.led_by_another(leader) => return None,
        };
        let Ok(Ok(response)) = response else { return None };
        let index = peer::RevisionResponse::decode(response).ok()?.read_index?;
        fail_point!("read-index-ahead", |_| Some(index + 1));
        Some(index)
    }
}
