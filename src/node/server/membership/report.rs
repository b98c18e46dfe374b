//! Parses the response to a probe.

use std::time::Duration;

use portwarden_proto::{MemberState, peer};
use portwarden_raft::NodeId;

/// The role of a node in Raft, according to the node itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The node is still reading its log.
    Starting,
    /// The node is in no cluster yet, or does not accept the caller as a member.
    Undisclosed,
    /// Learners are followers too.
    Follower,
    Candidate,
    Leader,
}

/// The parsed response to a probe.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    pub role: Role,
    /// The leader with which the node has contact. A leader with a majority names itself.
    pub live_leader: Option<NodeId>,
    /// How long the oldest write to the node's log has waited.
    pub disk_wait: Option<Duration>,
    /// The rest of the response.
    pub details: peer::ProbeResponse,
}

impl From<peer::ProbeResponse> for Report {
    fn from(details: peer::ProbeResponse) -> Report {
        let role = match MemberState::from_name(&details.state) {
            Some(MemberState::Leader) => Role::Leader,
            Some(MemberState::Candidate) => Role::Candidate,
            Some(MemberState::Follower) => Role::Follower,
            _ if details.incarnation.is_empty() => Role::Starting,
            _ => Role::Undisclosed,
        };
        Report {
            role,
            live_leader: details.live_leader.filter(|id| *id != 0),
            disk_wait: details.disk_wait_ms.map(Duration::from_millis),
            details,
        }
    }
}
