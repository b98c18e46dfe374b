//! `portwarden agent`: monitors the host of one worker, and reports its state to the cluster.
//!
//! This file merges the flags with the file of `--config`, and maps the errors of [`Agent`] to exit codes.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use portwarden_agent::host::Linux;
use portwarden_agent::host::gpus::Driver;
use portwarden_agent::{Agent, AgentError, WorkerOptions};
use portwarden_table::WorkerName;
use serde::Deserialize;

use super::error::{CliError, usage};
use super::globals::Globals;
use super::logging::{LogFormat, log_to_stderr};
use super::parse;
use super::service::{notify_ready, stop_signals};
use super::worker::SpecFlags;

pub(super) const INTERVAL: Duration = Duration::from_secs(5);
const LOG_LEVEL: &str = "info";

#[derive(Debug, clap::Args)]
#[command(
    mut_arg("gpu", |arg| arg.help(
        "A GPU to offer instead of the detected ones; the form is \
         memory=SIZE[,model=M][,uuid=U][,index=I]. May be repeated \
         [default: those that the drivers of NVIDIA and AMD report]"
    )),
    after_long_help = "Examples:
  # Register a new worker, and monitor it
  portwarden agent --worker w1 --address 10.0.0.1 \\
    --range service=20000-20063 --label zone=a

  # Monitor a worker that is registered already; its settings stay unchanged
  portwarden agent --worker w1 \\
    --endpoints 10.0.1.1:7601,10.0.1.2:7601,10.0.1.3:7601

  # Read the settings from a file
  # (worker = \"w1\", range = [\"service=20000-20063\"], …)
  portwarden agent --config agent.toml

The agent reports at every interval which managed ports are in use and which
instances are alive. The cluster uses these reports to release the ports of
instances that have ended, and to quarantine ports that other programs use. On a
worker without an agent, allocations on a lease are released as soon as the
lease ends.

Run one agent in each network namespace that is a worker. Run it as root, in the
PID and cgroup namespaces of the host: it reports nothing about processes that
it cannot see.

SIGTERM or Ctrl-C stops the agent with exit code 0. Its worker then becomes
LOST: it keeps its allocations, but gets no new ones until the agent is back.
Exit code 3: the worker does not exist, or was removed. Exit code 4: the worker
belongs to another machine."
)]
pub struct Args {
    /// Name of the worker
    #[arg(long, value_parser = parse::name::<WorkerName>, required_unless_present = "config")]
    worker: Option<String>,
    /// Time between two reports (1s to 24h) [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, help_heading = "Advanced")]
    interval: Option<Duration>,
    #[command(flatten)]
    spec: SpecFlags,
    /// Offer the GPUs that the drivers report, even if the worker was registered with others
    #[arg(long, conflicts_with = "gpu", help_heading = "Advanced")]
    gpus_of_driver: bool,
    /// Offer no GPUs
    #[arg(long, conflicts_with_all = ["gpu", "gpus_of_driver"], help_heading = "Advanced")]
    no_gpus: bool,
    /// Path of the NVIDIA management library, if the loader does not find it [default: libnvidia-ml.so.1]
    #[arg(long, value_name = "FILE", help_heading = "Advanced")]
    nvidia_library: Option<PathBuf>,
    /// Take over a worker that belongs to another machine; refused while the worker has allocations
    #[arg(long, help_heading = "Advanced")]
    take_over: bool,
    /// Log level (error, warn, info, debug or trace) or filter [default: info]
    #[arg(long, value_name = "LEVEL", help_heading = "Logging")]
    log_level: Option<String>,
    /// Format of the log lines [default: text]
    #[arg(long, value_enum, value_name = "FORMAT", help_heading = "Logging")]
    log_format: Option<LogFormat>,
    /// TOML file with settings; its keys are the names of these flags, which override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// The file of `--config`. Values have the same syntax as those of the flags.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct File {
    worker: Option<String>,
    interval: Option<String>,
    address: Option<String>,
    advertise: Option<String>,
    range: Vec<String>,
    reserve: Vec<String>,
    gpu: Vec<String>,
    gpu_overcommit: Option<u32>,
    memory: Option<String>,
    label: Vec<String>,
    log_level: Option<String>,
    log_format: Option<LogFormat>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let (take_over, gpus_of_driver, no_gpus) = (args.take_over, args.gpus_of_driver, args.no_gpus);
    let driver = Driver::new(args.nvidia_library.clone().map(PathBuf::into_os_string));
    let mut settings = args.with_file()?;
    let log_level = settings.log_level.as_deref().unwrap_or(LOG_LEVEL);
    log_to_stderr(log_level, settings.log_format.unwrap_or_default())?;
    let Some(worker) = settings.worker else {
        return Err(usage("--worker is required (see portwarden agent --help)"));
    };
    let mut fields = settings.spec.fields();
    if no_gpus {
        settings.spec.gpu.clear();
        fields.retain(|field| field != "gpus");
        fields.push("gpus".into());
    }
    let options = WorkerOptions { spec: settings.spec.spec()?, fields, gpus_of_driver, take_over };
    let host = Arc::new(Linux::new(Box::new(driver)));
    let interval = settings.interval.unwrap_or(INTERVAL);
    let client = globals.agent_client()?;
    let agent = Agent::new(client, host, worker, interval, options).map_err(to_cli_error)?;
    let stop = stop_signals(1)?;
    notify_ready();
    agent.run(stop).await.map_err(to_cli_error)?;
    Ok(ExitCode::SUCCESS)
}

/// Chooses the exit code of an error.
pub(super) fn to_cli_error(error: AgentError) -> anyhow::Error {
    let text = error.to_string();
    match error {
        AgentError::Call(error) => error.into(),
        AgentError::NoIdentity(_) => anyhow::anyhow!(text),
        AgentError::NoSuchWorker { .. } | AgentError::Removed { .. } => {
            CliError::NotFound(text).into()
        }
        AgentError::OtherMachine { worker, .. } => CliError::Conflict(format!(
            "{text}; if that machine is gone, run `portwarden worker remove {worker} --force --reason …`, or start this \
             agent with --take-over if the worker has no allocations"
        ))
        .into(),
        AgentError::Taken { .. } => CliError::Conflict(text).into(),
    }
}

/// Returns whether the text is a valid `--config` file. Only the fuzzers use this.
pub(super) fn parses(text: &str) -> bool {
    toml::from_str::<File>(text).is_ok()
}

/// The settings that the flags and the file have in common.
struct Settings {
    worker: Option<String>,
    interval: Option<Duration>,
    spec: SpecFlags,
    log_level: Option<String>,
    log_format: Option<LogFormat>,
}

impl Args {
    /// Reads the file of `--config`, and takes each setting from it that has no flag.
    fn with_file(self) -> anyhow::Result<Settings> {
        let file =
            self.config.as_deref().map(parse::config::<File>).transpose()?.unwrap_or_default();
        let flags = Settings {
            worker: self.worker,
            interval: self.interval,
            spec: self.spec,
            log_level: self.log_level,
            log_format: self.log_format,
        };
        let path = self.config.map(|path| path.display().to_string()).unwrap_or_default();
        file.merge(flags).map_err(|why| usage(format!("--config: {path}: {why}")))
    }
}

impl File {
    /// Adds the settings of the file to those of the flags. A flag overrides the file; a list is replaced as a whole.
    fn merge(self, flags: Settings) -> Result<Settings, String> {
        let worker = parse_one("worker", self.worker, parse::name::<WorkerName>)?;
        let interval = parse_one("interval", self.interval, parse::duration)?;
        let spec = SpecFlags {
            address: flags.spec.address.or(self.address),
            advertise: flags.spec.advertise.or(self.advertise),
            range: or(flags.spec.range, parse_all("range", self.range, parse::range)?),
            reserve: or(flags.spec.reserve, parse_all("reserve", self.reserve, parse::port_span)?),
            gpu: or(flags.spec.gpu, parse_all("gpu", self.gpu, parse::gpu)?),
            gpu_overcommit: flags.spec.gpu_overcommit.or(self.gpu_overcommit),
            memory: flags.spec.memory.or(parse_one("memory", self.memory, parse::host_memory)?),
            label: or(flags.spec.label, parse_all("label", self.label, parse::label)?),
        };
        Ok(Settings {
            worker: flags.worker.or(worker),
            interval: flags.interval.or(interval),
            spec,
            log_level: flags.log_level.or(self.log_level),
            log_format: flags.log_format.or(self.log_format),
        })
    }
}

type Parser<T> = fn(&str) -> Result<T, String>;

fn parse_one<T>(key: &str, text: Option<String>, parse: Parser<T>) -> Result<Option<T>, String> {
    let parse = |text: String| parse(&text).map_err(|why| format!("{key}: {text:?} {why}"));
    text.map(parse).transpose()
}

fn parse_all<T>(key: &str, texts: Vec<String>, parse: Parser<T>) -> Result<Vec<T>, String> {
    let parse = |text: String| parse(&text).map_err(|why| format!("{key}: {text:?} {why}"));
    texts.into_iter().map(parse).collect()
}

fn or<T>(flags: Vec<T>, file: Vec<T>) -> Vec<T> {
    if flags.is_empty() { file } else { flags }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags() -> Settings {
        Settings {
            worker: None,
            interval: None,
            spec: SpecFlags::default(),
            log_level: None,
            log_format: None,
        }
    }

    fn merge(text: &str, flags: Settings) -> Result<Settings, String> {
        toml::from_str::<File>(text).map_err(|e| e.to_string())?.merge(flags)
    }

    #[test]
    fn flags_override_the_config_file() {
        let text = "worker = \"w\"\ninterval = \"9s\"\nrange = [\"a=1-9\", \"b=10-19\"]\n\
                    label = [\"zone=a\"]\naddress = \"h\"\ngpu = [\"memory=8GiB\"]\n";
        let settings = merge(text, flags()).unwrap();
        assert_eq!(settings.worker.as_deref(), Some("w"));
        assert_eq!(settings.interval, Some(Duration::from_secs(9)));
        assert_eq!(settings.spec.fields(), ["address", "labels", "ranges", "gpus"]);
        let range = parse::range("c=20-29").unwrap();
        let spec = SpecFlags { range: vec![range.clone()], ..SpecFlags::default() };
        let settings = merge(text, Settings { spec, ..flags() }).unwrap();
        assert_eq!(settings.spec.spec().unwrap().ranges, [range]);
    }

    #[test]
    fn config_file_errors_name_the_key() {
        for (text, named) in [
            ("wroker = \"w\"", "wroker"),
            ("range = [\"a=9-1\"]", "range: \"a=9-1\" must be rising"),
            ("interval = \"1ms\"", "interval"),
            ("gpu = [\"memory=17TiB\"]", "16 TiB"),
            ("label = [\"k\"]", "key=value"),
        ] {
            let error = merge(text, flags()).err().unwrap();
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
