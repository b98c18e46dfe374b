//! The list of endpoints that a client uses.
//!
//! The list starts with the configured endpoints. With the first response, the client gets the
//! member list, and later it refreshes the list at an interval. From then on it prefers the
//! members: it finds added nodes and avoids removed ones. The configured endpoints remain at the
//! end of the list, because one of them may be a DNS name that resolves to new nodes.
//!
//! If no endpoint in the list answers, there are further candidates: the members that an earlier
//! run has saved, and the other addresses of a DNS name.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use portwarden_dialer::hosts::resolve;
use portwarden_proto::v1::ListMembersResponse;
use portwarden_util::spawn_blocking;
use smallvec::SmallVec;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::affinity::Affinity;
use super::connection::Connection;
use super::saved_members::{Members, SavedMembers};
use crate::transport::batch_state::Batches;
use crate::{Result, TokenFile, UNIX_SCHEME};

/// Maximum number of saved members, and of addresses of one host name, that the client tries.
const CANDIDATES_MAX: usize = 16;

/// An endpoint with its connection. `name` is `host:port`, as configured or as the member list has
/// it.
#[derive(Debug)]
pub(crate) struct NamedChannel {
    pub name: String,
    pub connection: Connection,
    /// The access token for this connection. Without TLS there is none.
    pub token: Option<TokenFile>,
    pub affinity: Arc<Affinity>,
    pub batches: Batches,
    /// The time of the last response. `None` before the first one, and after a failure.
    answered: Mutex<Option<Instant>>,
}

impl NamedChannel {
    pub fn new(
        name: String,
        connection: Connection,
        token: Option<TokenFile>,
        affinity: Arc<Affinity>,
    ) -> Arc<NamedChannel> {
        let (batches, answered) = Default::default();
        Arc::new(NamedChannel { name, connection, token, affinity, batches, answered })
    }

    /// Adds the client's access token and the ids of its clusters to a request.
    pub fn add_headers(&self, request: &mut MetadataMap) {
        self.affinity.add_headers(request);
        if let Some(token) = &self.token {
            request.insert("authorization", token.header());
        }
    }

    /// Whether a new connection may reach another node. The address of one member never does.
    pub fn may_be_balancer(&self) -> bool {
        matches!(self.connection, Connection::Tcp { .. }) && !self.affinity.is_member(&self.name)
    }

    /// Leaves the node behind a load balancer, after an attempt that began at this time has failed.
    pub fn reconnect(&self, attempt_began: Instant) {
        if self.may_be_balancer() {
            self.connection.replace(attempt_began);
        }
    }

    /// Records whether a request to this endpoint got a response.
    pub fn record(&self, has_answered: bool) {
        *self.answered.lock() = has_answered.then(Instant::now);
    }

    /// The time of the last response, unless a request has failed since then.
    pub fn answered(&self) -> Option<Instant> {
        *self.answered.lock()
    }
}

/// Creates the connection to an endpoint. If its name resolves to several addresses, the second
/// argument selects one of them.
pub(crate) type Connect = Box<dyn Fn(&str, Option<SocketAddr>) -> Result<Connection> + Send + Sync>;

/// The endpoints in the order in which one call tries them. Those of a usual cluster need no heap
/// allocation.
pub(crate) type EndpointOrder = SmallVec<Arc<NamedChannel>, 8>;

pub(crate) struct Endpoints {
    configured: Vec<Arc<NamedChannel>>,
    /// `None` for a client that uses only the configured endpoints.
    connect: Option<Connect>,
    refresh_members_every: Duration,
    saved: Option<SavedMembers>,
    token: Option<TokenFile>,
    pub affinity: Arc<Affinity>,
    current: Mutex<Current>,
}

struct Current {
    /// The members, then the configured endpoints that are not among them.
    endpoints: Vec<Arc<NamedChannel>>,
    /// The endpoint that last answered.
    preferred: Arc<NamedChannel>,
    /// Time of the last request for the member list.
    refreshed: Instant,
    /// The last response with the members.
    members: Members,
}

impl Endpoints {
    /// `configured` must not be empty. Its first endpoint is preferred until another one answers.
    pub fn new(
        configured: Vec<(String, Connection)>,
        connect: Option<Connect>,
        refresh_members_every: Duration,
        saved: Option<SavedMembers>,
        token: Option<TokenFile>,
        affinity: Arc<Affinity>,
    ) -> Endpoints {
        let configured: Vec<_> = configured
            .into_iter()
            .map(|(name, connection)| {
                NamedChannel::new(name, connection, token.clone(), affinity.clone())
            })
            .collect();
        let current = Mutex::new(Current {
            endpoints: configured.clone(),
            preferred: configured[0].clone(),
            refreshed: Instant::now(),
            members: Members::default(),
        });
        Endpoints { configured, connect, refresh_members_every, saved, token, affinity, current }
    }

    /// Creates an endpoint that was not configured. With an address, this is one of those to which
    /// the name resolves.
    fn connect(&self, name: &str, address: Option<SocketAddr>) -> Option<Arc<NamedChannel>> {
        let connection = self.connect.as_ref()?(name, address).ok()?;
        let name = address.map_or(name.into(), |address| address.to_string());
        Some(NamedChannel::new(name, connection, self.token.clone(), self.affinity.clone()))
    }

    pub fn configured(&self) -> &[Arc<NamedChannel>] {
        &self.configured
    }

    /// Creates a new connection to each member, unless the client uses only its configured
    /// endpoints. This includes the members that other processes have saved since.
    pub fn connect_members(&self, own: &Members) -> Vec<Arc<NamedChannel>> {
        let mut names = own.endpoints.clone();
        if let Some(saved) = self.saved.as_ref().and_then(SavedMembers::load)
            && saved.cluster_id == own.cluster_id
        {
            names.extend(saved.endpoints.into_iter().filter(|name| !own.endpoints.contains(name)));
        }
        names.iter().filter_map(|name| self.connect(name, None)).collect()
    }

    /// All endpoints, starting with the one that last answered.
    pub fn endpoints(&self) -> EndpointOrder {
        let current = self.current.lock();
        let mut endpoints = EndpointOrder::from(&*current.endpoints);
        match endpoints.iter().position(|endpoint| endpoint.name == current.preferred.name) {
            Some(first) => endpoints.rotate_left(first),
            // The client reaches this node at another address than the one in the member list.
            None => endpoints.insert(0, current.preferred.clone()),
        }
        endpoints
    }

    pub fn preferred(&self) -> String {
        self.current.lock().preferred.name.clone()
    }

    pub fn prefer(&self, endpoint: &Arc<NamedChannel>) {
        self.current.lock().preferred.clone_from(endpoint);
    }

    /// Returns true if the client can switch to another endpoint: several are configured, or it can
    /// discover members.
    pub fn has_choice(&self) -> bool {
        self.connect.is_some() || self.configured.len() > 1
    }

    /// Whether the endpoint is the Unix socket of `portwarden up`, which chooses the node itself.
    pub fn is_socket(&self) -> bool {
        self.configured[0].name.starts_with(UNIX_SCHEME)
    }

    /// Returns true if the member list is due for a refresh. Only one caller per interval gets
    /// true, and that caller must request the list.
    pub fn is_due(&self) -> bool {
        let mut current = self.current.lock();
        let uses_members = self.connect.is_some() && !self.is_socket();
        let due = uses_members && current.refreshed.elapsed() >= self.refresh_members_every;
        if due {
            current.refreshed = Instant::now();
        }
        due
    }

    /// Uses the members in a response from now on. Returns false if they belong to an unrelated
    /// cluster.
    ///
    /// A node that has not joined its cluster yet can lack the members or the id. Its response is
    /// ignored, and so is that of a socket, which selects the cluster itself.
    pub fn set_members(&self, from: &Arc<NamedChannel>, response: ListMembersResponse) -> bool {
        if response.cluster_id.is_empty() || response.members.is_empty() || self.is_socket() {
            return true;
        }

        let names = response.members.into_iter().map(|member| member.endpoint);
        let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
        let members = Members { cluster_id: response.cluster_id, endpoints: names };
        let is_accepted = self.affinity.accept(&members);
        if is_accepted && self.connect.is_some() {
            self.update_list(from, members);
        }
        is_accepted
    }

    /// Puts the members into the list, and saves them. Endpoints that remain keep their
    /// connections.
    fn update_list(&self, from: &Arc<NamedChannel>, members: Members) {
        let mut current = self.current.lock();
        if members.endpoints.is_empty() || members == current.members {
            return;
        }

        // The members come first, and then the configured endpoints that are not among them.
        let endpoint = |name: &String| {
            let mut existing = current.endpoints.iter().chain(&self.configured).chain([from]);
            let existing = existing.find(|endpoint| endpoint.name == *name).cloned();
            existing.or_else(|| self.connect(name, None))
        };
        let mut endpoints: Vec<_> = members.endpoints.iter().filter_map(endpoint).collect();
        let others = self.configured.iter();
        let others = others.filter(|endpoint| !members.endpoints.contains(&endpoint.name));
        endpoints.extend(others.cloned());

        current.endpoints = endpoints;
        current.members = members.clone();
        drop(current);

        if let Some(saved) = self.saved.clone() {
            spawn_blocking(move || saved.save(&members));
        }
    }

    /// Returns the members that an earlier run of this client has saved, without those in the list,
    /// and the id of their cluster.
    pub fn saved_members(&self) -> Option<(String, Vec<Arc<NamedChannel>>)> {
        let saved = self.saved.as_ref()?.load()?;
        let known = self.endpoints();
        let is_new = |name: &&String| known.iter().all(|endpoint| endpoint.name != **name);
        let endpoints = saved.endpoints.iter().filter(is_new);
        let endpoints = endpoints.filter_map(|name| self.connect(name, None));
        let endpoints = endpoints.take(CANDIDATES_MAX).collect();
        Some((saved.cluster_id, endpoints))
    }

    /// Returns an endpoint for each address of a configured host name that has several. The
    /// endpoint of the name itself connects only to the first address that accepts a connection.
    pub async fn addresses(&self) -> Vec<Arc<NamedChannel>> {
        let resolved = self.configured.iter().map(async |endpoint| {
            let name = endpoint.name.as_str();
            if name.parse::<SocketAddr>().is_ok() {
                return Vec::new();
            }
            let found = resolve(name.into()).await.unwrap_or_default();
            if found.len() <= 1 {
                return Vec::new();
            }
            let usable = found.iter().take(CANDIDATES_MAX);
            usable.filter_map(|address| self.connect(name, Some(*address))).collect()
        });
        join_all(resolved).await.concat()
    }
}

#[cfg(test)]
mod tests {
    use portwarden_proto::v1::Member;

    use super::*;
    use crate::Client;

    const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

    fn connect(name: &str, _: Option<SocketAddr>) -> Result<Connection> {
        Ok(Connection::Fixed(Client::endpoint(name)?.connect_lazy()))
    }

    fn endpoints(configured: &[&str], connects: bool) -> Endpoints {
        let channel = |name: &&str| (name.to_string(), connect(name, None).unwrap());
        let connect = connects.then(|| Box::new(connect) as Connect);
        Endpoints::new(
            configured.iter().map(channel).collect(),
            connect,
            REFRESH_INTERVAL,
            None,
            None,
            Arc::default(),
        )
    }

    fn names(endpoints: &Endpoints) -> Vec<String> {
        endpoints.endpoints().iter().map(|endpoint| endpoint.name.clone()).collect()
    }

    fn response(members: &[&str]) -> ListMembersResponse {
        let member = |name: &&str| Member { endpoint: name.to_string(), ..Member::default() };
        ListMembersResponse {
            members: members.iter().map(member).collect(),
            cluster_id: "c".into(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn members_precede_configured_endpoints() {
        let endpoints = endpoints(&["a:1", "b:1"], true);
        assert_eq!(names(&endpoints), ["a:1", "b:1"]);
        let b = endpoints.endpoints()[1].clone();
        endpoints.prefer(&b);
        assert_eq!(names(&endpoints), ["b:1", "a:1"]);

        endpoints.set_members(&b, response(&["b:1", "c:1"]));
        assert_eq!(names(&endpoints), ["b:1", "c:1", "a:1"]);
        endpoints.set_members(&b, response(&["d:1"]));
        assert_eq!(
            names(&endpoints),
            ["b:1", "d:1", "a:1"],
            "the endpoint that last answered stays first"
        );
        endpoints.set_members(&b, response(&[]));
        assert_eq!(names(&endpoints).len(), 3, "an empty member list is ignored");
    }

    /// The client reaches the node through a forwarded port, so its endpoint is not in the list.
    #[tokio::test(start_paused = true)]
    async fn endpoint_that_answered_stays_first_although_it_is_no_member() {
        let endpoints = endpoints(&["a:1"], true);
        let forwarded =
            NamedChannel::new("f:1".into(), connect("f:1", None).unwrap(), None, Arc::default());
        endpoints.prefer(&forwarded);
        endpoints.set_members(&forwarded, response(&["b:1"]));
        assert_eq!(names(&endpoints), ["f:1", "b:1", "a:1"]);
        endpoints.prefer(&endpoints.endpoints()[1]);
        assert_eq!(names(&endpoints), ["b:1", "a:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn members_of_another_cluster_are_ignored() {
        let endpoints = endpoints(&["a:1"], true);
        let a = endpoints.endpoints()[0].clone();
        let set = |cluster: &str, members: &[&str]| {
            let response = ListMembersResponse { cluster_id: cluster.into(), ..response(members) };
            endpoints.set_members(&a, response)
        };

        assert!(set("not-bootstrapped", &[]) && set("c", &["a:1", "b:1"]));
        assert!(!set("other", &["x:1"]));
        set("", &["x:1"]);
        assert_eq!(names(&endpoints), ["a:1", "b:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_caller_per_interval_refreshes_members() {
        let found = endpoints(&["a:1"], true);
        assert!(!found.is_due());
        tokio::time::advance(REFRESH_INTERVAL).await;
        assert!(found.is_due());
        assert!(!found.is_due());
        let (fixed, socket) = (endpoints(&["a:1"], false), endpoints(&["unix:/a"], true));
        tokio::time::advance(REFRESH_INTERVAL).await;
        assert!(!fixed.is_due() && !fixed.has_choice());
        assert!(!socket.is_due());
    }
}
