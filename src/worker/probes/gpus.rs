//! The GPUs of the host, for all vendors. `nvidia/` and `amd.rs` read them from the drivers.
//!
//! A driver may be loaded after the agent, be replaced, fail for a single GPU, or hang. So each
//! sample queries every GPU on a thread of its own, and waits for [`ANSWER_TIMEOUT`] at most. A GPU
//! is then in one of these states:
//!
//! | state | meaning |
//! |---|---|
//! | answered | its data is from this sample; it may still have a [fault](GpuSeen::fault) |
//! | pending | its query is still running; an [earlier answer](Look::late) may exist |
//! | failed | its query has returned an error, or has been running for [`HANG_TIMEOUT`] |
//! | unsupported | it works, but portwarden cannot offer it |
//!
//! A GPU in MIG mode appears as its slices. The indexes are those of the driver, which follow the
//! PCI bus as with `CUDA_DEVICE_ORDER=PCI_BUS_ID`. Slices have indexes above those of the GPUs
//! ([`slice_index`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use portwarden_enforce::GpuDevices;

use super::call::{Call, CallError};
use super::nvidia::answers::Answers;
use super::nvidia::links::Links;

/// How long one sample waits for the driver.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a GPU may take to answer before it counts as failed. Without persistence mode, each of
/// its 16 queries can take seconds.
pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// Distance between the first slice indexes of two GPUs. It is larger than the number of slices
/// that a GPU can have.
const SLICES_PER_GPU: u32 = 16;

/// The vendors, as `GpuSpec` in types.proto names them.
pub const NVIDIA: &str = "nvidia";
pub const AMD: &str = "amd";

/// A source of the GPUs of a host.
pub trait Gpus: Send + Sync {
    /// Returns `None` without a driver.
    fn look(&self) -> Result<Option<Look>, DriverError>;

    /// Closes the driver and keeps it closed, or allows [`Gpus::look`] to open it again. NVIDIA's
    /// tools can neither reset a GPU nor change its MIG mode while a process has the driver open.
    fn keep_closed(&self, _is_closed: bool) {}
}

/// The reason why a driver as a whole has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DriverError {
    #[error("the driver has not responded yet")]
    Pending,
    /// [`Gpus::keep_closed`] is in effect.
    #[error("the agent has closed the driver")]
    Closed,
    /// No GPU of this vendor works. The reason includes the remedy.
    #[error("{reason}")]
    Failed { vendor: &'static str, reason: String, nvml_code: Option<u32> },
}

/// A sample of the GPUs. All numbers are indexes of the driver.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Look {
    pub gpus: Vec<GpuSeen>,
    /// The error of each failed GPU, with the remedy.
    pub failed: BTreeMap<u32, String>,
    pub pending: BTreeSet<u32>,
    /// The last answers of pending GPUs. A slow GPU never has any others.
    pub late: BTreeMap<u32, LateAnswer>,
    /// The reason for each unsupported GPU.
    pub unsupported: BTreeMap<u32, String>,
    /// The UUIDs of the GPUs that `CUDA_VISIBLE_DEVICES` excludes.
    pub hidden: BTreeSet<String>,
    /// `None` if the links have not been read.
    pub links: Option<Links>,
    /// The version of NVIDIA's driver.
    pub nvidia_version: Option<String>,
    /// The raw answers of NVIDIA's driver, for bug reports.
    pub answers: BTreeMap<u32, Answers>,
}

/// The answer of a GPU to the query of an earlier sample. It shows nothing about later events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LateAnswer {
    pub asked_at: Instant,
    /// The GPU, or its slices.
    pub gpus: Vec<GpuSeen>,
}

impl Look {
    /// Finds a GPU by its UUID, or by its index if the worker's record has no UUID.
    pub fn find(&self, index: u32, uuid: &str) -> Option<&GpuSeen> {
        self.gpus.iter().find(|seen| seen.is(index, uuid))
    }

    /// Treats those late answers as current ones for which `is_valid` returns true.
    pub fn accept_late(&mut self, is_valid: impl Fn(&LateAnswer) -> bool) {
        for (index, late) in self.late.extract_if(.., |_, late| is_valid(late)) {
            self.pending.remove(&index);
            self.gpus.extend(late.gpus);
        }
    }

    /// Adds the GPUs of another driver, with indexes above those that are in use.
    pub(super) fn append(&mut self, other: Look) {
        let answered = self.gpus.iter().map(|gpu| gpu.index);
        let used = answered.chain(self.failed.keys().copied()).chain(self.pending.iter().copied());
        let first = used.max().map_or(0, |last| last + 1);
        let moved = |gpu: GpuSeen| GpuSeen { index: first + gpu.index, ..gpu };
        let moved_key = |(index, why)| (first + index, why);
        self.gpus.extend(other.gpus.into_iter().map(moved));
        self.failed.extend(other.failed.into_iter().map(moved_key));
        self.unsupported.extend(other.unsupported.into_iter().map(moved_key));
        self.pending.extend(other.pending.into_iter().map(|index| first + index));
        for (index, LateAnswer { asked_at, gpus }) in other.late {
            let gpus = gpus.into_iter().map(moved).collect();
            self.late.insert(first + index, LateAnswer { asked_at, gpus });
        }
    }
}

/// A GPU or a MIG slice that answered.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GpuSeen {
    /// [`NVIDIA`] or [`AMD`].
    pub vendor: &'static str,
    pub index: u32,
    pub uuid: String,
    pub model: String,
    /// The reason why the GPU must not be granted, with the remedy.
    pub fault: Option<String>,
    /// Usable memory; 0 where the GPU reports no size.
    pub memory_bytes: u64,
    /// The GPU uses the memory of the host.
    pub has_unified_memory: bool,
    /// The compute mode is "exclusive process", so CUDA admits one process at a time.
    pub is_in_exclusive_mode: bool,
    pub used_bytes: u64,
    /// The part of `used_bytes` that belongs to a desktop whose processes the driver does not list.
    pub unlisted_desktop_bytes: u64,
    /// `None` if the GPU does not report it, like a MIG slice.
    pub utilization_percent: Option<u32>,
    /// Bytes that each process uses, by its id; 0 if that is unknown. This includes the clients of
    /// MPS.
    pub processes: BTreeMap<u32, u64>,
    /// The driver cannot list the processes, so any process may use the GPU.
    pub hides_processes: bool,
    /// The driver has listed the clients of MPS, NVIDIA's server that computes on behalf of other
    /// processes.
    pub lists_mps_clients: bool,
    /// Those of the processes that render.
    pub graphics: BTreeSet<u32>,
    /// Those of the processes that render, and do not compute.
    pub graphics_only: BTreeSet<u32>,
    /// The GPU that a slice is a part of.
    pub slice_of: Option<String>,
    /// `None` if its device nodes are unknown.
    pub devices: Option<GpuDevices>,
}

impl GpuSeen {
    /// Whether this is the GPU of a worker's record. One without a UUID is identified by its index.
    pub fn is(&self, index: u32, uuid: &str) -> bool {
        if uuid.is_empty() { self.index == index } else { self.uuid == uuid }
    }
}

/// A source without GPUs, for callers that do not need them.
pub struct NoGpus;

impl Gpus for NoGpus {
    fn look(&self) -> Result<Option<Look>, DriverError> {
        Ok(None)
    }
}

/// The result of the query of one GPU.
#[derive(Clone)]
pub(super) struct Reading {
    /// The GPU or its slices, or else the error with its remedy.
    pub gpus: Result<Vec<GpuSeen>, String>,
    pub answers: Option<Answers>,
}

/// The queries of one GPU.
#[derive(Default)]
pub(super) struct GpuQueries {
    call: Call<Reading>,
    /// The last result that has come too late for its sample, with the start of its call.
    late: Option<(Instant, Reading)>,
    /// The running call was started by an earlier sample, so its result will be late, too.
    is_overdue: bool,
}

impl GpuQueries {
    /// Starts a query, unless the last one is still running.
    pub fn start(&mut self, read: impl FnOnce() -> Reading + Send + 'static) {
        self.late = self.call.take_result().or(self.late.take());
        self.is_overdue = self.call.is_started();
        self.call.start(read);
    }
}

/// Waits for the GPUs that were queried, until `answer_timeout` after the start of each call.
pub(super) fn collect(
    queries: &mut BTreeMap<u32, GpuQueries>,
    answer_timeout: Duration,
    hang_timeout: Duration,
) -> Look {
    let mut look = Look::default();
    for (&index, GpuQueries { call, late, is_overdue }) in queries {
        let result = if *is_overdue {
            Err(CallError::Pending(call.age()))
        } else {
            call.wait(answer_timeout)
        };

        let why = match result {
            Ok(Reading { gpus, answers }) => {
                *late = None;
                look.answers.extend(answers.map(|answers| (index, answers)));
                gpus.map(|gpus| look.gpus.extend(gpus)).err()
            }
            Err(CallError::Pending(since)) if since < hang_timeout => match late.clone() {
                Some((_, Reading { gpus: Err(why), .. })) => Some(why),
                Some((asked_at, Reading { gpus: Ok(gpus), .. })) => {
                    look.pending.insert(index);
                    look.late.insert(index, LateAnswer { asked_at, gpus });
                    None
                }
                None => {
                    look.pending.insert(index);
                    None
                }
            },
            Err(error) => Some(error.describe(hang_timeout)),
        };
        look.failed.extend(why.map(|why| (index, why)));
    }
    look
}

/// Index of a MIG slice: those of GPU 0 are 16, 17, …, those of GPU 1 are 32, 33, …
pub(super) fn slice_index(gpu: u32, slice: u32) -> u32 {
    SLICES_PER_GPU * (gpu + 1) + slice
}

/// The index of the GPU to which the slice with this index belongs.
pub fn gpu_of_slice(index: u32) -> Option<u32> {
    (index / SLICES_PER_GPU).checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_of_a_second_driver_get_the_next_indexes() {
        let gpu = |index, uuid: &str| GpuSeen { index, uuid: uuid.into(), ..GpuSeen::default() };
        let amd = Look {
            gpus: vec![gpu(0, "GPU-c"), gpu(3, "GPU-f")],
            failed: [(1, "lost".to_string())].into(),
            pending: [2].into(),
            ..Look::default()
        };
        let mut look = Look { gpus: vec![gpu(0, "GPU-a")], pending: [1].into(), ..Look::default() };
        look.append(amd.clone());
        assert_eq!(look.gpus, [gpu(0, "GPU-a"), gpu(2, "GPU-c"), gpu(5, "GPU-f")]);
        assert_eq!((look.failed, look.pending), ([(3, "lost".to_string())].into(), [1, 4].into()));
        let mut none = Look::default();
        none.append(amd.clone());
        assert_eq!(none, amd);
    }
}
