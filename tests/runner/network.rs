//! Private networks for tests. Each [`Host`] is a network namespace, and a bridge in a further
//! namespace connects the hosts of a [`Network`]. The network namespace of the test is never
//! changed, and no route leads out.
//!
//! Namespaces need root and iproute2. Each one is deleted when its last handle is dropped.

use std::ffi::OsStr;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::cli::must_run;
use crate::node::loopback_addresses;

/// The directory of the namespaces that `ip netns` has created.
const NAMESPACES: &str = "/run/netns";
/// The name of each namespace has this prefix, the pid of its test, and a number.
const PREFIX: &str = "portwarden-test-";

/// Hosts that can reach each other. Their addresses are 10.65.0.1, 10.65.0.2 and so on.
pub struct Network {
    switch: Arc<Namespace>,
    host_count: u16,
}

impl Network {
    pub fn new() -> Network {
        let switch = Namespace::new();
        switch.ip("link add name br0 type bridge");
        switch.ip("link set br0 up");
        Network { switch, host_count: 0 }
    }

    /// Adds a host with the next address, on its interface `eth0`.
    pub fn add_host(&mut self) -> Host {
        self.host_count += 1;
        let [high, low] = self.host_count.to_be_bytes();
        let address = Ipv4Addr::new(10, 65, high, low);
        let port = format!("port{}", self.host_count);

        let own = Namespace::new();
        own.ip(&format!("link add eth0 type veth peer name {port} netns {}", self.switch.name));
        own.ip(&format!("address add {address}/16 dev eth0"));
        own.ip("link set eth0 up");
        self.switch.ip(&format!("link set {port} master br0 up"));

        Host { address, namespace: Some(own), _switch: Some(self.switch.clone()) }
    }

    /// Replaces the nftables rules that decide which packets the bridge forwards.
    pub fn set_rules(&self, rules: &[&str]) {
        let table = format!(
            "table bridge faults\ndelete table bridge faults\ntable bridge faults {{\n\
             chain forward {{\ntype filter hook forward priority 0; policy accept;\n{}\n}}\n}}\n",
            rules.join("\n")
        );
        must_run(self.switch.command("nft").arg(table));
    }
}

/// An IP address, and the network namespace that has it.
#[derive(Debug, Clone)]
pub struct Host {
    pub address: Ipv4Addr,
    /// `None` is the namespace of the test.
    namespace: Option<Arc<Namespace>>,
    /// Keeps the bridge alive after its [`Network`] is dropped.
    _switch: Option<Arc<Namespace>>,
}

impl Host {
    /// Creates a host that has only a loopback interface.
    pub fn isolated() -> Host {
        Host { address: Ipv4Addr::LOCALHOST, namespace: Some(Namespace::new()), _switch: None }
    }

    /// Creates a host that is only a loopback address of the test, and so needs no root.
    pub fn without_namespace() -> Host {
        Host { address: loopback_addresses()[0], namespace: None, _switch: None }
    }

    /// A command that runs a program on this host, with the host's interfaces in `/sys`.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        match &self.namespace {
            Some(namespace) => namespace.command(program),
            None => Command::new(program),
        }
    }

    /// Makes the command run on this host, with the mounts of the test. The kernel kills it when
    /// the thread that started it ends.
    pub fn run_in(&self, command: &mut Command) {
        let file = self.namespace.as_deref().map(Namespace::open);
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

    /// Moves the calling thread to this host permanently. All sockets that it opens from now on
    /// belong to the host.
    pub fn enter(&self) {
        let Some(file) = self.namespace.as_deref().map(Namespace::open) else { return };
        // SAFETY: a system call on a descriptor that is open; it changes this thread alone.
        let moved = unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(moved, 0, "setns: {}", std::io::Error::last_os_error());
    }
}

#[derive(Debug)]
struct Namespace {
    name: String,
}

impl Namespace {
    fn new() -> Arc<Namespace> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        if number == 0 {
            delete_orphaned_namespaces();
        }

        let name = format!("{PREFIX}{}-{number}", std::process::id());
        must_run(Command::new("ip").args(["netns", "add", &name]));
        let namespace = Namespace { name };
        namespace.ip("link set lo up");
        Arc::new(namespace)
    }

    fn ip(&self, line: &str) {
        must_run(Command::new("ip").args(["-n", &self.name]).args(line.split(' ')));
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name]).arg(program);
        command
    }

    fn open(&self) -> File {
        File::open(Path::new(NAMESPACES).join(&self.name)).expect("the namespace exists")
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        delete_namespace(&self.name);
    }
}

/// The kernel keeps a deleted namespace as long as a process runs in it.
fn delete_namespace(name: &str) {
    let _ = Command::new("ip").args(["netns", "delete", name]).output();
}

/// Deletes the namespaces of tests that were killed before they could clean up.
fn delete_orphaned_namespaces() {
    for entry in std::fs::read_dir(NAMESPACES).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some((pid, _)) = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-'))
            && !Path::new("/proc").join(pid).exists()
        {
            delete_namespace(&name);
        }
    }
}
