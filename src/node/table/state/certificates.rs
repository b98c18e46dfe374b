//! The certificates that the cluster accepts (decision 24).
//!
//! A certificate always needs the signature of the CA. The table restricts this further, in one of
//! two ways:
//!
//! - A cluster that issues its own certificates has a [`CertificateRecord`] for each machine, and
//!   accepts no other certificate. A revocation deletes the record.
//! - A cluster whose certificates come from an operator has no records. It stores the revoked
//!   names, and accepts all others.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::{OrdMap, OrdSet};
use portwarden_identity::{CertificateId, KeyFingerprint};

use crate::values::names::{Millis, WorkerName};

/// The certificates of one machine. They have the same name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct CertificateRecord {
    pub name: Arc<str>,
    /// The name of the machine, which is that of its worker. `None` for a member without a worker.
    pub machine: Option<WorkerName>,
    /// The certificate of its node. `None` for a machine that is only a worker.
    pub node: Option<KeyFingerprint>,
    /// The certificate of its agent and its commands.
    pub client: Option<KeyFingerprint>,
    /// The address of the machine when it got the certificates, for display only.
    pub host: String,
    /// `None` for the members that the cluster had before it recorded certificates.
    pub join_token: Option<Arc<str>>,
    /// The id of the newest member that has had these certificates.
    pub member: Option<u64>,
    /// The leader's wall clock when the table got the record, for display only.
    pub recorded_at: Millis,
}

/// A property by which records can be found.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordKey {
    Machine(WorkerName),
    JoinToken(Arc<str>),
    Member(u64),
}

impl CertificateRecord {
    fn keys(&self) -> impl Iterator<Item = (RecordKey, Arc<str>)> {
        let keys = [
            self.machine.clone().map(RecordKey::Machine),
            self.join_token.clone().map(RecordKey::JoinToken),
            self.member.map(RecordKey::Member),
        ];
        keys.into_iter().flatten().map(|key| (key, self.name.clone()))
    }
}

/// The recorded certificates and the revoked names. A clone is O(1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Certificates {
    records: OrdMap<Arc<str>, Arc<CertificateRecord>>,
    /// Derived from `records`.
    index: OrdSet<(RecordKey, Arc<str>)>,
    pub(crate) revoked: OrdSet<Arc<str>>,
}

impl Certificates {
    pub fn accepts(&self, CertificateId { name, fingerprint }: &CertificateId) -> bool {
        match self.record(name) {
            Some(record) => [record.node, record.client].contains(&Some(*fingerprint)),
            None => self.accepts_name(name),
        }
    }

    /// Returns whether the cluster accepts any certificate with this name.
    pub fn accepts_name(&self, name: &str) -> bool {
        if self.has_records() {
            self.records.contains_key(name)
        } else {
            !self.revoked.contains(name)
        }
    }

    /// Returns whether the cluster accepts only recorded certificates.
    pub fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    pub fn record(&self, name: &str) -> Option<&Arc<CertificateRecord>> {
        self.records.get(name)
    }

    /// The records with this property, ordered by name.
    pub fn find(&self, key: RecordKey) -> impl Iterator<Item = &Arc<CertificateRecord>> {
        let found = self.index.range((key.clone(), Arc::from(""))..);
        let found = found.take_while(move |(other, _)| *other == key);
        found.filter_map(|(_, name)| self.record(name))
    }

    /// The records in the order of their names, after this name. The empty name precedes all.
    pub fn records_after(&self, name: &str) -> impl Iterator<Item = &Arc<CertificateRecord>> {
        self.records.range::<_, str>((Excluded(name), Unbounded)).map(|(_, record)| record)
    }

    /// The revoked names in ascending order, after this name.
    pub fn revoked_after(&self, name: &str) -> impl Iterator<Item = &Arc<str>> {
        self.revoked.range::<_, str>((Excluded(name), Unbounded))
    }

    /// The number of records and revoked names.
    pub(crate) fn len(&self) -> usize {
        self.records.len() + self.revoked.len()
    }

    /// Restores the certificates of a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if a name is empty, or occurs twice in one of the lists.
    pub fn restore(
        records: Vec<CertificateRecord>,
        revoked: Vec<Arc<str>>,
    ) -> Result<Certificates, String> {
        if records.iter().map(|record| &record.name).chain(&revoked).any(|name| name.is_empty()) {
            return Err("a certificate has no name".into());
        }

        let count = records.len() + revoked.len();
        let mut restored = Certificates { revoked: revoked.into(), ..Certificates::default() };
        for record in records {
            restored.put(record);
        }

        if restored.len() != count {
            return Err("a certificate is recorded twice".into());
        }
        Ok(restored)
    }

    /// Returns the certificates of a cluster that is restored from a backup. Any record may have
    /// been revoked since.
    pub(crate) fn without_records(&self) -> Certificates {
        Certificates { revoked: self.revoked.clone(), ..Certificates::default() }
    }

    /// Adds or replaces a record.
    pub(crate) fn put(&mut self, record: CertificateRecord) -> Arc<CertificateRecord> {
        self.remove(&record.name);
        self.index.extend(record.keys());
        let record = Arc::new(record);
        self.records.insert(record.name.clone(), record.clone());
        record
    }

    pub(crate) fn remove(&mut self, name: &str) {
        let Some(record) = self.records.remove(name) else { return };
        for key in record.keys() {
            self.index.remove(&key);
        }
    }
}
