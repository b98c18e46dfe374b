//! The server for clients: the methods of portwarden with gRPC and JSON, health checks and reflection.

use std::any::Any;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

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
use tower::service_fn;

use super::api::Api;
use super::json::WebAccess;
use super::limits::QUERY_MAX_BYTES;
use super::request::Services;
use super::services::SERVICES;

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
    web: WebAccess,
    readiness: Readiness,
    incoming: impl Stream<Item = Result<IO, IE>>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()>
where
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    IE: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let services = Arc::new(Services { api, web, standard: standard_services(readiness)? });
    let service = service_fn(move |request| {
        let services = services.clone();
        async move { Ok::<_, Infallible>(services.respond(request).await) }.boxed()
    });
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
    let accepted_http2 = ReceiverStream::new(accepted_http2);
    let http2 = server(false).serve_with_incoming_shutdown(
        service.clone(),
        accepted_http2,
        shutdown.clone(),
    );
    let others = server(true).serve_with_incoming_shutdown(service, others, shutdown);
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
