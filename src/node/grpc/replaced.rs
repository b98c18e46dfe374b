//! The header [`REPLACED_HEADER`], which keeps clients from returning to a replaced cluster
//! (decision 35).

use itertools::Itertools as _;
use portwarden_proto::REPLACED_HEADER;
use portwarden_server::Node;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderValue};

use super::errors;

/// Fails if a request lists the cluster of this node as replaced.
pub(super) fn check(node: &Node, request: &HeaderMap) -> Result<(), Status> {
    let Some(own) = node.cluster_id() else { return Ok(()) };

    let lists = request.get_all(REPLACED_HEADER).iter().filter_map(|list| list.to_str().ok());
    if lists.flat_map(|list| list.split(',')).any(|id| id.trim() == own) {
        return Err(errors::cluster_replaced(own));
    }
    Ok(())
}

/// Lists the predecessors of this cluster in a response, if it has any.
pub(super) fn announce(node: &Node, response: &mut HeaderMap) {
    let Some(predecessors @ [_, ..]) = node.predecessors() else { return };
    let ids = predecessors.iter().map(|predecessor| &predecessor.cluster_id).join(",");
    if let Ok(ids) = HeaderValue::try_from(ids) {
        response.insert(REPLACED_HEADER, ids);
    }
}
