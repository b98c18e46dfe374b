//! Lets a node catch up with the leader: it requests the newest revision, and waits until it has applied it.
//!
//! Watches, backups and checks of access tokens use this, because they read the local copy of the table.

use portwarden_proto::{methods, peer};
use portwarden_server::Deadline;
use portwarden_table::Revision;
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::time::timeout_at;
use tonic::Status;

use super::api::{Api, Context};
use super::errors;
use super::method::{Encoded, Failure, Handler, Method};

struct NewestRevision;

impl Method for NewestRevision {
    type Request = peer::RevisionRequest;
    type Response = peer::RevisionResponse;
    /// Whether the request is urgent.
    type Parsed = bool;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::NEWEST_REVISION;

    fn parse(request: &peer::RevisionRequest) -> Result<bool, Status> {
        Ok(request.urgent)
    }

    async fn run(
        api: &Api,
        is_urgent: &bool,
        Context { deadline, .. }: &Context,
    ) -> Result<Encoded<peer::RevisionResponse>, Failure> {
        let node = &api.inner.node;
        let view = match is_urgent {
            true => node.read_urgently(*deadline).await,
            false => node.read(*deadline).await,
        };
        let revision = view.map_err(Failure::Call)?.revision.0;
        Ok(Encoded::new(&peer::RevisionResponse { revision }))
    }
}

/// The handler of [`methods::NEWEST_REVISION`].
pub(super) const NEWEST_REVISION: Handler = Handler::of::<NewestRevision>();

impl Api {
    /// Asks the leader for the newest revision, and waits until the local view has reached it.
    pub(super) async fn latest_revision(&self, deadline: Deadline) -> Result<Revision, Status> {
        self.reach_newest_revision(false, deadline).await
    }

    /// Like [`Api::latest_revision`]. An urgent request can use the capacity that the leader reserves for renewals of
    /// leases.
    pub(super) async fn reach_newest_revision(
        &self,
        urgent: bool,
        deadline: Deadline,
    ) -> Result<Revision, Status> {
        let request = peer::RevisionRequest { urgent }.encode_to_vec();
        let (handler, request) = (NEWEST_REVISION, Bytes::from(request));
        let call = handler.parse(request.clone())?;
        // The leader answers this to every node.
        let context = Context::unchecked(deadline);
        let response = self.dispatch(handler.method, request, &*call, &context).await?;
        let response = peer::RevisionResponse::decode(response)
            .map_err(|error| errors::not_ready(&format!("cannot decode the revision: {error}")))?;
        let revision = Revision(response.revision);
        match timeout_at(deadline, self.inner.node.hub().reached(revision)).await {
            Ok(()) => Ok(revision),
            Err(_) => Err(errors::not_ready("this node has not yet applied the newest changes")),
        }
    }
}
