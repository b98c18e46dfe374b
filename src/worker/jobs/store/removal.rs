//! The jobs on a machine that stays dead (decision 48).
//!
//! Nobody can check the processes there, so only a person can end such a job:
//!
//! | the cluster shows | the job |
//! |---|---|
//! | a forced removal of the LOST worker has ended this attempt's allocation | is interrupted |
//! | the worker is LOST, and the job was asked to stop | is stopped, and keeps its allocation |
//! | anything else, or nothing | stays `running?` |

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1::{self, stop::Cause};
use portwarden_run::rank_name;

use super::record::{Record, Start, State};
use super::submission::Submission;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::listing::{Held, read_held};

/// The number of the latest records of one name and worker among which an attempt is searched.
const SEARCHED_RECORDS: usize = 100;

impl Submission {
    /// Applies the table above to the running jobs. Any machine can do that, and `held` may be
    /// outdated.
    pub async fn reap_lost(&mut self, client: &Client, held: &Held) -> Result {
        for index in self.in_state(State::Running) {
            let Some(first) = self.jobs[&index].running().cloned() else { continue };
            let unconfirmed = self.unconfirmed(index, held).into_iter().cloned().collect_vec();
            if unconfirmed.is_empty() {
                continue;
            }
            // A rehearsal of a restore has the same allocations, and its removals mean nothing.
            if !self.spec.belongs_to(&Cluster::of(client).await?) {
                return Ok(());
            }

            let job = self.spec.name_of(index);
            let mut grants = Vec::new();
            for (rank, start) in first.ranks().collect_vec() {
                let name = rank_name(&job, rank);
                if let Some(grant) = held.get(&name).filter(|grant| grant.uid == start.uid) {
                    grants.push(grant.clone());
                } else if unconfirmed.contains(start) {
                    let worker = start.worker.clone();
                    let filter = v1::HistoryFilter { name, worker, ..Default::default() };
                    let records = client.history(filter, SEARCHED_RECORDS).await?.items;
                    self.record_removal(index, &first, rank, &records)?;
                }
            }

            if self.spec.nodes().is_some() {
                self.conclude(index, &first)?;
            }
            self.give_up(index, &grants)?;
        }
        Ok(())
    }

    /// Like [`Submission::reap_lost`], for a command that has not read the allocations. Returns
    /// those of its jobs that remain on lost machines.
    pub async fn check_for_removals(&mut self, client: &Client) -> Result<Vec<v1::Allocation>> {
        if !self.jobs.values().any(Record::may_be_in_cluster) {
            return Ok(Vec::new());
        }

        let held = read_held(client, &self.spec.claim().name).await?;
        self.reap_lost(client, &held).await?;
        Ok(held
            .into_values()
            .filter(|held| held.is_out_of_contact() && self.owns(held.job()))
            .collect())
    }

    /// Ends a rank of the attempt `first` if its records in the history show a removal.
    fn record_removal(
        &mut self,
        index: u32,
        first: &Start,
        rank: u32,
        records: &[v1::HistoryRecord],
    ) -> Result {
        let Some(record) = records.iter().find(|record| record.uid == first.uid) else {
            return Ok(());
        };
        if !record.end.as_ref().is_some_and(|end| end.lost_worker_removed) {
            return Ok(());
        }

        // An operator cannot write the user's files, so only the mark shows such a stop.
        let is_stopped = record.stop.as_ref().is_some_and(|stop| {
            matches!(stop.cause(), Cause::Requested | Cause::Released | Cause::Forced)
        });
        let state = if is_stopped { State::Stopped } else { self.state_after_interruption() };
        let why = format!("{} was LOST, and an operator has removed it", record.worker);
        Ok(self.record_lost_run(index, first, rank, state, &why)?)
    }

    /// Stops a job that was asked to stop, if all its remaining grants are on lost machines. They
    /// keep the job's name, so a retry cannot overlap its program.
    pub(crate) fn give_up(&mut self, index: u32, grants: &[v1::Allocation]) -> Result {
        let record = &self.jobs[&index];
        let is_lost =
            |held: &v1::Allocation| held.is_out_of_contact() && record.has_started_in(held);
        let is_ending = record.state() == State::Running && record.stop_requested();

        if is_ending && !grants.is_empty() && grants.iter().all(is_lost) {
            let workers = grants.iter().map(|held| &held.worker).join(", ");
            let why = format!("outcome unknown: given up without contact with {workers}");
            self.set(index, State::Stopped, &why)?;
        }
        Ok(())
    }
}

/// The warning for a job that was given up, and still has this allocation.
pub fn may_still_run(held: &v1::Allocation) -> String {
    let v1::Allocation { name, worker, .. } = held;
    format!(
        "{name} may still run, because {worker} is LOST; its GPUs and its name stay held until \
         {worker} returns, or until an operator turns it off and runs `portwarden member remove \
         {worker} --force`"
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use portwarden_probes::own_runner;

    use super::*;
    use crate::spec::Spec;

    fn grant() -> v1::Allocation {
        v1::Allocation { uid: "now".into(), worker: "w".into(), ..Default::default() }
    }

    fn running(dir: &Path, requeue: bool) -> (Submission, Start) {
        let mut spec = Spec::default();
        spec.job.requeue = requeue;
        let mut job = Submission::create(dir, &spec).unwrap();
        job.refresh().unwrap();

        let start = Start::new(&grant(), own_runner().unwrap()).unwrap();
        let record = job.jobs[&0].started(start.clone());
        std::fs::write(dir.join("unfinished-now"), "0").unwrap();
        assert!(job.advance(0, record).unwrap());
        (job, start)
    }

    #[test]
    fn only_the_removal_of_this_unfinished_attempt_repeats_a_job() {
        for (difference, expected) in [
            ("none", State::Waiting),
            ("evicted", State::Waiting),
            ("no requeue", State::Interrupted),
            ("finished", State::Interrupted),
            ("stopped", State::Stopped),
            ("earlier attempt", State::Running),
            ("other end", State::Running),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (mut job, start) = running(dir.path(), difference != "no requeue");

            let end = Some(v1::HistoryEnd { lost_worker_removed: true, ..Default::default() });
            let mut record = v1::HistoryRecord { uid: "now".into(), end, ..Default::default() };
            let mark = |cause: Cause| Some(v1::Stop { cause: cause.into(), ..Default::default() });
            match difference {
                "evicted" => record.stop = mark(Cause::Evicted),
                "stopped" => record.stop = mark(Cause::Requested),
                "finished" => job.finish(0),
                "earlier attempt" => record.uid = "earlier".into(),
                "other end" => record.end = Some(v1::HistoryEnd::default()),
                _ => {}
            }

            job.record_removal(0, &start, 0, &[record]).unwrap();
            assert_eq!(job.jobs[&0].state(), expected, "{difference}");
        }
    }

    #[test]
    fn job_is_given_up_after_a_stop_once_only_lost_machines_have_it() {
        let dir = tempfile::tempdir().unwrap();
        let (mut job, _) = running(dir.path(), true);
        let lost = || v1::Allocation { worker_lost: true, ..grant() };
        job.give_up(0, &[lost()]).unwrap();
        assert!(job.stop("").is_empty());

        for (grants, expected) in [
            (vec![], State::Running),
            (vec![grant(), lost()], State::Running),
            (vec![v1::Allocation { supervised: true, ..lost() }], State::Running),
            (vec![lost()], State::Stopped),
        ] {
            job.give_up(0, &grants).unwrap();
            assert_eq!(job.jobs[&0].state(), expected, "{grants:?}");
        }
    }
}
