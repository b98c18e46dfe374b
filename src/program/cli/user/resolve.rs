//! `portwarden resolve`: prints the endpoints of instances, or keeps a file with them current
//! (`resolve/template.rs`).
//!
//! [`Owners`] and [`discover`] decide which instances are listed. The list changes only after a
//! successful read from the cluster, so an outage never empties it. Neither does a restore
//! ([`RestoreGrace`]).

mod owners;
mod template;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Filter, Follow};
use portwarden_daemon::service::stop_signals;
use portwarden_identity::is_user_name;
use portwarden_proto::v1::allocation::{Discovery, State};
use portwarden_proto::{discover, v1};
use portwarden_table::{InstanceName, Millis, PortName, Revision};
use portwarden_user::names::{self, InCluster, Named, User, qualify_for};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use self::owners::Owners;
use self::template::Template;
use crate::error::{not_found, timed_out};
use crate::globals::Globals;
use crate::{account, output, parse};

/// Pause after a failed read.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After a restore, `run` has this time to claim its allocation again before its instance leaves
/// the list.
const RESTORE_GRACE: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "portwarden resolve [OPTIONS] <NAME|--selector <SELECTOR>> [-- <CMD>...]",
    after_long_help = "Examples:
  portwarden resolve --selector app=llm --owner unix:alice --port http
  portwarden resolve web --wait --timeout 10m
  portwarden resolve --selector app=llm --template llm.conf.j2 --to llm.conf \\
    -- nginx -s reload

The command prints HOST:PORT of each instance that is ready and was not asked
to stop, in order of name. A NAME such as web means your own instance, or that
of a scheduler. That of another user is bob/web. A selector finds the instances
of your own user or scheduler, and of its team. For those of others, and with
any other role, add --owner, --prefix or --all-owners.

It leaves out private instances, and ports that do not listen at the address of
their worker. It also leaves out instances that fail the checks of `run --ready`
or whose machines are silent, unless no other instance is left.

With --template, it follows the changes until SIGTERM or Ctrl-C. It renders the
template, replaces the file atomically, and runs CMD: at the start, and whenever
the text changes. It retries a CMD that fails or takes over 30 s. While the
cluster is unreachable, the file stays as it is.

The template has the syntax of Jinja. Its variable `instances` is the list that
-o json prints:
  {% for i in instances %}server {{ i.endpoint }};{% endfor %}

Exit code 3: there is no such instance. Exit code 6: --timeout is over."
)]
pub struct Args {
    #[command(flatten)]
    query: Query,
    /// Wait for the first instance; only --timeout limits the time
    #[arg(long)]
    wait: bool,
    /// Render this template after each change
    #[arg(long, value_name = "FILE", requires = "to")]
    template: Option<PathBuf>,
    /// Regular file to replace with the result
    #[arg(long, value_name = "FILE", requires = "template")]
    to: Option<PathBuf>,
    /// Command to run after the file was replaced
    #[arg(last = true, value_name = "CMD", requires = "template")]
    command: Vec<OsString>,
}

/// A discoverable instance, as `-o json` prints it and a template receives it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
struct Instance {
    name: String,
    /// `address:port`.
    endpoint: String,
    address: String,
    port: u32,
    worker: String,
    owner: String,
    labels: BTreeMap<String, String>,
    /// The indexes of its GPUs.
    gpus: Vec<u32>,
}

impl Instance {
    fn new(held: &v1::Allocation, port: &v1::Port) -> Instance {
        Instance {
            name: held.name.clone(),
            endpoint: held.endpoint(port),
            address: held.address.clone(),
            port: port.number,
            worker: held.worker.clone(),
            owner: held.owner.clone(),
            labels: held.labels.clone(),
            gpus: held.gpus.iter().map(|gpu| gpu.index).collect(),
        }
    }
}

// The flags that select the instances and their port.
#[derive(Debug, Clone, clap::Args)]
struct Query {
    /// Name of the instance
    #[arg(
        value_parser = parse::name::<InstanceName>,
        required_unless_present = "selector",
        conflicts_with = "selector"
    )]
    name: Option<String>,
    /// All instances with these labels; the forms are k=v, k!=v, k in (a,b), k notin (a,b), k, !k
    #[arg(long, value_parser = parse::selector, default_value = "", hide_default_value = true)]
    selector: String,
    /// The instances of this owner: unix:alice, @ml, or the name of an access token [default: you
    /// and your team]
    #[arg(long)]
    owner: Option<String>,
    /// The instances of all owners, although any caller can set any label
    #[arg(long, conflicts_with = "owner", help_heading = "Other owners")]
    all_owners: bool,
    /// The instances whose names have this prefix; no other ordinary user can take alice/
    #[arg(long, conflicts_with = "name")]
    prefix: Option<String>,
    /// Name of the port; instances without it are left out [default: the first port]
    #[arg(long, value_name = "NAME", value_parser = parse::name::<PortName>)]
    port: Option<String>,
    /// [`Query::meanings`] sets this field.
    #[arg(skip)]
    owners: Owners,
}

impl Query {
    /// The queries for which a bare name can stand, in order of precedence: for the instance of
    /// this user or of `--owner`, and for that of a scheduler.
    fn meanings(mut self, user: &User) -> Vec<Query> {
        self.owners = self.owners_for(user);
        let Some(name) = self.name.clone().filter(|name| !name.contains('/')) else {
            return vec![self];
        };
        let owners = self.owner.clone().map_or(Owners::All, Owners::Named);
        let named = |name| Query { name: Some(name), owners, ..self.clone() };
        match &self.owner {
            Some(owner) if is_user_name(owner) => {
                vec![named(qualify_for(owner, &name)), self]
            }
            // A job has precedence even before it is in the queue.
            _ if account::find_jobs(&name).is_ok_and(|jobs| jobs.is_active()) => {
                vec![named(account::qualify(&name))]
            }
            _ if user.is_unix_user => vec![named(user.own(&name)), self],
            _ => vec![self],
        }
    }

    fn owners_for(&self, user: &User) -> Owners {
        match (&self.owner, &self.name) {
            (Some(owner), _) => Owners::Named(owner.clone()),
            _ if self.all_owners || self.prefix.is_some() => Owners::All,
            (None, Some(name)) if name.contains('/') => Owners::All,
            (None, Some(_)) if user.is_unix_user => Owners::UserOrSchedulers(user.caller.clone()),
            (None, Some(_)) => Owners::Schedulers,
            (None, None) => Owners::Unidentified,
        }
    }

    fn follow(&self, client: &Client) -> Follow {
        let selector = self.selector.clone();
        let name_prefix = self.name.as_ref().or(self.prefix.as_ref()).cloned().unwrap_or_default();
        client.follow(Filter { selector, name_prefix, ..Filter::default() })
    }

    /// The allocations of all owners that have the name or the labels.
    fn matching<'a>(&self, copy: &'a Follow) -> impl Iterator<Item = &'a v1::Allocation> {
        let all = copy.allocations().values();
        all.filter(|held| self.name.as_ref().is_none_or(|name| *name == held.name))
    }

    fn instances(&self, copy: &Follow) -> Vec<Instance> {
        let service = self.matching(copy).filter(|held| self.owners.include(held));
        let servers = discover(service, self.port.as_deref());
        servers.into_iter().map(|(held, port)| Instance::new(held, port)).collect()
    }

    /// Names the owners of the matching allocations, if the default of `--owner` excludes all.
    fn describe_other_owners(&self, copy: &Follow) -> Option<String> {
        if self.owner.is_some() || self.matching(copy).any(|held| self.owners.include(held)) {
            return None;
        }

        let owners = self.matching(copy).map(|held| &held.owner).sorted().dedup().collect_vec();
        let (first, all) = (owners.first()?, owners.iter().join(", "));
        let fact = match &self.name {
            Some(name) => format!("{name} belongs to {all}"),
            None => format!("only instances of {all} match {}", self.selector),
        };
        Some(format!("{fact}; if you mean that owner, add --owner {first}"))
    }

    /// Explains why the copy has no discoverable instance.
    fn describe_absence(&self, copy: &Follow) -> String {
        let port =
            self.port.as_ref().map_or("a port".into(), |port| format!("a port named {port}"));
        let Some(name) = &self.name else {
            let of = match &self.owners {
                Owners::Named(owner) | Owners::Own { caller: owner, .. } => format!(" of {owner}"),
                _ => String::new(),
            };
            let named = self.prefix.as_ref().map_or(String::new(), |prefix| format!(" {prefix}*"));
            return format!("no BOUND instance{named}{of} with {port} matches {}", self.selector);
        };

        match copy.allocations().get(name) {
            None => format!("there is no allocation {name}"),
            Some(held) if !self.owners.include(held) => format!("{name} belongs to {}", held.owner),
            Some(v1::Allocation { stop: Some(stop), .. }) => format!("{name} was {stop}"),
            Some(held) if held.is_private() => format!("{name} is private"),
            Some(held) if held.state() == State::Starting => format!("{name} is not ready yet"),
            Some(held) if !held.loopback_ports.is_empty() => {
                format!(
                    "{name} lacks {port} that listens at {}, and not only on loopback or at \
                     another address",
                    held.address
                )
            }
            Some(held) if held.ports.is_empty() || held.discovery() != Discovery::Hidden => {
                format!("{name} lacks {port}")
            }
            Some(held) if held.is_hold() => format!("{name} is a hold without a ready server"),
            Some(held) => format!("{name} is in the state {}", held.state().as_str_name()),
        }
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let Args { query, wait, template, to, command } = args;
    let template = template.zip(to).map(|(from, to)| Template::load(&from, to, command));
    let template = template.transpose()?;

    if template.is_none() && !wait {
        let client = globals.client()?;
        let meanings = query.meanings(&account::user(&globals, &client).await?);
        // Without an instance, the error describes the name as it was typed.
        let query = choose(&client, &meanings).await?.unwrap_or(&meanings[meanings.len() - 1]);
        return print(&look_up(&client, query.clone()).await?, &globals);
    }

    let limit = match globals.timeout {
        Some(timeout) if wait => timeout,
        _ => Duration::MAX,
    };
    let started = Instant::now();
    globals.wait_for_up(limit).await?;
    let client = globals.patient_client()?;
    let meanings = query.meanings(&account::user(&globals, &client).await?);

    let (publisher, mut current) = watch::channel(None);
    let consume = async {
        let first = wait_for_first(&mut current, wait, started, limit).await?;
        let Some(template) = template else { return print(&first, &globals) };
        tokio::select! {
            error = template.keep_current(current) => Err(error),
            () = stop_signals(1)? => Ok(()),
        }
    };
    tokio::select! {
        error = publish_chosen(&client, &meanings, wait, &publisher) => Err(error),
        ended = consume => ended,
    }
}

fn print(instances: &[Instance], globals: &Globals) -> anyhow::Result<()> {
    let lines = || instances.iter().map(|instance| &instance.endpoint).join("\n");
    output::print(globals.output, &instances, lines)
}

/// Returns the first of several meanings of a name that has an allocation.
async fn choose<'a>(
    client: &Client,
    meanings: &'a [Query],
) -> Result<Option<&'a Query>, ClientError> {
    if let [only] = meanings {
        return Ok(Some(only));
    }
    for (rank, query) in meanings.iter().enumerate() {
        match names::look_up(client, query.name.as_deref().unwrap_or_default()).await {
            Ok(Named::Granted(held)) if query.owners.include(&held) => return Ok(Some(query)),
            // The user's own instance is meant also while it waits.
            Ok(Named::Waiting(_)) if rank == 0 => return Ok(Some(query)),
            Err(error) if error.code() != Some(Code::NotFound) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// Like [`publish`]. The list is empty until one of the meanings exists, and then follows only that
/// one.
async fn publish_chosen(
    client: &Client,
    meanings: &[Query],
    wait: bool,
    to: &watch::Sender<Instances>,
) -> anyhow::Error {
    loop {
        match choose(client, meanings).await {
            Ok(Some(query)) => return publish(client, query.clone(), wait, to).await,
            Ok(None) if to.borrow().is_none() => drop(to.send_replace(Some(Vec::new()))),
            Err(error @ ClientError::Refused(_)) if to.borrow().is_none() => return error.into(),
            Ok(None) | Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the current instances. It is an error if there is none.
async fn look_up(client: &Client, mut query: Query) -> anyhow::Result<Vec<Instance>> {
    query.owners.identify(client).await?;
    let mut copy = query.follow(client);
    copy.next().await?;
    let found = query.instances(&copy);
    if !found.is_empty() {
        return Ok(found);
    }
    if let Some(others) = query.describe_other_owners(&copy) {
        return Err(not_found(others));
    }

    let mut why = query.describe_absence(&copy);
    if let Some(name) = &query.name
        && let Ok(Named::Waiting(request)) = names::look_up(client, name).await
    {
        why = request.to_string();
    }
    if let Some(name) = query.name.as_ref().filter(|name| !copy.allocations().contains_key(*name)) {
        let others = InCluster::of_all_users(client, name).await?;
        let others = others.iter().map(|other| &other.name).join(" or ");
        if !others.is_empty() {
            why = format!("{why}; for that of another user, type the full name: {others}");
        }
    }
    Err(not_found(format!("{why}; --wait waits for an instance")))
}

/// The current instances. `None` until the first successful listing.
type Instances = Option<Vec<Instance>>;

/// Waits for the first listing, or with `needs_instance` for the first one that is not empty. The
/// `limit` counts from `started`.
async fn wait_for_first(
    current: &mut watch::Receiver<Instances>,
    needs_instance: bool,
    started: Instant,
    limit: Duration,
) -> anyhow::Result<Vec<Instance>> {
    let is_ready =
        |found: &Instances| found.as_ref().is_some_and(|f| !(needs_instance && f.is_empty()));
    let remaining = limit.saturating_sub(started.elapsed());
    let found = timeout(remaining, current.wait_for(is_ready)).await.map_err(|_| {
        let limit = Millis::from(limit);
        timed_out(format!("found no BOUND instance within --timeout {limit}"))
    })?;
    Ok(found?.clone().unwrap_or_default())
}

/// Keeps instances in the list after a restore. The backup lacks those that were started after it,
/// although they still run.
#[derive(Default)]
struct RestoreGrace {
    /// The revision of the last list, and its instances.
    last: (Revision, Vec<Instance>),
    /// The instances from before the restore that the new cluster has not listed yet, and when they
    /// expire.
    missing: Option<(Vec<Instance>, Instant)>,
}

impl RestoreGrace {
    /// Adds the missing instances to those that the cluster has at a revision. They replace
    /// instances with the same name.
    fn complete(&mut self, revision: Revision, found: Vec<Instance>) -> Vec<Instance> {
        if revision.is_restored_since(self.last.0) {
            self.missing = Some((self.last.1.clone(), Instant::now() + RESTORE_GRACE));
        }
        self.missing.take_if(|(_, until)| *until <= Instant::now());

        let mut all: BTreeMap<_, _> =
            found.into_iter().map(|instance| (instance.name.clone(), instance)).collect();
        if let Some((missing, _)) = &mut self.missing {
            missing.retain(|old| all.get(&old.name).is_none_or(|new| new.endpoint != old.endpoint));
            all.extend(missing.iter().map(|old| (old.name.clone(), old.clone())));
        }

        self.last = (revision, all.into_values().collect());
        self.last.1.clone()
    }
}

/// Publishes each change of the instances, and retries after errors. Returns only if the flags or
/// the credentials seem to be wrong: the cluster refuses the first listing, or without `wait`, that
/// listing has only the servers of other owners.
///
/// Later, the list becomes empty with the caller's last server. Its ports may go to other owners.
async fn publish(
    client: &Client,
    mut query: Query,
    wait: bool,
    to: &watch::Sender<Instances>,
) -> anyhow::Error {
    let mut copy = query.follow(client);
    let mut is_failing = false;
    let mut has_only_others = false;
    let mut grace = RestoreGrace::default();

    loop {
        let is_first = to.borrow().is_none();
        if let Err(error) = read_change(client, &mut query.owners, &mut copy, is_first).await {
            if is_first && !matches!(error.downcast_ref(), Some(ClientError::Unavailable { .. })) {
                return error;
            }
            if !std::mem::replace(&mut is_failing, true) {
                output::note(&format!("cannot read the instances; retrying: {error}"));
            }
            sleep(RETRY_DELAY).await;
            continue;
        }
        if std::mem::take(&mut is_failing) {
            output::note("the cluster responds again");
        }

        let others = query.describe_other_owners(&copy);
        match &others {
            Some(others) if is_first && !wait => return not_found(others),
            Some(others) if !has_only_others => output::note(others),
            _ => {}
        }
        has_only_others = others.is_some();

        let found = Some(grace.complete(Revision(copy.revision()), query.instances(&copy)));
        if *to.borrow() != found {
            to.send_replace(found);
        }
    }
}

/// Waits for the first listing, or for a change of the allocations or of the caller's team.
async fn read_change(
    client: &Client,
    owners: &mut Owners,
    copy: &mut Follow,
    is_first: bool,
) -> anyhow::Result<()> {
    owners.identify(client).await?;
    tokio::select! {
        update = copy.next() => drop(update?),
        () = owners.follow_team(client), if !is_first => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use portwarden_table::RESTORE_GAP;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_includes_the_wait_for_up() {
        let (_publisher, mut current) = watch::channel(None);
        let (started, limit) = (Instant::now(), Duration::from_secs(10));
        tokio::time::advance(Duration::from_secs(7)).await;
        let error = wait_for_first(&mut current, true, started, limit).await.unwrap_err();
        assert!(error.to_string().contains("within --timeout 10s"), "{error}");
        assert_eq!(started.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn instances_that_a_backup_lacks_stay_until_they_return_or_expire() {
        let mut grace = RestoreGrace::default();
        // The first letter of an endpoint is the name of its instance.
        let mut list = |revision, endpoints: &str| {
            let instance = |at: &str| Instance {
                name: at[..1].into(),
                endpoint: at.into(),
                ..Instance::default()
            };
            let found = endpoints.split_whitespace().map(instance).collect();
            grace
                .complete(Revision(revision), found)
                .iter()
                .map(|instance| &instance.endpoint)
                .join(" ")
        };
        assert_eq!(list(8, "a2 b1 c1 d1"), "a2 b1 c1 d1");
        assert_eq!(list(9, "a2 b1 c1"), "a2 b1 c1");
        assert_eq!(list(RESTORE_GAP, "a1"), "a2 b1 c1");
        assert_eq!(list(RESTORE_GAP + 1, "a2 b1 e1"), "a2 b1 c1 e1");
        assert_eq!(list(RESTORE_GAP + 2, "a2"), "a2 c1", "b has returned, and then ended");
        tokio::time::advance(RESTORE_GRACE).await;
        assert_eq!(list(RESTORE_GAP + 2, "a2"), "a2");
    }
}
