//! Limits a caller whose credential the cluster has inherited, until an operator confirms it
//! (decision 9). The old cluster may have revoked it in the changes that were lost.
//!
//! | the caller | result |
//! |---|---|
//! | reads the table, or renews a lease | allowed |
//! | confirms, releases or stops its own allocation, or repeats its request | allowed |
//! | adopts a program that the agent sees on these ports and GPUs | allowed: `services/adoptions.rs` |
//! | is an agent, and reports or registers its existing worker | allowed |
//! | requests a new grant, or uses the rights of an operator | refused |
//!
//! So no running program stops. The marks are set before the new cluster starts, and are only
//! removed afterwards. A node that finds a mark therefore catches up before it refuses a call.

use std::sync::Arc;

use portwarden_identity::{Principal, Role};
use portwarden_proto::methods::MethodInfo;
use portwarden_table::{Claim, Command, Denial, Holder, InstanceName, Refusal, State, Target};
use tonic::Status;

use crate::api::{Api, Context};
use crate::errors;

/// Returns the caller if its credential is unconfirmed. A Unix user has none of its own.
pub(crate) fn unconfirmed_caller<'a>(state: &State, context: &'a Context) -> Option<&'a Principal> {
    let caller = context.caller.principal()?;
    let is_client = caller.role.is_for_clients() && !caller.is_user();
    (is_client && state.is_unconfirmed(context.credential(), &caller.name)).then_some(caller)
}

pub(crate) fn denial(caller: &Principal) -> Refusal {
    let name = caller.name.clone();
    let what = format!(
        "can only keep and end what it has, because the cluster was recovered or restored, and may \
         have lost its revocation; root on a node confirms it with `portwarden recover --confirm \
         {name}`, which needs --data-dir under `serve`"
    );
    Refusal::Denied { caller: name, why: Denial::Access(what) }
}

impl Api {
    /// Refuses a method of operators or admins if the caller is unconfirmed.
    pub(crate) async fn check_confirmed(
        &self,
        method: MethodInfo,
        context: &Context,
    ) -> Result<(), Status> {
        if context.caller.principal().is_none() || Role::Agent.allows(method.role) {
            return Ok(());
        }
        let find = || self.node().with_state(|state| unconfirmed_caller(state, context));
        if find().is_none() {
            return Ok(());
        }

        Box::pin(self.latest_revision(context.deadline)).await?;
        find().map_or(Ok(()), |caller| Err(errors::refusal(denial(caller))))
    }
}

/// Returns the refusal of a command that an unconfirmed caller may not propose.
pub(crate) fn refusal(state: &State, command: &Command, context: &Context) -> Option<Refusal> {
    let caller = unconfirmed_caller(state, context)?;
    (!only_keeps_or_ends(state, command, caller)).then(|| denial(caller))
}

fn only_keeps_or_ends(state: &State, command: &Command, caller: &Principal) -> bool {
    let is_own = |name: &InstanceName| is_own_or_absent(state, name, caller);
    let is_kept = |claim: &Arc<Claim>| {
        let is_retry =
            state.allocation(&claim.name).is_some_and(|held| held.claim.uid == claim.uid);
        (is_retry || claim.adopt.is_some()) && is_own(&claim.name)
    };

    match (command, command.properties().target) {
        (Command::Allocate { claims, .. }, _) => claims.iter().all(is_kept),
        (Command::GrantLease { .. }, _) => true,
        (Command::RegisterWorker { name, .. } | Command::UpdateWorker { name, .. }, _) => {
            caller.role == Role::Agent && state.worker(name).is_some()
        }
        // It could raise the priority or the time limit.
        (Command::Update { .. }, _) => false,
        (_, Target::Instance(name, _)) => is_own(name),
        (_, Target::Uids(claims)) => claims.iter().all(|(name, _)| is_own(name)),
        (_, Target::Lease(id)) => {
            state.lease(id).is_none_or(|lease| lease.owner.as_ref() == Some(&caller.name))
        }
        (_, Target::Claims(..) | Target::Worker(_) | Target::Cluster) => false,
    }
}

/// An allocation belongs to the caller that has requested it, and to the one that runs it.
fn is_own_or_absent(state: &State, name: &InstanceName, caller: &Principal) -> bool {
    let own = Some(&caller.name);
    let Some(held) = state.allocation(name) else {
        return state.request(name).is_none_or(|request| request.requested_by.as_ref() == own);
    };

    let lease = held.lease().and_then(|id| state.lease(id));
    let is_handed_over =
        held.claim.holder == Holder::Handover && *caller.scope.worker == *held.worker.as_str();
    held.grant.by.as_ref() == own
        || lease.is_some_and(|lease| lease.owner.as_ref() == own)
        || is_handed_over
}
