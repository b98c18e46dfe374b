//! The cluster clock, and the time limits of allocations (decision 31).
//!
//! # Example
//!
//! The clock shows 100 s when `train` is granted with a limit of 10 s. Its time starts at 102 s, so
//! it ends at 112 s.
//!
//! ```text
//! Tick from 100 s, 40 s elapsed   101 s   most of these 40 s passed before the grant, so only 1 s
//!                                         counts
//! Tick from 101 s,  1 s elapsed   102 s
//! Tick from 101 s,  2 s elapsed   102 s   a retry changes nothing
//! Tick from 102 s, 10 s elapsed   112 s   train is asked to end
//! ```
//!
//! The leader measures a tick only after it has applied the one before. So the third tick after a
//! grant contains no time from before the grant.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::change::Change;
use super::release::check_not_released;
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::EXPIRIES_PER_TICK_MAX;
use crate::state::State;
use crate::values::allocation::Allocation;
use crate::values::clock::{Clock, TimeLimit};
use crate::values::invalid::Invalid;
use crate::values::lifecycle::StopCause;
use crate::values::names::{InstanceName, Millis, Token};

/// The longest step of the clock while a tick may include time from before a grant.
const SHORT_TICK_MS: u64 = 1000;
/// The interval of ticks while an end is pending. It leaves room for a delay, so that short ticks
/// lose no time.
const ENDS_TICK_INTERVAL: Millis = Millis(750);
/// The interval of ticks while requests wait. The first grant with a limit can cost the clock one
/// such interval.
const QUEUE_TICK_INTERVAL: Millis = Millis(5000);
/// The interval at which the queue examines all heads again.
const REVIEW_INTERVAL: Millis = Millis(60_000);

impl State {
    /// The interval at which the leader must propose [`Command::Tick`](crate::Command). `None` if
    /// no rule needs the clock.
    pub fn tick_interval(&self) -> Option<Millis> {
        let has_pending_end = !self.indexes.ends.is_empty() || !self.vacancies.is_empty();
        if has_pending_end || self.clock.now < self.clock.short_until {
            Some(ENDS_TICK_INTERVAL)
        } else if !self.queue.is_empty() {
            Some(QUEUE_TICK_INTERVAL)
        } else {
            let has_deadline =
                !self.indexes.quota_deadlines.is_empty() || !self.indexes.fallbacks.is_empty();
            (self.indexes.compute_holders > 0 || has_deadline).then_some(REVIEW_INTERVAL)
        }
    }

    /// Creates a limit that counts from this command.
    pub(crate) fn start_limit(&mut self, time: Millis) -> TimeLimit {
        let delay = if planted::is(Bug::EndsEarly) { 0 } else { 2 * SHORT_TICK_MS };
        self.clock.short_until = Millis(self.clock.now.0 + delay);
        TimeLimit { time, starts: self.clock.short_until }
    }
}

impl Change<'_> {
    /// Advances the clock if it still shows `from`, and asks the allocations whose time is over to
    /// end.
    pub(crate) fn tick(&mut self, from: Millis, elapsed: Millis) -> Outcome {
        let Clock { now, short_until } = self.state.clock;
        if from != now || elapsed.0 == 0 {
            return Outcome::Clock(now);
        }
        let step = if now < short_until { elapsed.0.min(SHORT_TICK_MS) } else { elapsed.0 };
        let now = Millis(now.0 + step);
        self.state.clock.now = now;
        self.events.push(Event::Tick(now));
        for _ in 0..EXPIRIES_PER_TICK_MAX {
            let first = self.state.indexes.ends.get_min().filter(|(end, _)| *end <= now);
            let Some(held) = first.and_then(|(_, name)| self.state.allocation(name)) else { break };
            let time = held.limit.map(|limit| limit.time).unwrap_or_default();
            self.ask_to_stop(&held.clone(), StopCause::Expired, &format!("its limit is {time}"));
        }
        self.enforce_quota_deadlines();
        let has_prolonged = self.advance_vacancies(from);
        self.expire_fallbacks();

        let is_review_due = from.0 / REVIEW_INTERVAL.0 != now.0 / REVIEW_INTERVAL.0;
        if is_review_due {
            self.state.schedule_all();
        }
        if is_review_due || has_prolonged {
            self.schedule_waiting_restarts();
        }
        Outcome::Clock(now)
    }

    /// Changes the time limit or the priority of a waiting request or an allocation. `None` keeps a
    /// value.
    pub(crate) fn update_options(
        &mut self,
        name: &InstanceName,
        token: Token,
        time: Option<Millis>,
        priority: Option<i32>,
    ) -> Result<Outcome, Refusal> {
        if let Some(request) = self.state.request(name).cloned() {
            return self.update_request(name, &request, token, time, priority);
        }

        let held = self.allocation_with_token(name, token)?;
        check_not_released(&held)?;
        self.check_new_priority(&held.owner, priority)?;
        if !held.gpus.is_empty() && !self.is_by_operator() {
            self.check_max_time(&held.owner, held.grant.by.as_deref(), time)?;
        }

        let limit = match (time, held.limit) {
            (Some(time), old) if old.is_none_or(|old| old.time != time) => {
                Some(self.new_limit(&held, time)?)
            }
            (_, old) => old,
        };
        let priority = priority.unwrap_or(held.priority);

        let mut extensions = held.extensions.clone();
        if time.is_some() && held.is_restartable() {
            if self.is_by_operator() {
                extensions.operator_time = time;
            } else if limit != held.limit {
                extensions.operator_time = None;
            }
        }

        if (limit, priority, &extensions) == (held.limit, held.priority, &held.extensions) {
            return Ok(Outcome::Updated(held));
        }
        Ok(self.put_updated(Allocation { limit, priority, extensions, ..Allocation::clone(&held) }))
    }

    fn new_limit(&mut self, held: &Allocation, time: Millis) -> Result<TimeLimit, Refusal> {
        let refuse = |limit: String| Err(Invalid::new("time", time, limit).into());
        if held.stop.is_some() {
            return refuse(format!("unchanged, because {} was already asked to end", held.name()));
        }
        let Some(old) = held.limit else { return Ok(self.state.start_limit(time)) };
        let used = self.state.clock.now.since(old.starts);
        let backfill = self.with_budget(|state, budget| state.narrowest_backfill(held, budget));
        if let Some((head, window)) = backfill
            && time > old.time
            && time.since(used) > window
        {
            let most = Millis(used.0 + window.0).max(old.time);
            return refuse(format!("at most {most}, because its GPUs are reserved for {head}"));
        }
        Ok(TimeLimit { time, ..old })
    }

    /// Replaces the notice of an allocation. An empty text removes it.
    pub(crate) fn set_notice(
        &mut self,
        name: &InstanceName,
        token: Token,
        text: &str,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        let notice = (!text.is_empty()).then(|| Arc::from(text));
        if notice == held.notice {
            return Ok(Outcome::Updated(held));
        }
        Ok(self.put_updated(Allocation { notice, ..Allocation::clone(&held) }))
    }

    /// Stores an allocation without a new version, so that the requests of its holder stay valid.
    fn put_updated(&mut self, held: Allocation) -> Outcome {
        let held = self.state.put_allocation(held);
        self.events.push(Event::Updated(held.clone()));
        Outcome::Updated(held)
    }
}
