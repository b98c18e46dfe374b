//! The arrival of requests at the queue, and their departure.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::dispatch::HEAD_WORK;
use crate::command::arguments::{InstanceReport, ReleaseFacts};
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::{LINES_MAX, QUEUE_MAX, WAITING_DEFAULT_MAX};
use crate::placement::claimant::QueueSearch;
use crate::placement::decision::Grantee;
use crate::rules::access::may_change;
use crate::rules::accounts::capped_account;
use crate::rules::change::{Change, check_token};
use crate::state::accounts::Cap;
use crate::state::queue::named_workers;
use crate::values::claim::Claim;
use crate::values::difference::Difference;
use crate::values::extensions::RequestExtensions;
use crate::values::invalid::Invalid;
use crate::values::names::{InstanceName, LeaseId, Millis, Token, Uid};
use crate::values::request::{Departure, Request, RequestOptions, Shape, Standing, Status, shape};

impl Change<'_> {
    /// Finds the waiting request of which these claims are a retry. Refuses them if another waiting
    /// request has one of their names.
    pub(crate) fn find_waiting(
        &self,
        claims: &[Arc<Claim>],
        options: RequestOptions,
    ) -> Result<Option<Arc<Request>>, Refusal> {
        let waiting =
            |claim: &Arc<Claim>| Some((claim.name.clone(), self.state.request(&claim.name)?));
        let Some((name, request)) = claims.iter().find_map(waiting) else { return Ok(None) };

        // A new extension does not compile until it is compared or ignored here.
        let RequestExtensions {
            is_successor: _,
            is_placeholder: _,
            is_move: _,
            turn_ends: _,
            replaced_ranks: _,
        } = options.extensions;
        let in_claim = |claim: &Arc<Claim>| {
            let same = request.claims.iter().find(|other| other.name == claim.name);
            same.map_or(Some(Difference::Gang), |same| claim.first_difference(same))
        };
        let is_owner = |caller| may_change(caller, request.requested_by.as_ref());
        let difference = match claims.iter().find_map(in_claim) {
            _ if !self.caller.is_none_or(is_owner) => Difference::Owner,
            Some(difference) => difference,
            None if !claims.iter().map(|c| &c.name).eq(request.claims.iter().map(|c| &c.name)) => {
                Difference::Gang
            }
            // The priority and the time limit are not compared, because `Update` may have changed
            // them.
            None if options.preemptible != request.preemptible => Difference::Preemptible,
            None if options.wait != Some(request.lease) => Difference::Wait,
            None => return Ok(Some(request.clone())),
        };

        Err(Refusal::NameWaits { name, request: request.clone(), difference })
    }

    /// Whether a new request that may wait must join the queue, without an attempt to grant it.
    /// This is so if:
    ///
    /// - `Dispatch` has yet to examine heads that come before it, or
    /// - its owner already has a waiting request of the same shape, or
    /// - it does not fit. Finding that out here is cheaper than building a refusal, which counts
    ///   the reasons of all workers.
    pub(crate) fn must_wait(
        &mut self,
        claims: &[Arc<Claim>],
        options: RequestOptions,
        to: &Grantee,
    ) -> bool {
        let queue = &self.state.queue;
        !queue.is_empty()
            && (queue.scans.lowest_cursor().is_some_and(|cursor| cursor < to.order_key)
                || queue.head_of_line(shape(claims, options), &to.owner).is_some()
                || self.with_budget(|state, budget| {
                    to.search(state, claims).fit(None, budget).is_none()
                }))
    }

    /// Queues claims that cannot be granted now. Refuses them if they would not fit an idle
    /// cluster, or the whole quota.
    pub(crate) fn enqueue(
        &mut self,
        claims: &[Arc<Claim>],
        options @ RequestOptions { priority, preemptible, time, .. }: RequestOptions,
        lease: LeaseId,
        to: Grantee,
    ) -> Result<Outcome, Refusal> {
        self.check_slots_not_awaited(claims)?;

        let shape = shape(claims, options);
        let is_head = self.state.queue.head_of_line(shape, &to.owner).is_none();
        let request = Arc::new(Request {
            claims: claims.to_vec(),
            confirm_within: to.confirm_within,
            priority,
            preemptible,
            lease,
            owner: to.owner,
            requested_by: to.by,
            arrived: self.revision,
            requested_at: self.at,
            turn: self.revision,
            status: Status::Waiting,
            time,
            arrived_clock: self.state.clock.now,
            turn_clock: self.state.clock.now,
            standing: if is_head { to.order_key.standing } else { Standing::default() },
            extensions: options.extensions,
        });

        let leases: Vec<_> = request.leases().collect();
        for (i, id) in leases.iter().enumerate() {
            self.check_lease(Some(*id), leases[..i].iter().filter(|other| *other == id).count())?;
        }

        self.with_budget(|state, budget| QueueSearch::of(state, &request).check_possible(budget))?;
        let excess = self.state.excess(&request.owner, claims, request.order_key());
        if let Some(excess) = excess.filter(|excess| excess.is_beyond_quota()) {
            return Err(Refusal::OverQuota(excess));
        }
        self.check_queue_room(&request, shape)?;

        self.state.queue.push(request.clone(), shape);
        self.schedule_new_head(&request);
        self.work += HEAD_WORK;
        self.events.push(Event::Queued(request.clone()));
        Ok(Outcome::Waiting(request))
    }

    fn check_queue_room(&self, request: &Request, shape: Shape) -> Result<(), Refusal> {
        let owner = &request.owner;
        self.check_shared_room("waiting requests", self.state.queue_len(), 1, QUEUE_MAX)?;
        let most = self.state.quota_of(owner).max_waiting.unwrap_or(WAITING_DEFAULT_MAX);
        if self.state.waiting_of(owner) >= most {
            let owner = owner.clone();
            let what = "waiting requests";
            return Err(Refusal::OwnerAtLimit { owner, what, limit: most });
        }
        self.check_shape_room(request, shape, None)?;
        self.check_line_room(request, shape)
    }

    /// Refuses a further shape of an account that is at its cap. `old` is the shape that an updated
    /// request had before.
    fn check_shape_room(
        &self,
        request: &Request,
        shape: Shape,
        old: Option<Shape>,
    ) -> Result<(), Refusal> {
        let Some(account) = capped_account(self.caller) else { return Ok(()) };
        let count = |shape| self.state.queue.count_with_shape(account, shape);
        let replaces_old = old.is_some_and(|old| count(old) == 1);
        if count(shape) > 0 || replaces_old {
            return Ok(());
        }
        self.check_caps(&Cap::of_shape(&request.claims))
    }

    fn check_line_room(&self, request: &Request, shape: Shape) -> Result<(), Refusal> {
        let queue = &self.state.queue;
        let owner = &request.owner;
        let is_full =
            |named| queue.heads_by_owner.values((owner.clone(), named)).count() >= LINES_MAX;
        if queue.head_of_line(shape, owner).is_none()
            && named_workers(&request.claims).into_iter().any(is_full)
        {
            let owner = owner.clone();
            let what = "different waiting requests for these workers";
            return Err(Refusal::OwnerAtLimit { owner, what, limit: LINES_MAX as u64 });
        }
        Ok(())
    }

    /// Schedules a new head whose owner has a quota, even if it is not the first of its shape.
    /// `Dispatch` must mark it if it is over quota, because only then do the owner's later requests
    /// leave a part of the quota for it. A request with a slot may have a vacancy, and so may fit
    /// although the first of its shape does not.
    fn schedule_new_head(&mut self, request: &Request) {
        let is_special = self.state.is_limited(&request.owner) || request.slots().next().is_some();
        if is_special && self.state.queue.is_head(request) {
            self.state.queue.scans.schedule_head(request.order_key());
        }
        self.state.schedule_restart(request);
    }

    /// Removes a request from the queue. Unless it is granted, its uids are fenced, so a late copy
    /// cannot queue it again.
    pub(crate) fn dequeue(&mut self, request: &Arc<Request>, why: Departure) {
        let is_granted = why == Departure::Granted;
        if !is_granted && !planted::is(Bug::CancelledRequestReturns) {
            for claim in &request.claims {
                self.state.fence.record(&claim.name, &claim.uid, self.revision);
            }
        }
        self.leave_line(request, is_granted && !planted::is(Bug::TurnsIgnored));
        self.state.queue.horizons.remove(&request.arrived);
        self.events.push(Event::Dequeued { request: request.clone(), why });
    }

    /// Removes a request from its line. The next one inherits its turn, unless the request has used
    /// that up.
    fn leave_line(&mut self, request: &Request, uses_turn: bool) {
        self.state.schedule_blocked_behind(request);
        if let Some(next) = self.state.queue.remove(request.arrived) {
            let next = if uses_turn { self.after_turn(next) } else { next.not_before(request) };
            let next = self.state.put_head(next);
            self.schedule_new_head(&next);
        }
        self.state.schedule_quota(&request.owner);
        self.work += HEAD_WORK;
    }

    /// Changes the options of a waiting request, which moves it to another line. It keeps its
    /// arrival, but no reservation. It also keeps the turn of its line, unless its priority
    /// changes.
    pub(crate) fn update_request(
        &mut self,
        name: &InstanceName,
        old: &Arc<Request>,
        token: Token,
        time: Option<Millis>,
        priority: Option<i32>,
    ) -> Result<Outcome, Refusal> {
        check_token(name, old.token(), token)?;
        self.check_new_priority(&old.owner, priority)?;
        if old.wants_gpus() {
            self.check_max_time(&old.owner, old.requested_by.as_deref(), time)?;
        }

        let time = time.or(old.time);
        let priority = priority.unwrap_or(old.priority);
        let mut new = Request { time, priority, ..old.behind_head() };
        if new.options() == old.options() {
            return Ok(Outcome::Waiting(old.clone()));
        }
        if old.guarantee().is_some() {
            let limit = "a request without a guaranteed place, because an update would end that";
            return Err(Invalid::new("name", name, limit).into());
        }

        let [from, to] = [&**old, &new].map(|request| shape(&request.claims, request.options()));
        self.check_shape_room(&new, to, Some(from))?;
        self.check_line_room(&new, to)?;

        let [left, joined] =
            [from, to].map(|of| self.state.queue.head_of_line(of, &old.owner).cloned());
        self.leave_line(old, false);
        let becomes_head = joined.as_ref().is_none_or(|head| head.arrived > new.arrived);
        if becomes_head {
            for head in left.iter().chain(&joined) {
                new = new.not_before(head);
            }
            // Otherwise an owner could park requests at a low priority, until they count as passed
            // over.
            if priority != old.priority {
                new = self.after_turn(new);
            }
            new.standing = self.state.standing_of(&new);
            let demoted = joined.map(|head| self.state.queue.demote(head.arrived));
            self.events.extend(demoted.map(Event::RequestChanged));
        }

        let new = Arc::new(new);
        self.state.queue.push(new.clone(), to);
        self.schedule_new_head(&new);
        self.state.schedule_quota(&new.owner);
        self.events.push(Event::RequestChanged(new.clone()));
        Ok(Outcome::Waiting(new))
    }

    /// Withdraws claims, whether they wait, were granted in the meantime, or have not arrived yet.
    pub(crate) fn cancel(&mut self, claims: &[(InstanceName, Uid)]) -> Result<Outcome, Refusal> {
        for (name, uid) in claims {
            let is_meant = |claim: &Arc<Claim>| claim.name == *name && claim.uid == *uid;
            let request = self.state.request(name).filter(|r| r.claims.iter().any(is_meant));
            if let Some(request) = request.cloned() {
                self.dequeue(&request, Departure::Cancelled);
            } else if let Some(held) = self.state.allocation(name).filter(|a| is_meant(&a.claim)) {
                if held.taken_from.is_some() {
                    continue; // the uid is that of a former holder
                }
                // The requester cannot know whether the runner has started the program.
                if held.runner().is_some() {
                    continue;
                }

                // A client that cancels has normally not received the grant, so no instance runs. A
                // confirmation, a replaced port or an earlier release shows that it has.
                let is_only_granted_as_bound =
                    held.claim.bound && held.last_change.is_none() && !held.observed.seen_open;
                let was_confirmed = held.is_confirmed() && !is_only_granted_as_bound;
                let mut facts = ReleaseFacts::by_holder(held.token);
                if was_confirmed || held.conflicts.swaps > 0 || held.is_released() {
                    facts.instance = InstanceReport::MayRun;
                }
                self.release(name, &facts)?;
            } else if !self.state.fence.has_ended(name, uid) {
                self.state.fence.record(name, uid, self.revision);
                self.events.push(Event::UidFenced(name.clone()));
            }
        }
        Ok(Outcome::Cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::make::{self, Ask as _, ORIGIN};
    use crate::{Owner, Revision, State, apply};

    fn submit(state: &mut State, name: &str) -> Result<Outcome, Refusal> {
        let job = [make::claim(name, "w").gpus_alone(1)];
        apply(state, &ORIGIN, &make::submit(&job, make::waiting(LeaseId(1)))).0.outcome
    }

    /// A table with one waiting request. The tests fake the others, which would take minutes to
    /// submit.
    fn with_one_request() -> State {
        let mut state = State::default();
        apply(&mut state, &ORIGIN, &make::grant_lease(10_000));
        apply(&mut state, &ORIGIN, &make::register("w", make::spec(&[], &[80])));
        ["runs", "waits"].into_iter().for_each(|name| drop(submit(&mut state, name)));
        state
    }

    #[test]
    fn requests_of_an_owner_are_limited_by_default() {
        let mut state = with_one_request();
        state.queue.count_by_owner.insert(Owner::ANONYMOUS, WAITING_DEFAULT_MAX - 1);
        submit(&mut state, "last").unwrap();
        let refusal = submit(&mut state, "more").unwrap_err();
        assert!(matches!(refusal, Refusal::OwnerAtLimit { limit: WAITING_DEFAULT_MAX, .. }));
    }

    #[test]
    fn queue_is_limited() {
        let mut state = with_one_request();
        let one = state.queue.requests.values().next().unwrap().clone();
        let others = (2..QUEUE_MAX as u64).map(|i| (Revision(100 + i), one.clone()));
        state.queue.requests.extend(others);
        submit(&mut state, "last").unwrap();
        let refusal = submit(&mut state, "more").unwrap_err();
        assert!(matches!(refusal, Refusal::TableFull { limit: QUEUE_MAX, .. }));
    }
}
