//! The id of the current request, and the time that it has spent in each [`Stage`].
//!
//! The trace is a task-local value. Code that makes a request wait calls [`enter`], and holds the
//! guard meanwhile. Tracing spans could measure the same, but would cost the leader 5 % of its
//! time.
//!
//! Stages can overlap, and each moment counts only for the first of them in the order of [`Stage`].
//! For example, a write is in `Commit` for 900 ms, and during the first 200 ms also in `Queue`. Its
//! trace then has 200 ms for `Queue`, and 700 ms for `Commit`.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

tokio::task_local! {
    static CURRENT: Arc<RequestTrace>;
}

/// The reason why a request waits.
#[derive(Debug, Clone, Copy)]
pub enum Stage {
    /// This node has no leader, or cannot reach it.
    NoLeader,
    /// Another node runs the request.
    Forward,
    /// The request waits behind others on this node.
    Queue,
    /// The command is not yet committed and applied.
    Commit,
    /// The leader has not yet confirmed that this node's table is current.
    Read,
    /// The caller has requested this wait, so it does not make the request slow.
    Requested,
}

const STAGES: usize = Stage::Requested as usize + 1;

pub struct RequestTrace {
    /// All nodes that handle the request log this id.
    pub id: String,
    times: Mutex<StageTimes>,
    unknown_outcome: OnceLock<String>,
}

struct StageTimes {
    /// The number of live guards of each stage.
    guards: [u32; STAGES],
    spent: [Duration; STAGES],
    updated_at: Instant,
}

impl StageTimes {
    /// Adds the time since the last update to the current stage.
    fn update(&mut self) {
        let now = Instant::now();
        if let Some(current) = self.guards.iter().position(|count| *count > 0) {
            self.spent[current] += now - self.updated_at;
        }
        self.updated_at = now;
    }
}

impl RequestTrace {
    pub fn new(id: String, arrived: Instant) -> Arc<RequestTrace> {
        let times = StageTimes {
            guards: [0; STAGES],
            spent: [Duration::ZERO; STAGES],
            updated_at: arrived,
        };
        Arc::new(RequestTrace { id, times: Mutex::new(times), unknown_outcome: OnceLock::new() })
    }

    /// Runs `request` with this trace as the current one.
    pub fn scope<F: Future>(self: Arc<Self>, request: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, request)
    }

    /// Returns the first reason that was passed to [`record_unknown_outcome`].
    pub fn unknown_outcome(&self) -> Option<&str> {
        self.unknown_outcome.get().map(String::as_str)
    }

    /// Returns the time that the request has spent in a stage so far.
    pub fn time_in(&self, stage: Stage) -> Duration {
        let mut times = self.times.lock();
        times.update();
        times.spent[stage as usize]
    }
}

/// Returns the id of the current request. It is empty outside of a request.
pub fn id() -> String {
    CURRENT.try_with(|trace| trace.id.clone()).unwrap_or_default()
}

/// Records why a command of the current request has an unknown outcome. A batch needs this, because
/// its own status is `OK`.
pub fn record_unknown_outcome(why: &str) {
    if let Ok(trace) = CURRENT.try_with(Arc::clone) {
        trace.unknown_outcome.get_or_init(|| why.to_string());
    }
}

/// Puts the current request into a stage. Returns `None` outside of a request.
#[must_use]
pub fn enter(stage: Stage) -> Option<StageGuard> {
    let trace = CURRENT.try_with(Arc::clone).ok()?;
    {
        let mut times = trace.times.lock();
        times.update();
        times.guards[stage as usize] += 1;
    }
    Some(StageGuard { trace, stage })
}

/// Ends a stage when it is dropped, which may happen in another task.
pub struct StageGuard {
    trace: Arc<RequestTrace>,
    stage: Stage,
}

impl Drop for StageGuard {
    fn drop(&mut self) {
        let mut times = self.trace.times.lock();
        times.update();
        times.guards[self.stage as usize] -= 1;
    }
}
