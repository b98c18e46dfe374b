//! The command line interface of the `portwarden` binary.
//!
//! The folders are the groups of the help. In them, each subcommand has its own file with two
//! items: a type `Args`, whose doc comments are the help texts of the flags, and a function `run`,
//! which executes the subcommand. Most subcommands are thin: they parse flags into a request, send
//! it with [`portwarden_client::Client`], and print the response.
//!
//! - Results go to stdout, as a table (`layout.rs`) or as JSON (`output.rs`). Logs, notes and
//!   errors go to stderr.
//! - Flag values are parsed and checked in `parse.rs`, so that an error names the flag and its
//!   limit. `values.rs` has the rules for all values.
//! - The file of `--config` is translated into flags in `config_file.rs`.
//! - Subcommands that start nodes or touch their data leave this to the crate `daemon`.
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
//! An error with exit code 6 contains "outcome unknown" if the cluster may have executed the
//! request.
//!
//! The help texts are written without a final period, and examples in them fit into 80 columns. A
//! test parses every example. `help.rs` says which parts `-h` shows.

mod account;
mod config_file;
mod document;
mod error;
#[doc(hidden)]
pub mod fuzz;
mod globals;
mod help;
mod layout;
mod operator;
mod output;
mod parse;
mod places;
mod question;
mod scheduler;
mod settings;
mod targets;
#[cfg(test)]
mod tests;
mod trial;
mod user;
mod values;

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use portwarden_util::secret::has_token;
use portwarden_util::stderr::Stderr;

use self::error::{report, usage};
use self::globals::Globals;
use self::help::Group;
use self::output::Format;

/// A replicated allocator of network ports and GPUs that never grants one twice
#[derive(Debug, Parser)]
#[command(name = "portwarden", version, max_term_width = 100, after_long_help = EXPLANATION)]
#[command(long_about = PURPOSE)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

const PURPOSE: &str = "\
Any number of scheduler replicas allocate ports and GPUs from one table, which
three or five nodes replicate with Raft. Nothing is granted twice, even while
nodes fail or an operator replaces them; fault tests check that. `run` and
`submit` are clients of this table, for people who share GPU machines.";

const EXPLANATION: &str = "\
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
  portwarden demo
  portwarden up --worker gpu1
  portwarden allocate qwen-0 --worker gpu1 --ports 1
  portwarden member list
  portwarden run web --ports 1 -- python3 -m http.server {port}";

/// Defines the subcommands, in the groups in which the help and the man page list them. Each one
/// names its module.
///
/// With `defer`, clap builds only the flags of the chosen subcommand. A doc comment on a struct of
/// flags would then replace the description of the subcommand, so these structs have plain
/// comments.
macro_rules! commands {
    ($($group:ident $title:literal in $folder:ident {
        $($(#[$about:meta])+ $name:ident: $module:ident,)*
    })*) => {
        #[derive(Debug, Subcommand)]
        pub enum Command {
            $(#[command(flatten)] $group($group),)*
        }

        $(#[derive(Debug, Subcommand)]
        #[command(defer = true)]
        pub enum $group {
            $($(#[$about])+ $name(Box<$folder::$module::Args>),)*
        })*

        fn groups() -> Vec<Group> {
            vec![$(Group::of::<$group>($title)),*]
        }

        async fn dispatch(command: Command, globals: Globals) -> anyhow::Result<()> {
            match command {
                $($(Command::$group($group::$name(args)) => {
                    $folder::$module::run(*args, globals).await
                })*)*
            }
        }
    };
}

// `-h` describes the commands of the first group, and only names the others.
commands! {
    Scheduler "For schedulers" in scheduler {
        /// Allocate ports and GPUs to an instance, or to a gang
        Allocate: allocate,
        /// Confirm that an instance is running (RESERVED to BOUND)
        Confirm: confirm,
        /// Release the ports and GPUs of an instance
        Release: release,
        /// Replace an allocated port that another program uses
        ReportConflict: report_conflict,
        /// Manage leases, which release allocations when they expire
        #[command(subcommand)]
        Lease: lease,
        /// Put an allocation on a lease, or take it over
        Attach: attach,
        /// Stream the changes of allocations, workers and leases
        Watch: watch,
        /// Show which workers a claim fits on, and what others lack
        Explain: explain,
    }
    Operator "For operators" in operator {
        /// Run one node of a cluster
        Serve: serve,
        /// Show and change the nodes of the cluster
        #[command(subcommand)]
        Member: member,
        /// Show the health of the cluster and its nodes
        Status: status,
        /// List the services of schedulers, and their health
        Services: services,
        /// Save, inspect and restore backups
        #[command(subcommand)]
        Snapshot: snapshot,
        /// Rebuild a cluster from one node after the quorum is lost
        Recover: recover,
        /// Run the agent that reports a worker's ports and GPUs
        Agent: agent,
        /// Manage workers: the machines that run the instances
        #[command(subcommand)]
        Worker: worker,
        /// Start portwarden on this machine: a node and an agent
        Up: up,
        /// Stop what `up` has started; programs keep running
        Down: down,
        /// Add machines to the cluster that `up` has started
        #[command(subcommand)]
        JoinToken: join_token,
        /// Manage access tokens, for clients without a certificate
        #[command(subcommand)]
        Token: token,
        /// Create and revoke certificates
        #[command(subcommand)]
        Certs: certs,
        /// Show and limit what each user can hold
        #[command(subcommand)]
        Quota: quota,
        /// Remove the rules of --enforce from this machine
        Unenforce: unenforce,
    }
    Trial "To try it out" in trial {
        /// Race schedulers for ports, and kill the leader meanwhile
        Demo: demo,
        /// Run a whole cluster in one process
        Dev: dev,
        /// Measure the throughput and latency of a cluster
        Bench: bench,
        /// Check this machine: GPUs, driver, ports and kernel
        Doctor: doctor,
    }
    User "For users" in user {
        /// Run a program on ports and GPUs of its own
        Run: run,
        /// Queue a job or an array that runs without you
        Submit: submit,
        /// List your submitted jobs
        Jobs: jobs,
        /// Print the output of a submitted job
        Logs: logs,
        /// Ask a program to end, and wait until it has
        Stop: stop,
        /// List allocations
        List: list,
        /// Show who holds each GPU, and how much of it is used
        Gpus: gpus,
        /// List the requests that wait, and why
        Queue: queue,
        /// Hold GPUs without a program, and print their variables
        Hold: hold,
        /// Change the time limit or the priority of a job
        Update: update,
        /// Show one allocation
        Get: get,
        /// Show who held ports and GPUs in the past
        History: history,
        /// Print the host and port of instances, or fill a template
        Resolve: resolve,
        /// Allocate the ports and GPUs that a running process uses
        Adopt: adopt,
        /// Serve the web console, and print its link
        Ui: ui,
        /// Print the completion script of a shell
        Completion: completion,
        /// Write the man pages to a directory
        Man: man,
    }
}

/// How long the exit waits for work on other threads. A backup to a file server that does not
/// respond would never end.
const BLOCKING_WORK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the program: parses its arguments, runs the subcommand, and returns the exit code.
pub fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let code = execute(words.clone());
    if code != 0 {
        user::hold::fail_eval(&Cli::command(), &words, code);
    }
    code.into()
}

fn execute(words: Vec<OsString>) -> u8 {
    let cli = match parse_command_line(words) {
        Ok(cli) => cli,
        Err(code) => return code,
    };

    let is_scheduler =
        matches!(&cli.command, Command::User(User::Jobs(args)) if args.is_scheduler());
    let runtime = match &cli.command {
        // This subcommand runs several nodes. A busy machine divides its time among threads, and
        // the share of one thread can be too small for the heartbeats of a whole cluster.
        Command::Trial(Trial::Dev(_)) => {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let threads = cores.max(trial::dev::NODES_MAX.into());
            tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()
        }
        // These subcommands run a node or generate load, so they need all cores.
        Command::Operator(Operator::Up(_) | Operator::Serve(_))
        | Command::Trial(Trial::Bench(_)) => portwarden_util::runtime::build(),
        _ if is_scheduler => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        // The one worker thread of a client renews leases even while the main thread blocks, for
        // example on a stderr that nobody reads.
        _ => tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build(),
    };

    match runtime {
        Ok(runtime) => {
            // The future is large, and each move would touch more pages of the stack.
            let command = Box::pin(run(cli));
            let code = if is_scheduler {
                runtime.block_on(command)
            } else {
                portwarden_util::runtime::block_on(&runtime, command)
            };
            runtime.shutdown_timeout(BLOCKING_WORK_TIMEOUT);
            portwarden_util::stderr::flush();
            code
        }
        Err(error) => {
            eprintln!("error: cannot start the async runtime: {error}");
            1
        }
    }
}

/// Parses the arguments of the program, and the file of `--config`. On failure, it has printed the
/// help or an error, and returns the exit code.
fn parse_command_line(mut words: Vec<OsString>) -> Result<Cli, u8> {
    let mut program = Cli::command();
    let given = program.try_get_matches_from_mut(&words);
    let mut given = given
        .map_err(|error| print(user::run::with_tip(with_help(error, &words), &program, &words)))?;
    let mut cli = Cli::from_arg_matches(&given).map_err(print)?;
    let format = cli.globals.output;

    // The settings of the file become further arguments, and all are parsed again.
    let from_file = config_file::arguments(&mut program, &given)
        .map_err(|error| report(&error, format, false))?;
    if !from_file.is_empty() {
        words.extend(from_file.iter().map(OsString::from));
        given = program.try_get_matches_from_mut(words).map_err(print)?;
        cli = Cli::from_arg_matches(&given).map_err(print)?;
    }
    values::check(&program, &given).map_err(|error| report(&error, format, false))?;
    settings::check_refused(&given).map_err(|error| report(&error, format, false))?;

    if let (Command::Operator(Operator::Up(up)), Some((_, given))) =
        (&mut cli.command, given.subcommand())
    {
        up.options.flags = settings::chosen_flags(given);
        up.options.file_flags = from_file;
    }
    Ok(cli)
}

/// Prints the help or an error of clap, and returns the exit code. An error quotes the invalid
/// argument, so one with a token goes through the writer that redacts it.
fn print(error: clap::Error) -> u8 {
    let text = error.to_string();
    // If the output is closed, the exit code still reports the result.
    let _ = if has_token(&text) { Stderr.write_all(text.as_bytes()) } else { error.print() };
    error.exit_code() as u8
}

/// Replaces clap's default help page, if that is what `error` holds, with the page of `help.rs`.
fn with_help(error: clap::Error, words: &[OsString]) -> clap::Error {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let program = help::with_pages(Cli::command(), &groups());
            program.try_get_matches_from(words).err().unwrap_or(error)
        }
        _ => error,
    }
}

/// Runs a subcommand and returns its exit code. Errors are printed on stderr, in the format of the
/// results.
async fn run(cli: Cli) -> u8 {
    let Cli { globals, command } = cli;
    let (format, verbose) = (globals.output, globals.verbose);
    if format == Format::Csv && !matches!(command, Command::User(User::History(_))) {
        let error = usage("--output: only `history` prints csv; use table, wide or json");
        return report(&error, format, verbose);
    }
    let result = dispatch(command, globals).await;
    result.map_or_else(|error| report(&error, format, verbose), |()| 0)
}
