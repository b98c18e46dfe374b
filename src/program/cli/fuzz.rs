//! Entry points for the fuzzers: every parser of text that a user writes. No input may cause a
//! panic.

use std::sync::LazyLock;

use clap::{CommandFactory as _, Parser as _};

use crate::operator::worker;
use crate::scheduler::allocate;
use crate::{Cli, config_file, parse};

/// Parses a command line, split at white space.
pub fn command_line(text: &str) -> bool {
    let words = text.split_whitespace().take(64);
    Cli::try_parse_from(std::iter::once("portwarden").chain(words)).is_ok()
}

/// Parses a configuration file, as that of `serve`, of `up` and of `agent`.
pub fn config(text: &str) -> bool {
    static PROGRAM: LazyLock<clap::Command> = LazyLock::new(|| {
        let mut program = Cli::command();
        program.build();
        program
    });
    let accepts = |name| {
        let command = PROGRAM.find_subcommand(name).expect("the subcommand exists");
        config_file::parse(command, text).is_ok()
    };
    accepts("serve") | accepts("up") | accepts("agent")
}

/// Parses a file for `allocate -f` and for `worker apply -f`.
pub fn gang(text: &str) -> bool {
    allocate::parse_claims(text).is_ok() | worker::parse_workers(text).is_ok()
}

/// Parses the value of a flag with every parser, and returns how many accept it.
pub fn value(text: &str) -> usize {
    [
        parse::selector(text).is_ok(),
        parse::timeout(text).is_ok(),
        parse::duration(text).is_ok(),
        parse::memory(text).is_ok(),
        parse::size(text).is_ok(),
        parse::port(text).is_ok(),
        parse::named_port(text).is_ok(),
        parse::port_span(text).is_ok(),
        parse::range(text).is_ok(),
        parse::label(text).is_ok(),
        parse::host_port(text).is_ok(),
        parse::gpu(text).is_ok(),
        text.parse::<parse::InitialCluster>().is_ok(),
    ]
    .into_iter()
    .filter(|accepted| *accepted)
    .count()
}
