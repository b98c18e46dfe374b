//! Sends Raft's own messages to one member: votes, log entries, snapshots and transfers of the
//! leadership.

#![expect(clippy::result_large_err, reason = "openraft defines the errors")]

mod heartbeats;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use metrics::histogram;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes};
use portwarden_dialer::error::{causes, is_connect_error};
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::append_response::Result as AppendResult;
use portwarden_proto::peer::peer_client::PeerClient as Rpc;
use portwarden_proto::peer::transfer_response::Refusal;
use portwarden_storage::{SnapshotFile, codec};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use self::heartbeats::Heartbeats;
use super::snapshot::{SNAPSHOT_CHUNKS_AHEAD, check_snapshot, send_file, stalled};
use super::{
    APPEND_TIMEOUT, AppendReply, CONNECT_TIMEOUT, Lane, PeerNetwork, Rejected, VOTE_TIMEOUT,
};
use crate::convert::{self, Malformed, read_log_id, wire_entry, wire_log_id, wire_vote};
use crate::flow::{Flow, paced};
use crate::types::{LogId, Member, NodeId, Snapshot, TypeConfig, Vote};

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        let (network, member) = (self.clone(), node.clone());
        PeerClient { network, target, member, heartbeats: None }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        let client = self.new_client(target, node).await;
        PeerClient { heartbeats: Some(Heartbeats::default()), ..client }
    }
}

/// Sends the Raft messages of this node to one peer.
#[derive(Debug)]
pub struct PeerClient {
    network: PeerNetwork,
    target: NodeId,
    /// The peer's record in the membership when Raft created this client.
    member: Member,
    /// Set in the client that Raft uses only for heartbeats.
    heartbeats: Option<Heartbeats>,
}

impl PeerClient {
    fn address(&self) -> String {
        let relocated = self.network.relocated.lock();
        match relocated.get(&self.target) {
            Some((leader, to)) if self.network.identities.is_led_by(leader) => to.clone(),
            _ => self.member.peer.clone(),
        }
    }

    fn rpc(&self) -> Result<Rpc<Channel>, Rejected> {
        self.network
            .rpc(Lane::Raft, &self.address())
            .map_err(|why| Unreachable::from_string(why).into())
    }

    fn check_not_paused(&self, term: Option<u64>) -> Result<(), Rejected> {
        let checked = self.network.election_pause.check_replication(term);
        checked.map_err(|why| Unreachable::from_string(why).into())
    }

    /// Fails if the peer no longer has the address of a stream. Responses from there do not count.
    fn check_not_moved(&self, address: &str) -> Result<(), Rejected> {
        if self.address() != address {
            return Err(self.broken(address, "has moved to another address"));
        }
        Ok(())
    }

    /// The header for this peer. Raft can have a newer membership than the rest of the node, so its
    /// record comes first.
    fn header(&self) -> Option<proto::Header> {
        let mut header = self.network.identities.header(self.target);
        if header.cluster.is_empty() {
            header.cluster = self.member.cluster_id.clone();
        }
        if !self.member.incarnation.is_empty() {
            header.to_incarnation = self.member.incarnation.clone();
        }
        Some(header)
    }

    fn rejected(&self, status: &Status) -> Rejected {
        let why = self.network.note_error(self.target, &self.address(), status);
        let peer_responded = causes(status).next().is_none();
        if peer_responded || is_connect_error(status) {
            Unreachable::from_string(why).into()
        } else {
            NetworkError::from_string(why).into()
        }
    }

    fn broken(&self, address: &str, how: &str) -> Rejected {
        NetworkError::from_string(format!("node {} at {address} {how}", self.target)).into()
    }

    fn malformed(&self, why: Malformed) -> Rejected {
        self.broken(&self.address(), &format!("sent a malformed response: {why}"))
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        let id = self.network.identities.local.node_id;
        Timeout { action, id, target: self.target, timeout }
    }

    async fn within<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Rejected> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.rejected(&status)),
            Err(_) => Err(self.timed_out(action, limit).into()),
        }
    }

    async fn ask_for_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        limit: Duration,
    ) -> Result<VoteResponse<TypeConfig>, Rejected> {
        let request = proto::VoteRequest {
            header: self.header(),
            vote: Some(wire_vote(&rpc.vote)),
            last_log: rpc.last_log_id.as_ref().map(wire_log_id),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
        };
        let mut peer = self.rpc()?;
        let answer = self.within(RPCTypes::Vote, limit, peer.vote(request)).await?;

        // A vote only counts if it comes from the member's recorded data directory.
        let bound = &self.member.incarnation;
        if !bound.is_empty() && *bound != answer.incarnation {
            let target = self.target;
            let found = &answer.incarnation;
            let why = format!("incarnation {found} voted as node {target}, which is {bound}");
            return Err(Unreachable::from_string(why).into());
        }
        self.network.identities.learn(self.target, &answer.incarnation);

        let read = || {
            let vote = self.read_vote(answer.vote)?;
            Ok(VoteResponse::new(vote, read_log_id(answer.last_log)?, answer.granted))
        };
        read().map_err(|why| self.malformed(why))
    }

    fn read_vote(&self, vote: Option<proto::Vote>) -> Result<Vote, Malformed> {
        self.network.identities.read_vote(vote)
    }

    fn read_append(&self, answer: proto::AppendResponse) -> AppendReply {
        self.network.identities.learn(self.target, &answer.incarnation);
        let read = || match answer.result.ok_or("the result is missing")? {
            AppendResult::Success(success) => Ok(Ok(read_log_id(success.matched)?)),
            AppendResult::Conflict(conflict) => {
                let at =
                    read_log_id(conflict.at)?.ok_or("the log id of the conflict is missing")?;
                Ok(Err(AppendError::Conflict { log_id: at, hint: None }))
            }
            AppendResult::HigherVote(vote) => {
                Ok(Err(AppendError::HigherVote(self.read_vote(Some(vote))?)))
            }
        };
        read().map_err(|why| self.malformed(why))
    }

    /// Records that the peer has accepted a request of this term, and has the log up to `matched`.
    fn note_accepted(&self, term: u64, matched: Option<LogId>) {
        if let Some(entry) = &matched {
            self.network.note_acknowledged(self.target, term, entry);
        }
        self.network.append_accepted(self.target);
    }

    /// Records the loss of the entries in flight, unless the peer is down or has refused them.
    fn note_broken_stream(&self, flow: &Flow, why: &Rejected) {
        if flow.has_entries_in_flight() && !matches!(why, Rejected::Unreachable(_)) {
            self.network.losing_entries.lock().insert(self.target);
        }
    }
}

fn wire_append(
    header: Option<proto::Header>,
    request: &AppendEntriesRequest<TypeConfig>,
) -> proto::AppendRequest {
    proto::AppendRequest {
        header,
        vote: Some(wire_vote(&request.vote)),
        prev: request.prev_log_id.as_ref().map(wire_log_id),
        commit: request.leader_commit.as_ref().map(wire_log_id),
        entries: request.entries.iter().map(wire_entry).collect(),
    }
}

/// The responses of one append stream. Fails if a response is missing for [`APPEND_TIMEOUT`].
struct AppendResponses<'a> {
    client: &'a PeerClient,
    address: String,
    /// The term in which this node has opened the stream.
    term: Option<u64>,
    answers: Streaming<proto::AppendResponse>,
    flow: Flow,
}

impl AppendResponses<'_> {
    /// Returns the next response for openraft, or `None` at the end of the stream if no request is
    /// in flight.
    async fn next(&mut self) -> Option<AppendReply> {
        let client = self.client;
        let broke = |how: &str| Some(Err(client.broken(&self.address, how)));

        loop {
            if let Err(moved) = client.check_not_moved(&self.address) {
                return Some(Err(moved));
            }

            let due = self.flow.is_due();
            match tokio::time::timeout(APPEND_TIMEOUT, self.answers.message()).await {
                Ok(Ok(Some(answer))) => {
                    let Some(sent) = self.flow.on_response() else {
                        return broke("sent a response without a request");
                    };
                    // The new address may have been proposed while this node waited.
                    if let Err(moved) = client.check_not_moved(&self.address) {
                        return Some(Err(moved));
                    }

                    let read = client.read_append(answer);
                    // The peer sends nothing after a refusal.
                    if !matches!(read, Ok(Ok(_))) {
                        return Some(read);
                    }

                    if sent.has_entries {
                        let seconds = sent.at.elapsed().as_secs_f64();
                        histogram!("portwarden_replicate_seconds").record(seconds);
                    }
                    // A request without entries does not keep any in the log.
                    if sent.has_entries && client.network.needs_snapshot(&read) {
                        return broke("is too far behind for log entries and needs a snapshot");
                    }

                    if let (Ok(Ok(matched)), Some(term)) = (&read, self.term) {
                        client.note_accepted(term, *matched);
                    }
                    return Some(read);
                }
                Ok(Ok(None)) if self.flow.is_due() => return broke("did not answer all requests"),
                Ok(Ok(None)) => return None,
                // openraft may have new entries since the last response. It would treat an error as
                // the response to those. If the peer is gone, the next request fails.
                Ok(Err(_)) if !self.flow.is_due() => return None,
                Ok(Err(status)) => {
                    let why = client.rejected(&status);
                    client.note_broken_stream(&self.flow, &why);
                    return Some(Err(why));
                }
                // The response was due during the whole time.
                Err(_) if due => {
                    let error = client.timed_out(RPCTypes::AppendEntries, APPEND_TIMEOUT);
                    return Some(Err(error.into()));
                }
                Err(_) => {}
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> AppendReply {
        let mut answers = self.stream_append(stream::iter([rpc]), option).await?;
        let closed = || NetworkError::from_string("the peer closed the stream");
        answers.next().await.ok_or_else(closed)?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, Rejected>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let client: &'s PeerClient = self;
        if let Some(heartbeats) = &client.heartbeats {
            let responses = input.then(|heartbeat| heartbeats.send(client, heartbeat));
            return Box::pin(async { Ok(responses.boxed()) });
        }

        let mut header = client.header();
        let (requests, flow) = paced(input);
        let mut requests = requests.map(move |request| wire_append(header.take(), &request));

        Box::pin(async move {
            // The peer limits the number of streams that have not sent their header yet. So the
            // call starts with a request.
            let first = requests.next().await;
            let term = first.as_ref().and_then(|request| Some(request.vote?.leader?.term));
            client.check_not_paused(term)?;
            let requests = stream::iter(first).chain(requests);

            let limit = option.soft_ttl().max(CONNECT_TIMEOUT);
            let failed = |why: &Rejected| client.network.append_failed(client.target, why);
            let opened = async {
                let mut peer = client.rpc()?;
                client.within(RPCTypes::AppendEntries, limit, peer.append(requests)).await
            };
            let address = client.address();
            let answers = opened.await.inspect_err(|why| {
                client.note_broken_stream(&flow, why);
                failed(why);
            })?;

            let answers = AppendResponses { client, address, term, answers, flow };
            let answers = stream::unfold(Some(answers), move |state| async move {
                let mut answers = state?;
                let answer = answers.next().await?.inspect_err(failed);
                // The peer sends nothing after a refusal.
                let goes_on = matches!(answer, Ok(Ok(_)));
                Some((answer, goes_on.then_some(answers)))
            });
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rejected> {
        let limit = if planted::is(Bug::SlowVoteLost) { option.soft_ttl() } else { VOTE_TIMEOUT };
        // openraft never cancels the call, which would keep its connection open.
        tokio::select! {
            answer = self.ask_for_vote(rpc, false, limit) => answer,
            () = self.network.closed() => {
                Err(Unreachable::from_string("this node is stopping").into())
            }
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rejected> {
        self.network.election_pause.check_pre_vote().map_err(Unreachable::from_string)?;
        self.ask_for_vote(rpc, true, option.soft_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.check_not_paused(Some(vote.leader_id.term))?;
        let head = proto::SnapshotHead {
            header: self.header(),
            vote: Some(wire_vote(&vote)),
            meta: codec::encode_head(&convert::head(&snapshot.meta)).into(),
            length: snapshot.snapshot.length_bytes(),
        };
        let mut peer = self.rpc()?;
        let _transfer = self.network.transfers.begin(self.target);
        self.network.losing_entries.lock().remove(&self.target);

        let (parts, outgoing) = mpsc::channel(SNAPSHOT_CHUNKS_AHEAD);
        let progress = Arc::new(AtomicU64::new(0));
        let counter = progress.clone();
        let file = snapshot.snapshot;
        // This task ends with the call, because its channel is then closed.
        tokio::spawn(send_file(file.clone(), head, parts, counter));

        let call = peer.snapshot(ReceiverStream::new(outgoing));
        let limit = option.soft_ttl();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            () = stalled(&progress, limit) => {
                Err(self.timed_out(RPCTypes::InstallSnapshot, limit).into())
            }
            answer = call => {
                let answer = match answer {
                    Ok(answer) => answer.into_inner(),
                    Err(status) => {
                        if matches!(status.code(), Code::Internal | Code::InvalidArgument) {
                            check_snapshot(file).await;
                        }
                        return Err(self.rejected(&status).into());
                    }
                };
                let vote = self.read_vote(answer.vote).map_err(|why| self.malformed(why))?;
                Ok(SnapshotResponse::new(vote))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Rejected> {
        let message = proto::TransferRequest {
            header: self.header(),
            from_leader: Some(wire_vote(request.from_leader())),
            to_node: *request.to_node_id(),
            last_log: request.last_log_id().map(wire_log_id),
        };
        let mut peer = self.rpc()?;
        let call = peer.transfer_leader(message);
        let answer = self.within(RPCTypes::TransferLeader, option.soft_ttl(), call).await?;

        let read = || {
            Ok(match answer.refusal {
                None => Ok(()),
                Some(Refusal::VoteChanged(actual)) => Err(TransferLeaderError::VoteChanged {
                    expected: *request.from_leader(),
                    actual: self.read_vote(Some(actual))?,
                }),
                Some(Refusal::LogBehind(behind)) => Err(TransferLeaderError::LogNotFlushed {
                    expected: request.last_log_id().copied(),
                    actual: read_log_id(behind.last_log)?,
                }),
            })
        };
        read().map_err(|why| self.malformed(why))
    }
}
