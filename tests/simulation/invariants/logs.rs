//! Log matching: if two logs contain an entry with the same index and leader, then the entries are
//! equal, and so are all entries before them (Raft §5.3). It is enough to compare each entry and
//! the position of its predecessor.

use std::collections::BTreeMap;

use portwarden_server::NodeId;
use portwarden_storage::LogRecord;
use portwarden_storage::codec::Position;

use super::{NodeView, TraceLines, Violation};

/// Index, term and node of an entry, for sorting.
type Order = (u64, u64, u64);

fn order(at: Position) -> Order {
    (at.index, at.term, at.node)
}

/// The checksum of an entry, and the position of the entry before it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Known {
    checksum: u32,
    before: Option<Position>,
}

#[derive(Default)]
pub struct Logs {
    entries: BTreeMap<Order, Known>,
    /// For each node: the entries of its log that were checked.
    seen: BTreeMap<NodeId, BTreeMap<u64, Position>>,
}

impl Logs {
    pub fn ended(&mut self, id: NodeId) {
        self.seen.remove(&id);
    }

    /// Checks the new entries in the log of a node.
    pub fn check(
        &mut self,
        view: &NodeView,
        trace_lines: &mut TraceLines,
    ) -> Result<(), Violation> {
        let Some(last) = view.last else { return Ok(()) };
        let seen = self.seen.entry(view.id).or_default();
        if seen.last_key_value().is_some_and(|(_, at)| *at == last) {
            return Ok(());
        }
        let begins = view.purged.map_or(0, |purged| purged.index + 1);
        // Find the last entry that is still as it was at the last check. The node may have
        // truncated its log since then.
        let mut known = last.index.min(seen.last_key_value().map_or(0, |(index, _)| *index));
        while known >= begins && known > 0 {
            let entry = view.entry(known).map(|record| record.at);
            if entry.is_some() && entry.as_ref() == seen.get(&known) {
                break;
            }
            known -= 1;
        }
        seen.split_off(&(known + 1));
        let from = begins.max(if seen.contains_key(&known) { known + 1 } else { 0 });
        let mut before = match from.checked_sub(1) {
            None => None,
            Some(index) => seen.get(&index).copied().or(view.purged),
        };
        for record in view.entries(from, last.index + 1) {
            seen.insert(record.at.index, record.at);
            self.entries.entry(order(record.at)).or_insert_with(|| known_as(&record, before));
            let known = &self.entries[&order(record.at)];
            if *known != known_as(&record, before) {
                return Err(Violation::new(format!(
                    "log matching: entry {} of node {} is {:?}, on another node {known:?}",
                    record.at,
                    view.id,
                    known_as(&record, before)
                )));
            }
            before = Some(record.at);
        }
        trace_lines.push(format!("log {} {last}", view.id));
        Ok(())
    }
}

fn known_as(record: &LogRecord, before: Option<Position>) -> Known {
    Known { checksum: crc32fast::hash(&record.payload), before }
}
