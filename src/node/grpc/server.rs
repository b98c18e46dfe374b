//! The server for clients: the methods of portwarden with gRPC and JSON, health checks and
//! reflection.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _};
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use portwarden_proto::DESCRIPTORS;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tonic_reflection::pb::{v1, v1alpha};
use tonic_reflection::server::Builder;

use super::account::Account;
use super::json::WebAccess;
use super::limits::QUERY_MAX_BYTES;
use super::request::{Client, Router};
use super::services::{SERVICES, Services};

/// Maximum size of the request line and the headers with HTTP/1.1. It also limits the read buffer
/// of the connection.
const HEAD_MAX_BYTES: usize = 32 << 10;
/// Maximum number of streams on a connection that the node resets because of an invalid or a late
/// frame. One more closes the connection. Each reset takes about 300 bytes that no budget counts.
/// Frames are late if their call was refused early, and h2 has forgotten its stream. h2 remembers
/// a reset stream for 5 s, and at most twice as many as the connection may have open.
const RESETS_MAX: usize = 65_536;
/// The same limit for an ordinary Unix account, and for a client without a certificate.
const LIMITED_RESETS_MAX: usize = 64;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The status that `grpc.health.v1` returns to clients and load balancers.
///
/// It is "not serving" until [`Readiness::set`] changes it. Clones share the status.
#[derive(Clone)]
pub struct Readiness(HealthReporter);

impl Readiness {
    pub async fn new() -> Self {
        let readiness = Readiness(HealthReporter::new());
        readiness.set(false).await;
        readiness
    }

    /// Sets the status of the server as a whole and of each service.
    pub async fn set(&self, ready: bool) {
        let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in SERVICES.into_iter().chain([""]) {
            self.0.set_service_status(service, status).await;
        }
    }
}

/// Serves the connections of `incoming` until `shutdown` resolves, and then waits for the calls in
/// flight.
pub(super) async fn serve<Io, E>(
    services: Services,
    web: WebAccess,
    readiness: Readiness,
    incoming: impl Stream<Item = Result<Io, E>>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()>
where
    Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let standard = standard_services(readiness)?;
    let router = Arc::new(Router { services, web, standard });
    let connections = GracefulShutdown::new();

    // The listener closes at the end of this statement, so new clients are refused during the wait
    // below.
    incoming
        .take_until(shutdown)
        .for_each(|accepted| {
            if let Ok(io) = accepted {
                tokio::spawn(serve_connection(router.clone(), io, connections.watcher()));
            }
            ready(())
        })
        .await;

    connections.shutdown().await;
    Ok(())
}

async fn serve_connection<Io>(router: Arc<Router>, io: Io, shutdown: Watcher)
where
    Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let client = Client::of(&io);
    let server = http_server(&client);
    let client = Arc::new(client);

    let shared = (router, client.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let (router, client) = shared.clone();
        let request = request.map(Body::new);
        let response = match client.limited().cloned() {
            Some(budget) => router.respond_within(budget, client, request).boxed(),
            None => router.respond(client, request),
        };
        response.map(Ok::<_, !>)
    });

    let connection = shutdown.watch(server.serve_connection(TokioIo::new(io), service)).boxed();
    if let Some(Err(error)) = run_within_share(&client, connection).await {
        tracing::debug!(%error, "the connection of a client failed");
    }
}

/// Runs a connection, in the turns of its client while that is limited. Returns `None` if its
/// budget closes it.
async fn run_within_share<F: Future>(client: &Client, connection: F) -> Option<F::Output> {
    let Some(budget) = client.limited() else { return Some(connection.await) };
    let run = match client.account() {
        Account(None) => {
            budget.set_unauthenticated();
            budget.turns().run_while(|| client.limited().is_some(), connection).left_future()
        }
        account => account.run(connection).right_future(),
    };
    // A closed connection must free its memory without waiting for a turn.
    tokio::select! {
        biased;
        () = budget.closed() => None,
        output = run => Some(output),
    }
}

/// Configures the server of one connection.
///
/// A client with TLS waits for the first bytes of the server, which show that its certificate is
/// accepted. A server that also accepts HTTP/1.1 waits for the first bytes of the client instead.
/// So such a connection gets only HTTP/2.
fn http_server(client: &Client) -> auto::Builder<TokioExecutor> {
    let http2_only =
        client.connection.as_ref().is_some_and(|connection| connection.has_agreed_on_http2);
    let resets_max = if client.limited().is_some() { LIMITED_RESETS_MAX } else { RESETS_MAX };
    let caps = client.caller.caps();

    let mut server = auto::Builder::new(TokioExecutor::new());
    // The timer enables hyper's limit of 30 s for the head of a request.
    server.http1().timer(TokioTimer::new()).max_buf_size(HEAD_MAX_BYTES);
    server
        .http2()
        .timer(TokioTimer::new())
        // The router adds the date to the responses that need it.
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_header_list_size(caps.headers_bytes)
        .initial_connection_window_size(caps.request_bytes as u32)
        .max_concurrent_streams(caps.streams_per_connection)
        // A client may cancel all its calls at the same time, and often. Above the default limit,
        // h2 closes the connection.
        .max_pending_accept_reset_streams(caps.streams_per_connection as usize)
        .max_local_error_reset_streams(resets_max);

    if http2_only { server.http2_only() } else { server }
}

/// Creates the services for health checks and reflection.
fn standard_services(readiness: Readiness) -> io::Result<Routes> {
    // Many tools, among them those of Python, only use the older version.
    let reflection = described_services().build_v1().map_err(io::Error::other)?;
    let older_reflection = described_services().build_v1alpha().map_err(io::Error::other)?;
    let health = HealthServer::new(HealthService::from_health_reporter(readiness.0))
        .max_decoding_message_size(QUERY_MAX_BYTES);
    let routes = Routes::new(health)
        .add_service(reflection.max_decoding_message_size(QUERY_MAX_BYTES))
        .add_service(older_reflection.max_decoding_message_size(QUERY_MAX_BYTES));
    Ok(routes.prepare())
}

/// The services of the client listener, for reflection. Tools such as grpcurl also look up the
/// details of errors here.
fn described_services() -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(v1alpha::FILE_DESCRIPTOR_SET)
        .include_reflection_service(false);
    let standard = [
        tonic_health::pb::health_server::SERVICE_NAME,
        v1::server_reflection_server::SERVICE_NAME,
        v1alpha::server_reflection_server::SERVICE_NAME,
    ];
    let services = SERVICES.into_iter().chain(standard);
    services.fold(builder, |builder, service| builder.with_service_name(service))
}
