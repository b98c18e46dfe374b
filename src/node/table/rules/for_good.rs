//! Ends the place of a slot whose server will not restart (decision 57).
//!
//! # Example
//!
//! A worker has one GPU. ann's server `old.a` holds it for the slot `old`, with the token 7.
//!
//! ```text
//! release old.a, token 7             the slot has a vacancy on the GPU
//! allocate new.a for slot new        refused: the GPU is reserved for the restart of `old`
//! release old.a for good, token 7    the vacancy ends
//! allocate new.a for slot new        granted
//! ```
//!
//! # Rules
//!
//! A release or a stop has the same effect on the place before and after the end of the allocation.
//! So it does not matter whether the server crashes just before the command arrives.
//!
//! - The slot loses its place if the command is for good, if the release is forced, or if the stop
//!   comes from somebody else.
//! - The token limits the command to the place of that allocation. A late copy cannot end the place
//!   of a successor.
//! - A stop for good of a waiting request ends the places that its owner has for its slots.
//! - A stop for good of a server that a rollout has replaced ends the fallback in its place.
//! - An ended allocation is in no list, so an operator has no token. Callers who may force a
//!   release can omit it, and can name the slot instead of the allocation.
//!
//! `tests/scripts/for_good` runs these cases.

use std::sync::Arc;

use itertools::Itertools as _;

use super::access::may_change;
use super::change::Change;
use crate::command::arguments::{ReleaseFacts, Releaser, StopKind};
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::values::allocation::Allocation;
use crate::values::lifecycle::StopCause;
use crate::values::names::{InstanceName, Token};
use crate::values::request::Request;
use crate::values::vacancy::Vacancy;

impl Change<'_> {
    pub(crate) fn release_for_good(
        &mut self,
        name: &InstanceName,
        facts: &ReleaseFacts,
    ) -> Result<Outcome, Refusal> {
        if let Releaser::Holder(token) = facts.by {
            if self.end_vacancies_named(name, Some(token))? {
                return Ok(Outcome::VacancyEnded);
            }
            self.rule_out_restart(name, token);
        }
        self.release(name, facts)
    }

    pub(crate) fn stop_for_good(
        &mut self,
        name: &InstanceName,
        token: Token,
        reason: &str,
        kind: StopKind,
    ) -> Result<Outcome, Refusal> {
        if self.end_vacancies_named(name, given(token))?
            || self.end_fallbacks_named(name, given(token))
        {
            return Ok(Outcome::VacancyEnded);
        }
        self.rule_out_restart(name, token);

        let waiting = self.state.request(name).cloned();
        let outcome = self.stop(name, token, reason, kind)?;
        if let (Outcome::Cancelled, Some(request)) = (&outcome, waiting) {
            self.give_up_places_of(&request);
        }
        Ok(outcome)
    }

    /// Ends the places of a request's slots, also if their previous servers still drain.
    fn give_up_places_of(&mut self, request: &Request) {
        let token = Some(request.token());
        for slot in request.slots() {
            let slot = (request.owner.clone(), slot.clone());
            if let Some(old) = self.state.outgoing(&slot).cloned()
                && self.may_end_place(&old, token)
            {
                self.rule_out_restart(old.name(), old.token);
            }
            if let Some(vacancy) = self.state.vacancies.get(&slot).cloned()
                && self.may_end_place(&vacancy.ended, token)
            {
                self.give_up(vec![vacancy]);
            }
        }
    }

    /// Applies a release for which there is no allocation.
    pub(super) fn release_ended(
        &mut self,
        name: &InstanceName,
        facts: &ReleaseFacts,
    ) -> Result<Outcome, Refusal> {
        let has_ended = facts.is_forced() && self.end_vacancies_named(name, None)?;
        Ok(if has_ended { Outcome::VacancyEnded } else { Outcome::Released(None) })
    }

    /// Applies a stop for which there is neither an allocation nor a request. It is never refused.
    pub(super) fn stop_ended(
        &mut self,
        name: &InstanceName,
        token: Token,
        kind: StopKind,
    ) -> Outcome {
        let cause = if kind == StopKind::Evict { StopCause::Evicted } else { StopCause::Requested };
        let mut found = self.find_vacancies(name, given(token));
        found.retain(|vacancy| {
            self.may_end_place(&vacancy.ended, given(token))
                && self.is_own_stop(&vacancy.ended, cause) == Some(false)
        });

        if self.give_up(found) { Outcome::VacancyEnded } else { Outcome::Stopping(None) }
    }

    /// Makes the server with this token leave no vacancy, whoever releases its ranks. The stop or
    /// the release that follows cannot be refused, because it has the same token.
    fn rule_out_restart(&mut self, name: &InstanceName, token: Token) {
        let Some(named) = self.state.allocation(name).filter(|held| held.token == token) else {
            return;
        };

        let ranks = self.state.ranks_of(named).into_iter().filter(|held| held.is_restartable());
        for mut last in ranks.map(|held| Allocation::clone(held)).collect_vec() {
            last.extensions.is_own_stop = Some(false);
            self.events.push(Event::Updated(self.state.put_allocation(last)));
        }
    }

    /// Returns false if there is no such vacancy, and refuses a caller who may end none of them.
    fn end_vacancies_named(
        &mut self,
        name: &InstanceName,
        token: Option<Token>,
    ) -> Result<bool, Refusal> {
        let found = self.find_vacancies(name, token).into_iter();
        let (allowed, others): (Vec<_>, Vec<_>) =
            found.partition(|vacancy| self.may_end_place(&vacancy.ended, token));

        if let ([], [vacancy, ..]) = (&allowed[..], &others[..]) {
            let what = format!(
                "cannot end the place that is reserved for {vacancy}; that needs the role \
                 operator, or the token of {} and the right to stop it",
                vacancy.ended.name()
            );
            return Err(Refusal::no_access(self.by().unwrap_or_default(), what));
        }
        Ok(self.give_up(allowed))
    }

    /// Ends the fallbacks in the place of a server that has ended. Returns false if there is none
    /// that the caller may end.
    fn end_fallbacks_named(&mut self, name: &InstanceName, token: Option<Token>) -> bool {
        let state = &*self.state;
        if state.allocation(name).is_some() || state.request(name).is_some() {
            return false;
        }

        let mut found = Vec::new();
        for carrier in state.indexes.fallbacks.named(name) {
            self.work += 1;
            let server = state.server_of(carrier);
            let Some(fallback) = server.fallback() else { continue };
            let place = Vacancy::of_fallback(server, fallback);
            if token.is_none_or(|token| token == fallback.token)
                && self.may_end_place(&place.ended, token)
            {
                found.push((carrier.clone(), place));
            }
        }

        let is_found = !found.is_empty();
        for (carrier, place) in found {
            self.end_fallback(&carrier);
            self.events.push(Event::VacancyEnded(Arc::new(place)));
        }
        is_found
    }

    /// With a token, finds only the vacancy of the allocation with this name and token.
    fn find_vacancies(&mut self, name: &InstanceName, token: Option<Token>) -> Vec<Arc<Vacancy>> {
        let mut found = self.state.vacancies_named(name).cloned().collect_vec();
        self.work += found.len() as u64;
        if let Some(token) = token {
            found.retain(|vacancy| vacancy.ended.name() == name && vacancy.ended.token == token);
        }
        found
    }

    /// Whether the caller could have stopped the allocation. Without a token, it must be able to
    /// force a release.
    fn may_end_place(&self, held: &Allocation, token: Option<Token>) -> bool {
        let Some(caller) = self.caller else { return true };
        (token.is_some() || self.is_by_operator() || caller.is_user())
            && caller.scope.has_name(held.name().as_str())
            && caller.scope.has_worker(held.worker.as_str())
            && may_change(caller, held.grant.by.as_ref())
    }

    /// Ends these vacancies. Returns false if there are none.
    pub(super) fn give_up(&mut self, vacancies: Vec<Arc<Vacancy>>) -> bool {
        for vacancy in &vacancies {
            self.forfeit_vacancy(&vacancy.key());
            self.events.push(Event::VacancyEnded(vacancy.clone()));
        }
        !vacancies.is_empty()
    }
}

/// A stop without a token has the value 0, which no grant has.
fn given(token: Token) -> Option<Token> {
    (token != Token(0)).then_some(token)
}
