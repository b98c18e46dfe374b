//! `portwarden worker`: registers workers, changes them, and takes them out of service.
//!
//! A worker is a machine (or a network namespace) with ranges of ports and a list of GPUs.
//! `register` and `apply -f` replace its whole description, `apply NAME` only the entries that its
//! flags name. Allocations on the worker stay in both cases.

mod aliases;
mod flags;
mod merge;

use std::collections::{BTreeMap, BTreeSet};

use clap::ArgGroup;
use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Filter};
use portwarden_grpc::worker_spec;
use portwarden_proto::v1;
use portwarden_proto::v1::WorkerPhase::{Cordoned, Draining, Lost, Ready, Unverified};
use portwarden_table::WorkerName;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use self::flags::number_gpus;
pub(crate) use self::flags::{Cleared, SpecFlags};
use crate::document::{list_or_key, read};
use crate::error::{not_found, repeatable, timed_out, usage};
use crate::globals::Globals;
use crate::layout::wrap;
use crate::operator::eviction::Eviction;
use crate::operator::named_machine::NamedMachine;
use crate::output::{Format, json_objects};
use crate::user::queue;
use crate::{output, parse, question};

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden worker register w1 --address 10.0.0.1 --range service=40000-40063
  portwarden worker apply -f workers.yaml
  portwarden worker list")]
pub enum Args {
    /// Add a worker, or replace its spec; its allocations stay
    Register(Register),
    /// Register the workers of a file, or change one worker
    Apply(Apply),
    /// List workers
    List(List),
    /// Show one worker, with its quarantines, GPU holders and GPU links
    #[command(after_long_help = "Examples:
  portwarden worker get w1
  portwarden worker get w1 -o json")]
    Get(Named),
    /// Accept no new allocations on a worker; existing ones stay
    #[command(after_long_help = "Examples:
  portwarden worker cordon w1")]
    Cordon(Named),
    /// Accept allocations on a cordoned or draining worker again
    #[command(after_long_help = "Examples:
  portwarden worker uncordon w1")]
    Uncordon(Named),
    /// Accept allocations on a restored (UNVERIFIED) worker
    Verify(Verify),
    /// Cordon a worker, and show or await the end of its allocations
    Drain(Drain),
    /// Remove a worker without allocations
    Remove(Remove),
    /// Exclude busy or broken ports or GPUs from allocation
    Quarantine(Quarantine),
    /// End the quarantine of ports or GPUs
    Lift(Lift),
}

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("which").args(["name", "all"]).required(true)),
    after_long_help = "Examples:
  portwarden worker verify w1
  portwarden worker verify --all

A restored cluster does not contain allocations that were made after the backup.
Before you verify a worker, check which ports are in use on it. Quarantine those
that `portwarden list --worker` does not show.

An agent verifies its worker automatically, unless a GPU has a process without
an allocation, or no driver reports the processes of a GPU."
)]
pub struct Verify {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: Option<String>,
    /// Verify every worker that is UNVERIFIED
    #[arg(long)]
    all: bool,
}

#[derive(Debug, clap::Args)]
pub struct Named {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: String,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden worker drain w1
  portwarden worker drain w1 --evict --reason 'new driver' --wait --timeout 30m

Allocations stay until their owners release them. --evict asks them to end
within the grace of their quota. Jobs with --requeue then wait again, and
waiting jobs stay in the queue.

The servers of a service are not evicted, but move to other workers within
its budget. If they cannot, the command names the obstacle. It evicts them
with --force, or if their service is abandoned.

With --wait, the exit code is 6 if any are left after --timeout; the worker
stays in the phase DRAINING. `portwarden worker uncordon` ends it.")]
pub struct Drain {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: String,
    /// Ask its programs to end; those with --requeue wait again
    #[arg(long, requires = "reason")]
    evict: bool,
    /// Evict the servers of services too, before they have moved
    #[arg(long, requires = "evict")]
    force: bool,
    /// Reason for --evict, which the users see
    #[arg(long, requires = "evict")]
    reason: Option<String>,
    /// Wait until the worker has no allocations, for up to --timeout
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden worker remove w1
  portwarden worker remove w1 --force --yes --reason 'host was scrapped'

Exit code 3: there is no such worker. A worker that still holds allocations is
not removed (exit code 4). With --force these allocations are released too,
although their programs may still run. The command asks before it does that;
scripts must give --yes.

The machine must be off. The forced removal of a LOST worker interrupts its
submitted jobs, and those with --requeue start again on other machines.")]
pub struct Remove {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: String,
    /// Release its allocations too, although their programs may still run
    #[arg(long)]
    force: bool,
    /// Reason for --force; the cluster records it
    #[arg(long, requires = "force", default_value = "")]
    reason: String,
    /// Do not ask before --force releases allocations
    #[arg(long, requires = "force")]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    mut_arg("address", |arg| arg.required(true)),
    after_long_help = "Examples:
  portwarden worker register w1 --address 10.0.0.1 \\
    --range service=40000-40063 --range ray=41000-41999
  portwarden worker register w2 --address 10.0.0.2 \\
    --range service=40000-40063 --reserve 40010-40012 --label zone=a \\
    --gpu memory=24GiB,model=RTX4090 --gpu memory=24GiB,model=RTX4090"
)]
pub struct Register {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: String,
    #[command(flatten)]
    spec: SpecFlags,
}

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("target").args(["name", "file"]).required(true)),
    after_long_help = "Examples:
  portwarden worker apply -f workers.yaml
  # Set one label, and keep everything else
  portwarden worker apply w1 --label zone=b
  # Replace all labels
  portwarden worker apply w1 --no-labels --label zone=b

A flag changes only the label, the range, the port, the GPU or the link that it
names. To change an existing GPU, give its index in --gpu.

A file replaces the whole description of its workers. It contains a list of
them, either directly or under the key `workers`:
  workers:
  - name: w1
    address: 10.0.0.1
    labels: {zone: a}
    ranges: [{name: service, first: 40000, last: 40063}]
    reserved: [40010]
    gpus: [{index: 0, memory: 24GiB, model: RTX4090, uuid: GPU-1}]
    gpu_links: ['NV12=0,2', PHB=0-3]   # optional
    memory: 64GiB              # of the host; optional
    advertise: gpu1.example    # optional
    gpu_overcommit: 150        # optional"
)]
pub struct Apply {
    /// Name of the worker to change
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: Option<String>,
    /// Read workers from a YAML or JSON file (`-`: stdin)
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["SpecFlags", "Cleared"])]
    file: Option<String>,
    #[command(flatten)]
    spec: SpecFlags,
    #[command(flatten)]
    cleared: Cleared,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden worker list -o wide    # also addresses, labels, free GPU memory
  portwarden worker list --selector zone=a -o json")]
pub struct List {
    /// Only workers with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k, !k
    #[arg(long, value_parser = parse::selector, default_value = "")]
    selector: String,
    /// Read from any replica; the result may be stale
    #[arg(long)]
    stale: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "portwarden worker quarantine [OPTIONS] <--port|--gpu> <NAME>",
    after_long_help = "Examples:
  portwarden worker quarantine w1 --port 40010 --port 40020-40022 \\
    --reason 'node exporter'
  portwarden worker quarantine w1 --gpu 2 --reason 'memory errors'

An instance on a quarantined GPU keeps it. These quarantines last until `worker
lift`. The cluster also quarantines GPUs that fail or that other programs use,
as the agent reports them, until they can be used again."
)]
pub struct Quarantine {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: String,
    #[command(flatten)]
    resources: PortsOrGpus,
    /// Reason for the quarantine; `worker get` shows it
    #[arg(long, default_value = "")]
    reason: String,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden worker lift w1 --port 40010
  portwarden worker lift w1 --gpu 2

Exit code 3: none of the ports or GPUs is quarantined.")]
pub struct Lift {
    /// Name of the worker
    #[arg(value_parser = parse::name::<WorkerName>)]
    name: String,
    #[command(flatten)]
    resources: PortsOrGpus,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
#[command(mut_args(parse::with_negative_numbers))]
pub struct PortsOrGpus {
    /// A port or contiguous ports; may be repeated
    #[arg(long, value_name = "PORT[-PORT]", value_parser = parse::port_span)]
    port: Vec<parse::PortSpan>,
    /// A GPU, by its index; may be repeated
    #[arg(long, value_name = "INDEX", value_delimiter = ',', value_parser = parse::gpu_index)]
    gpu: Vec<u32>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.admin_client().await?;
    let response = match args {
        Args::Register(Register { name, spec }) => {
            let spec = spec.spec()?;
            aliases::check_registration(&client, &[(name.clone(), spec.clone())]).await?;
            client.worker_register(&name, spec).await
        }
        Args::Apply(Apply { name: Some(name), spec, cleared, .. }) => {
            let fields = spec.fields(&cleared);
            if fields.is_empty() {
                return Err(usage("nothing to change: pass a flag such as --label or --range"));
            }
            let change = async |old| {
                let spec = merge::onto(old, spec.clone(), &cleared)?;
                aliases::check_update(&client, &name, &spec, &fields).await?;
                anyhow::Ok(spec)
            };
            Ok(client.worker_change(&name, &fields, change).await?)
        }
        Args::Apply(Apply { file, .. }) => {
            return apply_file(&client, &file.unwrap_or_default(), globals.output).await;
        }
        Args::Verify(Verify { name: None, .. }) => {
            return verify_all(&client, globals.output).await;
        }
        Args::Verify(Verify { name: Some(name), .. }) => client.worker_verify(&name).await,
        Args::List(List { selector, stale }) => {
            let read = Some(v1::ReadOptions { stale, min_revision: 0 });
            let request = v1::ListWorkersRequest { selector, read, ..Default::default() };
            return print_all(&client.worker_list(request).await?.items, globals.output);
        }
        Args::Remove(args) => return remove(&client, args, globals.output).await,
        Args::Drain(args) => return drain(&client, args, &globals).await,
        Args::Get(Named { name }) => return get(&client, &name, globals.output).await,
        Args::Cordon(Named { name }) => client.worker_set_phase(&name, Cordoned).await,
        Args::Uncordon(Named { name }) => client.worker_set_phase(&name, Ready).await,
        Args::Quarantine(Quarantine { name: worker, resources, reason }) => {
            let ports = parse::expand(&resources.port);
            let gpus = resources.gpu;
            let request = v1::QuarantineRequest { worker, ports, reason, gpus };
            client.worker_quarantine(request).await
        }
        Args::Lift(Lift { name: worker, resources }) => {
            let ports = parse::expand(&resources.port);
            let gpus = resources.gpu;
            check_quarantined(&client, &worker, &ports, &gpus).await?;
            let request = v1::LiftQuarantineRequest { worker, ports, gpus };
            client.worker_lift_quarantine(request).await
        }
    };

    let worker = response.map_err(repeatable)?.worker.unwrap_or_default();
    let text = || output::worker_text(&worker, globals.output);
    output::print(globals.output, &output::Worker(&worker), text)
}

/// Fails unless `lift` would free one of these ports or GPUs. It also frees a closing port.
async fn check_quarantined(
    client: &Client,
    name: &str,
    ports: &[u32],
    gpus: &[u32],
) -> anyhow::Result<()> {
    let worker = client.worker_get(name, None).await?.worker.unwrap_or_default();
    let withholds_port = |range: &v1::RangeUse| {
        let quarantined = range.quarantined.iter().map(|port| port.number);
        let listed: BTreeSet<u32> = quarantined.chain(range.closing.iter().copied()).collect();
        let is_cut_short = listed.len() < (range.quarantined_count + range.closing_count) as usize;
        ports.iter().any(|port| is_cut_short || listed.contains(port))
    };
    let is_withheld = |gpu: &v1::GpuUse| gpus.contains(&gpu.index) && gpu.quarantine.is_some();
    if worker.ranges.iter().any(withholds_port) || worker.gpus.iter().any(is_withheld) {
        return Ok(());
    }

    let kind = if gpus.is_empty() { "ports" } else { "GPUs" };
    Err(not_found(format!(
        "worker {name} has no quarantine of these {kind}; `portwarden worker get {name}` shows its \
         quarantines"
    )))
}

async fn get(client: &Client, name: &str, format: Format) -> anyhow::Result<()> {
    let worker = client.worker_get(name, None).await?.worker.unwrap_or_default();
    let mut text = output::worker_text(&worker, format);

    if format != Format::Json && [worker.phase(), worker.phase_before()].contains(&Draining) {
        match last_eviction(client, name).await {
            Ok(Some(stop)) => {
                let line = format!("its programs were {stop} ({} ago)", output::since(stop.at_ms));
                text += &format!("\n{}", wrap(&line, format.width()));
            }
            Ok(None) => {}
            Err(error) => output::note(&format!("cannot read the reason of the drain: {error}")),
        }
    }
    output::print(format, &output::Worker(&worker), || text)
}

/// The cluster keeps the reason of a drain only in the stop marks of the evicted allocations.
async fn last_eviction(client: &Client, worker: &str) -> Result<Option<v1::Stop>, ClientError> {
    /// A draining worker gets no new allocations, so the evicted ones are its latest.
    const SEARCHED_RECORDS: usize = 100;

    let filter = v1::HistoryFilter { worker: worker.into(), ..Default::default() };
    let records = client.history(filter, SEARCHED_RECORDS).await?.items;
    let last_grant_ms = records.iter().map(|record| record.granted_at_ms).max().unwrap_or(0);

    let stops = records.into_iter().filter_map(|record| record.stop);
    let evictions = stops
        .filter(|stop| stop.cause() == v1::stop::Cause::Evicted && stop.at_ms >= last_grant_ms);
    Ok(evictions.max_by_key(|stop| stop.at_ms))
}

fn print_all(workers: &[v1::Worker], format: Format) -> anyhow::Result<()> {
    let table = || output::workers(workers).render(format);
    output::print(format, &workers.iter().map(output::Worker).collect_vec(), table)
}

async fn verify_all(client: &Client, format: Format) -> anyhow::Result<()> {
    let mut workers = Vec::new();
    for worker in client.worker_list(v1::ListWorkersRequest::default()).await?.items {
        if worker.phase() == Unverified {
            let response = client.worker_verify(&worker.name).await.map_err(repeatable)?;
            workers.push(response.worker.unwrap_or_default());
        }
    }
    print_all(&workers, format)
}

json_objects! {
    /// The JSON of `worker remove`. `held` has the names of the allocations that `--force`
    /// released.
    Removed(r: v1::RemoveResponse, held: [String]) { removed, revision, held: held }

    /// The JSON of `worker drain`: the worker, and the allocations that are left on it.
    Drained(worker: v1::Worker, left: [v1::Allocation]) {
        worker: output::Worker(worker),
        left: left.iter().map(output::Allocation).collect_vec(),
    }
}

async fn remove(client: &Client, args: Remove, format: Format) -> anyhow::Result<()> {
    let Remove { name, force, reason, yes } = args;
    // The response cannot tell a wrong name from the effect of an earlier attempt.
    client.worker_get(&name, None).await?;

    let mut held = Vec::new();
    let response = if force {
        let machine = NamedMachine::read(client, &name).await?;
        if machine.may_run() {
            output::note(&format!("the machine {name} may still run: {machine}"));
        }

        held =
            warn_before_removal(client, &name).await?.into_iter().map(|held| held.name).collect();
        if !yes && !held.is_empty() {
            let count = held.len();
            let names = first_names(&held);
            let what = format!("worker {name} has {count} allocations ({names})");
            question::ask(&what, "Remove the worker and release them?")?;
        }
        client.worker_force_remove(&name, &reason).await?
    } else {
        client.worker_remove(&name).await.map_err(repeatable)?
    };

    let response = v1::RemoveResponse { removed: true, ..response };
    output::print(format, &Removed(&response, &held), || {
        if held.is_empty() {
            format!("removed worker {name}")
        } else {
            let count = held.len();
            let names = first_names(&held);
            format!("removed worker {name}, and released its {count} allocations: {names}")
        }
    })
}

/// Says what a forced removal does to the submitted jobs of a worker, and returns all its
/// allocations.
pub(crate) async fn warn_before_removal(
    client: &Client,
    name: &str,
) -> Result<Vec<v1::Allocation>, ClientError> {
    let held = allocations_on(client, name).await?;
    let jobs = held.iter().filter(|held| held.job().is_some());
    let jobs = first_names(&jobs.map(|held| held.name.clone()).collect_vec());
    if jobs.is_empty() {
        return Ok(held);
    }

    let phase = client.worker_get(name, None).await?.worker.unwrap_or_default().phase();
    let effect = if phase == Lost {
        format!("its removal interrupts {jobs}, and a job with --requeue would otherwise run twice")
    } else {
        format!(
            "it is {} and not LOST, so its removal does not requeue {jobs}",
            phase.as_str_name()
        )
    };
    output::note(&format!("the machine {name} must be off; {effect}"));

    if let Some(alive) = held.iter().find(|held| held.supervised) {
        output::note(&format!("{} still has its lease, so {name} may be running", alive.name));
    }
    Ok(held)
}

async fn drain(client: &Client, args: Drain, globals: &Globals) -> anyhow::Result<()> {
    let Drain { name, evict, force, reason, wait } = args;
    let deadline = Instant::now() + globals.timeout();
    client.worker_set_phase(&name, Draining).await.map_err(repeatable)?;
    let mut eviction = None;
    if evict {
        let begun = Eviction::begin(client, &name, reason.unwrap_or_default(), force).await;
        eviction = Some(begun.map_err(repeatable)?);
    }

    let request = v1::ListQueueRequest { worker: name.clone(), ..Default::default() };
    let waiting = queue::rows(&client.queue(request).await?.items);
    if !waiting.is_empty() {
        let table = queue::table(&waiting).render(globals.output);
        output::note(&format!("these requests wait for {name} until `worker uncordon`:\n{table}"));
    }

    let left = match (&mut eviction, wait) {
        (Some(eviction), true) => tokio::select! {
            left = wait_until_empty(client, &name, deadline) => left?,
            Err(error) = eviction.supervise(deadline) => return Err(repeatable(error)),
        },
        (Some(eviction), false) => {
            eviction.await_plans(deadline).await.map_err(repeatable)?;
            allocations_on(client, &name).await?
        }
        (None, true) => wait_until_empty(client, &name, deadline).await?,
        (None, false) => allocations_on(client, &name).await?,
    };

    let worker = client.worker_get(&name, None).await?.worker.unwrap_or_default();
    output::print(globals.output, &Drained(&worker, &left), || {
        let worker = output::workers([&worker]).render(globals.output);
        match left.as_slice() {
            [] => format!("{worker}\n\nno allocations are left"),
            left => format!(
                "{worker}\n\nallocations left:\n{}",
                output::allocations(left).render(globals.output)
            ),
        }
    })?;

    if wait && !left.is_empty() {
        if eviction.is_some_and(|eviction| eviction.spares_any(&left)) {
            output::note("`portwarden services` shows why servers are left; --force evicts them");
        }
        return Err(still_held(&name, &left));
    }
    Ok(())
}

/// The error if a draining worker has allocations left after the timeout.
pub(crate) fn still_held(worker: &str, left: &[v1::Allocation]) -> anyhow::Error {
    let count = left.len();
    let names = left.iter().map(|held| &held.name).join(", ");
    timed_out(format!(
        "timed out: worker {worker} still has {count} allocations: {names}; it is still draining, \
         and --timeout waits longer"
    ))
}

pub(crate) async fn allocations_on(
    client: &Client,
    worker: &str,
) -> Result<Vec<v1::Allocation>, ClientError> {
    let request = v1::ListRequest { worker: worker.into(), ..Default::default() };
    Ok(client.list(request).await?.items)
}

/// Waits until a worker has no allocations, or until `deadline`. Returns the allocations that are
/// left.
///
/// Follows the changes of the worker, and prints the remaining allocations on stderr when their
/// number changes.
pub(crate) async fn wait_until_empty(
    client: &Client,
    worker: &str,
    deadline: Instant,
) -> Result<Vec<v1::Allocation>, ClientError> {
    let mut held = client.follow(Filter { worker: worker.into(), ..Filter::default() });
    held.next().await?;

    let mut printed = None;
    while !held.allocations().is_empty() {
        let left = held.allocations().len();
        if printed.replace(left) != Some(left) {
            let names = first_names(&held.allocations().keys().cloned().collect_vec());
            output::note(&format!("allocations left on worker {worker}: {left} ({names})"));
        }

        let Ok(change) = timeout_at(deadline, held.next()).await else { break };
        change?;
    }

    Ok(held.allocations().values().cloned().collect())
}

/// Joins the first five names, and adds `, …` if there are more.
pub(crate) fn first_names(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let more = if names.len() > SHOWN { ", …" } else { "" };
    names[..names.len().min(SHOWN)].join(", ") + more
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkerInFile {
    name: String,
    address: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    ranges: Vec<RangeInFile>,
    #[serde(default)]
    reserved: Vec<u32>,
    #[serde(default)]
    gpus: Vec<GpuInFile>,
    #[serde(default)]
    gpu_links: Vec<String>,
    #[serde(default)]
    cpus: u32,
    memory: Option<String>,
    #[serde(default)]
    advertise: String,
    #[serde(default)]
    gpu_overcommit: u32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RangeInFile {
    name: String,
    first: u32,
    last: u32,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GpuInFile {
    index: Option<u32>,
    memory: Option<String>,
    memory_bytes: Option<u64>,
    model: String,
    uuid: String,
    vendor: String,
}

/// Registers the workers of a file, one after the other. An invalid file is rejected before the
/// first of them.
async fn apply_file(client: &Client, file: &str, format: Format) -> anyhow::Result<()> {
    let specs = read(file, parse_workers)?;
    if specs.is_empty() {
        return Err(usage(format!("{file}: the file contains no workers")));
    }
    aliases::check_registration(client, &specs).await?;

    let all = specs.len();
    let mut workers = Vec::with_capacity(all);
    for (name, spec) in specs {
        let response = client.worker_register(&name, spec).await.map_err(repeatable);
        let response = response.inspect_err(|_| {
            let done = workers.len();
            output::note(&format!(
                "{file}: workers[{done}] ({name}) failed; {done} of {all} workers are registered"
            ));
        })?;
        workers.push(response.worker.unwrap_or_default());
    }
    print_all(&workers, format)
}

pub(crate) fn parse_workers(text: &str) -> Result<Vec<(String, v1::WorkerSpec)>, String> {
    parse::each("workers", list_or_key(text, "workers")?, worker_from_file)
}

fn worker_from_file(worker: WorkerInFile) -> Result<(String, v1::WorkerSpec), String> {
    let gpu = |GpuInFile { index, model, uuid, vendor, memory, memory_bytes }| {
        let memory_bytes = match (memory, memory_bytes) {
            (Some(text), None) => parse::field(".memory", Some(text), parse::memory)?,
            (None, Some(bytes)) => bytes,
            _ => return Err(": must have memory or memory_bytes".into()),
        };
        let spec = v1::GpuSpec { uuid, model, memory_bytes, vendor, ..Default::default() };
        Ok(parse::GpuFlag { index, spec })
    };
    let link = |text: String| parse::linked_gpus(&text).map_err(|why| format!(": {text:?} {why}"));
    let range = |r: RangeInFile| v1::PortRange { name: r.name, first: r.first, last: r.last };

    let spec = v1::WorkerSpec {
        address: worker.address,
        labels: worker.labels,
        ranges: worker.ranges.into_iter().map(range).collect(),
        reserved: worker.reserved,
        gpus: number_gpus(parse::each(".gpus", worker.gpus, gpu)?),
        gpu_links: parse::each(".gpu_links", worker.gpu_links, link)?.concat(),
        cpus: worker.cpus,
        memory_bytes: parse::field(".memory", worker.memory, parse::host_memory)?,
        advertise_address: worker.advertise,
        gpu_overcommit_percent: worker.gpu_overcommit,
        identity: None,
    };

    // The same checks as on the server, so that an invalid file changes nothing.
    WorkerName::parse(&worker.name).map_err(|why| format!(".{why}"))?;
    worker_spec(Some(&spec)).map_err(|why| format!(" ({}): {}", worker.name, why.message()))?;
    Ok((worker.name, spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_without_an_index_get_unused_ones() {
        let gpus =
            ["memory=1GiB", "memory=1GiB,index=0", "memory=1GiB"].map(|t| parse::gpu(t).unwrap());
        let indexes: Vec<_> = number_gpus(gpus.into()).into_iter().map(|g| g.index).collect();
        assert_eq!(indexes, [1, 0, 2]);
    }

    #[test]
    fn workers_file_means_the_same_in_yaml_and_json() {
        let yaml = "
            - name: w1
              address: h
              labels: {zone: a, 1: true}
              ranges: [{name: service, first: 1, last: 9}]
              reserved: [2]
              gpus:
                - {index: 0, memory: 24GiB, model: A100, uuid: GPU-1, vendor: nvidia}
                - {memory_bytes: 9}
              gpu_links: [NV12=0-1]
              memory: 64GiB
              advertise: gpu1.example
              gpu_overcommit: 150";
        let value: serde_norway::Value = serde_norway::from_str(yaml).unwrap();
        let json = serde_json::to_string(&value).unwrap();
        assert_eq!(parse_workers(&json), Ok(parse_workers(yaml).unwrap()), "{json}");
    }

    #[test]
    fn workers_file_is_parsed_and_errors_name_the_field() {
        let text = "workers:\n- name: w1\n  address: h\n  ranges: [{name: service, first: 1, last: \
                    9}]\n  gpus: [{memory: 24GiB}]\n";
        let workers = parse_workers(text).unwrap();
        assert_eq!(workers[0].0, "w1");
        assert_eq!(workers[0].1.gpus[0].memory_bytes, 24 << 30);
        let error = parse_workers("- {name: w, address: h, gpus: [{}]}").unwrap_err();
        assert!(error.contains("workers[0].gpus[0]"), "{error}");
        let two = "- {name: a, address: h}\n- {name: b, address: h, ranges: [{name: s, first: \
                   70000, last: 9}]}";
        let error = parse_workers(two).unwrap_err();
        assert!(error.starts_with("workers[1] (b): spec.ranges[0].first"), "{error}");
    }
}
