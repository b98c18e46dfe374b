//! Moves a client to an unrelated cluster, once its own cluster is certainly gone (decision 35).
//!
//! Suppose that the client's cluster has the members A, B and C, and that a new cluster responds at
//! the configured endpoint A:
//!
//! | B and C | likely cause | the client |
//! |---|---|---|
//! | respond as the new cluster | all nodes were started anew | switches |
//! | are closed ports on loopback | a playground was deleted, and has fewer nodes now | switches |
//! | do anything else | A has lost its disk, and has bootstrapped a second cluster | stays |
//!
//! Silence proves nothing. Neither does a closed port on another machine, whose node may restart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use portwarden_dialer::error::{ConnectionError, nobody_listens};
use portwarden_proto::v1::ListMembersRequest;
use portwarden_proto::v1::cluster_client::ClusterClient;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};

use super::affinity::OtherNode;
use super::endpoints::{Endpoints, NamedChannel};
use super::saved_members::Members;

/// Time limit for all probes. After a timeout the client stays, and probes again in its next round.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of probing one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    OwnCluster,
    OtherCluster(String),
    /// The node and the client have different CAs or TLS settings, as this text describes.
    TlsMismatch(String),
    /// The node has no table yet, or its cluster has never had a quorum.
    Undecided,
    ClosedOnLoopback,
    Unknown,
}

impl Finding {
    /// Whether the probe has shown which cluster runs at the endpoint, if any.
    fn is_conclusive(&self) -> bool {
        matches!(self, Finding::OwnCluster | Finding::OtherCluster(_) | Finding::ClosedOnLoopback)
    }
}

pub(crate) struct Probed {
    /// The address that a node of another cluster advertises, or else the one that was probed.
    pub name: String,
    pub finding: Finding,
}

/// Probes the configured endpoints and the members, and switches if their responses allow it.
pub(crate) async fn switch_if_gone(list: &Endpoints, deadline: Instant) {
    let Some(own) = list.affinity.own() else { return };
    // The attempt that follows needs time too.
    let left = deadline.saturating_duration_since(Instant::now());
    let deadline = Instant::now() + PROBE_TIMEOUT.min(left / 2);

    // A client that cannot call the members takes its configured endpoints for them.
    let members = list.connect_members(&own);
    let members = if members.is_empty() { list.configured() } else { &members };
    let (configured, members) =
        join(probe_all(list.configured(), deadline), probe_all(members, deadline)).await;

    // A member may be reachable only through a forwarded port.
    let finding_of = |member: Probed| match configured.iter().find(|at| at.name == member.name) {
        Some(forwarded) if !member.finding.is_conclusive() => forwarded.finding.clone(),
        _ => member.finding,
    };
    let members: Vec<_> = members.into_iter().map(finding_of).collect();
    let configured: Vec<_> = configured.into_iter().map(|probed| probed.finding).collect();

    if let Some(new) = choose(&configured, &members) {
        tracing::info!(old = own.cluster_id, new, "the cluster is gone; switching to the new one");
        list.affinity.set_own(Members { cluster_id: new.into(), ..own });
    }
}

/// Returns the cluster to switch to. It must respond at a configured endpoint, because anything can
/// run at the address of a former member.
fn choose<'a>(configured: &'a [Finding], members: &[Finding]) -> Option<&'a str> {
    // The member list may lack a node that was added recently.
    if configured.contains(&Finding::OwnCluster) {
        return None;
    }

    let new = configured.iter().find_map(|finding| match finding {
        Finding::OtherCluster(id) => Some(id.as_str()),
        _ => None,
    })?;
    let is_gone = |member: &Finding| match member {
        Finding::OtherCluster(id) => id == new,
        Finding::ClosedOnLoopback => true,
        Finding::OwnCluster | Finding::TlsMismatch(_) | Finding::Undecided | Finding::Unknown => {
            false
        }
    };
    members.iter().all(is_gone).then_some(new)
}

pub(crate) async fn probe_all(endpoints: &[Arc<NamedChannel>], deadline: Instant) -> Vec<Probed> {
    join_all(endpoints.iter().map(|endpoint| probe(endpoint, deadline))).await
}

pub(crate) async fn probe(endpoint: &NamedChannel, deadline: Instant) -> Probed {
    let mut request = Request::new(ListMembersRequest { endpoints_only: true });
    endpoint.add_headers(request.metadata_mut());
    let mut client = ClusterClient::new(endpoint.connection.channel());

    let mut name = endpoint.name.clone();
    let finding = match timeout_at(deadline, client.list_members(request)).await {
        Ok(Ok(_)) => Finding::OwnCluster,
        Ok(Err(status)) if nobody_listens(&status) && is_loopback(&name) => {
            Finding::ClosedOnLoopback
        }
        Ok(Err(status)) => match OtherNode::of(&status) {
            Some(other) if !other.cluster_id.is_empty() => {
                name = other.endpoint;
                Finding::OtherCluster(other.cluster_id)
            }
            Some(_) => Finding::Undecided,
            None => tls_mismatch(&status).map_or(Finding::Unknown, Finding::TlsMismatch),
        },
        Err(_) => Finding::Unknown,
    };
    Probed { name, finding }
}

/// A refused token or a revoked certificate does not count. A node checks the expected cluster
/// first, so such a refusal comes from the client's own cluster.
fn tls_mismatch(status: &Status) -> Option<String> {
    match ConnectionError::of(status)? {
        ConnectionError::TlsMismatch(mismatch) => Some(mismatch.to_string()),
        _ => None,
    }
}

fn is_loopback(endpoint: &str) -> bool {
    endpoint.starts_with("localhost:")
        || endpoint.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::Finding::{ClosedOnLoopback, OtherCluster, OwnCluster, Unknown};
    use super::*;

    #[test]
    fn each_member_must_be_gone_and_the_new_cluster_must_be_configured() {
        let new = || OtherCluster("new".into());
        for (configured, member, switches) in [
            (vec![new()], new(), true),
            (vec![new()], ClosedOnLoopback, true),
            (vec![Unknown, new()], new(), true),
            (vec![new()], Unknown, false),
            (vec![new()], OwnCluster, false),
            (vec![new()], OtherCluster("third".into()), false),
            (vec![new(), OwnCluster], new(), false),
            (vec![ClosedOnLoopback], new(), false),
        ] {
            let chosen = choose(&configured, &[new(), member.clone()]);
            assert_eq!(chosen, switches.then_some("new"), "{configured:?}, {member:?}");
        }
    }

    #[test]
    fn only_this_machine_counts_as_loopback() {
        assert!(["127.9.0.1:1", "[::1]:1", "localhost:1"].into_iter().all(is_loopback));
        assert!(!["10.0.0.1:1", "localhost.example:1", "n1:1"].into_iter().any(is_loopback));
    }
}
