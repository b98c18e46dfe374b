//! Starts the processes of the user's schedulers, which run while they have active jobs.
//!
//! - The submitting machine has one for each connection, cluster and confinement.
//! - Any other machine can have a *standby* for each connection, which takes the submissions of
//!   dead schedulers over (decision 47).
//!
//! Each scheduler holds a lock on a file that no other machine opens.

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use itertools::Itertools as _;
use portwarden_user::Connection;
use portwarden_util::{Publish, write_file};
use tracing::warn;

use crate::error::Result;
use crate::files;
use crate::runner::logout::{LOGOUT_KILLS, kills_sessions, lingers};
use crate::runner::order::executable;
use crate::spec::Spec;
use crate::spec::context::{confinement, lift_soft_limits, portable_variables, spawn_detached};
use crate::spec::failover::Location;
use crate::store::Store;
use crate::store::submission::Submission;

/// The extension of the file in which a standby has its [`Location`].
const LOCATION_EXTENSION: &str = "location";
/// Schedulers that can read the same submissions must take the same lock. One that still runs with
/// an unsupported format has another lock, so it cannot block new jobs.
const LOCK_VERSION: &str = "v2";

/// Starts the schedulers of those submissions that are from this machine, and a standby if the user
/// has active jobs from others. It also deletes old drafts.
///
/// Returns false if a submission from this machine is left without its scheduler.
pub fn resume(store: &Store, submissions: &[Submission], here: &Location, account: &str) -> bool {
    let active = submissions.iter().filter(|submission| submission.is_active());
    let own = active.map(|submission| &submission.spec).filter(|spec| spec.origin == here.worker);

    let mut has_all = true;
    for spec in own.unique_by(|spec| Service::of(store, spec).name) {
        if let Err(error) = Service::of(store, spec).start(account, Some(spec)) {
            warn!("your jobs wait until you run `portwarden jobs` in a new login here: {error}");
            has_all = false;
        }
    }

    stand_by(store, here, account);
    if let Err(error) = store.delete_old_drafts(&here.worker) {
        warn!("cannot delete the files of a killed command: {error}");
    }
    has_all
}

/// Makes sure that this machine has a scheduler after an attempt of a submission. The caller is its
/// runner, which has released the grant.
pub fn resume_after_attempt(store: &Store, spec: &Spec, here: &Location, account: &str) {
    if !spec.local.contains(&here.worker) {
        return stand_by(store, here, account);
    }

    let own = Service::of(store, spec);
    let start = || -> io::Result<()> {
        if own.is_running()? || !own.serves_any(&store.unfinished(|_| true)?) {
            return Ok(());
        }
        own.start(account, Some(spec))
    };
    if let Err(error) = start() {
        warn!("your jobs wait until you run `portwarden jobs`: {error}");
    }

    stand_by(store, &Location { worker: spec.origin.clone(), ..here.clone() }, account);
}

/// Calls [`start_standby`] if the standby would outlive this process, and warns of a failure.
fn stand_by(store: &Store, here: &Location, account: &str) {
    if check_outside_run().is_err() && !lingers(account) {
        return;
    }

    if let Err(error) = start_standby(store, here, account) {
        warn!("this machine cannot take over your jobs from other machines: {error}");
    }
}

/// Starts the standby of this machine, unless it runs or no job of another machine is active.
pub fn start_standby(store: &Store, here: &Location, account: &str) -> Result {
    let service = Service::standby(store, here.clone());
    if service.is_running()? || !service.serves_any(&store.active_from_elsewhere(&here.worker)?) {
        return Ok(());
    }

    files::replace(&service.path().with_extension(LOCATION_EXTENSION), here)?;
    Ok(service.start(account, None)?)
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
    /// `None` for the service of the submitting machine.
    pub(crate) standby: Option<Location>,
}

impl Service {
    /// Returns the service of a submission on its own machine.
    pub fn of(store: &Store, spec: &Spec) -> Service {
        let Spec { origin, connection, confinement, .. } = spec;
        let key = format!("{} {origin} {} {confinement}", store.dir.display(), connection.key());
        let name =
            format!("portwarden-jobs-{LOCK_VERSION}-{:08x}", crc32fast::hash(key.as_bytes()));
        Service { store: store.clone(), name, standby: None }
    }

    /// Returns the service of a machine for the submissions of all others.
    pub fn standby(store: &Store, location: Location) -> Service {
        let key =
            format!("{} {} {}", store.dir.display(), location.worker, location.connection.key());
        let name =
            format!("portwarden-standby-{LOCK_VERSION}-{:08x}", crc32fast::hash(key.as_bytes()));
        Service { store: store.clone(), name, standby: Some(location) }
    }

    /// Returns the service whose process has this path in its command line.
    pub fn at(path: &Path) -> io::Result<Service> {
        let standby = match files::read(&path.with_extension(LOCATION_EXTENSION)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            location => Some(location?),
        };

        let store = Store { dir: path.parent().unwrap_or(path).into() };
        let name = path.file_name().unwrap_or_default().to_string_lossy().into();
        Ok(Service { store, name, standby })
    }

    pub(crate) fn serves(&self, spec: &Spec) -> bool {
        match &self.standby {
            Some(location) => spec.origin != location.worker,
            None => Service::of(&self.store, spec).name == self.name,
        }
    }

    fn serves_any(&self, submissions: &[Submission]) -> bool {
        submissions.iter().any(|submission| self.serves(&submission.spec))
    }

    fn is_running(&self) -> io::Result<bool> {
        Ok(self.path().exists() && self.lock()?.is_none())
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

    /// The connection of the scheduler. `None` if no submission is left that would have it.
    pub fn connection(&self) -> io::Result<Option<Connection>> {
        if let Some(location) = &self.standby {
            return Ok(Some(location.connection.clone()));
        }

        let mut specs =
            self.store.unfinished(|_| true)?.into_iter().map(|submission| submission.spec);
        Ok(specs.find(|spec| self.serves(spec)).map(|spec| spec.connection))
    }

    /// Fails if the scheduler does not run, and this process cannot start it.
    pub(crate) fn check(&self, account: &str) -> io::Result<()> {
        match check_outside_run() {
            Err(_) if lingers(account) || self.is_running()? => Ok(()),
            checked => checked,
        }
    }

    /// Starts the scheduler unless it runs. `own` is one of its submissions from this machine.
    fn start(&self, account: &str, own: Option<&Spec>) -> io::Result<()> {
        if self.lock()?.is_none() {
            return Ok(());
        }

        let mut command = Command::new(executable()?);
        command.args(["jobs", "--internal", "schedule"]).arg(self.path());
        if lingers(account) {
            match self.start_unit(&command) {
                Ok(()) => return Ok(()),
                Err(error) => warn!("your systemd does not start the jobs at boot: {error}"),
            }
        } else if self.unit_file().exists() {
            // The user has relied on lingering, and this machine has lost that setting.
            if kills_sessions(account) {
                return Err(io::Error::other(LOGOUT_KILLS));
            }
            warn!(
                "your jobs no longer start at boot; run `loginctl enable-linger` on this machine"
            );
        }

        check_outside_run()?;
        if let Some(spec) = own
            && confinement(&spec.cluster)? != spec.confinement
        {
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
        let line = words.map(unit_word).join(" ");
        let host = files::host_name()?;

        let unit = format!(include_str!("scheduler.service"), host = host, line = line);
        let file = self.unit_file();
        write_file(&file, &unit, 0o644, Publish::Replace)?;

        // `start` would do nothing while a scheduler without its lock is still exiting.
        for (verb, unit) in [("enable", file.as_os_str()), ("restart", self.name.as_ref())] {
            let output = Command::new("systemctl").args(["--user", verb]).arg(unit).output()?;
            if !output.status.success() {
                return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
            }
        }
        Ok(())
    }

    fn unit_file(&self) -> PathBuf {
        self.path().with_extension("service")
    }

    fn path(&self) -> PathBuf {
        self.store.dir.join(&self.name)
    }
}

/// Quotes a word of `ExecStart=`. systemd has all escapes of `escape_ascii`, but not those of
/// `Debug`, such as `\u{301}`.
fn unit_word(word: &OsStr) -> String {
    format!("\"{}\"", word.as_encoded_bytes().escape_ascii()).replace('%', "%%").replace('$', "$$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_with_a_decomposed_accent_has_only_escapes_of_systemd() {
        let word = unit_word("/home/rene\u{301}/a \"5%\" $b".as_ref());
        assert_eq!(word, r#""/home/rene\xcc\x81/a \"5%%\" $$b""#);
    }

    #[test]
    fn running_scheduler_of_the_old_format_blocks_no_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };

        for (old_prefix, new) in [
            ("portwarden-jobs", Service::of(&store, &Spec::default())),
            ("portwarden-standby", Service::standby(&store, Location::default())),
        ] {
            let (_, hash) = new.name.rsplit_once('-').unwrap();
            let old = Service::at(&store.dir.join(format!("{old_prefix}-{hash}"))).unwrap();
            let _held = old.lock().unwrap().unwrap();
            assert!(new.lock().unwrap().is_some(), "{old_prefix}");
        }
    }
}
