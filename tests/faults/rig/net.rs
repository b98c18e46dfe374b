//! A private network for one run. Each host is a network namespace; a bridge in a further namespace
//! connects them. The network namespace of the machine is never changed, and no route leads out.
//!
//! A single nftables table in the namespace of the bridge decides which packets pass. The code
//! replaces the whole table whenever a fault starts or ends.
//!
//! Namespaces need root. A run without faults of the network uses [`Net::loopback`], where a host
//! is only an address.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use itertools::Itertools as _;
use portwarden_runner::loopback_addresses;

/// The directory of the namespaces that `ip netns` created.
const NAMESPACES: &str = "/run/netns";

/// A host: one address, in its own network namespace or on the loopback interface.
#[derive(Debug, Clone)]
pub struct Host {
    namespace: Option<String>,
    pub address: Ipv4Addr,
}

/// The network of a run. Dropping it deletes all its namespaces.
pub struct Net {
    /// The prefix of its namespaces. `None` on the loopback interface.
    tag: Option<String>,
    hosts: Vec<Host>,
    /// The nftables rules of each active fault.
    rules: BTreeMap<u64, Vec<String>>,
}

impl Net {
    pub fn loopback() -> Net {
        Net { tag: None, hosts: Vec::new(), rules: BTreeMap::new() }
    }

    /// Creates the bridge. This needs root, iproute2 and nftables.
    pub fn create() -> Result<Net, String> {
        let nft = Command::new("nft").arg("--version").output();
        nft.map_err(|e| format!("nft (of nftables) does not run: {e}"))?;
        remove_leftovers();
        let tag = Some(format!("pwf{}", std::process::id()));
        let net = Net { tag, hosts: Vec::new(), rules: BTreeMap::new() };
        let switch = net.switch();
        ip(&["netns", "add", &switch])?;
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "br0", "up"])?;
        Ok(net)
    }

    /// The name of the namespace with the bridge.
    fn switch(&self) -> String {
        format!("{}-switch", self.tag.as_ref().expect("the network has namespaces"))
    }

    /// Adds a host. In a namespace, its address comes from the range that RFC 2544 reserves for
    /// network tests.
    pub fn host(&mut self, name: &str) -> Result<Host, String> {
        let Some(tag) = &self.tag else {
            return Ok(Host { namespace: None, address: loopback_addresses()[0] });
        };
        let number = self.hosts.len() as u16 + 1;
        let [high, low] = number.to_be_bytes();
        let address = Ipv4Addr::new(198, 18, high, low);
        let namespace = format!("{tag}-{name}");
        let (switch, port) = (self.switch(), format!("p{number}"));
        ip(&["netns", "add", &namespace])?;
        let pair = ["type", "veth", "peer", "name", "eth0", "netns", &namespace];
        ip(&[&["-n", &switch, "link", "add", &port][..], &pair].concat())?;
        ip(&["-n", &switch, "link", "set", &port, "master", "br0", "up"])?;
        ip(&["-n", &namespace, "addr", "add", &format!("{address}/16"), "dev", "eth0"])?;
        ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
        let host = Host { namespace: Some(namespace), address };
        self.hosts.push(host.clone());
        Ok(host)
    }

    /// Adds the nftables rules of a fault.
    pub fn add_rules(&mut self, fault: u64, rules: Vec<String>) {
        self.rules.insert(fault, rules);
        self.apply();
    }

    /// Removes the rules of a fault.
    pub fn remove_rules(&mut self, fault: u64) {
        if self.rules.remove(&fault).is_some() {
            self.apply();
        }
    }

    /// Replaces the nftables table with the rules of all active faults.
    fn apply(&self) {
        let rules: Vec<_> = self.rules.values().flatten().map(String::as_str).collect();
        let table = format!(
            "table bridge faults\ndelete table bridge faults\ntable bridge faults {{\n\
             chain forward {{\ntype filter hook forward priority 0; policy accept;\n{}\n}}\n}}\n",
            rules.join("\n")
        );
        let switch = Host { namespace: Some(self.switch()), address: Ipv4Addr::UNSPECIFIED };
        let mut nft = Command::new("nft");
        switch.run_in(&mut nft);
        let mut nft = nft.args(["-f", "-"]).stdin(Stdio::piped()).spawn().expect("nft runs");
        let written = nft.stdin.take().expect("piped").write_all(table.as_bytes());
        written.expect("nft reads");
        assert!(nft.wait().expect("nft ends").success(), "nft rejects the table:\n{table}");
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        let hosts = self.hosts.iter().filter_map(|host| host.namespace.clone());
        for namespace in hosts.chain(self.tag.is_some().then(|| self.switch())) {
            let _ = ip(&["netns", "delete", &namespace]);
        }
    }
}

/// A rule that drops all packets from one host to another.
pub fn cut(from: Ipv4Addr, to: Ipv4Addr) -> String {
    format!("ip saddr {from} ip daddr {to} drop")
}

/// A rule that drops this percentage of the packets from one host to another.
pub fn lose(from: Ipv4Addr, to: Ipv4Addr, percent: u32) -> String {
    format!("ip saddr {from} ip daddr {to} numgen random mod 100 < {percent} drop")
}

/// The packets that a firewall on a host drops. It tells them apart by the side that has opened
/// their connection.
#[derive(Clone, Copy)]
pub enum Blocked {
    /// Others cannot call the host.
    Inbound,
    /// The host cannot call others.
    Outbound,
    /// The requests of the host arrive, but their responses do not.
    Responses,
}

/// A rule that drops packets of new and established connections to these listening ports.
pub fn block(host: Ipv4Addr, blocked: Blocked, ports: &[u16]) -> String {
    let ports = format!("{{ {} }}", ports.iter().join(", "));
    match blocked {
        Blocked::Inbound => format!("ip daddr {host} tcp dport {ports} drop"),
        Blocked::Outbound => format!("ip saddr {host} tcp dport {ports} drop"),
        // Packets without data still pass. Without its acknowledgements, TCP would soon stop
        // sending the requests.
        Blocked::Responses => format!("ip daddr {host} tcp sport {ports} tcp flags psh drop"),
    }
}

impl Host {
    fn file(&self) -> Option<File> {
        let path: PathBuf = [NAMESPACES, self.namespace.as_ref()?].iter().collect();
        Some(File::open(path).expect("the namespace is there"))
    }

    /// Moves the calling thread into the namespace permanently. All sockets that it opens from now
    /// on belong to the host.
    pub fn enter(&self) {
        let Some(file) = self.file() else { return };
        // SAFETY: a system call on a descriptor that is open; it changes this thread alone.
        let moved = unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(moved, 0, "setns: {}", std::io::Error::last_os_error());
    }

    /// Makes the command run on this host. The kernel kills it when the thread that started it
    /// ends.
    pub fn run_in(&self, command: &mut Command) {
        let file = self.file();
        // SAFETY: the closure only makes system calls, which are allowed between fork and exec.
        unsafe {
            command.pre_exec(move || {
                let enter = |file: &File| libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET);
                let moved = file.as_ref().map_or(0, enter);
                let bound = libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                if moved == 0 && bound == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
            });
        }
    }
}

fn ip(args: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(args).output();
    let output = output.map_err(|e| format!("ip (of iproute2) does not run: {e}"))?;
    if output.status.success() {
        Ok(())
    } else {
        let why = String::from_utf8_lossy(&output.stderr).into_owned();
        Err(format!("ip {}: {why}", args.join(" ")))
    }
}

/// Deletes the namespaces of earlier runs that were killed before they could clean up.
fn remove_leftovers() {
    for entry in std::fs::read_dir(NAMESPACES).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix("pwf").and_then(|rest| rest.split('-').next());
        let gone = |pid: &str| !std::path::Path::new("/proc").join(pid).exists();
        if pid.is_some_and(|pid| pid.parse::<u32>().is_ok() && gone(pid)) {
            let _ = ip(&["netns", "delete", &name]);
        }
    }
}
