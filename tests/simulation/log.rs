//! The log output of simulated hosts: `scripts/simulate --log FILTER`.
//!
//! Each line starts with the simulated time and the name of the host. The filter must not change
//! the run, otherwise a failure would disappear as soon as somebody looks at it. Two rules ensure
//! this:
//!
//! - This module creates no hash map. Rust draws the keys for the hash maps of a thread once, and
//!   increments them for each further map. An additional map would change the iteration order of
//!   all later ones. `tracing_subscriber::EnvFilter` creates hash maps; [`Targets`] does not.
//! - Reading the simulated clock does not advance it, because log fields read it too ([`entropy`]).

use std::{fmt, io};

use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::{entropy, world};

/// Prints the selected log lines of this process to stderr from now on. With `unseen`, it only
/// formats them.
pub fn print(filter: Targets, unseen: bool) {
    let out = move || -> Box<dyn io::Write> {
        if unseen { Box::new(io::sink()) } else { Box::new(io::stderr()) }
    };
    write_to(filter, out);
}

/// Writes the selected log lines of this process to `out` from now on.
pub fn write_to(filter: Targets, out: impl for<'a> MakeWriter<'a> + Send + Sync + 'static) {
    let lines =
        tracing_subscriber::fmt::layer().with_writer(out).with_ansi(false).with_timer(TimeAndHost);
    let subscriber = tracing_subscriber::registry().with(filter).with(lines);
    tracing::subscriber::set_global_default(subscriber).expect("the only subscriber");
}

struct TimeAndHost;

impl FormatTime for TimeAndHost {
    fn format_time(&self, line: &mut Writer<'_>) -> fmt::Result {
        let host = world::current_name().unwrap_or_else(|| "simulation".into());
        write!(line, "{:10.6} {host:<10}", entropy::simulated_now().as_secs_f64())
    }
}
