//! `Allocator.Reconcile`: runs the planner on the leader, and proposes its steps as the caller.
//!
//! A call waits for its turn, reads the table, plans, proposes, and reports. The planner must see
//! the steps of all earlier calls, or two calls could each stop another server. So:
//!
//! - A call that ends while a step is in flight leaves a mark. The next call then commits a barrier
//!   first, which the log orders after that step.
//! - A call proposes nothing more once this node has noticed the end of its term. A step that is
//!   already in the log may still commit, but only before the next leader reads the table.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_identity::Principal;
use portwarden_planner::{
    self as planner, Call, Checks, Evidence, Obstacle, ObstacleKind, Report, Service, Steps,
    Summary,
};
use portwarden_proto::{KEEP_ALIVE_LEASES_MAX, methods, v1};
use portwarden_server::{CallError, FailureCause, Node, Stage, wall_clock};
use portwarden_table::{
    Allocation, Claim, Command, InstanceName, Invalid, Leader, Millis, Outcome, Revision, State,
    WorkerName, check_count, limits,
};
use prost::Message as _;
use tonic::Status;

use super::allocator::denial_of_name;
use super::convert;
use super::freshness::Freshness;
use super::method::{Encoded, Method, Reply, propose};
use super::service_turns::{SERVICES_PER_IDENTITY_MAX, ServiceTurn};
use super::state::Services;
use crate::api::Context;
use crate::errors::{self, Failure};
use crate::unconfirmed::{denial, unconfirmed_caller};

/// The default exceeds the 30 s after which `run` marks a server that fails its checks.
const MIN_READY_DEFAULT: Millis = Millis(60_000);
/// Size limit for the servers in a response. The rest is smaller than the other half of the maximum
/// response.
const SERVERS_MAX_BYTES: usize = 2 << 20;

pub(crate) struct Reconcile;

impl Method for Reconcile {
    type Request = v1::ReconcileRequest;
    type Response = v1::ReconcileResponse;
    type Parsed = Arc<Service>;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::RECONCILE;
    const IS_LARGE: bool = true;

    fn parse(request: &v1::ReconcileRequest) -> Result<Arc<Service>, Status> {
        parse_service(request).map(Arc::new).map_err(errors::invalid)
    }

    fn feature_level(service: &Arc<Service>) -> u32 {
        service.feature_level()
    }

    fn denial(service: &Arc<Service>, caller: &Principal) -> Option<&'static str> {
        let name = service.name();
        if !caller.scope.has_name(&format!("{name}-")) {
            return Some(
                "the names of a service's servers begin with the service and a hyphen, and that is \
                 outside the --names of these credentials",
            );
        }
        denial_of_name(&name, caller)
    }

    async fn run(services: &Services, service: &Arc<Service>, context: &Context) -> Reply<Self> {
        let node = services.node();
        let call = Call::new(service.clone(), context.caller.principal().cloned());
        let term = node.leads().ok_or(CallError::NotLeader { leader: None })?;
        let turn = services.service_turns.wait_for_turn(term, &call, context.deadline).await?;
        if let Some(caller) = context.caller.principal()
            && node.table().state.access_tokens().with_name(&caller.name).is_none()
        {
            services.service_turns.record_caller_without_token(&caller.name);
        }

        let mut round =
            Round { services: services.clone(), context: context.clone(), call, term, turn };
        if round.turn.has_step_in_flight {
            round.check_term()?;
            node.barrier(round.call.caller.as_ref(), context.deadline).await?;
            round.turn.has_step_in_flight = false;
        }

        let (state, builder) =
            Freshness::OnLeader.view_and_turn(&services.api, context.deadline).await?;
        round.check_term()?;
        let read_at = state.revision;
        let unconfirmed = unconfirmed_caller(&state, context);
        let (mut round, plan) = match builder.run(move || round.plan(&state)).await? {
            Planned::AtRest(response) => return Ok(response),
            Planned::Work(round, plan) => (round, plan),
        };

        for leases in plan.leases.chunks(KEEP_ALIVE_LEASES_MAX) {
            node.keep_alive(leases, round.call.caller.as_deref(), context.deadline).await?;
        }
        if let Some(caller) = unconfirmed.filter(|_| !plan.steps.allocations(None).is_empty()) {
            return Err(errors::refusal(denial(caller)).into());
        }
        round.take_steps(&plan.steps).await?;

        // The steps may have changed the table, so a failure is no longer "not done".
        let respond = move || {
            let table = round.node().table();
            round.respond(&table.state, read_at, plan.obstacles)
        };
        let response = services.api.inner.builders.run(context.deadline, respond).await;
        Ok(response.map_err(after_steps)?)
    }
}

/// One call, while it has the turn of its service.
struct Round {
    services: Services,
    context: Context,
    call: Call,
    term: Leader,
    turn: ServiceTurn,
}

#[allow(clippy::large_enum_variant)] // one exists for each call
enum Planned {
    AtRest(Encoded<v1::ReconcileResponse>),
    Work(Round, planner::Plan),
}

impl Round {
    fn node(&self) -> &Node {
        self.services.node()
    }

    fn plan(mut self, state: &State) -> Planned {
        let now = self.turn.created.elapsed();
        let evidence = NodeEvidence { services: &self.services, call: &self.call };
        let mut plan = planner::plan(state, &self.call, &mut self.turn.memory, now, &evidence);
        plan.steps.stops.extend(planner::deletion(state, &self.call));
        if std::mem::take(&mut self.turn.is_beyond_limit) {
            plan.obstacles.push(Obstacle::too_many_services(SERVICES_PER_IDENTITY_MAX));
        }

        if plan.steps.is_empty() && plan.leases.is_empty() {
            Planned::AtRest(self.respond(state, state.revision, plan.obstacles))
        } else {
            Planned::Work(self, plan)
        }
    }

    async fn take_steps(&mut self, steps: &Steps) -> Result<(), Failure> {
        // A full disk and the throttle refuse claims, but no stops. At feature level 11, a server
        // could otherwise stop without a replacement.
        if let Some(allocate) = steps.allocations(None).first() {
            self.node().check_admitted(allocate, self.call.caller.as_ref())?;
        }

        let mut lease = None;
        if steps.needs_lease() {
            let id = |_, outcome, _: &dyn convert::Lookup| match outcome {
                Outcome::Lease(lease) => Some(lease.id),
                _ => None,
            };
            lease = Some(propose(self.node(), Steps::GRANT_LEASE, &self.context, id).await?);
        }

        self.propose_all(steps.stops.clone()).await?;
        let allocated = self.propose_all(steps.allocations(lease)).await;
        Ok(allocated
            .map_err(|error| if steps.stops.is_empty() { error } else { after_steps(error) })?)
    }

    /// A refusal is no error: the table has changed since the plan, and the next call plans again.
    async fn propose_all(&mut self, commands: Vec<Command>) -> Result<(), CallError> {
        if commands.is_empty() {
            return Ok(());
        }
        self.check_term()?;

        // The mark stays if the caller disconnects, which drops this future.
        let was_in_flight = std::mem::replace(&mut self.turn.has_step_in_flight, true);
        let caller = self.call.caller.as_ref();
        let results = self.node().propose_all(commands, caller, self.context.deadline).await;
        let is_applied = results.iter().any(Result::is_ok);
        let is_unknown = results.iter().any(|result| matches!(result, Err(CallError::Unknown(_))));
        self.turn.has_step_in_flight = is_unknown || (was_in_flight && !is_applied);

        match results.into_iter().find_map(Result::err) {
            Some(error) if is_applied || is_unknown => Err(after_steps(error)),
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn check_term(&self) -> Result<(), CallError> {
        if self.node().leads() == Some(self.term) {
            Ok(())
        } else {
            Err(CallError::NotLeader { leader: None })
        }
    }

    /// `read_at` is the revision of the plan.
    fn respond(
        mut self,
        state: &State,
        read_at: Revision,
        obstacles: Vec<Obstacle>,
    ) -> Encoded<v1::ReconcileResponse> {
        let evidence = NodeEvidence { services: &self.services, call: &self.call };
        let memory = &mut self.turn.memory;
        let report = planner::report(state, &self.call, memory, obstacles, wall_clock(), &evidence);

        let turns = &self.services.service_turns;
        let previous = turns.last_summary(self.term, &self.call);
        let summary =
            Summary::new(state, &self.call, memory, &report, read_at, previous.as_deref());
        turns.record_summary(self.term, &self.call, summary);
        drop(self.turn);

        let show =
            |held: &Arc<Allocation>| convert::allocation_for(&self.context.caller, held, state);
        let mut size_bytes = 0;
        let servers = report.servers.iter().map(show).take_while(|server| {
            size_bytes += server.encoded_len();
            size_bytes <= SERVERS_MAX_BYTES
        });
        Encoded::new(&v1::ReconcileResponse {
            to_start: report.to_start.iter().map(show).collect(),
            servers: servers.collect(),
            progress: Some(progress(&report)),
            revision: state.revision.0,
        })
    }
}

/// The error of a call that may have taken some of its steps.
fn after_steps(error: CallError) -> CallError {
    match error {
        CallError::Unknown(_) => error,
        _ => CallError::Unknown(format!("the call has taken only some of its steps ({error})")),
    }
}

/// The facts that this node has about the servers of a caller.
struct NodeEvidence<'a> {
    services: &'a Services,
    call: &'a Call,
}

impl Evidence for NodeEvidence<'_> {
    fn failure_of(&self, name: &InstanceName) -> Option<planner::Failure> {
        let caller = self.call.caller.as_ref().map(|caller| &*caller.name);
        let failures = self.services.node().failures_of(caller);
        let failure = failures.iter().find(|failure| failure.claim.name == *name)?;
        let exit_code = match failure.cause {
            FailureCause::NotLaunched => return Some(planner::Failure::NotLaunched),
            _ if failure.stage == Stage::Uncollected => return Some(planner::Failure::Uncollected),
            FailureCause::Exited(code) => Some(code),
            FailureCause::TimedOut(_) | FailureCause::Reclaimed(_) => None,
        };
        Some(planner::Failure::Ended { exit_code, description: failure.cause.to_string() })
    }

    fn checks_of(&self, name: &InstanceName) -> Option<Checks> {
        // A `run` that has been silent since the election may have checks. One that renews its
        // lease would also report them.
        let node = self.services.node();
        let is_silent = || {
            let lease = node.table().state.allocation(name).and_then(|held| held.lease());
            lease.is_some_and(|lease| !node.has_heard_from(lease))
        };
        let report = self.services.check_reports.of(name);
        report.or_else(|| is_silent().then_some(Checks::PassedFor(Duration::ZERO)))
    }

    fn closed_ports_of(&self, held: &Allocation) -> Vec<u16> {
        self.services.node().closed_ports_of(held)
    }

    fn is_revoked(&self, caller: &str) -> bool {
        let table = self.services.node().table();
        let token = table.state.access_tokens().with_name(caller);
        let has_token =
            token.is_some_and(|token| token.expires_at.is_none_or(|at| wall_clock() < at));

        // A cluster of `serve` has no list of certificates, so only a call shows that one exists.
        let certificates = table.state.certificates();
        let has_certificate = certificates.accepts_name(caller)
            && (certificates.has_records()
                || self.services.service_turns.has_called_without_token(caller));
        !has_token && !has_certificate
    }
}

// The request.

fn parse_service(request: &v1::ReconcileRequest) -> Result<Service, Invalid> {
    let v1::ReconcileRequest { service, count, version, claim, priority, .. } = request;
    let min_ready = match request.min_ready_ms {
        0 => MIN_READY_DEFAULT,
        ms => Millis::span("min_ready_ms", ms)?,
    };
    let min_ready = Duration::from_millis(min_ready.0);

    if request.stop_all {
        if *count != 0 {
            return Err(Invalid::new("count", count, "0 with stop_all"));
        }
        return Service::stopped(service, min_ready);
    }

    let claim = claim.as_ref().ok_or_else(|| Invalid::new("claim", "", "given"))?;
    let parsed = parse_claim(claim).map_err(|e| e.within("claim"))?;
    Service::new(service, *count, version, parsed, *priority, min_ready)?
        .with_nodes(claim.nodes)?
        .with_budget(request.max_surge, request.max_unavailable)
}

fn parse_claim(claim: &v1::Claim) -> Result<Claim, Invalid> {
    let by_cluster = "absent, because the cluster chooses it for each server of a service";
    let by_run = "absent, because `portwarden run` supervises the servers of a service";
    let start_timeout = "absent in a service; `run --start-timeout` limits the start of a server";
    let text = |value: &String| Some(value.clone()).filter(|value| !value.is_empty());
    let number = |value: u64| (value != 0).then(|| value.to_string());
    let flag = |is_set: bool| is_set.then(|| "set".to_string());
    let has_other_holder = claim.holder.as_ref().is_some_and(|held| *held != v1::Holder::HANDOVER);

    let unusable = [
        ("name", text(&claim.name), by_cluster),
        ("uid", text(&claim.uid), by_cluster),
        ("slot", text(&claim.slot), by_cluster),
        ("known_revision", number(claim.known_revision), by_cluster),
        ("lease", number(claim.lease), by_run),
        ("bound", flag(claim.bound), by_run),
        ("adopt", flag(claim.adopt.is_some()), by_run),
        ("ready", flag(claim.ready.is_some()), by_run),
        ("holder", flag(has_other_holder), by_run),
        ("confirm_within_ms", number(claim.confirm_within_ms), start_timeout),
        ("distinct_worker", flag(claim.distinct_worker), "absent; `nodes` gives a server several workers"),
    ];
    for (field, value, limit) in unusable {
        if let Some(value) = value {
            return Err(Invalid::new(field, value, limit));
        }
    }

    let (name, uid, prefer) = ("server".into(), "start".into(), Vec::new());
    let mut parsed = convert::parse_claim(&v1::Claim { name, uid, nodes: 0, prefer, ..claim.clone() })?;
    parsed.extensions.prefer = parse_preferred(&claim.prefer)?;
    Ok(parsed)
}

/// Returns `None` for an empty list, which needs no new feature level.
fn parse_preferred(names: &[String]) -> Result<Option<Arc<[WorkerName]>>, Invalid> {
    check_count("prefer", names.len(), limits::PREFERRED_WORKERS_MAX)?;
    let parse = |(i, name): (usize, &String)| {
        WorkerName::parse(name).map_err(|e| Invalid { field: format!("prefer[{i}]"), ..e })
    };
    let workers: Vec<_> = names.iter().enumerate().map(parse).try_collect()?;
    Ok((!workers.is_empty()).then(|| workers.into_iter().unique().collect()))
}

// The response.

fn progress(report: &Report) -> v1::Progress {
    v1::Progress {
        count: report.count as u32,
        ready: report.ready as u32,
        up_to_date: report.up_to_date as u32,
        proven: report.proven as u32,
        complete: report.is_complete,
        obstacles: report.obstacles.iter().map(obstacle).collect(),
        summary: report.summary(),
    }
}

pub(super) fn obstacle(obstacle: &Obstacle) -> v1::Obstacle {
    use v1::obstacle::Kind;
    let kind = match obstacle.kind {
        ObstacleKind::SlowCaller => Kind::SlowCaller,
        ObstacleKind::Disagreement => Kind::Disagreement,
        ObstacleKind::StartFailed => Kind::StartFailed,
        ObstacleKind::Refused => Kind::Refused,
        ObstacleKind::NoRoom => Kind::NoRoom,
        ObstacleKind::Queued => Kind::Queued,
        ObstacleKind::NotServing => Kind::NotServing,
        ObstacleKind::ForeignServer => Kind::ForeignServer,
        ObstacleKind::Settling => Kind::Settling,
    };
    v1::Obstacle {
        kind: kind.into(),
        name: obstacle.name.as_ref().map(ToString::to_string).unwrap_or_default(),
        worker: obstacle.worker.as_ref().map(ToString::to_string).unwrap_or_default(),
        exit_code: obstacle.exit_code,
        message: obstacle.message.clone(),
    }
}
