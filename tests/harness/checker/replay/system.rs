//! Commands that the leader proposes automatically: ticks, deadlines, expired leases, lost workers,
//! evidence of agents. The history does not contain them, so the replay derives candidates from
//! watch events, or from the state of the table.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_proto::v1;
use portwarden_table::{
    Actor, Command, InstanceName, Leader, LeaseId, Millis, Port, ReclaimReason, Revision, Sizing,
    State, Token, Worker, WorkerName, WorkerPhase,
};

use crate::history::Header;

/// The commands of the leader that may have caused these watch events.
pub fn system_commands_for(state: &State, events: &[v1::WatchEvent]) -> Vec<Command> {
    let mut commands = idle_stops(events);
    for event in events {
        if event.r#type == "tick" {
            commands.push(tick(state, Millis(event.clock_ms).since(state.clock().now)));
        }
        if let Some(name) =
            event.allocation.as_ref().and_then(|a| InstanceName::parse(&a.name).ok())
        {
            commands.extend(unconfirmed(state, &name));
            if event.r#type == "overdue" {
                commands.extend(overdue(state, &name));
            }
            if event.r#type == "seen_open" {
                commands.extend(seen_open(state, &name));
            }
            commands.extend(gone(state, &name, &event.reason));
            commands.extend(loopback(state, &name, event));
            commands.extend(notice(&name, event));
        }
        if event.r#type == "lease_ended"
            && let Some(lease) = &event.lease
        {
            commands.push(Command::ExpireLease { id: LeaseId(lease.id), under: Leader::default() });
        }
        if event.r#type == "worker"
            && let Some(worker) = &event.worker
        {
            commands.extend(phases(&worker.name));
            commands.extend(quarantines(state, worker));
            let marked = worker.gpus.iter().filter(|gpu| gpu.foreign_use);
            commands.extend(foreign_use(&worker.name, marked.map(|gpu| gpu.index).collect()));
        }
    }
    commands
}

/// All commands that the leader may propose in this state, for a revision without watch events.
/// Reclaims on evidence and notices are left out, because their text is unknown. The length of a
/// tick is a guess, which the next delivered tick corrects.
pub fn possible_system_commands(state: &State) -> Vec<Command> {
    let leases = state.leases_after(None).map(|lease| lease.id);
    let mut commands: Vec<_> =
        leases.map(|id| Command::ExpireLease { id, under: Leader::default() }).collect();
    commands.extend(state.in_phase_reserved().filter_map(|held| unconfirmed(state, held.name())));
    commands.extend(state.leaving().filter_map(|held| overdue(state, held.name())));
    for worker in state.workers_after(None) {
        if worker.has_agent() {
            commands.extend(phases(worker.name.as_str()));
        }
        let suspects = worker.pools.iter().flat_map(|pool| pool.quarantines());
        commands.extend(suspects.filter_map(|(number, _)| {
            lift(worker.name.as_str(), vec![u32::from(number)], state.revision)
        }));
    }
    commands.extend(state.tick_interval().map(|interval| tick(state, interval)));
    commands
}

/// The command that stores the size of a new cluster. `None` if the nodes were started without a
/// size, or if the table already has one.
pub fn initial_sizing(header: &Header, state: &State) -> Option<Command> {
    if state.sizing().is_some() {
        return None;
    }
    let size = header.initial_size?;
    let sizing = Sizing { voters: size.voters, replace_after: Millis(size.replace_after_ms) };
    Some(Command::SetSizing { sizing, initial: true })
}

fn tick(state: &State, elapsed: Millis) -> Command {
    Command::Tick { from: state.clock().now, elapsed, under: Leader::default() }
}

/// The command that sets the notice in a watch event.
fn notice(name: &InstanceName, event: &v1::WatchEvent) -> Option<Command> {
    if event.r#type != "updated" {
        return None;
    }
    let seen = event.allocation.as_ref()?;
    let (token, text) = (Token(seen.token), seen.notice.clone());
    Some(Command::SetNotice { name: name.clone(), token, text, under: Leader::default() })
}

/// The commands that stop the allocations in these events as idle, one for each request in them.
fn idle_stops(events: &[v1::WatchEvent]) -> Vec<Command> {
    let stopping = events.iter().filter(|event| event.r#type == "stopping");
    let idle: Vec<_> = stopping
        .filter_map(|event| event.allocation.as_ref())
        .filter_map(|held| Some((InstanceName::parse(&held.name).ok()?, Token(held.token))))
        .collect();
    if idle.is_empty() {
        return Vec::new();
    }

    let requests = events.iter().filter_map(|event| event.waiting.as_ref()?.names.first());
    let requests = requests.flat_map(|name| InstanceName::parse(name));
    let stop =
        |request| Command::StopIdle { request, idle: idle.clone(), under: Leader::default() };
    requests.map(stop).collect()
}

/// The command that reclaims an allocation whose confirmation deadline has passed.
fn unconfirmed(state: &State, name: &InstanceName) -> Option<Command> {
    let held = state.allocation(name)?;
    let (token, version, ground) = (held.token, held.version, ReclaimReason::Unconfirmed);
    let (name, under) = (name.clone(), Leader::default());
    Some(Command::Reclaim { name, token, version, ground, under })
}

/// The command that marks an allocation which has not ended in time.
fn overdue(state: &State, name: &InstanceName) -> Option<Command> {
    let token = state.allocation(name)?.token;
    Some(Command::MarkOverdue { name: name.clone(), token, under: Leader::default() })
}

/// The command that records that the agent has seen a port of an allocation in use.
fn seen_open(state: &State, name: &InstanceName) -> Option<Command> {
    let held = state.allocation(name)?;
    let (token, version) = (held.token, held.version);
    Some(Command::MarkSeenOpen { name: name.clone(), token, version, under: Leader::default() })
}

/// The command with which an agent has recorded the loopback ports in a watch event.
fn loopback(state: &State, name: &InstanceName, event: &v1::WatchEvent) -> Option<Command> {
    if event.r#type != "loopback" {
        return None;
    }
    let seen = event.allocation.as_ref()?;
    let ports = seen.loopback_ports.iter().filter_map(|n| Port::new("port", (*n).into()).ok());
    let token = state.allocation(name)?.token;
    Some(Command::SetLoopbackPorts { name: name.clone(), token, ports: ports.collect() })
}

/// The command that reclaims an allocation on evidence, with the reason from the watch event.
fn gone(state: &State, name: &InstanceName, reason: &str) -> Option<Command> {
    let reason = reason.strip_prefix("reclaimed: ")?.to_string();
    let held = state.allocation(name)?;
    let identity = state.worker(&held.worker)?.spec.identity.clone()?;
    let ground = ReclaimReason::Gone { identity, seen: state.revision, reason };
    let (token, version) = (held.token, held.version);
    Some(Command::Reclaim { name: name.clone(), token, version, ground, under: Leader::default() })
}

/// The phase changes that the leader makes automatically: a silent worker is lost, and ready again
/// later.
fn phases(worker: &str) -> Vec<Command> {
    let Ok(name) = WorkerName::parse(worker) else { return Vec::new() };
    let by = Actor::Leader(Leader::default());
    let to = |phase| Command::SetWorkerPhase { name: name.clone(), phase, by };
    vec![to(WorkerPhase::Lost), to(WorkerPhase::Ready)]
}

/// The command that marks exactly these GPUs as used by foreign processes.
fn foreign_use(worker: &str, gpus: Vec<u32>) -> Option<Command> {
    let worker = WorkerName::parse(worker).ok()?;
    Some(Command::MarkForeignUse { worker, gpus, under: Leader::default() })
}

/// The quarantines that the leader may have added or lifted, so that the worker equals the one in
/// the watch event.
fn quarantines(state: &State, seen: &v1::Worker) -> Vec<Command> {
    let Some(worker) = WorkerName::parse(&seen.name).ok().and_then(|name| state.worker(&name))
    else {
        return Vec::new();
    };
    let before: BTreeSet<u32> = worker
        .pools
        .iter()
        .flat_map(|pool| pool.quarantines())
        .map(|(number, _)| number.into())
        .collect();
    let after: BTreeMap<u32, &str> = seen
        .ranges
        .iter()
        .flat_map(|range| &range.quarantined)
        .map(|port| (port.number, port.reason.as_str()))
        .collect();
    let lifted = before.iter().copied().filter(|number| !after.contains_key(number));
    let lifted = lifted.chain(closed(worker, seen, &after)).collect();
    let new: Vec<_> = after.iter().filter(|(number, _)| !before.contains(number)).collect();
    let quarantined = new.first().map(|(_, reason)| Command::Quarantine {
        worker: worker.name.clone(),
        ports: new.iter().filter_map(|(n, _)| Port::new("port", u64::from(**n)).ok()).collect(),
        reason: reason.to_string(),
        by: Actor::Leader(Leader::default()),
    });
    lift(&seen.name, lifted, state.revision).into_iter().chain(quarantined).collect()
}

/// Closing ports that the leader has lifted, in ascending order. In the watch event they are free,
/// or newly seen closed.
fn closed(worker: &Worker, seen: &v1::Worker, quarantined: &BTreeMap<u32, &str>) -> Vec<u32> {
    let left: BTreeSet<u32> = seen.ranges.iter().flat_map(|r| &r.closing).copied().collect();
    let kept: BTreeSet<u32> = seen.ranges.iter().flat_map(|r| &r.kept).copied().collect();
    let before = worker.pools.iter().flat_map(|pool| {
        pool.closing().map(|(number, _)| (u32::from(number), pool.is_seen_closed(number)))
    });
    let is_lifted = |(number, was_kept): &(u32, bool)| {
        if left.contains(number) {
            kept.contains(number) && !was_kept
        } else {
            !quarantined.contains_key(number)
        }
    };
    before.filter(is_lifted).map(|(number, _)| number).collect()
}

/// The command that lifts the quarantine of these ports; `None` without ports.
fn lift(worker: &str, ports: Vec<u32>, seen: Revision) -> Option<Command> {
    let worker = WorkerName::parse(worker).ok()?;
    let ports: Vec<_> =
        ports.iter().filter_map(|n| Port::new("port", u64::from(*n)).ok()).collect();
    let by = Actor::Leader(Leader::default());
    (!ports.is_empty()).then_some(Command::LiftQuarantine { worker, ports, by, seen })
}
