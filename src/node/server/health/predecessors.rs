//! The findings about replaced clusters that are still running (decision 35).

use std::sync::Mutex;
use std::time::Duration;

use portwarden_raft::NodeId;
use portwarden_util::guard;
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
        *guard(&self.alive) = alive;
    }

    pub fn record_refusal(&self) {
        *guard(&self.refused_at) = Some(Instant::now());
    }

    /// Describes each running node of a replaced cluster. That can be this node, which has the id
    /// `own`.
    pub fn problems(&self, own: NodeId) -> Vec<Problem> {
        let alive = guard(&self.alive).clone().into_iter();
        let mut problems: Vec<_> =
            alive.map(|(cluster, peer)| Problem::PredecessorRuns { cluster, peer }).collect();
        if guard(&self.refused_at).is_some_and(|at| at.elapsed() < REFUSAL_TTL) {
            problems.push(Problem::ReplacedBySuccessor { member: own });
        }
        problems
    }
}
