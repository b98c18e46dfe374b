//! The number of voters that the cluster maintains automatically.
//!
//! The table only stores the setting, so that every leader has the same one. The leader changes the
//! membership.

use std::fmt;

use bincode::{BorrowDecode, Encode};

use super::invalid::Invalid;
use super::names::Millis;
use crate::limits::VOTERS_MAX;

/// The number of voters that the leader keeps, and when it replaces one that is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Sizing {
    /// An odd number. The leader never removes a voter that responds, so the cluster can have more.
    pub voters: u32,
    /// How long a voter can be gone until a spare replaces it. 0: the leader never replaces a
    /// voter.
    pub replace_after: Millis,
}

impl Sizing {
    /// The default of `replace_after`.
    pub const REPLACE_AFTER: Millis = Millis(600_000);

    /// # Errors
    ///
    /// Fails if `voters` is even or above [`VOTERS_MAX`], or if `replace_after` is neither 0 nor
    /// 1 s to 24 h.
    pub fn validate(&self) -> Result<(), Invalid> {
        let Sizing { voters, replace_after } = *self;
        if voters.is_multiple_of(2) || voters > VOTERS_MAX {
            return Err(Invalid::new(
                "voters",
                voters,
                format!("an odd number up to {VOTERS_MAX}"),
            ));
        }
        if replace_after != Millis(0) {
            Millis::span("replace_after", replace_after.0).map_err(|invalid| Invalid {
                limit: format!("0 or {}", invalid.limit),
                ..invalid
            })?;
        }
        Ok(())
    }
}

impl fmt::Display for Sizing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sizing { voters, replace_after } = self;
        let s = if *voters == 1 { "" } else { "s" };
        match replace_after.0 {
            0 => write!(f, "{voters} voter{s}, never replaced"),
            _ => write!(f, "{voters} voter{s}, replaced after {replace_after}"),
        }
    }
}
