//! Lists the sockets on some local ports, in the network namespace of this process.
//!
//! The kernel's socket diagnostics (netlink) filter by port, so the sockets that users have on other ports cost little.
//! `/proc/net` has all sockets, and is the fallback for a kernel without these diagnostics.
//!
//! TCP sockets that are bound, but neither listen nor are connected, require the diagnostics of Linux 6.8. On older
//! kernels, only an attempt to bind the port finds these sockets, which is why `run` probes a port before it starts a
//! program ([`super::probe`]).
//!
//! A closed connection remains in the kernel for a while without an owner, for example in the state TIME_WAIT. A port
//! with only such sockets is not in use. A server that binds such a port at once needs SO_REUSEADDR, which servers
//! usually set.

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use itertools::{Itertools as _, iproduct};
use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use netlink_packet_core::{NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, TCP_CLOSE, TCP_LISTEN,
};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_sys::{Socket as Netlink, SocketAddr, protocols::NETLINK_SOCK_DIAG};
use procfs::net::{TcpNetEntry, TcpState, UdpNetEntry};
use procfs::{ProcError, ProcResult};

use super::absence::{FORBIDDEN, UNSUPPORTED, absent_if};

/// Size of the buffer for one datagram. The kernel sends no larger ones.
pub(super) const DATAGRAM_MAX_BYTES: usize = 32 << 10;
/// Maximum number of datagrams in one response of the kernel; no host has sockets or firewall rules for so many.
pub(super) const DATAGRAMS_MAX: usize = 1 << 16;

/// A socket that has a local port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Socket {
    pub port: u16,
    pub state: SocketState,
    pub udp: bool,
    /// The local address is a loopback address.
    pub loopback: bool,
    /// The inode number; 0 if no process has the socket open.
    pub inode: u64,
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

/// Lists the sockets on these ports, including those of the kernel itself.
pub fn sockets(ports: &[RangeInclusive<u16>]) -> io::Result<Vec<Socket>> {
    let mut found = Vec::new();
    for (family, protocol) in iproduct!([AF_INET, AF_INET6], [IPPROTO_TCP, IPPROTO_UDP]) {
        found.extend(match absent_if(&[UNSUPPORTED, FORBIDDEN], dump(family, protocol, ports))? {
            Some(dumped) => dumped,
            None => match from_proc(family, protocol) {
                Err(ProcError::NotFound(_)) if family == AF_INET6 => continue, // the kernel lacks IPv6
                listed => listed.map_err(io::Error::other)?,
            },
        });
    }
    found.retain(|socket| ports.iter().any(|range| range.contains(&socket.port)));
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Lists the loopback ports to which a socket is connecting (TCP) or connected (UDP), each with the socket's user.
pub fn loopback_clients() -> io::Result<Vec<(u16, u32)>> {
    let mut clients = Vec::new();
    let tcp = both_families([procfs::net::tcp(), procfs::net::tcp6()])?;
    let connecting = tcp.iter().filter(|it| it.state == TcpState::SynSent);
    clients.extend(connecting.map(|it| (it.remote_address, it.uid)));
    let udp = both_families([procfs::net::udp(), procfs::net::udp6()])?;
    clients.extend(udp.iter().map(|it| (it.remote_address, it.uid)));
    clients.retain(|(to, _)| is_loopback(to.ip()));
    Ok(clients.into_iter().map(|(to, uid)| (to.port(), uid)).collect())
}

/// A kernel without IPv6 lacks the second list.
fn both_families<T>(lists: [ProcResult<Vec<T>>; 2]) -> io::Result<Vec<T>> {
    let lists = lists.into_iter().filter(|list| !matches!(list, Err(ProcError::NotFound(_))));
    lists.flatten_ok().try_collect().map_err(io::Error::other)
}

fn from_proc(family: u8, protocol: u8) -> ProcResult<Vec<Socket>> {
    Ok(match (family, protocol) {
        (AF_INET, IPPROTO_TCP) => procfs::net::tcp()?.iter().map(tcp).collect(),
        (AF_INET, _) => procfs::net::udp()?.iter().map(udp).collect(),
        (_, IPPROTO_TCP) => procfs::net::tcp6()?.iter().map(tcp).collect(),
        _ => procfs::net::udp6()?.iter().map(udp).collect(),
    })
}

fn tcp(entry: &TcpNetEntry) -> Socket {
    let state = match entry.state {
        TcpState::Listen => SocketState::Listening,
        TcpState::TimeWait => SocketState::Closing,
        _ if entry.inode == 0 => SocketState::Closing,
        _ => SocketState::Other,
    };
    let loopback = is_loopback(entry.local_address.ip());
    Socket { port: entry.local_address.port(), state, udp: false, loopback, inode: entry.inode }
}

fn udp(entry: &UdpNetEntry) -> Socket {
    let connected = entry.remote_address.port() != 0;
    let state = if connected { SocketState::Other } else { SocketState::Listening };
    let loopback = is_loopback(entry.local_address.ip());
    Socket { port: entry.local_address.port(), state, udp: true, loopback, inode: entry.inode }
}

/// Java binds `::ffff:127.0.0.1` for `127.0.0.1`.
pub fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

/// Requests sockets from the socket diagnostics.
fn dump(family: u8, protocol: u8, ports: &[RangeInclusive<u16>]) -> io::Result<Vec<Socket>> {
    let mut netlink = Netlink::new(NETLINK_SOCK_DIAG)?;
    netlink.bind_auto()?;
    netlink.connect(&SocketAddr::new(0, 0))?;
    netlink.send(&request(family, protocol, &port_filter(ports)), 0)?;
    let mut found = Vec::new();
    for _ in 0..DATAGRAMS_MAX {
        let mut datagram = Vec::with_capacity(DATAGRAM_MAX_BYTES);
        netlink.recv(&mut datagram, 0)?;
        if !read(&datagram, protocol == IPPROTO_UDP, &mut found)? {
            return Ok(found);
        }
    }
    Err(io::Error::other("the kernel's response about sockets is too long"))
}

fn request(family: u8, protocol: u8, filter: &[u8]) -> Vec<u8> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let socket_id = if family == AF_INET { SocketId::new_v4() } else { SocketId::new_v6() };
    let request = InetRequest {
        family,
        protocol,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::from_bits_retain(u32::MAX),
        socket_id,
    };
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    // The library cannot add attributes. A message begins with its length.
    let length = (bytes.len() + filter.len()) as u32;
    [&length.to_ne_bytes(), &bytes[4..], filter].concat()
}

/// Encodes `INET_DIAG_REQ_BYTECODE` of the kernel's `inet_diag.h`, for the local ports from the lowest to the highest of
/// `ports`. A comparison has its code, the bytes to skip if it holds, those if it fails, and its operand. A jump beyond the
/// end excludes the socket.
fn port_filter(ports: &[RangeInclusive<u16>]) -> Vec<u8> {
    let first = ports.iter().map(|range| *range.start()).min().unwrap_or(0);
    let last = ports.iter().map(|range| *range.end()).max().unwrap_or(0);
    let length_and_type = [20, 1].map(u16::to_ne_bytes);
    let at_least = [[2, 8], 20u16.to_ne_bytes(), [0, 0], first.to_ne_bytes()];
    let at_most = [[3, 8], 12u16.to_ne_bytes(), [0, 0], last.to_ne_bytes()];
    [&length_and_type[..], &at_least, &at_most].concat().concat()
}

/// Adds the sockets of one datagram to `found`. Returns false if it was the last datagram of the response.
fn read(mut datagram: &[u8], udp: bool, found: &mut Vec<Socket>) -> io::Result<bool> {
    while !datagram.is_empty() {
        let message = NetlinkMessage::<SockDiagMessage>::deserialize(datagram);
        let message = message.map_err(io::Error::other)?;
        match message.payload {
            NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(response)) => {
                let port = response.header.socket_id.source_port;
                let inode = u64::from(response.header.inode);
                let loopback = is_loopback(response.header.socket_id.source_address);
                let state = match response.header.state {
                    _ if udp && response.header.socket_id.destination_port == 0 => {
                        SocketState::Listening
                    }
                    TCP_LISTEN => SocketState::Listening,
                    // A socket that is only bound has the state `TCP_CLOSE`.
                    state if udp || inode != 0 || state == TCP_CLOSE => SocketState::Other,
                    _ => SocketState::Closing,
                };
                found.push(Socket { port, state, udp, loopback, inode });
            }
            NetlinkPayload::Done(done) if done.code >= 0 => return Ok(false),
            NetlinkPayload::Done(done) => return Err(io::Error::from_raw_os_error(-done.code)),
            NetlinkPayload::Error(error) => return Err(error.to_io()),
            _ => {}
        }
        let length = (message.header.length as usize).next_multiple_of(4).max(1);
        datagram = datagram.get(length..).unwrap_or_default();
    }
    Ok(true)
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
            assert!(dumped.iter().all(|socket| socket.port == port), "{dumped:?}");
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
