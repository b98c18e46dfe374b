//! Advances the cluster clock by the time that elapses on the leader's monotonic clock (decision
//! 31).
//!
//! The cluster clock must never run ahead, or a grant would end early. It should not fall behind
//! either:
//!
//! - A leader counts from the moment at which it has applied all entries of earlier terms.
//! - A tick is measured only after the one before was applied. It counts from the measurement of
//!   that one, so the duration of a commit is not lost.
//! - A tick with an unknown outcome is repeated unchanged. The table applies it once.
//! - Time during which no rule needs the clock does not count.

use std::time::Duration;

use portwarden_table::{Applied, Command, Leader, Outcome, State};
use tokio::time::{Instant, sleep};

use super::timer_queue::millis;
use crate::Node;

/// How often the leader checks whether a tick is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until Raft ends.
pub(crate) async fn run(node: Node) {
    while node.runs() {
        if let Some(under) = node.inner.leader.timers.leader() {
            advance(&node, under).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Proposes ticks for as long as this term lasts and the table needs them.
async fn advance(node: &Node, under: Leader) {
    let mut from = node.with_state(State::clock).now;
    let mut counted_until = Instant::now();
    while node.leads() == Some(under)
        && let Some(interval) = node.with_state(State::tick_interval)
    {
        let elapsed = millis(counted_until.elapsed());
        if elapsed < interval {
            sleep(CHECK_INTERVAL).await;
            continue;
        }
        let applied =
            node.propose_until_applied(Command::Tick { from, elapsed, under }, under).await;
        let Some(Applied { outcome: Ok(Outcome::Clock(now)), .. }) = applied else { return };
        from = now;
        // The fraction of a millisecond is left for the next tick.
        counted_until += Duration::from_millis(elapsed.0);
    }
}
