//! The positions of the waiting requests. Sorting a long queue is expensive, so the node caches the
//! result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_table::{Request, Revision, State};
use tokio::time::Instant;

/// The waiting requests of one revision, in their expected order.
pub(crate) struct Order {
    revision: Revision,
    sorted_at: Instant,
    pub requests: Vec<Arc<Request>>,
    /// The index in `requests`, by the arrival of a request.
    indexes: BTreeMap<Revision, usize>,
}

impl Order {
    pub fn of(view: &State) -> Arc<Order> {
        let requests = view.queue_order();
        let indexes = requests.iter().enumerate().map(|(i, r)| (r.arrived, i)).collect();
        Arc::new(Order { revision: view.revision, sorted_at: Instant::now(), requests, indexes })
    }

    /// Returns the position of a request, from 1. A request that arrived after the sorting has the
    /// last position.
    pub fn position(&self, request: &Request) -> usize {
        self.indexes.get(&request.arrived).unwrap_or(&self.requests.len()) + 1
    }
}

/// The order that was computed last.
#[derive(Default)]
pub(crate) struct OrderCache(Mutex<Option<Arc<Order>>>);

impl OrderCache {
    /// Returns the order of the queue in `view`, or one that is younger than `ttl`. It blocks while
    /// it sorts.
    pub fn get(&self, view: &State, ttl: Duration) -> Arc<Order> {
        let mut cached = self.0.lock();
        cached.take_if(|order| order.revision != view.revision && order.sorted_at.elapsed() >= ttl);
        cached.get_or_insert_with(|| Order::of(view)).clone()
    }
}
