//! The order of the queue and the reason for each wait, as users see them. `apply` does not use
//! this file.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;

use crate::command::shortage::{HOLDERS_SHOWN, UNSHAREABLE_ADVICE};
use crate::limits::PLACEMENT_CANDIDATES_MAX;
use crate::placement::budget::Budget;
use crate::placement::candidates::Order;
use crate::placement::claimant::{QueueSearch, Rank};
use crate::placement::queue_search::could_serve;
use crate::placement::worker_copies::{candidates_for, usable_gpus};
use crate::state::State;
use crate::state::addresses::Site;
use crate::state::kept_places::KeptPlace;
use crate::state::worker::{Gpu, Worker, WorkerPhase};
use crate::values::allocation::{Allocation, HeldGpu};
use crate::values::claim::{Claim, GpuChoice};
use crate::values::counted_resources::Counted;
use crate::values::formatting::after_colon;
use crate::values::names::{InstanceName, Millis, WorkerName};
use crate::values::owner::Owner;
use crate::values::place::Place;
use crate::values::quota::Excess;
use crate::values::request::{OrderKey, Request, Standing, Status};
use crate::values::vacancy::Vacancy;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// The owner has an earlier request with the same shape.
    Behind(Arc<Request>),
    Quota(Excess),
    /// The request waits for these busy resources, which it has reserved or would reserve. It
    /// starts earlier if it fits elsewhere.
    Resources(Vec<Busy>),
    /// Like `Resources`, but an owner with fewer GPUs can get them first.
    Yields {
        busy: Vec<Busy>,
        to: Owner,
        /// The time until the request goes first, whatever its owner holds.
        first_in: Millis,
    },
    /// The resources that the request needs are reserved for this other request.
    Reserved {
        head: Arc<Request>,
        /// The longest time limit with which the request would start now.
        backfill: Option<Millis>,
        /// The request would start now if it were preemptible.
        is_lent: bool,
    },
    /// The request would start now, if no place were kept for a restart.
    Restart(Arc<Vacancy>),
    /// This allocation of the request's slot is about to end, and to leave its place to it.
    Outgoing(Arc<Allocation>),
    /// The workers or GPUs that could serve the request are quarantined, removed or not ready. The
    /// value is an example of a worker that is not ready.
    Unavailable(Option<Arc<Worker>>),
    /// The request could run on this ready worker, but a quarantine or a desktop withholds the GPU
    /// with this index.
    GpuWithheld(Arc<Worker>, u32),
    /// The ports that the request needs are in use in this range of another worker.
    PortsShared(Site),
    /// The request fits, and `Dispatch` has not reached it yet.
    Turn,
}

/// The part of a claim's place that is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Busy {
    pub worker: WorkerName,
    /// The busy GPUs that the claim could use. It needs `missing_gpus` of them.
    pub gpus: Vec<u32>,
    pub missing_gpus: usize,
    pub ports: Vec<u16>,
    /// The counted resource that is missing, if all GPUs and ports are free.
    pub counted: Option<Counted>,
    pub holders: Vec<Arc<Allocation>>,
    /// Another worker that could serve the claim.
    pub alternative: Option<Arc<Worker>>,
    /// The time until enough holders have reached their time limits. `None` if too few have one.
    pub free_in: Option<Millis>,
}

impl State {
    /// The requests in the order in which they would start if all competed for the same resources.
    /// Takes O(n log n).
    pub fn queue_order(&self) -> Vec<Arc<Request>> {
        // For each owner and priority: the order key of its oldest request, and its requests and
        // their GPUs so far.
        let mut owners = BTreeMap::new();
        let keyed = self.requests().map(|request| {
            let order_key @ OrderKey { preemptible, priority_gap, .. } = request.order_key();
            let (first, round, gpus) = owners
                .entry((preemptible, priority_gap, &request.owner))
                .or_insert((order_key, 0, 0));

            let standing = if self.queue.is_head(request) {
                request.standing
            } else {
                self.standing_of_new(&request.owner, &request.claims, request.options())
            };
            let standing = match standing {
                Standing::Holds(held) => Standing::Holds(held + *gpus),
                other => other,
            };

            *gpus += request.gpu_count();
            *round += 1;
            ((preemptible, priority_gap, standing, *round, first.turn, first.arrived), request)
        });

        keyed.sorted_by_key(|(key, _)| *key).map(|(_, request)| request.clone()).collect()
    }

    /// Explains why a request waits. This may update the index of free capacity, so it must be
    /// called on a copy of the table.
    pub fn wait_reason(&mut self, request: &Request) -> WaitReason {
        // The caller may have the request from an earlier revision.
        let Some((request, shape)) = self.queue.requests.get(&request.arrived).cloned() else {
            return WaitReason::Turn;
        };

        if let Some(outgoing) = self.outgoing_for(&request) {
            return WaitReason::Outgoing(outgoing.clone());
        }

        let head = self.queue.head_of_line(shape, &request.owner);
        let order_key =
            OrderKey { standing: head.unwrap_or(&request).standing, ..request.order_key() };
        let excess =
            self.without_vacancies_for(&request).excess(&request.owner, &request.claims, order_key);
        if let Some(excess) = excess {
            return WaitReason::Quota(excess);
        }
        if let Some(head) = head.filter(|head| head.arrived != request.arrived) {
            return WaitReason::Behind(head.clone());
        }

        self.refresh_free_index();
        let search = QueueSearch::of(self, &request);
        let own = request.reservation().map(|reservation| reservation.places.clone());
        if let Some(vacancy) = vacancy_in_the_way(search) {
            return WaitReason::Restart(vacancy);
        }
        if own.is_none()
            && let Some(reason) = reserved_now(search)
        {
            return reason;
        }

        // Any other obstacle lasts longer than a vacancy.
        let search = QueueSearch { rank: Rank::AboveAll, ..search };
        let unhindered = QueueSearch { order_key: OrderKey::default(), ..search };
        let (places, is_own) = match own.or_else(|| possible_places(search)) {
            Some(places) => (places, true),
            None => match possible_places(unhindered) {
                Some(places) => (places, false),
                None => return self.why_unavailable(&request),
            },
        };

        let budget = &mut Budget::default();
        let busy = request
            .claims
            .iter()
            .zip(&places)
            .filter_map(|(claim, at)| self.busy(search, claim, at, budget));
        let busy = busy.collect_vec();
        let mut denied = places.iter().flat_map(|place| search.denied_on(&place.worker, budget));
        match denied.find_map(KeptPlace::head) {
            Some(ahead) if busy.is_empty() || !is_own => {
                WaitReason::Reserved { head: ahead.clone(), backfill: None, is_lent: false }
            }
            _ if busy.is_empty() => WaitReason::Turn,
            _ => match self.owner_with_fewer_gpus(&request, &places, &busy) {
                Some(to) => {
                    WaitReason::Yields { busy, to, first_in: self.passed_over_in(&request) }
                }
                None => WaitReason::Resources(busy),
            },
        }
    }

    /// Finds another owner who waits for these places, and is on fewer GPUs than the head's owner.
    /// The end of a job in the way counts, because the order at that moment decides.
    fn owner_with_fewer_gpus(
        &self,
        head: &Request,
        places: &[Place],
        busy: &[Busy],
    ) -> Option<Owner> {
        let Standing::Holds(own @ 1..) = head.standing else { return None };
        let has_fewer = |other: &Request| {
            let Standing::Holds(held) = other.standing else { return false };
            let holders = busy.iter().flat_map(|busy| &busy.holders);
            let jobs = holders.filter(|held| held.owner == other.owner);
            let freed = jobs.map(|held| held.gpus.len() as u64).fold(0, u64::max);
            held.saturating_sub(freed) < own
        };

        let first = OrderKey { preemptible: head.preemptible, ..OrderKey::first_of(head.priority) };
        let heads = self.queue.heads.range(first..).take(PLACEMENT_CANDIDATES_MAX);
        let heads = heads.map(|order_key| self.queue.get(order_key.arrived));
        let mut others = heads
            .take_while(|other| {
                (other.priority, other.preemptible) == (head.priority, head.preemptible)
            })
            .filter(|other| other.owner != head.owner && other.status == Status::Waiting);
        let first = others.find(|other| {
            other.wants_gpus()
                && has_fewer(other)
                && self.can_use(other, places, &mut Budget::default())
        });
        first.map(|other| other.owner.clone())
    }

    /// Explains why a request would not fit even if all holders had ended.
    fn why_unavailable(&self, request: &Request) -> WaitReason {
        let candidates =
            request.claims.iter().filter_map(|c| Some((c, self.alternative(c, None)?)));
        let mut reason = WaitReason::Unavailable(None);
        for (claim, worker) in candidates {
            if worker.phase != WorkerPhase::Ready {
                return WaitReason::Unavailable(Some(worker));
            }
            if !claim.ports.is_empty()
                && let Some(&rival) = self.rivals_of(&worker.name).first()
            {
                reason = WaitReason::PortsShared(rival.clone());
            }

            let Some(wanted) = claim.gpus.as_deref().map(|gpus| &gpus.which) else { continue };
            let is_wanted = |gpu: &&Gpu| match wanted {
                GpuChoice::Indexes(shares) => shares.contains_key(&gpu.index),
                GpuChoice::Count(..) => true,
            };
            let share_bytes = wanted.largest_share_bytes().unwrap_or(0);
            let is_withheld = |gpu: &&Gpu| {
                !worker.is_schedulable(gpu)
                    || (gpu.resident_bytes > 0 && gpu.shareable_bytes() < share_bytes)
            };
            if let Some(gpu) = worker.gpus.iter().filter(is_wanted).find(is_withheld) {
                reason = WaitReason::GpuWithheld(worker.clone(), gpu.index);
            }
        }
        reason
    }

    /// Finds a worker that could serve the claim if it were ready and idle. Workers that are not
    /// ready come first, because an operator may be able to change that.
    fn alternative(&self, claim: &Arc<Claim>, except: Option<&WorkerName>) -> Option<Arc<Worker>> {
        let budget = &mut Budget::default();
        let not_ready_max = if claim.has_selector() { PLACEMENT_CANDIDATES_MAX } else { 0 };
        let not_ready = self.indexes.not_ready.iter().take(not_ready_max);
        let others = candidates_for(self, claim, Order::Installed, budget);
        let names = not_ready.chain(others.take(PLACEMENT_CANDIDATES_MAX));
        let mut workers = names.filter(|name| Some(*name) != except).filter_map(|w| self.worker(w));
        workers.find(|worker| could_serve(self, worker, claim, budget)).cloned()
    }

    fn busy(
        &self,
        search: QueueSearch<'_>,
        claim: &Arc<Claim>,
        place: &Place,
        budget: &mut Budget,
    ) -> Option<Busy> {
        let worker = self.worker(&place.worker)?;
        let lacks = |gpu: &Gpu, wanted: &HeldGpu| !gpu.fits(wanted.share());
        let usable = usable_gpus(worker, claim, &mut Budget::default());
        let denied = search.denied_on(&worker.name, budget);
        let is_open = |gpu: &Gpu| {
            let parts = denied.iter().flat_map(|kept| kept.parts_on(&worker.name));
            worker.is_schedulable(gpu)
                && !parts.flat_map(|part| part.gpus).any(|kept| kept.index == gpu.index)
        };

        // A claim that lacks only CPUs or memory may have reserved the GPU of their holder.
        let is_free =
            |gpu: &Gpu| is_open(gpu) && place.gpus.iter().all(|wanted| !lacks(gpu, wanted));
        let lacks_only_counted = worker.lacking(claim).next().is_some()
            && usable.iter().filter(|gpu| is_free(gpu)).count() >= place.gpus.len();
        let is_missing = |gpu: &Gpu| {
            !lacks_only_counted
                && place.gpus.iter().any(|wanted| wanted.index == gpu.index && lacks(gpu, wanted))
        };
        let missing_gpus = worker.gpus.iter().filter(|gpu| is_missing(gpu)).count();

        // Another busy GPU can replace a missing one, unless an earlier head has reserved it.
        let would_do = |gpu: &Gpu| missing_gpus > 0 && is_open(gpu) && lacks(gpu, &place.gpus[0]);
        let is_spare = |gpu: &Gpu| place.gpus.iter().all(|wanted| wanted.index != gpu.index);
        let gpus =
            usable.into_iter().filter(|gpu| is_missing(gpu) || is_spare(gpu) && would_do(gpu));

        let numbers = place.ports.iter().map(|port| port.number);
        let of_rivals = self.ports_of_rivals(&worker.name);
        let is_taken = |port: u16| worker.pool_of(port).is_none_or(|pool| !pool.is_free(port));
        let ports = numbers.filter(|port| is_taken(*port) || of_rivals.contains(port));
        let (gpus, ports) = (gpus.collect_vec(), ports.collect_vec());
        let counted =
            if gpus.is_empty() && ports.is_empty() { worker.lacking(claim).next() } else { None };

        let holders: Vec<_> = if !gpus.is_empty() || !ports.is_empty() {
            let of_ports = ports.iter().filter_map(|port| worker.pool_of(*port)?.holder(*port));
            let names = gpus.iter().flat_map(|gpu| gpu.holders.keys()).chain(of_ports);
            names.sorted().dedup().filter_map(|name| self.allocation(name)).cloned().collect()
        } else {
            let (kind, all) = (counted?, self.allocations_on(worker, None));
            all.filter(|held| worker.competes_for(kind, claim, &held.claim)).cloned().collect()
        };

        let last_end = |names: &mut dyn Iterator<Item = &InstanceName>| {
            let ends = names.map(|name| self.remaining(self.allocation(name)?));
            ends.collect::<Option<Vec<_>>>()?.into_iter().max()
        };
        let gpu_ends = gpus.iter().filter_map(|gpu| last_end(&mut gpu.holders.keys()));
        let free_in = match missing_gpus {
            1.. if ports.is_empty() => gpu_ends.sorted().nth(missing_gpus - 1),
            _ => last_end(&mut holders.iter().map(|held| held.name())),
        };

        let gpus = gpus.iter().map(|gpu| gpu.index).collect();
        let alternative = self.alternative(claim, Some(&worker.name));
        Some(Busy {
            worker: worker.name.clone(),
            gpus,
            missing_gpus,
            ports,
            counted,
            holders,
            alternative,
            free_in,
        })
    }
}

/// Finds a vacancy or a fallback in the way of a request that would fit now if there were none.
fn vacancy_in_the_way(search: QueueSearch<'_>) -> Option<Arc<Vacancy>> {
    let is_none_kept =
        search.state.vacancies.is_empty() && search.state.indexes.fallbacks.is_empty();
    if is_none_kept || search.fit(None, &mut Budget::default()).is_some() {
        return None;
    }
    let places =
        QueueSearch { rank: Rank::AboveAll, ..search }.fit(None, &mut Budget::default())?;
    obstacles_at(search, &places).find_map(KeptPlace::to_vacancy)
}

fn obstacles_at<'a>(
    search: QueueSearch<'a>,
    places: &[Place],
) -> impl Iterator<Item = KeptPlace<'a>> {
    let claims = search.claims.iter().zip(places);
    claims
        .flat_map(move |(claim, at)| search.obstacles_on(&at.worker, claim, &mut Budget::default()))
}

/// Explains the wait of a request that would fit now without the reservations of others. `None` for
/// any other request.
fn reserved_now(search: QueueSearch<'_>) -> Option<WaitReason> {
    let fit = |search: QueueSearch<'_>| search.fit(None, &mut Budget::default());
    let places = fit(QueueSearch { order_key: OrderKey::default(), ..search })?;
    if fit(search).is_some() {
        return None;
    }

    let head = obstacles_at(search, &places).find_map(KeptPlace::head)?.clone();
    let window = search.state.backfill_window(&head).0;
    // The window shrinks while the user types, so it is rounded down to minutes.
    let time = Some(Millis(window - window % 60_000)).filter(|time| time.0 > 0);
    let backfill = time.filter(|time| fit(QueueSearch { time: Some(*time), ..search }).is_some());
    let preemptible = OrderKey { preemptible: true, ..search.order_key };
    let is_lent =
        fit(QueueSearch { order_key: preemptible, rank: Rank::Preemptible, ..search }).is_some();
    Some(WaitReason::Reserved { head, backfill, is_lent })
}

/// The places that the request would reserve. It counts on overdue holders only if there is no
/// other place.
fn possible_places(search: QueueSearch<'_>) -> Option<Vec<Place>> {
    [false, true].into_iter().find_map(|with_overdue| {
        let names = |claim, budget: &mut _| search.all_candidates(claim, budget);
        let may_end = |held: &Allocation| with_overdue || !held.overdue;
        Some(search.clear(names, may_end, |_| 0, &mut Budget::default())?.places)
    })
}

impl WaitReason {
    /// An estimate of the time until the start, if the holders in the way have time limits. They
    /// can end earlier, and other requests can go first.
    pub fn starts_in(&self) -> Option<Millis> {
        let WaitReason::Resources(all) = self else { return None };
        all.iter().map(|busy| busy.free_in).collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// The reason as a sentence about the request. `now` is the Unix time.
    pub fn sentence(&self, now: Millis) -> String {
        let of = |request: &Request| request.owner.qualify(request.name());
        match self {
            WaitReason::Behind(head) => {
                format!("waits behind {}, which requests the same", of(head))
            }
            WaitReason::Outgoing(held) => {
                format!("waits for the end of {}, which it replaces", held.name())
            }
            WaitReason::Quota(excess) => excess.to_string(),
            WaitReason::Resources(busy) => waits_for(busy, now),
            WaitReason::Yields { busy, to, first_in } => format!(
                "{}; owners with fewer GPUs, such as {}, can pass it until it goes first in {}",
                waits_for(busy, now),
                to.short(),
                age(first_in.0)
            ),
            WaitReason::Reserved { head, backfill, is_lent } => {
                let time = backfill.map(|time| format!("--time {}m", time.0 / 60_000));
                let flags =
                    time.into_iter().chain(is_lent.then(|| "--preemptible".into())).join(" or ");
                let hint = if flags.is_empty() { "" } else { "; would start now with " };
                format!("needs what is reserved for {}{hint}{flags}", of(head))
            }
            WaitReason::Restart(vacancy) => format!("needs what is reserved for {vacancy}"),
            WaitReason::Unavailable(Some(worker)) => format!("waits for {}", with_phase(worker)),
            WaitReason::Unavailable(None) => {
                "waits for a worker: the ports or GPUs that could serve it are quarantined or \
                 removed"
                    .into()
            }
            WaitReason::PortsShared(Site { worker, address, .. }) => {
                format!("waits for ports that worker {worker} has at the same address {address}")
            }
            WaitReason::GpuWithheld(worker, index) => {
                let gpu = worker.gpus.iter().find(|gpu| gpu.index == *index);
                let why = match worker.gpu_quarantine(*index) {
                    Some(quarantine) => {
                        format!("which is quarantined{}", after_colon(&quarantine.reason))
                    }
                    None if gpu.is_some_and(Gpu::is_unshareable) => {
                        format!("which cannot be shared: {UNSHAREABLE_ADVICE}")
                    }
                    None => "on which a desktop uses too much memory for this share".into(),
                };
                format!("waits for GPU {index} of {}, {why}", worker.name)
            }
            WaitReason::Turn => "fits, and is about to be granted".into(),
        }
    }
}

fn waits_for(all: &[Busy], now: Millis) -> String {
    let shown = all.iter().take(HOLDERS_SHOWN).map(|busy| busy.describe(now) + &busy.elsewhere());
    let more = if all.len() > HOLDERS_SHOWN { "; and for more" } else { "" };
    format!("waits for {}{more}", shown.format("; and for "))
}

fn with_phase(worker: &Worker) -> String {
    format!("worker {}, which is {}", worker.name, worker.phase.name())
}

impl Busy {
    fn elsewhere(&self) -> String {
        match &self.alternative {
            None => String::new(),
            Some(worker) if worker.phase == WorkerPhase::Ready => ", or for another worker".into(),
            Some(worker) => format!(", or for {}", with_phase(worker)),
        }
    }

    fn describe(&self, now: Millis) -> String {
        let gpus = numbered("GPU", &self.gpus).map(|gpus| match self.missing_gpus {
            some if some < self.gpus.len() => format!("any {some} of {gpus}"),
            _ => gpus,
        });
        let kinds =
            [gpus, numbered("port", &self.ports), self.counted.map(|kind| kind.noun().into())];
        let what = format!("{} of {}", kinds.into_iter().flatten().join(" and "), self.worker);
        if self.holders.is_empty() {
            return format!("{what}, released but not seen closed yet");
        }

        let holder = |held: &Arc<Allocation>| {
            let remark = match held.stop.as_deref() {
                _ if held.overdue => " (overdue)",
                Some(_) => " (asked to end)",
                None if held.is_leaving() => " (lingering)",
                None => "",
            };
            let age = age(now.0.saturating_sub(held.grant.at.0));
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
