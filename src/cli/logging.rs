//! Sets up the log of the subcommands that keep running.

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

use super::error::usage;

/// The format of the log lines on stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    /// Each line is a JSON object
    Json,
}

/// Starts logging to stderr. `filter` is a level such as `info`, or a filter such as `info,portwarden_raft=debug`.
///
/// Only the subcommands that keep running call this; the others log nothing.
pub fn log_to_stderr(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    const LEVELS: [&str; 12] =
        ["off", "error", "warn", "info", "debug", "trace", "0", "1", "2", "3", "4", "5"];
    let bad = |why: &str| {
        usage(format!(
            "--log-level: {filter:?} must be error, warn, info, debug or trace, or a filter such as \
             info,portwarden_raft=debug: {why}"
        ))
    };
    // EnvFilter takes a misspelled level for the name of a target, and then logs nothing else.
    let is_level = |word: &&str| LEVELS.contains(&word.to_ascii_lowercase().as_str());
    let is_filter = |word: &&str| word.contains('=') || word.contains("::");
    let words: Vec<_> = filter.split(',').map(str::trim).filter(|word| !word.is_empty()).collect();
    // A filter on the fields of a span, as in `[span{field=value}]`, may contain commas: it is not checked here.
    let mut unknown = words.iter().filter(|word| !is_level(word) && !is_filter(word));
    if let (Some(word), false) = (unknown.next(), filter.contains('[')) {
        return Err(bad(&format!("{word:?} is not a level")));
    }
    if words.is_empty() {
        return Err(bad("it is empty"));
    }
    let filter: EnvFilter = words.join(",").parse().map_err(|e| bad(&format!("{e}")))?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // If stderr is closed, reporting the failed write would go to stderr too, and panic.
        .log_internal_errors(false)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()));
    // This fails only if the process has a subscriber already, as in tests. It is kept then.
    let _ = match format {
        LogFormat::Text => log.try_init(),
        LogFormat::Json => log.json().flatten_event(true).try_init(),
    };
    Ok(())
}
