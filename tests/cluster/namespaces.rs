//! Network namespaces: a test runs a worker on a network of its own, and can disconnect it from the
//! cluster.
//!
//! A pair of virtual interfaces connects each namespace to the host. The nodes listen on loopback
//! addresses, which a namespace cannot reach. So a relay on the host forwards connections to them.
//!
//! Creating a namespace needs root and `ip`.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::spawned::Spawned;
use crate::support::{BINARY, Cluster, process_number};

/// A network namespace that can reach the nodes of a cluster. Dropping it deletes it.
pub struct Namespace {
    name: String,
    /// The addresses of the relays, as a value for `--endpoints`.
    endpoints: String,
    /// The interface on the side of the host.
    link: String,
    /// The address of the namespace.
    pub address: Ipv4Addr,
}

/// Runs `ip`. Panics if it fails.
fn ip(args: &[&str]) {
    let output = Command::new("ip").args(args).output().expect("ip runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {}: {stderr}", args.join(" "));
}

impl Namespace {
    /// Creates a namespace, with one relay for each node.
    pub fn new(cluster: &Cluster) -> Namespace {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let process = process_number();
        let name = format!("pw-{process}-{number}");
        let (link, inside) = (format!("pw{process}h{number}"), format!("pw{process}i{number}"));
        // A /30 network in 10.64.0.0 to 10.127.255.255, chosen by process and number.
        let subnet = |last: u8| {
            let third = (process << 2 | number >> 6) as u8;
            Ipv4Addr::new(
                10,
                64 + (process >> 6) as u8 % 64,
                third,
                ((number & 63) << 2) as u8 + last,
            )
        };
        let (host, guest) = (subnet(1), subnet(2));
        ip(&["netns", "add", &name]);
        let mut namespace = Namespace { endpoints: String::new(), name, link, address: guest };
        ip(&["link", "add", &namespace.link, "type", "veth", "peer", "name", &inside]);
        ip(&["link", "set", &inside, "netns", &namespace.name]);
        ip(&["address", "add", &format!("{host}/30"), "dev", &namespace.link]);
        ip(&["link", "set", &namespace.link, "up"]);
        for args in [
            &["address", "add", &format!("{guest}/30"), "dev", &inside][..],
            &["link", "set", &inside, "up"],
            &["link", "set", "lo", "up"],
        ] {
            ip(&[&["-n", &namespace.name], args].concat());
        }
        let reached = cluster.nodes.iter().map(|node| relay(host, node.client()));
        let endpoints = reached.collect::<Vec<_>>().join(",");
        namespace.endpoints = endpoints;
        namespace
    }

    /// A command that runs a program in the namespace.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name]).arg(program);
        command
    }

    /// Starts a `portwarden` subcommand in the namespace.
    pub fn cli(&self, cluster: &Cluster, args: &[&str]) -> Spawned {
        let mut command = self.command(Path::new(BINARY));
        command.args(["--endpoints", &self.endpoints]).args(args);
        Spawned::start(cluster, format!("in {}: {}", self.name, args.join(" ")), command)
    }

    /// Like [`Namespace::cli`], in a new PID namespace, as in a container. When its first process
    /// ends, the kernel kills all others.
    pub fn contained(&self, cluster: &Cluster, args: &[&str]) -> Spawned {
        let mut command = self.command(Path::new("unshare"));
        command.args(["--pid", "--fork", "--kill-child", "--mount-proc", BINARY]);
        command.args(["--endpoints", &self.endpoints]).args(args);
        Spawned::start(cluster, format!("contained: {}", args.join(" ")), command)
    }

    /// Takes the connection down. All packets are lost until [`Namespace::reconnect`].
    pub fn disconnect(&self) {
        ip(&["link", "set", &self.link, "down"]);
    }

    pub fn reconnect(&self) {
        ip(&["link", "set", &self.link, "up"]);
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // The kernel keeps the namespace as long as a process runs in it.
        let _ = Command::new("ip").args(["link", "delete", &self.link]).output();
        let _ = Command::new("ip").args(["netns", "delete", &self.name]).output();
    }
}

/// Starts a relay from an address of the host to a node, and returns that address.
fn relay(host: Ipv4Addr, to: String) -> String {
    let listener = TcpListener::bind((host, 0)).expect("an address of this host");
    let at = listener.local_addr().expect("it is bound").to_string();
    std::thread::spawn(move || {
        for from in listener.incoming().flatten() {
            // If the node is down, the relay closes the connection.
            let Ok(to) = TcpStream::connect(&to) else { continue };
            for (mut from, mut to) in [(clone(&from), clone(&to)), (to, from)] {
                std::thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Both);
                    let _ = from.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    });
    at
}

fn clone(stream: &TcpStream) -> TcpStream {
    stream.try_clone().expect("another handle")
}
