//! Lets a member continue at another peer address.
//!
//! A node that starts at another address than the one in the membership asks the leader to record
//! the new address. Until this is committed, the node answers no message of Raft, and starts no
//! election.
//!
//! The danger is a copy of the data directory. The original process may still run at the old
//! address, or continue there after a pause. The cluster would then count one member twice. These
//! rules prevent it:
//!
//! 1. The leader refuses the move while the old address responds as this member.
//! 2. The node must pass the [rollback check](super::rollback_check). The leader repeats
//!    its comparison after rule 1, because the original may have continued until then.
//! 3. The new address is an entry of the log. The moving node does not take part, so the majority
//!    that stores this entry consists of *other* voters: two of three, or three of five. The leader
//!    writes it only while so many are healthy.
//! 4. A voter that has stored the entry accepts calls only from the process at the new address, and
//!    the leader ignores responses from the old one ([`PeerNetwork::relocate`]).
//!
//! From then on, a process at the old address can reach only the voters without this entry.
//! Together with the process itself, they are less than a majority, so it can neither lead nor
//! commit anything.
//!
//! A node that restarts after its move may lack the entry of rule 3. It takes part as soon as one
//! voter reports that entry as committed, because an election may need its vote.
//!
//! A majority of the voters cannot move at once. Two of three nodes at new addresses look exactly
//! like two copies whose originals still run, and those could commit entries with each other.
//!
//! The only voter of a cluster records its own move. A copy of its directory would be a cluster of
//! its own, and nobody could notice it.
//!
//! [`PeerNetwork::relocate`]: portwarden_raft::PeerNetwork::relocate

use std::net::ToSocketAddrs as _;
use std::sync::Arc;
use std::time::Duration;

use openraft::{ChangeMembers, ServerState};
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::peer;
use portwarden_raft::{JoinError, Member, read_log_id, read_progress};
use portwarden_util::spawn_blocking;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::{info, warn};

use super::Membership;
use super::bootstrap::try_to_join;
use super::member_change::NotChanged;
use super::probe::Probed;
use super::rollback_check;
use super::view::MembershipView;
use crate::common::outcome::CallError;
use crate::{Deadline, NodeId, StartError};

/// How long the leader waits for a response from the old and the new address. Each is asked twice
/// at most.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often the reason for waiting is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a starting node must record a new address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settled {
    /// The membership has the address.
    Known,
    /// This node is the only voter, and must call [`record_own`].
    RecordsItself,
}

/// Returns once this node can take part at its peer address. If it has moved, this takes a leader
/// and a majority of the other voters.
pub(crate) async fn settle(
    membership: &Arc<Membership>,
    probed: &Probed,
) -> Result<Settled, StartError> {
    let id = membership.replica.id();
    let address = &membership.config.advertise_peer;
    let Some(old) = earlier_address(membership, probed).await else { return Ok(Settled::Known) };

    if membership.view().is_only_voter() {
        let other = probe_at(membership, id, &old).await;
        if other.is_some_and(|other| other.session != membership.replica.data.session()) {
            let why = still_runs(id, &old);
            return Err(StartError::CannotMove { id, address: address.clone(), why });
        }
        return Ok(Settled::RecordsItself);
    }

    info!(from = old, to = address, "this node has moved, and the other voters must record that");
    if planted::is(Bug::MovedNodeVotesEarly) {
        let membership = membership.clone();
        tokio::spawn(async move { wait_until_recorded(&membership, &old).await });
        return Ok(Settled::Known);
    }
    tokio::select! {
        recorded = wait_until_recorded(membership, &old) => recorded.map(|()| Settled::Known),
        why = membership.replica.refused() => Err(StartError::Refused { id, why }),
    }
}

/// Returns the peer address that the cluster has for this node, if it is another place than the
/// current one.
///
/// The latest membership counts: the one in the log of this node, or the one that another voter has
/// committed.
async fn earlier_address(membership: &Membership, probed: &Probed) -> Option<String> {
    let address = &membership.config.advertise_peer;
    let view = membership.view();
    let own = (view.at(), &view.member(membership.replica.id()).ok()?.peer);
    let voters = view.voters();
    let others = probed.iter().filter(|(id, _)| voters.contains(id)).filter_map(|(_, answer)| {
        let answer = &answer.as_ref()?.details;
        Some((read_log_id(answer.voter_peer_at).ok()?, &answer.voter_peer))
    });
    let (_, recorded) = others.chain([own]).filter(|(_, peer)| !peer.is_empty()).max()?;
    let has_moved = !address.is_empty() && !is_same_place(recorded, address).await;
    has_moved.then(|| recorded.clone())
}

/// A host name and its address are the same place.
async fn is_same_place(first: &str, second: &str) -> bool {
    if first == second {
        return true;
    }
    let addresses = [first.to_string(), second.to_string()];
    let resolve =
        |address: &String| address.to_socket_addrs().map(|found| found.collect::<Vec<_>>());
    let found =
        spawn_blocking(move || addresses.each_ref().map(|address| resolve(address).ok())).await;
    matches!(&found, Ok([Some(first), Some(second)]) if first.iter().any(|at| second.contains(at)))
}

async fn wait_until_recorded(membership: &Membership, old: &str) -> Result<(), StartError> {
    let address = &membership.config.advertise_peer;
    // If this node's log has the old address, only a voter can report the new one. Otherwise the
    // silence of the voters would look like a committed move.
    let has_old_record =
        membership.view().member(membership.replica.id()).is_ok_and(|own| own.peer == old);
    let mut logged_at: Option<Instant> = None;

    loop {
        // Voters that did not respond before may have seen an entry that this node lacks.
        let probed = membership.rollback_check.run_once().await?;

        let is_committed = has_old_record && earlier_address(membership, &probed).await.is_none();
        let recorded = if is_committed { Ok(()) } else { ask_to_record(membership).await };
        let why = match recorded {
            Ok(()) => {
                info!(address, "the cluster has recorded the new address of this node");
                return Ok(());
            }
            Err(JoinError::Refused(why)) => {
                let id = membership.replica.id();
                let address = address.clone();
                return Err(StartError::CannotMove { id, address, why });
            }
            Err(JoinError::NotNow(why)) => why,
        };

        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            logged_at = Some(Instant::now());
            warn!(
                old,
                address,
                why,
                "this node takes part once a majority of the other voters has recorded its new \
                 address; if most voters have moved, start them at their old addresses, or use \
                 `portwarden recover`"
            );
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Asks each other member once to record the new address of this node.
async fn ask_to_record(membership: &Membership) -> Result<(), JoinError> {
    let config = &membership.config;
    let members = membership.replica.metrics().membership_config;
    let mut reasons = Vec::new();
    for (_, member) in members.nodes().filter(|(id, _)| **id != config.id) {
        let (client, own) = (&config.advertise, &config.advertise_peer);
        match try_to_join(client, own, &member.peer, &membership.replica.network).await {
            Ok(_) => return Ok(()),
            Err(JoinError::NotNow(why)) => reasons.push(why),
            Err(refused) => return Err(refused),
        }
    }
    Err(JoinError::NotNow(reasons.join("; ")))
}

/// Records the new address of this node, once it leads as the only voter.
///
/// The node must not serve clients before this returns. A joining machine would read the old
/// address from the membership, and wait for it forever.
pub(crate) async fn record_own(membership: &Membership) {
    let address = &membership.config.advertise_peer;
    while membership.replica.wait_for_raft(|now| now.state == ServerState::Leader).await {
        let view = membership.view();
        let Ok(own) = view.member(membership.replica.id()) else { return };
        let moved = Member { peer: address.clone(), ..own.clone() };
        let change = ChangeMembers::SetNodes([(membership.replica.id(), moved)].into());
        match membership.editor.commit(&view, change, Instant::now() + RECORD_TIMEOUT).await {
            Ok(()) => {
                info!(from = own.peer, to = address, "this node has moved");
                return;
            }
            Err(error) => warn!(%error, "cannot record the new address of this node yet"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// The state of the process that responds as this member at the address, if there is one.
async fn probe_at(
    membership: &Membership,
    id: NodeId,
    address: &str,
) -> Option<peer::ProbeResponse> {
    let ask = || membership.replica.network.probe(id, address, Default::default(), PROBE_TIMEOUT);
    let answer = match ask().await {
        // The first attempt may have used a connection to an earlier process.
        Err(_) => ask().await,
        answer => answer,
    };
    answer.ok()
}

fn still_runs(id: NodeId, address: &str) -> String {
    format!(
        "node {id} still runs at {address}; stop it there first, or use another data directory if \
         this one is a copy"
    )
}

impl Membership {
    /// Checks the request of a member to record its new address `to`. `session` identifies the
    /// process that asks.
    pub(crate) async fn check_move(
        &self,
        id: NodeId,
        from: &str,
        to: &str,
        session: &str,
    ) -> Result<(), Status> {
        let (old, new) = tokio::join!(probe_at(self, id, from), probe_at(self, id, to));
        if old.is_some_and(|old| old.session != session) && !planted::is(Bug::MoveWithOldSelfAlive)
        {
            return Err(Status::failed_precondition(still_runs(id, from)));
        }

        // The entry cuts off the original even if it is never committed, and the cluster may need
        // that one for its majority.
        let view = self.view();
        let others = &view.voters() - &[id].into();
        let healthy = &others & &self.assessor.roster(&view).healthy();
        if healthy.len() * 2 <= view.voters().len() {
            return Err(Status::unavailable("too few of the other voters are healthy"));
        }

        match new.filter(|new| new.session == session) {
            None => Err(Status::unavailable(format!("node {id} does not respond at {to}"))),
            // The node then checks its directory again, and exits with the details.
            Some(new) if self.is_outdated(id, &new) => {
                Err(Status::unavailable(format!("node {id} at {to} lacks acknowledged entries")))
            }
            Some(_) => Ok(()),
        }
    }

    /// Whether a process has lost an acknowledgement that its member has sent to this node.
    fn is_outdated(&self, id: NodeId, process: &peer::ProbeResponse) -> bool {
        let Some(acknowledged) = self.replica.network.acknowledged(id) else { return false };
        rollback_check::is_rolled_back(read_progress(process.progress), acknowledged)
    }

    /// Writes the new address of a member into the log.
    pub(crate) async fn record_move(
        &self,
        view: &MembershipView,
        id: NodeId,
        moved: Member,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        // The original may have acknowledged further entries since the check. Only `relocate` ends
        // that.
        if probe_at(self, id, &moved.peer).await.is_none_or(|new| self.is_outdated(id, &new)) {
            return Err(NotChanged::UnderWay);
        }

        info!(id, to = moved.peer, "a member has moved");
        let network = &self.replica.network;
        let to = (view.leader_id(), moved.peer.clone());
        let before = network.relocate(id, Some(to));

        let change = ChangeMembers::SetNodes([(id, moved)].into());
        let changed = self.editor.commit(view, change, deadline).await;
        if !matches!(changed, Ok(()) | Err(NotChanged::Call(CallError::Unknown(_)))) {
            network.relocate(id, before);
        }
        changed
    }
}
