//! Rules for the cluster as a whole: its feature level, its size, and the comparison of its
//! replicas.

use super::change::Change;
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::levels::FEATURE_LEVEL;
use crate::values::sizing::Sizing;

impl Change<'_> {
    pub(crate) fn set_feature_level(&mut self, asked: u32) -> Result<Outcome, Refusal> {
        if check_level_raise(self.state.feature_level, asked, FEATURE_LEVEL)? {
            self.state.feature_level = asked;
            self.events.push(Event::FeatureLevel(asked));
        }
        Ok(Outcome::FeatureLevel(asked))
    }

    pub(crate) fn set_sizing(&mut self, asked: Sizing, initial: bool) -> Result<Outcome, Refusal> {
        if let Some(held) = self.state.sizing.filter(|held| initial || *held == asked) {
            return Ok(Outcome::Sizing(held));
        }
        self.state.sizing = Some(asked);
        self.events.push(Event::Sizing(asked));
        Ok(Outcome::Sizing(asked))
    }
}

/// Whether the command raises the feature level from `held` to `asked`. A level below the current
/// one is refused, and so is one above `known`, the highest level that this build supports.
pub(crate) fn check_level_raise(held: u32, asked: u32, known: u32) -> Result<bool, Refusal> {
    match asked {
        _ if asked < held => Err(Refusal::FeatureLevelPassed { asked, held }),
        _ if asked > known => Err(Refusal::FeatureLevelUnknown { asked, known }),
        _ => Ok(asked > held),
    }
}
