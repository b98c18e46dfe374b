//! Tests of the feature level. It never goes down, and never exceeds the highest level that the build supports.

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

#[test]
fn raised_feature_level_is_a_change_with_an_event() {
    let mut state = State::at_level(2);
    let raise = |level| Command::SetFeatureLevel { level };
    let (applied, events) = apply(&mut state, &ORIGIN, &raise(3));
    assert_eq!(applied.outcome, Ok(Outcome::FeatureLevel(3)));
    assert_eq!(events.as_slice(), [Event::FeatureLevel(3)]);
    assert_eq!(
        (state.feature_level, state.revision, applied.revision),
        (3, Revision(1), Revision(1))
    );
    check_invariants(&state).unwrap();
    // A repeated command and an invalid level change nothing.
    for (level, outcome) in [
        (3, Ok(Outcome::FeatureLevel(3))),
        (2, Err(Refusal::FeatureLevelPassed { asked: 2, held: 3 })),
        (u32::MAX, Err(Refusal::FeatureLevelUnknown { asked: u32::MAX, known: FEATURE_LEVEL })),
    ] {
        let before = state.clone();
        let (applied, events) = apply(&mut state, &ORIGIN, &raise(level));
        assert_eq!((applied.outcome, events, &state), (outcome, Events::new(), &before));
    }
}

#[test]
fn program_of_a_claim_is_dropped_below_level_4() {
    let plain = claim("a", "w").count(1);
    let named = allocate(&[Claim { program: Some("vllm".into()), ..plain.clone() }]);
    assert_eq!(named.clone().for_level(3), allocate(&[plain]));
    assert_eq!(named.clone().for_level(4), named);
}

#[test]
fn exit_code_is_dropped_below_level_4() {
    let exited = release_exited("a", Token(7), 1);
    assert_eq!(exited.clone().for_level(3), release_closed("a", Token(7)));
    assert_eq!(exited.clone().for_level(4), exited);
}
