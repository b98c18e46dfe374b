//! Makes a worker act on a submission, through `ssh` if it is another machine.
//!
//! 1. The [`Sender`] writes an [`Order`] into the directory of the submission.
//! 2. It runs `portwarden jobs --internal receive FILE` on the worker, which calls
//!    [`Order::receive`].
//! 3. That process starts `portwarden jobs --internal execute FILE` with the environment of the
//!    job.
//! 4. This one runs [`execute`](crate::execute()), which calls [`accept`] or fails. The sender
//!    reads until the output is closed.
//!
//! For a submitted job on its own machine, the sender takes step 3 itself, which saves a process.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::future::BoxFuture;
use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_user::Connection;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use tempfile::TempPath;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::logout::{LOGOUT_KILLS, account_name, kills_sessions, lingers};
use crate::files;
use crate::spec::Spec;
use crate::spec::context::{SUBMISSION_VARIABLE, detach, portable_variables};
use crate::spec::failover::{DirectoryId, Location};
use crate::store::host::is_on_machine;
use crate::store::submission::Submission;

const ORDER_TIMEOUT: Duration = Duration::from_secs(45);
const ACCEPTED: &str = "portwarden has accepted the order";
/// The exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;
/// These options override the user's configuration. A shared connection would end with the login
/// that has opened it.
const SSH_OPTIONS: &str = "BatchMode=yes StrictHostKeyChecking=yes ForwardAgent=no \
                           ControlPath=none ClearAllForwardings=yes RemoteCommand=none \
                           EscapeChar=none LogLevel=ERROR ConnectTimeout=10";
/// A key below the home directory that `ssh` tries if it exists. Its user need not change any other
/// key or setting for it.
const SSH_KEY: &str = ".ssh/portwarden";
const SSH_ADVICE: &str = "log in with `ssh` once to accept the host key; it must then work without \
                          a prompt (see ssh-copy-id), and for `submit` without an agent";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Action {
    /// Check everything that a start needs.
    Probe,
    /// Start a job in this allocation, if its record still has this version.
    Start { index: u32, version: u32, held: Box<v1::Allocation> },
    /// Call [`Submission::reap`].
    Reap,
    /// Start the standby scheduler of the machine, unless it runs.
    StandBy,
    /// Send this signal to the `run` of an attached job.
    Signal(i32),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    pub action: Action,
    pub worker: String,
    /// The order does not both come from the submitting machine and stay there.
    pub is_remote: bool,
    /// The connection of a successor on the machine of the receiver. It replaces all settings of
    /// the submitter, also those in the job's environment.
    pub connection: Option<Connection>,
    /// A file that the sender has created in the working directory.
    marker: Option<PathBuf>,
}

/// Delivers the orders of a scheduler, which passes its location unless it is on the submitting
/// machine. It is [`deliver`], except in the simulation.
pub type Courier = Box<
    dyn Fn(
        &Submission,
        &v1::Worker,
        Option<&Location>,
        Action,
    ) -> BoxFuture<'static, io::Result<()>>,
>;

pub fn deliver(
    submission: &Submission,
    worker: &v1::Worker,
    successor: Option<&Location>,
    action: Action,
) -> BoxFuture<'static, io::Result<()>> {
    let sender = match successor {
        Some(location) => Sender::of_successor(submission, worker, location),
        None => Ok(Sender::new(submission, worker)),
    };
    Box::pin(async move { sender?.send(action).await })
}

impl Action {
    pub(crate) fn needs_directory(&self) -> bool {
        matches!(self, Action::Probe | Action::Start { .. })
    }
}

/// Sends the orders of one submission to one worker.
#[derive(Clone)]
pub struct Sender {
    worker: String,
    /// The destinations that `ssh` tries. A worker on this machine has none.
    hosts: Vec<String>,
    dir: PathBuf,
    /// The working directory, if a marker in it would prove that of the receiver.
    working_dir: Option<PathBuf>,
    /// The connection of a successor whose orders stay on its machine.
    connection: Option<Connection>,
    is_attached: bool,
}

impl Sender {
    pub fn new(Submission { dir, spec, .. }: &Submission, worker: &v1::Worker) -> Sender {
        Sender {
            worker: worker.name.clone(),
            hosts: if spec.local.contains(&worker.name) { Vec::new() } else { hosts_of(worker) },
            dir: dir.clone(),
            working_dir: Some(spec.directory.clone()),
            connection: None,
            is_attached: spec.is_attached,
        }
    }

    /// Returns the sender on another machine than the submitting one.
    fn of_successor(
        submission: &Submission,
        worker: &v1::Worker,
        location: &Location,
    ) -> io::Result<Sender> {
        let spec = &submission.spec;
        let is_at_origin = spec.local.contains(&worker.name);
        let is_local = match is_on_machine(worker, &portwarden_run::host().identity()?) {
            Some(is_local) => is_local,
            // No receiver could check that its address leads to the submitting machine.
            None if is_at_origin => {
                let why = format!("it has no agent, so only {} can start jobs there", spec.origin);
                return Err(io::Error::other(why));
            }
            None => worker.name == location.worker,
        };

        // A marker proves nothing to its own sender. Without one, the receiver checks its directory
        // id.
        let is_proven_here = submission.has_proven_directory(&location.worker)?;
        let sends_marker = is_proven_here && worker.name != location.worker;
        Ok(Sender {
            hosts: if is_local { Vec::new() } else { hosts_of(worker) },
            working_dir: sends_marker.then(|| spec.directory.clone()),
            connection: is_local.then(|| location.connection.clone()),
            ..Sender::new(submission, worker)
        })
    }

    /// Sends an order, and keeps only the destination that has worked. After an error, the order
    /// may still be executed.
    pub async fn send(&mut self, action: Action) -> io::Result<()> {
        let files = self.write(action)?;
        let mut errors = Vec::new();

        // `None` is this machine.
        let destinations =
            if self.hosts.is_empty() { vec![None] } else { self.hosts.iter().map(Some).collect() };
        for host in destinations {
            let mut command = self.command(host, &files[0], false)?;
            let late = |_| io::Error::other(format!("no response within {ORDER_TIMEOUT:?}"));
            let response =
                timeout(ORDER_TIMEOUT, read_response(&mut command)).await.map_err(late)?;

            match (response.map_err(files::at(command.as_std().get_program().as_ref()))?, host) {
                (Response::Accepted, _) => {
                    self.hosts = Vec::from_iter(host.cloned());
                    return Ok(());
                }
                (Response::Failed { code: Some(SSH_FAILED), why }, Some(host)) => {
                    errors.push(format!("{host}: {why}"));
                }
                (Response::Failed { why, .. }, _) => {
                    return Err(io::Error::other(why.trim_start_matches("error: ")));
                }
            }
        }

        let is_refused =
            errors.iter().any(|why| why.contains("Host key") || why.contains("denied"));
        if is_refused {
            errors.push(SSH_ADVICE.into());
        }
        Err(io::Error::other(errors.join("; ")))
    }

    /// Sends an order with the input and the output of this process. The returned files must
    /// outlive the start.
    ///
    /// `ssh` ignores the signals that would end it, because the caller forwards them to the
    /// program.
    pub fn attach(&self, action: Action, tty: bool) -> io::Result<(Child, Vec<TempPath>)> {
        self.attach_to(action, tty, [(); 3].map(|()| Stdio::inherit()))
    }

    /// Like [`Sender::attach`], with another stdin, stdout and stderr. On this machine, the
    /// receiver gets a session of its own. So it receives only the forwarded signals, as on any
    /// other machine.
    pub fn attach_to(
        &self,
        action: Action,
        tty: bool,
        [stdin, stdout, stderr]: [Stdio; 3],
    ) -> io::Result<(Child, Vec<TempPath>)> {
        let files = self.write(action)?;
        let mut command = self.command(self.hosts.first(), &files[0], tty)?;
        command.stdin(stdin).stdout(stdout).stderr(stderr);

        let is_local = self.hosts.is_empty();
        // SAFETY: between fork and exec, the closure only makes system calls.
        unsafe {
            command.pre_exec(move || {
                if is_local {
                    libc::signal(libc::SIGHUP, libc::SIG_DFL);
                    return Ok(rustix::process::setsid().map(drop)?);
                }
                for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
                    libc::signal(signal, libc::SIG_IGN);
                }
                Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
            });
        }
        Ok((command.spawn()?, files))
    }

    /// Returns the file of a new order, followed by its marker if it needs one.
    fn write(&self, action: Action) -> io::Result<Vec<TempPath>> {
        let new_in =
            |dir| tempfile::Builder::new().prefix(".portwarden-").rand_bytes(16).tempfile_in(dir);
        let is_remote = !self.hosts.is_empty() || self.connection.is_some();
        let needs_proof = is_remote && action.needs_directory();
        let unproven =
            |error| io::Error::other(format!("cannot prove a shared directory: {error}"));
        let marker = match &self.working_dir {
            Some(dir) if needs_proof => Some(new_in(dir).map_err(unproven)?),
            _ => None,
        };

        let path = marker.as_ref().map(|marker| marker.path().into());
        let order = Order {
            action,
            worker: self.worker.clone(),
            is_remote,
            connection: self.connection.clone(),
            marker: path,
        };

        let mut file = new_in(&self.dir)?;
        file.write_all(&serde_json::to_vec(&order)?)?;
        // This closes the files, so that NFS sends them to its server.
        Ok([file].into_iter().chain(marker).map(|file| file.into_temp_path()).collect())
    }

    fn command(&self, host: Option<&String>, order: &Path, tty: bool) -> io::Result<Command> {
        if host.is_none() && !self.is_attached {
            let (read, mut submission) = Order::read(order)?;
            return Ok(read.executor(order, &mut submission)?.into());
        }

        let executable = executable()?;
        let Some(host) = host else {
            let mut command = Command::new(&executable);
            command.args(["jobs", "--internal", "receive"]).arg(order);
            return Ok(command);
        };

        let mut ssh = Command::new("ssh");
        if !self.is_attached {
            ssh.env_clear().envs(portable_variables()).args(["-x", "-oIdentityAgent=none"]);
        }
        if let Some(key) = env::home_dir().map(|home| home.join(SSH_KEY)).filter(|key| key.exists())
        {
            ssh.arg("-i").arg(key);
        }
        ssh.args(SSH_OPTIONS.split(' ').map(|option| format!("-o{option}")));
        ssh.args([if tty { "-t" } else { "-T" }, "--", host]);

        // The login shell may be no POSIX shell, and its PATH may lack a directory such as
        // ~/.cargo/bin.
        ssh.arg(
            r#"exec sh -c 'PATH=$PATH:${1%/*} exec portwarden jobs --internal receive "$2"' sh"#,
        );
        let quoted = |path: &Path| format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"));
        ssh.args([&executable, order].map(quoted)).kill_on_drop(true);
        Ok(ssh)
    }
}

enum Response {
    Accepted,
    Failed { code: Option<i32>, why: String },
}

/// Starts the command of an order, and reads its output until that is closed. After an acceptance,
/// the process may continue as the job's `run`, and tokio reaps it later.
async fn read_response(command: &mut Command) -> io::Result<Response> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;

    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    tokio::try_join!(
        child.stdout.as_mut().expect("stdout is a pipe").read_to_end(&mut stdout),
        child.stderr.as_mut().expect("stderr is a pipe").read_to_end(&mut stderr),
    )?;
    if String::from_utf8_lossy(&stdout).contains(ACCEPTED) {
        return Ok(Response::Accepted);
    }

    // Earlier lines can come from the startup files of the shell.
    let stderr = String::from_utf8_lossy(&stderr);
    let why = stderr.trim().lines().last().unwrap_or("no response").trim_end_matches('.');
    Ok(Response::Failed { code: child.wait().await?.code(), why: why.into() })
}

impl Order {
    pub fn read(file: &Path) -> io::Result<(Order, Submission)> {
        let dir = file.parent().unwrap_or(file);
        let read = files::revalidating(file, || files::read(file));
        let order = read.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other(format!(
                "it does not share {}; set XDG_STATE_HOME to a shared directory",
                dir.parent().unwrap_or(dir).display()
            )),
            _ => error,
        })?;
        Ok((order, Submission::open(dir)?))
    }

    /// The settings of the submitter for the receiver. On another machine, they also name the other
    /// members, so that they work while the submitting machine is down.
    pub fn inherited_connection(&self, spec: &Spec) -> Connection {
        if spec.local.contains(&self.worker) {
            return spec.connection.clone();
        }

        let members = &spec.failover.endpoints;
        let endpoints = spec.connection.endpoints.iter().chain(members).unique().cloned().collect();
        Connection { endpoints, ..spec.connection.elsewhere() }
    }

    /// Fails unless this machine has the working directory of the submitter. The proof of a marker
    /// is kept for the orders of a successor that cannot send one.
    pub(crate) fn check_directory(&self, submission: &Submission) -> io::Result<()> {
        let spec = &submission.spec;
        if spec.is_attached || spec.local.contains(&self.worker) {
            return Ok(());
        }

        if self.marker.is_some() {
            DirectoryId::of(&spec.directory)?.record(&submission.dir, &self.worker)
        } else if submission.has_proven_directory(&self.worker)? {
            Ok(())
        } else {
            Err(unproven_directory(spec))
        }
    }

    /// Starts the process that executes an order. For an attached job, that process replaces this
    /// one.
    pub fn receive(file: &Path) -> io::Result<()> {
        let (order, mut submission) = Order::read(file)?;
        let mut command = order.executor(file, &mut submission)?;
        if !submission.spec.is_attached {
            return command.spawn().map(drop);
        }

        if File::open("/dev/tty").is_err() {
            // Without a terminal, sshd sends no signal when the connection ends.
            set_parent_process_death_signal(Some(Signal::HUP))?;
        }
        Err(command.exec())
    }

    /// Checks this machine, and returns the command that executes the order in the job's context.
    fn executor(
        &self,
        file: &Path,
        submission: &mut Submission,
    ) -> io::Result<std::process::Command> {
        let spec = &submission.spec;
        if let Some(marker) = &self.marker
            && let Err(error) = files::revalidating(marker, || fs::remove_file(marker))
        {
            let dir = spec.directory.display();
            let why = error.kind();
            return Err(io::Error::other(format!(
                "it does not share {dir} (cannot remove a test file: {why}); use a shared directory"
            )));
        }

        let account = || account_name().unwrap_or("unknown");
        let has_bus = env::var_os("DBUS_SESSION_BUS_ADDRESS").is_some();
        let mut command = std::process::Command::new(executable()?);
        if !spec.is_attached && has_bus && lingers(account()) {
            command = in_own_scope(&executable()?);
        } else if !spec.is_attached && self.is_remote && kills_sessions(account()) {
            return Err(io::Error::other(LOGOUT_KILLS));
        }

        command.args(["jobs", "--internal", "execute"]).arg(file);
        submission.context()?.restore(&mut command)?;
        if !spec.is_attached || spec.nodes().is_some() {
            unbuffer_python(&mut command);
        }
        if spec.is_attached {
            return Ok(command);
        }

        if let Action::Start { index, .. } = self.action {
            if spec.array.is_some() {
                command.env("PORTWARDEN_ARRAY_INDEX", index.to_string());
            }
            submission.refresh_jobs(&[index])?;
            command.env("PORTWARDEN_ATTEMPT", submission.jobs[&index].attempt().to_string());
        }
        detach(command.env(SUBMISSION_VARIABLE, submission.id()));
        Ok(command)
    }
}

/// Runs a program in a scope of the user's systemd. The job then outlives the session and the
/// scheduler, and gets SIGTERM at a shutdown.
///
/// By default, systemd stops a whole scope after an OOM kill in it. The runner would take that
/// SIGTERM for a shutdown, and `--requeue` would repeat the job for ever. A delegated scope has
/// `OOMPolicy=continue`, and unlike that property, old versions of systemd accept `Delegate`.
fn in_own_scope(program: &Path) -> std::process::Command {
    let mut command = std::process::Command::new("systemd-run");
    command.args(["--user", "--scope", "--quiet", "--property=Delegate=yes"]).arg(program);
    command
}

/// The user's `known_hosts` and `~/.ssh/config` can have the address of a worker, or its name.
fn hosts_of(worker: &v1::Worker) -> Vec<String> {
    worker.spec.iter().map(|spec| &spec.address).chain([&worker.name]).dedup().cloned().collect()
}

fn unproven_directory(Spec { directory, origin, .. }: &Spec) -> io::Error {
    io::Error::other(format!(
        "its {} is not proven to be that of {origin}; `portwarden jobs` on {origin} checks it",
        directory.display()
    ))
}

/// Python buffers its output unless that is a terminal, and loses the buffer at SIGTERM. A value of
/// the user stays.
fn unbuffer_python(command: &mut std::process::Command) {
    if !command.get_envs().any(|(key, _)| key == "PYTHONUNBUFFERED") {
        command.env("PYTHONUNBUFFERED", "1");
    }
}

/// The path of this program. The kernel marks it once an upgrade has replaced the file.
pub(crate) fn executable() -> io::Result<PathBuf> {
    Ok(env::current_exe()?.to_string_lossy().trim_end_matches(" (deleted)").into())
}

/// Reports success to the sender. With a log, all further output goes there, which ends the
/// connection.
pub(crate) fn accept(log: Option<&File>) -> io::Result<()> {
    // A job does not depend on its sender, which may be gone. This write bypasses the buffer, so it
    // cannot end in the log.
    let _ = rustix::io::write(io::stdout(), ACCEPTED.as_bytes());
    let Some(log) = log else { return Ok(()) };
    for output in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both descriptors are open, and stay open.
        if unsafe { libc::dup2(log.as_raw_fd(), output) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::failover::Failover;

    #[test]
    fn runner_on_another_machine_gets_the_endpoints_of_all_members() {
        let members = vec!["gpu2:7601".into(), "gpu1:7601".into()];
        let spec = Spec {
            local: vec!["gpu1".into()],
            connection: Connection { endpoints: vec!["gpu1:7601".into()], ..Connection::default() },
            failover: Failover { endpoints: members, ..Failover::default() },
            ..Spec::default()
        };

        for (worker, expected) in [("gpu1", "gpu1:7601"), ("gpu3", "gpu1:7601,gpu2:7601")] {
            let order = Order {
                action: Action::Probe,
                worker: worker.into(),
                is_remote: true,
                connection: None,
                marker: None,
            };
            assert_eq!(order.inherited_connection(&spec).endpoints.join(","), expected);
        }
    }
}
