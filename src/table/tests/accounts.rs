//! The limits of one Unix account, and the ways around a quota (decision 32).

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use super::*;
use crate::footprint::{CLAIM_BYTES, CLAIM_COPY_BYTES};
use crate::limits::{
    ACCOUNT_MAX_BYTES, ACCOUNT_OBJECTS_MAX, ACCOUNT_SMALL_SHARES_MAX, LABEL_VALUE_MAX_BYTES,
    LABELS_MAX,
};
use crate::rules::change::Change;

fn root() -> Origin {
    let root = Principal::new("unix:root", Role::Admin, Scope::default()).unwrap();
    Origin { caller: Some(Arc::new(root)), ..ORIGIN }
}

/// Applies commands until one is refused, or one more than an account can have. Returns how many were accepted.
fn accepted(state: &mut State, origin: &Origin, command: impl Fn(usize) -> Command) -> usize {
    let is_accepted = |i: &usize| apply(state, origin, &command(*i)).0.outcome.is_ok();
    (0..=ACCOUNT_OBJECTS_MAX).take_while(is_accepted).count()
}

fn gpu(index: u32, share: GpuShare) -> GpuChoice {
    GpuChoice::indexes([index], share)
}

fn with_quota(gpus: u64) -> Table {
    let mut t = Table::default();
    t.ok(register("w", spec(&[("s", 1, 9)], &[24; 4])));
    t.ok(set_quota(None, Quota { gpus: Some(gpus), ..Quota::default() }));
    t
}

#[test]
fn only_ordinary_users_have_a_limit_of_leases() {
    let (mut t, ann) = (Table::default(), origin_of("unix:ann"));
    for origin in [root(), origin_of("fleet")] {
        assert!(
            accepted(&mut State::default(), &origin, |_| grant_lease(1000)) > ACCOUNT_OBJECTS_MAX
        );
    }
    assert_eq!(accepted(&mut t.state, &ann, |_| grant_lease(1000)), ACCOUNT_OBJECTS_MAX);
    t.state = rebuilt(&t.state).unwrap();
    let refusal = t.apply_from(&ann, grant_lease(1000)).unwrap_err();
    assert_eq!(refusal.to_string(), "ann has reached its limit of leases, which is 20000");
    assert!(t.state.full_accounts().any(|text| text.starts_with("unix:ann has 20000 leases")));
    t.apply_from(&origin_of("unix:bob"), grant_lease(1000)).unwrap();
    t.ok(revoke(LeaseId(1)));
    t.apply_from(&ann, grant_lease(1000)).unwrap();
}

#[test]
fn preemptible_allocations_and_waiting_claims_count_together() {
    let (mut t, ann) = (Table::with_ports(59_989), origin_of("unix:ann"));
    t.apply_from(&ann, grant_lease(1000)).unwrap();
    let terms = Terms { preemptible: true, ..waiting(LeaseId(2)) };
    let request = |i| submit(&[claim(&format!("a{i}"), "w").count(1)], terms);
    assert_eq!(accepted(&mut t.state, &ann, request), ACCOUNT_OBJECTS_MAX);
    assert_eq!(t.state.queue_len(), 10);
    assert!(apply(&mut t.state, &ann, &request(0)).0.outcome.is_ok(), "a retry adds nothing");
}

#[test]
fn bytes_of_labels_are_limited() {
    let value = LabelValue::parse(&"v".repeat(LABEL_VALUE_MAX_BYTES)).unwrap();
    let keys = (0..LABELS_MAX).map(|i| LabelKey::parse(&format!("k{i}")).unwrap());
    let labels: Labels = keys.map(|key| (key, value.clone())).collect();
    let large = |i| Claim { labels: labels.clone(), ..claim(&format!("a{i:05}"), "w").count(1) };
    {
        let copy_bytes = CLAIM_COPY_BYTES;
        let state = &mut Table::with_ports(60_000).state;
        let count = accepted(state, &origin_of("unix:ann"), |i| allocate(&[large(i)]));
        assert_eq!(count, ACCOUNT_MAX_BYTES / (CLAIM_BYTES + copy_bytes + large(0).data_bytes()));
    }
}

#[test]
fn last_part_of_a_shared_limit_is_for_operators() {
    for (origin, most) in [(origin_of("fleet"), 30), (root(), 32)] {
        let (state, caller, events) =
            (&mut State::default(), origin.caller.as_deref(), Events::new());
        let change = Change {
            state,
            caller,
            events,
            revision: Revision(1),
            at: Millis(0),
            work: 0,
            work_of_others: 0,
            account_work: &mut Default::default(),
        };
        let room = |have| change.check_shared_room("leases", have, 1, 32).is_ok();
        assert!(room(most - 1) && !room(most));
    }
}

#[test]
fn all_reservations_of_an_owner_stay_within_its_quota() {
    let mut t = with_quota(2);
    let lease = t.lease();
    for i in 0..4 {
        t.grant(claim(&format!("port{i}"), "w").specific(1 + i));
        let blocked = claim(&format!("gpu{i}"), "w").specific(1 + i);
        t.ok(submit(&[blocked.gpus(gpu(i.into(), GpuShare::Exclusive))], waiting(lease)));
        settle(&mut t.state, &ORIGIN);
    }
    assert_eq!(t.state.reserved_gpus(&worker("w")).count(), 2);
}

#[test]
fn adoptions_stay_within_the_quota_except_after_a_restore() {
    let (mut t, ann) = (with_quota(1), origin_of("unix:ann"));
    let adoption =
        |name, index| [claim(name, "w").gpus(gpu(index, GpuShare::MemoryBytes(1))).adopts("b")];
    t.apply_from(&ann, allocate(&adoption("first", 0))).unwrap();
    t.apply_from(&ann, allocate(&adoption("same-gpu", 0))).unwrap();
    let second = allocate(&adoption("second", 1));
    assert!(matches!(t.apply_from(&ann, second.clone()), Err(Refusal::OverQuota(_))));
    let preemptible = Terms { preemptible: true, ..Terms::default() };
    t.apply_from(&ann, submit(&adoption("preemptible", 2), preemptible)).unwrap();
    t.state = t.state.restored(Millis(0));
    t.apply_from(&ann, second).unwrap();
}

#[test]
fn holder_cannot_change_a_preempted_allocation_after_its_grace() {
    let (mut t, ann) = (Table::with_ports(40_000), origin_of("unix:ann"));
    let (lease, preemptible) = (t.lease(), Terms { preemptible: true, ..Terms::default() });
    t.apply_from(&ann, submit(&[claim("hog", "w").count(1)], preemptible)).unwrap();
    let token = Token(t.state.revision.0);
    t.ok(submit(&[claim("next", "w").count(1)], waiting(lease)));
    settle(&mut t.state, &ORIGIN);
    t.apply_from(&ann, confirm("hog", token, 0)).unwrap();
    t.ok(mark_overdue("hog", token));
    assert!(matches!(t.apply_from(&ann, confirm("hog", token, 0)), Err(Refusal::Denied { .. })));
    t.apply_from(&ann, release("hog", token)).unwrap();
}

#[test]
fn small_shares_are_limited() {
    let share = |gpus, bytes| {
        let which = GpuChoice::Count(gpus, GpuShare::MemoryBytes(bytes));
        move |i| allocate(&[claim(&format!("a{bytes}-{i}"), "w").gpus(which.clone())])
    };
    let (mut t, ann) = (Table::default(), origin_of("unix:ann"));
    t.ok(register("w", spec(&[], &[24; 2])));
    assert_eq!(accepted(&mut t.state, &ann, share(2, 1)), ACCOUNT_SMALL_SHARES_MAX / 2);
    let refusal = apply(&mut t.state, &ann, &share(1, 2)(0)).0.outcome.unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "ann has reached its limit of GPU shares below 1 GiB, which is 1024"
    );
    assert_eq!(accepted(&mut t.state, &ann, share(2, 1 << 30)), 23);
}

/// A table in which bob holds the ports from 1 to `holders`, each in a preemptible allocation of its own.
fn with_holders(holders: u16) -> (State, Terms) {
    let mut state = State::default();
    apply(&mut state, &ORIGIN, &register("w", spec(&[("s", 1, 4000)], &[24])));
    let lease = LeaseId(apply(&mut state, &ORIGIN, &grant_lease(10_000)).0.revision.0);
    let preemptible = Terms { preemptible: true, ..Terms::default() };
    for port in 1..=holders {
        let held = submit(&[claim(&format!("held{port}"), "w").specific(port)], preemptible);
        apply(&mut state, &origin_of("unix:bob"), &held).0.outcome.unwrap();
    }
    (state, waiting(lease))
}

#[test]
fn preemption_among_thousands_of_holders_stops_only_those_in_the_way() {
    let (mut state, terms) = with_holders(3000);
    let request = submit(&[claim("next", "w").specific(2990).count(1)], terms);
    apply(&mut state, &ORIGIN, &request).0.outcome.unwrap();
    settle(&mut state, &ORIGIN);
    let stopped: Vec<_> = state.leaving().map(|held| held.name().as_str()).collect();
    assert_eq!(stopped, ["held2990"]);
}

/// bob's heads wait for a port that cannot be preempted, so each scan repeats their searches for victims.
fn with_costly_heads() -> (State, Terms) {
    let (mut state, terms) = with_holders(500);
    let bob = origin_of("unix:bob");
    let lease = LeaseId(apply(&mut state, &bob, &grant_lease(10_000)).0.revision.0);
    for port in 3000..3050 {
        let wanting = |name| claim(&format!("{name}{port}"), "w").specific(port);
        let head = submit(&[wanting("head").count(1)], waiting(lease));
        for command in [allocate(&[wanting("blocker")]), head] {
            apply(&mut state, &bob, &command).0.outcome.unwrap();
            settle(&mut state, &ORIGIN);
        }
    }
    (state, terms)
}

/// Applies these commands as one log entry, and returns their outcomes.
fn apply_entry(
    state: &mut State,
    origin: &Origin,
    commands: &[Command],
) -> Vec<Result<Outcome, Refusal>> {
    let mut budget = EntryBudget::default();
    let apply = |command| {
        let outcome = budget.apply(state, origin, command).0.outcome;
        while budget.dispatch(state, origin).is_some() {}
        outcome
    };
    commands.iter().map(apply).collect()
}

/// Queues so many further heads of bob that even their checks exceed his share.
fn add_many_heads(state: &mut State) {
    let bob = origin_of("unix:bob");
    let lease = LeaseId(apply(state, &bob, &grant_lease(10_000)).0.revision.0);
    let blocker = allocate(&[claim("blocker", "w").ask(None, Ports::Specific(port(3100), 150))]);
    apply(state, &bob, &blocker).0.outcome.unwrap();
    for port in 3100..3250 {
        let head = submit(&[claim(&format!("head{port}"), "w").specific(port)], waiting(lease));
        apply(state, &bob, &head).0.outcome.unwrap();
    }
    settle(state, &ORIGIN);
}

#[test]
fn costly_searches_of_an_account_delay_neither_its_grants_nor_later_requests() {
    let (mut state, terms) = with_costly_heads();
    let later = submit(&[claim("later", "w").count(1)], terms);
    apply_entry(&mut state, &ORIGIN, &[force_now("blocker3049", ""), later]);
    assert!(["head3049", "later"].iter().all(|name| state.allocation(&instance(name)).is_some()));
    assert!(state.has_only_deferred_scans());
    assert_eq!(rebuilt(&state).as_ref(), Ok(&state));
    settle(&mut state, &ORIGIN);
}

#[test]
fn changes_of_another_account_do_not_use_up_the_share_of_a_head() {
    let (mut state, _) = with_holders(500);
    let [ann, bob] = ["unix:ann", "unix:bob"].map(origin_of);
    let job = |name| [claim(name, "w").gpus_alone(1)];
    let token = Token(apply(&mut state, &bob, &allocate(&job("runs"))).0.revision.0);
    let lease = LeaseId(apply(&mut state, &ann, &grant_lease(10_000)).0.revision.0);
    apply(&mut state, &ann, &submit(&job("waits"), waiting(lease))).0.outcome.unwrap();
    let held = state.allocations_on(state.worker(&worker("w")).unwrap(), None);
    let ports = held.filter(|held| held.gpus.is_empty());
    let mut commands: Vec<_> =
        ports.map(|held| release(held.name().as_str(), held.token)).collect();
    commands.extend([release_closed("runs", token), allocate(&job("again"))]);
    apply_entry(&mut state, &bob, &commands);
    assert!(state.allocation(&instance("again")).is_none());
}

#[test]
fn account_cannot_restart_costly_scans_without_end() {
    let (mut state, _) = with_costly_heads();
    let held = |port| state.allocation(&instance(&format!("held{port}"))).unwrap();
    let releases: Vec<_> =
        (1..=20).map(held).map(|it| release(it.name().as_str(), it.token)).collect();
    let outcomes = apply_entry(&mut state, &origin_of("unix:bob"), &releases);
    assert_eq!(outcomes.last(), Some(&Err(Refusal::Overloaded)));
    assert!(state.has_only_deferred_scans());
}

#[test]
fn deferred_head_does_not_hide_equal_requests_of_another_owner() {
    let ((mut state, terms), bob) = (with_holders(0), origin_of("unix:bob"));
    add_many_heads(&mut state);
    let lease = LeaseId(apply(&mut state, &bob, &grant_lease(10_000)).0.revision.0);
    let job = |name| [claim(name, "w").gpu_gib(1, 12)];
    let runs = [claim("runs", "w").gpus_alone(1)];
    apply(&mut state, &ORIGIN, &allocate(&runs)).0.outcome.unwrap();
    apply(&mut state, &bob, &submit(&job("first"), waiting(lease))).0.outcome.unwrap();
    for name in ["second", "third"] {
        apply(&mut state, &ORIGIN, &submit(&job(name), terms)).0.outcome.unwrap();
    }
    settle(&mut state, &ORIGIN);
    apply_entry(&mut state, &ORIGIN, &[force_now("runs", "")]);
    let is_granted = |name| state.allocation(&instance(name)).is_some();
    assert_eq!(["first", "second", "third"].map(is_granted), [false, true, true]);
}

#[test]
fn deferred_head_loses_a_reservation_that_cannot_be_met() {
    let (mut state, _) = with_holders(0);
    add_many_heads(&mut state);
    let held = claim("last", "w").specific(1);
    apply(&mut state, &ORIGIN, &allocate(&[held])).0.outcome.unwrap();
    let bob = origin_of("unix:bob");
    let lease = LeaseId(apply(&mut state, &bob, &grant_lease(10_000)).0.revision.0);
    let head = submit(&[claim("head", "w").specific(1).specific(2)], waiting(lease));
    apply(&mut state, &bob, &head).0.outcome.unwrap();
    settle(&mut state, &ORIGIN);
    apply_entry(&mut state, &ORIGIN, &[quarantine("w", &[2])]);
    assert!(state.reserved_ports(&worker("w")).contains(&2), "the head is deferred");
    settle(&mut state, &ORIGIN);
    assert!(!state.reserved_ports(&worker("w")).contains(&2));
}

/// Queues requests of bob that all preempt `held1`, each with a higher priority and the same 1000 further ports.
fn add_stacked_heads(state: &mut State) {
    let bob = origin_of("unix:bob");
    let lease = LeaseId(apply(state, &bob, &grant_lease(10_000)).0.revision.0);
    for priority in -10..0 {
        let claim = claim(&format!("head{}", -priority), "w").specific(1);
        let claim = claim.ask(None, Ports::Specific(port(2000), 1000));
        apply(state, &bob, &submit(&[claim], Terms { priority, ..waiting(lease) }))
            .0
            .outcome
            .unwrap();
        settle(state, &ORIGIN);
    }
}

#[test]
fn overlapping_reservations_of_an_account_are_limited() {
    let (mut state, _) = with_holders(1);
    add_stacked_heads(&mut state);
    assert_eq!(state.reserved_ports(&worker("w")).len(), 5 * 1001);
}

#[test]
fn reservations_of_others_do_not_use_up_the_share_of_an_account() {
    let ((mut state, _), ann) = (with_holders(1), origin_of("unix:ann"));
    add_stacked_heads(&mut state);
    let lease = LeaseId(apply(&mut state, &ann, &grant_lease(10_000)).0.revision.0);
    for port in 3500..3530 {
        let wanting = |name| [claim(&format!("{name}{port}"), "w").specific(port)];
        apply(&mut state, &ORIGIN, &allocate(&wanting("blocker"))).0.outcome.unwrap();
        let terms = Terms { priority: -20, ..waiting(lease) };
        apply(&mut state, &ann, &submit(&wanting("waits"), terms)).0.outcome.unwrap();
        settle(&mut state, &ORIGIN);
    }
    apply_entry(&mut state, &ORIGIN, &[force_now("blocker3529", "")]);
    while state.needs_dispatch() && !state.has_only_deferred_scans() {
        apply_entry(&mut state, &ORIGIN, &[Command::Dispatch]);
    }
    assert!(state.allocation(&instance("waits3529")).is_some());
}

#[test]
fn holders_of_others_do_not_keep_a_head_from_reserving() {
    let ((mut state, _), ann) = (with_holders(3000), origin_of("unix:ann"));
    let lease = LeaseId(apply(&mut state, &ann, &grant_lease(10_000)).0.revision.0);
    let blockers = [claim("blocker", "w").specific(3500), claim("runs", "w").gpu_gib(1, 12)];
    let small = claim("small", "w").gpu_gib(1, 12);
    apply(&mut state, &ORIGIN, &allocate(&blockers)).0.outcome.unwrap();
    apply(&mut state, &ORIGIN, &allocate(&[small])).0.outcome.unwrap();
    let costly = claim("costly", "w").specific(3500).count(1);
    for head in [costly, claim("big", "w").gpus_alone(1)] {
        apply(&mut state, &ann, &submit(&[head], waiting(lease))).0.outcome.unwrap();
        settle(&mut state, &ORIGIN);
    }
    apply_entry(&mut state, &ORIGIN, &[force_now("small", "")]);
    assert!(!state.needs_dispatch() && state.reserved_gpus(&worker("w")).count() == 1);
}

#[test]
fn large_gang_can_preempt_among_thousands_of_holders() {
    let (mut state, terms) = with_holders(3000);
    let gang: Vec<_> =
        (1..=64).map(|port| claim(&format!("g{port}"), "w").specific(port).count(1)).collect();
    apply(&mut state, &ORIGIN, &submit(&gang, terms)).0.outcome.unwrap();
    settle(&mut state, &ORIGIN);
    assert_eq!(state.leaving().count(), 64);
}

#[test]
fn account_that_has_used_its_share_of_an_entry_must_retry_every_command() {
    for (caller, is_limited) in [("unix:bob", true), ("fleet", false)] {
        let ((mut state, terms), origin) = (with_holders(0), origin_of(caller));
        let held = allocate(&[claim("held", "w").specific(1)]);
        let token = Token(apply(&mut state, &origin, &held).0.revision.0);
        apply(&mut state, &ORIGIN, &submit(&[claim("head", "w").specific(1).count(1000)], terms));
        settle(&mut state, &ORIGIN);
        // Each report withholds all reserved ports, and then keeps its port.
        let (mut entry, report) = (EntryBudget::default(), replace("held", token, 0, 1));
        let mut outcomes = (0..100).map(|_| entry.apply(&mut state, &origin, &report).0.outcome);
        assert_eq!(outcomes.any(|outcome| outcome == Err(Refusal::Overloaded)), is_limited);
    }
}
