//! A digest of everything that happens in a run, and when. Two runs of one seed must have the same
//! digest.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

/// The digest so far. It contains log writes and elections, step by step.
#[derive(Default)]
pub struct Trace(Sha256);

impl Trace {
    /// Adds the lines of one step.
    pub fn note(&mut self, now: Duration, trace_lines: &[String]) {
        for line in trace_lines {
            self.0.update(format!("{} {line}\n", now.as_micros()));
        }
    }

    /// Adds the whole history, with all responses, watch messages and faults. Returns the digest as
    /// 32 hexadecimal digits.
    pub fn finish(mut self, history: &Path) -> std::io::Result<String> {
        self.0.update(std::fs::read(history)?);
        let mut hex = String::new();
        for byte in &self.0.finalize()[..16] {
            write!(hex, "{byte:02x}").expect("writing to a string never fails");
        }
        Ok(hex)
    }
}
