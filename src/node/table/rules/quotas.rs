//! Rules for setting quotas and teams, and for the priorities and time limits that a quota allows.

use super::change::{Change, check_room};
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::{Denial, Refusal};
use crate::limits::{QUOTAS_MAX, TEAM_MEMBERS_MAX};
use crate::state::quotas::Quotas;
use crate::values::names::Millis;
use crate::values::owner::Owner;
use crate::values::quota::Quota;

impl Change<'_> {
    /// Replaces the quota of an owner, or the default quota. A lower quota ends nothing.
    pub(crate) fn set_quota(
        &mut self,
        owner: Option<&Owner>,
        quota: Quota,
    ) -> Result<Outcome, Refusal> {
        let Quotas { default, by_owner, .. } = &mut self.state.quotas;
        let before = match owner {
            None => Some(std::mem::replace(default, quota)),
            Some(owner) if quota == Quota::default() => by_owner.remove(owner),
            Some(owner) => {
                let more = usize::from(!by_owner.contains_key(owner));
                check_room("quotas", by_owner.len(), more, QUOTAS_MAX)?;
                by_owner.insert(owner.clone(), quota)
            }
        };
        if before.unwrap_or_default() != quota {
            self.events.push(Event::Quota(owner.cloned()));
        }
        Ok(Outcome::QuotaSet)
    }

    /// Refuses a time limit for GPUs above that of the quota.
    pub(crate) fn check_max_time(
        &self,
        owner: &Owner,
        by: Option<&str>,
        time: Option<Millis>,
    ) -> Result<(), Refusal> {
        match time.and_then(|time| Some((time, self.state.quota_for(owner, by).max_time?))) {
            Some((time, most)) if time > most => Err(Refusal::Denied {
                caller: owner.as_str().into(),
                why: Denial::Time { most, requested: time },
            }),
            _ => Ok(()),
        }
    }

    /// Checks the priority of an `Update`. An operator may exceed the owner's quota.
    pub(crate) fn check_new_priority(
        &self,
        owner: &Owner,
        new: Option<i32>,
    ) -> Result<(), Refusal> {
        match new {
            Some(new) if !self.is_by_operator() => self.check_max_priority(owner, new),
            _ => Ok(()),
        }
    }

    /// Refuses a priority above that of the owner's quota. Without one, an ordinary Unix user can
    /// use at most 0.
    pub(crate) fn check_max_priority(&self, owner: &Owner, priority: i32) -> Result<(), Refusal> {
        let is_ordinary = self.caller.is_some_and(|caller| caller.is_limited_to_own());
        match self.state.quota_of(owner).max_priority.or(is_ordinary.then_some(0)) {
            Some(most) if priority > most => Err(Refusal::Denied {
                caller: owner.as_str().into(),
                why: Denial::Priority { most, requested: priority },
            }),
            _ => Ok(()),
        }
    }

    /// Replaces the members of a team. They leave their other teams. Allocations and requests keep
    /// their owners.
    pub(crate) fn set_team(&mut self, team: &Owner, members: &[Owner]) -> Result<Outcome, Refusal> {
        let others = self.state.teams().filter(|(_, of)| *of != team);
        let all = others.chain(members.iter().map(|member| (member, team)));
        let teams: imbl::OrdMap<_, _> =
            all.map(|(member, of)| (member.clone(), of.clone())).collect();
        check_room("members of teams", 0, teams.len(), TEAM_MEMBERS_MAX)?;
        self.work += teams.len() as u64;
        if teams != self.state.quotas.teams {
            self.state.quotas.teams = teams;
            self.events.push(Event::Quota(Some(team.clone())));
        }
        Ok(Outcome::QuotaSet)
    }
}
