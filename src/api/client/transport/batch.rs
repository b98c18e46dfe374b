//! Combines the concurrent attempts at one endpoint into `Batch` requests (decision 10).
//!
//! # Example
//!
//! ```text
//! task 1 allocates              No other attempt is in flight, so it is sent at once, as a unary
//!                               request.
//! tasks 2 to 40 allocate        They join one batch, which is sent when they have all had their
//!                               turn on the runtime.
//! the batch gets its response   The node was overloaded for task 7. Only that call makes another
//!                               attempt.
//! ```
//!
//! A batch replaces one attempt, and not a call. So the retries, deadlines and errors are those of
//! [`super::call`].

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use portwarden_proto::batch::{BATCH_COMMANDS_MAX, Size};
use portwarden_proto::{methods, v1};
use prost::Message;
use prost::bytes::{Buf as _, Bytes};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};
pub(crate) use v1::batch_command::Command;
use v1::batch_result::Answer;

use super::batch_state::{Batches, Member, OpenBatch};
use super::call::send_unary;
use super::request_id::RequestId;
use crate::error::{AttemptError, classify};
use crate::members::endpoints::NamedChannel;

/// The longest time for which a batch collects commands while others are in flight.
const COLLECT_TIMEOUT: Duration = Duration::from_millis(10);
/// An attempt with less time than this is sent alone, because it cannot afford to wait for others.
const SHORTEST_SHARED_TIMEOUT: Duration = Duration::from_millis(100);

/// An encoded request, which can be sent alone or in a batch.
pub(crate) struct Payload {
    pub unary: Bytes,
    /// The request as a `BatchCommand`, and its size. `None` if a batch cannot contain it.
    command: Option<(Bytes, Size)>,
}

impl Payload {
    pub fn alone(unary: Bytes) -> Payload {
        Payload { unary, command: None }
    }

    pub fn can_be_batched(&self) -> bool {
        self.command.is_some()
    }

    pub fn of(command: &Command) -> Payload {
        let is_allowed = match command {
            Command::Allocate(request) => request.claims.iter().all(|claim| claim.adopt.is_none()),
            Command::Get(request) => request.read.unwrap_or_default() == Default::default(),
            _ => true,
        };
        let mut encoded = Vec::with_capacity(command.encoded_len());
        command.encode(&mut encoded);
        let encoded = Bytes::from(encoded);
        let size = Size::of_outgoing(command);
        Payload {
            unary: first_field(encoded.clone()).expect("a command is one field"),
            command: (is_allowed && size.exceeded_limit().is_none()).then_some((encoded, size)),
        }
    }
}

/// A `BatchRequest` or a `BatchResponse` whose items stay encoded, so that only their callers
/// convert them.
#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    items: Vec<Bytes>,
}

/// Returns the message in a `BatchCommand` or a `BatchResult`, which follows a key of one byte and
/// its length.
fn first_field(mut item: Bytes) -> Option<Bytes> {
    item.try_get_u8().ok()?;
    let length = prost::decode_length_delimiter(&mut item).ok()?;
    (length <= item.len()).then(|| item.split_to(length))
}

/// Makes one attempt, in a batch if other attempts are in flight. Returns the encoded response of
/// the unary method. In a batch, it sets `request_id` to the id of the batch.
pub(crate) async fn send(
    path: &'static str,
    endpoint: &Arc<NamedChannel>,
    request: &Payload,
    request_id: &mut RequestId,
    mut time_limit: Duration,
) -> Result<Bytes, AttemptError> {
    let Batches { attempts, is_denied, .. } = &endpoint.batches;
    let has_company = Arc::strong_count(attempts) > 1;
    let _attempt = request.command.is_some().then(|| attempts.clone());

    if let Some((command, size)) = &request.command
        && has_company
        && time_limit >= SHORTEST_SHARED_TIMEOUT
        && !is_denied.load(Relaxed)
    {
        let deadline = Instant::now() + time_limit;
        let (done, result) = oneshot::channel();
        let member = Member { command: command.clone(), deadline, done };
        *request_id = join(endpoint, member, *size, *request_id, time_limit);
        match result.await.unwrap_or_else(|_| Err(uncertain("the batch has no result for it"))) {
            // The node has executed nothing, perhaps because of another command. So each command is
            // sent alone.
            Err(AttemptError::Refused(refused)) => {
                is_denied.fetch_or(refused.status.code() == Code::PermissionDenied, Relaxed);
                time_limit = deadline.saturating_duration_since(Instant::now());
            }
            result => return response_to(command, result?),
        }
    }

    // The box keeps this large future out of the calls that share a request.
    Box::pin(send_unary(path, endpoint, request.unary.clone(), *request_id, time_limit)).await
}

/// Adds a command to the open batch, or opens one with `request_id`. Returns the id of the batch.
fn join(
    endpoint: &Arc<NamedChannel>,
    mut member: Member,
    size: Size,
    request_id: RequestId,
    time_limit: Duration,
) -> RequestId {
    let mut open = endpoint.batches.open.lock();
    if let Some(batch) = open.as_mut().filter(|batch| batch.accepts(size, time_limit)) {
        batch.size = batch.size.plus(size);
        match batch.members.send(member) {
            Ok(()) => return batch.request_id,
            Err(too_late) => member = too_late.0,
        }
    }
    let (members, joined) = mpsc::unbounded_channel();
    let (_is_open, closed) = oneshot::channel();
    let _ = members.send(member); // the receiver exists
    *open = Some(OpenBatch { members, size, request_id, time_limit, _is_open });
    tokio::spawn(send_batch(endpoint.clone(), request_id, joined, closed));
    request_id
}

/// Collects the commands of one batch, sends it, and passes the results to the callers.
async fn send_batch(
    endpoint: Arc<NamedChannel>,
    request_id: RequestId,
    mut joined: mpsc::UnboundedReceiver<Member>,
    closed: oneshot::Receiver<()>,
) {
    let _permit = tokio::select! {
        biased;
        permit = timeout(COLLECT_TIMEOUT, endpoint.batches.in_flight.acquire()) => Some(permit),
        _ = closed => None,
    };

    // The last response has woken its callers, and their next commands should join this batch.
    yield_now().await;
    joined.close();
    let mut members = Vec::new();
    while joined.recv_many(&mut members, BATCH_COMMANDS_MAX).await > 0 {}
    members.retain(|member| !member.done.is_closed());

    // The earliest deadline applies to the whole batch.
    let Some(deadline) = members.iter().map(|member| member.deadline).min() else { return };
    let items = members.iter().map(|member| member.command.clone()).collect();
    let request = Envelope { items }.encode_to_vec().into();
    let time_limit = deadline.saturating_duration_since(Instant::now());
    let response =
        send_unary(methods::BATCH.info.path, &endpoint, request, request_id, time_limit).await;

    let results = response.and_then(|response| results_in(response, members.len()));
    for (at, member) in members.into_iter().enumerate() {
        let result = results.as_ref().map(|results| results[at].clone()).map_err(Clone::clone);
        let _ = member.done.send(result); // the caller may have stopped waiting
    }
}

/// Splits the response to a batch of `count` commands.
fn results_in(response: Bytes, count: usize) -> Result<Vec<Bytes>, AttemptError> {
    match Envelope::decode(response) {
        Ok(Envelope { items }) if items.len() == count => Ok(items),
        _ => Err(uncertain("the response does not have one result for each command")),
    }
}

/// Converts a `BatchResult` into the result of the unary method. A response has the field number of
/// its command.
fn response_to(command: &Bytes, result: Bytes) -> Result<Bytes, AttemptError> {
    if result.first() == command.first() {
        return first_field(result).ok_or_else(|| uncertain("the result is truncated"));
    }
    match v1::BatchResult::decode(result).map(|result| result.answer) {
        Ok(Some(Answer::Error(v1::BatchError { code, message, details, .. }))) => {
            Err(classify(Status::with_details(code.into(), message, details.into())))
        }
        _ => Err(uncertain("the node returned an unknown result")),
    }
}

fn uncertain(why: &str) -> AttemptError {
    AttemptError::Uncertain { why: why.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_accepts_only_its_own_kind_of_result() {
        let kinds = [
            (Command::Allocate(Default::default()), Answer::Allocate(Default::default())),
            (Command::Confirm(Default::default()), Answer::Confirm(Default::default())),
            (Command::Attach(Default::default()), Answer::Attach(Default::default())),
            (Command::Release(Default::default()), Answer::Release(Default::default())),
            (
                Command::ReportConflict(Default::default()),
                Answer::ReportConflict(Default::default()),
            ),
            (Command::Get(Default::default()), Answer::Get(Default::default())),
        ];
        for ((command, own), (_, answer)) in itertools::iproduct!(&kinds, &kinds) {
            let (command, _) = Payload::of(command).command.unwrap();
            let result = v1::BatchResult { answer: Some(answer.clone()) }.encode_to_vec();
            assert_eq!(response_to(&command, result.into()).is_ok(), own == answer);
        }
    }

    #[test]
    fn outcomes_are_unknown_without_one_result_for_each_command() {
        let results = vec![v1::BatchResult::default()];
        let response = Bytes::from(v1::BatchResponse { results }.encode_to_vec());
        assert!(results_in(response.clone(), 1).is_ok());
        assert!(matches!(results_in(response, 2), Err(AttemptError::Uncertain { .. })));
    }
}
