//! Tests of the evidence rules. A simulated agent sends samples, and the resulting commands are
//! applied to a table.

mod accounts;
mod boots;
mod counting;
mod gpus;
mod holds;
mod idle_gpus;
mod instances;
mod orphans;
mod ports;
mod reporting;
mod restores;
mod shown_grants;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use portwarden_proto::v1;
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Allocation, Claim, GPU_OVERHEAD_BYTES, GpuChoice, GpuRequest, GpuShare, GpuSpec, Handle,
    Labels, Leader, LeaseId, Liveness, Origin, Outcome, Phase, Port, PortRequest, Ports, RangeSpec,
    ReclaimReason, ReleaseReason, State, Token, WorkerSpec, apply,
};

use super::evidence::{COMMANDS_MAX, RECLAIMS_MAX};
use super::report::InUse;
use super::samples::Sweeps;
use super::usage::IDLE_MARK_DELAY;
use super::*;
use crate::Lifecycle;

const LEADER: Leader = Leader { term: 3, node: 1 };
const ZOMBIE_AFTER: Duration = Duration::from_secs(60);

/// A table with worker `w`, which has an agent, ports 40000 to 40009 and one GPU, and the next
/// sample of its agent.
struct Scene {
    state: State,
    sweeps: Sweeps,
    sample: Sample,
    /// The kinds of the commands that followed from samples and were applied.
    done: Vec<&'static str>,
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
        orphans: BTreeMap::new(),
        shown: BTreeMap::new(),
        lost: Vec::new(),
        may_miss_lost: false,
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
        let mut scene = Scene {
            state: State::default(),
            sweeps: Sweeps::default(),
            sample: sample(),
            done: Vec::new(),
        };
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

    /// Allocates one port, and confirms the allocation if `confirmed` is set.
    fn allocate_port(&mut self, name: &str, confirmed: bool) -> u16 {
        let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
        let held = self.grant(name, ports, None);
        if confirmed {
            self.confirm(&held, None);
        }
        held.ports[0].number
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

    fn confirm(&mut self, held: &Allocation, liveness: Option<Liveness>) {
        self.ok(Command::Confirm {
            name: held.name().clone(),
            token: held.token,
            version: Revision(0),
            liveness,
            lease: None,
        });
    }

    /// Confirms while the agent is silent. Only then does the table accept a handle of another
    /// boot.
    fn confirm_while_lost(&mut self, held: &Allocation, liveness: Option<Liveness>) {
        let by = portwarden_table::Actor::Leader(LEADER);
        let set = |phase| Command::SetWorkerPhase { name: held.worker.clone(), phase, by };
        self.ok(set(portwarden_table::WorkerPhase::Lost));
        self.confirm(held, liveness);
        self.ok(set(portwarden_table::WorkerPhase::Ready));
    }

    fn attach(&mut self, name: &str, lease: Option<LeaseId>) {
        let held = self.held(name).clone();
        let (name, token) = (held.name().clone(), held.token);
        self.ok(Command::Attach { name, token, version: Revision(0), lease });
    }

    /// The allocation is not confirmed by its deadline, so it starts to linger.
    fn miss_deadline(&mut self, name: &str) {
        let held = self.held(name).clone();
        self.ok(Command::Reclaim {
            name: held.name().clone(),
            token: held.token,
            version: held.version,
            ground: ReclaimReason::Unconfirmed,
            under: LEADER,
        });
        assert_eq!(self.held(name).phase(), Phase::Lingering);
    }

    /// The worker is lost, and then its agent comes back with another identity.
    fn change_identity(&mut self, identity: WorkerIdentity) {
        let name = self.sample.worker.clone();
        let is_now = |phase| {
            let by = Actor::Leader(LEADER);
            Command::SetWorkerPhase { name: name.clone(), phase, by }
        };
        self.ok(is_now(WorkerPhase::Lost));
        let patch = portwarden_table::WorkerPatch {
            identity: Some(identity.clone()),
            ..Default::default()
        };
        self.ok(Command::UpdateWorker { name: name.clone(), patch });
        self.ok(is_now(WorkerPhase::Ready));
        self.sample.identity = identity;
    }

    fn reboot(&mut self, boot: &str) {
        self.change_identity(identity(boot));
    }

    fn held(&self, name: &str) -> &Arc<Allocation> {
        self.state.allocation(&name.parse().unwrap()).unwrap()
    }

    fn is_held(&self, name: &str) -> bool {
        self.state.allocation(&name.parse().unwrap()).is_some()
    }

    fn evaluate(&mut self) -> Result<Vec<Command>, &'static str> {
        let worker = self.state.worker(&self.sample.worker).unwrap().clone();
        let mut sample = self.sample.clone();
        lost_grants::withhold(&mut sample);
        self.sweeps.evaluate(SampleContext {
            state: &self.state,
            worker: &worker,
            sample: &sample,
            lifecycle: &lifecycle(),
            under: LEADER,
            now: Instant::now(),
        })
    }

    /// After `ms`, the agent sends a sample that is based on the current table. The resulting
    /// commands are applied. All holders have vacated a GPU without processes.
    async fn report_after(&mut self, ms: u64) {
        tokio::time::advance(Duration::from_millis(ms)).await;
        self.sample.number += 1;
        self.sample.revision = self.state.revision;
        let worker = self.state.worker(&self.sample.worker).unwrap();
        for seen in self.sample.gpus.values_mut().filter(|seen| seen.processes == 0) {
            seen.vacated = self.state.allocations_on(worker, None).map(|held| held.token).collect();
        }
        for command in self.evaluate().unwrap() {
            self.done.push(command.kind());
            self.ok(command);
        }
    }

    /// Sends this number of samples, one per second.
    async fn report(&mut self, times: usize) {
        for _ in 0..times {
            self.report_after(1_000).await;
        }
    }

    fn open(&mut self, number: u16, listening: bool) {
        self.sample.in_use.insert(number, InUse { listening, pid: 9 });
    }

    fn reclaim_reason(&self, name: &str) -> String {
        match &self.state.tombstone(&name.parse().unwrap()).unwrap().why {
            ReleaseReason::Reclaimed { reason, .. } => reason.clone(),
            other => panic!("{other}"),
        }
    }
}

fn process(boot: &str) -> Option<Liveness> {
    let handle = Handle::Process { pid: 77, start_ticks: 5 };
    Some(Liveness { boot_id: boot.into(), handle })
}

fn gpu_use(processes: u32) -> GpuUse {
    GpuUse { processes, ..GpuUse::default() }
}

fn hold(name: &str) -> Claim {
    Claim { bound: true, holder: portwarden_table::Holder::Hold, ..make::claim(name, "w") }
}

const SHARED: GpuChoice = GpuChoice::Count(1, GpuShare::MemoryBytes(10));

/// A GPU with one foreign process of 900 MiB, which is too little for a quarantine.
fn foreign_use(graphics_only: bool) -> GpuUse {
    let foreign = vec![v1::ForeignProcess { pid: 77, graphics_only, ..Default::default() }];
    GpuUse { used_bytes: 900 << 20, foreign, ..gpu_use(1) }
}

fn usage_of(s: &Scene) -> v1::WorkerUsage {
    let worker = s.state.worker(&s.sample.worker).unwrap();
    let last = s.sweeps.measurement(&worker.name);
    usage::of_worker(&s.state, worker, last.as_deref(), lifecycle().worker_lost_after)
}

#[tokio::test(start_paused = true)]
async fn restored_handover_ends_early_only_if_its_program_is_certainly_absent() {
    let mut s = Scene::new();
    let holder = portwarden_table::Holder::Handover;
    s.ok(make::allocate(&[Claim { holder, ..make::claim("web", "w").count(1) }]));
    s.state = s.state.restored(Millis(0));
    s.miss_deadline("web");

    s.report(10).await;
    assert!(s.is_held("web"), "a program that loads its model has closed ports too");

    let held = s.held("web").clone();
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(3).await;
    assert!(!s.is_held("web"));
}

#[tokio::test(start_paused = true)]
async fn example_of_the_module_documentation() {
    let mut s = Scene::new();
    let number = s.allocate_port("job", false);
    let held = s.held("job").clone();
    s.confirm(&held, process("b"));
    s.ok(make::grant_lease(10_000));
    s.attach("job", Some(LeaseId(4)));
    s.ok(Command::ExpireLease { id: LeaseId(4), under: LEADER });
    assert_eq!((s.held("job").phase(), s.state.revision), (Phase::Lingering, Revision(6)));

    for (revision, is_alive, expected) in [
        (5, true, None),
        (5, false, None),
        (6, false, None),
        (6, false, None),
        (6, false, Some("reclaim")),
        (7, false, Some("lift_quarantine")),
    ] {
        tokio::time::advance(Duration::from_secs(1)).await;
        s.sample.number += 1;
        s.sample.revision = Revision(revision);
        s.sample.handles.insert(held.name().clone(), (held.token, is_alive));
        s.sample.in_use.clear();
        if is_alive {
            s.open(number, true);
        }
        let commands = s.evaluate().unwrap();
        assert_eq!(Vec::from_iter(commands.iter().map(Command::kind)), expected.as_slice());
        commands.into_iter().for_each(|command| drop(s.ok(command)));
    }
    assert!(s.state.worker(&held.worker).unwrap().pools[0].is_seen_closed(number));
}
