//! `portwarden quota`: limits what each owner can hold, and groups owners into teams.

use std::time::Duration;

use itertools::Itertools as _;
use nix::unistd::User;
use portwarden_client::Client;
use portwarden_proto::v1;
use serde::Serialize;

use crate::error::{NOT_FOUND, failure};
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Optional, Remark};
use crate::layout::Table;
use crate::output::{self, Format};
use crate::parse;

/// The owner in the row of the default quota.
const DEFAULT: &str = "(default)";

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden quota list
  portwarden quota set alice --gpus 4 --ports 100
  portwarden quota set --default --max-time 24h --max-idle 2h

An owner is a Unix user (unix:alice), an access token or certificate (token:ci),
or a team (@ml). A name without a prefix is a token or certificate if the
cluster has one with this name, and else a Unix user.

A request above the quota waits. Lowering a quota ends nothing. Preemptible
allocations do not count; the list shows them in a column of their own.")]
pub enum Args {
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
        /// All its users, access tokens and certificates
        members: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct Target {
    /// User, access token, certificate or team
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
  portwarden quota set --default --gpus 2 --max-time 24h --max-idle 2h
  portwarden quota set llm-service --max-time none --max-idle none

Limits that you do not give stay as they are. An owner without a limit of its
own has that of the default quota. `quota remove` removes all limits. The
default quota applies --max-time and --max-idle only to Unix users."
)]
pub struct Set {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
pub struct Limits {
    /// Number of GPUs; a shared one counts once, as a whole
    #[arg(long, value_name = "N")]
    gpus: Option<u64>,
    /// Memory on all GPUs together, such as 80GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::host_memory)]
    gpu_memory: Option<u64>,
    /// Number of ports
    #[arg(long, value_name = "N")]
    ports: Option<u64>,
    /// Number of CPUs
    #[arg(long, value_name = "N")]
    cpus: Option<u64>,
    /// Host memory on all workers together
    #[arg(long, value_name = "SIZE", value_parser = parse::host_memory)]
    memory: Option<u64>,
    /// Highest priority of a request [default: 0 for Unix users who are no operators]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = parse::priority)]
    max_priority: Option<i32>,
    /// Number of waiting requests
    #[arg(long, value_name = "N")]
    max_waiting: Option<u64>,
    /// Default and maximum of --time; it applies to later grants of GPUs. `none`: no limit
    #[arg(long, value_name = "DURATION", value_parser = parse::time_or_none)]
    max_time: Option<Duration>,
    /// Time after which idle GPUs go to other users; only if one waits for them. `none`: no limit
    #[arg(long, value_name = "DURATION", value_parser = parse::time_or_none)]
    max_idle: Option<Duration>,
    /// Time to end after a stop by the cluster [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse::time)]
    max_grace: Option<Duration>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.admin_client().await?;
    let is_change = matches!(args, Args::Set(_) | Args::Team { .. });

    let shown = match args {
        Args::List { owner } => owner,
        Args::Set(Set { target, limits }) => {
            let owner = target.owner.unwrap_or_default();
            let given = v1::Quota {
                gpus: limits.gpus,
                gpu_memory_bytes: limits.gpu_memory,
                ports: limits.ports,
                cpus: limits.cpus,
                memory_bytes: limits.memory,
                max_priority: limits.max_priority,
                max_waiting: limits.max_waiting,
                max_time_ms: limits.max_time.map(parse::ms),
                max_idle_ms: limits.max_idle.map(parse::ms),
                max_grace_ms: limits.max_grace.map(parse::ms),
            };
            client.quota_change(&owner, given).await?;
            Some(owner)
        }
        Args::Remove(target) => {
            let owner = target.owner.unwrap_or_default();
            let old = rows(&client, Some(&owner)).await?;
            if old.iter().all(|row| row.quota == v1::Quota::default()) {
                let name = old.first().and_then(|row| row.owner.as_deref()).unwrap_or(DEFAULT);
                return Err(failure(NOT_FOUND, format!("no limits are set for {name}")));
            }
            client.quota_set(&owner, v1::Quota::default()).await?;
            Some(owner)
        }
        Args::Team { team, members } => {
            let is_empty = |rows: Vec<Row>| rows.iter().all(|row| row.members.is_empty());
            if members.is_empty() && is_empty(rows(&client, Some(&team)).await?) {
                return Err(failure(NOT_FOUND, format!("there is no team {team} with members")));
            }
            client.team_set(&team, members).await?;
            Some(team)
        }
    };

    let shown = rows(&client, shown.as_deref()).await?;
    print(globals.output, &shown)?;

    if is_change && let [changed] = &shown[..] {
        let has_account = |user: &str| !matches!(User::from_name(user), Ok(None));
        let all = rows(&client, None).await?;
        for text in notes(changed, &all, has_account).iter() {
            output::note(text);
        }
    }
    Ok(())
}

/// Explains why a change may not have the effect that the operator expects.
fn notes(changed: &Row, all: &[Row], has_account: impl Fn(&str) -> bool) -> Vec<String> {
    let Some(owner) = &changed.owner else { return Vec::new() };

    let teams = all.iter().filter(|row| row.members.contains(owner)).flat_map(|row| &row.owner);
    let overridden =
        teams.map(|team| format!("{owner} is a member of {team}, whose quota applies instead"));

    let is_active = |name: &String| {
        all.iter().any(|row| row.owner.as_ref() == Some(name) && row.used != Some(Used::default()))
    };
    let idle = [owner].into_iter().chain(&changed.members).filter(|name| !is_active(name));
    // A name with `:` or `/` is an escaped account name or a user id, which cannot be looked up by
    // name.
    let users = idle.filter_map(|name| name.strip_prefix("unix:"));
    let unknown =
        users.filter(|user| !user.contains([':', '/']) && !has_account(user)).map(|user| {
            format!(
                "this machine has no user {user}; check the spelling, or write token:{user} for a \
                 token or certificate"
            )
        });

    overridden.chain(unknown).collect()
}

/// A row of the output. In the row of the default quota, `owner` and `used` are `None`.
#[derive(Serialize, Default)]
struct Row {
    owner: Option<String>,
    quota: v1::Quota,
    limits: v1::Quota,
    used: Option<Used>,
    members: Vec<String>,
}

#[derive(Serialize, Clone, Copy, Default, PartialEq)]
struct Used {
    gpus: u64,
    gpu_memory_bytes: u64,
    ports: u64,
    cpus: u64,
    memory_bytes: u64,
    waiting: u64,
    preemptible_gpus: u64,
    preemptible_ports: u64,
}

/// Returns all rows, or only the row of the owner `only`. The empty name selects the default quota.
async fn rows(client: &Client, only: Option<&str>) -> anyhow::Result<Vec<Row>> {
    let (default, owners) = client.quotas(only.unwrap_or_default()).await?;
    let of_default = Row { quota: default, limits: default, ..Row::default() };

    let of_owners = owners.into_iter().map(|row| {
        let used = Used {
            gpus: row.gpus,
            gpu_memory_bytes: row.gpu_memory_bytes,
            ports: row.ports,
            cpus: row.cpus,
            memory_bytes: row.memory_bytes,
            waiting: row.waiting,
            preemptible_gpus: row.preemptible_gpus,
            preemptible_ports: row.preemptible_ports,
        };

        let owner = row.owner;
        let quota = row.quota.unwrap_or_default();
        let members = row.members;

        // The default time limits apply only to Unix users and their teams.
        let has_unix_user =
            owner.starts_with("unix:") || members.iter().any(|member| member.starts_with("unix:"));
        let default = if has_unix_user {
            default
        } else {
            v1::Quota { max_time_ms: None, max_idle_ms: None, ..default }
        };
        Row { owner: Some(owner), quota, limits: quota.or(default), used: Some(used), members }
    });

    Ok(match only {
        None => [of_default].into_iter().chain(of_owners).collect(),
        Some("") => vec![of_default],
        Some(_) => of_owners.collect(),
    })
}

fn print(format: Format, rows: &[Row]) -> anyhow::Result<()> {
    let cell = |used: Option<u64>, limit: Option<u64>, text: fn(u64) -> String| {
        used.into_iter().chain(limit).map(text).join(" of ")
    };
    let number = |n: u64| n.to_string();
    let preemptible =
        |used: Used| output::amounts(used.preemptible_gpus, used.preemptible_ports, 0, 0);
    let memory = |r: &Row| {
        cell(r.used.map(|used| used.gpu_memory_bytes), r.limits.gpu_memory_bytes, output::bytes)
    };
    // These columns appear only if somebody uses or limits the resource.
    let counted = |r: &Row, of: fn(Used) -> u64, limit: Option<u64>, text| {
        cell(r.used.map(of).filter(|used| *used > 0 || limit.is_some()), limit, text)
    };
    let waiting = |r: &Row| cell(r.used.map(|used| used.waiting), r.limits.max_waiting, number);

    let table = Table::of(rows)
        .column(Name, "OWNER", |r| r.owner.as_deref().unwrap_or(DEFAULT))
        .column(Fixed, "GPUS", |r| cell(r.used.map(|used| used.gpus), r.limits.gpus, number))
        .column(Fixed, "GPU MEMORY", memory)
        .column(Fixed, "PORTS", |r| cell(r.used.map(|used| used.ports), r.limits.ports, number))
        .column(Optional, "CPUS", |r| counted(r, |used| used.cpus, r.limits.cpus, number))
        .column(Optional, "MEMORY", |r| {
            counted(r, |used| used.memory_bytes, r.limits.memory_bytes, output::bytes)
        })
        .column(Elastic, "PREEMPTIBLE", |r| r.used.map(preemptible).unwrap_or_default())
        .column(Fixed, "WAITING", waiting)
        .column(Fixed, "MAX PRIORITY", |r| {
            r.limits.max_priority.map(|most| most.to_string()).unwrap_or_default()
        })
        .column(Remark, "NOTE", note);
    output::print(format, &rows, || table.render(format))
}

/// Describes the time limits of an owner, and the members of a team.
fn note(row: &Row) -> String {
    let v1::Quota { max_time_ms, max_idle_ms, max_grace_ms, .. } = row.limits;
    let times = [("time", max_time_ms), ("idle", max_idle_ms), ("grace", max_grace_ms)];
    let times = times.into_iter().filter_map(|(what, ms)| {
        Some(format!("max {what} {}", output::duration(ms.filter(|ms| *ms > 0)?)))
    });
    let members = (!row.members.is_empty()).then(|| format!("members {}", row.members.join(", ")));
    times.chain(members).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_name_unknown_users_and_overriding_teams() {
        let row = |owner: &str, gpus, members: &[&str]| Row {
            owner: Some(owner.into()),
            used: Some(Used { gpus, ..Used::default() }),
            members: members.iter().map(ToString::to_string).collect(),
            ..Row::default()
        };
        let all = [
            row("unix:alcie", 0, &[]),
            row("unix:alice", 0, &[]),
            row("@ml", 0, &["unix:alice", "unix:bbo", "unix:remote", "ci"]),
            row("unix:remote", 1, &[]),
        ];
        for (changed, text) in all.iter().zip(["no user alcie", "member of @ml", "no user bbo"]) {
            let notes = notes(changed, &all, |user| user == "alice");
            assert!(matches!(&notes[..], [only] if only.contains(text)), "{notes:?}");
        }
    }
}
