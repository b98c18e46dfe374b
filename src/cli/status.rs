//! `portwarden status`: shows the state of the cluster and its nodes, and a list of problems.

use std::process::ExitCode;

use portwarden_proto::v1;

use super::globals::Globals;
use super::output;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden status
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

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let status = globals.client()?.status().await?;
    output::print(globals.output, &output::Status(&status), || {
        let mut text = format!("{}\n\n{}", head(&status), output::members_table(&status.members));
        for (title, items) in [("problems", &status.problems), ("notes", &status.notes)] {
            if !items.is_empty() {
                text.push_str(&format!("\n\n{title}:\n- {}", items.join("\n- ")));
            }
        }
        text
    })?;
    let counts = |problem: &String| !args.members || !status.table_problems.contains(problem);
    let failed = args.check && status.problems.iter().any(counts);
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn head(status: &v1::StatusResponse) -> String {
    let leader = match status.leader {
        0 => "unknown".to_string(),
        id => format!("node {id} in term {}", status.term),
    };
    format!(
        "cluster:      {}\nleader:       {leader}\nrevision:     {}\nlevel:        {}\nsize:         {}\nworkers:      {}\nallocations:  {}\nanswered by:  node {}, version {}",
        status.cluster_id,
        status.revision,
        status.feature_level,
        output::sizing_text(status.sizing.as_ref()),
        status.workers,
        status.allocations,
        status.node,
        status.version,
    )
}
