//! Decides whose servers a query means (decision 46).
//!
//! Any caller can set any label, and take any name without a slash. So a query that names no owner
//! gets a default, which depends on the caller and never on the servers that exist.

use std::time::Duration;

use portwarden_client::{Client, ClientError};
use portwarden_identity::{Role, is_user_name};
use portwarden_proto::v1;
use tokio::time::{Instant, sleep_until};

use crate::error::usage;

/// How often a running command reads the team of its caller. A watch of allocations has no event
/// for it.
const TEAM_READ_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub(super) enum Owners {
    /// The query has `--all-owners`, a prefix or a full name, or the cluster has no identities.
    #[default]
    All,
    /// The value of `--owner`. A caller keeps its name when it joins a team.
    Named(String),
    /// The query has a bare name, and this Unix user sends it. Root counts as a scheduler.
    UserOrSchedulers(String),
    /// The query has a bare name, and its caller is no Unix user.
    Schedulers,
    /// The query has only a selector. [`Owners::identify`] replaces this value.
    Unidentified,
    /// The caller and its team.
    Own { caller: String, team: Option<Team>, next_read: Instant },
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Team {
    name: String,
    members: Vec<String>,
}

impl Team {
    async fn of(client: &Client, caller: &String) -> Result<Option<Team>, ClientError> {
        let (_, owners) = client.quotas("").await?;
        let team = owners.into_iter().find(|owner| owner.members.contains(caller));
        Ok(team.map(|team| Team { name: team.owner, members: team.members }))
    }

    /// An allocation keeps the owner that it had at its grant, so the members count too.
    fn has(&self, held: &v1::Allocation) -> bool {
        held.owner == self.name || self.members.contains(&held.granted_by)
    }
}

impl Owners {
    pub fn include(&self, held: &v1::Allocation) -> bool {
        let by = &held.granted_by;
        match self {
            Owners::All => true,
            Owners::Named(owner) => *owner == held.owner || owner == by,
            Owners::UserOrSchedulers(user) => by == user || by == "unix:root" || !is_user_name(by),
            Owners::Schedulers => !is_user_name(by),
            Owners::Unidentified => false,
            Owners::Own { caller, team, .. } => {
                by == caller || team.as_ref().is_some_and(|team| team.has(held))
            }
        }
    }

    /// Asks the cluster for the caller, if the owners depend on it. Fails if the role of the caller
    /// has no servers of its own.
    pub async fn identify(&mut self, client: &Client) -> anyhow::Result<()> {
        if !matches!(self, Owners::Unidentified) {
            return Ok(());
        }

        let caller = client.caller().await?;
        if caller.is_empty() {
            *self = Owners::All;
            return Ok(());
        }

        if !is_user_name(&caller) {
            let role = client.status().await?.caller_role;
            if role != Role::Scheduler.name() {
                return Err(usage(format!(
                    "any caller can set a label, and {caller} has the role {role}, so the selector \
                     does not show whose servers you mean; add --owner, --prefix or --all-owners"
                )));
            }
        }

        let team = Team::of(client, &caller).await?;
        *self = Owners::Own { caller, team, next_read: Instant::now() + TEAM_READ_INTERVAL };
        Ok(())
    }

    /// Waits until the team of the caller has changed. An outage keeps the last team. Cancel safe.
    pub async fn follow_team(&mut self, client: &Client) {
        let Owners::Own { caller, team, next_read } = self else {
            return std::future::pending().await;
        };
        loop {
            sleep_until(*next_read).await;
            let current = Team::of(client, caller).await;
            *next_read = Instant::now() + TEAM_READ_INTERVAL;
            if let Ok(current) = current
                && current != *team
            {
                *team = current;
                return;
            }
        }
    }
}
