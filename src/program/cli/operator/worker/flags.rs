//! The flags that describe a worker, and those that remove its settings.

use std::collections::BTreeSet;

use portwarden_proto::v1;
use portwarden_table::limits;

use crate::parse;

// The flags that describe a worker, for `worker register`, `worker apply` and `agent`.
#[derive(Debug, Clone, clap::Args)]
#[command(mut_args(parse::with_negative_numbers))]
pub(crate) struct SpecFlags {
    /// Host name or IP address of the worker
    #[arg(long)]
    pub address: Option<String>,
    /// Host name or IP address at which clients reach its ports, if it differs from --address (''
    /// removes it)
    #[arg(long, value_name = "ADDRESS", help_heading = "Advanced")]
    pub advertise: Option<String>,
    /// A range of ports to allocate from; may be repeated, and the first is the default range
    #[arg(long, value_name = "NAME=FIRST-LAST", value_parser = parse::range)]
    pub range: Vec<v1::PortRange>,
    /// Ports in these ranges that are never allocated; may be repeated
    #[arg(
        long,
        value_name = "PORT[-PORT]",
        value_parser = parse::port_span,
        help_heading = "Advanced"
    )]
    pub reserve: Vec<parse::PortSpan>,
    /// A GPU, such as memory=24GiB,model=RTX4090; the form is
    /// `memory=SIZE[,model=M][,uuid=U][,index=I]`. May be repeated; without an index, GPUs are
    /// numbered in this order
    #[arg(long, value_name = "SPEC", value_parser = parse::gpu)]
    pub gpu: Vec<parse::GpuFlag>,
    /// The link between each pair of these GPUs, as `nvidia-smi topo -m` shows it, such as NV12=0,2
    /// or PHB=0-3. May be repeated; a pair gets the nearest of its links, or else SYS
    #[arg(
        long,
        value_name = "LINK=GPUS",
        value_parser = parse::linked_gpus,
        help_heading = "Advanced"
    )]
    pub gpu_link: Vec<parse::LinkedGpus>,
    /// Grant more memory of each GPU than it has: 150 grants 36 GiB of 24 GiB [default: 100]
    #[arg(
        long,
        value_name = "PERCENT",
        value_parser = clap::value_parser!(u32)
            .range(100..=i64::from(limits::GPU_OVERCOMMIT_MAX_PERCENT)),
        help_heading = "Advanced"
    )]
    pub gpu_overcommit: Option<u32>,
    /// Number of CPUs that instances can reserve [default: as the agent detects them]
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(0..=limits::CPUS_MAX as i64),
        help_heading = "Advanced"
    )]
    pub cpus: Option<u32>,
    /// Host memory that instances can reserve, such as 64GiB [default: as the agent detects it]
    #[arg(long, value_name = "SIZE", value_parser = parse::host_memory, help_heading = "Advanced")]
    pub memory: Option<u64>,
    /// Label of the worker, for selectors; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label)]
    pub label: Vec<(String, String)>,
}

impl SpecFlags {
    pub fn spec(self) -> anyhow::Result<v1::WorkerSpec> {
        Ok(v1::WorkerSpec {
            address: self.address.unwrap_or_default(),
            advertise_address: self.advertise.unwrap_or_default(),
            labels: parse::labels(self.label)?,
            ranges: self.range,
            reserved: parse::expand(&self.reserve),
            gpus: number_gpus(self.gpu),
            gpu_links: self.gpu_link.concat(),
            gpu_overcommit_percent: self.gpu_overcommit.unwrap_or_default(),
            cpus: self.cpus.unwrap_or_default(),
            memory_bytes: self.memory.unwrap_or_default(),
            identity: None,
        })
    }

    /// Names of the fields of the spec that have a flag on the command line.
    pub fn fields(&self, cleared: &Cleared) -> Vec<String> {
        let named = [
            ("address", self.address.is_some()),
            ("labels", !self.label.is_empty() || cleared.no_labels),
            ("ranges", !self.range.is_empty() || cleared.no_ranges),
            ("reserved", !self.reserve.is_empty() || cleared.no_reserve),
            ("gpus", !self.gpu.is_empty() || cleared.no_gpus),
            ("gpu_links", !self.gpu_link.is_empty()),
            ("advertise_address", self.advertise.is_some()),
            ("gpu_overcommit_percent", self.gpu_overcommit.is_some()),
            ("cpus", self.cpus.is_some()),
            ("memory_bytes", self.memory.is_some()),
        ];
        named.into_iter().filter(|(_, given)| *given).map(|(field, _)| field.into()).collect()
    }
}

/// Gives each GPU without an index the lowest index that is not used yet.
pub fn number_gpus(gpus: Vec<parse::GpuFlag>) -> Vec<v1::GpuSpec> {
    let given: BTreeSet<u32> = gpus.iter().filter_map(|gpu| gpu.index).collect();
    let mut unused = (0..).filter(|index| !given.contains(index));
    let number = |parse::GpuFlag { index, spec }| v1::GpuSpec {
        index: index.or_else(|| unused.next()).unwrap_or_default(),
        ..spec
    };
    gpus.into_iter().map(number).collect()
}

/// Flags that remove a setting. `worker apply NAME` keeps each setting that has no flag.
#[derive(Debug, Default, clap::Args)]
pub struct Cleared {
    /// Remove all labels but those of --label
    #[arg(long, help_heading = "Advanced")]
    pub no_labels: bool,
    /// Remove all ranges but those of --range
    #[arg(long, help_heading = "Advanced")]
    pub no_ranges: bool,
    /// Remove all port reservations but those of --reserve
    #[arg(long, help_heading = "Advanced")]
    pub no_reserve: bool,
    /// Remove all GPUs but those of --gpu; refused for one that is allocated
    #[arg(long, help_heading = "Advanced")]
    pub no_gpus: bool,
}
