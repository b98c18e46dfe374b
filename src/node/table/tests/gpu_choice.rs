//! Tests of the choice of GPUs: models, defaults, links, policies and the demand for scarce models.

use itertools::Itertools as _;

use super::*;

const A100: &str = "NVIDIA A100-SXM4-80GB";
const A10: &str = "NVIDIA A10";
const T4: &str = "Tesla T4";
const DISPLAY: &str = "NVIDIA T400 4GB";
const SLICE: &str = "NVIDIA A100-SXM4-80GB MIG 3g.40gb";

/// A number of GPUs, their model, and their size in GiB.
type Gpus = (usize, &'static str, u64);

fn fleet(workers: &[(&str, &[Gpus])]) -> Table {
    let mut t = Table::default();
    for (name, gpus) in workers {
        t.ok(register(name, machine(gpus)));
    }
    t
}

/// A worker with 8 GPUs and these links, such as `("NV2", "0-3 0-4")`.
fn connected(links: &[(&str, &str)]) -> WorkerSpec {
    let pairs = links.iter().flat_map(|(link, pairs)| {
        pairs.split(' ').map(|pair| {
            let (a, b) = pair.split_once('-').unwrap();
            (a.parse().unwrap(), b.parse().unwrap(), link.parse().unwrap())
        })
    });
    with(machine(&[(8, A100, 80)]), |s| s.gpu_links = GpuLinks::new(pairs).unwrap())
}

fn cube_mesh() -> WorkerSpec {
    connected(&[
        ("NV2", "0-3 0-4 1-2 1-5 2-3 4-7 5-6 6-7"),
        ("NV1", "0-1 0-2 1-3 2-6 3-7 4-5 4-6 5-7"),
    ])
}

fn bridged() -> WorkerSpec {
    connected(&[("NV12", "0-2 1-3 4-5 6-7")])
}

fn pcie() -> WorkerSpec {
    connected(&[("PIX", "0-1 2-3 4-5 6-7"), ("PHB", "0-2 0-3 1-2 1-3 4-6 4-7 5-6 5-7")])
}

/// A claim for whole GPUs on any worker.
fn whole(count: u32) -> Claim {
    claim("x", "any").gpus_alone(count).select("", Policy::Binpack)
}

fn share(gib: u64, policy: Policy) -> Claim {
    claim("x", "any").gpu_gib(1, gib).select("", policy)
}

fn at_least(gib: u64) -> GpuFilter {
    GpuFilter { min_memory_bytes: gib * GIB, ..GpuFilter::default() }
}

fn linked() -> GpuFilter {
    GpuFilter { linked: true, ..GpuFilter::default() }
}

fn on_w(asked: Claim) -> Claim {
    Claim { placement: Placement::Worker(worker("w")), ..asked }
}

fn indexes(indexes: impl IntoIterator<Item = u32>) -> Claim {
    claim("x", "w").gpus(GpuChoice::indexes(indexes, GpuShare::Exclusive))
}

impl Table {
    /// Grants a claim under a new name. Returns its worker and GPUs, such as `w [0, 2]`.
    fn gets(&mut self, asked: Claim) -> String {
        let name = instance(&format!("i{}", self.state.revision));
        let held = self.grant(Claim { name, ..asked });
        format!("{} {:?}", held.worker, gpus(&held))
    }

    /// The same for a claim that is released at once.
    fn would_get(&mut self, asked: Claim) -> String {
        let name = format!("i{}", self.state.revision);
        let got = self.gets(asked);
        self.ok(force(&name, ""));
        got
    }

    fn why_not(&mut self, asked: Claim) -> String {
        self.refused(allocate(&[asked])).to_string()
    }

    fn reasons(&self, asked: Claim) -> Vec<String> {
        let held = Table { state: self.state.clone(), events: vec![] }.grant(asked.clone());
        explain(&mut self.state.clone(), &asked, Some(&held)).gpu_reasons
    }
}

#[test]
fn request_gets_only_the_models_and_sizes_that_it_names() {
    let mut t = fleet(&[("a", &[(1, A10, 24)]), ("b", &[(2, T4, 16)]), ("w", &[(4, A100, 80)])]);
    assert_eq!(t.would_get(whole(1).filter(models("A100,H100"))), "w [0]");
    assert_eq!(t.would_get(whole(1).filter(models("a10"))), "a [0]");
    assert_eq!(t.would_get(share(1, Policy::Spread).filter(models("T4"))), "b [0]");
    assert_eq!(t.would_get(share(1, Policy::Binpack).filter(at_least(40))), "w [0]");
    assert_eq!(t.would_get(whole(1).filter(at_least(80))), "w [0]");
    assert_eq!(
        t.why_not(whole(1).filter(models("H100"))),
        "cannot place x: 3 workers were tried: too few GPUs of an accepted model and size on 3; \
         the cluster has 1 × NVIDIA A10 (24 GiB), 4 × NVIDIA A100-SXM4-80GB (80 GiB), 2 × Tesla T4 \
         (16 GiB)"
    );
    assert_eq!(
        t.why_not(on_w(whole(1)).filter(at_least(81))),
        "cannot place x: worker w has 0 GPUs that the request accepts; 1 requested; it has \
         4 × NVIDIA A100-SXM4-80GB (80 GiB)"
    );
    assert!(t.why_not(indexes([1]).filter(models("A10"))).contains("another model or size"));
}

/// Field failure gpu-feature-discovery-27.
#[test]
fn display_card_is_granted_only_on_request() {
    let mut t = fleet(&[("w", &[(1, DISPLAY, 4), (4, A100, 80)])]);
    for asked in [share(2, Policy::Binpack), indexes([0]), whole(1).filter(models("T400"))] {
        assert_eq!(t.would_get(asked), "w [0]");
    }
    assert_eq!(t.would_get(whole(1).filter(models("NVIDIA"))), "w [1]", "it is the last choice");
    assert!(t.reasons(whole(1))[0].starts_with("the request does not accept GPU 0: NVIDIA T400"));
    assert_eq!([t.gets(whole(1)), t.gets(on_w(whole(3)))], ["w [1]", "w [2, 3, 4]"]);
    assert!(
        t.why_not(on_w(whole(1))).contains("(4 GiB, only if requested by model, size or index)")
    );
    assert_eq!(t.gets(whole(1).filter(at_least(2))), "w [0]");
    // A quarter of the largest GPU is enough.
    assert_eq!(fleet(&[("w", &[(1, A100, 80), (1, A10, 20)])]).gets(whole(2)), "w [0, 1]");
}

#[test]
fn mig_slices_are_granted_beside_whole_gpus_or_together_only_on_request() {
    let mut t = fleet(&[("w", &[(2, SLICE, 40), (1, A100, 80)])]);
    assert_eq!(t.gets(whole(1).filter(models("A100"))), "w [2]");
    t.why_not(whole(1));
    assert_eq!(t.would_get(whole(1).filter(models("A100"))), "w [0]");
    let mut t = fleet(&[("w", &[(2, SLICE, 40)])]);
    assert_eq!(t.would_get(whole(1)), "w [0]");
    t.why_not(whole(2));
    t.why_not(whole(2).filter(models("A100")));
    t.why_not(claim("x", "w").gpu_gib(2, 1));
    assert_eq!(t.would_get(whole(2).filter(models("3g.40gb"))), "w [0, 1]");
    assert_eq!(t.would_get(indexes([0, 1])), "w [0, 1]");
}

/// Field failure deepops-1064.
#[test]
fn gpus_of_a_claim_are_of_one_model_if_possible() {
    let mut t =
        fleet(&[("v", &[(1, A10, 24), (1, T4, 16)]), ("w", &[(1, A10, 24), (3, A100, 80)])]);
    assert_eq!(
        t.would_get(claim("x", "any").gpu_gib(2, 1).select("", Policy::Binpack)),
        "w [1, 2]"
    );
    assert_eq!(t.gets(whole(2)), "w [1, 2]");
    assert!(t.reasons(whole(2))[0].starts_with("the models differ"));
    assert_eq!(t.gets(whole(2)), "v [0, 1]");
}

/// The score of NVIDIA's go-gpuallocator.
fn score(spec: &WorkerSpec, set: &[u32]) -> u32 {
    let pair = |[a, b]: [&u32; 2]| match spec.gpu_links.between(*a, *b) {
        Link::NvLink(count) => 100 * u32::from(count) + 10,
        Link::Pix => 50,
        Link::Pxb => 40,
        Link::Phb => 30,
        Link::Node => 20,
        Link::Sys => 10,
    };
    set.iter().array_combinations().map(pair).sum()
}

/// Grants a claim on a copy of the table, without the checks of [`Table`].
fn granted_gpus(state: &State, asked: Claim) -> Vec<u32> {
    match apply(&mut state.clone(), &ORIGIN, &allocate(&[asked])).0.outcome {
        Ok(Outcome::Allocated { allocations, .. }) => gpus(&allocations[0]),
        other => panic!("{other:?}"),
    }
}

/// Field failures k8s-device-plugin-546 and k8s-device-plugin-1193.
#[test]
fn granted_set_is_as_well_connected_as_that_of_an_exhaustive_search() {
    for (spec, busy) in
        [cube_mesh(), bridged(), pcie()].iter().cartesian_product((0..8).powerset().collect_vec())
    {
        let mut t = Table::default();
        t.ok(register("w", spec.clone()));
        if !busy.is_empty() {
            t.gets(indexes(busy.clone()));
        }
        let free = (0..8).filter(|gpu| !busy.contains(gpu)).collect_vec();
        for count in 1..=free.len() {
            let best = free.iter().copied().combinations(count).map(|set| score(spec, &set)).max();
            let got = granted_gpus(&t.state, whole(count as u32));
            assert_eq!(Some(score(spec, &got)), best, "{got:?} of {free:?}");
        }
        let is_paired =
            |gpu: &u32| free.iter().any(|other| spec.gpu_links.between(*gpu, *other) >= Link::Pix);
        if !free.iter().all(is_paired) {
            assert!(
                !is_paired(&granted_gpus(&t.state, whole(1))[0]),
                "a pair of {free:?} is broken"
            );
        }
    }
}

#[test]
fn search_on_many_gpus_is_bounded_and_finds_the_linked_islands() {
    let pairs = (0..64).array_combinations().filter(|[a, b]| a % 8 == b % 8);
    let gpu_links = GpuLinks::new(pairs.map(|[a, b]| (a, b, Link::NvLink(18)))).unwrap();
    let mut t = Table::default();
    t.ok(register("w", WorkerSpec { gpu_links, ..machine(&[(64, A100, 80)]) }));
    assert_eq!(t.gets(whole(1)), "w [0]");
    assert_eq!(t.gets(whole(8).filter(linked())), "w [1, 9, 17, 25, 33, 41, 49, 57]");
    assert_eq!(t.gets(whole(7)), "w [8, 16, 24, 32, 40, 48, 56]");
    t.gets(whole(24));
}

#[test]
fn linked_gpus_are_preferred_and_can_be_required() {
    let mut t = Table::default();
    t.ok(register("w", bridged()));
    assert_eq!(
        t.reasons(whole(2))[..2],
        [
            "GPUs 0, 2 are the best connected free set: 1 × NV12",
            "GPUs 1, 3, 4, 5, 6, 7 stay free and have NVLink"
        ]
    );
    assert!(
        t.why_not(on_w(whole(4)).filter(linked())).contains("NVLink does not connect 4 of them")
    );
    t.why_not(indexes([0, 1]).filter(linked()));
    t.gets(indexes([2, 3, 4, 5, 6, 7]));
    t.why_not(whole(2).filter(linked()));
    assert_eq!(t.would_get(whole(2)), "w [0, 1]");
    t.ok(register("mesh", cube_mesh()));
    assert_eq!(t.would_get(whole(2)), "mesh [0, 3]", "w is fuller, but has no linked pair left");
    t.gets(whole(8).filter(linked()));
}

/// Field failure KAI-Scheduler-109.
#[test]
fn policies_rank_a_worker_by_all_of_its_gpus() {
    let two = || fleet(&[("v", &[(4, A100, 80)]), ("w", &[(4, A100, 80)])]);
    let mut t = two();
    let workers: String = (0..16).map(|_| t.gets(share(8, Policy::Spread)).remove(0)).collect();
    assert_eq!(workers, "vw".repeat(8));
    for used in [on_w(whole(1)), on_w(share(75, Policy::Binpack))] {
        let mut t = two();
        t.gets(used);
        assert_eq!(t.gets(share(8, Policy::Binpack)), "w [1]");
        assert_eq!(t.gets(whole(4)), "v [0, 1, 2, 3]");
    }
}

#[test]
fn scarce_model_stays_free_until_the_demand_has_faded() {
    let mut t = fleet(&[("t4", &[(2, T4, 16)]), ("w", &[(8, A100, 80)])]);
    assert_eq!(t.would_get(whole(1)), "t4 [0]");
    t.would_get(whole(1).filter(models("T4")));
    assert_eq!(t.would_get(whole(1)), "w [0]");
    assert_eq!(
        t.reasons(whole(1))[0],
        format!("requests that name their models need {T4} more than {A100}")
    );
    t.would_get(whole(3).filter(models("A100")));
    assert_eq!(t.would_get(whole(1)), "w [0]", "3 of 8 are less than 1 of 2");
    assert_eq!(rebuilt(&t.state).unwrap(), t.state);
    for _ in 0..limits::DEMAND_HALF_LIFE_MIN_GPUS + 8 {
        t.would_get(whole(8));
    }
    assert_eq!(*t.state.demand(), Demand::default());
    assert_eq!(t.would_get(whole(1)), "t4 [0]");
}

#[test]
fn gpu_that_is_shared_already_is_preferred_to_a_less_scarce_one() {
    let mut t = fleet(&[("t4", &[(2, T4, 16)]), ("w", &[(8, A100, 80)])]);
    t.gets(share(8, Policy::Binpack).filter(models("T4")));
    assert_eq!([8, 8].map(|gib| t.gets(share(gib, Policy::Binpack))), ["t4 [0]", "w [0]"]);
}

#[test]
fn index_finds_a_rare_model_among_many_workers_and_kinds() {
    for kinds in [1, limits::GPU_KINDS_MAX + 1] {
        let workers = if kinds == 1 { 2 * limits::PLACEMENT_CANDIDATES_MAX } else { kinds };
        let mut state = State::default();
        for i in 0..workers {
            let spec = machine(&[(1, &format!("G{}", i % kinds), 16)]);
            apply(&mut state, &ORIGIN, &register(&format!("g{i}"), spec)).0.outcome.unwrap();
        }
        let mut t = Table { state, events: vec![] };
        t.ok(register("w", machine(&[(2, T4, 16)])));
        assert_eq!(t.gets(whole(2).filter(models("T4"))), "w [0, 1]");
        assert!(!t.why_not(whole(1).filter(models("T4"))).contains("limit"));
    }
}
