//! Keeps ports out of service discovery that listen only at a loopback address, while the worker has another one.
//!
//! The table stores these ports for each allocation. `run` records them before it confirms its allocation. The agent
//! corrects them after each sample, for the allocations of all clients.

use std::time::Duration;

use portwarden_client::Client;
use portwarden_proto::v1;
use tracing::debug;

use super::host::Seen;
use super::host::sockets::SocketState;

/// The timeout is short, because a confirmation or the next report waits. Nodes of version 0.2 lack the method, and the
/// client retries it there until the timeout.
pub const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the loopback ports of an allocation according to a sample. A port without a listener keeps its state,
/// because the sample may be older than the start of the program.
pub fn ports_of(held: &v1::Allocation, seen: &Seen) -> Vec<u32> {
    let is_loopback = |number: &u32| {
        let mut sockets = seen.sockets.iter().map(|(socket, _)| socket);
        match sockets.find(|it| u32::from(it.port) == *number && it.state == SocketState::Listening)
        {
            Some(listener) => seen.is_only_local(listener.port, held),
            None => held.loopback_ports.contains(number),
        }
    };
    held.ports.iter().map(|port| port.number).filter(is_loopback).collect()
}

/// Stores the loopback ports of an allocation, if they have changed. A failure is normal below feature level 5.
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
    use crate::host::sockets::Socket;

    #[test]
    fn only_a_listener_changes_the_state_of_a_port() {
        let listener = |(port, loopback)| {
            let state = SocketState::Listening;
            (Socket { port, state, udp: false, loopback, inode: 1 }, Default::default())
        };
        let sockets = [(1, true), (2, false), (3, true), (3, false)].map(listener).to_vec();
        let seen = Seen { sockets, ..Seen::default() };
        let held = v1::Allocation {
            address: "gpu1".into(),
            ports: (1..=5).map(|number| v1::Port { number, ..Default::default() }).collect(),
            loopback_ports: vec![2, 4],
            ..Default::default()
        };
        assert_eq!(ports_of(&held, &seen), [1, 4]);
        assert_eq!(ports_of(&v1::Allocation { address: "127.0.0.1".into(), ..held }, &seen), [4]);
    }
}
