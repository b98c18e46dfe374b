//! The path of a request, from the listener to its method.
//!
//! This is one plain function per step, and not a stack of tower layers. Each layer would box a
//! future and clone the layers below it for every request.
//!
//! 1. [`Router::respond`] selects the protocol. A request with JSON passes the checks of [`json`]
//!    first.
//! 2. [`Router::serve`] selects the method, and starts the [`RequestLog`]. [`Router::identify`]
//!    identifies the caller, before the body is read.
//! 3. [`Router::unary`] or [`Router::stream`] counts the call and its bytes against the budget of
//!    the caller.
//! 4. [`call`](super::call) checks the limits of the node and the role of the caller, and
//!    dispatches the call.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use http_body::Body as _;
use portwarden_identity::Role;
use portwarden_listener::budget::ConnectionBudget;
use portwarden_listener::connections::{Caller, ConnectInfo};
use portwarden_proto::{BytesCodec, methods, v1};
use portwarden_server::request_trace::RequestTrace;
use portwarden_server::{Deadline, wall_clock};
use prost::bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::http::header::DATE;
use tonic::codegen::http::{HeaderMap, Request, Response, Version};
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic_prost::ProstCodec;
use tower::{ServiceExt as _, service_fn};

use super::account::Account;
use super::affinity;
use super::authentication::Authenticated;
use super::bodies::{CallBudget, EndingBody, count_error};
use super::call::{Call, guard_of};
use super::deadline::timeout_of;
use super::handler::Handler;
use super::json::{self, WebAccess};
use super::limits::{BATCH_RESPONSE_MAX_BYTES, RESPONSE_MAX_BYTES};
use super::request_log::{Outcome, RequestLog, Source};
use super::services::{self, Services, cluster, queue, watch};
use super::telemetry::record_denial;

/// Passes each request of the client listener to its method.
pub(super) struct Router {
    pub services: Services,
    pub web: WebAccess,
    /// The standard services of gRPC: health checks and reflection.
    pub standard: Routes,
}

/// The client of one connection. All requests of the connection share this value.
pub(super) struct Client {
    /// The identity in its certificate.
    pub caller: Caller,
    /// The simulation has no TCP connections, and so no budgets. Its connections have only a
    /// `Caller`.
    pub connection: Option<ConnectInfo>,
}

impl Client {
    pub fn of(io: &impl Connected) -> Client {
        let info: &dyn Any = &io.connect_info();
        let connection = info.downcast_ref::<ConnectInfo>();
        let caller = connection.map(|connection| &connection.caller).or(info.downcast_ref());
        let caller = caller.cloned().unwrap_or(Caller::Unchecked);
        // An account is the caller of its connection, even if a request has an access token or is
        // malformed.
        if let Some(connection) = &connection
            && caller.is_account()
        {
            connection.set_proven(&caller);
        }
        Client { caller, connection: connection.cloned() }
    }

    /// The budget of an ordinary Unix user, or of a client that has shown neither a certificate nor
    /// a valid access token so far. Both are limited to a share of the node (decision 32). `None`
    /// for all other clients.
    pub fn limited(&self) -> Option<&Arc<ConnectionBudget>> {
        let connection = self.connection.as_ref()?;
        let is_unknown = self.caller == Caller::Anonymous && !connection.is_proven();
        (is_unknown || self.caller.is_account()).then(|| connection.budget())
    }

    /// Ordinary accounts, readers and clients without a certificate must not make an operator stop
    /// the cluster.
    fn may_raise_alerts(&self) -> bool {
        match &self.caller {
            Caller::Unchecked => true,
            Caller::Anonymous => false,
            Caller::Known(caller) => {
                caller.role.allows(Role::Scheduler) && !caller.is_limited_to_own()
            }
        }
    }

    fn address(&self) -> Option<SocketAddr> {
        self.connection.as_ref()?.tcp.remote_addr()
    }

    pub fn account(&self) -> Account {
        Account(if self.caller.is_account() { self.limited().cloned() } else { None })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Grpc,
    Json,
    /// The service discovery of Prometheus, which is another form of `Allocator.List`.
    Targets,
}

impl Router {
    /// Serves one HTTP request of a [limited](Client::limited) client.
    pub fn respond_within(
        self: Arc<Self>,
        budget: Arc<ConnectionBudget>,
        client: Arc<Client>,
        request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> {
        budget.count_unauthenticated_request();
        let is_http2 = request.version() == Version::HTTP_2;
        if is_http2 {
            budget.set_http2();
        }
        // A request with HTTP/1 runs in the task of its connection.
        let unstarted = is_http2.then(|| budget.turns().delay_next());
        async move {
            drop(unstarted);
            let respond = async { self.respond(client.clone(), request).await };
            let response = client.account().run(respond).await;
            if client.caller.is_account() { count_error(&budget, response) } else { response }
        }
    }

    /// Serves one HTTP request.
    ///
    /// The futures are large. Without the boxes, hyper and tokio would copy them several times.
    /// Each protocol has its own box, so that neither allocates the future of the other.
    pub fn respond(
        self: Arc<Self>,
        client: Arc<Client>,
        request: Request<Body>,
    ) -> BoxFuture<'static, Response<Body>> {
        if json::is_grpc(&request) {
            return Box::pin(async move {
                let result = self.serve(Protocol::Grpc, &client, request).await;
                self.with_predecessors(result.unwrap_or_else(Status::into_http))
            });
        }

        let is_targets = request.uri().path() == json::TARGETS_PATH;
        let protocol = if is_targets { Protocol::Targets } else { Protocol::Json };
        Box::pin(async move {
            let serve = |request| self.serve(protocol, &client, request);
            let response =
                json::respond(&self.web, client.connection.as_ref(), request, serve).await;
            self.with_predecessors(with_date(response))
        })
    }

    fn with_predecessors(&self, mut response: Response<Body>) -> Response<Body> {
        affinity::announce(self.services.api.node(), response.headers_mut());
        response
    }

    async fn serve(
        &self,
        protocol: Protocol,
        client: &Client,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let arrived = Instant::now();
        let deadline = arrived + timeout_of(request.headers());
        let path = if protocol == Protocol::Targets {
            methods::LIST.info.path
        } else {
            request.uri().path()
        };
        let handler = services::handler(path);

        let id = self.services.api.request_id(request.headers());
        let trace = RequestTrace::new(id, arrived);
        let mut log = RequestLog {
            trace: trace.clone(),
            method: handler.map(|handler| handler.method.path),
            caller: client.caller.clone(),
            source: Source::Client(client.address()),
            arrived,
            deadline,
            outcome: Outcome::Abandoned,
            processor: self.services.api.node().processor_time().clone(),
        };

        let run = pin!(async move {
            let identity = self.identify(client, request.uri().path(), request.headers(), deadline);
            let result = match identity.await {
                Ok(identity) => {
                    log.caller = identity.caller.clone();
                    let call = Call::new(identity, client.address(), arrived, deadline);
                    let budget = CallBudget::of(client.connection.as_ref());
                    let _busy = budget.busy();
                    match handler {
                        Some(handler) => {
                            self.unary(protocol, handler, call, &budget, request).await
                        }
                        None => Box::pin(self.stream(protocol, &call, &budget, request)).await,
                    }
                }
                Err(status) => {
                    if protocol == Protocol::Json {
                        Box::pin(json::discard(request)).await;
                    }
                    Err(status)
                }
            };
            log.finish(error_of(&result));
            result
        });
        trace.scope(run).await
    }

    /// Checks that a request is meant for this cluster, and identifies its caller.
    async fn identify(
        &self,
        client: &Client,
        path: &str,
        headers: &HeaderMap,
        deadline: Deadline,
    ) -> Result<Authenticated, Status> {
        // These checks come first, because the wrong cluster would refuse the credentials as
        // invalid.
        let api = &self.services.api;
        let not_replaced = affinity::check_not_replaced(api.node(), headers);
        if not_replaced.is_err() && client.may_raise_alerts() {
            api.node().report_replacement();
        }
        not_replaced?;
        affinity::check_expected(api.node(), headers)?;

        let connection = client.connection.as_ref();
        let certificate = connection.and_then(|connection| connection.certificate.as_ref());
        let identity =
            api.identify(&client.caller, certificate, headers, deadline).await.inspect_err(
                |status| record_denial(path, &Caller::Anonymous, client.address(), status),
            )?;
        if let Some(connection) = connection {
            connection.set_proven(&identity.caller);
        }
        Ok(identity)
    }

    async fn unary(
        &self,
        protocol: Protocol,
        handler: &Handler<Services>,
        mut call: Call,
        budget: &CallBudget,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        call.guard = guard_of(handler.method, request.headers())?;
        let api = &self.services.api;
        let path = handler.method.path;
        let is_batch = path == methods::BATCH.info.path;

        let held = (path == methods::AWAIT.info.path).then(|| budget.hold_call()).flatten();
        // A batch is urgent if one of its commands is, but it is not parsed yet. So the budget of
        // the caller treats every batch as urgent. The limit of the node applies after parsing, and
        // can still refuse it.
        let is_urgent = handler.method.is_urgent() || is_batch;
        let _permit = if held.is_some() { None } else { budget.start_call(is_urgent)? };

        let is_large = handler.is_large || is_batch && call.identity.caller.is_account();
        if is_large || protocol == Protocol::Json && !json::is_small(request.body()) {
            call.expect_large_response(budget);
        }

        let response_bytes = AtomicUsize::new(0);
        let serve = async |message: Bytes| {
            let _counted = budget.count_request(&message)?;
            let response = match held {
                Some(_) => Box::pin(queue::hold_await(&self.services, &call, message)).await?,
                None => api.serve_unary(handler, &self.services, &call, message).await?,
            };
            response_bytes.store(response.len(), Ordering::Relaxed);
            Ok(response)
        };

        let request = request.map(|body| budget.limit(body));
        let response = match protocol {
            Protocol::Grpc => {
                let max_bytes =
                    if is_batch { BATCH_RESPONSE_MAX_BYTES } else { RESPONSE_MAX_BYTES };
                // The future of the call is large. Without the box, each future between here and
                // the listener would contain a copy of it.
                let serve = service_fn(|request: tonic::Request<Bytes>| {
                    Box::pin(serve(request.into_inner())).map_ok(tonic::Response::new)
                });
                grpc(BytesCodec, budget, max_bytes).unary(serve, request).await
            }
            Protocol::Json => {
                let serve = |message: Bytes| {
                    if json::may_have_large_response(path, &message) {
                        call.expect_large_response(budget);
                    }
                    serve(message).map_ok(|data| Account::current().count(data))
                };
                Box::pin(json::unary(api, path, &call, request.into_body(), serve)).await?
            }
            Protocol::Targets => {
                let uri = request.uri().clone();
                let list = |message| serve(message);
                Box::pin(json::targets(api, &call, &uri, list)).await?
            }
        };

        // JSON is larger than the encoded message, and its body has a known size.
        let json_bytes = response.body().size_hint().exact().unwrap_or(0);
        if !budget.counts_unsent((json_bytes as usize).max(response_bytes.into_inner())) {
            return Ok(response);
        }

        let permits = call.large_response.into_inner().map(|large| large.permits);
        if let Some(permits) = &permits {
            budget.limit_reading(permits);
        }
        let permits = permits.unwrap_or_default();
        Ok(response.map(|body| Body::new(budget.count_response(body, permits))))
    }

    /// Serves `Watch`, `Snapshot` and the standard services. Each call counts as one of the streams
    /// of its caller.
    async fn stream(
        &self,
        protocol: Protocol,
        call: &Call,
        budget: &CallBudget,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let permits = budget.start_stream()?;

        let api = &self.services.api;
        let response = match request.uri().path() {
            path if path == methods::WATCH.info.path && protocol == Protocol::Json => {
                json::watch(api, call, request.into_parts().0).await?
            }
            path if path == methods::WATCH.info.path => {
                let serve = service_fn(|request: tonic::Request<Bytes>| {
                    watch::serve(api, call, request.into_inner()).map_ok(tonic::Response::new)
                });
                let request = request.map(|body| budget.limit(body));
                grpc(BytesCodec, budget, RESPONSE_MAX_BYTES).server_streaming(serve, request).await
            }
            path if path == methods::SNAPSHOT.info.path => {
                let codec = ProstCodec::<v1::SnapshotChunk, v1::SnapshotRequest>::default();
                let serve = service_fn(async |request: tonic::Request<v1::SnapshotRequest>| {
                    let chunks = cluster::serve_backup(api, call, request.get_ref().history);
                    chunks.await.map(tonic::Response::new)
                });
                let request = request.map(|body| budget.limit(body));
                grpc(codec, budget, RESPONSE_MAX_BYTES).server_streaming(serve, request).await
            }
            path if path.starts_with("/grpc.") => {
                let Ok(response) = self.standard.clone().oneshot(request).await;
                let ended = api.clone().wait_for_stream_end(call.identity.clone());
                response.map(|body| Body::new(EndingBody::new(body, ended)))
            }
            path => return Err(Status::unimplemented(format!("there is no method {path}"))),
        };

        Ok(response.map(|body| Body::new(budget.count_response(body, permits))))
    }
}

/// Adds the header `Date`, which HTTP requires (RFC 9110, section 6.6.1) and gRPC does not use.
fn with_date(mut response: Response<Body>) -> Response<Body> {
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(wall_clock().0));
    response.headers_mut().insert(DATE, date.try_into().expect("a date is ASCII"));
    response
}

/// Returns the status of a failed request. For gRPC, tonic has already converted it to a response.
fn error_of(result: &Result<Response<Body>, Status>) -> Option<&Status> {
    match result {
        Ok(response) => response.extensions().get(),
        Err(status) => Some(status),
    }
}

fn grpc<C: Codec>(codec: C, budget: &CallBudget, response_max_bytes: usize) -> Grpc<C> {
    Grpc::new(codec)
        .max_decoding_message_size(budget.request_max_bytes())
        .max_encoding_message_size(response_max_bytes)
}
