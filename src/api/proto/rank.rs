//! Helpers for the ranks of a server on several machines (decision 61).

use crate::holder::RANK_INFIX;
use crate::v1::{Allocation, Rank};

/// The name of the port of rank 0 at which the ranks of a server or a job meet. The program may
/// open that port late, or never.
pub const MASTER_PORT: &str = "master";

impl Allocation {
    /// Whether this is a rank of a server other than rank 0. It serves no requests, and need not
    /// open its ports.
    pub fn is_further_rank(&self) -> bool {
        self.rank.as_ref().is_some_and(|rank| rank.number > 0)
    }
}

impl Rank {
    /// The name of another rank of the same server.
    pub fn name_of(&self, number: u32) -> String {
        match self.server.rsplit_once('.') {
            Some((slot, start)) if number > 0 => format!("{slot}{RANK_INFIX}{number}.{start}"),
            _ => self.server.clone(),
        }
    }
}
