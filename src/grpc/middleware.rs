//! Wraps every call with a deadline, a request id, a tracing span, metrics, and the limit on
//! concurrent calls.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::HeaderMap;
use metrics::counter;
use portwarden_net::connections::{Caller, ConnectInfo};
use portwarden_net::request_id;
use portwarden_proto::methods::{self, MethodInfo};
use portwarden_runtime::guard;
use portwarden_server::Deadline;
use prost::bytes::Bytes;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use tracing::{Instrument as _, Span, info};

use super::authentication::Identity;
use super::bodies::wait_for_large_response;
use super::dispatch::{Api, Context, Handler, Inner};
use super::errors;

/// The timeout of calls without a `grpc-timeout` header.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The longest timeout that a caller can get.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The node stops a tenth of the timeout before the caller does, at most this long, so that the
/// response arrives in time.
const MARGIN_MAX: Duration = Duration::from_millis(100);
/// Longest `x-request-id` that a caller may choose.
const REQUEST_ID_MAX_BYTES: usize = 128;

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

impl Api {
    /// Serves a unary request of a client. Both messages are encoded.
    pub(super) async fn serve_unary(
        &self,
        handler: &Handler,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let identity = Identity::of(&extensions);
        let deadline = identity.arrived + timeout_of(metadata.as_ref());
        let parsed = match authorize(&identity.caller, handler.method) {
            Ok(()) => self.parse(handler, message.clone(), deadline).await,
            Err(denied) => Err(denied),
        };
        let urgent = parsed.as_ref().is_ok_and(|call| call.is_urgent());
        let shown = identity.clone();
        let address = extensions.get::<ConnectInfo>().and_then(|info| info.tcp.remote_addr());
        let run = |deadline| async move {
            check_tokens_allowed(&identity.caller, handler.method)?;
            let call = parsed?;
            if let Some(caller) = identity.caller.principal()
                && let Some(why) = call.denial(caller)
            {
                return Err(Status::permission_denied(format!("{}: {why}", caller.name)));
            }
            if !call.runs_anywhere() {
                self.check_token(&identity, deadline).await?;
            }
            let context = Context { caller: identity.caller, deadline };
            wait_for_large_response(&extensions, deadline).await?;
            self.dispatch(handler.method, message, &*call, &context).await
        };
        let result = self.instrumented(handler.method, urgent, &metadata, &shown, run).await;
        if let Err(status) = &result {
            self.log_denied(handler.method.path, &shown.caller, address, status);
        }
        result
    }

    /// Runs a unary call, or the start of a stream, with the deadline from its metadata.
    ///
    /// Returns `OVERLOADED` without running it if too many calls are in flight. An `urgent` call may
    /// use the additional capacity.
    pub(super) async fn instrumented<T, F>(
        &self,
        method: MethodInfo,
        urgent: bool,
        metadata: &MetadataMap,
        Identity { caller, arrived, .. }: &Identity,
        call: impl FnOnce(Deadline) -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut timer = Timer { method: method.path, code: "CANCELLED", started: *arrived };
        self.inner.node.check_member().map_err(errors::call)?;
        let Some(_permit) = self.acquire_permit(urgent) else {
            timer.code = code_name(Code::ResourceExhausted);
            return Err(Api::overloaded());
        };
        let request_id = self.request_id(metadata);
        let span = span(method.path, &request_id, caller, false);
        let deadline = timer.started + timeout_of(metadata.as_ref());
        let call = request_id::under(request_id, call(deadline));
        let result = call.instrument(span.clone()).await;
        let code = result.as_ref().err().map_or(Code::Ok, Status::code);
        timer.code = code_name(code);
        if let Err(status) = &result {
            let why = status.message();
            span.in_scope(|| tracing::debug!(code = timer.code, why, "refused"));
        }
        result.map(Response::new)
    }

    /// Acquires a permit for one more call. Urgent calls have separate permits for when the others
    /// are used up.
    fn acquire_permit(&self, urgent: bool) -> Option<SemaphorePermit<'_>> {
        let Inner { in_flight, urgent_in_flight, node, .. } = &*self.inner;
        let permit = in_flight.try_acquire().ok();
        if permit.is_some() || !urgent {
            return permit;
        }
        let permit = urgent_in_flight.try_acquire().ok();
        if permit.is_none() {
            node.mark_urgent_refused();
        }
        permit
    }

    /// Returns the caller's `x-request-id`, or a new id that is unique in this process.
    fn request_id(&self, metadata: &MetadataMap) -> String {
        let given = metadata.get("x-request-id").and_then(|value| value.to_str().ok());
        match given.filter(|id| !id.is_empty() && id.len() <= REQUEST_ID_MAX_BYTES) {
            Some(id) => id.to_string(),
            None => {
                let number = self.inner.next_request.fetch_add(1, Ordering::Relaxed);
                format!("{}-{number}", self.inner.node.id())
            }
        }
    }
}

/// Checks that the role of a caller allows a method.
pub(super) fn authorize(caller: &Caller, method: MethodInfo) -> Result<(), Status> {
    match caller.principal() {
        Some(caller) if !caller.role.allows(method.role) => {
            let (name, role, needed) = (&caller.name, caller.role.name(), method.role.name());
            let path = method.path;
            let why = format!(
                "{name} has the role {role}, which does not allow this call: {path} needs {needed}"
            );
            Err(Status::permission_denied(why))
        }
        _ => Ok(()),
    }
}

/// Refuses changes of access tokens on a node without TLS. Anybody could create a token there, and it would be valid once
/// the cluster uses TLS.
fn check_tokens_allowed(caller: &Caller, method: MethodInfo) -> Result<(), Status> {
    let changes_tokens = method.path.starts_with("/portwarden.v1.Tokens/") && method.writes();
    match changes_tokens && *caller == Caller::Unchecked {
        true => Err(Status::failed_precondition(
            "access tokens need TLS: start the nodes with --ca, --cert and --key",
        )),
        false => Ok(()),
    }
}

/// Limits the log messages about denied calls, because a caller can repeat them without end.
#[derive(Default)]
pub(super) struct DenialLog(Mutex<Denials>);

#[derive(Default)]
struct Denials {
    period_began: Option<Instant>,
    logged: u32,
    /// The number of denied calls since the last message that were not logged.
    omitted: u64,
}

/// Maximum number of messages about denied calls in one period.
const DENIALS_LOGGED_MAX: u32 = 20;
const DENIALS_PERIOD: Duration = Duration::from_secs(10);

impl DenialLog {
    /// Counts a denied call. If it may be logged, returns the number of calls before it that were not.
    fn count(&self, now: Instant) -> Option<u64> {
        let mut denials = guard(&self.0);
        if denials.period_began.is_none_or(|began| now - began >= DENIALS_PERIOD) {
            denials.period_began = Some(now);
            denials.logged = 0;
        }
        if denials.logged == DENIALS_LOGGED_MAX {
            denials.omitted += 1;
            return None;
        }
        denials.logged += 1;
        Some(std::mem::take(&mut denials.omitted))
    }
}

impl Api {
    /// Counts and logs a call that failed because of its caller. Ignores other errors.
    pub(super) fn log_denied(
        &self,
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
        if let Some(omitted) = self.inner.denials.count(Instant::now()) {
            let (caller, why) = (caller.name(), status.message());
            info!(caller, ?address, method, why, omitted, "denied a call");
        }
    }
}

/// The tracing span of a call.
///
/// Calls of the `Cluster` service have spans at all log levels. Other calls have them only at debug
/// level, because spans would cost the leader 5 % of its time.
pub(super) fn span(method: &str, request_id: &str, caller: &Caller, forwarded: bool) -> Span {
    let forwarded = forwarded.then_some(true);
    let caller = caller.principal().map(|caller| &*caller.name);
    match method.starts_with("/portwarden.v1.Cluster/") {
        true => tracing::info_span!("rpc", method, request_id, caller, forwarded),
        false => tracing::debug_span!("rpc", method, request_id, caller, forwarded),
    }
}

/// Records the duration of a call when it is dropped, which also happens when the client
/// disconnects.
struct Timer {
    method: &'static str,
    code: &'static str,
    started: Instant,
}

impl Drop for Timer {
    fn drop(&mut self) {
        let seconds = self.started.elapsed().as_secs_f64();
        metrics::histogram!(RPC_SECONDS, "method" => self.method, "code" => self.code)
            .record(seconds);
    }
}

/// The time that this node can use for a request with these headers.
pub(super) fn timeout_of(headers: &HeaderMap) -> Duration {
    less_response_margin(requested_timeout(headers))
}

/// The timeout that the caller requested.
fn requested_timeout(headers: &HeaderMap) -> Duration {
    let header = headers.get("grpc-timeout").and_then(|value| value.to_str().ok());
    header.and_then(parse_timeout).unwrap_or(TIMEOUT_DEFAULT)
}

/// The time that this node may use, which is the timeout less a margin for the response.
fn less_response_margin(time: Duration) -> Duration {
    let time = time.min(TIMEOUT_MAX);
    time - (time / 10).min(MARGIN_MAX)
}

/// Parses a `grpc-timeout` header: at most 8 digits and a unit, see
/// <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let value: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(value * 3600)),
        "M" => Some(Duration::from_secs(value * 60)),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_limited_and_shortened() {
        let given = |text: Option<&str>| {
            let mut metadata = MetadataMap::new();
            if let Some(text) = text {
                metadata.insert("grpc-timeout", text.parse().unwrap());
            }
            timeout_of(metadata.as_ref())
        };
        assert_eq!(given(None), TIMEOUT_DEFAULT - MARGIN_MAX);
        assert_eq!(given(Some("500m")), Duration::from_millis(450));
        assert_eq!(given(Some("99999999H")), TIMEOUT_MAX - MARGIN_MAX);
        for bad in ["", "S", "1", "1x", "-1S", "123456789S", "ä"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[tokio::test]
    async fn too_long_request_id_is_replaced() {
        let (_, api) = crate::fake::fake();
        let is_accepted = |id: String| {
            let mut metadata = MetadataMap::new();
            metadata.insert("x-request-id", id.parse().unwrap());
            api.request_id(&metadata) == id
        };
        assert!(is_accepted("a".repeat(REQUEST_ID_MAX_BYTES)));
        assert!(!is_accepted("a".repeat(REQUEST_ID_MAX_BYTES + 1)));
    }
}
