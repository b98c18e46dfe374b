//! Stores what has happened to the servers of each service of `Reconcile` (see
//! `rules/service_records.rs`). A record has no count, version or claim.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::OrdMap;

use super::indexes::count;
use super::servers::RECONCILED_LABEL;
use crate::limits::{SERVICE_RECORDS_MAX, SERVICE_RECORDS_PER_CALLER_MAX};
use crate::values::allocation::Allocation;
use crate::values::names::{InstanceName, LabelValue, Millis, WorkerName};

/// Identifies a service. The server `llm-3fa9c1-2.1b7` has the name `llm` and the id `llm-3fa9c1`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
pub struct ServiceKey {
    pub name: LabelValue,
    /// `None` if the node does not identify its callers.
    pub caller: Option<Arc<str>>,
    pub id: InstanceName,
}

impl ServiceKey {
    /// Returns `None` unless the allocation has both the label and the name of a server.
    pub(crate) fn of(held: &Allocation) -> Option<ServiceKey> {
        let name = held.claim.labels.get(RECONCILED_LABEL)?;
        let (id, _slot) = held.name().as_str().rsplit_once('-')?;
        let id = InstanceName::parse(id).ok().filter(|id| name_in(id).as_ref() == Some(name))?;
        Some(ServiceKey { name: name.clone(), caller: held.grant.by.clone(), id })
    }
}

fn name_in(id: &InstanceName) -> Option<LabelValue> {
    let (name, _hash) = id.as_str().rsplit_once('-')?;
    LabelValue::parse(name).ok()
}

/// A service that has had a server, and has not been deleted since.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct ServiceRecord {
    pub key: ServiceKey,
    /// The worker of its first server. A caller with a scope can use no other one.
    pub first_worker: WorkerName,
    /// The number of its servers that have run and failed.
    pub restarts: u64,
    pub last_failure: Option<FailedServer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct FailedServer {
    pub name: InstanceName,
    pub worker: WorkerName,
    /// The leader's wall clock at the end, for display only.
    pub at: Millis,
    /// `None` if no `run` has reported one, for example because the machine has died.
    pub exit_code: Option<i32>,
}

/// A clone is O(1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServiceRecords {
    by_key: OrdMap<ServiceKey, Arc<ServiceRecord>>,
    counts: OrdMap<Option<Arc<str>>, u64>,
}

impl ServiceRecords {
    pub fn get(&self, key: &ServiceKey) -> Option<&Arc<ServiceRecord>> {
        self.by_key.get(key)
    }

    /// Adds or replaces a record. Returns false if the limits allow no further one.
    pub fn put(&mut self, record: Arc<ServiceRecord>) -> bool {
        if !self.by_key.contains_key(&record.key) {
            let of_caller = self.counts.get(&record.key.caller).copied().unwrap_or(0);
            if of_caller >= SERVICE_RECORDS_PER_CALLER_MAX
                || self.by_key.len() >= SERVICE_RECORDS_MAX
            {
                return false;
            }
            count(&mut self.counts, &record.key.caller, true);
        }
        self.by_key.insert(record.key.clone(), record);
        true
    }

    pub fn remove(&mut self, key: &ServiceKey) {
        if self.by_key.remove(key).is_some() {
            count(&mut self.counts, &key.caller, false);
        }
    }

    /// The records in the order of their keys. Starts at this name and caller, if there are any.
    pub fn starting_at(
        &self,
        from: Option<&(LabelValue, Option<Arc<str>>)>,
    ) -> impl Iterator<Item = &Arc<ServiceRecord>> + use<'_> {
        let (name, caller) = from.cloned().unwrap_or((LabelValue::lowest(), None));
        let first = ServiceKey { name, caller, id: InstanceName::lowest() };
        self.by_key.range(first..).map(|(_, record)| record)
    }

    /// The records of all callers for the name with which this id begins.
    pub fn like(&self, id: &InstanceName) -> Vec<Arc<ServiceRecord>> {
        let Some(name) = name_in(id) else { return Vec::new() };
        let records = self.starting_at(Some(&(name.clone(), None)));
        records.take_while(|record| record.key.name == name).cloned().collect()
    }
}
