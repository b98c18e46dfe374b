//! A limited number of slots for connections, in which a new connection can evict an older one.
//!
//! Any client that reaches a listener can open connections and keep them open. If a full pool only refused new
//! connections, a few idle ones would lock out all other clients. So a connection can be evicted until it has
//! [proven](Slot::keep) that it is in use. A full pool closes the oldest connection that can be evicted, and gives its
//! slot to the new one.
//!
//! Legitimate clients prove themselves within milliseconds. So they are only evicted if an attacker opens as many
//! connections as the pool has slots within this time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use portwarden_runtime::guard;

/// The slots for one kind of connection.
#[derive(Debug)]
pub struct SlotPool {
    max: usize,
    slots: Mutex<Slots>,
}

#[derive(Debug, Default)]
struct Slots {
    /// The number of open connections. It exceeds the maximum until the evicted connections have closed.
    open: usize,
    next_id: u64,
    /// The connections that a new one can evict, oldest first.
    evictable: BTreeMap<u64, Arc<CloseSignal>>,
}

/// The slot of a connection. It is free again once this value is dropped.
#[derive(Debug)]
pub struct Slot {
    pool: Arc<SlotPool>,
    id: u64,
    closing: Arc<CloseSignal>,
    has_evicted: bool,
}

impl SlotPool {
    pub fn new(max: usize) -> Arc<SlotPool> {
        Arc::new(SlotPool { max, slots: Mutex::default() })
    }

    pub fn max(&self) -> usize {
        self.max
    }

    /// Takes a slot for a new connection. If none is free, this closes the oldest connection that can be evicted.
    /// Returns `None` if there is no such connection.
    pub fn enter(self: &Arc<SlotPool>) -> Option<Slot> {
        let mut slots = guard(&self.slots);
        let has_evicted = slots.open >= self.max;
        if has_evicted {
            // Evicted connections take a moment to close. This bounds how far the number of open ones can exceed the
            // maximum meanwhile.
            if slots.open >= self.max + (self.max / 16).max(1) {
                return None;
            }
            let (_, oldest) = slots.evictable.pop_first()?;
            oldest.close();
        }
        let (id, closing) = (slots.next_id, Arc::<CloseSignal>::default());
        slots.next_id += 1;
        slots.open += 1;
        slots.evictable.insert(id, closing.clone());
        Some(Slot { pool: self.clone(), id, closing, has_evicted })
    }
}

impl Slot {
    /// A number that no other connection of the pool has or had.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Closes the connection when it is set.
    pub fn closing(&self) -> &Arc<CloseSignal> {
        &self.closing
    }

    /// Returns true if an older connection was closed for this one.
    pub fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    /// The number of slots that one caller can keep: half of the pool.
    pub fn share(&self) -> usize {
        (self.pool.max / 2).max(1)
    }

    /// From now on, no other connection can evict this one.
    pub fn keep(&self) {
        guard(&self.pool.slots).evictable.remove(&self.id);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut slots = guard(&self.pool.slots);
        slots.open -= 1;
        slots.evictable.remove(&self.id);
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

    fn is_closed(slot: &Slot) -> bool {
        poll_fn(|cx| slot.closing().poll_closed(cx)).now_or_never().is_some()
    }

    #[test]
    fn full_pool_replaces_the_oldest_unproven_connection() {
        let pool = SlotPool::new(3);
        let slots = [(); 3].map(|()| pool.enter().expect("there are free slots"));
        slots[0].keep();
        let newest = pool.enter().expect("a connection can be replaced");
        assert!(newest.has_evicted() && !slots[0].has_evicted());
        assert_eq!(slots.each_ref().map(is_closed), [false, true, false]);
    }

    #[test]
    fn pool_of_proven_connections_refuses_more() {
        let pool = SlotPool::new(2);
        let slots = [(); 2].map(|()| pool.enter().expect("there are free slots"));
        let mut slots = Vec::from(slots);
        slots.iter().for_each(Slot::keep);
        assert!(pool.enter().is_none());
        slots.pop();
        assert!(pool.enter().is_some_and(|slot| !slot.has_evicted()));
    }

    #[test]
    fn new_connections_wait_until_replaced_ones_have_closed() {
        let pool = SlotPool::new(2);
        let mut slots = vec![pool.enter(), pool.enter(), pool.enter()];
        assert!(slots.iter().all(Option::is_some));
        assert!(pool.enter().is_none(), "the replaced connection is still open");
        slots.remove(0);
        assert!(pool.enter().is_some());
    }

    #[tokio::test]
    async fn closing_wakes_the_task_of_the_connection() {
        let pool = SlotPool::new(1);
        let slot = pool.enter().expect("there is a free slot");
        let closing = slot.closing().clone();
        let waiting = tokio::spawn(async move { poll_fn(|cx| closing.poll_closed(cx)).await });
        tokio::task::yield_now().await;
        let _newest = pool.enter().expect("the connection can be replaced");
        waiting.await.expect("the task has ended");
    }
}
