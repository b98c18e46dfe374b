//! Finds the machines on which a new job can start.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use portwarden_client::Client;
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;
use tokio::time::timeout;
use tracing::warn;

use crate::error::{JobError, Result};
use crate::order::{Action, Sender};
use crate::outages::excluding;
use crate::store::Store;
use crate::submission::Spec;

const PROBES_AT_ONCE: usize = 16;
/// The TTL of the lease for a dry run, which expires if the command is killed.
const DRY_RUN_TTL: Duration = Duration::from_secs(60);
/// An array counts as waiting if this many of its jobs cannot start together. An account can have no larger gang.
const TRIAL_JOBS: usize = 16;

/// A job, and the workers on other machines that its claim accepts.
pub struct Plan {
    pub spec: Spec,
    pub remote: Vec<v1::Worker>,
}

impl Plan {
    /// Divides the workers into local and remote ones. `here` is the identity of this machine.
    pub async fn new(
        client: &Client,
        mut spec: Spec,
        here: &v1::Identity,
        anywhere: bool,
    ) -> Result<Plan> {
        let list = |selector| {
            client.worker_list(v1::ListWorkersRequest { selector, ..Default::default() })
        };
        let mut remote = match spec.claim.placement.clone() {
            Some(Placement::Worker(it)) => {
                Vec::from_iter(client.worker_get(&it, None).await?.worker)
            }
            Some(Placement::Select(selection)) => list(selection.selector).await?.items,
            None => list(String::new()).await?.items,
        };
        remote.retain(|worker| spec.claim.gpus.is_none() || !worker.gpus.is_empty());
        // A worker without an agent has no identity. It counts as this machine if the user has selected it.
        let local = remote.extract_if(.., |worker| {
            let there = worker.spec.as_ref().and_then(|spec| spec.identity.as_ref());
            worker.name == spec.origin || there.map_or(!anywhere, |it| it.is_same_namespace(here))
        });
        spec.local = local.map(|worker| worker.name).chain([spec.origin.clone()]).collect();
        Ok(Plan { spec, remote })
    }

    /// Probes the other machines, and warns of the unusable ones. It is an error if the job can never start.
    ///
    /// A machine that does not respond within `limit` may only be slow, so the job can still be placed there.
    pub async fn check(&mut self, client: &Client, store: &Store, limit: Duration) -> Result {
        for lost in self.remote.extract_if(.., |it| it.phase() == v1::WorkerPhase::Lost) {
            warn!("cannot use {} until its agent reports again", lost.name);
        }
        if !self.remote.is_empty() {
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
                        warn!("{worker} may be unusable: no response to ssh within {limit:?}")
                    }
                }
            }
        }
        let mut request = v1::AllocateRequest { dry_run: true, ..self.request()? };
        request.wait_lease = client.lease_grant(DRY_RUN_TTL).await?.lease.unwrap_or_default().id;
        let tried = client.submit(request.clone()).await;
        client.lease_revoke(request.wait_lease).await?;
        tried?;
        Ok(())
    }

    pub fn avoid(&mut self, worker: &str, why: &str) {
        warn!("cannot use {worker}: {why}");
        self.spec.unusable.insert(worker.into(), why.into());
    }

    /// Returns the request of the job with the longest name, without the unusable workers.
    pub fn request(&self) -> Result<v1::AllocateRequest> {
        let placement = excluding(&self.spec.claim, self.spec.unusable.keys());
        let unusable = JobError::Conflict("the worker is not this machine, and is unusable".into());
        let mut request = self.spec.request(self.spec.indexes().pop().unwrap_or_default());
        request.claims[0].placement = Some(placement.ok_or(unusable)?);
        Ok(request)
    }

    /// Returns the hint of [`free_elsewhere`] if some jobs would have to wait now.
    pub async fn hint(&self, client: &Client) -> Option<String> {
        let first = self.spec.indexes().into_iter().take(TRIAL_JOBS);
        let claims = first.flat_map(|index| self.spec.request(index).claims).collect();
        client.allocate_dry_run(claims).await.err()?;
        free_elsewhere(client, &self.spec.claim).await
    }
}

/// Returns a hint if a claim for the GPUs of one worker would be granted on another one.
pub async fn free_elsewhere(client: &Client, claim: &v1::Claim) -> Option<String> {
    let v1::Claim { placement: Some(Placement::Worker(own)), gpus: Some(_), .. } = claim else {
        return None;
    };
    let placement = excluding(&v1::Claim::default(), [own].into_iter());
    let trial = v1::Claim { name: client.new_uid(), placement, ..claim.clone() };
    let other = client.allocate_dry_run(vec![trial]).await.ok()?.allocations.pop()?.worker;
    Some(format!("{other} has free GPUs; with --anywhere, jobs also start on other machines"))
}
