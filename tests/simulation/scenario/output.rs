//! The texts that a scenario prints, and the log lines of its nodes.

use std::io;

use itertools::Itertools as _;
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::{log, world};

/// The filter for log lines. `RUST_LOG` can select further ones.
const LOG_FILTER: &str = "portwarden=info";

/// A number after one of these words depends on the timing.
const COUNTERS: [&str; 5] = ["term", "entry", "index", "revision", "lag"];
/// A number before one of these words depends on the timing.
const UNITS: [&str; 6] = ["ms", "s", "min", "entry", "entries", "log"];
/// A hexadecimal word of this length is a random id or a digest.
const ID_DIGITS_MIN: usize = 16;

/// Each log line so far, after the name of its host.
static LINES: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// Prints the log lines of this process to stderr, and keeps them for [`count_logged`].
pub fn record_log() {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "off".into());
    let filter = format!("{LOG_FILTER},{filter}").parse().expect("a filter in RUST_LOG");
    log::write_to(filter, || LogWriter);
}

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(bytes);
        eprint!("{line}");
        LINES.lock().push((world::current_name().unwrap_or_default(), line.into()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Counts the log lines of a host that contain this text.
pub fn count_logged(host: &str, text: &str) -> usize {
    LINES.lock().iter().filter(|(name, line)| name == host && line.contains(text)).count()
}

/// Hides the details that an unrelated edit could change. For example, "10.0.0.1:7701 is silent for
/// 7 s" becomes "n2:peer is silent for _ s".
pub fn without_details(text: &str, cluster: &Cluster) -> String {
    let mut text = text.to_string();
    for slot in &cluster.nodes {
        text = text.replace(&slot.peer(), &format!("n{}:peer", slot.id));
        text = text.replace(&slot.client(), &format!("n{}:client", slot.id));
    }
    text.lines().map(without_numbers).join("\n")
}

fn without_numbers(line: &str) -> String {
    let padded = [""].into_iter().chain(line.split(' ')).chain([""]);
    let mut words = padded.tuple_windows().map(|(before, word, after)| {
        if is_detail(before, without_punctuation(word), without_punctuation(after)) {
            word.replace(without_punctuation(word), "_")
        } else {
            word.to_string()
        }
    });
    words.join(" ")
}

fn without_punctuation(word: &str) -> &str {
    word.trim_matches(|c: char| c.is_ascii_punctuation())
}

fn is_detail(before: &str, word: &str, after: &str) -> bool {
    if word.len() >= ID_DIGITS_MIN && word.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
        return true;
    }
    if word.parse::<f64>().is_ok() {
        return COUNTERS.contains(&before) || UNITS.contains(&after);
    }
    word.parse::<jiff::Span>().is_ok()
}
