//! Tests of the placement of gangs: one that fits is granted, in any order of its claims.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const PORTS: u16 = 4;
const GPU_GIB: u64 = 10;

/// A table with workers that have these numbers of GPUs.
fn fleet(gpus: &[usize]) -> Table {
    let mut t = Table::default();
    for (i, count) in gpus.iter().enumerate() {
        let spec = spec(&[("service", 20000, 19999 + PORTS)], &vec![GPU_GIB; *count]);
        t.ok(register(&format!("w{i}"), spec));
    }
    t
}

fn any() -> Claim {
    claim("x", "any").select("", Policy::Binpack)
}

fn named(claims: impl IntoIterator<Item = Claim>) -> Vec<Claim> {
    let name = |(i, claim)| Claim { name: instance(&format!("c{i}")), ..claim };
    claims.into_iter().enumerate().map(name).collect()
}

fn assert_granted_in_any_order(gpus: &[usize], claims: &[Claim]) {
    for order in named(claims.to_vec()).into_iter().permutations(claims.len()) {
        let granted = fleet(gpus).gang(&order);
        assert!(granted.iter().map(|held| &*held.claim).eq(&order), "in the order of the request");
    }
}

/// Field failure volcano-1297.
#[test]
fn gang_that_fits_is_granted_in_any_order() {
    assert_granted_in_any_order(&[8, 8], &[2, 3, 5, 6].map(|count| any().gpus_alone(count)));
    assert_granted_in_any_order(&[0], &[any().count(1), any().specific(20000)]);
    // In both orders, the first claim would take the port that the second one names.
    assert_granted_in_any_order(&[0], &[20000, 20001].map(|port| any().specific(port).count(1)));
    // The two largest claims must not share a worker, or a GPU.
    let sizes = [4, 4, 3, 3, 3, 3];
    fleet(&[10, 10]).gang(&named(sizes.map(|count| any().gpus_alone(count))));
    fleet(&[2]).gang(&named(sizes.map(|gib| any().gpu_gib(1, gib.into()))));
    // Each claim needs half of two GPUs.
    fleet(&[3]).gang(&named(vec![any().gpu_gib(2, 5); 3]));
}

#[test]
fn search_counts_against_the_work_of_its_log_entry() {
    let mut t = fleet(&[9; 14]);
    let gang = allocate(&named([[6; 8], [5; 8]].concat().into_iter().map(|n| any().gpus_alone(n))));
    let mut entry = EntryBudget::default();
    let [.., last] = [(); 3].map(|()| entry.apply(&mut t.state, &ORIGIN, &gang).0.outcome);
    assert_eq!(last, Err(Refusal::Overloaded));
}

#[test]
fn refusal_names_the_budget_only_if_it_has_ended_the_search() {
    let refusal = |gpus: &[usize], counts: &[u32]| {
        let gang = named(counts.iter().map(|count| any().gpus_alone(*count)));
        fleet(gpus).refused(allocate(&gang)).to_string()
    };
    for (gpus, counts) in [
        (&[8; 2][..], &[5, 5, 4][..]),
        (&[8; 40], &[5; 41]),
        (&[8; 40], &[&[8; 40][..], &[1]].concat()),
    ] {
        assert!(!refusal(gpus, counts).contains("limit"), "{counts:?}");
    }
    let too_hard = refusal(&[9; 14], &[[6; 8], [5; 8]].concat());
    assert!(too_hard.contains("limit of 200000 steps, so the request may still fit"), "{too_hard}");
}

/// The free GPU memory and the requested ports of a worker. An idle GPU has [`GPU_GIB`] free.
#[derive(Clone, Default)]
struct Room {
    free_gib: Vec<u64>,
    specific: BTreeSet<Port>,
    ports: u32,
    /// A claim with `distinct_worker` is on the worker.
    has_distinct: bool,
}

/// Tries every worker and every set of GPUs for each claim.
fn fits_somehow(claims: &[Claim], rooms: &[Room]) -> bool {
    let [claim, rest @ ..] = claims else { return true };
    let (sets, gib) = match claim.gpus.as_deref().map(|gpus| &gpus.which) {
        None => (vec![vec![]], 0),
        Some(GpuChoice::Indexes(shares)) => (vec![shares.keys().copied().collect()], GPU_GIB),
        Some(which @ GpuChoice::Count(count, _)) => {
            let gib = which.largest_share_bytes().map_or(GPU_GIB, |bytes| bytes / GIB);
            ((0..3).combinations(*count as usize).collect(), gib)
        }
    };
    let take = |at: usize, set: &[u32]| {
        let mut rooms = rooms.to_vec();
        let room = &mut rooms[at];
        if claim.distinct_worker && std::mem::replace(&mut room.has_distinct, true) {
            return None;
        }
        for gpu in set {
            let free = room.free_gib.get_mut(*gpu as usize)?;
            *free = free.checked_sub(gib)?;
        }
        for request in &claim.ports {
            room.ports += request.ports.count();
            if let Ports::Specific(port, _) = request.ports {
                room.specific.insert(port).then_some(())?;
            }
        }
        (room.ports <= PORTS.into()).then_some(rooms)
    };
    let is_allowed = |at: &usize| match &claim.placement {
        Placement::Worker(name) => *name == worker(&format!("w{at}")),
        Placement::Select { .. } => true,
    };
    let mut choices = (0..rooms.len()).filter(is_allowed).cartesian_product(&sets);
    choices.any(|(at, set)| take(at, set).is_some_and(|rooms| fits_somehow(rest, &rooms)))
}

fn any_claim() -> impl Strategy<Value = Claim> {
    let placed = prop_oneof![
        4 => Just(any()),
        2 => Just(any().select("", Policy::Spread)),
        1 => Just(claim("x", "w0")),
    ];
    let gpus = prop_oneof![
        5 => (1..3u32, 2..8u64)
            .prop_map(|(n, gib)| GpuChoice::Count(n, GpuShare::MemoryBytes(gib * GIB))),
        2 => (1..3u32).prop_map(|n| GpuChoice::Count(n, GpuShare::Exclusive)),
        1 => (0..2u32).prop_map(|index| GpuChoice::indexes([index], GpuShare::Exclusive)),
    ];
    let specific = proptest::option::weighted(0.3, 20000..20000 + PORTS);
    let distinct = proptest::bool::weighted(0.3);
    (placed, gpus, specific, 0..2u32, distinct).prop_map(
        |(claim, gpus, specific, count, distinct)| {
            let claim = Claim { distinct_worker: distinct, ..claim };
            let claim = specific.into_iter().fold(claim.gpus(gpus), Claim::specific);
            if count == 0 { claim } else { claim.count(count) }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn gang_is_granted_exactly_if_it_fits(
        gpus in vec(2..4usize, 1..4),
        gang in vec(any_claim(), 2..6),
    ) {
        let room = |count: &usize| Room { free_gib: vec![GPU_GIB; *count], ..Room::default() };
        let fits = fits_somehow(&gang, &gpus.iter().map(room).collect_vec());
        let outcome = fleet(&gpus).apply(allocate(&named(gang)));
        prop_assert_eq!(outcome.is_ok(), fits, "{:?}", outcome);
        if let Ok(Outcome::Allocated { allocations, .. }) = outcome {
            let distinct = allocations.iter().filter(|held| held.claim.distinct_worker);
            prop_assert!(distinct.map(|held| &held.worker).all_unique());
        }
    }
}
