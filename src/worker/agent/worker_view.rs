//! A local copy of one worker's record and allocations, kept up to date through a watch.
//!
//! The copy starts with a listing, and then applies each event of the watch. If the nodes no longer
//! keep the events that are missing, for example after a long interruption, the copy starts again
//! with a new listing. It may lag behind the cluster. [`WorkerView::revision`] is the last revision
//! that it contains completely, and each report of the agent carries that revision.
//!
//! An event changes one entry in place. Each sample takes a [`WorkerView::snapshot`], which shares
//! the allocations. The copy omits the labels that the agent does not use, because they are most of
//! the size that a user can choose.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Listing};
use portwarden_enforce::{AllocationKey, Enforcer, USER_LABEL};
use portwarden_proto::v1::stop::Cause;
use portwarden_proto::v1::watch_event::Kind;
use portwarden_proto::{PRIVATE_LABEL, v1};
use portwarden_util::RepeatedWarning;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

/// Pause before a new listing after a failure.
const RELIST_PAUSE: Duration = Duration::from_secs(1);
/// Maximum length of [`WorkerView::ended`]. It only has to cover the time between two samples.
pub const ENDED_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Default)]
pub struct WorkerView {
    /// The view contains all changes up to this revision.
    pub revision: u64,
    /// `None` if the worker was removed.
    pub worker: Option<v1::Worker>,
    /// The allocations on the worker, by name.
    pub allocations: BTreeMap<String, Arc<v1::Allocation>>,
    /// The revision of the last release in the watch after which an allocation lingers; 0 if there
    /// was none.
    pub last_release: u64,
    /// The last allocations with ports that have ended, and whose holders start their programs
    /// themselves. Each has the revision of its end.
    pub ended: VecDeque<(u64, Arc<v1::Allocation>)>,
}

impl WorkerView {
    pub fn spec(&self) -> Option<&v1::WorkerSpec> {
        self.worker.as_ref()?.spec.as_ref()
    }

    /// The allocations that hold a share of the GPU with this index.
    pub fn holders_of(&self, index: u32) -> impl Iterator<Item = &v1::Allocation> {
        self.held().filter(move |held| held.has_gpu(index))
    }

    /// The indexes of the GPUs that have a holder. The record's own count is only as recent as its
    /// last change.
    pub fn held_gpus(&self) -> BTreeSet<u32> {
        self.held().flat_map(|held| &held.gpus).map(|gpu| gpu.index).collect()
    }

    /// Whether an operator has taken the worker out of service, and no allocation has one of its
    /// GPUs.
    pub fn is_ready_for_maintenance(&self) -> bool {
        use v1::WorkerPhase::{Cordoned, Draining};
        let phase = self.worker.as_ref().map(v1::Worker::phase);
        matches!(phase, Some(Cordoned | Draining)) && self.held_gpus().is_empty()
    }

    pub fn held(&self) -> impl Iterator<Item = &v1::Allocation> {
        self.allocations.values().map(Arc::as_ref)
    }

    /// The allocations in round-robin order of their callers. So a list that is cut off loses only
    /// entries of the callers that have the most.
    pub fn in_fair_order(&self) -> impl Iterator<Item = &v1::Allocation> {
        let mut counts = BTreeMap::<&str, u32>::new();
        let numbered = self.held().map(|held| {
            (*counts.entry(&held.granted_by).and_modify(|count| *count += 1).or_default(), held)
        });
        numbered.sorted_by_key(|(round, _)| *round).map(|(_, held)| held)
    }

    /// Copies the view for one sample.
    pub fn snapshot(&self) -> WorkerView {
        let mut view = self.clone();
        // A new address of the worker is no event of its allocations.
        if let Some(spec) = self.spec() {
            let is_advertised = !spec.advertise_address.is_empty();
            let address = if is_advertised { &spec.advertise_address } else { &spec.address };
            let outdated = view.allocations.values_mut().filter(|held| held.address != *address);
            for held in outdated {
                Arc::make_mut(held).address.clone_from(address);
            }
        }
        view
    }

    /// Returns the allocation of the event, and whether it has ended.
    fn apply(&mut self, mut event: v1::WatchEvent) -> Option<(Arc<v1::Allocation>, bool)> {
        let (changed, revision) = (event.allocation.take(), event.revision);
        apply_event(&mut self.worker, event);

        let (name, held) = entry(changed?);
        let has_ended = held.has_ended();
        let cause = held.stop.as_ref().map(v1::Stop::cause);
        if !has_ended && matches!(cause, Some(Cause::Released | Cause::Forced)) {
            self.last_release = held.version;
        }

        if has_ended {
            self.allocations.remove(&name);
            self.remember_end(revision, &held);
        } else {
            self.allocations.insert(name, held.clone());
        }
        Some((held, has_ended))
    }

    /// A hold is left out, because each later command of its shell has its variables.
    fn remember_end(&mut self, revision: u64, held: &Arc<v1::Allocation>) {
        if held.ports.is_empty() || held.runner.is_some() || held.is_hold() {
            return;
        }
        if self.ended.len() == ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back((revision, held.clone()));
    }
}

/// Converts an allocation into an entry of the view.
fn entry(mut held: v1::Allocation) -> (String, Arc<v1::Allocation>) {
    let used = [PRIVATE_LABEL, USER_LABEL].map(|key| held.labels.remove_entry(key));
    held.labels = used.into_iter().flatten().collect();
    held.gpus.shrink_to_fit();
    (held.name.clone(), Arc::new(held))
}

/// Follows a worker forever. The first change of `shown` is the first listing.
pub async fn follow(
    client: Client,
    worker: String,
    shown: watch::Sender<WorkerView>,
    enforcer: Option<Arc<Enforcer>>,
) -> ! {
    loop {
        let Err(error) = follow_from_listing(&client, &worker, &shown, enforcer.as_ref()).await;
        warn!(%error, "the watch of the worker has failed; listing it again");
        sleep(RELIST_PAUSE).await;
    }
}

/// Lists the worker and follows the watch, until an error requires a new listing.
async fn follow_from_listing(
    client: &Client,
    name: &str,
    shown: &watch::Sender<WorkerView>,
    enforcer: Option<&Arc<Enforcer>>,
) -> Result<!, ClientError> {
    let request = v1::ListRequest { worker: name.into(), ..Default::default() };
    let Listing { items, revision } = client.list_map(request, entry).await?;
    // The record is fetched after the allocations have been listed, so it is at least as recent as
    // the listing.
    let worker = super::register::find(client, name).await?;
    info!(revision, held = items.len(), "listed the worker's allocations");

    if let Some(enforcer) = enforcer {
        enforcer.relist(items.iter().map(|(_, held)| held.clone()).collect()).await;
    }
    let allocations = items.into_iter().collect();
    shown.send_replace(WorkerView { revision, worker, allocations, ..Default::default() });

    let from_revision = revision + 1;
    let worker = name.into();
    let request = v1::WatchRequest { from_revision, worker, ..Default::default() };
    // A revision can have an event for every allocation, which would take much memory at once. The
    // watch may then repeat events. That does no harm, because each one replaces a whole entry.
    let mut watch = client.watch(request).in_parts();
    let mut watch_failure = RepeatedWarning::default();
    loop {
        // This takes all updates that have arrived, and keeps only the last state of each
        // allocation. So the work of the enforcer does not grow with a flood of changes.
        let mut changes = BTreeMap::new();
        let mut next = Some(watch.next().await);
        while let Some(Ok(update)) = next {
            watch_failure.resolve("receiving changes of the worker again");
            shown.send_modify(|view| {
                view.revision = update.revision;
                let applied = update.events.into_iter().filter_map(|event| view.apply(event));
                changes.extend(applied.map(|change| (AllocationKey::from(&*change.0), change)));
            });
            next = watch.next().now_or_never();
        }

        if let Some(enforcer) = enforcer {
            enforcer.update(changes.into_values().collect()).await;
        }

        match next.and_then(Result::err) {
            // The view keeps its revision during the interruption. So the leader does not apply the
            // agent's reports to newer changes.
            Some(error @ ClientError::Unavailable { .. }) => {
                watch_failure.warn(&format!("cannot receive changes of the worker: {error}"));
            }
            Some(error) => return Err(error),
            None => {}
        }
    }
}

/// Applies an event to the record of the worker.
///
/// The record may have been fetched after this event happened; then the event is older than the
/// record.
fn apply_event(worker: &mut Option<v1::Worker>, event: v1::WatchEvent) {
    let kind = event.kind();
    let Some(changed) = event.worker else { return };
    if kind == Kind::WorkerRemoved {
        *worker = None;
    } else if changed.version >= worker.as_ref().map_or(0, |known| known.version) {
        *worker = Some(changed);
    }
}

#[cfg(test)]
mod tests {
    use portwarden_proto::v1::allocation::State;

    use super::*;

    #[test]
    fn older_event_does_not_replace_a_newer_record() {
        let mut known = Some(v1::Worker { name: "w".into(), version: 9, ..Default::default() });
        let mut changed = |kind, version| {
            let worker = Some(v1::Worker { name: "w".into(), version, ..Default::default() });
            let event = v1::WatchEvent { worker, ..v1::WatchEvent::of_kind(kind) };
            apply_event(&mut known, event);
            known.as_ref().map(|worker| worker.version)
        };
        assert_eq!(changed(Kind::Worker, 7), Some(9));
        assert_eq!(changed(Kind::Worker, 10), Some(10));
        assert_eq!(changed(Kind::WorkerRemoved, 0), None);
    }

    #[test]
    fn change_copies_no_other_allocation_and_stores_no_unused_label() {
        let event = |state: State, name: &str| {
            let labels = [PRIVATE_LABEL, "large"].map(|key| (key.into(), "true".into())).into();
            let mut held = v1::Allocation { name: name.into(), labels, ..Default::default() };
            held.set_state(state);
            v1::WatchEvent { allocation: Some(held), ..Default::default() }
        };
        let mut view = WorkerView::default();
        view.apply(event(State::Starting, "a"));
        let before = view.snapshot();
        view.apply(event(State::Starting, "b"));
        view.apply(event(State::Ended, "b"));
        assert_eq!(view, before);
        let held = &view.allocations["a"];
        assert!(Arc::ptr_eq(held, &before.allocations["a"]));
        assert!(held.is_private() && held.labels.len() == 1);
    }
}
