//! The names and the claims of a server on several machines. `rules/ranks.rs` has its rules.
//!
//! Each *rank* is an allocation with a slot of its own. Rank 0 has the name and the slot of the
//! server:
//!
//! ```text
//! name             slot         labels               ports
//! llm-2.1b7        llm-2        nodes=2, rank=0      http, master
//! llm-2.rank1.1b7  llm-2.rank1  nodes=2, rank=1      http
//! ```
//!
//! Only the name and the labels make an allocation a rank, because `run` claims it again with these
//! after a restore.

use std::sync::Arc;

use super::claim::{Claim, ClaimList, PortRequest};
use super::names::InstanceName;
use crate::limits::{NAME_MAX_BYTES, RANKS_MAX};

/// The label with the number of a server's ranks. A server on one machine lacks it.
pub const NODES_LABEL: &str = "portwarden/nodes";
/// The label with the number of a rank. The ranks of a job have it too.
pub const RANK_LABEL: &str = "portwarden/rank";
/// The port at which the ranks meet. Only rank 0 has it.
pub const MASTER_PORT: &str = "master";

const RANK_INFIX: &str = ".rank";
/// The infix and two digits.
const RANK_SUFFIX_MAX_BYTES: usize = RANK_INFIX.len() + 2;

/// The position of an allocation in its server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerRank {
    /// The name of rank 0.
    pub server: InstanceName,
    pub number: u32,
    /// The number of ranks, at least 2.
    pub nodes: u32,
}

impl Claim {
    /// Returns `None` unless the claim has both the labels and the name of a rank.
    pub fn rank(&self) -> Option<ServerRank> {
        let label = |key: &str| self.labels.get(key)?.as_str().parse::<u32>().ok();
        let nodes = label(NODES_LABEL).filter(|nodes| (2..=RANKS_MAX).contains(nodes))?;
        let number = label(RANK_LABEL).filter(|number| *number < nodes)?;

        let (slot, start) = self.name.as_str().rsplit_once('.')?;
        let server = format!("{}.{start}", slot.strip_suffix(&suffix_of(number))?);
        let has_room = server.len() + RANK_SUFFIX_MAX_BYTES <= NAME_MAX_BYTES;
        let server = InstanceName::parse(&server).ok().filter(|_| has_room)?;
        Some(ServerRank { server, number, nodes })
    }

    /// The name of rank 0, or that of the claim if it is no rank.
    pub fn server_name(&self) -> InstanceName {
        self.rank().map_or_else(|| self.name.clone(), |rank| rank.server)
    }

    /// The number of machines of the claim's server.
    pub fn nodes(&self) -> u32 {
        self.rank().map_or(1, |rank| rank.nodes)
    }

    /// The claims of all ranks if this is that of rank 0, and otherwise only this claim.
    pub fn with_further_ranks(self: &Arc<Claim>) -> ClaimList {
        let first = self.rank().filter(|rank| rank.number == 0);
        let further = (1..first.map_or(1, |rank| rank.nodes)).filter_map(|n| self.for_rank(n));
        std::iter::once(self.clone()).chain(further.map(Arc::new)).collect()
    }

    fn for_rank(&self, number: u32) -> Option<Claim> {
        let is_master =
            |ask: &&PortRequest| ask.name.as_ref().is_some_and(|name| name.as_str() == MASTER_PORT);
        let slot = self.slot.as_ref().map(|slot| format!("{slot}{}", suffix_of(number)));

        let mut claim = Claim {
            name: name_of_rank(&self.name, number)?,
            slot: slot.and_then(|slot| slot.parse().ok()),
            ports: self.ports.iter().filter(|ask| !is_master(ask)).cloned().collect(),
            ..self.clone()
        };
        claim.labels.insert(RANK_LABEL.parse().ok()?, number.to_string().parse().ok()?);
        Some(claim)
    }

    /// Whether the labels differ in more than the number of the rank.
    pub(crate) fn is_other_version_than(&self, other: &Claim) -> bool {
        let [own, others] = [self, other]
            .map(|claim| claim.labels.iter().filter(|(key, _)| key.as_str() != RANK_LABEL));
        own.ne(others)
    }
}

/// The name of a rank of this server. Rank 0 always has one.
pub(crate) fn name_of_rank(server: &InstanceName, number: u32) -> Option<InstanceName> {
    if number == 0 {
        return Some(server.clone());
    }
    let (slot, start) = server.as_str().rsplit_once('.')?;
    format!("{slot}{}.{start}", suffix_of(number)).parse().ok()
}

/// Converts the slot of a further rank into that of its rank 0, and returns any other unchanged.
pub fn slot_of_server(slot: &InstanceName) -> InstanceName {
    let split = slot.as_str().rsplit_once(RANK_INFIX);
    let of_rank = split.filter(|(_, number)| number.parse::<u32>().is_ok());
    of_rank.and_then(|(server, _)| server.parse().ok()).unwrap_or_else(|| slot.clone())
}

/// The text that follows the slot of the server in the slot of a rank.
fn suffix_of(number: u32) -> String {
    if number == 0 { String::new() } else { format!("{RANK_INFIX}{number}") }
}
