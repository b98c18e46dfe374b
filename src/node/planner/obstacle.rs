//! The facts that keep a service from being complete, and their sentences.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Allocation, AllocationStatus, InstanceName, Refusal, Worker, WorkerName, slot_of_server};

use crate::calls::{CALL_INTERVAL_MAX, DesiredState};
use crate::evidence::Failure;
use crate::failed_starts::FailedStart;
use crate::memory::ServerHistory;
use crate::roster::Roster;
use crate::server::Server;
use crate::service::Service;

/// Most ports that a sentence names.
const PORTS_NAMED_MAX: usize = 4;

/// `Obstacle.Kind` in allocator.proto describes each value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObstacleKind {
    SlowCaller,
    Disagreement,
    StartFailed,
    Refused,
    NoRoom,
    Queued,
    NotServing,
    ForeignServer,
    Settling,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub kind: ObstacleKind,
    /// The allocation or the waiting request that the fact concerns.
    pub name: Option<InstanceName>,
    pub worker: Option<WorkerName>,
    pub exit_code: Option<i32>,
    pub message: String,
}

impl Obstacle {
    fn new(kind: ObstacleKind, message: String) -> Obstacle {
        Obstacle { kind, name: None, worker: None, exit_code: None, message }
    }

    /// `predicate` continues a sentence that begins with the name and the worker.
    fn about(kind: ObstacleKind, held: &Allocation, predicate: &str) -> Obstacle {
        let (name, worker) = (held.name().clone(), held.worker.clone());
        let message = format!("{name} on {worker} {predicate}");
        Obstacle { name: Some(name), worker: Some(worker), ..Obstacle::new(kind, message) }
    }

    pub(crate) fn disagreement(
        other: &DesiredState,
        left: Duration,
        service: &Service,
    ) -> Obstacle {
        let wanted = match (&other.version, service.version()) {
            (None, _) => "no servers".to_string(),
            (Some(theirs), Some(ours)) if theirs.name == ours.name && theirs != ours => {
                format!("{} of version {} with another claim", other.count, theirs.name)
            }
            (Some(theirs), _) => format!("{} of version {}", other.count, theirs.name),
        };
        let message = format!("an earlier call for {wanted} counts for another {}", seconds(left));
        Obstacle::new(ObstacleKind::Disagreement, message)
    }

    pub(crate) fn start_failed(failed: &FailedStart, next_try_in: Option<Duration>) -> Obstacle {
        let (exit_code, description) = match &failed.failure {
            Failure::Uncollected => (None, "was not collected by any `run`".into()),
            Failure::NotLaunched => (None, "was released before any `run` collected it".into()),
            Failure::Ended { exit_code, description } => (*exit_code, description.clone()),
            Failure::Unhealthy(reason) => (None, format!("became unhealthy: {reason}")),
        };
        let next = next_try_in.map(|delay| format!("; next try in {}", seconds(delay)));
        let (worker, next) = (&failed.worker, next.unwrap_or_default());
        let message = format!("the last failed start, on {worker}, {description}{next}");
        Obstacle {
            kind: ObstacleKind::StartFailed,
            name: Some(failed.claim.name.clone()),
            worker: Some(failed.worker.clone()),
            exit_code,
            message,
        }
    }

    pub(crate) fn refused(refusal: &Refusal, roster: &Roster) -> Obstacle {
        // The planner keeps the replacement of an unreachable server off that server's worker. The
        // refusal would blame an exclusion that the caller has not sent.
        if let Refusal::NeverFits { name, .. } = refusal
            && let Some((slot, _start)) = name.as_str().rsplit_once('.')
            && let Some(lost) = slot.parse().ok().and_then(|slot| roster.unreachable_in(&slot_of_server(&slot)))
        {
            let worker = lost.held.worker.clone();
            let message = format!("worker {worker} is lost, and no other one can serve the claim");
            return Obstacle {
                worker: Some(worker),
                ..Obstacle::new(ObstacleKind::Refused, message)
            };
        }
        Obstacle::new(ObstacleKind::Refused, refusal.to_string())
    }

    pub(crate) fn no_place(server: &Server) -> Obstacle {
        let predicate = "stays, because its replacement would get no place";
        Obstacle::about(ObstacleKind::NoRoom, &server.held, predicate)
    }

    pub(crate) fn too_few_servers(server: &Server) -> Obstacle {
        let predicate = "stays until the other servers work";
        Obstacle::about(ObstacleKind::NoRoom, &server.held, predicate)
    }

    pub(crate) fn needs_extra_server(server: &Server) -> Obstacle {
        let predicate = "stays until an extra server fits, because max_unavailable is 0";
        Obstacle::about(ObstacleKind::NoRoom, &server.held, predicate)
    }

    pub(crate) fn unproven_version(server: &Server, failed: &FailedStart) -> Obstacle {
        let predicate = format!(
            "stays until a new server is proven, because a start has failed on {0}; that needs a \
             free place and a max_surge above 0, or a cordon of {0} if it is at fault",
            failed.worker
        );
        Obstacle::about(ObstacleKind::NoRoom, &server.held, &predicate)
    }

    pub(crate) fn irregular_calls(server: &Server) -> Obstacle {
        let predicate = "stays, because the grant of its successor could expire between two calls";
        Obstacle::about(ObstacleKind::NoRoom, &server.held, predicate)
    }

    pub(crate) fn slow_caller(pause: Duration) -> Obstacle {
        let (pause, most) = (seconds(pause), seconds(CALL_INTERVAL_MAX));
        let message = format!("{pause} have passed between two calls; call at least every {most}");
        Obstacle::new(ObstacleKind::SlowCaller, message)
    }

    pub(crate) fn silent_caller(silence: Duration) -> Obstacle {
        let message = format!("its scheduler has not called for {}", seconds(silence));
        Obstacle::new(ObstacleKind::SlowCaller, message)
    }

    /// The leader has no room for the memory of the caller's service.
    pub fn too_many_services(most: usize) -> Obstacle {
        let message = format!(
            "the caller has more than {most} services, so no server of this one is stopped or \
             replaced; end the calls for some of them, or use a second access token"
        );
        Obstacle::new(ObstacleKind::Refused, message)
    }

    pub(crate) fn queued(name: &InstanceName, reason: &str) -> Obstacle {
        let obstacle =
            Obstacle::new(ObstacleKind::Queued, format!("{name} is in the queue: {reason}"));
        Obstacle { name: Some(name.clone()), ..obstacle }
    }

    /// `worker` is lost, and none of the other workers that the request accepts is ready.
    pub(crate) fn queued_for_worker(name: &InstanceName, worker: &Worker) -> Obstacle {
        let worker = worker.name.clone();
        let reason = format!("worker {worker} is lost, and the claim accepts no ready one");
        Obstacle { worker: Some(worker), ..Obstacle::queued(name, &reason) }
    }

    /// Returns `None` unless the server should serve, and does not.
    pub(crate) fn not_serving(server: &Server) -> Option<Obstacle> {
        let predicate = match server.status {
            _ if server.is_dead() => return None,
            AllocationStatus::Unreachable => "is unreachable".to_string(),
            AllocationStatus::Unknown if server.ranks.len() < server.nodes() as usize => {
                format!("has only {} of its {} ranks", server.ranks.len(), server.nodes())
            }
            AllocationStatus::Unknown => "has lost its `run`".to_string(),
            AllocationStatus::Unhealthy => {
                let reason = server.ranks.iter().find_map(|held| held.failed_check())?;
                format!("is unhealthy: {reason}")
            }
            AllocationStatus::Starting
            | AllocationStatus::Active
            | AllocationStatus::Draining
            | AllocationStatus::Stopping => return None,
        };
        Some(Obstacle::about(ObstacleKind::NotServing, &server.held, &predicate))
    }

    pub(crate) fn foreign(held: &Allocation) -> Obstacle {
        let caller = held.grant.by.as_deref().unwrap_or("a caller without an identity");
        let predicate = format!("does not count, because it belongs to {caller}");
        Obstacle::about(ObstacleKind::ForeignServer, held, &predicate)
    }

    /// `prefix` is the beginning of the names of that token's servers.
    pub(crate) fn revoked_token(held: &Allocation, prefix: &str) -> Obstacle {
        let caller = held.grant.by.as_deref().unwrap_or_default();
        let predicate = format!(
            "still runs for {caller}, which has no valid access token; call with a new token of \
             that name, or run `portwarden stop --prefix {prefix} --for-good`"
        );
        Obstacle::about(ObstacleKind::ForeignServer, held, &predicate)
    }

    pub(crate) fn settling(server: &Server, history: ServerHistory) -> Obstacle {
        if let Some(held) = server.uncollected().next().filter(|_| server.nodes() > 1) {
            return Obstacle::about(ObstacleKind::Settling, held, "waits for its `run`");
        }

        let predicate = match server.status {
            AllocationStatus::Starting => "is starting".to_string(),
            AllocationStatus::Draining | AllocationStatus::Stopping => "is stopping".to_string(),
            AllocationStatus::Active if history.has_failed_last_check => {
                "fails its checks".to_string()
            }
            AllocationStatus::Active => {
                format!("must stay healthy for another {}", seconds(history.proven_in))
            }
            AllocationStatus::Unhealthy
            | AllocationStatus::Unknown
            | AllocationStatus::Unreachable => {
                format!("has another {} to recover", seconds(history.settles_in))
            }
        };
        Obstacle::about(ObstacleKind::Settling, &server.held, &predicate)
    }

    pub(crate) fn closed_ports(held: &Allocation, closed: &[u16]) -> Obstacle {
        let ports = held.ports.iter().filter(|port| closed.contains(&port.number));
        let mut ports = ports.map(|port| match held.port_name(port) {
            Some(name) => format!("{} ({name})", port.number),
            None => port.number.to_string(),
        });
        let named = ports.by_ref().take(PORTS_NAMED_MAX).join(", ");
        let more = if ports.next().is_some() { " and more" } else { "" };
        let predicate = format!(
            "is starting, and does not listen on port {named}{more}; `run` waits for all ports \
             unless it has `--listens any`"
        );
        Obstacle::about(ObstacleKind::Settling, held, &predicate)
    }

    pub(crate) fn awaiting_replicas(left: Duration) -> Obstacle {
        let message = format!("waiting another {} for the calls of other replicas", seconds(left));
        Obstacle::new(ObstacleKind::Settling, message)
    }
}

/// Rounds up, so that no remaining time is shown as 0.
fn seconds(span: Duration) -> String {
    format!("{} s", span.as_millis().div_ceil(1000))
}
