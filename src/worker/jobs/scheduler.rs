//! The loop that starts the jobs of one user and machine.
//!
//! Each round reads the user's allocations and then the records, and acts on the differences. So
//! the process can be killed at any time, and its successor needs no recovery.
//!
//! | job | allocation | action |
//! |---|---|---|
//! | waits, and its dependencies have succeeded | none | send its request, unless the [`Window`] holds it back |
//! | waits | a new grant | send the order to start |
//! | waits in the queue, and the probe of an [avoided](crate::avoidance) place is due | none | request that place |
//! | waits or has ended | a grant that it cannot use | give the grant back |
//! | cannot be read, or cannot record a start | any | withdraw its request, and give an uncollected grant back |
//! | runs | none, or one that lingers | check its process |
//!
//! A worker gets one order at a time. So its jobs start in order, and a machine that hangs delays
//! no other one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures::FutureExt as _;
use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Filter, Keeper};
use portwarden_proto::v1::{self, stop::Cause};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::avoidance::{self, Findings};
use crate::error::{JobError, Result};
use crate::files::now_ms;
use crate::line::Line;
use crate::order::{Action, Courier};
use crate::outages::{Outages, excluding};
use crate::record::State;
use crate::service::Service;
use crate::status::{Held, Queue, read_held, read_queue};
use crate::submission::Submission;
use crate::window::{Admission, Group, Window, may_start_on};

const NOTIFICATION_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two rounds. The end of a job causes no event after its record is
/// written.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A listing of the queue is expensive, because it has the reason of each request.
const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// The scheduler relies on the probes of `submit` for this long.
const PROBE_TTL_MS: u64 = 60_000;
/// A round sends only this many requests, so that a large array does not delay the starts.
const REQUESTS_PER_ROUND: usize = 25;

/// Starts the jobs of a service until none is active. Their names begin with `prefix`. Returns at
/// once if another process does that already.
///
/// The runtime should have a single thread. While the disk hangs, the leases then expire, and no
/// job gets a grant.
pub async fn schedule(
    service: Service,
    client: Client,
    prefix: String,
    courier: Courier,
) -> io::Result<()> {
    let mut scheduler = Scheduler {
        keeper: Keeper::start(client.clone()),
        service,
        client,
        prefix,
        courier,
        is_disk_suspect: true,
        outages: Outages::default(),
        orders: JoinSet::new(),
        busy: BTreeSet::new(),
        audit_at: Instant::now(),
        held: BTreeMap::new(),
        requests_left: 0,
        other_requests: 0,
        dry_runs_at: Instant::now(),
    };
    let mut lines = Lines::new();
    while let Some(lock) = scheduler.service.lock()? {
        scheduler.run(&mut lines).await;
        // A command that has found the lock taken relies on this process.
        drop(lock);
        scheduler.load(&mut lines)?;
        if !lines.values().any(|line| line.submission.is_active()) {
            break;
        }
    }
    Ok(())
}

/// The submissions of the service by id.
type Lines = BTreeMap<String, Line>;

struct Scheduler {
    service: Service,
    client: Client,
    keeper: Keeper,
    prefix: String,
    courier: Courier,
    /// No job is requested until a probe of the disk has succeeded. Each failure of an order or a
    /// file sets this.
    is_disk_suspect: bool,
    outages: Outages,
    /// The orders in flight, and their workers.
    orders: JoinSet<Sent>,
    busy: BTreeSet<String>,
    audit_at: Instant,
    /// The user's allocations by name, at the start of the round.
    held: Held,
    /// The number of requests that this round can still send. At 0, the next round follows at once.
    requests_left: usize,
    /// The number of the user's waiting requests that no line tracks, at the last audit.
    other_requests: usize,
    /// The earliest time of the next dry runs for the shapes outside the queue.
    dry_runs_at: Instant,
}

/// An order that is no longer in flight.
struct Sent {
    id: String,
    worker: String,
    action: Action,
    error: Option<String>,
}

impl Scheduler {
    async fn run(&mut self, lines: &mut Lines) {
        let store = self.service.store.clone();
        let mut events =
            self.client.follow(Filter { name_prefix: self.prefix.clone(), ..Filter::default() });
        let mut loaded = None;
        let mut sent = None;
        let mut reported = String::new();
        loop {
            let notification = Some(store.last_notification());
            let round = async {
                // Rounds can follow each other without a pause, and must not leave a worker busy
                // meanwhile.
                while let Some(sent) = sent.take().or_else(|| self.orders.try_join_next()) {
                    self.complete(lines, sent.expect("an order does not panic"))?;
                }
                if loaded != notification || self.audit_at <= Instant::now() {
                    // The round must follow also after an error, because it withdraws the requests.
                    if let Err(error) = self.load(lines) {
                        warn!(%error, "cannot list the submissions");
                    }
                    loaded.clone_from(&notification);
                }
                self.round(lines).await
            };
            let result = round.await;
            self.is_disk_suspect |= matches!(result, Err(JobError::Store(_)));
            match result.map_err(|error| error.to_string()) {
                Ok(()) if self.requests_left == 0 => continue,
                Ok(()) => {}
                Err(error) if error == reported => {}
                Err(error) => {
                    warn!(error, "cannot schedule some jobs; retrying");
                    reported = error;
                }
            }
            if self.busy.is_empty() && !lines.values().any(|line| line.submission.is_active()) {
                return;
            }
            let notified = async {
                while Some(store.last_notification()) == notification {
                    sleep(NOTIFICATION_INTERVAL).await;
                }
            };
            tokio::select! {
                Some(done) = self.orders.join_next() => sent = Some(done),
                Ok(_) = events.next() => while let Some(Ok(_)) = events.next().now_or_never() {},
                () = notified => {}
                () = sleep(ROUND_INTERVAL) => {}
            }
        }
    }

    /// Finds new and deleted submissions, and reads their records. This needs no cluster, so the
    /// scheduler also ends during an outage once its last job has.
    fn load(&mut self, lines: &mut Lines) -> io::Result<()> {
        let store = &self.service.store;
        let ids = store.ids()?;
        lines.retain(|id, _| ids.binary_search(id).is_ok());
        let new = ids.iter().filter(|id| !lines.contains_key(*id)).filter_map(|id| store.open(id));
        for submission in
            new.filter(|submission| self.service.serves(&submission.spec)).collect_vec()
        {
            // The probes of a recent `submit` are newer than the known outages.
            let spec = &submission.spec;
            if now_ms() < spec.submitted_at_ms + PROBE_TTL_MS {
                for outage in self.outages.of(spec).values_mut() {
                    outage.probe_at = Instant::now();
                }
                for (name, why) in &spec.unusable {
                    self.outages.record(spec, name, why);
                }
            }
            lines.insert(submission.id(), Line::new(submission));
        }
        for line in lines.values_mut() {
            if let Err(error) = line.submission.refresh() {
                warn!(%error, "cannot read a job");
            }
        }
        Ok(())
    }

    async fn round(&mut self, lines: &mut Lines) -> Result {
        self.held = read_held(&self.client, &self.prefix).await?;
        self.requests_left = REQUESTS_PER_ROUND;
        let mut queue = None;
        if self.audit_at <= Instant::now() {
            queue = Some(read_queue(&self.client, &self.prefix).await?);
            self.audit_at = Instant::now() + AUDIT_INTERVAL;
        }
        let mut result = Ok(());
        if self.is_disk_suspect {
            result = self.service.store.check_writable().map_err(JobError::from);
            self.is_disk_suspect = result.is_err();
        }
        let mut groups = Vec::new();
        for (id, line) in lines.iter_mut() {
            let has_work = line.submission.is_active()
                || line.placement.is_some()
                || self.held.values().any(|held| line.submission.owns(held.job()));
            if has_work {
                match self.step(line, queue.as_ref()).await {
                    Err(error @ JobError::Cluster(ClientError::Unavailable { .. })) => {
                        return Err(error);
                    }
                    Err(error) => {
                        if matches!(error, JobError::Store(_)) {
                            line.retreat(&self.client, &self.held).await?;
                        }
                        line.unsent.clear();
                        result = result.and(Err(error));
                    }
                    Ok(()) => {}
                }
                groups.extend(line.groups(&self.held).into_iter().map(|group| (id.clone(), group)));
            }
        }
        if let Some(queue) = &queue {
            let tracked = lines.values().map(|line| line.queued.len()).sum();
            self.other_requests = queue.len().saturating_sub(tracked);
        }
        result.and(self.fill_queue(lines, groups, queue.is_some()).await)
    }

    /// Acts on one submission. A round with an audit passes its listing of the queue.
    async fn step(&mut self, line: &mut Line, queue: Option<&Queue>) -> Result {
        line.refresh()?;
        line.submission.stop_after_max_fails()?;
        if let Some(queue) = queue {
            line.audit(&self.client, queue).await?;
            for index in line.submission.in_state(State::Running) {
                for start in line.submission.unconfirmed(index, &self.held) {
                    self.send(&line.submission, &start.worker, Action::Reap).await?;
                }
            }
        }
        let waits = !line.submission.in_state(State::Waiting).is_empty();
        // The failure of a gang does not show which of its machines is at fault.
        if waits && line.submission.spec.nodes().is_none() {
            let outages = self.outages.of(&line.submission.spec);
            let findings = Findings::of(line.submission.jobs.values(), now_ms());
            let avoided =
                findings.into_avoided(&self.client, |worker| !outages.contains_key(worker)).await?;
            line.submission.set_avoided(avoided);
        }
        let exclude = avoidance::exclusions(&line.submission.avoided);
        let spec = &line.submission.spec;
        let placement = excluding(spec.claim(), self.outages.of(spec).keys())
            .filter(|_| waits && !self.is_disk_suspect);
        if placement != line.placement || exclude != line.exclude || line.has_lost_lease() {
            // This round's allocations may lack a grant from just before the withdrawal.
            if !line.queued.is_empty() {
                self.requests_left = 0;
                if queue.is_none() && waits {
                    // Without an audit, the withdrawal would undo a recent `update`.
                    self.audit_at = Instant::now();
                    return Ok(());
                }
            }
            line.withdraw(&self.client).await?;
            line.placement = placement;
            line.exclude = exclude;
        }
        let grants = self.held.values().filter(|held| line.submission.owns(held.job())).cloned();
        let grants = grants.sorted_by_key(|held| held.token).collect_vec();
        for held in &grants {
            self.use_grant(line, held).await?;
        }
        line.queued.retain(|index, _| line.submission.jobs[index].state.is_active());
        if waits && line.is_ready()? {
            // The ranks of a job share its uid.
            line.find_unsent(&self.held, grants.iter().unique_by(|held| &held.uid).count())?;
            if self.is_disk_suspect {
                return line.fail_overdue(&line.unsent.clone());
            }
            if line.placement.is_none()
                && let Some(&first) = line.unsent.first()
            {
                self.record_obstacles(line, first, None)?;
            }
            let outages = self.outages.of(&line.submission.spec).iter();
            let due = outages.filter(|(_, outage)| outage.probe_at <= Instant::now());
            for worker in due.map(|(worker, _)| worker.clone()).collect_vec() {
                self.send(&line.submission, &worker, Action::Probe).await?;
            }
            self.probe_avoided(line, &grants).await?;
        } else {
            line.clear_unsent();
        }
        Ok(())
    }

    /// Sends a job to each avoided place whose probe is due, unless one of the array's grants is
    /// there already.
    async fn probe_avoided(&mut self, line: &mut Line, grants: &[v1::Allocation]) -> Result {
        for place in line.submission.avoided.clone() {
            let is_due = place.probe_at_ms <= now_ms()
                && !grants.iter().any(|held| place.contains(&held.worker, &held.gpus))
                && !self.outages.of(&line.submission.spec).contains_key(&place.worker);
            if is_due && line.probe(&self.client, &place).await? {
                // This round's allocations lack the grant.
                self.requests_left = 0;
            }
        }
        Ok(())
    }

    /// Starts a job in its grant, or gives the grant back.
    async fn use_grant(&mut self, line: &mut Line, held: &v1::Allocation) -> Result {
        let submission = &mut line.submission;
        let [index] = submission.spec.select(&held.name)[..] else { return Ok(()) };
        line.queued.remove(&index);
        let record = &submission.jobs[&index];
        let is_stopped = held.stop.as_ref().is_some_and(|stop| stop.cause() == Cause::Requested);
        let can_stop = record.state.is_active() && !record.is_stopping;
        if is_stopped && can_stop && record.is_current(held.job()) {
            submission.advance(index, record.stopping())?;
        }
        let record = &submission.jobs[&index];
        // A released grant lingers until the agent frees it, so giving it back would change
        // nothing.
        let is_released = held
            .stop
            .as_ref()
            .is_some_and(|stop| matches!(stop.cause(), Cause::Released | Cause::Forced));
        // A grant with a lease belongs to its runner.
        if is_released || held.lease != 0 || record.has_started_in(held) {
            return Ok(());
        }
        let is_usable = held.phase() == v1::Phase::Reserved
            && !self.is_disk_suspect
            // A gang that has lost the grant of one rank cannot start.
            && submission.spec.names_of(index).iter().all(|name| self.held.contains_key(name))
            && avoidance::allows(&submission.avoided, held, now_ms())
            && !self.outages.of(&submission.spec).contains_key(&held.worker);
        if is_usable && held.stop.is_none() && record.state == State::Waiting {
            if !may_start_on(&held.worker, self.held.values()) {
                return Ok(());
            }
            let start = Action::Start { index, version: record.version, held: held.clone().into() };
            return self.send(submission, &held.worker, start).await;
        }
        submission.give_back(&self.client, index, held).await?;
        // The job gets its next request before the later ones do.
        self.requests_left = 0;
        Ok(())
    }

    /// Sends the requests that the window admits. Each group comes with the id of its line.
    async fn fill_queue(
        &mut self,
        lines: &mut Lines,
        groups: Vec<(String, Group)>,
        is_audited: bool,
    ) -> Result {
        let all = groups.iter().map(|(_, group)| group).collect_vec();
        let mut window = Window::new(&all, self.held.len() + self.other_requests);
        let has_dry_runs = self.dry_runs_at <= Instant::now();
        let mut result = Ok(());
        for (id, group) in groups {
            let line = lines.get_mut(&id).expect("the group is from this round");
            // Without an audit, the withdrawal would undo a recent `update`.
            if is_audited && window.evicts(&group) {
                line.withdraw(&self.client).await?;
                // This round's allocations may lack a grant from just before the withdrawal.
                self.requests_left = 0;
            }
            match self.enqueue(line, group, &mut window, has_dry_runs).await {
                Err(error @ JobError::Cluster(ClientError::Unavailable { .. })) => {
                    return Err(error);
                }
                sent => result = result.and(sent),
            }
        }
        // After a request, the next job of its shape may fit too.
        if has_dry_runs && self.requests_left == REQUESTS_PER_ROUND {
            self.dry_runs_at = Instant::now() + ROUND_INTERVAL;
        }
        result
    }

    async fn enqueue(
        &mut self,
        line: &mut Line,
        mut group: Group,
        window: &mut Window,
        has_dry_runs: bool,
    ) -> Result {
        let unsent = std::mem::take(&mut group.unsent);
        for &index in &unsent {
            if self.requests_left == 0 {
                break;
            }
            // The refusal of an earlier job can have stopped the whole array.
            if line.submission.jobs[&index].state != State::Waiting {
                continue;
            }
            match window.admit(&group) {
                Admission::Send => {}
                Admission::SendIfItFits if has_dry_runs => {
                    if !line.fits_now(&self.client, index).await? {
                        window.mark_unfit(&group);
                        return line.fail_overdue(&unsent);
                    }
                }
                // An audit notices the end of `--wait` only for a group that has a request.
                Admission::HoldBack if group.queued + group.starting == 0 => {
                    return line.fail_overdue(&unsent);
                }
                Admission::SendIfItFits | Admission::HoldBack => break,
            }
            self.requests_left -= 1;
            if let Some(refusal) = line.enqueue(&self.client, &self.keeper, index).await? {
                return self.record_obstacles(line, index, Some(refusal));
            }
            window.count_request(&mut group);
        }
        Ok(())
    }

    /// Records why a job cannot join the queue, for `portwarden jobs`. It and the jobs behind it
    /// fail at the end of `--wait`.
    fn record_obstacles(&mut self, line: &mut Line, index: u32, refusal: Option<String>) -> Result {
        let outages = self.outages.of(&line.submission.spec).values().map(|outage| &outage.why);
        let reason = outages.chain(&refusal).join("; ");
        if line.submission.jobs[&index].reason != reason {
            line.submission.set(index, State::Waiting, &reason)?;
        }
        line.fail_overdue(&line.unsent.clone())
    }

    /// Sends an order in the background, unless its worker is busy.
    async fn send(&mut self, submission: &Submission, worker: &str, action: Action) -> Result {
        if self.busy.contains(worker) {
            return Ok(());
        }
        let delivery = match self.client.worker_get(worker, None).await {
            Err(removed @ ClientError::Refused(_)) => Err(io::Error::other(removed)),
            found => {
                Ok((self.courier)(submission, &found?.worker.unwrap_or_default(), action.clone()))
            }
        };
        let id = submission.id();
        let worker = worker.to_string();
        self.busy.insert(worker.clone());
        self.orders.spawn(async move {
            let sent = async { delivery?.await }.await;
            Sent { id, worker, action, error: sent.err().map(|error| error.to_string()) }
        });
        Ok(())
    }

    fn complete(&mut self, lines: &mut Lines, Sent { id, worker, action, error }: Sent) -> Result {
        self.busy.remove(&worker);
        self.is_disk_suspect |= error.is_some();
        let Some(Line { submission, .. }) = lines.get_mut(&id) else { return Ok(()) };
        match (action, error) {
            (Action::Probe, None) => {
                self.outages.of(&submission.spec).remove(&worker);
            }
            (Action::Probe, Some(why)) => self.outages.record(&submission.spec, &worker, &why),
            (Action::Start { index, version, .. }, Some(why))
                if submission.jobs[&index].version == version =>
            {
                let text = format!("cannot start on {worker}: {why}");
                let is_new = submission.jobs[&index].reason != text;
                // If this fails, the job has started or was stopped.
                let withdrawn = submission.set(index, State::Waiting, &text);
                if !matches!(withdrawn, Ok(false)) {
                    self.outages.record(&submission.spec, &worker, &why);
                }
                if withdrawn? && is_new {
                    submission.log(index, &format!("{text}; the job waits again"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
