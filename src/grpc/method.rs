//! The traits that define a unary method.
//!
//! Most methods are a [`Write`], which proposes one command, or a [`Read`], which answers from a view of the table.
//! The others implement [`Method`] directly.
//!
//! A [`Handler`] is a method without its types: it decodes the request and encodes the response. So a follower forwards
//! both as they are, and the compiler generates the rest of the request path only once.

use std::marker::PhantomData;
use std::sync::Arc;

use portwarden_identity::{Principal, Role};
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::methods::{self, MethodInfo};
use portwarden_proto::v1;
use portwarden_server::{CallError, Deadline, Node, Written};
use portwarden_table::{Command, Invalid, Outcome, Revision, Specs, State};
use prost::Message;
use prost::bytes::Bytes;
use tonic::Status;

use super::api::{Api, Context};
use super::large_responses::Turn;
use super::services::convert::FindSpec;
use super::services::pagination::Paged;
use super::{decoded_size, errors, json};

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

/// A larger request is measured first, and decoded outside the async runtime.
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
        let parse = move || {
            let kind = json::request_type(handler.method.path)?;
            decoded_size::check(&kind, &request).map_err(errors::invalid)?;
            handler.parse(request)
        };
        turn.map_err(errors::call)?.run(parse).await.map_err(errors::call)?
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

impl Failure {
    pub fn into_status(self) -> Status {
        match self {
            Failure::Status(status) => status,
            Failure::Call(error) => errors::call(error),
        }
    }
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
        assert!(W::METHOD.info.writes(), "the dispatcher would retry this write");
        W::METHOD
    };

    fn parse(request: &W::Request) -> Result<Command, Status> {
        let command = W::command(request)?;
        command.validate().map_err(errors::invalid)?;
        Ok(command)
    }

    fn denial(command: &Command, caller: &Principal) -> Option<&'static str> {
        denial_of(command, caller)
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

/// Returns why a caller cannot propose the command, although it can use the method. A Unix user can force a release,
/// because the table limits it to its own allocations.
pub(super) fn denial_of(command: &Command, caller: &Principal) -> Option<&'static str> {
    let is_forced = matches!(command, Command::Release { authority, .. } if authority.is_forced());
    (is_forced && !caller.role.allows(Role::Operator) && !caller.is_user()).then_some(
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
    Context { caller, deadline, .. }: &Context,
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
    pub async fn view(self, node: &Node, deadline: Deadline) -> Result<State, Failure> {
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
        let view = freshness.view(&api.inner.node, context.deadline).await?;
        R::answer(api, &view, query, context).map(|m| Encoded::new(&m)).map_err(Failure::Status)
    }
}

/// Adapts a listing to [`Method`]. Its pages are large responses.
pub(super) struct LargeRead<R>(PhantomData<fn() -> R>);

impl<F: Send + Sync + 'static, R: Read<Query = Paged<F>>> Method for LargeRead<R> {
    type Request = R::Request;
    type Response = R::Response;
    type Parsed = (Freshness, Arc<R::Query>);
    const METHOD: methods::Method<R::Request, R::Response> = R::METHOD;
    const IS_LARGE: bool = true;

    fn parse(request: &R::Request) -> Result<Self::Parsed, Status> {
        let (freshness, query) = R::query(request)?;
        Ok((freshness, Arc::new(query)))
    }

    fn runs_anywhere((freshness, _): &Self::Parsed) -> bool {
        *freshness != Freshness::Linearizable
    }

    async fn run(
        api: &Api,
        (freshness, query): &Self::Parsed,
        context: &Context,
    ) -> Result<Encoded<R::Response>, Failure> {
        let (view, turn) = match &query.token {
            Some(token) => {
                let turn =
                    api.inner.builders.turn(context.deadline).await.map_err(Failure::Call)?;
                (api.resume_view(token, context).map_err(Failure::Status)?, turn)
            }
            None => api.view_and_turn(*freshness, context.deadline).await?,
        };
        let (api, query, context) = (api.clone(), query.clone(), context.clone());
        let built =
            turn.run(move || R::answer(&api, &view, &query, &context).map(|m| Encoded::new(&m)));
        built.await.map_err(Failure::Call)?.map_err(Failure::Status)
    }
}

impl Api {
    /// Waits for a permit and then takes a view of the required freshness.
    pub(super) async fn view_and_turn(
        &self,
        freshness: Freshness,
        deadline: Deadline,
    ) -> Result<(State, Turn), Failure> {
        let node = &self.inner.node;
        let required = freshness.view(node, deadline).await?.revision;
        let turn = self.inner.builders.turn(deadline).await.map_err(Failure::Call)?;
        let view = node.read_stale(required, deadline).await.map_err(Failure::Call)?;
        Ok((view, turn))
    }
}
