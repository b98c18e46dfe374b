//! Allocates the ports and GPUs of a program, and retries after transient errors.
//!
//! | transient error | ends when |
//! |---|---|
//! | the worker's agent has not registered this boot yet, or the worker is LOST or UNVERIFIED | the agent reports |
//! | the remaining ports were just released | the agent has seen them closed |
//! | a `run` that was killed holds the name, a port or a GPU | its last process has ended |
//! | the holder lingers, or is on a lease that may expire | the cluster has reclaimed the allocation |
//! | another program runs in the hold with this name | its last process has ended |
//! | no node is reachable, or the cluster is low on disk space | the cluster has recovered |
//!
//! A supervisor such as systemd restarts a service after 100 ms, and gives up after five attempts. All conditions in
//! the table last longer. So `run` itself retries, for as long as [`Job::retry_timeout`] allows.
//!
//! A claim that lacks ports, GPUs or a ready worker waits in the queue instead ([`super::waiting`]).

use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, ClientError, Holding, Keeper};
use portwarden_host::Host;
use portwarden_proto::{Precondition, Reason, v1};
use tokio::time::{Instant, sleep};
use tonic::Code;
use tracing::{info, warn};

use super::predecessor::{self, Predecessor, find_remains};
use super::tenure::{self, Grant};
use super::waiting::Pending;
use super::{Job, RunError, check_host, reuse};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// The reaction to a refusal.
enum AfterRefusal {
    /// The cause is resolved: retry at once.
    Again,
    /// The name belongs to a hold, which this process has entered.
    Entered(Box<v1::Allocation>),
    /// The error is transient: retry after a delay.
    Wait(RunError),
    /// The error is permanent.
    GiveUp(RunError),
}

/// The attempts of one job to get its grant.
pub struct Reserver<'a> {
    pub client: &'a Client,
    pub host: &'a Arc<dyn Host>,
    pub keeper: &'a Keeper,
    pub job: &'a Job,
    pub pending: Pending,
}

impl Reserver<'_> {
    /// Allocates the ports and GPUs of the job on a new lease, within the limits of [`Job::wait`]. The leases of
    /// failed attempts are revoked, or expire. A caller that drops the future should call [`Pending::leave`].
    pub async fn reserve(&mut self) -> Result<Grant, RunError> {
        let Reserver { client, host, keeper, job, .. } = *self;
        let mut began = Instant::now();
        let deadline = job.wait.map(|wait| began + wait);
        let mut last_warning = String::new();
        loop {
            let refused = match self.attempt(deadline).await {
                Ok(grant) => return Ok(grant),
                Err(refused) => refused,
            };
            // If the outcome is unknown, the allocation may still exist. The next attempt then finds it under its name.
            self.pending.leave(client).await;
            if matches!(refused, RunError::PlaceLost)
                && deadline.is_none_or(|at| Instant::now() < at)
            {
                warn!("{refused}; submitting it again");
                // Without a limit for the whole wait, the time in the queue does not count for the retries.
                began = if deadline.is_none() { Instant::now() } else { began };
                continue;
            }
            let why = match self.after_refusal(refused).await {
                AfterRefusal::Again => continue,
                AfterRefusal::Entered(held) => {
                    let has_agent = check_host(client, &**host, &held.worker).await?;
                    let lease = keeper.grant(job.lease_ttl).await?;
                    let (keeper, requested_at) = (keeper.clone(), keeper.now());
                    return Ok(Grant { keeper, lease, requested_at, held: *held, has_agent });
                }
                AfterRefusal::GiveUp(error) => return Err(error),
                AfterRefusal::Wait(error) => error,
            };
            let left = job.retry_timeout().saturating_sub(began.elapsed());
            if left.is_zero() {
                return Err(why);
            }
            let text = why.to_string();
            if text != last_warning {
                let seconds = left.as_secs();
                warn!("allocation not possible yet; retrying for up to {seconds} s: {text}");
                last_warning = text;
            }
            sleep(PAUSE.min(left)).await;
        }
    }

    /// Tries once to allocate on a new lease. After an error, the caller must call [`Pending::leave`].
    async fn attempt(&mut self, deadline: Option<Instant>) -> Result<Grant, RunError> {
        let Reserver { client, host, keeper, job, .. } = *self;
        let check_named_worker = async {
            match &job.claim.placement {
                Some(v1::claim::Placement::Worker(worker)) => {
                    check_host(client, &**host, worker).await.map(Some)
                }
                _ => Ok(None),
            }
        };
        let (has_agent, lease) = tokio::join!(check_named_worker, keeper.grant(job.lease_ttl));
        self.pending.lease = lease.as_ref().ok().map(Holding::id);
        let (has_agent, mut lease) = (has_agent?, lease?);
        let known_revision = client.known_revision().await?;
        let uid = predecessor::uid(client.new_uid(), job.contained.is_some());
        let claim = v1::Claim { lease: lease.id(), uid, known_revision, ..job.claim.clone() };
        let wait_lease = if job.wait == Some(Duration::ZERO) { 0 } else { claim.lease };
        let request = v1::AllocateRequest { claims: vec![claim], wait_lease, ..job.terms.clone() };
        let (held, requested_at) =
            self.pending.allocate(client, keeper, request, &mut lease, deadline).await?;
        let has_agent = match has_agent {
            Some(has_agent) => Ok(has_agent),
            None => check_host(client, &**host, &held.worker).await,
        };
        if has_agent.is_err() {
            // If this fails, the allocation ends after its lease.
            let _ = tenure::release_allocation(client, &held, None).await;
        }
        Ok(Grant { keeper: keeper.clone(), lease, requested_at, held, has_agent: has_agent? })
    }

    /// Decides whether to retry after a refusal.
    async fn after_refusal(&self, refused: RunError) -> AfterRefusal {
        let error = match &refused {
            RunError::Call(error) => error,
            RunError::AgentBehind(_) => return AfterRefusal::Wait(refused),
            _ => return AfterRefusal::GiveUp(refused),
        };
        let is_transient = match (error, error.reason()) {
            (ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. }, _) => true,
            (_, Some(Reason::PortsClosing | Reason::LowSpace)) => true,
            (ClientError::Refused(why), Some(Reason::UidExpired)) => {
                // The next attempt uses a new uid and this revision.
                self.client.record_revision(why.uid_expired_at().unwrap_or(0));
                true
            }
            (_, Some(Reason::NameTaken)) => return self.take_over_name(refused).await,
            (ClientError::Refused(why), Some(Reason::Capacity)) => {
                let holders = why.details.error_info().and_then(|it| it.metadata.get("holders"));
                self.any_holder_may_end(holders.map_or("", String::as_str)).await
            }
            (ClientError::Refused(why), _) if why.is_for(Precondition::WorkerNotReady) => {
                waits_for_agent(self.client, self.job).await
            }
            _ => false,
        };
        if is_transient { AfterRefusal::Wait(refused) } else { AfterRefusal::GiveUp(refused) }
    }

    /// Whether one of these allocations may end soon: it lingers, or it belongs to a `run` whose processes have all
    /// ended. `holders` has their names, separated by commas.
    async fn any_holder_may_end(&self, holders: &str) -> bool {
        for name in holders.split(',').filter(|name| !name.is_empty()) {
            let held = match self.client.get(name, None).await {
                Ok(answer) => answer.allocation.unwrap_or_default(),
                // The allocation has just ended.
                Err(error) if error.code() == Some(Code::NotFound) => return true,
                Err(_) => continue,
            };
            if !held.is_hold()
                && (held.phase() == v1::Phase::Lingering
                    || find_remains(held, self.host).await == Predecessor::Nothing)
            {
                return true;
            }
        }
        false
    }

    /// Handles a name that is already allocated. If the holder is an earlier `run` on this host whose processes have all
    /// ended, its allocation is released, and the job can have the name at once. The same holds for a waiting request.
    async fn take_over_name(&self, refused: RunError) -> AfterRefusal {
        let client = self.client;
        let name = &self.job.claim.name;
        let held = match client.get(name, None).await {
            Ok(answer) => answer.allocation.unwrap_or_default(),
            Err(ClientError::Refused(why)) if why.status.code() == Code::NotFound => {
                let Some((uid, _)) = why.waiting_request() else { return AfterRefusal::Again };
                v1::Allocation { name: name.clone(), uid: uid.into(), ..Default::default() }
            }
            Err(_) => return AfterRefusal::Wait(refused),
        };
        if held.is_hold() {
            return self.enter_hold(refused).await;
        }
        match find_remains(held.clone(), self.host).await {
            Predecessor::Nothing | Predecessor::Own => {
                let released = match held.phase() {
                    // The request has no phase while it waits.
                    v1::Phase::Unspecified => {
                        let claim = v1::ClaimId { name: name.clone(), uid: held.uid.clone() };
                        client.cancel(&[claim]).await.map(drop)
                    }
                    _ => tenure::release_allocation(client, &held, None).await.map(drop),
                };
                match released {
                    Ok(()) => {
                        let token = held.token;
                        info!(
                            name,
                            token, "released the allocation of an earlier run that has ended"
                        );
                        AfterRefusal::Again
                    }
                    Err(error) => AfterRefusal::Wait(error.into()),
                }
            }
            Predecessor::Supervisor(pid) => AfterRefusal::GiveUp(RunError::Held(format!(
                "{name} is held by another `portwarden run` on this host that is still running \
                 (process {pid})"
            ))),
            Predecessor::Remains(what) => AfterRefusal::Wait(RunError::Held(format!(
                "{name} is held by an earlier `portwarden run` that was killed and has left this \
                 behind: {what}"
            ))),
            // A BOUND allocation without a lease never expires, so waiting for it is useless.
            Predecessor::Unknown if held.phase() == v1::Phase::Bound && held.lease == 0 => {
                AfterRefusal::GiveUp(refused)
            }
            Predecessor::Unknown => AfterRefusal::Wait(refused),
        }
    }

    /// Handles a name that belongs to a hold.
    async fn enter_hold(&self, refused: RunError) -> AfterRefusal {
        let entered = match reuse::find_hold(self.client, &self.job.claim).await {
            Ok(Some(held)) => reuse::enter(self.client, self.host, held).await,
            // The hold is ending, or belongs to another caller.
            Ok(None) => return AfterRefusal::Wait(refused),
            Err(error) => Err(error),
        };
        match entered {
            Ok(Some(held)) => AfterRefusal::Entered(Box::new(held)),
            Ok(None) => {
                let name = &self.job.claim.name;
                AfterRefusal::Wait(RunError::Held(format!(
                    "another program may still run in {name}"
                )))
            }
            Err(error @ (RunError::Call(_) | RunError::AgentBehind(_))) => {
                AfterRefusal::Wait(error)
            }
            Err(error) => AfterRefusal::GiveUp(error),
        }
    }
}

/// Whether the job names a worker that becomes ready as soon as its agent reports. A worker that an operator has
/// cordoned does not.
async fn waits_for_agent(client: &Client, job: &Job) -> bool {
    let Some(v1::claim::Placement::Worker(name)) = &job.claim.placement else { return false };
    let found = client.worker_get(name, None).await.ok().and_then(|answer| answer.worker);
    // The worker may have become ready since the refusal.
    found.is_some_and(|worker| {
        use v1::WorkerPhase::{Lost, Ready, Unverified};
        matches!(worker.phase(), Lost | Unverified | Ready)
    })
}
