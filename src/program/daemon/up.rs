//! The preset `up`: runs portwarden on one machine, or on several that form a cluster.
//!
//! The process contains a node and the agent of this host. They are the same as those of `serve`
//! and `agent`. The command also writes `client.toml`, so that other commands need no flags either.
//!
//! The first machine bootstraps a cluster. It listens on loopback, or with `--address` on a real
//! address, and always uses TLS (`src/node/server/authority/credentials.rs`). Local users connect
//! to a Unix socket instead (`up/socket.rs`).
//!
//! Further machines join it with a join token (`join.rs`). With a token for workers, they run no
//! node (`up/worker.rs`). Later starts need no flags, because the data directory has their settings
//! (`up_toml.rs`).
//!
//! The data directory is locked while the process runs. So a second `up` finds the first one, and
//! `down` finds the process to stop. A start after a crash continues with the same data.

mod accounts;
mod client_toml;
mod install;
mod machine;
mod options;
mod socket;
mod unit;
mod worker;

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use portwarden_agent::AgentError;
use portwarden_client::Client;
use portwarden_probes::gpus::NoGpus;
use portwarden_probes::probe::describe_owner;
use portwarden_probes::{Host as _, Linux, boot_id};
use portwarden_proto::v1;
use portwarden_raft::Backup;
use portwarden_server::Node;
use portwarden_storage::{DataDir, secure_dir};
use portwarden_util::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

pub use self::install::Installed;
pub use self::machine::default_ranges;
use self::machine::{Machine, Started};
pub use self::options::Options;
use self::socket::{LocalSocket, OwnNode};
use crate::backup_files::read_backup;
use crate::client_config::ClientConfig;
use crate::error::{MachineError, conflict};
use crate::node::{Running, until_stopped};
use crate::optional::{IO_TIMEOUT, access_within};
use crate::parse::InitialCluster;
use crate::paths;
use crate::restore::{Created, NewCluster, check_cluster_is_down};
use crate::service::{notify_ready, stop_signals};
use crate::settings::{PORTS, Settings};
use crate::up_toml::UpToml;

const CHECK_PAUSE: Duration = Duration::from_millis(50);
/// The longest pause between two checks whether the worker is ready.
const READY_CHECK_PAUSE: Duration = Duration::from_secs(2);
const MEMBERS_CHECK_EVERY: Duration = Duration::from_secs(5);
/// After this time, `up` mentions a possible reason why it is not ready.
const SLOW_START: Duration = Duration::from_secs(10);
/// Number of checks whether another process has started at the same time.
const HOLDER_CHECKS: u32 = 10;

/// A result of `up` that its user should see.
pub enum Event<'a> {
    /// Another `up` has the same data directory. This is no error, because portwarden runs as
    /// requested.
    AlreadyRuns {
        pid: u32,
        data_dir: &'a Path,
    },
    /// An `up` with other data runs, usually for another user. A machine needs only one. Commands
    /// reach it once the stale `client.toml` of this user is deleted.
    RunsForAnother {
        socket: &'a Path,
        stale_config: Option<PathBuf>,
    },
    Restored(Created),
    Installed(Installed),
    Ready(Ready<'a>),
}

/// A machine whose users can allocate now.
pub struct Ready<'a> {
    pub worker: &'a v1::Worker,
    pub host: &'a str,
    pub has_node: bool,
    pub data_dir: &'a Path,
    pub config: &'a ClientConfig,
    pub config_path: &'a Path,
}

pub type Report<'a> = &'a dyn Fn(Event<'_>) -> anyhow::Result<()>;

/// Returns the ports of the node that `up` runs for this user, or else the default ones.
pub fn node_ports() -> [u16; 3] {
    let stored = paths::data_dir().and_then(|data_dir| UpToml::load(&data_dir));
    stored.ok().and_then(|stored| stored.ports).unwrap_or(PORTS)
}

/// Runs the machine until it is stopped. Returns earlier if it runs already, or was installed as a
/// service.
pub fn run<'a>(settings: &'a Settings, options: &'a Options, report: Report<'a>) -> Running<'a> {
    Box::pin(start(settings, options, report))
}

async fn start(settings: &Settings, options: &Options, report: Report<'_>) -> anyhow::Result<()> {
    let data_dir = &settings.data_dir.clone().map_or_else(paths::data_dir, Ok)?;
    settings.logging.start("warn,openraft=error")?;
    if options.install {
        install::check_possible(options)?;
    }

    if let Some(pid) = DataDir::holder(data_dir) {
        secure_dir(data_dir)?;
        if options.differ_from(&UpToml::load(data_dir)?) {
            return Err(conflict(format!(
                "portwarden is already running with other settings (process {pid}): first run \
                 `portwarden down`"
            )));
        }
        if options.install && !install::is_done(options).await? {
            return Err(conflict(format!(
                "--install: portwarden is already running (process {pid}), but with other settings \
                 or not as an enabled service: first run `portwarden down`"
            )));
        }
        return report(Event::AlreadyRuns { pid, data_dir });
    }

    let socket_path = std::path::absolute(paths::socket(options.client_config.as_deref()))?;
    // Any user can create a socket that `find_socket` finds, and that must not keep root from
    // starting.
    let find_other = || options.client_config.is_none().then(paths::find_socket).flatten();
    if paths::is_running(&socket_path) {
        return report(runs_for_another(&socket_path, options)?);
    }
    if !paths::is_root()
        && let Some(socket) = find_other()
    {
        return report(runs_for_another(&socket, options)?);
    }

    // A backup that is refused must leave no data directory behind.
    let backup = options.restore.as_deref().map(read_backup).transpose()?;

    options.enforcement.remember_hosts();
    let machine = Machine::new(settings, options, data_dir)?;
    let config_path =
        options.client_config.clone().or_else(|| paths::client_configs().into_iter().next());
    let config_path = config_path.unwrap_or_default();
    match backup {
        Some(backup) => report(Event::Restored(restore(&backup, options, &machine).await?))?,
        None => machine.check_earlier_cluster(&config_path)?,
    }

    if options.install {
        return report(Event::Installed(install::run(&machine, options).await?));
    }

    let started = match machine.start(options).await {
        Ok(Some(started)) => started,
        Ok(None) => return Ok(()),
        Err(error) => {
            let other = if is_port_in_use(&error) { find_other() } else { None };
            return match (wait_for_holder(data_dir).await, other) {
                (Some(pid), _) => report(Event::AlreadyRuns { pid, data_dir }),
                (None, Some(socket)) => report(runs_for_another(&socket, options)?),
                (None, None) => Err(name_port_owner(error, &machine)),
            };
        }
    };

    let client = machine.client()?;
    let own = machine.own_node(&started);
    let scope = options.enforcement.enforce;
    let dir = Some(machine.data_dir.clone());
    let agent = machine.agent(&client)?.enforcing(scope, dir, machine.ports().into());
    let agent = agent.map_err(machine::agent_error)?.run(stop_signals(1)?);

    // No other machine can reach a node on loopback.
    let only_node = match &own {
        Some(own) if machine.address().is_none() => Some(own.node.clone()),
        _ => None,
    };
    let worker = machine.worker().parse()?;
    let boot_id = boot_id()?;
    let agent = async {
        if let Some(node) = only_node
            && let Err(error) = node.lose_earlier_boot(worker, &boot_id).await
        {
            warn!(%error, "cannot check for a reboot, so the worker may be ready later");
        }
        agent.await
    };

    let serving = serve_users(&machine, own, &client, &socket_path, &config_path, report);
    tokio::select! {
        ended = run_until_stopped(started, &machine, &client) => ended,
        failed = agent_failure(agent) => Err(failed),
        Err(failed) = serving => Err(failed),
    }
}

/// Makes this machine the first one of a new cluster, with the table and the history of a backup.
///
/// The start that follows creates a new CA, so no machine and no certificate of the old cluster has
/// access.
async fn restore(backup: &Backup, options: &Options, machine: &Machine) -> anyhow::Result<Created> {
    // If the command is repeated, the members of the restored cluster answer. The error below fits
    // that case.
    if options.replace && !options.force && !DataDir::has_cluster(&machine.data_dir) {
        check_cluster_is_down(backup, None).await?;
    }

    let [_, peer, _] = machine.addresses();
    let initial_cluster = InitialCluster([(1, peer)].into());
    let cluster = NewCluster { data_dir: machine.data_dir.clone(), id: 1, initial_cluster };
    cluster.restore(backup, options.replace).map_err(|error| match error.downcast_ref() {
        Some(MachineError::Conflict(_)) => conflict(format!(
            "--restore: {dir} is not empty. If it has the restored cluster already, omit \
             --restore. Otherwise move it away first: mv {dir} {dir}.old",
            dir = machine.data_dir.display()
        )),
        _ => error,
    })
}

/// Serves the socket, and writes `client.toml`.
///
/// At the first start, both appear only once the worker exists, and the file comes first. Commands
/// that have started earlier rely on this (`wait_for_up` in `src/program/cli/globals.rs`).
async fn serve_users(
    machine: &Machine,
    own: Option<OwnNode>,
    client: &Client,
    socket: &Path,
    config_path: &Path,
    report: Report<'_>,
) -> anyhow::Result<!> {
    if machine.is_name_tentative() {
        wait_for_worker(client, machine, &[]).await?;
        // A full disk must not stop the machine.
        if let Err(error) = machine.keep_name() {
            warn!("cannot store the name of the worker for later starts: {error:#}");
        }
    }

    let worker = Some(machine.worker());
    let path = Some(socket.into());
    let local = ClientConfig { socket: path, worker, ..ClientConfig::default() };
    let first = machine.client_config(local.clone(), &[]);
    let store_if_missing = move |path: &Path| {
        if client_toml::last_written(path).is_none() {
            store(&first, path);
        }
    };
    let config_hangs = access_within(IO_TIMEOUT, config_path, store_if_missing).is_none();

    // The system-wide `client.toml` takes precedence over the search for an ordinary user's socket.
    let shared = paths::client_configs().into_iter().skip(1).find(|path| path.exists());
    if let Some(shared) = shared
        && socket == paths::socket(None)
    {
        warn!(
            file = %shared.display(),
            "other users find this socket only after root has deleted this file"
        );
    }

    let socket = LocalSocket::bind(socket, &machine.worker())?;
    let node = own.as_ref().map(|own| own.node.clone());
    let mut tasks = socket.serve(own, client.clone(), machine.client_tls()?);
    // `systemctl start` must not wait for a quorum, because the other machines may be started after
    // it.
    notify_ready();

    let announce = async {
        use v1::WorkerPhase::{Lost, Unverified};
        let worker = wait_for_worker(client, machine, &[Lost, Unverified]).await?;
        while portwarden_enforce::is_pending(&worker.name)? {
            sleep(CHECK_PAUSE).await;
        }

        let config = machine.client_config(local, &client.members().await.unwrap_or_default());
        if !config_hangs {
            let config = config.clone();
            access_within(IO_TIMEOUT, config_path, move |path| store(&config, path));
        }

        let host = machine.host();
        let has_node = !machine.is_worker();
        let data_dir = &*machine.data_dir;
        report(Event::Ready(Ready {
            worker: &worker,
            host,
            has_node,
            data_dir,
            config: &config,
            config_path,
        }))?;
        follow_members(client, node, machine, config, config_path).await
    };

    tokio::select! {
        failed = announce => failed,
        Some(Err(panicked)) = tasks.join_next() => Err(panicked.into()),
    }
}

/// Returns after SIGTERM or SIGINT, or once the machine was removed from its cluster.
async fn run_until_stopped(
    started: Started,
    machine: &Machine,
    client: &Client,
) -> anyhow::Result<()> {
    match started {
        Started::Node(server) => until_stopped(vec![server], None).await,
        Started::Worker(_locked) => tokio::select! {
            () = stop_signals(1)? => Ok(()),
            refused = worker::maintain(machine, client) => Err(refused),
        },
    }
}

/// Fails if the command has settings, because the `up` that runs already would not follow them.
fn runs_for_another<'a>(socket: &'a Path, options: &Options) -> anyhow::Result<Event<'a>> {
    if options.install || options.differ_from(&UpToml::default()) {
        return Err(conflict(format!(
            "portwarden is already running, with the socket {}: to change its settings, its user \
             must first run `portwarden down`",
            socket.display()
        )));
    }
    // The file of an earlier `up` of this user would lead all commands to another socket.
    let own = paths::client_configs().into_iter().next().unwrap_or_default();
    let is_stale = client_toml::last_written(&own)
        .is_some_and(|config| config.socket.is_none() || config.is_socket_down());
    Ok(Event::RunsForAnother { socket, stale_config: is_stale.then_some(own) })
}

/// Returns the process that has the data directory open. Another `up` that has started at the same
/// time opens its ports first, and the directory a moment later.
async fn wait_for_holder(data_dir: &Path) -> Option<u32> {
    for _ in 0..HOLDER_CHECKS {
        if let Some(pid) = DataDir::holder(data_dir).filter(|pid| *pid != std::process::id()) {
            return Some(pid);
        }
        sleep(CHECK_PAUSE).await;
    }
    None
}

fn is_port_in_use(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Adds the program that uses a port of the node to the error of a failed start.
fn name_port_owner(error: anyhow::Error, machine: &Machine) -> anyhow::Error {
    if !is_port_in_use(&error) {
        return error;
    }
    let owner = machine.ports().into_iter().map(describe_owner).find(|owner| !owner.is_empty());
    conflict(format!(
        "{error}{}; stop that program first, or choose other ports with --listen, --listen-peer \
         and --listen-http",
        owner.unwrap_or_default()
    ))
}

/// Runs the agent. Returns only if it cannot work on this host.
///
/// If somebody removes the worker, or moves it to another machine, the rest continues without the
/// agent.
async fn agent_failure(agent: impl Future<Output = Result<(), AgentError>>) -> anyhow::Error {
    match agent.await {
        Ok(()) => {}
        Err(why @ (AgentError::Removed { .. } | AgentError::Taken { .. })) => {
            error!("this host is no longer a worker, and its agent has stopped: {why}");
        }
        Err(why) => return machine::agent_error(why),
    }
    pending().await
}

/// Waits until the agent has registered this host, with its `--address`, and the worker has none of
/// these phases.
async fn wait_for_worker(
    client: &Client,
    machine: &Machine,
    excluded: &[v1::WorkerPhase],
) -> anyhow::Result<v1::Worker> {
    let name = &machine.worker();
    let here = Linux::new(Box::new(NoGpus)).identity()?;

    let started = Instant::now();
    let mut warn_at = Some(started + SLOW_START);
    loop {
        let found = client.worker_get(name, None).await.ok().and_then(|answer| answer.worker);
        if warn_at.take_if(|at| Instant::now() > *at).is_some() {
            warn!("portwarden cannot be used yet: {}", why_not_ready(name, found.as_ref()));
        }

        let is_ready = |worker: &v1::Worker| {
            let is_here = |spec: &v1::WorkerSpec| {
                spec.identity.as_ref() == Some(&here)
                    && machine.address().is_none_or(|address| spec.address == address)
            };
            worker.spec.as_ref().is_some_and(is_here) && !excluded.contains(&worker.phase())
        };
        if let Some(worker) = found.filter(is_ready) {
            return Ok(worker);
        }

        // Machines that start together must not overload the nodes for which they wait.
        sleep((started.elapsed() / 4).clamp(CHECK_PAUSE, READY_CHECK_PAUSE)).await;
    }
}

fn why_not_ready(name: &str, worker: Option<&v1::Worker>) -> String {
    match worker.map(v1::Worker::phase) {
        Some(v1::WorkerPhase::Unverified) => format!(
            "worker {name} is UNVERIFIED after the restore, because a GPU has a process without an \
             allocation, or no driver reports its processes; adopt what runs there, then run \
             `portwarden worker verify {name}`"
        ),
        _ => "either an earlier warning has the reason, or too few machines of the cluster run"
            .into(),
    }
}

/// Keeps the members in `client.toml` up to date, so that the commands on this machine find the
/// others if its own node fails. Leaves the file alone once somebody else has replaced it.
///
/// A machine with a node writes each change at once. If it loses its data directory, only this file
/// keeps it from bootstrapping a second cluster ([`Machine::check_earlier_cluster`]).
async fn follow_members(
    client: &Client,
    node: Option<Node>,
    machine: &Machine,
    mut written: ClientConfig,
    path: &Path,
) -> anyhow::Result<!> {
    loop {
        if let Some(node) = &node {
            let changed = node.membership_changed();
            written = update_members(machine, written, &node.membership().members, path).await?;
            changed.await;
        } else {
            sleep(MEMBERS_CHECK_EVERY).await;
            let Ok(members) = client.member_endpoints().await else { continue };
            written = update_members(machine, written, &members, path).await?;
        }
    }
}

/// Writes the members to `client.toml` if it still has the record of `written`. Returns the
/// settings that this process has written last.
async fn update_members(
    machine: &Machine,
    written: ClientConfig,
    members: &[v1::Member],
    path: &Path,
) -> anyhow::Result<ClientConfig> {
    let config = machine.client_config(written.clone(), members);
    if config == written {
        return Ok(written);
    }

    // A file that hangs must not block the agent and the socket, which run on this thread.
    let path = path.to_path_buf();
    let update = move || {
        if client_toml::last_written(&path).as_ref() != Some(&written) {
            return written;
        }
        store(&config, &path);
        config
    };
    Ok(spawn_blocking(update).await?)
}

/// Writes `client.toml`.
fn store(config: &ClientConfig, path: &Path) {
    let shown = path.display();
    match client_toml::store(config, path) {
        Ok(None) => {}
        Ok(Some(old)) => warn!("replaced {shown}; the earlier file is {}", old.display()),
        Err(error) => warn!(
            "cannot write {shown}, from which all commands take their defaults: {error}; pass \
             another path to all of them with --client-config or PORTWARDEN_CLIENT_CONFIG"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unverified_worker_is_explained_with_its_remedy() {
        let worker = v1::Worker { phase: v1::WorkerPhase::Unverified.into(), ..Default::default() };
        assert!(why_not_ready("w", Some(&worker)).contains("`portwarden worker verify w`"));
        assert!(why_not_ready("w", None).contains("too few machines"));
    }
}
