//! `portwarden hold`: allocates ports and GPUs without a program, and prints their environment variables.
//!
//! A hold is a `BOUND` allocation without a lease. No process has to keep it alive.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_enforce::{USER_LABEL, is_enforced};
use portwarden_proto::v1;
use portwarden_run as run;
use portwarden_table::InstanceName;

use super::allocate::ClaimFlags;
use super::error::conflict;
use super::globals::Globals;
use super::queue::{self, RankFlags};
use super::run::generated_name;
use super::{output, parse};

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

A hold ends after --time or `portwarden stop`, as soon as the worker's agent
sees that its GPUs are unused. Nothing signals the programs that you have
started yourself.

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
    /// Give up if the ports and GPUs are not available after this time (0s to 365d) [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse::wait, help_heading = "Queue")]
    wait: Option<Duration>,
    #[command(flatten)]
    rank: RankFlags,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    globals.wait_for_up(args.wait.unwrap_or(run::RETRY_TIMEOUT)).await?;
    let client = globals.client()?;
    let name = args.name.unwrap_or_else(|| generated_name("hold".as_ref()));
    let claim = args.claim.or_worker(|| globals.own_worker())?.claim(name.clone())?;
    let mut claim = v1::Claim { program: "hold".into(), holder: Some(v1::Holder::HOLD), ..claim };
    // The caller may have a token in place of a Unix account, and a hold has no process that shows its user.
    if matches!(&claim.placement, Some(v1::claim::Placement::Worker(it)) if is_enforced(it)?) {
        claim.labels.entry(USER_LABEL.into()).or_insert(nix::unistd::getuid().to_string());
    }
    let mut held = match run::find_hold(&client, &claim).await {
        Ok(Some(held)) => held,
        Ok(None) => {
            let request = args.rank.request(vec![claim]);
            queue::wait_for_grant(&client, request, args.wait).await?.pop().unwrap_or_default()
        }
        Err(run::RunError::Call(error)) => return Err(error.into()),
        Err(error) => return Err(conflict(error.to_string())),
    };
    // A grant from the queue needs a confirmation, so that the grant of a dead client expires.
    if held.phase() == v1::Phase::Reserved {
        held = client.confirm(&held).await?.allocation.unwrap_or_default();
    }
    let variables = run::variables_of_hold(&client, &held).await;
    output::print(globals.output, &output::Allocation(&held), || {
        let quoted = |value: &str| value.replace('\'', r"'\''");
        variables.iter().map(|(key, value)| format!("export {key}='{}'", quoted(value))).join("\n")
    })?;
    let time = held.remaining_ms.map(|ms| format!(", for {}", output::duration(ms)));
    let summary = run::summary(&held);
    let time = time.unwrap_or_default();
    output::note(&format!("holding {summary}{time}; `portwarden stop {name}` ends it"));
    Ok(())
}
