//! The traits that define a unary method.
//!
//! | trait | the method | its handler |
//! |---|---|---|
//! | [`Write`] | proposes one command | [`write()`] |
//! | [`Read`] | answers from a view of the table | [`read`] |
//! | [`Listing`] | answers in pages, all from the same view | [`listing`] |
//! | [`Method`] | does anything else | [`method`] |
//!
//! The compiler generates generic code once for each method. So all writes share [`WriteCall`], and
//! all listings share [`ListingCall`]. Only their conversions are generic.

use std::marker::PhantomData;
use std::sync::Arc;

use portwarden_identity::{Principal, Role};
use portwarden_proto::methods;
use portwarden_server::{CallError, Node, Written};
use portwarden_table::{Command, FEATURE_LEVEL_MIN, Outcome, State};
use prost::Message;
use prost::bytes::Bytes;
use tonic::Status;

use super::admission;
use super::convert::{Lookup, NodeLookup, refusal_for};
use super::freshness::Freshness;
use super::pagination::{Page, PageToken, Paged, fill};
use super::state::Services;
use crate::api::Context;
use crate::errors::{self, Failure};
use crate::handler::{Handler, Parse, ParsedCall, Route, decode, encode};

/// A unary method. Implement [`Write`], [`Read`] or [`Listing`] instead if one of them fits.
pub(crate) trait Method: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    /// The parsed request.
    type Parsed: Send + Sync + 'static;
    /// The row of this method in the table of [`methods`].
    const METHOD: methods::Method<Self::Request, Self::Response>;
    /// See [`Handler::is_large`].
    const IS_LARGE: bool = false;

    /// Parses the request and checks its limits.
    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status>;

    fn route(_: &Self::Parsed) -> Route {
        Route::Leader
    }

    /// See [`ParsedCall::is_urgent`].
    fn is_urgent(_: &Self::Parsed) -> bool {
        false
    }

    /// See [`ParsedCall::feature_level`].
    fn feature_level(_: &Self::Parsed) -> u32 {
        FEATURE_LEVEL_MIN
    }

    /// See [`ParsedCall::denial`].
    fn denial(_: &Self::Parsed, _: &Principal) -> Option<&'static str> {
        None
    }

    /// Runs the request on this node.
    fn run(
        services: &Services,
        parsed: &Self::Parsed,
        context: &Context,
    ) -> impl Future<Output = Reply<Self>> + Send;
}

/// The result of the method `M`.
pub(crate) type Reply<M> = Result<Encoded<<M as Method>::Response>, Failure>;

/// An encoded message of type `M`.
pub(crate) struct Encoded<M> {
    bytes: Bytes,
    message: PhantomData<fn() -> M>,
}

impl<M: Message> Encoded<M> {
    pub fn new(message: &M) -> Self {
        Encoded { bytes: encode(message), message: PhantomData }
    }
}

pub(super) const fn method<M: Method>() -> Handler<Services> {
    let parse: Parse<Services> =
        |request| Ok(Box::new(MethodCall::<M>(M::parse(&decode(M::METHOD.info, request)?)?)));
    Handler { method: M::METHOD.info, is_large: M::IS_LARGE, parse }
}

struct MethodCall<M: Method>(M::Parsed);

#[tonic::async_trait]
impl<M: Method> ParsedCall<Services> for MethodCall<M> {
    fn route(&self) -> Route {
        M::route(&self.0)
    }

    fn is_urgent(&self) -> bool {
        M::is_urgent(&self.0)
    }

    fn feature_level(&self) -> u32 {
        M::feature_level(&self.0)
    }

    fn denial(&self, caller: &Principal) -> Option<&'static str> {
        M::denial(&self.0, caller)
    }

    async fn run(&self, services: &Services, context: &Context) -> Result<Bytes, Failure> {
        Ok(M::run(services, &self.0, context).await?.bytes)
    }
}

/// A method that proposes one command to the Raft log.
pub(crate) trait Write: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    const METHOD: methods::Method<Self::Request, Self::Response>;

    /// Converts the request into a command.
    fn command(request: &Self::Request) -> Result<Command, Status>;

    /// Creates the response from the outcome of the command. Returns `None` if the outcome belongs
    /// to another kind of command.
    ///
    /// `lookup` shows the table at the revision of the outcome or later.
    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<Self::Response>;
}

/// Creates a response as [`Write::answer`] does.
type Answer<R> = fn(u64, Outcome, &dyn Lookup) -> Option<R>;

pub(super) const fn write<W: Write>() -> Handler<Services> {
    assert!(W::METHOD.info.writes(), "the dispatcher would retry this write");
    let parse: Parse<Services> = |request| {
        let command = validated(W::command(&decode(W::METHOD.info, request)?)?)?;
        let answer: Answer<Bytes> =
            |revision, outcome, lookup| Some(encode(&W::answer(revision, outcome, lookup)?));
        Ok(Box::new(WriteCall { command, answer }))
    };
    Handler { method: W::METHOD.info, is_large: false, parse }
}

struct WriteCall {
    command: Command,
    answer: Answer<Bytes>,
}

#[tonic::async_trait]
impl ParsedCall<Services> for WriteCall {
    fn feature_level(&self) -> u32 {
        self.command.properties().feature_level
    }

    fn denial(&self, caller: &Principal) -> Option<&'static str> {
        denial_of(&self.command, caller)
    }

    async fn run(&self, services: &Services, context: &Context) -> Result<Bytes, Failure> {
        propose(services.node(), self.command.clone(), context, self.answer).await
    }
}

pub(crate) fn validated(command: Command) -> Result<Command, Status> {
    command.validate().map_err(errors::invalid)?;
    Ok(command)
}

/// Returns why a caller cannot propose the command, although it can use the method. A Unix user can
/// force a release, because the table limits it to its own allocations.
pub(crate) fn denial_of(command: &Command, caller: &Principal) -> Option<&'static str> {
    let is_forced = command.release_facts().is_some_and(|facts| facts.is_forced());
    (is_forced && !caller.role.allows(Role::Operator) && !caller.is_user()).then_some(
        "a forced release needs the role operator; without force, send the token of the allocation",
    )
}

/// Proposes a command on this node, and creates the response.
pub(super) async fn propose<R>(
    node: &Node,
    command: Command,
    context: &Context,
    answer: Answer<R>,
) -> Result<R, Failure> {
    respond(node, commit(node, command, context).await?, context, answer)
}

/// Proposes a command on this node, and waits until it is applied.
pub(super) async fn commit(
    node: &Node,
    command: Command,
    context: &Context,
) -> Result<Written, Failure> {
    if let Some(refused) = admission::check(node, &command, context).await {
        return Ok(refused?);
    }

    let Context { caller, guard, deadline, .. } = context;
    let command = node.guarded(command, *guard, *deadline).await?;
    let written = node.propose_as(command, caller.principal(), *deadline).await?;
    let applied = &written.applied;
    tracing::debug!(revision = applied.revision.0, refused = applied.outcome.is_err(), "applied");
    Ok(written)
}

/// Creates the response to an applied command. A refusal by the table is an error.
pub(super) fn respond<R>(
    node: &Node,
    written: Written,
    context: &Context,
    answer: Answer<R>,
) -> Result<R, Failure> {
    let Written { applied, specs } = written;
    let refused = |refusal| errors::refusal_on_leader(refusal_for(&context.caller, refusal), node);
    let lookup = NodeLookup { specs: &specs, node };
    let response = answer(applied.revision.0, applied.outcome.map_err(refused)?, &lookup);
    // The change is made at this point, so an error must not suggest that it was not.
    let mismatch = || CallError::Unknown("the outcome does not match the command".into());
    Ok(response.ok_or_else(mismatch)?)
}

/// A method that answers from a view of the table, with a small response.
pub(crate) trait Read: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    type Query: Send + Sync + 'static;
    const METHOD: methods::Method<Self::Request, Self::Response>;

    /// Parses the request into its freshness and its query.
    fn query(request: &Self::Request) -> Result<(Freshness, Self::Query), Status>;

    fn answer(view: &State, query: &Self::Query, _: &Context) -> Result<Self::Response, Status>;
}

pub(super) const fn read<R: Read>() -> Handler<Services> {
    let parse: Parse<Services> = |request| {
        let (freshness, query) = R::query(&decode(R::METHOD.info, request)?)?;
        Ok(Box::new(ReadCall::<R> { freshness, query }))
    };
    Handler { method: R::METHOD.info, is_large: false, parse }
}

struct ReadCall<R: Read> {
    freshness: Freshness,
    query: R::Query,
}

#[tonic::async_trait]
impl<R: Read> ParsedCall<Services> for ReadCall<R> {
    fn route(&self) -> Route {
        self.freshness.route()
    }

    async fn run(&self, services: &Services, context: &Context) -> Result<Bytes, Failure> {
        let view = self.freshness.view(services.node(), context.deadline).await?;
        Ok(encode(&R::answer(&view.state, &self.query, context)?))
    }
}

/// A method that answers in pages, see [`super::pagination`]. Each page is a large response.
pub(crate) trait Listing: Send + Sync + 'static {
    type Request: Message + Default;
    type Response: Message;
    type Filter: Send + Sync + 'static;
    const METHOD: methods::Method<Self::Request, Self::Response>;

    /// Parses the request into its freshness and its query.
    fn query(request: &Self::Request) -> Result<(Freshness, Paged<Self::Filter>), Status>;

    /// Builds one page, on a blocking thread.
    fn answer(page: PageRequest<Self::Filter>) -> Result<Self::Response, Status>;
}

/// The request for one page of a [`Listing`], with the view from which it is answered.
pub(crate) struct PageRequest<'a, F> {
    pub services: &'a Services,
    pub view: &'a State,
    pub query: &'a Paged<F>,
    pub context: &'a Context,
}

impl<F> PageRequest<'_, F> {
    /// Fills the page from `source`, as [`fill`] does. Returns its items and the token of the next
    /// page.
    pub fn fill<T: Message>(
        &self,
        source: impl Iterator<Item = (impl ToString, Option<T>)>,
    ) -> (Vec<T>, String) {
        let PageRequest { services, view, query, context } = self;
        let Page { items, after } = fill(source, query.size);
        let node = services.node().id();
        (items, services.views.next_page_token(node, view, query.token.as_ref(), after, context))
    }
}

pub(super) const fn listing<L: Listing>() -> Handler<Services> {
    let parse: Parse<Services> = |request| {
        let (freshness, query) = L::query(&decode(L::METHOD.info, request)?)?;
        let resumed = query.token.clone();
        let build_page: Arc<BuildPage> = Arc::new(move |services, view, context| {
            Ok(encode(&L::answer(PageRequest { services, view, query: &query, context })?))
        });
        Ok(Box::new(ListingCall { freshness, resumed, build_page }))
    };
    Handler { method: L::METHOD.info, is_large: true, parse }
}

type BuildPage = dyn Fn(&Services, &State, &Context) -> Result<Bytes, Status> + Send + Sync;

struct ListingCall {
    freshness: Freshness,
    /// `None` for the first page.
    resumed: Option<PageToken>,
    build_page: Arc<BuildPage>,
}

#[tonic::async_trait]
impl ParsedCall<Services> for ListingCall {
    fn route(&self) -> Route {
        match (self.freshness.route(), &self.resumed) {
            (Route::UpToDate, Some(token)) => Route::PagesOn(token.node),
            (route, _) => route,
        }
    }

    async fn run(&self, services: &Services, context: &Context) -> Result<Bytes, Failure> {
        let (view, turn) = match &self.resumed {
            Some(token) => {
                let turn = services.api.inner.builders.turn(context.deadline).await?;
                (services.views.resume(token.revision, context)?, turn)
            }
            None => self.freshness.view_and_turn(&services.api, context.deadline).await?,
        };
        let build = self.build_page.clone();
        let services = services.clone();
        let context = context.clone();
        Ok(turn.run(move || build(&services, &view, &context)).await??)
    }
}
