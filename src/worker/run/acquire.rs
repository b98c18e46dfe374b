//! The state machine that acquires a grant, for `run`, `hold` and submitted jobs (decision 38).
//!
//! ```text
//!      wait_for_grant                          collect
//! Idle -------------> Waiting -----> Granted --------> Collecting -----> a Grant, in which
//!  ^                     |              |                  |             the program may start
//!  +---------------------+--- abandon --+------------------+
//! ```
//!
//! In the stage `Granted`, the allocation is not collected yet, and no program may start in it. The
//! caller's hold with the requested name can take its place. Either one can pass to another
//! process, whose acquirer then begins with `collect`.
//!
//! A process can die in any stage. Its request and its uncollected grant end with its lease, and
//! the agent sees that the runner of a collected grant is gone.
//!
//! A claim that lacks ports, GPUs or a ready worker waits in the queue. The acquirer retries after
//! these other errors:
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
//! A supervisor such as systemd restarts a service after 100 ms, and gives up after five attempts.
//! All conditions in the table last longer. So the retries continue for as long as
//! [`GrantSpec::retry_timeout`] allows.

use std::sync::Arc;
use std::time::Duration;

use portwarden_client::error_keys as keys;
use portwarden_client::{Client, ClientError, Holding, Keeper, WaitError, Waiter};
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::{Precondition, Reason, v1};
use portwarden_table::Cause;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tracing::{debug, info, warn};

use super::error::RunError;
use super::holder::{Grant, find_again, release_allocation, revoke};
use super::machine::{Machine, check_host, find_remains};
use super::remains::Remains;
use super::reuse;
use super::spec::{GrantSpec, SUMMARY_TARGET};
use super::waiting::report_places;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout of each step of [`Acquirer::abandon`]. After it, the expiry of the lease has the same
/// effect.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(2);

/// Where the program of a grant starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Launch {
    Here,
    /// On the granted worker, which may be another machine.
    Anywhere,
    /// The grant is a hold.
    Never,
}

enum Stage {
    Idle,
    /// The cluster may have the request.
    Waiting(Box<Waiter>),
    /// Other processes may collect these grants, one for each rank.
    Granted(Vec<v1::Allocation>),
    /// This process may have collected the grant, and has started no program.
    Collecting(Box<v1::Allocation>),
}

/// The reaction to a refusal.
enum AfterRefusal {
    /// The cause is resolved: retry at once.
    Again,
    /// The name belongs to this hold of the caller.
    Hold(Box<v1::Allocation>),
    /// The error is transient: retry after a delay.
    Wait(RunError),
    /// The error is permanent.
    GiveUp(RunError),
}

/// The attempts to get one grant. The caller may drop the future of any step, and calls
/// [`Acquirer::abandon`] at the end.
pub struct Acquirer {
    /// It fails fast, because the acquirer has its own retry loop, which logs the errors.
    client: Client,
    keeper: Keeper,
    machine: Arc<dyn Machine>,
    spec: GrantSpec,
    launch: Launch,
    stage: Stage,
    /// The request waits on this lease. The grant of a `run` is on it, too.
    lease: Option<Holding>,
    /// Whether the named worker has an agent, once it is known to be this machine.
    has_agent: Option<bool>,
    /// The time from which [`GrantSpec::wait`] and the retries count.
    began: Instant,
    last_warning: String,
}

impl Acquirer {
    pub fn new(
        client: &Client,
        machine: Arc<dyn Machine>,
        spec: GrantSpec,
        launch: Launch,
    ) -> Self {
        Acquirer {
            client: client.failing_fast(),
            keeper: Keeper::start_with(client.clone(), machine.clock()),
            machine,
            spec,
            launch,
            stage: Stage::Idle,
            lease: None,
            has_agent: None,
            began: Instant::now(),
            last_warning: String::new(),
        }
    }

    /// Changes the workers of the next request.
    pub fn place(&mut self, placement: Placement) {
        self.spec.claim.placement = Some(placement);
    }

    /// Waits for a grant, and collects it for this process.
    pub async fn acquire(&mut self, has_container: bool) -> Result<Grant, RunError> {
        loop {
            let allocation = self.wait_for_grant().await?;
            match self.collect(&allocation, has_container).await {
                Err(lost @ RunError::GrantLost(_)) => warn!("{lost}; requesting it again"),
                collected => return collected,
            }
        }
    }

    /// Requests the claim until there is a grant, within the limits of [`GrantSpec::wait`]. Gives
    /// up an earlier grant.
    pub async fn wait_for_grant(&mut self) -> Result<v1::Allocation, RunError> {
        self.abandon().await;
        loop {
            let refused = match self.request().await {
                Ok(allocation) => return Ok(allocation),
                Err(refused) => refused,
            };

            // If the outcome is unknown, the allocation may still exist. The next attempt then
            // finds it under its name.
            self.abandon().await;
            match self.after_refusal(refused).await {
                AfterRefusal::Again => {}
                AfterRefusal::Hold(held) => {
                    reuse::warn_of_ignored(&self.spec, &held);
                    return Ok(*held);
                }
                AfterRefusal::Wait(error) => self.pause_after(error).await?,
                AfterRefusal::GiveUp(error) => return Err(error),
            }
        }
    }

    /// Looks up the grant that another process has requested under the name of the claim.
    pub(super) async fn find_grant(&mut self) -> Result<v1::Allocation, RunError> {
        loop {
            let found = self.client.get(&self.spec.claim.name, None).await;
            match found.map_err(RunError::Call) {
                Ok(found) => return Ok(found.allocation.unwrap_or_default()),
                Err(RunError::Call(error)) if error.code() == Some(Code::NotFound) => {
                    return Err(RunError::GrantLost(error.to_string()));
                }
                Err(error) if is_transient(&error) => self.pause_after(error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// The grants of all ranks, after [`Acquirer::wait_for_grant`] has returned that of the first
    /// one.
    pub fn allocations(&self) -> &[v1::Allocation] {
        if let Stage::Granted(allocations) = &self.stage { allocations } else { &[] }
    }

    /// Makes this process the only one that may start a program in a grant. After
    /// [`RunError::GrantLost`], the job needs another grant.
    pub async fn collect(
        &mut self,
        allocation: &v1::Allocation,
        has_container: bool,
    ) -> Result<Grant, RunError> {
        if !allocation.is_hold() {
            self.stage = Stage::Collecting(allocation.clone().into());
        }

        loop {
            let error = match self.try_collect(allocation, has_container).await {
                Ok(Some(grant)) => return Ok(grant),
                Ok(None) => {
                    RunError::Held(format!("another program may still run in {}", allocation.name))
                }
                Err(error) if is_transient(&error) => error,
                Err(RunError::Call(error))
                    if matches!(error.code(), Some(Code::NotFound | Code::FailedPrecondition)) =>
                {
                    return Err(RunError::GrantLost(error.to_string()));
                }
                Err(error) => return Err(error),
            };
            self.pause_after(error).await?;
        }
    }

    /// Gives up the request or the uncollected grant, and the lease. A hold stays, and so does a
    /// grant in which a program may run.
    pub async fn abandon(&mut self) {
        let stage = std::mem::replace(&mut self.stage, Stage::Idle);
        if !matches!(timeout(ABANDON_TIMEOUT, self.withdraw(stage)).await, Ok(Ok(()))) {
            debug!("cannot withdraw the request; it expires");
        }
        if let Some(lease) = self.lease.take() {
            let _ = timeout(ABANDON_TIMEOUT, revoke(&self.client, lease.id())).await;
        }
    }

    async fn withdraw(&self, stage: Stage) -> Result<(), ClientError> {
        let client = &self.client;
        let (allocations, own_lease) = match stage {
            Stage::Idle => return Ok(()),
            Stage::Waiting(waiter) => return waiter.cancel().await,
            Stage::Granted(allocations) => (allocations, None),
            Stage::Collecting(allocation) => {
                (vec![*allocation], self.lease.as_ref().map(Holding::id))
            }
        };

        for allocation in &allocations {
            match find_again(client, allocation).await {
                Ok(Some(found)) if Some(found.lease) == own_lease => {
                    release_allocation(client, &found, None).await?;
                }
                // The scheduler of a handover may have started another process for it.
                Ok(Some(found)) if found.uncollected && !found.is_handover() => {
                    client.cancel(&[(&found).into()]).await?;
                }
                Err(error) if error.code() != Some(Code::NotFound) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends one request on a new lease, and waits for its turn.
    async fn request(&mut self) -> Result<v1::Allocation, RunError> {
        let check_named_worker = async {
            match &self.spec.claim.placement {
                Some(Placement::Worker(worker)) if self.launch == Launch::Here => {
                    check_host(&self.client, &*self.machine, worker).await.map(Some)
                }
                _ => Ok(None),
            }
        };
        let (has_agent, lease) =
            tokio::join!(check_named_worker, self.keeper.grant(self.spec.lease_ttl));
        let wait_lease = lease.map(|lease| self.lease.insert(lease).id());
        self.has_agent = has_agent?;
        let wait_lease = wait_lease?;

        let (holder, lease) = match self.launch {
            Launch::Here | Launch::Anywhere => (self.machine.runner()?.into(), wait_lease),
            Launch::Never => (v1::Holder::HOLD, 0),
        };
        let request = self.spec.request(v1::Claim {
            known_revision: self.client.known_revision().await?,
            uid: self.client.new_uid(),
            holder: Some(holder),
            lease,
            ..self.spec.claim.clone()
        });

        let granted = match self.spec.wait {
            Some(Duration::ZERO) => self.client.submit(request).await?.allocations,
            _ => self.wait_in_queue(v1::AllocateRequest { wait_lease, ..request }).await?,
        };
        let allocation = granted.first().cloned().unwrap_or_default();
        self.stage = if allocation.is_hold() { Stage::Idle } else { Stage::Granted(granted) };
        Ok(allocation)
    }

    async fn wait_in_queue(
        &mut self,
        request: v1::AllocateRequest,
    ) -> Result<Vec<v1::Allocation>, RunError> {
        let deadline = self.deadline();
        let lease = request.wait_lease;
        self.stage = Stage::Waiting(self.keeper.wait_for(request).into());
        let Stage::Waiting(waiter) = &mut self.stage else {
            unreachable!("the stage was just set")
        };

        // The first place is always shown.
        let mut has_waited = false;
        let show = report_places(|text| {
            has_waited = true;
            info!(target: SUMMARY_TARGET, "{text}");
        });
        let granted = waiter.granted_before(deadline, show).await;

        // Without a limit for the whole wait, the time in the queue does not count for the retries.
        if has_waited && deadline.is_none() {
            self.began = Instant::now();
        }

        match granted {
            Err(WaitError::Removed(_)) if self.has_grant_expired(lease).await => {
                Err(RunError::GrantLost("it was not collected in time".into()))
            }
            granted => Ok(granted?),
        }
    }

    /// Whether the request on this lease has disappeared because its grant has expired, and not
    /// because it was stopped.
    async fn has_grant_expired(&self, lease: u64) -> bool {
        // In doubt, the stop counts.
        let Err(ClientError::Refused(why)) = self.client.get(&self.spec.claim.name, None).await
        else {
            return false;
        };
        // A token and the id of a lease are both revisions. So an earlier allocation of this name
        // has a lower token.
        let is_own = why.fact(keys::TOKEN).and_then(|token| token.parse().ok()) > Some(lease);
        is_own && why.fact(keys::CAUSE) == Some(Cause::Unconfirmed.name())
    }

    /// Returns `None` if the grant is a hold in which another program may run.
    async fn try_collect(
        &mut self,
        allocation: &v1::Allocation,
        has_container: bool,
    ) -> Result<Option<Grant>, RunError> {
        let Acquirer { client, keeper, machine, spec, lease, .. } = self;
        let has_agent = match self.has_agent {
            Some(has_agent) => has_agent,
            None => check_host(client, &**machine, &allocation.worker).await?,
        };
        let lease = match lease {
            Some(lease) => lease,
            none => none.insert(keeper.grant(spec.lease_ttl).await?),
        };

        let requested_at = keeper.now();
        let held = if allocation.is_hold() {
            let ended = || RunError::GrantLost(format!("the hold {} has ended", allocation.name));
            let found = reuse::find_hold(client, &spec.claim)
                .await?
                .filter(|hold| hold.uid == allocation.uid);
            let Some(held) = reuse::enter(client, machine, found.ok_or_else(ended)?).await? else {
                return Ok(None);
            };
            held
        } else {
            let request = v1::CollectRequest {
                name: allocation.name.clone(),
                token: allocation.token,
                lease: lease.id(),
                runner: Some(v1::Runner { has_container, ..machine.runner()? }),
                as_rank: allocation.rank.is_some(),
                ports_final: false,
            };
            client.collect_with(request).await?
        };

        if !keeper.wait_until_renewed(lease).await {
            return Err(RunError::GrantLost("its lease has ended".into()));
        }

        let keeper = keeper.clone();
        self.stage = Stage::Idle;
        Ok(self.lease.take().map(|lease| Grant {
            keeper,
            lease,
            requested_at,
            held,
            has_agent,
            position: None,
            gang: None,
        }))
    }

    fn deadline(&self) -> Option<Instant> {
        self.spec.wait.map(|wait| self.began + wait)
    }

    /// Waits before the next attempt, or returns the transient error if the time for retries is
    /// over.
    async fn pause_after(&mut self, error: RunError) -> Result<(), RunError> {
        let left = self.spec.retry_timeout().saturating_sub(self.began.elapsed());
        if left.is_zero() {
            return Err(error);
        }
        let text = error.to_string();
        if text != self.last_warning {
            let seconds = left.as_secs();
            warn!("allocation not possible yet; retrying for up to {seconds} s: {text}");
            self.last_warning = text;
        }
        sleep(PAUSE.min(left)).await;
        Ok(())
    }

    /// Decides whether to retry after a refusal.
    async fn after_refusal(&self, refused: RunError) -> AfterRefusal {
        let (error, why) = match &refused {
            RunError::PlaceLost | RunError::GrantLost(_)
                if self.deadline().is_none_or(|at| Instant::now() < at) =>
            {
                warn!("{refused}; submitting it again");
                return AfterRefusal::Again;
            }
            _ if is_transient(&refused) => return AfterRefusal::Wait(refused),
            RunError::Call(error @ ClientError::Refused(why)) => (error, why),
            _ => return AfterRefusal::GiveUp(refused),
        };

        let may_pass = match error.reason() {
            Some(Reason::UidExpired) => {
                // The next attempt uses a new uid and this revision.
                self.client.record_revision(why.uid_expired_at().unwrap_or(0));
                true
            }
            Some(Reason::NameTaken) => return self.take_over_name(refused).await,
            Some(Reason::Capacity) => self.any_holder_may_end(&why.holders()).await,
            _ => why.is_for(Precondition::WorkerNotReady) && self.waits_for_agent().await,
        };
        if may_pass { AfterRefusal::Wait(refused) } else { AfterRefusal::GiveUp(refused) }
    }

    /// Whether one of these allocations may end soon: it lingers, or it belongs to a `run` whose
    /// processes have all ended.
    async fn any_holder_may_end(&self, holders: &[&str]) -> bool {
        for name in holders {
            let held = match self.client.get(name, None).await {
                Ok(answer) => answer.allocation.unwrap_or_default(),
                // The allocation has just ended.
                Err(error) if error.code() == Some(Code::NotFound) => return true,
                Err(_) => continue,
            };
            if !held.is_hold()
                && (held.phase() == v1::Phase::Lingering
                    || find_remains(held, &self.machine).await == Remains::Nothing)
            {
                return true;
            }
        }
        false
    }

    /// Handles a name that is taken. If the holder is an earlier `run` on this host whose processes
    /// have all ended, its allocation or its request ends, and the job can have the name at once.
    async fn take_over_name(&self, refused: RunError) -> AfterRefusal {
        let client = &self.client;
        let held = match self.find_any_namesake().await {
            Ok(Some(held)) => held,
            Ok(None) => return AfterRefusal::Again,
            Err(_) => return AfterRefusal::Wait(refused),
        };

        let name = &held.name;
        if held.is_hold() && self.spec.nodes.is_some() {
            return AfterRefusal::GiveUp(RunError::Held(format!(
                "{name} is a hold, in which no job with --nodes can run; use another name"
            )));
        }
        if held.is_hold() {
            return match reuse::find_hold(client, &self.spec.claim).await {
                Ok(Some(held)) => AfterRefusal::Hold(held.into()),
                // The hold still waits, is ending, or belongs to another caller.
                Ok(None) => AfterRefusal::Wait(refused),
                Err(error @ RunError::Call(_)) => AfterRefusal::Wait(error),
                Err(error) => AfterRefusal::GiveUp(error),
            };
        }
        if held.job().is_some() && held.phase() != v1::Phase::Lingering {
            return AfterRefusal::GiveUp(RunError::Held(format!(
                "{name} is a submitted job; use another name, or end it with `portwarden stop \
                 {name}`"
            )));
        }

        match find_remains(held.clone(), &self.machine).await {
            Remains::Nothing | Remains::Own => self.release_orphaned(&held).await,
            Remains::Supervisor(pid) => AfterRefusal::GiveUp(RunError::Held(format!(
                "{name} is held by another `portwarden run` on this host that is still running \
                 (process {pid})"
            ))),
            Remains::Orphan(what) => AfterRefusal::Wait(RunError::Held(format!(
                "{name} is held by an earlier `portwarden run` that was killed and has left this \
                 behind: {what}"
            ))),
            // A BOUND allocation without a lease never expires, so waiting for it is useless.
            Remains::Unknown if held.phase() == v1::Phase::Bound && held.lease == 0 => {
                AfterRefusal::GiveUp(refused)
            }
            Remains::Unknown => AfterRefusal::Wait(refused),
        }
    }

    /// Ends the allocation or the request of an earlier `run` whose processes have all ended.
    async fn release_orphaned(&self, held: &v1::Allocation) -> AfterRefusal {
        // The earlier `run` may have passed its grant on. Unlike a release, a cancellation
        // respects that.
        let released = if held.uncollected {
            self.client.cancel(&[held.into()]).await.map(drop)
        } else {
            release_allocation(&self.client, held, None).await.map(drop)
        };
        if let Err(error) = released {
            return AfterRefusal::Wait(error.into());
        }

        let v1::Allocation { name, token, .. } = held;
        info!(name, token, "released the allocation of an earlier run that has ended");
        AfterRefusal::Again
    }

    async fn find_any_namesake(&self) -> Result<Option<v1::Allocation>, ClientError> {
        for name in self.spec.names(&self.spec.claim.name) {
            if let Some(found) = self.find_namesake(name).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the allocation with a requested name. A waiting request has no program either, so it
    /// is returned as an uncollected grant.
    async fn find_namesake(&self, name: String) -> Result<Option<v1::Allocation>, ClientError> {
        let why = match self.client.get(&name, None).await {
            Err(ClientError::Refused(why)) if why.status.code() == Code::NotFound => why,
            found => return Ok(found?.allocation),
        };
        let Some((uid, _)) = why.waiting_request() else { return Ok(None) };
        let id = v1::ClaimId { name: name.clone(), uid: uid.into() };
        let waiting = self.client.await_request(&[id], Duration::ZERO).await?.waiting;
        Ok(waiting.map(|v1::WaitingRequest { holder, .. }| v1::Allocation {
            name,
            uid: uid.into(),
            holder,
            uncollected: true,
            ..Default::default()
        }))
    }

    /// Whether the claim names a worker that becomes ready as soon as its agent reports. A worker
    /// that an operator has cordoned does not.
    async fn waits_for_agent(&self) -> bool {
        let Some(Placement::Worker(name)) = &self.spec.claim.placement else { return false };
        let found = self.client.worker_get(name, None).await.ok().and_then(|answer| answer.worker);
        // The worker may have become ready since the refusal.
        found.is_some_and(|worker| {
            use v1::WorkerPhase::{Lost, Ready, Unverified};
            matches!(worker.phase(), Lost | Unverified | Ready)
        })
    }
}

/// Whether an error is transient, whatever the step is.
fn is_transient(error: &RunError) -> bool {
    match error {
        RunError::AgentBehind(_)
        | RunError::Call(ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. }) => {
            true
        }
        RunError::Call(error) => {
            matches!(error.reason(), Some(Reason::PortsClosing | Reason::LowSpace))
        }
        _ => false,
    }
}
