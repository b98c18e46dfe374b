//! `portwarden ui`: serves the web console on loopback, with the identity of the caller.

use portwarden_client::Client;
use portwarden_console::Console;
use portwarden_daemon::service::stop_signals;
use serde_json::json;

use crate::globals::Globals;
use crate::operator::token::Secret;
use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden ui
  # From your own computer; each user of gpu1 picks another port
  ssh -t -L 7942:127.0.0.1:7942 gpu1 portwarden ui --port 7942

The console listens only on 127.0.0.1. Its link contains a secret, with which a
browser can see the cluster and act as you until this command ends.")]
pub struct Args {
    /// Port on 127.0.0.1; 0 lets the system choose [default: the first free one from 7900 on]
    #[arg(long)]
    port: Option<u16>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    // Wrong endpoints or credentials are easier to correct in the terminal than in the browser.
    globals.admin_client().await?.status().await?;
    let console = bind_console(globals.patient_client()?, args.port).await?;
    let stopped = stop_signals(1)?;
    let Console { link, port, .. } = &console;
    output::print(globals.output, &json!({ "url": link }), || link.clone())?;
    output::note(&format!(
        "open the link in a browser, and keep it secret; Ctrl-C ends the console\n\
         note: from another computer, first run `ssh -L {port}:127.0.0.1:{port} THIS_HOST`"
    ));
    tokio::select! {
        served = console.serve() => Ok(served?),
        () = stopped => Ok(()),
    }
}

pub async fn bind_console(client: Client, port: Option<u16>) -> anyhow::Result<Console> {
    Console::bind(client, port, &Secret::new("", None)?.text).await
}
