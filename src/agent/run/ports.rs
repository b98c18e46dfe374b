//! The ports of an allocation, and whether they are free on this host.

use std::io;

use portwarden_proto::v1;
use portwarden_runtime::spawn_blocking;
use tracing::warn;

use crate::host::probe::{Probe, probe};

pub fn port_numbers(held: &v1::Allocation) -> Vec<u16> {
    held.ports.iter().filter_map(|port| u16::try_from(port.number).ok()).collect()
}

/// The result of probing the ports of an allocation by binding them.
#[derive(Default)]
pub struct Probed {
    /// The first port that is in use, and its user. The ports after it were not probed.
    pub in_use: Option<(u32, String)>,
    /// A port on which connections of its last user are still closing.
    pub closing: Option<u16>,
    /// Whether any port could not be probed.
    pub unknown: bool,
}

/// Probes ports by binding them, one after the other, until one is in use.
pub async fn probe_ports(ports: &[u16]) -> io::Result<Probed> {
    let mut probed = Probed::default();
    for port in ports.iter().copied() {
        match spawn_blocking(move || probe(port)).await.map_err(io::Error::other)? {
            Probe::Free => {}
            Probe::Closing => probed.closing = Some(port),
            Probe::InUse(why) => {
                probed.in_use = Some((port.into(), why));
                return Ok(probed);
            }
            Probe::Unknown(why) => {
                warn!(port, why, "cannot determine whether the port is free");
                probed.unknown = true;
            }
        }
    }
    Ok(probed)
}
