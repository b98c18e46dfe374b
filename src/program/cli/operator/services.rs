//! `portwarden services`: lists the services of `Reconcile`, checks them, or waits for a rollout.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_identity::USERS;
use portwarden_proto::v1;
use portwarden_proto::v1::service::State;
use portwarden_table::LabelValue;

use super::service_wait::WaitFlags;
use crate::error::{exit_with, not_found};
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Optional, Remark, Wide};
use crate::layout::Table;
use crate::output::{self, Format, json_objects, non_empty};
use crate::parse;

/// No watch has the progress of a service, so commands poll it.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one poll, which outlasts an election.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden services
  # Also the servers, and each obstacle
  portwarden services llm
  # For a health check
  portwarden services --check
  # In a deploy script
  portwarden services llm --wait v2 --timeout 30m

A service is the set of servers that a scheduler requests with Reconcile. This
command only reads, and does not count as a call. The states are:
  complete     it has exactly the wanted servers, and all are proven
  progressing  it changes as planned, and stays within its budget
  degraded     it has too few ready servers
  stuck        it has its count, but does not get closer to being complete
  abandoned    it was not deleted, and has had no call for 5 minutes
  unknown      it has had no call since the last election

A server is proven once it has passed its checks for the service's min_ready.
RESTARTS counts the servers that have run and failed. A server on several
machines counts once, and NODES is the number of its ranks.

--wait needs one more call of the scheduler, so it also waits for a new count or
claim. If the scheduler gets such a change later, add --count, or --old-claim
with the hash that this command showed before the change. The exit code is 1
once the deployment is stuck, for example because a second start has failed. It
is 6 at the --timeout, without which there is no time limit.")]
pub struct Args {
    /// Show this service, with its servers and its obstacles
    #[arg(value_parser = parse::name::<LabelValue>)]
    name: Option<String>,
    /// Only the services of this user, access token or @team
    #[arg(long)]
    owner: Option<String>,
    /// Exit with code 1 if a service is degraded or abandoned
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    wait: WaitFlags,
}

impl Args {
    async fn list(&self, client: &Client) -> Result<Vec<v1::Service>, ClientError> {
        let mut services = client.services(self.name.as_deref()).await?.items;
        if let Some(owner) = &self.owner {
            let is_owner = |name: &String| name == owner || name.strip_prefix(USERS) == Some(owner);
            services.retain(|service| is_owner(&service.owner) || is_owner(&service.caller));
        }
        Ok(services)
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let (client, format) = (globals.client()?, globals.output);
    let services = match &args.name {
        Some(name) if args.wait.version.is_some() => {
            let list = async |timeout| args.list(&client.with_timeout(timeout)).await;
            vec![args.wait.wait(name, globals.timeout, list).await?]
        }
        _ => args.list(&client).await?,
    };

    if let Some(name) = &args.name
        && services.is_empty()
    {
        return Err(not_found(format!("there is no service {name}")));
    }
    output::print(format, &services.iter().map(Service).collect_vec(), || {
        if services.is_empty() {
            "no services".into()
        } else if args.name.is_some() {
            services.iter().map(|service| describe(service, format)).join("\n\n")
        } else {
            table(&services).render(format)
        }
    })?;

    let fails =
        |service: &v1::Service| matches!(service.state(), State::Degraded | State::Abandoned);
    exit_with((args.check && services.iter().any(fails)).into())
}

/// Describes a service in one sentence, such as `llm of ci is degraded, 0 of 1 ready: …`.
pub(crate) fn headline(service: &v1::Service) -> String {
    let v1::Service { name, caller, ready, summary, .. } = service;
    let mut text = name.clone();
    if !caller.is_empty() {
        text += &format!(" of {caller}");
    }
    text += &format!(" is {}, {ready} of {} ready", state(service), known(service.count));
    if let Some(up_to_date) = service.up_to_date.filter(|up_to_date| up_to_date < ready) {
        text += &format!(", {up_to_date} up to date");
    }
    if summary.is_empty() { text } else { format!("{text}: {summary}") }
}

fn state(service: &v1::Service) -> String {
    service.state().as_str_name().to_lowercase()
}

fn known(number: Option<u32>) -> String {
    number.map_or("?".into(), |number| number.to_string())
}

fn owner(service: &v1::Service) -> &str {
    if service.caller.is_empty() { "" } else { &service.owner }
}

fn last_call(service: &v1::Service) -> String {
    let age = output::duration(service.last_call_ms);
    if service.count.is_some() { age } else { format!(">{age}") }
}

/// The number of ranks of each server, if it has several.
fn nodes(service: &v1::Service) -> String {
    service.nodes.filter(|nodes| *nodes > 1).map(|nodes| nodes.to_string()).unwrap_or_default()
}

/// For example `3 (exit 137)`.
fn restarts(service: &v1::Service) -> String {
    match service.last_failure.as_ref().and_then(|last| last.exit_code) {
        Some(code) => format!("{} (exit {code})", service.restarts),
        None => service.restarts.to_string(),
    }
}

fn last_failure(service: &v1::Service) -> String {
    let Some(v1::FailedServer { name, worker, at_ms, .. }) = &service.last_failure else {
        return String::new();
    };
    format!("{name} on {worker}, at {}", output::timestamp(*at_ms))
}

fn table(services: &[v1::Service]) -> Table<'_, v1::Service> {
    Table::of(services)
        .column(Name, "NAME", |s| &s.name)
        .column(Elastic, "OWNER", owner)
        .column(Fixed, "READY", |s| format!("{}/{}", s.ready, known(s.count)))
        .column(Fixed, "UP-TO-DATE", |s| known(s.up_to_date))
        .column(Elastic, "VERSION", |s| &s.version)
        .column(Optional, "NODES", nodes)
        .column(Fixed, "WORKERS", |s| s.workers)
        .column(Fixed, "RESTARTS", restarts)
        .column(Fixed, "LAST CALL", last_call)
        .column(Fixed, "STATE", state)
        .column(Wide, "CALLER", |s| &s.caller)
        .column(Remark, "PROGRESS", |s| &s.summary)
}

fn describe(service: &v1::Service, format: Format) -> String {
    let facts = Table::of([service])
        .column(Fixed, "name", |s| &s.name)
        .column(Fixed, "owner", owner)
        .column(Fixed, "caller", |s| if s.caller == s.owner { "" } else { s.caller.as_str() })
        .column(Fixed, "state", state)
        .column(Fixed, "ready", |s| format!("{} of {}", s.ready, known(s.count)))
        .column(Fixed, "up to date", |s| known(s.up_to_date))
        .column(Fixed, "proven", |s| known(s.proven))
        .column(Fixed, "version", |s| &s.version)
        .column(Fixed, "claim hash", |s| &s.claim_hash)
        .column(Fixed, "nodes", nodes)
        .column(Fixed, "active ranks", |s| output::unless_zero(s.active_ranks.into()))
        .column(Fixed, "workers", |s| s.workers)
        .column(Fixed, "restarts", restarts)
        .column(Fixed, "last failure", last_failure)
        .column(Fixed, "last call", |s| format!("{} ago", last_call(s)));
    let mut text = facts.describe(format);

    let mut obstacles = service.obstacles.iter().map(explain).collect_vec();
    if obstacles.is_empty() {
        obstacles.extend(non_empty(&service.summary).map(String::from));
    }
    text += &output::section("obstacles", &obstacles, format);

    if !service.servers.is_empty() {
        text += &format!("\n\nservers:\n{}", servers(&service.servers).render(format));
    }
    text
}

fn explain(obstacle: &v1::Obstacle) -> String {
    let v1::Obstacle { message, name, worker, .. } = obstacle;
    if obstacle.kind() == v1::obstacle::Kind::StartFailed {
        format!("{message}. Its grant was {name}: see the logs on {worker}, and of the scheduler.")
    } else {
        message.clone()
    }
}

fn servers(servers: &[v1::Allocation]) -> Table<'_, v1::Allocation> {
    fn version(held: &v1::Allocation) -> &str {
        held.labels.get("portwarden/version").map_or("", String::as_str)
    }
    let rank = |held: &v1::Allocation| {
        held.rank.as_ref().map(|rank| rank.number.to_string()).unwrap_or_default()
    };
    output::allocations(servers)
        .without(&["OWNER", "PROGRAM", "STATE", "VERSION"])
        .column(Optional, "RANK", rank)
        .column(Elastic, "VERSION", version)
        .column(Fixed, "STATE", |held| held.state().as_str_name())
}

json_objects! {
    Service(s: v1::Service) {
        name,
        owner: non_empty(owner(s)),
        caller: non_empty(&s.caller),
        state: s.state().as_str_name(),
        stuck, count, ready, up_to_date, proven,
        version: non_empty(&s.version),
        claim_hash: non_empty(&s.claim_hash),
        nodes, active_ranks, workers, restarts,
        last_failure: s.last_failure.as_ref().map(FailedServer),
        last_call_ms, id, server_prefix, summary,
        obstacles: s.obstacles.iter().map(Obstacle).collect_vec(),
        servers: s.servers.iter().map(output::Allocation).collect_vec(),
    }

    FailedServer(f: v1::FailedServer) {
        name, worker, at_ms, exit_code,
    }

    Obstacle(o: v1::Obstacle) {
        kind: o.kind().as_str_name(),
        name: non_empty(&o.name),
        worker: non_empty(&o.worker),
        exit_code, message,
    }
}
