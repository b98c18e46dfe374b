//! The rule of service discovery, which `portwarden resolve` and the targets for Prometheus share.

use crate::v1::{Allocation, Phase, Port};

/// The label with the value `true` that `run --private` sets.
pub const PRIVATE_LABEL: &str = "portwarden/private";

impl Allocation {
    pub fn port_numbers(&self) -> Vec<u16> {
        self.ports.iter().filter_map(|port| u16::try_from(port.number).ok()).collect()
    }

    /// Whether the instance serves only its own machine, and so is never listed.
    pub fn is_private(&self) -> bool {
        self.labels.get(PRIVATE_LABEL).is_some_and(|value| value == "true")
    }

    /// Returns the port to which clients should connect: the first one with this name, or the first
    /// of all.
    ///
    /// Returns `None` if the instance is not discoverable: it is not `BOUND`, was asked to stop, is
    /// private, has no such port, or listens on it only at a loopback address that is not the
    /// worker's. A hold is discoverable only while it has a lease, which `run` attaches when its
    /// program is ready.
    pub fn discoverable_port(&self, name: Option<&str>) -> Option<&Port> {
        let is_ready = self.phase() == Phase::Bound && !(self.is_hold() && self.lease == 0);
        let is_serving = is_ready && self.stop.is_none() && !self.is_private();
        let port = self.ports.iter().find(|port| name.is_none_or(|name| port.name == name));
        port.filter(|port| is_serving && !self.loopback_ports.contains(&port.number))
    }

    /// Formats a port of the allocation as `host:port`. An IPv6 address gets brackets.
    pub fn endpoint(&self, port: &Port) -> String {
        if self.address.contains(':') {
            format!("[{}]:{}", self.address, port.number)
        } else {
            format!("{}:{}", self.address, port.number)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_that_can_serve_are_discoverable() {
        let port = |name: &str, number| Port { name: name.into(), number, ..Port::default() };
        let bound = Allocation {
            address: "fd00::7".into(),
            phase: Phase::Bound.into(),
            ports: vec![port("http", 1), port("metrics", 2), port("metrics", 3)],
            ..Allocation::default()
        };
        let private = [(PRIVATE_LABEL.into(), "true".into())].into();
        let found =
            |held: &Allocation, name| held.discoverable_port(name).map(|p| held.endpoint(p));
        assert_eq!(found(&bound, None).unwrap(), "[fd00::7]:1");
        assert_eq!(found(&bound, Some("metrics")).unwrap(), "[fd00::7]:2");
        assert_eq!(found(&bound, Some("grpc")), None);
        let local_metrics = Allocation { loopback_ports: vec![2], ..bound.clone() };
        assert_eq!(found(&local_metrics, None).unwrap(), "[fd00::7]:1");
        assert_eq!(found(&local_metrics, Some("metrics")), None);
        for hidden in [
            Allocation { phase: Phase::Reserved.into(), ..bound.clone() },
            Allocation { phase: Phase::Lingering.into(), ..bound.clone() },
            Allocation { stop: Some(Default::default()), ..bound.clone() },
            Allocation { ports: Vec::new(), ..bound.clone() },
            Allocation { holder: Some(crate::v1::Holder::HOLD), ..bound.clone() },
            Allocation { labels: private, ..bound.clone() },
        ] {
            assert_eq!(found(&hidden, None), None, "{hidden:?}");
        }
    }
}
