//! One health check with a shell command.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use portwarden_probes::{TOKEN_VARIABLE, start_ticks};
use portwarden_proto::v1;
use rustix::process::{getpid, set_child_subreaper, setsid};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use crate::child::kill_descendants;
use crate::gpu_names::Indexes;
use crate::program::program;

/// The script of a [`Keeper`]. It runs its first argument, and prints the exit code. At the end of
/// its input, it kills its process group.
const KEEPER_SCRIPT: &str =
    r#"{ /bin/sh -c "$1" </dev/null >/dev/null; echo $?; } & read -r _; kill -s KILL 0"#;
/// Time between two attempts to kill the processes of a check.
const KILL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a command for at most `limit`, and succeeds if it exits with 0. Returns only when all its
/// processes have ended, so that checks do not pile up on a device that hangs.
///
/// Every user can read the error in the table. So it has neither the command nor its output, which
/// may contain an API key.
pub async fn check(command: &str, held: &v1::Allocation, limit: Duration) -> Result<(), String> {
    let cannot_run = |error| format!("cannot run the command: {error}");
    let mut keeper = Keeper::start(command, held).map_err(cannot_run)?;
    let exit_code = timeout(limit, keeper.wait_for_exit_code()).await;

    while kill_descendants(&keeper.process) {
        sleep(KILL_INTERVAL).await;
    }

    match exit_code {
        Ok(Some(0)) => Ok(()),
        Ok(Some(code)) => Err(format!("exit code {code}")),
        Ok(None) => Err("the command was killed".into()),
        Err(_) => Err(format!("no result within {limit:?}")),
    }
}

/// A shell between `run` and the command of one check. It has three purposes:
///
/// - It reports the exit code. `run` cannot wait for the command itself, because
///   [`crate::child::Child`] reaps all children, also this one.
/// - As a subreaper, it keeps the orphans of the check apart from those of the program.
/// - It ends the check if `run` is killed.
struct Keeper {
    process: v1::Process,
    /// The input and output of the shell.
    channel: BufReader<UnixStream>,
}

impl Keeper {
    fn start(command: &str, held: &v1::Allocation) -> io::Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let channel = BufReader::new(UnixStream::from_std(ours)?);
        let theirs = OwnedFd::from(theirs);

        let words = ["/bin/sh", "-c", KEEPER_SCRIPT, "sh", command].map(OsString::from);
        let mut shell = program(&words, held, None, false, Indexes::Nowhere)?.command();
        // With the token, a check that outlives `run` would keep the allocation alive.
        shell.env_remove(TOKEN_VARIABLE).stdin(theirs.try_clone()?).stdout(theirs);
        let detach = || {
            setsid()?;
            Ok(set_child_subreaper(Some(getpid()))?)
        };
        // SAFETY: between fork and exec, the closure only makes system calls.
        let pid = unsafe { shell.pre_exec(detach) }.spawn()?.id();

        Ok(Keeper { process: v1::Process { pid, start_ticks: start_ticks(pid)? }, channel })
    }

    /// Returns `None` if a signal has ended the shell.
    async fn wait_for_exit_code(&mut self) -> Option<u8> {
        let mut line = String::new();
        self.channel.read_line(&mut line).await.ok()?;
        line.trim().parse().ok()
    }
}

impl Drop for Keeper {
    /// A check is cancelled when the program ends or must stop.
    fn drop(&mut self) {
        kill_descendants(&self.process);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(300);

    fn allocation(port: u16) -> v1::Allocation {
        let ports = vec![v1::Port { number: port.into(), ..Default::default() }];
        v1::Allocation { ports, ..Default::default() }
    }

    #[tokio::test]
    async fn exit_code_decides() {
        for (command, expected) in [
            (r#"test "{port} $PORT $PORTWARDEN_TOKEN" = "80 80 ""#, Ok(())),
            ("echo 0; cat; exit 22", Err("exit code 22")),
            ("kill -s KILL 0", Err("the command was killed")),
        ] {
            let result = check(command, &allocation(80), LIMIT).await;
            assert_eq!(result, expected.map_err(String::from), "{command}");
        }
    }

    #[tokio::test]
    async fn uuid_works_in_each_quoting_and_never_runs() {
        let with_uuid = |uuid: String| {
            let gpus = vec![v1::Gpu { uuid, ..Default::default() }];
            v1::Allocation { gpus, ..allocation(80) }
        };
        let command = r#"test {gpus}"{gpus}"'{gpus}' = GPU-1GPU-1GPU-1"#;
        assert_eq!(check(command, &with_uuid("GPU-1".into()), LIMIT).await, Ok(()));

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ran");
        let result = check(command, &with_uuid(format!("$(>{})", file.display())), LIMIT).await;
        assert!(!file.exists());
        assert!(result.unwrap_err().contains("GPU UUID"));
    }

    /// The orphan has a session of its own, and holds a connection for as long as it lives.
    #[tokio::test]
    async fn orphans_end_with_a_check_that_hangs_or_is_cancelled() {
        let command = "setsid -f bash -c 'exec sleep 999 >/dev/tcp/127.0.0.1/{port}'; sleep 999";
        for is_cancelled in [false, true] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let held = allocation(listener.local_addr().unwrap().port());
            let mut checking = Box::pin(check(command, &held, LIMIT));
            let (mut orphan, _) = tokio::select! {
                result = &mut checking => panic!("{result:?}"),
                accepted = listener.accept() => accepted.unwrap(),
            };

            if is_cancelled {
                drop(checking);
            } else {
                tokio::time::pause();
                assert_eq!(checking.await.unwrap_err(), "no result within 300s");
                tokio::time::resume();
            }
            assert_eq!(timeout(LIMIT, orphan.read(&mut [0])).await.unwrap().unwrap(), 0);
        }
    }
}
