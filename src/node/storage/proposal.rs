//! The proposal for a new cluster that a node has accepted, in the file `proposal` of its data
//! directory.
//!
//! `portwarden_server::formation` has the protocol. The file is text:
//!
//! ```text
//! portwarden proposal, format 1
//! cluster 5be0a9a1-1f0e-4b43-8f27-8c5d5dbe2f6b
//! 10.0.0.1:7701 0b9bd6a5-6f3c-4f0e-9a56-5b6b7a1f8d0e
//! 10.0.0.2:7701 6e0f8a53-64d1-4d0b-8d55-0a3d3f4f8b0c
//! ```
//!
//! The cluster id is computed from the members, so it also serves as a checksum.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use sha2::{Digest as _, Sha256};

use super::StoreError;

/// The name of the file in the data directory.
pub(super) const FILE: &str = "proposal";
const FIRST_LINE: &str = "portwarden proposal, format 1";

/// The members and the id of a new cluster.
///
/// The id is a hash of the members' addresses and incarnations. So nodes that see the same empty
/// nodes make the same proposal, and no other proposal has this id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Proposal {
    cluster_id: String,
    /// The incarnation of each member, by its peer address.
    members: BTreeMap<String, String>,
}

/// A member of a proposed cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposedMember<'a> {
    pub id: u64,
    pub peer: &'a str,
    pub incarnation: &'a str,
}

impl Proposal {
    /// Creates the proposal for these peer addresses, each with the incarnation of the node that
    /// runs there.
    pub fn new(members: impl IntoIterator<Item = (String, String)>) -> Proposal {
        let members: BTreeMap<_, _> = members.into_iter().collect();
        let hash = Sha256::digest(lines(&members));
        let mut id = [0; 16];
        id.copy_from_slice(&hash[..16]);
        let cluster_id = uuid::Builder::from_random_bytes(id).into_uuid().to_string();
        Proposal { cluster_id, members }
    }

    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The members in the order of their addresses. Their ids are 1, 2, 3 and so on.
    pub fn members(&self) -> impl Iterator<Item = ProposedMember<'_>> {
        let numbered = (1..).zip(&self.members);
        numbered.map(|(id, (peer, incarnation))| ProposedMember { id, peer, incarnation })
    }

    /// The peer addresses of the members by their ids.
    pub fn peers(&self) -> BTreeMap<u64, String> {
        self.members().map(|member| (member.id, member.peer.into())).collect()
    }

    /// The member with this incarnation.
    pub fn member(&self, incarnation: &str) -> Option<ProposedMember<'_>> {
        self.members().find(|member| member.incarnation == incarnation)
    }

    pub(super) fn text(&self) -> String {
        format!("{FIRST_LINE}\ncluster {}\n{}", self.cluster_id, lines(&self.members))
    }

    /// Reads the proposal in a data directory, if there is one.
    pub(super) fn read(dir: &Path) -> Result<Option<Proposal>, StoreError> {
        let file = dir.join(FILE);
        let text = match fs::read_to_string(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StoreError::io(&file, "cannot be read")(error)),
        };

        let members = text.lines().skip(2).filter_map(|line| line.split_once(' '));
        let proposal = Proposal::new(members.map(|(peer, inc)| (peer.into(), inc.into())));
        if proposal.text() != text {
            return Err(StoreError::damaged(&file, "it is not a proposal for a cluster"));
        }
        Ok(Some(proposal))
    }
}

fn lines(members: &BTreeMap<String, String>) -> String {
    members.iter().map(|(peer, incarnation)| format!("{peer} {incarnation}\n")).collect()
}
