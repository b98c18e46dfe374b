//! The fault `sick-nodes`: nodes half work, and usually the leader dies.
//!
//! Any node can have a slow disk, a low disk, or both. Any link can drop large packets, except
//! those within one majority, which includes the leader only if that survives. The fault lasts
//! until a release is acknowledged. The simulation has the same phase, and checks the exact bound
//! of docs/concepts/guarantees.md.

use std::time::Duration;

use futures::future::select_all;
use itertools::Itertools as _;
use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::{Caller, Ended};
use portwarden_harness::workload::hot_claim;
use portwarden_proto::v1;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use crate::nemesis::{Clients, End, SYNC_MAX_MS, add_rules};
use crate::rig::net::drop_large;
use crate::rig::{NodeState, Rig};
use crate::run::call_until_answered;

/// A worker that no other client uses.
const WORKER: &str = "beside-sick-nodes";
/// The leader has detected the low disks after this time.
const DETECTED_AFTER: Duration = Duration::from_secs(2);
/// After this time, the clients have probably sent a large entry into the narrow links.
const REPLICATED_AFTER: Duration = Duration::from_millis(300);
/// The release may take twice the syncs of the guarantee, because the writes of the other clients
/// wait for the same disks.
const SYNCS_MAX: u32 = 16;
/// The release may take this much longer, for the elections on a busy machine.
const ELECTED_WITHIN: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Starts the fault. It is impossible with fewer than three nodes.
pub fn begin(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    if rig.nodes.len() < 3 {
        return None;
    }

    let low = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].disk.is_lossy());
    let low = low.filter(|_| rng.random_ratio(1, 3)).collect_vec();
    low.iter().for_each(|at| rig.nodes[*at].disk.set_low(true));
    std::thread::sleep(DETECTED_AFTER);

    let Some(leader) = rig.leader() else {
        heal_disks(rig);
        return None;
    };
    let leader_dies = rng.random_bool(0.8);
    let narrow = choose_narrow_links(rig, leader, leader_dies, rng);
    let address = |at: usize| rig.nodes[at].host.address;
    let rules = narrow.iter().map(|(from, to)| drop_large(address(*from), address(*to))).collect();
    let mend_links = add_rules(rig, rules);
    std::thread::sleep(REPLICATED_AFTER);

    let syncs = slow_down_disks(rig, rng);
    if leader_dies {
        rig.kill(leader, None);
    }

    let id = |at: usize| rig.nodes[at].server.id;
    let what = format!(
        "leader {} {} beside the syncs {syncs:?}, the low disks {:?} and the narrow links {:?}",
        id(leader),
        if leader_dies { "has died" } else { "lives" },
        low.into_iter().map(id).collect_vec(),
        narrow.into_iter().map(|(from, to)| [id(from), id(to)]).collect_vec(),
    );
    let end = move |rig: &mut Rig| {
        mend_links(rig);
        heal_disks(rig);
        if rig.nodes[leader].state == NodeState::Dead {
            rig.start(leader);
        }
    };
    Some((what, Box::new(end)))
}

/// Chooses half of the links outside a random majority. Returns the sender and the receiver of
/// each.
fn choose_narrow_links(
    rig: &Rig,
    leader: usize,
    leader_dies: bool,
    rng: &mut StdRng,
) -> Vec<(usize, usize)> {
    let nodes = 0..rig.nodes.len();
    let mut majority = if leader_dies { Vec::new() } else { vec![leader] };
    let followers = nodes.clone().filter(|at| *at != leader);
    majority.extend(followers.sample(rng, rig.majority() - majority.len()));

    let links = nodes.clone().cartesian_product(nodes).filter(|(from, to)| from != to);
    let is_needed = |from, to| majority.contains(&from) && majority.contains(&to);
    links.filter(|(from, to)| !is_needed(*from, *to) && rng.random()).collect()
}

/// Gives three quarters of the disks the same slow sync. Returns the id and the sync of each slow
/// node.
fn slow_down_disks(rig: &Rig, rng: &mut StdRng) -> Vec<(u64, Duration)> {
    let sync = Duration::from_millis(rng.random_range(400..=SYNC_MAX_MS));
    let mut syncs = Vec::new();
    for node in rig.nodes.iter().filter(|node| node.disk.is_lossy() && rng.random_ratio(3, 4)) {
        node.disk.slow(sync);
        syncs.push((node.server.id, sync));
    }
    syncs
}

fn heal_disks(rig: &Rig) {
    for node in &rig.nodes {
        node.disk.slow(Duration::ZERO);
        node.disk.set_low(false);
    }
}

/// The time within which the release must be acknowledged, with the current disks.
pub fn release_timeout(rig: &Rig) -> Duration {
    let slowest = rig.nodes.iter().map(|node| node.disk.sync_delay()).max().unwrap_or_default();
    slowest * SYNCS_MAX + ELECTED_WITHIN
}

/// Creates an allocation before the fault, and returns the request that releases it. `number` must
/// differ for each fault of a run.
pub async fn allocate(operator: &mut Caller, number: usize) -> Result<v1::ReleaseRequest, String> {
    let spec = v1::WorkerSpec {
        address: format!("{WORKER}.example"),
        ranges: vec![v1::PortRange { name: "service".into(), first: 1_000, last: 1_099 }],
        ..Default::default()
    };
    let register = v1::RegisterRequest { name: WORKER.into(), spec: Some(spec) };
    call_until_answered(operator, Request::Register(register)).await?;

    let name = format!("before-sickness-{number}");
    let placement = Some(v1::claim::Placement::Worker(WORKER.into()));
    let claims = vec![v1::Claim { placement, ..hot_claim(name.clone(), "first".into()) }];
    let allocate = Request::Allocate(v1::AllocateRequest { claims, ..Default::default() });
    let token = match call_until_answered(operator, allocate).await? {
        Response::Allocate(granted) if granted.allocations.len() == 1 => {
            granted.allocations[0].token
        }
        other => return Err(format!("expected one allocation, got {other:?}")),
    };

    let authority = Some(v1::release_request::Authority::Token(token));
    Ok(v1::ReleaseRequest { name, authority, ..Default::default() })
}

/// Repeats the release through each caller, until one of them has a definite outcome.
pub async fn release(callers: impl Iterator<Item = Caller>, release: &v1::ReleaseRequest) {
    let repeat = async |mut caller: Caller| {
        while let Ended::Lost = caller.call(Request::Release(release.clone())).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    select_all(callers.map(|caller| Box::pin(repeat(caller)))).await;
}
