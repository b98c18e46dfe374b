//! `portwarden run --nodes`: starts a `run` for each rank, shows their output, and passes signals
//! on (decision 42).
//!
//! The ranks start and end each other through the files of a draft submission, as those of a
//! submitted job do. This process has the duties of the scheduler: it withdraws a start that has
//! failed on one machine, and finds ranks whose `run` has died.

use std::io::{self, Write};
use std::process::Stdio;
use std::time::Duration;

use futures::future::{join_all, pending, select_all};
use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1;
use portwarden_run::RunError;
use portwarden_run::signals::{self, Signals, raise_with_default_action};
use rustix::process::Signal;
use tempfile::TempPath;
use tokio::process::Child;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::plan::Plan;
use super::rank_output::Marked;
use crate::error::{JobError, Result};
use crate::listing::read_held;
use crate::runner::order::{Action, Sender};
use crate::runner::rank::START_TIMEOUT;
use crate::store::Store;
use crate::store::attempt::{Attempt, End};
use crate::store::record::State;
use crate::store::submission::Submission;

/// The interval at which the cluster is read, and the ranks without an allocation are checked on
/// their machines.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Longest wait for ranks that give their grants back, and for a listing of the allocations.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection to the `run` of one rank.
struct Link {
    worker: String,
    sender: Sender,
    /// `ssh`, or the `run` itself on this machine.
    process: Child,
    is_closed: bool,
    /// These resolve at the end of its stdout and its stderr.
    outputs: [oneshot::Receiver<()>; 2],
    is_being_checked: bool,
    /// The last check of its process has found no end, and the connection is closed or the machine
    /// is unreachable.
    is_out_of_contact: bool,
    _order: Vec<TempPath>,
}

struct Gang<'a> {
    client: &'a Client,
    draft: Submission,
    attempt: Attempt,
    links: Vec<Link>,
    /// Each check returns its rank, and whether that rank is out of contact unless it has ended.
    checks: JoinSet<(usize, bool)>,
    signals_passed: usize,
}

/// Runs the job in these grants, one for each rank. Returns `None` if no program has started. The
/// plan then avoids the workers that are at fault.
pub(crate) async fn run_gang(
    client: &Client,
    store: &Store,
    plan: &mut Plan,
    allocations: Vec<v1::Allocation>,
    signals: &mut Signals,
) -> Result<Option<u8>> {
    let (_guard, draft) = store.draft(&plan.spec)?;
    let probes = allocations.iter().map(|allocation| probe(client, &draft, &allocation.worker));
    let probes = tokio::select! {
        probes = join_all(probes) => probes,
        signal = signals.next_termination() => return Err(RunError::Stopped(signal).into()),
    };

    let mut senders = Vec::new();
    for (allocation, probed) in allocations.iter().zip(probes) {
        match probed? {
            Ok(sender) => senders.push(sender),
            Err(why) => plan.avoid(&allocation.worker, &why.to_string()),
        }
    }
    if senders.len() < allocations.len() {
        return Ok(None);
    }

    let attempt = draft.attempt(&allocations[0].uid);
    let links = (0..)
        .zip(senders)
        .zip(allocations)
        .map(|((rank, sender), allocation)| Link::open(rank, sender, allocation));
    let links = links.try_collect()?;
    let mut gang =
        Gang { client, draft, attempt, links, checks: JoinSet::new(), signals_passed: 0 };

    if gang.supervise(signals).await? {
        return gang.finish(signals).await.map(Some);
    }
    gang.abandon(plan, signals).await.map(|()| None)
}

/// Finds the destination of `ssh`, without showing the errors of the other one.
async fn probe(client: &Client, draft: &Submission, worker: &str) -> Result<io::Result<Sender>> {
    let worker = client.worker_get(worker, None).await?.worker.unwrap_or_default();
    let mut sender = Sender::new(draft, &worker);
    Ok(sender.send(Action::Probe).await.map(|()| sender))
}

impl Link {
    /// Starts the `run` of a rank. Only the first one gets the input of this process.
    fn open(rank: u32, sender: Sender, allocation: v1::Allocation) -> io::Result<Link> {
        let (stdout, stdout_end) = forward(Marked::new(rank, io::stdout()))?;
        let (stderr, stderr_end) = forward(Marked::new(rank, io::stderr()))?;
        let stdin = if rank == 0 { Stdio::inherit() } else { Stdio::null() };

        let worker = allocation.worker.clone();
        let start = Action::Start { index: 0, version: 0, held: allocation.into() };
        let (process, _order) = sender.attach_to(start, false, [stdin, stdout, stderr])?;
        Ok(Link {
            worker,
            sender,
            process,
            is_closed: false,
            outputs: [stdout_end, stderr_end],
            is_being_checked: false,
            is_out_of_contact: false,
            _order,
        })
    }
}

/// Returns a pipe whose content a thread copies, and a channel that closes at its end.
#[expect(
    clippy::disallowed_types,
    reason = "the copy can block for as long as the job runs, which would delay the shutdown of a \
              runtime"
)]
fn forward(mut to: impl Write + Send + 'static) -> io::Result<(Stdio, oneshot::Receiver<()>)> {
    let (mut reader, writer) = io::pipe()?;
    let (done, end) = oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        // After an error, the pipe closes, and the program gets SIGPIPE as in a shell.
        let _ = io::copy(&mut reader, &mut to);
        drop((to, done));
    })?;
    Ok((writer.into(), end))
}

/// Waits until a further connection has closed. Cancel-safe.
async fn next_close(links: &mut [Link]) {
    let open = links.iter_mut().filter(|link| !link.is_closed).map(|link| {
        Box::pin(async {
            let _ = link.process.wait().await;
            link.is_closed = true;
        })
    });
    match open.collect_vec() {
        open if open.is_empty() => pending().await,
        open => drop(select_all(open).await),
    }
}

impl Gang<'_> {
    /// Waits until each rank has ended or is out of contact. Returns false if the start was
    /// withdrawn.
    async fn supervise(&mut self, signals: &mut Signals) -> Result<bool> {
        let start_deadline = Instant::now() + START_TIMEOUT;
        loop {
            let (mut signal, mut may_check) = (None, true);
            tokio::select! {
                () = next_close(&mut self.links) => {}
                () = sleep(CHECK_INTERVAL) => {}
                received = signals.next() => (signal, may_check) = (Some(received.signal), false),
                Some(checked) = self.checks.join_next() => {
                    let (rank, is_out_of_contact) = checked.expect("a check does not panic");
                    self.links[rank].is_being_checked = false;
                    self.links[rank].is_out_of_contact = is_out_of_contact;
                    may_check = false;
                }
            }

            // A file server that fails for a moment must not end the job.
            if let Err(error) = self.draft.refresh() {
                warn!("cannot read the state of the job: {error}");
            }

            let is_in_vain = signal.is_some_and(|signal| signals::TERMINATING.contains(&signal))
                || self.links.iter().any(|link| link.is_closed)
                || Instant::now() > start_deadline;
            if is_in_vain && self.draft.jobs[&0].start().is_none() && self.draft.withdraw_start()? {
                return Ok(false);
            }
            if let Some(signal) = signal {
                self.pass_on(signal)?;
            }

            if self.draft.jobs[&0].start().is_none() {
                continue;
            }
            if self.is_over() {
                return Ok(true);
            }
            if may_check {
                self.check_unconfirmed().await;
            }
        }
    }

    fn pass_on(&mut self, signal: Signal) -> io::Result<()> {
        if signals::SUSPENDING.contains(&signal) {
            raise_with_default_action(signal);
        } else if ![Signal::CONT, Signal::WINCH].contains(&signal) {
            match self.attempt.record_signal(self.signals_passed, signal.as_raw()) {
                Ok(()) => self.signals_passed += 1,
                // The connections end with this process, and each program then gets SIGHUP.
                Err(error) if signals::TERMINATING.contains(&signal) => return Err(error),
                Err(error) => warn!("cannot forward signal {}: {error}", signal.as_raw()),
            }
        }
        Ok(())
    }

    /// An unreachable machine may come back. So its open connection is given up only after another
    /// rank has failed.
    fn is_over(&self) -> bool {
        let Ok(progress) = self.attempt.read() else { return false };
        let has_failure = matches!(progress.failure(), Ok(Some(_)));
        (0..).zip(&self.links).all(|(rank, link)| {
            progress.has_ended(rank) || link.is_out_of_contact && (link.is_closed || has_failure)
        })
    }

    /// Checks the `run` of each rank that has lost its connection or its allocation. The orphans of
    /// a killed `run` can keep its connection open.
    async fn check_unconfirmed(&mut self) {
        let Ok(progress) = self.attempt.read() else { return };
        let held =
            timeout(STEP_TIMEOUT, read_held(self.client, &self.draft.spec.claim().name)).await;
        let unconfirmed = match &held {
            Ok(Ok(held)) => self.draft.unconfirmed(0, held),
            _ => Vec::new(),
        };

        for (rank, link) in self.links.iter_mut().enumerate() {
            let is_suspect =
                link.is_closed || unconfirmed.iter().any(|start| start.worker == link.worker);
            link.is_out_of_contact &= is_suspect;
            if is_suspect && !link.is_being_checked && !progress.has_ended(rank as u32) {
                link.is_being_checked = true;
                let (mut sender, is_closed) = (link.sender.clone(), link.is_closed);
                self.checks.spawn(async move {
                    (rank, sender.send(Action::Reap).await.is_err() || is_closed)
                });
            }
        }
    }

    /// Waits for the rest of the output, and returns the exit code of the job.
    async fn finish(mut self, signals: &mut Signals) -> Result<u8> {
        let start = self.draft.jobs[&0].start().cloned().expect("the job has started");
        self.draft.conclude(0, &start)?;

        let progress = self.attempt.read()?;
        let has_code =
            |rank: &u32| matches!(progress.end(*rank), Ok(Some(End { code: Some(_), .. })));
        let ended = (0..).zip(&mut self.links).filter(|(rank, _)| has_code(rank));
        tokio::select! {
            _ = join_all(ended.flat_map(|(_, link)| &mut link.outputs)) => {}
            _ = signals.next_termination() => {}
        }

        let record = &self.draft.jobs[&0];
        let mut end = End {
            state: record.state(),
            code: record.exit_code(),
            reason: record.reason.clone(),
            continues: false,
        };
        if record.state() == State::Running {
            let silent = start.ranks().filter(|(rank, _)| !progress.has_ended(*rank));
            let lost = format!(
                "no contact with {}; `portwarden list --mine` shows whether the program still runs \
                 there",
                silent.map(|(_, start)| &start.worker).join(", ")
            );

            let first = progress.failure()?.map(|failure| failure.rank).filter(has_code);
            let Some((rank, failed)) = first.zip(first.and_then(|rank| progress.end(rank).ok()?))
            else {
                return Err(JobError::OutcomeUnknown(lost));
            };
            warn!("{lost}");
            end = failed.naming(rank, &self.links[rank as usize].worker);
        }

        match end.code {
            _ if record.state() == State::Waiting && signals.last_termination().is_none() => {
                Err(RunError::Requeue(end.reason).into())
            }
            None => Err(JobError::OutcomeUnknown(end.reason)),
            Some(code) => {
                if end.state != State::Succeeded {
                    warn!("{}", end.reason);
                }
                Ok(code)
            }
        }
    }

    /// Ends a start that was withdrawn. A rank that was not ready is at fault if it has failed, or
    /// if no other one has.
    async fn abandon(mut self, plan: &mut Plan, signals: &mut Signals) -> Result {
        let is_ready = |rank: &u32| self.attempt.ready_file(*rank).exists();
        let late = (0..).zip(&self.links).filter(|(rank, _)| !is_ready(rank)).map(|(_, link)| link);
        let at_fault = late.max_set_by_key(|link| link.is_closed).into_iter();
        let at_fault = at_fault.map(|link| link.worker.clone()).collect_vec();

        // The ranks give their grants back, and then close their output.
        let outputs = self.links.iter_mut().flat_map(|link| &mut link.outputs);
        let _ = timeout(STEP_TIMEOUT, join_all(outputs)).await;
        if let Some(received) = signals.last_termination() {
            return Err(RunError::Stopped(received.signal).into());
        }

        if at_fault.is_empty() {
            warn!("{}; requesting the ranks again", self.draft.jobs[&0].reason);
        }
        for worker in at_fault {
            plan.avoid(&worker, "the start has failed");
        }
        Ok(())
    }
}
