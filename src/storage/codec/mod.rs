//! The binary format of log entries, votes and snapshots, on disk and between peers.
//!
//! Every value begins with a letter for its kind and a byte for its format version. bincode encodes the rest from
//! *mirror structs* (module `mirror`). They exist only for the format, so the types of openraft and of
//! [`portwarden_table`] can change freely. Decoding uses the same checked constructors as requests do, so it rejects
//! corrupt or malicious bytes.
//!
//! Example: a vote of term 7 for node 2, not yet committed, is `V`, 2 (the version), 7, 2, 0.
//!
//! # Versions
//!
//! Each feature level has the format version with the same number, from [`VERSION`] on. **A value is written in the
//! oldest version that can hold it.** A cluster has no data of a level before an operator raises it to that level.
//! Until then, nodes of the last release read everything that upgraded nodes write, and each node can be downgraded.
//! Afterwards, an older program reports an unsupported version or level, and not corruption.
//!
//! The bytes of a released version never change; `tests/storage/fixtures` has examples. Feature level 6 can add:
//!
//! - **A field** to any mirror struct or variant, as one line: `priority: Since<6, u32>`. Older versions have no bytes
//!   for it. The default of its type must mean "as before level 6", because any other content makes the value one of
//!   version 6.
//! - **A variant**, at the end of its enum.
//!
//! A command that uses the field or the variant must report level 6 as its feature level. The leader then does not
//! propose it too early, and its log entry has at least this version. A snapshot has the level of its table in its
//! first record.

mod metadata;
mod mirror;
mod small_list;
mod state;
mod value;
mod version;

use std::fmt;
use std::iter::{repeat, repeat_n};
use std::sync::Arc;

use bytes::Bytes;
use derive_more::Display;
use portwarden_identity::Principal;
use portwarden_table::{Command, Millis};

pub use self::metadata::{Ballot, Member, MembershipRecord, Position, SnapshotHead};
pub use self::mirror::Callers;
pub use self::state::{StateDecoder, encode_state};
pub use self::value::CodecError;
use self::value::{Kind, decode, encode, encode_at_least};
use self::version::NEWEST_VERSION;
pub use self::version::VERSION;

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
#[derive(Clone, Display)]
#[display("{} commands", self.commands().len())]
pub struct Batch(Arc<BatchParts>);

struct BatchParts {
    at: Millis,
    commands: Vec<Command>,
    callers: Callers,
    payload: Bytes,
}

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
        let batch = mirror::Payload::Batch {
            at: at.0,
            commands: mirror::Commands((&commands).into()),
            callers: mirrors.collect(),
        };
        let version = commands.iter().map(version_of).max().unwrap_or(VERSION);
        // The log counts the length of the payloads that it keeps in memory, so they must have no spare capacity.
        let payload = encode_at_least(Kind::Entry, version, batch).into_boxed_slice().into();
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
    VERSION.max(command.properties().feature_level as u8)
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

pub fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => encode(Kind::Entry, mirror::Payload::Blank).into(),
        Payload::Batch(batch) => batch.payload().clone(),
        Payload::Membership(membership) => {
            // An older node must fail to decode the first entry of a cluster that begins at a newer level.
            let level = membership.nodes.values().map(|member| member.begins_at_level).max();
            let level = level.unwrap_or_default();
            let version = level.clamp(u32::from(VERSION), u32::from(NEWEST_VERSION)) as u8;
            encode_at_least(Kind::Entry, version, mirror::Payload::Membership(membership.into()))
                .into()
        }
    }
}

/// Decodes the payload of a log entry. A [`Batch`] keeps `bytes` and does not copy them.
pub fn decode_payload(bytes: &Bytes) -> Result<Payload, CodecError> {
    Ok(match decode(Kind::Entry, bytes)? {
        mirror::Payload::Blank => Payload::Blank,
        mirror::Payload::Batch { at, commands: mirror::Commands(commands), callers } => {
            let (at, commands, payload) = (Millis(at), commands.into_owned(), bytes.clone());
            let callers =
                mirror::restore_callers(callers).map_err(|why| Kind::Entry.malformed(why))?;
            Payload::Batch(Batch(Arc::new(BatchParts { at, commands, callers, payload })))
        }
        mirror::Payload::Membership(membership) => Payload::Membership(membership.restore()),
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
    encode(Kind::SnapshotHead, mirror::SnapshotHead::from(head))
}

pub fn decode_head(bytes: &[u8]) -> Result<SnapshotHead, CodecError> {
    Ok(decode::<mirror::SnapshotHead<'_>>(Kind::SnapshotHead, bytes)?.restore())
}
