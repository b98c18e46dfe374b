//! Changes that take a while and run beside everything else: the replacement of nodes and the
//! reboot of workers.

use std::time::Duration;

use portwarden_client::Client;
use portwarden_grpc::replay::Request;
use portwarden_harness::caller::{Caller, Ended};
use portwarden_proto::v1;
use portwarden_server::NodeId;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use tokio::time::sleep;
use tonic::Code;

use crate::cluster::NodeState;
use crate::sim::{BackgroundTask, Failure, Sim};
use crate::site::{self, Supervisor};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(300);

/// A change in progress. The comments say when it is complete.
#[derive(Debug)]
pub enum Pending {
    /// Node `old` is replaced: the new member is a voter, and the old one is removed.
    Replace { old: usize, done: BackgroundTask<()> },
    /// A worker has rebooted: the table contains its new boot id.
    Boot { site: usize, done: BackgroundTask<()> },
}

impl Sim {
    /// Completes the changes whose requests have succeeded.
    pub fn finish_pending(&mut self) -> Result<(), Failure> {
        for mut pending in std::mem::take(&mut self.pending) {
            let over = match &mut pending {
                Pending::Replace { done, .. } | Pending::Boot { done, .. } => done.take(),
            };
            match (over, pending) {
                (None, pending) => self.pending.push(pending),
                (Some(()), Pending::Replace { old, .. }) => {
                    self.kill(old, 0, false);
                    self.cluster.nodes[old].state = NodeState::Gone;
                    let id = self.cluster.nodes[old].id;
                    self.fault(format!("node {id} is replaced"));
                }
                (Some(()), Pending::Boot { site, .. }) => {
                    self.sites[site].booting = false;
                    self.start_agent(site);
                    self.start_instances(site);
                }
            }
        }
        Ok(())
    }

    /// Chooses a running node that may be replaced now. Only one replacement runs at a time. At
    /// least one of the first nodes always remains, because clients know only these.
    pub fn replaceable(&self, rng: &mut StdRng) -> Option<usize> {
        let replacing =
            self.pending.iter().any(|pending| matches!(pending, Pending::Replace { .. }));
        let gone = self.cluster.nodes.iter().filter(|slot| slot.state == NodeState::Gone).count();
        let is_busy = replacing || self.has_lost_voter() || self.is_moving(None);
        if is_busy || gone + 2 > self.plan.nodes as usize {
            return None;
        }
        let is_free = |at: &usize| {
            let slot = &self.cluster.nodes[*at];
            slot.may_end.is_none() && !self.cluster.has_copy(slot.id)
        };
        self.cluster.running().filter(is_free).choose(rng)
    }

    /// Starts a new node that joins the cluster, and returns its index. It gets a new machine, or
    /// the one of the node `instead_of`. `None` if no member can accept it at the moment.
    pub fn add_member(&mut self, instead_of: Option<usize>) -> Option<usize> {
        let through = self.cluster.running().find_map(|at| {
            let slot = &self.cluster.nodes[at];
            (slot.may_end.is_none() && !slot.disk_fails && slot.node().is_some()).then_some(slot.id)
        })?;
        let id = self.fresh_id();
        let new = self.cluster.add(&mut self.world, id, through, instead_of);
        self.start(new);
        Some(new)
    }

    /// Starts to promote the new node and to remove the old one.
    pub fn start_replacement(&mut self, old: usize, new: usize) {
        let (gone, here) = (self.cluster.nodes[old].id, self.cluster.nodes[new].id);
        self.cluster.nodes[old].may_end.get_or_insert("it was removed");
        let client = self.operator();
        let done = self.spawn_as_operator(replaced(client, gone, here));
        self.pending.push(Pending::Replace { old, done });
    }

    /// Starts the agent of a site, unless it runs or the machine is rebooting.
    pub fn start_agent(&mut self, at: usize) {
        let site = &self.sites[at];
        if site.booting {
            return;
        }
        let Some(host) = site.agent.filter(|host| !self.world.runs(*host)) else { return };
        let (kernel, worker) = (site.kernel.clone(), site.worker.clone());
        let connector = self.connector(host);
        let seed = self.plan.seed ^ self.fresh_id();
        let agent = async move { site::agent(kernel, worker, connector.open(), seed).await };
        self.world.start(host, || Box::pin(agent));
    }

    /// Starts the supervisors of a site, and processes that take random ports.
    pub fn start_instances(&mut self, at: usize) {
        let host = self.sites[at].supervisor;
        if self.sites[at].booting || self.world.runs(host) {
            return;
        }
        let numbers: Vec<u32> = (0..self.plan.instances).map(|_| self.fresh_process()).collect();
        let connector = self.connector(host);
        let (site, recorder) = (self.sites[at].clone(), self.recorder.clone());
        let seed = self.plan.seed;
        self.world.start(host, || {
            Box::pin(async move {
                let supervisor = |me: &u32| {
                    let seed = seed ^ (u64::from(*me) << 24);
                    Supervisor::new(&site, recorder.clone(), connector.open(), *me, seed).work()
                };
                let all = futures::future::join_all(numbers.iter().map(supervisor));
                futures::join!(
                    all,
                    site::occupy_random_ports(site.kernel.clone(), seed ^ host as u64)
                );
                "all supervisors have ended".into()
            })
        });
    }

    /// Registers the new boot id of a site, as its agent would do. Agent and instances start
    /// afterwards. The table refuses the request until the leader considers the agent of the old
    /// boot as lost.
    pub fn register_boot(&mut self, site: usize) {
        let worker = self.sites[site].worker.clone();
        let fields = vec!["identity".to_string()];
        let spec = Some(self.sites[site].spec());
        let update = Request::Update(v1::UpdateRequest { name: worker, spec, fields });
        let caller = self.operator_caller();
        let done = self.spawn_as_operator(until_taken(caller, update));
        self.pending.push(Pending::Boot { site, done });
    }

    /// A client on the host of the operator whose requests are in the history.
    pub fn operator_caller(&self) -> Caller {
        let endpoints = self.operator_endpoints(self.cluster.endpoints());
        Caller::new(self.recorder.clone(), 0, endpoints, 0).with_timeout(Duration::from_secs(2))
    }
}

/// Repeats a request until it has a definite outcome.
pub async fn until_answered(mut caller: Caller, request: Request) -> Ended {
    loop {
        match caller.call(request.clone()).await {
            Ended::Lost => sleep(PAUSE).await,
            ended => return ended,
        }
    }
}

/// Repeats a request while the table refuses it because the agent of an earlier boot still counts
/// as alive.
async fn until_taken(mut caller: Caller, request: Request) {
    loop {
        match caller.call(request.clone()).await {
            Ended::Ok(_) => return,
            Ended::Refused(status) if status.code() != Code::FailedPrecondition => return,
            Ended::Refused(_) | Ended::Lost => sleep(PAUSE).await,
        }
    }
}

/// Promotes one node and then removes the other. Repeats both requests until they succeed.
async fn replaced(client: Client, old: NodeId, new: NodeId) {
    while client.member_promote(new).await.is_err() {
        sleep(PAUSE).await;
    }
    while client.member_remove(old, false).await.is_err() {
        sleep(PAUSE).await;
    }
}
