//! Observes whether this scheduler may serve a submission, and whether it could start its jobs.
//!
//! A standby is *feasible* if the jobs fit on the ready workers on which its own probes have
//! succeeded.

use itertools::Itertools as _;
use portwarden_client::ClientError;
use portwarden_client::error_keys as keys;
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::{ms, v1};

use super::avoidance::{Places, excluding};
use super::backlog::Backlog;
use super::election::{Candidate, LeaseCache, Precedence};
use super::round::StoreHealth;
use super::state::{Scheduler, lease_ttl};
use super::window::Shape;
use crate::error::Result;
use crate::spec::Spec;
use crate::spec::queue_settings::QueueSettings;

/// The results of a round's lookups, which many submissions share.
#[derive(Default)]
pub(super) struct Lookups {
    leases: LeaseCache,
    reach: Vec<(Option<Placement>, Reach)>,
    fits: Vec<(Shape, bool)>,
}

/// The workers of a placement that the cluster grants to a standby.
#[derive(Clone)]
struct Reach {
    precedence: Precedence,
    workers: Vec<v1::Worker>,
}

impl Scheduler {
    /// Checks the elected scheduler of a submission, and returns this one if it may serve it.
    pub async fn assess(
        &mut self,
        backlog: &mut Backlog,
        lookups: &mut Lookups,
    ) -> Result<Option<Candidate>> {
        if self.observed.store == StoreHealth::Lost {
            return Ok(None);
        }

        let spec = &backlog.submission.spec;
        let lease = if self.is_of_cluster(backlog) { self.observed.lease } else { None };
        let is_new = backlog.election.number == 0;

        let (lease, worker) = match (lease, &self.service.standby) {
            (None, None) => return Ok(None),
            (Some(lease), None) => {
                backlog.is_vacant =
                    !lookups.leases.has_live_incumbent(&self.client, &backlog.election).await?;
                let (precedence, worker) = (Precedence::Origin, spec.origin.clone());
                return Ok(Some(Candidate { lease, precedence, worker, is_feasible: true }));
            }
            (Some(lease), Some(standby)) if spec.failover.caller == self.caller => {
                (lease, standby.worker.clone())
            }
            _ => {
                self.foreign.insert(backlog.submission.id());
                return Ok(None);
            }
        };

        // The scheduler of the submitting machine may still be starting.
        let age_ms = self.observed.now_ms.abs_diff(spec.submitted_at_ms);
        backlog.is_vacant = if is_new {
            age_ms > ms(lease_ttl(backlog))
        } else {
            !lookups.leases.has_live_incumbent(&self.client, &backlog.election).await?
        };

        let incumbent = backlog.election.incumbent.as_ref();
        if !backlog.is_vacant
            && incumbent.is_none_or(|other| other.precedence == Precedence::Origin)
        {
            backlog.standby.has_had_turn = false;
            return Ok(None);
        }
        self.assess_standby(backlog, lease, worker, lookups).await
    }

    /// Assesses this scheduler for a submission that its own machine no longer serves.
    async fn assess_standby(
        &self,
        backlog: &mut Backlog,
        lease: u64,
        worker: String,
        lookups: &mut Lookups,
    ) -> Result<Option<Candidate>> {
        let submission = &backlog.submission;
        let (spec, claim) = (&submission.spec, submission.spec.claim());
        let Reach { precedence, workers } = self.find_reach(claim, &worker, lookups).await?;
        let ready = workers
            .iter()
            .filter(|allowed| allowed.phase() == v1::WorkerPhase::Ready)
            .filter(|allowed| claim.gpus.is_none() || !allowed.gpus.is_empty())
            .map(|allowed| allowed.name.clone())
            .collect_vec();

        let is_confined = precedence == Precedence::Confined;
        if is_confined
            && (ready.is_empty()
                || spec.nodes().is_some()
                || !submission.has_proven_directory(&worker)?)
        {
            return Ok(None);
        }
        if backlog.candidate().is_none() {
            backlog.standby.proven = submission.directory_ids()?.into_keys().collect();
        }

        let needs = backlog.needs();
        let (reached, outages) = (self.reached.get(&needs), self.observed.outages.get(&needs));
        let (usable, doubtful): (Vec<_>, Vec<_>) = ready.into_iter().partition(|name| {
            reached.is_some_and(|reached| reached.contains(name))
                && outages.is_none_or(|outages| !outages.contains_key(name))
        });
        backlog.standby.doubtful = doubtful;

        let placement = if is_confined {
            Some(Placement::Worker(worker.clone()))
        } else {
            let others = workers.iter().filter(|other| !usable.contains(&other.name));
            excluding(claim.placement.as_ref(), others.map(|other| other.name.as_str()))
        };
        let is_feasible = usable.len() >= spec.nodes().unwrap_or(1) as usize
            && self.can_ever_fit(spec, placement, lease, lookups).await?;
        Ok(Some(Candidate { lease, precedence, worker, is_feasible }))
    }

    async fn find_reach(
        &self,
        claim: &v1::Claim,
        own: &str,
        lookups: &mut Lookups,
    ) -> Result<Reach> {
        if let Some((_, reach)) = lookups.reach.iter().find(|(known, _)| *known == claim.placement)
        {
            return Ok(reach.clone());
        }

        let (named, selector) = match &claim.placement {
            Some(Placement::Worker(name)) => (Some(name.as_str()), String::new()),
            Some(Placement::Select(selection)) => (None, selection.selector.clone()),
            None => (None, String::new()),
        };
        let precedence = if named == Some(own) {
            Precedence::Local
        } else {
            match self.client.allocate_dry_run(vec![claim.clone()]).await {
                Err(error) if error.is_denied() => Precedence::Confined,
                Ok(_) | Err(ClientError::Refused(_)) => Precedence::Remote,
                Err(error) => return Err(error.into()),
            }
        };

        let request = v1::ListWorkersRequest { selector, ..Default::default() };
        let mut workers = self.client.worker_list(request).await?.items;
        workers.retain(|worker| {
            named.is_none_or(|name| worker.name == name)
                && (precedence != Precedence::Confined || worker.name == own)
        });

        let reach = Reach { precedence, workers };
        lookups.reach.push((claim.placement.clone(), reach.clone()));
        Ok(reach)
    }

    /// Whether a job would fit in a placement if nothing else ran there. A refusal for another
    /// reason, such as the quota, applies to all schedulers alike.
    async fn can_ever_fit(
        &self,
        spec: &Spec,
        placement: Option<Placement>,
        wait_lease: u64,
        lookups: &mut Lookups,
    ) -> Result<bool> {
        let grant = &spec.job.grant;
        let places = Places { placement: placement.clone(), exclude: Vec::new() };
        let shape = Shape::of(grant, QueueSettings::of_grant(grant), &places);
        if let Some((_, fits)) = lookups.fits.iter().find(|(known, _)| *known == shape) {
            return Ok(*fits);
        }

        let claim = v1::Claim { name: self.client.new_uid(), placement, ..spec.claim().clone() };
        let trial = v1::AllocateRequest { dry_run: true, wait_lease, ..grant.request(claim) };
        let fits = match self.client.submit(trial).await {
            Ok(_) => true,
            Err(ClientError::Refused(why)) => why.fact(keys::NEVER_FITS).is_none(),
            Err(error) => return Err(error.into()),
        };

        lookups.fits.push((shape, fits));
        Ok(fits)
    }
}
