//! `portwarden replica`: listens on a port. `demo --lifecycle` runs it in place of a model server.

use std::process::ExitCode;

use tokio::net::TcpListener;

const EXAMPLES: &str = "\
Examples:
  portwarden replica --port 40000
  portwarden run a --worker w1 --ports 1 -- portwarden replica --port {port}
  portwarden run a --worker w1 --ports 1 \\
    -- portwarden replica --port {port} --fail";

#[derive(Debug, clap::Args)]
#[command(after_long_help = EXAMPLES)]
pub struct Args {
    /// Port to listen on
    #[arg(long)]
    port: u16,
    /// Fail before listening
    #[arg(long)]
    fail: bool,
}

pub async fn run(args: Args) -> anyhow::Result<ExitCode> {
    if args.fail {
        anyhow::bail!("simulated failure (--fail)");
    }
    let listener = TcpListener::bind(("127.0.0.1", args.port)).await?;
    loop {
        // Close each connection at once: the demo only checks that the port is open.
        drop(listener.accept().await?);
    }
}
