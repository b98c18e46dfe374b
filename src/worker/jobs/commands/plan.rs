//! Finds the machines on which a new job can start.

use std::env;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;
use portwarden_run::{SUMMARY_TARGET, host};
use tokio::time::timeout;
use tracing::{info, warn};

use super::standbys::NO_STANDBY;
use crate::cluster::Cluster;
use crate::error::{JobError, Result};
use crate::runner::logout::{LOGOUT_KILLS, logout_kills};
use crate::runner::order::{Action, Sender};
use crate::scheduler::avoidance::excluding;
use crate::scheduler::service::{Service, resume};
use crate::spec::Spec;
use crate::spec::context::{SUBMISSION_VARIABLE, confinement};
use crate::spec::failover::{DirectoryId, DirectoryIds, Failover, Location};
use crate::spec::requirements;
use crate::store::Store;
use crate::store::host::is_on_machine;
use crate::store::submission::Submission;

const PROBES_AT_ONCE: usize = 16;
/// The TTL of the lease for a dry run, which expires if the command is killed.
const DRY_RUN_TTL: Duration = Duration::from_secs(60);
/// An array counts as waiting if this many of its jobs cannot start together. An account can have
/// no larger gang.
const TRIAL_JOBS: usize = 16;

/// A job, and the workers on other machines that its claim accepts.
pub struct Plan {
    pub spec: Spec,
    pub remote: Vec<v1::Worker>,
    /// The number of workers that the claim accepts, including the local and the unusable ones.
    accepted: usize,
}

impl Plan {
    /// Completes the settings with those of this process, and divides the workers into local and
    /// remote ones.
    pub async fn new(client: &Client, mut spec: Spec, anywhere: bool) -> Result<Plan> {
        spec.directory = env::current_dir()?;
        spec.required_paths = requirements::of_program(&spec.job.command[0]);
        spec.submitted_at_ms = wall_clock_ms();
        spec.cluster = Cluster::of(client).await?;
        spec.confinement = confinement(&spec.cluster)?;

        let here = host().identity()?;
        let list = |selector| {
            client.worker_list(v1::ListWorkersRequest { selector, ..Default::default() })
        };
        let mut remote = match spec.claim().placement.clone() {
            Some(Placement::Worker(name)) => {
                Vec::from_iter(client.worker_get(&name, None).await?.worker)
            }
            Some(Placement::Select(selection)) => list(selection.selector).await?.items,
            None => list(String::new()).await?.items,
        };
        remote.retain(|worker| spec.claim().gpus.is_none() || !worker.gpus.is_empty());
        let accepted = remote.len();

        // A worker without an agent has no identity. It counts as this machine if the user has
        // selected it.
        let local = remote.extract_if(.., |worker| {
            worker.name == spec.origin || is_on_machine(worker, &here).unwrap_or(!anywhere)
        });
        spec.local = local.map(|worker| worker.name).chain([spec.origin.clone()]).collect();
        Ok(Plan { spec, remote, accepted })
    }

    /// Probes the other machines, and warns of the unusable ones. It is an error if the job can
    /// never start.
    ///
    /// A machine that does not respond within `limit` may only be slow, so the job can still be
    /// placed there.
    pub async fn check(&mut self, client: &Client, store: &Store, limit: Duration) -> Result {
        for lost in self.remote.extract_if(.., |worker| worker.phase() == v1::WorkerPhase::Lost) {
            warn!("cannot use {} until its agent reports again", lost.name);
        }

        let mut directory_ids = DirectoryIds::new();
        if !self.remote.is_empty() {
            // This request has neither a priority nor a time limit, for which the cluster could
            // also deny it.
            if let Err(error) = client.allocate_dry_run(vec![self.spec.claim().clone()]).await
                && error.is_denied()
            {
                return Err(JobError::OnlyThisMachine(error));
            }

            let (_guard, draft) = store.draft(&self.spec)?;
            let probe = async |worker: v1::Worker| {
                (
                    timeout(limit, Sender::new(&draft, &worker).send(Action::Probe)).await,
                    worker.name,
                )
            };

            let mut probes = stream::iter(self.remote.clone()).map(probe).buffered(PROBES_AT_ONCE);
            while let Some((probed, worker)) = probes.next().await {
                match probed {
                    Ok(Ok(())) => {}
                    Ok(Err(why)) => self.avoid(&worker, &why.to_string()),
                    Err(_) => {
                        info!(target: SUMMARY_TARGET, "the check of {worker} takes over {limit:?}; \
                                                       the job may still start there")
                    }
                }
            }
            directory_ids = draft.directory_ids()?;
        }

        let placement = self.placement()?;
        // The real request of a `run` follows at once. Unlike a dry run, it can use a hold or the
        // name of a killed `run`.
        if self.spec.is_attached {
            return Ok(());
        }

        // The last job has the longest name.
        let last = self.spec.indexes().pop().unwrap_or_default();
        let claim = v1::Claim { placement: Some(placement), ..self.spec.claim_of(last) };
        let mut request =
            v1::AllocateRequest { dry_run: true, ..self.spec.job.grant.request(claim) };
        let lease = client.lease_grant(DRY_RUN_TTL).await?.lease.unwrap_or_default();
        request.wait_lease = lease.id;
        let tried = client.submit(request.clone()).await;
        client.lease_revoke(request.wait_lease).await?;
        tried?;

        let mut endpoints = Vec::new();
        if self.spec.connection.has_seed_endpoints() {
            let members = client.member_endpoints().await?.into_iter();
            endpoints.extend(
                members.map(|member| member.endpoint).filter(|endpoint| !endpoint.is_empty()),
            );
        }
        self.spec.failover = Failover { caller: lease.owner, directory_ids, endpoints };

        if !self.remote.is_empty() && self.spec.probed_workers().next().is_none() {
            warn!("{NO_STANDBY}");
        }
        Ok(())
    }

    pub fn avoid(&mut self, worker: &str, why: &str) {
        warn!("cannot use {worker}: {why}");
        self.spec.unusable.insert(worker.into(), why.into());
    }

    pub(crate) fn can_use(&self, worker: &str) -> bool {
        self.remote.iter().any(|remote| remote.name == worker)
            && !self.spec.unusable.contains_key(worker)
    }

    /// The placement of the claim, without the unusable workers.
    pub(crate) fn placement(&self) -> Result<Placement> {
        // The cluster would refuse such a gang too, but for a lack of workers.
        let nodes = self.spec.nodes().unwrap_or(0) as usize;
        let usable = self.accepted.saturating_sub(self.spec.unusable.len());
        if usable < nodes && nodes <= self.accepted {
            let unusable = self.spec.unusable.keys().join(", ");
            return Err(JobError::TooFewMachines { nodes, usable, unusable });
        }

        let unusable =
            || JobError::Conflict("the worker is not this machine, and is unusable".into());
        let workers = self.spec.unusable.keys().map(String::as_str);
        excluding(self.spec.claim().placement.as_ref(), workers).ok_or_else(unusable)
    }

    /// Stores the jobs, and starts their scheduler. It is an error if they would have none.
    pub fn submit(self, store: &Store, account: &str) -> Result<Submission> {
        let mut spec = self.spec;
        let here = Location { worker: spec.origin.clone(), connection: spec.connection.clone() };
        let parent = env::var(SUBMISSION_VARIABLE).ok().and_then(|id| store.open(&id));
        // The job of a job is stored even while the scheduler is down, because nobody could repeat
        // the command.
        let needs_scheduler = parent.is_none();
        if let Some(Submission { spec: parent, .. }) = parent
            && parent.connection.elsewhere() == spec.connection.elsewhere()
        {
            spec.failover
                .directory_ids
                .insert(here.worker.clone(), DirectoryId::of(&spec.directory)?);

            let Spec { origin, local, connection, confinement, .. } = parent;
            spec = Spec { origin, local, connection, confinement, ..spec };
        }

        if needs_scheduler {
            Service::of(store, &spec)
                .check(account)
                .map_err(|why| JobError::Conflict(why.to_string()))?;
        }
        let added = store.add(&spec)?;
        if let Err(error) = store.notify() {
            warn!("the jobs start with a delay: {error}");
        }
        resume(store, std::slice::from_ref(&added), &here, account);

        if logout_kills(account) {
            warn!("{LOGOUT_KILLS}");
        }
        Ok(added)
    }

    /// Returns the hint of [`free_elsewhere`] if some jobs would have to wait now.
    pub async fn hint(&self, client: &Client) -> Option<String> {
        let first = self.spec.indexes().into_iter().take(TRIAL_JOBS);
        let claims = first.flat_map(|index| self.spec.request(index).claims).collect();
        client.allocate_dry_run(claims).await.err()?;
        free_elsewhere(client, self.spec.claim()).await
    }
}

/// Returns a hint if a claim for the GPUs of one worker would be granted on another one.
pub async fn free_elsewhere(client: &Client, claim: &v1::Claim) -> Option<String> {
    let v1::Claim { placement: Some(Placement::Worker(own)), gpus: Some(_), .. } = claim else {
        return None;
    };
    let placement = excluding(None, [own.as_str()]);
    let trial = v1::Claim { name: client.new_uid(), placement, ..claim.clone() };
    let other = client.allocate_dry_run(vec![trial]).await.ok()?.allocations.pop()?.worker;
    Some(format!("{other} has free GPUs; with --anywhere, jobs also start on other machines"))
}
