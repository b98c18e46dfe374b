//! Stops jobs, requests and allocations, and waits until they have ended.
//!
//! A stop changes the user's records, and then sets the stop mark of each allocation. The holder,
//! such as `portwarden run`, ends the instance and releases the allocation. So a stop works from
//! any machine.
//!
//! The jobs of a cluster that is gone have no stop marks. They are *given up*: a `run` on this
//! machine gets SIGTERM, and a job on another machine may continue.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1::stop_request::Kind;
use portwarden_proto::{Precondition, v1};
use portwarden_user::Connection;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::submitter::Submitter;
use super::targets::{Targets, allocations_of};
use crate::cluster::Cluster;
use crate::error::{JobError, Result};
use crate::store::record::State;
use crate::store::removal::may_still_run;
use crate::store::submission::Submission;

/// The command reports what it waits for after this time. Most programs have ended by then.
const QUIET_TIMEOUT: Duration = Duration::from_secs(1);
/// Shortest and longest pause between two lookups of an allocation that is ending.
const LOOKUP_PAUSE_MIN: Duration = Duration::from_millis(10);
const LOOKUP_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The default of `--wait`. The time starts once no remaining allocation has a lease. A lease is
/// only renewed by a live holder, which will end its instance, so the command waits for that
/// without a limit.
const NO_HOLDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Allocations that were asked to end, by name.
type Marked = BTreeMap<String, v1::Allocation>;
/// The pid of an orphaned process, by the name of the allocation that it keeps.
type OrphanPids = BTreeMap<String, u32>;

/// The result of a stop.
#[derive(Default)]
pub struct StopReport {
    pub stopped: Vec<String>,
    /// These were asked to end, and still exist.
    pub stopping: Vec<String>,
    /// For each of them, the step that was still missing at the end of the wait.
    pub overdue: Vec<String>,
    /// These were given up without their cluster, and may still run on another machine.
    pub unreached: Vec<String>,
    /// These may start later, because their stop could not be recorded.
    pub unrecorded: Vec<(String, io::Error)>,
    /// The user's submissions to which the names belong.
    pub submitted: Vec<Submission>,
}

impl Targets {
    /// Like [`Targets::named`], but the names may be those of jobs whose cluster is gone. A cluster
    /// counts as gone if the connection of the submission no longer reaches it.
    ///
    /// `connect` returns `None` if the files that a connection names are unusable.
    pub async fn named_to_stop(
        client: &Client,
        submitter: &Submitter,
        names: &[String],
        connect: impl Fn(&Connection) -> Option<Client>,
    ) -> Result<Targets> {
        let (targets, outage) = match Targets::named(client, submitter, names).await {
            Err(outage @ JobError::Cluster(ClientError::Unavailable { overloaded: false, .. })) => {
                let jobs: Option<Vec<_>> = names
                    .iter()
                    .map(|name| submitter.find_jobs(name).filter(Submission::is_active))
                    .collect();
                let Some(elsewhere) = jobs else { return Err(outage) };
                (Targets { elsewhere, ..Targets::default() }, Some(outage))
            }
            found => (found?, None),
        };

        for submission in &targets.elsewhere {
            if let Some(own) = connect(&submission.spec.connection)
                && Cluster::of(&own).await.is_ok_and(|cluster| submission.spec.belongs_to(&cluster))
            {
                return Err(outage.unwrap_or_else(|| submission.wrong_cluster()));
            }
        }
        Ok(targets)
    }

    /// Stops the targets. Without `wait`, it waits as long as a holder renews its lease, and a
    /// minute more. With `for_good`, their slots keep no places.
    pub async fn stop(
        mut self,
        client: &Client,
        reason: &str,
        for_good: bool,
        wait: Option<Duration>,
        note: fn(&str),
    ) -> Result<StopReport> {
        let mut report = StopReport::default();
        let stop_of = |name: &str, token: u64, array: Option<&str>| {
            let is_whole = array.is_some_and(|array| self.whole.contains(array));
            let kind = if is_whole { Kind::Array } else { Kind::Instance }.into();
            v1::StopRequest { name: name.into(), token, reason: reason.into(), kind, for_good }
        };

        // Later submissions go first, so that they do not fail because of a stopped dependency.
        let in_cluster = self.names_in_cluster();
        let submissions = self.submitted.iter_mut().chain(&mut self.elsewhere);
        report.unrecorded.extend(submissions.rev().flat_map(|submission| submission.stop(reason)));
        // The cluster remembers the stops of the others.
        report.unrecorded.retain(|(name, _)| !in_cluster.contains(name));
        for submission in &mut self.elsewhere {
            report.unreached.extend(submission.stop_without_cluster(note)?);
        }

        // The waiting requests leave first, so that they do not get what the others release.
        let of_request =
            |request: &v1::WaitingRequest| stop_of(request.name(), request.ticket, request.array());
        let (dequeued, granted) = dequeue(client, &self.waiting, of_request).await?;
        for submission in &mut self.submitted {
            self.held.extend(submission.settle(client).await?);
        }
        let found =
            self.held.into_iter().chain(granted).unique_by(|held| held.name.clone()).collect_vec();
        let of_allocation = |held: &v1::Allocation| stop_of(&held.name, held.token, held.array());
        let mut left = mark_to_stop(client, &found, of_allocation, note).await?;

        if !for_good {
            note_lost_places(&left, note);
        }
        give_up_lost_jobs(&mut left, note);
        if wait != Some(Duration::ZERO) {
            report.overdue =
                wait_for_ends(client, &mut left, &mut self.elsewhere, wait, note).await?;
        }

        // A job whose `run` was killed has now lost its allocation.
        for submission in &mut self.submitted {
            submission.settle(client).await?;
        }

        let ended = found.into_iter().map(|held| held.name).filter(|name| !left.contains_key(name));
        let jobs = self
            .submitted
            .iter()
            .chain(&self.elsewhere)
            .flat_map(|submission| submission.names_in(State::Stopped));
        let stopped = jobs.chain(dequeued).chain(ended).unique();
        report.stopped = stopped.filter(|name| !report.unreached.contains(name)).collect();
        report.stopping = left.into_keys().chain(running_in(&self.elsewhere)).collect();
        report.submitted = self.submitted.into_iter().chain(self.elsewhere).collect();
        Ok(report)
    }
}

impl Submission {
    /// Continues [`Submission::stop`] after the cluster is gone. Returns the jobs that may still
    /// run on another machine.
    fn stop_without_cluster(&mut self, note: fn(&str)) -> io::Result<Vec<String>> {
        let (name, cluster) = (&self.spec.claim().name, self.spec.describe_cluster());
        note(&format!(
            "giving up {name}, which was submitted to {cluster}; that cluster does not respond"
        ));

        let mut unreached = Vec::new();
        for index in self.in_state(State::Running) {
            let Some(first) = self.jobs[&index].running() else { continue };
            let mut others = Vec::new();
            for (_, start) in first.ranks() {
                start.signal(libc::SIGTERM)?;
                if start.is_alive()?.is_none() {
                    others.push(start.worker.clone());
                }
            }

            let why = format!("outcome unknown: it may still run on {}", others.join(", "));
            if !others.is_empty() && self.set(index, State::Stopped, &why)? {
                unreached.push(self.spec.name_of(index));
            }
        }

        self.read_local_ends()?;
        Ok(unreached)
    }

    fn read_local_ends(&mut self) -> io::Result<()> {
        self.refresh_jobs(&self.indexes())?;
        self.reap_if(|start| Ok(start.is_alive()? == Some(false)))
    }
}

fn running_in(submissions: &[Submission]) -> impl Iterator<Item = String> {
    submissions.iter().flat_map(|submission| submission.names_in(State::Running))
}

/// Takes requests out of the queue. Returns the names of the removed ones, and the allocations of
/// those that were granted before they could be removed.
async fn dequeue(
    client: &Client,
    requests: &[v1::WaitingRequest],
    stop_of: impl Fn(&v1::WaitingRequest) -> v1::StopRequest,
) -> Result<(Vec<String>, Vec<v1::Allocation>), ClientError> {
    let (mut removed, mut granted) = (Vec::new(), Vec::new());
    // Remove the requests from the back. If the first one left first, the next would be granted its
    // reserved GPUs.
    for request in requests.iter().rev() {
        match client.stop_with(stop_of(request)).await {
            Ok(_) => removed.extend(request.names.iter().cloned()),
            Err(ClientError::Refused(refused)) if refused.is_for(Precondition::Token) => {
                granted.extend(allocations_of(client, request).await?);
            }
            Err(error) => return Err(error),
        }
    }
    Ok((removed, granted))
}

/// Sets the stop marks. Returns the allocations that still exist.
pub async fn mark_to_stop(
    client: &Client,
    found: &[v1::Allocation],
    stop_of: impl Fn(&v1::Allocation) -> v1::StopRequest,
    note: fn(&str),
) -> Result<Marked, ClientError> {
    let mut marked = Marked::new();
    for held in found {
        match client.stop_with(stop_of(held)).await {
            Ok(answer) => {
                if let Some(held) = answer.allocation {
                    marked.insert(held.name.clone(), held);
                }
            }
            // The allocation has ended, and another instance has its name.
            Err(ClientError::Refused(refused)) if refused.is_for(Precondition::Token) => {}
            Err(error) => {
                if !marked.is_empty() {
                    let names = marked.keys().join(", ");
                    note(&format!("asked to stop before the error: {names}"));
                }
                return Err(error);
            }
        }
    }
    Ok(marked)
}

/// Tells an operator that the stop of a server is no restart, because its slot loses its place.
fn note_lost_places(marked: &Marked, note: fn(&str)) {
    let is_by_another = |held: &&v1::Allocation| {
        let by = held.stop.as_ref().map_or("", |stop| &stop.by);
        !["", &held.owner, &held.granted_by].contains(&by)
    };
    let servers = marked.values().filter(|held| !held.slot.is_empty()).filter(is_by_another);
    let slots = servers.map(|held| &held.slot).unique().join(", ");
    if !slots.is_empty() {
        note(&format!(
            "a slot keeps no place after a stop by another owner, so waiting requests can get the \
             GPUs of {slots}"
        ));
    }
}

/// Removes the jobs on lost workers from `left`, because their machines may never return.
fn give_up_lost_jobs(left: &mut Marked, note: fn(&str)) {
    left.retain(|_, held| {
        let is_lost = held.job().is_some() && held.is_out_of_contact();
        if is_lost {
            note(&may_still_run(held));
        }
        !is_lost
    });
}

/// Waits for the marked allocations, and for the jobs that got a signal. Describes those that have
/// not ended in time.
async fn wait_for_ends(
    client: &Client,
    left: &mut Marked,
    signalled: &mut [Submission],
    wait: Option<Duration>,
    note: fn(&str),
) -> Result<Vec<String>> {
    if wait.is_none() {
        wait_while(client, left, |held| held.lease != 0, note).await?;
    }

    let ended = async {
        for submission in signalled.iter_mut() {
            while !submission.in_state(State::Running).is_empty() {
                sleep(LOOKUP_PAUSE_MAX).await;
                submission.read_local_ends()?;
            }
        }
        wait_while(client, left, |_| true, note).await
    };
    timeout(wait.unwrap_or(NO_HOLDER_TIMEOUT), ended).await.unwrap_or(Ok(()))?;

    let orphans = find_orphans(client, left).await;
    let waits = left.values().map(|held| describe_wait(held, &orphans));
    let running =
        running_in(signalled).map(|name| format!("{name}: its `run` has received SIGTERM"));
    Ok(waits.chain(running).collect())
}

/// Waits while `is_awaited` holds for an allocation in `left`, and removes each allocation from
/// `left` when it ends. Reports the remaining allocations with `note`.
///
/// The allocations are looked up by name. A listing would also return those of other users, who
/// choose their number.
async fn wait_while(
    client: &Client,
    left: &mut Marked,
    is_awaited: fn(&v1::Allocation) -> bool,
    note: fn(&str),
) -> Result {
    let mut pause = LOOKUP_PAUSE_MIN;
    let quiet_until = Instant::now() + QUIET_TIMEOUT;
    let mut reported = BTreeMap::new();

    while left.values().any(is_awaited) {
        if Instant::now() >= quiet_until {
            let orphans = find_orphans(client, left).await;
            for held in left.values() {
                let wait = describe_wait(held, &orphans);
                if reported.insert(held.name.clone(), wait.clone()).as_ref() != Some(&wait) {
                    note(&format!("waiting for {wait}"));
                }
            }
        }

        sleep(pause).await;
        pause = (pause * 5 / 4).min(LOOKUP_PAUSE_MAX);

        for (name, held) in left.clone() {
            let found = match client.get(&name, None).await {
                Err(error) if error.code() == Some(Code::NotFound) => None,
                answer => answer?.allocation.filter(|found| found.uid == held.uid),
            };
            match found {
                Some(found) => left.insert(name, found),
                None => left.remove(&name),
            };
        }
        give_up_lost_jobs(left, note);
    }
    Ok(())
}

/// Asks the leader for the orphans that keep these allocations. Such an allocation has an unhealthy
/// mark. The result only improves a message, so a failed call is ignored.
async fn find_orphans(client: &Client, left: &Marked) -> OrphanPids {
    let marked = left.values().filter(|held| held.unhealthy.is_some());
    let workers: BTreeSet<_> = marked.map(|held| held.worker.clone()).collect();

    let mut orphans = OrphanPids::new();
    for worker in workers {
        let request = v1::ListUsageRequest { worker, ..Default::default() };
        let Ok(listing) = client.failing_fast().worker_usage(request).await else { break };
        orphans.extend(listing.items.into_iter().flat_map(|usage| usage.orphan_pids));
    }
    orphans
}

/// Describes what has to happen before an allocation ends.
fn describe_wait(held: &v1::Allocation, orphans: &OrphanPids) -> String {
    let v1::Allocation { name, worker, .. } = held;
    if let Some(pid) = orphans.get(name) {
        return format!(
            "{name} on {worker}: its `run` has ended; end the orphaned process {pid} yourself"
        );
    }

    let instance = held.handle().map_or("the instance".into(), ToString::to_string);
    let what = match held.lease {
        0 if held.is_hold() => format!(
            "it is a hold, which ends when the agent sees it unused; if the usage is unknown, end \
             your programs and run `portwarden release {name} --force --now`"
        ),
        0 => format!(
            "it has no lease, so its holder may be gone or suspended; end {instance} yourself, \
             and release it if the worker has no agent"
        ),
        _ => format!("its holder has to end {instance}"),
    };
    format!("{name} on {worker}: {what}")
}
