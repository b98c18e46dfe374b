//! The command line interface of the `portwarden` binary.
//!
//! Each subcommand has its own file with two items: a struct `Args`, whose doc comments are the help texts of
//! the flags, and a function `run`, which executes the subcommand and returns its exit code. Most subcommands
//! are thin: they parse flags into a request, send it with [`portwarden_client::Client`], and print the response.
//!
//! - Results go to stdout, as a table or as JSON (`output.rs`). Logs, notes and errors go to stderr.
//! - Flag values are parsed and checked in `parse.rs`, so that an error names the flag and its limit.
//! - Errors become an exit code and a text with a hint in `error.rs`.
//!
//! Scripts can decide by the exit code whether to retry:
//!
//! | code | meaning |
//! |---|---|
//! | 0 | success |
//! | 1 | any other failure |
//! | 2 | a flag, a value or an input file is invalid |
//! | 3 | the object does not exist |
//! | 4 | conflict, or a precondition does not hold |
//! | 5 | not enough free ports or GPUs |
//! | 6 | the cluster is unavailable, or the command timed out |
//!
//! An error with exit code 6 contains "outcome unknown" if the cluster may have executed the request.
//!
//! The help texts are written without a final period, and examples in them fit into 80 columns. A test parses
//! every example.

mod agent;
mod allocate;
mod attach;
pub mod bench;
mod certs;
mod client_config;
mod completion;
mod confirm;
pub mod demo;
pub mod dev;
mod down;
#[doc(hidden)]
pub mod edge;
mod embedded;
mod error;
mod explain;
mod get;
mod join_token;
mod lease;
mod lifecycle;
mod list;
mod man;
mod member;
mod output;
mod parse;
mod paths;
mod question;
mod recover;
mod release;
mod replica;
mod report_conflict;
mod run;
pub mod serve;
mod snapshot;
mod status;
#[cfg(test)]
mod tests;
mod token;
mod up;
mod watch;
mod worker;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::anyhow;
use clap::{Args, Parser, Subcommand, ValueEnum};
use portwarden_client::{Client, ClientTls, Options, TokenFile};
use portwarden_net::host_of;
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch::Sender;
use tokio::time::sleep;
use tracing::warn;
use tracing_subscriber::EnvFilter;

use self::client_config::ClientConfig;
pub use self::error::{CliError, client_exit_code, report};

/// A replicated allocator of network ports and GPUs. It never grants the same port of a worker, or the
/// same GPU memory, to two instances
#[derive(Debug, Parser)]
#[command(name = "portwarden", version, max_term_width = 100, after_help = AFTER_HELP)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  any other failure
  2  a flag, a value or an input file is invalid
  3  the object does not exist
  4  conflict, or a precondition does not hold
  5  not enough free ports or GPUs
  6  the cluster is unavailable, or the command timed out; the error contains
     \"outcome unknown\" if the change may have been made

Examples:
  portwarden up
  portwarden run web --ports 1 -- python3 -m http.server {port}
  portwarden list
  portwarden down";

const DEFAULT_ENDPOINT: &str = "127.0.0.1:7601";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const CONFIG_CHECK_EVERY: Duration = Duration::from_secs(2);

/// Flags that every subcommand has. They may stand before or after its name. An option without a flag comes from its
/// environment variable, then from `client.toml`, and then has its default.
#[derive(Debug, Clone, Args)]
pub struct Globals {
    /// Client addresses of some nodes, or one DNS name for all, separated by commas. Commands find the other nodes, and
    /// save their addresses [default: 127.0.0.1:7601]
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_ENDPOINTS",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = "Global options"
    )]
    pub endpoints: Vec<String>,
    /// Use only the nodes in --endpoints, and look for no others
    #[arg(long, global = true, env = "PORTWARDEN_ONLY_ENDPOINTS", help_heading = "Global options")]
    pub only_endpoints: bool,
    /// Format of the results on stdout, and of the error on stderr
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t = Format::Table,
        help_heading = "Global options"
    )]
    pub output: Format,
    /// Time limit of a request, including its retries on all endpoints (1ms to 24h). Without this flag, a command does
    /// not retry if every endpoint refuses the connection or has an unknown name [default: 10s]
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        value_parser = parse::timeout,
        help_heading = "Global options"
    )]
    pub timeout: Option<Duration>,
    /// Certificates of the CAs that sign the certificates of the nodes; turns TLS on
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_CA",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub ca: Option<PathBuf>,
    /// Own certificate; `portwarden certs` creates it
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_CERT",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_KEY",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub key: Option<PathBuf>,
    /// File with an access token; `portwarden token` creates it. With --cert too, only the token counts
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_TOKEN_FILE",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub token_file: Option<PathBuf>,
    /// File with the endpoints, the credentials and the worker to use without flags; `portwarden up` writes it
    /// [default: ~/.config/portwarden/client.toml, then /etc/portwarden/client.toml]
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_CLIENT_CONFIG",
        value_name = "FILE",
        help_heading = "Global options"
    )]
    pub client_config: Option<PathBuf>,
}

impl Globals {
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Reads `client.toml`, and takes each option from it that is not set yet.
    fn with_config(self) -> anyhow::Result<Globals> {
        let config = ClientConfig::load(self.client_config.as_deref())?;
        Ok(self.or(config))
    }

    fn or(self, config: ClientConfig) -> Globals {
        let ClientConfig { endpoints, ca, cert, key, token_file, worker: _ } = config;
        let mut globals = Globals { ca: self.ca.or(ca), ..self };
        if globals.endpoints.is_empty() {
            globals.endpoints = endpoints;
        }
        if globals.endpoints.is_empty() {
            globals.endpoints.push(DEFAULT_ENDPOINT.into());
        }
        // A certificate and a token identify the caller in two ways, so they are replaced together.
        if globals.cert.is_none() && globals.key.is_none() && globals.token_file.is_none() {
            (globals.cert, globals.key, globals.token_file) = (cert, key, token_file);
        }
        globals
    }

    /// The options of all clients: the timeout, the certificates and the access token.
    fn client_options(&self) -> anyhow::Result<Options> {
        self.check_tls_flags()?;
        let own = self.cert.clone().zip(self.key.clone());
        let tls = self.ca.clone().map(|ca| ClientTls::load(ca, own)).transpose();
        let tls = tls.map_err(|error| usage(error.to_string()))?;
        let token = self.token_file.clone().map(TokenFile::load).transpose();
        let token = token.map_err(|error| usage(error.to_string()))?;
        let options = Options { timeout: self.timeout(), tls, token, ..Options::default() };
        Ok(match self.only_endpoints {
            true => Options { refresh_members_every: Duration::MAX, ..options },
            false => options,
        })
    }

    /// Checks which flags need each other. clap cannot check this, because some may stand before the subcommand and others
    /// after it.
    fn check_tls_flags(&self) -> anyhow::Result<()> {
        let (ca, cert) = (self.ca.is_some(), self.cert.is_some());
        match (cert, self.key.is_some()) {
            (true, false) => Err(usage("--cert needs --key, the private key of the certificate")),
            (false, true) => Err(usage("--key needs --cert, the certificate of the key")),
            (true, true) if !ca => Err(usage("--cert needs --ca, which turns TLS on")),
            _ if self.token_file.is_some() && !ca => {
                Err(usage("--ca is required, because access tokens are only sent over TLS"))
            }
            _ => Ok(()),
        }
    }

    /// Creates a client for a command that ends after a few requests. It connects when it sends its first request.
    pub fn client(&self) -> anyhow::Result<Client> {
        let client = self.patient_client()?;
        Ok(if self.timeout.is_some() { client } else { client.failing_fast() })
    }

    /// Creates a client for a command that runs for long, and so also waits for nodes that are not up yet.
    fn patient_client(&self) -> anyhow::Result<Client> {
        let globals = self.clone().with_config()?;
        // An address of this host belongs to the cluster that runs here now, or to which a port is forwarded now. A
        // command must not go to the previous one.
        let members_dir = paths::members_dir().filter(|_| !globals.has_local_endpoint());
        globals.connect(members_dir)
    }

    /// Makes a client use the endpoints and credentials in `client.toml` after each change of the file. `portwarden up` changes
    /// it when a machine gets another address, while programs continue to run.
    async fn follow_config(self, client: Client) {
        let load = || ClientConfig::load(self.client_config.as_deref()).ok();
        let mut used = load();
        let mut reported = String::new();
        loop {
            sleep(CONFIG_CHECK_EVERY).await;
            let present = load();
            if present.is_none() || present == used {
                continue;
            }
            match self.patient_client().map_err(|error| format!("{error:#}")) {
                Ok(new) => {
                    client.switch_to(&new);
                    used = present;
                }
                // The certificates may come later than the file that names them.
                Err(error) if error == reported => {}
                Err(error) => {
                    warn!("cannot use the new client.toml yet: {error}");
                    reported = error;
                }
            }
        }
    }

    /// Creates a client for an agent. The worker of an agent always belongs to the same cluster, so the client saves the
    /// members also if its endpoint is the node on this host.
    fn agent_client(&self) -> anyhow::Result<Client> {
        self.clone().with_config()?.connect(paths::members_dir())
    }

    fn connect(&self, members_dir: Option<PathBuf>) -> anyhow::Result<Client> {
        let options = Options { members_dir, ..self.client_options()? };
        Ok(Client::connect(self.named_endpoints(), options)?)
    }

    fn has_local_endpoint(&self) -> bool {
        self.named_endpoints().iter().any(|endpoint| {
            let host = host_of(endpoint.trim_start_matches("http://"));
            ["127.0.0.1", "::1", "localhost"].contains(&host)
        })
    }

    /// The endpoints without surrounding spaces and empty items, as in `a:1, b:1,`.
    fn named_endpoints(&self) -> Vec<String> {
        let named = self.endpoints.iter().map(|endpoint| endpoint.trim());
        named.filter(|endpoint| !endpoint.is_empty()).map(String::from).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
    /// The table with additional columns, if the command has any
    Wide,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start portwarden on this machine: a node, and the agent of this host
    Up(up::Args),
    /// Stop what `up` has started; programs keep running
    Down(down::Args),
    /// Allocate ports, run a program on them, and release them when it ends
    Run(Box<run::Args>),
    /// Allocate ports and GPUs to an instance, or to a gang of instances
    Allocate(allocate::Args),
    /// Confirm that an instance is running: its allocation changes from RESERVED to BOUND
    Confirm(confirm::Args),
    /// Move an allocation to another lease
    Attach(attach::Args),
    /// Release the ports and GPUs of an instance
    Release(release::Args),
    /// Report that another program uses an allocated port, and get another port for it
    ReportConflict(report_conflict::Args),
    /// Show one allocation
    Get(get::Args),
    /// List allocations
    List(list::Args),
    /// Print changes of allocations, workers and leases as they happen
    Watch(watch::Args),
    /// Show which workers a claim fits on, and what the others lack
    Explain(explain::Args),
    /// Manage leases: allocations on a lease are released when nobody renews it
    Lease(lease::Args),
    /// Run the agent of a worker: it reports the state of ports, processes and GPUs
    Agent(agent::Args),
    /// Manage workers: the machines that run the instances
    Worker(worker::Args),
    /// Show and change the nodes of the cluster
    Member(member::Args),
    /// Show the health of the cluster, its nodes and its problems
    Status(status::Args),
    /// Save backups, inspect them, and create a new cluster from one
    Snapshot(snapshot::Args),
    /// Create a new cluster from one surviving node, after the majority is lost for good
    Recover(recover::Args),
    /// Create the certificates of nodes and clients
    Certs(certs::Args),
    /// Manage access tokens, which identify clients without a certificate
    Token(token::Args),
    /// Add machines to the cluster that `up` has started
    JoinToken(join_token::Args),
    /// Run one node of a cluster
    Serve(Box<serve::Args>),
    /// Run a whole cluster in one process, to try things out
    Dev(dev::Args),
    /// Show that schedulers which allocate at the same time never get the same port
    Demo(demo::Args),
    /// Measure the throughput and latency of a cluster
    Bench(bench::Args),
    /// Listen on a port; `demo --lifecycle` runs this as its instances
    #[command(hide = true)]
    Replica(replica::Args),
    /// Print the completion script of a shell
    Completion(completion::Args),
    /// Write the man pages; `scripts/package` adds them to the packages
    #[command(hide = true)]
    Man(man::Args),
}

/// The format of the log lines on stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    #[default]
    Text,
    /// Each line is a JSON object
    Json,
}

/// Starts logging to stderr. `filter` is a level such as `info`, or a filter such as `info,portwarden_raft=debug`.
///
/// Only the subcommands that keep running call this; the others log nothing.
fn log_to_stderr(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    const LEVELS: [&str; 12] =
        ["off", "error", "warn", "info", "debug", "trace", "0", "1", "2", "3", "4", "5"];
    let bad = |why: &str| {
        usage(format!(
            "--log-level: {filter:?} must be error, warn, info, debug or trace, or a filter such as \
             info,portwarden_raft=debug: {why}"
        ))
    };
    // EnvFilter takes a misspelled level for the name of a target, and then logs nothing else.
    let is_level = |word: &&str| LEVELS.contains(&word.to_ascii_lowercase().as_str());
    let is_filter = |word: &&str| word.contains('=') || word.contains("::");
    let words: Vec<_> = filter.split(',').map(str::trim).filter(|word| !word.is_empty()).collect();
    // A filter on the fields of a span, as in `[span{field=value}]`, may contain commas: it is not checked here.
    let mut unknown = words.iter().filter(|word| !is_level(word) && !is_filter(word));
    if let (Some(word), false) = (unknown.next(), filter.contains('[')) {
        return Err(bad(&format!("{word:?} is not a level")));
    }
    if words.is_empty() {
        return Err(bad("it is empty"));
    }
    let filter: EnvFilter = words.join(",").parse().map_err(|e| bad(&format!("{e}")))?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // If stderr is closed, reporting the failed write would go to stderr too, and panic.
        .log_internal_errors(false)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()));
    // This fails only if the process has a subscriber already, as in tests. It is kept then.
    let _ = match format {
        LogFormat::Text => log.try_init(),
        LogFormat::Json => log.json().flatten_event(true).try_init(),
    };
    Ok(())
}

/// Reports to systemd that this process has started. Does nothing outside a unit with `Type=notify`.
fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        warn!("cannot report to systemd that this process has started: {error}");
    }
}

/// Returns a future that resolves once this process has received `count` signals of the kinds SIGTERM and SIGINT. As soon
/// as this function has returned, they no longer end the process by themselves. Signals also count while nobody waits.
fn stop_signals(count: usize) -> anyhow::Result<impl Future<Output = ()>> {
    static RECEIVED: LazyLock<io::Result<Sender<usize>>> = LazyLock::new(|| {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let received = Sender::new(0);
        let counter = received.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
                counter.send_modify(|count| *count += 1);
            }
        });
        Ok(received)
    });
    let received =
        RECEIVED.as_ref().map_err(|error| anyhow!("cannot wait for signals: {error}"))?;
    let mut received = received.subscribe();
    Ok(async move { drop(received.wait_for(|received| *received >= count).await) })
}

/// An error for invalid input that clap cannot detect. The exit code is 2.
fn usage(text: impl Into<String>) -> anyhow::Error {
    CliError::Usage(text.into()).into()
}

/// Builds the tokio runtime, with one worker thread less than there are cores.
///
/// Every response waits for the thread that writes the Raft log. The spare core serves that thread, and the
/// kernel's network stack (docs/performance.md). `TOKIO_WORKER_THREADS` overrides the number.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        runtime.worker_threads((cores - 1).max(1));
    }
    runtime.enable_all().build()
}

/// Runs the program: parses its arguments, runs the subcommand, and returns the exit code.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    match runtime() {
        Ok(runtime) => runtime.block_on(run(cli)),
        Err(error) => {
            eprintln!("error: cannot start the async runtime: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a subcommand and returns its exit code. Errors are printed on stderr, in the format of the results.
async fn run(cli: Cli) -> ExitCode {
    let Cli { globals, command } = cli;
    let format = globals.output;
    let result = match command {
        Command::Allocate(args) => allocate::run(args, globals).await,
        Command::Confirm(args) => confirm::run(args, globals).await,
        Command::Attach(args) => attach::run(args, globals).await,
        Command::Watch(args) => watch::run(args, globals).await,
        Command::Explain(args) => explain::run(args, globals).await,
        Command::Run(args) => run::run(*args, globals).await,
        Command::Up(args) => up::run(args, globals).await,
        Command::Down(args) => down::run(args, globals).await,
        Command::Agent(args) => agent::run(args, globals).await,
        Command::Lease(args) => lease::run(args, globals).await,
        Command::Release(args) => release::run(args, globals).await,
        Command::ReportConflict(args) => report_conflict::run(args, globals).await,
        Command::Get(args) => get::run(args, globals).await,
        Command::List(args) => list::run(args, globals).await,
        Command::Worker(args) => worker::run(args, globals).await,
        Command::Member(args) => member::run(args, globals).await,
        Command::Status(args) => status::run(args, globals).await,
        Command::Snapshot(args) => snapshot::run(args, globals).await,
        Command::Recover(args) => recover::run(args, globals).await,
        Command::Certs(args) => certs::run(args, globals),
        Command::Token(args) => token::run(args, globals).await,
        Command::JoinToken(args) => join_token::run(args, globals).await,
        Command::Serve(args) => serve::run(*args, globals).await,
        Command::Dev(args) => dev::run(args, globals).await,
        Command::Demo(args) => demo::run(args, globals).await,
        Command::Bench(args) => bench::run(args, globals).await,
        Command::Replica(args) => replica::run(args).await,
        Command::Completion(args) => completion::run(args),
        Command::Man(args) => man::run(args),
    };
    result.unwrap_or_else(|error| report(&error, format))
}
