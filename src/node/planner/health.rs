//! Judges the health of a service for observers. This takes no step, and changes no memory.
//!
//! Each call leaves a [`Summary`]. An [`Overview`] combines the last one with the servers that the
//! table has now, so it is also true for a service whose scheduler has died.
//!
//! # Example
//!
//! The count is 2, `max_unavailable` is 1, and no GPU is free.
//!
//! ```text
//! servers                last call                     health
//! a v1, b v1             none since the election       unknown
//! a v1, b v1             wants v1                      complete
//! a v1, c v2 starting    wants v2                      progressing: 1 of 2 is within the budget
//! a v1, d v2 starting    wants v2, and c has crashed   degraded: the rollout does not advance
//! a v1                   5 minutes ago                 abandoned
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{
    Allocation, AllocationStatus, InstanceName, LabelValue, Revision, State, WorkerName,
};

use crate::calls::CALL_INTERVAL_MAX;
use crate::memory::Memory;
use crate::obstacle::{Obstacle, ObstacleKind};
use crate::report::{Report, is_managed};
use crate::servers::{Roster, Server, server};
use crate::service::{Call, Service, ServiceId, Version};

/// The time without a call after which a service is abandoned.
pub const ABANDON_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for which a rollout may have no server that starts, stops or is being proven.
const IDLE_TIMEOUT: Duration = CALL_INTERVAL_MAX.saturating_mul(2);
/// The time that a rollout may need to replace one more server, in addition to `min_ready`.
const STEP_TIMEOUT: Duration = Duration::from_secs(1800);
/// Most allocations that are examined for one name and caller. The planner never has so many.
const EXAMINED_MAX: usize = 10_000;

/// `Service.State` in allocator.proto describes each value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Complete,
    Progressing,
    Degraded,
    Stuck,
    Abandoned,
    Unknown,
}

/// The result of the last call for a service.
#[derive(Debug, Clone)]
pub struct Summary {
    pub count: usize,
    obstacles: Vec<Obstacle>,
    /// The revision for which the call has planned.
    pub read_at: Revision,
    /// Whether the service had a server that was not asked to stop.
    pub has_servers: bool,
    /// `None` if the call stops all servers.
    version: Option<Version>,
    /// The last version on which all replicas have agreed.
    agreed: Option<Version>,
    max_unavailable: usize,
    is_complete: bool,
    rollout: Option<Rollout>,
}

/// The replacement of working servers, because of a new version or a drain. It lasts until the
/// service is complete. Its times are those of the calls.
#[derive(Debug, Clone)]
struct Rollout {
    old_servers: usize,
    /// The rollout is stuck at this time, unless another old server has ended.
    step_ends: Duration,
    /// The rollout is stuck at this time, unless a later call finds a change in progress.
    idle_ends: Duration,
    /// The last failed start before the current step.
    earlier_failure: Option<InstanceName>,
    /// A start has failed during the current step.
    has_failed: bool,
    /// The time of the last call.
    called_at: Duration,
}

impl Rollout {
    fn advances(&self, silence: Duration) -> bool {
        !self.has_failed && self.called_at + silence < self.step_ends.min(self.idle_ends)
    }
}

impl Summary {
    /// Summarises a call after its [`report`](crate::report()). `read_at` is the revision of its
    /// plan, and `previous` the summary of the call before it.
    pub fn new(
        state: &State,
        call: &Call,
        memory: &Memory,
        report: &Report,
        read_at: Revision,
        previous: Option<&Summary>,
    ) -> Summary {
        let (service, roster) = (&*call.service, Roster::read(state, call));
        let version = service.version().cloned();
        let is_disputed = memory.calls.disagreement(service).is_some();
        let was_agreed = previous.and_then(|previous| previous.agreed.clone());
        let agreed = if is_disputed { was_agreed.clone() } else { version.clone() };

        // Each version gets its own time. A new leader cannot tell the last step of a rollout from
        // a repair, and assumes the former.
        let ongoing = previous.filter(|_| agreed == was_agreed).and_then(|p| p.rollout.as_ref());
        let is_earlier_start = |server: &Server| {
            server.status == AllocationStatus::Starting && server.held.grant.gang <= read_at
        };
        let is_rolling = ongoing.is_some()
            || has_old_server_at_work(&roster.servers, version.as_ref())
            || previous.is_none() && roster.servers.iter().any(is_earlier_start);
        let is_complete = report.is_complete && !is_disputed;
        // The calls end once a deletion is complete, so an earlier count would never expire.
        let is_deleted = version.is_none() && report.is_complete;

        Summary {
            count: if is_deleted { 0 } else { report.count },
            obstacles: report.obstacles.iter().map(|found| with_models(found, service)).collect(),
            read_at,
            has_servers: roster.servers.iter().any(is_staying),
            version,
            agreed,
            max_unavailable: memory.calls.budget().max_unavailable,
            is_complete,
            rollout: (is_rolling && !is_complete)
                .then(|| follow_rollout(ongoing, call, &roster, memory, report)),
        }
    }

    /// The obstacles of the call. If the next call is overdue, they may be outdated, and the first
    /// one says so.
    pub fn obstacles_after(&self, silence: Duration) -> Vec<Obstacle> {
        let overdue = (silence > CALL_INTERVAL_MAX).then(|| Obstacle::silent_caller(silence));
        let all = overdue.into_iter().chain(self.obstacles.iter().cloned());
        all.dedup_by(|a, b| a.kind == b.kind).collect()
    }

    pub fn version(&self) -> Option<&LabelValue> {
        self.version.as_ref().map(|version| &version.name)
    }
}

/// Adds the GPU models of the claim to a refusal, because an observer does not have the request.
fn with_models(obstacle: &Obstacle, service: &Service) -> Obstacle {
    let mut obstacle = obstacle.clone();
    if obstacle.kind == ObstacleKind::Refused
        && let Some(gpus) = service.template.as_ref().and_then(|own| own.claim.gpus.as_ref())
        && !gpus.filter.models.is_empty()
    {
        obstacle.message += &format!("; the claim accepts only {}", gpus.filter.models.join(", "));
    }
    obstacle
}

fn follow_rollout(
    ongoing: Option<&Rollout>,
    call: &Call,
    roster: &Roster,
    memory: &Memory,
    report: &Report,
) -> Rollout {
    let (service, now) = (&*call.service, memory.calls.now);
    // Replicas that disagree must not take turns to count each other's servers as old.
    let must_go = |server: &&Server| {
        server.is_on_draining_worker() || !memory.calls.is_wanted(&server.held.claim)
    };
    let has_run = |server: &&Server| server.held.has_been_ready() && is_managed(server);
    let old_servers = roster.servers.iter().filter(must_go).filter(has_run).count();
    let failure = report.obstacles.iter().find(|found| found.kind == ObstacleKind::StartFailed);
    let failure = failure.and_then(|failure| failure.name.clone());

    let Some(same_step) = ongoing.filter(|ongoing| old_servers >= ongoing.old_servers) else {
        return Rollout {
            old_servers,
            step_ends: now + STEP_TIMEOUT + service.min_ready,
            idle_ends: now + IDLE_TIMEOUT,
            earlier_failure: failure,
            has_failed: false,
            called_at: now,
        };
    };

    let is_changing = |server: &Server| {
        let is_on_trial =
            server.is_active() && !memory.history_of(server, service.min_ready).was_proven;
        server.status == AllocationStatus::Starting || server.is_shutting_down() || is_on_trial
    };
    let is_busy = roster.servers.iter().any(is_changing)
        || memory.calls.disagreement(service).is_some()
        || !memory.calls.has_seen_all_replicas();
    Rollout {
        old_servers,
        idle_ends: if is_busy { now + IDLE_TIMEOUT } else { same_step.idle_ends },
        has_failed: failure.is_some() && failure != same_step.earlier_failure,
        called_at: now,
        ..same_step.clone()
    }
}

fn is_up_to_date(server: &Server, version: Option<&Version>) -> bool {
    version.is_some_and(|version| version.matches(&server.held.claim))
}

/// Whether a server works, or has worked until its stop, and has to be replaced. The repair of a
/// service without such a server is no rollout, and so has no budget.
fn has_old_server_at_work(servers: &[Server], version: Option<&Version>) -> bool {
    servers.iter().any(|server| {
        let was_healthy = server.held.has_been_ready() && server.held.failed_check().is_none();
        (server.is_active() || server.is_shutting_down() && was_healthy)
            && (server.is_on_draining_worker() || !is_up_to_date(server, version))
    })
}

fn is_staying(server: &Server) -> bool {
    server.status != AllocationStatus::Stopping
}

/// The state of a service at one moment.
#[derive(Debug)]
pub struct Overview {
    pub health: Health,
    pub ready: usize,
    /// `None` without a summary.
    pub up_to_date: Option<usize>,
    /// The number of workers with a server that was not asked to stop.
    pub workers: usize,
}

impl Overview {
    /// `silence` is the time for which the service has certainly had no call. Returns `None` if the
    /// service has no server, and no caller wants one.
    pub fn new(
        state: &State,
        servers: &[Arc<Allocation>],
        summary: Option<&Summary>,
        silence: Duration,
    ) -> Option<Overview> {
        let servers = servers.iter().map(|held| server(state, held)).collect_vec();
        let staying = servers.iter().filter(|server| is_staying(server));
        let workers = staying.map(|server| &server.held.worker).sorted().dedup().count();
        let is_called = silence < ABANDON_TIMEOUT;
        if workers == 0 && !(is_called && summary.is_some_and(|summary| summary.count > 0)) {
            return None;
        }

        let ready = || servers.iter().filter(|server| server.is_active());
        let up_to_date = summary.map(|summary| {
            ready().filter(|server| is_up_to_date(server, summary.version.as_ref())).count()
        });
        let ready = ready().count();
        let health = match summary {
            _ if !is_called => Health::Abandoned,
            None => Health::Unknown,
            Some(summary) => judge(summary, &servers, ready, silence),
        };
        Some(Overview { health, ready, up_to_date, workers })
    }
}

fn judge(summary: &Summary, servers: &[Server], ready: usize, silence: Duration) -> Health {
    // A drain begins before the next call notices it.
    let has_old_servers = has_old_server_at_work(servers, summary.version.as_ref());
    let advances =
        summary.rollout.as_ref().map_or(has_old_servers, |rollout| rollout.advances(silence));
    let budget = if advances { summary.max_unavailable } else { 0 };

    if ready + budget < summary.count {
        Health::Degraded
    } else if summary.rollout.is_some() && !advances {
        Health::Stuck
    } else if summary.is_complete && !has_old_servers {
        Health::Complete
    } else {
        Health::Progressing
    }
}

/// Returns the servers of each service that has this name and this caller. There are several such
/// services if the caller has had credentials for single workers.
pub fn servers_by_service(
    state: &State,
    name: &LabelValue,
    caller: &Option<Arc<str>>,
) -> BTreeMap<ServiceId, Vec<Arc<Allocation>>> {
    let id = |worker: Option<&WorkerName>| ServiceId {
        name: name.clone(),
        caller: caller.clone(),
        worker: worker.map(|worker| worker.as_str().into()),
    };
    let usual_prefix = id(None).prefix();

    let mut services = BTreeMap::<_, Vec<_>>::new();
    for held in state.allocations_of_service(name, caller).take(EXAMINED_MAX) {
        // Anybody can copy the label, but the planner finds a server only by its name.
        let is_usual = held.name().as_str().starts_with(&usual_prefix);
        let id = id((!is_usual).then_some(&held.worker));
        if is_usual || held.name().as_str().starts_with(&id.prefix()) {
            services.entry(id).or_default().push(held.clone());
        }
    }
    services
}
