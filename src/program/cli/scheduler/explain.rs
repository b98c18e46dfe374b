//! `portwarden explain`: shows on which workers a claim fits, and why it does not fit on the
//! others.

use itertools::Itertools as _;
use portwarden_proto::v1;

use crate::globals::Globals;
use crate::layout::Kind::{Fixed, Name, Remark};
use crate::layout::{Table, wrap};
use crate::output::{self, Format, json_objects, non_empty};
use crate::scheduler::allocate::Source;

#[derive(Debug, clap::Args)]
#[command(
    mut_group("what", |group| group.arg("file").required(true)),
    mut_group("where", |group| group.arg("file")),
    override_usage = "portwarden explain [OPTIONS] <NAME|--file <FILE>>",
    after_long_help = "Examples:
  portwarden explain qwen-0 --selector zone=a --gpus 2 --gpu-memory 20GiB
  portwarden explain -f gang.yaml -o json

The command shows the result that `allocate` would have with the same flags. For
each worker that was considered, it shows whether the claim fits, and what is
missing if it does not. It also shows why the GPUs were chosen. It changes
nothing."
)]
pub struct Args {
    #[command(flatten)]
    source: Source,
    /// Read from any replica; the result may be stale
    #[arg(long)]
    stale: bool,
}

json_objects! {
    Explanation(e: v1::ExplainResponse) {
        fits: e.refusal.is_empty(),
        refusal: non_empty(&e.refusal),
        allocations: e.allocations.iter().map(output::Allocation).collect_vec(),
        claims: e.claims.iter().map(Claim).collect_vec(),
        revision,
    }

    Claim(c: v1::ClaimExplanation) {
        name, candidates, not_ready, gpu_reasons,
        workers: c.workers.iter().map(Verdict).collect_vec(),
    }

    Verdict(v: v1::WorkerVerdict) { worker, fits, lack: non_empty(&v.lack) }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let read = Some(v1::ReadOptions { stale: args.stale, min_revision: 0 });
    let mut answer = globals.client()?.explain(args.source.claims()?, read).await?;
    for allocation in &mut answer.allocations {
        // The allocation was not made, so another one may get this token and version.
        allocation.hide_tokens();
        allocation.version = 0;
    }
    output::print(globals.output, &Explanation(&answer), || text(&answer, globals.output))
}

fn text(answer: &v1::ExplainResponse, format: Format) -> String {
    let mut text = match answer.refusal.as_str() {
        "" => format!("would be granted:\n{}", output::grants(&answer.allocations).render(format)),
        refusal => wrap(&format!("would be refused: {refusal}"), format.width()),
    };

    for claim in &answer.claims {
        let v1::ClaimExplanation { name, candidates, not_ready, workers, gpu_reasons } = claim;
        let summary = format!(
            "claim {name}: {} of {candidates} candidates shown; {not_ready} workers of the cluster \
             are not ready",
            workers.len()
        );
        let verdicts = Table::of(workers)
            .column(Name, "WORKER", |verdict| &verdict.worker)
            .column(Fixed, "FITS", |verdict| if verdict.fits { "yes" } else { "no" })
            .column(Remark, "LACK", |verdict| &verdict.lack);
        text += &format!("\n\n{}\n{}", wrap(&summary, format.width()), verdicts.render(format));
        text += &output::section("why these GPUs", gpu_reasons, format);
    }

    text
}
