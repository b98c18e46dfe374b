//! Errors as JSON: `{"code", "message", "details"}`, as the Connect protocol defines them.
//!
//! Each detail of a gRPC status has the name of its type, its encoded message in `value`, and the
//! same message as JSON in `debug`. So clients without protobuf can read everything.

use axum::http::header::CONTENT_TYPE;
use axum::http::{Response, StatusCode};
use axum::response::IntoResponse as _;
use prost::Message as _;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Status};

use super::messages::{self, Defaults, JSON};
use crate::telemetry::code_name;

/// Converts a status into a response.
pub fn of(status: &Status) -> Response<Body> {
    with(http_status(status.code()), status)
}

/// Like [`of`], with another HTTP status than that of the gRPC code.
pub(super) fn with(http_status: StatusCode, status: &Status) -> Response<Body> {
    (http_status, [(CONTENT_TYPE, JSON)], error_json(status).to_string())
        .into_response()
        .map(Body::new)
}

/// The HTTP status for a gRPC code, see <https://connectrpc.com/docs/protocol#error-codes>.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        // The protocol has 499 for cancelled calls, whose client has gone.
        Code::Ok | Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

/// Converts a status into JSON.
pub fn error_json(status: &Status) -> Value {
    // The Connect protocol spells this code differently.
    let code = match status.code() {
        Code::Cancelled => "canceled".into(),
        code => code_name(code).to_lowercase(),
    };

    // A status without details, or with those of a proxy, has none here.
    let decoded = tonic_types::Status::decode(status.details()).unwrap_or_default();
    let details = decoded.details.iter().map(|detail| {
        let kind = detail.type_url.rsplit('/').next().unwrap_or_default();
        // The protocol needs base64 without padding, as in the metadata of gRPC.
        let value = BinaryMetadataValue::from_bytes(&detail.value);
        json!({
            "type": kind,
            "value": String::from_utf8_lossy(value.as_encoded_bytes()),
            // These standard types have many fields that the node never sets.
            "debug": messages::decode(kind, &detail.value, Defaults::Omitted),
        })
    });

    json!({ "code": code, "message": status.message(), "details": details.collect::<Vec<_>>() })
}
