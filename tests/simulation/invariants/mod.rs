//! Invariants of Raft and of the table. The simulation checks them over all nodes after every step.
//!
//! [`Invariants`] compares the running nodes with each other, and with everything that it saw in
//! earlier steps. It looks only at changes, so the cost does not grow with the size of the logs.
//! Each invariant is a module with its source:
//!
//! | invariant | module | source |
//! |---|---|---|
//! | election safety: one leader in a term | [`elections`] | Raft §5.2 |
//! | durability: reported votes are on the disk | [`durability`] | Raft §5.1, figure 2 |
//! | log matching | [`logs`] | Raft §5.3 |
//! | leader completeness | [`leaders`] | Raft §5.4 |
//! | committed entries persist, on the disks of a majority | [`commits`] | Raft §5.3, §5.4 |
//! | the other voters have the new address of a moved voter | [`members`] | `portwarden_server` |
//! | term, vote, commit, applied entry and revision never decrease | [`monotonic`] | Raft figure 2 |
//! | state machine safety, and the invariants of the table | [`tables`] | Raft §5.4.3; `portwarden_table` |
//! | order, reservations, quotas and preemption | [`queue`] | decision 26 |
//! | a time limit never ends early | [`ends`] | decision 31 |
//! | only idle holders are stopped as idle, after a warning | [`idleness`] | decision 31 |
//! | a replaced instance stays until its replacement is ready | [`slots`] | decision 37 |
//! | a server that stops early gets its successor | [`successors`] | decision 60 |
//! | the ranks of a server start and end together | [`ranks`] | decision 61 |
//!
//! "Raft" is Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", USENIX
//! ATC 2014. The leader id of openraft is (term, node), so two leaders of one term differ by their
//! node. This code compares leader ids where the paper compares terms.

mod commits;
mod durability;
mod elections;
mod ends;
mod idleness;
mod leaders;
mod logs;
mod members;
mod monotonic;
mod queue;
mod ranks;
mod slots;
mod successors;
mod tables;
pub mod tests;

use std::collections::BTreeMap;
use std::panic::Location;
use std::sync::Arc;

use portwarden_raft::{Metrics, Table};
use portwarden_server::{Node, NodeId};
use portwarden_storage::codec::Position;
use portwarden_storage::{LogRecord, LogStore, SimulatedDisk};

/// The term in which a leader was elected, and its node.
pub type Leader = (u64, NodeId);

/// A violated invariant. [`tests`] needs a case for each line that creates one.
pub struct Violation {
    pub text: String,
    check: &'static Location<'static>,
}

impl Violation {
    #[track_caller]
    fn new(text: String) -> Violation {
        Violation { text, check: Location::caller() }
    }
}

/// The state of one running node at the end of a step.
pub struct NodeView {
    pub id: NodeId,
    /// The number of starts of the node, which identifies its process.
    pub process: usize,
    pub log: LogStore,
    pub has_recovered: bool,
    pub disk: SimulatedDisk,
    pub metrics: Metrics,
    pub table: Arc<Table>,
    /// The last entry of its log, and the last purged entry.
    pub last: Option<Position>,
    pub purged: Option<Position>,
}

impl NodeView {
    /// Reads the state of a node. `None` if the node has just started, and Raft has not loaded its
    /// vote yet.
    pub fn of(id: NodeId, process: usize, node: Node, disk: SimulatedDisk) -> Option<NodeView> {
        let (metrics, table) = (node.raft_metrics(), node.table());
        // Raft has not loaded the vote from the disk yet.
        if metrics.vote.leader_id.term == 0 && disk.durable_vote().is_some() {
            return None;
        }
        let (log, has_recovered) = (node.log().ok()?, node.has_recovered());
        let (purged, last) = log.bounds();
        Some(NodeView { id, process, log, has_recovered, disk, metrics, table, last, purged })
    }

    /// Log entries from index `from` up to, but not including, `to`.
    pub fn entries(&self, from: u64, to: u64) -> Vec<LogRecord> {
        self.log.read(from..to, usize::MAX).expect("a readable log")
    }

    pub fn entry(&self, index: u64) -> Option<LogRecord> {
        self.entries(index, index + 1).pop()
    }

    /// The leader id in the vote of this node.
    pub fn voted_for(&self) -> Leader {
        let leader = self.metrics.vote.leader_id;
        (leader.term, leader.node_id)
    }

    /// The leader id, if this node is a leader.
    pub fn leads(&self) -> Option<Leader> {
        let leads = self.metrics.state == openraft::ServerState::Leader;
        leads.then_some((self.metrics.vote.leader_id.term, self.id))
    }
}

/// The current voter configurations. While the membership changes there are two, and a decision
/// needs a majority of each.
pub fn quorums(view: &NodeView) -> Vec<Vec<NodeId>> {
    let membership = view.metrics.membership_config.membership();
    membership.get_joint_config().iter().map(|voters| voters.iter().copied().collect()).collect()
}

/// Checks all invariants, and remembers what it saw of all nodes.
#[derive(Default)]
pub struct Invariants {
    pub elections: elections::Elections,
    pub logs: logs::Logs,
    pub commits: commits::Commits,
    pub members: members::Members,
    pub monotonic: monotonic::Monotonic,
    pub tables: tables::Tables,
}

/// Lines for the trace of the run.
pub type TraceLines = Vec<String>;

impl Invariants {
    /// Checks all running nodes. `disks` contains the disks of all nodes, including those that are
    /// down.
    pub fn check(
        &mut self,
        views: &[NodeView],
        disks: &BTreeMap<NodeId, SimulatedDisk>,
        trace_lines: &mut TraceLines,
    ) -> Result<(), Violation> {
        for view in views {
            self.monotonic.check(view)?;
            durability::check(view)?;
            self.logs.check(view, trace_lines)?;
        }
        for view in views {
            self.commits.check(view, disks)?;
        }
        for view in views {
            if self.elections.check(view, trace_lines)? {
                leaders::check(view, &self.commits)?;
            }
        }
        for (at, membership) in self.tables.apply_committed(&self.commits)? {
            self.members.follow(at, membership, disks)?;
        }
        for view in views {
            self.tables.check(view)?;
        }
        Ok(())
    }

    /// From now on, another process with another data directory is the node. Its last vote can be
    /// older.
    pub fn replaced_by_copy(&mut self, id: NodeId) {
        self.ended(id);
        self.monotonic.replaced_by_copy(id);
    }

    /// A node's process has ended. The next one may have an older commit index and table, but not
    /// an older vote.
    pub fn ended(&mut self, id: NodeId) {
        self.logs.ended(id);
        self.monotonic.ended(id);
        self.tables.ended(id);
    }
}
