//! Rules for the cluster as a whole: its feature level, its size, and the comparison of its
//! replicas.

use bincode::{BorrowDecode, Encode};

use super::change::Change;
use crate::digest::Digest;
use crate::levels::FEATURE_LEVEL;
use crate::name::Revision;
use crate::outcome::{Event, Outcome};
use crate::refusal::Refusal;
use crate::sizing::Sizing;

/// A step in the comparison of the replicas' tables. `Take` comes first, and `Compare` later in the
/// log.
///
/// Computing a digest takes time proportional to the size of the table, and `apply` must stay fast.
/// So each replica computes its digest in the background, from a clone, and the comparison is a
/// command of its own. A replica with a different digest stops. The [`Outcome`] does not mention
/// this, because it must be the same on all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Checkpoint {
    /// Every replica takes the digest of its table at this position of the log.
    Take,
    /// The digest that most replicas computed at an earlier `Take`, which was command number
    /// `command` (from 0) of log entry `entry`. A replica with another digest at that position
    /// stops.
    Compare { entry: u64, command: u32, revision: Revision, digest: Digest },
}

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
