//! The findings about replaced clusters that are still running (decision 35).

use std::sync::Mutex;
use std::time::Duration;

use portwarden_raft::NodeId;
use portwarden_util::guard;
use tokio::time::Instant;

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
    pub fn problems(&self, own: NodeId) -> Vec<String> {
        let describe = |(cluster, peer): &(String, String)| {
            format!(
                "a node of the replaced cluster {cluster} is running at {peer}, and may grant the \
                 same ports and GPUs; stop it, and move its data directory away"
            )
        };
        let mut problems: Vec<_> = guard(&self.alive).iter().map(describe).collect();
        if guard(&self.refused_at).is_some_and(|at| at.elapsed() < REFUSAL_TTL) {
            problems.push(format!(
                "a client of member {own} reports that a recovery or a restore has replaced this \
                 cluster; if so, stop all its nodes, because both clusters may grant the same \
                 ports and GPUs"
            ));
        }
        problems
    }
}
