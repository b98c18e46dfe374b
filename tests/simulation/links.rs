//! Links that are blocked depending on which side connects. A healthy majority must serve in spite
//! of such a leader.

use std::time::Duration;

use crate::sim::{Failure, Sim};
use crate::world::HostId;
use crate::world::net::Block;

/// The other voters must serve within this time after the fault has begun.
const SERVES_WITHIN: Duration = Duration::from_secs(10);
/// No election may follow for this time, which is several election timeouts.
const STABLE_FOR: Duration = Duration::from_secs(5);
/// After this time, the retransmissions and the backoffs from earlier faults have ended.
pub const SETTLED_AFTER: Duration = Duration::from_secs(3);

/// Pairs of a client and a server.
pub type Links = Vec<(HostId, HostId)>;

impl Sim {
    /// The links of a node that a block affects. A firewall blocks the connections to the node, and
    /// lost responses are those to its own requests.
    pub fn links_of(&self, at: usize, block: Block) -> Links {
        let host = self.cluster.nodes[at].host;
        let others = (0..self.world.hosts()).filter(|other| *other != host);
        match block {
            Block::All | Block::New => others.map(|other| (other, host)).collect(),
            Block::Responses => others.map(|other| (host, other)).collect(),
        }
    }

    pub fn set_block(&self, links: &Links, block: Option<Block>) {
        for (client, server) in links {
            self.world.net.set_block(*client, *server, block);
        }
    }

    /// Blocks the links of the leader of a healthy cluster. All other voters must serve soon, under
    /// a stable leader.
    pub fn check_blocked_leader(&mut self, block: Block) -> Result<(), Failure> {
        self.run_for(SETTLED_AFTER)?;
        let (leader, metrics) = self.leader_with_metrics()?;
        let voters: Vec<_> = metrics.membership_config.voter_ids().collect();
        let is_other_voter =
            |at: &usize| *at != leader && voters.contains(&self.cluster.nodes[*at].id);
        let mut others: Vec<_> = self.cluster.running().filter(is_other_voter).collect();
        if others.len() * 2 <= voters.len() {
            return Ok(()); // too many voters are permanently lost
        }

        let what = format!("leader {} has the block {block:?}", metrics.id);
        self.fault(&what);
        let mut links = self.links_of(leader, block);
        // With five voters, one still responds to the leader, and another one fails. The majority
        // then needs the vote of the first, which it refuses as long as it receives heartbeats.
        let mut failed = None;
        if block == Block::Responses && voters.len() == 5 && others.len() == 4 {
            links.retain(|(_, server)| *server != self.cluster.nodes[others[0]].host);
            failed = others.pop();
        }
        if let Some(at) = failed {
            self.kill(at, 0, false);
        }
        self.set_block(&links, Some(block));
        let began = self.now();
        for at in others {
            self.wait_until_serving(at, began + SERVES_WITHIN)
                .map_err(|why| format!("{why} while {what}"))?;
        }
        self.fault(format!("the other voters serve after {:?}", self.now() - began));

        let term = self.leader_with_metrics()?.1.current_term;
        self.run_for(STABLE_FOR)?;
        if self.leader_with_metrics()?.1.current_term != term {
            return Err(format!("liveness: the leader of term {term} was deposed while {what}"));
        }
        self.set_block(&links, None);
        if let Some(at) = failed {
            self.start(at);
        }
        self.wait_until_available()?;
        self.wait_for_size()
    }

    fn wait_until_serving(&mut self, at: usize, deadline: Duration) -> Result<(), Failure> {
        loop {
            let serves = self.serves(at)?;
            if self.now() > deadline {
                let id = self.cluster.nodes[at].id;
                return Err(format!("liveness: node {id} does not serve within {SERVES_WITHIN:?}"));
            }
            if serves {
                return Ok(());
            }
        }
    }

    pub fn leader_with_metrics(&self) -> Result<(usize, portwarden_raft::Metrics), Failure> {
        let leader = self
            .cluster
            .leader()
            .and_then(|at| Some((at, self.cluster.nodes[at].node()?.raft_metrics())));
        leader.ok_or_else(|| "liveness: a healthy majority has no leader".into())
    }
}
