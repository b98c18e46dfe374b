//! Decides whether this node accepts the certificate of a caller.
//!
//! Every request needs this check, and the table is locked while an entry is applied. So the node
//! keeps a copy of the table's [`Certificates`], which it replaces only when they change. A
//! certificate that the copy accepts needs no further check. Any other one is looked up in the
//! table, because the copy may be missing.
//!
//! A cluster of `portwarden up` has no records for a moment after it was bootstrapped or restored.
//! Until the leader has recorded the members, it accepts only their names.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use portwarden_identity::CertificateId;
use portwarden_listener::tls::ServerTls;
use portwarden_raft::ApplyObserver;
use portwarden_table::{Applied, Certificates, Command, Event, Origin, State};

use super::reader::Reader;
use crate::common::outcome::{CallError, Deadline};
use crate::replica::Replica;

/// The copy of the certificates in the table. Clones share it.
#[derive(Clone)]
pub(crate) struct CertificateCache(Arc<Cache>);

struct Cache {
    /// The cluster issues its own certificates.
    issues: bool,
    /// `None` until the members are recorded.
    copy: RwLock<Option<Certificates>>,
    is_outdated: AtomicBool,
}

impl CertificateCache {
    pub fn new(issues: bool) -> CertificateCache {
        CertificateCache(Arc::new(Cache {
            issues,
            copy: RwLock::default(),
            is_outdated: false.into(),
        }))
    }

    fn lacks_records(&self, state: &State) -> bool {
        self.0.issues && !state.certificates().has_records()
    }

    fn accepts(&self, certificate: &CertificateId) -> bool {
        let copy = self.0.copy.read();
        copy.as_ref().is_some_and(|copy| copy.accepts(certificate))
    }
}

impl ApplyObserver for CertificateCache {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        use Event::{CertificatesRecorded, CertificatesRevoked};
        let is_relevant =
            |event: &Event| matches!(event, CertificatesRecorded(_) | CertificatesRevoked(_));
        if events.iter().any(is_relevant) {
            // The copy is dropped before the new table becomes visible. Otherwise it could accept a
            // certificate whose revocation has been acknowledged.
            *self.0.copy.write() = None;
            self.0.is_outdated.store(true, Ordering::Relaxed);
        }
    }

    fn published(&self, state: &State) {
        if self.0.is_outdated.swap(false, Ordering::Relaxed) {
            self.installed(state);
        }
    }

    fn installed(&self, state: &State) {
        let copy = (!self.lacks_records(state)).then(|| state.certificates().clone());
        *self.0.copy.write() = copy;
    }
}

/// Checks certificates against the cache, and then against the table.
pub(crate) struct CertificateCheck {
    replica: Arc<Replica>,
    reader: Arc<Reader>,
    cache: CertificateCache,
    tls: Option<ServerTls>,
}

impl CertificateCheck {
    pub fn new(
        replica: Arc<Replica>,
        reader: Arc<Reader>,
        cache: CertificateCache,
        tls: Option<ServerTls>,
    ) -> CertificateCheck {
        CertificateCheck { replica, reader, cache, tls }
    }

    /// Returns whether the leader has yet to record the certificates of the members.
    pub fn lacks_records(&self, state: &State) -> bool {
        self.cache.lacks_records(state)
    }

    /// Returns whether the cluster accepts this certificate, as far as this node has applied the
    /// log.
    pub fn accepts(&self, certificate: &CertificateId) -> bool {
        let cache = &self.cache;
        if cache.accepts(certificate) {
            return true;
        }
        let (is_accepted, lacks_records) = self.replica.view.with_table(|table| {
            (table.state.certificates().accepts(certificate), cache.lacks_records(&table.state))
        });
        is_accepted && (!lacks_records || self.is_name_of_member(&certificate.name))
    }

    /// Like [`Self::accepts`], on the leader. Before a refusal, and after a restart or an election,
    /// the node makes a linearizable read, because its table may be behind.
    pub async fn confirm(
        &self,
        certificate: &CertificateId,
        deadline: Deadline,
    ) -> Result<bool, CallError> {
        if self.replica.has_applied_earlier_terms() && self.accepts(certificate) {
            return Ok(true);
        }
        // Few calls get here. Boxing the read keeps the future of this function small for all other
        // calls.
        Box::pin(self.reader.read_urgently(deadline)).await?;
        Ok(self.accepts(certificate))
    }

    fn is_name_of_member(&self, name: &str) -> bool {
        let members = self.replica.metrics().membership_config;
        // The node also accepts its own name, which reaches the membership only a moment after it
        // has begun to use TLS.
        self.tls.as_ref().is_some_and(|own| *own.name() == *name)
            || members.nodes().any(|(_, member)| member.certificate == name)
    }
}

/// The error for a caller whose certificate the cluster does not accept.
pub fn why_refused(CertificateId { name, .. }: &CertificateId) -> String {
    format!(
        "the certificate {name} was revoked, or the cluster has no record of it; a machine that \
         was removed can join again with an empty data directory and a new join token"
    )
}
