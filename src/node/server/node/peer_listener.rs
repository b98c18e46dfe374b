//! The listener for other nodes. The `raft` crate handles their Raft messages, and [`Hooks`] passes
//! each other request to the part that handles it.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use portwarden_identity::CertificateId;
use portwarden_proto::peer;
use portwarden_raft::{PeerHooks, PeerRoutes, peer_transport};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tonic::transport::server::Connected;
use tracing::error;

use super::parts::Parts;
use crate::requests::forward::ForwardedCalls;

/// How long a stopping node waits for its peers to close their connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct PeerListener {
    stop: watch::Sender<bool>,
    server: Mutex<Option<JoinHandle<()>>>,
}

impl PeerListener {
    /// Spawns the server for the calls of peers.
    pub fn spawn<Io, E>(
        service: PeerRoutes,
        incoming: impl Stream<Item = Result<Io, E>> + Send + 'static,
    ) -> PeerListener
    where
        Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
    {
        let (stop_peers, mut stop) = watch::channel(false);
        let peer_server = tokio::spawn(async move {
            let stopped = async move {
                let _ = stop.wait_for(|stop| *stop).await;
            };
            let served = peer_transport()
                .add_service(service)
                .serve_with_incoming_shutdown(incoming, stopped)
                .await;
            if let Err(e) = served {
                error!("the peer listener failed: {e}");
            }
        });

        PeerListener { stop: stop_peers, server: Mutex::new(Some(peer_server)) }
    }

    pub async fn stop(&self) {
        let _ = self.stop.send(true);
        let server = self.server.lock().take();
        if let Some(mut server) = server
            && timeout(CLOSE_TIMEOUT, &mut server).await.is_err()
        {
            server.abort();
        }
    }
}

pub(super) struct Hooks {
    forwarded: Arc<ForwardedCalls>,
    /// Empty until Raft has started. The reference is weak, so that an open connection cannot keep
    /// the data directory of a stopped node locked.
    parts: OnceLock<Weak<Parts>>,
}

impl Hooks {
    pub fn new(forwarded: Arc<ForwardedCalls>) -> Hooks {
        Hooks { forwarded, parts: OnceLock::new() }
    }

    pub fn set_parts(&self, parts: &Arc<Parts>) {
        let _ = self.parts.set(Arc::downgrade(parts));
    }

    fn parts(&self) -> Result<Arc<Parts>, tonic::Status> {
        let parts = self.parts.get().and_then(Weak::upgrade);
        parts.ok_or_else(|| tonic::Status::unavailable("this node is starting"))
    }
}

#[tonic::async_trait]
impl PeerHooks for Hooks {
    async fn forward(
        &self,
        request: peer::ForwardRequest,
        arrived: Instant,
    ) -> peer::ForwardResponse {
        self.forwarded.run(request, arrived).await
    }

    fn give_up(&self, request: &peer::GiveUpRequest) {
        self.forwarded.abandon(request);
    }

    async fn probe(&self, request: peer::ProbeRequest) -> peer::ProbeResponse {
        match self.parts() {
            Ok(parts) => parts.own_state.handle_probe(request).await,
            // Without an incarnation in the response, the peer probes again.
            Err(_) => peer::ProbeResponse::default(),
        }
    }

    async fn join(
        &self,
        request: peer::JoinRequest,
        certificate: Option<&CertificateId>,
    ) -> Result<peer::JoinResponse, tonic::Status> {
        self.parts()?.membership.handle_join(request, certificate).await
    }

    async fn certify(
        &self,
        request: peer::CertifyRequest,
        certificate: &str,
        is_voter: bool,
    ) -> Result<peer::CertifyResponse, tonic::Status> {
        self.parts()?.authority.handle_certify(request, certificate, is_voter).await
    }

    async fn history(
        &self,
        request: peer::HistoryRequest,
    ) -> Result<peer::HistoryResponse, tonic::Status> {
        let history = &self.parts()?.observers.history;
        history.handle_request(request).await.map_err(tonic::Status::unavailable)
    }
}
