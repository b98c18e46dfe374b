//! Tests of the evidence rules. A simulated agent sends samples, and the resulting commands are applied to a table.

mod accounts;
mod idle_gpus;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use portwarden_proto::v1;
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Allocation, Claim, GpuChoice, GpuRequest, GpuShare, GpuSpec, Handle, Labels, Leader, LeaseId,
    Liveness, Origin, Outcome, Phase, Placement, Port, PortRequest, Ports, RangeSpec,
    ReclaimReason, ReleaseReason, State, Token, Uid, WorkerSpec, apply,
};

use super::evidence::{COMMANDS_MAX, GPU_OVERHEAD_BYTES, InUse, RECLAIMS_MAX};
use super::samples::{Sweeper, Sweeps};
use super::usage::IDLE_MARK_DELAY;
use super::*;
use crate::Lifecycle;

const LEADER: Leader = Leader { term: 3, node: 1 };
const ZOMBIE_AFTER: Duration = Duration::from_secs(60);

/// A table with worker `w`, which has an agent, ports 40000 to 40009 and one GPU, and the next sample of its agent.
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
                vendor: String::new(),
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
            name: name.parse().unwrap(),
            uid: Uid::parse("u").unwrap(),
            placement: Placement::Worker("w".parse().unwrap()),
            ports: ports.into(),
            gpus: gpus.map(Box::new),
            memory_bytes: 0,
            lease: None::<LeaseId>,
            confirm_within: None,
            bound: false,
            program: None,
            adopt: None,
            labels: Labels::new(),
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

    /// Confirms while the agent is silent. Only then does the table accept a handle of another boot.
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
        assert_eq!(self.held(name).phase, Phase::Lingering);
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
        self.sweeps.evaluate(SampleContext {
            state: &self.state,
            worker: &worker,
            sample: &self.sample,
            lifecycle: &lifecycle(),
            under: LEADER,
            now: Instant::now(),
        })
    }

    /// After `ms`, the agent sends a sample that is based on the current table. The resulting commands are applied.
    async fn report_after(&mut self, ms: u64) {
        tokio::time::advance(Duration::from_millis(ms)).await;
        self.sample.number += 1;
        self.sample.revision = self.state.revision;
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

#[tokio::test(start_paused = true)]
async fn example_of_the_module_documentation() {
    let mut s = Scene::new();
    let number = s.allocate_port("job", false);
    let held = s.held("job").clone();
    s.confirm(&held, process("b"));
    s.ok(make::grant_lease(10_000));
    s.attach("job", Some(LeaseId(4)));
    s.ok(Command::ExpireLease { id: LeaseId(4), under: LEADER });
    assert_eq!((s.held("job").phase, s.state.revision), (Phase::Lingering, Revision(6)));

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

#[tokio::test(start_paused = true)]
async fn confirmed_allocation_is_reclaimed_after_its_ports_stay_closed() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(90).await;
    assert!(s.is_held("a"), "its port is in use");
    s.sample.in_use.clear();
    s.report(40).await;
    s.open(number, false);
    s.report(1).await;
    s.sample.in_use.clear();
    s.report(60).await;
    assert!(s.is_held("a"), "its port was in use once in between");
    s.report(1).await;
    assert!(!s.is_held("a"));
    assert!(s.reclaim_reason("a").contains("closed for 1m"), "{}", s.reclaim_reason("a"));
}

/// The instance may listen where the agent cannot see it, for example in another network namespace.
#[tokio::test(start_paused = true)]
async fn port_never_seen_open_does_not_count_as_closed() {
    let mut s = Scene::new();
    s.allocate_port("a", true);
    s.report(200).await;
    assert!(s.is_held("a"));
    // The agent saw the port in use under an earlier leader.
    s.sample.closed.insert("a".parse().unwrap());
    s.report(1).await;
    s.sample.closed.clear();
    s.report(59).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
    let number = s.allocate_port("b", true);
    s.open(number, true);
    s.report(1).await;
    s.sample.in_use.clear();
    s.report(61).await;
    assert!(!s.is_held("b"));
}

#[tokio::test(start_paused = true)]
async fn zombie_is_reclaimed_after_the_agent_and_the_leader_have_restarted() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[Claim { bound: true, ..make::claim("a", "w").count(1) }]));
    s.open(40_000, true);
    s.report(3).await;
    assert_eq!(s.done.len(), 1, "one mark is enough");
    (s.sweeps, s.sample) = (Sweeps::default(), Sample { run: "second".into(), ..sample() });
    s.report(61).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn status_names_the_allocations_that_no_evidence_can_end() {
    let mut s = Scene::new();
    let Outcome::Lease(lease) = s.ok(make::grant_lease(1_000)) else { panic!("no lease") };
    let bound = |name| Claim { bound: true, ..make::claim(name, "w") };
    s.ok(make::allocate(&[
        bound("never-open").specific(40_000),
        bound("no-driver").gpus_alone(1),
        bound("listening").specific(40_001),
        bound("leased").specific(40_002).on(lease.id),
        make::claim("starting", "w").specific(40_003),
    ]));
    s.open(40_001, true);
    s.report(60).await;
    assert_eq!(s.sweeps.problems(), [""; 0]);
    s.report(1).await;
    let [problem] = &s.sweeps.problems()[..] else { panic!("not one problem") };
    assert!(
        problem.contains(": never-open, no-driver; if an instance has ended, run"),
        "{problem}"
    );

    s.open(40_000, true);
    s.ok(make::force_now("no-driver", "it has ended"));
    s.report(1).await;
    assert_eq!(s.sweeps.problems(), [""; 0]);
}

/// The program has crashed before the first sample. The scene's `confirm_within` is 600 s.
#[tokio::test(start_paused = true)]
async fn allocation_that_is_never_used_is_reclaimed_if_it_has_a_deadline() {
    let mut s = Scene::new();
    let Outcome::Lease(lease) = s.ok(make::grant_lease(1_000)) else { panic!("no lease") };
    let bound = |name| Claim { bound: true, ..make::claim(name, "w").count(1) };
    s.ok(make::allocate(&[bound("pulls")]));
    s.ok(make::allocate(&[Claim { confirm_within: Some(Millis(600_000)), ..bound("limited") }]));
    s.allocate_port("crashed", true);
    s.allocate_port("leased", true);
    s.attach("leased", Some(lease.id));
    s.ok(make::allocate(&[make::claim("loads", "w").count(1).gpus_alone(1)]));
    s.confirm(&s.held("loads").clone(), None);
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(600).await;
    assert_eq!(s.state.allocation_count(), 5);
    s.report(1).await;
    assert!(!s.is_held("limited"));
    assert_eq!(s.reclaim_reason("crashed"), "its ports and GPUs were not used within 10m");
    s.report(700).await;
    assert!(["leased", "loads", "pulls"].iter().all(|name| s.is_held(name)));
}

#[tokio::test(start_paused = true)]
async fn status_names_an_allocation_that_listens_only_on_loopback() {
    let mut s = Scene::new();
    s.allocate_port("a", true);
    s.open(40_000, true);
    s.sample.drift.bound_but_closed = 1;
    s.sample.not_listening.insert("a".parse().unwrap());
    s.report(1).await;
    let [problem] = &s.sweeps.problems()[..] else { panic!("not one problem") };
    assert!(problem.ends_with("at the worker's address: a"), "{problem}");
}

/// An agent that cannot sample its host reports revision 0, and no ports.
#[tokio::test(start_paused = true)]
async fn failed_sample_frees_nothing_and_is_named_in_the_status() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    let (worker, ports, by) = (make::worker("w"), make::ports(&[40_005]), Actor::Leader(LEADER));
    s.ok(Command::Quarantine { worker, ports, reason: "in use".into(), by });
    let (state, lifecycle) = (&s.state, &lifecycle());
    let worker = state.worker(&s.sample.worker).unwrap();
    for number in 1..200 {
        tokio::time::advance(Duration::from_secs(5)).await;
        // The first reports have no text.
        let unknown = if number < 50 { "" } else { "cannot sample the host" };
        let sample = &Sample { number, unknown: unknown.into(), ..sample() };
        let now = Instant::now();
        let context = SampleContext { state, worker, sample, lifecycle, under: LEADER, now };
        assert_eq!(s.sweeps.evaluate(context).ok(), unknown.is_empty().then_some(vec![]));
    }
    assert_eq!(s.sweeps.problems(), ["the agent of worker w cannot sample the host"]);
    s.sample.number = 200;
    s.report(3).await;
    assert!(s.sweeps.problems().is_empty() && !s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn released_gpu_is_free_once_the_process_of_its_holder_is_gone() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.ok(make::force("a", "stuck"));
    s.sample.gpus.insert(0, gpu_use(0));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.report(700).await;
    assert!(s.is_held("a"), "its process may use the GPU again");
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn empty_cgroup_frees_a_gpu_with_the_first_sample_that_shows_it_vacant() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.sample.emptied.insert(held.token);
    s.sample.gpus_pending = true;
    s.report(5).await;
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(5).await;
    assert!(s.is_held("a"), "a process may have left the cgroup with the GPU open");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn released_gpu_without_a_handle_is_free_once_it_is_vacant() {
    let stranger = GpuUse { pid: 9, ..gpu_use(2) };
    let hidden = GpuUse { used_bytes: 8 << 30, ..gpu_use(0) };
    for (share, in_use, vacant) in [
        (GpuShare::Exclusive, gpu_use(1), Some(gpu_use(0))),
        (GpuShare::Exclusive, hidden, None),
        (GpuShare::MemoryBytes(10), stranger, Some(gpu_use(1))),
    ] {
        let mut s = Scene::new();
        s.ok(make::allocate(&[make::claim("a", "w").gpus(GpuChoice::Count(1, share))]));
        s.ok(make::release_may_run("a", s.held("a").token));
        s.sample.gpus.insert(0, in_use.clone());
        s.report(700).await;
        (s.sample.gpus, s.sample.gpus_pending) = (BTreeMap::new(), true);
        s.report(10).await;
        assert!(s.is_held("a"), "a slow driver proves nothing");
        s.sample.gpus_pending = false;
        s.sample.gpus = vacant.clone().map(|seen| (0, seen)).into_iter().collect();
        s.report(2).await;
        assert!(s.is_held("a"), "{in_use:?}");
        s.report(1).await;
        assert!(!s.is_held("a"), "{vacant:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_start_is_reclaimed_only_after_its_deadline() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.report(200).await;
    assert!(s.is_held("a"), "it may still be starting");
    s.miss_deadline("a");
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn liveness_handle_overrides_closed_ports() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.report(200).await;
    assert!(s.is_held("a"), "a live process with a closed port is only drift");
    s.sample.handles.clear();
    s.report(200).await;
    assert!(s.is_held("a"), "the agent cannot check the process");
    s.sample.handles.insert(held.name().clone(), (Token(99), false));
    s.report(200).await;
    assert!(s.is_held("a"), "the process belongs to an earlier allocation");
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert_eq!(s.reclaim_reason("a"), "process 77 is gone");
}

#[tokio::test(start_paused = true)]
async fn boot_reclaims_confirmed_allocations() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.allocate_port("b", true);
    s.allocate_port("starting", false);
    s.reboot("b2");
    s.report(1).await;
    assert_eq!((s.is_held("a"), s.is_held("b")), (false, true), "only a's handle names its boot");
    s.report(2).await;
    assert_eq!((s.is_held("b"), s.is_held("starting")), (false, true));
}

/// A scheduler on another host keeps the lease. So the lease may expire or be replaced after the worker has booted.
#[tokio::test(start_paused = true)]
async fn allocation_of_earlier_boot_is_reclaimed_after_later_changes() {
    let mut s = Scene::new();
    for name in ["expires", "attached"] {
        let Outcome::Lease(lease) = s.ok(Command::GrantLease { ttl: Millis(1_000) }) else {
            panic!("no lease")
        };
        s.allocate_port(name, false);
        let held = s.held(name).clone();
        s.confirm(&held, process("b"));
        s.attach(name, Some(lease.id));
    }
    s.reboot("b2");
    let id = s.held("expires").lease.unwrap();
    s.ok(Command::ExpireLease { id, under: LEADER });
    assert_eq!(s.held("expires").phase, Phase::Lingering);
    s.attach("attached", None);
    s.report(1).await;
    assert!(!s.is_held("expires"), "its process ended when the worker booted");
    s.report(59).await;
    assert!(s.is_held("attached"));
    s.report(1).await;
    let reason = s.reclaim_reason("attached");
    assert!(reason.contains("closed for 1m"), "{reason}");
}

/// A scheduler reserves a port, the machine boots, and the instance is started after that.
#[tokio::test(start_paused = true)]
async fn unconfirmed_start_after_a_boot_keeps_its_deadline() {
    let mut s = Scene::new();
    let Outcome::Lease(lease) = s.ok(Command::GrantLease { ttl: Millis(1_000) }) else {
        panic!("no lease")
    };
    s.allocate_port("a", false);
    s.attach("a", Some(lease.id));
    s.reboot("b2");
    s.ok(Command::ExpireLease { id: lease.id, under: LEADER });
    s.report(100).await;
    assert!(s.is_held("a"), "its program may still be starting");
}

/// A model loads for longer than the confirm deadline. Its server opens the port only after that.
#[tokio::test(start_paused = true)]
async fn process_on_its_own_gpu_keeps_an_allocation_with_closed_ports() {
    let mut s = Scene::new();
    let gpus = GpuRequest::from(GpuChoice::Count(1, GpuShare::Exclusive));
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
    s.grant("a", ports, Some(gpus));
    s.miss_deadline("a");
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(100).await;
    assert!(s.is_held("a"));
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

/// Field failure nomad-12216: a container that held a network namespace was restarted, and the instances in it
/// could not come back. Here the new agent takes over the worker, and every allocation that ended with the old
/// namespace is reclaimed.
#[tokio::test(start_paused = true)]
async fn allocation_of_ended_namespace_is_reclaimed_once_unused() {
    let mut s = Scene::new();
    for name in ["seen", "unseen", "open"] {
        s.allocate_port(name, false);
        let held = s.held(name).clone();
        s.confirm(&held, process("b"));
    }
    s.allocate_port("without-handle", true);
    s.change_identity(WorkerIdentity { cookie: 5, namespace: 8, ..identity("b") });
    assert_eq!(s.held("seen").phase, Phase::Lingering);
    let seen = s.held("seen").clone();
    s.sample.handles.insert(seen.name().clone(), (seen.token, true));
    let open = s.held("open").ports[0].number;
    s.open(open, true);
    s.report(2).await;
    assert!(s.is_held("unseen"));
    s.report(1).await;
    assert!(!s.is_held("unseen") && !s.is_held("without-handle"));
    assert!(s.reclaim_reason("unseen").contains("has ended"), "{}", s.reclaim_reason("unseen"));
    s.report(100).await;
    assert!(s.is_held("seen") && s.is_held("open"), "the agent reports that they are in use");
    s.sample.handles.insert(seen.name().clone(), (seen.token, false));
    s.report(3).await;
    assert!(!s.is_held("seen"));
}

/// The leader learns of a boot only when the agent reports it.
#[tokio::test(start_paused = true)]
async fn allocation_of_current_boot_survives_late_boot_report() {
    let mut s = Scene::new();
    s.allocate_port("with-handle", false);
    let held = s.held("with-handle").clone();
    s.confirm_while_lost(&held, process("b2"));
    let number = s.allocate_port("listens", true);
    s.reboot("b2");
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.open(number, true);
    s.report(100).await;
    assert!(s.is_held("with-handle") && s.is_held("listens"));
}

#[tokio::test(start_paused = true)]
async fn released_gpu_of_current_boot_survives_late_boot_report() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm_while_lost(&held, process("b2"));
    s.reboot("b2");
    s.ok(make::force("a", "stuck"));
    // The agent cannot see the handle.
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(100).await;
    assert!(s.is_held("a"), "a process is on its GPU");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(3).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn handle_of_unknown_boot_is_ignored() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    let held = s.held("a").clone();
    s.confirm_while_lost(&held, process("no boot of this worker"));
    s.open(number, true);
    s.report(100).await;
    assert!(s.is_held("a"), "its port is in use");
    s.sample.in_use.clear();
    s.report(60).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(s.reclaim_reason("a").contains("closed for 1m"), "{}", s.reclaim_reason("a"));
}

/// The scheduler died while the instance was loading its model. The instance may still confirm.
#[tokio::test(start_paused = true)]
async fn unconfirmed_start_survives_lease_expiry_until_its_deadline() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    let Outcome::Lease(lease) = s.ok(Command::GrantLease { ttl: Millis(1_000) }) else {
        panic!("no lease");
    };
    let (name, lease) = (held.name().clone(), Some(lease.id));
    s.ok(Command::Attach { name, token: held.token, version: Revision(0), lease });
    s.ok(Command::ExpireLease { id: lease.unwrap(), under: LEADER });
    assert_eq!(s.held("a").phase, Phase::Lingering);
    s.report(600).await;
    assert!(s.is_held("a"), "its deadline is 10 minutes");
    s.report(1).await;
    assert!(!s.is_held("a"));
}

/// The queue can grant the request of a `run` that has just been killed.
#[tokio::test(start_paused = true)]
async fn unconfirmed_start_is_reclaimed_once_its_run_has_ended() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[make::claim("a", "w").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.miss_deadline("a");
    for (is_alive, processes) in [(true, 0), (false, 1)] {
        s.sample.handles.insert(held.name().clone(), (held.token, is_alive));
        s.sample.gpus.insert(0, gpu_use(processes));
        s.report(4).await;
        assert!(s.is_held("a"), "{is_alive} {processes}");
    }
    s.sample.gpus.clear();
    s.report(3).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn new_agent_keeps_existing_allocations() {
    let mut s = Scene::new();
    let mut spec = WorkerSpec::clone(&s.state.worker(&"w".parse().unwrap()).unwrap().spec);
    (spec.identity, spec.gpus) = (None, Vec::new());
    spec.address = "h2".into();
    s.ok(Command::RegisterWorker { name: "w2".parse().unwrap(), spec });
    s.sample.worker = "w2".parse().unwrap();
    s.sample.identity = WorkerIdentity { namespace: 8, ..identity("b") };
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
    let claim = Claim {
        placement: Placement::Worker("w2".parse().unwrap()),
        bound: true,
        program: None,
        adopt: None,
        name: "a".parse().unwrap(),
        uid: Uid::parse("u").unwrap(),
        ports: ports.into(),
        gpus: None,
        memory_bytes: 0,
        lease: None,
        confirm_within: None,
        labels: Labels::new(),
    };
    s.ok(Command::allocate([claim], Millis(600_000)));
    let identity = Some(s.sample.identity.clone());
    let patch = portwarden_table::WorkerPatch { identity, ..Default::default() };
    s.ok(Command::UpdateWorker { name: "w2".parse().unwrap(), patch });
    let number = s.held("a").ports[0].number;
    s.open(number, true);
    s.report(100).await;
    assert!(s.is_held("a"));
}

fn gpu_use(processes: u32) -> GpuUse {
    GpuUse { processes, ..GpuUse::default() }
}

#[tokio::test(start_paused = true)]
async fn gpu_allocation_is_reclaimed_after_its_gpu_stays_idle() {
    let mut s = Scene::new();
    let gpus = GpuRequest::from(GpuChoice::Count(1, GpuShare::Exclusive));
    let held = s.grant("a", Vec::new(), Some(gpus));
    s.confirm(&held, None);
    s.report(200).await;
    assert!(s.is_held("a"), "without a driver, the use of the GPU is unknown");
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(200).await;
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(60).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

fn hold(name: &str) -> Claim {
    Claim { bound: true, program: Some("hold".into()), ..make::claim(name, "w") }
}

#[tokio::test(start_paused = true)]
async fn hold_ends_only_once_it_is_stopped_and_unused() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[hold("a").gpus_alone(1)]));
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(700).await;
    assert!(s.is_held("a") && s.sweeps.problems().is_empty());
    s.ok(make::stop("a", s.held("a").token, ""));
    for seen in [None, Some(gpu_use(1)), Some(GpuUse { used_bytes: 8 << 30, ..gpu_use(0) })] {
        s.sample.gpus = seen.map(|seen| (0, seen)).into_iter().collect();
        s.report(700).await;
    }
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(s.reclaim_reason("a").contains("asked to end"));
}

#[tokio::test(start_paused = true)]
async fn hold_outlives_its_program_and_a_stop_waits_for_the_next_one() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[Claim { bound: false, ..hold("a").gpus(SHARED) }]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    // The process on the GPU belongs to another share.
    s.sample.gpus.insert(0, gpu_use(1));
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(700).await;
    s.ok(make::stop("a", s.held("a").token, ""));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.report(700).await;
    assert!(s.is_held("a"));
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(3).await;
    assert!(s.reclaim_reason("a").contains("asked to end"));
}

#[tokio::test(start_paused = true)]
async fn stopped_allocation_of_a_scheduler_may_still_be_starting() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[Claim { program: None, ..hold("a").gpus_alone(1) }]));
    s.ok(make::stop("a", s.held("a").token, ""));
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(ZOMBIE_AFTER.as_secs() as usize).await;
    assert!(s.is_held("a"));
}

const SHARED: GpuChoice = GpuChoice::Count(1, GpuShare::MemoryBytes(10));

#[tokio::test(start_paused = true)]
async fn lingering_gpu_allocation_is_reclaimed_after_boot_without_driver() {
    let mut s = Scene::new();
    s.grant("a", Vec::new(), Some(SHARED.into()));
    s.miss_deadline("a");
    s.report(200).await;
    assert!(s.is_held("a"));
    s.reboot("b2");
    s.report(3).await;
    assert!(!s.is_held("a"));
}

/// A process of another holder runs on the shared GPU.
#[tokio::test(start_paused = true)]
async fn boot_does_not_delay_reclaim() {
    let mut s = Scene::new();
    let ports = vec![PortRequest { name: None, range: None, ports: Ports::Count(1) }];
    let held = s.grant("a", ports, Some(SHARED.into()));
    s.confirm(&held, None);
    s.reboot("b2");
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(60).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"), "the rule for closed ports still applies after a boot");
}

fn reason(s: &Scene) -> Option<&str> {
    let worker = s.state.worker(&s.sample.worker).unwrap();
    worker.gpu_quarantine(0).map(|quarantine| quarantine.reason.as_str())
}

/// Field failure gpustack-6044: a GPU was taken for idle although a foreign process had filled its memory.
#[tokio::test(start_paused = true)]
async fn gpu_filled_by_foreign_process_is_quarantined() {
    let mut s = Scene::new();
    let used = |gib: u64| GpuUse { used_bytes: gib << 30, pid: 77, ..gpu_use(1) };
    s.sample.gpus.insert(0, used(1));
    s.report(9).await;
    assert_eq!(reason(&s), None, "a desktop uses that much");
    s.sample.gpus.insert(0, used(20));
    s.report(1).await;
    assert_eq!(reason(&s), None, "the memory may belong to a holder that has just left");
    s.report(1).await;
    let filled = "20480 MiB are in use and 0 MiB are held, process 77 holds none of them";
    assert_eq!(reason(&s), Some(filled));
    s.sample.gpus.insert(0, used(0));
    s.report(2).await;
    assert_eq!(reason(&s), Some(filled));
    s.report(1).await;
    assert_eq!(
        (reason(&s), s.done.as_slice()),
        (None, &["quarantine_gpus", "lift_gpu_quarantine"][..])
    );
}

#[tokio::test(start_paused = true)]
async fn first_sample_quarantines_a_gpu_that_a_certainly_foreign_process_fills() {
    let mut s = Scene::new();
    let (user, program) = ("unix:bob".into(), "python".into());
    let foreign = vec![v1::ForeignProcess { pid: 77, user, program, ..Default::default() }];
    s.sample
        .gpus
        .insert(0, GpuUse { used_bytes: 20 << 30, foreign: foreign.clone(), ..gpu_use(1) });
    s.report(1).await;
    assert!(reason(&s).unwrap().contains("process 77 (python of unix:bob)"), "{:?}", reason(&s));
    assert_eq!(usage_of(&s).gpus[0].foreign, foreign);
}

/// A GPU with one foreign process of 900 MiB, which is too little for a quarantine.
fn foreign_use(graphics_only: bool) -> GpuUse {
    let foreign = vec![v1::ForeignProcess { pid: 77, graphics_only, ..Default::default() }];
    GpuUse { used_bytes: 900 << 20, foreign, ..gpu_use(1) }
}

#[tokio::test(start_paused = true)]
async fn foreign_use_is_marked_at_once_and_the_mark_does_not_flap() {
    let mut s = Scene::new();
    let is_marked = |s: &Scene| s.state.worker(&s.sample.worker).unwrap().foreign_use.contains(&0);
    s.sample.gpus.insert(0, foreign_use(true));
    s.report(3).await;
    assert!(!is_marked(&s), "a desktop does not compute");
    for _ in 0..3 {
        s.sample.gpus.insert(0, foreign_use(false));
        s.report(1).await;
        s.sample.gpus.insert(0, gpu_use(0));
        s.report(11).await;
    }
    assert_eq!((is_marked(&s), &s.done[..]), (true, &["mark_foreign_use"][..]));
    s.report(1).await;
    assert!(!is_marked(&s));
}

#[tokio::test(start_paused = true)]
async fn status_names_a_foreign_process_only_on_a_granted_gpu() {
    let mut s = Scene::new();
    s.sample.gpus.insert(0, foreign_use(false));
    s.report(1).await;
    assert_eq!(s.sweeps.problems(), [""; 0]);
    // The agent lists no foreign process while the holder has no handle.
    let held = s.grant("a", Vec::new(), Some(SHARED.into()));
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(20).await;
    assert_eq!(s.done, ["mark_foreign_use"]);
    s.confirm(&held, process("b"));
    s.sample.gpus.insert(0, foreign_use(false));
    s.report(1).await;
    let [problem] = &s.sweeps.problems()[..] else { panic!("not one problem") };
    assert!(
        problem.starts_with("foreign process 77 uses GPU 0 of worker w, which is granted to a;")
    );
}

/// Field failure volcano-1818: a GPU that had fallen off the bus was granted again and again.
#[tokio::test(start_paused = true)]
async fn failed_gpu_is_quarantined_until_it_responds() {
    let mut s = Scene::new();
    s.sample.gpu_faults.insert(0, "it fell off the bus".into());
    s.report(2).await;
    assert_eq!(reason(&s), Some("it fell off the bus"));
    s.sample.gpu_faults.clear();
    s.report(9).await;
    assert!(reason(&s).is_some(), "the GPU has not responded yet");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(3).await;
    assert_eq!(reason(&s), None);
}

#[tokio::test(start_paused = true)]
async fn memory_overhead_of_holders_is_tolerated() {
    let mut s = Scene::new();
    s.grant("a", Vec::new(), Some(SHARED.into()));
    s.sample.gpus.insert(0, GpuUse { used_bytes: 2 << 30, ..gpu_use(1) });
    s.report(9).await;
    assert_eq!(reason(&s), None, "a CUDA context adds to the allocated memory");
}

/// An allocation that was made after the backup may use nothing but GPU memory.
#[tokio::test(start_paused = true)]
async fn restored_worker_is_verified_once_free_gpus_are_idle() {
    let mut s = Scene::new();
    s.state = s.state.restored(Millis(0));
    s.report(3).await;
    assert!(s.done.is_empty(), "without a driver, the use is unknown: {:?}", s.done);
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(3).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(1).await;
    assert_eq!(s.done, ["verify_worker"]);
}

/// The process on the GPU is a later holder, which the backup lacks.
#[tokio::test(start_paused = true)]
async fn gpu_of_an_ended_holder_is_not_granted_after_a_restore() {
    let mut s = Scene::new();
    let whole = GpuChoice::Count(1, GpuShare::Exclusive).into();
    let held = s.grant("a", Vec::new(), Some(whole));
    s.confirm(&held, process("b"));
    s.state = s.state.restored(Millis(0));
    s.sample.handles.insert(held.name().clone(), (s.held("a").token, false));
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(6).await;
    assert_eq!(s.done, ["reclaim"]);
}

/// The sample frees a port that is still in use. Only the next sample can show that a foreign process uses it.
#[tokio::test(start_paused = true)]
async fn sample_that_reclaims_does_not_verify_restored_worker() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.state = s.state.restored(Millis(0));
    s.reboot("b2");
    s.sample.gpus.insert(0, gpu_use(0));
    s.open(number, true); // another process uses the port now
    s.report(1).await;
    assert_eq!((s.done.as_slice(), s.is_held("a")), (&["reclaim"][..], false));
    s.report(1).await;
    assert_eq!(s.done, ["reclaim", "quarantine"]);
    s.report(1).await;
    assert_eq!(s.done, ["reclaim", "quarantine", "verify_worker"]);
}

#[tokio::test(start_paused = true)]
async fn sample_proves_nothing_about_later_changes() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(2).await;
    // The next sample was taken before the deadline had passed, and arrives late.
    s.sample.number += 1;
    s.sample.revision = Revision(s.held("a").version.0 - 1);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(s.evaluate(), Ok(vec![]));
    s.report(2).await;
    assert!(s.is_held("a"), "the count starts again");
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn silence_or_restart_of_agent_resets_counts() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    s.sample.in_use.clear();
    s.report(50).await;
    s.report_after(lifecycle().worker_lost_after.as_millis() as u64 + 1).await;
    s.report(50).await;
    assert!(s.is_held("a"), "the agent was silent in between");
    s.sample.run = "second".into();
    s.report(55).await;
    assert!(s.is_held("a"), "samples of the earlier agent process do not count");
    s.report(6).await;
    assert!(!s.is_held("a"));
}

/// An operator starts a second agent by hand. Its samples count, and the first agent gets an error.
#[tokio::test(start_paused = true)]
async fn newest_of_two_agents_counts() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(2).await;
    let first = s.sample.clone();
    s.sample = Sample { run: "second".into(), number: 0, ..first.clone() };
    for report in 1..=3 {
        assert!(s.is_held("a"), "{report}");
        s.report(1).await;
        let second = s.sample.clone();
        s.sample = Sample { number: first.number + report, ..first.clone() };
        let told = s.evaluate().unwrap_err();
        assert!(told.contains("another agent"), "{told}");
        s.sample = second;
    }
    assert!(!s.is_held("a"), "the second agent sent three samples in a row");
    s.sample.number -= 1;
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(s.evaluate().unwrap_err().contains("older"));
    // The second agent is stopped. Once it is silent for long enough, the first one counts again.
    s.sample = Sample { number: first.number + 10, ..first };
    assert!(s.evaluate().unwrap_err().contains("another agent"));
    s.report_after(lifecycle().worker_lost_after.as_millis() as u64 + 1).await;
    s.sample.run = String::new();
    assert!(s.evaluate().unwrap_err().contains("another agent"), "an agent without a run id");
}

#[tokio::test(start_paused = true)]
async fn ignored_sample_returns_reason() {
    let mut s = Scene::new();
    s.report(1).await;
    let again = s.evaluate().unwrap_err();
    assert!(again.contains("counted already"), "{again}");
    s.sample.number += 1;
    let flood = s.evaluate().unwrap_err();
    assert!(flood.contains("too soon"), "{flood}");
    s.sample.revision = Revision(s.state.revision.0 + 1);
    let future = s.evaluate().unwrap_err();
    assert!(future.contains("does not exist yet"), "{future}");
}

#[tokio::test(start_paused = true)]
async fn samples_in_quick_succession_count_once() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(1).await;
    for _ in 0..100 {
        s.sample.number += 1;
        assert!(s.evaluate().is_err());
    }
    s.report(1).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

/// Field failures gpustack-4557 and nomad-4285: a port was granted that was the local port of an outgoing connection.
#[tokio::test(start_paused = true)]
async fn port_of_foreign_process_is_quarantined_until_closed() {
    let mut s = Scene::new();
    s.open(40_000, true);
    s.open(40_001, false);
    s.open(50_000, true);
    s.report(1).await;
    assert_eq!(s.done, ["quarantine"], "the other port may belong to a closing connection");
    s.report(1).await;
    assert_eq!(s.done, ["quarantine"; 2]);
    assert_eq!(s.allocate_port("a", true), 40_002);
    s.open(40_002, true);
    s.report(10).await;
    assert_eq!(s.done[2..], ["mark_seen_open"], "quarantined and held ports stay as they are");
    s.sample.in_use.remove(&40_000);
    s.report(2).await;
    assert_eq!(s.done.len(), 3);
    s.report(1).await;
    assert_eq!(s.done[3..], ["lift_quarantine"]);
    let pool = &s.state.worker(&"w".parse().unwrap()).unwrap().pools[0];
    assert_eq!((pool.is_free(40_000), pool.is_free(40_001)), (true, false));
}

#[tokio::test(start_paused = true)]
async fn port_released_after_sample_is_not_quarantined() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    let seen = s.state.revision;
    let token = s.held("a").token;
    let authority = portwarden_table::Authority::Holder(token);
    s.ok(Command::Release { name: "a".parse().unwrap(), authority });
    tokio::time::advance(Duration::from_secs(1)).await;
    (s.sample.number, s.sample.revision) = (s.sample.number + 1, seen);
    assert_eq!(s.evaluate(), Ok(vec![]));
    s.report(1).await;
    assert_eq!(s.done, ["mark_seen_open"], "the holder may still be shutting down");
}

/// Field failure nomad-24904: a port was granted while its last holder was still shutting down. Here, a released
/// port is granted again only after a sample that was taken after the release and shows the port closed.
#[tokio::test(start_paused = true)]
async fn nomad_24904() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    let seen = s.state.revision;
    let authority = portwarden_table::Authority::Holder(s.held("a").token);
    s.ok(Command::Release { name: "a".parse().unwrap(), authority });
    s.report(20).await;
    assert_eq!(s.done, ["mark_seen_open"]);
    // The port closes. A sample that was taken before the agent received the release proves nothing.
    s.sample.in_use.clear();
    tokio::time::advance(Duration::from_secs(1)).await;
    (s.sample.number, s.sample.revision) = (s.sample.number + 1, seen);
    assert_eq!(s.evaluate(), Ok(vec![]));
    // Further samples do not shorten the time for which the port is kept.
    s.report(5).await;
    assert_eq!(s.done, ["mark_seen_open", "lift_quarantine"]);
    assert!(s.state.worker(&s.sample.worker).unwrap().pools[0].is_seen_closed(number));
}

#[tokio::test(start_paused = true)]
async fn released_port_still_in_use_after_a_minute_is_quarantined() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    let authority = portwarden_table::Authority::Holder(s.held("a").token);
    s.ok(Command::Release { name: "a".parse().unwrap(), authority });
    s.report(60).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
    s.report(1).await;
    assert_eq!(s.done, ["quarantine"]);
}

/// The quarantine is lifted and set again between two samples.
#[tokio::test(start_paused = true)]
async fn new_quarantine_resets_count_of_closed_samples() {
    let mut s = Scene::new();
    let worker = s.sample.worker.clone();
    let quarantine = Command::Quarantine {
        worker: worker.clone(),
        ports: vec![port(40_003)],
        reason: "in use".into(),
        by: Actor::Leader(LEADER),
    };
    s.ok(quarantine.clone());
    s.report(2).await;
    let seen = s.state.revision;
    s.ok(Command::LiftQuarantine { worker, ports: vec![port(40_003)], by: Actor::Operator, seen });
    s.ok(quarantine);
    s.report(2).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
    s.report(1).await;
    assert_eq!(s.done, ["lift_quarantine"]);
}

#[tokio::test(start_paused = true)]
async fn only_operators_lift_operator_quarantines() {
    let mut s = Scene::new();
    s.ok(Command::Quarantine {
        worker: "w".parse().unwrap(),
        ports: vec![port(40_003)],
        reason: "kept".into(),
        by: Actor::Operator,
    });
    s.report(20).await;
    assert!(s.done.is_empty());
}

#[tokio::test(start_paused = true)]
async fn new_leader_starts_counting_again() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(2).await;
    s.sweeps.leader = Leader { term: 2, node: 9 };
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn commands_per_sample_are_bounded() {
    let mut s = Scene::new();
    let patch = portwarden_table::WorkerPatch {
        ranges: Some(vec![RangeSpec {
            name: "s".parse().unwrap(),
            first: port(40_000),
            last: port(40_999),
        }]),
        ..Default::default()
    };
    s.ok(Command::UpdateWorker { name: "w".parse().unwrap(), patch });
    (40_000..40_500).for_each(|number| s.open(number, true));
    s.report(1).await;
    assert_eq!(s.done.len(), COMMANDS_MAX);
    s.report(10).await;
    assert_eq!(s.done.len(), 500);
}

#[test]
fn drift_is_summed_over_workers() {
    let mut sweeps = Sweeps::default();
    let of = |bound_but_closed| Drift { bound_but_closed, ..Drift::default() };
    sweeps.change_drift(of(0), of(3));
    sweeps.change_drift(of(0), of(2));
    sweeps.change_drift(of(3), of(1));
    assert_eq!(sweeps.drift, of(3));
    let sweeper = Sweeper(Arc::new(Mutex::new(sweeps)));
    let problems = sweeper.problems();
    assert!(problems[0].contains("3 managed ports") && problems.len() == 1, "{problems:?}");
}

fn usage_of(s: &Scene) -> v1::WorkerUsage {
    let worker = s.state.worker(&s.sample.worker).unwrap();
    let last = s.sweeps.measurement(&worker.name);
    usage::of_worker(&s.state, worker, last.as_deref(), lifecycle().worker_lost_after)
}

#[tokio::test(start_paused = true)]
async fn usage_is_unknown_without_a_recent_report() {
    let is_unknown = |s: &Scene, why: &str| {
        let usage = usage_of(s);
        assert!(usage.unknown.contains(why), "{usage:?}");
        assert_eq!((usage.age_ms, usage.gpus), (None, vec![]));
    };
    let mut s = Scene::new();
    is_unknown(&s, "not received a report");
    s.report(1).await;
    is_unknown(&s, "cannot read the GPUs");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(1).await;
    let lost_after = lifecycle().worker_lost_after;
    tokio::time::advance(lost_after).await;
    assert!(s.evaluate().is_err(), "a repeated sample does not count as a new one");
    assert_eq!(usage_of(&s).age_ms, Some(millis(lost_after).0));
    tokio::time::advance(Duration::from_millis(1)).await;
    is_unknown(&s, "too old");
    s.report(1).await;
    let (name, by) = (s.sample.worker.clone(), Actor::Leader(LEADER));
    s.ok(Command::SetWorkerPhase { name, phase: WorkerPhase::Lost, by });
    is_unknown(&s, "stopped reporting");
}

#[tokio::test(start_paused = true)]
async fn only_a_held_gpu_is_marked_as_idle() {
    let idle = |idle_for| GpuUse { utilization_percent: Some(0), idle_for, ..gpu_use(1) };
    let mut s = Scene::new();
    s.sample.gpus.insert(0, idle(IDLE_MARK_DELAY));
    s.report(1).await;
    assert!(!usage_of(&s).gpus[0].idle, "it is free");
    s.grant("a", Vec::new(), Some(SHARED.into()));
    assert!(!usage_of(&s).gpus[0].idle, "the holder is newer than the sample");
    for (seen, is_idle) in [
        (idle(IDLE_MARK_DELAY - Duration::from_millis(1)), false),
        (idle(IDLE_MARK_DELAY), true),
        (GpuUse { utilization_percent: None, ..idle(IDLE_MARK_DELAY) }, false),
    ] {
        s.sample.gpus.insert(0, seen);
        s.report(1).await;
        assert_eq!(usage_of(&s).gpus[0].idle, is_idle, "{:?}", s.sample.gpus);
    }
}

#[tokio::test(start_paused = true)]
async fn gpu_is_marked_if_it_or_a_holder_uses_more_than_was_granted() {
    let mut s = Scene::new();
    let held = s.grant("a", Vec::new(), Some(SHARED.into()));
    let allowed = 10 + GPU_OVERHEAD_BYTES;
    for (used_bytes, of_holder, marks) in [
        (allowed + GPU_OVERHEAD_BYTES, allowed, (false, false)),
        (allowed + 1, allowed + 1, (true, true)),
        (allowed + GPU_OVERHEAD_BYTES + 1, allowed, (true, false)),
    ] {
        let holders = [(held.name().clone(), of_holder)].into();
        s.sample.gpus.insert(0, GpuUse { used_bytes, holders, ..gpu_use(1) });
        s.report(1).await;
        let gpu = usage_of(&s).gpus.remove(0);
        assert_eq!((gpu.overused, gpu.holders[0].overused), marks, "{gpu:?}");
    }
    s.ok(make::release("a", held.token));
    let gpu = usage_of(&s).gpus.remove(0);
    assert_eq!(
        (gpu.overused, gpu.holders),
        (false, vec![]),
        "the sample is older than the release"
    );
}
