//! Finds the device nodes of a GPU, for the enforcement. Nodes that all GPUs share, such as
//! `/dev/nvidiactl` and `/dev/kfd`, are not among them.
//!
//! | GPU | nodes in `/dev` |
//! |---|---|
//! | NVIDIA | `nvidiaN`, where N is the minor number and not the index |
//! | a MIG slice | that of its GPU, and one in `nvidia-caps` each for its GPU instance and its compute instance |
//! | AMD | `dri/renderDN` and `dri/cardN` |
//!
//! `None` means that the nodes are unknown, which an enforcing agent reports.

use std::path::Path;
use std::{fs, io};

use portwarden_enforce::{GpuDevices, Resource};

use super::absence::{GONE, absent_if, is_unsupported};
use super::nvidia::answers::{Answers, Query};

const NVIDIA_MAJOR: u32 = 195;

pub(crate) fn of_nvidia(gpu: &Answers) -> Option<GpuDevices> {
    if gpu.error(Query::DisplayActive).is_some_and(|error| !is_unsupported(&error)) {
        return None;
    }
    let nodes = vec![Resource::device(NVIDIA_MAJOR, gpu.value(Query::Minor)? as u32)];
    Some(GpuDevices { nodes, drives_display: gpu.value(Query::DisplayActive) == Some(1) })
}

pub(crate) fn of_slice(gpu: &Answers, slice: &Answers) -> Option<GpuDevices> {
    let majors = fs::read_to_string("/proc/devices").ok()?;
    let major = majors.lines().find_map(|line| line.strip_suffix(" nvidia-caps"))?.trim();
    // The lines have the forms `gpu0/gi1/access 12` and `gpu0/gi1/ci0/access 13`.
    let minors = fs::read_to_string("/proc/driver/nvidia-caps/mig-minors").ok()?;

    let mut found = of_nvidia(gpu)?;
    let mut path = format!("gpu{}", gpu.value(Query::Minor)?);
    for (level, query) in [("gi", Query::GpuInstance), ("ci", Query::ComputeInstance)] {
        path += &format!("/{level}{}", slice.value(query)?);
        let minor =
            minors.lines().find_map(|line| line.strip_prefix(&path)?.strip_prefix("/access "))?;
        found.nodes.push(Resource::device(major.parse().ok()?, minor.parse().ok()?));
    }
    Some(found)
}

/// `device` is the GPU's directory in sysfs. It has `drm/NODE/dev`, and
/// `drm/NODE/CONNECTOR/enabled`.
pub(crate) fn of_amd(device: &Path) -> Option<GpuDevices> {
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

/// Counts NVIDIA's GPUs on the PCI bus, whether or not a driver works. GPUs of virtual machines
/// (`vfio-pci`) do not count.
pub fn nvidia_cards() -> io::Result<usize> {
    let mut cards = 0;
    for entry in absent_if(&[GONE], fs::read_dir("/sys/bus/pci/devices"))?.into_iter().flatten() {
        let device = entry?.path();
        let read = |name| fs::read_to_string(device.join(name));
        let driver = absent_if(&[GONE], fs::read_link(device.join("driver")))?;
        let is_passed_through = driver.is_some_and(|driver| driver.ends_with("vfio-pci"));
        // The class 03 is that of display controllers.
        let is_gpu = read("vendor")?.trim() == "0x10de" && read("class")?.starts_with("0x03");
        cards += usize::from(is_gpu && !is_passed_through);
    }
    Ok(cards)
}
