//! The limits of one Unix account, and the ways around a quota (decision 32).

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use super::*;
use crate::footprint::CLAIM_BYTES;
use crate::limits::{ACCOUNT_MAX_BYTES, ACCOUNT_OBJECTS_MAX, LABEL_VALUE_MAX_BYTES, LABELS_MAX};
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
    GpuChoice::Indexes([(index, share)].into())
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
    let state = &mut Table::with_ports(60_000).state;
    let count = accepted(state, &origin_of("unix:ann"), |i| allocate(&[large(i)]));
    assert_eq!(count, ACCOUNT_MAX_BYTES / (CLAIM_BYTES + large(0).data_bytes()));
}

#[test]
fn last_part_of_a_shared_limit_is_for_operators() {
    for (origin, most) in [(origin_of("fleet"), 30), (root(), 32)] {
        let (state, caller, events) =
            (&mut State::default(), origin.caller.as_deref(), Events::new());
        let change =
            Change { state, caller, events, revision: Revision(1), at: Millis(0), work: 0 };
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
