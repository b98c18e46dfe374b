//! Supervises a program that may be the client of a container engine.
//!
//! `docker run` asks a daemon to start the container. Neither the container nor the proxy that
//! publishes its ports descends from `docker run` (field failure moby-4469), and the container
//! survives when its client is killed. So if a job names its container, `run` watches the container
//! instead of the client's processes:
//!
//! - A socket belongs to the program if its process is in the cgroup of the container.
//! - The allocation is released only after the container has ended. If the engine cannot be asked,
//!   the container may still run, so `run` keeps the allocation and asks again.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::TryFutureExt as _;
use portwarden_enforce::{Action, CONTAINER_CGROUPS_MAX, cgroup_root, client};
use portwarden_probes::cgroups::dirs_of;
use portwarden_probes::memory::descendants;
use portwarden_probes::{
    GONE, Host, Process, Processes, SampleRequest, absent_if, liveness_of, sees_other_users,
    signal_contained,
};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_table::limits::{CONTAINER_ID_MAX_BYTES, CONTAINER_ID_MIN_BYTES};
use portwarden_util::{RepeatedWarning, spawn_blocking};
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::child::{Child, ChildEvent, Program, start};
use crate::engine_calls::{self, ENGINES};
use crate::signals::{Received, TERMINATING};

/// Shortest and longest pause between two checks of a container whose client has ended.
const CHECK_PAUSE_MIN: Duration = Duration::from_millis(5);
const CHECK_PAUSE_MAX: Duration = Duration::from_millis(500);
/// The first pause between two searches for the cgroups of a container. It then grows by 1 % each
/// time.
const SHARE_PAUSE_MIN: Duration = Duration::from_millis(10);
/// Longest wait for the output of `inspect`, which hangs together with the daemon of its engine.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);
const CIDFILE: &str = "cid";
/// These engines name the cgroup of a container by its id, after one of these prefixes.
const CGROUP_PREFIXES: [&str; 4] = ["", "docker-", "libpod-", "nerdctl-"];
/// The errors of these engines for a container that does not exist, in lower case.
const NOT_FOUND: [&str; 2] = ["no such container", "no such object"];

/// How to find the container of a job.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ContainerSource {
    /// The program writes the id to the file that `{cidfile}` in its arguments names.
    Cidfile,
    /// The container has this name or id.
    Container(String),
    /// Instead of a container, all processes in this cgroup.
    Cgroup(String),
}

/// Finds the container of one start of the program.
#[derive(Clone)]
struct ContainerLookup {
    how: ContainerSource,
    /// The command line of the container engine.
    engine: OsString,
    /// The directory of [`CIDFILE`]. It is removed when the last clone is dropped.
    dir: Arc<TempDir>,
}

impl ContainerLookup {
    /// Gives the cgroups of the container the rights of its job, as soon as they appear. A runtime
    /// creates them before it starts the container's program, but may add one below the first, or
    /// restart the container.
    async fn share(self, held: v1::Allocation) -> io::Result<()> {
        let container = loop {
            let lookup = self.clone();
            let started = Instant::now();
            match spawn_blocking(move || lookup.find()).await? {
                Ok(Some(container)) => break container,
                // An `inspect` costs much more than the read of a file.
                _ => sleep(SHARE_PAUSE_MIN.max(started.elapsed())).await,
            }
        };

        let mut shared = Vec::new();
        let mut pause = SHARE_PAUSE_MIN;
        loop {
            let dirs = dirs_of(cgroup_root()?, &container).into_iter();
            let dirs = dirs.filter(|dir| is_genuine(dir, &container)).flat_map(fs::metadata);
            let found: Vec<_> = dirs.map(|dir| dir.ino()).take(CONTAINER_CGROUPS_MAX).collect();
            if found != shared {
                client::request(&held, Action::Share(found.clone())).await?;
                shared = found;
                pause = SHARE_PAUSE_MIN;
            }

            sleep(pause).await;
            pause = pause.mul_f32(1.01).min(CHECK_PAUSE_MAX);
        }
    }

    /// Returns `None` while the container does not exist.
    fn find(&self) -> io::Result<Option<Handle>> {
        match &self.how {
            ContainerSource::Cidfile => {
                let id = absent_if(&[GONE], fs::read_to_string(self.dir.path().join(CIDFILE)))?;
                Ok(id.as_deref().and_then(container))
            }
            ContainerSource::Cgroup(path) => Ok(Some(Handle::Cgroup(path.clone()))),
            ContainerSource::Container(id) if container(id).is_some() => Ok(container(id)),
            ContainerSource::Container(name) => inspect(&self.engine, name).map_err(|error| {
                io::Error::other(format!("`{} inspect {name}`: {error}", self.engine.display()))
            }),
        }
    }
}

/// Whether an engine of root or of this user has named a cgroup of the container. Other users can
/// imitate that:
///
/// - They can choose the end of a name that root assigns, as in `jupyter-bob-ID.service`.
/// - They can choose any name in a delegated subtree. The owner of its top counts, because the
///   directories below can belong to subordinate ids, or to root.
fn is_genuine(cgroup: &Path, container: &Handle) -> bool {
    let has = |prefix, id| cgroup.to_string_lossy().contains(&format!("/{prefix}{id}"));
    if let Handle::Container(id) = container
        && !CGROUP_PREFIXES.iter().any(|prefix| has(prefix, id))
    {
        return false;
    }

    let owners =
        cgroup.ancestors().skip(1).map(|dir| fs::metadata(dir).map(|metadata| metadata.uid()));
    let top = owners.filter(|owner| !matches!(owner, Ok(0))).last();
    top.is_none_or(|owner| owner.is_ok_and(|uid| uid == geteuid().as_raw()))
}

/// Asks an engine for the container with this name. Only the output counts: the supervisor reaps
/// all children of this process, so the exit status is not available here.
fn inspect(engine: &OsStr, name: &str) -> io::Result<Option<Handle>> {
    // Unlike a pipe, a socket has a timeout.
    let (reader, writer) = UnixStream::pair()?;
    reader.set_read_timeout(Some(INSPECT_TIMEOUT))?;
    let mut process = Command::new(engine)
        .args(["inspect", "--type", "container", "--format", "{{.Id}}", name])
        .stdin(Stdio::null())
        .stdout(OwnedFd::from(writer.try_clone()?))
        .stderr(OwnedFd::from(writer))
        .spawn()?;
    let Ok(output) = io::read_to_string(reader) else {
        process.kill()?;
        return Err(io::Error::other(format!("no response within {INSPECT_TIMEOUT:?}")));
    };
    inspected(&output)
}

/// Parses the output and the errors of `inspect`.
fn inspected(output: &str) -> io::Result<Option<Handle>> {
    let found = output.lines().find_map(container);
    let is_answer =
        found.is_some() || NOT_FOUND.iter().any(|phrase| output.to_lowercase().contains(phrase));
    if is_answer { Ok(found) } else { Err(io::Error::other(format!("{:?}", output.trim()))) }
}

/// A handle to the container with this id; `None` if the text is not a full or shortened id.
fn container(id: &str) -> Option<Handle> {
    let id = id.trim();
    let is_id = (CONTAINER_ID_MIN_BYTES..=CONTAINER_ID_MAX_BYTES).contains(&id.len())
        && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| Handle::Container(id.into()))
}

/// The engine that can look up a container: the one that the command calls, else Docker.
fn engine(program: &OsStr, args: &[OsString]) -> OsString {
    let command = [program].into_iter().chain(args.iter().map(OsString::as_os_str));
    let call = engine_calls::in_command(command).into_iter().next();
    call.map_or_else(|| ENGINES[0].into(), |call| call.engine.into())
}

/// With `hidepid`, a process that has changed its user appears only among its parent's children.
fn may_have_hidden_descendant(all: &Processes) -> bool {
    let are_visible =
        |pids: BTreeSet<u32>| !pids.is_empty() && all.select(&pids).count() == pids.len();
    !sees_other_users() && !descendants(std::process::id()).is_ok_and(are_visible)
}

/// A running program, and its container if it has one.
pub struct Running {
    /// The processes that were started, without the container.
    pub process: Child,
    host: Arc<dyn Host>,
    lookup: Option<ContainerLookup>,
    found: Option<Handle>,
    /// The program has ended, but its container is still running.
    container_outlives: bool,
    /// The last signal that requested termination. The client of an engine may end without
    /// forwarding it, so it may have to be sent to the container.
    termination_signal: Option<Signal>,
    /// The engine was asked to kill the container.
    has_asked_engine: bool,
    check_failure: RepeatedWarning,
    /// The task of [`Running::sharing`], which ends when this is dropped.
    sharing: JoinSet<io::Result<()>>,
}

impl Running {
    /// Starts a program. `program` builds it from the path for `{cidfile}`, if the job has a
    /// container.
    pub fn start(
        host: Arc<dyn Host>,
        how: Option<ContainerSource>,
        program: impl FnOnce(Option<&Path>) -> io::Result<Program>,
    ) -> io::Result<Running> {
        // A user who can write the file could make `run` kill any container.
        let private = fs::Permissions::from_mode(0o700);
        let create = || tempfile::Builder::new().permissions(private).tempdir().map(Arc::new);
        let dir = how.is_some().then(create).transpose()?;

        let program = program(dir.as_ref().map(|dir| dir.path().join(CIDFILE)).as_deref())?;
        let engine = engine(&program.path, &program.args);
        Ok(Running {
            process: start(program)?,
            host,
            lookup: how.zip(dir).map(|(how, dir)| ContainerLookup { how, engine, dir }),
            found: None,
            container_outlives: false,
            termination_signal: None,
            has_asked_engine: false,
            check_failure: RepeatedWarning::default(),
            sharing: JoinSet::new(),
        })
    }

    /// Lets the container use the grant on an enforced machine, whichever user it runs as.
    pub fn sharing(mut self, held: &v1::Allocation) -> Running {
        if let Some(lookup) = self.lookup.clone() {
            self.sharing.spawn(lookup.share(held.clone()).inspect_err(|error| warn!("{error}")));
        }
        self
    }

    /// Whether the job names a container.
    pub fn is_contained(&self) -> bool {
        self.lookup.is_some()
    }

    /// Returns the container if the job names one and it exists. The search is repeated with each
    /// call until it has succeeded.
    pub async fn find(&mut self) -> io::Result<Option<Handle>> {
        if let (None, Some(lookup)) = (&self.found, self.lookup.clone()) {
            self.found =
                spawn_blocking(move || lookup.find()).await.map_err(io::Error::other)??;
        }
        Ok(self.found.clone())
    }

    /// Whether the container has a process; `None` if its cgroup is not visible to this process.
    async fn container_lives(&mut self) -> io::Result<Option<bool>> {
        let Some(handle) = self.find().await? else { return Ok(Some(false)) };
        let host = self.host.clone();
        let wanted = SampleRequest { ports: vec![], handles: vec![handle] };
        let seen = spawn_blocking(move || host.look(&wanted)).await.map_err(io::Error::other)??;
        Ok(seen.alive.first().copied().flatten())
    }

    /// Returns the exit code if the program and its container have certainly ended by now.
    pub async fn finished_with(&mut self) -> Option<u8> {
        self.process.reap();
        let code = self.process.exit_code()?;
        matches!(self.container_lives().await, Ok(Some(false))).then_some(code)
    }

    /// A handle by which the worker's agent can check whether the program is alive, or a text that
    /// says why there is none.
    pub fn liveness(&self) -> Result<v1::Liveness, String> {
        let program = || Handle::Process(self.process.handle);
        liveness_of(self.found.clone().unwrap_or_else(program))
    }

    /// Waits until the program is suspended, or until it and its container have ended. Cancel-safe.
    ///
    /// The wait continues after a failed check, unless the job has to end anyway: it was asked to,
    /// or the program has failed before its container was found.
    pub async fn next_event(&mut self) -> ChildEvent {
        let event = self.process.next_event().await;
        if let ChildEvent::Ended(code) = event {
            let is_ending =
                self.termination_signal.is_some() || (code != 0 && self.found.is_none());
            let counts = |lives: &io::Result<_>| match lives {
                Ok(lives) => *lives == Some(true),
                Err(_) => !is_ending,
            };
            self.wait_for_container(counts).await;
        }
        event
    }

    /// Waits until no process of the program or of its container can be running. Cancel-safe.
    pub async fn wait_until_all_ended(&mut self) {
        // The `inspect` commands of this task would count as processes of the program.
        self.sharing.abort_all();
        self.process.wait_until_all_ended().await;
        self.wait_for_container(|lives| !matches!(lives, Ok(Some(false)))).await;
    }

    /// Waits for a container whose client has ended, while `counts` accepts the result of
    /// `container_lives`.
    async fn wait_for_container(&mut self, counts: impl Fn(&io::Result<Option<bool>>) -> bool) {
        let mut pause = CHECK_PAUSE_MIN;
        while let Some(lives) = Some(self.container_lives().await).filter(&counts) {
            if let Some(container) = &self.found
                && let Some(signal) = self.termination_signal.take()
            {
                signal_contained(container, signal);
            } else if let Err(error) = lives {
                let kept = "the allocation is kept, because its container may be running";
                self.check_failure.warn(&format!("{kept}: {error}"));
            } else if !self.container_outlives {
                warn!("the program has ended; its container is still running and keeps the ports");
            }
            self.container_outlives = true;
            sleep(pause).await;
            pause = (pause * 2).min(CHECK_PAUSE_MAX);
        }
        self.container_outlives = false;
    }

    /// Asks the engine to kill the container, because its processes usually belong to another user.
    fn kill_through_engine(&mut self) {
        if let (Some(lookup), Some(Handle::Container(id))) = (&self.lookup, &self.found) {
            self.has_asked_engine = true;
            let mut kill = Command::new(&lookup.engine);
            kill.args(["kill", id]).stdout(Stdio::null()).stderr(Stdio::null());
            if let Err(error) = kill.spawn() {
                warn!("cannot start `{} kill`: {error}", lookup.engine.display());
            }
        }
    }

    /// Forwards a signal to the program. The client of an engine forwards it to the container. If
    /// the client ends and the container does not, a termination signal is repeated to the
    /// container.
    pub fn forward(&mut self, received: Received) {
        if TERMINATING.contains(&received.signal) {
            self.termination_signal = Some(received.signal);
        }
        self.process.forward(received);
    }

    /// Sends SIGTERM as [`Child::terminate`] does, and later to the container.
    pub fn terminate(&mut self, grace: Duration) -> bool {
        self.termination_signal = Some(Signal::TERM);
        self.process.terminate(grace)
    }

    /// Sends SIGKILL to all processes of the program, and later to the container.
    pub fn kill(&mut self) {
        self.termination_signal = Some(Signal::KILL);
        // Once the engine was asked, another signal would end its `kill` command.
        if !self.has_asked_engine {
            self.process.signal_all(Signal::KILL);
            self.kill_through_engine();
        }
    }

    /// Whether the program may have sockets whose owners this user cannot see. The processes of an
    /// engine usually belong to root.
    pub fn hides_sockets(&self, all: &Processes) -> bool {
        (self.is_contained() && !geteuid().is_root()) || self.process.hides_sockets(all)
    }

    /// Whether the program may have a socket of another user. Root's may be the port proxy of a
    /// container. A container can run as any user, even one that the job has not declared.
    pub fn may_listen_as(&self, uid: u32, all: &Processes) -> bool {
        let is_in_container =
            |process: &Process| process.uid == uid && !process.inner_pids.is_empty();
        let acts_as_other = |member: &Process| {
            member.uid != geteuid().as_raw()
                || ENGINES.iter().any(|engine| member.name.starts_with(engine))
        };

        uid == 0
            || self.is_contained()
            || all.iter().any(is_in_container)
            || self.process.members(all).any(acts_as_other)
            || may_have_hidden_descendant(all)
    }

    pub fn has_ended(&self) -> bool {
        self.process.has_ended() && !self.container_outlives
    }

    /// Whether a process is part of the program or of its container, or publishes the container's
    /// ports.
    pub fn has_started(&self, pid: u32, all: &Processes) -> bool {
        let in_container = |container| all.belongs(pid, container);
        self.process.has_started(pid, all) || self.found.as_ref().is_some_and(in_container)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hexadecimal_ids_are_container_ids() {
        let id = "0123456789abcdef".repeat(4);
        assert_eq!(container(&format!("{id}\n")), Some(Handle::Container(id.clone())));
        for other in ["", "web", "0123456789a", "0123456789AB", &format!("{id}0")] {
            assert_eq!(container(other), None, "{other}");
        }
    }

    #[test]
    fn container_is_absent_only_if_the_engine_says_so() {
        let found = inspected("WARNING: the config file is unreadable\n0123456789ab\n").unwrap();
        assert_eq!(found, Some(Handle::Container("0123456789ab".into())));
        for absent in ["\nError: No such container: web", "Error: no such object: \"web\""] {
            assert_eq!(inspected(absent).unwrap(), None, "{absent}");
        }
        for unknown in ["", "dial unix /run/docker.sock: connect: no such file or directory"] {
            assert!(inspected(unknown).is_err(), "{unknown}");
        }
        assert!(inspect(OsStr::new("/nowhere/docker"), "web").is_err());
    }

    #[test]
    fn container_is_looked_up_with_the_engine_of_the_command() {
        for (command, asked) in [
            ("/usr/bin/podman run", "/usr/bin/podman"),
            ("env A=b nerdctl start", "nerdctl"),
            ("./start.sh", "docker"),
        ] {
            let words: Vec<_> = command.split(' ').map(OsString::from).collect();
            assert_eq!(engine(&words[0], &words[1..]), asked);
        }
    }

    #[test]
    fn name_that_only_ends_with_the_id_is_an_imitation() {
        let names = ["/ab12", "/docker-ab12.scope", "/jupyter-docker-ab12.service"];
        let genuine =
            names.map(|name| is_genuine(Path::new(name), &Handle::Container("ab12".into())));
        assert_eq!(genuine, [true, true, false]);
    }
}
