//! `portwarden demo`: shows the kind of bug that portwarden prevents: a port looks free after it
//! was chosen.
//!
//! Four schedulers place ten replicas of a model on one worker at the same time. The demo does this
//! twice:
//!
//! - Without portwarden (`naive`): each scheduler reads the list of used ports, picks a free one
//!   and writes it back. Others do the same in between, so several replicas get the same port.
//! - With portwarden (`place`): the schedulers allocate from a cluster of three nodes in this
//!   process, which use gRPC and write logs to disk. The demo kills the leader half way through.
//!   All ports are unique.
//!
//! The result is compared with the state of the cluster. The exit code is 1 if any port was granted
//! twice.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::builder::RangedU64ValueParser;
use futures::future::{join, join_all, try_join_all};
use itertools::Itertools as _;
use portwarden_client::{Client, Options};
use portwarden_daemon::Settings;
use portwarden_daemon::dev::Cluster;
use portwarden_daemon::logging::{LogFormat, log_to_stderr};
use portwarden_loadgen::workload;
use portwarden_proto::v1;
use serde_json::json;
use tokio::task::yield_now;

use crate::globals::Globals;
use crate::layout::{Format, Kind::Fixed, Table};
use crate::output;

const NODES: u16 = 3;
const WORKER: &str = "sealgpuhost4090";
const MODEL: &str = "Qwen2.5-0.5B-Q4_K_M";
const FIRST_PORT: u32 = 40_000;
const PORTS: u32 = 1024;
const GPU_BYTES: u64 = 24 << 30;
/// GPU memory of one replica.
const REPLICA_BYTES: u64 = 1 << 30;
const REPLICAS_MAX: u64 = GPU_BYTES / REPLICA_BYTES;
const SCHEDULERS_MAX: u64 = 64;
/// Long enough for the election of a new leader during a request, also on a very busy machine. A
/// longer `--timeout` overrides it.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// On a busy machine, earlier retries would only add to the load.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const NEXT_STEPS: &str = "\
Try next (in a clone, the program is target/debug/portwarden):
  portwarden dev --sample    # the web console, with an invented GPU fleet
  portwarden doctor          # check the GPUs and ports of this machine
  portwarden up              # start portwarden on this machine
The tutorials are in docs/tutorials.";

#[derive(Debug, Clone, Copy, clap::Args)]
#[command(after_long_help = "\
Examples:
  portwarden demo
  portwarden demo --replicas 20 --schedulers 8 -o json

The exit code is 1 if two instances get the same port.")]
pub struct Args {
    /// Number of instances to place, 1 to 24; each uses 1 GiB of a GPU with 24 GiB
    #[arg(long, default_value_t = 10, value_parser = up_to(REPLICAS_MAX))]
    replicas: usize,
    /// Number of schedulers that place them at the same time, 1 to 64
    #[arg(long, default_value_t = 4, value_parser = up_to(SCHEDULERS_MAX))]
    schedulers: usize,
}

fn up_to(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

/// An allocation, as a scheduler received it.
struct Placed {
    scheduler: usize,
    /// Endpoint of the node that sent the response.
    endpoint: String,
    allocation: v1::Allocation,
}

struct Outcome {
    placed: Vec<Placed>,
    /// All allocations at the end, from a linearizable read.
    table: Vec<v1::Allocation>,
    /// The id of the leader that was killed.
    killed: u64,
    /// The node id of each endpoint.
    nodes: BTreeMap<String, u64>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    // The demo causes elections and broken connections on purpose: logs about them would only
    // confuse.
    log_to_stderr("off", LogFormat::Text)?;

    let Args { replicas, schedulers } = args;
    let naive = naive(&args).await;
    let bar = output::progress_bar("{spinner} running three nodes ({elapsed})", 0);
    bar.enable_steady_tick(Duration::from_millis(200));
    let outcome = place(&args, globals.timeout().max(CALL_TIMEOUT)).await;
    bar.finish_and_clear();
    let Outcome { placed, table: stored, killed, nodes } = outcome?;

    // The responses must contain no port twice, and must match the state of the cluster.
    let granted = placed.iter().map(|placed| &placed.allocation);
    let unique = granted.clone().map(port).unique().count();
    let lost = granted.clone().filter(|allocation| !stored.contains(allocation)).count();
    let stored_twice = stored.len() - stored.iter().map(port).unique().count();
    let conflicts = (replicas - unique) + stored_twice + lost;
    let naive_conflicts = replicas - naive.len();

    let json = json!({
        "replicas": replicas,
        "schedulers": schedulers,
        "allocations": granted.map(output::Allocation).collect_vec(),
        "unique_ports": unique,
        "conflicts": conflicts,
        "leader_kills": 1,
        "naive_conflicts": naive_conflicts,
    });

    let instances = Table::of(&placed)
        .column(Fixed, "INSTANCE", |instance| &instance.allocation.name)
        .column(Fixed, "WORKER", |instance| &instance.allocation.worker)
        .column(Fixed, "PORT", |instance| port(&instance.allocation))
        .column(Fixed, "GPU MEMORY", |_| "1 GiB")
        .column(Fixed, "TOKEN", |instance| instance.allocation.token)
        .column(Fixed, "SCHEDULER", |instance| scheduler_name(&instance.scheduler))
        .column(Fixed, "NODE", |instance| {
            nodes.get(&instance.endpoint).map(|node| node.to_string()).unwrap_or_default()
        });
    let naive_ports = Table::of(&naive)
        .column(Fixed, "PORT", |(port, _)| port)
        .column(Fixed, "GIVEN BY", |(_, by)| by.iter().map(scheduler_name).join(", "))
        .column(Fixed, "", |(_, by)| if by.len() > 1 { "COLLISION" } else { "" });
    let text = format!(
        "{replicas} replicas of {MODEL}, {schedulers} schedulers, {NODES} nodes; the leader (node \
         {killed}) was killed half way\n\
         \n\
         {}\n\
         \n\
         The same without portwarden (schedulers read, pick and write):\n\
         {}\n\
         \n\
         portwarden: {unique} unique ports for {replicas} instances, {conflicts} conflicts, 1 \
         leader killed\n\
         without portwarden: {naive_conflicts} of {replicas} instances got a port that was already \
         taken\n\
         \n\
         {NEXT_STEPS}",
        instances.render(Format::Wide),
        naive_ports.render(Format::Wide),
    );

    output::print(globals.output, &json, || text)?;
    ensure!(
        conflicts == 0,
        "{conflicts} conflicts, {unique} unique ports for {replicas} instances"
    );
    Ok(())
}

/// Starts the cluster and the schedulers, and kills the leader after half of the instances are
/// placed.
async fn place(args: &Args, timeout: Duration) -> anyhow::Result<Outcome> {
    let mut cluster = Cluster::start_temporary(Settings::default(), NODES).await?;
    let nodes = cluster.endpoints().into_iter().zip(1..).collect();
    // Each scheduler begins at another node.
    let connect = |scheduler: usize| {
        let mut endpoints = cluster.endpoints();
        endpoints.rotate_left(scheduler % usize::from(NODES));
        Client::connect(
            endpoints,
            Options { timeout, attempt_timeout: ATTEMPT_TIMEOUT, ..Options::default() },
        )
    };
    let clients: Vec<_> = (0..args.schedulers).map(connect).try_collect()?;
    clients[0].worker_register(WORKER, worker()).await?;

    let half = args.replicas.div_ceil(2);
    let mut placed = schedule(&clients, 0..half).await?;
    let killed = cluster.leader().await?;
    let ((), rest) = join(cluster.kill(killed), schedule(&clients, half..args.replicas)).await;
    placed.extend(rest?);
    placed.sort_by_key(|placed| placed.allocation.token);

    let table = clients[0].list(v1::ListRequest::default()).await?.items;
    for id in 1..=NODES {
        cluster.kill(id.into()).await;
    }
    Ok(Outcome { placed, table, killed, nodes })
}

/// Lets all schedulers place their share of these instances at the same time. Each scheduler has
/// one client.
async fn schedule(clients: &[Client], instances: Range<usize>) -> anyhow::Result<Vec<Placed>> {
    let run_scheduler = async |(scheduler, client): (usize, &Client)| {
        let mut placed = Vec::new();
        for instance in instances.clone().filter(|i| i % clients.len() == scheduler) {
            let mut granted = client.allocate(vec![claim(instance)]).await?.allocations;
            let allocation = granted.pop().context("the response has no allocation")?;
            placed.push(Placed { scheduler, endpoint: client.last_endpoint(), allocation });
        }
        anyhow::Ok(placed)
    };
    let placed = try_join_all(clients.iter().enumerate().map(run_scheduler)).await?;
    Ok(placed.into_iter().flatten().collect())
}

fn worker() -> v1::WorkerSpec {
    let gpu =
        v1::GpuSpec { memory_bytes: GPU_BYTES, vendor: "nvidia".into(), ..Default::default() };
    let mut spec = workload::spec(FIRST_PORT, FIRST_PORT + PORTS - 1);
    spec.ranges[0].name = "service".into();
    v1::WorkerSpec { gpus: vec![gpu], ..spec }
}

fn claim(instance: usize) -> v1::Claim {
    let name = format!("qwen2.5-{:05x}", (instance + 1) * 0x9e37 % 0xf_ffff);
    let share = Some(v1::gpu_request::Share::MemoryBytes(REPLICA_BYTES));
    let gpus = Some(v1::GpuRequest { count: 1, share, ..Default::default() });
    let labels = BTreeMap::from([("model".to_string(), MODEL.to_string())]);
    v1::Claim { gpus, labels, bound: false, ..workload::claim(&name, WORKER, 1) }
}

/// Places the instances without portwarden. Each scheduler reads the list of used ports, picks the
/// first free port and adds it to the list. Other schedulers do the same between these steps.
/// Returns the schedulers that have granted each port.
async fn naive(args: &Args) -> Vec<(u32, Vec<usize>)> {
    let in_use = RefCell::new(BTreeMap::<u32, Vec<usize>>::new());
    let run_scheduler = async |scheduler: usize| {
        for _instance in (scheduler..args.replicas).step_by(args.schedulers) {
            let port = in_use.borrow().keys().last().map_or(FIRST_PORT, |last| last + 1);
            yield_now().await;
            in_use.borrow_mut().entry(port).or_default().push(scheduler);
            yield_now().await;
        }
    };
    join_all((0..args.schedulers).map(run_scheduler)).await;
    in_use.into_inner().into_iter().collect()
}

fn port(allocation: &v1::Allocation) -> u32 {
    allocation.ports.first().map_or(0, |port| port.number)
}

fn scheduler_name(scheduler: &usize) -> String {
    format!("scheduler-{}", scheduler + 1)
}
