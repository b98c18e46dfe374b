//! Reads processes and the sockets that they have open from `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use nix::unistd::User;
use portwarden_identity::user_name;
use portwarden_proto::v1;
use portwarden_table::Revision;
use procfs::process::{FDTarget, Process as Proc, all_processes};
use procfs::{ProcError, ProcResult};
use rustix::io::Errno;
use rustix::process::Signal;

use super::absence::{FORBIDDEN, GONE, absent_if};
use crate::processes::{Process, Processes};

/// `PROC_PID_INIT_INO` of the kernel's `proc_ns.h`: the inode number of the initial PID namespace.
const INIT_PID_NAMESPACE: u64 = 0xEFFF_FFFC;

/// Longest wait for a process that is inside `exec`.
const EXEC_TIMEOUT: Duration = Duration::from_millis(200);

/// The environment variables in which `run` passes the name and the token of an allocation to its program.
pub const NAME_VARIABLE: &str = "PORTWARDEN_NAME";
pub const TOKEN_VARIABLE: &str = "PORTWARDEN_TOKEN";

/// The name and the token of an allocation.
pub type AllocationId = (String, u64);

/// Reads all processes. For a process that one of the `handles` may name from an inner PID namespace, its pids there
/// are read as well.
pub fn processes(handles: &[&v1::Process]) -> ProcResult<Processes> {
    let mut unread = None;
    let all =
        all_processes()?.map(|process| read(&process?, handles)).filter_map(|read| match read {
            Ok(process) => Some(process),
            Err(error) => {
                // Processes that `hidepid` protects are a blind spot, and no error.
                let is_hidden =
                    matches!(error, ProcError::PermissionDenied(_)) && !sees_other_users();
                if !has_ended(&error) && !is_hidden {
                    unread = Some(error.to_string());
                }
                None
            }
        });
    let mut all: Processes = all.collect();
    all.unread = unread;
    Ok(all)
}

/// Whether the error means that the process ended while it was read.
fn has_ended(error: &ProcError) -> bool {
    match error {
        ProcError::NotFound(_) => true,
        ProcError::Io(error, _) => {
            error.kind() == io::ErrorKind::NotFound
                || error.raw_os_error() == Some(Errno::SRCH.raw_os_error())
        }
        _ => false,
    }
}

/// Maps the errors to `None` that mean that the process has ended, or that it belongs to another user.
fn if_visible<T>(read: ProcResult<T>) -> ProcResult<Option<T>> {
    match read {
        Err(error) if has_ended(&error) || matches!(error, ProcError::PermissionDenied(_)) => {
            Ok(None)
        }
        read => read.map(Some),
    }
}

fn read(process: &Proc, handles: &[&v1::Process]) -> ProcResult<Process> {
    let stat = process.stat()?;
    let number = |n: i32| u32::try_from(n).unwrap_or(0);
    let may_be_named =
        handles.iter().any(|h| h.start_ticks == stat.starttime && h.pid != number(stat.pid));
    let inner_pids = if may_be_named { inner_pids(process.pid())? } else { Vec::new() };
    Ok(Process {
        pid: number(stat.pid),
        parent: number(stat.ppid),
        group: number(stat.pgrp),
        session: number(stat.session),
        start_ticks: stat.starttime,
        dead: has_ended_completely(process, stat.state)?,
        inner_pids,
        cgroups: Vec::new(),
        serves: BTreeSet::new(),
    })
}

/// Whether all threads of the process have ended.
fn has_ended_completely(process: &Proc, state: char) -> ProcResult<bool> {
    Ok(is_dead(state) && !has_live_thread(process)?)
}

fn is_dead(state: char) -> bool {
    matches!(state, 'Z' | 'X' | 'x')
}

/// Whether another thread is still running although the first one has ended.
fn has_live_thread(process: &Proc) -> ProcResult<bool> {
    let stats = process.tasks()?.map(|task| if_visible(task.and_then(|task| task.stat())));
    stats.flatten_ok().process_results(|mut stats| stats.any(|stat| !is_dead(stat.state)))
}

/// The pids of a process in the PID namespaces below this one.
fn inner_pids(pid: i32) -> ProcResult<Vec<u32>> {
    let status = fs::read(format!("/proc/{pid}/status"));
    Ok(inner_pids_of(&status.map_err(|error| ProcError::Io(error, None))?))
}

fn inner_pids_of(status: &[u8]) -> Vec<u32> {
    numbers_in(status, b"NSpid:").into_iter().skip(1).collect()
}

/// Parses `/proc/<pid>/status` as bytes, because the kernel may truncate a program's name in the middle of a character.
fn numbers_in(status: &[u8], key: &[u8]) -> Vec<u32> {
    let line = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(key));
    let text = line.and_then(|line| std::str::from_utf8(line).ok()).unwrap_or_default();
    text.split_whitespace().filter_map(|number| number.parse().ok()).collect()
}

/// Reads the cgroups of the processes in `of`, one path for each hierarchy.
pub fn read_cgroups(processes: &mut Processes, of: &BTreeSet<u32>) -> io::Result<()> {
    for process in processes.iter_mut().filter(|process| of.contains(&process.pid)) {
        let text = absent_if(&[GONE], fs::read(format!("/proc/{}/cgroup", process.pid)))?;
        let text = String::from_utf8_lossy(text.as_deref().unwrap_or_default());
        process.cgroups = text.lines().filter_map(cgroup_of_line).map(String::from).collect();
    }
    Ok(())
}

/// Returns the path of a line `hierarchy:controllers:path`.
fn cgroup_of_line(line: &str) -> Option<&str> {
    line.splitn(3, ':').nth(2)
}

/// Finds the processes that have these sockets open. This scans the file descriptors of all processes.
pub fn owners(inodes: &BTreeSet<u64>) -> ProcResult<BTreeMap<u64, BTreeSet<u32>>> {
    let mut owners: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
    if inodes.is_empty() {
        return Ok(owners);
    }
    for process in all_processes()? {
        let opened = process.and_then(|process| Ok((process.pid().unsigned_abs(), process.fd()?)));
        let Some((pid, fds)) = if_visible(opened)? else { continue };
        // A descriptor can be closed while it is read.
        for fd in fds.flatten() {
            if let FDTarget::Socket(inode) = fd.target
                && inodes.contains(&inode)
            {
                owners.entry(inode).or_default().insert(pid);
            }
        }
    }
    Ok(owners)
}

/// Whether the process certainly exists and has not ended.
pub fn lives(pid: u32) -> bool {
    let process = Proc::new(pid.cast_signed());
    matches!(process.and_then(|process| read(&process, &[])), Ok(Process { dead: false, .. }))
}

/// The allocation that the environment of a process names. All processes that a program of `run` starts inherit it.
/// The environments of other users' processes may be unreadable.
pub fn instance_of(pid: u32) -> io::Result<Option<AllocationId>> {
    Ok(absent_if(&[GONE, FORBIDDEN], environment_of(pid))?.as_deref().and_then(instance_in))
}

fn instance_in(environment: &[u8]) -> Option<AllocationId> {
    let value = |name: &str| {
        let mut variables = environment.split(|byte| *byte == 0);
        let value = variables.find_map(|v| v.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        std::str::from_utf8(value).ok()
    };
    Some((value(NAME_VARIABLE)?.into(), value(TOKEN_VARIABLE)?.parse().ok()?))
}

/// Reads the environment of a process. It seems empty during `exec`, so this function waits for the end of that call.
fn environment_of(pid: u32) -> io::Result<Vec<u8>> {
    let read = || fs::read(format!("/proc/{pid}/environ"));
    let environment = read()?;
    if !environment.is_empty() {
        return Ok(environment);
    }
    let (stat, began) = (|| Proc::new(pid.cast_signed())?.stat(), Instant::now());
    // Kernel threads and zombies have no environment either, but also no memory.
    let is_in_exec = || stat().is_ok_and(|stat| stat.vsize > 0 && stat.env_end == Some(0));
    while is_in_exec() && began.elapsed() < EXEC_TIMEOUT {
        std::thread::yield_now();
    }
    read()
}

/// Whether an environment names this allocation. A process keeps its token when a restore gives the allocation a new one.
pub fn is_instance((name, token): &AllocationId, held: &v1::Allocation) -> bool {
    *name == held.name
        && (*token == held.token || Revision(held.token).is_restored_since(Revision(*token)))
}

/// The name that the real user of a process has as a caller. The lookup can wait for a directory service.
pub fn user_of(pid: u32) -> Option<String> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let uid = *numbers_in(&status, b"Uid:").first()?;
    let account = User::from_uid(uid.into()).ok()?;
    Some(user_name(uid, account.as_ref().map(|account| &*account.name)))
}

/// Whether a process ignores one of the signals 1 to 31.
pub fn ignores(pid: u32, signal: Signal) -> bool {
    let stat = i32::try_from(pid).ok().and_then(|pid| Proc::new(pid).ok()?.stat().ok());
    stat.is_some_and(|stat| stat.sigignore & (1 << (signal.as_raw() - 1)) != 0)
}

/// Whether this user may not see which sockets a process has open.
pub fn hides_sockets(pid: u32) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"));
    descriptors.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// The foreground process group of the controlling terminal; `None` without such a terminal.
pub fn foreground_group() -> Option<i32> {
    let stat = Proc::myself().ok()?.stat().ok()?;
    (stat.tty_nr != 0).then_some(stat.tpgid)
}

/// Whether processes of other users are visible. The mount option `hidepid` of `/proc` may hide them.
pub fn sees_other_users() -> bool {
    fs::read("/proc/1/stat").is_ok()
}

/// The inode number of the PID namespace that this process is in.
pub fn pid_namespace() -> io::Result<u64> {
    Ok(fs::metadata("/proc/self/ns/pid")?.ino())
}

/// The start time of a process, in clock ticks since the boot.
pub fn start_ticks(pid: u32) -> ProcResult<u64> {
    let pid = i32::try_from(pid).unwrap_or(i32::MAX);
    Ok(Proc::new(pid)?.stat()?.starttime)
}

/// The name of a process, for messages.
pub fn name(pid: u32) -> Option<String> {
    let pid = i32::try_from(pid).ok()?;
    Some(Proc::new(pid).ok()?.stat().ok()?.comm)
}

/// A process with its name, for messages.
pub fn describe(pid: u32) -> String {
    let name = name(pid).map_or(String::new(), |name| format!(" ({name})"));
    format!("process {pid}{name}")
}

/// Returns the reason if some processes of the host are not visible to this process. In that case, a missing process
/// may still be running.
pub fn blind_spot() -> Option<String> {
    if !matches!(pid_namespace(), Ok(INIT_PID_NAMESPACE)) {
        return Some(
            "not in the host's PID namespace, so processes outside it are not visible".into(),
        );
    }
    if in_time_namespace() {
        return Some(
            "in a time namespace, where start times of processes differ from the host's".into(),
        );
    }
    // With `hidepid`, processes of other users are missing in /proc.
    match fs::read_to_string("/proc/1/stat") {
        Ok(_) => None,
        Err(error) => Some(format!("/proc hides processes of other users: /proc/1/stat: {error}")),
    }
}

/// Whether this process may be in a time namespace with a boot time other than the host's.
pub fn in_time_namespace() -> bool {
    let offsets = absent_if(&[GONE], fs::read_to_string("/proc/self/timens_offsets"));
    let Ok(offsets) = offsets else { return true };
    offsets.unwrap_or_default().lines().any(|line| {
        let mut words = line.split_whitespace();
        words.next() == Some("boottime") && words.any(|offset| offset != "0")
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn pids_are_read_if_the_program_name_is_not_utf8() {
        let status = b"Name:\ta\xe6\xa8\nUmask:\t0022\nNSpid:\t22693\t5\nNSpgid:\t22693\t5\n";
        assert_eq!(inner_pids_of(status), [5]);
        assert_eq!(inner_pids_of(b"Name:\tsh\nNSpid:\t22693\n"), [0u32; 0]);
    }

    #[test]
    fn own_process_and_its_sockets_are_found() {
        let pid = std::process::id();
        let start_ticks = start_ticks(pid).unwrap();
        let seen = processes(&[]).unwrap();
        assert!(seen.is_alive(&v1::Process { pid, start_ticks }));
        assert!(!seen.is_alive(&v1::Process { pid, start_ticks: start_ticks - 1 }));

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let sockets = super::super::sockets::sockets().unwrap();
        let inode = sockets.iter().find(|s| s.port == port && !s.udp).unwrap().inode;
        assert!(owners(&[inode].into()).unwrap()[&inode].contains(&pid));
    }

    #[test]
    fn zombie_counts_as_ended() {
        let mut child = Command::new("true").stdin(Stdio::null()).spawn().unwrap();
        let handle = v1::Process { pid: child.id(), start_ticks: start_ticks(child.id()).unwrap() };
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while processes(&[&handle]).unwrap().is_alive(&handle) {
            assert!(std::time::Instant::now() < deadline, "it ends");
            std::thread::park_timeout(std::time::Duration::from_millis(5));
        }
        assert!(!lives(handle.pid));
        child.wait().unwrap();
        assert!(!lives(handle.pid) && lives(std::process::id()));
    }

    #[test]
    fn cgroup_path_may_contain_colons() {
        assert_eq!(cgroup_of_line("0::/k8s.io:cri:1"), Some("/k8s.io:cri:1"));
        assert_eq!(cgroup_of_line("4:memory:/a"), Some("/a"));
    }
}
