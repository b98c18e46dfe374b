//! Encodes and decodes one value: a letter for its kind, its format version, and the bytes from bincode.

use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Encode};

use super::version::{NEWEST_VERSION, VERSION, with_version};

/// Largest amount of memory that decoding one value may allocate. It protects against wrong lengths in
/// the input.
const DECODED_MAX_BYTES: usize = 256 << 20;

/// The reasons why bytes cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{what} has format version {found}, this build reads {VERSION} to {supported}")]
    Version { what: &'static str, found: u32, supported: u32 },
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

    /// Checks the first two bytes. Returns the version, and the remaining bytes.
    pub fn split_prefix(self, bytes: &[u8]) -> Result<(u8, &[u8]), CodecError> {
        let what = self.name();
        match bytes.strip_prefix(&[self as u8]) {
            Some([version @ VERSION..=NEWEST_VERSION, rest @ ..]) => Ok((*version, rest)),
            Some([found, ..]) => Err(CodecError::Version {
                what,
                found: u32::from(*found),
                supported: u32::from(NEWEST_VERSION),
            }),
            _ => Err(self.malformed("it begins like another kind of value")),
        }
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<DECODED_MAX_BYTES>()
}

/// Encodes a value in the oldest version that can hold it.
pub fn encode(kind: Kind, value: impl Encode) -> Vec<u8> {
    encode_at_least(kind, VERSION, value)
}

/// Like [`encode`], but in no version below `oldest`.
pub fn encode_at_least(kind: Kind, oldest: u8, value: impl Encode) -> Vec<u8> {
    let attempt = |version| {
        let mut bytes = vec![kind as u8, version];
        append(&value, &mut bytes).then_some(bytes)
    };
    (oldest..=NEWEST_VERSION).find_map(attempt).expect("the newest version holds every value")
}

/// Appends a part to an encoded value, in the version of that value. Returns false and changes nothing if the part
/// needs a newer version.
#[must_use]
pub fn append(part: &impl Encode, bytes: &mut Vec<u8>) -> bool {
    let (version, length) = (bytes[1], bytes.len());
    // Writing to a `Vec` cannot fail, so only a `Since` field returns an error.
    let encode = || bincode::encode_into_writer(part, Appender(bytes), config());
    let fits = with_version(version, encode).is_ok();
    if !fits {
        bytes.truncate(length);
    }
    fits
}

/// A bincode writer for a `Vec`. It is faster than the one for `std::io::Write`, which handles an error
/// for each field.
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
    version: u8,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), CodecError> {
    match with_version(version, || bincode::borrow_decode_from_slice(bytes, config())) {
        Ok((part, read)) => Ok((part, &bytes[read..])),
        Err(DecodeError::OtherString(why)) => Err(kind.malformed(why)),
        Err(error) => Err(kind.malformed(error.to_string())),
    }
}

/// Decodes one value, which must use all of `bytes`.
pub fn decode<'a, T: BorrowDecode<'a, ()>>(kind: Kind, bytes: &'a [u8]) -> Result<T, CodecError> {
    let (version, rest) = kind.split_prefix(bytes)?;
    let (value, rest) = decode_part(kind, version, rest)?;
    match rest.len() {
        0 => Ok(value),
        n => Err(kind.malformed(format!("{n} bytes follow its end"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::version::Since;

    /// A command and its claims, as a release has written them.
    mod released {
        #[derive(Debug, PartialEq, bincode::Encode, bincode::BorrowDecode)]
        pub enum Command<'a> {
            Allocate { claims: Vec<Claim<'a>>, confirm_within: u64 },
        }

        #[derive(Debug, PartialEq, bincode::Encode, bincode::BorrowDecode)]
        pub struct Claim<'a> {
            pub name: &'a str,
        }
    }

    /// The same types, each with one more field.
    #[derive(Debug, PartialEq, Encode, BorrowDecode)]
    enum Command<'a> {
        Allocate { claims: Vec<Claim<'a>>, confirm_within: u64, wait: Since<3, bool> },
    }

    #[derive(Debug, PartialEq, Encode, BorrowDecode)]
    struct Claim<'a> {
        name: &'a str,
        queue: Since<3, Option<&'a str>>,
    }

    fn allocate(second_queue: Option<&str>, wait: bool) -> Command<'_> {
        let claim = |name, queue| Claim { name, queue: Since(queue) };
        let claims = vec![claim("a", None), claim("b", second_queue)];
        Command::Allocate { claims, confirm_within: 9, wait: Since(wait) }
    }

    #[test]
    fn unused_later_fields_leave_the_released_bytes_unchanged() {
        let claims = ["a", "b"].map(|name| released::Claim { name }).into();
        let bytes = encode(Kind::Entry, released::Command::Allocate { claims, confirm_within: 9 });
        assert_eq!(bytes, b"E\x02\x00\x02\x01a\x01b\x09");
        assert_eq!(encode(Kind::Entry, allocate(None, false)), bytes);
        assert_eq!(decode(Kind::Entry, &bytes), Ok(allocate(None, false)));
    }

    #[test]
    fn used_later_field_raises_the_version_of_the_whole_value() {
        for (command, bytes) in [
            (allocate(Some("q"), false), &b"E\x03\x00\x02\x01a\x00\x01b\x01\x01q\x09\x00"[..]),
            (allocate(None, true), b"E\x03\x00\x02\x01a\x00\x01b\x00\x09\x01"),
        ] {
            assert_eq!(encode(Kind::Entry, &command), bytes);
            assert_eq!(decode(Kind::Entry, bytes), Ok(command));
        }
    }

    /// This happens if another command of the same batch needs the newer version.
    #[test]
    fn newer_version_contains_unused_later_fields() {
        let bytes = encode_at_least(Kind::Entry, 3, allocate(None, false));
        assert_eq!(bytes, b"E\x03\x00\x02\x01a\x00\x01b\x00\x09\x00");
        assert_eq!(decode(Kind::Entry, &bytes), Ok(allocate(None, false)));
    }
}
