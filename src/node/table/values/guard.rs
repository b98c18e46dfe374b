//! The values with which the table recognises a late copy of a setting.

use bincode::{BorrowDecode, Encode};
use sha2::{Digest as _, Sha256};

/// The call and the age of one attempt of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Guard {
    /// All attempts of one call have the same id.
    pub call: u64,
    /// The last number of a setting that the client had received when it sent the attempt.
    pub seen: u64,
}

impl Guard {
    /// `request_id` is the text that the client has chosen for its call.
    pub fn new(request_id: &str, seen: u64) -> Guard {
        Guard { call: fingerprint(&[request_id]), seen }
    }
}

/// The fingerprint of the object that a setting changes. If two objects have the same one, a client
/// needs one more attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Subject(u64);

impl Subject {
    /// Takes the kind of the object, and its name.
    pub(crate) fn of(parts: [&str; 2]) -> Subject {
        Subject(fingerprint(&parts))
    }
}

/// Snapshots contain the results, so this function must never change.
fn fingerprint(parts: &[&str]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = Sha256::digest(parts.join("\0")).into();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}
