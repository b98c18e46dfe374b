//! The rule of service discovery (decision 46). It has two steps:
//!
//! 1. [`Allocation::discoverable_port`] selects the instances that should be serving. Prometheus
//!    gets all of them, so that it can alert about those that are not.
//! 2. [`discover`] leaves out those that may be broken or dead, unless no other is left.
//!
//! The Python client has the same rule in `_discovery.py`. `discovery_cases.json` tests both.

use crate::v1::{Allocation, Phase, Port};

/// The label with the value `true` that `run --private` sets.
pub const PRIVATE_LABEL: &str = "portwarden/private";

/// Selects the servers that should get the requests of a service, each with its
/// [port](Allocation::discoverable_port). Pass all allocations of that service, and no others.
///
/// Servers that are unhealthy or [out of contact](Allocation::is_out_of_contact) are left out. If
/// no other is left, they all stay, because an empty list fails every request for certain.
pub fn discover<'a>(
    service: impl IntoIterator<Item = &'a Allocation>,
    port_name: Option<&str>,
) -> Vec<(&'a Allocation, &'a Port)> {
    let with_port = |held: &'a Allocation| Some((held, held.discoverable_port(port_name)?));
    let mut servers: Vec<_> = service.into_iter().filter_map(with_port).collect();

    if servers.iter().any(|(held, _)| !held.is_in_doubt()) {
        servers.retain(|(held, _)| !held.is_in_doubt());
    }
    servers
}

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
    /// Returns `None` if the instance is not ready, was asked to stop, is private, has no such
    /// port, or does not listen on it at the worker's address. To route requests, use [`discover`].
    pub fn discoverable_port(&self, name: Option<&str>) -> Option<&Port> {
        let is_serving = self.was_ready() && self.stop.is_none() && !self.is_private();
        let port = self.ports.iter().find(|port| name.is_none_or(|name| port.name == name));
        port.filter(|port| is_serving && !self.loopback_ports.contains(&port.number))
    }

    /// Whether the holder has marked the instance as not ready yet.
    pub fn is_starting(&self) -> bool {
        self.unhealthy.as_ref().is_some_and(|mark| mark.starting)
    }

    /// Whether the instance has been ready, and nothing shows that it has ended.
    fn was_ready(&self) -> bool {
        if self.is_starting() {
            return false;
        }

        // A hold outlives its programs. `run` keeps it on a lease while one of them is ready,
        // unless the machine is cut off.
        if self.is_hold() && self.lease == 0 {
            return self.confirmed && self.lease_ended && self.worker_lost;
        }
        self.phase() == Phase::Bound || (self.confirmed && self.lease_ended)
    }

    /// Whether the instance fails its checks, or could have ended unnoticed.
    fn is_in_doubt(&self) -> bool {
        let is_unwatched = self.lease_ended && self.liveness.is_none();
        self.unhealthy.is_some() || self.is_out_of_contact() || is_unwatched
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
