//! Protects the HTTP interfaces from web pages.
//!
//! A browser on the machine of an operator can reach nodes that others cannot, and any page in it
//! can send requests. Two checks stop unknown pages:
//!
//! - **Origin.** The browser adds this header to the requests of a page, and the node must know its
//!   value.
//! - **Host.** A page can give its own host name the address of a node (DNS rebinding). The browser
//!   then sees no foreign request, but the header still has the name of the page. Over TLS this is
//!   impossible, because the certificate of the node does not have that name. All plaintext
//!   listeners share [`check_host`].
//!
//! A client behind a load balancer also uses a name that is unknown to the node. It skips the
//! second check with the header `Sec-Portwarden-Client`.

use std::net::IpAddr;

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_MAX_AGE, HOST, ORIGIN, VARY,
};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Request, Response, StatusCode};
use axum::response::IntoResponse as _;
use portwarden_listener::connections::ConnectInfo;
use tonic::Status;
use tonic::body::Body;

/// The headers that a page may send.
const ALLOWED_HEADERS: &str = "authorization, content-type, connect-protocol-version, \
                               connect-timeout-ms, last-event-id, x-request-id";

/// No page can send this header, because the Fetch standard forbids names that begin with `Sec-`.
const NOT_A_BROWSER: &str = "sec-portwarden-client";

/// The web pages that may use a node, and the names of the node.
#[derive(Debug, Clone, Default)]
pub struct WebAccess {
    /// The origins of the pages, such as `https://console.example.com`.
    pub origins: Vec<String>,
    /// The host names and addresses of the node. `localhost` and loopback addresses are always
    /// accepted.
    pub hosts: Vec<String>,
}

impl WebAccess {
    /// Checks the headers of a request, and returns its origin if a web page has sent it.
    pub(super) fn check(
        &self,
        request: &Request<Body>,
        connection: Option<&ConnectInfo>,
    ) -> Result<Option<HeaderValue>, Status> {
        let has_tls = connection.is_some_and(|connection| connection.has_tls);
        if !has_tls && !request.headers().contains_key(NOT_A_BROWSER) {
            check_host(request, connection, &self.hosts).map_err(|refusal| {
                Status::permission_denied(format!(
                    "{}. Behind a load balancer, send the header `{NOT_A_BROWSER}: 1`",
                    refusal.message()
                ))
            })?;
        }

        let Some(origin) = request.headers().get(ORIGIN) else { return Ok(None) };
        if !self.origins.iter().any(|allowed| origin == allowed.as_str()) {
            return Err(Status::permission_denied(format!(
                "web pages of {origin:?} cannot use this node; `serve --allow-origin` allows them"
            )));
        }
        Ok(Some(origin.clone()))
    }
}

/// Checks that the client has used `localhost`, an address of this listener, or one of its `names`.
/// The port is not checked, because `ssh -L` can change it.
pub fn check_host<B>(
    request: &Request<B>,
    connection: Option<&ConnectInfo>,
    names: &[String],
) -> Result<(), Status> {
    let named = match request.uri().authority() {
        Some(authority) => Some(authority.clone()),
        None if request.headers().contains_key(HOST) => {
            request.headers()[HOST].as_bytes().try_into().ok()
        }
        None => return Ok(()), // a browser always sends it, unlike a health check with HTTP/1.0
    };
    let host = named.as_ref().map_or("", Authority::host);
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();

    // A node that listens on all addresses of its machine accepts each of them.
    let own = connection.and_then(|connection| connection.tcp.local_addr());
    let own = own.map(|own| own.ip().to_canonical());
    let is_own = host.eq_ignore_ascii_case("localhost")
        || address.is_some_and(|ip| ip.is_loopback() || Some(ip.to_canonical()) == own)
        || names.iter().any(|own| own.eq_ignore_ascii_case(host));

    if !is_own {
        return Err(Status::permission_denied(format!(
            "the host {host:?} is not a name of this listener: use localhost or its address. A \
             node also accepts the name in --advertise, and with TLS every name in its certificate"
        )));
    }
    Ok(())
}

/// Answers the request with which a browser asks what a page may send.
pub(super) fn preflight() -> Response<Body> {
    let allowed = [
        (ACCESS_CONTROL_ALLOW_METHODS, "GET, POST"),
        (ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS),
        (ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    (StatusCode::NO_CONTENT, allowed).into_response().map(Body::new)
}

/// Lets the page with this origin read the response.
pub(super) fn allow(mut response: Response<Body>, origin: Option<HeaderValue>) -> Response<Body> {
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(VARY, HeaderValue::from_static("origin"));
    }
    response
}
