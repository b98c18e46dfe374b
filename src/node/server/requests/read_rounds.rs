//! Linearizable reads. Many readers share one confirmation of leadership.
//!
//! A read must return everything that was acknowledged before it. So the leader first confirms with
//! a quorum that it still leads (Raft's ReadIndex, dissertation section 6.4). It never relies on a
//! clock-based lease.
//!
//! Each round serves all readers that arrived before it started:
//!
//! 1. The leader confirms its leadership and notes the commit index.
//! 2. It waits until its table has applied that index.
//! 3. All readers of the round get the same copy of the table, which costs O(1).
//!
//! A reader that arrives during a round waits for the next one. That begins when all earlier rounds
//! have ended, or [`OVERLAP_DELAY`] after the last one began. So readers share rounds on a fast
//! network, and do not wait for each other on a slow one. [Followers](super::follower_reads) have
//! rounds too.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::ReadPolicy;
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::Table;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::witness::ask_witnesses;
use crate::common::outcome::{CallError, RETRY_AFTER, read_error};
use crate::common::request_trace::{self, Stage};
use crate::replica::Replica;

/// Maximum number of readers that wait for the next round.
const READERS_MAX: usize = 16_384;
/// Additional capacity that only urgent reads may use: keepalives, and checks of credentials.
const URGENT_READERS_MAX: usize = 4_096;
/// Timeout of a round. Without a quorum, readers get an error and can look for another leader.
pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the next round waits for the rounds in flight.
const OVERLAP_DELAY: Duration = Duration::from_millis(5);
/// No further round begins while this many readers are in rounds. This limits the rounds in flight,
/// and keeps the rounds of a busy node large.
const OVERLAP_READERS_MAX: usize = 64;
/// After a slower confirmation, the leader also asks a witness. On a fast network, these further
/// messages would cost more than they save.
const WITNESS_DELAY: Duration = Duration::from_millis(10);

const OVERLOADED: CallError = CallError::Overloaded { retry_after: RETRY_AFTER };

type ReadResult = Result<Arc<Table>, CallError>;
type Answer = oneshot::Sender<ReadResult>;

/// The entry point for readers.
pub(crate) struct Reads {
    waiting: mpsc::Sender<Answer>,
}

impl Reads {
    /// Returns the entry point, and the rounds for the task that answers its readers.
    pub fn new() -> (Reads, Rounds) {
        let (waiting, queue) = mpsc::channel(READERS_MAX + URGENT_READERS_MAX);
        (Reads { waiting }, Rounds { queue })
    }

    /// Returns a copy of the table that contains every change that was acknowledged before this
    /// call.
    pub async fn read(&self, deadline: Instant) -> Result<Arc<Table>, CallError> {
        if self.waiting.capacity() <= URGENT_READERS_MAX {
            return Err(OVERLOADED);
        }
        self.read_urgently(deadline).await
    }

    /// Like [`Reads::read`], but may also use the capacity that is reserved for urgent reads.
    pub async fn read_urgently(&self, deadline: Instant) -> Result<Arc<Table>, CallError> {
        let (answer, answered) = oneshot::channel();
        self.waiting.try_send(answer).map_err(|_| OVERLOADED)?;

        let _stage = request_trace::enter(Stage::Read);
        match timeout_at(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(CallError::NotReady("the node is stopping".into())),
            Err(_) => Err(CallError::Expired),
        }
    }
}

/// Divides the waiting readers into rounds.
pub(crate) struct Rounds {
    queue: mpsc::Receiver<Answer>,
}

/// A round that has begun. No further reader can join it.
struct Round {
    readers: Vec<Answer>,
    started: Instant,
}

impl Rounds {
    /// Calls `confirm` for each round, after all its readers have arrived, and sends them the
    /// result. Returns once [`Reads`] is dropped.
    pub async fn serve<F: Future<Output = ReadResult>>(mut self, mut confirm: impl FnMut() -> F) {
        let mut in_flight = FuturesUnordered::new();
        let mut readers = 0;
        let mut latest = Instant::now();

        loop {
            let not_before = (readers > 0).then_some(latest + OVERLAP_DELAY);
            tokio::select! {
                biased;
                Some((round, result)) = in_flight.next() => readers -= self.finish(round, result),
                round = self.next(not_before), if readers < OVERLAP_READERS_MAX => {
                    let Some(round) = round else { return };
                    readers += round.readers.len();
                    latest = round.started;

                    let confirmed = confirm();
                    in_flight.push(async move { (round, confirmed.await) });
                }
            }
        }
    }

    /// Waits for a reader, and begins a round with all that wait. This is cancel safe.
    async fn next(&mut self, not_before: Option<Instant>) -> Option<Round> {
        if let Some(time) = not_before {
            sleep_until(time).await;
        }

        let mut readers = Vec::new();
        let count = self.queue.recv_many(&mut readers, READERS_MAX + URGENT_READERS_MAX).await;
        (count > 0).then(|| Round { readers, started: Instant::now() })
    }

    /// Sends the result to all readers of the round, and returns their number.
    fn finish(&mut self, Round { readers, started }: Round, result: ReadResult) -> usize {
        while planted::is(Bug::ReadJoinsRound)
            && let Ok(late) = self.queue.try_recv()
        {
            let _ = late.send(result.clone());
        }

        let count = readers.len();
        metrics::histogram!("portwarden_read_round_seconds")
            .record(started.elapsed().as_secs_f64());
        metrics::histogram!("portwarden_read_round_readers").record(count as f64);

        for reader in readers {
            let _ = reader.send(result.clone());
        }
        count
    }
}

/// Runs the rounds of the leader until the node stops. They fail on any other node.
pub(crate) async fn run(replica: Arc<Replica>, rounds: Rounds) {
    let leader = &Leader { replica: &replica, is_slow: AtomicBool::new(false) };
    tokio::select! {
        () = rounds.serve(|| leader.read()) => {}
        () = replica.network.closed() => {}
    }
}

struct Leader<'a> {
    replica: &'a Replica,
    /// The last confirmation has taken longer than [`WITNESS_DELAY`].
    is_slow: AtomicBool,
}

impl Leader<'_> {
    /// Confirms that this node leads, and returns a copy of the table with everything that was
    /// committed before.
    async fn read(&self) -> ReadResult {
        let view = &self.replica.view;
        if planted::is(Bug::ReadWithoutRound) {
            return Ok(view.table());
        }

        let started = Instant::now();
        let deadline = started + ROUND_TIMEOUT;
        let confirmed = async {
            let index = self.confirmed_index(deadline).await?;
            self.is_slow.store(started.elapsed() > WITNESS_DELAY, Relaxed);
            Ok(view.wait_for(|table| table.has_applied(index)).await)
        };
        timeout_at(deadline, confirmed).await.unwrap_or(Err(CallError::NotLeader { leader: None }))
    }

    /// openraft has one heartbeat in flight to each follower, so its confirmation takes up to two
    /// round trips. On a slow network, a witness is asked too, and the first confirmation counts.
    async fn confirmed_index(&self, deadline: Instant) -> Result<u64, CallError> {
        let by_heartbeats = self.replica.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        let by_witness = async { Box::pin(ask_witnesses(self.replica, deadline)).await };
        tokio::select! {
            biased;
            linearizer = by_heartbeats => Ok(linearizer.map_err(read_error)?.read_log_id().index()),
            Some(index) = by_witness, if self.is_slow.load(Relaxed) => Ok(index),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn at(revision: u64) -> Arc<Table> {
        Arc::new(Table { state: portwarden_table::make::empty_at(revision), ..Table::default() })
    }

    #[tokio::test]
    async fn full_queue_rejects_readers_and_keeps_places_for_keepalives() {
        let all = READERS_MAX + URGENT_READERS_MAX;
        let (waiting, mut queue) = mpsc::channel(all);
        let reads = Reads { waiting };
        let deadline = Instant::now() + Duration::from_secs(60);
        let is_refused = |answer: Option<Result<Arc<Table>, CallError>>| match answer {
            None => false,
            Some(Err(CallError::Overloaded { .. })) => true,
            Some(other) => panic!("{other:?}"),
        };
        for _ in 0..READERS_MAX {
            assert!(!is_refused(reads.read(deadline).now_or_never()));
        }
        assert!(is_refused(reads.read(deadline).now_or_never()));
        for _ in 0..URGENT_READERS_MAX {
            assert!(!is_refused(reads.read_urgently(deadline).now_or_never()));
        }
        assert!(is_refused(reads.read_urgently(deadline).now_or_never()));
        assert_eq!(queue.recv_many(&mut Vec::new(), all).await, all);
        assert!(reads.read(deadline).now_or_never().is_none());
    }

    /// Sends one read at each of these times to rounds that take `round_ms`. Returns for each read
    /// when its round began.
    async fn round_starts_ms(round_ms: u64, arrivals_ms: &[u64]) -> Vec<u64> {
        let ms = Duration::from_millis;
        let (reads, rounds) = Reads::new();
        let began = Instant::now();
        tokio::spawn(rounds.serve(move || async move {
            let table = at(began.elapsed().as_millis() as u64);
            tokio::time::sleep(ms(round_ms)).await;
            Ok(table)
        }));

        let read = async |arrival: &u64| {
            sleep_until(began + ms(*arrival)).await;
            reads.read(began + ms(60_000)).await.unwrap().state.revision.0
        };
        futures::future::join_all(arrivals_ms.iter().map(read)).await
    }

    #[tokio::test(start_paused = true)]
    async fn reader_that_arrives_during_a_round_waits_for_the_next() {
        assert_eq!(round_starts_ms(3, &[0, 1, 2]).await, [0, 3, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_rounds_overlap() {
        assert_eq!(round_starts_ms(80, &[0, 1, 2, 30]).await, [0, 5, 5, 30]);
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_in_flight_are_limited() {
        let arrivals: Vec<_> = (0..=OVERLAP_READERS_MAX as u64).map(|reader| 10 * reader).collect();
        let starts = round_starts_ms(1000, &arrivals).await;

        assert_eq!(starts[..OVERLAP_READERS_MAX], arrivals[..OVERLAP_READERS_MAX]);
        assert_eq!(starts[OVERLAP_READERS_MAX], 1000);
    }
}
