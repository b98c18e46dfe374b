//! Counts the situations that the logs reach in the table of the baseline.

use std::collections::BTreeMap;
use std::fmt;

use baseline_table::{
    Allocation, Applied, Command, Departure, Event, Refusal, Request, Standing, State, Status,
    StopCause,
};
use strum::VariantArray;

use crate::lab::{DAY_MS, HOUR_MS};

/// The logs must reach each situation this often, so that it occurs in different surroundings.
const COUNT_MIN: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
enum Situation {
    Reservation,
    ReservationOnSeveralWorkers,
    ReservationBehindOldHolder,
    RefusalForReservation,
    Backfill,
    Preemption,
    IdleHolderStopped,
    PassedOver,
    GangGrantedFromQueue,
    GrantAfterWaitOfDays,
    ReleaseAfterRunOfDays,
    TimeLimitOver,
    WaitForQuota,
    RefusalForQuota,
    SlotAlreadyFilled,
    SlotReleasedWithQueue,
    SlotGrantedWithQueue,
    SlotRefusedForReservation,
    SlotReplacedOnLostWorker,
    AdoptionWithQueue,
    EntryOverloaded,
    SnapshotWithReservation,
    SnapshotWithPendingScan,
}

#[derive(Default)]
pub struct Coverage {
    counts: BTreeMap<Situation, u64>,
}

impl Coverage {
    /// Counts the result of a command, or of a dispatch after it.
    pub fn count_result(
        &mut self,
        before: &State,
        command: &Command,
        applied: &Applied,
        events: &[Event],
    ) {
        if let Err(refusal) = &applied.outcome {
            self.count_refusal(command, refusal);
        }
        for event in events {
            self.count_event(before, event);
        }
    }

    pub fn count_snapshot(&mut self, state: &State) {
        let has_reservation = state.requests().any(|request| request.reservation().is_some());
        self.count_if(has_reservation, Situation::SnapshotWithReservation);
        self.count_if(state.needs_dispatch(), Situation::SnapshotWithPendingScan);
    }

    pub fn assert_complete(&self) {
        let is_rare = |situation: &&Situation| self.total(**situation) < COUNT_MIN;
        let rare: Vec<_> = Situation::VARIANTS.iter().filter(is_rare).collect();
        assert!(rare.is_empty(), "the logs reach {rare:?} less than {COUNT_MIN} times: see lab.rs");
    }

    fn count_refusal(&mut self, command: &Command, refusal: &Refusal) {
        let has_slot =
            matches!(command, Command::Allocate { claims, .. } if claims[0].slot.is_some());
        match refusal {
            Refusal::Reserved { .. } if has_slot => {
                self.count(Situation::SlotRefusedForReservation)
            }
            Refusal::Reserved { .. } => self.count(Situation::RefusalForReservation),
            Refusal::OverQuota(_) => self.count(Situation::RefusalForQuota),
            Refusal::SlotFilled { .. } => self.count(Situation::SlotAlreadyFilled),
            Refusal::Overloaded => self.count(Situation::EntryOverloaded),
            _ => {}
        }
    }

    fn count_event(&mut self, before: &State, event: &Event) {
        let now = before.clock().now;
        match event {
            Event::Allocated(held) => self.count_grant(before, held),
            Event::Queued(request) | Event::RequestChanged(request) => {
                self.count_wait(before, request)
            }
            Event::Dequeued { request, why: Departure::Granted } => {
                let wait = now.since(request.arrived_clock);
                self.count_if(wait.0 > 2 * DAY_MS, Situation::GrantAfterWaitOfDays);
                self.count_if(request.claims.len() > 1, Situation::GangGrantedFromQueue);
            }
            Event::Released { allocation, .. } => {
                let age = now.since(allocation.grant.clock);
                self.count_if(age.0 > 2 * DAY_MS, Situation::ReleaseAfterRunOfDays);
                let has_slot = allocation.claim.slot.is_some();
                self.count_if(has_slot && before.queue_len() > 0, Situation::SlotReleasedWithQueue);
            }
            Event::Stopping(held) => match held.stop.as_ref().map(|stop| stop.cause) {
                Some(StopCause::Preempted) => self.count(Situation::Preemption),
                Some(StopCause::Idle) => self.count(Situation::IdleHolderStopped),
                Some(StopCause::Expired) => self.count(Situation::TimeLimitOver),
                _ => {}
            },
            _ => {}
        }
    }

    fn count_grant(&mut self, before: &State, held: &Allocation) {
        let has_queue = before.queue_len() > 0;
        self.count_if(held.grant.backfilled, Situation::Backfill);
        self.count_if(held.claim.adopt.is_some() && has_queue, Situation::AdoptionWithQueue);

        let Some(slot) = &held.claim.slot else { return };
        let is_occupied =
            before.allocations_after(None).any(|other| other.occupied_slot() == Some(slot));
        self.count_if(is_occupied, Situation::SlotReplacedOnLostWorker);
        self.count_if(has_queue, Situation::SlotGrantedWithQueue);
    }

    fn count_wait(&mut self, before: &State, request: &Request) {
        self.count_if(request.standing == Standing::PassedOver, Situation::PassedOver);
        self.count_if(matches!(request.status, Status::OverQuota(_)), Situation::WaitForQuota);

        let Some(reservation) = request.reservation() else { return };
        self.count(Situation::Reservation);
        self.count_if(reservation.workers().len() > 1, Situation::ReservationOnSeveralWorkers);

        // Only the run times of earlier jobs justify a wait for an old holder without an end.
        let place = &reservation.places[0];
        let is_behind_old_holder = before.allocations_after(None).any(|held| {
            held.worker == place.worker
                && held.gpus.iter().any(|gpu| place.gpus.contains(gpu))
                && before.clock().now.since(held.grant.clock).0 > 2 * HOUR_MS
                && held.limit.is_none()
                && !held.is_leaving()
        });
        self.count_if(
            is_behind_old_holder && !reservation.has_victims,
            Situation::ReservationBehindOldHolder,
        );
    }

    fn count(&mut self, situation: Situation) {
        *self.counts.entry(situation).or_default() += 1;
    }

    fn count_if(&mut self, is_reached: bool, situation: Situation) {
        if is_reached {
            self.count(situation);
        }
    }

    fn total(&self, situation: Situation) -> u64 {
        self.counts.get(&situation).copied().unwrap_or(0)
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for situation in Situation::VARIANTS {
            writeln!(f, "{:>7} {situation:?}", self.total(*situation))?;
        }
        Ok(())
    }
}
