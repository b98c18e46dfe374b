//! Faults that a run injects while clients work. The seed chooses the faults and their times.
//!
//! A [`Kind`] is a name and a function. The function starts the fault and returns a closure that ends it.
//! To add a fault, write its function and add a line to [`KINDS`]. Several faults can be active at the same
//! time.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use itertools::Itertools as _;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _, SliceRandom as _};

use crate::lossy_fs::Cut;
use crate::rig::net::{cut, lose};
use crate::rig::{NodeState, Rig};

/// Ends a fault.
pub type End = Box<dyn FnOnce(&mut Rig) + Send>;
/// Starts a fault. Returns its description and its end, or `None` if the fault is impossible at the moment.
type Begin = fn(&mut Rig, &mut StdRng, &Clients) -> Option<(String, End)>;

/// A kind of fault.
pub struct Kind {
    pub name: &'static str,
    begin: Begin,
}

/// The addresses of the clients. Partitions put each of them on one side too.
pub type Clients = Vec<Ipv4Addr>;

/// All faults that the cluster must survive.
pub const KINDS: &[Kind] = &[
    Kind { name: "kill", begin: kill_one },
    Kind { name: "kill-majority", begin: kill_majority },
    Kind { name: "kill-all", begin: kill_all },
    Kind { name: "pause", begin: pause },
    Kind { name: "isolate", begin: isolate },
    Kind { name: "halves", begin: halves },
    Kind { name: "ring", begin: ring },
    Kind { name: "one-way", begin: one_way },
    Kind { name: "bridge", begin: bridge },
    Kind { name: "lossy", begin: lossy },
    Kind { name: "slow-link", begin: slow_link },
    Kind { name: "slow-disk", begin: slow_disk },
    Kind { name: "full-disk", begin: full_disk },
    Kind { name: "forget", begin: forget },
    Kind { name: "torn", begin: torn },
    Kind { name: "clock", begin: clock },
    Kind { name: "restart", begin: rolling_restart },
    Kind { name: "move-leader", begin: move_leader },
    Kind { name: "replace", begin: replace },
    Kind { name: "certificates", begin: certificates },
    Kind { name: "cut-worker", begin: cut_worker },
    Kind { name: "kill-agent", begin: kill_agent },
];

/// Faults that no system can survive. A run injects them only if `--nemesis` names them, to show that the
/// checker detects the damage.
pub const UNFAIR: &[Kind] = &[Kind { name: "lie", begin: lie }];

pub fn by_name(name: &str) -> Result<&'static Kind, String> {
    let all = || KINDS.iter().chain(UNFAIR);
    let known = all().map(|kind| kind.name).join(", ");
    let found = all().find(|kind| kind.name == name);
    found.ok_or_else(|| format!("unknown nemesis {name:?}; available: {known}"))
}

/// A planned fault.
#[derive(Debug, Clone, PartialEq)]
pub struct Planned {
    pub at: Duration,
    pub lasts: Duration,
    pub kind: &'static str,
    /// Seed for the details of the fault.
    pub seed: u64,
}

/// Plans random faults. All of them end before `over` has passed.
pub fn plan(rng: &mut StdRng, kinds: &[&'static Kind], over: Duration) -> Vec<Planned> {
    let mut plan = Vec::new();
    let mut at = Duration::from_millis(rng.random_range(1_000..3_000));
    while let Some(kind) = kinds.choose(rng) {
        let lasts = Duration::from_millis(rng.random_range(300..5_000));
        if at + lasts > over {
            break;
        }
        plan.push(Planned { at, lasts, kind: kind.name, seed: rng.random() });
        at += Duration::from_millis(rng.random_range(500..4_500));
    }
    plan
}

impl Kind {
    /// Starts the fault, and records its start and its end in the history.
    pub fn begin(&self, rig: &mut Rig, rng: &mut StdRng, clients: &Clients) -> Option<End> {
        let (what, end) = (self.begin)(rig, rng, clients)?;
        rig.recorder.fault(format!("{}: {what}", self.name));
        let name = self.name;
        Some(Box::new(move |rig| {
            end(rig);
            rig.recorder.fault(format!("{name}: over ({what})"));
        }))
    }
}

// Faults of processes.

/// Describes and later restarts the given nodes. `cut` kills each node, or cuts the power of its disk.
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
    format!("nodes {}", nodes.iter().map(|at| rig.nodes[*at].server.id).join(", "))
}

/// Kills up to `count` random running nodes.
fn kill_some(rig: &mut Rig, rng: &mut StdRng, count: usize) -> Option<(String, End)> {
    let nodes = rig.running().into_iter().choose_multiple(rng, count);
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
    let nodes = rig.running().into_iter().choose_multiple(rng, count);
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

/// Cuts the power of some nodes with a lossy disk. The disk loses all writes that were not synced if `all`
/// is set, and a random part of them otherwise.
fn power_cut(rig: &mut Rig, rng: &mut StdRng, all: bool) -> Option<(String, End)> {
    let power_loss = |at: &usize| rig.nodes[*at].disk.is_lossy();
    let nodes: Vec<_> = rig.running().into_iter().filter(power_loss).collect();
    let count = rng.random_range(1..=nodes.len().max(1));
    let nodes = nodes.into_iter().choose_multiple(rng, count);
    // All nodes must be dead before the first disk loses its writes.
    nodes.iter().for_each(|at| rig.kill(*at, None));
    let cut = |rig: &mut Rig, at: usize| match all {
        true => rig.nodes[at].disk.cut(Cut::ForgetsAll),
        false => rig.nodes[at].disk.cut(Cut::ForgetsSome(rng)),
    };
    (!nodes.is_empty()).then(|| kill(rig, nodes, cut))
}

fn forget(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    power_cut(rig, rng, true)
}

fn torn(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    power_cut(rig, rng, false)
}

/// All disks confirm syncs without executing them. Then the power of all nodes fails at the same time.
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
fn add_rules(rig: &mut Rig, rules: Vec<String>) -> End {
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

/// Delays all traffic from peers to some nodes by 5 to 700 ms in both directions.
fn slow_link(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let count = rng.random_range(1..=rig.nodes.len());
    let slow = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].proxy.is_some());
    let slow = slow.choose_multiple(rng, count);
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

// Faults of disks and clocks.

/// Makes each sync of one disk take 20 to 400 ms.
fn slow_disk(rig: &mut Rig, rng: &mut StdRng, _: &Clients) -> Option<(String, End)> {
    let slow = (0..rig.nodes.len()).filter(|at| rig.nodes[*at].disk.is_lossy()).choose(rng)?;
    let by = Duration::from_millis(rng.random_range(20..400));
    rig.nodes[slow].disk.slow(by);
    let what = format!("each sync of node {} takes {by:?}", rig.nodes[slow].server.id);
    Some((what, Box::new(move |rig| rig.nodes[slow].disk.slow(Duration::ZERO))))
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

/// Timeout of the command line. It is short because the run cannot start or end other faults while it
/// waits.
const OPERATOR_MAX: &str = "4s";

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

/// Removes a member permanently. Another one joins under a new id on the same host, and becomes a voter later.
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
        Some(6) => {} // exit status 6: the outcome is unknown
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

/// Replaces the certificates of all nodes and clients. They use the new ones for new connections, and no
/// request may fail.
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

/// Completes the membership at the end of a run: replaces removed members and promotes all learners. Fails
/// after 60 s.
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
