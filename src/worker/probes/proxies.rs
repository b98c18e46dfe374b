//! Finds the container that a port proxy works for.
//!
//! Docker, and Podman without root, publish a port of a container through a proxy: a process
//! outside the container listens on the host and forwards connections. The proxy is neither a child
//! of the container nor in its cgroup. Only the network namespace that it forwards to shows which
//! container it belongs to.
//!
//! Podman with root keeps the sockets open in `conmon`. The cgroup of `conmon` has the container's
//! id in its name, so it needs no special treatment.
//!
//! Every user can give a process the name of a proxy. So a path in its arguments is only compared
//! as text, and never opened: it may lead through thousands of symbolic links, or into a FUSE mount
//! that hangs.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use itertools::Itertools as _;

use super::absence::{GONE, absent_if};
use super::bounded::{read_each, read_file};
use super::cgroups::mounts;
use super::processes::{self, inode_in};
use crate::process_tree::Processes;

/// Maximum number of processes that stand for the container behind one port.
const SERVED_MAX: usize = 64;
/// Maximum number of addresses of one namespace, and of addresses and paths in the arguments of one
/// proxy.
const TARGETS_MAX: usize = 16;
/// Maximum size of such an argument.
const TARGET_MAX_BYTES: usize = 256;

/// The program names of port proxies. Docker's proxy has the container's address in its arguments.
/// The others have a child in the container's network namespace, or the path of the namespace in
/// their arguments.
const PROXIES: [&str; 5] = ["docker-proxy", "rootlessport", "slirp4netns", "pasta", "pasta.avx2"];

pub fn is_port_proxy(pid: u32) -> bool {
    processes::name(pid).is_some_and(|name| PROXIES.contains(&&*name))
}

/// The destination of a proxy or a firewall rule. It selects a network namespace.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Address(IpAddr),
    /// The file name at which the namespace is mounted.
    Mount(OsString),
    /// A process in the namespace.
    Member(u32),
    /// The parent of such a process.
    Parent(u32),
}

/// The network namespaces other than this one. They are read on first use, because most hosts have
/// no proxy on a managed port.
pub struct Containers<'a> {
    processes: &'a Processes,
    by_target: OnceCell<BTreeMap<Target, Vec<u32>>>,
}

impl<'a> Containers<'a> {
    pub fn of(processes: &'a Processes) -> Self {
        Containers { processes, by_target: OnceCell::new() }
    }

    /// The processes in the namespaces that these targets select.
    pub fn behind(&self, targets: impl IntoIterator<Item = Target>) -> BTreeSet<u32> {
        let find = |target| self.by_target.get_or_init(|| index(self.processes)).get(&target);
        targets.into_iter().filter_map(find).flatten().copied().take(SERVED_MAX).collect()
    }

    /// Returns the processes of the container for each port proxy among `pids`.
    pub fn served_by(&self, pids: &BTreeSet<u32>) -> BTreeMap<u32, BTreeSet<u32>> {
        let proxies =
            self.processes.select(pids).filter(|process| PROXIES.contains(&&*process.name));
        let targets = read_each(proxies, |pid| Ok(targets_in(pid, &read_file(pid, "cmdline")?)));
        targets.into_iter().map(|(pid, targets)| (pid, self.behind(targets))).collect()
    }
}

/// Maps each target to the processes of its namespaces.
fn index(all: &Processes) -> BTreeMap<Target, Vec<u32>> {
    let namespaces = read_each(all.iter(), namespace_of);
    let own = namespace_of(std::process::id()).ok();
    let mut members = BTreeMap::<_, Vec<_>>::new();
    let mut targets = BTreeSet::new();
    for process in all.select(namespaces.keys()) {
        let namespace = namespaces[&process.pid];
        if Some(namespace) == own {
            continue;
        }
        members.entry(namespace).or_default().push(process.pid);
        targets.insert((Target::Member(process.pid), namespace));
        targets.insert((Target::Parent(process.parent), namespace));
    }

    // All processes of a namespace see the same addresses.
    let read = |pid| addresses(pid, TARGETS_MAX);
    for (pid, found) in read_each(all.select(members.values().map(|pids| &pids[0])), read) {
        targets.extend(found.into_iter().map(|ip| (Target::Address(ip), namespaces[&pid])));
    }
    for mount in mounts().unwrap_or_default() {
        let name = mount.mount_point.file_name().map(|name| Target::Mount(name.into()));
        targets.extend(name.zip(inode_in(&mount.root, "net:")));
    }

    let mut index = BTreeMap::<_, Vec<_>>::new();
    for (target, namespace) in targets {
        let pids = members.get(&namespace).into_iter().flatten().take(SERVED_MAX);
        index.entry(target).or_default().extend(pids);
    }
    index
}

/// The targets of a proxy with this command line.
fn targets_in(pid: u32, command: &[u8]) -> Vec<Target> {
    let words = command.split(|byte| *byte == 0).filter(|word| word.len() <= TARGET_MAX_BYTES);
    let target = |(option, word): (&str, &str)| match word.strip_prefix("/proc/") {
        Some(rest) => rest.strip_suffix("/ns/net")?.parse().ok().map(Target::Member),
        None if option == "-container-ip" => word.parse().ok().map(Target::Address),
        None => Some(Target::Mount(Path::new(word.strip_prefix('/')?).file_name()?.into())),
    };
    let named = words.flat_map(std::str::from_utf8).tuple_windows().filter_map(target);
    named.take(TARGETS_MAX).chain([Target::Parent(pid)]).collect()
}

fn namespace_of(pid: u32) -> io::Result<u64> {
    Ok(fs::metadata(format!("/proc/{pid}/ns/net"))?.ino())
}

/// The addresses of the network namespace that a process is in.
pub fn addresses(pid: u32, count_max: usize) -> io::Result<Vec<IpAddr>> {
    let ipv4 = ipv4_addresses(&String::from_utf8_lossy(&read_file(pid, "net/fib_trie")?));
    let ipv6 = absent_if(&[GONE], read_file(pid, "net/if_inet6"))?; // the kernel may lack IPv6
    let ipv6 = String::from_utf8_lossy(ipv6.as_deref().unwrap_or_default());
    let first_words = ipv6.lines().filter_map(|line| line.split_whitespace().next());
    let parsed = first_words.filter_map(|digits| u128::from_str_radix(digits, 16).ok());
    let ipv6 = parsed.map(|bits| IpAddr::from(Ipv6Addr::from(bits)));
    Ok(ipv4.into_iter().chain(ipv6).take(count_max).collect())
}

/// Parses the local addresses from `fib_trie`, the kernel's routing table. Each address is on a
/// line of its own, and the next line has its type.
fn ipv4_addresses(routes: &str) -> BTreeSet<IpAddr> {
    let local = routes.split("|-- ").filter(|entry| entry.contains("/32 host LOCAL"));
    local.filter_map(|entry| entry.lines().next()?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_parsed_from_the_routing_table() {
        let routes = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n\
                      Local:\n     |-- 127.0.0.1\n        /32 host LOCAL\n     |-- \
                      172.17.0.2\n        /32 host LOCAL\n     |-- 172.17.255.255\n        /32 \
                      link BROADCAST\n";
        let expected: [IpAddr; 2] = ["127.0.0.1".parse().unwrap(), "172.17.0.2".parse().unwrap()];
        assert_eq!(ipv4_addresses(routes), expected.into());
        assert!(
            addresses(std::process::id(), usize::MAX).unwrap().contains(&[127, 0, 0, 1].into())
        );
    }

    #[test]
    fn arguments_of_a_proxy_are_parsed_as_text_and_limited() {
        use Target::*;
        let command =
            b"/bin/pasta\0-container-ip\x0010.0.0.2\0--netns\0/run/netns/a\0/proc/7/ns/net\0";
        let expected = [Address([10, 0, 0, 2].into()), Mount("a".into()), Member(7), Parent(9)];
        assert_eq!(targets_in(9, command), expected);
        assert_eq!(targets_in(9, &b"/slow/link\0".repeat(5000)).len(), TARGETS_MAX + 1);
    }
}
