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
//! a v1, e v2 starting    wants v2, and d has crashed   degraded, and stuck
//! e v2, f v2 on trial    wants v2                      progressing, until f is proven
//! none                   5 minutes ago                 abandoned, until it is deleted
//! ```

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Allocation, AllocationStatus, LabelValue, Revision, State};

use crate::calls::CALL_INTERVAL_MAX;
use crate::memory::Memory;
use crate::obstacle::{Obstacle, ObstacleKind};
use crate::report::Report;
use crate::roster::Roster;
use crate::server::{Server, servers_of};
use crate::service::{Call, Service, Version};
use crate::transition::Transition;

/// The time without a call after which a service is abandoned.
pub const ABANDON_TIMEOUT: Duration = Duration::from_secs(300);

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
    /// The number of ranks of each wanted server.
    pub nodes: u32,
    pub proven: usize,
    obstacles: Vec<Obstacle>,
    /// The revision for which the call has planned.
    pub read_at: Revision,
    /// Whether the service had a server that was not asked to stop.
    pub has_servers: bool,
    /// `None` if the call stops all servers.
    version: Option<Version>,
    /// The last version on which all replicas have agreed.
    agreed: Option<Version>,
    is_disputed: bool,
    max_unavailable: usize,
    /// `None` if the service is complete, and its servers are proven.
    transition: Option<Transition>,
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

        // A new leader cannot tell the last step of a rollout from a repair, and assumes a rollout.
        let ongoing = previous.filter(|_| agreed == was_agreed).and_then(|p| p.transition.as_ref());
        let is_earlier_start = |server: &Server| {
            server.status == AllocationStatus::Starting && server.held.grant.gang <= read_at
        };
        let is_rollout = ongoing.is_some_and(|ongoing| ongoing.is_rollout)
            || has_old_server_at_work(&roster.servers, version.as_ref())
            || previous.is_none() && roster.servers.iter().any(is_earlier_start);
        // New settings get their own time, and are not blamed for the failures of earlier ones.
        let has_new_settings = is_disputed && previous.is_some_and(|last| !last.is_disputed);
        let ongoing = ongoing.filter(|_| !has_new_settings);

        let is_complete = report.is_complete && !is_disputed && report.proven >= service.count;
        // The calls end once a deletion is complete, so an earlier count would never expire.
        let is_deleted = version.is_none() && report.is_complete;
        let obstacles = report.obstacles.iter().chain(&report.obstacles_to_proof);

        Summary {
            count: if is_deleted { 0 } else { report.count },
            nodes: service.template.as_ref().map_or(1, |own| own.nodes),
            proven: report.proven,
            obstacles: obstacles.map(|found| with_models(found, service)).collect(),
            read_at,
            has_servers: roster.servers.iter().any(is_staying),
            version,
            agreed,
            is_disputed,
            max_unavailable: memory.calls.budget().max_unavailable,
            transition: (!is_complete).then(|| {
                Transition::follow(ongoing, is_rollout, service, &roster, memory, read_at)
            }),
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

    pub fn claim_hash(&self) -> Option<&LabelValue> {
        self.version.as_ref().map(|version| &version.claim_hash)
    }

    fn is_stuck(&self, silence: Duration) -> bool {
        self.transition.as_ref().is_some_and(|transition| transition.is_stuck(silence))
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
    /// The service does not get closer to being complete. If it also lacks servers, its health is
    /// `Degraded`.
    pub is_stuck: bool,
    pub ready: usize,
    /// `None` without a summary.
    pub up_to_date: Option<usize>,
    /// The number of workers with a server that was not asked to stop.
    pub workers: usize,
    /// The number of active ranks. `None` if no server has several ranks, or should have them.
    pub active_ranks: Option<usize>,
}

impl Overview {
    /// `silence` is the time for which the service has certainly had no call. Returns `None` if the
    /// service has neither a server nor a record in the table, and no caller wants a server.
    pub fn new(
        state: &State,
        servers: &[Arc<Allocation>],
        has_record: bool,
        summary: Option<&Summary>,
        silence: Duration,
    ) -> Option<Overview> {
        let servers = servers_of(state, servers);
        let staying = servers.iter().filter(|server| is_staying(server));
        let workers = staying.flat_map(Server::workers).sorted().dedup().count();
        let is_called = silence < ABANDON_TIMEOUT;
        let is_wanted = is_called && summary.is_some_and(|summary| summary.count > 0);
        if workers == 0 && !has_record && !is_wanted {
            return None;
        }

        let ready = || servers.iter().filter(|server| server.is_active());
        let up_to_date = summary.map(|summary| {
            ready().filter(|server| is_up_to_date(server, summary.version.as_ref())).count()
        });
        let ready = ready().count();
        let health = match summary {
            _ if !is_called => Health::Abandoned,
            // Every count is at least 1.
            None if ready == 0 && !servers.iter().any(Server::is_changing) => Health::Degraded,
            None => Health::Unknown,
            Some(summary) => judge(summary, &servers, ready, silence),
        };
        let is_stuck = is_called && summary.is_some_and(|summary| summary.is_stuck(silence));

        let with_ranks = servers.iter().filter(|server| server.nodes() > 1).collect_vec();
        let has_ranks = !with_ranks.is_empty() || summary.is_some_and(|last| last.nodes > 1);
        let ranks = with_ranks.iter().flat_map(|server| &server.ranks);
        let active = ranks.filter(|held| held.status() == AllocationStatus::Active);
        let active_ranks = has_ranks.then(|| active.count());
        Some(Overview { health, is_stuck, ready, up_to_date, workers, active_ranks })
    }
}

fn judge(summary: &Summary, servers: &[Server], ready: usize, silence: Duration) -> Health {
    // A drain begins before the next call notices it.
    let has_old_servers = has_old_server_at_work(servers, summary.version.as_ref());
    let rollout = summary.transition.as_ref().filter(|transition| transition.is_rollout);
    let advances = rollout.map_or(has_old_servers, |rollout| rollout.advances(silence));
    let budget = if advances { summary.max_unavailable } else { 0 };

    if ready + budget < summary.count {
        Health::Degraded
    } else if summary.is_stuck(silence) {
        Health::Stuck
    } else if summary.transition.is_none() && !has_old_servers {
        Health::Complete
    } else {
        Health::Progressing
    }
}
