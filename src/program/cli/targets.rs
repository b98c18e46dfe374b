//! Finds the jobs, requests and allocations that `stop` and `update` change.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_jobs::{State, Submission};
use portwarden_proto::v1;
use portwarden_table::InstanceName;

use crate::everyday::list::{SELECTION, Selection};
use crate::everyday::queue;
use crate::globals::Globals;
use crate::names::{self, User};
use crate::output::Format;
use crate::{account, output, parse, question};

// Names or a selection, for commands that change both waiting requests and allocations.
#[derive(Debug, clap::Args)]
pub(crate) struct Targets {
    /// Names of instances, jobs or arrays
    #[arg(
        value_name = "NAME",
        value_parser = parse::name::<InstanceName>,
        required_unless_present_any = SELECTION.into_iter().chain(["mine"]),
        conflicts_with_all = SELECTION
    )]
    names: Vec<String>,
    /// Select all your own jobs and programs
    #[arg(long, conflicts_with = "names")]
    mine: bool,
    /// Do not ask before changing a selection
    #[arg(long)]
    yes: bool,
    #[command(flatten, next_help_heading = "Selection")]
    selection: Selection,
}

#[derive(Default)]
pub(crate) struct Found {
    pub waiting: Vec<v1::WaitingRequest>,
    pub held: Vec<v1::Allocation>,
    /// The user's submissions, each with only its selected and active jobs. These need not be in
    /// the cluster.
    pub submitted: Vec<Submission>,
    /// An array with one of these names is meant as a whole, including the jobs that are not in the
    /// cluster.
    pub whole: BTreeSet<String>,
}

impl Targets {
    /// Returns the targets. For a selection, the user must first agree to `question`.
    pub async fn find(
        &self,
        client: &Client,
        question: &str,
        globals: &Globals,
    ) -> anyhow::Result<Found> {
        let user = User::of(globals, client).await?;
        let mut found = Found::default();
        let mut names = BTreeSet::new();
        for name in &self.names {
            names.insert(found.add_named(client, &user, name).await?);
        }
        found.whole.clone_from(&names);

        if self.names.is_empty() {
            found.waiting = self.selection.waiting(client, self.mine).await?;
            found.held = self.selection.changeable(client, self.mine).await?;
            found.whole = self.selection.whole_arrays(&found.waiting, &found.held);
        }

        names.extend(found.names_in_cluster());
        // An account without a readable home directory has no jobs.
        if let Some(store) = account::store().ok().filter(|store| store.dir.exists()) {
            found.submitted = store.active(|name, claim| {
                let is_selected = self.names.is_empty() && self.selection.matches(name, claim);
                is_selected || names.contains(name) || names.contains(&claim.name)
            })?;
        }

        if self.names.is_empty() && !self.yes {
            found.ask(question, globals.output)?;
        }
        Ok(found)
    }
}

impl Found {
    /// Adds the instance or the array with a name, and returns its full name.
    async fn add_named(
        &mut self,
        client: &Client,
        user: &User,
        name: &str,
    ) -> anyhow::Result<String> {
        let found = names::find_to_change(client, user, name).await?;
        if found.is_empty() {
            match account::find_jobs(name) {
                Ok(jobs) if jobs.is_active() => {}
                Ok(_) => output::note(&format!("{} has ended", found.name)),
                Err(_) => return Err(names::explain_absence(client, user, name).await),
            }
        }
        self.waiting.extend(found.waiting);
        self.held.extend(found.held);
        Ok(found.name)
    }

    pub fn names_in_cluster(&self) -> BTreeSet<String> {
        let waiting = self.waiting.iter().flat_map(|request| &request.names);
        waiting.chain(self.held.iter().map(|held| &held.name)).cloned().collect()
    }

    /// The names of the jobs that have neither a request nor an allocation.
    pub fn unqueued(&self) -> Vec<String> {
        let known = self.names_in_cluster();
        let jobs = self.submitted.iter().flat_map(|submission| {
            submission.names_in(State::Waiting).chain(submission.names_in(State::Running))
        });
        jobs.filter(|name| !known.contains(name)).collect()
    }

    /// Shows the targets, and fails unless the user agrees to `question`. Without targets, it asks
    /// nothing.
    pub fn ask(&self, question: &str, format: Format) -> anyhow::Result<()> {
        let unqueued = self.unqueued();
        let rows = queue::rows(&self.waiting);
        let mut parts = vec![
            (self.waiting.len(), "waiting requests", queue::table(&rows).render(format)),
            (self.held.len(), "allocations", output::allocations(&self.held).render(format)),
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
}
