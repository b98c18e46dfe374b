//! The agent, which reports a worker host to the cluster.
//!
//! There is one agent for each worker. It works in three steps:
//!
//! 1. It registers the worker, or reuses its existing record ([`register`]).
//! 2. It follows the worker's record and allocations through a watch ([`worker_view`]).
//! 3. Once an interval it samples the host and reports the sample to the cluster ([`sample`]):
//!    ports in use, whether the holders of allocations are alive, and the state and usage of the
//!    GPUs. It also answers the leader's inquiries ([`findings`]), and records the ports that
//!    listen only on loopback ([`loopback`]).
//!
//! With `--enforce`, it also lets the kernel enforce the grants ([`enforcement`]), and ends the
//! programs in [`overdue_holds`].
//!
//! While its worker is cordoned and no allocation has a GPU, the agent keeps NVIDIA's driver
//! closed, so that an operator can reset the GPUs. They are quarantined meanwhile, and so are
//! checked again before their next grant.
//!
//! The agent makes no decisions. The leader collects the reports and decides which ports to free or
//! to quarantine. The agent keeps these rules, so that the leader can rely on a report:
//!
//! - A report carries the revision that the agent had applied before it took the sample. The leader
//!   ignores the report for anything that changed later.
//! - At most one report is in flight, and old samples are not queued. An agent that loses the
//!   cluster for a day uses no more memory, and continues with a new sample.
//! - The agent reports a process or cgroup as gone only if it would have seen it
//!   ([`Host::blind_spots`]).
//! - If a probe fails, the report proves nothing that depends on it. If that lasts, `status` shows
//!   the reason.
//! - A user's slow processes cannot hold a report back, and its allocations cannot crowd others out
//!   of it ([`portwarden_probes`], [`worker_view`]).
//! - An agent on another boot or in another network namespace can take a worker over only after the
//!   previous agent has been silent for `--worker-lost-after`. Until then the new agent waits.
//! - If the worker is removed, or another agent takes it over, the agent exits with an error. It
//!   does not register the worker again.

mod drift;
mod early_releases;
mod enforcement;
mod error;
mod findings;
mod gpu_record;
mod gpu_report;
mod grant_search;
mod idle;
mod leftover_memory;
mod memory;
mod orphans;
mod overdue_holds;
mod register;
mod sample;
mod slow_gpus;
#[cfg(test)]
mod testing;
mod worker_view;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt as _, OptionFuture, join};
use parking_lot::Mutex;
use portwarden_client::{Client, ClientError};
use portwarden_enforce::{Enforcer, Scope};
use portwarden_probes::{Host, LocalPorts, Seen, loopback};
use portwarden_proto::{Precondition, Reason, v1};
use portwarden_util::{REPEAT_WARNING_AFTER, RepeatedWarning, spawn_blocking};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;
use tracing::{info, warn};

use self::early_releases::EarlyReleases;
pub use self::error::AgentError;
use self::grant_search::GrantSearch;
use self::idle::IdlePeriods;
use self::leftover_memory::LeftoverMemory;
use self::memory::MemoryMeter;
use self::overdue_holds::OverdueHolds;
pub use self::register::{TakeOver, WorkerOptions};
use self::sample::{Plan, SeenOpen};
use self::slow_gpus::SlowGpus;
use self::worker_view::WorkerView;

/// Delay between two attempts to register the worker.
const REGISTER_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Longest timeout of a report. After it, the agent takes a new sample instead of retrying the old
/// one.
const REPORT_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The agent sends at least this many reports in the time after which the cluster declares a silent
/// worker lost, so that one or two of them may fail.
const REPORTS_BEFORE_LOST: u32 = 3;
/// The leader does not count reports that arrive faster than this.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The pause before an early report is this many times as long as the last report, because users
/// can end jobs at will.
const EARLY_REPORT_FACTOR: u32 = 10;
/// The leader needs this many reports to free the GPUs of a released allocation, so all of them are
/// sent early.
const REPORTS_AFTER_RELEASE: u32 = 3;
/// Number of consecutive samples with an unknown after which the agent reports and logs it. A
/// single one is normal: a process that is just exiting can be unreadable for a moment.
const UNKNOWN_SAMPLES_MAX: u32 = 3;
/// For this long after a restore from a backup, ordinary users can adopt GPUs that are enforced.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(300);

/// Watches one worker host and reports it to the cluster. [`Agent::run`] drives it until it is
/// stopped or has no worker any more.
pub struct Agent {
    client: Client,
    host: Arc<dyn Host>,
    worker: String,
    /// Time from the start of one sample to the start of the next.
    interval: Duration,
    options: WorkerOptions,
    identity: v1::Identity,
    /// Random id of this run of the agent. With it, the leader distinguishes reports of a restarted
    /// agent from old ones.
    run_id: String,
    /// Number of the last report. It starts again at 1 with each run.
    sample_number: u64,
    /// The differences in the last report.
    drift: Vec<v1::Drift>,
    seen_open: Arc<Mutex<SeenOpen>>,
    slow_gpus: Arc<Mutex<SlowGpus>>,
    grant_search: Arc<Mutex<GrantSearch>>,
    early_releases: Arc<Mutex<EarlyReleases>>,
    /// The lost grants in the last report.
    lost_grants: Vec<v1::ShownGrant>,
    idle_periods: IdlePeriods,
    leftover_memory: LeftoverMemory,
    memory: MemoryMeter,
    /// The inquiries in the last response, for the next report.
    inquiries: Vec<v1::Inquiry>,
    /// When the worker was last `UNVERIFIED`, which it is after a restore.
    restored_at: Option<Instant>,
    range_warning: Option<String>,
    report_failure: RepeatedWarning,
    ignored_reports: RepeatedWarning,
    gpu_update_failure: RepeatedWarning,
    link_update_failure: RepeatedWarning,
    /// The links that the driver showed when they were last written to the record.
    recorded_links: Vec<v1::GpuLink>,
    unknown: RepeatedWarning,
    /// Number of consecutive samples with an unknown.
    unknown_samples: u32,
    enforcer: Option<Arc<Enforcer>>,
    overdue_holds: OverdueHolds,
    node_ports: Vec<u16>,
}

/// Whether a retry of the same request may succeed.
fn is_transient(error: &ClientError) -> bool {
    matches!(error, ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. })
        || error.reason() == Some(Reason::LowSpace)
}

impl Agent {
    pub fn new(
        client: Client,
        host: Arc<dyn Host>,
        worker: String,
        interval: Duration,
        options: WorkerOptions,
    ) -> Result<Self, AgentError> {
        let identity = host.identity().map_err(AgentError::NoIdentity)?;
        Ok(Agent {
            run_id: client.new_uid(),
            client,
            host,
            worker,
            interval,
            options,
            identity,
            sample_number: 0,
            drift: Vec::new(),
            seen_open: Arc::default(),
            slow_gpus: Arc::default(),
            grant_search: Arc::default(),
            early_releases: Arc::default(),
            lost_grants: Vec::new(),
            idle_periods: IdlePeriods::default(),
            leftover_memory: LeftoverMemory::default(),
            memory: MemoryMeter::default(),
            inquiries: Vec::new(),
            restored_at: None,
            range_warning: None,
            report_failure: RepeatedWarning::default(),
            ignored_reports: RepeatedWarning::default(),
            gpu_update_failure: RepeatedWarning::default(),
            link_update_failure: RepeatedWarning::default(),
            recorded_links: Vec::new(),
            unknown: RepeatedWarning::default(),
            unknown_samples: 0,
            enforcer: None,
            overdue_holds: OverdueHolds::default(),
            node_ports: Vec::new(),
        })
    }

    /// Applies the flag `--enforce`, or its absence. `data_dir` and `node_ports` are those of `up`.
    pub fn enforcing(
        self,
        scope: Option<Scope>,
        data_dir: Option<PathBuf>,
        node_ports: Vec<u16>,
    ) -> Result<Self, AgentError> {
        let opened = enforcement::open(scope, self.worker.clone(), data_dir, &self.identity);
        let enforcer = opened.map_err(AgentError::Enforcement)?.map(Arc::new);
        Ok(Agent { enforcer, node_ports, ..self })
    }

    /// Registers the worker, without reporting. A reinstalled machine first waits up to a minute
    /// until its old agent is declared lost.
    ///
    /// At another address, this fails with [`AgentError::OtherMachine`] if the worker belongs to
    /// another machine, or if another agent reports for it at the moment. In the second case, two
    /// hosts share a machine id: one is a clone of the other, or a container on it.
    pub async fn register(mut self) -> Result<(), AgentError> {
        let worker = register::find(&self.client, &self.worker).await?.unwrap_or_default();
        let is_in_use = worker.phase() == v1::WorkerPhase::Ready;
        let record = worker.spec.clone().unwrap_or_default();

        if let Some(other) = record.identity.clone().filter(|other| *other != self.identity) {
            if self.options.is_reinstallation_of(&worker) {
                if is_in_use {
                    warn!(
                        worker = self.worker,
                        "waiting until the previous agent is declared lost"
                    );
                }
                self.wait_until_lost().await;
            } else if is_in_use || !other.is_same_machine(&self.identity) {
                let (worker, address) = (self.worker, record.address);
                return Err(AgentError::OtherMachine { worker, machine: other, address });
            }
        }

        self.find_capacity();
        self.find_gpus().await;
        register::attempt(&self.client, &self.worker, &self.options, &self.identity).await
    }

    /// Runs until `stop` resolves, or until the worker is removed or taken over by another agent.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> Result<(), AgentError> {
        let enforcer = self.enforcer.clone();
        let enforcer = enforcer
            .map(|enforcer| enforcement::run(enforcer, self.client.clone(), self.host.clone()));
        tokio::select! {
            ended = self.serve() => ended,
            Some(never) = OptionFuture::from(enforcer) => match never {},
            () = stop => {
                info!(worker = self.worker, "agent is stopping");
                Ok(())
            }
        }
    }

    async fn serve(&mut self) -> Result<(), AgentError> {
        let v1::Identity { machine_id, boot_id, namespace, cookie: _ } = &self.identity;
        info!(worker = self.worker, machine_id, boot_id, namespace, "agent is starting");
        for why in self.host.blind_spots() {
            warn!("{why}");
        }

        self.find_capacity();
        self.find_gpus().await;
        self.register_until_done().await?;

        let (shown, view) = watch::channel(WorkerView::default());
        let follower = worker_view::follow(
            self.client.clone(),
            self.worker.clone(),
            shown,
            self.enforcer.clone(),
        );
        tokio::select! {
            never = follower => match never {},
            ended = self.report_periodically(view) => ended,
        }
    }

    /// Adds the CPUs and the memory of the host to the settings, unless the flags name them.
    fn find_capacity(&mut self) {
        match self.host.capacity() {
            Ok(capacity) => self.options.default_to(capacity),
            Err(error) => warn!(%error, "cannot detect CPUs and memory; set --cpus and --memory"),
        }
    }

    /// Adds the GPUs of the driver to the settings, with their compute modes and links. The queue
    /// can grant them as soon as a new worker is registered. An existing record follows the driver
    /// with each report.
    async fn find_gpus(&mut self) {
        if self.lists_gpus() && self.options.spec.gpus.is_empty() {
            return;
        }

        // Without an answer, the first reports add the GPUs.
        let host = self.host.clone();
        let Ok(Ok(seen)) = spawn_blocking(move || host.look(&Default::default())).await else {
            return;
        };
        let Some(look) = &seen.gpus else { return };

        let declares_links = self.declares_links();
        let spec = &mut self.options.spec;
        if spec.gpus.is_empty() {
            for (index, why) in &look.unsupported {
                warn!("GPU {index} is not offered: {why}");
            }
            spec.gpus = gpu_record::follow(&[], &BTreeSet::new(), look, true).unwrap_or_default();
        }

        gpu_record::follow_compute_modes(&mut spec.gpus, spec.gpu_overcommit_percent, &seen);
        if !declares_links {
            spec.gpu_links = gpu_record::links(&spec.gpus, look).unwrap_or_default();
        }
    }

    fn declares_links(&self) -> bool {
        self.options.fields.iter().any(|field| field == register::GPU_LINKS)
    }

    /// Whether the flags of the agent list the GPUs, so that the record does not follow the driver.
    fn lists_gpus(&self) -> bool {
        let WorkerOptions { fields, gpus_of_driver, .. } = &self.options;
        fields.iter().any(|field| field == register::GPUS) && !gpus_of_driver
    }

    /// Sends one report each interval. The first one follows as soon as the worker's state has been
    /// loaded.
    async fn report_periodically(
        &mut self,
        mut view: watch::Receiver<WorkerView>,
    ) -> Result<(), AgentError> {
        let _ = view.changed().await; // the follower never ends
        let (mut last_release, mut reports_owed) = (0, 0_u32);
        loop {
            let started = Instant::now();
            let known = Arc::new(view.borrow().snapshot());
            if std::mem::replace(&mut last_release, known.last_release) < known.last_release {
                reports_owed = REPORTS_AFTER_RELEASE;
            }
            self.report_once(known).await?;
            reports_owed = reports_owed.saturating_sub(1);

            // After a release or the end of a job, the next holder of the GPUs waits for reports.
            let pause = REPORT_INTERVAL_MIN.max(started.elapsed() * EARLY_REPORT_FACTOR);
            let released =
                view.wait_for(|view| reports_owed > 0 || view.last_release > last_release);
            let enforcer = self.enforcer.as_ref();
            let job_ended =
                enforcer.map(|enforcer| join(enforcer.job_ended.notified(), sleep(pause)));
            if self.inquiries.is_empty() {
                tokio::select! {
                    biased;
                    () = sleep_until(started + self.interval) => {}
                    _ = join(released.map(drop), sleep(pause)) => {}
                    Some(_) = OptionFuture::from(job_ended) => {}
                }
            } else {
                // A caller's adoption waits for the findings, so the next report follows as soon as
                // possible.
                sleep(REPORT_INTERVAL_MIN).await;
            }
        }
    }

    /// Shortens the interval if it is too long for `lost_after`, the silence after which the
    /// cluster declares a worker lost. Otherwise the worker would be lost repeatedly, and the
    /// leader would ignore its reports.
    fn limit_interval(&mut self, lost_after: Duration) {
        let longest = (lost_after / REPORTS_BEFORE_LOST).max(REPORT_INTERVAL_MIN);
        if self.interval > longest {
            let given = self.interval;
            warn!(
                ?given,
                ?lost_after,
                "the report interval is too long for this cluster; using {longest:?}"
            );
            self.interval = longest;
        }
    }

    /// Retries until the worker is registered under this agent's identity. Returns the first error
    /// that is not transient.
    async fn register_until_done(&mut self) -> Result<(), AgentError> {
        let began = Instant::now();
        loop {
            let result =
                register::attempt(&self.client, &self.worker, &self.options, &self.identity).await;
            match result {
                Ok(()) => return Ok(()),
                Err(AgentError::Call(error)) if is_transient(&error) => {
                    self.report_failure.warn(&error.to_string());
                }
                Err(AgentError::Call(ClientError::Refused(refused)))
                    if refused.is_for(Precondition::AgentReports) =>
                {
                    let lost_after = refused.details.retry_info().and_then(|info| info.retry_delay);
                    let lost_after = lost_after.unwrap_or_default();
                    warn!(
                        ?lost_after,
                        waited = ?began.elapsed(),
                        "{}; waiting until the other agent is declared lost, then taking the \
                         worker over. If this machine is a clone of the other one, start its agent \
                         under another --worker name",
                        refused.status.message()
                    );
                    self.wait_until_lost().await;
                }
                Err(error) => return Err(error),
            }
            sleep(REGISTER_RETRY_PAUSE).await;
        }
    }

    /// Waits until the cluster declares the previous agent of this worker lost. Returns after a
    /// minute in any case, so that the caller tries again.
    async fn wait_until_lost(&self) {
        let began = Instant::now();
        while began.elapsed() < REPEAT_WARNING_AFTER {
            sleep(REGISTER_RETRY_PAUSE).await;
            let Ok(Some(worker)) = register::find(&self.client, &self.worker).await else { return };
            if matches!(worker.phase(), v1::WorkerPhase::Lost | v1::WorkerPhase::Unverified) {
                return;
            }
        }
    }

    /// Takes one sample of the host and reports it. A transient error is logged, and the next
    /// interval retries.
    ///
    /// The snapshot is dropped afterwards. Until then, it keeps the old version of each allocation
    /// that has changed.
    async fn report_once(&mut self, snapshot: Arc<WorkerView>) -> Result<(), AgentError> {
        let view = &snapshot;
        if view.worker.is_none() {
            return Err(AgentError::Removed { worker: self.worker.clone() });
        }

        let findings = self.answer_inquiries(view).await;
        let (report, seen) = self.take_sample(view).await?;
        self.sample_number += 1;
        let report = sample::trimmed(v1::ReportRequest {
            worker: self.worker.clone(),
            identity: Some(self.identity.clone()),
            run: self.run_id.clone(),
            sample: self.sample_number,
            unknown: self.lasting_unknown(report.unknown),
            findings,
            memory: self.memory.read(&self.host, view),
            ..report
        });
        drift::log_changes(&self.drift, &report.drift);
        self.drift.clone_from(&report.drift);

        let gpus_in_use = report.gpus.clone();
        let timeout = REPORT_TIMEOUT_MAX.min(self.interval.max(Duration::from_secs(2)));
        let client = self.client.with_timeout(timeout);
        match client.worker_report(report).await {
            Ok(response) => self.accept_response(response),
            Err(error) => return self.handle_refusal(error).await,
        }

        // The records of the allocations and of the worker follow the sample.
        let Some(seen) = seen else { return Ok(()) };
        let listeners = loopback::Listeners::of(&seen);
        let record_all = async {
            for held in view.in_fair_order() {
                loopback::record(&self.client, held, listeners.loopback_ports(held)).await;
            }
        };
        // The next sample continues after a timeout.
        let _ = tokio::time::timeout(loopback::RECORD_TIMEOUT, record_all).await;
        self.follow_gpus(&client, view, &seen, &gpus_in_use).await;
        Ok(())
    }

    fn accept_response(&mut self, response: v1::ReportResponse) {
        self.inquiries = response.inquiries;
        match response.ignored.as_str() {
            "" => self.ignored_reports.resolve("the leader counts reports again"),
            why => self.ignored_reports.warn(&format!("the leader ignored the report: {why}")),
        }
        self.report_failure.resolve("the cluster accepts reports again");
        self.limit_interval(Duration::from_millis(response.lost_after_ms));
    }

    /// Samples the host. Returns the report without its header, and the sample unless it has
    /// failed.
    async fn take_sample(
        &mut self,
        view: &Arc<WorkerView>,
    ) -> Result<(v1::ReportRequest, Option<Seen>), AgentError> {
        // The sample must show the GPUs after the end of these jobs.
        let ended_jobs = self.enforcer.as_deref().map(Enforcer::ended_jobs).unwrap_or_default();
        let host = self.host.clone();
        let boot_id = self.identity.boot_id.clone();
        let known = view.clone();
        let seen_open = self.seen_open.clone();
        let slow_gpus = self.slow_gpus.clone();
        let grant_search = self.grant_search.clone();
        let early_releases = self.early_releases.clone();
        let follows_driver = !self.lists_gpus();

        // The cost of the report grows with the allocations, so it is built outside the async
        // runtime, too.
        let sampled = spawn_blocking(move || {
            let mut plan = Plan::of(&known, &boot_id);
            (plan.ended_jobs, plan.follows_driver) = (ended_jobs, follows_driver);
            let kernel = host.local_ports()?;
            host.keep_gpu_driver_closed(known.is_ready_for_maintenance());
            let mut seen = host.look(&plan.wanted)?;
            let ended = plan.ended_tokens(&known, &seen);
            if let Some(look) = &mut seen.gpus {
                slow_gpus.lock().accept_answers(look, &known, &ended);
            }
            let found = grant_search.lock().run(&*host, &known, &mut seen)?;
            let expected = early_releases.lock().search(&*host, &known, &seen_open.lock())?;
            let mut report = v1::ReportRequest {
                shown: found.shown,
                lost: found.lost,
                may_miss_lost: found.may_miss_lost,
                ..sample::report(&kernel, &known, &plan, &seen, &mut seen_open.lock())
            };
            early_releases::add_ports(expected, &mut report);
            Ok((kernel, seen, report))
        });
        let (kernel, seen, mut report) = match sampled.await.map_err(io::Error::other).flatten() {
            Ok(sampled) => sampled,
            Err(error) => return Ok((sample::failed(&error), None)),
        };

        self.lost_grants.clone_from(&report.lost);
        self.warn_of_exposed_ranges(view, &kernel);
        self.idle_periods.count(&mut report.gpus, view, Instant::now());
        self.leftover_memory.count(&mut report.gpu_faults, view, &seen);

        if let Some((enforcer, spec)) = self.enforcer.as_ref().zip(view.spec()) {
            let observed =
                enforcement::observation(spec, follows_driver, &self.node_ports, &kernel, &seen);
            let problems = enforcer.observe(observed).await;
            report.enforcement_problems = problems.map_err(AgentError::Enforcement)?;
            if enforcer.controls_gpus() {
                let reviewed = self
                    .overdue_holds
                    .review(&self.client, &self.host, enforcer, view, &seen)
                    .await;
                let failed =
                    |error| vec![format!("cannot end the programs in ended holds: {error}")];
                report.enforcement_problems.extend(reviewed.unwrap_or_else(failed));
            }
        }

        Ok((report, Some(seen)))
    }

    /// Returns and logs the unknown of a sample if the previous samples had one, too. Else the text
    /// is empty.
    fn lasting_unknown(&mut self, unknown: String) -> String {
        self.unknown_samples = if unknown.is_empty() { 0 } else { self.unknown_samples + 1 };
        if self.unknown_samples < UNKNOWN_SAMPLES_MAX {
            self.unknown.resolve("the samples of this host are complete again");
            return String::new();
        }
        self.unknown.warn(&unknown);
        unknown
    }

    /// Answers the inquiries of the last response. If the host cannot be sampled, there are no
    /// findings, and the leader repeats its inquiries.
    async fn answer_inquiries(&mut self, view: &WorkerView) -> Vec<v1::Finding> {
        if view.worker.as_ref().is_some_and(|worker| worker.phase() == v1::WorkerPhase::Unverified)
        {
            self.restored_at = Some(Instant::now());
        }
        if self.inquiries.is_empty() {
            return Vec::new();
        }

        let host = self.host.clone();
        let inquiries = std::mem::take(&mut self.inquiries);
        let gpus = view.spec().map(|spec| spec.gpus.clone()).unwrap_or_default();
        let lost = self.lost_grants.clone();
        let found = spawn_blocking(move || findings::answer(&*host, &gpus, &lost, inquiries)).await;
        let mut found = found.ok().and_then(Result::ok).unwrap_or_default();

        // A process can keep a GPU open after its grant has ended. Its adoption would be a new
        // grant that passes the queue, and so defeat time limits and stops. But programs that are
        // missing in a restored backup must adopt their GPUs. That can happen after the worker is
        // `READY` again, because it becomes so once these GPUs are quarantined. A program that
        // shows its lost grant has no time limit for that.
        let is_allowed = self.restored_at.is_some_and(|at| at.elapsed() < ADOPTION_TIMEOUT);
        if !is_allowed && self.enforcer.as_ref().is_some_and(|enforcer| enforcer.scope().has_gpus())
        {
            let is_lost = |gpu: &u32| self.lost_grants.iter().any(|lost| lost.gpus.contains(gpu));
            for finding in found.iter_mut().filter(|finding| !finding.gpus.iter().all(is_lost)) {
                finding.conflict =
                    "GPUs are enforced, so only an operator can adopt one in use".into();
            }
        }
        found
    }

    /// Writes the links that the driver shows to the worker's record, if the driver's links have
    /// changed or the record has none. So links that an operator has declared stay as long as the
    /// driver's do not change.
    async fn follow_links(
        &mut self,
        client: &Client,
        record: &v1::WorkerSpec,
        links: Vec<v1::GpuLink>,
    ) {
        let is_due = links != self.recorded_links || record.gpu_links.is_empty();
        if self.declares_links() || !is_due {
            return;
        }

        if links != record.gpu_links {
            let spec = v1::WorkerSpec { gpu_links: links.clone(), ..v1::WorkerSpec::default() };
            let fields = vec![register::GPU_LINKS.into()];
            if let Err(error) = client.worker_update(&self.worker, spec, fields).await {
                let why = format!(
                    "cannot record the links between the GPUs, so placement ignores them: {error}"
                );
                return self.link_update_failure.warn(&why);
            }
            info!(worker = self.worker, pairs = links.len(), "recorded the links between the GPUs");
        }
        self.recorded_links = links;
    }

    /// Updates the GPUs in the worker's record to those that the driver shows, unless the agent's
    /// flags list the GPUs. Residents, compute modes and links follow the driver in both cases.
    async fn follow_gpus(
        &mut self,
        client: &Client,
        view: &WorkerView,
        seen: &Seen,
        in_use: &[v1::GpuInUse],
    ) {
        let Some((record, look)) = view.spec().zip(seen.gpus.as_ref()) else { return };

        let held = view.held_gpus();
        let exact = self.options.gpus_of_driver;
        let mut gpus = match gpu_record::follow(&record.gpus, &held, look, exact) {
            Some(followed) if !self.lists_gpus() => followed,
            _ => record.gpus.clone(),
        };
        gpu_record::follow_residents(&mut gpus, in_use, &held);
        gpu_record::follow_compute_modes(&mut gpus, record.gpu_overcommit_percent, seen);

        // The links come first, because the queue can grant a new GPU at once.
        if let Some(links) = gpu_record::links(&gpus, look) {
            self.follow_links(client, record, links).await;
        }
        if gpus == record.gpus {
            return;
        }

        let shown = gpus.iter().map(|gpu| format!("{}={}", gpu.index, gpu.uuid));
        let shown = shown.collect::<Vec<_>>().join(", ");
        let spec = v1::WorkerSpec { gpus, ..v1::WorkerSpec::default() };
        match client.worker_update(&self.worker, spec, vec![register::GPUS.into()]).await {
            Ok(_) => {
                info!(worker = self.worker, gpus = shown, "updated the GPUs to match the driver");
                self.gpu_update_failure.resolve("the worker's GPUs match the driver again");
            }
            Err(error) => self.gpu_update_failure.warn(&format!(
                "cannot update the worker's GPUs to those of the driver: {error}; to set them by \
                 hand, restart the agent with --gpu or --no-gpus"
            )),
        }
    }

    /// Handles a report that the cluster refused. Returns an error if the worker no longer belongs
    /// to this agent.
    async fn handle_refusal(&mut self, error: ClientError) -> Result<(), AgentError> {
        match error.code() {
            Some(Code::NotFound) => Err(AgentError::Removed { worker: self.worker.clone() }),
            _ if error.reason() == Some(Reason::OtherIdentity) => {
                self.handle_identity_change(error).await
            }
            _ => {
                self.report_failure
                    .warn(&format!("the cluster did not accept the report: {error}"));
                Ok(())
            }
        }
    }

    /// Handles a report that was refused because the worker's record has a different identity:
    ///
    /// - If another agent took the worker over, this agent exits.
    /// - If the record has no identity, an operator registered the worker again, and this agent
    ///   writes its identity to it.
    async fn handle_identity_change(&mut self, refused: ClientError) -> Result<(), AgentError> {
        let record = match self.client.worker_get(&self.worker, None).await {
            Ok(answer) => answer.worker.unwrap_or_default(),
            Err(error) => {
                self.report_failure.warn(&format!("{refused}; {error}"));
                return Ok(());
            }
        };
        match register::taken_by(record, &self.identity) {
            Some(by) => Err(AgentError::Taken { worker: self.worker.clone(), by }),
            None => self.register_until_done().await,
        }
    }

    /// Logs a warning when the kernel may use managed ports for outgoing connections, and a message
    /// when that is solved.
    fn warn_of_exposed_ranges(&mut self, view: &WorkerView, kernel: &LocalPorts) {
        let warning = view.spec().and_then(|spec| kernel.warning(&spec.ranges, &self.node_ports));
        if warning != self.range_warning {
            match &warning {
                Some(warning) => warn!("{warning}"),
                None => info!("the kernel no longer uses managed ports for outgoing connections"),
            }
            self.range_warning = warning;
        }
    }
}
