//! The options that every subcommand accepts, and the client that is built from them.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use portwarden_client::{Client, ClientTls, Options, TokenFile, UNIX_SCHEME, split_scheme};
use portwarden_daemon::agent::worker_of_host;
use portwarden_daemon::client_config::ClientConfig;
use portwarden_daemon::paths;
use portwarden_listener::host_of;
use portwarden_table::WorkerName;
use portwarden_user::Connection;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::error::{bypass_refused, usage};
use crate::output::Format;
use crate::{output, parse};

pub const GLOBAL_HEADING: &str = "Global options";
pub const TLS_HEADING: &str = "Global options for TLS";
pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:7601";
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(3);
const CONFIG_CHECK_EVERY: Duration = Duration::from_secs(2);
const UP_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A command that waits for `portwarden up` shows its errors after this time.
const UP_ERROR_DELAY: Duration = Duration::from_secs(10);

/// Flags that every subcommand has. They may stand before or after its name. An option without a
/// flag comes from its environment variable, then from `client.toml`, and then has its default.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = GLOBAL_HEADING)]
pub struct Globals {
    /// Client addresses of some nodes, or one DNS name for all, separated by commas. Commands
    /// discover the other nodes, and save their addresses. unix:PATH is the socket of
    /// `portwarden up` [default: that socket, or 127.0.0.1:7601]
    #[arg(
        long,
        global = true,
        env = "PORTWARDEN_ENDPOINTS",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub endpoints: Vec<String>,
    /// Use only the nodes in --endpoints, and discover no others
    #[arg(long, global = true, env = "PORTWARDEN_ONLY_ENDPOINTS")]
    pub only_endpoints: bool,
    /// Format of the results on stdout, and of the error on stderr
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t = Format::Table
    )]
    pub output: Format,
    /// Add the raw fields to an error; `run` also logs each step
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// Timeout of a request, including its retries on all endpoints (1ms to 365d). Without this
    /// flag, a command does not retry if every endpoint refuses the connection or has an unknown
    /// name [default: 10s]
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        value_parser = parse::timeout
    )]
    pub timeout: Option<Duration>,
    /// CA certificates with which the nodes are verified; enables TLS
    #[arg(long, global = true, env = "PORTWARDEN_CA", value_name = "FILE")]
    #[arg(help_heading = TLS_HEADING)]
    pub ca: Option<PathBuf>,
    /// Certificate of this client or node; `portwarden certs` creates it
    #[arg(long, global = true, env = "PORTWARDEN_CERT", value_name = "FILE")]
    #[arg(help_heading = TLS_HEADING)]
    pub cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(long, global = true, env = "PORTWARDEN_KEY", value_name = "FILE")]
    #[arg(help_heading = TLS_HEADING)]
    pub key: Option<PathBuf>,
    /// File with an access token; `portwarden token` creates it. It takes precedence over --cert
    #[arg(long, global = true, env = "PORTWARDEN_TOKEN_FILE", value_name = "FILE")]
    #[arg(help_heading = TLS_HEADING)]
    pub token_file: Option<PathBuf>,
    /// File with the endpoints, the credentials and the worker to use without flags;
    /// `portwarden up` writes it [default: ~/.config/portwarden/client.toml, then
    /// /etc/portwarden/client.toml]
    #[arg(long, global = true, env = "PORTWARDEN_CLIENT_CONFIG", value_name = "FILE")]
    pub client_config: Option<PathBuf>,
}

impl Globals {
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// The timeout of a step without which the command can continue.
    pub fn optional_timeout(&self) -> Duration {
        self.timeout.unwrap_or(OPTIONAL_TIMEOUT)
    }

    /// Reads `client.toml`, and takes each option from it that is not set yet.
    pub fn with_config(self) -> anyhow::Result<Globals> {
        let config = self.config()?;
        Ok(self.or(config))
    }

    /// Reads `client.toml`, and decides whether to use the socket of `portwarden up`.
    pub fn config(&self) -> anyhow::Result<ClientConfig> {
        let config = self.config_with_socket()?;
        if let Some(remote) = config.without_socket()
            && config.is_socket_down()
        {
            return Ok(remote);
        }
        Ok(config)
    }

    fn config_with_socket(&self) -> anyhow::Result<ClientConfig> {
        let mut config = ClientConfig::load(self.client_config.as_deref())?;
        // Any user can create a socket at the paths that `find_socket` tries, and would receive the
        // access token. So only a command without any settings searches for one.
        let has_settings = self.client_config.is_some() || config != ClientConfig::default();
        if !has_settings && self.endpoints.is_empty() && self.token_file.is_none() {
            config.socket = paths::find_socket();
            let link = config.socket.as_deref().map(paths::worker_link);
            config.worker = link.and_then(|link| link.read_link().ok()?.to_str().map(Into::into));
        }
        Ok(config)
    }

    pub fn or(mut self, config: ClientConfig) -> Globals {
        let ClientConfig { socket, endpoints, ca, cert, key, token_file, worker: _ } = config;
        let names_node = !self.endpoints.is_empty() || self.ca.is_some() || self.cert.is_some();
        if !names_node && let Some(socket) = socket {
            self.endpoints.push(format!("{UNIX_SCHEME}{}", socket.display()));
        }
        if self.uses_socket() {
            return self;
        }

        self.ca = self.ca.or(ca);
        if self.endpoints.is_empty() {
            self.endpoints = endpoints;
        }
        if self.endpoints.is_empty() {
            self.endpoints.push(DEFAULT_ENDPOINT.into());
        }

        // A flag for a certificate or a token overrides both in the file. Otherwise the token of
        // the file would take precedence over --cert.
        if self.cert.is_none() && self.key.is_none() && self.token_file.is_none() {
            self.cert = cert;
            self.key = key;
            self.token_file = token_file;
        }
        self
    }

    /// The options of all clients: the timeout, the certificates, the access token and the replaced
    /// clusters.
    pub fn client_options(&self) -> anyhow::Result<Options> {
        let tls = self.tls()?;
        let token = self.token_file.clone().map(TokenFile::load).transpose();
        let token = token.map_err(|error| usage(error.to_string()))?;

        let options = Options {
            timeout: self.timeout(),
            tls,
            token,
            members_dir: paths::members_dir(),
            saves_members: false,
            ..Options::default()
        };
        if self.only_endpoints {
            return Ok(Options { refresh_members_every: Duration::MAX, ..options });
        }
        Ok(options)
    }

    /// Loads the certificates in `--ca`, `--cert` and `--key`.
    pub fn tls(&self) -> anyhow::Result<Option<ClientTls>> {
        self.check_tls_flags()?;

        let own = self.cert.clone().zip(self.key.clone());
        let tls = self.ca.clone().map(|ca| ClientTls::load(ca, own)).transpose();
        tls.map_err(|error| usage(error.to_string()))
    }

    /// Checks which flags need each other. clap cannot check this, because some may stand before
    /// the subcommand and others after it.
    fn check_tls_flags(&self) -> anyhow::Result<()> {
        let (ca, cert) = (self.ca.is_some(), self.cert.is_some());
        match (cert, self.key.is_some()) {
            (true, false) => Err(usage("--cert needs --key, the private key of the certificate")),
            (false, true) => Err(usage("--key needs --cert, the certificate of the key")),
            (true, true) if !ca => Err(usage("--cert needs --ca, which turns TLS on")),
            _ if self.token_file.is_some() && !ca && !self.uses_socket() => {
                Err(usage("--ca is required, because access tokens are only sent over TLS"))
            }
            _ => Ok(()),
        }
    }

    /// Creates a client for a command that ends after a few requests. It connects when it sends its
    /// first request.
    pub fn client(&self) -> anyhow::Result<Client> {
        let client = self.client_for(self.config()?)?;
        Ok(if self.timeout.is_some() { client } else { client.failing_fast() })
    }

    /// Like [`Globals::client`], for a command that manages the cluster, or changes allocations
    /// without their fencing tokens. It fails if all endpoints respond as another cluster than that
    /// of the saved members, because the user could mean either (decision 35).
    pub async fn admin_client(&self) -> anyhow::Result<Client> {
        let client = self.client()?;
        match client.find_bypass().await {
            Some(bypass) => Err(bypass_refused(&bypass)),
            None => Ok(client),
        }
    }

    /// Creates a client for a command that runs for long, and so also waits for nodes that are not
    /// up yet. It follows the changes of `client.toml`.
    pub fn patient_client(&self) -> anyhow::Result<Client> {
        let client = self.client_for(self.config()?)?;
        tokio::spawn(self.clone().follow_config(client.clone()));
        Ok(client)
    }

    /// Waits until a flag, `client.toml` or a socket names a cluster, or a node responds at the
    /// default endpoint.
    ///
    /// The first `portwarden up` of a machine creates its file and its socket once its worker
    /// exists.
    pub async fn wait_for_up(&self, limit: Duration) -> anyhow::Result<()> {
        let has_flags =
            !self.endpoints.is_empty() || self.ca.is_some() || self.client_config.is_some();

        let began = Instant::now();
        let mut reported = String::new();
        while !has_flags && self.config()? == ClientConfig::default() {
            let client = self.client_for(ClientConfig::default())?.failing_fast();
            let Err(error) = client.member_endpoints().await else { break };
            if began.elapsed() >= limit {
                return Err(error.into());
            }

            // Connections are refused while `up` starts normally, so the error is only shown after
            // a delay.
            let text = if began.elapsed() < UP_ERROR_DELAY {
                "waiting for `portwarden up`".into()
            } else {
                format!("still waiting for `portwarden up`: {error}")
            };
            if text != reported {
                output::note(&text);
                reported = text;
            }
            sleep(UP_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    fn client_for(&self, config: ClientConfig) -> anyhow::Result<Client> {
        let globals = self.clone().or(config);
        // Saved addresses of the other members are not used for an endpoint such as 127.0.0.1.
        // Tomorrow another cluster may run there, and a command must not fall back to the members
        // of today's. A list of several endpoints always means one specific cluster.
        let saves_members = !globals.has_local_endpoint() || globals.named_endpoints().len() > 1;
        globals.connect(saves_members)
    }

    /// Makes a client use the endpoints and credentials in `client.toml` after each change of the
    /// file. `portwarden up` changes it when a machine gets another address, while programs
    /// continue to run.
    ///
    /// While the socket is down, the client of an administrator uses the other machines.
    pub async fn follow_config(self, client: Client) {
        let load = || ClientConfig::load(self.client_config.as_deref()).ok();
        // Create the client for the other machines in advance. Its key is in the data directory,
        // which may be lost by the time the socket is down.
        let remote_of = |config: &ClientConfig| self.client_for(config.without_socket()?).ok();
        let mut used = load().unwrap_or_default();
        let mut remote = remote_of(&used);
        let mut was_remote = remote.is_some() && used.is_socket_down();

        let mut reported = String::new();
        loop {
            sleep(CONFIG_CHECK_EVERY).await;
            let Some(current) = load() else { continue };
            if current != used {
                remote = remote_of(&current);
            }

            let is_remote = remote.is_some() && current.is_socket_down();
            let fallback = if is_remote { remote.clone() } else { None };
            if current == used && is_remote == was_remote {
                continue;
            }

            let new = fallback.map_or_else(|| self.client_for(current.clone()), Ok);
            match new.map_err(|error| format!("{error:#}")) {
                Ok(new) => {
                    client.switch_to(&new);
                    info!(endpoints = ?current.endpoints, is_remote, "following client.toml");
                    used = current;
                    was_remote = is_remote;
                }
                // The certificates may come later than the file that names them.
                Err(error) if error == reported => {}
                Err(error) => {
                    warn!("cannot use the new client.toml yet: {error}");
                    reported = error;
                }
            }
        }
    }

    /// Creates a client for an agent. The worker of an agent always belongs to the same cluster, so
    /// the client saves the members also if its endpoint is the node on this host.
    pub fn agent_client(&self) -> anyhow::Result<Client> {
        self.clone().with_config()?.connect(true)
    }

    fn connect(&self, saves_members: bool) -> anyhow::Result<Client> {
        let options = Options { saves_members, ..self.client_options()? };
        Ok(Client::connect(self.named_endpoints(), options)?)
    }

    /// The worker of this host. `run` sets `PORTWARDEN_WORKER` for its programs, so a program can
    /// call `run` too.
    pub fn own_worker(&self) -> anyhow::Result<String> {
        if let Some(worker) =
            std::env::var("PORTWARDEN_WORKER").ok().filter(|name| !name.is_empty())
        {
            return parse::name::<WorkerName>(&worker)
                .map_err(|why| usage(format!("PORTWARDEN_WORKER: {worker:?} {why}")));
        }
        Ok(self.config()?.worker.unwrap_or_else(worker_of_host))
    }

    /// The settings with which another process reaches the same cluster, from any directory.
    pub fn connection(&self) -> std::io::Result<Connection> {
        let absolute = |file: &Option<PathBuf>| file.as_ref().map(std::path::absolute).transpose();
        Ok(Connection {
            endpoints: self.endpoints.clone(),
            only_endpoints: self.only_endpoints,
            ca: absolute(&self.ca)?,
            cert: absolute(&self.cert)?,
            key: absolute(&self.key)?,
            token_file: absolute(&self.token_file)?,
            client_config: absolute(&self.client_config)?,
        })
    }

    /// Applies the settings of [`Globals::connection`] as if they were flags.
    pub fn with_connection(self, stored: Connection) -> Globals {
        Globals {
            endpoints: if stored.endpoints.is_empty() { self.endpoints } else { stored.endpoints },
            only_endpoints: stored.only_endpoints || self.only_endpoints,
            ca: stored.ca.or(self.ca),
            cert: stored.cert.or(self.cert),
            key: stored.key.or(self.key),
            token_file: stored.token_file.or(self.token_file),
            client_config: stored.client_config.or(self.client_config),
            ..self
        }
    }

    /// Creates a client with only the stored settings, whatever cluster this command uses.
    pub fn client_of(&self, stored: &Connection) -> anyhow::Result<Client> {
        self.with_only(stored).client()
    }

    /// Replaces all settings of the connection, also those from environment variables.
    pub fn with_only(&self, stored: &Connection) -> Globals {
        let Connection { endpoints, only_endpoints, ca, cert, key, token_file, client_config } =
            stored.clone();
        Globals { endpoints, only_endpoints, ca, cert, key, token_file, client_config, ..*self }
    }

    /// Whether the caller is a Unix user. An administrator counts as one also while the socket is
    /// down.
    pub fn is_unix_user(&self) -> anyhow::Result<bool> {
        Ok(self.token_file.is_none() && self.clone().or(self.config_with_socket()?).uses_socket())
    }

    fn uses_socket(&self) -> bool {
        self.named_endpoints().iter().any(|endpoint| endpoint.starts_with(UNIX_SCHEME))
    }

    pub fn has_local_endpoint(&self) -> bool {
        self.uses_socket()
            || self.named_endpoints().iter().any(|endpoint| {
                let host = host_of(split_scheme(endpoint).1);
                ["127.0.0.1", "::1", "localhost"].contains(&host)
            })
    }

    /// The endpoints without surrounding spaces and empty items, as in `a:1, b:1,`.
    pub fn named_endpoints(&self) -> Vec<String> {
        let named = self.endpoints.iter().map(|endpoint| endpoint.trim());
        named.filter(|endpoint| !endpoint.is_empty()).map(String::from).collect()
    }
}
