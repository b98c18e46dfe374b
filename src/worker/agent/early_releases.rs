//! Keeps the ports of a program whose holder has released them before it could open them.
//!
//! For example, a scheduler gives up on a server that is still loading, and releases its port
//! without waiting for its end. The port is closed, so the leader would soon grant it again. But
//! the server's variables show the grant, so the agent reports the port as in use until that
//! process has ended.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use portwarden_probes::{Host, is_instance};
use portwarden_proto::v1;

use super::sample::SeenOpen;
use super::worker_view::{ENDED_MAX, WorkerView};

#[derive(Default)]
pub struct EarlyReleases {
    /// The revision of the last search.
    searched_at: u64,
    /// The ended allocations whose programs may still run.
    suspects: Vec<Arc<v1::Allocation>>,
}

impl EarlyReleases {
    /// Returns the ports that such programs may still open, each with the pid of one. This blocks.
    pub fn search(
        &mut self,
        host: &dyn Host,
        view: &WorkerView,
        seen_open: &SeenOpen,
    ) -> io::Result<BTreeMap<u32, u32>> {
        let new = view.ended.iter().filter(|(revision, _)| *revision > self.searched_at);
        let unopened = new.map(|(_, held)| held).filter(|held| !seen_open.has_port_of(held));
        self.suspects.extend(unopened.take(ENDED_MAX.saturating_sub(self.suspects.len())).cloned());
        self.searched_at = view.revision;
        if self.suspects.is_empty() {
            return Ok(BTreeMap::new());
        }

        let shown = host.shown_grants()?.grants;
        let mut ports = BTreeMap::new();
        self.suspects.retain(|held| {
            let Some(grant) = shown.iter().find(|grant| is_instance(&grant.id, held)) else {
                return false;
            };
            ports.extend(held.ports.iter().map(|port| (port.number, grant.pid)));
            true
        });

        // A release that states that the ports are closed frees them at once.
        for port in view.held().flat_map(|held| &held.ports) {
            ports.remove(&port.number);
        }
        Ok(ports)
    }
}

/// Adds the result of a search to the ports in use of a report.
pub fn add_ports(mut expected: BTreeMap<u32, u32>, report: &mut v1::ReportRequest) {
    for port in &report.ports {
        expected.remove(&port.number);
    }
    let in_use = |(number, pid)| v1::PortInUse { number, listening: false, pid };
    report.ports.extend(expected.into_iter().map(in_use));
}
