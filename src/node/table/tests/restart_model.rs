//! Follows the servers in the slots of [`queue_model`], and checks the limits of a restart that
//! depend on their whole history (decision 52). The [`promises`] check the others.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

const MINUTE_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Servers {
    /// The allocations that the cluster or another person has asked to end, or anybody for good.
    stopped_by_others: BTreeSet<InstanceName>,
    starts: BTreeMap<InstanceName, Start>,
}

/// The times of one allocation on the cluster clock.
#[derive(Clone, Copy)]
struct Start {
    granted: Millis,
    /// Since then, all earlier starts of the slot have failed.
    failing_since: Millis,
    /// The time limit that an operator has set for the slot.
    extension: Option<Millis>,
}

impl Servers {
    /// Notes a successful `Update` of a time limit. In these tests, only operators send it.
    pub(super) fn note_update(&mut self, command: &Command) {
        if let Command::Update { name, time: Some(time), .. } = command
            && let Some(start) = self.starts.get_mut(name)
        {
            start.extension = Some(*time);
        }
    }

    /// Notes a command that asks allocations to end. `state` is the table before it.
    pub(super) fn note_stop(&mut self, state: &State, origin: &Origin, command: &Command) {
        if let Command::StopForGood { name, .. } | Command::ReleaseForGood { name, .. } = command {
            self.stopped_by_others.insert(name.clone());
        }
        if let Command::Stop { name, kind, .. } = command
            && let Some(held) = state.allocation(name)
        {
            let caller = origin.caller.as_deref();
            let is_own = caller.is_some_and(|caller| held.is_owned_by(caller))
                || state.owner_of(caller) == held.owner;
            if *kind == StopKind::Evict || !is_own {
                self.stopped_by_others.insert(name.clone());
            }
        }
    }

    pub(super) fn check(
        &mut self,
        before: &State,
        command: &Command,
        events: &[Event],
        after: &State,
    ) {
        for event in events {
            match event {
                Event::Allocated(held) => self.note_grant(before, command, held),
                Event::Stopping(held)
                    if !matches!(command, Command::Stop { .. } | Command::Replace(_)) =>
                {
                    self.stopped_by_others.insert(held.name().clone());
                }
                Event::Released { allocation, .. } => {
                    let is_kept =
                        after.vacancies().any(|vacancy| vacancy.ended.claim == allocation.claim);
                    let is_filled = after.allocations_after(None).any(|other| {
                        other.stop.is_none()
                            && !other.observed.worker_lost
                            && other.claim.slot == allocation.claim.slot
                    });
                    let is_due = self.deserves_place(after, allocation) && !is_filled;
                    assert_eq!(is_kept, is_due, "the place of {}", allocation.name());
                }
                _ => {}
            }
        }

        for vacancy in after.vacancies() {
            let down = after.clock().now.since(self.failing_since(&vacancy.ended, vacancy.since));
            assert!(down.0 < 30 * MINUTE_MS + 32_000, "{vacancy} has waited for {down}");
        }
    }

    fn note_grant(&mut self, before: &State, command: &Command, held: &Allocation) {
        let now = before.clock().now;
        let requested = match command {
            Command::Allocate { options, .. } => options.time,
            _ => before.request(held.name()).unwrap().time,
        };
        let time = allowed_time(before, held, requested);

        let is_in_slot =
            |old: &Allocation| old.owner == held.owner && old.claim.slot == held.claim.slot;
        let vacancy = before.vacancies().find(|vacancy| is_in_slot(&vacancy.ended));
        let outgoing = before
            .allocations_after(None)
            .find(|old| is_in_slot(old) && old.is_leaving() && self.deserves_place(before, old));

        let previous =
            vacancy.map(|old| (&old.ended, old.since)).or(outgoing.map(|old| (old, now)));
        let previous = previous
            .filter(|(old, _)| self.continued(old, time).is_none_or(|limit| now < limit.ends()));

        let mut start = Start { granted: now, failing_since: now, extension: None };
        let mut first_grant = now;
        let mut limit = time.map(|time| TimeLimit { time, starts: Millis(now.0 + 2000) });
        if let Some((old, end)) = previous {
            first_grant = old.grant.clock;
            start.failing_since = self.failing_since(old, end);
            if let Some(continued) = self.continued(old, time) {
                limit = Some(continued);
                start.extension = self.starts[old.name()].extension;
            }
        }

        // The `promises` check a waiting request or a gang that takes the GPU of another slot.
        let is_gang = matches!(command, Command::Allocate { claims, .. } if claims.len() > 1);
        let may_end_earlier = (*command == Command::Dispatch || is_gang)
            && before.vacancies().any(|other| {
                !is_in_slot(&other.ended)
                    && (&other.ended.owner, &other.ended.worker) == (&held.owner, &held.worker)
            });
        let [actual, expected] = [held.limit, limit].map(|limit| limit.map(TimeLimit::ends));
        let ends_earlier = actual.is_some_and(|end| now < end) && actual < expected;
        assert!(held.limit == limit || may_end_earlier && ends_earlier, "the limit of {held:?}");
        assert_eq!(held.grant.clock, first_grant, "the age of {}", held.name());
        self.starts.insert(held.name().clone(), start);
    }

    /// The limit of a restart of `old` with this time, if both have one.
    fn continued(&self, old: &Allocation, time: Option<Millis>) -> Option<TimeLimit> {
        let extension = self.starts[old.name()].extension.unwrap_or_default();
        Some(TimeLimit { time: time?.max(extension), starts: old.limit?.starts })
    }

    fn failing_since(&self, held: &Allocation, end: Millis) -> Millis {
        let start = self.starts[held.name()];
        let has_worked = held.is_confirmed() && end.since(start.granted).0 >= MINUTE_MS;
        if has_worked { end } else { start.failing_since }
    }

    fn deserves_place(&self, state: &State, held: &Allocation) -> bool {
        let now = state.clock().now;
        let is_in_service = state.worker(&held.worker).is_some_and(|worker| {
            worker.phase == WorkerPhase::Ready
                && held.gpus.iter().all(|gpu| worker.gpu_quarantine(gpu.index).is_none())
        });
        held.claim.slot.is_some()
            && (!held.gpus.is_empty() || held.claim.cpus > 0 || held.claim.memory_bytes > 0)
            && !(held.grant.preemptible || held.grant.backfilled)
            && !self.stopped_by_others.contains(held.name())
            && held.limit.is_none_or(|limit| now < limit.ends())
            && now.since(self.failing_since(held, now)).0 < 30 * MINUTE_MS
            && is_in_service
    }
}

/// The time limit of a claim like that of `held`.
fn allowed_time(state: &State, held: &Allocation, requested: Option<Millis>) -> Option<Millis> {
    let quota = state.quota_for(&held.owner, held.grant.by.as_deref());
    requested.into_iter().chain(quota.max_time.filter(|_| !held.gpus.is_empty())).min()
}

/// Checks that each vacancy would go back to a claim like its last one, unless a request of a
/// higher priority has reserved on its worker, or a lowered quota leaves no time. Ports are not
/// kept, so the claim has none.
pub(super) fn check_restarts_succeed(state: &State) {
    for vacancy in state.vacancies() {
        let ended = &vacancy.ended;
        let origin = origin_of(ended.grant.by.as_deref().unwrap());
        let is_outranked = state.requests().any(|head| {
            head.priority > ended.priority && head.reserved_workers().any(|on| *on == ended.worker)
        });
        let has_changed_team = state.owner_of(origin.caller.as_deref()) != ended.owner;
        let is_accepted = ended.claim.placement.accepts(state.worker(&ended.worker).unwrap());
        let has_time = state.has_time_left(ended, allowed_time(state, ended, None));
        if is_outranked || has_changed_team || !is_accepted || !has_time {
            continue;
        }

        let name = instance(&format!("{}.again", vacancy.slot()));
        let again = Claim { name, ports: PortRequests::new(), ..Claim::clone(&ended.claim) };
        match apply(&mut state.clone(), &origin, &allocate(&[again])).0.outcome {
            Ok(outcome) => {
                let new = &outcome.allocations()[0];
                assert_eq!((&new.worker, &new.gpus), (&ended.worker, &ended.gpus), "{vacancy}");
            }
            Err(Refusal::SlotFilled { .. }) => {}
            Err(refusal) => panic!("{vacancy} is refused: {refusal}"),
        }
    }
}
