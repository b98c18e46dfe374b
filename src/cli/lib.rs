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
mod globals;
mod join_token;
mod lease;
mod lifecycle;
mod list;
mod logging;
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
mod service;
mod snapshot;
mod status;
#[cfg(test)]
mod tests;
mod token;
mod up;
mod watch;
mod worker;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use self::error::report;
use self::globals::Globals;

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
        Command::Completion(args) => completion::run(args, Cli::command()),
        Command::Man(args) => man::run(args, Cli::command()),
    };
    result.unwrap_or_else(|error| report(&error, format))
}
