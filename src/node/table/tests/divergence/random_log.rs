//! Generates the log of a busy lab: a few machines, more jobs than fit, and services that restart.
//!
//! Each action reads the table, so most commands have valid names and tokens. The seed also chooses
//! the size of the lab, and whether its jobs take minutes or weeks.
//!
//! `tests/upgrade/table` compiles this file with the table of the baseline. So it can use only the
//! commands of released feature levels, and `mod.rs` adds those of a later one.

use std::collections::VecDeque;
use std::sync::Arc;

use super::identity::{Principal, Role, Scope};
use super::table::make::{self, Ask, GIB};
use super::table::{
    Allocation, CertificateRecord, Claim, Command, GpuChoice, GpuLinks, GpuShare, Holder, LeaseId,
    Link, Millis, Origin, Phase, Placement, Policy, Quota, RequestOptions, SERVICES_LEVEL, State,
    StopKind, Worker, WorkerIdentity, WorkerPatch, WorkerPhase, WorkerSpec,
};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

const MINUTE_MS: u64 = 60_000;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;

const OWNERS: [&str; 4] = ["unix:ann", "unix:bob", "cy", "dee"];
const BOOT: &str = "b";
const FIRST_PORT: u16 = 40000;
const LAST_PORT: u16 = 40023;

/// An action plans some commands. It returns `None` if the table has nothing to apply it to.
type Action = fn(&mut RandomLog, &State) -> Option<()>;

/// The actions, each with its relative frequency.
const ACTIONS: [(u32, Action); 24] = [
    (24, RandomLog::submit_job),
    (12, RandomLog::crowd_worker),
    (14, RandomLog::start_program),
    (12, RandomLog::end_program),
    (12, RandomLog::finish_leaving),
    (8, RandomLog::advance_clock),
    (6, RandomLog::fill_slot),
    (3, RandomLog::restart_service),
    (2, RandomLog::roll_out),
    (2, RandomLog::replace_with_guarantee),
    (1, RandomLog::move_server),
    (1, RandomLog::replace_lost_service),
    (1, RandomLog::scale_down),
    (2, RandomLog::adopt),
    (5, RandomLog::change_allocation),
    (3, RandomLog::change_request),
    (2, RandomLog::stop_idle),
    (1, RandomLog::change_quota),
    (1, RandomLog::change_leases),
    (1, RandomLog::administer),
    (1, RandomLog::restart_agent),
    (1, RandomLog::advertise_router),
    (2, RandomLog::disturb_worker),
    (12, RandomLog::repair_worker),
];

pub struct RandomLog {
    rng: StdRng,
    worker_count: usize,
    /// The users submit no further jobs while this many requests wait.
    queue_max: usize,
    /// The typical step of the clock. A job runs for several steps.
    step_ms: u64,
    /// Whether each log entry continues until the queue has used up its budget of work.
    has_full_entries: bool,
    names_used: u64,
    /// The next commands, each with its caller.
    planned: VecDeque<(Option<Arc<Principal>>, Command)>,
}

impl RandomLog {
    pub fn new(seed: u64) -> RandomLog {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut log = RandomLog {
            worker_count: one_of(&mut rng, [1, 2, 3, 5, 8]),
            queue_max: one_of(&mut rng, [3, 6, 12]),
            step_ms: one_of(&mut rng, [MINUTE_MS, 10 * MINUTE_MS, 2 * HOUR_MS, DAY_MS]),
            has_full_entries: seed.is_multiple_of(3),
            names_used: 0,
            planned: VecDeque::new(),
            rng,
        };
        for number in 0..log.worker_count {
            log.register(&format!("w{number}"));
        }
        log
    }

    pub fn next_command(&mut self, state: &State) -> (Origin, Command) {
        loop {
            if let Some((caller, command)) = self.planned.pop_front() {
                let at = Millis(make::ORIGIN.at.0 + state.clock().now.0);
                return (Origin { caller, at, ..make::ORIGIN }, command);
            }
            let (_, action) =
                ACTIONS.choose_weighted(&mut self.rng, |(weight, _)| *weight).unwrap();
            action(self, state);
        }
    }

    pub fn ends_entry(&mut self, state: &State) -> bool {
        if self.has_full_entries {
            state.needs_dispatch() && self.one_in(150)
        } else {
            self.one_in(3)
        }
    }

    pub fn restores_backup(&mut self) -> bool {
        self.one_in(5000)
    }

    fn register(&mut self, name: &str) {
        let gpu_count = self.one_of([2, 4, 4, 8]);
        let (model, gib) = self.one_of([("L4", 24), ("A100", 80)]);
        let identity = WorkerIdentity { machine_id: name.into(), ..make::booted(BOOT) };
        let spec = WorkerSpec {
            labels: make::labels(&[("host", name), ("zone", self.one_of(["a", "b"]))]),
            ranges: make::ranges(&[("service", FIRST_PORT, LAST_PORT)]),
            gpu_links: GpuLinks::new([(0, gpu_count as u32 - 1, Link::NvLink(4))]).unwrap(),
            cpus: 32,
            memory_bytes: 128 * GIB,
            identity: (!self.one_in(4)).then_some(identity),
            ..make::machine(&[(gpu_count, model, gib)])
        };
        self.plan(make::register(name, spec));
    }

    /// Submits a job, a gang, or several equal jobs. Most of them wait if they do not fit.
    fn submit_job(&mut self, state: &State) -> Option<()> {
        let lease = self.any_lease(state)?;
        let mut options = self.options();
        if state.queue_len() < self.queue_max {
            options.wait = Some(lease);
        } else if !self.one_in(4) {
            return None;
        }

        let run = Holder::Run(make::runner(7));
        let job = make::job_of_sweep(self.names_used);
        let template = Claim {
            holder: self.one_of([Holder::Scheduler, Holder::Hold, run, job]),
            lease: self.one_in(3).then_some(lease),
            distinct_worker: self.one_in(2),
            ..self.claim()
        };
        let owner = self.one_of(OWNERS);
        let gang_size = self.one_of([1, 1, 1, 1, 2, 3]);
        for _ in 0..self.one_of([1, 1, 1, 3]) {
            let claims: Vec<_> = (0..gang_size).map(|_| self.renamed("job", &template)).collect();
            self.plan_as(owner, make::submit(&claims, options));
        }
        Some(())
    }

    /// Sends three requests for a worker that is partly idle. The first selects the whole worker,
    /// and waits. The second names the worker, and takes its idle GPUs for a minute. The third
    /// names it too, and waits for a GPU and a specific port. So a request without a selector
    /// competes with one that has a selector, right after a change.
    fn crowd_worker(&mut self, state: &State) -> Option<()> {
        let is_partly_idle = |worker: &&Arc<Worker>| {
            worker.phase == WorkerPhase::Ready
                && (1..worker.gpus.len() as u64).contains(&worker.idle_gpus())
        };
        let worker = state.workers_after(None).filter(is_partly_idle).choose(&mut self.rng)?;
        let waiting = make::waiting(self.any_lease(state)?);
        let brief = RequestOptions { time: Some(Millis(MINUTE_MS)), ..RequestOptions::default() };

        let named = make::claim("template", worker.name.as_str());
        let selecting = named.clone().select(&format!("host={}", worker.name), Policy::Binpack);
        let whole = self.renamed("whole", &selecting).gpus_alone(worker.gpus.len() as u32);
        let idle = self.renamed("idle", &named).gpus_alone(worker.idle_gpus() as u32);
        let more = self.renamed("more", &named).gpus_alone(1).specific(self.port());

        // A grant to an owner with waiting requests would make the queue examine these again.
        let owner = self.one_of(OWNERS);
        let requests =
            [(owner, [whole], waiting), ("guest", [idle], brief), (owner, [more], waiting)];

        // The first request reserves the worker unless a holder is old.
        if self.one_in(3) {
            self.advance_clock_by(state, HOUR_MS);
        }
        for (owner, claims, options) in &requests {
            self.plan_as(owner, make::submit(claims, *options));
        }

        // The user mostly gives up at once, so the lab stays as busy as it was.
        if !self.one_in(8) {
            for (owner, claims, _) in &requests {
                self.plan_as(owner, make::cancel(claims));
            }
        }
        Some(())
    }

    fn fill_slot(&mut self, state: &State) -> Option<()> {
        let (owner, slot) = self.slot();
        let template = Claim {
            slot: Some(make::instance(&slot)),
            holder: self.one_of([Holder::Scheduler, Holder::Scheduler, Holder::Handover]),
            ..self.claim()
        };
        let claim = self.renamed(&slot, &template);
        let wait = if self.one_in(2) { self.any_lease(state) } else { None };
        let options = RequestOptions { wait, ..self.options() };
        self.plan_as(owner, make::submit(&[claim], options));
        Some(())
    }

    /// Ends a server, and requests the same resources for its slot again.
    fn restart_service(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |held| {
            held.claim.adopt.is_none() && held.claim.slot.is_some()
        })?;
        let (name, owner) = (held.name().as_str(), held.grant.by.as_deref()?);
        let claim = self.renamed(held.claim.slot.as_ref()?.as_str(), &held.claim);

        if self.one_in(3) {
            self.plan_as(owner, make::stop(name, held.token, "a new version"));
        }
        self.plan_as(owner, make::release_exited(name, held.token, 1));
        if self.one_in(2) {
            let delay_ms = self.rng.random_range(1..MINUTE_MS);
            self.plan(make::tick(state, delay_ms));
        }
        self.plan_as(owner, make::allocate(&[claim]));
        Some(())
    }

    /// Stops a server, and lets its successor wait for the slot. The successor may be larger.
    fn roll_out(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |held| {
            held.claim.adopt.is_none() && held.occupied_slot().is_some()
        })?;
        let (slot, owner) = (held.occupied_slot()?, held.grant.by.as_deref()?);
        let mut claim = self.renamed(slot.as_str(), &held.claim);
        if self.one_in(3) {
            claim = claim.gpus_alone(held.gpus.len() as u32 + 1);
        }
        let options = RequestOptions { wait: Some(self.any_lease(state)?), ..self.options() };

        self.plan_as(owner, make::stop(held.name().as_str(), held.token, "a new version"));
        self.plan_as(owner, make::submit(&[claim], options));
        Some(())
    }

    /// Replaces a server by a successor with a guaranteed place. A placeholder sometimes waits for
    /// that place first.
    fn replace_with_guarantee(&mut self, state: &State) -> Option<()> {
        let held = self.any_server_of_service(state)?;
        let (slot, owner) = (held.occupied_slot()?, held.grant.by.as_deref()?);
        let lease = self.any_lease(state)?;
        let mut claim = self.renamed(slot.as_str(), &held.claim);
        if self.one_in(2) {
            claim = claim.gpus_alone(held.gpus.len() as u32 + 1);
        }

        let mut instead_of = None;
        if self.one_in(2) {
            let placeholder = self.in_extra_slot(slot.as_str(), &claim);
            let mut options = make::waiting(lease);
            options.extensions.is_placeholder = Some(true);
            instead_of = Some(placeholder.name.clone());
            self.plan_as(owner, make::submit(&[placeholder], options));
        }

        let mut replace = make::succeed(held.name().as_str(), held.token, claim, lease, 0);
        if let Command::Replace(succession) = &mut replace {
            succession.instead_of = instead_of;
        }
        self.plan_as(owner, replace);
        Some(())
    }

    /// Requests the replacement of a server that must leave its worker.
    fn move_server(&mut self, state: &State) -> Option<()> {
        let held = self.any_server_of_service(state)?;
        let (slot, owner) = (held.occupied_slot()?, held.grant.by.as_deref()?);
        let claim = self.in_extra_slot(slot.as_str(), &held.claim).select("", Policy::Spread);
        let mut options = make::waiting(self.any_lease(state)?);
        options.extensions.is_move = Some(true);

        self.plan_as(owner, make::submit(&[claim], options));
        Some(())
    }

    /// Loses the worker of a server, and requests a small replacement on any other one.
    fn replace_lost_service(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |held| held.occupied_slot().is_some())?;
        let (slot, owner) = (held.occupied_slot()?, held.grant.by.as_deref()?);
        let template = make::claim("template", "any").select("", Policy::Spread).gpu_gib(1, 4);
        let claim = Claim { slot: Some(slot.clone()), ..self.renamed(slot.as_str(), &template) };

        self.plan(make::lose(held.worker.as_str()));
        self.plan_as(owner, make::allocate(&[claim]));
        Some(())
    }

    /// Ends a server for good. It has sometimes just crashed, so that its slot keeps a place.
    fn scale_down(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |held| held.claim.slot.is_some())?;
        let (name, owner) = (held.name().as_str(), held.grant.by.as_deref()?);

        if self.one_in(2) {
            self.plan_as(owner, make::release_exited(name, held.token, 1));
        }
        let end =
            self.one_of([make::release(name, held.token), make::stop(name, held.token, "surplus")]);
        self.plan_as(owner, make::for_good(end));
        Some(())
    }

    fn adopt(&mut self, state: &State) -> Option<()> {
        let worker = self.any_worker(state)?;
        let gpu = worker.gpus.iter().filter(|gpu| gpu.is_idle()).choose(&mut self.rng)?;
        let (owner, slot) = self.slot();
        let mut template = make::claim("template", worker.name.as_str())
            .specific(self.port())
            .gpus(GpuChoice::indexes([gpu.index], GpuShare::Exclusive))
            .adopts(BOOT);
        template.slot = self.one_in(2).then(|| make::instance(&slot));
        template.extensions.is_ready = self.readiness();

        let claim = self.renamed(&slot, &template);
        self.plan_as(owner, make::allocate(&[claim]));
        Some(())
    }

    fn start_program(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |held| held.phase() == Phase::Reserved)?;
        let (name, token) = (held.name().as_str(), held.token);
        if self.one_in(12) {
            self.plan(make::reclaim_unconfirmed(held));
            return Some(());
        }

        if held.is_uncollected() {
            let lease = held.lease().or_else(|| self.any_lease(state))?;
            self.plan(make::collect(name, token, lease, 7));
        }
        let liveness = self.one_of([None, make::process(BOOT, 7)]);
        let is_ready = self.readiness();
        let confirm = make::confirm_with(name, token, 0, liveness, None);
        self.plan(make::with_readiness(confirm, is_ready));
        Some(())
    }

    fn end_program(&mut self, state: &State) -> Option<()> {
        // Services run for longer than jobs.
        let includes_services = self.one_in(4);
        let held =
            self.any_allocation(state, |held| includes_services || held.claim.slot.is_none())?;
        let (name, token) = (held.name().as_str(), held.token);
        let command = self.one_of([
            make::release(name, token),
            make::release_exited(name, token, 0),
            make::release_ended(name, token, false),
            make::release_may_run(name, token),
        ]);
        self.plan_as(held.grant.by.as_deref()?, command);
        Some(())
    }

    /// Frees an allocation that lingers or was asked to end, or marks it as overdue.
    fn finish_leaving(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |held| held.is_leaving() || held.overdue)?;
        let (name, token) = (held.name().as_str(), held.token);
        let command = if self.one_in(8) {
            make::mark_overdue(name, token)
        } else if self.one_in(2) {
            make::release_exited(name, token, 143)
        } else {
            reclaim_as_gone(state, held)?
        };
        self.plan(command);
        Some(())
    }

    fn advance_clock(&mut self, state: &State) -> Option<()> {
        let elapsed_ms = self.rng.random_range(1..2 * self.step_ms);
        self.advance_clock_by(state, elapsed_ms);
        Some(())
    }

    fn advance_clock_by(&mut self, state: &State, elapsed_ms: u64) {
        // After a grant with a time limit, the clock first advances in steps of a second.
        let mut from = state.clock().now;
        while from < state.clock().short_until {
            self.plan(Command::Tick { from, elapsed: Millis(5000), under: make::LEADER });
            from.0 += 1000;
        }
        self.plan(Command::Tick { from, elapsed: Millis(elapsed_ms), under: make::LEADER });
    }

    fn change_allocation(&mut self, state: &State) -> Option<()> {
        let held = self.any_allocation(state, |_| true)?;
        let (name, token) = (held.name().as_str(), held.token);
        let port = held.ports.first().map(|port| port.number);
        let command = match self.rng.random_range(0..16) {
            0 | 1 => {
                let kind = self.one_of([StopKind::Instance, StopKind::Array, StopKind::Evict]);
                Command::Stop { name: held.name().clone(), token, reason: "enough".into(), kind }
            }
            2 => make::update_options(name, token, Some(self.duration()), None),
            3 => make::take_over(name, token, self.any_lease(state)?, self.one_in(2)),
            4 => make::attach(name, token, 0, self.any_lease(state)),
            5 => make::set_health(name, token, self.one_of([None, Some("timeout")])),
            6 => make::unlist(name, token),
            7 => make::report_many(name, token, 0, port?, self.one_in(2), &[self.port()]),
            8 => make::set_loopback_ports(name, token, &[port?]),
            9 => make::mark_seen_open(name, token, held.version.0),
            10 => make::set_notice(name, token, "idle"),
            11 => make::force(name, "stuck"),
            12 => make::cancel(&[Claim::clone(&held.claim)]),
            13 | 14 => {
                let confirm = make::confirm_with(name, token, 0, held.liveness().cloned(), None);
                make::with_readiness(confirm, Some(!self.one_in(3)))
            }
            _ => reclaim_as_gone(state, held)?,
        };
        self.plan(command);
        Some(())
    }

    fn change_request(&mut self, state: &State) -> Option<()> {
        let request = state.requests().choose(&mut self.rng)?;
        let (name, token) = (request.name().as_str(), request.token());
        let claims: Vec<_> = request.claims.iter().map(|claim| Claim::clone(claim)).collect();
        let command = match self.rng.random_range(0..4) {
            0 => make::cancel(&claims),
            1 => make::stop(name, token, "not needed"),
            2 => make::update_options(name, token, Some(self.duration()), None),
            _ => make::update_options(name, token, None, Some(self.one_of([-1, 0, 1]))),
        };
        self.plan_as(request.requested_by.as_deref()?, command);
        Some(())
    }

    fn stop_idle(&mut self, state: &State) -> Option<()> {
        let request = state.requests().choose(&mut self.rng)?;
        let idle = state.allocations_after(None).map(Arc::as_ref).sample(&mut self.rng, 4);
        self.plan(make::stop_idle(request.name().as_str(), &idle));
        Some(())
    }

    fn change_quota(&mut self, _: &State) -> Option<()> {
        let owner = self.one_of(OWNERS);
        if self.one_in(6) {
            self.plan(make::set_team("@team", &[owner, OWNERS[0]]));
            return Some(());
        }

        let quota = Quota {
            gpus: self.one_in(3).then(|| self.one_of([2, 4, 8])),
            cpus: self.one_in(8).then_some(24),
            gpu_memory_bytes: self.one_in(8).then_some(200 * GIB),
            max_time: self.one_in(6).then_some(Millis(10 * self.step_ms)),
            max_idle: self.one_in(2).then_some(Millis(HOUR_MS)),
            max_grace: self.one_in(4).then_some(Millis(MINUTE_MS)),
            ..Quota::default()
        };
        let subject = self.one_of([None, Some("@team"), Some(owner), Some(owner)]);
        self.plan(make::set_quota(subject, quota));
        Some(())
    }

    fn change_leases(&mut self, state: &State) -> Option<()> {
        if state.lease_count() >= 8 {
            let lease = self.any_lease(state)?;
            let command = self.one_of([make::expire(lease), make::revoke(lease)]);
            self.plan(command);
        } else {
            self.plan(make::grant_lease(10_000));
        }
        Some(())
    }

    /// Changes the access tokens, the certificates or the number of voters.
    fn administer(&mut self, state: &State) -> Option<()> {
        let machine = self.any_worker(state)?.name.clone();
        let name: Arc<str> = machine.as_str().into();
        let command = match self.rng.random_range(0..5) {
            0 => Command::CreateAccessToken {
                principal: scheduler(&name),
                hash: self.rng.random(),
                expires_at: None,
                bootstrap: self.one_in(4),
            },
            1 => Command::RevokeAccessToken { name },
            2 => {
                let (machine, client) = (Some(machine), Some(self.rng.random()));
                let record = CertificateRecord { name, machine, client, ..Default::default() };
                Command::RecordCertificates { records: vec![record] }
            }
            3 => Command::RevokeCertificates { name },
            _ => make::size(self.one_of([3, 5]), self.one_in(2)),
        };
        self.plan(command);
        Some(())
    }

    /// Starts the agent of a lost worker in a new network namespace, as a restarted container does.
    fn restart_agent(&mut self, state: &State) -> Option<()> {
        let worker = self.any_worker(state).filter(|worker| worker.phase == WorkerPhase::Lost)?;
        let old = worker.spec.identity.clone()?;
        let identity = WorkerIdentity { cookie: old.cookie + 1, ..old };
        self.plan(make::reboot(worker.name.as_str(), identity));
        Some(())
    }

    /// All workers have the same ports, so only versions before 0.8.0 accept this for a second one.
    fn advertise_router(&mut self, state: &State) -> Option<()> {
        let name = self.any_worker(state)?.name.as_str();
        let advertise_address = Some("203.0.113.5".into());
        self.plan(make::update(name, WorkerPatch { advertise_address, ..WorkerPatch::default() }));
        Some(())
    }

    fn disturb_worker(&mut self, state: &State) -> Option<()> {
        let name = self.any_worker(state)?.name.as_str();
        if self.one_in(30) {
            self.plan(make::evict(name, "replaced"));
            self.register(name);
            return Some(());
        }

        let gpu = self.one_of([0, 1]);
        let command = match self.rng.random_range(0..7) {
            0 => make::phase(name, self.one_of([WorkerPhase::Cordoned, WorkerPhase::Draining])),
            1 => make::quarantine_gpus(name, &[gpu]),
            2 => make::mark_foreign_use(name, &[gpu]),
            3 => make::observe(name, &[self.port()]),
            _ => make::lose(name),
        };
        self.plan(command);
        Some(())
    }

    fn repair_worker(&mut self, state: &State) -> Option<()> {
        let worker = self.any_worker(state)?;
        let name = worker.name.as_str();
        match worker.phase {
            WorkerPhase::Ready => {}
            WorkerPhase::Lost => self.plan(make::find(name)),
            WorkerPhase::Unverified => self.plan(make::verify(name)),
            _ => self.plan(make::phase(name, WorkerPhase::Ready)),
        }
        if let Some((index, _)) = worker.gpu_quarantines().next() {
            self.plan(make::lift_gpus(name, &[index]));
        }

        let pool = worker.pool_of(FIRST_PORT)?;
        let is_withheld = |port: &u16| !pool.is_free(*port) && pool.holder(*port).is_none();
        let ports: Vec<_> = (FIRST_PORT..=LAST_PORT).filter(is_withheld).collect();
        if !ports.is_empty() {
            self.plan(make::clear(name, &ports, state.revision));
        }
        Some(())
    }

    /// A claim for random resources, which still needs its name.
    fn claim(&mut self) -> Claim {
        let worker = format!("w{}", self.rng.random_range(0..self.worker_count));
        let mut claim = make::claim("template", &worker);
        if !self.one_in(5) {
            let policy = self.one_of([Policy::Binpack, Policy::Binpack, Policy::Spread]);
            claim = claim.select(self.one_of(["", "", "", "zone=a"]), policy);
        }
        if matches!(claim.placement, Placement::Select { .. }) && self.one_in(12) {
            claim.exclusions.insert(make::worker(&worker), [0].into());
        }

        claim = match self.rng.random_range(0..12) {
            0..4 => claim.gpus_alone(1),
            4..8 => claim.gpus_alone(self.one_of([2, 2, 2, 4, 4, 8])),
            8 | 9 => claim.gpu_gib(1, self.one_of([8, 12, 20])),
            10 => claim.gpus_alone(1).filter(make::models("A100")),
            _ => Claim { cpus: self.one_of([8, 16, 32]), ..claim },
        };
        match self.rng.random_range(0..12) {
            0..3 => claim.count(1),
            3 => claim.contiguous(4),
            4 => claim.specific(FIRST_PORT),
            5 => Claim { cpus: 8, ..claim.memory_gib(48) },
            _ => claim,
        }
    }

    fn renamed(&mut self, prefix: &str, claim: &Claim) -> Claim {
        self.names_used += 1;
        Claim { name: make::instance(&format!("{prefix}.{}", self.names_used)), ..claim.clone() }
    }

    fn in_extra_slot(&mut self, slot: &str, claim: &Claim) -> Claim {
        let extra = format!("{}-extra", slot.trim_end_matches("-extra"));
        Claim { slot: Some(make::instance(&extra)), ..self.renamed(&extra, claim) }
    }

    fn options(&mut self) -> RequestOptions {
        RequestOptions {
            priority: if self.one_in(5) { self.one_of([-1, 1, 2]) } else { 0 },
            preemptible: self.one_in(6),
            time: self.one_in(3).then(|| self.duration()),
            ..RequestOptions::default()
        }
    }

    /// The owner and the name of a slot.
    fn slot(&mut self) -> (&'static str, String) {
        let number = self.rng.random_range(0..=self.worker_count);
        (OWNERS[number % OWNERS.len()], format!("service{number}"))
    }

    fn readiness(&mut self) -> Option<bool> {
        self.one_of([None, Some(false), Some(true)])
    }

    fn duration(&mut self) -> Millis {
        let longest_ms = self.one_of([30 * MINUTE_MS, 12 * self.step_ms]);
        Millis(self.rng.random_range(1000..longest_ms))
    }

    fn port(&mut self) -> u16 {
        self.rng.random_range(FIRST_PORT..=LAST_PORT)
    }

    fn any_lease(&mut self, state: &State) -> Option<LeaseId> {
        state.leases_after(None).map(|lease| lease.id).choose(&mut self.rng)
    }

    fn any_worker<'a>(&mut self, state: &'a State) -> Option<&'a Arc<Worker>> {
        state.workers_after(None).choose(&mut self.rng)
    }

    fn any_allocation<'a>(
        &mut self,
        state: &'a State,
        accepts: impl Fn(&Allocation) -> bool,
    ) -> Option<&'a Arc<Allocation>> {
        state.allocations_after(None).filter(|held| accepts(held)).choose(&mut self.rng)
    }

    /// Returns `None` below the feature level that has the commands for services.
    fn any_server_of_service<'a>(&mut self, state: &'a State) -> Option<&'a Arc<Allocation>> {
        let has_level = state.feature_level >= SERVICES_LEVEL;
        self.any_allocation(state, |held| {
            has_level && held.claim.adopt.is_none() && held.occupied_slot().is_some()
        })
    }

    /// Plans a command of the leader or of an operator.
    fn plan(&mut self, command: Command) {
        self.planned.push_back((None, command));
    }

    /// Plans a command of a client, which sometimes retries it.
    fn plan_as(&mut self, owner: &str, command: Command) {
        let caller = scheduler(owner);
        if self.one_in(20) {
            self.planned.push_back((Some(caller.clone()), command.clone()));
        }
        self.planned.push_back((Some(caller), command));
    }

    pub fn one_in(&mut self, count: u32) -> bool {
        self.rng.random_ratio(1, count)
    }

    fn one_of<T, const N: usize>(&mut self, choices: [T; N]) -> T {
        one_of(&mut self.rng, choices)
    }
}

fn one_of<T, const N: usize>(rng: &mut StdRng, choices: [T; N]) -> T {
    choices.into_iter().choose(rng).expect("there is a choice")
}

fn scheduler(name: &str) -> Arc<Principal> {
    Arc::new(Principal::new(name, Role::Scheduler, Scope::default()).unwrap())
}

/// The command of a leader whose agent has seen the instance end. `None` without an agent.
fn reclaim_as_gone(state: &State, held: &Allocation) -> Option<Command> {
    let identity = state.worker(&held.worker)?.spec.identity.clone()?;
    Some(make::reclaim(held, make::gone(identity, state.revision)))
}
