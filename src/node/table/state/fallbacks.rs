//! Finds the fallbacks (see `rules/fallbacks.rs`) by their workers, names and expiries.

use imbl::OrdSet;

use crate::values::fallback::Fallback;
use crate::values::names::{InstanceName, Millis, WorkerName};
use crate::values::vacancy::OwnedSlot;

/// The record that stores a fallback: the current server of the slot, or the vacancy of that
/// server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Carrier {
    Server(InstanceName),
    Vacancy(OwnedSlot),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FallbackIndex {
    by_worker: OrdSet<(WorkerName, Carrier)>,
    by_name: OrdSet<(InstanceName, Carrier)>,
    by_expiry: OrdSet<(Millis, Carrier)>,
}

impl FallbackIndex {
    pub fn on<'a>(&'a self, worker: &WorkerName) -> impl Iterator<Item = &'a Carrier> + use<'a> {
        let any = !self.by_worker.is_empty();
        any.then(|| carriers_with(&self.by_worker, worker.clone())).into_iter().flatten()
    }

    pub fn is_empty(&self) -> bool {
        self.by_worker.is_empty()
    }

    pub fn set(&mut self, fallback: &Fallback, carrier: &Carrier, is_present: bool) {
        set(&mut self.by_worker, (fallback.place.worker.clone(), carrier.clone()), is_present);
        set(&mut self.by_name, (fallback.name().clone(), carrier.clone()), is_present);
        set(&mut self.by_expiry, (fallback.until, carrier.clone()), is_present);
    }

    pub fn named<'a>(&'a self, name: &InstanceName) -> impl Iterator<Item = &'a Carrier> + use<'a> {
        carriers_with(&self.by_name, name.clone())
    }

    pub fn expired(&self, now: Millis) -> impl Iterator<Item = &Carrier> {
        let due = self.by_expiry.iter().take_while(move |(until, _)| *until <= now);
        due.map(|(_, carrier)| carrier)
    }
}

fn set<T: Ord + Clone>(entries: &mut OrdSet<T>, entry: T, is_present: bool) {
    if is_present {
        entries.insert(entry);
    } else {
        entries.remove(&entry);
    }
}

fn carriers_with<K: Ord + Clone>(
    entries: &OrdSet<(K, Carrier)>,
    key: K,
) -> impl Iterator<Item = &Carrier> {
    let first = (key.clone(), Carrier::Server(InstanceName::lowest()));
    entries.range(first..).take_while(move |(of, _)| *of == key).map(|(_, carrier)| carrier)
}
