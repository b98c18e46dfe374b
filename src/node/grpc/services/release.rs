//! The method `Allocator.Release`.
//!
//! A holder without a liveness handle often states nothing about its instance. Its server may have
//! crashed and left an engine on the GPU, or it may never have started. The table would take such a
//! release as proof of the end, so the leader proposes it in two steps (decision 22):
//!
//! 1. It proposes the release with `may_run`. An allocation with GPUs lingers, and its agent sends
//!    a report early.
//! 2. If that report shows the GPUs vacant, the leader proposes the release as it was sent, and
//!    responds only then. So the holder can allocate the same GPUs again at once.
//!
//! Otherwise the allocation lingers until the sweeper has evidence of its end.

use std::time::Duration;

use portwarden_identity::Principal;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::{methods, v1};
use portwarden_server::{Node, Written};
use portwarden_table::{Command, InstanceReport, Invalid, Outcome, ReleaseFacts, Releaser, Token};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::convert::{self, Lookup};
use super::method::{Encoded, Method, Reply, Write, commit, denial_of, respond, validated};
use super::state::Services;
use crate::api::Context;
use crate::errors;

/// Longest wait for the agent's report. Clients give an attempt 3 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct ParsedRelease {
    /// The command of the first step.
    pub command: Command,
    /// The holder has stated neither that its instance has ended, nor that it may run.
    is_unstated: bool,
}

impl ParsedRelease {
    /// Takes the second step if it applies. `first` is the result of the first one, and is returned
    /// unless the second step ends the allocation.
    pub async fn finish(&self, node: &Node, first: Written, context: &Context) -> Written {
        let Ok(Outcome::Lingers(held)) = &first.applied.outcome else { return first };
        let has_handle = held.liveness().is_some() && !planted::is(Bug::ReleaseIgnoresHandle);
        let can_be_checked = has_handle || held.claim.holder.traits().collects;
        if !self.is_unstated || can_be_checked || held.observed.worker_lost {
            return first;
        }

        // Half of the caller's time remains for the second step.
        let limit =
            REPORT_TIMEOUT.min(context.deadline.saturating_duration_since(Instant::now()) / 2);
        if timeout(limit, node.is_vacated(held.clone())).await != Ok(true) {
            return first;
        }

        let mut command = self.command.clone();
        if let Command::Release { facts, .. } | Command::ReleaseForGood { facts, .. } = &mut command
        {
            facts.instance = InstanceReport::Unstated;
        }
        // Boxed, so that the future of every release does not grow by a second proposal.
        match Box::pin(commit(node, command, context)).await {
            Ok(second) if matches!(second.applied.outcome, Ok(Outcome::Released(Some(_)))) => {
                second
            }
            _ => first,
        }
    }
}

pub(crate) struct Release;

impl Method for Release {
    type Request = v1::ReleaseRequest;
    type Response = v1::ReleaseResponse;
    type Parsed = ParsedRelease;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::RELEASE;

    fn parse(request: &v1::ReleaseRequest) -> Result<ParsedRelease, Status> {
        let command = validated(Release::command(request)?)?;
        let is_cautious =
            |facts: &ReleaseFacts| !facts.is_forced() && facts.instance == InstanceReport::MayRun;
        let is_unstated = !request.may_run && command.release_facts().is_some_and(is_cautious);
        Ok(ParsedRelease { command, is_unstated })
    }

    fn feature_level(release: &ParsedRelease) -> u32 {
        release.command.properties().feature_level
    }

    fn denial(release: &ParsedRelease, caller: &Principal) -> Option<&'static str> {
        denial_of(&release.command, caller)
    }

    async fn run(services: &Services, release: &ParsedRelease, context: &Context) -> Reply<Self> {
        let node = services.node();
        let first = commit(node, release.command.clone(), context).await?;
        let written = release.finish(node, first, context).await;
        Ok(Encoded::new(&respond(node, written, context, Release::answer)?))
    }
}

impl Write for Release {
    type Request = v1::ReleaseRequest;
    type Response = v1::ReleaseResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::RELEASE;

    fn command(request: &v1::ReleaseRequest) -> Result<Command, Status> {
        let facts = match &request.authority {
            Some(v1::release_request::Authority::Token(token)) => {
                holder_facts(Token(*token), request).map_err(errors::invalid)?
            }
            Some(v1::release_request::Authority::Force(force)) if request.now => {
                let instance = InstanceReport::Ended { exit_code: None };
                ReleaseFacts { instance, ..ReleaseFacts::by_operator(&force.reason) }
            }
            Some(v1::release_request::Authority::Force(force)) => {
                ReleaseFacts::by_operator(&force.reason)
            }
            None => return Err(errors::invalid(Invalid::new("authority", "", "token or force"))),
        };
        let name = convert::instance(&request.name)?;
        Ok(if request.for_good {
            Command::ReleaseForGood { name, facts }
        } else {
            Command::Release { name, facts }
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<v1::ReleaseResponse> {
        let place_ended = matches!(outcome, Outcome::VacancyEnded);
        let (allocation, lingering) = match outcome {
            Outcome::VacancyEnded => (None, false),
            Outcome::Released(held) => {
                (held.map(|held| convert::ended_allocation(&held, lookup)), false)
            }
            Outcome::Lingers(held) => (Some(convert::allocation(&held, lookup)), true),
            _ => return None,
        };
        Some(v1::ReleaseResponse {
            released: allocation.is_some(),
            allocation,
            revision,
            lingering,
            place_ended,
        })
    }
}

/// Parses what the holder of an allocation states about its instance in a release.
fn holder_facts(token: Token, request: &v1::ReleaseRequest) -> Result<ReleaseFacts, Invalid> {
    let &v1::ReleaseRequest { now, closed, exit_code, may_run, .. } = request;
    if may_run && now {
        return Err(Invalid::new("now", true, "false with may_run"));
    }
    if may_run && closed {
        return Err(Invalid::new("closed", true, "false with may_run"));
    }
    if may_run && let Some(code) = exit_code {
        return Err(Invalid::new("exit_code", code, "absent with may_run"));
    }

    let has_ended = now || exit_code.is_some();
    let instance =
        if has_ended { InstanceReport::Ended { exit_code } } else { InstanceReport::MayRun };
    Ok(ReleaseFacts { by: Releaser::Holder(token), instance, ports_closed: closed })
}
