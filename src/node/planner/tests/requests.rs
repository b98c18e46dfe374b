//! The limits of a request, and the names and labels that must outlive an upgrade.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_identity::{Principal, Role, Scope};
use portwarden_table::{Claim, RequestKind, Revision, make};

use super::world::{self, World};
use crate::draft::{Draft, Unwanted};
use crate::{Call, Service};

#[test]
fn names_and_labels_never_change() {
    let service = world::service("llm", 1, "v1", world::claim(1, Some(11)), 0);
    let call = Call::new(Arc::new(service), make::origin_of("ann").caller);
    let claim = call.service.template.as_ref().unwrap().claim_for(&call.slot(2), Revision(27));

    let labels = claim.labels.iter().map(|(key, value)| format!("{key}={value}")).join(" ");
    assert_eq!(
        format!("{} {labels}", claim.name),
        "llm-49915e-2.1b app=llm portwarden/claim=1ac2bd09f0372132 portwarden/service=llm \
         portwarden/version=v1"
    );
}

#[test]
fn names_labels_and_ports_of_ranks_never_change() {
    let service = world::service("llm", 1, "v1", world::claim(1, Some(11)), 0).with_nodes(2);
    let call = Call::new(Arc::new(service.unwrap()), make::origin_of("ann").caller);
    let first = call.service.template.as_ref().unwrap().claim_for(&call.slot(2), Revision(27));

    let describe = |claim: &Arc<Claim>| {
        let labels = claim.labels.iter().filter(|(key, _)| key.as_str().starts_with("portwarden/"));
        let labels = labels.map(|(_, value)| value).join(" ");
        let ports = claim.ports.iter().map(|ask| ask.name.as_ref().map_or("-", |n| n.as_str()));
        format!("{} {} {labels} {}", claim.name, claim.slot.as_ref().unwrap(), ports.format(","))
    };
    assert_eq!(
        Arc::new(first).with_further_ranks().iter().map(describe).collect_vec(),
        [
            "llm-49915e-2.1b llm-49915e-2 05a1a79f0bc4a24c 2 0 llm v1 -,master",
            "llm-49915e-2.rank1.1b llm-49915e-2.rank1 05a1a79f0bc4a24c 2 1 llm v1 -",
        ]
    );
}

#[test]
fn number_of_ranks_is_a_part_of_the_version_and_the_preference_is_not() {
    let version = |nodes, preferred: &[&str]| {
        let claim = world::preferring(world::claim(1, None), preferred);
        let service = world::service("llm", 1, "v1", claim, 0).with_nodes(nodes).unwrap();
        service.version().unwrap().clone()
    };
    assert_eq!(version(0, &[]), version(1, &["w1"]));
    assert_eq!(version(2, &[]), version(2, &["w1"]));
    assert_ne!(version(1, &[]), version(2, &[]));
    assert_ne!(version(2, &[]), version(3, &[]));
}

#[test]
fn ranks_have_limits_and_need_a_claim_that_suits_them() {
    let refused = |count, nodes, claim| {
        world::service("llm", count, "v1", claim, 0).with_nodes(nodes).err().map(|e| e.field)
    };
    let plain = || world::claim(1, None);
    let with_labels = |keys: Vec<String>| {
        let pairs = keys.iter().map(|key| (key.as_str(), "x")).collect_vec();
        Claim { labels: make::labels(&pairs), ..plain() }
    };
    let labels = |count| with_labels((0..count).map(|i| format!("k{i}")).collect());

    assert_eq!(refused(125, 32, labels(26)), None);
    for (refused, field) in [
        (refused(1, 33, plain()), "claim.nodes"),
        (refused(126, 32, plain()), "claim.nodes"),
        (refused(1, 2, labels(27)), "claim.labels"),
        (refused(1, 2, with_labels(vec!["portwarden/rank".into()])), "claim.labels"),
        (
            refused(1, 2, Claim { placement: make::claim("a", "w").placement, ..plain() }),
            "claim.worker",
        ),
    ] {
        assert_eq!(refused.as_deref(), Some(field));
    }
}

#[test]
fn user_who_is_limited_to_a_worker_has_other_services() {
    let prefix = |worker: &str| {
        let scope = Scope { worker: worker.into(), ..Scope::default() };
        let caller = Principal::new("unix:ann", Role::Scheduler, scope).unwrap();
        let service = world::service("llm", 1, "v1", world::claim(1, None), 0);
        Call::new(Arc::new(service), Some(Arc::new(caller))).prefix().to_string()
    };
    assert!(["", "w1", "w2"].map(prefix).iter().all_unique());
}

#[test]
fn value_outside_its_limit_is_refused_with_its_field() {
    let new = |name: &str, count, version: &str, claim, priority| {
        Service::new(name, count, version, claim, priority, Duration::ZERO).err().map(|e| e.field)
    };
    let with_labels = |keys: Vec<String>| {
        let pairs = keys.iter().map(|key| (key.as_str(), "x")).collect_vec();
        Claim { labels: make::labels(&pairs), ..world::claim(1, None) }
    };
    let labels = |count| with_labels((0..count).map(|i| format!("k{i}")).collect());
    let (longest, too_long) = ("a".repeat(128), "a".repeat(129));

    assert_eq!(new(&longest, 1000, &longest, labels(28), 1000), None);
    for (refused, field) in [
        (new("", 1, "v1", labels(0), 0), "service"),
        (new(&too_long, 1, "v1", labels(0), 0), "service"),
        (new("llm", 0, "v1", labels(0), 0), "count"),
        (new("llm", 1001, "v1", labels(0), 0), "count"),
        (new("llm", 1, "", labels(0), 0), "version"),
        (new("llm", 1, "v 1", labels(0), 0), "version"),
        (new("llm", 1, "v1", labels(0), 1001), "priority"),
        (new("llm", 1, "v1", labels(29), 0), "claim.labels"),
        (new("llm", 1, "v1", with_labels(vec!["portwarden/version".into()]), 0), "claim.labels"),
        (new("llm", 1, "v1", make::claim("empty", "w"), 0), "claim.ports"),
    ] {
        assert_eq!(refused.as_deref(), Some(field));
    }
}

#[test]
fn budget_allows_a_step_and_at_most_the_highest_count() {
    let refused = |max_surge, max_unavailable| {
        let service = world::service("llm", 1, "v1", world::claim(1, None), 0);
        service.with_budget(max_surge, max_unavailable).err().map(|e| e.field)
    };
    assert_eq!(refused(Some(0), None), None);
    assert_eq!(refused(None, Some(0)), None);
    assert_eq!(refused(Some(1000), Some(1000)), None);
    assert_eq!(refused(Some(0), Some(0)).as_deref(), Some("max_surge"));
    assert_eq!(refused(Some(1001), None).as_deref(), Some("max_surge"));
    assert_eq!(refused(None, Some(1001)).as_deref(), Some("max_unavailable"));
}

/// A flood of different counts evicts the call for three servers from the memory.
#[test]
fn evicted_desired_state_stops_no_server_early() {
    let mut world = World::default();
    let service =
        |count, priority| world::service("llm", count, "v1", world::claim(1, None), priority);
    world.add_worker("w1", 3, 24);
    world.set_replica("a", "ann", service(3, 0));
    (0..100).for_each(|_| world.advance_one_second());

    for priority in 0..40 {
        world.set_replica(&format!("b{priority}"), "ann", service(1, priority));
    }
    (0..100).for_each(|_| world.advance_one_second());
    assert_eq!(world.ready(), 3);
}

#[test]
fn request_that_a_plan_makes_and_withdraws_is_never_sent() {
    let mut world = World::default();
    world.add_worker("w1", 1, 24);
    let service = world::service("llm", 2, "v1", world::claim(1, None), 0);
    let call = Call::new(Arc::new(service), make::origin_of("ann").caller);
    let template = call.service.template.as_ref().unwrap();

    let mut draft = Draft::new(&world.state, &call);
    for slot in 0..2 {
        let claim = template.claim_for(&call.slot(slot), draft.read_at);
        draft.queue(claim, RequestKind::Ordinary).unwrap();
    }
    let waiting = draft.state.requests().next().unwrap().clone();
    draft.withdraw(&waiting, Unwanted::Surplus).unwrap();

    assert_eq!((draft.steps.stops.len(), draft.steps.len()), (0, 1));
}
