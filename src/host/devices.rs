//! Finds the device nodes of a GPU, for the enforcement. Nodes that all GPUs share, such as `/dev/nvidiactl` and
//! `/dev/kfd`, are not among them.
//!
//! | GPU | nodes in `/dev` |
//! |---|---|
//! | NVIDIA | `nvidiaN`, where N is the minor number and not the index |
//! | a MIG slice | that of its GPU, and one in `nvidia-caps` each for its GPU instance and its compute instance |
//! | AMD | `dri/renderDN` and `dri/cardN` |
//!
//! `None` means that the nodes are unknown, which an enforcing agent reports.

use std::fs;
use std::path::Path;

use nvml_wrapper::Device;
use portwarden_enforce::{GpuDevices, Resource};

use super::absence::if_supported;

const NVIDIA_MAJOR: u32 = 195;

pub fn of_nvidia(device: &Device<'_>) -> Option<GpuDevices> {
    let nodes = vec![Resource::device(NVIDIA_MAJOR, device.minor_number().ok()?)];
    let drives_display = if_supported(device.is_display_active()).ok()? == Some(true);
    Some(GpuDevices { nodes, drives_display })
}

pub fn of_slice(device: &Device<'_>, slice: &Device<'_>) -> Option<GpuDevices> {
    let library = slice.nvml().lib();
    let queries = [&library.nvmlDeviceGetGpuInstanceId, &library.nvmlDeviceGetComputeInstanceId];
    let majors = fs::read_to_string("/proc/devices").ok()?;
    let major = majors.lines().find_map(|line| line.strip_suffix(" nvidia-caps"))?.trim();
    // The lines have the forms `gpu0/gi1/access 12` and `gpu0/gi1/ci0/access 13`.
    let minors = fs::read_to_string("/proc/driver/nvidia-caps/mig-minors").ok()?;
    let mut found = of_nvidia(device)?;
    let mut path = format!("gpu{}", device.minor_number().ok()?);
    for (level, query) in ["gi", "ci"].into_iter().zip(queries) {
        let mut id = 0;
        // SAFETY: the handle is valid while `slice` exists, and the function writes one integer.
        (unsafe { query.as_ref().ok()?(slice.handle(), &raw mut id) } == 0).then_some(())?;
        path += &format!("/{level}{id}");
        let minor =
            minors.lines().find_map(|it| it.strip_prefix(&path)?.strip_prefix("/access "))?;
        found.nodes.push(Resource::device(major.parse().ok()?, minor.parse().ok()?));
    }
    Some(found)
}

/// `device` is the GPU's directory in sysfs. It has `drm/NODE/dev`, and `drm/NODE/CONNECTOR/enabled`.
pub fn of_amd(device: &Path) -> Option<GpuDevices> {
    let mut found = GpuDevices::default();
    for node in fs::read_dir(device.join("drm")).ok()? {
        let node = node.ok()?.path();
        let numbers = fs::read_to_string(node.join("dev")).ok()?;
        let (major, minor) = numbers.trim().split_once(':')?;
        found.nodes.push(Resource::device(major.parse().ok()?, minor.parse().ok()?));
        for connector in fs::read_dir(node).ok()? {
            let state = fs::read_to_string(connector.ok()?.path().join("enabled"));
            found.drives_display |= state.is_ok_and(|state| state == "enabled\n");
        }
    }
    Some(found)
}
