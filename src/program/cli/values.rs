//! Two rules for the value of every flag and argument, wherever it comes from.
//!
//! - **A value is not empty.** An unset shell variable would otherwise turn
//!   `stop --prefix "$MODEL"` into a stop of everything.
//! - **A value has no access token.** As a name, a label or a reason, it would reach the cluster
//!   and its history, which other users can read.
//!
//! The arguments of the user's own program, after `--`, can be anything.

use std::borrow::Cow;
use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use portwarden_util::secret::has_token;

use crate::error::{USAGE, with_hint};

/// The commands and flags whose help gives `''` a meaning.
const EMPTY_HAS_MEANING: [(&str, &str); 5] = [
    ("allocate", "selector"),
    ("explain", "selector"),
    ("agent", "advertise"),
    ("apply", "advertise"),
    ("register", "advertise"),
];

/// Checks the values of a parsed command and of its subcommand.
pub fn check(command: &Command, given: &ArgMatches) -> anyhow::Result<()> {
    for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
        let id = arg.get_id().as_str();
        let name = match (given.value_source(id), arg.get_env()) {
            (None | Some(ValueSource::DefaultValue), _) => continue,
            (Some(ValueSource::EnvVariable), Some(variable)) => variable.display().to_string(),
            _ => name_of(arg),
        };
        let mut values: Vec<_> =
            given.get_raw(id).into_iter().flatten().map(OsStr::to_string_lossy).collect();
        if arg.is_last_set() {
            values.truncate(1);
        }

        if has_empty(id, &values) && !EMPTY_HAS_MEANING.contains(&(command.get_name(), id)) {
            let hint = "if the value comes from a variable, check that it is set";
            return Err(with_hint(USAGE, format!("{name}: the value is empty"), hint));
        }
        // `token revoke` has its own error for a secret.
        let is_exempt = arg.is_last_set() || (command.get_name(), id) == ("revoke", "name");
        if !is_exempt && values.iter().any(|value| has_token(value)) {
            let hint = "write the token to a file, and pass the path of that file; `portwarden \
                        token list` shows the names of the tokens";
            return Err(with_hint(USAGE, format!("{name}: the value is an access token"), hint));
        }
    }

    let Some((name, given)) = given.subcommand() else { return Ok(()) };
    check(command.find_subcommand(name).expect("clap has parsed this subcommand"), given)
}

fn has_empty(id: &str, values: &[Cow<'_, str>]) -> bool {
    let is_empty = |value: &Cow<'_, str>| value.trim().is_empty();
    // The client libraries ignore the empty item in `a:1,b:1,` too.
    if id == "endpoints" { values.iter().all(is_empty) } else { values.iter().any(is_empty) }
}

fn name_of(arg: &Arg) -> String {
    arg.get_long().map_or_else(|| arg.to_string(), |long| format!("--{long}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    /// Checks a command line in which `value` replaces `$X`.
    fn checked(line: &str, value: &str) -> Result<(), String> {
        let words = format!("portwarden {line}");
        let words = words.split(' ').map(|word| word.replace("$X", value));
        let mut program = Cli::command();
        let given = program.try_get_matches_from_mut(words).unwrap();
        check(&program, &given).map_err(|error| error.to_string())
    }

    #[test]
    fn empty_value_and_token_are_refused() {
        let token = format!("pwt_{}", "5e".repeat(32));
        for (line, name) in [
            ("stop --prefix $X --yes", "--prefix"),
            ("release --owner=$X --yes", "--owner"),
            ("token create a --role scheduler --names $X", "--names"),
            ("token create $X --role scheduler", "<NAME>"),
            ("--endpoints $X, worker list", "--endpoints"),
            ("worker quarantine w --gpu 0 --reason $X", "--reason"),
            ("allocate a --gpus 1 --gpu-model A100,$X", "--gpu-model"),
        ] {
            assert_eq!(checked(line, "a"), Ok(()), "{line}");
            assert_eq!(checked(line, ""), Err(format!("{name}: the value is empty")));
            assert_eq!(checked(line, " "), Err(format!("{name}: the value is empty")));
            assert_eq!(checked(line, &token), Err(format!("{name}: the value is an access token")));
        }
        for line in ["update --selector $X --time 1h", "run --ports 1 -- $X a"] {
            assert!(checked(line, "").unwrap_err().ends_with("is empty"), "{line}");
        }
    }

    #[test]
    fn documented_empty_values_and_the_arguments_of_a_program_stay() {
        for line in [
            "allocate a --ports 1 --selector $X",
            "worker apply w --advertise $X",
            "list --endpoints a:1,$X",
            "run --ports 1 -- serve $X",
        ] {
            assert_eq!(checked(line, ""), Ok(()), "{line}");
        }
        assert_eq!(checked("run --ports 1 -- serve $X", &format!("pwt_{:064}", 0)), Ok(()));
    }
}
