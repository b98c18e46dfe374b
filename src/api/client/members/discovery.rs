//! Finds an endpoint that answers, and the members of the cluster.
//!
//! The client asks its endpoints for the member list, which every node returns locally, also
//! without a leader. It asks the next endpoint as soon as one fails, or has not answered after
//! [`HEDGE_DELAY`]. The first response wins. A node that accepts connections and never answers
//! therefore costs a call little time, and a non-idempotent request never goes to it.
//!
//! There are further candidates if no known endpoint answers:
//!
//! - The members that an earlier run has saved. They count only if they belong to the same cluster.
//! - All addresses of a DNS name. The connection to the name itself uses the first address that
//!   accepts it, also if the node there never answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, select_ok};
use futures::stream::{FuturesUnordered, StreamExt as _};
use portwarden_proto::methods;
use portwarden_proto::v1::ListMembersRequest;
use tokio::time::{Instant, timeout};

use super::affinity::OTHER_CLUSTER;
use super::endpoints::NamedChannel;
use crate::Client;
use crate::error::AttemptError;
use crate::error::endpoint_error::Cause;

/// After this time without a response, the client also asks the next endpoint.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// Time limit for all known endpoints. Then the client asks again, because one that refused the
/// connection may have started.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for saved members and for the addresses of a name. They may not exist any more, and
/// should not delay the error of a command whose endpoints all refuse the connection.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(500);

/// An endpoint that has answered, or the name of one that has not, with the reason.
type Asked = Result<Arc<NamedChannel>, (String, Cause)>;

impl Client {
    /// Returns the first endpoint that answers. Asks the next one when one fails, or after
    /// `hedge_delay`. Returns the error of each endpoint if there is none before the deadline.
    pub(crate) async fn first_to_answer(
        &self,
        endpoints: &[Arc<NamedChannel>],
        hedge_delay: Duration,
        deadline: Instant,
    ) -> Result<Arc<NamedChannel>, BTreeMap<String, Cause>> {
        let deadline = deadline.min(Instant::now() + ROUND_TIMEOUT);
        let known = endpoints.iter().map(|endpoint| self.ask(endpoint.clone(), None, deadline));
        let mut next = known.map(FutureExt::boxed).chain([self.ask_saved_members().boxed()]);
        let mut addresses = Some(self.ask_addresses().boxed());

        let mut asked = FuturesUnordered::<BoxFuture<'_, Asked>>::new();
        let mut errors = BTreeMap::new();
        loop {
            asked.extend(next.next());
            match timeout(hedge_delay, asked.next()).await {
                Ok(Some(Ok(found))) => return Ok(found),
                Ok(Some(Err((name, why)))) => {
                    errors.insert(name, why);
                }
                Ok(None) => break,
                // No endpoint has responded in time. One may be a DNS name whose first address
                // hangs, so its other addresses are tried too.
                Err(_) => asked.extend(addresses.take()),
            }
        }

        errors.retain(|name, _| endpoints.iter().any(|endpoint| endpoint.name == *name));
        Err(errors)
    }

    /// Asks one endpoint for the members of the cluster, and uses them from then on. With a
    /// `cluster_id`, only a member of this cluster or of its successor counts.
    async fn ask(
        &self,
        endpoint: Arc<NamedChannel>,
        cluster_id: Option<&str>,
        deadline: Instant,
    ) -> Asked {
        let request = ListMembersRequest { endpoints_only: true };
        let time_limit = deadline.saturating_duration_since(Instant::now());
        let counts =
            |found: &str| cluster_id.is_none_or(|id| endpoint.affinity.continues(found, id));

        let why = match self.call_once(methods::MEMBERS, &endpoint, &request, time_limit).await {
            Ok(response) if counts(&response.cluster_id) => {
                if self.endpoint_list().set_members(&endpoint, response) {
                    return Ok(endpoint);
                }
                Cause::OtherCluster(OTHER_CLUSTER.into())
            }
            // The node has responded, if only with a refusal, so it is alive. The caller's own
            // request will return the reason.
            Err(_) if cluster_id.is_none() && endpoint.answered().is_some() => return Ok(endpoint),
            Ok(_) => Cause::OtherCluster(OTHER_CLUSTER.into()),
            Err(AttemptError::Refused(refused)) => refused.status.message().into(),
            Err(AttemptError::NotDone { why, .. } | AttemptError::Uncertain { why }) => why,
        };
        Err((endpoint.name.clone(), why))
    }

    /// Asks the members that an earlier run of this client has saved.
    async fn ask_saved_members(&self) -> Asked {
        let (cluster_id, members) = self.endpoint_list().saved_members().unwrap_or_default();
        self.ask_all(members, Some(&cluster_id)).await
    }

    /// Asks each address of the configured names that have several.
    async fn ask_addresses(&self) -> Asked {
        let list = self.endpoint_list();
        let resolved = timeout(OTHERS_TIMEOUT, list.addresses()).await;
        self.ask_all(resolved.unwrap_or_default(), None).await
    }

    async fn ask_all(&self, all: Vec<Arc<NamedChannel>>, cluster_id: Option<&str>) -> Asked {
        if all.is_empty() {
            return Err((String::new(), "there is no endpoint to ask".into()));
        }
        let deadline = Instant::now() + OTHERS_TIMEOUT;
        let asked = all.into_iter().map(|one| self.ask(one, cluster_id, deadline).boxed());
        select_ok(asked).await.map(|(found, _)| found)
    }
}

/// Refreshes the member list from this endpoint. After a failure the client tries again at the next
/// interval.
pub(crate) async fn refresh_members(client: Client, endpoint: Arc<NamedChannel>) {
    let deadline = Instant::now() + client.shared.attempt_timeout;
    if let Err((endpoint, why)) = client.ask(endpoint, None, deadline).await {
        tracing::debug!(endpoint, %why, "cannot refresh the member list");
    }
}
