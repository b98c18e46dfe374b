//! The list of all unary methods.
//!
//! A new method needs a row in [`methods`](portwarden_proto::methods), a [`Method`](crate::method::Method) in the file
//! of its service, and a line in [`HANDLERS`]. The two streams `Watch` and `Snapshot` have no handler, because peers do
//! not forward them.

pub mod adoptions;
pub mod allocator;
pub mod batch;
pub mod certificates;
pub mod cluster;
pub mod convert;
pub mod filter;
pub mod history;
pub mod leases;
pub mod pagination;
pub mod queue;
pub mod quotas;
pub mod tokens;
pub mod usage;
pub mod watch;
pub mod workers;

use std::sync::Arc;

use portwarden_identity::{CertificateId, Principal};
use portwarden_net::connections::Caller;
use portwarden_server::{Deadline, LocalCalls};
use prost::bytes::Bytes;
use tonic::Status;
use tracing::Instrument as _;

use crate::api::{Api, Context};
use crate::method::{Failure, Handler, LargeRead, ReadMethod, WriteMethod};
use crate::revision::NEWEST_REVISION;
use crate::telemetry::span;

/// The services for clients. The peer protocol has its own listener.
pub(crate) const SERVICES: [&str; 7] = [
    "portwarden.v1.Allocator",
    "portwarden.v1.Queue",
    "portwarden.v1.History",
    "portwarden.v1.Workers",
    "portwarden.v1.Leases",
    "portwarden.v1.Cluster",
    "portwarden.v1.Tokens",
];

/// The handlers of all unary methods for clients.
const HANDLERS: &[Handler] = &[
    Handler::of::<allocator::Allocate>(),
    Handler::of::<batch::Batch>(),
    Handler::of::<WriteMethod<allocator::Confirm>>(),
    Handler::of::<WriteMethod<allocator::Attach>>(),
    Handler::of::<WriteMethod<allocator::Release>>(),
    Handler::of::<WriteMethod<allocator::Stop>>(),
    Handler::of::<WriteMethod<allocator::ReportConflict>>(),
    Handler::of::<ReadMethod<allocator::Get>>(),
    Handler::of::<LargeRead<allocator::List>>(),
    Handler::of::<allocator::Explain>(),
    Handler::of::<queue::Await>(),
    Handler::of::<WriteMethod<queue::Cancel>>(),
    Handler::of::<LargeRead<queue::List>>(),
    Handler::of::<quotas::SetQuota>(),
    Handler::of::<quotas::SetTeam>(),
    Handler::of::<LargeRead<quotas::List>>(),
    Handler::of::<history::List>(),
    Handler::of::<history::Sum>(),
    Handler::of::<WriteMethod<leases::Grant>>(),
    Handler::of::<WriteMethod<leases::Revoke>>(),
    Handler::of::<leases::KeepAlive>(),
    Handler::of::<ReadMethod<leases::Get>>(),
    Handler::of::<LargeRead<leases::List>>(),
    Handler::of::<WriteMethod<workers::Register>>(),
    Handler::of::<WriteMethod<workers::Update>>(),
    Handler::of::<WriteMethod<workers::SetPhase>>(),
    Handler::of::<WriteMethod<workers::Verify>>(),
    Handler::of::<WriteMethod<workers::Remove>>(),
    Handler::of::<WriteMethod<workers::Quarantine>>(),
    Handler::of::<WriteMethod<workers::LiftQuarantine>>(),
    Handler::of::<workers::Report>(),
    Handler::of::<ReadMethod<workers::Get>>(),
    Handler::of::<LargeRead<workers::List>>(),
    Handler::of::<LargeRead<usage::List>>(),
    Handler::of::<cluster::Status>(),
    Handler::of::<cluster::ListMembers>(),
    Handler::of::<cluster::AddMember>(),
    Handler::of::<cluster::PromoteMember>(),
    Handler::of::<cluster::RemoveMember>(),
    Handler::of::<cluster::TransferLeader>(),
    Handler::of::<cluster::SetFeatureLevel>(),
    Handler::of::<cluster::SetSizing>(),
    Handler::of::<certificates::Issue>(),
    Handler::of::<certificates::Renew>(),
    Handler::of::<certificates::Revoke>(),
    Handler::of::<ReadMethod<certificates::List>>(),
    Handler::of::<WriteMethod<tokens::Create>>(),
    Handler::of::<WriteMethod<tokens::Bootstrap>>(),
    Handler::of::<WriteMethod<tokens::Revoke>>(),
    Handler::of::<ReadMethod<tokens::List>>(),
];

/// Returns the handler of the unary method with this path.
pub(crate) fn handler(path: &str) -> Option<&'static Handler> {
    HANDLERS.iter().find(|handler| handler.method.path == path)
}

/// Runs the calls that peers forward. They can also request the newest revision, which clients cannot.
#[tonic::async_trait]
impl LocalCalls for Api {
    async fn call(
        &self,
        path: &str,
        request: Bytes,
        request_id: &str,
        caller: Option<Arc<Principal>>,
        certificate: Option<CertificateId>,
        deadline: Deadline,
    ) -> Result<Bytes, Status> {
        let handler = handler(path)
            .or((path == NEWEST_REVISION.method.path).then_some(&NEWEST_REVISION))
            .ok_or_else(|| Status::unimplemented(format!("nodes do not forward {path}")))?;
        let caller = caller.map_or(Caller::Unchecked, Caller::Known);
        let span = span(path, request_id, &caller, true);
        let call = self.parse(handler, request, deadline).await?;
        let context = Context { caller, certificate, deadline };
        let run = self.run_as_leader(&*call, &context).instrument(span);
        run.await.map_err(Failure::into_status)
    }
}
