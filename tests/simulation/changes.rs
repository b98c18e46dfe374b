//! The last phase of some runs: an operator changes the members during faults that do not end.
//!
//! A minority of the voters and some learners get one fault each, so the cluster still has its
//! quorum. Once the leader has had time to detect the faults, the operator requests random changes
//! without `--force`. The leader may accept or refuse each of them, but the cluster must accept
//! writes afterwards. For example, if the disk of one of three voters hangs, the leader may remove
//! that voter, and must not remove another one.

use std::time::Duration;

use portwarden_client::{Client, ClientError};
use portwarden_server::NodeId;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use crate::cluster::NodeState;
use crate::plan::AVAILABLE_WITHIN;
use crate::sim::{Failure, Sim};

/// The leader must have detected a fault that has lasted this long under writes.
const DETECTED_WITHIN: Duration = Duration::from_secs(15);
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A refusal can take seconds, so the operator requests only this many changes.
const CHANGES_MAX: usize = 5;

#[derive(Debug, Clone, Copy)]
enum Fault {
    HungDisk,
    LowDisk,
    PowerCut,
    Pause,
    Partition,
}

#[derive(Debug, Clone, Copy)]
enum Change {
    Remove,
    Promote,
    TransferTo,
}

impl Sim {
    pub fn check_changes_during_faults(&mut self) -> Result<(), Failure> {
        // The seed itself would repeat the random numbers of the plan.
        let mut rng = StdRng::seed_from_u64(!self.plan.seed);
        self.stop_workers();
        self.ensure_learner()?;

        let faulty = self.choose_faulty(&mut rng);
        let mut events: Vec<_> = faulty.iter().map(|at| self.inflict(*at, &mut rng)).collect();
        let writer = self.operator_without(&faulty);
        self.spawn_as_operator(keep_writing(writer));
        self.run_for(DETECTED_WITHIN)?;
        self.check_quorum(&faulty, &events)?;

        for (change, at) in self.choose_changes(&mut rng) {
            events.push(self.request_change(change, at, self.operator_without(&faulty))?);
            self.check_quorum(&faulty, &events)?;
        }

        self.reached.push(events.join(", "));
        Ok(())
    }

    /// Stops all hosts except those of the nodes and the operator, which saves processor time.
    pub fn stop_workers(&mut self) {
        let nodes = self.cluster.hosts();
        for host in 0..self.world.hosts() {
            if host != self.operator && !nodes.contains(&host) {
                self.world.kill(host);
            }
        }
    }

    /// The indexes of the voters and of the learners, without nodes that are gone for good.
    fn voters_and_learners(&self) -> (Vec<usize>, Vec<usize>) {
        let (nodes, voters) = (&self.cluster.nodes, self.invariants.members.voters());
        let remaining = (0..nodes.len()).filter(|at| nodes[*at].state != NodeState::Gone);
        remaining.partition(|at| voters.contains(&nodes[*at].id))
    }

    /// Adds a learner if there is none. It may replace a voter that an earlier phase has lost.
    fn ensure_learner(&mut self) -> Result<(), Failure> {
        let (_, learners) = self.voters_and_learners();
        if learners.is_empty() {
            let new = self.add_member(None).ok_or("no member can accept a learner")?;
            let client = self.operator_of(vec![self.cluster.nodes[new].client()]);
            self.wait_for_write(&client, "a new learner serves")?;
        }
        self.wait_for_size()
    }

    /// Chooses as many voters as the cluster can lose, possibly with the leader, and some learners.
    fn choose_faulty(&self, rng: &mut StdRng) -> Vec<usize> {
        let (voters, learners) = self.voters_and_learners();
        let minority = (voters.len() - 1) / 2;
        let mut faulty = voters.into_iter().sample(rng, minority);
        faulty.extend(learners.into_iter().filter(|_| rng.random()));
        faulty
    }

    /// Starts a random fault of a node, and returns its description. Half of the faults are hung
    /// disks, because such a node still responds.
    fn inflict(&mut self, at: usize, rng: &mut StdRng) -> String {
        let others = [Fault::LowDisk, Fault::PowerCut, Fault::Pause, Fault::Partition];
        let fault =
            if rng.random() { Fault::HungDisk } else { *others.choose(rng).expect("a fault") };
        let what = format!("{fault:?} of {}", self.role_and_id(at));
        self.fault(&what);

        let host = self.cluster.nodes[at].host;
        match fault {
            Fault::HungDisk => self.cluster.nodes[at].disk.hang(),
            Fault::LowDisk => self.cluster.nodes[at].set_low(true),
            Fault::PowerCut => self.kill(at, 0, true),
            Fault::Pause => self.world.pause(host, true),
            Fault::Partition => {
                for other in self.cluster.hosts().into_iter().filter(|other| *other != host) {
                    self.world.net.cut(host, other);
                    self.world.net.cut(other, host);
                }
            }
        }
        what
    }

    fn role_and_id(&self, at: usize) -> String {
        let id = self.cluster.nodes[at].id;
        if self.cluster.leader() == Some(at) {
            format!("leader {id}")
        } else if self.invariants.members.voters().contains(&id) {
            format!("follower {id}")
        } else {
            format!("non-voter {id}")
        }
    }

    /// Chooses changes and their nodes, without regard to the faults.
    fn choose_changes(&self, rng: &mut StdRng) -> Vec<(Change, usize)> {
        let (voters, learners) = self.voters_and_learners();
        let mut changes: Vec<_> = learners.into_iter().map(|at| (Change::Promote, at)).collect();
        for at in voters {
            changes.extend([(Change::Remove, at), (Change::TransferTo, at)]);
        }
        changes.shuffle(rng);
        changes.truncate(CHANGES_MAX);
        changes
    }

    /// Requests a change, and describes it with its outcome.
    fn request_change(
        &mut self,
        change: Change,
        at: usize,
        client: Client,
    ) -> Result<String, Failure> {
        let (id, node) = (self.cluster.nodes[at].id, self.role_and_id(at));
        if let Change::Remove = change {
            self.cluster.nodes[at].may_end = Some("it was removed");
        }

        let outcome = match self.run_as_operator(request(client, change, id))? {
            Ok(()) => "done",
            Err(ClientError::OutcomeUnknown { .. }) => "unknown",
            Err(_) => "not done",
        };
        let what = format!("{change:?} {node} ({outcome})");
        self.fault(&what);
        Ok(what)
    }

    /// A client of all running nodes except these.
    fn operator_without(&self, faulty: &[usize]) -> Client {
        let healthy = self.cluster.running().filter(|at| !faulty.contains(at));
        self.operator_of(healthy.map(|at| self.cluster.nodes[at].client()).collect())
    }

    fn check_quorum(&mut self, faulty: &[usize], events: &[String]) -> Result<(), Failure> {
        let client = self.operator_without(faulty);
        self.wait_for_write(&client, "a write succeeds")
            .map_err(|why| format!("changes: after {}: {why}", events.join(", ")))
    }

    fn wait_for_write(&mut self, client: &Client, what: &str) -> Result<(), Failure> {
        self.run_until_empty(what, AVAILABLE_WITHIN, |sim| {
            Ok(match sim.run_as_operator(write(client.clone()))? {
                Ok(()) => Vec::new(),
                Err(error) => vec![error.to_string()],
            })
        })
    }
}

async fn request(client: Client, change: Change, id: NodeId) -> Result<(), ClientError> {
    let members = match change {
        Change::Remove => client.member_remove(id, false).await,
        Change::Promote => client.member_promote(id).await,
        Change::TransferTo => client.transfer_leader(id).await,
    };
    members.map(drop)
}

async fn write(client: Client) -> Result<(), ClientError> {
    client.lease_grant(Duration::from_secs(60)).await.map(drop)
}

/// Only a write shows that a disk hangs.
async fn keep_writing(client: Client) {
    loop {
        let _ = write(client.clone()).await; // `check_quorum` reports a lasting failure
        sleep(WRITE_INTERVAL).await;
    }
}
