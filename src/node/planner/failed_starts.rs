//! The failed starts of a service, and the places that its claims avoid because of them.
//!
//! A *place* is a worker, together with the GPUs that a server has there. A failed start does not
//! show whether the version, the worker or one GPU is faulty. So the planner tries the levels of
//! [`Avoid`] in order, until the claim fits. The first level avoids each worker with a recent
//! failure, and the last one avoids nothing.
//!
//! # Example
//!
//! A start has failed on GPU 0 of w1, and two starts on GPUs 0 and 1 of w2. A server of the same
//! version is proven on w1. The levels then avoid these places:
//!
//! ```text
//! Avoid::Workers           w1, w2
//! Avoid::UnprovenWorkers   GPU 0 of w1, w2
//! Avoid::BrokenWorkers     GPU 0 of w1, w2
//! Avoid::Gpus              GPU 0 of w1, GPUs 0 and 1 of w2
//! Avoid::RepeatedFailures  GPUs 0 and 1 of w2
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Allocation, Claim, Revision, State, WorkerName, WorkerPhase, limits};

use crate::evidence::Failure;
use crate::service::has_same_version;

/// The time for which a failed start makes claims avoid its place, and slows its slot down.
pub(crate) const FAILURE_TTL: Duration = Duration::from_secs(600);
/// A slow start is avoided for this many times its duration, if that is longer. Its failure would
/// otherwise expire during the next start, and a server could alternate between two bad places.
const FAILURE_TTL_IN_STARTS: u32 = 5;
/// Maximum number of places whose failures are remembered. A further one evicts the oldest.
const PLACES_MAX: usize = 64;

/// The last failure of each version and place, the oldest first. A failure is kept while the
/// service wants its version.
#[derive(Debug, Default)]
pub(crate) struct FailedStarts(Vec<FailedStart>);

#[derive(Debug, Clone)]
pub(crate) struct FailedStart {
    pub claim: Arc<Claim>,
    pub worker: WorkerName,
    /// The revision of its grant.
    pub granted: Revision,
    /// Empty if the server had no GPUs, or has never run.
    gpus: BTreeSet<u32>,
    pub failure: Failure,
    /// The number of failures at this place.
    count: u32,
    avoided_until: Duration,
}

/// The places with recent failures that a claim avoids. The levels go from the strictest to the
/// weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Avoid {
    Workers,
    /// The workers on which the version has no proven server.
    UnprovenWorkers,
    /// The unproven workers on which starts have failed on different GPUs.
    BrokenWorkers,
    Gpus,
    /// The failed GPUs of workers with at least two failed starts. A single failure may have been
    /// transient, so that worker is a better choice than one where each start fails.
    RepeatedFailures,
    Nothing,
}

impl Avoid {
    /// The levels from the strictest one to this one.
    pub fn and_stricter(self) -> impl Iterator<Item = Avoid> {
        use Avoid::*;
        let all = [Workers, UnprovenWorkers, BrokenWorkers, Gpus, RepeatedFailures, Nothing];
        all.into_iter().filter(move |level| *level <= self)
    }
}

impl FailedStarts {
    /// `took` is the time from the grant to the failure.
    pub fn record(&mut self, held: &Allocation, failure: Failure, took: Duration, now: Duration) {
        let has_run = !matches!(failure, Failure::Uncollected | Failure::NotLaunched);
        let gpus: BTreeSet<_> = held.gpus.iter().filter(|_| has_run).map(|gpu| gpu.index).collect();
        let is_same = |failed: &mut FailedStart| {
            failed.has_version_and_worker_of(held) && failed.gpus == gpus
        };
        let earlier: u32 = self.0.extract_if(.., is_same).map(|failed| failed.count).sum();

        let (claim, worker, count) = (held.claim.clone(), held.worker.clone(), earlier + 1);
        let avoided_until = now + FAILURE_TTL.max(took * FAILURE_TTL_IN_STARTS);
        let granted = held.grant.gang;
        self.0.push(FailedStart { claim, worker, granted, gpus, failure, count, avoided_until });
        if self.0.len() > PLACES_MAX {
            self.0.remove(0);
        }
    }

    /// Forgets the failures at the place of a proven server.
    pub fn record_success(&mut self, held: &Allocation) {
        self.0.retain(|failed| !failed.is_at_place_of(held));
    }

    pub fn retain_versions(&mut self, is_wanted: impl Fn(&Claim) -> bool) {
        self.0.retain(|failed| is_wanted(&failed.claim));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_version_of(&self, claim: &Claim) -> bool {
        self.of_version(claim).next().is_some()
    }

    /// The failures of the claim's version, the newest first.
    fn of_version<'a>(&'a self, claim: &'a Claim) -> impl Iterator<Item = &'a FailedStart> {
        self.0.iter().rev().filter(|failed| has_same_version(&failed.claim, claim))
    }

    /// The failures of the claim's version whose places are still avoided.
    pub fn recent<'a>(&'a self, claim: &'a Claim, now: Duration) -> RecentFailures<'a> {
        RecentFailures(self.of_version(claim).filter(|f| now < f.avoided_until).collect())
    }

    /// The last failure that may be the fault of the claim's version, however old it is. An
    /// operator may have taken its worker or its GPU out of service. The failure then counts as a
    /// fault of that hardware, and is skipped.
    pub fn last_unexplained<'a>(
        &'a self,
        claim: &'a Claim,
        state: &State,
    ) -> Option<&'a FailedStart> {
        let is_in_service = |failed: &&FailedStart| {
            state.worker(&failed.worker).is_some_and(|worker| {
                // A worker keeps the phase of its operator in `phase_before` while it is lost.
                worker.phase_before == WorkerPhase::Ready
                    && failed.gpus.iter().all(|gpu| worker.gpu_quarantine(*gpu).is_none())
            })
        };
        self.of_version(claim).find(is_in_service)
    }
}

impl FailedStart {
    /// A server that becomes unhealthy may be overloaded, so its failure is no evidence against its
    /// place.
    fn blames_place(&self) -> bool {
        !matches!(self.failure, Failure::Unhealthy(_))
    }

    fn has_version_and_worker_of(&self, held: &Allocation) -> bool {
        self.worker == held.worker && has_same_version(&self.claim, &held.claim)
    }

    fn is_at_place_of(&self, held: &Allocation) -> bool {
        let has_gpu = held.gpus.iter().any(|gpu| self.gpus.contains(&gpu.index));
        self.has_version_and_worker_of(held) && (self.gpus.is_empty() || has_gpu)
    }
}

/// The recent failures of one version, the newest first.
pub(crate) struct RecentFailures<'a>(Vec<&'a FailedStart>);

impl<'a> RecentFailures<'a> {
    pub fn last(&self) -> Option<&'a FailedStart> {
        self.0.first().copied()
    }

    /// The worker on which starts fail, if there is only one.
    pub fn only_worker(&self) -> Option<&'a WorkerName> {
        let last = self.last().filter(|last| last.blames_place())?;
        self.0.iter().all(|failed| failed.worker == last.worker).then_some(&last.worker)
    }

    /// Whether this start will probably fail too: at least two starts have failed on its worker,
    /// and either one has failed in the same place, or the whole worker counts as broken.
    pub fn is_crash_looping(&self, held: &Allocation, proven_on: &BTreeSet<WorkerName>) -> bool {
        self.has_failed_repeatedly(&held.worker)
            && (self.on(&held.worker).iter().any(|failed| failed.is_at_place_of(held))
                || self.blames(&held.worker, Avoid::BrokenWorkers, proven_on))
    }

    fn has_failed_repeatedly(&self, worker: &WorkerName) -> bool {
        let of_place = self.on(worker).into_iter().filter(|failed| failed.blames_place());
        of_place.map(|failed| failed.count).sum::<u32>() >= 2
    }

    /// Keeps a claim off the places of this level, as far as its limit of exclusions allows.
    pub fn exclude(&self, claim: &mut Claim, level: Avoid, proven_on: &BTreeSet<WorkerName>) {
        let is_avoided = |worker: &&WorkerName| match level {
            Avoid::Workers | Avoid::UnprovenWorkers | Avoid::BrokenWorkers | Avoid::Gpus => true,
            Avoid::RepeatedFailures => self.has_failed_repeatedly(worker),
            Avoid::Nothing => false,
        };
        for worker in self.0.iter().map(|failed| &failed.worker).unique().filter(is_avoided) {
            let own = claim.exclusions.get(worker).cloned();
            let is_full = own.is_none() && claim.exclusions.len() == limits::EXCLUSIONS_MAX;
            // An empty set excludes the whole worker.
            if is_full || own.as_ref().is_some_and(BTreeSet::is_empty) {
                continue;
            }

            let mut gpus = BTreeSet::new();
            if !self.blames(worker, level, proven_on) {
                gpus.extend(self.on(worker).iter().flat_map(|failed| &failed.gpus));
                gpus.extend(own.unwrap_or_default());
            }
            claim.exclusions.insert(worker.clone(), gpus);
        }
    }

    /// Whether this level avoids the whole worker.
    fn blames(&self, worker: &WorkerName, level: Avoid, proven_on: &BTreeSet<WorkerName>) -> bool {
        let (here, is_unproven) = (self.on(worker), !proven_on.contains(worker));
        here.iter().any(|failed| failed.gpus.is_empty())
            || match level {
                Avoid::Workers => true,
                Avoid::UnprovenWorkers => is_unproven,
                Avoid::BrokenWorkers => is_unproven && here.len() > 1,
                Avoid::Gpus | Avoid::RepeatedFailures | Avoid::Nothing => false,
            }
    }

    fn on(&self, worker: &WorkerName) -> Vec<&'a FailedStart> {
        self.0.iter().copied().filter(|failed| failed.worker == *worker).collect()
    }
}
