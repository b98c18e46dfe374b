//! `portwarden release`: releases one allocation by its name, or all that match a selection.
//!
//! A single release needs the token of the allocation, or `--force`. A selection needs neither: the
//! command lists the matching allocations, asks the user, and releases each with the token from the
//! list. If an instance was allocated again in the meantime, its token differs, and its allocation
//! is kept.
//!
//! The command cannot know whether an instance has ended, unless the user sets `--now`. So its GPUs
//! and host memory stay allocated until the worker's agent has evidence.

use clap::ArgGroup;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1::release_request::Authority;
use portwarden_proto::{Precondition, v1};
use portwarden_table::InstanceName;
use portwarden_user::names::User;
use serde::Serialize;

use crate::error::{fenced_by, not_found};
use crate::globals::Globals;
use crate::output::{Format, json_objects};
use crate::targets::{ask_about, nothing_selected};
use crate::user::list::{self, SELECTION, SelectionFlags};
use crate::{account, output, parse, places};

/// Number of release requests in flight at the same time.
const RELEASES_AT_ONCE_MAX: usize = 32;
const LINGERS: &str =
    "the resources stay allocated until the worker's agent has seen the instance end";

#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("authority").args(["token", "force"])),
    after_long_help = "Examples:
  portwarden release qwen-0 --token 7
  portwarden release qwen-0 --force --now --reason 'host was scrapped'
  # Release many allocations: first show them, then release them
  portwarden release --selector model=qwen --dry-run
  portwarden release --selector model=qwen --worker w1 --yes

With --token, the command also succeeds if the allocation does not exist, so it
can be repeated. --force releases it without its token, and the cluster records
the reason. Exit code 3: --force or a selection has found no allocation.

The instance may still run. So on a worker with an agent, an allocation with
GPUs or host memory is LINGERING until the agent has seen the instance end. So is
each grant of `portwarden run`. Use --now if you know that the instance has
ended, for example because its machine is dead.
To end a program of `portwarden run`, use `portwarden stop`.

A slot keeps its GPUs for half a minute, so that its server can restart. It does
not with --for-good or --force. Both also end a place that is already kept, and
--force accepts the name of the slot.

Without a name, the command releases every allocation that matches the other
flags. It shows them and asks first; scripts must pass --yes. It keeps an
allocation that was granted again after it was listed."
)]
pub struct Args {
    /// Name of the instance
    #[arg(
        value_parser = parse::name::<InstanceName>,
        requires = "authority",
        required_unless_present_any = SELECTION,
        conflicts_with_all = SELECTION
    )]
    name: Option<String>,
    /// Fencing token of the allocation
    #[arg(
        long,
        requires = "name",
        conflicts_with_all = SELECTION,
        value_parser = parse::FencingToken
    )]
    token: Option<u64>,
    /// Release it without its token, as an operator or as its Unix user
    #[arg(long, requires = "name", conflicts_with_all = SELECTION)]
    force: bool,
    /// Reason for --force; the cluster records it
    #[arg(long, conflicts_with = "token", conflicts_with_all = SELECTION, default_value = "")]
    reason: String,
    /// Free the GPUs and host memory at once; the instance must have ended
    #[arg(long)]
    now: bool,
    /// The server will not restart, so its slot keeps no place
    #[arg(long)]
    for_good: bool,
    /// Only show what would be released
    #[arg(long, conflicts_with = "name")]
    dry_run: bool,
    /// Do not ask before releasing a selection
    #[arg(long)]
    yes: bool,
    #[command(flatten, next_help_heading = "Selection")]
    selection: SelectionFlags,
}

json_objects! {
    /// The JSON of `release NAME`.
    Released(r: v1::ReleaseResponse) {
        released,
        allocation: r.allocation.as_ref().map(output::Allocation),
        revision, lingering, place_ended,
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let client =
        if args.token.is_some() { globals.client()? } else { globals.admin_client().await? };
    let Some(name) = args.name.clone() else {
        return release_selected(&client, &args, globals.output).await;
    };

    let (name, response) = match args.token {
        // A token belongs to exactly the name with which it was granted.
        Some(token) => {
            let request = args.request(&name, Authority::Token(token));
            (name, client.release_with(request).await.map_err(fenced_by(token))?)
        }
        None => force(&client, &account::user(&globals, &client).await?, &name, &args).await?,
    };

    output::print(globals.output, &Released(&response), || {
        if response.place_ended {
            places::describe_end(&name)
        } else if !response.released {
            format!("{name} has no allocation: it was released before, or never allocated")
        } else if response.lingering {
            format!("released {name}; {LINGERS}")
        } else {
            format!("released {name}")
        }
    })
}

/// Releases the allocation that a name stands for by force, and returns its full name.
async fn force(
    client: &Client,
    user: &User,
    name: &str,
    args: &Args,
) -> anyhow::Result<(String, v1::ReleaseResponse)> {
    let release = |name: &str| {
        let force = Authority::Force(v1::Force { reason: args.reason.clone() });
        client.release_with(args.request(name, force))
    };
    let found = account::submitter(user.clone()).find_to_change(client, name).await?;

    // A kept place is in no list, so the search cannot have found the user's own one.
    let own = user.name_for_claim(name);
    if found.is_empty() && own != found.name {
        let response = release(&own).await?;
        if response.released || response.place_ended {
            return Ok((own, response));
        }
    }

    let response = release(&found.name).await?;
    if found.held.is_empty() && !response.released && !response.place_ended {
        return Err(not_found(format!(
            "there is no allocation {name}; `portwarden list` shows all allocations"
        )));
    }
    Ok((found.name, response))
}

impl Args {
    fn request(&self, name: &str, authority: Authority) -> v1::ReleaseRequest {
        let &Args { now, for_good, .. } = self;
        let (name, authority) = (name.into(), Some(authority));
        v1::ReleaseRequest { name, authority, may_run: !now, now, for_good, ..Default::default() }
    }
}

/// The JSON of a release by selection: the names of the allocations, grouped by the result.
#[derive(Default, Serialize)]
struct ReleasedMany {
    released: Vec<String>,
    /// These are among the released ones, and still have their resources.
    lingering: Vec<String>,
    /// These have a new token: they were granted again after the list was read.
    kept: Vec<String>,
}

async fn release_selected(client: &Client, args: &Args, format: Format) -> anyhow::Result<()> {
    let found = args.selection.to_selection(false).changeable(client).await?;
    if args.dry_run {
        return list::print(format, found);
    }
    if found.is_empty() {
        return Err(nothing_selected());
    }
    if !args.yes {
        ask_about(&found, "Release them?", format)?;
    }

    let calls = found.iter().map(|held| async move {
        let request = args.request(&held.name, Authority::Token(held.token));
        Ok::<_, ClientError>((held.name.clone(), release_as_listed(client, request).await?))
    });
    let mut done = ReleasedMany::default();
    let mut results = stream::iter(calls).buffered(RELEASES_AT_ONCE_MAX);
    while let Some((name, released)) = results.try_next().await.inspect_err(|_| {
        let released = done.released.len();
        let all = found.len();
        output::note(&format!("{released} of {all} allocations were released before the error"));
    })? {
        if released.as_ref().is_some_and(|response| response.lingering) {
            done.lingering.push(name.clone());
        }
        if released.is_some() {
            done.released.push(name);
        } else {
            done.kept.push(name);
        }
    }

    output::print(format, &done, || {
        let mut text = format!("released {} allocations", done.released.len());
        if !done.lingering.is_empty() {
            text.push_str(&format!("\n{}: {LINGERS}", done.lingering.join(", ")));
        }
        if !done.kept.is_empty() {
            let kept = done.kept.join(", ");
            text.push_str(&format!("\nkept, because they were granted again since: {kept}"));
        }
        text
    })
}

/// Releases an allocation with the token from the list. Returns `None` if it was granted again
/// since, and is kept.
async fn release_as_listed(
    client: &Client,
    request: v1::ReleaseRequest,
) -> Result<Option<v1::ReleaseResponse>, ClientError> {
    match client.release_with(request).await {
        Ok(response) => Ok(Some(response)),
        Err(ClientError::Refused(refused)) if refused.is_for(Precondition::Token) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use portwarden_client::Options;
    use portwarden_grpc::testing::{TestNode, claim};

    use super::*;

    #[tokio::test]
    async fn release_by_selection_keeps_newer_grants() {
        let address = TestNode::start().await.listen().await;
        let client = Client::connect(vec![address], Options::default()).unwrap();
        let listed = client.list(v1::ListRequest::default()).await.unwrap().items;
        let [held] = listed.as_slice() else { panic!("{listed:?}") };
        client.release(&held.name, held.token).await.unwrap();
        let (name, authority) = (held.name.clone(), Some(Authority::Token(held.token)));
        let request = v1::ReleaseRequest { name, authority, ..Default::default() };
        assert!(
            release_as_listed(&client, request.clone()).await.unwrap().is_some(),
            "already released"
        );
        let newer = v1::Claim { uid: "newer".into(), ..claim(&held.name) };
        client.allocate(vec![newer]).await.unwrap();
        assert_eq!(release_as_listed(&client, request).await.unwrap(), None);
        assert_eq!(client.list(v1::ListRequest::default()).await.unwrap().items.len(), 1);
    }
}
