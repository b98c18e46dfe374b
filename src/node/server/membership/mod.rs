//! The members of the cluster: how a node enters it, and how the leader changes them.
//!
//! # The states of a member
//!
//! The log stores the *role* of each member:
//!
//! ```text
//!                  (1)             (2)              (3)
//!   no member ---------> pending -------> learner -------> voter
//!       |                   |              ^ |  ^           | |
//!       +-------------------|--------------+ |  +-----------+ |
//!                  (2)      |                |       (4)      |
//!                           | (5)            | (5), (6)       | (5)
//!                           +-----------> removed <-----------+
//! ```
//!
//! | step | cause | rules |
//! |---|---|---|
//! | 1 | An operator runs `member add`. | `admission` |
//! | 2 | The node joins, which binds its id to its data directory. | `admission` |
//! | 3 | An operator runs `member promote`, or the leader needs a voter. | `roster`, `sizing` |
//! | 4 | A learner takes the vote of a failed voter: after a delay, or at its address. | `sizing` |
//! | 5 | An operator runs `member remove`, or revokes its certificate. | `roster`, `machines` |
//! | 6 | The learner is silent, and another node responds at its address. | `joins`, `sizing` |
//!
//! The first members begin as voters (`bootstrap`, `formation`). The id of a removed member is
//! never used again. Steps 3 and 4 can happen together, in a joint configuration (`editor`).
//! A step is done only when its last log entry is committed (`changes`). A node reports that
//! it is ready only after step 3 is done (`readiness`).
//! A *spare* is a learner that the leader may promote without an operator.
//!
//! The leader also has a [`Verdict`] about each member, which is not stored:
//!
//! ```text
//!             lacks log entries             no response for 1.5 s
//!   lagging <-------------------> healthy <-----------------------> silent
//!                                    ^
//!                                    | a write has waited for 5 s
//!                                    v
//!                                 stalled
//! ```
//!
//! A lagging member is *stuck* once it has made no progress for 10 s.
//!
//! A verdict depends only on the current facts, so any one can follow any other. Only a healthy
//! member counts for a quorum, gets a vote, or becomes the leader's successor.
//!
//! A member that restarts keeps its role. It stays silent until it has passed the `rollback_check`,
//! and until the log has its new address, if it has one (`moves`).
//!
//! # The path of a change
//!
//! 1. A request arrives in `changes`, `joins` or `machines`. The leader's own changes begin in
//!    `sizing` and `maintenance`.
//! 2. The `assessor` collects facts from Raft (`view`) and from the members (`probe`).
//! 3. Pure functions decide: `verdict`, `roster`, `admission` and `sizing::decision`.
//! 4. The `editor` writes the change into the log, or `transfer` moves the leadership.

mod admission;
pub(crate) mod assessor;
pub(crate) mod bootstrap;
mod changes;
mod departure;
mod differing;
mod editor;
pub mod formation;
mod joins;
pub(crate) mod machines;
pub(crate) mod maintenance;
pub(crate) mod member_change;
pub(crate) mod moves;
pub(crate) mod probe;
mod progress;
pub(crate) mod readiness;
pub(crate) mod report;
pub(crate) mod rollback_check;
mod roster;
pub(crate) mod sizing;
pub(crate) mod transfer;
pub(crate) mod verdict;
pub(crate) mod view;

use std::sync::Arc;

use self::assessor::Assessor;
use self::editor::Editor;
pub use self::member_change::{
    LowSpace, MEMBERS_MAX, MemberChange, NotChanged, Requester, Urgency,
};
use self::probe::Prober;
pub use self::readiness::NotReady;
use self::rollback_check::RollbackCheck;
use self::sizing::replacements::Replacements;
pub use self::verdict::Verdict;
use self::view::MembershipView;
use crate::common::config::NodeConfig;
use crate::history::History;
use crate::replica::Replica;
use crate::requests::{CertificateCheck, Reader, Writer};

/// Runs the changes of the members, and holds the parts that they share.
pub(crate) struct Membership {
    config: Arc<NodeConfig>,
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    prober: Arc<Prober>,
    certificates: Arc<CertificateCheck>,
    history: Arc<History>,
    replacements: Replacements,
    assessor: Arc<Assessor>,
    editor: Editor,
    rollback_check: RollbackCheck,
}

impl Membership {
    pub fn new(
        config: Arc<NodeConfig>,
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        writer: Arc<Writer>,
        prober: Arc<Prober>,
        certificates: Arc<CertificateCheck>,
        history: Arc<History>,
    ) -> Membership {
        Membership {
            assessor: Arc::new(Assessor::new(replica.clone(), prober.clone())),
            rollback_check: RollbackCheck::new(replica.clone(), prober.clone()),
            editor: Editor::new(replica.clone()),
            config,
            replica,
            reader,
            writer,
            prober,
            certificates,
            history,
            replacements: Replacements::default(),
        }
    }

    pub fn view(&self) -> MembershipView {
        MembershipView::of(&self.replica)
    }

    pub fn assessor(&self) -> &Arc<Assessor> {
        &self.assessor
    }

    pub fn rollback_check(&self) -> &RollbackCheck {
        &self.rollback_check
    }

    pub fn replacements(&self) -> &Replacements {
        &self.replacements
    }
}
