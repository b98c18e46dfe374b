//! A phase of most runs: the real scheduler of `submit` and the real acquirer of `run` compete for
//! the GPUs of a site, and their processes crash or stall at any step (decision 38). Two machines
//! have a scheduler, and these also crash, stall and are cut off (decision 47).
//!
//! The files of the jobs are real. The simulation takes the place of `ssh` and of the supervised
//! programs. It checks that:
//!
//! - A program starts only after the cluster has committed that its process has collected the
//!   grant.
//! - A grant that nobody collects ends at its deadline.
//! - No attempt starts twice, and no two attempts of a job overlap.
//! - No job starts twice, except that one with `--requeue` starts again after its process has died
//!   before the end.
//! - The other machine starts jobs while the submitting one is cut off.
//! - All jobs end after the faults, in half of the runs without the submitting machine.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, Clock, Options};
use portwarden_jobs::{
    Action, Cluster, Courier, JobError, Location, Service, Spec, State, Store, Submission, schedule,
};
use portwarden_proto::v1;
use portwarden_run::{Acquirer, Grant, GrantSpec, JobSpec, Launch, Machine, Remains, RunError};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::run::FREED_WITHIN;
use crate::sim::{Failure, Sim};
use crate::site::Kernel;
use crate::world::{HostId, Net};

const FAULTS_FOR: Duration = Duration::from_secs(12);
/// The deadline of an uncollected grant, and the TTL of all leases.
const DEADLINE: Duration = Duration::from_millis(1_500);
/// A leader without faults has ended a grant this long after its deadline.
const DEADLINE_SLACK: Duration = Duration::from_millis(1_500);
const PROGRAM_LASTS: Duration = Duration::from_millis(200);
const PREFIX: &str = "alice/";
/// The positions in [`Lab::schedulers`].
const SUBMITTER: usize = 0;
const STANDBY: usize = 1;

/// The events that the processes pass to the simulation.
#[derive(Default)]
struct Events {
    orders: VecDeque<Order>,
    starts: Vec<Start>,
    /// The names of the jobs whose programs have finished.
    finished: BTreeSet<String>,
}

struct Order {
    /// The position of the scheduler that has sent it.
    sender: usize,
    dir: PathBuf,
    action: Action,
    /// If it is dropped, the scheduler sees a failure of `ssh`.
    accepted: Option<oneshot::Sender<()>>,
}

struct Start {
    held: v1::Allocation,
    pid: u32,
    /// A `run` has none.
    attempt: Option<Attempt>,
}

struct Attempt {
    number: u32,
    may_repeat: bool,
    sender: usize,
}

struct Scheduler {
    host: HostId,
    /// The end of its current fault.
    recovers_at: Option<Duration>,
    /// The number of attempts that its orders have started.
    starts: usize,
}

/// A process on the site: the receiver of an order, or a `run`.
#[derive(Clone)]
struct Process {
    kernel: Kernel,
    pid: u32,
}

/// The host of a [`Process`], and the fault that awaits it.
struct Slot {
    host: HostId,
    pid: u32,
    fault: Option<(Duration, Fault)>,
}

enum Fault {
    Crash,
    Stall,
    Continue,
}

struct Lab {
    rng: StdRng,
    store: Store,
    kernel: Kernel,
    events: Rc<RefCell<Events>>,
    schedulers: [Scheduler; 2],
    slots: Vec<Slot>,
    has_faults: bool,
    /// The leader of the last step. A new one starts all deadlines again.
    leader: Option<usize>,
    /// The start of the deadline of each grant without a runner, by its token.
    uncollected: BTreeMap<u64, Duration>,
    /// The pid of the runner of each collected grant, by its token.
    collected: BTreeMap<u64, u32>,
    /// The number and the process of the last attempt of each job.
    started: BTreeMap<String, (u32, u32)>,
}

impl Sim {
    fn identify_cluster(&self) -> Cluster {
        let mut nodes = self.cluster.leader().into_iter().chain(self.cluster.running());
        let id = nodes.find_map(|at| self.cluster.nodes[at].node()?.cluster_id().map(String::from));
        Cluster::new(id.expect("the cluster has healed"), Vec::new())
    }

    /// The requests of this phase are not in the history, so the history ends before it.
    pub fn check_jobs(&mut self) -> Result<(), Failure> {
        self.clients.clone().into_iter().for_each(|host| self.world.kill(host));
        self.records_changes = false;
        let mut lab = Lab::new(self).map_err(|error| format!("jobs: {error}"))?;
        lab.lose_submitter_after_a_grant(self)?;
        lab.cut_off_submitter(self)?;
        lab.inject_faults(self)?;

        if lab.rng.random() {
            self.world.kill(lab.schedulers[SUBMITTER].host);
        }
        lab.run_until(self, "all jobs have ended", |lab, sim| {
            // The files are not read in each step.
            sim.now().subsec_millis() == 0
                && lab.store.active(|_, _| true).is_ok_and(|active| active.is_empty())
        })?;

        let [submitter, standby] = lab.schedulers.map(|scheduler| scheduler.starts);
        tracing::info!(submitter, standby, "the schedulers have started these attempts");
        Ok(())
    }
}

impl Lab {
    fn new(sim: &mut Sim) -> Result<Lab, JobError> {
        let cluster = sim.identify_cluster();
        let store = Store { dir: sim.dir.join("jobs") };
        for (submitted_at_ms, name, requeue) in [(1, "once", false), (2, "requeued", true)] {
            let job = JobSpec { grant: grant_spec(name), requeue, ..JobSpec::default() };
            store.add(&Spec {
                job,
                array: "1-12%3".parse().ok(),
                cluster: cluster.clone(),
                submitted_at_ms,
                ..Spec::default()
            })?;
        }
        Ok(Lab {
            rng: StdRng::seed_from_u64(sim.plan.seed),
            store,
            kernel: sim.sites[0].kernel.clone(),
            events: Rc::default(),
            schedulers: ["submitter", "standby"].map(|name| Scheduler {
                host: sim.world.add_host(name),
                recovers_at: None,
                starts: 0,
            }),
            slots: Vec::new(),
            has_faults: false,
            leader: None,
            uncollected: BTreeMap::new(),
            collected: BTreeMap::new(),
            started: BTreeMap::new(),
        })
    }

    fn lose_submitter_after_a_grant(&mut self, sim: &mut Sim) -> Result<(), Failure> {
        self.restart_scheduler(sim, SUBMITTER);
        self.run_until(sim, "a job has a grant", |lab, _| !lab.uncollected.is_empty())?;
        sim.world.kill(self.schedulers[SUBMITTER].host);
        self.run_until(sim, "the grants of a dead scheduler are free", |lab, _| {
            lab.uncollected.is_empty()
        })
    }

    /// The submitter's process survives, and returns with its outdated view when the faults begin.
    fn cut_off_submitter(&mut self, sim: &mut Sim) -> Result<(), Failure> {
        self.restart_scheduler(sim, SUBMITTER);
        self.run_until(sim, "the submitter has started a job", |lab, _| {
            lab.schedulers[SUBMITTER].starts > 0
        })?;

        self.restart_scheduler(sim, STANDBY);
        set_links(sim, self.schedulers[SUBMITTER].host, Net::cut);
        self.run_until(sim, "the standby has started a job", |lab, _| {
            lab.schedulers[STANDBY].starts > 0
        })?;

        self.schedulers[SUBMITTER].recovers_at = Some(sim.now());
        Ok(())
    }

    /// Crashes a scheduler, stalls it, or cuts it off from the cluster but not from the files.
    fn disturb_scheduler(&mut self, sim: &mut Sim) {
        let scheduler = &mut self.schedulers[usize::from(self.rng.random_ratio(1, 3))];
        if scheduler.recovers_at.is_some() {
            return;
        }

        match self.rng.random_range(0..4) {
            0 => sim.world.pause(scheduler.host, true),
            1 => set_links(sim, scheduler.host, Net::cut),
            _ => sim.world.kill(scheduler.host),
        }

        // A quarter of the faults can outlast the lease.
        let longest = if self.rng.random_ratio(3, 4) { DEADLINE / 10 } else { DEADLINE * 4 };
        scheduler.recovers_at = Some(sim.now() + self.rng.random_range(Duration::ZERO..longest));
    }

    fn recover_schedulers(&mut self, sim: &mut Sim) {
        for position in [SUBMITTER, STANDBY] {
            let Scheduler { host, ref mut recovers_at, .. } = self.schedulers[position];
            if recovers_at.take_if(|at| *at <= sim.now()).is_none() {
                continue;
            }

            set_links(sim, host, Net::mend);
            if sim.world.runs(host) {
                sim.world.pause(host, false);
            } else {
                self.restart_scheduler(sim, position);
            }
        }
    }

    fn inject_faults(&mut self, sim: &mut Sim) -> Result<(), Failure> {
        self.has_faults = true;
        let until = sim.now() + FAULTS_FOR;
        while sim.now() < until {
            // A step is a millisecond.
            if self.rng.random_ratio(1, 700) {
                self.disturb_scheduler(sim);
            }
            if self.rng.random_ratio(1, 1_200) {
                self.spawn(sim, None);
            }
            if let Some(leader) = self.leader
                && self.rng.random_ratio(1, 8_000)
            {
                sim.kill(leader, 0, false);
                sim.start(leader);
            }
            self.step(sim)?;
        }
        self.has_faults = false;
        self.run_until(sim, "the planned faults are over", |lab, _| {
            lab.slots.iter().all(|slot| slot.fault.is_none())
                && lab.schedulers.iter().all(|scheduler| scheduler.recovers_at.is_none())
        })
    }

    fn run_until(
        &mut self,
        sim: &mut Sim,
        what: &str,
        is_done: fn(&Lab, &Sim) -> bool,
    ) -> Result<(), Failure> {
        let began = sim.now();
        while !is_done(self, sim) {
            if sim.now() - began > 2 * FREED_WITHIN {
                return Err(format!(
                    "jobs: still waiting until {what}; see {}",
                    self.store.dir.display()
                ));
            }
            self.step(sim)?;
        }
        Ok(())
    }

    fn step(&mut self, sim: &mut Sim) -> Result<(), Failure> {
        sim.step()?;
        self.check_grants(sim)?;
        self.check_starts()?;
        self.recover_schedulers(sim);

        let now = sim.now();
        for slot in &mut self.slots {
            match slot.fault.take_if(|(at, _)| *at <= now) {
                Some((_, Fault::Crash)) => self.kernel.end(slot.pid),
                Some((_, Fault::Stall)) => {
                    sim.world.pause(slot.host, true);
                    slot.fault =
                        Some((now + DEADLINE * self.rng.random_range(1..8) / 4, Fault::Continue));
                }
                Some((_, Fault::Continue)) => sim.world.pause(slot.host, false),
                None => {}
            }
            if sim.world.runs(slot.host) && !self.kernel.runs(slot.pid) {
                sim.world.kill(slot.host);
                slot.fault = None;
            }
        }
        let order = self.events.borrow_mut().orders.pop_front();
        if let Some(mut order) = order {
            // The connection is cut, and its command continues.
            order.accepted.take_if(|_| self.has_faults && self.rng.random_bool(0.15));
            self.spawn(sim, Some(order));
        }
        Ok(())
    }

    fn check_grants(&mut self, sim: &Sim) -> Result<(), Failure> {
        let mut earlier = std::mem::take(&mut self.uncollected);
        let leader = sim.cluster.leader();
        if std::mem::replace(&mut self.leader, leader) != leader || leader.is_none() {
            earlier.clear();
        }
        for held in sim
            .reference()
            .allocations_after(None)
            .filter(|held| held.claim.holder.traits().collects)
        {
            if let Some(runner) = held.runner() {
                self.collected.entry(held.token.0).or_insert(runner.pid);
                continue;
            }
            let since = earlier.get(&held.token.0).copied().unwrap_or(sim.now());
            if sim.now() - since > DEADLINE + DEADLINE_SLACK {
                return Err(format!(
                    "jobs: nobody has collected {} since {since:?}, and it is not free",
                    held.name()
                ));
            }
            self.uncollected.insert(held.token.0, since);
        }
        Ok(())
    }

    fn check_starts(&mut self) -> Result<(), Failure> {
        let Events { starts, finished, .. } = &mut *self.events.borrow_mut();
        for Start { held, pid, attempt } in starts.drain(..) {
            let name = &held.name;
            if self.collected.get(&held.token) != Some(&pid) {
                return Err(format!(
                    "jobs: process {pid} has started {name} without collecting its grant"
                ));
            }

            let Some(Attempt { number, may_repeat, sender }) = attempt else { continue };
            self.schedulers[sender].starts += 1;
            let Some((last, earlier)) = self.started.insert(name.clone(), (number, pid)) else {
                continue;
            };

            let processes = format!("in the processes {earlier} and {pid}");
            if number <= last || !may_repeat || finished.contains(name) {
                return Err(format!("jobs: {name} has started twice, {processes}"));
            }
            if self.kernel.runs(earlier) {
                return Err(format!("jobs: two attempts of {name} overlap, {processes}"));
            }
        }
        Ok(())
    }

    fn restart_scheduler(&mut self, sim: &mut Sim, sender: usize) {
        let host = self.schedulers[sender].host;
        sim.world.kill(host);

        let events = self.events.clone();
        let courier: Courier = Box::new(move |submission, _, _, action| {
            let (accepted, response) = oneshot::channel();
            let order =
                Order { sender, dir: submission.dir.clone(), action, accepted: Some(accepted) };
            events.borrow_mut().orders.push_back(order);
            Box::pin(async { response.await.map_err(io::Error::other) })
        });

        let service = if sender == STANDBY {
            Service::standby(
                &self.store,
                Location { worker: "standby".into(), ..Location::default() },
            )
        } else {
            Service::of(&self.store, &Spec::default())
        };
        self.start_client(sim, host, async |client| {
            schedule(service, client, PREFIX.into(), courier).await.expect("the disk works");
        });
    }

    /// Starts the receiver of an order, or else a `run`.
    fn spawn(&mut self, sim: &mut Sim, order: Option<Order>) {
        let unused = self.slots.iter().position(|slot| !sim.world.runs(slot.host));
        let host = match unused {
            Some(at) => self.slots.swap_remove(at).host,
            None => sim.world.add_host(&format!("runner{}", self.slots.len())),
        };
        let pid = self.kernel.start(Vec::new(), None, None);
        // The acquisition takes about 100 ms, and the whole process about 400 ms.
        let within_ms = if self.rng.random() { 100 } else { 400 };
        let at = sim.now() + Duration::from_millis(self.rng.random_range(0..within_ms));
        let fault = if self.rng.random() { Fault::Crash } else { Fault::Stall };
        let fault = (self.has_faults && self.rng.random_bool(0.4)).then_some((at, fault));
        self.slots.push(Slot { host, pid, fault });

        let process = Process { kernel: self.kernel.clone(), pid };
        let events = self.events.clone();
        self.start_client(sim, host, async move |client| {
            // After an error, the real process exits too.
            let _ = match order {
                Some(order) => process.execute(&client, order, &events).await,
                None => process.run(&client, &events).await,
            };
            process.kernel.end(pid);
        });
    }

    fn start_client(
        &mut self,
        sim: &mut Sim,
        host: HostId,
        work: impl AsyncFnOnce(Client) + 'static,
    ) {
        let connector = sim.connector(host);
        let options = Options { seed: Some(self.rng.random()), ..Options::default() };
        sim.world.start(host, || {
            Box::pin(async move {
                work(
                    Client::from_channels(connector.open(), options).expect("there are endpoints"),
                )
                .await;
                // The simulation takes the exit of a host for a failure.
                std::future::pending().await
            })
        });
    }
}

impl Process {
    /// Takes the steps of `portwarden_jobs::execute`.
    async fn execute(
        &self,
        client: &Client,
        order: Order,
        events: &RefCell<Events>,
    ) -> Result<(), JobError> {
        let Order { sender, dir, action, accepted } = order;
        let accept = || accepted.map(|to| to.send(()));
        let mut submission = Submission::open(&dir)?;
        let Action::Start { index, version, held } = action else {
            submission.refresh()?;
            submission.reap_if(|start| Ok(!self.kernel.runs(start.pid.cast_unsigned())))?;
            accept();
            return Ok(());
        };
        let grant = match submission.collect(client, Arc::new(self.clone()), index, &held).await {
            Err(RunError::GrantLost(_)) => {
                accept();
                return Ok(());
            }
            collected => collected?,
        };
        let grant = submission.start(client, self, index, version, grant).await?;
        accept();

        let number = submission.jobs[&index].attempt();
        let attempt = Attempt { number, may_repeat: submission.spec.job.requeue, sender };
        self.run_program(&grant, Some(attempt), events).await;
        events.borrow_mut().finished.insert(held.name.clone());
        submission.finish(index);
        grant.give_back(client).await;
        submission.end(index, State::Succeeded, "", 0).await
    }

    /// All runs have the same name, so each one meets the remains of its predecessor.
    async fn run(&self, client: &Client, events: &RefCell<Events>) -> Result<(), JobError> {
        let mut acquirer =
            Acquirer::new(client, Arc::new(self.clone()), grant_spec("shell"), Launch::Here);
        let grant = acquirer.acquire(false).await;
        acquirer.abandon().await;
        let grant = grant?;
        self.run_program(&grant, None, events).await;
        grant.give_back(client).await;
        Ok(())
    }

    async fn run_program(&self, grant: &Grant, attempt: Option<Attempt>, events: &RefCell<Events>) {
        let held = grant.allocation().clone();
        events.borrow_mut().starts.push(Start { held, pid: self.pid, attempt });
        sleep(PROGRAM_LASTS).await;
    }
}

impl Machine for Process {
    fn identity(&self) -> io::Result<v1::Identity> {
        Ok(self.kernel.own_identity())
    }

    fn runner(&self) -> io::Result<v1::Runner> {
        let v1::Liveness { boot_id, handle } =
            self.kernel.liveness(self.pid).expect("the process runs");
        let Some(v1::liveness::Handle::Process(process)) = handle else {
            unreachable!("{handle:?}")
        };
        Ok(v1::Runner { process: Some(process), boot_id, ..Default::default() })
    }

    fn clock(&self) -> Clock {
        let began = Instant::now();
        Arc::new(move || began.elapsed())
    }

    fn remains_of(&self, held: &v1::Allocation) -> io::Result<Remains> {
        let process = held.runner.as_ref().or(held.requester()).and_then(|runner| runner.process);
        Ok(match process.map(|process| process.pid) {
            None => Remains::Unknown,
            Some(pid) if pid == self.pid => Remains::Own,
            Some(pid) if self.kernel.runs(pid) => Remains::Supervisor(pid),
            Some(_) => Remains::Nothing,
        })
    }
}

/// Cuts or mends all links of a host, in both directions.
fn set_links(sim: &Sim, host: HostId, change: fn(&Net, HostId, HostId)) {
    for other in (0..sim.world.hosts()).filter(|other| *other != host) {
        change(&sim.world.net, host, other);
        change(&sim.world.net, other, host);
    }
}

fn grant_spec(name: &str) -> GrantSpec {
    let share = Some(v1::gpu_request::Share::Exclusive(true));
    let claim = v1::Claim {
        name: format!("{PREFIX}{name}"),
        placement: Some(v1::claim::Placement::Worker("site0".into())),
        gpus: Some(v1::GpuRequest { count: 1, share, ..Default::default() }),
        confirm_within_ms: portwarden_proto::ms(DEADLINE),
        ..Default::default()
    };
    GrantSpec { claim, lease_ttl: DEADLINE, ..GrantSpec::default() }
}
