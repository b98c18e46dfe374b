//! The connection to one endpoint.
//!
//! A channel of tonic connects again only after its connection has broken. That is not enough in
//! two cases, in which the client replaces the channel:
//!
//! - The endpoint is a load balancer, and the node behind the connection hangs or has lost its
//!   peers. Only a new connection can reach another node.
//! - The client's certificate was renewed, and the old one may be revoked.
//!
//! Calls and watches that use the old channel continue on it.

use std::net::SocketAddr;

use parking_lot::Mutex;
use portwarden_dialer::coalesce::channel_to;
use portwarden_dialer::tls::ClientTls;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

#[derive(Debug)]
pub(crate) enum Connection {
    /// The channel leads to a Unix socket, or the caller has created it.
    Fixed(Channel),
    Tcp {
        target: Box<Target>,
        current: Mutex<Current>,
    },
}

/// The arguments of [`channel_to`].
#[derive(Debug)]
pub(crate) struct Target {
    pub endpoint: Endpoint,
    pub address: Option<SocketAddr>,
    pub tls: Option<ClientTls>,
}

#[derive(Debug)]
pub(crate) struct Current {
    channel: Channel,
    created_at: Instant,
    tls_version: u64,
}

impl Target {
    fn open(&self) -> Current {
        let channel = channel_to(&self.endpoint, self.address, self.tls.as_ref());
        Current { channel, created_at: Instant::now(), tls_version: self.tls_version() }
    }

    fn tls_version(&self) -> u64 {
        self.tls.as_ref().map_or(0, ClientTls::version)
    }
}

impl Connection {
    /// The first call on the channel opens the connection.
    pub fn to(target: Target) -> Connection {
        Connection::Tcp { current: Mutex::new(target.open()), target: Box::new(target) }
    }

    /// Returns the channel for the next request.
    pub fn channel(&self) -> Channel {
        match self {
            Connection::Fixed(channel) => channel.clone(),
            Connection::Tcp { target, current } => {
                let mut current = current.lock();
                if current.tls_version != target.tls_version() {
                    *current = target.open();
                }
                current.channel.clone()
            }
        }
    }

    /// Replaces the channel that was in use at this time. So many calls that fail together open
    /// only one new connection.
    pub fn replace(&self, used_at: Instant) {
        let Connection::Tcp { target, current } = self else { return };
        let mut current = current.lock();
        if current.created_at <= used_at {
            *current = target.open();
        }
    }
}
