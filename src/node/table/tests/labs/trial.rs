//! Runs the plan of a lab, and checks the bounds on each wait and on idle GPUs.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use rand::rngs::StdRng;

use super::plan::{Plan, Supply};
use super::room::Room;
use crate::lab::{DAY, HOUR, Job, Kind, Lab, MINUTE, job_id};
use crate::make::{self, ORIGIN};
use crate::{Allocation, Millis, Owner, Quota, Request, Standing, Status, check_invariants};

/// A request may be first in the order for this many lengths of the longest job.
const FIRST_LENGTHS_MAX: u64 = 20;
/// The head of a line starves if it waits for this many lengths, in addition to the days for which
/// other owners and earlier requests of its own may pass it.
const STARVATION_LENGTHS: u64 = 60;

pub struct Trial {
    plan: Plan,
    pub lab: Lab,
    rng: StdRng,
    /// For each stream, the waiting jobs of its backlog, or the unfinished job of its chain.
    pending: Vec<Vec<usize>>,
    /// The waits of the jobs that have been the heads of their lines.
    waits: BTreeMap<usize, Wait>,
}

#[derive(Default)]
struct Wait {
    as_head: u64,
    as_first: u64,
    /// The part of `as_first` since an owner with fewer GPUs was last ahead in the order.
    as_first_since_yielding: u64,
}

impl Trial {
    pub fn new(plan: Plan, rng: StdRng) -> Trial {
        let mut lab = Lab::new(plan.machines, plan.gpus);
        let quota = Quota { gpus: plan.quota_of_ann, ..Quota::default() };
        lab.apply(&ORIGIN, &make::set_quota(Some("ann"), quota));

        let pending = vec![Vec::new(); plan.streams.len()];
        Trial { plan, lab, rng, pending, waits: BTreeMap::new() }
    }

    /// Runs until Bob and the services have sent their requests, all heads of that moment have
    /// started or cannot fit, and the services are old. The streams continue meanwhile.
    pub fn run(&mut self) -> Result<(), String> {
        while !self.plan.arrivals.is_empty() {
            self.step()?;
        }

        let watched = self.possible_heads().map(|head| job_id(head.name())).collect_vec();
        while self.possible_heads().any(|head| watched.contains(&job_id(head.name()))) {
            self.step()?;
        }

        while self.services().any(|held| self.lab.now <= self.blocks_until(held)) {
            self.step()?;
        }

        check_invariants(&self.lab.state)?;
        if make::rebuilt(&self.lab.state)? != self.lab.state {
            return Err("a snapshot changes the table".into());
        }
        Ok(())
    }

    /// The longest time for which a request was first, in percent of the longest job.
    pub fn longest_wait_percent(&self) -> u64 {
        let longest = self.waits.values().map(|wait| wait.as_first).fold(0, u64::max);
        100 * longest / self.plan.longest_job()
    }

    /// The time from Bob's request to his start, in percent of the longest job. `None` if his job
    /// does not fit beside the services.
    pub fn wait_of_bob_percent(&self) -> Option<u64> {
        let large = self.lab.jobs.iter().find(|submitted| submitted.job.owner == "bob")?;
        Some(100 * (large.start? - large.arrival) / self.plan.longest_job())
    }

    fn step(&mut self) -> Result<(), String> {
        let now = self.lab.now;
        let starts = self.plan.streams.iter().map(|stream| stream.start).filter(|at| *at > now);
        let arrivals = self.plan.arrivals.iter().map(|(time, _)| *time);
        let next = starts.chain(arrivals).fold(now + self.plan.longest_job(), u64::min);
        let next = next.min(self.lab.next_event());

        // The table stays as it is until then.
        self.check_waits(next - now)?;
        self.check_services(next)?;
        self.lab.step(next);

        if let Some((_, job)) = self.plan.arrivals.pop_if(|(time, _)| *time == next) {
            self.lab.submit(job);
        }
        self.continue_streams();
        Ok(())
    }

    fn continue_streams(&mut self) {
        let Trial { plan, lab, rng, pending, .. } = self;
        for (stream, pending) in plan.streams.iter().zip(pending) {
            let count = match stream.supply {
                _ if lab.now < stream.start => 0,
                Supply::Backlog(count) => count,
                Supply::Chain => 1,
            };
            loop {
                pending.retain(|id| match stream.supply {
                    Supply::Backlog(_) => lab.jobs[*id].start.is_none(),
                    Supply::Chain => !lab.jobs[*id].has_ended(lab.now),
                });
                if pending.len() == count {
                    break;
                }
                let run_time = stream.run_times.draw(rng, stream.job.run_time);
                pending.push(lab.submit(Job { run_time, ..stream.job }));
            }
        }
    }

    /// Adds the elapsed time to the waits of the heads, and checks their bounds.
    fn check_waits(&mut self, elapsed: u64) -> Result<(), String> {
        let longest_job = self.plan.longest_job();
        let first = self.possible_heads().find(|head| !matches!(head.status, Status::OverQuota(_)));
        let first = first.map(|head| job_id(head.name()));

        let yielding = self.lab.heads().filter(|head| self.has_just_yielded(head));
        for id in yielding.map(|head| job_id(head.name())).collect_vec() {
            self.waits.entry(id).or_default().as_first_since_yielding = 0;
        }

        for id in self.possible_heads().map(|head| job_id(head.name())).collect_vec() {
            let wait = self.waits.entry(id).or_default();
            wait.as_head += elapsed;
            if first == Some(id) {
                wait.as_first += elapsed;
                wait.as_first_since_yielding += elapsed;
            }

            let job = self.lab.jobs[id].job;
            if wait.as_first_since_yielding > FIRST_LENGTHS_MAX * longest_job {
                return Err(format!("job {id} is first for {}: {job:?}", Millis(wait.as_first)));
            }
            if wait.as_head > 2 * DAY + STARVATION_LENGTHS * longest_job {
                return Err(format!("job {id} starves for {}: {job:?}", Millis(wait.as_head)));
            }
        }
        Ok(())
    }

    /// Whether an owner with fewer GPUs has just started a job on a machine that the head accepts.
    ///
    /// Suppose that Ann and Dee each fill a machine, and that Dee waits for Ann's. Dee is first
    /// while Ann's job runs. At its end, Ann holds nothing and is first, but only within one step.
    fn has_just_yielded(&self, head: &Request) -> bool {
        if !matches!(head.standing, Standing::Holds(_)) {
            return false;
        }

        let allocations = self.lab.state.allocations_after(None);
        let (new, old): (Vec<_>, Vec<_>) =
            allocations.partition(|held| held.grant.clock == Millis(self.lab.now));
        let gpus_before = |owner: &Owner| {
            let own = old.iter().filter(|held| held.owner == *owner);
            let gpus = own.flat_map(|held| held.gpus.iter().map(|gpu| (&held.worker, gpu.index)));
            gpus.collect::<BTreeSet<_>>().len()
        };

        let accepts = |name| head.claims[0].placement.accepts(self.lab.state.worker(name).unwrap());
        new.iter().any(|held| {
            accepts(&held.worker) && gpus_before(&held.owner) < gpus_before(&head.owner)
        })
    }

    /// Checks that no reservation of more than ports waits for services that are too old at this
    /// time.
    fn check_services(&self, time: u64) -> Result<(), String> {
        let old = self.services().filter(|held| time > self.blocks_until(held)).collect_vec();
        for room in self.rooms_beside(&old) {
            for head in self.lab.heads().filter(|head| !head.claims[0].has_only_ports()) {
                let here = head.reserved_on(&room.worker.name).map(|(claim, at)| (&**claim, at));
                if !room.has_places(&here.collect_vec()) {
                    let (id, worker) = (job_id(head.name()), &room.worker.name);
                    let job = self.lab.jobs[id].job;
                    return Err(format!("job {id} reserves behind a service on {worker}: {job:?}"));
                }
            }
        }
        Ok(())
    }

    fn rooms_beside<'a>(&'a self, services: &[&'a Allocation]) -> Vec<Room<'a>> {
        self.lab.state.workers_after(None).map(|worker| Room::beside(services, worker)).collect()
    }

    /// The time until which a service may keep reserved GPUs idle. It counts from the first start,
    /// and the queue can lag by a minute.
    fn blocks_until(&self, service: &Allocation) -> u64 {
        let start = self.lab.jobs[job_id(service.name())].start.expect("the service runs");
        start + HOUR.max(self.plan.longest_job() * 3 / 2) + MINUTE
    }

    /// The last allocation of each service that runs or restarts.
    fn services(&self) -> impl Iterator<Item = &Allocation> {
        let restarting = self.lab.state.vacancies().map(|vacancy| &vacancy.ended);
        let all = self.lab.state.allocations_after(None).chain(restarting).map(|held| &**held);
        all.filter(|held| self.lab.jobs[job_id(held.name())].job.kind != Kind::Batch)
    }

    /// The heads that fit beside the services, in the order of the queue.
    fn possible_heads(&self) -> impl Iterator<Item = &Request> {
        let rooms = self.rooms_beside(&self.services().collect_vec());
        self.lab.heads().filter(move |head| {
            let ranks: u64 = rooms.iter().map(|room| room.ranks_of(&head.claims[0])).sum();
            ranks >= head.claims.len() as u64
        })
    }
}
