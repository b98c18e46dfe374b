//! The state of the request path: the node, its limits on concurrent calls, and its credentials.
//!
//! The state of single methods is in [`Services`](super::services::Services).

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use portwarden_identity::CertificateId;
use portwarden_listener::connections::Caller;
use portwarden_server::{Deadline, Node};
use portwarden_table::{Credential, Guard, TokenHash};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::large_responses::Builders;
use super::limits::{CALLS_IN_FLIGHT_MAX, URGENT_CALLS_MAX};
use super::recent_events::RecentEvents;
use super::unknown_fields;

/// Authenticates, admits and dispatches the calls of one node. Clones share their state.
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
    pub recent_events: RecentEvents,
    pub next_request: AtomicU64,
    pub token_check: TokenCheck,
    /// The SHA-256 of the secret with which the first access token of a cluster can be created.
    pub bootstrap_secret: OnceLock<TokenHash>,
    /// Whether only the users of this machine reach the node.
    pub is_local: AtomicBool,
    stop: watch::Sender<bool>,
}

/// Records when this node last caught up with the access tokens of the leader.
#[derive(Default)]
pub(super) struct TokenCheck {
    pub confirmed_at: Mutex<Option<Instant>>,
    /// Only the call with this lock asks the leader. The calls that wait for the lock can use its
    /// result.
    pub turn: tokio::sync::Mutex<()>,
}

impl Api {
    /// Creates the API of a node.
    pub fn new(node: Node) -> Self {
        unknown_fields::prepare();
        Api {
            inner: Arc::new(Inner {
                node,
                in_flight: Semaphore::new(CALLS_IN_FLIGHT_MAX),
                urgent_in_flight: Semaphore::new(URGENT_CALLS_MAX),
                builders: Builders::default(),
                recent_events: RecentEvents::default(),
                next_request: AtomicU64::new(1),
                token_check: TokenCheck::default(),
                bootstrap_secret: OnceLock::new(),
                is_local: AtomicBool::new(false),
                stop: watch::Sender::new(false),
            }),
        }
    }

    pub(super) fn node(&self) -> &Node {
        &self.inner.node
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
}

/// The caller of a request, and its deadline.
#[derive(Debug, Clone)]
pub struct Context {
    pub caller: Caller,
    /// The certificate that has identified the caller. The leader checks it again.
    pub certificate: Option<CertificateId>,
    pub guard: Option<Guard>,
    pub deadline: Deadline,
}

impl Context {
    /// The context of a request of the node itself, or of a caller that the node did not identify.
    pub fn unchecked(deadline: Deadline) -> Context {
        Context { caller: Caller::Unchecked, certificate: None, guard: None, deadline }
    }

    /// The kind of credential that the caller has shown, if it is no Unix user.
    pub(crate) fn credential(&self) -> Credential {
        if self.certificate.is_some() { Credential::Certificate } else { Credential::Token }
    }
}
