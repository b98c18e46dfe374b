//! `portwarden man`: writes a man page for the program, and one for each subcommand.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  portwarden man /usr/local/share/man/man1")]
pub struct Args {
    /// Existing directory for the man pages
    dir: PathBuf,
}

pub fn run(args: Args, program: clap::Command) -> anyhow::Result<ExitCode> {
    let written = clap_mangen::generate_to(program, &args.dir);
    written.with_context(|| format!("cannot write the man pages to {}", args.dir.display()))?;
    Ok(ExitCode::SUCCESS)
}
