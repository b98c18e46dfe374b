//! Rules for a port that a process outside the table uses: its holder reports the conflict, and
//! gets another port.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools as _;

use super::change::{Change, PORTS_PER_UNIT};
use super::confirm::{check_version, repeats};
use crate::command::arguments::{InstanceReport, ReleaseFacts};
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::command::shortage::Lack;
use crate::levels::GUARDS_LEVEL;
use crate::limits::{CONFLICTS_PER_ALLOCATION_MAX, CONFLICTS_PER_RANGE_DIVISOR, SWAPS_MAX};
use crate::placement::ports::take_ports;
use crate::state::port_pool::{Pool, Quarantine, Source};
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::{
    Allocation, ChangeKind, HeldPort, HeldPorts, LastChange, Observations, PortConflicts,
    ReleaseReason, Replacement,
};
use crate::values::claim::{PortRequest, Ports};
use crate::values::holder::Holder;
use crate::values::invalid::Invalid;
use crate::values::lifecycle::{Cause, Lifecycle, StopCause};
use crate::values::names::{InstanceName, Port, Revision, Token};

impl Change<'_> {
    /// Quarantines a port that is in use by a process outside the table, and gives the allocation
    /// another port of the same range. The allocation becomes `Reserved` again, because the
    /// instance has to start on the new port. If no port is left, the allocation ends as with a
    /// release, or with `or_keep` nothing changes.
    ///
    /// The ports in `also_in_use` are avoided, but not quarantined ([`replace_avoiding`]). If too
    /// few other ports are free, a holder that cannot keep its port gets a listed one, because the
    /// list may be outdated.
    pub(crate) fn report_conflict(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        port: Port,
        or_keep: bool,
        also_in_use: &[Port],
    ) -> Result<Outcome, Refusal> {
        let held = self.changeable_allocation(name, token)?;
        let number = port.get();
        let swapped = ChangeKind::Swapped { port: number };
        let last_from = held.last_change.as_ref().map_or(Revision(0), |last| last.from);
        if repeats(&held, if version.0 == 0 { last_from } else { version }, &swapped)
            && !held.ports.iter().any(|p| p.number == number)
        {
            return Ok(Outcome::Swapped(held));
        }

        let from = check_version(&held, version)?;
        if !held.ports.iter().any(|p| p.number == number) {
            return Err(Refusal::PortNotHeld { name: name.clone(), port });
        }
        if held.extensions.has_final_ports.is_some() {
            let limit = "no rank whose ports are final, because the other ranks may use them";
            return Err(Invalid::new("name", name, limit).into());
        }

        let mut worker = self.worker_of(&held)?;
        // The table may be wrong about the free ports of such a worker, so it grants none there.
        if matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified) {
            let (worker, phase) = (worker.name, worker.phase);
            return Err(Refusal::WorkerNotReady { worker, phase });
        }

        let reason = format!("conflict reported by {name}");
        if let Some(pool) = worker.pool_of_mut(number) {
            let source = Source::Conflict;
            pool.quarantine(number, Quarantine { reason, source, since: self.revision });
        }
        worker.version = self.revision;

        let closing = worker.has_agent().then_some(self.revision);
        let listed: BTreeSet<u16> = also_in_use.iter().map(|port| port.get()).collect();
        // A replacement must not be a port that a waiting request has reserved, or that another
        // worker has at the same address. So these count as held during the search.
        let mut withheld = self.state.ports_of_reservations(&held.worker);
        withheld.extend(self.state.ports_of_rivals(&held.worker));
        withheld.retain(|&reserved| worker.take_port(name, reserved));
        // The search takes and frees each listed, withheld or held port at most once.
        self.work += 2 * (listed.len() + withheld.len() + held.ports.len()) as u64 / PORTS_PER_UNIT;
        let moved = match replace_avoiding(&mut worker, &held, number, &listed, closing) {
            Ok(ports) => Ok(ports),
            Err(reason) if or_keep => return Ok(Outcome::NotSwapped { allocation: held, reason }),
            Err(_) => replace_ports(&mut worker, &held, number, &BTreeSet::new(), closing),
        };
        // A lingering allocation keeps the reported port, so the changes of the worker are dropped.
        if let Err(reason) = &moved
            && self.linger_after_conflict(&held, reason)?
        {
            let allocation = self.allocation_with_token(name, token)?;
            return Ok(Outcome::Reclaimed { allocation, reason: reason.clone() });
        }
        for reserved in withheld {
            worker.free_port(name, reserved, None);
        }

        if let Some(pool) = worker.pool_of_mut(number)
            && exceeds_budget(&held, pool)
        {
            match closing {
                Some(since) => pool.mark_closing(number, since),
                None => drop(pool.lift(number)),
            }
        }
        self.state.put_worker(worker);

        let outcome = match moved {
            Ok(ports) => self.swap(&held, ports, LastChange { from, kind: swapped }),
            Err(reason) => {
                let cause = Cause::Conflict;
                let why = ReleaseReason::Reclaimed { cause, reason: reason.clone() };
                self.free(&held, why, false);
                Outcome::Reclaimed { allocation: held.clone(), reason }
            }
        };
        self.events.push(Event::Worker(self.worker(&held.worker)?));
        Ok(outcome)
    }

    /// Lets an allocation without a replacement linger, if its program may still use its GPUs.
    /// Returns false if it can be freed.
    fn linger_after_conflict(
        &mut self,
        held: &Arc<Allocation>,
        reason: &str,
    ) -> Result<bool, Refusal> {
        let report = implied_report(held);
        if self.outlasts_release(held, report)? {
            self.release(held.name(), &ReleaseFacts::by_holder(held.token))?;
            return Ok(true);
        }

        // The program has no handle. The cause tells the leader that a port in use is no sign of
        // it.
        let needs_evidence = self.state.feature_level >= GUARDS_LEVEL
            && report == InstanceReport::Unstated
            && self.outlasts_release(held, InstanceReport::MayRun)?;
        if needs_evidence {
            let marked = self.marked(held, StopCause::Released, "").map(Arc::new);
            self.linger_or_free(marked.as_ref().unwrap_or(held), Cause::Conflict, reason.into())?;
        }
        Ok(needs_evidence)
    }

    /// Stores an allocation with the ports that it has after a conflict. Its instance has to start
    /// again.
    fn swap(&mut self, held: &Allocation, ports: HeldPorts, change: LastChange) -> Outcome {
        Outcome::Swapped(self.put_changed_allocation(Allocation {
            conflicts: PortConflicts {
                swaps: held.conflicts.swaps + 1,
                replaced: self.replacements(held, &ports),
            },
            ports,
            lifecycle: Lifecycle::Reserved { lease: held.lease() },
            observed: Observations {
                seen_open: false,
                loopback_ports: Box::default(),
                ..held.observed
            },
            unhealthy: None,
            overdue: held.overdue && held.stop.is_some(),
            last_change: Some(change),
            ..Allocation::clone(held)
        }))
    }

    /// Returns the replacements of an allocation, including those that give it these ports. A block
    /// has only one.
    fn replacements(&self, held: &Allocation, ports: &[HeldPort]) -> Box<[Replacement]> {
        let is_block = |port: &HeldPort| {
            matches!(held.claim.ports[usize::from(port.request)].ports, Ports::Contiguous(_))
        };
        let moved = (0..).zip(&held.ports).filter(|(at, old)| ports[usize::from(*at)] != **old);
        let latest = moved
            .dedup_by(|(_, a), (_, b)| a.request == b.request && is_block(a))
            .map(|(position, old)| Replacement { position, number: old.number, at: self.at });
        held.conflicts.replaced.iter().copied().chain(latest).collect()
    }
}

/// `run` reports a conflict only while no program runs. A scheduler can do so at any time, also for
/// a handover.
fn implied_report(held: &Allocation) -> InstanceReport {
    match held.claim.holder {
        Holder::Run(_) | Holder::Job(_) => InstanceReport::Ended { exit_code: None },
        Holder::Scheduler | Holder::Handover | Holder::Hold => InstanceReport::Unstated,
    }
}

/// Like [`replace_ports`], but grants no listed port. After an error, the worker is unchanged.
///
/// The listed ports that are free go to the end of the queue of freed ports, so later grants avoid
/// them too. For example, a worker without an agent has the ports 40000 to 40005, and the
/// allocation has the first two:
///
/// ```text
/// reported  listed               new ports     next grants
/// 40000     40001, 40002, 40004  40003, 40005  40001, 40002, 40004
/// ```
fn replace_avoiding(
    worker: &mut Worker,
    held: &Allocation,
    reported: u16,
    listed: &BTreeSet<u16>,
    closing: Option<Revision>,
) -> Result<HeldPorts, String> {
    let mut copy = worker.clone();
    // The allocation holds the listed ports during the search, so that the search cannot find them.
    for &number in listed {
        copy.take_port(held.name(), number);
    }

    let ports = replace_ports(&mut copy, held, reported, listed, closing)?;
    let [old, new] = [&held.ports, &ports]
        .map(|ports| ports.iter().map(|port| port.number).collect::<BTreeSet<_>>());
    for number in listed.difference(&new) {
        let closing = if old.contains(number) { closing } else { None };
        copy.free_port(held.name(), *number, closing);
    }

    *worker = copy;
    Ok(ports)
}

/// Replaces the reported port, which is quarantined already, and the listed ports of the
/// allocation. Returns all ports that the allocation has then, or why one of them has no
/// replacement. The caller must free the listed ports.
///
/// - A port of a counted request is replaced alone.
/// - Contiguous ports move as one block.
/// - A port that was requested by its number has no replacement. That is an error only for the
///   reported one.
///
/// With `closing`, the ports that the allocation loses are closing from that revision on.
fn replace_ports(
    worker: &mut Worker,
    held: &Allocation,
    reported: u16,
    listed: &BTreeSet<u16>,
    closing: Option<Revision>,
) -> Result<HeldPorts, String> {
    if held.conflicts.swaps >= SWAPS_MAX {
        return Err(format!("port {reported} is in use, after {SWAPS_MAX} swaps"));
    }

    // The history records each replacement. To limit their number, only the reported port moves
    // after many of them.
    let may_move_listed = held.conflicts.replaced.len() < SWAPS_MAX as usize;
    let is_in_use = |port: &HeldPort| {
        port.number == reported || may_move_listed && listed.contains(&port.number)
    };

    let mut ports = held.ports.clone();
    for of_request in ports.chunk_by_mut(|a, b| a.request == b.request) {
        let Some(HeldPort { request, range, .. }) =
            of_request.iter().find(|port| is_in_use(port)).cloned()
        else {
            continue;
        };

        let asked = &held.claim.ports[usize::from(request)];
        let mut moved: Vec<_> = of_request.iter_mut().collect();
        let wanted = match asked.ports {
            Ports::Specific(..) if moved.iter().all(|port| port.number != reported) => continue,
            Ports::Specific(..) => {
                return Err(format!("port {reported} is in use, and was asked for by number"));
            }
            Ports::Count(_) => {
                moved.retain(|port| is_in_use(port));
                Ports::Count(moved.len() as u32)
            }
            block @ Ports::Contiguous(_) => block,
        };

        // The old block is freed first, so that the new block may overlap with the old one.
        for port in moved.iter().filter(|port| !listed.contains(&port.number)) {
            worker.free_port(held.name(), port.number, None);
        }
        // A request without a range means the worker's first one, which may have changed since the
        // grant.
        let wanted = PortRequest { range: Some(range), ports: wanted, ..asked.clone() };
        let mut given = HeldPorts::with_capacity(moved.len());
        let taken = take_ports(worker, held.name(), request, &wanted, &mut given);

        for port in &moved {
            if let Some(since) = closing
                && let Some(pool) = worker.pool_of_mut(port.number)
                && pool.is_free(port.number)
            {
                pool.mark_closing(port.number, since);
            }
        }

        taken
            .map_err(|lack| format!("port {reported} is in use, and {}", no_replacement(&lack)))?;
        for (old, new) in moved.into_iter().zip(given) {
            *old = new;
        }
    }
    Ok(ports)
}

/// Describes why there is no replacement for a port. The text becomes part of the table, so all
/// replicas must produce the same one. For this reason it does not use the text of [`Lack`], which
/// may change with every version.
fn no_replacement(lack: &Lack) -> String {
    match lack {
        Lack::Ports { range, wanted: 1, .. } => {
            format!("range {range} has no other free port")
        }
        Lack::Ports { range, wanted, .. } | Lack::Contiguous { range, wanted, .. } => {
            format!("range {range} has no other {wanted} contiguous free ports")
        }
        Lack::NoRange(range) => format!("it has no range {range}"),
        // A replacement is requested by count and with a range, so no other kind occurs.
        _ => "there is no other".into(),
    }
}

/// Whether holders have reported too many conflicts, including the current one. If so, the reported
/// port is replaced but not quarantined. Otherwise one faulty client could take all ports of a
/// worker out of use.
fn exceeds_budget(held: &Allocation, pool: &Pool) -> bool {
    let reported = pool.quarantines().filter(|(_, q)| q.source == Source::Conflict).count() as u32;
    let most = (pool.managed_count() / CONFLICTS_PER_RANGE_DIVISOR).max(1);
    held.conflicts.swaps >= CONFLICTS_PER_ALLOCATION_MAX || reported > most
}
