//! Tests of the feature level. It never goes down, and never exceeds the highest level that the
//! build supports.

use super::*;
use crate::rules::cluster::check_level_raise;

/// The highest level that the build in these tests supports.
const KNOWN: u32 = 3;

#[test]
fn feature_level_never_falls_or_exceeds_the_supported_one() {
    assert_eq!(check_level_raise(1, 2, KNOWN), Ok(true));
    assert_eq!(check_level_raise(1, 3, KNOWN), Ok(true), "levels may be skipped");
    assert_eq!(check_level_raise(2, 2, KNOWN), Ok(false));
    let unknown = Err(Refusal::FeatureLevelUnknown { asked: 4, known: KNOWN });
    assert_eq!(check_level_raise(3, 4, KNOWN), unknown);
    assert_eq!(
        check_level_raise(2, 1, KNOWN),
        Err(Refusal::FeatureLevelPassed { asked: 1, held: 2 })
    );
    assert_eq!(
        check_level_raise(1, 0, KNOWN),
        Err(Refusal::FeatureLevelPassed { asked: 0, held: 1 })
    );
}

/// An older node could not decode the holder, in a log entry or in a snapshot.
#[test]
fn handover_needs_its_level_in_every_kind_of_request() {
    let handed = Claim { holder: Holder::Handover, ..claim("b", "w").count(1) };
    let gang = [claim("a", "w").count(1), handed];
    let (needed, held) = (SERVICES_LEVEL, SERVICES_LEVEL - 1);

    assert_eq!(allocate(&gang[..1]).check_level(held), Ok(()));
    for command in [allocate(&gang), submit(&gang, waiting(LeaseId(1)))] {
        assert_eq!(command.check_level(held), Err(Refusal::NeedsFeatureLevel { needed, held }));
        assert_eq!(command.check_level(needed), Ok(()));
    }
}

/// The table begins at a level that only this test has: one below the level that the command needs.
#[test]
fn raised_feature_level_is_a_change_that_enables_its_commands() {
    let command = set_team("@team", &["ann"]);
    let needed = command.properties().feature_level;
    let held = needed - 1;
    let mut state = State::at_level(held);
    let (applied, _) = apply(&mut state, &ORIGIN, &command);
    assert_eq!(applied.outcome, Err(Refusal::NeedsFeatureLevel { needed, held }));

    let raise = |level| Command::SetFeatureLevel { level };
    let (applied, events) = apply(&mut state, &ORIGIN, &raise(needed));
    assert_eq!(applied.outcome, Ok(Outcome::FeatureLevel(needed)));
    assert_eq!(events.as_slice(), [Event::FeatureLevel(needed)]);
    assert_eq!(
        (state.feature_level, state.revision, applied.revision),
        (needed, Revision(1), Revision(1))
    );
    check_invariants(&state).unwrap();
    // A repeated command and an invalid level change nothing.
    for (level, outcome) in [
        (needed, Ok(Outcome::FeatureLevel(needed))),
        (held, Err(Refusal::FeatureLevelPassed { asked: held, held: needed })),
        (u32::MAX, Err(Refusal::FeatureLevelUnknown { asked: u32::MAX, known: FEATURE_LEVEL })),
    ] {
        let before = state.clone();
        let (applied, events) = apply(&mut state, &ORIGIN, &raise(level));
        assert_eq!((applied.outcome, events, &state), (outcome, Events::new(), &before));
    }
    apply(&mut state, &ORIGIN, &command).0.outcome.unwrap();
}

/// A table in which a `run` has requested `web.a` on worker `w`, with token 4 and lease 3.
fn with_server(level: u32) -> State {
    let ports = spec(&[("service", 40000, 40003)], &[]);
    let server = with(in_slot("web.a", "w"), |claim| {
        claim.holder = Holder::Run(crate::testing::make::runner(7));
        claim.lease = Some(LeaseId(3));
    });

    let mut state = State::at_level(level);
    for command in [
        register("w", with(ports.clone(), |spec| spec.identity = Some(booted("b1")))),
        register("spare", with(ports, |spec| spec.address = "spare".into())),
        grant_lease(30_000),
        allocate(&[server]),
    ] {
        apply(&mut state, &ORIGIN, &command).0.outcome.unwrap();
    }
    state
}

fn in_slot(name: &str, worker: &str) -> Claim {
    with(claim(name, worker).count(1), |claim| claim.slot = Some(instance("web")))
}

#[test]
fn run_with_a_lease_keeps_its_slot_on_a_lost_worker_from_level_8() {
    let collected = || collect("web.a", Token(4), LeaseId(3), 7);
    for (level, history, keeps_slot) in [
        (7, vec![collected(), lose("w")], false),
        (8, vec![collected(), lose("w")], true),
        (8, vec![collected(), lose("w"), expire(LeaseId(3))], false),
        (8, vec![lose("w")], false),
    ] {
        let mut state = with_server(level);
        for command in &history {
            apply(&mut state, &ORIGIN, command).0.outcome.unwrap();
        }

        let outcome = apply(&mut state, &ORIGIN, &allocate(&[in_slot("web.b", "spare")])).0.outcome;
        assert_eq!(outcome.is_err(), keeps_slot, "level {level}, {history:?}: {outcome:?}");
    }
}

#[test]
fn new_address_is_an_event_of_each_allocation_from_level_8() {
    let moved = update("w", WorkerPatch { address: Some("moved".into()), ..Default::default() });
    for (level, expected) in [(7, 0), (8, 1)] {
        let (_, events) = apply(&mut with_server(level), &ORIGIN, &moved);
        assert_eq!(events.iter().filter_map(Event::allocation).count(), expected);
    }
}
