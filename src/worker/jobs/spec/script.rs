//! The script of `submit --script`. The jobs run a copy, so the original can change or disappear
//! while they wait.
//!
//! The command of such a job names the interpreter, because a home directory may forbid the
//! execution of its files.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::ffi::OsStrExt as _;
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
    pub text: Vec<u8>,
}

impl Script {
    /// Reads a script to its end. An error is the end of a sentence that begins with the script's
    /// name.
    pub fn read(source: impl Read) -> Result<Script, String> {
        let mut text = Vec::new();
        let read = source.take(SCRIPT_MAX_BYTES + 1).read_to_end(&mut text);
        read.map_err(|error| format!("cannot be read: {error}"))?;

        let first_line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if text.len() as u64 > SCRIPT_MAX_BYTES {
            return Err(format!("has more than {SCRIPT_MAX_BYTES} bytes"));
        } else if text.trim_ascii().is_empty() {
            return Err("is empty".into());
        } else if first_line.contains(&0) {
            return Err("is a binary file; put a program after `--`".into());
        } else if first_line.ends_with(b"\r") {
            return Err("has the line ends of Windows; convert it with `dos2unix`".into());
        }
        Ok(Script { interpreter: interpreter(first_line), text })
    }

    /// Stores the copy durably.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(COPY);
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o700).open(&path)?;
            file.write_all(&self.text)?;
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
fn interpreter(first_line: &[u8]) -> Vec<OsString> {
    let line = first_line.strip_prefix(b"#!").unwrap_or_default().trim_ascii();
    if line.is_empty() {
        return vec![DEFAULT_INTERPRETER.into()];
    }
    let words = line.splitn(2, u8::is_ascii_whitespace);
    words.map(|word| OsStr::from_bytes(word.trim_ascii()).into()).collect()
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
            ("#! /usr/bin/env \t-S python3 -u \n", &["/usr/bin/env", "-S python3 -u"]),
        ] {
            assert_eq!(Script::read(text.as_bytes()).unwrap().interpreter, expected, "{text}");
        }
    }

    #[test]
    fn script_that_cannot_work_is_refused() {
        for (text, why) in [(" \n", "empty"), ("\x7fELF\0", "binary"), ("true\r\n", "Windows")] {
            assert!(Script::read(text.as_bytes()).unwrap_err().contains(why), "{text:?}");
        }
        Script::read(io::repeat(b'#').take(SCRIPT_MAX_BYTES)).unwrap();
        assert!(Script::read(io::repeat(b'#')).unwrap_err().contains("more than"));
    }
}
