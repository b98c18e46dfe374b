//! A complete server: a Raft node, its gRPC listener for clients, and its HTTP listener for health
//! and metrics.
//!
//! A node that was started with `--expect` first finds its cluster ([`find_cluster`]).
//!
//! The command `serve` runs one server, and `dev` runs three in one process. Tests start as many as
//! they need.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::serve::ListenerExt as _;
use futures::future::LocalBoxFuture;
use futures::{Stream, StreamExt as _, stream};
use metrics::gauge;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use portwarden_identity::{Principal, Role};
use portwarden_listener::connections::{
    self, Caller, Connection, Entrance, Kind, local_incoming, tcp_incoming,
};
use portwarden_listener::tls::{NodeTls, ServerTls};
use portwarden_listener::turns::Turns;
use portwarden_proto::{Precondition, methods, v1};
use portwarden_server::{LocalCalls as _, Node, NodeConfig, StartError, formation, telemetry};
use portwarden_storage::bootstrap_secret;
use portwarden_util::spawn_blocking;
use prost::Message;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep, timeout, timeout_at};
use tonic::transport::server::Connected;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use tracing::{error, info, warn};

use super::api::Context;
use super::authentication::token_of;
use super::bodies::{CallBudget, ResponsePermits};
use super::deadline::DEFAULT_TIMEOUT;
use super::handler::encode;
use super::json::{WebAccess, check_host};
use super::server::{Readiness, serve};
use super::services::service_metrics::ServiceMetrics;
use super::services::{self, Services};
use super::telemetry::describe_metrics;

/// How long a stopping server waits for its open calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the readiness of the node is checked.
const READINESS_INTERVAL: Duration = Duration::from_millis(200);
const HISTOGRAM_DRAIN_INTERVAL: Duration = Duration::from_secs(1);

/// Delay between two attempts to create the first access token.
const BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of client connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// The bound sockets of a server. Binding them early reveals the number behind port 0.
///
/// The socket for clients does not listen until the server can serve them. Otherwise the kernel
/// would accept connections and buffer requests. The server would then execute a request seconds
/// after its client retried it at another node, possibly even after the client released the
/// result.
pub struct Listeners {
    pub clients: TcpSocket,
    pub peers: TcpListener,
    pub http: Option<TcpListener>,
    /// The certificates for all listeners, and for the connections to other nodes. `None`: without
    /// TLS.
    pub tls: Option<NodeTls>,
    /// The web pages that can use the listener for clients.
    pub web: WebAccess,
    /// Set for `portwarden up` without an address. Its HTTP listener has no TLS. Its listener for
    /// clients also accepts connections without TLS, only to refer them to the Unix socket.
    pub is_local: bool,
}

impl Listeners {
    /// Binds all sockets. An error contains the address that failed.
    pub async fn bind(
        clients: SocketAddr,
        peers: SocketAddr,
        http: Option<SocketAddr>,
    ) -> io::Result<Listeners> {
        let listen = |what: &'static str, addr: SocketAddr| async move {
            TcpListener::bind(addr).await.map_err(cannot_listen(what, addr))
        };
        Ok(Listeners {
            clients: bound(clients).map_err(cannot_listen("clients", clients))?,
            peers: listen("peers", peers).await?,
            http: match http {
                Some(addr) => Some(listen("HTTP", addr).await?),
                None => None,
            },
            tls: None,
            web: WebAccess::default(),
            is_local: false,
        })
    }
}

fn cannot_listen(what: &'static str, addr: SocketAddr) -> impl FnOnce(io::Error) -> io::Error {
    move |e| io::Error::new(e.kind(), format!("cannot listen for {what} on {addr}: {e}"))
}

fn bound(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?; // `TcpListener::bind` does the same
    socket.bind(addr)?;
    Ok(socket)
}

fn listen_for_clients(socket: TcpSocket) -> io::Result<TcpListener> {
    let addr = socket.local_addr()?;
    socket.listen(BACKLOG).map_err(cannot_listen("clients", addr))
}

/// Returns another handle on a listening socket.
fn duplicate(listener: &TcpListener) -> io::Result<TcpListener> {
    TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
}

/// The HTTP listener, whose connections are limited and counted like all others.
struct HttpListener {
    incoming: Pin<Box<dyn Stream<Item = io::Result<Connection>> + Send>>,
}

/// Serves `app` on the HTTP listener until `stop` is set.
fn serve_http(
    listener: TcpListener,
    tls: Option<ServerTls>,
    names: Vec<String>,
    app: axum::Router,
    stop: watch::Receiver<bool>,
) -> JoinHandle<()> {
    // Prometheus can reach a listener on the network under any DNS name, so only one on loopback
    // has known names.
    let is_loopback =
        listener.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback());
    let names = (is_loopback && tls.is_none()).then_some(names);

    let incoming = Box::pin(tcp_incoming(listener, Kind::Http, tls));
    // axum passes the `Addr` of a custom listener to the handlers only if the listener is a
    // `TapIo`.
    let listener = HttpListener { incoming }.tap_io(|_| {});

    let app = app.route("/healthz", get(|| async { "ok\n" }));
    let app = app.layer(from_fn_with_state(names, admit_http));
    let app = app.into_make_service_with_connect_info::<connections::ConnectInfo>();

    tokio::spawn(async move {
        if let Err(e) = axum::serve(listener, app).with_graceful_shutdown(stopped(stop)).await {
            error!("the HTTP listener failed: {e}");
        }
    })
}

impl axum::serve::Listener for HttpListener {
    type Io = Connection;
    type Addr = connections::ConnectInfo;

    async fn accept(&mut self) -> (Connection, connections::ConnectInfo) {
        match self.incoming.next().await {
            Some(Ok(connection)) => {
                let info = connection.connect_info();
                (connection, info)
            }
            // The stream of a listener never ends and never fails.
            Some(Err(_)) | None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<connections::ConnectInfo> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A running server. Call [`Server::stop`] to end it cleanly.
pub struct Server {
    pub node: Node,
    /// Takes the connections of local users. `None` for [`Server::of`].
    pub local: Option<Entrance>,
    services: Services,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Server {
    /// Runs a call in the name of `caller` without authentication, as if a peer had forwarded it.
    /// It works only on the leader.
    pub async fn call_as<Req: Message, Res: Message + Default>(
        &self,
        caller: &Arc<Principal>,
        method: methods::Method<Req, Res>,
        request: Req,
    ) -> Result<Res, Status> {
        let request = encode(&request);
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let response =
            self.services.call(method.info.path, request, "", caller.clone().into(), deadline);
        Res::decode(response.await?).map_err(|error| Status::internal(error.to_string()))
    }

    /// Starts a server and returns as soon as its listeners are served.
    ///
    /// The node may still be waiting for its cluster at this point. [`Server::enter_cluster`] waits
    /// for that.
    ///
    /// The future is boxed so that the services are compiled in this crate
    /// (docs/decisions/0020-workspace.md).
    pub fn start(
        config: NodeConfig,
        listeners: Listeners,
    ) -> LocalBoxFuture<'static, Result<Server, StartError>> {
        Box::pin(async move {
            let metrics = recorder();
            let Listeners { clients, peers, http: http_listener, tls, web, is_local } = listeners;
            let server_tls = tls.as_ref().map(|tls| tls.server.clone());
            let data_dir = config.data_dir.clone();
            let names = web.hosts.clone();
            let node = Node::start(config, peers, tls).await?;

            let clients = listen_for_clients(clients).map_err(StartError::Listen)?;
            let for_clients =
                server_tls.clone().map(|tls| if is_local { tls.optional() } else { tls });
            let clients = tcp_incoming(clients, Kind::Client, for_clients);
            let (local, users) = local_incoming();
            let mut server = Server::of(node, web, stream::select(clients, users)).await;
            server.local = Some(local);
            server.services.api.inner.is_local.store(is_local, Ordering::Relaxed);

            let drained = metrics.clone();
            let stopping = stopped(server.stop.subscribe());
            server.tasks.push(tokio::spawn(drain_histograms(drained, stopping)));

            if server_tls.is_some() {
                let secret = bootstrap_secret(&data_dir)?;
                let _ =
                    server.services.api.inner.bootstrap_secret.set(Sha256::digest(secret).into());
            }

            if let Some(listener) = http_listener {
                let app = http(server.services.clone(), metrics, server_tls.clone());
                let tls = if is_local { None } else { server_tls };
                server.tasks.push(serve_http(listener, tls, names, app, server.stop.subscribe()));
            }
            Ok(server)
        })
    }

    /// Like [`Server::start`], for a node that is already running and any stream of client
    /// connections. The simulation uses it with its own network.
    pub async fn of<Io, E>(
        node: Node,
        web: WebAccess,
        clients: impl Stream<Item = Result<Io, E>> + Send + 'static,
    ) -> Server
    where
        Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Send + 'static,
    {
        let services = Services::new(node.clone());
        node.serve_calls(Arc::new(services.clone()));
        let (stop, stopping) = watch::channel(false);
        let readiness = Readiness::new().await;

        let served =
            serve(services.clone(), web, readiness.clone(), clients, stopped(stopping.clone()));
        let served = tokio::spawn(async move {
            if let Err(e) = served.await {
                error!("the client listener failed: {e}");
            }
        });

        let readiness_task =
            tokio::spawn(publish_readiness(node.clone(), readiness, stopped(stopping)));
        let progress_task =
            tokio::spawn(services::watch::send_progress_until_stop(services.api.clone()));
        let leadership_task =
            tokio::spawn(follow_leadership(services.clone(), stopped(stop.subscribe())));

        Server {
            node,
            local: None,
            services,
            stop,
            tasks: vec![served, readiness_task, progress_task, leadership_task],
        }
    }

    /// The address for clients, as `host:port`.
    pub fn endpoint(&self) -> &str {
        self.node.client_endpoint()
    }

    /// Waits until the node has entered its cluster, see [`Node::enter_cluster`]. After an error
    /// the process must exit.
    pub async fn enter_cluster(&self) -> Result<(), StartError> {
        self.node.enter_cluster().await
    }

    /// Creates the first access token of the cluster, with the role `admin`, unless there was one
    /// already. `hash` is the SHA-256 of the token. Tries again until the cluster has answered.
    pub async fn bootstrap_token(&self, hash: [u8; 32]) {
        loop {
            match self.try_to_bootstrap_token(hash).await {
                Ok(true) => return info!("created the first access token"),
                Err(status) if !is_bootstrapped(&status) => {
                    warn!(why = status.message(), "cannot create the first access token yet");
                }
                _ => return info!("the cluster has had its first access token already"),
            }
            sleep(BOOTSTRAP_RETRY_DELAY).await;
        }
    }

    /// Returns false if the cluster has tokens. A recovered cluster would accept one more first
    /// token, and a restart would then undo the revocation of this one.
    async fn try_to_bootstrap_token(&self, hash: [u8; 32]) -> Result<bool, Status> {
        let listed = self.call(methods::TOKEN_LIST, &v1::ListTokensRequest::default()).await?;
        if !listed.tokens.is_empty() {
            return Ok(false);
        }

        let request = v1::BootstrapTokenRequest { name: "admin".into(), hash: hash.to_vec() };
        self.call(methods::TOKEN_BOOTSTRAP, &request).await.map(|_| true)
    }

    /// Calls a unary method of the cluster, without the checks of a caller.
    async fn call<Request: Message, Response: Message + Default>(
        &self,
        method: methods::Method<Request, Response>,
        request: &Request,
    ) -> Result<Response, Status> {
        let request = encode(request);
        let handler = services::handler(method.info.path).expect("each unary method has a handler");
        let call = (handler.parse)(request.clone())?;

        let context = Context::unchecked(Instant::now() + DEFAULT_TIMEOUT);
        let run_locally = || call.run(&self.services, &context);
        let api = &self.services.api;
        let response = api.dispatch(method.info, request, &run_locally, &context).await?;
        Response::decode(response).map_err(|error| Status::internal(error.to_string()))
    }

    /// Stops the server: transfers leadership, waits for open calls, and closes the log.
    pub async fn stop(self) {
        self.node.hand_over().await;
        let _ = self.stop.send(true);
        self.services.api.end_streams();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        for mut task in self.tasks {
            if timeout_at(deadline, &mut task).await.is_err() {
                task.abort();
            }
        }
        self.node.stop().await;
        info!("stopped");
    }
}

/// Waits until a node has found or bootstrapped its cluster, and returns the settings for
/// [`Server::start`]. See [`formation`]. In the meantime, only the listeners for other nodes and
/// for HTTP respond.
pub async fn find_cluster(
    config: NodeConfig,
    seeds: &formation::Seeds,
    listeners: &Listeners,
) -> Result<NodeConfig, StartError> {
    let Listeners { clients, peers, http, tls, web, .. } = listeners;
    let client_port = clients.local_addr().map_err(StartError::Listen)?.port();
    let peers = duplicate(peers).map_err(StartError::Listen)?;

    let (stop, stopping) = watch::channel(false);
    let http = http.as_ref().map(duplicate).transpose().map_err(StartError::Listen)?;
    let server_tls = tls.as_ref().map(|tls| tls.server.clone());
    let names = web.hosts.clone();
    let app = http_without_cluster();
    let health = http.map(|listener| serve_http(listener, server_tls, names, app, stopping));

    let found = formation::find_cluster(config, seeds, peers, client_port, tls.clone()).await;

    let _ = stop.send(true);
    if let Some(health) = health {
        let _ = timeout_at(Instant::now() + DRAIN_TIMEOUT, health).await;
    }
    found
}

/// Returns whether the cluster already has the token, or has had its first one.
fn is_bootstrapped(status: &Status) -> bool {
    let violations = status.get_details_precondition_failure().map(|failure| failure.violations);
    let bootstrapped = Precondition::Bootstrapped.as_str_name();
    let mut violations = violations.into_iter().flatten();
    status.code() == Code::AlreadyExists || violations.any(|found| found.r#type == bootstrapped)
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// Updates the status in `grpc.health.v1` from the state of the node, and sets it to "not serving"
/// when the server stops.
async fn publish_readiness(node: Node, readiness: Readiness, stopped: impl Future<Output = ()>) {
    let follow = async {
        let mut every = interval(READINESS_INTERVAL);
        loop {
            every.tick().await;
            readiness.set(node.is_ready()).await;
        }
    };
    tokio::select! {
        () = follow => {}
        () = stopped => readiness.set(false).await,
    }
}

async fn follow_leadership(services: Services, stopped: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = services.service_turns.follow_leadership(services.node()) => {}
        () = stopped => {}
    }
}

/// The HTTP service of a node that has no cluster yet.
fn http_without_cluster() -> axum::Router {
    let not_ready =
        (StatusCode::SERVICE_UNAVAILABLE, "not ready: this node is in no cluster yet\n");
    axum::Router::new().route("/readyz", get(move || async move { not_ready }))
}

fn http(services: Services, metrics: PrometheusHandle, tls: Option<ServerTls>) -> axum::Router {
    let node = services.node().clone();
    let known = node.clone();
    let ready = move || {
        std::future::ready(match node.readiness() {
            Ok(()) => (StatusCode::OK, "ready\n".to_string()),
            Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n")),
        })
    };

    // Rendering takes milliseconds, so it runs outside the runtime, for one request at a time.
    let renderer = Arc::new(Mutex::new((metrics, ServiceMetrics::new(services))));
    let render = move |ConnectInfo(connection): ConnectInfo<connections::ConnectInfo>,
                       headers: HeaderMap| {
        let user = token_of(&headers).and_then(|token| known.token_caller(&token));
        let is_revoked = connection.certificate.as_ref().is_some_and(|shown| !known.accepts(shown));
        let shown = if is_revoked { Caller::Anonymous } else { connection.caller.clone() };
        let caller = user.map_or(shown, Caller::Known);
        let expires_at = tls.as_ref().map(ServerTls::expires_at);
        let reload_failed = tls.as_ref().and_then(ServerTls::reload_failure).is_some();
        let renderer = renderer.clone();
        async move {
            if !caller.is_allowed(Role::Reader) {
                let why = "the metrics need a client certificate or an access token with the role \
                           reader\n";
                return Err((StatusCode::UNAUTHORIZED, why));
            }
            connection.set_proven(&caller);

            let expiry = expires_at.map(|at| at.duration_since(UNIX_EPOCH).unwrap_or_default());
            gauge!("portwarden_certificate_expires_timestamp_seconds")
                .set(expiry.map_or(f64::INFINITY, |since_epoch| since_epoch.as_secs_f64()));
            gauge!("portwarden_certificate_reload_failed").set(f64::from(reload_failed));

            let mut renderer = renderer.lock_owned().await;
            let rendered = spawn_blocking(move || {
                metrics_process::Collector::default().collect();
                let (metrics, of_services) = &mut *renderer;
                metrics.render() + &of_services.render()
            });
            rendered.await.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n"))
        }
    };

    // Any local user can reach this listener, and must not delay the other ones.
    let turns = Arc::new(Turns::default());
    let in_turns = from_fn(move |request: Request, next: Next| {
        let turns = turns.clone();
        async move { turns.run(next.run(request)).await }
    });

    axum::Router::new().route("/readyz", get(ready)).route("/metrics", get(render)).layer(in_turns)
}

/// Checks the host of a request if the HTTP listener has known `names`, and counts the response.
async fn admit_http(
    State(names): State<Option<Vec<String>>>,
    ConnectInfo(connection): ConnectInfo<connections::ConnectInfo>,
    request: Request,
    next: Next,
) -> Response {
    if let Some(Err(status)) = names.map(|names| check_host(&request, Some(&connection), &names)) {
        return (StatusCode::FORBIDDEN, format!("{}\n", status.message())).into_response();
    }
    let budget = CallBudget::of(Some(&connection));
    let count = |body: Body| Body::new(budget.count_response(body, ResponsePermits::default()));
    next.run(request).await.map(count)
}

/// Counts the recorded samples into the buckets of their histograms. The recorder keeps each sample
/// until then, so a node that nobody scrapes would otherwise grow with every request.
async fn drain_histograms(metrics: PrometheusHandle, stopped: impl Future<Output = ()>) {
    let mut stopped = pin!(stopped);
    while timeout(HISTOGRAM_DRAIN_INTERVAL, &mut stopped).await.is_err() {
        metrics.run_upkeep();
    }
}

/// Returns the recorder of metrics for this process. All nodes in the process share it.
fn recorder() -> PrometheusHandle {
    const WAITS: &[f64] = &[0.1, 1.0, 10.0, 60.0, 600.0, 3600.0, 21_600.0, 86_400.0, 604_800.0];
    const SECONDS: &[f64] =
        &[0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
    const COUNTS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0];

    static HANDLE: LazyLock<PrometheusHandle> = LazyLock::new(|| {
        let mut builder = PrometheusBuilder::new();
        for (matcher, buckets) in [
            (Matcher::Suffix("_seconds".into()), SECONDS),
            (Matcher::Suffix("_commands".into()), COUNTS),
            (Matcher::Suffix("_readers".into()), COUNTS),
            (Matcher::Full(telemetry::QUEUE_WAIT_SECONDS.into()), WAITS),
        ] {
            builder = builder.set_buckets_for_metric(matcher, buckets).expect("no list is empty");
        }

        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        if metrics::set_global_recorder(recorder).is_err() {
            error!("another metrics recorder is installed; /metrics stays empty");
        }

        metrics_process::Collector::default().describe();
        telemetry::describe();
        describe_metrics();
        handle
    });
    HANDLE.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_socket_refuses_connections_before_it_listens() {
        let any = "127.0.0.1:0".parse().unwrap();
        let listeners = Listeners::bind(any, any, None).await.unwrap();
        let addr = listeners.clients.local_addr().unwrap();
        let refused = tokio::net::TcpStream::connect(addr).await.map(drop);
        assert_eq!(refused.map_err(|e| e.kind()), Err(io::ErrorKind::ConnectionRefused));
        let taken = Listeners::bind(any, listeners.peers.local_addr().unwrap(), None).await;
        assert!(
            taken.err().is_some_and(|e| e.to_string().starts_with("cannot listen for peers on"))
        );
        let listener = listen_for_clients(listeners.clients).unwrap();
        let connected = tokio::net::TcpStream::connect(addr).await.map(drop);
        assert!(connected.is_ok());
        let taken = Listeners::bind(listener.local_addr().unwrap(), any, None).await;
        assert!(
            taken.err().is_some_and(|e| e.to_string().starts_with("cannot listen for clients"))
        );
    }

    #[tokio::test]
    async fn http_listener_on_loopback_refuses_unknown_hosts() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        for (address, header, status) in [
            ("127.0.0.1", "Host: evil.example\r\n", "403"),
            ("127.0.0.1", "Host: localhost:9\r\n", "200"),
            ("127.0.0.1", "Host: node1\r\n", "200"),
            ("127.0.0.1", "", "200"),
            ("0.0.0.0", "Host: any.example\r\n", "200"),
        ] {
            let listener = TcpListener::bind((address, 0)).await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let (_stop, stopping) = watch::channel(false);
            serve_http(listener, None, vec!["node1".into()], http_without_cluster(), stopping);
            let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let request = format!("GET /healthz HTTP/1.0\r\n{header}\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert_eq!(response.split(' ').nth(1), Some(status), "{address} {header}");
        }
    }
}
