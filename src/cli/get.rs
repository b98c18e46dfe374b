//! `portwarden get`: shows one allocation with all its details.

use std::process::ExitCode;

use portwarden_agent::host::wall_clock_ms;
use portwarden_table::InstanceName;

use super::error::CliError;
use super::globals::Globals;
use super::queue::{self, Named};
use super::{output, parse};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden get qwen-0
  portwarden get qwen-0 -o json

If the allocation was reclaimed or released by force a short time ago, the error
contains the time and the reason (exit code 3). For a request that still waits,
it contains the place in the queue (also 3).")]
pub struct Args {
    /// Name of the instance
    #[arg(value_parser = parse::name::<InstanceName>)]
    name: String,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let allocation = match queue::look_up(&globals.client()?, &args.name).await? {
        Named::Granted(allocation) => *allocation,
        Named::Waiting(request) => return Err(CliError::NotFound(request.to_string()).into()),
    };
    let text = || output::allocation_text(&allocation, wall_clock_ms());
    output::print(globals.output, &output::Allocation(&allocation), text)?;
    Ok(ExitCode::SUCCESS)
}
