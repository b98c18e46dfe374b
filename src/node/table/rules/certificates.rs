//! Rules for the certificates that the cluster accepts.
//!
//! - The first records are those of all members, in one command. From then on, the cluster accepts
//!   no other certificate, so it never loses its last record.
//! - Each later record needs a join token. If the token is revoked before the machine has joined,
//!   the record is deleted too.
//! - A revocation also ends the join token of the certificates, with which their machine could get
//!   new ones.
//! - A machine that joins as a worker gets the rights for that worker. So it can take over an
//!   existing worker only if no agent reports for it, and if its token names the worker. After a
//!   restore, all machines can join again.

use std::sync::Arc;

use super::change::{Change, check_room};
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::CERTIFICATES_MAX;
use crate::state::certificates::{CertificateRecord, RecordKey};
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::invalid::Invalid;
use crate::values::names::WorkerName;

impl Change<'_> {
    /// Records the certificates of machines. A retry changes nothing.
    pub(crate) fn record_certificates(
        &mut self,
        records: &[CertificateRecord],
    ) -> Result<Outcome, Refusal> {
        let held = &self.state.certificates;
        let is_held = |new: &CertificateRecord| {
            let held = held.record(&new.name);
            held.is_some_and(|held| (held.node, held.client) == (new.node, new.client))
        };
        if records.iter().all(is_held) {
            return Ok(Outcome::Certificates { changed: false });
        }

        for record in records.iter() {
            self.check_new_record(record)?;
        }
        check_room("certificates", held.len(), records.len(), CERTIFICATES_MAX)?;

        for record in records {
            let record = CertificateRecord { recorded_at: self.at, ..record.clone() };
            self.events.push(Event::CertificatesRecorded(self.state.certificates.put(record)));
        }
        Ok(Outcome::Certificates { changed: true })
    }

    fn check_new_record(&self, record: &CertificateRecord) -> Result<(), Refusal> {
        let held = &self.state.certificates;
        let denied = |what: &str| Err(Refusal::no_access(record.name.clone(), what));
        if !held.has_records() {
            return match record.join_token {
                None => Ok(()),
                Some(_) => denied("cannot be recorded before the members"),
            };
        }

        let exists = |token: &Arc<str>| self.state.access_tokens.with_name(token).is_some();
        if !record.join_token.as_ref().is_some_and(exists) {
            return denied("needs a valid join token");
        }
        if held.record(&record.name).is_some() {
            return denied("is recorded with other keys");
        }

        // The name is checked only for machines without a node. A machine with a node is an admin
        // anyway, and may reuse the name of the machine that it replaces.
        let token = record.join_token.as_deref().unwrap_or_default();
        match &record.machine {
            Some(name) if record.node.is_none() && self.is_taken(name, token) => {
                Err(Refusal::MachineTaken(name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a machine with this join token cannot become this worker.
    fn is_taken(&self, name: &WorkerName, token: &str) -> bool {
        let is_named = token.split_once('/').is_some_and(|(_, worker)| worker == name.as_str());
        let is_vacant = |worker: &Arc<Worker>| match (worker.has_agent(), worker.phase) {
            (true, WorkerPhase::Unverified) => true,
            (false, _) | (true, WorkerPhase::Lost) => is_named,
            (true, _) => false,
        };
        let mut records = self.state.certificates.find(RecordKey::Machine(name.clone()));
        records.next().is_some() || !self.state.worker(name).is_none_or(is_vacant)
    }

    /// Revokes all certificates with this name.
    pub(crate) fn revoke_certificates(&mut self, name: &Arc<str>) -> Result<Outcome, Refusal> {
        let held = &mut self.state.certificates;
        if !held.accepts_name(name) {
            return Ok(Outcome::Certificates { changed: false });
        }

        if !held.has_records() {
            check_room("certificates", held.len(), 1, CERTIFICATES_MAX)?;
            held.revoked.insert(name.clone());
        } else if held.records_after("").all(|record| record.name == *name) {
            let limit = "the name of another machine, because this is the last one";
            return Err(Invalid::new("name", name, limit).into());
        }

        let join_token = held.record(name).and_then(|record| record.join_token.clone());
        held.remove(name);
        self.events.push(Event::CertificatesRevoked(name.clone()));
        if let Some(token) = join_token {
            self.revoke_access_token(&token)?;
        }
        Ok(Outcome::Certificates { changed: true })
    }

    /// Revokes the certificates that were issued for a join token, except those of machines that
    /// have joined.
    pub(super) fn revoke_unused_certificates(&mut self, token: &Arc<str>) {
        let has_joined = |record: &CertificateRecord| match (&record.node, &record.machine) {
            (None, Some(name)) => self.state.worker(name).is_some_and(|worker| {
                worker.has_agent() && worker.phase != WorkerPhase::Unverified
            }),
            _ => record.member.is_some(),
        };
        let issued = self.state.certificates.find(RecordKey::JoinToken(token.clone()));
        let unused: Vec<_> = issued.filter(|record| !has_joined(record)).cloned().collect();
        for record in unused {
            // The refusal to revoke the last record is ignored. Without records, the cluster would
            // accept every certificate.
            let _ = self.revoke_certificates(&record.name);
        }
    }
}
