//! Clients that record every request and its outcome in the history.
//!
//! [`Caller`] sends each request once, to one node, and interprets errors directly from
//! `ErrorInfo`, as the API documents them. It does not use the client library, so a bug in the
//! library cannot hide a bug in the server. [`LibraryCaller`] uses the client library, which may
//! send a request several times.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{self as client, Client, ClientError, ClientTls, TokenFile, read_token};
use portwarden_dialer::coalesce::channel;
use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::{DOMAIN, Reason, v1};
use sha2::{Digest as _, Sha256};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use v1::allocator_client::AllocatorClient;
use v1::batch_command::Command;
use v1::batch_result::Answer;
use v1::leases_client::LeasesClient;
use v1::queue_client::QueueClient;
use v1::workers_client::WorkersClient;

use crate::checker::inspect::revision;
use crate::history::{Record, Recorder};

/// A node gives up at the timeout of a request. The client waits this much longer for its error.
const ERROR_TIMEOUT: Duration = Duration::from_millis(500);

/// The outcome of a request for the workload.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "almost all are Ok")]
pub enum Ended {
    Ok(Response),
    Refused(Status),
    /// The cluster did not execute the request, or the outcome is unknown.
    Lost,
}

impl Ended {
    pub fn ok(self) -> Option<Response> {
        match self {
            Ended::Ok(response) => Some(response),
            Ended::Refused(_) | Ended::Lost => None,
        }
    }
}

/// The nodes by name, each with a channel to it.
pub type Endpoints = Vec<(String, Channel)>;

/// How a client identifies itself. The default is a client without TLS, which has no name.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The name of the caller.
    pub name: String,
    pub tls: Option<ClientTls>,
    /// The file with the access token of a client without a certificate.
    pub token: Option<PathBuf>,
}

impl Credentials {
    /// Creates channels over TCP to these addresses. They connect at the first call.
    pub fn connect(&self, addresses: &[String]) -> Endpoints {
        let connect = |address: &String| {
            let endpoint = Client::endpoint(address).expect("an address");
            (address.clone(), channel(&endpoint, self.tls.as_ref()))
        };
        addresses.iter().map(connect).collect()
    }

    /// The value of the header `authorization`, for a client with an access token.
    fn authorization(&self) -> Option<AsciiMetadataValue> {
        let token = read_token(self.token.as_ref()?).expect("an access token");
        Some(format!("Bearer {token}").parse().expect("a header"))
    }
}

/// A client that sends each request once and records it.
pub struct Caller {
    recorder: Arc<Recorder>,
    process: u32,
    /// The name of the caller; empty without TLS.
    name: String,
    authorization: Option<AsciiMetadataValue>,
    endpoints: Endpoints,
    /// The index of the current endpoint.
    at: usize,
    timeout: Duration,
    /// The newest revision in any response so far. `Allocate` requests contain it, so that the
    /// table can detect late copies of them.
    known: u64,
}

impl Caller {
    /// Starts with the endpoint at index `at`. Channels belong to the tokio runtime and the network
    /// in which they were created, so each client creates its own.
    pub fn new(recorder: Arc<Recorder>, process: u32, endpoints: Endpoints, at: usize) -> Caller {
        let at = at % endpoints.len();
        let (name, authorization) = (String::new(), None);
        let timeout = Duration::from_secs(4);
        Caller { recorder, process, name, authorization, endpoints, at, timeout, known: 0 }
    }

    /// Identifies the client. Its channels must have the same credentials.
    pub fn with_credentials(self, credentials: &Credentials) -> Caller {
        let authorization = credentials.authorization();
        Caller { name: credentials.name.clone(), authorization, ..self }
    }

    pub fn with_timeout(self, timeout: Duration) -> Caller {
        Caller { timeout, ..self }
    }

    pub fn endpoint(&self) -> &str {
        &self.endpoints[self.at].0
    }

    pub fn channel(&self) -> Channel {
        self.endpoints[self.at].1.clone()
    }

    /// Continues with the next endpoint.
    pub fn use_next_endpoint(&mut self) {
        self.at = (self.at + 1) % self.endpoints.len();
    }

    /// Sends a request once and records it. After an unknown outcome the client moves to the next
    /// node.
    pub async fn call(&mut self, request: Request) -> Ended {
        self.call_or_cancel(request, self.timeout + ERROR_TIMEOUT).await
    }

    /// Like [`Caller::call`], but cancels the call if it has no response after `patience`.
    pub async fn call_or_cancel(&mut self, mut request: Request, patience: Duration) -> Ended {
        let op = self.record_start(&mut request);
        let sent = send_all(self.channel(), self.authorization.clone(), request, self.timeout);
        let answer = tokio::time::timeout(patience, sent).await;
        let ended = self.record_end(op, answer.unwrap_or_else(|_| Err(Status::cancelled("late"))));
        if let Ended::Lost = ended {
            self.use_next_endpoint();
        }
        ended
    }

    /// Sends one `Batch`. It is not atomic and has no order, so the history has its commands as
    /// concurrent requests.
    pub async fn batch(&mut self, mut requests: Vec<Request>) -> Vec<Ended> {
        let ops: Vec<_> = requests.iter_mut().map(|request| self.record_start(request)).collect();
        let batch = v1::BatchRequest { commands: requests.into_iter().map(command).collect() };
        let request = with_headers(batch, self.authorization.clone(), self.timeout);

        let mut client = AllocatorClient::new(self.channel());
        let sent = tokio::time::timeout(self.timeout + ERROR_TIMEOUT, client.batch(request)).await;
        let answers = match sent.unwrap_or_else(|_| Err(Status::cancelled("late"))) {
            Ok(response) => response.into_inner().results.into_iter().map(unary_answer).collect(),
            Err(status) => {
                self.use_next_endpoint();
                vec![Err(status); ops.len()]
            }
        };
        ops.into_iter().zip_eq(answers).map(|(op, answer)| self.record_end(op, answer)).collect()
    }

    fn record_start(&self, request: &mut Request) -> u64 {
        if let Request::Allocate(allocate) | Request::Ensure(allocate) = request {
            allocate.claims.iter_mut().for_each(|claim| claim.known_revision = self.known);
        }
        self.recorder.invoke(self.process, &self.name, false, request.clone())
    }

    fn record_end(&mut self, op: u64, answer: Result<Response, Status>) -> Ended {
        let (ended, record) = classify(op, answer);
        self.recorder.put(record);
        match &ended {
            Ended::Ok(response) => self.known = self.known.max(revision(response).unwrap_or(0)),
            Ended::Refused(status) => self.known = self.known.max(expired_at(status).unwrap_or(0)),
            Ended::Lost => {}
        }
        ended
    }

    /// True if the node answers a read and a write.
    pub async fn serves(&mut self) -> bool {
        let read = Request::List(v1::ListRequest::default());
        let grant = Request::GrantLease(v1::GrantRequest { ttl_ms: 1000 });
        self.call(read).await.ok().is_some() && self.call(grant).await.ok().is_some()
    }

    /// Records a digest of the local table of a node, at `min_revision` or later. This caller must
    /// have no other endpoint. There is no record if the node does not respond.
    pub async fn record_copy(&mut self, node: u64, min_revision: u64) {
        let read = Some(v1::ReadOptions { stale: true, min_revision });
        let list = v1::ListRequest { read, page_size: 10_000, ..Default::default() };
        let Some(Response::List(list)) = self.call(Request::List(list)).await.ok() else { return };
        let bytes = serde_json::to_vec(&list.allocations).expect("allocations are valid JSON");
        let digest = Sha256::digest(&bytes).iter().map(|b| format!("{b:02x}")).collect();
        self.recorder.put(|at| Record::Copy { at, node, revision: list.revision, digest });
    }
}

/// The revision from which on the client may choose a new uid, from a `UID_EXPIRED` error.
fn expired_at(status: &Status) -> Option<u64> {
    let info = status.get_details_error_info()?;
    if info.reason != Reason::UidExpired.as_str_name() {
        return None;
    }
    info.metadata.get("revision")?.parse().ok()
}

/// Translates a response into the outcome for the workload, and the record for the history.
fn classify(
    op: u64,
    answer: Result<Response, Status>,
) -> (Ended, Box<dyn FnOnce(u64) -> Record + Send>) {
    let status = match answer {
        Ok(response) => {
            let recorded = response.clone();
            let record = move |at| Record::Ok { at, op, response: recorded };
            return (Ended::Ok(response), Box::new(record));
        }
        Err(status) => status,
    };
    let why = format!("{:?}: {}", status.code(), status.message());
    match verdict(&status) {
        Verdict::Refused => {
            (Ended::Refused(status.clone()), Box::new(move |at| Record::refused(at, op, &status)))
        }
        Verdict::NotDone => (Ended::Lost, Box::new(move |at| Record::Fail { at, op, why })),
        Verdict::Unknown => (Ended::Lost, Box::new(move |at| Record::Unknown { at, op, why })),
    }
}

/// The meaning of an error.
enum Verdict {
    Refused,
    NotDone,
    Unknown,
}

/// Interprets an error as `errors.proto` documents it.
fn verdict(status: &Status) -> Verdict {
    let connect = std::iter::successors(std::error::Error::source(status), |e| e.source())
        .any(|e| e.is::<tonic::ConnectError>());
    if connect {
        return Verdict::NotDone;
    }
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN);
    match info.and_then(|info| Reason::from_str_name(&info.reason)) {
        Some(
            Reason::NotReady
            | Reason::NotExecuted
            | Reason::NotLeader
            | Reason::Overloaded
            | Reason::LowSpace
            | Reason::PageExpired,
        ) => return Verdict::NotDone,
        Some(Reason::OutcomeUnknown) => return Verdict::Unknown,
        Some(Reason::PortsClosing) => return Verdict::Refused,
        _ => {}
    }
    match status.code() {
        Code::Unknown
        | Code::Internal
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Unavailable
        | Code::DataLoss => Verdict::Unknown,
        _ => Verdict::Refused,
    }
}

/// Like [`send`], but joins the pages of a listing. The result has the revision of the first page,
/// so the checkers reject a later page that shows another state.
async fn send_all(
    channel: Channel,
    authorization: Option<AsciiMetadataValue>,
    request: Request,
    within: Duration,
) -> Result<Response, Status> {
    let send_one = |request| send(channel.clone(), authorization.clone(), request, within);
    let mut response = send_one(request.clone()).await?;

    while let (Request::List(first), Response::List(all)) = (&request, &mut response)
        && !all.next_page_token.is_empty()
    {
        let next = v1::ListRequest { page_token: all.next_page_token.clone(), ..first.clone() };
        let Response::List(page) = send_one(Request::List(next)).await? else {
            unreachable!("the response to a listing is a page")
        };
        all.allocations.extend(page.allocations);
        all.next_page_token = page.next_page_token;
    }
    Ok(response)
}

/// Sends a request over the gRPC method for it.
async fn send(
    channel: Channel,
    authorization: Option<AsciiMetadataValue>,
    request: Request,
    within: Duration,
) -> Result<Response, Status> {
    /// Sends a message with the given method of the given client.
    macro_rules! over {
        ($client:ident, $method:ident, $message:expr, $kind:ident) => {{
            let request = with_headers($message, authorization, within);
            let mut client = $client::new(channel).max_decoding_message_size(16 << 20);
            Ok(Response::$kind(client.$method(request).await?.into_inner()))
        }};
    }
    match request {
        Request::Allocate(m) => over!(AllocatorClient, allocate, m, Allocate),
        Request::Ensure(m) => over!(AllocatorClient, ensure, m, Ensure),
        Request::Collect(m) => over!(AllocatorClient, collect, m, Collect),
        Request::Confirm(m) => over!(AllocatorClient, confirm, m, Confirm),
        Request::TakeOver(m) => over!(AllocatorClient, take_over, m, TakeOver),
        Request::Attach(m) => over!(AllocatorClient, attach, m, Attach),
        Request::Release(m) => over!(AllocatorClient, release, m, Release),
        Request::Stop(m) => over!(AllocatorClient, stop, m, Stop),
        Request::UpdateAllocation(m) => over!(AllocatorClient, update, m, UpdateAllocation),
        Request::Unlist(m) => over!(AllocatorClient, unlist, m, Unlist),
        Request::ReportConflict(m) => over!(AllocatorClient, report_conflict, m, ReportConflict),
        Request::GrantLease(m) => over!(LeasesClient, grant, m, GrantLease),
        Request::RevokeLease(m) => over!(LeasesClient, revoke, m, RevokeLease),
        Request::Register(m) => over!(WorkersClient, register, m, Register),
        Request::Update(m) => over!(WorkersClient, update, m, Update),
        Request::SetPhase(m) => over!(WorkersClient, set_phase, m, SetPhase),
        Request::Remove(m) => over!(WorkersClient, remove, m, Remove),
        Request::Quarantine(m) => over!(WorkersClient, quarantine, m, Quarantine),
        Request::LiftQuarantine(m) => over!(WorkersClient, lift_quarantine, m, LiftQuarantine),
        Request::Cancel(m) => over!(QueueClient, cancel, m, Cancel),
        Request::SetQuota(m) => over!(QueueClient, set_quota, m, SetQuota),
        Request::Await(m) => over!(QueueClient, r#await, m, Await),
        Request::ListQueue(m) => over!(QueueClient, list, m, ListQueue),
        Request::Get(m) => over!(AllocatorClient, get, m, Get),
        Request::List(m) => over!(AllocatorClient, list, m, List),
        Request::GetWorker(m) => over!(WorkersClient, get, m, GetWorker),
        Request::GetLease(m) => over!(LeasesClient, get, m, GetLease),
        Request::KeepAlive(m) => over!(LeasesClient, keep_alive, m, KeepAlive),
    }
}

fn with_headers<T>(
    message: T,
    authorization: Option<AsciiMetadataValue>,
    within: Duration,
) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(within);
    if let Some(value) = authorization {
        request.metadata_mut().insert("authorization", value);
    }
    request
}

fn command(request: Request) -> v1::BatchCommand {
    let command = match request {
        Request::Allocate(m) => Command::Allocate(m),
        Request::Confirm(m) => Command::Confirm(m),
        Request::Release(m) => Command::Release(m),
        Request::Get(m) => Command::Get(m),
        other => unreachable!("no workload sends {other:?} in a batch"),
    };
    v1::BatchCommand { command: Some(command) }
}

fn unary_answer(result: v1::BatchResult) -> Result<Response, Status> {
    match result.answer.expect("each command has a result") {
        Answer::Allocate(r) => Ok(Response::Allocate(r)),
        Answer::Confirm(r) => Ok(Response::Confirm(r)),
        Answer::Attach(r) => Ok(Response::Attach(r)),
        Answer::Release(r) => Ok(Response::Release(r)),
        Answer::ReportConflict(r) => Ok(Response::ReportConflict(r)),
        Answer::Get(r) => Ok(Response::Get(r)),
        Answer::Error(v1::BatchError { code, message, details, .. }) => {
            Err(Status::with_details(code.into(), message, details.into()))
        }
    }
}

/// The client library with a record of each request.
pub struct LibraryCaller {
    recorder: Arc<Recorder>,
    process: u32,
    /// The name of the caller; empty without TLS.
    name: String,
    client: Client,
}

impl LibraryCaller {
    pub fn new(
        recorder: Arc<Recorder>,
        process: u32,
        endpoints: Endpoints,
        seed: u64,
        credentials: &Credentials,
    ) -> LibraryCaller {
        let Credentials { name, tls, token } = credentials.clone();
        let options = client::Options {
            timeout: Duration::from_secs(8),
            attempt_timeout: Duration::from_millis(1500),
            seed: Some(seed),
            tls,
            token: token.map(|file| TokenFile::load(file).expect("an access token")),
            ..Default::default()
        };
        let client = Client::from_channels(endpoints, options).expect("endpoints");
        LibraryCaller { recorder, process, name, client }
    }

    pub async fn call(&self, request: Request) -> Ended {
        let op = self.recorder.invoke(self.process, &self.name, true, request.clone());
        let (ended, record): (_, Box<dyn FnOnce(u64) -> Record + Send>) =
            match self.send(request).await {
                Ok(response) => classify(op, Ok(response)),
                // The table refused the request, or the node reports that it did not execute it.
                Err(ClientError::Refused(refused)) => classify(op, Err(refused.status)),
                Err(error @ ClientError::OutcomeUnknown { .. }) => {
                    let why = error.to_string();
                    (Ended::Lost, Box::new(move |at| Record::Unknown { at, op, why }))
                }
                Err(error) => {
                    let why = error.to_string();
                    (Ended::Lost, Box::new(move |at| Record::Fail { at, op, why }))
                }
            };
        self.recorder.put(record);
        ended
    }

    async fn send(&self, request: Request) -> Result<Response, ClientError> {
        let client = &self.client;
        Ok(match request {
            Request::Allocate(m) => Response::Allocate(client.allocate(m.claims).await?),
            Request::Confirm(m) => Response::Confirm(client.confirm_with(m.clone()).await?),
            Request::Release(m) => match m.authority {
                Some(v1::release_request::Authority::Token(token)) => {
                    Response::Release(client.release(&m.name, token).await?)
                }
                _ => unreachable!("the library workload releases by token"),
            },
            Request::ReportConflict(m) => {
                let v1::ReportConflictRequest { name, token, version, port, .. } = m;
                Response::ReportConflict(client.report_conflict(&name, token, version, port).await?)
            }
            Request::Get(m) => Response::Get(client.get(&m.name, m.read).await?),
            Request::List(m) => {
                let client::Listing { items, revision } = client.list(m).await?;
                let (allocations, next_page_token) = (items, String::new());
                Response::List(v1::ListResponse { allocations, next_page_token, revision })
            }
            other => unreachable!("the library workload does not send {other:?}"),
        })
    }
}
