//! The ports of an allocation, and whether a program can bind them on this host.
//!
//! Closed connections stay on a port for about 60 s (TIME_WAIT). `run` deals with them before it
//! starts the program, because it cannot tell afterwards why a program has failed:
//!
//! 1. If the cluster chose the port and has another one, the port is replaced.
//! 2. Else, if a server with SO_REUSEADDR can bind the port, the program starts at once.
//! 3. Else no server can bind the port, and `run` waits (field failure vllm-9737).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use portwarden_client::{Client, StartAttempt};
use portwarden_enforce::VisibleGpus;
use portwarden_enforce::client::wait_for_rules;
use portwarden_probes::probe::{Probe, probe_each};
use portwarden_probes::sockets::{SocketState, loopback_clients, sockets};
use portwarden_proto::v1;
use portwarden_proto::v1::error::Reason;
use portwarden_proto::v1::port_request::Ports;
use portwarden_util::RepeatedWarning;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{JobSpec, RunError};

/// Pause between two probes of a port with closing connections. The kernel has no notification for
/// their end.
const CLOSING_CHECK_PAUSE: Duration = Duration::from_millis(500);

/// A port that the program cannot use, and the reason.
pub struct Conflict {
    pub port: u16,
    pub why: String,
    /// The port only has closing connections, so the allocation keeps it if there is no other.
    pub is_tolerable: bool,
}

impl Conflict {
    /// Logs the conflict, and converts it for [`Client::start_avoiding`].
    pub fn into_attempt<T>(self) -> StartAttempt<T> {
        let Conflict { port, why, is_tolerable } = self;
        info!(port, why, "port is in use; trying the next one");
        if is_tolerable {
            StartAttempt::PrefersOther { port: port.into(), why }
        } else {
            StartAttempt::InUse { port: port.into(), why }
        }
    }
}

/// The result of probing the ports of an allocation by binding them.
#[derive(Default)]
pub struct Probed {
    /// The first port that is in use. The ports after it were not probed.
    pub in_use: Option<Conflict>,
    /// The ports with closing connections, and whether a server with SO_REUSEADDR can bind them.
    pub closing: BTreeMap<u16, bool>,
    /// Whether any port could not be probed.
    pub unknown: bool,
}

/// Probes ports by binding them, one after the other, until one is in use.
///
/// This blocks the main thread, which has nothing else to do while no program runs.
pub fn probe_ports(ports: &[u16]) -> Probed {
    if ports.is_empty() {
        return Probed::default();
    }

    let mut probed = Probed::default();
    for (port, probe) in probe_each(ports) {
        match probe {
            Probe::Free => {}
            Probe::Closing { reusable } => {
                probed.closing.insert(port, reusable);
            }
            Probe::InUse(why) => {
                probed.in_use = Some(Conflict { port, why, is_tolerable: false });
                break;
            }
            Probe::Unknown(why) => {
                warn!(port, why, "cannot determine whether the port is free");
                probed.unknown = true;
            }
        }
    }
    probed
}

/// Lists the loopback ports to which other users have begun to connect, each with the user. An
/// enforced machine checks only the call of `connect`, so a socket from before the grant would
/// reach a private server.
fn early_clients() -> std::io::Result<impl Iterator<Item = (u16, u32)>> {
    let allowed = [0, rustix::process::geteuid().as_raw()];
    Ok(loopback_clients()?.into_iter().filter(move |(_, uid)| !allowed.contains(uid)))
}

/// Finds a port of the allocation that has one of the [`early_clients`].
fn find_early_client(held: &v1::Allocation) -> std::io::Result<Option<Conflict>> {
    let ports = held.port_numbers();
    Ok(early_clients()?.find(|(port, _)| ports.contains(port)).map(|(port, uid)| {
        let why = format!("user {uid} has connected to it before it became private");
        Conflict { port, why, is_tolerable: false }
    }))
}

/// Lists the ports in the ranges of an allocation that have a socket, or an early client if it is
/// private. Closed connections count only `with_closing`.
///
/// The list comes from the kernel, because a probe would bind ports that other programs are about
/// to use.
async fn all_in_use(
    client: &Client,
    held: &v1::Allocation,
    with_closing: bool,
) -> Result<Vec<u32>, RunError> {
    let worker = client.worker_get(&held.worker, None).await?.worker.unwrap_or_default();
    let mut ranges = worker.spec.unwrap_or_default().ranges;
    ranges.retain(|range| held.ports.iter().any(|port| port.range == range.name));
    let numbers =
        |range: &v1::PortRange| Some(range.first.try_into().ok()?..=range.last.try_into().ok()?);
    let ranges: Vec<_> = ranges.iter().filter_map(numbers).collect();
    let mut sockets = sockets(&ranges)?;
    sockets.retain(|socket| with_closing || socket.state != SocketState::Closing);
    let mut ports: BTreeSet<u16> = sockets.iter().map(|socket| socket.port).collect();
    if held.is_private() {
        ports.extend(early_clients()?.map(|(port, _)| port));
        ports.retain(|port| ranges.iter().any(|range| range.contains(port)));
    }
    Ok(ports.into_iter().map(u32::from).collect())
}

/// Like [`all_in_use`], but empty after an error. Without the list, a report still replaces one
/// port.
pub async fn list_in_use(client: &Client, held: &v1::Allocation, with_closing: bool) -> Vec<u32> {
    let listed = all_in_use(client, held, with_closing).await;
    listed.inspect_err(|error| warn!(%error, "cannot list the ports in use")).unwrap_or_default()
}

/// Replaces ports of an allocation until a program could start on all of them.
pub async fn settle(
    client: &Client,
    job: &JobSpec,
    held: &mut v1::Allocation,
) -> Result<(), RunError> {
    let granted = held.clone();
    let in_use = |with_closing| list_in_use(client, &granted, with_closing);
    let mut replaced = Vec::new();
    let settled = client.start_avoiding(granted.clone(), job.retries, in_use, async |current| {
        held.clone_from(current);
        let conflict = prepare_start(client, job, current, &replaced).await?.0.in_use;
        replaced.extend(conflict.as_ref().map(|conflict| conflict.port));
        Ok::<_, RunError>(conflict.map_or(StartAttempt::Started(()), Conflict::into_attempt))
    });
    settled.await?;
    Ok(())
}

/// Like [`prepare`], after the wait for the rules of an enforced machine. Also returns the GPUs
/// that these rules show.
pub async fn prepare_start(
    client: &Client,
    job: &JobSpec,
    held: &v1::Allocation,
    replaced: &[u16],
) -> Result<(Probed, Option<VisibleGpus>), RunError> {
    // The probe of the ports needs the right to bind them.
    let enforced = wait_for_rules(held).await?;
    let mut probed = prepare(client, job, held, replaced).await?;
    if enforced.is_some() && held.is_private() && probed.in_use.is_none() {
        probed.in_use = find_early_client(held)?;
    }
    Ok((probed, enforced))
}

/// Waits until the program can start on its ports, or until one of them must be replaced
/// ([`Probed::in_use`]). `replaced` has the ports that were replaced before.
async fn prepare(
    client: &Client,
    job: &JobSpec,
    held: &v1::Allocation,
    replaced: &[u16],
) -> Result<Probed, RunError> {
    let deadline = Instant::now() + job.grant.retry_timeout();
    let mut waiting = RepeatedWarning::default();
    loop {
        let mut probed = probe_ports(&held.port_numbers());
        if probed.in_use.is_some() {
            return Ok(probed);
        }

        // A port is reported only once. If the allocation still has it, the range has no better
        // one. A hold keeps its ports, so that a restarted service has the same address.
        let may_replace = replaced.len() < job.retries as usize && !held.is_hold();
        for port in probed.closing.keys().copied().filter(|port| !replaced.contains(port)) {
            if may_replace && has_replacement(client, &job.grant.claim, held, port).await {
                let why = "connections of its last user are still closing".into();
                probed.in_use = Some(Conflict { port, why, is_tolerable: true });
                return Ok(probed);
            }
        }

        // Only a port that cannot be bound even with SO_REUSEADDR delays the start.
        let Some((&port, _)) = probed.closing.iter().find(|(_, reusable)| !**reusable) else {
            return Ok(probed);
        };
        if Instant::now() >= deadline {
            return Err(RunError::PortClosing { port, waited: job.grant.retry_timeout() });
        }
        waiting.warn(&format!(
            "old connections of port {port} are still closing, which takes about 60 s after a \
             server without SO_REUSEADDR"
        ));
        sleep(CLOSING_CHECK_PAUSE).await;
    }
}

/// Whether the cluster would grant another port instead of this one now. Another claim can still
/// take that port first. Without the check, a report that cannot succeed would use up one of the
/// retries for real conflicts.
async fn has_replacement(
    client: &Client,
    claim: &v1::Claim,
    held: &v1::Allocation,
    port: u16,
) -> bool {
    let number = u32::from(port);
    let Some(port) = held.ports.iter().find(|port| port.number == number) else { return false };
    if claim.ports.iter().any(|request| request.ports == Some(Ports::Specific(number))) {
        return false;
    }

    // Several requests can be without a name. Then the dry run covers all of them.
    let replacements = claim.ports.iter().filter(|request| request.name == port.name);
    let replacements = replacements.filter_map(|request| match request.ports? {
        Ports::Count(_) => {
            Some(v1::PortRequest { ports: Some(Ports::Count(1)), ..request.clone() })
        }
        Ports::Contiguous(_) => Some(request.clone()),
        Ports::Specific(_) => None,
    });
    let trial = v1::Claim {
        name: format!("{}.dry-run", held.name),
        placement: Some(v1::claim::Placement::Worker(held.worker.clone())),
        ports: replacements.collect(),
        ..v1::Claim::default()
    };

    // Unlike the dry run, a replacement needs neither a free name nor more quota.
    match client.failing_fast().allocate_dry_run(vec![trial]).await {
        Ok(_) => true,
        Err(error) => error.reason() == Some(Reason::NameTaken) || error.is_over_quota(),
    }
}
