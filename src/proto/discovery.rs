//! The rule of service discovery, which `portwarden resolve` and the targets for Prometheus share.

use crate::v1::{Allocation, Phase, Port};

impl Allocation {
    /// Returns the port to which clients should connect: the first one with this name, or the first of all.
    ///
    /// Returns `None` if the instance is not discoverable: it is not `BOUND`, was asked to stop, or has no such port.
    pub fn discoverable_port(&self, name: Option<&str>) -> Option<&Port> {
        let is_serving = self.phase() == Phase::Bound && self.stop.is_none();
        let port = self.ports.iter().find(|port| name.is_none_or(|name| port.name == name));
        port.filter(|_| is_serving)
    }

    /// Formats a port of the allocation as `host:port`. An IPv6 address gets brackets.
    pub fn endpoint(&self, port: &Port) -> String {
        match self.address.contains(':') {
            true => format!("[{}]:{}", self.address, port.number),
            false => format!("{}:{}", self.address, port.number),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bound_instances_without_a_stop_mark_are_discoverable() {
        let port = |name: &str, number| Port { name: name.into(), number, ..Port::default() };
        let bound = Allocation {
            address: "fd00::7".into(),
            phase: Phase::Bound.into(),
            ports: vec![port("http", 1), port("metrics", 2), port("metrics", 3)],
            ..Allocation::default()
        };
        let found =
            |held: &Allocation, name| held.discoverable_port(name).map(|p| held.endpoint(p));
        assert_eq!(found(&bound, None).unwrap(), "[fd00::7]:1");
        assert_eq!(found(&bound, Some("metrics")).unwrap(), "[fd00::7]:2");
        assert_eq!(found(&bound, Some("grpc")), None);
        for hidden in [
            Allocation { phase: Phase::Reserved.into(), ..bound.clone() },
            Allocation { phase: Phase::Lingering.into(), ..bound.clone() },
            Allocation { stop: Some(Default::default()), ..bound.clone() },
            Allocation { ports: Vec::new(), ..bound.clone() },
        ] {
            assert_eq!(found(&hidden, None), None, "{hidden:?}");
        }
    }
}
