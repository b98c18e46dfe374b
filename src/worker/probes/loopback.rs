//! Keeps ports out of service discovery that listen only at a loopback address, while the worker
//! has another one.
//!
//! The table stores these ports for each allocation. `run` records them before it confirms its
//! allocation. The agent corrects them after each sample, for the allocations of all clients.

use std::collections::BTreeMap;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_proto::v1;
use tracing::debug;

use crate::Seen;
use crate::sockets::{SocketState, is_loopback};

/// The timeout is short, because a confirmation or the next report waits. Nodes of version 0.2 lack
/// the method, and the client retries it there until the timeout.
pub const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// The ports of a sample that have a listener, each with whether all its listeners are at a
/// loopback address.
pub struct Listeners(BTreeMap<u32, bool>);

impl Listeners {
    pub fn of(seen: &Seen) -> Self {
        let mut ports = BTreeMap::new();
        for (socket, _) in &seen.sockets {
            if socket.state == SocketState::Listening {
                *ports.entry(socket.port.into()).or_insert(true) &= socket.loopback;
            }
        }
        Listeners(ports)
    }

    /// Whether a port listens only at a loopback address, although the cluster publishes another
    /// address for it. It publishes none for a private allocation. `None` if the port has no
    /// listener.
    pub fn is_only_local(&self, port: u32, held: &v1::Allocation) -> Option<bool> {
        let is_local = held.is_private()
            || held.address == "localhost"
            || held.address.parse().is_ok_and(is_loopback);
        self.0.get(&port).map(|on_loopback| *on_loopback && !is_local)
    }

    /// Returns the loopback ports of an allocation. A port without a listener keeps its state,
    /// because the sample may be older than the start of the program.
    pub fn loopback_ports(&self, held: &v1::Allocation) -> Vec<u32> {
        let is_hidden = |port: &u32| {
            self.is_only_local(*port, held).unwrap_or_else(|| held.loopback_ports.contains(port))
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
    use super::*;
    use crate::sockets::Socket;

    #[test]
    fn only_a_listener_changes_the_state_of_a_port() {
        let listener = |(port, loopback)| {
            let state = SocketState::Listening;
            (Socket { port, state, udp: false, loopback, inode: 1 }, Default::default())
        };
        let sockets = [(1, true), (2, false), (3, true), (3, false)].map(listener).to_vec();
        let listeners = Listeners::of(&Seen { sockets, ..Seen::default() });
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
}
