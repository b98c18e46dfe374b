//! The state of a scenario, and the passing of its time.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use portwarden_client::{Client, Options};
use portwarden_harness::caller::Endpoints;
use portwarden_server::NodeId;
use tokio::sync::oneshot;

use super::calls::Grants;
use super::leases::Leases;
use super::watches::Watches;
use super::writers::Writers;
use super::{Outcome, abort};
use crate::cluster::{Cluster, Connector, NodeSlot, STOPPED, Settings};
use crate::invariants::Invariants;
use crate::world::{Exit, HostId, World};

/// How long a line may wait for a condition, in simulated time.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the copy of a node, see [`super::membership`].
pub const TWIN: &str = "twin";

/// The result of a future that runs on a simulated host.
pub type Task<T> = oneshot::Receiver<T>;

pub struct Scenario {
    pub world: World,
    pub cluster: Cluster,
    pub invariants: Invariants,
    /// The host of all clients. No partition affects it.
    pub client_host: HostId,
    /// The timeout of each call.
    pub timeout: Duration,
    /// The indexes of the nodes to which the script has given a name.
    pub names: BTreeMap<String, usize>,
    /// The index and the term of the leader that the script has seen last.
    pub last_leader: Option<(usize, u64)>,
    /// The reasons of the exits that the script has not expected yet.
    pub exits: BTreeMap<NodeId, String>,
    /// The calls with `[background]` that are not collected yet, each after its line.
    pub background: Vec<(String, Task<Outcome>)>,
    pub grants: Grants,
    pub leases: Leases,
    pub watches: Watches,
    pub writers: Option<Writers>,
    /// The number of log entries that the nodes have proposed since the script has last asked.
    pub proposals: Arc<AtomicIsize>,
}

impl Scenario {
    /// Creates the machines of this many nodes, which do not run yet.
    pub fn new(seed: u64, nodes: u64, settings: Settings) -> Scenario {
        let mut world = World::new(seed);
        let cluster = Cluster::new(&mut world, Path::new("."), 1..nodes + 1, settings);
        let client_host = world.add_host("client");
        world.start(client_host, || Box::pin(std::future::pending()));

        Scenario {
            world,
            cluster,
            invariants: Invariants::default(),
            client_host,
            timeout: Options::default().timeout,
            names: BTreeMap::new(),
            last_leader: None,
            exits: BTreeMap::new(),
            background: Vec::new(),
            grants: Grants::default(),
            leases: Leases::default(),
            watches: Watches::default(),
            writers: None,
            proposals: count_proposals(),
        }
    }

    /// Returns the index of the node with this name or role.
    pub fn index(&self, name: &str) -> usize {
        let nodes = &self.cluster.nodes;
        let found = match name {
            "leader" => self.cluster.leader(),
            "follower" => self.cluster.running().find(|at| self.is_follower(*at)),
            _ => nodes.iter().position(|slot| Some(slot.id) == parse_id(name)),
        };
        let found = found.or_else(|| self.names.get(name).copied());
        found.unwrap_or_else(|| abort(format!("no node has the name or role {name:?}")))
    }

    fn is_follower(&self, at: usize) -> bool {
        let slot = &self.cluster.nodes[at];
        let follows = slot.node().is_some_and(|node| node.raft_metrics().state.is_follower());
        follows && !self.world.is_paused(slot.host)
    }

    pub fn slot(&self, name: &str) -> &NodeSlot {
        if name == TWIN {
            return self.cluster.copies.first().unwrap_or_else(|| abort("there is no twin"));
        }
        &self.cluster.nodes[self.index(name)]
    }

    /// Returns the id for a name or role. A node such as `n9` need not exist.
    pub fn id(&self, name: &str) -> NodeId {
        parse_id(name).unwrap_or_else(|| self.slot(name).id)
    }

    /// Advances the time by one step, and checks the invariants.
    fn step(&mut self) {
        for Exit { host, why, .. } in self.world.step() {
            let Some(at) = self.cluster.at(host) else {
                let twin = self.cluster.copies.first_mut().expect("only nodes and the twin exit");
                twin.kill(&mut self.world, 0, false);
                self.exits.insert(twin.id, why);
                continue;
            };
            self.kill(at, if why == STOPPED { usize::MAX } else { 0 }, false);
            self.exits.insert(self.cluster.nodes[at].id, why);
        }
        if let Some(panic) = self.world.panics().first() {
            abort(panic);
        }

        let (views, disks) = (self.cluster.views(&self.world), self.cluster.first_disks());
        if let Err(violation) = self.invariants.check(&views, &disks, &mut Vec::new()) {
            abort(violation.text);
        }
    }

    /// Kills a node, see [`NodeSlot::kill`].
    pub fn kill(&mut self, at: usize, kept: usize, silent: bool) {
        self.cluster.kill(&mut self.world, at, kept, silent);
        self.invariants.ended(self.cluster.nodes[at].id);
    }

    pub fn run_for(&mut self, span: Duration) {
        let until = self.world.now() + span;
        while self.world.now() < until {
            self.step();
        }
    }

    /// Lets time pass until `find` returns a value.
    pub fn wait_for<T>(&mut self, what: &str, mut find: impl FnMut(&mut Self) -> Option<T>) -> T {
        let limit = WAIT_TIMEOUT + self.timeout;
        let deadline = self.world.now() + limit;
        loop {
            if let Some(found) = find(self) {
                return found;
            }
            if self.world.now() > deadline {
                abort(format!("still waiting for {what} after {limit:?}"));
            }
            self.step();
        }
    }

    /// Starts a future on the host of the clients.
    pub fn spawn<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> Task<T> {
        self.spawn_on(self.client_host, work)
    }

    pub fn spawn_on<T: 'static>(
        &self,
        host: HostId,
        work: impl Future<Output = T> + 'static,
    ) -> Task<T> {
        let (sender, task) = oneshot::channel();
        self.world.spawn(host, async move {
            let _ = sender.send(work.await);
        });
        task
    }

    pub fn wait_for_task<T>(&mut self, mut task: Task<T>) -> T {
        self.wait_for("the end of a call", |_| task.try_recv().ok())
    }

    /// Opens new channels to one node, or to all of them.
    pub fn connect(&self, only: Option<&str>) -> Endpoints {
        let endpoints = match only {
            Some(name) => vec![self.slot(name).client()],
            None => self.cluster.endpoints(),
        };
        let connector =
            Connector { net: self.world.net.clone(), from: self.client_host, endpoints };
        self.world.within(self.client_host, || connector.open())
    }

    /// Returns a new client of one node, or of all of them.
    pub fn client(&self, only: Option<&str>) -> Client {
        let options = Options { timeout: self.timeout, ..Options::default() };
        Client::from_channels(self.connect(only), options).expect("there are endpoints")
    }

    /// Fails if the script has left a result unchecked.
    pub fn check_end(&self) -> Result<(), String> {
        if let Some(panic) = self.world.panics().pop() {
            return Err(panic);
        }
        if let Some((id, why)) = self.exits.first_key_value() {
            return Err(format!("n{id} has exited without `wait_for_exit`: {why}"));
        }
        if let Some((line, _)) = self.background.first() {
            return Err(format!("`{line}` lacks its `collect`"));
        }
        if self.writers.is_some() {
            return Err("`start_writers` lacks its `stop_writers`".into());
        }
        Ok(())
    }
}

fn parse_id(name: &str) -> Option<NodeId> {
    name.strip_prefix('n')?.parse().ok()
}

/// Starts to count proposals. A proposal that Raft refuses before it appends it does not count,
/// because the node may safely repeat it.
fn count_proposals() -> Arc<AtomicIsize> {
    let proposals = Arc::new(AtomicIsize::new(0));
    for (failpoint, change) in [("propose", 1), ("propose-refused", -1)] {
        let proposals = proposals.clone();
        let count = move || {
            proposals.fetch_add(change, Ordering::Relaxed);
        };
        fail::cfg_callback(failpoint, count).expect("a callback is a valid action");
    }
    proposals
}
