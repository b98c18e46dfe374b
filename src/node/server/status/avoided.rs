//! Remembers the GPUs and workers that arrays of jobs avoid, so that `status` can point an operator
//! to them (decision 40).
//!
//! The scheduler of an array excludes a place from its claims if its jobs fail there and run well
//! elsewhere. Any user can cause that, so it is only a note. The list is in the memory of each
//! node, and a restart can lose it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use portwarden_raft::ApplyObserver;
use portwarden_table::{
    Allocation, Applied, Claim, Command, Event, Holder, InstanceName, Millis, Origin, State,
    WorkerName,
};

/// Most places that a node remembers. A further one evicts the oldest.
const AVOIDED_PLACES_MAX: usize = 32;
/// A note outlasts its array, which may end in the night.
const NOTE_TTL: Millis = Millis(24 * 3_600_000);

/// A worker, and the index of a GPU unless the whole worker is meant.
type Place = (WorkerName, Option<u32>);

/// For each place, the last array that has excluded it, and the time.
#[derive(Default)]
pub(crate) struct AvoidedPlaces(Mutex<BTreeMap<Place, (InstanceName, Millis)>>);

impl AvoidedPlaces {
    /// Describes the places that an operator has neither quarantined nor removed.
    pub fn notes(&self, state: &State, now: Millis) -> Vec<String> {
        let note = |((name, gpu), (array, at)): (&Place, &(InstanceName, Millis))| {
            if now.since(*at) >= NOTE_TTL {
                return None;
            }
            let worker = state.worker(name)?;
            let (place, filter, remedy) = match gpu {
                Some(index) if worker.gpu_quarantine(*index).is_some() => return None,
                Some(index) => (
                    format!("GPU {index} of worker {name}"),
                    format!(" --gpu {index}"),
                    "quarantine",
                ),
                None => (format!("worker {name}"), String::new(), "cordon"),
            };
            Some(format!(
                "jobs of {array} have failed at once on {place}, but not elsewhere; see \
                 `portwarden history --worker {name}{filter}`, and if it is faulty, run \
                 `portwarden worker {remedy} {name}{filter}`"
            ))
        };
        self.0.lock().iter().filter_map(note).collect()
    }

    /// Replaces the places of an array with those that one of its waiting claims excludes.
    fn record(&self, claim: &Claim, at: Millis) {
        let Holder::Job(job) = &claim.holder else { return };
        let Some(array) = &job.array else { return };
        let mut places = self.0.lock();
        places.retain(|_, (other, _)| other != array);
        for (worker, gpus) in &claim.exclusions {
            let whole = gpus.is_empty().then_some(None);
            for gpu in gpus.iter().copied().map(Some).chain(whole).take(AVOIDED_PLACES_MAX) {
                places.insert((worker.clone(), gpu), (array.clone(), at));
            }
            while places.len() > AVOIDED_PLACES_MAX
                && let Some((oldest, _)) = places.iter().min_by_key(|(_, (_, at))| *at)
            {
                let oldest = oldest.clone();
                places.remove(&oldest);
            }
        }
    }

    /// Forgets the places on which a program has succeeded.
    fn clear(&self, held: &Allocation) {
        let is_used = |index| held.gpus.iter().any(|gpu| gpu.index == index);
        self.0.lock().retain(|(worker, gpu), _| *worker != held.worker || !gpu.is_none_or(is_used));
    }
}

impl ApplyObserver for AvoidedPlaces {
    fn applied(&self, origin: &Origin, command: &Command, _: &Applied, events: &[Event]) {
        let has_succeeded =
            command.release_facts().is_some_and(|facts| facts.exit_code() == Some(0));
        for event in events {
            match event {
                Event::Queued(request) => self.record(&request.claims[0], origin.at),
                // A probe has no exclusions, and is granted without a wait.
                Event::Allocated(held) if !held.claim.exclusions.is_empty() => {
                    self.record(&held.claim, origin.at);
                }
                Event::Released { allocation, .. } if has_succeeded => self.clear(allocation),
                _ => {}
            }
        }
    }
}
