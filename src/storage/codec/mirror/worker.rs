//! Workers: the specification of a worker, and changes to it.

use std::collections::BTreeSet;

use bincode::{BorrowDecode, Encode};
use portwarden_table::{self as table, Port};

use super::convert::{Checked, each, mirror_enum, optional, port};
use crate::codec::small_list::SmallList;
use crate::codec::version::Since;

pub(super) type Pairs<'a> = SmallList<(&'a str, &'a str)>;

pub(super) fn pairs(labels: &table::Labels) -> Pairs<'_> {
    labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

pub(super) fn labels(pairs: Pairs<'_>) -> Checked<table::Labels> {
    let one = |(key, value)| Ok((table::LabelKey::parse(key)?, table::LabelValue::parse(value)?));
    pairs.into_iter().map(one).collect()
}

fn distinct_ports(numbers: Vec<u16>) -> Checked<BTreeSet<Port>> {
    numbers.into_iter().map(port).collect()
}

/// The indexes of two GPUs, and their link as text.
type GpuLinks = Vec<(u32, u32, String)>;

fn link_list(links: &table::GpuLinks) -> GpuLinks {
    links.iter().map(|(a, b, link)| (a, b, link.to_string())).collect()
}

fn gpu_links(list: GpuLinks) -> Checked<table::GpuLinks> {
    Ok(table::GpuLinks::new(each(list, |(a, b, link)| Ok((a, b, link.parse()?)))?)?)
}

mirror_enum!(WorkerPhase { Ready, Cordoned, Draining, Lost, Unverified });

#[derive(Debug, Encode, BorrowDecode)]
pub struct WorkerSpec<'a> {
    address: &'a str,
    labels: Pairs<'a>,
    ranges: Vec<RangeSpec<'a>>,
    reserved: Vec<u16>,
    gpus: Vec<GpuSpec<'a>>,
    identity: Option<WorkerIdentity<'a>>,
    advertise_address: &'a str,
    gpu_overcommit_percent: u32,
    memory_bytes: u64,
    gpu_links: Since<4, GpuLinks>,
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct WorkerPatch<'a> {
    address: Option<&'a str>,
    labels: Option<Pairs<'a>>,
    ranges: Option<Vec<RangeSpec<'a>>>,
    reserved: Option<Vec<u16>>,
    gpus: Option<Vec<GpuSpec<'a>>>,
    identity: Option<WorkerIdentity<'a>>,
    advertise_address: Option<&'a str>,
    gpu_overcommit_percent: Option<u32>,
    memory_bytes: Option<u64>,
    gpu_links: Since<4, Option<GpuLinks>>,
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct RangeSpec<'a> {
    name: &'a str,
    first: u16,
    last: u16,
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct GpuSpec<'a> {
    index: u32,
    uuid: &'a str,
    model: &'a str,
    memory_bytes: u64,
    vendor: &'a str,
}

#[derive(Debug, Encode, BorrowDecode)]
pub struct WorkerIdentity<'a> {
    machine_id: &'a str,
    boot_id: &'a str,
    namespace: u64,
    cookie: u64,
}

fn numbers(ports: &BTreeSet<Port>) -> Vec<u16> {
    ports.iter().map(|p| p.get()).collect()
}

impl<'a> From<&'a table::WorkerSpec> for WorkerSpec<'a> {
    fn from(spec: &'a table::WorkerSpec) -> Self {
        let table::WorkerSpec {
            address,
            advertise_address,
            labels,
            ranges,
            reserved,
            gpus,
            gpu_links,
            gpu_overcommit_percent,
            memory_bytes,
            identity,
        } = spec;
        WorkerSpec {
            address,
            labels: pairs(labels),
            ranges: ranges.iter().map(RangeSpec::from).collect(),
            reserved: numbers(reserved),
            gpus: gpus.iter().map(GpuSpec::from).collect(),
            identity: identity.as_ref().map(WorkerIdentity::from),
            advertise_address,
            gpu_overcommit_percent: *gpu_overcommit_percent,
            memory_bytes: *memory_bytes,
            gpu_links: Since(link_list(gpu_links)),
        }
    }
}

impl WorkerSpec<'_> {
    pub(super) fn restore(self) -> Checked<table::WorkerSpec> {
        Ok(table::WorkerSpec {
            address: self.address.into(),
            advertise_address: self.advertise_address.into(),
            labels: labels(self.labels)?,
            ranges: each(self.ranges, RangeSpec::restore)?,
            reserved: distinct_ports(self.reserved)?,
            gpus: self.gpus.into_iter().map(GpuSpec::restore).collect(),
            gpu_links: gpu_links(self.gpu_links.0)?,
            gpu_overcommit_percent: self.gpu_overcommit_percent,
            memory_bytes: self.memory_bytes,
            identity: self.identity.map(WorkerIdentity::restore),
        })
    }
}

impl<'a> From<&'a table::WorkerPatch> for WorkerPatch<'a> {
    fn from(patch: &'a table::WorkerPatch) -> Self {
        let table::WorkerPatch {
            address,
            advertise_address,
            labels,
            ranges,
            reserved,
            gpus,
            gpu_links,
            gpu_overcommit_percent,
            memory_bytes,
            identity,
        } = patch;
        WorkerPatch {
            address: address.as_deref(),
            labels: labels.as_ref().map(pairs),
            ranges: ranges.as_ref().map(|list| list.iter().map(RangeSpec::from).collect()),
            reserved: reserved.as_ref().map(numbers),
            gpus: gpus.as_ref().map(|list| list.iter().map(GpuSpec::from).collect()),
            identity: identity.as_ref().map(WorkerIdentity::from),
            advertise_address: advertise_address.as_deref(),
            gpu_overcommit_percent: *gpu_overcommit_percent,
            memory_bytes: *memory_bytes,
            gpu_links: Since(gpu_links.as_ref().map(link_list)),
        }
    }
}

impl WorkerPatch<'_> {
    pub(super) fn restore(self) -> Checked<table::WorkerPatch> {
        Ok(table::WorkerPatch {
            address: self.address.map(String::from),
            advertise_address: self.advertise_address.map(String::from),
            labels: optional(self.labels, labels)?,
            ranges: optional(self.ranges, |list| each(list, RangeSpec::restore))?,
            reserved: optional(self.reserved, distinct_ports)?,
            gpus: self.gpus.map(|list| list.into_iter().map(GpuSpec::restore).collect()),
            gpu_links: optional(self.gpu_links.0, gpu_links)?,
            gpu_overcommit_percent: self.gpu_overcommit_percent,
            memory_bytes: self.memory_bytes,
            identity: self.identity.map(WorkerIdentity::restore),
        })
    }
}

impl<'a> From<&'a table::RangeSpec> for RangeSpec<'a> {
    fn from(table::RangeSpec { name, first, last }: &'a table::RangeSpec) -> Self {
        RangeSpec { name: name.as_str(), first: first.get(), last: last.get() }
    }
}

impl RangeSpec<'_> {
    fn restore(self) -> Checked<table::RangeSpec> {
        let RangeSpec { name, first, last } = self;
        Ok(table::RangeSpec {
            name: table::RangeName::parse(name)?,
            first: port(first)?,
            last: port(last)?,
        })
    }
}

impl<'a> From<&'a table::GpuSpec> for GpuSpec<'a> {
    fn from(gpu: &'a table::GpuSpec) -> Self {
        let table::GpuSpec { index, uuid, model, memory_bytes, vendor } = gpu;
        let (index, memory_bytes, vendor) = (*index, *memory_bytes, vendor.as_str());
        GpuSpec { index, uuid, model, memory_bytes, vendor }
    }
}

impl GpuSpec<'_> {
    fn restore(self) -> table::GpuSpec {
        let GpuSpec { index, uuid, model, memory_bytes, vendor } = self;
        let (uuid, model, vendor) = (uuid.into(), model.into(), vendor.into());
        table::GpuSpec { index, uuid, model, memory_bytes, vendor }
    }
}

impl<'a> From<&'a table::WorkerIdentity> for WorkerIdentity<'a> {
    fn from(identity: &'a table::WorkerIdentity) -> Self {
        let table::WorkerIdentity { machine_id, boot_id, namespace, cookie } = identity;
        WorkerIdentity { machine_id, boot_id, namespace: *namespace, cookie: *cookie }
    }
}

impl WorkerIdentity<'_> {
    pub(super) fn restore(self) -> table::WorkerIdentity {
        let WorkerIdentity { machine_id, boot_id, namespace, cookie } = self;
        let (machine_id, boot_id) = (machine_id.into(), boot_id.into());
        table::WorkerIdentity { machine_id, boot_id, namespace, cookie }
    }
}
