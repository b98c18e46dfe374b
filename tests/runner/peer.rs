//! Calls the listener for nodes, as another node would.

use portwarden_proto::peer;
use portwarden_proto::peer::Header;
use portwarden_proto::peer::peer_client::PeerClient;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// A client for the peer protocol of one node.
pub struct Peer(pub PeerClient<Channel>);

impl Peer {
    pub fn to(address: &str) -> Peer {
        let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        Peer(PeerClient::new(channel.connect_lazy()))
    }

    /// Sends a probe, and returns the response.
    pub async fn probe(&mut self, header: Header) -> Result<peer::ProbeResponse, Status> {
        let request = peer::ProbeRequest { header: Some(header), ..Default::default() };
        Ok(self.0.probe(request).await?.into_inner())
    }

    /// Sends every request of the peer protocol with this header. Each request would do harm if the
    /// node accepted it. Returns the name and the error of each.
    pub async fn send_all(&mut self, header: &Header) -> Vec<(&'static str, Option<Status>)> {
        let leader = peer::LeaderId { term: 1000, node: header.from };
        let vote = |committed| Some(peer::Vote { leader: Some(leader), committed });
        let (header, last_log) = (Some(header.clone()), None);
        let mut answers = Vec::new();
        for pre_vote in [true, false] {
            let request = peer::VoteRequest {
                header: header.clone(),
                vote: vote(false),
                last_log: Some(peer::LogId { leader: Some(leader), index: 1 << 40 }),
                leadership_transfer: true,
                pre_vote,
            };
            answers.push(("vote", self.0.vote(request).await.err()));
        }
        let request =
            peer::AppendRequest { header: header.clone(), vote: vote(true), ..Default::default() };
        let mut stream = self.0.append(tokio_stream::iter([request])).await.unwrap().into_inner();
        answers.push(("append", stream.message().await.err()));
        let head =
            peer::SnapshotHead { header: header.clone(), vote: vote(true), ..Default::default() };
        let part = Some(peer::snapshot_request::Part::Head(head));
        let request = tokio_stream::iter([peer::SnapshotRequest { part }]);
        answers.push(("snapshot", self.0.snapshot(request).await.err()));
        let (from_leader, to_node) = (vote(true), header.as_ref().unwrap().to);
        let request =
            peer::TransferRequest { header: header.clone(), from_leader, to_node, last_log };
        answers.push(("transfer", self.0.transfer_leader(request).await.err()));
        let request = peer::GiveUpRequest { header: header.clone(), call: 1 };
        answers.push(("give-up", self.0.give_up(request).await.err()));
        let request = peer::ForwardRequest {
            header,
            method: "/portwarden.v1.Workers/Remove".into(),
            request: b"\n\x01w".to_vec().into(),
            remaining_ms: 10_000,
            ..Default::default()
        };
        answers.push(("forward", self.0.forward(request).await.err()));
        answers
    }
}
