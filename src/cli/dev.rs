//! `portwarden dev`: runs a cluster in one process, for development and first experiments.
//!
//! The nodes use fixed ports from 7601 on and keep their data, so that the next start continues with the same state.

mod fleet;
mod sample;

use std::path::PathBuf;
use std::process::ExitCode;

use portwarden_client::{Client, Options};
use portwarden_grpc::startup::Server;
use portwarden_server::Lifecycle;

use self::sample::Sample;
use super::embedded::{self, NodePorts};
use super::globals::Globals;
use super::logging::{LogFormat, log_to_stderr};
use super::serve::{UP_PORTS, until_stopped};
use super::service::stop_signals;
use super::ui::Console;
use super::{output, paths};

#[derive(Debug, Clone, clap::Args)]
#[command(after_long_help = "\
Examples:
  # Three nodes at 127.0.0.1:7601 to 7603, data kept in ./portwarden-dev
  portwarden dev

  # See the web console with an invented fleet
  portwarden dev --sample

  # Use another directory; the next start with it continues with the same data
  portwarden dev --data-dir /tmp/try")]
pub struct Args {
    /// Number of nodes: 1, 3 or 5
    #[arg(long, default_value = "3", value_parser = ["1", "3", "5"])]
    nodes: String,
    /// Directory for the data of the nodes [default: portwarden-dev]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Fill a temporary cluster with a busy, invented fleet, and serve the web console
    #[arg(long, conflicts_with = "data_dir")]
    sample: bool,
}

pub async fn run(args: Args, _: Globals) -> anyhow::Result<ExitCode> {
    // The nodes stop one at a time, and openraft logs errors for each. If Raft fails, the command still ends with an error.
    log_to_stderr("warn,openraft=off", LogFormat::Text)?;
    let nodes: u16 = args.nodes.parse()?;
    let [clients, peers, http] = UP_PORTS;
    let ports: Vec<_> = (0..nodes)
        .map(|n| NodePorts { clients: clients + n, peers: peers + n, http: Some(http + n) })
        .collect();
    let temporary = args.sample.then(tempfile::tempdir).transpose()?;
    let default_dir = temporary.as_ref().map_or("portwarden-dev".into(), |dir| dir.path().into());
    let data_dir = args.data_dir.unwrap_or(default_dir);
    let lifecycle = if args.sample { sample::prepare() } else { Lifecycle::default() };
    let servers = embedded::start(&data_dir, &ports, &lifecycle).await?;
    let leader = embedded::leader(&servers).await?;
    let ignore_config = match paths::client_configs().iter().any(|file| file.exists()) {
        true => {
            "\n  export PORTWARDEN_CLIENT_CONFIG=/dev/null    # client.toml names another cluster"
        }
        false => "",
    };
    if args.sample {
        tokio::select! {
            played = play_sample(&servers, ignore_config) => played?,
            () = stop_signals(1)? => {}
        }
        return until_stopped(servers, None).await;
    }
    let text = format!(
        "{nodes} nodes are running, and node {leader} is the leader
clients connect to 127.0.0.1:{first} to {last}; the data is in {dir}
every user of this host can change everything; `portwarden up` identifies them

Try, in another terminal:{ignore_config}
  portwarden worker register gpu1 --address 127.0.0.1 --range service=40000-40063 --gpu memory=24GiB,model=RTX4090
  portwarden allocate web-1 --worker gpu1 --ports 1
  portwarden allocate qwen-1 --selector '' --ports 1 --gpus 1 --gpu-memory 1GiB
  portwarden list
  portwarden status
  curl -s 127.0.0.1:{http}/metrics

Ctrl-C stops the cluster and keeps its data.\n",
        leader = servers[leader].node.id(),
        first = clients,
        last = clients + nodes - 1,
        dir = data_dir.display(),
    );
    output::emit(&text)?;
    until_stopped(servers, None).await
}

/// Plays the sample and serves its console, until one of them fails.
async fn play_sample(servers: &[Server], ignore_config: &str) -> anyhow::Result<()> {
    let client = Client::connect(embedded::endpoints(servers), Options::default())?;
    output::note("inventing a fleet and its last 24 hours");
    let sample = Sample::create(servers, client.clone()).await?;
    let console = Console::bind(client, None).await?;
    output::emit(&format!(
        "Open the console in a browser:
  {}

Or try, in another terminal:{ignore_config}
  portwarden gpus --all
  portwarden queue
  portwarden history --since 24h --sum owner

Ctrl-C stops the cluster.\n",
        console.link
    ))?;
    tokio::select! {
        served = console.serve() => Ok(served?),
        () = sample.play() => Ok(()),
    }
}
