//! `portwarden completion`: prints a completion script for a shell.

use std::process::ExitCode;

use clap_complete::Shell;

use super::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden completion bash > /etc/bash_completion.d/portwarden
  source <(portwarden completion zsh)")]
pub struct Args {
    /// Shell for which to print the script
    #[arg(value_enum)]
    shell: Shell,
}

pub fn run(args: Args, mut program: clap::Command) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut program, "portwarden", &mut script);
    output::emit(&String::from_utf8_lossy(&script))?;
    Ok(ExitCode::SUCCESS)
}
