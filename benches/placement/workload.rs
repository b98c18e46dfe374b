//! A fleet and requests in the shape of Alibaba's cluster-trace-gpu-v2023, variant gpuspec33. The
//! trace itself may not be redistributed.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// Amounts are in percent of one GPU, as in the trace. So all models have the same memory.
pub const GPU: u32 = 100;

/// The model, the number of workers, and the GPUs of each.
pub const FLEET: [(&str, usize, usize); 11] = [
    ("G2", 549, 8),
    ("T4", 387, 2),
    ("T4", 17, 4),
    ("G3", 39, 8),
    ("P100", 131, 2),
    ("P100", 3, 1),
    ("V100-32GB", 29, 8),
    ("V100-16GB", 37, 4),
    ("V100-16GB", 10, 1),
    ("V100-32GB", 9, 1),
    ("A10", 2, 1),
];

/// The requested amounts, each with its percentage of the requests.
pub const AMOUNTS: [(u32, f64); 10] = [
    (GPU, 55.0),
    (2 * GPU, 0.2),
    (4 * GPU, 0.2),
    (8 * GPU, 0.6),
    (81, 14.6),
    (47, 11.0),
    (32, 4.6),
    (65, 4.6),
    (23, 4.6),
    (46, 4.6),
];

/// The accepted models, each with its percentage of the demand. The first list accepts any model.
const LISTS: [(&[&str], f64); 10] = [
    (&[], 65.0),
    (&["G2"], 6.3),
    (&["T4"], 16.9),
    (&["G3"], 2.1),
    (&["P100"], 2.6),
    (&["V100-16GB", "V100-32GB"], 3.0),
    (&["G2", "G3"], 1.1),
    (&["P100", "V100-16GB", "V100-32GB"], 1.0),
    (&["T4", "P100", "V100-16GB", "V100-32GB"], 1.0),
    (&["G2", "T4", "A10"], 1.0),
];

#[derive(Clone, Copy)]
pub struct Request {
    pub amount: u32,
    pub models: &'static [&'static str],
}

impl Request {
    pub fn accepts(&self, model: &str) -> bool {
        self.models.is_empty() || self.models.contains(&model)
    }
}

pub fn capacity() -> u32 {
    FLEET.iter().map(|(_, workers, gpus)| (workers * gpus) as u32 * GPU).sum()
}

/// All requests that fit the empty fleet, each with its weight.
pub fn population(has_lists: bool) -> Vec<(Request, f64)> {
    let lists = if has_lists { &LISTS[..] } else { &LISTS[..1] };
    let mut all = Vec::new();
    for (models, of_demand) in lists {
        let fits = |request: &Request| {
            FLEET.iter().any(|(model, _, gpus)| {
                request.accepts(model) && request.amount <= *gpus as u32 * GPU
            })
        };
        let requests = AMOUNTS.map(|(amount, weight)| (Request { amount, models }, weight));
        let requests: Vec<_> = requests.into_iter().filter(|(request, _)| fits(request)).collect();
        let demand: f64 = requests.iter().map(|(r, weight)| f64::from(r.amount) * weight).sum();
        all.extend(
            requests.iter().map(|(request, weight)| (*request, weight * of_demand / demand)),
        );
    }
    all
}

/// An endless sequence of random requests.
pub fn requests(has_lists: bool, seed: u64) -> impl Iterator<Item = Request> {
    let (population, mut rng) = (population(has_lists), StdRng::seed_from_u64(seed));
    std::iter::repeat_with(move || {
        population.choose_weighted(&mut rng, |(_, weight)| *weight).expect("weights are positive").0
    })
}
