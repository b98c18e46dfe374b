//! Faults that a run injects while clients work. The seed chooses the faults and their times.
//!
//! A [`Kind`] is a name and a function. The function starts the fault and returns a closure that
//! ends it. To add a fault, write its function and add a line to [`KINDS`]. Several brief faults
//! can be active at the same time. A long fault outlasts every lease, and is the only active one.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_harness::history::Record;
use portwarden_runner::lossy_fs::Cut;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::rig::net::{Blocked, block, cut, drop_large, lose};
use crate::rig::{NODE_PORTS, NodeState, Rig};
use crate::sick_nodes;

/// Ends a fault.
pub type End = Box<dyn FnOnce(&mut Rig) + Send>;
/// Starts a fault. Returns its description and its end, or `None` if the fault is impossible at the
/// moment.
type Begin = fn(&mut Rig, &mut StdRng, &Clients) -> Option<(String, End)>;

/// A kind of fault.
pub struct Kind {
    pub name: &'static str,
    pub needs: Needs,
    pub length: Length,
    begin: Begin,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Needs {
    Nothing,
    /// The fault needs network namespaces or mounts.
    Root,
    /// The fault needs the workers of `--real`, and so root too.
    RealWorkers,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Length {
    /// The fault lasts 0.3 to 5 s.
    Brief,
    /// The fault lasts [`LONG`], and leaves a healthy majority, which must serve.
    Long,
    /// The fault lasts [`LONG`], and leaves no majority.
    LongOutage,
    /// The fault lasts [`LONG`] both before and after an operator tries to change the members
    /// ([`crate::changes`]). The cluster must serve all the time.
    AroundChanges,
    /// The fault lasts until a release is acknowledged ([`crate::sick_nodes`]). The plan reserves
    /// [`LONG`] for it.
    UntilRelease,
}

/// This is three times the longest lease of a client, and longer than the outage that the rule
/// `MajorityServes` allows.
pub const LONG: Duration = Duration::from_secs(15);
/// The longest sync of a slow disk.
pub const SYNC_MAX_MS: u64 = 2_000;

const fn kind(name: &'static str, needs: Needs, length: Length, begin: Begin) -> Kind {
    Kind { name, needs, length, begin }
}

/// The addresses of the clients. Partitions put each of them on one side too.
pub type Clients = Vec<Ipv4Addr>;

/// All faults that the cluster must survive.
pub const KINDS: &[Kind] = &[
    kind("kill", Needs::Nothing, Length::Brief, kill_one),
    kind("kill-majority", Needs::Nothing, Length::Brief, kill_majority),
    kind("kill-all", Needs::Nothing, Length::Brief, kill_all),
    kind("pause", Needs::Nothing, Length::Brief, pause),
    kind("isolate", Needs::Root, Length::Brief, isolate),
    kind("halves", Needs::Root, Length::Brief, halves),
    kind("ring", Needs::Root, Length::Brief, ring),
    kind("one-way", Needs::Root, Length::Brief, one_way),
    kind("bridge", Needs::Root, Length::Brief, bridge),
    kind("lossy", Needs::Root, Length::Brief, lossy),
    kind("narrow-links", Needs::Root, Length::Brief, narrow_links),
    kind("slow-link", Needs::Nothing, Length::Brief, slow_link),
    kind("slow-disk", Needs::Root, Length::Brief, slow_disk),
    kind("low-disk", Needs::Root, Length::Brief, low_disk),
    kind("full-disk", Needs::Root, Length::Brief, full_disk),
    kind("forget", Needs::Root, Length::Brief, forget),
    kind("torn", Needs::Root, Length::Brief, torn),
    kind("clock", Needs::Nothing, Length::Brief, clock),
    kind("restart", Needs::Nothing, Length::Brief, rolling_restart),
    kind("move-leader", Needs::Nothing, Length::Brief, move_leader),
    kind("replace", Needs::Nothing, Length::Brief, replace),
    kind("certificates", Needs::Nothing, Length::Brief, certificates),
    kind("cut-worker", Needs::RealWorkers, Length::Brief, cut_worker),
    kind("kill-agent", Needs::RealWorkers, Length::Brief, kill_agent),
    kind("kill-leader", Needs::Nothing, Length::Brief, kill_leader),
    kind("pause-leader", Needs::Nothing, Length::Brief, pause_leader),
    kind("isolate-leader", Needs::Root, Length::Brief, isolate_leader),
    kind("long-pause", Needs::Nothing, Length::Long, pause_leader),
    kind("long-isolate", Needs::Root, Length::Long, isolate_leader),
    kind("long-outage", Needs::Nothing, Length::LongOutage, kill_majority),
    kind("long-cut-worker", Needs::RealWorkers, Length::Long, cut_worker),
    kind("block-inbound", Needs::Root, Length::Long, |rig, _, _| firewall(rig, Blocked::Inbound)),
    kind("block-outbound", Needs::Root, Length::Long, |rig, _, _| firewall(rig, Blocked::Outbound)),
    kind("block-responses", Needs::Root, Length::Long, |rig, _, _| {
        firewall(rig, Blocked::Responses)
    }),
    kind("hung-disk", Needs::Root, Length::Long, hung_disk),
    kind("sick-nodes", Needs::Root, Length::UntilRelease, sick_nodes::begin),
    kind("changes-hung-disk", Needs::Root, Length::AroundChanges, hung_disk),
    kind("changes-kill", Needs::Nothing, Length::AroundChanges, kill_one),
    kind("changes-pause", Needs::Nothing, Length::AroundChanges, pause_leader),
];

/// Faults that no system can survive. A run injects them only if `--nemesis` names them, to show
/// that the checker detects the damage.
pub const UNFAIR: &[Kind] = &[kind("lie", Needs::Root, Length::Brief, lie)];

pub fn by_name(name: &str) -> Result<&'static Kind, String> {
    let all = || KINDS.iter().chain(UNFAIR);
    let known = all().map(|kind| kind.name).join(", ");
    let found = all().find(|kind| kind.name == name);
    found.ok_or_else(|| {
        format!("unknown nemesis {name:?}; available: {known}; or `recover` or `mistakes` alone")
    })
}

/// A planned fault.
pub struct Planned {
    pub at: Duration,
    pub lasts: Duration,
    pub kind: &'static Kind,
    /// Seed for the details of the fault.
    pub seed: u64,
}

/// Plans random faults. All of them end before `over` has passed.
///
/// The kinds take turns in a random order, so that a short run has many different ones. Beside
/// brief faults, long ones get at most a third of the time.
///
/// One brief fault in four overlaps with the next fault. After the others, the cluster has 2 to 4 s
/// without any fault, because only its responses can show the damage.
pub fn plan(rng: &mut StdRng, kinds: &[&'static Kind], over: Duration) -> Vec<Planned> {
    let has_brief = kinds.iter().any(|kind| kind.length == Length::Brief);
    let mut left_for_long = if has_brief { over / 3 } else { over };
    let mut kinds = kinds.to_vec();
    let mut plan: Vec<Planned> = Vec::new();
    let mut at = Duration::from_millis(rng.random_range(1_000..3_000));
    loop {
        let planned_before = plan.len();
        kinds.shuffle(rng);
        for &kind in &kinds {
            let left = over.saturating_sub(at);
            let long = if kind.length == Length::AroundChanges { 2 * LONG } else { LONG };
            if kind.length == Length::Brief && !left.is_zero() {
                let lasts = Duration::from_millis(rng.random_range(300..5_000)).min(left);
                plan.push(Planned { at, lasts, kind, seed: rng.random() });
            } else if long <= left.min(left_for_long) {
                plan.push(Planned { at, lasts: long, kind, seed: rng.random() });
                left_for_long -= long;
            } else {
                continue;
            }

            let all_ended = plan.iter().map(|fault| fault.at + fault.lasts).fold(at, Duration::max);
            at = if kind.length == Length::Brief && rng.random_bool(0.25) {
                at + (all_ended - at) / 2 + Duration::from_millis(100)
            } else {
                all_ended + Duration::from_millis(rng.random_range(2_000..4_000))
            };
        }
        if plan.len() == planned_before {
            return plan;
        }
    }
}

impl Planned {
    /// Starts the fault. Its end records it in the history.
    pub fn begin(&self, rig: &mut Rig, clients: &Clients) -> Option<End> {
        let (from, kind) = (rig.recorder.elapsed(), self.kind.name.to_string());
        let mut rng = StdRng::seed_from_u64(self.seed);
        let Some((what, end)) = (self.kind.begin)(rig, &mut rng, clients) else {
            rig.recorder.fault(format!("{kind}: skipped, because it is impossible at the moment"));
            return None;
        };
        Some(Box::new(move |rig| {
            end(rig);
            rig.recorder.put(|at| Record::Injected { from, at, kind, what });
        }))
    }
}

// Faults of processes.

/// Describes and later restarts the given nodes. `cut` kills each node, or cuts the power of its
/// disk.
fn kill(rig: &mut Rig, nodes: Vec<usize>, mut cut: impl FnMut(&mut Rig, usize)) -> (String, End) {
    nodes.iter().for_each(|at| cut(rig, *at));
    let what = ids(rig, &nodes);
    let end = move |rig: &mut Rig| {
        for at in nodes {
            if rig.nodes[at].state == NodeState::Dead {
                rig.start(at);
            }
        }
    };
    (what, Box::new(end))
}

fn ids(rig: &Rig, nodes: &[usize]) -> String {
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", nodes.iter().map(|at| rig.nodes[*at].server.id).join(", "))
}

/// Kills up to `count` random running nodes.
fn kill_some(rig: &mut Rig, rng: &mut StdRng, count: usize) -> Option<(String, End)> {
    let nodes = rig.running().into_iter().sample(rng, count);
    (!nodes.is_empty()).then(|| kill(rig, nodes, |rig, at| rig.kill(at, None)))
}

fn kill_one(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    kill_some(rig, rng, 1)
}

fn kill_majority(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    kill_some(rig, rng, rig.majority())
}

fn kill_all(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    kill_some(rig, rng, rig.nodes.len())
}

/// Suspends one node up to a majority with SIGSTOP.
fn pause(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let count = rng.random_range(1..=rig.majority());
    let nodes = rig.running().into_iter().sample(rng, count);
    nodes.iter().for_each(|at| rig.pause(*at));
    let what = ids(rig, &nodes);
    let end = move |rig: &mut Rig| nodes.iter().for_each(|at| rig.resume(*at));
    (!what.is_empty()).then(|| (what, Box::new(end) as End))
}

/// Restarts all running nodes, one after the other, with SIGTERM.
fn rolling_restart(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let mut nodes = rig.running();
    nodes.shuffle(rng);
    for at in &nodes {
        rig.stop(*at);
        rig.start(*at);
    }
    Some((ids(rig, &nodes), Box::new(|_| ())))
}

/// Cuts the power of some nodes with a lossy disk. The disk loses all writes that were not synced
/// if `all` is set, and a random part of them otherwise.
fn power_cut(rig: &mut Rig, rng: &mut StdRng, all: bool) -> Option<(String, End)> {
    let power_loss = |at: &usize| rig.nodes[*at].disk.is_lossy();
    let nodes: Vec<_> = rig.running().into_iter().filter(power_loss).collect();
    let count = rng.random_range(1..=nodes.len().max(1));
    let nodes = nodes.into_iter().sample(rng, count);
    // All nodes must be dead before the first disk loses its writes.
    nodes.iter().for_each(|at| rig.kill(*at, None));
    let cut = |rig: &mut Rig, at: usize| {
        if all {
            rig.nodes[at].disk.cut(Cut::ForgetsAll)
        } else {
            rig.nodes[at].disk.cut(Cut::ForgetsSome(rng))
        }
    };
    (!nodes.is_empty()).then(|| kill(rig, nodes, cut))
}

fn forget(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    power_cut(rig, rng, true)
}

fn torn(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    power_cut(rig, rng, false)
}

/// All disks confirm syncs without executing them. Then the power of all nodes fails at the same
/// time.
fn lie(rig: &mut Rig, _: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    rig.nodes.iter().for_each(|node| node.disk.lie());
    let end = |rig: &mut Rig| {
        let count = rig.nodes.len();
        (0..count).for_each(|at| rig.kill(at, None));
        (0..count).for_each(|at| rig.nodes[at].disk.cut(Cut::ForgetsAll));
        (0..count).for_each(|at| rig.start(at));
    };
    Some(("every disk".into(), Box::new(end)))
}

// Faults of the network.

/// Adds firewall rules, and returns a closure that removes them.
pub fn add_rules(rig: &mut Rig, rules: Vec<String>) -> End {
    static FAULTS: AtomicU64 = AtomicU64::new(0);
    let fault = FAULTS.fetch_add(1, Ordering::Relaxed);
    rig.net.add_rules(fault, rules);
    Box::new(move |rig| rig.net.remove_rules(fault))
}

/// Rules that drop all packets between two groups of hosts.
fn separate(one: &[Ipv4Addr], other: &[Ipv4Addr]) -> Vec<String> {
    let pairs = one.iter().cartesian_product(other);
    pairs.flat_map(|(a, b)| [cut(*a, *b), cut(*b, *a)]).collect()
}

/// Isolates one node from all other nodes, and from none, some or all clients.
fn isolate(rig: &mut Rig, rng: &mut StdRng, clients: &Clients) -> Option<(String, End)> {
    let alone = rng.random_range(0..rig.nodes.len());
    let address = rig.nodes[alone].host.address;
    let mut others = rig.addresses();
    others.remove(alone);
    let cut_off = match rng.random_range(0..3) {
        0 => Vec::new(),
        1 => clients.clone(),
        _ => clients.iter().copied().filter(|_| rng.random()).collect(),
    };
    let id = rig.nodes[alone].server.id;
    let what = format!("node {id} from all others and {} clients", cut_off.len());
    others.extend(cut_off);
    Some((what, add_rules(rig, separate(&[address], &others))))
}

/// Splits nodes and clients into two sides. The majority of the nodes is on one side.
fn halves(rig: &mut Rig, rng: &mut StdRng, clients: &Clients) -> Option<(String, End)> {
    let mut nodes = rig.addresses();
    nodes.shuffle(rng);
    let minority = nodes.split_off(rig.majority());
    let (more, fewer): (Vec<_>, Vec<_>) = clients.iter().copied().partition(|_| rng.random());
    let what = format!("{minority:?} and {} clients are cut off", fewer.len());
    let sides = ([nodes, more].concat(), [minority, fewer].concat());
    Some((what, add_rules(rig, separate(&sides.0, &sides.1))))
}

/// Connects each node with a majority, but no two nodes with the same one.
fn ring(rig: &mut Rig, _: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let nodes = rig.addresses();
    let (count, seen) = (nodes.len(), rig.majority() / 2);
    let far = (0..count).array_combinations().filter(|[a, b]: &[usize; 2]| {
        let steps = b - a;
        steps.min(count - steps) > seen
    });
    let rules: Vec<_> = far.flat_map(|[a, b]| separate(&nodes[a..=a], &nodes[b..=b])).collect();
    // With three nodes each one reaches both others, so there is nothing to cut.
    (!rules.is_empty()).then(|| ("each node reaches a majority".into(), add_rules(rig, rules)))
}

/// Drops the packets of one direction between one node and some others.
fn one_way(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let mut nodes = rig.addresses();
    nodes.shuffle(rng);
    let one = nodes.pop()?;
    let inbound: bool = rng.random();
    let others = nodes.iter().take(rng.random_range(1..=nodes.len()));
    let rules = others.map(|other| if inbound { cut(*other, one) } else { cut(one, *other) });
    let rules = rules.collect();
    let what = format!("{one} {}", if inbound { "receives nothing" } else { "cannot send" });
    Some((what, add_rules(rig, rules)))
}

/// Splits the nodes into two sides that can only reach each other through one node.
fn bridge(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let mut nodes = rig.addresses();
    nodes.shuffle(rng);
    let middle = nodes.pop()?;
    let right = nodes.split_off(nodes.len() / 2);
    Some((format!("only {middle} reaches both sides"), add_rules(rig, separate(&nodes, &right))))
}

/// Drops 2 to 24 % of all packets between nodes, and between nodes and clients.
fn lossy(rig: &mut Rig, rng: &mut StdRng, clients: &Clients) -> Option<(String, End)> {
    let percent = rng.random_range(2..25);
    let nodes = rig.addresses();
    let all: Vec<_> = nodes.iter().chain(clients).copied().collect();
    let pairs = nodes.iter().cartesian_product(&all).filter(|(a, b)| a != b);
    let rules = pairs.flat_map(|(a, b)| [lose(*a, *b, percent), lose(*b, *a, percent)]).collect();
    Some((format!("{percent} % of all packets are lost"), add_rules(rig, rules)))
}

/// Drops the large packets between one node and the others, and in half of the cases between that
/// node and the clients too.
fn narrow_links(rig: &mut Rig, rng: &mut StdRng, clients: &Clients) -> Option<(String, End)> {
    let at = rng.random_range(0..rig.nodes.len());
    let mut others = rig.addresses();
    let address = others.remove(at);
    if rng.random() {
        others.extend(clients);
    }

    let both_ways = |other: &Ipv4Addr| [drop_large(address, *other), drop_large(*other, address)];
    let rules = others.iter().flat_map(both_ways).collect();
    let what = format!("between {} and {} hosts", ids(rig, &[at]), others.len());
    Some((what, add_rules(rig, rules)))
}

/// Delays all traffic from peers to some nodes by 5 to 700 ms in both directions.
fn slow_link(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let count = rng.random_range(1..=rig.nodes.len());
    let slow = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].proxy.is_some());
    let slow = slow.sample(rng, count);
    let by = Duration::from_millis(rng.random_range(5..700));
    let set = |rig: &Rig, slow: &[usize], by| {
        let proxies = slow.iter().filter_map(|at| rig.nodes[*at].proxy.as_ref());
        proxies.for_each(|proxy| proxy.slow(by));
    };
    set(rig, &slow, by);
    let what = format!("{by:?} to {}", ids(rig, &slow));
    let none = slow.is_empty();
    let end = move |rig: &mut Rig| set(rig, &slow, Duration::ZERO);
    (!none).then(|| (what, Box::new(end) as End))
}

// Faults that are aimed at the leader.

fn kill_leader(rig: &mut Rig, _: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let leader = rig.leader()?;
    Some(kill(rig, vec![leader], |rig, at| rig.kill(at, None)))
}

fn pause_leader(rig: &mut Rig, _: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let leader = rig.leader()?;
    rig.pause(leader);
    Some((ids(rig, &[leader]), Box::new(move |rig| rig.resume(leader))))
}

/// Isolates the leader from the other nodes. Clients still reach it, so it could answer them with
/// stale data.
fn isolate_leader(rig: &mut Rig, _: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let leader = rig.leader()?;
    let mut others = rig.addresses();
    let address = others.remove(leader);
    Some((ids(rig, &[leader]), add_rules(rig, separate(&[address], &others))))
}

/// Enables a firewall on the host of the leader. Unlike with [`one_way`], connections from the
/// other side still work.
fn firewall(rig: &mut Rig, blocked: Blocked) -> Option<(String, End)> {
    let leader = rig.leader()?;
    let rule = block(rig.nodes[leader].host.address, blocked, &NODE_PORTS);
    Some((ids(rig, &[leader]), add_rules(rig, vec![rule])))
}

// Faults of disks and clocks.

/// Chooses one or more of the nodes with a lossy disk. Returns `None` if there is no such node.
fn some_lossy_nodes(rig: &Rig, rng: &mut StdRng) -> Option<Vec<usize>> {
    let count = rng.random_range(1..=rig.nodes.len());
    let lossy = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].disk.is_lossy());
    Some(lossy.sample(rng, count)).filter(|nodes| !nodes.is_empty())
}

/// Makes each sync of some disks take 20 ms to 2 s.
fn slow_disk(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let slow = some_lossy_nodes(rig, rng)?;
    let by = Duration::from_millis(rng.random_range(20..=SYNC_MAX_MS));
    slow.iter().for_each(|at| rig.nodes[*at].disk.slow(by));
    let what = format!("each sync of {} takes {by:?}", ids(rig, &slow));
    let end =
        move |rig: &mut Rig| slow.iter().for_each(|at| rig.nodes[*at].disk.slow(Duration::ZERO));
    Some((what, Box::new(end)))
}

/// Lets some disks report that they are low on space.
fn low_disk(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let low = some_lossy_nodes(rig, rng)?;
    low.iter().for_each(|at| rig.nodes[*at].disk.set_low(true));
    let what = ids(rig, &low);
    let end = move |rig: &mut Rig| low.iter().for_each(|at| rig.nodes[*at].disk.set_low(false));
    Some((what, Box::new(end)))
}

/// Blocks the next sync of one disk, and with it all further file operations.
fn hung_disk(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let hung = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].disk.is_lossy()).choose(rng)?;
    rig.nodes[hung].disk.hang();
    rig.nodes[hung].disk_hangs = true;
    let end = move |rig: &mut Rig| {
        rig.nodes[hung].disk.resume();
        rig.nodes[hung].disk_hangs = false;
    };
    Some((ids(rig, &[hung]), Box::new(end)))
}

/// Fills the small disk of one node. The node may exit, and starts again when there is free space.
fn full_disk(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let full = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].disk.is_small()).choose(rng)?;
    let leave = [0, 1 << 20, 8 << 20].choose(rng).copied()?;
    rig.nodes[full].disk.fill(leave);
    let what = format!("{leave} bytes are left to node {}", rig.nodes[full].server.id);
    let end = move |rig: &mut Rig| {
        rig.nodes[full].disk.free_space();
        rig.detect_exits();
        if rig.nodes[full].state == NodeState::Dead {
            rig.start(full);
        }
    };
    Some((what, Box::new(end)))
}

/// Moves the wall clock of one node by 5 s up to a year. The monotonic clock stays correct.
fn clock(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    if !rig.has_faketime() {
        return None;
    }
    let wrong = rng.random_range(0..rig.nodes.len());
    let by: i64 = [-86_400, -3_600, -5, 5, 3_600, 31_536_000].choose(rng).copied()?;
    let id = rig.nodes[wrong].server.id;
    let path = rig.clock_path(id);
    std::fs::write(&path, format!("{by:+}")).ok()?;
    let end = move |_: &mut Rig| drop(std::fs::write(path, "+0"));
    Some((format!("the clock of node {id} is off by {by} s"), Box::new(end)))
}

// Changes of the membership with the command line, as an operator makes them.

/// Timeout of the command line. It is short because the run cannot start or end other faults while
/// it waits.
const OPERATOR_MAX: &str = "4s";
/// The exit status of a command whose change may or may not be done.
pub const OUTCOME_UNKNOWN: i32 = 6;

/// Transfers the leadership to a random node, which may fail.
fn move_leader(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let to = rig.nodes.choose(rng)?.server.id.to_string();
    let mut moving = rig
        .cli(&["member", "transfer-leader", &to, "--timeout", OPERATOR_MAX])
        .spawn()
        .expect("the command line starts");
    let end = move |rig: &mut Rig| {
        let ended = moving.wait().ok().and_then(|status| status.code());
        rig.recorder.fault(format!("move-leader: the command ended with status {ended:?}"));
    };
    Some((format!("to node {to}"), Box::new(end)))
}

/// Removes a member permanently. Another one joins under a new id on the same host, and becomes a
/// voter later.
fn replace(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let at = rig.running().into_iter().choose(rng)?;
    let id = rig.nodes[at].server.id;
    // From now on the node may exit on its own, even if the command reports a failure.
    rig.nodes[at].leaving = true;
    let removed = rig
        .cli(&["member", "remove", &id.to_string(), "--timeout", OPERATOR_MAX])
        .status()
        .ok()
        .and_then(|status| status.code());
    match removed {
        Some(0) => rig.replace(at).ok()?,
        Some(OUTCOME_UNKNOWN) => {}
        _ => rig.nodes[at].leaving = false,
    }
    let new = rig.nodes[at].server.id;
    let end = move |rig: &mut Rig| {
        if new != id {
            let mut promote =
                rig.cli(&["member", "promote", &new.to_string(), "--timeout", OPERATOR_MAX]);
            let ended = promote.status().ok().and_then(|status| status.code());
            rig.recorder.fault(format!("replace: promoting node {new} ended with {ended:?}"));
        }
    };
    Some((format!("node {id} by node {new} (exit status {removed:?})"), Box::new(end)))
}

/// Replaces the certificates of all nodes and clients. They use the new ones for new connections,
/// and no request may fail.
fn certificates(rig: &mut Rig, _: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let replaced = rig.certificates.replace().expect("new certificates");
    (replaced > 0).then(|| (format!("{replaced} are new"), Box::new(|_: &mut Rig| ()) as End))
}

// Faults of real workers.

/// Cuts one worker off from all nodes, while its instances continue.
fn cut_worker(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let worker = rig.site.as_ref()?.workers.choose(rng)?;
    let (name, address) = (worker.name.clone(), worker.host.address);
    let nodes = rig.addresses();
    Some((name, add_rules(rig, separate(&[address], &nodes))))
}

/// Kills the agent of one worker, and starts it again later.
fn kill_agent(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let site = rig.site.as_mut()?;
    let at = rng.random_range(0..site.workers.len());
    site.kill_agent(at);
    let end = move |rig: &mut Rig| {
        if let Some(site) = &mut rig.site {
            site.kill_agent(at); // another fault may have started the agent again
            site.start_agent(at);
        }
    };
    Some((site.workers[at].name.clone(), Box::new(end)))
}

/// Completes the membership at the end of a run: replaces removed members and promotes all
/// learners. Fails after 60 s.
pub fn complete_membership(rig: &mut Rig) -> Result<(), String> {
    let began = std::time::Instant::now();
    while began.elapsed() < Duration::from_secs(60) {
        let Some(members) = rig.members() else { continue };
        let mut complete = true;
        for at in 0..rig.nodes.len() {
            let id = rig.nodes[at].server.id;
            match members.get(&id).map(String::as_str) {
                Some("voter") => rig.nodes[at].leaving = false,
                Some(_) => {
                    complete = false;
                    let id = id.to_string();
                    let _ = rig.cli(&["member", "promote", &id, "--timeout", "10s"]).status();
                }
                None if rig.nodes[at].leaving => {
                    complete = false;
                    rig.replace(at)?;
                }
                // The node is joining.
                None => complete = false,
            }
        }
        if complete {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Err(format!("the membership is incomplete after 60 s: {:?}", rig.members()))
}
