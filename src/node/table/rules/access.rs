//! Rules for callers: the objects that they can change, and the creation, revocation and
//! confirmation of their credentials.
//!
//! Each command in the log comes with its caller, which the receiving node has identified (see
//! [`Origin::caller`]). The node has also checked the role of the caller. The other rules depend on
//! the table, so they are checked here, when the command is applied:
//!
//! - A caller with a prefix of names can change only instances whose names begin with it.
//! - A caller with a worker can change only this worker, and allocations on it.
//! - A lease belongs to the caller that created it. Operators can use all leases.
//! - A Unix user can change only the allocations and leases that it has created, unless it is an
//!   operator.
//! - A caller can revoke a lease only if all allocations on it are in its scope.
//!
//! [`Origin::caller`]: crate::Origin

use std::iter::once;
use std::sync::Arc;

use portwarden_identity::{Principal, Role};

use super::change::{Change, check_room};
use crate::command::outcome::{Event, Outcome};
use crate::command::properties::Target;
use crate::command::refusal::Refusal;
use crate::limits::{ACCESS_TOKENS_MAX, CERTIFICATES_MAX};
use crate::state::State;
use crate::state::access_tokens::{AccessToken, TokenHash};
use crate::values::allocation::Lease;
use crate::values::claim::{Claim, Placement};
use crate::values::names::{InstanceName, LeaseId, Millis, WorkerName};
use crate::values::request::Request;
use crate::values::unconfirmed::{Credential, Unconfirmed};

/// Refuses a target that is outside the scope of the caller.
pub(crate) fn check_access(
    state: &State,
    caller: &Principal,
    target: Target<'_>,
) -> Result<(), Refusal> {
    let access = Access { state, caller };
    match target {
        Target::Claims(claims, wait) => {
            for claim in claims.iter() {
                access.claim(claim)?;
            }
            access.lease(wait)
        }
        Target::Uids(claims) => {
            claims.iter().try_for_each(|(name, _)| access.instance(name).and(access.owner(name)))
        }
        Target::Instance(name, lease) => {
            access.instance(name)?;
            access.owner(name)?;
            access.lease(lease)
        }
        Target::Worker(worker) => access.worker(worker.as_str()),
        Target::Lease(id) => access.lease(Some(id)).and_then(|()| access.allocations_on(id)),
        Target::Cluster => Ok(()),
    }
}

struct Access<'a> {
    state: &'a State,
    caller: &'a Principal,
}

impl Access<'_> {
    fn denied(&self, what: String) -> Refusal {
        Refusal::no_access(self.caller.name.clone(), what)
    }

    fn claim(&self, claim: &Claim) -> Result<(), Refusal> {
        self.instance(&claim.name)?;

        let scope = &self.caller.scope;
        if let Some(slot) = &claim.slot
            && !scope.has_name(slot.as_str())
        {
            let what =
                format!("can use only slots that begin with {:?}, and not {slot}", scope.names);
            return Err(self.denied(what));
        }

        self.lease(claim.lease)?;
        match &claim.placement {
            Placement::Worker(worker) => self.worker(worker.as_str()),
            Placement::Select { .. } if self.caller.scope.worker.is_empty() => Ok(()),
            Placement::Select { .. } => {
                let worker = &self.caller.scope.worker;
                let what = format!("can use only worker {worker}, and no selection of workers");
                Err(self.denied(what))
            }
        }
    }

    /// Checks the name of an instance, and the worker of its allocation or waiting claim if it has
    /// one. A waiting gang changes only as a whole, so all of its claims count.
    fn instance(&self, name: &InstanceName) -> Result<(), Refusal> {
        let scope = &self.caller.scope;
        let waiting = if scope.names.is_empty() { None } else { self.state.request(name) };
        let gang = waiting.into_iter().flat_map(|request| &request.claims).map(|claim| &claim.name);
        if let Some(name) = once(name).chain(gang).find(|name| !scope.has_name(name.as_str())) {
            let what =
                format!("can use only names that begin with {:?}, and not {name}", scope.names);
            return Err(self.denied(what));
        }
        if self.state.is_elsewhere(self.caller, name) {
            let what =
                format!("can use only worker {}, and {name} is on another one", scope.worker);
            return Err(self.denied(what));
        }
        Ok(())
    }

    /// Checks the creator of the allocation or waiting request with this name, if there is one.
    fn owner(&self, name: &InstanceName) -> Result<(), Refusal> {
        if !self.caller.is_limited_to_own() {
            return Ok(());
        }
        let allocated = self.state.allocation(name).map(|held| &held.grant.by);
        match allocated.or_else(|| Some(&self.state.request(name)?.requested_by)) {
            Some(creator) if !may_change(self.caller, creator.as_ref()) => {
                let owner = creator.as_deref().unwrap_or("the administrators");
                Err(self.denied(format!("cannot change {name}, which belongs to {owner}")))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the allocations on a lease are in the scope of the caller. The lease may have no
    /// owner, or belong to the same user on another machine.
    fn allocations_on(&self, id: LeaseId) -> Result<(), Refusal> {
        let names = self.state.lease(id).into_iter().flat_map(|lease| lease.allocations.keys());
        let waiting = self.state.queue.on_lease(id).flat_map(|request| &request.claims);
        names.chain(waiting.map(|claim| &claim.name)).try_for_each(|name| self.instance(name))
    }

    fn worker(&self, worker: &str) -> Result<(), Refusal> {
        let scope = &self.caller.scope;
        if scope.has_worker(worker) {
            return Ok(());
        }
        Err(self.denied(format!("can use only worker {}, and not {worker}", scope.worker)))
    }

    fn lease(&self, id: Option<LeaseId>) -> Result<(), Refusal> {
        match id.and_then(|id| self.state.lease(id)) {
            Some(lease) if !self.state.may_use(self.caller, lease) => {
                let is_own = lease.owner.as_ref() == Some(&self.caller.name);
                let why =
                    if is_own { "is in use on another worker" } else { "another caller owns" };
                Err(self.denied(format!("cannot use lease {}, which {why}", lease.id)))
            }
            _ => Ok(()),
        }
    }
}

/// Whether the caller may change an allocation or request that `creator` has made. Only Unix users
/// without the role of an operator are limited to their own.
pub(crate) fn may_change(caller: &Principal, creator: Option<&Arc<str>>) -> bool {
    !caller.is_limited_to_own() || creator == Some(&caller.name)
}

impl State {
    /// Returns true if the scope and the ownership allow the caller to change the allocation or
    /// request with this name.
    pub fn is_accessible(&self, caller: &Principal, name: &InstanceName) -> bool {
        check_access(self, caller, Target::Instance(name, None)).is_ok()
    }

    /// Returns true if the caller is limited to one worker, and the allocation with this name is on
    /// another one, or the waiting request could be placed on another one.
    fn is_elsewhere(&self, caller: &Principal, name: &InstanceName) -> bool {
        let is_in_scope = |worker: &WorkerName| caller.scope.has_worker(worker.as_str());
        let waits_elsewhere = |request: &Arc<Request>| {
            request.claims.iter().any(|claim| !claim.placement.worker().is_some_and(is_in_scope))
        };
        !caller.scope.worker.is_empty()
            && (self.allocation(name).is_some_and(|held| !is_in_scope(&held.worker))
                || self.request(name).is_some_and(waits_elsewhere))
    }

    /// Returns true if the caller can use this lease. A lease without an owner was granted without
    /// authentication, and every token and certificate can use it.
    ///
    /// Root on a worker's machine can become any user there. So such a user cannot use a lease
    /// whose first allocation or first waiting request is on another worker.
    pub fn may_use(&self, caller: &Principal, lease: &Lease) -> bool {
        let is_elsewhere = || {
            let allocated = lease.allocations.keys().take(1);
            let waiting = self.queue.on_lease(lease.id).flat_map(|request| &request.claims).take(1);
            let mut names = allocated.chain(waiting.map(|claim| &claim.name));
            names.any(|name| self.is_elsewhere(caller, name))
        };
        if caller.is_limited_to_own() && is_elsewhere() {
            return false;
        }
        match &lease.owner {
            Some(owner) => *owner == caller.name || caller.role.allows(Role::Operator),
            None => !caller.is_limited_to_own(),
        }
    }
}

impl Change<'_> {
    /// Creates an access token. A retry returns the existing one.
    pub(crate) fn create_access_token(
        &mut self,
        principal: &Arc<Principal>,
        hash: TokenHash,
        expires_at: Option<Millis>,
        bootstrap: bool,
    ) -> Result<Outcome, Refusal> {
        let tokens = &self.state.access_tokens;
        if let Some(held) = tokens.with_name(&principal.name).or(tokens.with_hash(&hash)) {
            let is_repeated =
                held.principal == *principal && (held.hash, held.expires_at) == (hash, expires_at);
            return if is_repeated {
                Ok(Outcome::AccessToken(held.clone()))
            } else if bootstrap && tokens.bootstrapped {
                Err(Refusal::Bootstrapped)
            } else {
                Err(Refusal::AccessTokenTaken { name: principal.name.clone() })
            };
        }

        if bootstrap && tokens.bootstrapped {
            return Err(Refusal::Bootstrapped);
        }
        check_room("access tokens", tokens.len(), 1, ACCESS_TOKENS_MAX)?;

        let created_at = self.at;
        let created_by = self.by();
        let principal = principal.clone();
        let name = principal.name.clone();
        let token = AccessToken { principal, hash, expires_at, created_at, created_by };

        let token = self.state.access_tokens.insert(token);
        self.state.access_tokens.bootstrapped |= bootstrap;
        if self.state.is_unconfirmed(Credential::Token, &name) {
            // The inherited token with this name was revoked.
            Arc::make_mut(&mut self.state.unconfirmed).tokens.remove(&name);
        }
        self.events.push(Event::AccessToken { name, revoked: false });
        Ok(Outcome::AccessToken(token))
    }

    pub(crate) fn revoke_access_token(&mut self, name: &Arc<str>) -> Result<Outcome, Refusal> {
        let revoked = self.state.access_tokens.remove(name);
        if revoked {
            self.events.push(Event::AccessToken { name: name.clone(), revoked });
            self.revoke_unused_certificates(name);
        }
        Ok(Outcome::AccessTokenRevoked { revoked })
    }

    /// Confirms the inherited tokens and certificates with these names, or all of them.
    pub(crate) fn confirm_credentials(
        &mut self,
        names: Option<&[Arc<str>]>,
    ) -> Result<Outcome, Refusal> {
        let mut left = Unconfirmed::clone(&self.state.unconfirmed);
        let exists = |name: &Arc<str>| self.state.access_tokens.with_name(name).is_some();

        if let Some(names) = names {
            if let Some(confirmed) = &mut left.certificates_except {
                confirmed.extend(names.iter().cloned());
                check_room("confirmed certificates", confirmed.len(), 0, CERTIFICATES_MAX)?;
            } else if let Some(name) = names.iter().find(|name| !exists(name)) {
                return Err(Refusal::NoAccessToken(name.clone()));
            }
        } else {
            left.certificates_except = None;
        }
        let is_named = |name: &Arc<str>| names.is_none_or(|names| names.contains(name));
        left.tokens.retain(|name| !(exists(name) && is_named(name)));

        if left != *self.state.unconfirmed {
            self.state.unconfirmed = Arc::new(left);
            self.events.push(Event::CredentialsConfirmed);
        }
        Ok(Outcome::CredentialsConfirmed)
    }
}
