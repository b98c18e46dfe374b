//! The ports of a claim on one worker.

use std::cmp::Reverse;

use super::budget::{Budget, PORT_STEPS, SCANNED_PORTS_PER_STEP};
use crate::command::shortage::{Lack, first_names};
use crate::state::port_pool::{Pool, PortUnavailable};
use crate::state::worker::Worker;
use crate::values::allocation::{HeldPort, HeldPorts};
use crate::values::claim::{Claim, PortRequest, Ports};
use crate::values::names::InstanceName;

/// If the claim has a single request for any ports, and its pool has enough free ones, returns the
/// position of that pool and the number of ports.
pub(super) fn counted_ports(worker: &Worker, claim: &Claim) -> Option<(usize, u32)> {
    let [PortRequest { range, ports: Ports::Count(count), .. }] = claim.ports.as_slice() else {
        return None;
    };
    let at = worker.pools.iter().position(|pool| range.as_ref().is_none_or(|r| *r == pool.name))?;
    (worker.pools[at].free_count() >= *count).then_some((at, *count))
}

/// The number of ports that the search for contiguous ports may examine on a worker.
pub(super) fn ports_to_examine(worker: &Worker, claim: &Claim) -> u64 {
    let contiguous = claim.ports.iter().filter(|ask| matches!(ask.ports, Ports::Contiguous(_)));
    let pools = contiguous.filter_map(|ask| match &ask.range {
        Some(range) => worker.pool(range),
        None => worker.pools.first(),
    });
    pools.map(|pool| u64::from(pool.managed_count())).sum()
}

/// Takes the ports of all requests of some claims from a worker, and returns those of each claim.
///
/// Each request sees what earlier ones took (field failures nomad-9506, nomad-16410). Requests with
/// the least choice come first: specific ports, then contiguous ports, then any ports. So no
/// request takes a port that another one needs. Among several claims, longer runs of contiguous
/// ports come first.
///
/// If a port is missing, the worker is left half changed, so the caller passes a copy.
pub(super) fn take_all_ports(
    worker: &mut Worker,
    claims: &[&Claim],
    budget: &mut Budget,
) -> Result<Vec<HeldPorts>, Lack> {
    let mut requests = Vec::new();
    for (owner, claim) in claims.iter().enumerate() {
        let scanned = ports_to_examine(worker, claim);
        budget.spend(claim.port_count() * PORT_STEPS + scanned / SCANNED_PORTS_PER_STEP);
        requests.extend(claim.ports.iter().enumerate().map(|(i, request)| (owner, i, request)));
    }
    requests.sort_by_key(|(_, _, request)| match request.ports {
        Ports::Specific(..) => (0, None),
        Ports::Contiguous(count) => (1, (claims.len() > 1).then_some(Reverse(count))),
        Ports::Count(_) => (2, None),
    });

    let mut ports = vec![HeldPorts::new(); claims.len()];
    for (owner, i, request) in requests {
        take_ports(worker, &claims[owner].name, i as u16, request, &mut ports[owner])?;
    }

    for ports in &mut ports {
        ports.sort_by_key(|port| port.request);
        ports.shrink_to_fit();
    }
    Ok(ports)
}

/// Takes the next `count` ports of a pool that has enough free ones, and appends them to `out`.
pub(super) fn take_any_ports(
    pool: &mut Pool,
    holder: &InstanceName,
    request: u16,
    count: u32,
    out: &mut HeldPorts,
) {
    let range = pool.name.clone();
    let numbers = std::iter::from_fn(|| pool.take_next(holder)).take(count as usize);
    out.extend(numbers.map(|number| HeldPort { request, range: range.clone(), number }));
}

/// Takes the ports of one request and appends them to `out`. Contiguous ports are in ascending
/// order.
pub(crate) fn take_ports(
    worker: &mut Worker,
    holder: &InstanceName,
    index: u16,
    request: &PortRequest,
    out: &mut HeldPorts,
) -> Result<(), Lack> {
    let pool = pool_for(worker, request)?;
    let range = pool.name.clone();
    let mut hold = |number| {
        out.push(HeldPort { request: index, range: range.clone(), number });
    };

    match request.ports {
        Ports::Specific(first, count) => {
            for port in first.run_of(count) {
                let number = port.get();
                if let Some(taken) = pool.taken(number) {
                    return Err(Lack::Port { port, taken });
                }
                pool.take(number, holder);
                hold(number);
            }
        }
        Ports::Count(count) => {
            if pool.free_count() < count {
                return Err(ports_lack(pool, count));
            }
            take_any_ports(pool, holder, index, count, out);
        }
        Ports::Contiguous(count) => {
            if pool.free_count() < count && pool.closing_count() == 0 {
                return Err(ports_lack(pool, count));
            }
            let Some(first) = pool.take_contiguous(count, holder) else {
                return Err(Lack::Contiguous {
                    range,
                    wanted: count,
                    longest: pool.longest_run(),
                    longest_once_closed: pool.longest_run_once_closed(),
                    free: pool.free_count(),
                });
            };
            (first..=first + (count - 1) as u16).for_each(hold);
        }
    }
    Ok(())
}

/// The pool that serves a port request: the named range, the range with the specific port, or the
/// first range.
fn pool_for<'a>(worker: &'a mut Worker, request: &PortRequest) -> Result<&'a mut Pool, Lack> {
    match (&request.range, request.ports) {
        (Some(range), _) => worker
            .pools
            .iter_mut()
            .find(|p| p.name == *range)
            .ok_or_else(|| Lack::NoRange(range.clone())),
        (None, Ports::Specific(port, _)) => worker
            .pool_of_mut(port.get())
            .ok_or(Lack::Port { port, taken: PortUnavailable::Unmanaged }),
        (None, _) => worker.pools.first_mut().ok_or(Lack::NoRanges),
    }
}

fn ports_lack(pool: &Pool, wanted: u32) -> Lack {
    Lack::Ports {
        range: pool.name.clone(),
        wanted,
        free: pool.free_count(),
        held: pool.held_count(),
        quarantined: pool.quarantined_count(),
        reserved: pool.reserved_count(),
        closing: pool.closing_count(),
        holders: first_names(pool.holders().map(|(_, name)| name)),
    }
}
