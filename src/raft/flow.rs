//! Flow control for the stream of append requests to one follower.
//!
//! openraft produces the requests, and the peer client sends them. This module decides two things: when openraft is
//! asked for the next request, and when it gets a response. The reason is that openraft can count a response for a
//! request that it does not answer, which would break linearizable reads.
//!
//! # The problem
//!
//! Before the leader answers a linearizable read, a majority must have responded to a request that the leader sent
//! after the read arrived. These responses prove that no other leader was elected before. openraft records when it
//! produced each request. A response has only a log position, so openraft counts it for all requests that end at this
//! position or before it. A request without entries, which announces a new commit index, ends at the same position as
//! the request before it.
//!
//! Example: request A (entry 7) is in flight, and openraft produces request B (no entries, also ends at 7). Then the
//! response to A also counts for B. But the follower may have sent it before B existed, and may have voted for
//! another leader since.
//!
//! # The rules
//!
//! - While a request is in flight, openraft is not asked for the next one. So the problem cannot arise.
//! - If the response takes longer than [`PIPELINE_DELAY`], openraft is asked anyway, up to [`IN_FLIGHT_MAX_BYTES`] in
//!   flight. The limit matters because HTTP/2 cannot end or reset a request that waits for the flow-control window.
//! - If that produces a request without entries, responses that openraft would also count for it are held back until
//!   its own response has arrived.
//!
//! # Further duties
//!
//! - openraft may need to send something else to the follower, but it checks this only when a stream has nothing to
//!   send. So a stream that is busy for [`BUSY_STREAM_TIMEOUT`] ends normally, and openraft opens a new one.
//! - When the reader of the responses is dropped, openraft's requests are dropped at once. HTTP/2 would otherwise keep
//!   sending them. openraft notifies only one stream of each follower about changes, and it could be this old one.
//! - After the first request, openraft is not asked for another one until the call is open. Its task does not notice
//!   the end of the leadership while it opens the call, so the stream would read a log that the next leader has truncated.
//!   openraft 0.10.2 checks that itself.
//! - Under load, new entries follow a commit at once, and they carry the new commit index too. So a request without
//!   entries waits for up to [`COMMIT_DELAY`], and is dropped if entries follow. This halves the number of messages.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use portwarden_runtime::guard;
use tokio::time::{Instant, sleep};

use super::log::READ_BYTES;
use super::peer_client::STREAM_WINDOW_BYTES;
use super::types::{Entry, EntryPayload, TypeConfig};

/// How long a request that only announces a new commit index waits for entries that can carry it.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// If the last request has had no response for this time, openraft is asked for another one.
const PIPELINE_DELAY: Duration = Duration::from_millis(5);
/// Maximum time for which one stream can be busy without a pause.
const BUSY_STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the entries in flight, after which openraft is not asked for more. The follower's HTTP/2 window
/// has room for this and for one more read of the log.
const IN_FLIGHT_MAX_BYTES: usize = 3 << 20;
/// Estimated encoding overhead of each entry.
const ENTRY_OVERHEAD_BYTES: usize = 32;
const _: () = assert!(IN_FLIGHT_MAX_BYTES + READ_BYTES < STREAM_WINDOW_BYTES as usize);

type Request = AppendEntriesRequest<TypeConfig>;

/// The state of one append stream, for the reader of its responses. The module documentation has the rules.
pub(super) struct Flow(Arc<Mutex<InFlight>>);

/// The state that the sender of the requests and the reader of the responses share.
#[derive(Default)]
struct InFlight {
    /// openraft's stream of requests. `None`: it has ended.
    requests: Option<BoxStream<'static, Request>>,
    /// Since when openraft has always had a request when it was asked. `None`: it had none the last time.
    busy_since: Option<Instant>,
    /// Number of requests that openraft has produced on this stream.
    produced: u64,
    /// Requests without a response, oldest first.
    sent: VecDeque<Sent>,
    /// Size of the entries in `sent`.
    bytes: usize,
    /// Requests without entries that openraft produced while another request was in flight, and that have no response
    /// yet. Each has the log index at which it ends, and its number. Both rise. Responses that reach such an index
    /// are held back.
    empty_requests: VecDeque<(Option<u64>, u64)>,
    /// openraft may not have processed the last released responses yet, or does not read responses yet.
    delivering: bool,
    /// Wakes the sender of the requests.
    sender: Option<Waker>,
    /// The sender waits until openraft has processed the released responses, or until more requests can be in flight.
    waits: bool,
}

/// A request that was sent and has no response yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    /// The number of the latest request that it covers: a request without entries may have been merged into it.
    number: u64,
    /// Index of the last log entry that the follower has after this request.
    last: Option<u64>,
    /// Size of its entries.
    bytes: usize,
    pub at: Instant,
    pub has_entries: bool,
}

fn last_index(request: &Request) -> Option<u64> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id).map(|at| at.index)
}

fn bytes(request: &Request) -> usize {
    let of = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(batch) => batch.payload().len(),
        _ => 0,
    };
    request.entries.iter().map(|entry| of(entry) + ENTRY_OVERHEAD_BYTES).sum()
}

impl InFlight {
    /// The time from which openraft can be asked for the next request. `None`: now.
    fn next_request_at(&self) -> Option<Instant> {
        self.sent.back().map(|latest| latest.at + PIPELINE_DELAY)
    }

    fn on_request(&mut self, request: &Request) {
        self.produced += 1;
        self.busy_since.get_or_insert_with(Instant::now);
        if request.entries.is_empty() && !self.sent.is_empty() {
            self.empty_requests.push_back((last_index(request), self.produced));
        }
    }

    /// Asks openraft for the next request if the rules allow it.
    fn poll_next_request(&mut self, cx: &mut Context<'_>) -> Pull {
        self.sender = Some(cx.waker().clone());
        let waits_until = self.next_request_at().filter(|at| *at > Instant::now());
        let is_full = self.bytes >= IN_FLIGHT_MAX_BYTES;
        let must_wait = self.delivering || is_full || waits_until.is_some();
        if self.busy_since.is_some_and(|since| since.elapsed() >= BUSY_STREAM_TIMEOUT) {
            self.requests = None;
        }
        let Some(requests) = &mut self.requests else { return Pull::Next(Poll::Ready(None)) };
        let ends = requests.size_hint().1 == Some(0);
        self.waits = !ends && must_wait;
        if self.waits {
            return Pull::Wait(waits_until.filter(|_| !is_full));
        }
        let next = requests.poll_next_unpin(cx);
        match &next {
            Poll::Ready(Some(request)) => self.on_request(request),
            Poll::Ready(None) => self.requests = None,
            Poll::Pending => self.busy_since = None,
        }
        Pull::Next(next)
    }

    fn send(&mut self, request: &Request) {
        let (number, last, bytes) = (self.produced, last_index(request), bytes(request));
        let (at, has_entries) = (Instant::now(), !request.entries.is_empty());
        self.bytes += bytes;
        self.sent.push_back(Sent { number, last, bytes, at, has_entries });
    }
}

impl Flow {
    /// Whether a request is waiting for its response.
    pub fn is_due(&self) -> bool {
        !guard(&self.0).sent.is_empty()
    }

    /// Records that the next response has arrived, and returns its request. `None`: no request was waiting for one.
    pub fn on_response(&self) -> Option<Sent> {
        let mut in_flight = guard(&self.0);
        let sent = in_flight.sent.pop_front()?;
        in_flight.bytes -= sent.bytes;
        while in_flight.empty_requests.front().is_some_and(|(_, number)| *number <= sent.number) {
            in_flight.empty_requests.pop_front();
        }
        Some(sent)
    }

    /// Removes the responses from `received` that openraft can have now, and returns them in order. openraft is asked
    /// for no further request until [`Flow::delivered`] is called.
    pub fn release<A>(&self, received: &mut VecDeque<(Sent, A)>) -> VecDeque<A> {
        let mut in_flight = guard(&self.0);
        let first_empty = in_flight.empty_requests.front().copied();
        let can_release = |sent: &Sent| first_empty.is_none_or(|(last, _)| sent.last < last);
        let mut released = VecDeque::new();
        while received.front().is_some_and(|(sent, _)| can_release(sent))
            && let Some((_, answer)) = received.pop_front()
        {
            released.push_back(answer);
        }
        in_flight.delivering = !released.is_empty();
        released
    }

    /// Asks openraft for no further request until [`Flow::delivered`] is called.
    pub fn pause(&self) {
        guard(&self.0).delivering = true;
    }

    /// Records that openraft has processed all released responses.
    pub fn delivered(&self) {
        let sender = {
            let mut in_flight = guard(&self.0);
            in_flight.delivering = false;
            let waits = std::mem::take(&mut in_flight.waits);
            in_flight.sender.take_if(|_| waits)
        };
        if let Some(sender) = sender {
            sender.wake();
        }
    }
}

/// Runs when the reader of the responses is dropped: drops openraft's requests, and ends the sending side.
impl Drop for Flow {
    fn drop(&mut self) {
        let (requests, sender) = {
            let mut in_flight = guard(&self.0);
            (in_flight.requests.take(), in_flight.sender.take())
        };
        drop(requests);
        if let Some(sender) = sender {
            sender.wake();
        }
    }
}

enum Pull {
    /// The sender must wait until this time at most. `None`: until responses are delivered, or until one arrives.
    Wait(Option<Instant>),
    Next(Poll<Option<Request>>),
}

/// Applies the rules of this module to openraft's requests. Returns the requests to send, and the [`Flow`] for their
/// responses. The requests end when the `Flow` is dropped.
pub(super) fn paced(
    requests: impl Stream<Item = Request> + Send + 'static,
) -> (impl Stream<Item = Request> + Unpin, Flow) {
    let in_flight =
        Arc::new(Mutex::new(InFlight { requests: Some(requests.boxed()), ..InFlight::default() }));
    let flow = Flow(in_flight.clone());
    let mut held: Option<Request> = None;
    let mut held_for = Box::pin(sleep(COMMIT_DELAY));
    let mut pause = Box::pin(sleep(PIPELINE_DELAY));
    let sent = stream::poll_fn(move |cx| {
        let next = loop {
            // The lock is held while openraft is asked, so that no response is released at the same time.
            let pull = guard(&in_flight).poll_next_request(cx);
            match pull {
                Pull::Next(Poll::Ready(Some(request))) if request.entries.is_empty() => {
                    if held.replace(request).is_none() {
                        held_for.as_mut().reset(Instant::now() + COMMIT_DELAY);
                    }
                }
                Pull::Next(Poll::Ready(Some(request))) => {
                    held = None;
                    break Some(request);
                }
                Pull::Next(Poll::Ready(None)) => match held.take() {
                    Some(request) => break Some(request),
                    None => return Poll::Ready(None),
                },
                Pull::Next(Poll::Pending) | Pull::Wait(None) => break None,
                Pull::Wait(Some(until)) => {
                    if pause.deadline() != until {
                        pause.as_mut().reset(until);
                    }
                    if pause.as_mut().poll(cx).is_pending() {
                        break None;
                    }
                }
            }
        };
        match next.or_else(|| held.take_if(|_| held_for.as_mut().poll(cx).is_ready())) {
            Some(request) => {
                guard(&in_flight).send(&request);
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
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
    use tokio::sync::mpsc;
    use tokio::time::advance;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::types::{Batch, LeaderId, LogId, Vote};

    const SEEDS: u64 = 300;

    fn at(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    /// A request with `entries` entries after index `prev`. It announces that everything up to `committed` is
    /// committed.
    fn request(committed: u64, prev: u64, entries: u64) -> Request {
        let entry = |index| Entry { log_id: at(index), payload: EntryPayload::Blank };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(at(prev)),
            entries: (prev + 1..=prev + entries).map(entry).collect(),
            leader_commit: Some(at(committed)),
        }
    }

    /// A follower that responds when the test tells it to.
    struct Peer {
        flow: Flow,
        received: VecDeque<(Sent, u64)>,
    }

    impl Peer {
        fn new(flow: Flow) -> Peer {
            Peer { flow, received: VecDeque::new() }
        }

        /// Responds to the oldest request. Returns the responses that openraft can have then.
        fn respond(&mut self) -> VecDeque<u64> {
            let sent = self.flow.on_response().expect("a request");
            self.received.push_back((sent, sent.last.unwrap_or(0)));
            self.flow.release(&mut self.received)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_second_request_is_produced_until_the_responses_are_read() {
        let (mut sent, flow) = paced(stream::iter([request(0, 0, 1), request(0, 1, 1)]));
        assert!(sent.next().await.is_some());
        flow.pause();
        advance(PIPELINE_DELAY * 2).await;
        assert!(sent.next().now_or_never().is_none());
        flow.delivered();
        assert!(sent.next().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_sent_with_the_next_entries_or_alone_after_a_delay() {
        let (asks, requests) = mpsc::unbounded_channel();
        let (mut sent, flow) = paced(UnboundedReceiverStream::new(requests));
        let mut peer = Peer::new(flow);
        let began = Instant::now();
        for (committed, entries) in [(1, 1), (2, 0), (3, 0), (3, 1)] {
            asks.send(request(committed, committed, entries)).unwrap();
        }
        let mut next = async |answered: bool| {
            if answered {
                peer.respond();
                peer.flow.delivered();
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
    async fn next_request_waits_for_the_response_or_for_a_timeout() {
        let (asks, requests) = mpsc::unbounded_channel();
        let (mut sent, flow) = paced(UnboundedReceiverStream::new(requests));
        let mut peer = Peer::new(flow);
        for index in 0..4 {
            asks.send(request(0, index, 1)).unwrap();
        }
        assert!(sent.next().now_or_never().is_some());
        assert!(sent.next().now_or_never().is_none(), "an answer is due");
        assert_eq!(peer.respond(), [1]);
        advance(2 * PIPELINE_DELAY).await;
        assert!(sent.next().now_or_never().is_none(), "openraft may not have it yet");
        peer.flow.delivered();
        assert!(sent.next().now_or_never().is_some());
        let began = Instant::now();
        assert!(sent.next().await.is_some(), "its answer takes long");
        assert_eq!(began.elapsed(), PIPELINE_DELAY);
        assert_eq!(peer.respond(), [2]);
        peer.flow.delivered();
        // A stream that has only one request ends without a wait.
        drop(asks);
        let (mut one, _flow) = paced(stream::iter([request(0, 0, 1)]));
        assert!(one.next().now_or_never().is_some());
        assert!(matches!(one.next().now_or_never(), Some(None)));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_stream_ends_after_a_while() {
        let more = |index| request(0, index, 1);
        let (sent, flow) = paced(stream::iter((0..4).map(more)).chain(stream::pending()));
        let (mut sent, mut peer) = (sent, Peer::new(flow));
        sent.next().await.unwrap();
        peer.respond();
        peer.flow.delivered();
        sent.next().await.unwrap();
        advance(BUSY_STREAM_TIMEOUT).await;
        assert!(sent.next().await.is_none());
        assert_eq!(peer.respond(), [2], "what was sent is answered all the same");

        let (asks, requests) = mpsc::unbounded_channel();
        let (sent, flow) = paced(UnboundedReceiverStream::new(requests));
        let (mut sent, mut peer) = (sent, Peer::new(flow));
        for index in 0..3 {
            asks.send(request(0, index, 1)).unwrap();
            assert!(sent.next().await.is_some(), "there was nothing to send for a moment");
            peer.respond();
            peer.flow.delivered();
            assert!(sent.next().now_or_never().is_none());
            advance(BUSY_STREAM_TIMEOUT).await;
        }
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
        let (sent, flow) = paced(stream::iter((0..4).map(large)).chain(stream::pending()));
        let (mut sent, mut peer) = (sent, Peer::new(flow));
        for _ in 0..2 {
            sent.next().await.unwrap();
        }
        let next = tokio::time::timeout(BUSY_STREAM_TIMEOUT / 2, sent.next()).await;
        assert!(next.is_err(), "nothing is answered");
        peer.respond();
        assert!(sent.next().now_or_never().is_none(), "openraft may not have it yet");
        peer.flow.delivered();
        assert!(sent.next().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn response_is_held_back_until_the_empty_request_is_answered() {
        let (asks, requests) = mpsc::unbounded_channel();
        let (mut sent, flow) = paced(UnboundedReceiverStream::new(requests));
        let mut peer = Peer::new(flow);
        for (committed, prev, entries) in [(0, 0, 1), (0, 1, 1), (1, 2, 0)] {
            asks.send(request(committed, prev, entries)).unwrap();
            assert!(sent.next().await.is_some());
        }
        assert_eq!(peer.respond(), [1], "nothing else ends there");
        assert!(peer.respond().is_empty());
        assert_eq!(peer.respond(), [2, 2]);
        assert!(!peer.flow.is_due() && peer.received.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_end_when_the_flow_is_dropped() {
        let (asks, requests) = mpsc::unbounded_channel();
        let (mut sent, flow) = paced(UnboundedReceiverStream::new(requests));
        asks.send(request(0, 0, 1)).unwrap();
        assert!(sent.next().await.is_some());
        asks.send(request(0, 1, 1)).unwrap();
        let next = tokio::spawn(async move { sent.next().await });
        tokio::task::yield_now().await;
        drop(flow);
        assert!(asks.is_closed(), "also where nobody sends");
        assert!(next.await.unwrap().is_none());
    }

    /// A model of openraft's queue: the requests that it has produced, and which of them a response counts for.
    #[derive(Default)]
    struct ProducedRequests {
        queue: VecDeque<(u64, u64)>,
        count: u64,
    }

    impl ProducedRequests {
        fn push(&mut self, request: &Request) {
            self.count += 1;
            self.queue.push_back((self.count, last_index(request).unwrap_or(0)));
        }

        /// Removes the requests for which the response counts, and returns the number of the newest one.
        fn acknowledged(&mut self, matching: u64) -> Option<u64> {
            let mut newest = None;
            while let Some((number, last)) = self.queue.front().copied()
                && last <= matching
            {
                newest = Some(number);
                self.queue.pop_front();
            }
            newest
        }
    }

    /// Under random orders of events, openraft never counts a response for a request that the follower has not
    /// answered yet. In the end it has all responses.
    #[tokio::test(start_paused = true)]
    async fn no_response_counts_for_an_unanswered_request() {
        let mut empty_requests = 0;
        for seed in 0..SEEDS {
            println!("seed {seed}");
            let mut rng = StdRng::seed_from_u64(seed);
            let (asks, requests) = mpsc::unbounded_channel::<Request>();
            let asked = Arc::new(Mutex::new(ProducedRequests::default()));
            let seen = asked.clone();
            let requests =
                UnboundedReceiverStream::new(requests).inspect(move |r| guard(&seen).push(r));
            let (mut sent, flow) = paced(requests);
            let (mut end, mut committed) = (0, 0);
            let mut received = VecDeque::new();
            let mut steps = rng.random_range(10..200);
            let (mut released, mut matched, mut proven) = (VecDeque::new(), 0, 0);
            for step in 0.. {
                assert!(step < 100_000, "answers are kept back for ever");
                let more = steps > 0;
                steps -= i32::from(more);
                match rng.random_range(0..8) {
                    0 if more => {
                        let entries = rng.random_range(1..4);
                        asks.send(request(committed, end, entries)).unwrap();
                        end += entries;
                    }
                    1 if more && committed < end => {
                        committed = rng.random_range(committed + 1..=end);
                        asks.send(request(committed, end, 0)).unwrap();
                    }
                    2 | 3 => drop(sent.next().now_or_never()),
                    4 => advance(PIPELINE_DELAY / 2).await,
                    5 if flow.is_due() => {
                        let answered = flow.on_response().unwrap();
                        proven = answered.number;
                        received.push_back((answered, answered.last.unwrap_or(0)));
                        released.extend(flow.release(&mut received));
                    }
                    6 => match released.pop_front() {
                        Some(matching) => {
                            let counts_for = guard(&asked).acknowledged(matching);
                            assert!(counts_for.is_none_or(|n| n <= proven), "{counts_for:?}");
                            matched = matching;
                        }
                        None => flow.delivered(),
                    },
                    _ => {}
                }
                empty_requests += guard(&flow.0).empty_requests.len();
                let idle = !flow.is_due() && received.is_empty() && released.is_empty();
                if !more && idle && matched == end && guard(&asked).queue.is_empty() {
                    break;
                }
            }
        }
        assert!(empty_requests > 0);
    }
}
