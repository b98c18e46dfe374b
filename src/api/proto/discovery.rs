//! Service discovery (decision 46), from the `discovery` that the node states for each allocation.
//!
//! 1. [`Allocation::discoverable_port`] selects the instances that should be serving. Prometheus
//!    gets all of them, so that it can alert about those that are not.
//! 2. [`discover`] leaves out those that may be broken or dead, unless no other is left.
//!
//! `discovery_cases.json` tests the whole rule.

use crate::v1::allocation::Discovery;
use crate::v1::{Allocation, Port};

/// The label with the value `true` that `run --private` sets.
pub const PRIVATE_LABEL: &str = "portwarden/private";

/// Selects the servers that should get the requests of a service, each with its
/// [port](Allocation::discoverable_port). Pass all allocations of that service, and no others.
///
/// It returns the `LISTED` servers. Without one, it returns those with `FALLBACK`, because an empty
/// list fails every request for certain.
pub fn discover<'a>(
    service: impl IntoIterator<Item = &'a Allocation>,
    port_name: Option<&str>,
) -> Vec<(&'a Allocation, &'a Port)> {
    let with_port = |held: &'a Allocation| Some((held, held.discoverable_port(port_name)?));
    let mut servers: Vec<_> = service.into_iter().filter_map(with_port).collect();

    let is_listed = |held: &Allocation| held.discovery_or_derived() == Discovery::Listed;
    if servers.iter().any(|(held, _)| is_listed(held)) {
        servers.retain(|(held, _)| is_listed(held));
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
    /// Returns `None` if the instance is `HIDDEN`, has no such port, or does not listen on it at
    /// the worker's address. To route requests, use [`discover`].
    pub fn discoverable_port(&self, name: Option<&str>) -> Option<&Port> {
        let is_serving =
            matches!(self.discovery_or_derived(), Discovery::Listed | Discovery::Fallback);
        let port = self.ports.iter().find(|port| name.is_none_or(|name| port.name == name));
        port.filter(|port| is_serving && !self.loopback_ports.contains(&port.number))
    }

    /// Returns `discovery`, also for a message that has not passed through the client.
    fn discovery_or_derived(&self) -> Discovery {
        if self.discovery.is_some() { self.discovery() } else { self.derive_discovery() }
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
    use crate::v1::Phase;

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
