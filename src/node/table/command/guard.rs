//! The guard of a command that sets a value. `state/recent_settings.rs` has its rules.

use bincode::de::BorrowDecoder;
use bincode::de::read::Reader as _;
use bincode::error::DecodeError;
use bincode::{BorrowDecode, Encode};
use sha2::{Digest as _, Sha256};

use super::Command;
use crate::values::names::Revision;

/// The facts with which the table recognises a late copy of a setting.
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

/// The command inside a [`Command::Guarded`].
#[derive(Debug, Clone, PartialEq, Eq, Encode)]
pub struct Setting(pub(crate) Box<Command>);

/// Refuses a guarded command inside another one, because deep nesting would overflow the stack.
impl<'de, Context> BorrowDecode<'de, Context> for Setting {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        // A command begins with the index of its variant, which takes one byte.
        let index = decoder.reader().peek_read(1).map(|bytes| usize::from(bytes[0]));
        match index.and_then(|index| Command::KINDS.get(index)) {
            None | Some(&"guarded") => Err(DecodeError::Other("a guard needs a plain command")),
            Some(_) => Ok(Setting(BorrowDecode::borrow_decode(decoder)?)),
        }
    }
}

impl Command {
    /// Returns the object whose value the command replaces. Other commands have none, because a
    /// uid, a version or a token already fences their late copies, or nothing can undo them.
    pub fn subject(&self) -> Option<Subject> {
        let parts = match self {
            Command::RegisterWorker { name, .. }
            | Command::UpdateWorker { name, .. }
            | Command::SetWorkerPhase { name, .. }
            | Command::VerifyWorker { name, .. }
            | Command::RemoveWorker { name, .. }
            | Command::Quarantine { worker: name, .. }
            | Command::LiftQuarantine { worker: name, .. }
            | Command::QuarantineGpus { worker: name, .. }
            | Command::LiftGpuQuarantine { worker: name, .. } => ["worker", name.as_str()],
            Command::Update { name, .. }
            | Command::SetHealth { name, .. }
            | Command::SetLoopbackPorts { name, .. }
            | Command::Attach { name, version: Revision(0), .. }
            | Command::Confirm { name, version: Revision(0), .. }
            | Command::ConfirmReadiness { name, version: Revision(0), .. } => {
                ["instance", name.as_str()]
            }
            Command::SetQuota { owner, .. } => {
                ["quota", owner.as_ref().map_or("", |owner| owner.as_str())]
            }
            // A new member leaves its other team.
            Command::SetTeam { .. } => ["teams", ""],
            Command::CreateAccessToken { principal, .. } => ["token", &principal.name],
            Command::RevokeAccessToken { name } => ["token", name],
            Command::SetSizing { .. } => ["sizing", ""],
            _ => return None,
        };
        Some(Subject(fingerprint(&parts)))
    }

    /// Wraps a command that has a [`Command::subject`].
    pub fn guarded(self, guard: Guard) -> Command {
        Command::Guarded { guard, setting: Setting(Box::new(self)) }
    }

    /// The command without its guard.
    pub fn unguarded(&self) -> &Command {
        match self {
            Command::Guarded { setting, .. } => &setting.0,
            plain => plain,
        }
    }
}

/// Snapshots contain the results, so this function must never change.
fn fingerprint(parts: &[&str]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = Sha256::digest(parts.join("\0")).into();
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}
