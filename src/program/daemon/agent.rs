//! The parts of the agent's start that `up` and `agent` share.

use std::time::Duration;

use portwarden_agent::AgentError;
use portwarden_dialer::hosts;
use portwarden_enforce::Scope;
use portwarden_probes::host_name;

use crate::error::{conflict, not_found};

/// The default time between two reports.
pub const INTERVAL: Duration = Duration::from_secs(5);
/// The cache of DNS results. `deploy/systemd/enforce.conf` makes it writable.
const HOSTS_DIR: &str = "/var/cache/portwarden/hosts";

#[derive(Debug, Clone, Default, clap::Args)]
pub struct Enforcement {
    /// Let the kernel deny GPUs and ports to users without a grant; needs root, and lasts until
    /// `portwarden unenforce`
    #[arg(long, value_name = "WHAT", num_args = 0..=1, default_missing_value = "all")]
    #[arg(require_equals = true, help_heading = "Enforcement")]
    pub enforce: Option<Scope>,
}

impl Enforcement {
    /// With `--enforce`, stores the result of each DNS lookup, and uses it when a later lookup
    /// fails.
    pub fn remember_hosts(&self) {
        if self.enforce.is_some() {
            hosts::remember_in(HOSTS_DIR.into());
        }
    }
}

/// The name of this host, as the name of its worker.
pub fn worker_of_host() -> String {
    to_worker_name(&host_name().unwrap_or_default())
}

/// Replaces the characters that the name of a worker cannot have.
fn to_worker_name(host: &str) -> String {
    let valid = |c: char| if c.is_ascii_alphanumeric() || "-._".contains(c) { c } else { '-' };
    let name: String = host.chars().map(valid).collect();
    let name = name.trim_matches(|c: char| !c.is_ascii_alphanumeric());
    if name.is_empty() { "localhost".into() } else { name.into() }
}

/// Converts an error of the agent, so that it gets its exit code.
pub fn classify(error: AgentError) -> anyhow::Error {
    let text = error.to_string();
    match error {
        AgentError::Call(error) => error.into(),
        AgentError::NoIdentity(_) => anyhow::anyhow!(text),
        AgentError::NoSuchWorker { .. } | AgentError::Removed { .. } => not_found(text),
        AgentError::OtherMachine { worker, .. } => conflict(format!(
            "{text}; if that machine is gone, run `portwarden worker remove {worker} --force \
             --reason …`, or start this agent with --take-over if the worker has no allocations"
        )),
        AgentError::Taken { .. } | AgentError::Enforcement(_) => conflict(text),
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::WorkerName;

    use super::*;

    #[test]
    fn every_host_name_becomes_a_valid_worker_name() {
        for (host, worker) in [
            ("gpu-1.example.com", "gpu-1.example.com"),
            ("my_host", "my_host"),
            ("Büro PC", "B-ro-PC"),
            ("-a-", "a"),
            ("(none)", "none"),
            ("", "localhost"),
        ] {
            assert_eq!(to_worker_name(host), worker);
            WorkerName::parse(worker).unwrap();
        }
    }
}
