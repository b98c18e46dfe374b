//! The binary format of log entries, votes and snapshots, on disk and between peers.
//!
//! Every value begins with a letter for its kind and a byte for the version of the format. The rest is
//! encoded by bincode from *mirror structs* (module `v1`). They exist only for the format, so the types
//! of openraft and of [`portwarden_table`] can change freely. Decoding uses the same checked constructors
//! as requests do. Damaged or malicious bytes are therefore rejected.
//!
//! Example: a vote of term 7 for node 2, not yet committed, is `V`, 2 (the version), 7, 2, 0.
//!
//! Rules for changes. During an upgrade, nodes of the last release read what new nodes write, and each node can go
//! back to that release until an operator raises the feature level:
//!
//! - A program writes [`VERSION`], and reads it and the newer versions that it supports. Any other version is an
//!   error. So `VERSION` can change only if the program still writes the old version
//!   until the feature level is raised.
//! - The bytes of released values never change, and their structs get no new fields. `tests/storage/fixtures` contains
//!   examples, which every later program reads.
//! - New data is a new variant at the end of an enum. A cluster writes it only from a new feature level on.
//! - A log entry that needs a feature level above `VERSION` has that level as its version. Otherwise an older program
//!   would report an unknown variant as damage.

mod small_list;
mod state;
mod v1;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::iter::{repeat, repeat_n};
use std::sync::Arc;

use bincode::error::{DecodeError, EncodeError};
use bytes::Bytes;
use portwarden_identity::Principal;
use portwarden_table::{Command, Millis};

pub use self::state::{StateDecoder, encode_state};

/// The version that this program writes. It is also the oldest one that it reads.
pub const VERSION: u8 = 2;

/// The newest version that this program reads. Only log entries have versions above [`VERSION`].
const NEWEST_READ: u8 = 3;

/// Largest amount of memory that decoding one value may allocate. It protects against wrong lengths in
/// the input.
const DECODED_MAX_BYTES: usize = 256 << 20;

/// The reasons why bytes cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{what} has format version {found}, this build reads {VERSION} to {supported}")]
    Version { what: &'static str, found: u32, supported: u32 },
    #[error("{what} has format version 1, which was never released")]
    Unreleased { what: &'static str },
    /// The table in a snapshot needs a newer program.
    #[error("it has feature level {found}, this build supports up to {known}")]
    FeatureLevel { found: u32, known: u32 },
    #[error("it has feature level 1, which only builds before version 0.1.0 created")]
    UnreleasedFeatureLevel,
    #[error("{what} cannot be read: {why}")]
    Malformed { what: &'static str, why: String },
}

/// Identifies a log entry: its index, and the term and the node id of the leader that proposed it. It is
/// encoded as it is, so its fields never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, bincode::Encode, bincode::Decode)]
pub struct Position {
    pub term: u64,
    pub node: u64,
    pub index: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (term {}, node {})", self.index, self.term, self.node)
    }
}

/// The vote of a node for a leader in one term. It is encoded as it is, so its fields never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Ballot {
    pub term: u64,
    pub node: u64,
    /// A quorum has granted the vote, so the node is the leader of that term.
    pub committed: bool,
}

/// The record of a member in the membership. Every record has the cluster id, so the first log entry and
/// every snapshot have it too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub cluster_id: String,
    /// The address for other members, `host:port`.
    pub peer: String,
    /// The address for clients, `host:port`.
    pub client: String,
    /// The random id of the member's data directory (see [`crate::DataDir`]). Empty until the
    /// member has joined. After that it never changes.
    pub incarnation: String,
    /// The feature level of a new cluster, in its first membership. 0 for members that joined later.
    pub begins_at_level: u32,
    /// The name in the certificate of the member. Only this certificate can speak for the member. Empty
    /// if the cluster has no TLS, and until the leader has read the name. After that it never changes.
    pub certificate: String,
}

/// The default is valid in a first membership, because the test suite of openraft builds memberships from it.
impl Default for Member {
    fn default() -> Member {
        let [cluster_id, peer, client, incarnation, certificate] = Default::default();
        let begins_at_level = portwarden_table::FEATURE_LEVEL_MIN;
        Member { cluster_id, peer, client, incarnation, begins_at_level, certificate }
    }
}

impl Member {
    /// Returns the record with the incarnation and client address that the node reports, and with its certificate. An
    /// incarnation and a certificate never change once they are set.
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
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MembershipRecord {
    /// Ids of the voters. There are two sets while a membership change is in progress.
    pub configs: Vec<BTreeSet<u64>>,
    /// All members by id, including learners.
    pub nodes: BTreeMap<u64, Member>,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// An empty entry, which a new leader appends.
    Blank,
    Batch(Batch),
    Membership(MembershipRecord),
}

/// The commands of one log entry, in the order in which they are applied, together with their encoded
/// form. Clones share both, so a node encodes or decodes each entry only once.
#[derive(Clone)]
pub struct Batch(Arc<BatchParts>);

struct BatchParts {
    at: Millis,
    commands: Vec<Command>,
    callers: Callers,
    payload: Bytes,
}

/// The callers of the commands in a batch, in the same order: each with the number of its commands. `None` stands for the
/// leader itself, or for a caller without an identity. Commands beyond the list have no caller.
pub type Callers = Vec<(u32, Option<Arc<Principal>>)>;

impl Batch {
    /// Encodes commands without callers. `at` is the wall-clock time of the leader when it proposed the
    /// entry. It is only displayed; no decision depends on it.
    pub fn new(at: Millis, commands: Vec<Command>) -> Batch {
        Batch::with_callers(at, commands, Callers::new())
    }

    /// Like [`Batch::new`], for commands with callers.
    pub fn with_callers(at: Millis, commands: Vec<Command>, callers: Callers) -> Batch {
        let known = callers.iter().any(|(_, caller)| caller.is_some());
        let callers = if known { callers } else { Callers::new() };
        let mirrors =
            callers.iter().map(|(count, caller)| (*count, caller.as_deref().map(Into::into)));
        let mirror = v1::Payload::Batch {
            at: at.0,
            commands: v1::Commands((&commands).into()),
            callers: mirrors.collect(),
        };
        let version = commands.iter().map(version_of).max().unwrap_or(VERSION);
        let payload = encode_as(Kind::Entry, version, mirror).into();
        Batch(Arc::new(BatchParts { at, commands, callers, payload }))
    }

    pub fn at(&self) -> Millis {
        self.0.at
    }

    pub fn commands(&self) -> &[Command] {
        &self.0.commands
    }

    /// The caller of each command.
    pub fn callers(&self) -> impl Iterator<Item = Option<&Arc<Principal>>> {
        let known = self.0.callers.iter();
        let known = known.flat_map(|(count, caller)| repeat_n(caller.as_ref(), *count as usize));
        known.chain(repeat(None)).take(self.commands().len())
    }

    /// The encoded entry, identical to the result of [`encode_payload`].
    pub fn payload(&self) -> &Bytes {
        &self.0.payload
    }
}

/// The version of a log entry with this command.
fn version_of(command: &Command) -> u8 {
    match command {
        Command::SetSizing { .. } => 3,
        _ => VERSION,
    }
}

impl PartialEq for Batch {
    fn eq(&self, other: &Batch) -> bool {
        (self.at(), self.commands()) == (other.at(), other.commands())
            && self.0.callers == other.0.callers
    }
}

impl Eq for Batch {}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, commands) = (self.at(), self.commands());
        f.debug_struct("Batch").field("at", &at).field("commands", &commands).finish()
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.commands().len())
    }
}

/// Describes the content of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotHead {
    /// The last log entry that the snapshot includes.
    pub last: Option<Position>,
    /// The log entry that contains `membership`.
    pub membership_at: Option<Position>,
    pub membership: MembershipRecord,
}

/// The kinds of encoded values. Each has a letter, which is the first byte of the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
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

    /// The first two bytes of a value: kind and version.
    fn prefix(self, version: u8) -> [u8; 2] {
        [self as u8, version]
    }

    fn malformed(self, why: impl Into<String>) -> CodecError {
        CodecError::Malformed { what: self.name(), why: why.into() }
    }

    /// Checks the first two bytes. Returns the remaining bytes.
    fn split_prefix(self, bytes: &[u8]) -> Result<&[u8], CodecError> {
        match bytes {
            [letter, VERSION..=NEWEST_READ, rest @ ..] if *letter == self as u8 => Ok(rest),
            [letter, 1, ..] if *letter == self as u8 => {
                Err(CodecError::Unreleased { what: self.name() })
            }
            [letter, found, ..] if *letter == self as u8 => Err(CodecError::Version {
                what: self.name(),
                found: u32::from(*found),
                supported: u32::from(NEWEST_READ),
            }),
            _ => Err(self.malformed("it begins like another kind of value")),
        }
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<DECODED_MAX_BYTES>()
}

fn encode<T: bincode::Encode>(kind: Kind, value: T) -> Vec<u8> {
    encode_as(kind, VERSION, value)
}

fn encode_as<T: bincode::Encode>(kind: Kind, version: u8, value: T) -> Vec<u8> {
    let mut bytes = kind.prefix(version).to_vec();
    append(value, &mut bytes);
    bytes
}

fn append<T: bincode::Encode>(value: T, bytes: &mut Vec<u8>) {
    // Writing to a `Vec` cannot fail, and the mirror structs contain no type that fails to encode.
    bincode::encode_into_writer(value, Appender(bytes), config()).expect("encoding to memory");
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

/// Decodes one value. Returns it with the bytes that follow it.
fn decode_part<'a, T: bincode::BorrowDecode<'a, ()>>(
    kind: Kind,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), CodecError> {
    let (value, read) =
        bincode::borrow_decode_from_slice(bytes, config()).map_err(|error| match error {
            DecodeError::OtherString(why) => kind.malformed(why),
            error => kind.malformed(error.to_string()),
        })?;
    Ok((value, &bytes[read..]))
}

/// Decodes one value, which must use all of `bytes`.
fn decode<'a, T: bincode::BorrowDecode<'a, ()>>(
    kind: Kind,
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    let rest = kind.split_prefix(bytes)?;
    let (value, rest) = decode_part(kind, rest)?;
    match rest.len() {
        0 => Ok(value),
        n => Err(kind.malformed(format!("{n} bytes follow its end"))),
    }
}

pub fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => encode(Kind::Entry, v1::Payload::Blank).into(),
        Payload::Batch(batch) => batch.payload().clone(),
        Payload::Membership(membership) => {
            // Version 0.1.0 does not check the level at which a cluster begins.
            let level = membership.nodes.values().map(|member| member.begins_at_level).max();
            let level = level.unwrap_or_default();
            let version = level.clamp(u32::from(VERSION), u32::from(NEWEST_READ)) as u8;
            encode_as(Kind::Entry, version, v1::Payload::Membership(membership.into())).into()
        }
    }
}

/// Decodes the payload of a log entry. A [`Batch`] keeps `bytes` and does not copy them.
pub fn decode_payload(bytes: &Bytes) -> Result<Payload, CodecError> {
    Ok(match decode(Kind::Entry, bytes)? {
        v1::Payload::Blank => Payload::Blank,
        v1::Payload::Batch { at, commands: v1::Commands(commands), callers } => {
            let (at, commands, payload) = (Millis(at), commands.into_owned(), bytes.clone());
            let callers = v1::restore_callers(callers).map_err(|why| Kind::Entry.malformed(why))?;
            Payload::Batch(Batch(Arc::new(BatchParts { at, commands, callers, payload })))
        }
        v1::Payload::Membership(membership) => Payload::Membership(membership.restore()),
    })
}

pub fn encode_ballot(ballot: &Ballot) -> Vec<u8> {
    encode(Kind::Vote, ballot)
}

pub fn decode_ballot(bytes: &[u8]) -> Result<Ballot, CodecError> {
    decode(Kind::Vote, bytes)
}

pub fn encode_position(position: &Position) -> Vec<u8> {
    encode(Kind::Position, position)
}

pub fn decode_position(bytes: &[u8]) -> Result<Position, CodecError> {
    decode(Kind::Position, bytes)
}

pub fn encode_head(head: &SnapshotHead) -> Vec<u8> {
    encode(Kind::SnapshotHead, v1::SnapshotHead::from(head))
}

pub fn decode_head(bytes: &[u8]) -> Result<SnapshotHead, CodecError> {
    Ok(decode::<v1::SnapshotHead<'_>>(Kind::SnapshotHead, bytes)?.restore())
}
