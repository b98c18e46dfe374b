//! The server for clients: the methods of portwarden with gRPC and JSON, health checks and reflection.

use std::any::Any;
use std::io;
use std::time::Duration;

use axum::middleware::from_fn_with_state;
use futures::future::try_join;
use futures::{FutureExt as _, StreamExt as _};
use portwarden_net::connections::ConnectInfo;
use portwarden_proto::DESCRIPTORS;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tonic_reflection::pb::{v1, v1alpha};
use tonic_reflection::server::Builder;

use super::authentication::authenticate;
use super::bodies::limit_service;
use super::dispatch::Api;
use super::json::serve_http;
use super::services::{self, SERVICES};

/// Maximum size of a request, as protobuf or as JSON.
///
/// The largest valid request has two thirds of this size. A decoded message can take a hundred
/// times its encoded size (an empty claim has two bytes), so the server does not read larger
/// requests.
pub const REQUEST_MAX_BYTES: usize = 1 << 20;
/// Maximum size of a request for a health check or for reflection.
const QUERY_MAX_BYTES: usize = 4 << 10;
/// Maximum size of a response. It is the default limit of gRPC clients.
pub const ANSWER_MAX_BYTES: usize = 4 << 20;
/// Maximum size of the response to a batch. The largest possible one has about 25 MB: 1024 new allocations with 64 GPUs
/// each, and 240 existing ones with as many ports and labels as possible.
pub const BATCH_ANSWER_MAX_BYTES: usize = 32 << 20;
/// Maximum number of concurrent calls on a connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 1024;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections that wait for the server of HTTP/2.
const ACCEPTED_MAX: usize = 16;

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
pub async fn serve<IO, IE>(
    api: Api,
    readiness: Readiness,
    incoming: impl Stream<Item = Result<IO, IE>>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    IE: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    // Many tools, among them those of Python, only use the older version.
    let reflection = described_services().build_v1().map_err(io::Error::other)?;
    let older_reflection = described_services().build_v1alpha().map_err(io::Error::other)?;
    let health = HealthServer::new(HealthService::from_health_reporter(readiness.0))
        .max_decoding_message_size(QUERY_MAX_BYTES);
    let mut routes = Routes::new(health)
        .add_service(reflection.max_decoding_message_size(QUERY_MAX_BYTES))
        .add_service(older_reflection.max_decoding_message_size(QUERY_MAX_BYTES));
    let router = routes.axum_router_mut();
    let standard = std::mem::take(router).layer(from_fn_with_state(api.clone(), limit_service));
    let all = standard.merge(services::router(&api));
    // The layer that was added last receives a request first.
    *router = all
        .layer(from_fn_with_state(api.clone(), authenticate))
        .layer(from_fn_with_state(api, serve_http));
    let shutdown = shutdown.shared();
    // Connections that agreed on HTTP/2 have a server of their own, see `expects_first_bytes`.
    let (http2, accepted_http2) = mpsc::channel(ACCEPTED_MAX);
    // The end of `incoming` drops the sender, which also ends the server for HTTP/2.
    let others = incoming.filter_map(move |accepted| {
        let http2 = http2.clone();
        async move {
            match accepted {
                Ok(io) if expects_first_bytes(&io) => {
                    let _ = http2.send(Ok::<_, io::Error>(io)).await; // fails during a shutdown
                    None
                }
                other => Some(other),
            }
        }
    });
    let http2 = server(false).add_routes(routes.clone());
    let http2 =
        http2.serve_with_incoming_shutdown(ReceiverStream::new(accepted_http2), shutdown.clone());
    let others = server(true).add_routes(routes).serve_with_incoming_shutdown(others, shutdown);
    try_join(http2, others).await.map(drop).map_err(io::Error::other)
}

fn server(accepts_http1: bool) -> Server {
    Server::builder()
        .accept_http1(accepts_http1)
        .tcp_nodelay(true)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        // A client may cancel all its calls at the same time. The default limit of h2 is 20, and
        // more close the connection.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .concurrency_limit_per_connection(STREAMS_PER_CONNECTION_MAX as usize)
}

/// Returns whether the client waits for the first bytes of the server. A client with TLS does this to learn whether the
/// server accepts its certificate. A server that also accepts HTTP/1.1 waits for the first bytes of the client instead,
/// so it cannot serve such a connection.
fn expects_first_bytes(io: &impl Connected) -> bool {
    let info = io.connect_info();
    let info = (&info as &dyn Any).downcast_ref::<ConnectInfo>();
    info.is_some_and(|info| info.has_agreed_on_http2)
}

/// The services of the client listener, for reflection.
fn described_services() -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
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
