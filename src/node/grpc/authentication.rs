//! Identifies the caller of each request, before the request is read.
//!
//! A caller shows a certificate when it connects, or an access token in the header `authorization`
//! of each request. If it does both, the token counts. A connection that a machine relays has the
//! identity of its Unix user instead of that in the certificate. On a node without TLS, nobody is
//! identified, and every caller can use all methods.
//!
//! Each node looks tokens up in its own copy of the table, which can be behind the leader's:
//!
//! - **The token is unknown here.** It may be new. So the node first asks the leader for the newest
//!   revision, and waits until its own copy has reached it. If it cannot reach the leader, the call
//!   fails with `UNAVAILABLE`.
//! - **The token is known here, but may be revoked.** For calls that need the leader anyway, the
//!   node has asked it within the last [`TOKEN_CHECK_TTL`]. For other calls, such as stale reads,
//!   it checks its own copy again before it responds. So a response has no data that is newer than
//!   the revocation.
//!
//! The table also decides whether a certificate is accepted. A refused one is treated like an
//! unknown token. An accepted one needs no request to the leader, because the node that runs the
//! call checks it again in an up-to-date table.
//!
//! Concurrent calls share one request to the leader. Streams check their credential again every
//! [`STREAM_CHECK_INTERVAL`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use portwarden_identity::{CertificateId, Principal, Role};
use portwarden_listener::connections::Caller;
use portwarden_server::request_trace::{self, Stage};
use portwarden_server::{Deadline, why_refused};
use portwarden_table::TokenHash;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::AUTHORIZATION;

use super::api::Api;
use super::errors;

/// A call with an access token catches up with the leader if the node has not done so for this
/// long. This limits how long a revoked token still works.
const TOKEN_CHECK_TTL: Duration = Duration::from_millis(500);
/// How often a stream checks whether its token or its certificate is still valid.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// The caller of a request, and the access token or the certificate that has identified it.
#[derive(Debug, Clone)]
pub(super) struct Authenticated {
    pub caller: Caller,
    token: Option<TokenHash>,
    pub certificate: Option<CertificateId>,
}

impl Authenticated {
    /// The identity of all callers of a listener without TLS.
    pub const UNCHECKED: Authenticated =
        Authenticated { caller: Caller::Unchecked, token: None, certificate: None };
}

/// Returns the SHA-256 of the access token in a request, if it has one.
pub(super) fn token_of(headers: &HeaderMap) -> Option<TokenHash> {
    let value = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| Sha256::digest(token).into())
}

impl Api {
    /// Identifies the caller of a request. `shown` is the identity of its connection.
    pub(super) async fn identify(
        &self,
        shown: &Caller,
        certificate: Option<&CertificateId>,
        headers: &HeaderMap,
        deadline: Deadline,
    ) -> Result<Authenticated, Status> {
        match (shown, token_of(headers)) {
            (Caller::Unchecked, _) => Ok(Authenticated::UNCHECKED),
            (_, Some(token)) => {
                let caller = Caller::Known(self.find_token(&token, deadline).await?);
                Ok(Authenticated { caller, token: Some(token), certificate: None })
            }
            (Caller::Anonymous, None) if self.inner.is_local.load(Ordering::Relaxed) => {
                Err(Status::unauthenticated(
                    "`portwarden up` identifies its users at its Unix socket, which it prints at \
                     its start: omit --endpoints, or connect to unix:PATH_OF_THE_SOCKET",
                ))
            }
            (Caller::Anonymous, None) => Err(Status::unauthenticated(
                "this cluster needs a client certificate or an access token: use --ca with --cert \
                 and --key, or with --token-file",
            )),
            (Caller::Known(_), None) => {
                let caller = shown.clone();
                let certificate = certificate.cloned();
                let identity = Authenticated { caller, token: None, certificate };

                if self.check_valid(&identity).is_err() {
                    self.confirm_tokens(Instant::now(), deadline).await?;
                    self.check_valid(&identity)?;
                }
                Ok(identity)
            }
        }
    }

    /// Returns the caller with this token. Asks the leader before it refuses an unknown token.
    async fn find_token(
        &self,
        token: &TokenHash,
        deadline: Deadline,
    ) -> Result<Arc<Principal>, Status> {
        if self.inner.bootstrap_secret.get() == Some(token) {
            let name = "bootstrap".into();
            let role = Role::Bootstrap;
            return Ok(Arc::new(Principal { name, role, scope: Default::default() }));
        }
        if let Some(caller) = self.inner.node.token_caller(token) {
            return Ok(caller);
        }
        self.confirm_tokens(Instant::now(), deadline).await?;
        self.inner.node.token_caller(token).ok_or_else(token_refused)
    }

    /// Checks the token of a caller against a copy of the table that is at most [`TOKEN_CHECK_TTL`]
    /// behind the leader's.
    pub(super) async fn check_token(
        &self,
        identity: &Authenticated,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let Some(token) = identity.token else { return Ok(()) };
        if self.inner.bootstrap_secret.get() == Some(&token) {
            return Ok(());
        }
        let recently = Instant::now().checked_sub(TOKEN_CHECK_TTL).unwrap_or_else(Instant::now);
        self.confirm_tokens(recently, deadline).await?;
        self.check_valid(identity)
    }

    /// Checks that the credential still identifies this caller. It compares the whole identity,
    /// because an operator can revoke a token and create it again with another role.
    pub(super) fn check_valid(&self, identity: &Authenticated) -> Result<(), Status> {
        let node = &self.inner.node;
        match (&identity.token, &identity.certificate) {
            (Some(token), _)
                if node.token_caller(token).as_ref() != identity.caller.principal() =>
            {
                Err(token_refused())
            }
            (_, Some(certificate)) if !node.accepts(certificate) => {
                Err(certificate_refused(certificate))
            }
            _ => Ok(()),
        }
    }

    /// Returns once this node has all tokens that the leader had at the time `since`.
    async fn confirm_tokens(&self, since: Instant, deadline: Deadline) -> Result<(), Status> {
        let check = &self.inner.token_check;
        let is_confirmed = || check.confirmed_at.lock().is_some_and(|at| at >= since);
        if is_confirmed() {
            return Ok(());
        }
        let _stage = request_trace::enter(Stage::Read);
        let Ok(_turn) = timeout_at(deadline, check.turn.lock()).await else {
            return Err(errors::not_ready("the leader did not confirm the credential in time"));
        };
        // Another call may have asked the leader in the meantime.
        if is_confirmed() {
            return Ok(());
        }
        let began = Instant::now();
        // The box keeps the large future of the dispatcher out of the future of every call, because
        // few calls need it.
        Box::pin(self.reach_newest_revision(true, deadline)).await?;
        *check.confirmed_at.lock() = Some(began);
        Ok(())
    }

    /// Waits until a stream must end although its client still reads it, and returns the reason:
    /// this node stops, or the credential of the client has expired or was revoked.
    pub(super) async fn wait_for_stream_end(self, identity: Authenticated) -> Status {
        let refused = async {
            loop {
                match self.check_valid(&identity) {
                    Ok(()) => sleep(STREAM_CHECK_INTERVAL).await,
                    Err(why) => return why,
                }
            }
        };
        tokio::select! {
            () = self.stopping() => errors::not_ready("this node is stopping"),
            why = refused => why,
        }
    }
}

fn token_refused() -> Status {
    Status::unauthenticated("the access token is wrong, was revoked or has expired")
}

pub(super) fn certificate_refused(certificate: &CertificateId) -> Status {
    Status::unauthenticated(why_refused(certificate))
}
