//! The script of `submit --script`. The jobs run a copy, so the original can change or disappear
//! while they wait.
//!
//! The command of such a job names the interpreter, because a home directory may forbid the
//! execution of its files.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::files;

pub const SCRIPT_MAX_BYTES: u64 = 4 << 20;
/// The interpreter of a script without `#!`. After a feature that only bash has, `sh` would
/// continue with the next line.
const DEFAULT_INTERPRETER: &str = "bash";
/// The name of the copy in the directory of its submission.
const COPY: &str = "script";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Script {
    /// The first words of the command. The path of the script follows them.
    pub interpreter: Vec<OsString>,
    /// The text has a file of its own, so it is empty in a submission that was read from the store.
    #[serde(skip)]
    pub text: String,
}

impl Script {
    /// Parses a text that `portwarden_util::text` has read. An error is the end of a sentence that
    /// begins with the script's name.
    pub fn parse(text: &str) -> Result<Script, &'static str> {
        // Without `#!`, blank lines stay, so that errors have the line numbers of the original.
        let text = Some(text.trim_start()).filter(|rest| rest.starts_with("#!")).unwrap_or(text);
        let first_line = text.split('\n').next().unwrap_or_default();
        let mut header =
            text.lines().map(str::trim).take_while(|line| line.is_empty() || line.starts_with('#'));

        if text.trim().is_empty() {
            Err("is empty")
        } else if first_line.contains('\0') {
            Err("is a binary file; put a program after `--`")
        } else if first_line.contains('\r') {
            Err("has a carriage return in its first line; save it with the line ends of Unix")
        } else if !text.starts_with("#!") && header.any(|line| line.starts_with("#!/")) {
            Err("has a comment before its `#!` line, which disables that line; move it to the top")
        } else {
            Ok(Script { interpreter: interpreter(first_line), text: text.into() })
        }
    }

    /// Stores the copy durably.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(COPY);
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o700).open(&path)?;
            file.write_all(self.text.as_bytes())?;
            file.sync_all()
        };
        write().map_err(files::at(&path))
    }

    /// Replaces the name of the original in a command with the path of the copy.
    pub(crate) fn use_copy(&self, dir: &Path, command: &mut [OsString]) {
        if let Some(name) = command.get_mut(self.interpreter.len()) {
            *name = dir.join(COPY).into();
        }
    }
}

/// Splits a `#!` line as Linux does: into a program, and at most one argument, which can contain
/// spaces.
fn interpreter(first_line: &str) -> Vec<OsString> {
    let line = first_line.strip_prefix("#!").unwrap_or_default().trim();
    if line.is_empty() {
        return vec![DEFAULT_INTERPRETER.into()];
    }
    line.splitn(2, [' ', '\t']).map(|word| word.trim().into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_line_names_the_interpreter() {
        for (text, expected) in [
            ("echo", &["bash"][..]),
            ("#!\necho", &["bash"]),
            ("#!/bin/sh\necho a b", &["/bin/sh"]),
            ("\n \n  #!/bin/bash -e\nfalse", &["/bin/bash", "-e"]),
            ("#! /usr/bin/env \t-S python3 -u \n", &["/usr/bin/env", "-S python3 -u"]),
        ] {
            assert_eq!(Script::parse(text).unwrap().interpreter, expected, "{text}");
        }
    }

    #[test]
    fn script_that_cannot_work_is_refused() {
        for (text, why) in [
            (" \n", "empty"),
            ("\x7fELF\0", "binary"),
            ("#!/bin/sh\rtrue\r", "carriage return"),
            ("# Copyright\n#!/bin/sh -e\n", "comment before"),
        ] {
            assert!(Script::parse(text).unwrap_err().contains(why), "{text:?}");
        }
    }
}
