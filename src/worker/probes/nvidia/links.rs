//! Reads how NVIDIA's GPUs are connected to each other.

use std::collections::BTreeMap;

use nvml_wrapper::enum_wrappers::device::TopologyLevel;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::struct_wrappers::device::PciInfo;
use nvml_wrapper::{Device, Nvml};
use portwarden_table::Link;

use crate::absence::if_supported;

/// The library numbers the NVLinks of a GPU from 0 to below this.
const NVLINKS_PER_GPU: u32 = 18;

/// The link of each pair of GPUs, by their UUIDs.
pub type Links = BTreeMap<(String, String), Link>;

/// The domain, bus and device number.
type PciAddress = (u32, u32, u32);

struct Gpu {
    uuid: String,
    address: Option<PciAddress>,
    /// The other end of each active NVLink, if the library reports it.
    remotes: Vec<Option<PciAddress>>,
}

/// Reads the links between the first `count` GPUs. Queries that the driver does not support find no
/// link.
pub(super) fn read(nvml: &Nvml, count: u32) -> Result<Links, NvmlError> {
    let gpus = (0..count).map(|index| describe(&nvml.device_by_index(index)?));
    let gpus: Vec<Gpu> = gpus.collect::<Result<_, _>>()?;
    // An active link whose other end is no GPU leads to a switch.
    let is_switch = |end: &&Option<_>| end.is_none() || gpus.iter().all(|gpu| gpu.address != **end);
    let switched = |gpu: &Gpu| gpu.remotes.iter().filter(is_switch).count();
    let mut links = Links::new();
    for (i, a) in (0..).zip(&gpus) {
        for (j, b) in (0..).zip(&gpus).filter(|(j, _)| i < *j) {
            let direct = a.remotes.iter().filter(|end| end.is_some() && **end == b.address).count();
            let link = match direct + switched(a).min(switched(b)) {
                0 => pcie_link(&nvml.device_by_index(i)?, nvml.device_by_index(j)?)?,
                count => Link::NvLink(count as u8),
            };
            links.insert((a.uuid.clone(), b.uuid.clone()), link);
        }
    }
    Ok(links)
}

fn describe(device: &Device<'_>) -> Result<Gpu, NvmlError> {
    let address = |pci: PciInfo| (pci.domain, pci.bus, pci.device);
    let mut remotes = Vec::new();
    for nvlink in (0..NVLINKS_PER_GPU).map(|number| device.link_wrapper_for(number)) {
        match if_supported(nvlink.is_active()) {
            Ok(Some(true)) => remotes.push(if_supported(nvlink.remote_pci_info())?.map(address)),
            // The number is invalid if the GPU has fewer links.
            Ok(_) | Err(NvmlError::InvalidArg) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Gpu {
        uuid: device.uuid()?,
        address: if_supported(device.pci_info())?.map(address),
        remotes,
    })
}

fn pcie_link(a: &Device<'_>, b: Device<'_>) -> Result<Link, NvmlError> {
    Ok(match if_supported(a.topology_common_ancestor(b))? {
        Some(TopologyLevel::Internal | TopologyLevel::Single) => Link::Pix,
        Some(TopologyLevel::Multiple) => Link::Pxb,
        Some(TopologyLevel::HostBridge) => Link::Phb,
        Some(TopologyLevel::Node) => Link::Node,
        Some(TopologyLevel::System) | None => Link::Sys,
    })
}
