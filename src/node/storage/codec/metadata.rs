//! Raft's own data, independent of the types of openraft: log positions, votes, memberships and
//! snapshot heads.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{BorrowDecode, Encode};
use derive_more::Display;
use portwarden_identity::KeyFingerprint;

/// Identifies a log entry: its index, and the term and the node id of the leader that proposed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode, Display)]
#[display("{index} (term {term}, node {node})")]
pub struct Position {
    pub term: u64,
    pub node: u64,
    pub index: u64,
}

/// The vote of a node for a leader in one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Ballot {
    pub term: u64,
    pub node: u64,
    /// A quorum has granted the vote, so the node is the leader of that term.
    pub committed: bool,
}

/// The record of a member in the membership. Every record has the cluster id, so the first log
/// entry and every snapshot have it too.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Member {
    pub cluster_id: String,
    /// The address for other members, `host:port`.
    pub peer: String,
    /// The address for clients, `host:port`.
    pub client: String,
    /// The random id of the member's data directory (see [`crate::DataDir`]). Empty until the
    /// member has joined. After that it never changes.
    pub incarnation: String,
    /// The feature level of a new cluster, in its first membership. 0 for members that joined
    /// later.
    pub begins_at_level: u32,
    /// The name in the certificate of the member. Only this certificate can speak for the member.
    /// Empty if the cluster has no TLS, and until the leader has read the name. After that it never
    /// changes.
    pub certificate: String,
    /// The fingerprint of that certificate, in a cluster that records its certificates. The table
    /// has it too, but a node must check its peers before it has applied its log.
    pub fingerprint: Option<KeyFingerprint>,
}

/// The default is valid in a first membership, because the test suite of openraft builds
/// memberships from it.
impl Default for Member {
    fn default() -> Member {
        let [cluster_id, peer, client, incarnation, certificate] = Default::default();
        let begins_at_level = portwarden_table::FEATURE_LEVEL_MIN;
        Member {
            cluster_id,
            peer,
            client,
            incarnation,
            begins_at_level,
            certificate,
            fingerprint: None,
        }
    }
}

impl Member {
    /// Whether an operator has added this member, and its node has not joined yet.
    pub fn is_pending(&self) -> bool {
        self.incarnation.is_empty()
    }

    /// Returns the record with the incarnation and client address that the node reports, and with
    /// its certificate. An incarnation and a certificate never change once they are set.
    pub fn joined(&self, incarnation: &str, client: &str, certificate: &str) -> Member {
        let is_other = !self.incarnation.is_empty() && self.incarnation != incarnation;
        if incarnation.is_empty() || is_other {
            return self.clone();
        }
        let client = if client.is_empty() { &self.client } else { client };
        let bound = &self.certificate;
        let certificate = if bound.is_empty() { certificate } else { bound };
        Member {
            incarnation: incarnation.into(),
            client: client.into(),
            certificate: certificate.into(),
            ..self.clone()
        }
    }
}

/// The members of the cluster at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct MembershipRecord {
    /// Ids of the voters. There are two sets while a membership change is in progress.
    pub configs: Vec<BTreeSet<u64>>,
    /// All members by id, including learners.
    pub nodes: BTreeMap<u64, Member>,
}

/// Describes the content of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct SnapshotHead {
    /// The last log entry that the snapshot includes.
    pub last: Option<Position>,
    /// The log entry that contains `membership`.
    pub membership_at: Option<Position>,
    pub membership: MembershipRecord,
}
