//! The index of free capacity, through which a claim with a selector finds its worker (decision
//! 25).
//!
//! A claim that names its worker does not need this index, and one worker may change many times
//! before a selector is used. So a change only marks its worker as *stale*.
//!
//! Replicas have different stale workers. For example, one that has just loaded a snapshot has
//! none. A rule that read outdated entries would make the replicas diverge. So the stored entries
//! are private to this file, and [`FreeIndex::current`] is the only way to read them.
//!
//! # Example
//!
//! ```text
//! step                   stored  stale  caught up  a reader sees
//! w has 4 idle GPUs      w: 4
//! a claim takes 1 of w   w: 4    w
//! a rule reads           w: 4    w      w: 3       w: 3
//! a claim takes 1 of w   w: 3    w                        the copy has replaced the stored sets
//! refresh                w: 2
//! a rule reads           w: 2                      w: 2   no copy is needed
//! ```

use std::sync::{Arc, OnceLock};

use imbl::{OrdMap, OrdSet};
use portwarden_planted::{self as planted, Bug};

use super::free_capacity::{Entries, Free, FreeAmount, Resource};
use super::worker::{Worker, same_spec};
use crate::values::names::{LabelKey, LabelValue, WorkerName};

/// The highest number of scopes of all stale workers. A change of a further worker is stored
/// immediately. To catch up takes one to three microseconds for each scope, and the next command
/// waits for it.
pub(crate) const STALE_SCOPES_MAX: usize = 8192;

/// The index is refreshed after this many immediate updates for each stale worker. Then no worker
/// is stale, so those which change often can be deferred again. At worst this adds a quarter to the
/// cost of the immediate updates.
const MOVED_AT_ONCE_PER_STALE: usize = 4;

/// The workers that one set covers: all, or those with a specific label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexScope {
    All,
    Label(LabelKey, LabelValue),
}

/// The `Ready` workers ordered by free capacity, for each scope and resource.
pub(crate) type FreeSets = OrdMap<(IndexScope, Resource), OrdSet<(FreeAmount, WorkerName)>>;

type Workers = OrdMap<WorkerName, Arc<Worker>>;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FreeIndex {
    /// These sets are correct except for the workers in `stale`.
    stored: FreeSets,
    /// The workers whose entries in `stored` are outdated, with the values of these entries.
    stale: OrdMap<WorkerName, Free>,
    /// The number of scopes of all stale workers, which is the number of entries to update for each
    /// resource.
    stale_scopes: usize,
    /// The number of immediate updates since the last refresh.
    immediate_moves: usize,
    /// A correct copy of `stored`, if a reader has needed one since the last change.
    caught_up: OnceLock<FreeSets>,
}

impl FreeIndex {
    /// The sets for the current capacity of the workers. The first call after a change takes
    /// O(stale workers).
    pub(super) fn current(&self, workers: &Workers) -> &FreeSets {
        if self.stale.is_empty() || planted::is(Bug::OutdatedFreeIndex) {
            return &self.stored;
        }

        self.caught_up.get_or_init(|| {
            let mut sets = self.stored.clone();
            catch_up(&mut sets, self.stale.clone(), workers);
            sets
        })
    }

    /// Updates the stale workers in place, which spares the next reader its copy.
    pub(super) fn refresh(&mut self, workers: &Workers) {
        self.store_caught_up();
        if !self.stale.is_empty() {
            catch_up(&mut self.stored, std::mem::take(&mut self.stale), workers);
        }
        self.stale_scopes = 0;
        self.immediate_moves = 0;
    }

    /// Whether so many workers had to be updated immediately that a refresh pays off.
    ///
    /// A worker stays stale until the next refresh, even if it never changes again, as when a
    /// cluster fills up. Such workers can use up [`STALE_SCOPES_MAX`], and then every change of
    /// another worker pays for an immediate update.
    pub(super) fn is_refresh_due(&self) -> bool {
        self.immediate_moves > MOVED_AT_ONCE_PER_STALE * self.stale.len()
    }

    /// Records that the free capacity of a worker has changed from `before` to `after`.
    ///
    /// Usually the worker becomes stale. It stops being stale once its capacity is again the stored
    /// one, as after a grant and its release.
    pub(super) fn record_change(&mut self, worker: &Worker, before: Free, after: Free) {
        self.store_caught_up();
        if let Some(indexed) = self.stale.get(&worker.name) {
            if *indexed == after {
                self.stale.remove(&worker.name);
                self.stale_scopes -= scope_count(worker);
            }
            return;
        }

        let scopes = self.stale_scopes + scope_count(worker);
        if scopes > STALE_SCOPES_MAX {
            self.immediate_moves += 1;
            return move_worker(&mut self.stored, Some((worker, before)), Some((worker, after)));
        }
        self.stale.insert(worker.name.clone(), before);
        self.stale_scopes = scopes;
    }

    /// Replaces the entries of the worker `old` with those of `new`. Afterwards the worker is not
    /// stale.
    pub(super) fn replace(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
        self.store_caught_up();
        let mut indexed_free = |worker: &Worker| match self.stale.remove(&worker.name) {
            Some(free) => {
                self.stale_scopes -= scope_count(worker);
                free
            }
            None => Free::on(worker),
        };
        let old = old.map(|worker| (worker, indexed_free(worker)));
        move_worker(&mut self.stored, old, new.map(|worker| (worker, Free::on(worker))));
    }

    /// Takes over the copy of a reader, so that its work is not repeated. Every change begins with
    /// this step, because it would make that copy outdated.
    fn store_caught_up(&mut self) {
        if let Some(stored) = self.caught_up.take() {
            *self = FreeIndex { stored, ..FreeIndex::default() };
        }
    }
}

#[cfg(test)]
impl FreeIndex {
    pub(crate) fn stale_scopes(&self) -> usize {
        self.stale_scopes
    }

    pub(crate) fn immediate_moves(&self) -> usize {
        self.immediate_moves
    }
}

/// Moves the stale workers to their current capacity.
fn catch_up(sets: &mut FreeSets, stale: OrdMap<WorkerName, Free>, workers: &Workers) {
    for (name, indexed) in stale {
        let worker = &**workers.get(&name).expect("a removed worker is not stale");
        move_worker(sets, Some((worker, indexed)), Some((worker, Free::on(worker))));
    }
}

/// Moves a worker within the sets. `old` must have the values that they have now.
fn move_worker(sets: &mut FreeSets, old: Option<(&Worker, Free)>, new: Option<(&Worker, Free)>) {
    let is_same_spec = same_spec(old.as_ref().map(|s| s.0), new.as_ref().map(|s| s.0));
    let has_same_gpus = matches!((&old, &new), (Some((_, old)), Some((_, new)))
        if is_same_spec && old.has_same_gpus(new));
    let entries = |side: &Option<(&Worker, Free)>| match side {
        None => Entries::new(),
        Some((_, free)) if has_same_gpus => free.entries_without_gpus(),
        Some((worker, free)) => free.entries(&worker.spec),
    };
    let (before, after) = (entries(&old), entries(&new));
    let stays = |entry: &&_| is_same_spec && before.contains(entry) && after.contains(entry);

    if let Some((worker, _)) = old {
        for (resource, amount) in before.iter().filter(|entry| !stays(entry)) {
            for scope in scopes(worker) {
                remove_entry(sets, (scope, resource.clone()), &(*amount, worker.name.clone()));
            }
        }
    }

    if let Some((worker, _)) = new {
        for (resource, amount) in after.iter().filter(|entry| !stays(entry)) {
            for scope in scopes(worker) {
                let set = sets.entry((scope, resource.clone())).or_default();
                set.insert((*amount, worker.name.clone()));
            }
        }
    }
}

fn remove_entry(
    sets: &mut FreeSets,
    key: (IndexScope, Resource),
    entry: &(FreeAmount, WorkerName),
) {
    let emptied = sets.get_mut(&key).is_some_and(|set| {
        set.remove(entry);
        set.is_empty()
    });
    if emptied {
        sets.remove(&key);
    }
}

/// The scopes that a worker belongs to.
pub(crate) fn scopes(worker: &Worker) -> impl Iterator<Item = IndexScope> + '_ {
    let labels = worker.spec.labels.iter();
    std::iter::once(IndexScope::All)
        .chain(labels.map(|(k, v)| IndexScope::Label(k.clone(), v.clone())))
}

fn scope_count(worker: &Worker) -> usize {
    1 + worker.spec.labels.len()
}
