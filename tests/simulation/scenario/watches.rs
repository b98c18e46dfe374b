//! The calls for watches. A script prints no revisions, so this file checks that a watch skips and
//! repeats none, and that all watches receive the same event for a revision.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use itertools::Itertools as _;
use portwarden_client::{Client, Watch};
use portwarden_proto::v1;

use super::calls::describe_error;
use super::{Outcome, abort};

/// Clones share the watches.
#[derive(Clone, Default)]
pub struct Watches {
    open: Rc<RefCell<BTreeMap<String, OpenWatch>>>,
    /// The events that any watch has received, by their revision.
    received: Rc<RefCell<BTreeMap<u64, Vec<v1::WatchEvent>>>>,
}

struct OpenWatch {
    watch: Watch,
    next_revision: u64,
}

impl Watches {
    pub async fn create(self, client: Client, name: String, from_start: bool) -> Outcome {
        let from_revision = if from_start { 1 } else { revision(&client).await? + 1 };
        let watch = client.watch(v1::WatchRequest { from_revision, ..Default::default() });
        self.open.borrow_mut().insert(name, OpenWatch { watch, next_revision: from_revision });
        Ok(String::new())
    }

    /// Reads a watch up to the current revision. An error closes the watch.
    pub async fn events(self, client: Client, name: String) -> Outcome {
        let open = self.open.borrow_mut().remove(&name);
        let mut open = open.unwrap_or_else(|| abort(format!("there is no watch {name}")));

        let last = revision(&client).await?;
        let mut events = Vec::new();
        while open.watch.seen() < Some(last) {
            events.extend(open.watch.next().await.map_err(describe_error)?.events);
        }

        let mut received = self.received.borrow_mut();
        for change in events.chunk_by(|a, b| a.revision == b.revision) {
            assert_eq!(change[0].revision, open.next_revision, "a gap or a duplicate");
            let first = received.entry(open.next_revision).or_insert_with(|| change.to_vec());
            assert_eq!(first.as_slice(), change, "two watches differ");
            open.next_revision += 1;
        }

        self.open.borrow_mut().insert(name, open);
        Ok(format!("events: [{}]", events.iter().map(describe_event).join(", ")))
    }
}

async fn revision(client: &Client) -> Result<u64, String> {
    Ok(client.list(v1::ListRequest::default()).await.map_err(describe_error)?.revision)
}

fn describe_event(event: &v1::WatchEvent) -> String {
    match (&event.allocation, &event.worker) {
        (Some(held), _) => format!("{} {}", event.r#type, held.name),
        (_, Some(worker)) => format!("{} {}", event.r#type, worker.name),
        _ => event.r#type.clone(),
    }
}
