//! Checks the promises about restarts (decision 52) that a single command can break.

use std::sync::Arc;

use crate::*;

/// Half a minute, and the two short ticks before a time limit starts.
const VACANT_MAX_MS: u64 = 32_000;
const HALF_HOUR_MS: u64 = 1_800_000;

pub(super) fn check_step(before: &State, events: &[Event], after: &State) -> Result<(), String> {
    let now = after.clock().now;
    for vacancy in after.vacancies() {
        let old = find(before, vacancy);
        let until = old.map_or(Millis(now.0 + VACANT_MAX_MS), |old| due_until(before, old, now));
        let is_late = vacancy.ended.limit.is_some_and(|limit| limit.ends() <= now);
        if is_late || vacancy.until <= now || vacancy.until > until {
            return Err(format!("{vacancy} is awaited for too long"));
        }
        // A dropped rank's place is not paused by the tick in which its server's place expires.
        let has_lost_server =
            before.is_kept_for_rollback(vacancy) && !after.is_kept_for_rollback(vacancy);
        let earliest = old.map(|old| if has_lost_server { old.until } else { until });
        if earliest.is_some_and(|earliest| vacancy.until < earliest) {
            return Err(format!("{vacancy} has lost time"));
        }
        if old.is_none() && !events.iter().any(|event| may_begin(vacancy, event)) {
            return Err(format!("{vacancy} is awaited without a reason"));
        }
    }

    for vacancy in before.vacancies() {
        let is_gone = find(after, vacancy).is_none();
        if is_gone && !events.iter().any(|event| may_end(before, vacancy, event)) {
            return Err(format!("{vacancy} has lost its place by {events:?}"));
        }
        for event in events {
            if let Event::Allocated(held) = event {
                check_grant(before, vacancy, held, events)?;
            }
        }
    }

    check_fallbacks(before, events, after)?;
    for event in events {
        if let Event::Dequeued { request, why: Departure::SlotFilled } = event
            && !in_slots_of(after, request).any(|held| held.stop.is_none())
        {
            return Err(format!("{} has left the queue, but its slot is empty", request.name()));
        }
    }
    Ok(())
}

/// The fallbacks, each with the server that stores it.
pub(super) fn fallbacks(state: &State) -> impl Iterator<Item = (&Arc<Allocation>, &Fallback)> {
    let servers = state.allocations_after(None).chain(state.vacancies().map(|v| &v.ended));
    servers.filter_map(|server| Some((server, server.fallback()?)))
}

/// A fallback lasts for at most half an hour. Meanwhile its whole GPUs go only to its service, to
/// higher priorities, to preemptible jobs, and to those who had a place there before.
fn check_fallbacks(before: &State, events: &[Event], after: &State) -> Result<(), String> {
    let now = after.clock().now;
    for (server, fallback) in fallbacks(after) {
        if !(1..=HALF_HOUR_MS).contains(&fallback.until.since(now).0) {
            return Err(format!("the fallback of {} lasts too long", server.name()));
        }
    }

    for event in events {
        let Event::Allocated(held) = event else { continue };
        let had_place = filled_vacancy(before, held).is_some()
            || before.request(held.name()).is_some_and(|request| request.has_hard_reservation());
        for (server, Fallback { place, .. }) in fallbacks(before) {
            let is_taken =
                |gpu: &HeldGpu| gpu.exclusive && held.gpus.iter().any(|new| new.index == gpu.index);
            let is_of_service = |event: &Event| {
                event.allocation().is_some_and(|member| is_same_service(member, server))
            };
            let may_take = had_place
                || events.iter().any(is_of_service)
                || held.grant.preemptible
                || held.priority > server.priority
                || held.claim.adopt.is_some();
            if held.worker == place.worker && place.gpus.iter().any(is_taken) && !may_take {
                return Err(format!("{} takes the fallback of {}", held.name(), server.name()));
            }
        }
    }
    Ok(())
}

fn is_same_service(held: &Allocation, other: &Allocation) -> bool {
    let [name, other_name] = [held, other].map(|held| held.claim.labels.get(RECONCILED_LABEL));
    held.owner == other.owner && name.is_some() && name == other_name
}

/// Whether the head is a placeholder for another version of this server.
pub(super) fn may_replace(head: &Request, held: &Allocation) -> bool {
    let [wanted, running] = [&head.claims[0].labels, &held.claim.labels];
    head.is_placeholder()
        && head.requested_by == held.grant.by
        && (wanted != running || head.claims[0].extensions.replaces.is_some())
        && wanted
            .get(RECONCILED_LABEL)
            .is_some_and(|name| running.get(RECONCILED_LABEL) == Some(name))
}

/// Checks the waiting claims with slots, in a table that does not need a `Dispatch`.
pub(super) fn check_waiting(state: &State) -> Result<(), String> {
    for request in state.requests().filter(|request| request.slots().next().is_some()) {
        let name = request.name();
        let is_competitor = |other: &Arc<Request>| {
            other != request && other.slots().any(|slot| request.slots().any(|own| own == slot))
        };
        let fills = |held: &Arc<Allocation>| held.stop.is_none() && !held.observed.worker_lost;
        if state.requests().any(is_competitor) || in_slots_of(state, request).any(fills) {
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
        && request.guarantee().is_none()
        && is_restart_at(state, request, vacancy, state.clock().now)
}

/// Whether the request waits for the slot of the vacancy, and the slot has not used up its time.
fn is_restart_at(state: &State, request: &Request, vacancy: &Vacancy, now: Millis) -> bool {
    let quota = state.quota_for(&request.owner, request.requested_by.as_deref());
    let time =
        request.time.into_iter().chain(quota.max_time.filter(|_| request.wants_gpus())).min();
    request.owner == vacancy.ended.owner
        && request.slots().any(|slot| slot == vacancy.slot())
        && !is_used_up(&vacancy.ended, time, now)
}

/// Whether a restart of `old` with this time limit would have no time left.
fn is_used_up(old: &Allocation, time: Option<Millis>, now: Millis) -> bool {
    let (Some(limit), Some(time)) = (old.limit, time) else { return false };
    now.since(limit.starts) >= time.max(old.extensions.operator_time.unwrap_or_default())
}

fn request_of<'a>(state: &'a State, vacancy: &Vacancy) -> Option<&'a Arc<Request>> {
    let mut own = state.requests().filter(|request| request.owner == vacancy.ended.owner);
    own.find(|request| request.slots().any(|slot| slot == vacancy.slot()))
}

/// The expiry that a vacancy of `before` must have once the clock shows `now`.
fn due_until(before: &State, vacancy: &Vacancy, now: Millis) -> Millis {
    let (ended, step) = (&vacancy.ended, now.since(before.clock().now));
    let Some(worker) = before.worker(&ended.worker).filter(|_| step.0 > 0) else {
        return vacancy.until;
    };
    let request = request_of(before, vacancy);
    if request.is_some_and(|request| !is_restart_at(before, request, vacancy, now)) {
        return now;
    }

    let claims = request.into_iter().flat_map(|request| &request.claims);
    let mut own = claims.filter(|claim| claim.slot == ended.claim.slot);
    if !own.any(|claim| claim.placement.accepts(worker) && !claim.excludes_worker(worker))
        && !before.is_kept_for_rollback(vacancy)
    {
        return vacancy.until;
    }
    let ends = [vacancy.until.0 + step.0, ended.down_since(vacancy.since).0 + HALF_HOUR_MS];
    let end = ends.map(Millis).into_iter().chain(ended.limit.map(TimeLimit::ends)).min();
    end.unwrap_or_default().max(vacancy.until)
}

/// The vacancies that a waiting request may use beyond an exact restart.
pub(super) fn kept_for<'a>(
    state: &'a State,
    request: &'a Request,
) -> impl Iterator<Item = &'a Arc<Vacancy>> {
    let now = state.clock().now;
    state.vacancies().filter(move |vacancy| is_restart_at(state, request, vacancy, now))
}

/// Whether the allocation comes from a waiting restart that may use the vacancy: that of another
/// member of its gang, or after the first 30 s that of a later restart.
fn is_open_to(before: &State, vacancy: &Vacancy, held: &Allocation) -> bool {
    let Some(request) = before.request(held.name()) else { return false };
    let Some(other) = request_of(before, vacancy) else { return false };
    if other == request {
        return kept_for(before, request).any(|own| **own == *vacancy);
    }

    let position = |request: &Request| {
        let OrderKey { preemptible, priority_gap, .. } = request.order_key();
        (preemptible, priority_gap, !before.queue.is_head(request), request.order_key())
    };
    kept_for(before, request).next().is_some()
        && before.clock().now.since(vacancy.since).0 >= VACANT_MAX_MS
        && position(request) < position(other)
}

/// Whether an allocation of the head's owner and slot is about to end.
pub(super) fn awaits_outgoing(state: &State, head: &Request) -> bool {
    in_slots_of(state, head).any(|held| held.owner == head.owner && held.is_leaving())
}

fn in_slots_of<'a>(
    state: &'a State,
    request: &'a Request,
) -> impl Iterator<Item = &'a Arc<Allocation>> {
    let all = state.allocations_after(None);
    all.filter(|held| request.slots().any(|slot| held.claim.slot.as_ref() == Some(slot)))
}

/// The vacancy or the fallback of which a new allocation has got a part, and nothing else except
/// ports.
pub(super) fn filled_vacancy(before: &State, held: &Allocation) -> Option<Arc<Vacancy>> {
    let fallbacks = before.vacancies().filter_map(|vacancy| {
        Some(Arc::new(Vacancy::of_fallback(&vacancy.ended, vacancy.ended.fallback()?)))
    });
    before.vacancies().cloned().chain(fallbacks).find(|vacancy| {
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

fn find<'a>(state: &'a State, vacancy: &Vacancy) -> Option<&'a Arc<Vacancy>> {
    let identity = |vacancy: &Vacancy| (vacancy.key(), vacancy.ended.token, vacancy.since);
    state.vacancies().find(|other| identity(other) == identity(vacancy))
}

fn is_in_slot(vacancy: &Vacancy, held: &Allocation) -> bool {
    held.owner == vacancy.ended.owner && held.claim.slot == vacancy.ended.claim.slot
}

fn outranks(held: &Allocation, vacancy: &Vacancy) -> bool {
    held.claim.adopt.is_some() || !held.grant.preemptible && held.priority > vacancy.ended.priority
}

/// Whether the vacancy is that of a rank which the next version of the allocation's server lacks.
fn is_left_to_server(before: &State, vacancy: &Vacancy, held: &Allocation) -> bool {
    is_same_service(held, &vacancy.ended)
        && held.claim.slot.as_ref().map(slot_of_server) == Some(slot_of_server(vacancy.slot()))
        && before.is_kept_for_rollback(vacancy)
}

fn may_begin(vacancy: &Vacancy, event: &Event) -> bool {
    let Event::Released { allocation: ended, why } = event else { return false };
    let cause = ended.stop.as_ref().map(|stop| stop.cause);
    // The caller may have joined or left a team.
    Allocation { owner: vacancy.ended.owner.clone(), ..Allocation::clone(ended) } == *vacancy.ended
        && !ended.grant.preemptible
        && !ended.grant.backfilled
        && !matches!(why, ReleaseReason::Forced { .. })
        && matches!(cause, None | Some(StopCause::Requested | StopCause::Released))
}

fn may_end(before: &State, vacancy: &Vacancy, event: &Event) -> bool {
    let ended = &vacancy.ended;
    match event {
        Event::Tick(now) => due_until(before, vacancy, *now) <= *now,
        Event::Allocated(held) => {
            let may_take = outranks(held, vacancy)
                || is_open_to(before, vacancy, held)
                || is_left_to_server(before, vacancy, held);
            is_in_slot(vacancy, held) || held.worker == ended.worker && may_take
        }
        Event::Released { allocation, .. } => allocation.claim.slot == ended.claim.slot,
        Event::Worker(worker) => worker.name == ended.worker,
        Event::VacancyEnded(given_up) => **given_up == *vacancy,
        Event::WorkerRemoved(name) => *name == ended.worker,
        _ => false,
    }
}

/// No grant holds a GPU for longer than one server could have: it either continues the age and the
/// time limit of the vacancy, or has a right to the GPU as a new arrival.
fn check_grant(
    before: &State,
    vacancy: &Vacancy,
    held: &Allocation,
    events: &[Event],
) -> Result<(), String> {
    let (name, old) = (held.name(), &vacancy.ended);
    let is_taken =
        |gpu: &HeldGpu| gpu.exclusive && held.gpus.iter().any(|new| new.index == gpu.index);
    let takes_gpu = held.worker == old.worker && old.gpus.iter().any(is_taken);
    let keeps_start = match (old.limit, held.limit) {
        (Some(limit), Some(new)) => {
            let extension = old.extensions.operator_time.unwrap_or_default();
            new.starts <= limit.starts || new.ends().0 <= limit.starts.0 + extension.0
        }
        _ => true,
    };

    if is_in_slot(vacancy, held) && held.extensions.restart.is_some() {
        if held.grant.clock != old.grant.clock || !keeps_start {
            return Err(format!("{name} has gained time by {vacancy}"));
        }
        return Ok(());
    }

    let is_new_arrival = is_in_slot(vacancy, held);
    let time = held.limit.map(|limit| limit.time);
    if is_new_arrival && !is_used_up(old, time, before.clock().now) {
        return Err(format!("{name} does not continue {vacancy}"));
    }

    let is_of_gang =
        |event: &Event| matches!(event, Event::Allocated(member) if is_in_slot(vacancy, member));
    let is_lent =
        old.claim.rank().is_some() && before.clock().now.since(vacancy.since).0 >= VACANT_MAX_MS;
    let may_take = outranks(held, vacancy)
        || is_lent && held.grant.preemptible
        || is_left_to_server(before, vacancy, held)
        || events.iter().any(is_of_gang)
            && (before.queue_len() == 0 || !is_new_arrival && keeps_start)
        || is_open_to(before, vacancy, held) && (held.owner != old.owner || keeps_start);
    if takes_gpu && !may_take {
        return Err(format!("{name} takes a GPU from {vacancy}"));
    }
    Ok(())
}
