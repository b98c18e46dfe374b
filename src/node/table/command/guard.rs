//! The commands that set a value, and their guards. `state/recent_settings.rs` has the rules.

use bincode::de::BorrowDecoder;
use bincode::de::read::Reader as _;
use bincode::error::DecodeError;
use bincode::{BorrowDecode, Encode};

use super::Command;
use crate::values::guard::{Guard, Subject};
use crate::values::names::Revision;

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
        Some(Subject::of(parts))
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
