//! `portwarden queue`: lists the waiting requests. The file also has what other commands need for
//! the queue.

use std::collections::BTreeMap;
use std::time::Duration;

use portwarden_client::{Client, Keeper, WaitError};
use portwarden_daemon::service::stop_signals;
use portwarden_proto::v1;
use portwarden_run::{GrantSpec, rank_name, report_places};
use portwarden_table::WorkerName;
use portwarden_user::is_owner;
use tokio::time::Instant;

use crate::error::{conflict, failure, not_granted};
use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Optional, Remark, Wide};
use crate::layout::{Format, Table};
use crate::output::{self, json_objects};
use crate::parse;

/// The exit code that a shell shows after Ctrl-C.
const INTERRUPTED: u8 = 130;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden queue
  portwarden queue --worker gpu1 -o json

A higher priority goes first. At equal priority, the owner on the fewest GPUs
goes first. The position is an estimate: a request can pass those that need
other ports and GPUs. STARTS IN is an estimate too, from the time limits of the
jobs in the way. An array is one row, except with -o wide. Only the next jobs of
a large array are in the queue; `portwarden jobs` shows all of yours.

`portwarden stop NAME` takes a request out of the queue.")]
pub struct Args {
    /// Only requests that name this worker
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Only requests with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k, !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Only requests whose names have this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only requests of this user, access token or @team
    #[arg(long)]
    owner: Option<String>,
    /// Only your own requests
    #[arg(long)]
    mine: bool,
}

// The flags that decide when a request is granted, and for how long.
#[derive(Debug, clap::Args)]
pub(crate) struct RankFlags {
    /// Time limit from the grant, such as 4h or 4:00:00 (1s to 3650d); a short one can start
    /// earlier [default: that of your quota, or none]
    #[arg(long, value_name = "DURATION", value_parser = parse::time)]
    pub time: Option<Duration>,
    /// Priority in the queue, -1000 to 1000; a higher one goes first
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        allow_negative_numbers = true,
        value_parser = parse::priority,
        help_heading = "Queue"
    )]
    pub priority: i32,
    /// Use what is idle, also beyond your quota, and end when another request needs it
    #[arg(long, help_heading = "Queue")]
    pub preemptible: bool,
}

impl RankFlags {
    pub fn grant(
        &self,
        claim: v1::Claim,
        wait: Option<Duration>,
        lease_ttl: Duration,
    ) -> GrantSpec {
        let v1::AllocateRequest { priority, preemptible, time_ms, .. } = self.request(Vec::new());
        GrantSpec { claim, priority, preemptible, time_ms, wait, lease_ttl, nodes: None }
    }

    pub fn request(&self, claims: Vec<v1::Claim>) -> v1::AllocateRequest {
        let &RankFlags { time, priority, preemptible } = self;
        let time_ms = time.map_or(0, parse::ms);
        v1::AllocateRequest { claims, priority, preemptible, time_ms, ..Default::default() }
    }
}

json_objects! {
    Request(r: v1::WaitingRequest) {
        name: r.name(),
        position: std::num::NonZero::new(r.position),
        owner, priority,
        reason: output::non_empty(&r.reason),
        names, uid, ticket, preemptible, lease, queued_at_ms, gpus, ports, cpus, memory_bytes,
        time_ms: std::num::NonZero::new(r.time_ms),
        starts_in_ms,
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let request = v1::ListQueueRequest {
        worker: args.worker.clone().unwrap_or_default(),
        selector: args.selector.unwrap_or_default(),
        name_prefix: args.prefix.unwrap_or_default(),
        ..Default::default()
    };
    let client = globals.client()?;
    let mut requests = client.queue(request).await?.items;
    // Distinguish a worker without requests from one that does not exist.
    if let (Some(worker), []) = (&args.worker, requests.as_slice()) {
        client.worker_get(worker, None).await?;
    }
    requests.retain(|request| {
        (request.mine || !args.mine) && is_owner(args.owner.as_deref(), &request.owner)
    });

    let json: Vec<_> = requests.iter().map(Request).collect();
    let rows = if globals.output == Format::Wide { requests.clone() } else { rows(&requests) };
    output::print(globals.output, &json, || table(&rows).render(globals.output))
}

/// Merges the requests of each array into its first one, which then has all their names.
pub(crate) fn rows(requests: &[v1::WaitingRequest]) -> Vec<v1::WaitingRequest> {
    let mut rows = Vec::<v1::WaitingRequest>::new();
    let mut arrays = BTreeMap::new();
    for request in requests {
        let array = request.array();
        let row = array.map(|array| *arrays.entry((array, request.lease)).or_insert(rows.len()));
        match row.and_then(|row| rows.get_mut(row)) {
            Some(row) => row.names.extend_from_slice(&request.names),
            None => rows.push(request.clone()),
        }
    }
    rows
}

pub(crate) fn table(requests: &[v1::WaitingRequest]) -> Table<'_, v1::WaitingRequest> {
    let name = |r: &v1::WaitingRequest| {
        let ranks =
            (0..).zip(&r.names).take_while(|(rank, name)| **name == rank_name(r.name(), *rank));
        match (r.names.len(), ranks.count(), r.array()) {
            (0 | 1, ..) => r.name().to_string(),
            (count, ranks, _) if count == ranks => format!("{} ({ranks} machines)", r.name()),
            (count, ranks, Some(array)) => format!("{array} ({} jobs)", count / ranks),
            (count, _, None) => format!("{} (+{})", r.name(), count - 1),
        }
    };

    Table::of(requests)
        .column(Name, "NAME", name)
        .column(Fixed, "POSITION", |r| r.position)
        .column(Elastic, "OWNER", |r| &r.owner)
        .column(Fixed, "NEEDS", |r| {
            output::amounts(r.gpus.into(), r.ports.into(), r.cpus.into(), r.memory_bytes)
        })
        .column(Fixed, "PRIORITY", |r| r.priority)
        .column(Wide, "PREEMPTIBLE", |r| if r.preemptible { "yes" } else { "no" })
        .column(Wide, "TIME LIMIT", |r| output::time_limit(r.time_ms))
        .column(Fixed, "WAITING", |r| output::since(r.queued_at_ms))
        .column(Optional, "STARTS IN", |r| r.starts_in_ms.map(output::duration).unwrap_or_default())
        .column(Remark, "REASON", |r| &r.reason)
}

/// Waits in the queue for at most `wait`, and shows the place on stderr. The request leaves the
/// queue after an error and after a signal.
pub(crate) async fn wait_for_grant(
    client: &Client,
    request: v1::AllocateRequest,
    wait: Option<Duration>,
) -> anyhow::Result<Vec<v1::Allocation>> {
    let interrupted = stop_signals(1)?;
    let mut waiter = Keeper::start(client.clone()).wait_for(request);
    let show = report_places(output::note);
    let deadline = wait.map(|wait| Instant::now() + wait);
    let granted = tokio::select! {
        granted = waiter.granted_before(deadline, show) => granted.map_err(to_cli_error),
        () = interrupted => Err(failure(INTERRUPTED, "stopped by a signal".into())),
    };
    tokio::select! {
        left = waiter.cancel() => if let (Err(error), Err(_)) = (left, &granted) {
            output::note(&format!("the request leaves the queue when its lease expires: {error}"));
        },
        () = stop_signals(2)? => {}
    }
    granted
}

fn to_cli_error(error: WaitError) -> anyhow::Error {
    match error {
        WaitError::Call(error) => error.into(),
        WaitError::TimedOut(_) => not_granted(error.to_string()),
        WaitError::Removed(_) | WaitError::Lost => conflict(error.to_string()),
    }
}
