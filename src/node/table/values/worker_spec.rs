//! The description of a worker: its address, port ranges and GPUs. It comes from an operator, or
//! from the agent on the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use super::extensions::WorkerExtensions;
use super::gpu_links::GpuLinks;
use super::invalid::{Invalid, check_count, check_text};
use super::names::{Labels, Port, RangeName, WorkerName};
use crate::limits::{
    ADDRESS_MAX_BYTES, CPUS_MAX, GPU_INDEX_MAX, GPU_MEMORY_MAX_BYTES, GPU_OVERCOMMIT_MAX_PERCENT,
    GPU_TEXT_MAX_BYTES, GPU_VENDOR_MAX_BYTES, GPUS_PER_WORKER_MAX, LABELS_MAX, MEMORY_MAX_BYTES,
    RANGES_MAX, RESERVED_PORTS_MAX,
};

pub use portwarden_identity::WorkerIdentity;

/// The memory that may be in use on a GPU without an explanation. A CUDA context takes a few
/// hundred MiB.
pub const GPU_OVERHEAD_BYTES: u64 = 1 << 30;

/// The description of a worker, as an operator or its agent registered it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct WorkerSpec {
    /// The host name or IP address of the worker, without a port.
    pub address: String,
    /// The address at which clients reach the instances, if it is another one. Empty otherwise.
    pub advertise_address: String,
    pub labels: Labels,
    /// The managed ports. Port requests without a range use the first one.
    pub ranges: Vec<RangeSpec>,
    /// Ports that are never granted, even if they are in a range.
    pub reserved: BTreeSet<Port>,
    pub gpus: Vec<GpuSpec>,
    pub gpu_links: GpuLinks,
    /// The memory of each GPU that can be granted to allocations that share it, in percent of its
    /// size. 0 means 100.
    pub gpu_overcommit_percent: u32,
    /// The CPUs and the host memory that claims can reserve.
    pub cpus: u32,
    pub memory_bytes: u64,
    /// The network namespace in which the agent runs. `None` for a worker without an agent.
    pub identity: Option<WorkerIdentity>,
    pub extensions: WorkerExtensions,
}

/// A named range of managed ports. It includes both ends.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct RangeSpec {
    pub name: RangeName,
    pub first: Port,
    pub last: Port,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct GpuSpec {
    pub index: u32,
    /// Unique in the cluster; empty if it is not known.
    pub uuid: String,
    pub model: String,
    /// Usable memory. 0 if the GPU reports no size; such a GPU can only be granted exclusively.
    pub memory_bytes: u64,
    /// For example `nvidia`; empty if it is not known.
    pub vendor: String,
    /// The GPU has no memory of its own, so `memory_bytes` is that of the host.
    pub unified_memory: bool,
    /// The memory that new shares cannot have: that of a desktop, or the whole capacity if the GPU
    /// admits only one program. It does not prevent an exclusive grant.
    pub resident_bytes: u64,
}

impl WorkerSpec {
    /// Checks the limits, and that names, ranges and GPUs do not conflict with each other.
    ///
    /// # Errors
    ///
    /// Returns the first field that is outside its limits or conflicts with another field.
    pub fn validate(&self) -> Result<(), Invalid> {
        if self.address.is_empty() {
            return Err(Invalid::new("address", "", "a host name or IP address"));
        }
        check_text("address", &self.address, ADDRESS_MAX_BYTES)?;
        check_text("advertise_address", &self.advertise_address, ADDRESS_MAX_BYTES)?;

        check_count("cpus", self.cpus as usize, CPUS_MAX)?;
        check_count("memory_bytes", self.memory_bytes as usize, MEMORY_MAX_BYTES)?;
        if !matches!(self.gpu_overcommit_percent, 0 | 100..=GPU_OVERCOMMIT_MAX_PERCENT) {
            let limit = format!("100 to {GPU_OVERCOMMIT_MAX_PERCENT}");
            let field = "gpu_overcommit_percent";
            return Err(Invalid::new(field, self.gpu_overcommit_percent, limit));
        }

        check_count("labels", self.labels.len(), LABELS_MAX)?;
        check_count("ranges", self.ranges.len(), RANGES_MAX)?;
        check_count("reserved", self.reserved.len(), RESERVED_PORTS_MAX)?;
        check_count("gpus", self.gpus.len(), GPUS_PER_WORKER_MAX)?;

        self.validate_ranges()?;
        self.validate_gpus()?;
        self.validate_identity()
    }

    fn validate_ranges(&self) -> Result<(), Invalid> {
        for (i, range) in self.ranges.iter().enumerate() {
            let field = format!("ranges[{i}]");
            let shown = format!("{}={}-{}", range.name, range.first, range.last);
            if range.first > range.last {
                return Err(Invalid::new(field, shown, "rising: first ≤ last"));
            }

            for other in &self.ranges[..i] {
                if other.name == range.name {
                    return Err(Invalid::new(
                        field,
                        shown,
                        "named differently from every other range",
                    ));
                }
                if other.first <= range.last && range.first <= other.last {
                    let limit = format!(
                        "free of overlap with range {}={}-{}",
                        other.name, other.first, other.last
                    );
                    return Err(Invalid::new(field, shown, limit));
                }
            }
        }
        Ok(())
    }

    fn validate_gpus(&self) -> Result<(), Invalid> {
        let mut uuids = BTreeSet::new();
        let mut indexes = BTreeSet::new();
        for (i, gpu) in self.gpus.iter().enumerate() {
            let field = |name: &str| format!("gpus[{i}].{name}");
            if gpu.index > GPU_INDEX_MAX {
                return Err(Invalid::new(
                    field("index"),
                    gpu.index,
                    format!("0 to {GPU_INDEX_MAX}"),
                ));
            }
            if !indexes.insert(gpu.index) {
                return Err(Invalid::new(field("index"), gpu.index, "unique on its worker"));
            }

            check_text(&field("uuid"), &gpu.uuid, GPU_TEXT_MAX_BYTES)?;
            check_text(&field("model"), &gpu.model, GPU_TEXT_MAX_BYTES)?;
            check_text(&field("vendor"), &gpu.vendor, GPU_VENDOR_MAX_BYTES)?;
            if !gpu.uuid.is_empty() && !uuids.insert(&gpu.uuid) {
                return Err(Invalid::new(field("uuid"), &gpu.uuid, "unique in the cluster"));
            }

            for (name, bytes) in
                [("memory_bytes", gpu.memory_bytes), ("resident_bytes", gpu.resident_bytes)]
            {
                if bytes > GPU_MEMORY_MAX_BYTES {
                    let limit = format!("at most {GPU_MEMORY_MAX_BYTES} bytes (16 TiB)");
                    return Err(Invalid::new(field(name), bytes, limit));
                }
            }
        }
        Ok(())
    }

    fn validate_identity(&self) -> Result<(), Invalid> {
        if let Some(WorkerIdentity { machine_id, boot_id, .. }) = &self.identity {
            for (field, id) in [("identity.machine_id", machine_id), ("identity.boot_id", boot_id)]
            {
                check_text(field, id, ADDRESS_MAX_BYTES)?;
                if id.is_empty() {
                    return Err(Invalid::new(field, id, "not empty"));
                }
            }
        }
        Ok(())
    }

    /// The address at which clients reach the instances.
    pub fn client_address(&self) -> &str {
        match self.advertise_address.as_str() {
            "" => &self.address,
            advertised => advertised,
        }
    }

    /// Whether both specs have the same ranges and reserved ports.
    pub(crate) fn has_same_ports(&self, other: &WorkerSpec) -> bool {
        self.ranges == other.ranges && self.reserved == other.reserved
    }

    /// The memory of a GPU that can be granted in total.
    pub(crate) fn capacity_bytes(&self, gpu: &GpuSpec) -> u64 {
        gpu.memory_bytes.saturating_mul(self.gpu_overcommit_percent.max(100).into()) / 100
    }
}

/// The specs of some workers, by name.
pub type Specs = BTreeMap<WorkerName, Arc<WorkerSpec>>;

/// Changes to a [`WorkerSpec`]. Fields that are `None` stay as they are.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct WorkerPatch {
    pub address: Option<String>,
    pub advertise_address: Option<String>,
    pub labels: Option<Labels>,
    pub ranges: Option<Vec<RangeSpec>>,
    pub reserved: Option<BTreeSet<Port>>,
    pub gpus: Option<Vec<GpuSpec>>,
    pub gpu_links: Option<GpuLinks>,
    pub gpu_overcommit_percent: Option<u32>,
    pub cpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub identity: Option<WorkerIdentity>,
    pub extensions: WorkerExtensions,
}

impl WorkerPatch {
    /// Checks the fields that are set, as if the worker had nothing else. The whole spec is checked
    /// when the patch is applied.
    ///
    /// # Errors
    ///
    /// Returns the error of [`WorkerSpec::validate`] for the first invalid field.
    pub fn validate(&self) -> Result<(), Invalid> {
        let blank = WorkerSpec { address: "unset".into(), ..WorkerSpec::default() };
        self.onto(&blank).validate()
    }

    /// Whether the patch changes no field other than the identity.
    pub(crate) fn sets_only_identity(&self) -> bool {
        *self == WorkerPatch { identity: self.identity.clone(), ..WorkerPatch::default() }
    }

    /// Returns `spec` with the changes.
    pub fn onto(&self, spec: &WorkerSpec) -> WorkerSpec {
        let p = self.clone();
        WorkerSpec {
            address: p.address.unwrap_or_else(|| spec.address.clone()),
            advertise_address: p
                .advertise_address
                .unwrap_or_else(|| spec.advertise_address.clone()),
            labels: p.labels.unwrap_or_else(|| spec.labels.clone()),
            ranges: p.ranges.unwrap_or_else(|| spec.ranges.clone()),
            reserved: p.reserved.unwrap_or_else(|| spec.reserved.clone()),
            gpus: p.gpus.unwrap_or_else(|| spec.gpus.clone()),
            gpu_links: p.gpu_links.unwrap_or_else(|| spec.gpu_links.clone()),
            gpu_overcommit_percent: p.gpu_overcommit_percent.unwrap_or(spec.gpu_overcommit_percent),
            cpus: p.cpus.unwrap_or(spec.cpus),
            memory_bytes: p.memory_bytes.unwrap_or(spec.memory_bytes),
            identity: p.identity.or_else(|| spec.identity.clone()),
            extensions: WorkerExtensions {},
        }
    }
}

/// The part of a GPU that is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub enum GpuShare {
    /// This much memory. Other allocations may share the GPU.
    MemoryBytes(u64),
    /// The whole GPU, without other holders.
    Exclusive,
}

pub(crate) fn uuids(spec: &WorkerSpec) -> impl Iterator<Item = &String> {
    spec.gpus.iter().map(|gpu| &gpu.uuid).filter(|uuid| !uuid.is_empty())
}
