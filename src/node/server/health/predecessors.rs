//! The findings about replaced clusters that are still running (decision 35).

use std::time::Duration;

use parking_lot::Mutex;
use portwarden_raft::NodeId;
use tokio::time::Instant;

use crate::common::problem::Problem;

/// How long a node reports that a client has refused its cluster.
const REFUSAL_TTL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Predecessors {
    /// The cluster id and the peer address of each old node that has responded to the last check.
    alive: Mutex<Vec<(String, String)>>,
    /// The last time at which a client has listed the cluster of this node as replaced.
    refused_at: Mutex<Option<Instant>>,
}

impl Predecessors {
    pub fn set_alive(&self, alive: Vec<(String, String)>) {
        *self.alive.lock() = alive;
    }

    pub fn record_refusal(&self) {
        *self.refused_at.lock() = Some(Instant::now());
    }

    /// Describes each running node of a replaced cluster. That can be this node, which has the id
    /// `own`.
    pub fn problems(&self, own: NodeId) -> Vec<Problem> {
        let alive = self.alive.lock().clone().into_iter();
        let mut problems: Vec<_> =
            alive.map(|(cluster, peer)| Problem::PredecessorRuns { cluster, peer }).collect();
        if self.refused_at.lock().is_some_and(|at| at.elapsed() < REFUSAL_TTL) {
            problems.push(Problem::ReplacedBySuccessor { member: own });
        }
        problems
    }
}
