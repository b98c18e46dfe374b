//! A cluster in which replicas of schedulers call the planner every 2 s.
//!
//! The world imitates the other parts. A `run` collects its grant at once, its server loads for
//! 10 s, and it exits 4 s after a stop. The leader ends leases and uncollected grants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::make::{self, Ask as _, ORIGIN};
use portwarden_table::*;

use crate::{Call, Failure, Memory, Report, Service, Steps};

const CALL_INTERVAL_S: u64 = 2;
const LOAD_S: u64 = 10;
const STOP_S: u64 = 4;
/// The default of `run --start-timeout` is longer, which would only make the scripts slow.
const START_TIMEOUT_S: u64 = 60;

/// The fault of a version, or of all servers on a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The server exits with 1 while it loads.
    Crashes,
    NeverReady,
    /// The server exits with 2 once it has served for 10 s.
    CrashesLater,
    /// The server fails its checks once it has served for 10 s.
    Hangs,
    /// No `run` starts.
    LoginHangs,
}

pub struct Replica {
    pub call: Call,
    /// The number of further responses that are lost.
    pub lost_responses: u32,
    pub last: Option<Report>,
}

struct Run {
    held: Arc<Allocation>,
    lease: LeaseId,
    started: u64,
    stopped: Option<u64>,
}

#[derive(Default)]
pub struct World {
    pub state: State,
    /// In seconds.
    pub now: u64,
    pub replicas: BTreeMap<String, Replica>,
    /// The memory of each service, by its prefix.
    pub memories: BTreeMap<String, Memory>,
    /// The key is a version or a worker.
    pub faults: BTreeMap<String, Fault>,
    /// The workers that cannot reach the cluster.
    pub cut_off: BTreeSet<WorkerName>,
    /// The steps, the starts and the ends since the last output.
    pub timeline: Vec<String>,
    /// The number of commands that calls have proposed.
    pub proposed: usize,
    runs: BTreeMap<InstanceName, Run>,
    failures: BTreeMap<InstanceName, Failure>,
    granted_at: BTreeMap<InstanceName, u64>,
    /// The last renewal of each lease of waiting requests.
    renewals: BTreeMap<LeaseId, u64>,
}

pub fn service(name: &str, count: u32, version: &str, claim: Claim, priority: i32) -> Service {
    let min_ready = Duration::from_secs(60);
    if count == 0 {
        return Service::stopped(name, min_ready).unwrap();
    }
    Service::new(name, count, version, claim, priority, min_ready).unwrap()
}

/// A claim for a port and for GPUs of any worker. Without `gib`, the GPUs are whole.
pub fn claim(gpus: u32, gib: Option<u64>) -> Claim {
    let claim = make::claim("any", "any").select("", Policy::Binpack).count(1);
    match gib {
        Some(gib) => claim.gpu_gib(gpus, gib),
        None => claim.gpus_alone(gpus),
    }
}

/// Shortens the names of servers in a text: `llm-3fa9c1-2.1b` becomes `llm-2.1b`.
pub fn shorten(text: &str) -> String {
    let is_hash = |part: &&str| part.len() == 6 && part.bytes().all(|b| b.is_ascii_hexdigit());
    text.split('-').filter(|part| !is_hash(part)).join("-")
}

pub fn version_of(claim: &Claim) -> &str {
    claim.labels.get("portwarden/version").map_or("", LabelValue::as_str)
}

impl World {
    pub fn add_worker(&mut self, name: &str, gpus: usize, gib: u64) {
        let identity = WorkerIdentity { machine_id: name.into(), ..make::booted(name) };
        let spec = make::spec(&[("service", 20_000, 20_999)], &vec![gib; gpus]);
        self.apply(&make::register(name, WorkerSpec { identity: Some(identity), ..spec }));
    }

    pub fn set_replica(&mut self, name: &str, caller: &str, service: Service) {
        let call = Call::new(Arc::new(service), make::origin_of(caller).caller);
        self.replicas.insert(name.into(), Replica { call, lost_responses: 0, last: None });
    }

    /// Queues a job of bob for one whole GPU. It never ends.
    pub fn add_job(&mut self, name: &str, priority: i32) {
        let bob = make::origin_of("bob");
        let wait = Some(self.grant_lease(&bob));
        let job = make::claim(name, "any").select("", Policy::Binpack).gpus_alone(1);
        let options = RequestOptions { wait, priority, ..Default::default() };
        self.apply_as(&bob, &make::submit(&[job], options)).unwrap();
    }

    pub fn apply(&mut self, command: &Command) -> Outcome {
        self.apply_as(&ORIGIN, command).unwrap_or_else(|why| panic!("{command:?}: {why}"))
    }

    /// Applies a command, serves the queue, and records the grants.
    pub fn apply_as(&mut self, origin: &Origin, command: &Command) -> Result<Outcome, Refusal> {
        let (applied, events) = apply(&mut self.state, origin, command);
        let later = settle(&mut self.state, &ORIGIN).into_iter().flat_map(|(_, events)| events);
        for event in events.into_iter().chain(later) {
            match event {
                Event::Allocated(held) => {
                    self.granted_at.insert(held.name().clone(), self.now);
                    self.note(format!("grant {} on {}", describe(&held.claim), held.worker));
                }
                Event::Queued(request) => {
                    self.note(format!("queue {}", describe(&request.claims[0])))
                }
                _ => {}
            }
        }
        applied.outcome
    }

    fn grant_lease(&mut self, origin: &Origin) -> LeaseId {
        match self.apply_as(origin, &Steps::GRANT_LEASE) {
            Ok(Outcome::Lease(lease)) => lease.id,
            other => panic!("{other:?}"),
        }
    }

    fn note(&mut self, event: String) {
        self.timeline.push(format!("{:>4} s  {}", self.now, shorten(&event)));
    }

    /// The number of servers of all services that serve requests.
    pub fn ready(&self) -> usize {
        let serves = |held: &&Arc<Allocation>| {
            held.is_confirmed() && held.unhealthy.is_none() && held.stop.is_none()
        };
        self.runs.keys().filter_map(|name| self.state.allocation(name)).filter(serves).count()
    }

    /// The names of the allocations with a living `run`.
    pub fn running(&self) -> Vec<InstanceName> {
        self.runs.keys().cloned().collect()
    }

    // Time.

    pub fn advance_one_second(&mut self) {
        self.now += 1;
        self.apply(&make::tick(&self.state, 1000));
        self.expire();
        for name in self.running() {
            self.supervise(&name);
        }
        if self.now.is_multiple_of(CALL_INTERVAL_S) {
            for name in self.replicas.keys().cloned().collect_vec() {
                self.call(&name);
            }
        }
    }

    /// The timers of the leader.
    fn expire(&mut self) {
        let now = self.now;
        let is_late = |held: &&Arc<Allocation>| {
            held.is_handover_without_runner() && now >= self.granted_at[held.name()] + 60
        };
        for held in self.state.reserved().filter(is_late).cloned().collect_vec() {
            self.apply(&make::reclaim_unconfirmed(&held));
            self.failures.insert(held.name().clone(), Failure::Uncollected);
            self.note(format!("{} expires", held.name()));
        }

        let expired = self.renewals.extract_if(.., |_, renewed| now >= *renewed + 60);
        for (lease, _) in expired.collect_vec() {
            self.apply(&make::expire(lease));
        }
    }

    // The call, as `reconcile.rs` of the node makes it.

    fn call(&mut self, replica: &str) {
        let call = self.replicas[replica].call.clone();
        let origin = Origin { caller: call.caller.clone(), ..ORIGIN };
        let mut memory = self.memories.remove(call.prefix()).unwrap_or_default();
        let (now, failures) = (Duration::from_secs(self.now), self.failures.clone());
        let failure_of = |name: &InstanceName| failures.get(name).cloned();

        let plan = crate::plan(&self.state, &call, &mut memory, now, failure_of);
        let lease = plan.steps.needs_lease().then(|| self.grant_lease(&origin));
        self.renewals.extend(plan.leases.iter().chain(&lease).map(|lease| (*lease, self.now)));
        self.proposed += plan.steps.len();
        for step in plan.steps.stops.iter().chain(&plan.steps.allocations(lease)) {
            if let Some(stop) = describe_stop(step) {
                self.note(stop);
            }
            // After an earlier step, the queue may have granted a request or taken a place.
            if let Err(refusal) = self.apply_as(&origin, step) {
                self.note(format!("refused: {refusal}"));
            }
        }

        let report =
            crate::report(&self.state, &call, &mut memory, plan.obstacles, ORIGIN.at, failure_of);
        self.memories.insert(call.prefix().into(), memory);
        self.deliver(replica, report);
    }

    fn deliver(&mut self, name: &str, report: Report) {
        let replica = self.replicas.get_mut(name).expect("it has just called");
        let (service, to_start) = (replica.call.service.clone(), report.to_start.clone());
        replica.last = Some(report);
        if !to_start.is_empty() && replica.lost_responses > 0 {
            replica.lost_responses -= 1;
            return self.note(format!("replica {name} loses a response"));
        }

        for held in to_start {
            assert!(
                service.has_version(&held.claim),
                "replica {name} gets a grant of another claim"
            );
            self.note(format!("replica {name} starts {}", held.name()));
            if self.fault_of(&held) != Some(Fault::LoginHangs)
                && !self.cut_off.contains(&held.worker)
            {
                let lease = self.grant_lease(&ORIGIN);
                self.apply(&make::collect(held.name().as_str(), held.token, lease, 7));
                let run = Run { held: held.clone(), lease, started: self.now, stopped: None };
                self.runs.insert(held.name().clone(), run);
            }
        }
    }

    // `run`.

    fn fault_of(&self, held: &Allocation) -> Option<Fault> {
        let keys = [held.worker.as_str(), version_of(&held.claim)];
        keys.iter().find_map(|key| self.faults.get(*key)).copied()
    }

    fn supervise(&mut self, name: &InstanceName) {
        let held = self.state.allocation(name).expect("its `run` has not released it").clone();
        if self.cut_off.contains(&held.worker) {
            return;
        }
        let run = self.runs.get_mut(name).expect("it runs");
        if held.stop.is_some() {
            if self.now >= *run.stopped.get_or_insert(self.now) + STOP_S {
                self.exit(name, 0);
            }
            return;
        }

        let (age, lease) = (self.now - run.started, run.lease);
        let (text, token) = (name.as_str(), held.token);
        match self.fault_of(&held) {
            Some(Fault::Crashes) if !held.is_confirmed() => self.crash(name, 1),
            Some(Fault::NeverReady) if !held.is_confirmed() && age < START_TIMEOUT_S => {}
            Some(Fault::NeverReady) if !held.is_confirmed() => {
                self.fail(name, None, "was not ready in time: /health: 503");
            }
            _ if !held.is_confirmed() && age >= LOAD_S => {
                self.apply(&make::confirm_with(text, token, 0, None, Some(lease)));
            }
            Some(Fault::CrashesLater) if age == LOAD_S + 10 => self.crash(name, 2),
            Some(Fault::Hangs) if age == LOAD_S + 10 => self.set_hung(name, true),
            _ => {}
        }
    }

    pub fn set_hung(&mut self, name: &InstanceName, is_hung: bool) {
        let token = self.state.allocation(name).expect("it runs").token;
        self.apply(&make::set_health(name.as_str(), token, is_hung.then_some("/health: timeout")));
    }

    pub fn crash(&mut self, name: &InstanceName, code: i32) {
        self.fail(name, Some(code), &format!("exited with {code}"));
    }

    fn fail(&mut self, name: &InstanceName, exit_code: Option<i32>, description: &str) {
        self.note(format!("{name} {description}"));
        let failure = Failure::Ended { exit_code, description: description.into() };
        self.failures.insert(name.clone(), failure);
        self.exit(name, exit_code.unwrap_or(143));
    }

    fn exit(&mut self, name: &InstanceName, code: i32) {
        let run = self.runs.remove(name).expect("it runs");
        let token = self.state.allocation(name).expect("it runs").token;
        self.apply(&make::release_exited(name.as_str(), token, code));
        self.apply(&make::revoke(run.lease));
    }

    /// Kills a `run`. Its server survives, or with `leaves_orphans` only a child of it.
    pub fn kill_run(&mut self, name: &InstanceName, leaves_orphans: bool) {
        let run = self.runs.remove(name).expect("it runs");
        if leaves_orphans {
            let token = self.state.allocation(name).expect("it runs").token;
            self.apply(&make::set_health(name.as_str(), token, Some(Unhealthy::ONLY_ORPHANS)));
        }
        self.apply(&make::expire(run.lease));
    }

    // Machines.

    /// Lets a worker and the leases of its `run`s time out.
    pub fn disconnect(&mut self, worker: &str) {
        self.cut_off.insert(make::worker(worker));
        self.apply(&make::lose(worker));
        let on_worker = self.runs.values().filter(|run| run.held.worker.as_str() == worker);
        for lease in on_worker.map(|run| run.lease).collect_vec() {
            self.apply(&make::expire(lease));
        }
    }

    pub fn reconnect(&mut self, worker: &str) {
        self.cut_off.remove(worker);
        self.apply(&make::find(worker));
        for name in self.running() {
            let held = self.state.allocation(&name).expect("it lingers").clone();
            if held.worker.as_str() == worker && held.lease().is_none() {
                let lease = self.grant_lease(&ORIGIN);
                self.runs.get_mut(&name).expect("it runs").lease = lease;
                self.apply(&make::confirm_with(name.as_str(), held.token, 0, None, Some(lease)));
            }
        }
    }

    /// Continues with an earlier table. Each `run` adopts its server as this caller if the table
    /// lacks it, and the agents reclaim the servers that have ended.
    pub fn restore(&mut self, backup: &State, caller: &str) {
        (self.state, self.memories) = (backup.restored(ORIGIN.at), BTreeMap::new());
        for name in self.running() {
            if self.state.allocation(&name).is_none() {
                self.adopt(&name, caller);
            }
        }
        for worker in backup.workers_after(None) {
            self.apply(&make::verify(worker.name.as_str()));
        }
    }

    fn adopt(&mut self, name: &InstanceName, caller: &str) {
        let origin = make::origin_of(caller);
        let lease = self.grant_lease(&origin);
        let run = self.runs.get_mut(name).expect("it runs");
        run.lease = lease;

        let Allocation { claim, worker, ports, gpus, .. } = &*run.held;
        let gpu = GpuChoice::indexes([gpus[0].index], GpuShare::MemoryBytes(gpus[0].memory_bytes));
        let exact = make::claim(name.as_str(), worker.as_str()).specific(ports[0].number).gpus(gpu);
        let adoption = Claim {
            labels: claim.labels.clone(),
            holder: Holder::Run(make::runner(7)),
            ..exact.adopts(worker.as_str()).on(lease)
        };
        self.apply_as(&origin, &make::allocate(&[adoption])).unwrap();
    }

    /// Reclaims the allocations whose servers have ended without a release.
    pub fn reclaim_ended(&mut self) {
        let all = self.state.allocations_after(None).filter(|held| held.runner().is_some());
        for held in all.filter(|held| !self.runs.contains_key(held.name())).cloned().collect_vec() {
            self.apply(&make::release_ended(held.name().as_str(), held.token, true));
        }
    }
}

fn describe(claim: &Claim) -> String {
    format!("{} {}", claim.name, version_of(claim)).trim_end().into()
}

fn describe_stop(step: &Command) -> Option<String> {
    match step {
        Command::Stop { name, reason, .. } => Some(format!("stop {name}: {reason}")),
        Command::StopForGood { name, reason, .. } => {
            Some(format!("stop {name} for good: {reason}"))
        }
        _ => None,
    }
}
