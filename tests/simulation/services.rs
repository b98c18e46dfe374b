//! The last phase of some runs: replicas of two schedulers call `Reconcile` while nodes fail.
//!
//! Both schedulers call their service `llm`, and a third caller copies the name and the labels of a
//! server. The counts, versions, claims, budgets and preferred workers change, and some replicas
//! are stale for a while. In half of the runs, a server has up to four ranks. Ranks crash and
//! hang, workers drain, and jobs wait for their GPUs. The phase checks that:
//!
//! - No plan stops an allocation of another service, or a working server that its service needs.
//!   The planner's `promises.rs` checks this on the table that each plan has read.
//! - A server that stops early gets its successor, although jobs arrive meanwhile
//!   ([`crate::invariants`]).
//! - The ranks of a server are granted together, and end together ([`crate::invariants`]).
//! - No replica gets a grant of another version.
//! - Both services reach their counts and versions once the faults end and the replicas agree.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use portwarden_client::{Claim, Client, ClientError, Gpus, Options, Policy};
use portwarden_harness::checker::inspect;
use portwarden_listener::connections::Caller;
use portwarden_proto::v1;
use portwarden_table::{Allocation, Phase, State};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use crate::nemesis;
use crate::sim::{Failure, Sim};

const SERVICE: &str = "llm";
const WORKERS: [&str; 4] = ["rack1", "rack2", "rack3", "rack4"];
const GPUS_PER_WORKER: u32 = 2;
/// The number of jobs that never end.
const JOBS_MAX: usize = 2;
/// The time for which the other jobs keep or await their GPUs. One arrives during each stop.
const SHORT_JOB_TTL: Duration = Duration::from_secs(6);
/// The identity of each replica.
const REPLICAS: [&str; 4] = ["ann", "ann", "ann", "carl"];

/// The part of the phase that depends on whether the run has servers with several ranks.
struct Fleet {
    workers: &'static [&'static str],
    /// The numbers of ranks among which a new version chooses.
    nodes: &'static [u32],
    /// The desired states of all replicas after the faults.
    final_states: [(&'static str, DesiredState); 2],
}

static FLEETS: [Fleet; 2] = [
    // The final servers and the jobs fill all GPUs.
    Fleet {
        workers: WORKERS.split_at(3).0,
        nodes: &[1],
        final_states: [("ann", DesiredState::new(3, 100)), ("carl", DesiredState::new(1, 100))],
    },
    // One GPU stays free, so that the last server finds two different workers.
    Fleet {
        workers: &WORKERS,
        nodes: &[1, 2, 2, 3, 4],
        final_states: [
            ("ann", DesiredState { nodes: 2, ..DesiredState::new(2, 100) }),
            ("carl", DesiredState::new(1, 100)),
        ],
    },
];

const ROUNDS: usize = 3;
/// A new leader stops no server for 20 s. So the faults of a round begin as its steps do.
const QUIET_FOR: Duration = Duration::from_secs(22);
const FAULTS_FOR: Duration = Duration::from_secs(10);
const COMPLETE_WITHIN: Duration = Duration::from_secs(180);
/// The faults of [`nemesis::KINDS`] that need no sites, and change no members.
const FAULTS: &[&str] = &[
    "kill",
    "kill-leader",
    "kill-all",
    "flap",
    "pause",
    "pause-leader",
    "isolate-leader",
    "one-way",
    "no-responses",
    "slow-links",
    "lossy",
    "low-disk",
    "slow-disk",
];

const CALL_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_TIME: Duration = Duration::from_secs(2);
const MIN_READY_MS: u64 = 2_000;
/// The leases of servers and jobs outlast the phase, so they need no renewals.
const LEASE_TTL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Copy)]
struct DesiredState {
    count: u32,
    version: u32,
    gpus: u32,
    nodes: u32,
    prefer: Option<&'static str>,
    max_surge: u32,
    max_unavailable: u32,
}

impl DesiredState {
    const fn new(count: u32, version: u32) -> DesiredState {
        DesiredState {
            count,
            version,
            gpus: 1,
            nodes: 1,
            prefer: None,
            max_surge: 1,
            max_unavailable: 1,
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum ServerFault {
    Crash,
    Hang,
}

/// The state that the simulation shares with the replicas and the servers.
#[derive(Default)]
struct Lab {
    /// The desired state of each replica in [`REPLICAS`].
    desired: Vec<DesiredState>,
    /// The faults that await servers, by their names.
    faults: BTreeMap<String, ServerFault>,
    /// The grants that a replica has passed on, and no `run` has received yet.
    to_start: Vec<v1::Allocation>,
    progress: BTreeMap<&'static str, String>,
}

type Shared = Rc<RefCell<Lab>>;

impl Sim {
    /// The requests of this phase are not in the history, so the history must have ended.
    pub fn check_services(&mut self) -> Result<(), Failure> {
        // The seed itself would repeat the random numbers of the plan.
        let mut rng = StdRng::seed_from_u64(!self.plan.seed);
        let fleet = FLEETS.choose(&mut rng).expect("there are fleets");
        self.stop_workers();
        self.records_changes = false;
        let lab = Shared::default();
        lab.borrow_mut().desired = vec![DesiredState::new(2, 1); REPLICAS.len()];
        self.run_as_operator(register_workers(self.operator(), fleet))?;
        self.start_replicas_and_servers(&lab);

        self.run_until_empty("ann has a server", COMPLETE_WITHIN, |sim| {
            let has_none = servers_of(sim.reference(), "ann").next().is_none();
            Ok(Vec::from_iter(has_none.then(|| lab.borrow().describe())))
        })?;
        let copied = servers_of(self.reference(), "ann").next().map(copy_of).expect("it has one");
        self.run_as_operator(allocate(self.operator(), copied))?;

        let disturbances = Rc::new(RefCell::new(Some(StdRng::from_rng(&mut rng))));
        let mut disturber = self.spawn_as_operator(disturb(
            self.operator(),
            fleet,
            lab.clone(),
            disturbances.clone(),
        ));
        for _ in 0..ROUNDS {
            change_desired_states(fleet, &mut lab.borrow_mut().desired, &mut rng);
            self.run_for(QUIET_FOR)?;
            let faults = nemesis::plan_among(FAULTS, &mut rng, FAULTS_FOR);
            nemesis::inject(self, faults, FAULTS_FOR)?;
            self.heal_links_and_disks();
            self.start_what_is_down();
        }

        disturbances.take();
        while disturber.take().is_none() {
            self.step()?;
        }
        self.wait_for_final_states(fleet, &lab)
    }

    fn start_replicas_and_servers(&mut self, lab: &Shared) {
        for (number, identity) in REPLICAS.into_iter().enumerate() {
            let lab = lab.clone();
            self.start_client(&format!("replica{number}"), identity, move |client| {
                replica(client, lab, number)
            });
        }
        let lab = lab.clone();
        self.start_client("servers", "run", move |client| launch_servers(client, lab));
    }

    fn start_client<F: Future<Output = String> + 'static>(
        &mut self,
        host: &str,
        identity: &str,
        work: impl FnOnce(Client) -> F + 'static,
    ) {
        let host = self.world.add_host(host);
        let principal = inspect::principal(identity).expect("a valid name");
        self.world.net.set_caller(host, Caller::Known(principal));

        let connector = self.connector(host);
        let options = Options { attempt_timeout: Duration::from_secs(2), ..Options::default() };
        self.world.start(host, || {
            Box::pin(async move {
                work(Client::from_channels(connector.open(), options).expect("endpoints")).await
            })
        });
    }

    fn wait_for_final_states(&mut self, fleet: &Fleet, lab: &Shared) -> Result<(), Failure> {
        let final_state = |identity| fleet.final_states.iter().find(|(name, _)| *name == identity);
        lab.borrow_mut().desired =
            REPLICAS.iter().filter_map(|name| Some(final_state(*name)?.1)).collect();

        let began = self.now();
        self.run_until_empty("the services are complete", COMPLETE_WITHIN, |sim| {
            sim.start_what_is_down();
            let is_complete = fleet.final_states.iter().all(|(identity, state)| {
                let all: Vec<_> = servers_of(sim.reference(), identity).collect();
                all.len() == (state.count * state.nodes) as usize
                    && all.iter().all(|held| serves(held, *state))
            });
            Ok(Vec::from_iter((!is_complete).then(|| lab.borrow().describe())))
        })?;

        let took = (self.now() - began).as_secs();
        self.reached.push(format!("the services were complete {took} s after their faults"));
        Ok(())
    }
}

impl Lab {
    fn describe(&self) -> String {
        format!("{:?}", self.progress)
    }
}

fn servers_of<'a>(state: &'a State, identity: &'a str) -> impl Iterator<Item = &'a Allocation> {
    let all = state.allocations_named(SERVICE, None).map(|held| &**held);
    all.filter(move |held| held.grant.by.as_deref() == Some(identity))
}

fn serves(held: &Allocation, state: DesiredState) -> bool {
    let version = held.claim.labels.get("portwarden/version").map(ToString::to_string);
    let has_mark = held.marks().unhealthy.is_some() || held.marks().stop.is_some();
    held.phase() == Phase::Bound && !has_mark && version == Some(state.version.to_string())
}

/// Gives the replicas of each identity a new count and version. Some of ann's stay stale.
fn change_desired_states(fleet: &Fleet, desired: &mut [DesiredState], rng: &mut StdRng) {
    let version = desired.iter().map(|state| state.version).max().unwrap_or(0) + 1;
    let count = rng.random_range(1..=4);
    let budgets = [(1, 1), (0, 1), (0, 2), (2, 1)];
    let (max_surge, max_unavailable) = *budgets.choose(rng).expect("there are budgets");
    let mut any_nodes = || *fleet.nodes.choose(rng).expect("there are sizes");
    let (nodes, nodes_of_carl) = (any_nodes(), any_nodes());
    let prefer = fleet.workers.choose(rng).copied().filter(|_| rng.random());

    for (state, identity) in desired.iter_mut().zip(REPLICAS) {
        if identity == "carl" {
            let gpus = rng.random_range(1..=GPUS_PER_WORKER);
            *state = DesiredState {
                gpus,
                nodes: nodes_of_carl,
                max_surge: 0,
                ..DesiredState::new(1, version)
            };
        } else if rng.random_ratio(5, 6) {
            *state = DesiredState {
                nodes,
                prefer,
                max_surge,
                max_unavailable,
                ..DesiredState::new(count, version)
            };
        }
    }
}

fn gpu_claim(claim: Claim, gpus: u32) -> Claim {
    claim.select("pool=services", Policy::Binpack).gpus(Gpus::count(gpus))
}

/// Repeats a call until the cluster has responded. Returns `None` after a refusal.
async fn until_answered<T>(mut call: impl AsyncFnMut() -> Result<T, ClientError>) -> Option<T> {
    loop {
        match call().await {
            Ok(response) => return Some(response),
            Err(ClientError::Refused(_)) => return None,
            Err(_) => sleep(CALL_INTERVAL).await,
        }
    }
}

// The schedulers.

async fn replica(client: Client, lab: Shared, number: usize) -> String {
    loop {
        sleep(CALL_INTERVAL).await;
        let DesiredState { count, version, gpus, nodes, prefer, max_surge, max_unavailable } =
            lab.borrow().desired[number];
        let request = v1::ReconcileRequest {
            service: SERVICE.into(),
            count,
            version: version.to_string(),
            claim: Some(gpu_claim(Claim::for_service(), gpus).nodes(nodes).prefer(prefer).into()),
            min_ready_ms: MIN_READY_MS,
            max_surge: Some(max_surge),
            max_unavailable: Some(max_unavailable),
            ..Default::default()
        };
        let Ok(response) = client.reconcile_with(request.clone()).await else { continue };

        for grant in &response.to_start {
            assert_eq!(grant.labels["portwarden/version"], request.version, "{grant:?}");
        }
        let mut lab = lab.borrow_mut();
        lab.to_start.extend(response.to_start);
        lab.progress.insert(REPLICAS[number], response.progress.unwrap_or_default().summary);
    }
}

// The servers.

async fn launch_servers(client: Client, lab: Shared) -> String {
    for pid in 1..=u32::MAX {
        let grant = lab.borrow_mut().to_start.pop();
        match grant {
            Some(grant) => drop(spawn_local(run(client.clone(), lab.clone(), grant, pid))),
            None => sleep(Duration::from_millis(100)).await,
        }
    }
    unreachable!("the phase ends first")
}

/// Imitates `portwarden run --grant`. The ranks of a server do not wait for each other here, so
/// they start and end in any order.
async fn run(client: Client, lab: Shared, grant: v1::Allocation, pid: u32) -> Option<()> {
    let lease = until_answered(async || client.lease_grant(LEASE_TTL).await).await?.lease?.id;
    let runner =
        v1::Runner { process: Some(v1::Process { pid, start_ticks: 1 }), ..Default::default() };
    let as_rank = grant.rank.is_some();
    let collect = v1::CollectRequest {
        name: grant.name,
        token: grant.token,
        lease,
        runner: Some(runner),
        as_rank,
        ports_final: as_rank,
    };
    let held = until_answered(async || client.collect_with(collect.clone()).await).await?;
    let (name, token) = (held.name.as_str(), held.token);

    sleep(LOAD_TIME).await;
    let confirm = v1::ConfirmRequest { name: name.into(), token, lease, ..Default::default() };
    until_answered(async || client.confirm_with(confirm.clone()).await).await?;

    let mut passes_since = Some(Instant::now());
    let exit_code = loop {
        sleep(CALL_INTERVAL).await;
        let fault = lab.borrow_mut().faults.remove(name);
        match fault {
            Some(ServerFault::Crash) => break 1,
            Some(ServerFault::Hang) => {
                passes_since = None;
                until_answered(async || client.set_health(name, token, Some("it hangs")).await)
                    .await?;
            }
            None => {}
        }
        let _ = client.report_checks(&held, passes_since.map(|since| since.elapsed())).await;
        if until_answered(async || client.get(name, None).await).await?.allocation?.stop.is_some() {
            queue_short_job(&client, format!("short{pid}")).await;
            break 0;
        }
    };

    let release = v1::ReleaseRequest {
        name: name.into(),
        authority: Some(v1::release_request::Authority::Token(token)),
        exit_code: Some(exit_code),
        ..Default::default()
    };
    until_answered(async || client.release_with(release.clone()).await).await.map(drop)
}

// The operator and the other users.

async fn register_workers(client: Client, fleet: &Fleet) {
    for (number, &name) in fleet.workers.iter().enumerate() {
        let gpu = |index| v1::GpuSpec { index, memory_bytes: 24 << 30, ..Default::default() };
        let spec = v1::WorkerSpec {
            address: format!("10.9.0.{number}"),
            labels: [("pool".into(), "services".into())].into(),
            gpus: (0..GPUS_PER_WORKER).map(gpu).collect(),
            ..portwarden_grpc::testing::spec()
        };
        let registered = until_answered(async || client.worker_register(name, spec.clone()).await);
        registered.await.expect("the worker is new");
    }
}

/// A claim for a port that looks like another start of this server.
fn copy_of(server: &Allocation) -> v1::Claim {
    let claim = Claim::new(format!("{}.copy", server.name())).worker(WORKERS[0]).port("http");
    let labels = server.claim.labels.iter();
    labels
        .fold(claim.bound(), |claim, (key, value)| claim.label(key.as_str(), value.as_str()))
        .into()
}

async fn allocate(client: Client, claim: v1::Claim) {
    let claims = vec![v1::Claim { uid: "only".into(), ..claim }];
    let request = v1::AllocateRequest { claims, ..Default::default() };
    until_answered(async || client.submit(request.clone()).await).await.expect("the port is free");
}

/// Disturbs the services until the generator is taken away, and then ends all drains.
async fn disturb(client: Client, fleet: &Fleet, lab: Shared, rng: Rc<RefCell<Option<StdRng>>>) {
    let set_phase = async |worker, phase| {
        until_answered(async || client.worker_set_phase(worker, phase).await).await;
    };
    let mut jobs = 0;

    loop {
        sleep(Duration::from_secs(6)).await;
        let Some(mut rng) = rng.borrow_mut().as_mut().map(StdRng::from_rng) else { break };
        let worker = *fleet.workers.choose(&mut rng).expect("there are workers");
        match rng.random_range(0..8) {
            0 => set_phase(worker, v1::WorkerPhase::Draining).await,
            1 => set_phase(worker, v1::WorkerPhase::Ready).await,
            2 | 3 if jobs < JOBS_MAX => {
                jobs += 1;
                queue_job(&client, format!("job{jobs}")).await;
            }
            4 | 5 => {
                let request = v1::ListRequest { name_prefix: SERVICE.into(), ..Default::default() };
                let servers = client.list(request).await.into_iter().flat_map(|all| all.items);
                let fault = *[ServerFault::Crash, ServerFault::Hang].choose(&mut rng).expect("two");
                lab.borrow_mut()
                    .faults
                    .extend(servers.choose(&mut rng).map(|held| (held.name, fault)));
            }
            _ => {}
        }
    }

    for &worker in fleet.workers {
        set_phase(worker, v1::WorkerPhase::Ready).await;
    }
}

/// Queues a job that keeps its GPU until the end of the run.
async fn queue_job(client: &Client, name: String) -> Option<()> {
    let wait_lease = until_answered(async || client.lease_grant(LEASE_TTL).await).await?.lease?.id;
    let claims = vec![gpu_claim(Claim::new(name).uid("only").bound(), 1).into()];
    let request = v1::AllocateRequest { claims, wait_lease, ..Default::default() };
    until_answered(async || client.submit(request.clone()).await).await.map(drop)
}

/// Queues a job that loses its lease soon, and with it its GPU.
async fn queue_short_job(client: &Client, name: String) -> Option<()> {
    let lease = until_answered(async || client.lease_grant(SHORT_JOB_TTL).await).await?.lease?.id;
    let claims = vec![v1::Claim { lease, ..gpu_claim(Claim::new(name).uid("only"), 1).into() }];
    let request = v1::AllocateRequest { claims, wait_lease: lease, ..Default::default() };
    until_answered(async || client.submit(request.clone()).await).await.map(drop)
}
