//! `portwarden gpus`: shows the granted and the used memory of each GPU, its holders, and the
//! queue.
//!
//! This file joins the listings into an [`Overview`], which is also the JSON of the command.
//! `gpus/text.rs` formats it.

mod text;

use std::collections::BTreeMap;
use std::time::Duration;

use console::Term;
use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_daemon::service::stop_signals;
use portwarden_daemon::terminal::printable;
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use portwarden_table::WorkerName;
use serde::Serialize;
use tonic::Code;

use crate::error::not_found;
use crate::globals::Globals;
use crate::layout::WIDTH;
use crate::output::{self, Format, json_objects};
use crate::parse;
use crate::user::queue;

/// Pause between two updates of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden gpus --all --watch
  portwarden gpus -o wide               # one complete line for each GPU
  portwarden gpus --worker gpu1 -o json

The bar shows the used memory (█), the rest of the granted memory (▒), and the
free memory (·). Each holder has its owner, program, age, time left and name.
A process that was started without portwarden has its user, program and pid.

The agents measure the usage, by default every 5 s. A `?` means that it is
unknown, for example on a lost worker. Two marks need attention:
  idle      the GPU is held, and has done no work for 30 minutes
  overused  the GPU or a holder uses much more memory than was granted

Exit code 3: the worker does not exist.")]
pub struct Args {
    /// Show the GPUs of all workers
    #[arg(short, long, conflicts_with = "worker")]
    all: bool,
    /// Show the GPUs of this worker [default: the worker of this machine]
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Update the output every 2 s; with -o json, print one object a line
    #[arg(short, long)]
    watch: bool,
}

pub struct Overview {
    /// In order of worker and index.
    gpus: Vec<Gpu>,
    /// The requests for GPUs, by position.
    waiting: Vec<v1::WaitingRequest>,
}

/// A GPU. All measured values and both marks are `None` if its usage is unknown.
#[derive(Serialize)]
struct Gpu {
    worker: String,
    worker_phase: &'static str,
    index: u32,
    uuid: String,
    model: String,
    /// 0 if the GPU does not report its size.
    memory_bytes: u64,
    granted_bytes: u64,
    used_bytes: Option<u64>,
    utilization_percent: Option<u32>,
    /// The age of the worker's last report.
    age_ms: Option<u64>,
    /// Why the usage is unknown.
    unknown: Option<String>,
    idle_ms: Option<u64>,
    idle: Option<bool>,
    overused: Option<bool>,
    /// The reason of its quarantine.
    quarantined: Option<String>,
    /// The waiting request or the restarting slot for which the GPU is kept.
    reserved_for: Option<String>,
    holders: Vec<Holder>,
    foreign: Option<Vec<ForeignProcess>>,
}

/// A process on a GPU that belongs to none of its holders.
#[derive(Serialize)]
struct ForeignProcess {
    pid: u32,
    user: Option<String>,
    program: Option<String>,
    used_bytes: Option<u64>,
    /// It is a part of a desktop.
    resident: bool,
}

impl From<&v1::ForeignProcess> for ForeignProcess {
    fn from(process: &v1::ForeignProcess) -> ForeignProcess {
        ForeignProcess {
            pid: process.pid,
            resident: process.resident,
            user: output::non_empty(&process.user).map(String::from),
            program: output::non_empty(&process.program).map(String::from),
            used_bytes: Some(process.used_bytes).filter(|bytes| *bytes > 0),
        }
    }
}

#[derive(Serialize)]
struct Holder {
    name: String,
    owner: Option<String>,
    program: Option<String>,
    phase: &'static str,
    granted_at_ms: u64,
    remaining_ms: Option<u64>,
    granted_bytes: u64,
    exclusive: bool,
    used_bytes: Option<u64>,
    overused: Option<bool>,
}

json_objects! {
    Json(o: Overview) { gpus, waiting: o.waiting.iter().map(queue::Request).collect_vec() }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let is_own = !args.all && args.worker.is_none();
    let worker = if is_own { Some(globals.own_worker()?) } else { args.worker };
    let client = globals.client()?;
    let overview = match (fetch(&client, worker.as_deref()).await, &worker) {
        (Err(error), Some(worker)) if is_own && error.code() == Some(Code::NotFound) => {
            let text = format!("this machine ({worker}) is no worker; --all shows all GPUs");
            return Err(not_found(text));
        }
        (fetched, _) => fetched?,
    };

    if args.watch {
        tokio::spawn(globals.clone().follow_config(client.clone()));
        tokio::select! {
            watched = watch(&client, worker.as_deref(), overview, globals.output) => watched?,
            () = stop_signals(1)? => {}
        }
    } else if globals.output == Format::Table {
        output::try_emit_styled(&(format(&overview, Format::Table) + "\n"))?;
    } else {
        output::print(globals.output, &Json(&overview), || format(&overview, globals.output))?;
    }
    Ok(())
}

/// The rows and columns of the terminal, if the result is laid out for one.
fn screen(format: Format) -> Option<(usize, usize)> {
    if format != Format::Table {
        return None;
    }
    let (rows, columns) = Term::stdout().size_checked()?;
    Some((rows.into(), columns.into()))
}

fn format(overview: &Overview, format: Format) -> String {
    let columns = screen(format).map_or(WIDTH, |(_, columns)| columns.min(WIDTH));
    let gpus = match format {
        Format::Wide => text::wide(overview, wall_clock_ms()),
        _ => text::compact(overview, wall_clock_ms(), columns),
    };
    gpus + &output::section("notes", &portwarden_enforce::notices(), format)
}

/// Prints updates until the reader closes the pipe. On a terminal, an error replaces the outdated
/// overview.
async fn watch(
    client: &Client,
    worker: Option<&str>,
    first: Overview,
    output: Format,
) -> anyhow::Result<()> {
    let emit = if output == Format::Table { output::try_emit_styled } else { output::try_emit };
    let mut fetched = Ok(first);
    loop {
        let shown = match (&fetched, screen(output)) {
            (Ok(overview), Some(size)) => text::frame(&format(overview, output), size),
            (Ok(overview), None) => {
                output::line(output, &Json(overview), || format(overview, output) + "\n")
            }
            (Err(error), size) => {
                let text = printable(&format!("no current data: {error}"));
                if let Some(size) = size {
                    text::frame(&text, size)
                } else {
                    output::note(&text);
                    String::new()
                }
            }
        };
        if !emit(&shown)? {
            return Ok(());
        }

        tokio::time::sleep(WATCH_INTERVAL).await;
        fetched = fetch(client, worker).await;
    }
}

/// Reads the GPUs of one worker, or of all. The listings can have different revisions.
async fn fetch(client: &Client, name: Option<&str>) -> Result<Overview, ClientError> {
    let workers = match name {
        Some(name) => Vec::from_iter(client.worker_get(name, None).await?.worker),
        None => client.worker_list(v1::ListWorkersRequest::default()).await?.items,
    };
    let worker = || name.unwrap_or_default().to_string();
    let queued = v1::ListQueueRequest { worker: worker(), selections: true, ..Default::default() };
    // A large cluster has far more allocations than GPUs.
    let on_gpus = |page: Vec<v1::Allocation>| page.into_iter().filter(|held| !held.gpus.is_empty());
    let (allocations, usage, queue) = tokio::try_join!(
        client.list_pages(v1::ListRequest { worker: worker(), ..Default::default() }, on_gpus),
        client.worker_usage(v1::ListUsageRequest { worker: worker(), ..Default::default() }),
        client.queue(queued),
    )?;
    let waiting = queue.items.into_iter().filter(|request| request.gpus > 0).collect();
    Ok(Overview { gpus: join(&workers, &allocations.items, &usage.items), waiting })
}

fn join(
    workers: &[v1::Worker],
    allocations: &[v1::Allocation],
    usage: &[v1::WorkerUsage],
) -> Vec<Gpu> {
    let usage: BTreeMap<_, _> = usage.iter().map(|usage| (&usage.worker, usage)).collect();
    let allocations = allocations.iter().into_group_map_by(|held| &held.worker);
    let mut gpus = Vec::new();
    for worker in workers {
        let held = allocations.get(&worker.name).map_or(&[][..], Vec::as_slice);
        let usage = usage.get(&worker.name).copied();
        let specs = worker.spec.iter().flat_map(|spec| &spec.gpus).sorted_by_key(|gpu| gpu.index);
        gpus.extend(specs.map(|spec| Gpu::new(worker, spec, held, usage)));
    }
    gpus
}

impl Gpu {
    fn new(
        worker: &v1::Worker,
        spec: &v1::GpuSpec,
        allocations: &[&v1::Allocation],
        usage: Option<&v1::WorkerUsage>,
    ) -> Gpu {
        let index = spec.index;
        let measured = usage.and_then(|usage| usage.gpus.iter().find(|gpu| gpu.index == index));
        let unknown = usage.and_then(|usage| output::non_empty(&usage.unknown));
        let holders = allocations.iter().filter_map(|held| Holder::new(held, index, measured));
        let holders = holders.collect_vec();
        let state = worker.gpus.iter().find(|gpu| gpu.index == index);

        Gpu {
            worker: worker.name.clone(),
            worker_phase: worker.phase().as_str_name(),
            index,
            uuid: spec.uuid.clone(),
            model: spec.model.clone(),
            memory_bytes: spec.memory_bytes,
            granted_bytes: holders.iter().map(|holder| holder.granted_bytes).sum(),
            used_bytes: measured.map(|gpu| gpu.used_bytes),
            utilization_percent: measured.and_then(|gpu| gpu.utilization_percent),
            age_ms: usage.and_then(|usage| usage.age_ms),
            unknown: measured.is_none().then(|| unknown.unwrap_or("no data for this GPU").into()),
            idle_ms: measured.map(|gpu| gpu.idle_ms),
            idle: measured.map(|gpu| gpu.idle),
            overused: measured.map(|gpu| gpu.overused),
            quarantined: state.and_then(|gpu| Some(gpu.quarantine.as_ref()?.reason.clone())),
            reserved_for: usage.and_then(|usage| usage.reserved_for.get(&index).cloned()),
            holders,
            foreign: measured.map(|gpu| gpu.foreign.iter().map(ForeignProcess::from).collect()),
        }
    }
}

impl Holder {
    /// Returns `None` if the allocation has no share of the GPU.
    fn new(held: &v1::Allocation, index: u32, gpu: Option<&v1::GpuUsage>) -> Option<Holder> {
        let share = held.gpus.iter().find(|gpu| gpu.index == index)?;
        let measured =
            gpu.and_then(|gpu| gpu.holders.iter().find(|holder| holder.name == held.name));
        Some(Holder {
            name: held.name.clone(),
            owner: output::non_empty(output::owner(held)).map(String::from),
            program: output::non_empty(&held.program).map(String::from),
            phase: held.phase().as_str_name(),
            granted_at_ms: held.granted_at_ms,
            remaining_ms: held.remaining_ms,
            granted_bytes: share.memory_bytes,
            exclusive: share.exclusive,
            used_bytes: measured.map(|holder| holder.used_bytes),
            overused: measured.map(|holder| holder.overused),
        })
    }
}
