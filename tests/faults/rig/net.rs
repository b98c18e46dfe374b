//! The network of one run, and the nftables rules of its faults.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::Command;

use itertools::Itertools as _;
use portwarden_runner::network::{Host, Network};

pub struct Net {
    /// A run without faults of the network uses loopback addresses instead, and so needs no root.
    network: Option<Network>,
    /// The nftables rules of each active fault.
    rules: BTreeMap<u64, Vec<String>>,
}

impl Net {
    pub fn loopback() -> Net {
        Net { network: None, rules: BTreeMap::new() }
    }

    /// Creates a network of namespaces. This needs root, iproute2 and nftables.
    pub fn create() -> Result<Net, String> {
        for (program, package) in [("ip", "iproute2"), ("nft", "nftables")] {
            let version = Command::new(program).arg("-V").output();
            version.map_err(|e| format!("{program} (of {package}) does not run: {e}"))?;
        }
        Ok(Net { network: Some(Network::new()), rules: BTreeMap::new() })
    }

    pub fn add_host(&mut self) -> Host {
        self.network.as_mut().map_or_else(Host::without_namespace, Network::add_host)
    }

    /// Adds the nftables rules of a fault.
    pub fn add_rules(&mut self, fault: u64, rules: Vec<String>) {
        self.rules.insert(fault, rules);
        self.apply();
    }

    /// Removes the rules of a fault.
    pub fn remove_rules(&mut self, fault: u64) {
        if self.rules.remove(&fault).is_some() {
            self.apply();
        }
    }

    fn apply(&self) {
        let rules: Vec<_> = self.rules.values().flatten().map(String::as_str).collect();
        self.network.as_ref().expect("the run has namespaces").set_rules(&rules);
    }
}

/// A rule that drops all packets from one host to another.
pub fn cut(from: Ipv4Addr, to: Ipv4Addr) -> String {
    format!("ip saddr {from} ip daddr {to} drop")
}

/// A rule that drops this percentage of the packets from one host to another.
pub fn lose(from: Ipv4Addr, to: Ipv4Addr, percent: u32) -> String {
    format!("ip saddr {from} ip daddr {to} numgen random mod 100 < {percent} drop")
}

/// A rule that drops the large packets from one host to another, as a link with a wrong MTU does.
pub fn drop_large(from: Ipv4Addr, to: Ipv4Addr) -> String {
    format!("ip saddr {from} ip daddr {to} meta length > 1400 drop")
}

/// The packets that a firewall on a host drops. It tells them apart by the side that has opened
/// their connection.
#[derive(Clone, Copy)]
pub enum Blocked {
    /// Others cannot call the host.
    Inbound,
    /// The host cannot call others.
    Outbound,
    /// The requests of the host arrive, but their responses do not.
    Responses,
}

/// A rule that drops packets of new and established connections to these listening ports.
pub fn block(host: Ipv4Addr, blocked: Blocked, ports: &[u16]) -> String {
    let ports = format!("{{ {} }}", ports.iter().join(", "));
    match blocked {
        Blocked::Inbound => format!("ip daddr {host} tcp dport {ports} drop"),
        Blocked::Outbound => format!("ip saddr {host} tcp dport {ports} drop"),
        // Packets without data still pass. Without its acknowledgements, TCP would soon stop
        // sending the requests.
        Blocked::Responses => format!("ip daddr {host} tcp sport {ports} tcp flags psh drop"),
    }
}
