//! Watchers: clients that follow all changes of the table, move from node to node, and record every
//! message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use portwarden_proto::{Reason, v1};
use tokio::time::{sleep, timeout};
use tonic_types::StatusExt as _;
use v1::allocator_client::AllocatorClient;

use crate::caller::Caller;
use crate::history::{Record, Recorder};

/// A watcher leaves a watch that is silent for 3.5 s; a healthy node reports its progress every
/// 3 s. Leaving early matters: while all watchers are connected to an isolated node, the other
/// nodes may already discard the events that they miss.
const SILENCE_MAX: Duration = Duration::from_millis(3500);
/// Maximum time until a node opens the watch. Events that no watcher receives are lost to the
/// checker, which then has to search for an explanation.
const OPEN_MAX: Duration = Duration::from_secs(1);

/// One watcher. It records its messages under its number.
pub struct Watcher {
    pub recorder: Arc<Recorder>,
    pub number: u32,
    /// Only events that concern this worker; empty for all events.
    pub worker: String,
    /// The highest revision that the watcher has received completely.
    pub delivered: Arc<AtomicU64>,
}

impl Watcher {
    /// Follows the table without end; the caller drops the future. After each interruption the
    /// watcher continues with the next revision on the next node.
    pub async fn follow(self, mut caller: Caller) {
        // The revision that a node no longer has, with the oldest one that it has. Another node may
        // still have it. If that one lacks it too, the watcher skips to the oldest revision of
        // both.
        let mut compacted: Option<(u64, u64)> = None;
        loop {
            let from = self.delivered.load(Ordering::Acquire) + 1;
            if let Err(Some(oldest_revision)) = self.one_stream(&caller, from).await {
                let from = self.delivered.load(Ordering::Acquire) + 1;
                compacted = match compacted.filter(|(wanted, _)| *wanted == from) {
                    Some((_, other)) => {
                        self.delivered.fetch_max(oldest_revision.min(other) - 1, Ordering::AcqRel);
                        None
                    }
                    None => Some((from, oldest_revision)),
                };
            }
            caller.use_next_endpoint();
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Follows one watch until it ends. The error contains the oldest revision that the node still
    /// has, if the node no longer has the requested one.
    async fn one_stream(&self, caller: &Caller, from: u64) -> Result<(), Option<u64>> {
        let mut client = AllocatorClient::new(caller.channel()).max_decoding_message_size(16 << 20);
        // Each tick has a revision, and the checker needs all revisions.
        let (worker, ticks) = (self.worker.clone(), self.worker.is_empty());
        let request = v1::WatchRequest { from_revision: from, worker, ticks, ..Default::default() };
        let opened = timeout(OPEN_MAX, client.watch(request)).await.map_err(|_| None)?;
        let mut stream = opened.map_err(|status| oldest_revision(&status))?.into_inner();
        let (watcher, endpoint) = (self.number, caller.endpoint().to_string());
        let worker = self.worker.clone();
        self.recorder.put(|at| Record::WatchBegins { at, watcher, endpoint, from, worker });
        loop {
            let message = timeout(SILENCE_MAX, stream.message()).await.map_err(|_| None)?;
            let message = message.map_err(|status| oldest_revision(&status))?;
            let Some(message) = message else { return Ok(()) };
            let (delivered, partial) = (message.revision, message.partial);
            self.recorder.put(|at| Record::Watched { at, watcher, message });
            if !partial {
                self.delivered.fetch_max(delivered, Ordering::AcqRel);
            }
        }
    }
}

/// The oldest available revision from a `COMPACTED` error.
fn oldest_revision(status: &tonic::Status) -> Option<u64> {
    let compacted = Reason::Compacted.as_str_name();
    let info = status.get_details_error_info().filter(|info| info.reason == compacted)?;
    info.metadata.get("oldest_revision")?.parse().ok()
}
