//! Forwards calls to the leader, and runs the calls that peers have forwarded.
//!
//! A follower forwards a client's call to the leader. If the client stops waiting, the follower
//! sends a second message that abandons the call.
//!
//! This matters if the forwarded call was delayed on its way. The client may have retried the call
//! through another node, and may already have released what it got. If the delayed call then ran,
//! it would allocate orphaned ports.
//!
//! Both messages travel over the same connection, the call first. So if both were delayed, they
//! arrive together. The call therefore yields once before it starts, so that the second message can
//! be handled. There is no stronger guarantee for their order.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fail::fail_point;
use parking_lot::Mutex;
use portwarden_identity::{CertificateId, Principal};
use portwarden_proto::peer;
use portwarden_raft::NodeId;
use portwarden_table::Guard;
use prost::bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::common::outcome::{Deadline, ForwardError};
use crate::common::request_trace::{self, Stage};
use crate::replica::Replica;

/// Maximum number of abandoned calls that are remembered. The oldest is dropped first.
const ABANDONED_MAX: usize = 16_384;
/// Maximum duration of a forwarded call, whatever deadline it carries.
const FORWARDED_CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The facts about the client of a call that its first node has established.
#[derive(Debug, Clone, Default)]
pub struct Sender {
    /// `None` without TLS, and for a call of the node itself.
    pub caller: Option<Arc<Principal>>,
    /// The certificate that has identified the caller.
    pub certificate: Option<CertificateId>,
    pub guard: Option<Guard>,
}

impl From<Arc<Principal>> for Sender {
    fn from(caller: Arc<Principal>) -> Sender {
        Sender { caller: Some(caller), ..Sender::default() }
    }
}

/// Runs a call that a peer forwarded to this node. The call is never forwarded a second time. The
/// peer has identified the caller and checked its role.
#[tonic::async_trait]
pub trait LocalCalls: Send + Sync + 'static {
    async fn call(
        &self,
        method: &str,
        request: Bytes,
        request_id: &str,
        sender: Sender,
        deadline: Deadline,
    ) -> Result<Bytes, tonic::Status>;
}

/// Sends a call to a peer, which runs it and does not forward it again. The outer error means
/// that there is no response; the inner result is the peer's response.
pub(crate) async fn forward(
    replica: &Replica,
    to: NodeId,
    method: &str,
    request: Bytes,
    sender: Sender,
    deadline: Deadline,
) -> Result<Result<Bytes, tonic::Status>, ForwardError> {
    let membership = replica.metrics().membership_config;
    let Some(member) = membership.membership().get_node(&to) else {
        return Err(ForwardError::NotSent(format!("node {to} is not a member")));
    };
    // The response must list the predecessors, or its client could return to one of them.
    if replica.predecessors().is_none() {
        return Err(ForwardError::NotSent("this node has not received its table yet".into()));
    }

    fail_point!("forward-before-send", |_| Err(ForwardError::NotSent("a failpoint".into())));
    let request = forwarded(method, request, sender, deadline);
    let remaining = deadline.saturating_duration_since(Instant::now());
    let _stage = request_trace::enter(Stage::Forward);
    let sent = replica.network.forward(to, &member.peer, request);
    let answer = match timeout(remaining, sent).await {
        Ok(answer) => answer?,
        Err(_) => return Err(ForwardError::Broken("the deadline passed".into())),
    };

    fail_point!("forward-answer-lost", |_| Err(ForwardError::Broken("a failpoint".into())));
    match answer.result {
        Some(peer::forward_response::Result::Response(bytes)) => Ok(Ok(bytes)),
        Some(peer::forward_response::Result::Status(status)) => {
            Ok(Err(tonic::Status::with_details(status.code.into(), status.message, status.details)))
        }
        None => Err(ForwardError::Broken(format!("node {to} sent an empty response"))),
    }
}

/// Builds the request that forwards a call. It carries the remaining time instead of the deadline,
/// because of clock skew between nodes.
fn forwarded(
    method: &str,
    request: Bytes,
    Sender { caller, certificate, guard }: Sender,
    deadline: Deadline,
) -> peer::ForwardRequest {
    let remaining = deadline.saturating_duration_since(Instant::now());
    peer::ForwardRequest {
        header: None,
        method: method.into(),
        request,
        remaining_ms: remaining.as_millis() as u64,
        request_id: request_trace::id(),
        call: 0,
        caller: caller.as_deref().map(Into::into),
        certificate: certificate.as_ref().map(Into::into),
        guard: guard.map(|Guard { call, seen }| peer::Guard { call, seen }),
    }
}

/// Identifies a call: the node and the session of the process that sent it, and its number there.
type Call = (NodeId, String, u64);

/// Builds the id of a call. The peer server has verified the sender in `header`, so a node cannot
/// abandon the calls of another one.
fn identify(header: Option<&peer::Header>, call: u64) -> Call {
    let (node, session) =
        header.map_or((0, ""), |header| (header.from, header.from_session.as_str()));
    (node, session.into(), call)
}

/// The calls that peers have abandoned.
#[derive(Default)]
struct AbandonedCalls(Mutex<Calls>);

#[derive(Default)]
struct Calls {
    running: BTreeSet<Call>,
    abandoned: BTreeSet<Call>,
    /// The abandoned calls in the order of their arrival.
    queue: VecDeque<Call>,
}

impl AbandonedCalls {
    /// Records an abandoned call. Does nothing if the call is already running.
    fn add(&self, call: Call) {
        let mut calls = self.0.lock();
        if calls.running.contains(&call) || !calls.abandoned.insert(call.clone()) {
            return;
        }
        calls.queue.push_back(call);
        if calls.queue.len() > ABANDONED_MAX
            && let Some(oldest) = calls.queue.pop_front()
        {
            calls.abandoned.remove(&oldest);
        }
    }

    /// Marks a call as running until the returned guard is dropped. Returns `None` if the call was
    /// abandoned.
    fn begin(&self, call: Call) -> Option<Running<'_>> {
        let mut calls = self.0.lock();
        if calls.abandoned.contains(&call) {
            return None;
        }
        calls.running.insert(call.clone());
        Some(Running { calls: self, call })
    }
}

struct Running<'a> {
    calls: &'a AbandonedCalls,
    call: Call,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.calls.0.lock().running.remove(&self.call);
    }
}

/// Receives the calls that peers forward to this node.
#[derive(Default)]
pub(crate) struct ForwardedCalls {
    handler: OnceLock<Arc<dyn LocalCalls>>,
    abandoned: AbandonedCalls,
}

impl ForwardedCalls {
    pub fn set_handler(&self, handler: Arc<dyn LocalCalls>) {
        let _ = self.handler.set(handler);
    }

    pub async fn run(
        &self,
        request: peer::ForwardRequest,
        arrived: Instant,
    ) -> peer::ForwardResponse {
        // The deadline counts from the arrival of the call, so it includes the time to identify the
        // caller.
        let deadline =
            arrived + Duration::from_millis(request.remaining_ms).min(FORWARDED_CALL_TIMEOUT);
        let peer::ForwardRequest { method, request_id, caller, certificate, .. } = &request;

        tokio::task::yield_now().await;
        let running = self.abandoned.begin(identify(request.header.as_ref(), request.call));
        let result = match self.handler.get() {
            _ if running.is_none() => {
                Err(tonic::Status::cancelled("the call was abandoned; nothing was changed"))
            }
            Some(calls) => match caller.as_ref().map(Principal::try_from).transpose() {
                Ok(caller) => {
                    let sender = Sender {
                        caller: caller.map(Arc::new),
                        certificate: certificate.as_ref().map(Into::into),
                        guard: request.guard.map(|peer::Guard { call, seen }| Guard { call, seen }),
                    };
                    calls.call(method, request.request.clone(), request_id, sender, deadline).await
                }
                Err(why) => Err(tonic::Status::invalid_argument(why)),
            },
            None => Err(tonic::Status::unavailable("this node is starting")),
        };

        use peer::forward_response::Result as Answer;
        let result = match result {
            Ok(response) => Answer::Response(response),
            Err(status) => Answer::Status(peer::Status {
                code: status.code().into(),
                message: status.message().into(),
                details: status.details().to_vec().into(),
            }),
        };
        peer::ForwardResponse { result: Some(result) }
    }

    pub fn abandon(&self, request: &peer::GiveUpRequest) {
        self.abandoned.add(identify(request.header.as_ref(), request.call));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn forwarded_call_carries_remaining_time() {
        let deadline = Instant::now() + Duration::from_secs(5);
        let left = || forwarded("/m", Bytes::new(), Sender::default(), deadline).remaining_ms;
        assert_eq!(left(), 5_000);
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(left(), 3_000);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(left(), 0, "the deadline has passed");
    }

    /// Records the deadline of the last call.
    #[derive(Default)]
    struct Due(parking_lot::Mutex<Option<Deadline>>);

    #[tonic::async_trait]
    impl LocalCalls for Due {
        async fn call(
            &self,
            _: &str,
            _: Bytes,
            _: &str,
            _: Sender,
            deadline: Deadline,
        ) -> Result<Bytes, tonic::Status> {
            *self.0.lock() = Some(deadline);
            Ok(Bytes::new())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_counts_from_arrival_of_the_call() {
        let due = Arc::new(Due::default());
        let receiver = ForwardedCalls::default();
        receiver.set_handler(due.clone());
        let arrived = Instant::now();
        let asked =
            forwarded("/m", Bytes::new(), Sender::default(), arrived + Duration::from_secs(5));
        tokio::time::advance(Duration::from_secs(3)).await;
        receiver.run(asked, arrived).await;
        assert_eq!(*due.0.lock(), Some(arrived + Duration::from_secs(5)));
    }

    #[derive(Default)]
    struct Counting(AtomicUsize);

    #[tonic::async_trait]
    impl LocalCalls for Counting {
        async fn call(
            &self,
            _: &str,
            _: Bytes,
            _: &str,
            _: Sender,
            _: Deadline,
        ) -> Result<Bytes, tonic::Status> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(Bytes::new())
        }
    }

    /// Both messages were delayed: the call, and the one that abandons it.
    #[tokio::test]
    async fn abandoned_call_does_not_run() {
        let calls = Arc::new(Counting::default());
        let receiver = ForwardedCalls::default();
        receiver.set_handler(calls.clone());
        let header = |session: &str| {
            Some(peer::Header { from_session: session.into(), ..Default::default() })
        };
        let forward = |session: &str, call| {
            let now = Instant::now();
            let asked =
                forwarded("/m", Bytes::new(), Sender::default(), now + Duration::from_secs(9));
            receiver.run(peer::ForwardRequest { header: header(session), call, ..asked }, now)
        };
        let gives_up =
            async { receiver.abandon(&peer::GiveUpRequest { header: header("a"), call: 7 }) };
        let (answer, ()) = futures::join!(forward("a", 7), gives_up);
        let Some(peer::forward_response::Result::Status(status)) = answer.result else {
            panic!("{answer:?}")
        };
        assert_eq!(status.code, i32::from(tonic::Code::Cancelled));
        for (session, call) in [("a", 8), ("b", 7)] {
            forward(session, call).await;
        }
        assert_eq!(calls.0.load(Ordering::Relaxed), 2, "other calls run");
    }

    #[test]
    fn only_recent_and_unstarted_calls_are_abandoned() {
        let abandoned = AbandonedCalls::default();
        let call = |number: u64| (1, "a".to_string(), number);
        let running = abandoned.begin(call(99_999));
        abandoned.add(call(99_999));
        drop(running);
        assert!(abandoned.begin(call(99_999)).is_some());
        // The order of arrival counts, not the number of the call.
        (0..=ABANDONED_MAX as u64).rev().for_each(|number| abandoned.add(call(number)));
        assert!(abandoned.begin(call(ABANDONED_MAX as u64)).is_some(), "it was dropped");
        assert!(abandoned.begin(call(0)).is_none());
    }
}
