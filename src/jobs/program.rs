//! The command line and the environment that a job takes along.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, io};

use rustix::fs::Mode;
use serde::{Deserialize, Serialize};

/// A job has the origin of its submission in this variable, so that the same scheduler starts the jobs that it submits.
pub const ORIGIN_VARIABLE: &str = "PORTWARDEN_SUBMITTED_ON";

/// The variables that describe a login, a machine or an allocation. A job has those of the process that starts it. A
/// final `_` stands for any ending.
const LOCAL_VARIABLES: &str = "SSH_ XDG_SESSION_ XDG_RUNTIME_DIR XDG_SEAT XDG_VTNR DBUS_ DISPLAY \
    WAYLAND_DISPLAY XAUTHORITY KRB5CCNAME GPG_TTY TMUX TMUX_ STY VSCODE_ HOST HOSTNAME \
    INVOCATION_ID JOURNAL_STREAM NOTIFY_SOCKET PORTWARDEN_ CUDA_VISIBLE_DEVICES \
    NVIDIA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES AMD_VISIBLE_DEVICES";

#[derive(Debug, Serialize, Deserialize)]
pub struct Program {
    /// The whole command line of `portwarden submit` or `portwarden run`.
    pub words: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    umask: u32,
}

impl Program {
    pub fn of_this_process() -> io::Result<Program> {
        let status = procfs::process::Process::myself().and_then(|process| process.status());
        let umask = status.map_err(io::Error::other)?.umask.unwrap_or(0o077);
        Ok(Program { words: env::args_os().collect(), environment: portable_variables(), umask })
    }

    /// Gives a command the stored environment, and this process the stored umask.
    pub(crate) fn restore(self, command: &mut Command) {
        rustix::process::umask(Mode::from_raw_mode(self.umask));
        let is_usable =
            |(key, value): &(OsString, OsString)| key != "TMPDIR" || Path::new(value).is_dir();
        command.env_clear().envs(env::vars_os().filter(|(key, _)| is_local(key)));
        command.envs(self.environment.into_iter().filter(is_usable));
    }
}

pub(crate) fn portable_variables() -> Vec<(OsString, OsString)> {
    env::vars_os().filter(|(key, _)| !is_local(key)).collect()
}

fn is_local(key: &OsStr) -> bool {
    let key = key.to_string_lossy();
    let matches = |name: &str| key == name || name.ends_with('_') && key.starts_with(name);
    LOCAL_VARIABLES.split(' ').any(matches)
}

/// Starts a process that outlives this one and its terminal. It inherits no descriptor above stderr, and does not ignore the
/// signals that `nohup` or a shell's `&` ignore.
pub(crate) fn spawn_detached(command: &mut Command) -> io::Result<()> {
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
    command.stdin(Stdio::null()).spawn().map(drop)
}
