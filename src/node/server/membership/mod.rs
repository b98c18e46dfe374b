//! The members of the cluster: how a node enters it, and how the leader changes them.

mod admission;
pub(crate) mod bootstrap;
mod changes;
mod editor;
pub mod formation;
mod joins;
pub(crate) mod machines;
pub(crate) mod maintenance;
pub(crate) mod member_change;
pub(crate) mod moves;
pub(crate) mod probe;
pub(crate) mod replacements;
pub(crate) mod rollback_check;
pub(crate) mod sizing;
pub(crate) mod view;

use std::sync::{Arc, Mutex};

use portwarden_util::guard;

use self::editor::Editor;
pub use self::member_change::{
    MEMBERS_MAX, MemberChange, NotChanged, PROMOTE_LAG_MAX_ENTRIES, Requester,
};
use self::probe::Prober;
use self::replacements::Replacements;
use self::view::MembershipView;
use crate::common::config::NodeConfig;
use crate::history::History;
use crate::replica::Replica;
use crate::requests::{CertificateCheck, Reader, Writer};

pub(crate) struct Membership {
    config: Arc<NodeConfig>,
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    prober: Arc<Prober>,
    certificates: Arc<CertificateCheck>,
    history: Arc<History>,
    replacements: Replacements,
    editor: Editor,
    suspicion: Mutex<Option<String>>,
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
            editor: Editor::new(replica.clone()),
            config,
            replica,
            reader,
            writer,
            prober,
            certificates,
            history,
            replacements: Replacements::default(),
            suspicion: Mutex::default(),
        }
    }

    pub fn view(&self) -> MembershipView {
        MembershipView::of(&self.replica)
    }

    pub fn replacements(&self) -> &Replacements {
        &self.replacements
    }

    /// The problem for the status while the rollback check keeps this node from voting.
    pub fn suspicion(&self) -> Option<String> {
        guard(&self.suspicion).clone()
    }
}
