//! Finds the calls of container engines in a command, and parses their options.
//!
//! A call can follow wrappers such as `sudo` and `env`, or be in the script of `sh -c`, or in a
//! shell script that the command starts. The scripts which that file starts are not read.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::Read as _;

use crate::shell::{self, Word};

/// Container engines that support `run --cidfile` and `inspect --format {{.Id}}`.
pub const ENGINES: [&str; 3] = ["docker", "podman", "nerdctl"];
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];
/// Programs and keywords that run a command from their arguments.
const WRAPPERS: &str = "env exec eval command time timeout nice ionice chrt taskset numactl \
                        prlimit nohup setsid stdbuf unbuffer flock xargs sg setpriv busybox if \
                        then elif else while until do ! {";
/// Wrappers that start their command with another environment.
const USER_SWITCHERS: [&str; 7] =
    ["sudo", "doas", "su", "runuser", "pkexec", "run0", "systemd-run"];
/// A script in a script of this depth is not searched.
const NESTING_MAX: usize = 8;
/// Only this much of a file is searched.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// Subcommands that only group others, as in `docker container run`.
const GROUPS: [&str; 7] = ["container", "compose", "pod", "kube", "play", "service", "stack"];
/// The options of these engines that take no value. Any other option takes the next word.
const SWITCHES: &str = "all-resources compatibility debug debug-full detach disable-content-trust \
                        dry-run env-host experimental help http-proxy init insecure-registry \
                        interactive no-healthcheck no-hostname no-hosts oom-kill-disable passwd \
                        privileged publish-all quiet read-only read-only-tmpfs remote replace rm \
                        rmi rootfs sig-proxy syslog tls tls-verify tlsverify transient-store tty \
                        unsetenv-all use-api-socket version";
const SHORT_SWITCHES: [char; 7] = ['d', 'i', 't', 'q', 'r', 'D', 'P'];

/// A simple command that starts a container, or a program in one.
#[derive(Debug)]
pub struct Call {
    /// The words up to and including the subcommand, such as `sudo docker run`.
    pub head: Vec<Word>,
    /// The engine, as the command names it.
    pub engine: String,
    /// The subcommand with its groups, such as `compose up`, but without `container`.
    pub subcommand: String,
    pub options: Vec<Flag>,
    /// The image and its command.
    pub tail: Vec<Word>,
    pub context: Context,
}

/// The surroundings of a call.
#[derive(Debug, Clone, Copy)]
pub struct Context {
    /// Whether the engine gets the variables that `run` sets.
    pub has_variables: bool,
    /// The call is in a script file, in which no placeholder is replaced.
    pub is_in_file: bool,
    nesting: usize,
}

const TOP: Context = Context { has_variables: true, is_in_file: false, nesting: 0 };

/// An option with its value, which is empty for a switch.
#[derive(Debug)]
pub struct Flag {
    /// The name without dashes. It is the last letter of a cluster such as `-ite`.
    pub name: String,
    pub value: String,
    pub words: Vec<Word>,
}

impl Call {
    /// Whether the call creates one container, which its options describe.
    pub fn creates(&self) -> bool {
        matches!(&*self.subcommand, "run" | "create")
    }

    /// The value of the last option with this name.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().rfind(|flag| flag.name == name).map(|flag| &*flag.value)
    }

    pub fn has_switch(&self, name: &str) -> bool {
        self.value(name).is_some_and(|value| value != "false")
    }
}

pub fn in_command<'a>(command: impl IntoIterator<Item = &'a OsStr>) -> Vec<Call> {
    let words = command.into_iter().map(|word| Word::quoted(&word.to_string_lossy()));
    in_words(&Vec::from_iter(words), TOP)
}

/// Finds nothing unless the interpreter is a shell.
pub fn in_script(interpreter: &[OsString], script: &[u8]) -> Vec<Call> {
    if !interpreter.iter().any(|word| is_shell(&word.to_string_lossy())) {
        return Vec::new();
    }
    in_text(&String::from_utf8_lossy(script), Context { is_in_file: true, ..TOP })
}

fn in_text(script: &str, context: Context) -> Vec<Call> {
    let context = Context { nesting: context.nesting + 1, ..context };
    shell::split(script).iter().flat_map(|words| in_words(words, context)).collect()
}

fn in_words(words: &[Word], mut context: Context) -> Vec<Call> {
    let mut calls = Vec::new();
    // The options of wrappers differ, so each word after one may be the program.
    let mut wrapper = None;
    for (at, word) in words.iter().enumerate() {
        let (text, program) = (&*word.text, word.program());
        let is_script = wrapper.is_some() && text.contains(char::is_whitespace);

        if let Some(call) = parse(words, at, context) {
            calls.push(call);
            break;
        } else if !context.is_in_file
            && let Some(script) = read_script(text, wrapper.is_some_and(is_shell))
        {
            calls.extend(in_text(&script, Context { is_in_file: true, ..context }));
            break;
        } else if is_script && context.nesting < NESTING_MAX {
            calls.extend(in_text(text, context));
        } else if word.assigned_variable().is_some() {
            let names_gpus = text.contains("_VISIBLE_DEVICES=");
            context.has_variables &= !names_gpus || text.ends_with("={gpus}");
        } else if USER_SWITCHERS.contains(&program) {
            let mut options = words[at + 1..].iter().take_while(|word| word.text.starts_with('-'));
            let preserves = options.any(|word| matches!(&*word.text, "-E" | "--preserve-env"));
            context.has_variables &= preserves;
            wrapper = Some(program);
        } else if is_shell(program) || is_wrapper(program) {
            wrapper = Some(program);
        } else if wrapper == Some("env") {
            let clears = matches!(text, "-" | "-i" | "--ignore-environment");
            context.has_variables &= !clears && !text.ends_with("_VISIBLE_DEVICES");
        } else if wrapper.is_none() {
            break;
        }
        // These programs print their arguments, or run them on another machine.
        if matches!(program, "echo" | "printf" | "ssh") {
            break;
        }
    }
    calls
}

pub fn is_shell(program: &str) -> bool {
    SHELLS.contains(&program.rsplit('/').next().unwrap_or_default())
}

/// Reads a file if it is a shell script. Only the argument of a shell needs no `#!` and no
/// directory. A file that cannot be read may exist later, or on another machine.
pub fn read_script(path: &str, follows_shell: bool) -> Option<String> {
    // Reading a pipe would take the script away from its shell.
    if !(follows_shell || path.contains('/')) || !fs::metadata(path).ok()?.is_file() {
        return None;
    }

    let mut file = File::open(path).ok()?.take(2);
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    if !follows_shell && bytes != b"#!" {
        return None;
    }
    file.set_limit(FILE_MAX_BYTES);
    file.read_to_end(&mut bytes).ok()?;

    let text = String::from_utf8_lossy(&bytes).into_owned();
    let is_for_shell = match text.lines().next()?.strip_prefix("#!") {
        Some(interpreter) => interpreter.split_whitespace().any(is_shell),
        None => !text.contains('\0'),
    };
    is_for_shell.then_some(text)
}

pub fn is_wrapper(program: &str) -> bool {
    WRAPPERS.split(' ').any(|name| name == program)
}

/// Returns `None` unless the word at `at` is an engine whose subcommand starts something.
fn parse(words: &[Word], at: usize, context: Context) -> Option<Call> {
    let program = words[at].program();
    let composer = program.strip_suffix("-compose");
    if !ENGINES.contains(&composer.unwrap_or(program)) {
        return None;
    }

    let mut rest = &words[at + 1..];
    let mut path = Vec::from_iter(composer.map(|_| "compose"));
    while path.last().is_none_or(|last| GROUPS.contains(last)) && path != ["play", "kube"] {
        take_options(&mut rest);
        path.push(&rest.split_off_first()?.text);
        if path == ["kube", "play"] {
            path.reverse();
        }
    }
    path.retain(|word| *word != "container");

    let starts = match path[..] {
        ["create"] | ["service", "create"] | ["play", "kube"] => true,
        [.., last] => matches!(last, "run" | "start" | "restart" | "exec" | "up" | "deploy"),
        [] => false,
    };
    let head = words[..words.len() - rest.len()].to_vec();
    let options = take_options(&mut rest);
    starts.then(|| Call {
        head,
        engine: words[at].text.strip_suffix("-compose").unwrap_or(&words[at].text).into(),
        subcommand: path.join(" "),
        options,
        tail: rest.to_vec(),
        context,
    })
}

/// Removes the options from the start of `rest`.
fn take_options(rest: &mut &[Word]) -> Vec<Flag> {
    let mut options = Vec::new();
    while let [word, after @ ..] = *rest {
        let next = after.first().map(|next| &*next.text);
        let (name, value) = match word.text.strip_prefix('-') {
            Some("-") => break,
            Some(option) => split_option(option),
            // A variable such as `$FLAGS` must not hide the options after it.
            None if word.text.starts_with('$') && next.is_some_and(|n| n.starts_with('-')) => {
                ("", Some(""))
            }
            None => break,
        };

        // An unknown switch must not hide the next option either.
        let separate = next.filter(|next| value.is_none() && !next.starts_with("--"));
        let (words, after) = rest.split_at(1 + usize::from(separate.is_some()));
        let value = value.or(separate).unwrap_or_default().into();
        options.push(Flag { name: name.into(), value, words: words.to_vec() });
        *rest = after;
    }
    options
}

/// Splits an option without its first dash into its name and its value. `None`: the value is the
/// next word.
fn split_option(option: &str) -> (&str, Option<&str>) {
    if let Some(long) = option.strip_prefix('-') {
        return match long.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (long, SWITCHES.split(' ').any(|switch| switch == long).then_some("")),
        };
    }

    let option = option.trim_start_matches(SHORT_SWITCHES);
    match option.split_at(option.ceil_char_boundary(1)) {
        ("", _) => ("", Some("")),
        (name, "") => (name, None),
        (name, value) => (name, Some(value.strip_prefix('=').unwrap_or(value))),
    }
}
