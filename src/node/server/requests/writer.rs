//! Decides whether a command may enter the log, and passes it to the [proposer](super::proposer).
//!
//! The leader refuses a command without proposing it in these cases:
//!
//! - The cluster has not reached the feature level of the command.
//! - The command makes the table grow, and the [disks are nearly full](super::disk_space).
//! - The account of the caller is [throttled](super::throttle).
//! - The command grants ports or GPUs, and this cluster [may be the wrong one](super::grant_gate).

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use portwarden_identity::Principal;
use portwarden_table::{Applied, Command, GUARDS_LEVEL, Guard, Leader};
use tokio::time::{Instant, sleep};

use super::disk_space::{self, Space};
use super::grant_gate::{GrantGate, grants};
use super::proposer::{Proposer, Written};
use super::reader::Reader;
use super::throttle::Throttle;
use crate::common::outcome::{CallError, Deadline, RETRY_AFTER};
use crate::replica::Replica;

/// Timeout of one attempt of [`Writer::propose_until_applied`].
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Writer {
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    proposer: Proposer,
    throttle: Arc<Throttle>,
    space: Space,
    gate: Arc<GrantGate>,
}

impl Writer {
    pub fn new(
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        proposer: Proposer,
        throttle: Arc<Throttle>,
        space: Space,
        gate: Arc<GrantGate>,
    ) -> Writer {
        Writer { replica, reader, proposer, throttle, space, gate }
    }

    /// Proposes a command, and returns once this node has applied it. Works only on the leader.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Deadline,
    ) -> Result<Written, CallError> {
        self.propose_unless_refused(command, None, deadline).await
    }

    /// Retries an idempotent command of the leader until it is applied. Returns `None` if the term
    /// ends first.
    pub async fn propose_until_applied(&self, command: Command, under: Leader) -> Option<Applied> {
        while self.replica.leads() == Some(under) {
            match self.propose(command.clone(), Instant::now() + ATTEMPT_TIMEOUT).await {
                Ok(written) => return Some(written.applied),
                Err(_) => sleep(RETRY_AFTER).await,
            }
        }
        None
    }

    /// Like [`Writer::propose`], on behalf of a client. `caller` is `None` on a node without TLS.
    pub async fn propose_as(
        &self,
        command: Command,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<Written, CallError> {
        self.wait_until_decidable(slice::from_ref(&command), deadline).await?;
        self.propose_unless_refused(command, caller, deadline).await
    }

    /// Adds the guard of its client to a command that sets a value, if the cluster has the feature
    /// level for that.
    pub async fn guarded(
        &self,
        command: Command,
        guard: Option<Guard>,
        deadline: Deadline,
    ) -> Result<Command, CallError> {
        let Some(guard) = guard.filter(|_| command.subject().is_some()) else { return Ok(command) };

        // A new or restarted leader may not have applied the entry that sets the level.
        if !self.replica.has_applied_earlier_terms() {
            Box::pin(self.reader.read_urgently(deadline)).await?;
        }
        let level = self.replica.with_state(|state| state.feature_level);
        Ok(if level >= GUARDS_LEVEL { command.guarded(guard) } else { command })
    }

    async fn propose_unless_refused(
        &self,
        command: Command,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<Written, CallError> {
        if let Some(refused) = self.refusal(&command, caller, self.refuses_growth().as_deref()) {
            return refused;
        }
        let written = self.proposer.propose(command, caller, deadline).await?;
        self.replica.set_recovered();
        Ok(written)
    }

    /// Proposes many commands of one caller. Returns one result for each, in the same order; urgent
    /// commands may be applied first.
    pub async fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Vec<Result<Written, CallError>> {
        if let Err(error) = self.wait_until_decidable(&commands, deadline).await {
            return commands.iter().map(|_| Err(error.clone())).collect();
        }

        let low_space = self.refuses_growth();
        let mut admitted = Vec::with_capacity(commands.len());
        // The answer for each command that is refused without a proposal.
        let mut refused = Vec::with_capacity(commands.len());
        for command in commands {
            let answer = self.refusal(&command, caller, low_space.as_deref());
            if answer.is_none() {
                admitted.push(command);
            }
            refused.push(answer);
        }

        let proposed = self.proposer.propose_all(admitted, caller, deadline).await;
        if proposed.iter().any(Result::is_ok) {
            self.replica.set_recovered();
        }

        let mut proposed = proposed.into_iter();
        let mut next = || proposed.next().expect("as many answers as commands");
        refused.into_iter().map(|answer| answer.unwrap_or_else(&mut next)).collect()
    }

    /// Fails if this node would refuse to propose the command now.
    pub fn check_admitted(
        &self,
        command: &Command,
        caller: Option<&Arc<Principal>>,
    ) -> Result<(), CallError> {
        self.refusal(command, caller, self.refuses_growth().as_deref()).transpose().map(drop)
    }

    /// Fails if this node must not hand a grant of the queue to its holder.
    pub async fn admit_handover(&self, deadline: Deadline) -> Result<(), CallError> {
        if self.gate.is_starting() {
            Box::pin(self.gate.wait_for_start(deadline)).await?;
        }
        self.gate.refusal().map_or(Ok(()), |why| Err(CallError::NotReady(why)))
    }

    /// Waits until this node has the facts with which it admits or refuses the commands.
    async fn wait_until_decidable(
        &self,
        commands: &[Command],
        deadline: Deadline,
    ) -> Result<(), CallError> {
        // A new or restarted leader must apply the entries that may raise its feature level.
        // Otherwise it would refuse commands of a level that the cluster has.
        let level = || self.replica.with_state(|state| state.feature_level);
        if !self.replica.has_applied_earlier_terms() && level() < portwarden_table::FEATURE_LEVEL {
            Box::pin(self.reader.read(deadline)).await?;
        }

        if self.gate.is_starting() && commands.iter().any(|command| self.grants(command)) {
            Box::pin(self.gate.wait_for_start(deadline)).await?;
        }
        Ok(())
    }

    fn grants(&self, command: &Command) -> bool {
        self.replica.with_state(|state| grants(command, state))
    }

    /// Returns the answer to a command that must not be proposed. `low_space` is the result of
    /// [`Writer::refuses_growth`].
    fn refusal(
        &self,
        command: &Command,
        caller: Option<&Arc<Principal>>,
        low_space: Option<&str>,
    ) -> Option<Result<Written, CallError>> {
        let plain = command.unguarded();
        if let Some(throttled) = caller.and_then(|caller| self.throttle.refusal(caller, plain)) {
            return Some(Err(throttled));
        }

        if let Some(why) = self.gate.refusal()
            && self.grants(command)
        {
            metrics::counter!("portwarden_proposals_refused_total", "reason" => "wrong_cluster")
                .increment(1);
            return Some(Err(CallError::NotReady(why)));
        }

        if let Some(why) = low_space
            && self.replica.with_state(|state| disk_space::grows(plain, state))
        {
            metrics::counter!("portwarden_proposals_refused_total", "reason" => "low_space")
                .increment(1);
            let retry_after = disk_space::RETRY_AFTER;
            return Some(Err(CallError::LowSpace { why: why.into(), retry_after }));
        }

        self.refuse_above_level(command).map(Ok)
    }

    /// Returns the refusal of a command whose feature level the cluster has not reached. The
    /// command must not enter the log, because members with an older version could not decode it.
    fn refuse_above_level(&self, command: &Command) -> Option<Written> {
        // Most commands do not need the lock of the table.
        command.check_level(portwarden_table::FEATURE_LEVEL_MIN).err()?;
        self.replica.with_state(|state| {
            let outcome = Err(command.check_level(state.feature_level).err()?);
            let applied = Applied { revision: state.revision, outcome };
            Some(Written { applied, specs: Arc::default() })
        })
    }

    /// Returns why commands that make the table grow are refused now, or `None` if they are not.
    pub fn refuses_growth(&self) -> Option<String> {
        if !self.space.any_low() {
            return None;
        }
        let membership = self.replica.metrics().membership_config;
        let voters: Vec<_> = membership.membership().voter_ids().collect();
        self.space.refusal(self.replica.id(), &voters)
    }
}
