//! A machine of `portwarden up`: its settings, its certificates, and the start of its node.

use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use itertools::Itertools as _;
use portwarden_agent::{Agent, AgentError, TakeOver, WorkerOptions};
use portwarden_client::Client;
use portwarden_dialer::hosts::resolve_blocking;
use portwarden_grpc::startup::Server;
use portwarden_listener::host_of;
use portwarden_listener::tls::{ClientTls, MachineCertificates, NodeTls, TlsFiles};
use portwarden_probes::Driver;
use portwarden_probes::Linux;
use portwarden_proto::{Reason, ms, v1};
use portwarden_server::formation::Seeds;
use portwarden_server::{ClusterStart, Credentials};
use portwarden_storage::{DataDir, secure_dir};
use tonic::Code;
use tracing::warn;

use super::client_toml;
use super::options::Options;
use super::socket::OwnNode;
use crate::client_config::ClientConfig;
use crate::error::{conflict, usage};
use crate::node::{self, Plan, resolve};
use crate::optional::{CHECK_TIMEOUT, access_within};
use crate::parse::HostPort;
use crate::restore::check_not_replaced;
use crate::settings::{LOOPBACK, PORTS, Settings};
use crate::up_toml::UpToml;
use crate::{agent, join};

/// The ports that instances get. They lie below the kernel's ephemeral port range.
const RANGE: (u32, u32) = (20_000, 23_999);

/// The default of `--voters`.
const VOTERS: u32 = 3;

/// Fails for a directory that is shared for another purpose, such as `/tmp`, because `up` would
/// lock its users out. Also fails if it has certificates of the user, which `up` would replace.
fn check_dedicated(data_dir: &Path) -> anyhow::Result<()> {
    let is_own = DataDir::owner(data_dir).is_ok() || UpToml::exists(data_dir);
    if !is_own && let Some(name) = ["ca", "tls"].iter().find(|name| data_dir.join(name).exists()) {
        return Err(usage(format!(
            "--data-dir: {} has an entry {name}, in which `up` would replace files; pass a new \
             directory",
            data_dir.display()
        )));
    }

    let is_shared = fs::metadata(data_dir).is_ok_and(|dir| dir.permissions().mode() & 0o077 != 0);
    let mut entries = fs::read_dir(data_dir).into_iter().flatten().flatten();
    match entries.find(|entry| entry.file_name() != "lost+found") {
        Some(entry) if is_shared && !is_own => Err(usage(format!(
            "--data-dir: {} has other files, such as {}, and would become private; pass a new \
             directory, such as {}",
            data_dir.display(),
            entry.file_name().display(),
            data_dir.join("portwarden").display()
        ))),
        _ => Ok(()),
    }
}

/// Converts the error of this machine's agent. Some advice for `portwarden agent` does not apply to
/// it.
pub fn agent_error(error: AgentError) -> anyhow::Error {
    match error {
        AgentError::OtherMachine { ref worker, .. } => conflict(format!(
            "{error}; pass another name with --worker. To replace that machine, switch it off, and \
             either pass its --address, or run `portwarden member remove {worker} --force`"
        )),
        AgentError::Call(ref refused) if refused.reason() == Some(Reason::AddressTaken) => {
            conflict(format!("{error}. To continue as that worker, pass its name with --worker"))
        }
        _ => agent::classify(error),
    }
}

/// The part of a running machine that has its data directory open.
pub enum Started {
    Node(Server),
    Worker(Box<DataDir>),
}

pub struct Machine {
    pub data_dir: PathBuf,
    /// The settings of this start, with the defaults of `up`.
    pub settings: Settings,
    stored: UpToml,
    credentials: Credentials,
    /// The machine has no valid certificates of the cluster that it joins.
    needs_token: bool,
}

impl Machine {
    /// Combines the settings with those of earlier starts, and checks them. This creates the data
    /// directory, but no file in it.
    pub fn new(settings: &Settings, options: &Options, data_dir: &Path) -> anyhow::Result<Machine> {
        // `client.toml` gets the paths of the certificates.
        let data_dir = std::path::absolute(data_dir)?;
        DataDir::check_format(&data_dir)?;
        check_not_replaced(&data_dir)?;
        check_dedicated(&data_dir)?;
        secure_dir(&data_dir)?;

        let stored = UpToml::load(&data_dir)?;
        let has_cluster = DataDir::has_cluster(&data_dir);
        let shown = data_dir.display();
        if has_cluster && stored.join.is_none() && options.join.is_some() {
            return Err(conflict(format!(
                "this machine has bootstrapped a cluster of its own, with its data in {shown}: to \
                 join another one, pass another --data-dir"
            )));
        }

        // Flags override the stored values, but a member with valid certificates ignores `--join`.
        let credentials = Credentials::new(&data_dir);
        let has_expired = credentials.have_expired();
        let join = if has_cluster && !has_expired {
            stored.join.clone()
        } else {
            options.join.clone().or(stored.join.clone())
        };
        let address = options.address.clone().or(stored.address.clone());
        let worker = options.worker.clone().or(stored.worker.clone());

        if join.is_none() && options.join_token_file.is_some() {
            return Err(usage("--join-token-file needs --join with a machine of the cluster"));
        }
        if options.join.is_some() && address.is_none() {
            return Err(usage(
                "--join needs --address, at which the other machines reach this one",
            ));
        }
        let owner = DataDir::owner(&data_dir).unwrap_or_default();
        if owner > 1 && join.is_none() {
            return Err(usage(format!(
                "{shown} has the data of node {owner} of a cluster: start it with `portwarden \
                 serve`, or pass another --data-dir"
            )));
        }
        if let Some(address) = &address {
            check_address(address)?;
        }

        let is_name_tentative = stored.is_name_tentative || stored.worker.is_none();
        if let Some(name) = &stored.worker
            && !is_name_tentative
            && stored.worker != worker
        {
            return Err(conflict(format!(
                "--worker: this machine has the name {name}, which its cluster has recorded; \
                 another name needs an empty data directory"
            )));
        }

        // A worker that has missed the moves of all nodes only needs the address of one.
        let finds_nodes = credentials.is_worker() && options.join_token_file.is_none();
        let has_joined = credentials.has_certificates() && (stored.join == join || finds_nodes);
        let needs_token = join.is_some() && (!has_joined || has_expired);
        let stored = UpToml { address, join, worker, is_name_tentative, ..stored };
        let mut machine =
            Machine { data_dir, settings: settings.clone(), stored, credentials, needs_token };
        machine.merge_settings()?;
        // Invalid settings must neither reach `up.toml` nor a unit of systemd.
        Plan::new(&machine.settings)?;

        if let Some(file) = &options.join_token_file
            && (has_cluster || !needs_token)
        {
            machine.check_same_cluster(file)?;
        }
        Ok(machine)
    }

    /// Fails if the join token is from another cluster than the certificates of this machine.
    fn check_same_cluster(&self, token_file: &Path) -> anyhow::Result<()> {
        let ca = self.credentials.of_node().ca;
        let is_foreign = move |file: &Path| join::is_of_other_cluster(file, &ca);
        if access_within(CHECK_TIMEOUT, token_file, is_foreign) == Some(true) {
            let shown = self.data_dir.display();
            return Err(conflict(format!(
                "this machine belongs to another cluster than the one that has created the join \
                 token: to join that one, pass another --data-dir than {shown}"
            )));
        }
        Ok(())
    }

    /// Fails if the machine that this one has joined refuses its certificate, as after a removal.
    /// Any other error proves nothing, because the cluster may be down.
    pub async fn check_not_removed(&self) -> anyhow::Result<()> {
        let Some(member) = &self.stored.join else { return Ok(()) };
        let tls = Some(self.client_tls()?);
        let options = portwarden_client::Options { tls, ..Default::default() };
        let client = Client::connect(vec![join::endpoint(member).to_string()], options)?;
        match client.failing_fast().member_endpoints().await {
            Err(error) if error.code() == Some(Code::Unauthenticated) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Takes the ports and the backups from the settings if they have them, and otherwise from an
    /// earlier start or from the defaults. Afterwards the settings and `up.toml` both have the
    /// result.
    fn merge_settings(&mut self) -> anyhow::Result<()> {
        let host = self.host().to_string();
        let mut ports = self.ports();
        let Machine { data_dir, settings, stored, .. } = self;

        let listeners = [
            ("--listen", &mut settings.listen),
            ("--listen-peer", &mut settings.listen_peer),
            ("--listen-http", &mut settings.listen_http),
        ];
        for ((flag, address), port) in listeners.into_iter().zip(&mut ports) {
            let own = HostPort::new(&host, address.as_ref().map_or(*port, |given| given.port));
            // The certificate is only valid for this host, and on loopback the HTTP listener has no
            // TLS.
            if let Some(given) = address
                && resolve(flag, given)? != resolve(flag, &own)?
            {
                return Err(usage(format!(
                    "{flag}: {given} must be {own}, because `up` listens only on the host of \
                     --address"
                )));
            }
            *port = own.port;
            *address = Some(own);
        }
        stored.ports = Some(ports).filter(|ports| *ports != PORTS);

        let backup_dir = settings.backup_dir.as_deref().map(std::path::absolute).transpose()?;
        stored.backup_dir = backup_dir.or(stored.backup_dir.take());
        stored.backup_every_ms = settings.backup_every.map(ms).or(stored.backup_every_ms);
        settings.backup_dir = stored.backup_dir.clone().or(Some(data_dir.join("backups")));
        settings.backup_every = stored.backup_every_ms.map(|ms| Duration::from_millis(ms.max(1)));

        settings.data_dir = Some(data_dir.clone());
        settings.voters.get_or_insert(VOTERS);
        Ok(())
    }

    /// Fails if this machine was in a cluster with others, according to `client.toml`, and has lost
    /// its data. It must not bootstrap a second cluster, because programs on this machine may still
    /// have allocations of the first one.
    pub fn check_earlier_cluster(&self, client_config: &Path) -> anyhow::Result<()> {
        if self.stored.join.is_some() || DataDir::has_cluster(&self.data_dir) {
            return Ok(());
        }

        let ClientConfig { socket, endpoints, key, .. } =
            client_toml::last_written(client_config).unwrap_or_default();
        let was_worker = socket.is_some() && key.is_none();
        let endpoints = if was_worker || endpoints.len() > 1 { endpoints } else { Vec::new() };
        let Some(other) = endpoints.iter().find(|endpoint| host_of(endpoint) != self.host()) else {
            return Ok(());
        };

        let data = self.data_dir.display();
        let config = client_config.display();
        let other = join::machine_at(other);
        Err(conflict(format!(
            "{data} has no data, but this machine was in a cluster with {other}, according to \
             {config}. To join it again, create a token there with `portwarden join-token create`, \
             and pass --address, --join {other} and --join-token-file. If the whole cluster is \
             lost, pass a backup with --restore. To bootstrap an empty cluster, first delete \
             {config}"
        )))
    }

    /// The address from `--address`, of this start or an earlier one.
    pub fn address(&self) -> Option<&str> {
        self.stored.address.as_deref()
    }

    /// The host name or IP address at which the node listens.
    pub fn host(&self) -> &str {
        self.address().unwrap_or(LOOPBACK)
    }

    /// The ports of the node: for clients, for other nodes, and for HTTP.
    pub fn ports(&self) -> [u16; 3] {
        self.stored.ports.unwrap_or(PORTS)
    }

    /// The addresses of the node, in the order of [`Machine::ports`].
    pub fn addresses(&self) -> [String; 3] {
        self.ports().map(|port| HostPort::new(self.host(), port).to_string())
    }

    pub fn worker(&self) -> String {
        self.stored.worker.clone().unwrap_or_else(agent::worker_of_host)
    }

    pub fn is_worker(&self) -> bool {
        self.credentials.is_worker()
    }

    /// Starts the node, if this machine has one. `None`: SIGTERM or SIGINT came before the node had
    /// joined its cluster.
    pub async fn start(&self, options: &Options) -> anyhow::Result<Option<Started>> {
        let data = self.open(options.join_token_file.as_deref()).await?;

        let flags = options.node_flags();
        let unused = flags.iter().filter(|flag| !flag.starts_with("--enforce")).collect_vec();
        if self.is_worker() && !unused.is_empty() {
            warn!(
                flags = ?unused,
                "these settings have no effect, because this machine runs no node"
            );
        }
        // A full disk must not stop the machine.
        if let Err(error) = UpToml::update(&self.data_dir, |file| file.flags = flags) {
            warn!("cannot record the settings of this start: {error:#}");
        }

        if self.is_worker() {
            return Ok(Some(Started::Worker(data.into())));
        }
        data.close().await;
        let plan = self.plan().await?;
        let mut listeners = plan.listen().await?;
        listeners.is_local = self.host() == LOOPBACK;
        Ok(node::start(plan.config, listeners).await?.map(Started::Node))
    }

    /// Adds the id, the certificates and the membership of this machine to its settings.
    async fn plan(&self) -> anyhow::Result<Plan> {
        let mut plan = Plan::new(&self.settings)?;
        plan.tls = Some(NodeTls::load(self.credentials.of_node())?);

        let config = &mut plan.config;
        [config.advertise, config.advertise_peer, _] = self.addresses();
        config.machine = Some(self.worker());
        config.initial_sizing = Some(self.settings.sizing(1)?);

        let id = DataDir::owner(&self.data_dir).unwrap_or_default();
        (config.id, config.entry) = if DataDir::has_cluster(&self.data_dir) {
            (id, ClusterStart::Resume)
        } else if self.stored.join.is_none() {
            (1, ClusterStart::Create([(1, config.advertise_peer.clone())].into()))
        } else {
            // `--join` has the port for clients, so only the cluster has the port for other nodes.
            // The node never bootstraps a cluster, because the seeds do not include its own
            // address.
            let addresses = [join::serving_member(&self.client()?).await?.peer_endpoint].into();
            (id, ClusterStart::Find(Seeds { addresses, expected: 1 }))
        };
        Ok(plan)
    }

    /// Locks the data directory, and stores everything in it that a start without flags needs.
    pub async fn open(&self, join_token_file: Option<&Path>) -> anyhow::Result<DataDir> {
        let data = DataDir::open(&self.data_dir, 0)?;
        // The user may have created the directory.
        fs::set_permissions(&self.data_dir, fs::Permissions::from_mode(0o700))
            .with_context(|| format!("cannot make {} private", self.data_dir.display()))?;
        self.prepare(join_token_file).await?;
        Ok(data)
    }

    /// Gets certificates with the join token, unless this machine does not need it.
    ///
    /// A machine that is no member always tries the token, because its certificates may have been
    /// revoked or have expired.
    async fn redeem(&self, file: Option<&Path>) -> anyhow::Result<Option<MachineCertificates>> {
        let (credentials, Some(member)) = (&self.credentials, &self.stored.join) else {
            return Ok(None);
        };
        if !self.needs_token && (file.is_none() || DataDir::has_cluster(&self.data_dir)) {
            return Ok(None);
        }

        let file = file.ok_or_else(|| {
            let why = if credentials.have_expired() {
                "the certificate of this machine has expired, unless its clock is wrong"
            } else {
                "this machine has not joined its cluster yet"
            };
            usage(format!(
                "--join and --join-token-file are required, because {why}; `portwarden join-token \
                 create` on a machine of the cluster creates a token"
            ))
        })?;

        let request = credentials.request(self.host())?;
        match join::redeem(file, &join::endpoint(member), &self.worker(), request).await {
            Ok(issued) => {
                credentials.discard();
                Ok(Some(issued))
            }
            // Later starts can have the flags of the first one.
            Err(error) if !self.needs_token && self.is_worker() => {
                warn!("this machine keeps its certificate: {error:#}");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Stores the settings, and gets the certificates that this machine needs.
    async fn prepare(&self, join_token_file: Option<&Path>) -> anyhow::Result<()> {
        let host = self.host();
        let worker = self.worker();
        let credentials = &self.credentials;
        let issued = self.redeem(join_token_file).await?;
        UpToml::update(&self.data_dir, |file| *file = self.stored.clone())?;
        match (issued, &self.stored.join) {
            (Some(issued), _) => credentials.store_first(&issued)?,
            (None, Some(_)) => {}
            (None, None) => credentials.create_ca()?,
        }
        credentials.renew(&worker, host)?;
        if self.stored.join.is_some() && !DataDir::has_cluster(&self.data_dir) && !self.is_worker()
        {
            self.register_worker().await?;
        }
        Ok(())
    }

    /// Registers the worker before the node joins. If the cluster refused the worker later, the
    /// node would stay a member.
    async fn register_worker(&self) -> anyhow::Result<()> {
        // A node that cannot listen must not leave a worker behind either.
        for address in self.addresses() {
            let why = |error: io::Error| {
                io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
            };
            TcpListener::bind(&address).map_err(why)?;
        }
        self.agent(&self.client()?)?.register().await.map_err(agent_error)?;
        self.keep_name()
    }

    /// Whether the cluster had not accepted the name of the worker before this start.
    pub fn is_name_tentative(&self) -> bool {
        self.stored.is_name_tentative
    }

    /// Stores the name of the worker as final, so that it stays the same if the name of the host
    /// changes.
    pub fn keep_name(&self) -> anyhow::Result<()> {
        UpToml::update(&self.data_dir, |file| {
            file.worker = Some(self.worker());
            file.is_name_tentative = false;
        })
    }

    /// The endpoint of this machine's node, if it has one.
    fn own_endpoint(&self) -> Option<String> {
        if self.is_worker() {
            return None;
        }
        self.addresses().into_iter().next()
    }

    /// Creates a client for the node of this machine. While the node is a learner, it forwards no
    /// changes. So the client also has the machine through which this one has joined.
    pub fn client(&self) -> anyhow::Result<Client> {
        let tls = Some(self.client_tls()?);
        let joined = self.stored.join.iter().map(|member| join::endpoint(member).to_string());
        // The socket follows this client, so a new machine begins at a node that accepts changes.
        let mut known = Vec::new();
        if self.is_name_tentative() {
            known.extend(joined.clone());
        }
        known.extend(self.own_endpoint());
        known.extend(joined.chain(self.stored.nodes.clone()));

        let endpoints = known.into_iter().unique().collect();
        let options = portwarden_client::Options {
            tls,
            members_dir: Some(self.data_dir.clone()),
            // The node or `up.toml` stores the members.
            saves_members: false,
            ..Default::default()
        };
        Ok(Client::connect(endpoints, options)?)
    }

    /// The node in this process, as the socket needs it.
    pub fn own_node(&self, started: &Started) -> Option<OwnNode> {
        let Started::Node(Server { node, local, .. }) = started else { return None };
        let certificate = self.credentials.client_id();
        Some(OwnNode { node: node.clone(), entrance: local.clone()?, certificate })
    }

    /// Loads the certificate with which the agent and the socket of this machine connect.
    pub fn client_tls(&self) -> anyhow::Result<ClientTls> {
        Ok(self.credentials.load_client()?)
    }

    /// Creates the agent. An existing worker keeps its settings, except that its address follows
    /// `--address`.
    pub fn agent(&self, client: &Client) -> anyhow::Result<Agent> {
        let ranges = default_ranges();
        let spec = v1::WorkerSpec { address: self.host().into(), ranges, ..Default::default() };
        let fields =
            if self.stored.address.is_some() { vec!["address".into()] } else { Vec::new() };
        // `Machine::new` has checked that the address is one of this host.
        let take_over = if self.stored.address.is_some() {
            TakeOver::AtOwnAddress
        } else {
            TakeOver::AtLoopback
        };
        let options = WorkerOptions { spec, fields, take_over, ..WorkerOptions::default() };
        let host = Arc::new(Linux::new(Box::new(Driver::new(None))));
        Agent::new(client.clone(), host, self.worker(), agent::INTERVAL, options)
            .map_err(agent_error)
    }

    /// The content of `client.toml`. With an address, it also has the members, beginning with the
    /// node of this machine.
    pub fn client_config(&self, local: ClientConfig, members: &[v1::Member]) -> ClientConfig {
        if self.address().is_none() {
            return local;
        }
        let others = members.iter().map(|member| member.endpoint.clone());
        let known =
            self.own_endpoint().into_iter().chain(others).filter(|endpoint| !endpoint.is_empty());
        let endpoints = known.unique().collect();
        // Root is no administrator on a worker, and uses only the socket. `check_earlier_cluster`
        // needs the endpoints.
        if self.is_worker() {
            return ClientConfig { endpoints, ..local };
        }
        let TlsFiles { ca, cert, key } = self.credentials.of_client();
        ClientConfig { endpoints, ca: Some(ca), cert: Some(cert), key: Some(key), ..local }
    }
}

/// The ports that the worker of a new machine manages.
pub fn default_ranges() -> Vec<v1::PortRange> {
    let (first, last) = RANGE;
    vec![v1::PortRange { name: "service".into(), first, last }]
}

/// Checks that the host is an address of this machine which others can use.
fn check_address(host: &str) -> anyhow::Result<()> {
    let bad = |why: String| usage(format!("--address: {host} {why}"));
    let found = resolve_blocking(&HostPort::new(host, 0).to_string());
    let found = found.map_err(|e| bad(format!("has no address: {e}")))?;
    let ip = found.first().ok_or_else(|| bad("has no address".into()))?.ip();

    if ip.is_unspecified() {
        return Err(bad("must be the address at which other machines reach this one".into()));
    }
    if ip.is_loopback() && host.parse::<IpAddr>().is_err() {
        return Err(bad(format!(
            "has the address {ip} on this machine, which others cannot reach: pass an IP address, \
             or correct /etc/hosts"
        )));
    }

    TcpListener::bind((ip, 0)).map(drop).or_else(|error| match error.kind() {
        // The kernel has accepted the address, but a user has bound all ephemeral ports.
        io::ErrorKind::AddrInUse => Ok(()),
        io::ErrorKind::AddrNotAvailable => {
            Err(bad("is not an address of this machine; `ip address` lists them".into()))
        }
        _ => Err(bad(format!("cannot be used: {error}"))),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::up_toml;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        settings: Settings,
    }

    fn machine(flags: &str, data_dir: &Path) -> anyhow::Result<Machine> {
        let line = CommandLine::try_parse_from(format!("up {flags}").split_whitespace())?;
        Machine::new(&line.settings, &line.options, data_dir)
    }

    #[tokio::test]
    async fn later_starts_keep_the_ports_and_the_backups_but_no_timeouts() {
        let dir = tempfile::tempdir().unwrap();
        let flags =
            "--listen 127.0.0.1:1 --listen-http 127.0.0.1:3 --backup-every 1m --quarantine 1s";
        let first = machine(flags, dir.path()).unwrap();
        first.prepare(None).await.unwrap();
        assert_eq!(first.plan().await.unwrap().config.lifecycle.quarantine.as_secs(), 1);
        let again = machine("--address 127.65.0.1", dir.path()).unwrap();
        assert_eq!(again.addresses(), ["127.65.0.1:1", "127.65.0.1:7701", "127.65.0.1:3"]);
        let config = again.plan().await.unwrap().config;
        assert_eq!(config.backups.unwrap().every.as_secs(), 60);
        assert_eq!(config.lifecycle, Default::default());
    }

    #[test]
    fn file_of_version_0_2_0_is_read_and_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let text = "address = \"127.65.0.2\"\n\
                    join = \"127.65.0.1\"\n\
                    worker = \"w2\"\n\
                    backup_dir = \"/b\"\n\
                    backup_every_ms = 60000\n";
        fs::write(dir.path().join(up_toml::FILE), text).unwrap();
        let machine = machine("", dir.path()).unwrap();
        assert_eq!((machine.ports(), &*machine.worker()), (PORTS, "w2"));
        assert_eq!(machine.settings.backup_dir, Some("/b".into()));
        assert_eq!(toml::to_string(&machine.stored).unwrap(), text);
    }

    #[test]
    fn inconsistent_settings_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (flags, says) in [
            ("--listen-http 0.0.0.0:9000", "--listen-http: 0.0.0.0:9000 must be 127.0.0.1:9000"),
            ("--address 127.65.0.1 --listen 127.0.0.1:1", "must be 127.65.0.1:1"),
            ("--join 10.0.0.1 --join-token-file f", "--join needs --address"),
            ("--address 127.65.0.1 --join-token-file f", "--join-token-file needs --join"),
            ("--backup-dir /dev/null", "is not a directory"),
        ] {
            let why = machine(flags, dir.path()).err().unwrap().to_string();
            assert!(why.contains(says), "{why}");
        }
    }

    #[tokio::test]
    async fn later_starts_keep_the_address_and_the_name_in_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let first = machine("--address 127.65.0.1 --worker gpu1", dir.path()).unwrap();
        first.prepare(None).await.unwrap();
        first.keep_name().unwrap();
        let again = machine("", dir.path()).unwrap();
        assert_eq!((again.host(), &*again.worker()), ("127.65.0.1", "gpu1"));
        let chain = |machine: &Machine| {
            let files = machine.credentials.of_node();
            let tls = portwarden_listener::tls::ServerTls::load(files.clone()).unwrap();
            (tls.name(), fs::read_to_string(files.cert).unwrap())
        };
        let before = chain(&first);
        again.prepare(None).await.unwrap();
        assert_eq!(chain(&again), before, "the certificate is still valid");

        let moved = machine("--address 127.65.0.2", dir.path()).unwrap();
        moved.prepare(None).await.unwrap();
        let (name, cert) = chain(&moved);
        assert_eq!(name, before.0);
        assert_ne!(cert, before.1, "it is not valid for the new address");
    }

    #[tokio::test]
    async fn name_survives_an_interrupted_start_and_can_change_until_it_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        machine("--worker gpu1", dir.path()).unwrap().prepare(None).await.unwrap();
        assert_eq!(machine("", dir.path()).unwrap().worker(), "gpu1");
        machine("--worker gpu2", dir.path()).unwrap().keep_name().unwrap();
        let why = machine("--worker gpu3", dir.path()).err().unwrap().to_string();
        assert!(why.contains("has the name gpu2"), "{why}");
    }

    #[test]
    fn shared_directory_with_other_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        machine("", dir.path()).unwrap();
        fs::create_dir(dir.path().join("datasets")).unwrap();
        let why = machine("", dir.path()).err().unwrap().to_string();
        assert!(why.contains("has other files, such as datasets"), "{why}");
    }

    #[test]
    fn unusable_addresses_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (host, says) in [
            ("0.0.0.0", "at which other machines reach this one"),
            ("localhost", "which others cannot reach"),
            ("192.0.2.1", "is not an address of this machine"),
        ] {
            let why = machine(&format!("--address {host}"), dir.path()).err().unwrap().to_string();
            assert!(why.contains("--address") && why.contains(says), "{why}");
        }
    }

    #[tokio::test]
    async fn interrupted_join_needs_its_token_again() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(
            dir.path().join(up_toml::FILE),
            "address = \"127.65.0.2\"\njoin = \"127.65.0.1\"\n",
        )
        .unwrap();
        let why = machine("", dir.path()).unwrap().prepare(None).await.unwrap_err().to_string();
        assert!(why.contains("--join-token-file are required"), "{why}");
    }

    #[test]
    fn directory_with_certificates_of_the_user_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        fs::create_dir(dir.path().join("ca")).unwrap();
        let error = machine("", dir.path()).err().unwrap().to_string();
        assert!(error.contains("has an entry ca"), "{error}");
    }
}
