//! The queue between `apply` and the writer. It always has all ended allocations of one range of
//! revisions.
//!
//! An overflow drops the oldest revisions. If it happens during the replay of the log after a
//! restart, the store usually has those already.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;

use portwarden_history::Span;
use portwarden_table::{Command, Event, Origin, Revision, State, Worker, WorkerName, WorkerPhase};

use super::record::Ended;

/// Maximum memory of the allocations in the queue.
const PENDING_MAX_BYTES: usize = 64 << 20;
/// An estimate of the memory for the parts of an ended allocation that have a fixed size.
const ENDED_BYTES: usize = 640;

pub(super) struct Pending {
    /// `last` is the last applied revision. The span is empty if `first` is higher.
    span: Span,
    ended: VecDeque<Ended>,
    bytes: usize,
    /// The workers that have GPUs or are lost, as of the last revision. A record has the capacity
    /// of its shared GPUs, and shows the removal of a lost worker.
    workers: BTreeMap<WorkerName, Arc<Worker>>,
}

impl Default for Pending {
    fn default() -> Self {
        let span = Span { first: 1, last: 0, from_ms: 0, until_ms: 0 };
        Pending { span, ended: VecDeque::new(), bytes: 0, workers: BTreeMap::new() }
    }
}

fn weight(ended: &Ended) -> usize {
    ENDED_BYTES + ended.allocation.data_bytes()
}

impl Pending {
    pub fn len(&self) -> usize {
        self.ended.len()
    }

    pub fn last_revision(&self) -> Revision {
        Revision(self.span.last)
    }

    /// Adds the next revision. Returns false if the queue has dropped older ones.
    pub fn push(
        &mut self,
        origin: &Origin,
        command: &Command,
        revision: Revision,
        events: &[Event],
    ) -> bool {
        let at = origin.at;
        if self.span.first > self.span.last {
            self.span.from_ms = at.0;
        }
        self.span.last = revision.0;
        self.span.until_ms = at.0;

        for event in events {
            match event {
                Event::Worker(worker) => self.track(worker),
                Event::WorkerRemoved(name) => {
                    self.workers.remove(name);
                }
                _ => {}
            }

            let Event::Released { allocation, why } = event else { continue };
            let exit_code = command.release_facts().and_then(|facts| facts.exit_code());
            let by = origin.caller.as_ref().map(|caller| caller.name.clone());
            let worker = self.workers.get(&allocation.worker).cloned();
            let lost_worker_removed = matches!(command, Command::RemoveWorker { .. })
                && worker.as_ref().is_some_and(|worker| worker.phase == WorkerPhase::Lost);

            let ended = Ended {
                allocation: allocation.clone(),
                worker,
                why: why.clone(),
                revision,
                at,
                by,
                exit_code,
                lost_worker_removed,
            };
            self.bytes += weight(&ended);
            self.ended.push_back(ended);
        }

        let fits = self.bytes <= PENDING_MAX_BYTES;
        self.drop_excess();
        fits
    }

    /// Drops the oldest revisions, each as a whole, until the queue is within its limit.
    fn drop_excess(&mut self) {
        while let Some(oldest) = self.ended.front()
            && (self.bytes > PENDING_MAX_BYTES || oldest.revision.0 < self.span.first)
        {
            self.span.first = oldest.revision.0 + 1;
            self.span.from_ms = oldest.at.0;
            self.bytes -= weight(oldest);
            self.ended.pop_front();
        }
    }

    fn track(&mut self, worker: &Arc<Worker>) {
        if worker.gpus.is_empty() && worker.phase != WorkerPhase::Lost {
            self.workers.remove(&worker.name);
        } else {
            self.workers.insert(worker.name.clone(), worker.clone());
        }
    }

    /// Continues with a table from a snapshot.
    pub fn restart_at(&mut self, state: &State) {
        self.skip_to(state.revision);
        self.workers.clear();
        for worker in state.workers_after(None) {
            self.track(worker);
        }
    }

    /// Empties the queue, which then continues after this revision.
    fn skip_to(&mut self, revision: Revision) {
        self.span.first = revision.0 + 1;
        self.span.last = revision.0;
        self.ended = VecDeque::new();
        self.bytes = 0;
    }

    /// Removes and returns everything. `None`: there is no new revision.
    pub fn take(&mut self) -> Option<(Span, VecDeque<Ended>)> {
        let taken = (self.span, mem::take(&mut self.ended));
        self.skip_to(Revision(self.span.last));
        (taken.0.first <= taken.0.last).then_some(taken)
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{Millis, ReleaseReason, apply};

    use super::*;

    fn released() -> Event {
        let mut state = State::default();
        apply(
            &mut state,
            &make::ORIGIN,
            &make::register("w", make::spec(&[("service", 40_000, 40_009)], &[])),
        );
        let allocate = Command::allocate([make::claim("a", "w").count(1)], Millis(1000));
        let outcome = apply(&mut state, &make::ORIGIN, &allocate).0.outcome.unwrap();
        Event::Released {
            allocation: outcome.allocations()[0].clone(),
            why: ReleaseReason::ByHolder,
        }
    }

    /// Revision `r` is at time `r`.
    fn push(pending: &mut Pending, revision: u64, events: &[Event]) -> bool {
        let origin = Origin { at: Millis(revision), ..Origin::default() };
        pending.push(&origin, &Command::Dispatch, Revision(revision), events)
    }

    #[test]
    fn record_of_a_share_has_the_capacity_of_its_gpu_even_if_the_worker_is_removed() {
        let commands = [
            make::register("w", make::spec(&[], &[80])),
            make::allocate(&[make::claim("a", "w").gpu_gib(1, 10)]),
            make::evict("w", "sold"),
        ];
        for has_snapshot in [false, true] {
            let (mut pending, mut state) = (Pending::default(), State::default());
            for command in &commands {
                if has_snapshot {
                    pending = Pending::default();
                    pending.restart_at(&state);
                }
                let (applied, events) = apply(&mut state, &make::ORIGIN, command);
                push(&mut pending, applied.revision.0, &events);
            }
            let stored = pending.ended.pop_back().unwrap().into_stored();
            let record = crate::history::decode_record(&stored.data).unwrap();
            assert_eq!(record.gpu_capacity_bytes, [(0, 80 << 30)].into());
        }
    }

    #[test]
    fn only_the_forced_removal_of_a_lost_worker_is_recorded_as_one() {
        let (lose, remove) = (|| make::lose("w"), || make::evict("w", "it is off"));
        for (commands, is_restored, expected) in [
            (vec![lose(), remove()], false, true),
            (vec![remove()], false, false),
            (vec![lose(), make::find("w"), remove()], false, false),
            (vec![lose(), make::force_now("a", "its machine was removed"), remove()], false, false),
            (vec![lose(), remove()], true, false),
        ] {
            let mut state = State::default();
            let mut spec = make::spec(&[("service", 10, 19)], &[]);
            spec.identity = Some(make::booted("b"));
            apply(&mut state, &make::ORIGIN, &make::register("w", spec));
            apply(&mut state, &make::ORIGIN, &make::allocate(&[make::claim("a", "w").count(1)]));
            if is_restored {
                state = state.restored(Millis(0));
            }

            let mut pending = Pending::default();
            pending.restart_at(&state);
            for command in &commands {
                let (applied, events) = apply(&mut state, &make::ORIGIN, command);
                pending.push(&make::ORIGIN, command, applied.revision, &events);
            }

            let stored = pending.ended.pop_back().unwrap().into_stored();
            let end = crate::history::decode_record(&stored.data).unwrap().end.unwrap();
            assert_eq!(end.lost_worker_removed, expected, "{commands:?}");
        }
    }

    #[test]
    fn overflow_drops_whole_revisions_oldest_first() {
        let (mut pending, event) = (Pending::default(), released());
        assert!(push(&mut pending, 1, &[event.clone(), event.clone()]));
        let room = PENDING_MAX_BYTES / weight(&pending.ended[0]) - 2;
        assert!(push(&mut pending, 2, &vec![event.clone(); room]));
        assert!(!push(&mut pending, 3, &[event]));
        let (span, ended) = pending.take().unwrap();
        assert_eq!(
            (span, ended.len()),
            (Span { first: 2, last: 3, from_ms: 1, until_ms: 3 }, room + 1)
        );
        assert!(pending.take().is_none());
    }
}
