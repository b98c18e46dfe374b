//! The settings of one `run`.

use std::ffi::OsString;
use std::time::Duration;

use hyper::http::uri::PathAndQuery;
use portwarden_proto::v1;

use super::container::ContainerSource;

/// The log target of the lines that show the user the place in the queue, the grant, and a requested stop.
pub const SUMMARY_TARGET: &str = "portwarden_run::summary";
/// How long `run` retries after transient errors if the job has no time limit.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

/// The program to run, what it needs, and the time limits.
pub struct Job {
    /// The ports and GPUs to allocate. `run` fills in the lease.
    pub claim: v1::Claim,
    /// The program and its arguments; not empty.
    pub command: Vec<OsString>,
    /// How to find the container that the command starts, if it starts one.
    pub contained: Option<ContainerSource>,
    /// How long to wait for the ports and GPUs, in the queue and after transient errors. `None`: the wait in the queue
    /// has no limit.
    pub wait: Option<Duration>,
    /// The priority, the preemptibility and the time limit of each request. `run` adds the claim and the waiting lease.
    pub terms: v1::AllocateRequest,
    /// Whether the program starts again after a preemption.
    pub requeue: bool,
    /// How many port conflicts to report before giving up. After each one, the cluster grants another port.
    pub retries: u32,
    pub lease_ttl: Duration,
    /// `None`: [`OnLeaseLost::Keep`] if the worker has an agent, else [`OnLeaseLost::Stop`].
    pub on_lease_lost: Option<OnLeaseLost>,
    /// How long the program may take until it is ready.
    pub start_timeout: Duration,
    pub ready: Ready,
    /// The HTTP path at the first port that must respond with success before the allocation is confirmed.
    pub ready_path: Option<PathAndQuery>,
    /// Time between a request to stop and SIGTERM to the program, in which load balancers can remove the instance.
    pub stop_delay: Duration,
    /// Time between SIGTERM and SIGKILL when `run` itself stops the program or its orphaned processes.
    pub stop_grace: Duration,
    /// Whether a program without an allocated GPU sees all GPUs of the host.
    pub all_gpus_visible: bool,
}

impl Job {
    /// How long to retry after transient errors.
    pub(super) fn retry_timeout(&self) -> Duration {
        self.wait.unwrap_or(RETRY_TIMEOUT)
    }
}

/// Whether the program continues when its lease is lost, see [`super::tenure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLeaseLost {
    Keep,
    Stop,
}

/// The ports on which a program must listen before its allocation is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ready {
    All,
    Any,
    /// None: the allocation is confirmed as soon as the program is started.
    Started,
}
