//! Helpers for the ranks of a server on several machines (decision 61).

use crate::holder::RANK_INFIX;
use crate::v1::Rank;

/// The name of the port of rank 0 at which the ranks meet.
pub const MASTER_PORT: &str = "master";

impl Rank {
    /// The name of another rank of the same server.
    pub fn name_of(&self, number: u32) -> String {
        match self.server.rsplit_once('.') {
            Some((slot, start)) if number > 0 => format!("{slot}{RANK_INFIX}{number}.{start}"),
            _ => self.server.clone(),
        }
    }
}
