//! A log entry that panics while it is applied (decision 9).
//!
//! Every node applies the same entries. So a bug in one rule of the table stops all nodes, and
//! stops them again at each start. The operator then needs to know the entry and its callers, and
//! that `portwarden recover` can continue with the table from before it.

use std::fmt;

use portwarden_identity::Principal;
use portwarden_storage::exit_after_panic;
use portwarden_table::Command;

use super::types::Batch;

/// The description of a command is cut after this many characters. A gang with labels can have
/// hundreds of kilobytes.
const COMMAND_MAX_CHARS: usize = 2_000;

/// A log entry whose command has panicked. That command may have changed only a part of the table.
#[derive(Debug)]
pub struct PanickedEntry {
    pub index: u64,
    pub(super) batch: Batch,
    /// The number of commands that were complete before the panic.
    pub(super) completed: usize,
    /// The message of the panic.
    pub(super) message: String,
}

impl PanickedEntry {
    /// Describes each command of the entry, with its number and its caller.
    pub fn commands(&self) -> impl Iterator<Item = String> {
        let commands = self.batch.commands().iter().zip(self.batch.callers()).zip(1..);
        commands.map(|((command, caller), number)| describe(number, command, caller.map(|c| &**c)))
    }

    /// Logs the entry, and ends the process.
    pub(super) fn exit(&self) -> ! {
        // The logger limits the rate of each statement, and an entry can have hundreds of commands.
        if let Some(command) = self.commands().nth(self.completed) {
            tracing::error!(index = self.index, "the table panics in {command}");
        }
        for command in self.commands() {
            tracing::error!(index = self.index, "the log entry that panics has {command}");
        }

        exit_after_panic(&format!(
            "{self}. If all nodes exit at this entry, install a version without this bug, or use \
             `portwarden recover --stop-before-panic` (\"An entry of the log panics\" in \
             docs/guides/recovery.md)"
        ))
    }
}

impl fmt::Display for PanickedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PanickedEntry { index, batch, completed, message } = self;
        let (number, count) = (completed + 1, batch.commands().len());
        write!(f, "log entry {index} panics in command {number} of {count}: {message}")
    }
}

fn describe(number: usize, command: &Command, caller: Option<&Principal>) -> String {
    let caller = match caller {
        Some(caller) => format!("from {} ({})", caller.name, caller.role.name()),
        None => "without a caller".into(),
    };

    let mut content = match command.unguarded() {
        // The hash of a token does not belong in a log.
        Command::CreateAccessToken { principal, .. } => {
            format!("CreateAccessToken {{ principal: {principal:?}, .. }}")
        }
        command => format!("{command:?}"),
    };
    if let Some((end, _)) = content.char_indices().nth(COMMAND_MAX_CHARS) {
        content.replace_range(end.., "…");
    }

    format!("command {number} {caller}: {content}")
}
