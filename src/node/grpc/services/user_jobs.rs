//! Keeps a scheduler's token or certificate from changing the allocations and requests of Unix
//! users (decision 23).
//!
//! The table limits a scheduler only by its scope. A new rule there would need a feature level, so
//! the leader checks each command before it proposes it. The check misses a job that is in the log
//! and not yet in the table, but no caller has seen the token of such a job.

use portwarden_identity::{Principal, Role, is_user_name};
use portwarden_table::{Claim, Command, Denial, Holder, InstanceName, Refusal, State, Target};

/// Whether the caller has a scheduler's token or certificate.
fn is_scheduler(caller: &Principal) -> bool {
    caller.role == Role::Scheduler && !caller.is_user()
}

/// Whether the caller is a scheduler that must leave the claim of this `creator` alone. Its scope
/// can let it act for a Unix user, and the table checks that the claim is in that scope:
///
/// - A prefix such as `alice/` names the user.
/// - The credentials of a worker run the grants that a user has handed over (decision 45).
pub(super) fn is_protected(claim: &Claim, creator: Option<&str>, caller: &Principal) -> bool {
    let acts_for_user = || {
        caller.scope.names.contains('/')
            || !caller.scope.worker.is_empty() && claim.holder == Holder::Handover
    };
    is_scheduler(caller) && creator.is_some_and(is_user_name) && !acts_for_user()
}

/// Returns the Unix user whose allocation or request has this name, if it is protected.
pub(super) fn protected_user<'a>(
    state: &'a State,
    name: &InstanceName,
    caller: &Principal,
) -> Option<&'a str> {
    let (claim, creator) = match state.allocation(name) {
        Some(held) => (&held.claim, held.grant.by.as_deref()),
        None => state.request(name).map(|r| (&r.claims[0], r.requested_by.as_deref()))?,
    };
    creator.filter(|_| is_protected(claim, creator, caller))
}

/// Returns the refusal of a command that would change a protected allocation or request.
pub(super) fn refusal(state: &State, command: &Command, caller: &Principal) -> Option<Refusal> {
    if !is_scheduler(caller) {
        return None;
    }

    let refuse = |name: &InstanceName| {
        let user = protected_user(state, name, caller)?;
        let what = format!(
            "cannot change {name}, which belongs to {user}; that needs the role operator, or the \
             user's prefix in --names"
        );
        Some(Refusal::Denied { caller: caller.name.clone(), why: Denial::Access(what) })
    };

    match command.properties().target {
        Target::Instance(name, _) => refuse(name),
        Target::Uids(claims) => claims.iter().find_map(|(name, _)| refuse(name)),
        Target::Claims(claims, _) => {
            let slots = claims.iter().filter_map(|claim| claim.slot.as_ref());
            slots.flat_map(|slot| state.displaced_from(slot)).find_map(|name| refuse(&name))
        }
        // A scheduler can change neither a worker nor the lease of a user.
        Target::Worker(_) | Target::Lease(_) | Target::Cluster => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use portwarden_identity::Scope;
    use portwarden_proto::{methods, v1};
    use portwarden_server::LocalCalls as _;
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{LeaseId, Token, apply};
    use prost::Message as _;
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;
    use crate::testing::TestNode;

    fn caller(role: Role, names: &str, worker: &str) -> Arc<Principal> {
        let scope = Scope { names: names.into(), worker: worker.into() };
        Arc::new(Principal::new("fleet", role, scope).unwrap())
    }

    fn in_slot(name: &str) -> Claim {
        Claim { slot: Some(make::instance("alice/w")), ..make::claim(name, "w").count(1) }
    }

    /// Alice has a job, a handover and a waiting request. Another scheduler has `other`.
    fn table() -> State {
        let handover = Claim { holder: Holder::Handover, ..make::claim("llm", "w").count(1) };
        let mut state = State::default();
        for (by, command) in [
            ("unix:alice", make::grant_lease(10_000)),
            ("other", make::register("w", make::spec(&[("s", 1, 3)], &[]))),
            ("other", make::allocate(&[make::claim("other", "w").count(1)])),
            ("unix:alice", make::allocate(&[make::claim("alice/job", "w").count(1)])),
            ("unix:alice", make::allocate(&[handover])),
            ("unix:alice", make::submit(&[in_slot("alice/waits")], make::waiting(LeaseId(1)))),
        ] {
            apply(&mut state, &make::origin_of(by), &command).0.outcome.unwrap();
        }
        state
    }

    #[test]
    fn scheduler_changes_no_job_of_a_user() {
        let (state, fleet) = (table(), caller(Role::Scheduler, "", ""));
        let is_refused = |command: &Command| refusal(&state, command, &fleet).is_some();
        let (token, lease) = (Token(1), LeaseId(1));

        for (name, is_users) in [("alice/job", true), ("alice/waits", true), ("other", false)] {
            for command in [
                make::stop(name, token, ""),
                make::release(name, token),
                make::cancel(&[make::claim("absent", "w"), make::claim(name, "w")]),
                make::confirm(name, token, 0),
                make::attach(name, token, 0, Some(lease)),
                make::take_over(name, token, lease, true),
                make::collect(name, token, lease, 7),
                make::unlist(name, token),
                make::set_health(name, token, Some("503")),
                make::report(name, token, 0, 1),
            ] {
                assert_eq!(is_refused(&command), is_users, "{command:?}");
            }
        }
        assert!(is_refused(&make::allocate(&[in_slot("alice/w.rival")])));
    }

    #[test]
    fn role_or_scope_lets_a_caller_act_for_a_user() {
        let state = table();
        for (caller, name, is_allowed) in [
            (caller(Role::Operator, "", ""), "alice/job", true),
            (caller(Role::Scheduler, "alice/", ""), "alice/job", true),
            (caller(Role::Scheduler, "a", ""), "alice/job", false),
            (caller(Role::Scheduler, "", "w"), "alice/job", false),
            (caller(Role::Scheduler, "", "w"), "llm", true),
            (caller(Role::Scheduler, "llm", ""), "llm", false),
        ] {
            let refused = refusal(&state, &make::stop(name, Token(1), ""), &caller);
            assert_eq!(refused.is_none(), is_allowed, "{caller:?} {name}");
        }
    }

    #[tokio::test]
    async fn batch_loses_only_its_refused_command() {
        let node = TestNode::start().await;
        node.apply(make::register("x", make::spec(&[("s", 1, 3)], &[]))).await;
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut commands = Vec::new();
        for (by, name) in [("unix:alice", "job"), ("other", "server")] {
            let allocate = make::allocate(&[make::claim(name, "x").count(1)]);
            let by = make::origin_of(by).caller;
            node.services.node().propose_as(allocate, by.as_ref(), deadline).await.unwrap();
            let token = node.state().allocation(&make::instance(name)).unwrap().token.0;
            let authority = Some(v1::release_request::Authority::Token(token));
            let release = v1::ReleaseRequest { name: name.into(), authority, ..Default::default() };
            let command = Some(v1::batch_command::Command::Release(release));
            commands.push(v1::BatchCommand { command });
        }

        let (path, request) = (methods::BATCH.info.path, v1::BatchRequest { commands });
        let (request, fleet) = (request.encode_to_vec().into(), caller(Role::Scheduler, "", ""));
        let response = node.services.call(path, request, "", fleet.into(), deadline).await;
        let results = v1::BatchResponse::decode(response.unwrap()).unwrap().results;

        use v1::batch_result::Answer;
        let Some(Answer::Error(error)) = &results[0].answer else { panic!("{results:?}") };
        assert_eq!(error.code, Code::PermissionDenied as i32);
        assert!(matches!(&results[1].answer, Some(Answer::Release(done)) if done.released));
        assert!(node.state().allocation(&make::instance("job")).is_some());
    }
}
