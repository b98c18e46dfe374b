//! The methods of all services, and the list of their handlers.
//!
//! Each service has a file with its name. Some of its methods have their own files: [`batch`],
//! [`check_reports`], [`ensure`], [`reconcile`], [`service_list`] and [`watch`] belong to
//! `Allocator`, [`quotas`] to `Queue`, [`usage`] to `Workers`, and [`certificates`] to `Cluster`.
//! The methods share the traits in [`mod@method`], the [`state`], and the conversions in
//! [`convert`].
//!
//! A new unary method needs a row in [`methods`], a type in the file of its service, and a line in
//! [`HANDLERS`]. The two streams `Watch` and `Snapshot` have no handler, because peers do not
//! forward them.

mod admission;
mod adoptions;
pub mod allocator;
mod batch;
mod certificates;
mod check_reports;
pub mod cluster;
pub mod convert;
pub(crate) mod ensure;
#[cfg(test)]
mod facts_tests;
mod filter;
mod freshness;
mod history;
mod holder;
pub mod leases;
pub mod method;
pub mod pagination;
pub mod queue;
pub mod queue_order;
pub mod quotas;
mod reconcile;
#[cfg(test)]
mod reconcile_tests;
pub(crate) mod release;
mod service_list;
#[cfg(test)]
mod service_list_tests;
pub(crate) mod service_metrics;
mod service_turns;
mod state;
mod tokens;
mod usage;
mod user_jobs;
pub mod watch;
pub mod workers;

use portwarden_listener::connections::Caller;
use portwarden_proto::methods;
use portwarden_server::request_trace::RequestTrace;
use portwarden_server::{Deadline, LocalCalls, Sender};
use prost::bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;
use tracing::Instrument as _;

use self::method::{listing, method, read, write};
pub(crate) use self::state::Services;
use crate::api::Context;
use crate::handler::{Handler, Route, decode, encode};
use crate::request_log::{Outcome, RequestLog, Source};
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
const HANDLERS: &[Handler<Services>] = &[
    method::<reconcile::Reconcile>(),
    method::<allocator::Allocate>(),
    method::<ensure::Ensure>(),
    method::<batch::Batch>(),
    write::<allocator::Confirm>(),
    write::<allocator::Attach>(),
    write::<allocator::TakeOver>(),
    write::<allocator::Collect>(),
    method::<release::Release>(),
    write::<allocator::Stop>(),
    write::<allocator::Update>(),
    write::<allocator::Unlist>(),
    write::<allocator::SetHealth>(),
    method::<check_reports::ReportChecks>(),
    write::<allocator::SetLoopbackPorts>(),
    write::<allocator::ReportConflict>(),
    read::<allocator::Get>(),
    listing::<allocator::List>(),
    method::<service_list::ListServices>(),
    method::<allocator::Explain>(),
    method::<queue::Await>(),
    write::<queue::Cancel>(),
    listing::<queue::List>(),
    method::<quotas::SetQuota>(),
    method::<quotas::SetTeam>(),
    listing::<quotas::List>(),
    method::<history::List>(),
    method::<history::Sum>(),
    write::<leases::Grant>(),
    write::<leases::Revoke>(),
    method::<leases::KeepAlive>(),
    read::<leases::Get>(),
    listing::<leases::List>(),
    write::<workers::Register>(),
    write::<workers::Update>(),
    write::<workers::SetPhase>(),
    write::<workers::Verify>(),
    write::<workers::Remove>(),
    write::<workers::Quarantine>(),
    write::<workers::LiftQuarantine>(),
    method::<workers::Report>(),
    read::<workers::Get>(),
    listing::<workers::List>(),
    listing::<usage::List>(),
    method::<cluster::Status>(),
    method::<cluster::ListMembers>(),
    method::<cluster::AddMember>(),
    method::<cluster::PromoteMember>(),
    method::<cluster::RemoveMember>(),
    method::<cluster::TransferLeader>(),
    method::<cluster::SetFeatureLevel>(),
    method::<cluster::SetSizing>(),
    method::<certificates::Issue>(),
    method::<certificates::Renew>(),
    method::<certificates::Revoke>(),
    read::<certificates::List>(),
    write::<tokens::Create>(),
    write::<tokens::Bootstrap>(),
    write::<tokens::Revoke>(),
    write::<tokens::Confirm>(),
    read::<tokens::List>(),
];

/// Returns the handler of the unary method with this path.
pub(crate) fn handler(path: &str) -> Option<&'static Handler<Services>> {
    HANDLERS.iter().find(|handler| handler.method.path == path)
}

/// Runs the calls that peers forward. They can also request the newest revision and the vote of
/// this node, which clients cannot.
#[tonic::async_trait]
impl LocalCalls for Services {
    async fn call(
        &self,
        path: &str,
        request: Bytes,
        request_id: &str,
        Sender { caller, certificate, guard }: Sender,
        deadline: Deadline,
    ) -> Result<Bytes, Status> {
        let newest_revision = methods::NEWEST_REVISION.info;
        if path == newest_revision.path {
            let request = decode(newest_revision, request)?;
            return Ok(self.api.serve_newest_revision(request, deadline).await?);
        }

        if path == methods::WITNESS.info.path {
            let witness = self.api.node().testify();
            return Ok(encode(&witness.ok_or_else(|| Status::unavailable("there is no vote"))?));
        }

        let unknown = || Status::unimplemented(format!("nodes do not forward {path}"));
        let handler = handler(path).ok_or_else(unknown)?;
        let caller = caller.map_or(Caller::Unchecked, Caller::Known);
        let context = Context { caller, certificate, guard, deadline };

        let arrived = Instant::now();
        let log = RequestLog {
            trace: RequestTrace::new(request_id.into(), arrived),
            method: Some(handler.method.path),
            caller: context.caller.clone(),
            source: Source::Peer,
            arrived,
            deadline,
            outcome: Outcome::Abandoned,
            processor: self.api.node().processor_time().clone(),
        };
        let result = log.trace.clone().scope(self.run_forwarded(handler, request, &context)).await;
        log.finish(result.as_ref().err());
        result
    }
}

impl Services {
    async fn run_forwarded(
        &self,
        handler: &Handler<Services>,
        request: Bytes,
        context: &Context,
    ) -> Result<Bytes, Status> {
        // The peer may have had no table yet when it checked the caller.
        self.api.check_confirmed(handler.method, context).await?;
        let call = self.api.parse(handler, request, context.deadline).await?;
        let span = span(handler.method.path, &context.caller, true);

        let run_locally = || call.run(self, context);
        Ok(match call.route() {
            Route::UpToDate | Route::PagesOn(_) => {
                self.api.run_read(&run_locally, context).instrument(span).await?
            }
            Route::Leader | Route::Local => {
                self.api.run_as_leader(&run_locally, context).instrument(span).await?
            }
        })
    }
}
