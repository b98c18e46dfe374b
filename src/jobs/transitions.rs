//! The changes of a job's state that its `run` and the user's commands make. Decision 34 has a table of them.
//!
//! Each one applies to the jobs in [`Submission::jobs`], and can lose a race against another process.

use std::io;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use tracing::warn;

use crate::change::Update;
use crate::error::{JobError, Result};
use crate::record::{Record, Start, State};
use crate::status::read_held;
use crate::submission::Submission;

/// The delay between two attempts to record the end of a job, for example on a full disk.
const RECORD_DELAY: Duration = Duration::from_secs(10);

impl Submission {
    /// Records that this process starts a job. It is an error if the record no longer has this version.
    pub fn start(&mut self, index: u32, version: u32, held: &v1::Allocation) -> Result {
        self.refresh_jobs(&[index])?;
        let record = &self.jobs[&index];
        let start = Some(Start::by_this_process(held)?);
        let next = Record { start, ..record.next(State::Running, "") };
        let is_stored = record.version == version && self.advance(index, next)?;
        if is_stored { Ok(()) } else { Err(JobError::Conflict("the start was withdrawn".into())) }
    }

    /// Records the end of a job that this process has started. `stop` may have recorded it first, without the exit code.
    pub async fn end(&mut self, index: u32, state: State, reason: &str, code: u8) -> Result {
        // Each conflict reads the next version, so the loop cannot skip one in which the job waits again.
        while self.jobs[&index].state != State::Waiting {
            let next = Record { exit_code: Some(code), ..self.jobs[&index].next(state, reason) };
            match self.advance(index, next) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    warn!("cannot record the end of the job yet: {error}");
                    tokio::time::sleep(RECORD_DELAY).await;
                }
                Ok(false) => {}
                stored => return Ok(stored.map(drop)?),
            }
        }
        Ok(())
    }

    /// Prevents the start of an attached job. Returns false if it may have started.
    pub fn withdraw_start(&mut self) -> io::Result<bool> {
        if self.jobs[&0].version == 0 {
            self.set(0, State::Stopped, "")?;
        }
        self.refresh()?;
        Ok(self.jobs[&0].start.is_none())
    }

    /// Makes the start in an unused grant impossible, and then gives the grant back. Does nothing if the record has changed.
    pub(crate) async fn give_back(
        &mut self,
        client: &Client,
        index: u32,
        held: &v1::Allocation,
    ) -> Result {
        let record = self.jobs[&index].clone();
        if self.advance(index, Record { version: record.version + 1, ..record })? {
            client
                .cancel(&[v1::ClaimId { name: held.name.clone(), uid: held.uid.clone() }])
                .await?;
        }
        Ok(())
    }

    /// Stops the waiting jobs, and marks the running ones. None of them starts afterwards.
    pub fn stop(&mut self) -> io::Result<()> {
        // The held-back jobs stop first, or the scheduler would refill the queue with them.
        for index in self.indexes().into_iter().rev() {
            while self.jobs[&index].state.is_active() && !self.jobs[&index].is_stopping {
                self.advance(index, self.jobs[&index].stopping())?;
            }
        }
        Ok(())
    }

    /// Changes the records of these jobs, and returns the indexes of those that still wait.
    ///
    /// It is an error if the user's quota forbids the new values, because the cluster would refuse each later request.
    pub async fn update(
        &mut self,
        client: &Client,
        indexes: &[u32],
        update: Update,
    ) -> Result<Vec<u32>> {
        let Some(&first) = indexes.first() else { return Ok(Vec::new()) };
        let mut trial = v1::AllocateRequest { dry_run: true, ..self.spec.request(first) };
        trial.claims[0].name = client.new_uid();
        (trial.priority, trial.time_ms) = update.apply(self.terms(first));
        match client.submit(trial).await {
            Err(error) if error.is_denied() => return Err(error.into()),
            // The job does not have to fit now.
            Ok(_) | Err(ClientError::Refused(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let mut updated = Vec::new();
        for &index in indexes {
            while self.jobs[&index].state == State::Waiting {
                if self.set_terms(index, update.apply(self.terms(index)))? {
                    updated.push(index);
                    break;
                }
            }
        }
        Ok(updated)
    }

    /// Continues [`Submission::stop`] without the scheduler, whose machine may be down. It gives unused grants back, and ends
    /// the jobs without an allocation. Returns the allocations of the others.
    pub async fn settle(&mut self, client: &Client) -> Result<Vec<v1::Allocation>> {
        let mut held = read_held(client, &self.spec.claim.name).await?;
        let mut running = Vec::new();
        for index in self.indexes() {
            match held.remove(&self.spec.name_of(index)).filter(|it| self.owns(&it.uid)) {
                Some(held) if self.jobs[&index].has_started_in(&held) => running.push(held),
                Some(held) => self.give_back(client, index, &held).await?,
                None if self.jobs[&index].state != State::Running => {}
                None => {
                    self.set(index, State::Stopped, "outcome unknown: no allocation")?;
                }
            }
        }
        Ok(running)
    }

    /// Makes the jobs in these final states wait again, and returns their number. `here` is the worker of this machine.
    pub fn retry(&mut self, states: &[State], here: &str) -> Result<usize> {
        let name = &self.spec.claim.name;
        let origin = &self.spec.origin;
        if origin != here {
            return Err(JobError::Conflict(format!(
                "{name} was submitted on {origin}; retry it there"
            )));
        }
        let mut count = 0;
        for index in states.iter().flat_map(|state| self.in_state(*state)).sorted().dedup() {
            if self.advance(index, self.jobs[&index].retried())? {
                self.log(index, "the job was submitted again")?;
                count += 1;
            }
        }
        Ok(count)
    }
}
