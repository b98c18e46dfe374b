//! Rule `NoEarlyReclaim`: on a worker with an agent, an allocation outlasts its instance.
//!
//! - If a release leaves open whether the instance has ended, an allocation with a GPU or a
//!   runner lingers.
//! - The cluster reclaims no allocation whose confirmed process still listens on its port.
//!
//! Both are violations even if nobody gets the resources afterwards.

use portwarden_grpc::replay::{Request, Response};

use super::holding::{SOCKET_SLACK, listening};
use super::inspect;
use crate::history::{End, History};

pub fn check(history: &History) -> Vec<String> {
    let mut broken = early_releases(history);
    broken.extend(reclaimed_listeners(history));
    broken
}

/// Finds releases that have freed a GPU, or the ports of a runner, although the instance may still
/// run.
fn early_releases(history: &History) -> Vec<String> {
    let with_agents = inspect::workers_with_agents(history);

    let mut broken = Vec::new();
    for op in &history.ops {
        let (Request::Release(request), End::Ok(Response::Release(response))) =
            (&op.request, &op.end)
        else {
            continue;
        };
        if response.lingering {
            continue;
        }
        let Some(held) = &response.allocation else { continue };

        let has_ended = request.now || request.exit_code.is_some();
        let has_program = held.liveness.is_some() || held.runner.is_some();
        let may_run = request.may_run || (has_program && !has_ended);
        let must_linger = may_run && (!held.gpus.is_empty() || held.runner.is_some());
        if must_linger && with_agents.contains(&held.worker) {
            let name = &held.name;
            broken.push(format!("op {} freed the ports and GPUs of {name}, which may run", op.id));
        }
    }
    broken
}

/// Finds processes that still listened after a watch had shown the reclaim of their allocation.
fn reclaimed_listeners(history: &History) -> Vec<String> {
    let sockets = listening(history);
    let messages = history.streams.iter().flat_map(|stream| &stream.messages);

    let mut broken = Vec::new();
    for (at, message) in messages {
        let reclaims = message.events.iter().filter(|event| event.r#type == "reclaimed");
        let reclaimed = reclaims.filter_map(|event| event.allocation.as_ref());
        for held in reclaimed.filter(|held| held.liveness.is_some()) {
            let (name, token) = (held.name.as_str(), held.first_token);
            let mut own =
                sockets.iter().filter(|socket| (socket.name, socket.token) == (name, token));
            if own.any(|socket| at + SOCKET_SLACK < socket.until) {
                broken.push(format!("{name} (token {token}) was reclaimed while it listened"));
            }
        }
    }

    // Each watch shows the same reclaim.
    broken.sort();
    broken.dedup();
    broken
}
