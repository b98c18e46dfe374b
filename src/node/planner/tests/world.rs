//! A cluster in which replicas of schedulers call the planner, by default every 2 s.
//!
//! The world imitates the other parts. A `run` collects its grant at once, its server loads for
//! 10 s, and it exits 4 s after a stop. The leader ends leases and uncollected grants.
//!
//! The ranks of a server start once all are collected. Only rank 0 has checks, which also show the
//! faults of the others. A further rank exits after rank 0.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::make::{self, Ask as _, ORIGIN};
use portwarden_table::*;

use super::checker::{Checker, Facts};
use super::program::{Fault, Program};
use super::quota_checker::QuotaChecker;
use crate::{Call, Evidence, Failure, Health, Memory, Overview, Report, Service, Steps, Summary};

const CALL_INTERVAL_S: u64 = 2;
const DESIRED_STATE_TTL: Duration = Duration::from_secs(20);
const LOAD_S: u64 = 10;
const STOP_S: u64 = 4;
/// The default of `run --start-timeout` is longer, which would only make the scripts slow.
const START_TIMEOUT_S: u64 = 60;
/// More commands `Dispatch` after one change mean that a head changes back and forth.
const DISPATCHES_MAX: u32 = 10_000;

pub struct Replica {
    pub call: Call,
    pub interval_s: u64,
    /// The number of further responses that are lost.
    pub lost_responses: u32,
    pub last: Option<Report>,
}

/// A job for one GPU.
#[derive(Debug, Clone, Copy, Default)]
pub struct Job {
    /// The default is bob.
    pub owner: Option<&'static str>,
    pub priority: i32,
    /// `None`: the job never ends.
    pub runs_s: Option<u64>,
    /// `None`: the GPU is whole.
    pub gib: Option<u64>,
    pub is_preemptible: bool,
}

#[derive(Default)]
pub struct World {
    pub state: State,
    /// In seconds.
    pub now: u64,
    pub replicas: BTreeMap<String, Replica>,
    /// The key is a version, a worker, or a GPU such as `w1:0`.
    pub faults: BTreeMap<String, Fault>,
    /// The workers that cannot reach the cluster.
    pub cut_off: BTreeSet<WorkerName>,
    /// Another job of this kind arrives whenever none of them waits.
    pub job_stream: Option<Job>,
    /// It replaces [`LOAD_S`].
    pub load_s: Option<u64>,
    /// No report of a check reaches the leader.
    pub loses_check_reports: bool,
    /// Each command also passes the checks of the table's own promises, which are slow.
    pub checks_table: bool,
    /// The callers whose access tokens are revoked.
    pub revoked: BTreeSet<String>,
    /// The steps, the starts and the ends since the last output.
    pub timeline: Vec<String>,
    /// The number of commands that calls have proposed.
    pub proposed: usize,
    pub checker: Checker,
    quota_checker: QuotaChecker,
    /// The memory of each service, by its prefix.
    memories: BTreeMap<String, Memory>,
    /// The summary and the time of each service's last call, by its prefix.
    summaries: BTreeMap<String, (Summary, u64)>,
    leader_since: u64,
    programs: BTreeMap<InstanceName, Program>,
    /// The run times of the jobs that end.
    jobs: BTreeMap<InstanceName, u64>,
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
    with_gpus(make::claim("any", "any").select("", Policy::Binpack).count(1), gpus, gib)
}

fn with_gpus(claim: Claim, gpus: u32, gib: Option<u64>) -> Claim {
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

/// Whether the allocation is rank 0, or the only one of its server.
pub fn is_first(held: &Allocation) -> bool {
    held.claim.labels.get("portwarden/rank").is_none_or(|number| number.as_str() == "0")
}

pub fn preferring(mut claim: Claim, workers: &[&str]) -> Claim {
    let workers: Arc<[_]> = workers.iter().map(|name| make::worker(name)).collect();
    claim.extensions.prefer = Some(workers).filter(|workers| !workers.is_empty());
    claim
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

    pub fn set_replica(&mut self, name: &str, caller: &str, service: Service) -> &mut Replica {
        self.remove_replica(name);
        let call = Call::new(Arc::new(service), make::origin_of(caller).caller);
        let replica = Replica { call, interval_s: CALL_INTERVAL_S, lost_responses: 0, last: None };
        self.replicas.entry(name.into()).or_insert(replica)
    }

    pub fn remove_replica(&mut self, name: &str) {
        self.checker.on_launch_fault();
        self.replicas.remove(name);
    }

    /// The new leader has no memory.
    pub fn elect(&mut self) {
        self.memories.clear();
        self.summaries.clear();
        self.leader_since = self.now;
        self.checker.on_election();
    }

    pub fn add_job(&mut self, name: &str, job: Job) {
        let origin = make::origin_of(job.owner.unwrap_or("bob"));
        let wait = Some(self.grant_lease(&origin));
        let claim = make::claim(name, "any").select("", Policy::Binpack);
        let claim = with_gpus(claim, 1, job.gib);
        let (priority, preemptible) = (job.priority, job.is_preemptible);
        let options = RequestOptions { wait, priority, preemptible, ..Default::default() };
        self.jobs.extend(job.runs_s.map(|runs_s| (claim.name.clone(), runs_s)));
        self.apply_as(&origin, &make::submit(&[claim], options)).unwrap();
    }

    pub fn apply(&mut self, command: &Command) -> Outcome {
        self.apply_as(&ORIGIN, command).unwrap_or_else(|why| panic!("{command:?}: {why}"))
    }

    /// Applies a command, serves the queue, and records the grants.
    pub fn apply_as(&mut self, origin: &Origin, command: &Command) -> Result<Outcome, Refusal> {
        let outcome = self.apply_one(origin, command);
        let mut dispatches = 0..DISPATCHES_MAX;
        while self.state.needs_dispatch() {
            dispatches.next().expect("the queue settles");
            self.apply_one(&ORIGIN, &Command::Dispatch).expect("it is never refused");
        }
        if self.checks_table {
            self.checker.violations.extend(promises::check_settled(&self.state).err());
        }
        outcome
    }

    fn apply_one(&mut self, origin: &Origin, command: &Command) -> Result<Outcome, Refusal> {
        let before = self.checks_table.then(|| self.state.clone());
        let (applied, events) = apply(&mut self.state, origin, command);
        if let Some(before) = before {
            let checked = promises::check_step(&before, command, &events, &self.state);
            self.checker.violations.extend(checked.err());
        }
        self.record(&events);
        applied.outcome
    }

    fn record(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Allocated(held) => {
                    self.granted_at.insert(held.name().clone(), self.now);
                    self.note(format!("grant {} on {}", describe(&held.claim), held.worker));
                }
                Event::Queued(request) => {
                    self.note(format!("queue {}", describe(&request.claims[0])))
                }
                Event::Quota(_) => self.quota_checker.on_quota(&self.state),
                _ => {}
            }
        }
        let facts = Facts { state: &self.state, programs: &self.programs, now: self.now };
        self.checker.on_events(events, facts);
    }

    fn grant_lease(&mut self, origin: &Origin) -> LeaseId {
        match self.apply_as(origin, &Steps::GRANT_LEASE) {
            Ok(Outcome::Lease(lease)) => lease.id,
            other => panic!("{other:?}"),
        }
    }

    pub fn note(&mut self, event: String) {
        self.timeline.push(format!("{:>4} s  {}", self.now, shorten(&event)));
    }

    /// The number of servers of all services that serve requests.
    pub fn ready(&self) -> usize {
        let is_listed = |name| {
            let held = self.state.allocation(name);
            held.is_some_and(|held| held.marks().unhealthy.is_none() && !held.status().is_ending())
        };
        self.programs.iter().filter(|(name, program)| program.serves() && is_listed(*name)).count()
    }

    pub fn is_complete(&self) -> bool {
        self.replicas.values().all(|replica| replica.last.as_ref().is_some_and(|r| r.is_complete))
    }

    /// The names of the allocations with a living `run`.
    pub fn running(&self) -> Vec<InstanceName> {
        self.programs.keys().cloned().collect()
    }

    pub fn program(&mut self, name: &InstanceName) -> &mut Program {
        self.programs.get_mut(name).expect("it runs")
    }

    /// The health of the only service, if it is listed.
    pub fn health(&self) -> Option<Health> {
        Some(self.overview()?.health)
    }

    pub fn overview(&self) -> Option<Overview> {
        let servers = self.state.allocations_after(None).cloned().collect_vec();
        let last = self.summaries.values().next();
        let silence = Duration::from_secs(self.now - last.map_or(self.leader_since, |(_, at)| *at));
        let summary = last.map(|(summary, _)| summary);
        let has_record = self.state.service_records_from(None).next().is_some();
        Overview::new(&self.state, &servers, has_record, summary, silence)
    }

    // Time.

    /// Panics if the planner has broken a promise.
    pub fn advance_one_second(&mut self) {
        self.now += 1;
        self.apply(&make::tick(&self.state, 1000));
        self.expire();
        self.run_jobs();
        for name in self.running() {
            self.supervise(&name);
        }

        let is_due = |replica: &Replica| self.now.is_multiple_of(replica.interval_s);
        let due = self.replicas.iter().filter(|(_, replica)| is_due(replica));
        for name in due.map(|(name, _)| name.clone()).collect_vec() {
            self.call(&name);
        }

        self.checker.violations.extend(self.quota_checker.check(&self.state).err());
        if let Some(violation) = self.checker.violations.first() {
            panic!("{}\nVIOLATION: {}", self.timeline.join("\n"), shorten(violation));
        }
    }

    /// Panics with the timeline if the condition does not hold in time.
    pub fn advance_until(&mut self, most_s: u64, is_done: impl Fn(&World) -> bool) {
        let deadline = self.now + most_s;
        while !is_done(self) {
            let progress = || self.replicas.values().flat_map(|r| &r.last).map(|r| r.summary());
            let timeline = || self.timeline.join("\n");
            assert!(self.now < deadline, "{}\n{:#?}", timeline(), Vec::from_iter(progress()));
            self.advance_one_second();
        }
    }

    /// Advances only the clock of the table, so that its allocations become old.
    pub fn age(&mut self, seconds: u64) {
        self.note(format!("the table ages by {seconds} s"));
        let end = self.state.clock().now.0 + 1000 * seconds;
        while let left @ 1.. = end - self.state.clock().now.0 {
            self.apply(&make::tick(&self.state, left));
        }
    }

    /// The timers of the leader.
    fn expire(&mut self) {
        let now = self.now;
        let is_late = |held: &&Arc<Allocation>| {
            held.is_handover_without_runner() && now >= self.granted_at[held.name()] + 60
        };
        for held in self.state.in_phase_reserved().filter(is_late).cloned().collect_vec() {
            // It may have ended with another rank.
            if self.state.allocation(held.name()).is_none() {
                continue;
            }
            self.apply(&make::reclaim_unconfirmed(&held));
            self.failures.insert(held.name().clone(), Failure::Uncollected);
            self.note(format!("{} expires", held.name()));
        }

        let expired = self.renewals.extract_if(.., |_, renewed| now >= *renewed + 60);
        for (lease, _) in expired.collect_vec() {
            self.apply(&make::expire(lease));
        }
    }

    fn run_jobs(&mut self) {
        let is_over = |name: &InstanceName, runs_s: &mut u64| {
            self.granted_at.get(name).is_some_and(|granted| self.now >= granted + *runs_s)
        };
        for (name, _) in self.jobs.extract_if(.., is_over).collect_vec() {
            if let Some(token) = self.state.allocation(&name).map(|held| held.token) {
                self.apply(&make::release_ended(name.as_str(), token, true));
            }
        }

        let is_preempted = |held: &&Arc<Allocation>| held.grant.preemptible;
        for held in self.state.leaving().filter(is_preempted).cloned().collect_vec() {
            if self.now.is_multiple_of(STOP_S) {
                self.apply(&make::release_ended(held.name().as_str(), held.token, true));
            }
        }

        if let Some(job) = self.job_stream
            && self.state.requests_named("short").next().is_none()
        {
            self.add_job(&format!("short{}", self.now), job);
        }
    }

    // The call, as `reconcile.rs` of the node makes it.

    fn call(&mut self, replica: &str) {
        let call = self.replicas[replica].call.clone();
        let origin = Origin { caller: call.caller.clone(), ..ORIGIN };
        let memory = self.memories.remove(call.prefix());
        let mut memory = memory.unwrap_or_else(|| Memory::new(DESIRED_STATE_TTL));
        let facts = Facts { state: &self.state, programs: &self.programs, now: self.now };
        self.checker.on_call(&call, facts);

        let now = Duration::from_secs(self.now);
        let read_at = self.state.revision;
        let plan = crate::plan(&self.state, &call, &mut memory, now, self);
        let lease = plan.steps.needs_lease().then(|| self.grant_lease(&origin));
        self.renewals.extend(plan.leases.iter().chain(&lease).map(|lease| (*lease, self.now)));
        self.proposed += plan.steps.len();
        for step in plan.steps.stops.iter().chain(&plan.steps.allocations(lease)) {
            self.take_step(&call, &origin, step);
        }

        let report =
            crate::report(&self.state, &call, &mut memory, plan.obstacles, ORIGIN.at, self);
        let previous = self.summaries.get(call.prefix()).map(|(summary, _)| summary);
        let summary = Summary::new(&self.state, &call, &memory, &report, read_at, previous);
        self.summaries.insert(call.prefix().into(), (summary, self.now));
        self.memories.insert(call.prefix().into(), memory);
        self.deliver(replica, report);
    }

    /// After an earlier step, the queue may have granted a request or taken a place. So the table
    /// can refuse a step.
    fn take_step(&mut self, call: &Call, origin: &Origin, step: &Command) {
        if let Some((name, description)) = describe_stop(step)
            && apply(&mut self.state.clone(), origin, step).0.outcome.is_ok()
        {
            self.note(description);
            let facts = Facts { state: &self.state, programs: &self.programs, now: self.now };
            self.checker.on_stop(call, name, facts);
        }
        if let Err(refusal) = self.apply_as(origin, step) {
            self.note(format!("refused: {refusal}"));
        }
    }

    fn deliver(&mut self, name: &str, report: Report) {
        let replica = self.replicas.get_mut(name).expect("it has just called");
        let (service, to_start) = (replica.call.service.clone(), report.to_start.clone());
        replica.last = Some(report);
        if !to_start.is_empty() && replica.lost_responses > 0 {
            replica.lost_responses -= 1;
            self.checker.on_launch_fault();
            return self.note(format!("replica {name} loses a response"));
        }

        for held in to_start {
            assert!(
                service.has_version(&held.claim),
                "replica {name} gets a grant of another claim"
            );
            self.note(format!("replica {name} starts {}", held.name()));
            if self.fault_of(&held) == Some(Fault::LoginHangs)
                || self.cut_off.contains(&held.worker)
            {
                self.checker.on_launch_fault();
                continue;
            }

            let lease = self.grant_lease(&ORIGIN);
            self.apply(&match held.claim.rank() {
                Some(_) => make::collect_rank(held.name().as_str(), held.token, lease, true),
                None => make::collect(held.name().as_str(), held.token, lease, 7),
            });
            self.programs.insert(held.name().clone(), Program::start(held, lease, self.now));
        }
    }

    // `run`.

    fn fault_of(&self, held: &Allocation) -> Option<Fault> {
        if let Some(fault) = self.programs.get(held.name()).and_then(|program| program.own_fault) {
            return Some(fault);
        }
        let gpus = held.gpus.iter().map(|gpu| format!("{}:{}", held.worker, gpu.index));
        let mut keys = gpus.chain([held.worker.to_string(), version_of(&held.claim).into()]);
        keys.find_map(|key| self.faults.get(&key)).copied()
    }

    fn supervise(&mut self, name: &InstanceName) {
        let held = self.state.allocation(name).expect("its `run` has not released it").clone();
        if self.cut_off.contains(&held.worker) {
            return;
        }
        let (now, ranks) =
            (self.now, self.state.ranks_of(&held).into_iter().cloned().collect_vec());
        if held.marks().stop.is_some() {
            let waits = !is_first(&held) && is_first(&ranks[0]) && ranks[0].is_supervised();
            let delay_s = if waits { 2 * STOP_S } else { STOP_S };
            if now >= *self.program(name).stopped.get_or_insert(now) + delay_s {
                self.exit(name, 0);
            }
        } else if ranks.iter().any(|rank| rank.is_uncollected()) {
            self.program(name).started = now;
        } else if is_first(&held) {
            self.supervise_first(&held);
        } else {
            self.supervise_further(&held);
        }
    }

    fn supervise_further(&mut self, held: &Allocation) {
        let (name, now, fault) = (held.name(), self.now, self.fault_of(held));
        let program = self.program(name);
        match (program.ready_since, fault) {
            (None, Some(Fault::Crashes)) => self.crash(name, 1),
            (None, _) => {
                let lease = Some(program.lease);
                program.ready_since = Some(now);
                self.apply(&make::confirm_with(name.as_str(), held.token, 0, None, lease));
            }
            (Some(since), Some(Fault::CrashesLater)) if now == since + LOAD_S + 10 => {
                self.crash(name, 2);
            }
            (Some(_), _) => {}
        }
    }

    /// The fault that rank 0 shows: its own, or one of another rank that does not end that rank.
    fn fault_of_server(&self, first: &Allocation) -> Option<Fault> {
        let of_further = |held: &Arc<Allocation>| match self.fault_of(held) {
            _ if is_first(held) => None,
            _ if !held.is_confirmed() => Some(Fault::NeverReady),
            Some(Fault::Crashes | Fault::CrashesLater) => None,
            fault => fault,
        };
        let of_others = self.state.ranks_of(first).into_iter().find_map(of_further);
        self.fault_of(first).or(of_others)
    }

    fn supervise_first(&mut self, held: &Allocation) {
        let (name, now) = (held.name(), self.now);
        let (fault, load_s) = (self.fault_of_server(held), self.load_s.unwrap_or(LOAD_S));
        let program = self.program(name);
        let (age, lease) = (now - program.started, program.lease);
        match (program.ready_since, fault) {
            (None, Some(Fault::Crashes)) => self.crash(name, 1),
            (None, Some(Fault::NeverReady)) if age < START_TIMEOUT_S => {}
            (None, Some(Fault::NeverReady)) => {
                self.fail(name, None, "was not ready in time: /health: 503");
            }
            (None, _) if age < load_s => {}
            (None, _) => {
                program.ready_since = Some(now);
                program.check(fault, now);
                self.apply(&make::confirm_with(name.as_str(), held.token, 0, None, Some(lease)));
            }
            (Some(since), Some(Fault::CrashesLater)) if now == since + 10 => self.crash(name, 2),
            (Some(_), _) => {
                let is_unhealthy = program.check(fault, now);
                if is_unhealthy != held.marks().unhealthy.is_some() {
                    self.set_mark(name, is_unhealthy);
                }
            }
        }
    }

    pub fn set_hung(&mut self, name: &InstanceName, is_hung: bool) {
        let now = self.now;
        let program = self.program(name);
        if program.ready_since.is_some() && is_first(&program.held) {
            program.is_hung = is_hung;
            program.check(None, now);
            self.set_mark(name, is_hung);
        }
    }

    fn set_mark(&mut self, name: &InstanceName, is_unhealthy: bool) {
        let token = self.state.allocation(name).expect("it runs").token;
        let failure = is_unhealthy.then_some("/health: timeout");
        self.apply(&make::set_health(name.as_str(), token, failure));
    }

    /// Sends SIGTERM to a `run`, whose server ignores it.
    pub fn terminate(&mut self, name: &InstanceName) {
        let token = self.state.allocation(name).expect("it runs").token;
        self.apply(&make::unlist(name.as_str(), token));
    }

    pub fn crash(&mut self, name: &InstanceName, code: i32) {
        self.fail(name, Some(code), &format!("exited with {code}"));
    }

    fn fail(&mut self, name: &InstanceName, exit_code: Option<i32>, description: &str) {
        self.note(format!("{name} {description}"));
        if !self.state.allocation(name).expect("it runs").status().is_ending() {
            let failure = Failure::Ended { exit_code, description: description.into() };
            self.failures.insert(name.clone(), failure);
            let failed = &self.programs[name].held;
            if let Some(first) = self.programs.get(&failed.claim.server_name()) {
                self.checker.on_crash(first, failed, self.leader_since);
            }
        }
        self.exit(name, exit_code.unwrap_or(143));
    }

    fn exit(&mut self, name: &InstanceName, code: i32) {
        let program = self.programs.remove(name).expect("it runs");
        let token = self.state.allocation(name).expect("it runs").token;
        self.apply(&make::release_exited(name.as_str(), token, code));
        self.apply(&make::revoke(program.lease));
    }

    /// Kills a `run`. Its server survives, or with `leaves_orphans` only a child of it.
    pub fn kill_run(&mut self, name: &InstanceName, leaves_orphans: bool) {
        let program = self.programs.remove(name).expect("it runs");
        if leaves_orphans {
            let token = self.state.allocation(name).expect("it runs").token;
            self.apply(&make::set_health(name.as_str(), token, Some(Unhealthy::ONLY_ORPHANS)));
        }
        self.apply(&make::expire(program.lease));
    }

    // Machines.

    /// Lets a worker and the leases of its `run`s time out.
    pub fn disconnect(&mut self, worker: &str) {
        self.cut_off.insert(make::worker(worker));
        self.checker.on_launch_fault();
        self.apply(&make::lose(worker));
        let on_worker = self.programs.values().filter(|run| run.held.worker.as_str() == worker);
        for lease in on_worker.map(|program| program.lease).collect_vec() {
            self.apply(&make::expire(lease));
        }
    }

    pub fn reconnect(&mut self, worker: &str) {
        self.cut_off.remove(worker);
        self.apply(&make::find(worker));
        for name in self.running() {
            let held = self.state.allocation(&name).expect("it lingers").clone();
            if held.worker.as_str() == worker && held.lease().is_none() {
                let (now, lease) = (self.now, self.grant_lease(&ORIGIN));
                let program = self.program(&name);
                program.lease = lease;
                program.ready_since.get_or_insert(now);
                if is_first(&held) {
                    program.check(None, now);
                }
                self.apply(&make::confirm_with(name.as_str(), held.token, 0, None, Some(lease)));
            }
        }
    }

    /// Continues with an earlier table. Each `run` adopts its server as this caller if the table
    /// lacks it, and the agents reclaim the servers that have ended.
    pub fn restore(&mut self, backup: &State, caller: &str) {
        self.state = backup.restored(ORIGIN.at);
        self.elect();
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
        let program = self.program(name);
        program.lease = lease;

        let Allocation { claim, worker, ports, gpus, .. } = &*program.held;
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
        let ended = all.filter(|held| !self.programs.contains_key(held.name()));
        for held in ended.cloned().collect_vec() {
            self.apply(&make::release_ended(held.name().as_str(), held.token, true));
        }
    }
}

impl Evidence for World {
    fn failure_of(&self, name: &InstanceName) -> Option<Failure> {
        self.failures.get(name).cloned()
    }

    fn checks_of(&self, name: &InstanceName) -> Option<crate::Checks> {
        self.programs.get(name).filter(|_| !self.loses_check_reports)?.checks()
    }

    fn closed_ports_of(&self, held: &Allocation) -> Vec<u16> {
        let is_serving =
            self.programs.get(held.name()).is_some_and(|run| run.ready_since.is_some());
        let has_one_open = self.fault_of(held) == Some(Fault::NeverReady);
        let closed = held.ports.iter().skip(has_one_open.into()).filter(|_| !is_serving);
        closed.map(|port| port.number).collect()
    }

    fn is_revoked(&self, caller: &str) -> bool {
        self.revoked.contains(caller)
    }
}

fn describe(claim: &Claim) -> String {
    format!("{} {}", claim.name, version_of(claim)).trim_end().into()
}

/// The name that a step stops, and a line for the timeline.
fn describe_stop(step: &Command) -> Option<(&InstanceName, String)> {
    match step {
        Command::Stop { name, reason, .. } => Some((name, format!("stop {name}: {reason}"))),
        Command::StopForGood { name, reason, .. } => {
            Some((name, format!("stop {name} for good: {reason}")))
        }
        Command::Replace(succession) => {
            let Succession { name, reason, .. } = &**succession;
            Some((name, format!("replace {name}: {reason}")))
        }
        _ => None,
    }
}
