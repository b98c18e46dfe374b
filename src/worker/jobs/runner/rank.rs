//! The steps in which the `run` of a rank differs from that of a whole job (decision 42).
//!
//! 1. It settles its ports, and records in the [`Attempt`] that it is ready.
//! 2. The first rank waits for the others, and changes the job's record to running. The others wait
//!    for that record.
//! 3. While the program runs, a task reads the attempt, to find the failure of another rank.
//! 4. It records its own end. The last rank also records that of the job.
//!
//! Any other change of the record in step 2 prevents the start on all machines, as it does for a
//! single job.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use portwarden_client::Client;
use portwarden_proto::v1;
use portwarden_run::signals::{Signals, TERMINATING};
use portwarden_run::{
    Grant, Halt, Machine as _, Membership, Position, ThisMachine, rank_name, rank_of,
    unless_signalled,
};
use portwarden_util::{RepeatedWarning, spawn_blocking};
use rustix::process::{Signal, getpid, kill_process};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::error::Result;
use crate::files;
use crate::listing::read_held;
use crate::store::attempt::{Attempt, End, Failure, Ready};
use crate::store::record::{Start, State};
use crate::store::submission::Submission;
use crate::store::transitions::RECORD_DELAY;

/// Longest wait for the other ranks. It outlasts an order and an uncollected grant, whose failures
/// have better messages.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(90);
/// The intervals at which a rank reads the files before and after the start.
const START_INTERVAL: Duration = Duration::from_millis(100);
const WATCH_INTERVAL: Duration = Duration::from_millis(300);
/// The interval at which a waiting rank checks that the others still have their grants.
const GRANTS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct RankRunner {
    pub number: u32,
    count: u32,
    index: u32,
    uid: String,
    attempt: Attempt,
}

impl RankRunner {
    /// Returns `None` if the job has no `--nodes`.
    pub fn of(
        submission: &Submission,
        index: u32,
        allocation: &v1::Allocation,
    ) -> Option<RankRunner> {
        let (count, (_, number)) = submission.spec.nodes().zip(rank_of(allocation))?;
        Some(RankRunner {
            number,
            count,
            index,
            uid: allocation.uid.clone(),
            attempt: submission.attempt(&allocation.uid),
        })
    }

    /// Takes step 1. After an error, it gives the grant back.
    pub async fn get_ready(
        &self,
        client: &Client,
        submission: &Submission,
        version: u32,
        mut grant: Grant,
        signals: &mut Signals,
    ) -> Result<Grant> {
        let job = submission.spec.job_of(self.index);
        let ready: Result = async {
            unless_signalled(grant.settle_ports(client, &job), signals).await?;
            let start = Start::new(grant.allocation(), ThisMachine.runner()?)?;
            Ok(self.attempt.record_ready(self.number, &Ready { version, start })?)
        }
        .await;

        match ready {
            Ok(()) => Ok(grant),
            Err(error) => {
                grant.give_back(client).await;
                Err(error)
            }
        }
    }

    /// Takes step 2, and begins step 3. If no rank starts, it gives the grant back and returns
    /// `None`.
    pub async fn start(
        &self,
        client: &Client,
        submission: &mut Submission,
        version: u32,
        mut grant: Grant,
        signals: &mut Signals,
    ) -> Result<Option<Grant>> {
        let name = submission.spec.name_of(self.index);
        let obstacle = tokio::select! {
            waited = self.wait_for_others(submission, version) => {
                waited.err().map(|error| error.to_string())
            }
            rank = self.find_lost_grant(client, &name) => {
                Some(format!("rank {rank} has lost its grant"))
            }
            () = sleep(START_TIMEOUT) => {
                Some(format!("some ranks were not ready within {START_TIMEOUT:?}"))
            }
            _ = signals.next_termination() => {
                Some(format!("a signal has ended rank {}", self.number))
            }
        };

        if submission.jobs.get(&self.index).is_some_and(|record| record.version == version) {
            match obstacle {
                None => {
                    grant =
                        submission.start(client, &ThisMachine, self.index, version, grant).await?
                }
                // If another process wins this race, its record decides.
                Some(why) => {
                    if let Err(error) =
                        submission.set(self.index, State::Waiting, &format!("not started: {why}"))
                    {
                        warn!("cannot withdraw the start: {error}");
                    }
                }
            }
        }

        let running = submission.jobs.get(&self.index).and_then(|record| record.running());
        let Some(start) = running.filter(|start| start.uid == self.uid) else {
            grant.give_back(client).await;
            return Ok(None);
        };
        let Start { address, ports, .. } = start.clone();
        let position = Position { rank: self.number, count: self.count, address, ports };
        Ok(Some(grant.join(position, self.connect(start, submission.spec.is_attached))))
    }

    /// Begins step 3.
    fn connect(&self, start: &Start, is_attached: bool) -> Membership {
        let (attempt, rank) = (self.attempt.clone(), self.number);
        let watcher = Watcher {
            attempt: attempt.clone(),
            rank,
            start: start.clone(),
            is_attached,
            signals: 0,
            has_terminated: false,
        };
        let (sender, halt) = watch::channel(None);
        tokio::spawn(watcher.clone().run(sender));

        // If the read fails, the end of the other rank still decides the result of the job.
        let find_halt = Arc::new(move || {
            let failure = watcher.attempt.read().and_then(|progress| progress.failure()).ok()??;
            Some(watcher.halt_after(&failure))
        });
        let on_failure = Arc::new(move |grace| {
            if let Err(error) = attempt.record_failure(rank, grace) {
                warn!("cannot stop the other ranks yet: {error}");
            }
        });

        Membership { halt, find_halt, on_failure }
    }

    /// Waits until the record has changed, or until this is the first rank and can change it.
    async fn wait_for_others(&self, submission: &mut Submission, version: u32) -> io::Result<()> {
        loop {
            submission.refresh_jobs(&[self.index])?;
            if submission.jobs[&self.index].version != version
                || self.number == 0 && submission.other_ranks(&self.uid, version)?.is_some()
            {
                return Ok(());
            }
            sleep(START_INTERVAL).await;
        }
    }

    /// Resolves with a rank that can no longer start, for example because its grant was cancelled.
    async fn find_lost_grant(&self, client: &Client, name: &str) -> u32 {
        loop {
            sleep(GRANTS_INTERVAL).await;
            let Ok(held) = read_held(client, name).await else { continue };

            let is_usable = |held: &v1::Allocation| {
                held.uid == self.uid && held.phase() != v1::Phase::Lingering
            };
            if let Some(rank) = (0..self.count)
                .find(|rank| !held.get(&rank_name(name, *rank)).is_some_and(is_usable))
            {
                return rank;
            }
        }
    }

    /// Like [`Submission::finish`].
    pub fn finish(&self) {
        let file = self.attempt.ready_file(self.number);
        if let Err(error) = fs::remove_file(&file).and_then(|()| files::sync_parent(&file)) {
            warn!("cannot delete {}: {error}", file.display());
        }
    }

    pub fn is_unfinished(&self) -> io::Result<bool> {
        self.attempt.ready_file(self.number).try_exists()
    }

    /// Takes step 4.
    pub async fn end(&self, submission: &mut Submission, end: End) -> Result {
        let Some(start) = submission.jobs[&self.index].start().cloned() else { return Ok(()) };
        loop {
            match self
                .attempt
                .record_end(self.number, &end)
                .and_then(|()| submission.conclude(self.index, &start))
            {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    warn!("cannot record the end of the rank yet: {error}");
                    sleep(RECORD_DELAY).await;
                }
                stored => return Ok(stored?),
            }
        }
    }
}

/// Step 3. It needs no cluster, so a failure also ends the other ranks during an outage.
#[derive(Clone)]
struct Watcher {
    attempt: Attempt,
    rank: u32,
    start: Start,
    is_attached: bool,
    /// The number of signals that were passed on.
    signals: usize,
    /// One of them has asked the program to end.
    has_terminated: bool,
}

impl Watcher {
    async fn run(mut self, halt: watch::Sender<Option<Halt>>) {
        /// After Ctrl-C, all programs are ending, and many abort their cleanup at a second signal.
        const SIGNAL_GRACE: Duration = Duration::from_secs(10);

        let mut read_failure = RepeatedWarning::default();
        let mut halt_at = None;
        loop {
            let (attempt, position) = (self.attempt.clone(), self.signals);
            let read = spawn_blocking(move || {
                let progress = attempt.read()?;
                io::Result::Ok((progress.signal(position)?, progress.failure()?))
            });

            match read.await.map_err(io::Error::other).flatten() {
                Ok((Some(number), _)) => {
                    self.pass_on(number);
                    continue;
                }
                Ok((None, Some(failure))) if failure.rank != self.rank => {
                    let delay = if self.has_terminated { SIGNAL_GRACE } else { Duration::ZERO };
                    if *halt_at.get_or_insert(Instant::now() + delay) <= Instant::now() {
                        halt.send_replace(Some(self.halt_after(&failure)));
                    }
                }
                Ok(_) => {}
                // `portwarden run` deletes its files when it exits.
                Err(error) if error.kind() == io::ErrorKind::NotFound && self.is_attached => {
                    halt.send_replace(Some(Halt {
                        why: "its `portwarden run` has ended".into(),
                        grace: None,
                    }));
                }
                Err(error) => read_failure.warn(&format!("cannot check the other ranks: {error}")),
            }
            sleep(WATCH_INTERVAL).await;
        }
    }

    /// Sends a signal to this process, whose supervisor forwards it to the program.
    fn pass_on(&mut self, number: i32) {
        self.signals += 1;
        if let Some(signal) = Signal::from_named_raw(number) {
            self.has_terminated |= TERMINATING.contains(&signal);
            let _ = kill_process(getpid(), signal); // a process may always signal itself
        }
    }

    fn halt_after(&self, &Failure { rank, grace_ms }: &Failure) -> Halt {
        let worker = self.start.ranks().nth(rank as usize).map_or("", |(_, start)| &start.worker);
        let why = format!("stopped because of rank {rank} on {worker}");
        Halt { why, grace: grace_ms.map(Duration::from_millis) }
    }
}
