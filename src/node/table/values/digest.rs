//! Hashes of encoded values. Replicas compare the [`Digest`] of their tables.

use std::fmt;

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use bincode::{BorrowDecode, Encode};
use derive_more::Display;
use itertools::Itertools as _;
use sha2::{Digest as _, Sha256};

/// A SHA-256 digest. Equal tables have equal digests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display, Encode, BorrowDecode)]
#[display("{:02x}", _0.iter().format(""))]
pub struct Digest(pub [u8; 32]);

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Hashes the encoding of values. Each text and list is encoded with its length, so values need no
/// separator.
#[derive(Default)]
pub(crate) struct Hasher(Sha256);

impl Hasher {
    pub(crate) fn add(&mut self, value: impl Encode) {
        bincode::encode_into_writer(value, self, bincode::config::standard())
            .expect("writing to a hash cannot fail");
    }

    pub(crate) fn finish(self) -> [u8; 32] {
        self.0.finalize().into()
    }
}

impl Writer for Hasher {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.update(bytes);
        Ok(())
    }
}
