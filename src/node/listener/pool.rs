//! A limited number of permits for connections, in which a new connection can evict an older one.
//!
//! Any client that reaches a listener can open connections and keep them open. If a full pool only
//! refused new connections, a few idle ones would lock out all other clients. So a connection can
//! be evicted until it has [proven](ConnectionPermit::keep) that it is in use. A full pool closes
//! the oldest connection that can be evicted, and gives its permit to the new one.
//!
//! Legitimate clients prove themselves within milliseconds. So they are only evicted if an attacker
//! opens as many connections as the pool has permits within this time.
//!
//! Without TLS, any request proves a connection, so a client that leaks connections could keep all
//! permits. Such connections are therefore grouped by their source address, and the unproven ones
//! are one more group. The largest group that has an idle connection loses one. For example, with
//! 512 permits:
//!
//! ```text
//! 10.0.0.1 has 300 connections, each with a watch      none is idle
//! 10.0.0.2 has 210 connections without a call          the longest idle one is closed
//! 2 connections have not sent their first request      they stay
//! ```
//!
//! An address never evicts the connections of an address that has fewer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The permits for one kind of connection.
#[derive(Debug)]
pub struct ConnectionPool {
    max: usize,
    permits: Mutex<Permits>,
}

#[derive(Debug, Default)]
struct Permits {
    /// The number of open connections. It exceeds the maximum until the evicted connections have
    /// closed.
    open: usize,
    next_id: u64,
    /// The connections that a new one can evict, oldest first.
    evictable: BTreeMap<u64, Arc<CloseSignal>>,
    /// The proven connections that can be evicted while they are idle.
    by_source: BTreeMap<IpAddr, BTreeMap<u64, Proven>>,
}

#[derive(Debug)]
struct Proven {
    closing: Arc<CloseSignal>,
    activity: Arc<Activity>,
}

impl Permits {
    /// Removes the connection that must close for a new one from this source.
    fn take_victim(&mut self, source: Option<IpAddr>) -> Option<Arc<CloseSignal>> {
        let own = source.and_then(|source| self.by_source.get(&source)).map_or(0, BTreeMap::len);
        let smallest = own.max(self.evictable.len());
        let groups = self.by_source.values_mut().filter(|group| group.len() >= smallest);
        let candidates = groups.filter_map(|group| Some((longest_idle(group)?, group)));
        match candidates.max_by_key(|(_, group)| group.len()) {
            Some((id, group)) => group.remove(&id).map(|idle| idle.closing),
            None => self.evictable.pop_first().map(|(_, oldest)| oldest),
        }
    }
}

fn longest_idle(group: &BTreeMap<u64, Proven>) -> Option<u64> {
    let idle = group.iter().filter_map(|(id, proven)| Some((proven.activity.idle_since()?, *id)));
    idle.min().map(|(_, id)| id)
}

/// The permit of a connection. It is free again once this value is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    pool: Arc<ConnectionPool>,
    id: u64,
    closing: Arc<CloseSignal>,
    activity: Arc<Activity>,
    source: Option<IpAddr>,
    has_evicted: bool,
}

impl ConnectionPool {
    pub fn new(max: usize) -> Arc<ConnectionPool> {
        Arc::new(ConnectionPool { max, permits: Mutex::default() })
    }

    pub fn max(&self) -> usize {
        self.max
    }

    /// Takes a permit for a new connection. If none is free, this evicts another connection, or
    /// returns `None`. A connection with a `source` can be evicted whenever it is idle.
    pub fn enter(self: &Arc<ConnectionPool>, source: Option<IpAddr>) -> Option<ConnectionPermit> {
        let mut permits = self.permits.lock();
        let has_evicted = permits.open >= self.max;
        if has_evicted {
            // Evicted connections take a moment to close. This bounds how far the number of open
            // ones can exceed the maximum meanwhile.
            if permits.open >= self.max + (self.max / 16).max(1) {
                return None;
            }
            permits.take_victim(source)?.close();
        }

        let id = permits.next_id;
        let closing = Arc::<CloseSignal>::default();
        permits.next_id += 1;
        permits.open += 1;
        permits.evictable.insert(id, closing.clone());

        Some(ConnectionPermit {
            pool: self.clone(),
            id,
            closing,
            activity: Arc::default(),
            source,
            has_evicted,
        })
    }
}

impl ConnectionPermit {
    /// A number that no other connection of the pool has or had.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Closes the connection when it is set.
    pub fn closing(&self) -> &Arc<CloseSignal> {
        &self.closing
    }

    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Returns true if an older connection was closed for this one.
    pub fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// The number of permits that one caller can keep: half of the pool.
    pub fn share(&self) -> usize {
        (self.pool.max / 2).max(1)
    }

    /// From now on, no other connection can evict this one, unless it has a source and is idle.
    pub fn keep(&self) {
        let mut permits = self.pool.permits.lock();
        if let Some(closing) = permits.evictable.remove(&self.id)
            && let Some(source) = self.source
        {
            let proven = Proven { closing, activity: self.activity.clone() };
            permits.by_source.entry(source).or_default().insert(self.id, proven);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut permits = self.pool.permits.lock();
        permits.open -= 1;
        permits.evictable.remove(&self.id);
        if let Some(source) = self.source
            && let Some(group) = permits.by_source.get_mut(&source)
        {
            group.remove(&self.id);
            if group.is_empty() {
                permits.by_source.remove(&source);
            }
        }
    }
}

/// Records whether a connection is idle: it has had a call, and has no call and no unsent response
/// now.
#[derive(Debug, Default)]
pub struct Activity(Mutex<Uses>);

#[derive(Debug, Default)]
struct Uses {
    in_progress: usize,
    last_ended_at: Option<Instant>,
}

impl Activity {
    pub fn busy(self: &Arc<Self>) -> Busy {
        self.0.lock().in_progress += 1;
        Busy(self.clone())
    }

    fn idle_since(&self) -> Option<Instant> {
        let uses = self.0.lock();
        if uses.in_progress == 0 { uses.last_ended_at } else { None }
    }
}

/// A connection is not idle while this value exists.
pub struct Busy(Arc<Activity>);

impl Drop for Busy {
    fn drop(&mut self) {
        let Busy(activity) = self;
        let mut uses = activity.0.lock();
        uses.in_progress -= 1;
        uses.last_ended_at = Some(Instant::now());
    }
}

/// Tells the task of a connection to close it.
#[derive(Debug, Default)]
pub struct CloseSignal {
    is_set: AtomicBool,
    task: AtomicWaker,
}

impl CloseSignal {
    pub fn close(&self) {
        self.is_set.store(true, Ordering::Release);
        self.task.wake();
    }

    pub fn is_closed(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Returns `Ready` once the connection must close. Only one task can wait for this.
    pub fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        self.task.register(cx.waker());
        if self.is_closed() { Poll::Ready(()) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;

    fn is_closed(permit: &ConnectionPermit) -> bool {
        permit.closing().is_closed()
    }

    #[test]
    fn full_pool_replaces_the_oldest_unproven_connection() {
        let pool = ConnectionPool::new(3);
        let permits = [(); 3].map(|()| pool.enter(None).expect("there are free permits"));
        permits[0].keep();
        let newest = pool.enter(None).expect("a connection can be replaced");
        assert!(newest.has_evicted() && !permits[0].has_evicted());
        assert_eq!(permits.each_ref().map(is_closed), [false, true, false]);
    }

    #[test]
    fn pool_of_proven_connections_refuses_more() {
        let pool = ConnectionPool::new(2);
        let permits = [(); 2].map(|()| pool.enter(None).expect("there are free permits"));
        let mut permits = Vec::from(permits);
        permits.iter().for_each(ConnectionPermit::keep);
        assert!(pool.enter(None).is_none());
        permits.pop();
        assert!(pool.enter(None).is_some_and(|permit| !permit.has_evicted()));
    }

    #[test]
    fn new_connections_wait_until_replaced_ones_have_closed() {
        let pool = ConnectionPool::new(2);
        let mut permits = vec![pool.enter(None), pool.enter(None), pool.enter(None)];
        assert!(permits.iter().all(Option::is_some));
        assert!(pool.enter(None).is_none(), "the replaced connection is still open");
        permits.remove(0);
        assert!(pool.enter(None).is_some());
    }

    /// Opens a connection from 10.0.0.`host`, and makes one call.
    fn used(pool: &Arc<ConnectionPool>, host: u8) -> Option<ConnectionPermit> {
        let permit = pool.enter(Some([10, 0, 0, host].into()))?;
        permit.keep();
        drop(permit.activity().busy());
        Some(permit)
    }

    #[tokio::test(start_paused = true)]
    async fn address_with_the_most_connections_loses_the_one_that_was_idle_for_longest() {
        let pool = ConnectionPool::new(5);
        let unproven = pool.enter(None).unwrap();
        let permits = [1, 2, 2, 2].map(|host| used(&pool, host).unwrap());
        let _watch = permits[1].activity().busy();
        tokio::time::advance(Duration::from_secs(1)).await;
        drop(permits[2].activity().busy());
        assert!(used(&pool, 3).is_some());
        assert_eq!(permits.each_ref().map(is_closed), [false, false, false, true]);
        assert!(!is_closed(&unproven));
        drop(permits);
        assert!(pool.permits.lock().by_source.is_empty());
    }

    #[test]
    fn address_evicts_no_connection_of_a_smaller_one() {
        let pool = ConnectionPool::new(3);
        let permits = [1, 2, 2].map(|host| used(&pool, host).unwrap());
        let _watches = [permits[1].activity().busy(), permits[2].activity().busy()];
        assert!(used(&pool, 2).is_none());
        assert!(used(&pool, 3).is_some());
        assert_eq!(permits.each_ref().map(is_closed), [true, false, false]);
    }

    #[tokio::test]
    async fn closing_wakes_the_task_of_the_connection() {
        let pool = ConnectionPool::new(1);
        let permit = pool.enter(None).expect("there is a free permit");
        let closing = permit.closing().clone();
        let waiting = tokio::spawn(async move { poll_fn(|cx| closing.poll_closed(cx)).await });
        tokio::task::yield_now().await;
        let _newest = pool.enter(None).expect("the connection can be replaced");
        waiting.await.expect("the task has ended");
    }
}
