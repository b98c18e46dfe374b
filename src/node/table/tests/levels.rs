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
