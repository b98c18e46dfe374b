//! Sets up the log of the subcommands that keep running.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write as _;
use std::panic::PanicHookInfo;

use clap::ValueEnum;
use portwarden_util::stderr::{self, Stderr};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields as _};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry};

use crate::error::usage;
use crate::log_limit::RateLimit;
use crate::terminal::Escaping;

// The flags of the log.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Logging {
    /// Log level (error, warn, info, debug or trace) or filter [default: info; of up and dev: warn]
    #[arg(long, value_name = "LEVEL", help_heading = "Logging")]
    pub log_level: Option<String>,
    /// Format of the log lines
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t, help_heading = "Logging")]
    pub log_format: LogFormat,
}

impl Logging {
    /// Starts the log of a daemon, which must keep working if nobody reads it.
    pub fn start(&self, default_level: &str) -> anyhow::Result<()> {
        stderr::start_queue()?;
        std::panic::set_hook(Box::new(print_panic));
        log_to_stderr(self.log_level.as_deref().unwrap_or(default_level), self.log_format)
    }
}

/// Replaces the default hook, which would wait for the reader of stderr without a limit.
fn print_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text += &backtrace.to_string();
    }

    let _ = Escaping(Stderr).write_all(text.as_bytes());
    stderr::flush();
}

/// The format of the log lines on stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    /// Each line is a JSON object
    Json,
    /// Text without times and targets, for a terminal that a program shares
    #[value(skip)]
    Plain,
}

/// Formats an event as other command wrappers do: `portwarden: warning: text`.
struct Plain;

impl FormatEvent<Registry, DefaultFields> for Plain {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let kind = if *event.metadata().level() <= Level::WARN { "warning: " } else { "" };
        write!(line, "portwarden: {kind}")?;
        context.format_fields(line.by_ref(), event)?;
        writeln!(line)
    }
}

/// Starts logging to stderr. `filter` is a level such as `info`, or a filter such as
/// `info,portwarden_raft=debug`.
///
/// Only the subcommands that keep running call this; the others log nothing.
pub fn log_to_stderr(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    let bad = |why: &str| {
        usage(format!(
            "--log-level: {filter:?} must be error, warn, info, debug or trace, or a filter such \
             as info,portwarden_raft=debug: {why}"
        ))
    };

    // EnvFilter takes a misspelled level for the name of a target, and then logs nothing else.
    let is_level = |word: &&str| word.parse::<LevelFilter>().is_ok();
    let is_filter = |word: &&str| word.contains('=') || word.contains("::");
    let words: Vec<_> = filter.split(',').map(str::trim).filter(|word| !word.is_empty()).collect();
    // A filter on the fields of a span, as in `[span{field=value}]`, may contain commas: it is not
    // checked here.
    let mut unknown = words.iter().filter(|word| !is_level(word) && !is_filter(word));
    if let Some(word) = unknown.next()
        && !filter.contains('[')
    {
        return Err(bad(&format!("{word:?} is not a level")));
    }
    if words.is_empty() {
        return Err(bad("it is empty"));
    }

    // h2 warns about single frames, so any client could fill the log. A directive of the user
    // replaces this one.
    let filter = format!("h2=off,{}", words.join(","));
    let filter: EnvFilter = filter.parse().map_err(|e| bad(&format!("{e}")))?;

    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // If stderr is closed, reporting the failed write would go to stderr too, and panic.
        .log_internal_errors(false)
        .with_writer(|| Escaping(Stderr))
        .with_ansi(false);
    let limit = RateLimit::default();
    // This fails only if the process has a subscriber already, as in tests. It is kept then.
    let _ = match format {
        LogFormat::Text => log.finish().with(limit).try_init(),
        LogFormat::Plain => log.event_format(Plain).finish().with(limit).try_init(),
        LogFormat::Json => log.json().flatten_event(true).finish().with(limit).try_init(),
    };
    Ok(())
}
