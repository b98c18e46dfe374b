//! A digest of the table, by which replicas check that their tables are equal.
//!
//! The digest is the SHA-256 of the encoded [records](State::records). It takes O(table), so it is
//! computed in the background, from a clone.

use std::fmt;
use std::sync::Arc;

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use bincode::{BorrowDecode, Encode};
use derive_more::Display;
use itertools::Itertools as _;
use sha2::{Digest as _, Sha256};

use super::claim::Claim;
use super::queue::{Shape, Terms};
use super::state::State;

/// A SHA-256 digest. Equal tables have equal digests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, Encode, BorrowDecode)]
#[display("{:02x}", _0.iter().format(""))]
pub struct Digest(pub [u8; 32]);

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Computes the digest of a table.
pub fn digest(state: &State) -> Digest {
    let mut hasher = Hasher::default();
    for record in state.records() {
        hasher.add(record);
    }
    Digest(hasher.finish())
}

/// Computes the shape of a request.
pub(crate) fn shape(claims: &[Arc<Claim>], terms: Terms) -> Shape {
    let mut hasher = Hasher::default();
    hasher.add((terms.priority, terms.preemptible, terms.time));
    for claim in claims {
        hasher.add(claim.distinct_worker);
        hasher.add((&claim.placement, &claim.ports, &claim.gpus, claim.memory_bytes));
        hasher.add((claim.cpus, &claim.exclusions));
    }
    let hash = hasher.finish();
    Shape(u128::from_be_bytes(std::array::from_fn(|i| hash[i])))
}

/// Hashes the encoding of values. Each text and list is encoded with its length, so values need no
/// separator.
#[derive(Default)]
struct Hasher(Sha256);

impl Hasher {
    fn add(&mut self, value: impl Encode) {
        bincode::encode_into_writer(value, self, bincode::config::standard())
            .expect("writing to a hash cannot fail");
    }

    fn finish(self) -> [u8; 32] {
        self.0.finalize().into()
    }
}

impl Writer for Hasher {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.update(bytes);
        Ok(())
    }
}
