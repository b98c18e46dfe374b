//! Connections that a machine of `portwarden up` relays for its Unix users to a node on another
//! machine (decision 23).
//!
//! The machine keeps one HTTP/2 connection open, with its own certificate and [`TUNNEL_PROTOCOL`].
//! Each connection of a user is a `CONNECT` tunnel in it (RFC 9113, section 8.5), and so needs no
//! handshake. A header names the user:
//!
//! ```text
//! portwarden-user: scheduler unix:alice
//! ```
//!
//! The role is `admin` or `scheduler`. The node limits it by the certificate ([`Principal::user`]).

use std::future::ready;
use std::io;
use std::time::Duration;

use hyper::service::service_fn;
use hyper::{Request, Response, client, server, upgrade};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use portwarden_dialer::hosts::resolve;
use portwarden_dialer::tcp::or_from_privileged_port;
use portwarden_dialer::tls::{ClientTls, TUNNEL_PROTOCOL};
use portwarden_identity::{Principal, Role};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::host_of;

const USER_HEADER: &str = "portwarden-user";
/// The flow-control windows. That of the connection exceeds those of all tunnels together, so a
/// user who does not read cannot block the others.
const TUNNEL_WINDOW_BYTES: u32 = 32 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The connection is replaced if a ping has no response within this time. TCP's exponential backoff
/// would delay it for too long after an outage: a waiting request keeps its place for only 10 s
/// after the agent has reconnected.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection of any kind: TCP, TLS, a tunnel, or a pipe within this process.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// The connection of a machine to a node. Clones share it.
#[derive(Clone)]
pub struct Tunnels(client::conn::http2::SendRequest<String>);

impl Tunnels {
    /// Connects to the node at `endpoint`. The caller must set a timeout.
    pub async fn connect(tls: &ClientTls, endpoint: &str) -> io::Result<Tunnels> {
        let attempt = TcpStream::connect(&*resolve(endpoint.into()).await?).await;
        let tcp = or_from_privileged_port(attempt, endpoint).await?;
        tcp.set_nodelay(true)?;
        let stream = tls.connect_for(TUNNEL_PROTOCOL, host_of(endpoint), tcp).await?;
        let (sender, connection) = client::conn::http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(TUNNEL_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Tunnels(sender))
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Opens a tunnel for the user with this name.
    pub async fn open(mut self, user: &str, administers: bool) -> io::Result<impl ByteStream> {
        let role = if administers { Role::Admin } else { Role::Scheduler };
        let request =
            Request::connect("node").header(USER_HEADER, format!("{} {user}", role.name()));
        let request = request.body(String::new()).map_err(io::Error::other)?;
        let response = self.0.send_request(request).await.map_err(io::Error::other)?;
        upgrade::on(response).await.map(TokioIo::new).map_err(io::Error::other)
    }
}

/// Serves the connection of a machine until it ends, and passes each tunnel with its user to
/// `admit`.
pub(super) async fn serve_tunnels(
    connection: impl ByteStream,
    machine: Principal,
    admit: impl FnOnce(Box<dyn ByteStream>, Principal) + Clone + Send + 'static,
) -> hyper::Result<()> {
    let service = service_fn(move |request: Request<_>| {
        let named = request.headers().get(USER_HEADER).and_then(|value| value.to_str().ok());
        let admit = admit.clone();
        ready(parse_user(named, &machine).map(|user| {
            tokio::spawn(async move {
                upgrade::on(request).await.map(|tunnel| admit(Box::new(TokioIo::new(tunnel)), user))
            });
            Response::new(String::new())
        }))
    });

    server::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(TUNNEL_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(CONNECTION_WINDOW_BYTES / TUNNEL_WINDOW_BYTES)
        // Above the default limit, h2 would close the tunnels of all users.
        .max_local_error_reset_streams(None)
        .serve_connection(TokioIo::new(connection), service)
        .await
}

/// Parses the role and the name of a user. `machine` is the identity in the certificate of the
/// client.
fn parse_user(text: Option<&str>, machine: &Principal) -> io::Result<Principal> {
    let user = text.and_then(|text| text.split_once(' '));
    let user = user.and_then(|(role, name)| machine.user(name, role == Role::Admin.name()));
    user.ok_or_else(|| io::Error::other(format!("the caller cannot relay for the user {text:?}")))
}
