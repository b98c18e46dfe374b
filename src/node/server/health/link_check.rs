//! The link check: a leader with broken links lets a healthy majority replace it (decision 12).
//!
//! Raft replaces a leader only when its heartbeats stop. But the followers also call the leader, to
//! forward requests. So each node probes every voter once a second, and each voter responds with
//! the voters that it cannot call. Two nodes are *connected* if each can call the other. A leader
//! that is not connected to a majority acts as follows:
//!
//! | situation | action |
//! |---|---|
//! | It can call a voter that is connected to a majority. | It transfers its leadership to that voter. |
//! | It gets no responses from a majority. | It pauses its heartbeats, so that the others can elect a leader. |
//!
//! For example, a firewall drops the inbound connections of leader 1. After 3 s, nodes 2 and 3 both
//! report that they cannot call node 1. They are connected to each other, so node 1 transfers its
//! leadership to one of them.
//!
//! A leader is also not connected to a voter that loses its log entries, although the small probes
//! pass. With five voters, one follower could otherwise prevent each election. That follower has
//! the longest log, so no other can win, and it starts no election while it gets heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tracing::warn;

use super::processor_time::ProcessorTime;
use crate::NodeId;
use crate::common::ticks::ticks;
use crate::membership::assessor::Assessor;
use crate::membership::transfer;
use crate::membership::view::MembershipView;
use crate::replica::Replica;

/// The interval of the probes, and also their timeout.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The voters that each node cannot call. A node that has not responded has no entry.
struct Reports(BTreeMap<NodeId, Vec<NodeId>>);

impl Reports {
    fn can_call(&self, from: NodeId, to: NodeId) -> bool {
        self.0.get(&from).is_some_and(|cannot_call| !cannot_call.contains(&to))
    }

    fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        self.can_call(a, b) && self.can_call(b, a)
    }
}

/// Checks the links of this node while Raft runs.
pub(crate) async fn run(replica: Arc<Replica>, assessor: Arc<Assessor>, processor: ProcessorTime) {
    let mut every = ticks(CHECK_INTERVAL);
    let mut had_successor = false;
    while replica.runs() {
        every.tick().await;
        let reports = probe_voters(&replica, &processor).await;
        let view = MembershipView::of(&replica);
        pause_without_responses(&replica, &view, &reports);
        // The transfer needs two consecutive rounds, because the reports about a restarted node are
        // outdated in the first.
        let losing_entries = replica.network.losing_entries();
        match better_connected_successor(&assessor, &view, &reports, &losing_entries) {
            Some(successor) if had_successor => {
                warn!(successor, "this leader lacks links to a majority; transferring leadership");
                transfer::hand_over_to(&replica, successor).await;
                had_successor = false;
            }
            successor => had_successor = successor.is_some(),
        }
    }
}

/// Probes the other voters, and returns their reports together with that of this node.
async fn probe_voters(replica: &Replica, processor: &ProcessorTime) -> Reports {
    let network = &replica.network;
    let view = &MembershipView::of(replica);
    let mut silent: BTreeSet<NodeId> = view.voters();
    silent.remove(&replica.id());
    let probes = silent.iter().copied().map(|id| async move {
        let address = &view.member(id).ok()?.peer;
        let response = network.check_link(id, address, CHECK_INTERVAL).await?;
        processor.record(id, &response);
        Some((id, response.cannot_call))
    });
    let mut reports = Reports(join_all(probes).await.into_iter().flatten().collect());
    silent.retain(|id| !reports.0.contains_key(id));
    network.links().record_round(&silent);
    reports.0.insert(replica.id(), network.links().broken());
    reports
}

/// Pauses the replication while this leader gets neither acknowledgements nor responses to probes
/// from a majority.
fn pause_without_responses(replica: &Replica, view: &MembershipView, reports: &Reports) {
    let has_responses =
        view.has_leader() || view.is_majority(|id| reports.can_call(replica.id(), id));
    let term = (view.leads().is_ok() && !has_responses).then(|| view.term());
    let before = replica.network.election_pause().set_term_without_majority(term);
    if term.is_some() && before != term {
        warn!("this leader gets no responses from a majority; pausing its heartbeats");
    }
}

/// Returns a voter that is connected to a majority, if this node leads and is not.
fn better_connected_successor(
    assessor: &Assessor,
    view: &MembershipView,
    reports: &Reports,
    losing_entries: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let follows = |id| reports.are_connected(view.metrics.id, id) && !losing_entries.contains(&id);
    if view.leads().is_err() || view.is_majority(follows) {
        return None;
    }

    let has_majority = |id: &NodeId| view.is_majority(|other| reports.are_connected(*id, other));
    let successors = assessor.roster(view).successors();
    successors.into_iter().filter(|id| !losing_entries.contains(id)).find(has_majority)
}
