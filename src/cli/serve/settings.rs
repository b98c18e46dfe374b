//! Turns the [`Args`] of a node into [`Settings`]: fills in the defaults, and rejects an invalid value with an error that
//! names its flag.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use portwarden_client::read_token;
use portwarden_grpc::WebAccess;
use portwarden_net::tls::{NodeTls, TlsFiles};
use portwarden_server::formation::Seeds;
use portwarden_server::{
    BackupPlan, ClusterStart, Lifecycle, NodeConfig, NodeId, Retention, Upkeep,
};
use portwarden_storage::DataDir;
use portwarden_table::{Millis, Sizing};
use sha2::{Digest as _, Sha256};

use super::Args;
use crate::error::usage;
use crate::globals::DEFAULT_ENDPOINT;
use crate::logging::LogFormat;
use crate::parse;

const DEFAULT_LISTEN_PEER: &str = "127.0.0.1:7701";
/// Everything at `info`, but little from openraft.
///
/// openraft's own `info` messages only help its developers. Its warnings repeat several times a second while a
/// member is unreachable. portwarden logs once when a member becomes unreachable, and once when it is back.
const DEFAULT_LOG_LEVEL: &str = "info,openraft=warn,openraft::core::heartbeat=error,\
                                 openraft::core::raft_core=error,\
                                 openraft::replication=error,\
                                 openraft::engine::handler::replication_handler=error";
pub const BACKUP_EVERY: Duration = Duration::from_secs(3600);
pub const BACKUP_KEEP: usize = 24;
/// Minimum length of the token in `--bootstrap-token-file`, because a short one can be guessed.
const BOOTSTRAP_TOKEN_MIN_BYTES: usize = 32;
/// Default of `--snapshot-every`: log entries between two snapshots.
pub const SNAPSHOT_EVERY: u64 = 20_000;
/// Minimum of `--snapshot-every`: with less, the node would write snapshots all the time.
const SNAPSHOT_EVERY_MIN: u64 = 10;
/// Minimum of `--snapshot-every-bytes`: with less, the node would write snapshots all the time.
const SNAPSHOT_EVERY_BYTES_MIN: u64 = 1 << 20;
/// Largest number of nodes that can create a cluster. More voters only add latency.
const INITIAL_NODES_MAX: usize = 7;

/// Valid settings, with all defaults filled in.
#[derive(Debug)]
pub(super) struct Settings {
    pub node: NodeConfig,
    pub clients: SocketAddr,
    pub peers: SocketAddr,
    pub http: Option<SocketAddr>,
    pub tls: Option<NodeTls>,
    pub web: WebAccess,
    /// The SHA-256 of the first access token.
    pub bootstrap_token: Option<[u8; 32]>,
    pub log_level: String,
    pub log_format: LogFormat,
}

impl Args {
    pub(super) fn check(self) -> anyhow::Result<Settings> {
        let need = |flag: &str| usage(format!("{flag} is required (see portwarden serve --help)"));
        let data_dir = self.data_dir.clone().ok_or_else(|| need("--data-dir"))?;
        let id = match self.id {
            Some(0) => return Err(usage("--id: 0 must be 1 or more")),
            Some(_) if self.expect.is_some() => {
                return Err(usage(
                    "--id: cannot be used with --expect: the nodes choose their ids",
                ));
            }
            Some(id) => id,
            None => match DataDir::owner(&data_dir) {
                Ok(id) if id != 0 => id,
                _ if self.expect.is_some() => 0,
                _ => return Err(need("--id")),
            },
        };
        let snapshot_every = self.snapshot_every.unwrap_or(SNAPSHOT_EVERY);
        if snapshot_every < SNAPSHOT_EVERY_MIN {
            return Err(usage(format!(
                "--snapshot-every: {snapshot_every} must be {SNAPSHOT_EVERY_MIN} or more"
            )));
        }
        let clients = resolve("--listen", self.listen.as_deref().unwrap_or(DEFAULT_ENDPOINT))?;
        let peers =
            resolve("--listen-peer", self.listen_peer.as_deref().unwrap_or(DEFAULT_LISTEN_PEER))?;
        let http = self.listen_http.as_deref().map(|addr| resolve("--listen-http", addr));
        let http = http.transpose()?;
        let insecure = self.insecure.unwrap_or(false);
        let tls = self.check_tls()?;
        let listened = [("--listen", clients), ("--listen-peer", peers)];
        for (flag, addr) in listened.into_iter().chain(http.map(|addr| ("--listen-http", addr))) {
            if !addr.ip().is_loopback() && !insecure && tls.is_none() {
                return Err(usage(format!(
                    "{flag}: {addr} is not a loopback address, so the node needs TLS. Create \
                     certificates with `portwarden certs init`, `portwarden certs node NAME HOST` \
                     and `portwarden certs client NAME --role admin`, and pass --ca, --cert and \
                     --key. Without TLS, everybody who reaches this address can change the \
                     cluster: pass --insecure only in an isolated network"
                )));
            }
        }
        let advertise = match &self.advertise {
            Some(addr) => host_port("--advertise", addr)?,
            // The node gets the host of its address in --join.
            None if clients.ip().is_unspecified() && self.expect.is_some() => String::new(),
            None if clients.ip().is_unspecified() => {
                return Err(usage(format!(
                    "--listen: {clients} means all addresses of this host; set --advertise to the \
                     one that clients connect to"
                )));
            }
            None => clients.to_string(),
        };
        let upkeep = check_upkeep(&self)?;
        let lifecycle = self.check_lifecycle()?;
        let web = self.check_web_access()?;
        let bootstrap_token = self.check_bootstrap_token()?;
        let (entry, advertise_peer) = self.check_entry(id, &data_dir, peers)?;
        Ok(Settings {
            node: NodeConfig {
                id,
                data_dir,
                entry,
                advertise_peer,
                advertise,
                snapshot_every,
                upkeep,
                lifecycle,
                backups: self.check_backups()?,
                initial_sizing: self.check_sizing()?,
                machine: None,
            },
            clients,
            peers,
            http,
            tls,
            web,
            bootstrap_token,
            log_level: self.log_level.unwrap_or_else(|| DEFAULT_LOG_LEVEL.into()),
            log_format: self.log_format.unwrap_or_default(),
        })
    }

    fn check_tls(&self) -> anyhow::Result<Option<NodeTls>> {
        match (self.ca.clone(), self.cert.clone(), self.key.clone()) {
            (None, None, None) => Ok(None),
            (Some(ca), Some(cert), Some(key)) => {
                let tls = NodeTls::load(TlsFiles { ca, cert, key });
                Ok(Some(tls.map_err(|error| usage(error.to_string()))?))
            }
            _ => Err(usage("--ca, --cert and --key: a node needs all three, or none of them")),
        }
    }

    /// Collects the allowed web pages, and the names under which clients reach this node.
    fn check_web_access(&self) -> anyhow::Result<WebAccess> {
        let origins = self.allow_origin.clone().unwrap_or_default();
        for origin in &origins {
            parse::origin(origin)
                .map_err(|why| usage(format!("--allow-origin: {origin:?} {why}")))?;
        }
        let addresses = [&self.listen, &self.advertise].into_iter().flatten();
        let seeds =
            self.expect.and(self.join.as_ref()).into_iter().flat_map(|list| list.split(','));
        let addresses = addresses.map(String::as_str).chain(seeds);
        let hosts = addresses.filter_map(|address| address.trim().rsplit_once(':'));
        Ok(WebAccess { origins, hosts: hosts.map(|(host, _)| host.to_string()).collect() })
    }

    /// Reads the file of `--bootstrap-token-file`, and returns the hash of the token.
    fn check_bootstrap_token(&self) -> anyhow::Result<Option<[u8; 32]>> {
        let Some(file) = &self.bootstrap_token_file else { return Ok(None) };
        let bad = |why: String| usage(format!("--bootstrap-token-file: {why}"));
        if self.ca.is_none() {
            let why =
                "needs --ca, --cert and --key, because access tokens are only accepted over TLS";
            return Err(bad(why.into()));
        }
        let token = read_token(file).map_err(|error| bad(error.to_string()))?;
        if token.len() < BOOTSTRAP_TOKEN_MIN_BYTES {
            let (file, length) = (file.display(), token.len());
            return Err(bad(format!(
                "the token in {file} has {length} characters, and must have {BOOTSTRAP_TOKEN_MIN_BYTES} or \
                 more; create it for example with `openssl rand -hex 32`"
            )));
        }
        Ok(Some(Sha256::digest(token).into()))
    }

    fn check_lifecycle(&self) -> anyhow::Result<Lifecycle> {
        let span = |flag: &str, text: &Option<String>, default| match text.as_deref() {
            None => Ok(default),
            Some(text) => {
                parse::duration(text).map_err(|why| usage(format!("{flag}: {text:?} {why}")))
            }
        };
        let default = Lifecycle::default();
        Ok(Lifecycle {
            confirm_within: span("--confirm-within", &self.confirm_within, default.confirm_within)?,
            zombie_after: span("--zombie-after", &self.zombie_after, default.zombie_after)?,
            worker_lost_after: span(
                "--worker-lost-after",
                &self.worker_lost_after,
                default.worker_lost_after,
            )?,
            quarantine: span("--quarantine", &self.quarantine, default.quarantine)?,
        })
    }

    /// Checks `--voters` and `--replace-after`, which a new cluster stores when it is bootstrapped.
    fn check_sizing(&self) -> anyhow::Result<Option<Sizing>> {
        let Some(expected) = self.expect else {
            return match (self.voters, &self.replace_after) {
                (None, None) => Ok(None),
                _ => Err(usage(
                    "--voters and --replace-after need --expect; in a running cluster, use `portwarden member size`",
                )),
            };
        };
        let voters = match self.voters {
            None => expected as u32 | 1,
            Some(voters) if (voters as usize) < expected => {
                return Err(usage(format!(
                    "--voters: {voters} must be at least {expected}, because all nodes of --expect begin as voters"
                )));
            }
            Some(voters) => parse::voters(&voters.to_string())
                .map_err(|why| usage(format!("--voters: {voters} {why}")))?,
        };
        let replace_after = match self.replace_after.as_deref() {
            None => Sizing::REPLACE_AFTER,
            Some(text) => parse::replace_after(text)
                .map(|after| Millis(parse::ms(after)))
                .map_err(|why| usage(format!("--replace-after: {text:?} {why}")))?,
        };
        Ok(Some(Sizing { voters, replace_after }))
    }

    fn check_backups(&self) -> anyhow::Result<Option<BackupPlan>> {
        let Some(dir) = self.backup_dir.clone() else {
            for (flag, given) in [
                ("--backup-every", self.backup_every.is_some()),
                ("--backup-keep", self.backup_keep.is_some()),
            ] {
                if given {
                    return Err(usage(format!("{flag}: needs --backup-dir")));
                }
            }
            return Ok(None);
        };
        let every = match self.backup_every.as_deref() {
            None => BACKUP_EVERY,
            Some(text) => parse::duration(text)
                .map_err(|why| usage(format!("--backup-every: {text:?} {why}")))?,
        };
        let keep = self.backup_keep.unwrap_or(BACKUP_KEEP);
        if keep == 0 {
            return Err(usage("--backup-keep: 0 must be 1 or more"));
        }
        // A missing directory is no error: it may be mounted later, and the node must not wait for it.
        if dir.exists() && !dir.is_dir() {
            return Err(usage(format!("--backup-dir: {} is not a directory", dir.display())));
        }
        Ok(Some(BackupPlan { dir, every, keep }))
    }

    /// Checks `--join` and `--expect`, with which all nodes can have the same settings.
    fn check_seeds(&self, expected: usize) -> anyhow::Result<Seeds> {
        if self.initial_cluster.is_some() {
            return Err(usage("--expect: cannot be used with --initial-cluster: use --join"));
        }
        if expected == 0 || expected > INITIAL_NODES_MAX {
            return Err(usage(format!("--expect: {expected} must be 1 to {INITIAL_NODES_MAX}")));
        }
        let list = self
            .join
            .as_deref()
            .ok_or_else(|| usage("--expect: needs --join with the peer addresses of all nodes"))?;
        let addresses = list.split(',').map(|address| host_port("--join", address.trim()));
        let addresses: BTreeSet<_> = addresses.collect::<anyhow::Result<_>>()?;
        if addresses.len() > INITIAL_NODES_MAX {
            let count = addresses.len();
            return Err(usage(format!(
                "--join: {count} addresses given, at most {INITIAL_NODES_MAX} are allowed"
            )));
        }
        Ok(Seeds { addresses, expected })
    }

    /// Decides whether the node creates a cluster, joins one, or continues in its own. Also returns the address
    /// at which the other nodes reach this one.
    fn check_entry(
        &self,
        id: NodeId,
        data_dir: &Path,
        peers: SocketAddr,
    ) -> anyhow::Result<(ClusterStart, String)> {
        let reached = self.advertise_peer.clone().unwrap_or_else(|| peers.to_string());
        let reached = host_port("--advertise-peer", &reached)?;
        // If it listens on all addresses, the node keeps the peer address that it has registered before.
        let unknown = self.advertise_peer.is_none() && peers.ip().is_unspecified();
        let registered = || if unknown { String::new() } else { reached.clone() };
        if let Some(expected) = self.expect {
            let entry = match DataDir::has_cluster(data_dir) {
                true => ClusterStart::Resume,
                false => ClusterStart::Find(self.check_seeds(expected)?),
            };
            return Ok((entry, registered()));
        }
        match (&self.initial_cluster, &self.join) {
            (Some(_), Some(_)) => Err(usage(
                "--join: cannot be used with --initial-cluster: a node either joins a cluster or \
                 creates one",
            )),
            (None, None) if DataDir::has_cluster(data_dir) => {
                Ok((ClusterStart::Resume, registered()))
            }
            (None, None) => Err(usage(format!(
                "--initial-cluster or --join is required, because {} contains no data of a cluster \
                 yet (see portwarden serve --help)",
                data_dir.display()
            ))),
            (None, Some(_)) if unknown => Err(usage(format!(
                "--listen-peer: {peers} means all addresses of this host; set --advertise-peer to the one that the \
                 other nodes connect to"
            ))),
            (None, Some(list)) if list.contains(',') => {
                Err(usage(format!("--join: {list:?} must be one address, unless --expect is set")))
            }
            (None, Some(peer)) => Ok((ClusterStart::Join(host_port("--join", peer)?), reached)),
            (Some(list), None) => {
                let initial_cluster = parse_initial_cluster(list)?;
                let own = check_own(&initial_cluster, list, id, &reached)?;
                Ok((ClusterStart::Create(initial_cluster), own))
            }
        }
    }
}

/// Checks that `--initial-cluster` contains this node, with an address at which it listens. Returns the address
/// as it is written in the list.
fn check_own(
    nodes: &BTreeMap<NodeId, String>,
    list: &str,
    id: NodeId,
    reached: &str,
) -> anyhow::Result<String> {
    let Some(own) = nodes.get(&id) else {
        return Err(usage(format!(
            "--initial-cluster: {list} must contain this node too: {id}=HOST:PORT"
        )));
    };
    if *own != reached && resolve("--initial-cluster", own).ok() != resolve("", reached).ok() {
        return Err(usage(format!(
            "--initial-cluster: the list has {own} for this node, but it listens on {reached}; use \
             the same address in both, or pass --advertise-peer {own}"
        )));
    }
    Ok(own.clone())
}

fn check_upkeep(args: &Args) -> anyhow::Result<Upkeep> {
    let size = |flag: &str, text: Option<&str>, default| match text.map(parse::size) {
        None => Ok(default),
        Some(Ok(bytes)) => Ok(bytes),
        Some(Err(why)) => Err(usage(format!("{flag}: {:?} {why}", text.unwrap_or_default()))),
    };
    let default = Upkeep::default();
    let snapshot_every_bytes = size(
        "--snapshot-every-bytes",
        args.snapshot_every_bytes.as_deref(),
        default.snapshot_every_bytes,
    )?;
    if snapshot_every_bytes < SNAPSHOT_EVERY_BYTES_MIN {
        return Err(usage(format!(
            "--snapshot-every-bytes: {snapshot_every_bytes} must be {SNAPSHOT_EVERY_BYTES_MIN} or more"
        )));
    }
    let age_ms = match &args.history_age {
        None => default.history.age_ms,
        Some(text) => parse::long_duration(text)
            .map(parse::ms)
            .map_err(|why| usage(format!("--history-age: {text:?} {why}")))?,
    };
    let bytes = size("--history-size", args.history_size.as_deref(), default.history.bytes)?;
    Ok(Upkeep {
        snapshot_every_bytes,
        history: Retention { age_ms, bytes },
        checkpoint_every: args.checkpoint_every.unwrap_or(default.checkpoint_every),
        low_space_bytes: size("--low-space", args.low_space.as_deref(), default.low_space_bytes)?,
    })
}

/// Parses `1=HOST:PORT,2=HOST:PORT`. Every id and every address must be unique.
pub fn parse_initial_cluster(list: &str) -> anyhow::Result<BTreeMap<NodeId, String>> {
    let mut nodes = BTreeMap::new();
    for part in list.split(',') {
        let bad = |why: &str| usage(format!("--initial-cluster: {part:?} {why}"));
        let (id, addr) = part.split_once('=').ok_or_else(|| bad("must be ID=HOST:PORT"))?;
        let id: NodeId =
            id.trim().parse().map_err(|_| bad("must begin with a node id, 1 or more"))?;
        if id == 0 {
            return Err(bad("must begin with a node id, 1 or more"));
        }
        let addr = host_port("--initial-cluster", addr.trim())?;
        if nodes.values().any(|other| *other == addr) {
            return Err(bad("has the address of another node"));
        }
        if nodes.insert(id, addr).is_some() {
            return Err(bad("has the id of another node"));
        }
    }
    if nodes.len() > INITIAL_NODES_MAX {
        let count = nodes.len();
        return Err(usage(format!(
            "--initial-cluster: {count} nodes given, at most {INITIAL_NODES_MAX} are allowed"
        )));
    }
    Ok(nodes)
}

fn host_port(flag: &str, text: &str) -> anyhow::Result<String> {
    parse::host_port(text).map_err(|why| usage(format!("{flag}: {text:?} {why}")))
}

fn resolve(flag: &str, text: &str) -> anyhow::Result<SocketAddr> {
    let text = host_port(flag, text)?;
    let found = text.to_socket_addrs().map(|mut addrs| addrs.next());
    match found {
        Ok(Some(addr)) => Ok(addr),
        Ok(None) => Err(usage(format!("{flag}: {text} resolves to no address"))),
        Err(e) => Err(usage(format!("{flag}: {text} cannot be resolved: {e}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// Checks valid settings after `change` was applied to them.
    fn check(change: impl FnOnce(&mut Args)) -> anyhow::Result<Settings> {
        let mut args = Args {
            id: Some(1),
            data_dir: Some("d".into()),
            initial_cluster: Some("1=127.0.0.1:7701,2=127.0.0.1:7702".into()),
            ..Args::default()
        };
        change(&mut args);
        args.check()
    }

    fn error(change: impl FnOnce(&mut Args)) -> String {
        check(change).expect_err("an error").to_string()
    }

    #[test]
    fn defaults_listen_on_loopback() {
        let settings = check(|_| ()).expect("accepted");
        assert_eq!(settings.clients.to_string(), DEFAULT_ENDPOINT);
        assert_eq!(settings.node.advertise, DEFAULT_ENDPOINT);
        let ClusterStart::Create(nodes) = settings.node.entry else { panic!("no new cluster") };
        assert_eq!(nodes.len(), 2);
    }

    #[test]
    fn addresses_beyond_loopback_require_insecure() {
        let why = error(|a| a.listen_http = Some("0.0.0.0:7801".into()));
        assert!(why.contains("--listen-http") && why.contains("TLS") && why.contains("--insecure"));
        let allowed = check(|a| {
            a.listen = Some("0.0.0.0:7601".into());
            a.advertise = Some("10.0.0.1:7601".into());
            a.insecure = Some(true);
        });
        assert_eq!(allowed.expect("accepted").node.advertise, "10.0.0.1:7601");
        let why = error(|a| {
            a.listen = Some("0.0.0.0:7601".into());
            a.insecure = Some(true);
        });
        assert!(why.contains("--advertise"), "{why}");
    }

    #[test]
    fn web_pages_are_allowed_by_their_origin() {
        let settings = check(|a| {
            a.listen = Some("[::1]:7601".into());
            a.advertise = Some("node1:7601".into());
            a.allow_origin = Some(vec!["https://console.example.com:8443".into()]);
        });
        let web = settings.expect("accepted").web;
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
            let why = error(|a| a.allow_origin = Some(vec![origin.into()]));
            assert!(why.contains("--allow-origin") && why.contains(origin), "{why}");
        }
    }

    #[test]
    fn bootstrap_token_must_be_long_and_needs_tls() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let check = |token: &str, ca: Option<&str>| {
            std::fs::write(&file, token).unwrap();
            let (bootstrap_token_file, ca) = (Some(file.clone()), ca.map(PathBuf::from));
            Args { bootstrap_token_file, ca, ..Args::default() }.check_bootstrap_token()
        };
        let long = "0123456789abcdef0123456789abcdef";
        let hash = check(long, Some("ca.crt")).expect("accepted");
        assert_eq!(hash, Some(Sha256::digest(long).into()));
        for (token, ca, says) in [
            (long, None, "needs --ca"),
            (&long[1..], Some("ca.crt"), "has 31 characters, and must have 32 or more"),
            ("", Some("ca.crt"), "must have one line"),
        ] {
            let why = check(token, ca).expect_err("refused").to_string();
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
        ] {
            let why = error(|a| a.initial_cluster = Some(list.into()));
            assert!(why.contains(says), "{list:?}: {why}");
        }
    }

    #[test]
    fn expected_nodes_need_no_id_and_no_address() {
        let same = |expected: usize, list: &str| {
            let (expect, join) = (Some(expected), Some(list.to_string()));
            move |a: &mut Args| {
                let (listen, listen_peer) = (Some("0.0.0.0:1".into()), Some("0.0.0.0:2".into()));
                let insecure = Some(true);
                let data_dir = Some("d".into());
                *a = Args {
                    data_dir,
                    expect,
                    join,
                    listen,
                    listen_peer,
                    insecure,
                    ..Args::default()
                };
            }
        };
        let settings = check(same(2, "b:1, a:1")).expect("accepted");
        let addresses = ["a:1", "b:1"].map(String::from).into();
        let found = ClusterStart::Find(Seeds { addresses, expected: 2 });
        assert_eq!((settings.node.id, settings.node.entry), (0, found));
        assert_eq!((settings.node.advertise, settings.node.advertise_peer), Default::default());
        assert_eq!(settings.web.hosts, ["0.0.0.0", "b", "a"]);
        for (expected, list, says) in [
            (0, "a:1", "--expect: 0 must be 1 to 7"),
            (8, "a:1", "--expect: 8 must be 1 to 7"),
            (3, "a:1,b", "--join: \"b\""),
            (3, "a:1,b:1,c:1,d:1,e:1,f:1,g:1,h:1", "8 addresses given, at most 7"),
        ] {
            let why = error(same(expected, list));
            assert!(why.contains(says), "{why}");
        }
        let why = error(|a| a.expect = Some(3));
        assert!(why.contains("--id: cannot be used with --expect"), "{why}");
        let why = error(|a| (a.id, a.expect) = (None, Some(3)));
        assert!(why.contains("cannot be used with --initial-cluster"), "{why}");
        let why = error(|a| (a.initial_cluster, a.join) = (None, Some("a:1,b:1".into())));
        assert!(why.contains("must be one address, unless --expect is set"), "{why}");
    }

    #[test]
    fn size_belongs_to_a_new_cluster_of_expected_nodes() {
        let sizing = |expect, voters, replace_after: Option<&str>| {
            let replace_after = replace_after.map(String::from);
            Args { expect, voters, replace_after, ..Args::default() }.check_sizing()
        };
        let size = |voters, ms| Some(Sizing { voters, replace_after: Millis(ms) });
        for (expect, voters, replace_after, expected) in [
            (None, None, None, None),
            (Some(3), None, None, size(3, 600_000)),
            (Some(2), None, Some("10s"), size(3, 10_000)),
            (Some(3), Some(5), Some("0"), size(5, 0)),
        ] {
            assert_eq!(sizing(expect, voters, replace_after).expect("accepted"), expected);
        }
        for (expect, voters, replace_after, says) in [
            (None, Some(3), None, "need --expect"),
            (None, None, Some("1m"), "need --expect"),
            (Some(3), Some(1), None, "--voters: 1 must be at least 3"),
            (Some(3), Some(4), None, "--voters: 4 must be 1, 3, 5 or 7"),
            (Some(3), None, Some("1ms"), "--replace-after: \"1ms\" must be 0, or 1s to 24h"),
        ] {
            let why = sizing(expect, voters, replace_after).expect_err("refused").to_string();
            assert!(why.contains(says), "{why}");
        }
    }

    #[test]
    fn upkeep_settings_have_defaults_and_limits() {
        let settings = check(|_| ()).expect("accepted").node;
        assert_eq!((settings.snapshot_every, settings.upkeep), (SNAPSHOT_EVERY, Upkeep::default()));
        let settings = check(|a| {
            a.snapshot_every = Some(50);
            a.snapshot_every_bytes = Some("2MiB".into());
            a.checkpoint_every = Some(0);
            a.low_space = Some("8MiB".into());
            (a.history_age, a.history_size) = (Some("1m".into()), Some("0".into()));
        });
        let node = settings.expect("accepted").node;
        let history = Retention { age_ms: 60_000, bytes: 0 };
        let upkeep = Upkeep {
            snapshot_every_bytes: 2 << 20,
            checkpoint_every: 0,
            low_space_bytes: 8 << 20,
            history,
        };
        assert_eq!((node.snapshot_every, node.upkeep), (50, upkeep));
        for (why, says) in [
            (error(|a| a.snapshot_every_bytes = Some("1".into())), "--snapshot-every-bytes: 1"),
            (error(|a| a.history_age = Some("0s".into())), "--history-age: \"0s\" must be 1s to"),
            (error(|a| a.low_space = Some("much".into())), "--low-space: \"much\" must be bytes"),
        ] {
            assert!(why.contains(says), "{why}");
        }
    }

    #[test]
    fn snapshot_every_has_a_lower_limit() {
        let of = |n| check(|a| a.snapshot_every = n).map(|settings| settings.node.snapshot_every);
        assert_eq!(of(None).ok(), Some(SNAPSHOT_EVERY));
        assert_eq!(of(Some(SNAPSHOT_EVERY_MIN)).ok(), Some(SNAPSHOT_EVERY_MIN));
        let why = error(|a| a.snapshot_every = Some(SNAPSHOT_EVERY_MIN - 1));
        assert!(why.contains("--snapshot-every: 9 must be 10 or more"), "{why}");
    }
}
