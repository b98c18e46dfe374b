//! Probes the members of a cluster before a restore or a recovery replaces it (decision 9).
//!
//! A single running member is a reason to refuse, also if it is a spare. It may have a newer log,
//! or serve together with nodes that have joined since.

use std::io::ErrorKind;
use std::time::Duration;

use futures::future::join_all;
use portwarden_client::{Client, ClientTls};
use portwarden_dialer::coalesce::channel_to;
use portwarden_dialer::error::causes;
use portwarden_proto::REPLACED_HEADER;
use portwarden_proto::peer::peer_client::PeerClient;
use portwarden_proto::peer::{ProbeRequest, ProbeResponse};
use portwarden_proto::v1::ListMembersRequest;
use portwarden_proto::v1::cluster_client::ClusterClient;
use portwarden_raft::{Member, NodeId};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Channel;

/// Timeout of the connection to a member, and again of its response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a member, as its peer address shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The port is closed, or the node there is empty or belongs to an unrelated cluster.
    Absent,
    /// The connection is neither accepted nor refused. The machine may be off, or partitioned.
    Silent,
    /// A process accepts the connection, but does not identify itself. It may hang, or need a
    /// certificate.
    Unidentified,
    Running,
    /// The node belongs to a successor. A second one would grant the same ports and GPUs.
    Replaced,
}

pub(crate) struct OldMember {
    pub id: NodeId,
    pub peer: String,
    pub presence: Presence,
}

/// Probes all members at the same time. With TLS, they respond only to the certificate of a node.
pub(crate) async fn probe_all(
    members: impl Iterator<Item = (&NodeId, &Member)>,
    tls: Option<&ClientTls>,
) -> Vec<OldMember> {
    let probes = members.map(|(&id, member)| async move {
        OldMember { id, peer: member.peer.clone(), presence: probe(member, tls).await }
    });
    join_all(probes).await
}

/// Describes the members that accept connections. Returns `None` if there are none.
pub(crate) fn describe_alive(members: &[OldMember]) -> Option<String> {
    let describe = |OldMember { id, peer, presence }: &OldMember| match presence {
        Presence::Running => Some(format!("node {id} runs at {peer}")),
        Presence::Replaced => Some(format!("a successor already runs at {peer} (join it instead)")),
        Presence::Unidentified => Some(format!("{peer} of node {id} accepts connections")),
        Presence::Absent | Presence::Silent => None,
    };
    let alive: Vec<_> = members.iter().filter_map(describe).collect();
    (!alive.is_empty()).then(|| alive.join(", "))
}

async fn probe(member: &Member, tls: Option<&ClientTls>) -> Presence {
    match timeout(PROBE_TIMEOUT, TcpStream::connect(&member.peer)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Presence::Absent,
        Ok(Err(_)) | Err(_) => return Presence::Silent,
    }

    match request_state(&member.peer, tls).await {
        Some(state) if state.pristine => Presence::Absent,
        Some(state) if state.cluster == member.cluster_id => Presence::Running,
        // A node that is still starting reports no cluster.
        Some(state) if !state.cluster.is_empty() => {
            match request_predecessors(&state.client_endpoint, tls).await {
                Some(ids) if ids.contains(&member.cluster_id) => Presence::Replaced,
                Some(_) => Presence::Absent,
                None => Presence::Unidentified,
            }
        }
        _ => Presence::Unidentified,
    }
}

/// Sends a probe that names no sender, so that the nodes of every cluster accept it.
async fn request_state(peer: &str, tls: Option<&ClientTls>) -> Option<ProbeResponse> {
    let mut client = PeerClient::new(connect(peer, tls)?);
    let request = ProbeRequest { header: Some(Default::default()), ..Default::default() };
    Some(timeout(PROBE_TIMEOUT, client.probe(request)).await.ok()?.ok()?.into_inner())
}

/// Returns the ids of the clusters that a node's cluster has replaced. A refusal lists them too, so
/// the certificate needs no role.
async fn request_predecessors(endpoint: &str, tls: Option<&ClientTls>) -> Option<Vec<String>> {
    let mut client = ClusterClient::new(connect(endpoint, tls)?);
    let request = ListMembersRequest { endpoints_only: true };
    let response = timeout(PROBE_TIMEOUT, client.list_members(request)).await.ok()?;
    let headers = match &response {
        Ok(response) => response.metadata(),
        Err(status) if causes(status).next().is_none() => status.metadata(),
        Err(_) => return None,
    };

    let Some(ids) = headers.get(REPLACED_HEADER) else { return Some(Vec::new()) };
    Some(ids.to_str().ok()?.split(',').map(String::from).collect())
}

fn connect(address: &str, tls: Option<&ClientTls>) -> Option<Channel> {
    let endpoint = Client::endpoint(address).ok()?.connect_timeout(PROBE_TIMEOUT);
    Some(channel_to(&endpoint, None, tls))
}
