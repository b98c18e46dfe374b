//! Asks the user to confirm an operation that cannot be undone.

use std::io::{IsTerminal as _, Write as _};

use portwarden_daemon::terminal::Escaping;

use crate::error::usage;

pub fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks a question on the terminal. Returns an error unless the answer is `y` or `yes`.
///
/// `what` describes the objects that the operation affects. Without a terminal, as in a
/// script, the function returns an error that demands `--yes`.
pub fn ask(what: &str, question: &str) -> anyhow::Result<()> {
    let stdin = std::io::stdin();
    let mut stderr = Escaping(std::io::stderr());
    if !has_terminal() {
        return Err(usage(format!(
            "--yes is required, because there is no terminal for the question: {what}"
        )));
    }
    write!(stderr, "{what}. {question} [y/N] ")?;
    stderr.flush()?;
    let mut answer = String::new();
    stdin.read_line(&mut answer)?;
    let is_yes = ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str());
    anyhow::ensure!(is_yes, "canceled; nothing was changed");
    Ok(())
}
