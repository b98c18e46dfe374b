//! Keeps a record of each service of `Reconcile`, so that observers see its restarts, and still see
//! it after it has lost all servers (decision 60). No grant depends on a record.
//!
//! # Example
//!
//! ```text
//! allocate llm-3fa9c1-0.a         the service llm-3fa9c1 has a record
//! release it, with exit code 137  the record has 1 restart, and this exit code
//! stop llm-3fa9c1 for good        the service is deleted
//! ```
//!
//! # Rules
//!
//! - A record begins with the grant of a server. A server from before [`SERVICE_RECORDS_LEVEL`]
//!   begins it by ending without a stop mark.
//! - A *restart* is the end of a server that has run, and has either failed its checks or ended
//!   although nobody had begun to end it. Of several ranks, only the first one counts.
//! - A command for good *deletes* the service if it names one of its servers or its id, and all
//!   remaining servers have a stop mark.

use std::sync::Arc;

use super::access::may_change;
use super::change::Change;
use crate::command::Command;
use crate::command::outcome::{Event, Outcome};
use crate::levels::SERVICE_RECORDS_LEVEL;
use crate::state::State;
use crate::state::service_records::{FailedServer, ServiceKey, ServiceRecord};
use crate::values::allocation::Allocation;
use crate::values::names::{InstanceName, Millis};
use crate::values::ranks::{ServerRank, name_of_rank};

impl Change<'_> {
    /// Updates the records after a command has run, and returns its final outcome.
    pub(super) fn update_service_records(&mut self, command: &Command, done: Outcome) -> Outcome {
        if self.state.feature_level < SERVICE_RECORDS_LEVEL {
            return done;
        }

        let exit_code = command.release_facts().and_then(|facts| facts.exit_code());
        for event in &self.events {
            match event {
                Event::Allocated(held) => self.state.begin_service_record(held),
                Event::Released { allocation, .. } => {
                    self.state.record_end_of_server(allocation, exit_code, self.at);
                }
                _ => {}
            }
        }

        let (Command::StopForGood { name, .. } | Command::ReleaseForGood { name, .. }) = command
        else {
            return done;
        };
        if let Some(key) = self.service_of_server(name) {
            self.delete_service(&key);
        } else if done == Outcome::Stopping(None) && self.delete_services_with_id(name) {
            return Outcome::ServiceDeleted;
        }
        done
    }

    /// Finds the service of a server that exists, or that the command has just ended.
    fn service_of_server(&self, name: &InstanceName) -> Option<ServiceKey> {
        let mut changed = self.events.iter().filter_map(Event::allocation);
        let existing = self.state.allocation(name).map(Arc::as_ref);
        ServiceKey::of(existing.or_else(|| changed.find(|held| held.name() == name))?)
    }

    /// Skips services whose servers the caller could not stop. Returns false if it deletes none.
    fn delete_services_with_id(&mut self, id: &InstanceName) -> bool {
        let mut has_deleted = false;
        for record in self.state.service_records.like(id) {
            self.work += 1;
            let is_allowed = self.caller.is_none_or(|caller| {
                caller.scope.has_worker(record.first_worker.as_str())
                    && may_change(caller, record.key.caller.as_ref())
            });
            if record.key.id == *id && is_allowed {
                has_deleted |= self.delete_service(&record.key);
            }
        }
        has_deleted
    }

    /// Returns false if the service has no record, or a server without a stop mark.
    fn delete_service(&mut self, key: &ServiceKey) -> bool {
        let stays = |held: &Arc<Allocation>| {
            self.work += 1;
            held.stop.is_none() && ServiceKey::of(held).as_ref() == Some(key)
        };
        if self.state.service_records.get(key).is_none()
            || self.state.allocations_of_service(&key.name, &key.caller).any(stays)
        {
            return false;
        }

        self.state.service_records.remove(key);
        self.events.push(Event::ServiceDeleted(key.id.clone()));
        true
    }
}

impl State {
    fn begin_service_record(&mut self, held: &Allocation) {
        if let Some(key) = ServiceKey::of(held)
            && self.service_records.get(&key).is_none()
        {
            let first_worker = held.worker.clone();
            let record = ServiceRecord { key, first_worker, restarts: 0, last_failure: None };
            self.service_records.put(Arc::new(record));
        }
    }

    fn record_end_of_server(&mut self, held: &Allocation, exit_code: Option<i32>, at: Millis) {
        if held.stop.is_none() {
            self.begin_service_record(held);
        }

        let has_failed = !held.status().is_ending() || held.failed_check().is_some();
        if has_failed
            && !held.is_uncollected()
            && let Some(key) = ServiceKey::of(held)
            && let Some(old) = self.service_records.get(&key)
            && !old.last_failure.as_ref().is_some_and(|last| is_other_rank(&last.name, held))
        {
            let (name, worker) = (held.name().clone(), held.worker.clone());
            let record = ServiceRecord {
                restarts: old.restarts.saturating_add(1),
                last_failure: Some(FailedServer { name, worker, at, exit_code }),
                ..ServiceRecord::clone(old)
            };
            self.service_records.put(Arc::new(record));
        }
    }
}

/// Whether the name is that of another rank of the allocation's server.
fn is_other_rank(name: &InstanceName, held: &Allocation) -> bool {
    held.claim.rank().is_some_and(|ServerRank { server, nodes, .. }| {
        (0..nodes).any(|number| name_of_rank(&server, number).as_ref() == Some(name))
    })
}
