//! Linearizable reads. Many readers share one confirmation of leadership.
//!
//! A read must return everything that was acknowledged before it. So the leader first confirms with a quorum that
//! it still leads (Raft's ReadIndex, dissertation section 6.4). It never relies on a clock-based lease.
//!
//! Each round serves all readers that arrived before it started:
//!
//! 1. The leader confirms its leadership and notes the commit index.
//! 2. It waits until its table has applied that index.
//! 3. All readers of the round get the same copy of the table, which costs O(1).
//!
//! A reader that arrives during a round waits for the next one.
use std::time::Duration;

use openraft::ReadPolicy;
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::{Raft, TableView};
use portwarden_table::State;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::outcome::{CallError, RETRY_AFTER, read_error};

/// Maximum number of readers that wait for the next round.
const READERS_MAX: usize = 16_384;
/// Additional slots that only urgent reads may use: keepalives, and checks of credentials.
const URGENT_READERS_MAX: usize = 4_096;
/// Timeout of a round. Without a quorum, readers get an error and can look for another leader.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

const OVERLOADED: CallError = CallError::Overloaded { retry_after: RETRY_AFTER };

type Answer = oneshot::Sender<Result<State, CallError>>;

/// The entry point for readers. Clones share the same rounds.
#[derive(Clone)]
pub(super) struct Reads {
    waiting: mpsc::Sender<Answer>,
}

impl Reads {
    /// Returns the entry point, and the future that runs the rounds until every clone is dropped.
    pub fn new(raft: Raft, view: TableView) -> (Reads, impl Future<Output = ()> + Send) {
        let (waiting, queue) = mpsc::channel(READERS_MAX + URGENT_READERS_MAX);
        let round = move || {
            let (raft, view) = (raft.clone(), view.clone());
            async move { round(&raft, &view).await }
        };
        (Reads { waiting }, rounds(round, queue))
    }

    /// Returns a copy of the table that contains every change that was acknowledged before this call.
    pub async fn read(&self, deadline: Instant) -> Result<State, CallError> {
        match self.waiting.capacity() > URGENT_READERS_MAX {
            true => self.read_urgently(deadline).await,
            false => Err(OVERLOADED),
        }
    }

    /// Like [`Reads::read`], but may also use the slots that are reserved for urgent reads.
    pub async fn read_urgently(&self, deadline: Instant) -> Result<State, CallError> {
        let (answer, answered) = oneshot::channel();
        self.waiting.try_send(answer).map_err(|_| OVERLOADED)?;
        match timeout_at(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(CallError::NotReady("the node is stopping".into())),
            Err(_) => Err(CallError::Expired),
        }
    }
}

/// Runs rounds for as long as readers arrive.
async fn rounds<R>(mut round: impl FnMut() -> R, mut queue: mpsc::Receiver<Answer>)
where
    R: Future<Output = Result<State, CallError>>,
{
    let mut readers = Vec::new();
    while queue.recv_many(&mut readers, READERS_MAX + URGENT_READERS_MAX).await > 0 {
        let started = Instant::now();
        let result = round().await;
        while planted::is(Bug::ReadJoinsRound)
            && let Ok(late) = queue.try_recv()
        {
            readers.push(late);
        }
        metrics::histogram!("portwarden_read_round_seconds")
            .record(started.elapsed().as_secs_f64());
        metrics::histogram!("portwarden_read_round_readers").record(readers.len() as f64);
        for reader in readers.drain(..) {
            let _ = reader.send(result.clone());
        }
    }
}

/// Confirms that this node leads, and returns a copy of the table with everything that was committed before.
async fn round(raft: &Raft, view: &TableView) -> Result<State, CallError> {
    if planted::is(Bug::ReadWithoutRound) {
        return Ok(view.table().state.clone());
    }
    let confirmed = async {
        let linearizer =
            raft.get_read_linearizer(ReadPolicy::ReadIndex).await.map_err(read_error)?;
        let index = linearizer.read_log_id().index();
        let table = view.wait_for(|t| t.applied.as_ref().is_some_and(|a| a.index() >= index)).await;
        Ok(table.state.clone())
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

    fn at(revision: u64) -> State {
        portwarden_table::make::empty_at(revision)
    }

    #[tokio::test]
    async fn full_queue_rejects_readers_and_keeps_places_for_keepalives() {
        let all = READERS_MAX + URGENT_READERS_MAX;
        let (waiting, mut queue) = mpsc::channel(all);
        let reads = Reads { waiting };
        let deadline = Instant::now() + Duration::from_secs(60);
        let is_refused = |answer: Option<Result<State, CallError>>| match answer {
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
        let (waiting, queue) = mpsc::channel(READERS_MAX);
        let reads = Reads { waiting };
        let (begun, mut rounds_begun) = mpsc::unbounded_channel();
        let round = move || {
            let (end, ended) = oneshot::channel();
            begun.send(end).unwrap();
            async move { Ok(ended.await.unwrap()) }
        };
        tokio::spawn(rounds(round, queue));
        let deadline = Instant::now() + Duration::from_secs(60);
        let read = || {
            let reads = reads.clone();
            tokio::spawn(async move { reads.read(deadline).await.unwrap().revision.0 })
        };
        let first = read();
        let first_round = rounds_begun.recv().await.unwrap();
        let second = reads.read(deadline);
        tokio::pin!(second);
        assert!(second.as_mut().now_or_never().is_none(), "the second reader waits");
        first_round.send(at(7)).unwrap();
        let begins = timeout(Duration::from_secs(30), rounds_begun.recv());
        let second_round = begins.await.expect("a second round").unwrap();
        second_round.send(at(9)).unwrap();
        assert_eq!((first.await.unwrap(), second.await.unwrap().revision.0), (7, 9));
    }
}
