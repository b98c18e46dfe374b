//! `portwarden man`: writes a man page for the program, and one for each subcommand.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::CommandFactory as _;
use clap_mangen::Man;

use crate::globals::Globals;
use crate::{Cli, groups};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden man /usr/local/share/man/man1")]
pub struct Args {
    /// Directory for the man pages
    dir: PathBuf,
}

pub async fn run(args: Args, _: Globals) -> anyhow::Result<()> {
    let written = write_pages(Cli::command(), &args.dir);
    written.with_context(|| format!("cannot write the man pages to {}", args.dir.display()))
}

fn write_pages(program: clap::Command, dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    clap_mangen::generate_to(with_globals_last(program.clone()), dir)?;
    // The page of the program is written again, with a section for each group of commands.
    let page = Man::new(program.clone());
    let mut file = File::create(dir.join(page.get_filename()))?;
    page.render_title(&mut file)?;
    page.render_name_section(&mut file)?;
    page.render_synopsis_section(&mut file)?;
    page.render_description_section(&mut file)?;
    for group in groups() {
        Man::new(group.alone(&program)).render_subcommands_section(&mut file)?;
    }
    page.render_options_section(&mut file)?;
    page.render_extra_section(&mut file)?;
    page.render_version_section(&mut file)
}

/// Moves the global options behind the flags of each subcommand, which clap builds later.
fn with_globals_last(program: clap::Command) -> clap::Command {
    let globals: Vec<_> = program.get_arguments().map(|arg| arg.get_id().clone()).collect();
    let mut program = program.disable_help_subcommand(true);
    program.build();
    // `mut_arg` moves an argument to the end.
    program.mut_subcommands(|command| {
        globals.iter().fold(command, |command, id| command.mut_arg(id, |arg| arg))
    })
}
