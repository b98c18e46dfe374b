//! `portwarden hold`: allocates ports and GPUs without a program, and prints their environment
//! variables.
//!
//! A hold is a `BOUND` allocation without a lease. No process has to keep it alive.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_enforce::is_enforced;
use portwarden_proto::v1;
use portwarden_run as run;
use portwarden_run::RunError;
use portwarden_run::signals::Signals;
use portwarden_table::InstanceName;

use crate::error::exit_with;
use crate::globals::Globals;
use crate::scheduler::allocate::ClaimFlags;
use crate::user::queue::RankFlags;
use crate::user::run::{generated_name, start_log, to_exit_code};
use crate::{account, output, parse};

/// The request of a killed command leaves the queue after this time.
const WAITING_LEASE_TTL: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
#[command(
    mut_group("what", |group| group.required(true)),
    mut_arg("worker", |arg| arg.help("Worker of the ports and GPUs [default: this machine]")),
    override_usage = "portwarden hold [OPTIONS]",
    after_long_help = "Examples:
  portwarden hold --gpus 1 --time 2h
  portwarden hold --name llm --gpus 1 --ports 1

The command waits for its turn, prints the variables that `run` would set, and
returns. To set them in your shell:
  eval \"$(portwarden hold --gpus 1 --time 2h)\"
After an error, that `eval` fails too, and hides all GPUs from your shell.

A hold ends after --time or `portwarden stop`, as soon as the worker's agent
sees that its GPUs are unused. Under `up --enforce`, your processes that still
compute on them are killed after the grace of your quota (default 5m).

If you already have a hold with this --name, the command prints it unchanged.
`portwarden run NAME` runs a program in your hold of that name, so a service
keeps its ports and GPUs through a crash."
)]
pub struct Args {
    /// Name of the hold [default: `hold` with a random suffix]
    #[arg(long, value_parser = parse::name::<InstanceName>)]
    name: Option<String>,
    #[command(flatten)]
    claim: ClaimFlags,
    /// Give up if the ports and GPUs are not available after this time (0s to 365d) [default: no
    /// limit]
    #[arg(long, value_name = "DURATION", value_parser = parse::wait, help_heading = "Queue")]
    wait: Option<Duration>,
    #[command(flatten)]
    rank: RankFlags,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    start_log(&Default::default())?;
    let connect = async {
        globals.wait_for_up(args.wait.unwrap_or(run::RETRY_TIMEOUT)).await?;
        let client = globals.patient_client()?;
        let user = account::user(&globals, &client).await?;
        anyhow::Ok((client, user))
    };
    // The default action of a signal would end this process before `fail_eval`.
    let mut signals = Signals::listen()?;
    let (client, user) = tokio::select! {
        connected = connect => connected?,
        signal = signals.next_termination() => {
            return exit_with(to_exit_code(RunError::Stopped(signal))?);
        }
    };

    let name = args.name.unwrap_or_else(|| generated_name("hold".as_ref()));
    let full_name = user.name_for_claim(&name);
    let claim = args.claim.or_worker(|| globals.own_worker())?.claim(full_name)?;
    let claim = v1::Claim { program: "hold".into(), ..claim };
    let held = match run::hold(&client, args.rank.grant(claim, args.wait, WAITING_LEASE_TTL)).await
    {
        Ok(held) => held,
        Err(error) => return exit_with(to_exit_code(error)?),
    };

    let variables = run::variables_of_hold(&client, &held).await;
    output::print(globals.output, &output::Allocation(&held), || exports(&variables))?;

    let time = held.remaining_ms.map(|ms| format!(", for {}", output::duration(ms)));
    let summary = run::summary(&held);
    let time = time.unwrap_or_default();
    output::note(&format!("holding {summary}{time}; `portwarden stop {name}` ends it"));
    if hides_processes(&client, &held).await {
        output::note(&format!(
            "the driver cannot list the processes on these GPUs, so neither `stop` nor a time \
             limit frees them; when you are done, run `portwarden release {name} --force`"
        ));
    }

    let is_here = held.worker == globals.own_worker()?;
    let when = if held.gpus.is_empty() {
        None
    } else if is_enforced(&held.worker)? {
        Some("this machine enforces grants")
    } else if is_here {
        None
    } else {
        Some("if that worker enforces grants")
    };
    if let Some(when) = when {
        output::note(&format!(
            "{when}: once the hold and its grace are over, your processes on its GPUs are killed"
        ));
    }
    Ok(())
}

fn exports(variables: &[(String, String)]) -> String {
    let quoted = |value: &str| value.replace('\'', r"'\''");
    variables.iter().map(|(key, value)| format!("export {key}='{}'", quoted(value))).join("\n")
}

/// Makes `eval "$(portwarden hold …)"` fail too, if the failed command line `words` is a `hold`.
///
/// `eval` ignores the exit code, so the output needs a command that fails. A subshell keeps it from
/// closing the user's shell. A shell without `set -e` then continues, and must see no GPU.
///
/// The words are not parsed, because the error may be that they are invalid.
pub(crate) fn fail_eval(program: &clap::Command, words: &[OsString], code: u8) {
    let subcommand = words.iter().skip(1).find_map(|word| program.find_subcommand(word));
    let line = words.iter().map(|word| word.display()).join(" ").replace('=', " ");
    let is_json = [" -o json", " -ojson", " --output json"].iter().any(|flag| line.contains(flag));
    let is_hold = subcommand.is_some_and(|command| command.get_name() == "hold");
    if is_hold && !is_json && !io::stdout().is_terminal() {
        // If stdout is closed, the exit code still reports the failure.
        let _ = output::emit(&format!("{}\n(exit {code})\n", exports(&run::hiding_variables())));
    }
}

/// Whether the agent has reported that it cannot see who uses one of the GPUs. If that is unknown,
/// the hold's owner learns it from `status` later.
async fn hides_processes(client: &Client, held: &v1::Allocation) -> bool {
    let request = v1::ListUsageRequest { worker: held.worker.clone(), ..Default::default() };
    let Ok(usage) = client.worker_usage(request).await else { return false };
    let mut gpus = usage.items.iter().flat_map(|worker| &worker.gpus);
    gpus.any(|gpu| gpu.hides_processes && held.has_gpu(gpu.index))
}
