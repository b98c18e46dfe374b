//! Describes the recent failed starts, so that `status` leads an operator from the alert
//! `PortwardenStartsFail` to the service and the worker.
//!
//! Any user can cause them, so they are only notes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_table::{Claim, Millis, SERVICE_LABEL};

use crate::replica::failures::Failure;

/// The alert counts over the same time.
const WINDOW_MINUTES: u64 = 30;
/// Maximum number of notes. Those with the most failures come first.
const NOTES_MAX: usize = 8;

/// Returns a note for each service and worker. `callers` has the failures of each caller, oldest
/// first.
pub(super) fn notes(callers: &[Vec<Arc<Failure>>], now: Millis) -> Vec<String> {
    let is_recent = |failure: &Failure| now.since(failure.at) < Millis(WINDOW_MINUTES * 60_000);

    let mut groups = Vec::new();
    for failures in callers {
        let mut by_place = BTreeMap::<_, Vec<&Failure>>::new();
        for failure in failures {
            if failure.is_failed_start() && is_recent(failure) {
                let place = (service_of(&failure.claim), &failure.worker);
                by_place.entry(place).or_default().push(failure);
            }
        }
        groups.extend(by_place.into_values());
    }

    groups.sort_by_key(|group| Reverse(group.len()));
    groups.iter().take(NOTES_MAX).filter_map(|group| describe(group)).collect()
}

fn service_of(claim: &Claim) -> &str {
    match claim.labels.get(SERVICE_LABEL) {
        Some(app) => app.as_str(),
        None => claim.slot.as_ref().unwrap_or(&claim.name).as_str(),
    }
}

fn describe(group: &[&Failure]) -> Option<String> {
    let Failure { claim, worker, cause, .. } = group.last()?;
    let (service, name) = (service_of(claim), &claim.name);
    let starts = match group.len() {
        1 => format!("1 start of {service} has"),
        count => format!("{count} starts of {service} have"),
    };
    Some(format!(
        "{starts} failed on worker {worker} in the last {WINDOW_MINUTES} minutes; the last one, \
         {name}, {cause}; see its output on that worker"
    ))
}

#[cfg(test)]
mod tests {
    use portwarden_table::make;

    use super::*;
    use crate::replica::failures::{FailureCause, Stage};

    fn failure(name: &str, worker: &str, minute: u64, stage: Stage) -> Arc<Failure> {
        let labels = make::labels(&[("app", "llm")]);
        Arc::new(Failure {
            claim: Arc::new(Claim { labels, ..make::claim(name, worker) }),
            worker: make::worker(worker),
            at: Millis(minute * 60_000),
            stage,
            cause: FailureCause::Exited(1),
        })
    }

    #[test]
    fn recent_failed_starts_are_counted_by_service_and_worker() {
        let failures = vec![
            failure("old", "gpu2", 0, Stage::Starting),
            failure("a", "gpu1", 1, Stage::Starting),
            failure("b", "gpu2", 2, Stage::Uncollected),
            failure("c", "gpu2", 3, Stage::Starting),
            failure("crashed", "gpu2", 4, Stage::Ready),
        ];
        assert_eq!(
            notes(&[failures], Millis(30 * 60_000)),
            [
                "2 starts of llm have failed on worker gpu2 in the last 30 minutes; the last one, \
                 c, exited with 1; see its output on that worker",
                "1 start of llm has failed on worker gpu1 in the last 30 minutes; the last one, a, \
                 exited with 1; see its output on that worker",
            ]
        );

        let callers = vec![vec![failure("a", "gpu1", 0, Stage::Starting)]; NOTES_MAX + 1];
        assert_eq!(notes(&callers, Millis(0)).len(), NOTES_MAX);
    }
}
