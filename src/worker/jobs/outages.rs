//! The workers that jobs avoid after a failed start, until a probe succeeds there.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;
use tokio::time::Instant;

use crate::spec::Spec;

/// The delay of the next probe is the age of the outage, within these bounds. Frequent failed
/// logins can lock a user out.
const PROBE_DELAY_MIN: Duration = Duration::from_secs(15);
const PROBE_DELAY_MAX: Duration = Duration::from_secs(600);
/// The number of values that the cluster accepts in one term of a selector.
const WORKERS_PER_TERM: usize = 32;

/// The outages by worker, for each working directory, program and placement. A loop of `submit`
/// commands therefore shares its probes, and a directory that one machine lacks does not affect
/// other jobs.
#[derive(Default)]
pub(crate) struct Outages(BTreeMap<(PathBuf, String, String), BTreeMap<String, Outage>>);

pub(crate) struct Outage {
    pub why: String,
    pub probe_at: Instant,
    since: Instant,
}

impl Outages {
    pub fn of(&mut self, spec: &Spec) -> &mut BTreeMap<String, Outage> {
        let placement = format!("{:?}", spec.claim().placement);
        self.0.entry((spec.directory.clone(), spec.claim().program.clone(), placement)).or_default()
    }

    pub fn record(&mut self, spec: &Spec, worker: &str, why: &str) {
        let outages = self.of(spec);
        let now = Instant::now();
        let since = outages.get(worker).map_or(now, |outage| outage.since);
        let probe_at = now + (now - since).clamp(PROBE_DELAY_MIN, PROBE_DELAY_MAX);
        let why = format!("cannot start on {worker}: {why}");
        outages.insert(worker.into(), Outage { why, probe_at, since });
    }
}

/// Returns the placement of a claim without these workers, or `None` if the claim names one of
/// them.
pub fn excluding<'a>(
    claim: &v1::Claim,
    mut workers: impl Iterator<Item = &'a String>,
) -> Option<Placement> {
    let selection = match &claim.placement {
        Some(Placement::Worker(name)) => {
            return claim.placement.clone().filter(|_| !workers.any(|worker| worker == name));
        }
        Some(Placement::Select(selection)) => selection.clone(),
        None => v1::Selection::default(),
    };
    let chunks = workers.chunks(WORKERS_PER_TERM);
    let terms = chunks.into_iter().map(|mut names| format!("@worker notin ({})", names.join(",")));
    let selector = terms.chain([selection.selector]).filter(|term| !term.is_empty()).join(",");
    Some(Placement::Select(v1::Selection { selector, ..selection }))
}
