//! Admits a call and runs it.
//!
//! A call passes these checks in this order:
//!
//! 1. The node is still a member, and has capacity for one more call.
//! 2. The role of the caller allows the method.
//! 3. The request is valid, and the caller may send it.
//! 4. The access token of the caller has not been revoked.
//! 5. An [unconfirmed](super::unconfirmed) caller needs no rights of an operator for the method.
//! 6. The cluster has the feature level that the request needs.
//!
//! A call with a large response first waits for the permit of its caller, and is parsed only then.
//!
//! Each call has a tracing span and a sample in the latency histogram, also if a check fails.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

use portwarden_listener::connections::Caller;
use portwarden_proto::SEEN_HEADER;
use portwarden_proto::methods::MethodInfo;
use portwarden_server::{Deadline, RETRY_AFTER};
use portwarden_table::{FEATURE_LEVEL_MIN, Guard, Invalid, Refusal};
use prost::bytes::Bytes;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::{Code, Status};
use tracing::Instrument as _;

use super::api::{Api, Context, Inner};
use super::authentication::Authenticated;
use super::bodies::{CallBudget, LargeResponse};
use super::errors;
use super::handler::{Handler, Route};
use super::telemetry::{Timer, record_denial, span};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Longest `x-request-id` that a caller may choose.
const REQUEST_ID_MAX_BYTES: usize = 128;

/// The properties of a call that its connection and its headers determine.
pub(super) struct Call {
    pub identity: Authenticated,
    /// The address of the client, for the log.
    pub address: Option<SocketAddr>,
    pub arrived: Instant,
    pub deadline: Deadline,
    pub guard: Option<Guard>,
    /// Set if the response can be large.
    pub large_response: OnceLock<LargeResponse>,
}

impl Call {
    pub fn new(
        identity: Authenticated,
        address: Option<SocketAddr>,
        arrived: Instant,
        deadline: Deadline,
    ) -> Call {
        Call { identity, address, arrived, deadline, guard: None, large_response: OnceLock::new() }
    }

    pub fn context(&self) -> Context {
        let Authenticated { caller, certificate, .. } = self.identity.clone();
        Context { caller, certificate, guard: self.guard, deadline: self.deadline }
    }

    /// Counts this call against the limit of its caller on large responses.
    pub fn expect_large_response(&self, budget: &CallBudget) {
        if let Some(response) = budget.large_response() {
            self.large_response.get_or_init(|| response);
        }
    }

    /// Waits until the caller can have one more large response. Returns at once if the response
    /// cannot be large.
    pub async fn wait_for_large_response(&self) -> Result<(), Status> {
        match self.large_response.get() {
            Some(response) => response.acquire(self.deadline).await,
            None => Ok(()),
        }
    }
}

impl Api {
    /// Serves a unary request of a client. Both messages are encoded.
    pub(super) async fn serve_unary<S: Sync + 'static>(
        &self,
        handler: &Handler<S>,
        state: &S,
        call: &Call,
        message: Bytes,
    ) -> Result<Bytes, Status> {
        let method = handler.method;
        let caller = &call.identity.caller;
        let deadline = call.deadline;

        // The content of a request decides whether it is urgent, so the node parses it before it
        // checks its capacity.
        let parse = async {
            authorize(caller, method)?;
            // A request waits in its encoded form, because the parsed one can be hundreds of times
            // as large.
            call.wait_for_large_response().await?;
            self.parse(handler, message.clone(), deadline).await
        };
        let parsed = parse.await;
        let urgent = parsed.as_ref().is_ok_and(|parsed| method.is_urgent() || parsed.is_urgent());

        let run = pin!(async move {
            check_tokens_allowed(caller, method)?;
            let parsed = parsed?;
            if let Some(caller) = caller.principal()
                && let Some(why) = parsed.denial(caller)
            {
                return Err(errors::denied(&caller.name, format!("{}: {why}", caller.name)));
            }

            let route = parsed.route();
            let context = call.context();
            if route != Route::Local {
                self.check_token(&call.identity, deadline).await?;
                self.check_confirmed(method, &context).await?;
                self.check_feature_level(parsed.feature_level(), deadline).await?;
            }

            let run_locally = || parsed.run(state, &context);
            match route {
                Route::Leader => self.dispatch(method, message, &run_locally, &context).await,
                Route::UpToDate => {
                    self.dispatch_read(method, message, &run_locally, &context).await
                }
                Route::PagesOn(node) if node != self.node().id() => {
                    Box::pin(self.forward_page(node, method, message, &context)).await
                }
                Route::PagesOn(_) | Route::Local => {
                    let response = run_locally().await?;
                    // This node may have applied the revocation of the credential while it caught
                    // up for the call.
                    self.check_valid(&call.identity)?;
                    Ok(response)
                }
            }
        });

        self.admit(method, urgent, call, run).await
    }

    /// Refuses a request that needs a higher feature level than the cluster has. This node cannot
    /// leave that to the leader, which may have an older version and skip the new fields.
    async fn check_feature_level(&self, needed: u32, deadline: Deadline) -> Result<(), Status> {
        let level = || self.node().with_state(|state| state.feature_level);
        if needed <= FEATURE_LEVEL_MIN || needed <= level() {
            return Ok(());
        }

        // The level may have risen in an entry that this node has not applied yet.
        Box::pin(self.latest_revision(deadline)).await?;
        let held = level();
        if needed > held {
            return Err(errors::refusal(Refusal::NeedsFeatureLevel { needed, held }));
        }
        Ok(())
    }

    /// Runs `start`, which opens the stream of a method, after the checks of a call.
    pub(super) async fn start_stream<T>(
        &self,
        method: MethodInfo,
        call: &Call,
        start: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let run = pin!(async {
            authorize(&call.identity.caller, method)?;
            self.check_token(&call.identity, call.deadline).await?;
            let stream = start.await?;
            // `start` catches up with the leader, so this node may have applied a revocation of the
            // credential meanwhile.
            self.check_confirmed(method, &call.context()).await?;
            self.check_valid(&call.identity).map(|()| stream)
        });
        self.admit(method, false, call, run).await
    }

    /// Runs a call within the limit on concurrent calls, with its span and its metrics. An `urgent`
    /// call may use the additional capacity.
    ///
    /// `run` is pinned because it is large: each wrapper would otherwise contain a copy of it.
    async fn admit<T>(
        &self,
        method: MethodInfo,
        urgent: bool,
        call: &Call,
        run: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Status> {
        let mut timer = Timer { method: method.path, code: Code::Cancelled, started: call.arrived };
        self.inner.node.check_member().map_err(errors::call)?;
        let Some(_permit) = self.acquire_permit(urgent) else {
            timer.code = Code::ResourceExhausted;
            return Err(errors::overloaded(RETRY_AFTER));
        };

        let result = run.instrument(span(method.path, &call.identity.caller, false)).await;

        timer.code = result.as_ref().err().map_or(Code::Ok, Status::code);
        if let Err(status) = &result {
            record_denial(method.path, &call.identity.caller, call.address, status);
        }
        result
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
            node.mark_keepalives_refused();
        }
        permit
    }

    /// Returns the caller's `x-request-id`, or a new id that is unique in this process.
    pub(super) fn request_id(&self, headers: &HeaderMap) -> String {
        match given_request_id(headers) {
            Some(id) => id.to_string(),
            None => {
                let number = self.inner.next_request.fetch_add(1, Ordering::Relaxed);
                format!("{}-{number}", self.inner.node.id())
            }
        }
    }
}

fn given_request_id(headers: &HeaderMap) -> Option<&str> {
    let given = headers.get(REQUEST_ID)?.to_str().ok();
    given.filter(|id| !id.is_empty() && id.len() <= REQUEST_ID_MAX_BYTES)
}

/// Returns the guard in the headers of a request, if its method can set a value.
pub(super) fn guard_of(method: MethodInfo, headers: &HeaderMap) -> Result<Option<Guard>, Status> {
    let Some(seen) = headers.get(SEEN_HEADER).filter(|_| method.takes_guard()) else {
        return Ok(None);
    };

    let seen = String::from_utf8_lossy(seen.as_bytes());
    let invalid = |limit| errors::invalid(Invalid::new(SEEN_HEADER, &seen, limit));
    let number = seen.parse().map_err(|_| invalid("a number"))?;
    let id = given_request_id(headers).ok_or_else(|| invalid("absent without an x-request-id"))?;
    Ok(Some(Guard::new(id, number)))
}

/// Checks that the role of a caller allows a method.
fn authorize(caller: &Caller, method: MethodInfo) -> Result<(), Status> {
    match caller.principal() {
        Some(caller) if !caller.role.allows(method.role) => {
            let name = &caller.name;
            let role = caller.role.name();
            let needed = method.role.name();
            let path = method.path;
            let why = format!(
                "{name} has the role {role}, which does not allow this call: {path} needs {needed}"
            );
            Err(errors::denied(name, why))
        }
        _ => Ok(()),
    }
}

/// Refuses changes of access tokens on a node without TLS. Anybody could create a token there, and
/// it would be valid once the cluster uses TLS.
fn check_tokens_allowed(caller: &Caller, method: MethodInfo) -> Result<(), Status> {
    let changes_tokens = method.path.starts_with("/portwarden.v1.Tokens/") && method.writes();
    if changes_tokens && *caller == Caller::Unchecked {
        return Err(Status::failed_precondition(
            "access tokens need TLS: start the nodes with --ca, --cert and --key",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn too_long_request_id_is_replaced() {
        let api = crate::testing::TestNode::without_leader().await.services.api;
        let is_accepted = |id: String| {
            let headers = HeaderMap::from_iter([(REQUEST_ID, id.parse().unwrap())]);
            api.request_id(&headers) == id
        };
        assert!(is_accepted("a".repeat(REQUEST_ID_MAX_BYTES)));
        assert!(!is_accepted("a".repeat(REQUEST_ID_MAX_BYTES + 1)));
    }
}
