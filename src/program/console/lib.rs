//! The server of the web console. It listens on loopback, and calls the cluster as the user who
//! started it (decision 28).
//!
//! The server has two parts. `files` are the pages, which contain no data and are public. `gateway`
//! passes the requests of the pages on to the cluster, if they have the secret of this process.

mod files;
mod gateway;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;

use anyhow::Context as _;
use axum::Router;
use axum::extract::Request;
use axum::http::header::{self, HeaderName};
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use portwarden_client::Client;
use portwarden_grpc::{check_host, error_response};
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tonic::Status;

use self::gateway::Gateway;

/// Without `--port`, the console takes the first free one of these. Each user of a machine has a
/// console of its own.
const PORTS: RangeInclusive<u16> = 7900..=7999;

/// The headers of every response. The policy allows only our own files, and makes `innerHTML` throw
/// an error.
const HEADERS: [(HeaderName, &str); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
         'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (header::CACHE_CONTROL, "no-store"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// A console that listens, and does not serve requests yet.
pub struct Console {
    /// The URL with the secret. The secret is in the fragment, which a browser sends to no server.
    pub link: String,
    pub port: u16,
    listener: TcpListener,
    gateway: Gateway,
}

impl Console {
    /// `secret` is a random text that can stand in a URL. A browser that has it can act with the
    /// identity of `client`.
    pub async fn bind(client: Client, port: Option<u16>, secret: &str) -> anyhow::Result<Console> {
        let ports = port.map_or(PORTS, |port| port..=port);
        let on_loopback = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let addresses: Vec<_> = ports.clone().map(on_loopback).collect();
        // tokio takes the first free address, or returns the error of the last one.
        let listener = TcpListener::bind(addresses.as_slice()).await.with_context(|| {
            let last = ports.end();
            format!("cannot listen on 127.0.0.1:{last}; choose another one with `ui --port`")
        })?;
        let port = listener.local_addr()?.port();
        // The link does not use `localhost`, because another user can listen on the same port of
        // ::1.
        let link = format!("http://127.0.0.1:{port}/#secret={secret}");
        let gateway = Gateway { client, secret_hash: Sha256::digest(secret).into() };
        Ok(Console { link, port, listener, gateway })
    }

    pub async fn serve(self) -> std::io::Result<()> {
        let Console { listener, gateway, .. } = self;
        let app = Router::new().fallback(move |request: Request| respond(gateway.clone(), request));
        // Without TCP_NODELAY, the kernel would delay the small updates of a watch.
        axum::serve(listener.tap_io(|tcp| drop(tcp.set_nodelay(true))), app).await
    }
}

async fn respond(gateway: Gateway, request: Request) -> Response {
    let response = match check_site(&request) {
        Err(status) => Err(status),
        Ok(()) if request.method() == Method::POST => gateway.call(request).await,
        Ok(()) => files::get(request.uri().path()),
    };
    let mut response = response.unwrap_or_else(|status| error_response(&status).into_response());
    let headers = HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

/// Refuses requests of other web pages, even if they have the secret.
///
/// A page that gives its own name a loopback address (DNS rebinding) has that name in `Host`. Any
/// other page has its own origin in `Origin`.
fn check_site(request: &Request) -> Result<(), Status> {
    check_host(request, None, &[])?;
    let text = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text(header::HOST).unwrap_or_default();
    match text(header::ORIGIN) {
        Some(origin) if origin.strip_prefix("http://") != Some(host) => {
            Err(Status::permission_denied(format!("pages of {origin:?} cannot use the console")))
        }
        _ => Ok(()),
    }
}
