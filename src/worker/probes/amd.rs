//! Reads AMD's GPUs from sysfs, where the kernel driver `amdgpu` describes them.
//!
//! The list has the GPUs that ROCm can use, in its order: that of the nodes in the driver's
//! topology. The sources below are files of the kernel, and `amd/` stands for
//! `drivers/gpu/drm/amd/`.
//!
//! | file in `/sys/class` | content | source |
//! |---|---|---|
//! | `kfd/kfd/topology/nodes/N/gpu_id` | the driver's id of the GPU; 0 for a CPU | `amd/amdkfd/kfd_topology.c` |
//! | `kfd/kfd/topology/nodes/N/properties` | `unique_id`; `drm_render_minor`, here `M` | `amd/amdkfd/kfd_topology.c` |
//! | `kfd/kfd/proc/PID/vram_ID` | bytes that a ROCm process uses on the GPU `ID` | `amd/amdkfd/kfd_process.c` |
//! | `drm/renderDM/device/mem_info_vram_total`, `…_used` | memory in bytes | `amd/amdgpu/amdgpu_vram_mgr.c` |
//! | `drm/renderDM/device/gpu_busy_percent` | the utilization, on most GPUs | `amd/pm/amdgpu_pm.c` |
//! | `drm/renderDM/device/product_name` | the model, on some server GPUs | `amd/amdgpu/amdgpu_fru_eeprom.c` |
//! | `drm/renderDM/device/current_compute_partition` | whether the GPU is partitioned | `amd/amdgpu/amdgpu_gfx.c` |
//! | `drm/renderDM/device/config`, `device` | PCI configuration and device id | `Documentation/PCI/sysfs-pci.rst` |
//!
//! The UUID consists of `GPU-` and the `unique_id` in 16 hexadecimal digits. `ROCR_VISIBLE_DEVICES`
//! accepts this form (`amd_filter_device.cpp` in AMD's ROCR-Runtime). GPUs whose `unique_id` is 0
//! have no UUID. They are unsupported, because the agent could not recognise them. The partitions
//! of a GPU all have its `unique_id`, and count as failed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use parking_lot::Mutex;

use super::absence::{GONE, absent_if};
use super::gpus::{
    AMD, ANSWER_TIMEOUT, DriverError, GpuQueries, GpuSeen, Gpus, HANG_TIMEOUT, Look, Reading,
    collect,
};

const NODES: &str = "class/kfd/kfd/topology/nodes";
const PROCESSES: &str = "class/kfd/kfd/proc";

const PARTITIONED: &str = "it is divided into partitions, which are not supported; set its compute \
                           partition to SPX with `amd-smi`";
const WITHOUT_ID: &str = "it has no unique id; to offer it, describe it with `portwarden worker \
                          apply --gpu memory=SIZE,vendor=amd,index=N`";

/// The GPUs of AMD's driver.
pub struct Amd {
    /// The directory where sysfs is mounted.
    sys: PathBuf,
    asked: Mutex<BTreeMap<u32, GpuQueries>>,
}

impl Amd {
    pub fn new(sys: PathBuf) -> Self {
        Amd { sys, asked: Mutex::default() }
    }
}

impl Gpus for Amd {
    fn look(&self) -> Result<Option<Look>, DriverError> {
        let failed = |error| DriverError::Failed {
            vendor: AMD,
            reason: describe_error(&error),
            nvml_code: None,
        };
        let mut nodes = nodes(&self.sys).map_err(failed)?;
        if nodes.is_empty() {
            return Ok(None);
        }

        let without_id = nodes.extract_if(.., |_, node| node.unique_id == 0);
        let unsupported = without_id.map(|(index, _)| (index, WITHOUT_ID.into())).collect();
        let counts = nodes.values().counts_by(|node| node.unique_id);
        let partitions = nodes.extract_if(.., |_, node| counts[&node.unique_id] > 1).collect_vec();

        let asked = &mut *self.asked.lock();
        asked.retain(|index, _| nodes.contains_key(index));
        for (index, node) in nodes {
            let sys = self.sys.clone();
            asked.entry(index).or_default().start(move || {
                let gpus = seen(&sys, index, &node).map(|gpu| vec![gpu]);
                Reading { gpus: gpus.map_err(|error| describe_error(&error)), answers: None }
            });
        }

        let mut look = Look { unsupported, ..collect(asked, ANSWER_TIMEOUT, HANG_TIMEOUT) };
        look.failed.extend(partitions.into_iter().map(|(index, _)| (index, PARTITIONED.into())));
        Ok(Some(look))
    }
}

fn describe_error(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::Unsupported => error.to_string(),
        _ => format!("{error}; repair the driver until `rocminfo` works"),
    }
}

/// A GPU in the topology of the driver.
struct Node {
    gpu_id: u64,
    unique_id: u64,
    render_minor: u64,
}

impl Node {
    /// Returns `None` for a CPU.
    fn read(dir: &Path) -> io::Result<Option<Node>> {
        let gpu_id = number(&dir.join("gpu_id"))?;
        if gpu_id == 0 {
            return Ok(None);
        }
        let properties = text(&dir.join("properties"))?;
        let property = |name: &str| {
            let mut lines = properties.lines().filter_map(|line| line.split_once(' '));
            let value = lines.find(|(key, _)| *key == name).map(|(_, value)| value);
            value.and_then(|value| value.parse().ok()).unwrap_or(0)
        };
        let (unique_id, render_minor) = (property("unique_id"), property("drm_render_minor"));
        Ok(Some(Node { gpu_id, unique_id, render_minor }))
    }
}

/// The GPUs by their index in ROCm.
fn nodes(sys: &Path) -> io::Result<BTreeMap<u32, Node>> {
    let dir = sys.join(NODES);
    let mut found = Vec::new();
    for number in numbered(&dir)? {
        match Node::read(&dir.join(number.to_string())) {
            // The device cgroup of the agent excludes this GPU. ROCm skips such a GPU, too.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            node => found.extend(node?),
        }
    }
    Ok((0..).zip(found).collect())
}

fn seen(sys: &Path, index: u32, node: &Node) -> io::Result<GpuSeen> {
    let device = sys.join(format!("class/drm/renderD{}/device", node.render_minor));
    let partition = optional_text(&device.join("current_compute_partition"))?;
    if partition.is_some_and(|mode| ["DPX", "TPX", "QPX", "CPX"].contains(&mode.as_str())) {
        return Err(io::Error::new(ErrorKind::Unsupported, PARTITIONED));
    }

    let memory_bytes = number(&device.join("mem_info_vram_total"))?;
    let used_bytes = number(&device.join("mem_info_vram_used"))?;
    if is_lost(&device.join("config"))? {
        return Err(io::Error::other("it has fallen off the bus"));
    }

    let model = match text(&device.join("product_name")) {
        Ok(name) if !name.is_empty() => name,
        _ => format!("AMD GPU {}", text(&device.join("device"))?),
    };
    let busy_percent = number(&device.join("gpu_busy_percent")).ok();
    let processes = processes(sys, node.gpu_id)?;
    let devices = super::devices::of_amd(&device);
    let unlisted_bytes = used_bytes.saturating_sub(processes.values().sum());
    let drives_display = devices.as_ref().is_some_and(|devices| devices.drives_display);

    Ok(GpuSeen {
        vendor: AMD,
        index,
        uuid: format!("GPU-{:016x}", node.unique_id),
        model,
        memory_bytes,
        used_bytes,
        utilization_percent: busy_percent.and_then(|percent| percent.try_into().ok()),
        unlisted_desktop_bytes: if drives_display { unlisted_bytes } else { 0 },
        processes,
        devices,
        ..GpuSeen::default()
    })
}

/// Whether a PCI device does not respond. All bits of its configuration are then 1
/// (`PCI_ERROR_RESPONSE` in `include/linux/pci.h`). The memory sizes do not show this, because the
/// driver returns them without asking the GPU.
fn is_lost(config: &Path) -> io::Result<bool> {
    let mut start = [0; 8];
    let read = File::open(config).and_then(|mut file| file.read_exact(&mut start));
    read.map_err(|error| with_path(config, &error))?;
    Ok(start == [0xff; 8])
}

/// Bytes that each process uses on a GPU. The driver lists only processes that use ROCm.
fn processes(sys: &Path, gpu_id: u64) -> io::Result<BTreeMap<u32, u64>> {
    let dir = sys.join(PROCESSES);
    let mut used = BTreeMap::new();
    for pid in numbered(&dir)? {
        // The process may have ended meanwhile. It is listed for all GPUs, also for those that it
        // does not use.
        let text = optional_text(&dir.join(format!("{pid}/vram_{gpu_id}")))?;
        if let Some(bytes) = text.filter(|bytes| bytes != "0") {
            used.insert(pid, bytes.parse().map_err(io::Error::other)?);
        }
    }
    Ok(used)
}

/// The entries of a directory whose names are numbers. A directory that does not exist has none.
fn numbered(dir: &Path) -> io::Result<BTreeSet<u32>> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = absent_if(&[GONE], entries).map_err(|error| with_path(dir, &error))?;
    let names = entries.into_iter().flatten().map(|entry| entry.file_name());
    Ok(names.filter_map(|name| name.to_str()?.parse().ok()).collect())
}

fn number(file: &Path) -> io::Result<u64> {
    let text = text(file)?;
    let malformed = |_| io::Error::other(format!("{}: unexpected text {text:?}", file.display()));
    text.parse().map_err(malformed)
}

fn text(file: &Path) -> io::Result<String> {
    optional_text(file)?.ok_or_else(|| with_path(file, &ErrorKind::NotFound.into()))
}

/// Reads a file; `None` if it does not exist.
fn optional_text(file: &Path) -> io::Result<Option<String>> {
    let text = absent_if(&[GONE], fs::read_to_string(file));
    Ok(text.map_err(|error| with_path(file, &error))?.map(|text| text.trim().to_string()))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with the files that the driver shows in sysfs.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        /// Node 0 is a CPU.
        fn new() -> Self {
            let sysfs = Sysfs(tempfile::tempdir().unwrap());
            sysfs.write("class/kfd/kfd/topology/nodes/0/gpu_id", "0\n");
            sysfs
        }

        fn write(&self, file: &str, content: impl AsRef<[u8]>) {
            let file = self.0.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, content).unwrap();
        }

        /// Adds a GPU with 16 GiB, of which 1 GiB is in use. Its id is 1000 more than the number of
        /// its node.
        fn add_gpu(&self, node: u32, unique_id: u64) {
            let (dir, minor) = (format!("class/kfd/kfd/topology/nodes/{node}"), 127 + node);
            self.write(&format!("{dir}/gpu_id"), format!("{}\n", 1000 + node));
            let properties = format!("drm_render_minor {minor}\nunique_id {unique_id}\n");
            self.write(&format!("{dir}/properties"), properties);
            for (file, content) in [
                ("mem_info_vram_total", "17179869184\n"),
                ("mem_info_vram_used", "1073741824\n"),
                ("product_name", "\n"),
                ("device", "0x744c\n"),
                ("config", "\x02\x10\x4c\x74\x07\x04\x10\x08"),
            ] {
                self.write(&device(node, file), content);
            }
        }

        fn look(&self) -> Option<Look> {
            Amd::new(self.0.path().into()).look().unwrap()
        }
    }

    /// The path of a file of the GPU that [`Sysfs::add_gpu`] added.
    fn device(node: u32, file: &str) -> String {
        format!("class/drm/renderD{}/device/{file}", 127 + node)
    }

    #[test]
    fn gpus_have_the_indexes_and_uuids_of_rocm() {
        let sysfs = Sysfs::new();
        sysfs.add_gpu(10, 0xfeed_beef_dead_beef);
        sysfs.add_gpu(2, 0);
        sysfs.add_gpu(1, 0xab);
        sysfs.write(&device(10, "product_name"), "AMD Instinct MI300X\n");
        sysfs.write(&device(10, "gpu_busy_percent"), "85\n");
        sysfs.write("class/kfd/kfd/proc/77/vram_1010", "4096\n");
        sysfs.write("class/kfd/kfd/proc/77/vram_1001", "0\n");
        let look = sysfs.look().unwrap();
        let gpu = |index, uuid: &str, model: &str| GpuSeen {
            vendor: AMD,
            index,
            uuid: uuid.into(),
            model: model.into(),
            memory_bytes: 16 << 30,
            used_bytes: 1 << 30,
            ..GpuSeen::default()
        };
        let second = gpu(2, "GPU-feedbeefdeadbeef", "AMD Instinct MI300X");
        let second =
            GpuSeen { processes: [(77, 4096)].into(), utilization_percent: Some(85), ..second };
        assert_eq!(look.gpus, [gpu(0, "GPU-00000000000000ab", "AMD GPU 0x744c"), second]);
    }

    #[test]
    fn gpu_has_all_its_nodes_and_drives_a_display_through_any_connector() {
        let sysfs = Sysfs::new();
        sysfs.add_gpu(1, 0xab);
        sysfs.write(&device(1, "drm/renderD128/dev"), "226:128\n");
        sysfs.write(&device(1, "drm/card1/dev"), "226:1\n");
        for (state, drives_display) in [("disabled\n", false), ("enabled\n", true)] {
            sysfs.write(&device(1, "drm/card1/card1-DP-1/enabled"), state);
            let gpu = sysfs.look().unwrap().gpus.remove(0);
            assert_eq!(gpu.unlisted_desktop_bytes, u64::from(drives_display) << 30);
            let found = gpu.devices.unwrap();
            let nodes = [1, 128].map(|minor| portwarden_enforce::Resource::device(226, minor));
            assert_eq!(BTreeSet::from_iter(found.nodes), nodes.into());
            assert_eq!(found.drives_display, drives_display);
        }
    }

    #[test]
    fn gpu_without_a_unique_id_is_unsupported() {
        let sysfs = Sysfs(tempfile::tempdir().unwrap());
        assert_eq!(sysfs.look(), None);
        let sysfs = Sysfs::new();
        sysfs.add_gpu(1, 0);
        let unsupported = [(0, WITHOUT_ID.into())].into();
        assert_eq!(sysfs.look(), Some(Look { unsupported, ..Look::default() }));
    }

    /// In `testdata/topology-parsing-mi308` of ROCm/k8s-device-plugin, four nodes share each unique
    /// id.
    #[test]
    fn partitions_of_an_mi308_are_not_offered() {
        let sysfs = Sysfs::new();
        for node in 2..6 {
            sysfs.add_gpu(node, 598_046_273_873_802_902);
        }
        let failed = (0..4).map(|index| (index, PARTITIONED.into())).collect();
        assert_eq!(sysfs.look(), Some(Look { failed, ..Look::default() }));
    }

    #[test]
    fn gpu_that_does_not_respond_has_failed() {
        let sysfs = Sysfs::new();
        for node in 1..=6 {
            sysfs.add_gpu(node, node.into());
        }
        sysfs.write(&device(1, "config"), [0xff; 64]);
        sysfs.write(&device(2, "current_compute_partition"), "CPX\n");
        sysfs.write(&device(3, "mem_info_vram_used"), "");
        sysfs.write(&device(4, "current_compute_partition"), "SPX\n");
        // Reading a directory as a file fails for every user, also for root.
        sysfs.write(&device(5, "current_compute_partition/unreadable"), "");
        sysfs.write("class/kfd/kfd/proc/77/vram_1006/unreadable", "");
        let look = sysfs.look().unwrap();
        assert_eq!(look.gpus.iter().map(|gpu| gpu.index).collect::<Vec<_>>(), [3]);
        for (index, why) in [(0, "off the bus"), (1, "partitions"), (2, "mem_info_vram_used")] {
            assert!(look.failed[&index].contains(why), "{look:?}");
        }
    }
}
