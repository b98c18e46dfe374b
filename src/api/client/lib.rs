//! The client library: typed calls to a portwarden cluster, with retries, leases and watches.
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

mod affinity;
mod backup;
mod batch;
mod batch_state;
mod bypass;
mod call;
mod claim;
mod conflicts;
mod discovery;
mod endpoint_error;
mod endpoints;
mod error;
mod follow;
mod history;
mod hold;
mod keeper;
mod leases;
mod old_errors;
mod queue;
mod readiness;
mod release;
mod replaced;
mod replicas;
mod request_id;
mod rotation;
mod saved_members;
mod stop;
mod switch;
#[cfg(test)]
mod test_proxy;
#[cfg(test)]
mod tests;
mod tokens;
mod waiter;
mod watch;
mod withdrawal;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use portwarden_dialer::coalesce::{channel_to, unix_channel};
pub use portwarden_dialer::error::{ConnectionError, TlsMismatch};
pub use portwarden_dialer::tls::{ClientTls, TlsError};
use portwarden_proto::methods;
pub use portwarden_proto::v1::Policy;
pub use portwarden_proto::{Reason, discover, v1};
use portwarden_util::guard;
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng as _};
use scopeguard::ScopeGuard;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use self::affinity::Affinity;
pub use self::backup::{BackupError, BackupSummary};
use self::batch::Command;
pub use self::bypass::Bypass;
pub use self::claim::{Claim, Gpus, Ports};
pub use self::conflicts::{NoPortLeft, StartAttempt, StartError};
pub use self::endpoint_error::{Cause, EndpointError, EndpointErrors};
use self::endpoints::{Connect, Endpoints};
pub use self::error::{ClientError, Refused, Result};
pub use self::follow::{Filter, Follow, FollowUpdate};
pub use self::history::HistoryResult;
pub use self::hold::{Ending, Held};
pub use self::keeper::{Clock, Holding, Keeper, LeaseStatus};
pub use self::readiness::Readiness;
use self::replaced::ReplacedClusters;
pub use self::replaced::replaced_clusters_dir;
pub use self::replicas::Ensured;
use self::request_id::RequestIds;
use self::saved_members::SavedMembers;
pub use self::tokens::{TOKEN_PREFIX, TokenFile, TokenFileError, read_token};
pub use self::waiter::{Progress, WaitError, Waiter};
pub use self::watch::{Watch, WatchUpdate};

/// An endpoint that begins with this is the path of the Unix socket of `portwarden up`.
pub const UNIX_SCHEME: &str = "unix:";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// With less time left than this, the client does not ask again whether a member has caught up.
const SHORTEST_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a listing starts over because the node no longer keeps its revision.
const LIST_RESTARTS_MAX: usize = 8;
/// The name of an instance in a slot ends with this many characters of its uid.
const NAME_SUFFIX_CHARS: usize = 8;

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
    /// Lets concurrent calls share requests. Benchmarks turn it off to measure plain unary gRPC.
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
    rng: Mutex<StdRng>,
    request_ids: RequestIds,
    /// The newest revision in any response; 0 before the first response.
    revision: AtomicU64,
    /// The claims whose withdrawal the cluster has not acknowledged yet, by their slot or name.
    withdrawals: Mutex<BTreeMap<String, Vec<v1::ClaimId>>>,
}

/// All pages of a listing, taken at one revision of the table.
#[derive(Debug, Clone, PartialEq)]
pub struct Listing<T> {
    /// Sorted by name; leases are sorted by id.
    pub items: Vec<T>,
    pub revision: u64,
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

    /// Creates a client for endpoints of the form `host:port`, `http://host:port` or `unix:PATH`.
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
    /// socket with TCP endpoints. An access token over TCP without TLS causes the same error.
    pub fn connect(endpoints: Vec<String>, options: Options) -> Result<Self> {
        let tls = options.tls.clone();
        let is_local = endpoints.iter().any(|endpoint| endpoint.starts_with(UNIX_SCHEME));
        let connect = move |name: &str, address: Option<SocketAddr>| {
            let endpoint = Self::endpoint(name)?;
            match name.strip_prefix(UNIX_SCHEME) {
                Some(path) => Ok(unix_channel(&endpoint, path.into())),
                None if is_local => {
                    let why = "cannot be used together with a Unix socket".into();
                    Err(ClientError::Endpoint { endpoint: name.into(), why })
                }
                None => Ok(channel_to(&endpoint, address, tls.as_ref())),
            }
        };

        let mut channels = Vec::with_capacity(endpoints.len());
        for endpoint in endpoints {
            let channel = connect(&endpoint, None)?;
            channels.push((endpoint, channel));
        }

        let finds_members = options.refresh_members_every < Duration::MAX;
        Self::new(channels, options, finds_members.then(|| Box::new(connect) as Connect))
    }

    /// Like [`Client::connect`], but over existing channels, and without looking for other members.
    /// The simulation uses it to connect clients over its own sockets.
    ///
    /// # Errors
    ///
    /// [`ClientError::Endpoint`] if the list is empty, or for an access token over TCP without TLS.
    pub fn from_channels(endpoints: Vec<(String, Channel)>, options: Options) -> Result<Self> {
        Self::new(endpoints, options, None)
    }

    fn new(
        endpoints: Vec<(String, Channel)>,
        options: Options,
        connect: Option<Connect>,
    ) -> Result<Self> {
        let Some((first, _)) = endpoints.first() else {
            let why = "is missing: give at least one endpoint".into();
            return Err(ClientError::Endpoint { endpoint: String::new(), why });
        };
        if options.token.is_some() && options.tls.is_none() && !first.starts_with(UNIX_SCHEME) {
            let why = "must use TLS, because the client sends an access token".into();
            return Err(ClientError::Endpoint { endpoint: first.clone(), why });
        }

        let names = endpoints.iter().map(|(name, _)| name.as_str());
        let replaced = ReplacedClusters::load(options.members_dir.as_deref());
        let saved = match options.members_dir {
            Some(dir) if options.saves_members && connect.is_some() => {
                Some(SavedMembers::new(dir, names))
            }
            _ => None,
        };
        let affinity = Arc::new(Affinity::new(replaced, saved.as_ref()));

        let rng = options.seed.map_or_else(StdRng::from_os_rng, StdRng::seed_from_u64);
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
            rng: Mutex::new(rng),
            request_ids: RequestIds::new(options.seed),
            revision: AtomicU64::new(0),
            withdrawals: Default::default(),
        };
        Ok(Client { shared: Arc::new(shared), timeout: options.timeout, fails_fast: false })
    }

    fn endpoint_list(&self) -> Arc<Endpoints> {
        guard(&self.shared.endpoints).clone()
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
        *guard(&self.shared.endpoints) = new;
    }

    /// Parses `host:port`, `http://host:port` or `unix:PATH` and sets the timeouts of the
    /// connection.
    ///
    /// # Errors
    ///
    /// [`ClientError::Endpoint`] for another scheme, a malformed host, a port outside 1 to 65535,
    /// or a relative path.
    pub fn endpoint(endpoint: &str) -> Result<Endpoint> {
        let bad = |why: &str| ClientError::Endpoint { endpoint: endpoint.into(), why: why.into() };
        let (scheme, authority) = match endpoint.strip_prefix(UNIX_SCHEME) {
            // HTTP needs an authority, although the connection does not use it.
            Some(path) if path.starts_with('/') => ("http", "localhost:80"),
            Some(_) => return Err(bad("must have an absolute path after unix:")),
            None => endpoint.split_once("://").unwrap_or(("http", endpoint)),
        };
        if scheme != "http" {
            return Err(bad("must be host:port or http://host:port"));
        }

        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none_or(|port| port == 0) {
            return Err(bad("must be host:port with a port of 1 to 65535"));
        }

        let endpoint = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|_| bad("must be host:port or http://host:port"))?;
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
    /// A call fails once every endpoint has refused a connection, or has a name that cannot be
    /// resolved. Other clients try again until the timeout, because the nodes may be starting.
    pub fn failing_fast(&self) -> Self {
        Client { fails_fast: true, ..self.clone() }
    }

    /// Returns a new random uid, which identifies one attempt to start an instance.
    pub fn new_uid(&self) -> String {
        let mut bytes = [0; 16];
        guard(&self.shared.rng).fill_bytes(&mut bytes);
        uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
    }

    // Allocations.

    /// Allocates ports and GPUs for all claims, or for none of them.
    ///
    /// Several claims form a gang: they share one fencing token. The response lists the allocations
    /// in the order of the claims.
    ///
    /// The client chooses a uid for each claim without one and keeps it over all attempts of this
    /// call, so a retry cannot allocate twice. A caller that chooses uids itself must also set
    /// `known_revision` in its claims (see [`Client::known_revision`]).
    ///
    /// If the claims lack only ports that are still closing, the call waits for them within its
    /// timeout.
    ///
    /// # Errors
    ///
    /// - [`Reason::Capacity`] if the claims do not fit, or exceed a quota.
    /// - [`Reason::PortsClosing`] if the ports do not close in time, or are kept for another
    ///   instance.
    /// - [`Reason::NameTaken`] if another request has the name or the slot of a claim.
    /// - [`Reason::UidExpired`] if a uid was used before, or is too old to check.
    /// - [`Reason::LowSpace`] if the disks of the cluster are nearly full.
    /// - `NOT_FOUND` if the worker or the lease of a claim does not exist.
    /// - `WORKER_NOT_READY` if a claim names a worker that accepts no new allocations.
    /// - A [common error](Client#common-errors).
    pub async fn allocate(
        &self,
        claims: impl IntoIterator<Item = impl Into<v1::Claim>>,
    ) -> Result<v1::AllocateResponse> {
        let claims = claims.into_iter().map(Into::into).collect();
        self.submit(v1::AllocateRequest { claims, ..Default::default() }).await
    }

    /// Like [`Client::allocate`], with full control over the request, such as its priority and its
    /// time limit.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::allocate`].
    pub async fn submit(&self, mut request: v1::AllocateRequest) -> Result<v1::AllocateResponse> {
        if request.dry_run {
            self.give_uids(&mut request.claims, 0);
            return self.call(methods::DRY_RUN, request).await;
        }
        self.request_grant(request, Client::send_allocate).await
    }

    async fn send_allocate(self, request: v1::AllocateRequest) -> Result<v1::AllocateResponse> {
        let claims = request.claims.len();
        let response = self.call_command(methods::ALLOCATE, Command::Allocate(request)).await?;
        if response.waiting.is_none() && response.allocations.len() != claims {
            let why = "the response lacks the allocation of a claim".into();
            return Err(ClientError::OutcomeUnknown { why });
        }

        self.record_revision(response.revision);
        Ok(response)
    }

    /// Chooses the missing uids of a request, and passes it to `send` with a client that has the
    /// remaining time. If these uids have expired, it tries once more with new ones.
    async fn request_grant<T, F: Future<Output = Result<T>>>(
        &self,
        mut request: v1::AllocateRequest,
        send: impl Fn(Client, v1::AllocateRequest) -> F,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        self.finish_withdrawals(&request.claims).await?;
        let has_chosen_uids = self.until(deadline).choose_uids(&mut request.claims).await?;

        // The caller can find a grant by its own uid, and an adopted instance needs its grant.
        let adopts = request.claims.iter().any(|claim| claim.adopt.is_some());
        let mut may_renew = has_chosen_uids;
        loop {
            let withdrawal = scopeguard::guard(&request.claims, |claims| {
                if has_chosen_uids && !adopts {
                    self.withdraw(claims);
                }
            });
            let answer = send(self.until(deadline), request.clone()).await;
            if matches!(answer, Err(ClientError::OutcomeUnknown { .. })) {
                return answer;
            }
            // The outcome is definite, so the withdrawal is disarmed.
            ScopeGuard::into_inner(withdrawal);

            let Err(ClientError::Refused(refused)) = &answer else { return answer };
            if !may_renew || !self.renew_uids(&mut request.claims, refused) {
                return answer;
            }
            may_renew = false;
        }
    }

    /// Returns the newest revision that any response to this client contained. Before the first
    /// response the client reads it from the cluster.
    ///
    /// A caller that chooses uids itself sends this revision in its claims. The cluster then
    /// refuses a copy of the request that the network delivers late.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn known_revision(&self) -> Result<u64> {
        let known = self.shared.revision.load(Ordering::Relaxed);
        if known != 0 {
            return Ok(known);
        }
        let request = v1::ListRequest { page_size: 1, ..Default::default() };
        let revision = self.call(methods::LIST, request).await?.revision;
        self.record_revision(revision);
        Ok(revision)
    }

    /// Records a revision from a response or a refusal, for [`Client::known_revision`].
    pub fn record_revision(&self, revision: u64) {
        self.shared.revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Sets a uid in each claim without one. Returns true if it chose the uids of all claims.
    async fn choose_uids(&self, claims: &mut [v1::Claim]) -> Result<bool> {
        if claims.iter().all(|claim| !claim.uid.is_empty()) {
            return Ok(false);
        }
        let chosen = claims.iter().all(|claim| claim.uid.is_empty());
        self.give_uids(claims, self.known_revision().await?);
        Ok(chosen)
    }

    /// Replaces the uids of claims if the cluster refused them as expired; otherwise returns false.
    ///
    /// Replacing them is safe: the cluster returns `UID_EXPIRED` only if no allocation of the gang
    /// exists, and it never grants a late copy of the old request.
    fn renew_uids(&self, claims: &mut [v1::Claim], refused: &Refused) -> bool {
        let Some(revision) = refused.uid_expired_at() else { return false };
        self.record_revision(revision);
        for claim in claims.iter_mut() {
            claim.uid.clear();
        }
        self.give_uids(claims, revision);
        true
    }

    /// Returns the response that [`Client::allocate`] would return now, without changing anything.
    /// New allocations in it have neither token nor version.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::allocate`].
    pub async fn allocate_dry_run(&self, claims: Vec<v1::Claim>) -> Result<v1::AllocateResponse> {
        self.submit(v1::AllocateRequest { claims, dry_run: true, ..Default::default() }).await
    }

    /// Reports for each examined worker whether the claims fit there and, if not, what is missing.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn explain(
        &self,
        mut claims: Vec<v1::Claim>,
        read: Option<v1::ReadOptions>,
    ) -> Result<v1::ExplainResponse> {
        self.give_uids(&mut claims, 0);
        self.call(methods::EXPLAIN, v1::ExplainRequest { claims, read }).await
    }

    /// Sets a new uid and this revision in each claim without a uid. A claim that has only a slot
    /// also gets a name.
    fn give_uids(&self, claims: &mut [v1::Claim], known: u64) {
        for claim in claims.iter_mut().filter(|claim| claim.uid.is_empty()) {
            claim.uid = self.new_uid();
            claim.known_revision = known;
            if claim.name.is_empty() && !claim.slot.is_empty() {
                claim.name = format!("{}.{}", claim.slot, &claim.uid[..NAME_SUFFIX_CHARS]);
            }
        }
    }

    /// Confirms that the instance of an allocation runs. The allocation changes from `RESERVED` to
    /// `BOUND`.
    ///
    /// If the instance missed its confirm deadline, its allocation is `LINGERING` and detached from
    /// its lease. This method then confirms it again and returns it to the same lease, which must
    /// still be alive.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation or its lease has ended.
    /// - `FAILED_PRECONDITION` if the token or the ports of the allocation have changed.
    /// - A [common error](Client#common-errors).
    pub async fn confirm(&self, held: &v1::Allocation) -> Result<v1::ConfirmResponse> {
        self.confirm_held(held, None, None).await
    }

    async fn confirm_held(
        &self,
        held: &v1::Allocation,
        liveness: Option<v1::Liveness>,
        ready: Option<bool>,
    ) -> Result<v1::ConfirmResponse> {
        let v1::Allocation { name, token, lease, ports, .. } = held;
        let deadline = Instant::now() + self.timeout;
        let confirm = |version, uncertain| {
            let liveness = liveness.clone();
            let name = name.clone();
            let token = *token;
            let lease = *lease;
            let request = v1::ConfirmRequest { name, token, version, lease, liveness, ready };
            let client = self.until(deadline);
            let command = Command::Confirm(request);
            async move { client.call_after(methods::CONFIRM, command, uncertain).await }
        };

        let failed = match confirm(held.version, None).await {
            Err(error) if error.code() == Some(Code::FailedPrecondition) => error,
            Err(error @ ClientError::OutcomeUnknown { .. }) => error,
            answer => return answer,
        };

        // The allocation may linger, or an attempt without a response may have confirmed it.
        let uncertain = match &failed {
            ClientError::OutcomeUnknown { why } => Some(why.clone()),
            _ => None,
        };
        let Ok(v1::GetResponse { allocation: Some(found), revision, .. }) =
            self.until(deadline).get(name, None).await
        else {
            return Err(failed);
        };

        let has_handle = liveness.is_none() || found.liveness == liveness;
        let has_lease = *lease == 0 || found.lease == *lease;
        match found.phase() {
            _ if found.token != *token || found.ports != *ports => Err(failed),
            v1::Phase::Lingering => confirm(found.version, uncertain).await,
            _ if !has_handle || !has_lease => Err(failed),
            // The copy may be older than an earlier confirmation. Only the readiness can change.
            v1::Phase::Bound if ready.is_some() => confirm(found.version, uncertain).await,
            v1::Phase::Bound if uncertain.is_some() => {
                Ok(v1::ConfirmResponse { allocation: Some(found), revision })
            }
            _ => Err(failed),
        }
    }

    /// Confirms an allocation with full control over the request: a liveness handle for the agent,
    /// or a new lease after the last one has ended.
    ///
    /// A `version` of 0 accepts any version. A lingering allocation becomes `BOUND` again, without
    /// a lease if the request names none.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation or the lease has ended.
    /// - `TOKEN` or `VERSION` if the allocation has another one.
    /// - `INVALID_ARGUMENT` if the liveness handle is from another machine or boot.
    /// - A [common error](Client#common-errors).
    pub async fn confirm_with(&self, request: v1::ConfirmRequest) -> Result<v1::ConfirmResponse> {
        self.call_command(methods::CONFIRM, Command::Confirm(request)).await
    }

    /// Releases the allocation with this name and token.
    ///
    /// The response has `released: false` if the allocation no longer existed, for example because
    /// an earlier attempt of the same call released it.
    ///
    /// An allocation with a liveness handle keeps its GPUs until the worker's agent has seen the
    /// instance end. `now` in [`Client::release_with`] avoids that wait.
    ///
    /// # Errors
    ///
    /// `TOKEN` if the allocation has another token, or a [common error](Client#common-errors).
    pub async fn release(&self, name: &str, token: u64) -> Result<v1::ReleaseResponse> {
        let authority = Some(v1::release_request::Authority::Token(token));
        self.release_with(v1::ReleaseRequest { name: name.into(), authority, ..Default::default() })
            .await
    }

    /// Releases an allocation with full control over the request, such as `may_run` and `now`. A
    /// request with `force` is never retried (see [`Client::force_release`]).
    ///
    /// # Errors
    ///
    /// The errors of [`Client::release`].
    pub async fn release_with(&self, request: v1::ReleaseRequest) -> Result<v1::ReleaseResponse> {
        let method = match request.authority {
            Some(v1::release_request::Authority::Force(_)) => methods::FORCE_RELEASE,
            _ => methods::RELEASE,
        };
        let answer = self.call_command(method, Command::Release(request)).await?;
        self.record_revision(answer.revision);
        Ok(answer)
    }

    /// Releases an allocation without its token, as an operator's override. The cluster logs the
    /// reason. GPUs and host memory stay allocated until the worker's agent has seen the instance
    /// end.
    ///
    /// The client never retries this call, because the name may have a new holder by then. After a
    /// lost response it returns [`ClientError::OutcomeUnknown`].
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn force_release(&self, name: &str, reason: &str) -> Result<v1::ReleaseResponse> {
        let force = v1::Force { reason: reason.into() };
        let authority = Some(v1::release_request::Authority::Force(force));
        let request = v1::ReleaseRequest { name: name.into(), authority, ..Default::default() };
        self.release_with(request).await
    }

    /// Replaces the ports on which an instance does not listen at its worker's address. Service
    /// discovery leaves them out.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the allocation has ended, `TOKEN` if it has another token, or a [common
    /// error](Client#common-errors).
    pub async fn set_loopback_ports(
        &self,
        name: &str,
        token: u64,
        ports: Vec<u32>,
    ) -> Result<v1::SetLoopbackPortsResponse> {
        let request = v1::SetLoopbackPortsRequest { name: name.into(), token, ports };
        self.call(methods::SET_LOOPBACK_PORTS, request).await
    }

    /// Marks an instance as [unhealthy](v1::Unhealthy) because of a `failure`, or removes the mark
    /// with `None`. Each call is a write, so report only changes.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if the allocation has ended, `TOKEN` if it has another token, or a [common
    /// error](Client#common-errors).
    pub async fn set_health(
        &self,
        name: &str,
        token: u64,
        failure: Option<&str>,
    ) -> Result<v1::SetHealthResponse> {
        let request = v1::SetHealthRequest {
            name: name.into(),
            token,
            unhealthy: failure.is_some(),
            reason: failure.unwrap_or_default().into(),
        };
        self.call(methods::SET_HEALTH, request).await
    }

    /// Reports that another program uses a port of this allocation ("address in use").
    ///
    /// The cluster quarantines the port and replaces it with the next free port of the range. If
    /// there is none, it reclaims the allocation and sets `reclaimed` in the response. A `version`
    /// of 0 accepts any version of the allocation. [`Client::start_on`] runs the whole loop.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the allocation has ended.
    /// - `TOKEN` or `VERSION` if the allocation has another one.
    /// - `PORT_NOT_HELD` if it does not hold the port.
    /// - `FAILED_PRECONDITION` if its worker is lost or unverified.
    /// - A [common error](Client#common-errors).
    pub async fn report_conflict(
        &self,
        name: &str,
        token: u64,
        version: u64,
        port: u32,
    ) -> Result<v1::ReportConflictResponse> {
        let request = v1::ReportConflictRequest {
            name: name.into(),
            token,
            version,
            port,
            ..Default::default()
        };
        self.call_command(methods::REPORT_CONFLICT, Command::ReportConflict(request)).await
    }

    /// Returns one allocation by name. Without `read` the result is linearizable.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if no allocation has this name, or a [common error](Client#common-errors).
    pub async fn get(&self, name: &str, read: Option<v1::ReadOptions>) -> Result<v1::GetResponse> {
        let request = v1::GetRequest { name: name.into(), read };
        self.call_command(methods::GET, Command::Get(request)).await
    }

    /// Returns all allocations that match the filters of the request, at one revision.
    ///
    /// The listing starts over if the node no longer keeps its revision, up to eight times.
    ///
    /// # Errors
    ///
    /// [`Reason::PageExpired`] if the listing has started over too often, or a [common
    /// error](Client#common-errors).
    pub async fn list(&self, request: v1::ListRequest) -> Result<Listing<v1::Allocation>> {
        self.list_map(request, |allocation| allocation).await
    }

    /// Like [`Client::list`], but converts each page as it arrives. A caller that keeps little of
    /// each allocation then needs little memory.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn list_map<T>(
        &self,
        request: v1::ListRequest,
        convert: fn(v1::Allocation) -> T,
    ) -> Result<Listing<T>> {
        self.all_pages(async |page_token| {
            let request = v1::ListRequest { page_token, ..request.clone() };
            let page = self.call(methods::LIST, request).await?;
            let items = page.allocations.into_iter().map(convert).collect();
            Ok((items, page.next_page_token, page.revision))
        })
        .await
    }

    // Workers.

    /// Registers a worker, or replaces the specification of an existing one.
    ///
    /// # Errors
    ///
    /// - `WOULD_LOSE` if `spec` lacks a port or GPU that an allocation holds.
    /// - `AGENT_REPORTS` if the worker's agent still reports from another boot or namespace.
    /// - [`Reason::IdentityTaken`] or [`Reason::AddressTaken`] if `spec` overlaps another worker.
    /// - A [common error](Client#common-errors).
    pub async fn worker_register(
        &self,
        name: &str,
        spec: v1::WorkerSpec,
    ) -> Result<v1::WorkerResponse> {
        let request = v1::RegisterRequest { name: name.into(), spec: Some(spec) };
        self.call(methods::WORKER_REGISTER, request).await
    }

    /// Changes only the named `fields` of a worker: `address`, `labels`, `ranges`, `reserved`,
    /// `gpus` or `identity`.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or an error of [`Client::worker_register`].
    pub async fn worker_update(
        &self,
        name: &str,
        spec: v1::WorkerSpec,
        fields: Vec<String>,
    ) -> Result<v1::WorkerResponse> {
        let request = v1::UpdateRequest { name: name.into(), spec: Some(spec), fields };
        self.call(methods::WORKER_UPDATE, request).await
    }

    /// Sets whether new allocations may be placed on a worker. Existing allocations are not
    /// affected.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_set_phase(
        &self,
        name: &str,
        phase: v1::WorkerPhase,
    ) -> Result<v1::WorkerResponse> {
        let request = v1::SetPhaseRequest { name: name.into(), phase: phase.into() };
        self.call(methods::WORKER_SET_PHASE, request).await
    }

    /// Marks a worker as verified, after an operator has compared its allocations with its host. A
    /// restored worker gets no new allocations before that.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_verify(&self, name: &str) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_VERIFY, v1::VerifyRequest { name: name.into() }).await
    }

    /// Removes a worker without allocations. The response has `removed: false` if there is no such
    /// worker.
    ///
    /// # Errors
    ///
    /// `WORKER_IN_USE` if the worker has allocations, or a [common error](Client#common-errors).
    pub async fn worker_remove(&self, name: &str) -> Result<v1::RemoveResponse> {
        self.call(methods::WORKER_REMOVE, v1::RemoveRequest { name: name.into(), force: None })
            .await
    }

    /// Removes a worker and releases all its allocations, as an operator's override.
    ///
    /// The client never retries this call: after a lost response it returns
    /// [`ClientError::OutcomeUnknown`].
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn worker_force_remove(
        &self,
        name: &str,
        reason: &str,
    ) -> Result<v1::RemoveResponse> {
        let force = Some(v1::Force { reason: reason.into() });
        self.call(methods::FORCE_WORKER_REMOVE, v1::RemoveRequest { name: name.into(), force })
            .await
    }

    /// Sends one sample of an agent: the sockets, processes and GPUs that it observed. Retries are
    /// safe, because the leader counts each sample once.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if the worker is not registered.
    /// - [`Reason::OtherIdentity`] if it is registered for another boot or network namespace.
    /// - A [common error](Client#common-errors).
    pub async fn worker_report(&self, request: v1::ReportRequest) -> Result<v1::ReportResponse> {
        self.call(methods::WORKER_REPORT, request).await
    }

    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_get(
        &self,
        name: &str,
        read: Option<v1::ReadOptions>,
    ) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_GET, v1::GetWorkerRequest { name: name.into(), read }).await
    }

    /// Returns all workers that match the request, at one revision, like [`Client::list`].
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn worker_list(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<Listing<v1::Worker>> {
        self.all_pages(async |page_token| {
            let request = v1::ListWorkersRequest { page_token, ..request.clone() };
            let page = self.call(methods::WORKER_LIST, request).await?;
            Ok((page.workers, page.next_page_token, page.revision))
        })
        .await
    }

    /// Returns the measured usage of the GPUs of all workers that match the request.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::list`].
    pub async fn worker_usage(
        &self,
        request: v1::ListUsageRequest,
    ) -> Result<Listing<v1::WorkerUsage>> {
        self.all_pages(async |page_token| {
            let request = v1::ListUsageRequest { page_token, ..request.clone() };
            let page = self.call(methods::WORKER_LIST_USAGE, request).await?;
            Ok((page.workers, page.next_page_token, page.revision))
        })
        .await
    }

    /// Excludes either ports or GPUs of a worker from new allocations. The ports must be free. The
    /// holders of a GPU keep it.
    ///
    /// # Errors
    ///
    /// - `NOT_FOUND` if there is no such worker.
    /// - `PORT_NOT_FREE` if a port is held, reserved or outside the worker's ranges.
    /// - A [common error](Client#common-errors).
    pub async fn worker_quarantine(
        &self,
        request: v1::QuarantineRequest,
    ) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_QUARANTINE, request).await
    }

    /// # Errors
    ///
    /// `NOT_FOUND` if there is no such worker, or a [common error](Client#common-errors).
    pub async fn worker_lift_quarantine(
        &self,
        request: v1::LiftQuarantineRequest,
    ) -> Result<v1::WorkerResponse> {
        self.call(methods::WORKER_LIFT_QUARANTINE, request).await
    }

    // The cluster.

    /// Returns the state of the cluster as the first node that answers sees it.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn status(&self) -> Result<v1::StatusResponse> {
        self.call(methods::STATUS, v1::StatusRequest {}).await
    }

    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn members(&self) -> Result<Vec<v1::Member>> {
        Ok(self.members_and_sizing().await?.members)
    }

    /// Returns the members with their roles and endpoints only. The node answers from its own log,
    /// so this is cheap.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn member_endpoints(&self) -> Result<Vec<v1::Member>> {
        let request = v1::ListMembersRequest { endpoints_only: true };
        Ok(self.call(methods::MEMBERS, request).await?.members)
    }

    /// Returns the name of this client as a caller, such as `unix:alice`. It is empty without
    /// authentication.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn caller(&self) -> Result<String> {
        let request = v1::ListMembersRequest { endpoints_only: true };
        Ok(self.call(methods::MEMBERS, request).await?.caller)
    }

    /// Returns the members, and the number of voters that the cluster maintains automatically.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn members_and_sizing(&self) -> Result<v1::ListMembersResponse> {
        self.call(methods::MEMBERS, v1::ListMembersRequest::default()).await
    }

    /// Signs the certificates of a machine that joins the cluster. The client must identify itself
    /// with a join token. An admin can send an empty request, for the certificate of the CA.
    ///
    /// # Errors
    ///
    /// - `FAILED_PRECONDITION` if the cluster gets its certificates from elsewhere, or has the
    ///   maximum number of members.
    /// - `ALREADY_EXISTS` if the token is for workers, and another machine has the name.
    /// - A [common error](Client#common-errors).
    pub async fn issue_certificates(
        &self,
        request: v1::IssueCertificatesRequest,
    ) -> Result<v1::IssueCertificatesResponse> {
        self.call(methods::ISSUE_CERTIFICATES, request).await
    }

    /// Gets new certificates for a machine whose keys the cluster has recorded.
    ///
    /// # Errors
    ///
    /// A refusal if the cluster has not recorded the keys, or a [common
    /// error](Client#common-errors).
    pub async fn renew_certificates(
        &self,
        request: v1::IssueCertificatesRequest,
    ) -> Result<v1::IssueCertificatesResponse> {
        self.call(methods::RENEW_CERTIFICATES, request).await
    }

    /// Returns the recorded certificates and the revoked names, in order of name.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn certificates(&self) -> Result<Vec<v1::Certificate>> {
        let mut all: Vec<v1::Certificate> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
            let page = self
                .call(methods::LIST_CERTIFICATES, v1::ListCertificatesRequest { after })
                .await?;
            if page.certificates.is_empty() {
                return Ok(all);
            }
            all.extend(page.certificates);
        }
    }

    /// Revokes all certificates with this name, and removes the member that has them. Returns false
    /// if the cluster already refused the name.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the member cannot be removed now, or a [common
    /// error](Client#common-errors).
    pub async fn revoke_certificates(&self, name: &str) -> Result<bool> {
        let request = v1::RevokeCertificatesRequest { name: name.into() };
        Ok(self.call(methods::REVOKE_CERTIFICATES, request).await?.revoked)
    }

    /// Adds a node as a learner, which receives the log and does not vote. `peer` and `client` are
    /// its addresses for nodes and for clients, as `host:port`.
    ///
    /// Like the other membership methods, it returns all members after the change.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` if the membership does not allow this node, or a [common
    /// error](Client#common-errors).
    pub async fn member_add(&self, id: u64, peer: &str, client: &str) -> Result<Vec<v1::Member>> {
        let request = v1::AddMemberRequest { id, peer: peer.into(), client: client.into() };
        Ok(self.call(methods::MEMBER_ADD, request).await?.members)
    }

    /// Makes a learner a voter. Waits within the timeout until the learner has caught up with the
    /// log.
    ///
    /// # Errors
    ///
    /// - [`Reason::Lagging`] if the change needs a member that has not caught up with the log.
    /// - `MEMBERSHIP` if the change is not allowed now. The message has the reason.
    /// - A [common error](Client#common-errors).
    pub async fn member_promote(&self, id: u64) -> Result<Vec<v1::Member>> {
        self.while_lagging(async |client| {
            client.call(methods::MEMBER_PROMOTE, v1::MemberRequest { id }).await
        })
        .await
    }

    /// Retries a membership change within the timeout while the leader refuses it because a member
    /// lags.
    async fn while_lagging(
        &self,
        change: impl AsyncFn(Client) -> Result<v1::ListMembersResponse>,
    ) -> Result<Vec<v1::Member>> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match change(self.with_timeout(left.max(SHORTEST_CATCH_UP_TIMEOUT))).await {
                Err(error)
                    if error.reason() == Some(Reason::Lagging)
                        && Instant::now() + SHORTEST_CATCH_UP_TIMEOUT < deadline => {}
                answer => return Ok(answer?.members),
            }
        }
    }

    /// Removes a member permanently. A leader first transfers leadership to a member that has
    /// caught up.
    ///
    /// With `force` the cluster accepts the removal even if too few of the remaining members are
    /// healthy.
    ///
    /// # Errors
    ///
    /// - [`Reason::Lagging`] if the change needs a member that has not caught up with the log.
    /// - `MEMBERSHIP` if the change is not allowed now. The message has the reason.
    /// - A [common error](Client#common-errors).
    pub async fn member_remove(&self, id: u64, force: bool) -> Result<Vec<v1::Member>> {
        let request = || v1::RemoveMemberRequest { id, force, name: String::new() };
        self.while_lagging(async |client| client.call(methods::MEMBER_REMOVE, request()).await)
            .await
    }

    /// Removes a machine: its member, its certificates and its worker. While the worker has
    /// allocations, the cluster only drains it, and refuses the call with `WORKER_IN_USE`.
    ///
    /// With `force` the cluster ends the allocations. The client then does not retry the call after
    /// a lost response.
    ///
    /// # Errors
    ///
    /// `WORKER_IN_USE` as described above, or an error of [`Client::member_remove`].
    pub async fn machine_remove(&self, name: &str, force: bool) -> Result<Vec<v1::Member>> {
        self.while_lagging(async |client| {
            let method = if force { methods::FORCE_MACHINE_REMOVE } else { methods::MEMBER_REMOVE };
            client.call(method, v1::RemoveMemberRequest { id: 0, force, name: name.into() }).await
        })
        .await
    }

    /// Transfers leadership to this member.
    ///
    /// # Errors
    ///
    /// - [`Reason::Lagging`] if the change needs a member that has not caught up with the log.
    /// - `MEMBERSHIP` if the change is not allowed now. The message has the reason.
    /// - A [common error](Client#common-errors).
    pub async fn transfer_leader(&self, id: u64) -> Result<Vec<v1::Member>> {
        Ok(self.call(methods::TRANSFER_LEADER, v1::MemberRequest { id }).await?.members)
    }

    /// Raises the feature level of the cluster and returns the level in force.
    ///
    /// # Errors
    ///
    /// `FAILED_PRECONDITION` for a lower level, or if a member is unreachable or does not support
    /// the level. Otherwise a [common error](Client#common-errors).
    pub async fn set_feature_level(&self, level: u32) -> Result<u32> {
        let request = v1::SetFeatureLevelRequest { level };
        Ok(self.call(methods::SET_FEATURE_LEVEL, request).await?.feature_level)
    }

    /// Sets the number of voters that the cluster maintains automatically, and after which time a
    /// spare replaces an unreachable voter. A value that is `None` stays. Returns both values.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Client#common-errors).
    pub async fn set_sizing(
        &self,
        voters: Option<u32>,
        replace_after: Option<Duration>,
    ) -> Result<v1::Sizing> {
        let request = v1::SetSizingRequest {
            voters,
            replace_after_ms: replace_after.map(portwarden_proto::ms),
        };
        self.call(methods::SET_SIZING, request).await
    }

    /// Collects all pages of a listing. `page` fetches the page for a page token and returns its
    /// items, the next token (empty on the last page) and the revision.
    async fn all_pages<T>(
        &self,
        page: impl AsyncFn(String) -> Result<(Vec<T>, String, u64)>,
    ) -> Result<Listing<T>> {
        let mut restarts = 0;
        let mut items = Vec::new();
        let mut token = String::new();

        loop {
            match page(token).await {
                Ok((more, next, revision)) => {
                    items.extend(more);
                    if next.is_empty() {
                        return Ok(Listing { items, revision });
                    }
                    token = next;
                }
                Err(error)
                    if error.reason() == Some(Reason::PageExpired)
                        && restarts < LIST_RESTARTS_MAX =>
                {
                    restarts += 1;
                    items.clear();
                    token = String::new();
                }
                Err(error) => return Err(error),
            }
        }
    }
}
