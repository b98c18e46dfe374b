//! Stops new grants while there is evidence that this cluster is the wrong one (decision 35).
//!
//! | evidence | usual cause |
//! |---|---|
//! | A successor of this cluster responds at the address of a member. | `recover` has run there, and the other old nodes have returned. |
//! | This node is a founder and the only voter, and another cluster calls it as its member. | It has lost its disk, and has started with its old flags. |
//!
//! Both arrive over connections between nodes, so with TLS they need a node certificate of the CA.
//! Evidence expires after [`EVIDENCE_TTL`], and `--ignore-other-clusters` overrides it.
//!
//! A starting node has no evidence yet. So its grants wait for the first round of the
//! [successor check](crate::health::successor_check), and the very first grant of a founder waits
//! until [`LISTEN_TIME`] after the start.
//!
//! The table serves its queue after every command, so a release can still grant a waiting request.
//! No program starts on such a grant, because the gate also refuses to hand it to its holder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::v1;
use portwarden_raft::RESTORED_INDEX;
use portwarden_table::{Claim, Command, State};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::common::config::NodeConfig;
use crate::common::outcome::{CallError, Deadline};
use crate::common::problem::Problem;
use crate::replica::Replica;

/// The time for which evidence counts. It outlasts a restart of the other cluster's nodes.
const EVIDENCE_TTL: Duration = Duration::from_secs(30);
/// Each member calls each voter once a second. The rest of this time is for the new connection.
const LISTEN_TIME: Duration = Duration::from_millis(1500);

pub(crate) struct GrantGate {
    replica: Arc<Replica>,
    is_overridden: bool,
    listens_until: Instant,
    has_probed: watch::Sender<bool>,
    /// The successors that have responded, by the peer address of a member.
    successors: Mutex<BTreeMap<String, Sighting>>,
}

struct Sighting {
    cluster: String,
    at: Instant,
}

impl GrantGate {
    /// The peer listener must accept calls already.
    pub fn new(config: &NodeConfig, replica: Arc<Replica>) -> GrantGate {
        // A founder of `up` creates a new CA, so no former member can call it.
        let listen_time = if config.machine.is_some() { Duration::ZERO } else { LISTEN_TIME };
        GrantGate {
            replica,
            is_overridden: config.upkeep.ignores_other_clusters
                || planted::is(Bug::WrongClusterGrants),
            listens_until: Instant::now() + listen_time,
            has_probed: watch::Sender::new(false),
            successors: Mutex::default(),
        }
    }

    /// Records one round of the successor check: pairs of a peer address and a cluster id.
    pub fn record_successors(&self, found: impl IntoIterator<Item = (String, String)>) {
        let at = Instant::now();
        let mut successors = self.successors.lock();
        successors.retain(|_, sighting| sighting.at.elapsed() < EVIDENCE_TTL);
        successors
            .extend(found.into_iter().map(|(peer, cluster)| (peer, Sighting { cluster, at })));
        drop(successors);

        self.has_probed.send_replace(true);
    }

    /// Whether this node has started so recently that a grant must call [`Self::wait_for_start`].
    pub fn is_starting(&self) -> bool {
        !self.is_overridden && (!*self.has_probed.borrow() || Instant::now() < self.listens_until)
    }

    /// Waits until this node has had the time to collect evidence.
    pub async fn wait_for_start(&self, deadline: Deadline) -> Result<(), CallError> {
        let started = async {
            let _ = self.has_probed.subscribe().wait_for(|has_probed| *has_probed).await;
            if !self.is_lone_founder() {
                return;
            }

            // A table that is still recovering may lack the earlier grants.
            if !self.replica.has_recovered() {
                self.replica.wait_for_recovery().await;
            }
            if self.replica.with_state(has_never_granted) {
                sleep_until(self.listens_until).await;
            }
        };

        let why = "this node has just started, and checks for another cluster before it grants";
        timeout_at(deadline, started).await.map_err(|_| CallError::NotReady(why.into()))
    }

    /// Returns why new grants are refused now, or `None` if they are not.
    pub fn refusal(&self) -> Option<String> {
        if self.is_overridden {
            return None;
        }
        let problem = self.successor().or_else(|| self.caller().filter(|_| self.is_lone_founder()));
        let text = v1::Problem::from(problem?).to_string();
        Some(text.trim_end_matches('.').into())
    }

    /// Describes the evidence for the status, also if it stops no grants.
    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        self.successor().into_iter().chain(self.caller())
    }

    /// The evidence ends at once if the operator removes the member, or moves it.
    fn successor(&self) -> Option<Problem> {
        let successors = self.successors.lock();
        if successors.is_empty() {
            return None;
        }

        let membership = self.replica.metrics().membership_config;
        let mut members = membership.nodes();
        members.find_map(|(id, member)| {
            Some(Problem::SuccessorAtMember {
                member: *id,
                peer: member.peer.clone(),
                successor: successors.get(&member.peer)?.cluster.clone(),
                stops_grants: !self.is_overridden,
            })
        })
    }

    /// The old nodes of a replaced cluster also call its successor, which is the right cluster.
    fn caller(&self) -> Option<Problem> {
        let other = self.replica.network.foreign_caller(EVIDENCE_TTL)?;
        let is_replaced = self.replica.predecessors()?.iter().any(|old| old.cluster_id == other);
        if is_replaced || !self.is_only_voter() {
            return None;
        }

        Some(Problem::CalledByOtherCluster {
            member: self.replica.id(),
            own: self.replica.cluster_id()?.into(),
            other,
            stops_grants: !self.is_overridden && self.is_lone_founder(),
        })
    }

    fn is_only_voter(&self) -> bool {
        self.replica.metrics().membership_config.voter_ids().eq([self.replica.id()])
    }

    /// Whether this node is the only voter, and still has the address at which it began.
    ///
    /// A healthy node that moves to the former address of another cluster's member gets the same
    /// calls as a founder that has lost its disk. But a move needs a restart, and changes the
    /// membership.
    fn is_lone_founder(&self) -> bool {
        let membership = self.replica.metrics().membership_config;
        let is_first = membership.log_id().is_some_and(|entry| entry.index <= RESTORED_INDEX);
        self.is_only_voter() && (is_first || self.replica.was_pristine())
    }
}

fn has_never_granted(state: &State) -> bool {
    state.allocation_count() == 0 && state.fence().ended().len() == 0
}

/// Returns whether a command can give ports or GPUs to a program that does not use them yet.
pub fn grants(command: &Command, state: &State) -> bool {
    match command {
        Command::Allocate { claims, .. } => {
            let is_retry = |claim: &Claim| {
                let held = state.allocation(&claim.name);
                held.is_some_and(|held| held.is_confirmed() && held.claim.uid == claim.uid)
            };
            !claims.iter().all(|claim| is_retry(claim))
        }
        Command::Collect { name, .. } | Command::CollectRank { name, .. } => {
            !state.allocation(name).is_some_and(|held| held.is_confirmed())
        }
        Command::Replace(_) | Command::ReportConflict { .. } => true,
        _ => false,
    }
}
