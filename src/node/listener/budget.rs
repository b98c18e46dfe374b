//! Counts how much of a node each caller uses at the same time, so that enough is left for the
//! others.
//!
//! [`Caps`] limits the calls of a caller. That does not bound the memory of a node, because a
//! message of a scheduler can have megabytes. So requests and responses also count by their bytes.
//!
//! All connections with the same name in their certificate or access token belong to one caller.
//! Without TLS callers have no names, so each connection is a caller of its own. A call of an
//! ordinary Unix account counts for the account, and for all accounts of its machine.
//!
//! - A request above a limit fails with `OVERLOADED`. A large response waits until the deadline of
//!   its call. A call of `Await` is answered at once.
//! - A finished response cannot be refused, because the change that it reports is made. If clients
//!   do not read their responses, the node closes the connection with the most bytes, of the caller
//!   with the most bytes.
//! - Messages up to [`UNCOUNTED_MAX_BYTES`] do not count, except for the responses to an account.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::iter::once;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use prost::bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

use super::caps::{ACCOUNT_UNSENT_MAX_BYTES, ACCOUNT_WRITE_BUFFER_MAX_BYTES, Caps};
use super::connections::Caller;
use super::pool::{Activity, Busy, CloseSignal, ConnectionPermit};
use super::turns::Turns;
use super::unauthenticated::Unauthenticated;

/// Maximum size of all requests in progress on one connection.
pub const REQUESTS_PER_CONNECTION_MAX_BYTES: usize = 24 << 20;
/// Maximum size of all requests in progress of one caller.
pub const REQUESTS_PER_CALLER_MAX_BYTES: usize = 96 << 20;
/// Maximum size of all requests in progress on one node.
pub const REQUESTS_MAX_BYTES: usize = 256 << 20;
/// Maximum number of calls with large responses that one connection can have, from the queue until
/// the response is sent.
pub const LARGE_PER_CONNECTION_MAX: usize = 4;
/// Maximum number of held calls on one node.
pub const HELD_MAX: usize = 65_536;
/// Maximum size of the responses on one node that are not sent yet.
pub const UNSENT_MAX_BYTES: usize = 256 << 20;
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
    unauthenticated: Mutex<Unauthenticated>,
    turns_of_unauthenticated: Turns,
    unsent: Mutex<Unsent>,
}

/// The budgets of the callers that have a name. A budget exists as long as the caller has a
/// connection.
#[derive(Default)]
struct Callers {
    by_name: BTreeMap<Arc<str>, Weak<CallerBudget>>,
    /// The number of names at which those without a connection are removed.
    clean_at: usize,
}

impl Callers {
    fn find(&mut self, name: &str, caps: &'static Caps) -> Arc<CallerBudget> {
        if let Some(budget) = self.by_name.get(name).and_then(Weak::upgrade) {
            budget.connections.fetch_add(1, Relaxed);
            return budget;
        }
        if self.by_name.len() >= self.clean_at {
            self.by_name.retain(|_, budget| budget.strong_count() > 0);
            self.clean_at = NAMES_MIN + 2 * self.by_name.len();
        }
        let budget = CallerBudget::new(caps);
        self.by_name.insert(name.into(), Arc::downgrade(&budget));
        budget
    }
}

/// The budget of one caller, for all its connections.
struct CallerBudget {
    caps: &'static Caps,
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

/// The share of the processor that an ordinary Unix account has.
pub struct AccountShare {
    pub turns: Turns,
    /// The one place of the account in the queue for building large responses.
    pub builder: Arc<Semaphore>,
}

impl CallerBudget {
    /// Creates the budget for the first connection of a caller.
    fn new(caps: &'static Caps) -> Arc<CallerBudget> {
        Arc::new(CallerBudget {
            caps,
            connections: AtomicUsize::new(1),
            calls: AtomicUsize::new(0),
            held_calls: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            large_responses: Arc::new(Semaphore::new(caps.large_responses)),
            streams: Arc::new(Semaphore::new(caps.watches)),
            unsent_bytes: AtomicUsize::new(0),
            share: AccountShare { turns: Turns::default(), builder: Arc::new(Semaphore::new(1)) },
        })
    }
}

/// The budget of one connection, and of the caller and the node to which it belongs.
pub struct ConnectionBudget {
    node: Arc<NodeBudget>,
    /// The caps of the client that has connected. An access token in a request does not change
    /// them.
    caps: &'static Caps,
    /// Set by the first request.
    caller: OnceLock<Arc<CallerBudget>>,
    /// Set if the client is an ordinary Unix user. `caller` then stands for all such users of its
    /// machine.
    account: OnceLock<Arc<CallerBudget>>,
    id: u64,
    closing: Arc<CloseSignal>,
    activity: Arc<Activity>,
    is_http2: AtomicBool,
    held_calls: AtomicUsize,
    request_bytes: AtomicUsize,
    large_responses: Arc<Semaphore>,
    streams: Arc<Semaphore>,
}

impl ConnectionBudget {
    pub fn new(
        node: Arc<NodeBudget>,
        permit: &ConnectionPermit,
        caps: &'static Caps,
    ) -> Arc<ConnectionBudget> {
        Arc::new(ConnectionBudget {
            node,
            caps,
            caller: OnceLock::new(),
            account: OnceLock::new(),
            id: permit.id(),
            closing: permit.closing().clone(),
            activity: permit.activity().clone(),
            is_http2: AtomicBool::new(false),
            held_calls: AtomicUsize::new(0),
            request_bytes: AtomicUsize::new(0),
            large_responses: Arc::new(Semaphore::new(LARGE_PER_CONNECTION_MAX)),
            streams: Arc::new(Semaphore::new(caps.watches_per_connection)),
        })
    }

    /// Sets the caller that uses the connection. Only the first call has an effect: a connection
    /// with several access tokens counts for the owner of the first one. `machine` is the name in
    /// the certificate of the connection.
    pub fn set_caller(&self, caller: &Caller, machine: &str) {
        let mut callers = self.node.callers.lock();
        self.caller.get_or_init(|| match caller.principal() {
            Some(user) if caller.is_account() => {
                let name = format!("{} of {machine}", user.name);
                self.account.get_or_init(|| callers.find(&name, self.caps));
                callers.find(&format!("the users of {machine}"), &Caps::MACHINE)
            }
            Some(principal) => callers.find(&principal.name, self.caps),
            None => CallerBudget::new(self.caps),
        });
        self.node.unauthenticated.lock().remove(self.id);
    }

    pub fn caps(&self) -> &'static Caps {
        self.caps
    }

    /// Counts the connection among the unauthenticated ones, until its caller is set.
    pub fn set_unauthenticated(&self) {
        self.node.unauthenticated.lock().add_connection(self.id, self.closing.clone());
    }

    /// Counts a request if the connection is still unauthenticated.
    pub fn count_unauthenticated_request(&self) {
        self.node.unauthenticated.lock().add_request(self.id);
    }

    /// The turns of the account, or else those that all unauthenticated clients share. Other
    /// callers need no turns.
    pub fn turns(&self) -> &Turns {
        self.account_share().map_or(&self.node.turns_of_unauthenticated, |share| &share.turns)
    }

    /// Keeps the connection from counting as idle until the value is dropped.
    pub fn busy(&self) -> Busy {
        self.activity.busy()
    }

    /// Records that the connection uses HTTP/2. With HTTP/1, a large write is a response, which is
    /// counted already.
    pub fn set_http2(&self) {
        self.is_http2.store(true, Relaxed);
    }

    /// Closes the connection of an account if the write buffer of h2 has grown too large.
    pub(crate) fn check_write_buffer(&self, bytes: usize) {
        let is_capped = self.account.get().is_some() && self.is_http2.load(Relaxed);
        if is_capped && bytes > ACCOUNT_WRITE_BUFFER_MAX_BYTES {
            self.close();
        }
    }

    fn caller(&self) -> &Arc<CallerBudget> {
        self.caller.get_or_init(|| CallerBudget::new(self.caps))
    }

    /// `None` unless the connection belongs to an ordinary Unix account.
    pub fn account_share(&self) -> Option<&AccountShare> {
        self.account.get().map(|account| &account.share)
    }

    /// The number of connections that the caller has.
    pub fn connections_of_caller(&self) -> usize {
        self.caller().connections.load(Relaxed)
    }

    /// Starts a call, which lasts until the permit is dropped. Returns `None` if the caller has too
    /// many calls.
    pub fn start_call(&self, is_urgent: bool) -> Option<impl Sized> {
        self.acquire(move |caller| {
            let urgent = if is_urgent { caller.caps.urgent_calls } else { 0 };
            CallPermit::acquire(&caller.calls, caller.caps.calls + urgent)
        })
    }

    /// Takes a permit of the caller, and one of the account if there is one.
    fn acquire(
        &self,
        permit_of: impl Fn(&CallerBudget) -> Option<CallPermit<'_>>,
    ) -> Option<impl Sized> {
        let of_account = match self.account.get() {
            Some(account) => Some(permit_of(account)?),
            None => None,
        };
        Some((permit_of(self.caller())?, of_account))
    }

    /// The budget of the account, if there is one, and that of the caller.
    fn callers(&self) -> impl Iterator<Item = &Arc<CallerBudget>> {
        self.account.get().into_iter().chain([self.caller()])
    }

    /// Starts a long poll, which counts against its own limits and not those of ordinary calls.
    /// Returns `None` if there are too many.
    pub fn hold_call(&self) -> Option<impl Sized> {
        Some((
            CallPermit::acquire(&self.held_calls, self.caps.held_calls_per_connection)?,
            self.acquire(|caller| CallPermit::acquire(&caller.held_calls, caller.caps.held_calls))?,
            CallPermit::acquire(&self.node.held_calls, HELD_MAX)?,
        ))
    }

    /// The permits that a call needs before its large response is built.
    pub fn large_responses(&self) -> Vec<&Arc<Semaphore>> {
        once(&self.large_responses)
            .chain(self.callers().map(|caller| &caller.large_responses))
            .collect()
    }

    /// Starts a stream, which lasts until the permits are dropped. Returns `None` if there are too
    /// many.
    pub fn start_stream(&self) -> Option<Vec<OwnedSemaphorePermit>> {
        let levels = once(&self.streams).chain(self.callers().map(|caller| &caller.streams));
        levels.map(|level| level.clone().try_acquire_owned().ok()).collect()
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.closing.close();
    }

    /// Returns once the connection must close. Only its own task can wait for this.
    pub async fn closed(&self) {
        poll_fn(|cx| self.closing.poll_closed(cx)).await;
    }

    /// The size of all requests in progress, with its limit: of the connection, of the caller, and
    /// of the node.
    fn request_bytes(&self) -> [(&AtomicUsize, usize); 3] {
        [
            (&self.request_bytes, REQUESTS_PER_CONNECTION_MAX_BYTES),
            (&self.caller().request_bytes, REQUESTS_PER_CALLER_MAX_BYTES),
            (&self.node.request_bytes, REQUESTS_MAX_BYTES),
        ]
    }

    /// Whether a part of a response with this size must be counted.
    pub fn counts_unsent(&self, bytes: usize) -> bool {
        bytes > UNCOUNTED_MAX_BYTES || self.account.get().is_some()
    }

    /// Counts a part of a response until it has been sent, and then drops `permits`.
    pub fn count_unsent(self: &Arc<Self>, data: Bytes, permits: impl Send + 'static) -> Bytes {
        self.count_as(data.len(), data, permits)
    }

    /// Like [`ConnectionBudget::count_unsent`], for data that stands for this many bytes.
    pub fn count_as(
        self: &Arc<Self>,
        bytes: usize,
        data: Bytes,
        permits: impl Send + 'static,
    ) -> Bytes {
        self.node.unsent.lock().add(self, bytes);
        let permits = (permits, self.busy());
        Bytes::from_owner(Counted { data, bytes, budget: self.clone(), _permits: permits })
    }
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        self.node.unauthenticated.lock().remove(self.id);
        if let Some(caller) = self.caller.get() {
            caller.connections.fetch_sub(1, Relaxed);
        }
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
        // Every level counts the bytes, also after one has refused them, because `drop` subtracts
        // them from all.
        let mut fits = true;
        for (used, max) in self.budget.request_bytes() {
            fits &= used.fetch_add(more, Relaxed) + more <= max;
        }
        fits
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
        self.budget.node.unsent.lock().remove(self.budget.id, self.bytes);
    }
}

/// The responses that are not sent yet. They are in the buffers of the HTTP library, because their
/// clients do not read them.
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
        let caller = budget.account.get().unwrap_or_else(|| budget.caller());
        let connection = self.connections.entry(budget.id).or_insert_with(|| UnsentOfConnection {
            bytes: 0,
            is_closing: false,
            caller: caller.clone(),
            closing: budget.closing.clone(),
        });

        if !connection.is_closing {
            caller.unsent_bytes.fetch_add(bytes, Relaxed);
            self.bytes += bytes;
        }
        connection.bytes += bytes;

        if let Some(account) = budget.account.get()
            && account.unsent_bytes.load(Relaxed) > ACCOUNT_UNSENT_MAX_BYTES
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

    /// Closes the connection with the most unsent bytes, of the caller with the most among the
    /// selected ones. Of equal ones it closes the oldest.
    fn close_largest(&mut self, selects: impl Fn(&Arc<CallerBudget>) -> bool) {
        let open = self
            .connections
            .values_mut()
            .filter(|connection| !connection.is_closing && selects(&connection.caller));
        let largest = open.rev().max_by_key(|connection| {
            (connection.caller.unsent_bytes.load(Relaxed), connection.bytes)
        });
        // `bytes` counts only connections that are not closing, so one exists. Otherwise the reset
        // ends the loop of the caller.
        let Some(largest) = largest else {
            self.bytes = 0;
            return;
        };

        largest.is_closing = true;
        largest.closing.close();
        largest.caller.unsent_bytes.fetch_sub(largest.bytes, Relaxed);
        self.bytes -= largest.bytes;
        warn!(bytes = largest.bytes, "closed a connection: too many unread responses");
    }
}

#[cfg(test)]
mod tests {
    use portwarden_identity::{Principal, Role, Scope};

    use super::*;
    use crate::pool::ConnectionPool;

    /// The connections of a listener.
    struct Connections {
        pool: Arc<ConnectionPool>,
        node: Arc<NodeBudget>,
    }

    impl Connections {
        fn new() -> Connections {
            Connections { pool: ConnectionPool::new(100), node: Arc::default() }
        }

        /// Opens a connection. An empty name is a client without TLS.
        fn open(&self, name: &str) -> (ConnectionPermit, Arc<ConnectionBudget>) {
            let permit = self.pool.enter(None).expect("there are free permits");
            let caller = match name {
                "" => Caller::Unchecked,
                _ => {
                    let principal = Principal::new(name, Role::Reader, Scope::default());
                    Caller::Known(Arc::new(principal.expect("a valid name")))
                }
            };
            let budget = ConnectionBudget::new(self.node.clone(), &permit, caller.caps());
            budget.set_caller(&caller, "machine");
            (permit, budget)
        }
    }

    fn is_closed(permit: &ConnectionPermit) -> bool {
        permit.closing().is_closed()
    }

    #[test]
    fn connections_with_one_name_share_the_budget_of_a_caller() {
        let connections = Connections::new();
        let [a, b, other, unnamed] = ["a", "a", "b", ""].map(|name| connections.open(name).1);
        let held: Vec<_> = (0..Caps::FLEET.calls).map(|_| a.start_call(false)).collect();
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
        assert!(connections.node.callers.lock().by_name.len() <= 2 * NAMES_MIN);
    }

    #[test]
    fn streams_are_limited_for_connections_and_callers() {
        let connections = Connections::new();
        for (name, other, caps) in [("a", "b", Caps::FLEET), ("unix:a", "unix:b", Caps::ACCOUNT)] {
            let mut held = Vec::new();
            let count = caps.watches / caps.watches_per_connection;
            let budgets: Vec<_> = (0..count).map(|_| connections.open(name).1).collect();
            for budget in &budgets {
                held.extend((0..caps.watches_per_connection).map(|_| budget.start_stream()));
                assert!(budget.start_stream().is_none());
            }
            assert!(held.iter().all(Option::is_some));
            assert!(connections.open(name).1.start_stream().is_none());
            assert!(connections.open(other).1.start_stream().is_some());
        }
    }

    #[test]
    fn held_calls_have_limits_of_their_own() {
        let connections = Connections::new();
        let per_caller = Caps::FLEET.held_calls / Caps::FLEET.held_calls_per_connection;
        let callers = 0..HELD_MAX / Caps::FLEET.held_calls;
        let open = |caller: usize| connections.open(&caller.to_string()).1;
        let budgets: Vec<Vec<_>> =
            callers.map(|caller| (0..per_caller).map(|_| open(caller)).collect()).collect();
        let mut held = Vec::new();
        for (caller, budgets) in budgets.iter().enumerate() {
            for budget in budgets {
                held.extend(
                    (0..Caps::FLEET.held_calls_per_connection).map(|_| budget.hold_call().unwrap()),
                );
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
        // The caller with the most bytes has two connections. Another caller has the largest
        // connection.
        let opened = ["a", "a", "b"].map(|name| connections.open(name));
        let parts = [5, 4, 7];
        let mut held: Vec<_> =
            opened.iter().zip(parts).map(|((_, budget), parts)| count(budget, parts)).collect();
        assert_eq!(opened.each_ref().map(|(permit, _)| is_closed(permit)), [false; 3]);
        held.push(count(&opened[2].1, 1));
        assert_eq!(opened.each_ref().map(|(permit, _)| is_closed(permit)), [true, false, false]);
        // The bytes of the closed connection no longer count.
        held.push(count(&opened[2].1, 4));
        assert_eq!(opened.each_ref().map(|(permit, _)| is_closed(permit)), [true, false, false]);
        drop(held);
        let unsent = connections.node.unsent.lock();
        assert_eq!((unsent.bytes, unsent.connections.len()), (0, 0));
    }

    #[test]
    fn accounts_have_a_part_of_the_calls_of_their_machine() {
        let connections = Connections::new();
        let open = |number: usize| connections.open(&format!("unix:{number}")).1;
        let count = Caps::MACHINE.calls / Caps::ACCOUNT.calls;
        let accounts: Vec<_> = (0..count).map(open).collect();
        let mut held = Vec::new();
        for (number, account) in accounts.iter().enumerate() {
            let share = 0..Caps::ACCOUNT.calls;
            held.extend(share.map(|_| account.start_call(false).unwrap()));
            assert!(open(number).start_call(false).is_none());
        }
        assert!(open(count).start_call(false).is_none());
        assert!(connections.open("operator").1.start_call(false).is_some());
    }

    #[test]
    fn write_buffer_counts_only_with_http2() {
        let (permit, budget) = Connections::new().open("unix:bob");
        budget.check_write_buffer(ACCOUNT_WRITE_BUFFER_MAX_BYTES + 1);
        assert!(!is_closed(&permit));
        budget.set_http2();
        budget.check_write_buffer(ACCOUNT_WRITE_BUFFER_MAX_BYTES + 1);
        assert!(is_closed(&permit));
    }

    #[test]
    fn small_unread_responses_close_only_a_connection_of_their_account() {
        let connections = Connections::new();
        let [ann, bob] = ["unix:ann", "unix:bob"].map(|name| connections.open(name));
        let mut held = Vec::new();
        let small = Bytes::from(vec![0; UNCOUNTED_MAX_BYTES]);
        for _ in 0..ACCOUNT_UNSENT_MAX_BYTES / small.len() {
            held.extend([&ann.1, &bob.1].map(|budget| budget.count_unsent(small.clone(), ())));
        }
        assert!(!is_closed(&ann.0));
        held.push(ann.1.count_unsent("x".into(), ()));
        assert!(is_closed(&ann.0) && !is_closed(&bob.0));
    }
}
