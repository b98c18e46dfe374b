//! Temporary: compares `end_evidence` with its predecessor. Both are pure functions.

use std::sync::Arc;

use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Claim, GpuRequest, Handle, Labels, LastChange, LeaseId, Millis, Origin, Outcome, PortRequest,
    Ports, RangeSpec, Stop, StopCause, WorkerSpec, apply,
};

use super::*;

fn old_end_evidence(
    held: &Allocation,
    context: SampleContext<'_>,
    was_open: bool,
) -> Option<(Proof, String)> {
    let SampleContext { worker, sample, lifecycle, .. } = context;
    let zombie_after = lifecycle.zombie_after;
    if held.phase == Phase::Reserved || held.version > sample.revision {
        return None;
    }
    // A GPU without data counts as vacant unless the driver may still respond. On a host without a
    // driver, the closed ports are the only evidence that will ever come.
    let vacant = || held.gpus.iter().map(|gpu| is_vacant(held, gpu, sample));
    let is_unused = || vacant().all(|vacant| vacant.unwrap_or(!sample.gpus_pending));
    // An empty cgroup overrides the handle, which the holder has chosen.
    if sample.emptied.contains(&held.token) && !is_hold(held) && is_unused() {
        return Some((Proof::Samples(1), "its cgroup is empty".into()));
    }
    let of_this_boot = |liveness: &&Liveness| liveness.boot_id == sample.identity.boot_id;
    let cause = held.last_change.as_ref().map(|last| &last.kind);
    let namespace_ended = cause == Some(&ChangeKind::Lingered { cause: Cause::NamespaceEnded });
    if let Some(liveness) = held.liveness.as_deref().filter(of_this_boot) {
        match sample.handles.get(held.name()) {
            // A hold outlives the programs that `run` starts in it.
            Some(state) if is_hold(held) && *state == (held.token, false) => {}
            Some((token, alive)) => {
                let gone = *token == held.token && !alive;
                return gone.then(|| (Proof::Samples(GONE_SAMPLES), format!("{liveness} is gone")));
            }
            // Without a result for the handle, only these two cases use the rules below. An agent
            // in a new container can never see the processes of the old one, and a released
            // allocation must end even if the agent cannot see its handle.
            None if namespace_ended => {}
            None if held.is_released() => {}
            None => return None,
        }
    }
    let closed = !held.ports.iter().any(|port| sample.in_use.contains_key(&port.number));
    let closed = closed || planted::is(Bug::SweepWithoutEvidence);
    let idle = vacant().all(|vacant| vacant == Some(true));
    let busy = vacant().any(|vacant| vacant == Some(false));
    // A process on a GPU that only this allocation holds must be its instance, even if the ports
    // are closed: a model may load for longer than the confirm deadline.
    let uses_own_gpu =
        held.gpus.iter().any(|gpu| gpu.exclusive && is_vacant(held, gpu, sample) == Some(false));
    if held.is_released() && closed && is_unused() {
        let reason = "it was released, and its ports and GPUs are no longer in use";
        return Some((Proof::Samples(GONE_SAMPLES), reason.into()));
    }
    if namespace_ended {
        let reason = "the network namespace in which it was started has ended";
        return match busy {
            _ if !closed || uses_own_gpu => None,
            false => Some((Proof::Samples(GONE_SAMPLES), reason.into())),
            // The process may belong to another instance that shares the GPU.
            true => Some((Proof::For(zombie_after), reason.into())),
        };
    }
    // No process survives a boot, so a GPU whose processes are hidden does not count as busy here.
    let shows_use = |gpu: &HeldGpu| {
        let seen = sample.gpus.get(&gpu.index);
        seen.is_some_and(|seen| !seen.hides_processes && !seen.vacated.contains(&held.token))
    };
    let gone = held.liveness.is_some() || (closed && !held.gpus.iter().any(shows_use));
    // The revision by which the instance had started. For a confirmed allocation that is the
    // holder's last change, because the expiry of its lease raises the version without a new start.
    // An unconfirmed instance may start at any time.
    let last_start = if held.confirmed { held.holder_version() } else { held.version };
    // The leader may learn of a reboot only after a new instance was confirmed. A handle of the
    // current boot proves that the instance was started after the reboot.
    let names_this_boot = held.liveness.as_deref().is_some_and(|l| of_this_boot(&l));
    let before_boot = last_start < worker.booted && !names_this_boot;
    if gone && before_boot {
        let samples = if held.liveness.is_some() { 1 } else { GONE_SAMPLES };
        return Some((Proof::Samples(samples), "its worker has booted since".into()));
    }
    // A scheduler may have changed the allocation after the boot, for example its lease. Its handle
    // still names the earlier boot.
    let names_other_boot = held.liveness.is_some() && !names_this_boot;
    let of_earlier_boot = before_boot || names_other_boot;
    if is_hold(held) {
        return held.request_to_end().and_then(|_| unused_evidence(held, sample));
    }
    if uses_own_gpu && !of_earlier_boot {
        return None;
    }
    let has_run_ended = sample.handles.get(held.name()) == Some(&(held.token, false));
    match (held.ports.is_empty(), held.confirmed) {
        (_, false) if closed && has_run_ended && !sample.gpus_pending => {
            let reason = "its `portwarden run` has ended before the start was confirmed";
            Some((Proof::Samples(GONE_SAMPLES), reason.into()))
        }
        (false, false) if closed => {
            let reason = "its start was not confirmed, and its ports are closed";
            Some((failed_start(held), reason.into()))
        }
        // A port that was never seen in use may be in use where the agent cannot see it. This does
        // not matter if the instance ran on an earlier boot.
        (false, true) if closed && (was_open || of_earlier_boot) => {
            let reason =
                format!("its ports were closed for {}", humantime::format_duration(zombie_after));
            Some((Proof::For(zombie_after), reason))
        }
        (false, true) if closed && must_show_use(held) && idle => {
            let within = Duration::from_millis(held.confirm_within.0);
            let shown = humantime::format_duration(within);
            Some((Proof::For(within), format!("its ports and GPUs were not used within {shown}")))
        }
        // The agent can observe nothing of such an instance, and only a count is at stake.
        (true, _) if held.gpus.is_empty() => (held.phase == Phase::Lingering).then(|| {
            let after = humantime::format_duration(zombie_after);
            (Proof::For(zombie_after), format!("it has no handle, and has lingered for {after}"))
        }),
        (true, _) if idle && !held.is_released() => {
            let after = humantime::format_duration(zombie_after);
            Some((Proof::For(zombie_after), format!("no process was on its GPUs for {after}")))
        }
        _ => None,
    }
}

fn failed_start(held: &Allocation) -> Proof {
    match held.last_change.as_ref().map(|last| &last.kind) {
        Some(ChangeKind::Lingered { cause: Cause::Unconfirmed }) => Proof::Samples(GONE_SAMPLES),
        _ => Proof::For(Duration::from_millis(held.confirm_within.0)),
    }
}

const LEADER: Leader = Leader { term: 3, node: 1 };
const ZOMBIE_AFTER: Duration = Duration::from_secs(60);
struct Scene {
    state: State,
}
fn identity(boot: &str) -> WorkerIdentity {
    WorkerIdentity { machine_id: "m".into(), boot_id: boot.into(), namespace: 7, cookie: 0 }
}

fn port(number: u16) -> Port {
    Port::new("port", u64::from(number)).unwrap()
}

fn lifecycle() -> Lifecycle {
    Lifecycle { zombie_after: ZOMBIE_AFTER, ..Lifecycle::default() }
}

fn sample() -> Sample {
    Sample {
        memory: Vec::new(),
        worker: "w".parse().unwrap(),
        identity: identity("b"),
        revision: Revision(0),
        run: "first".into(),
        number: 0,
        in_use: BTreeMap::new(),
        handles: BTreeMap::new(),
        closed: BTreeSet::new(),
        gpus: BTreeMap::new(),
        gpu_faults: BTreeMap::new(),
        gpus_pending: false,
        emptied: Default::default(),
        enforcement_problems: Vec::new(),
        gpu_problems: Vec::new(),
        missing_gpus: 0,
        unknown: String::new(),
        drift: Drift::default(),
        not_listening: BTreeSet::new(),
    }
}

impl Scene {
    fn new() -> Scene {
        let mut scene = Scene { state: State::default() };
        let spec = WorkerSpec {
            address: "h".into(),
            labels: Labels::new(),
            ranges: vec![RangeSpec {
                name: "s".parse().unwrap(),
                first: port(40_000),
                last: port(40_009),
            }],
            reserved: Default::default(),
            gpus: vec![GpuSpec {
                index: 0,
                uuid: String::new(),
                model: String::new(),
                memory_bytes: 100,
                ..GpuSpec::default()
            }],
            identity: Some(identity("b")),
            ..WorkerSpec::default()
        };
        scene.ok(Command::RegisterWorker { name: "w".parse().unwrap(), spec });
        scene
    }

    fn ok(&mut self, command: Command) -> Outcome {
        let origin = Origin { leader: LEADER, ..Origin::default() };
        apply(&mut self.state, &origin, &command).0.outcome.unwrap()
    }

    fn grant(
        &mut self,
        name: &str,
        ports: Vec<PortRequest>,
        gpus: Option<GpuRequest>,
    ) -> Arc<Allocation> {
        let claim = Claim {
            ports: ports.into(),
            gpus: gpus.map(Box::new),
            ..make::claim(name, "w").uid("u")
        };
        let allocate = Command::allocate([claim], Millis(600_000));
        match self.ok(allocate) {
            Outcome::Allocated { mut allocations, .. } => allocations.remove(0),
            other => panic!("{other:?}"),
        }
    }
}

fn describe(evidence: Option<(Proof, String)>) -> String {
    match evidence {
        Some((Proof::Samples(samples), reason)) => format!("{reason} [{samples} samples]"),
        Some((Proof::For(span), reason)) => format!("{reason} [{span:?}]"),
        None => "no evidence".into(),
    }
}

#[test]
fn old_and_new_evidence_agree() {
    let mut scene = Scene::new();
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(2) }];
    let base = scene.grant("a", ports, None);
    let state = &scene.state;
    let mut worker = Worker::clone(state.worker(&base.worker).unwrap());
    let lifecycle = lifecycle();
    let now = Instant::now();
    let mut seed = 1_u64;
    let mut below = |bound: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        ((seed >> 32) * bound) >> 32
    };

    let mut reached = BTreeMap::<String, u32>::new();
    for _ in 0..2_000_000 {
        let mut held = Allocation::clone(&base);
        let claim = Arc::make_mut(&mut held.claim);
        claim.bound = below(2) == 0;
        claim.confirm_within = (below(2) == 0).then_some(Millis(600_000));
        claim.holder = if below(4) == 0 { Holder::Hold } else { Holder::Scheduler };
        held.phase = match below(9) {
            0 => Phase::Reserved,
            1..=4 => Phase::Bound,
            _ => Phase::Lingering,
        };
        held.version = Revision(5);
        held.confirmed = below(2) == 0;
        held.lease = (below(2) == 0).then_some(LeaseId(1));
        held.ports = base.ports.as_slice()[..below(3) as usize].to_vec().into();
        held.gpus = (0..below(3) as u32)
            .map(|index| HeldGpu {
                index,
                uuid: String::new(),
                memory_bytes: 1,
                exclusive: below(2) == 0,
            })
            .collect();
        held.liveness = ["a", "b"].get(below(4) as usize).map(|boot| {
            let handle = Handle::Process { pid: 7, start_ticks: 1 };
            Arc::new(Liveness { boot_id: boot.to_string(), handle })
        });
        let causes =
            [Cause::Unconfirmed, Cause::LeaseEnded, Cause::NamespaceEnded, Cause::Released];
        held.last_change = causes
            .into_iter()
            .nth(below(5) as usize)
            .map(|cause| LastChange { from: Revision(4), kind: ChangeKind::Lingered { cause } });
        let causes =
            [StopCause::Unlisted, StopCause::Requested, StopCause::Released, StopCause::Forced];
        held.stop = causes.get(below(7) as usize).map(|&cause| {
            Arc::new(Stop { cause, reason: String::new(), by: None, at: Millis(0), grace: None })
        });
        worker.booted = Revision(3 + below(4));

        let mut sample = sample();
        let tokens = [held.token, held.token, Token(held.token.0 + 1)];
        sample.revision = Revision(4 + below(8));
        sample.gpus_pending = below(3) == 0;
        sample.emptied.extend(tokens.get(below(12) as usize));
        if let Some(token) = tokens.get(below(5) as usize) {
            sample.handles.insert(held.name().clone(), (*token, below(2) == 0));
        }
        for port in base.ports.iter().filter(|_| below(4) == 0) {
            sample.in_use.insert(port.number, InUse { listening: true, pid: 0 });
        }
        for index in 0..2 {
            let mut seen = GpuUse { hides_processes: below(3) == 0, ..GpuUse::default() };
            seen.vacated.extend(tokens.get(below(4) as usize));
            if below(4) != 0 {
                sample.gpus.insert(index, seen);
            }
        }
        let was_open = below(2) == 0;

        let context = SampleContext {
            state,
            worker: &worker,
            sample: &sample,
            lifecycle: &lifecycle,
            under: LEADER,
            now,
        };
        let old = describe(old_end_evidence(&held, context, was_open));
        let new = describe(end_evidence(&held, context, was_open));
        assert_eq!(old, new, "{held:?} {sample:?} {:?} {was_open}", worker.booted);
        *reached.entry(new).or_default() += 1;
    }

    println!("{reached:#?}");
    assert_eq!(reached.len(), 16, "15 rules, and no evidence");
    assert!(reached.values().all(|count| *count >= 100));
}
