//! [`Sim`] is the complete state of a run. It contains the simulated world, the cluster, workers
//! and clients, the history, and what the invariants have seen so far. [`Sim::step`] advances
//! everything by one millisecond. The phases of a run and the faults are further methods of this
//! type, in their own files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, Options};
use portwarden_harness::caller::Endpoints;
use portwarden_harness::history::{Record, Recorder};
use portwarden_server::DISAGREES_EXIT;
use portwarden_storage::FATAL_EXIT;
use portwarden_table::State;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::background::Pending;
use crate::cluster::{Cluster, Connector, NodeSlot, NodeState, STOPPED};
use crate::invariants::Invariants;
use crate::plan::Plan;
use crate::site::{self, Site};
use crate::trace::Trace;
use crate::world::{Exit, HostId, World};

/// Number of an artificial watcher in the history that gets every committed change. Real watches
/// may miss changes while they are disconnected, and then the checker would have to guess.
const LOG_WATCHER: u32 = u32::MAX;
/// Name of the host from which an operator changes the cluster.
const OPERATOR: &str = "operator";

/// The state of one run.
pub struct Sim {
    pub plan: Plan,
    pub world: World,
    pub cluster: Cluster,
    pub recorder: Arc<Recorder>,
    pub sites: Vec<Site>,
    /// The hosts of clients and watchers.
    pub clients: Vec<HostId>,
    pub operator: HostId,
    pub invariants: Invariants,
    /// False while a restored cluster runs: the invariants would compare it with the old one.
    pub checks_invariants: bool,
    /// False once clients run whose requests are not in the history.
    pub records_changes: bool,
    /// The directory with the data directories of all nodes.
    pub dir: PathBuf,
    pub trace: Trace,
    /// The situations that the run has reached, and that its plan alone does not ensure.
    pub reached: Vec<String>,
    /// Membership changes and reboots in progress.
    pub pending: Vec<Pending>,
    /// The active fault that kills nodes right after they voted.
    pub ambush: Option<Ambush>,
    /// The term and index of the last change of the voters that was checked.
    pub last_change: Option<(u64, u64)>,
    /// The next unused node id.
    next_id: u64,
    /// The next unused process number for the history.
    next_process: u32,
    /// The last vote (term, candidate) of each node, for [`Ambush`].
    votes: BTreeMap<usize, (u64, u64)>,
}

/// A fault that kills nodes right after they voted, and restarts them at once. A node must not
/// forget its vote.
pub struct Ambush {
    pub until: Duration,
    /// The number of nodes that it may still kill.
    pub left: u32,
    pub rng: StdRng,
}

/// The description of a violation that ends a run at once.
pub type Failure = String;

impl Sim {
    pub fn new(plan: Plan, dir: &Path, recorder: Arc<Recorder>) -> Sim {
        let mut world = World::new(plan.seed);
        let cluster = Cluster::new(&mut world, dir, 1..plan.nodes + 1, plan.settings.clone());
        let operator = world.add_host(OPERATOR);
        world.start(operator, || Box::pin(std::future::pending()));
        world.net.set_default_quality(plan.network);
        let next_id = plan.nodes + 1;
        recorder.put(|at| Record::WatchBegins {
            at,
            watcher: LOG_WATCHER,
            endpoint: "the log".into(),
            from: 1,
            worker: String::new(),
        });
        Sim {
            plan,
            world,
            cluster,
            recorder,
            sites: Vec::new(),
            clients: Vec::new(),
            operator,
            invariants: Invariants::default(),
            checks_invariants: true,
            records_changes: true,
            dir: dir.to_path_buf(),
            trace: Trace::default(),
            reached: Vec::new(),
            pending: Vec::new(),
            ambush: None,
            last_change: None,
            next_id,
            next_process: 1,
            votes: BTreeMap::new(),
        }
    }

    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// The table after all committed entries.
    pub fn reference(&self) -> &State {
        self.invariants.tables.reference().state()
    }

    pub fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    pub fn fresh_process(&mut self) -> u32 {
        self.next_process += 1;
        self.next_process - 1
    }

    /// Adds a description of a fault to the history.
    pub fn fault(&self, what: impl Into<String>) {
        self.recorder.fault(what);
    }

    /// Advances the simulation by one step. Handles processes that ended, and checks all invariants
    /// afterwards.
    pub fn step(&mut self) -> Result<(), Failure> {
        for exit in self.world.step() {
            self.ended(exit)?;
        }
        if let Some(panic) = self.world.panics().into_iter().next() {
            return Err(format!("panic: {panic}"));
        }
        let now = self.now();
        self.sites.iter().try_for_each(|site| site.advance_to(now))?;
        self.finish_pending()?;
        self.check_invariants()?;
        self.follow_moves();
        self.note_health();
        self.spring_ambush();
        Ok(())
    }

    /// Kills and restarts nodes that voted in this step, if an [`Ambush`] is active.
    fn spring_ambush(&mut self) {
        let Some(mut ambush) = self.ambush.take().filter(|a| a.until > self.world.now()) else {
            return;
        };
        for at in self.cluster.running().collect::<Vec<_>>() {
            let Some(node) = self.cluster.nodes[at].node() else { continue };
            let vote = node.raft_metrics().vote.leader_id;
            drop(node);
            let vote = (vote.term, vote.node_id);
            let before = self.votes.insert(at, vote);
            let voted = before.is_some_and(|before| before != vote);
            if voted && ambush.left > 0 && ambush.rng.random_bool(0.6) {
                ambush.left -= 1;
                let id = self.cluster.nodes[at].id;
                self.fault(format!("ambush: node {id} has just voted {vote:?}"));
                self.kill(at, 0, false);
                self.start(at);
            }
        }
        self.ambush = Some(ambush);
    }

    /// Runs the simulation for this time.
    pub fn run_for(&mut self, span: Duration) -> Result<(), Failure> {
        let until = self.now() + span;
        while self.now() < until {
            self.step()?;
        }
        Ok(())
    }

    /// Runs a future on the operator's host, and the simulation with it, until the future is
    /// complete.
    pub fn run_as_operator<T: 'static>(
        &mut self,
        work: impl Future<Output = T> + 'static,
    ) -> Result<T, Failure> {
        let mut done = self.spawn_as_operator(work);
        loop {
            if let Some(result) = done.take() {
                return Ok(result);
            }
            self.step()?;
        }
    }

    /// Starts a future on the operator's host. The caller gets its result later from the returned
    /// task.
    pub fn spawn_as_operator<T: 'static>(
        &mut self,
        work: impl Future<Output = T> + 'static,
    ) -> BackgroundTask<T> {
        let task = BackgroundTask::default();
        let done = task.clone();
        self.world.spawn(self.operator, async move {
            let result = work.await;
            *done.0.borrow_mut() = Some(result);
        });
        task
    }

    /// A connector from a host to all nodes.
    pub fn connector(&self, from: HostId) -> Connector {
        Connector { net: self.world.net.clone(), from, endpoints: self.cluster.endpoints() }
    }

    /// Channels from the operator's host to these nodes.
    pub fn operator_endpoints(&self, endpoints: Vec<String>) -> Endpoints {
        let connector = Connector { endpoints, ..self.connector(self.operator) };
        self.world.within(self.operator, || connector.open())
    }

    /// A client library on the operator's host. Its requests are not in the history, so it may only
    /// change the membership.
    pub fn operator(&self) -> Client {
        self.operator_of(self.cluster.endpoints())
    }

    /// Like [`Sim::operator`], with these endpoints.
    pub fn operator_of(&self, endpoints: Vec<String>) -> Client {
        let options = Options {
            timeout: Duration::from_secs(8),
            attempt_timeout: Duration::from_secs(2),
            ..Options::default()
        };
        let endpoints = self.operator_endpoints(endpoints);
        Client::from_channels(endpoints, options).expect("there are endpoints")
    }

    /// Handles a process that ended. Decides whether this is expected: after a request to stop, a
    /// removal, a lost or a failing disk.
    fn ended(&mut self, exit: Exit) -> Result<(), Failure> {
        let Exit { host, code, why } = exit;
        let is_copy = |copy: &&mut NodeSlot| copy.host == host;
        if let Some(copy) = self.cluster.copies.iter_mut().find(is_copy) {
            copy.kill(&mut self.world, 0, false);
            let id = copy.id;
            self.fault(format!("the process over a copy of node {id} exited: {why}"));
            return Ok(());
        }
        let Some(at) = self.cluster.at(host) else {
            let site = self.sites.iter().position(|site| site.agent == Some(host));
            if let (Some(site), true) = (site, why.starts_with(site::WORKER_TAKEN)) {
                self.fault(format!("the agent of {} exited: {why}", self.sites[site].worker));
                self.register_boot(site);
                return Ok(());
            }
            return Err(format!("{} exited unexpectedly: {why}", self.world.name(host)));
        };
        let kept = if why == STOPPED { usize::MAX } else { 0 };
        self.cluster.kill(&mut self.world, at, kept, false);
        let slot = &mut self.cluster.nodes[at];
        let node = slot.id;
        self.invariants.ended(node);
        let expected = match (code, slot.may_end) {
            (None, _) if why == STOPPED => true,
            (Some(FATAL_EXIT), _) if slot.disk_fails => true,
            (None, Some("it was removed" | "it lost its disk")) => {
                slot.state = NodeState::Gone;
                true
            }
            _ => false,
        };
        if expected {
            self.recorder.fault(format!("node {node} exited: {why}"));
            return Ok(());
        }
        self.recorder.put(|at| match code {
            Some(DISAGREES_EXIT) => Record::Differs { at, node, why: why.clone() },
            _ => Record::Ended { at, node, code: code.unwrap_or(1) },
        });
        Err(format!("node {node} exited on its own: {why}"))
    }

    /// Kills a node. Its disk keeps the first `kept` unflushed writes; `silent` means that the
    /// machine loses power.
    pub fn kill(&mut self, at: usize, kept: usize, silent: bool) {
        self.cluster.kill(&mut self.world, at, kept, silent);
        self.invariants.ended(self.cluster.nodes[at].id);
    }

    pub fn start(&mut self, at: usize) {
        self.cluster.start(&mut self.world, at);
    }

    /// Checks all invariants, and copies new changes of the table to the history.
    fn check_invariants(&mut self) -> Result<(), Failure> {
        if !self.checks_invariants {
            return Ok(());
        }
        let disks = self.cluster.first_disks();
        let views = self.cluster.views(&self.world);
        let mut trace_lines = Vec::new();
        let checked = self
            .invariants
            .check(&views, &disks, &mut trace_lines)
            .map_err(|violation| violation.text);
        let checked = checked.and(views.iter().try_for_each(|view| self.check_replacement(view)));
        self.trace.note(self.world.now(), &trace_lines);
        for message in self.invariants.tables.changes() {
            for event in &message.events {
                let Some(held) = &event.allocation else { continue };
                // Released ports are still closing, but a GPU is free at once.
                let frees_gpu = event.r#type == "released" && !held.gpus.is_empty();
                if event.r#type != "reclaimed" && !frees_gpu {
                    continue;
                }
                self.sites.iter().try_for_each(|site| site.kernel.check_ended(held))?;
            }
            if self.records_changes {
                self.recorder.put(|at| Record::Watched { at, watcher: LOG_WATCHER, message });
            }
        }
        checked
    }
}

/// A future that runs in the simulation. Clones share the result.
#[derive(Debug)]
pub struct BackgroundTask<T>(Rc<RefCell<Option<T>>>);

impl<T> Default for BackgroundTask<T> {
    fn default() -> Self {
        BackgroundTask(Rc::default())
    }
}

impl<T> Clone for BackgroundTask<T> {
    fn clone(&self) -> Self {
        BackgroundTask(self.0.clone())
    }
}

impl<T> BackgroundTask<T> {
    /// Takes the result, once the future is complete.
    pub fn take(&mut self) -> Option<T> {
        self.0.borrow_mut().take()
    }
}
