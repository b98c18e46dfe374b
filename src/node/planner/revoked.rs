//! Finds the servers that a revoked access token has left under the name of a service.
//!
//! The caller may have replaced that token, and then its servers would double the service. But it
//! may also be another tenant, and the token may return, as after a restore. So the planner neither
//! counts nor stops these servers. While they run, a new service does not start, and a deletion is
//! not complete.

use portwarden_identity::is_user_name;
use portwarden_table::State;

use crate::evidence::Evidence;
use crate::identities::servers_by_service;
use crate::memory::Memory;
use crate::obstacle::Obstacle;
use crate::report::is_managed;
use crate::server::servers_of;
use crate::service::Call;

/// Names one such server that the caller could stop, unless the caller's own service already runs.
pub(crate) fn server_of_revoked_token(
    state: &State,
    call: &Call,
    memory: &Memory,
    evidence: &impl Evidence,
) -> Option<Obstacle> {
    if memory.has_started && call.service.template.is_some() {
        return None;
    }

    let (name, caller) = (&call.service.name, call.caller.as_ref()?);
    let is_revoked =
        |other: &str| other != &*caller.name && !is_user_name(other) && evidence.is_revoked(other);

    let first = (name.clone(), None);
    let namesakes = state.services_from(Some(&first)).take_while(|(other, _)| other == name);
    let revoked = namesakes.filter(|(_, other)| other.as_deref().is_some_and(is_revoked));
    revoked.flat_map(|(_, other)| servers_by_service(state, name, other)).find_map(|(id, all)| {
        let server = servers_of(state, &all).into_iter().find(|server| {
            is_managed(server) && state.is_accessible(caller, server.held.name())
        })?;
        Some(Obstacle::revoked_token(&server.held, &id.prefix()))
    })
}
