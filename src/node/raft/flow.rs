//! Flow control for the stream of append requests to one follower.
//!
//! openraft produces a request whenever it is asked for one, and the peer client sends it. This
//! module decides when openraft is asked:
//!
//! - Entries are sent at once, because the proposer has already batched their commands.
//! - openraft is not asked while [`IN_FLIGHT_MAX_REQUESTS`] or [`IN_FLIGHT_MAX_BYTES`] are in
//!   flight. So the entries for a slow follower accumulate, and share a request. The limits also
//!   matter because HTTP/2 cannot end or reset a request that waits for the flow-control window.
//! - Under load, new entries follow a commit at once, and they carry the new commit index too. So a
//!   request without entries waits for up to [`COMMIT_DELAY`], and is dropped if entries follow.
//!   This halves the number of messages.
//! - When the reader of the responses is dropped, the requests end at once, also while they wait
//!   for a response.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::config::ENTRIES_IN_FLIGHT_MAX;
use super::log::READ_BYTES;
use super::peer_client::STREAM_WINDOW_BYTES;
use super::types::{Entry, EntryPayload, TypeConfig};

/// How long a request that only announces a new commit index waits for entries that can carry it.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// Maximum number of requests without a response. That is enough for one request with each entry
/// that the proposer has in flight, and one with each commit index.
const IN_FLIGHT_MAX_REQUESTS: usize = 2 * ENTRIES_IN_FLIGHT_MAX;
/// Maximum size of the entries in flight, after which openraft is not asked for more. The
/// follower's HTTP/2 window has room for this and for one more read of the log.
const IN_FLIGHT_MAX_BYTES: usize = 3 << 20;
/// Estimated encoding overhead of each entry.
const ENTRY_OVERHEAD_BYTES: usize = 32;
const _: () = assert!(IN_FLIGHT_MAX_BYTES + READ_BYTES < STREAM_WINDOW_BYTES as usize);

type Request = AppendEntriesRequest<TypeConfig>;

/// The state of one append stream, for the reader of its responses. The module documentation has
/// the rules.
pub(super) struct Flow(Arc<Mutex<InFlight>>);

/// The state that the sender of the requests and the reader of the responses share.
#[derive(Default)]
struct InFlight {
    /// openraft's stream of requests. `None`: it has ended.
    requests: Option<BoxStream<'static, Request>>,
    /// Requests without a response, oldest first.
    sent: VecDeque<Sent>,
    /// Size of the entries in `sent`.
    bytes: usize,
    /// Wakes the sender of the requests.
    sender: Option<Waker>,
    /// The sender waits for a response.
    waits: bool,
}

/// A request that was sent and has no response yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    /// Size of its entries.
    bytes: usize,
    pub at: Instant,
    pub has_entries: bool,
}

fn bytes(request: &Request) -> usize {
    let of = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.payload().len(),
        _ => 0,
    };
    request.entries.iter().map(|entry| of(entry) + ENTRY_OVERHEAD_BYTES).sum()
}

impl InFlight {
    /// Asks openraft for the next request if the limits allow it.
    fn poll_next_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        self.sender = Some(cx.waker().clone());
        let Some(requests) = &mut self.requests else { return Poll::Ready(None) };

        let is_full =
            self.sent.len() >= IN_FLIGHT_MAX_REQUESTS || self.bytes >= IN_FLIGHT_MAX_BYTES;
        let ends = requests.size_hint().1 == Some(0);
        self.waits = is_full && !ends;
        if self.waits {
            return Poll::Pending;
        }

        let next = requests.poll_next_unpin(cx);
        if let Poll::Ready(None) = next {
            self.requests = None;
        }
        next
    }

    fn send(&mut self, request: &Request) {
        let bytes = bytes(request);
        let at = Instant::now();
        let has_entries = !request.entries.is_empty();
        self.bytes += bytes;
        self.sent.push_back(Sent { bytes, at, has_entries });
    }
}

impl Flow {
    /// Whether a request is waiting for its response.
    pub fn is_due(&self) -> bool {
        !self.0.lock().sent.is_empty()
    }

    pub fn has_entries_in_flight(&self) -> bool {
        self.0.lock().sent.iter().any(|sent| sent.has_entries)
    }

    /// Records that the next response has arrived, and returns its request. `None`: no request was
    /// waiting for one.
    pub fn on_response(&self) -> Option<Sent> {
        let mut in_flight = self.0.lock();
        let sent = in_flight.sent.pop_front()?;
        in_flight.bytes -= sent.bytes;
        let waits = std::mem::take(&mut in_flight.waits);
        if let Some(sender) = in_flight.sender.take_if(|_| waits) {
            sender.wake();
        }
        Some(sent)
    }
}

/// Runs when the reader of the responses is dropped: drops openraft's requests, and ends the
/// sending side.
impl Drop for Flow {
    fn drop(&mut self) {
        let (requests, sender) = {
            let mut in_flight = self.0.lock();
            (in_flight.requests.take(), in_flight.sender.take())
        };
        drop(requests);
        if let Some(sender) = sender {
            sender.wake();
        }
    }
}

/// Applies the rules of this module to openraft's requests. Returns the requests to send, and the
/// [`Flow`] for their responses. The requests end when the `Flow` is dropped.
pub(super) fn paced(
    requests: impl Stream<Item = Request> + Send + 'static,
) -> (impl Stream<Item = Request> + Unpin, Flow) {
    let in_flight =
        Arc::new(Mutex::new(InFlight { requests: Some(requests.boxed()), ..InFlight::default() }));
    let flow = Flow(in_flight.clone());

    // A request without entries is held for `COMMIT_DELAY`, and any later request replaces it.
    let mut held: Option<Request> = None;
    let mut held_for = Box::pin(sleep(COMMIT_DELAY));
    let sent = stream::poll_fn(move |cx| {
        let next = loop {
            let polled = in_flight.lock().poll_next_request(cx);
            match polled {
                Poll::Ready(Some(request)) if request.entries.is_empty() => {
                    if held.replace(request).is_none() {
                        held_for.as_mut().reset(Instant::now() + COMMIT_DELAY);
                    }
                }
                Poll::Ready(Some(request)) => {
                    held = None;
                    break Some(request);
                }
                Poll::Ready(None) => match held.take() {
                    Some(request) => break Some(request),
                    None => return Poll::Ready(None),
                },
                Poll::Pending => break None,
            }
        };

        match next.or_else(|| held.take_if(|_| held_for.as_mut().poll(cx).is_ready())) {
            Some(request) => {
                in_flight.lock().send(&request);
                Poll::Ready(Some(request))
            }
            None => Poll::Pending,
        }
    });
    (sent, flow)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use portwarden_table::{Command, Millis};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::types::{Batch, LeaderId, LogId, Vote};

    fn at(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    /// A request with `entries` entries after index `prev`. It announces that everything up to
    /// `committed` is committed.
    fn request(committed: u64, prev: u64, entries: u64) -> Request {
        let entry = |index| Entry { log_id: at(index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(at(prev)),
            entries: (prev + 1..=prev + entries).map(entry).collect(),
            leader_commit: Some(at(committed)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_sent_with_the_next_entries_or_alone_after_a_delay() {
        let (asks, requests) = mpsc::unbounded_channel();
        let (mut sent, flow) = paced(UnboundedReceiverStream::new(requests));
        let began = Instant::now();
        for (committed, entries) in [(1, 1), (2, 0), (3, 0), (3, 1)] {
            asks.send(request(committed, committed, entries)).unwrap();
        }
        let mut next = async |answered: bool| {
            if answered {
                flow.on_response().unwrap();
            }
            let request = sent.next().await?;
            let committed = request.leader_commit.map(|at| at.index);
            Some((committed?, request.entries.len(), began.elapsed() >= COMMIT_DELAY))
        };
        assert_eq!(next(false).await, Some((1, 1, false)), "entries never wait");
        assert_eq!(next(true).await, Some((3, 1, false)));
        asks.send(request(4, 4, 0)).unwrap();
        assert_eq!(next(true).await, Some((4, 0, true)));
        asks.send(request(5, 5, 0)).unwrap();
        drop(asks);
        assert_eq!(next(true).await, Some((5, 0, true)), "nothing is lost at the end");
        assert_eq!(next(true).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_sent_at_once_up_to_their_limit() {
        let (mut sent, flow) = paced(stream::iter((0..).map(|index| request(0, index, 1))));
        for _ in 0..IN_FLIGHT_MAX_REQUESTS {
            assert!(sent.next().now_or_never().is_some());
        }
        assert!(sent.next().now_or_never().is_none());

        flow.on_response().unwrap();
        assert!(sent.next().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn stream_at_its_limit_ends_without_a_response() {
        let requests = (0..IN_FLIGHT_MAX_REQUESTS).map(|index| request(0, index as u64, 1));
        let (sent, _flow) = paced(stream::iter(requests));
        assert_eq!(sent.count().now_or_never(), Some(IN_FLIGHT_MAX_REQUESTS));
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_is_produced_beyond_the_bytes_in_flight() {
        let large = |index| {
            let spec = portwarden_table::WorkerSpec {
                address: "x".repeat(IN_FLIGHT_MAX_BYTES / 2),
                labels: Default::default(),
                ranges: Vec::new(),
                reserved: Default::default(),
                gpus: Vec::new(),
                identity: None,
                ..portwarden_table::WorkerSpec::default()
            };
            let register = Command::RegisterWorker { name: "w1".parse().unwrap(), spec };
            let batch = Batch::new(Millis(0), vec![register]);
            let payload = EntryPayload::Normal(batch);
            let entries = vec![Entry { log_id: at(index + 1), payload }];
            AppendEntriesRequest { entries, ..request(0, index, 0) }
        };
        let (mut sent, flow) = paced(stream::iter((0..4).map(large)).chain(stream::pending()));
        for _ in 0..2 {
            sent.next().await.unwrap();
        }
        let next = tokio::time::timeout(Duration::from_secs(5), sent.next()).await;
        assert!(next.is_err(), "nothing is answered");
        flow.on_response().unwrap();
        assert!(sent.next().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_end_when_the_flow_is_dropped() {
        let (asks, requests) = mpsc::unbounded_channel();
        let (mut sent, flow) = paced(UnboundedReceiverStream::new(requests));
        for index in 0..=IN_FLIGHT_MAX_REQUESTS {
            asks.send(request(0, index as u64, 1)).unwrap();
        }
        for _ in 0..IN_FLIGHT_MAX_REQUESTS {
            assert!(sent.next().await.is_some());
        }
        let next = tokio::spawn(async move { sent.next().await });
        tokio::task::yield_now().await;
        drop(flow);
        assert!(asks.is_closed(), "also where nobody sends");
        assert!(next.await.unwrap().is_none());
    }
}
