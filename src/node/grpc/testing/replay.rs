//! The conversions of the services without a node: from a request to a command, and from an outcome
//! to a response.
//!
//! The checker of recorded histories and the fuzz targets use them to compare a server with the
//! table. They run the same code as the services.

use portwarden_proto::v1;
use portwarden_table::{Applied, Command, Event, LeaseId, Millis, Outcome, Revision, State};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Status;

use crate::api::Context;
use crate::errors;
use crate::services::method::{Listing as _, Method as _, Read as _, Write as _, validated};
use crate::services::queue_order::Order;
use crate::services::{allocator, convert, ensure, leases, queue, quotas, release, watch, workers};

/// Defines [`Request`] and [`Response`]. The methods in `writes` name their
/// [`Write`](crate::services::method::Write).
macro_rules! calls {
    (
        writes { $($write:ident: $request:ident => $response:ident, $method:ty;)* }
        others { $($other:ident: $other_request:ident => $other_response:ident;)* }
    ) => {
        /// A request of one of the unary methods.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        pub enum Request {
            $($write(v1::$request),)*
            $($other(v1::$other_request),)*
        }

        /// The response to a request. A listing contains all its pages.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        #[allow(clippy::large_enum_variant, reason = "only tests store responses")]
        pub enum Response {
            $($write(v1::$response),)*
            $($other(v1::$other_response),)*
        }

        impl Request {
            fn write_command(&self) -> Result<Option<Command>, Status> {
                match self {
                    $(Request::$write(request) => <$method>::command(request).map(Some),)*
                    _ => Ok(None),
                }
            }

            fn write_answer(&self, at: u64, outcome: Outcome, view: &State) -> Option<Response> {
                match self {
                    $(Request::$write(_) => {
                        <$method>::answer(at, outcome, view).map(Response::$write)
                    })*
                    _ => None,
                }
            }
        }
    };
}

calls! {
    writes {
        Confirm: ConfirmRequest => ConfirmResponse, allocator::Confirm;
        Attach: AttachRequest => AttachResponse, allocator::Attach;
        TakeOver: TakeOverRequest => TakeOverResponse, allocator::TakeOver;
        Collect: CollectRequest => AttachResponse, allocator::Collect;
        Release: ReleaseRequest => ReleaseResponse, release::Release;
        Stop: StopRequest => StopResponse, allocator::Stop;
        UpdateAllocation: UpdateAllocationRequest => UpdateAllocationResponse, allocator::Update;
        Unlist: StopRequest => StopResponse, allocator::Unlist;
        ReportConflict: ReportConflictRequest => ReportConflictResponse, allocator::ReportConflict;
        GrantLease: GrantRequest => GrantResponse, leases::Grant;
        RevokeLease: RevokeRequest => RevokeResponse, leases::Revoke;
        Register: RegisterRequest => WorkerResponse, workers::Register;
        Update: UpdateRequest => WorkerResponse, workers::Update;
        SetPhase: SetPhaseRequest => WorkerResponse, workers::SetPhase;
        Remove: RemoveRequest => RemoveResponse, workers::Remove;
        Quarantine: QuarantineRequest => WorkerResponse, workers::Quarantine;
        LiftQuarantine: LiftQuarantineRequest => WorkerResponse, workers::LiftQuarantine;
        Cancel: CancelRequest => CancelResponse, queue::Cancel;
    }
    others {
        Allocate: AllocateRequest => AllocateResponse;
        Ensure: AllocateRequest => EnsureResponse;
        SetQuota: SetQuotaRequest => SetQuotaResponse;
        Await: AwaitRequest => AwaitResponse;
        ListQueue: ListQueueRequest => ListQueueResponse;
        Get: GetRequest => GetResponse;
        List: ListRequest => ListResponse;
        GetWorker: GetWorkerRequest => WorkerResponse;
        GetLease: GetLeaseRequest => GetLeaseResponse;
        KeepAlive: KeepAliveRequest => KeepAliveResponse;
    }
}

impl Request {
    /// Returns the command that a write proposes, or `None` for a read. `confirm_within` is the
    /// server's default for the confirm deadline.
    pub fn command(&self, confirm_within: Millis) -> Result<Option<Command>, Status> {
        let command = match self {
            Request::Allocate(r) => Some(allocator::Allocate::parse(r)?.command(confirm_within)),
            Request::Ensure(r) => Some(ensure::Ensure::parse(r)?.command(confirm_within)),
            // An empty table has no tokens, so an owner without a prefix always resolves to a Unix
            // user.
            Request::SetQuota(r) => {
                Some(quotas::SetQuota::command(r, &State::default()).map_err(errors::invalid)?)
            }
            _ => self.write_command()?,
        };
        command.map(validated).transpose()
    }

    /// Returns the response to a write, from the result of its command. `view` is the table after
    /// it.
    pub fn answer(&self, applied: Applied, view: &State) -> Result<Response, Status> {
        let at = applied.revision.0;
        if let Request::Ensure(request) = self {
            let parsed = ensure::Ensure::parse(request)?;
            let found = ensure::existing(&parsed, &applied, |held| convert::allocation(held, view));
            if let Some(response) = found {
                return Ok(Response::Ensure(response));
            }
        }

        let outcome = applied.outcome.map_err(errors::refusal)?;
        let answer = match self {
            Request::Allocate(_) => {
                allocator::Allocate::answer(at, outcome, view).map(Response::Allocate)
            }
            Request::Ensure(_) => ensure::created(at, outcome, view).map(Response::Ensure),
            Request::SetQuota(_) => quotas::answer(at, outcome, view).map(Response::SetQuota),
            _ => self.write_answer(at, outcome, view),
        };
        answer.ok_or_else(|| Status::internal("the outcome of another command"))
    }

    /// Returns the response to a read from this view, or an error for a write.
    pub fn read(&self, view: &State) -> Result<Response, Status> {
        let context = Context::unchecked(Instant::now());
        match self {
            Request::Get(r) => allocator::Get::answer(view, &allocator::Get::query(r)?.1, &context)
                .map(Response::Get),
            Request::List(r) => {
                let allocations = allocator::List::query(r)?.1.filter.all(view);
                let (next_page_token, revision) = (String::new(), view.revision.0);
                let response = v1::ListResponse { allocations, next_page_token, revision };
                Ok(Response::List(response))
            }
            Request::Await(r) => {
                let (claims, order) = (queue::Await::parse(r)?, || Order::of(view));
                Ok(Response::Await(queue::explained_state_of(view, &claims, &context, order)))
            }
            Request::ListQueue(r) => {
                let requests = queue::List::all(&queue::List::query(r)?.1.filter, view);
                let (next_page_token, revision) = (String::new(), view.revision.0);
                Ok(Response::ListQueue(v1::ListQueueResponse {
                    requests,
                    next_page_token,
                    revision,
                }))
            }
            Request::GetWorker(r) => {
                workers::Get::answer(view, &workers::Get::query(r)?.1, &context)
                    .map(Response::GetWorker)
            }
            Request::GetLease(r) => leases::Get::answer(view, &leases::Get::query(r)?.1, &context)
                .map(Response::GetLease),
            Request::KeepAlive(r) => {
                let ttl = |id| view.lease(id).map(|lease| lease.ttl);
                let renewal = |id: &u64| leases::renewal(LeaseId(*id), ttl(LeaseId(*id)));
                let renewals = r.ids.iter().map(renewal).collect();
                Ok(Response::KeepAlive(v1::KeepAliveResponse { renewals }))
            }
            _ => Err(Status::internal("a write is not answered from a view")),
        }
    }
}

/// Converts the events of one revision into the form that watchers receive.
pub fn watch_events(events: &[Event], revision: Revision, view: &State) -> Vec<v1::WatchEvent> {
    events.iter().map(|event| watch::watch_event(event, revision, view)).collect()
}
