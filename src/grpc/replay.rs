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

use super::api::Context;
use super::errors;
use super::services::method::{Listing as _, Method as _, Read as _, Write as _};
use super::services::queue_order::Order;
use super::services::{allocator, leases, queue, quotas, watch, workers};

macro_rules! calls {
    ($($name:ident: $request:ident => $response:ident,)*) => {
        /// A request of one of the unary methods.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        pub enum Request {
            $($name(v1::$request),)*
        }

        /// The response to a request. A listing contains all its pages.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        pub enum Response {
            $($name(v1::$response),)*
        }
    };
}

calls! {
    Allocate: AllocateRequest => AllocateResponse,
    Confirm: ConfirmRequest => ConfirmResponse,
    Attach: AttachRequest => AttachResponse,
    Release: ReleaseRequest => ReleaseResponse,
    Stop: StopRequest => StopResponse,
    ReportConflict: ReportConflictRequest => ReportConflictResponse,
    GrantLease: GrantRequest => GrantResponse,
    RevokeLease: RevokeRequest => RevokeResponse,
    Register: RegisterRequest => WorkerResponse,
    Update: UpdateRequest => WorkerResponse,
    SetPhase: SetPhaseRequest => WorkerResponse,
    Remove: RemoveRequest => RemoveResponse,
    Quarantine: QuarantineRequest => WorkerResponse,
    LiftQuarantine: LiftQuarantineRequest => WorkerResponse,
    Cancel: CancelRequest => CancelResponse,
    SetQuota: SetQuotaRequest => SetQuotaResponse,
    Await: AwaitRequest => AwaitResponse,
    ListQueue: ListQueueRequest => ListQueueResponse,
    Get: GetRequest => GetResponse,
    List: ListRequest => ListResponse,
    GetWorker: GetWorkerRequest => WorkerResponse,
    GetLease: GetLeaseRequest => GetLeaseResponse,
    KeepAlive: KeepAliveRequest => KeepAliveResponse,
}

impl Request {
    /// Returns the command that a write proposes, or `None` for a read. `confirm_within` is the
    /// server's default for the confirm deadline.
    pub fn command(&self, confirm_within: Millis) -> Result<Option<Command>, Status> {
        let command = match self {
            Request::Allocate(r) => allocator::Allocate::parse(r)?.command(confirm_within),
            Request::Confirm(r) => allocator::Confirm::command(r)?,
            Request::Attach(r) => allocator::Attach::command(r)?,
            Request::Release(r) => allocator::Release::command(r)?,
            Request::Stop(r) => allocator::Stop::command(r)?,
            Request::ReportConflict(r) => allocator::ReportConflict::command(r)?,
            Request::GrantLease(r) => leases::Grant::command(r)?,
            Request::RevokeLease(r) => leases::Revoke::command(r)?,
            Request::Register(r) => workers::Register::command(r)?,
            Request::Update(r) => workers::Update::command(r)?,
            Request::SetPhase(r) => workers::SetPhase::command(r)?,
            Request::Remove(r) => workers::Remove::command(r)?,
            Request::Quarantine(r) => workers::Quarantine::command(r)?,
            Request::LiftQuarantine(r) => workers::LiftQuarantine::command(r)?,
            Request::Cancel(r) => queue::Cancel::command(r)?,
            // Without the table, an owner without a prefix is always a Unix user.
            Request::SetQuota(r) => {
                quotas::SetQuota::command(r, &State::default()).map_err(errors::invalid)?
            }
            Request::Await(_)
            | Request::ListQueue(_)
            | Request::Get(_)
            | Request::List(_)
            | Request::GetWorker(_)
            | Request::GetLease(_)
            | Request::KeepAlive(_) => return Ok(None),
        };
        command.validate().map_err(errors::invalid)?;
        Ok(Some(command))
    }

    /// Returns the response to a write, from the result of its command. `view` is the table after
    /// it.
    pub fn answer(&self, applied: Applied, view: &State) -> Result<Response, Status> {
        let at = applied.revision.0;
        let outcome = applied.outcome.map_err(errors::refusal)?;
        let answer = match self {
            Request::Allocate(_) => {
                allocator::Allocate::answer(at, outcome, view).map(Response::Allocate)
            }
            Request::Confirm(_) => {
                allocator::Confirm::answer(at, outcome, view).map(Response::Confirm)
            }
            Request::Attach(_) => {
                allocator::Attach::answer(at, outcome, view).map(Response::Attach)
            }
            Request::Release(_) => {
                allocator::Release::answer(at, outcome, view).map(Response::Release)
            }
            Request::Stop(_) => allocator::Stop::answer(at, outcome, view).map(Response::Stop),
            Request::ReportConflict(_) => {
                allocator::ReportConflict::answer(at, outcome, view).map(Response::ReportConflict)
            }
            Request::GrantLease(_) => {
                leases::Grant::answer(at, outcome, view).map(Response::GrantLease)
            }
            Request::RevokeLease(_) => {
                leases::Revoke::answer(at, outcome, view).map(Response::RevokeLease)
            }
            Request::Register(_) => {
                workers::Register::answer(at, outcome, view).map(Response::Register)
            }
            Request::Update(_) => workers::Update::answer(at, outcome, view).map(Response::Update),
            Request::SetPhase(_) => {
                workers::SetPhase::answer(at, outcome, view).map(Response::SetPhase)
            }
            Request::Remove(_) => workers::Remove::answer(at, outcome, view).map(Response::Remove),
            Request::Quarantine(_) => {
                workers::Quarantine::answer(at, outcome, view).map(Response::Quarantine)
            }
            Request::LiftQuarantine(_) => {
                workers::LiftQuarantine::answer(at, outcome, view).map(Response::LiftQuarantine)
            }
            Request::Cancel(_) => queue::Cancel::answer(at, outcome, view).map(Response::Cancel),
            Request::SetQuota(_) => matches!(outcome, Outcome::QuotaSet)
                .then_some(Response::SetQuota(v1::SetQuotaResponse { revision: at })),
            Request::Await(_)
            | Request::ListQueue(_)
            | Request::Get(_)
            | Request::List(_)
            | Request::GetWorker(_)
            | Request::GetLease(_)
            | Request::KeepAlive(_) => None,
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
