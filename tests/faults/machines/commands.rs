//! Runs the program under test as a client, and records each call.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::network::Host;
use portwarden_runner::node::Process;
use portwarden_runner::wait::poll_within;
use serde_json::Value;

use super::records::{Event, Journal, Outcome};
use crate::run::AVAILABLE_WITHIN;

const RETRY_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Clone)]
pub struct Commands {
    pub binary: PathBuf,
    pub endpoints: Vec<String>,
    /// The directory in which the commands save their cluster and its members.
    pub saved_state: PathBuf,
    /// The directory for the logs.
    pub dir: PathBuf,
    pub host: Host,
    pub journal: Arc<Journal>,
}

impl Commands {
    /// A client like a new container: it has no saved state, and only this endpoint.
    pub fn stateless(&self, endpoint: String) -> Commands {
        let saved_state = self.dir.join(format!("state-{}", self.journal.now()));
        Commands { endpoints: vec![endpoint], saved_state, ..self.clone() }
    }

    /// Prepares a command from a line whose words have no spaces.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["--endpoints", &self.endpoints.join(",")]).args(line.split_whitespace());
        let saved_state = std::path::absolute(&self.saved_state).expect("a path");
        command.env("XDG_CACHE_HOME", saved_state).env_remove("PORTWARDEN_ONLY_ENDPOINTS");
        command
    }

    /// Starts a process in a session of its own. It is killed when the calling thread ends.
    pub fn spawn(&self, command: &mut Command, log: &str) -> Process {
        self.host.run_in(command);
        // SAFETY: the closure makes one system call, which is allowed between fork and exec.
        unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
        Process::start(command, &self.dir.join(format!("{log}.log"))).expect("the process starts")
    }

    /// Runs a command until it ends.
    pub fn call(&self, line: &str) -> (Outcome, CliOutput) {
        let from = self.journal.now();
        let output = CliOutput::of(&[line], self.command(line).args(["-o", "json"]));
        let outcome = match output.code() {
            0 => Outcome::Ok,
            2..=5 => Outcome::Refused,
            _ => Outcome::Unknown,
        };
        self.journal.put(Event::Called { from, line: line.into(), outcome });
        (outcome, output)
    }

    /// Runs a command once, and returns its JSON if it succeeds.
    pub fn attempt(&self, line: &str) -> Result<Value, String> {
        match self.call(line) {
            (Outcome::Ok, output) => Ok(output.json().unwrap_or_default()),
            (_, output) => Err(format!("`{line}` failed: {}", output.stderr().trim())),
        }
    }

    /// Repeats a command until it succeeds.
    pub fn insist(&self, line: &str) -> Result<Value, String> {
        retry(|| self.attempt(line))
    }
}

/// Repeats a step until it succeeds. Returns its last error after [`AVAILABLE_WITHIN`].
pub fn retry<T>(mut step: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let done = poll_within(AVAILABLE_WITHIN, || {
        step().inspect_err(|_| std::thread::sleep(RETRY_INTERVAL)).ok()
    });
    done.map_or_else(step, Ok)
}
