//! The record of a replaced cluster, by which clients refuse it and nodes detect its return
//! (decision 35).

use bincode::{BorrowDecode, Encode};
use portwarden_identity::KeyFingerprint;

/// A cluster that this one has replaced.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Predecessor {
    pub cluster_id: String,
    pub nodes: Vec<PredecessorNode>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct PredecessorNode {
    /// Its address for other nodes.
    pub peer: String,
    /// The key in its certificate, if its cluster had recorded one.
    pub fingerprint: Option<KeyFingerprint>,
}
