//! The properties of the submitting shell that a job takes along: the environment, the umask, the
//! soft limits and the niceness. docs/guides/users.md lists the variables that stay behind.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, io};

use portwarden_probes::NAME_VARIABLE;
use portwarden_run::{host, inherited_variables};
use procfs::process::{Process, Status};
use rustix::fs::Mode;
use rustix::process::{
    Resource, Rlimit, getegid, getpriority_process, getrlimit, setpriority_process, setrlimit,
};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::cluster::Cluster;
use crate::files::host_name;

/// A job has the id of its submission in this variable, so that the same scheduler starts the jobs
/// that it submits.
pub(crate) const SUBMISSION_VARIABLE: &str = "PORTWARDEN_SUBMISSION";

// In these lists, a final `_` stands for any ending.

/// The variables of a login, which may end before the job. A job has those of the process that
/// starts it.
const LOGIN_VARIABLES: &str = "SSH_ XDG_SESSION_ XDG_RUNTIME_DIR XDG_SEAT XDG_VTNR DBUS_ DISPLAY \
                               WAYLAND_DISPLAY XAUTHORITY KRB5CCNAME GPG_TTY TMUX TMUX_ STY \
                               VSCODE_ INVOCATION_ID JOURNAL_STREAM NOTIFY_SOCKET";
/// The variables that are valid only on the submitting machine.
const MACHINE_VARIABLES: &str = "HOSTNAME PORTWARDEN_CLIENT_CONFIG PORTWARDEN_WORKER";
/// The variables of the grant in which the submitting command runs, apart from those that
/// [`inherited_variables`] finds.
const GRANT_VARIABLES: &str = "PORTWARDEN_NAME PORTWARDEN_TOKEN PORTWARDEN_WORKER \
                               PORTWARDEN_ADDRESS PORTWARDEN_ARRAY_INDEX PORTWARDEN_ATTEMPT \
                               PORTWARDEN_SUBMISSION PORTWARDEN_STOP_FILE";
/// These belong both to a machine and to a grant.
const GPU_VARIABLES: &str = "CUDA_VISIBLE_DEVICES NVIDIA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES \
                             HIP_VISIBLE_DEVICES AMD_VISIBLE_DEVICES";

/// The limits, by their options of `ulimit`.
const LIMITS: [(char, Resource); 16] = [
    ('c', Resource::Core),
    ('d', Resource::Data),
    ('e', Resource::Nice),
    ('f', Resource::Fsize),
    ('i', Resource::Sigpending),
    ('l', Resource::Memlock),
    ('m', Resource::Rss),
    ('n', Resource::Nofile),
    ('q', Resource::Msgqueue),
    ('r', Resource::Rtprio),
    ('R', Resource::Rttime),
    ('s', Resource::Stack),
    ('t', Resource::Cpu),
    ('u', Resource::Nproc),
    ('v', Resource::As),
    ('x', Resource::Locks),
];
/// The kernel derives the defaults of these limits from the size of the memory, so they differ
/// between most machines.
const SIZED_LIMITS: [Resource; 2] = [Resource::Sigpending, Resource::Nproc];

type Variable = (OsString, OsString);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Context {
    environment: Vec<Variable>,
    umask: u32,
    /// `None` is unlimited.
    soft_limits: BTreeMap<char, Option<u64>>,
    niceness: i32,
    group: u32,
    machine_id: String,
    host_name: String,
}

impl Context {
    pub fn of_this_process() -> io::Result<Context> {
        Ok(Context {
            environment: own_variables().collect(),
            umask: own_status()?.umask.unwrap_or(0o077),
            soft_limits: LIMITS
                .map(|(option, resource)| (option, getrlimit(resource).current))
                .into(),
            niceness: getpriority_process(None)?,
            group: getegid().as_raw(),
            machine_id: host().identity()?.machine_id,
            host_name: host_name()?,
        })
    }

    /// Gives a command the environment, and the other properties as far as it may have them.
    pub fn restore(&self, command: &mut Command) -> io::Result<()> {
        let is_elsewhere = self.is_elsewhere()?;
        // zsh has the name of the machine in HOST. Any other value is a setting, such as the
        // address of a server.
        let is_of_machine = |(key, value): &Variable, host_name: &str| {
            is_in(MACHINE_VARIABLES, key)
                || is_in(GPU_VARIABLES, key)
                || key == "HOST" && value == host_name
        };

        let here = host_name()?;
        let local = env::vars_os().filter(|variable| {
            is_in(LOGIN_VARIABLES, &variable.0)
                || is_elsewhere
                    && (is_of_machine(variable, &here) || is_in("PORTWARDEN_", &variable.0))
        });
        let stored = self
            .environment
            .iter()
            .filter(|variable| !(is_elsewhere && is_of_machine(variable, &self.host_name)));

        command.env_clear().envs(local).envs(stored.cloned());
        if self.missing_temporary_directory().is_some() {
            command.env_remove("TMPDIR");
        }

        let Context { umask, niceness, .. } = *self;
        let limits: Vec<_> = self.limits().collect();
        let set_properties = move || {
            rustix::process::umask(Mode::from_raw_mode(umask));
            for &(_, resource, wanted) in &limits {
                let maximum = getrlimit(resource).maximum;
                let current = wanted.into_iter().chain(maximum).min();
                setrlimit(resource, Rlimit { current, maximum })?;
            }
            // Only root can lower the niceness. The job's output then gets a warning.
            let _ = setpriority_process(None, niceness);
            Ok(())
        };
        // SAFETY: between fork and exec, the closure only makes system calls.
        unsafe { command.pre_exec(set_properties) };
        Ok(())
    }

    /// Warns of each property that [`Context::restore`] could not give to this process.
    pub fn warn_of_differences(&self) -> io::Result<()> {
        let is_elsewhere = self.is_elsewhere()?;
        let text = |limit: Option<u64>| limit.map_or("unlimited".into(), |limit| limit.to_string());
        for (option, resource, wanted) in self.limits() {
            let current = getrlimit(resource).current;
            if current != wanted && !(is_elsewhere && SIZED_LIMITS.contains(&resource)) {
                let (current, wanted) = (text(current), text(wanted));
                warn!(
                    "the hard limit of `ulimit -{option}` allows the job only {current}, and not \
                     {wanted}"
                );
            }
        }

        let niceness = getpriority_process(None)?;
        if niceness != self.niceness {
            warn!(
                "the job has the niceness {niceness}, because only root can lower it to {}",
                self.niceness
            );
        }

        let group = getegid().as_raw();
        if group != self.group {
            warn!(
                "the job has the group {group}, and not {}; start the program with `sg`",
                self.group
            );
        }

        if let Some(dir) = self.missing_temporary_directory() {
            warn!("the job has no TMPDIR, because {} does not exist here", dir.display());
        }
        Ok(())
    }

    fn limits(&self) -> impl Iterator<Item = (char, Resource, Option<u64>)> {
        LIMITS.into_iter().filter_map(|(option, resource)| {
            Some((option, resource, *self.soft_limits.get(&option)?))
        })
    }

    fn is_elsewhere(&self) -> io::Result<bool> {
        Ok(host_name()? != self.host_name || host().identity()?.machine_id != self.machine_id)
    }

    fn missing_temporary_directory(&self) -> Option<&Path> {
        let (_, dir) = self.environment.iter().find(|(key, _)| key == "TMPDIR")?;
        Some(Path::new(dir)).filter(|dir| dir.is_absolute() && !dir.is_dir())
    }
}

/// A hash of the restrictions that a scheduler would inherit from this process, and pass on to all
/// its jobs: the hard limits, the niceness, the groups and the processors. `ulimit -n 256` in one
/// shell must not limit the jobs of another one.
///
/// The hash also covers the cluster, so that each cluster has its own scheduler.
pub(crate) fn confinement(cluster: &Cluster) -> io::Result<u32> {
    let hard_limits = LIMITS.map(|(_, resource)| getrlimit(resource).maximum);
    let Status { egid, groups, cpus_allowed, .. } = own_status()?;
    let all = (hard_limits, getpriority_process(None)?, egid, groups, cpus_allowed, &cluster.id);
    Ok(crc32fast::hash(&serde_json::to_vec(&all)?))
}

fn own_status() -> io::Result<Status> {
    Process::myself().and_then(|process| process.status()).map_err(io::Error::other)
}

/// The variables of this process that belong neither to its login nor to its grant.
fn own_variables() -> impl Iterator<Item = Variable> {
    let is_in_grant = env::var_os(NAME_VARIABLE).is_some();
    let inherited = inherited_variables();
    let is_of_grant = move |key: &OsString| {
        inherited.contains(key)
            || is_in_grant && (is_in(GRANT_VARIABLES, key) || is_in(GPU_VARIABLES, key))
    };
    env::vars_os().filter(move |(key, _)| !is_in(LOGIN_VARIABLES, key) && !is_of_grant(key))
}

/// The environment of the scheduler and its `ssh`, which serve the jobs of several shells.
pub(crate) fn portable_variables() -> impl Iterator<Item = Variable> {
    own_variables().filter(|(key, _)| !is_in("PORTWARDEN_", key) && !is_in(GPU_VARIABLES, key))
}

fn is_in(list: &str, key: &OsStr) -> bool {
    let key = key.to_string_lossy();
    list.split(' ').any(|name| key == name || name.ends_with('_') && key.starts_with(name))
}

/// Gives a command the hard limits of time, memory and files as its soft ones. `ulimit -St 1` in
/// the shell that happens to start the scheduler must not end it, because it also serves the jobs
/// of other shells.
pub(crate) fn lift_soft_limits(command: &mut Command) {
    use Resource::{As, Cpu, Data, Fsize, Nofile, Nproc};
    // SAFETY: between fork and exec, the closure only makes system calls.
    unsafe {
        command.pre_exec(|| {
            for resource in [Cpu, As, Data, Fsize, Nofile, Nproc] {
                let maximum = getrlimit(resource).maximum;
                // If this fails, the scheduler still works within the old limit.
                let _ = setrlimit(resource, Rlimit { current: maximum, maximum });
            }
            Ok(())
        });
    }
}

/// Starts a [detached](detach) process.
pub(crate) fn spawn_detached(command: &mut Command) -> io::Result<()> {
    detach(command).spawn().map(drop)
}

/// Makes a command outlive this process and its terminal. It inherits no descriptor above
/// stderr, and does not ignore the signals that `nohup` or a shell's `&` ignore.
pub(crate) fn detach(command: &mut Command) -> &mut Command {
    // SAFETY: between fork and exec, the closure only makes system calls.
    unsafe {
        command.pre_exec(|| {
            libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC);
            for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
                libc::signal(signal, libc::SIG_DFL);
            }
            Ok(rustix::process::setsid().map(drop)?)
        });
    }
    command.stdin(Stdio::null())
}
