//! A server with its `run`, as it really behaves. The planner sees only the table and the reports.

use std::sync::Arc;
use std::time::Duration;

use portwarden_table::{Allocation, LeaseId};

use crate::Checks;

/// The default of `run --unhealthy-after`, and the timeout of a check.
const UNHEALTHY_AFTER_S: u64 = 30;

/// The fault of a version, of a worker, of a GPU, or of one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The server exits with 1 while it loads.
    Crashes,
    /// The server opens only its first port, and never passes a check.
    NeverReady,
    /// The server exits with 2 once it has served for 10 s.
    CrashesLater,
    /// The server gets the unhealthy mark once it has served for 10 s.
    Hangs,
    /// The server responds with 503 once it has served for this many seconds.
    FailsChecks(u64),
    /// The server responds to no check once it has served for this many seconds.
    Freezes(u64),
    /// The server has the unhealthy mark for 6 s in each minute.
    Flaps,
    /// No `run` starts.
    LoginHangs,
}

pub struct Program {
    pub held: Arc<Allocation>,
    pub lease: LeaseId,
    pub started: u64,
    pub stopped: Option<u64>,
    pub ready_since: Option<u64>,
    /// It takes precedence over the other faults.
    pub own_fault: Option<Fault>,
    /// The server fails its checks, and has the mark.
    pub is_hung: bool,
    /// The first and the last check of the current series of successes.
    passed: Option<(u64, u64)>,
    longest_series_s: u64,
}

impl Program {
    pub fn start(held: Arc<Allocation>, lease: LeaseId, now: u64) -> Program {
        Program {
            held,
            lease,
            started: now,
            stopped: None,
            ready_since: None,
            own_fault: None,
            is_hung: false,
            passed: None,
            longest_series_s: 0,
        }
    }

    /// Checks a ready server. Returns whether it should have the unhealthy mark.
    pub fn check(&mut self, fault: Option<Fault>, now: u64) -> bool {
        let age = now - self.ready_since.expect("it is ready");
        self.is_hung |= match fault {
            Some(Fault::Hangs) => age == 10,
            Some(Fault::FailsChecks(after) | Fault::Freezes(after)) => {
                age == after + UNHEALTHY_AFTER_S
            }
            _ => false,
        };
        let is_marked = self.is_hung || fault == Some(Fault::Flaps) && age % 60 >= 54;

        match fault {
            _ if is_marked => self.passed = None,
            Some(Fault::FailsChecks(after)) if age >= after => self.passed = None,
            Some(Fault::Freezes(after)) if age >= after => {}
            _ => {
                let first = self.passed.map_or(now, |(first, _)| first);
                self.passed = Some((first, now));
                self.longest_series_s = self.longest_series_s.max(now - first);
            }
        }
        is_marked
    }

    /// The report of `run`.
    pub fn checks(&self) -> Option<Checks> {
        self.ready_since?;
        let passed_for = |(first, last)| Checks::PassedFor(Duration::from_secs(last - first));
        Some(self.passed.map_or(Checks::Failing, passed_for))
    }

    /// Whether the last completed check has passed.
    pub fn serves(&self) -> bool {
        self.passed.is_some() && !self.is_hung
    }

    /// Whether the server has ever passed all checks for this long.
    pub fn has_passed_for(&self, span: Duration) -> bool {
        self.longest_series_s >= span.as_secs()
    }
}
