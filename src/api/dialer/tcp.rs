//! Connects to a node although the machine has no free ephemeral port.
//!
//! Any user can bind all ephemeral ports. Without a fallback, that user could keep an agent from
//! reconnecting. The agent would then never receive the end of the user's grants. Only root can
//! bind the ports below 1024, so they stay available.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::iter::successors;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use tokio::net::{TcpSocket, TcpStream};

use super::hosts::resolve;

/// The local ports of the fallback. Linux's NFS client uses the same range, which few servers need.
const PRIVILEGED_PORTS: Range<u16> = 665..1024;

/// Repeats an attempt to connect to `endpoint` (`HOST:PORT`) from a privileged port, if it has
/// failed for lack of a local port. A process without `CAP_NET_BIND_SERVICE` gets the original
/// error.
pub async fn or_from_privileged_port<E: Error + 'static>(
    attempt: Result<TcpStream, E>,
    endpoint: &str,
) -> Result<TcpStream, E> {
    match attempt {
        Err(error) if lacks_local_port(&error) => connect(endpoint).await.ok_or(error),
        attempt => attempt,
    }
}

fn lacks_local_port(error: &(dyn Error + 'static)) -> bool {
    let causes = successors(Some(error), |&error| error.source());
    let mut kinds = causes.filter_map(|error| error.downcast_ref()).map(io::Error::kind);
    kinds.any(|kind| matches!(kind, ErrorKind::AddrNotAvailable | ErrorKind::AddrInUse))
}

/// Tries the privileged ports for each address of the endpoint. Returns `None` if no attempt
/// succeeds.
async fn connect(endpoint: &str) -> Option<TcpStream> {
    for address in resolve(endpoint.into()).await.ok()? {
        for port in PRIVILEGED_PORTS {
            match connect_from(port, address).await {
                Ok(stream) => return Some(stream),
                Err(error) if lacks_local_port(&error) => {}
                Err(_) => break,
            }
        }
    }
    None
}

async fn connect_from(port: u16, address: SocketAddr) -> io::Result<TcpStream> {
    let (socket, any): (_, IpAddr) = match address {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    // Connections to different nodes can then share a port, and so can a server that starts later.
    socket.set_reuseaddr(true)?;
    socket.set_nodelay(true)?;
    socket.bind((any, port).into())?;
    socket.connect(address).await
}
