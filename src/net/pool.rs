//! A limited number of places for connections, in which a new connection can replace an older one.
//!
//! Everybody who reaches a listener can open connections and keep them open. If a full pool only refused new connections,
//! a few idle ones would lock out all other clients. So a connection can be replaced until it has
//! [proven](Place::keep) that it is in use. A full pool closes the oldest connection that can be replaced, and gives its
//! place to the new one.
//!
//! Real clients prove themselves within milliseconds. So they are only replaced if somebody opens as many connections as
//! the pool has places within this time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use portwarden_runtime::guard;

/// The places for one kind of connection.
#[derive(Debug)]
pub struct Pool {
    max: usize,
    places: Mutex<Places>,
}

#[derive(Debug, Default)]
struct Places {
    /// The number of open connections. It exceeds the maximum until the replaced connections have closed.
    open: usize,
    next_id: u64,
    /// The connections that a new one can replace, oldest first.
    replaceable: BTreeMap<u64, Arc<CloseSignal>>,
}

/// The place of a connection. It is free again once this value is dropped.
#[derive(Debug)]
pub struct Place {
    pool: Arc<Pool>,
    id: u64,
    closing: Arc<CloseSignal>,
    has_replaced: bool,
}

impl Pool {
    pub fn new(max: usize) -> Arc<Pool> {
        Arc::new(Pool { max, places: Mutex::default() })
    }

    /// Takes a place for a new connection. If none is free, this closes the oldest connection that can be replaced.
    /// Returns `None` if there is no such connection.
    pub fn enter(self: &Arc<Pool>) -> Option<Place> {
        let mut places = guard(&self.places);
        let has_replaced = places.open >= self.max;
        if has_replaced {
            // Without this limit, connections could open faster than the replaced ones close.
            if places.open >= self.max + (self.max / 16).max(1) {
                return None;
            }
            let (_, oldest) = places.replaceable.pop_first()?;
            oldest.close();
        }
        let (id, closing) = (places.next_id, Arc::<CloseSignal>::default());
        places.next_id += 1;
        places.open += 1;
        places.replaceable.insert(id, closing.clone());
        Some(Place { pool: self.clone(), id, closing, has_replaced })
    }
}

impl Place {
    /// A number that no other connection of the pool has or had.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Closes the connection when it is set.
    pub fn closing(&self) -> &Arc<CloseSignal> {
        &self.closing
    }

    /// Returns true if an older connection was closed for this one.
    pub fn has_replaced(&self) -> bool {
        self.has_replaced
    }

    /// The number of places that one caller can keep: half of the pool.
    pub fn share(&self) -> usize {
        (self.pool.max / 2).max(1)
    }

    /// From now on, no other connection can replace this one.
    pub fn keep(&self) {
        guard(&self.pool.places).replaceable.remove(&self.id);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut places = guard(&self.pool.places);
        places.open -= 1;
        places.replaceable.remove(&self.id);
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

    /// Returns `Ready` once the connection must close. Only one task can wait for this.
    pub fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        self.task.register(cx.waker());
        match self.is_set.load(Ordering::Acquire) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;

    use super::*;

    fn is_closed(place: &Place) -> bool {
        poll_fn(|cx| place.closing().poll_closed(cx)).now_or_never().is_some()
    }

    #[test]
    fn full_pool_replaces_the_oldest_unproven_connection() {
        let pool = Pool::new(3);
        let places = [(); 3].map(|()| pool.enter().expect("there are free places"));
        places[0].keep();
        let newest = pool.enter().expect("a connection can be replaced");
        assert!(newest.has_replaced() && !places[0].has_replaced());
        assert_eq!(places.each_ref().map(is_closed), [false, true, false]);
    }

    #[test]
    fn pool_of_proven_connections_refuses_more() {
        let pool = Pool::new(2);
        let places = [(); 2].map(|()| pool.enter().expect("there are free places"));
        let mut places = Vec::from(places);
        places.iter().for_each(Place::keep);
        assert!(pool.enter().is_none());
        places.pop();
        assert!(pool.enter().is_some_and(|place| !place.has_replaced()));
    }

    #[test]
    fn new_connections_wait_until_replaced_ones_have_closed() {
        let pool = Pool::new(2);
        let mut places = vec![pool.enter(), pool.enter(), pool.enter()];
        assert!(places.iter().all(Option::is_some));
        assert!(pool.enter().is_none(), "the replaced connection is still open");
        places.remove(0);
        assert!(pool.enter().is_some());
    }

    #[tokio::test]
    async fn closing_wakes_the_task_of_the_connection() {
        let pool = Pool::new(1);
        let place = pool.enter().expect("there is a free place");
        let closing = place.closing().clone();
        let waiting = tokio::spawn(async move { poll_fn(|cx| closing.poll_closed(cx)).await });
        tokio::task::yield_now().await;
        let _newest = pool.enter().expect("the connection can be replaced");
        waiting.await.expect("the task has ended");
    }
}
