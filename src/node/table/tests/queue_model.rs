//! Checks the [`promises`] of the queue over random sequences of commands, in which a few owners
//! compete for a small fleet. A copy of the table that went through a snapshot must behave like the
//! original. In the end, every request that is still possible must be granted.
//!
//! `PORTWARDEN_CASES` and `PORTWARDEN_SEED` work as in [`properties`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestError;

use super::properties::{cases, runner};
use super::restart_model::{Servers, check_restarts_succeed};
use super::*;

const OWNERS: [&str; 3] = ["ann", "bob", "cy"];
/// Number of sequences in a full run.
const CASES: u32 = 100;
/// Events and refusals that must occur in a full run.
const RESULTS: [&str; 17] = [
    "expired",
    "idle",
    "backfilled",
    "passed over",
    "updated",
    "refused Denied",
    "granted",
    "cancelled",
    "stopped",
    "lease_ended",
    "over quota",
    "reserved",
    "preempting",
    "overdue",
    "refused NeverFits",
    "refused OverQuota",
    "refused Reserved",
];

/// The same for the sequences with services.
const RESTART_RESULTS: [&str; 18] = [
    "fallback",
    "guaranteed",
    "prolonged",
    "out of time",
    "given up",
    "restarted from the queue",
    "slot granted",
    "slot_filled",
    "awaits its predecessor",
    "preempting for a slot",
    "refused SlotAwaited",
    "restarted",
    "granted",
    "reserved",
    "over quota",
    "expired",
    "evicted",
    "refused ReservedForRestart",
];

/// A command. Numbers choose among the objects that exist when it is sent.
#[derive(Debug, Clone)]
enum Op {
    Submit {
        owner: &'static str,
        claims: Vec<Claim>,
        options: RequestOptions,
    },
    /// The owner of a vacancy requests the same again, for this many minutes.
    Restart(usize, Option<u64>),
    /// The owner of an allocation with a slot stops it, and waits for the same again.
    RollOut(usize),
    /// The owner of an allocation with a slot replaces it by one with this many more GPUs.
    Replace(usize, u32),
    /// The owner of an allocation with a slot replaces it by a version with this many GPUs, on any
    /// worker. With `true`, it only queues a placeholder for that.
    Deploy(usize, u32, bool),
    /// A placeholder for this many GPUs, which may be a move.
    Placeholder(u32, bool),
    /// The owner of an allocation with a slot releases it, and waits for more GPUs, for this many
    /// minutes.
    Grow(usize, u32, Option<u64>),
    /// The owner of an allocation with a slot and a time limit releases it, and requests the same
    /// for a second. With `true`, it waits.
    Shorten(usize, bool),
    /// Releases an allocation with a slot.
    Crash(usize),
    /// This caller asks an allocation with a slot to end.
    StopServer(usize, &'static str, StopKind),
    /// The owner stops an allocation with a slot for good, or with `true` releases it so.
    Retire(usize, bool),
    /// The owner of a vacancy releases its last allocation again, for good.
    GiveUp(usize),
    Release(usize),
    /// Releases an allocation whose instance may still run.
    Abandon(usize),
    Confirm(usize),
    Conflict(usize),
    Overdue(usize),
    Unlist(usize),
    Cancel(usize),
    Stop(usize),
    EndLease,
    Wait(Millis),
    /// Changes the time limit in minutes, or the priority.
    Update(usize, Option<u64>, Option<i32>),
    /// Each second allocation is idle.
    Idle(usize),
    /// The agent of `w0` has seen all ports closed.
    Sample,
    As(Box<Command>),
}

fn worker_spec(index: usize) -> WorkerSpec {
    let gpus = [(4, "A100", 80), (2, "T4", 16), (4, "A100", 80), (1, "T4", 16)][index % 4];
    WorkerSpec {
        ranges: ranges(&[("service", 40000, 40003)]),
        labels: labels(&[("zone", ["a", "b"][index % 2])]),
        cpus: 4,
        memory_bytes: 4 * GIB,
        identity: (index == 0).then(|| booted("b1")),
        ..machine(&[gpus])
    }
}

/// Gives `w1` other GPUs. As on a real machine, a card of another model has another UUID.
fn replace_gpus(index: usize) -> Command {
    let mut spec = worker_spec(index);
    for gpu in spec.gpus.iter_mut().filter(|gpu| gpu.model != "T4") {
        gpu.uuid = format!("GPU-{}-{}", gpu.model, gpu.index);
    }
    register("w1", spec)
}

fn any_claim() -> impl Strategy<Value = Claim> {
    let on = |worker| claim("unnamed", worker);
    let anywhere = |selector| on("any").select(selector, Policy::Binpack);
    let placed = prop_oneof![
        5 => Just(anywhere("")),
        1 => Just(on("any").select("zone=a", Policy::Spread)),
        2 => select(vec![on("w0"), on("w1")]),
    ];
    (placed, 0..15, 1..=4_u32).prop_map(|(claim, kind, n)| match kind {
        0..=2 => claim.gpus_alone(1),
        3..=4 => claim.gpus_alone(n),
        5 => claim.gpus_alone(n).filter(models("A100")).count(1),
        6 => claim.gpu_gib(1, u64::from(n) * 12),
        7 => claim.gpus_alone(1).memory_gib(n.into()),
        8 => claim.gpus(GpuChoice::indexes([n / 2], GpuShare::Exclusive)).specific(40001),
        9 => claim.count(n),
        10 => claim.contiguous(n),
        11 => Claim { cpus: n, ..claim },
        12 => Claim { cpus: 1, ..claim.memory_gib(n.into()) },
        13 => Claim { cpus: n, ..claim.gpus_alone(1) },
        _ => claim.specific(39999 + n as u16),
    })
}

fn any_submit() -> impl Strategy<Value = Op> {
    let claims = prop_oneof![4 => Just(1), 1 => 2..=3_usize]
        .prop_flat_map(|count| proptest::collection::vec(any_claim(), count));
    let priority = select(vec![0, 0, 0, 0, 5, -5]);
    let wait = prop::option::weighted(0.85, (0..2_u64).prop_map(LeaseId));
    let options = (priority, prop::bool::weighted(0.2), wait, any_minutes());
    (select(OWNERS.to_vec()), claims, options).prop_map(|(owner, claims, options)| {
        let (priority, preemptible, wait, time) = options;
        Op::Submit {
            owner,
            claims,
            options: RequestOptions {
                priority,
                preemptible,
                wait,
                time: time.map(minutes),
                extensions: Default::default(),
            },
        }
    })
}

fn any_minutes() -> impl Strategy<Value = Option<u64>> {
    prop_oneof![3 => Just(None), 2 => select(vec![5, 5, 15, 50, 600]).prop_map(Some)]
}

fn minutes(count: u64) -> Millis {
    Millis(count * 60_000)
}

/// Equal requests form lines, and their owners take turns.
fn common_job(owner: &'static str) -> Op {
    Op::Submit {
        owner,
        claims: vec![claim("unnamed", "w0").gpus_alone(2)],
        options: waiting(LeaseId(0)),
    }
}

/// A request that does not wait, for a GPU that a [`common_job`] may have reserved.
fn impatient_job(owner: &'static str) -> Op {
    let claims = vec![claim("unnamed", "w0").gpus_alone(1)];
    Op::Submit { owner, claims, options: RequestOptions { wait: None, ..waiting(LeaseId(0)) } }
}

fn any_setting() -> impl Strategy<Value = Command> {
    let name = || select(vec!["w0", "w1"]);
    let limit = |most: u64| prop::option::weighted(0.5, 1..most);
    let quota =
        (limit(6), limit(4), limit(5), any_minutes()).prop_map(|(gpus, cards, ports, time)| {
            Quota {
                max_time: time.map(minutes),
                max_idle: Some(minutes(10)),
                gpus,
                gpu_memory_bytes: cards.map(|n| n * 80 * GIB),
                ports,
                ..Quota::default()
            }
        });
    let owner = select(vec![None, Some("ann"), Some("ann"), Some("@team")]);
    prop_oneof![
        3 => (owner, quota).prop_map(|(owner, quota)| set_quota(owner, quota)),
        1 => select(vec![set_team("@team", &["bob", "cy"]), set_team("@team", &[])]),
        1 => name().prop_map(|w| phase(w, WorkerPhase::Cordoned)),
        2 => name().prop_map(|w| phase(w, WorkerPhase::Ready)),
        1 => (name(), 0..2_u32).prop_map(|(w, gpu)| quarantine_gpus(w, &[gpu])),
        1 => name().prop_map(|w| lift_gpus(w, &[0, 1])),
        1 => (name(), 0..3_u32).prop_map(|(w, gpu)| mark_foreign_use(w, &[gpu])),
        1 => name().prop_map(|w| quarantine(w, &[40001])),
        1 => name().prop_map(|w| lift(w, &[40001])),
        1 => Just(evict("w1", "")),
        1 => (1..4_usize).prop_map(replace_gpus),
    ]
}

fn any_op() -> impl Strategy<Value = Op> {
    let of = |op: fn(usize) -> Op| (0..64_usize).prop_map(op);
    prop_oneof![
        35 => any_submit(),
        15 => select(OWNERS.to_vec()).prop_map(common_job),
        8 => select(OWNERS.to_vec()).prop_map(impatient_job),
        20 => of(Op::Release),
        2 => of(Op::Abandon),
        2 => of(Op::Confirm),
        1 => of(Op::Conflict),
        3 => of(Op::Overdue),
        3 => of(Op::Unlist),
        3 => of(Op::Cancel),
        1 => of(Op::Stop),
        1 => Just(Op::EndLease),
        8 => select(vec![1, 10, 10, 45, 300, 1500]).prop_map(minutes).prop_map(Op::Wait),
        5 => (0..64_usize, any_minutes(), prop::option::of(select(vec![-5, 0, 5])))
            .prop_map(|(n, time, priority)| Op::Update(n, time, priority)),
        4 => of(Op::Idle),
        4 => Just(Op::Sample),
        8 => any_setting().prop_map(|command| Op::As(command.into())),
    ]
}

/// A request whose claims mostly have slots. All owners use the same few.
fn any_server() -> impl Strategy<Value = Op> {
    (any_submit(), 0..4_usize, any::<bool>()).prop_map(|(mut op, first, may_wait)| {
        if let Op::Submit { claims, options, .. } = &mut op {
            options.wait = options.wait.filter(|_| may_wait);
            for (claim, number) in claims.iter_mut().zip(first..4) {
                claim.slot = Some(instance(&format!("slot{number}")));
                if number < 2 {
                    claim.labels = labels(&[(RECONCILED_LABEL, "llm")]);
                }
            }
        }
        op
    })
}

fn any_op_with_services() -> impl Strategy<Value = Op> {
    let kind = select(vec![StopKind::Instance, StopKind::Instance, StopKind::Evict]);
    prop_oneof![
        45 => any_op(),
        20 => any_server(),
        12 => (0..64_usize).prop_map(Op::Crash),
        8 => (0..64_usize, any_minutes()).prop_map(|(n, time)| Op::Restart(n, time)),
        12 => (0..64_usize, 1..=3_u32, any_minutes())
            .prop_map(|(n, more, time)| Op::Grow(n, more, time)),
        8 => (0..64_usize).prop_map(Op::RollOut),
        10 => (0..64_usize, 0..=2_u32).prop_map(|(n, more)| Op::Replace(n, more)),
        15 => (0..64_usize, 1..=3_u32, prop::bool::weighted(0.2))
            .prop_map(|(n, gpus, waits)| Op::Deploy(n, gpus, waits)),
        3 => (1..=2_u32, any::<bool>()).prop_map(|(gpus, moves)| Op::Placeholder(gpus, moves)),
        12 => (0..64_usize, any::<bool>()).prop_map(|(n, waits)| Op::Shorten(n, waits)),
        3 => (0..64_usize, any::<bool>()).prop_map(|(n, releases)| Op::Retire(n, releases)),
        2 => (0..64_usize).prop_map(Op::GiveUp),
        3 => select(vec![WorkerPhase::Lost, WorkerPhase::Ready])
            .prop_map(|phase| Op::As(agent_phase(phase).into())),
        5 => (0..64_usize).prop_map(Op::Confirm),
        5 => (0..64_usize, select(OWNERS.to_vec()), kind)
            .prop_map(|(n, by, kind)| Op::StopServer(n, by, kind)),
        10 => select(vec![10_000, 25_000, 40_000, 400_000, 1_000_000])
            .prop_map(|ms| Op::Wait(Millis(ms))),
    ]
}

/// The leader reports that the agent of `w0` is lost, or has returned.
fn agent_phase(phase: WorkerPhase) -> Command {
    Command::SetWorkerPhase { name: worker("w0"), phase, by: Actor::Leader(LEADER) }
}

fn nth_server(state: &State, n: usize) -> Option<&Arc<Allocation>> {
    nth(state.allocations_after(None).filter(|held| held.claim.slot.is_some()), n)
}

fn nth_limited_server(state: &State, n: usize) -> Option<&Arc<Allocation>> {
    let all = state.allocations_after(None);
    nth(all.filter(|held| held.claim.slot.is_some() && held.limit.is_some()), n)
}

fn nth<T>(items: impl Iterator<Item = T>, n: usize) -> Option<T> {
    let mut all: Vec<_> = items.collect();
    (!all.is_empty()).then(|| all.swap_remove(n % all.len()))
}

impl Op {
    fn origin(&self, state: &State) -> Origin {
        let caller = match self {
            Op::Submit { owner, .. } | Op::StopServer(_, owner, _) => Some(*owner),
            Op::Restart(n, _) | Op::GiveUp(n) => {
                nth(state.vacancies(), *n).and_then(|vacancy| vacancy.ended.grant.by.as_deref())
            }
            Op::RollOut(n)
            | Op::Replace(n, _)
            | Op::Deploy(n, ..)
            | Op::Grow(n, ..)
            | Op::Retire(n, _) => nth_server(state, *n).and_then(|held| held.grant.by.as_deref()),
            Op::Shorten(n, _) => {
                nth_limited_server(state, *n).and_then(|held| held.grant.by.as_deref())
            }
            _ => None,
        };
        caller.map_or(ORIGIN, origin_of)
    }

    fn commands(&self, state: &State) -> Option<Vec<Command>> {
        let held =
            |n: &usize| nth(state.allocations_after(None), *n).map(|a| (a.name().as_str(), a));
        let lease = |n| nth(state.leases_after(None), n).map(|lease| lease.id);
        let server = |n: &usize| nth_server(state, *n);
        let name = |(i, claim): (usize, &Claim)| {
            let slot = claim.slot.as_ref().map_or("", InstanceName::as_str);
            Claim { name: instance(&format!("{slot}r{}-{i}", state.revision)), ..claim.clone() }
        };
        Some(vec![match self {
            Op::Submit { claims, options, .. } => {
                let claims: Vec<_> = claims.iter().enumerate().map(name).collect();
                submit(
                    &claims,
                    RequestOptions {
                        wait: options.wait.and_then(|n| lease(n.0 as usize)),
                        ..*options
                    },
                )
            }
            Op::Restart(n, time) => {
                let ended = &nth(state.vacancies(), *n)?.ended;
                let time = time.map(minutes).or(ended.limit.map(|limit| limit.time));
                let options =
                    RequestOptions { priority: ended.priority, time, ..Default::default() };
                submit(&[name((0, &ended.claim))], options)
            }
            Op::RollOut(n) => {
                let old = server(n)?;
                let options = RequestOptions { priority: old.priority, ..waiting(lease(0)?) };
                let request = submit(&[name((0, &old.claim))], options);
                return Some(vec![stop(old.name().as_str(), old.token, ""), request]);
            }
            Op::Replace(n, more) => {
                let old = server(n)?;
                let mut new = name((0, &old.claim));
                if *more > 0 {
                    new = new.gpus_alone(old.gpus.len() as u32 + more);
                }
                succeed(old.name().as_str(), old.token, new, lease(0)?, old.priority)
            }
            Op::Deploy(n, gpus, is_placeholder) => {
                let old = server(n)?;
                let mut new = name((0, &old.claim)).select("", Policy::Binpack).gpus_alone(*gpus);
                new.labels = labels(&[(RECONCILED_LABEL, "llm"), ("version", &gpus.to_string())]);
                if *is_placeholder {
                    let extensions = RequestKind::Placeholder { is_move: false }.into();
                    let options = RequestOptions { extensions, ..waiting(lease(0)?) };
                    submit(&[Claim { slot: None, ..new }], options)
                } else {
                    let (name, token) = (old.name().as_str(), old.token);
                    let replace = succeed(name, token, new, lease(0)?, old.priority);
                    return Some(vec![replace, release_closed(name, token)]);
                }
            }
            Op::Placeholder(gpus, is_move) => {
                let mut options = waiting(lease(0)?);
                options.extensions = RequestKind::Placeholder { is_move: *is_move }.into();
                let any = claim("next", "any").select("", Policy::Binpack).gpus_alone(*gpus);
                submit(&[name((0, &any))], options)
            }
            Op::Grow(n, more, time) => {
                let old = server(n)?;
                let larger = name((0, &old.claim)).gpus_alone(old.gpus.len() as u32 + more);
                let options = RequestOptions { time: time.map(minutes), ..waiting(lease(0)?) };
                let request = submit(&[larger], options);
                return Some(vec![release_closed(old.name().as_str(), old.token), request]);
            }
            Op::Shorten(n, waits) => {
                let old = nth_limited_server(state, *n)?;
                let (time, wait) = (Some(Millis(1000)), lease(0).filter(|_| *waits));
                let options = RequestOptions { time, wait, ..Default::default() };
                let request = submit(&[name((0, &old.claim))], options);
                return Some(vec![release_closed(old.name().as_str(), old.token), request]);
            }
            Op::Crash(n) => server(n).map(|held| release(held.name().as_str(), held.token))?,
            Op::StopServer(n, _, kind) => {
                let (name, token) = server(n).map(|held| (held.name().clone(), held.token))?;
                Command::Stop { name, token, reason: String::new(), kind: *kind }
            }
            Op::Retire(n, releases) => {
                let (name, token) = server(n).map(|held| (held.name().as_str(), held.token))?;
                for_good(if *releases { release(name, token) } else { stop(name, token, "") })
            }
            Op::GiveUp(n) => {
                let ended = &nth(state.vacancies(), *n)?.ended;
                for_good(release(ended.name().as_str(), ended.token))
            }
            Op::Release(n) => held(n).map(|(name, held)| release(name, held.token))?,
            Op::Abandon(n) => held(n).map(|(_, held)| reclaim_unconfirmed(held))?,
            Op::Confirm(n) => held(n).map(|(name, held)| confirm(name, held.token, 0))?,
            Op::Conflict(n) => held(n)
                .and_then(|(name, a)| Some(report(name, a.token, 0, a.ports.first()?.number)))?,
            Op::Unlist(n) => held(n).map(|(name, held)| unlist(name, held.token))?,
            Op::Overdue(n) => {
                nth(state.leaving(), *n).map(|a| mark_overdue(a.name().as_str(), a.token))?
            }
            Op::Cancel(n) => {
                let waiting = state.requests().map(|request| &request.claims[0]);
                let claim =
                    nth(waiting.chain(state.in_phase_reserved().map(|held| &held.claim)), *n)?;
                cancel(&[Claim::clone(claim)])
            }
            Op::Stop(n) => {
                nth(state.requests(), *n).map(|r| stop(r.name().as_str(), r.token(), ""))?
            }
            Op::EndLease => return Some(vec![expire(lease(0)?), grant_lease(10_000)]),
            Op::Wait(time) => {
                // A tick may count for only a second. Those whose `from` is not reached change
                // nothing.
                let (now, end) = (state.clock().now.0, state.clock().now.0 + time.0);
                let tick = |from| Command::Tick {
                    from: Millis(from),
                    elapsed: Millis(end - from),
                    under: LEADER,
                };
                return Some([now, now + 1000, now + 2000].map(tick).into());
            }
            Op::Update(n, time, priority) => {
                let waiting = state.requests().map(|request| (request.name(), request.token()));
                let held = state.allocations_after(None).map(|held| (held.name(), held.token));
                let (name, token) = nth(waiting.chain(held), *n)?;
                update_options(name.as_str(), token, time.map(minutes), *priority)
            }
            Op::Idle(n) => {
                let idle: Vec<_> =
                    state.allocations_after(None).skip(n % 2).step_by(2).cloned().collect();
                let proposed =
                    state.clone().blocked_by_idle(&idle, true).pop().map(|(head, _)| head);
                let head = proposed.or_else(|| nth(state.requests(), *n).cloned())?;
                stop_idle(head.name().as_str(), &Vec::from_iter(idle.iter().map(|held| &**held)))
            }
            Op::Sample => clear("w0", &[40000, 40001, 40002, 40003], state.revision),
            Op::As(command) => Command::clone(command),
        }])
    }
}

/// The table under test, and its copy.
#[derive(Default)]
struct Run {
    state: State,
    copy: Option<State>,
    servers: Servers,
    seen: BTreeMap<String, usize>,
}

impl Run {
    fn apply(&mut self, origin: &Origin, command: &Command) {
        let before = self.state.clone();
        let (Applied { outcome, .. }, events) = apply(&mut self.state, origin, command);
        promises::check_step(&before, command, &events, &self.state).unwrap();
        self.servers.note_stop(&before, origin, command);
        if outcome.is_ok() {
            self.servers.note_update(command);
        }
        self.servers.check(&before, command, &events, &self.state);
        if let Some(copy) = &mut self.copy {
            assert_eq!(apply(copy, origin, command).0.outcome, outcome);
            assert!(*copy == self.state, "the copy differs after {command:?}");
        }
        let is_from_queue = *command == Command::Dispatch;
        let events = events.iter().filter_map(|event| match event {
            Event::Dequeued { why, .. } => Some(why.name()),
            Event::RequestChanged(head) if head.standing == Standing::PassedOver => {
                Some("passed over")
            }
            Event::RequestChanged(head) if head.guarantee().is_some() => Some(status(head)),
            Event::RequestChanged(head)
                if head.has_hard_reservation() && head.slots().next().is_some() =>
            {
                Some("preempting for a slot")
            }
            Event::RequestChanged(head) => Some(status(head)),
            Event::Stopping(held) => held.stop.as_ref().map(|stop| stop.cause.name()),
            Event::Allocated(held) if held.grant.backfilled => Some("backfilled"),
            Event::Allocated(held) if held.fallback().is_some() => Some("fallback"),
            Event::Allocated(held) if held.extensions.restart.is_some() => {
                Some(if is_from_queue { "restarted from the queue" } else { "restarted" })
            }
            Event::Allocated(held)
                if before.vacancies().any(|v| held.owned_slot() == Some(v.key())) =>
            {
                Some("out of time")
            }
            Event::Tick(now) if self.state.vacancies().any(|v| v.is_prolonged(*now)) => {
                Some("prolonged")
            }
            Event::Allocated(held) if held.claim.slot.is_some() && is_from_queue => {
                Some("slot granted")
            }
            Event::Updated(_) => Some("updated"),
            Event::Overdue(_) => Some("overdue"),
            Event::VacancyEnded(_) => Some("given up"),
            _ => None,
        });
        for result in events.map(String::from).chain(outcome.is_err().then(|| answer(&outcome))) {
            *self.seen.entry(result).or_default() += 1;
        }
    }

    fn settle(&mut self) {
        for _ in 0..1000 {
            if !self.state.needs_dispatch() {
                check_invariants(&self.state).unwrap();
                check_restarts_succeed(&self.state);
                return promises::check_settled(&self.state).unwrap();
            }
            self.apply(&ORIGIN, &Command::Dispatch);
        }
        panic!("the queue does not settle");
    }

    /// Repairs the fleet, and ends allocations until nothing more is granted.
    fn drain(&mut self) {
        let mut commands = vec![register("w1", worker_spec(1)), agent_phase(WorkerPhase::Ready)];
        for name in self.state.workers_after(None).map(|worker| worker.name.as_str()) {
            commands.extend([phase(name, WorkerPhase::Ready), lift_gpus(name, &[0, 1])]);
            commands.push(lift(name, &[40000, 40001, 40002, 40003]));
        }
        commands.extend([None, Some("ann"), Some("@team")].map(|o| set_quota(o, Quota::default())));
        let placeholders = self.state.requests().filter(|request| request.is_placeholder());
        commands.extend(placeholders.map(|it| stop(it.name().as_str(), it.token(), "")));
        loop {
            commands.drain(..).for_each(|command| self.apply(&ORIGIN, &command));
            self.settle();
            let all = self.state.allocations_after(None);
            commands.extend(all.map(|held| release_closed(held.name().as_str(), held.token)));
            if self.state.vacancies().next().is_some() {
                commands.extend(Op::Wait(minutes(31)).commands(&self.state).unwrap());
            }
            if commands.is_empty() {
                break;
            }
        }
        for request in self.state.clone().requests() {
            let reason = self.state.wait_reason(request);
            assert!(
                matches!(
                    reason,
                    WaitReason::Unavailable(_)
                        | WaitReason::GpuWithheld(..)
                        | WaitReason::Behind(_)
                ),
                "{reason:?}"
            );
        }
    }
}

/// Applies the commands. After one with `false`, the budget of the queue counts as spent.
fn play(workers: usize, ops: &[(Op, bool)], snapshot_at: usize) -> BTreeMap<String, usize> {
    let mut run = Run::default();
    (0..workers).for_each(|i| run.apply(&ORIGIN, &register(&format!("w{i}"), worker_spec(i))));
    (0..2).for_each(|_| run.apply(&ORIGIN, &grant_lease(10_000)));
    run.apply(
        &ORIGIN,
        &set_quota(Some("bob"), Quota { max_idle: Some(minutes(10)), ..Quota::default() }),
    );
    for (step, (op, dispatches)) in ops.iter().enumerate() {
        let origin = op.origin(&run.state);
        for command in op.commands(&run.state).unwrap_or_default() {
            run.apply(&origin, &command);
        }
        if step == snapshot_at {
            run.copy = Some(rebuilt(&run.state).unwrap());
        }
        if *dispatches {
            run.settle();
        }
    }
    let mut state = run.state.clone();
    for request in state.queue_order() {
        assert!(!state.wait_reason(&request).sentence(ORIGIN.at).is_empty());
    }
    run.drain();
    run.seen
}

#[test]
fn queue_keeps_its_promises() {
    check_sequences(any_op(), &RESULTS);
}

#[test]
fn restarts_keep_their_places_within_their_limits() {
    check_sequences(any_op_with_services(), &RESTART_RESULTS);
}

fn check_sequences(op: impl Strategy<Value = Op>, results: &[&str]) {
    let ops = proptest::collection::vec((op, prop::bool::weighted(0.85)), 1..70);
    let seen = RefCell::new(BTreeMap::<String, usize>::new());
    let sequences = (select(vec![2, 2, 3, 8]), ops, 0..70_usize);
    let result = runner(CASES).run(&sequences, |(workers, ops, snapshot_at)| {
        for (result, count) in play(workers, &ops, snapshot_at) {
            *seen.borrow_mut().entry(result).or_default() += count;
        }
        Ok(())
    });
    if let Err(TestError::Fail(why, (workers, ops, snapshot_at))) = result {
        let steps: String = ops.iter().map(|op| format!("  {op:?}\n")).collect();
        panic!("{why}\n{workers} workers, snapshot after step {snapshot_at} of:\n{steps}");
    }
    let seen = seen.into_inner();
    let missing: Vec<_> = results.iter().filter(|result| !seen.contains_key(**result)).collect();
    assert!(cases(CASES) < CASES || missing.is_empty(), "{missing:?} are missing in {seen:?}");
}

/// Small jobs of other owners keep arriving, and end in any order. The gang waits only for those
/// that came before it.
#[test]
fn gang_starts_within_a_bounded_number_of_releases() {
    let small = (select(OWNERS.to_vec()), any_claim(), 0..64_usize);
    let jobs = proptest::collection::vec(small, 60);
    let result = runner(CASES / 5).run(&(jobs, 1..8_usize), |(jobs, before)| {
        let mut run = Run::default();
        (1..3).for_each(|i| run.apply(&ORIGIN, &register(&format!("w{i}"), worker_spec(i))));
        run.apply(&ORIGIN, &grant_lease(10_000));
        let options = waiting(LeaseId(run.state.revision.0));
        let gang = [claim("big1", "w1").gpus_alone(2), claim("big2", "w2").gpus_alone(4).count(4)];
        for (i, (owner, job, n)) in jobs.into_iter().enumerate() {
            if i == before {
                run.apply(&origin_of("dee"), &submit(&gang, options));
            }
            let job = Claim { name: instance(&format!("job{i:02}")), ..job };
            run.apply(&origin_of(owner), &submit(&[job], options));
            run.settle();
            if run.state.allocation(&instance("big1")).is_some() {
                return Ok(());
            }
            let held = if i >= before { nth(run.state.allocations_after(None), n) } else { None };
            let command = held.map(|held| release(held.name().as_str(), held.token));
            command.iter().for_each(|command| run.apply(&ORIGIN, command));
            run.settle();
        }
        Err(TestCaseError::fail("the gang starves"))
    });
    result.map_err(|error| error.to_string()).unwrap();
}
