//! `portwarden stop`: asks instances to end, and waits until their allocations have ended. It also
//! takes requests out of the queue.
//!
//! The command only sets the stop mark of each allocation. The holder, such as `portwarden run`,
//! ends the instance and releases the allocation. So the command works from any machine, and never
//! sends a signal itself.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Result};
use portwarden_jobs::{State, Submission};
use portwarden_proto::v1::stop_request::Kind;
use portwarden_proto::{Precondition, v1};
use serde_json::json;
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::error::timed_out;
use crate::everyday::queue;
use crate::globals::Globals;
use crate::targets::{Found, Targets};
use crate::{output, parse};

/// The command reports what it waits for after this time. Most programs have ended by then.
const QUIET_TIMEOUT: Duration = Duration::from_secs(1);
/// Shortest and longest pause between two lookups of an allocation that is ending.
const LOOKUP_PAUSE_MIN: Duration = Duration::from_millis(10);
const LOOKUP_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The default of `--wait`. The time starts once no remaining allocation has a lease. A lease is
/// only renewed by a live holder, which will end its instance, so the command waits for that
/// without a limit.
const NO_HOLDER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden stop train-7
  portwarden stop train-7 --reason 'driver update' --wait 5m
  portwarden stop sweep eval            # an array and a job
  portwarden stop bob/train             # that of another user, as an operator
  portwarden stop --mine
  portwarden stop --selector model=qwen --yes

`portwarden run` sends SIGTERM to its program, at once or after --stop-delay,
and SIGKILL after its --stop-timeout. Other holders receive the event
`stopping`. The ports and GPUs stay allocated until the instance has ended. A
job that is suspended with Ctrl-Z reacts only after `fg` or `bg`, and does not
renew its lease.

A request that still waits leaves the queue at once. Without a name, the command
stops everything that matches the other flags and that you can change. It shows
them and asks first; scripts must pass --yes.

Exit code 3: there is no such allocation. Exit code 6: --wait is over. The
request to stop stays valid then, and also if you interrupt the command. Exit
code 1: your disk cannot record the stop of the jobs that the error names.")]
pub struct Args {
    /// Reason to show to the holder
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// How long to wait for the end; 0s does not wait [default: as long as a holder renews its
    /// lease, and 1m more]
    #[arg(long, value_name = "DURATION", value_parser = parse::wait)]
    wait: Option<Duration>,
    #[command(flatten)]
    targets: Targets,
}

/// Allocations that were asked to end, by name.
type Marked = BTreeMap<String, v1::Allocation>;

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.client()?;
    let found = args.targets.find(&client, "Stop them?", &globals).await?;
    let in_cluster = found.names_in_cluster();
    let Found { waiting, held: mut found, mut submitted, whole } = found;
    let kind_for = |array: Option<&str>| {
        if array.is_some_and(|array| whole.contains(array)) { Kind::Array } else { Kind::Instance }
    };

    // Later submissions go first, so that they do not fail because of a stopped dependency.
    let mut unrecorded = submitted.iter_mut().rev().flat_map(Submission::stop).collect_vec();
    // The cluster remembers the stops of the others.
    unrecorded.retain(|(name, _)| !in_cluster.contains(name));

    // The waiting requests leave first, so that they do not get what the others release.
    let (dequeued, granted) = queue::remove(&client, &waiting, &args.reason, kind_for).await?;
    for submission in &mut submitted {
        found.extend(submission.settle(&client).await?);
    }
    let found = found.into_iter().chain(granted).unique_by(|held| held.name.clone()).collect_vec();
    let mut left = mark(&client, &found, &args.reason, |held| kind_for(held.array())).await?;

    let may_return = unrecorded.first().map(|(_, error)| {
        let names = unrecorded.iter().map(|(name, _)| name.clone()).collect_vec();
        let names = summarize(&names, &submitted).join(", ");
        format!(
            "{names} may start later, because the stop cannot be recorded: {error}; free some \
             space, and repeat this command"
        )
    });

    if args.wait != Some(Duration::ZERO) {
        if args.wait.is_none() {
            wait_while(&client, &mut left, |held| held.lease != 0).await?;
        }
        let ended = wait_while(&client, &mut left, |_| true);
        timeout(args.wait.unwrap_or(NO_HOLDER_TIMEOUT), ended).await.unwrap_or(Ok(()))?;
        if !left.is_empty() {
            let waits = left.values().map(describe_wait).chain(may_return).join("; ");
            return Err(timed_out(format!("still waiting for {waits}")));
        }
    }

    // A job whose `run` was killed has now lost its allocation.
    for submission in &mut submitted {
        submission.settle(&client).await?;
    }

    let jobs =
        submitted.iter().flat_map(|submission| submission.names_in(State::Stopped)).collect();
    let (stopping, stopped): (Vec<_>, Vec<_>) =
        found.into_iter().map(|held| held.name).partition(|name| left.contains_key(name));
    let stopped = [jobs, dequeued, stopped].concat().into_iter().unique().collect_vec();
    // The JSON groups the names by the result. Those in `stopping` were asked to end, and still
    // exist.
    output::print(globals.output, &json!({ "stopped": stopped, "stopping": stopping }), || {
        let stopped = summarize(&stopped, &submitted).map(|name| format!("stopped {name}"));
        let stopping = summarize(&stopping, &submitted).map(|name| format!("asked {name} to stop"));
        let lines = stopped.chain(stopping).join("\n");
        if lines.is_empty() { "no allocation is selected".into() } else { lines }
    })?;
    may_return.map_or(Ok(()), |text| Err(anyhow::anyhow!(text)))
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

/// Sets the stop marks. Returns the allocations that still exist.
pub(crate) async fn mark(
    client: &Client,
    found: &[v1::Allocation],
    reason: &str,
    kind_for: impl Fn(&v1::Allocation) -> Kind,
) -> Result<Marked> {
    let mut marked = Marked::new();
    for held in found {
        match client.stop_as(kind_for(held), &held.name, held.token, reason).await {
            Ok(answer) => {
                if let Some(held) = answer.allocation {
                    marked.insert(held.name.clone(), held);
                }
            }
            // The allocation has ended, and another instance has its name.
            Err(ClientError::Refused(refused)) if refused.is_for(Precondition::Token) => {}
            Err(error) => {
                if !marked.is_empty() {
                    let names = marked.keys().join(", ");
                    output::note(&format!("asked to stop before the error: {names}"));
                }
                return Err(error);
            }
        }
    }
    Ok(marked)
}

/// Waits while `is_awaited` holds for an allocation in `left`, and removes each allocation from
/// `left` when it ends. Reports the remaining allocations on stderr.
///
/// The allocations are looked up by name. A listing would also return those of other users, who
/// choose their number.
async fn wait_while(
    client: &Client,
    left: &mut Marked,
    is_awaited: fn(&v1::Allocation) -> bool,
) -> Result<()> {
    let mut pause = LOOKUP_PAUSE_MIN;
    let quiet_until = Instant::now() + QUIET_TIMEOUT;
    let mut reported = BTreeMap::new();

    while left.values().any(is_awaited) {
        let is_quiet = Instant::now() < quiet_until;
        for held in left.values() {
            if !is_quiet && reported.insert(held.name.clone(), held.phase) != Some(held.phase) {
                output::note(&format!("waiting for {}", describe_wait(held)));
            }
        }

        tokio::time::sleep(pause).await;
        pause = (pause * 5 / 4).min(LOOKUP_PAUSE_MAX);

        for (name, held) in left.clone() {
            let found = match client.get(&name, None).await {
                Err(error) if error.code() == Some(Code::NotFound) => None,
                answer => answer?.allocation.filter(|found| found.uid == held.uid),
            };
            match found {
                Some(found) => left.insert(name, found),
                None => left.remove(&name),
            };
        }
    }
    Ok(())
}

/// Describes what has to happen before an allocation ends.
fn describe_wait(held: &v1::Allocation) -> String {
    let v1::Allocation { name, worker, .. } = held;
    let instance = held.handle().map_or("the instance".into(), ToString::to_string);
    let what = match held.lease {
        0 if held.is_hold() => format!(
            "it is a hold, which ends when the agent sees it unused; if the usage is unknown, end \
             your programs and run `portwarden release {name} --force --now`"
        ),
        0 => format!(
            "it has no lease, so its holder may be gone or suspended; end {instance} yourself, \
             and release it if the worker has no agent"
        ),
        _ => format!("its holder has to end {instance}"),
    };
    format!("{name} on {worker}: {what}")
}
