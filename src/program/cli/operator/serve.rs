//! `portwarden serve`: runs one node of a cluster until it is stopped.

use portwarden_daemon::{Settings, serve};
use portwarden_listener::tls::TlsFiles;

use crate::error::{of_node, usage};
use crate::globals::Globals;
use crate::settings::with_variable;

#[derive(Debug, clap::Args)]
#[command(
    mut_args(with_variable),
    after_long_help = "\
Examples:
  # The first of three nodes; start the other two with the same
  # --initial-cluster, but their own id, directory and addresses
  portwarden serve --id 1 --data-dir ./n1 --listen 127.0.0.1:7601 \\
    --listen-peer 127.0.0.1:7701 --listen-http 127.0.0.1:7801 \\
    --initial-cluster 1=127.0.0.1:7701,2=127.0.0.1:7702,3=127.0.0.1:7703

  # Add a fourth node: --join takes the peer address of any member. It joins as
  # a learner; `portwarden member promote 4` makes it a voter
  portwarden serve --id 4 --data-dir ./n4 --listen 127.0.0.1:7604 \\
    --listen-peer 127.0.0.1:7704 --join 127.0.0.1:7701

  # Three nodes with the same command: no node needs an id or its own address.
  # The cluster is bootstrapped when all three are up
  portwarden serve --data-dir ./data --listen 0.0.0.0:7601 \\
    --listen-peer 0.0.0.0:7701 --join n1:7701,n2:7701,n3:7701 --expect 3 \\
    --ca ca.crt --cert node.crt --key node.key

  # Read the settings from a file (id = 1, data-dir = \"./n1\", …)
  portwarden serve --config node1.toml

--initial-cluster creates the cluster at the first start, and must be the same
on all its nodes. Later starts ignore --initial-cluster, --join, --expect,
--voters and --replace-after. The last two need --expect.

SIGTERM or Ctrl-C stops the node. A leader transfers its leadership first."
)]
pub struct Args {
    #[command(flatten)]
    options: serve::Options,
    #[command(flatten)]
    settings: Settings,
}

pub async fn run(mut args: Args, globals: Globals) -> anyhow::Result<()> {
    args.options.tls = match (globals.ca, globals.cert, globals.key) {
        (None, None, None) => None,
        (Some(ca), Some(cert), Some(key)) => Some(TlsFiles { ca, cert, key }),
        _ => return Err(usage("--ca, --cert and --key: a node needs all three, or none of them")),
    };
    serve::run(args.settings, args.options).await.map_err(of_node)
}
