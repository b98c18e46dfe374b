//! The metrics, tracing spans and log messages of calls.

use std::net::SocketAddr;

use metrics::counter;
use portwarden_listener::connections::Caller;
use portwarden_proto::methods;
use portwarden_server::request_trace;
use tokio::time::Instant;
use tonic::{Code, Status};
use tracing::{Span, warn};

use super::errors;

const RPC_SECONDS: &str = "portwarden_rpc_seconds";
const DENIED_TOTAL: &str = "portwarden_calls_denied_total";

/// Describes the metrics of this layer. Call it after the recorder is installed.
pub fn describe_metrics() {
    metrics::describe_histogram!(
        RPC_SECONDS,
        metrics::Unit::Seconds,
        "Time from a call's arrival to its answer, by method and gRPC code"
    );

    metrics::describe_counter!(
        errors::OVERLOADED_TOTAL,
        "Calls that were refused because of overload"
    );
    metrics::counter!(errors::OVERLOADED_TOTAL).absolute(0);

    metrics::describe_counter!(
        DENIED_TOTAL,
        "Calls that were refused because of the caller: without a valid credential, or without the \
         permission"
    );
    for reason in ["credential", "permission"] {
        counter!(DENIED_TOTAL, "reason" => reason).absolute(0);
    }

    let _registered = metrics::histogram!(
        RPC_SECONDS, "method" => methods::ALLOCATE.info.path, "code" => code_name(Code::Ok)
    );
}

/// Counts and logs a call that failed because of its caller. Ignores other errors.
pub(super) fn record_denial(
    method: &str,
    caller: &Caller,
    address: Option<SocketAddr>,
    status: &Status,
) {
    let reason = match status.code() {
        Code::PermissionDenied => "permission",
        Code::Unauthenticated => "credential",
        _ => return,
    };
    counter!(DENIED_TOTAL, "reason" => reason).increment(1);
    warn!(caller = caller.name(), ?address, method, why = status.message(), "denied a call");
}

/// The tracing span of a call.
///
/// Calls of the `Cluster` service have spans at all log levels. Other calls have them only at debug
/// level, because spans would cost the leader 5 % of its time.
pub(super) fn span(method: &str, caller: &Caller, forwarded: bool) -> Span {
    let forwarded = forwarded.then_some(true);
    let caller = caller.principal().map(|caller| &*caller.name);
    if method.starts_with("/portwarden.v1.Cluster/") {
        tracing::info_span!("rpc", method, request_id = request_trace::id(), caller, forwarded)
    } else {
        tracing::debug_span!("rpc", method, request_id = request_trace::id(), caller, forwarded)
    }
}

/// Records the duration of a call when it is dropped, which also happens when the client
/// disconnects.
pub(super) struct Timer {
    pub method: &'static str,
    pub code: Code,
    pub started: Instant,
}

impl Drop for Timer {
    fn drop(&mut self) {
        let seconds = self.started.elapsed().as_secs_f64();
        metrics::histogram!(RPC_SECONDS, "method" => self.method, "code" => code_name(self.code))
            .record(seconds);
    }
}

/// The name of a code as in the gRPC specification.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
