//! A simulated worker machine with its instances. The simulation knows exactly which process
//! listens on which port, so it detects a port that the cluster allocates twice.
//!
//! - [`Kernel`] contains the processes of a machine and their sockets. The real agent reads it
//!   through the same trait as the Linux kernel.
//! - [`Supervisor`] does what `portwarden run` does: it allocates ports, checks that they are free,
//!   starts an instance, confirms it, renews the lease, stops the instance, and releases. Some
//!   instances die unnoticed, and some outlive their supervisor. Some are stopped or released while
//!   they run, and some run before their allocation, which adopts them. An instance with a lease
//!   waits in the queue. A preempted one continues until its own end.
//! - On a machine without an agent, only the lease protects the ports. There the supervisor stops
//!   an instance as soon as its lease may have expired.
//!
//! The rule: after the confirmation of an instance is acknowledged, its ports and its GPU belong to
//! it until its process has ended. If another allocation gets one of them meanwhile, the run fails.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use portwarden_agent::{Agent, WorkerOptions};
use portwarden_client::{Client, Clock, Holding, Keeper, LeaseStatus, Options};
use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::{Caller, Ended, Endpoints};
use portwarden_harness::history::{Record, Recorder};
use portwarden_harness::workload::queue::wait_for_grant;
use portwarden_probes::gpus::{GpuSeen, Look};
use portwarden_probes::sockets::Socket;
use portwarden_probes::{Host, LocalPorts, Process, SampleRequest, Seen};
use portwarden_proto::v1;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};

use crate::notebooks;
use crate::world::HostId;

/// The port range of each site: the first port and the number of ports.
const FIRST_PORT: u32 = 41_000;
const PORTS: u32 = 24;
/// The model of each GPU of a site with an agent. The driver does not show GPU 0, and reports no
/// utilization for GPU 1.
const GPUS: [&str; 3] = [MODEL, MODEL, notebooks::MODEL];
/// The model that instances request.
const MODEL: &str = "instance";
/// A foreign process computes on GPU 1 during this time of a run.
const FOREIGN_USE: Range<Duration> = Duration::from_secs(4)..Duration::from_secs(8);
/// Start of the message with which an agent exits if the table has another boot id for its worker.
/// This can happen when a request arrives late after a reboot. The simulation then restarts the
/// agent.
pub const WORKER_TAKEN: &str = "another agent has taken over worker";
const AGENT_INTERVAL: Duration = Duration::from_millis(700);

/// A worker machine. Its agent and its supervisors are separate hosts of the simulation, so that
/// they fail independently.
#[derive(Clone)]
pub struct Site {
    /// The name of the worker.
    pub worker: String,
    pub kernel: Kernel,
    /// The host of the agent; `None` for a worker without one.
    pub agent: Option<HostId>,
    /// The host of the supervisors.
    pub supervisor: HostId,
    /// The machine has rebooted, but the table does not contain the new boot id yet. Agent and
    /// instances must wait.
    pub booting: bool,
}

impl Site {
    /// The specification with which the site is registered.
    pub fn spec(&self) -> v1::WorkerSpec {
        let last = FIRST_PORT + PORTS - 1;
        let gpu = |(index, model): (u32, &str)| v1::GpuSpec {
            index,
            model: model.into(),
            memory_bytes: 1 << 30,
            ..Default::default()
        };
        v1::WorkerSpec {
            // The table refuses workers that share an address and ports.
            address: format!("{}.example", self.worker),
            ranges: vec![v1::PortRange { name: "service".into(), first: FIRST_PORT, last }],
            gpus: if self.agent.is_some() {
                (0..).zip(GPUS).map(gpu).collect()
            } else {
                Vec::new()
            },
            identity: self.agent.map(|_| self.kernel.own_identity()),
            ..Default::default()
        }
    }

    /// Ends all processes whose lifetime is over. Fails if a port was allocated twice in the last
    /// step.
    pub fn advance_to(&self, now: Duration) -> Result<(), String> {
        self.kernel.advance_to(now)
    }
}

/// The processes of a machine. Clones refer to the same machine.
#[derive(Clone)]
pub struct Kernel(Arc<Mutex<Machine>>);

struct Machine {
    worker: String,
    boot: u32,
    next_pid: u32,
    now: Duration,
    processes: BTreeMap<u32, Running>,
    recorder: Arc<Recorder>,
    violation: Option<String>,
}

/// A process with its listening ports.
struct Running {
    start_ticks: u64,
    ports: Vec<u16>,
    /// The index of the GPU that it has for itself.
    gpu: Option<u32>,
    /// The name and token of its allocation; `None` for an unrelated process.
    of: Option<(String, u64)>,
    /// The confirmation of the instance was acknowledged, so its ports belong to it.
    confirmed: bool,
    /// The simulated time at which the process ends on its own.
    ends: Option<Duration>,
}

impl Kernel {
    pub fn new(worker: &str, recorder: Arc<Recorder>) -> Kernel {
        Kernel(Arc::new(Mutex::new(Machine {
            worker: worker.into(),
            boot: 1,
            next_pid: 100,
            now: Duration::ZERO,
            processes: BTreeMap::new(),
            recorder,
            violation: None,
        })))
    }

    fn machine(&self) -> MutexGuard<'_, Machine> {
        self.0.lock()
    }

    /// The identity of the machine, as an agent reports it.
    pub fn own_identity(&self) -> v1::Identity {
        let machine = self.machine();
        v1::Identity {
            machine_id: format!("machine-{}", machine.worker),
            boot_id: format!("boot-{}-of-{}", machine.boot, machine.worker),
            namespace: 4_026_531_840,
            cookie: 1,
        }
    }

    fn advance_to(&self, now: Duration) -> Result<(), String> {
        let mut machine = self.machine();
        machine.now = now;
        let due = |(pid, process): (&u32, &Running)| {
            process.ends.is_some_and(|ends| ends <= now).then_some(*pid)
        };
        let due: Vec<u32> = machine.processes.iter().filter_map(due).collect();
        due.into_iter().for_each(|pid| machine.end(pid));
        machine.violation.take().map_or(Ok(()), Err)
    }

    /// Reboots the machine: all processes end, and the boot id changes.
    pub fn reboot(&self) {
        self.end_all();
        self.machine().boot += 1;
    }

    pub fn has_rebooted(&self) -> bool {
        self.machine().boot > 1
    }

    pub fn end_all(&self) {
        let mut machine = self.machine();
        let all: Vec<u32> = machine.processes.keys().copied().collect();
        all.into_iter().for_each(|pid| machine.end(pid));
    }

    /// Returns the first port of the allocation that another process uses. If that process is a
    /// confirmed instance, the cluster has allocated the port twice, and the run fails.
    fn in_use(&self, held: &v1::Allocation) -> Option<u32> {
        let mut machine = self.machine();
        let own = (held.name.as_str(), held.first_token);
        let shares_gpu = |user: &&Running| {
            user.confirmed && held.gpus.iter().any(|gpu| user.gpu == Some(gpu.index))
        };
        if let Some((name, token)) =
            machine.processes.values().find(shares_gpu).and_then(|user| user.of.clone())
        {
            machine.violation = Some(format!(
                "given twice: {} (token {}) got a GPU of {}, but the confirmed instance {name} \
                 (token {token}) runs on it",
                held.name, held.token, machine.worker
            ));
        }
        for port in &held.ports {
            let Some(user) = machine.user(port.number as u16) else { continue };
            if user.of.as_ref().is_some_and(|(name, token)| (name.as_str(), *token) == own) {
                continue;
            }
            if let (true, Some((name, token))) = (user.confirmed, user.of.clone()) {
                let worker = machine.worker.clone();
                machine.violation = Some(format!(
                    "given twice: {} (token {}) got port {} of {worker}, but the confirmed \
                     instance {name} (token {token}) listens on it",
                    held.name, held.token, port.number
                ));
            }
            return Some(port.number);
        }
        None
    }

    /// Checks an allocation that the cluster has reclaimed, or whose GPU it has freed: its instance
    /// must not run any more. The agent or its holder saw it end, or its holder gave up the lease.
    pub fn check_ended(&self, reclaimed: &v1::Allocation) -> Result<(), String> {
        let machine = self.machine();
        let own = (reclaimed.name.clone(), reclaimed.first_token);
        let runs = |p: &Running| p.confirmed && p.of.as_ref() == Some(&own);
        if machine.worker == reclaimed.worker && machine.processes.values().any(runs) {
            Err(format!(
                "freed while running: {} (token {}) of {} on ports {:?}",
                own.0, own.1, machine.worker, reclaimed.ports
            ))
        } else {
            Ok(())
        }
    }

    /// Starts a process, and returns its process id.
    pub fn start(
        &self,
        ports: Vec<u16>,
        of: Option<(String, u64)>,
        lives: Option<Duration>,
    ) -> u32 {
        let mut machine = self.machine();
        machine.next_pid += 1;
        let pid = machine.next_pid;
        let start_ticks = machine.now.as_millis() as u64 / 10;
        let ends = lives.map(|lives| machine.now + lives);
        machine
            .processes
            .insert(pid, Running { start_ticks, ports, gpu: None, of, confirmed: false, ends });
        pid
    }

    /// The liveness handle of a process, for its confirmation.
    pub fn liveness(&self, pid: u32) -> Option<v1::Liveness> {
        let boot_id = self.own_identity().boot_id;
        let start_ticks = self.machine().processes.get(&pid)?.start_ticks;
        let handle = v1::liveness::Handle::Process(v1::Process { pid, start_ticks });
        Some(v1::Liveness { boot_id, handle: Some(handle) })
    }

    /// Marks a process as the confirmed instance of an allocation, and records its sockets.
    fn confirmed(&self, pid: u32, held: &v1::Allocation) {
        let mut machine = self.machine();
        let Machine { processes, recorder, worker, .. } = &mut *machine;
        let Some(process) = processes.get_mut(&pid) else { return };
        let (name, token) = (held.name.clone(), held.token);
        (process.confirmed, process.of) = (true, Some((name.clone(), token)));
        process.gpu = held.gpus.first().map(|gpu| gpu.index);
        for port in &process.ports {
            let (name, worker, port) = (name.clone(), worker.clone(), u32::from(*port));
            recorder.put(|at| Record::Listens { at, name, token, worker, port });
        }
    }

    pub fn end(&self, pid: u32) {
        self.machine().end(pid);
    }

    /// Lets a process end on its own after this time.
    fn ends_in(&self, pid: u32, lives: Duration) {
        let mut machine = self.machine();
        let ends = machine.now + lives;
        if let Some(process) = machine.processes.get_mut(&pid) {
            process.ends = Some(ends);
        }
    }

    /// Lets all processes end on their own after this time, because their supervisors are gone.
    pub fn all_end_in(&self, lives: Duration) {
        let mut machine = self.machine();
        let ends = machine.now + lives;
        machine.processes.values_mut().for_each(|process| process.ends = Some(ends));
    }

    pub fn runs(&self, pid: u32) -> bool {
        self.machine().processes.contains_key(&pid)
    }
}

impl Machine {
    /// The process that listens on a port.
    fn user(&self, port: u16) -> Option<&Running> {
        self.processes.values().find(|process| process.ports.contains(&port))
    }

    fn end(&mut self, pid: u32) {
        let Some(process) = self.processes.remove(&pid) else { return };
        if !process.confirmed {
            return;
        }
        let Some((name, token)) = process.of else { return };
        for port in process.ports {
            let (name, worker, port) = (name.clone(), self.worker.clone(), u32::from(port));
            self.recorder.put(|at| Record::Closed { at, name, token, worker, port });
        }
    }
}

impl Host for Kernel {
    fn identity(&self) -> io::Result<v1::Identity> {
        Ok(self.own_identity())
    }

    fn local_ports(&self) -> io::Result<LocalPorts> {
        Ok(LocalPorts { first: 32_768, last: 39_999, reserved: Vec::new() })
    }

    fn blind_spots(&self) -> Vec<String> {
        Vec::new()
    }

    fn user_of(&self, _: u32) -> Option<String> {
        None
    }

    fn look(&self, wanted: &SampleRequest) -> io::Result<Seen> {
        let machine = self.machine();
        let is_wanted = |port: &u16| wanted.ports.iter().any(|ports| ports.contains(port));
        let sockets = machine.processes.iter().flat_map(|(pid, process)| {
            let ports = process.ports.iter().filter(|port| is_wanted(port));
            ports.map(|port| {
                let inode = u64::from(*pid) << 16 | u64::from(*port);
                // The agent records these ports in the table.
                let address = if pid.is_multiple_of(4) { [127, 0, 0, 1] } else { [0; 4] }.into();
                (Socket { address, inode, ..Socket::listener(*port) }, BTreeSet::from([*pid]))
            })
        });
        let alive = |handle: &v1::liveness::Handle| match handle {
            v1::liveness::Handle::Process(v1::Process { pid, start_ticks }) => {
                let process = machine.processes.get(pid);
                Some(process.is_some_and(|process| process.start_ticks == *start_ticks))
            }
            _ => None,
        };
        let shown = |(pid, process): (&u32, &Running)| Process {
            pid: *pid,
            group: *pid,
            session: *pid,
            start_ticks: process.start_ticks,
            ..Process::default()
        };
        let index = 1;
        let on_gpu = machine.processes.iter().filter(|(_, process)| process.gpu == Some(index));
        let foreign = FOREIGN_USE.contains(&machine.now).then_some(u32::MAX);
        let processes = on_gpu.map(|(pid, _)| *pid).chain(foreign).map(|pid| (pid, 1)).collect();
        let gpus = vec![
            GpuSeen { index, processes, ..GpuSeen::default() },
            GpuSeen { index: 2, utilization_percent: Some(0), ..GpuSeen::default() },
        ];
        Ok(Seen {
            gpus: Some(Look { gpus, ..Look::default() }),
            sockets: sockets.collect(),
            alive: wanted.handles.iter().map(alive).collect(),
            processes: machine.processes.iter().map(shown).collect(),
            ..Seen::default()
        })
    }
}

/// Runs the real agent of a site. Returns the reason of its end.
pub async fn agent(kernel: Kernel, worker: String, endpoints: Endpoints, seed: u64) -> String {
    let options = Options { seed: Some(seed), ..Options::default() };
    let client = Client::from_channels(endpoints, options).expect("there are endpoints");
    let agent =
        Agent::new(client, Arc::new(kernel), worker, AGENT_INTERVAL, WorkerOptions::default());
    match agent.expect("the kernel knows its identity").run(std::future::pending()).await {
        Ok(()) => "the agent has stopped".into(),
        Err(error) => error.to_string(),
    }
}

/// Starts instances on a site, one after the other, as `portwarden run` does.
pub struct Supervisor {
    pub kernel: Kernel,
    pub worker: String,
    pub has_agent: bool,
    pub caller: Caller,
    pub keeper: Keeper,
    pub rng: StdRng,
    pub me: u32,
    pub rounds: u32,
    /// Whether the allocation of the current instance has a liveness handle.
    has_handle: bool,
    /// The allocation that was released last.
    last: Option<v1::Allocation>,
}

impl Supervisor {
    pub fn new(
        site: &Site,
        recorder: Arc<Recorder>,
        endpoints: Endpoints,
        me: u32,
        seed: u64,
    ) -> Supervisor {
        let began = Instant::now();
        let clock: Clock = Arc::new(move || began.elapsed());
        let options = Options { seed: Some(seed), ..Options::default() };
        let client =
            Client::from_channels(endpoints.clone(), options).expect("there are endpoints");
        let caller = Caller::new(recorder, me, endpoints, me as usize);
        Supervisor {
            kernel: site.kernel.clone(),
            worker: site.worker.clone(),
            has_agent: site.agent.is_some(),
            caller: caller.with_timeout(Duration::from_secs(2)),
            keeper: Keeper::start_with(client, clock),
            rng: StdRng::seed_from_u64(seed),
            me,
            rounds: 0,
            has_handle: false,
            last: None,
        }
    }

    /// Starts one instance after the other without end.
    pub async fn work(mut self) {
        loop {
            self.rounds += 1;
            if self.has_agent && self.rng.random_bool(0.1) {
                self.adopted_instance().await
            } else {
                self.instance().await
            }
            self.pause(50, 600).await;
        }
    }

    async fn pause(&mut self, least_ms: u64, most_ms: u64) {
        let span = Duration::from_millis(self.rng.random_range(least_ms..most_ms));
        sleep(span).await;
    }

    /// Sends a request up to `tries` times until it has a definite outcome. `None` if it never has;
    /// `Some(Err(()))` if the table refuses it.
    async fn call_until_answered(
        &mut self,
        request: Request,
        tries: u32,
    ) -> Option<Result<Response, ()>> {
        for _ in 0..tries {
            match self.caller.call(request.clone()).await {
                Ended::Ok(response) => return Some(Ok(response)),
                Ended::Refused(_) => return Some(Err(())),
                Ended::Lost => sleep(Duration::from_millis(150)).await,
            }
        }
        None
    }

    /// Creates a lease, and starts to renew it.
    async fn lease(&mut self) -> Option<Holding> {
        let ttl_ms = self.rng.random_range(2_000..5_000);
        let granted = self.caller.call(Request::GrantLease(v1::GrantRequest { ttl_ms })).await;
        let Some(Response::GrantLease(v1::GrantResponse { lease: Some(lease), .. })) = granted.ok()
        else {
            return None;
        };
        let mut holding = self.keeper.keep(&lease);
        let _ = timeout(Duration::from_secs(2), holding.changed()).await;
        Some(holding)
    }

    /// A claim for one or two ports on this site, and sometimes a GPU.
    fn claim(&mut self, lease: u64) -> v1::Claim {
        let ports = match self.rng.random_range(0..5) {
            0 => v1::port_request::Ports::Contiguous(2),
            1 => v1::port_request::Ports::Count(2),
            _ => v1::port_request::Ports::Count(1),
        };
        let share = Some(v1::gpu_request::Share::Exclusive(true));
        let gpus =
            v1::GpuRequest { count: 1, share, models: vec![MODEL.into()], ..Default::default() };
        v1::Claim {
            gpus: (self.has_agent && self.rng.random_bool(0.3)).then_some(gpus),
            name: format!("s{}-{}", self.me, self.rounds),
            uid: format!("{:016x}", self.rng.random::<u64>()),
            placement: Some(v1::claim::Placement::Worker(self.worker.clone())),
            ports: vec![v1::PortRequest { ports: Some(ports), ..Default::default() }],
            lease,
            confirm_within_ms: self.rng.random_range(1_500..4_000),
            ..Default::default()
        }
    }

    /// The whole life of one instance. On a site without an agent, it always has a lease.
    async fn instance(&mut self) {
        let leased = !self.has_agent || self.rng.random_bool(0.6);
        let mut holding = None;
        if leased {
            holding = self.lease().await;
            if holding.is_none() {
                return;
            }
        }
        let mut claim = self.claim(holding.as_ref().map_or(0, Holding::id));
        // Some instances are restarts, which request their last port.
        if let Some(last) = self.last.take()
            && self.rng.random_bool(0.3)
        {
            claim.ports[0].ports = Some(v1::port_request::Ports::Specific(last.ports[0].number));
            claim.name = last.name;
        } else if self.rng.random_bool(0.2) {
            // Another client replaces the instance if this machine is lost.
            claim.slot =
                format!("slot{}", self.rng.random_range(0..portwarden_harness::workload::SLOTS));
            claim.name = format!("{}.{}", claim.slot, claim.name);
        }
        let request = v1::AllocateRequest {
            wait_lease: claim.lease,
            preemptible: self.rng.random_bool(0.3),
            claims: vec![claim],
            ..Default::default()
        };
        let patience = Duration::from_millis(self.rng.random_range(1_000..6_000));
        let Some(held) = wait_for_grant(&mut self.caller, request, patience).await.pop() else {
            return;
        };
        let Some((held, pid)) = self.start(held).await else { return };
        if self.confirm(&held, pid, 0, 8).await && self.is_safe(holding.as_ref()) {
            self.kernel.confirmed(pid, &held);
            self.supervise(&held, pid, holding).await;
        } else {
            self.kernel.end(pid);
            self.release(&held).await;
        }
    }

    /// The life of an instance that starts on a random port without an allocation, and is adopted
    /// later. The agent may have quarantined the port by then.
    async fn adopted_instance(&mut self) {
        let port = FIRST_PORT + self.rng.random_range(0..PORTS);
        if self.kernel.machine().user(port as u16).is_some() {
            return;
        }
        let pid = self.kernel.start(vec![port as u16], None, None);
        self.pause(10, 2_000).await;
        let Some(handle) = self.kernel.liveness(pid) else { return };
        let ports = Some(v1::port_request::Ports::Specific(port));
        let ports = vec![v1::PortRequest { ports, ..Default::default() }];
        let claim = v1::Claim { ports, gpus: None, adopt: Some(handle), ..self.claim(0) };
        let request = v1::AllocateRequest { claims: vec![claim], ..Default::default() };
        match self.call_until_answered(Request::Allocate(request), 4).await {
            Some(Ok(Response::Allocate(granted))) => {
                self.kernel.confirmed(pid, &granted.allocations[0]);
                self.has_handle = true;
                self.supervise(&granted.allocations[0], pid, None).await;
            }
            _ => self.kernel.end(pid),
        }
    }

    /// True if the ports are protected from others. Without an agent this requires a lease that is
    /// certainly valid.
    fn is_safe(&self, holding: Option<&Holding>) -> bool {
        let now = self.keeper.now();
        let held = holding
            .is_some_and(|h| matches!(h.status(), LeaseStatus::Held { until } if until > now));
        self.has_agent || held
    }

    /// Starts the process once all its ports are free. Reports a conflict for each port in use, and
    /// continues with the replacement. Releases the allocation after four attempts.
    async fn start(&mut self, mut held: v1::Allocation) -> Option<(v1::Allocation, u32)> {
        for _ in 0..4 {
            if self.kernel.in_use(&held).is_none() {
                self.pause(10, 500).await;
            }
            let Some(port) = self.kernel.in_use(&held) else {
                let ports = held.ports.iter().map(|port| port.number as u16).collect();
                let of = Some((held.name.clone(), held.token));
                return Some((held, self.kernel.start(ports, of, None)));
            };
            let (name, token, version) = (held.name.clone(), held.token, held.version);
            let report =
                v1::ReportConflictRequest { name, token, version, port, ..Default::default() };
            match self.call_until_answered(Request::ReportConflict(report), 4).await {
                Some(Ok(Response::ReportConflict(r))) if !r.reclaimed => held = r.allocation?,
                _ => break,
            }
        }
        self.release(&held).await;
        None
    }

    /// Confirms the instance, sometimes with a liveness handle. True if the table accepted it.
    async fn confirm(&mut self, held: &v1::Allocation, pid: u32, lease: u64, tries: u32) -> bool {
        let liveness = if self.has_agent && self.rng.random_bool(0.7) {
            self.kernel.liveness(pid)
        } else {
            None
        };
        let (name, token) = (held.name.clone(), held.token);
        let ready = self.rng.random_bool(0.3).then(|| self.rng.random());
        let confirm = v1::ConfirmRequest { name, token, version: 0, lease, liveness, ready };
        let answer = self.call_until_answered(Request::Confirm(confirm), tries).await;
        let Some(Ok(Response::Confirm(confirmed))) = answer else { return false };
        self.has_handle = confirmed.allocation.is_some_and(|held| held.liveness.is_some());
        true
    }

    /// Lets the instance run for a while, and reacts to the loss of its lease. At the end the
    /// instance stops, dies unnoticed, or outlives its supervisor.
    async fn supervise(&mut self, held: &v1::Allocation, pid: u32, mut holding: Option<Holding>) {
        let lives = Duration::from_millis(self.rng.random_range(300..6_000));
        match &mut holding {
            None => sleep(lives).await,
            Some(lease) => {
                let lost = timeout(lives, lease.lost()).await.is_ok();
                if lost && !self.has_agent {
                    self.kernel.end(pid);
                    return self.release(held).await;
                }
                if lost {
                    holding = self.replace_lease(held, pid).await;
                    self.pause(100, 2_000).await;
                }
            }
        }
        if !self.kernel.runs(pid) {
            return; // the machine has rebooted
        }
        // The last requests can take longer than the lease lasts.
        let kernel = self.kernel.clone();
        let needed_lease = if self.has_agent { None } else { holding.as_mut() };
        let end_with_lease = async {
            if let Some(lease) = needed_lease {
                lease.lost().await;
                kernel.end(pid);
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = end_with_lease => {}
            () = self.finish(held, pid) => {}
        }
    }

    /// Ends the supervision in one of several ways.
    async fn finish(&mut self, held: &v1::Allocation, pid: u32) {
        if self.rng.random_bool(0.2) {
            let (name, token) = (held.name.clone(), held.token);
            let unlist =
                v1::StopRequest { name, token, reason: "SIGTERM".into(), ..Default::default() };
            self.call_until_answered(Request::Unlist(unlist), 3).await;
        }
        match self.rng.random_range(0..10) {
            // The process dies, and nobody releases its ports.
            0 => self.kernel.end(pid),
            // The supervisor dies, and the process continues for a while.
            1 if self.has_agent => {
                let lives = Duration::from_millis(self.rng.random_range(1_000..9_000));
                self.kernel.ends_in(pid, lives);
            }
            // A user asks the instance to stop.
            2 => {
                let (name, token) = (held.name.clone(), held.token);
                let stop =
                    v1::StopRequest { name, token, reason: "a user".into(), ..Default::default() };
                self.call_until_answered(Request::Stop(stop), 3).await;
                self.pause(10, 1_000).await;
                self.kernel.end(pid);
                self.release(held).await;
            }
            // A user releases the allocation, and the process continues for a while.
            3..=6 if !held.gpus.is_empty() => {
                let lives = Duration::from_millis(self.rng.random_range(1_000..6_000));
                self.kernel.ends_in(pid, lives);
                // With a handle, the holder need not mention that the instance may still run.
                let may_run = !self.has_handle || self.rng.random_bool(0.3);
                let request = v1::ReleaseRequest { may_run, ..release_request(held) };
                self.call_until_answered(Request::Release(request), 3).await;
            }
            _ => {
                self.kernel.end(pid);
                self.release(held).await;
            }
        }
    }

    /// After the loss of its lease, an instance on a site with an agent continues under a new
    /// lease. Sometimes that is the lease of another replica, so all later requests of this holder
    /// are refused, and the agent must end the allocation.
    async fn replace_lease(&mut self, held: &v1::Allocation, pid: u32) -> Option<Holding> {
        self.pause(10, 1_500).await;
        let lease = self.lease().await?;
        if self.rng.random_bool(0.3) {
            let (name, token) = (held.name.clone(), held.token);
            let request = v1::TakeOverRequest { name, token, lease: lease.id(), force: true };
            self.call_until_answered(Request::TakeOver(request), 3).await;
        } else {
            self.confirm(held, pid, lease.id(), 3).await;
        }
        Some(lease)
    }

    /// Releases the allocation of an instance that has ended. Not every holder states that.
    async fn release(&mut self, held: &v1::Allocation) {
        let request =
            v1::ReleaseRequest { now: self.rng.random_bool(0.8), ..release_request(held) };
        self.call_until_answered(Request::Release(request), 3).await;
        self.last = Some(held.clone());
    }
}

fn release_request(held: &v1::Allocation) -> v1::ReleaseRequest {
    let authority = Some(v1::release_request::Authority::Token(held.token));
    v1::ReleaseRequest { name: held.name.clone(), authority, ..Default::default() }
}

/// Unrelated processes take random ports of the range every few seconds.
pub async fn occupy_random_ports(kernel: Kernel, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        sleep(Duration::from_millis(rng.random_range(1_000..6_000))).await;
        let port = (FIRST_PORT + rng.random_range(0..PORTS)) as u16;
        if kernel.machine().user(port).is_none() {
            let lives = Duration::from_millis(rng.random_range(500..5_000));
            kernel.start(vec![port], None, Some(lives));
        }
    }
}
