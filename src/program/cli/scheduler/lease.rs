//! `portwarden lease`: grants, renews and revokes leases.
//!
//! A lease has a time to live (TTL). Its owner must renew it within the TTL, or the lease expires,
//! and with it the allocations that are attached to it. A scheduler uses leases so that its
//! allocations do not outlive it.

use std::time::Duration;

use futures::stream::{FuturesUnordered, TryStreamExt as _};
use itertools::Itertools as _;
use portwarden_client::{Client, Holding, Keeper, LeaseStatus};
use portwarden_daemon::service::stop_signals;
use portwarden_probes::boot_clock;
use portwarden_proto::v1;
use portwarden_table::Millis;
use serde_json::json;
use tokio::time::sleep;

use crate::error::{not_found, repeatable, timed_out};
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name};
use crate::layout::Table;
use crate::output::Format;
use crate::{output, parse};

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden lease grant --ttl 30s
  portwarden lease keep-alive 7
  portwarden lease get 7

When a lease ends, its allocations are released. On a worker with an agent they
first become LINGERING, until the agent reports that the instances have ended.")]
pub enum Args {
    /// Create a lease
    #[command(after_long_help = "Examples:
  portwarden lease grant --ttl 30s
  portwarden lease grant --ttl 5m -o json

The lease ends when it has not been renewed for this time. Renew it with
`portwarden lease keep-alive`.")]
    Grant {
        /// Time to live: the lease ends if it is not renewed for this long (1s to 24h)
        #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
        ttl: Duration,
    },
    /// Show a lease and the allocations on it
    #[command(after_long_help = "Examples:
  portwarden lease get 7
  portwarden lease get 7 -o json")]
    Get(Named),
    /// Renew leases until the command is stopped, or until one of them has ended
    KeepAlive(KeepAlive),
    /// End a lease now
    #[command(after_long_help = "Examples:
  portwarden lease revoke 7

Exit code 3: there is no such lease, or it has ended already.")]
    Revoke(Named),
    /// List leases
    #[command(after_long_help = "Examples:
  portwarden lease list
  portwarden lease list -o json")]
    List,
}

#[derive(Debug, clap::Args)]
pub struct Named {
    /// Id of the lease
    #[arg(value_parser = parse::id())]
    id: u64,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden lease keep-alive 7
  portwarden lease keep-alive 7 8 9 -o json    # one line for each renewal
  portwarden lease keep-alive 7 --once

SIGTERM or Ctrl-C stops the command with exit code 0. The leases then end after
their TTL. Exit code 3: one of the leases has ended.")]
pub struct KeepAlive {
    /// Ids of the leases
    #[arg(required = true, value_parser = parse::id())]
    ids: Vec<u64>,
    /// Renew each lease once, and exit
    #[arg(long)]
    once: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = match args {
        Args::Revoke(_) => globals.admin_client().await?,
        _ => globals.client()?,
    };
    match args {
        Args::Grant { ttl } => {
            let lease = client.lease_grant(ttl).await?.lease.unwrap_or_default();
            output::print(globals.output, &lease, || table([&lease], globals.output))
        }
        Args::Get(Named { id }) => get(&client, id, globals.output).await,
        Args::KeepAlive(args) => keep_alive(client, args, &globals).await,
        Args::Revoke(Named { id }) => revoke(&client, id, globals.output).await,
        Args::List => {
            let leases = client.lease_list(v1::ListLeasesRequest::default()).await?.items;
            output::print(globals.output, &leases, || table(&leases, globals.output))
        }
    }
}

fn table<'a>(leases: impl IntoIterator<Item = &'a v1::Lease>, format: Format) -> String {
    Table::of(leases)
        .column(Name, "ID", |lease| lease.id)
        .column(Fixed, "TTL", |lease| output::duration(lease.ttl_ms))
        .column(Fixed, "ALLOCATIONS", |lease| lease.allocations)
        .column(Elastic, "OWNER", |lease| &lease.owner)
        .render(format)
}

async fn get(client: &Client, id: u64, format: Format) -> anyhow::Result<()> {
    let answer = client.lease_get(id, None).await?;
    let lease = answer.lease.unwrap_or_default();
    let names = answer.allocations;
    let mut object = json!(lease);
    object["names"] = json!(names);
    output::print(format, &object, || {
        let lines = names.iter().map(|name| format!("\n  {name}"));
        table([&lease], format) + &lines.collect::<String>()
    })
}

async fn revoke(client: &Client, id: u64, format: Format) -> anyhow::Result<()> {
    // The response cannot tell a wrong id from the effect of an earlier attempt.
    client.lease_get(id, None).await?;
    let answer = client.lease_revoke(id).await.map_err(repeatable)?;
    let answer = v1::RevokeResponse { revoked: true, ..answer };
    output::print(format, &answer, || format!("revoked lease {id}"))
}

async fn keep_alive(client: Client, args: KeepAlive, globals: &Globals) -> anyhow::Result<()> {
    let format = globals.output;
    let timeout = globals.timeout();
    let mut leases = Vec::new();
    for id in args.ids.into_iter().unique() {
        // This returns an error immediately if a lease does not exist.
        leases.push(client.lease_get(id, None).await?.lease.unwrap_or_default());
    }

    let keeper = Keeper::start_with(client, boot_clock());
    let kept = leases.iter().map(|lease| keep_one(keeper.keep(lease), args.once, format));
    let kept: FuturesUnordered<_> = kept.collect();

    let stop = stop_signals(1)?;
    let within = if args.once { timeout } else { Duration::MAX };
    tokio::select! {
        ended = kept.try_collect::<()>() => ended,
        () = sleep(within) => {
            let text = format!("not renewed within {}", Millis::from(timeout));
            Err(timed_out(text))
        }
        () = stop => Ok(()),
    }
}

/// Prints a line for each renewal of a lease. Returns after the first one with `once`, or if the
/// reader has closed stdout. Returns an error when the lease has ended.
async fn keep_one(mut lease: Holding, once: bool, format: Format) -> anyhow::Result<()> {
    let id = lease.id();
    let ttl_ms = parse::ms(lease.ttl());

    loop {
        match lease.changed().await {
            LeaseStatus::Held { .. } => {
                let text = || format!("lease {id} was renewed for {}", output::duration(ttl_ms));
                let line = output::line(format, &json!({ "id": id, "ttl_ms": ttl_ms }), text);
                let is_read = output::try_emit(&line)?;
                if once || !is_read {
                    return Ok(());
                }
            }
            LeaseStatus::Unproven => output::note(&format!(
                "lease {id} was not renewed in time, and may have ended; trying again"
            )),
            LeaseStatus::Gone => {
                return Err(not_found(format!(
                    "lease {id} has ended, or belongs to another client"
                )));
            }
        }
    }
}
