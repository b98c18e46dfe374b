//! Bootstraps a new cluster, and joins a new node to an existing one.
//!
//! `--initial-cluster` lists the first nodes. The node with the lowest id creates the cluster, but
//! only once every other listed node has responded that it has no data and was given the same list.
//! The first log entry contains:
//!
//! - the cluster id, which is chosen at random;
//! - the members, each with the incarnation that it has reported. It binds the id of the member to
//!   its data directory.
//! - with TLS, the name in the certificate that the listed address of each member shows. It binds
//!   the id of the member to this certificate.
//!
//! The other nodes wait until the leader contacts them. In the meantime they probe each other, so
//! that they notice if they are refused. On later starts the list is ignored, with a warning if it
//! differs from the membership.
//!
//! Nodes with `--expect` first agree on such a list, see [`formation`](super::formation). The nodes
//! of the list must then have the incarnations to which they have agreed.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use portwarden_proto::peer;
use portwarden_raft::{JoinError, Member, NodeId, PeerNetwork, Raft};
use portwarden_storage::Proposal;
use portwarden_table::{FEATURE_LEVEL, FEATURE_LEVEL_MIN};
use tokio::time::sleep;
use tracing::{info, warn};

use super::report::{Report, Role};
use crate::common::config::{ClusterStart, NodeConfig};
use crate::common::start_error::{BootstrapError, StartError};
use crate::replica::Replica;

/// Pause between two rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of redirects to a leader in one attempt to join. Two nodes may each name the
/// other as leader.
const REDIRECTS_MAX: u32 = 4;
/// Pause between two probes of a node that waits for its leader.
const WAITING_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// After this number of rounds, the missing nodes are logged again.
const ROUNDS_PER_REPORT: u32 = 25;
const ASKS_PER_REPORT: u32 = 5;
/// Timeout of a request to join. The response comes once a majority has the change in its log.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates the cluster if this node is responsible for that, or waits until the node is part of
/// one. Then stores the cluster's id. After an error, the process must exit.
pub(crate) async fn enter_cluster(
    config: &NodeConfig,
    replica: &Replica,
) -> Result<(), StartError> {
    tokio::select! {
        entered = bootstrap_or_wait(config, replica) => entered,
        why = replica.refused() => Err(StartError::Refused { id: replica.id(), why }),
    }
}

async fn bootstrap_or_wait(config: &NodeConfig, replica: &Replica) -> Result<(), StartError> {
    let Replica { data, cluster, raft, network, .. } = replica;
    let begun = raft.is_initialized().await.map_err(|e| StartError::Raft(e.to_string()))?;
    let listed = config.entry.initial_cluster();
    let proposal = data.proposal();

    if !begun && listed.keys().next() == Some(&config.id) {
        // An earlier attempt may have stopped in the middle. Its cluster id is used again.
        let agreed = proposal.as_ref().map(|proposal| proposal.cluster_id().to_string());
        let id = data.cluster_id().or(agreed);
        let id = id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let own = data.incarnation();
        create_cluster(config, raft, network, &id, own, proposal.as_ref()).await?;
    }

    let mut watching = std::pin::pin!(async {
        match &config.entry {
            ClusterStart::Resume | ClusterStart::Find(_) => std::future::pending().await,
            ClusterStart::Create(listed) => {
                wait_for_leader(config, listed, network, proposal.as_ref()).await;
                Ok(())
            }
            ClusterStart::Join(peer) => join(config, &config.advertise_peer, peer, network).await,
        }
    });

    // The node is part of a cluster once its log has a membership.
    let mut asking = true;
    let mut metrics = raft.metrics();
    loop {
        let membership = metrics.borrow_watched().membership_config.clone();
        if let Some((_, member)) = membership.nodes().next() {
            data.set_cluster_id(&member.cluster_id)?;
            cluster.set(&member.cluster_id)?;
            if begun {
                let members = membership.nodes().map(|(id, m)| (*id, m.peer.clone()));
                warn_if_list_differs(config, members);
            }
            return Ok(());
        }

        tokio::select! {
            changed = metrics.changed() => {
                changed.map_err(|_| StartError::Raft("it stopped".into()))?;
            }
            // Peers refuse a node that has lost its disk. It must notice this even if no leader
            // contacts it.
            asked = &mut watching, if asking => {
                asked?;
                asking = false;
            }
        }
    }
}

/// Creates the cluster, once all other listed nodes are ready.
async fn create_cluster(
    config: &NodeConfig,
    raft: &Raft,
    network: &PeerNetwork,
    cluster_id: &str,
    local_incarnation: &str,
    proposal: Option<&Proposal>,
) -> Result<(), BootstrapError> {
    let (mut members, level) =
        wait_for_members(config, network, cluster_id, local_incarnation, proposal).await?;
    check_certificates(&members)?;
    for member in members.values_mut() {
        member.begins_at_level = level;
    }

    raft.initialize(members).await.map_err(|e| BootstrapError::Raft(e.to_string()))?;
    info!(cluster_id, "the cluster has begun");
    Ok(())
}

/// Probes the listed nodes until all are ready. Returns their records, and the highest feature
/// level that all of them support.
async fn wait_for_members(
    config: &NodeConfig,
    network: &PeerNetwork,
    cluster_id: &str,
    local_incarnation: &str,
    proposal: Option<&Proposal>,
) -> Result<(BTreeMap<NodeId, Member>, u32), BootstrapError> {
    let ours = &config.entry.initial_cluster();
    let mut members = BTreeMap::new();
    let mut round: u32 = 0;
    let mut level = FEATURE_LEVEL;

    loop {
        let mut missing = Vec::new();
        for (id, addr) in ours {
            let certificate = match network.certificate_of(*id, addr).await {
                Ok(certificate) => certificate,
                Err(why) => {
                    missing.push(why);
                    continue;
                }
            };

            let new = |client: &str, incarnation: &str| Member {
                cluster_id: cluster_id.into(),
                peer: addr.clone(),
                client: client.into(),
                incarnation: incarnation.into(),
                begins_at_level: 0,
                fingerprint: None,
                certificate,
            };
            if *id == config.id {
                members.insert(*id, new(&config.advertise, local_incarnation));
                continue;
            }

            let request = peer::ProbeRequest { members: listed(ours), ..Default::default() };
            match network.probe(*id, addr, request, PROBE_TIMEOUT).await.map(Report::from) {
                Ok(Report { role: Role::Starting, .. }) => {
                    missing.push(format!("{id} at {addr}: it is starting"));
                }
                Ok(Report { details: answer, .. }) if is_another_node(proposal, *id, &answer) => {
                    missing.push(format!("{id} at {addr}: {LOST}"));
                }
                Ok(Report { details: answer, .. }) => {
                    check(config.id, *id, ours, &answer)?;
                    level = level.min(answer.feature_level_max);
                    members.insert(*id, new(&answer.client_endpoint, &answer.incarnation));
                }
                Err(why) => missing.push(format!("{id} at {addr}: {why}")),
            }
        }
        if missing.is_empty() {
            return Ok((members, level));
        }

        if round.is_multiple_of(ROUNDS_PER_REPORT) {
            info!(waiting_for = missing.join("; "), "the cluster begins when all nodes are up");
        }
        round += 1;
        sleep(PROBE_INTERVAL).await;
    }
}

/// Fails if two nodes have the same certificate. Each of them could then act as the other one.
fn check_certificates(members: &BTreeMap<NodeId, Member>) -> Result<(), BootstrapError> {
    let mut owners = BTreeMap::new();
    for (id, member) in members.iter().filter(|(_, member)| !member.certificate.is_empty()) {
        if let Some(first) = owners.insert(&member.certificate, *id) {
            let certificate = member.certificate.clone();
            return Err(BootstrapError::SameCertificate { first, second: *id, certificate });
        }
    }
    Ok(())
}

/// Probes the other listed nodes, so that the network layer notices if one refuses this node. Logs
/// the missing nodes and those with another list. Never returns.
async fn wait_for_leader(
    config: &NodeConfig,
    ours: &BTreeMap<NodeId, String>,
    network: &PeerNetwork,
    proposal: Option<&Proposal>,
) {
    let mut round: u32 = 0;
    loop {
        sleep(WAITING_PROBE_INTERVAL).await;
        let others = ours.iter().filter(|(id, _)| **id != config.id);
        let asked = others.map(|(id, addr)| async move {
            let request = peer::ProbeRequest { members: listed(ours), ..Default::default() };
            match network.probe(*id, addr, request, PROBE_TIMEOUT).await.map(Report::from) {
                Ok(Report { role: Role::Starting, .. }) => {
                    Some(format!("{id} at {addr}: it is starting"))
                }
                Ok(Report { details: answer, .. }) if is_another_node(proposal, *id, &answer) => {
                    Some(format!("{id} at {addr}: {LOST}"))
                }
                Ok(Report { details: answer, .. }) => match check(config.id, *id, ours, &answer) {
                    Ok(()) => None,
                    Err(BootstrapError::AlreadyBootstrapped { cluster, .. }) => Some(format!(
                        "{id} at {addr}: it belongs to cluster {cluster} and has not contacted \
                         this node yet; if this lasts, node {} is not a member of that cluster",
                        config.id
                    )),
                    Err(why) => Some(why.to_string()),
                },
                Err(why) => Some(why),
            }
        });
        let waiting: Vec<_> =
            futures::future::join_all(asked).await.into_iter().flatten().collect();

        if round.is_multiple_of(ASKS_PER_REPORT) {
            let waiting_for = if waiting.is_empty() {
                "the first message of the leader".to_string()
            } else {
                waiting.join("; ")
            };
            let lowest_id = ours.keys().next();
            warn!(
                lowest_id,
                waiting_for,
                "the cluster has not begun; waiting for the node with the lowest id to bootstrap it"
            );
        }
        round += 1;
    }
}

const LOST: &str = "it has lost its data directory; its log has the solution";

/// Whether another node than the one that has accepted the proposal runs at the address of a
/// member.
fn is_another_node(proposal: Option<&Proposal>, id: NodeId, answer: &peer::ProbeResponse) -> bool {
    let mut members = proposal.into_iter().flat_map(Proposal::members);
    members.any(|member| member.id == id && member.incarnation != answer.incarnation)
}

/// Fails if a probed node has data already, is too old, or was started with another list.
fn check(
    id: NodeId,
    peer: NodeId,
    ours: &BTreeMap<NodeId, String>,
    answer: &peer::ProbeResponse,
) -> Result<(), BootstrapError> {
    if !answer.pristine {
        return Err(BootstrapError::AlreadyBootstrapped {
            id,
            peer,
            cluster: answer.cluster.clone(),
        });
    }

    if answer.feature_level_max < FEATURE_LEVEL_MIN {
        return Err(BootstrapError::TooOld { peer, known: answer.feature_level_max });
    }

    if answer.members != listed(ours) {
        return Err(BootstrapError::ListsDiffer {
            peer,
            theirs: shown(&answer.members),
            ours: shown(&listed(ours)),
        });
    }
    Ok(())
}

/// Logs a warning if `--initial-cluster` differs from the membership of the existing cluster. The
/// list is then ignored.
fn warn_if_list_differs(config: &NodeConfig, members: impl Iterator<Item = (NodeId, String)>) {
    let theirs: BTreeMap<_, _> = members.collect();
    let ours = config.entry.initial_cluster();
    if !theirs.is_empty() && !ours.is_empty() && theirs != ours {
        warn!(
            given = shown(&listed(&ours)),
            members = shown(&listed(&theirs)),
            "--initial-cluster is not the cluster's membership and is ignored: the cluster has \
             begun"
        );
    }
}

/// The response of the leader to a node that it has added.
pub(crate) struct Joined {
    pub id: NodeId,
    pub leader_peer: String,
}

/// Requests membership for this node at its peer address `own`, and retries until the change is in
/// the log. The leader contacts this node from then on.
pub(crate) async fn join(
    config: &NodeConfig,
    own: &str,
    peer: &str,
    network: &PeerNetwork,
) -> Result<(), StartError> {
    let mut round: u32 = 0;
    loop {
        // The leader may have changed, so each attempt begins with the same member.
        let why = match try_to_join(&config.advertise, own, peer, network).await {
            Ok(Joined { leader_peer, .. }) => {
                info!(at = leader_peer, "this node joined the cluster as a learner");
                return Ok(());
            }
            Err(JoinError::Refused(why)) => {
                return Err(StartError::CannotJoin { id: config.id, why });
            }
            Err(JoinError::NotNow(why)) => why,
        };

        if round.is_multiple_of(ASKS_PER_REPORT) {
            warn!(at = peer, why, "cannot join yet; trying again");
        }
        round += 1;
        sleep(WAITING_PROBE_INTERVAL).await;
    }
}

/// Makes one attempt to join: asks `peer` first, and then the leader that it names.
pub(crate) async fn try_to_join(
    client: &str,
    own: &str,
    peer: &str,
    network: &PeerNetwork,
) -> Result<Joined, JoinError> {
    let mut asked = peer.to_string();
    for _ in 0..=REDIRECTS_MAX {
        let request = peer::JoinRequest {
            header: None,
            peer: own.into(),
            client: client.into(),
            feature_level_max: FEATURE_LEVEL,
        };
        let answer = network.join(&asked, request, JOIN_TIMEOUT).await?;

        if answer.leader_peer.is_empty() {
            return Ok(Joined { id: answer.id, leader_peer: asked });
        }
        if answer.leader_peer == asked {
            break;
        }
        asked = answer.leader_peer;
    }

    Err(JoinError::NotNow(format!("{asked} was named as the leader, and does not lead")))
}

pub(crate) fn listed(members: &BTreeMap<NodeId, String>) -> Vec<peer::InitialMember> {
    members.iter().map(|(id, addr)| peer::InitialMember { id: *id, peer: addr.clone() }).collect()
}

fn shown(members: &[peer::InitialMember]) -> String {
    members.iter().map(|member| format!("{}={}", member.id, member.peer)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_below_the_lowest_feature_level_is_refused() {
        let check_peer = |feature_level_max| {
            let answer =
                peer::ProbeResponse { pristine: true, feature_level_max, ..Default::default() };
            check(1, 2, &BTreeMap::new(), &answer)
        };

        let refused = check_peer(FEATURE_LEVEL_MIN - 1);
        assert!(matches!(refused, Err(BootstrapError::TooOld { peer: 2, .. })), "{refused:?}");
        check_peer(FEATURE_LEVEL_MIN).unwrap();
    }
}
