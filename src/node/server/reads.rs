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
//! A reader that arrives during a round waits for the next one. [Followers](crate::follower_reads)
//! have rounds too.

use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::{Raft, Table, TableView};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::outcome::{CallError, RETRY_AFTER, read_error};

/// Maximum number of readers that wait for the next round.
const READERS_MAX: usize = 16_384;
/// Additional slots that only urgent reads may use: keepalives, and checks of credentials.
const URGENT_READERS_MAX: usize = 4_096;
/// Timeout of a round. Without a quorum, readers get an error and can look for another leader.
pub(super) const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

const OVERLOADED: CallError = CallError::Overloaded { retry_after: RETRY_AFTER };

type Answer = oneshot::Sender<Result<Arc<Table>, CallError>>;

/// The entry point for readers.
pub(super) struct Reads {
    waiting: mpsc::Sender<Answer>,
}

impl Reads {
    /// Returns the entry point, and the rounds for the task that answers its readers.
    pub fn new() -> (Reads, Rounds) {
        let (waiting, queue) = mpsc::channel(READERS_MAX + URGENT_READERS_MAX);
        (Reads { waiting }, Rounds { queue, readers: Vec::new() })
    }

    /// Returns a copy of the table that contains every change that was acknowledged before this
    /// call.
    pub async fn read(&self, deadline: Instant) -> Result<Arc<Table>, CallError> {
        if self.waiting.capacity() <= URGENT_READERS_MAX {
            return Err(OVERLOADED);
        }
        self.read_urgently(deadline).await
    }

    /// Like [`Reads::read`], but may also use the slots that are reserved for urgent reads.
    pub async fn read_urgently(&self, deadline: Instant) -> Result<Arc<Table>, CallError> {
        let (answer, answered) = oneshot::channel();
        self.waiting.try_send(answer).map_err(|_| OVERLOADED)?;
        match timeout_at(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(CallError::NotReady("the node is stopping".into())),
            Err(_) => Err(CallError::Expired),
        }
    }
}

/// Divides the waiting readers into rounds.
pub(super) struct Rounds {
    queue: mpsc::Receiver<Answer>,
    /// The readers of the current round.
    readers: Vec<Answer>,
}

/// A round that has begun. No further reader can join it.
pub(super) struct Round<'a> {
    rounds: &'a mut Rounds,
    started: Instant,
}

impl Rounds {
    /// Waits for a reader, and begins a round with all that wait. Returns `None` once [`Reads`] is
    /// dropped.
    pub async fn next(&mut self) -> Option<Round<'_>> {
        let count = self.queue.recv_many(&mut self.readers, READERS_MAX + URGENT_READERS_MAX).await;
        (count > 0).then(|| Round { rounds: self, started: Instant::now() })
    }
}

impl Round<'_> {
    /// Sends the result to all readers of the round.
    pub fn finish(self, result: Result<Arc<Table>, CallError>) {
        let Rounds { queue, readers } = self.rounds;
        while planted::is(Bug::ReadJoinsRound)
            && let Ok(late) = queue.try_recv()
        {
            readers.push(late);
        }
        metrics::histogram!("portwarden_read_round_seconds")
            .record(self.started.elapsed().as_secs_f64());
        metrics::histogram!("portwarden_read_round_readers").record(readers.len() as f64);
        for reader in readers.drain(..) {
            let _ = reader.send(result.clone());
        }
    }
}

/// Runs the rounds of the leader. They fail on any other node.
pub(super) async fn run(raft: Raft, view: TableView, mut rounds: Rounds) {
    while let Some(round) = rounds.next().await {
        round.finish(confirm_leadership(&raft, &view).await);
    }
}

/// Confirms that this node leads, and returns a copy of the table with everything that was
/// committed before.
async fn confirm_leadership(raft: &Raft, view: &TableView) -> Result<Arc<Table>, CallError> {
    if planted::is(Bug::ReadWithoutRound) {
        return Ok(view.table());
    }
    let confirmed = async {
        let linearizer =
            raft.get_read_linearizer(ReadPolicy::ReadIndex).await.map_err(read_error)?;
        let index = linearizer.read_log_id().index();
        Ok(view.wait_for(|table| table.has_applied(index)).await)
    };
    match timeout(ROUND_TIMEOUT, confirmed).await {
        Ok(result) => result,
        Err(_) => Err(CallError::NotLeader { leader: None }),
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

    #[tokio::test]
    async fn reader_that_arrives_during_a_round_waits_for_the_next() {
        let (reads, mut rounds) = Reads::new();
        let deadline = Instant::now() + Duration::from_secs(60);
        let read = || Box::pin(async { reads.read(deadline).await.unwrap().state.revision.0 });
        let (mut first, mut second) = (read(), read());
        assert_eq!(first.as_mut().now_or_never(), None);
        let first_round = rounds.next().await.unwrap();
        assert_eq!(second.as_mut().now_or_never(), None);
        first_round.finish(Ok(at(7)));
        assert_eq!(second.as_mut().now_or_never(), None, "the second reader still waits");
        rounds.next().await.unwrap().finish(Ok(at(9)));
        assert_eq!((first.await, second.await), (7, 9));
    }
}
