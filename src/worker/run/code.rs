//! Collects the code that a job will run, so that a mistake in it is refused before the start.
//!
//! The code consists of the command, the script of an `sh -c`, the shell scripts that these start,
//! and the programs in other languages that any of them names. Shell scripts that a file starts are
//! not read. A file that cannot be read is skipped, because an earlier job may still create it.

use std::ffi::OsString;
use std::path::Path;

use portwarden_util::text;

use crate::engine_calls::{is_shell, is_wrapper, read_script};
use crate::shell::{self, Word};

/// Later scripts and files are not searched, because a command can name thousands of them.
const SOURCES_MAX: usize = 16;
const PROGRAM_EXTENSIONS: [&str; 7] = ["py", "R", "r", "jl", "m", "pl", "js"];
const COMMAND: &str = "the command";

#[derive(Debug, Default)]
pub struct Code {
    /// The job's command, and the simple commands of all shell scripts.
    pub commands: Vec<Vec<Word>>,
    pub sources: Vec<Source>,
}

#[derive(Debug)]
pub struct Source {
    /// The subject of a message, such as `job.sh` or `the command`.
    pub name: String,
    pub text: String,
    pub is_shell_file: bool,
}

impl Code {
    pub fn of_command(command: &[OsString]) -> Code {
        let mut code = Code::default();
        let words = command.iter().map(|word| Word::quoted(&word.to_string_lossy()));
        code.add_command(words.collect(), false);
        code
    }

    /// The code of `submit --script`.
    pub fn of_script(interpreter: &[OsString], text: &str) -> Code {
        let mut code = Code::default();
        let has_shell = |word: &OsString| word.to_string_lossy().split(' ').any(is_shell);
        if interpreter.iter().any(has_shell) {
            code.add_shell("the script", text.into(), true);
        } else {
            code.add_other("the script", text.into());
        }
        code
    }

    pub fn words(&self) -> impl Iterator<Item = &Word> {
        self.commands.iter().flatten()
    }

    /// Whether a text occurs outside of the lines that are comments.
    pub fn mentions(&self, text: &str) -> bool {
        let mut lines = self.sources.iter().flat_map(|source| source.text.lines());
        lines.any(|line| line.contains(text) && !line.trim_start().starts_with('#'))
            || self.words().any(|word| word.text.contains(text))
    }

    fn add_other(&mut self, name: &str, text: String) {
        self.sources.push(Source { name: name.into(), text, is_shell_file: false });
    }

    fn add_shell(&mut self, name: &str, text: String, is_in_file: bool) {
        let commands = shell::split(&text);
        let is_shell_file = is_in_file && name != COMMAND;
        self.sources.push(Source { name: name.into(), text, is_shell_file });
        for words in commands {
            self.add_command(words, is_in_file);
        }
    }

    fn add_command(&mut self, words: Vec<Word>, is_in_file: bool) {
        let may_read = |code: &Code| code.sources.len() < SOURCES_MAX;
        match script_of(&words).filter(|_| may_read(self)) {
            Some(Script::Inline(text)) => self.add_shell(COMMAND, text.into(), is_in_file),
            Some(Script::File { path, follows_shell }) if !is_in_file => {
                // An installer has an archive after its code.
                let read = read_script(path, follows_shell).filter(|text| !text.contains('\0'));
                if let Some(text) = read {
                    self.add_shell(path, text, true);
                }
            }
            _ => {}
        }

        for Word { text: name, .. } in &words {
            let path = Path::new(name);
            let extension = path.extension().and_then(|extension| extension.to_str());
            if extension.is_some_and(|extension| PROGRAM_EXTENSIONS.contains(&extension))
                && may_read(self)
                && path.is_file()
                && let Ok(text) = text::read_file(path, text::FILE_MAX_BYTES)
            {
                self.add_other(name, text);
            }
        }
        self.commands.push(words);
    }
}

enum Script<'a> {
    Inline(&'a str),
    File { path: &'a str, follows_shell: bool },
}

/// Returns the script that a simple command may start. A file that is only an argument, as of
/// `cat`, is none.
fn script_of(words: &[Word]) -> Option<Script<'_>> {
    let is_prefix = |word: &Word| {
        is_wrapper(word.program())
            || word.assigned_variable().is_some()
            || word.text.starts_with(|c: char| c == '-' || c.is_ascii_digit())
    };
    let first = words.iter().position(|word| !is_prefix(word))?;
    let program = &*words[first].text;
    let shell = if is_shell(program) || matches!(program, "source" | ".") {
        first
    } else if words.get(first + 1).is_some_and(|word| word.text == "run") {
        // Such a command is `conda run` or `uv run`.
        words.iter().position(|word| is_shell(&word.text))?
    } else {
        return Some(Script::File { path: program, follows_shell: false });
    };

    let mut is_inline = false;
    let mut arguments = words[shell + 1..].iter().map(|word| &*word.text);
    while let Some(argument) = arguments.next() {
        match argument.strip_prefix('-') {
            None if is_inline => return Some(Script::Inline(argument)),
            None => return Some(Script::File { path: argument, follows_shell: true }),
            Some(long) if long.starts_with('-') => {}
            Some(letters) => {
                is_inline |= letters.contains('c');
                // This option has a value, as in `-euo pipefail`.
                if letters.ends_with('o') {
                    arguments.next();
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_that_the_job_runs_is_collected() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().display();
        std::fs::write(format!("{dir}/job.sh"), format!("#!/bin/sh\npython {dir}/a.py")).unwrap();
        std::fs::write(format!("{dir}/a.py"), "found()\n# comment").unwrap();

        for (line, expected) in [
            ("DIR/job.sh", true),
            ("env A=1 timeout 5m DIR/job.sh", true),
            ("conda run bash -euo pipefail DIR/job.sh", true),
            ("sh -ec 'cd .; . DIR/job.sh'", true),
            ("torchrun DIR/a.py", true),
            ("cat DIR/job.sh", false),
            ("echo 'sh DIR/job.sh'", false),
        ] {
            let words = shell::split(&line.replace("DIR", &dir.to_string())).concat();
            let command = Vec::from_iter(words.into_iter().map(|word| word.text.into()));
            let code = Code::of_command(&command);
            assert_eq!((code.mentions("found"), code.mentions("comment")), (expected, false));
        }
    }
}
