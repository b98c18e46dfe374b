//! `portwarden allocate`: requests ports and GPUs, by flags or from a file.
//!
//! A file can contain several claims. They are a gang: the cluster grants all of them or none.
//!
//! Each request has a uid. If its outcome is unknown, the error names the uid, and the user retries
//! the command with it. The cluster then returns the existing allocation, or makes it now. It never
//! makes a second one.
//!
//! `explain` uses the same flags and files ([`Source`]), and `run` the same flags ([`ClaimFlags`]).

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgGroup, ValueEnum};
use portwarden_client::{ClientError, Ensured};
use portwarden_proto::v1::gpu_request::Share;
use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::{Precondition, Reason, v1};
use portwarden_table::{InstanceName, RangeName, Uid, WorkerName, limits};
use serde::Deserialize;

use crate::document::{list_or_key, read};
use crate::error::{repeat_with, usage};
use crate::globals::Globals;
use crate::user::queue::{self, RankFlags};
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(
    mut_args(parse::with_negative_numbers),
    mut_group("what", |group| group.arg("file").required(true)),
    mut_group("where", |group| group.arg("file")),
    override_usage = "portwarden allocate [OPTIONS] <NAME|--file <FILE>>",
    after_long_help = EXPLANATION,
)]
pub struct Args {
    #[command(flatten)]
    source: Source,
    /// Lease whose end releases the allocation
    #[arg(long, value_name = "ID", conflicts_with = "file", value_parser = parse::id())]
    lease: Option<u64>,
    /// Leave the instance to `portwarden run NAME --grant TOKEN` on the granted worker; without
    /// that, the grant ends after 1m
    #[arg(long, conflicts_with_all = ["lease", "bound"], help_heading = "Advanced")]
    handover: bool,
    /// Wait this long in the queue (0s to 365d); then the exit code is 5
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "0s",
        conflicts_with_all = ["dry_run", "bound"],
        value_parser = parse::wait,
        help_heading = "Queue"
    )]
    wait: Duration,
    #[command(flatten)]
    rank: RankFlags,
    /// Show what would be granted, without changing anything
    #[arg(long, help_heading = "Advanced")]
    dry_run: bool,
    /// Succeed also if another allocation has the name or fills the slot, and show that one; start
    /// the instance only if `created` is true
    #[arg(long, conflicts_with_all = ["file", "wait", "dry_run"], help_heading = "Replicas")]
    ensure: bool,
    /// Slot that the instance fills; NAME must begin with it, and should be new for each start
    #[arg(
        long,
        conflicts_with = "file",
        value_parser = parse::name::<InstanceName>,
        help_heading = "Replicas"
    )]
    slot: Option<String>,
}

// The flags for one claim, or a file with claims.
#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    /// Name of the instance, unique in the cluster
    #[arg(value_parser = parse::name::<InstanceName>, required_unless_present = "file")]
    name: Option<String>,
    #[command(flatten)]
    flags: ClaimFlags,
    /// Grant the allocation as BOUND, so that it needs no confirmation; with --confirm-within, it
    /// is reclaimed if its ports and GPUs stay unused for that long
    #[arg(long, conflicts_with = "file", help_heading = "Advanced")]
    bound: bool,
    /// Idempotency key: a retry with the same uid grants nothing twice [default: a new one]
    #[arg(long, value_parser = parse::name::<Uid>, help_heading = "Advanced")]
    uid: Option<String>,
    /// Revision at which --uid was chosen; the error of an unknown outcome names both
    #[arg(long, value_name = "REVISION", requires = "uid", help_heading = "Advanced")]
    known_revision: Option<u64>,
    /// Read claims from a YAML or JSON file (`-`: stdin); several claims are granted atomically
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["name", "ClaimFlags"])]
    file: Option<String>,
}

// The flags that describe one claim: the ports and GPUs, and the worker or the labels to look for.
#[derive(Debug, clap::Args)]
#[command(
    mut_args(parse::with_negative_numbers),
    group(
        ArgGroup::new("what")
            .args(["ports", "port", "contiguous", "gpus", "gpu", "cpus", "memory"])
            .multiple(true)
    ),
    group(ArgGroup::new("where").args(["worker", "selector"])),
    group(ArgGroup::new("some-ports").args(["ports", "port", "contiguous"]).multiple(true)),
    group(ArgGroup::new("some-gpus").args(["gpus", "gpu"])),
)]
pub(crate) struct ClaimFlags {
    /// Worker to place the instance on [default: the cluster chooses one]
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Choose a worker by its labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k, !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Choose the fullest worker and GPUs that fit (binpack), or the emptiest (spread) [default:
    /// binpack]
    #[arg(long, value_enum, help_heading = "Advanced")]
    policy: Option<Policy>,
    /// Number of ports; the cluster chooses them
    #[arg(long, value_name = "N", value_parser = parse::up_to(limits::PORTS_PER_CLAIM_MAX))]
    ports: Option<u32>,
    /// A specific port, or a named one (http=any); may be repeated
    #[arg(long, value_name = "[NAME=]PORT", value_parser = parse::named_port)]
    port: Vec<v1::PortRequest>,
    /// Number of contiguous ports, which can have a name (rpc=10)
    #[arg(
        long,
        value_name = "[NAME=]N",
        value_parser = parse::named_count,
        help_heading = "Advanced"
    )]
    contiguous: Option<v1::PortRequest>,
    /// Range of the ports [default: the first range of the worker, or the one that contains --port]
    #[arg(
        long,
        value_name = "RANGE",
        requires = "some-ports",
        value_parser = parse::name::<RangeName>,
        help_heading = "Advanced"
    )]
    range: Option<String>,
    /// Number of GPUs; the cluster chooses them
    #[arg(long, value_name = "N", value_parser = parse::up_to(limits::GPUS_PER_CLAIM_MAX as u32))]
    gpus: Option<u32>,
    /// A specific GPU, by its index; may be repeated
    #[arg(
        long,
        value_name = "INDEX",
        value_delimiter = ',',
        value_parser = parse::gpu_index,
        help_heading = "Advanced"
    )]
    gpu: Vec<u32>,
    /// Memory on each GPU, such as 8GiB [default: the whole GPU]
    #[arg(long, value_name = "SIZE", requires = "some-gpus", value_parser = parse::memory)]
    gpu_memory: Option<u64>,
    /// Accept only these GPU models, such as A100,H100; A100 matches "NVIDIA A100-SXM4-80GB"
    #[arg(
        long,
        value_name = "MODEL",
        value_delimiter = ',',
        requires = "some-gpus",
        help_heading = "Choice of GPUs"
    )]
    gpu_model: Vec<String>,
    /// Accept only GPUs with at least this much usable memory, such as 40GB
    #[arg(
        long,
        value_name = "SIZE",
        requires = "some-gpus",
        value_parser = parse::memory,
        help_heading = "Choice of GPUs"
    )]
    gpu_min_memory: Option<u64>,
    /// Accept only GPUs that NVLink connects [default: the best connected ones that are free]
    #[arg(long, requires = "some-gpus", help_heading = "Choice of GPUs")]
    gpu_linked: bool,
    /// Number of CPUs to reserve; they are counted, and nothing is pinned
    #[arg(
        long,
        value_name = "N",
        value_parser = parse::up_to(limits::CPUS_MAX as u32),
        help_heading = "CPUs and memory"
    )]
    cpus: Option<u32>,
    /// Host memory to reserve, such as 16GiB; it is counted, and is no hard limit
    #[arg(
        long,
        value_name = "SIZE",
        value_parser = parse::host_memory,
        help_heading = "CPUs and memory"
    )]
    memory: Option<u64>,
    /// Reclaim the allocation if it is not confirmed within this time (1s to 24h) [default: 10m,
    /// unless `serve` sets another; with `run`: long enough for the start]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse::duration,
        help_heading = "Advanced"
    )]
    pub confirm_within: Option<Duration>,
    /// Label of the allocation; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse::label, help_heading = "Advanced")]
    label: Vec<(String, String)>,
}

const EXPLANATION: &str = "\
Examples:
  portwarden allocate qwen-0 --worker w1 --ports 2
  portwarden allocate qwen-0 --worker w1 --port http=40001 --port metrics=any \\
    --contiguous 4
  portwarden allocate qwen-0 --selector 'zone=a,gpu' --policy spread --gpus 1 \\
    --gpu-memory 8GiB
  portwarden allocate train --gpus 4 --gpu-model A100,H100 --gpu-linked
  portwarden allocate qwen-0 --worker w1 --ports 1 --lease 7 --confirm-within 2m
  portwarden allocate qwen-0 --selector='' --ports 1 --dry-run    # any worker
  portwarden allocate qwen-3.a81f --slot qwen-3 --ensure --ports 1 -o json
  portwarden allocate -f gang.yaml -o json
  portwarden allocate -f gang.yaml --wait 1h --priority 10

A file contains a list of claims, either directly or under the key `claims`:
  claims:
  - name: rank-0
    worker: w1                 # or selector: 'zone=a'; without both, any worker
    policy: spread             # or binpack
    distinct_worker: true      # no two claims with this share a worker
    ports:                     # each with count, specific or contiguous
    - {name: http, count: 1}
    - {range: ray, contiguous: 4}      # and first: 41000 for specific ports
    gpus: {count: 1, memory: 24GiB}    # without memory, whole GPUs
                               # or indexes: [0, 1]
                               # or memory_by_index: {0: 24GiB, 1: 8GiB}
                               # and models: [A100], min_memory: 40GB,
                               # linked: true
    cpus: 8                    # optional
    memory: 16GiB              # of the host; optional
    lease: 7                   # optional
    confirm_within: 60s        # optional
    bound: true                # needs no confirmation; optional
    labels: {model: qwen}

If the outcome is unknown (exit code 6), retry the command with the --uid and
the --known-revision that the error names. A uid whose allocation has ended is
not granted again. With --ensure, `created` means that the allocation has the
uid of this command, so never give two callers the same --uid.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Policy {
    #[default]
    Binpack = v1::Policy::Binpack as isize,
    Spread = v1::Policy::Spread as isize,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.client()?;
    let (uid, known) = match &args.source.uid {
        Some(uid) => (uid.clone(), args.source.known_revision.unwrap_or(0)),
        None if args.dry_run => (client.new_uid(), 0),
        None => (client.new_uid(), client.known_revision().await?),
    };

    let gang = args.source.file.is_some();
    let has_own_uid = args.source.uid.is_some();
    let mut claims = args.source.claims()?;
    for claim in &mut claims {
        if claim.uid.is_empty() || claim.uid == uid {
            claim.uid = uid.clone();
            claim.known_revision = known;
        }
        claim.holder = args.handover.then_some(v1::Holder::HANDOVER);
        if !gang {
            claim.lease = args.lease.unwrap_or(0);
            claim.slot = args.slot.clone().unwrap_or_default();
        }
    }
    let mut request = v1::AllocateRequest { dry_run: args.dry_run, ..args.rank.request(claims) };
    let repeatable = |error| repeat_with(error, format!("--uid {uid} --known-revision {known}"));

    if args.ensure {
        let ensured = client.ensure_with_own_uid(request, has_own_uid).await.map_err(repeatable)?;
        return print_ensured(globals.output, &ensured);
    }

    // The first attempt does not join the queue. If the user retries a command that was granted,
    // this attempt returns its allocations. A waiting request would release them if it were
    // interrupted.
    let granted = match client.submit(request.clone()).await {
        Ok(response) => response.allocations,
        Err(error) if !args.wait.is_zero() && can_wait_after(&error) => {
            // Remove the uids that this command has generated. The client then chooses them, and so
            // it can choose new ones if a restore from a backup has dropped the request.
            let chosen = request.claims.iter_mut().filter(|claim| !has_own_uid && claim.uid == uid);
            for claim in chosen {
                claim.uid.clear();
            }
            queue::wait_for_grant(&client, request, Some(args.wait)).await?
        }
        Err(error) => return Err(repeatable(error)),
    };

    let allocations: Vec<_> = granted.iter().map(output::Allocation).collect();
    let table = || {
        let table = output::grants(&granted).render(globals.output);
        if args.dry_run { format!("{table}\ndry run: nothing was changed") } else { table }
    };
    match allocations.as_slice() {
        [only] if !gang => output::print(globals.output, only, table),
        all => output::print(globals.output, &all, table),
    }
}

fn print_ensured(format: output::Format, ensured: &Ensured) -> anyhow::Result<()> {
    #[derive(serde::Serialize)]
    struct Json<'a> {
        #[serde(flatten)]
        allocation: output::Allocation<'a>,
        created: bool,
    }

    let Ensured { allocation, created } = ensured;
    let json = Json { allocation: output::Allocation(allocation), created: *created };
    output::print(format, &json, || {
        format!("{}\ncreated: {created}", output::grants([allocation]).render(format))
    })
}

/// Whether a request that was refused with this error may be granted later.
fn can_wait_after(error: &ClientError) -> bool {
    matches!(error.reason(), Some(Reason::Capacity | Reason::PortsClosing))
        || matches!(error, ClientError::Refused(why) if why.is_for(Precondition::WorkerNotReady))
        || matches!(error, ClientError::Unavailable { overloaded: true, .. })
}

impl Source {
    /// Returns the claims. Each claim without a uid gets that of `--uid`, or an empty one if the
    /// flag is not given.
    pub fn claims(self) -> anyhow::Result<Vec<v1::Claim>> {
        let uid = self.uid.unwrap_or_default();
        let mut claims = match &self.file {
            Some(file) => read(file, parse_claims)?,
            None => vec![v1::Claim {
                bound: self.bound,
                ..self.flags.claim(self.name.unwrap_or_default())?
            }],
        };
        for claim in claims.iter_mut().filter(|claim| claim.uid.is_empty()) {
            claim.uid = uid.clone();
            claim.known_revision = self.known_revision.unwrap_or(0);
        }
        Ok(claims)
    }
}

impl ClaimFlags {
    pub fn has_placement(&self) -> bool {
        self.worker.is_some() || self.selector.is_some()
    }

    /// Chooses the worker that `own` returns, unless the flags choose one or have a selector.
    pub fn or_worker(self, own: impl FnOnce() -> anyhow::Result<String>) -> anyhow::Result<Self> {
        if self.has_placement() {
            Ok(self)
        } else {
            Ok(ClaimFlags { worker: Some(own()?), ..self })
        }
    }

    /// Builds the claim. The caller adds the uid and the lease.
    pub fn claim(self, name: String) -> anyhow::Result<v1::Claim> {
        let has_gpus = self.gpus.is_some() || !self.gpu.is_empty();
        let policy = gpu_policy(self.worker.is_some(), self.policy, has_gpus)
            .map_err(|why| usage(format!("--{why}")))?;

        let range = self.range.unwrap_or_default();
        let counted = self
            .ports
            .map(|n| v1::PortRequest { ports: Some(Ports::Count(n)), ..Default::default() });
        let ports = counted.into_iter().chain(self.port).chain(self.contiguous);

        let gpus = has_gpus.then(|| v1::GpuRequest {
            count: self.gpus.unwrap_or(0),
            indexes: self.gpu,
            share: Some(gpu_share(self.gpu_memory)),
            policy,
            memory_by_index: BTreeMap::new(),
            models: self.gpu_model,
            min_memory_bytes: self.gpu_min_memory.unwrap_or_default(),
            linked: self.gpu_linked,
        });

        Ok(v1::Claim {
            name,
            placement: placement(self.worker, self.selector, self.policy.unwrap_or_default()),
            ports: ports.map(|port| v1::PortRequest { range: range.clone(), ..port }).collect(),
            gpus,
            cpus: self.cpus.unwrap_or_default(),
            memory_bytes: self.memory.unwrap_or_default(),
            labels: parse::labels(self.label)?,
            confirm_within_ms: self.confirm_within.map_or(0, parse::ms),
            ..Default::default()
        })
    }
}

/// Converts `--gpu-memory`. Without the flag, the claim is for whole GPUs.
pub(crate) fn gpu_share(memory_bytes: Option<u64>) -> Share {
    memory_bytes.map_or(Share::Exclusive(true), Share::MemoryBytes)
}

/// Returns the policy for choosing GPUs on a given worker. With a selector, the policy is part of
/// the placement, and applies to the workers and to their GPUs. It is an error if the policy would
/// have no effect.
fn gpu_policy(is_placed: bool, policy: Option<Policy>, gpus: bool) -> Result<Option<i32>, String> {
    if !is_placed {
        return Ok(None);
    }
    match policy {
        Some(_) if !gpus => {
            Err("policy: there is nothing to choose from on a worker without gpus".into())
        }
        policy => Ok(policy.map(|policy| policy as i32)),
    }
}

/// Returns the placement. Without a worker and a selector, any worker is possible.
fn placement(
    worker: Option<String>,
    selector: Option<String>,
    policy: Policy,
) -> Option<v1::claim::Placement> {
    let selector = selector.unwrap_or_default();
    let select = || v1::claim::Placement::Select(v1::Selection { selector, policy: policy as i32 });
    Some(worker.map_or_else(select, v1::claim::Placement::Worker))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClaimInFile {
    name: String,
    #[serde(default)]
    uid: String,
    worker: Option<String>,
    selector: Option<String>,
    policy: Option<Policy>,
    #[serde(default)]
    distinct_worker: bool,
    #[serde(default)]
    ports: Vec<PortsInFile>,
    gpus: Option<GpusInFile>,
    #[serde(default)]
    cpus: u32,
    memory: Option<String>,
    #[serde(default)]
    lease: u64,
    confirm_within: Option<String>,
    #[serde(default)]
    bound: bool,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PortsInFile {
    name: String,
    range: String,
    count: Option<u32>,
    specific: Option<u32>,
    contiguous: Option<u32>,
    /// The first of the contiguous ports.
    first: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GpusInFile {
    count: u32,
    indexes: Vec<u32>,
    memory: Option<String>,
    memory_bytes: Option<u64>,
    exclusive: Option<bool>,
    /// The keys are texts, because JSON has no others.
    memory_by_index: BTreeMap<String, String>,
    models: Vec<String>,
    min_memory: Option<String>,
    linked: bool,
}

pub(crate) fn parse_claims(text: &str) -> Result<Vec<v1::Claim>, String> {
    let claims: Vec<ClaimInFile> = list_or_key(text, "claims")?;
    if claims.is_empty() || claims.len() > limits::CLAIMS_MAX {
        let count = claims.len();
        let max = limits::CLAIMS_MAX;
        return Err(format!("claims: the file has {count} claims; 1 to {max} are allowed"));
    }
    parse::each("claims", claims, |claim| claim_from_file(claim).map_err(|why| format!(".{why}")))
}

fn claim_from_file(claim: ClaimInFile) -> Result<v1::Claim, String> {
    if claim.worker.is_some() && claim.selector.is_some() {
        return Err("selector: cannot be combined with worker".into());
    }

    let policy = gpu_policy(claim.worker.is_some(), claim.policy, claim.gpus.is_some())?;
    let confirm_within = parse::field("confirm_within", claim.confirm_within, parse::duration)?;
    let gpus = claim.gpus.map(gpus_from_file).transpose()?;

    Ok(v1::Claim {
        name: claim.name,
        uid: claim.uid,
        placement: placement(claim.worker, claim.selector, claim.policy.unwrap_or_default()),
        ports: parse::each("ports", claim.ports, ports_from_file)?,
        gpus: gpus.map(|gpus| v1::GpuRequest { policy, ..gpus }),
        cpus: claim.cpus,
        memory_bytes: parse::field("memory", claim.memory, parse::host_memory)?,
        lease: claim.lease,
        bound: claim.bound,
        distinct_worker: claim.distinct_worker,
        labels: claim.labels,
        confirm_within_ms: parse::ms(confirm_within),
        // A file cannot set these. They are listed so that the compiler asks about a new field.
        slot: String::new(),
        exclude: Vec::new(),
        known_revision: 0,
        nodes: 0,
        prefer: Vec::new(),
        program: String::new(),
        holder: None,
        adopt: None,
        ready: None,
    })
}

fn ports_from_file(ports: PortsInFile) -> Result<v1::PortRequest, String> {
    let wanted = match (ports.count, ports.specific, ports.contiguous) {
        (Some(n), None, None) => Ports::Count(n),
        (None, Some(n), None) => Ports::Specific(n),
        (None, None, Some(n)) => Ports::Contiguous(n),
        _ => return Err(": must have exactly one of count, specific, contiguous".into()),
    };
    let PortsInFile { name, range, first, .. } = ports;
    Ok(v1::PortRequest { name, range, ports: Some(wanted), first })
}

fn gpus_from_file(gpus: GpusInFile) -> Result<v1::GpuRequest, String> {
    let size = |field: &str, text| parse::field(field, Some(text), parse::memory);
    let share = match (gpus.memory, gpus.memory_bytes, gpus.exclusive) {
        (Some(text), None, None | Some(false)) => {
            Some(Share::MemoryBytes(size("gpus.memory", text)?))
        }
        (None, Some(bytes), None | Some(false)) => Some(Share::MemoryBytes(bytes)),
        (None, None, None | Some(false)) if !gpus.memory_by_index.is_empty() => None,
        (None, None, None | Some(true)) => Some(Share::Exclusive(true)),
        _ => {
            let one = "one of memory, memory_bytes, exclusive: true, memory_by_index";
            return Err(format!("gpus: must have {one}"));
        }
    };

    let by_index = gpus.memory_by_index.into_iter().map(|(key, text)| {
        let no_index = |_| format!("gpus.memory_by_index: {key:?} must be the index of a GPU");
        let index = key.parse().map_err(no_index)?;
        size(&format!("gpus.memory_by_index[{index}]"), text).map(|bytes| (index, bytes))
    });

    Ok(v1::GpuRequest {
        count: gpus.count,
        indexes: gpus.indexes,
        share,
        policy: None,
        memory_by_index: by_index.collect::<Result<_, _>>()?,
        models: gpus.models,
        min_memory_bytes: parse::field("gpus.min_memory", gpus.min_memory, parse::memory)?,
        linked: gpus.linked,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_file_is_a_list_or_has_the_key_claims() {
        let list = "- {name: a, worker: w, ports: [{count: 2}]}\n- name: b\n  selector: zone=a\n  \
                    gpus: {count: 1, memory: 8GiB}\n";
        let keyed = r#"{"claims": [{"name": "a", "worker": "w", "ports": [{"count": 2}]},
            {"name": "b", "selector": "zone=a",
             "gpus": {"count": 1, "memory_bytes": 8589934592}}]}"#;
        let claims = parse_claims(list).unwrap();
        assert_eq!(claims, parse_claims(keyed).unwrap());
        assert_eq!(claims.len(), 2);
        assert_eq!(claims[0].placement, Some(v1::claim::Placement::Worker("w".into())));
    }

    #[test]
    fn claims_file_means_the_same_in_yaml_and_json() {
        let (_, example) = EXPLANATION.split_once("under the key `claims`:\n").unwrap();
        let (example, _) = example.split_once("\n\n").unwrap();
        let other_fields = "
            - {name: a, uid: u, selector: zone=a, gpus: {memory_by_index: {0: 24GiB, 1: 8GiB}}}
            - {name: b, gpus: {indexes: [0], memory_bytes: 9}, ports: [{contiguous: 2, first: 9}]}
            - name: c
              gpus: {count: 2, exclusive: true, models: [A100], min_memory: 40GB, linked: true}
            - {name: d, memory: 1073741824, ports: [{specific: 9}], labels: {1: true}}";
        for yaml in [example, other_fields] {
            let value: serde_norway::Value = serde_norway::from_str(yaml).unwrap();
            let json = serde_json::to_string(&value).unwrap();
            assert_eq!(parse_claims(&json), Ok(parse_claims(yaml).unwrap()), "{json}");
        }
    }

    #[test]
    fn gpus_in_a_file_are_whole_by_default() {
        let gpus = |text: &str| parse_claims(&format!("- {{name: a, gpus: {{{text}}}}}"));
        assert_eq!(gpus("count: 2").unwrap(), gpus("count: 2, exclusive: true").unwrap());
        assert!(gpus("count: 2, exclusive: false").unwrap_err().contains("memory"));
    }

    #[test]
    fn claims_file_errors_name_the_field() {
        for (text, named) in [
            ("x", "claims"),
            ("{claims: [], calims: []}", "the single key \"claims\""),
            ("[]", "0 claims; 1 to 64"),
            ("- {name: a, wroker: w}", "wroker"),
            ("- {worker: w}", "name"),
            (r#"[{"name": "a", "labels": {"k": "1", "k": "2"}}]"#, "duplicate"),
            ("- {name: a, ports: [{count: -1}]}", "-1"),
            ("- {name: a, ports: [{count: 1, specific: 2}]}", "claims[0].ports[0]"),
            ("- {name: a, gpus: {count: 1, memory: 17TiB}}", "16 TiB"),
            ("- {name: a, gpus: {memory_by_index: {first: 1GiB}}}", "\"first\" must be the index"),
            ("- {name: a, worker: w, selector: x}", "selector"),
            ("- {name: a, worker: w, confirm_within: 0s}", "1s to 24h"),
            ("- {name: a, worker: w, policy: spread}", "policy"),
        ] {
            let error = parse_claims(text).unwrap_err();
            assert!(error.contains(named), "{text}: {error}");
        }
        let many = "- {name: a}\n".repeat(limits::CLAIMS_MAX + 1);
        assert!(parse_claims(&many).unwrap_err().contains("65"));
    }
}
