//! The settings of a job, however it starts.
//!
//! `portwarden submit` stores these types. So a new field needs `#[serde(default)]`, and any other
//! change a new version of the stored format (`src/worker/jobs/spec/mod.rs`).

use std::ffi::OsString;
use std::time::Duration;

use portwarden_proto::v1;
use serde::{Deserialize, Serialize};

use super::container::ContainerSource;
use super::{program, ranks};

/// The log target of the lines that show the user the place in the queue, the grant, and a
/// requested stop.
pub const SUMMARY_TARGET: &str = "portwarden_run::summary";
/// How long `run` retries after transient errors if the job has no time limit.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

/// The ports and GPUs to request, and the settings of the request in the queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GrantSpec {
    /// Each request adds its uid, its lease and its holder.
    pub claim: v1::Claim,
    pub priority: i32,
    pub preemptible: bool,
    /// The time limit. 0: that of the quota, or none.
    pub time_ms: u64,
    /// How long to wait for the ports and GPUs, in the queue and after transient errors. `None`:
    /// the wait in the queue has no limit.
    pub wait: Option<Duration>,
    pub lease_ttl: Duration,
    /// The number of ranks of a job with `--nodes`. The claim is then that of the first one.
    pub nodes: Option<u32>,
}

impl GrantSpec {
    /// The request for a variant of the claim, with all ranks and without a waiting lease.
    pub fn request(&self, claim: v1::Claim) -> v1::AllocateRequest {
        let GrantSpec { priority, preemptible, time_ms, .. } = *self;
        v1::AllocateRequest {
            claims: match self.nodes {
                Some(count) => ranks::claims(&claim, count),
                None => vec![claim],
            },
            priority,
            preemptible,
            time_ms,
            ..Default::default()
        }
    }

    /// The names in the cluster of a job with this name, one for each rank.
    pub fn names(&self, job: &str) -> Vec<String> {
        (0..self.nodes.unwrap_or(1)).map(|rank| ranks::rank_name(job, rank)).collect()
    }

    /// How long to retry after transient errors.
    pub fn retry_timeout(&self) -> Duration {
        self.wait.unwrap_or(RETRY_TIMEOUT)
    }
}

/// The program to run, what it needs, and the time limits.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct JobSpec {
    pub grant: GrantSpec,
    /// The program and its arguments; not empty.
    pub command: Vec<OsString>,
    /// How to find the container that the command starts, if it starts one.
    pub contained: Option<ContainerSource>,
    /// Whether the program starts again after a preemption or an eviction. A submitted job also
    /// does after a reboot.
    pub requeue: bool,
    /// How many port conflicts to report before giving up. After each one, the cluster grants
    /// another port.
    pub retries: u32,
    /// `None`: [`OnLeaseLost::Keep`] if the worker has an agent, else [`OnLeaseLost::Stop`].
    pub on_lease_lost: Option<OnLeaseLost>,
    /// How long the program may take until it is ready.
    pub start_timeout: Duration,
    pub ready: Ready,
    /// The HTTP path at the first port that must respond with success before the allocation is
    /// confirmed.
    pub ready_path: Option<String>,
    /// A shell command that must exit with 0, in place of that request.
    #[serde(default)]
    pub ready_command: Option<String>,
    /// How long the check may fail later, until the allocation is marked as unhealthy. `None`: the
    /// checks end once the program is ready.
    #[serde(default)]
    pub unhealthy_after: Option<Duration>,
    /// Time between the notice to stop and SIGTERM, in which a training can save, and load
    /// balancers can remove a server.
    pub stop_delay: Duration,
    /// Time between SIGTERM and SIGKILL when `run` itself stops the program or its orphaned
    /// processes. `None`: the whole grace if the cluster stops the program, and else 10 s.
    pub stop_grace: Option<Duration>,
    /// Whether a program without an allocated GPU sees all GPUs of the host.
    pub all_gpus_visible: bool,
    /// The result of [`crate::may_span_machines`]. torchrun then keeps its default port.
    #[serde(default)]
    pub may_span_machines: bool,
}

impl JobSpec {
    /// Checks that the claim has the ports and GPUs which the commands name in placeholders, and
    /// that no container escapes the grant.
    pub fn check_commands(&self) -> Result<(), String> {
        program::check(&self.command, &self.grant.claim)?;
        self.check_containers()?;

        let Some(ready_command) = &self.ready_command else { return Ok(()) };
        let words = [OsString::from(ready_command)];
        if program::names_cidfile(&words) {
            return Err("--ready-command cannot use {cidfile}; give the container a name".into());
        }
        program::check(&words, &self.grant.claim)
    }
}

/// Whether the program continues when its lease is lost, see [`super::holder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnLeaseLost {
    Keep,
    Stop,
}

/// The ports on which a program must listen before its allocation is confirmed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ready {
    #[default]
    All,
    Any,
    /// None: the allocation is confirmed as soon as the program is started.
    Started,
}
