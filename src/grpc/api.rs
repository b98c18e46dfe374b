//! The state that all calls of one node share.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

use portwarden_identity::{CertificateId, Principal, Role};
use portwarden_net::connections::Caller;
use portwarden_proto::v1;
use portwarden_runtime::guard;
use portwarden_server::{Deadline, Node};
use portwarden_table::{Allocation, State, TokenHash};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::errors;
use super::large_responses::Builders;
use super::limits::{CALLS_IN_FLIGHT_MAX, URGENT_CALLS_MAX};
use super::services::adoptions::Inquiries;
use super::services::convert::{self, FindSpec};
use super::services::pagination::{PageToken, VIEW_EXPIRY_INTERVAL, Views};
use super::services::queue::Order;
use super::telemetry::DenialLog;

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
    pub node: Node,
    pub in_flight: Semaphore,
    pub urgent_in_flight: Semaphore,
    pub builders: Builders,
    pub next_request: AtomicU64,
    pub denials: DenialLog,
    pub token_check: TokenCheck,
    pub inquiries: Inquiries,
    /// The SHA-256 of the secret with which the first access token of a cluster can be created.
    pub bootstrap_secret: OnceLock<TokenHash>,
    /// Whether only the users of this machine reach the node. Below feature level 4, they need no identity.
    pub is_local: AtomicBool,
    /// The order of the queue that was computed last.
    pub queue_order: Mutex<Option<Arc<Order>>>,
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
        Api {
            inner: Arc::new(Inner {
                node,
                in_flight: Semaphore::new(CALLS_IN_FLIGHT_MAX),
                urgent_in_flight: Semaphore::new(URGENT_CALLS_MAX),
                builders: Builders::default(),
                next_request: AtomicU64::new(1),
                denials: DenialLog::default(),
                token_check: TokenCheck::default(),
                inquiries: Inquiries::default(),
                bootstrap_secret: OnceLock::new(),
                is_local: AtomicBool::new(false),
                queue_order: Mutex::default(),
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
        sleep(VIEW_EXPIRY_INTERVAL).await;
    }
}

/// The caller of a request, and its deadline.
#[derive(Debug, Clone)]
pub struct Context {
    pub caller: Caller,
    /// The certificate that has identified the caller. The leader checks it again.
    pub certificate: Option<CertificateId>,
    pub deadline: Deadline,
}

impl Context {
    /// The context of a request of the node itself, or of a caller that the node did not identify.
    pub fn unchecked(deadline: Deadline) -> Context {
        Context { caller: Caller::Unchecked, certificate: None, deadline }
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
            && (!caller.is_limited_to_own() || allocation.is_owned_by(caller))
    })
}
