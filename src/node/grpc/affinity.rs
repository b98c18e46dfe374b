//! The headers [`CLUSTER_HEADER`] and [`REPLACED_HEADER`], which keep clients with their cluster
//! (decision 35).

use itertools::Itertools as _;
use portwarden_proto::{CLUSTER_HEADER, REPLACED_HEADER};
use portwarden_server::Node;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

use super::errors;

// A lookup by string would parse the name for each request.
const CLUSTER: HeaderName = HeaderName::from_static(CLUSTER_HEADER);
const REPLACED: HeaderName = HeaderName::from_static(REPLACED_HEADER);

/// Fails if a request lists the cluster of this node as replaced.
pub(super) fn check_not_replaced(node: &Node, request: &HeaderMap) -> Result<(), Status> {
    let Some(own) = node.cluster_id() else { return Ok(()) };

    let lists = request.get_all(REPLACED).iter().filter_map(|list| list.to_str().ok());
    if lists.flat_map(|list| list.split(',')).any(|id| id.trim() == own) {
        return Err(errors::cluster_replaced(own));
    }
    Ok(())
}

/// Fails if a request expects a cluster that is neither that of this node, nor a predecessor of it.
pub(super) fn check_expected(node: &Node, request: &HeaderMap) -> Result<(), Status> {
    let Some(expected) = request.get(CLUSTER) else { return Ok(()) };
    if node.cluster_id().is_some_and(|own| expected == own) {
        return Ok(());
    }

    // The request must not wait for a leader, because it could then run in an unrelated cluster.
    let (Some(own), Some(predecessors)) = (node.cluster_id(), node.predecessors()) else {
        return Err(errors::unknown_cluster());
    };
    if predecessors.iter().any(|predecessor| *expected == predecessor.cluster_id) {
        return Ok(());
    }
    Err(errors::other_cluster(own, node.client_endpoint()))
}

/// Lists the predecessors of this cluster in a response, if it has any.
pub(super) fn announce(node: &Node, response: &mut HeaderMap) {
    let Some(predecessors @ [_, ..]) = node.predecessors() else { return };
    let ids = predecessors.iter().map(|predecessor| &predecessor.cluster_id).join(",");
    if let Ok(ids) = HeaderValue::try_from(ids) {
        response.insert(REPLACED, ids);
    }
}
