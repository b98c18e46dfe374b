//! Identifies the caller that presents an access token.

use std::sync::Arc;

use portwarden_identity::Principal;
use portwarden_table::{State, TokenHash};

use crate::common::wall_clock::wall_clock;
use crate::replica::Replica;

/// Returns the caller that this access token identifies. `None` if this node does not know the
/// token, or if it has expired.
pub(crate) fn token_caller(replica: &Replica, token: &TokenHash) -> Option<Arc<Principal>> {
    let find = |state: &State| state.access_tokens().with_hash(token).cloned();
    let found = replica.with_state(find)?;
    let valid = found.expires_at.is_none_or(|expires_at| wall_clock() < expires_at);
    // A token with the name of a Unix user would get that user's rights, so it is refused.
    (valid && !found.principal.is_user()).then(|| found.caller())
}
