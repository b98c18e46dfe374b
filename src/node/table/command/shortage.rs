//! The reasons why a claim does not fit, and their messages.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use itertools::Itertools as _;

use crate::limits::{PLACEMENT_CANDIDATES_MAX, PLACEMENT_PORTS_MAX, PLACEMENT_STEPS_MAX};
use crate::state::port_pool::PortUnavailable;
use crate::state::worker::Worker;
use crate::values::counted_resources::Counted;
use crate::values::formatting::{after_colon, number_of, rounded_size};
use crate::values::gpu_filter::GpuKind;
use crate::values::names::{InstanceName, Port, RangeName, WorkerName};
use crate::values::worker_spec::WorkerSpec;

/// The advice for a GPU on which the agent has left no memory for shares.
pub(crate) const UNSHAREABLE_ADVICE: &str =
    "request it whole, or check its compute mode with `portwarden doctor`";

/// The reason why a claim could not be placed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    #[error("worker {worker} {lack}")]
    OnWorker { worker: WorkerName, lack: Lack },
    /// No worker that the selector matches can serve the claim. The search is bounded: it tried
    /// `looked_at` of the `candidates`.
    #[error(
        "{}{}{}",
        describe_selection(*.looked_at, *.candidates, *.not_ready, .reasons),
        .example.as_ref().map_or_else(String::new, |example| format!("; {example}")),
        .has.as_ref().map_or_else(String::new, |has| format!("; the cluster has {has}"))
    )]
    OnSelection {
        looked_at: u64,
        candidates: u64,
        /// Workers of the whole cluster that are not `Ready`. They are not candidates.
        not_ready: u64,
        /// For each missing resource, the number of workers that lack it. The most frequent comes
        /// first, and equally frequent ones are in the order of [`LackKind`].
        reasons: Vec<(LackKind, u64)>,
        /// The first worker with the most frequent reason. Its message has the requested and the
        /// free amounts.
        example: Option<Box<Shortage>>,
        /// The GPUs of the cluster, if their models or sizes matter to the claim.
        has: Option<Box<Inventory>>,
    },
    /// A limit has ended the search, so the request may fit nevertheless.
    #[error(
        "the search ended at its limit of {limit}, so the request may still fit; narrow it with a \
         selector or name the workers. So far, {found}"
    )]
    Unfinished { limit: SearchLimit, found: Box<Shortage> },
}

/// A limit that ends a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SearchLimit {
    #[error("{PLACEMENT_CANDIDATES_MAX} workers")]
    Workers,
    #[error("{PLACEMENT_PORTS_MAX} ports")]
    Ports,
    #[error("{PLACEMENT_STEPS_MAX} steps")]
    Steps,
}

/// How many kinds of GPUs a message names.
pub(crate) const KINDS_SHOWN: usize = 16;

/// The GPUs that exist. They are counted only if the message is shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inventory {
    Worker(Arc<WorkerSpec>),
    /// The number of GPUs of each kind.
    Cluster(Arc<OrdMap<GpuKind, u64>>),
}

impl Inventory {
    pub(crate) fn of(worker: &Worker) -> Inventory {
        Inventory::Worker(worker.spec.clone())
    }
}

impl fmt::Display for Inventory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut kinds = match self {
            Inventory::Worker(spec) => {
                let kinds = spec.gpu_kinds().sorted().dedup_with_count();
                kinds.map(|(count, kind)| format!("{count} × {kind}")).collect_vec()
            }
            Inventory::Cluster(kinds) => {
                let kinds = kinds.iter().take(KINDS_SHOWN + 1);
                kinds.map(|(kind, count)| format!("{count} × {kind}")).collect()
            }
        };
        if kinds.len() > KINDS_SHOWN {
            kinds.truncate(KINDS_SHOWN);
            kinds.push("and more".into());
        }
        if kinds.is_empty() { f.write_str("no GPUs") } else { f.write_str(&kinds.join(", ")) }
    }
}

/// The reason why a claim does not fit on one worker. The text continues a sentence that begins
/// with "worker w1".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Lack {
    #[error("has another claim of this gang, which requests distinct workers")]
    SameWorker,
    #[error("is excluded by the claim")]
    Excluded,
    #[error("cannot grant GPU {0}, which the claim excludes")]
    GpuExcluded(u32),
    #[error("has no port range")]
    NoRanges,
    #[error("has no port range {0}")]
    NoRange(RangeName),
    #[error("cannot grant port {port}, which is {}", describe_taken(.taken))]
    Port { port: Port, taken: PortUnavailable },
    #[error(
        "has {} in range {range}; {wanted} requested ({held} held{}; {quarantined} quarantined; \
         {reserved} reserved{})",
        number_of(u64::from(*.free), "free port"), by(.holders), describe_closing(*.closing)
    )]
    Ports {
        range: RangeName,
        wanted: u32,
        free: u32,
        held: u32,
        quarantined: u32,
        reserved: u32,
        /// Released ports that the worker's agent has not seen closed yet.
        closing: u32,
        /// Some of the allocations that hold the ports.
        holders: Vec<InstanceName>,
    },
    #[error(
        "has {} in range {range}, at most {longest} contiguous; {wanted} contiguous requested{}",
        number_of(u64::from(*.free), "free port"),
        if .longest_once_closed > .longest {
            format!(" ({longest_once_closed} contiguous once its released ports are seen closed)")
        } else {
            String::new()
        }
    )]
    Contiguous {
        range: RangeName,
        wanted: u32,
        longest: u32,
        /// The longest run once all closing ports are free.
        longest_once_closed: u32,
        free: u32,
    },
    #[error("has no GPU {0}")]
    NoGpu(u32),
    #[error(
        "has {} of {} free on GPU {index}; {} requested{}",
        rounded_size(*.free_bytes),
        rounded_size(*.memory_bytes),
        rounded_size(*.wanted_bytes),
        in_use_by(.holders)
    )]
    GpuMemory {
        index: u32,
        wanted_bytes: u64,
        free_bytes: u64,
        memory_bytes: u64,
        holders: Vec<InstanceName>,
    },
    #[error("cannot grant GPU {index}, which is quarantined{}", after_colon(.reason))]
    GpuQuarantined { index: u32, reason: String },
    #[error("cannot share GPU {index}, which reports no memory size: request it whole (exclusive)")]
    GpuSizeUnknown { index: u32 },
    #[error("cannot share GPU {index}: {UNSHAREABLE_ADVICE}")]
    GpuUnshareable { index: u32 },
    #[error("cannot grant GPU {index} exclusively{}", in_use_by(.holders))]
    GpuBusy { index: u32, holders: Vec<InstanceName> },
    #[error(
        "{}{}{}",
        describe_gpus(*.wanted, *.fitting, *.total, *.wanted_bytes, *.most_free_bytes, .holders),
        describe_quarantined(*.quarantined),
        .has.as_ref().map_or_else(String::new, |has| {
            format!("; the request accepts only some of its {has}")
        })
    )]
    Gpus {
        wanted: u32,
        /// The memory that is requested on each GPU; 0 for whole GPUs.
        wanted_bytes: u64,
        fitting: u32,
        total: u32,
        quarantined: u32,
        /// The GPUs of the worker, if the request does not accept all of them.
        has: Option<Box<Inventory>>,
        most_free_bytes: u64,
        /// Some of the allocations that hold the GPUs.
        holders: Vec<InstanceName>,
    },
    #[error(
        "has {} that the request accepts; {wanted} requested; it has {has}",
        number_of(u64::from(*.suitable), "GPU")
    )]
    GpuModel { wanted: u32, suitable: u32, has: Inventory },
    #[error("cannot grant GPU {index}, which is of another model or size; it has {has}")]
    GpuUnsuitable { index: u32, has: Inventory },
    #[error(
        "has {fitting} GPUs that can serve this request, but NVLink does not connect {wanted} of \
         them"
    )]
    GpuLinks { wanted: u32, fitting: u32 },
    #[error("{}; {} requested", describe_counted(*.kind, *.free, *.total), .kind.format(*.wanted))]
    Counted { kind: Counted, wanted: u64, free: u64, total: u64 },
}

/// The kind of a [`Lack`], without its details, so that workers can be counted by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LackKind {
    Labels,
    NoRange,
    PortTaken,
    Ports,
    Contiguous,
    NoGpu,
    GpuMemory,
    GpuBusy,
    Gpus,
    /// Enough ports were released, but the worker's agent has not seen them closed yet.
    Closing,
    GpuQuarantined,
    GpuSizeUnknown,
    Memory,
    GpuModel,
    GpuLinks,
    SameWorker,
    Excluded,
    Cpus,
}

impl LackKind {
    /// A stable name for programs.
    pub fn name(self) -> &'static str {
        self.name_and_text().0
    }

    pub fn text(self) -> &'static str {
        self.name_and_text().1
    }

    fn name_and_text(self) -> (&'static str, &'static str) {
        match self {
            LackKind::SameWorker => {
                ("same_worker", "the gang needs distinct workers, and already has a claim")
            }
            LackKind::Labels => ("labels", "the labels do not match"),
            LackKind::NoRange => ("range", "there is no such port range"),
            LackKind::PortTaken => ("port", "the port is not free"),
            LackKind::Ports => ("ports", "too few free ports"),
            LackKind::Contiguous => ("band", "too few contiguous free ports"),
            LackKind::NoGpu => ("gpu", "there is no such GPU"),
            LackKind::GpuMemory => ("gpu_memory", "too little free GPU memory"),
            LackKind::GpuBusy => ("idle_gpu", "the GPU is in use"),
            LackKind::Gpus => ("gpus", "too few suitable GPUs"),
            LackKind::Closing => ("closing", "released ports not seen closed yet"),
            LackKind::GpuQuarantined => ("gpu_quarantined", "the GPU is quarantined"),
            LackKind::GpuSizeUnknown => {
                ("gpu_size_unknown", "the GPU reports no memory size and can only be held whole")
            }
            LackKind::Cpus => ("cpus", "too few free CPUs"),
            LackKind::Memory => ("memory", "too little free host memory"),
            LackKind::GpuModel => ("gpu_model", "too few GPUs of an accepted model and size"),
            LackKind::GpuLinks => ("gpu_links", "too few free GPUs with NVLink"),
            LackKind::Excluded => ("excluded", "the claim excludes the worker or the GPU"),
        }
    }
}

impl Lack {
    /// Some of the allocations that hold the missing ports or GPUs.
    pub fn holders(&self) -> &[InstanceName] {
        match self {
            Lack::Port { taken: PortUnavailable::Held(holder), .. } => std::slice::from_ref(holder),
            Lack::Ports { holders, .. }
            | Lack::GpuMemory { holders, .. }
            | Lack::GpuBusy { holders, .. }
            | Lack::Gpus { holders, .. } => holders,
            Lack::SameWorker
            | Lack::Excluded
            | Lack::GpuExcluded(_)
            | Lack::NoRanges
            | Lack::NoRange(_)
            | Lack::Port { .. }
            | Lack::Contiguous { .. }
            | Lack::NoGpu(_)
            | Lack::GpuQuarantined { .. }
            | Lack::GpuSizeUnknown { .. }
            | Lack::GpuModel { .. }
            | Lack::GpuUnsuitable { .. }
            | Lack::GpuUnshareable { .. }
            | Lack::GpuLinks { .. }
            | Lack::Counted { .. } => &[],
        }
    }

    /// Whether the shortage is transient: it ends soon after the worker's agent has seen the
    /// released ports closed.
    pub fn is_temporary(&self) -> bool {
        match self {
            Lack::Port { taken, .. } => {
                matches!(taken, PortUnavailable::Closing | PortUnavailable::Kept(_))
            }
            Lack::Ports { wanted, free, closing, .. } => free + closing >= *wanted,
            Lack::Contiguous { wanted, longest_once_closed, .. } => longest_once_closed >= wanted,
            _ => false,
        }
    }

    /// Whether the worker would also lack this if it were idle.
    pub fn is_permanent(&self) -> bool {
        match self {
            Lack::Excluded
            | Lack::GpuExcluded(_)
            | Lack::NoRanges
            | Lack::NoRange(_)
            | Lack::NoGpu(_)
            | Lack::GpuSizeUnknown { .. }
            | Lack::GpuModel { .. }
            | Lack::GpuUnshareable { .. }
            | Lack::GpuUnsuitable { .. } => true,
            Lack::Ports { wanted, free, held, quarantined, closing, .. } => {
                *wanted > free + held + quarantined + closing
            }
            Lack::Gpus { wanted, total, .. } => wanted > total,
            Lack::Counted { wanted, total, .. } => wanted > total,
            Lack::GpuMemory { wanted_bytes, memory_bytes, .. } => wanted_bytes > memory_bytes,
            _ => false,
        }
    }

    pub fn kind(&self) -> LackKind {
        match self {
            _ if self.is_temporary() => LackKind::Closing,
            Lack::SameWorker => LackKind::SameWorker,
            Lack::Excluded | Lack::GpuExcluded(_) => LackKind::Excluded,
            Lack::NoRanges | Lack::NoRange(_) => LackKind::NoRange,
            Lack::Port { .. } => LackKind::PortTaken,
            Lack::Ports { .. } => LackKind::Ports,
            Lack::Contiguous { .. } => LackKind::Contiguous,
            Lack::NoGpu(_) => LackKind::NoGpu,
            Lack::GpuMemory { .. } | Lack::GpuUnshareable { .. } => LackKind::GpuMemory,
            Lack::GpuBusy { .. } => LackKind::GpuBusy,
            Lack::Gpus { .. } => LackKind::Gpus,
            Lack::GpuQuarantined { .. } => LackKind::GpuQuarantined,
            Lack::GpuSizeUnknown { .. } => LackKind::GpuSizeUnknown,
            Lack::Counted { kind: Counted::Cpus, .. } => LackKind::Cpus,
            Lack::Counted { kind: Counted::Memory, .. } => LackKind::Memory,
            Lack::GpuModel { .. } | Lack::GpuUnsuitable { .. } => LackKind::GpuModel,
            Lack::GpuLinks { .. } => LackKind::GpuLinks,
        }
    }
}

impl Shortage {
    /// Whether the shortage is transient, as in [`Lack::is_temporary`], on at least one worker.
    pub fn is_temporary(&self) -> bool {
        match self {
            Shortage::OnWorker { lack, .. } => lack.is_temporary(),
            Shortage::OnSelection { reasons, .. } => {
                reasons.iter().any(|(kind, _)| *kind == LackKind::Closing)
            }
            Shortage::Unfinished { found, .. } => found.is_temporary(),
        }
    }

    /// The worker that the message names, if it has too few GPUs or lacks the requested one.
    pub fn worker_short_of_gpus(&self) -> Option<&WorkerName> {
        match self {
            Shortage::OnWorker { worker, lack } => {
                matches!(lack, Lack::NoGpu(_) | Lack::Gpus { .. } | Lack::GpuModel { .. })
                    .then_some(worker)
            }
            Shortage::OnSelection { example, .. } => example.as_ref()?.worker_short_of_gpus(),
            Shortage::Unfinished { found, .. } => found.worker_short_of_gpus(),
        }
    }

    /// Records the limit that has ended the search, if there is one.
    pub(crate) fn ended_by(self, limit: Option<SearchLimit>) -> Shortage {
        match (limit, self) {
            (None, shortage) | (_, shortage @ Shortage::Unfinished { .. }) => shortage,
            (Some(limit), found) => Shortage::Unfinished { limit, found: Box::new(found) },
        }
    }
}

fn describe_closing(closing: u32) -> String {
    match closing {
        0 => String::new(),
        _ => format!("; {closing} released and not seen closed yet"),
    }
}

fn describe_counted(kind: Counted, free: u64, total: u64) -> String {
    let flag = match kind {
        Counted::Cpus => "--cpus",
        Counted::Memory => "--memory",
    };
    match total {
        0 => format!("has no {} to reserve (see {flag} of the worker)", kind.noun()),
        _ => format!("has {} of {} {} free", kind.format(free), kind.format(total), kind.noun()),
    }
}

fn describe_quarantined(gpus: u32) -> String {
    if gpus == 0 { String::new() } else { format!("; {gpus} quarantined") }
}

fn describe_gpus(
    wanted: u32,
    fitting: u32,
    total: u32,
    wanted_bytes: u64,
    most_free_bytes: u64,
    holders: &[InstanceName],
) -> String {
    let gpus = number_of(total.into(), "GPU");
    let memory = match wanted_bytes {
        0 => String::new(),
        bytes if bytes <= most_free_bytes => {
            format!(" with {} each", rounded_size(bytes))
        }
        bytes => format!(
            " with {} each; at most {} are free on one GPU",
            rounded_size(bytes),
            rounded_size(most_free_bytes)
        ),
    };

    match total {
        0 => "has no GPUs".into(),
        _ if total < wanted => format!("has {gpus}; {wanted} requested"),
        _ => format!(
            "has {gpus}, of which {fitting} can serve this request; {wanted} requested{memory}{}",
            in_use_by(holders)
        ),
    }
}

pub(super) fn describe_taken(taken: &PortUnavailable) -> String {
    match taken {
        PortUnavailable::Held(holder) => format!("held by {holder}"),
        PortUnavailable::Quarantined(reason) if reason.is_empty() => "quarantined".into(),
        PortUnavailable::Quarantined(reason) => format!("quarantined ({reason})"),
        PortUnavailable::Reserved => "reserved".into(),
        PortUnavailable::Closing => {
            "released, but not seen closed by the worker's agent yet".into()
        }
        PortUnavailable::Kept(name) => {
            format!("kept for {name} until shortly after the worker's agent has seen it closed")
        }
        PortUnavailable::Unmanaged => "in none of the worker's ranges".into(),
        PortUnavailable::OutOf(range) => format!("not in range {range}"),
    }
}

fn describe_selection(
    looked_at: u64,
    candidates: u64,
    not_ready: u64,
    reasons: &[(LackKind, u64)],
) -> String {
    let mut text = match looked_at {
        0 if candidates > 0 => "no worker was tried".into(),
        0 => "no ready worker matches the selector".into(),
        1 => "1 worker was tried".into(),
        _ if looked_at < candidates => {
            format!("{looked_at} of {candidates} candidate workers were tried")
        }
        _ => format!("{looked_at} workers were tried"),
    };

    let reasons = reasons.iter().map(|(kind, n)| format!("{} on {n}", kind.text())).join(", ");
    if !reasons.is_empty() {
        text = format!("{text}: {reasons}");
    }

    match not_ready {
        0 => text,
        1 => format!("{text}; 1 worker of the cluster is not ready"),
        _ => format!("{text}; {not_ready} workers of the cluster are not ready"),
    }
}

/// How many holders a refusal names. The `holders` lists have at most one name more, which shows
/// that there are more holders.
pub(crate) const HOLDERS_SHOWN: usize = 5;

fn list(names: &[InstanceName]) -> String {
    let shown: Vec<_> = names.iter().take(HOLDERS_SHOWN).map(InstanceName::as_str).collect();
    let more = if names.len() > HOLDERS_SHOWN { " and more" } else { "" };
    shown.join(", ") + more
}

/// Formats ` by a, b` for use after "held"; empty if there are no names.
fn by(names: &[InstanceName]) -> String {
    if names.is_empty() { String::new() } else { format!(" by {}", list(names)) }
}

/// Formats ` (in use by a, b)` for the end of a message; empty if there are no names.
fn in_use_by(names: &[InstanceName]) -> String {
    if names.is_empty() { String::new() } else { format!(" (in use by {})", list(names)) }
}

/// The first few different names, as a refusal lists them.
pub(crate) fn first_names<'a>(names: impl Iterator<Item = &'a InstanceName>) -> Vec<InstanceName> {
    let mut some = Vec::new();
    for name in names.dedup() {
        if !some.contains(name) {
            some.push(name.clone());
        }
        if some.len() > HOLDERS_SHOWN {
            break;
        }
    }
    some
}
