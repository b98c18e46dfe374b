//! `portwarden unenforce`: removes the rules of `--enforce` from the kernel.

use anyhow::Context as _;

use crate::globals::Globals;
use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  sudo portwarden unenforce

It needs neither the agent nor the cluster, and ends no program.")]
pub struct Args {}

pub async fn run(_: Args, globals: Globals) -> anyhow::Result<()> {
    let removed =
        portwarden_enforce::remove().context("cannot remove the rules, which needs root")?;
    let text = if removed { "removed the rules" } else { "this machine has no rules" };
    output::print(globals.output, &serde_json::json!({ "removed": removed }), || text.into())
}
