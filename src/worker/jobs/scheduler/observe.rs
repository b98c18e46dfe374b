//! Reads the cluster and the files before a round.
//!
//! | read | when |
//! |---|---|
//! | the user's allocations, and the files of the submissions that have one | in each round |
//! | the files of the other served submissions, and the leases of other schedulers | every 2 s |
//! | the queue, the identity of the cluster, and all other files | every 10 s, in an *audit* |
//!
//! A scheduler that only stands by reads neither the allocations nor the queue.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use portwarden_client::{ClientError, LeaseStatus};
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use rustix::fs::{Access, access};
use tokio::time::Instant;

use super::avoidance::record_outage;
use super::backlog::{Backlog, Backlogs};
use super::candidacy::Lookups;
use super::round::StoreHealth;
use super::state::{ROUND_INTERVAL, Scheduler, lease_ttl};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::files::is_full;
use crate::listing::{Held, read_held, read_queue};
use crate::store::dependency::Verdict;
use crate::store::failures::{FailingPlace, Findings};
use crate::store::record::State;
use crate::store::submission::Submission;

/// A listing of the queue is expensive, because it has the reason of each request.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// The pause of a submission after an error or a refusal, for example because of the quota's limit
/// on waiting requests.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The scheduler relies on the probes of `submit` for this long.
const PROBE_TTL_MS: u64 = 60_000;
/// A missing state directory counts as deleted only after this time, because the repair of a stale
/// mount also removes it for a while.
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(600);

impl Scheduler {
    /// Finds new and deleted submissions.
    pub fn load(&mut self, backlogs: &mut Backlogs) -> io::Result<()> {
        let store = &self.service.store;
        let ids = store.ids()?;
        if ids.is_empty() && !store.dir.try_exists()? {
            let since = self.store_missing_since.get_or_insert_with(Instant::now);
            if since.elapsed() < REMOUNT_TIMEOUT {
                return Ok(());
            }
        } else {
            self.store_missing_since = None;
        }

        backlogs.retain(|id, _| ids.binary_search(id).is_ok());
        self.foreign.retain(|id| ids.binary_search(id).is_ok());
        self.refresh_at = Instant::now();

        let is_new = |id: &str| !backlogs.contains_key(id) && !self.foreign.contains(id);
        for submission in store.unfinished(is_new)? {
            let id = submission.id();
            if self.service.serves(&submission.spec) {
                let backlog = Backlog { submission, ..Backlog::default() };
                self.note_probes_of_submit(&backlog);
                backlogs.insert(id, backlog);
            } else {
                self.foreign.insert(id);
            }
        }
        Ok(())
    }

    /// The probes of a recent `submit` on this machine are newer than the known outages.
    fn note_probes_of_submit(&mut self, backlog: &Backlog) {
        let (spec, now_ms) = (&backlog.submission.spec, wall_clock_ms());
        if self.service.standby.is_some() || now_ms >= spec.submitted_at_ms + PROBE_TTL_MS {
            return;
        }

        let outages = self.observed.outages.entry(backlog.needs()).or_default();
        for outage in outages.values_mut() {
            outage.probe_at_ms = now_ms;
        }
        for (worker, why) in &spec.unusable {
            record_outage(outages, worker, why, now_ms);
        }
    }

    pub async fn observe(&mut self, backlogs: &mut Backlogs) -> Result {
        let is_audit = self.audit_at <= Instant::now();
        if is_audit {
            self.identify_cluster(backlogs).await?;
        }
        self.check_leases(backlogs).await?;
        self.read_claims(backlogs, is_audit).await?;

        let now = Instant::now();
        (self.observed.now, self.observed.now_ms) = (now, wall_clock_ms());
        let reads_all = is_audit || self.refresh_at <= now;
        if self.dry_runs_at <= now {
            self.observed.unfit.clear();
        }

        let in_motion = find_in_motion(backlogs, &self.observed.held);
        let mut lookups = Lookups::default();
        for (id, backlog) in backlogs.iter_mut() {
            backlog.requests.refusal.take_if(|refusal| refusal.at + RETRY_DELAY <= now);
            let resumes = backlog
                .suspension
                .take_if(|suspension| suspension.since + RETRY_DELAY <= now)
                .is_some();

            let earlier = backlog.submission.spec.after.iter().map(|dependency| &dependency.id);
            let is_in_motion =
                backlog.is_served() && earlier.chain([id]).any(|id| in_motion.contains(id));

            if backlog.suspension.is_none()
                && (reads_all || resumes || is_in_motion)
                && let Err(error) = self.read(backlog, is_audit, &mut lookups).await
            {
                self.suspend(backlog, error)?;
            }
            if backlog.is_served() {
                backlog.classify_jobs(&self.observed.held, now);
            }
        }
        backlogs.retain(|id, _| !self.foreign.contains(id));

        if reads_all {
            self.refresh_at = Instant::now() + ROUND_INTERVAL;
        }

        // A read-only mount would otherwise cause no error until a job has its grant.
        if is_audit && access(&self.service.store.dir, Access::WRITE_OK).is_err() {
            self.observed.store.mark_suspect();
        }
        if !self.observed.store.is_usable() {
            self.check_store();
        }
        Ok(())
    }

    fn check_store(&mut self) {
        let store = &self.service.store;
        let checked = store.ids().and_then(|_| store.check_writable());

        // A full disk is full for a standby too, and still takes the records of stops and ends.
        self.observed.store = match &checked {
            Ok(()) => StoreHealth::Usable,
            Err(error) if is_full(error) => StoreHealth::Suspect,
            Err(_) => StoreHealth::Lost,
        };
        if let Err(error) = checked {
            self.report(&error.into());
        }
    }

    /// Forgets the leases and the requests if an unrelated cluster has appeared, in which their ids
    /// have other owners.
    async fn identify_cluster(&mut self, backlogs: &mut Backlogs) -> Result {
        let cluster = Cluster::of(&self.client).await?;

        if self.cluster.as_ref().is_some_and(|known| !cluster.continues(known)) {
            self.observed.lease = None;
            self.foreign.clear();
            for backlog in backlogs.values_mut() {
                let submission = std::mem::take(&mut backlog.submission);
                *backlog = Backlog { submission, ..Backlog::default() };
            }
        }
        self.cluster = Some(cluster);
        Ok(())
    }

    /// Notes the leases that have ended, and replaces or gives up that of the scheduler itself.
    async fn check_leases(&mut self, backlogs: &mut Backlogs) -> Result {
        let of_requests =
            backlogs.values().filter_map(|backlog| Some(backlog.requests.lease.as_ref()?.id));
        let used: BTreeSet<_> = of_requests.chain(self.observed.lease).collect();
        self.leases.retain(|id, lease| used.contains(id) && lease.status() != LeaseStatus::Gone);

        for lease in backlogs.values_mut().filter_map(|backlog| backlog.requests.lease.as_mut()) {
            lease.is_gone = !self.leases.contains_key(&lease.id);
        }
        self.observed.lease.take_if(|id| !self.leases.contains_key(id));

        if self.observed.store == StoreHealth::Lost {
            return self.give_up_lease(backlogs).await;
        }

        let ttls = backlogs.values().filter(|backlog| self.is_of_cluster(backlog)).map(lease_ttl);
        if let (None, Some(ttl)) = (self.observed.lease, ttls.min()) {
            self.observed.lease = Some(self.grant_lease(ttl).await?);
            self.refresh_at = Instant::now();
        }
        Ok(())
    }

    /// Leaves all submissions to other schedulers. Unlike a resignation, this needs no file.
    async fn give_up_lease(&mut self, backlogs: &mut Backlogs) -> Result {
        for backlog in backlogs.values_mut() {
            backlog.set_candidate(None);
        }

        if let Some(lease) = self.observed.lease.take() {
            // If the call fails, the lease expires.
            self.leases.remove(&lease);
            self.client.lease_revoke(lease).await?;
        }
        Ok(())
    }

    /// Reads the user's allocations, and in an audit also the requests.
    async fn read_claims(&mut self, backlogs: &Backlogs, is_audit: bool) -> Result {
        let serves = backlogs.values().any(Backlog::is_served);
        self.observed.held =
            if serves { read_held(&self.client, &self.prefix).await? } else { Held::new() };

        self.observed.queue = None;
        if serves && is_audit {
            let queue = read_queue(&self.client, &self.prefix).await?;
            let tracked = backlogs.values().map(|backlog| backlog.requests.queued.len()).sum();
            self.observed.other_requests = queue.len().saturating_sub(tracked);
            self.observed.queue = Some(queue);
        }
        if is_audit {
            self.audit_at = Instant::now() + AUDIT_INTERVAL;
        }
        Ok(())
    }

    async fn read(
        &mut self,
        backlog: &mut Backlog,
        is_audit: bool,
        lookups: &mut Lookups,
    ) -> Result {
        let is_unread = backlog.election.number == 0;
        if is_audit || is_unread || backlog.candidate().is_some() {
            backlog.submission.refresh()?;
            // The refresh may have found another incumbent before it fails.
            let refreshed = backlog.election.refresh(&backlog.submission.dir);
            backlog.step_down_if_replaced();
            refreshed?;
        }

        let is_settled = backlog.is_served() && backlog.election.lease() == self.observed.lease;
        if is_audit || !is_settled {
            let assessed = self.assess(backlog, lookups).await?;
            backlog.set_candidate(assessed);
        }
        if !backlog.is_served() {
            backlog.waiting_since.clear();
            return Ok(());
        }

        let submission = &mut backlog.submission;
        if self.service.standby.is_none() {
            submission.reap(&submission.spec.local.clone())?;
        }
        if is_audit {
            let running = submission.in_state(State::Running).into_iter();
            let starts =
                running.flat_map(|index| submission.unconfirmed(index, &self.observed.held));
            backlog.unconfirmed = starts.map(|start| start.worker.clone()).collect();
        }

        if backlog.waiting().is_empty() {
            backlog.dependencies.clear();
        } else {
            read_dependencies(backlog)?;
            let failing = self.find_failing_places(backlog).await?;
            backlog.submission.set_avoided(failing);
        }
        Ok(())
    }

    /// Returns the places on which the jobs fail at once, if a working one is left.
    async fn find_failing_places(&self, backlog: &Backlog) -> Result<Vec<FailingPlace>> {
        // The failure of a gang does not show which of its machines is at fault.
        if backlog.submission.spec.nodes().is_some() {
            return Ok(Vec::new());
        }

        let findings = Findings::of(backlog.submission.jobs.values(), self.observed.now_ms);
        let outages = self.observed.outages.get(&backlog.needs());
        let is_usable = |name: &&str| {
            outages.is_none_or(|outages| !outages.contains_key(*name))
                && backlog.only_worker().is_none_or(|own| own == name)
        };

        for name in findings.alternatives().into_iter().filter(is_usable) {
            let worker = match self.client.worker_get(name, None).await {
                Err(ClientError::Refused(_)) => continue,
                found => found?.worker.unwrap_or_default(),
            };
            if findings.has_working_place_on(&worker) {
                return Ok(findings.to_avoid());
            }
        }
        Ok(Vec::new())
    }
}

/// The ids of the submissions in which a job starts or ends, or which refill the queue.
fn find_in_motion(backlogs: &Backlogs, held: &Held) -> BTreeSet<String> {
    let granted = held.values().filter_map(v1::Allocation::job).map(|job| &job.submission);
    let changing = backlogs.iter().filter(|(_, backlog)| {
        !backlog.grants.is_empty()
            || backlog.requests.lease.is_some() && !backlog.unsent.is_empty()
            || !backlog.submission.in_state(State::Running).is_empty()
    });
    granted.chain(changing.map(|(id, _)| id)).cloned().collect()
}

/// Reads the submissions of `--after`, up to the first one that is not met.
fn read_dependencies(Backlog { submission, dependencies, .. }: &mut Backlog) -> io::Result<()> {
    for (at, named) in submission.spec.after.iter().enumerate() {
        if at == dependencies.len() {
            dependencies.push(Submission::open(&submission.dir.with_file_name(&named.id))?);
        }

        let earlier = &mut dependencies[at];
        earlier.refresh_jobs(&earlier.spec.select(&named.name))?;
        if named.verdict(earlier) != Verdict::Met {
            dependencies.truncate(at + 1);
            break;
        }
    }
    Ok(())
}
