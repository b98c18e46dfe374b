//! The rule of service discovery (decision 46). It has two steps:
//!
//! 1. [`Allocation::discoverable_port`] selects the instances that should be serving. Prometheus
//!    gets all of them, so that it can alert about those that are not.
//! 2. [`discover`] leaves out those whose machines may be dead. The others get the requests.
//!
//! The Python client has the same rule in `_discovery.py`.

use crate::v1::{Allocation, Phase, Port};

/// The label with the value `true` that `run --private` sets.
pub const PRIVATE_LABEL: &str = "portwarden/private";

/// Selects the servers that should get the requests of a service, each with its
/// [port](Allocation::discoverable_port). Pass all allocations of that service, and no others.
///
/// Servers that are [out of contact](Allocation::is_out_of_contact) are left out. If no other is
/// left, those that do not linger stay, because only their agents may be down.
pub fn discover<'a>(
    service: impl IntoIterator<Item = &'a Allocation>,
    port_name: Option<&str>,
) -> Vec<(&'a Allocation, &'a Port)> {
    let with_port = |held: &'a Allocation| Some((held, held.discoverable_port(port_name)?));
    let mut servers: Vec<_> = service.into_iter().filter_map(with_port).collect();

    if servers.iter().all(|(held, _)| held.is_out_of_contact()) {
        servers.retain(|(held, _)| held.phase() == Phase::Bound);
    } else {
        servers.retain(|(held, _)| !held.is_out_of_contact());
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
        let is_serving = self.is_ready() && self.stop.is_none() && !self.is_private();
        let port = self.ports.iter().find(|port| name.is_none_or(|name| port.name == name));
        port.filter(|port| is_serving && !self.loopback_ports.contains(&port.number))
    }

    fn is_ready(&self) -> bool {
        // A hold outlives its programs. `run` attaches a lease while one of them is ready.
        if self.is_hold() && self.lease == 0 {
            return false;
        }

        // Only a confirmed allocation has a handle, and by that the agent finds the server's end.
        self.phase() == Phase::Bound || (self.lease_ended && self.liveness.is_some())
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

    /// A server with a handle, whose name lists its differences from a healthy one.
    fn server(name: &str) -> Allocation {
        let lease_ended = name.contains("orphaned");
        let lingers = lease_ended || name.contains("lingering");
        Allocation {
            name: name.into(),
            ports: vec![Port::default()],
            phase: if lingers { Phase::Lingering } else { Phase::Bound }.into(),
            lease_ended,
            liveness: (!name.contains("unwatched")).then(Default::default),
            stop: name.contains("stopped").then(Default::default),
            worker_lost: name.contains("lost"),
            supervised: name.contains("supervised"),
            ..Allocation::default()
        }
    }

    #[test]
    fn failure_of_only_holders_or_only_agents_does_not_empty_a_service() {
        for (service, expected) in [
            ("healthy orphaned", "healthy orphaned"),
            ("orphaned-unwatched orphaned-stopped lingering", ""),
            ("healthy lost lost-supervised lost-orphaned", "healthy lost-supervised"),
            ("orphaned lost", "orphaned"),
            ("stopped lost lost-stopped lost-orphaned", "lost"),
            ("lost-orphaned", ""),
        ] {
            let servers: Vec<_> = service.split(' ').map(server).collect();
            let found = discover(&servers, None);
            let names: Vec<_> = found.iter().map(|(held, _)| held.name.as_str()).collect();
            assert_eq!(names.join(" "), expected, "{service}");
        }
    }
}
