//! Lists the sockets on some local ports, in the network namespace of this process.
//!
//! The kernel's socket diagnostics (netlink) filter by port, so the sockets that users have on
//! other ports cost little. `/proc/net` has all sockets, and is the fallback for a kernel without
//! these diagnostics.
//!
//! TCP sockets that are bound, but neither listen nor are connected, require the diagnostics of
//! Linux 6.8. On older kernels, only an attempt to bind the port finds these sockets, which is why
//! `run` probes a port before it starts a program ([`super::probe`]). The same holds for such
//! sockets beyond the first [`BOUND_SOCKETS_MAX`].
//!
//! A closed connection remains in the kernel for a while without an owner, for example in the state
//! TIME_WAIT. A port with only such sockets is not in use. A server that binds such a port at once
//! needs SO_REUSEADDR, which servers usually set.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use itertools::{Itertools as _, iproduct};
use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::{NLM_F_DUMP, Parseable as _};
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, SOCK_DIAG_BY_FAMILY, TCP_CLOSE, TCP_LISTEN,
    TCP_SYN_SENT,
};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{InetResponse, InetResponseHeader};
use procfs::net::{TcpNetEntry, UdpNetEntry};
use procfs::{ProcError, ProcResult};

use super::absence::{FORBIDDEN, UNSUPPORTED, absent_if};
use super::netlink;

/// Maximum number of listed TCP sockets that are only bound, for each address family. The kernel's
/// time to list those of one port is quadratic: 20 ms for this number, and 20 s for the 100 000
/// that any user can create.
const BOUND_SOCKETS_MAX: usize = 4096;
/// The bit for these sockets in a set of states: `TCPF_BOUND_INACTIVE` of the kernel's
/// `tcp_states.h`.
const ONLY_BOUND: u32 = 1 << 13;

/// A socket that has a local port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Socket {
    pub port: u16,
    pub state: SocketState,
    pub udp: bool,
    /// The local address. An IPv4-mapped address appears as IPv4.
    pub address: IpAddr,
    /// The socket accepts both IPv4 and IPv6 at all addresses, or it may.
    pub is_dual_stack: bool,
    /// The user who created the socket. Unlike its processes, this is visible to every user.
    pub uid: u32,
    /// The inode number; 0 if no process has the socket open.
    pub inode: u64,
}

impl Socket {
    /// A TCP listener of the kernel at all addresses, which is how a forwarded port appears.
    pub fn listener(port: u16) -> Socket {
        Socket {
            port,
            state: SocketState::Listening,
            udp: false,
            address: Ipv4Addr::UNSPECIFIED.into(),
            is_dual_stack: true,
            uid: 0,
            inode: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SocketState {
    /// The socket accepts connections, or it is a UDP socket that is not connected.
    Listening,
    /// The socket is connected, or only bound.
    Other,
    /// A remaining connection that its process has closed.
    Closing,
}

/// A socket as the kernel lists it.
#[derive(Debug, PartialEq)]
struct Entry {
    local: SocketAddr,
    remote: SocketAddr,
    /// `None` for UDP.
    tcp_state: Option<u8>,
    /// The socket is known to have `IPV6_V6ONLY`, which `/proc` does not show.
    is_v6_only: bool,
    uid: u32,
    inode: u64,
}

/// Lists the sockets on these ports, including those of the kernel itself.
pub fn sockets(ports: &[RangeInclusive<u16>]) -> io::Result<Vec<Socket>> {
    let socket = |Entry { local, remote, tcp_state, is_v6_only, uid, inode }| {
        let state = match tcp_state {
            None if remote.port() == 0 => SocketState::Listening,
            Some(TCP_LISTEN) => SocketState::Listening,
            // A socket that is only bound has the state `TCP_CLOSE`.
            Some(state) if inode == 0 && state != TCP_CLOSE => SocketState::Closing,
            _ => SocketState::Other,
        };
        let address = local.ip().to_canonical();
        let is_dual_stack = address == Ipv6Addr::UNSPECIFIED && !is_v6_only;
        let udp = tcp_state.is_none();
        Socket { port: local.port(), state, udp, address, is_dual_stack, uid, inode }
    };
    Ok(entries(ports)?.into_iter().map(socket).sorted_unstable().dedup().collect())
}

/// Lists the loopback ports to which a socket is connecting (TCP) or connected (UDP), each with the
/// socket's user.
pub fn loopback_clients() -> io::Result<Vec<(u16, u32)>> {
    let mut all = entries(&[0..=u16::MAX])?;
    all.retain(|entry| {
        matches!(entry.tcp_state, None | Some(TCP_SYN_SENT)) && is_loopback(entry.remote.ip())
    });
    Ok(all.iter().map(|client| (client.remote.port(), client.uid)).collect())
}

fn entries(ports: &[RangeInclusive<u16>]) -> io::Result<Vec<Entry>> {
    let mut found = Vec::new();
    for (family, protocol) in iproduct!([AF_INET, AF_INET6], [IPPROTO_TCP, IPPROTO_UDP]) {
        found.extend(match absent_if(&[UNSUPPORTED, FORBIDDEN], dump(family, protocol, ports))? {
            Some(dumped) => dumped,
            None => match from_proc(family, protocol) {
                // The kernel lacks IPv6.
                Err(ProcError::NotFound(_)) if family == AF_INET6 => continue,
                listed => listed.map_err(io::Error::other)?,
            },
        });
    }
    found.retain(|entry| ports.iter().any(|range| range.contains(&entry.local.port())));
    Ok(found)
}

fn from_proc(family: u8, protocol: u8) -> ProcResult<Vec<Entry>> {
    let tcp = |TcpNetEntry { local_address: local, remote_address, state, uid, inode, .. }| Entry {
        local,
        remote: remote_address,
        tcp_state: Some(state.to_u8()),
        is_v6_only: false,
        uid,
        inode,
    };
    let udp = |UdpNetEntry { local_address: local, remote_address: remote, uid, inode, .. }| {
        Entry { local, remote, tcp_state: None, is_v6_only: false, uid, inode }
    };
    Ok(match (family, protocol) {
        (AF_INET, IPPROTO_TCP) => procfs::net::tcp()?.into_iter().map(tcp).collect(),
        (AF_INET, _) => procfs::net::udp()?.into_iter().map(udp).collect(),
        (_, IPPROTO_TCP) => procfs::net::tcp6()?.into_iter().map(tcp).collect(),
        _ => procfs::net::udp6()?.into_iter().map(udp).collect(),
    })
}

/// Java binds `::ffff:127.0.0.1` for `127.0.0.1`.
pub fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Requests sockets from the socket diagnostics.
fn dump(family: u8, protocol: u8, ports: &[RangeInclusive<u16>]) -> io::Result<Vec<Entry>> {
    let entry = |payload: &Vec<u8>| {
        let InetResponse { header, nlas } =
            InetResponse::parse(&payload[..]).map_err(io::Error::other)?;
        let InetResponseHeader { socket_id: id, state, uid, inode, .. } = header;
        let is_v6_only = nlas.contains(&Nla::SkV6Only(true));
        let local = (id.source_address, id.source_port).into();
        let remote = (id.destination_address, id.destination_port).into();
        let tcp_state = (protocol == IPPROTO_TCP).then_some(state);
        Ok(Entry { local, remote, tcp_state, is_v6_only, uid, inode: inode.into() })
    };

    let list = |states: u32, count| {
        // This is `struct inet_diag_req_v2` with no specific socket, followed by its attribute.
        let request =
            [&[family, protocol, 0, 0][..], &states.to_ne_bytes(), &[0; 48], &port_filter(ports)]
                .concat();
        netlink::request_first(count, NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &request)
    };

    let mut response = Vec::new();
    // A socket is bound before it listens or connects, so this order misses none that changes in
    // between.
    if protocol == IPPROTO_TCP {
        response = list(ONLY_BOUND, BOUND_SOCKETS_MAX)?;
    }
    response.extend(list(!ONLY_BOUND, usize::MAX)?);
    response.iter().map(entry).collect()
}

/// Encodes `INET_DIAG_REQ_BYTECODE` of the kernel's `inet_diag.h`, for the local ports from the
/// lowest to the highest of `ports`. A comparison has its code, the bytes to skip if it holds,
/// those if it fails, and its operand. A jump beyond the end excludes the socket.
fn port_filter(ports: &[RangeInclusive<u16>]) -> Vec<u8> {
    let first = ports.iter().map(|range| *range.start()).min().unwrap_or(0);
    let last = ports.iter().map(|range| *range.end()).max().unwrap_or(0);
    let length_and_type = [20, 1].map(u16::to_ne_bytes);
    let at_least = [[2, 8], 20u16.to_ne_bytes(), [0, 0], first.to_ne_bytes()];
    let at_most = [[3, 8], 12u16.to_ne_bytes(), [0, 0], last.to_ne_bytes()];
    [&length_and_type[..], &at_least, &at_most].concat().concat()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsFd;

    use rustix::net::{AddressFamily, SocketType, bind, socket};

    use super::*;

    /// The states of this socket only. Other sockets may use its port for other remote addresses.
    fn states(of: impl AsFd, port: u16, udp: bool) -> Vec<SocketState> {
        let inode = rustix::fs::fstat(of).unwrap().st_ino;
        let all = sockets(&[port..=port]).unwrap().into_iter();
        all.filter(|s| (s.inode, s.port, s.udp) == (inode, port, udp)).map(|s| s.state).collect()
    }

    #[test]
    fn listening_and_connected_sockets_are_found() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let at = listener.local_addr().unwrap();
            assert_eq!(states(&listener, at.port(), false), [SocketState::Listening], "{address}");
            let stream = TcpStream::connect(at).unwrap();
            let local = stream.local_addr().unwrap().port();
            assert_eq!(states(&stream, local, false), [SocketState::Other], "{address}");

            let udp = UdpSocket::bind(address).unwrap();
            let port = udp.local_addr().unwrap().port();
            assert_eq!(states(&udp, port, true), [SocketState::Listening], "{address}");
            udp.connect(at).unwrap();
            assert_eq!(states(&udp, port, true), [SocketState::Other], "{address}");
        }
    }

    #[test]
    fn socket_that_is_only_bound_is_found_since_linux_6_8() {
        let bound = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        bind(&bound, &std::net::SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let name = rustix::net::getsockname(&bound).unwrap();
        let port = std::net::SocketAddrV4::try_from(name).unwrap().port();
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).collect();
        let is_supported = version.as_slice() >= [6, 8].as_slice();
        let seen = states(&bound, port, false);
        let expected = if is_supported { vec![SocketState::Other] } else { vec![] };
        assert_eq!(seen, expected, "Linux {release}");
    }

    #[test]
    fn remains_of_a_closed_connection_are_not_in_use() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let client = TcpStream::connect(at).unwrap();
        let (server, _) = listener.accept().unwrap();
        drop((server, listener)); // the server closes first, so its side remains
        drop(client);
        crate::testing::eventually(|| {
            let mut left = sockets(&[0..=u16::MAX])
                .unwrap()
                .into_iter()
                .filter(|s| !s.udp && s.port == at.port());
            left.find(|socket| socket.state != SocketState::Closing).map_or(Ok(()), Err)
        });
    }

    #[test]
    fn kernel_sends_only_the_requested_ports_and_agrees_with_proc() {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        for port in listeners.iter().map(|listener| listener.local_addr().unwrap().port()) {
            let dumped = dump(AF_INET, IPPROTO_TCP, &[port..=port]).unwrap();
            assert!(dumped.iter().all(|entry| entry.local.port() == port), "{dumped:?}");
            crate::testing::eventually(|| {
                from_proc(AF_INET, IPPROTO_TCP)
                    .unwrap()
                    .contains(&dumped[0])
                    .then_some(())
                    .ok_or(port)
            });
        }
    }
}
