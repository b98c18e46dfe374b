//! Runs jobs on the real table in simulated time, for `tests/labs` and the benchmark `waits`. A job
//! starts at its grant, and is released after its run time. All times are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools as _;

use crate::limits::QUEUE_MAX;
use crate::make::{self, Ask as _, GIB, ORIGIN};
use crate::*;

pub const SECOND: u64 = 1000;
pub const MINUTE: u64 = 60 * SECOND;
pub const HOUR: u64 = 60 * MINUTE;
pub const DAY: u64 = 24 * HOUR;

pub const GPU_BYTES: u64 = 80 * GIB;
pub const CPUS_PER_GPU: u32 = 8;
pub const MEMORY_GIB_PER_GPU: u64 = 64;
/// The port that jobs request by number. The range of each machine has 200, and ends with it.
pub const NAMED_PORT: u16 = 29500;
/// The selectors for the machines with even and with odd indexes.
pub const RACKS: [&str; 2] = ["rack=0", "rack=1"];

/// Equal machines in two racks.
pub struct Lab {
    pub state: State,
    pub now: u64,
    /// The position of a job in this list is its id.
    pub jobs: Vec<Submitted>,
    /// The allocations of the running jobs, by their end.
    running: BTreeMap<(u64, InstanceName), Arc<Allocation>>,
    /// The ids of the services that are down, by the time of their restart.
    restarts: BTreeSet<(u64, usize)>,
}

#[derive(Debug, Clone, Copy)]
pub struct Job {
    pub owner: &'static str,
    pub ranks: u32,
    /// The GPUs of each rank, which may be 0. The other resources are for each rank too.
    pub gpus: u32,
    pub share: GpuShare,
    pub cpus: u32,
    pub memory_gib: u64,
    pub ports: Option<Ports>,
    /// The index of the only machine that the job accepts.
    pub machine: Option<u32>,
    /// The selector of a job that names no machine.
    pub selector: &'static str,
    pub run_time: u64,
    pub kind: Kind,
    pub options: RequestOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The job ends after its run time.
    Batch,
    /// The service has no slot, and never ends.
    Server,
    /// The service crashes after each run time, and restarts in its slot after the downtime.
    Replica { downtime: u64 },
}

pub struct Submitted {
    pub job: Job,
    pub arrival: u64,
    pub start: Option<u64>,
}

impl Submitted {
    pub fn has_ended(&self, now: u64) -> bool {
        self.start.is_some_and(|start| start + self.job.run_time <= now)
    }
}

impl Job {
    /// A job with one rank, for whole GPUs of any machine.
    pub fn new(owner: &'static str, gpus: u32, run_time: u64) -> Job {
        Job {
            owner,
            ranks: 1,
            gpus,
            share: GpuShare::Exclusive,
            cpus: 0,
            memory_gib: 0,
            ports: None,
            machine: None,
            selector: "",
            run_time,
            kind: Kind::Batch,
            options: RequestOptions::default(),
        }
    }
}

/// The id of the job to which a request or an allocation belongs.
pub fn job_id(name: &InstanceName) -> usize {
    let id = name.as_str().split_once('-').and_then(|(id, _)| id.parse().ok());
    id.expect("the name begins with the id of the job")
}

impl Lab {
    pub fn new(machines: u32, gpus: u32) -> Lab {
        let mut lab = Lab {
            state: State::default(),
            now: 0,
            jobs: Vec::new(),
            running: BTreeMap::new(),
            restarts: BTreeSet::new(),
        };
        for i in 0..machines {
            let spec = WorkerSpec {
                cpus: gpus * CPUS_PER_GPU,
                memory_bytes: u64::from(gpus) * MEMORY_GIB_PER_GPU * GIB,
                ranges: make::ranges(&[("service", NAMED_PORT - 199, NAMED_PORT)]),
                labels: make::labels(&[("rack", &(i % 2).to_string())]),
                ..make::machine(&[(gpus as usize, "A100", GPU_BYTES / GIB)])
            };
            lab.apply(&ORIGIN, &make::register(&format!("w{i}"), spec));
        }
        let quota = Quota { max_waiting: Some(QUEUE_MAX as u64), ..Quota::default() };
        lab.apply(&ORIGIN, &make::set_quota(None, quota));
        lab
    }

    /// Submits a job that waits on a lease of its own, and returns its id.
    pub fn submit(&mut self, job: Job) -> usize {
        let id = self.jobs.len();
        self.jobs.push(Submitted { job, arrival: self.now, start: None });

        let origin = make::origin_of(job.owner);
        let wait = Some(LeaseId(self.state.revision.0 + 1));
        self.apply(&origin, &make::grant_lease(DAY));

        let claims = (0..job.ranks).map(|rank| self.claim(id, rank)).collect_vec();
        self.apply(&origin, &make::submit(&claims, RequestOptions { wait, ..job.options }));
        id
    }

    fn claim(&self, id: usize, rank: u32) -> Claim {
        let job = self.jobs[id].job;
        let name = format!("{id}-{rank}-{}", self.state.revision);
        let mut claim = match job.machine {
            Some(machine) => make::claim(&name, &format!("w{machine}")),
            None => make::claim(&name, "any").select(job.selector, Policy::Binpack),
        };
        if job.gpus > 0 {
            claim = claim.gpus(GpuChoice::Count(job.gpus, job.share));
        }
        if let Some(ports) = job.ports {
            claim = claim.ask(None, ports);
        }

        let has_slot = matches!(job.kind, Kind::Replica { .. });
        let slot = has_slot.then(|| make::instance(&id.to_string()));
        Claim { slot, cpus: job.cpus, ..claim.memory_gib(job.memory_gib) }
    }

    /// The positions of the idle GPUs among those of all machines.
    pub fn idle_gpus(&self) -> Vec<usize> {
        let gpus = self.state.workers_after(None).flat_map(|worker| &worker.gpus);
        gpus.positions(|gpu| gpu.is_idle()).collect()
    }

    /// The heads of the lines, in the order of the queue.
    pub fn heads(&self) -> impl Iterator<Item = &Request> {
        let queue = &self.state.queue;
        queue.heads.iter().map(|order_key| &**queue.get(order_key.arrived))
    }

    /// The number of waiting jobs of an owner.
    pub fn waiting(&self, owner: &str) -> u64 {
        self.state.waiting_of(&make::owner(owner))
    }

    /// The sum of the times for which the owner's jobs have held each GPU.
    pub fn gpu_time(&self, owner: &str) -> u64 {
        let own = self.jobs.iter().filter(|submitted| submitted.job.owner == owner);
        let time = |Submitted { job, start, .. }: &Submitted| {
            let held = start.map_or(0, |start| job.run_time.min(self.now - start));
            held * u64::from(job.ranks * job.gpus)
        };
        own.map(time).sum()
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub fn run_until(&mut self, time: u64) {
        while self.now < time {
            self.step(time);
        }
    }

    /// The time of the next end or restart, or of the next review of the queue that matters.
    ///
    /// A real leader reviews the queue each minute, which is too slow to simulate for years.
    /// Between the ends of jobs, a review starts a job only by ending or moving a reservation,
    /// because a holder has become too old. So all other ticks are combined.
    pub fn next_event(&self) -> u64 {
        let end = self.running.first_key_value().map_or(u64::MAX, |((end, _), _)| *end);
        let restart = self.restarts.first().map_or(u64::MAX, |(time, _)| *time);

        let mut next = end.min(restart);
        for head in self.heads() {
            let horizon = self.state.horizon(head);
            for held in self.state.obstacles(head, |_| true) {
                let reviews = [horizon.typical_age, horizon.age()]
                    .map(|age| (held.grant.clock.0 + age.0).next_multiple_of(MINUTE));
                next = reviews.into_iter().filter(|time| *time > self.now).fold(next, u64::min);
            }
        }
        next
    }

    /// Advances to the next event, but not beyond `limit`.
    pub fn step(&mut self, limit: u64) {
        self.now = self.next_event().min(limit);

        // The first ticks after a grant with a time limit count for one second at most.
        while self.state.clock().now.0 < self.now {
            let tick = make::tick(&self.state, self.now - self.state.clock().now.0);
            apply(&mut self.state, &ORIGIN, &tick).0.outcome.expect("the tick is valid");
        }
        self.apply(&ORIGIN, &Command::Dispatch);

        if let Some(ended) = self.running.first_entry().filter(|entry| entry.key().0 == self.now) {
            let held = ended.remove();
            self.end(&held);
        } else if let Some(&(time, id)) = self.restarts.first()
            && time == self.now
        {
            self.restarts.pop_first();
            let origin = make::origin_of(self.jobs[id].job.owner);
            self.apply(&origin, &make::allocate(&[self.claim(id, 0)]));
        }
    }

    /// Releases a rank of a job, or a replica that has crashed.
    fn end(&mut self, held: &Allocation) {
        let id = job_id(held.name());
        let origin = make::origin_of(self.jobs[id].job.owner);
        let release = make::release(held.name().as_str(), held.token);
        let Kind::Replica { downtime } = self.jobs[id].job.kind else {
            return self.apply(&origin, &release);
        };

        // A server that was never confirmed counts as a failed start.
        self.apply(&origin, &make::confirm(held.name().as_str(), held.token, 0));
        self.apply(&origin, &release);
        self.restarts.insert((self.now + downtime, id));
    }

    /// Applies a command, serves the queue, and starts the granted jobs.
    pub fn apply(&mut self, origin: &Origin, command: &Command) {
        let (applied, events) = apply(&mut self.state, origin, command);
        applied.outcome.expect("the command is not refused");

        let later = settle(&mut self.state, &ORIGIN).into_iter().flat_map(|(_, events)| events);
        for event in events.into_iter().chain(later) {
            let Event::Allocated(held) = event else { continue };
            let Submitted { job, start, .. } = &mut self.jobs[job_id(held.name())];
            start.get_or_insert(self.now);
            match job.kind {
                Kind::Server => {}
                Kind::Batch | Kind::Replica { .. } => {
                    self.running.insert((self.now + job.run_time, held.name().clone()), held);
                }
            }
        }
    }
}
