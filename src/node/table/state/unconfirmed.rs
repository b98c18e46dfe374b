//! The credentials of clients that a new cluster has inherited from an old one (decision 9).
//!
//! The old cluster may have revoked a credential in the changes that a recovery or a restore has
//! lost. So the nodes limit its caller until an operator has confirmed it. The table only stores
//! which credentials these are.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::levels::GUARDS_LEVEL;
use crate::values::unconfirmed::{Credential, Unconfirmed};

impl State {
    /// Marks the access tokens of a restored table as unconfirmed, and with `has_certificates` also
    /// all certificates of clients. If that marks anything, the table gets the level that stores
    /// the marks. No node of the old cluster remains, so the level can rise.
    pub fn with_unconfirmed_credentials(mut self, has_certificates: bool) -> State {
        let tokens = self.access_tokens.iter().map(|token| token.principal.name.clone()).collect();
        let certificates_except = has_certificates.then(BTreeSet::new);
        self.unconfirmed = Arc::new(Unconfirmed { tokens, certificates_except });

        if *self.unconfirmed != Unconfirmed::default() {
            self.feature_level = self.feature_level.max(GUARDS_LEVEL);
        }
        self
    }

    pub fn is_unconfirmed(&self, credential: Credential, name: &str) -> bool {
        let Unconfirmed { tokens, certificates_except } = &*self.unconfirmed;
        match credential {
            Credential::Token => tokens.contains(name),
            // The recorded certificates are those of machines.
            Credential::Certificate if self.certificates.has_records() => false,
            Credential::Certificate => {
                certificates_except.as_ref().is_some_and(|confirmed| !confirmed.contains(name))
            }
        }
    }

    /// The names of the access tokens that are neither confirmed nor revoked.
    pub fn unconfirmed_tokens(&self) -> impl Iterator<Item = &Arc<str>> {
        self.unconfirmed.tokens.iter().filter(|name| self.access_tokens.with_name(name).is_some())
    }

    /// Whether the certificates of clients are unconfirmed, and no operator has confirmed any yet.
    pub fn has_only_unconfirmed_certificates(&self) -> bool {
        let confirmed = self.unconfirmed.certificates_except.as_ref();
        !self.certificates.has_records() && confirmed.is_some_and(BTreeSet::is_empty)
    }
}
