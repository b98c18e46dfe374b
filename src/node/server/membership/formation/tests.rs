//! Explores a small model of the nodes: which clusters can begin if messages are delayed, processes
//! are killed and disks are lost?

use std::collections::{BTreeSet, HashSet, VecDeque};

use portwarden_storage::Proposal;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::decision::{NodeState, Report, Reports, Step, after_accepting, before_accepting};
use crate::common::config::Seeds;

const ADDRESSES: [&str; 3] = ["a:1", "b:1", "c:1"];

/// The node at one address. A crash deletes `reports`, and a lost disk everything.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Host {
    incarnation: String,
    accepted: Option<Proposal>,
    /// Whether the node has taken part in Raft, so that it may have voted.
    has_bootstrapped: bool,
    reports: Reports,
}

impl Host {
    fn with_empty_disk(at: usize, losses: u32) -> Host {
        let incarnation = format!("{at}.{losses}");
        Host { incarnation, accepted: None, has_bootstrapped: false, reports: Reports::new() }
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The first node receives the state of the second one. A later [`Event::Act`] may use it when
    /// it is outdated.
    Ask(usize, usize),
    /// The node takes the next step.
    Act(usize),
    Crash(usize),
    LoseDisk(usize),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Model {
    hosts: Vec<Host>,
    losses: u32,
}

/// The rule for a node that has accepted a proposal.
type Rule = fn(&Proposal, &Reports) -> Step;

impl Model {
    fn new(count: usize) -> Model {
        let hosts = (0..count).map(|at| Host::with_empty_disk(at, 0)).collect();
        Model { hosts, losses: 0 }
    }

    fn seeds(&self) -> Seeds {
        let addresses = ADDRESSES[..self.hosts.len()].iter().map(|at| at.to_string()).collect();
        Seeds { addresses, expected: self.hosts.len() }
    }

    fn report(&self, at: usize) -> Report {
        let Host { incarnation, accepted, has_bootstrapped, .. } = &self.hosts[at];
        let state = match accepted.as_ref().map(|proposal| proposal.cluster_id().to_string()) {
            None => NodeState::Empty(self.seeds()),
            Some(cluster) if *has_bootstrapped => NodeState::Member(cluster),
            Some(cluster) => NodeState::Accepted(cluster),
        };
        Report { incarnation: incarnation.clone(), certificate: String::new(), state }
    }

    fn next_step(&self, at: usize, rule: Rule) -> Step {
        let Host { incarnation, accepted, reports, .. } = &self.hosts[at];
        match accepted {
            Some(proposal) => rule(proposal, reports),
            None => before_accepting(incarnation, &self.seeds(), reports),
        }
    }

    fn apply(&mut self, event: Event, rule: Rule) {
        match event {
            Event::Ask(from, to) => {
                let report = self.report(to);
                self.hosts[from].reports.insert(ADDRESSES[to].into(), Ok(report));
            }
            Event::Act(at) => match self.next_step(at, rule) {
                Step::Accept(proposal) => self.hosts[at].accepted = Some(proposal),
                Step::Begin => self.hosts[at].has_bootstrapped = true,
                Step::Join(_) | Step::Wait(_) => {}
            },
            Event::Crash(at) => self.hosts[at].reports.clear(),
            Event::LoseDisk(at) => {
                self.losses += 1;
                self.hosts[at] = Host::with_empty_disk(at, self.losses);
            }
        }
    }

    fn events(&self, losses_max: u32) -> Vec<Event> {
        let all = || 0..self.hosts.len();
        let asks = all().flat_map(|from| all().map(move |to| Event::Ask(from, to)));
        let others = all().flat_map(|at| [Event::Act(at), Event::Crash(at), Event::LoseDisk(at)]);
        let is_allowed =
            |event: &Event| self.losses < losses_max || !matches!(event, Event::LoseDisk(_));
        asks.chain(others).filter(is_allowed).collect()
    }

    /// The clusters in which a node may have voted whose disk still exists.
    fn clusters(&self) -> BTreeSet<&str> {
        let begun = self.hosts.iter().filter(|host| host.has_bootstrapped);
        begun.filter_map(|host| Some(host.accepted.as_ref()?.cluster_id())).collect()
    }

    /// All nodes are up, and their messages arrive.
    fn settle(&mut self, rule: Rule) {
        for _ in 0..4 {
            for at in 0..self.hosts.len() {
                (0..self.hosts.len()).for_each(|to| self.apply(Event::Ask(at, to), rule));
                self.apply(Event::Act(at), rule);
            }
        }
    }
}

/// Visits all states that two nodes can reach. Returns their number, or the first state with two
/// clusters.
fn explore(rule: Rule, losses_max: u32) -> Result<usize, Model> {
    let mut seen = HashSet::from([Model::new(2)]);
    let mut queue = VecDeque::from([Model::new(2)]);
    while let Some(model) = queue.pop_front() {
        if model.clusters().len() > 1 {
            return Err(model);
        }
        for event in model.events(losses_max) {
            let mut next = model.clone();
            next.apply(event, rule);
            if seen.insert(next.clone()) {
                queue.push_back(next);
            }
        }
    }
    Ok(seen.len())
}

#[test]
fn two_nodes_never_begin_two_clusters() {
    let states = explore(after_accepting, 2).expect("one cluster");
    assert!(states > 1_000, "{states}");
    let too_early: Rule = |_, _| Step::Begin;
    let found = explore(too_early, 2).expect_err("a node votes before all have accepted");
    assert_eq!(found.clusters().len(), 2);
}

#[test]
fn three_nodes_begin_one_cluster_or_say_why_not() {
    let mut begun = 0;
    for seed in 0..1_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = Model::new(3);
        let losses_max = random.random_range(0..4);
        for _ in 0..random.random_range(0..150) {
            let events = model.events(losses_max);
            // Most events are messages and steps. Otherwise the nodes would rarely get far.
            let event = match events[random.random_range(0..events.len())] {
                Event::Crash(at) | Event::LoseDisk(at) if random.random_ratio(4, 5) => {
                    Event::Act(at)
                }
                event => event,
            };
            model.apply(event, after_accepting);
            assert!(model.clusters().len() <= 1, "seed {seed}: {model:?}");
        }
        model.settle(after_accepting);
        assert!(model.clusters().len() <= 1, "seed {seed}: {model:?}");
        let waiting: Vec<_> = (0..3).filter(|at| !model.hosts[*at].has_bootstrapped).collect();
        begun += usize::from(waiting.is_empty());
        assert!(waiting.is_empty() || model.losses > 0, "seed {seed}: {model:?}");
        for at in waiting {
            match model.next_step(at, after_accepting) {
                // The node has lost its disk, and the cluster continues without it.
                Step::Join(_) => assert_eq!(model.clusters().len(), 1),
                Step::Wait(reasons) => {
                    let text = reasons.join("; ");
                    let says_what_to_do =
                        ["with another data directory", "delete their data directories"];
                    let is_clear = says_what_to_do.iter().any(|advice| text.contains(advice));
                    assert!(is_clear, "seed {seed}: {text}");
                }
                step => panic!("seed {seed}: {step:?}"),
            }
        }
    }
    assert!(begun > 300, "{begun}");
}

/// The step of the first of these nodes, if each of them has reported this state.
fn step_with(seeds: &Seeds, reports: &[(&str, &str, NodeState)]) -> Step {
    let report = |(address, incarnation, state): &(&str, &str, NodeState)| {
        let (incarnation, certificate) = (incarnation.to_string(), format!("of {incarnation}"));
        (address.to_string(), Ok(Report { incarnation, certificate, state: state.clone() }))
    };
    before_accepting("x", seeds, &reports.iter().map(report).collect())
}

#[test]
fn node_names_what_it_waits_for() {
    let seeds = |addresses: &[&str], expected| Seeds {
        addresses: addresses.iter().map(|at| at.to_string()).collect(),
        expected,
    };
    let two = seeds(&["a:1", "b:1"], 2);
    let empty = || NodeState::Empty(two.clone());
    let accepted = step_with(&two, &[("a:1", "x", empty()), ("b:1", "y", empty())]);
    let Step::Accept(proposal) = accepted else { panic!("{accepted:?}") };
    let ids: Vec<_> = proposal.members().map(|member| (member.id, member.incarnation)).collect();
    assert_eq!(ids, [(1, "x"), (2, "y")]);

    let other = NodeState::Empty(seeds(&["a:1", "c:1"], 2));
    let member = |cluster: &str| NodeState::Member(cluster.into());
    for (reports, expected) in [
        (vec![("a:1", "x", empty())], "b:1: no response yet"),
        (vec![("a:1", "x", empty()), ("b:1", "x", empty())], "a:1 and b:1 lead to the same node"),
        (
            vec![("a:1", "x", empty()), ("b:1", "y", other)],
            "started with --join a:1,c:1 --expect 2",
        ),
        (vec![("a:1", "x", empty()), ("b:1", "y", NodeState::Other)], "without --expect"),
        (vec![("a:1", "z", empty()), ("b:1", "y", empty())], "not have the address of this node"),
        (
            vec![("a:1", "y", member("c")), ("b:1", "z", member("d"))],
            "different clusters: c at a:1; d",
        ),
    ] {
        let Step::Wait(reasons) = step_with(&two, &reports) else { panic!("{reports:?}") };
        assert!(reasons.join("; ").contains(expected), "{expected}: {reasons:?}");
    }
    let found = step_with(&two, &[("a:1", "x", empty()), ("b:1", "y", member("c"))]);
    assert_eq!(found, Step::Join(vec!["b:1".into()]));

    let three = seeds(&["a:1", "b:1"], 3);
    let empty = || NodeState::Empty(three.clone());
    let Step::Wait(reasons) = step_with(&three, &[("a:1", "x", empty()), ("b:1", "y", empty())])
    else {
        panic!("two addresses are not enough")
    };
    assert!(reasons[0].contains("--join has 2 addresses and --expect is 3"), "{reasons:?}");
}

#[test]
fn nodes_with_the_same_certificate_wait() {
    let seeds = Seeds { addresses: ["a:1", "b:1"].map(String::from).into(), expected: 2 };
    let report = |incarnation: &str| Report {
        incarnation: incarnation.into(),
        certificate: "shared".into(),
        state: NodeState::Empty(seeds.clone()),
    };
    let reports = [("a:1".into(), Ok(report("x"))), ("b:1".into(), Ok(report("y")))].into();
    let Step::Wait(reasons) = before_accepting("x", &seeds, &reports) else { panic!("accepted") };
    assert!(reasons[0].contains("a:1 and b:1 use the same certificate, shared"), "{reasons:?}");
}
