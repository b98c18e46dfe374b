//! Assigns the servers and the records in the table to their services.
//!
//! One name and one caller can have several services, if the caller has had credentials for single
//! workers. Anybody can copy the label of a service, so only the name of a server decides.

use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_table::{
    Allocation, Command, LabelValue, ServiceRecord, State, StopKind, Token, WorkerName,
};

use crate::service::{Call, ServiceId};

/// Most allocations that are examined for one name and caller. The planner never has so many.
const EXAMINED_MAX: usize = 10_000;

/// Returns the servers of each service that has this name and this caller.
pub fn servers_by_service(
    state: &State,
    name: &LabelValue,
    caller: &Option<Arc<str>>,
) -> BTreeMap<ServiceId, Vec<Arc<Allocation>>> {
    let service_of = service_finder(name, caller);
    let mut services = BTreeMap::<_, Vec<_>>::new();
    for held in state.allocations_of_service(name, caller).take(EXAMINED_MAX) {
        if let Some(id) = service_of(held.name().as_str(), &held.worker) {
            services.entry(id).or_default().push(held.clone());
        }
    }
    services
}

/// Returns the record of each service that has this name and this caller.
pub fn records_by_service(
    state: &State,
    name: &LabelValue,
    caller: &Option<Arc<str>>,
) -> BTreeMap<ServiceId, Arc<ServiceRecord>> {
    let service_of = service_finder(name, caller);
    let records = state.service_records_from(Some(&(name.clone(), caller.clone())));
    let own = records.take_while(|record| record.key.name == *name && record.key.caller == *caller);
    own.filter_map(|record| {
        let id = service_of(&format!("{}-", record.key.id), &record.first_worker)?;
        Some((id, record.clone()))
    })
    .collect()
}

/// The step that deletes a service of which a call for no servers finds none left to stop.
/// Otherwise the stop of the last server does that.
pub fn deletion(state: &State, call: &Call) -> Option<Command> {
    if call.service.template.is_some() {
        return None;
    }

    let id = call.id();
    let name = records_by_service(state, &id.name, &id.caller).remove(&id)?.key.id.clone();
    let servers = servers_by_service(state, &id.name, &id.caller).remove(&id).unwrap_or_default();
    let (token, reason, kind) = (Token(0), String::new(), StopKind::Instance);
    let are_stopped = servers.iter().all(|held| held.stop_cause().is_some());
    are_stopped.then_some(Command::StopForGood { name, token, reason, kind })
}

/// Returns a function that finds the service of a server by its name and its worker.
fn service_finder(
    name: &LabelValue,
    caller: &Option<Arc<str>>,
) -> impl Fn(&str, &WorkerName) -> Option<ServiceId> {
    let usual = ServiceId { name: name.clone(), caller: caller.clone(), worker: None };
    let usual_prefix = usual.prefix();
    move |server, worker| {
        if server.starts_with(&usual_prefix) {
            return Some(usual.clone());
        }
        let limited = ServiceId { worker: Some(worker.as_str().into()), ..usual.clone() };
        server.starts_with(&limited.prefix()).then_some(limited)
    }
}
