//! The preset `serve`: one node, whose id, certificates and membership come from the operator.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::value_parser;
use portwarden_client::read_token;
use portwarden_listener::tls::{NodeTls, TlsFiles};
use portwarden_server::formation::Seeds;
use portwarden_server::{ClusterStart, NodeId};
use portwarden_storage::DataDir;
use sha2::{Digest as _, Sha256};
use tracing::warn;

use crate::error::usage;
use crate::node::{self, Plan, Running, resolve};
use crate::optional::{IO_TIMEOUT, access_within};
use crate::parse::{HostPort, INITIAL_NODES_MAX, InitialCluster};
use crate::service::notify_ready;
use crate::settings::Settings;

/// Everything at `info`, but little from openraft.
///
/// openraft's own `info` messages only help its developers. Its warnings repeat several times a
/// second while a member is unreachable. portwarden logs once when a member becomes unreachable,
/// and once when it is back.
const DEFAULT_LOG_LEVEL: &str = "info,openraft=warn,openraft::core::heartbeat=error,\
                                 openraft::core::raft_core=error,\
                                 openraft::replication=error,\
                                 openraft::engine::handler::replication_handler=error";
/// Minimum length of the token in `--bootstrap-token-file`, because a short one can be guessed.
const BOOTSTRAP_TOKEN_MIN_BYTES: usize = 32;

// The flags that only `serve` takes. `up` and `dev` decide these things themselves, and refuse
// them.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// Id of this node, 1 or more; the id of a removed node cannot be reused [default: the one in
    /// the data directory]
    #[arg(long, value_parser = value_parser!(u64).range(1..), conflicts_with = "expect")]
    id: Option<NodeId>,
    /// Nodes that bootstrap the cluster; ids and peer addresses, as in
    /// 1=HOST:PORT,2=HOST:PORT,3=HOST:PORT
    #[arg(long, value_name = "LIST", conflicts_with_all = ["join", "expect"])]
    initial_cluster: Option<InitialCluster>,
    /// Peer address of a member to join through; the node joins as a learner. With --expect, a list
    /// of addresses, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    join: Vec<HostPort>,
    /// Bootstrap a new cluster if --join finds none: when all addresses in --join respond, and
    /// belong to this many empty nodes with the same list. The nodes choose their ids
    #[arg(long, value_name = "NODES", help_heading = "Voters")]
    #[arg(value_parser = value_parser!(u32).range(1..=INITIAL_NODES_MAX as i64))]
    expect: Option<u32>,
    /// Grant ports and GPUs even if another cluster calls this node as its member, or has replaced
    /// its cluster; only safe if the two share no workers
    #[arg(long, value_parser = BoolishValueParser::new(), help_heading = "Voters")]
    ignore_other_clusters: bool,
    /// Address at which clients reach this node [default: that of --listen]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    advertise: Option<HostPort>,
    /// Address at which the other nodes reach this one [default: that of --listen-peer]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    advertise_peer: Option<HostPort>,
    /// Allow non-loopback addresses without TLS: everybody who reaches them can change the cluster
    #[arg(long, value_parser = BoolishValueParser::new(), help_heading = "Security")]
    insecure: bool,
    /// File with the first access token of a new cluster, which gets the role admin; all nodes can
    /// have the same file. It needs at least 32 random characters
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    bootstrap_token_file: Option<PathBuf>,
    /// The global flags `--ca`, `--cert` and `--key`.
    #[arg(skip)]
    pub tls: Option<TlsFiles>,
}

/// Runs the node until it is stopped.
pub fn run(settings: Settings, options: Options) -> Running<'static> {
    Box::pin(async move {
        let plan = options.plan(&settings)?;
        settings.logging.start(DEFAULT_LOG_LEVEL)?;
        let bootstrap_token = options.bootstrap_token()?;

        let listeners = plan.listen().await?;
        if plan.tls.is_none() {
            warn!(
                "this node has no TLS: everybody who reaches it can change everything, also every \
                 local user"
            );
        }

        // The node may still wait for the others. `systemctl start` must not wait with it, because
        // the others may be started after it.
        notify_ready();
        match node::start(plan.config, listeners).await? {
            Some(server) => node::until_stopped(vec![server], bootstrap_token).await,
            None => Ok(()),
        }
    })
}

impl Options {
    fn plan(&self, settings: &Settings) -> anyhow::Result<Plan> {
        let mut plan = Plan::new(settings)?;
        DataDir::check_format(&plan.config.data_dir)?;

        let stored_id = DataDir::owner(&plan.config.data_dir).ok().filter(|id| *id != 0);
        // With --expect, the node gets its id from the others.
        let id = self.id.or(stored_id).or(self.expect.and(Some(0)));
        plan.config.id =
            id.ok_or_else(|| usage("--id is required (see portwarden serve --help)"))?;

        let tls = self.tls.clone().map(NodeTls::load).transpose();
        plan.tls = tls.map_err(|error| usage(error.to_string()))?;
        if let Some((flag, address)) = plan.public_address()
            && plan.tls.is_none()
            && !self.insecure
        {
            return Err(usage(format!(
                "{flag}: {address} is not a loopback address, so the node needs TLS. Create \
                 certificates with `portwarden certs init`, `portwarden certs node NAME HOST` \
                 and `portwarden certs client NAME --role admin`, and pass --ca, --cert and \
                 --key. Without TLS, everybody who reaches this address can change the \
                 cluster: pass --insecure only in an isolated network"
            )));
        }

        if settings.has_sizing() && self.expect.is_none() {
            return Err(usage(
                "--voters and --replace-after need --expect; in a running cluster, use `portwarden \
                 member size`",
            ));
        }
        plan.config.initial_sizing = self.expect.map(|nodes| settings.sizing(nodes)).transpose()?;
        plan.config.upkeep.ignores_other_clusters = self.ignore_other_clusters;

        plan.config.advertise = self.advertise(plan.clients)?;
        (plan.config.entry, plan.config.advertise_peer) = self.entry(&plan)?;
        // Clients can reach the node under these names too.
        plan.web.hosts.extend(self.advertise.iter().map(HostPort::url_host));
        if self.expect.is_some() {
            plan.web.hosts.extend(self.join.iter().map(HostPort::url_host));
        }
        Ok(plan)
    }

    /// Returns the address at which clients reach this node.
    fn advertise(&self, clients: SocketAddr) -> anyhow::Result<String> {
        match &self.advertise {
            Some(address) => Ok(address.to_string()),
            None if !clients.ip().is_unspecified() => Ok(clients.to_string()),
            // The node gets the host of its address in --join.
            None if self.expect.is_some() => Ok(String::new()),
            None => Err(usage(format!(
                "--listen: {clients} means all addresses of this host; set --advertise to the one \
                 that clients connect to"
            ))),
        }
    }

    /// Reads the file of `--bootstrap-token-file`, and returns the hash of the token. If the file
    /// hangs, the node starts without it.
    fn bootstrap_token(&self) -> anyhow::Result<Option<[u8; 32]>> {
        let Some(file) = &self.bootstrap_token_file else { return Ok(None) };
        let bad = |why: String| usage(format!("--bootstrap-token-file: {why}"));
        if self.tls.is_none() {
            let why =
                "needs --ca, --cert and --key, because access tokens are only accepted over TLS";
            return Err(bad(why.into()));
        }

        let Some(token) = access_within(IO_TIMEOUT, file, read_token) else { return Ok(None) };
        let token = token.map_err(|error| bad(error.to_string()))?;
        if token.len() < BOOTSTRAP_TOKEN_MIN_BYTES {
            let file = file.display();
            let length = token.len();
            return Err(bad(format!(
                "the token in {file} has {length} characters, and must have \
                 {BOOTSTRAP_TOKEN_MIN_BYTES} or more; create it for example with `openssl rand \
                 -hex 32`"
            )));
        }
        Ok(Some(Sha256::digest(token).into()))
    }

    /// Decides whether the node creates a cluster, joins one, or continues in its own. Also returns
    /// the address at which the other nodes reach this one.
    fn entry(&self, plan: &Plan) -> anyhow::Result<(ClusterStart, String)> {
        let peers = plan.peers;
        let data_dir = &plan.config.data_dir;
        let reached = self.advertise_peer.as_ref().map_or(peers.to_string(), HostPort::to_string);
        if let Some(nodes) = &self.initial_cluster {
            let own = own_address(nodes, plan.config.id, &reached)?;
            return Ok((ClusterStart::Create(nodes.0.clone()), own));
        }

        // If it listens on all addresses, the node keeps the peer address that it has registered
        // before.
        let is_unknown = self.advertise_peer.is_none() && peers.ip().is_unspecified();
        let entry = match (self.expect, &self.join[..]) {
            (Some(_), _) | (None, []) if DataDir::has_cluster(data_dir) => Ok(ClusterStart::Resume),
            (Some(expected), _) => self.seeds(expected).map(ClusterStart::Find),
            (None, []) => Err(format!(
                "--initial-cluster or --join is required, because {} contains no data of a cluster \
                 yet (see portwarden serve --help)",
                data_dir.display()
            )),
            (None, _) if is_unknown => Err(format!(
                "--listen-peer: {peers} means all addresses of this host; set --advertise-peer to \
                 the one that the other nodes connect to"
            )),
            (None, [member]) => Ok(ClusterStart::Join(member.to_string())),
            (None, _) => Err("--join: must be one address, unless --expect is set".into()),
        };

        Ok((entry.map_err(usage)?, if is_unknown { String::new() } else { reached }))
    }

    /// Checks `--join` for `--expect`, with which all nodes can have the same settings.
    fn seeds(&self, expected: u32) -> Result<Seeds, String> {
        let addresses: BTreeSet<_> = self.join.iter().map(HostPort::to_string).collect();
        match addresses.len() {
            0 => Err("--expect: needs --join with the peer addresses of all nodes".into()),
            1..=INITIAL_NODES_MAX => Ok(Seeds { addresses, expected: expected as usize }),
            count => Err(format!(
                "--join: {count} addresses given, at most {INITIAL_NODES_MAX} are allowed"
            )),
        }
    }
}

/// Checks that `--initial-cluster` contains this node, with an address at which it listens. Returns
/// the address as it is written in the list.
fn own_address(nodes: &InitialCluster, id: NodeId, reached: &str) -> anyhow::Result<String> {
    let Some(own) = nodes.0.get(&id) else {
        return Err(usage(format!(
            "--initial-cluster: {nodes} must contain this node too: {id}=HOST:PORT"
        )));
    };
    let resolved = |address: &str| resolve("", &address.parse().ok()?).ok();
    if own != reached && resolved(own) != resolved(reached) {
        return Err(usage(format!(
            "--initial-cluster: the list has {own} for this node, but it listens on {reached}; use \
             the same address in both, or pass --advertise-peer {own}"
        )));
    }
    Ok(own.clone())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use portwarden_server::{Retention, Upkeep};
    use portwarden_table::{Millis, Sizing};

    use super::*;
    use crate::settings::SNAPSHOT_EVERY;

    const FIRST: &str = "--id 1 --initial-cluster 1=127.0.0.1:7701,2=127.0.0.1:7702";

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        settings: Settings,
    }

    fn plan(flags: &str) -> anyhow::Result<Plan> {
        let line = CommandLine::try_parse_from(format!("serve --data-dir d {flags}").split(' '))?;
        line.options.plan(&line.settings)
    }

    #[track_caller]
    fn assert_refused(flags: &str, says: &str) {
        let why = plan(flags).expect_err(flags).to_string();
        assert!(why.contains(says), "{flags}: {why}");
    }

    #[test]
    fn defaults_listen_on_loopback() {
        let plan = plan(FIRST).unwrap();
        assert_eq!(plan.clients.to_string(), "127.0.0.1:7601");
        assert_eq!(plan.config.advertise, "127.0.0.1:7601");
        let ClusterStart::Create(nodes) = plan.config.entry else { panic!("no new cluster") };
        assert_eq!(nodes.len(), 2);
    }

    #[test]
    fn addresses_beyond_loopback_require_insecure() {
        for says in ["--listen-http", "TLS", "--insecure"] {
            assert_refused(&format!("{FIRST} --listen-http 0.0.0.0:7801"), says);
        }
        let public = format!("{FIRST} --listen 0.0.0.0:7601 --insecure");
        assert_refused(&public, "--advertise");
        let allowed = plan(&format!("{public} --advertise 10.0.0.1:7601")).unwrap();
        assert_eq!(allowed.config.advertise, "10.0.0.1:7601");
    }

    #[test]
    fn web_pages_are_allowed_by_their_origin() {
        let names = format!("{FIRST} --listen [::1]:7601 --advertise node1:7601");
        let web =
            plan(&format!("{names} --allow-origin https://console.example.com:8443")).unwrap().web;
        assert_eq!(web.hosts, ["[::1]", "node1"]);
        assert_eq!(web.origins, ["https://console.example.com:8443"]);
        for origin in [
            "*",
            "null",
            "console.example.com",
            "https://a/b",
            "https://",
            "https://a:443",
            "http://a:80",
        ] {
            let says = format!("'{origin}' for '--allow-origin");
            assert_refused(&format!("{FIRST} --allow-origin {origin}"), &says);
        }
    }

    #[test]
    fn bootstrap_token_must_be_long_and_needs_tls() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let check = |token: &str, has_tls: bool| {
            std::fs::write(&file, token).unwrap();
            let tls =
                has_tls.then(|| TlsFiles { ca: "a".into(), cert: "b".into(), key: "c".into() });
            Options { bootstrap_token_file: Some(file.clone()), tls, ..Options::default() }
                .bootstrap_token()
        };
        let long = "0123456789abcdef0123456789abcdef";
        assert_eq!(check(long, true).unwrap(), Some(Sha256::digest(long).into()));
        for (token, has_tls, says) in [
            (long, false, "needs --ca"),
            (&long[1..], true, "has 31 characters, and must have 32 or more"),
            ("", true, "must have one line"),
        ] {
            let why = check(token, has_tls).expect_err("refused").to_string();
            assert!(why.contains("--bootstrap-token-file") && why.contains(says), "{why}");
            assert!(token.is_empty() || !why.contains(token), "{why}");
        }
    }

    #[test]
    fn initial_cluster_errors_name_the_problem() {
        for (list, says) in [
            ("", "ID=HOST:PORT"),
            ("1", "ID=HOST:PORT"),
            ("x=127.0.0.1:1", "node id"),
            ("0=127.0.0.1:1", "node id"),
            ("1=127.0.0.1", "HOST:PORT"),
            ("1=127.0.0.1:0", "1 to 65535"),
            ("1=127.0.0.1:65536", "1 to 65535"),
            ("1=127.0.0.1:7701,1=127.0.0.1:7702", "id of another"),
            ("1=127.0.0.1:7701,2=127.0.0.1:7701", "address of another"),
            ("2=127.0.0.1:7702", "must contain this node"),
            ("1=127.0.0.1:7709", "--advertise-peer"),
            ("1=a:1,2=a:2,3=a:3,4=a:4,5=a:5,6=a:6,7=a:7,8=a:8", "8 nodes given, at most 7"),
        ] {
            assert_refused(&format!("--id 1 --initial-cluster={list}"), says);
        }
    }

    #[test]
    fn expected_nodes_need_no_id_and_no_address() {
        let same = "--listen 0.0.0.0:1 --listen-peer 0.0.0.0:2 --insecure";
        let Plan { config, web, .. } = plan(&format!("{same} --expect 2 --join b:1,a:1")).unwrap();
        let addresses = ["a:1", "b:1"].map(String::from).into();
        let found = ClusterStart::Find(Seeds { addresses, expected: 2 });
        assert_eq!((config.id, config.entry), (0, found));
        assert_eq!((config.advertise, config.advertise_peer), Default::default());
        assert_eq!(web.hosts, ["0.0.0.0", "b", "a"]);
        for (flags, says) in [
            ("--expect 0 --join a:1", "0 is not in 1..=7"),
            ("--expect 8 --join a:1", "8 is not in 1..=7"),
            ("--expect 3", "--expect: needs --join"),
            ("--expect 3 --join a:1,b", "'b' for '--join"),
            ("--expect 3 --join a:1,b:1,c:1,d:1,e:1,f:1,g:1,h:1", "8 addresses given, at most 7"),
            ("--expect 3 --id 1", "cannot be used with '--id"),
            ("--expect 3 --initial-cluster 1=a:1", "cannot be used with '--initial-cluster"),
            ("--join a:1 --initial-cluster 1=a:1", "cannot be used with '--initial-cluster"),
            ("--id 1 --join a:1,b:1", "must be one address, unless --expect is set"),
        ] {
            assert_refused(flags, says);
        }
    }

    #[test]
    fn size_belongs_to_a_new_cluster_of_expected_nodes() {
        let size = |voters, ms| Some(Sizing { voters, replace_after: Millis(ms) });
        for (flags, expected) in [
            ("--id 1", None),
            ("--expect 3", size(3, 600_000)),
            ("--expect 2 --replace-after 10s", size(3, 10_000)),
            ("--expect 3 --voters 5 --replace-after 0", size(5, 0)),
        ] {
            assert_eq!(
                plan(&format!("--join a:1 {flags}")).unwrap().config.initial_sizing,
                expected
            );
        }
        for (flags, says) in [
            ("--id 1 --voters 3", "need --expect"),
            ("--id 1 --replace-after 1m", "need --expect"),
            ("--expect 3 --voters 1", "--voters: 1 must be at least 3"),
            ("--expect 3 --voters 4", "must be 1, 3, 5 or 7"),
            ("--expect 3 --replace-after 1ms", "must be 0, or 1s to 24h"),
        ] {
            assert_refused(&format!("--join a:1 {flags}"), says);
        }
    }

    #[test]
    fn upkeep_settings_have_defaults_and_limits() {
        let config = plan(FIRST).unwrap().config;
        assert_eq!((config.snapshot_every, config.upkeep), (SNAPSHOT_EVERY, Upkeep::default()));
        let flags = "--snapshot-every 10 --snapshot-every-bytes 1MiB --checkpoint-every 0 \
                     --low-space 8MiB --history-age 1m --history-size 0";
        let config = plan(&format!("{FIRST} {flags}")).unwrap().config;
        let upkeep = Upkeep {
            snapshot_every_bytes: 1 << 20,
            checkpoint_every: 0,
            low_space_bytes: 8 << 20,
            history: Retention { age_ms: 60_000, bytes: 0 },
            ignores_other_clusters: false,
        };
        assert_eq!((config.snapshot_every, config.upkeep), (10, upkeep));
        for (flags, says) in [
            ("--snapshot-every 9", "9 is not in 10.."),
            ("--snapshot-every-bytes 1048575", "must be 1048576 or more"),
            ("--history-age 0s", "must be 1s to"),
            ("--low-space much", "must be bytes"),
            ("--backup-dir b --backup-keep 0", "0 is not in 1.."),
            ("--backup-keep 1", "need --backup-dir"),
        ] {
            assert_refused(&format!("{FIRST} {flags}"), says);
        }
    }
}
