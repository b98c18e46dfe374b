//! Finds the container that a port proxy works for.
//!
//! Docker, and Podman without root, publish a port of a container through a proxy: a process outside the container
//! listens on the host and forwards connections. The proxy is neither a child of the container nor in its cgroup.
//! Only the network namespace that it forwards to shows which container it belongs to.
//!
//! Podman with root keeps the sockets open in `conmon`. The cgroup of `conmon` has the container's id in its name, so
//! it needs no special treatment.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::processes;
use crate::processes::Processes;

/// The program names of port proxies. Docker's proxy has the container's address in its arguments. The others have a
/// child in the container's network namespace, or the path of the namespace in their arguments.
const DOCKER_PROXY: &str = "docker-proxy";
const OTHER_PROXIES: [&str; 4] = ["rootlessport", "slirp4netns", "pasta", "pasta.avx2"];

pub fn is_port_proxy(pid: u32) -> bool {
    processes::name(pid).is_some_and(|name| name == DOCKER_PROXY || OTHER_PROXIES.contains(&&*name))
}

/// The processes in network namespaces other than this one, by namespace. The map is built on first use, because most
/// hosts have no proxy on a managed port.
pub struct Containers<'a> {
    processes: &'a Processes,
    /// The key is the inode number of the network namespace.
    by_namespace: OnceCell<BTreeMap<u64, BTreeSet<u32>>>,
}

impl<'a> Containers<'a> {
    pub fn of(processes: &'a Processes) -> Self {
        Containers { processes, by_namespace: OnceCell::new() }
    }

    fn by_namespace(&self) -> &BTreeMap<u64, BTreeSet<u32>> {
        self.by_namespace.get_or_init(|| {
            let own = inode(Path::new("/proc/self/ns/net"));
            let mut found: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
            for process in self.processes.iter() {
                let namespace = namespace_of(process.pid);
                if let Some(namespace) = namespace.filter(|namespace| Some(*namespace) != own) {
                    found.entry(namespace).or_default().insert(process.pid);
                }
            }
            found
        })
    }

    /// The processes in the network namespaces that have this address.
    pub fn processes_with_address(&self, address: IpAddr) -> BTreeSet<u32> {
        let has_address = |pids: &&BTreeSet<u32>| {
            // All processes of a namespace see the same addresses; a process that has just ended has none.
            let mut seen = pids.iter().map(|pid| addresses(*pid)).filter(|all| !all.is_empty());
            seen.next().is_some_and(|all| all.contains(&address))
        };
        self.by_namespace().values().filter(has_address).flatten().copied().collect()
    }

    /// If the process is a port proxy, returns the processes of its container.
    pub fn served_by(&self, pid: u32) -> BTreeSet<u32> {
        let name = processes::name(pid).unwrap_or_default();
        let is_dockers = name == DOCKER_PROXY;
        if !is_dockers && !OTHER_PROXIES.contains(&&*name) {
            return BTreeSet::new();
        }
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let words = command.split(|byte| *byte == 0);
        let words: Vec<_> = words.filter_map(|word| std::str::from_utf8(word).ok()).collect();
        if is_dockers {
            let option = words.windows(2).find(|pair| pair[0] == "-container-ip");
            let address = option.and_then(|pair| pair[1].parse().ok());
            return address.map(|address| self.processes_with_address(address)).unwrap_or_default();
        }
        let children = self.processes.iter().filter(|process| process.parent == pid);
        let files = words.iter().filter(|word| word.starts_with('/'));
        let namespaces = children
            .filter_map(|child| namespace_of(child.pid))
            .chain(files.filter_map(|file| inode(Path::new(file))));
        let served = namespaces.filter_map(|namespace| self.by_namespace().get(&namespace));
        served.flatten().copied().collect()
    }
}

fn namespace_of(pid: u32) -> Option<u64> {
    inode(Path::new(&format!("/proc/{pid}/ns/net")))
}

fn inode(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|file| file.ino())
}

/// The addresses of the network namespace that a process is in.
fn addresses(pid: u32) -> BTreeSet<IpAddr> {
    let read =
        |file: &str| fs::read_to_string(format!("/proc/{pid}/net/{file}")).unwrap_or_default();
    let mut addresses = ipv4_addresses(&read("fib_trie"));
    let ipv6 = read("if_inet6");
    let first_words = ipv6.lines().filter_map(|line| line.split_whitespace().next());
    let parsed = first_words.filter_map(|digits| u128::from_str_radix(digits, 16).ok());
    addresses.extend(parsed.map(|bits| IpAddr::from(Ipv6Addr::from(bits))));
    addresses
}

/// Parses the local addresses from `fib_trie`, the kernel's routing table. Each address is on a line of its own, and
/// the next line has its type.
fn ipv4_addresses(routes: &str) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    let mut last: Option<Ipv4Addr> = None;
    for line in routes.lines() {
        if let Some((_, address)) = line.split_once("|-- ") {
            last = address.trim().parse().ok();
        } else if line.contains("/32 host LOCAL") {
            addresses.extend(last.map(IpAddr::from));
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_parsed_from_the_routing_table() {
        let routes = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n\
                      Local:\n     |-- 127.0.0.1\n        /32 host LOCAL\n     |-- 172.17.0.2\n        \
                      /32 host LOCAL\n     |-- 172.17.255.255\n        /32 link BROADCAST\n";
        let expected: [IpAddr; 2] = ["127.0.0.1".parse().unwrap(), "172.17.0.2".parse().unwrap()];
        assert_eq!(ipv4_addresses(routes), expected.into());
        assert!(addresses(std::process::id()).contains(&Ipv4Addr::LOCALHOST.into()));
    }
}
