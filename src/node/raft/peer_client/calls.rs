//! The calls to other members that are not part of Raft: forwarded calls, probes, joins,
//! certificates and the history.

use std::sync::atomic::Ordering;
use std::time::Duration;

use portwarden_dialer::error::{is_connect_error, nobody_listens};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::peer_client::PeerClient as Rpc;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{Lane, PeerNetwork, REFUSAL_KEY, describe};
use crate::config::CALL_MAX_BYTES;
use crate::types::NodeId;

/// How long a peer can take to respond to a probe after its stream of entries has ended.
const GONE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a call continues after its caller has stopped waiting.
///
/// Without this, the caller would reset the HTTP/2 stream. The peer's HTTP library closes a
/// connection on which too many streams were reset before it has read them. Then the outcome of
/// every other write on that connection would be unknown. A slow peer usually responds within this
/// time, and the stream ends normally.
const ABANDONED_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a forwarded call has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The peer has certainly not started the call.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The peer may have executed the call.
    #[error("outcome unknown: {0}")]
    Broken(String),
}

/// Why the cluster has not accepted this node as a member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The cluster never accepts the node with this id, data directory or address.
    #[error("{0}")]
    Refused(String),
    /// The error is transient, so the node can retry.
    #[error("{0}")]
    NotNow(String),
}

impl PeerNetwork {
    /// Forwards a client's call to another node, and waits for at most `remaining_ms` of the
    /// request. This function fills in the header and the number of the call.
    pub async fn forward(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::ForwardRequest,
    ) -> Result<proto::ForwardResponse, ForwardError> {
        let left = Duration::from_millis(request.remaining_ms);
        if left.is_zero() {
            return Err(ForwardError::NotSent("the deadline has passed".into()));
        }
        if request.request.len() >= CALL_MAX_BYTES {
            let bytes = request.request.len();
            return Err(ForwardError::NotSent(format!(
                "the request has {bytes} bytes; the limit is {CALL_MAX_BYTES}"
            )));
        }

        request.header = Some(self.identities.header(to));
        request.call = self.call.fetch_add(1, Ordering::Relaxed) + 1;
        let mut rpc = self.rpc(Lane::Calls, peer_addr).map_err(ForwardError::NotSent)?;

        let mut cancel_on_drop = CancelOnDrop {
            network: self.clone(),
            rpc: rpc.clone(),
            message: Some(proto::GiveUpRequest {
                header: request.header.clone(),
                call: request.call,
            }),
        };
        let answer = self.call_with_limit(left, async move { rpc.forward(request).await }).await;
        if answer.is_some() {
            cancel_on_drop.message = None;
        }

        match answer {
            Some(Ok(response)) => {
                self.links.record_response(to);
                Ok(response)
            }
            Some(Err(status)) => {
                let why = self.note_error(to, peer_addr, &status);
                // The peer responds with these codes only before it starts the call.
                let refused = status.metadata().contains_key(REFUSAL_KEY)
                    || matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented);
                if refused || is_connect_error(&status) {
                    Err(ForwardError::NotSent(why))
                } else {
                    Err(ForwardError::Broken(why))
                }
            }
            None => Err(ForwardError::Broken(format!(
                "node {to} at {peer_addr} did not answer within {} ms",
                left.as_millis()
            ))),
        }
    }

    /// Asks a node for its state. Works also before the cluster exists. This function fills in the
    /// header.
    pub async fn probe(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::ProbeRequest,
        timeout: Duration,
    ) -> Result<proto::ProbeResponse, String> {
        request.header = Some(self.identities.header(to));
        let mut rpc = self.rpc(Lane::Probes, peer_addr)?;
        self.call_member(to, peer_addr, timeout, async move { rpc.probe(request).await }).await
    }

    /// Probes a member over the connection for forwarded calls. That also keeps this connection
    /// open, so a firewall that blocks only new connections does not interrupt forwarding.
    pub async fn check_link(
        &self,
        to: NodeId,
        peer_addr: &str,
        timeout: Duration,
    ) -> Option<proto::ProbeResponse> {
        let header = Some(self.identities.header(to));
        let request = proto::ProbeRequest { header, ..Default::default() };
        let mut rpc = self.rpc(Lane::Calls, peer_addr).ok()?;
        let call = async move { rpc.probe(request).await };
        let response = self.call_with_limit(timeout, call).await?.ok()?;
        self.links.record_response(to);
        Some(response)
    }

    /// Asks the node at an address for its state, whichever id it has.
    pub async fn probe_address(
        &self,
        peer_addr: &str,
        timeout: Duration,
    ) -> Result<proto::ProbeResponse, String> {
        match self.send_probe(0, peer_addr, timeout).await? {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(describe(&status)),
            None => Err(format!("no response within {} ms", timeout.as_millis())),
        }
    }

    /// Returns the state of the node at an address, or `None` without a response. The probe names
    /// no sender, so that nodes of other clusters accept it.
    pub async fn probe_anonymously(
        &self,
        peer_addr: &str,
        timeout: Duration,
    ) -> Option<proto::ProbeResponse> {
        let request =
            proto::ProbeRequest { header: Some(Default::default()), ..Default::default() };
        let mut rpc = self.rpc(Lane::Probes, peer_addr).ok()?;
        let call = async move { rpc.probe(request).await };
        self.call_with_limit(timeout, call).await?.ok()
    }

    /// Sends an empty probe and returns the response as it is. `None`: there was no response in
    /// time.
    async fn send_probe(
        &self,
        to: NodeId,
        peer_addr: &str,
        timeout: Duration,
    ) -> Result<Option<Result<proto::ProbeResponse, Status>>, String> {
        let header = Some(self.identities.header(to));
        let request = proto::ProbeRequest { header, ..Default::default() };
        let mut rpc = self.rpc(Lane::Probes, peer_addr)?;
        Ok(self.call_with_limit(timeout, async move { rpc.probe(request).await }).await)
    }

    /// Whether the process of a member has certainly ended: either its host refuses connections to
    /// the address, or another process responds there. A missing response proves nothing, so the
    /// result is then false.
    pub async fn has_process_ended(&self, peer: NodeId, peer_addr: &str) -> bool {
        // The first attempt can fail only because the old connection is broken.
        for _ in 0..2 {
            match self.send_probe(peer, peer_addr, GONE_TIMEOUT).await {
                Ok(Some(Ok(answer))) => {
                    return self.identities.has_other_session(peer, &answer.session);
                }
                Ok(Some(Err(status))) if nobody_listens(&status) => return true,
                // If this node was removed, the response reports that.
                Ok(Some(Err(status))) => drop(self.note_error(peer, peer_addr, &status)),
                Ok(None) | Err(_) => return false,
            }
        }
        false
    }

    /// Asks the node at this address to add this node to the cluster. This function fills in the
    /// header.
    pub async fn join(
        &self,
        peer_addr: &str,
        mut request: proto::JoinRequest,
        timeout: Duration,
    ) -> Result<proto::JoinResponse, JoinError> {
        request.header = Some(self.identities.header(0));
        let mut rpc = self.rpc(Lane::Calls, peer_addr).map_err(JoinError::NotNow)?;

        match self.call_with_limit(timeout, async move { rpc.join(request).await }).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => {
                let why = format!("the node at {peer_addr}: {}", describe(&status));
                Err(match status.code() {
                    Code::FailedPrecondition | Code::InvalidArgument => JoinError::Refused(why),
                    Code::Unimplemented => JoinError::Refused(format!(
                        "{peer_addr} does not accept new nodes: use the address of a member's \
                         `serve --listen-peer`"
                    )),
                    _ => JoinError::NotNow(why),
                })
            }
            None => {
                let ms = timeout.as_millis();
                let why = format!("the node at {peer_addr} did not answer within {ms} ms");
                Err(JoinError::NotNow(why))
            }
        }
    }

    /// Asks a member to sign new certificates for this node. This function fills in the header.
    pub async fn certify(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::CertifyRequest,
        timeout: Duration,
    ) -> Result<proto::CertifyResponse, String> {
        request.header = Some(self.identities.header(to));
        let mut rpc = self.rpc(Lane::Calls, peer_addr)?;
        self.call_member(to, peer_addr, timeout, async move { rpc.certify(request).await }).await
    }

    /// Requests a part of a member's history. This function fills in the header.
    pub async fn history(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::HistoryRequest,
        timeout: Duration,
    ) -> Result<proto::HistoryResponse, String> {
        request.header = Some(self.identities.header(to));
        let mut rpc = self.rpc(Lane::Calls, peer_addr)?;
        self.call_member(to, peer_addr, timeout, async move { rpc.history(request).await }).await
    }

    /// Like [`PeerNetwork::call_with_limit`], with a text for each failure.
    async fn call_member<T: Send + 'static>(
        &self,
        to: NodeId,
        peer_addr: &str,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Result<T, String> {
        match self.call_with_limit(timeout, call).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(self.note_error(to, peer_addr, &status)),
            None => Err(format!(
                "node {to} at {peer_addr} did not answer within {} ms",
                timeout.as_millis()
            )),
        }
    }

    /// Waits for a response for at most `limit`. `None`: there was none in time. The call then
    /// continues in the background (see [`ABANDONED_CALL_TIMEOUT`]).
    async fn call_with_limit<T: Send + 'static>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Option<Result<T, Status>> {
        let network = self.clone();
        let call = tokio::spawn(async move {
            tokio::select! {
                answer = tokio::time::timeout(limit + ABANDONED_CALL_TIMEOUT, call) => answer.ok(),
                () = network.closed() => Some(Err(Status::unavailable("this node is stopping"))),
            }
        });
        let answer = tokio::time::timeout(limit, call).await.ok()?.ok()??;
        Some(answer.map(Response::into_inner))
    }
}

/// Cancels a forwarded call when it is dropped, unless the response has arrived. It is dropped
/// early when the client stops waiting for [`PeerNetwork::forward`].
struct CancelOnDrop {
    network: PeerNetwork,
    rpc: Rpc<Channel>,
    /// `None`: the response has arrived.
    message: Option<proto::GiveUpRequest>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let (Some(message), Ok(_)) = (self.message.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        let (network, mut rpc) = (self.network.clone(), self.rpc.clone());
        tokio::spawn(async move {
            let call = async move { rpc.give_up(message).await };
            network.call_with_limit(ABANDONED_CALL_TIMEOUT, call).await
        });
    }
}
