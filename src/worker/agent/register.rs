//! Registers the worker of an agent, or reuses its existing record.
//!
//! - If the cluster has no such worker, the agent registers it with the settings from its flags and
//!   the identity of this host.
//! - If the worker exists, the agent writes its identity to the record, and changes only the fields
//!   that its flags name. It also sets the detected CPUs and host memory if the record has none.
//!
//! After a reboot the agent updates the record again, because the boot is a part of the identity.
//! It writes the new identity first, and the other fields in a second request. The cluster can
//! refuse the second request, for example because an allocation holds a port outside the new
//! ranges. The agent then continues nevertheless, since its reports are needed to free that port.
//!
//! Two agents must not alternate on one record. While the agent of another boot or network
//! namespace reports, the cluster refuses a new identity, and this agent waits. [`TakeOver`]
//! decides whether it touches the record of another machine.

use portwarden_client::{Client, ClientError};
use portwarden_probes::Capacity;
use portwarden_proto::{Precondition, Reason, v1};
use tonic::Code;
use tracing::{info, warn};

use super::error::AgentError;

/// The settings of the worker from the flags and the configuration file of the agent.
#[derive(Debug, Clone, Default)]
pub struct WorkerOptions {
    pub spec: v1::WorkerSpec,
    /// The fields of `spec` that the flags name. An existing record keeps its other fields.
    pub fields: Vec<String>,
    /// Replace the GPUs in the record by those that the driver shows, also those that an operator
    /// described.
    pub gpus_of_driver: bool,
    pub take_over: TakeOver,
}

/// The condition under which an agent takes over a worker whose record has another machine id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TakeOver {
    #[default]
    Never,
    /// The worker has no allocations, whose programs could still run on the other machine.
    IfUnused,
    /// The worker has the address in the options, which must be one of this host. The machine then
    /// counts as reinstalled, and its allocations end as after a reboot.
    AtOwnAddress,
    /// Like `AtOwnAddress`, but only after a restore. A loopback address is one of every host, and
    /// the hosts may share a home directory with the data of `up`.
    AtLoopback,
}

impl WorkerOptions {
    /// Whether this host replaces the machine in the record, whatever its machine id is.
    pub(super) fn is_reinstallation_of(&self, worker: &v1::Worker) -> bool {
        let is_allowed = match self.take_over {
            TakeOver::Never | TakeOver::IfUnused => false,
            TakeOver::AtOwnAddress => true,
            TakeOver::AtLoopback => worker.phase() == v1::WorkerPhase::Unverified,
        };
        is_allowed && worker.spec.as_ref().is_some_and(|record| record.address == self.spec.address)
    }

    /// Takes the amounts that the flags do not name from the host.
    pub(super) fn default_to(&mut self, Capacity { cpus, memory_bytes }: Capacity) {
        if !self.fields.iter().any(|field| field == CPUS) {
            self.spec.cpus = cpus;
        }
        if !self.fields.iter().any(|field| field == MEMORY) {
            self.spec.memory_bytes = memory_bytes;
        }
    }
}

const CPUS: &str = "cpus";
const MEMORY: &str = "memory_bytes";
pub const IDENTITY: &str = "identity";
pub const GPUS: &str = "gpus";
pub const GPU_LINKS: &str = "gpu_links";

/// Returns `None` if the worker does not exist.
pub async fn find(client: &Client, name: &str) -> Result<Option<v1::Worker>, ClientError> {
    match client.worker_get(name, None).await {
        Ok(answer) => Ok(answer.worker),
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Registers the worker or updates its record, in one attempt. The caller retries.
pub async fn attempt(
    client: &Client,
    name: &str,
    options: &WorkerOptions,
    identity: &v1::Identity,
) -> Result<(), AgentError> {
    let spec = v1::WorkerSpec { identity: Some(identity.clone()), ..options.spec.clone() };
    let worker = find(client, name).await?.unwrap_or_default();
    let Some(record) = worker.spec.clone() else {
        if spec.address.is_empty() {
            return Err(AgentError::NoSuchWorker { worker: name.into() });
        }
        client.worker_register(name, spec).await?;
        info!(worker = name, "registered the worker");
        return Ok(());
    };

    // The CPUs and the memory are also filled in if the record has none.
    let mut fields = options.fields.clone();
    for (field, recorded) in [(CPUS, record.cpus.into()), (MEMORY, record.memory_bytes)] {
        if recorded == 0 && !fields.iter().any(|named| named == field) {
            fields.push(field.into());
        }
    }
    fields.retain(|field| differs(field, &record, &spec));

    info!(worker = name, ?fields, "updating the existing worker");
    match record.identity.clone() {
        Some(known) if known == *identity => {}
        Some(known) if known.is_same_machine(identity) => {
            client.worker_update(name, spec.clone(), vec![IDENTITY.into()]).await?;
        }
        Some(old) if options.is_reinstallation_of(&worker) => {
            // The table checks this itself, but only in the other phases.
            if worker.phase() == v1::WorkerPhase::Unverified && agent_reports(client, name).await? {
                let (worker, address) = (name.into(), record.address);
                return Err(AgentError::OtherMachine { worker, machine: old, address });
            }
            record_reinstallation(client, name, old, identity).await?;
        }
        Some(machine) if options.take_over != TakeOver::IfUnused => {
            let address = record.address;
            return Err(AgentError::OtherMachine { worker: name.into(), machine, address });
        }
        // A machine that is new to the worker gets it only together with its settings.
        _ => {
            fields.push(IDENTITY.into());
            client.worker_update(name, spec, fields).await?;
            return Ok(());
        }
    }

    if fields.is_empty() {
        return Ok(());
    }
    match client.worker_update(name, spec, fields.clone()).await {
        Err(error) if can_work_without(&error) => warn!(
            worker = name,
            %error,
            "cannot update {} of the worker; restart the agent to try again",
            fields.join(", ")
        ),
        answer => {
            answer?;
        }
    }
    Ok(())
}

async fn agent_reports(client: &Client, name: &str) -> Result<bool, ClientError> {
    let request = v1::ListUsageRequest { worker: name.into(), ..Default::default() };
    let usages = client.worker_usage(request).await?.items;
    Ok(usages.iter().any(|usage| usage.agent_reports))
}

/// Gives the worker to a machine with a new machine id.
///
/// The table refuses another machine while the worker has allocations, and recognises a machine by
/// either of its ids. So the first request records a reboot of the old machine, and the second one
/// the new machine id of that boot.
async fn record_reinstallation(
    client: &Client,
    name: &str,
    old: v1::Identity,
    new: &v1::Identity,
) -> Result<(), ClientError> {
    let rebooted = v1::Identity { machine_id: old.machine_id, ..new.clone() };
    for identity in [rebooted, new.clone()] {
        let spec = v1::WorkerSpec { identity: Some(identity), ..Default::default() };
        client.worker_update(name, spec, vec![IDENTITY.into()]).await?;
    }
    warn!(worker = name, "the machine id has changed; earlier allocations end as after a reboot");
    Ok(())
}

/// Whether the agent can continue without the refused change. It can in these cases:
///
/// - The change would take a port or GPU from an allocation. The reports of this agent are needed
///   to free it.
/// - The change would take ports that another worker manages at the same address.
/// - The cluster is low on disk space.
/// - The change needs an operator, such as that of a label which an operator has set.
fn can_work_without(error: &ClientError) -> bool {
    matches!(error.reason(), Some(Reason::AddressTaken | Reason::LowSpace))
        || error.code() == Some(Code::PermissionDenied)
        || matches!(error, ClientError::Refused(why) if why.is_for(Precondition::WouldLose))
}

/// Returns the identity in the record if another agent took the worker over from `me`, and `None`
/// if the record has no identity or that of `me`. After a restore from a backup, the record may
/// have an earlier boot of this machine; that is not another agent.
pub fn taken_by(record: v1::Worker, me: &v1::Identity) -> Option<v1::Identity> {
    let restored = record.phase() == v1::WorkerPhase::Unverified;
    let was_me = |by: &v1::Identity| by.machine_id == me.machine_id && by.boot_id != me.boot_id;
    let by = record.spec?.identity?;
    let is_own = by.is_same_namespace(me) || (restored && was_me(&by));
    (!is_own).then_some(by)
}

/// Whether the update of this field would change the record.
fn differs(field: &str, record: &v1::WorkerSpec, spec: &v1::WorkerSpec) -> bool {
    match field {
        "address" => record.address != spec.address,
        "labels" => record.labels != spec.labels,
        "ranges" => record.ranges != spec.ranges,
        "reserved" => record.reserved != spec.reserved,
        CPUS => record.cpus != spec.cpus,
        MEMORY => record.memory_bytes != spec.memory_bytes,
        GPUS => record.gpus != spec.gpus,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use portwarden_grpc::testing;
    use portwarden_table as table;

    use super::*;
    use crate::testing::start_node;

    fn identity(machine: &str, boot: &str) -> v1::Identity {
        v1::Identity { machine_id: machine.into(), boot_id: boot.into(), namespace: 1, cookie: 0 }
    }

    fn options(address: &str, fields: &[&str]) -> WorkerOptions {
        let ranges = vec![v1::PortRange { name: "service".into(), first: 2001, last: 2009 }];
        let spec = v1::WorkerSpec { address: address.into(), ranges, ..Default::default() };
        let fields = fields.iter().map(ToString::to_string).collect();
        WorkerOptions { spec, fields, ..WorkerOptions::default() }
    }

    fn record(identity: Option<v1::Identity>) -> v1::WorkerSpec {
        v1::WorkerSpec { address: "h".into(), identity, ..Default::default() }
    }

    async fn worker(client: &Client) -> v1::Worker {
        find(client, "new").await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn new_worker_is_registered_with_the_options_only_once() {
        let (_node, client) = start_node().await;
        let (me, options) = (identity("m", "b"), options("h", &["address", "ranges"]));
        attempt(&client, "new", &options, &me).await.unwrap();
        let first = worker(&client).await;
        attempt(&client, "new", &options, &me).await.unwrap();
        assert_eq!(worker(&client).await.version, first.version);
        let spec = first.spec.unwrap();
        assert_eq!((spec.identity, spec.ranges), (Some(me), options.spec.ranges));
    }

    #[test]
    fn earlier_boot_of_this_machine_in_a_backup_is_not_a_takeover() {
        use v1::WorkerPhase::{Ready, Unverified};
        let me = identity("m", "b2");
        let taken = |phase: v1::WorkerPhase, by: Option<v1::Identity>| {
            let spec = Some(record(by));
            taken_by(v1::Worker { phase: phase.into(), spec, ..Default::default() }, &me)
        };
        assert_eq!(taken(Ready, None), None);
        assert_eq!(taken(Ready, Some(me.clone())), None);
        assert_eq!(taken(Unverified, Some(identity("m", "b1"))), None);
        for (phase, by) in [(Ready, identity("m", "b1")), (Unverified, identity("n", "b1"))] {
            assert_eq!(taken(phase, Some(by.clone())), Some(by));
        }
    }

    #[tokio::test]
    async fn new_worker_requires_an_address() {
        let (_node, client) = start_node().await;
        let error =
            attempt(&client, "new", &options("", &[]), &identity("m", "b")).await.unwrap_err();
        assert!(error.to_string().contains("--address"), "{error}");
    }

    #[tokio::test]
    async fn updating_a_worker_changes_its_identity_and_the_named_fields_only() {
        let (_node, client) = start_node().await;
        client.worker_register("new", record(None)).await.unwrap();
        let (me, options) = (identity("m", "b"), options("other", &["ranges"]));
        attempt(&client, "new", &options, &me).await.unwrap();
        let spec = worker(&client).await.spec.unwrap();
        assert_eq!((spec.identity, spec.ranges), (Some(me), options.spec.ranges));
        assert_eq!(spec.address, "h");
    }

    #[tokio::test]
    async fn detected_amount_does_not_replace_that_of_an_operator() {
        let (_node, client) = start_node().await;
        client.worker_register("new", v1::WorkerSpec { cpus: 4, ..record(None) }).await.unwrap();
        let mut options = options("", &[]);
        options.default_to(Capacity { cpus: 7, memory_bytes: 9 });
        attempt(&client, "new", &options, &identity("m", "b")).await.unwrap();
        let spec = worker(&client).await.spec.unwrap();
        assert_eq!((spec.cpus, spec.memory_bytes), (4, 9));
    }

    #[tokio::test]
    async fn agent_continues_if_its_ranges_would_overlap_at_an_advertised_address() {
        let (_node, client) = start_node().await;
        let (me, options) = (identity("m", "b"), options("", &["ranges"]));
        let behind_router = |address: &str, identity, ranges| v1::WorkerSpec {
            address: address.into(),
            advertise_address: "203.0.113.5".into(),
            identity,
            ranges,
            ..Default::default()
        };
        let other = behind_router("10.0.0.1", None, options.spec.ranges.clone());
        client.worker_register("other", other).await.unwrap();
        let own = behind_router("10.0.0.2", Some(me.clone()), Vec::new());
        client.worker_register("new", own).await.unwrap();

        attempt(&client, "new", &options, &me).await.unwrap();
        assert_eq!(worker(&client).await.spec.unwrap().ranges, []);
    }

    /// The allocation `b` holds a port outside the ranges of the options.
    #[tokio::test]
    async fn new_boot_is_registered_even_if_the_other_fields_are_refused() {
        let (node, client) = start_node().await;
        let (old, new) = (identity("m", "b1"), identity("m", "b2"));
        let watched = v1::WorkerSpec { identity: Some(old.clone()), ..testing::spec() };
        client.worker_register("w", watched.clone()).await.unwrap();
        client.allocate(vec![testing::claim("b")]).await.unwrap();
        let options = options("h", &["ranges"]);
        let elsewhere = identity("other", "b");
        let with_take_over = WorkerOptions { take_over: TakeOver::IfUnused, ..options.clone() };
        let refused = attempt(&client, "w", &with_take_over, &elsewhere).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("is held"), "{refused}");
        let error = attempt(&client, "w", &options, &new).await.unwrap_err();
        let AgentError::Call(ClientError::Refused(refused)) = &error else { panic!("{error}") };
        assert!(refused.is_for(Precondition::AgentReports), "{error}");
        assert_eq!(
            refused.details.retry_info().unwrap().retry_delay,
            Some(std::time::Duration::from_secs(30))
        );
        let (phase, by) = (table::WorkerPhase::Lost, table::Actor::Leader(node.leader()));
        let lost = table::Command::SetWorkerPhase { name: "w".parse().unwrap(), phase, by };
        node.apply(lost).await;
        attempt(&client, "w", &options, &new).await.unwrap();
        let spec = client.worker_get("w", None).await.unwrap().worker.unwrap().spec.unwrap();
        assert_eq!((spec.identity, spec.ranges), (Some(new), watched.ranges));
    }

    #[tokio::test]
    async fn worker_of_another_machine_requires_take_over() {
        let (node, client) = start_node().await;
        attempt(&client, "new", &options("h", &[]), &identity("other", "b1")).await.unwrap();
        let (phase, by) = (table::WorkerPhase::Lost, table::Actor::Leader(node.leader()));
        node.apply(table::Command::SetWorkerPhase { name: "new".parse().unwrap(), phase, by })
            .await;
        let me = identity("m", "b");
        let error = attempt(&client, "new", &options("", &[]), &me).await.unwrap_err();
        assert!(error.to_string().contains("machine other"), "{error}");
        let options = WorkerOptions { take_over: TakeOver::IfUnused, ..options("", &[]) };
        attempt(&client, "new", &options, &me).await.unwrap();
        assert_eq!(worker(&client).await.spec.unwrap().identity, Some(me));
    }

    #[tokio::test]
    async fn reinstalled_machine_gets_a_silent_worker_at_its_address_with_the_allocations() {
        let (node, client) = start_node().await;
        let (old, new) = (identity("old", "b1"), identity("new", "b2"));
        let watched = v1::WorkerSpec { identity: Some(old.clone()), ..testing::spec() };
        client.worker_register("w", watched.clone()).await.unwrap();
        client.allocate(vec![testing::claim("b")]).await.unwrap();
        let at = |address| WorkerOptions {
            take_over: TakeOver::AtOwnAddress,
            ..options(address, &["address"])
        };
        let recorded = async || find(&client, "w").await.unwrap().unwrap().spec.unwrap().identity;

        let error = attempt(&client, "w", &at(&watched.address), &new).await.unwrap_err();
        let AgentError::Call(ClientError::Refused(refused)) = &error else { panic!("{error}") };
        assert!(refused.is_for(Precondition::AgentReports), "{error}");

        let (phase, by) = (table::WorkerPhase::Lost, table::Actor::Leader(node.leader()));
        node.apply(table::Command::SetWorkerPhase { name: "w".parse().unwrap(), phase, by }).await;
        let error = attempt(&client, "w", &at("elsewhere"), &new).await.unwrap_err();
        assert!(matches!(error, AgentError::OtherMachine { .. }), "{error}");
        let at_loopback = WorkerOptions { take_over: TakeOver::AtLoopback, ..at(&watched.address) };
        let error = attempt(&client, "w", &at_loopback, &new).await.unwrap_err();
        assert!(matches!(error, AgentError::OtherMachine { .. }), "{error}");
        assert_eq!(recorded().await, Some(old));

        attempt(&client, "w", &at(&watched.address), &new).await.unwrap();
        assert_eq!(recorded().await, Some(new));
    }
}
