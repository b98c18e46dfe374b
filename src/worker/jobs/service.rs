//! Starts the process of the scheduler: one for each user, machine, cluster and confinement, while
//! there are active jobs.
//!
//! The scheduler holds a lock on a file that no other machine opens.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use itertools::Itertools as _;
use tracing::warn;

use crate::context::{confinement, lift_soft_limits, portable_variables, spawn_detached};
use crate::files;
use crate::logout::lingers;
use crate::spec::{Connection, Spec};
use crate::store::Store;
use crate::submission::Submission;

/// Starts the schedulers of those submissions that belong to the worker `here`, and deletes its old
/// ones.
pub fn resume(store: &Store, submissions: &[Submission], here: &str, account: &str) {
    let active = submissions
        .iter()
        .filter(|submission| submission.is_active())
        .map(|submission| &submission.spec);
    let local = active.filter(|spec| spec.origin == here);
    for spec in local.unique_by(|spec| Service::of(store, spec).name) {
        if let Err(error) = Service::of(store, spec).start(account, spec.confinement) {
            warn!("your jobs wait until you run `portwarden jobs` in a new login here: {error}");
        }
    }
    if let Err(error) = store.expire(here) {
        warn!("cannot delete old jobs: {error}");
    }
}

fn check_outside_run() -> io::Result<()> {
    match std::env::var_os(portwarden_probes::TOKEN_VARIABLE) {
        None => Ok(()),
        Some(_) => Err(io::Error::other(
            "this command is inside a `portwarden run`, whose end would kill the jobs; use another \
             shell, submit the outer command too, or run `loginctl enable-linger`",
        )),
    }
}

pub struct Service {
    pub(crate) store: Store,
    name: String,
}

impl Service {
    /// Returns the service that starts the jobs of a submission.
    pub fn of(store: &Store, spec: &Spec) -> Service {
        let Spec { origin, connection, confinement, .. } = spec;
        let key = format!("{} {origin} {connection:?} {confinement}", store.dir.display());
        let name = format!("portwarden-jobs-{:08x}", crc32fast::hash(key.as_bytes()));
        Service { store: store.clone(), name }
    }

    /// Returns the service whose process has this path in its command line.
    pub fn at(path: &Path) -> Service {
        let store = Store { dir: path.parent().unwrap_or(path).into() };
        Service { store, name: path.file_name().unwrap_or_default().to_string_lossy().into() }
    }

    pub(crate) fn serves(&self, spec: &Spec) -> bool {
        Service::of(&self.store, spec).name == self.name
    }

    /// Takes the lock, unless a scheduler runs.
    pub(crate) fn lock(&self) -> io::Result<Option<File>> {
        let file = File::create(self.path()).map_err(files::at(&self.path()))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(files::at(&self.path())(error)),
        }
    }

    /// The connection of its submissions. `None` if none is left.
    pub fn connection(&self) -> io::Result<Option<Connection>> {
        let mut specs = self.store.list()?.into_iter().map(|submission| submission.spec);
        Ok(specs.find(|spec| self.serves(spec)).map(|spec| spec.connection))
    }

    /// Fails if the scheduler does not run, and this process cannot start it.
    pub(crate) fn check(&self, account: &str) -> io::Result<()> {
        match check_outside_run() {
            Err(_) if lingers(account) || self.path().exists() && self.lock()?.is_none() => Ok(()),
            checked => checked,
        }
    }

    /// Starts the scheduler unless it runs. `expected` is the confinement of the shells that have
    /// submitted its jobs.
    fn start(&self, account: &str, expected: u32) -> io::Result<()> {
        if self.lock()?.is_none() {
            return Ok(());
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["jobs", "--internal", "schedule"]).arg(self.path());
        if lingers(account) {
            match self.start_unit(&command) {
                Ok(()) => return Ok(()),
                Err(error) => warn!("your systemd does not start the jobs at boot: {error}"),
            }
        }
        check_outside_run()?;
        if confinement()? != expected {
            warn!(
                "the scheduler of your jobs has restarted from this shell, so they get its hard \
                 limits, niceness, groups and processors, which differ from those of their \
                 submission"
            );
        }
        lift_soft_limits(&mut command);
        let log = File::create(self.path().with_extension("log"))?;
        command.env_clear().envs(portable_variables()).current_dir("/");
        spawn_detached(command.stdout(log.try_clone()?).stderr(log))
    }

    /// Runs the command as a unit of the user's systemd, now and at each boot of this machine.
    fn start_unit(&self, command: &Command) -> io::Result<()> {
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let line =
            words.map(|word| format!("{word:?}").replace('%', "%%").replace('$', "$$")).join(" ");
        let host = files::host_name()?;
        let unit = format!(include_str!("scheduler.service"), host = host, line = line);
        let file = self.path().with_extension("service");
        portwarden_util::write_file(&file, &unit, 0o644, true)?;
        // `start` would do nothing while a scheduler without its lock is still exiting.
        for (verb, unit) in [("enable", file.as_os_str()), ("restart", self.name.as_ref())] {
            let output = Command::new("systemctl").args(["--user", verb]).arg(unit).output()?;
            if !output.status.success() {
                return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
            }
        }
        Ok(())
    }

    fn path(&self) -> PathBuf {
        self.store.dir.join(&self.name)
    }
}
