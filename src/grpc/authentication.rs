//! Identifies the caller of each request, before the request is read.
//!
//! A caller shows a certificate when it connects, or an access token in the header `authorization` of each request. If it
//! does both, the token counts. A connection that a machine relays has the identity of its Unix user instead of that in the
//! certificate. On a node without TLS, nobody is identified, and every caller can use all methods.
//!
//! Each node looks tokens up in its own copy of the table, which can be behind the leader's:
//!
//! - **The token is unknown here.** It may be new. So the node first asks the leader for the newest revision, and waits
//!   until its own copy has reached it. If it cannot reach the leader, the call fails with `UNAVAILABLE`.
//! - **The token is known here, but may be revoked.** For calls that need the leader anyway, the node has asked it within
//!   the last [`TOKEN_CHECK_TTL`]. For other calls, such as stale reads, no check is necessary: the node has no data
//!   that is newer than the revocation.
//!
//! Concurrent calls share one request to the leader. Streams check their token again every [`STREAM_CHECK_INTERVAL`].

use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

use portwarden_identity::{Principal, Role};
use portwarden_net::connections::Caller;
use portwarden_runtime::guard;
use portwarden_server::Deadline;
use portwarden_table::{OWNERS_LEVEL, TokenHash};
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::AUTHORIZATION;
use tracing::warn;

use super::api::Api;
use super::errors;

/// How long ago the node may have asked the leader about revoked tokens.
const TOKEN_CHECK_TTL: Duration = Duration::from_millis(500);
/// How often a stream checks whether its token is still valid.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// The caller of a request, and the access token that it has shown.
#[derive(Debug, Clone)]
pub(super) struct Identity {
    pub caller: Caller,
    token: Option<TokenHash>,
}

impl Identity {
    /// The identity of all callers of a listener without TLS.
    pub const UNCHECKED: Identity = Identity { caller: Caller::Unchecked, token: None };
}

/// Returns the SHA-256 of the access token in a request, if it has one.
pub(super) fn token_of(headers: &HeaderMap) -> Option<TokenHash> {
    let value = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| Sha256::digest(token).into())
}

impl Api {
    /// Identifies the caller of a request. `shown` is the identity in the certificate of its connection, and `user`
    /// the Unix user of a relayed one.
    pub(super) async fn identify(
        &self,
        shown: &Caller,
        user: Option<&Arc<Principal>>,
        headers: &HeaderMap,
        deadline: Deadline,
    ) -> Result<Identity, Status> {
        match (shown, token_of(headers)) {
            (Caller::Unchecked, _) => Ok(Identity::UNCHECKED),
            (_, Some(token)) => {
                let caller = Caller::Known(self.find_token(&token, deadline).await?);
                Ok(Identity { caller, token: Some(token) })
            }
            (Caller::Anonymous, None) if self.is_local() => self.admit_anonymous(deadline).await,
            (Caller::Anonymous, None) => Err(Status::unauthenticated(
                "this cluster needs a client certificate or an access token: use --ca with --cert and --key, \
                 or with --token-file",
            )),
            (Caller::Known(certified), None) => {
                let caller = user.map_or_else(|| certified.clone(), |user| self.limit_user(user));
                Ok(Identity { caller: Caller::Known(caller), token: None })
            }
        }
    }

    fn is_local(&self) -> bool {
        self.inner.is_local.load(Ordering::Relaxed)
    }

    /// Admits a client that has used `portwarden up` without an identity before an upgrade, until the feature level is
    /// raised.
    async fn admit_anonymous(&self, deadline: Deadline) -> Result<Identity, Status> {
        static WARNING: Once = Once::new();
        let level = || self.inner.node.feature_level();
        if level() < OWNERS_LEVEL {
            // After a restart, the node may not have applied the entry that raises the level yet.
            Box::pin(self.reach_newest_revision(true, deadline)).await?;
        }
        if level() >= OWNERS_LEVEL {
            return Err(Status::unauthenticated(
                "`portwarden up` identifies its users at its Unix socket, which it prints at its start: omit \
                 --endpoints, or connect to unix:PATH_OF_THE_SOCKET",
            ));
        }
        WARNING.call_once(|| {
            warn!(
                "admitted a client without an identity, so every local user can change everything; move all clients to \
                 the socket, and then run `portwarden member set-feature-level {OWNERS_LEVEL}`"
            );
        });
        Ok(Identity::UNCHECKED)
    }

    /// Makes a user a reader while the table does not protect the allocations of others. A node that admits anonymous
    /// clients gains nothing from that.
    fn limit_user(&self, user: &Arc<Principal>) -> Arc<Principal> {
        let is_safe = self.is_local() || self.inner.node.feature_level() >= OWNERS_LEVEL;
        if is_safe || !user.is_limited_to_own() {
            return user.clone();
        }
        let (name, scope) = (user.name.clone(), Default::default());
        Arc::new(Principal { name, role: Role::Reader, scope })
    }

    /// Returns the caller with this token. Asks the leader before it refuses an unknown token.
    async fn find_token(
        &self,
        token: &TokenHash,
        deadline: Deadline,
    ) -> Result<Arc<Principal>, Status> {
        if self.inner.bootstrap_secret.get() == Some(token) {
            let (name, role) = ("bootstrap".into(), Role::Bootstrap);
            return Ok(Arc::new(Principal { name, role, scope: Default::default() }));
        }
        if let Some(caller) = self.inner.node.token_caller(token) {
            return Ok(caller);
        }
        self.confirm_tokens(Instant::now(), deadline).await?;
        self.inner.node.token_caller(token).ok_or_else(token_refused)
    }

    /// Checks that the token of a caller was not revoked shortly ago.
    pub(super) async fn check_token(
        &self,
        identity: &Identity,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let Some(token) = identity.token else { return Ok(()) };
        if self.inner.bootstrap_secret.get() == Some(&token) {
            return Ok(());
        }
        let recently = Instant::now().checked_sub(TOKEN_CHECK_TTL).unwrap_or_else(Instant::now);
        self.confirm_tokens(recently, deadline).await?;
        match self.is_valid(identity) {
            true => Ok(()),
            false => Err(token_refused()),
        }
    }

    /// Returns whether the token still identifies this caller. It can also have been created again with another role.
    fn is_valid(&self, Identity { caller, token }: &Identity) -> bool {
        let find = |token: &TokenHash| self.inner.node.token_caller(token);
        token.as_ref().is_none_or(|token| find(token).as_ref() == caller.principal())
    }

    /// Returns once this node has all tokens that the leader had at the time `since`.
    async fn confirm_tokens(&self, since: Instant, deadline: Deadline) -> Result<(), Status> {
        let check = &self.inner.token_check;
        let is_confirmed = || guard(&check.confirmed_at).is_some_and(|at| at >= since);
        if is_confirmed() {
            return Ok(());
        }
        let Ok(_turn) = timeout_at(deadline, check.turn.lock()).await else {
            return Err(errors::not_ready("the leader did not confirm the access token in time"));
        };
        // Another call may have asked the leader in the meantime.
        if is_confirmed() {
            return Ok(());
        }
        let began = Instant::now();
        // Few calls get here. The box keeps the dispatcher out of the future of all others.
        Box::pin(self.reach_newest_revision(true, deadline)).await?;
        *guard(&check.confirmed_at) = Some(began);
        Ok(())
    }

    /// Waits until a stream must end although its client still reads it, and returns the reason: this node stops, or
    /// the token of the client has expired or was revoked.
    pub(super) async fn wait_for_stream_end(self, identity: Identity) -> Status {
        let token_ended = async {
            while identity.token.is_none() || self.is_valid(&identity) {
                sleep(STREAM_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.stopping() => errors::not_ready("this node is stopping"),
            () = token_ended => token_refused(),
        }
    }
}

fn token_refused() -> Status {
    Status::unauthenticated("the access token is wrong, was revoked or has expired")
}
