//! The binary format of log entries, votes and snapshots, on disk and between peers.
//!
//! Every value begins with a letter for its kind and a byte for the format [`VERSION`]. The rest is
//! in bincode's standard encoding: variable-length integers, and fields and variants by position.
//! The types of [`portwarden_table`] derive it. Those of openraft are first converted to the
//! records in `metadata`.
//!
//! Example: a vote of term 9 for node 2, not yet committed, is `V`, the version, 9, 2, 0.
//!
//! Decoding uses the same checking constructors as requests do, and limits the memory that a length
//! in the input can reserve. So it rejects corrupt or malicious bytes. Decision 5 describes how to
//! change the format.

mod metadata;
mod state;
mod value;

use std::fmt;
use std::iter::{repeat, repeat_n};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;
use derive_more::Display;
use portwarden_identity::Principal;
use portwarden_table::{Command, Millis};

pub use self::metadata::{Ballot, Member, MembershipRecord, Position, SnapshotHead};
pub use self::state::{StateDecoder, decode_feature_level, encode_state};
pub use self::value::{CodecError, VERSION};
use self::value::{Kind, decode, encode};

/// The callers of the commands in a batch, in the same order: each with the number of its commands.
/// `None` stands for the leader itself, or for a caller without an identity. Commands beyond the
/// list have no caller.
pub type Callers = Vec<(u32, Option<Arc<Principal>>)>;

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// An empty entry, which a new leader appends.
    Blank,
    Batch(Batch),
    Membership(MembershipRecord),
}

/// The commands of one log entry, in the order in which they are applied, together with their
/// encoded form. Clones share both, so a node encodes or decodes each entry only once.
#[derive(Clone, Display)]
#[display("{} commands", self.commands().len())]
pub struct Batch(Arc<BatchParts>);

struct BatchParts {
    content: BatchContent,
    payload: Bytes,
}

#[derive(PartialEq, Encode, BorrowDecode)]
struct BatchContent {
    at: Millis,
    commands: Vec<Command>,
    callers: Callers,
}

/// The stored form of a [`Payload`]. `B` is a [`BatchContent`], or a reference to one during
/// encoding.
#[derive(Encode, BorrowDecode)]
enum Entry<B> {
    Blank,
    Batch(B),
    Membership(MembershipRecord),
}

fn encode_entry(entry: Entry<&BatchContent>) -> Bytes {
    // The log counts the length of the payloads that it keeps in memory, so they must have no spare
    // capacity.
    encode(Kind::Entry, entry).into_boxed_slice().into()
}

impl Batch {
    /// Encodes commands without callers. `at` is the wall-clock time of the leader when it proposed
    /// the entry. It is only displayed; no decision depends on it.
    pub fn new(at: Millis, commands: Vec<Command>) -> Batch {
        Batch::with_callers(at, commands, Callers::new())
    }

    /// Like [`Batch::new`], for commands with callers.
    pub fn with_callers(at: Millis, commands: Vec<Command>, callers: Callers) -> Batch {
        let known = callers.iter().any(|(_, caller)| caller.is_some());
        let callers = if known { callers } else { Callers::new() };
        let content = BatchContent { at, commands, callers };
        let payload = encode_entry(Entry::Batch(&content));
        Batch(Arc::new(BatchParts { content, payload }))
    }

    pub fn at(&self) -> Millis {
        self.0.content.at
    }

    pub fn commands(&self) -> &[Command] {
        &self.0.content.commands
    }

    /// The caller of each command.
    pub fn callers(&self) -> impl Iterator<Item = Option<&Arc<Principal>>> {
        let known = self.0.content.callers.iter();
        let known = known.flat_map(|(count, caller)| repeat_n(caller.as_ref(), *count as usize));
        known.chain(repeat(None)).take(self.commands().len())
    }

    /// The encoded entry, identical to the result of [`encode_payload`].
    pub fn payload(&self) -> &Bytes {
        &self.0.payload
    }
}

impl PartialEq for Batch {
    fn eq(&self, other: &Batch) -> bool {
        self.0.content == other.0.content
    }
}

impl Eq for Batch {}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, commands) = (self.at(), self.commands());
        f.debug_struct("Batch").field("at", &at).field("commands", &commands).finish()
    }
}

pub fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => encode_entry(Entry::Blank),
        Payload::Batch(batch) => batch.payload().clone(),
        Payload::Membership(membership) => encode_entry(Entry::Membership(membership.clone())),
    }
}

/// Decodes the payload of a log entry. A [`Batch`] keeps `bytes` and does not copy them.
///
/// # Errors
///
/// [`CodecError::Version`] for another format version, and [`CodecError::Malformed`] if `bytes` is
/// not exactly one payload.
pub fn decode_payload(bytes: &Bytes) -> Result<Payload, CodecError> {
    Ok(match decode(Kind::Entry, bytes)? {
        Entry::Blank => Payload::Blank,
        Entry::Batch(content) => {
            Payload::Batch(Batch(Arc::new(BatchParts { content, payload: bytes.clone() })))
        }
        Entry::Membership(membership) => Payload::Membership(membership),
    })
}

pub fn encode_ballot(ballot: &Ballot) -> Vec<u8> {
    encode(Kind::Vote, ballot)
}

/// Decodes a vote.
///
/// # Errors
///
/// [`CodecError::Version`] for another format version, and [`CodecError::Malformed`] if `bytes` is
/// not exactly one vote.
pub fn decode_ballot(bytes: &[u8]) -> Result<Ballot, CodecError> {
    decode(Kind::Vote, bytes)
}

pub fn encode_position(position: &Position) -> Vec<u8> {
    encode(Kind::Position, position)
}

/// Decodes a position in the log.
///
/// # Errors
///
/// [`CodecError::Version`] for another format version, and [`CodecError::Malformed`] if `bytes` is
/// not exactly one position.
pub fn decode_position(bytes: &[u8]) -> Result<Position, CodecError> {
    decode(Kind::Position, bytes)
}

pub fn encode_head(head: &SnapshotHead) -> Vec<u8> {
    encode(Kind::SnapshotHead, head)
}

/// Decodes the head of a snapshot.
///
/// # Errors
///
/// [`CodecError::Version`] for another format version, and [`CodecError::Malformed`] if `bytes` is
/// not exactly one head.
pub fn decode_head(bytes: &[u8]) -> Result<SnapshotHead, CodecError> {
    decode(Kind::SnapshotHead, bytes)
}
