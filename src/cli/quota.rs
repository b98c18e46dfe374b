//! `portwarden quota`: limits what each owner can hold, and groups owners into teams.

use std::process::ExitCode;

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1;
use serde::Serialize;

use super::globals::Globals;
use super::output::{self, Format};
use super::parse;

/// The owner in the row of the default quota.
const DEFAULT: &str = "(default)";

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden quota list
  portwarden quota set alice --gpus 4 --ports 100
  portwarden quota set --default --gpus 2 --max-priority 0

An owner is a Unix user (unix:alice), a token or certificate (token:ci), or a
team (@ml). A name without a prefix is a token or certificate if the cluster has
one with this name, and else a Unix user.

A request above the quota waits. Lowering a quota ends nothing. Preemptible
allocations do not count.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the quotas, and how much each owner holds
    #[command(after_long_help = "Examples:
  portwarden quota list
  portwarden quota list alice -o json

In the JSON, `quota` has the limits that were set for the owner, and `limits`
those that apply. The default quota has the owner null.")]
    List {
        /// Only this owner
        owner: Option<String>,
    },
    /// Change limits of an owner, or of all owners without their own
    Set(Set),
    /// Remove the limits of an owner, so that the default applies
    #[command(after_long_help = "Examples:
  portwarden quota remove alice
  portwarden quota remove --default")]
    Remove(Target),
    /// Set the members of a team, which share one quota and one turn
    #[command(after_long_help = "Examples:
  portwarden quota team @ml alice bob token:scheduler-1
  portwarden quota team @ml       # removes all members

Existing allocations and waiting requests keep their owner.")]
    Team {
        /// Name of the team; it begins with @
        team: String,
        /// All its users, tokens and certificates
        members: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Target {
    /// User, token, certificate or team
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    owner: Option<String>,
    /// The default quota, which applies to each owner
    #[arg(long)]
    default: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "portwarden quota set <OWNER|--default> <OPTIONS>",
    after_long_help = "Examples:
  portwarden quota set alice --gpus 4 --ports 100
  portwarden quota set @ml --gpu-memory 640GiB --max-priority 10
  portwarden quota set --default --gpus 2 --max-priority 0

Limits that you do not give stay as they are. An owner without a limit of its
own has that of the default quota. `quota remove` removes all limits."
)]
struct Set {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
struct Limits {
    /// Number of GPUs; a shared one counts as a whole
    #[arg(long, value_name = "N")]
    gpus: Option<u64>,
    /// Memory on all GPUs together, such as 80GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::host_memory)]
    gpu_memory: Option<u64>,
    /// Number of ports
    #[arg(long, value_name = "N")]
    ports: Option<u64>,
    /// Highest priority of a request
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse::priority)]
    max_priority: Option<i32>,
    /// Number of waiting requests
    #[arg(long, value_name = "N")]
    max_waiting: Option<u64>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let client = globals.client()?;
    let shown = match args.command {
        Command::List { owner } => owner,
        Command::Set(Set { target, limits }) => {
            let owner = target.owner.unwrap_or_default();
            let Limits { gpus, gpu_memory, ports, max_priority, max_waiting } = limits;
            let given =
                v1::Quota { gpus, gpu_memory_bytes: gpu_memory, ports, max_priority, max_waiting };
            let old = rows(&client, Some(&owner)).await?.pop().map(|row| row.quota);
            client.quota_set(&owner, or(given, old.unwrap_or_default())).await?;
            Some(owner)
        }
        Command::Remove(target) => {
            let owner = target.owner.unwrap_or_default();
            client.quota_set(&owner, v1::Quota::default()).await?;
            Some(owner)
        }
        Command::Team { team, members } => {
            client.team_set(&team, members).await?;
            Some(team)
        }
    };
    print(globals.output, &rows(&client, shown.as_deref()).await?)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the limits of `first`, and those of `second` where it has none.
fn or(first: v1::Quota, second: v1::Quota) -> v1::Quota {
    v1::Quota {
        gpus: first.gpus.or(second.gpus),
        gpu_memory_bytes: first.gpu_memory_bytes.or(second.gpu_memory_bytes),
        ports: first.ports.or(second.ports),
        max_priority: first.max_priority.or(second.max_priority),
        max_waiting: first.max_waiting.or(second.max_waiting),
    }
}

/// A line of the output. The default quota has neither an owner nor a use.
#[derive(Serialize)]
struct Row {
    owner: Option<String>,
    quota: v1::Quota,
    limits: v1::Quota,
    used: Option<Used>,
    members: Vec<String>,
}

#[derive(Serialize, Clone, Copy)]
struct Used {
    gpus: u64,
    gpu_memory_bytes: u64,
    ports: u64,
    waiting: u64,
}

/// Returns the row of one owner, which is empty for the default quota, or else all rows.
async fn rows(client: &Client, only: Option<&str>) -> anyhow::Result<Vec<Row>> {
    let (default, owners) = client.quotas(only.unwrap_or_default()).await?;
    let of_default =
        Row { owner: None, quota: default, limits: default, used: None, members: Vec::new() };
    let of_owners = owners.into_iter().map(|row| {
        let v1::OwnerQuota { owner, quota, members, gpus, gpu_memory_bytes, ports, waiting } = row;
        let (quota, used) =
            (quota.unwrap_or_default(), Used { gpus, gpu_memory_bytes, ports, waiting });
        Row { owner: Some(owner), quota, limits: or(quota, default), used: Some(used), members }
    });
    Ok(match only {
        None => [of_default].into_iter().chain(of_owners).collect(),
        Some("") => vec![of_default],
        Some(_) => of_owners.collect(),
    })
}

fn print(format: Format, rows: &[Row]) -> anyhow::Result<()> {
    let header = ["OWNER", "GPUS", "GPU MEMORY", "PORTS", "WAITING", "MAX PRIORITY", "MEMBERS"];
    let cell = |used: Option<u64>, limit: Option<u64>, text: fn(u64) -> String| {
        output::none_as_dash(used.into_iter().chain(limit).map(text).join(" of "))
    };
    let number = |n: u64| n.to_string();
    let cells = |Row { owner, limits, used, members, .. }: &Row| {
        vec![
            owner.clone().unwrap_or(DEFAULT.into()),
            cell(used.map(|it| it.gpus), limits.gpus, number),
            cell(used.map(|it| it.gpu_memory_bytes), limits.gpu_memory_bytes, output::bytes),
            cell(used.map(|it| it.ports), limits.ports, number),
            cell(used.map(|it| it.waiting), limits.max_waiting, number),
            output::none_as_dash(limits.max_priority.iter().join("")),
            output::none_as_dash(members.join(",")),
        ]
    };
    output::print(format, &rows, || output::table(&header, rows.iter().map(cells)))
}
