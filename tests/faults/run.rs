//! Executes a run: starts a cluster with clients and watches, injects faults, and lets the cluster
//! recover.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use portwarden_client::{self as client, Client};
use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::{Caller, Credentials, Ended};
use portwarden_harness::checker;
use portwarden_harness::checker::inspect::{ADMIN, SCHEDULER, SMALL_WORKER};
use portwarden_harness::history::{Header, Record, Recorder};
use portwarden_harness::watcher::Watcher;
use portwarden_harness::workload::{
    self, Actor, REAL_WORKLOADS, WORKLOADS, Workload, queue, schedulers,
};
use portwarden_planted::CHOSEN;
use portwarden_proto::v1;
use portwarden_runner::network::Host;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use crate::changes::try_changes;
use crate::nemesis::{self, Clients, End, Kind, LONG, Length, Needs, Planned};
use crate::real::{self, Site};
use crate::rig::certificates::TOKEN;
use crate::rig::disk::Disk;
use crate::rig::{NodeState, Options, Rig};
use crate::upgrade::{self, Situations, Step};
use crate::verdicts::successes_needed;
use crate::{leaders, mistakes, recovery, sick_nodes};

/// How long the cluster may take to serve again after the last fault. Elections and the replay of
/// the log take a few seconds; the rest is reserve for busy machines.
pub const AVAILABLE_WITHIN: Duration = Duration::from_secs(60);
/// How long the clients may take to get the responses for which the next fault waits.
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(180);
/// The default of `serve --confirm-within`, in milliseconds.
const CONFIRM_WITHIN_MS: u64 = 600_000;
/// The quarantine of conflicting ports. It is short, so that some quarantines expire during a run.
const QUARANTINE: &str = "3s";
/// How long agents may take to prove that all instances have ended. The longest lease, the longest
/// `--confirm-within` and some samples take half a minute. On an overloaded machine agents pause
/// now and then, and their evidence starts again.
const EVIDENCE_WITHIN: Duration = Duration::from_secs(180);
/// Timeout of the requests that test whether a node serves.
const PROBE: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The parameters of a run.
pub struct Plan {
    pub seconds: u64,
    pub seed: u64,
    pub nodes: u64,
    pub clients: u32,
    /// Use workers with agents, and instances that really listen on their ports.
    pub real: bool,
    /// Run nodes and clients without TLS.
    pub plain: bool,
    pub kinds: Vec<&'static Kind>,
    pub scenario: Option<Scenario>,
    pub binary: PathBuf,
    /// The program of an earlier release, with which the nodes start.
    pub upgrade_from: Option<PathBuf>,
    /// Directory for the history, the logs and the report.
    pub dir: PathBuf,
}

/// A nemesis that replaces the usual workloads and faults.
#[derive(Clone, Copy)]
pub enum Scenario {
    Recover,
    Mistakes,
}

impl Scenario {
    pub const ALL: [Scenario; 2] = [Scenario::Recover, Scenario::Mistakes];

    pub fn name(self) -> &'static str {
        match self {
            Scenario::Recover => recovery::NAME,
            Scenario::Mistakes => "mistakes",
        }
    }
}

impl Plan {
    pub fn needs_root(&self) -> bool {
        self.real || self.kinds.iter().any(|kind| kind.needs != Needs::Nothing)
    }

    /// The faults of a stage. Only an upgrade has more stages than the first, which is 0.
    pub fn faults(&self, stage: u64) -> Vec<Planned> {
        let mut rng = StdRng::seed_from_u64(self.seed ^ (stage << 48));
        nemesis::plan(&mut rng, &self.kinds, Duration::from_secs(self.seconds))
    }
}

pub fn header(command: String, seed: u64, complete: bool) -> Header {
    Header {
        command,
        seed,
        complete,
        confirm_within_ms: CONFIRM_WITHIN_MS,
        available_within_ms: AVAILABLE_WITHIN.as_millis() as u64,
        initial_size: None,
    }
}

/// A client or a watcher: a thread in the network namespace of its own host. It runs until `stop`
/// becomes true.
pub struct HostThread(std::thread::JoinHandle<()>);

impl HostThread {
    pub fn start<F: Future<Output = ()>>(
        host: Host,
        mut stop: watch::Receiver<bool>,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> HostThread {
        HostThread(std::thread::spawn(move || {
            host.enter();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let work = std::pin::pin!(work());
                let stopped = std::pin::pin!(stop.wait_for(|stop| *stop));
                futures::future::select(work, stopped).await;
            });
        }))
    }
}

/// Executes a run, and returns the path of its history. This happens on a thread of its own,
/// because the thread moves into the network namespace of the run.
pub fn run(plan: Plan) -> Result<PathBuf, String> {
    let joined = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|e| e.to_string())?;
        runtime.block_on(Run::execute(plan))
    });
    joined.join().map_err(|_| "the run panicked".to_string())?
}

struct Run {
    plan: Plan,
    rig: Rig,
    recorder: Arc<Recorder>,
    /// The credentials of the operator, of the watchers, and of the clients that change workers.
    admin: Credentials,
    /// The credentials of the other clients: a certificate, and an access token. Both have the same
    /// name, because a lease belongs to the name that created it.
    schedulers: [Credentials; 2],
    operator: Caller,
    clients: Vec<Host>,
    faults_begun: usize,
}

impl Run {
    /// Executes all phases, unless a signal stops the run.
    async fn execute(plan: Plan) -> Result<PathBuf, String> {
        std::fs::create_dir_all(&plan.dir).map_err(|e| format!("{}: {e}", plan.dir.display()))?;
        let history = plan.dir.join("history.jsonl");
        let mut run = Run::prepare(plan, &history)?;
        let finished = tokio::select! {
            finished = run.run_phases() => Some(finished),
            _ = tokio::signal::ctrl_c() => None,
            () = terminated() => None,
        };
        if let Some(Err(why)) = finished.clone() {
            run.recorder.put(|at| Record::Aborted { at, why });
        }
        run.recorder.flush();
        match finished {
            Some(_) => Ok(history),
            None => Err(format!("interrupted; the history so far is in {}", history.display())),
        }
    }

    /// Creates the hosts, the disks and the recorder. The seed decides which node gets which kind
    /// of disk, and some flags of the servers.
    fn prepare(plan: Plan, history: &Path) -> Result<Run, String> {
        // The checker cannot replay the unrecorded changes of agents, of supervisors and of the
        // command line.
        let is_complete = !plan.real && plan.scenario.is_none();
        let header = header(command_line(&plan), plan.seed, is_complete);
        let recorder = Recorder::create(history, header).map_err(|e| e.to_string())?;
        let recorder = Arc::new(recorder);
        let has = |name: &str| plan.kinds.iter().any(|kind| kind.name == name);
        let mut rng = StdRng::seed_from_u64(plan.seed ^ 0xd15c);
        let lossy = has("forget") || has("torn") || has("slow-disk");
        let small = has("full-disk");
        let prefers_lossy =
            ["slow-disk", "low-disk", "sick-nodes", "hung-disk", "changes-hung-disk"];
        let kinds: Vec<u32> = (0..plan.nodes).map(|_| rng.random_range(0..3)).collect();
        let disk = |id: u64, at: &Path| match kinds[id as usize - 1] {
            _ if has("lie") => Disk::lossy_fs(at),
            0 | 1 if lossy => Disk::lossy_fs(at),
            1 | 2 if small => Ok(Disk::small(at)),
            _ if prefers_lossy.into_iter().any(has) => Disk::lossy_fs(at),
            _ => Disk::plain(at),
        };
        let flags = flags(&plan, &mut rng);
        let options = Options {
            nodes: plan.nodes,
            binary: plan.binary.clone(),
            flags: flags.clone(),
            faketime: has("clock"),
            plain: plan.plain,
            // A proxy hides refused connections from the peers, so some runs with namespaces have
            // none.
            proxies: has("slow-link") && (!plan.needs_root() || rng.random()),
            namespaces: plan.needs_root(),
        };
        let mut rig = Rig::prepare(&plan.dir, options, recorder.clone(), disk)?;
        if let Some(old) = &plan.upgrade_from {
            rig.nodes.iter_mut().for_each(|node| node.binary.clone_from(old));
        }
        let host = rig.net.add_host();
        host.enter();
        let clients = (0..plan.clients).map(|_| rig.net.add_host()).collect();
        if plan.real {
            let endpoints = rig.endpoints();
            let recorder = recorder.clone();
            let (net, certificates) = (&mut rig.net, &mut rig.certificates);
            let site =
                Site::build(net, certificates, &plan.dir, &plan.binary, &endpoints, recorder)?;
            rig.site = Some(site);
        }
        let admin = rig.certificates.credentials(ADMIN)?;
        let with_certificate = rig.certificates.credentials(SCHEDULER)?;
        let schedulers = [with_certificate, rig.certificates.token_credentials()?];
        let operator = admin_caller(recorder.clone(), &admin, &rig.endpoints(), 0);
        let flags = flags.join(" ");
        recorder.fault(format!("flags of serve: {flags}"));
        Ok(Run { plan, rig, recorder, admin, schedulers, operator, clients, faults_begun: 0 })
    }

    /// Starts the cluster, and executes the phases of the run.
    async fn run_phases(&mut self) -> Result<(), String> {
        for at in 0..self.rig.nodes.len() {
            self.rig.start(at);
        }
        self.create_token().await?;
        self.wait_until_available().await?;
        self.prepare_workers().await?;
        let (stop, stopped) = watch::channel(false);
        let (recorder, admin) = (self.recorder.clone(), self.admin.clone());
        let endpoints = self.rig.endpoints();
        let sample = move || leaders::record(recorder, admin.connect(&endpoints));
        let sampler = HostThread::start(self.rig.net.add_host(), stopped, sample);
        let finished = match self.plan.scenario {
            Some(Scenario::Recover) => recovery::run(&mut self.rig, &self.plan, &self.admin).await,
            Some(Scenario::Mistakes) => mistakes::run(&mut self.rig, &self.plan, &self.admin).await,
            None => self.run_workloads().await,
        };
        stop.send_replace(true);
        join(vec![sampler]).await;
        finished
    }

    /// Runs the clients under faults, and cleans up. The watches stop last, because they must
    /// deliver the releases at the end too.
    async fn run_workloads(&mut self) -> Result<(), String> {
        let (stop, stopped) = watch::channel(false);
        let (stop_watching, watching_stopped) = watch::channel(false);
        let watchers = self.watchers(&watching_stopped)?;
        let threads = self.clients(&stopped)?;
        let injected = match self.plan.upgrade_from.clone() {
            Some(old) => self.upgrade_under_faults(&old).await,
            None => self.inject_faults(0).await,
        };
        stop.send_replace(true);
        join(threads).await;
        injected?;
        self.recorder.put(|at| Record::Healed { at });
        self.heal().await?;
        self.recorder.put(|at| Record::Available { at });
        let witnessed = |at| self.rig.metric(at, "portwarden_witnessed_read_rounds_total");
        let witnessed: f64 = self.rig.running().into_iter().filter_map(witnessed).sum();
        println!(
            "rounds of reads with a witness, since the last start of each node: {witnessed:.0}"
        );
        if let Some(site) = &mut self.rig.site {
            site.stop_instances();
        }
        self.release_everything().await?;
        self.wait_for_watchers(&watchers).await;
        stop_watching.send_replace(true);
        join(watchers.into_iter().map(|(thread, _)| thread).collect()).await;
        Ok(())
    }

    /// Creates the access token of the schedulers, unless the run has no TLS. The checker expects
    /// that this is the first change of the table.
    async fn create_token(&self) -> Result<(), String> {
        let Some(tls) = self.admin.tls.clone() else { return Ok(()) };
        let options =
            client::Options { timeout: AVAILABLE_WITHIN, tls: Some(tls), ..Default::default() };
        let client = Client::connect(self.rig.endpoints(), options).map_err(|e| e.to_string())?;
        let (name, role) = (SCHEDULER.into(), SCHEDULER.into());
        let token = v1::AccessToken { name, role, ..Default::default() };
        let created = client.create_token(token, Sha256::digest(TOKEN).into()).await;
        created.map(drop).map_err(|e| format!("cannot create the access token: {e}"))
    }

    /// Registers the workers, or waits until their agents did so, and starts the real instances.
    async fn prepare_workers(&mut self) -> Result<(), String> {
        let seed = self.plan.seed;
        if let Some(site) = &mut self.rig.site {
            (0..site.workers.len()).for_each(|at| site.start_agent(at));
        }
        let names = self.workers();
        for name in &names {
            let worker = workload::workers().into_iter().find(|worker| worker.name == *name);
            match worker {
                Some(worker) => {
                    drop(call_until_answered(&mut self.operator, Request::Register(worker)).await?)
                }
                None => self.wait_until_registered(name).await?,
            }
        }
        if let Some(site) = &mut self.rig.site {
            site.start_instances(seed);
            site.wait_for_first_instance(AVAILABLE_WITHIN).await?;
        }
        Ok(())
    }

    /// The names of all workers of this run.
    fn workers(&self) -> Vec<String> {
        if self.plan.real {
            real::names().into_iter().chain([SMALL_WORKER.into()]).collect()
        } else {
            workload::workers().into_iter().map(|worker| worker.name).collect()
        }
    }

    /// Waits until the agent of a worker has registered it.
    async fn wait_until_registered(&mut self, name: &str) -> Result<(), String> {
        let began = Instant::now();
        let get = Request::GetWorker(v1::GetWorkerRequest { name: name.into(), read: None });
        while began.elapsed() < AVAILABLE_WITHIN {
            if self.operator.call(get.clone()).await.ok().is_some() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(format!("no agent registered worker {name} within {AVAILABLE_WITHIN:?}"))
    }

    /// Starts one client on each host, with the workloads in turn. The additional clients share
    /// these hosts.
    fn clients(&self, stopped: &watch::Receiver<bool>) -> Result<Vec<HostThread>, String> {
        let (in_turn, additional) = if self.plan.real {
            (REAL_WORKLOADS, schedulers::REAL_CLIENTS)
        } else {
            (WORKLOADS, schedulers::CLIENTS)
        };
        let clients = in_turn.iter().cycle().take(self.clients.len());
        let mut clients: Vec<_> = clients.map(|workload| (None, workload)).collect();
        if !self.plan.real {
            clients.extend(queue::clients());
        }
        clients.extend(additional.iter().map(|workload| (None, workload)));

        let mut threads = Vec::new();
        for ((me, (owner, workload)), host) in (1..).zip(clients).zip(self.clients.iter().cycle()) {
            let (recorder, endpoints) = (self.recorder.clone(), self.rig.endpoints());
            let seed = self.plan.seed ^ (u64::from(me) << 32);
            let credentials = match owner {
                Some(owner) => vec![self.rig.certificates.credentials(owner)?],
                None if workload.needs_admin() => vec![self.admin.clone()],
                None => self.schedulers.to_vec(),
            };
            self.recorder
                .fault(format!("processes {me}, 10{me:02}, … run the workload {}", workload.name));
            threads.push(HostThread::start(host.clone(), stopped.clone(), move || {
                run_crashing_client(workload, recorder, credentials, endpoints, me, seed)
            }));
        }
        Ok(threads)
    }

    /// Starts one watch of the whole table for each node, and one that is filtered by worker. Each
    /// has its own host.
    fn watchers(
        &mut self,
        stopped: &watch::Receiver<bool>,
    ) -> Result<Vec<(HostThread, Arc<AtomicU64>)>, String> {
        let mut watchers = Vec::new();
        for number in 0..=self.rig.nodes.len() {
            let host = self.rig.net.add_host();
            let filtered = number == self.rig.nodes.len();
            let first = self.workers().into_iter().next().unwrap_or_default();
            let worker = if filtered { first } else { String::new() };
            let (recorder, endpoints) = (self.recorder.clone(), self.rig.endpoints());
            let delivered = Arc::new(AtomicU64::new(0));
            let watcher = Watcher {
                recorder: recorder.clone(),
                number: number as u32,
                worker,
                delivered: delivered.clone(),
            };
            let admin = self.admin.clone();
            let work = move || watcher.follow(admin_caller(recorder, &admin, &endpoints, number));
            watchers.push((HostThread::start(host, stopped.clone(), work), delivered));
        }
        Ok(watchers)
    }

    /// Executes the stages of an [`upgrade`] from the program `old`.
    async fn upgrade_under_faults(&mut self, old: &Path) -> Result<(), String> {
        upgrade::record_first_level(&self.rig).await?;
        let caller = admin_caller(self.recorder.clone(), &self.admin, &self.rig.endpoints(), 0);
        let mut situations = Situations::create(caller).await?;

        let steps = upgrade::steps(self.rig.nodes.len(), self.plan.seed);
        for (stage, step) in (0..).zip(&steps) {
            let (at, binary) = match *step {
                Step::Upgrade(at) => (at, self.plan.binary.as_path()),
                Step::Downgrade(at) => (at, old),
            };
            upgrade::restart_with(&mut self.rig, at, binary).await?;
            self.inject_faults_and_compare(stage).await?;
            situations.check().await?;
        }

        let situations = situations.raise_level(&self.rig).await?;
        self.inject_faults_and_compare(steps.len() as u64).await?;
        situations.finish().await?;
        upgrade::wait_until_compared(&self.rig).await
    }

    async fn inject_faults_and_compare(&mut self, stage: u64) -> Result<(), String> {
        self.inject_faults(stage).await?;
        self.heal().await?;
        upgrade::wait_until_compared(&self.rig).await
    }

    /// Injects the faults of a stage, and waits for their ends. On a slow machine this takes longer
    /// than planned, because each fault waits until the clients have enough responses.
    async fn inject_faults(&mut self, stage: u64) -> Result<(), String> {
        let over = Duration::from_secs(self.plan.seconds);
        let addresses = self.clients.iter().map(|host| host.address).collect();
        let began = Instant::now();
        let mut next = self.plan.faults(stage).into_iter().peekable();
        let mut ends: Vec<(Duration, End)> = Vec::new();
        let mut last_fault = began;
        while began.elapsed() < over || next.peek().is_some() || !ends.is_empty() {
            if next.peek().is_some() && last_fault.elapsed() > RESPONSES_TIMEOUT {
                return Err(format!(
                    "too few requests succeeded in {RESPONSES_TIMEOUT:?} to inject the next fault"
                ));
            }

            tokio::time::sleep(Duration::from_millis(20)).await;
            let now = began.elapsed();
            self.rig.detect_exits();
            if let Some(site) = &mut self.rig.site {
                site.restart_agents();
            }
            let (due, later): (Vec<_>, _) = ends.into_iter().partition(|(at, _)| *at <= now);
            ends = later;
            due.into_iter().for_each(|(_, end)| end(&mut self.rig));

            let successes = self.recorder.successes();
            let ready = next.next_if(|planned| {
                planned.at <= now && successes >= successes_needed(self.faults_begun + 1)
            });
            let Some(planned) = ready else { continue };
            self.faults_begun += 1;
            if planned.kind.length == Length::Brief {
                let end = planned.begin(&mut self.rig, &addresses);
                ends.extend(end.map(|end| (began.elapsed() + planned.lasts, end)));
            } else {
                ends.drain(..).for_each(|(_, end)| end(&mut self.rig));
                self.inject_long_fault(&planned, &addresses).await?;
            }
            last_fault = Instant::now();
        }
        Ok(())
    }

    /// Injects a fault into a healthy cluster, and waits for its end.
    async fn inject_long_fault(
        &mut self,
        planned: &Planned,
        clients: &Clients,
    ) -> Result<(), String> {
        self.heal().await?;
        if planned.kind.length == Length::UntilRelease {
            return self.inject_until_release(planned, clients).await;
        }

        let Some(end) = planned.begin(&mut self.rig, clients) else { return Ok(()) };
        let from = self.recorder.elapsed();
        let endpoints = self.rig.endpoints().into_iter();
        let callers =
            endpoints.map(|to| admin_caller(self.recorder.clone(), &self.admin, &[to], 0));
        let writers = futures::future::join_all(callers.map(keep_writing));

        let length = planned.kind.length;
        let must_serve = length != Length::LongOutage && self.rig.majority() < self.rig.nodes.len();
        let fault = async {
            tokio::time::sleep(LONG).await;
            if length == Length::AroundChanges {
                // The seed itself has chosen the faulty node.
                try_changes(&mut self.rig, &mut StdRng::seed_from_u64(!planned.seed)).await;
                tokio::time::sleep(LONG).await;
            }
        };
        tokio::select! {
            () = fault => {}
            _ = writers => unreachable!("the writers never end"),
        }
        if must_serve {
            self.recorder.put(|at| Record::MustServe { from, at });
        }

        end(&mut self.rig);
        if length == Length::AroundChanges {
            self.heal().await?;
        }
        Ok(())
    }

    /// Injects a fault, and ends it once a release is acknowledged or overdue.
    async fn inject_until_release(
        &mut self,
        planned: &Planned,
        clients: &Clients,
    ) -> Result<(), String> {
        let release = sick_nodes::allocate(&mut self.operator, self.faults_begun).await?;
        let Some(end) = planned.begin(&mut self.rig, clients) else { return Ok(()) };

        let timeout = sick_nodes::release_timeout(&self.rig);
        let (name, within_ms) = (release.name.clone(), timeout.as_millis() as u64);
        self.recorder.put(|at| Record::MustRelease { at, name, within_ms });

        // A request that is lost on its way to the leader leaves time for another one.
        let callers = self.rig.endpoints().into_iter().map(|to| {
            admin_caller(self.recorder.clone(), &self.admin, &[to], 0).with_timeout(timeout / 2)
        });
        // The checker reports a release that is overdue.
        let _ = tokio::time::timeout(timeout, sick_nodes::release(callers, &release)).await;

        end(&mut self.rig);
        Ok(())
    }

    /// Restarts all nodes that are down, completes the membership, and waits until all nodes serve.
    async fn heal(&mut self) -> Result<(), String> {
        self.rig.detect_exits();
        for at in 0..self.rig.nodes.len() {
            self.rig.resume(at);
            if self.rig.nodes[at].state == NodeState::Dead {
                self.rig.start(at);
            }
        }
        nemesis::complete_membership(&mut self.rig)?;
        self.wait_until_available().await
    }

    /// Waits until each node serves a read and a write. Fails after twice the limit that the
    /// checker applies.
    async fn wait_until_available(&mut self) -> Result<(), String> {
        let began = Instant::now();
        for at in 0..self.rig.nodes.len() {
            let endpoint = self.rig.nodes[at].server.client();
            loop {
                self.rig.detect_exits();
                if self.serves(&endpoint).await {
                    break;
                }
                if began.elapsed() > 2 * AVAILABLE_WITHIN {
                    let id = self.rig.nodes[at].server.id;
                    return Err(format!("node {id} does not serve after {:?}", began.elapsed()));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    /// True if the node answers a read and a write.
    async fn serves(&self, endpoint: &str) -> bool {
        let one = [endpoint.to_string()];
        let caller = admin_caller(self.recorder.clone(), &self.admin, &one, 0);
        caller.with_timeout(PROBE).serves().await
    }

    /// Releases all allocations, and records that the table must be empty. Compares the tables of
    /// all nodes before and after.
    async fn release_everything(&mut self) -> Result<(), String> {
        self.compare_copies().await?;
        // All clients have stopped, so their requests leave the queue with their leases.
        let began = Instant::now();
        while began.elapsed() < AVAILABLE_WITHIN && !self.is_queue_empty().await? {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        // Leased and unconfirmed allocations must end on their own: by a timer, or on evidence if
        // their worker has an agent. This function releases the others.
        let began = Instant::now();
        let patience = if self.plan.real { EVIDENCE_WITHIN } else { Duration::from_millis(3_500) };
        while began.elapsed() < patience
            && self.table().await?.allocations.iter().any(is_reclaimed_automatically)
        {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        if self.plan.real {
            for held in self.table().await?.allocations {
                if !is_reclaimed_automatically(&held) {
                    self.release(held).await?;
                }
            }
            self.recorder.put(|at| Record::Emptied { at });
        }
        for held in self.table().await?.allocations {
            self.release(held).await?;
        }
        self.recorder.put(|at| Record::Emptied { at });
        self.table().await?;
        self.is_queue_empty().await?;
        for name in self.workers() {
            let get = v1::GetWorkerRequest { name, read: None };
            call_until_answered(&mut self.operator, Request::GetWorker(get)).await?;
        }
        self.compare_copies().await
    }

    async fn release(&mut self, held: v1::Allocation) -> Result<(), String> {
        let authority = Some(v1::release_request::Authority::Token(held.token));
        let release = v1::ReleaseRequest { name: held.name, authority, ..Default::default() };
        call_until_answered(&mut self.operator, Request::Release(release)).await.map(drop)
    }

    async fn is_queue_empty(&mut self) -> Result<bool, String> {
        let listed =
            call_until_answered(&mut self.operator, Request::ListQueue(Default::default())).await?;
        Ok(checker::inspect::waiting(&listed).is_empty())
    }

    /// Lists all allocations.
    async fn table(&mut self) -> Result<v1::ListResponse, String> {
        let list = v1::ListRequest { page_size: 10_000, ..Default::default() };
        match call_until_answered(&mut self.operator, Request::List(list)).await? {
            Response::List(list) => Ok(list),
            other => Err(format!("expected a list, got {other:?}")),
        }
    }

    /// Records the local table of each node. The tables must be at least as new as the current
    /// revision.
    async fn compare_copies(&mut self) -> Result<(), String> {
        let min_revision = self.table().await?.revision;
        for node in &self.rig.nodes {
            let endpoint = [node.server.client()];
            let mut caller = admin_caller(self.recorder.clone(), &self.admin, &endpoint, 0);
            caller.record_copy(node.server.id, min_revision).await;
        }
        Ok(())
    }

    /// Waits up to 20 s until all watches have delivered the current revision.
    async fn wait_for_watchers(&mut self, watchers: &[(HostThread, Arc<AtomicU64>)]) {
        let Ok(table) = self.table().await else { return };
        let began = Instant::now();
        let behind = || {
            watchers.iter().any(|(_, delivered)| delivered.load(Ordering::Acquire) < table.revision)
        };
        while behind() && began.elapsed() < Duration::from_secs(20) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Creates a client that belongs to no workload. `at` is the index of its first endpoint.
fn admin_caller(
    recorder: Arc<Recorder>,
    admin: &Credentials,
    endpoints: &[String],
    at: usize,
) -> Caller {
    Caller::new(recorder, 0, admin.connect(endpoints), at).with_credentials(admin)
}

/// Repeats a request until it succeeds or is refused. Fails after [`AVAILABLE_WITHIN`].
pub async fn call_until_definite(
    caller: &mut Caller,
    request: Request,
) -> Result<Result<Response, tonic::Status>, String> {
    let began = Instant::now();
    while began.elapsed() < AVAILABLE_WITHIN {
        match caller.call(request.clone()).await {
            Ended::Ok(response) => return Ok(Ok(response)),
            Ended::Refused(status) => return Ok(Err(status)),
            Ended::Lost => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    Err(format!("{request:?}: no definite response within {AVAILABLE_WITHIN:?}"))
}

/// Like [`call_until_definite`], but also fails if the request is refused.
pub async fn call_until_answered(
    caller: &mut Caller,
    request: Request,
) -> Result<Response, String> {
    let outcome = call_until_definite(caller, request.clone()).await?;
    outcome.map_err(|status| format!("{request:?}: {status}"))
}

/// Sends writes to one node without end. The rule `MajorityServes` needs them, because all other
/// clients may be waiting for the faulty node.
async fn keep_writing(caller: Caller) {
    let mut caller = caller.with_timeout(PROBE);
    loop {
        let write = caller.call(Request::GrantLease(v1::GrantRequest { ttl_ms: 1000 }));
        tokio::join!(write, tokio::time::sleep(PROBE_INTERVAL));
    }
}

/// Runs a workload as a client that crashes every 2 to 20 s, in the middle of any request. A new
/// client with another process number and the next credentials replaces it.
async fn run_crashing_client(
    workload: &Workload,
    recorder: Arc<Recorder>,
    credentials: Vec<Credentials>,
    endpoints: Vec<String>,
    me: u32,
    seed: u64,
) {
    for crash in 0..=u32::MAX {
        let mut rng = StdRng::seed_from_u64(seed ^ u64::from(crash));
        let lives = Duration::from_millis(rng.random_range(2_000..20_000));
        let credentials = &credentials[(me + crash) as usize % credentials.len()];
        let (process, channels) = (me + 1000 * crash, credentials.connect(&endpoints));
        let actor = Actor::new(recorder.clone(), process, channels, rng, credentials);
        // The timeout is the crash.
        let _ = tokio::time::timeout(lives, workload.run(actor, 1)).await;
    }
}

/// The flags that all nodes get in addition to their addresses.
fn flags(plan: &Plan, rng: &mut StdRng) -> Vec<String> {
    let snapshots = ["50", "400", "20000"][rng.random_range(0..3)];
    let mut flags =
        vec!["--quarantine", QUARANTINE, "--snapshot-every", snapshots, "--low-space", "12MiB"];
    if plan.real {
        flags.extend(["--zombie-after", "4s", "--worker-lost-after", "4s"]);
    }
    if plan.upgrade_from.is_some() {
        flags.extend(["--checkpoint-every", "100"]);
    }
    flags.into_iter().map(String::from).collect()
}

/// Waits for threads, and panics if one of them panicked.
pub async fn join(threads: Vec<HostThread>) {
    let joined = tokio::task::spawn_blocking(move || {
        threads.into_iter().all(|thread| thread.0.join().is_ok())
    });
    assert!(joined.await.unwrap_or(false), "a client panicked");
}

/// Resolves on SIGTERM.
async fn terminated() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => drop(terminate.recv().await),
        Err(_) => std::future::pending().await,
    }
}

/// The command that repeats this run.
pub fn command_line(plan: &Plan) -> String {
    let kinds = plan.kinds.iter().map(|kind| kind.name);
    let kinds: Vec<_> = kinds.chain(plan.scenario.map(Scenario::name)).collect();
    let planted = std::env::var(CHOSEN).map(|bug| format!("{CHOSEN}={bug} ")).unwrap_or_default();
    let upgrade =
        plan.upgrade_from.as_ref().map(|old| format!(" --upgrade-from {}", old.display()));
    format!(
        "{planted}scripts/faults --seconds {} --seed {} --nodes {} --clients {} --nemesis {}{}{}{}",
        plan.seconds,
        plan.seed,
        plan.nodes,
        plan.clients,
        kinds.join(","),
        if plan.real { " --real" } else { "" },
        if plan.plain { " --plain" } else { "" },
        upgrade.unwrap_or_default()
    )
}

/// True if the cluster ends this allocation on its own. An allocation with neither a lease nor a
/// liveness handle may persist, because a closed port proves nothing if the agent has never seen it
/// open.
fn is_reclaimed_automatically(held: &v1::Allocation) -> bool {
    let has_process = held.liveness.is_some() || held.runner.is_some();
    held.lease != 0 || has_process || held.phase() == v1::Phase::Reserved
}
