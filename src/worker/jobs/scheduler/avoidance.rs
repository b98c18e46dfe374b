//! The places that the jobs of a submission avoid (decision 40).
//!
//! A place is a machine, or some of its GPUs. The same rules apply whatever its [`Fault`] is:
//!
//! - The requests exclude the place.
//! - A grant there is given back.
//! - A probe tries the place at growing intervals, and its success ends the avoidance.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;

use crate::store::failures::FailingPlace;

/// The delay of the next probe is the age of the outage, within these bounds. Frequent failed
/// logins can lock a user out.
const PROBE_DELAY_MIN_MS: u64 = 15_000;
const PROBE_DELAY_MAX_MS: u64 = 600_000;
/// The number of values that the cluster accepts in one term of a selector.
const WORKERS_PER_TERM: usize = 32;

/// A worker on which a start or a probe has failed. The times are Unix times.
#[derive(Debug, Clone)]
pub(crate) struct Outage {
    pub why: String,
    pub probe_at_ms: u64,
    since_ms: u64,
}

/// The outages by worker.
pub(crate) type Outages = BTreeMap<String, Outage>;

/// Begins the outage of a worker, or delays its next probe.
pub(crate) fn record_outage(outages: &mut Outages, worker: &str, why: &str, now_ms: u64) {
    let since_ms = outages.get(worker).map_or(now_ms, |outage| outage.since_ms);
    let delay_ms = now_ms.saturating_sub(since_ms).clamp(PROBE_DELAY_MIN_MS, PROBE_DELAY_MAX_MS);
    let outage = Outage { why: why.into(), probe_at_ms: now_ms + delay_ms, since_ms };
    outages.insert(worker.into(), outage);
}

#[derive(Clone, Copy)]
pub(crate) enum Fault<'a> {
    /// No job can start on the machine, for this reason. The probe is an order that starts nothing.
    CannotStart(&'a str),
    /// The jobs start, and fail at once. The probe is one of them.
    JobsFail(&'a FailingPlace),
}

pub(crate) struct Avoided<'a> {
    pub worker: &'a str,
    pub fault: Fault<'a>,
    probe_at_ms: u64,
}

/// The part of a claim that says where it can be granted.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Places {
    pub placement: Option<Placement>,
    pub exclude: Vec<v1::Exclusion>,
}

pub(crate) struct Avoidance<'a>(Vec<Avoided<'a>>);

impl Avoided<'_> {
    pub fn contains(&self, held: &v1::Allocation) -> bool {
        match self.fault {
            Fault::CannotStart(_) => held.worker == self.worker,
            Fault::JobsFail(place) => place.contains(&held.worker, &held.gpus),
        }
    }
}

impl<'a> Avoidance<'a> {
    /// Combines the evidence. The outage of a machine covers its failing places.
    pub fn new(outages: Option<&'a Outages>, failing: &'a [FailingPlace]) -> Self {
        let unusable = outages.into_iter().flatten().map(|(worker, outage)| Avoided {
            worker,
            fault: Fault::CannotStart(&outage.why),
            probe_at_ms: outage.probe_at_ms,
        });
        let failing = failing.iter().map(|place| Avoided {
            worker: &place.worker,
            fault: Fault::JobsFail(place),
            probe_at_ms: place.probe_at_ms,
        });

        let is_covered = |worker: &str| outages.is_some_and(|all| all.contains_key(worker));
        Avoidance(unusable.chain(failing.filter(|place| !is_covered(place.worker))).collect())
    }

    /// Removes the avoided places from a placement. Returns `None` if no job can start on the
    /// worker that it names.
    ///
    /// The cluster reports exclusions to its operator, and limits their number. A broken `ssh` of
    /// one user concerns no operator, so such a worker is left out of the selector instead.
    pub fn restrict(&self, placement: Option<&Placement>) -> Option<Places> {
        let mut unusable = Vec::new();
        let mut failing = BTreeMap::<&str, Vec<u32>>::new();
        for avoided in &self.0 {
            match avoided.fault {
                Fault::CannotStart(_) => unusable.push(avoided.worker),
                Fault::JobsFail(place) => {
                    failing.entry(avoided.worker).or_default().extend(&place.gpus);
                }
            }
        }

        let exclude = failing.into_iter().map(|(worker, gpus)| v1::Exclusion {
            worker: worker.into(),
            gpus: gpus.into_iter().sorted().collect(),
        });
        let placement = Some(excluding(placement, unusable)?);
        Some(Places { placement, exclude: exclude.collect() })
    }

    /// Whether a job may start in a grant: it is on no avoided place, or the job is a due probe.
    pub fn allows(&self, held: &v1::Allocation, now_ms: u64) -> bool {
        let mut probed = self.due(now_ms).filter(|place| matches!(place.fault, Fault::JobsFail(_)));
        !self.0.iter().any(|place| place.contains(held)) || probed.any(|place| place.contains(held))
    }

    /// The places whose probe is due.
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = &Avoided<'a>> {
        self.0.iter().filter(move |place| place.probe_at_ms <= now_ms)
    }

    /// Names the machines on which no job can start, each with its reason.
    pub fn obstacles(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|place| match place.fault {
            Fault::CannotStart(why) => Some(format!("cannot start on {}: {why}", place.worker)),
            Fault::JobsFail(_) => None,
        })
    }
}

/// Returns a placement without these workers, or `None` if it names one of them.
pub(crate) fn excluding<'a>(
    placement: Option<&Placement>,
    workers: impl IntoIterator<Item = &'a str>,
) -> Option<Placement> {
    let mut workers = workers.into_iter();
    let selection = match placement {
        Some(Placement::Worker(name)) if workers.any(|worker| worker == name) => return None,
        Some(Placement::Worker(_)) => return placement.cloned(),
        Some(Placement::Select(selection)) => selection.clone(),
        None => v1::Selection::default(),
    };

    let chunks = workers.chunks(WORKERS_PER_TERM);
    let terms = chunks.into_iter().map(|mut names| format!("@worker notin ({})", names.join(",")));
    let selector = terms.chain([selection.selector]).filter(|term| !term.is_empty()).join(",");
    Some(Placement::Select(v1::Selection { selector, ..selection }))
}
