//! The marks on the credentials that a new cluster has inherited: `state/unconfirmed.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

/// The kind of credential with which a caller has identified itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    Token,
    Certificate,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct Unconfirmed {
    /// The names of access tokens. A revoked token stays here, because a follower may still accept
    /// it for a moment.
    pub(crate) tokens: BTreeSet<Arc<str>>,
    /// The cluster has no list of its clients' certificates. So all of them are unconfirmed, except
    /// for these names. `None` if all are confirmed.
    pub(crate) certificates_except: Option<BTreeSet<Arc<str>>>,
}
