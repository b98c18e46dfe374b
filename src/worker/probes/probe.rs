//! Probes whether a port is free by binding it.
//!
//! The port is bound for TCP and UDP, over IPv4 and IPv6, on the wildcard address. Any socket on
//! the port makes one of the four attempts fail, whether it listens, is connected or is only bound.
//! The probe does not set SO_REUSEADDR: with it, a port would appear free while another server with
//! that option has bound it and does not listen yet.
//!
//! Without SO_REUSEADDR, a port also appears in use for a minute after a server there has closed
//! its connections (TIME_WAIT). If only such sockets are on the port, the result is
//! [`Probe::Closing`]. Another server can bind the port at once if it sets SO_REUSEADDR, and if the
//! earlier server has set it, too.
//!
//! A port that a firewall rule redirects can be bound, but its connections never reach the socket.
//! It counts as in use.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

use super::firewall::Firewall;
use super::processes;
use super::sockets::{SocketState, sockets};

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    Free,
    /// The port only has closed connections, such as in TIME_WAIT.
    Closing {
        /// Whether a server with SO_REUSEADDR can bind the port.
        reusable: bool,
    },
    /// In use. The text has the error and, if it is known, the process.
    InUse(String),
    /// The port could not be probed, for example because this process may not bind it.
    Unknown(String),
}

const KINDS: [(SocketType, AddressFamily, &str); 4] = [
    (SocketType::STREAM, AddressFamily::INET, "TCP 0.0.0.0"),
    (SocketType::STREAM, AddressFamily::INET6, "TCP [::]"),
    (SocketType::DGRAM, AddressFamily::INET, "UDP 0.0.0.0"),
    (SocketType::DGRAM, AddressFamily::INET6, "UDP [::]"),
];

/// Probes ports, one after the other. This blocks: it makes system calls, and may scan all
/// processes for an owner.
pub fn probe_each(ports: &[u16]) -> impl Iterator<Item = (u16, Probe)> {
    let rules = Firewall::default().published().map(<[_]>::to_vec);
    ports.iter().map(move |&port| match (probe(port), &rules) {
        (probed @ (Probe::InUse(_) | Probe::Unknown(_)), _) => (port, probed),
        (_, Err(error)) => (port, Probe::Unknown(format!("firewall rules: {error}"))),
        (_, Ok(rules)) if rules.iter().any(|rule| rule.ports.contains(&port)) => {
            (port, Probe::InUse("a firewall rule redirects its connections".into()))
        }
        (probed, Ok(_)) => (port, probed),
    })
}

fn probe(port: u16) -> Probe {
    let (mut closing, mut reusable) = (false, true);
    for (kind, family, shown) in KINDS {
        match try_bind(kind, family, port, false) {
            Ok(()) => {}
            // The host has no IPv6.
            Err(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL) if family == AddressFamily::INET6 => {}
            Err(Errno::ADDRINUSE) if kind == SocketType::STREAM && is_closing(port) => {
                closing = true;
                reusable &= try_bind(kind, family, port, true).is_ok();
            }
            // The last closed connection may have disappeared since the first attempt.
            Err(Errno::ADDRINUSE) if try_bind(kind, family, port, false).is_ok() => {}
            Err(Errno::ADDRINUSE) => {
                let error = io::Error::from(Errno::ADDRINUSE);
                return Probe::InUse(format!("{shown}: {error}{}", describe_owner(port)));
            }
            Err(error) => return Probe::Unknown(format!("{shown}: {}", io::Error::from(error))),
        }
    }
    if closing { Probe::Closing { reusable } } else { Probe::Free }
}

fn try_bind(kind: SocketType, family: AddressFamily, port: u16, reuse: bool) -> Result<(), Errno> {
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    if reuse {
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    if family == AddressFamily::INET {
        return bind(&socket, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
    }
    // Without this, the socket would cover IPv4 too, and conflict with the probe of IPv4.
    sockopt::set_ipv6_v6only(&socket, true)?;
    bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
}

/// Whether the port certainly has sockets, and all of them are closed connections.
fn is_closing(port: u16) -> bool {
    let sockets = sockets(&[port..=port]).unwrap_or_default();
    !sockets.is_empty() && sockets.iter().all(|socket| socket.state == SocketState::Closing)
}

/// The owner of the port as text, such as " by process 42 (python3)"; empty if it is unknown.
pub fn describe_owner(port: u16) -> String {
    let sockets = sockets(&[port..=port]).unwrap_or_default();
    let inodes = sockets.iter().filter(|s| s.inode != 0).map(|s| s.inode).collect();
    let all = processes::processes().unwrap_or_default();
    let owner = processes::owners(&inodes, &all).of.into_values().flatten().next();
    owner.map_or_else(String::new, |pid| format!(" by {}", processes::describe(pid)))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::OwnedFd;
    use std::sync::atomic::{AtomicU16, Ordering};

    use super::*;
    use crate::testing::eventually;

    fn in_use(probe: &Probe, shown: &str) -> bool {
        matches!(probe, Probe::InUse(why) if why.starts_with(shown))
    }

    /// A free port that is different for each test. It is above the ports of the cluster tests and
    /// below the ephemeral ports, so that it stays free.
    fn free_port() -> u16 {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let start = 28_000 + (std::process::id() % 4_000) as u16;
        loop {
            let port = start + NEXT.fetch_add(1, Ordering::Relaxed);
            if probe(port) == Probe::Free {
                return port;
            }
        }
    }

    fn until(port: u16, wanted: Probe) {
        eventually(|| match probe(port) {
            found if found == wanted => Ok(()),
            found => Err(found),
        });
    }

    fn until_in_use(port: u16, by: &str) {
        eventually(|| match probe(port) {
            found if in_use(&found, by) => Ok(()),
            found => Err(found),
        });
    }

    fn tcp_socket() -> OwnedFd {
        socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap()
    }

    /// Closes a connection after the server has closed it. A process that another test is starting
    /// can delay that.
    fn close_after_server(mut client: TcpStream) {
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }

    fn listen(address: &str, port: u16) -> TcpListener {
        eventually(|| TcpListener::bind((address, port)))
    }

    #[test]
    fn every_kind_of_socket_on_a_port_is_found() {
        let port = free_port();
        let listener = listen("127.0.0.1", port);
        let by = format!("by process {}", std::process::id());
        eventually(|| match probe(port) {
            Probe::InUse(why) if why.starts_with("TCP 0.0.0.0: Address") && why.contains(&by) => {
                Ok(())
            }
            found => Err(found),
        });
        drop(listener);
        until(port, Probe::Free);
        let listener = listen("::1", port);
        until_in_use(port, "TCP [::]");
        drop(listener);
        until(port, Probe::Free);
        for (address, shown) in [("127.0.0.1", "UDP 0.0.0.0"), ("::1", "UDP [::]")] {
            let socket = eventually(|| UdpSocket::bind((address, port)));
            until_in_use(port, shown);
            drop(socket);
            until(port, Probe::Free);
        }
    }

    /// A socket that another server has bound with SO_REUSEADDR, and on which it does not listen
    /// yet.
    #[test]
    fn port_that_is_bound_with_reuseaddr_is_in_use() {
        let port = free_port();
        let bound = tcp_socket();
        sockopt::set_socket_reuseaddr(&bound, true).unwrap();
        eventually(|| bind(&bound, &SocketAddr::from(([127, 0, 0, 1], port))));
        assert!(in_use(&probe(port), "TCP 0.0.0.0"));
    }

    #[test]
    fn port_with_closed_connections_is_closing() {
        let port = free_port();
        let listener = listen("127.0.0.1", port);
        let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (server, _) = listener.accept().unwrap();
        // The server closes first, so its side of the connection stays in TIME_WAIT.
        drop((server, listener));
        close_after_server(client);
        let left = sockets(&[port..=port]).unwrap();
        assert!(left.iter().any(|s| s.port == port && s.state == SocketState::Closing), "{left:?}");
        until(port, Probe::Closing { reusable: true });
        listen("127.0.0.1", port); // std sets SO_REUSEADDR
    }

    #[test]
    fn closed_connections_of_a_server_without_reuseaddr_are_no_conflict() {
        let port = free_port();
        let strict = tcp_socket();
        eventually(|| bind(&strict, &SocketAddr::from(([127, 0, 0, 1], port))));
        rustix::net::listen(&strict, 1).unwrap();
        let listener = TcpListener::from(strict);
        let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        drop((listener.accept().unwrap(), listener));
        close_after_server(client);
        until(port, Probe::Closing { reusable: false });
    }

    /// Field failure gpustack-4557: the local port of an outgoing connection was allocated.
    #[test]
    fn the_local_port_of_a_connection_is_in_use() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let local = stream.local_addr().unwrap().port();
        assert!(in_use(&probe(local), "TCP 0.0.0.0"));
    }
}
