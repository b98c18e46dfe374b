//! `portwarden list`: lists allocations. `release`, `stop` and `update` use the same selection.

use std::collections::BTreeSet;

use portwarden_client::{Client, Result};
use portwarden_proto::v1;
use portwarden_proto::v1::Phase::{Bound, Lingering, Reserved};
use portwarden_table::{Selector, WorkerName};

use crate::globals::Globals;
use crate::layout::Kind::Wide;
use crate::output::Format;
use crate::{output, parse};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden list --mine
  portwarden list --worker w1 --phase BOUND
  # Find the instance that has this port, on any worker
  portwarden list --port 40001
  portwarden list --phase LINGERING          # with the reason
  portwarden list --selector model=qwen -o json
  portwarden list -o wide                    # also fencing tokens and labels
  # Read from any replica, after it has reached revision 120
  portwarden list --stale --min-revision 120

Exit code 3: the worker that --worker names does not exist.")]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Only your own allocations
    #[arg(long)]
    mine: bool,
    /// Read from any replica; the result may be stale
    #[arg(long)]
    stale: bool,
    /// With --stale: wait until the replica has reached this revision
    #[arg(
        long,
        value_name = "REVISION",
        requires = "stale",
        default_value_t = 0,
        help_heading = "Advanced"
    )]
    min_revision: u64,
}

// Flags that select allocations. An allocation must match all of them.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Selection {
    /// Only allocations on this worker
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Only allocations with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k,
    /// !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Only allocations in this phase
    #[arg(long, ignore_case = true)]
    #[arg(value_parser = parse::choice(
        ["RESERVED", "BOUND", "LINGERING"],
        [Reserved, Bound, Lingering],
    ))]
    phase: Option<v1::Phase>,
    /// Only allocations whose names have this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only allocations that have this port
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_535))]
    port: Option<u32>,
}

/// The names of the flags of [`Selection`], for clap's rules on conflicting flags.
pub(crate) const SELECTION: [&str; 5] = ["worker", "selector", "phase", "prefix", "port"];

impl Selection {
    /// Returns the selected requests that the caller can change, by position. They have neither a
    /// phase nor ports yet.
    pub async fn waiting(&self, client: &Client, mine: bool) -> Result<Vec<v1::WaitingRequest>> {
        if self.phase.is_some() || self.port.is_some() {
            return Ok(Vec::new());
        }
        let request = v1::ListQueueRequest {
            worker: self.worker.clone().unwrap_or_default(),
            selector: self.selector.clone().unwrap_or_default(),
            name_prefix: self.prefix.clone().unwrap_or_default(),
            ..Default::default()
        };
        let mut found = client.queue(request).await?.items;
        found.retain(|request| !request.foreign && (request.mine || !mine));
        Ok(found)
    }

    /// Returns the selected allocations that the caller can change. The cluster hides the tokens of
    /// the others.
    pub async fn changeable(&self, client: &Client, mine: bool) -> Result<Vec<v1::Allocation>> {
        let found = self.clone().list(client, v1::ReadOptions::default(), mine).await?;
        Ok(found.into_iter().filter(|held| held.token != 0).collect())
    }

    /// The arrays of these selected jobs whose later jobs the selection would have too.
    pub fn whole_arrays(
        &self,
        waiting: &[v1::WaitingRequest],
        held: &[v1::Allocation],
    ) -> BTreeSet<String> {
        // The next job may get another worker or port. A selected request names the worker, as all
        // of its array do.
        let is_by_grant = self.worker.is_some() || self.phase.is_some() || self.port.is_some();
        let granted = held.iter().filter(|_| !is_by_grant).filter_map(v1::Allocation::array);
        let arrays = waiting.iter().filter_map(v1::WaitingRequest::array).chain(granted);
        let prefix = self.prefix.as_deref().unwrap_or_default();
        arrays.filter(|array| format!("{array}-").starts_with(prefix)).map(String::from).collect()
    }

    /// Whether the selection would have the request of a job that is not in the queue.
    pub fn matches(&self, name: &str, claim: &v1::Claim) -> bool {
        let labels =
            claim.labels.iter().filter_map(|(key, value)| key.parse().ok().zip(value.parse().ok()));
        let selector = Selector::parse(self.selector.as_deref().unwrap_or_default());
        let worker = self.worker.clone().map(v1::claim::Placement::Worker);
        (self.phase, self.port) == (None, None)
            && (worker.is_none() || worker == claim.placement)
            && name.starts_with(self.prefix.as_deref().unwrap_or_default())
            && selector.is_ok_and(|selector| selector.matches(&labels.collect()))
    }

    /// Returns the selected allocations, sorted by name. It is an error if the worker does not
    /// exist.
    pub async fn list(
        self,
        client: &Client,
        read: v1::ReadOptions,
        mine: bool,
    ) -> Result<Vec<v1::Allocation>> {
        let request = v1::ListRequest {
            worker: self.worker.clone().unwrap_or_default(),
            selector: self.selector.unwrap_or_default(),
            phase: self.phase.unwrap_or_default().into(),
            name_prefix: self.prefix.unwrap_or_default(),
            port: self.port.unwrap_or_default(),
            mine,
            read: Some(read),
            ..Default::default()
        };
        let found = client.list(request).await?.items;

        // Distinguish a worker without allocations from one that does not exist.
        if let (Some(worker), []) = (&self.worker, found.as_slice()) {
            client.worker_get(worker, Some(read)).await?;
        }
        Ok(found)
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let read = v1::ReadOptions { stale: args.stale, min_revision: args.min_revision };
    let found = args.selection.list(&globals.client()?, read, args.mine).await?;
    print(globals.output, &found)
}

pub(crate) fn print(format: Format, allocations: &[v1::Allocation]) -> anyhow::Result<()> {
    let json: Vec<_> = allocations.iter().map(output::Allocation).collect();
    let table = || output::allocations(allocations).column(Wide, "UID", |a| &a.uid).render(format);
    output::print(format, &json, table)
}
