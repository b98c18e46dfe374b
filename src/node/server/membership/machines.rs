//! The leader's work for machines: it records and revokes their certificates, and removes them
//! (decision 24).
//!
//! A removal takes several log entries, and can be interrupted. Each step is idempotent, so a retry
//! finishes it. A member leaves before its certificates are revoked, because the change of the
//! membership may need its vote. If it joins again in between, [`Membership::maintain_machines`]
//! removes it again.
//!
//! Only an operator's removal revokes certificates. A member that the leader replaces keeps them,
//! because programs on its machine may still hold allocations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use openraft::ChangeMembers;
use portwarden_identity::Principal;
use portwarden_listener::host_of;
use portwarden_raft::{Member, NodeId};
use portwarden_table::{
    Actor, CertificateRecord, Certificates, Command, Guard, Outcome, RecordKey, WorkerName,
    WorkerPhase,
};
use tracing::{info, warn};

use super::Membership;
use super::member_change::{MemberChange, NotChanged, Urgency};
use super::probe::PROBE_TIMEOUT;
use crate::common::wall_clock::wall_clock;
use crate::{CallError, Deadline};

/// The client that has requested a change, for its events.
type Caller<'a> = Option<&'a Arc<Principal>>;

/// Returns the name of a member: that of its machine, or else the name in its certificate.
pub(crate) fn name_of<'a>(certificates: &'a Certificates, member: &'a Member) -> &'a str {
    let machine =
        certificates.record(&member.certificate).and_then(|record| record.machine.as_ref());
    machine.map_or(&member.certificate, WorkerName::as_str)
}

/// Turns an error that promises "nothing was changed" into "outcome unknown", because earlier steps
/// of the removal may have succeeded.
fn interrupted(error: NotChanged) -> NotChanged {
    match error {
        // `NotLeader` stays, because it makes the request go to the next leader, which continues
        // the removal.
        NotChanged::Call(CallError::NotLeader { .. } | CallError::Unknown(_)) => error,
        NotChanged::Call(_) => {
            CallError::Unknown("the removal was interrupted; repeat it to finish it".into()).into()
        }
        refusal => refusal,
    }
}

impl Membership {
    /// Removes a member, and revokes the certificates that the cluster has issued to it.
    pub async fn remove_member(
        &self,
        id: NodeId,
        force: bool,
        caller: Caller<'_>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        if !force {
            self.save_data_of(id, deadline).await?;
        }
        let urgency = if force { Urgency::Forced } else { Urgency::Planned };
        self.change_members(MemberChange::Remove { id, urgency }, deadline).await?;
        let certificates = self.certificates();
        let Some(record) = certificates.find(RecordKey::Member(id)).next() else { return Ok(()) };
        let name = record.name.clone();
        let revoked = self.write(Command::RevokeCertificates { name }, caller, deadline).await;
        revoked.map(drop).map_err(interrupted)
    }

    /// Removes the member, the certificates and the worker with this name. Without `force`, this
    /// only drains the worker while it has allocations.
    pub async fn remove_machine(
        &self,
        name: &WorkerName,
        force: bool,
        caller: Caller<'_>,
        guard: Option<Guard>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let state = &self.reader.read(deadline).await?.state;
        let certificates = state.certificates();
        let view = self.view();
        let mut members = view.members_including_leaving();
        members.retain(|_, member| name_of(certificates, member) == name.as_str());
        if let Some(id) = members.keys().next()
            && view.voters().iter().all(|id| members.contains_key(id))
        {
            return Err(NotChanged::LastVoter(*id));
        }

        let recorded = certificates.find(RecordKey::Machine(name.clone()));
        let mut names: BTreeSet<_> = recorded.map(|record| record.name.clone()).collect();
        names.extend(members.values().map(|member| member.certificate.as_str().into()));

        match state.worker(name) {
            None if names.is_empty() => return Err(NotChanged::NoMachine(name.clone())),
            Some(_) if !force => self.drain(name, caller, guard, deadline).await?,
            _ => {}
        }
        if !force {
            for id in members.keys() {
                self.save_data_of(*id, deadline).await.map_err(interrupted)?;
            }
        }

        let urgency = if force { Urgency::Urgent } else { Urgency::Planned };
        for name in names {
            self.revoke(name, urgency, caller, deadline).await.map_err(interrupted)?;
        }
        let force = force.then(|| "its machine was removed".into());
        let remove = Command::RemoveWorker { name: name.clone(), force };
        self.write(remove, caller, deadline).await.map(drop).map_err(interrupted)
    }

    /// Stops new allocations on a worker. Fails if it still has some, or if the guard shows that
    /// this is a late copy of a removal.
    async fn drain(
        &self,
        name: &WorkerName,
        caller: Caller<'_>,
        guard: Option<Guard>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let phase = WorkerPhase::Draining;
        let by = Actor::Operator;
        let command = Command::SetWorkerPhase { name: name.clone(), phase, by };
        let command = self.writer.guarded(command, guard, deadline).await?;
        match self.write(command, caller, deadline).await? {
            Outcome::Worker(worker) => Ok(worker.check_unused()?),
            _ => Ok(()),
        }
    }

    /// Revokes the certificates with this name, after the removal of the members that have them.
    /// Returns false if the cluster already refused them. A revocation is urgent, so it does not
    /// copy the history of these members.
    pub async fn revoke_certificates(
        &self,
        name: Arc<str>,
        caller: Caller<'_>,
        deadline: Deadline,
    ) -> Result<bool, NotChanged> {
        self.revoke(name, Urgency::Urgent, caller, deadline).await
    }

    async fn revoke(
        &self,
        name: Arc<str>,
        urgency: Urgency,
        caller: Caller<'_>,
        deadline: Deadline,
    ) -> Result<bool, NotChanged> {
        let revoke = Command::RevokeCertificates { name: name.clone() };
        // A new leader may not have applied the latest membership yet.
        self.reader.read(deadline).await?;
        let view = self.view();
        for (id, member) in view.members_including_leaving() {
            if member.certificate == *name {
                self.change_members(MemberChange::Remove { id, urgency }, deadline).await?;
            }
        }

        let outcome = self.write(revoke, caller, deadline).await.map_err(interrupted)?;
        let changed = outcome == Outcome::Certificates { changed: true };
        if changed {
            warn!(%name, by = caller.map(|caller| &*caller.name), "revoked certificates");
        }
        Ok(changed)
    }

    /// Takes the next step that the certificates require, if there is one.
    pub(super) async fn maintain_machines(&self, deadline: Deadline) -> Result<(), NotChanged> {
        let now = wall_clock();
        let (lacks_records, expired) = self.replica.view.with_table(|table| {
            let mut tokens = table.state.access_tokens().for_joining();
            let expired = tokens.find(|token| token.expires_at.is_some_and(|at| at <= now));
            (self.certificates.lacks_records(&table.state), expired.cloned())
        });

        if let Some(token) = expired {
            let name = token.principal.name.clone();
            self.write(Command::RevokeAccessToken { name }, None, deadline).await?;
        }
        if lacks_records {
            self.record_members(deadline).await?;
        }
        self.copy_fingerprints(deadline).await?;

        if self.refused_member().is_some() {
            // A new leader may not have applied the record of a member yet.
            self.reader.read(deadline).await?;
            if let Some(id) = self.refused_member() {
                let removal = MemberChange::Remove { id, urgency: Urgency::Urgent };
                self.change_members(removal, deadline).await?;
                warn!(id, "removed a member whose certificate the cluster does not accept");
            }
        }
        Ok(())
    }

    /// Records the certificates of all members, once each of them has reported them.
    async fn record_members(&self, deadline: Deadline) -> Result<(), NotChanged> {
        let view = self.view();
        let asked = view.members().into_iter().map(|(id, member)| async move {
            let answer = self.prober.ask(id, member, PROBE_TIMEOUT).await;
            let machine = answer?.details.machine?;
            if member.certificate.is_empty() {
                return None;
            }
            Some(CertificateRecord {
                name: member.certificate.as_str().into(),
                machine: machine.name.parse().ok(),
                node: Some(machine.node[..].try_into().ok()?),
                client: machine.client[..].try_into().ok(),
                host: host_of(&member.peer).into(),
                member: Some(id),
                ..CertificateRecord::default()
            })
        });

        let Some(records) = join_all(asked).await.into_iter().collect() else { return Ok(()) };
        self.write(Command::RecordCertificates { records }, None, deadline).await?;
        info!("recorded the certificates of the members; the cluster accepts no others");
        Ok(())
    }

    /// Writes the recorded fingerprints of the members into the membership, where their peers check
    /// them.
    async fn copy_fingerprints(&self, deadline: Deadline) -> Result<(), NotChanged> {
        let (certificates, view) = (self.certificates(), self.view());
        let completed = view.members().into_iter().filter_map(|(id, member)| {
            let fingerprint = certificates.record(&member.certificate)?.node;
            (fingerprint != member.fingerprint)
                .then(|| (id, Member { fingerprint, ..member.clone() }))
        });
        let completed: BTreeMap<_, _> = completed.collect();
        if completed.is_empty() {
            return Ok(());
        }

        self.editor.commit(&view, ChangeMembers::SetNodes(completed), deadline).await
    }

    fn refused_member(&self) -> Option<NodeId> {
        let (certificates, view) = (self.certificates(), self.view());
        let is_refused = |name: &str| !name.is_empty() && !certificates.accepts_name(name);
        let mut members = view.members().into_iter();
        members.find(|(_, member)| is_refused(&member.certificate)).map(|(id, _)| id)
    }

    /// The certificates in this node's copy of the table.
    pub(crate) fn certificates(&self) -> Certificates {
        self.replica.view.with_table(|table| table.state.certificates().clone())
    }

    /// Proposes a command. A refusal is an error.
    pub(crate) async fn write(
        &self,
        command: Command,
        caller: Caller<'_>,
        deadline: Deadline,
    ) -> Result<Outcome, NotChanged> {
        Ok(self.writer.propose_as(command, caller, deadline).await?.applied.outcome?)
    }
}
