//! Reads processes and the sockets that they have open from `/proc`.
//!
//! A function that reads more than `status` can hang. For the processes of others, call it through
//! [`read_each`].

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};
use std::{fs, io};

use portwarden_proto::v1;
use portwarden_table::Revision;
use portwarden_table::limits::NAME_MAX_BYTES;
use procfs::FromRead as _;
use procfs::process::{Process as Proc, Stat};
use rustix::io::Errno;
use rustix::process::Signal;

use super::absence::{FORBIDDEN, GONE, absent_if};
use super::accounts::account_of;
use super::bounded::{by_account, read_each, read_file};
use crate::process_tree::{Process, Processes, UNKNOWN_START};

/// `PROC_PID_INIT_INO` of the kernel's `proc_ns.h`: the inode number of the initial PID namespace.
const INIT_PID_NAMESPACE: u64 = 0xEFFF_FFFC;

/// Maximum number of file descriptors of a process that are searched for sockets. Listeners have
/// low numbers.
const DESCRIPTORS_MAX: usize = 16_384;

/// Longest wait for a process that is inside `exec`.
const EXEC_TIMEOUT: Duration = Duration::from_millis(200);

/// The environment variables in which `run` passes the name and the token of an allocation to its
/// program.
pub const NAME_VARIABLE: &str = "PORTWARDEN_NAME";
pub const TOKEN_VARIABLE: &str = "PORTWARDEN_TOKEN";

/// The name and the token of an allocation.
pub type AllocationId = (String, u64);

/// Lists all processes, without their start times.
pub fn processes() -> io::Result<Processes> {
    with_ancestors(|_| true)
}

/// Lists the processes with the wanted pids, and their ancestors. The others are not read, and so
/// cost little.
pub fn with_ancestors(is_wanted: impl Fn(&u32) -> bool) -> io::Result<Processes> {
    let mut found = BTreeMap::new();
    let mut unread = None;
    // Processes that `hidepid` protects are a blind spot, and no error.
    let hidden = if sees_other_users() { &[] } else { FORBIDDEN };
    for entry in fs::read_dir("/proc")? {
        let mut next = entry?.file_name().to_string_lossy().parse().ok().filter(&is_wanted);
        while let Some(pid) = next.take().filter(|pid| !found.contains_key(pid)) {
            match absent_if(&[GONE, hidden], read(pid)) {
                Ok(Some(process)) => next = Some(found.entry(pid).or_insert(process).parent),
                Ok(None) => {}
                Err(error) => unread = Some(format!("process {pid}: {error}")),
            }
        }
    }

    let mut all = Processes::from_iter(found.into_values());
    all.unread = unread;
    Ok(all)
}

fn read(pid: u32) -> io::Result<Process> {
    parse_status(pid, &read_file(pid, "status")?).ok_or(io::ErrorKind::InvalidData.into())
}

/// Parses `/proc/PID/status`. The kernel escapes line breaks in the name, and may cut it in the
/// middle of a character.
fn parse_status(pid: u32, status: &[u8]) -> Option<Process> {
    let status = String::from_utf8_lossy(status);
    let lines: Vec<_> = status.lines().collect();
    let field = |key: &str| lines.iter().find_map(|line| line.strip_prefix(key));
    let numbers = |key| Some(field(key)?.split_whitespace().flat_map(str::parse::<u32>));
    let first = |key| numbers(key)?.next();
    Some(Process {
        pid,
        uid: first("Uid:")?,
        name: field("Name:\t")?.into(),
        parent: first("PPid:")?,
        group: first("NSpgid:")?,
        session: first("NSsid:")?,
        start_ticks: UNKNOWN_START,
        // The state is that of the first thread, and others can outlive it.
        dead: field("State:\t")?.starts_with(['Z', 'X']) && first("Threads:")? <= 1,
        inner_pids: numbers("NSpid:")?.skip(1).collect(),
        ..Process::default()
    })
}

/// Reads the start times of the processes that are wanted.
pub fn read_starts(all: &mut Processes, is_wanted: impl Fn(&&Process) -> bool) {
    let starts = read_each(all.iter().filter(is_wanted), start_ticks);
    for process in all.iter_mut() {
        process.start_ticks = *starts.get(&process.pid).unwrap_or(&process.start_ticks);
    }
}

/// The cgroups of a process, one path for each hierarchy.
pub fn cgroups_of(pid: u32) -> io::Result<Vec<String>> {
    let text = read_file(pid, "cgroup")?;
    Ok(String::from_utf8_lossy(&text)
        .lines()
        .filter_map(cgroup_of_line)
        .map(String::from)
        .collect())
}

/// Returns the path of a line `hierarchy:controllers:path`.
fn cgroup_of_line(line: &str) -> Option<&str> {
    line.splitn(3, ':').nth(2)
}

/// The processes that have some sockets open.
#[derive(Default)]
pub struct Owners {
    /// The pids, by the inode number of the socket.
    pub of: BTreeMap<u64, BTreeSet<u32>>,
    /// Not all descriptors were read, so owners may be missing.
    pub is_partial: bool,
}

/// Finds the processes that have these sockets open. This scans the file descriptors of all
/// processes.
pub fn owners(inodes: &BTreeSet<u64>, all: &Processes) -> Owners {
    let open = read_own_in_any_case(all, |pid| absent_if(&[GONE, FORBIDDEN], descriptors_of(pid)));
    let mut is_partial = open.len() < all.iter().count();
    let mut of: BTreeMap<_, _> = inodes.iter().map(|inode| (*inode, BTreeSet::new())).collect();
    for (pid, descriptors) in open.into_iter().filter_map(|(pid, open)| Some((pid, open?))) {
        is_partial |= descriptors.len() == DESCRIPTORS_MAX;
        for inode in descriptors.into_iter().flatten() {
            of.entry(inode).and_modify(|pids| pids.extend([pid]));
        }
    }
    Owners { of, is_partial }
}

/// Like [`read_each`], but the descendants of this process get a second timeout if others have used
/// up the first. So `run` finds the listener of its program, however busy the account is.
fn read_own_in_any_case<T: Send + 'static>(
    all: &Processes,
    read: impl Fn(u32) -> io::Result<T> + Copy + Send + Sync + 'static,
) -> BTreeMap<u32, T> {
    let mut results = read_each(all.iter(), read);

    let mut missed = all.descendants(std::process::id());
    missed.retain(|pid| !results.contains_key(pid));
    if !missed.is_empty() {
        #[allow(clippy::redundant_closure, reason = "its type has its own limit of overdue reads")]
        let read_own = move |pid| read(pid);
        // The order is reversed, so that a server comes before the workers that it has started.
        results.extend(read_each(all.select(missed.iter().rev()), read_own));
    }
    results
}

/// Returns an entry for each file descriptor of a process: the inode number if it is a socket. No
/// link is followed.
fn descriptors_of(pid: u32) -> io::Result<Vec<Option<u64>>> {
    let inode = |entry: io::Result<fs::DirEntry>| {
        // A descriptor can be closed while it is read, and only a file has a long path.
        let target = absent_if(&[GONE, &[Errno::NAMETOOLONG]], fs::read_link(entry?.path()))?;
        Ok(target.and_then(|target| inode_in(target.to_str()?, "socket:")))
    };
    fs::read_dir(format!("/proc/{pid}/fd"))?.take(DESCRIPTORS_MAX).map(inode).collect()
}

/// Parses the name of a kernel object, such as `socket:[4711]`.
pub fn inode_in(name: &str, kind: &str) -> Option<u64> {
    name.strip_prefix(kind)?.trim_matches(['[', ']']).parse().ok()
}

/// The allocation that the environment of a process names. All processes that a program of `run`
/// starts inherit it. The environments of other users' processes may be unreadable.
pub fn instance_of(pid: u32) -> io::Result<Option<AllocationId>> {
    Ok(Environment::of(pid)?.instance())
}

/// The users of the processes for which [`read_each`] has no result. `None` stands for root, and
/// for an unknown user.
pub(crate) fn unread_users<T>(
    all: &Processes,
    read: &BTreeMap<u32, T>,
) -> BTreeSet<Option<String>> {
    let unread = all.iter().filter(|process| !read.contains_key(&process.pid));
    let user = |uid| if uid == 0 { None } else { account_of(uid).ok() };
    by_account(unread).into_keys().map(user).collect()
}

/// The variables of a process, each followed by a zero byte.
pub(crate) struct Environment(Vec<u8>);

impl Environment {
    /// It is empty if the process has ended, or if this user may not read it.
    pub fn of(pid: u32) -> io::Result<Environment> {
        Ok(Environment(absent_if(&[GONE, FORBIDDEN], environment_of(pid))?.unwrap_or_default()))
    }

    /// Returns `None` also for a value that is longer than the name of an allocation can be.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.long_value(name).filter(|value| value.len() <= NAME_MAX_BYTES)
    }

    pub fn long_value(&self, name: &str) -> Option<&str> {
        let mut variables = self.0.split(|byte| *byte == 0);
        let value = variables.find_map(|v| v.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
        std::str::from_utf8(value).ok()
    }

    pub fn instance(&self) -> Option<AllocationId> {
        Some((self.value(NAME_VARIABLE)?.into(), self.value(TOKEN_VARIABLE)?.parse().ok()?))
    }
}

/// Reads the environment of a process. It seems empty during `exec`, so this function waits for the
/// end of that call.
fn environment_of(pid: u32) -> io::Result<Vec<u8>> {
    let read = || read_file(pid, "environ");
    let environment = read()?;
    if !environment.is_empty() {
        return Ok(environment);
    }
    let began = Instant::now();
    // Kernel threads and zombies have no environment either, but also no memory.
    let is_in_exec = || stat(pid).is_ok_and(|stat| stat.vsize > 0 && stat.env_end == Some(0));
    while is_in_exec() && began.elapsed() < EXEC_TIMEOUT {
        std::thread::yield_now();
    }
    read()
}

/// Whether an environment names this allocation. A process keeps its token when a takeover or a
/// restore gives the allocation a new one.
pub fn is_instance((name, token): &AllocationId, held: &v1::Allocation) -> bool {
    *name == held.name
        && ((held.first_token..=held.token).contains(token)
            || Revision(held.token).is_restored_since(Revision(*token)))
}

/// The name that the real user of a process has as a caller. The lookup can wait for a directory
/// service.
pub fn user_of(pid: u32) -> Option<String> {
    account_of(read(pid).ok()?.uid).ok()
}

/// Whether a process ignores one of the signals 1 to 31.
pub fn ignores(pid: u32, signal: Signal) -> bool {
    stat(pid).is_ok_and(|stat| stat.sigignore & (1 << (signal.as_raw() - 1)) != 0)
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

/// Whether processes of other users are visible. The mount option `hidepid` of `/proc` may hide
/// them.
pub fn sees_other_users() -> bool {
    fs::read("/proc/1/stat").is_ok()
}

/// The inode number of the PID namespace that this process is in.
pub fn pid_namespace() -> io::Result<u64> {
    Ok(fs::metadata("/proc/self/ns/pid")?.ino())
}

/// The start time of a process, in clock ticks since the boot.
pub fn start_ticks(pid: u32) -> io::Result<u64> {
    Ok(stat(pid)?.starttime)
}

fn stat(pid: u32) -> io::Result<Stat> {
    Stat::from_read(&*read_file(pid, "stat")?).map_err(io::Error::other)
}

/// The name of a process, for messages.
pub fn name(pid: u32) -> Option<String> {
    Some(read(pid).ok()?.name)
}

/// A process with its name, for messages.
pub fn describe(pid: u32) -> String {
    let name = name(pid).map_or(String::new(), |name| format!(" ({name})"));
    format!("process {pid}{name}")
}

/// Returns the reason if some processes of the host are not visible to this process. In that case,
/// a missing process may still be running.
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
    let error = fs::read("/proc/1/stat").err()?;
    Some(format!("/proc hides processes of other users: /proc/1/stat: {error}"))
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

    use parking_lot::Mutex;

    use super::*;
    use crate::testing::eventually;

    #[test]
    fn selection_has_only_the_wanted_processes_and_their_ancestors() {
        let own = std::process::id();
        let found = with_ancestors(|pid| *pid == own).unwrap();
        assert!(found.lives(own) && found.lives(std::os::unix::process::parent_id()));
        assert!(found.iter().all(|process| process.pid == own || found.is_below(own, process.pid)));
    }

    #[test]
    fn pids_are_read_if_the_program_name_is_not_utf8() {
        let status = b"Name:\ta\xe6\xa8\nState:\tS\nPPid:\t1\nUid:\t7\t0\nNSpid:\t9\t5\n\
                      NSpgid:\t9\t5\nNSsid:\t8\t0\n";
        let process = parse_status(9, status).unwrap();
        assert_eq!((process.uid, process.session, process.inner_pids), (7, 8, vec![5]));
        assert_eq!(read(std::process::id()).unwrap().inner_pids, [0u32; 0]);
    }

    #[test]
    fn own_process_and_its_sockets_are_found() {
        let pid = std::process::id();
        let start_ticks = start_ticks(pid).unwrap();
        let mut seen = processes().unwrap();
        read_starts(&mut seen, |process| process.pid == pid);
        assert!(seen.is_alive(&v1::Process { pid, start_ticks }));
        assert!(!seen.is_alive(&v1::Process { pid, start_ticks: start_ticks - 1 }));

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let sockets = super::super::sockets::sockets(&[port..=port]).unwrap();
        let inode = sockets.iter().find(|s| s.port == port && !s.udp).unwrap().inode;
        // A scan that runs out of time is partial, and the agent repeats it.
        eventually(|| {
            let found = owners(&[inode].into(), &seen);
            let is_owner = found.of[&inode].contains(&pid);
            assert!(is_owner || found.is_partial);
            is_owner.then_some(()).ok_or("the scan is partial")
        });
    }

    #[test]
    fn own_program_is_read_although_later_processes_use_up_the_time() {
        const SERVER: u32 = 5_000_000; // above every real pid
        static GATE: Mutex<()> = Mutex::new(());
        let _closed = GATE.lock();

        let process = |pid, parent| Process { pid, parent, ..Process::default() };
        let workers = (1..10).map(|number| process(SERVER + number, SERVER));
        let others = (10..20).map(|number| process(SERVER + number, 0));
        let all = workers.chain(others).chain([process(SERVER, std::process::id())]).collect();
        let read = |pid| {
            if pid != SERVER {
                drop(GATE.lock());
            }
            Ok(())
        };

        eventually(|| {
            let known = Vec::from_iter(read_own_in_any_case(&all, read).into_keys());
            if known == [SERVER] { Ok(()) } else { Err(known) }
        });
    }

    #[test]
    fn zombie_counts_as_ended() {
        let mut child = Command::new("true").stdin(Stdio::null()).spawn().unwrap();
        let handle = v1::Process { pid: child.id(), start_ticks: start_ticks(child.id()).unwrap() };
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while processes().unwrap().is_alive(&handle) {
            assert!(std::time::Instant::now() < deadline, "it ends");
            std::thread::park_timeout(std::time::Duration::from_millis(5));
        }
        let lives = |pid| processes().unwrap().lives(pid);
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
