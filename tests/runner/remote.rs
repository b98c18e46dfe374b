//! A host that reaches the nodes of a [`Cluster`] from a network of its own, and that a test can
//! disconnect.
//!
//! The nodes listen on loopback addresses, which another namespace cannot reach. So the test
//! listens on a second host of that network, and relays the connections.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::{io, thread};

use itertools::Itertools as _;

use crate::cli::{binary, must_run};
use crate::cluster::Cluster;
use crate::network::{Host, Network};
use crate::spawned::Spawned;

/// The flags with which `unshare` starts a program in a new PID namespace, as in a container. When
/// that program ends, the kernel kills all other processes of the namespace.
pub const NEW_PID_NAMESPACE: [&str; 4] = ["--pid", "--fork", "--kill-child", "--mount-proc"];

pub struct RemoteHost {
    pub host: Host,
    gateway: Host,
    /// The addresses of the relays, as a value for `--endpoints`.
    endpoints: String,
}

impl RemoteHost {
    pub fn new(cluster: &Cluster) -> RemoteHost {
        let mut network = Network::new();
        let (gateway, host) = (network.add_host(), network.add_host());
        let endpoints = cluster.nodes.iter().map(|node| relay(&gateway, node.client())).join(",");
        RemoteHost { host, gateway, endpoints }
    }

    /// Starts a `portwarden` subcommand on the host.
    pub fn cli(&self, cluster: &Cluster, args: &[&str]) -> Spawned {
        let mut command = self.host.command(binary());
        command.args(["--endpoints", &self.endpoints]).args(args);
        Spawned::start(cluster, format!("remote: {}", args.join(" ")), command)
    }

    /// Like [`RemoteHost::cli`], but in a [`NEW_PID_NAMESPACE`].
    pub fn contained(&self, cluster: &Cluster, args: &[&str]) -> Spawned {
        let mut command = self.host.command("unshare");
        command.args(NEW_PID_NAMESPACE).arg(binary());
        command.args(["--endpoints", &self.endpoints]).args(args);
        Spawned::start(cluster, format!("contained: {}", args.join(" ")), command)
    }

    /// Takes the connection down. All packets are lost until [`RemoteHost::reconnect`].
    pub fn disconnect(&self) {
        must_run(self.gateway.command("ip").args(["link", "set", "eth0", "down"]));
    }

    pub fn reconnect(&self) {
        must_run(self.gateway.command("ip").args(["link", "set", "eth0", "up"]));
    }
}

/// Starts a relay from a port of the gateway to a node, and returns the address of that port.
fn relay(gateway: &Host, node: String) -> String {
    // A socket stays in the namespace of the thread that has opened it.
    let listen = || {
        gateway.enter();
        TcpListener::bind((gateway.address, 0)).expect("the address of the gateway")
    };
    let listener = thread::scope(|scope| scope.spawn(listen).join()).expect("a listener");
    let address = listener.local_addr().expect("it is bound").to_string();

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // If the node is down, the relay closes the connection.
            let Ok(server) = TcpStream::connect(&node) else { continue };
            copy_in_background(&client, &server);
            copy_in_background(&server, &client);
        }
    });
    address
}

fn copy_in_background(from: &TcpStream, to: &TcpStream) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("another handle"));
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    });
}
