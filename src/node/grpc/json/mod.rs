//! JSON over HTTP: the methods of the API for clients without a gRPC library.
//!
//! The client listener serves gRPC and JSON, with HTTP/1.1 and HTTP/2. A request that is not gRPC
//! takes these steps:
//!
//! 1. [`browsers`] refuses requests that come from an unknown web page.
//! 2. The request takes the path of a gRPC request, so it has the same identity, deadline, limits
//!    and metrics.
//! 3. Instead of the gRPC codec, [`unary`] converts the messages. The descriptors of the API define
//!    their JSON ([`messages`]), so a new method needs no code here. [`events`] converts the stream
//!    `Watch`, and [`mod@targets`] serves the service discovery of Prometheus.
//! 4. [`mod@error_response`] converts an error, which is a gRPC status until then.
//!
//! The paths, the errors and the timeout follow <https://connectrpc.com/docs/protocol>. The node
//! does not implement the binary encoding or the streams of that protocol, because its libraries
//! also speak gRPC. `docs/guides/http.md` and `docs/reference/openapi.yaml` describe the interface
//! for its users.

mod browsers;
mod error_response;
mod events;
mod messages;
mod targets;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use http_body::Body as _;
use portwarden_listener::budget::UNCOUNTED_MAX_BYTES;
use portwarden_listener::connections::ConnectInfo;
use portwarden_proto::{methods, v1};
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{ALLOW, CONTENT_ENCODING, CONTENT_TYPE};
use tonic::codegen::http::{self, HeaderMap, HeaderValue, Method, StatusCode, Version};

pub use self::browsers::{WebAccess, check_host};
pub use self::error_response::{error_json, of as error_response};
pub(super) use self::events::watch;
pub use self::messages::{Defaults, decode_response, encode_request};
use self::messages::{JSON, convert};
pub(super) use self::targets::{TARGETS_PATH, targets};
use super::api::Api;
use super::bodies::RequestBody;
use super::call::Call;
use super::deadline::{GRPC_TIMEOUT, LONGEST_TIMEOUT};
use super::{errors, services};

const CONNECT_TIMEOUT: &str = "connect-timeout-ms";
/// Maximum length of a timeout in the Connect protocol.
const TIMEOUT_DIGITS: usize = 10;
/// How long the node waits for the body of a request that it has refused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks a request that is not gRPC, passes it to `serve`, and converts the status of a failed
/// one.
pub(super) async fn respond<F: Future<Output = Result<http::Response<Body>, Status>>>(
    web: &WebAccess,
    connection: Option<&ConnectInfo>,
    mut request: http::Request<Body>,
    serve: impl FnOnce(http::Request<Body>) -> F,
) -> http::Response<Body> {
    let origin = match web.check(&request, connection) {
        Ok(origin) => origin,
        Err(status) => {
            discard(request).await;
            return error_response::of(&status);
        }
    };

    let response = if origin.is_some() && request.method() == Method::OPTIONS {
        browsers::preflight()
    } else if let Some(refusal) = refuse(&request) {
        discard(request).await;
        refusal
    } else if let Err(status) = convert_timeout(request.headers_mut()) {
        discard(request).await;
        error_response::of(&status)
    } else {
        serve(request).await.unwrap_or_else(|status| error_response::of(&status))
    };
    browsers::allow(response, origin)
}

/// Reads the small body of a refused request. HTTP/2 resets a stream whose request is incomplete,
/// and curl then drops the response.
pub(super) async fn discard(request: http::Request<Body>) {
    if request.version() == Version::HTTP_2 && is_small(request.body()) {
        let mut body = pin!(request.into_body());
        let read =
            async { while let Some(Ok(_)) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await {} };
        let _ = timeout(DISCARD_TIMEOUT, read).await; // the response is the same
    }
}

/// Returns true for a gRPC request. gRPC needs HTTP/2, which browsers use only over TLS.
pub(super) fn is_grpc(request: &http::Request<Body>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    request.version() == Version::HTTP_2 && kind.starts_with(b"application/grpc")
}

/// Returns true if the body of a request is JSON.
fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case(JSON))
}

/// Returns true if an encoded request is large, a batch or a gang, so that its response can take
/// long to convert. The response to a single claim is no larger than that of `Get`.
pub(super) fn may_have_large_response(path: &str, request: &[u8]) -> bool {
    // A large request must not be decoded on the async runtime.
    if request.len() > UNCOUNTED_MAX_BYTES {
        return true;
    }

    let is_gang = || v1::AllocateRequest::decode(request).is_ok_and(|gang| gang.claims.len() > 1);
    path == methods::BATCH.info.path || path == methods::ALLOCATE.info.path && is_gang()
}

/// Returns true if a request is quick to read and to convert.
pub(super) fn is_small(body: &Body) -> bool {
    body.size_hint().upper().is_some_and(|max| max <= UNCOUNTED_MAX_BYTES as u64)
}

/// Returns an error if there is no such method, or if the request does not have its form.
fn refuse(request: &http::Request<Body>) -> Option<http::Response<Body>> {
    let path = request.uri().path();
    let is_get = [methods::WATCH.info.path, TARGETS_PATH].contains(&path);
    let is_unary = services::handler(path).is_some();
    let refused = |code, why: String| Some(error_response::with(code, &Status::unimplemented(why)));

    if !is_get && !is_unary {
        let example = methods::GET.info.path;
        let why = format!(
            "there is no method {path} with JSON: send POST /package.Service/Method, such as \
             {example}"
        );
        return refused(StatusCode::NOT_FOUND, why);
    }

    let needed = if is_get { "GET" } else { "POST" };
    if request.method().as_str() != needed {
        let why = format!("{path} needs the HTTP method {needed}");
        let mut response = refused(StatusCode::METHOD_NOT_ALLOWED, why)?;
        response.headers_mut().insert(ALLOW, HeaderValue::from_static(needed));
        return Some(response);
    }

    let headers = request.headers();
    if is_unary && !is_json(headers) {
        let why = format!("send the header Content-Type: {JSON}, or use gRPC over HTTP/2");
        return refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, why);
    }

    if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        let why = "send the body without compression, and without the header Content-Encoding";
        return refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, why.into());
    }
    None
}

/// Replaces the timeout of the Connect protocol with that of gRPC, which the node reads.
fn convert_timeout(headers: &mut HeaderMap) -> Result<(), Status> {
    headers.remove(GRPC_TIMEOUT);
    let Some(timeout) = headers.remove(CONNECT_TIMEOUT) else { return Ok(()) };
    let digits = timeout.to_str().ok().filter(|text| {
        text.len() <= TIMEOUT_DIGITS && text.bytes().all(|digit| digit.is_ascii_digit())
    });
    let Some(ms) = digits.and_then(|digits| digits.parse::<u128>().ok()) else {
        let why = format!("{CONNECT_TIMEOUT}: {timeout:?} must be 1 to {TIMEOUT_DIGITS} digits");
        return Err(Status::invalid_argument(why));
    };
    // gRPC allows fewer digits. The node shortens longer timeouts anyway.
    let ms = ms.min(LONGEST_TIMEOUT.as_millis());
    if let Ok(timeout) = HeaderValue::try_from(format!("{ms}m")) {
        headers.insert(GRPC_TIMEOUT, timeout);
    }
    Ok(())
}

/// Serves a unary method. `serve` runs the request in its encoded form.
pub(super) async fn unary<F: Future<Output = Result<Bytes, Status>>>(
    api: &Api,
    path: &'static str,
    call: &Call,
    body: RequestBody,
    serve: impl FnOnce(Bytes) -> F,
) -> Result<http::Response<Body>, Status> {
    let response = serve(read_request(api, path, call, body).await?).await?;
    // The request is done, so an error must not suggest that it had no effect.
    let failed = || errors::outcome_unknown("the response was not converted to JSON in time");
    let bytes = response.len();
    let deadline = Instant::now() + LONGEST_TIMEOUT;
    let decode = move || decode_response(path, &response, Defaults::Included);
    let json = convert(api, bytes, deadline, decode).await.ok().flatten().ok_or_else(failed)?;
    let mut response = http::Response::new(Body::new(axum::body::Body::from(json)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    Ok(response)
}

/// Reads a request, and encodes its message.
async fn read_request(
    api: &Api,
    path: &'static str,
    call: &Call,
    mut body: RequestBody,
) -> Result<Bytes, Status> {
    // The bytes of the body count until it is dropped, which is after the conversion.
    let json = body.read_all().await?;
    call.wait_for_large_response().await?;
    let bytes = json.len();
    let encode = move || messages::encode_request(path, &json);
    convert(api, bytes, call.deadline, encode).await.map_err(errors::call)?
}
