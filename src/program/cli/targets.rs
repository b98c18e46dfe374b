//! The flags that name the targets of `stop` and `update`, and the question before a change.

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_jobs::{Submitter, Targets};
use portwarden_proto::v1;
use portwarden_table::InstanceName;

use crate::error::not_found;
use crate::output::Format;
use crate::user::list::{SELECTION, SelectionFlags};
use crate::user::queue;
use crate::{output, parse, question};

// Names or a selection, for commands that change both waiting requests and allocations.
#[derive(Debug, clap::Args)]
pub(crate) struct TargetFlags {
    /// Names of instances, jobs or arrays
    #[arg(
        value_name = "NAME",
        value_parser = parse::name::<InstanceName>,
        required_unless_present_any = SELECTION.into_iter().chain(["mine"]),
        conflicts_with_all = SELECTION
    )]
    pub names: Vec<String>,
    /// Select all your own jobs and programs
    #[arg(long, conflicts_with = "names")]
    mine: bool,
    /// Do not ask before changing a selection
    #[arg(long)]
    yes: bool,
    #[command(flatten, next_help_heading = "Selection")]
    selection: SelectionFlags,
}

impl TargetFlags {
    /// Returns the targets. For a selection, the user must first agree to `question`. It is an
    /// error if a filter selects nothing, because the filter may be misspelled.
    pub async fn find(
        &self,
        client: &Client,
        submitter: &Submitter,
        question: &str,
        format: Format,
    ) -> anyhow::Result<Targets> {
        if !self.names.is_empty() {
            return unless_ended(Targets::named(client, submitter, &self.names).await?);
        }

        let targets =
            Targets::selected(client, submitter, &self.selection.to_selection(self.mine)).await?;
        if is_empty(&targets) && self.selection != SelectionFlags::default() {
            return Err(nothing_selected());
        }
        if !self.yes {
            ask(&targets, question, format)?;
        }
        Ok(targets)
    }
}

fn is_empty(targets: &Targets) -> bool {
    let Targets { waiting, held, elsewhere, .. } = targets;
    waiting.is_empty() && held.is_empty() && elsewhere.is_empty() && targets.unqueued().is_empty()
}

/// Fails if all named targets are jobs that have ended. If only some are, a note has named them.
pub fn unless_ended(named: Targets) -> anyhow::Result<Targets> {
    if is_empty(&named) {
        return Err(not_found("nothing of that name waits or runs; see `portwarden jobs`"));
    }
    Ok(named)
}

pub fn nothing_selected() -> anyhow::Error {
    not_found("nothing that you can change matches the selection; see `portwarden list`")
}

/// Like [`ask`], for a command that changes only allocations.
pub fn ask_about(held: &[v1::Allocation], question: &str, format: Format) -> anyhow::Result<()> {
    ask(&Targets { held: held.to_vec(), ..Targets::default() }, question, format)
}

/// Shows the targets, and fails unless the user agrees to `question`. Without targets, it asks
/// nothing.
fn ask(targets: &Targets, question: &str, format: Format) -> anyhow::Result<()> {
    let unqueued = targets.unqueued();
    let rows = queue::rows(&targets.waiting);
    let mut parts = vec![
        (targets.waiting.len(), "waiting requests", queue::table(&rows).render(format)),
        (targets.held.len(), "allocations", output::allocations(&targets.held).render(format)),
        (unqueued.len(), "jobs outside the queue", unqueued.join(" ")),
    ];
    parts.retain(|(count, ..)| *count > 0);
    if parts.is_empty() {
        return Ok(());
    }

    for (_, what, list) in &parts {
        output::note(&format!("these {what} are selected:\n{list}"));
    }
    let selected = parts.iter().map(|(count, what, _)| format!("{count} {what}")).join(" and ");
    question::ask(&format!("{selected} are selected"), question)
}
