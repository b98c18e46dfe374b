//! Faults that the simulation injects. The seed chooses the faults and their times.
//!
//! A [`Kind`] is a name and a function. The function starts the fault, and returns a description
//! and a closure that ends it. To add a fault, write its function and add a line to [`KINDS`].
//! Several faults can be active at the same time.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{NodeSlot, NodeState};
use crate::sim::{Ambush, Failure, Sim};
use crate::world::HostId;
use crate::world::net::{Block, Quality};

/// Ends a fault.
type End = Box<dyn FnOnce(&mut Sim)>;
/// Starts a fault. Returns its description and its end, or `None` if the fault is impossible at the
/// moment.
type Begin = fn(&mut Sim, &mut StdRng) -> Option<(String, End)>;

/// A kind of fault.
pub struct Kind {
    pub name: &'static str,
    begin: Begin,
    /// How often this fault is chosen, relative to the others.
    weight: u32,
}

pub const KINDS: &[Kind] = &[
    Kind { name: "kill", begin: kill_one, weight: 3 },
    Kind { name: "kill-leader", begin: kill_leader, weight: 3 },
    Kind { name: "kill-majority", begin: kill_majority, weight: 2 },
    Kind { name: "kill-all", begin: kill_all, weight: 1 },
    Kind { name: "power", begin: power, weight: 2 },
    Kind { name: "flap", begin: flap, weight: 2 },
    Kind { name: "ambush", begin: ambush, weight: 2 },
    Kind { name: "restart", begin: restart, weight: 1 },
    Kind { name: "pause", begin: pause, weight: 2 },
    Kind { name: "pause-leader", begin: pause_leader, weight: 3 },
    Kind { name: "isolate-leader", begin: isolate_leader, weight: 3 },
    Kind { name: "halves", begin: halves, weight: 2 },
    Kind { name: "one-way", begin: one_way, weight: 2 },
    Kind { name: "firewall", begin: firewall, weight: 2 },
    Kind { name: "no-responses", begin: no_responses, weight: 2 },
    Kind { name: "bridge", begin: bridge, weight: 1 },
    Kind { name: "slow-links", begin: slow_links, weight: 2 },
    Kind { name: "lossy", begin: lossy, weight: 2 },
    Kind { name: "narrow-links", begin: narrow_links, weight: 2 },
    Kind { name: "low-disk", begin: low_disk, weight: 1 },
    Kind { name: "slow-disk", begin: slow_disk, weight: 2 },
    Kind { name: "broken-disk", begin: broken_disk, weight: 2 },
    Kind { name: "clock", begin: clock, weight: 1 },
    Kind { name: "move-leader", begin: move_leader, weight: 2 },
    Kind { name: "replace", begin: replace, weight: 1 },
    Kind { name: "lost-disk", begin: lost_disk, weight: 1 },
    Kind { name: "lose-node", begin: lose_node, weight: 2 },
    Kind { name: "move", begin: move_node, weight: 2 },
    Kind { name: "copy", begin: copy, weight: 2 },
    Kind { name: "copy-left-behind", begin: copy_left_behind, weight: 1 },
    Kind { name: "kill-agent", begin: kill_agent, weight: 1 },
    Kind { name: "pause-agent", begin: pause_agent, weight: 1 },
    Kind { name: "cut-site", begin: cut_site, weight: 2 },
    Kind { name: "orphans", begin: orphans, weight: 1 },
    Kind { name: "reboot", begin: reboot, weight: 1 },
];

/// A planned fault.
#[derive(Debug, Clone, PartialEq)]
pub struct Planned {
    pub at: Duration,
    pub lasts: Duration,
    /// Index into [`KINDS`].
    pub kind: usize,
    /// Seed for the details of the fault.
    pub seed: u64,
}

/// Plans random faults of three to twelve kinds. All of them end before `over` has passed.
pub fn plan(rng: &mut StdRng, over: Duration) -> Vec<Planned> {
    let count = rng.random_range(3..=12);
    let kinds: Vec<usize> = (0..KINDS.len()).sample(rng, count);
    schedule(&kinds, rng, over)
}

/// Like [`plan`], with the kinds that have these names.
pub fn plan_among(names: &[&str], rng: &mut StdRng, over: Duration) -> Vec<Planned> {
    let position = |name| KINDS.iter().position(|kind| kind.name == name).expect("a known kind");
    schedule(&Vec::from_iter(names.iter().copied().map(position)), rng, over)
}

fn schedule(kinds: &[usize], rng: &mut StdRng, over: Duration) -> Vec<Planned> {
    // Some runs get one fault after the other, and some have long quiet phases.
    let pause_max = *[600, 2_000, 5_000].choose(rng).unwrap_or(&2_000);
    let lasts_max = *[1_000, 4_000, 12_000].choose(rng).unwrap_or(&4_000);
    let mut plan = Vec::new();
    let mut at = Duration::from_millis(rng.random_range(500..3_000));
    while at < over {
        let chosen = kinds.choose_weighted(rng, |kind| KINDS[*kind].weight);
        let Ok(kind) = chosen.copied() else { break };
        let lasts = Duration::from_millis(rng.random_range(200..lasts_max)).min(over - at);
        plan.push(Planned { at, lasts, kind, seed: rng.random() });
        at += Duration::from_millis(rng.random_range(100..pause_max));
    }
    plan
}

/// Injects the planned faults. At the end it stops all faults that are still active.
pub fn inject(sim: &mut Sim, faults: Vec<Planned>, over: Duration) -> Result<(), Failure> {
    let began = sim.now();
    let mut next = faults.into_iter().peekable();
    let mut ends: Vec<(Duration, End)> = Vec::new();
    while sim.now() - began < over {
        sim.step()?;
        let now = sim.now() - began;
        let (due, later): (Vec<_>, _) = ends.into_iter().partition(|(at, _)| *at <= now);
        ends = later;
        due.into_iter().for_each(|(_, end)| end(sim));
        if let Some(planned) = next.next_if(|planned| planned.at <= now) {
            let kind = &KINDS[planned.kind];
            let mut rng = StdRng::seed_from_u64(planned.seed);
            if let Some((what, end)) = (kind.begin)(sim, &mut rng) {
                sim.fault(format!("{}: {what}", kind.name));
                let name = kind.name;
                let end = move |sim: &mut Sim| {
                    end(sim);
                    sim.fault(format!("{name}: over ({what})"));
                };
                ends.push((now + planned.lasts, Box::new(end)));
            }
        }
    }
    ends.into_iter().for_each(|(_, end)| end(sim));
    Ok(())
}

// Faults of processes.

fn ids(sim: &Sim, nodes: &[usize]) -> String {
    let ids: Vec<_> = nodes.iter().map(|at| sim.cluster.nodes[*at].id.to_string()).collect();
    format!("nodes {}", ids.join(", "))
}

/// Returns a closure that starts these nodes again if they are down.
fn start_again(nodes: Vec<usize>) -> End {
    Box::new(move |sim| {
        for at in nodes {
            if sim.cluster.nodes[at].state == NodeState::Down {
                sim.start(at);
            }
        }
    })
}

/// How many of its unflushed writes a disk keeps after a crash: none, some or all.
fn kept_writes(sim: &Sim, rng: &mut StdRng, at: usize) -> usize {
    let pending = sim.cluster.nodes[at].disk.pending();
    match rng.random_range(0..3) {
        0 => 0,
        1 => pending,
        _ => rng.random_range(0..=pending),
    }
}

fn kill(sim: &mut Sim, rng: &mut StdRng, nodes: Vec<usize>) -> Option<(String, End)> {
    for at in &nodes {
        let kept_writes = kept_writes(sim, rng, *at);
        sim.kill(*at, kept_writes, false);
    }
    (!nodes.is_empty()).then(|| (ids(sim, &nodes), start_again(nodes)))
}

/// Up to `count` random running nodes, in ascending order.
fn random_nodes(sim: &Sim, rng: &mut StdRng, count: usize) -> Vec<usize> {
    let mut nodes = sim.cluster.running().sample(rng, count);
    nodes.sort_unstable();
    nodes
}

fn majority(sim: &Sim) -> usize {
    sim.plan.nodes as usize / 2 + 1
}

fn kill_one(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let nodes = random_nodes(sim, rng, 1);
    kill(sim, rng, nodes)
}

fn kill_leader(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let leader = sim.cluster.leader()?;
    kill(sim, rng, vec![leader])
}

fn kill_majority(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let nodes = random_nodes(sim, rng, majority(sim));
    kill(sim, rng, nodes)
}

fn kill_all(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let nodes: Vec<_> = sim.cluster.running().collect();
    kill(sim, rng, nodes)
}

/// Cuts the power of some machines. Their peers get no notification, because no connection is
/// closed.
fn power(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let count = rng.random_range(1..=majority(sim));
    let nodes = random_nodes(sim, rng, count);
    for at in &nodes {
        let kept_writes = kept_writes(sim, rng, *at);
        sim.kill(*at, kept_writes, true);
    }
    (!nodes.is_empty()).then(|| (ids(sim, &nodes), start_again(nodes)))
}

/// Kills some nodes and restarts them at once. They must keep everything that they had just
/// acknowledged.
fn flap(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let count = rng.random_range(1..=sim.plan.nodes as usize);
    let nodes = random_nodes(sim, rng, count);
    for at in &nodes {
        let kept_writes = kept_writes(sim, rng, *at);
        sim.kill(*at, kept_writes, false);
        sim.start(*at);
    }
    (!nodes.is_empty()).then(|| (ids(sim, &nodes), Box::new(|_: &mut Sim| ()) as End))
}

/// Kills the leader, and then several nodes right after they voted for a new one.
fn ambush(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let leader = sim.cluster.leader()?;
    sim.kill(leader, 0, false);
    let until = sim.now() + Duration::from_secs(3);
    sim.ambush = Some(Ambush { until, left: rng.random_range(1..=4), rng: StdRng::from_rng(rng) });
    Some((ids(sim, &[leader]), start_again(vec![leader])))
}

/// Stops a node as for an upgrade: a leader first transfers its leadership.
fn restart(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = *random_nodes(sim, rng, 1).first()?;
    sim.cluster.nodes[at].ask_to_stop();
    Some((ids(sim, &[at]), start_again(vec![at])))
}

/// Returns a closure that resumes these hosts.
fn resume(nodes: Vec<HostId>) -> End {
    Box::new(move |sim| nodes.into_iter().for_each(|host| sim.world.pause(host, false)))
}

fn pause_all(sim: &mut Sim, nodes: &[usize]) -> (String, End) {
    let hosts: Vec<_> = nodes.iter().map(|at| sim.cluster.nodes[*at].host).collect();
    hosts.iter().for_each(|host| sim.world.pause(*host, true));
    (ids(sim, nodes), resume(hosts))
}

fn pause(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let count = rng.random_range(1..=majority(sim));
    let nodes = random_nodes(sim, rng, count);
    (!nodes.is_empty()).then(|| pause_all(sim, &nodes))
}

fn pause_leader(sim: &mut Sim, _: &mut StdRng) -> Option<(String, End)> {
    let leader = sim.cluster.leader()?;
    Some(pause_all(sim, &[leader]))
}

// Faults of the network.

/// Cuts these links, each in one direction, and returns a closure that repairs them.
fn cut_between(sim: &mut Sim, pairs: Vec<(HostId, HostId)>) -> End {
    pairs.iter().for_each(|(from, to)| sim.world.net.cut(*from, *to));
    Box::new(move |sim| pairs.iter().for_each(|(from, to)| sim.world.net.mend(*from, *to)))
}

/// All links between two groups of hosts, in both directions.
fn both_ways(left: &[HostId], right: &[HostId]) -> Vec<(HostId, HostId)> {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

/// Isolates the leader from all other nodes, and in half of the cases from half of the clients.
fn isolate_leader(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let leader = sim.cluster.leader()?;
    let host = sim.cluster.nodes[leader].host;
    let others: Vec<_> = sim.cluster.hosts().into_iter().filter(|other| *other != host).collect();
    let mut pairs = both_ways(&[host], &others);
    if rng.random() {
        pairs.extend(both_ways(&[host], &half_of_clients(sim, rng)));
    }
    Some((ids(sim, &[leader]), cut_between(sim, pairs)))
}

/// Half of the client hosts. They lose the connection to one side of a partition.
fn half_of_clients(sim: &Sim, rng: &mut StdRng) -> Vec<HostId> {
    let count = sim.clients.len() / 2;
    sim.clients.iter().copied().sample(rng, count)
}

/// Splits the nodes into two random groups.
fn halves(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let hosts = sim.cluster.hosts();
    let count = rng.random_range(1..hosts.len());
    let left = hosts.iter().copied().sample(rng, count);
    let right: Vec<_> = hosts.into_iter().filter(|host| !left.contains(host)).collect();
    let mut pairs = both_ways(&left, &right);
    pairs.extend(both_ways(&left, &half_of_clients(sim, rng)));
    let what = format!("hosts {left:?} and {right:?}");
    Some((what, cut_between(sim, pairs)))
}

/// Cuts one direction between a node and another one, or all others.
fn one_way(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = sim.cluster.running().choose(rng)?;
    let host = sim.cluster.nodes[at].host;
    let mut others: Vec<_> =
        sim.cluster.hosts().into_iter().filter(|other| *other != host).collect();
    if rng.random() {
        others = others.into_iter().sample(rng, 1);
    }
    let outward = rng.random();
    let pair = |other: HostId| if outward { (host, other) } else { (other, host) };
    let pairs = others.into_iter().map(pair).collect();
    let what = format!("{}, {}", ids(sim, &[at]), if outward { "out" } else { "in" });
    Some((what, cut_between(sim, pairs)))
}

/// Blocks the connections to the leader or to a random node. Its own connections still work.
fn firewall(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at =
        if rng.random() { sim.cluster.leader()? } else { sim.cluster.running().choose(rng)? };
    let block = *[Block::All, Block::New].choose(rng)?;
    Some(block_links(sim, rng, at, block))
}

/// Drops the responses to the leader, while its heartbeats still arrive.
fn no_responses(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let leader = sim.cluster.leader()?;
    Some(block_links(sim, rng, leader, Block::Responses))
}

/// Blocks all links of a node, or a random half of them.
fn block_links(sim: &mut Sim, rng: &mut StdRng, at: usize, block: Block) -> (String, End) {
    let mut links = sim.links_of(at, block);
    if rng.random_bool(0.3) {
        links.retain(|_| rng.random());
    }
    sim.set_block(&links, Some(block));
    let what = format!("{}: {block:?} on {links:?}", ids(sim, &[at]));
    (what, Box::new(move |sim| sim.set_block(&links, None)))
}

/// Splits the nodes into two groups that can only reach each other through one node.
fn bridge(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let mut hosts = sim.cluster.hosts();
    hosts.remove(rng.random_range(0..hosts.len()));
    let (left, right) = hosts.split_at(hosts.len() / 2);
    let what = format!("hosts {left:?} and {right:?}");
    let pairs = both_ways(left, right);
    Some((what, cut_between(sim, pairs)))
}

/// Changes the quality of all links of one or two nodes.
fn degrade(sim: &mut Sim, rng: &mut StdRng, quality: Quality) -> Option<(String, End)> {
    let hosts = sim.cluster.hosts();
    let count = rng.random_range(1..=2);
    let bad = hosts.iter().copied().sample(rng, count);
    let mut others = hosts;
    others.extend(&sim.clients);
    let mut pairs = both_ways(&bad, &others);
    pairs.retain(|(from, to)| from != to);
    pairs.iter().for_each(|(from, to)| sim.world.net.set_quality(*from, *to, quality));
    let healthy = sim.plan.network;
    let end = move |sim: &mut Sim| {
        pairs.iter().for_each(|(from, to)| sim.world.net.set_quality(*from, *to, healthy));
    };
    Some((format!("hosts {bad:?}: {quality:?}"), Box::new(end)))
}

fn slow_links(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let least = Duration::from_millis(rng.random_range(5..300));
    let quality = Quality { delay_min: least, delay_max: least * 3, loss: 0.0 };
    degrade(sim, rng, quality)
}

fn lossy(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let quality = Quality { loss: rng.random_range(0.02..0.4), ..sim.plan.network };
    degrade(sim, rng, quality)
}

/// Drops the large messages between one node and the others, and in half of the cases between that
/// node and the clients too.
fn narrow_links(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = sim.cluster.running().choose(rng)?;
    let host = sim.cluster.nodes[at].host;
    let mut others = sim.cluster.hosts();
    others.retain(|other| *other != host);
    if rng.random() {
        others.extend(&sim.clients);
    }

    let pairs = both_ways(&[host], &others);
    pairs.iter().for_each(|(from, to)| sim.world.net.set_narrow(*from, *to, true));
    let end = move |sim: &mut Sim| {
        pairs.iter().for_each(|(from, to)| sim.world.net.set_narrow(*from, *to, false));
    };
    Some((format!("{} and hosts {others:?}", ids(sim, &[at])), Box::new(end)))
}

// Faults of disks and clocks.

/// Lets the disks of some nodes report that they are low on space.
fn low_disk(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let count = rng.random_range(1..=sim.cluster.nodes.len());
    let nodes = random_nodes(sim, rng, count);
    nodes.iter().for_each(|at| sim.cluster.nodes[*at].set_low(true));
    let what = ids(sim, &nodes);
    let end =
        move |sim: &mut Sim| nodes.iter().for_each(|at| sim.cluster.nodes[*at].set_low(false));
    Some((what, Box::new(end)))
}

/// Makes the disks of some nodes slow. In a fifth of the cases a write takes up to a minute.
fn slow_disk(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let count = rng.random_range(1..=sim.cluster.nodes.len());
    let nodes = random_nodes(sim, rng, count);
    let hangs = rng.random_bool(0.2);
    let latency = if hangs { 2_000..60_000 } else { 10..2_000 };
    let latency = Duration::from_millis(rng.random_range(latency));
    let disk = |sim: &Sim, at: usize| sim.cluster.nodes[at].disk.clone();
    nodes.iter().for_each(|at| disk(sim, *at).set_latency(latency));
    let what = format!("{}: {latency:?}", ids(sim, &nodes));
    let end = move |sim: &mut Sim| {
        let healthy = sim.plan.settings.disk_latency;
        nodes.iter().for_each(|at| disk(sim, *at).set_latency(healthy));
    };
    Some((what, Box::new(end)))
}

/// Makes the next write of one disk fail, so that the process ends.
fn broken_disk(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = *random_nodes(sim, rng, 1).first()?;
    sim.cluster.nodes[at].disk_fails = true;
    sim.cluster.nodes[at].disk.fail();
    let end = move |sim: &mut Sim| {
        sim.kill(at, 0, false);
        sim.cluster.nodes[at].disk_fails = false;
        start_again(vec![at])(sim);
    };
    Some((ids(sim, &[at]), Box::new(end)))
}

/// Changes the wall clock of a node by seconds or years. No decision of the cluster may depend on
/// it.
fn clock(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = *random_nodes(sim, rng, 1).first()?;
    let most = *[10, 100_000, 300_000_000].choose(rng)?;
    let skew = rng.random_range(-most..most);
    let host = sim.cluster.nodes[at].host;
    sim.world.set_wall_skew(host, skew);
    let end = move |sim: &mut Sim| sim.world.set_wall_skew(host, 0);
    Some((format!("{} by {skew} s", ids(sim, &[at])), Box::new(end)))
}

// Changes of the membership.

/// Transfers the leadership to a random node, which may fail.
fn move_leader(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let to = sim.cluster.nodes[*random_nodes(sim, rng, 1).first()?].id;
    let client = sim.operator();
    sim.spawn_as_operator(async move { client.transfer_leader(to).await.map(drop) });
    Some((format!("to node {to}"), Box::new(|_| ())))
}

/// Replaces a node: a new one joins, and the old one is removed.
fn replace(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let old = sim.replaceable(rng)?;
    let new = sim.add_member(None)?;
    let what = format!("{} by {}", ids(sim, &[old]), ids(sim, &[new]));
    sim.start_replacement(old, new);
    Some((what, Box::new(|_| ())))
}

/// Replaces the disk of a node with an empty one, and starts the node under its old id. The cluster
/// must refuse it, because it has forgotten its votes and entries. A new node replaces it.
fn lost_disk(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let old = sim.replaceable(rng)?;
    sim.cluster.nodes[old].may_end = Some("it lost its disk");
    let Some(new) = sim.add_member(None) else {
        sim.cluster.nodes[old].may_end = None;
        return None;
    };
    sim.kill(old, 0, false);
    sim.cluster.wipe(old);
    sim.invariants.monotonic.wiped(sim.cluster.nodes[old].id);
    sim.start(old);
    let what = format!("{} by {}", ids(sim, &[old]), ids(sim, &[new]));
    sim.start_replacement(old, new);
    Some((what, Box::new(|_| ())))
}

/// Permanently loses a voter. A spare must replace it without an operator. In half of the cases,
/// the machine starts again with an empty disk, and joins as a new member.
fn lose_node(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = sim.expendable(rng)?;
    if !sim.has_spare() {
        return None;
    }
    let what = ids(sim, &[at]);
    sim.lose(at);
    if rng.random() {
        return Some((what, Box::new(|_| ())));
    }
    let end = move |sim: &mut Sim| {
        sim.add_member(Some(at));
    };
    Some((format!("{what}, and its machine comes back"), Box::new(end)))
}

// Moved nodes, and copies of data directories.

/// Stops a node, and starts it on another machine with its disk.
fn move_node(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = sim.movable(rng)?;
    let kept_writes = kept_writes(sim, rng, at);
    sim.kill(at, kept_writes, rng.random());
    let end = move |sim: &mut Sim| {
        if sim.cluster.nodes[at].state == NodeState::Down {
            sim.start_elsewhere(at);
        }
    };
    Some((ids(sim, &[at]), Box::new(end)))
}

/// Copies the data directory of a running node, and starts a process over the copy on another
/// machine. In half of the cases it starts later, and its data is outdated.
fn copy(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = sim.movable(rng)?;
    let what = ids(sim, &[at]);
    let mut copy = sim.cluster.copy(at);
    copy.move_to_new_machine(&mut sim.world);
    if rng.random() {
        sim.cluster.start_copy(&mut sim.world, copy);
        return Some((what, Box::new(|_| ())));
    }
    Some((format!("{what}, outdated"), Box::new(move |sim| start_copy(sim, at, copy))))
}

/// Starts a process over a copy, unless the node was replaced or copied again since.
fn start_copy(sim: &mut Sim, at: usize, copy: NodeSlot) {
    if sim.cluster.nodes[at].may_end.is_none() && !sim.cluster.has_copy(copy.id) {
        sim.cluster.start_copy(&mut sim.world, copy);
    }
}

/// Moves a node to another machine, and later starts a process over a copy on the old one.
fn copy_left_behind(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = sim.movable(rng).filter(|at| sim.can_move(*at))?;
    let kept_writes = kept_writes(sim, rng, at);
    sim.kill(at, kept_writes, false);
    let copy = sim.cluster.copy(at);
    sim.start_elsewhere(at);
    let end = move |sim: &mut Sim| {
        // Before the move is recorded, the process on the old machine would be the node.
        let slot = &sim.cluster.nodes[at];
        if sim.invariants.members.address(slot.id) == Some(&slot.peer()) {
            start_copy(sim, at, copy);
        }
    };
    Some((ids(sim, &[at]), Box::new(end)))
}

// Faults of workers.

/// A random site with an agent.
fn site(sim: &Sim, rng: &mut StdRng) -> Option<usize> {
    (0..sim.sites.len()).filter(|at| sim.sites[*at].agent.is_some()).choose(rng)
}

fn kill_agent(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = site(sim, rng)?;
    let host = sim.sites[at].agent?;
    sim.world.kill(host);
    let what = format!("of {}", sim.sites[at].worker);
    Some((what, Box::new(move |sim| sim.start_agent(at))))
}

fn pause_agent(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = site(sim, rng)?;
    let host = sim.sites[at].agent?;
    sim.world.pause(host, true);
    Some((format!("of {}", sim.sites[at].worker), resume(vec![host])))
}

/// Cuts a site off from all nodes, while its instances continue.
fn cut_site(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = (0..sim.sites.len()).choose(rng)?;
    let hosts: Vec<_> = sim.sites[at].agent.into_iter().chain([sim.sites[at].supervisor]).collect();
    let pairs = both_ways(&hosts, &sim.cluster.hosts());
    Some((sim.sites[at].worker.clone(), cut_between(sim, pairs)))
}

/// Kills the supervisors of a site. Their instances continue for 1 to 10 s.
fn orphans(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = site(sim, rng)?;
    sim.world.kill(sim.sites[at].supervisor);
    let lives = Duration::from_millis(rng.random_range(1_000..10_000));
    sim.sites[at].kernel.all_end_in(lives);
    let what = sim.sites[at].worker.clone();
    Some((what, Box::new(move |sim| sim.start_instances(at))))
}

/// Reboots the machine of a site.
fn reboot(sim: &mut Sim, rng: &mut StdRng) -> Option<(String, End)> {
    let at = site(sim, rng)?;
    let agent = sim.sites[at].agent?;
    if std::mem::replace(&mut sim.sites[at].booting, true) {
        return None;
    }
    sim.world.kill(agent);
    sim.world.kill(sim.sites[at].supervisor);
    sim.sites[at].kernel.reboot();
    let what = sim.sites[at].worker.clone();
    Some((what, Box::new(move |sim| sim.register_boot(at))))
}
