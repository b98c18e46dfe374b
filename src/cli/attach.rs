//! `portwarden attach`: moves an allocation to another lease, or detaches it from its lease.

use clap::ArgGroup;

use super::error::fenced_by;
use super::globals::Globals;
use super::{output, parse};

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("to").args(["lease", "detach"]).required(true)),
    after_long_help = "Examples:
  portwarden attach qwen-0 --token 7 --lease 12
  # Without a lease, the allocation lasts until it is released
  portwarden attach qwen-0 --token 7 --detach

After a restart, a scheduler can move its allocations to a new lease, so that
the instances keep their ports."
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
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let Args { holder: parse::Holder { name, token, version }, lease, detach: _ } = args;
    let client = globals.client()?;
    let response =
        client.attach(&name, token, version, lease.unwrap_or(0)).await.map_err(fenced_by(token))?;
    output::print_grant(globals.output, &response.allocation.unwrap_or_default())
}
