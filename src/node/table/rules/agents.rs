//! Rules that keep the agent of one worker from attracting the instances or the clients of another
//! one.
//!
//! They apply to callers with the role `agent`:
//!
//! - **Labels.** A label key belongs to the operators once one of them has set it on any worker. An
//!   agent cannot set or change such a label, and keeps it if its request omits it. So a selector
//!   on this key matches only workers that an operator has chosen.
//! - **Addresses.** An agent cannot take an address that another worker has or advertises, nor one
//!   in a spelling that cannot be compared. An operator can give one address to several workers;
//!   their agents then cannot make the port ranges overlap.

use portwarden_identity::Role;

use super::change::{Change, check_room};
use crate::command::refusal::Refusal;
use crate::limits::OPERATOR_LABELS_MAX;
use crate::state::addresses::is_plain;
use crate::values::names::{LabelKey, WorkerName};
use crate::values::worker_spec::WorkerSpec;

impl Change<'_> {
    /// Checks the spec that an agent sends for its worker, and adds the labels of operators to it.
    /// The spec of any other caller stays as it is.
    pub(super) fn restrict_agent(
        &self,
        name: &WorkerName,
        mut spec: WorkerSpec,
    ) -> Result<WorkerSpec, Refusal> {
        if self.caller.is_none_or(|caller| caller.role != Role::Agent) {
            return Ok(spec);
        }

        let denied = |what| Err(Refusal::no_access(self.by().unwrap_or_default(), what));
        let is_reserved = |key: &LabelKey| self.state.operator_labels.contains(key);
        if let Some(key) = self.changed_labels(name, &spec).find(|key| is_reserved(key)) {
            return denied(format!(
                "cannot set the label {key}, which belongs to the operators; an operator can set \
                 it with `portwarden worker apply`"
            ));
        }

        if let Some(address) = self.new_addresses(name, &spec).find(|address| !is_plain(address)) {
            return denied(format!(
                "cannot use the address {address}, which is neither a host name nor an IP address \
                 in its standard form"
            ));
        }
        if let Some((address, rival)) = self.address_of_another(name, &spec) {
            return denied(format!(
                "cannot use the address {address}, which worker {rival} has; an operator can give \
                 both workers this address, with different ports"
            ));
        }

        let held = self.state.worker(name).into_iter().flat_map(|worker| &worker.spec.labels);
        let kept = held.filter(|(key, _)| is_reserved(key));
        spec.labels.extend(kept.map(|(key, value)| (key.clone(), value.clone())));
        spec.validate()?;
        Ok(spec)
    }

    /// Returns the label keys that an operator sets for the first time with this spec. Agents can
    /// then no longer set them.
    pub(super) fn new_operator_labels(
        &self,
        name: &WorkerName,
        spec: &WorkerSpec,
    ) -> Result<Vec<LabelKey>, Refusal> {
        if !self.caller.is_some_and(|caller| caller.role.allows(Role::Operator)) {
            return Ok(Vec::new());
        }
        let held = &self.state.operator_labels;
        let new = self.changed_labels(name, spec).filter(|key| !held.contains(*key));
        let new: Vec<_> = new.cloned().collect();
        check_room("label keys of operators", held.len(), new.len(), OPERATOR_LABELS_MAX)?;
        Ok(new)
    }

    /// The keys of the labels in `spec` that the worker does not have with the same value.
    fn changed_labels<'a>(
        &'a self,
        name: &WorkerName,
        spec: &'a WorkerSpec,
    ) -> impl Iterator<Item = &'a LabelKey> + use<'a> {
        let held = self.state.worker(name).map(|worker| &worker.spec.labels);
        let labels = spec.labels.iter();
        labels
            .filter(move |(key, value)| held.and_then(|held| held.get(*key)) != Some(*value))
            .map(|(key, _)| key)
    }

    /// The addresses in `spec` that the worker does not have yet.
    fn new_addresses<'a>(
        &'a self,
        name: &WorkerName,
        spec: &'a WorkerSpec,
    ) -> impl Iterator<Item = &'a String> + use<'a> {
        let held = self
            .state
            .worker(name)
            .map(|worker| [&worker.spec.address, &worker.spec.advertise_address]);
        let addresses = [&spec.address, &spec.advertise_address].into_iter();
        addresses.filter(move |address| {
            !address.is_empty() && held.is_none_or(|held| !held.contains(address))
        })
    }

    /// Finds an address in `spec` that another worker has, if the address is new for this worker,
    /// or if new ranges overlap with those of the other one.
    fn address_of_another<'a>(
        &'a self,
        name: &WorkerName,
        spec: &'a WorkerSpec,
    ) -> Option<(&'a str, &'a WorkerName)> {
        let held = self.state.worker(name).map(|worker| &worker.spec);
        let addresses = [&spec.address, &spec.advertise_address].into_iter();
        addresses.filter(|address| !address.is_empty()).find_map(|address| {
            let held =
                held.filter(|held| [&held.address, &held.advertise_address].contains(&address));
            if held.is_some_and(|held| held.ranges == spec.ranges) {
                return None;
            }
            let mut others = self.state.sites_at(address).filter(|site| site.worker != *name);
            let rival = others.find(|site| {
                held.is_none() || spec.ranges.iter().any(|range| site.overlaps(range))
            })?;
            Some((address.as_str(), &rival.worker))
        })
    }
}
