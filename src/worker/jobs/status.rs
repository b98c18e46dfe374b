//! Compares the records of jobs with the cluster.
//!
//! A record is only the last state that a process has written, and the machine of that process may
//! be down. So a job certainly runs only while the cluster has its allocation, and has a live
//! scheduler only while it is in the queue.

use std::collections::BTreeMap;
use std::path::PathBuf;

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1;
use serde::Serialize;

use crate::avoidance::FailingPlace;
use crate::error::Result;
use crate::files::now_ms;
use crate::record::{Record, State};
use crate::spec::Spec;
use crate::submission::Submission;

/// The user's allocations by name.
pub type Held = BTreeMap<String, v1::Allocation>;
/// The user's waiting requests by name.
pub type Queue = BTreeMap<String, v1::WaitingRequest>;

pub async fn read_held(client: &Client, prefix: &str) -> Result<Held> {
    let request = v1::ListRequest { name_prefix: prefix.into(), mine: true, ..Default::default() };
    let listing = client.list(request).await?;
    client.record_revision(listing.revision);
    Ok(listing.items.into_iter().map(|held| (held.name.clone(), held)).collect())
}

pub async fn read_queue(client: &Client, prefix: &str) -> Result<Queue> {
    let request = v1::ListQueueRequest { name_prefix: prefix.into(), ..Default::default() };
    Ok(client
        .queue(request)
        .await?
        .items
        .into_iter()
        .map(|queued| (queued.name().into(), queued))
        .collect())
}

/// One job, and its JSON in `portwarden jobs`.
#[derive(Serialize)]
pub struct Status {
    pub name: String,
    pub state: State,
    /// The job was running, and may have ended since.
    pub stale: bool,
    pub worker: Option<String>,
    /// The GPUs on which the job runs or has run.
    pub gpus: Vec<v1::Gpu>,
    pub exit_code: Option<u8>,
    /// The number of the latest start, or that of the next one while the job waits.
    pub attempt: u32,
    pub reason: Option<String>,
    pub array: Option<String>,
    /// The places that its array avoids.
    avoided: Vec<FailingPlace>,
    pub submitted_on: String,
    pub submitted_at_ms: u64,
    started_at_ms: Option<u64>,
    /// The time at which the end was recorded. After a reboot, that is later than the end.
    ended_at_ms: Option<u64>,
    /// The run time, if it is known.
    pub elapsed_ms: Option<u64>,
    pub log: PathBuf,
    /// The ranks of a job with `--nodes` that has started. `worker`, `gpus` and `log` above are
    /// those of the first.
    pub ranks: Vec<RankStatus>,
}

#[derive(Serialize)]
pub struct RankStatus {
    pub worker: String,
    pub gpus: Vec<v1::Gpu>,
    log: PathBuf,
}

/// The cluster, as a command has read it. Both listings are empty if the cluster is unreachable.
#[derive(Default)]
pub struct View {
    /// The worker of the command's machine.
    pub here: String,
    pub queue: Queue,
    pub held: Held,
    /// Whether the listings were read.
    pub has_cluster: bool,
    /// The reason why no job can record its start.
    pub disk_error: Option<String>,
}

impl Status {
    /// Tells the owner what happens next, or what to do.
    pub fn next_step(&self, name: &str) -> String {
        match self.state {
            State::Waiting => {
                format!(
                    "it starts automatically once nothing blocks it; `portwarden stop {name}` \
                     cancels it"
                )
            }
            State::Running if self.stale => {
                format!("check its machine; `portwarden stop {name}` gives it up")
            }
            State::Running => {
                format!("`portwarden logs {name} --follow` shows its output until it ends")
            }
            State::Succeeded => format!("`portwarden logs {name}` shows its output"),
            State::Stopped => format!("`portwarden jobs {name} --retry=stopped` submits it again"),
            State::Failed | State::Interrupted => format!(
                "read `portwarden logs {} --tail 20`; `portwarden jobs {name} --retry` submits it \
                 again",
                self.name
            ),
        }
    }
}

impl View {
    /// Reads the requests and the allocations whose names have this prefix.
    pub async fn read_cluster(&mut self, client: &Client, prefix: &str) -> Result {
        self.queue = read_queue(client, prefix).await?;
        self.held = read_held(client, prefix).await?;
        self.has_cluster = true;
        Ok(())
    }

    pub fn status(&self, submission: &Submission, index: u32) -> Status {
        let spec = &submission.spec;
        let record = &submission.jobs[&index];
        let name = spec.name_of(index);
        let waits = record.state == State::Waiting;
        let unconfirmed = submission.unconfirmed(index, &self.held).first().copied();
        let reason = match unconfirmed {
            Some(start) => format!("outcome unknown: no contact with the job on {}", start.worker),
            None if waits => {
                let avoided = submission.avoided.iter().map(|place| format!("avoids {place}"));
                avoided.chain([self.explain_wait(&name, spec, record)]).join("; ")
            }
            None => explain_failure(submission, record).unwrap_or_else(|| record.reason.clone()),
        };
        let start = record.start.as_ref().filter(|_| !waits);
        // Only the job's own `run` records an exit code, and with it the true time of the end.
        let until_ms = match record.state {
            State::Running => unconfirmed.is_none().then(now_ms),
            _ => record.exit_code.map(|_| record.at_ms),
        };
        let ranks = start.iter().filter(|_| spec.nodes().is_some()).flat_map(|start| start.ranks());
        let ranks = ranks.map(|(rank, start)| RankStatus {
            worker: start.worker.clone(),
            gpus: start.gpus.clone(),
            log: submission.log_file(index, rank),
        });
        let ranks = ranks.collect();
        Status {
            name,
            state: record.state,
            stale: unconfirmed.is_some(),
            worker: start.map(|start| start.worker.clone()),
            gpus: start.map(|start| start.gpus.clone()).unwrap_or_default(),
            exit_code: record.exit_code.filter(|_| !waits),
            attempt: record.attempt(),
            reason: Some(reason).filter(|reason| !reason.is_empty()),
            array: spec.array.as_ref().map(|_| spec.claim().name.clone()),
            avoided: submission.avoided.clone(),
            submitted_on: spec.origin.clone(),
            submitted_at_ms: spec.submitted_at_ms,
            started_at_ms: start.map(|start| start.at_ms),
            ended_at_ms: (!record.state.is_active()).then_some(record.at_ms),
            elapsed_ms: start.zip(until_ms).map(|(start, ms)| ms.saturating_sub(start.at_ms)),
            log: submission.log_file(index, 0),
            ranks,
        }
    }

    fn explain_wait(&self, name: &str, spec: &Spec, record: &Record) -> String {
        if let Some(error) = &self.disk_error {
            return error.clone();
        }
        let after = spec.after.iter().map(|dependency| &dependency.name).join(", ");
        let held = spec.job.grant.names(name).iter().find_map(|name| self.held.get(name));
        let why = match (self.queue.get(name), held, spec.throttle()) {
            (Some(request), ..) => return request.reason.clone(),
            (_, Some(held), _) if record.has_started_in(held) => {
                "its last allocation is ending".into()
            }
            (_, Some(held), _) if held.job().is_none() => {
                "another allocation of yours has its name".into()
            }
            (_, Some(held), _) => format!("granted on {}", held.worker),
            _ if !record.reason.is_empty() => record.reason.clone(),
            _ if !after.is_empty() => format!("starts after {after}"),
            (.., Some(throttle)) => format!("{throttle} may run at a time"),
            _ if !self.has_cluster => "its place in the queue is unknown".into(),
            _ if self.queue.values().any(|request| request.job().is_some()) => {
                "held back behind your jobs in the queue".into()
            }
            // The command has just made sure that the scheduler of this machine runs.
            _ if spec.origin == self.here => "about to join the queue".into(),
            _ => "not seen in the queue".into(),
        };
        match &spec.origin {
            origin if *origin == self.here => why,
            origin => format!("{why}; after a reboot of {origin}, run `portwarden jobs` there"),
        }
    }
}

/// Names the avoided place on which a job has failed, unless its record has a reason.
fn explain_failure(submission: &Submission, record: &Record) -> Option<String> {
    let is_unexplained = record.state == State::Failed && record.reason.is_empty();
    let start = record.start.as_ref().filter(|_| is_unexplained)?;
    let place =
        submission.avoided.iter().find(|place| place.contains(&start.worker, &start.gpus))?;
    Some(format!("later jobs avoided {place}"))
}

#[cfg(test)]
mod tests {
    use portwarden_probes::own_runner;

    use super::*;
    use crate::record::Start;

    fn status(record: &Record, held: Option<(v1::Phase, &str)>) -> Status {
        let held = held.map(|(phase, uid)| {
            (
                String::new(),
                v1::Allocation { phase: phase.into(), uid: uid.into(), ..Default::default() },
            )
        });
        let view = View { here: "other".into(), held: Held::from_iter(held), ..View::default() };
        view.status(&Submission { jobs: [(0, record.clone())].into(), ..Default::default() }, 0)
    }

    fn running() -> Record {
        let start = Start::new(&v1::Allocation::default(), own_runner().unwrap()).ok();
        Record { start, ..Record::default().next(State::Running, "") }
    }

    #[test]
    fn running_job_is_stale_without_its_live_allocation() {
        for (held, stale) in [
            (Some((v1::Phase::Bound, "")), false),
            (Some((v1::Phase::Bound, "other uid")), true),
            (Some((v1::Phase::Lingering, "")), true),
            (None, true),
        ] {
            let status = status(&running(), held);
            assert_eq!((status.stale, status.elapsed_ms.is_none()), (stale, stale), "{held:?}");
        }
    }

    #[test]
    fn run_time_is_unknown_if_another_process_has_recorded_the_end() {
        let ended = running().next(State::Interrupted, "");
        assert_eq!(status(&ended, None).elapsed_ms, None);
        assert!(status(&Record { exit_code: Some(143), ..ended }, None).elapsed_ms.is_some());
    }

    #[test]
    fn grant_does_not_prove_that_the_scheduler_runs() {
        let status = status(&Record::default(), Some((v1::Phase::Reserved, "")));
        assert!(status.reason.unwrap().contains("after a reboot"));
    }
}
