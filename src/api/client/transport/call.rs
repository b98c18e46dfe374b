//! Runs one call: attempts at one endpoint after the other, until a response, a refusal or the
//! timeout.
//!
//! Each method has an [`Effect`], which decides whether the client may retry an attempt whose
//! outcome is uncertain, and what a refused retry proves. The table of all methods is in
//! [`methods`](portwarden_proto::methods).

use std::fmt::Display;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use portwarden_dialer::error::causes;
use portwarden_dialer::foreign::{GrpcOnly, grpc_only};
use portwarden_proto::methods::{Effect, MEMBERS, Method, MethodInfo, STATUS};
use portwarden_proto::{BytesCodec, Precondition, v1};
use prost::Message;
use prost::bytes::Bytes;
use rand::RngExt as _;
use tokio::sync::SemaphorePermit;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::batch::{self, Command, Payload};
use super::request_id::RequestId;
use crate::Client;
use crate::error::endpoint_error::EndpointErrors;
use crate::error::{AttemptError, ClientError, Result, classify};
use crate::members::endpoints::NamedChannel;
use crate::members::replaced::predecessors_in;
use crate::members::rotation::EndpointRotation;

/// Minimum time for another attempt, or a twentieth of the timeout if that is less. An attempt that
/// times out before the response can arrive would turn "not done" into "outcome unknown".
const SHORTEST_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(50);
/// A call that waits for its turn gives up this long before its deadline, for the same reason.
const TIME_AFTER_TURN: Duration = Duration::from_millis(250);
/// Maximum size of a response. Nodes send smaller ones.
const RESPONSE_MAX_BYTES: usize = 32 << 20;

impl Client {
    /// Calls a method, with as many attempts as the timeout allows. See the documentation of the
    /// crate for the rules.
    pub(crate) async fn call<Req, Res>(&self, method: Method<Req, Res>, request: Req) -> Result<Res>
    where
        Req: Message,
        Res: Message + Default + 'static,
    {
        let response = self.relay(method.info, request.encode_to_vec().into()).await?;
        decode(method.info, response)
    }

    /// Like [`Client::call`]. Also returns whether an earlier attempt may still be in flight.
    pub(crate) async fn call_tracked<Req: Message, Res: Message + Default + 'static>(
        &self,
        method: Method<Req, Res>,
        request: Req,
    ) -> Result<(Res, bool)> {
        let request = Payload::alone(request.encode_to_vec().into());
        let mut uncertain = None;
        let response = self.call_encoded(method.info, request, &mut uncertain).await?;
        Ok((decode(method.info, response)?, uncertain.is_some()))
    }

    /// Like [`Client::call`], for a method whose concurrent calls can share a request.
    pub(crate) async fn call_command<Req, Res: Message + Default + 'static>(
        &self,
        method: Method<Req, Res>,
        command: Command,
    ) -> Result<Res> {
        self.call_after(method, command, None).await
    }

    /// Like [`Client::call_command`]. `uncertain` is the error of an earlier call whose outcome is
    /// unknown.
    pub(crate) async fn call_after<Req, Res: Message + Default + 'static>(
        &self,
        method: Method<Req, Res>,
        command: Command,
        mut uncertain: Option<String>,
    ) -> Result<Res> {
        let mut request = Payload::of(&command);
        if !self.shared.combines_calls {
            request = Payload::alone(request.unary);
        }
        decode(method.info, self.call_encoded(method.info, request, &mut uncertain).await?)
    }

    /// Calls a unary method with an encoded request, and returns the encoded response. It is for
    /// proxies. The effect of `method` must be that of this request, because it decides about
    /// retries.
    ///
    /// # Errors
    ///
    /// The refusals of `method`, or a [common error](Client#common-errors).
    pub async fn relay(&self, method: MethodInfo, request: Bytes) -> Result<Bytes> {
        self.call_encoded(method, Payload::alone(request), &mut None).await
    }

    /// Runs a whole call. The messages are encoded, so that the compiler generates this
    /// function only once for all methods. It sets `uncertain` after an attempt whose outcome is
    /// unknown.
    async fn call_encoded(
        &self,
        method: MethodInfo,
        request: Payload,
        uncertain: &mut Option<String>,
    ) -> Result<Bytes> {
        let deadline = Instant::now() + self.timeout;
        let mut request_id = self.new_request_id(method);
        loop {
            let result = self.attempt_all(method, &request, request_id, uncertain, deadline).await;
            if !self.renew_guard(&result, &mut request_id) {
                return result;
            }
        }
    }

    /// Like [`Client::call`], for a setting whose new value depends on its old one. `build` reads
    /// the old value, and runs again if another call has replaced that meanwhile.
    pub(crate) async fn modify<Req: Message, Res: Message + Default + 'static, E>(
        &self,
        method: Method<Req, Res>,
        build: impl AsyncFn(Client) -> std::result::Result<Req, E>,
    ) -> std::result::Result<Res, E>
    where
        E: From<ClientError>,
    {
        let deadline = Instant::now() + self.timeout;
        let mut request_id = self.new_request_id(method.info);
        loop {
            let request = Payload::alone(build(self.until(deadline)).await?.encode_to_vec().into());
            let result =
                self.attempt_all(method.info, &request, request_id, &mut None, deadline).await;
            if !self.renew_guard(&result, &mut request_id) {
                return Ok(decode(method.info, result?)?);
            }
        }
    }

    fn new_request_id(&self, method: MethodInfo) -> RequestId {
        let mut request_id = self.shared.request_ids.generate();
        request_id.seen = method.takes_guard().then(|| self.shared.seen_setting.load(Relaxed));
        request_id
    }

    /// Returns true if the call must be sent again, because its guard was outdated.
    fn renew_guard(&self, result: &Result<Bytes>, request_id: &mut RequestId) -> bool {
        let Err(ClientError::Refused(refused)) = result else { return false };
        let Some(seen) = refused.newer_setting() else { return false };
        self.shared.seen_setting.store(seen, Relaxed);
        request_id.seen = Some(seen);
        true
    }

    /// Makes attempts until one has a response, or the time is over.
    async fn attempt_all(
        &self,
        method: MethodInfo,
        request: &Payload,
        mut request_id: RequestId,
        uncertain: &mut Option<String>,
        deadline: Instant,
    ) -> Result<Bytes> {
        let MethodInfo { path, effect, .. } = method;
        let mut rotation = self.rotation();
        // Whether all endpoints that answered were overloaded.
        let mut overloaded = None;

        for attempt in 1.. {
            let Ok(turn) = self.wait_for_turn(request, deadline).await else { break };
            if Instant::now() >= deadline {
                break;
            }
            let result =
                self.attempt_next(method, &mut rotation, request, &mut request_id, deadline).await;
            drop(turn);

            let mut gives_up = false;
            let requested_pause = match result {
                Ok(response) => {
                    rotation.answered();
                    return Ok(response);
                }
                Err(AttemptError::Refused(mut refused)) => {
                    rotation.answered();
                    if method.writes() {
                        refused.mark_as_write();
                    }
                    match refused.closing_delay() {
                        // The retry needs ample time: if it timed out, its outcome would be
                        // unknown.
                        Some(delay) if method.writes() && self.has_time(2 * delay, deadline) => {
                            sleep(delay).await
                        }
                        _ => return Err(resolve_refusal(effect, uncertain.clone(), refused)),
                    }
                    continue;
                }
                // An attempt that the deadline has cut short must not hide the earlier error of
                // its endpoint.
                Err(error)
                    if Instant::now() >= deadline
                        && rotation.has_failed()
                        && (effect == Effect::Read
                            || matches!(error, AttemptError::NotDone { .. })) =>
                {
                    break;
                }
                Err(AttemptError::NotDone { why, pause }) => {
                    gives_up = rotation.failed(&why);
                    if rotation.endpoint().answered().is_some() {
                        overloaded = Some(overloaded.unwrap_or(true) && pause.is_some());
                    }
                    pause
                }
                Err(AttemptError::Uncertain { why }) => {
                    rotation.failed(&why);
                    let why = format!("{why} (request id {request_id})");
                    let why = with_endpoint(rotation.endpoint(), why);
                    overloaded = Some(false);
                    match effect {
                        Effect::Read => {}
                        Effect::Once => return Err(ClientError::OutcomeUnknown { why }),
                        Effect::Fenced | Effect::Expiring | Effect::Idempotent => {
                            *uncertain = Some(why);
                        }
                    }
                    None
                }
            };

            tracing::debug!(
                method = path,
                %request_id,
                attempt,
                errors = %rotation.errors(),
                "an attempt failed"
            );

            // After an uncertain attempt, the call uses all its time to find out the outcome.
            let pause = rotation.move_on(requested_pause);
            if uncertain.is_none() && (gives_up || !self.has_time(pause, deadline)) {
                break;
            }
            sleep(pause.min(deadline.saturating_duration_since(Instant::now()))).await;
        }

        let errors = rotation.errors();
        Err(match uncertain.clone() {
            Some(uncertain) => ClientError::OutcomeUnknown { why: uncertain },
            None if errors.0.is_empty() => {
                let why = "the timeout is too short for a single attempt".into();
                ClientError::Unavailable { why, overloaded: false }
            }
            None => {
                let overloaded = overloaded.unwrap_or(false);
                ClientError::Unavailable { why: errors, overloaded }
            }
        })
    }

    /// Waits until a call may have a request of its own. A command for a batch needs no turn.
    async fn wait_for_turn(
        &self,
        request: &Payload,
        deadline: Instant,
    ) -> Result<Option<SemaphorePermit<'_>>, Elapsed> {
        if request.can_be_batched() || !self.shared.combines_calls {
            return Ok(None);
        }
        if let Ok(turn) = self.shared.turns.try_acquire() {
            return Ok(Some(turn));
        }

        let left = deadline.saturating_duration_since(Instant::now());
        let limit = left.saturating_sub(TIME_AFTER_TURN);
        // The client never closes the semaphore.
        timeout(limit, self.shared.turns.acquire()).await.map(Result::ok)
    }

    /// Makes one attempt of a call, at an endpoint that answers.
    async fn attempt_next(
        &self,
        MethodInfo { path, effect, .. }: MethodInfo,
        rotation: &mut EndpointRotation,
        request: &Payload,
        request_id: &mut RequestId,
        deadline: Instant,
    ) -> Result<Bytes, AttemptError> {
        rotation.find(effect, deadline).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        if effect == Effect::Once {
            let request = request.unary.clone();
            return Box::pin(send_unary(path, rotation.endpoint(), request, *request_id, left))
                .await;
        }
        // An idempotent call divides its time among the endpoints of a round, since one of them may
        // be cut off from the others. Such a node still returns its status, whose checks need the
        // time.
        let shares = if path == STATUS.info.path { 1 } else { rotation.shares() };
        let time_limit = (left / shares).min(self.shared.attempt_timeout);
        let attempt = pin!(batch::send(path, rotation.endpoint(), request, request_id, time_limit));
        rotation.abort_if_silent(attempt).await
    }

    /// Sends a request to one endpoint, once. The node gets at most `time_limit` for the response.
    pub(crate) async fn call_once<Req, Res>(
        &self,
        method: Method<Req, Res>,
        endpoint: &NamedChannel,
        request: &Req,
        time_limit: Duration,
    ) -> Result<Res, AttemptError>
    where
        Req: Message,
        Res: Message + Default + 'static,
    {
        let request = request.encode_to_vec().into();
        let request_id = self.shared.request_ids.generate();
        let response =
            send_unary(method.info.path, endpoint, request, request_id, time_limit).await?;
        decode_message(response).map_err(|why| AttemptError::Uncertain { why: why.into() })
    }

    /// Sends a request to an endpoint, and returns the stream of its responses.
    pub(crate) async fn open<Req, Res>(
        &self,
        method: Method<Req, Res>,
        endpoint: &NamedChannel,
        request: Req,
    ) -> Result<Streaming<Res>, AttemptError>
    where
        Req: Message + 'static,
        Res: Message + Default + 'static,
    {
        let time_limit = self.shared.attempt_timeout.min(self.timeout);
        let path = PathAndQuery::from_static(method.info.path);
        let mut request = Request::new(request);
        endpoint.add_headers(request.metadata_mut());
        call_endpoint(endpoint, time_limit, async |grpc| {
            grpc.server_streaming(request, path, ProstCodec::default()).await
        })
        .await
    }

    /// Returns the id of the cluster, and the ids of the clusters that it has replaced. The call
    /// needs no quorum, but a restored cluster lists its predecessors only once it has had one.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn lineage(&self) -> Result<(String, Vec<String>)> {
        let unavailable = |why| ClientError::Unavailable { why, overloaded: false };

        // An ordinary call finds a node that responds, but does not return the headers.
        self.member_endpoints().await?;
        let endpoint = self.endpoint_list().endpoints().remove(0);

        let path = PathAndQuery::from_static(MEMBERS.info.path);
        let mut request = Request::new(v1::ListMembersRequest { endpoints_only: true });
        endpoint.add_headers(request.metadata_mut());
        let called = call_endpoint(&endpoint, self.timeout, async |grpc| {
            let response: Response<v1::ListMembersResponse> =
                grpc.unary(request, path, ProstCodec::default()).await?;
            let predecessors = predecessors_in(response.metadata()).unwrap_or_default();
            Ok(response.map(|members| (members.cluster_id, predecessors)))
        });

        match called.await {
            Ok((id, _)) if id.is_empty() => {
                Err(unavailable(format!("{} has not joined its cluster yet", endpoint.name).into()))
            }
            Ok((id, predecessors)) => {
                Ok((id, predecessors.iter().map(ToString::to_string).collect()))
            }
            Err(AttemptError::Refused(refused)) => Err(ClientError::Refused(refused)),
            Err(AttemptError::NotDone { why, .. } | AttemptError::Uncertain { why }) => {
                Err(unavailable(EndpointErrors::at(&endpoint.name, why)))
            }
        }
    }

    /// Returns true if another attempt after `pause` has enough time before the deadline.
    pub(crate) fn has_time(&self, pause: Duration, deadline: Instant) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        left >= pause + SHORTEST_ATTEMPT_TIMEOUT.min(self.timeout / 20)
    }

    /// Returns a random duration between 0.5 and 1.5 times `pause`, so that the retries of clients
    /// are not synchronised.
    pub(crate) fn jitter(&self, pause: Duration) -> Duration {
        let mut rng = self.shared.rng.lock();
        pause * rng.random_range(50..150) / 100
    }
}

/// Sends an encoded request to one endpoint, once.
pub(crate) async fn send_unary(
    path: &'static str,
    endpoint: &NamedChannel,
    request: Bytes,
    request_id: RequestId,
    time_limit: Duration,
) -> Result<Bytes, AttemptError> {
    let mut request = Request::new(request);
    request.set_timeout(time_limit);
    request_id.add_header(request.metadata_mut());
    endpoint.add_headers(request.metadata_mut());
    let path = PathAndQuery::from_static(path);
    call_endpoint(endpoint, time_limit, async |grpc| grpc.unary(request, path, BytesCodec).await)
        .await
}

fn decode<Res: Message + Default>(method: MethodInfo, response: Bytes) -> Result<Res> {
    decode_message(response).map_err(|why| match method.effect {
        Effect::Read => ClientError::Unavailable { why: why.into(), overloaded: false },
        _ => ClientError::OutcomeUnknown { why },
    })
}

fn decode_message<Res: Message + Default>(bytes: Bytes) -> Result<Res, String> {
    Res::decode(bytes).map_err(|error| format!("cannot decode the response: {error}"))
}

/// Runs `call` on the connection of an endpoint and classifies its error. A timeout leaves the
/// outcome uncertain.
async fn call_endpoint<T>(
    endpoint: &NamedChannel,
    time_limit: Duration,
    call: impl AsyncFnOnce(&mut Grpc<GrpcOnly>) -> Result<Response<T>, Status>,
) -> Result<T, AttemptError> {
    let channel = grpc_only(endpoint.connection.channel());
    let mut grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_MAX_BYTES);
    let mut has_answered = false;

    let response = async {
        grpc.ready()
            .await
            .map_err(|e| AttemptError::NotDone { why: e.to_string().into(), pause: None })?;
        let response = call(&mut grpc).await;
        let headers = response.as_ref().map_or_else(Status::metadata, Response::metadata);
        endpoint.affinity.replaced.read_header(headers);

        // A node of the wrong cluster counts as unreachable, so that the client never prefers it.
        if let Err(status) = &response
            && let Some(why) = endpoint.affinity.record_refusal(status)
        {
            return Err(AttemptError::NotDone { why, pause: None });
        }

        has_answered = response.as_ref().map_or_else(is_from_node, |_| true);
        response.map(Response::into_inner).map_err(classify)
    };

    let response = timeout(time_limit, response).await;
    endpoint.record(has_answered);
    response.unwrap_or_else(|_| {
        Err(AttemptError::Uncertain {
            why: format!("no response within {} ms", time_limit.as_millis()).into(),
        })
    })
}

/// Returns true if the node has sent this status. Otherwise tonic has created it locally, for a
/// failed connection.
fn is_from_node(status: &Status) -> bool {
    // tonic returns `CANCELLED` without a cause when the timeout of the request expires.
    let is_timeout = status.code() == Code::Cancelled;
    causes(status).next().is_none() && !is_timeout
}

/// Prefixes an error text with the endpoint that caused it.
pub(crate) fn with_endpoint(endpoint: &NamedChannel, why: impl Display) -> String {
    format!("{}: {why}", endpoint.name)
}

/// Returns the error for a refused attempt, considering an earlier attempt with an uncertain
/// outcome.
///
/// If the refusal proves that the earlier attempt changed nothing, the call is refused. Otherwise
/// its outcome is unknown.
fn resolve_refusal(
    effect: Effect,
    uncertain: Option<String>,
    refused: Box<crate::Refused>,
) -> ClientError {
    // An invalid request is always refused, so the earlier attempt was refused as well. A caller
    // that is not allowed now may have been allowed then: its access token can be revoked or
    // replaced.
    let is_final = refused.status.code() == Code::InvalidArgument;
    // After these two reasons, the cluster refuses the earlier request too.
    let is_final =
        is_final || refused.uid_expired_at().is_some() || refused.newer_setting().is_some();

    let is_inconclusive = match effect {
        Effect::Idempotent => !is_final,
        // Two refusals are conclusive, because they would have stopped the earlier attempt too: the
        // allocation does not exist, or has another token. Any other refusal may be the result of
        // the earlier attempt, or may no longer apply when that attempt arrives.
        Effect::Fenced => {
            let is_permanent = refused.lacks_allocation() || refused.is_for(Precondition::Token);
            !is_final && !is_permanent
        }
        Effect::Read | Effect::Expiring | Effect::Once => false,
    };

    match uncertain {
        Some(uncertain) if is_inconclusive => ClientError::OutcomeUnknown {
            why: format!("{uncertain}; a repeat was refused: {}", refused.status.message()),
        },
        _ => ClientError::Refused(refused),
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;
    use crate::Refused;

    #[test]
    fn only_permanent_refusals_settle_an_uncertain_attempt() {
        let violation = |kind: Precondition| {
            let details = ErrorDetails::with_precondition_failure_violation(kind, "a", "");
            (Code::FailedPrecondition, details)
        };
        let missing =
            |kind: &str| (Code::NotFound, ErrorDetails::with_resource_info(kind, "a", "", ""));
        for ((code, details), is_final) in [
            (missing("allocation"), true),
            (violation(Precondition::Token), true),
            ((Code::InvalidArgument, ErrorDetails::new()), true),
            ((Code::PermissionDenied, ErrorDetails::new()), false),
            ((Code::Unauthenticated, ErrorDetails::new()), false),
            // The earlier attempt may have caused these.
            (violation(Precondition::Version), false),
            (violation(Precondition::PortNotHeld), false),
            // These conditions are temporary.
            (missing("lease"), false),
            (violation(Precondition::Lingering), false),
            ((Code::ResourceExhausted, ErrorDetails::new()), false),
        ] {
            let status = Status::with_error_details(code, "no", details.clone());
            let refused = Box::new(Refused { status, details });
            let shown = format!("{refused:?}");
            let error = resolve_refusal(Effect::Fenced, Some("it broke".into()), refused);
            assert_eq!(matches!(error, ClientError::Refused(_)), is_final, "{shown}");
        }
    }
}
