//! The TOML file of `--config`, for every subcommand that has this flag.
//!
//! Each key is the name of a flag, and an array repeats the flag. The file is translated into
//! additional command line arguments, so clap parses and checks all settings in the same way.
//!
//! A flag overrides its environment variable, and both override the file. They replace an array as
//! a whole, and also override keys with which they conflict.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use itertools::Itertools as _;
use portwarden_util::text::{self, FILE_MAX_BYTES};
use toml::{Spanned, Value};

use crate::error::usage;

/// The flags that are not settings.
const NOT_KEYS: [&str; 6] = ["config", "help", "install", "restore", "replace", "force"];

/// Returns the arguments that the file adds to a parsed command line. Without `--config`, there are
/// none.
pub fn arguments(program: &mut Command, given: &ArgMatches) -> anyhow::Result<Vec<String>> {
    let Some((name, given)) = given.subcommand() else { return Ok(Vec::new()) };
    let Ok(Some(path)) = given.try_get_one::<PathBuf>("config") else { return Ok(Vec::new()) };

    let shown = path.display();
    let text = text::read_file(path, FILE_MAX_BYTES)
        .map_err(|error| usage(format!("--config: {shown} {error}")))?;

    // This adds the global options to the subcommands.
    program.build();
    let command = program.find_subcommand(name).expect("clap has parsed this subcommand");
    let settings =
        parse(command, &text).map_err(|why| usage(format!("--config: {shown}: {why}")))?;

    let is_given = |arg: &&Arg| {
        let source = given.value_source(arg.get_id().as_str());
        source.is_some_and(|source| source != ValueSource::DefaultValue)
    };
    let is_overridden = |key: &Arg| {
        let mut given = command.get_arguments().filter(is_given);
        given.any(|flag| flag == key || are_in_conflict(command, flag, key))
    };
    let kept = settings.into_iter().filter(|(key, _)| !is_overridden(key));
    Ok(kept.map(|(_, argument)| argument).collect())
}

/// Checks the text of a file, and returns its settings as arguments of `command`, each with its
/// flag.
pub fn parse<'a>(command: &'a Command, text: &str) -> Result<Vec<(&'a Arg, String)>, String> {
    let file: BTreeMap<Spanned<String>, Value> = toml::from_str(text).map_err(|e| e.to_string())?;
    let flags = command.get_arguments().filter_map(|arg| Some((arg.get_long()?, arg)));
    let flags: BTreeMap<_, _> = flags.filter(|(name, _)| !NOT_KEYS.contains(name)).collect();
    let keys = flags.iter().filter(|(_, flag)| !flag.is_hide_set()).map(|(key, _)| key).join(", ");

    let mut settings: Vec<(&Arg, String)> = Vec::new();
    for (key, value) in file {
        let line = text.bytes().take(key.span().start).filter(|byte| *byte == b'\n').count() + 1;
        let key = key.into_inner();
        let bad = |why: String| format!("line {line}: {key}: {why}");
        let unknown = || bad(format!("unknown key; the keys are {keys}"));
        let flag = *flags.get(key.as_str()).ok_or_else(unknown)?;

        let values = match value {
            Value::Array(values) if matches!(flag.get_action(), ArgAction::Append) => values,
            value => vec![value],
        };
        for value in values {
            let Some(argument) = to_argument(&key, flag, &value).map_err(bad)? else { continue };
            let mut earlier = settings.iter().map(|(other, _)| *other);
            if let Some(other) = earlier.find(|other| are_in_conflict(command, flag, other)) {
                let other = other.get_long().unwrap_or_default();
                return Err(bad(format!("cannot be combined with {other}")));
            }
            settings.push((flag, argument));
        }
    }

    Ok(settings)
}

/// Translates one value. `None`: the value is `false`, which is the default of every switch.
fn to_argument(key: &str, flag: &Arg, value: &Value) -> Result<Option<String>, String> {
    let is_bool = flag.get_value_parser().type_id() == TypeId::of::<bool>();
    let text = match (value, is_bool) {
        (Value::Boolean(on), true) => return Ok(on.then(|| format!("--{key}"))),
        (_, true) => return Err(format!("{value} must be true or false")),
        (Value::String(text), false) => text.clone(),
        (Value::Integer(number), false) => number.to_string(),
        (_, false) => return Err(format!("{value} must be a string or an integer")),
    };

    // clap checks the value again later, but its error would not name the file.
    let argument = format!("--{key}={text}");
    let alone = Arg::new("value").long(key.to_string()).value_delimiter(flag.get_value_delimiter());
    let alone = alone.value_parser(flag.get_value_parser().clone());
    let checked =
        Command::new("").no_binary_name(true).arg(alone).try_get_matches_from([&argument]);
    let Err(error) = checked else { return Ok(Some(argument)) };

    let choices = flag.get_possible_values().iter().map(|value| value.get_name()).join(", ");
    Err(match error.source() {
        Some(why) => format!("invalid value {value}: {why}"),
        None if choices.is_empty() => format!("invalid value {value}"),
        None => format!("invalid value {value}: must be one of {choices}"),
    })
}

fn are_in_conflict(command: &Command, a: &Arg, b: &Arg) -> bool {
    command.get_arg_conflicts_with(a).contains(&b) || command.get_arg_conflicts_with(b).contains(&a)
}
