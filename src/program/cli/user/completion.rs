//! `portwarden completion`: prints a completion script for a shell.

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::globals::Globals;
use crate::{Cli, output};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden completion bash > /etc/bash_completion.d/portwarden
  source <(portwarden completion zsh)")]
pub struct Args {
    /// Shell for which to print the script
    #[arg(value_enum)]
    shell: Shell,
}

pub async fn run(args: Args, _: Globals) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "portwarden", &mut script);
    output::emit(&String::from_utf8_lossy(&script))
}
