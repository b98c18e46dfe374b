//! Accepts connections, and limits how many can be open.
//!
//! Each connection needs a file descriptor. A node without a free descriptor could no longer write
//! its log, so each kind of connection has a limit. A client that opens connections and does not
//! use them must not lock out others:
//!
//! 1. With TLS, a connection first gets a permit among the TLS handshakes. If there is none, it
//!    gets the permit of the oldest handshake.
//! 2. Then it gets a permit of its kind. If there is none, the oldest connection that has not
//!    [proven](ConnectInfo::set_proven) itself is closed for it. If all have, the new connection is
//!    closed, and the client tries another node. Only the connections of a caller up to half of the
//!    permits are protected in this way. Without TLS, callers have no names, so [the address with
//!    the most connections](super::pool) loses an idle one.
//! 3. A connection that sends nothing is closed after some time. A client without a certificate
//!    must show a valid access token within 10 s.
//!
//! A node needs few connections to another one, and each has large buffers for messages whose
//! sender is not checked yet. So the listener for nodes also limits the connections with the same
//! certificate: the next one evicts the oldest.
//!
//! Requests for metrics and health checks take milliseconds. So on the HTTP listener, a new
//! connection can always evict the oldest one. A source address has at most an eighth of these
//! connections, so a flood evicts only its own.
//!
//! After a failure to accept a connection, the next attempt waits for 100 ms.
//!
//! Metrics show the open connections of each kind, and those that were closed because of the limit.
//! The log has the latter at most once a minute.

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::{self, Stream};
use metrics::{counter, gauge};
use parking_lot::Mutex;
use portwarden_dialer::coalesce::Coalesced;
use portwarden_dialer::tls::TUNNEL_PROTOCOL;
use portwarden_identity::{CertificateId, Principal, Role};
use rustix::net::sockopt::set_tcp_user_timeout;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tracing::{debug, warn};

use super::budget::{ConnectionBudget, NodeBudget};
use super::caps::Caps;
use super::handshakes::{HANDSHAKES_MAX, Handshakes, source_of};
use super::pool::{ConnectionPermit, ConnectionPool};
use super::refusal::refuse;
use super::relay::{ByteStream, serve_tunnels};
use super::tls::{ServerTls, Socket, id_of};

/// Maximum number of open client connections. If the process can open fewer than twice as many
/// files, the limit is half of those.
pub const CONNECTIONS_MAX: usize = 8192;
/// Maximum number of open connections from other members. Each member has a few.
pub const PEER_CONNECTIONS_MAX: usize = 1024;
/// Maximum number of open connections from other nodes with the same certificate. A node needs
/// three, and more for a moment after a restart.
const CONNECTIONS_PER_NODE_MAX: usize = 16;
/// Maximum number of open connections to the HTTP listener, for metrics and health checks.
pub const HTTP_CONNECTIONS_MAX: usize = 256;
/// Length of the HTTP/2 connection preface. After it, HTTP/2 pings detect a dead client. HTTP/1 has
/// no pings. On the listener for clients, hyper closes an HTTP/1 connection that has had no request
/// for 30 s.
const PREFACE_BYTES: usize = 24;
/// How long a new connection can take to send the preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client without a certificate can take until one of its requests is identified.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection to the HTTP listener can be idle.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Idle time after which the kernel checks a connection with TCP keepalive.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// The kernel ends a connection whose client accepts no data for this long. HTTP/2 pings cannot
/// detect such a client, because they would have to be sent after the data.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failure to accept a connection. The usual reason is a lack of descriptors or
/// memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum interval of the log messages about the limit.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The users of a connection. Each kind has its own limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Client,
    Peer,
    Http,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Client, Kind::Peer, Kind::Http];

    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Client => "client",
            Kind::Peer => "peer",
            Kind::Http => "http",
        }
    }

    /// Maximum number of open connections of this kind. All kinds together can use 11/16 of the
    /// file descriptors, and the handshakes of the three listeners 3/32. The rest is for the log.
    fn limit(self) -> usize {
        let files = raise_file_limit();
        match self {
            Kind::Client => CONNECTIONS_MAX.min(files / 2),
            Kind::Peer => PEER_CONNECTIONS_MAX.min(files / 8),
            Kind::Http => HTTP_CONNECTIONS_MAX.min(files / 16),
        }
    }
}

/// Raises the limit of open files to the maximum for this process, and returns it. The usual
/// default of 1024 is too low.
pub fn raise_file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the current limit applies.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Accepts TCP connections up to the limit of their kind. With `tls`, a connection counts as
/// accepted after its TLS handshake, and connections from other nodes need the certificate of a
/// node.
pub fn tcp_incoming(
    listener: TcpListener,
    kind: Kind,
    tls: Option<ServerTls>,
) -> impl Stream<Item = io::Result<Connection>> {
    limited_incoming(kind.limit(), listener, kind, tls)
}

fn limited_incoming(
    max: usize,
    listener: TcpListener,
    kind: Kind,
    tls: Option<ServerTls>,
) -> impl Stream<Item = io::Result<Connection>> {
    let handshakes = HANDSHAKES_MAX.min(raise_file_limit() / 32).max(1);
    let limits = Arc::new(Limits::new(max, handshakes, kind, tls));
    let (queue, tunnels) = unbounded();
    let listener = accept(listener, kind)
        .map(move |tcp| admit(Entrance { limits: limits.clone(), queue: queue.clone() }, tcp))
        // The extra connection can wait for a permit, and so evict the oldest handshake.
        .buffer_unordered(handshakes + 1)
        .filter_map(ready);
    stream::select(listener, tunnels).map(Ok)
}

/// Creates a listener within this process, for the Unix users of its machine. It shares no limit
/// with the TCP listeners.
pub fn local_incoming() -> (Entrance, impl Stream<Item = io::Result<Connection>>) {
    let limits = Arc::new(Limits::new(CONNECTIONS_MAX, 1, Kind::Client, None));
    let (queue, connections) = unbounded();
    (Entrance { limits, queue }, connections.map(Ok))
}

/// Adds the connections of Unix users to a listener. They are identified already, and so need no
/// handshake.
#[derive(Clone)]
pub struct Entrance {
    limits: Arc<Limits>,
    /// Each connection in the queue has a permit, so the queue is bounded.
    queue: UnboundedSender<Connection>,
}

impl Entrance {
    /// Adds a connection of a user of the machine with this certificate. It is closed if the
    /// listener is full or has stopped. `carrier` is the connection of the machine, if the stream
    /// is a tunnel in it.
    pub fn admit(
        &self,
        stream: Box<dyn ByteStream>,
        user: Principal,
        machine: Option<CertificateId>,
        carrier: Option<ConnectInfo>,
    ) {
        let caller = Caller::Known(Arc::new(user));
        let Some(open) = self.limits.enter(&caller, None) else { return };

        let in_process = TcpConnectInfo { local_addr: None, remote_addr: None };
        let info = ConnectInfo {
            tcp: carrier.as_ref().map_or(in_process, |carrier| carrier.tcp.clone()),
            carrier: carrier.map(Arc::new),
            caller,
            certificate: machine,
            has_tls: true,
            has_agreed_on_http2: false,
            open: Arc::new(open),
        };
        let _ = self.queue.unbounded_send(Connection::over(stream, info));
    }
}

/// Accepts TCP connections, and continues after errors.
fn accept(listener: TcpListener, kind: Kind) -> impl Stream<Item = TcpStream> {
    // Without TCP_NODELAY, the kernel would delay a small response until the previous one is
    // acknowledged.
    let incoming =
        TcpIncoming::from(listener).with_nodelay(Some(true)).with_keepalive(Some(KEEPALIVE_IDLE));

    stream::unfold(incoming, move |mut incoming| async move {
        loop {
            // During a flood, this task would otherwise accept and refuse a hundred connections
            // before any other task runs.
            tokio::task::yield_now().await;
            match incoming.next().await? {
                Ok(tcp) => {
                    // This fails only if the client has already gone.
                    let _ = set_tcp_user_timeout(&tcp, SEND_TIMEOUT.as_millis() as u32);
                    return Some((tcp, incoming));
                }
                Err(error) => {
                    warn!(?kind, %error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    })
}

/// The limits that all connections of one listener share.
struct Limits {
    kind: Kind,
    tls: Option<ServerTls>,
    handshakes: Handshakes,
    /// Bounds the refused connections that wait for the reason. They use the descriptors that
    /// handshakes would need with TLS.
    refusals: Arc<Semaphore>,
    pool: Arc<ConnectionPool>,
    /// The smaller pools: for each certificate of another node, or for each source of HTTP
    /// connections.
    origins: Mutex<BTreeMap<Arc<str>, Weak<ConnectionPool>>>,
    closed: Mutex<ClosedLog>,
    budget: Arc<NodeBudget>,
}

/// Identifies the client of a new connection, and gives the connection a permit. Returns `None` if
/// it is refused, or if it only carries tunnels.
async fn admit(entrance: Entrance, tcp: TcpStream) -> Option<Connection> {
    let kind = entrance.limits.kind;
    let from = tcp.peer_addr().ok();
    let (socket, caller) = match entrance.limits.secure(tcp).await {
        Ok(secured) => secured,
        Err(refusal) => {
            counter!("portwarden_handshakes_failed_total", "kind" => kind.name()).increment(1);
            debug!(kind = kind.name(), ?from, %refusal, "refused a connection");
            return None;
        }
    };
    let Some(open) = entrance.limits.enter(&caller, from) else {
        entrance.limits.refuse(socket);
        return None;
    };

    let has_tunnels = match &socket {
        Socket::Right(tls) => tls.get_ref().1.alpn_protocol() == Some(TUNNEL_PROTOCOL),
        Socket::Left(_) => false,
    };
    let connection = Connection::new(socket, caller, open);
    if !has_tunnels {
        return Some(connection);
    }

    // Only an identified caller on the client listener may open tunnels.
    if kind != Kind::Client {
        return None;
    }
    let carrier = connection.info.clone();
    let machine = Principal::clone(carrier.caller.principal()?);
    tokio::spawn(serve_tunnels(connection, machine, move |tunnel, user| {
        entrance.admit(tunnel, user, carrier.certificate.clone(), Some(carrier));
    }));
    None
}

impl Limits {
    fn new(max: usize, handshakes: usize, kind: Kind, tls: Option<ServerTls>) -> Limits {
        Limits {
            kind,
            tls,
            handshakes: Handshakes::new(handshakes),
            refusals: Arc::new(Semaphore::new(handshakes)),
            pool: ConnectionPool::new(max),
            origins: Mutex::default(),
            closed: Mutex::new(ClosedLog { kind, max, unreported: 0, reported_at: None }),
            budget: Arc::default(),
        }
    }

    /// Performs the TLS handshake, if the listener uses TLS.
    async fn secure(&self, tcp: TcpStream) -> io::Result<(Socket, Caller)> {
        let Some(tls) = &self.tls else { return Ok((Socket::Left(tcp), Caller::Unchecked)) };
        let (socket, principal) = self.handshakes.perform(tls, tcp).await?;
        if self.kind == Kind::Peer && !principal.as_ref().is_some_and(is_node) {
            return Err(io::Error::other("the caller has no certificate of a node"));
        }
        let caller = principal.map_or(Caller::Anonymous, |known| Caller::Known(Arc::new(known)));
        Ok((socket, caller))
    }

    fn serves_clients_without_tls(&self) -> bool {
        self.kind == Kind::Client && self.tls.is_none()
    }

    /// Closes a connection that has got no permit. A client without TLS gets the reason.
    fn refuse(&self, socket: Socket) {
        if self.serves_clients_without_tls()
            && let Ok(permit) = self.refusals.clone().try_acquire_owned()
        {
            let why = format!("the node has reached its limit of {} connections", self.pool.max());
            tokio::spawn(async move {
                let _ = refuse(socket, &why).await; // fails if the client has gone
                drop(permit);
            });
        }
    }

    /// Takes a permit for a connection. If none is free, this closes an older connection, or
    /// refuses the new one.
    fn enter(&self, caller: &Caller, from: Option<SocketAddr>) -> Option<OpenConnection> {
        let source = match from {
            Some(from) if self.serves_clients_without_tls() => Some(source_of(from.ip())),
            _ => None,
        };
        let pools = self.pool_of_origin(caller, from).into_iter();
        let permits: Option<Vec<_>> =
            pools.chain([self.pool.clone()]).map(|pool| pool.enter(source)).collect();
        if permits.iter().flatten().any(ConnectionPermit::has_evicted) || permits.is_none() {
            self.closed.lock().record();
        }
        let mut permits = permits?;
        let permit = permits.pop()?;
        Some(OpenConnection::new(self, caller, permit, permits.pop()))
    }

    /// The permits that a connection shares with the others from the same node or source.
    fn pool_of_origin(
        &self,
        caller: &Caller,
        from: Option<SocketAddr>,
    ) -> Option<Arc<ConnectionPool>> {
        let (origin, max) = match self.kind {
            Kind::Client => return None,
            Kind::Peer => (caller.principal()?.name.clone(), CONNECTIONS_PER_NODE_MAX),
            Kind::Http => (source_of(from?.ip()).to_string().into(), self.pool.max().div_ceil(8)),
        };
        let mut origins = self.origins.lock();
        if let Some(pool) = origins.get(&origin).and_then(Weak::upgrade) {
            return Some(pool);
        }
        origins.retain(|_, pool| pool.strong_count() > 0);
        let pool = ConnectionPool::new(max);
        origins.insert(origin, Arc::downgrade(&pool));
        Some(pool)
    }
}

fn is_node(principal: &Principal) -> bool {
    principal.role == Role::Node
}

/// The identity of the caller of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// The listener has no TLS, so every caller can use all methods.
    Unchecked,
    /// The caller has shown no certificate.
    Anonymous,
    Known(Arc<Principal>),
}

impl Caller {
    /// Whether the caller is an ordinary Unix user.
    pub fn is_account(&self) -> bool {
        self.principal().is_some_and(|caller| caller.is_limited_to_own())
    }

    pub fn caps(&self) -> &'static Caps {
        Caps::of(self.principal().map(Arc::as_ref))
    }

    /// Returns the identity of a known caller.
    pub fn principal(&self) -> Option<&Arc<Principal>> {
        match self {
            Caller::Unchecked | Caller::Anonymous => None,
            Caller::Known(principal) => Some(principal),
        }
    }

    /// The name for the field `caller` of log messages, which selects their rate limit. `None`
    /// omits the field, so that strangers cannot use up the limit of known callers.
    pub fn name(&self) -> Option<&str> {
        self.principal().map(|principal| &*principal.name)
    }

    /// Returns true if the caller can use a method with this role.
    pub fn is_allowed(&self, required: Role) -> bool {
        match self {
            Caller::Unchecked => true,
            Caller::Anonymous => false,
            Caller::Known(principal) => principal.role.allows(required),
        }
    }
}

/// Counts connections that were closed because of the limit, for the log.
struct ClosedLog {
    kind: Kind,
    max: usize,
    unreported: u64,
    reported_at: Option<Instant>,
}

impl ClosedLog {
    fn record(&mut self) {
        counter!("portwarden_connections_refused_total", "kind" => self.kind.name()).increment(1);
        if let Some(closed) = self.count_to_log(Instant::now()) {
            let kind = self.kind.name();
            let max = self.max;
            warn!(kind, max, closed, "closed connections: the limit is reached");
        }
    }

    /// Counts one closed connection. Returns the number to log, if a log message is due.
    fn count_to_log(&mut self, now: Instant) -> Option<u64> {
        self.unreported += 1;
        if self.reported_at.is_some_and(|reported_at| now - reported_at < LOG_INTERVAL) {
            return None;
        }
        self.reported_at = Some(now);
        Some(std::mem::take(&mut self.unreported))
    }
}

/// The permit and the budget of an open connection. The connection and its requests share them.
struct OpenConnection {
    kind: Kind,
    permit: ConnectionPermit,
    is_proven: AtomicBool,
    budget: Arc<ConnectionBudget>,
    /// The permit among the connections from the same node or source.
    permit_of_origin: Option<ConnectionPermit>,
}

impl OpenConnection {
    fn new(
        limits: &Limits,
        caller: &Caller,
        permit: ConnectionPermit,
        permit_of_origin: Option<ConnectionPermit>,
    ) -> OpenConnection {
        let kind = limits.kind;
        gauge!("portwarden_connections", "kind" => kind.name()).increment(1);
        let budget = ConnectionBudget::new(limits.budget.clone(), &permit, caller.caps());
        OpenConnection { kind, permit, is_proven: AtomicBool::new(false), budget, permit_of_origin }
    }

    /// Returns `Ready` once the connection must close, because a new one has evicted it.
    fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        let of_origin = self.permit_of_origin.as_ref();
        match of_origin.map(|permit| permit.closing().poll_closed(cx)) {
            Some(Poll::Ready(())) => Poll::Ready(()),
            _ => self.permit.closing().poll_closed(cx),
        }
    }

    fn set_proven(&self, caller: &Caller, certificate: Option<&CertificateId>) {
        if self.is_proven.load(Ordering::Acquire) {
            return;
        }
        self.budget.set_caller(caller, certificate.map_or("", |id| &id.name));
        self.is_proven.store(true, Ordering::Release);
        let is_within_share = self.budget.connections_of_caller() <= self.permit.share();
        if self.kind != Kind::Http && is_within_share {
            self.permit.keep();
        }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        gauge!("portwarden_connections", "kind" => self.kind.name()).decrement(1);
    }
}

/// The data that all requests of one connection share.
#[derive(Clone)]
pub struct ConnectInfo {
    pub tcp: TcpConnectInfo,
    /// The identity in the certificate of the client, or the Unix user for whom the client
    /// [relays](super::relay).
    pub caller: Caller,
    /// The certificate of the client. The cluster can revoke it while the connection is open.
    pub certificate: Option<CertificateId>,
    /// The connection in which this one is a tunnel.
    carrier: Option<Arc<ConnectInfo>>,
    /// Also set for the connections of Unix users, which never cross a network without TLS.
    pub has_tls: bool,
    /// Whether both sides have agreed on HTTP/2 in the TLS handshake.
    pub has_agreed_on_http2: bool,
    open: Arc<OpenConnection>,
}

impl ConnectInfo {
    /// Records that a request of this connection was authenticated, or did not need to be. From
    /// then on, the connection cannot be evicted, unless its caller has more than half of the
    /// permits, it is on the HTTP listener, or it is idle and has no TLS.
    pub fn set_proven(&self, caller: &Caller) {
        self.open.set_proven(caller, self.certificate.as_ref());
        if let Some(carrier) = &self.carrier {
            carrier.set_proven(&carrier.caller);
        }
    }

    pub fn is_proven(&self) -> bool {
        self.open.is_proven.load(Ordering::Acquire)
    }

    pub fn budget(&self) -> &Arc<ConnectionBudget> {
        &self.open.budget
    }
}

impl fmt::Debug for ConnectInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ConnectInfo { tcp, caller, .. } = self;
        f.debug_struct("ConnectInfo")
            .field("tcp", tcp)
            .field("caller", caller)
            .finish_non_exhaustive()
    }
}

/// An accepted connection. It has its permit until it and all its requests are dropped.
pub struct Connection {
    socket: Coalesced<Box<dyn ByteStream>>,
    info: ConnectInfo,
    /// The connection is closed if it sends nothing until then. `None`: no limit.
    idle_limit: Option<Pin<Box<Sleep>>>,
    /// The connection is closed if it is not proven by then. `None`: no limit.
    prove_until: Option<Instant>,
    received_bytes: usize,
    /// The last attempt to read has completed, and was not pending.
    has_just_read: bool,
}

impl Connection {
    fn new(socket: Socket, caller: Caller, open: OpenConnection) -> Connection {
        let (tcp, tls) = match &socket {
            Socket::Left(tcp) => (tcp, None),
            Socket::Right(tls) => (tls.get_ref().0, Some(tls.get_ref().1)),
        };
        let info = ConnectInfo {
            tcp: tcp.connect_info(),
            caller,
            certificate: tls.and_then(|tls| tls.peer_certificates()?.first()).and_then(id_of),
            carrier: None,
            has_tls: tls.is_some(),
            has_agreed_on_http2: tls.is_some_and(|tls| tls.alpn_protocol() == Some(b"h2")),
            open: Arc::new(open),
        };
        Connection::over(Box::new(socket), info)
    }

    fn over(socket: Box<dyn ByteStream>, info: ConnectInfo) -> Connection {
        // The HTTP listener has no deadline for authentication: health checks need no credential,
        // and their connections can always be evicted.
        let is_anonymous = info.caller == Caller::Anonymous && info.open.kind != Kind::Http;
        let limit = if is_anonymous { AUTHENTICATION_TIMEOUT } else { PREFACE_TIMEOUT };
        let until = Instant::now() + limit;
        Connection {
            socket: Coalesced::new(socket),
            info,
            idle_limit: Some(Box::pin(sleep_until(until))),
            prove_until: is_anonymous.then_some(until),
            received_bytes: 0,
            has_just_read: false,
        }
    }

    fn is_http(&self) -> bool {
        self.info.open.kind == Kind::Http
    }

    /// Replaces the initial timeout once the connection is in use. The HTTP listener gets an idle
    /// timeout, and the others need none.
    fn extend_limit(&mut self) {
        if !self.is_http() {
            self.idle_limit = None;
        } else if let Some(limit) = &mut self.idle_limit {
            limit.as_mut().reset(Instant::now() + HTTP1_IDLE_TIMEOUT);
        }
    }

    fn note_received(&mut self, bytes: usize) {
        if self.idle_limit.is_none() {
            return;
        }
        self.received_bytes = self.received_bytes.saturating_add(bytes);
        let has_preface = self.received_bytes >= PREFACE_BYTES;
        if has_preface && self.info.open.kind == Kind::Peer {
            self.info.set_proven(&self.info.caller);
        }
        if self.prove_until.is_none() && (has_preface || self.is_http()) {
            self.extend_limit();
        }
    }

    /// Lifts the deadline for authentication if the connection has authenticated since. Returns
    /// whether it did.
    fn takes_proof(&mut self) -> bool {
        if self.prove_until.is_none() || !self.info.is_proven() {
            return false;
        }
        self.prove_until = None;
        self.extend_limit();
        true
    }

    /// Returns an error once the connection must be closed.
    fn poll_limits(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        while let Some(limit) = &mut self.idle_limit
            && limit.as_mut().poll(cx).is_ready()
        {
            if !self.takes_proof() {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
        }
        let closed = self.info.open.poll_closed(cx);
        closed.map(|()| io::ErrorKind::ConnectionAborted.into())
    }

    /// Returns the result of a write. If it has none yet, returns an error once the connection must
    /// be closed.
    fn written<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match result {
            Poll::Pending => self.poll_limits(cx).map(Err),
            ready => ready,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectInfo;

    fn connect_info(&self) -> ConnectInfo {
        self.info.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let filled = buf.filled().len();

        // An unknown client that sends without a pause would keep its turn for megabytes, and
        // escape its deadline. So each of its reads is followed by a pending one.
        if std::mem::take(&mut this.has_just_read) && this.prove_until.is_some() {
            this.takes_proof();
            cx.waker().wake_by_ref();
            return this.poll_limits(cx).map(Err);
        }

        let read = Pin::new(&mut this.socket).poll_read(cx, buf);
        if read.is_ready() {
            this.has_just_read = true;
            this.note_received(buf.filled().len() - filled);
            return read;
        }
        this.poll_limits(cx).map(Err)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.info.budget().check_write_buffer(buf.len());
        let result = Pin::new(&mut self.socket).poll_write(cx, buf);
        self.written(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // The other slices have the data of a response, which is counted already.
        self.info.budget().check_write_buffer(bufs.first().map_or(0, |first| first.len()));
        let result = Pin::new(&mut self.socket).poll_write_vectored(cx, bufs);
        self.written(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.socket).poll_flush(cx);
        self.written(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use portwarden_identity::Scope;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn listener() -> (TcpListener, std::net::SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        (listener, addr)
    }

    #[test]
    fn flood_of_http_connections_evicts_only_its_own() {
        let limits = Limits::new(HTTP_CONNECTIONS_MAX, 1, Kind::Http, None);
        let open = |from: &str| limits.enter(&Caller::Unchecked, from.parse().ok()).unwrap();
        let context = Context::from_waker(std::task::Waker::noop());
        let health_check = open("10.0.0.1:1000");
        let mut flood = Vec::new();
        for _ in 0..2 * HTTP_CONNECTIONS_MAX {
            flood.push(open("10.0.0.2:1000"));
            flood.retain(|connection| connection.poll_closed(&context).is_pending());
        }
        assert_eq!(flood.len(), HTTP_CONNECTIONS_MAX / 8);
        assert!(health_check.poll_closed(&context).is_pending());
    }

    #[tokio::test]
    async fn connection_beyond_the_limit_is_closed() {
        let (listener, addr) = listener().await;
        let mut incoming = Box::pin(limited_incoming(1, listener, Kind::Client, None));
        let _first = TcpStream::connect(addr).await.unwrap();
        let held = incoming.next().await.unwrap().unwrap();
        held.info.set_proven(&Caller::Unchecked);
        let mut more = TcpStream::connect(addr).await.unwrap();
        let mut refusal = String::new();
        tokio::select! {
            _ = incoming.next() => panic!("it was taken"),
            read = more.read_to_string(&mut refusal) => assert!(read.is_ok()),
        }
        assert!(refusal.ends_with("its limit of 1 connections"), "{refusal}");
        drop(held);
        let _next = TcpStream::connect(addr).await.unwrap();
        assert!(incoming.next().await.is_some());
    }

    #[tokio::test]
    async fn new_connection_replaces_an_unproven_one() {
        for (kind, is_proven) in [(Kind::Client, false), (Kind::Http, false), (Kind::Http, true)] {
            let (listener, addr) = listener().await;
            let mut incoming = Box::pin(limited_incoming(1, listener, kind, None));
            let _first = TcpStream::connect(addr).await.unwrap();
            let mut replaced = incoming.next().await.unwrap().unwrap();
            if is_proven {
                replaced.info.set_proven(&Caller::Unchecked);
            }
            let _second = TcpStream::connect(addr).await.unwrap();
            assert!(incoming.next().await.is_some());
            let end = replaced.read(&mut [0]).await.map_err(|error| error.kind());
            assert_eq!(end, Err(io::ErrorKind::ConnectionAborted), "{kind:?}");
        }
    }

    fn caller(name: &str, role: Role) -> Caller {
        Caller::Known(Arc::new(Principal::new(name, role, Scope::default()).unwrap()))
    }

    #[test]
    fn one_node_has_few_connections() {
        let limits = Limits::new(1000, 1, Kind::Peer, None);
        let open = |name| limits.enter(&caller(name, Role::Node), None);
        let held: Vec<_> = (0..CONNECTIONS_PER_NODE_MAX).filter_map(|_| open("a")).collect();
        assert_eq!(held.len(), CONNECTIONS_PER_NODE_MAX);
        let must_close = |at: usize| held[at].poll_closed(&Context::from_waker(Waker::noop()));
        assert!(open("b").is_some());
        assert!(must_close(0).is_pending());
        assert!(open("a").is_some());
        assert!(must_close(0).is_ready() && must_close(1).is_pending());
    }

    #[test]
    fn one_caller_keeps_half_of_the_permits() {
        let limits = Limits::new(4, 1, Kind::Client, None);
        let open = |name| {
            let caller = caller(name, Role::Reader);
            let open = limits.enter(&caller, None)?;
            open.set_proven(&caller, None);
            Some(open)
        };
        let mut held: Vec<_> = (0..4).map(|_| open("a")).collect();
        assert!(held.iter().all(Option::is_some));
        // Two connections of `a` can be evicted.
        for _ in 0..2 {
            held.push(open("b"));
            assert!(held.last().is_some_and(Option::is_some));
            held.remove(2);
        }
        assert!(open("c").is_none());
    }

    #[tokio::test]
    async fn metrics_show_open_and_refused_connections() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        // This test runs on one thread, so the recorder receives all its metrics.
        let _shown = metrics::set_default_local_recorder(&recorder);
        let shows = |line: &str| {
            let shown = recorder.handle().render();
            assert!(shown.lines().any(|shown| shown == line), "{line} is not in {shown}");
        };
        let (listener, addr) = listener().await;
        let mut incoming = Box::pin(limited_incoming(1, listener, Kind::Client, None));
        let _first = TcpStream::connect(addr).await.unwrap();
        let held = incoming.next().await.unwrap().unwrap();
        held.info.set_proven(&Caller::Unchecked);
        shows("portwarden_connections{kind=\"client\"} 1");
        let _more = TcpStream::connect(addr).await.unwrap();
        let taken = tokio::time::timeout(Duration::from_millis(500), incoming.next()).await;
        assert!(taken.is_err());
        shows("portwarden_connections_refused_total{kind=\"client\"} 1");
        drop(held);
        shows("portwarden_connections{kind=\"client\"} 0");
    }

    #[test]
    fn closed_connections_are_logged_once_a_minute() {
        let kind = Kind::Client;
        let mut closed = ClosedLog { kind, max: 1, unreported: 0, reported_at: None };
        let began = Instant::now();
        let mut at = |seconds| closed.count_to_log(began + Duration::from_secs(seconds));
        assert_eq!([at(0), at(1), at(59), at(60), at(61)], [Some(1), None, None, Some(3), None]);
    }

    /// Sends `said` on a new connection and then nothing. Returns how the connection ends.
    async fn silent(kind: Kind, caller: Caller, said: &[u8], is_proven: bool) -> io::Result<usize> {
        let (listener, addr) = listener().await;
        let mut client = TcpStream::connect(addr).await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();
        let limits = Limits::new(1, 1, kind, None);
        let open = limits.enter(&caller, None).unwrap();
        let mut connection = Connection::new(Socket::Left(tcp), caller, open);
        client.write_all(said).await.unwrap();
        connection.read_exact(&mut vec![0; said.len()]).await.unwrap();
        if is_proven {
            connection.info.set_proven(&Caller::Unchecked);
        }
        tokio::time::pause();
        let limit = PREFACE_TIMEOUT + HTTP1_IDLE_TIMEOUT * 2;
        tokio::time::timeout(limit, connection.read(&mut [0])).await.unwrap_or(Ok(usize::MAX))
    }

    #[tokio::test]
    async fn silent_connection_is_closed_unless_http2_has_begun() {
        const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        for (kind, caller, said, is_proven, cut_off) in [
            (Kind::Client, Caller::Unchecked, "", false, true),
            (Kind::Peer, Caller::Unchecked, "", false, true),
            (Kind::Http, Caller::Unchecked, "", false, true),
            (Kind::Http, Caller::Unchecked, "GET", false, true),
            (Kind::Client, Caller::Unchecked, "PRI", false, true),
            (Kind::Client, Caller::Unchecked, PREFACE, false, false),
            (Kind::Peer, Caller::Unchecked, PREFACE, false, false),
            // With TLS, a client without a certificate must also show an access token.
            (Kind::Client, Caller::Anonymous, PREFACE, false, true),
            (Kind::Client, Caller::Anonymous, PREFACE, true, false),
            (Kind::Http, Caller::Anonymous, "GET", true, true),
        ] {
            let end = silent(kind, caller, said.as_bytes(), is_proven).await;
            tokio::time::resume();
            match end {
                Err(error) if cut_off => assert_eq!(error.kind(), io::ErrorKind::TimedOut),
                Ok(usize::MAX) if !cut_off => {}
                end => panic!("{kind:?} after {said:?}: {end:?}"),
            }
        }
    }
}
