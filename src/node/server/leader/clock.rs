//! The leader's clock, which measures leases, deadlines and time limits (decision 4).
//!
//! A holder must not lose its lease while the cluster cannot serve its keepalives. So the clock
//! adds up only the time in which the leader ran, had a quorum, and refused no keepalive for
//! overload. A span counts only after a quorum has acknowledged a message from its end, so the
//! clock never goes back.
//!
//! # Example
//!
//! ```text
//! time    a quorum has acknowledged   clock
//! 0.2 s   the heartbeat of 0.15 s     0.15 s
//! 0.4 s   the heartbeat of 0.30 s     0.30 s
//! 2.5 s   the heartbeat of 2.40 s     0.30 s   the followers or the leader were paused
//! 2.8 s   the heartbeat of 2.70 s     0.50 s   the clock has resumed at 2.5 s
//! ```
//!
//! # Slow clusters
//!
//! If acknowledgements arrive only every 600 ms, each gap looks like an outage, although the
//! cluster serves. So the clock advances by at least [`HEARTBEAT_INTERVAL`] between two outages. It
//! then runs at a quarter of its speed, and a lease lasts for as many heartbeats as usual.

use std::time::Duration;

use openraft::async_runtime::Instant as _;
use portwarden_raft::{HEARTBEAT_INTERVAL, RaftInstant};

/// A longer time without a new acknowledgement of a quorum is an outage. It tolerates one lost
/// heartbeat.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the clock stops after a refused keepalive, so that its client can retry.
const OVERLOAD_DELAY: Duration = Duration::from_millis(500);

/// The clock of one term.
pub(super) struct Clock {
    counted: Duration,
    /// All time before this moment is either counted or discarded.
    settled_until: RaftInstant,
    /// When the leader sent the last message that a quorum has acknowledged.
    sent_at: RaftInstant,
    /// When the clock received that acknowledgement.
    acknowledged_at: RaftInstant,
    /// The clock's time at the end of the last outage, plus [`HEARTBEAT_INTERVAL`]. The next outage
    /// does not stop the clock before this time.
    runs_until: Duration,
}

/// The time of a [`Clock`]. The last moments may still count, so it is an interval. A span that
/// begins at `latest` and ends at `earliest` never ends early.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub earliest: Duration,
    pub latest: Duration,
}

impl Clock {
    pub fn start() -> Clock {
        let now = RaftInstant::now();
        Clock {
            counted: Duration::ZERO,
            settled_until: now,
            sent_at: now,
            acknowledged_at: now,
            runs_until: Duration::ZERO,
        }
    }

    pub fn read(&self) -> Reading {
        Reading { earliest: self.counted, latest: self.counted + self.pending(RaftInstant::now()) }
    }

    /// Records that a quorum has acknowledged a message that the leader sent at this time.
    pub fn advance(&mut self, sent_at: RaftInstant) {
        if sent_at <= self.sent_at {
            return;
        }

        let now = RaftInstant::now();
        if self.is_interrupted(now) {
            self.counted += self.pending(now);
            self.runs_until = self.counted + HEARTBEAT_INTERVAL;
            self.settled_until = self.settled_until.max(now);
        }
        self.counted += sent_at.saturating_duration_since(self.settled_until);
        self.settled_until = self.settled_until.max(sent_at);
        self.sent_at = sent_at;
        self.acknowledged_at = now;
    }

    pub fn stop_for_overload(&mut self) {
        self.settled_until = RaftInstant::now() + OVERLOAD_DELAY;
    }

    /// The time that has passed and may still count.
    fn pending(&self, now: RaftInstant) -> Duration {
        let unsettled = now.saturating_duration_since(self.settled_until);
        if self.is_interrupted(now) {
            unsettled.min(self.runs_until.saturating_sub(self.counted))
        } else {
            unsettled
        }
    }

    fn is_interrupted(&self, now: RaftInstant) -> bool {
        now.saturating_duration_since(self.acknowledged_at) > ACKNOWLEDGEMENT_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    async fn serve(clock: &mut Clock, steps: u32) {
        for _ in 0..steps {
            sleep(STEP).await;
            clock.advance(RaftInstant::now());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_counts_once_it_is_acknowledged() {
        let mut clock = Clock::start();
        sleep(3 * STEP).await;
        clock.advance(RaftInstant::now() - STEP);

        let Reading { earliest, latest } = clock.read();
        assert_eq!((earliest, latest), (2 * STEP, 3 * STEP));
    }

    #[tokio::test(start_paused = true)]
    async fn late_acknowledgements_count_no_part_of_an_outage() {
        let mut clock = Clock::start();
        serve(&mut clock, 3).await;
        let outage_began = RaftInstant::now();
        sleep(20 * STEP).await;
        assert_eq!(clock.read().latest, 3 * STEP);

        for step in 1..=20 {
            clock.advance(outage_began + step * STEP);
        }
        serve(&mut clock, 2).await;
        assert_eq!(clock.read().earliest, 5 * STEP);
    }

    #[tokio::test(start_paused = true)]
    async fn clock_advances_if_every_acknowledgement_is_late() {
        for (gap, round_trip) in [(6 * STEP, STEP), (7 * STEP, 6 * STEP), (30 * STEP, STEP)] {
            let mut clock = Clock::start();
            for round in 0..10 {
                sleep(gap).await;
                let timer_start = clock.read().latest;
                clock.advance(RaftInstant::now() - round_trip);

                assert_eq!(clock.read().earliest, round * HEARTBEAT_INTERVAL);
                assert_eq!(clock.read().earliest, timer_start, "a new timer has lost no time");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_outages_do_not_count() {
        let mut clock = Clock::start();
        for _ in 0..10 {
            sleep(20 * STEP).await;
            clock.advance(RaftInstant::now());
            serve(&mut clock, 2).await;
        }
        assert_eq!(clock.read().earliest, 20 * STEP);
    }

    #[tokio::test(start_paused = true)]
    async fn overload_does_not_count() {
        let mut clock = Clock::start();
        for _ in 0..10 {
            clock.stop_for_overload();
            serve(&mut clock, 2).await;
        }
        assert_eq!(clock.read().latest, Duration::ZERO);

        serve(&mut clock, 8).await;
        assert_eq!(clock.read().earliest, 10 * STEP - OVERLOAD_DELAY);
    }
}
