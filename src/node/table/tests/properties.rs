//! Compares the table with the simple model over random sequences of commands. Few names, workers
//! and ports exist, so that the commands often collide.
//!
//! The test also compares copies of the table: one that was written to a snapshot and loaded, and
//! one that was restored as a new cluster. Both must behave exactly like the original.
//!
//! `PORTWARDEN_CASES` sets the number of sequences, and `PORTWARDEN_SEED` the seed. After a
//! failure, proptest shortens the sequence, and the test prints it with the command that repeats
//! the failure.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};

use super::model::{Held, Host, Model, PortState};
use super::*;

const WORKERS: [&str; 3] = ["w0", "w1", "w2"];
const BOOTS: [&str; 3] = ["b1", "b2", "b3"];
const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
/// Number of sequences with `PORTWARDEN_FULL`. Other runs have a tenth of them by default.
const CASES: u32 = 1000;
/// Maximum number of commands in a sequence.
const STEPS: usize = 90;

/// Results that must occur at least ten times in a full run. Otherwise the test would not cover
/// them.
const RESULTS: [&str; 42] = [
    "worker",
    "removed true",
    "granted",
    "repeated",
    "confirmed",
    "attached",
    "taken",
    "lingers",
    "released true",
    "released false",
    "stopping true",
    "swapped",
    "kept",
    "marked",
    "updated",
    "reclaimed",
    "lease",
    "ended true",
    "ended false",
    "refused AddressTaken",
    "refused AgentReports",
    "refused Collected",
    "refused Deposed",
    "refused IdentityTaken",
    "refused Invalid",
    "refused Leased",
    "refused Lingers",
    "refused NameTaken",
    "refused NoAllocation",
    "refused NoLease",
    "refused NothingFits",
    "refused NotProven",
    "refused PortNotFree",
    "refused PortNotHeld",
    "refused SlotFilled",
    "refused TakenOver",
    "refused UidExpired",
    "refused WorkerInUse",
    "refused WorkerNotReady",
    "refused WouldLose",
    "refused WrongToken",
    "refused WrongVersion",
];

/// Phase changes of allocations, by command, that must occur as often.
const PHASE_CHANGES: [&str; 17] = [
    "confirm: RESERVED, BOUND",
    "confirm: LINGERING, BOUND",
    "report_conflict: BOUND, RESERVED",
    "report_conflict: LINGERING, RESERVED",
    "report_conflict: BOUND, gone",
    "reclaim: RESERVED, LINGERING",
    "reclaim: RESERVED, gone",
    "reclaim: BOUND, gone",
    "reclaim: LINGERING, gone",
    "release: BOUND, LINGERING",
    "release: LINGERING, gone",
    "expire_lease: BOUND, LINGERING",
    "expire_lease: RESERVED, LINGERING",
    "expire_lease: BOUND, gone",
    "update_worker: BOUND, LINGERING",
    "remove_worker: LINGERING, gone",
    "remove_worker: BOUND, gone",
];

/// The version of an allocation that a command contains.
#[derive(Debug, Clone, Copy)]
enum Version {
    Any,
    Present,
    /// The version before the last change.
    Before,
    Wrong,
}

/// Selects an allocation at the time of the command: `name` is an index into the existing ones.
/// `right` tells whether the command contains the correct token.
#[derive(Debug, Clone, Copy)]
struct Target {
    name: usize,
    right: bool,
    version: Version,
}

/// A command whose names, tokens, versions and leases are chosen right before it is applied. A
/// `usize` is an index into the objects that exist at that time. [`SOME`] selects one that does not
/// exist.
#[derive(Debug, Clone)]
enum Op {
    /// A complete command.
    As(Command),
    /// Allocates these claims on a lease. The client chose the uids this many revisions ago; `None`
    /// omits the revision.
    Allocate(Vec<Claim>, Option<usize>, Option<i64>),
    /// Repeats the request of an existing allocation.
    Again(usize),
    Confirm(Target, Option<Liveness>, Option<usize>, Option<bool>),
    Attach(Target, Option<usize>),
    /// Takes an allocation over to the n-th lease. `true` forces that.
    TakeOver(Target, usize, bool),
    /// The first holder of an allocation that was taken over releases it, or takes it to the n-th
    /// lease.
    FormerHolder(Option<usize>),
    /// The runner with this pid collects an allocation on the n-th lease.
    Collect(Target, usize, u32),
    /// Releases an allocation. `true` if the holder has seen its ports closed.
    Release(Target, bool),
    /// The same, and the holder states that the instance has ended.
    ReleaseEnded(Target, bool),
    /// Releases an allocation whose instance may still run. `true` does it by force.
    ReleaseRunning(Target, bool),
    Stop(Target),
    Unlist(Target),
    SetHealth(Target, Option<&'static str>),
    /// Sets the first n ports of an allocation, and a foreign one, as its loopback ports.
    Loopback(Target, usize),
    /// Adopts an instance. `true` if its handle is of the current boot of the worker.
    Adopt(Claim, bool, Option<usize>),
    /// Reports a conflict on the n-th port of an allocation. `None` stands for the port that was
    /// replaced last, or a foreign one. `true` keeps the port if there is no other. The bits of the
    /// number select further ports of the worker that are in use.
    Report(Target, Option<usize>, bool, u32),
    SeenOpen(Target, Leader),
    /// Reports the n-th kept port as closed.
    ClearKept(usize),
    /// Requests the n-th kept port by its number, with this uid. `true` does it under the name of
    /// its last holder.
    ClaimKept(usize, u32, bool),
    Revoke(usize),
    Expire(usize, Leader),
    Miss(Target, Leader),
    /// Reclaims an allocation on evidence. The evidence is this many revisions newer than its last
    /// change; `true` if it comes from the current boot of its worker.
    Gone(Target, i64, bool, Leader),
    /// Reports ports as closed, with evidence that is this many revisions old.
    Clear(&'static str, Vec<u16>, i64, Leader),
    /// Reports GPUs as working, with evidence that is this many revisions old.
    ClearGpus(&'static str, Vec<u32>, i64, Leader),
    /// Starts the agent of a worker with this boot, in the network namespace with this cookie.
    Boot(&'static str, &'static str, u64),
    /// Starts the agent of a lost worker with allocations in a new namespace of the same boot, as
    /// after a restart of its container.
    Restart,
    /// Expires the lease of a bound allocation. This and the next two operations look for an
    /// allocation in the right phase, because a random choice causes their [`PHASE_CHANGES`] too
    /// rarely.
    ExpireBound,
    /// Reclaims a lingering allocation on new evidence.
    ReclaimLingering,
    /// Removes the worker of a lingering allocation by force.
    EvictLingering,
}

impl Op {
    /// Chooses the names, tokens and versions from the current model. `None` if the command makes
    /// no sense.
    fn command(&self, model: &Model) -> Option<Command> {
        // An existing lease if there is one, and sometimes one that does not exist.
        let on = |n: Option<usize>| match n? {
            SOME => Some(LeaseId(1)),
            n => nth(&model.leases, n).copied(),
        };
        let lease = |n| on(Some(n)).unwrap_or(LeaseId(1));
        let later = |revision: u64, by: i64| Revision(revision.saturating_add_signed(by));
        let in_phase = |phase| model.held.values().filter(move |held| held.phase == phase);
        Some(match self {
            Op::As(command) => command.clone(),
            Op::Allocate(claims, lease, ago) => {
                let on = on(*lease);
                let leased = |c: &Claim| Claim { lease: on, ..c.clone() };
                let known = ago.map_or(0, |ago| later(model.revision, -ago).0);
                allocate_knowing(known, &claims.iter().map(leased).collect::<Vec<_>>())
            }
            Op::Again(name) => allocate(&[model.held.get(&pick(model, *name))?.claim.clone()]),
            Op::Confirm(target, liveness, lease, is_ready) => {
                let (name, token, version) = target.choose(model);
                let plain =
                    confirm_with(name.as_str(), token, version.0, liveness.clone(), on(*lease));
                with_readiness(plain, *is_ready)
            }
            Op::Attach(target, to) => {
                let (name, token, version) = target.choose(model);
                attach(name.as_str(), token, version.0, on(*to))
            }
            Op::TakeOver(target, to, force) => {
                let (name, token, _) = target.choose(model);
                take_over(name.as_str(), token, lease(*to), *force)
            }
            Op::Collect(target, to, pid) => {
                let (name, token, _) = target.choose(model);
                collect(name.as_str(), token, lease(*to), *pid)
            }
            Op::FormerHolder(to) => {
                let held = model.held.values().find(|held| held.taken_from.is_some())?;
                let (name, token) = (held.claim.name.as_str(), Token(held.first_token));
                to.map_or(release(name, token), |to| take_over(name, token, lease(to), true))
            }
            Op::Release(target, false) => {
                let (name, token, _) = target.choose(model);
                release(name.as_str(), token)
            }
            Op::Release(target, true) => {
                let (name, token, _) = target.choose(model);
                release_closed(name.as_str(), token)
            }
            Op::ReleaseEnded(target, closed) => {
                let (name, token, _) = target.choose(model);
                release_ended(name.as_str(), token, *closed)
            }
            Op::SeenOpen(target, under) => {
                let (name, token, version) = target.choose(model);
                Command::MarkSeenOpen { name, token, version, under: *under }
            }
            Op::ClearKept(n) => {
                let (on, number, _) = nth_kept(model, *n)?;
                clear(on.as_str(), &[number], Revision(model.revision))
            }
            Op::ClaimKept(n, uid, is_own) => {
                let (on, number, name) = nth_kept(model, *n)?;
                let name = if *is_own { name.as_str() } else { "sibling" };
                allocate(&[claim(name, on.as_str()).uid(&format!("u{uid}")).specific(number)])
            }
            Op::ReleaseRunning(target, forced) => {
                let (name, token, _) = target.choose(model);
                if *forced {
                    force(name.as_str(), "stuck")
                } else {
                    release_may_run(name.as_str(), token)
                }
            }
            Op::Stop(target) => {
                let (name, token, _) = target.choose(model);
                stop(name.as_str(), token, "enough")
            }
            Op::Unlist(target) => {
                let (name, token, _) = target.choose(model);
                unlist(name.as_str(), token)
            }
            Op::SetHealth(target, failure) => {
                let (name, token, _) = target.choose(model);
                set_health(name.as_str(), token, *failure)
            }
            Op::Loopback(target, count) => {
                let (name, token, _) = target.choose(model);
                let own = model.held.get(&name).into_iter().flat_map(|held| held.ports.concat());
                set_loopback_ports(
                    name.as_str(),
                    token,
                    &Vec::from_iter(own.take(*count).chain([1])),
                )
            }
            Op::Adopt(claim, here, lease) => {
                let Placement::Worker(name) = &claim.placement else { return None };
                let identity = model.workers.get(name).and_then(|host| host.spec.identity.as_ref());
                let boot = match identity {
                    Some(identity) if *here => &identity.boot_id,
                    _ => "b9",
                };
                allocate_knowing(1, &[Claim { lease: on(*lease), ..claim.clone().adopts(boot) }])
            }
            Op::Report(target, which, or_keep, bits) => {
                let (name, token, version) = target.choose(model);
                let held = model.held.get(&name)?;
                let number = match (which, &held.last) {
                    (Some(i), _) => *held.ports.concat().iter().cycle().nth(*i)?,
                    (None, Some(LastChange { kind: ChangeKind::Swapped { port }, .. })) => *port,
                    (None, _) => 41005,
                };
                let ports = model.workers[&held.worker].ports.keys().zip((0..32).cycle());
                let listed = ports.filter(|(_, bit)| bits >> bit & 1 == 1);
                let listed: Vec<u16> = listed.map(|(number, _)| *number).collect();
                report_many(name.as_str(), token, version.0, number, *or_keep, &listed)
            }
            Op::Revoke(n) => revoke(lease(*n)),
            Op::Expire(n, under) => Command::ExpireLease { id: lease(*n), under: *under },
            Op::Miss(target, under) => {
                let (name, token, version) = target.choose(model);
                let (ground, under) = (ReclaimReason::Unconfirmed, *under);
                Command::Reclaim { name, token, version, ground, under }
            }
            Op::Gone(target, seen, here, under) => {
                let (name, token, version) = target.choose(model);
                let held = model.held.get(&name)?;
                let identity = model.workers[&held.worker].spec.identity.clone();
                let identity = match identity {
                    Some(identity) if *here => identity,
                    _ => booted("b9"),
                };
                let ground = gone(identity, later(held.version, *seen));
                Command::Reclaim { name, token, version, ground, under: *under }
            }
            Op::Clear(on, numbers, ago, under) => Command::LiftQuarantine {
                worker: worker(on),
                ports: ports(numbers),
                by: Actor::Leader(*under),
                seen: later(model.revision, -ago),
            },
            Op::ClearGpus(on, gpus, ago, under) => Command::LiftGpuQuarantine {
                worker: worker(on),
                gpus: gpus.clone(),
                by: Actor::Leader(*under),
                seen: later(model.revision, -ago),
            },
            Op::Restart => {
                let runs_on = |name: &WorkerName| {
                    model.held.values().any(|h| h.worker == *name && h.phase == Phase::Bound)
                };
                let away =
                    |host: &Host| matches!(host.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
                let (name, host) =
                    model.workers.iter().find(|(name, host)| away(host) && runs_on(name))?;
                let present = host.spec.identity.clone()?;
                reboot(name.as_str(), WorkerIdentity { cookie: present.cookie + 1, ..present })
            }
            Op::ExpireBound => {
                let id = in_phase(Phase::Bound).find_map(|held| held.lease)?;
                Command::ExpireLease { id, under: LEADER }
            }
            Op::ReclaimLingering => {
                let name = model.held.values().position(|held| held.phase == Phase::Lingering)?;
                let target = Target { name, right: true, version: Version::Present };
                Op::Gone(target, 0, true, LEADER).command(model)?
            }
            Op::EvictLingering => {
                evict(in_phase(Phase::Lingering).next()?.worker.as_str(), "burned")
            }
            Op::Boot(on, boot, cookie) => {
                reboot(on, WorkerIdentity { cookie: *cookie, ..identity(on, boot) })
            }
        })
    }
}

/// Smaller indexes select an existing object, if there is any. This one selects none.
const SOME: usize = 24;

fn nth<K, V>(map: &BTreeMap<K, V>, n: usize) -> Option<&K> {
    (n < SOME).then(|| map.keys().nth(n % map.len().max(1))).flatten()
}

/// A kept port with its worker and its last holder.
fn nth_kept(model: &Model, n: usize) -> Option<(&WorkerName, u16, &InstanceName)> {
    let kept = model.workers.iter().flat_map(|(worker, host)| {
        host.ports.iter().filter_map(move |(number, (_, slot))| match slot {
            PortState::Kept(_, name, _) => Some((worker, *number, name)),
            _ => None,
        })
    });
    kept.cycle().nth(n)
}

fn pick(model: &Model, n: usize) -> InstanceName {
    nth(&model.held, n).cloned().unwrap_or_else(|| instance("nobody"))
}

impl Target {
    fn choose(self, model: &Model) -> (InstanceName, Token, Revision) {
        let name = pick(model, self.name);
        let Some(held) = model.held.get(&name) else { return (name, Token(1), Revision(0)) };
        let version = match (self.version, &held.last) {
            (Version::Any, _) => 0,
            (Version::Present, _) => held.version,
            (Version::Before, Some(last)) => last.from.0,
            (Version::Before, None) => held.version - 1,
            (Version::Wrong, _) => held.version + 1,
        };
        (name, Token(held.token + u64::from(!self.right)), Revision(version))
    }
}

/// The identity of a machine. Different machines have different boot ids.
fn identity(machine: &str, boot: &str) -> WorkerIdentity {
    WorkerIdentity { machine_id: machine.into(), ..booted(&format!("{boot} of {machine}")) }
}

fn any_spec() -> impl Strategy<Value = WorkerSpec> {
    let shapes = select(vec![
        ranges(&[("s", 40000, 40007), ("r", 41000, 41005)]),
        ranges(&[("r", 41000, 41005), ("s", 40000, 40007)]),
        ranges(&[("s", 40000, 40009)]),
        ranges(&[("s", 40000, 40005), ("r", 41000, 41003)]),
        ranges(&[("s", 40001, 40007), ("r", 41000, 41005)]),
        // This range crosses the boundary of a block of port slots.
        ranges(&[("s", 39995, 40006), ("r", 41000, 41005)]),
    ]);
    let gpus = select(vec![vec![], vec![8], vec![8, 8], vec![4, 8, 12], vec![8, 0]]);
    let known = proptest::bool::weighted(0.15);
    let boot = (select(&WORKERS[..]), select(&BOOTS[..]), 7..9u64);
    let agent = proptest::option::weighted(0.2, boot);
    let some = (any::<bool>(), any::<bool>(), any::<bool>());
    let address = select(vec!["127.0.0.1", "127.0.0.1", "10.0.0.1", "10.0.0.2", "::FFFF:10.0.0.1"]);
    let address = (address, select(vec!["", "", "", "", "", "10.0.0.2", "203.0.113.5"]));
    let sizes = (select(vec![0, 0, 150]), select(vec![4, 8, 8]));
    (shapes, gpus, some, known, agent, address, sizes).prop_map(
        |(shape, gpus, (reserve, zone, reverse), known, agent, address, (percent, memory_gib))| {
            with(spec(&[], &gpus), |s| {
                s.gpu_overcommit_percent = percent;
                s.memory_bytes = memory_gib * GIB;
                (s.address, s.advertise_address) = (address.0.into(), address.1.into());
                s.ranges = shape;
                if let (true, Some(gpu)) = (known, s.gpus.first_mut()) {
                    gpu.uuid = "GPU-0".into();
                }
                if let (true, Some(gpu)) = (reserve, s.gpus.first_mut()) {
                    gpu.resident_bytes = 3 * GIB;
                }
                if reverse {
                    s.gpus.reverse();
                }
                if reserve {
                    s.reserved = [port(40002), port(41003)].into();
                }
                if zone {
                    s.labels = labels(&[("zone", "a")]);
                }
                s.identity = agent.map(|(machine, boot, namespace)| WorkerIdentity {
                    namespace,
                    ..identity(machine, boot)
                });
            })
        },
    )
}

fn any_port() -> impl Strategy<Value = u16> {
    prop_oneof![40000..40010u16, 41000..41006u16]
}

fn any_claim() -> impl Strategy<Value = Claim> {
    let placement = prop_oneof![
        2 => select(&WORKERS[..]).prop_map(|w| Placement::Worker(worker(w))),
        3 => (select(vec!["", "zone=a", "zone!=a", "zone"]), any::<bool>()).prop_map(|(s, spread)| {
            let policy = if spread { Policy::Spread } else { Policy::Binpack };
            Placement::Select { selector: Selector::parse(s).unwrap(), policy }
        }),
    ];
    let one = prop_oneof![
        4 => (1..3u32).prop_map(Ports::Count),
        2 => (2..4u32).prop_map(Ports::Contiguous),
        2 => (any_port(), 1..3u32).prop_map(|(n, count)| Ports::Specific(port(n), count)),
    ];
    let request = (select(vec![None, None, Some("s"), Some("r")]), one)
        .prop_map(|(r, ports)| PortRequest { name: None, range: r.map(range), ports });
    let share = || {
        prop_oneof![
            (1..9u64).prop_map(|gib| GpuShare::MemoryBytes(gib * GIB)),
            Just(GpuShare::Exclusive),
        ]
    };
    let which = prop_oneof![
        (1..3u32, share()).prop_map(|(n, share)| GpuChoice::Count(n, share)),
        proptest::collection::btree_map(0..3u32, share(), 1..3)
            .prop_map(|shares| GpuChoice::Indexes(shares.into_iter().collect())),
    ];
    let gpus = proptest::option::weighted(
        0.3,
        (which, select(vec![None, None, Some(Policy::Binpack), Some(Policy::Spread)]))
            .prop_map(|(which, policy)| GpuRequest { policy, ..which.into() }),
    );
    (
        // Most uids are unique. Otherwise nearly all requests would soon use the uid of an ended
        // allocation.
        (select(&NAMES[..]), prop_oneof![1 => 1..3u32, 4 => 3..1000u32]),
        placement,
        proptest::collection::vec(request, 0..3),
        gpus,
        select(vec![0, 0, 0, 1, 3]),
        proptest::bool::weighted(0.2),
    )
        .prop_map(|((name, uid), placement, ports, gpus, memory_gib, bound)| {
            with(claim(name, "w0").uid(&format!("u{uid}")), |c| {
                (c.placement, c.ports, c.gpus, c.bound) =
                    (placement, ports.into(), gpus.map(Box::new), bound);
                c.memory_bytes = memory_gib * GIB;
            })
        })
}

/// A claim that names its worker, its port and its GPU.
fn any_adoption() -> impl Strategy<Value = Claim> {
    let gpu = proptest::option::of(0..2u32);
    (any_claim(), select(&WORKERS[..]), any_port(), gpu).prop_map(|(other, on, number, gpu)| {
        let asked = claim(other.name.as_str(), on).uid(other.uid.as_str()).specific(number);
        let whole = |index| GpuChoice::indexes([index], GpuShare::Exclusive);
        gpu.map(whole).into_iter().fold(asked, Ask::gpus)
    })
}

fn any_target() -> impl Strategy<Value = Target> {
    let version = prop_oneof![
        6 => Just(Version::Any),
        4 => Just(Version::Present),
        3 => Just(Version::Before),
        1 => Just(Version::Wrong),
    ];
    let right = proptest::bool::weighted(0.92);
    (0..=SOME, right, version).prop_map(|(name, right, version)| Target { name, right, version })
}

/// An allocation whose current version the leader has mostly seen.
fn any_judged() -> impl Strategy<Value = Target> {
    let version = |of_now| if of_now { Version::Present } else { Version::Before };
    (any_target(), proptest::bool::weighted(0.9))
        .prop_map(move |(target, of_now)| Target { version: version(of_now), ..target })
}

fn any_leader() -> impl Strategy<Value = Leader> {
    prop_oneof![9 => Just(LEADER), 1 => Just(DEPOSED)]
}

fn any_handle() -> impl Strategy<Value = Option<Liveness>> {
    let boots = (select(&WORKERS[..]), select(&BOOTS[..]), 7..9u32);
    let handle =
        boots.prop_map(|(machine, boot, pid)| process(&identity(machine, boot).boot_id, pid));
    prop_oneof![Just(None), handle]
}

/// Commands of operators and agents that concern workers.
fn any_worker_op() -> impl Strategy<Value = Op> {
    use WorkerPhase::*;
    let host = || select(&WORKERS[..]);
    let some_ports = || proptest::collection::vec(any_port(), 1..4);
    let patch = any_spec().prop_map(|s| WorkerPatch {
        address: Some(s.address),
        advertise_address: Some(s.advertise_address),
        ranges: Some(s.ranges),
        reserved: Some(s.reserved),
        gpus: Some(s.gpus),
        ..WorkerPatch::default()
    });
    let set = |(w, phase, by)| Op::As(Command::SetWorkerPhase { name: worker(w), phase, by });
    let operator = Just(Actor::Operator);
    let leader = || any_leader().prop_map(Actor::Leader);
    let seen = |(w, numbers, by): (_, Vec<u16>, _)| {
        let (worker, ports) = (worker(w), ports(&numbers));
        Op::As(Command::Quarantine { worker, ports, reason: "in use".into(), by })
    };
    let some_gpus = || proptest::collection::vec(0..3u32, 1..3);
    let bad = |(w, gpus, uuid): (_, Vec<u32>, _)| Op::As(observe_gpus(w, &gpus, uuid));
    let verified = |(w, by)| Op::As(Command::VerifyWorker { name: worker(w), by });
    prop_oneof![
        3 => (host(), any_spec()).prop_map(|(w, spec)| Op::As(register(w, spec))),
        3 => (host(), patch).prop_map(|(w, patch)| Op::As(update(w, patch))),
        4 => (host(), select(&BOOTS[..]), 0..5u64)
            .prop_map(|(w, boot, cookie)| Op::Boot(w, boot, cookie)),
        14 => Just(Op::Restart),
        3 => Just(Op::EvictLingering),
        2 => (host(), select(vec![Ready, Ready, Cordoned, Draining]), operator).prop_map(set),
        5 => (host(), select(vec![Ready, Ready, Ready, Lost]), leader()).prop_map(set),
        3 => (host(), leader()).prop_map(verified),
        1 => (0..FEATURE_LEVEL + 2).prop_map(|level| Op::As(Command::SetFeatureLevel { level })),
        1 => (select(vec![1, 3]), any::<bool>()).prop_map(|(n, initial)| Op::As(size(n, initial))),
        1 => host().prop_map(|w| Op::As(remove(w))),
        2 => host().prop_map(|w| Op::As(evict(w, "burned"))),
        2 => (host(), some_ports()).prop_map(|(w, ports)| Op::As(quarantine(w, &ports))),
        3 => (host(), some_ports(), leader()).prop_map(seen),
        5 => (host(), some_ports()).prop_map(|(w, ports)| Op::As(lift(w, &ports))),
        4 => (host(), some_ports(), -1..6i64, any_leader())
            .prop_map(|(w, ports, ago, under)| Op::Clear(w, ports, ago, under)),
        1 => (host(), some_gpus()).prop_map(|(w, gpus)| Op::As(quarantine_gpus(w, &gpus))),
        2 => (host(), some_gpus(), select(vec!["", "", "GPU-0"])).prop_map(bad),
        2 => (host(), some_gpus()).prop_map(|(w, gpus)| Op::As(lift_gpus(w, &gpus))),
        3 => (host(), proptest::collection::vec(0..4_u32, 0..3))
            .prop_map(|(w, gpus)| Op::As(mark_foreign_use(w, &gpus))),
        2 => (host(), some_gpus(), -1..6i64, any_leader())
            .prop_map(|(w, gpus, ago, under)| Op::ClearGpus(w, gpus, ago, under)),
    ]
}

/// Makes a claim compete for the only slot. It keeps only its ports, because the model has neither
/// a clock nor vacancies; [`queue_model`] covers these.
fn in_slot(claim: Claim) -> Claim {
    let claim = Claim { gpus: None, cpus: 0, memory_bytes: 0, ..claim };
    Claim { name: instance(&format!("slot.{}", claim.name)), slot: Some(instance("slot")), ..claim }
}

/// Makes a claim that of a `run`, whose grant must be collected.
fn of_run(claim: Claim) -> Claim {
    let name = instance(&format!("run.{}", claim.name));
    Claim { name, holder: Holder::Run(crate::testing::make::runner(1)), bound: false, ..claim }
}

fn for_handover(claim: Claim) -> Claim {
    Claim { holder: Holder::Handover, ..of_run(claim) }
}

/// Commands of clients, and the reclaims by the leader.
fn any_holder_op() -> impl Strategy<Value = Op> {
    let lease = || proptest::option::weighted(0.6, 0..=SOME);
    let ago = || proptest::option::of(0..20i64);
    prop_oneof![
        20 => (any_claim(), lease(), ago()).prop_map(|(c, on, ago)| Op::Allocate(vec![c], on, ago)),
        4 => (proptest::collection::vec(any_claim(), 2..4), lease(), ago())
            .prop_map(|(gang, on, ago)| Op::Allocate(gang, on, ago)),
        2 => (0..=SOME).prop_map(Op::Again),
        7 => (any_target(), any_handle(), lease(), proptest::option::weighted(0.3, any::<bool>()))
            .prop_map(|(target, how, on, is_ready)| Op::Confirm(target, how, on, is_ready)),
        3 => (any_target(), lease()).prop_map(|(target, to)| Op::Attach(target, to)),
        3 => (any_target(), 0..=SOME, any::<bool>())
            .prop_map(|(target, to, force)| Op::TakeOver(target, to, force)),
        6 => lease().prop_map(Op::FormerHolder),
        3 => (any_claim(), lease())
            .prop_map(|(claim, on)| Op::Allocate(vec![of_run(claim)], on, None)),
        2 => any_claim().prop_map(|claim| Op::Allocate(vec![for_handover(claim)], None, None)),
        2 => (any_target(), 0..=SOME, 1..3u32)
            .prop_map(|(target, to, pid)| Op::Collect(target, to, pid)),
        3 => (any_claim(), lease())
            .prop_map(|(claim, on)| Op::Allocate(vec![in_slot(claim)], on, None)),
        3 => (any_target(), any::<bool>()).prop_map(|(target, closed)| Op::Release(target, closed)),
        1 => select(&NAMES[..]).prop_map(|n| Op::As(force_now(n, "stuck"))),
        3 => (any_target(), any::<bool>())
            .prop_map(|(target, forced)| Op::ReleaseRunning(target, forced)),
        2 => any_target().prop_map(Op::Stop),
        2 => any_target().prop_map(Op::Unlist),
        2 => (any_target(), select(vec![None, Some("503"), Some("no response")]))
            .prop_map(|(target, failure)| Op::SetHealth(target, failure)),
        2 => (any_target(), 0..3usize).prop_map(|(target, count)| Op::Loopback(target, count)),
        4 => (any_adoption(), proptest::bool::weighted(0.9), lease())
            .prop_map(|(claim, here, on)| Op::Adopt(claim, here, on)),
        8 => (
            any_target(),
            proptest::option::weighted(0.8, 0..6usize),
            proptest::bool::weighted(0.2),
            prop_oneof![Just(0), any::<u32>()],
        )
            .prop_map(|(target, which, or_keep, bits)| Op::Report(target, which, or_keep, bits)),
        1 => (any_target(), any::<bool>())
            .prop_map(|(target, closed)| Op::ReleaseEnded(target, closed)),
        1 => (any_judged(), any_leader()).prop_map(|(target, under)| Op::SeenOpen(target, under)),
        3 => (0..2usize).prop_map(Op::ClearKept),
        3 => (0..2usize, 3..1000u32, proptest::bool::weighted(0.7))
            .prop_map(|(n, uid, is_own)| Op::ClaimKept(n, uid, is_own)),
        3 => Just(Op::As(grant_lease(1_000))),
        1 => (0..=SOME).prop_map(Op::Revoke),
        2 => (0..=SOME, any_leader()).prop_map(|(n, under)| Op::Expire(n, under)),
        3 => Just(Op::ExpireBound),
        1 => Just(Op::ReclaimLingering),
        4 => (any_judged(), any_leader()).prop_map(|(target, under)| Op::Miss(target, under)),
        6 => (any_judged(), -1..9i64, proptest::bool::weighted(0.9), any_leader())
            .prop_map(|(target, seen, here, under)| Op::Gone(target, seen, here, under)),
    ]
}

fn any_op() -> impl Strategy<Value = Op> {
    prop_oneof![5 => any_holder_op(), 2 => any_worker_op()]
}

/// The result without its details, in the words of the model.
fn short_result(outcome: &Result<Outcome, Refusal>) -> String {
    let described = answer(outcome);
    let two = ["refused", "removed", "released", "ended", "stopping"]
        .iter()
        .any(|kind| described.starts_with(kind));
    described.split(' ').take(if two { 2 } else { 1 }).collect::<Vec<_>>().join(" ")
}

/// True if the response contains exactly the objects that the table has, or had before the command.
fn is_in_table(
    command: &Command,
    outcome: &Result<Outcome, Refusal>,
    before: &State,
    after: &State,
) -> bool {
    let names: Vec<&InstanceName> = match command {
        Command::Allocate { claims, .. } => claims.iter().map(|c| &c.name).collect(),
        Command::Confirm { name, .. }
        | Command::ConfirmReadiness { name, .. }
        | Command::Attach { name, .. }
        | Command::TakeOver { name, .. }
        | Command::Collect { name, .. }
        | Command::Reclaim { name, .. }
        | Command::Release { name, .. }
        | Command::Stop { name, .. }
        | Command::Unlist { name, .. }
        | Command::SetHealth { name, .. }
        | Command::MarkSeenOpen { name, .. }
        | Command::ReportConflict { name, .. } => vec![name],
        _ => vec![],
    };
    let given: Vec<&Arc<Allocation>> = match outcome {
        Ok(Outcome::Worker(worker)) => return after.worker(&worker.name) == Some(worker),
        Ok(Outcome::Allocated { allocations, .. }) => allocations.iter().collect(),
        Ok(Outcome::Lease(lease)) => return after.lease(lease.id) == Some(lease),
        Ok(Outcome::LeaseEnded(Some(lease))) => return before.lease(lease.id) == Some(lease),
        Ok(
            Outcome::Confirmed(a)
            | Outcome::Attached(a)
            | Outcome::TakenOver(a)
            | Outcome::Lingers(a)
            | Outcome::SeenOpen(a)
            | Outcome::Updated(a)
            | Outcome::Swapped(a),
        ) => vec![a],
        // The stop of an uncollected handover ends it.
        Ok(Outcome::Stopping(None)) => return after.allocation(names[0]).is_none(),
        Ok(Outcome::Released(a) | Outcome::Stopping(a)) => a.iter().collect(),
        Ok(Outcome::Reclaimed { allocation, .. } | Outcome::NotSwapped { allocation, .. }) => {
            vec![allocation]
        }
        Ok(Outcome::FeatureLevel(level)) => return after.feature_level == *level,
        Ok(Outcome::Sizing(sizing)) => return after.sizing() == Some(*sizing),
        Ok(
            Outcome::WorkerRemoved { .. }
            | Outcome::LeaseEnded(None)
            | Outcome::CheckpointLogged
            | Outcome::CredentialsConfirmed
            | Outcome::ServiceDeleted
            | Outcome::Waiting(_)
            | Outcome::Cancelled
            | Outcome::VacancyEnded
            | Outcome::Dispatched
            | Outcome::QuotaSet
            | Outcome::LoopbackPortsSet
            | Outcome::Clock(_)
            | Outcome::AccessToken(_)
            | Outcome::Certificates { .. }
            | Outcome::AccessTokenRevoked { .. },
        )
        | Err(_) => {
            return true;
        }
    };
    let known = |name| after.allocation(name).or_else(|| before.allocation(name));
    names.into_iter().filter_map(known).eq(given)
}

/// Describes all phase changes of allocations that the command caused.
fn phase_changes(command: &Command, before: &State, after: &State) -> Vec<String> {
    let phase = |a: Option<&Arc<Allocation>>| a.map_or("gone", |a| a.phase().name());
    let phase_change = |a: &Arc<Allocation>| {
        let (from, to) = (phase(Some(a)), phase(after.allocation(a.name())));
        (from != to).then(|| format!("{}: {from}, {to}", command.kind()))
    };
    before.allocations_after(None).filter_map(phase_change).collect()
}

/// Converts the table into the form of the model.
fn shown(state: &State) -> Model {
    let why = |tombstone: &Tombstone| match &tombstone.why {
        ReleaseReason::ByHolder => "released",
        ReleaseReason::Forced { .. } => "forced",
        ReleaseReason::Reclaimed { cause, .. } => cause.name(),
    };
    let worker = |w: &Arc<Worker>| (w.name.clone(), host(w));
    let allocation = |a: &Arc<Allocation>| (a.name().clone(), held(state, a));
    Model {
        revision: state.revision.0,
        workers: state.workers_after(None).map(worker).collect(),
        held: state.allocations_after(None).map(allocation).collect(),
        leases: state.leases_after(None).map(|lease| (lease.id, lease.ttl)).collect(),
        gone: state.tombstones().map(|(name, gone)| (name.clone(), why(gone))).collect(),
        ended: Default::default(),
        oldest: 0,
        sizing: state.sizing(),
    }
}

fn held(state: &State, a: &Allocation) -> Held {
    let mut ports = vec![vec![]; a.claim.ports.len()];
    a.ports.iter().for_each(|p| ports[usize::from(p.request)].push(p.number));
    Held {
        claim: Claim::clone(&a.claim),
        worker: a.worker.clone(),
        ports,
        gpus: a.gpus.iter().map(|g| g.index).collect(),
        token: a.token.0,
        first_token: a.grant.token.0,
        granted: a.grant.gang.0,
        taken_from: a.taken_from.map(|token| token.0),
        version: a.version.0,
        phase: a.phase(),
        confirmed: a.is_confirmed(),
        lease: a.lease(),
        liveness: a.liveness().cloned(),
        last: a.last_change.clone(),
        swaps: a.conflicts.swaps,
        draining: a.draining.is_some(),
        stop: a.stop.as_ref().map(|stop| stop.cause),
        unhealthy: a.unhealthy.as_ref().map(|mark| (mark.reason.clone(), mark.starting)),
        seen_open: a.observed.seen_open,
        uncollected: a.is_uncollected(),
        runner: a.runner().cloned().map(Arc::new),
        loopback: a.observed.loopback_ports.iter().copied().collect(),
        silent: a.observed.worker_lost
            && state.worker(&a.worker).unwrap().phase != WorkerPhase::Lost,
    }
}

/// Converts a worker. The time of release is left out; the order in which ports are allocated shows
/// it.
fn host(w: &Worker) -> Host {
    let slot = |pool: &Pool, number: u16| match pool.taken(number) {
        None => PortState::Free(0),
        Some(PortUnavailable::Held(_)) => PortState::Held,
        Some(PortUnavailable::Reserved) => PortState::Reserved,
        Some(PortUnavailable::Closing) => PortState::Closing(pool.closing_since(number).unwrap().0),
        Some(PortUnavailable::Kept(name)) => PortState::Kept(
            pool.closing_since(number).unwrap().0,
            name,
            pool.is_seen_closed(number),
        ),
        Some(taken @ (PortUnavailable::Unmanaged | PortUnavailable::OutOf(_))) => {
            panic!("{number}: {taken:?}")
        }
        Some(PortUnavailable::Quarantined(_)) => {
            let (_, quarantine) = pool.quarantines().find(|(n, _)| *n == number).unwrap();
            PortState::Quarantined(quarantine.source, quarantine.since.0)
        }
    };
    let ports = w.pools.iter().flat_map(|pool| {
        (pool.first()..=pool.last()).map(move |n| (n, (pool.name.clone(), slot(pool, n))))
    });
    Host {
        spec: WorkerSpec::clone(&w.spec),
        phase: w.phase,
        wanted: w.phase_before,
        created: w.created.0,
        booted: w.booted.0,
        ports: ports.collect(),
        past: w.past.iter().map(|(n, past)| (*n, remembered(past))).collect(),
        bad_gpus: w.gpu_quarantines().map(|(index, q)| (index, (q.source, q.since.0))).collect(),
        foreign: w.foreign_use.clone(),
        clock: 0,
    }
}

fn remembered(past: &PastPortState) -> PortState {
    match past {
        PastPortState::Freed => PortState::Free(0),
        PastPortState::Closing(since) => PortState::Closing(since.0),
        PastPortState::Quarantined(q) => PortState::Quarantined(q.source, q.since.0),
    }
}

/// The steps before which the whole table is copied or restored.
#[derive(Debug, Clone, Copy)]
struct CopySteps {
    /// The test builds a second table from a snapshot, and applies all further commands to both.
    snapshot: usize,
    /// The test restores the model and all tables as a new cluster.
    restore: usize,
}

/// Applies a sequence to the table and to the model, and compares them after each command.
fn agree(
    ops: &[Op],
    copy_steps: CopySteps,
    seen: &RefCell<BTreeMap<String, u32>>,
) -> Result<(), TestCaseError> {
    let (mut model, mut state) = (Model::default(), State::default());
    let mut copy: Option<State> = None;
    for (i, op) in ops.iter().enumerate() {
        if i == copy_steps.restore {
            model.restored();
            state = state.restored(Millis(0));
            copy = copy.as_ref().map(|copy| copy.restored(Millis(0)));
        }
        if i == copy_steps.snapshot {
            copy = Some(rebuilt(&state).map_err(TestCaseError::fail)?);
        }
        let Some(command) = op.command(&model) else { continue };
        if command.validate().is_err() {
            continue;
        }
        let before = state.clone();
        let (applied, events) = apply(&mut state, &ORIGIN, &command);
        let expected = match (model.apply(&command), &applied.outcome) {
            (Err("NothingFits"), Ok(Outcome::Allocated { allocations: gang, .. }))
                if gang.len() > 1 =>
            {
                model.follow(gang)
            }
            (expected, _) => expected,
        };
        let expected = expected.map_or_else(|why| format!("refused {why}"), String::from);
        prop_assert_eq!(short_result(&applied.outcome), &*expected, "step {}: {:?}", i, command);
        prop_assert!(
            is_in_table(&command, &applied.outcome, &before, &state),
            "step {i}: {command:?}"
        );
        prop_assert_eq!(shown(&state), model.shown(), "step {}: {:?}", i, command);
        prop_assert_eq!(events.is_empty(), before == state, "step {}: {:?}", i, command);
        check_invariants(&state).map_err(TestCaseError::fail)?;
        if let Some(copy) = &mut copy {
            prop_assert_eq!(&apply(copy, &ORIGIN, &command), &(applied, events));
            prop_assert_eq!(digest(copy), digest(&state));
            prop_assert_eq!(&*copy, &state);
            check_invariants(copy).map_err(TestCaseError::fail)?;
        }
        let kinds = std::iter::once(expected).chain(phase_changes(&command, &before, &state));
        kinds.for_each(|kind| *seen.borrow_mut().entry(kind).or_default() += 1);
    }
    Ok(())
}

pub(super) fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |n| n.parse().expect("a number"))
}

/// The number of sequences of a test that has `full` of them with `PORTWARDEN_FULL`.
pub(super) fn cases(full: u32) -> u32 {
    let default = if std::env::var_os("PORTWARDEN_FULL").is_some() { full } else { full / 10 };
    number("PORTWARDEN_CASES", default.into()) as u32
}

pub(super) fn runner(full: u32) -> TestRunner {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number("PORTWARDEN_SEED", 1).to_le_bytes());
    let config = Config { cases: cases(full), failure_persistence: None, ..Config::default() };
    TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
}

#[test]
fn table_agrees_with_model_and_restored_copies() {
    let (seed, cases) = (number("PORTWARDEN_SEED", 1), cases(CASES));
    let seen = RefCell::default();
    let first = WORKERS.map(|w| {
        (any_spec(), any::<bool>()).prop_map(move |(spec, agent)| {
            let identity = identity(w, "b1");
            Op::As(register(w, with(spec, |s| s.identity = agent.then_some(identity))))
        })
    });
    let copy_steps =
        (0..STEPS, 0..2 * STEPS).prop_map(|(snapshot, restore)| CopySteps { snapshot, restore });
    let sequences = (first, proptest::collection::vec(any_op(), 1..STEPS), copy_steps)
        .prop_map(|(first, ops, copy_steps)| ([&first[..], &ops].concat(), copy_steps));
    let result = runner(CASES).run(&sequences, |(ops, copy_steps)| agree(&ops, copy_steps, &seen));
    if let Err(TestError::Fail(why, (ops, copy_steps))) = result {
        let steps: String = ops.iter().map(|op| format!("  {op:?}\n")).collect();
        panic!(
            "{why}\n{copy_steps:?} of:\n{steps}\nrun it again with:\n  PORTWARDEN_SEED={seed} \
             PORTWARDEN_CASES={cases} cargo test -p portwarden-table agrees_with_model"
        );
    }
    result.map_err(|e| e.to_string()).unwrap();
    println!("results and phase changes: {:?}", seen.borrow());
    if cases >= CASES {
        let missing = |kind: &&&str| seen.borrow().get(**kind).copied().unwrap_or(0) < 10;
        let rare: Vec<_> = RESULTS.iter().chain(&PHASE_CHANGES).filter(missing).collect();
        assert!(rare.is_empty(), "{rare:?} occurred fewer than 10 times");
    }
}

/// The general sequences rarely lose a worker between two claims for a slot.
#[test]
fn replacements_in_a_slot_agree_with_model() {
    let workers = WORKERS.map(|w| {
        let identity = Some(identity(w, "b1"));
        Op::As(register(w, WorkerSpec { identity, ..spec(&[("s", 40000, 40019)], &[]) }))
    });
    let start = |(number, w, bound): (u32, &str, bool)| {
        let claim = Claim { bound, ..claim(&format!("n{number}"), w).count(1) };
        Op::Allocate(vec![in_slot(claim)], None, None)
    };
    let set_phase = |(w, phase): (&str, WorkerPhase)| {
        Op::As(Command::SetWorkerPhase { name: worker(w), phase, by: Actor::Leader(LEADER) })
    };
    let phases = select(vec![WorkerPhase::Lost, WorkerPhase::Ready]);
    let op = prop_oneof![
        6 => (0..99u32, select(&WORKERS[..]), proptest::bool::weighted(0.1)).prop_map(start),
        6 => (select(&WORKERS[..]), phases).prop_map(set_phase),
        3 => (any_target(), any::<Option<bool>>())
            .prop_map(|(target, is_ready)| Op::Confirm(target, None, None, is_ready)),
        1 => any_target().prop_map(|target| Op::Release(target, true)),
        1 => any_target().prop_map(Op::Stop),
        1 => any_target().prop_map(Op::Unlist),
    ];

    let copy_steps = CopySteps { snapshot: 30, restore: 50 };
    let run = |ops: Vec<Op>| agree(&[&workers[..], &ops].concat(), copy_steps, &RefCell::default());
    runner(200).run(&proptest::collection::vec(op, 60), run).unwrap();
}
