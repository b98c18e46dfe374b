//! The sweeper runs on the leader. It receives the reports of the agents, called samples, and frees
//! ports and GPUs whose holders are gone.
//!
//! An agent sends a sample of its worker every few seconds. [`evidence`] compares the sample with
//! the table, and decides what the samples so far prove: for example, that a process has ended. The
//! sweeper proposes the resulting commands in the background, so the agent does not wait for them.
//!
//! - A new leader starts without any counts.
//! - Every command names the version that the evidence is about. The table refuses it after any
//!   later change.
//! - The cost of a sample is proportional to the size of its worker.

mod evidence;
pub(crate) mod idle;
mod instances;
mod lost_grants;
mod report;
pub(crate) mod samples;
#[cfg(test)]
mod tests;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metrics::counter;
use portwarden_proto::v1;
use portwarden_table::{
    Actor, Allocation, Applied, Command, Millis, Revision, State, Worker, WorkerIdentity,
    WorkerName, WorkerPhase,
};
use tokio::time::Instant;
use tracing::{info, warn};

pub use self::lost_grants::LostGrant;
use self::report::SampleContext;
pub use self::report::{Drift, GpuUse, InUse, Sample};
use self::samples::Samples;
use super::timer_queue::Timers;
use crate::common::config::Lifecycle;
use crate::common::outcome::{CallError, Deadline};
use crate::replica::Replica;
use crate::requests::{Reader, Writer};

/// Timeout of a proposal. If it fails, the next sample leads to the same command again.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The leader's response to a sample that it has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportAck {
    /// Why the sample does not count as evidence, if it does not.
    pub ignored: Option<&'static str>,
    /// The revision of the leader's table.
    pub revision: Revision,

    /// After how long without a report the worker is marked lost.
    pub lost_after: Millis,
}

/// Why the leader rejects a sample.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("there is no worker {0}")]
    NoWorker(WorkerName),
    #[error(
        "worker {worker} is registered as {}, but the agent reports as {}",
        describe(.held.as_ref()),
        describe(Some(.given))
    )]
    OtherIdentity { worker: WorkerName, held: Option<WorkerIdentity>, given: WorkerIdentity },
}

fn describe(identity: Option<&WorkerIdentity>) -> String {
    identity.map_or("a worker without an agent".into(), WorkerIdentity::to_string)
}

pub(crate) struct Sweeper {
    lifecycle: Lifecycle,
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    timers: Timers,
    samples: Samples,
}

impl Sweeper {
    pub fn new(
        lifecycle: Lifecycle,
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        writer: Arc<Writer>,
        timers: Timers,
        samples: Samples,
    ) -> Sweeper {
        Sweeper { lifecycle, replica, reader, writer, timers, samples }
    }

    /// Returns the usage of the GPUs of a worker in `state`. Only the leader has any.
    pub fn usage(&self, state: &State, worker: &Worker) -> v1::WorkerUsage {
        let last = self.samples.sweeps().measurement(&worker.name);
        usage::of_worker(state, worker, last.as_deref(), self.lifecycle.worker_lost_after)
    }

    /// Returns the ports of an allocation on which its worker's last sample has shown no listener.
    /// Only the leader has samples, and that of a lost worker does not count.
    pub fn closed_ports_of(&self, held: &Allocation) -> Vec<u16> {
        let last = self.samples.sweeps().measurement(&held.worker);
        let last = last.filter(|last| last.received.elapsed() <= self.lifecycle.worker_lost_after);
        last.map(|last| last.closed_ports_of(held)).unwrap_or_default()
    }

    /// Returns the agent's reasons if a worker lacks GPUs that have never worked. Only the leader
    /// has them.
    pub fn why_gpus_are_missing(&self, worker: &WorkerName) -> Option<String> {
        self.samples.sweeps().why_gpus_are_missing(worker)
    }

    /// Waits for the first sample that was taken after the allocation's last change. Returns true
    /// if it shows that the GPUs are vacant, and that no process has the allocation's variables.
    /// Without an agent that reports, the call never returns.
    pub async fn is_vacated(&self, held: Arc<Allocation>) -> bool {
        let verdict = self.samples.sweeps().ask_if_vacated(held);
        verdict.await.unwrap_or(false)
    }

    /// Accepts a sample of an agent. Works only on the leader. The commands that follow from the
    /// sample are proposed in the background.
    #[expect(clippy::result_large_err, reason = "an agent reports only every few seconds")]
    pub async fn report(
        &self,
        sample: Sample,
        deadline: Deadline,
    ) -> Result<ReportAck, ReportError> {
        let counted = |result: &'static str| {
            counter!("portwarden_reports_total", "result" => result).increment(1);
        };

        // A linearizable read proves that this node still leads. An agent must not keep reporting
        // to a deposed leader.
        let state = &self.reader.read(deadline).await?.state;
        let Some(worker) = state.worker(&sample.worker) else {
            counted("unknown_worker");
            return Err(ReportError::NoWorker(sample.worker));
        };

        let own = worker.spec.identity.as_ref();
        let Some(own) = own.filter(|own| own.is_same_namespace(&sample.identity)) else {
            counted("other_identity");
            let held = worker.spec.identity.clone();
            let given = sample.identity;
            return Err(ReportError::OtherIdentity { worker: sample.worker, held, given });
        };
        // The agent may report the same namespace with another machine id, or with a cookie that
        // the table lacks. The table's identity counts.
        let mut sample = Sample { identity: own.clone(), ..sample };
        lost_grants::withhold(&mut sample);

        let under = self.timers.leader().ok_or(CallError::NotLeader { leader: None })?;
        let lifecycle = &self.lifecycle;
        let now = Instant::now();
        let context = SampleContext { state, worker, sample: &sample, lifecycle, under, now };
        let evaluated = self.samples.sweeps().evaluate(context);
        counted(if evaluated.is_ok() { "counted" } else { "ignored" });
        let ignored = evaluated.as_ref().err().copied();

        // The evidence comes first, so that a worker that returns does not grant a GPU that has
        // failed meanwhile.
        let mut commands = evaluated.unwrap_or_default();
        // An agent without samples would miss foreign ports and failed GPUs, so its worker gets no
        // new allocations.
        if !sample.has_failed() {
            let can_be_ready = self.timers.agent_reported(worker);
            let was_silent = match worker.phase {
                WorkerPhase::Unverified => {
                    state.allocations_on(worker, None).any(|held| held.observed.worker_lost)
                }
                phase => phase == WorkerPhase::Lost,
            };
            if was_silent && can_be_ready {
                let name = worker.name.clone();
                let phase = WorkerPhase::Ready;
                commands.push(Command::SetWorkerPhase { name, phase, by: Actor::Leader(under) });
            }
        }
        self.propose_in_background(sample.worker, commands);

        let lost_after = Millis::from(lifecycle.worker_lost_after);
        Ok(ReportAck { ignored, revision: state.revision, lost_after })
    }

    /// Marks a worker as lost if its record has another boot than `boot_id`, so that a new agent
    /// can take it over at once.
    ///
    /// The caller must know that no other machine can reach the cluster. Otherwise that boot could
    /// be a running clone.
    pub async fn lose_earlier_boot(
        &self,
        worker: WorkerName,
        boot_id: &str,
    ) -> Result<(), CallError> {
        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        self.replica.route(deadline).await?;
        let state = &self.reader.read(deadline).await?.state;
        let identity = state.worker(&worker).and_then(|worker| worker.spec.identity.as_ref());
        if identity.is_some_and(|identity| identity.boot_id != boot_id) {
            let by =
                Actor::Leader(self.replica.leads().ok_or(CallError::NotLeader { leader: None })?);
            let lost = Command::SetWorkerPhase { name: worker, phase: WorkerPhase::Lost, by };
            self.writer.propose(lost, deadline).await?;
        }
        Ok(())
    }

    /// Proposes commands in the background.
    fn propose_in_background(&self, worker: WorkerName, commands: Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        self.samples.sweeps().set_proposing(&worker, true);
        let writer = self.writer.clone();
        let samples = self.samples.clone();
        tokio::spawn(async move {
            join_all(commands.into_iter().map(|command| propose(&writer, command))).await;
            samples.sweeps().set_proposing(&worker, false);
        });
    }
}

/// Proposes one command, and logs the result.
async fn propose(writer: &Writer, command: Command) {
    let kind = command.kind();
    let written = writer.propose(command, Instant::now() + PROPOSE_TIMEOUT).await;
    match written.map(|written| written.applied) {
        Ok(Applied { outcome: Ok(_), revision }) => {
            info!(kind, %revision, "applied a change proven by agent reports");
        }
        Ok(Applied { outcome: Err(why), .. }) => {
            info!(kind, %why, "evidence is outdated: the table has changed");
        }
        Err(why) => warn!(kind, %why, "cannot propose a change proven by agent reports"),
    }
}
