//! The order of the queue and the reason for each wait, as users see them. `apply` does not use this file.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;

use super::quota::Excess;
use super::request::{Rank, Request};
use super::search::Search;
use crate::allocation::Allocation;
use crate::claim::Claim;
use crate::name::{Millis, WorkerName};
use crate::place::{Budget, Place};
use crate::shortage::HOLDERS_SHOWN;
use crate::state::State;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// The owner has an earlier request with the same shape.
    Behind(Arc<Request>),
    Quota(Excess),
    /// The request has reserved these resources, or would. It also starts if others become free.
    Resources(Vec<Busy>),
    /// The resources that the request needs are reserved for this one.
    Reserved(Arc<Request>),
    /// The workers or GPUs that could serve the request are not ready, are quarantined, or were removed.
    Unavailable,
    /// The request fits, and `Dispatch` has not reached it yet.
    Turn,
}

/// The part of a claim's place that is in use. Without GPUs and ports, this is host memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Busy {
    pub worker: WorkerName,
    pub gpus: Vec<u32>,
    pub ports: Vec<u16>,
    pub holders: Vec<Arc<Allocation>>,
}

impl State {
    /// The requests in the order in which they would start if all competed for the same resources. Takes O(n log n).
    pub fn queue_order(&self) -> Vec<Arc<Request>> {
        // For each owner and priority: the rank of its oldest request, and the number of its requests so far.
        let mut owners = BTreeMap::new();
        let keyed = self.requests().map(|request| {
            let rank @ Rank { preemptible, tier, .. } = request.rank();
            let (first, round) =
                owners.entry((preemptible, tier, &request.owner)).or_insert((rank, 0));
            *round += 1;
            ((preemptible, tier, *round, *first), request)
        });
        keyed.sorted_by_key(|(key, _)| *key).map(|(_, request)| request.clone()).collect()
    }

    /// Explains why a request waits. This may update the index of free capacity, so it must be called on a
    /// copy of the table.
    pub fn wait_reason(&mut self, request: &Request) -> WaitReason {
        // The caller may have the request from an earlier revision.
        let Some((request, shape)) = self.queue.requests.get(&request.arrived).cloned() else {
            return WaitReason::Turn;
        };
        if let Some(excess) = self.excess(&request.owner, &request.claims, request.rank()) {
            return WaitReason::Quota(excess);
        }
        let head = self.queue.head_of_line(shape, &request.owner);
        if let Some(head) = head.filter(|head| head.arrived != request.arrived) {
            return WaitReason::Behind(head.clone());
        }
        self.refresh_free_index();
        let search = Search::of(self, &request);
        let own = request.reservation().map(|reservation| reservation.places.clone());
        let unhindered = Search { rank: Rank::default(), ..search };
        let (places, is_own) = match own.or_else(|| possible_places(search)) {
            Some(places) => (places, true),
            None => match possible_places(unhindered) {
                Some(places) => (places, false),
                None => return WaitReason::Unavailable,
            },
        };
        let busy =
            request.claims.iter().zip(&places).filter_map(|(claim, at)| self.busy(claim, at));
        let busy = busy.collect_vec();
        match places.iter().flat_map(|place| search.ahead_on(&place.worker)).next() {
            Some(ahead) if busy.is_empty() || !is_own => WaitReason::Reserved(ahead.clone()),
            _ if busy.is_empty() => WaitReason::Turn,
            _ => WaitReason::Resources(busy),
        }
    }

    fn busy(&self, claim: &Claim, place: &Place) -> Option<Busy> {
        let worker = self.worker(&place.worker)?;
        let gpus = worker.gpus.iter().filter(|gpu| {
            place.gpus.iter().any(|wanted| wanted.index == gpu.index && !gpu.fits(wanted.share()))
        });
        let numbers = place.ports.iter().map(|port| port.number);
        let ports = numbers.filter(|port| worker.pool_of(*port).is_none_or(|p| !p.is_free(*port)));
        let (gpus, ports) = (gpus.collect_vec(), ports.collect_vec());
        let holders = if !gpus.is_empty() || !ports.is_empty() {
            let of_ports = ports.iter().filter_map(|port| worker.pool_of(*port)?.holder(*port));
            let names = gpus.iter().flat_map(|gpu| gpu.holders.keys()).chain(of_ports);
            names.sorted().dedup().filter_map(|name| self.allocation(name)).cloned().collect()
        } else if claim.memory_bytes > worker.free_memory_bytes() {
            let all = self.allocations_on(worker, None);
            all.filter(|held| held.claim.memory_bytes > 0).cloned().collect()
        } else {
            return None;
        };
        let gpus = gpus.iter().map(|gpu| gpu.index).collect();
        Some(Busy { worker: worker.name.clone(), gpus, ports, holders })
    }
}

/// The places that the request would reserve. It counts on overdue holders only if there is no other place.
fn possible_places(search: Search<'_>) -> Option<Vec<Place>> {
    [false, true].into_iter().find_map(|with_overdue| {
        let names = |claim, budget: &mut _| search.all_candidates(claim, budget);
        let may_end = |held: &Allocation| with_overdue || !held.overdue;
        Some(search.clear(names, may_end, &mut Budget::new(search.state))?.places)
    })
}

impl WaitReason {
    /// A stable name for programs.
    pub fn kind(&self) -> &'static str {
        match self {
            WaitReason::Behind(_) => "behind",
            WaitReason::Quota(_) => "quota",
            WaitReason::Resources(_) => "resources",
            WaitReason::Reserved(_) => "reserved",
            WaitReason::Unavailable => "unavailable",
            WaitReason::Turn => "turn",
        }
    }

    /// The allocations for whose end the request waits.
    pub fn holders(&self) -> Vec<&Arc<Allocation>> {
        match self {
            WaitReason::Resources(all) => all.iter().flat_map(|busy| &busy.holders).collect(),
            _ => Vec::new(),
        }
    }

    /// The reason as a sentence about the request. `now` is the Unix time.
    pub fn sentence(&self, now: Millis) -> String {
        let of = |request: &Request| request.owner.qualify(request.name());
        match self {
            WaitReason::Behind(head) => format!("waits behind {}, which requests the same", of(head)),
            WaitReason::Quota(excess) => excess.to_string(),
            WaitReason::Resources(all) => {
                let shown = all.iter().take(HOLDERS_SHOWN).map(|busy| busy.describe(now));
                let more = if all.len() > HOLDERS_SHOWN { "; and for more" } else { "" };
                format!("waits for {}{more}", shown.format("; and for "))
            }
            WaitReason::Reserved(head) => format!("needs what is reserved for {}", of(head)),
            WaitReason::Unavailable => {
                "waits for a worker: those that could serve it are not ready, quarantined or removed".into()
            }
            WaitReason::Turn => "fits, and is about to be granted".into(),
        }
    }
}

impl Busy {
    fn describe(&self, now: Millis) -> String {
        let kinds = [numbered("GPU", &self.gpus), numbered("port", &self.ports)];
        let what = kinds.into_iter().flatten().reduce(|gpus, ports| format!("{gpus} and {ports}"));
        let what = format!("{} of {}", what.as_deref().unwrap_or("host memory"), self.worker);
        if self.holders.is_empty() {
            return format!("{what}, released but not seen closed yet");
        }
        let holder = |held: &Arc<Allocation>| {
            let remark = match &held.stop {
                _ if held.overdue => " (overdue)",
                Some(_) => " (asked to end)",
                None if held.is_leaving() => " (lingering)",
                None => "",
            };
            let age = age(now.0.saturating_sub(held.granted_at.0));
            format!("{} for {age}{remark}", held.owner.qualify(held.name()))
        };
        format!("{what}, held by {}", listed(self.holders.iter().map(holder)))
    }
}

/// `GPU 0`, `GPUs 0 and 1`.
fn numbered(what: &str, numbers: &[impl ToString]) -> Option<String> {
    let plural = if numbers.len() > 1 { "s" } else { "" };
    let list = listed(numbers.iter().map(ToString::to_string));
    (!numbers.is_empty()).then(|| format!("{what}{plural} {list}"))
}

/// `a`, `a and b`, `a, b, c, d, e and 3 more`.
fn listed(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(HOLDERS_SHOWN);
    let mut shown = items.take(HOLDERS_SHOWN).collect_vec();
    let last = if more > 0 { format!("{more} more") } else { shown.pop().unwrap_or_default() };
    if shown.is_empty() { last } else { format!("{} and {last}", shown.join(", ")) }
}

fn age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}
