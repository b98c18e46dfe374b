//! Counts the situations that the logs reach in the table of the baseline.

use std::collections::BTreeMap;
use std::fmt;

use baseline_table::{
    Allocation, Applied, Command, Departure, Event, Millis, QueueRecord, Refusal, Request,
    Standing, State, Status, StopCause,
};
use strum::VariantArray;

use crate::random_log::{DAY_MS, HOUR_MS};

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
    SlotAlreadyAwaited,
    SlotGrantedFromQueue,
    SlotFilledWhileAwaited,
    WaitForPredecessor,
    SuccessorGuaranteed,
    SuccessorGranted,
    SuccessorRefused,
    PlaceholderReserved,
    MoveGranted,
    ExemptFromQuota,
    VacancyLeft,
    VacancyExpired,
    VacancyDisplaced,
    VacancyGivenUp,
    VacancyProlonged,
    RefusalForVacancy,
    Restart,
    RestartFromQueue,
    RestartWithTimeLimit,
    OperatorTimeSet,
    HorizonGrown,
    ConfirmedAsStarting,
    AdoptedAsStarting,
    ReadyAfterStarting,
    AdoptionWithQueue,
    AgentRestarted,
    RefusalForOverlap,
    AccessTokenChanged,
    CertificatesChanged,
    SizingChanged,
    EntryOverloaded,
    SnapshotWithReservation,
    SnapshotWithPendingScan,
    SnapshotWithVacancy,
    SnapshotWithHorizon,
    AllocationOfEarlierLevel,
    RequestOfEarlierLevel,
    HorizonOfEarlierLevel,
    GrantBesideRival,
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

    /// Counts the changes of a command that have no event.
    pub fn count_change(&mut self, before: &State, after: &State) {
        for vacancy in after.vacancies() {
            match before.vacancies().find(|old| old.ended == vacancy.ended) {
                Some(old) => self.count_if(old.until < vacancy.until, Situation::VacancyProlonged),
                None => self.count(Situation::VacancyLeft),
            }
        }

        for vacancy in before.vacancies() {
            let has_slot = |held: &Allocation| held.claim.slot.as_ref() == Some(vacancy.slot());
            let continues = after.vacancies().any(|new| new.ended == vacancy.ended)
                || after.allocations_after(None).any(|held| has_slot(held));
            let is_due = vacancy.until <= after.clock().now;
            self.count_if(!continues && is_due, Situation::VacancyExpired);
            self.count_if(!continues && !is_due, Situation::VacancyDisplaced);
        }

        let operator_times = |state: &State| {
            let all = state.allocations_after(None);
            all.filter(|held| held.extensions.operator_time.is_some()).count()
        };
        self.count_if(operator_times(after) > operator_times(before), Situation::OperatorTimeSet);

        let exempt = |state: &State| {
            state.allocations_after(None).filter(|held| held.extensions.is_exempt.is_some()).count()
        };
        self.count_if(exempt(after) > exempt(before), Situation::ExemptFromQuota);

        let longest = |state| horizons(state).fold(Millis(HOUR_MS), Millis::max);
        self.count_if(longest(after) > longest(before), Situation::HorizonGrown);
    }

    /// Counts the values in a table that was just raised from an earlier level.
    pub fn count_raise(&mut self, state: &State) {
        self.add(Situation::AllocationOfEarlierLevel, state.allocation_count());
        self.add(Situation::RequestOfEarlierLevel, state.queue_len());
        self.add(Situation::HorizonOfEarlierLevel, horizons(state).count());
    }

    pub fn count_snapshot(&mut self, state: &State) {
        let has_reservation = state.requests().any(|request| request.reservation().is_some());
        self.count_if(has_reservation, Situation::SnapshotWithReservation);
        self.count_if(state.needs_dispatch(), Situation::SnapshotWithPendingScan);
        self.count_if(state.vacancies().next().is_some(), Situation::SnapshotWithVacancy);
        self.count_if(horizons(state).next().is_some(), Situation::SnapshotWithHorizon);
    }

    pub fn assert_complete(&self) {
        let is_rare = |situation: &&Situation| self.total(**situation) < COUNT_MIN;
        let rare: Vec<_> = Situation::VARIANTS.iter().filter(is_rare).collect();
        assert!(
            rare.is_empty(),
            "the logs reach {rare:?} less than {COUNT_MIN} times: see random_log.rs"
        );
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
            Refusal::SlotAwaited { .. } => self.count(Situation::SlotAlreadyAwaited),
            Refusal::ReservedForRestart { .. } => self.count(Situation::RefusalForVacancy),
            Refusal::NoPlaceForSuccessor { .. } => self.count(Situation::SuccessorRefused),
            Refusal::AddressTaken { .. } => self.count(Situation::RefusalForOverlap),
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
                self.count_if(request.claims[0].slot.is_some(), Situation::SlotGrantedFromQueue);
                self.count_if(request.guarantee().is_some(), Situation::SuccessorGranted);
                let is_move = request.extensions.is_move == Some(true);
                self.count_if(is_move, Situation::MoveGranted);
            }
            Event::Dequeued { why: Departure::SlotFilled, .. } => {
                self.count(Situation::SlotFilledWhileAwaited)
            }
            Event::Changed(held) => {
                let was_starting =
                    before.allocation(held.name()).is_some_and(|old| old.is_starting());
                self.count_if(held.is_starting() && !was_starting, Situation::ConfirmedAsStarting);
                self.count_if(
                    was_starting && held.marks().unhealthy.is_none(),
                    Situation::ReadyAfterStarting,
                );
            }
            Event::Worker(worker) => {
                let old = before.worker(&worker.name);
                let is_new_agent = old.is_some_and(|old| old.spec.identity != worker.spec.identity);
                self.count_if(is_new_agent, Situation::AgentRestarted);
            }
            Event::AccessToken { .. } => self.count(Situation::AccessTokenChanged),
            Event::CertificatesRecorded(_) | Event::CertificatesRevoked(_) => {
                self.count(Situation::CertificatesChanged)
            }
            Event::VacancyEnded(_) => self.count(Situation::VacancyGivenUp),
            Event::Sizing(_) => self.count(Situation::SizingChanged),
            Event::Released { allocation, .. } => {
                let age = now.since(allocation.grant.clock);
                self.count_if(age.0 > 2 * DAY_MS, Situation::ReleaseAfterRunOfDays);
                let has_slot = allocation.claim.slot.is_some();
                self.count_if(has_slot && before.queue_len() > 0, Situation::SlotReleasedWithQueue);
            }
            Event::Stopping(held) => match held.marks().stop.map(|stop| stop.cause) {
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
        self.count_if(held.is_starting(), Situation::AdoptedAsStarting);

        let has_rival =
            before.worker(&held.worker).is_some_and(|on| before.overlaps_of(on).next().is_some());
        self.count_if(has_rival && !held.ports.is_empty(), Situation::GrantBesideRival);

        if held.extensions.restart.is_some() {
            self.count(Situation::Restart);
            self.count_if(before.request(held.name()).is_some(), Situation::RestartFromQueue);
            self.count_if(held.limit.is_some(), Situation::RestartWithTimeLimit);
        }

        let Some(slot) = &held.claim.slot else { return };
        let is_occupied =
            before.allocations_after(None).any(|other| other.occupied_slot() == Some(slot));
        self.count_if(is_occupied, Situation::SlotReplacedOnLostWorker);
        self.count_if(has_queue, Situation::SlotGrantedWithQueue);
    }

    fn count_wait(&mut self, before: &State, request: &Request) {
        self.count_if(request.standing == Standing::PassedOver, Situation::PassedOver);
        self.count_if(matches!(request.status, Status::OverQuota(_)), Situation::WaitForQuota);
        self.count_if(request.status == Status::AwaitsPredecessor, Situation::WaitForPredecessor);
        self.count_if(request.guarantee().is_some(), Situation::SuccessorGuaranteed);

        let Some(reservation) = request.reservation() else { return };
        self.count(Situation::Reservation);
        self.count_if(request.is_placeholder(), Situation::PlaceholderReserved);
        self.count_if(reservation.workers().len() > 1, Situation::ReservationOnSeveralWorkers);

        // Only a grown horizon justifies a wait for an old holder without an end.
        let place = &reservation.places[0];
        let is_behind_old_holder = before.allocations_after(None).any(|held| {
            held.worker == place.worker
                && held.gpus.iter().any(|gpu| place.gpus.contains(gpu))
                && before.clock().now.since(held.grant.clock).0 > 2 * HOUR_MS
                && held.limit.is_none()
                && !held.is_leaving()
        });
        self.count_if(
            is_behind_old_holder && !reservation.is_hard,
            Situation::ReservationBehindOldHolder,
        );
    }

    fn count(&mut self, situation: Situation) {
        self.add(situation, 1);
    }

    fn add(&mut self, situation: Situation, count: usize) {
        *self.counts.entry(situation).or_default() += count as u64;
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

/// The typical ages of all stored horizons.
pub fn horizons(state: &State) -> impl Iterator<Item = Millis> {
    state.queue_records().filter_map(|record| match record {
        QueueRecord::Horizon(_, horizon) => Some(horizon.typical_age),
        _ => None,
    })
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for situation in Situation::VARIANTS {
            writeln!(f, "{:>7} {situation:?}", self.total(*situation))?;
        }
        Ok(())
    }
}
