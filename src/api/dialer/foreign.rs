//! Keeps the responses of other HTTP servers apart from the errors of a node.
//!
//! A gRPC server always responds with the HTTP status 200. tonic derives a gRPC code from any other
//! status, such as `PERMISSION_DENIED` from 403. That would pass for a refusal, although a gateway
//! can send it after it has forwarded the request.

use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};
use tonic::transport::{self, Channel};
use tower::ServiceExt as _;
use tower::util::MapResult;

/// A channel that reports a foreign response like a broken connection.
pub type GrpcOnly = MapResult<Channel, Check>;

type Check = fn(Result<Response<Body>, transport::Error>) -> Result<Response<Body>, RequestError>;

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("{0}")]
    Transport(#[from] transport::Error),
    #[error(
        "HTTP status 404 without a response of a node; check that the endpoint is the \
         `serve --listen` address of a node"
    )]
    NoRoute,
    #[error("HTTP status {} without a response of a node", .0.as_u16())]
    Foreign(StatusCode),
}

pub fn grpc_only(channel: Channel) -> GrpcOnly {
    channel.map_result(|response| {
        let response = response?;
        match response.status() {
            StatusCode::OK => Ok(response),
            StatusCode::NOT_FOUND => Err(RequestError::NoRoute),
            status => Err(RequestError::Foreign(status)),
        }
    })
}
