//! Tests of callers: what is in their scope, who owns a lease, and access tokens.

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use super::*;

fn caller(name: &str, role: Role, names: &str, worker: &str) -> Arc<Principal> {
    let scope = Scope { names: names.into(), worker: worker.into() };
    Arc::new(Principal::new(name, role, scope).unwrap())
}

fn team(name: &str) -> Arc<Principal> {
    caller(name, Role::Scheduler, &format!("{name}-"), "")
}

impl Table {
    /// Applies a command of this caller.
    fn apply_as(&mut self, caller: &Arc<Principal>, command: Command) -> Result<Outcome, Refusal> {
        self.apply_from(&Origin { caller: Some(caller.clone()), ..ORIGIN }, command)
    }

    fn ok_as(&mut self, caller: &Arc<Principal>, command: Command) -> Outcome {
        self.apply_as(caller, command).unwrap()
    }

    /// Applies a command that must be refused because of its caller.
    fn denied(&mut self, caller: &Arc<Principal>, command: Command) -> String {
        match self.apply_as(caller, command) {
            Err(refusal @ Refusal::Denied { .. }) => refusal.to_string(),
            other => panic!("not denied: {other:?}"),
        }
    }
}

#[test]
fn scheduler_changes_only_names_in_its_scope() {
    let mut t = Table::with_ports(40009);
    let (a, b) = (team("a"), team("b"));
    t.ok_as(&a, allocate(&[claim("a-1", "w").count(1)]));
    let held = t.get("a-1").clone();
    let (token, port) = (held.token, numbers(&held)[0]);
    for command in [
        allocate(&[claim("b-1", "w").count(1), claim("a-2", "w").count(1)]),
        allocate(&[claim("a-1", "w").count(1)]),
        confirm("a-1", token, 0),
        attach("a-1", token, 0, None),
        release("a-1", token),
        report("a-1", token, 0, port),
    ] {
        let text = t.denied(&b, command);
        assert!(text.starts_with("b can use only names that begin with \"b-\""), "{text}");
    }
    t.ok_as(&a, confirm("a-1", token, 0));
    t.ok_as(&a, release("a-1", token));
}

#[test]
fn scheduler_cannot_cancel_a_gang_that_is_partly_in_its_scope() {
    let mut t = Table::with_ports(40001);
    t.grant(claim("holder", "w").count(2));
    let lease = t.lease();
    let gang = [claim("a-1", "w").count(1), claim("b-1", "w").count(1)];
    t.ok(submit(&gang, waiting(lease)));
    let text = t.denied(&team("a"), cancel(&gang[..1]));
    assert!(text.ends_with("and not b-1"), "{text}");
}

#[test]
fn agent_changes_only_its_own_worker() {
    let mut t = Table::with_ports(40009);
    t.ok(register("x", spec(&[("service", 40000, 40009)], &[])));
    t.grant(claim("on-x", "x").count(1));
    let token = t.get("on-x").token;
    let agent = caller("w", Role::Agent, "", "");
    for command in [
        register("x", spec(&[("service", 40000, 40001)], &[])),
        register("y", spec(&[("service", 40000, 40001)], &[])),
        allocate(&[claim("a", "x").count(1)]),
        allocate(&[claim("a", "w").count(1).select("", Policy::Spread)]),
        allocate(&[claim("on-x", "w").count(1)]),
        release("on-x", token),
    ] {
        let text = t.denied(&agent, command);
        assert!(text.starts_with("w can use only worker w"), "{text}");
    }
    t.ok_as(&agent, register("w", spec(&[("service", 40000, 40015)], &[])));
    t.ok_as(&agent, allocate(&[claim("a", "w").count(1)]));
}

#[test]
fn lease_belongs_to_its_creator() {
    let mut t = Table::with_ports(40009);
    let (a, b) = (team("a"), team("b"));
    let Outcome::Lease(lease) = t.ok_as(&a, grant_lease(10_000)) else { panic!("no lease") };
    assert_eq!(lease.owner.as_deref(), Some("a"));
    let id = lease.id;
    t.denied(&b, allocate(&[claim("b-1", "w").count(1).on(id)]));
    t.ok_as(&b, allocate(&[claim("b-1", "w").count(1)]));
    let token = t.get("b-1").token;
    t.denied(&b, attach("b-1", token, 0, Some(id)));
    t.denied(&b, revoke(id));
    t.ok_as(&a, allocate(&[claim("a-1", "w").count(1).on(id)]));
    let operator = caller("o", Role::Operator, "", "");
    t.ok_as(&operator, revoke(id));

    // Every caller can use a lease that was granted without authentication.
    let free = t.lease();
    t.ok_as(&b, revoke(free));
}

/// A user of a machine whose certificate has this role. With `Role::Agent`, the machine is the
/// worker `w`.
fn user(name: &str, machine: Role) -> Arc<Principal> {
    let machine = caller("w", machine, "", "");
    Arc::new(machine.user(&format!("unix:{name}"), name == "root").unwrap())
}

#[test]
fn user_changes_only_its_own_allocations() {
    let mut t = Table::with_ports(40009);
    let [alice, bob, root] = ["alice", "bob", "root"].map(|name| user(name, Role::Admin));
    let request = |name| allocate(&[claim(name, "w").count(1)]);
    t.ok_as(&alice, request("of-alice"));
    t.ok_as(&caller("bob", Role::Scheduler, "", ""), request("of-token"));
    t.ok(request("of-nobody"));
    for (name, owner) in
        [("of-alice", "unix:alice"), ("of-token", "bob"), ("of-nobody", "the administrators")]
    {
        let (token, port) = (t.get(name).token, numbers(t.get(name))[0]);
        for command in [
            confirm(name, token, 0),
            attach(name, token, 0, None),
            report(name, token, 0, port),
            release(name, token),
            force(name, ""),
            force_now(name, ""),
            release_may_run(name, token),
            stop(name, token, ""),
            unlist(name, token),
            set_health(name, token, Some("")),
            set_loopback_ports(name, token, &[port]),
        ] {
            let text = t.denied(&bob, command);
            assert_eq!(text, format!("unix:bob cannot change {name}, which belongs to {owner}"));
        }
        // Everybody can read the uid, so a copy of the request must not count as a retry.
        let copy = t.apply_as(&bob, request(name));
        assert!(
            matches!(copy, Err(Refusal::NameTaken { difference: Difference::Owner, .. })),
            "{copy:?}"
        );
        let adoption = allocate(&[claim("of-bob", "w").specific(port).adopts("b")]);
        assert!(matches!(t.apply_as(&bob, adoption), Err(Refusal::NothingFits { .. })));
        t.ok_as(&root, confirm(name, token, 0));
    }
    t.ok_as(&alice, request("of-alice"));
    t.ok_as(&alice, force("of-alice", ""));
}

#[test]
fn user_revokes_only_its_own_leases_within_its_scope() {
    let mut t = Table::with_ports(40009);
    t.ok(register("x", spec(&[("service", 40000, 40009)], &[])));
    let (alice, bob) = (user("alice", Role::Admin), user("bob", Role::Admin));
    let Outcome::Lease(lease) = t.ok_as(&alice, grant_lease(10_000)) else { panic!("no lease") };
    t.ok_as(&alice, allocate(&[claim("a", "x").count(1).on(lease.id)]));
    t.denied(&bob, revoke(lease.id));
    // Root on the worker `w` can become alice there.
    t.denied(&user("alice", Role::Agent), revoke(lease.id));
    assert!(!t.state.may_use(&user("alice", Role::Agent), t.state.lease(lease.id).unwrap()));
    t.ok_as(&alice, revoke(lease.id));

    let without_owner = t.lease();
    t.denied(&bob, revoke(without_owner));
    t.ok_as(&user("root", Role::Admin), revoke(without_owner));
}

#[test]
fn user_cannot_take_over_its_lease_that_waits_on_another_worker() {
    let mut t = Table::with_ports(40009);
    t.ok(register("x", spec(&[("service", 40000, 40000)], &[])));
    t.ok(allocate(&[claim("holder", "x").count(1)]));
    let alice = user("alice", Role::Admin);
    let Outcome::Lease(lease) = t.ok_as(&alice, grant_lease(10_000)) else { panic!("no lease") };
    let waits = t.ok_as(&alice, submit(&[claim("a", "x").count(1)], waiting(lease.id)));
    assert!(matches!(waits, Outcome::Waiting(_)), "{waits:?}");

    let on_w = allocate(&[claim("b", "w").count(1).on(lease.id)]);
    let text = t.denied(&user("alice", Role::Agent), on_w);
    assert!(text.ends_with("which is in use on another worker"), "{text}");
}

#[test]
fn lease_without_an_owner_gives_no_access_outside_the_scope() {
    let mut t = Table::with_ports(40009);
    let lease = t.lease();
    t.grant(claim("a-1", "w").count(1).on(lease));
    t.denied(&caller("x", Role::Agent, "", ""), revoke(lease));
    t.denied(&team("b"), revoke(lease));
    t.ok_as(&team("a"), revoke(lease));
}

#[test]
fn only_an_operator_adopts_what_an_operator_has_taken_out_of_use() {
    let adopt_gpu = |index| {
        let whole = GpuChoice::indexes([index], GpuShare::Exclusive);
        allocate(&[claim("a", "w").gpus(whole).adopts("b")])
    };
    let table_after = |command| {
        let mut t = Table::default();
        t.ok(register("w", spec(&[("service", 40000, 40009)], &[8])));
        t.ok(command);
        t
    };
    let (bob, root) = (user("bob", Role::Admin), user("root", Role::Admin));
    for command in [
        phase("w", WorkerPhase::Cordoned),
        phase("w", WorkerPhase::Draining),
        quarantine_gpus("w", &[0]),
    ] {
        for is_restored in [false, true] {
            let mut t = table_after(command.clone());
            if is_restored {
                t.state = t.state.restored(Millis(0));
            }
            for caller in [&bob, &caller("w", Role::Agent, "", "")] {
                assert!(t.apply_as(caller, adopt_gpu(0)).is_err(), "{caller:?} {is_restored}");
            }
            t.ok_as(&root, adopt_gpu(0));
        }
    }

    // The process of a user causes a quarantine, and outlives a restore.
    let mut t = table_after(observe_gpus("w", &[0], ""));
    t.state = t.state.restored(Millis(0));
    t.ok_as(&bob, adopt_gpu(0));
}

#[test]
fn records_name_the_callers() {
    let mut t = Table::with_ports(40009);
    let (a, o) = (team("a"), caller("o", Role::Operator, "", ""));
    t.ok_as(&a, allocate(&[claim("a-1", "w").count(1)]));
    let by = |t: &Table| {
        let held = t.get("a-1");
        [held.grant.by.clone(), held.changed_by.clone()].map(|by| by.unwrap_or_default())
    };
    assert_eq!(by(&t).map(|by| by.to_string()), ["a", "a"]);
    let token = t.get("a-1").token;
    t.ok_as(&o, confirm("a-1", token, 0));
    assert_eq!(by(&t).map(|by| by.to_string()), ["a", "o"]);
    t.ok_as(&o, force("a-1", "it hangs"));
    let Refusal::NoAllocation { departed: Some(ended), .. } = t.refused(confirm("a-1", token, 0))
    else {
        panic!("no tombstone")
    };
    assert_eq!(ended.by.as_deref(), Some("o"));
}

fn create(principal: &Arc<Principal>, hash: u8, bootstrap: bool) -> Command {
    let principal = principal.clone();
    Command::CreateAccessToken { principal, hash: [hash; 32], expires_at: None, bootstrap }
}

#[test]
fn access_token_is_created_once_and_revoked() {
    let mut t = Table::default();
    let (a, b) = (team("a"), team("b"));
    t.ok(create(&a, 1, false));
    t.noop(create(&a, 1, false));
    assert_eq!(t.state.access_tokens().with_hash(&[1; 32]).unwrap().principal, a);
    // The same name with another secret, and the same secret with another name.
    for command in [create(&a, 2, false), create(&b, 1, false)] {
        assert!(matches!(t.refused(command), Refusal::AccessTokenTaken { .. }));
    }
    let revoke = |name: &str| Command::RevokeAccessToken { name: name.into() };
    assert_eq!(t.ok(revoke("a")), Outcome::AccessTokenRevoked { revoked: true });
    assert_eq!(t.noop(revoke("a")), Outcome::AccessTokenRevoked { revoked: false });
    assert!(t.state.access_tokens().with_hash(&[1; 32]).is_none());
    t.ok(create(&b, 1, false));
}

#[test]
fn name_of_a_reader_that_expires_can_make_its_token_a_join_token() {
    let (mut t, soon) = (Table::default(), Some(Millis(1)));
    for (name, role, expires_at, identifies) in [
        ("join:1", Role::Reader, soon, Role::Join),
        ("join:2", Role::Admin, soon, Role::Admin),
        ("join:ci", Role::Reader, None, Role::Reader),
        ("joiner", Role::Reader, soon, Role::Reader),
    ] {
        let (principal, hash) = (caller(name, role, "", ""), [name.as_bytes()[5]; 32]);
        t.ok(Command::CreateAccessToken { principal, hash, expires_at, bootstrap: false });
        let token = t.state.access_tokens().with_name(name).unwrap();
        assert_eq!((token.principal.role, token.caller().role), (role, identifies), "{name}");
    }
}

#[test]
fn first_access_token_is_created_once() {
    let mut t = Table::default();
    let admin = |name| caller(name, Role::Admin, "", "");
    t.ok(create(&admin("admin"), 1, true));
    t.noop(create(&admin("admin"), 1, true));
    for command in [create(&admin("admin"), 2, true), create(&admin("other"), 3, true)] {
        assert_eq!(t.refused(command), Refusal::Bootstrapped);
    }
    t.ok(Command::RevokeAccessToken { name: "admin".into() });
    assert_eq!(t.refused(create(&admin("admin"), 1, true)), Refusal::Bootstrapped);

    let restored = t.state.restored(Millis(0));
    assert_eq!(*restored.access_tokens(), AccessTokens::default(), "the new cluster has none");
}

#[test]
fn scheduler_cannot_occupy_a_slot_outside_its_scope() {
    let mut t = Table::with_ports(40009);
    let in_slot =
        |slot| allocate(&[with(claim("web-1-x", "w").count(1), |c| c.slot = Some(instance(slot)))]);
    let text = t.denied(&team("web"), in_slot("web"));
    assert!(text.contains("can use only slots that begin with \"web-\""), "{text}");
    t.ok_as(&team("web"), in_slot("web-1"));
}

#[test]
fn scheduler_cannot_fill_a_slot_whose_request_waits_outside_its_scope() {
    let mut t = Table::with_ports(40001);
    t.ok(register("x", spec(&[("service", 41000, 41009)], &[])));
    t.grant(claim("holder", "w").count(2));
    let lease = t.lease();
    let replica =
        |name, worker| [Claim { slot: Some(instance("web-1")), ..claim(name, worker).count(1) }];
    t.ok(submit(&replica("web-1.a", "w"), waiting(lease)));

    let only_x = caller("local", Role::Scheduler, "", "x");
    let text = t.denied(&only_x, allocate(&replica("web-1.b", "x")));
    assert!(text.ends_with("web-1.a waits for it"), "{text}");
    t.ok_as(&team("web"), allocate(&replica("web-1.b", "x")));
}
