//! Writes changes of the membership into the log, one at a time.
//!
//! - Every change names the membership on which it is based, and fails if that has changed.
//! - Adding or removing one voter takes one log entry. A larger change, such as a replacement,
//!   takes two, with a joint configuration in between (Raft dissertation, section 4.3). If a leader
//!   fails between the two, the next leader finishes the change.
//! - If a change may or may not be in the log, the result is [`CallError::Unknown`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use portwarden_raft::{Member, NodeId};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::member_change::NotChanged;
use super::view::MembershipView;
use crate::common::outcome::{CallError, Deadline, write_error};
use crate::replica::Replica;

/// Timeout of an automatic membership change.
pub(super) const AUTOMATIC_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader waits before it logs the same problem again.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Editor {
    replica: Arc<Replica>,
    lock: Mutex<()>,
}

impl Editor {
    pub fn new(replica: Arc<Replica>) -> Editor {
        Editor { replica, lock: Mutex::default() }
    }

    /// Prevents other changes until the guard is dropped.
    pub fn try_lock(&self) -> Result<MutexGuard<'_, ()>, NotChanged> {
        self.lock.try_lock().map_err(|_| NotChanged::UnderWay)
    }

    /// Makes one change, provided that the membership is still the one in `view`. A
    /// voter that another member replaces becomes a learner.
    pub async fn commit(
        &self,
        view: &MembershipView,
        change: ChangeMembers<NodeId, Member>,
        deadline: Deadline,
    ) -> Result<(), NotChanged> {
        let _lock = self.try_lock()?;
        if view.is_joint() {
            return Err(NotChanged::UnderWay);
        }

        let retain = matches!(change, ChangeMembers::ReplaceAllVoters(_));
        let asked = self.replica.raft.change_membership_if(change, retain, view.preconditions());
        let Ok(answer) = timeout_at(deadline, asked).await else {
            let why = "the deadline passed while the membership was being changed";
            return Err(CallError::Unknown(why.into()).into());
        };
        let Err(error) = answer else { return Ok(()) };

        // A change can take two log entries. If the membership has changed, the first one may
        // have been written.
        if MembershipView::of(&self.replica).at() != view.at() {
            return Err(CallError::Unknown(format!("the change has started: {error}")).into());
        }
        match error {
            RaftError::APIError(
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
                | ClientWriteError::PreconditionFailed(_),
            ) => Err(NotChanged::UnderWay),
            error => Err(write_error(error).into()),
        }
    }

    /// Finishes a joint configuration that an earlier leader has left incomplete.
    pub async fn finish_joint(
        &self,
        view: &MembershipView,
        deadline: Deadline,
        last_logged: &mut Option<Instant>,
    ) {
        let Ok(_lock) = self.try_lock() else { return };
        let log_now = last_logged.is_none_or(|last_logged| last_logged.elapsed() > LOG_INTERVAL);
        if log_now {
            info!("finishing a membership change of an earlier leader");
            *last_logged = Some(Instant::now());
        }

        let nothing_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        let asked = self.replica.raft.change_membership_if(
            nothing_more,
            view.is_replacing(),
            view.preconditions(),
        );
        match timeout_at(deadline, asked).await {
            Ok(Err(error)) if log_now => warn!(%error, "cannot finish the membership change yet"),
            Err(_) if log_now => warn!("cannot finish the membership change yet: no quorum"),
            _ => {}
        }
    }
}
