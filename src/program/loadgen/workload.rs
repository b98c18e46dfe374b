//! The workloads of `portwarden bench`: their flags, their workers and callers, and their clean-up.

use std::sync::Arc;

use clap::{ValueEnum, builder::RangedI64ValueParser};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use portwarden_client::{Client, ClientError, Options, v1};
use uuid::Uuid;

use super::callers::{Batches, Pairs, Reads, Turns};
use super::load::Caller;

#[derive(Debug, Clone, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden bench
  portwarden bench --clients 256 --seconds 30 --hot -o json
  portwarden bench --workload batch --clients 8 --batch 256
  portwarden bench --by-label --workers 1000
  portwarden bench --workload get --clients 256

Ctrl-C ends the measurement early. The workers and allocations of the benchmark
are removed in any case.")]
pub struct Args {
    /// Kind of requests that the clients send
    #[arg(long, value_enum, default_value_t = Workload::Allocate)]
    pub workload: Workload,
    /// Number of concurrent clients; each has one request, or one batch, in flight
    #[arg(long, default_value_t = 64, value_parser = up_to(10_000))]
    pub clients: u32,
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub seconds: u64,
    /// Send all claims to one worker
    #[arg(long)]
    pub hot: bool,
    /// Number of workers to spread the claims over
    #[arg(long, default_value_t = 16, conflicts_with = "hot", value_parser = up_to(10_000))]
    pub workers: u32,
    /// Let the cluster choose the worker of each claim, by a label that a tenth of the workers have
    #[arg(long, conflicts_with = "hot", help_heading = "Advanced")]
    pub by_label: bool,
    /// Number of claims in each request; more than one is a gang
    #[arg(long, default_value_t = 1, value_parser = up_to(64), help_heading = "Advanced")]
    pub gang: u32,
    /// Number of ports in each claim
    #[arg(long, default_value_t = 1, value_parser = up_to(64), help_heading = "Advanced")]
    pub ports: u32,
    /// With --workload batch: number of commands that each client has in flight
    #[arg(long, default_value_t = 64, value_parser = up_to(4096), help_heading = "Advanced")]
    pub batch: u32,
    /// Number of connections that the clients share
    #[arg(long, default_value_t = 4, value_parser = up_to(64), help_heading = "Advanced")]
    pub connections: u32,
    /// Whether each connection prefers another node. Only `benches/peers` sets this.
    #[arg(skip)]
    pub spread: bool,
}

/// Parses a number from 1 to `max`. The other subcommands use it too.
pub fn up_to(max: u32) -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(max))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Allocate and release, with one request for each
    Allocate,
    /// Allocate and release, with calls that share requests, as in the Rust client
    Batch,
    /// Read allocations (linearizable)
    Get,
    /// Read allocations (linearizable), with the commands of several clients in each request
    GetBatch,
    /// Read allocations from any replica (stale)
    GetStale,
}

impl Workload {
    /// The value of `--workload`.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no value is skipped").get_name().into()
    }
}

const RANGE_FIRST: u32 = 10_000;
/// Last port of the single worker of `--hot`. It needs more ports than each of many workers.
const RANGE_LAST_HOT: u32 = 29_999;
const RANGE_LAST: u32 = 10_999;
/// Key of the label that `--by-label` selects workers with.
const LABEL: &str = "bench";
/// Number of different values of the label.
const LABELS: usize = 10;
/// Number of concurrent calls during the set-up and the clean-up.
const AT_ONCE: usize = 64;
/// Number of allocations that the read workloads read.
const READ_INSTANCES: u32 = 64;

/// Puts the endpoint of the leader first, if there is a leader. Requests to it need not be
/// forwarded.
pub async fn leader_first(
    client: &Client,
    endpoints: &[String],
) -> Result<Vec<String>, ClientError> {
    let status = client.status().await?;
    let leader = status.members.into_iter().find(|member| member.id == status.leader);
    let uses_socket = client.last_endpoint().starts_with(portwarden_client::UNIX_SCHEME);
    let leader = leader.filter(|member| !member.endpoint.is_empty() && !uses_socket);
    let first = leader.map(|member| member.endpoint);
    let others = endpoints.iter().filter(|endpoint| first.as_ref() != Some(endpoint));
    Ok(first.iter().chain(others).cloned().collect())
}

/// A run of the benchmark. The names of all its workers and allocations begin with `prefix`, so
/// that it can remove them, and several runs do not disturb each other.
pub struct Bench {
    pub prefix: String,
    /// The leader first.
    pub endpoints: Vec<String>,
    /// The options of all clients.
    pub options: Options,
    /// Existing workers to use. If empty, the run registers workers of its own.
    pub on: Vec<String>,
}

impl Bench {
    fn client(&self) -> Result<Client, ClientError> {
        Client::connect(self.endpoints.clone(), self.options.clone())
    }

    /// Returns the names of the workers that this run registers.
    fn workers(&self, args: &Args) -> impl Iterator<Item = String> {
        let wanted = if args.hot { 1 } else { args.workers };
        let count = if self.on.is_empty() { wanted } else { 0 };
        (0..count).map(|i| format!("{}w{i}", self.prefix))
    }

    /// Registers the workers of this run.
    pub async fn register(&self, args: &Args) -> anyhow::Result<()> {
        let client = self.client()?;
        let last = if args.hot { RANGE_LAST_HOT } else { RANGE_LAST };
        let spec = spec(RANGE_FIRST, last);
        if !args.by_label {
            return register(&client, self.workers(args), &spec).await;
        }
        for label in 0..LABELS {
            let labels = [(LABEL.into(), format!("{}{label}", self.prefix))].into();
            let labelled = v1::WorkerSpec { labels, ..spec.clone() };
            let workers = self.workers(args).skip(label).step_by(LABELS);
            register(&client, workers, &labelled).await?;
        }
        Ok(())
    }

    /// Places claim `number` on `worker`. With `--by-label`, the cluster chooses among the workers
    /// with one label.
    fn placement(&self, args: &Args, worker: &str, number: u32) -> v1::claim::Placement {
        if !args.by_label {
            return v1::claim::Placement::Worker(worker.into());
        }
        let selector = format!("{LABEL}={}{}", self.prefix, number as usize % LABELS);
        v1::claim::Placement::Select(v1::Selection { selector, ..Default::default() })
    }

    /// Creates one client for each of `--connections`.
    fn clients(&self, args: &Args) -> portwarden_client::Result<Vec<Client>> {
        let combines_calls = matches!(args.workload, Workload::Batch | Workload::GetBatch);
        let options = Options { combines_calls, ..self.options.clone() };
        let connect = |i: u32| {
            let mut endpoints = self.endpoints.clone();
            if args.spread {
                endpoints.rotate_left(i as usize % self.endpoints.len());
            }
            Client::connect(endpoints, options.clone())
        };
        (0..args.connections).map(connect).collect()
    }

    /// Creates one caller for each of `--clients`. For the read workloads, it also makes the
    /// allocations to read.
    pub async fn callers(&self, args: &Args) -> anyhow::Result<Vec<Box<dyn Caller>>> {
        let workers: Vec<String> =
            if self.on.is_empty() { self.workers(args).collect() } else { self.on.clone() };
        let in_turns: Arc<[String]> =
            if args.by_label { [].into() } else { workers.clone().into() };
        let clients = self.clients(args)?;

        let at = |i: u32| i as usize % clients.len();
        let worker = |i: u32| workers[i as usize % workers.len()].as_str();
        let gang = |name: &str, i: u32| -> Vec<v1::Claim> {
            let claim = |j| v1::Claim {
                placement: Some(self.placement(args, worker(i + j), i + j)),
                ..claim(&format!("{name}-{j}"), "", args.ports)
            };
            (0..args.gang).map(claim).collect()
        };

        let read = |i: u32| format!("{}r{}", self.prefix, i % READ_INSTANCES);
        if !matches!(args.workload, Workload::Allocate | Workload::Batch) {
            for i in 0..READ_INSTANCES {
                clients[0].allocate(vec![claim(&read(i), worker(i), args.ports)]).await?;
            }
        }

        let caller = |i: u32| -> Box<dyn Caller> {
            let name = format!("{}{i}", self.prefix);
            match args.workload {
                Workload::Allocate => Box::new(Pairs {
                    client: clients[at(i)].clone(),
                    claims: gang(&name, i * args.gang),
                    turns: Turns::new(in_turns.clone(), (i * args.gang) as usize),
                    held: Vec::new(),
                }),
                Workload::Batch => Box::new(Batches {
                    client: clients[at(i)].clone(),
                    gangs: (0..args.batch)
                        .map(|j| gang(&format!("{name}-{j}"), (i * args.batch + j) * args.gang))
                        .collect(),
                    turns: Turns::new(in_turns.clone(), (i * args.batch * args.gang) as usize),
                    held: Vec::new(),
                }),
                Workload::Get | Workload::GetBatch | Workload::GetStale => Box::new(Reads {
                    client: clients[at(i)].clone(),
                    name: read(i),
                    stale: args.workload == Workload::GetStale,
                }),
            }
        };
        Ok((0..args.clients).map(caller).collect())
    }

    /// Releases the remaining allocations of this run, and removes its workers.
    pub async fn clean_up(&self, args: &Args) -> anyhow::Result<()> {
        let client = self.client()?;
        let request = v1::ListRequest { name_prefix: self.prefix.clone(), ..Default::default() };
        let left = client.list(request).await?.items;
        let release =
            async |held: v1::Allocation| client.release(&held.name, held.token).await.map(drop);
        stream::iter(left).map(release).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        let remove = async |name: String| client.worker_remove(&name).await.map(drop);
        let all = stream::iter(self.workers(args)).map(remove);
        Ok(all.buffer_unordered(AT_ONCE).try_collect().await?)
    }
}

/// Describes a worker with one port range.
pub fn spec(first: u32, last: u32) -> v1::WorkerSpec {
    let range = v1::PortRange { name: "bench".into(), first, last };
    v1::WorkerSpec { address: "127.0.0.1".into(), ranges: vec![range], ..Default::default() }
}

/// Registers workers with the same description, several at the same time.
pub async fn register(
    client: &Client,
    names: impl Iterator<Item = String>,
    spec: &v1::WorkerSpec,
) -> anyhow::Result<()> {
    let register = async |name: String| client.worker_register(&name, spec.clone()).await.map(drop);
    Ok(stream::iter(names).map(register).buffer_unordered(AT_ONCE).try_collect().await?)
}

/// Creates a claim for `count` ports. Its uid is random, because the table refuses the uid of an
/// allocation that has ended.
pub fn claim(name: &str, worker: &str, count: u32) -> v1::Claim {
    let ports = v1::port_request::Ports::Count(count);
    v1::Claim {
        name: name.into(),
        uid: format!("{:x}", Uuid::new_v4().as_u64_pair().1),
        placement: Some(v1::claim::Placement::Worker(worker.into())),
        ports: vec![v1::PortRequest { ports: Some(ports), ..Default::default() }],
        bound: true,
        ..Default::default()
    }
}
