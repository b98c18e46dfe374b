//! `portwarden demo`: shows the bug that portwarden prevents.
//!
//! Four schedulers place ten replicas of a model on one worker at the same time. The demo does this twice:
//!
//! - Without portwarden (`naive`): each scheduler reads the list of used ports, picks a free one and writes it
//!   back. Others do the same in between, so several replicas get the same port.
//! - With portwarden (`place`): the schedulers allocate from a cluster of three nodes in this process, which use gRPC
//!   and write logs to disk. The demo kills the leader half way through. All ports are unique.
//!
//! The result is compared with the state of the cluster. The exit code is 1 if any port was granted twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::anyhow;
use clap::builder::RangedI64ValueParser;
use itertools::Itertools as _;
use portwarden_client::{Client, Options};
use portwarden_machine::Settings;
use portwarden_machine::dev::Cluster;
use portwarden_machine::logging::{LogFormat, log_to_stderr};
use portwarden_proto::v1;
use portwarden_runtime::guard;
use serde_json::json;
use tokio::sync::{Barrier, watch};
use tokio::task::{JoinSet, yield_now};

use super::globals::Globals;
use super::output::{self, Format, table};

/// The schedulers of the demo place instances like the example does. The file is a link to it.
#[allow(dead_code)]
#[path = "scheduler.rs"]
mod scheduler;

const NODES: u16 = 3;
const WORKER: &str = "sealgpuhost4090";
const MODEL: &str = "Qwen2.5-0.5B-Q4_K_M";
const FIRST_PORT: u32 = 40_000;
const PORTS: u32 = 1024;
const GPU_BYTES: u64 = 24 << 30;
/// GPU memory of one replica.
const REPLICA_BYTES: u64 = 1 << 30;
const REPLICAS_MAX: u32 = (GPU_BYTES / REPLICA_BYTES) as u32;
const SCHEDULERS_MAX: u32 = 64;
/// Long enough for the election of a new leader during a request.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, clap::Args)]
#[command(after_long_help = "\
Examples:
  portwarden demo
  portwarden demo --replicas 20 --schedulers 8 -o json

The exit code is 1 if two instances get the same port.")]
pub struct Args {
    /// Number of instances to place, 1 to 24; each uses 1 GiB of a GPU with 24 GiB
    #[arg(long, default_value_t = 10, value_parser = up_to(REPLICAS_MAX))]
    replicas: u32,
    /// Number of schedulers that place them at the same time, 1 to 64
    #[arg(long, default_value_t = 4, value_parser = up_to(SCHEDULERS_MAX))]
    schedulers: u32,
}

fn up_to(max: u32) -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(max))
}

/// An allocation, as a scheduler received it.
struct Placed {
    scheduler: u32,
    /// Endpoint of the node that sent the response.
    endpoint: String,
    allocation: v1::Allocation,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    // The demo causes elections and broken connections on purpose: logs about them would only confuse.
    log_to_stderr("off", LogFormat::Text)?;
    let naive = naive(args.replicas, args.schedulers).await;
    let cluster = Cluster::start_temporary(Settings::default(), NODES).await?;
    let outcome = place(&args, cluster).await?;
    report(&args, globals.output, outcome, naive)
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

/// Registers the worker, starts the schedulers, and kills the leader after half of the instances are placed.
async fn place(args: &Args, mut cluster: Cluster) -> anyhow::Result<Outcome> {
    let endpoints = cluster.endpoints();
    let nodes = endpoints.iter().cloned().zip(1..).collect();
    let client = |first: u32| {
        let mut endpoints = endpoints.clone();
        endpoints.rotate_left(first as usize % usize::from(NODES));
        Client::connect(endpoints, Options { timeout: CALL_TIMEOUT, ..Options::default() })
    };
    client(0)?.worker_register(WORKER, worker()).await?;

    let name = |i: u32| format!("qwen2.5-{:05x}", u64::from(i + 1) * 0x9e37 % 0xf_ffff);
    let waiting: VecDeque<String> = (0..args.replicas).map(name).collect();
    let waiting = Arc::new(Mutex::new(waiting));
    // The second half is placed while the leader is being killed.
    let half = args.replicas as usize / 2;
    let (kill, killing) = watch::channel(false);
    let (count, mut acknowledged) = watch::channel(0usize);
    let count = Arc::new(count);
    let mut schedulers = JoinSet::new();
    for scheduler in 0..args.schedulers {
        let client = client(scheduler)?;
        let (waiting, count, mut killing) = (waiting.clone(), count.clone(), killing.clone());
        schedulers.spawn(async move {
            let mut placed = Vec::new();
            loop {
                let (name, left) = {
                    let mut waiting = guard(&waiting);
                    let Some(name) = waiting.pop_front() else {
                        return Ok::<_, anyhow::Error>(placed);
                    };
                    (name, waiting.len())
                };
                if left < half {
                    let _ = killing.wait_for(|kill| *kill).await;
                }
                let allocation = scheduler::place(&client, claim(&name)).await?;
                count.send_modify(|count| *count += 1);
                let endpoint = client.last_endpoint().to_string();
                placed.push(Placed { scheduler, endpoint, allocation });
            }
        });
    }

    let first_half = args.replicas as usize - half;
    let mut placed = Vec::new();
    loop {
        tokio::select! {
            _ = acknowledged.wait_for(|count| *count >= first_half) => break,
            // If a scheduler fails, the demo fails: the others would wait for the missing instances forever.
            Some(done) = schedulers.join_next() => placed.extend(done??),
        }
    }
    let killed = cluster.leader().await?;
    let _ = kill.send(true);
    cluster.kill(killed).await;

    while let Some(done) = schedulers.join_next().await {
        placed.extend(done??);
    }
    placed.sort_by_key(|p| p.allocation.token);
    let table = client(0)?.list(v1::ListRequest::default()).await?.items;
    for id in 1..=NODES {
        cluster.kill(id.into()).await;
    }
    Ok(Outcome { placed, table, killed, nodes })
}

fn worker() -> v1::WorkerSpec {
    v1::WorkerSpec {
        address: "127.0.0.1".into(),
        ranges: vec![v1::PortRange {
            name: "service".into(),
            first: FIRST_PORT,
            last: FIRST_PORT + PORTS - 1,
        }],
        gpus: vec![v1::GpuSpec {
            index: 0,
            uuid: String::new(),
            model: "RTX4090".into(),
            memory_bytes: GPU_BYTES,
            vendor: "nvidia".into(),
        }],
        ..v1::WorkerSpec::default()
    }
}

fn claim(name: &str) -> v1::Claim {
    v1::Claim {
        name: name.into(),
        uid: uuid::Uuid::new_v4().to_string(),
        placement: Some(v1::claim::Placement::Worker(WORKER.into())),
        ports: vec![v1::PortRequest {
            ports: Some(v1::port_request::Ports::Count(1)),
            ..v1::PortRequest::default()
        }],
        gpus: Some(v1::GpuRequest {
            count: 1,
            share: Some(v1::gpu_request::Share::MemoryBytes(REPLICA_BYTES)),
            ..v1::GpuRequest::default()
        }),
        labels: BTreeMap::from([("model".to_string(), MODEL.to_string())]),
        ..v1::Claim::default()
    }
}

/// Places the instances without portwarden. Each scheduler reads the list of used ports, picks the first free port
/// and adds it to the list. Other schedulers do the same between these steps. Returns pairs of scheduler and port.
async fn naive(replicas: u32, schedulers: u32) -> Vec<(u32, u32)> {
    let in_use: Arc<Mutex<Vec<(u32, u32)>>> = Arc::default();
    let start = Arc::new(Barrier::new(schedulers as usize));
    let tasks: Vec<_> = (0..schedulers)
        .map(|scheduler| {
            let (in_use, start) = (in_use.clone(), start.clone());
            let mine = (0..replicas).filter(|i| i % schedulers == scheduler).count();
            tokio::spawn(async move {
                for round in 0..mine.max(1) {
                    let read: BTreeSet<u32> = {
                        let table = guard(&in_use);
                        table.iter().map(|(_, port)| *port).collect()
                    };
                    if round == 0 {
                        start.wait().await; // all schedulers have read the list now
                    }
                    yield_now().await;
                    if round < mine
                        && let Some(port) =
                            (FIRST_PORT..FIRST_PORT + PORTS).find(|p| !read.contains(p))
                    {
                        let mut table = guard(&in_use);
                        table.push((scheduler, port));
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        let _ = task.await;
    }
    guard(&in_use).clone()
}

/// Counts the items that are equal to an earlier one.
fn duplicates<T: Ord>(ports: impl Iterator<Item = T>) -> usize {
    let mut seen = BTreeSet::new();
    let mut count = 0;
    for port in ports {
        count += usize::from(!seen.insert(port));
    }
    count
}

fn report(
    args: &Args,
    format: Format,
    outcome: Outcome,
    naive: Vec<(u32, u32)>,
) -> anyhow::Result<ExitCode> {
    let held = |a: &v1::Allocation| (a.worker.clone(), a.ports.first().map_or(0, |p| p.number));
    let by_table: BTreeMap<_, _> = outcome.table.iter().map(|a| (a.name.clone(), a)).collect();
    let acked = outcome.placed.iter().map(|p| &p.allocation);
    // The responses must contain no port twice, and must match the state of the cluster.
    let lost = acked.clone().filter(|a| by_table.get(&a.name) != Some(a)).count();
    let conflicts =
        duplicates(acked.clone().map(held)) + duplicates(outcome.table.iter().map(held)) + lost;
    let unique: BTreeSet<_> = acked.clone().map(held).collect();
    let naive_conflicts = duplicates(naive.iter().map(|(_, port)| *port));

    let mut text = String::new();
    match format {
        Format::Json => {
            let object = json!({
                "replicas": args.replicas,
                "schedulers": args.schedulers,
                "allocations": acked.map(output::Allocation).collect_vec(),
                "unique_ports": unique.len(),
                "conflicts": conflicts,
                "leader_kills": 1,
                "naive_conflicts": naive_conflicts,
            });
            writeln!(text, "{object:#}")?;
        }
        Format::Table | Format::Wide | Format::Csv => {
            writeln!(
                text,
                "{} replicas of {MODEL}, {} schedulers, {NODES} nodes; the leader (node {}) was \
                 killed half way\n",
                args.replicas, args.schedulers, outcome.killed
            )?;
            let rows = outcome.placed.iter().map(|p| {
                let a = &p.allocation;
                vec![
                    a.name.clone(),
                    a.worker.clone(),
                    held(a).1.to_string(),
                    "1 GiB".to_string(),
                    a.token.to_string(),
                    format!("scheduler-{}", p.scheduler + 1),
                    outcome.nodes.get(&p.endpoint).map_or_else(String::new, u64::to_string),
                ]
            });
            let head = ["INSTANCE", "WORKER", "PORT", "GPU MEMORY", "TOKEN", "SCHEDULER", "NODE"];
            writeln!(text, "{}\n", table(&head, rows))?;

            let mut by_port: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
            for (scheduler, port) in &naive {
                by_port.entry(*port).or_default().push(*scheduler);
            }
            writeln!(text, "The same without portwarden (schedulers read, pick and write):")?;
            let rows = by_port.iter().map(|(port, schedulers)| {
                let who: Vec<_> =
                    schedulers.iter().map(|s| format!("scheduler-{}", s + 1)).collect();
                let verdict = if who.len() > 1 { "COLLISION" } else { "" };
                vec![port.to_string(), who.join(", "), verdict.to_string()]
            });
            writeln!(text, "{}\n", table(&["PORT", "GIVEN BY", ""], rows))?;
            writeln!(
                text,
                "portwarden: {} unique ports for {} instances, {conflicts} conflicts, 1 leader killed",
                unique.len(),
                args.replicas,
            )?;
            writeln!(text, "without portwarden: {naive_conflicts} of {} collide", args.replicas)?;
        }
    }
    output::emit(&text)?;
    match conflicts == 0 && unique.len() == args.replicas as usize {
        true => Ok(ExitCode::SUCCESS),
        false => Err(anyhow!(
            "{conflicts} conflicts, {} unique ports for {} instances",
            unique.len(),
            args.replicas
        )),
    }
}
