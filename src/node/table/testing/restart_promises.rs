//! Checks the promises about restarts (decision 52) that a single command can break.

use std::sync::Arc;

use crate::*;

/// Half a minute, and the two short ticks before a time limit starts.
const VACANT_MAX_MS: u64 = 32_000;

pub(super) fn check_step(before: &State, events: &[Event], after: &State) -> Result<(), String> {
    let now = after.clock().now;
    for vacancy in after.vacancies() {
        let is_late = vacancy.ended.limit.is_some_and(|limit| limit.ends() <= now);
        if is_late || now.since(vacancy.since).0 >= VACANT_MAX_MS {
            return Err(format!("{vacancy} is awaited for too long"));
        }
        if !has(before, vacancy) && !events.iter().any(|event| may_begin(vacancy, event)) {
            return Err(format!("{vacancy} is awaited without a reason"));
        }
    }

    for vacancy in before.vacancies() {
        if !has(after, vacancy) && !events.iter().any(|event| may_end(vacancy, event)) {
            return Err(format!("{vacancy} has lost its place"));
        }
        for event in events {
            if let Event::Allocated(held) = event {
                check_grant(vacancy, held)?;
            }
        }
    }

    for event in events {
        if let Event::Dequeued { request, why: Departure::SlotFilled } = event
            && !in_slots_of(after, request).any(|held| held.stop.is_none())
        {
            return Err(format!("{} has left the queue, but its slot is empty", request.name()));
        }
    }
    Ok(())
}

/// Checks the waiting claims with slots, in a table that does not need a `Dispatch`.
pub(super) fn check_waiting(state: &State) -> Result<(), String> {
    for request in state.requests().filter(|request| request.slots().next().is_some()) {
        let name = request.name();
        let is_rival = |other: &Arc<Request>| {
            other != request && other.slots().any(|slot| request.slots().any(|own| own == slot))
        };
        let fills = |held: &Arc<Allocation>| held.stop.is_none() && !held.observed.worker_lost;
        if state.requests().any(is_rival) || in_slots_of(state, request).any(fills) {
            return Err(format!("{name} waits for a slot that is taken"));
        }
        if state.vacancies().any(|vacancy| is_due(state, vacancy, request)) {
            return Err(format!("{name} waits beside its own vacancy"));
        }
    }
    Ok(())
}

/// Whether the request asks for the same as the vacancy's last allocation, and nothing can be in
/// its way. A vacancy has no ports.
fn is_due(state: &State, vacancy: &Vacancy, request: &Request) -> bool {
    let ([claim], ended) = (&request.claims[..], &vacancy.ended) else { return false };
    let renamed =
        Claim { name: claim.name.clone(), uid: claim.uid.clone(), ..Claim::clone(&ended.claim) };
    let is_outranked = state.requests().any(|head| {
        head.priority > ended.priority && head.reserved_workers().any(|on| *on == ended.worker)
    });
    **claim == renamed
        && claim.ports.is_empty()
        && state.worker(&ended.worker).is_some_and(|worker| claim.placement.accepts(worker))
        && request.owner == ended.owner
        && !request.preemptible
        && !is_outranked
}

/// Whether an allocation of the head's owner and slot is about to end.
pub(super) fn awaits_predecessor(state: &State, head: &Request) -> bool {
    in_slots_of(state, head).any(|held| held.owner == head.owner && held.is_leaving())
}

fn in_slots_of<'a>(
    state: &'a State,
    request: &'a Request,
) -> impl Iterator<Item = &'a Arc<Allocation>> {
    let all = state.allocations_after(None);
    all.filter(|held| request.slots().any(|slot| held.claim.slot.as_ref() == Some(slot)))
}

/// The vacancy of which a new allocation has got a part, and nothing else except ports.
pub(super) fn filled_vacancy<'a>(before: &'a State, held: &Allocation) -> Option<&'a Arc<Vacancy>> {
    before.vacancies().find(|vacancy| {
        let old = &vacancy.ended;
        let was_held = |new: &HeldGpu| {
            let same = old.gpus.iter().find(|gpu| gpu.index == new.index);
            same.is_some_and(|gpu| {
                new.memory_bytes <= gpu.memory_bytes && new.exclusive <= gpu.exclusive
            })
        };
        is_in_slot(vacancy, held)
            && held.worker == old.worker
            && held.gpus.iter().all(was_held)
            && held.claim.cpus <= old.claim.cpus
            && held.claim.memory_bytes <= old.claim.memory_bytes
    })
}

fn has(state: &State, vacancy: &Arc<Vacancy>) -> bool {
    state.vacancies().any(|other| other == vacancy)
}

fn is_in_slot(vacancy: &Vacancy, held: &Allocation) -> bool {
    held.owner == vacancy.ended.owner && held.claim.slot == vacancy.ended.claim.slot
}

fn outranks(held: &Allocation, vacancy: &Vacancy) -> bool {
    held.claim.adopt.is_some() || !held.grant.preemptible && held.priority > vacancy.ended.priority
}

fn may_begin(vacancy: &Vacancy, event: &Event) -> bool {
    let Event::Released { allocation: ended, why } = event else { return false };
    let cause = ended.stop.as_ref().map(|stop| stop.cause);
    *ended == vacancy.ended
        && !ended.grant.preemptible
        && !ended.grant.backfilled
        && !matches!(why, ReleaseReason::Forced { .. })
        && matches!(cause, None | Some(StopCause::Requested | StopCause::Released))
}

fn may_end(vacancy: &Vacancy, event: &Event) -> bool {
    let ended = &vacancy.ended;
    match event {
        Event::Tick(now) => {
            now.since(vacancy.since).0 >= VACANT_MAX_MS
                || ended.limit.is_some_and(|limit| limit.ends() <= *now)
        }
        Event::Allocated(held) => {
            is_in_slot(vacancy, held) || held.worker == ended.worker && outranks(held, vacancy)
        }
        Event::Released { allocation, .. } => is_in_slot(vacancy, allocation),
        Event::Worker(worker) => worker.name == ended.worker,
        Event::VacancyEnded(given_up) => **given_up == *vacancy,
        Event::WorkerRemoved(name) => *name == ended.worker,
        _ => false,
    }
}

/// A restart continues the age and the time limit. Any other claim needs a higher priority to get a
/// whole GPU of the vacancy, even in a gang with the restart.
fn check_grant(vacancy: &Vacancy, held: &Allocation) -> Result<(), String> {
    let (name, old) = (held.name(), &vacancy.ended);
    if is_in_slot(vacancy, held) {
        let keeps_limit = old.limit.is_none_or(|old| {
            held.limit.is_some_and(|new| new.starts == old.starts || new.ends() <= old.ends())
        });
        if held.grant.clock != old.grant.clock || !keeps_limit {
            return Err(format!("{name} has gained time by {vacancy}"));
        }
        return Ok(());
    }

    let is_taken =
        |gpu: &HeldGpu| gpu.exclusive && held.gpus.iter().any(|new| new.index == gpu.index);
    if held.worker == old.worker && old.gpus.iter().any(is_taken) && !outranks(held, vacancy) {
        return Err(format!("{name} takes a GPU from {vacancy}"));
    }
    Ok(())
}
