//! The list of all methods, and the HTTP service that calls them.
//!
//! Adding a unary method takes three steps: a row in [`methods`], a [`Method`](super::dispatch::Method) in
//! the file of its service, and a line in [`HANDLERS`]. The two streams `Watch` and `Snapshot` have no
//! handler, because peers do not forward them.
//!
//! Each request counts against the budget of its caller, see [`super::bodies`]. The messages of a request are protobuf
//! or JSON ([`super::json`]).

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::routing::any;
use http_body::Body as _;
use portwarden_net::budget::UNCOUNTED_MAX_BYTES;
use portwarden_proto::{BytesCodec, methods, v1};
use prost::bytes::Bytes;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::bodies::{CallBudget, RequestBody};
use super::dispatch::{Api, Handler, ReadMethod, WriteMethod};
use super::large_responses::LargeRead;
use super::server::{ANSWER_MAX_BYTES, BATCH_ANSWER_MAX_BYTES, REQUEST_MAX_BYTES};
use super::{allocator, batch, cluster, json, leases, tokens, watch, workers};

/// The services for clients. The peer protocol has its own listener.
pub(super) const SERVICES: [&str; 5] = [
    "portwarden.v1.Allocator",
    "portwarden.v1.Workers",
    "portwarden.v1.Leases",
    "portwarden.v1.Cluster",
    "portwarden.v1.Tokens",
];

/// The handlers of all unary methods.
const HANDLERS: &[Handler] = &[
    Handler::of::<allocator::Allocate>(),
    Handler::of::<batch::Batch>(),
    Handler::of::<WriteMethod<allocator::Confirm>>(),
    Handler::of::<WriteMethod<allocator::Attach>>(),
    Handler::of::<WriteMethod<allocator::Release>>(),
    Handler::of::<WriteMethod<allocator::ReportConflict>>(),
    Handler::of::<ReadMethod<allocator::Get>>(),
    Handler::of::<LargeRead<allocator::List>>(),
    Handler::of::<allocator::Explain>(),
    Handler::of::<WriteMethod<leases::Grant>>(),
    Handler::of::<WriteMethod<leases::Revoke>>(),
    Handler::of::<leases::KeepAlive>(),
    Handler::of::<ReadMethod<leases::Get>>(),
    Handler::of::<LargeRead<leases::List>>(),
    Handler::of::<WriteMethod<workers::Register>>(),
    Handler::of::<WriteMethod<workers::Update>>(),
    Handler::of::<WriteMethod<workers::SetPhase>>(),
    Handler::of::<WriteMethod<workers::Verify>>(),
    Handler::of::<WriteMethod<workers::Remove>>(),
    Handler::of::<WriteMethod<workers::Quarantine>>(),
    Handler::of::<WriteMethod<workers::LiftQuarantine>>(),
    Handler::of::<workers::Report>(),
    Handler::of::<ReadMethod<workers::Get>>(),
    Handler::of::<LargeRead<workers::List>>(),
    watch::NEWEST_REVISION,
    Handler::of::<cluster::Status>(),
    Handler::of::<cluster::ListMembers>(),
    Handler::of::<cluster::AddMember>(),
    Handler::of::<cluster::PromoteMember>(),
    Handler::of::<cluster::RemoveMember>(),
    Handler::of::<cluster::TransferLeader>(),
    Handler::of::<cluster::SetFeatureLevel>(),
    Handler::of::<cluster::SetSizing>(),
    Handler::of::<cluster::IssueCertificates>(),
    Handler::of::<WriteMethod<tokens::Create>>(),
    Handler::of::<WriteMethod<tokens::Bootstrap>>(),
    Handler::of::<WriteMethod<tokens::Revoke>>(),
    Handler::of::<ReadMethod<tokens::List>>(),
];

/// Returns the handler of the unary method with this path.
pub(super) fn handler(path: &str) -> Option<&'static Handler> {
    HANDLERS.iter().find(|handler| handler.method.path == path)
}

/// Routes the requests for [`SERVICES`] to their methods.
pub(super) fn router(api: &Api) -> Router {
    SERVICES.iter().fold(Router::new(), |router, service| {
        let api = api.clone();
        let route = format!("/{service}/{{method}}");
        router.route(&route, any(move |request| respond(api.clone(), request)))
    })
}

/// Serves one HTTP request within the budget of its caller.
async fn respond(api: Api, request: http::Request<axum::body::Body>) -> http::Response<Body> {
    let budget = CallBudget::of(request.extensions());
    let path = request.uri().path();
    if [methods::WATCH.info.path, methods::SNAPSHOT.info.path].contains(&path) {
        return match budget.start_stream() {
            Ok(permits) => {
                let response = stream(api, request.map(|body| budget.limit(body))).await;
                response.map(|body| Body::new(budget.count_response(body, permits)))
            }
            Err(status) => status.into_http(),
        };
    }
    let Some(handler) = handler(path) else {
        return Status::unimplemented(format!("there is no method {path}")).into_http();
    };
    // The node finds out later whether a batch is urgent, and has its own limit for calls that are not.
    let is_urgent = handler.method.is_urgent() || path == methods::BATCH.info.path;
    match budget.start_call(is_urgent) {
        Ok(_call) => unary(&api, &budget, handler, request).await,
        Err(status) => status.into_http(),
    }
}

/// Serves the streams `Watch` and `Snapshot`.
async fn stream(api: Api, request: http::Request<RequestBody>) -> http::Response<Body> {
    if request.uri().path() == methods::WATCH.info.path {
        if request.method() == http::Method::GET {
            return json::watch(&api, request).await;
        }
        let serve = service_fn(async |request| api.serve_watch(request).await);
        return grpc(BytesCodec, ANSWER_MAX_BYTES).server_streaming(serve, request).await;
    }
    let codec = ProstCodec::<v1::SnapshotChunk, _>::default();
    let serve = service_fn(async |request| api.serve_backup(request).await);
    grpc(codec, ANSWER_MAX_BYTES).server_streaming(serve, request).await
}

async fn unary(
    api: &Api,
    budget: &CallBudget,
    handler: &Handler,
    mut request: http::Request<axum::body::Body>,
) -> http::Response<Body> {
    let answer_max_bytes = match handler.method.path == methods::BATCH.info.path {
        true => BATCH_ANSWER_MAX_BYTES,
        false => ANSWER_MAX_BYTES,
    };
    let is_json = json::is_json(request.headers());
    let is_large =
        handler.is_large || is_json && json::is_large(handler.method.path, request.body());
    let permits = is_large.then(|| budget.expect_large_response(request.extensions_mut()));
    let response_bytes = AtomicUsize::new(0);
    let serve = service_fn(async |request: Request<Bytes>| {
        let _counted = budget.count_request(request.get_ref())?;
        let response = api.serve_unary(handler, request).await?;
        response_bytes.store(response.get_ref().len(), Ordering::Relaxed);
        Ok::<_, Status>(response)
    });
    let request = request.map(|body| budget.limit(body));
    let response = match is_json {
        true => json::unary(api, handler.method.path, serve, request).await,
        false => grpc(BytesCodec, answer_max_bytes).unary(serve, request).await,
    };
    // JSON is larger than the encoded message, and its body has a known size.
    let json_bytes = response.body().size_hint().exact().unwrap_or(0);
    if json_bytes.max(response_bytes.into_inner() as u64) <= UNCOUNTED_MAX_BYTES as u64 {
        return response;
    }
    if let Some(permits) = &permits {
        budget.limit_reading(permits);
    }
    let permits = permits.unwrap_or_default();
    response.map(|body| Body::new(budget.count_response(body, permits)))
}

fn grpc<C: Codec>(codec: C, answer_max_bytes: usize) -> Grpc<C> {
    Grpc::new(codec)
        .max_decoding_message_size(REQUEST_MAX_BYTES)
        .max_encoding_message_size(answer_max_bytes)
}
