//! `portwarden update`: changes the time limit or the priority of waiting requests and allocations.

use std::time::Duration;

use clap::ArgGroup;
use itertools::Itertools as _;
use portwarden_jobs::{Unreached, Update, UpdateReport};
use portwarden_proto::v1;
use serde_json::json;

use crate::error::{CONFLICT, with_hint};
use crate::globals::Globals;
use crate::targets::TargetFlags;
use crate::user::queue;
use crate::{account, output, parse};

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("change").args(["time", "priority"]).required(true).multiple(true)),
    override_usage = "portwarden update [OPTIONS] [NAME]...",
    after_long_help = "Examples:
  portwarden update train-7 --time 8h
  portwarden update --selector batch=sweep --priority 5 --yes

The time still counts from the grant, so a limit that has already passed stops
the program. The first limit of a running program counts from now. Your quota
limits both values, unless you are an operator. Of another user's array, you
reach only the jobs that run or are in the queue, and the command says which.

Without a name, the command changes every allocation and request that matches
the other flags. It shows them and asks first; scripts must pass --yes. If some
changes are refused, the others still take effect, and the command fails.

Exit code 3: there is no such allocation, all named jobs had already ended, or a
filter selects nothing."
)]
pub struct Args {
    /// New time limit, such as 8h (1s to 3650d)
    #[arg(long, value_name = "DURATION", value_parser = parse::time)]
    time: Option<Duration>,
    /// New priority, -1000 to 1000
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse::priority)]
    priority: Option<i32>,
    #[command(flatten)]
    targets: TargetFlags,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.admin_client().await?;
    let submitter = account::submitter(account::user(&globals, &client).await?);
    let targets = args.targets.find(&client, &submitter, "Update them?", globals.output).await?;

    let update = Update { priority: args.priority, time_ms: args.time.map(parse::ms) };
    let UpdateReport { updated, jobs, unchanged, unreached, mut errors } =
        targets.update(&client, update).await?;
    if !updated.is_empty() || !jobs.is_empty() || errors.is_empty() {
        print(globals.output, &updated, &jobs, &unreached)?;
        for array in &unreached {
            output::note(&array.to_string());
        }
    }

    // Only one error can be returned, so the others are printed here.
    let last = errors.pop();
    for error in errors {
        output::note(&error.to_string());
    }
    if let Some(error) = last {
        return Err(error.into());
    }

    if let Some(first) = unchanged.first() {
        let count = unchanged.len();
        let text = format!(
            "started jobs whose allocation was not found are unchanged: {count}, from {first} on"
        );
        return Err(with_hint(CONFLICT, text, "check them with `portwarden jobs`, and try again"));
    }
    Ok(())
}

/// Prints the updated requests and allocations. `jobs` are the updated jobs that have neither.
fn print(
    format: output::Format,
    updated: &[v1::UpdateAllocationResponse],
    jobs: &[String],
    unreached: &[Unreached],
) -> anyhow::Result<()> {
    let allocations =
        updated.iter().flat_map(|response| &response.allocation).unique_by(|held| &held.name);
    let requests = updated.iter().flat_map(|response| &response.waiting);
    let json = json!({
        "allocations": allocations.clone().map(output::Allocation).collect_vec(),
        "waiting": requests.clone().map(queue::Request).collect_vec(),
        "jobs": jobs,
        "unreached": unreached,
    });

    output::print(format, &json, || {
        let requests =
            requests.map(|request| line(request.name(), request.priority, request.time_ms, None));
        let held = allocations
            .map(|held| line(&held.name, held.priority, held.time_ms, held.remaining_ms));
        let mut lines = requests.chain(held).collect_vec();
        match jobs {
            [] => {}
            [name] => lines.push(format!("updated {name}, which is not in the queue yet")),
            _ => lines.push(format!("updated {} jobs that are not in the queue yet", jobs.len())),
        }
        if lines.is_empty() { "no allocation is selected".into() } else { lines.join("\n") }
    })
}

fn line(name: &str, priority: i32, time_ms: u64, remaining_ms: Option<u64>) -> String {
    let time = (time_ms > 0).then(|| format!("time limit {}", output::duration(time_ms)));
    let left = remaining_ms.map(|ms| format!("{} left", output::duration(ms)));
    let values = [Some(format!("priority {priority}")), time, left];
    format!("updated {name}: {}", values.into_iter().flatten().join(", "))
}
