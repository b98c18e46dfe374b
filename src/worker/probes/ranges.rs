//! Finds managed ports that the kernel may use for outgoing connections (field failures
//! gpustack-5181, gpustack-4557, nomad-4285).
//!
//! The kernel chooses the local port of an outgoing connection from `ip_local_port_range`, except
//! for the ports in `ip_local_reserved_ports`. If a managed range overlaps with the first and is
//! not in the second, any outgoing connection can take its ports. The same holds for the ports of a
//! node, which then cannot start. [`LocalPorts::warning`] describes the problem and the `sysctl`
//! command that solves it.

use itertools::Itertools as _;
use portwarden_proto::v1;

/// The default ports of a node: for clients, for other nodes, and for HTTP.
pub const NODE_PORTS: [u16; 3] = [7601, 7701, 7801];

/// A range of ports, both ends included.
pub type Span = (u16, u16);

/// The kernel's settings for local ports in one network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPorts {
    pub first: u16,
    pub last: u16,
    /// The reserved ports, in ascending order.
    pub reserved: Vec<Span>,
}

impl LocalPorts {
    /// Whether the kernel may choose this port for an outgoing connection.
    pub fn may_assign(&self, port: u16) -> bool {
        let reserved =
            || self.reserved.iter().any(|(first, last)| (*first..=*last).contains(&port));
        (self.first..=self.last).contains(&port) && !reserved()
    }

    /// Whether the kernel may choose a port of these ranges.
    pub fn overlaps(&self, ranges: &[v1::PortRange]) -> bool {
        ranges.iter().any(|range| self.exposed(range).is_some())
    }

    /// Returns a warning with the command that reserves the ports, or `None` if the kernel uses
    /// neither these ranges nor the ports of this machine's `node`.
    ///
    /// `node` is empty if the caller runs none. The command then has the default ports, because
    /// another process may run one.
    pub fn warning(&self, ranges: &[v1::PortRange], node: &[u16]) -> Option<String> {
        let mut exposed = ranges.iter().filter_map(|range| self.exposed(range)).collect_vec();
        let of_node = node.iter().filter(|port| self.may_assign(**port)).collect_vec();
        if !of_node.is_empty() {
            let ports = of_node.iter().join(", ");
            exposed.push(format!("{} of the node ({ports}) lie", of_node.len()));
        }
        if exposed.is_empty() {
            return None;
        }

        // The command replaces the whole list, so it repeats the ports that are reserved already.
        let node = if node.is_empty() { &NODE_PORTS[..] } else { node };
        let node = node.iter().filter(|port| **port != 0).map(|port| (*port, *port));
        let all = ranges.iter().filter_map(span).chain(node).chain(self.reserved.iter().copied());
        Some(format!(
            "the kernel may use managed ports for outgoing connections: {} in ip_local_port_range \
             ({}-{}). Reserve them:\n  sysctl -w net.ipv4.ip_local_reserved_ports={}\nand add the \
             setting to /etc/sysctl.d/ to keep it after a reboot",
            exposed.join(", "),
            self.first,
            self.last,
            merged(all).iter().map(show_span).join(","),
        ))
    }

    /// The exposed ports of a range as text, such as "3 of range service (32768 to 32770) lie".
    fn exposed(&self, range: &v1::PortRange) -> Option<String> {
        let (first, last) = span(range)?;
        let given: Vec<u16> = (first..=last).filter(|port| self.may_assign(*port)).collect();
        let (first, last) = (given.first()?, given.last()?);
        let count = given.len();
        Some(format!("{count} of range {} ({first} to {last}) lie", range.name))
    }
}

fn span(range: &v1::PortRange) -> Option<Span> {
    Some((u16::try_from(range.first).ok()?, u16::try_from(range.last).ok()?))
}

/// Parses the kernel's format, such as `1,5-9`.
pub fn parse_spans(text: &str) -> Option<Vec<Span>> {
    let parts = text.trim().split(',').filter(|part| !part.is_empty());
    let span = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    parts.map(span).collect()
}

fn show_span((first, last): &Span) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

/// Merges spans that overlap or are adjacent.
fn merged(spans: impl Iterator<Item = Span>) -> Vec<Span> {
    let join = |a: Span, b: Span| (b.0 <= a.1.saturating_add(1)).then_some((a.0, a.1.max(b.1)));
    spans.sorted().coalesce(|a, b| join(a, b).ok_or((a, b))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(name: &str, first: u32, last: u32) -> v1::PortRange {
        v1::PortRange { name: name.into(), first, last }
    }

    fn kernel(reserved: &str) -> LocalPorts {
        LocalPorts { first: 32768, last: 60999, reserved: parse_spans(reserved).unwrap() }
    }

    #[test]
    fn warning_has_the_exposed_range_and_the_command_to_reserve_it() {
        let ranges = [range("service", 32000, 40063), range("low", 8000, 8009)];
        let warning = kernel("8080,32760-32770").warning(&ranges, &[]).unwrap();
        assert!(warning.contains("range service (32771 to 40063)"), "{warning}");
        assert!(!warning.contains("range low"), "{warning}");
        let line = "ip_local_reserved_ports=7601,7701,7801,8000-8009,8080,32000-40063\n";
        assert!(warning.contains(line), "{warning}");
        // The command solves the problem.
        let (_, spans) = line.split_once('=').unwrap();
        assert_eq!(kernel(spans).warning(&ranges, &[]), None);
    }

    #[test]
    fn range_outside_the_ephemeral_ports_causes_no_warning() {
        let ranges = [range("a", 20000, 32767), range("b", 61000, 65535)];
        assert_eq!(kernel("").warning(&ranges, &NODE_PORTS), None);
        assert_eq!(kernel("").warning(&[], &[]), None);
    }

    #[test]
    fn ports_of_the_node_are_reserved_too() {
        let kernel = LocalPorts { first: 1024, ..kernel("22000-23999") };
        let ranges = [range("service", 22000, 23999)];
        let warning = kernel.warning(&ranges, &[8601, 8701, 0]).unwrap();
        assert!(warning.contains("2 of the node (8601, 8701)"), "{warning}");
        assert!(warning.contains("ip_local_reserved_ports=8601,8701,22000-23999\n"), "{warning}");

        assert!(!kernel.overlaps(&ranges));
        assert_eq!(kernel.warning(&ranges, &[]), None, "this machine may have no node");
    }

    #[test]
    fn spans_are_parsed_and_merged() {
        assert_eq!(parse_spans("\n"), Some(vec![]));
        assert_eq!(parse_spans("1,5-9\n"), Some(vec![(1, 1), (5, 9)]));
        assert_eq!(parse_spans("x"), None);
        assert_eq!(merged([(5, 9), (1, 3), (4, 4), (9, 65535)].into_iter()), [(1, 65535)]);
    }
}
