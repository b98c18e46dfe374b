//! The HTTP service of the peer listener. It limits the size and the number of calls before their
//! sender is checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use portwarden_listener::connections::{Caller, ConnectInfo};
use portwarden_proto::peer::peer_server::PeerServer;
use portwarden_storage::{LogStore, SnapshotStore};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;

use super::{PeerHooks, PeerService, RaftCell};
use crate::config::{CALL_MAX_BYTES, PEER_MESSAGE_MAX_BYTES};
use crate::peer_client::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, PeerNetwork,
    STREAM_WINDOW_BYTES,
};

/// Maximum number of streams for which one caller has not sent the whole first message yet.
const FIRST_MESSAGES_MAX: usize = 8;
/// Maximum number of concurrent calls with the same certificate, if it belongs to no member.
const CALLS_OF_STRANGERS_MAX: usize = 64;
/// Maximum number of parts of the history that one caller has requested and not yet received.
const HISTORY_EXPORTS_MAX: usize = 2;

/// The service for the peer listener. The sender of a message is checked after the whole message
/// has arrived. So only requests with log entries can be large, and all others have a lower limit.
#[derive(Clone)]
pub struct PeerRoutes {
    append: PeerServer<PeerService>,
    others: PeerServer<PeerService>,
    members: PeerNetwork,
    /// For the calls with a certificate that belongs to no member.
    strangers: CallerLimit,
    history_exports: CallerLimit,
}

/// Creates the service for the peer listener.
pub fn peer_service(
    raft: RaftCell,
    network: PeerNetwork,
    hooks: Arc<dyn PeerHooks>,
    snapshots: SnapshotStore,
    log: LogStore,
) -> PeerRoutes {
    let first_messages = CallerLimit::new(FIRST_MESSAGES_MAX);
    let members = network.clone();
    let service = PeerService { raft, network, hooks, snapshots, log, first_messages };
    let server = PeerServer::new(service).max_encoding_message_size(PEER_MESSAGE_MAX_BYTES);
    PeerRoutes {
        append: server.clone().max_decoding_message_size(PEER_MESSAGE_MAX_BYTES),
        others: server.max_decoding_message_size(CALL_MAX_BYTES),
        members,
        strangers: CallerLimit::new(CALLS_OF_STRANGERS_MAX),
        history_exports: CallerLimit::new(HISTORY_EXPORTS_MAX),
    }
}

impl NamedService for PeerRoutes {
    const NAME: &'static str = PeerServer::<PeerService>::NAME;
}

impl Service<http::Request<Body>> for PeerRoutes {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<http::Response<Body>, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path().ends_with("/Append") {
            return self.append.call(request);
        }

        let caller = request.extensions().get::<ConnectInfo>().map(|info| &info.caller);
        let name = caller.and_then(Caller::principal).map(|caller| caller.name.clone());
        if request.uri().path().ends_with("/History") {
            let (mut server, limit) = (self.others.clone(), self.history_exports.clone());
            return Box::pin(async move {
                let permit = limit.acquire(name).await;
                Ok(server.call(request).await?.map(|body| hold_until_sent(body, permit)))
            });
        }

        let is_stranger = |name: &Arc<str>| !self.members.identities.is_certificate_of_member(name);
        let Some(name) = name.filter(is_stranger) else { return self.others.call(request) };
        let (mut server, limit) = (self.others.clone(), self.strangers.clone());
        Box::pin(async move {
            let _permit = limit.acquire(Some(name)).await;
            server.call(request).await
        })
    }
}

/// Keeps a permit until the data of a response is freed. The connection buffers that data until the
/// caller reads it.
fn hold_until_sent(body: Body, permit: Option<OwnedSemaphorePermit>) -> Body {
    struct Held {
        data: Bytes,
        _permit: Arc<Option<OwnedSemaphorePermit>>,
    }
    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }
    let permit = Arc::new(permit);
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|data| Bytes::from_owner(Held { data, _permit: permit.clone() }))
    }))
}

/// Limits what the callers with the same certificate can do at the same time.
#[derive(Clone)]
pub(super) struct CallerLimit {
    max: usize,
    permits: Arc<Mutex<BTreeMap<Arc<str>, Arc<Semaphore>>>>,
}

impl CallerLimit {
    fn new(max: usize) -> CallerLimit {
        CallerLimit { max, permits: Arc::default() }
    }

    /// Waits for a permit. Without TLS, there is no limit.
    pub(super) async fn acquire(
        &self,
        certificate: Option<Arc<str>>,
    ) -> Option<OwnedSemaphorePermit> {
        let new = || Arc::new(Semaphore::new(self.max));
        let permits = self.permits.lock().entry(certificate?).or_insert_with(new).clone();
        permits.acquire_owned().await.ok()
    }
}

/// Creates a server for [`peer_service`], with the same flow control and keepalive as the client
/// side. The caller sets TCP_NODELAY on the accepted connections.
pub fn peer_transport() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}
