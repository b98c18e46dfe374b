//! Finds the machines on which a program can start, and runs it there for `portwarden run --anywhere`.
//!
//! This process waits for the grant. The `run` on the granted worker takes it over, and records the exit code in a draft
//! submission. The exit code of `ssh` could not distinguish that of the program from a lost connection.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use itertools::Itertools as _;
use portwarden_agent::host::gpus::NoGpus;
use portwarden_agent::host::signals::{self, Signals, raise_with_default_action};
use portwarden_agent::host::{Host as _, Linux, wall_clock_ms};
use portwarden_agent::run::{self, Grant, Job, PlaceReport, RunError, SUMMARY_TARGET};
use portwarden_client::{Client, ClientError, Keeper};
use portwarden_jobs::{Action, Program, Sender, Spec, State, Submission, excluding};
use portwarden_machine::terminal::printable;
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;
use rustix::process::Signal;
use tokio::time::Instant;
use tonic::Code;
use tracing::{info, warn};

use super::error::CliError;
use super::globals::Globals;
use super::queue::{self, Named};
use super::{account, parse};

const PROBES_AT_ONCE: usize = 16;
/// The confirm deadline of a job that is confirmed as soon as it starts. It frees the grant of a dead scheduler.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(120);
/// The TTL of the lease for a dry run, which expires if the command is killed.
const DRY_RUN_TTL: Duration = Duration::from_secs(60);
const INTERRUPTED: u8 = 130;

/// A job, and the workers on other machines that its claim accepts.
pub struct Plan {
    pub spec: Spec,
    pub remote: Vec<v1::Worker>,
}

impl Plan {
    /// `origin` is the worker of this machine.
    pub async fn new(
        client: &Client,
        globals: &Globals,
        job: &Job,
        origin: String,
        anywhere: bool,
    ) -> anyhow::Result<Plan> {
        let mut workers = accepted_workers(client, &job.claim).await?;
        workers.retain(|worker| job.claim.gpus.is_none() || !worker.gpus.is_empty());
        let here = host().identity()?;
        // A worker without an agent has no identity. It counts as this machine if the user has selected it.
        let (local, remote): (Vec<_>, _) = workers.into_iter().partition(|worker| {
            let there = worker.spec.as_ref().and_then(|spec| spec.identity.as_ref());
            worker.name == origin || there.map_or(!anywhere, |it| it.is_same_namespace(&here))
        });
        let mut claim = job.claim.clone();
        if claim.ports.is_empty() && job.contained.is_none() {
            claim.confirm_within_ms = parse::ms(HANDOVER_TIMEOUT);
        }
        let spec = Spec {
            claim,
            priority: job.priority,
            preemptible: job.preemptible,
            time_ms: job.time.map_or(0, parse::ms),
            wait: job.wait,
            requeue: job.requeue,
            directory: std::env::current_dir()?,
            submitted_at_ms: wall_clock_ms(),
            connection: globals.connection_flags()?,
            local: local.into_iter().map(|worker| worker.name).chain([origin.clone()]).collect(),
            origin,
            ..Spec::default()
        };
        Ok(Plan { spec, remote })
    }

    /// Probes the other machines, and warns of the unusable ones. It is an error if the job can never start.
    pub async fn check(&mut self, client: &Client) -> anyhow::Result<()> {
        self.dry_run(client).await?;
        // A job can wait for a machine that is down, and its probe would only time out.
        for lost in self.remote.extract_if(.., |it| it.phase() == v1::WorkerPhase::Lost) {
            warn!("cannot use {} until its agent reports again", lost.name);
        }
        if self.remote.is_empty() {
            return Ok(());
        }
        let (_guard, draft) = account::store()?.draft(&self.spec, &Program::of_this_process()?)?;
        let probe = |mut sender: Sender| async move { sender.send(Action::Probe).await };
        let senders = self.remote.iter().map(|worker| Sender::new(&draft, worker));
        let probes = stream::iter(senders).map(probe).buffered(PROBES_AT_ONCE);
        for (worker, probed) in self.remote.iter().zip(probes.collect::<Vec<_>>().await) {
            probed.unwrap_or_else(|error| avoid(&mut self.spec, &worker.name, &error.to_string()));
        }
        self.dry_run(client).await
    }

    /// Checks that the cluster would grant or queue the job with the longest name.
    async fn dry_run(&self, client: &Client) -> anyhow::Result<()> {
        let request = request(&self.spec)?;
        let wait_lease = client.lease_grant(DRY_RUN_TTL).await?.lease.unwrap_or_default().id;
        let tried =
            client.submit(v1::AllocateRequest { dry_run: true, wait_lease, ..request }).await;
        client.lease_revoke(wait_lease).await?;
        match tried {
            Err(error)
                if error.code() == Some(Code::PermissionDenied) && !self.remote.is_empty() =>
            {
                anyhow::bail!("{error}; a machine that has joined as a worker cannot use others")
            }
            tried => Ok(tried.map(drop)?),
        }
    }
}

async fn accepted_workers(client: &Client, claim: &v1::Claim) -> anyhow::Result<Vec<v1::Worker>> {
    let selector = match &claim.placement {
        Some(Placement::Worker(name)) => {
            return Ok(Vec::from_iter(client.worker_get(name, None).await?.worker));
        }
        Some(Placement::Select(selection)) => selection.selector.clone(),
        None => String::new(),
    };
    Ok(client.worker_list(v1::ListWorkersRequest { selector, ..Default::default() }).await?.items)
}

pub fn host() -> Arc<Linux> {
    Arc::new(Linux::new(Box::new(NoGpus)))
}

fn avoid(spec: &mut Spec, worker: &str, why: &str) {
    warn!("cannot use {worker}: {}", printable(why));
    spec.unusable.insert(worker.into(), why.into());
}

/// Returns the request of the last job, without the unusable workers.
fn request(spec: &Spec) -> Result<v1::AllocateRequest, CliError> {
    let placement = excluding(&spec.claim, spec.unusable.keys()).ok_or_else(|| {
        let worker = spec.unusable.keys().join(", ");
        CliError::Conflict(format!("worker {worker} is not this machine, and is unusable"))
    })?;
    let mut request = spec.request(spec.last_index());
    request.claims[0].placement = Some(placement);
    Ok(request)
}

/// Returns a hint if a claim waits for the GPUs of one worker, and would be granted on another one.
pub async fn free_elsewhere(client: &Client, claim: v1::Claim) -> Option<String> {
    let (Some(Placement::Worker(own)), Some(_)) = (&claim.placement, &claim.gpus) else {
        return None;
    };
    let Named::Waiting(_) = queue::look_up(client, &claim.name).await.ok()? else { return None };
    let placement = excluding(&v1::Claim::default(), [own].into_iter());
    let trial = v1::Claim { name: client.new_uid(), placement, ..claim.clone() };
    let other = client.allocate_dry_run(vec![trial]).await.ok()?.allocations.pop()?.worker;
    Some(format!("{other} has free GPUs; with --anywhere, jobs also start on other machines"))
}

/// Runs the program on the worker that the cluster grants, and returns its exit code. An error can be a [`RunError`].
pub async fn run(client: &Client, job: &Job, mut plan: Plan) -> anyhow::Result<u8> {
    plan.spec.is_attached = true;
    plan.check(client).await?;
    let (mut spec, mut signals) = (plan.spec, Signals::listen()?);
    let code = loop {
        let held = wait_for_grant(client, request(&spec)?, job.wait, &mut signals).await?;
        let id = [v1::ClaimId { name: held.name.clone(), uid: held.uid.clone() }];
        if spec.local.contains(&held.worker) {
            let has_agent = run::check_host(client, &*host(), &held.worker).await?;
            let grant = Grant::take_over(client, &held, has_agent, job.lease_ttl).await?;
            match run::run_in(client.clone(), host(), job, &mut signals, grant).await {
                Err(RunError::Preempted(why)) if job.requeue => warn!("{why}; waiting again"),
                ended => break ended?,
            }
            continue;
        }
        let (_guard, mut draft) = account::store()?.draft(&spec, &Program::of_this_process()?)?;
        let worker = client.worker_get(&held.worker, None).await?.worker.unwrap_or_default();
        let attached = attach(&mut draft, &worker, held, &mut signals).await;
        if withdraw_start(&mut draft)? {
            client.cancel(&id).await?;
            if let Some(received) = signals.last_termination() {
                return Err(RunError::Stopped(received.signal).into());
            }
            let why =
                attached.map_or_else(|error| error.to_string(), |()| "the start has failed".into());
            avoid(&mut spec, &worker.name, &why);
            continue;
        }
        let (record, name, worker) = (&draft.jobs[&0], &spec.claim.name, &worker.name);
        match record.exit_code {
            Some(_) if record.state == State::Waiting => warn!("waiting again"),
            Some(code) => break code,
            None => Err(CliError::TimedOut(format!(
                "outcome unknown: the connection to {worker} has ended before the program; \
                 `portwarden history --name {name}` shows whether it still runs"
            )))?,
        }
    };
    // A shell leaves its loop after Ctrl-C only if the command has died of the signal.
    let by_terminal = signals
        .last_termination()
        .map_or(has_terminal(), |it| it.sender == signals::Sender::Terminal);
    if code == INTERRUPTED && by_terminal {
        raise_with_default_action(Signal::INT);
    }
    Ok(code)
}

async fn wait_for_grant(
    client: &Client,
    request: v1::AllocateRequest,
    wait: Option<Duration>,
    signals: &mut Signals,
) -> Result<v1::Allocation, RunError> {
    let mut waiter = Keeper::start(client.clone()).wait_for(request);
    let mut report = PlaceReport::default();
    let show = |place: &_| {
        report.update(place).iter().for_each(|text| info!(target: SUMMARY_TARGET, "{text}"))
    };
    let granted = tokio::select! {
        granted = waiter.granted_before(wait.map(|wait| Instant::now() + wait), show) => granted.map_err(RunError::from),
        signal = signals.next_termination() => Err(RunError::Stopped(signal)),
    };
    // If this fails, the request ends with its lease.
    let _: Result<(), ClientError> = waiter.cancel().await;
    Ok(granted?.pop().unwrap_or_default())
}

/// Runs `ssh` until it ends. It cannot forward signals, so each one is a further order.
async fn attach(
    draft: &mut Submission,
    worker: &v1::Worker,
    held: v1::Allocation,
    signals: &mut Signals,
) -> io::Result<()> {
    let mut sender = Sender::new(draft, worker);
    // The probe finds the destination, without showing the errors of the other one.
    sender.send(Action::Probe).await?;
    let start = Action::Start { index: 0, version: 0, held: held.into() };
    let (mut ssh, _files) = sender.attach(start, has_terminal())?;
    loop {
        let signal = tokio::select! {
            ended = ssh.wait() => return ended.map(drop),
            received = signals.next() => received.signal,
        };
        if signals::SUSPENDING.contains(&signal) {
            raise_with_default_action(signal);
        } else if signals::TERMINATING.contains(&signal) && withdraw_start(draft)? {
            return Ok(());
        } else if ![Signal::CONT, Signal::WINCH].contains(&signal)
            && let Err(error) = sender.send(Action::Signal(signal.as_raw())).await
        {
            warn!("cannot forward signal {}: {}", signal.as_raw(), printable(&error.to_string()));
            if signals::TERMINATING.contains(&signal) {
                return Ok(());
            }
        }
    }
}

/// Prevents the start of the program. Returns false if it may have started.
fn withdraw_start(draft: &mut Submission) -> io::Result<bool> {
    if draft.jobs[&0].version == 0 {
        draft.set(0, State::Stopped, "")?;
    }
    draft.refresh()?;
    Ok(draft.jobs[&0].start.is_none())
}

/// A remote terminal would merge stdout and stderr, and change the bytes of a pipe.
fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}
