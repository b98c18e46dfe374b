//! Wakes the long polls (`Await`) of a waiting request when the request leaves the queue.
//!
//! A watch would show the same, but its events are sent in batches, up to 10 ms later. Here a
//! departure wakes only the calls for that request, as soon as readers can see it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use portwarden_raft::{ApplyObserver, TableView};
use portwarden_table::{Applied, Command, Event, Origin, Request, Revision, State};
use tokio::sync::watch::Sender;

/// Clones share their listeners.
#[derive(Clone, Default)]
pub(crate) struct Departures(Arc<Mutex<Listeners>>);

/// Dropping a sender wakes its receivers.
#[derive(Default)]
struct Listeners {
    /// The key is the arrival of a request. Its entry stays until the request has left the queue.
    waiting: BTreeMap<Revision, Sender<()>>,
    /// The senders of requests that have left the queue. They are dropped once readers can see that
    /// change.
    left: Vec<Sender<()>>,
}

impl Departures {
    /// Returns once the table no longer has this request, or a snapshot has replaced the table.
    pub async fn wait_for(&self, request: &Request, view: &TableView) {
        let ticket = request.arrived;
        // `apply` holds the lock of the table, so no departure falls between the lookup and the
        // subscription.
        let receiver = view.with_table(|table| {
            table.state.request(request.name()).filter(|found| found.arrived == ticket)?;
            Some(self.0.lock().waiting.entry(ticket).or_default().subscribe())
        });
        if let Some(mut receiver) = receiver {
            let _ = receiver.changed().await;
        }
    }
}

impl ApplyObserver for Departures {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        for event in events {
            if let Event::Dequeued { request, .. } = event {
                let Listeners { waiting, left } = &mut *self.0.lock();
                left.extend(waiting.remove(&request.arrived));
            }
        }
    }

    fn published(&self, _: &State) {
        self.0.lock().left.clear();
    }

    fn installed(&self, _: &State) {
        *self.0.lock() = Listeners::default();
    }
}
