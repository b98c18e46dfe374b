//! `portwarden attach`: puts an allocation on a lease, takes it over from another one, or detaches
//! it.

use clap::ArgGroup;
use portwarden_proto::v1;

use crate::error::fenced_by;
use crate::globals::Globals;
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("to").args(["lease", "detach"]).required(true)),
    override_usage = "portwarden attach [OPTIONS] <NAME> --token <TOKEN> <--lease|--detach>",
    after_long_help = "Examples:
  portwarden attach qwen-0 --token 7 --lease 12
  # Without a lease, the allocation lasts until it is released
  portwarden attach qwen-0 --token 7 --detach
  # Become the holder of a running instance, for example after a restart
  portwarden attach qwen-0 --token 7 --lease 13 --take-over

A takeover prints a new fencing token. The former holder can then no longer
change or release the allocation, even if its lease has not ended."
)]
pub struct Args {
    #[command(flatten)]
    holder: parse::Holder,
    /// Id of the new lease
    #[arg(long, value_name = "ID", allow_negative_numbers = true, value_parser = parse::id())]
    lease: Option<u64>,
    /// Detach the allocation from its lease
    #[arg(long)]
    detach: bool,
    /// Take the allocation from its holder; it gets a new fencing token
    #[arg(long, conflicts_with_all = ["detach", "version"])]
    take_over: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let Args { holder: parse::Holder { name, token, version }, lease, take_over, detach: _ } = args;
    let client = globals.client()?;
    let lease = lease.unwrap_or(0);
    let moved = if take_over {
        client.take_over_with(v1::TakeOverRequest { name, token, lease, force: true }).await
    } else {
        let attached = client.attach(&name, token, version, lease).await;
        attached.map(|response| response.allocation.unwrap_or_default())
    };
    output::print_grant(globals.output, &moved.map_err(fenced_by(token))?)
}
