//! The identity of the machine on which an agent runs.

use std::fmt;

use bincode::{BorrowDecode, Encode};

/// Identifies a network namespace during one boot of a machine.
///
/// The boot id and the namespace decide whether two identities mean the same namespace. The machine
/// id is only used after a reboot, to recognise the same machine. It is not reliable: a container
/// often has none, and a cloned machine has the id of the original.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
pub struct WorkerIdentity {
    pub machine_id: String,
    pub boot_id: String,
    /// The inode number of the network namespace. After a namespace has ended, the kernel may use
    /// its number for another one.
    pub namespace: u64,
    /// The kernel's cookie of the namespace. No other namespace gets the same one during the same
    /// boot. It is 0 if the kernel has no cookies (before Linux 5.14).
    pub cookie: u64,
}

impl WorkerIdentity {
    /// Whether both identities mean the same network namespace. If one of them has no cookie, the
    /// inode numbers decide.
    pub fn is_same_namespace(&self, other: &WorkerIdentity) -> bool {
        self.boot_id == other.boot_id
            && self.namespace == other.namespace
            && (self.cookie == 0 || other.cookie == 0 || self.cookie == other.cookie)
    }

    /// Whether both identities seem to be of the same machine.
    pub fn is_same_machine(&self, other: &WorkerIdentity) -> bool {
        self.boot_id == other.boot_id || self.machine_id == other.machine_id
    }
}

impl fmt::Display for WorkerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WorkerIdentity { machine_id, boot_id, namespace, cookie: _ } = self;
        write!(f, "network namespace {namespace} of boot {boot_id} of machine {machine_id}")
    }
}
