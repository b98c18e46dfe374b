//! Tries a new connection to each other member, for `status` (decision 12).
//!
//! An open connection outlives the certificates and the firewall rules under which it was made. So
//! only a new one shows whether two members could still connect after a restart. An attempt has no
//! effect on the open connections, whatever its outcome.
//!
//! Each connection also carries a large message in both directions. If the MTU of a link is wrong,
//! heartbeats and probes arrive, and only large packets vanish.
//!
//! Every reader can request the status, so concurrent checks share their attempts. A result counts
//! only for the checks that had begun before the attempt.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use portwarden_dialer::error::{causes, nobody_listens};
use portwarden_listener::tls::RefusedCertificate;
use portwarden_proto::peer::connection_attempt::Outcome;
use portwarden_proto::peer::peer_client::PeerClient as Rpc;
use portwarden_proto::{ms, peer as proto};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::{Lane, PeerNetwork, REFUSAL_KEY, connect};
use crate::identity::RefusalKind;
use crate::types::NodeId;

/// Minimum time between two attempts of this node, on average over all members. It bounds the
/// handshakes and the closed sockets that a flood of status requests causes.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);
/// The longest timeout that another member can request.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of the large message. It fills a jumbo frame of 9 000 bytes.
const LARGE_MESSAGE_BYTES: usize = 16 << 10;

/// The attempts to each member. Each lock admits one attempt at a time.
#[derive(Debug, Default)]
pub(super) struct Attempts(Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<LastAttempt>>>>);

#[derive(Debug, Default)]
struct LastAttempt {
    began: Option<Instant>,
    /// `None` if the attempt was cancelled.
    result: Option<Result<(), Failure>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Failure {
    outcome: Outcome,
    why: String,
}

impl Failure {
    fn unreachable(why: impl Into<String>) -> Failure {
        Failure { outcome: Outcome::Unreachable, why: why.into() }
    }
}

impl Attempts {
    /// Returns the result of `attempt`, or of a concurrent one to the same member.
    async fn share(
        &self,
        target: NodeId,
        attempt: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let asked = Instant::now();
        let last = self.0.lock().entry(target).or_default().clone();
        let mut last = last.lock().await;
        if let Some(result) = &last.result
            && last.began > Some(asked)
        {
            return result.clone();
        }

        if let Some(began) = last.began {
            let interval = ATTEMPT_INTERVAL * self.0.lock().len() as u32;
            sleep(interval.saturating_sub(began.elapsed())).await;
        }
        *last = LastAttempt { began: Some(Instant::now()), result: None };
        let result = attempt.await;
        last.result = Some(result.clone());
        result
    }
}

impl PeerNetwork {
    /// Tries a new connection to each other member, for at most `limit`.
    pub async fn check_connections(&self, limit: Duration) -> proto::ConnectionCheck {
        let members = self.identities.other_members();
        self.attempts.0.lock().retain(|id, _| members.iter().any(|(member, _)| member == id));

        let attempts = members.into_iter().map(|(id, peer)| self.check_connection(id, peer, limit));
        let attempts = join_all(attempts).await;
        let certificate = self.dial.tls.as_ref().map(|tls| tls.server.name().to_string());
        proto::ConnectionCheck { certificate: certificate.unwrap_or_default(), attempts }
    }

    async fn check_connection(
        &self,
        target: NodeId,
        peer: String,
        limit: Duration,
    ) -> proto::ConnectionAttempt {
        let limit = limit.min(CHECK_TIMEOUT);
        // An attempt can wait twice, and this check can have to wait for another attempt first.
        let patience = limit / 5;
        let attempt = self.attempts.share(target, self.try_connection(target, &peer, patience));
        let (outcome, why) = match timeout(limit, attempt).await {
            Ok(Ok(())) => (Outcome::Connected, String::new()),
            Ok(Err(Failure { outcome, why })) => (outcome, why),
            Err(_) => (Outcome::Unreachable, "no response".into()),
        };

        // The links cover the voters, and the replication of a leader also covers the learners.
        let without_entries = self.failing.lock().get(&target).map(|held| held.since.elapsed());
        let silent_for = self.links.silent_for(target).or(without_entries);
        proto::ConnectionAttempt {
            target,
            peer,
            outcome: outcome.into(),
            why,
            silent_for_ms: silent_for.map_or(0, ms),
            is_calling: self.links.is_calling(target),
        }
    }

    /// Opens a connection, and sends a large message over it.
    ///
    /// A missing response alone proves nothing, because the member may have paused or stopped. So
    /// the message counts as lost only if a later, small one has overtaken it by `patience`.
    async fn try_connection(
        &self,
        target: NodeId,
        peer: &str,
        patience: Duration,
    ) -> Result<(), Failure> {
        let mut rpc = self.open_connection(target, peer).await?;

        let arrived = async {
            if rpc.probe(self.echo_request(target, LARGE_MESSAGE_BYTES)).await.is_err() {
                pending::<()>().await;
            }
        };
        let overtaken = async {
            sleep(patience).await;
            self.open_connection(target, peer).await?;
            sleep(patience).await;
            let why = "large messages are lost; check the MTU".into();
            Err(Failure { outcome: Outcome::LargeMessageLost, why })
        };
        tokio::select! {
            biased;
            () = arrived => Ok(()),
            failure = overtaken => failure,
        }
    }

    fn echo_request(&self, target: NodeId, bytes: usize) -> proto::ProbeRequest {
        let header = Some(self.identities.header(target));
        proto::ProbeRequest { header, echo: Some(vec![0; bytes].into()), ..Default::default() }
    }

    /// Connects as Raft does, and sends a small probe, for which the member checks this node's
    /// identity.
    async fn open_connection(&self, target: NodeId, peer: &str) -> Result<Rpc<Channel>, Failure> {
        let channel = connect(peer, &self.dial_for(Lane::Raft)).map_err(Failure::unreachable)?;
        let mut rpc = Rpc::new(channel);
        let Err(status) = rpc.probe(self.echo_request(target, 0)).await else { return Ok(rpc) };

        if nobody_listens(&status) {
            return Err(Failure::unreachable("connection refused"));
        }
        let Some(cause) = causes(&status).last().map(ToString::to_string) else {
            return Err(read_refusal(&status));
        };
        let Some(tls) = &self.dial.tls else { return Err(Failure::unreachable(cause)) };

        // The HTTP/2 library often reports a TLS alert only as a closed connection.
        Err(match tls.refused_certificate(peer).await {
            Some(RefusedCertificate::Own(why)) => {
                Failure { outcome: Outcome::CallerCertificateRefused, why }
            }
            Some(RefusedCertificate::OfPeer(why)) => {
                Failure { outcome: Outcome::TargetCertificateRefused, why }
            }
            None => Failure::unreachable(cause),
        })
    }
}

fn read_refusal(status: &Status) -> Failure {
    let kind = status.metadata().get(REFUSAL_KEY).and_then(|kind| kind.to_str().ok());
    let outcome = if kind == Some(RefusalKind::SenderCertificate.on_wire()) {
        Outcome::CallerCertificateRefused
    } else if kind == Some(RefusalKind::Cluster.on_wire()) {
        Outcome::OtherCluster
    } else {
        Outcome::Unreachable
    };
    Failure { outcome, why: status.message().into() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checks_share_only_attempts_that_begin_after_them() {
        let (attempts, count) = (Attempts::default(), Cell::new(0));
        let check = async |delay_ms| {
            sleep(Duration::from_millis(delay_ms)).await;
            let attempt = async {
                count.set(count.get() + 1);
                sleep(Duration::from_millis(200)).await;
                Ok(())
            };
            assert_eq!(attempts.share(2, attempt).await, Ok(()));
        };

        join_all((0..100).map(&check)).await;
        assert_eq!(count.get(), 2);
        check(0).await;
        assert_eq!(count.get(), 3, "a later check makes its own attempt");
    }
}
