//! Continues to serve the queue when the budget of a log entry has ended.
//!
//! Every node serves the queue after each command, so most grants need no command of their own. If
//! work is left after an entry, the leader proposes `Dispatch`, one at a time, until no scan is
//! pending.

use std::sync::Arc;
use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_raft::ApplyObserver;
use portwarden_table::{Applied, Command, Event, Origin, State};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::replica::Replica;
use crate::requests::Writer;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed proposal, and between the checks of a follower whose table has work left.
const PAUSE: Duration = Duration::from_millis(50);

/// Notified when the table has work left.
#[derive(Default)]
pub(crate) struct Backlog(Notify);

impl ApplyObserver for Backlog {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, _: &[Event]) {}

    fn published(&self, state: &State) {
        if state.needs_dispatch() {
            self.0.notify_one();
        }
    }

    fn installed(&self, state: &State) {
        self.published(state);
    }
}

/// Runs until Raft ends.
pub(crate) async fn run(replica: Arc<Replica>, writer: Arc<Writer>, backlog: Arc<Backlog>) {
    let dispatch = async {
        loop {
            while replica.with_state(State::needs_dispatch) {
                let deadline = Instant::now() + PROPOSE_TIMEOUT;
                if replica.leads().is_none()
                    || planted::is(Bug::BacklogAbandoned)
                    || writer.propose(Command::Dispatch, deadline).await.is_err()
                {
                    sleep(PAUSE).await;
                }
            }
            backlog.0.notified().await;
        }
    };

    tokio::select! {
        biased;
        _ = replica.raft_ended() => {}
        () = dispatch => {}
    }
}
