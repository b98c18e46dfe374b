//! Refuses code with which a job would succeed, and have the wrong result.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read as _;

use itertools::Itertools as _;
use portwarden_run::{Code, JobSpec, Word};

use super::program_name::find_program;

/// Linux reads only this much of a `#!` line.
const FIRST_LINE_MAX_BYTES: u64 = 256;
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Collects the code of a command, whose program can be a script in `PATH`.
pub(crate) fn code_of(command: &[OsString]) -> Code {
    let program = find_program(&command[0]).map_or_else(|| command[0].clone(), OsString::from);
    Code::of_command(&[&[program], &command[1..]].concat())
}

pub(crate) fn check(job: &JobSpec, code: &Code) -> Result<(), String> {
    check_first_line(&job.command[0])?;
    check_shell_files(code)?;
    if job.grant.nodes > Some(1) {
        check_accelerate(code)?;
    }
    Ok(())
}

/// The kernel obeys `#!` only at the first byte. Otherwise `sh` runs the file, without the options
/// of that line. A file that cannot be read may still be executable.
fn check_first_line(program: &OsStr) -> Result<(), String> {
    let mut head = Vec::new();
    let read = |path| File::open(path)?.take(FIRST_LINE_MAX_BYTES).read_to_end(&mut head);
    let Some(Ok(_)) = find_program(program).map(read) else { return Ok(()) };

    let head = String::from_utf8_lossy(&head);
    let line = head.trim_start_matches(BYTE_ORDER_MARK).trim_start();
    let name = program.display();
    if !line.starts_with("#!") {
        Ok(())
    } else if head.starts_with(BYTE_ORDER_MARK) || line.split('\n').take(1).join("").contains('\r')
    {
        Err(saved_on_windows(&name.to_string(), &head))
    } else if line != head {
        Err(format!("{name} has blank space before its `#!`, which disables that line; remove it"))
    } else {
        Ok(())
    }
}

/// A shell takes a byte order mark and a carriage return for parts of a word, and continues.
fn check_shell_files(code: &Code) -> Result<(), String> {
    let mut files = code.sources.iter().filter(|source| source.is_shell_file);
    match files.find(|file| file.text.starts_with(BYTE_ORDER_MARK) || file.text.contains("\r\n")) {
        Some(file) => Err(saved_on_windows(&file.name, &file.text)),
        None => Ok(()),
    }
}

fn saved_on_windows(name: &str, text: &str) -> String {
    let has_mark = text.starts_with(BYTE_ORDER_MARK);
    let cause = if has_mark { "a byte order mark" } else { "the line ends of Windows (CRLF)" };
    format!("{name} has {cause}, which would change its commands; convert it with `dos2unix`")
}

/// Refuses an `accelerate launch` that does not get the rank of its machine.
fn check_accelerate(code: &Code) -> Result<(), String> {
    let launches = |words: &&Vec<Word>| {
        let mut pairs = words.iter().map(Word::program).tuple_windows();
        let is_launcher = |pair| {
            matches!(
                pair,
                ("accelerate", "launch") | ("accelerate-launch" | "accelerate.commands.launch", _)
            )
        };
        pairs.any(is_launcher) && words[0].program() != "echo"
    };
    let names_rank = |word: &Word| word.text.to_lowercase().contains("node_rank");
    // The flag can be in a variable, or in a configuration that the script writes.
    let has_flag = code.mentions("machine_rank") || code.mentions("machine-rank");

    let mut calls = code.commands.iter().filter(launches);
    if has_flag || calls.all(|words| words.iter().any(names_rank)) {
        return Ok(());
    }
    Err("`accelerate launch` ignores the ranks of --nodes, and would train an independent copy on \
         each machine; write `torchrun` in its place, or pass it `--machine_rank $NODE_RANK` with \
         its other flags for several machines"
        .into())
}
