//! Calls that peers forward to this node, and the other requests of peers beside Raft.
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
use std::future::pending;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use fail::fail_point;
use openraft::async_runtime::WatchReceiver as _;
use portwarden_identity::{CertificateId, Principal};
use portwarden_proto::peer;
use portwarden_raft::{LEADER_LEASE, NodeId, PeerHooks};
use portwarden_util::guard;
use prost::bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::common::outcome::ForwardError;
use crate::node::{Deadline, Inner, LocalCalls, Node};

/// Maximum number of abandoned calls that are remembered. The oldest is dropped first.
const ABANDONED_MAX: usize = 16_384;
/// Maximum duration of a forwarded call, whatever deadline it carries.
const FORWARDED_CALL_TIMEOUT: Duration = Duration::from_secs(120);

impl Node {
    /// Sends a call to a peer, which runs it and does not forward it again. The outer error means
    /// that there is no response; the inner result is the peer's response.
    pub async fn forward(
        &self,
        to: NodeId,
        method: &str,
        request: Bytes,
        caller: Option<&Arc<Principal>>,
        certificate: Option<&CertificateId>,
        deadline: Deadline,
    ) -> Result<Result<Bytes, tonic::Status>, ForwardError> {
        let membership = self.inner.metrics().membership_config;
        let Some(member) = membership.membership().get_node(&to) else {
            return Err(ForwardError::NotSent(format!("node {to} is not a member")));
        };
        // The response must list the predecessors, or its client could return to one of them.
        if self.predecessors().is_none() {
            return Err(ForwardError::NotSent("this node has not received its table yet".into()));
        }

        fail_point!("forward-before-send", |_| Err(ForwardError::NotSent("a failpoint".into())));
        let certificate = certificate.map(Into::into);
        let request =
            peer::ForwardRequest { certificate, ..forwarded(method, request, caller, deadline) };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let sent = self.inner.network.forward(to, &member.peer, request);
        let answer = match timeout(remaining, sent).await {
            Ok(answer) => answer?,
            Err(_) => return Err(ForwardError::Broken("the deadline passed".into())),
        };

        fail_point!("forward-answer-lost", |_| Err(ForwardError::Broken("a failpoint".into())));
        match answer.result {
            Some(peer::forward_response::Result::Response(bytes)) => Ok(Ok(bytes)),
            Some(peer::forward_response::Result::Status(status)) => Ok(Err(
                tonic::Status::with_details(status.code.into(), status.message, status.details),
            )),
            None => Err(ForwardError::Broken(format!("node {to} sent an empty response"))),
        }
    }

    /// Returns once `leader` has fallen silent and was replaced, so that a call to it is unlikely
    /// to get a response. Never returns if it transfers its leadership, because it then still
    /// responds.
    pub async fn wait_for_failover(&self, leader: NodeId) {
        // Unlike the full metrics, these do not change with each log entry.
        let mut metrics = self.inner.raft.server_metrics();
        while metrics.borrow_watched().current_leader.is_none_or(|current| current == leader) {
            if metrics.changed().await.is_err() {
                return pending().await;
            }
        }

        if self.inner.network.last_led_by(leader).is_none_or(|at| at.elapsed() < LEADER_LEASE) {
            pending().await
        }
    }
}

/// Builds the request that forwards a call. It carries the remaining time instead of the deadline,
/// because of clock skew between nodes.
fn forwarded(
    method: &str,
    request: Bytes,
    caller: Option<&Arc<Principal>>,
    deadline: Deadline,
) -> peer::ForwardRequest {
    let remaining = deadline.saturating_duration_since(Instant::now());
    peer::ForwardRequest {
        header: None,
        method: method.into(),
        request,
        remaining_ms: remaining.as_millis() as u64,
        request_id: portwarden_listener::request_id::id(),
        call: 0,
        caller: caller.map(|caller| (&**caller).into()),
        certificate: None,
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
        let mut calls = guard(&self.0);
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
        let mut calls = guard(&self.0);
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
        guard(&self.calls.0).running.remove(&self.call);
    }
}

/// Handles the requests of peers that are not Raft messages.
pub(crate) struct Hooks {
    calls: Arc<OnceLock<Arc<dyn LocalCalls>>>,
    abandoned: AbandonedCalls,
    pub node: OnceLock<Weak<Inner>>,
}

impl Hooks {
    pub fn new(calls: Arc<OnceLock<Arc<dyn LocalCalls>>>) -> Self {
        Hooks { calls, abandoned: AbandonedCalls::default(), node: OnceLock::new() }
    }

    fn node(&self) -> Result<Node, tonic::Status> {
        let node = self.node.get().and_then(Weak::upgrade).map(|inner| Node { inner });
        node.ok_or_else(|| tonic::Status::unavailable("this node is starting"))
    }
}

#[tonic::async_trait]
impl PeerHooks for Hooks {
    async fn forward(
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
        let result = match self.calls.get() {
            _ if running.is_none() => {
                Err(tonic::Status::cancelled("the call was abandoned; nothing was changed"))
            }
            Some(calls) => match caller.as_ref().map(Principal::try_from).transpose() {
                Ok(caller) => {
                    let caller = caller.map(Arc::new);
                    let certificate = certificate.as_ref().map(Into::into);
                    let message = request.request.clone();
                    calls.call(method, message, request_id, caller, certificate, deadline).await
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

    fn give_up(&self, request: &peer::GiveUpRequest) {
        self.abandoned.add(identify(request.header.as_ref(), request.call));
    }

    async fn probe(&self, request: peer::ProbeRequest) -> peer::ProbeResponse {
        match self.node() {
            Ok(node) => {
                let has_entry = node.leader_has_entry(request.entry).await;
                peer::ProbeResponse { has_entry, ..node.own_state() }
            }
            // Without an incarnation in the response, the peer probes again.
            Err(_) => peer::ProbeResponse::default(),
        }
    }

    async fn join(
        &self,
        request: peer::JoinRequest,
        certificate: Option<&CertificateId>,
    ) -> Result<peer::JoinResponse, tonic::Status> {
        self.node()?.handle_join(request, certificate).await
    }

    async fn certify(
        &self,
        request: peer::CertifyRequest,
        certificate: &str,
        is_voter: bool,
    ) -> Result<peer::CertifyResponse, tonic::Status> {
        self.node()?.handle_certify(request, certificate, is_voter).await
    }

    async fn history(
        &self,
        request: peer::HistoryRequest,
    ) -> Result<peer::HistoryResponse, tonic::Status> {
        self.node()?.export_history(request).await.map_err(tonic::Status::unavailable)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn forwarded_call_carries_remaining_time() {
        let deadline = Instant::now() + Duration::from_secs(5);
        let left = || forwarded("/m", Bytes::new(), None, deadline).remaining_ms;
        assert_eq!(left(), 5_000);
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(left(), 3_000);
        tokio::time::advance(Duration::from_secs(4)).await;
        assert_eq!(left(), 0, "the deadline has passed");
    }

    /// Records the deadline of the last call.
    #[derive(Default)]
    struct Due(std::sync::Mutex<Option<Deadline>>);

    #[tonic::async_trait]
    impl LocalCalls for Due {
        async fn call(
            &self,
            _: &str,
            _: Bytes,
            _: &str,
            _: Option<Arc<Principal>>,
            _: Option<CertificateId>,
            deadline: Deadline,
        ) -> Result<Bytes, tonic::Status> {
            *self.0.lock().unwrap() = Some(deadline);
            Ok(Bytes::new())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_counts_from_arrival_of_the_call() {
        let due = Arc::new(Due::default());
        let hooks = Hooks::new(Arc::new(OnceLock::from(due.clone() as Arc<dyn LocalCalls>)));
        let arrived = Instant::now();
        let asked = forwarded("/m", Bytes::new(), None, arrived + Duration::from_secs(5));
        tokio::time::advance(Duration::from_secs(3)).await;
        hooks.forward(asked, arrived).await;
        assert_eq!(*due.0.lock().unwrap(), Some(arrived + Duration::from_secs(5)));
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
            _: Option<Arc<Principal>>,
            _: Option<CertificateId>,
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
        let hooks = Hooks::new(Arc::new(OnceLock::from(calls.clone() as Arc<dyn LocalCalls>)));
        let header = |session: &str| {
            Some(peer::Header { from_session: session.into(), ..Default::default() })
        };
        let forward = |session: &str, call| {
            let now = Instant::now();
            let asked = forwarded("/m", Bytes::new(), None, now + Duration::from_secs(9));
            hooks.forward(peer::ForwardRequest { header: header(session), call, ..asked }, now)
        };
        let gives_up =
            async { hooks.give_up(&peer::GiveUpRequest { header: header("a"), call: 7 }) };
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
