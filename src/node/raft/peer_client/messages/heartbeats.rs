//! Lets consecutive heartbeats for one member share an append stream.
//!
//! Each read round sends a heartbeat to each follower, and a new HTTP/2 stream would cost more than
//! the message itself. So a stream stays open for the next heartbeat, under two rules:
//!
//! - A response must never count for a later heartbeat, or a deposed leader could answer a read. So
//!   a heartbeat owns the stream while it waits, and returns it only after a successful response.
//!   After an error, a timeout or a cancellation, the next heartbeat opens a new stream.
//! - A member checks the identity of the sender only at the start of a stream. That check stops a
//!   leader which another process has replaced. So a stream is only used for [`STREAM_TTL`].

use std::time::Duration;

use futures::{StreamExt as _, TryFutureExt as _, stream};
use openraft::RPCTypes;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use portwarden_proto::peer as proto;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Streaming};

use super::{PeerClient, wire_append};
use crate::config::HEARTBEAT_INTERVAL;
use crate::peer_client::{APPEND_TIMEOUT, AppendReply, CONNECT_TIMEOUT, Rejected};
use crate::types::TypeConfig;

/// How long a stream takes new heartbeats. A busy leader is checked as often as an idle one.
const STREAM_TTL: Duration = HEARTBEAT_INTERVAL;

type Heartbeat = AppendEntriesRequest<TypeConfig>;

#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    /// A stream on which each heartbeat has had its response.
    idle: Mutex<Option<OpenStream>>,
}

#[derive(Debug)]
struct OpenStream {
    address: String,
    opened_at: Instant,
    requests: mpsc::Sender<proto::AppendRequest>,
    responses: Streaming<proto::AppendResponse>,
}

impl Heartbeats {
    /// Sends a heartbeat to the peer of `client`, and waits for its response.
    pub async fn send(&self, client: &PeerClient, heartbeat: Heartbeat) -> AppendReply {
        client.check_not_paused(Some(heartbeat.vote.leader_id.term))?;

        let reply = self.exchange(client, &heartbeat).await;
        match &reply {
            Ok(Ok(matched)) => client.note_accepted(heartbeat.vote.leader_id.term, *matched),
            Ok(Err(_)) => {}
            Err(why) => client.network.append_failed(client.target, why),
        }
        reply
    }

    async fn exchange(&self, client: &PeerClient, heartbeat: &Heartbeat) -> AppendReply {
        let mut stream = if let Some(stream) = self.take_idle(&client.address())
            && stream.requests.try_send(wire_append(None, heartbeat)).is_ok()
        {
            stream
        } else {
            OpenStream::begin_with(client, heartbeat).await?
        };

        let response = stream.responses.message().map_ok(Response::new);
        let response = client.within(RPCTypes::AppendEntries, APPEND_TIMEOUT, response).await?;
        let Some(response) = response else {
            return Err(client.broken(&stream.address, "did not answer a heartbeat"));
        };
        client.check_not_moved(&stream.address)?;

        // The peer ends the stream after a refusal.
        let result = client.read_append(response)?;
        if result.is_ok() {
            *self.idle.lock() = Some(stream);
        }
        Ok(result)
    }

    /// Takes the idle stream if it can be used for this address, and otherwise closes it.
    fn take_idle(&self, address: &str) -> Option<OpenStream> {
        let stream = self.idle.lock().take()?;
        if stream.address == address && stream.opened_at.elapsed() < STREAM_TTL {
            return Some(stream);
        }
        tokio::spawn(stream.close());
        None
    }
}

impl OpenStream {
    async fn begin_with(client: &PeerClient, heartbeat: &Heartbeat) -> Result<Self, Rejected> {
        let first = wire_append(client.header(), heartbeat);
        let (requests, later) = mpsc::channel(1);

        let (address, opened_at) = (client.address(), Instant::now());
        let mut peer = client.rpc()?;
        let call = peer.append(stream::iter([first]).chain(ReceiverStream::new(later)));
        let responses = client.within(RPCTypes::AppendEntries, CONNECT_TIMEOUT, call).await?;
        Ok(OpenStream { address, opened_at, requests, responses })
    }

    /// Ends the stream normally. Dropping it would reset it, and the member would then suspect that
    /// the leader has died.
    async fn close(mut self) {
        drop(self.requests);
        let _ = timeout(APPEND_TIMEOUT, self.responses.message()).await;
    }
}
