//! Keeps ports out of service discovery that clients cannot reach at the worker's address. They are
//! called loopback ports after the usual case, but a server that binds only Docker's 172.17.0.1 has
//! one too. So does a server on 0.0.0.0 of a worker whose address is of IPv6.
//!
//! The table stores these ports for each allocation. `run` records them before it confirms its
//! allocation. The agent corrects them after each sample, for the allocations of all clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_proto::v1;
use tracing::debug;

use crate::Seen;
use crate::sockets::{Socket, SocketState, is_loopback};

/// The timeout is short, because a confirmation or the next report waits.
pub const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether connections to the published address of an allocation arrive at one of its ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// They do, or the address leads through DNS or NAT, which this host cannot check.
    Plausible,
    /// They do only if a firewall rule forwards them, and the rules are unreadable.
    Doubtful,
    Unreachable,
}

/// The listeners of a sample.
pub struct Listeners<'a> {
    seen: &'a Seen,
    by_port: BTreeMap<u32, Vec<&'a Socket>>,
}

impl<'a> Listeners<'a> {
    pub fn of(seen: &'a Seen) -> Self {
        let mut by_port = BTreeMap::<u32, Vec<_>>::new();
        for (socket, _) in &seen.sockets {
            if socket.state == SocketState::Listening {
                by_port.entry(socket.port.into()).or_default().push(socket);
            }
        }
        Listeners { seen, by_port }
    }

    /// Returns `None` if the port has no listener. A private allocation has no published address
    /// that its listeners could miss.
    pub fn reach(&self, port: u32, held: &v1::Allocation) -> Option<Reach> {
        let published = held.address.parse::<IpAddr>().ok().map(|address| address.to_canonical());
        // Neither NAT nor a firewall rule changes the IP version of a connection.
        let has_version = |socket: &&&Socket| {
            socket.is_dual_stack
                || published.is_none_or(|address| address.is_ipv6() == socket.address.is_ipv6())
        };
        let usable = self.by_port.get(&port)?.iter().filter(has_version);
        let bound = Vec::from_iter(usable.map(|socket| socket.address));

        let is_local = held.address == "localhost" || published.is_some_and(is_loopback);
        let covers = |address: &IpAddr| {
            address.is_unspecified()
                || Some(*address) == published
                || (is_local && address.is_loopback())
        };

        if held.is_private() || bound.iter().any(covers) {
            return Some(Reach::Plausible);
        }
        if bound.iter().all(IpAddr::is_loopback) {
            return Some(Reach::Unreachable);
        }
        if !published.is_some_and(|address| self.seen.addresses.contains(&address)) {
            return Some(Reach::Plausible);
        }
        Some(if self.seen.may_miss_forwarding { Reach::Doubtful } else { Reach::Unreachable })
    }

    /// Describes where a port listens, for messages.
    pub fn describe(&self, port: u32) -> String {
        let mut bound = self.by_port.get(&port).into_iter().flatten().map(|socket| socket.address);
        match bound.find(|address| !address.is_loopback()) {
            None => "a loopback address".into(),
            Some(address @ IpAddr::V4(_)) if address.is_unspecified() => "0.0.0.0 (IPv4)".into(),
            Some(address) if address.is_unspecified() => ":: (IPv6)".into(),
            Some(address) => address.to_string(),
        }
    }

    /// Returns the loopback ports of an allocation. A port without a listener keeps its state,
    /// because the sample may be older than the start of the program.
    pub fn loopback_ports(&self, held: &v1::Allocation) -> Vec<u32> {
        let is_hidden = |port: &u32| match self.reach(*port, held) {
            Some(reach) => reach == Reach::Unreachable,
            None => held.loopback_ports.contains(port),
        };
        held.ports.iter().map(|port| port.number).filter(is_hidden).collect()
    }
}

/// Stores the loopback ports of an allocation, if they have changed.
pub async fn record(client: &Client, held: &v1::Allocation, ports: Vec<u32>) {
    if ports != held.loopback_ports
        && let Err(error) = client.set_loopback_ports(&held.name, held.token, ports).await
    {
        debug!(name = held.name, %error, "cannot record the loopback ports");
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use rustix::net::{AddressFamily, SocketType, bind, listen, socket, sockopt};

    use super::*;
    use crate::sockets::sockets;

    fn listening(sockets: &[(u16, &str)]) -> Seen {
        let listener = |&(port, address): &(u16, &str)| {
            let (is_dual_stack, address) = (address == "::", address.parse().unwrap());
            (Socket { address, is_dual_stack, ..Socket::listener(port) }, Default::default())
        };
        let addresses = vec![[10, 0, 0, 7].into(), [172, 17, 0, 1].into()];
        Seen { sockets: sockets.iter().map(listener).collect(), addresses, ..Seen::default() }
    }

    #[test]
    fn listener_at_another_address_is_unreachable_only_if_that_is_certain() {
        let reach = |seen: &Seen, published: &str| {
            let held = v1::Allocation { address: published.into(), ..Default::default() };
            Listeners::of(seen).reach(1, &held).unwrap()
        };

        let on_bridge = listening(&[(1, "172.17.0.1")]);
        assert_eq!(reach(&on_bridge, "10.0.0.7"), Reach::Unreachable);
        for published in ["172.17.0.1", "gpu1", "203.0.113.9"] {
            assert_eq!(reach(&on_bridge, published), Reach::Plausible, "{published}");
        }
        for second in ["10.0.0.7", "0.0.0.0", "::"] {
            let covered = listening(&[(1, "172.17.0.1"), (1, second)]);
            assert_eq!(reach(&covered, "10.0.0.7"), Reach::Plausible, "{second}");
        }

        let unprivileged = Seen { may_miss_forwarding: true, ..on_bridge };
        assert_eq!(reach(&unprivileged, "10.0.0.7"), Reach::Doubtful);
    }

    #[test]
    fn only_a_listener_changes_the_state_of_a_port() {
        let seen = listening(&[(1, "127.0.0.1"), (2, "::"), (3, "127.0.0.1"), (3, "10.0.0.7")]);
        let listeners = Listeners::of(&seen);
        let held = v1::Allocation {
            address: "gpu1".into(),
            ports: (1..=5).map(|number| v1::Port { number, ..Default::default() }).collect(),
            loopback_ports: vec![2, 4],
            ..Default::default()
        };
        assert_eq!(listeners.loopback_ports(&held), [1, 4]);
        let local = v1::Allocation { address: "127.0.0.1".into(), ..held };
        assert_eq!(listeners.loopback_ports(&local), [4]);
    }

    #[test]
    fn listener_is_unreachable_at_an_address_of_the_other_ip_version() {
        let on_all_of_ipv6 = |is_v6_only| {
            let socket = socket(AddressFamily::INET6, SocketType::STREAM, None).unwrap();
            sockopt::set_ipv6_v6only(&socket, is_v6_only).unwrap();
            bind(&socket, &"[::]:0".parse::<SocketAddr>().unwrap()).unwrap();
            listen(&socket, 8).unwrap();
            TcpListener::from(socket)
        };
        let at = |address| TcpListener::bind((address, 0)).unwrap();

        for (listener, reachable) in [
            (at("0.0.0.0"), &["127.0.0.1"][..]),
            (at("127.0.0.1"), &["127.0.0.1"]),
            (at("::1"), &["::1"]),
            (on_all_of_ipv6(true), &["::1"]),
            (on_all_of_ipv6(false), &["127.0.0.1", "::1"]),
        ] {
            let port = listener.local_addr().unwrap().port();
            let inode = rustix::fs::fstat(&listener).unwrap().st_ino;
            let mut found = sockets(&[port..=port]).unwrap();
            found.retain(|socket| socket.inode == inode);
            let sockets = found.into_iter().map(|socket| (socket, Default::default())).collect();
            let seen = Seen { sockets, may_miss_forwarding: true, ..Seen::default() };

            TcpStream::connect((reachable[0], port)).unwrap();
            for address in ["127.0.0.1", "::1"] {
                let held = v1::Allocation { address: address.into(), ..Default::default() };
                let reach = Listeners::of(&seen).reach(port.into(), &held);
                let is_hidden = reach == Some(Reach::Unreachable);
                assert_eq!(is_hidden, !reachable.contains(&address), "{listener:?} at {address}");
            }
        }
    }

    #[test]
    fn forwarded_port_is_reachable_with_either_ip_version() {
        let sockets = vec![(Socket::listener(1), Default::default())];
        let seen = Seen { sockets, ..Seen::default() };
        let held = v1::Allocation { address: "fd00::7".into(), ..Default::default() };
        assert_eq!(Listeners::of(&seen).reach(1, &held), Some(Reach::Plausible));
    }
}
