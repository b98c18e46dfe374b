//! Passes every applied command to several observers.

use std::sync::Arc;

use futures::future::BoxFuture;
use portwarden_raft::{ApplyObserver, CommandAt};
use portwarden_table::{Applied, Checkpoint, Command, Event, Origin, State};

pub(crate) struct Observers(pub Vec<Arc<dyn ApplyObserver>>);

impl ApplyObserver for Observers {
    fn applied(&self, origin: &Origin, command: &Command, applied: &Applied, events: &[Event]) {
        for observer in &self.0 {
            observer.applied(origin, command, applied, events);
        }
    }

    fn checkpoint(&self, at: CommandAt, checkpoint: &Checkpoint, state: &State) {
        for observer in &self.0 {
            observer.checkpoint(at, checkpoint, state);
        }
    }

    fn published(&self, state: &State) {
        for observer in &self.0 {
            observer.published(state);
        }
    }

    fn installed(&self, state: &State) {
        for observer in &self.0 {
            observer.installed(state);
        }
    }

    fn before_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for observer in &self.0 {
                observer.before_snapshot().await;
            }
        })
    }
}
