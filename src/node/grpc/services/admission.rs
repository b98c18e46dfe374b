//! Applies the limits on callers that the table lacks, before the leader proposes a command: those
//! of [`user_jobs`] and of [`unconfirmed`].

use std::sync::Arc;

use portwarden_server::{CallError, Node, Written};
use portwarden_table::{Applied, Command, State};

use super::user_jobs;
use crate::api::Context;
use crate::unconfirmed;

/// Returns the answer to a command that must not be proposed.
pub(super) async fn check(
    node: &Node,
    command: &Command,
    context: &Context,
) -> Option<Result<Written, CallError>> {
    let caller = context.caller.principal().filter(|caller| !caller.is_user())?;
    let refusal = |state: &State| {
        unconfirmed::refusal(state, command, context)
            .or_else(|| user_jobs::refusal(state, command, caller))
    };
    if node.has_recovered() && node.with_state(refusal).is_none() {
        return None;
    }

    // The table of a restarted or deposed leader can be outdated.
    let table = match Box::pin(node.read(context.deadline)).await {
        Ok(table) => table,
        Err(error) => return Some(Err(error)),
    };
    let applied = Applied { revision: table.state.revision, outcome: Err(refusal(&table.state)?) };
    Some(Ok(Written { applied, specs: Arc::default() }))
}

/// Like [`Node::propose_all`], for the commands that pass [`check`].
pub(super) async fn propose_all(
    node: &Node,
    commands: Vec<Command>,
    context: &Context,
) -> Vec<Result<Written, CallError>> {
    let (mut admitted, mut refused) = (Vec::new(), Vec::new());
    for command in commands {
        let answer = check(node, &command, context).await;
        if answer.is_none() {
            admitted.push(command);
        }
        refused.push(answer);
    }

    let proposed = node.propose_all(admitted, context.caller.principal(), context.deadline);
    let mut proposed = proposed.await.into_iter();
    refused.into_iter().filter_map(|answer| answer.or_else(|| proposed.next())).collect()
}
