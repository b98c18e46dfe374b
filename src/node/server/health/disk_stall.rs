//! Disk stalls: the behaviour of a node whose disk accepts no log entries, or too few.
//!
//! A short stall has no effect on clients. A majority of the other nodes commits new entries, and
//! this node applies them too. Most stalls end soon.
//!
//! Meanwhile, the entries for this node's log wait in memory. This memory is limited, and Raft
//! stops on this node once it is full ([`LogStore::wait_for_capacity`]). Before that, a follower
//! applies backpressure to its leader, and a leader transfers its leadership. So only clients of
//! this node must switch to another node, and no election is needed.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use portwarden_storage::LogStore;
use tracing::{info, warn};

use crate::common::problem::Problem;
use crate::common::ticks::ticks;
use crate::membership::assessor::Assessor;
use crate::membership::transfer;
use crate::membership::verdict::STALL_TIMEOUT;
use crate::membership::view::MembershipView;
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Watches the disk while Raft runs.
pub(crate) async fn run(replica: Arc<Replica>, assessor: Arc<Assessor>, log: LogStore) {
    let id = replica.id().to_string();
    let mut every = ticks(CHECK_INTERVAL);
    let mut stalled = false;
    while replica.runs() {
        every.tick().await;
        let waits = log.disk_wait();
        gauge!("portwarden_log_waits_seconds", "node" => id.clone()).set(waits.as_secs_f64());
        let was_stalled = mem::replace(&mut stalled, waits >= STALL_TIMEOUT);
        match (was_stalled, stalled) {
            (false, true) => warn!(?waits, "the disk accepts no log entries"),
            (true, false) => info!("the disk accepts log entries again"),
            _ => {}
        }
        if log.is_overloaded() && successor_is_ahead(&replica, &assessor) {
            transfer::hand_over(&replica, &assessor).await;
        }
    }
}

/// Describes the disk of this node if it is stalled.
pub(crate) fn problem(replica: &Replica) -> Option<Problem> {
    let waited = replica.data.log().ok()?.disk_wait();
    (waited >= STALL_TIMEOUT).then(|| Problem::DiskHangs {
        member: replica.id(),
        path: Some(replica.data.path().into()),
        waited,
    })
}

/// Returns whether the possible successor has entries on its disk that this node lacks. If not, the
/// other disks are stalled too, and a transfer does not help.
fn successor_is_ahead(replica: &Replica, assessor: &Assessor) -> bool {
    let view = MembershipView::of(replica);
    let successors = assessor.roster(&view).successors();
    successors
        .first()
        .is_some_and(|&next| view.acknowledged(next) > view.acknowledged(replica.id()))
}
