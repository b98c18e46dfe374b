//! `portwarden dev`: runs a cluster in one process, for development and first experiments.

use portwarden_client::{Client, Options};
use portwarden_daemon::dev::Cluster;
use portwarden_daemon::sample::{self, Sample};
use portwarden_daemon::service::stop_signals;
use portwarden_daemon::{Settings, paths};

use crate::error::of_node;
use crate::globals::Globals;
use crate::settings::{refused_by, with_variable};
use crate::user::ui::bind_console;
use crate::{output, parse};

pub(crate) const NODES_MAX: u16 = 5;

#[derive(Debug, Clone, clap::Args)]
#[command(
    args(refused_by("dev")),
    mut_args(with_variable),
    after_long_help = "\
Examples:
  # Three nodes at 127.0.0.1:7601 to 7603, data kept in ./portwarden-dev
  portwarden dev

  # See the web console with an invented fleet
  portwarden dev --sample

  # Use another directory; the next start with it continues with the same data
  portwarden dev --data-dir /tmp/try

The first node has the ports of --listen, --listen-peer and --listen-http, and
each further node has the next ones. Several nodes need the same --listen-peer
at each start with the same data. If another user can change the current
directory, the default is portwarden-dev beside the directory of `up`."
)]
pub struct Args {
    /// Number of nodes
    #[arg(
        long,
        default_value = "3",
        value_parser = parse::choice(["1", "3", "5"], [1, 3, NODES_MAX])
    )]
    nodes: u16,
    /// Serve the web console of a busy, invented fleet; uses free ports, and a temporary directory
    /// in place of --data-dir
    #[arg(long)]
    sample: bool,
    #[command(flatten)]
    settings: Settings,
}

pub async fn run(Args { nodes, sample, mut settings }: Args, _: Globals) -> anyhow::Result<()> {
    // The nodes stop one at a time, and openraft logs errors for each. If Raft fails, the command
    // still ends with an error.
    settings.logging.start("warn,openraft=off")?;
    let cluster = if sample {
        sample::prepare(&mut settings);
        let cluster = Cluster::start_temporary(settings, nodes).await.map_err(of_node)?;
        tokio::select! {
            played = play_sample(&cluster) => played?,
            () = stop_signals(1)? => {}
        }
        cluster
    } else {
        let cluster = Cluster::start(settings, nodes).await.map_err(of_node)?;
        announce(&cluster).await?;
        cluster
    };
    cluster.until_stopped().await
}

/// Returns the shell command after which other commands use this cluster.
fn export(cluster: &Cluster) -> String {
    let has_config = paths::client_configs().iter().any(|file| file.exists());
    let ignore_config = if has_config { " PORTWARDEN_CLIENT_CONFIG=/dev/null" } else { "" };
    format!("export PORTWARDEN_ENDPOINTS={}{ignore_config}", cluster.endpoints()[0])
}

async fn announce(cluster: &Cluster) -> anyhow::Result<()> {
    let endpoints = cluster.endpoints();
    let Settings { data_dir, listen_http, .. } = &cluster.settings;

    output::emit(&format!(
        "{nodes} nodes are running, and node {leader} is the leader
clients connect to {endpoints}; the data is in {dir}
every user of this host can change everything; `portwarden up` identifies them

Try, in another terminal:
  {export}
  portwarden worker register gpu1 --address 127.0.0.1 --range service=40000-40063 \
    --gpu memory=24GiB,model=RTX4090
  portwarden allocate web-1 --worker gpu1 --ports 1
  portwarden allocate qwen-1 --ports 1 --gpus 1 --gpu-memory 1GiB
  portwarden list
  portwarden status
  curl -s {http}/metrics

Ctrl-C stops the cluster and keeps its data.\n",
        nodes = endpoints.len(),
        leader = cluster.leader().await?,
        endpoints = endpoints.join(","),
        dir = data_dir.clone().unwrap_or_default().display(),
        export = export(cluster),
        http = listen_http.as_ref().map(ToString::to_string).unwrap_or_default(),
    ))
}

/// Plays the sample and serves its console, until one of them fails.
async fn play_sample(cluster: &Cluster) -> anyhow::Result<()> {
    let client = Client::connect(cluster.endpoints(), Options::default())?;
    output::note("inventing a fleet and its last 24 hours");
    let sample = Sample::create(cluster, client.clone()).await?;
    let console = bind_console(client, None).await?;

    output::emit(&format!(
        "Open the console in a browser:
  {}

Or try, in another terminal:
  {}
  portwarden gpus --all
  portwarden queue
  portwarden history --since 24h --sum owner

Ctrl-C stops the cluster.\n",
        console.link,
        export(cluster),
    ))?;

    tokio::select! {
        served = console.serve() => Ok(served?),
        () = sample.play() => Ok(()),
    }
}
