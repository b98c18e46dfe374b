//! Committed entries persist.
//!
//! - All nodes commit the same entry at each index (Raft §5.4).
//! - An entry is on the disks of a majority when its leader commits it (Raft §5.3). This check
//!   applies only to entries of the leader's own term. They commit all earlier entries too
//!   (§5.4.2), for which the leader that wrote them was responsible.

use std::collections::BTreeMap;

use portwarden_server::NodeId;
use portwarden_storage::codec::Position;
use portwarden_storage::{LogRecord, SimulatedDisk};

use super::{Leader, NodeView, Violation, quorums};

#[derive(Default)]
pub struct Commits {
    /// All committed entries by index, without gaps.
    entries: BTreeMap<u64, LogRecord>,
    /// The last checked commit index of each node.
    seen: BTreeMap<NodeId, u64>,
    /// The last index that each leader has committed.
    last_by_leader: BTreeMap<Leader, u64>,
}

impl Commits {
    /// The committed entries from this index on.
    pub fn from(&self, index: u64) -> impl Iterator<Item = &LogRecord> {
        self.entries.range(index..).map(|(_, record)| record)
    }

    pub fn last(&self) -> Option<Position> {
        self.entries.last_key_value().map(|(_, record)| record.at)
    }

    /// The last index that this leader or an earlier one has committed.
    pub fn last_until(&self, leader: Leader) -> Option<u64> {
        self.last_by_leader.range(..=leader).map(|(_, index)| *index).max()
    }

    /// Checks the newly committed entries of a node.
    pub fn check(
        &mut self,
        view: &NodeView,
        disks: &BTreeMap<NodeId, SimulatedDisk>,
    ) -> Result<(), Violation> {
        let Some(committed) = &view.metrics.local_committed else { return Ok(()) };
        let seen = self.seen.get(&view.id).copied();
        if seen == Some(committed.index) {
            return Ok(());
        }
        let begins = view.purged.map_or(0, |purged| purged.index + 1);
        let from = seen.map_or(0, |seen| seen + 1).max(begins);
        for record in view.entries(from, committed.index + 1) {
            self.add(view, record, disks)?;
        }
        self.seen.insert(view.id, committed.index);
        Ok(())
    }

    /// Compares an entry with the one that another node committed at this index, or adds it.
    fn add(
        &mut self,
        view: &NodeView,
        record: LogRecord,
        disks: &BTreeMap<NodeId, SimulatedDisk>,
    ) -> Result<(), Violation> {
        let index = record.at.index;
        match self.entries.get(&index) {
            Some(known) if *known == record => Ok(()),
            Some(known) => Err(Violation::new(format!(
                "committed entries persist: node {} committed entry {}, but {} was committed there",
                view.id, record.at, known.at
            ))),
            None => {
                let next = self.last().map_or(0, |last| last.index + 1);
                if index != next {
                    return Err(Violation::new(format!(
                        "the simulation missed the committed entry {next}"
                    )));
                }
                self.is_on_a_majority(view, record.at, disks)?;
                self.entries.insert(index, record);
                self.last_by_leader.insert(view.voted_for(), index);
                Ok(())
            }
        }
    }

    /// Fails if an entry that the leader committed is not on the disks of a majority.
    fn is_on_a_majority(
        &self,
        view: &NodeView,
        at: Position,
        disks: &BTreeMap<NodeId, SimulatedDisk>,
    ) -> Result<(), Violation> {
        let own = view.leads() == Some((at.term, at.node));
        let membership = view.metrics.membership_config.log_id().map_or(0, |id| id.index);
        // Entries that were committed under an earlier membership cannot be judged by the current
        // one.
        if !own || at.index < membership {
            return Ok(());
        }
        for voters in quorums(view) {
            let has = |id: &&NodeId| disks.get(id).is_some_and(|disk| disk.has_durable_entry(at));
            let having = voters.iter().filter(has).count();
            if having * 2 <= voters.len() {
                return Err(Violation::new(format!(
                    "committed on a majority: node {} committed entry {at}, which is on the disks \
                     of only {having} of the voters {voters:?}",
                    view.id
                )));
            }
        }
        Ok(())
    }
}
