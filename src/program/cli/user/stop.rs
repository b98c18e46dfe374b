//! `portwarden stop`: asks instances to end, and waits until their allocations have ended. It also
//! takes requests out of the queue.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::{Either, Itertools as _};
use portwarden_client::Client;
use portwarden_jobs::{JobError, StopReport, Submission, Submitter, Targets};
use portwarden_user::Connection;
use serde_json::json;
use tonic::Code;

use crate::error::timed_out;
use crate::globals::Globals;
use crate::output::Format;
use crate::places::Ended;
use crate::targets::{TargetFlags, unless_ended};
use crate::{account, output, parse, places};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden stop train-7
  portwarden stop train-7 --reason 'driver update' --wait 5m
  portwarden stop sweep eval            # an array and a job
  portwarden stop bob/train             # that of another user, as an operator
  portwarden stop --mine
  portwarden stop --owner bob
  portwarden stop --selector model=qwen --yes

`portwarden run` sends SIGTERM to its program, at once or after --stop-delay,
and SIGKILL after its --stop-timeout. Other holders receive the event
`stopping`. The ports and GPUs stay allocated until the instance has ended. A
job that is suspended with Ctrl-Z reacts only after `fg` or `bg`, and does not
renew its lease.

A request that still waits leaves the queue at once. Without a name, the command
stops everything that matches the other flags and that you can change. It shows
them and asks first; scripts must pass --yes.

A slot keeps its GPUs for half a minute, so that its server can restart. It does
not with --for-good, or if you stop the server of another owner. To end a place
that is already kept, name the slot or its last server.

--for-good also deletes a service with its last server. For a service without
servers, pass the id that `portwarden services` names.

The command changes no job of another cluster. But if the cluster of a job that
you name is gone, it gives the job up, and ends its program on this machine. The
exit code is 6 if the program may still run on another one.

Exit code 3: there is no such allocation, all named jobs had already ended, or a
filter selects nothing. Exit code 6: --wait is over. The request to stop stays
valid then, and also if you interrupt the command. Exit code 1: your disk cannot
record the stop of the jobs that the error names.")]
pub struct Args {
    /// Reason to show to the holder
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// How long to wait for the end; 0s does not wait [default: as long as a holder renews its
    /// lease, and 1m more]
    #[arg(long, value_name = "DURATION", value_parser = parse::wait)]
    wait: Option<Duration>,
    /// The server will not restart, so its slot keeps no place
    #[arg(long)]
    for_good: bool,
    #[command(flatten)]
    targets: TargetFlags,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.admin_client().await?;
    let submitter = account::submitter(account::user(&globals, &client).await?);
    let connect = |stored: &Connection| globals.client_of(stored).ok();

    let (targets, ended) = match &args.targets.names[..] {
        [] => (
            args.targets.find(&client, &submitter, "Stop them?", globals.output).await?,
            Vec::new(),
        ),
        names => find_named(&client, &submitter, names, args.for_good, connect).await?,
    };
    let report =
        targets.stop(&client, &args.reason, args.for_good, args.wait, output::note).await?;
    print(globals.output, report, &ended)
}

/// Finds the targets with these names. A name that stands for none may be that of a kept place. No
/// request lists these places, so the function tries to end them, and returns the names of those.
async fn find_named(
    client: &Client,
    submitter: &Submitter,
    names: &[String],
    for_good: bool,
    connect: impl Fn(&Connection) -> Option<Client>,
) -> anyhow::Result<(Targets, Vec<Ended>)> {
    let absence = match Targets::named_to_stop(client, submitter, names, &connect).await {
        Err(error) if is_absence(&error) => error,
        found => return Ok((unless_ended(found?)?, Vec::new())),
    };

    let (mut ended, mut others) = (Vec::new(), Vec::new());
    for name in names {
        match places::stop(client, &submitter.user, name, for_good).await? {
            Some(place) => ended.push(place),
            None => others.push(name.clone()),
        }
    }
    if ended.is_empty() {
        return Err(absence.into());
    }

    let targets = Targets::named_to_stop(client, submitter, &others, &connect).await;
    let note_ends = |_: &JobError| output::note(&ended.iter().map(Ended::describe).join("\n"));
    Ok((targets.inspect_err(note_ends)?, ended))
}

fn is_absence(error: &JobError) -> bool {
    match error {
        JobError::Absent(_) => true,
        JobError::Cluster(error) => error.code() == Some(Code::NotFound),
        _ => false,
    }
}

/// Prints the names, grouped by their result. It is an error if some jobs may run or start.
fn print(format: Format, report: StopReport, ended: &[Ended]) -> anyhow::Result<()> {
    let StopReport { stopped, stopping, overdue, unreached, unrecorded, submitted } = report;
    let may_return = unrecorded.first().map(|(_, error)| {
        let names = unrecorded.iter().map(|(name, _)| name.clone()).collect_vec();
        let names = summarize(&names, &submitted).join(", ");
        format!(
            "{names} may start later, because the stop cannot be recorded: {error}; free some \
             space, and repeat this command"
        )
    });
    if !overdue.is_empty() {
        let waits = overdue.into_iter().chain(may_return).join("; ");
        return Err(timed_out(format!("still waiting for {waits}")));
    }

    let (places, services): (Vec<_>, Vec<_>) = ended.iter().partition_map(|ended| match ended {
        Ended::Place(name) => Either::Left(name),
        Ended::Service(id) => Either::Right(id),
    });
    let json = json!({
        "stopped": stopped, "stopping": stopping, "ended_places": places,
        "deleted_services": services,
    });
    output::print(format, &json, || {
        let stopped = summarize(&stopped, &submitted).map(|name| format!("stopped {name}"));
        let stopping = summarize(&stopping, &submitted).map(|name| format!("asked {name} to stop"));
        let given_up = summarize(&unreached, &submitted).map(|name| format!("gave up {name}"));
        let ended = ended.iter().map(Ended::describe);
        let lines = stopped.chain(stopping).chain(given_up).chain(ended).join("\n");
        if lines.is_empty() { "no allocation is selected".into() } else { lines }
    })?;

    if let Some(text) = may_return {
        anyhow::bail!(text);
    }
    if !unreached.is_empty() {
        let names = summarize(&unreached, &submitted).join(", ");
        anyhow::bail!(JobError::OutcomeUnknown(format!(
            "{names} may still run on the machines that `portwarden jobs` shows; end the programs \
             there, or repeat this command if the cluster returns"
        )));
    }
    Ok(())
}

/// Replaces several jobs of an array with their number, and the ranks of a job with its name.
fn summarize(names: &[String], submitted: &[Submission]) -> impl Iterator<Item = String> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let is_further_rank = |name: &String| {
        let (job, rank) = portwarden_run::split_rank(name);
        rank > 0 && names.iter().any(|name| name == job)
    };
    for name in names.iter().filter(|name| !is_further_rank(name)) {
        let array = submitted.iter().find(|submission| !submission.spec.select(name).is_empty());
        groups
            .entry(array.map_or(name, |submission| &submission.spec.claim().name))
            .or_default()
            .push(name);
    }

    let text = |(array, names): (_, Vec<&String>)| match names[..] {
        [name] => name.clone(),
        _ => format!("{} jobs of {array}", names.len()),
    };
    groups.into_iter().map(text).collect_vec().into_iter()
}
