//! Lets a node catch up with the leader: it requests the newest revision, and waits until it has
//! applied it.
//!
//! Watches, backups and checks of access tokens use this, because they read the local copy of the
//! table.

use futures::FutureExt as _;
use portwarden_proto::{methods, peer};
use portwarden_server::Deadline;
use portwarden_server::request_trace::{self, Stage};
use portwarden_table::Revision;
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::time::timeout_at;
use tonic::Status;

use super::api::{Api, Context};
use super::errors::{self, Failure};
use super::handler::encode;

impl Api {
    /// Serves [`methods::NEWEST_REVISION`] on the leader, and returns the encoded response.
    pub(super) async fn serve_newest_revision(
        &self,
        request: peer::RevisionRequest,
        deadline: Deadline,
    ) -> Result<Bytes, Failure> {
        // Raft does not respond while its disk hangs. The round below then fails in time.
        if let Some(witness) = &request.witness
            && let Ok(read_index @ Some(_)) =
                timeout_at(deadline, self.inner.node.read_index_for(witness)).await
        {
            return Ok(encode(&peer::RevisionResponse { read_index, ..Default::default() }));
        }

        let view = if request.urgent {
            self.inner.node.read_urgently(deadline).await?
        } else {
            self.inner.node.read(deadline).await?
        };
        let read_index = view.applied.map(|applied| applied.index);
        Ok(encode(&peer::RevisionResponse { revision: view.state.revision.0, read_index }))
    }

    /// Asks the leader for the newest revision, and waits until the local view has reached it.
    pub(super) async fn latest_revision(&self, deadline: Deadline) -> Result<Revision, Status> {
        self.reach_newest_revision(false, deadline).await
    }

    /// Like [`Api::latest_revision`]. An urgent request can use the capacity that the leader
    /// reserves for renewals of leases.
    pub(super) async fn reach_newest_revision(
        &self,
        urgent: bool,
        deadline: Deadline,
    ) -> Result<Revision, Status> {
        let method = methods::NEWEST_REVISION.info;
        let request = peer::RevisionRequest { urgent, witness: None };
        let run_locally = || self.serve_newest_revision(request, deadline).boxed();
        // The node sends this request for itself, so it needs no credential of a client.
        let context = Context::unchecked(deadline);
        let response = self.dispatch(method, encode(&request), &run_locally, &context).await?;
        let response = peer::RevisionResponse::decode(response)
            .map_err(|error| errors::not_ready(&format!("cannot decode the revision: {error}")))?;
        let revision = Revision(response.revision);

        let _stage = request_trace::enter(Stage::Read);
        match timeout_at(deadline, self.inner.node.hub().reached(revision)).await {
            Ok(()) => Ok(revision),
            Err(_) => Err(errors::not_ready("this node has not yet applied the newest changes")),
        }
    }
}
