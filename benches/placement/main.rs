//! Measures how much of a fleet is granted when all of it has been requested
//! (docs/concepts/placement.md). Requests arrive in random order and never end, as in Weng et al.,
//! "Beware of Fragmentation" (ATC 2023).
//!
//! `cargo bench --bench placement [-- FILE.svg]` prints the mean of several runs, and draws the
//! plot. `cargo test --bench placement` makes one run. Both fail if portwarden misses its goals.

mod baselines;
mod plot;
mod workload;

use portwarden_table::make::{self, Ask as _, ORIGIN};
use portwarden_table::{GpuChoice, GpuShare, Policy, State, apply};

use self::baselines::Baseline;
use self::workload::{FLEET, GPU, Request};

const RUNS: u64 = 5;
/// The least percentage that portwarden must grant if requests name their models.
const GOAL_WITH_LISTS: f64 = 94.0;
/// Without lists, portwarden may be this many percentage points below best fit.
const TOLERANCE: f64 = 0.1;

/// A policy on an empty fleet. It returns whether it has granted the request.
type Placer = Box<dyn FnMut(&Request) -> bool>;

/// The granted percentage of the capacity, when 0 %, 1 %, … 100 % have been requested.
type Curve = [f64; 101];

fn portwarden() -> Placer {
    let mut state = State::default();
    let workers =
        FLEET.iter().flat_map(|(model, workers, gpus)| vec![(*gpus, *model, GPU.into()); *workers]);
    for (i, gpus) in workers.enumerate() {
        let register = make::register(&format!("w{i}"), make::machine(&[gpus]));
        apply(&mut state, &ORIGIN, &register).0.outcome.expect("the worker is valid");
    }
    Box::new(move |request| {
        let gpus = match request.amount {
            ..GPU => {
                GpuChoice::Count(1, GpuShare::MemoryBytes(u64::from(request.amount) * make::GIB))
            }
            amount => GpuChoice::Count(amount / GPU, GpuShare::Exclusive),
        };
        let claim = make::claim(&format!("i{}", state.revision), "any").select("", Policy::Binpack);
        let claim = claim.gpus(gpus).filter(make::models(&request.models.join(",")));
        apply(&mut state, &ORIGIN, &make::allocate(&[claim])).0.outcome.is_ok()
    })
}

fn baseline(mut baseline: Baseline) -> Placer {
    Box::new(move |request| baseline.grant(request))
}

/// The mean curve of several runs. Every policy gets the same requests.
fn measure(runs: u64, has_lists: bool, policy: impl Fn() -> Placer) -> Curve {
    let (capacity, mut curve) = (workload::capacity(), [0.0; 101]);
    for seed in 0..runs {
        let (mut placer, mut requests) = (policy(), workload::requests(has_lists, seed));
        let (mut requested, mut granted) = (0, 0);
        for (percent, point) in (0..).zip(&mut curve) {
            while requested < capacity / 100 * percent
                && let Some(request) = requests.next()
            {
                requested += request.amount;
                granted += if placer(&request) { request.amount } else { 0 };
            }
            *point += f64::from(granted) * 100.0 / f64::from(capacity) / runs as f64;
        }
    }
    curve
}

fn main() -> anyhow::Result<()> {
    let runs = if std::env::args().any(|arg| arg == "--bench") { RUNS } else { 1 };
    let [with, without] = [true, false].map(|has_lists| {
        [
            ("best fit", measure(runs, has_lists, || baseline(Baseline::best_fit()))),
            ("FGD", measure(runs, has_lists, || baseline(Baseline::fgd(has_lists)))),
            ("portwarden", measure(runs, has_lists, portwarden)),
        ]
    });
    println!("| policy | with lists of models | without |\n|---|---|---|");
    for ((policy, with), (_, without)) in with.iter().zip(&without) {
        println!("| {policy} | {:.1} % | {:.1} % |", with[100], without[100]);
    }
    if let Some(file) = std::env::args().find(|arg| arg.ends_with(".svg")) {
        plot::draw(&file, &with)?;
    }
    let ([.., (_, with)], [(_, best_fit), .., (_, without)]) = (with, without);
    assert!(with[100] >= GOAL_WITH_LISTS, "portwarden grants too little with lists of models");
    assert!(without[100] >= best_fit[100] - TOLERANCE, "portwarden grants less than best fit");
    Ok(())
}
