//! Reads the GPUs of the host. This file has the rules for all vendors, and reads NVIDIA's GPUs. `amd.rs` reads AMD's.
//!
//! NVIDIA's management library (NVML) is loaded at run time. On a host without the library, or without a loaded driver,
//! the result is "no driver", which is not an error.
//!
//! A driver may be loaded after the agent, be replaced, fail for a single GPU, or hang. Therefore:
//!
//! - Each sample queries every GPU on a thread of its own, so that one that hangs does not hide the others.
//! - A sample waits for [`ANSWER_MAX`] at most. It lists for each GPU whether it responded, failed or is still
//!   pending.
//! - A GPU that is pending for [`HANG_MAX`] counts as failed. The limit is that long because waking a GPU takes
//!   seconds without persistence mode.
//! - The library lists the GPUs when it is opened. So it is opened again a minute after a GPU failed, and every ten
//!   minutes otherwise.
//! - The links between the GPUs are read once after the library was opened, and again if the GPUs change.
//!
//! A GPU in MIG mode appears as its slices. The indexes are those of the library, which follow the PCI bus as with
//! `CUDA_DEVICE_ORDER=PCI_BUS_ID`. Slices have indexes above those of the GPUs ([`slice_index`]).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt::Display;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, Nvml};
use portwarden_enforce::GpuDevices;
use portwarden_runtime::guard;
use tracing::warn;

use super::absence::if_supported;
use super::amd::Amd;
use super::devices;
use super::links::{self, Links};

/// How long one sample waits for the driver.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(2);
/// The same for a caller that takes a single sample, and so has to wake the GPUs.
const SINGLE_SAMPLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a GPU may take to answer before it counts as failed.
pub(super) const HANG_MAX: Duration = Duration::from_secs(60);
/// If a GPU failed, the library is opened again this long after it was last opened.
const REOPEN_AFTER_FAILURE: Duration = Duration::from_secs(60);
/// The same time if no GPU failed.
const REOPEN_AFTER: Duration = Duration::from_secs(600);
/// Distance between the first slice indexes of two GPUs. It is larger than the number of slices that a GPU can have.
const SLICES_PER_GPU: u32 = 16;

/// The vendors, as `GpuSpec` in types.proto names them.
pub const NVIDIA: &str = "nvidia";
pub const AMD: &str = "amd";

/// A source of the GPUs of a host.
pub trait Gpus: Send + Sync {
    /// Returns `None` without a driver, and an error if the driver as a whole does not respond.
    fn look(&self) -> Result<Option<Look>, String>;
}

/// A sample of the GPUs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Look {
    pub gpus: Vec<GpuSeen>,
    /// The errors of failed GPUs, by the driver's index.
    pub failed: BTreeMap<u32, String>,
    /// GPUs that have not answered yet, by the driver's index.
    pub pending: BTreeSet<u32>,
    /// The UUIDs of those of `gpus` that `CUDA_VISIBLE_DEVICES` excludes.
    pub hidden: BTreeSet<String>,
    /// `None` if the links have not been read.
    pub links: Option<Links>,
}

impl Look {
    /// Finds a GPU by its UUID, or by its index if the worker's record has no UUID.
    pub fn find(&self, index: u32, uuid: &str) -> Option<&GpuSeen> {
        self.gpus.iter().find(|seen| match uuid {
            "" => seen.index == index,
            uuid => seen.uuid == uuid,
        })
    }

    /// Adds the GPUs of another driver, with indexes above those that are in use.
    fn append(&mut self, other: Look) {
        let answered = self.gpus.iter().map(|gpu| gpu.index);
        let used = answered.chain(self.failed.keys().copied()).chain(self.pending.iter().copied());
        let first = used.max().map_or(0, |last| last + 1);
        let moved = |gpu: GpuSeen| GpuSeen { index: first + gpu.index, ..gpu };
        self.gpus.extend(other.gpus.into_iter().map(moved));
        self.failed.extend(other.failed.into_iter().map(|(index, why)| (first + index, why)));
        self.pending.extend(other.pending.into_iter().map(|index| first + index));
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
    /// Usable memory; 0 where the GPU reports no size.
    pub memory_bytes: u64,
    pub used_bytes: u64,
    /// `None` if the GPU does not report it, like a MIG slice.
    pub utilization_percent: Option<u32>,
    /// Bytes that each process uses, by its id.
    pub processes: BTreeMap<u32, u64>,
    /// Those of the processes that only render, such as a display server.
    pub graphics_only: BTreeSet<u32>,
    /// The GPU that a slice is a part of.
    pub slice_of: Option<String>,
    /// `None` if its device nodes are unknown.
    pub devices: Option<GpuDevices>,
}

/// A source without GPUs, for callers that do not need them.
pub struct NoGpus;

impl Gpus for NoGpus {
    fn look(&self) -> Result<Option<Look>, String> {
        Ok(None)
    }
}

/// The drivers of all vendors.
///
/// Both vendors number their GPUs from 0, but an index is unique on a worker. NVIDIA's GPUs keep the indexes of their
/// library. AMD's GPUs get the indexes after the highest one of NVIDIA's, in the order of ROCm. These indexes move when
/// NVIDIA's driver is loaded or a GPU is added. The worker's record does not follow such a move, because `gpu_record`
/// identifies GPUs by their UUIDs.
pub struct Driver {
    nvidia: Nvidia,
    amd: Amd,
}

impl Driver {
    /// `library`: the file of NVIDIA's management library, if it is not on the loader's search path.
    pub fn new(library: Option<OsString>) -> Self {
        let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
        Driver { nvidia: Nvidia::new(library, visible.as_deref()), amd: Amd::new("/sys".into()) }
    }

    /// A driver for a single sample, which ignores `CUDA_VISIBLE_DEVICES`.
    pub fn of_all_gpus() -> Self {
        let nvidia = Nvidia { answer_max: SINGLE_SAMPLE_TIMEOUT, ..Nvidia::new(None, None) };
        Driver { nvidia, amd: Amd::new("/sys".into()) }
    }
}

impl Gpus for Driver {
    /// Returns an error if one of the drivers does not respond. Otherwise its GPUs would seem to be gone.
    fn look(&self) -> Result<Option<Look>, String> {
        let (nvidia, amd) = (self.nvidia.look()?, self.amd.look()?);
        let Some(mut look) = nvidia else { return Ok(amd) };
        look.append(amd.unwrap_or_default());
        Ok(Some(look))
    }
}

/// The GPUs of NVIDIA's driver.
struct Nvidia {
    /// The library's file, or the name that the loader looks for.
    library: OsString,
    answer_max: Duration,
    hang_max: Duration,
    asked: Mutex<Asked>,
}

#[derive(Default)]
struct Asked {
    open: Option<Open>,
    /// The library exists, so a failure to load it again does not mean that the host has no driver.
    was_open: bool,
    opening: Call<Result<(Nvml, u32), NvmlError>>,
    gpus: GpuCalls<NvmlError>,
    links: Call<Result<Links, NvmlError>>,
    visible: Option<Visible>,
}

/// The GPUs that `CUDA_VISIBLE_DEVICES` lists.
struct Visible {
    /// Indexes, and UUIDs or their beginnings. An index is replaced by the UUID of its GPU, because the driver renumbers
    /// the GPUs if one is gone.
    names: Vec<String>,
    /// The hidden GPUs that the log has named.
    logged: BTreeSet<String>,
}

impl Visible {
    /// As in CUDA, the list ends before the first invalid entry, such as `-1`.
    fn parse(list: &str) -> Visible {
        let is_valid = |name: &&str| {
            name.parse::<u32>().is_ok() || name.starts_with("GPU-") || name.starts_with("MIG-")
        };
        let names = list.split(',').map(str::trim).take_while(is_valid).map(String::from);
        Visible { names: names.collect(), logged: BTreeSet::new() }
    }

    /// The UUIDs of the GPUs that are not listed. A GPU in MIG mode stands for all of its slices.
    fn hidden(&mut self, gpus: &[GpuSeen]) -> BTreeSet<String> {
        for gpu in gpus {
            let (index, uuid) = match &gpu.slice_of {
                Some(whole) => (gpu_of_slice(gpu.index), whole),
                None => (Some(gpu.index), &gpu.uuid),
            };
            let with_index = self.names.iter_mut().filter(|name| name.parse().ok() == index);
            for name in with_index {
                name.clone_from(uuid);
            }
        }
        let is_listed = |uuid: &String| self.names.iter().any(|name| uuid.starts_with(name));
        let hidden =
            gpus.iter().filter(|gpu| !gpu.slice_of.iter().chain([&gpu.uuid]).any(is_listed));
        let hidden: BTreeSet<_> = hidden.map(|gpu| gpu.uuid.clone()).collect();
        if !hidden.is_subset(&self.logged) {
            let offered = gpus.len() - hidden.len();
            let all = gpus.len();
            warn!(
                ?hidden,
                "offering only {offered} of {all} GPUs, because CUDA_VISIBLE_DEVICES is set"
            );
            self.logged.extend(hidden.iter().cloned());
        }
        hidden
    }
}

struct Open {
    nvml: Arc<Nvml>,
    count: u32,
    since: Instant,
    has_failed: bool,
    /// The UUIDs of the GPUs when their links were last requested.
    linked: Vec<String>,
    links: Option<Links>,
}

impl Open {
    /// Returns the links between the GPUs of a sample. They are read only while all GPUs respond.
    fn links(
        &mut self,
        look: &Look,
        call: &mut Call<Result<Links, NvmlError>>,
        at_most: Duration,
    ) -> Option<Links> {
        let uuids: Vec<_> = look.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
        let has_all_answered = look.failed.is_empty() && look.pending.is_empty();
        if has_all_answered && uuids != self.linked && !call.is_started() {
            let nvml = self.nvml.clone();
            let count = self.count;
            call.start(move || links::read(&nvml, count)).ok()?;
            self.linked = uuids;
            self.links = None;
        }
        if call.is_started() {
            match call.wait(at_most) {
                Ok(Ok(links)) => self.links = Some(links),
                // A GPU has failed meanwhile. A later sample tries again.
                Ok(Err(_)) => self.linked.clear(),
                Err(CallError::Pending(_) | CallError::Panicked) => {}
            }
        }
        self.links.clone()
    }
}

impl Nvidia {
    fn new(library: Option<OsString>, visible: Option<&str>) -> Self {
        Nvidia {
            library: library.unwrap_or_else(|| "libnvidia-ml.so.1".into()),
            answer_max: ANSWER_MAX,
            hang_max: HANG_MAX,
            asked: Mutex::new(Asked { visible: visible.map(Visible::parse), ..Asked::default() }),
        }
    }
}

impl Gpus for Nvidia {
    fn look(&self) -> Result<Option<Look>, String> {
        let Asked { open, was_open, opening, gpus, links, visible } = &mut *guard(&self.asked);
        open.take_if(|open| {
            let lasts = if open.has_failed { REOPEN_AFTER_FAILURE } else { REOPEN_AFTER };
            open.since.elapsed() >= lasts
        });
        if open.is_none() {
            // Opening the library may take longer than a sample waits, every time. So a call that an earlier sample has
            // started is not repeated, and its result is used.
            if !opening.is_started() {
                let library = self.library.clone();
                opening.start(move || {
                    let nvml = Nvml::builder().lib_path(&library).init()?;
                    let count = nvml.device_count()?;
                    Ok((nvml, count))
                })?;
            }
            let returned = opening.wait(self.answer_max).map_err(|why| why.to_string())?;
            let (nvml, count) = match returned {
                Ok(opened) => opened,
                Err(NvmlError::DriverNotLoaded) => return Ok(None),
                Err(NvmlError::LibloadingError(_)) if !*was_open => return Ok(None),
                Err(error) => return Err(error.to_string()),
            };
            let nvml = Arc::new(nvml);
            let since = Instant::now();
            let opened =
                Open { nvml, count, since, has_failed: false, linked: Vec::new(), links: None };
            *open = Some(opened);
        }
        let Some(open) = open else { return Ok(None) };
        *was_open = true;
        gpus.retain(|index, _| *index < open.count);
        for index in 0..open.count {
            let nvml = open.nvml.clone();
            gpus.entry(index).or_default().start(move || seen(&nvml, index))?;
        }
        let mut look = collect(gpus, self.answer_max, self.hang_max);
        look.links = open.links(&look, links, self.answer_max);
        look.hidden =
            visible.as_mut().map(|visible| visible.hidden(&look.gpus)).unwrap_or_default();
        open.has_failed |= !look.failed.is_empty();
        Ok(Some(look))
    }
}

/// Waits for the GPUs that were queried, until `answer_max` after the start of each call. A GPU whose call is pending
/// for `hang_max` counts as failed.
pub(super) fn collect<E: Display + Send + 'static>(
    calls: &mut GpuCalls<E>,
    answer_max: Duration,
    hang_max: Duration,
) -> Look {
    let mut look = Look::default();
    for (index, call) in calls {
        let why = match call.wait(answer_max) {
            Ok(Ok(seen)) => {
                look.gpus.extend(seen);
                continue;
            }
            Err(CallError::Pending(since)) if since < hang_max => {
                look.pending.insert(*index);
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        look.failed.insert(*index, why);
    }
    look
}

/// Index of a MIG slice: those of GPU 0 are 16, 17, …, those of GPU 1 are 32, 33, …
fn slice_index(gpu: u32, slice: u32) -> u32 {
    SLICES_PER_GPU * (gpu + 1) + slice
}

/// The index of the GPU to which the slice with this index belongs.
pub fn gpu_of_slice(index: u32) -> Option<u32> {
    (index / SLICES_PER_GPU).checked_sub(1)
}

/// The GPU with this index, or its slices.
fn seen(nvml: &Nvml, index: u32) -> Result<Vec<GpuSeen>, NvmlError> {
    let device = nvml.device_by_index(index)?;
    if if_supported(device.mig_mode())?.is_none_or(|mode| mode.current != MIG_ENABLED) {
        let devices = devices::of_nvidia(&device);
        return Ok(vec![GpuSeen { devices, ..seen_one(&device, index)? }]);
    }
    let parent = device.uuid()?;
    let mut slices = Vec::new();
    for slice in 0..device.mig_device_count()? {
        match device.mig_device_by_index(slice) {
            Ok(part) => {
                let devices = devices::of_slice(&device, &part);
                let seen = seen_one(&part, slice_index(index, slice))?;
                slices.push(GpuSeen { slice_of: Some(parent.clone()), devices, ..seen });
            }
            // `mig_device_count` is the maximum number of slices, and this one does not exist.
            Err(NvmlError::NotFound | NvmlError::InvalidArg) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(slices)
}

const MIG_ENABLED: u32 = 1;

fn seen_one(device: &Device<'_>, index: u32) -> Result<GpuSeen, NvmlError> {
    let mut processes = BTreeMap::new();
    let compute = device.running_compute_processes()?;
    let graphics = device.running_graphics_processes()?;
    let graphics_only = graphics.iter().map(|process| process.pid);
    let graphics_only =
        graphics_only.filter(|pid| compute.iter().all(|it| it.pid != *pid)).collect();
    for process in [compute, graphics].concat() {
        let bytes = match process.used_gpu_memory {
            UsedGpuMemory::Used(bytes) => bytes,
            UsedGpuMemory::Unavailable => 0,
        };
        // A process that both computes and renders is in both lists, each time with all its memory.
        let known: &mut u64 = processes.entry(process.pid).or_default();
        *known = bytes.max(*known);
    }
    let (memory_bytes, used_bytes) = match device.memory_info() {
        // The driver keeps some of the memory for itself.
        Ok(memory) => (memory.total.saturating_sub(memory.reserved), memory.used),
        // The GPU shares the memory of the host.
        Err(NvmlError::NotSupported) => (0, processes.values().sum()),
        Err(error) => return Err(error),
    };
    Ok(GpuSeen {
        vendor: NVIDIA,
        index,
        uuid: device.uuid()?,
        model: device.name()?,
        memory_bytes,
        used_bytes,
        utilization_percent: device.utilization_rates().ok().map(|rates| rates.gpu),
        processes,
        graphics_only,
        ..GpuSeen::default()
    })
}

/// The calls that query the GPUs of one driver, by the driver's index.
pub(super) type GpuCalls<E> = BTreeMap<u32, Call<Result<Vec<GpuSeen>, E>>>;

/// A call of a driver that may never return. It runs on a thread of its own, and is not repeated before that
/// thread has ended. So a call that hangs costs one thread.
pub(super) struct Call<T>(Option<(Instant, Receiver<T>)>);

/// The reason why a [`Call`] has no result.
#[derive(Debug, thiserror::Error)]
enum CallError {
    /// The call has been running for this long.
    #[error("no response for {} s", .0.as_secs())]
    Pending(Duration),
    #[error("the code that reads the GPU panicked")]
    Panicked,
}

impl<T> Default for Call<T> {
    fn default() -> Self {
        Call(None)
    }
}

impl<T: Send + 'static> Call<T> {
    /// Starts the call, unless an earlier one is still running. The result of an earlier call that was not fetched is
    /// dropped, because it is outdated.
    pub(super) fn start(
        &mut self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(), String> {
        if let Some((_, answer)) = &self.0
            && matches!(answer.try_recv(), Err(TryRecvError::Empty))
        {
            return Ok(());
        }
        let (answer, answered) = sync_channel(1);
        let ask = move || drop(answer.send(call())); // the receiver may be gone
        let thread = thread::Builder::new().name("gpus".into()).spawn(ask);
        thread.map_err(|error| format!("no thread can be started: {error}"))?;
        self.0 = Some((Instant::now(), answered));
        Ok(())
    }

    /// Whether the call was started, and its result has not been fetched.
    fn is_started(&self) -> bool {
        self.0.is_some()
    }

    /// Waits for the result until `at_most` after the start of the call.
    fn wait(&mut self, at_most: Duration) -> Result<T, CallError> {
        let Some((since, answered)) = &self.0 else { return Err(CallError::Panicked) };
        let answer = match answered.recv_timeout(at_most.saturating_sub(since.elapsed())) {
            Ok(answer) => Ok(answer),
            Err(RecvTimeoutError::Timeout) => return Err(CallError::Pending(since.elapsed())),
            Err(RecvTimeoutError::Disconnected) => Err(CallError::Panicked),
        };
        self.0 = None;
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stand_in::StandIn;

    fn driver(library: &StandIn) -> Nvidia {
        Nvidia::new(Some(library.path().into()), None)
    }

    fn uuids(look: &Look) -> Vec<(u32, &str)> {
        look.gpus.iter().map(|gpu| (gpu.index, gpu.uuid.as_str())).collect()
    }

    fn sample(driver: &Nvidia) -> Look {
        driver.look().expect("it answers").expect("there is a driver")
    }

    /// Field failure k8s-device-plugin-414: the driver came up after the plugin, which showed no GPUs until it
    /// was restarted.
    #[test]
    fn a_driver_that_is_loaded_later_is_found() {
        let library = StandIn::without_driver();
        let driver = driver(&library);
        assert_eq!(driver.look(), Ok(None));
        library.shows("gpu GPU-a 24576 1024 77 1000 85\n");
        let look = sample(&driver);
        let [gpu] = look.gpus.as_slice() else { panic!("{look:?}") };
        assert_eq!((gpu.memory_bytes >> 20, gpu.used_bytes >> 20), (24_576, 1_024));
        assert_eq!(gpu.processes, [(77, 1_000 << 20)].into());
        assert_eq!(gpu.utilization_percent, Some(85));
        assert_eq!(gpu.graphics_only, [].into());
        assert_eq!(Nvidia::new(Some("/nowhere/libnvidia-ml.so.1".into()), None).look(), Ok(None));
    }

    /// Samples the driver until the condition holds.
    fn sample_until(driver: &Nvidia, shown: impl Fn(&Look) -> bool) -> Look {
        loop {
            let look = sample(driver);
            if shown(&look) {
                return look;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn library_that_opens_between_two_samples_is_used() {
        let library = StandIn::new("gpu GPU-a 8 0\n");
        let nvml = Nvml::builder().lib_path(library.path().as_os_str()).init().unwrap();
        let (answer, answered) = sync_channel(1);
        answer.send(Ok((nvml, 1))).unwrap();
        // A second attempt to open the library would find no driver.
        let driver = Nvidia::new(Some("/nowhere/libnvidia-ml.so.1".into()), None);
        guard(&driver.asked).opening = Call(Some((Instant::now(), answered)));
        let look = sample_until(&driver, |look| look.pending.is_empty());
        assert_eq!(uuids(&look), [(0, "GPU-a")]);
    }

    /// Field failure pai-4344: one GPU of several did not come up, and the machine counted as having none.
    #[test]
    fn a_gpu_that_fails_or_hangs_hides_no_other() {
        let library = StandIn::new("gpu GPU-a 8 0\nlost\nhang\ngpu GPU-d 8 0\n");
        let mut driver = driver(&library);
        let look = sample_until(&driver, |look| look.gpus.len() == 2);
        assert_eq!(uuids(&look), [(0, "GPU-a"), (3, "GPU-d")]);
        assert!(look.failed[&1].contains("fell off the bus"), "{look:?}");
        assert_eq!(look.pending, [2].into());
        driver.hang_max = Duration::ZERO;
        let given_up = sample_until(&driver, |look| look.failed.len() == 2);
        assert!(given_up.failed[&2].contains("no response"), "{given_up:?}");
        library.shows("gpu GPU-a 8 0\nlost\ngpu GPU-c 8 0\ngpu GPU-d 8 0\n");
        let look = sample_until(&driver, |look| look.gpus.len() == 3);
        assert_eq!(uuids(&look), [(0, "GPU-a"), (2, "GPU-c"), (3, "GPU-d")]);
    }

    #[test]
    fn gpu_in_mig_mode_appears_as_its_slices() {
        let slices = "mig GPU-a\nslice MIG-1 8 0\nslice MIG-2 8 0\ngpu GPU-b 8 0\n";
        let look = sample(&driver(&StandIn::new(slices)));
        assert_eq!(uuids(&look), [(16, "MIG-1"), (17, "MIG-2"), (1, "GPU-b")]);
        let parents: Vec<_> = look.gpus.iter().map(|gpu| gpu.slice_of.as_deref()).collect();
        assert_eq!(parents, [Some("GPU-a"), Some("GPU-a"), None]);
        let utilizations: Vec<_> = look.gpus.iter().map(|gpu| gpu.utilization_percent).collect();
        assert_eq!(utilizations, [None, None, Some(0)]);
    }

    #[test]
    fn gpu_whose_mig_mode_is_unknown_has_failed() {
        let library = StandIn::new("migerror GPU-a 8 0\nslice MIG-1 8 0\ngpu GPU-b 8 0\n");
        let look = sample_until(&driver(&library), |look| look.pending.is_empty());
        assert_eq!(uuids(&look), [(1, "GPU-b")]);
        assert!(look.failed.contains_key(&0), "{look:?}");
    }

    #[test]
    fn library_that_cannot_be_loaded_again_is_an_error() {
        let library = StandIn::new("gpu GPU-a 8 0\n");
        let mut driver = driver(&library);
        sample(&driver);
        (driver.library, guard(&driver.asked).open) = ("/nowhere/libnvidia-ml.so.1".into(), None);
        assert!(driver.look().is_err());
    }

    #[test]
    fn links_are_read_once_for_each_change_of_the_gpus() {
        let links = |look: &Look| -> Vec<String> {
            look.links.iter().flatten().map(|((a, b), link)| format!("{a}-{b} {link}")).collect()
        };
        let gpus = |last| format!("gpu a 8 0\ngpu b 8 0\ngpu {last} 8 0\n");
        let library = StandIn::new(&(gpus("c") + "nvlink 12 0 2\npcie 30 0 1\npcie 30 0 2\n"));
        let driver = driver(&library);
        let bridged = ["a-b PHB", "a-c NV12", "b-c SYS"];
        assert_eq!(links(&sample_until(&driver, |look| look.links.is_some())), bridged);
        let switches = "switch 6 0\nswitch 6 1\nswitch 4 2\n";
        library.shows(&(gpus("c") + switches));
        assert_eq!(links(&sample(&driver)), bridged);
        library.shows(&(gpus("d") + switches));
        let switched = sample_until(&driver, |look| look.links.is_some() && links(look) != bridged);
        assert_eq!(links(&switched), ["a-b NV6", "a-d NV4", "b-d NV4"]);
    }

    /// Field failure ray-1480: a tool granted GPUs outside of its own `CUDA_VISIBLE_DEVICES`.
    #[test]
    fn gpus_outside_cuda_visible_devices_are_hidden() {
        let library = StandIn::new(
            "gpu GPU-aa 8 0\ngpu GPU-bb 8 0\nmig GPU-cc\nslice MIG-1 8 0\nslice MIG-2 8 0\n",
        );
        let driver = |visible| Nvidia::new(Some(library.path().into()), Some(visible));
        let hidden = |driver: &Nvidia| {
            Vec::from_iter(sample_until(driver, |look| look.pending.is_empty()).hidden).join(" ")
        };
        for (visible, expected) in [
            ("1,2", "GPU-aa"),
            ("GPU-a, MIG-2", "GPU-bb MIG-1"),
            ("0,-1,1", "GPU-bb MIG-1 MIG-2"),
            ("", "GPU-aa GPU-bb MIG-1 MIG-2"),
        ] {
            assert_eq!(hidden(&driver(visible)), expected, "{visible}");
        }
        let first = driver("0");
        assert_eq!(hidden(&first), "GPU-bb MIG-1 MIG-2");
        library.shows("gpu GPU-bb 8 0\n");
        assert_eq!(hidden(&first), "GPU-bb", "the driver has renumbered the GPUs");
    }

    #[test]
    fn display_server_only_renders() {
        let look = sample(&driver(&StandIn::new("desktop GPU-a 8192 300 77 300\n")));
        assert_eq!(look.gpus[0].graphics_only, [77].into());
    }

    #[test]
    fn gpu_without_a_memory_size_is_listed() {
        let look = sample(&driver(&StandIn::new("sizeless GPU-a 0 0 77 500\n")));
        assert_eq!((look.gpus[0].memory_bytes, look.gpus[0].used_bytes), (0, 500 << 20));
    }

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
        assert_eq!(uuids(&look), [(0, "GPU-a"), (2, "GPU-c"), (5, "GPU-f")]);
        assert_eq!((look.failed, look.pending), ([(3, "lost".to_string())].into(), [1, 4].into()));
        let mut none = Look::default();
        none.append(amd.clone());
        assert_eq!(none, amd);
    }

    #[test]
    fn panic_in_the_library_is_reported_as_a_failure() {
        let mut call = Call::default();
        let long = Duration::from_secs(60);
        call.start(|| -> u32 { panic!("a fault in the library") }).unwrap();
        assert!(matches!(call.wait(long), Err(CallError::Panicked)));
        call.start(|| 9).unwrap();
        assert!(matches!(call.wait(long), Ok(9)));
    }
}
