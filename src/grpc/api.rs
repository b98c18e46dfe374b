//! The state that all calls of one node share.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use portwarden_identity::{Principal, Role};
use portwarden_net::connections::Caller;
use portwarden_net::tls::{MachineCertificates, MachineRequest};
use portwarden_proto::v1;
use portwarden_runtime::guard;
use portwarden_server::backups::Pieces;
use portwarden_server::leader::membership::{MemberChange, NotChanged};
use portwarden_server::leader::sweeper::{ReportAck, ReportError, Sample};
use portwarden_server::watch::Hub;
use portwarden_server::{
    CallError, CertifyError, Deadline, ForwardError, Node, NodeId, StatusReport, Written,
};
use portwarden_table::{
    Allocation, Command, LeaseId, Millis, Revision, Specs, State, TokenHash, WorkerName,
};
use prost::bytes::Bytes;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::convert::{self, FindSpec};
use super::errors;
use super::large_responses::Builders;
use super::limits::{CALLS_IN_FLIGHT_MAX, URGENT_CALLS_MAX};
use super::pagination::{PageToken, VIEWS_EXPIRE_EVERY, Views};
use super::telemetry::DenialLog;

/// The first message of a backup, and the stream of the remaining data.
pub type Backup = (v1::SnapshotChunk, Pieces);

/// The methods of a [`Node`] that the services use. Each one calls the method of the same name on
/// the node. Tests override them to produce failures that a real node rarely shows.
#[tonic::async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the node that the other methods call.
    fn node(&self) -> &Node;

    fn id(&self) -> NodeId {
        self.node().id()
    }
    fn check_member(&self) -> Result<(), CallError> {
        self.node().check_member()
    }
    fn mark_urgent_refused(&self) {
        self.node().mark_urgent_refused();
    }
    async fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Vec<Result<Written, CallError>> {
        self.node().propose_all(commands, caller, deadline).await
    }
    fn token_caller(&self, token: &TokenHash) -> Option<Arc<Principal>> {
        self.node().token_caller(token)
    }
    async fn read(&self, deadline: Deadline) -> Result<State, CallError> {
        self.node().read(deadline).await
    }
    async fn read_urgently(&self, deadline: Deadline) -> Result<State, CallError> {
        self.node().read_urgently(deadline).await
    }
    async fn read_stale(&self, min: Revision, deadline: Deadline) -> Result<State, CallError> {
        self.node().read_stale(min, deadline).await
    }
    fn specs_of(&self, workers: &BTreeSet<&WorkerName>) -> Specs {
        self.node().specs_of(workers)
    }
    async fn route(&self, deadline: Deadline) -> Result<Option<NodeId>, CallError> {
        self.node().route(deadline).await
    }
    async fn led_by_another(&self, than: NodeId) {
        self.node().led_by_another(than).await;
    }
    async fn forward(
        &self,
        to: NodeId,
        method: &str,
        request: Bytes,
        context: &Context,
    ) -> Result<Result<Bytes, Status>, ForwardError> {
        let Context { caller, deadline } = context;
        self.node().forward(to, method, request, caller.principal(), *deadline).await
    }
    async fn status(&self, deadline: Deadline) -> StatusReport {
        self.node().status(deadline).await
    }
    fn membership(&self) -> StatusReport {
        self.node().membership()
    }
    fn hub(&self) -> &Hub {
        self.node().hub()
    }
    fn confirm_within(&self) -> Millis {
        self.node().confirm_within()
    }
    fn worker_lost_after(&self) -> Duration {
        self.node().worker_lost_after()
    }
    async fn keep_alive(
        &self,
        ids: &[LeaseId],
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Millis>>, CallError> {
        self.node().keep_alive(ids, caller.map(|caller| &**caller), deadline).await
    }
    fn backup(&self) -> Result<Backup, CallError> {
        let (table, pieces) = self.node().backup()?;
        let head = v1::SnapshotChunk {
            data: Vec::new(),
            revision: table.state.revision.0,
            allocations: table.state.allocation_count() as u64,
            workers: table.state.worker_count() as u64,
        };
        Ok((head, pieces))
    }
    async fn change_members(
        &self,
        change: MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        self.node().change_members(change, deadline).await
    }
    async fn certify(
        &self,
        machine: Option<(String, MachineRequest)>,
    ) -> Result<MachineCertificates, CertifyError> {
        self.node().certify(machine).await
    }
    async fn report(&self, sample: Sample, deadline: Deadline) -> Result<ReportAck, ReportError> {
        self.node().report(sample, deadline).await
    }
}

impl Backend for Node {
    fn node(&self) -> &Node {
        self
    }
}

/// The gRPC API of one node.
///
/// Clones share their state. Clients and peers must be served by clones of the same `Api`, because
/// a listing that started through a peer may continue here.
#[derive(Clone)]
pub struct Api {
    pub(super) inner: Arc<Inner>,
}

/// State shared by all clones of an [`Api`].
pub(super) struct Inner {
    pub node: Arc<dyn Backend>,
    pub in_flight: Semaphore,
    pub urgent_in_flight: Semaphore,
    pub builders: Builders,
    pub next_request: AtomicU64,
    pub denials: DenialLog,
    pub token_check: TokenCheck,
    /// The SHA-256 of the secret with which the first access token of a cluster can be created.
    pub bootstrap_secret: OnceLock<TokenHash>,
    stop: watch::Sender<bool>,
    views: Mutex<Views>,
}

/// Remembers when the node last had all access tokens of the leader.
#[derive(Default)]
pub(super) struct TokenCheck {
    pub confirmed_at: Mutex<Option<Instant>>,
    /// Lets one call at a time ask the leader.
    pub turn: tokio::sync::Mutex<()>,
}

impl Api {
    /// Creates the API of a node.
    pub fn new(node: Node) -> Self {
        Self::over(Arc::new(node))
    }

    /// Creates the API for any [`Backend`].
    pub fn over(node: Arc<dyn Backend>) -> Self {
        Api {
            inner: Arc::new(Inner {
                node,
                in_flight: Semaphore::new(CALLS_IN_FLIGHT_MAX),
                urgent_in_flight: Semaphore::new(URGENT_CALLS_MAX),
                builders: Builders::default(),
                next_request: AtomicU64::new(1),
                denials: DenialLog::default(),
                token_check: TokenCheck::default(),
                bootstrap_secret: OnceLock::new(),
                stop: watch::Sender::new(false),
                views: Mutex::new(Views::default()),
            }),
        }
    }

    /// Ends all streams, which otherwise last as long as their clients want.
    pub fn end_streams(&self) {
        self.inner.stop.send_replace(true);
    }

    /// Waits for [`Api::end_streams`].
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stop = self.inner.stop.subscribe();
        async move { drop(stop.wait_for(|stop| *stop).await) }
    }

    /// Returns the token for the next page, and caches the view for it. `from` is the token of this
    /// page.
    ///
    /// `after` is the last name on this page, or `None` on the last page. The token is then empty,
    /// and the cached view expires soon.
    pub(super) fn next_page_token(
        &self,
        view: &State,
        from: Option<&PageToken>,
        after: Option<String>,
        context: &Context,
    ) -> String {
        let caller = context.caller.principal().map(|caller| &*caller.name);
        let Some(after) = after else {
            from.into_iter().for_each(|token| self.views().end(token.revision, caller));
            return String::new();
        };
        if self.views().keep(view, caller) {
            tokio::spawn(expire_views(Arc::downgrade(&self.inner)));
        }
        PageToken { revision: view.revision, after }.text()
    }

    /// Returns the cached view of a listing, or the status `PAGE_EXPIRED`.
    pub(super) fn resume_view(
        &self,
        token: &PageToken,
        context: &Context,
    ) -> Result<State, Status> {
        let caller = context.caller.principal().map(|caller| &*caller.name);
        self.views().find(token.revision, caller).ok_or_else(errors::page_expired)
    }

    pub(super) fn views(&self) -> MutexGuard<'_, Views> {
        guard(&self.inner.views)
    }
}

/// Removes expired views until none is left.
async fn expire_views(api: Weak<Inner>) {
    while api.upgrade().is_some_and(|api| guard(&api.views).expire()) {
        sleep(VIEWS_EXPIRE_EVERY).await;
    }
}

/// The caller of a request, and its deadline.
#[derive(Debug, Clone)]
pub struct Context {
    pub caller: Caller,
    pub deadline: Deadline,
}

impl Context {
    /// The context of a request of the node itself, or of a caller that the node did not identify.
    pub fn unchecked(deadline: Deadline) -> Context {
        Context { caller: Caller::Unchecked, deadline }
    }

    /// Converts an allocation for the caller. Only callers that can change the allocation see its fencing token.
    pub(super) fn shown(&self, allocation: &Allocation, specs: &impl FindSpec) -> v1::Allocation {
        let shown = convert::allocation(allocation, specs);
        match sees_token(&self.caller, allocation) {
            true => shown,
            false => v1::Allocation { token: 0, ..shown },
        }
    }
}

/// Returns true if the caller can see the fencing token of an allocation.
pub(super) fn sees_token(caller: &Caller, allocation: &Allocation) -> bool {
    caller.principal().is_none_or(|caller| {
        let Principal { role, scope, .. } = &**caller;
        role.allows(Role::Scheduler)
            && scope.has_name(allocation.name().as_str())
            && scope.has_worker(allocation.worker.as_str())
    })
}
