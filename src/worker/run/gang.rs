//! The program of one rank of a job on several machines: its variables, and its link to the other
//! ranks (decision 42).
//!
//! Each rank has its own `run`. The crate `portwarden_jobs` connects them, and gives each one a
//! [`Membership`].

use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use portwarden_proto::v1;
use portwarden_util::spawn_blocking;
use tokio::sync::watch;
use tokio::time::timeout;

use super::child::Program;
use super::gpu_names::Indexes;
use super::inherited::{set_by_user, with_copy};
use super::program;
use super::ranks::MASTER_PORT;
use super::spec::JobSpec;

const GLOO_INTERFACE: &str = "GLOO_SOCKET_IFNAME";
/// Longest wait for a function of [`Membership`], which may wait for a file server.
const FILES_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a rank must stop: another one has failed or is being stopped.
#[derive(Debug, Clone)]
pub struct Halt {
    pub why: String,
    /// The grace that the cluster has given to that rank. It applies to all.
    pub grace: Option<Duration>,
}

/// The connection of one rank with the others, once all are ready.
#[derive(Clone)]
pub struct Membership {
    pub rank: u32,
    pub count: u32,
    /// The address and the final ports of the first rank.
    pub address: String,
    pub ports: Vec<v1::Port>,
    pub halt: watch::Receiver<Option<Halt>>,
    /// Looks for a halt that the channel does not have yet. It can block.
    pub find_halt: Arc<dyn Fn() -> Option<Halt> + Send + Sync>,
    /// Reports that this rank has failed or must stop, with the grace of its stop mark. It can
    /// block.
    pub on_failure: Arc<dyn Fn(Option<Duration>) + Send + Sync>,
}

impl Membership {
    pub(super) async fn wait_for_halt(mut self) -> Halt {
        let halt = self.halt.wait_for(Option::is_some).await.ok().and_then(|halt| halt.clone());
        match halt {
            Some(halt) => halt,
            None => pending().await,
        }
    }

    pub(super) async fn latest_halt(&self) -> Option<Halt> {
        let find = self.find_halt.clone();
        timeout(FILES_TIMEOUT, spawn_blocking(move || find())).await.ok()?.ok()?
    }

    pub(super) async fn report_failure(&self, grace: Option<Duration>) {
        let report = self.on_failure.clone();
        let _ = timeout(FILES_TIMEOUT, spawn_blocking(move || report(grace))).await;
    }

    /// Like [`program::program`], with the ports of the first rank, and the variables and
    /// placeholders of this one.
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
    fn rank_has_the_ports_of_the_first_and_its_own_address_and_gpus() {
        let port =
            |name: &str, number| v1::Port { name: name.into(), number, ..Default::default() };
        let gang = Membership {
            rank: 1,
            count: 2,
            address: "10.0.0.1".into(),
            ports: vec![port("http", 20000), port(MASTER_PORT, 20001)],
            halt: watch::channel(None).1,
            find_halt: Arc::new(|| None),
            on_failure: Arc::new(drop),
        };
        let gpus = vec![v1::Gpu::default(); 3];
        let held = v1::Allocation { address: "127.0.0.1".into(), gpus, ..Default::default() };
        let text = "{master_addr}:{master_port} {node_rank}/{nnodes}x{nproc_per_node} {address} \
                    {port} ${nnodes}";
        let job = JobSpec { command: vec![text.into()], ..JobSpec::default() };
        let Program { path, env, .. } = gang.program(&job, &held, None, Indexes::Nowhere).unwrap();
        assert_eq!(path, "10.0.0.1:20001 1/2x3 127.0.0.1 20000 ${nnodes}");
        for (key, value) in [("MASTER_PORT", "20001"), ("PET_NPROC_PER_NODE", "3")] {
            assert!(env.contains(&(key.into(), value.into())), "{key} in {env:?}");
        }
        assert_eq!(interface_of(&held.address).as_deref(), Some("lo"));
        assert_eq!(interface_of("198.51.100.77"), None);

        let gang = Membership { address: "$(id)".into(), ..gang };
        assert!(gang.program(&job, &held, None, Indexes::Nowhere).is_err());
    }
}
