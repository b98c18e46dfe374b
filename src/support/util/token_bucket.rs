//! A rate limit with bursts, on tokio's clock.

use std::time::Duration;

use tokio::time::Instant;

/// A token bucket that can go into debt, so callers get their turns in the order in which they take
/// tokens.
#[derive(Debug)]
pub struct TokenBucket {
    capacity: u64,
    refill_time: Duration,
    /// The time at which the bucket is full again.
    full_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket. An empty one becomes full in `refill_time`. The capacity must not
    /// be 0.
    pub fn new(capacity: u64, refill_time: Duration) -> TokenBucket {
        TokenBucket { capacity, refill_time, full_at: Instant::now() }
    }

    /// Takes tokens, and returns the resulting [`debt`](Self::debt).
    pub fn take(&mut self, tokens: usize) -> Duration {
        let cost = self.refill_time.mul_f64(tokens as f64 / self.capacity as f64);
        self.full_at = self.full_at.max(Instant::now()) + cost;
        self.debt()
    }

    /// Returns the time until the bucket is out of debt. That is zero if it had enough tokens.
    pub fn debt(&self) -> Duration {
        self.full_at.saturating_duration_since(Instant::now()).saturating_sub(self.refill_time)
    }

    /// Adds as many tokens as the bucket needs to be full within this time.
    pub fn refill_within(&mut self, time: Duration) {
        self.full_at = self.full_at.min(Instant::now() + time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_is_free_and_idle_time_adds_no_more_than_the_capacity() {
        let mut bucket = TokenBucket::new(8, Duration::from_secs(16));
        for _ in 0..2 {
            assert_eq!([8, 1, 0, 2].map(|tokens| bucket.take(tokens).as_secs()), [0, 2, 2, 6]);
            tokio::time::advance(Duration::from_secs(1000)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refill_within_only_reduces_the_debt() {
        for (tokens, debt_seconds) in [(8, 0), (9, 2), (1000, 4)] {
            let mut bucket = TokenBucket::new(8, Duration::from_secs(16));
            bucket.take(tokens);
            bucket.refill_within(Duration::from_secs(20));
            assert_eq!(bucket.debt(), Duration::from_secs(debt_seconds), "{tokens} tokens");
        }
    }
}
