//! Runs jobs on the real table in simulated time. A job starts at its grant, and is released after
//! its run time.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_table::limits::QUEUE_MAX;
use portwarden_table::make::{self, Ask as _, ORIGIN};
use portwarden_table::{
    Allocation, Claim, Command, Event, InstanceName, LeaseId, Origin, Policy, Quota,
    RequestOptions, State, apply, settle,
};

use crate::workload::{DAY, MINUTE};

/// A real leader reviews the queue each minute, which is too slow to simulate for years. So a
/// reservation can end up to this much later here.
const REVIEW_INTERVAL: u64 = 15 * MINUTE;

pub struct Cluster {
    state: State,
    pub now: u64,
    /// In the order of their submission.
    pub jobs: Vec<Submitted>,
    /// The allocations of the running jobs, by their end.
    running: BTreeMap<(u64, InstanceName), Arc<Allocation>>,
}

pub struct Submitted {
    pub owner: &'static str,
    pub run_time: u64,
    pub start: Option<u64>,
}

impl Cluster {
    pub fn new(machines: u32, gpus: u32) -> Cluster {
        let state = State::default();
        let mut cluster = Cluster { state, now: 0, jobs: Vec::new(), running: BTreeMap::new() };
        for i in 0..machines {
            let spec = make::machine(&[(gpus as usize, "A100", 80)]);
            cluster.apply(&ORIGIN, &make::register(&format!("w{i}"), spec));
        }
        let quota = Quota { max_waiting: Some(QUEUE_MAX as u64), ..Quota::default() };
        cluster.apply(&ORIGIN, &make::set_quota(None, quota));
        cluster
    }

    /// Submits a job for any machine, and returns its index in `jobs`.
    pub fn submit(
        &mut self,
        owner: &'static str,
        gpus: u32,
        run_time: u64,
        options: RequestOptions,
    ) -> usize {
        self.submit_gang(owner, 1, gpus, run_time, options)
    }

    /// Submits a job whose ranks each need this many GPUs.
    pub fn submit_gang(
        &mut self,
        owner: &'static str,
        ranks: u32,
        gpus: u32,
        run_time: u64,
        options: RequestOptions,
    ) -> usize {
        let claim = |rank| self.claim(rank, "any").select("", Policy::Binpack).gpus_alone(gpus);
        let claims = (0..ranks).map(claim).collect_vec();
        self.enqueue(owner, &claims, run_time, options)
    }

    /// Submits a service for one GPU of each machine. Its priority gets it the next free one.
    pub fn submit_services(&mut self) {
        for i in 0..self.state.worker_count() {
            let claim = self.claim(0, &format!("w{i}")).gpus_alone(1);
            let options = RequestOptions { priority: 1, ..RequestOptions::default() };
            self.enqueue("carol", &[claim], 1000 * DAY, options);
        }
    }

    /// A claim of the next job. Its name begins with the job's index.
    fn claim(&self, rank: u32, worker: &str) -> Claim {
        make::claim(&format!("{}-{rank}", self.jobs.len()), worker)
    }

    /// Adds a job that waits on a lease of its own.
    fn enqueue(
        &mut self,
        owner: &'static str,
        claims: &[Claim],
        run_time: u64,
        options: RequestOptions,
    ) -> usize {
        let (id, origin) = (self.jobs.len(), make::origin_of(owner));
        self.jobs.push(Submitted { owner, run_time, start: None });
        let wait = Some(LeaseId(self.state.revision.0 + 1));
        self.apply(&origin, &make::grant_lease(DAY));
        self.apply(&origin, &make::submit(claims, RequestOptions { wait, ..options }));
        id
    }

    /// The positions of the idle GPUs among those of all machines.
    pub fn idle_gpus(&self) -> Vec<usize> {
        let gpus = self.state.workers_after(None).flat_map(|worker| &worker.gpus);
        gpus.positions(|gpu| gpu.is_idle()).collect()
    }

    /// The number of waiting jobs of an owner.
    pub fn waiting(&self, owner: &str) -> usize {
        let owner = make::origin_of(owner).caller.map(|caller| caller.name.clone());
        self.state.requests().filter(|request| request.requested_by == owner).count()
    }

    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub fn run_until(&mut self, time: u64) {
        while self.now < time {
            self.step(time);
        }
    }

    /// Advances to the next end of a job or the next review of the queue, but not beyond `limit`.
    ///
    /// Between the arrivals and ends of jobs, a tick can start a job only by ending or moving the
    /// reservation of another one. So all other ticks are combined.
    pub fn step(&mut self, limit: u64) {
        let needs_review = self.state.queue_len() > 1
            && self.state.requests().any(|request| request.reservation().is_some());
        let review = needs_review.then(|| (self.now + 1).next_multiple_of(REVIEW_INTERVAL));
        let end = self.running.first_key_value().map(|((end, _), _)| *end);
        self.now = review.into_iter().chain(end).fold(limit, u64::min);
        // The first ticks after a grant with a time limit count for one second at most.
        while self.state.clock().now.0 < self.now {
            let tick = make::tick(&self.state, self.now - self.state.clock().now.0);
            apply(&mut self.state, &ORIGIN, &tick).0.outcome.expect("the tick is valid");
        }
        self.apply(&ORIGIN, &Command::Dispatch);
        if let Some(ended) = self.running.first_entry().filter(|entry| entry.key().0 == self.now) {
            let held = ended.remove();
            self.apply(&ORIGIN, &make::release(held.name().as_str(), held.token));
        }
    }

    /// Applies a command, serves the queue, and starts the granted jobs.
    fn apply(&mut self, origin: &Origin, command: &Command) {
        let (applied, events) = apply(&mut self.state, origin, command);
        applied.outcome.expect("the command is not refused");
        let later = settle(&mut self.state, &ORIGIN).into_iter().flat_map(|(_, events)| events);
        for event in events.into_iter().chain(later) {
            let Event::Allocated(held) = event else { continue };
            let id = held.name().as_str().split_once('-').and_then(|(id, _)| id.parse().ok());
            let id: usize = id.expect("the name begins with the index of the job");
            self.jobs[id].start = Some(self.now);
            self.running.insert((self.now + self.jobs[id].run_time, held.name().clone()), held);
        }
    }
}
