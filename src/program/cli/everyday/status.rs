//! `portwarden status`: shows the free GPUs, the length of the queue, the nodes, and a list of
//! problems.

use portwarden_proto::v1;

use crate::error::exit_with;
use crate::globals::Globals;
use crate::layout::Kind::{Fixed, Wide};
use crate::layout::Table;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden status
  # Also the term, the revision, the feature level and the versions
  portwarden status -o wide
  # For a health check: exit code 1 if there are problems
  portwarden status --check
  # Before the restart of the next node: only check the nodes
  portwarden status --check --members

Notes are not problems: --check ignores them.

The status comes from the first node in --endpoints that responds.")]
pub struct Args {
    /// Exit with code 1 if there are problems
    #[arg(long)]
    check: bool,
    /// With --check: ignore problems of workers, ports and allocations
    #[arg(long, requires = "check")]
    members: bool,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let mut status = globals.client()?.status().await?;
    status.notes.extend(portwarden_enforce::notices());
    output::print(globals.output, &output::Status(&status), || text(&status, globals.output))?;
    let counts = |problem: &String| !args.members || !status.table_problems.contains(problem);
    let failed = args.check && status.problems.iter().any(counts);
    exit_with(failed.into())
}

fn text(status: &v1::StatusResponse, format: Format) -> String {
    let load = |text: fn(v1::Load) -> String| status.load.map(text).unwrap_or_default();
    let leader = |s: &v1::StatusResponse| match s.leader {
        0 => "unknown".into(),
        id => format!("node {id}"),
    };

    let summary = Table::of([status])
        .column(Fixed, "workers", |s| s.workers)
        .column(Fixed, "free GPUs", |_| load(|load| output::part_of(load.free_gpus, load.gpus)))
        .column(Fixed, "allocations", |s| s.allocations)
        .column(Fixed, "waiting", |_| load(|load| load.waiting.to_string()))
        .column(Wide, "cluster", |s| &s.cluster_id)
        .column(Wide, "leader", leader)
        .column(Wide, "term", |s| s.term)
        .column(Wide, "revision", |s| s.revision)
        .column(Wide, "level", |s| s.feature_level)
        .column(Wide, "size", |s| output::sizing_text(s.sizing.as_ref()))
        .column(Wide, "answered by", |s| format!("node {}, version {}", s.node, s.version))
        .column(Fixed, "problems", |s| s.problems.len());

    format!(
        "{}\n\n{}{}{}",
        summary.describe(format),
        output::members_table(&status.members, format),
        output::section("problems", &status.problems, format),
        output::section("notes", &status.notes, format),
    )
}
