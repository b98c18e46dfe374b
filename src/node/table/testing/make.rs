//! Short functions that build commands, claims and workers for tests.

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};

use crate::*;

pub const GIB: u64 = 1 << 30;

/// The leader that writes all log entries, unless a test chooses another one.
pub const LEADER: Leader = Leader { term: 1, node: 1 };
/// An earlier leader. The table refuses its commands in log entries of [`LEADER`].
pub const DEPOSED: Leader = Leader { term: 0, node: 2 };
/// The origin of all log entries, unless a test chooses another one.
pub const ORIGIN: Origin = Origin { leader: LEADER, at: Millis(1_700_000_000_000), caller: None };
/// The time to confirm, for claims that do not set their own.
pub const CONFIRM_WITHIN: Millis = Millis(600_000);

pub fn instance(name: &str) -> InstanceName {
    InstanceName::parse(name).unwrap()
}

pub fn worker(name: &str) -> WorkerName {
    WorkerName::parse(name).unwrap()
}

pub fn range(name: &str) -> RangeName {
    RangeName::parse(name).unwrap()
}

pub fn port(number: u16) -> Port {
    Port::new("port", number.into()).unwrap()
}

pub fn ports(numbers: &[u16]) -> Vec<Port> {
    numbers.iter().map(|n| port(*n)).collect()
}

pub fn labels(pairs: &[(&str, &str)]) -> Labels {
    let parse =
        |(k, v): &(&str, &str)| (LabelKey::parse(k).unwrap(), LabelValue::parse(v).unwrap());
    pairs.iter().map(parse).collect()
}

pub fn ranges(spans: &[(&str, u16, u16)]) -> Vec<RangeSpec> {
    let spec = |(name, first, last): &(&str, u16, u16)| RangeSpec {
        name: range(name),
        first: port(*first),
        last: port(*last),
    };
    spans.iter().map(spec).collect()
}

/// A worker with these ranges, and one GPU for each size in `gpus_gib`. The GPUs have the indexes
/// from 0 on, and no UUIDs. The worker has a loopback address, so several workers can have the same
/// ranges.
pub fn spec(spans: &[(&str, u16, u16)], gpus_gib: &[u64]) -> WorkerSpec {
    let gpu = |(index, gib): (usize, &u64)| GpuSpec {
        index: index as u32,
        uuid: String::new(),
        model: "RTX4090".into(),
        memory_bytes: gib * GIB,
        ..GpuSpec::default()
    };
    WorkerSpec {
        address: "127.0.0.1".into(),
        labels: Labels::new(),
        ranges: ranges(spans),
        reserved: Default::default(),
        gpus: gpus_gib.iter().enumerate().map(gpu).collect(),
        identity: None,
        ..WorkerSpec::default()
    }
}

/// A worker without ports. Each item of `gpus` is a number of GPUs, their model, and their size in
/// GiB.
pub fn machine(gpus: &[(usize, &str, u64)]) -> WorkerSpec {
    let each = || gpus.iter().flat_map(|gpu| std::iter::repeat_n(gpu, gpu.0));
    with(spec(&[], &Vec::from_iter(each().map(|gpu| gpu.2))), |spec| {
        spec.gpus.iter_mut().zip(each()).for_each(|(spec, gpu)| spec.model = gpu.1.into());
    })
}

/// Accepts the models in a list with commas.
pub fn models(list: &str) -> GpuFilter {
    GpuFilter {
        models: list.split_terminator(',').map(String::from).collect(),
        ..GpuFilter::default()
    }
}

/// The identity of network namespace 7 of machine `m` during this boot.
pub fn booted(boot: &str) -> WorkerIdentity {
    WorkerIdentity { machine_id: "m".into(), boot_id: boot.into(), namespace: 7, cookie: 0 }
}

pub fn register(name: &str, spec: WorkerSpec) -> Command {
    Command::RegisterWorker { name: worker(name), spec }
}

pub fn update(name: &str, patch: WorkerPatch) -> Command {
    Command::UpdateWorker { name: worker(name), patch }
}

/// Registers the identity of an agent, as the agent does after a reboot.
pub fn reboot(name: &str, identity: WorkerIdentity) -> Command {
    update(name, WorkerPatch { identity: Some(identity), ..WorkerPatch::default() })
}

/// Sets the phase of a worker as an operator.
pub fn phase(name: &str, phase: WorkerPhase) -> Command {
    Command::SetWorkerPhase { name: worker(name), phase, by: Actor::Operator }
}

/// Marks a worker as lost, as the leader does when the agent has stopped reporting.
pub fn lose(name: &str) -> Command {
    let (phase, by) = (WorkerPhase::Lost, Actor::Leader(LEADER));
    Command::SetWorkerPhase { name: worker(name), phase, by }
}

/// Ends the phase `Lost`, as the leader does when the agent reports again.
pub fn find(name: &str) -> Command {
    let (phase, by) = (WorkerPhase::Ready, Actor::Leader(LEADER));
    Command::SetWorkerPhase { name: worker(name), phase, by }
}

pub fn verify(name: &str) -> Command {
    Command::VerifyWorker { name: worker(name), by: Actor::Operator }
}

pub fn remove(name: &str) -> Command {
    Command::RemoveWorker { name: worker(name), force: None }
}

/// Removes a worker and frees all its allocations.
pub fn evict(name: &str, reason: &str) -> Command {
    Command::RemoveWorker { name: worker(name), force: Some(reason.into()) }
}

/// Returns `value` with a change, for example `with(spec(…), |s| s.address = …)`.
pub fn with<T>(mut value: T, change: impl FnOnce(&mut T)) -> T {
    change(&mut value);
    value
}

/// A claim with the uid `u1`. It is not valid until it requests ports or GPUs.
pub fn claim(name: &str, worker_name: &str) -> Claim {
    Claim {
        name: instance(name),
        uid: Uid::parse("u1").unwrap(),
        placement: Placement::Worker(worker(worker_name)),
        exclusions: Default::default(),
        ports: Default::default(),
        gpus: None,
        cpus: 0,
        memory_bytes: 0,
        lease: None,
        confirm_within: None,
        bound: false,
        labels: Labels::new(),
        program: None,
        adopt: None,
        slot: None,
        distinct_worker: false,
        holder: Holder::Scheduler,
        extensions: Default::default(),
    }
}

/// Builder methods for a [`Claim`], for example `claim("a", "w").count(2).gpus_alone(1)`.
///
/// They are in a trait, because the integration test cannot add methods to a type of the library.
pub trait Ask: Sized {
    fn uid(self, uid: &str) -> Self;
    /// Replaces the named worker with a selector.
    fn select(self, selector: &str, policy: Policy) -> Self;
    /// Adds a port request. The other methods for ports do not name a range.
    fn ask(self, range: Option<&str>, ports: Ports) -> Self;
    fn count(self, n: u32) -> Self {
        self.ask(None, Ports::Count(n))
    }
    fn specific(self, number: u16) -> Self {
        self.ask(None, Ports::Specific(port(number), 1))
    }
    fn contiguous(self, n: u32) -> Self {
        self.ask(None, Ports::Contiguous(n))
    }
    fn gpus(self, which: GpuChoice) -> Self;
    /// Sets conditions on the GPUs, which must have been requested before.
    fn filter(self, filter: GpuFilter) -> Self;
    /// Requests this much host memory.
    fn memory_gib(self, gib: u64) -> Self;
    /// Puts the allocation on this lease.
    fn on(self, lease: LeaseId) -> Self;
    /// Adopts process 7 of this boot.
    fn adopts(self, boot: &str) -> Self;
    /// Requests this much memory on each of `n` GPUs.
    fn gpu_gib(self, n: u32, gib: u64) -> Self {
        self.gpus(GpuChoice::Count(n, GpuShare::MemoryBytes(gib * GIB)))
    }
    /// Requests `n` GPUs without other holders.
    fn gpus_alone(self, n: u32) -> Self {
        self.gpus(GpuChoice::Count(n, GpuShare::Exclusive))
    }
}

impl Ask for Claim {
    fn uid(mut self, uid: &str) -> Self {
        self.uid = Uid::parse(uid).unwrap();
        self
    }

    fn select(mut self, selector: &str, policy: Policy) -> Self {
        self.placement = Placement::Select { selector: Selector::parse(selector).unwrap(), policy };
        self
    }

    fn ask(mut self, name: Option<&str>, ports: Ports) -> Self {
        self.ports.push(PortRequest { name: None, range: name.map(range), ports });
        self
    }

    fn gpus(mut self, which: GpuChoice) -> Self {
        self.gpus = Some(Box::new(which.into()));
        self
    }

    fn filter(mut self, filter: GpuFilter) -> Self {
        self.gpus.as_mut().unwrap().filter = filter;
        self
    }

    fn memory_gib(mut self, gib: u64) -> Self {
        self.memory_bytes = gib * GIB;
        self
    }

    fn adopts(mut self, boot: &str) -> Self {
        self.adopt = process(boot, 7).map(Into::into);
        self
    }

    fn on(mut self, lease: LeaseId) -> Self {
        self.lease = Some(lease);
        self
    }
}

pub fn allocate(claims: &[Claim]) -> Command {
    Command::allocate(claims.to_vec(), CONFIRM_WITHIN)
}

/// The same for a client that had seen the revision `known` when it chose the uids.
pub fn allocate_knowing(known: u64, claims: &[Claim]) -> Command {
    let claims = claims.iter().cloned().map(Into::into).collect();
    Command::Allocate {
        claims,
        confirm_within: CONFIRM_WITHIN,
        known: Revision(known),
        options: RequestOptions::default(),
    }
}

pub fn submit(claims: &[Claim], options: RequestOptions) -> Command {
    let claims = claims.iter().cloned().map(Into::into).collect();
    Command::Allocate { claims, confirm_within: CONFIRM_WITHIN, known: Revision(0), options }
}

/// Advances the clock of this table.
pub fn tick(state: &State, elapsed_ms: u64) -> Command {
    Command::Tick { from: state.clock().now, elapsed: Millis(elapsed_ms), under: LEADER }
}

pub fn update_options(
    name: &str,
    token: Token,
    time: Option<Millis>,
    priority: Option<i32>,
) -> Command {
    Command::Update { name: instance(name), token, time, priority }
}

pub fn set_notice(name: &str, token: Token, text: &str) -> Command {
    Command::SetNotice { name: instance(name), token, text: text.into(), under: LEADER }
}

pub fn stop_idle(request: &str, idle: &[&Allocation]) -> Command {
    let idle = idle.iter().map(|held| (held.name().clone(), held.token)).collect();
    Command::StopIdle { request: instance(request), idle, under: LEADER }
}

/// Options with priority 0 that wait on a lease.
pub fn waiting(lease: LeaseId) -> RequestOptions {
    RequestOptions { wait: Some(lease), ..RequestOptions::default() }
}

pub fn cancel(claims: &[Claim]) -> Command {
    Command::Cancel { claims: claims.iter().map(|c| (c.name.clone(), c.uid.clone())).collect() }
}

pub fn mark_overdue(name: &str, token: Token) -> Command {
    Command::MarkOverdue { name: instance(name), token, under: ORIGIN.leader }
}

/// The origin of a command from a scheduler with this name.
pub fn origin_of(name: &str) -> Origin {
    let caller = Principal::new(name, Role::Scheduler, Scope::default()).unwrap();
    Origin { caller: Some(caller.into()), ..ORIGIN }
}

pub fn owner(name: &str) -> Owner {
    Owner::parse(name).unwrap()
}

pub fn set_quota(name: Option<&str>, quota: Quota) -> Command {
    Command::SetQuota { owner: name.map(owner), quota }
}

pub fn set_team(team: &str, members: &[&str]) -> Command {
    Command::SetTeam { team: owner(team), members: members.iter().map(|m| owner(m)).collect() }
}

pub fn confirm(name: &str, token: Token, version: u64) -> Command {
    confirm_with(name, token, version, None, None)
}

pub fn confirm_with(
    name: &str,
    token: Token,
    version: u64,
    liveness: Option<Liveness>,
    lease: Option<LeaseId>,
) -> Command {
    Command::Confirm { name: instance(name), token, version: Revision(version), liveness, lease }
}

/// Adds a statement of readiness to a [`Command::Confirm`].
pub fn with_readiness(command: Command, is_ready: Option<bool>) -> Command {
    match (command, is_ready) {
        (Command::Confirm { name, token, version, liveness, lease }, Some(is_ready)) => {
            Command::ConfirmReadiness { name, token, version, liveness, lease, is_ready }
        }
        (command, _) => command,
    }
}

/// The liveness handle of a process that runs during this boot.
pub fn process(boot: &str, pid: u32) -> Option<Liveness> {
    let handle = Handle::Process { pid, start_ticks: 100 };
    Some(Liveness { boot_id: boot.into(), handle })
}

pub fn attach(name: &str, token: Token, version: u64, lease: Option<LeaseId>) -> Command {
    Command::Attach { name: instance(name), token, version: Revision(version), lease }
}

pub fn take_over(name: &str, token: Token, lease: LeaseId, force: bool) -> Command {
    Command::TakeOver { name: instance(name), token, lease, force }
}

/// Reclaims an allocation as the leader. The command contains the token and the version of `held`.
pub fn reclaim(held: &Allocation, ground: ReclaimReason) -> Command {
    let (name, token, version) = (held.name().clone(), held.token, held.version);
    Command::Reclaim { name, token, version, ground, under: LEADER }
}

/// Reclaims an allocation that was not confirmed in time.
pub fn reclaim_unconfirmed(held: &Allocation) -> Command {
    reclaim(held, ReclaimReason::Unconfirmed)
}

/// The evidence of an agent that an instance has ended. `seen` is the table revision that the agent
/// had when it took its sample.
pub fn gone(identity: WorkerIdentity, seen: Revision) -> ReclaimReason {
    ReclaimReason::Gone { identity, seen, reason: "its ports are closed".into() }
}

pub fn grant_lease(ttl_ms: u64) -> Command {
    Command::GrantLease { ttl: Millis(ttl_ms) }
}

pub fn revoke(id: LeaseId) -> Command {
    Command::RevokeLease { id }
}

pub fn expire(id: LeaseId) -> Command {
    Command::ExpireLease { id, under: LEADER }
}

pub fn release(name: &str, token: Token) -> Command {
    Command::Release { name: instance(name), facts: ReleaseFacts::by_holder(token) }
}

/// Releases an allocation whose holder has seen its ports closed.
pub fn release_closed(name: &str, token: Token) -> Command {
    release_stating(name, token, InstanceReport::Unstated, true)
}

/// A release by a holder that has seen its instance exit, and its ports closed.
pub fn release_exited(name: &str, token: Token, code: i32) -> Command {
    release_stating(name, token, InstanceReport::Ended { exit_code: Some(code) }, true)
}

/// A release by a holder that has seen its instance end.
pub fn release_ended(name: &str, token: Token, closed: bool) -> Command {
    release_stating(name, token, InstanceReport::Ended { exit_code: None }, closed)
}

/// Releases an allocation as an operator.
pub fn force(name: &str, reason: &str) -> Command {
    let facts = ReleaseFacts::by_operator(reason);
    Command::Release { name: instance(name), facts }
}

/// Releases an allocation as an operator who has seen its instance end.
pub fn force_now(name: &str, reason: &str) -> Command {
    let facts = ReleaseFacts {
        instance: InstanceReport::Ended { exit_code: None },
        ..ReleaseFacts::by_operator(reason)
    };
    Command::Release { name: instance(name), facts }
}

/// Releases an allocation whose instance may still run.
pub fn release_may_run(name: &str, token: Token) -> Command {
    release_stating(name, token, InstanceReport::MayRun, false)
}

fn release_stating(
    name: &str,
    token: Token,
    report: InstanceReport,
    ports_closed: bool,
) -> Command {
    let facts = ReleaseFacts { by: Releaser::Holder(token), instance: report, ports_closed };
    Command::Release { name: instance(name), facts }
}

pub fn stop(name: &str, token: Token, reason: &str) -> Command {
    Command::Stop { name: instance(name), token, reason: reason.into(), kind: StopKind::Instance }
}

pub fn runner(pid: u32) -> Arc<Runner> {
    let boot_id = "b".into();
    Arc::new(Runner { pid, start_ticks: 1, boot_id, pid_namespace: 2, has_container: false })
}

/// The holder of a job of the array `sweep`.
pub fn job_of_sweep(generation: u64) -> Holder {
    let submission = Uid::parse("s").expect("a valid uid");
    Holder::Job(Arc::new(SubmittedJob { submission, array: Some(instance("sweep")), generation }))
}

pub fn collect(name: &str, token: Token, lease: LeaseId, pid: u32) -> Command {
    Command::Collect { name: instance(name), token, lease, runner: runner(pid) }
}

/// Makes the claim that of rank 0 of a server of the service `llm`. Its name must have a dot.
pub fn with_ranks(claim: Claim, nodes: u32) -> Claim {
    let (mut claim, nodes) = (Claim { distinct_worker: true, ..claim }, nodes.to_string());
    let own = labels(&[(RECONCILED_LABEL, "llm"), (NODES_LABEL, &nodes), (RANK_LABEL, "0")]);
    for (key, value) in own.iter() {
        claim.labels.insert(key.clone(), value.clone());
    }
    claim
}

/// The claims of all ranks, from that of rank 0.
pub fn ranks(first: Claim) -> Vec<Claim> {
    Arc::new(first).with_further_ranks().iter().map(|claim| Claim::clone(claim)).collect()
}

pub fn collect_rank(name: &str, token: Token, lease: LeaseId, has_final_ports: bool) -> Command {
    Command::CollectRank { name: instance(name), token, lease, runner: runner(7), has_final_ports }
}

pub fn unlist(name: &str, token: Token) -> Command {
    Command::Unlist { name: instance(name), token, reason: String::new() }
}

pub fn set_health(name: &str, token: Token, failure: Option<&str>) -> Command {
    Command::SetHealth { name: instance(name), token, failure: failure.map(String::from) }
}

pub fn set_loopback_ports(name: &str, token: Token, numbers: &[u16]) -> Command {
    let ports = numbers.iter().copied().map(port).collect();
    Command::SetLoopbackPorts { name: instance(name), token, ports }
}

/// Reports that another process uses a port of an allocation.
pub fn report(name: &str, token: Token, version: u64, number: u16) -> Command {
    report_many(name, token, version, number, false, &[])
}

/// Requests another port instead of this one, if there is any.
pub fn replace(name: &str, token: Token, version: u64, number: u16) -> Command {
    report_many(name, token, version, number, true, &[])
}

/// Reports a port of an allocation, and further ports that are in use.
pub fn report_many(
    name: &str,
    token: Token,
    version: u64,
    number: u16,
    or_keep: bool,
    also_in_use: &[u16],
) -> Command {
    let (name, version) = (instance(name), Revision(version));
    let also_in_use = also_in_use.iter().copied().map(port).collect();
    Command::ReportConflict { name, token, version, port: port(number), or_keep, also_in_use }
}

/// Records that the agent has seen a port of an allocation in use.
pub fn mark_seen_open(name: &str, token: Token, version: u64) -> Command {
    Command::MarkSeenOpen { name: instance(name), token, version: Revision(version), under: LEADER }
}

/// Quarantines ports as an operator.
pub fn quarantine(name: &str, numbers: &[u16]) -> Command {
    let (reason, by) = ("sshd".into(), Actor::Operator);
    Command::Quarantine { worker: worker(name), ports: ports(numbers), reason, by }
}

/// Lifts the quarantine of ports as an operator.
pub fn lift(name: &str, numbers: &[u16]) -> Command {
    let (by, seen) = (Actor::Operator, Revision(0));
    Command::LiftQuarantine { worker: worker(name), ports: ports(numbers), by, seen }
}

/// Quarantines ports on which an agent has seen an unknown process.
pub fn observe(name: &str, numbers: &[u16]) -> Command {
    let (reason, by) = ("in use".into(), Actor::Leader(LEADER));
    Command::Quarantine { worker: worker(name), ports: ports(numbers), reason, by }
}

/// Lifts the quarantine of ports that an agent has seen closed. `seen` is the table revision that
/// it had when it took its sample.
pub fn clear(name: &str, numbers: &[u16], seen: Revision) -> Command {
    let by = Actor::Leader(LEADER);
    Command::LiftQuarantine { worker: worker(name), ports: ports(numbers), by, seen }
}

/// Quarantines GPUs as an operator.
pub fn quarantine_gpus(name: &str, indexes: &[u32]) -> Command {
    quarantine_gpus_by(name, indexes, None, Actor::Operator)
}

/// Quarantines GPUs on which an agent has seen a problem. The agent has read this UUID for them.
pub fn observe_gpus(name: &str, indexes: &[u32], uuid: &str) -> Command {
    quarantine_gpus_by(name, indexes, Some(uuid), Actor::Leader(LEADER))
}

fn quarantine_gpus_by(name: &str, indexes: &[u32], uuid: Option<&str>, by: Actor) -> Command {
    let uuid = uuid.map(String::from);
    let gpu =
        |index: &u32| SuspectGpu { index: *index, uuid: uuid.clone(), reason: "it is hot".into() };
    Command::QuarantineGpus { worker: worker(name), gpus: indexes.iter().map(gpu).collect(), by }
}

/// Lifts the quarantine of GPUs as an operator.
pub fn lift_gpus(name: &str, indexes: &[u32]) -> Command {
    let (by, seen) = (Actor::Operator, Revision(0));
    Command::LiftGpuQuarantine { worker: worker(name), gpus: indexes.into(), by, seen }
}

/// Lifts the quarantine of GPUs on which an agent sees no problem any more. `seen` is the table
/// revision that it had when it took its sample.
pub fn clear_gpus(name: &str, indexes: &[u32], seen: Revision) -> Command {
    let by = Actor::Leader(LEADER);
    Command::LiftGpuQuarantine { worker: worker(name), gpus: indexes.into(), by, seen }
}

/// Marks exactly these GPUs as used by foreign processes.
pub fn mark_foreign_use(name: &str, indexes: &[u32]) -> Command {
    Command::MarkForeignUse { worker: worker(name), gpus: indexes.into(), under: LEADER }
}

/// Sets the number of voters, which are replaced after a minute.
pub fn size(voters: u32, initial: bool) -> Command {
    Command::SetSizing { sizing: Sizing { voters, replace_after: Millis(60_000) }, initial }
}

/// An empty table at this revision.
pub fn empty_at(revision: u64) -> State {
    State { revision: Revision(revision), ..State::default() }
}

/// The records of a table, by kind. Tests change a record to check that a corrupt snapshot is
/// rejected.
pub struct Parts {
    pub header: Header,
    pub leases: Vec<LeaseRecord>,
    pub workers: Vec<WorkerRecord>,
    pub allocations: Vec<Allocation>,
    pub tombstones: Vec<(InstanceName, Tombstone)>,
    pub others: Vec<Record>,
    pub queue: Vec<QueueRecord>,
    pub vacancies: Vec<Vacancy>,
}

impl Parts {
    pub fn of(state: &State) -> Parts {
        let mut records = state.records();
        let Some(Record::Header(header)) = records.next() else { panic!("the header is missing") };
        let (leases, workers, allocations, tombstones, others, queue, vacancies) =
            Default::default();
        let mut parts =
            Parts { header, leases, workers, allocations, tombstones, others, queue, vacancies };
        for record in records {
            match record {
                Record::Lease(lease) => parts.leases.push(lease),
                Record::Worker(worker) => parts.workers.push(worker),
                Record::Allocation(held) => parts.allocations.push(Allocation::clone(&held)),
                Record::Tombstone(name, tombstone) => parts.tombstones.push((name, tombstone)),
                Record::Queue(record) => parts.queue.push(record),
                Record::Vacancy(vacancy) => parts.vacancies.push(Vacancy::clone(&vacancy)),
                other => parts.others.push(other),
            }
        }
        parts
    }

    /// Rebuilds the state. The header gets the right number of records, so a test can add or remove
    /// some.
    ///
    /// # Errors
    ///
    /// Fails if the [`StateBuilder`] rejects a record or the finished state.
    pub fn restore(self) -> Result<State, String> {
        let mut records = Vec::from_iter(self.leases.into_iter().map(Record::Lease));
        records.extend(self.workers.into_iter().map(Record::Worker));
        records.extend(self.allocations.into_iter().map(|held| Record::Allocation(held.into())));
        records.extend(
            self.tombstones.into_iter().map(|(name, tombstone)| Record::Tombstone(name, tombstone)),
        );
        let is_last = |record: &Record| {
            matches!(
                record,
                Record::RecentSettings { .. } | Record::Unconfirmed(_) | Record::Service(_)
            )
        };
        let (last, lists): (Vec<_>, Vec<_>) = self.others.into_iter().partition(is_last);
        records.extend(lists);
        records.extend(self.queue.into_iter().map(Record::Queue));
        records.extend(self.vacancies.into_iter().map(|vacancy| Record::Vacancy(vacancy.into())));
        records.extend(last);

        let mut builder = StateBuilder::default();
        builder
            .add(Record::Header(Header { record_count: records.len() as u64, ..self.header }))?;
        for record in records {
            builder.add(record)?;
        }
        builder.finish()
    }
}

/// Encodes the records of a state, and rebuilds the state from these bytes.
///
/// # Errors
///
/// Fails if the [`StateBuilder`] rejects a record or the finished state.
pub fn rebuilt(state: &State) -> Result<State, String> {
    let config = bincode::config::standard();
    let mut builder = StateBuilder::default();
    for record in state.records() {
        let bytes = bincode::encode_to_vec(record, config).unwrap();
        let (record, _) = bincode::borrow_decode_from_slice(&bytes, config).unwrap();
        builder.add(record)?;
    }
    builder.finish()
}

/// Sets an advertised address without a check, so that ranges can overlap as they did before 0.8.0.
pub fn force_advertise(state: &mut State, name: &str, address: &str) {
    let old = state.worker(&worker(name)).unwrap();
    let spec = WorkerSpec { advertise_address: address.into(), ..WorkerSpec::clone(&old.spec) };
    state.put_worker(old.with_spec(spec, state.revision));
}

/// Makes a release or a stop one for good.
pub fn for_good(command: Command) -> Command {
    match command {
        Command::Release { name, facts } => Command::ReleaseForGood { name, facts },
        Command::Stop { name, token, reason, kind } => {
            Command::StopForGood { name, token, reason, kind }
        }
        other => panic!("{} cannot be for good", other.kind()),
    }
}

/// Stops this server for a successor that waits on `lease`.
pub fn succeed(name: &str, token: Token, claim: Claim, lease: LeaseId, priority: i32) -> Command {
    Command::Replace(Box::new(Succession {
        name: instance(name),
        token,
        reason: "outdated".into(),
        claim: Arc::new(claim),
        priority,
        lease,
        known: Revision(0),
        instead_of: None,
    }))
}
