//! Keeps an allocation while its program runs.
//!
//! Normally, [`Keeper`] renews the lease in the background, and this module only waits. If the
//! cluster is unreachable, the lease expires. The reaction depends on [`OnLeaseLost`]:
//!
//! - `Keep`, for a worker with an agent: the allocation lingers, and the cluster does not reuse its
//!   ports while the agent sees the program. So the program continues. As soon as the cluster
//!   responds, `run` grants a new lease and confirms the allocation again with its token.
//!   [`Monitor`] decides whether the program must stop.
//! - `Stop`, for a worker without an agent: the cluster reuses the ports as soon as the lease
//!   expires, so the program must have ended before. It receives SIGTERM when a third of the TTL is
//!   left, and SIGKILL when a tenth is left. Both times count from the moment at which the last
//!   successful keepalive was sent.
//!
//! A worker without an agent has a second deadline: the cluster also reuses the ports of a start
//! that is not confirmed in time. The program is stopped before that deadline, too, which counts
//! from the request for the ports.

use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, ClientError, Holding, Keeper, LeaseStatus};
use portwarden_probes::loopback;
use portwarden_proto::{MASTER_PORT, v1};
use portwarden_util::RepeatedWarning;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::{debug, info, warn};

use super::deadlines::Deadlines;
use super::error::RunError;
use super::gang::Membership;
use super::monitor::{Monitor, stop_reason};
use super::ports::{self, probe_ports};
use super::position::Position;
use super::spec::{JobSpec, OnLeaseLost};

/// Pause between two attempts to confirm the allocation.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Longest wait for the cluster before a suspended program continues or is killed.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the cluster to set a mark on an allocation whose program ends.
const MARK_TIMEOUT: Duration = Duration::from_secs(3);
/// The remaining time at which the program receives SIGTERM, and at which it receives SIGKILL.
const TERM_MARGIN: Margin = Margin { fraction: 3, unconfirmed_max: Duration::from_secs(30) };
const KILL_MARGIN: Margin = Margin { fraction: 10, unconfirmed_max: Duration::from_secs(10) };
/// A safety margin before a deadline: one `fraction`th of the lease's TTL or of the time for the
/// confirmation. For the confirmation it is `unconfirmed_max` at most.
struct Margin {
    fraction: u32,
    unconfirmed_max: Duration,
}

/// Longest sleep before the deadline is computed again. The keeper's clock may have jumped, for
/// example after a suspension.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// An allocation on a lease that this process renews.
pub struct Grant {
    pub(super) keeper: Keeper,
    pub(super) lease: Holding,
    /// A time of the keeper's clock before the start of the confirm deadline.
    pub(super) requested_at: Duration,
    pub(super) held: v1::Allocation,
    /// Whether the worker has an agent.
    pub(super) has_agent: bool,
    pub(super) position: Option<Position>,
    pub(super) gang: Option<Membership>,
}

impl Grant {
    pub fn allocation(&self) -> &v1::Allocation {
        &self.held
    }

    /// Replaces the ports that are in use. The other ranks of a gang get their numbers, so they
    /// cannot change later.
    pub async fn settle_ports(&mut self, client: &Client, job: &JobSpec) -> Result<(), RunError> {
        ports::settle(client, job, &mut self.held).await
    }

    /// Makes the program of this grant a rank of a gang.
    pub fn join(self, position: Position, gang: Membership) -> Grant {
        Grant { position: Some(position), gang: Some(gang), ..self }
    }

    /// Gives up a grant in which no program was started. A hold stays. If the release fails, the
    /// allocation lingers until the agent has seen this process end.
    pub async fn give_back(self, client: &Client) {
        if !self.held.is_hold()
            && let Err(error) = release_allocation(client, &self.held, None).await
        {
            debug!(%error, "cannot release the unused grant");
        }
        revoke(client, self.lease.id()).await;
    }
}

/// This process as the holder of an allocation: its lease, and the deadlines that follow from both.
pub struct Holder {
    pub client: Client,
    keeper: Keeper,
    pub lease: Holding,
    on_lease_lost: OnLeaseLost,
    /// When the ports were requested, by the keeper's clock. The cluster's deadline for the
    /// confirmation counts from a later moment, so this one is safe.
    requested_at: Duration,
    /// The allocation as the cluster last returned it.
    pub held: v1::Allocation,
    /// The loopback ports to record before each confirmation.
    pub loopback_ports: Vec<u32>,
    pub deadlines: Deadlines,
    /// Set for a rank of a job or a server, whose ports can then no longer change.
    pub position: Option<Position>,
    /// Set for a rank of a job.
    pub gang: Option<Membership>,
    /// [`Monitor`] signals that the cluster was restored from a backup, which may lack the
    /// confirmation.
    restored: Arc<Notify>,
}

impl Holder {
    pub fn new(client: Client, grant: Grant, on_lease_lost: OnLeaseLost) -> Self {
        let Grant { keeper, lease, requested_at, held, position, gang, .. } = grant;
        let deadlines = Deadlines::default();
        deadlines.observe(&held);
        Holder {
            client,
            keeper,
            lease,
            on_lease_lost,
            requested_at,
            held,
            loopback_ports: Vec::new(),
            deadlines,
            position,
            gang,
            restored: Arc::default(),
        }
    }

    /// Restarts the time for the confirmation, because other ports are requested now.
    pub fn restart_confirm_time(&mut self) {
        self.requested_at = self.keeper.now();
    }

    /// The time for which the lease is certainly valid.
    pub fn lease_remaining(&self) -> Duration {
        match self.lease.status() {
            LeaseStatus::Held { until } => until.saturating_sub(self.keeper.now()),
            LeaseStatus::Unproven | LeaseStatus::Gone => Duration::ZERO,
        }
    }

    /// The time until the program must be killed, so that it has certainly ended before its ports
    /// are reused.
    pub fn time_until_kill(&self) -> Duration {
        self.time_until(KILL_MARGIN)
    }

    /// The time until the program must receive SIGTERM.
    fn time_until_term(&self) -> Duration {
        self.time_until(TERM_MARGIN)
    }

    /// The time until only `margin` is left before the first deadline. It is unlimited with
    /// [`OnLeaseLost::Keep`].
    fn time_until(&self, Margin { fraction, unconfirmed_max }: Margin) -> Duration {
        if self.on_lease_lost == OnLeaseLost::Keep {
            return Duration::MAX;
        }
        let lease = self.lease_remaining().saturating_sub(self.lease.ttl() / fraction);
        if self.held.phase() != v1::Phase::Reserved {
            return lease;
        }
        let within = Duration::from_millis(self.held.confirm_within_ms);
        let end = self.requested_at + within - unconfirmed_max.min(within / fraction);
        lease.min(end.saturating_sub(self.keeper.now()))
    }

    /// Whether the program must stop when the lease expires.
    pub fn stops_without_lease(&self) -> bool {
        self.on_lease_lost == OnLeaseLost::Stop
    }

    /// Checks whether a suspended program may continue. The lease was not renewed during the
    /// suspension.
    pub async fn check_after_suspension(&mut self) -> Result<(), RunError> {
        let check = async {
            while self.is_ending() && self.lease.status() != LeaseStatus::Gone {
                self.lease.changed().await;
            }
            self.refresh().await
        };
        match timeout(RESUME_TIMEOUT, check).await {
            _ if self.is_ending() => Err(RunError::LeaseEnds),
            checked => checked.unwrap_or(Ok(())),
        }
    }

    /// Whether it is too late to start a program.
    pub fn is_ending(&self) -> bool {
        self.time_until_term().is_zero()
    }

    /// Resolves when the program must receive SIGTERM.
    pub async fn wait_until_ending(&mut self) {
        loop {
            let remaining = self.time_until_term();
            if remaining.is_zero() {
                return;
            }
            tokio::select! {
                _ = self.lease.changed() => {}
                () = sleep(remaining.min(SLEEP_MAX)) => {}
            }
        }
    }

    /// Confirms the allocation, with a handle by which the worker's agent watches the program. This
    /// also revives an allocation that lingers. Retries until the cluster responds, or until the
    /// program must stop.
    pub async fn confirm(&mut self, liveness: Option<v1::Liveness>) -> Result<(), RunError> {
        let mut confirm_failure = RepeatedWarning::default();
        loop {
            let remaining = self.time_until_term();
            if remaining.is_zero() {
                return Err(RunError::LeaseEnds);
            }

            let error = match timeout(remaining, self.try_confirm(liveness.clone())).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                Err(_) => continue,
            };

            match error.code() {
                Some(Code::FailedPrecondition | Code::NotFound) => {
                    self.refresh().await?;
                }
                _ => confirm_failure.warn(&format!("cannot confirm the allocation yet: {error}")),
            }
            sleep(RETRY_PAUSE.min(self.time_until_term())).await;
        }
    }

    async fn try_confirm(&mut self, liveness: Option<v1::Liveness>) -> Result<(), ClientError> {
        // The cluster would refuse a lease that has ended.
        if self.lease.status() == LeaseStatus::Gone {
            self.lease = self.keeper.grant(self.lease.ttl()).await?;
        }
        if !self.loopback_ports.is_empty() {
            let client = self.client.with_timeout(loopback::RECORD_TIMEOUT);
            loopback::record(&client, &self.held, self.loopback_ports.clone()).await;
        }
        let answer = self.client.confirm_with(v1::ConfirmRequest {
            name: self.held.name.clone(),
            token: self.held.token,
            version: self.held.version,
            liveness,
            lease: self.lease.id(),
            ready: None,
        });
        self.held = answer.await?.allocation.unwrap_or_default();
        Ok(())
    }

    /// Reads the allocation again, because its token, its version or its lease may have changed. If
    /// it is missing, [`Monitor`] adopts the program or stops it.
    async fn refresh(&mut self) -> Result<(), RunError> {
        match find_again(&self.client, &self.held).await {
            Ok(Some(found)) => {
                self.deadlines.observe(&found);
                if let Some(reason) = stop_reason(&self.held, &found) {
                    return Err(reason);
                }
                self.held = found;
            }
            Ok(None) => debug!("another instance has the name"),
            Err(error) => debug!(%error, "cannot look up the allocation yet"),
        }
        Ok(())
    }

    /// Keeps the allocation, and returns when the program must stop.
    pub async fn keep(&mut self, liveness: Option<v1::Liveness>) -> RunError {
        if self.on_lease_lost == OnLeaseLost::Stop {
            self.wait_until_ending().await;
            return RunError::LeaseEnds;
        }

        loop {
            tokio::select! {
                status = self.lease.changed() => match status {
                    LeaseStatus::Held { .. } => continue,
                    LeaseStatus::Unproven => {
                        let lease = self.lease.id();
                        warn!(lease, "the lease was not renewed in time; the program continues");
                        continue;
                    }
                    LeaseStatus::Gone => {
                        warn!(lease = self.lease.id(), "the lease has ended; requesting a new one");
                    }
                },
                () = self.restored.notified() => {}
            }

            if let Err(lost) = self.confirm(liveness.clone()).await {
                return lost;
            }
            info!(lease = self.lease.id(), "confirmed the allocation on a new lease");
        }
    }

    /// Resolves when the program must stop although the lease is valid, for example after
    /// `portwarden stop`.
    pub fn wait_until_lost(&self) -> impl Future<Output = RunError> + use<> {
        let (client, held) = (self.client.clone(), self.held.clone());
        let monitor = Monitor::new(client, held, self.restored.clone(), self.deadlines.clone());
        let lost = monitor.run(self.lease.ttl() / 3);
        let (gang, deadlines) = (self.gang.clone(), self.deadlines.clone());
        async move {
            let Some(gang) = gang else { return lost.await };
            tokio::select! {
                biased;
                lost = lost => lost,
                halt = gang.wait_for_halt() => {
                    deadlines.share_grace(halt.grace);
                    RunError::Requested(halt.why)
                }
            }
        }
    }

    /// The allocation with the ports on which the program has to listen. It may open a rendezvous
    /// port late, or never.
    pub fn awaited(&self) -> v1::Allocation {
        let mut held = self.held.clone();
        held.ports.retain(|port| self.position.is_none() || port.name != MASTER_PORT);
        held
    }

    /// Resolves when `percent` of the grace of a stop by the cluster has passed.
    pub fn wait_for_grace(&self, percent: u32) -> impl Future<Output = ()> + use<> {
        self.deadlines.clone().wait_for_grace(self.client.clone(), self.held.clone(), percent)
    }

    /// Takes an allocation of `portwarden hold` off the lease, so that the next program can enter
    /// it. The caller ensures that the program has ended.
    pub async fn leave(self) -> Result<(), ClientError> {
        let client = &self.client;
        let lease = self.lease.id();
        // `held` is outdated if the end of the program has interrupted a confirmation.
        if let Some(found) = find_again(client, &self.held).await?
            && found.lease == lease
        {
            client.attach(&found.name, found.token, found.version, 0).await?;
        }
        revoke(client, lease).await;
        Ok(())
    }

    /// Records why the program of a handover was not ready in time. Its scheduler is on another
    /// machine, and the exit code only shows the SIGTERM that follows.
    pub async fn report_start_timeout(&self, why: &str) {
        if !self.held.is_handover() {
            return;
        }

        let marked = self.client.set_health(&self.held.name, self.held.token, Some(why));
        let result = timeout(MARK_TIMEOUT.min(self.time_until_term()), marked).await;
        debug!(?result, "tried to record why the program is not ready");
    }

    /// Takes an allocation that outlasts its program out of service discovery and out of its slot.
    /// The end of the lease does neither. A hold stays usable for its next program.
    pub async fn retire(&self) {
        let v1::Allocation { name, token, slot, ports, .. } = &self.held;
        if self.held.is_hold() || (slot.is_empty() && ports.is_empty()) {
            return;
        }

        let (client, reason) = (self.client.with_timeout(MARK_TIMEOUT), "its `run` has ended");
        let marked = if slot.is_empty() {
            client.unlist(name, *token, reason).await.map(drop)
        } else {
            client.stop(name, *token, reason).await.map(drop)
        };
        if let Err(error) = marked {
            warn!(%error, "{name} may stay in service discovery until `portwarden stop {name}`");
        }
    }

    /// Releases the allocation and its lease. The caller ensures that the program has ended.
    /// Returns the stop mark that the allocation had at its end.
    ///
    /// If the release fails, the cluster reclaims the allocation later: when the lease has expired
    /// and, on a worker with an agent, the agent has seen that the program is gone.
    ///
    /// If an enforcing agent objects, only the lease ends. The allocation then lingers, as after a
    /// killed `run`.
    pub async fn release(self, exit_code: Option<u8>) -> Option<RunError> {
        let Holder { client, lease, held, .. } = &self;
        let last = match portwarden_enforce::client::finish(held).await {
            Ok(()) => {
                let released = release_allocation(client, held, exit_code).await;
                let failed = "cannot release the allocation; the cluster reclaims it after the \
                              lease has expired";
                let last = released
                    .inspect_err(|error| warn!(name = held.name, %error, "{failed}"))
                    .ok()?;
                debug!(name = held.name, "released the allocation");
                last
            }
            Err(why) => {
                warn!("{why}; {} keeps its GPUs until the agent sees them unused", held.name);
                let last = find_again(client, held).await.ok().flatten();
                self.retire().await;
                last
            }
        };

        revoke(client, lease.id()).await;
        last.and_then(|last| stop_reason(&last, &last))
    }
}

/// Releases an allocation whose processes have all ended, and reports whether its ports are closed:
/// if so, the cluster can grant them again at once. A restored cluster may have another token for
/// the allocation; then the release is retried with that one. Returns the allocation as it was,
/// unless it had already ended.
pub async fn release_allocation(
    client: &Client,
    held: &v1::Allocation,
    exit_code: Option<u8>,
) -> Result<Option<v1::Allocation>, ClientError> {
    let probed = probe_ports(&held.port_numbers());
    let closed = probed.in_use.is_none() && !probed.unknown;
    // The user may have started further programs in a hold, so only the agent can tell that its
    // GPUs are free.
    let may_run = held.is_hold() && !held.gpus.is_empty();
    let release = |token| {
        client.release_with(v1::ReleaseRequest {
            name: held.name.clone(),
            authority: Some(v1::release_request::Authority::Token(token)),
            may_run,
            closed: closed && !may_run,
            now: !may_run,
            exit_code: if may_run { None } else { exit_code.map(i32::from) },
            for_good: false,
        })
    };

    let mut released = release(held.token).await;
    if let Err(refused) = &released
        && refused.code() == Some(Code::FailedPrecondition)
        && let Ok(Some(found)) = find_again(client, held).await
    {
        released = release(found.token).await;
    }
    released.map(|response| response.allocation)
}

pub async fn revoke(client: &Client, lease: u64) {
    if let Err(error) = client.lease_revoke(lease).await {
        debug!(%error, "cannot revoke the lease; it will expire");
    }
}

/// Looks an allocation up; `None` if another instance has its name.
pub async fn find_again(
    client: &Client,
    held: &v1::Allocation,
) -> Result<Option<v1::Allocation>, ClientError> {
    let Some(found) = client.get(&held.name, None).await?.allocation else { return Ok(None) };
    Ok(is_same_or_adopted(client, held, &found).await?.then_some(found))
}

/// Like [`is_same_allocation`], but also accepts this client's adoption of `held` after a restore.
/// The original has another creator if a scheduler has handed it over, or if the client has new
/// credentials.
pub async fn is_same_or_adopted(
    client: &Client,
    held: &v1::Allocation,
    found: &v1::Allocation,
) -> Result<bool, ClientError> {
    if is_same_allocation(held, found) {
        return Ok(true);
    }
    let may_be_adopted =
        (&held.name, &held.uid) == (&found.name, &found.uid) && !found.granted_by.is_empty();
    Ok(may_be_adopted && found.granted_by == client.caller().await?)
}

/// Whether two records describe the same allocation. The token cannot tell, because a restore
/// changes it. The uid alone cannot either, because another caller can use it in a restored
/// cluster.
pub fn is_same_allocation(a: &v1::Allocation, b: &v1::Allocation) -> bool {
    (&a.name, &a.uid, &a.granted_by) == (&b.name, &b.uid, &b.granted_by)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use portwarden_table as table;

    use super::*;
    use crate::testing::{allocate_on_lease, start_node_with_worker};

    fn holder_with_keep(
        client: &Client,
        keeper: Keeper,
        lease: Holding,
        held: v1::Allocation,
    ) -> Holder {
        let requested_at = keeper.now();
        let grant = Grant {
            keeper,
            lease,
            requested_at,
            held,
            has_agent: true,
            position: None,
            gang: None,
        };
        Holder::new(client.clone(), grant, OnLeaseLost::Keep)
    }

    /// A cluster that was restored from a backup has other tokens.
    #[tokio::test]
    async fn allocation_with_a_new_token_after_a_restore_is_kept() {
        let (node, client) = start_node_with_worker().await;
        let (keeper, lease, held) = allocate_on_lease(&client, Duration::from_secs(3)).await;
        let mut holder = holder_with_keep(&client, keeper, lease, held.clone());
        holder.confirm(None).await.unwrap();
        holder.held.token = held.token + 1;
        let gone = holder.wait_until_lost();
        tokio::pin!(gone);
        assert!(timeout(Duration::from_millis(1_500), &mut gone).await.is_err());
        holder.confirm(None).await.unwrap();
        assert_eq!(holder.held.token, held.token);
        node.apply(table::Command::Release {
            name: "b".parse().unwrap(),
            facts: table::ReleaseFacts::by_operator("test"),
        })
        .await;
        assert!(matches!(gone.await, RunError::Gone(_)));
    }

    /// The ports change when somebody else reports a conflict, or when the cluster is restored from
    /// a backup that is older than a conflict.
    #[tokio::test]
    async fn program_must_stop_when_its_allocation_gets_other_ports() {
        let (_, client) = start_node_with_worker().await;
        let (keeper, lease, held) = allocate_on_lease(&client, Duration::from_secs(3)).await;
        let mut holder = holder_with_keep(&client, keeper, lease, held.clone());
        holder.confirm(None).await.unwrap();
        let gone = holder.wait_until_lost();
        let taken = held.ports[0].number;
        let version = holder.held.version;
        client.report_conflict("b", held.token, version, taken).await.unwrap();
        let RunError::Gone(why) = gone.await else { panic!("not the lease") };
        assert!(why.contains(&format!("was given ports {taken}")), "{why}");
        let Err(RunError::Gone(_)) = holder.confirm(None).await else { panic!("it was confirmed") };
        let found = client.get("b", None).await.unwrap().allocation.unwrap();
        assert_eq!(found.phase(), v1::Phase::Reserved);
    }

    #[tokio::test]
    async fn allocation_with_a_new_token_after_a_restore_is_released() {
        let (_, client) = start_node_with_worker().await;
        let (keeper, lease, held) = allocate_on_lease(&client, Duration::from_secs(60)).await;
        let before = v1::Allocation { token: held.token + 1, ..held };
        holder_with_keep(&client, keeper, lease, before).release(None).await;
        let error = client.get("b", None).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::NotFound), "{error}");
    }

    #[tokio::test]
    async fn no_program_starts_on_a_lease_that_is_about_to_end() {
        let (_, client) = start_node_with_worker().await;
        let (keeper, lease, held) = allocate_on_lease(&client, Duration::from_secs(3)).await;
        let id = lease.id();
        let mut holder = holder_with_keep(&client, keeper, lease, held);
        holder.on_lease_lost = OnLeaseLost::Stop;
        assert!(!holder.is_ending());
        client.lease_revoke(id).await.unwrap();
        holder.wait_until_ending().await;
        assert!(holder.is_ending());
        holder.on_lease_lost = OnLeaseLost::Keep;
        assert!(!holder.is_ending(), "with an agent, the allocation lingers");
    }

    /// The cluster reuses the ports at that deadline, however long the lease is.
    #[tokio::test]
    async fn unconfirmed_program_must_stop_before_the_deadline() {
        let (_, client) = start_node_with_worker().await;
        let (_, _, held) = allocate_on_lease(&client, Duration::from_secs(60)).await;
        let clock = Arc::new(AtomicU64::new(0));
        let shown = clock.clone();
        let seconds = Arc::new(move || Duration::from_secs(shown.load(Ordering::Relaxed)));
        let keeper = Keeper::start_with(client.clone(), seconds);
        let lease = keeper.grant(Duration::from_secs(86_400)).await.unwrap();
        let held = client
            .take_over_with(v1::TakeOverRequest {
                name: held.name,
                token: held.token,
                lease: lease.id(),
                force: true,
            })
            .await
            .unwrap();
        let mut holder = holder_with_keep(&client, keeper, lease, held);
        holder.on_lease_lost = OnLeaseLost::Stop;
        assert_eq!(holder.held.confirm_within_ms, 600_000);
        clock.store(569, Ordering::Relaxed);
        assert_eq!(holder.time_until_term(), Duration::from_secs(1));
        assert_eq!(holder.time_until_kill(), Duration::from_secs(21));
        clock.store(570, Ordering::Relaxed);
        holder.wait_until_ending().await;
        assert!(holder.is_ending());
        assert!(matches!(holder.confirm(None).await, Err(RunError::LeaseEnds)));
        holder.restart_confirm_time();
        assert!(!holder.is_ending(), "other ports have their own time");
        holder.confirm(None).await.unwrap();
        clock.store(6_000, Ordering::Relaxed);
        assert!(!holder.is_ending(), "it is confirmed");
    }

    #[tokio::test]
    async fn confirmation_revives_an_allocation_that_lingers() {
        let (node, client) = start_node_with_worker().await;
        let (keeper, lease, held) = allocate_on_lease(&client, Duration::from_secs(60)).await;
        let id = lease.id();
        node.apply(table::Command::Reclaim {
            name: held.name.parse().unwrap(),
            token: table::Token(held.token),
            version: table::Revision(held.version),
            ground: table::ReclaimReason::Unconfirmed,
            under: node.leader(),
        })
        .await;
        let mut holder = holder_with_keep(&client, keeper, lease, held);
        holder.confirm(None).await.unwrap();
        let found = client.get("b", None).await.unwrap().allocation.unwrap();
        assert_eq!((found.phase(), found.lease), (v1::Phase::Bound, id));
    }
}
