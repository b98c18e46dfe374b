//! Checks the promises of the queue (decisions 26 and 31) by brute force, for tests with small
//! tables.
//!
//! The checks share only the stored horizons with the queue. They find out whether a request fits
//! by sending it to a copy of the table without a queue. On that copy, a reserved GPU is out
//! of use even if only a share of it is reserved. So a check can miss a violation, but does not
//! report a false one.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools as _;

use super::restart_promises::{
    self, awaits_outgoing, fallbacks, filled_vacancy, kept_for, may_replace,
};
use crate::make::{ORIGIN, force_now};
use crate::placement::spread::Spread;
use crate::*;

type Checked = Result<(), String>;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

macro_rules! ensure {
    ($holds:expr, $($message:tt)*) => {
        if !$holds {
            return Err(format!($($message)*));
        }
    };
}

/// Checks one command or one `Dispatch`.
///
/// # Errors
///
/// Returns a description of the first broken promise.
pub fn check_step(before: &State, command: &Command, events: &[Event], after: &State) -> Checked {
    let step = Step { before, command, events, after };
    step.requests_survive()?;
    step.reservations_stay()?;
    step.horizons_follow_jobs()?;
    step.victims_are_needed()?;
    step.victims_lose_least()?;
    restart_promises::check_step(before, events, after)?;

    for event in events {
        match event {
            Event::Allocated(held) if held.claim.adopt.is_none() => {
                step.respects_reservations(held)?;
                step.respects_quota(held)?;
            }
            Event::Dequeued { request, why: Departure::Granted } => step.keeps_order(request)?,
            Event::RequestChanged(head) => step.respects_bound(head)?,
            Event::Stopping(held) => step.stop_is_justified(held)?,
            Event::Tick(_) => step.ends_are_not_missed()?,
            _ => {}
        }
    }
    Ok(())
}

/// Checks a table that does not need a `Dispatch`.
///
/// # Errors
///
/// Returns a description of the first broken promise.
pub fn check_settled(state: &State) -> Checked {
    check_times(state)?;
    restart_promises::check_waiting(state)?;

    for head in heads(state) {
        let name = head.name();
        if may_start(state, head) {
            ensure!(!head_fits(state, head), "{name} waits, but fits");
            ensure!(
                !lacks_reservation(state, head)
                    || awaits_outgoing(state, head)
                    || defers(state, head),
                "{name} is first, but has no reservation"
            );

            let preemptible = |held: &Allocation| held.grant.preemptible && !held.overdue;
            let could_preempt = !head.preemptible
                && is_preemption_promised(state)
                && !awaits_outgoing(state, head)
                && !has_hard_reservation(head)
                && fits(without(available_to(state, head), preemptible), &head.claims);
            ensure!(!could_preempt, "{name} waits for preemptible allocations, but has no victims");
        }

        if head.reservation().is_none() {
            continue;
        }

        let counts = |other: &&Arc<Request>| {
            other.owner == head.owner && other.reservation().is_some() && !replaces(state, other)
        };
        let reserved = sum(state.requests().filter(counts).map(|other| wanted(&other.claims, 0)));
        let mut rest = state.clone();
        for vacancy in state.requests().filter(counts).flat_map(|other| kept_for(state, other)) {
            rest.take_vacancy(&vacancy.key());
        }
        let amounts = held_by(&rest, &head.owner).into_iter().zip(reserved);
        for ((held, wanted), limit) in amounts.zip(limits_of(state, &head.owner)) {
            ensure!(wanted == 0 || held + wanted <= limit, "{name} reserves above its quota");
        }

        let is_second = |other: &Arc<Request>| {
            other.owner == head.owner
                && is_competitor_ahead(other, head)
                && !has_hard_reservation(other)
        };
        ensure!(
            has_hard_reservation(head) || !state.requests().any(is_second),
            "{} reserves twice",
            head.owner
        );

        for place in places(head) {
            let is_usable = state.worker(&place.worker).is_some_and(|worker| {
                worker.phase == WorkerPhase::Ready
                    && place.gpus.iter().all(|gpu| worker.gpu_quarantine(gpu.index).is_none())
            });
            ensure!(is_usable, "{name} has reserved what is out of use on {}", place.worker);
        }
    }
    Ok(())
}

/// Checks the promises of decision 31 on a settled table. The queue may lag behind the clock by a
/// minute.
fn check_times(state: &State) -> Checked {
    let now = state.clock().now.0;
    for head in heads(state) {
        let (name, waited) = (head.name(), now - head.turn_clock.0);
        let delay = passed_over_delay_ms(state, head);
        let is_right = match head.standing {
            Standing::Reserved(_) => head.reservation().is_some(),
            _ if head.reservation().is_some() => false,
            Standing::PassedOver => waited >= delay,
            standing if head.kind().is_move() => standing == Standing::Holds(0),
            standing => {
                waited < delay + MINUTE_MS
                    && standing
                        == standing_of_new(state, &head.owner, &head.claims, head.preemptible)
            }
        };
        ensure!(is_right, "{name} has the standing {:?}", head.standing);

        let is_whole = places(head).iter().all(|place| place.gpus.iter().all(|gpu| gpu.exclusive));
        let is_hopeless = |held: &&Arc<Allocation>| {
            held.gpus.iter().any(|gpu| is_reserved(head, held, gpu))
                && is_old(state, head, held, MINUTE_MS)
                && (head.priority <= held.priority.min(0) || is_staying_server(state, held))
                && head.guarantee().is_none()
                && !may_replace(head, held)
        };
        let hopeless =
            if is_whole { state.allocations_after(None).find(is_hopeless) } else { None };
        ensure!(hopeless.is_none(), "{name} keeps GPUs idle behind an old holder");
    }

    // No wake-up is missed: a scan of all heads grants nothing, as long as it moves no reservation.
    // The best place of a reservation changes with the ages of the holders, so a move is due only
    // at the next full minute. A move that preempts is due at once.
    let is_move = |event: &Event| {
        let Event::RequestChanged(head) = event else { return false };
        let old = state.request(head.name()).and_then(|old| old.reservation());
        let is_due = head.has_hard_reservation() && is_preemption_promised(state);
        old.zip(head.reservation()).is_some_and(|(old, new)| old != new && !is_due)
    };
    // So is the grant of a restart that depends on several workers, or on the place of another one.
    let has_old_vacancy = state.vacancies().any(|vacancy| now - vacancy.since.0 > 30_000);
    let may_lag = |event: &Event| {
        let Event::Dequeued { request, .. } = event else { return false };
        kept_for(state, request).next().is_some() && (request.claims.len() > 1 || has_old_vacancy)
    };
    let events = rescanned(state).1.into_iter();
    let events = events.take_while(|event| !is_move(event) && !may_lag(event));
    match events.filter_map(|event| event.allocation().cloned()).find(|held| held.stop.is_none()) {
        Some(held) => Err(format!("{} waits, but a new scan grants it", held.name())),
        None => Ok(()),
    }
}

/// A head that lacks closing ports may wait for them before it preempts.
fn is_preemption_promised(state: &State) -> bool {
    let mut pools = state.workers_after(None).flat_map(|worker| &worker.pools);
    pools.all(|pool| pool.closing_count() == 0)
}

fn passed_over_delay_ms(state: &State, head: &Request) -> u64 {
    let is_job_of_last_turn = |held: &Arc<Allocation>| {
        held.grant.gang == head.turn && !held.gpus.is_empty() && held.claim.slot.is_none()
    };
    if state.allocations_after(None).any(is_job_of_last_turn) {
        DAY_MS.max(head.turn_clock.0 - head.arrived_clock.0)
    } else {
        DAY_MS
    }
}

fn horizon_ms(state: &State, head: &Request) -> u64 {
    state.horizon(head).typical_age.0.max(HOUR_MS)
}

/// Whether the holder has been too old for a reservation for at least this long, and has no near
/// end.
fn is_old(state: &State, head: &Request, held: &Allocation, for_ms: u64) -> bool {
    let horizon = horizon_ms(state, head);
    (state.clock().now.0 - held.grant.clock.0 >= horizon + for_ms || is_reconciled(state, held))
        && state.remaining(held).is_none_or(|remaining| remaining.0 > horizon)
        && !held.grant.preemptible
        && !state.is_leaving_for_good(held)
}

/// Whether the holder counts as old from its start.
fn is_reconciled(state: &State, held: &Allocation) -> bool {
    state.feature_level >= ROLLOUTS_LEVEL && held.is_reconciled()
}

/// Whether no priority justifies a reservation behind the holder, once it is old.
fn is_staying_server(state: &State, held: &Allocation) -> bool {
    state.feature_level >= ROLLOUTS_LEVEL && held.claim.slot.is_some() && !held.is_leaving()
}

fn is_reserved(head: &Request, held: &Allocation, gpu: &HeldGpu) -> bool {
    let here = places(head).iter().filter(|place| place.worker == held.worker);
    here.flat_map(|place| &place.gpus).any(|reserved| reserved.index == gpu.index)
}

/// The holders on the reserved workers, which include those in the way.
fn neighbours<'a>(
    state: &'a State,
    head: &'a Request,
) -> impl Iterator<Item = &'a Arc<Allocation>> {
    counted(state).filter(|held| places(head).iter().any(|at| at.worker == held.worker))
}

fn standing_of_new(
    state: &State,
    owner: &Owner,
    claims: &[Arc<Claim>],
    preemptible: bool,
) -> Standing {
    if claims.iter().any(|claim| claim.gpus.is_some()) {
        Standing::Holds(gpus_of(state, owner, preemptible))
    } else {
        Standing::Holds(0)
    }
}

/// The allocations, and the ended ones whose places are kept.
fn counted(state: &State) -> impl Iterator<Item = &Arc<Allocation>> {
    state.allocations_after(None).chain(state.vacancies().map(|vacancy| &vacancy.ended))
}

/// The number of different GPUs on which an owner is.
fn gpus_of(state: &State, owner: &Owner, preemptible: bool) -> u64 {
    let own = counted(state).filter(|held| !held.is_exempt());
    let own = own.filter(|held| held.owner == *owner && held.grant.preemptible == preemptible);
    let own = own.collect_vec();
    let gpus = own.iter().flat_map(|held| held.gpus.iter().map(|gpu| (&held.worker, gpu.index)));
    let in_fallbacks = own.iter().map(|held| amounts(held)[0] - held.gpus.len() as u64);
    gpus.collect::<BTreeSet<_>>().len() as u64 + in_fallbacks.sum::<u64>()
}

struct Step<'a> {
    before: &'a State,
    command: &'a Command,
    events: &'a [Event],
    after: &'a State,
}

impl Step<'_> {
    /// Promise 1: no earlier head fits, and the owner's next equal request goes behind those of
    /// other owners. A restart only has to respect higher priorities.
    fn keeps_order(&self, granted: &Request) -> Checked {
        let name = granted.name();
        let kept_priority = |claim: &Arc<Claim>| {
            Some(filled_vacancy(self.before, self.after.allocation(&claim.name)?)?.ended.priority)
        };
        let kept: Option<Vec<_>> = granted.claims.iter().map(kept_priority).collect();
        if let Some(priority) = kept.into_iter().flatten().max() {
            let is_skipped = |head: &Arc<Request>| {
                !head.preemptible
                    && head.priority > priority.max(granted.priority)
                    && may_start(self.before, head)
                    && head_fits(self.before, head)
            };
            ensure!(!heads(self.before).any(is_skipped), "{name} passes a higher priority");
            return Ok(());
        }

        // The head of its line could not have used its vacancies.
        if kept_for(self.before, granted).next().is_some() && !self.before.queue.is_head(granted) {
            let is_skipped = |head: &Arc<Request>| {
                (head.preemptible, Reverse(head.priority))
                    <= (granted.preemptible, Reverse(granted.priority))
                    && may_start(self.before, head)
                    && head_fits(self.before, head)
            };
            ensure!(!heads(self.before).any(is_skipped), "{name} passes a head that fits");
            return Ok(());
        }

        for other in self.before.requests() {
            let is_skipped = other.arrived < granted.arrived && is_same_line(other, granted);
            ensure!(!is_skipped, "{name} is granted before {} of its own line", other.name());
        }
        for head in heads(self.before).filter(|head| order(head) < order(granted)) {
            let is_skipped = may_start(self.before, head) && head_fits(self.before, head);
            ensure!(!is_skipped, "{name} is granted before {}, which fits too", head.name());
        }
        let first =
            heads(self.after).filter(|head| is_equal(head, granted)).min_by_key(|h| order(h));
        let keeps_turn = first.filter(|first| first.owner == granted.owner).is_some_and(|first| {
            let mut equal = heads(self.after).filter(|head| is_equal(head, granted));
            equal.any(|head| head.owner != granted.owner && head.standing <= first.standing)
        });
        ensure!(!keeps_turn, "{} is first again after {name}", granted.owner);
        Ok(())
    }

    /// Promises 2 and 6: a grant takes nothing that an earlier head has reserved, unless it is
    /// lent.
    fn respects_reservations(&self, held: &Allocation) -> Checked {
        let new = |options: RequestOptions, claims: &[Arc<Claim>]| {
            let standing = standing_of_new(self.before, &held.owner, claims, options.preemptible);
            let now = self.after.revision;
            (options, (options.preemptible, Reverse(options.priority), standing, now, now))
        };
        let (options, taker) = match (self.before.request(held.name()), self.command) {
            (Some(request), _) => (request.options(), order(request)),
            (None, Command::Allocate { options, claims, .. }) => new(*options, claims),
            (None, command) => return Err(format!("{command:?} grants {}", held.name())),
        };
        let worker = self.after.worker(&held.worker).ok_or("a grant has no worker")?;

        let is_lent = |head: &Request| {
            let holders = || neighbours(self.before, head);
            let ends_later = |other: &Arc<Allocation>| {
                let remaining = self.before.remaining(other).map_or(15 * MINUTE_MS, |time| time.0);
                let window = remaining.min(horizon_ms(self.before, head));
                !other.grant.backfilled && options.time.is_some_and(|time| time.0 <= window)
            };
            let is_old = |other: &Arc<Allocation>| is_old(self.before, head, other, 0);
            !has_hard_reservation(head)
                && (options.preemptible
                    || holders().any(ends_later)
                    || options.priority == head.priority && holders().any(is_old))
        };

        let vacancy = filled_vacancy(self.before, held);
        for head in self.before.requests().filter(|head| order(head) < taker && !is_lent(head)) {
            // A successor has had its share of a GPU reserved beside those of the others.
            if vacancy.as_ref().is_some_and(|vacancy| vacancy.ended.priority >= head.priority)
                || self.was_guaranteed(held) && held.priority >= head.priority
            {
                continue;
            }
            for place in places(head).iter().filter(|place| place.worker == held.worker) {
                let takes_gpu = |reserved: &HeldGpu| {
                    let left = worker.gpus.iter().find(|gpu| gpu.index == reserved.index);
                    held.gpus.iter().any(|gpu| gpu.index == reserved.index)
                        && (reserved.exclusive
                            || left.is_some_and(|gpu| gpu.free_bytes() < reserved.memory_bytes))
                };
                let takes_port =
                    |port: &HeldPort| held.ports.iter().any(|p| p.number == port.number);
                let takes = place.gpus.iter().any(takes_gpu) || place.ports.iter().any(takes_port);
                ensure!(!takes, "{} takes what {} has reserved", held.name(), head.name());
            }
        }
        Ok(())
    }

    fn was_guaranteed(&self, held: &Allocation) -> bool {
        self.before.request(held.name()).is_some_and(|request| request.guarantee().is_some())
    }

    /// Promise 2: a head loses its reservation only for one of the permitted causes. The planner's
    /// `stop_checker.rs` checks this for guarantees.
    fn reservations_stay(&self) -> Checked {
        for old in self.before.requests().filter(|old| matches!(old.status, Status::Reserved(_))) {
            let now = self.after.request(old.name());
            let has_changed = |place: &Place| {
                self.after.worker(&place.worker).is_none_or(|worker| worker.version > old.arrived)
            };
            let is_cause = |event: &Event| match event {
                Event::Allocated(_) | Event::Overdue(_) | Event::Changed(_) => true,
                Event::RequestChanged(other) => {
                    other.reservation().is_some()
                        && (other.priority > old.priority || other.owner == old.owner)
                }
                _ => false,
            };
            let has_turn_instead = |other: &Arc<Request>| {
                other.owner == old.owner && other.is_placeholder() && other.has_hard_reservation()
            };

            let is_lost = now.is_some_and(|now| now.status == Status::Waiting);
            let has_cause = places(old).iter().any(has_changed)
                || self.events.iter().any(is_cause)
                || matches!(self.command, Command::Update { .. })
                || old.is_placeholder() && self.after.requests().any(has_turn_instead)
                || neighbours(self.before, old).any(|held| is_old(self.before, old, held, 0));
            ensure!(!is_lost || has_cause, "{} has lost its reservation", old.name());
        }
        Ok(())
    }

    /// A horizon only grows, and only up to 1.5 times the run time of a job that ends. So no wait,
    /// however long, makes a head reserve behind an old service.
    fn horizons_follow_jobs(&self) -> Checked {
        let now = self.after.clock().now;
        let released = self.events.iter().filter_map(|event| match event {
            Event::Released { allocation, .. } => Some(allocation),
            _ => None,
        });
        let vacated = self.before.vacancies().map(|vacancy| &vacancy.ended);
        let run_times = released.chain(vacated).map(|held| now.since(held.grant.clock).0);
        let most = Millis(run_times.fold(0, u64::max) * 3 / 2);

        for request in self.after.requests() {
            let [old, new] = [self.before, self.after]
                .map(|state| state.queue.horizon(request.arrived).typical_age);
            ensure!(
                (old..=old.max(most)).contains(&new),
                "the horizon of {} has changed from {old} to {new}",
                request.name()
            );
        }
        Ok(())
    }

    /// Promise 3: only the first of competing heads may reserve beyond a quarter of the workers.
    /// After a long wait, the heads with later turns do not count.
    fn respects_bound(&self, head: &Request) -> Checked {
        // Hard reservations can exceed the bound later. The head then keeps the place that it has.
        if self.before.request(head.name()).is_some_and(|old| old.status == head.status) {
            return Ok(());
        }

        let has_waited = self.after.clock().now.since(head.turn_clock).0 >= HOUR_MS;
        let counts = |other: &Request| !has_waited || other.turn <= head.turn;
        let reserved = self.after.requests().flat_map(|other| places(other));
        let workers: BTreeSet<_> = reserved.map(|place| &place.worker).collect();
        let is_allowed = head.reservation().is_none_or(|reservation| reservation.is_hard)
            || workers.len() <= self.after.worker_count().div_ceil(4)
            || !self
                .after
                .requests()
                .any(|other| is_competitor_ahead(other, head) && counts(other));
        ensure!(is_allowed, "with {}, {} workers are reserved", head.name(), workers.len());
        Ok(())
    }

    /// Promise 4: a request leaves only with an event. Then it is an ordinary grant, or can never
    /// be granted.
    fn requests_survive(&self) -> Checked {
        let mut grants = 0;
        for old in self.before.requests() {
            let name = old.name();
            let departure = self.events.iter().find_map(|event| match event {
                Event::Dequeued { request, why } if request.arrived == old.arrived => Some(why),
                _ => None,
            });

            match departure {
                None => {
                    let now = self.after.request(name).ok_or(format!("{name} has vanished"))?;
                    let is_same = (&now.claims, now.arrived) == (&old.claims, old.arrived);
                    ensure!(is_same, "{name} was replaced");
                }
                Some(Departure::Granted) => {
                    grants += 1;
                    let is_ordinary = |claim: &Arc<Claim>| {
                        self.after.allocation(&claim.name).is_some_and(|held| {
                            (held.phase(), held.lease()) == (Phase::Reserved, claim.lease)
                                && held.token.0 == self.after.revision.0
                        })
                    };
                    ensure!(old.claims.iter().all(is_ordinary), "{name} has an unusual grant");
                    ensure!(grants == 1, "{name} shares its token with another request");
                }
                Some(_) => {
                    // A filled slot would refuse the copy too, but only for now.
                    let claims =
                        old.claims.iter().map(|claim| Claim { slot: None, ..Claim::clone(claim) });
                    let copy = Command::allocate(claims, old.confirm_within);
                    let outcome = apply(&mut self.after.clone(), &ORIGIN, &copy).0.outcome;
                    let is_fenced = matches!(outcome, Err(Refusal::UidExpired { .. }));
                    ensure!(is_fenced, "a late copy of {name} gets {outcome:?}");
                }
            }
        }
        Ok(())
    }

    /// Promise 5: a grant does not take its owner beyond a limit. A successor has got its part of
    /// the quota with its guarantee, and a server that must leave a draining GPU has a deadline.
    fn respects_quota(&self, held: &Allocation) -> Checked {
        if self.was_guaranteed(held) {
            return Ok(());
        }
        let is_replaced = |old: &&Arc<Allocation>| {
            old.is_exempt() && self.before.allocation(old.name()).is_some_and(|h| !h.is_exempt())
        };
        let must_move = |old: &Allocation| {
            held.is_reconciled()
                && old.extensions.quota_deadline.is_some()
                && self.after.worker(&old.worker).is_some_and(|w| w.phase == WorkerPhase::Draining)
        };
        let vacated = filled_vacancy(self.before, held).map(|vacancy| vacancy.ended.clone());
        let replaced = self.after.allocations_after(None).filter(is_replaced);
        let before = sum(replaced.chain(&vacated).map(|old| amounts(old)));
        let taken = amounts(held).into_iter().zip(before).map(|(new, old)| new.saturating_sub(old));

        // A grant inherits the fallback of its slot, which the outgoing server may still count.
        let mut rest = without(self.after.clone(), must_move);
        let is_new = |new: &&Arc<Allocation>| new.grant.gang == held.grant.gang;
        for new in self.after.allocations_after(None).filter(is_new) {
            let mut alone = Allocation::clone(new);
            alone.extensions.fallback = None;
            rest.put_allocation(alone);
        }

        let amounts = taken.zip(held_by(&rest, &held.owner));
        for ((taken, total), limit) in amounts.zip(limits_of(self.after, &held.owner)) {
            let is_allowed = held.grant.preemptible || taken == 0 || total <= limit;
            ensure!(is_allowed, "with {}, {} holds {total} of {limit}", held.name(), held.owner);
        }
        Ok(())
    }

    /// Promise 6: the victims are preemptible, and they are sufficient and necessary for the place
    /// of one head.
    fn victims_are_needed(&self) -> Checked {
        let victims = self.events.iter().filter_map(|event| match event {
            Event::Stopping(held) if held.stop.as_ref()?.cause == StopCause::Preempted => {
                Some(held)
            }
            _ => None,
        });
        let head = self.events.iter().find_map(|event| match event {
            Event::RequestChanged(head) if has_hard_reservation(head) && !head.preemptible => {
                Some(head)
            }
            _ => None,
        });
        let gangs: BTreeSet<_> = victims.clone().map(|held| held.preemptible_gang()).collect();

        for victim in victims {
            let name = victim.name();
            let head = head.ok_or(format!("{name} is preempted for nobody"))?;
            ensure!(victim.grant.preemptible, "{name} is not preemptible");

            let in_way = |held: &Allocation, place: &Place| {
                let is_held = |index| held.gpus.iter().any(|gpu| gpu.index == index);
                held.worker == place.worker
                    && place.gpus.iter().any(|g| g.exclusive && is_held(g.index))
            };
            for held in self.after.allocations_after(None).filter(|held| held.stop.is_none()) {
                let is_in_way = places(head).iter().any(|place| in_way(held, place))
                    && !may_replace(head, held);
                ensure!(!is_in_way, "{name} is preempted, but {} stays in the way", held.name());
                ensure!(
                    held.preemptible_gang() != victim.preemptible_gang(),
                    "{name} ends without its gang"
                );
            }

            let is_other = |held: &Allocation| {
                held.preemptible_gang() != victim.preemptible_gang()
                    && gangs.contains(&held.preemptible_gang())
            };
            let mut table = without(available_to(self.before, head), is_other);
            keep_ready(&mut table, |name| places(head).iter().any(|place| place.worker == *name));
            ensure!(!fits(table, &head.claims), "{} fits without preempting {name}", head.name());
        }
        Ok(())
    }

    /// No other set of victims for a claim of only GPUs would lose fewer GPUs, or as many in fewer
    /// jobs.
    fn victims_lose_least(&self) -> Checked {
        let [Event::RequestChanged(head), stops @ ..] = self.events else { return Ok(()) };
        let [claim] = &head.claims[..] else { return Ok(()) };

        let running = self.before.allocations_after(None).filter(|held| held.stop.is_none());
        let running = running.filter(|held| held.grant.preemptible && !held.overdue).collect_vec();
        let gangs: BTreeSet<_> = running.iter().map(|held| held.preemptible_gang()).collect();
        let is_exact =
            claim.ports.is_empty() && claim.counted().next().is_none() && gangs.len() <= 6;
        if !is_exact || *self.command != Command::Dispatch {
            return Ok(());
        }

        let loss = |gangs: &[Option<Revision>]| {
            let members = running.iter().filter(|held| gangs.contains(&held.preemptible_gang()));
            (members.map(|held| held.gpus.len()).sum::<usize>(), gangs.len())
        };
        let chosen = stops.iter().filter_map(|event| Some(event.allocation()?.preemptible_gang()));
        let chosen = loss(&chosen.sorted().dedup().collect_vec());

        // A claim that spreads takes a preferred worker or fewer servers over a smaller loss.
        let spread = Spread::of(self.before, &head.owner, &head.claims);
        let servers = |name: &_| spread.as_ref().map(|spread| spread.order_of(claim, name));
        let is_as_good =
            |name: &_| places(head).iter().all(|place| servers(name) <= servers(&place.worker));

        for others in gangs.into_iter().powerset().filter(|others| loss(others) < chosen) {
            let mut table = without(available_to(self.before, head), |h| {
                others.contains(&h.preemptible_gang())
            });
            keep_ready(&mut table, is_as_good);
            ensure!(
                !fits(table, &head.claims),
                "{} could have lost less than {chosen:?}",
                head.name()
            );
        }
        Ok(())
    }

    fn ends_are_not_missed(&self) -> Checked {
        for held in self.after.allocations_after(None) {
            let is_over = self.after.remaining(held) == Some(Millis(0));
            let has_grace = held.stop.as_ref().is_some_and(|stop| stop.grace.is_some());
            ensure!(!is_over || has_grace, "{} continues after its end", held.name());
        }
        Ok(())
    }

    /// The cluster stops an allocation only after its time or its deadline, or for a request that
    /// may have its idle GPUs.
    fn stop_is_justified(&self, held: &Allocation) -> Checked {
        let (name, stop) = (held.name(), held.stop.as_deref().ok_or("a stop has no mark")?);
        let had_grace = self.before.allocation(name).and_then(|old| old.stop.as_ref()?.grace);
        ensure!(had_grace.is_none() || stop.grace == had_grace, "the grace of {name} has changed");

        let is_for_other_rank = |event: &Event| {
            let is_rank =
                |other: &Allocation| other.claim.server_name() == held.claim.server_name();
            event.allocation().is_some_and(|other| other.name() != name && is_rank(other))
        };
        if stop.cause == StopCause::Requested && self.events.iter().any(is_for_other_rank) {
            return Ok(());
        }

        let is_justified = match self.command {
            Command::Tick { .. } => {
                // With the GPU of another slot, the time counts from the start of that one's limit.
                let start = |limit: TimeLimit| held.grant.clock.min(limit.starts);
                let is_over =
                    |limit: TimeLimit| self.after.clock().now.since(start(limit)) >= limit.time;
                let is_due = |deadline| deadline <= self.after.clock().now;
                held.limit.is_some_and(is_over)
                    || held.extensions.quota_deadline.is_some_and(is_due)
            }
            Command::StopIdle { request, idle, .. } => {
                let head = self.after.request(request).ok_or("nobody waits for the idle GPUs")?;
                idle.contains(&(name.clone(), held.token))
                    && self
                        .before
                        .quota_for(&held.owner, held.grant.by.as_deref())
                        .max_idle
                        .is_some()
                    && (head.owner != held.owner && head.priority >= held.priority)
                    && (has_hard_reservation(head) && !head.preemptible)
            }
            Command::Dispatch => true,
            _ => return Ok(()),
        };

        ensure!(is_justified && stop.grace.is_some(), "{name} is stopped wrongly: {stop:?}");
        Ok(())
    }
}

type Order = (bool, Reverse<i32>, Standing, Revision, Revision);

fn order(request: &Request) -> Order {
    (
        request.preemptible,
        Reverse(request.priority),
        request.standing,
        request.turn,
        request.arrived,
    )
}

fn places(request: &Request) -> &[Place] {
    request.reservation().map_or(&[], |reservation| &reservation.places)
}

fn has_hard_reservation(request: &Request) -> bool {
    request.reservation().is_some_and(|reservation| reservation.is_hard)
}

fn is_equal(a: &Request, b: &Request) -> bool {
    let asks = |c: &Arc<Claim>| {
        let workers = (c.placement.clone(), c.exclusions.clone());
        (workers, c.ports.clone(), c.gpus.clone(), c.cpus, c.memory_bytes)
    };
    let has_own_line = [a, b]
        .iter()
        .any(|request| request.kind() == RequestKind::Successor || request.is_placeholder());
    !has_own_line
        && (a.priority, a.preemptible, a.time) == (b.priority, b.preemptible, b.time)
        && a.claims.iter().map(asks).eq(b.claims.iter().map(asks))
}

fn is_same_line(a: &Request, b: &Request) -> bool {
    a.owner == b.owner && is_equal(a, b)
}

fn heads(state: &State) -> impl Iterator<Item = &Arc<Request>> {
    state.requests().filter(|request| {
        !state
            .requests()
            .any(|other| other.arrived < request.arrived && is_same_line(other, request))
    })
}

/// Whether `other` is ahead with a reservation, and both ask for whole GPUs of the same workers and
/// models. The head does not compete for GPUs that it excludes.
fn is_competitor_ahead(other: &Request, head: &Request) -> bool {
    let whole = |claim: &Arc<Claim>| {
        let gpus = claim.gpus.as_ref()?;
        matches!(gpus.which, GpuChoice::Count(_, GpuShare::Exclusive))
            .then(|| (claim.placement.clone(), gpus.filter.clone()))
    };
    let is_excluded = |place: &Place| {
        head.claims.iter().all(|claim| {
            claim.exclusions.get(&place.worker).is_some_and(|excluded| {
                excluded.is_empty() || place.gpus.iter().all(|gpu| excluded.contains(&gpu.index))
            })
        })
    };
    let mut wanted = other.claims.iter().filter_map(whole);
    other.reservation().is_some_and(|reserved| !reserved.places.iter().all(is_excluded))
        && order(other) < order(head)
        && wanted.any(|gpus| head.claims.iter().filter_map(whole).any(|same| same == gpus))
}

/// Whether the head leaves the next reservation to another owner, or has done so until that one
/// left. The next scan of all heads then gives it a reservation.
///
/// With a kept place, it also defers to its own owner's earlier heads. They cannot use that place,
/// and so have had no reason to reserve.
fn defers(state: &State, head: &Request) -> bool {
    let has_place = kept_for(state, head).next().is_some();
    let is_ahead = |other: &Arc<Request>| {
        (other.owner != head.owner || has_place)
            && other.priority == head.priority
            && order(other) < order(head)
    };
    let has_reserved =
        |later: State| later.request(head.name()).is_some_and(|head| head.reservation().is_some());
    heads(state).any(is_ahead) || has_reserved(rescanned(state).0)
}

/// The table after a scan of all heads, and the events of that scan.
fn rescanned(state: &State) -> (State, Vec<Event>) {
    let mut copy = state.clone();
    copy.schedule_all();
    let events = settle(&mut copy, &ORIGIN).into_iter().flat_map(|(_, events)| events).collect();
    (copy, events)
}

/// Whether nothing is reserved ahead of a single claim, and a worker that could serve it has an
/// idle GPU for it.
fn lacks_reservation(state: &State, head: &Request) -> bool {
    let ([claim], None, false) = (&head.claims[..], head.reservation(), head.preemptible) else {
        return false;
    };
    let Some(gpus) = claim.gpus.as_deref() else { return false };
    let GpuChoice::Count(_, share) = gpus.which else { return false };
    let one = GpuRequest { which: GpuChoice::Count(1, share), ..gpus.clone() };
    let one = Claim { gpus: Some(Box::new(one)), ..Claim::clone(claim) };
    let is_young = |held: &Allocation| {
        !held.overdue
            && !is_reconciled(state, held)
            && state.clock().now.since(held.grant.clock).0 < horizon_ms(state, head)
    };
    !state.requests().any(|other| other.reservation().is_some() && order(other) < order(head))
        && state.workers_after(None).any(|worker| {
            let mut table = available_to(state, head);
            keep_ready(&mut table, |name| *name == worker.name);
            fits(table.clone(), &[Arc::new(one.clone())])
                && fits(without(table, is_young), &head.claims)
        })
}

/// GPUs, bytes of GPU memory, and ports.
type Amounts = [u64; 5];

fn sum(all: impl Iterator<Item = Amounts>) -> Amounts {
    all.fold([0; 5], |sum, one| std::array::from_fn(|i| sum[i] + one[i]))
}

/// The larger of each amount of an allocation and its fallback.
fn amounts(held: &Allocation) -> Amounts {
    let of = |claim: &Claim, gpus: &[HeldGpu]| {
        let (bytes, ports) = (gpus.iter().map(|gpu| gpu.memory_bytes).sum(), held.ports.len());
        [gpus.len() as u64, bytes, ports as u64, claim.cpus.into(), claim.memory_bytes]
    };
    let own = of(&held.claim, &held.gpus);
    let kept = held.fallback().map_or(own, |kept| of(&kept.claim, &kept.place.gpus));
    std::array::from_fn(|i| own[i].max(kept[i]))
}

fn held_by(state: &State, owner: &Owner) -> Amounts {
    let all = counted(state).filter(|held| !held.is_exempt());
    let own = all.filter(|held| held.owner == *owner && !held.grant.preemptible);
    let [_, bytes, ports, cpus, memory_bytes] = sum(own.map(|held| amounts(held)));
    [gpus_of(state, owner, false), bytes, ports, cpus, memory_bytes]
}

fn wanted(claims: &[Arc<Claim>], bytes_per_gpu: u64) -> Amounts {
    sum(claims.iter().map(|claim| {
        let gpus = claim.gpus.as_ref().map_or(0, |gpus| gpus.which.count() as u64);
        [gpus, gpus * bytes_per_gpu, claim.port_count(), claim.cpus.into(), claim.memory_bytes]
    }))
}

fn limits_of(state: &State, owner: &Owner) -> Amounts {
    let Quota { gpus, gpu_memory_bytes, ports, cpus, memory_bytes, .. } = state.quota_of(owner);
    [gpus, gpu_memory_bytes, ports, cpus, memory_bytes].map(|limit| limit.unwrap_or(u64::MAX))
}

/// Whether the request may use the quota of a server that still holds its resources.
fn replaces(state: &State, request: &Request) -> bool {
    request.guarantee().is_some()
        || request.is_placeholder()
        || request.slots().any(|slot| state.out_of_contact_in(slot).next().is_some())
}

/// Whether the head must be granted if it fits. A successor waits for its old server.
fn may_start(state: &State, head: &Request) -> bool {
    head.guarantee().is_none() && !head.is_placeholder() && is_surely_within_quota(state, head)
}

/// Whether the quota has room for the head, and for the earlier heads and successors of its owner.
fn is_surely_within_quota(state: &State, head: &Request) -> bool {
    let is_earlier = |other: &Request| order(other) < order(head) || other.guarantee().is_some();
    let earlier = heads(state).filter(|other| other.owner == head.owner && is_earlier(other));
    let earlier = earlier.map(|other| wanted(&other.claims, limits::GPU_MEMORY_MAX_BYTES));
    let own = [wanted(&head.claims, limits::GPU_MEMORY_MAX_BYTES), held_by(state, &head.owner)];
    let total = sum(earlier.chain(own));
    head.preemptible || total.iter().zip(limits_of(state, &head.owner)).all(|(n, most)| *n <= most)
}

/// A table without a queue and quotas, in which the reservations that the head must respect are
/// quarantined.
fn available_to(state: &State, head: &Request) -> State {
    let mut table =
        State { queue: Default::default(), quotas: Default::default(), ..state.clone() };
    let why = Quarantine { reason: String::new(), source: Source::Operator, since: state.revision };

    // A trial has no priority, so the vacancies that bind the head get the highest one.
    for vacancy in state.vacancies() {
        table.take_vacancy(&vacancy.key());
        if head.preemptible || head.priority <= vacancy.ended.priority {
            let ended = Allocation::clone(&vacancy.ended);
            let ended = Arc::new(Allocation { priority: limits::PRIORITY_MAX, ..ended });
            table.put_vacancy(Arc::new(Vacancy { ended, ..Vacancy::clone(vacancy) }));
        }
    }

    let ahead = state.requests().filter(|other| order(other) < order(head));
    for other in ahead.filter(|other| has_hard_reservation(other) || !head.preemptible) {
        for (claim, place) in other.claims.iter().zip(places(other)) {
            let Some(mut worker) = table.worker(&place.worker).map(|w| Worker::clone(w)) else {
                continue;
            };

            for gpu in &place.gpus {
                worker.quarantined_gpus.insert(gpu.index, Arc::new(why.clone()));
            }
            for HeldPort { number, .. } in &place.ports {
                if let Some(pool) = worker.pool_of_mut(*number)
                    && pool.taken(*number) != Some(PortUnavailable::Reserved)
                {
                    pool.quarantine(*number, why.clone());
                }
            }

            if head.claims.iter().any(|own| worker.competes(own, claim)) {
                worker.phase = WorkerPhase::Cordoned;
            }
            table.put_worker(worker);
        }
    }

    // A trial is in no service, and has no priority. So only the fallbacks of higher ones bind it.
    for (_, fallback) in
        fallbacks(state).filter(|(of, _)| (head.priority..0).contains(&of.priority))
    {
        if let Some(worker) = table.worker(&fallback.place.worker) {
            table.put_worker(Worker { phase: WorkerPhase::Cordoned, ..Worker::clone(worker) });
        }
    }

    // A quarantine replaces the holder of a port, which would free it for the worker's rivals.
    for name in state.workers_after(None).map(|worker| &worker.name) {
        for number in state.ports_of_rivals(name) {
            let mut worker = Worker::clone(table.worker(name).expect("both have the same workers"));
            if let Some(pool) = worker.pool_of_mut(number)
                && pool.taken(number) != Some(PortUnavailable::Reserved)
            {
                pool.quarantine(number, why.clone());
            }
            table.put_worker(worker);
        }
    }
    table
}

/// Ends some allocations of a table without a queue.
fn without(mut table: State, ends: impl Fn(&Allocation) -> bool) -> State {
    for held in table.clone().allocations_after(None).filter(|held| ends(held)) {
        apply(&mut table, &ORIGIN, &force_now(held.name().as_str(), ""));
    }
    table
}

/// Cordons the other workers.
fn keep_ready(table: &mut State, keeps: impl Fn(&WorkerName) -> bool) {
    for worker in table.clone().workers_after(None).filter(|worker| !keeps(&worker.name)) {
        table.put_worker(Worker { phase: WorkerPhase::Cordoned, ..Worker::clone(worker) });
    }
}

fn fits(mut table: State, claims: &[Arc<Claim>]) -> bool {
    apply(&mut table, &ORIGIN, &Command::allocate(claims.to_vec(), Millis(1000))).0.outcome.is_ok()
}

/// Whether a head fits with its own options. They matter, because a preemptible claim gets no kept
/// ports.
fn head_fits(state: &State, head: &Request) -> bool {
    let options = crate::RequestOptions { preemptible: head.preemptible, ..Default::default() };
    let claims = Vec::from_iter(head.claims.iter().map(|claim| Claim::clone(claim)));
    let trial = crate::make::submit(&claims, options);
    apply(&mut available_to(state, head), &ORIGIN, &trial).0.outcome.is_ok()
}
