//! Runs `portwarden` and other commands until they end.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;

use serde_json::Value;

/// The path of the `portwarden` binary that Cargo has built for this test.
///
/// Every test needs this path before it starts a program, so the first call also runs
/// [`stop_passing_on_ignored_signals`].
pub fn binary() -> &'static str {
    // A script that starts a test directly does not set Cargo's variable.
    static PATH: LazyLock<String> = LazyLock::new(|| {
        stop_passing_on_ignored_signals();

        let beside_test = |_| profile_dir().join("portwarden").display().to_string();
        std::env::var("CARGO_BIN_EXE_portwarden").unwrap_or_else(beside_test)
    });
    &PATH
}

/// Gives child processes the default action for the signals that `nohup` and a shell's `&` ignore.
///
/// A program inherits an ignored signal, but not a handler. So with an empty handler, the tests
/// themselves still survive the signal.
fn stop_passing_on_ignored_signals() {
    extern "C" fn do_nothing(_: libc::c_int) {}

    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // SAFETY: the first call only reads the action, for which zeros are a valid value. An empty
        // handler is async-signal-safe.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &mut action);
            if action.sa_sigaction == libc::SIG_IGN {
                libc::signal(signal, do_nothing as *const () as libc::sighandler_t);
            }
        }
    }
}

/// The directory, such as `target/debug`, below whose subdirectory `build` this test is.
fn profile_dir() -> PathBuf {
    let test = std::env::current_exe().expect("the path of this test");
    let build = test.ancestors().find(|dir| dir.ends_with("build"));
    build.and_then(Path::parent).expect("a directory in `target`").into()
}

/// Runs any command until it ends. Panics if it fails.
pub fn must_run(command: &mut Command) {
    CliOutput::of(&[&format!("{command:?}")], command).ok();
}

/// Runs a CLI command, and waits until it ends. With `--timeout`, the command waits for nodes that
/// are starting.
pub fn run_cli(endpoints: &str, args: &[&str]) -> CliOutput {
    let timeout = if args.contains(&"--timeout") { &[][..] } else { &["--timeout", "10s"][..] };
    let mut command = Command::new(binary());
    // The replaced clusters of tests must not displace those of the user.
    command.env("XDG_CACHE_HOME", profile_dir().with_file_name("tmp"));
    CliOutput::of(args, command.args(["--endpoints", endpoints]).args(timeout).args(args))
}

/// The arguments and the output of a CLI command that has ended.
pub struct CliOutput {
    pub args: Vec<String>,
    pub output: Output,
}

impl CliOutput {
    /// Runs a command until it ends. `args` names it in failure messages.
    pub fn of(args: &[&str], command: &mut Command) -> CliOutput {
        let output = command.stdin(Stdio::null()).output();
        let output = output.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        CliOutput { args: args.iter().map(|a| a.to_string()).collect(), output }
    }

    /// The exit code, or -1 if a signal killed the command.
    pub fn code(&self) -> i32 {
        self.output.status.code().unwrap_or(-1)
    }

    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&self.output.stderr).into_owned()
    }

    pub fn stdout(&self) -> String {
        String::from_utf8_lossy(&self.output.stdout).into_owned()
    }

    /// The standard output as JSON. `None` if it is not JSON.
    pub fn json(&self) -> Option<Value> {
        serde_json::from_slice(&self.output.stdout).ok()
    }

    /// Asserts that the command succeeded, and returns its JSON output, or `null` if it printed no
    /// JSON.
    pub fn ok(&self) -> Value {
        assert_eq!(self.code(), 0, "{:?}: {}{}", self.args, self.stdout(), self.stderr());
        self.json().unwrap_or(Value::Null)
    }

    /// Asserts that the command failed with this exit code, and that its error output contains
    /// `message`.
    pub fn refused(&self, code: i32, message: &str) {
        let stderr = self.stderr();
        assert_eq!(self.code(), code, "{:?}: {stderr}", self.args);
        assert!(stderr.contains(message), "{:?} lacks {message:?}: {stderr}", self.args);
    }
}

/// A path as a CLI argument.
pub fn path_text(path: &Path) -> String {
    path.display().to_string()
}

/// Runs a CLI command with the given environment variables and standard input.
pub fn run_with_input(args: &[&str], env: &[(&str, &str)], stdin: &str) -> Output {
    let mut child = Command::new(binary())
        .args(args)
        .envs(env.iter().copied())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the CLI runs");
    // The command may exit before it has read all input.
    let _ = child.stdin.take().expect("piped").write_all(stdin.as_bytes());
    child.wait_with_output().expect("the CLI ends")
}
