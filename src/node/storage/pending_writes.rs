//! Measures how long the disk makes the writes of the log wait, to tell a hanging disk from a slow
//! one.
//!
//! The age of the oldest write cannot do that. A write can wait for three syncs: the one in flight,
//! that of the [high-water mark](super::high_water_mark), and its own. With syncs of 2 s, its age
//! reaches 6 s, although the disk works. So only the wait for a single sync counts: the current
//! one, or the last one of the log if that was longer. A disk with syncs of 20 s then does not seem
//! to recover after each of them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct PendingWrites {
    /// Start times of the queued appends, votes and truncations, oldest first.
    queued_at: VecDeque<Instant>,
    /// When the writer last returned from the disk.
    progress_at: Option<Instant>,
    last_flush: Duration,
}

impl PendingWrites {
    pub fn push(&mut self, now: Instant) {
        self.queued_at.push_back(now);
    }

    /// Records that the oldest `count` writes are durable.
    pub fn record_flush(&mut self, count: usize, now: Instant) {
        self.last_flush = self.current_wait(now);
        self.queued_at.drain(..count);
        self.record_progress(now);
    }

    /// Records that the disk has completed an operation for which no write has asked.
    pub fn record_progress(&mut self, now: Instant) {
        self.progress_at = Some(now);
    }

    /// Returns zero if no write waits.
    pub fn disk_wait(&self, now: Instant) -> Duration {
        let Some(oldest) = self.queued_at.front() else { return Duration::ZERO };
        self.current_wait(now).max(self.last_flush).min(now - *oldest)
    }

    fn current_wait(&self, now: Instant) -> Duration {
        let Some(&oldest) = self.queued_at.front() else { return Duration::ZERO };
        now - self.progress_at.map_or(oldest, |progress_at| progress_at.max(oldest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_for_one_sync_counts() {
        let (began, mut writes) = (Instant::now(), PendingWrites::default());
        let at = |seconds| began + Duration::from_secs(seconds);
        writes.push(at(0));
        writes.push(at(0));
        writes.record_flush(1, at(2));
        writes.record_progress(at(4));
        assert_eq!(writes.disk_wait(at(6)).as_secs(), 2);
        assert_eq!(writes.disk_wait(at(24)).as_secs(), 20);
    }

    #[test]
    fn long_sync_counts_until_its_backlog_is_written() {
        let (began, mut writes) = (Instant::now(), PendingWrites::default());
        let at = |seconds| began + Duration::from_secs(seconds);
        writes.push(at(0));
        writes.push(at(0));
        writes.record_flush(1, at(20));
        assert_eq!(writes.disk_wait(at(21)).as_secs(), 20);

        writes.record_flush(1, at(40));
        assert_eq!(writes.disk_wait(at(41)), Duration::ZERO);
        writes.push(at(50));
        assert_eq!(writes.disk_wait(at(51)).as_secs(), 1);
    }
}
