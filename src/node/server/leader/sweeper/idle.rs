//! Warns the holders of idle GPUs for which requests wait, and stops them if their quota has
//! `max_idle` (decision 31).
//!
//! # Example
//!
//! The quota of `notebook` has a `max_idle` of 2 h. Its GPU has been idle since 12:00.
//!
//! ```text
//! 12:40  a request waits for the GPU     `SetNotice` warns the holder
//! 12:50  the request is cancelled        `SetNotice` removes the warning
//! 15:00  another request waits           `SetNotice` warns the holder again
//! 15:10  the warning has stood for 10m   `StopIdle` asks `notebook` to end
//! ```
//!
//! The warning is the [`notice`](Allocation::notice) of the allocation, which `status` and the
//! metrics also count. Its text names neither the request nor the current time, so it costs one log
//! entry however the queue changes.
//!
//! A new leader has no samples. It removes all warnings, and counts the idle time from its first
//! sample.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{
    Allocation, AllocationStatus, Command, InstanceName, Leader, Millis, State,
};
use portwarden_util::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::Sweeper;
use super::usage::{IDLE_MARK_DELAY, Measurement, Measurements};

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// In a large cluster, the leader also pauses this many times as long as a review took.
const REST_FACTOR: u32 = 20;
/// How long a warning stands before the stop, unless half of `max_idle` is shorter.
const STOP_DELAY: Duration = Duration::from_secs(10 * 60);

/// An allocation whose GPUs have been idle for long enough to report it.
struct Idle {
    held: Arc<Allocation>,
    idle_for: Duration,
    /// The time of the last sample.
    seen_at: Instant,
    /// The limit of its quota, or `Duration::MAX`.
    max_idle: Duration,
}

impl Idle {
    fn of(state: &State, held: &Arc<Allocation>, last: &Measurement) -> Option<Idle> {
        if held.status() == AllocationStatus::Stopping {
            return None;
        }

        let idle_for = last.idle_for(held)?;
        let max_idle = state.quota_for(&held.owner, held.grant.by.as_deref()).max_idle;
        let max_idle = max_idle.map_or(Duration::MAX, |max| Duration::from_millis(max.0));
        let idle = Idle { held: held.clone(), idle_for, seen_at: last.received, max_idle };
        (idle_for >= IDLE_MARK_DELAY.min(max_idle / 2)).then_some(idle)
    }

    fn stop_delay(&self) -> Duration {
        STOP_DELAY.min(self.max_idle / 2)
    }

    fn warning(&self, may_stop: bool) -> String {
        let fact = "its GPUs are idle, and a request waits for them";
        let [limit, delay] = [self.max_idle, self.stop_delay()].map(Millis::from);
        if may_stop {
            format!(
                "{fact}; it will be stopped after {limit} without use, but no sooner than {delay} \
                 after this warning"
            )
        } else {
            format!("{fact}; end it if it is no longer needed")
        }
    }
}

/// The allocations that have a warning, and since when they have had its current text.
pub(super) type Warned = BTreeMap<InstanceName, Instant>;

/// Returns the commands that follow from the current samples. They must be applied before the next
/// review.
pub(super) fn review(
    state: &mut State,
    samples: &Measurements,
    warned: &mut Warned,
    under: Leader,
) -> Vec<Command> {
    let holders = gpu_holders(state);
    let find_idle = |held: &Arc<Allocation>| Idle::of(state, held, samples.get(&held.worker)?);
    let idle: BTreeMap<_, _> =
        holders.iter().filter_map(|held| Some((held.name(), find_idle(held)?))).collect();
    let all = idle.values().map(|idle| idle.held.clone()).collect_vec();
    let over_limit = idle.values().filter(|idle| idle.idle_for >= idle.max_idle);
    let over_limit = over_limit.map(|idle| idle.held.clone()).collect_vec();

    let awaited = state.blocked_by_idle(&all, false);
    let stoppable = state.blocked_by_idle(&all, true);
    // The allocations over their limit get a search of their own, so that others cannot take their
    // place.
    let due = state.blocked_by_idle(&over_limit, true);

    let mut texts = BTreeMap::new();
    for (blocked, may_stop) in [(&awaited, false), (&stoppable, true), (&due, true)] {
        for name in blocked.iter().flat_map(|(_, needed)| needed).map(|held| held.name()) {
            texts.insert(name, idle[name].warning(may_stop));
        }
    }

    let mut commands = Vec::new();
    for held in &holders {
        let text = texts.get(held.name()).map_or("", String::as_str);
        if held.notice.as_deref().unwrap_or_default() != text {
            let name = held.name().clone();
            let token = held.token;
            warned.insert(name.clone(), Instant::now());
            commands.push(Command::SetNotice { name, token, text: text.into(), under });
        }
    }
    warned.retain(|name, _| texts.contains_key(name));

    let was_warned = |name: &InstanceName| {
        warned.get(name).is_some_and(|since| idle[name].seen_at >= *since + idle[name].stop_delay())
    };
    for (request, needed) in &due {
        if needed.iter().all(|held| was_warned(held.name())) {
            let idle = needed.iter().map(|held| (held.name().clone(), held.token)).collect();
            commands.push(Command::StopIdle { request: request.name().clone(), idle, under });
        }
    }
    commands
}

fn gpu_holders(state: &State) -> Vec<Arc<Allocation>> {
    let gpus = state.workers_after(None).flat_map(|worker| &worker.gpus);
    let names = gpus.flat_map(|gpu| gpu.holders()).map(|(name, _)| name).sorted().dedup();
    names.filter_map(|name| state.allocation(name).cloned()).collect()
}

/// Reviews the idle GPUs while this node leads, until Raft ends.
pub(crate) async fn run(sweeper: Arc<Sweeper>) {
    let Sweeper { lifecycle, replica, writer, timers, samples, .. } = &*sweeper;
    let mut warned = Warned::new();
    let mut reviewed_under = None;
    while replica.runs() {
        sleep(REVIEW_INTERVAL).await;
        let Some(under) = timers.leader() else { continue };
        let may_have_warnings = !warned.is_empty() || reviewed_under != Some(under);
        let is_needed = |state: &State| may_have_warnings || state.queue_len() > 0;
        if !replica.with_state(is_needed) {
            continue;
        }

        let began = Instant::now();
        let mut state = replica.with_state(State::clone);
        let samples = samples.sweeps().measurements(lifecycle.worker_lost_after);
        let reviewed =
            spawn_blocking(move || (review(&mut state, &samples, &mut warned, under), warned));
        let (commands, still_warned) = match reviewed.await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return, // the runtime is ending
        };
        warned = still_warned;
        reviewed_under = Some(under);
        let rest = began.elapsed() * REST_FACTOR;

        for command in commands {
            info!(?command, "acting on idle GPUs");
            match command {
                // A stop is not retried, because the next sample may show work.
                Command::StopIdle { .. } => super::propose(writer, command).await,
                _ => drop(writer.propose_until_applied(command, under).await),
            }
        }
        sleep(rest).await;
    }
}
