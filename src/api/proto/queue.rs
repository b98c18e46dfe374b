//! Conversions of the messages of the queue.

use std::fmt;

use prost::Message as _;

use crate::v1::{Allocation, Claim, ClaimId, Quota, WaitingRequest};

impl From<&Claim> for ClaimId {
    fn from(claim: &Claim) -> ClaimId {
        ClaimId { name: claim.name.clone(), uid: claim.uid.clone() }
    }
}

impl From<&Allocation> for ClaimId {
    fn from(held: &Allocation) -> ClaimId {
        ClaimId { name: held.name.clone(), uid: held.uid.clone() }
    }
}

impl Quota {
    /// Returns these limits, and those of `other` where there are none.
    pub fn or(self, mut other: Quota) -> Quota {
        other.merge(&*self.encode_to_vec()).expect("an encoded message is valid");
        other
    }
}

impl WaitingRequest {
    /// The name of the first claim, which stands for the request.
    pub fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }
}

impl fmt::Display for WaitingRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            0 => write!(f, "{} is in the queue", self.name()),
            position => {
                write!(f, "{} is number {position} in the queue: {}", self.name(), self.reason)
            }
        }
    }
}
