//! The objects that a caller can change, and the access tokens by which callers identify themselves.
//!
//! Each command in the log comes with its caller, which the receiving node has identified (see [`Origin::caller`]).
//! The node has also checked the role of the caller. The other rules depend on the table, so they are checked here, when
//! the command is applied:
//!
//! - A caller with a prefix of names can change only instances whose names begin with it.
//! - A caller with a worker can change only this worker, and allocations on it.
//! - A lease belongs to the caller that created it. Operators can use all leases.
//!
//! [`Origin::caller`]: super::Origin

use std::sync::Arc;

use imbl::OrdMap;
use portwarden_identity::{Principal, Role};

use super::claim::{Claim, Placement};
use super::command::Refusal;
use super::name::{InstanceName, LeaseId, Millis, WorkerName};
use super::state::State;

/// The objects that a command changes, as far as the scope of its caller restricts them.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// The names, leases and workers of these claims.
    Claims(&'a [Arc<Claim>]),
    /// An instance, and the lease to which it moves.
    Instance(&'a InstanceName, Option<LeaseId>),
    Worker(&'a WorkerName),
    Lease(LeaseId),
    /// No object that a scope restricts. The role of the caller is sufficient.
    Cluster,
}

/// Refuses a target that is outside the scope of the caller.
pub(super) fn check_access(
    state: &State,
    caller: &Principal,
    target: Target<'_>,
) -> Result<(), Refusal> {
    let access = Access { state, caller };
    match target {
        Target::Claims(claims) => claims.iter().try_for_each(|claim| access.claim(claim)),
        Target::Instance(name, lease) => access.instance(name).and_then(|()| access.lease(lease)),
        Target::Worker(worker) => access.worker(worker.as_str()),
        Target::Lease(id) => access.lease(Some(id)),
        Target::Cluster => Ok(()),
    }
}

struct Access<'a> {
    state: &'a State,
    caller: &'a Principal,
}

impl Access<'_> {
    fn denied(&self, what: String) -> Refusal {
        Refusal::Denied { caller: self.caller.name.clone(), what }
    }

    fn claim(&self, claim: &Claim) -> Result<(), Refusal> {
        self.instance(&claim.name)?;
        self.lease(claim.lease)?;
        match &claim.placement {
            Placement::Worker(worker) => self.worker(worker.as_str()),
            Placement::Select { .. } if self.caller.scope.worker.is_empty() => Ok(()),
            Placement::Select { .. } => {
                let worker = &self.caller.scope.worker;
                Err(self
                    .denied(format!("can use only worker {worker}, and no selection of workers")))
            }
        }
    }

    /// Checks the name of an instance, and the worker of its allocation if it has one.
    fn instance(&self, name: &InstanceName) -> Result<(), Refusal> {
        let scope = &self.caller.scope;
        if !scope.has_name(name.as_str()) {
            let what =
                format!("can use only names that begin with {:?}, and not {name}", scope.names);
            return Err(self.denied(what));
        }
        match self.state.allocation(name) {
            Some(held) if !scope.has_worker(held.worker.as_str()) => Err(self.denied(format!(
                "can use only worker {}, and {name} is on another one",
                scope.worker
            ))),
            _ => Ok(()),
        }
    }

    fn worker(&self, worker: &str) -> Result<(), Refusal> {
        let scope = &self.caller.scope;
        match scope.has_worker(worker) {
            true => Ok(()),
            false => {
                Err(self.denied(format!("can use only worker {}, and not {worker}", scope.worker)))
            }
        }
    }

    fn lease(&self, id: Option<LeaseId>) -> Result<(), Refusal> {
        match id.and_then(|id| self.state.lease(id)) {
            Some(lease) if !lease.belongs_to(self.caller) => Err(self
                .denied(format!("cannot use lease {}, which somebody else has created", lease.id))),
            _ => Ok(()),
        }
    }
}

impl super::Lease {
    /// Returns true if the caller can use this lease. A lease without an owner was granted without authentication, and
    /// everybody can use it.
    pub fn belongs_to(&self, caller: &Principal) -> bool {
        self.owner.as_ref().is_none_or(|owner| *owner == caller.name)
            || caller.role.allows(Role::Operator)
    }
}

/// The SHA-256 of the secret text of an access token.
pub type TokenHash = [u8; 32];

/// An access token, without its secret text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessToken {
    /// The caller that the token identifies. The token has the same name.
    pub principal: Arc<Principal>,
    pub hash: TokenHash,
    /// The time from which nodes refuse the token. They check it at each request; `apply` has no clock.
    pub expires_at: Option<Millis>,
    /// The leader's wall clock at the creation, for display only.
    pub created_at: Millis,
    pub created_by: Option<Arc<str>>,
}

/// The names of join tokens begin with this.
pub const JOIN_TOKENS: &str = "join:";

impl AccessToken {
    /// Returns the caller that the token identifies.
    ///
    /// Version 0.1.0 does not have the role `join`, and must be able to read the same log. So the table stores a join token as
    /// that of a reader, and its name tells the two apart. Its caller can change nothing, and so is never in the log.
    pub fn caller(&self) -> Arc<Principal> {
        let is_join_token =
            self.principal.role == Role::Reader && self.principal.name.starts_with(JOIN_TOKENS);
        match is_join_token {
            true => Arc::new(Principal { role: Role::Join, ..(*self.principal).clone() }),
            false => self.principal.clone(),
        }
    }
}

/// All access tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AccessTokens {
    by_hash: OrdMap<TokenHash, Arc<AccessToken>>,
    by_name: OrdMap<Arc<str>, Arc<AccessToken>>,
    /// The first token was created with the secret of a node. This works once.
    pub(super) bootstrapped: bool,
}

impl AccessTokens {
    pub fn with_hash(&self, hash: &TokenHash) -> Option<&Arc<AccessToken>> {
        self.by_hash.get(hash)
    }

    pub fn with_name(&self, name: &str) -> Option<&Arc<AccessToken>> {
        self.by_name.get(name)
    }

    /// The tokens in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<AccessToken>> {
        self.by_name.values()
    }

    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped
    }

    /// Restores the tokens of a snapshot. Fails if a name or a hash is there twice.
    pub fn restore(
        bootstrapped: bool,
        tokens: impl IntoIterator<Item = AccessToken>,
    ) -> Result<AccessTokens, String> {
        let mut restored = AccessTokens { bootstrapped, ..AccessTokens::default() };
        for token in tokens {
            let name = token.principal.name.clone();
            if restored.with_name(&name).or(restored.with_hash(&token.hash)).is_some() {
                return Err(format!("access token {name} is recorded twice"));
            }
            restored.insert(token);
        }
        Ok(restored)
    }

    /// Adds a token, whose name and hash must be new.
    pub(super) fn insert(&mut self, token: AccessToken) -> Arc<AccessToken> {
        let token = Arc::new(token);
        self.by_hash.insert(token.hash, token.clone());
        self.by_name.insert(token.principal.name.clone(), token.clone());
        token
    }

    pub(super) fn remove(&mut self, name: &str) -> bool {
        let removed = self.by_name.remove(name);
        removed.is_some_and(|token| self.by_hash.remove(&token.hash).is_some())
    }
}
