//! Rules that let equal replicas of a scheduler share their instances without an election (decision
//! 37).
//!
//! A *takeover* gives a running instance to another replica, and fences the former holder:
//!
//! ```text
//! A: allocate web on lease 2          token 4
//!    lease 2 expires                  web lingers
//! B: take over web, token 4, lease 3  token 6
//! A: release web, token 4             refused: taken over
//! ```
//!
//! A *slot* lets exactly one replica start an instance, or the replacement of one:
//!
//! ```text
//! A: allocate web.a for slot web      granted on worker w1
//! B: allocate web.b for slot web      refused: web.a fills the slot
//!    w1 becomes LOST
//! B: allocate web.c for slot web      granted on w2; web.a keeps serving
//! A: allocate web.d for slot web      refused: web.c fills the slot
//! B: confirm web.c                    web.a is asked to end, and keeps its ports and GPUs
//! ```
//!
//! Until that confirmation, both occupy the slot, and each refuses other claims while it is in
//! contact. So if web.c fails to start, nothing has to be undone.
//!
//! `tests/scripts/replicas` runs both cases.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::access::{check_access, may_change};
use super::change::Change;
use super::confirm::{check_not_on_other_lease, lingers};
use crate::command::outcome::Outcome;
use crate::command::properties::Target;
use crate::command::refusal::Refusal;
use crate::levels::SERVICES_LEVEL;
use crate::placement::decision::Grantee;
use crate::values::allocation::{Allocation, ChangeKind, LastChange};
use crate::values::claim::Claim;
use crate::values::invalid::Invalid;
use crate::values::lifecycle::{Phase, StopCause};
use crate::values::names::{InstanceName, LeaseId, Token};

impl Change<'_> {
    /// Moves an allocation to the lease of a new holder, and gives it a new token.
    pub(crate) fn take_over(
        &mut self,
        name: &InstanceName,
        token: Token,
        lease: LeaseId,
        force: bool,
    ) -> Result<Outcome, Refusal> {
        if let Some(held) = self.state.allocation(name)
            && held.taken_from == Some(token)
            && held.lease() == Some(lease)
        {
            return Ok(Outcome::TakenOver(held.clone())); // a retry
        }

        let held = self.changeable_allocation(name, token)?;
        // A runner supervises its program until the end, and accepts a new token because of
        // restores.
        if held.claim.holder.traits().has_run {
            let limit = "the allocation of a scheduler, and not that of `run`, `hold` or `submit`";
            return Err(Invalid::new("name", name, limit).into());
        }

        // The other causes of lingering suggest that the instance does not run. Replicas that take
        // over everything without a lease would revive such an allocation again and again. After a
        // restore, the cause may be outdated.
        let has_other_cause = held.last_change.is_some() && !held.has_lease_ended();
        if held.phase() == Phase::Lingering && has_other_cause {
            return Err(lingers(&held));
        }

        if !force {
            check_not_on_other_lease(&held, Some(lease))?;
        }
        self.check_lease(Some(lease), 0)?;

        let taken = self.put_changed_allocation(Allocation {
            token: if planted::is(Bug::TakeoverKeepsToken) {
                token
            } else {
                Token(self.revision.0)
            },
            taken_from: Some(token),
            lifecycle: held.lifecycle.with_lease(Some(lease)),
            overdue: held.overdue && held.stop.is_some(),
            last_change: Some(LastChange { from: held.version, kind: ChangeKind::TakenOver }),
            ..Allocation::clone(&held)
        });

        if held.overdue {
            self.state.schedule_worker_scan(&held.worker);
        }
        Ok(Outcome::TakenOver(taken))
    }

    /// Refuses claims whose slots have an occupant, unless its machine may be dead and the caller
    /// may ask it to end.
    pub(super) fn check_slots(&self, claims: &[Arc<Claim>]) -> Result<(), Refusal> {
        for slot in claims.iter().filter_map(|claim| claim.slot.as_ref()) {
            for occupant in self.state.occupants(slot).into_iter().rev() {
                if !occupant.is_out_of_contact() {
                    return Err(Refusal::SlotFilled { slot: slot.clone(), occupant });
                }
                if let Some(caller) = self.caller {
                    check_access(self.state, caller, Target::Instance(occupant.name(), None))?;
                }
            }
            self.check_may_overtake(slot)?;
            self.check_not_kept_for_other(slot)?;
        }
        Ok(())
    }

    /// Refuses a Unix user the slot of another owner's server that is about to restart. That server
    /// would have to use another slot, and so would lose its place.
    fn check_not_kept_for_other(&self, slot: &InstanceName) -> Result<(), Refusal> {
        let Some(caller) = self.caller.filter(|_| self.state.feature_level >= SERVICES_LEVEL)
        else {
            return Ok(());
        };
        let owner = self.state.owner_of(Some(caller));
        let is_foreign = |held: &&Arc<Allocation>| {
            held.owner != owner && !may_change(caller, held.grant.by.as_ref())
        };

        if caller.is_limited_to_own()
            && let Some(held) = self.state.places_kept_for(slot).find(is_foreign)
        {
            let server = held.owner.qualify(held.name());
            let what =
                format!("cannot use slot {slot}, because it is kept for the restart of {server}");
            return Err(Refusal::no_access(caller.name.clone(), what));
        }
        Ok(())
    }

    /// Takes the unreachable server that this claim replaces out of the quota.
    pub(super) fn exempt_replaced(&mut self, claim: &Arc<Claim>, to: &Grantee) {
        if to.options.preemptible {
            return;
        }
        for held in self.state.exempted_by(&to.owner, std::slice::from_ref(claim)) {
            let mut exempt = Allocation::clone(&held);
            exempt.extensions.is_exempt = Some(true);
            self.put_with_quota_deadline(exempt);
        }
    }

    /// Asks the earlier occupants of a slot to end, after a change of `held`. The oldest stays
    /// until `held` can serve. Any other is a replacement that was lost as it started.
    pub(super) fn stop_replaced(&mut self, held: &Allocation) {
        let Some(slot) = held.occupied_slot() else { return };
        let mut earlier = self.state.occupants(slot);
        earlier.retain(|occupant| occupant.grant.gang < held.grant.gang);

        // A further rank is confirmed as soon as it runs. Only rank 0 shows that the server works.
        let is_further_rank = self.state.rank_of(&held.claim).is_some_and(|rank| rank.number > 0);
        let spared = if can_serve(held) && !is_further_rank { 0 } else { 1 };
        for occupant in earlier.iter().skip(spared) {
            self.ask_to_stop(occupant, StopCause::Requested, "replaced while its worker was lost");
        }
    }
}

/// Whether the holder has reported the instance as ready for requests.
fn can_serve(held: &Allocation) -> bool {
    // An adoption counts as confirmed, but `run` also adopts a program that still loads. It
    // confirms the allocation on its lease once the program is ready.
    let may_be_loading =
        held.claim.adopt.is_some() && held.claim.holder.traits().collects && held.lease().is_none();
    held.is_confirmed() && !may_be_loading && held.draining.is_none() && held.unhealthy.is_none()
}
