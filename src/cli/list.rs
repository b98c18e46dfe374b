//! `portwarden list`: lists allocations. `release`, `stop` and `update` use the same selection.

use std::process::ExitCode;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_table::{InstanceName, WorkerName};

use super::globals::Globals;
use super::layout::Kind::Wide;
use super::output::Format;
use super::queue::{self, Named};
use super::{output, parse, question};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden list --mine
  portwarden list --worker w1 --phase BOUND
  # Find the instance that has this port, on any worker
  portwarden list --port 40001
  portwarden list --phase LINGERING          # with the reason
  portwarden list --selector model=qwen -o json
  portwarden list -o wide                    # also tokens, addresses, labels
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
#[derive(Debug, Clone, clap::Args)]
pub(super) struct Selection {
    /// Only allocations on this worker
    #[arg(long, value_parser = parse::name::<WorkerName>)]
    worker: Option<String>,
    /// Only allocations with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k, !k
    #[arg(long, value_parser = parse::selector)]
    selector: Option<String>,
    /// Only allocations in this phase
    #[arg(long, value_parser = phase(), ignore_case = true)]
    phase: Option<v1::Phase>,
    /// Only allocations whose names have this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only allocations that have this port
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_535))]
    port: Option<u32>,
}

/// The names of the flags of [`Selection`], for clap's rules on conflicting flags.
pub(super) const SELECTION: [&str; 5] = ["worker", "selector", "phase", "prefix", "port"];

fn phase() -> impl TypedValueParser<Value = v1::Phase> {
    let names = PossibleValuesParser::new(["RESERVED", "BOUND", "LINGERING"]);
    names.map(|name| v1::Phase::from_str_name(&name.to_uppercase()).unwrap_or_default())
}

impl Selection {
    /// Returns the selected requests of the queue, by position. They have neither a phase nor ports yet.
    async fn waiting(&self, client: &Client) -> Result<Vec<v1::WaitingRequest>, ClientError> {
        if self.phase.is_some() || self.port.is_some() {
            return Ok(Vec::new());
        }
        let request = v1::ListQueueRequest {
            worker: self.worker.clone().unwrap_or_default(),
            selector: self.selector.clone().unwrap_or_default(),
            name_prefix: self.prefix.clone().unwrap_or_default(),
            ..Default::default()
        };
        Ok(client.queue(request).await?.items)
    }

    /// Returns the selected allocations, sorted by name. It is an error if the worker does not exist.
    pub async fn list(
        self,
        client: &Client,
        read: v1::ReadOptions,
        mine: bool,
    ) -> Result<Vec<v1::Allocation>, ClientError> {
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
        if let (Some(worker), []) = (&self.worker, found.as_slice()) {
            client.worker_get(worker, Some(read)).await?;
        }
        Ok(found)
    }
}

// A name or a selection, for commands that change both waiting requests and allocations.
#[derive(Debug, clap::Args)]
pub(super) struct Targets {
    /// Name of the instance
    #[arg(
        value_parser = parse::name::<InstanceName>,
        required_unless_present_any = SELECTION,
        conflicts_with_all = SELECTION
    )]
    name: Option<String>,
    /// Do not ask before changing a selection
    #[arg(long, conflicts_with = "name")]
    yes: bool,
    #[command(flatten, next_help_heading = "Selection")]
    selection: Selection,
}

impl Targets {
    /// Returns the requests and allocations. For a selection, the user must first agree to `question`.
    pub async fn find(
        &self,
        client: &Client,
        question: &str,
        format: Format,
    ) -> anyhow::Result<(Vec<v1::WaitingRequest>, Vec<v1::Allocation>)> {
        if let Some(name) = &self.name {
            return Ok(match queue::look_up(client, name).await? {
                Named::Granted(held) => (Vec::new(), vec![*held]),
                Named::Waiting(request) => (vec![*request], Vec::new()),
            });
        }
        let waiting = self.selection.waiting(client).await?;
        let found = self.selection.clone().list(client, v1::ReadOptions::default(), false).await?;
        if self.yes || waiting.is_empty() && found.is_empty() {
            return Ok((waiting, found));
        }
        let mut selected = Vec::new();
        if !waiting.is_empty() {
            let table = queue::table(&waiting).render(format);
            output::note(&format!("these waiting requests are selected:\n{table}"));
            selected.push(format!("{} waiting requests", waiting.len()));
        }
        if !found.is_empty() {
            let table = output::allocations(&found).render(format);
            output::note(&format!("these allocations are selected:\n{table}"));
            selected.push(format!("{} allocations", found.len()));
        }
        question::ask(&format!("{} are selected", selected.join(" and ")), question)?;
        Ok((waiting, found))
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let read = v1::ReadOptions { stale: args.stale, min_revision: args.min_revision };
    let found = args.selection.list(&globals.client()?, read, args.mine).await?;
    print(globals.output, &found)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn print(format: Format, allocations: &[v1::Allocation]) -> anyhow::Result<()> {
    let json: Vec<_> = allocations.iter().map(output::Allocation).collect();
    let table = || output::allocations(allocations).column(Wide, "UID", |a| &a.uid).render(format);
    output::print(format, &json, table)
}
