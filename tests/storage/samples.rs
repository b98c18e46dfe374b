//! Sample commands, and a table built from them that contains every kind of record.

use std::sync::Arc;

use portwarden_identity::{Principal, Role, Scope};
use portwarden_table::*;

/// The origin of all sample commands.
pub const ORIGIN: Origin =
    Origin { leader: Leader { term: 3, node: 2 }, at: Millis(1_700_000_000_000), caller: None };

pub fn instance(name: &str) -> InstanceName {
    InstanceName::parse(name).unwrap()
}

pub fn worker(name: &str) -> WorkerName {
    WorkerName::parse(name).unwrap()
}

pub fn port(number: u64) -> Port {
    Port::new("port", number).unwrap()
}

pub fn register(name: &str, gpus: u32) -> Command {
    let label = |k, v| (LabelKey::parse(k).unwrap(), LabelValue::parse(v).unwrap());
    let range = |name, first, last| RangeSpec {
        name: RangeName::parse(name).unwrap(),
        first: port(first),
        last: port(last),
    };
    let gpu = |index| GpuSpec {
        index,
        uuid: format!("GPU-{name}-{index}"),
        model: "RTX4090".into(),
        memory_bytes: 24 << 30,
        ..GpuSpec::default()
    };
    Command::RegisterWorker {
        name: worker(name),
        spec: WorkerSpec {
            address: format!("{name}.example"),
            labels: [label("zone", "a"), label("empty", "")].into_iter().collect(),
            ranges: vec![range("service", 40000, 40063), range("ray", 41000, 41999)],
            reserved: [port(40010), port(41005)].into(),
            gpus: (0..gpus).map(gpu).collect(),
            identity: Some(identity(name)),
            ..WorkerSpec::default()
        },
    }
}

fn identity(name: &str) -> WorkerIdentity {
    let (machine_id, boot_id) = (format!("machine-{name}"), "boot".into());
    let cookie = name.bytes().fold(1, |sum, byte| 31 * sum + u64::from(byte));
    WorkerIdentity { machine_id, boot_id, namespace: 4026531840, cookie }
}

/// Registers a worker without an agent.
fn register_unwatched(name: &str) -> Command {
    match register(name, 1) {
        Command::RegisterWorker { name, spec } => {
            Command::RegisterWorker { name, spec: WorkerSpec { identity: None, ..spec } }
        }
        other => other,
    }
}

pub fn claim(name: &str, on: Placement, ports: Ports, gpus: Option<GpuRequest>) -> Claim {
    Claim {
        uid: Uid::parse(&format!("uid-{name}")).unwrap(),
        placement: on,
        ports: [PortRequest { name: PortName::parse("http").ok(), range: None, ports }].into(),
        gpus: gpus.map(Box::new),
        labels: make::labels(&[("app", "llm")]),
        ..make::claim(name, "w")
    }
}

pub fn select(selector: &str, policy: Policy) -> Placement {
    Placement::Select { selector: Selector::parse(selector).unwrap(), policy }
}

fn on(name: &str) -> Placement {
    Placement::Worker(worker(name))
}

fn allocate(claim: Claim) -> Command {
    Command::allocate([claim], Millis(600_000))
}

fn confirm(name: &str, token: u64, handle: Option<Handle>, lease: Option<u64>) -> Command {
    Command::Confirm {
        name: instance(name),
        token: Token(token),
        version: Revision(0),
        liveness: handle.map(|handle| Liveness { boot_id: "boot".into(), handle }),
        lease: lease.map(LeaseId),
    }
}

fn attach(name: &str, token: u64, lease: Option<u64>) -> Command {
    let (name, token, version) = (instance(name), Token(token), Revision(0));
    Command::Attach { name, token, version, lease: lease.map(LeaseId) }
}

fn report(name: &str, token: u64, number: u64) -> Command {
    let (name, token, version) = (instance(name), Token(token), Revision(0));
    Command::ReportConflict {
        name,
        token,
        version,
        port: port(number),
        or_keep: false,
        also_in_use: Vec::new(),
    }
}

fn reclaim(name: &str, token: u64, version: u64, ground: ReclaimReason) -> Command {
    let (name, token, version) = (instance(name), Token(token), Revision(version));
    Command::Reclaim { name, token, version, ground, under: ORIGIN.leader }
}

fn quarantine(name: &str, numbers: &[u64], by: Actor) -> Command {
    let ports = numbers.iter().map(|n| port(*n)).collect();
    Command::Quarantine { worker: worker(name), ports, reason: "seen in use".into(), by }
}

fn lift(name: &str, number: u64, by: Actor, seen: u64) -> Command {
    let (worker, ports) = (worker(name), vec![port(number)]);
    Command::LiftQuarantine { worker, ports, by, seen: Revision(seen) }
}

fn phase(name: &str, phase: WorkerPhase, by: Actor) -> Command {
    Command::SetWorkerPhase { name: worker(name), phase, by }
}

/// Commands that build on each other. Most of them change the table.
pub fn commands() -> Vec<Command> {
    [plain(), lifecycle(), with_known_revision(), gpus()].concat()
}

fn with_known_revision() -> Vec<Command> {
    let late = claim("late", on("w1"), Ports::Count(1), None);
    let claims = [late.into()].into();
    vec![Command::Allocate {
        claims,
        confirm_within: Millis(600_000),
        known: Revision(40),
        options: Default::default(),
    }]
}

/// Commands for GPUs: quarantines, a GPU without a memory size, and a placement policy.
fn gpus() -> Vec<Command> {
    let spread = GpuRequest {
        which: GpuChoice::Count(1, GpuShare::MemoryBytes(1 << 30)),
        policy: Some(Policy::Spread),
        filter: Default::default(),
    };
    let sizeless = match register("w6", 3) {
        Command::RegisterWorker { name, mut spec } => {
            spec.gpus[2].memory_bytes = 0;
            Command::RegisterWorker { name, spec }
        }
        other => other,
    };
    let suspect = |index, uuid: Option<&str>| SuspectGpu {
        index,
        uuid: uuid.map(String::from),
        reason: "it fell off the bus".into(),
    };
    let (w6, leader) = (worker("w6"), Actor::Leader(ORIGIN.leader));
    let quarantine = |gpus, by| Command::QuarantineGpus { worker: w6.clone(), gpus, by };
    let lift = |gpus, by, seen| {
        let seen = Revision(seen);
        Command::LiftGpuQuarantine { worker: w6.clone(), gpus, by, seen }
    };
    vec![
        sizeless,
        allocate(claim("q", on("w6"), Ports::Count(1), Some(spread))),
        quarantine(vec![suspect(0, None), suspect(2, None)], Actor::Operator),
        quarantine(vec![suspect(1, Some("GPU-w6-1"))], leader),
        lift(vec![2], Actor::Operator, 0),
        lift(vec![0, 1], leader, 1),
    ]
}

/// Commands that do not depend on the current leader, and that can be applied twice.
pub fn plain() -> Vec<Command> {
    let shared = |count, bytes| {
        let which = GpuChoice::Count(count, GpuShare::MemoryBytes(bytes));
        Some(GpuRequest::from(which))
    };
    let alone = Some(GpuRequest::from(GpuChoice::indexes([1], GpuShare::Exclusive)));
    let terms = "zone in (a,b),empty=,zone!=c,empty notin (x,y),zone,!none";
    vec![
        register("w1", 2),
        register("w2", 0),
        register("w3", 1),
        allocate(claim("a", on("w1"), Ports::Count(3), shared(2, 4 << 30))),
        allocate(claim("b", on("w1"), Ports::Specific(port(40033), 1), None)),
        allocate(claim("c", select(terms, Policy::Spread), Ports::Contiguous(5), None)),
        allocate(claim("d", select("", Policy::Binpack), Ports::Count(1), shared(1, 1 << 30))),
        allocate(claim("e", on("w3"), Ports::Count(2), None)),
        confirm("a", 4, None, None),
        report("a", 4, 40001),
        Command::Release { name: instance("e"), facts: ReleaseFacts::by_holder(Token(8)) },
        Command::Release { name: instance("b"), facts: ReleaseFacts::by_operator("because") },
        allocate(claim("f", on("w3"), Ports::Count(1), None)),
        allocate(claim("g", on("w1"), Ports::Count(1), alone)),
        quarantine("w2", &[40005, 41001], Actor::Operator),
        lift("w2", 40005, Actor::Operator, 0),
        phase("w2", WorkerPhase::Cordoned, Actor::Operator),
        Command::UpdateWorker {
            name: worker("w3"),
            patch: WorkerPatch { address: Some("moved.example".into()), ..WorkerPatch::default() },
        },
        register("gone", 0),
        Command::RemoveWorker { name: worker("gone"), force: None },
        Command::Checkpoint(Checkpoint::Take),
        Command::Checkpoint(Checkpoint::Compare {
            entry: 20,
            command: 0,
            revision: Revision(18),
            digest: Digest([7; 32]),
        }),
    ]
}

/// Commands for leases, reclaimed allocations and lost workers, all from one leader. The first one
/// gets revision 20.
fn lifecycle() -> Vec<Command> {
    let leader = Actor::Leader(ORIGIN.leader);
    let under = ORIGIN.leader;
    let grant = |ttl_ms| Command::GrantLease { ttl: Millis(ttl_ms) };
    let leased = |name, worker, lease| Claim {
        lease: Some(LeaseId(lease)),
        confirm_within: Some(Millis(30_000)),
        ..claim(name, on(worker), Ports::Count(1), None)
    };
    let one = |name, worker| allocate(claim(name, on(worker), Ports::Count(1), None));
    let gone = |seen, reason: &str| ReclaimReason::Gone {
        identity: identity("w3"),
        seen: Revision(seen),
        reason: reason.into(),
    };
    vec![
        grant(10_000),
        grant(20_000),
        register_unwatched("w4"),
        allocate(leased("h", "w3", 20)),
        confirm("h", 23, Some(Handle::Process { pid: 300, start_ticks: 70_000 }), None),
        allocate(leased("i", "w1", 20)),
        confirm("i", 25, Some(Handle::Cgroup("system.slice/i.scope".into())), Some(20)),
        one("j", "w3"),
        confirm("j", 27, Some(Handle::Container("0123456789abcdef".into())), None),
        attach("i", 25, None),
        allocate(leased("k", "w1", 21)),
        Command::ExpireLease { id: LeaseId(21), under },
        allocate(leased("l", "w4", 20)),
        attach("l", 32, None),
        reclaim("l", 32, 33, ReclaimReason::Unconfirmed),
        grant(86_400_000),
        allocate(leased("m", "w4", 35)),
        Command::RevokeLease { id: LeaseId(35) },
        allocate(claim("n", on("w4"), Ports::Specific(port(40044), 1), None)),
        report("n", 38, 40044),
        one("o", "w3"),
        confirm("o", 40, None, None),
        reclaim("o", 40, 41, gone(41, "its ports were closed")),
        quarantine("w2", &[40006, 40007], leader),
        lift("w2", 40006, leader, 43),
        phase("w2", WorkerPhase::Lost, leader),
        Command::VerifyWorker { name: worker("w1"), by: leader },
        moved("w1", WorkerIdentity { boot_id: "boot-2".into(), ..identity("w1") }),
        register_unwatched("w5"),
        one("p", "w5"),
        Command::RemoveWorker { name: worker("w5"), force: Some("it burned".into()) },
        Command::SetFeatureLevel { level: 1 },
        // After its release, the port of `q` is closing.
        one("q", "w3"),
        Command::Release {
            name: instance("q"),
            facts: ReleaseFacts::by_operator("it is shutting down"),
        },
        Command::Release {
            name: instance("q"),
            facts: ReleaseFacts { ports_closed: true, ..ReleaseFacts::by_holder(Token(60)) },
        },
        // The identity of a worker can change only while the worker is lost.
        phase("w1", WorkerPhase::Lost, leader),
        moved("w1", WorkerIdentity { boot_id: "boot-2".into(), cookie: 4098, ..identity("w1") }),
        phase("w1", WorkerPhase::Lost, leader),
        moved("w1", WorkerIdentity { boot_id: "boot-2".into(), cookie: 4099, ..identity("w1") }),
        access_token("admin", 1),
        access_token("old", 2),
        Command::RevokeAccessToken { name: "old".into() },
    ]
}

fn access_token(name: &str, hash: u8) -> Command {
    let principal = Principal::new(name, Role::Admin, Scope::default()).expect("a valid name");
    let expires_at = Some(Millis(1_800_000_000_000));
    let (principal, hash) = (Arc::new(principal), [hash; 32]);
    Command::CreateAccessToken { principal, hash, expires_at, bootstrap: hash[0] == 1 }
}

fn moved(name: &str, identity: WorkerIdentity) -> Command {
    let patch = WorkerPatch { identity: Some(identity), ..WorkerPatch::default() };
    Command::UpdateWorker { name: worker(name), patch }
}

/// The table after all commands. Its last allocation and lease have callers.
pub fn state() -> State {
    let mut state = state_of(&commands());
    let origin = Origin { caller: Some(caller()), ..ORIGIN };
    let ports = Ports::Count(1);
    let placement = Placement::Worker(worker("w3"));
    let allocate = Command::allocate([claim("team-a-1", placement, ports, None)], Millis(60_000));
    for command in [Command::GrantLease { ttl: Millis(10_000) }, allocate] {
        apply(&mut state, &origin, &command).0.outcome.unwrap();
    }
    state
}

pub fn caller() -> Arc<Principal> {
    let scope = Scope { names: "team-a-".into(), worker: "w3".into() };
    Arc::new(Principal::new("team-a", Role::Scheduler, scope).expect("a valid name"))
}

/// An empty table of the oldest release, so that a new feature level changes no golden bytes.
pub fn empty_state() -> State {
    State::at_level(portwarden_table::FEATURE_LEVEL_MIN)
}

/// The table after these commands.
pub fn state_of(commands: &[Command]) -> State {
    state_after(empty_state(), commands)
}

pub fn state_after(mut state: State, commands: &[Command]) -> State {
    for command in commands {
        apply(&mut state, &ORIGIN, command);
    }
    check_invariants(&state).unwrap();
    state
}
