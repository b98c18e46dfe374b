//! The rule for adoption: the grant of ports and GPUs to an instance that already uses them
//! (decision 22).
//!
//! The instance was started before portwarden was installed, or after the backup from which the
//! cluster was restored. Its claim names the worker, the ports and the GPUs, and has a liveness
//! handle. The allocation is `Bound` from the start.
//!
//! An adoption starts nothing, so it ignores the rules that keep new instances away:
//!
//! - The worker may be in any phase, and reservations do not apply.
//! - The quota does not apply on a worker that is unverified after a restore, nor to an operator.
//! - A port may be closing, or quarantined because it is in use. Only an operator's quarantine
//!   refuses it.
//! - A GPU may be quarantined. The quarantine stays until the agent's samples show that its cause
//!   is gone, because the cause may be a fault and not this instance.
//!
//! The table cannot check the handle, so a caller could adopt an instance that does not exist. An
//! adoption therefore never takes anything from another allocation. And only an operator can adopt
//! on a cordoned or draining worker, a GPU that an operator has quarantined, or the vacancy of
//! another slot.

use std::sync::Arc;

use super::change::Change;
use super::confirm::check_handle;
use crate::command::outcome::Outcome;
use crate::command::refusal::Refusal;
use crate::placement::decision::{Entitlement, Grantee};
use crate::placement::worker_search::place;
use crate::state::port_pool::Source;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::claim::{Claim, Placement, Ports};
use crate::values::invalid::Invalid;
use crate::values::place::Place;
use crate::values::request::OrderKey;

impl Change<'_> {
    /// Grants a claim that adopts an instance.
    pub(super) fn adopt(&mut self, claim: &Arc<Claim>, to: Grantee) -> Result<Outcome, Refusal> {
        let claims = std::slice::from_ref(claim);
        let grant = self.as_seen_by(&to, claims, |change, _| change.take_adopted(claim, &to))?;

        // The instance already runs, so it displaces every reservation, even if it is preemptible.
        let order_key = OrderKey { preemptible: to.options.preemptible, ..OrderKey::default() };
        let to = Grantee { order_key, ..to };
        let held = self.create_allocation(claim, grant, &to, &Entitlement::Turn(Vec::new()));
        self.displace(&held, OrderKey::default());
        Ok(Outcome::Allocated { allocations: [held].into(), repeated: false })
    }

    /// Checks an adoption, and takes its resources from the worker.
    fn take_adopted(&mut self, claim: &Arc<Claim>, to: &Grantee) -> Result<Place, Refusal> {
        let (Placement::Worker(name), Some(handle)) = (&claim.placement, &claim.adopt) else {
            unreachable!("the claim was validated");
        };
        self.check_slots(std::slice::from_ref(claim))?;
        self.check_allocation_room(std::slice::from_ref(claim))?;
        self.check_lease(claim.lease, 0)?;
        let before = self.worker(name)?;
        check_handle(&before, handle)
            .map_err(|e| Invalid { field: "adopt.boot_id".into(), ..e })?;

        let mut draft = self.state.clone();
        draft.put_worker(opened_for(claim, &before, self.is_by_operator()));
        let fit = self.with_budget(|_, budget| place(&draft, claim, &[], None, budget));
        let grant = fit?.take(&mut draft, claim);

        let is_exempt = self.is_by_operator()
            || to.options.preemptible
            || before.phase == WorkerPhase::Unverified;
        if !is_exempt && let Some(excess) = self.state.excess_at(&to.owner, claim, &grant) {
            return Err(Refusal::OverQuota(excess));
        }

        // The worker gets its phase and its GPU quarantines back. Lifted ports stay lifted.
        let taken = draft.worker(name).expect("the claim was placed on it");
        let worker = Worker {
            phase: before.phase,
            quarantined_gpus: before.quarantined_gpus.clone(),
            ..Worker::clone(taken)
        };
        if !self.is_by_operator()
            && let Some(vacancy) = self.state.displaced_vacancies(&worker).pop()
        {
            return Err(Refusal::ReservedForRestart { name: claim.name.clone(), vacancy });
        }

        let quarantined =
            |worker: &Worker| worker.pools.iter().map(|pool| pool.quarantined_count()).sum::<u32>();
        if quarantined(&worker) == quarantined(&before) {
            self.state.put_worker(worker);
        } else {
            self.put_worker(Worker { version: self.revision, ..worker });
        }
        Ok(grant)
    }
}

/// Returns a copy of the worker without the obstacles that an adoption may ignore: its phase,
/// quarantines and closing ports. The ordinary placement can then grant the claim.
fn opened_for(claim: &Claim, before: &Worker, is_operator: bool) -> Worker {
    let mut worker = before.clone();
    // A cordon or a drain of a lost or unverified worker is only in `phase_before`.
    if is_operator || before.phase_before == WorkerPhase::Ready {
        worker.phase = WorkerPhase::Ready;
    }

    for (index, quarantine) in before.gpu_quarantines() {
        if is_operator || quarantine.source != Source::Operator {
            worker.quarantined_gpus.remove(&index);
        }
    }

    for request in &claim.ports {
        let Ports::Specific(first, count) = request.ports else { continue };
        for number in first.run_of(count).map(|port| port.get()) {
            if let Some(pool) = worker.pool_of_mut(number)
                && pool.quarantine_of(number).is_none_or(|q| q.source != Source::Operator)
            {
                pool.lift(number);
            }
        }
    }

    worker
}
