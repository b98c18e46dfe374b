//! Passes the requests of the pages on to the cluster.
//!
//! Requests, responses and errors have the JSON of `docs/guides/http.md`. The gateway sends each
//! request with the client library. So it has the identity of the command line, moves to another
//! node after a failure, and retries safely.
//!
//! There are two differences:
//!
//! - Responses omit the fields with default values, which keeps the listings of a large cluster
//!   small.
//! - `Watch` is a POST too, and its response has one `WatchResponse` on each line. The last line is
//!   an error.

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use futures::stream;
use portwarden_client::{Client, ClientError, Watch, WatchUpdate};
use portwarden_grpc::{Defaults, REQUEST_MAX_BYTES, decode_response, encode_request, error_json};
use portwarden_proto::methods::{self, MethodInfo};
use portwarden_proto::v1;
use portwarden_util::spawn_blocking;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

/// The methods that the pages need. The secret is good for no others, so it cannot create an access
/// token, for example.
const METHODS: &[MethodInfo] = &[
    methods::STATUS.info,
    methods::LIST.info,
    methods::LIST_SERVICES.info,
    methods::WATCH.info,
    methods::WORKER_GET.info,
    methods::WORKER_LIST.info,
    methods::WORKER_LIST_USAGE.info,
    methods::QUEUE_LIST.info,
    methods::QUOTA_LIST.info,
    methods::HISTORY_LIST.info,
    methods::HISTORY_SUM.info,
    methods::STOP.info,
    methods::WORKER_SET_PHASE.info,
    methods::WORKER_LIFT_QUARANTINE.info,
];

#[derive(Clone)]
pub struct Gateway {
    pub client: Client,
    /// The SHA-256 of the secret. The duration of a comparison of hashes reveals nothing about the
    /// secret.
    pub secret_hash: [u8; 32],
}

impl Gateway {
    pub async fn call(&self, request: Request) -> Result<Response, Status> {
        self.check_secret(request.headers())?;
        let path = request.uri().path();
        let method = *METHODS.iter().find(|method| method.path == path).ok_or_else(|| {
            Status::permission_denied(format!("the console does not pass on {path}"))
        })?;
        let json = to_bytes(request.into_body(), REQUEST_MAX_BYTES).await.map_err(|error| {
            Status::out_of_range(format!(
                "cannot read a request of up to {REQUEST_MAX_BYTES} bytes: {error}"
            ))
        })?;
        let message = encode_request(method.path, &json)?;
        if method == methods::WATCH.info {
            let request = v1::WatchRequest::decode(message);
            let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
            return Ok(lines(self.client.watch(request)));
        }
        let response = self.client.relay(method, message).await.map_err(status_of)?;
        Ok(([(CONTENT_TYPE, "application/json")], to_json(method, response).await?).into_response())
    }

    /// The secret is in a header, which only our own page adds. A browser would send a cookie to
    /// all ports of the host.
    fn check_secret(&self, headers: &HeaderMap) -> Result<(), Status> {
        let given =
            headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        if given.is_none_or(|given| self.secret_hash != *Sha256::digest(given)) {
            return Err(Status::unauthenticated(
                "the secret is missing or wrong: open the link that `portwarden ui` has printed at \
                 its last start",
            ));
        }
        Ok(())
    }
}

fn status_of(error: ClientError) -> Status {
    error.to_status(error.to_string(), None)
}

/// Converts a response on another thread, because a page of a listing can have 2 MiB.
async fn to_json(method: MethodInfo, response: Bytes) -> Result<Vec<u8>, Status> {
    let json = spawn_blocking(move || decode_response(method.path, &response, Defaults::Omitted));
    json.await.ok().flatten().ok_or_else(|| Status::internal("cannot convert the response to JSON"))
}

/// Streams the updates of a watch, until it fails or the browser closes the connection.
fn lines(watch: Watch) -> Response {
    let lines = stream::unfold(Some(watch), |watch| async move {
        let mut watch = watch?;
        let (mut line, watch) = match next_update(&mut watch).await {
            Ok(update) => (update, Some(watch)),
            Err(status) => (error_json(&status).to_string().into_bytes(), None),
        };
        line.push(b'\n');
        Some((Ok::<_, !>(line), watch))
    });

    // Without the second header, a default nginx holds the lines back until its buffer is full.
    let headers = [("content-type", "application/x-ndjson"), ("x-accel-buffering", "no")];
    (headers, Body::from_stream(lines)).into_response()
}

async fn next_update(watch: &mut Watch) -> Result<Vec<u8>, Status> {
    let WatchUpdate { revision, events } = watch.next().await.map_err(status_of)?;
    let response = v1::WatchResponse { revision, events, partial: false };
    to_json(methods::WATCH.info, response.encode_to_vec().into()).await
}
