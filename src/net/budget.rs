//! Limits how much of a node one caller can use at the same time, so that enough is left for the others.
//!
//! Limits on connections and calls do not bound the memory of a node, because a single message can have megabytes. So
//! requests and responses also count by their bytes:
//!
//! | at the same time | one connection | one caller | the node |
//! |---|---|---|---|
//! | calls | 1 024 | 8 192, and 2 048 urgent ones | 16 384, and 4 096 urgent ones |
//! | bytes of requests | 24 MiB | 96 MiB | 256 MiB |
//! | large responses | 4 | 16 | |
//! | bytes of responses that are not sent yet | | | 256 MiB |
//! | held calls of `Await` | 512 | 4 096 | 65 536 |
//! | watches and other streams | 64 | 1 024 | 65 536 watches |
//!
//! All connections with the same name in their certificate or access token belong to one caller. Without TLS callers
//! have no names, so each connection is a caller of its own.
//!
//! An ordinary Unix account has an eighth of a caller's calls, bytes of requests and large responses. Root on a
//! worker's machine can create any number of accounts, so those of one machine together also count as one caller. That leaves
//! a reserve for operators. Each `run` has a stream or a held call, so an account has 1 024 of each, and a machine 4 096.
//!
//! - A request above a limit fails with `OVERLOADED`. A large response waits until the deadline of its call. A call
//!   of `Await` is answered at once.
//! - A finished response cannot be refused, because the change that it reports is made. If clients do not read their
//!   responses, the node closes the connection with the most bytes, of the caller with the most bytes.
//! - An ordinary account has 32 MiB for such responses and for its streams, and so have all unknown clients together. The
//!   HTTP library never frees the slots of streams, so a connection counts with the most that it has had at once.
//! - The waiting messages of an account's watches count [several times](WATCH_WEIGHT).
//! - Messages up to [`UNCOUNTED_MAX_BYTES`] do not count. The limits on calls are enough for them.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::iter::once;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use portwarden_runtime::guard;
use prost::bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

use super::connections::Caller;
use super::pool::{CloseSignal, Slot};
use super::turns::Turns;

/// Maximum number of concurrent calls of one caller: half of those that the node can serve.
pub const CALLS_PER_CALLER_MAX: usize = 8_192;
/// Additional calls of one caller that are urgent.
pub const URGENT_CALLS_PER_CALLER_MAX: usize = 2_048;
/// Maximum size of all requests in progress on one connection. The client library can send 16 batches of 1 MB at a time.
pub const REQUESTS_PER_CONNECTION_MAX_BYTES: usize = 24 << 20;
/// Maximum size of all requests in progress of one caller.
pub const REQUESTS_PER_CALLER_MAX_BYTES: usize = 96 << 20;
/// Maximum size of all requests in progress on one node.
pub const REQUESTS_MAX_BYTES: usize = 256 << 20;
/// Maximum number of calls with large responses that one connection can have, from the queue until the response is sent.
pub const LARGE_PER_CONNECTION_MAX: usize = 4;
/// The same limit for all connections of one caller.
pub const LARGE_PER_CALLER_MAX: usize = 16;
/// Maximum number of watches and other streams on one connection.
pub const WATCHES_PER_CONNECTION_MAX: usize = 64;
/// Maximum number of watches and other streams of one caller.
pub const WATCHES_PER_CALLER_MAX: usize = 1_024;
/// Maximum number of held calls (long polls of `Await`) on one connection: half of the streams that it can have.
pub const HELD_PER_CONNECTION_MAX: usize = 512;
/// Maximum number of held calls of one caller.
pub const HELD_PER_CALLER_MAX: usize = 4_096;
/// Maximum number of held calls on one node.
pub const HELD_MAX: usize = 65_536;
/// Maximum size of the responses on one node that are not sent yet.
pub const UNSENT_MAX_BYTES: usize = 256 << 20;
/// The same limit for an ordinary Unix account, and for all unknown clients together. Their streams and small responses count too.
pub const UNSENT_PER_ACCOUNT_MAX_BYTES: usize = 32 << 20;
/// A waiting message of an account's watch counts this many times, which leaves 8 MiB for such messages. In a flood of watches,
/// the buffers of up to 1 024 connections take about 40 MB beside them. A client whose connection is closed can resume its watch.
pub const WATCH_WEIGHT: usize = 4;
/// An estimate of the memory for a stream with a small request and a small response.
const STREAM_BYTES: usize = 6 << 10;
/// An ordinary Unix account has this part of the limits of a caller.
const ACCOUNT_DIVISOR: usize = 8;
/// The accounts of one machine together have this many times the streams of one.
const MACHINE_STREAMS_FACTOR: usize = 4;
/// Messages up to this size do not count. All renewals of leases are smaller.
pub const UNCOUNTED_MAX_BYTES: usize = 16 << 10;
/// The number of names at which the map of callers is first cleaned.
const NAMES_MIN: usize = 64;

/// The budget that all connections of one listener share.
#[derive(Default)]
pub struct NodeBudget {
    request_bytes: AtomicUsize,
    held_calls: AtomicUsize,
    callers: Mutex<Callers>,
    /// The budget of all connections that have not authenticated.
    unknown: Arc<CallerBudget>,
    unsent: Mutex<Unsent>,
}

/// The budgets of the callers that have a name. A budget exists as long as the caller has a connection.
#[derive(Default)]
struct Callers {
    by_name: BTreeMap<Arc<str>, Weak<CallerBudget>>,
    /// The number of names at which those without a connection are removed.
    clean_at: usize,
}

impl Callers {
    fn find(&mut self, name: &str, create: impl FnOnce() -> CallerBudget) -> Arc<CallerBudget> {
        if let Some(budget) = self.by_name.get(name).and_then(Weak::upgrade) {
            budget.connections.fetch_add(1, Relaxed);
            return budget;
        }
        if self.by_name.len() >= self.clean_at {
            self.by_name.retain(|_, budget| budget.strong_count() > 0);
            self.clean_at = NAMES_MIN + 2 * self.by_name.len();
        }
        let budget = Arc::new(create());
        self.by_name.insert(name.into(), Arc::downgrade(&budget));
        budget
    }
}

/// The budget of one caller, for all its connections.
struct CallerBudget {
    connections: AtomicUsize,
    calls: AtomicUsize,
    held_calls: AtomicUsize,
    request_bytes: AtomicUsize,
    large_responses: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    /// Changes only under the lock of [`NodeBudget::unsent`].
    unsent_bytes: AtomicUsize,
    share: AccountShare,
}

/// The limits that only ordinary Unix accounts and unknown clients have.
pub struct AccountShare {
    pub turns: Turns,
    /// The one place of the account in the queue for building large responses.
    pub builder: Arc<Semaphore>,
}

impl Default for CallerBudget {
    /// Creates the budget for the first connection of a caller.
    fn default() -> CallerBudget {
        CallerBudget {
            connections: AtomicUsize::new(1),
            calls: AtomicUsize::new(0),
            held_calls: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            large_responses: Arc::new(Semaphore::new(LARGE_PER_CALLER_MAX)),
            streams: Arc::new(Semaphore::new(WATCHES_PER_CALLER_MAX)),
            unsent_bytes: AtomicUsize::new(0),
            share: AccountShare { turns: Turns::default(), builder: Arc::new(Semaphore::new(1)) },
        }
    }
}

/// The budget of one connection, and of the caller and the node to which it belongs.
pub struct ConnectionBudget {
    node: Arc<NodeBudget>,
    /// Set by the first request.
    caller: OnceLock<Arc<CallerBudget>>,
    /// Set if the client is an ordinary Unix user. `caller` then stands for all such users of its machine.
    account: OnceLock<Arc<CallerBudget>>,
    id: u64,
    closing: Arc<CloseSignal>,
    open_streams: AtomicUsize,
    /// The highest value of `open_streams`. Changes only under the lock of [`NodeBudget::unsent`].
    peak_streams: AtomicUsize,
    is_http2: AtomicBool,
    held_calls: AtomicUsize,
    request_bytes: AtomicUsize,
    large_responses: Arc<Semaphore>,
    streams: Arc<Semaphore>,
}

impl ConnectionBudget {
    pub fn new(node: Arc<NodeBudget>, slot: &Slot) -> Arc<ConnectionBudget> {
        Arc::new(ConnectionBudget {
            node,
            caller: OnceLock::new(),
            account: OnceLock::new(),
            id: slot.id(),
            closing: slot.closing().clone(),
            open_streams: AtomicUsize::new(0),
            peak_streams: AtomicUsize::new(0),
            is_http2: AtomicBool::new(false),
            held_calls: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            large_responses: Arc::new(Semaphore::new(LARGE_PER_CONNECTION_MAX)),
            streams: Arc::new(Semaphore::new(WATCHES_PER_CONNECTION_MAX)),
        })
    }

    /// Sets the caller that uses the connection. Only the first call has an effect: a connection with several access
    /// tokens counts for the owner of the first one. `machine` is the name in the certificate of the connection.
    pub fn set_caller(&self, caller: &Caller, machine: &str) {
        let permits = |count| Arc::new(Semaphore::new(count));
        let mut callers = guard(&self.node.callers);
        self.caller.get_or_init(|| match caller.principal() {
            Some(user) if user.is_limited_to_own() => {
                let large_responses = permits(LARGE_PER_CALLER_MAX / ACCOUNT_DIVISOR);
                let account = || CallerBudget { large_responses, ..CallerBudget::default() };
                let _ =
                    self.account.set(callers.find(&format!("{} of {machine}", user.name), account));
                let streams = permits(WATCHES_PER_CALLER_MAX * MACHINE_STREAMS_FACTOR);
                let all = || CallerBudget { streams, ..CallerBudget::default() };
                callers.find(&format!("the users of {machine}"), all)
            }
            Some(principal) => callers.find(&principal.name, CallerBudget::default),
            None => Arc::default(),
        });
        self.release_streams();
    }

    fn release_streams(&self) {
        let mut unsent = guard(&self.node.unsent);
        unsent.remove(self.id, self.peak_streams.swap(0, Relaxed) * STREAM_BYTES);
    }

    /// The budget of the account, or that of the unknown clients until the caller is set. `None` for all other callers.
    fn limited(&self) -> Option<&Arc<CallerBudget>> {
        self.account.get().or(self.caller.get().is_none().then_some(&self.node.unknown))
    }

    /// Counts streams of an account or an unknown client as open until the value is dropped.
    pub fn open_streams(self: &Arc<Self>, count: usize) -> Option<OpenStreams> {
        self.limited()?;
        let open = self.open_streams.fetch_add(count, Relaxed) + count;
        let mut unsent = guard(&self.node.unsent);
        let more = open.saturating_sub(self.peak_streams.fetch_max(open, Relaxed));
        unsent.add(self, more * STREAM_BYTES);
        Some(OpenStreams { budget: self.clone(), count })
    }

    /// Records that the connection uses HTTP/2, whose write buffer counts from then on.
    pub fn set_http2(&self) {
        self.is_http2.store(true, Relaxed);
    }

    /// Counts the write buffer of the HTTP/2 library, from which this many bytes wait to be sent. The headers of unread errors
    /// let it grow without a limit. It never shrinks, so it counts like a peak of streams.
    pub(crate) fn count_write_buffer(self: &Arc<Self>, bytes: usize) {
        if bytes > UNCOUNTED_MAX_BYTES && self.is_http2.load(Relaxed) {
            drop(self.open_streams(bytes / STREAM_BYTES));
        }
    }

    fn caller(&self) -> &CallerBudget {
        self.caller.get_or_init(Arc::default)
    }

    /// `None` unless the connection belongs to an ordinary Unix account or to an unknown client.
    pub fn account_share(&self) -> Option<&AccountShare> {
        self.limited().map(|account| &account.share)
    }

    /// The number of connections that the caller has.
    pub fn connections_of_caller(&self) -> usize {
        self.caller().connections.load(Relaxed)
    }

    /// Starts a call, which lasts until the permit is dropped. Returns `None` if the caller has too many calls.
    pub fn start_call(&self, is_urgent: bool) -> Option<impl Sized> {
        let urgent = if is_urgent { URGENT_CALLS_PER_CALLER_MAX } else { 0 };
        let limit = CALLS_PER_CALLER_MAX + urgent;
        self.acquire(|caller| &caller.calls, limit, limit / ACCOUNT_DIVISOR)
    }

    /// Counts a call against a limit of the caller, and against the `share` of it that an account has.
    fn acquire(
        &self,
        count: fn(&CallerBudget) -> &AtomicUsize,
        limit: usize,
        share: usize,
    ) -> Option<impl Sized> {
        let of_account = match self.account.get() {
            Some(account) => Some(CallPermit::acquire(count(account), share)?),
            None => None,
        };
        Some((CallPermit::acquire(count(self.caller()), limit)?, of_account))
    }

    /// The budget of the account, if there is one, and that of the caller.
    fn callers(&self) -> impl Iterator<Item = &CallerBudget> {
        self.account.get().map(|account| &**account).into_iter().chain([self.caller()])
    }

    /// Starts a long poll, which counts against its own limits and not those of ordinary calls. Returns `None` if there
    /// are too many.
    pub fn hold_call(&self) -> Option<impl Sized> {
        Some((
            CallPermit::acquire(&self.held_calls, HELD_PER_CONNECTION_MAX)?,
            self.acquire(|caller| &caller.held_calls, HELD_PER_CALLER_MAX, WATCHES_PER_CALLER_MAX)?,
            CallPermit::acquire(&self.node.held_calls, HELD_MAX)?,
        ))
    }

    /// The permits that a call needs before its large response is built.
    pub fn large_responses(&self) -> Vec<&Arc<Semaphore>> {
        once(&self.large_responses).chain(self.callers().map(|it| &it.large_responses)).collect()
    }

    /// Starts a stream that counts as `weight` streams, until the permits are dropped. Returns `None` if there are too many.
    pub fn start_stream(&self, weight: u32) -> Option<Vec<OwnedSemaphorePermit>> {
        let levels = once(&self.streams).chain(self.callers().map(|caller| &caller.streams));
        levels.map(|level| level.clone().try_acquire_many_owned(weight).ok()).collect()
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.closing.close();
    }

    /// Returns once the connection must close. Only its own task can wait for this.
    pub async fn closed(&self) {
        poll_fn(|cx| self.closing.poll_closed(cx)).await;
    }

    /// The size of all requests in progress, with its limit: of the account or else the connection, of the caller, and of
    /// the node.
    fn request_bytes(&self) -> [(&AtomicUsize, usize); 3] {
        let share = REQUESTS_PER_CALLER_MAX_BYTES / ACCOUNT_DIVISOR;
        let of_account = self.account.get().map(|account| (&account.request_bytes, share));
        [
            of_account.unwrap_or((&self.request_bytes, REQUESTS_PER_CONNECTION_MAX_BYTES)),
            (&self.caller().request_bytes, REQUESTS_PER_CALLER_MAX_BYTES),
            (&self.node.request_bytes, REQUESTS_MAX_BYTES),
        ]
    }

    /// Whether a part of a response with this size must be counted.
    pub fn counts_unsent(&self, bytes: usize) -> bool {
        bytes > UNCOUNTED_MAX_BYTES || self.limited().is_some()
    }

    /// Counts a part of a response until it has been sent, and then drops `permits`.
    pub fn count_unsent(self: &Arc<Self>, data: Bytes, permits: impl Send + 'static) -> Bytes {
        self.count_as(data.len(), data, permits)
    }

    /// Counts a message of an account's watch while it waits for the HTTP library.
    pub fn count_watch_message(self: &Arc<Self>, message: Bytes) -> Bytes {
        self.count_as(WATCH_WEIGHT * message.len(), message, ())
    }

    /// Like [`ConnectionBudget::count_unsent`], for data that stands for this many bytes.
    pub fn count_as(
        self: &Arc<Self>,
        bytes: usize,
        data: Bytes,
        permits: impl Send + 'static,
    ) -> Bytes {
        guard(&self.node.unsent).add(self, bytes);
        let permits = (permits, self.open_streams(1));
        Bytes::from_owner(Counted { data, bytes, budget: self.clone(), _permits: permits })
    }
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        self.release_streams();
        if let Some(caller) = self.caller.get() {
            caller.connections.fetch_sub(1, Relaxed);
        }
    }
}

pub struct OpenStreams {
    budget: Arc<ConnectionBudget>,
    count: usize,
}

impl Drop for OpenStreams {
    fn drop(&mut self) {
        self.budget.open_streams.fetch_sub(self.count, Relaxed);
    }
}

/// A call in progress.
struct CallPermit<'a>(&'a AtomicUsize);

impl CallPermit<'_> {
    fn acquire(calls: &AtomicUsize, limit: usize) -> Option<CallPermit<'_>> {
        let permit = CallPermit(calls);
        (calls.fetch_add(1, Relaxed) < limit).then_some(permit)
    }
}

impl Drop for CallPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The bytes of one request. They count until this value is dropped.
pub struct RequestBytes {
    budget: Arc<ConnectionBudget>,
    received: usize,
    counted: usize,
}

impl RequestBytes {
    pub fn new(budget: Arc<ConnectionBudget>) -> RequestBytes {
        RequestBytes { budget, received: 0, counted: 0 }
    }

    /// Adds received bytes. If this returns false, a limit is exceeded, and the request must fail.
    #[must_use]
    pub fn add(&mut self, bytes: usize) -> bool {
        self.received += bytes;
        if self.received <= UNCOUNTED_MAX_BYTES {
            return true;
        }
        let more = self.received - self.counted;
        self.counted = self.received;
        let levels = self.budget.request_bytes();
        levels.map(|(used, max)| used.fetch_add(more, Relaxed) + more <= max) == [true; 3]
    }
}

impl Drop for RequestBytes {
    fn drop(&mut self) {
        if self.counted > 0 {
            for (used, _) in self.budget.request_bytes() {
                used.fetch_sub(self.counted, Relaxed);
            }
        }
    }
}

/// A part of a response in memory.
struct Counted<T> {
    data: Bytes,
    /// The size with which it counts.
    bytes: usize,
    budget: Arc<ConnectionBudget>,
    _permits: T,
}

impl<T> AsRef<[u8]> for Counted<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl<T> Drop for Counted<T> {
    fn drop(&mut self) {
        guard(&self.budget.node.unsent).remove(self.budget.id, self.bytes);
    }
}

/// The responses that are not sent yet. They are in the buffers of the HTTP library, because their clients do not read
/// them.
#[derive(Default)]
struct Unsent {
    /// The bytes of all connections except those that are closing.
    bytes: usize,
    connections: BTreeMap<u64, UnsentOfConnection>,
}

struct UnsentOfConnection {
    bytes: usize,
    is_closing: bool,
    caller: Arc<CallerBudget>,
    closing: Arc<CloseSignal>,
}

impl Unsent {
    fn add(&mut self, budget: &ConnectionBudget, bytes: usize) {
        let caller = budget.limited().unwrap_or_else(|| budget.caller.get_or_init(Arc::default));
        let connection = self.connections.entry(budget.id).or_insert_with(|| UnsentOfConnection {
            bytes: 0,
            is_closing: false,
            caller: caller.clone(),
            closing: budget.closing.clone(),
        });
        // A client that has authenticated since the last call takes its bytes with it.
        let previous = std::mem::replace(&mut connection.caller, caller.clone());
        if !connection.is_closing {
            previous.unsent_bytes.fetch_sub(connection.bytes, Relaxed);
            caller.unsent_bytes.fetch_add(connection.bytes + bytes, Relaxed);
            self.bytes += bytes;
        }
        connection.bytes += bytes;
        if let Some(account) = budget.limited()
            && account.unsent_bytes.load(Relaxed) > UNSENT_PER_ACCOUNT_MAX_BYTES
        {
            self.close_largest(|caller| Arc::ptr_eq(caller, account));
        }
        while self.bytes > UNSENT_MAX_BYTES {
            self.close_largest(|_| true);
        }
    }

    fn remove(&mut self, id: u64, bytes: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.bytes -= bytes;
        if !connection.is_closing {
            connection.caller.unsent_bytes.fetch_sub(bytes, Relaxed);
            self.bytes -= bytes;
        }
        if connection.bytes == 0 {
            self.connections.remove(&id);
        }
    }

    /// Closes the connection with the most unsent bytes, of the caller with the most among the selected ones. Of equal
    /// ones it closes the oldest.
    fn close_largest(&mut self, selects: impl Fn(&Arc<CallerBudget>) -> bool) {
        let open = self.connections.values_mut().filter(|it| !it.is_closing && selects(&it.caller));
        let largest = open.rev().max_by_key(|connection| {
            (connection.caller.unsent_bytes.load(Relaxed), connection.bytes)
        });
        // `bytes` counts only connections that are not closing, so one exists. Otherwise the reset ends the loop of the
        // caller.
        let Some(largest) = largest else {
            self.bytes = 0;
            return;
        };
        largest.is_closing = true;
        largest.closing.close();
        largest.caller.unsent_bytes.fetch_sub(largest.bytes, Relaxed);
        self.bytes -= largest.bytes;
        warn!(bytes = largest.bytes, "closed a connection: too many streams or unread responses");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use portwarden_identity::{Principal, Role, Scope};

    use super::*;
    use crate::pool::SlotPool;

    /// The connections of a listener.
    struct Connections {
        pool: Arc<SlotPool>,
        node: Arc<NodeBudget>,
    }

    impl Connections {
        fn new() -> Connections {
            Connections { pool: SlotPool::new(100), node: Arc::default() }
        }

        /// Opens a connection. An empty name is a client without TLS.
        fn open(&self, name: &str) -> (Slot, Arc<ConnectionBudget>) {
            let slot = self.pool.enter().expect("there are free slots");
            let budget = ConnectionBudget::new(self.node.clone(), &slot);
            budget.set_caller(
                &match name {
                    "" => Caller::Unchecked,
                    _ => {
                        let principal = Principal::new(name, Role::Reader, Scope::default());
                        Caller::Known(Arc::new(principal.expect("a valid name")))
                    }
                },
                "machine",
            );
            (slot, budget)
        }
    }

    fn is_closed(slot: &Slot) -> bool {
        poll_fn(|cx| slot.closing().poll_closed(cx)).now_or_never().is_some()
    }

    #[test]
    fn connections_with_one_name_share_the_budget_of_a_caller() {
        let connections = Connections::new();
        let [a, b, other, unnamed] = ["a", "a", "b", ""].map(|name| connections.open(name).1);
        let held: Vec<_> = (0..CALLS_PER_CALLER_MAX).map(|_| a.start_call(false)).collect();
        assert!(held.iter().all(Option::is_some));
        assert!(b.start_call(false).is_none());
        assert!(b.start_call(true).is_some(), "urgent calls have additional capacity");
        assert!(other.start_call(false).is_some());
        assert!(unnamed.start_call(false).is_some());
        drop(held);
        assert!(b.start_call(false).is_some());
    }

    #[test]
    fn names_without_connections_are_removed() {
        let connections = Connections::new();
        for i in 0..10 * NAMES_MIN {
            connections.open(&format!("caller-{i}"));
        }
        assert!(guard(&connections.node.callers).by_name.len() <= 2 * NAMES_MIN);
    }

    #[test]
    fn streams_are_limited_for_connections_and_callers() {
        let connections = Connections::new();
        let count = WATCHES_PER_CALLER_MAX / WATCHES_PER_CONNECTION_MAX;
        let budgets: Vec<_> = (0..count).map(|_| connections.open("a").1).collect();
        let mut held = Vec::new();
        for budget in &budgets {
            held.extend((0..WATCHES_PER_CONNECTION_MAX).map(|_| budget.start_stream(1)));
            assert!(budget.start_stream(1).is_none());
        }
        assert!(held.iter().all(Option::is_some));
        assert!(connections.open("a").1.start_stream(1).is_none());
        assert!(connections.open("b").1.start_stream(1).is_some());
    }

    #[test]
    fn held_calls_have_limits_of_their_own() {
        let connections = Connections::new();
        let per_caller = HELD_PER_CALLER_MAX / HELD_PER_CONNECTION_MAX;
        let callers = 0..HELD_MAX / HELD_PER_CALLER_MAX;
        let open = |caller: usize| connections.open(&caller.to_string()).1;
        let budgets: Vec<Vec<_>> =
            callers.map(|caller| (0..per_caller).map(|_| open(caller)).collect()).collect();
        let mut held = Vec::new();
        for (caller, budgets) in budgets.iter().enumerate() {
            for budget in budgets {
                held.extend((0..HELD_PER_CONNECTION_MAX).map(|_| budget.hold_call().unwrap()));
                assert!(budget.hold_call().is_none());
            }
            assert!(open(caller).hold_call().is_none());
        }
        assert!(open(usize::MAX).hold_call().is_none());
        assert!(open(0).start_call(false).is_some());
        held.pop();
        assert!(open(usize::MAX).hold_call().is_some());
    }

    #[test]
    fn bytes_of_requests_count_until_the_requests_end() {
        let connections = Connections::new();
        let request = |budget: &Arc<ConnectionBudget>, bytes| {
            let mut request = RequestBytes::new(budget.clone());
            request.add(bytes).then_some(request)
        };
        let mut held = Vec::new();
        for _ in 0..REQUESTS_PER_CALLER_MAX_BYTES / REQUESTS_PER_CONNECTION_MAX_BYTES {
            let (_, budget) = connections.open("a");
            held.push(request(&budget, REQUESTS_PER_CONNECTION_MAX_BYTES).expect("it is allowed"));
            assert!(request(&budget, UNCOUNTED_MAX_BYTES + 1).is_none());
            assert!(request(&budget, UNCOUNTED_MAX_BYTES).is_some(), "small requests still work");
        }
        let (_, next) = connections.open("a");
        assert!(request(&next, UNCOUNTED_MAX_BYTES + 1).is_none());
        assert!(request(&connections.open("b").1, UNCOUNTED_MAX_BYTES + 1).is_some());
        held.pop();
        assert!(request(&next, REQUESTS_PER_CONNECTION_MAX_BYTES).is_some());
        drop(held);
        assert_eq!(connections.node.request_bytes.load(Relaxed), 0);
    }

    #[test]
    fn unread_responses_close_the_connection_with_the_most() {
        let connections = Connections::new();
        let part = Bytes::from(vec![0; UNSENT_MAX_BYTES / 16]);
        let count = |budget: &Arc<ConnectionBudget>, parts| {
            (0..parts).map(|_| budget.count_unsent(part.clone(), ())).collect::<Vec<_>>()
        };
        // The caller with the most bytes has two connections. Another caller has the largest connection.
        let opened = ["a", "a", "b"].map(|name| connections.open(name));
        let parts = [5, 4, 7];
        let mut held: Vec<_> =
            opened.iter().zip(parts).map(|((_, budget), parts)| count(budget, parts)).collect();
        assert_eq!(opened.each_ref().map(|(slot, _)| is_closed(slot)), [false; 3]);
        held.push(count(&opened[2].1, 1));
        assert_eq!(opened.each_ref().map(|(slot, _)| is_closed(slot)), [true, false, false]);
        // The bytes of the closed connection no longer count.
        held.push(count(&opened[2].1, 4));
        assert_eq!(opened.each_ref().map(|(slot, _)| is_closed(slot)), [true, false, false]);
        drop(held);
        let unsent = guard(&connections.node.unsent);
        assert_eq!((unsent.bytes, unsent.connections.len()), (0, 0));
    }

    #[test]
    fn accounts_have_a_part_of_the_calls_of_their_machine() {
        let connections = Connections::new();
        let open = |number: usize| connections.open(&format!("unix:{number}")).1;
        let accounts: Vec<_> = (0..ACCOUNT_DIVISOR).map(open).collect();
        let mut held = Vec::new();
        for (number, account) in accounts.iter().enumerate() {
            let share = 0..CALLS_PER_CALLER_MAX / ACCOUNT_DIVISOR;
            held.extend(share.map(|_| account.start_call(false).unwrap()));
            assert!(open(number).start_call(false).is_none());
        }
        assert!(open(ACCOUNT_DIVISOR).start_call(false).is_none());
        assert!(connections.open("operator").1.start_call(false).is_some());
    }

    #[test]
    fn accounts_have_a_part_of_the_request_bytes_of_their_machine() {
        let connections = Connections::new();
        let request = |name| RequestBytes::new(connections.open(name).1);
        let [mut first, mut second, mut other] = ["unix:bob", "unix:bob", "unix:ann"].map(request);
        assert!(first.add(REQUESTS_PER_CALLER_MAX_BYTES / ACCOUNT_DIVISOR));
        assert!(!second.add(UNCOUNTED_MAX_BYTES + 1));
        assert!(other.add(UNCOUNTED_MAX_BYTES + 1));
    }

    #[test]
    fn connection_of_an_account_counts_with_its_peak_of_streams() {
        let connections = Connections::new();
        let [large, small] = ["unix:bob"; 2].map(|name| connections.open(name));
        drop(large.1.open_streams(UNSENT_PER_ACCOUNT_MAX_BYTES / STREAM_BYTES - 1));
        drop(small.1.open_streams(1));
        let _reused = small.1.open_streams(1);
        assert!(!is_closed(&large.0));
        let _above = small.1.open_streams(1);
        assert!(is_closed(&large.0) && !is_closed(&small.0));
    }

    #[test]
    fn write_buffer_counts_only_with_http2() {
        let (slot, budget) = Connections::new().open("unix:bob");
        budget.count_write_buffer(2 * UNSENT_PER_ACCOUNT_MAX_BYTES);
        assert!(!is_closed(&slot));
        budget.set_http2();
        budget.count_write_buffer(2 * UNSENT_PER_ACCOUNT_MAX_BYTES);
        assert!(is_closed(&slot));
    }

    #[test]
    fn unknown_clients_share_one_budget_until_they_authenticate() {
        let connections = Connections::new();
        let open = || {
            let slot = connections.pool.enter().unwrap();
            let budget = ConnectionBudget::new(connections.node.clone(), &slot);
            budget.open_streams(UNSENT_PER_ACCOUNT_MAX_BYTES / STREAM_BYTES / 2);
            (slot, budget)
        };
        let known = open();
        known.1.set_caller(&Caller::Unchecked, "");
        let unknown = [open(), open(), open()];
        assert_eq!(unknown.each_ref().map(|(slot, _)| is_closed(slot)), [true, false, false]);
        assert!(!is_closed(&known.0));
        drop(unknown);
        assert_eq!(guard(&connections.node.unsent).bytes, 0);
    }

    #[test]
    fn waiting_messages_of_watches_have_a_quarter_of_the_share_of_an_account() {
        let connections = Connections::new();
        let (slot, budget) = connections.open("unix:bob");
        let eighth = Bytes::from(vec![0; UNSENT_PER_ACCOUNT_MAX_BYTES / 8]);
        drop(budget.count_watch_message(eighth.clone()));
        let _first = budget.count_watch_message(eighth.clone());
        assert!(!is_closed(&slot));
        let _second = budget.count_watch_message(eighth);
        assert!(is_closed(&slot));
    }

    #[test]
    fn small_unread_responses_close_only_a_connection_of_their_account() {
        let connections = Connections::new();
        let [ann, bob] = ["unix:ann", "unix:bob"].map(|name| connections.open(name));
        let mut held = Vec::new();
        for _ in 0..UNSENT_PER_ACCOUNT_MAX_BYTES / (STREAM_BYTES + 1) {
            held.extend([&ann.1, &bob.1].map(|budget| budget.count_unsent("x".into(), ())));
        }
        assert!(!is_closed(&ann.0));
        held.push(ann.1.count_unsent("x".into(), ()));
        assert!(is_closed(&ann.0) && !is_closed(&bob.0));
    }
}
