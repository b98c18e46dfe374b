//! The command line in the text of a systemd unit, as systemd.service(5) describes it.

use std::path::Path;

use crate::error::{conflict, usage};

const EXEC_START: &str = "ExecStart=";

/// Formats a command so that systemd passes each word to the program unchanged.
pub fn command_line(program: &Path, arguments: &[String]) -> anyhow::Result<String> {
    let program = program.to_string_lossy();
    if program.contains(|c: char| c.is_ascii_control() || "\"'\\".contains(c)) {
        return Err(usage(format!(
            "--install: systemd cannot run {program}, because its path has a quote, a backslash \
             or a control character; copy the program to another directory"
        )));
    }

    // systemd expands variables only in the arguments.
    let arguments = arguments.iter().map(|argument| quote(&argument.replace('$', "$$")));
    let line = [quote(&program)].into_iter().chain(arguments).collect::<Vec<_>>().join(" ");
    if line.contains(char::REPLACEMENT_CHARACTER) {
        return Err(usage(format!("--install: a path is not valid UTF-8 in `{line}`")));
    }
    Ok(line)
}

fn quote(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "/-_.=".contains(c)) {
        return word.into();
    }

    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '%' => "%%".into(),
        c if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        c => c.into(),
    };
    format!("\"{}\"", word.chars().map(escape).collect::<String>())
}

/// Returns the `--name` of each `--name=value` in a command line. A value can contain such a text
/// too, but only in quotes.
pub fn flag_names(command: &str) -> Vec<&str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let ends_word = |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == ' ' && !is_quoted
    };
    let words = command.split(ends_word).map(|word| word.trim_matches('"'));
    words.filter_map(|word| word.split('=').next().filter(|name| name.starts_with("--"))).collect()
}

/// Returns the command of a unit.
pub fn command_of(unit: &str) -> anyhow::Result<&str> {
    let commands: Vec<_> = unit.lines().filter_map(|line| line.strip_prefix(EXEC_START)).collect();
    match commands[..] {
        [command] if !command.ends_with('\\') => Ok(command),
        _ => Err(conflict(format!("it must have one {EXEC_START}, on a single line"))),
    }
}

/// Replaces the command of a unit, and keeps all its other lines.
pub fn with_command(unit: &str, command: &str) -> String {
    let replace = |line: &str| {
        if line.starts_with(EXEC_START) { format!("{EXEC_START}{command}\n") } else { line.into() }
    };
    unit.split_inclusive('\n').map(replace).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    #[test]
    fn text_of_arguments_stays_text() {
        for (argument, expected) in [
            ("--data-dir=/srv/pw", "--data-dir=/srv/pw"),
            ("/cafe\u{301}/\u{a0}\u{200d}", "\"/cafe\u{301}/\u{a0}\u{200d}\""),
            ("/a b/100%/${x}/it's", r#""/a b/100%%/$${x}/it's""#),
            ("/\"a\"\n\u{1b}\\", r#""/\"a\"\x0a\x1b\\""#),
        ] {
            let line = command_line(Path::new("/p"), &[argument.into()]).unwrap();
            assert_eq!(line, format!("/p {expected}"));
        }
    }

    #[test]
    fn path_of_the_program_is_kept_or_refused() {
        assert_eq!(command_line(Path::new("/$a 5%/p"), &[]).unwrap(), r#""/$a 5%%/p""#);
        for (path, cause) in [(&b"/it's/p"[..], "has a quote"), (b"/caf\xe9/p", "UTF-8")] {
            let error = command_line(Path::new(OsStr::from_bytes(path)), &[]).unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn text_in_a_value_is_no_flag() {
        let arguments = ["--data-dir=/a --b=\" --c\\", "--voters=1", "--enforce"].map(String::from);
        let line = command_line(Path::new("/p"), &arguments).unwrap();
        assert_eq!(flag_names(&line), ["--data-dir", "--voters", "--enforce"]);
    }

    #[test]
    fn only_the_command_of_a_unit_is_replaced() {
        let unit = with_command("# ExecStart=a\nExecStart=b\nNice=1\n", "c");
        assert_eq!(unit, "# ExecStart=a\nExecStart=c\nNice=1\n");
        assert_eq!(command_of(&unit).unwrap(), "c");
        assert!(command_of("ExecStart=a \\\n  --voters=1\n").is_err());
    }
}
