//! Takes a unary request to the node that its [`Route`](super::handler::Route) names.
//!
//! The node that receives a request parses and checks it. It answers most reads itself. It forwards
//! the other requests to the leader, which never forwards them again. The deadline of the caller,
//! less a small margin for the response, limits all of this.
//!
//! An attempt at the leader may end without a result. The dispatcher then acts as follows:
//!
//! | attempt | write | read |
//! |---|---|---|
//! | this node or the peer is not the leader; the request was not sent | retried within the deadline | retried |
//! | the connection broke; a silent leader was replaced; the outcome is unknown at the leader | `OUTCOME_UNKNOWN`, never retried here | retried |
//! | the node is not ready or overloaded, or the deadline passed before the command was proposed | returned: nothing was changed | the same |
//! | the table answered, also with a refusal | returned | returned |

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use portwarden_proto::Reason;
use portwarden_proto::methods::MethodInfo;
use portwarden_server::request_trace::{self, Stage};
use portwarden_server::{CallError, Deadline, ForwardError, NodeId, Sender};
use prost::bytes::Bytes;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::api::{Api, Context};
use super::authentication::certificate_refused;
use super::errors::{self, Failure, has_reason};

/// The backoff between attempts while no leader is known. It doubles each time, up to
/// [`LONGEST_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
const LONGEST_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs a request on this node, and returns its encoded response. The dispatcher calls it once for
/// each attempt here.
pub(super) type RunLocally<'a> = dyn Fn() -> BoxFuture<'a, Result<Bytes, Failure>> + Sync + 'a;

impl Api {
    /// Runs a request on the leader, with retries within the deadline. It calls `run` if this node
    /// leads, and forwards the encoded `request` otherwise.
    pub(super) async fn dispatch(
        &self,
        method: MethodInfo,
        request: Bytes,
        run: &RunLocally<'_>,
        context: &Context,
    ) -> Result<Bytes, Status> {
        // Do not execute a write whose caller has already given up, for example because this
        // process was suspended. The caller may have completed it over another node. The server
        // drops this future in that case, at this yield at the latest.
        if method.writes() {
            tokio::task::yield_now().await;
        }
        self.retry(method, context.deadline, || self.attempt(method, &request, run, context)).await
    }

    /// Runs a linearizable read on this node, or on the leader if this node cannot catch up.
    pub(super) async fn dispatch_read(
        &self,
        method: MethodInfo,
        request: Bytes,
        run: &RunLocally<'_>,
        context: &Context,
    ) -> Result<Bytes, Status> {
        match self.run_read(run, context).await {
            Err(Failure::Call(CallError::NotLeader { .. })) => {
                let run = || self.run_read(run, context).boxed();
                Box::pin(self.dispatch(method, request, &run, context)).await
            }
            result => Ok(result?),
        }
    }

    /// Runs a linearizable read on this node. It checks the certificate of the caller afterwards,
    /// because only then has this node applied every revocation that was acknowledged before the
    /// read.
    pub(super) async fn run_read(
        &self,
        run: &RunLocally<'_>,
        context: &Context,
    ) -> Result<Bytes, Failure> {
        match (run().await, &context.certificate) {
            (Err(Failure::Call(error)), _) => Err(Failure::Call(error)),
            (_, Some(certificate)) if !self.inner.node.accepts(certificate) => {
                Err(Failure::Status(certificate_refused(certificate)))
            }
            (result, _) => result,
        }
    }

    /// Forwards the request for a later page to the node that has the listing. So a load balancer
    /// can send each page to another node.
    pub(super) async fn forward_page(
        &self,
        to: NodeId,
        method: MethodInfo,
        request: Bytes,
        context: &Context,
    ) -> Result<Bytes, Status> {
        match self.forward(to, method, request, context).await {
            Attempt::Done(result) => result,
            Attempt::Retry { .. } => Err(errors::page_expired()),
        }
    }

    /// Retries an attempt until it has a result. The backoff ends early if another node becomes the
    /// leader.
    pub(super) async fn retry<F: Future<Output = Attempt>>(
        &self,
        method: MethodInfo,
        deadline: Deadline,
        mut attempt: impl FnMut() -> F,
    ) -> Result<Bytes, Status> {
        let mut backoff = FIRST_RETRY_DELAY;
        loop {
            let (tried, why) = match attempt().await {
                Attempt::Done(result) => return result,
                Attempt::Retry { tried, why } => (tried, why),
            };
            if Instant::now() + backoff >= deadline {
                return Err(errors::not_ready(&format!(
                    "no leader accepted the request within the timeout ({why})"
                )));
            }

            tracing::debug!(method = method.path, tried, why, "waiting for a leader");
            let _stage = request_trace::enter(Stage::NoLeader);
            tokio::select! {
                () = sleep(backoff) => backoff = (backoff * 2).min(LONGEST_RETRY_DELAY),
                () = self.inner.node.led_by_another(tried) => backoff = FIRST_RETRY_DELAY,
            }
        }
    }

    /// Runs a request on this node, which is presumed to lead. It checks the certificate of the
    /// caller again, because the request may come from a follower that has not applied its
    /// revocation yet.
    pub(super) async fn run_as_leader(
        &self,
        run: &RunLocally<'_>,
        context: &Context,
    ) -> Result<Bytes, Failure> {
        if let Some(certificate) = &context.certificate
            && !self.inner.node.confirm_certificate(certificate, context.deadline).await?
        {
            return Err(Failure::Status(certificate_refused(certificate)));
        }
        run().await
    }

    /// Makes one attempt at the presumed leader.
    async fn attempt(
        &self,
        method: MethodInfo,
        request: &Bytes,
        run: &RunLocally<'_>,
        context: &Context,
    ) -> Attempt {
        let node = &self.inner.node;
        match node.route(context.deadline).await {
            Ok(None) => Attempt::local(method, node.id(), self.run_as_leader(run, context).await),
            // The future of a gRPC client is large. The box keeps it out of the future of the calls
            // that are not forwarded.
            Ok(Some(peer)) => {
                Box::pin(self.forward_to_leader(peer, method, request.clone(), context)).await
            }
            Err(error) => Attempt::Done(Err(errors::call(error))),
        }
    }

    /// Forwards a request, and stops waiting after a failover. The connection to a leader without
    /// power would only time out seconds after the election.
    async fn forward_to_leader(
        &self,
        leader: NodeId,
        method: MethodInfo,
        request: Bytes,
        context: &Context,
    ) -> Attempt {
        tokio::select! {
            biased;
            attempt = self.forward(leader, method, request, context) => attempt,
            () = self.inner.node.wait_for_failover(leader) => {
                let why = "it stopped responding, and another leader was elected";
                Attempt::forwarded(method, leader, Err(ForwardError::Broken(why.into())))
            }
        }
    }

    async fn forward(
        &self,
        to: NodeId,
        method: MethodInfo,
        request: Bytes,
        context: &Context,
    ) -> Attempt {
        tracing::debug!(to, "forwarding the request");
        let sender = Sender {
            caller: context.caller.principal().cloned(),
            certificate: context.certificate.clone(),
            guard: context.guard,
        };
        let sent = self.inner.node.forward(to, method.path, request, sender, context.deadline);
        Attempt::forwarded(method, to, sent.await)
    }
}

/// The end of one attempt. The table in the module documentation has the rules.
pub(super) enum Attempt {
    Done(Result<Bytes, Status>),
    /// A retry is safe: the request was not executed, or it is a read.
    Retry {
        tried: NodeId,
        why: String,
    },
}

impl Attempt {
    /// Classifies the result of a request that this node ran itself.
    pub fn local(method: MethodInfo, node: NodeId, result: Result<Bytes, Failure>) -> Attempt {
        let retry = |why| Attempt::Retry { tried: node, why };
        match result {
            Err(Failure::Call(CallError::NotLeader { .. })) => {
                retry("this node is no longer the leader".into())
            }
            Err(Failure::Call(CallError::Unknown(why))) if !method.writes() => retry(why),
            result => Attempt::Done(result.map_err(Status::from)),
        }
    }

    /// Classifies the result of a request that this node forwarded to a peer.
    pub fn forwarded(
        method: MethodInfo,
        peer: NodeId,
        result: Result<Result<Bytes, Status>, ForwardError>,
    ) -> Attempt {
        let retry = |why| Attempt::Retry { tried: peer, why };
        match result {
            Ok(Err(status)) if has_reason(&status, Reason::NotLeader) => {
                retry(format!("node {peer} is not the leader"))
            }
            Ok(Err(status)) if !method.writes() && has_reason(&status, Reason::OutcomeUnknown) => {
                retry(status.message().to_string())
            }
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                let why = format!("node {peer} is too old for {}; upgrade all nodes", method.path);
                Attempt::Done(Err(Status::unimplemented(why)))
            }
            Ok(answer) => Attempt::Done(answer),
            Err(ForwardError::NotSent(why)) => retry(format!("cannot reach node {peer}: {why}")),
            Err(ForwardError::Broken(why)) => {
                let why = format!("the connection to node {peer} broke: {why}");
                if method.writes() {
                    Attempt::Done(Err(errors::outcome_unknown(&why)))
                } else {
                    retry(why)
                }
            }
        }
    }
}
