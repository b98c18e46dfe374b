//! The connections and the memory of a scheduler process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use portwarden_client::{Client, ClientError, Holding, Keeper};
use portwarden_probes::wall_clock_ms;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

use super::backlog::{Backlog, Needs, SuspensionCause};
use super::round::{Observed, StoreHealth};
use super::service::Service;
use crate::cluster::Cluster;
use crate::error::{JobError, Result};
use crate::runner::order::{Action, Courier};

/// The longest time between two rounds. The end of a job causes no event after its record is
/// written.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A dead scheduler loses its requests and its submissions after this time, or after a shorter
/// `--lease-ttl`.
const LEASE_TTL: Duration = Duration::from_secs(30);

pub(super) struct Scheduler {
    pub service: Service,
    pub client: Client,
    pub keeper: Keeper,
    pub prefix: String,
    pub courier: Courier,
    pub observed: Observed,
    /// The cluster that the client has reached at the last audit.
    pub cluster: Option<Cluster>,
    /// The name of this client in the cluster.
    pub caller: String,
    /// The leases that this process renews: its own, and those of the requests.
    pub leases: BTreeMap<u64, Holding>,
    /// Times the absence of the state directory, to tell a deletion from a remount.
    pub store_missing_since: Option<Instant>,
    /// The ids of the submissions that this scheduler can never serve.
    pub foreign: BTreeSet<String>,
    /// The workers on which a probe or a start has ever succeeded.
    pub reached: BTreeMap<Needs, BTreeSet<String>>,
    pub orders: JoinSet<Sent>,
    pub audit_at: Instant,
    /// The time at which the files of the idle submissions are read again.
    pub refresh_at: Instant,
    /// The time at which the results of the dry runs expire.
    pub dry_runs_at: Instant,
    last_error: String,
}

/// An order that is no longer in flight.
pub(super) struct Sent {
    pub id: String,
    pub worker: String,
    pub action: Action,
    pub error: Option<String>,
}

pub(super) fn lease_ttl(backlog: &Backlog) -> Duration {
    LEASE_TTL.min(backlog.submission.spec.job.grant.lease_ttl)
}

impl Scheduler {
    pub fn new(service: Service, client: Client, prefix: String, courier: Courier) -> Scheduler {
        let now = Instant::now();
        Scheduler {
            keeper: Keeper::start(client.clone()),
            service,
            client,
            prefix,
            courier,
            observed: Observed {
                store: StoreHealth::Suspect,
                ..Observed::at(now, wall_clock_ms())
            },
            cluster: None,
            caller: String::new(),
            leases: BTreeMap::new(),
            store_missing_since: None,
            foreign: BTreeSet::new(),
            reached: BTreeMap::new(),
            orders: JoinSet::new(),
            audit_at: now,
            refresh_at: now,
            dry_runs_at: now,
            last_error: String::new(),
        }
    }

    pub fn is_of_cluster(&self, backlog: &Backlog) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| backlog.submission.spec.belongs_to(cluster))
    }

    /// Creates a lease, and renews it from now on. Each request needs one, so no request reaches
    /// another cluster that has appeared at the same address.
    pub async fn grant_lease(&mut self, ttl: Duration) -> Result<u64> {
        let cluster = Cluster::of(&self.client).await?;
        if self.cluster.as_ref().is_none_or(|known| known.id != cluster.id) {
            return Err(JobError::Conflict(format!("the endpoints now belong to {cluster}")));
        }

        let lease = self.client.lease_grant(ttl).await?.lease.unwrap_or_default();
        self.leases.insert(lease.id, self.keeper.keep(&lease));
        self.caller = lease.owner;
        Ok(lease.id)
    }

    /// Suspends a submission after an error of its own, so that the others continue. Any other
    /// error is returned, and ends the round.
    pub fn suspend(&mut self, backlog: &mut Backlog, error: JobError) -> Result {
        let cause = match error {
            JobError::Store(_) => SuspensionCause::Disk,
            JobError::Cluster(ClientError::Refused(_)) => SuspensionCause::Refusal,
            _ => return Err(error),
        };

        if cause == SuspensionCause::Disk {
            self.observed.store.mark_suspect();
        }
        backlog.suspend(cause, Instant::now());
        self.report(&error);
        Ok(())
    }

    /// Logs an error, unless it repeats the last one.
    pub fn report(&mut self, error: &JobError) {
        let error = error.to_string();
        if error != self.last_error {
            warn!(error, "cannot schedule some jobs; retrying");
            self.last_error = error;
        }
    }
}
