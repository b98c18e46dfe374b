//! One line of the output of `doctor`.

use std::fmt;

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Ok,
    /// Ordinary work is possible, but an option or a part of the machine is not available.
    Warning,
    /// Ordinary work is not possible.
    Failed,
    NotChecked,
}

#[derive(Debug, Serialize)]
pub struct Check {
    subject: String,
    pub verdict: Verdict,
    /// The finding, and its remedy. It has no names, addresses or UUIDs.
    text: String,
}

impl Check {
    pub fn new(subject: impl Into<String>, verdict: Verdict, text: impl Into<String>) -> Check {
        Check { subject: subject.into(), verdict, text: text.into() }
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Failed => "FAILED",
            Verdict::NotChecked => "not checked",
        };
        write!(f, "{}: {verdict}: {}", self.subject, self.text)
    }
}
