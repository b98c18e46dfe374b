//! The node of `portwarden up`. Its settings pass the same checks as those of `serve`.

use std::path::Path;

use portwarden_grpc::startup::{Listeners, Server};
use portwarden_net::tls::TlsFiles;
use portwarden_server::{BackupPlan, NodeConfig};
use portwarden_storage::DataDir;
use portwarden_table::Sizing;

use super::{Args, listen, start};
use crate::parse;

/// The host of `portwarden up` without `--address`.
pub const LOOPBACK: &str = "127.0.0.1";
/// The ports on which the node of `portwarden up` listens: for clients, for other nodes, and for HTTP.
pub const UP_PORTS: [u16; 3] = [7601, 7701, 7801];

/// The settings of `portwarden up` for its node, which always uses the same ports.
pub struct UpNode<'a> {
    pub data_dir: &'a Path,
    /// The host name or IP address at which the node listens.
    pub host: &'a str,
    pub tls: TlsFiles,
    /// A host of the cluster that the node joins. `None`: the node bootstraps a cluster.
    pub join: Option<&'a str>,
    /// The size that a new cluster maintains.
    pub sizing: Sizing,
    pub backups: BackupPlan,
    /// The name of this machine.
    pub machine: String,
}

impl UpNode<'_> {
    /// Starts the node. `None`: SIGTERM or SIGINT came before the node had joined its cluster.
    pub async fn start(self) -> anyhow::Result<Option<Server>> {
        let UpNode { data_dir, host, tls, join, sizing, backups, machine } = self;
        let [clients, peers, http] = UP_PORTS.map(|port| Some(parse::with_port(host, port)));
        let bootstraps = join.is_none() && !DataDir::has_cluster(data_dir);
        let args = Args {
            id: bootstraps.then_some(1),
            data_dir: Some(data_dir.into()),
            initial_cluster: peers
                .as_ref()
                .filter(|_| bootstraps)
                .map(|peers| format!("1={peers}")),
            join: join.map(|host| parse::with_port(host, UP_PORTS[1])),
            // The node never bootstraps a cluster, because the list does not have its own address.
            expect: join.map(|_| 1),
            advertise: clients.clone(),
            advertise_peer: peers.clone(),
            listen: clients,
            listen_peer: peers,
            listen_http: http,
            ca: Some(tls.ca),
            cert: Some(tls.cert),
            key: Some(tls.key),
            history_age: std::env::var("PORTWARDEN_HISTORY_AGE").ok(),
            history_size: std::env::var("PORTWARDEN_HISTORY_SIZE").ok(),
            ..Args::default()
        };
        let settings = args.check()?;
        let listeners = Listeners { is_local: host == LOOPBACK, ..listen(&settings).await? };
        let node = NodeConfig {
            initial_sizing: Some(sizing),
            backups: Some(backups),
            machine: Some(machine),
            ..settings.node
        };
        start(node, listeners).await
    }
}
