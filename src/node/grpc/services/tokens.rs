//! The service `portwarden.v1.Tokens`: creates and revokes access tokens, and confirms inherited
//! credentials.

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};
use portwarden_proto::{methods, v1};
use portwarden_table::{
    AccessToken, Command, Invalid, JOIN_TOKENS, Millis, Outcome, State, TokenHash,
};
use tonic::Status;

use super::convert::Lookup;
use super::freshness::Freshness;
use super::method::{Read, Write};
use crate::api::Context;
use crate::errors;

fn message(token: &AccessToken) -> v1::AccessToken {
    let AccessToken { principal: _, hash: _, expires_at, created_at, created_by } = token;
    let Principal { name, role, scope: Scope { names, worker } } = &*token.caller();
    v1::AccessToken {
        name: name.to_string(),
        role: role.name().into(),
        name_prefix: names.to_string(),
        worker: worker.to_string(),
        expires_at_ms: expires_at.map_or(0, |at| at.0),
        created_at_ms: created_at.0,
        created_by: created_by.as_deref().unwrap_or_default().into(),
    }
}

fn hash(bytes: &[u8]) -> Result<TokenHash, Status> {
    bytes.try_into().map_err(|_| {
        let given = format!("{} bytes", bytes.len());
        errors::invalid(Invalid::new("hash", given, "the SHA-256 of the token, 32 bytes"))
    })
}

/// Returns the role that the table stores for a token. The table stores a join token as a reader,
/// and recognises it by the prefix `join:` of its name.
fn stored_role(token: &v1::AccessToken) -> Result<Role, (&'static str, String, &'static str)> {
    let name = || token.name.clone();
    match (Role::from_name(&token.role), token.name.starts_with(JOIN_TOKENS)) {
        (Some(Role::Join), false) => Err(("name", name(), "a name that begins with join:")),
        (Some(Role::Join), true) if token.expires_at_ms == 0 => {
            Err(("expires_at_ms", "0".into(), "set for a join token"))
        }
        (Some(Role::Join), true) => Ok(Role::Reader),
        (_, true) => Err((
            "name",
            name(),
            "a name that does not begin with join:, which is reserved for `portwarden join-token \
             create`",
        )),
        (Some(role), false) if role.is_for_clients() => Ok(role),
        _ => Err(("role", token.role.clone(), "reader, scheduler, agent, operator or admin")),
    }
}

fn command(token: &v1::AccessToken, hash: TokenHash, bootstrap: bool) -> Result<Command, Status> {
    let invalid = |(field, value, limit): (&str, String, String)| {
        // The field `names` of a scope is `name_prefix` in the request.
        let field = if field == "names" { "name_prefix" } else { field };
        errors::invalid(Invalid::new(field, value, limit).within("token"))
    };
    let role = stored_role(token)
        .map_err(|(field, value, limit)| invalid((field, value, limit.into())))?;
    let (names, worker) = (token.name_prefix.as_str().into(), token.worker.as_str().into());
    let principal = Principal::new(&token.name, role, Scope { names, worker });
    let principal = principal.and_then(Principal::for_credential).map_err(invalid)?;
    let expires_at = (token.expires_at_ms != 0).then_some(Millis(token.expires_at_ms));
    Ok(Command::CreateAccessToken { principal: Arc::new(principal), hash, expires_at, bootstrap })
}

pub(crate) struct Create;

impl Write for Create {
    type Request = v1::CreateTokenRequest;
    type Response = v1::CreateTokenResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::TOKEN_CREATE;

    fn command(request: &v1::CreateTokenRequest) -> Result<Command, Status> {
        let missing = || errors::invalid(Invalid::new("token", "", "given"));
        command(request.token.as_ref().ok_or_else(missing)?, hash(&request.hash)?, false)
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<Self::Response> {
        let Outcome::AccessToken(token) = outcome else { return None };
        Some(v1::CreateTokenResponse { token: Some(message(&token)), revision })
    }
}

pub(crate) struct Bootstrap;

impl Write for Bootstrap {
    type Request = v1::BootstrapTokenRequest;
    type Response = v1::CreateTokenResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::TOKEN_BOOTSTRAP;

    fn command(request: &v1::BootstrapTokenRequest) -> Result<Command, Status> {
        let name = request.name.clone();
        let role = Role::Admin.name().into();
        command(&v1::AccessToken { name, role, ..Default::default() }, hash(&request.hash)?, true)
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<Self::Response> {
        Create::answer(revision, outcome, lookup)
    }
}

pub(crate) struct Revoke;

impl Write for Revoke {
    type Request = v1::RevokeTokenRequest;
    type Response = v1::RevokeTokenResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::TOKEN_REVOKE;

    fn command(request: &v1::RevokeTokenRequest) -> Result<Command, Status> {
        Ok(Command::RevokeAccessToken { name: request.name.as_str().into() })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<Self::Response> {
        let Outcome::AccessTokenRevoked { revoked } = outcome else { return None };
        Some(v1::RevokeTokenResponse { revoked, revision })
    }
}

pub(crate) struct Confirm;

impl Write for Confirm {
    type Request = v1::ConfirmCredentialsRequest;
    type Response = v1::ConfirmCredentialsResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::CREDENTIALS_CONFIRM;

    fn command(
        v1::ConfirmCredentialsRequest { names, all }: &Self::Request,
    ) -> Result<Command, Status> {
        if *all != names.is_empty() {
            let limit = "0 with `all`, and 1 or more without it";
            return Err(errors::invalid(Invalid::new("names", names.len(), limit)));
        }
        let names = (!all).then(|| names.iter().map(|name| name.as_str().into()).collect());
        Ok(Command::ConfirmCredentials { names })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<Self::Response> {
        (outcome == Outcome::CredentialsConfirmed).then_some(Self::Response { revision })
    }
}

pub(crate) struct List;

impl Read for List {
    type Request = v1::ListTokensRequest;
    type Response = v1::ListTokensResponse;
    type Query = ();
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::TOKEN_LIST;

    fn query(_: &v1::ListTokensRequest) -> Result<(Freshness, ()), Status> {
        // A learner is not trusted to tell an operator which credentials are valid.
        Ok((Freshness::OnLeader, ()))
    }

    fn answer(view: &State, (): &(), _: &Context) -> Result<v1::ListTokensResponse, Status> {
        let tokens = view.access_tokens().iter().map(|token| message(token)).collect();
        Ok(v1::ListTokensResponse { tokens, revision: view.revision.0 })
    }
}
