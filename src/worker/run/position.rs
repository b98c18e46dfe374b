//! The variables and placeholders by which the program of a rank finds the others. A job with
//! `--nodes` and a server on several machines have the same ones.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::Path;

use portwarden_proto::{MASTER_PORT, v1};

use super::child::Program;
use super::gpu_names::Indexes;
use super::inherited::{set_by_user, with_copy};
use super::program;
use super::spec::JobSpec;

const GLOO_INTERFACE: &str = "GLOO_SOCKET_IFNAME";

/// The position of one rank among the others, once the ports of all are final.
#[derive(Clone)]
pub struct Position {
    pub rank: u32,
    pub count: u32,
    /// The address of rank 0.
    pub address: String,
    /// The ports that the program gets, with the port `master` of rank 0.
    pub ports: Vec<v1::Port>,
}

impl Position {
    /// Like [`program::program`], with the ports, variables and placeholders of this rank.
    pub(super) fn program(
        &self,
        job: &JobSpec,
        held: &v1::Allocation,
        cidfile: Option<&Path>,
        indexes: Indexes,
    ) -> io::Result<Program> {
        program::check_word("address", &self.address)?;

        let values = self.values(held);
        let value = |inside: &[u8]| {
            let found = values.iter().find(|(key, _)| key.to_lowercase().as_bytes() == inside);
            found.map(|(_, value)| OsString::from(value))
        };
        let command: Vec<_> =
            job.command.iter().map(|word| program::replace(word, value)).collect();

        let held = v1::Allocation { ports: self.ports.clone(), ..held.clone() };
        let mut program =
            program::program(&command, &held, cidfile, job.all_gpus_visible, indexes)?;
        for (key, value) in values {
            // torchrun reads PET_X in place of its flag --x.
            program.env.extend(with_copy(&format!("PET_{key}"), value.clone()));
            program.env.extend(with_copy(key, value));
        }

        // By default, gloo announces the address of the host name, which is 127.0.1.1 on Debian and
        // Ubuntu.
        if set_by_user(GLOO_INTERFACE).is_none()
            && let Some(interface) = interface_of(&held.address)
        {
            program.env.extend(with_copy(GLOO_INTERFACE, interface));
        }
        Ok(program)
    }

    /// The variables of this rank. In lower case, each name is also a placeholder.
    fn values(&self, held: &v1::Allocation) -> [(&'static str, String); 5] {
        let port = self.ports.iter().find(|port| port.name == MASTER_PORT);
        [
            ("MASTER_ADDR", self.address.clone()),
            ("MASTER_PORT", port.map(|port| port.number.to_string()).unwrap_or_default()),
            ("NODE_RANK", self.rank.to_string()),
            ("NNODES", self.count.to_string()),
            ("NPROC_PER_NODE", held.gpus.len().max(1).to_string()),
        ]
    }
}

/// The network interface with this address. An address behind NAT has none.
fn interface_of(address: &str) -> Option<String> {
    let own: Vec<_> = (address, 0).to_socket_addrs().ok()?.map(|socket| socket.ip()).collect();
    let found = nix::ifaddrs::getifaddrs().ok()?.find(|interface| {
        interface.address.is_some_and(|address| {
            let v4 = address.as_sockaddr_in().map(|socket| IpAddr::from(socket.ip()));
            let v6 = address.as_sockaddr_in6().map(|socket| IpAddr::from(socket.ip()));
            v4.or(v6).is_some_and(|ip| own.contains(&ip))
        })
    });
    found.map(|interface| interface.interface_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_has_the_ports_of_its_position_and_its_own_address_and_gpus() {
        let port =
            |name: &str, number| v1::Port { name: name.into(), number, ..Default::default() };
        let position = Position {
            rank: 1,
            count: 2,
            address: "10.0.0.1".into(),
            ports: vec![port("http", 20000), port(MASTER_PORT, 20001)],
        };
        let gpus = vec![v1::Gpu::default(); 3];
        let held = v1::Allocation { address: "127.0.0.1".into(), gpus, ..Default::default() };
        let text = "{master_addr}:{master_port} {node_rank}/{nnodes}x{nproc_per_node} {address} \
                    {port} ${nnodes}";
        let job = JobSpec { command: vec![text.into()], ..JobSpec::default() };
        let Program { path, env, .. } =
            position.program(&job, &held, None, Indexes::Nowhere).unwrap();
        assert_eq!(path, "10.0.0.1:20001 1/2x3 127.0.0.1 20000 ${nnodes}");
        for (key, value) in [("MASTER_PORT", "20001"), ("PET_NPROC_PER_NODE", "3")] {
            assert!(env.contains(&(key.into(), value.into())), "{key} in {env:?}");
        }
        assert_eq!(interface_of(&held.address).as_deref(), Some("lo"));
        assert_eq!(interface_of("198.51.100.77"), None);

        let position = Position { address: "$(id)".into(), ..position };
        assert!(position.program(&job, &held, None, Indexes::Nowhere).is_err());
    }
}
