//! Starts the program of a job, waits until it is ready, and ends all its processes.
//!
//! The program is started a second time only if it has never been ready, and a socket of another
//! process has one of the ports on which it has not listened. Every other failure is the program's
//! own, and keeps its exit code.
//!
//! A program that ends after its [`Notice`] counts as stopped, whatever its exit code is.

use std::collections::BTreeSet;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use portwarden_client::StartAttempt;
use portwarden_enforce::client::Call;
use portwarden_enforce::{Action, JobSettings};
use portwarden_probes::{Host, liveness_of, own_process};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_util::RepeatedWarning;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::container::Running;
use super::deadlines::{KILL_PERCENT, STOP_TIMEOUT, TERM_PERCENT, torchrun_timeout};
use super::drain::Drain;
use super::gpu_names::{self, Indexes};
use super::health::{HealthCheck, Probe};
use super::holder::{Holder, find_again};
use super::monitor::stop_reason;
use super::notice::{Notice, STOP_FILE_VARIABLE};
use super::ports::{self, Conflict, probe_ports};
use super::readiness::{ReadinessCheck, Stage};
use super::server_rank::{ServerRank, longest_stop_delay};
use super::torchrun_port::TorchrunPort;
use super::{JobSpec, RunError, SUMMARY_TARGET, program, unless_signalled};
use crate::child::{ChildEvent, Program};
use crate::signals::{Received, Signals};

/// Time in which orphaned child processes may end without a signal. A `tee` in a script still has
/// output to write.
const ORPHAN_DELAY: Duration = Duration::from_millis(500);
/// Longest delay of the notice by the check of a container whose client has ended.
const FINISH_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait for killed processes to end. A process that waits for a disk ends late.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// SIGKILL is repeated, because a process may have forked after the last scan.
const KILL_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait for the cluster to record another handle. Signals are not forwarded meanwhile.
const HANDLE_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Supervisor<'a> {
    host: Arc<dyn Host>,
    job: &'a JobSpec,
    signals: &'a mut Signals,
    drain: Drain,
    /// A program also runs on a machine without a temporary directory, but then gets no notice.
    notice: Option<Notice>,
    /// The variables of the program that do not follow from its allocation.
    variables: Vec<(String, String)>,
    /// The ports that were reported to the cluster, in this order.
    replaced: Vec<u16>,
    /// The conflict that has ended the last start of the program.
    restart_reason: Option<String>,
    /// Some processes of the program could not be ended. They may still use its ports.
    pub processes_left: bool,
    /// The exit code of the last start of the program, also if `run` has stopped it.
    pub exit_code: Option<u8>,
}

/// The result of one start of the program.
enum Outcome {
    Exited(u8),
    /// The program exited with this code, which is not 0, before it was ready.
    Failed(u8),
    /// The program still runs, but another process listens on its port.
    PortTaken(Conflict),
}

impl<'a> Supervisor<'a> {
    pub fn new(
        host: Arc<dyn Host>,
        job: &'a JobSpec,
        signals: &'a mut Signals,
        holder: &Holder,
    ) -> Self {
        let notice = Notice::prepare().inspect_err(|error| {
            warn!(
                "the program gets no {STOP_FILE_VARIABLE}; set TMPDIR to a writable directory: \
                 {error}"
            );
        });
        Supervisor {
            host,
            job,
            signals,
            drain: Drain::new(holder.client.clone(), holder.held.clone()),
            notice: notice.ok(),
            variables: Vec::new(),
            replaced: Vec::new(),
            restart_reason: None,
            processes_left: false,
            exit_code: None,
        }
    }

    /// Runs the program and returns its exit code. Afterwards none of its processes is left, or
    /// `processes_left` is set.
    pub async fn supervise(&mut self, holder: &mut Holder) -> Result<u8, RunError> {
        if let Some(rank) = ServerRank::of(&holder.client, &holder.held) {
            unless_signalled(join_server(&rank, self.job, holder), self.signals).await?;
        }

        let (client, held) = (holder.client.clone(), holder.held.clone());
        self.variables.extend(torchrun_timeout(&client, &held, self.job.stop_grace).await);

        // A rank has a granted port for torchrun.
        let torchrun_port =
            if holder.position.is_some() { None } else { TorchrunPort::reserve_for(self.job) };
        if let Some(port) = &torchrun_port {
            self.variables.extend(port.variables());
        }

        let ports_in_use = |with_closing| ports::list_in_use(&client, &held, with_closing);
        // The ports of a gang were settled before its start.
        let retries = if holder.gang.is_some() { 0 } else { self.job.retries };
        let ended = client.start_avoiding(held.clone(), retries, ports_in_use, async |held| {
            holder.held = held.clone();
            let conflict = match self.attempt(holder).await? {
                Ok(code) => return Ok(StartAttempt::Started(code)),
                // The cluster replaces the whole server.
                Err(Conflict { port, why, .. }) if held.rank.is_some() => {
                    return Err(RunError::Gone(format!("port {port} is in use: {why}")));
                }
                Err(conflict) => conflict,
            };

            self.replaced.push(conflict.port);
            // A tolerable port may stay, and so does the cluster's deadline for the confirmation
            // then.
            if !conflict.is_tolerable {
                holder.restart_confirm_time();
            }
            Ok::<_, RunError>(conflict.into_attempt())
        });
        Ok(ended.await?.1)
    }

    /// Runs the program on the current ports. Returns its exit code, or a port that must be
    /// replaced.
    async fn attempt(&mut self, holder: &mut Holder) -> Result<Result<u8, Conflict>, RunError> {
        let (client, held) = (holder.client.clone(), holder.held.clone());
        let lost = holder.wait_until_lost();
        let has_container = self.job.contained.is_some();
        let is_settled = holder.position.is_some();
        let prepare = async {
            let (mut probed, enforced) =
                ports::prepare_start(&client, self.job, &held, &self.replaced).await?;
            probed.in_use.take_if(|conflict| is_settled && conflict.is_tolerable);
            let indexes = gpu_names::choose(&client, &held, has_container, enforced).await;
            Ok::<_, RunError>((probed, indexes, enforced.is_some()))
        };
        let (probed, indexes, is_enforced) = tokio::select! {
            // The probe is polled first. If the ports are free, it is ready at once, and the watch
            // in `lost` is never started.
            biased;
            prepared = prepare => prepared?,
            signal = self.signals.next_termination() => return Err(RunError::Stopped(signal)),
            () = holder.wait_until_ending() => return Err(RunError::LeaseEnds),
            lost = lost => return Err(lost),
        };
        if let Some(conflict) = probed.in_use {
            return Ok(Err(conflict));
        }

        let mut child = if is_enforced {
            self.start_as_job(holder, indexes).await?
        } else {
            self.start(holder, indexes, None)?
        };
        let mut readiness =
            ReadinessCheck::new(self.host.clone(), self.job.ready, &holder.awaited());
        let started = self.wait_until_ready(&mut child, &mut readiness, holder).await;
        let was_ready = matches!(started, Ok(None));
        holder.loopback_ports.clone_from(&readiness.loopback_ports);
        let outcome = match started {
            Ok(Some(outcome)) => Ok(outcome),
            Ok(None) => self.keep_running(&mut child, holder).await.map(Outcome::Exited),
            Err(error) => Err(error),
        };

        let outcome = self.finish(&mut child, holder, outcome, was_ready).await;

        let may_restart = !self.processes_left && self.signals.last_termination().is_none();
        let conflict = match outcome? {
            Outcome::PortTaken(conflict) => conflict,
            // All processes of the program have ended, so any socket with an owner is a foreign
            // one.
            Outcome::Failed(code) if may_restart => {
                let Some(conflict) = probe_ports(&readiness.unused()).in_use else {
                    warn_of_closing_ports(probed.closing.keys().collect(), &readiness.unused());
                    return Ok(Ok(code));
                };
                Conflict {
                    why: format!("the program ended with {code}; {}", conflict.why),
                    ..conflict
                }
            }
            Outcome::Exited(code) | Outcome::Failed(code) => return Ok(Ok(code)),
        };
        self.restart_reason = Some(format!("port {} is in use: {}", conflict.port, conflict.why));
        Ok(Err(conflict))
    }

    /// Ends all processes of an attempt, records the exit code, and returns the final outcome.
    async fn finish(
        &mut self,
        child: &mut Running,
        holder: &mut Holder,
        outcome: Result<Outcome, RunError>,
        was_ready: bool,
    ) -> Result<Outcome, RunError> {
        let mut outcome = settle_race_with_stop(child, holder, outcome).await;
        if let Some(status) = child.process.unexpected_death() {
            warn!("the program was killed: {status}");
        }
        if let Some(gang) = &holder.gang
            && !matches!(outcome, Ok(Outcome::Exited(0)))
        {
            // The programs of the other ranks may end once this one has its notice or has ended,
            // and must not decide the result of the job.
            gang.report_failure(holder.deadlines.grace()).await;
        }

        if outcome.as_ref().is_err_and(RunError::is_stop) {
            self.give_notice();
            self.wait_for_stop_delay(child, holder).await;
        }

        let has_ended_by_itself = child.has_ended();
        let needed_kill = self.end_all(child, holder, was_ready).await;
        self.exit_code = child.process.exit_code();
        if self.processes_left {
            holder.retire().await;

            // The remaining processes run as another user, as below `sudo`, or wait for a device.
            // The oldest becomes the handle, so the allocation stays after `run` has exited.
            let oldest = child.process.oldest_process();
            replace_handle(child, holder, oldest, HANDLE_TIMEOUT).await;
        }

        if let (Err(reason), Some(code)) = (&mut outcome, self.exit_code) {
            let last_step = if has_ended_by_itself {
                "the notice"
            } else if needed_kill {
                "SIGKILL"
            } else {
                "SIGTERM"
            };
            reason.explain_stop(&format!("the program ended with {code} after {last_step}"));
        }
        outcome
    }

    fn give_notice(&self) {
        if let Some(Err(error)) = self.notice.as_ref().map(Notice::give) {
            warn!("cannot create the file of {STOP_FILE_VARIABLE}: {error}");
        }
    }

    /// Forwards signals until the program has ended or is suspended, or SIGTERM is due.
    async fn wait_for_stop_delay(&mut self, child: &mut Running, holder: &mut Holder) {
        let longest = longest_stop_delay(self.job, &holder.held);
        let mut delay = self.drain.delay_left().unwrap_or(longest);
        if delay.is_zero() || child.has_ended() {
            return;
        }

        if let Some(grace) = holder.deadlines.grace() {
            delay = delay.min(grace * TERM_PERCENT / 100);
        }
        let further_rank =
            ServerRank::of(&holder.client, &holder.held).filter(|_| holder.held.is_further_rank());
        let when = if further_rank.is_some() { "after the end of rank 0, or in" } else { "in" };
        info!(target: SUMMARY_TARGET, "the program has the notice to stop; SIGTERM follows {when} \
                                       {delay:?}");

        // Rank 0 may still have open requests if it has only lost contact with the cluster.
        let shortest = sleep(self.job.stop_delay);
        let end_of_first = OptionFuture::from(further_rank.map(async |rank| {
            shortest.await;
            rank.wait_for_end_of_first().await;
        }));

        // A grace can also begin during the delay.
        let half_of_grace = holder.wait_for_grace(TERM_PERCENT);
        tokio::select! {
            _ = self.next_event(child) => {}
            () = holder.wait_until_ending() => {}
            () = half_of_grace => {}
            Some(()) = end_of_first => {}
            () = sleep(delay) => {}
        }
    }

    /// Starts the program in a cgroup that the enforcing agent creates for it.
    async fn start_as_job(
        &mut self,
        holder: &Holder,
        indexes: Indexes,
    ) -> Result<Running, RunError> {
        // The agent applies the grace instead if the stop has one.
        let stop_within = longest_stop_delay(self.job, &holder.held)
            + self.job.stop_grace.unwrap_or(STOP_TIMEOUT);
        let settings = JobSettings { stop_within, has_container: self.job.contained.is_some() };
        let entry = Arc::new(Call::new(&holder.held, Action::Enter(settings))?);
        match (self.start(holder, indexes, Some(entry.clone())), entry.response()) {
            // The agent may have received a stop mark before this process has.
            (Err(RunError::NotStarted { .. }), Err(refusal)) => {
                let found = find_again(&holder.client, &holder.held).await.ok().flatten();
                let stopped = found.and_then(|found| stop_reason(&holder.held, &found));
                Err(stopped.unwrap_or(RunError::Host(refusal)))
            }
            (started, _) => started.map(|child| child.sharing(&holder.held)),
        }
    }

    fn start(
        &mut self,
        holder: &Holder,
        indexes: Indexes,
        entry: Option<Arc<Call>>,
    ) -> Result<Running, RunError> {
        if let Some(received) = self.signals.last_termination() {
            return Err(RunError::Stopped(received.signal));
        }
        if self.processes_left {
            return Err(
                std::io::Error::other("processes of the last start are still running").into()
            );
        }
        // A grant from the queue can have a stop mark before it arrives.
        if let Some(reason) = stop_reason(&holder.held, &holder.held) {
            return Err(reason);
        }
        // The requests to the cluster may have taken so long that the lease is about to expire.
        if holder.is_ending() {
            return Err(RunError::LeaseEnds);
        }

        if let Some(reason) = self.restart_reason.take() {
            warn!("starting the program again, because {reason}");
        }
        let JobSpec { command, contained, all_gpus_visible, .. } = self.job;
        info!(target: SUMMARY_TARGET, "{}", program::summary(&holder.held));
        if std::env::var_os("SSH_CONNECTION").is_some()
            && let Some(advice) = program::tunnel_advice(&holder.held)
        {
            info!(target: SUMMARY_TARGET, "{advice}");
        }
        info!(program = program::display(command), "starting the program");

        let make = |cidfile: Option<&Path>| {
            let mut program = match &holder.position {
                Some(position) => position.program(self.job, &holder.held, cidfile, indexes),
                None => {
                    program::program(command, &holder.held, cidfile, *all_gpus_visible, indexes)
                }
            }?;
            program.env.extend(self.variables.clone());
            if let Some(notice) = &self.notice {
                notice.pass_to(&mut program);
            }
            Ok(Program { entry, ..program })
        };
        Running::start(self.host.clone(), contained.clone(), make).map_err(|error| {
            let code = program::exit_code_of(&error);
            self.exit_code = Some(code);
            RunError::NotStarted { program: program::display(&command[..1]), error, code }
        })
    }

    /// Waits until the program is ready and returns `None`, or returns the reason for which it is
    /// not.
    async fn wait_until_ready(
        &mut self,
        child: &mut Running,
        readiness: &mut ReadinessCheck,
        holder: &mut Holder,
    ) -> Result<Option<Outcome>, RunError> {
        let mut listens = readiness.is_needless() && !child.is_contained();
        let check = HealthCheck::new(self.job, &holder.held);
        let mut healthy = pin!(async {
            if let Some(check) = &check {
                check.wait_until_ready().await;
            }
        });

        let mut deadline = Instant::now() + self.job.start_timeout;
        let mut lost = pin!(holder.wait_until_lost());
        let mut check_failure = RepeatedWarning::default();
        while !listens || check.is_some() {
            tokio::select! {
                event = self.next_event(child) => match event {
                    ChildEvent::Ended(0) => return Ok(Some(Outcome::Exited(0))),
                    ChildEvent::Ended(code) => return Ok(Some(Outcome::Failed(code))),
                    ChildEvent::Suspended => {
                        let since = Instant::now();
                        self.suspend(child, holder).await?;
                        deadline += since.elapsed();
                    }
                },
                () = holder.wait_until_ending() => return Err(announce(RunError::LeaseEnds)),
                lost = &mut lost => return Err(announce(lost)),
                () = &mut healthy, if listens => break,
                () = sleep(readiness.pause), if !listens => match readiness.run(child).await {
                    Ok(Stage::Ready) => listens = true,
                    Ok(Stage::Foreign { port, owner }) => {
                        let why = format!("{owner} listens on it");
                        let conflict = Conflict { port, why, is_tolerable: false };
                        return Ok(Some(Outcome::PortTaken(conflict)));
                    }
                    Ok(Stage::Waiting) => {}
                    Err(error) => {
                        let why = format!("cannot check whether the program is ready: {error}");
                        check_failure.warn(&why);
                    }
                },
                () = sleep_until(deadline) => {
                    let why = match &check {
                        Some(check) if listens => check.why_not_ready(),
                        _ => "it did not listen on its ports".into(),
                    };
                    holder.report_start_timeout(&why).await;
                    return Err(self.timed_out(&holder.held, listens));
                }
            }
        }
        Ok(None)
    }

    /// The error of a program that is not ready after [`JobSpec::start_timeout`].
    fn timed_out(&self, held: &v1::Allocation, listens: bool) -> RunError {
        if listens && let Some(probe) = Probe::of(self.job) {
            return RunError::NotHealthy {
                check: probe.name().into(),
                within: self.job.start_timeout,
            };
        }
        let ports: Vec<_> = held.port_numbers().iter().map(u16::to_string).collect();
        RunError::NotListening {
            program: program::display(&self.job.command[..1]),
            ports: ports.join(", "),
            within: self.job.start_timeout,
        }
    }

    /// Confirms the allocation of a program that is ready, and again after each suspension. Returns
    /// the exit code, or an error if the program must stop first.
    async fn keep_running(
        &mut self,
        child: &mut Running,
        holder: &mut Holder,
    ) -> Result<u8, RunError> {
        self.drain.delay = longest_stop_delay(self.job, &holder.held);
        let liveness = child.liveness();
        let liveness = liveness
            .inspect_err(|why| warn!("{why}; the agent can only watch the ports of the program"))
            .ok();
        holder.held.liveness.clone_from(&liveness);

        let client = holder.client.clone();
        let check = HealthCheck::new(self.job, &holder.held);
        let lost = loop {
            let lost = holder.wait_until_lost();
            let checking =
                OptionFuture::from(check.as_ref().map(|check| check.keep_checking(&client)));
            let event = tokio::select! {
                // The end of the program is checked first. Otherwise a program that has finished
                // could count as preempted, and be requeued.
                biased;
                event = self.next_event(child) => event,
                lost = confirm_and_keep(holder, liveness.clone()) => break lost,
                lost = lost => break lost,
                Some(never) = checking => match never {},
            };
            match event {
                ChildEvent::Ended(code) => return Ok(code),
                ChildEvent::Suspended => self.suspend(child, holder).await?,
            }
        };
        Err(announce(lost))
    }

    /// Forwards signals until the program has ended or is suspended. Cancel-safe.
    async fn next_event(&mut self, child: &mut Running) -> ChildEvent {
        let event = loop {
            tokio::select! {
                event = child.next_event() => break event,
                received = self.signals.next() => self.forward(child, received),
                () = self.drain.wait_until_due() => self.end_delay(child),
            }
        };
        // The signal that caused the event may still be in the queue, or be held back.
        while let Some(received) = self.signals.try_next() {
            self.forward(child, received);
        }
        if event != ChildEvent::Suspended {
            self.end_delay(child);
        }
        event
    }

    /// Forwards a signal, unless it is a SIGTERM that [`Drain`] holds back.
    fn forward(&mut self, child: &mut Running, received: Received) {
        let is_sigterm = received.signal == Signal::TERM && !child.process.has_sent(received);
        if is_sigterm && self.drain.hold_back(received) {
            self.give_notice();
        } else {
            child.forward(received);
        }
    }

    /// Forwards the SIGTERM that is held back, if there is one.
    fn end_delay(&mut self, child: &mut Running) {
        if let Some(sigterm) = self.drain.take() {
            child.forward(sigterm);
        }
    }

    /// Stops this process with its suspended program, and returns after `fg` or `bg`. The lease is
    /// not renewed meanwhile.
    async fn suspend(&mut self, child: &mut Running, holder: &mut Holder) -> Result<(), RunError> {
        let Some(signal) = child.process.suspended_by() else { return Ok(()) };
        if !holder.stops_without_lease() {
            child.process.stop_supervisor(signal);
            self.resume(child);
            return Ok(());
        }

        warn!(
            "a suspended job does not renew its lease; unless it continues within {} s, it loses \
             its allocation and is killed",
            holder.lease_remaining().as_secs()
        );
        let _frozen = child.process.freeze()?;
        child.process.stop_supervisor(signal);

        let checked = holder.check_after_suspension().await;
        match checked {
            // Another program may already have the ports and GPUs.
            Err(RunError::LeaseEnds) => child.kill(),
            _ => self.resume(child),
        }
        checked
    }

    /// Continues the program, and discards the SIGCONT that has continued this process. If it were
    /// handled later, it could undo the next Ctrl-Z.
    fn resume(&mut self, child: &mut Running) {
        let mut received: Vec<_> = std::iter::from_fn(|| self.signals.try_next()).collect();
        received.retain(|received| received.signal != Signal::CONT);
        child.process.resume();
        for received in received {
            self.forward(child, received);
        }
    }

    /// Ends all remaining processes of the program with SIGTERM. SIGKILL follows after the stop
    /// timeout, or when the grace of a stop by the cluster ends. Returns whether the program itself
    /// needed SIGKILL.
    async fn end_all(&mut self, child: &mut Running, holder: &mut Holder, was_ready: bool) -> bool {
        let end_of_grace = holder.wait_for_grace(KILL_PERCENT);
        let have_ended = tokio::select! {
            // The program gets its SIGTERM even if the grace is already over.
            biased;
            have_ended = self.terminate_all(child, holder, was_ready) => have_ended,
            () = end_of_grace => false,
        };
        if have_ended {
            return false;
        }

        let needs_kill = !child.has_ended();
        warn!("killing the remaining processes of the program");
        let deadline = Instant::now() + KILL_TIMEOUT;
        let mut interval = KILL_INTERVAL;
        while Instant::now() < deadline {
            child.kill();
            if timeout(interval, child.wait_until_all_ended()).await.is_ok() {
                return needs_kill;
            }
            // On a busy host, one check of a container can take longer than the first interval.
            interval *= 2;
        }
        self.processes_left = true;
        needs_kill
    }

    /// Sends SIGTERM, and returns whether all processes have ended within the stop timeout.
    ///
    /// If the program `was_ready` and its processes are slow to end, `run` makes itself the
    /// liveness handle. Otherwise the agent could report the instance as gone, because it does not
    /// recognise an orphan that has changed its environment.
    async fn terminate_all(
        &mut self,
        child: &mut Running,
        holder: &mut Holder,
        was_ready: bool,
    ) -> bool {
        let had_ended = child.has_ended();
        if had_ended && self.wait_until_all_ended(child, holder, ORPHAN_DELAY).await {
            return true;
        }

        let stop_timeout = self.job.stop_grace.unwrap_or(holder.deadlines.default_stop_timeout());
        if child.terminate(stop_timeout) && had_ended {
            warn!("the program has ended; stopping its orphaned child processes");
        }

        let kill_at = Instant::now() + stop_timeout;
        let grace = || kill_at.saturating_duration_since(Instant::now());
        if self.wait_until_all_ended(child, holder, ORPHAN_DELAY.min(grace())).await {
            return true;
        }

        if was_ready {
            let at_most = HANDLE_TIMEOUT.min(grace()).min(holder.time_until_kill());
            replace_handle(child, holder, own_process().ok(), at_most).await;
        }
        self.wait_until_all_ended(child, holder, grace()).await
    }

    /// Forwards signals until all processes have ended. Returns false after `at_most`, or when the
    /// lease is about to expire.
    async fn wait_until_all_ended(
        &mut self,
        child: &mut Running,
        holder: &Holder,
        at_most: Duration,
    ) -> bool {
        let began = Instant::now();
        loop {
            // The time is computed again in each round, because a renewal of the lease extends it.
            let left = at_most.saturating_sub(began.elapsed()).min(holder.time_until_kill());
            tokio::select! {
                biased;
                () = child.wait_until_all_ended() => return true,
                () = std::future::ready(()), if left.is_zero() => return false,
                received = self.signals.next() => child.forward(received),
                () = sleep(left) => {}
            }
        }
    }
}

/// Replaces the ports of a rank that are in use, and waits for the other ranks of its server.
async fn join_server(
    rank: &ServerRank,
    job: &JobSpec,
    holder: &mut Holder,
) -> Result<(), RunError> {
    ports::settle(&holder.client, job, &mut holder.held).await?;

    let (held, lost) = (holder.held.clone(), holder.wait_until_lost());
    let position = tokio::select! {
        position = rank.meet(job, &held) => position?,
        () = holder.wait_until_ending() => return Err(RunError::LeaseEnds),
        lost = lost => return Err(lost),
    };
    holder.position = Some(position);
    Ok(())
}

/// Corrects the outcome of a program that has ended at about the time of a stop.
async fn settle_race_with_stop(
    child: &mut Running,
    holder: &Holder,
    mut outcome: Result<Outcome, RunError>,
) -> Result<Outcome, RunError> {
    // A program that has finished before its notice must not be requeued.
    if outcome.as_ref().is_err_and(RunError::is_stop)
        && let Ok(Some(code)) = timeout(FINISH_CHECK_TIMEOUT, child.finished_with()).await
    {
        outcome = Ok(Outcome::Exited(code));
    }

    // The notice of another rank can reach the program first, through a collective operation.
    if let (Some(gang), Ok(Outcome::Exited(0))) = (&holder.gang, &outcome)
        && let Some(halt) = gang.latest_halt().await
    {
        holder.deadlines.share_grace(halt.grace);
        return Err(RunError::Requested(halt.why));
    }
    outcome
}

/// Logs why the program is about to be stopped, because the error appears only after the program
/// has ended. A requested stop is no cause for a warning.
fn announce(reason: RunError) -> RunError {
    if matches!(reason, RunError::Requested(_)) {
        info!("stopping the program: {reason}");
    } else {
        warn!("stopping the program: {reason}");
    }
    reason
}

/// Lets the agent watch another process instead of the program. A container stays the handle of its
/// allocation.
async fn replace_handle(
    child: &Running,
    holder: &mut Holder,
    process: Option<v1::Process>,
    at_most: Duration,
) {
    if child.is_contained() {
        return;
    }
    if let Some(liveness) = process.and_then(|process| liveness_of(Handle::Process(process)).ok()) {
        let result = timeout(at_most, holder.confirm(Some(liveness))).await;
        info!(?process, ?result, "tried to replace the handle of the allocation");
    }
}

/// Confirms the allocation, then keeps it until the program must stop.
async fn confirm_and_keep(holder: &mut Holder, liveness: Option<v1::Liveness>) -> RunError {
    if let Some(rank) = ServerRank::of(&holder.client, &holder.held) {
        tokio::select! {
            () = rank.wait_until_confirmable() => {}
            () = holder.wait_until_ending() => return RunError::LeaseEnds,
        }
    }

    if let Err(lost) = holder.confirm(liveness.clone()).await {
        return lost;
    }
    info!(
        name = holder.held.name,
        ports = ?holder.held.port_numbers(),
        lease = holder.lease.id(),
        "the program listens; its allocation is confirmed"
    );
    holder.keep(liveness).await
}

/// Logs that closing connections may have caused a failed start. That is only a guess, so the
/// program is not started again.
fn warn_of_closing_ports(closing: BTreeSet<&u16>, unused: &[u16]) {
    if let Some(port) = unused.iter().find(|port| closing.contains(port)) {
        warn!(
            "connections of the last user of port {port} were still closing at the start; for up \
             to 60 s, only a server with SO_REUSEADDR can bind it"
        );
    }
}
