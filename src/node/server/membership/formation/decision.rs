//! The rules by which a node without an id finds or bootstraps its cluster. They have no I/O, so
//! the tests can explore many orders of events. [`super`] explains why the rules are safe.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use portwarden_storage::Proposal;

use crate::common::config::Seeds;

/// The state of a node, as it reports it to the others.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeState {
    /// The node has no data, and was started with these flags.
    Empty(Seeds),
    /// The node has accepted the proposal for this cluster, and does not take part in Raft yet.
    Accepted(String),
    /// The node is a member of this cluster.
    Member(String),
    /// The node enters a cluster in another way.
    Other,
}

/// The response of the node at one address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Report {
    pub incarnation: String,
    /// The name in the node's certificate. Empty without TLS.
    pub certificate: String,
    pub state: NodeState,
}

/// The latest response from each address, or the reason why there is none.
pub type Reports = BTreeMap<String, Result<Report, String>>;

/// The next step of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Store this proposal. The node must not accept another one afterwards.
    Accept(Proposal),
    /// Take part in Raft as a member of the accepted proposal.
    Begin,
    /// Ask the members at these addresses to add this node to their cluster.
    Join(Vec<String>),
    /// Wait, for these reasons.
    Wait(Vec<String>),
}

/// Decides the next step of a node that has accepted no proposal. `own` is its incarnation.
pub fn before_accepting(own: &str, seeds: &Seeds, reports: &Reports) -> Step {
    let mut clusters: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (address, report) in reports {
        if let Ok(Report { state: NodeState::Member(cluster), .. }) = report {
            clusters.entry(cluster).or_default().push(address.clone());
        }
    }
    if clusters.len() > 1 {
        let found = clusters.iter().map(|(id, at)| format!("{id} at {}", at.iter().join(", ")));
        let found = found.format("; ");
        return Step::Wait(vec![format!("--join has nodes of different clusters: {found}")]);
    }
    if let Some((_, addresses)) = clusters.pop_first() {
        return Step::Join(addresses);
    }

    let mut reasons = Vec::new();
    let count = seeds.addresses.len();
    let expected = seeds.expected;
    if count != expected {
        reasons.push(format!(
            "--join has {count} addresses and --expect is {expected}: a new cluster needs exactly \
             as many addresses as expected nodes"
        ));
    }

    let mut members = BTreeMap::new();
    for address in &seeds.addresses {
        match state_at(address, reports) {
            Ok(Report { incarnation, state, .. }) => {
                reasons.extend(differs(address, seeds, state));
                members.insert(address.clone(), incarnation.clone());
            }
            Err(why) => reasons.push(why),
        }
    }
    reasons.extend(shared(seeds, reports));

    let have_all_answered = members.len() == count;
    if have_all_answered && !members.values().any(|incarnation| incarnation == own) {
        let why = "--join does not have the address of this node, so it can only join a cluster \
                   that others begin";
        reasons.push(why.into());
    }

    let proposal = Proposal::new(members);
    if have_all_answered {
        reasons.extend(conflict(&proposal, reports));
    }
    if reasons.is_empty() { Step::Accept(proposal) } else { Step::Wait(reasons) }
}

/// Decides the next step of a node that has accepted this proposal.
pub fn after_accepting(proposal: &Proposal, reports: &Reports) -> Step {
    let id = proposal.cluster_id();
    let has_bootstrapped = |report: &Result<Report, String>| {
        report.as_ref().is_ok_and(|report| report.state == NodeState::Member(id.into()))
    };
    // A member takes part in Raft only after all nodes have accepted the proposal.
    if reports.values().any(has_bootstrapped) {
        return Step::Begin;
    }

    let mut reasons = Vec::new();
    for member in proposal.members() {
        let address = member.peer;
        let report = match state_at(address, reports) {
            Ok(report) => report,
            Err(why) => {
                reasons.push(why);
                continue;
            }
        };

        match &report.state {
            NodeState::Member(other) if other != id => reasons.push(format!(
                "{address}: the node is a member of cluster {other}, and this node had agreed to \
                 cluster {id}, which cannot begin any more; this node has no data yet: stop it, \
                 and start it with another data directory"
            )),
            NodeState::Accepted(other) if other != id => {
                reasons.push(format!("{address}: the node has agreed to another cluster, {other}"));
            }
            _ if report.incarnation != member.incarnation => {
                reasons.push(format!("{address}: the node has lost its data directory"));
            }
            NodeState::Accepted(_) | NodeState::Member(_) => {}
            NodeState::Empty(_) | NodeState::Other => {
                reasons.push(format!("{address}: the node has not agreed to cluster {id} yet"));
            }
        }
    }

    reasons.extend(conflict(proposal, reports));
    if reasons.is_empty() { Step::Begin } else { Step::Wait(reasons) }
}

fn state_at<'a>(address: &str, reports: &'a Reports) -> Result<&'a Report, String> {
    match reports.get(address) {
        Some(Ok(report)) => Ok(report),
        Some(Err(why)) => Err(format!("{address}: {why}")),
        None => Err(format!("{address}: no response yet")),
    }
}

/// Describes how the flags of another node differ from those of this one.
fn differs(address: &str, ours: &Seeds, state: &NodeState) -> Option<String> {
    match state {
        NodeState::Empty(theirs) if theirs != ours => Some(format!(
            "{address}: the node was started with {theirs}, and this one with {ours}; start all \
             nodes with the same list"
        )),
        NodeState::Other => Some(format!(
            "{address}: the node begins no cluster: it was started without --expect, or has joined \
             a cluster before"
        )),
        _ => None,
    }
}

/// Describes addresses that lead to the same node, and nodes with the same certificate.
fn shared(seeds: &Seeds, reports: &Reports) -> Vec<String> {
    let mut by_node: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut by_certificate: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for address in &seeds.addresses {
        let Some(Ok(Report { incarnation, certificate, .. })) = reports.get(address) else {
            continue;
        };
        let addresses = by_node.entry(incarnation).or_default();
        if addresses.is_empty() && !certificate.is_empty() {
            by_certificate.entry(certificate).or_default().push(address);
        }
        addresses.push(address);
    }

    by_node.retain(|_, addresses| addresses.len() > 1);
    by_certificate.retain(|_, addresses| addresses.len() > 1);
    let same_node = by_node.into_values().map(|addresses| {
        let addresses = addresses.join(" and ");
        format!("{addresses} lead to the same node, or to copies of its data directory")
    });
    let same_certificate = by_certificate.into_iter().map(|(name, addresses)| {
        let addresses = addresses.join(" and ");
        format!(
            "the nodes at {addresses} use the same certificate, {name}: create one for each node \
             (portwarden certs node NAME HOST)"
        )
    });
    same_node.chain(same_certificate).collect()
}

/// Describes a proposal that can never become a cluster, because one of its nodes has lost its data
/// directory before all had accepted it. `None` if a node does not respond: it may be a member of a
/// bootstrapped cluster.
fn conflict(proposal: &Proposal, reports: &Reports) -> Option<String> {
    let mut accepted = Vec::new();
    let mut is_stuck = false;
    for member in proposal.members() {
        let report = state_at(member.peer, reports).ok()?;
        match &report.state {
            NodeState::Accepted(cluster) => {
                accepted.push(member.peer);
                is_stuck |= cluster != proposal.cluster_id();
            }
            NodeState::Empty(_) => is_stuck |= report.incarnation != member.incarnation,
            NodeState::Member(_) | NodeState::Other => return None,
        }
    }

    (is_stuck && !accepted.is_empty()).then(|| {
        format!(
            "a node lost its data directory while the cluster began, so it cannot begin any more; \
             it has no data yet: stop the nodes at {}, delete their data directories, and start \
             them again",
            accepted.join(" and ")
        )
    })
}
