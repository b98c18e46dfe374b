//! Encodes and decodes one value: a letter for its kind, its format version, and the bytes from
//! bincode.

use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Encode};

/// The format version of all values, and of the data directory. This build reads no other one.
pub const VERSION: u8 = 8;

/// Largest amount of memory that decoding one value may allocate. It protects against wrong lengths
/// in the input.
const DECODED_MAX_BYTES: usize = 256 << 20;

/// The reasons why bytes cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{what} has format version {found}, this build reads {VERSION}")]
    Version { what: &'static str, found: u32 },
    /// The table in a snapshot needs a newer program.
    #[error("it has feature level {found}, this build supports up to {known}")]
    FeatureLevel { found: u32, known: u32 },
    /// The table in a snapshot needs an older program.
    #[error("it has feature level {found}, which this build no longer supports")]
    FeatureLevelTooOld { found: u32 },
    #[error("{what} cannot be read: {why}")]
    Malformed { what: &'static str, why: String },
}

/// The kinds of encoded values. Each has a letter, which is the first byte of the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Entry = b'E' as isize,
    Vote = b'V' as isize,
    Position = b'P' as isize,
    SnapshotHead = b'H' as isize,
    SnapshotRecord = b'R' as isize,
}

impl Kind {
    /// The name in error messages.
    fn name(self) -> &'static str {
        match self {
            Kind::Entry => "log entry",
            Kind::Vote => "vote",
            Kind::Position => "log position",
            Kind::SnapshotHead => "snapshot head",
            Kind::SnapshotRecord => "snapshot record",
        }
    }

    pub fn malformed(self, why: impl Into<String>) -> CodecError {
        CodecError::Malformed { what: self.name(), why: why.into() }
    }

    /// The first two bytes of a value.
    pub fn prefix(self) -> [u8; 2] {
        [self as u8, VERSION]
    }

    /// Checks the first two bytes, and returns the remaining ones.
    pub fn strip_prefix(self, bytes: &[u8]) -> Result<&[u8], CodecError> {
        match bytes.strip_prefix(&[self as u8]) {
            Some([VERSION, rest @ ..]) => Ok(rest),
            Some(&[found, ..]) => {
                Err(CodecError::Version { what: self.name(), found: found.into() })
            }
            _ => Err(self.malformed("it begins like another kind of value")),
        }
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<DECODED_MAX_BYTES>()
}

pub fn encode(kind: Kind, value: impl Encode) -> Vec<u8> {
    let mut bytes = kind.prefix().to_vec();
    append(&value, &mut bytes);
    bytes
}

/// Appends a part to an encoded value.
pub fn append(part: &impl Encode, bytes: &mut Vec<u8>) {
    bincode::encode_into_writer(part, Appender(bytes), config())
        .expect("writing to a Vec cannot fail");
}

/// A bincode writer for a `Vec`. It is faster than the one for `std::io::Write`, which handles an
/// error for each field.
struct Appender<'a>(&'a mut Vec<u8>);

impl bincode::enc::write::Writer for Appender<'_> {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Decodes one part of a value. Returns it with the bytes that follow it.
pub fn decode_part<'a, T: BorrowDecode<'a, ()>>(
    kind: Kind,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), CodecError> {
    match bincode::borrow_decode_from_slice(bytes, config()) {
        Ok((part, read)) => Ok((part, &bytes[read..])),
        Err(DecodeError::OtherString(why)) => Err(kind.malformed(why)),
        Err(error) => Err(kind.malformed(error.to_string())),
    }
}

/// Decodes one value, which must use all of `bytes`.
pub fn decode<'a, T: BorrowDecode<'a, ()>>(kind: Kind, bytes: &'a [u8]) -> Result<T, CodecError> {
    let (value, rest) = decode_part(kind, kind.strip_prefix(bytes)?)?;
    match rest.len() {
        0 => Ok(value),
        n => Err(kind.malformed(format!("{n} bytes follow its end"))),
    }
}
