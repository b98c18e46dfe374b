//! The rules for the flags of `up`, `serve` and `dev`: their environment variables, and the flags
//! that only `serve` accepts. The flags themselves are the fields of [`Settings`], and of the
//! options of each preset.

use std::path::{self, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command};
use portwarden_daemon::agent::Enforcement;
use portwarden_daemon::{Settings, serve};

use crate::error::usage;

/// The flags without a variable. `run` sets `PORTWARDEN_ADDRESS` and `PORTWARDEN_WORKER` for its
/// programs, and the others request an action that must not be repeated at each start.
const WITHOUT_VARIABLE: [&str; 6] = ["address", "worker", "install", "restore", "replace", "force"];

/// Gives a flag its environment variable: `--data-dir` gets `PORTWARDEN_DATA_DIR`.
pub fn with_variable(flag: Arg) -> Arg {
    let id = flag.get_id().as_str();
    let variable = format!("PORTWARDEN_{}", id.to_uppercase());
    if WITHOUT_VARIABLE.contains(&id) { flag } else { flag.env(variable) }
}

fn flags_of<T: Args>() -> Vec<Arg> {
    T::augment_args(Command::new("")).get_arguments().cloned().collect()
}

/// Returns the flags of `serve` that the subcommand `up` or `dev` refuses. It has them as hidden
/// flags, so that [`check_refused`] also finds their variables and keys. `up` has a `--join` of its
/// own.
pub fn refused_by(command: &str) -> Vec<Arg> {
    let flags = flags_of::<serve::Options>().into_iter();
    let flags = flags.filter(|flag| command != "up" || flag.get_id() != "join");
    flags.map(|flag| flag.hide(true).help_heading("Refused")).collect()
}

/// Fails if `up` or `dev` has a setting for the id, the certificates or the membership of a node.
/// The variables with certificates are no such setting, because a shell has them for the commands
/// of a client.
pub fn check_refused(given: &ArgMatches) -> anyhow::Result<()> {
    let Some((command @ ("up" | "dev"), given)) = given.subcommand() else { return Ok(()) };
    let hidden = refused_by(command);
    let tls = ["ca", "cert", "key"];
    for id in hidden.iter().map(|flag| flag.get_id().as_str()).chain(tls) {
        let name = match given.value_source(id) {
            Some(ValueSource::CommandLine) => format!("--{}", id.replace('_', "-")),
            Some(ValueSource::EnvVariable) if !tls.contains(&id) => {
                format!("PORTWARDEN_{}", id.to_uppercase())
            }
            _ => continue,
        };
        return Err(usage(format!(
            "{name}: `{command}` manages the identity, TLS and membership of a node itself; remove \
             this setting, or use `portwarden serve`"
        )));
    }
    Ok(())
}

/// Returns the settings of `up` that the user has chosen, from any source, as `--flag=value`. Paths
/// become absolute.
pub fn chosen_flags(given: &ArgMatches) -> Vec<String> {
    let mut chosen = Vec::new();
    for flag in flags_of::<Settings>().into_iter().chain(flags_of::<Enforcement>()) {
        let id = flag.get_id().as_str();
        let long = flag.get_long().unwrap_or_default();
        if let Ok(Some(path)) = given.try_get_one::<PathBuf>(id) {
            chosen.push(format!(
                "--{long}={}",
                path::absolute(path).unwrap_or(path.clone()).display()
            ));
        } else if given.value_source(id) != Some(ValueSource::DefaultValue) {
            let values = given.get_raw(id).into_iter().flatten();
            chosen.extend(values.map(|value| format!("--{long}={}", value.display())));
        }
    }
    chosen
}
