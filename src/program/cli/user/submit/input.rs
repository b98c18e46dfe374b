//! Refuses a `submit` whose input was meant for the job, which has none.
//!
//! Nothing is read, because the data may be that of a `while read` loop around the command.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::parent_id;
use std::path::Path;

use rustix::fs::{FileType, fstat, stat, tell};

use crate::output;

pub(super) fn check(command: &[OsString], script: Option<&Path>) -> Result<(), String> {
    let stdin = io::stdin();
    let Ok(own) = fstat(&stdin) else { return Ok(()) };
    let is_stdin =
        |path: &Path| stat(path).map(|file| (file.st_dev, file.st_ino) == (own.st_dev, own.st_ino));
    if script.is_some_and(|script| script == "-" || is_stdin(script) == Ok(true)) {
        return Ok(());
    }

    let has_data = rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0);
    let is_pipe = FileType::from_raw_mode(own.st_mode).is_fifo();
    // A loop shares its input with its commands, and has read a line. A pipe to this command alone
    // is not shared, and the file of a redirection is unread.
    let is_redirected = is_stdin(format!("/proc/{}/fd/0", parent_id()).as_ref()) == Ok(false)
        || tell(&stdin) == Ok(0);

    // `ssh` gives every command an empty pipe, so that alone is no input.
    let is_lost = if reads_program(command) { has_data || is_pipe } else { has_data };
    if stdin.is_terminal() || !is_lost {
        return Ok(());
    }
    if !is_redirected && !reads_program(command) {
        output::note("the job does not get the input of `submit`, which stays with your shell");
        return Ok(());
    }
    Err("a job does not get the input of `submit`; pass a script with `--script -`, and data as in \
         `-- sh -c 'PROGRAM <FILE'`, or add `</dev/null` if the job needs none"
        .into())
}

/// Whether a command is like `bash -s` or `python -`, which read their program from stdin.
fn reads_program(command: &[OsString]) -> bool {
    let program = Path::new(&command[0]).file_name().unwrap_or_default().to_string_lossy();
    let is_switch = |word: &OsString| word.len() <= 2 && word.as_encoded_bytes().starts_with(b"-");
    (program.starts_with("python") || matches!(&*program, "sh" | "bash" | "zsh"))
        && command[1..].iter().all(is_switch)
}
