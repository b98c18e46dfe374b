//! The client library: typed calls to a portwarden cluster, with retries, leases and watches.
//!
//! A scheduler calls [`Client::reconcile`] in a loop, and `portwarden run` supervises its servers
//! (`docs/guides/schedulers.md`). A program that supervises its instance itself holds an
//! allocation:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use portwarden_client::{Claim, Client, Gpus, Options};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let endpoints = vec!["10.0.0.1:7601".to_string(), "10.0.0.2:7601".to_string()];
//! let client = Client::connect(endpoints, Options::default())?;
//!
//! // The client renews the lease in the background. It expires 30 s after this process has died.
//! let claim = Claim::new("llama-0").worker("gpu1").port("http").gpus(Gpus::count(1));
//! let mut held = client.hold(claim, Duration::from_secs(30)).await?;
//!
//! // Start the instance on this port, then confirm that it runs.
//! let port = held.allocation().port("http");
//! held.confirm().await?;
//!
//! // End the instance when the cluster asks for that, and then release the allocation.
//! held.wait_for_ending().await?;
//! held.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Endpoints and retries
//!
//! A client has a list of endpoints. It needs only one of them to be alive, because every node
//! returns the member list, and every voter forwards requests to the leader. The client can save
//! the members for its next run ([`Options::members_dir`]).
//!
//! The client stays with the endpoint that last answered. When that endpoint fails, the client
//! tries the others in turn. After each round over all endpoints it waits, with exponential backoff
//! and jitter, until the timeout of the call.
//!
//! A node may accept connections and never answer. So the client first asks an endpoint for the
//! members, and after 200 ms also the next one. It sends the request to the first that answers. If
//! an endpoint sends nothing for 300 ms during a request, the client checks whether it still
//! answers. If only another one does, the client retries the request there, if that is safe. A call
//! that is not idempotent has a single attempt, which gets all the remaining time.
//!
//! An endpoint can also be a load balancer. After a failure, the client opens a new connection to
//! it, which may reach another node.
//!
//! The client stays with the first cluster that responds. It moves only to a cluster that has
//! replaced this one, or that has taken the addresses of all its members. The nodes of other
//! clusters count as unavailable ([`ClientError::is_other_cluster`], [`ClientError::is_replaced`]).
//!
//! # Outcomes
//!
//! An attempt without a response leaves one of two situations:
//!
//! - *Not done*: there was no connection, or the node returned a status whose `ErrorInfo` excludes
//!   any change. The client tries the next endpoint.
//! - *Uncertain*: the stream broke, the attempt timed out, or the node returned `OUTCOME_UNKNOWN`.
//!   The client retries the call if a uid or token makes the retry safe. Otherwise it returns
//!   [`ClientError::OutcomeUnknown`] at once.
//!
//! After an uncertain attempt, a later failure does not prove that nothing was changed: the first
//! request may still be on its way. The call then ends with [`ClientError::OutcomeUnknown`], also
//! if the cluster refuses the retry of an `allocate`. A refused retry is conclusive if the token
//! is wrong, because a wrong token never becomes valid again. A wrong version is not conclusive,
//! because the uncertain attempt may itself have changed the version.
//!
//! # Timeouts and cancellation
//!
//! `client.with_timeout(time).allocate(…)` gives one call its own timeout. Dropping a future
//! cancels its call, whose outcome is then unknown.
//!
//! If `allocate`, `ensure` or `hold` is cancelled or has an unknown outcome, and no claim has a
//! uid, the client withdraws the request in the background. So a retry with the same claims works.
//! If the process exits first, the grant is reclaimed like that of any holder that has died.
//!
//! # Many calls
//!
//! Concurrent calls of a client and its clones share requests automatically. So use one client for
//! all tasks, and start independent calls together, for example with `futures::future::join_all`. A
//! single call waits for nothing.
//!
//! # Longer-lived parts
//!
//! - [`Keeper`] keeps leases alive.
//! - [`Client::ensure`] and [`Client::take_over`] let replicas of a scheduler share their
//!   instances.
//! - [`Keeper::wait_for`] waits in the queue until a request is granted.
//! - [`Client::watch`] returns every change of the table, in order and without gaps.
//! - [`Client::follow`] maintains a local copy of the allocations.
//! - [`Client::wait_for_stop`] tells a holder when its instance should end.
//! - [`Client::start_on`] starts an instance and replaces ports that turn out to be in use.

#![warn(clippy::missing_errors_doc)]

mod calls;
mod error;
mod holding;
mod members;
#[cfg(test)]
mod tests;
mod transport;
mod watching;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_dialer::coalesce::unix_channel;
pub use portwarden_dialer::error::{ConnectionError, TlsMismatch};
pub use portwarden_dialer::tls::{ClientTls, TlsError};
pub use portwarden_proto::v1::Policy;
pub use portwarden_proto::{Reason, discover, error_keys, v1};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

pub use self::calls::backup::{BackupError, BackupSummary};
pub use self::calls::claim::{Claim, Gpus, Ports};
pub use self::calls::history::HistoryResult;
pub use self::calls::listing::Listing;
pub use self::calls::readiness::Readiness;
pub use self::calls::replicas::Ensured;
pub use self::calls::tokens::{TOKEN_PREFIX, TokenFile, TokenFileError, read_token};
pub use self::error::endpoint_error::{Cause, EndpointError, EndpointErrors};
pub use self::error::kind::ErrorKind;
pub use self::error::{ClientError, Refused, Result};
pub use self::holding::conflicts::{NoPortLeft, StartAttempt, StartError};
pub use self::holding::hold::{Ending, Held};
pub use self::holding::keeper::{Clock, Holding, Keeper, LeaseStatus};
pub use self::holding::waiter::{Progress, WaitError, Waiter};
use self::members::affinity::Affinity;
pub use self::members::bypass::Bypass;
use self::members::connection::{Connection, Target};
use self::members::endpoints::{Connect, Endpoints};
use self::members::replaced::ReplacedClusters;
pub use self::members::replaced::replaced_clusters_dir;
use self::members::saved_members::SavedMembers;
use self::transport::request_id::RequestIds;
pub use self::watching::follow::{Filter, Follow, FollowUpdate};
pub use self::watching::watch::{Watch, WatchUpdate};

/// An endpoint that begins with this is the path of the Unix socket of `portwarden up`.
pub const UNIX_SCHEME: &str = "unix:";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of calls that have a request of their own in flight. Further ones wait for their
/// turn. Otherwise a burst would time out as a whole, and take the streams that renewals need: a
/// Unix account has 100 on a connection.
const TURNS_MAX: usize = 32;

/// Timeouts and intervals of a [`Client`]. The default is 10 s for a call, 3 s for one attempt.
#[derive(Debug, Clone)]
pub struct Options {
    /// Limit for one call, including all attempts. For a listing it applies to each page.
    pub timeout: Duration,
    /// Limit for one attempt of an idempotent call.
    pub attempt_timeout: Duration,
    /// Minimum time between two requests for the member list, which is how the client finds new
    /// nodes. With [`Duration::MAX`], the client uses only the given endpoints.
    pub refresh_members_every: Duration,
    /// Directory in which the client saves the members of the cluster. The next client with the
    /// same endpoints stays with that cluster, and uses them if its endpoints do not answer. The
    /// client also saves the ids of replaced clusters there, so that it still refuses them after a
    /// restart. `None` saves nothing.
    pub members_dir: Option<PathBuf>,
    /// If false, `members_dir` only has the replaced clusters. That suits an endpoint such as
    /// 127.0.0.1, at which another cluster may run next time.
    pub saves_members: bool,
    /// Seed of the random numbers for uids, request ids and jitter. `None` takes it from the
    /// operating system; tests set it to get the same numbers in each run. Two clients of one
    /// cluster need different seeds.
    pub seed: Option<u64>,
    /// Connects with TLS. `None` connects without it.
    pub tls: Option<ClientTls>,
    /// The file with the client's access token. It needs `tls` or a Unix socket, because others
    /// could read the token from an unencrypted TCP connection.
    pub token: Option<TokenFile>,
    /// Lets concurrent calls share requests, and limits those that cannot. Benchmarks turn it off
    /// to measure plain unary gRPC.
    pub combines_calls: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            refresh_members_every: Duration::from_secs(10),
            members_dir: None,
            saves_members: true,
            seed: None,
            tls: None,
            token: None,
            combines_calls: true,
        }
    }
}

/// A client of one cluster.
///
/// It is cheap to clone, and clones share their connections. See the [crate documentation](crate)
/// for an example, and for the rules of retries.
///
/// Every method waits at most for the timeout in [`Options`].
///
/// # Common errors
///
/// Every method that calls the cluster can return these errors:
///
/// - [`ClientError::Refused`]: the cluster rejected the request and changed nothing.
/// - [`ClientError::Unavailable`]: no endpoint served the request, and nothing was changed.
/// - [`ClientError::OutcomeUnknown`]: the change may or may not be done. Reads never return it.
///
/// Any request can be refused with `INVALID_ARGUMENT`, `UNAUTHENTICATED` or `PERMISSION_DENIED`.
/// Each method lists its typical other refusals by their [code](ClientError::code),
/// [reason](ClientError::reason) or [precondition](Refused::is_for).
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    timeout: Duration,
    /// See [`Client::failing_fast`].
    fails_fast: bool,
}

struct Shared {
    endpoints: Mutex<Arc<Endpoints>>,
    attempt_timeout: Duration,
    combines_calls: bool,
    /// The permits of the calls that cannot share a request.
    turns: Semaphore,
    rng: Mutex<StdRng>,
    request_ids: RequestIds,
    /// The newest revision in any response; 0 before the first response.
    revision: AtomicU64,
    /// The last number of a setting that a node has sent, for the guards of further ones.
    seen_setting: AtomicU64,
    /// The claims whose withdrawal the cluster has not acknowledged yet, by their slot or name.
    withdrawals: Mutex<BTreeMap<String, Vec<v1::ClaimId>>>,
}

impl Client {
    /// The endpoint that last answered, as `host:port`. Before the first response it is the first
    /// endpoint.
    pub fn last_endpoint(&self) -> String {
        self.endpoint_list().preferred()
    }

    /// All endpoints that the client uses, starting with the one that last answered.
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoint_list().endpoints().iter().map(|endpoint| endpoint.name.clone()).collect()
    }

    /// Whether this client has used the successor of a cluster, and so refuses the nodes of that
    /// one.
    pub fn refuses_replaced_clusters(&self) -> bool {
        !self.endpoint_list().affinity.replaced.ids().is_empty()
    }

    /// Creates a client for endpoints of the form `host:port`, `http(s)://host:port` or
    /// `unix:PATH`. It ignores empty ones. [`Options::tls`] turns TLS on, whatever the schemes are.
    ///
    /// At the Unix socket of `portwarden up`, the client has the identity of its user, and needs no
    /// TLS. The socket finds a node itself, so such a client uses no other members.
    ///
    /// The function opens no connection; the first call does. The client asks the cluster for its
    /// members then, and again at the interval in [`Options`]. So it uses nodes that were added and
    /// avoids nodes that were removed.
    ///
    /// # Errors
    ///
    /// [`ClientError::Endpoint`] if the list is empty, has a malformed endpoint, or mixes a Unix
    /// socket with TCP endpoints. Without TLS, `https` or an access token over TCP causes the same
    /// error.
    pub fn connect(endpoints: Vec<String>, options: Options) -> Result<Self> {
        let tls = options.tls.clone();
        let given = endpoints.iter().map(|endpoint| endpoint.trim());
        let endpoints = given.filter(|endpoint| !endpoint.is_empty());
        let is_local = endpoints.clone().any(|endpoint| endpoint.starts_with(UNIX_SCHEME));
        let connect = move |name: &str, address: Option<SocketAddr>| {
            let endpoint = Self::endpoint(name)?;
            match name.strip_prefix(UNIX_SCHEME) {
                Some(path) => Ok(Connection::Fixed(unix_channel(&endpoint, path.into()))),
                None if is_local => {
                    let why = "cannot be used together with a Unix socket".into();
                    Err(ClientError::Endpoint { endpoint: name.into(), why })
                }
                None => Ok(Connection::to(Target { endpoint, address, tls: tls.clone() })),
            }
        };

        let mut connections = Vec::new();
        for endpoint in endpoints.clone() {
            let (scheme, name) = split_scheme(endpoint);
            if scheme == "https" && options.tls.is_none() {
                let why = "needs the certificate of the cluster's CA, because of https".into();
                return Err(ClientError::Endpoint { endpoint: endpoint.into(), why });
            }
            connections.push((name.to_string(), connect(endpoint, None)?));
        }

        // The file is named after the endpoints as they were written, also with their schemes.
        let finds_members = options.refresh_members_every < Duration::MAX;
        let dir = options.members_dir.clone().filter(|_| finds_members && options.saves_members);
        let saved = dir.map(|dir| SavedMembers::new(dir, endpoints));
        Self::new(connections, options, finds_members.then(|| Box::new(connect) as Connect), saved)
    }

    /// Like [`Client::connect`], but over existing channels, and without looking for other members.
    /// The simulation uses it to connect clients over its own sockets.
    ///
    /// # Errors
    ///
    /// [`ClientError::Endpoint`] if the list is empty, or for an access token over TCP without TLS.
    pub fn from_channels(endpoints: Vec<(String, Channel)>, options: Options) -> Result<Self> {
        let fixed = endpoints.into_iter().map(|(name, channel)| (name, Connection::Fixed(channel)));
        Self::new(fixed.collect(), options, None, None)
    }

    fn new(
        endpoints: Vec<(String, Connection)>,
        options: Options,
        connect: Option<Connect>,
        saved: Option<SavedMembers>,
    ) -> Result<Self> {
        let Some((first, _)) = endpoints.first() else {
            let why = "is missing: give at least one endpoint".into();
            return Err(ClientError::Endpoint { endpoint: String::new(), why });
        };
        if options.token.is_some() && options.tls.is_none() && !first.starts_with(UNIX_SCHEME) {
            let why = "must use TLS, because the client sends an access token".into();
            return Err(ClientError::Endpoint { endpoint: first.clone(), why });
        }

        let replaced = ReplacedClusters::load(options.members_dir.as_deref());
        let affinity = Arc::new(Affinity::new(replaced, saved.as_ref()));

        #[expect(clippy::disallowed_methods, reason = "a simulation passes a seed")]
        let rng = options.seed.map_or_else(rand::make_rng, StdRng::seed_from_u64);
        let refresh_members_every = options.refresh_members_every;
        let endpoints = Endpoints::new(
            endpoints,
            connect,
            refresh_members_every,
            saved,
            options.token,
            affinity,
        );

        let shared = Shared {
            endpoints: Mutex::new(Arc::new(endpoints)),
            attempt_timeout: options.attempt_timeout,
            combines_calls: options.combines_calls,
            turns: Semaphore::new(TURNS_MAX),
            rng: Mutex::new(rng),
            request_ids: RequestIds::new(options.seed),
            revision: AtomicU64::new(0),
            seen_setting: AtomicU64::new(0),
            withdrawals: Default::default(),
        };
        Ok(Client { shared: Arc::new(shared), timeout: options.timeout, fails_fast: false })
    }

    fn endpoint_list(&self) -> Arc<Endpoints> {
        self.shared.endpoints.lock().clone()
    }

    /// From now on, this client and its clones use the endpoints and the credentials of `other`.
    /// Both must belong to the same cluster.
    pub fn switch_to(&self, other: &Client) {
        let (old, new) = (self.endpoint_list(), other.endpoint_list());
        new.affinity.replaced.extend(old.affinity.replaced.ids());
        if let Some(own) = old.affinity.own()
            && !new.is_socket()
        {
            new.affinity.set_own(own);
        }
        *self.shared.endpoints.lock() = new;
    }

    /// Parses `host:port`, `http(s)://host:port` or `unix:PATH` and sets the timeouts of the
    /// connection.
    ///
    /// # Errors
    ///
    /// [`ClientError::Endpoint`] for another scheme, a malformed host, a port outside 1 to 65535,
    /// or a relative path.
    pub fn endpoint(endpoint: &str) -> Result<Endpoint> {
        let bad = |why: &str| ClientError::Endpoint {
            endpoint: portwarden_util::secret::redact(endpoint).into(),
            why: why.into(),
        };
        let (scheme, authority) = match endpoint.strip_prefix(UNIX_SCHEME) {
            // HTTP needs an authority, although the connection does not use it.
            Some(path) if path.starts_with('/') => ("http".into(), "localhost:80"),
            Some(_) => return Err(bad("must have an absolute path after unix:")),
            None => split_scheme(endpoint),
        };
        if scheme != "http" && scheme != "https" {
            return Err(bad("must be host:port or http(s)://host:port"));
        }

        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none_or(|port| port == 0) {
            return Err(bad("must be host:port with a port of 1 to 65535"));
        }

        let endpoint = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|_| bad("must be host:port or http(s)://host:port"))?;
        Ok(endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT))
    }

    /// Returns a client that shares these connections and has another timeout for each call.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Client { timeout, ..self.clone() }
    }

    /// Returns a client for the next step of a call that ends at `deadline`.
    fn until(&self, deadline: Instant) -> Self {
        self.with_timeout(deadline.saturating_duration_since(Instant::now()))
    }

    /// Returns a client that shares these connections, and does not wait for a cluster that is not
    /// there.
    ///
    /// A call fails once every endpoint has refused a connection, has a name that cannot be
    /// resolved, or lacks the method. Other clients try again until the timeout, because the nodes
    /// may be starting.
    pub fn failing_fast(&self) -> Self {
        Client { fails_fast: true, ..self.clone() }
    }
}

/// Returns the scheme of an endpoint in lower case, and its name, such as `host:port`.
pub fn split_scheme(endpoint: &str) -> (String, &str) {
    match endpoint.split_once("://") {
        _ if endpoint.starts_with(UNIX_SCHEME) => ("unix".into(), endpoint),
        Some((scheme, rest)) => (scheme.to_ascii_lowercase(), rest.trim_end_matches('/')),
        None => ("http".into(), endpoint.trim_end_matches('/')),
    }
}
