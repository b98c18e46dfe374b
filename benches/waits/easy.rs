//! A model of EASY backfilling with the true run times (Lifka, "The ANL/IBM SP Scheduling System",
//! JSSPP 1995).
//!
//! Jobs start in the order of their arrival. The first job that does not fit reserves the machine
//! on which it can start first. A later job may start if it does not delay that one.

use crate::workload::{Job, MACHINE};

/// The end and the number of GPUs of each running job, in the order of the ends.
#[derive(Clone, Default)]
struct Machine(Vec<(u64, u32)>);

impl Machine {
    fn free_at(&self, time: u64) -> u32 {
        MACHINE - self.0.iter().filter(|(end, _)| *end > time).map(|(_, gpus)| gpus).sum::<u32>()
    }

    fn ends(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|(end, _)| *end)
    }
}

#[derive(Clone, Copy)]
struct Reservation {
    start: u64,
    machine: usize,
    gpus: u32,
}

/// Returns the start of each job.
pub fn starts(machines: u32, jobs: &[Job]) -> Vec<u64> {
    let mut machines = vec![Machine::default(); machines as usize];
    let (mut starts, mut waiting) = (vec![0; jobs.len()], Vec::new());
    let mut arrivals = jobs.iter().enumerate().peekable();
    loop {
        let next_arrival = arrivals.peek().map(|(_, job)| job.arrival);
        let events = machines.iter().flat_map(Machine::ends).chain(next_arrival);
        let Some(now) = events.min() else { return starts };
        machines.iter_mut().for_each(|machine| machine.0.retain(|(end, _)| *end > now));
        waiting.extend(arrivals.next_if(|(_, job)| job.arrival == now));
        let mut reservation = None;
        waiting.retain(|(id, job)| {
            let Some(at) = best_fit(&machines, job, now, reservation) else {
                reservation = reservation.or_else(|| reserve(&machines, job.gpus));
                return true;
            };
            machines[at].0.push((now + job.run_time, job.gpus));
            machines[at].0.sort_unstable();
            starts[*id] = now;
            false
        });
    }
}

/// The fullest machine on which the job can start now without delaying the reservation.
fn best_fit(
    machines: &[Machine],
    job: &Job,
    now: u64,
    reservation: Option<Reservation>,
) -> Option<usize> {
    let delays = |at: usize, Reservation { start, machine, gpus }| {
        at == machine && now + job.run_time > start && machines[at].free_at(start) < gpus + job.gpus
    };
    let fits = |at: &usize| {
        machines[*at].free_at(now) >= job.gpus
            && !reservation.is_some_and(|reservation| delays(*at, reservation))
    };
    (0..machines.len()).filter(fits).min_by_key(|at| machines[*at].free_at(now))
}

fn reserve(machines: &[Machine], gpus: u32) -> Option<Reservation> {
    let earliest = machines.iter().enumerate().filter_map(|(at, machine)| {
        let start = machine.ends().find(|end| machine.free_at(*end) >= gpus)?;
        Some(Reservation { start, machine: at, gpus })
    });
    earliest.min_by_key(|reservation| reservation.start)
}
