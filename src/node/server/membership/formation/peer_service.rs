//! The protocol between nodes, as a node without an id serves it. The node reports its state, and
//! takes no part in Raft: it refuses all other calls.

use std::sync::Arc;

use futures::stream::BoxStream;
use parking_lot::Mutex;
use portwarden_proto::peer::{self, peer_server::Peer};
use portwarden_raft::LocalIdentity;
use portwarden_storage::Proposal;
use portwarden_table::FEATURE_LEVEL;
use tonic::{Request, Response, Status, Streaming};

use crate::common::config::Seeds;
use crate::membership::bootstrap::listed;

/// The state that the node reports. Clones share the proposal.
#[derive(Debug, Clone)]
pub struct WaitingNode {
    pub local: LocalIdentity,
    /// `None`: the node has joined a cluster before, and cannot bootstrap another one.
    pub seeds: Option<Seeds>,
    pub proposal: Arc<Mutex<Option<Proposal>>>,
}

type Reply<T> = Result<Response<T>, Status>;

impl WaitingNode {
    fn not_a_member(&self) -> &'static str {
        match *self.proposal.lock() {
            Some(_) => "the node at this address waits until its new cluster begins",
            None => {
                "the node at this address has an empty data directory: it joins under a new id, at \
                 once if the cluster keeps its size, and otherwise after `portwarden member remove \
                 ID`"
            }
        }
    }

    /// Refuses a call with `FAILED_PRECONDITION`, which tells the caller that the call was not
    /// executed.
    fn refuse<T>(&self) -> Reply<T> {
        Err(Status::failed_precondition(self.not_a_member()))
    }
}

#[tonic::async_trait]
impl Peer for WaitingNode {
    async fn probe(&self, request: Request<peer::ProbeRequest>) -> Reply<peer::ProbeResponse> {
        let asked_for = request.into_inner().header.unwrap_or_default().to_incarnation;
        // The probe is meant for an earlier data directory at this address. A response would make
        // that member seem alive.
        if !asked_for.is_empty() && asked_for != self.local.incarnation {
            return self.refuse();
        }

        let proposal = self.proposal.lock().clone();
        let members = proposal.as_ref().map(Proposal::peers).unwrap_or_default();
        Ok(Response::new(peer::ProbeResponse {
            pristine: true,
            members: listed(&members),
            incarnation: self.local.incarnation.clone(),
            session: self.local.session.clone(),
            client_endpoint: self.local.client_endpoint.clone(),
            feature_level_max: FEATURE_LEVEL,
            version: env!("CARGO_PKG_VERSION").into(),
            formation: match (&proposal, &self.seeds) {
                (Some(proposal), _) => Some(super::formation_of(proposal)),
                (None, seeds) => seeds.as_ref().map(peer::Formation::from),
            },
            ..Default::default()
        }))
    }

    async fn vote(&self, _: Request<peer::VoteRequest>) -> Reply<peer::VoteResponse> {
        self.refuse()
    }

    type AppendStream = BoxStream<'static, Result<peer::AppendResponse, Status>>;

    async fn append(
        &self,
        _: Request<Streaming<peer::AppendRequest>>,
    ) -> Reply<Self::AppendStream> {
        self.refuse()
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<peer::SnapshotRequest>>,
    ) -> Reply<peer::SnapshotResponse> {
        self.refuse()
    }

    async fn transfer_leader(
        &self,
        _: Request<peer::TransferRequest>,
    ) -> Reply<peer::TransferResponse> {
        self.refuse()
    }

    async fn join(&self, _: Request<peer::JoinRequest>) -> Reply<peer::JoinResponse> {
        Err(Status::unavailable(self.not_a_member()))
    }

    async fn forward(&self, _: Request<peer::ForwardRequest>) -> Reply<peer::ForwardResponse> {
        self.refuse()
    }

    async fn give_up(&self, _: Request<peer::GiveUpRequest>) -> Reply<peer::GiveUpResponse> {
        self.refuse()
    }

    async fn certify(&self, _: Request<peer::CertifyRequest>) -> Reply<peer::CertifyResponse> {
        self.refuse()
    }

    async fn history(&self, _: Request<peer::HistoryRequest>) -> Reply<peer::HistoryResponse> {
        self.refuse()
    }
}
