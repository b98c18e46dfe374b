//! `portwarden member`: shows the nodes of the cluster, and changes which of them vote and which
//! one leads.
//!
//! The life of a node: it joins as a learner, which receives the log but does not vote. `promote`
//! makes it a voter once it has caught up. `remove` removes it permanently: its id can never join
//! again. In a cluster that maintains its `size`, the leader takes most of these steps itself.
//!
//! A member also has a name: that of its machine under `portwarden up`, and otherwise the name in
//! its certificate.

use std::time::Duration;

use portwarden_client::{Client, ClientError};
use portwarden_proto::{Precondition, v1};
use portwarden_table::WorkerName;
use tokio::time::{Instant, sleep};

use crate::error::{CONFLICT, conflict, not_found, repeatable, with_hint};
use crate::globals::Globals;
use crate::operator::named_machine::NamedMachine;
use crate::operator::worker::{still_held, wait_until_empty, warn_before_removal};
use crate::{output, parse, question};

/// Pause between two requests for the state of a learner.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden member list
  portwarden member add 4 --peer 10.0.0.4:7701 --client 10.0.0.4:7601
  portwarden member promote 4 --timeout 2m
  portwarden member transfer-leader 4
  portwarden member remove gpu1
  portwarden member size --voters 3 --replace-after 10m

To add a node, start it with `portwarden serve --id 4 --join HOST:PORT`. It
joins as a learner, and votes after `member promote`. `member add` is optional:
it lists the node as pending until it joins. The id of a removed node cannot be
used again.")]
pub enum Args {
    /// List the nodes of the cluster
    #[command(after_long_help = "Examples:
  portwarden member list
  portwarden member list -o json")]
    List,
    /// Add a node as a learner; it is pending until it joins
    #[command(after_long_help = "Examples:
  portwarden member add 4 --peer 10.0.0.4:7701 --client 10.0.0.4:7601")]
    Add {
        /// Id of the node; no node of this cluster may have had it before
        #[arg(value_parser = parse::id())]
        id: u64,
        /// Address at which the other nodes reach it
        #[arg(long, value_name = "HOST:PORT", value_parser = parse::host_port)]
        peer: String,
        /// Address at which clients reach it
        #[arg(long, value_name = "HOST:PORT", value_parser = parse::host_port)]
        client: String,
    },
    /// Make a learner a voter, once it has caught up
    #[command(after_long_help = "Examples:
  portwarden member promote 4
  # Wait up to 10 minutes for the node to catch up
  portwarden member promote 4 --timeout 10m

If the node has not caught up in time, the command fails with exit code 4. The
error contains the position of the node in the log.")]
    Promote(Id),
    /// Remove a machine or a node permanently; a leader steps down first
    #[command(after_long_help = "Examples:
  # Wait up to an hour until its programs have ended
  portwarden member remove gpu1 --timeout 1h
  # It is off: end its allocations at once
  portwarden member remove gpu1 --force
  # It is compromised, and still runs
  portwarden member remove gpu1 --force --yes
  # Only the node, even if the remaining voters have no live quorum
  portwarden member remove 1 --force

With a name, the command removes the whole machine, also one without a node. It
drains the worker, removes the member and the worker, and revokes their
certificates. With --force, the machine must be off: the submitted jobs of a
LOST worker are interrupted, and those with --requeue start again elsewhere.
The command asks first if two members have the name, or if you have passed
--force and the machine may still run.

With an id, it removes the node, and revokes the certificates that `portwarden
up` has issued to it. The worker and its allocations stay. After --force, the
cluster may accept no changes until a majority of the remaining voters is back.
No data is lost.

Exit code 3: there is no such machine or node.")]
    Remove {
        /// Name of the machine, or id of the node
        #[arg(value_parser = target)]
        member: Target,
        /// End the allocations of the machine; with an id, remove the node even if the remaining
        /// voters have no live quorum, too little disk space, or a wrong MTU
        #[arg(long)]
        force: bool,
        /// Remove the machine without a question, even if it still runs
        #[arg(long)]
        yes: bool,
    },
    /// Transfer the leadership to another node
    #[command(after_long_help = "Examples:
  portwarden member transfer-leader 2")]
    TransferLeader(Id),
    /// Enable new features, after all nodes were upgraded
    #[command(after_long_help = "Examples:
  portwarden member set-feature-level 11

`portwarden status -o wide` shows the current level. A level cannot be lowered
again: nodes with an older version can then no longer start or join.")]
    SetFeatureLevel {
        /// The new feature level
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        level: u32,
    },
    /// Show or set the number of voters to maintain
    #[command(after_long_help = "Examples:
  # Show the size
  portwarden member size
  portwarden member size --voters 3 --replace-after 10m

The cluster then promotes learners automatically: they are its spares. A spare
that has caught up replaces a voter that is unreachable for --replace-after. A
node that returns with an empty disk replaces its old member. Healthy voters are
never removed.")]
    Size {
        /// Number of voters: 1, 3, 5 or 7 [default: as before]
        #[arg(long, value_name = "N", value_parser = parse::voters)]
        voters: Option<u32>,
        /// Replace a voter with a spare once it or its disk has been down for this long; 0: never
        /// [default: as before, at first 10m]
        #[arg(long, value_name = "DURATION", value_parser = parse::replace_after)]
        replace_after: Option<Duration>,
    },
}

#[derive(Debug, clap::Args)]
pub struct Id {
    /// Name or id of the member
    #[arg(value_parser = target)]
    member: Target,
}

/// A member on the command line. A number is always an id.
#[derive(Debug, Clone)]
pub enum Target {
    Id(u64),
    Name(String),
}

fn target(text: &str) -> Result<Target, String> {
    match text.parse() {
        Ok(0) => Err("an id must be 1 or more".into()),
        Ok(id) => Ok(Target::Id(id)),
        Err(_) => parse::name::<WorkerName>(text).map(Target::Name),
    }
}

impl Target {
    /// Returns the id. A machine that has lost its disk has two members for a while, and the name
    /// means the newer one.
    async fn id(self, client: &Client) -> anyhow::Result<u64> {
        let name = match self {
            Target::Id(id) => return Ok(id),
            Target::Name(name) => name,
        };
        let members = client.members().await?.into_iter();
        let id = members.filter(|member| member.name == name).map(|member| member.id).max();
        let missing =
            || format!("there is no member {name}: `portwarden member list` shows the names");
        id.ok_or_else(|| not_found(missing()))
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client = globals.admin_client().await?;
    let members = match args {
        Args::List => {
            let v1::ListMembersResponse { members, sizing, .. } =
                client.members_and_sizing().await?;
            return output::print(globals.output, &members, || {
                let size = sizing.map(|sizing| output::sizing_text(Some(&sizing)));
                let size = size.map_or(String::new(), |size| format!("\n\nsize: {size}"));
                output::members_table(&members, globals.output) + &size
            });
        }
        Args::Size { voters, replace_after } => {
            let sizing = match (voters, replace_after) {
                (None, None) => client.members_and_sizing().await?.sizing,
                _ => Some(client.set_sizing(voters, replace_after).await.map_err(repeatable)?),
            };
            return output::print(globals.output, &sizing, || output::sizing_text(sizing.as_ref()));
        }
        Args::Add { id, peer, client: endpoint } => client.member_add(id, &peer, &endpoint).await,
        Args::Promote(Id { member }) => {
            let deadline = Instant::now() + globals.timeout();
            let id = member.id(&client).await?;
            wait_until_joined(&client, id, deadline).await?;
            let left = deadline.saturating_duration_since(Instant::now());
            promote(&client.with_timeout(left), id).await
        }
        Args::Remove { member: Target::Id(id), force, .. } => {
            Ok(remove_node(&client, id, force).await?)
        }
        Args::Remove { member: Target::Name(name), force, yes } => {
            confirm_removal(&client, &name, force, yes).await?;
            Ok(remove_machine(&client, name, force, Instant::now() + globals.timeout()).await?)
        }
        Args::SetFeatureLevel { level } => {
            let level = client.set_feature_level(level).await.map_err(repeatable)?;
            let json = serde_json::json!({ "feature_level": level });
            return output::print(globals.output, &json, || format!("feature level {level}"));
        }
        Args::TransferLeader(Id { member }) => {
            client.transfer_leader(member.id(&client).await?).await
        }
    };

    let members = members.map_err(repeatable)?;
    output::print(globals.output, &members, || output::members_table(&members, globals.output))
}

/// Removes a node, and fails if it was no member. The request is sent even then, because an
/// interrupted removal may not have revoked the node's certificates yet.
async fn remove_node(client: &Client, id: u64, force: bool) -> anyhow::Result<Vec<v1::Member>> {
    let was_member = client.members().await?.iter().any(|member| member.id == id);
    let members = client.member_remove(id, force).await.map_err(repeatable)?;
    if !was_member {
        let text = format!("there is no member {id}: `portwarden member list` shows the ids");
        return Err(not_found(text));
    }
    Ok(members)
}

/// Fails unless the name certainly means the machine that the operator wants to remove.
async fn confirm_removal(
    client: &Client,
    name: &str,
    force: bool,
    yes: bool,
) -> anyhow::Result<()> {
    let machine = NamedMachine::read(client, name).await?;
    let is_doubtful = machine.has_several_members() || force && machine.may_run();
    if is_doubtful {
        output::note(&machine.to_string());
    }
    if force {
        warn_before_removal(client, name).await?;
    }

    if yes {
        return Ok(());
    }
    if machine.has_several_members() {
        let hint = "to remove one of them, pass its id. To remove all of them and the worker, pass \
                    --yes";
        return ask_or_refuse(&format!("several members have the name {name}"), hint);
    }
    if is_doubtful {
        let hint = "if it has just been switched off, wait until `portwarden status` shows its \
                    worker as LOST. To remove it although it runs, pass --yes";
        return ask_or_refuse(&format!("the machine {name} may still run"), hint);
    }

    // The advice of `status` must also work in a script, which only gets the warning.
    if force && machine.has_jobs() && question::has_terminal() {
        question::ask(&format!("worker {name} has submitted jobs"), "Is the machine off?")?;
    }
    Ok(())
}

fn ask_or_refuse(doubt: &str, hint: &str) -> anyhow::Result<()> {
    if question::has_terminal() {
        return question::ask(doubt, "Remove everything with that name nevertheless?");
    }
    Err(with_hint(CONFLICT, format!("{doubt}; nothing was changed"), hint))
}

/// Removes a machine. Waits until `deadline` for its allocations to end.
async fn remove_machine(
    client: &Client,
    name: String,
    force: bool,
    deadline: Instant,
) -> anyhow::Result<Vec<v1::Member>> {
    let mut removed = client.machine_remove(&name, force).await;
    if let Err(ClientError::Refused(refused)) = &removed
        && refused.is_for(Precondition::WorkerInUse)
    {
        output::note(&format!("worker {name} is draining; --force ends its allocations at once"));
        let left = wait_until_empty(client, &name, deadline).await?;
        if !left.is_empty() {
            return Err(still_held(&name, &left));
        }
        removed = client.machine_remove(&name, force).await;
    }
    let members = removed.map_err(repeatable)?;
    output::note(&format!("removed the machine {name}"));
    Ok(members)
}

/// Waits while a member is pending. This only reads, so a timeout leaves no unknown outcome.
async fn wait_until_joined(client: &Client, id: u64, deadline: Instant) -> anyhow::Result<()> {
    while client.members().await?.iter().any(|member| member.id == id && member.pending) {
        if Instant::now() >= deadline {
            return Err(conflict(format!(
                "member {id} has not joined yet: start it with `portwarden serve --id {id} --join \
                 HOST:PORT`, or pass a longer --timeout"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Promotes a learner. While the leader waits for it to catch up, a progress bar shows its position
/// in the log.
async fn promote(client: &Client, id: u64) -> Result<Vec<v1::Member>, ClientError> {
    let bar = output::progress_bar("catching up {bar:40} {pos}/{len} entries", 0);
    let progress = async {
        loop {
            sleep(POLL_INTERVAL).await;
            let Ok(members) = client.members().await else { continue };
            if let Some(member) = members.iter().find(|member| member.id == id) {
                bar.set_length(member.applied + member.lag);
                bar.set_position(member.applied);
            }
        }
    };
    let promoted = tokio::select! {
        promoted = client.member_promote(id) => promoted,
        () = progress => unreachable!("the loop does not end"),
    };
    bar.finish_and_clear();
    promoted
}
