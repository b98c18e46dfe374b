//! A local copy of one worker's record and allocations, kept up to date through a watch.
//!
//! The copy starts with a listing, and then applies each event of the watch. If the nodes no longer keep the events
//! that are missing, for example after a long interruption, the copy starts again with a new listing. It may lag
//! behind the cluster. [`WorkerView::revision`] is the last revision that it contains, and each report of the agent
//! carries that revision.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, ClientError, Filter, FollowUpdate};
use portwarden_proto::v1;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::warning::RepeatedWarning;

/// Pause before a new listing after a failure.
const RELIST_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Default)]
pub struct WorkerView {
    /// The view contains all changes up to this revision.
    pub revision: u64,
    /// `None` if the worker was removed.
    pub worker: Option<v1::Worker>,
    /// The allocations on the worker, by name.
    pub allocations: BTreeMap<String, v1::Allocation>,
}

impl WorkerView {
    /// The allocations that hold a share of the GPU with this index.
    pub fn holders_of(&self, index: u32) -> impl Iterator<Item = &v1::Allocation> {
        self.allocations.values().filter(move |held| held.gpus.iter().any(|gpu| gpu.index == index))
    }
}

/// Follows a worker forever. `shown` has the latest view, or `None` until the first listing.
pub async fn follow(
    client: Client,
    worker: String,
    shown: watch::Sender<Option<Arc<WorkerView>>>,
) -> Infallible {
    loop {
        let error = follow_from_listing(&client, &worker, &shown).await;
        warn!(%error, "the watch of the worker has failed; listing it again");
        sleep(RELIST_PAUSE).await;
    }
}

/// Lists the worker and follows the watch, until an error requires a new listing.
async fn follow_from_listing(
    client: &Client,
    name: &str,
    shown: &watch::Sender<Option<Arc<WorkerView>>>,
) -> ClientError {
    let mut copy = client.follow(Filter { worker: name.into(), ..Filter::default() });
    let mut worker = None;
    let mut watch_failure = RepeatedWarning::default();
    loop {
        let news = copy.next().await;
        if news.is_ok() {
            watch_failure.resolve("receiving changes of the worker again");
        }
        match news {
            // The record is fetched after the allocations have been listed, so it is at least as recent as the
            // listing.
            Ok(FollowUpdate::Listed) => match super::register::find(client, name).await {
                Ok(fetched) => {
                    let held = copy.allocations().len();
                    info!(revision = copy.revision(), held, "listed the worker's allocations");
                    worker = fetched;
                }
                Err(error) => return error,
            },
            Ok(FollowUpdate::WatchUpdate(update)) => {
                update.events.into_iter().for_each(|e| apply_event(&mut worker, e))
            }
            // The view keeps its revision during the interruption. So the leader does not apply the agent's reports
            // to newer changes.
            Err(error @ ClientError::Unavailable { .. }) => {
                watch_failure.warn(&format!("cannot receive changes of the worker: {error}"));
                continue;
            }
            Err(error) => return error,
        }
        let (revision, mut allocations) = (copy.revision(), copy.allocations().clone());
        // A new address of the worker is no event of its allocations.
        if let Some(v1::Worker { spec: Some(spec), .. }) = &worker {
            let is_advertised = !spec.advertise_address.is_empty();
            let address = if is_advertised { &spec.advertise_address } else { &spec.address };
            allocations.values_mut().for_each(|held| held.address.clone_from(address));
        }
        let view = WorkerView { revision, worker: worker.clone(), allocations };
        shown.send_replace(Some(Arc::new(view)));
    }
}

/// Applies an event to the record of the worker.
fn apply_event(worker: &mut Option<v1::Worker>, event: v1::WatchEvent) {
    let Some(changed) = event.worker else { return };
    if event.r#type == "worker_removed" {
        *worker = None;
        return;
    }
    // The record may have been fetched after this event happened; then the event is older than the record.
    if changed.version >= worker.as_ref().map_or(0, |known| known.version) {
        *worker = Some(changed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_event_does_not_replace_a_newer_record() {
        let mut known = Some(v1::Worker { name: "w".into(), version: 9, ..Default::default() });
        let mut changed = |kind: &str, version| {
            let worker = Some(v1::Worker { name: "w".into(), version, ..Default::default() });
            let event = v1::WatchEvent { r#type: kind.into(), worker, ..Default::default() };
            apply_event(&mut known, event);
            known.as_ref().map(|worker| worker.version)
        };
        assert_eq!(changed("worker", 7), Some(9));
        assert_eq!(changed("worker", 10), Some(10));
        assert_eq!(changed("worker_removed", 0), None);
    }
}
