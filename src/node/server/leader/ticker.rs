//! Copies the [leader's clock](super::clock) to the cluster clock of the table (decision 31).
//!
//! The cluster clock must never run ahead, or a grant would end early. It should not fall behind
//! either:
//!
//! - A leader counts from the moment at which it has applied all entries of earlier terms.
//! - A tick reaches at least to the moment at which the one before was applied. It counts from the
//!   end of that one, so the duration of a commit is not lost.
//! - A tick with an unknown outcome is repeated unchanged. The table applies it once.
//! - Time during which no rule needs the clock does not count.

use std::sync::Arc;
use std::time::Duration;

use portwarden_table::{Applied, Command, Leader, Millis, Outcome, State};
use tokio::time::sleep;

use super::timer_queue::Timers;
use super::timers::read_clock;
use crate::replica::Replica;
use crate::requests::Writer;

/// How often the leader checks whether a tick is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until Raft ends.
pub(crate) async fn run(replica: Arc<Replica>, writer: Arc<Writer>, timers: Timers) {
    while replica.runs() {
        if let Some(under) = timers.leader() {
            advance(&replica, &writer, &timers, under).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Proposes ticks for as long as this term lasts and the table needs them.
async fn advance(replica: &Replica, writer: &Writer, timers: &Timers, under: Leader) {
    let mut from = replica.with_state(State::clock).now;
    let Some(start) = read_clock(replica, timers, under) else { return };
    let mut counted_until = start.latest;
    let mut applied_at = start.latest;

    while let Some(time) = read_clock(replica, timers, under)
        && let Some(interval) = replica.with_state(State::tick_interval)
    {
        let elapsed = Millis::from(time.earliest.saturating_sub(counted_until));
        if elapsed < interval || time.earliest < applied_at {
            sleep(CHECK_INTERVAL).await;
            continue;
        }

        let applied =
            writer.propose_until_applied(Command::Tick { from, elapsed, under }, under).await;
        let Some(Applied { outcome: Ok(Outcome::Clock(now)), .. }) = applied else { return };
        let Some(time) = read_clock(replica, timers, under) else { return };
        from = now;
        applied_at = time.latest;
        // The fraction of a millisecond is left for the next tick.
        counted_until += Duration::from_millis(elapsed.0);
    }
}
