//! Routes every unary request to the leader.
//!
//! The node that receives a request parses and checks it. If this node leads, it runs the request
//! itself. Otherwise it forwards the request to the leader, which runs it through [`LocalCalls`]
//! and never forwards it again. The deadline of the caller, less a small margin for the response,
//! limits all of this.
//!
//! An attempt may end without a result. The dispatcher then acts as follows:
//!
//! | attempt | write | read |
//! |---|---|---|
//! | this node or the peer is not the leader; the request was not sent | retried within the deadline | retried |
//! | the connection broke; the outcome is unknown at the leader | `OUTCOME_UNKNOWN`, never retried here | retried |
//! | the node is not ready or overloaded, or the deadline passed before the command was proposed | returned: nothing was changed | the same |
//! | the table answered, also with a refusal | returned | returned |
//!
//! A method is either a [`Write`], which proposes one command, or a [`Read`], which answers from a
//! view of the table. Reads with large responses are [`LargeRead`](super::large_responses::LargeRead)s.
//! The list of all methods is in [`super::services`].
//!
//! Messages stay encoded here: a [`Handler`] parses the request and encodes the response. So a
//! follower forwards both as they are, and the compiler generates the dispatcher only once.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use futures::Stream;
use portwarden_identity::{Principal, Role};
use portwarden_net::connections::Caller;
use portwarden_net::tls::{MachineCertificates, MachineRequest};
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::methods::{self, MethodInfo};
use portwarden_proto::v1;
use portwarden_runtime::guard;
use portwarden_server::backups::Pieces;
use portwarden_server::leader::membership::{MemberChange, NotChanged};
use portwarden_server::leader::sweeper::{ReportAck, ReportError, Sample};
use portwarden_server::watch::Hub;
use portwarden_server::{
    CallError, CertifyError, Deadline, ForwardError, LocalCalls, Node, NodeId, RETRY_AFTER,
    StatusReport, Written,
};
use portwarden_table::{
    Authority, Command, Invalid, LeaseId, Millis, Outcome, Revision, Specs, State, TokenHash,
    WorkerName,
};
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::Instrument as _;

use super::authentication::TokenCheck;
use super::convert::FindSpec;
use super::json::WebAccess;
use super::large_responses::Builders;
use super::middleware::DenialLog;
use super::pagination::{PageToken, VIEWS_EXPIRE_EVERY, Views};
use super::{errors, middleware, services};

/// Maximum number of concurrent calls on a node. Further calls are refused with `OVERLOADED`.
pub const CALLS_IN_FLIGHT_MAX: usize = 16_384;
/// Additional capacity for calls with [`Priority::Urgent`](portwarden_proto::methods::Priority).
pub const URGENT_CALLS_MAX: usize = 4_096;
/// First pause between attempts while no leader is known. It doubles each time, up to
/// [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The first message of a backup, and the stream of the remaining data.
pub type Backup = (v1::SnapshotChunk, Pieces);

/// The methods of a [`Node`] that the services use. Each one calls the method of the same name on
/// the node. Tests override them to produce failures that a real node rarely shows.
#[tonic::async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the node that the other methods call.
    fn node(&self) -> &Node;

    fn id(&self) -> NodeId {
        self.node().id()
    }
    fn check_member(&self) -> Result<(), CallError> {
        self.node().check_member()
    }
    fn mark_urgent_refused(&self) {
        self.node().mark_urgent_refused();
    }
    async fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Vec<Result<Written, CallError>> {
        self.node().propose_all(commands, caller, deadline).await
    }
    fn token_caller(&self, token: &TokenHash) -> Option<Arc<Principal>> {
        self.node().token_caller(token)
    }
    async fn read(&self, deadline: Deadline) -> Result<State, CallError> {
        self.node().read(deadline).await
    }
    async fn read_urgently(&self, deadline: Deadline) -> Result<State, CallError> {
        self.node().read_urgently(deadline).await
    }
    async fn read_stale(&self, min: Revision, deadline: Deadline) -> Result<State, CallError> {
        self.node().read_stale(min, deadline).await
    }
    fn specs_of(&self, workers: &BTreeSet<&WorkerName>) -> Specs {
        self.node().specs_of(workers)
    }
    async fn route(&self, deadline: Deadline) -> Result<Option<NodeId>, CallError> {
        self.node().route(deadline).await
    }
    async fn led_by_another(&self, than: NodeId) {
        self.node().led_by_another(than).await;
    }
    async fn forward(
        &self,
        to: NodeId,
        method: &str,
        request: Bytes,
        context: &Context,
    ) -> Result<Result<Bytes, Status>, ForwardError> {
        let Context { caller, deadline } = context;
        self.node().forward(to, method, request, caller.principal(), *deadline).await
    }
    async fn status(&self, deadline: Deadline) -> StatusReport {
        self.node().status(deadline).await
    }
    fn membership(&self) -> StatusReport {
        self.node().membership()
    }
    fn hub(&self) -> &Hub {
        self.node().hub()
    }
    fn confirm_within(&self) -> Millis {
        self.node().confirm_within()
    }
    fn worker_lost_after(&self) -> Duration {
        self.node().worker_lost_after()
    }
    async fn keep_alive(
        &self,
        ids: &[LeaseId],
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<Vec<Option<Millis>>, CallError> {
        self.node().keep_alive(ids, caller.map(|caller| &**caller), deadline).await
    }
    fn backup(&self) -> Result<Backup, CallError> {
        let (table, pieces) = self.node().backup()?;
        let head = v1::SnapshotChunk {
            data: Vec::new(),
            revision: table.state.revision.0,
            allocations: table.state.allocation_count() as u64,
            workers: table.state.worker_count() as u64,
        };
        Ok((head, pieces))
    }
    async fn change_members(
        &self,
        change: MemberChange,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        self.node().change_members(change, deadline).await
    }
    async fn certify(
        &self,
        machine: Option<(String, MachineRequest)>,
    ) -> Result<MachineCertificates, CertifyError> {
        self.node().certify(machine).await
    }
    async fn report(&self, sample: Sample, deadline: Deadline) -> Result<ReportAck, ReportError> {
        self.node().report(sample, deadline).await
    }
}

impl Backend for Node {
    fn node(&self) -> &Node {
        self
    }
}

/// The caller of a request, and the end of the time for it.
#[derive(Debug, Clone)]
pub struct Context {
    pub caller: Caller,
    pub deadline: Deadline,
}

impl Context {
    /// The context of a request of the node itself, or of a caller that the node did not identify.
    pub fn unchecked(deadline: Deadline) -> Context {
        Context { caller: Caller::Unchecked, deadline }
    }
}

/// The response stream of a method.
pub(super) type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The gRPC API of one node.
///
/// Clones share their state. Clients and peers must be served by clones of the same `Api`, because
/// a listing that started through a peer may continue here.
#[derive(Clone)]
pub struct Api {
    pub(super) inner: Arc<Inner>,
}

/// State shared by all clones of an [`Api`].
pub(super) struct Inner {
    pub node: Arc<dyn Backend>,
    pub in_flight: Semaphore,
    pub urgent_in_flight: Semaphore,
    pub builders: Builders,
    pub next_request: AtomicU64,
    pub denials: DenialLog,
    pub token_check: TokenCheck,
    /// The SHA-256 of the secret with which the first access token of a cluster can be created.
    pub bootstrap_secret: OnceLock<TokenHash>,
    /// The web pages that can use this node. By default, there are none.
    pub web: OnceLock<WebAccess>,
    stop: watch::Sender<bool>,
    views: Mutex<Views>,
}

/// A unary method. Implement [`Write`] or [`Read`] instead if one of them fits.
pub(super) trait Method: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    /// The parsed request.
    type Parsed: Send + Sync + 'static;
    /// The row of this method in the table of [`methods`].
    const METHOD: methods::Method<Self::Request, Self::Response>;
    /// Whether the response can be large. The calls of one connection then wait for each other, see
    /// [`super::large_responses`].
    const IS_LARGE: bool = false;

    /// Parses the request and checks its limits.
    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status>;

    /// Returns true if every node may run this request, not only the leader.
    fn runs_anywhere(_: &Self::Parsed) -> bool {
        false
    }

    /// Returns true if the request may use the additional capacity for urgent calls.
    fn is_urgent(_: &Self::Parsed) -> bool {
        Self::METHOD.info.is_urgent()
    }

    /// Returns why the caller cannot send this request, although its role allows the method.
    fn denial(_: &Self::Parsed, _: &Principal) -> Option<&'static str> {
        None
    }

    /// Runs the request on this node.
    fn run(
        api: &Api,
        parsed: &Self::Parsed,
        context: &Context,
    ) -> impl Future<Output = Result<Encoded<Self::Response>, Failure>> + Send;
}

/// An encoded message of type `M`.
pub(super) struct Encoded<M> {
    bytes: Bytes,
    message: PhantomData<fn() -> M>,
}

impl<M: Message> Encoded<M> {
    pub fn new(message: &M) -> Self {
        Encoded { bytes: message.encode_to_vec().into(), message: PhantomData }
    }
}

/// The entry of a [`Method`] in the list of methods, without its types.
#[derive(Clone, Copy)]
pub(super) struct Handler {
    pub method: MethodInfo,
    pub is_large: bool,
    parse: fn(Bytes) -> Result<Box<dyn ParsedCall>, Status>,
}

impl Handler {
    pub const fn of<M: Method>() -> Handler {
        Handler { method: M::METHOD.info, is_large: M::IS_LARGE, parse: parse::<M> }
    }

    /// Decodes and parses a request.
    pub fn parse(&self, request: Bytes) -> Result<Box<dyn ParsedCall>, Status> {
        (self.parse)(request)
    }
}

/// A larger request is decoded outside the async runtime. A message of 1 MiB can contain half a million empty claims, which
/// take a second to decode.
const DECODED_AT_ONCE_BYTES: usize = 128 << 10;

impl Api {
    /// Decodes and parses a request of any size.
    pub(super) async fn parse(
        &self,
        handler: &Handler,
        request: Bytes,
        deadline: Deadline,
    ) -> Result<Box<dyn ParsedCall>, Status> {
        if request.len() <= DECODED_AT_ONCE_BYTES {
            return handler.parse(request);
        }
        let (handler, turn) = (*handler, self.inner.builders.turn(deadline).await);
        let parsed = turn.map_err(errors::call)?.run(move || handler.parse(request)).await;
        parsed.map_err(errors::call)?
    }
}

fn parse<M: Method>(request: Bytes) -> Result<Box<dyn ParsedCall>, Status> {
    let request = M::Request::decode(request).map_err(|error| {
        let path = M::METHOD.info.path;
        Status::invalid_argument(format!("cannot decode the request for {path}: {error}"))
    })?;
    Ok(Box::new(TypedCall::<M>(M::parse(&request)?)))
}

/// A parsed request of any method.
#[tonic::async_trait]
pub(super) trait ParsedCall: Send + Sync {
    fn runs_anywhere(&self) -> bool;
    fn is_urgent(&self) -> bool;
    fn denial(&self, caller: &Principal) -> Option<&'static str>;
    /// Runs the request on this node, and returns the encoded response.
    async fn run(&self, api: &Api, context: &Context) -> Result<Bytes, Failure>;
}

/// A parsed request of the method `M`.
struct TypedCall<M: Method>(M::Parsed);

#[tonic::async_trait]
impl<M: Method> ParsedCall for TypedCall<M> {
    fn runs_anywhere(&self) -> bool {
        M::runs_anywhere(&self.0)
    }

    fn is_urgent(&self) -> bool {
        M::is_urgent(&self.0)
    }

    fn denial(&self, caller: &Principal) -> Option<&'static str> {
        M::denial(&self.0, caller)
    }

    async fn run(&self, api: &Api, context: &Context) -> Result<Bytes, Failure> {
        Ok(M::run(api, &self.0, context).await?.bytes)
    }
}

/// The reason why a method returned no response.
pub(super) enum Failure {
    /// The request was processed, and this error is its result.
    Status(Status),
    /// The request was not processed completely. The dispatcher may retry it.
    Call(CallError),
}

/// A method that proposes one command to the Raft log.
pub(super) trait Write: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    const METHOD: methods::Method<Self::Request, Self::Response>;

    /// Converts the request into a command.
    fn command(request: &Self::Request) -> Result<Command, Status>;

    /// Creates the response from the outcome of the command. Returns `None` if the outcome belongs
    /// to another kind of command.
    ///
    /// `specs` contains worker specs at the revision of the outcome or later.
    fn answer(revision: u64, outcome: Outcome, specs: &impl FindSpec) -> Option<Self::Response>;
}

/// Adapts a [`Write`] to [`Method`].
pub(super) struct WriteMethod<W>(PhantomData<fn() -> W>);

impl<W: Write> Method for WriteMethod<W> {
    type Request = W::Request;
    type Response = W::Response;
    type Parsed = Command;
    const METHOD: methods::Method<W::Request, W::Response> = {
        assert!(W::METHOD.info.writes(), "the dispatcher would repeat this write");
        W::METHOD
    };

    fn parse(request: &W::Request) -> Result<Command, Status> {
        let command = W::command(request)?;
        command.validate().map_err(errors::invalid)?;
        Ok(command)
    }

    fn denial(command: &Command, caller: &Principal) -> Option<&'static str> {
        denial_of(command, caller.role)
    }

    async fn run(
        api: &Api,
        command: &Command,
        context: &Context,
    ) -> Result<Encoded<W::Response>, Failure> {
        let written = propose(api, command.clone(), context).await?;
        written.response(W::METHOD.info.path, W::answer)
    }
}

/// Returns why a caller with this role cannot propose the command, although it can use the method.
pub(super) fn denial_of(command: &Command, role: Role) -> Option<&'static str> {
    let is_forced =
        matches!(command, Command::Release { authority: Authority::Operator { .. }, .. });
    (is_forced && !role.allows(Role::Operator)).then_some(
        "a forced release needs the role operator; without force, send the token of the allocation",
    )
}

/// The accepted outcome of a command.
pub(super) struct Accepted {
    revision: u64,
    outcome: Outcome,
    specs: Arc<Specs>,
}

/// Proposes a command on this node. A refusal by the table is an error.
pub(super) async fn propose(
    api: &Api,
    command: Command,
    Context { caller, deadline }: &Context,
) -> Result<Accepted, Failure> {
    let node = &api.inner.node;
    let answers = node.propose_all(vec![command], caller.principal(), *deadline).await;
    let answer = answers.into_iter().next().expect("one answer to one command");
    let Written { applied, specs } = answer.map_err(Failure::Call)?;
    let revision = applied.revision.0;
    tracing::debug!(revision, refused = applied.outcome.is_err(), "applied");
    let lost_after = node.worker_lost_after();
    let refused = |refusal| Failure::Status(errors::timed_refusal(refusal, lost_after));
    Ok(Accepted { revision, outcome: applied.outcome.map_err(refused)?, specs })
}

impl Accepted {
    /// Creates the response. `answer` is the function of a [`Write`] with this name.
    pub fn response<R: Message>(
        self,
        path: &str,
        answer: impl FnOnce(u64, Outcome, &Specs) -> Option<R>,
    ) -> Result<Encoded<R>, Failure> {
        // The change is made at this point, so an error must not suggest that it was not.
        let response = answer(self.revision, self.outcome, &self.specs).ok_or_else(|| {
            let what = format!("the outcome does not match the request {path}");
            Failure::Call(CallError::Unknown(what))
        })?;
        Ok(Encoded::new(&response))
    }
}

/// The required freshness of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    /// The read sees every change that was acknowledged before it started.
    Linearizable,
    /// Any node may answer, once its view has reached this revision.
    Stale { min: Revision },
}

impl Freshness {
    pub fn parse(options: Option<&v1::ReadOptions>) -> Result<Self, Status> {
        if planted::is(Bug::ReadFromFollower) {
            return Ok(Freshness::Stale { min: Revision(0) });
        }
        match options {
            Some(v1::ReadOptions { stale: true, min_revision }) => {
                Ok(Freshness::Stale { min: Revision(*min_revision) })
            }
            Some(v1::ReadOptions { stale: false, min_revision: min @ 1.. }) => {
                let limit = "0 unless read.stale is set";
                Err(errors::invalid(Invalid::new("read.min_revision", min, limit)))
            }
            _ => Ok(Freshness::Linearizable),
        }
    }

    /// Returns a view of the table that is as fresh as required.
    pub async fn view(self, node: &dyn Backend, deadline: Deadline) -> Result<State, Failure> {
        let view = match self {
            Freshness::Linearizable => node.read(deadline).await,
            Freshness::Stale { min } => node.read_stale(min, deadline).await,
        };
        view.map_err(Failure::Call)
    }
}

/// A method that answers from a view of the table.
pub(super) trait Read: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    type Query: Send + Sync + 'static;
    const METHOD: methods::Method<Self::Request, Self::Response>;

    /// Parses the request into its freshness and its query.
    fn query(request: &Self::Request) -> Result<(Freshness, Self::Query), Status>;

    /// The page token, if the request continues a listing. Only methods with large responses are
    /// listings.
    fn resumes(_: &Self::Query) -> Option<&PageToken> {
        None
    }

    fn answer(
        api: &Api,
        view: &State,
        query: &Self::Query,
        context: &Context,
    ) -> Result<Self::Response, Status>;
}

/// Adapts a [`Read`] to [`Method`].
pub(super) struct ReadMethod<R>(PhantomData<fn() -> R>);

impl<R: Read> Method for ReadMethod<R> {
    type Request = R::Request;
    type Response = R::Response;
    type Parsed = (Freshness, R::Query);
    const METHOD: methods::Method<R::Request, R::Response> = R::METHOD;

    fn parse(request: &R::Request) -> Result<Self::Parsed, Status> {
        R::query(request)
    }

    fn runs_anywhere((freshness, _): &Self::Parsed) -> bool {
        *freshness != Freshness::Linearizable
    }

    async fn run(
        api: &Api,
        (freshness, query): &Self::Parsed,
        context: &Context,
    ) -> Result<Encoded<R::Response>, Failure> {
        let view = freshness.view(&*api.inner.node, context.deadline).await?;
        R::answer(api, &view, query, context).map(|m| Encoded::new(&m)).map_err(Failure::Status)
    }
}

impl Api {
    /// Creates the API of a node.
    pub fn new(node: Node) -> Self {
        Self::over(Arc::new(node))
    }

    /// Creates the API for any [`Backend`].
    pub fn over(node: Arc<dyn Backend>) -> Self {
        Api {
            inner: Arc::new(Inner {
                node,
                in_flight: Semaphore::new(CALLS_IN_FLIGHT_MAX),
                urgent_in_flight: Semaphore::new(URGENT_CALLS_MAX),
                builders: Builders::default(),
                next_request: AtomicU64::new(1),
                denials: DenialLog::default(),
                token_check: TokenCheck::default(),
                bootstrap_secret: OnceLock::new(),
                web: OnceLock::new(),
                stop: watch::Sender::new(false),
                views: Mutex::new(Views::default()),
            }),
        }
    }

    /// Ends all streams, which otherwise last as long as their clients want.
    pub fn end_streams(&self) {
        self.inner.stop.send_replace(true);
    }

    /// Waits for [`Api::end_streams`].
    pub(super) fn stopping(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stop = self.inner.stop.subscribe();
        async move { drop(stop.wait_for(|stop| *stop).await) }
    }

    /// Returns the handler for requests that peers forward to this node.
    pub fn local_calls(&self) -> Arc<dyn LocalCalls> {
        Arc::new(self.clone())
    }

    /// Runs a parsed request on the leader, with retries within the deadline. `request` is the same
    /// request in its encoded form. See the module documentation.
    pub(super) async fn dispatch(
        &self,
        method: MethodInfo,
        request: Bytes,
        call: &dyn ParsedCall,
        context: &Context,
    ) -> Result<Bytes, Status> {
        // Do not execute a write whose caller has already given up, for example because this
        // process was suspended. The caller may have completed it over another node. The server
        // drops this future in that case, at this yield at the latest.
        if method.writes() {
            tokio::task::yield_now().await;
        }
        if call.runs_anywhere() {
            return call.run(self, context).await.map_err(Failure::into_status);
        }
        let mut pause = PAUSE_MIN;
        loop {
            let (tried, why) = match self.attempt(method, &request, call, context).await {
                Attempt::Done(answer) => return answer,
                Attempt::Retry { tried, why } => (tried, why),
            };
            if Instant::now() + pause >= context.deadline {
                return Err(errors::not_ready(&format!(
                    "no leader accepted the request within the timeout ({why})"
                )));
            }
            tracing::debug!(method = method.path, tried, why, "waiting for a leader");
            tokio::select! {
                () = sleep(pause) => pause = (pause * 2).min(PAUSE_MAX),
                () = self.inner.node.led_by_another(tried) => pause = PAUSE_MIN,
            }
        }
    }

    /// Makes one attempt at the presumed leader. The table in the module documentation describes
    /// the results.
    async fn attempt(
        &self,
        method: MethodInfo,
        request: &Bytes,
        call: &dyn ParsedCall,
        context: &Context,
    ) -> Attempt {
        let node = &self.inner.node;
        let peer = match node.route(context.deadline).await {
            Ok(None) => {
                return match call.run(self, context).await {
                    Ok(response) => Attempt::Done(Ok(response)),
                    Err(Failure::Status(status)) => Attempt::Done(Err(status)),
                    Err(Failure::Call(CallError::NotLeader { .. })) => {
                        let why = "this node is no longer the leader".into();
                        Attempt::Retry { tried: node.id(), why }
                    }
                    Err(Failure::Call(CallError::Unknown(why))) if !method.writes() => {
                        Attempt::Retry { tried: node.id(), why }
                    }
                    Err(Failure::Call(error)) => Attempt::Done(Err(errors::call(error))),
                };
            }
            Ok(Some(peer)) => peer,
            Err(error) => return Attempt::Done(Err(errors::call(error))),
        };
        let retry = |why| Attempt::Retry { tried: peer, why };
        match node.forward(peer, method.path, request.clone(), context).await {
            Ok(Err(status)) if errors::is_not_leader(&status) => {
                retry(format!("node {peer} is not the leader"))
            }
            Ok(Err(status)) if !method.writes() && errors::is_outcome_unknown(&status) => {
                retry(status.message().to_string())
            }
            Ok(answer) => Attempt::Done(answer),
            Err(ForwardError::NotSent(why)) => retry(format!("cannot reach node {peer}: {why}")),
            Err(ForwardError::Broken(why)) => {
                let why = format!("the connection to node {peer} broke: {why}");
                match method.writes() {
                    true => Attempt::Done(Err(errors::outcome_unknown(&why))),
                    false => retry(why),
                }
            }
        }
    }

    /// Returns the token for the next page, and caches the view for it. `from` is the token of this
    /// page.
    ///
    /// `after` is the last name on this page, or `None` on the last page. The token is then empty,
    /// and the cached view expires soon.
    pub(super) fn next_page_token(
        &self,
        view: &State,
        from: Option<&PageToken>,
        after: Option<String>,
        context: &Context,
    ) -> String {
        let caller = context.caller.principal().map(|caller| &*caller.name);
        let Some(after) = after else {
            from.into_iter().for_each(|token| self.views().end(token.revision, caller));
            return String::new();
        };
        if self.views().keep(view, caller) {
            tokio::spawn(expire_views(Arc::downgrade(&self.inner)));
        }
        PageToken { revision: view.revision, after }.text()
    }

    /// Returns the cached view of a listing, or the status `PAGE_EXPIRED`.
    pub(super) fn resume_view(
        &self,
        token: &PageToken,
        context: &Context,
    ) -> Result<State, Status> {
        let caller = context.caller.principal().map(|caller| &*caller.name);
        self.views().find(token.revision, caller).ok_or_else(errors::page_expired)
    }

    pub(super) fn views(&self) -> MutexGuard<'_, Views> {
        guard(&self.inner.views)
    }

    pub(super) fn overloaded() -> Status {
        errors::overloaded(RETRY_AFTER)
    }
}

/// Removes expired views until none is left.
async fn expire_views(api: Weak<Inner>) {
    while api.upgrade().is_some_and(|api| guard(&api.views).expire()) {
        sleep(VIEWS_EXPIRE_EVERY).await;
    }
}

enum Attempt {
    Done(Result<Bytes, Status>),
    /// A retry is safe: the request was not executed, or it is a read.
    Retry {
        tried: NodeId,
        why: String,
    },
}

impl Failure {
    fn into_status(self) -> Status {
        match self {
            Failure::Status(status) => status,
            Failure::Call(error) => errors::call(error),
        }
    }
}

#[tonic::async_trait]
impl LocalCalls for Api {
    async fn call(
        &self,
        path: &str,
        request: Bytes,
        request_id: &str,
        caller: Option<Arc<Principal>>,
        deadline: Deadline,
    ) -> Result<Bytes, Status> {
        let handler = services::handler(path)
            .ok_or_else(|| Status::unimplemented(format!("nodes do not forward {path}")))?;
        let caller = caller.map_or(Caller::Unchecked, Caller::Known);
        let span = middleware::span(path, request_id, &caller, true);
        let call = self.parse(handler, request, deadline).await?;
        let context = Context { caller, deadline };
        let run = call.run(self, &context).instrument(span);
        run.await.map_err(Failure::into_status)
    }
}
