//! The phases of one run: the cluster starts, clients and workers use it while faults happen, the
//! faults end, and the cluster must recover. Then everything is released, and the run ends with
//! the restore of a backup, with changes of the members, or with services.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::{Caller, Ended};
use portwarden_harness::checker::{self, Report};
use portwarden_harness::history::{ClusterSize, Header, History, Record, Recorder};
use portwarden_harness::linearizability::{self, Partition, SEARCH_TIMEOUT};
use portwarden_harness::workload;
use portwarden_proto::v1;
use portwarden_table as table;

use crate::background::until_answered;
use crate::clients::{self, WatcherProgress};
use crate::cluster::NodeState;
use crate::nemesis;
use crate::notebooks;
use crate::plan::{AVAILABLE_WITHIN, Plan};
use crate::sim::{Failure, Sim};
use crate::site::{Kernel, Site};

/// How long the cluster may take to free resources that nobody uses any more.
pub const FREED_WITHIN: Duration = Duration::from_secs(40);
/// How much later than its time limit a healthy cluster may ask an allocation to end. This includes
/// the 2 s before the limit starts, and one election.
const EXPIRED_WITHIN: Duration = Duration::from_secs(6);
/// The run waits for the end of time limits up to this length.
const SHORT_TIME_MAX: Duration = Duration::from_secs(3);
/// How long watches may take to deliver everything at the end.
const DELIVERED_WITHIN: Duration = Duration::from_secs(30);
/// Timeout of the requests that test whether a node serves.
const PROBE: Duration = Duration::from_secs(2);

/// The result of a run.
pub struct Outcome {
    /// A digest of everything that happened ([`crate::trace`]).
    pub trace: String,
    pub report: Report,
    /// A violation that ended the run early: of an invariant, or of a time limit.
    pub failure: Option<Failure>,
    /// The workers whose operations the independent model does not accept, with the reasons.
    pub anomalies: Vec<String>,
    /// The simulated duration.
    pub simulated: Duration,
    /// The last revision of the table.
    pub revisions: u64,
    /// See [`Sim::reached`].
    pub reached: Vec<String>,
}

impl Outcome {
    pub fn violations(&self) -> Vec<String> {
        let found = self.report.violations.iter().map(ToString::to_string);
        self.failure.iter().chain(&self.anomalies).cloned().chain(found).collect()
    }
}

/// Executes one run. The process must be fresh, and can execute only one. `dir` gets the history
/// and the data of the nodes.
pub fn run(plan: Plan, dir: &Path, command: String) -> Result<Outcome, String> {
    let history = dir.join("history.jsonl");
    let header = Header {
        command,
        seed: plan.seed,
        complete: true,
        confirm_within_ms: plan.settings.lifecycle.confirm_within.as_millis() as u64,
        available_within_ms: AVAILABLE_WITHIN.as_millis() as u64,
        initial_size: plan.settings.sizing.map(|sizing| ClusterSize {
            voters: sizing.voters,
            replace_after_ms: sizing.replace_after.0,
        }),
    };
    let recorder = Recorder::create(&history, header).map_err(|error| error.to_string())?;
    let mut sim = Sim::new(plan, dir, Arc::new(recorder));
    let failure = sim.run_phases().err();
    sim.recorder.flush();
    let simulated = sim.now();
    let revisions = sim.reference().revision.0;
    let trace = std::mem::take(&mut sim.trace).finish(&history).map_err(|e| e.to_string())?;
    // After an early end, the history has requests without an end and no recovery. The rules accept
    // both.
    let history = History::read(&history)?;
    let report = checker::check(&history);
    let partitions = linearizability::check(&history, SEARCH_TIMEOUT);
    Ok(Outcome {
        trace,
        report,
        failure,
        anomalies: partitions.iter().filter_map(Partition::problem).collect(),
        simulated,
        revisions,
        reached: std::mem::take(&mut sim.reached),
    })
}

impl Sim {
    /// Executes all phases.
    fn run_phases(&mut self) -> Result<(), Failure> {
        for at in 0..self.cluster.nodes.len() {
            self.start(at);
        }
        self.wait_until_available()?;
        self.add_spares()?;
        self.register_workers()?;
        for owner in notebooks::OWNERS {
            self.call_until_answered(notebooks::limit_idleness(owner))?;
        }
        let progress = clients::start_watchers(self);
        clients::start_clients(self);
        for at in 0..self.sites.len() {
            self.start_agent(at);
            self.start_instances(at);
        }
        nemesis::inject(self, self.plan.faults.clone(), Duration::from_secs(self.plan.seconds))?;
        let backup = self.reference().clone();
        self.heal()?;
        if let Some(block) = self.plan.blocks_leader {
            self.check_blocked_leader(block)?;
        }
        if self.plan.checks_members {
            self.check_moves()?;
            self.check_spares()?;
        }
        self.release_everything()?;
        self.wait_for_watchers(&progress)?;
        if !self.plan.is_small() {
            self.check_jobs()?;
        }
        if self.plan.restores {
            self.restore(&backup)?;
        } else if self.plan.changes_members {
            self.check_changes_during_faults()?;
        } else if self.plan.checks_services() {
            self.check_services()?;
        }
        Ok(())
    }

    /// Registers all workers. The last site has no agent.
    fn register_workers(&mut self) -> Result<(), Failure> {
        for number in 0..=self.plan.sites {
            let worker = format!("site{number}");
            let agent =
                (number < self.plan.sites).then(|| self.world.add_host(&format!("agent{number}")));
            let supervisor = self.world.add_host(&format!("starter{number}"));
            let kernel = Kernel::new(&worker, self.recorder.clone());
            self.sites.push(Site { worker, kernel, agent, supervisor, booting: false });
        }
        let sites = self.sites.iter();
        let sites = sites.map(|site| (site.worker.clone(), site.spec()));
        let sites = sites.map(|(name, spec)| v1::RegisterRequest { name, spec: Some(spec) });
        let all: Vec<_> = workload::workers().into_iter().chain(sites).collect();
        for register in all {
            self.call_until_answered(Request::Register(register))?;
        }
        Ok(())
    }

    /// Ends all faults, starts all nodes that are down, and waits until all nodes serve and all
    /// membership changes are complete.
    fn heal(&mut self) -> Result<(), Failure> {
        self.ambush = None;
        self.heal_links_and_disks();
        for at in 0..self.cluster.nodes.len() {
            let host = self.cluster.nodes[at].host;
            self.world.pause(host, false);
            self.world.set_wall_skew(host, 0);
        }
        self.start_what_is_down();
        self.recorder.put(|at| Record::Healed { at });
        self.wait_until_available()?;
        self.recorder.put(|at| Record::Available { at });
        self.run_until_empty("all membership changes are complete", FREED_WITHIN, |sim| {
            Ok(sim.pending.iter().map(|pending| format!("{pending:?}")).collect())
        })?;
        self.wait_for_size()
    }

    pub fn heal_links_and_disks(&self) {
        self.world.net.mend_all();
        for slot in &self.cluster.nodes {
            slot.disk.set_latency(self.plan.settings.disk_latency);
            slot.set_low(false);
        }
    }

    /// Runs the simulation until `left` returns an empty list. Fails after `within`, with `what`
    /// and the rest of the list.
    pub fn run_until_empty(
        &mut self,
        what: &str,
        within: Duration,
        mut left: impl FnMut(&mut Sim) -> Result<Vec<String>, Failure>,
    ) -> Result<(), Failure> {
        let began = self.now();
        loop {
            let left = left(self)?;
            if left.is_empty() {
                return Ok(());
            }
            if self.now() - began > within {
                let left = left.join(", ");
                return Err(format!(
                    "liveness: still waiting after {within:?} until {what}; left: {left}"
                ));
            }
            self.run_for(Duration::from_millis(200))?;
        }
    }

    /// Runs the simulation until each member serves a read and a write, with a process that is not
    /// stopping.
    pub fn wait_until_available(&mut self) -> Result<(), Failure> {
        let began = self.now();
        for at in 0..self.cluster.nodes.len() {
            let slot = &self.cluster.nodes[at];
            if slot.state == NodeState::Gone || slot.may_end.is_some() {
                continue;
            }
            let id = slot.id;
            while self.cluster.nodes[at].is_stopping || !self.serves(at)? {
                self.start_what_is_down();
                if self.now() - began > AVAILABLE_WITHIN {
                    return Err(format!(
                        "liveness: node {id} does not serve requests: {}",
                        self.state()
                    ));
                }
                self.run_for(Duration::from_millis(100))?;
            }
        }
        Ok(())
    }

    /// Starts all nodes that are down, and stops the processes over copies of data directories.
    /// This includes nodes that had to stop before the end of the faults, and ended only now.
    pub fn start_what_is_down(&mut self) {
        self.cluster.stop_copies(&mut self.world);
        for at in 0..self.cluster.nodes.len() {
            if self.cluster.nodes[at].state == NodeState::Down {
                self.start(at);
            }
        }
    }

    /// True if the node answers a read and a write.
    pub fn serves(&mut self, at: usize) -> Result<bool, Failure> {
        let one = self.operator_endpoints(vec![self.cluster.nodes[at].client()]);
        let mut caller = Caller::new(self.recorder.clone(), 0, one, 0).with_timeout(PROBE);
        self.run_as_operator(async move { caller.serves().await })
    }

    /// Repeats a request until it has a definite outcome. Fails if the request is refused, or after
    /// [`AVAILABLE_WITHIN`].
    pub fn call_until_answered(&mut self, request: Request) -> Result<Response, Failure> {
        let what = format!("{request:?}");
        let caller = self.operator_caller();
        let mut answer = self.spawn_as_operator(until_answered(caller, request));
        let began = self.now();
        loop {
            match answer.take() {
                Some(Ended::Ok(response)) => return Ok(response),
                Some(Ended::Refused(status)) => return Err(format!("{what}: {status}")),
                Some(Ended::Lost) | None if self.now() - began > AVAILABLE_WITHIN => {
                    return Err(format!("liveness: no response to {what}; {}", self.state()));
                }
                Some(Ended::Lost) | None => self.step()?,
            }
        }
    }

    pub fn grant_lease(&mut self, ttl_ms: u64) -> Result<u64, Failure> {
        match self.call_until_answered(Request::GrantLease(v1::GrantRequest { ttl_ms }))? {
            Response::GrantLease(v1::GrantResponse { lease: Some(lease), .. }) => Ok(lease.id),
            other => Err(format!("expected a lease, got {other:?}")),
        }
    }

    /// Describes the state of all nodes for an error message.
    fn state(&self) -> String {
        let shown = self.cluster.nodes.iter().map(|slot| {
            let Some(node) = slot.node() else {
                return format!("node {} {:?}", slot.id, slot.state);
            };
            let metrics = node.raft_metrics();
            format!(
                "node {} {:?} term {} leader {:?} log {:?} applied {:?} {:?}",
                slot.id,
                metrics.state,
                metrics.current_term,
                metrics.current_leader,
                metrics.last_log_index,
                metrics.last_applied.map(|id| id.index),
                metrics.running_state,
            )
        });
        shown.collect::<Vec<_>>().join("; ")
    }

    /// Stops all clients and instances, and checks that their resources become free. Allocations
    /// that only a client can end are released here. Compares the tables of all nodes before and
    /// after.
    fn release_everything(&mut self) -> Result<(), Failure> {
        self.stop_clients();
        self.compare_copies()?;
        for at in 0..self.sites.len() {
            self.world.kill(self.sites[at].supervisor);
            self.sites[at].kernel.end_all();
            self.start_agent(at);
        }
        // The cluster must reclaim leased and unconfirmed allocations automatically, and those with
        // a liveness handle on evidence.
        let sites = self.sites.iter().map(|site| (site.worker.clone(), site.agent.is_some()));
        let sites: BTreeMap<_, _> = sites.collect();
        self.run_until_empty("unused allocations are free", FREED_WITHIN, |sim| {
            let mut held = sim.table()?.allocations;
            held.retain(|held| {
                let by_itself = held.lease != 0 || held.phase == v1::Phase::Reserved as i32;
                // Without a liveness handle, a closed port proves something only if the agent has
                // seen it open. The agent may have missed an instance that ended at once. An
                // operator must release such an allocation.
                let on_evidence = held.liveness.is_some();
                sites
                    .get(&held.worker)
                    .is_some_and(|has_agent| by_itself || (*has_agent && on_evidence))
            });
            Ok(held.iter().map(|held| format!("{held:?}")).collect())
        })?;
        self.run_until_empty("no port is quarantined, except by operators", FREED_WITHIN, |sim| {
            let state = sim.reference();
            let pools = state.workers_after(None).flat_map(|worker| &worker.pools);
            let mut quarantines: Vec<_> = pools.flat_map(|pool| pool.quarantines()).collect();
            quarantines.retain(|(_, quarantine)| quarantine.source != table::Source::Operator);
            Ok(quarantines.iter().map(|quarantine| format!("{quarantine:?}")).collect())
        })?;
        self.run_until_empty(
            "no allocation is unconfirmed and no lease is left",
            FREED_WITHIN,
            |sim| {
                let state = sim.reference();
                let leases = state.leases_after(None).map(|lease| format!("lease {}", lease.id));
                Ok(state
                    .in_phase_reserved()
                    .map(|held| held.name().to_string())
                    .chain(leases)
                    .collect())
            },
        )?;
        self.wait_for_expiries()?;
        if let Some(outage) = self.plan.outage {
            self.check_outage(outage)?;
        }
        if self.plan.checks_backlog {
            self.check_backlog()?;
        }
        if let Some(sync) = self.plan.slow_sync {
            self.check_sick_nodes(sync)?;
        }
        for held in self.table()?.allocations {
            let authority = Some(v1::release_request::Authority::Token(held.token));
            self.call_until_answered(Request::Release(v1::ReleaseRequest {
                name: held.name,
                authority,
                now: true,
                ..Default::default()
            }))?;
        }
        self.recorder.put(|at| Record::Emptied { at });
        self.table()?;
        self.call_until_answered(Request::ListQueue(Default::default()))?;
        let workers = self.reference().workers_after(None);
        let names: Vec<_> = workers.map(|worker| worker.name.to_string()).collect();
        for name in names {
            self.call_until_answered(Request::GetWorker(v1::GetWorkerRequest {
                name,
                read: None,
            }))?;
        }
        self.compare_copies()
    }

    /// Waits until the cluster has asked all allocations with a short time limit to end.
    fn wait_for_expiries(&mut self) -> Result<(), Failure> {
        self.run_until_empty(
            "short time limits have ended",
            SHORT_TIME_MAX + EXPIRED_WITHIN,
            |sim| {
                let pending = sim.reference().allocations_after(None).filter(|held| {
                    let time = held.limit.map(|limit| Duration::from_millis(limit.time.0));
                    time.is_some_and(|time| time <= SHORT_TIME_MAX) && held.stop_grace().is_none()
                });
                Ok(pending.map(|held| format!("{held:?}")).collect())
            },
        )
    }

    fn stop_clients(&mut self) {
        for host in 0..self.world.hosts() {
            if self.world.name(host).starts_with("clients") {
                self.world.kill(host);
            }
        }
    }

    /// Lists all allocations.
    fn table(&mut self) -> Result<v1::ListResponse, Failure> {
        let list = v1::ListRequest { page_size: 10_000, ..Default::default() };
        match self.call_until_answered(Request::List(list))? {
            Response::List(list) => Ok(list),
            other => Err(format!("expected a list, got {other:?}")),
        }
    }

    /// Records the local table of each node. The tables must be at least as new as the current
    /// revision.
    fn compare_copies(&mut self) -> Result<(), Failure> {
        let min_revision = self.table()?.revision;
        for at in self.cluster.running().collect::<Vec<_>>() {
            let slot = &self.cluster.nodes[at];
            let (node, endpoint) = (slot.id, slot.client());
            let one = self.operator_endpoints(vec![endpoint]);
            let mut caller = Caller::new(self.recorder.clone(), 0, one, 0);
            self.run_as_operator(async move { caller.record_copy(node, min_revision).await })?;
        }
        Ok(())
    }

    /// Waits until all watches have delivered the current revision.
    fn wait_for_watchers(&mut self, progress: &WatcherProgress) -> Result<(), Failure> {
        let revision = self.table()?.revision;
        self.run_until_empty(
            &format!("all watches have delivered revision {revision}"),
            DELIVERED_WITHIN,
            |_| Ok(clients::behind(progress, revision)),
        )
    }
}
