//! Two published policies, which compare all workers for each request.
//!
//! - **Best fit** takes the worker with the least free capacity, and on it the fullest GPU.
//! - **FGD**, fragmentation gradient descent, takes the worker and the GPU on which fragmentation
//!   grows least (Weng et al., "Beware of Fragmentation", ATC 2023). It is given the true
//!   distribution of the requests. The processors of the paper are left out, because portwarden
//!   does not allocate them.

use std::collections::BTreeMap;

use crate::workload::{AMOUNTS, FLEET, GPU, Request, population};

/// The model of a worker, and the free amount of each GPU in ascending order.
type Worker = (&'static str, Vec<u32>);

/// The cost of changing a worker from one state to another.
type Cost = Box<dyn Fn(&Worker, &Worker) -> f64>;

pub struct Baseline {
    cost: Cost,
    /// Workers in the same state are compared only once.
    groups: BTreeMap<Worker, Group>,
}

struct Group {
    workers: usize,
    /// The cheapest way to grant each amount that fits.
    moves: Vec<(u32, f64, Worker)>,
}

impl Baseline {
    pub fn best_fit() -> Baseline {
        Baseline::new(Box::new(|_, (_, after)| after.iter().sum::<u32>().into()))
    }

    pub fn fgd(has_lists: bool) -> Baseline {
        let population = population(has_lists);
        let expected = move |worker: &Worker| -> f64 {
            let weighted =
                |(request, weight): &(Request, f64)| weight * f64::from(unusable(worker, request));
            population.iter().map(weighted).sum()
        };
        Baseline::new(Box::new(move |before, after| expected(after) - expected(before)))
    }

    fn new(cost: Cost) -> Baseline {
        let mut baseline = Baseline { cost, groups: BTreeMap::new() };
        for (model, workers, gpus) in FLEET {
            baseline.add((model, vec![GPU; gpus]), workers);
        }
        baseline
    }

    fn add(&mut self, worker: Worker, count: usize) {
        let group = self.groups.entry(worker).or_insert_with_key(|worker| {
            let cheapest = |(amount, _): &(u32, f64)| {
                let moves = granted(worker, *amount)
                    .map(|after| (*amount, (self.cost)(worker, &after), after));
                moves.min_by(|a, b| a.1.total_cmp(&b.1))
            };
            Group { workers: 0, moves: AMOUNTS.iter().filter_map(cheapest).collect() }
        });
        group.workers += count;
    }

    pub fn grant(&mut self, request: &Request) -> bool {
        let groups = self
            .groups
            .iter_mut()
            .filter(|(worker, group)| group.workers > 0 && request.accepts(worker.0));
        let moves = groups.filter_map(|(_, Group { workers, moves })| {
            Some((moves.iter().find(|(amount, ..)| *amount == request.amount)?, workers))
        });
        let Some(((_, _, after), workers)) = moves.min_by(|a, b| a.0.1.total_cmp(&b.0.1)) else {
            return false;
        };
        *workers -= 1;
        let after = after.clone();
        self.add(after, 1);
        true
    }
}

/// The states that a worker can have after it has granted an amount, the one that uses the fullest
/// GPU first.
fn granted((model, free): &Worker, amount: u32) -> impl Iterator<Item = Worker> {
    let (count, each) = (amount.div_ceil(GPU) as usize, amount.min(GPU));
    let firsts = (0..(free.len() + 1).saturating_sub(count)).filter(move |at| free[*at] >= each);
    firsts.map(move |first| {
        let mut free = free.clone();
        free[first..first + count].iter_mut().for_each(|free| *free -= each);
        free.sort_unstable();
        (*model, free)
    })
}

/// The free capacity of a worker that a request cannot use.
fn unusable((model, free): &Worker, request: &Request) -> u32 {
    let each = request.amount.min(GPU);
    let usable = free.iter().filter(|free| **free >= each).count() as u32;
    let fits = request.accepts(model) && usable >= request.amount.div_ceil(GPU);
    free.iter().filter(|free| !fits || **free < each).sum()
}
