//! The service `portwarden.v1.Allocator`: allocates ports and GPUs to instances.
//!
//! Most methods only convert between messages and commands. `Explain` and dry runs apply an
//! allocation to a copy of the table, which costs little because the copy shares its data. The
//! other methods of this service have their own files, such as [`super::reconcile`].

use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_identity::Principal;
use portwarden_proto::{methods, v1};
use portwarden_table::{
    self as table, Claim, ClaimList, Command, GpuChoice, InstanceName, Invalid, LeaseId, Millis,
    Origin, Outcome, Owner, Placement, Port, PortRequest, Ports, Refusal, RequestOptions, Revision,
    State, StopKind, Token, WorkerName, limits,
};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::convert::Lookup;
use super::filter::Filter;
use super::freshness::Freshness;
use super::method::{Encoded, Listing, Method, PageRequest, Read, Reply, Write, propose};
use super::pagination::Paged;
use super::state::Services;
use super::{adoptions, convert, queue};
use crate::api::Context;
use crate::errors;
use crate::handler::Route;

/// Size limit for the workers in an explanation. The other parts of the response are far smaller
/// than the rest of the maximum response.
const EXPLAINED_MAX_BYTES: usize = 3 << 20;
/// Encoding overhead of a message field.
const FIELD_BYTES: usize = 8;

pub(crate) struct Allocate;

/// A parsed `Allocate` request.
#[derive(Clone)]
pub(crate) struct Claims {
    pub(super) claims: ClaimList,
    /// See [`convert::oldest_known_revision`].
    known: Revision,
    pub(super) options: RequestOptions,
    dry_run: bool,
}

impl Claims {
    /// Creates the command. `confirm_within` is the leader's default for the confirm deadline.
    pub(crate) fn command(&self, confirm_within: Millis) -> Command {
        let Claims { claims, known, options, .. } = self.clone();
        Command::Allocate { claims, confirm_within, known, options }
    }

    pub(crate) fn feature_level(&self) -> u32 {
        self.command(Millis(limits::SPAN_MAX_MS)).properties().feature_level
    }

    pub(crate) fn denial(&self, caller: &Principal) -> Option<&'static str> {
        self.claims.iter().find_map(|claim| denial_of_name(&claim.name, caller))
    }
}

/// Keeps the names of a user's jobs for that user. A node has no list of the accounts, so every
/// prefix counts as one.
pub(super) fn denial_of_name(name: &InstanceName, caller: &Principal) -> Option<&'static str> {
    let is_foreign = caller.is_limited_to_own()
        && name.as_str().contains('/')
        && !Owner::of(Some(&caller.name)).is_prefix_of(name);
    is_foreign.then_some(
        "a name of the form USER/NAME belongs to that user; use your own user name, or no slash",
    )
}

impl Method for Allocate {
    type Request = v1::AllocateRequest;
    type Response = v1::AllocateResponse;
    type Parsed = Claims;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::ALLOCATE;

    fn parse(request: &v1::AllocateRequest) -> Result<Claims, Status> {
        let claims = convert::claims(&request.claims)?;
        let known = convert::oldest_known_revision(&request.claims);
        let v1::AllocateRequest { dry_run, priority, preemptible, wait_lease, time_ms, .. } =
            *request;
        let wait = convert::lease(wait_lease);
        let time = (time_ms != 0).then_some(Millis(time_ms));
        let parsed = Claims {
            claims,
            known,
            options: RequestOptions {
                priority,
                preemptible,
                wait,
                time,
                extensions: Default::default(),
            },
            dry_run,
        };
        parsed.command(Millis(limits::SPAN_MAX_MS)).validate().map_err(errors::invalid)?;
        Ok(parsed)
    }

    fn feature_level(parsed: &Claims) -> u32 {
        parsed.feature_level()
    }

    fn denial(parsed: &Claims, caller: &Principal) -> Option<&'static str> {
        parsed.denial(caller)
    }

    async fn run(services: &Services, parsed: &Claims, context: &Context) -> Reply<Self> {
        let node = services.node();
        if parsed.dry_run {
            let (mut view, turn) =
                Freshness::OnLeader.view_and_turn(&services.api, context.deadline).await?;
            let revision = view.revision.0;
            let simulation = Simulation::new(parsed, node.confirm_within(), context);
            let (allocations, repeated_request) =
                turn.run(move || simulation.run(&mut view)).await??;
            let response =
                v1::AllocateResponse { allocations, repeated_request, revision, waiting: None };
            return Ok(Encoded::new(&response));
        }
        adoptions::check(&services.api, &services.inquiries, &parsed.claims, context).await?;
        let command = parsed.command(node.confirm_within());
        Ok(Encoded::new(&propose(node, command, context, Self::answer).await?))
    }
}

impl Allocate {
    pub(crate) fn answer(
        revision: u64,
        outcome: Outcome,
        lookup: &dyn Lookup,
    ) -> Option<v1::AllocateResponse> {
        let mut response = v1::AllocateResponse { revision, ..Default::default() };
        match outcome {
            Outcome::Allocated { allocations, repeated } => {
                response.allocations =
                    allocations.iter().map(|a| convert::allocation(a, lookup)).collect();
                response.repeated_request = repeated;
            }
            Outcome::Waiting(request) => response.waiting = Some(queue::message(&request)),
            _ => return None,
        }
        Some(response)
    }
}

pub(crate) struct Confirm;

impl Write for Confirm {
    type Request = v1::ConfirmRequest;
    type Response = v1::ConfirmResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::CONFIRM;

    fn command(request: &v1::ConfirmRequest) -> Result<Command, Status> {
        let name = convert::instance(&request.name)?;
        let token = Token(request.token);
        let version = Revision(request.version);
        let liveness = request.liveness.as_ref().map(convert::parse_liveness);
        let liveness = liveness.transpose().map_err(errors::invalid)?;
        let lease = convert::lease(request.lease);

        Ok(match request.ready {
            None => Command::Confirm { name, token, version, liveness, lease },
            Some(is_ready) => {
                Command::ConfirmReadiness { name, token, version, liveness, lease, is_ready }
            }
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<v1::ConfirmResponse> {
        let Outcome::Confirmed(allocation) = outcome else { return None };
        let allocation = Some(convert::allocation(&allocation, lookup));
        Some(v1::ConfirmResponse { allocation, revision })
    }
}

pub(crate) struct Attach;

impl Write for Attach {
    type Request = v1::AttachRequest;
    type Response = v1::AttachResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::ATTACH;

    fn command(request: &v1::AttachRequest) -> Result<Command, Status> {
        Ok(Command::Attach {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            version: Revision(request.version),
            lease: convert::lease(request.lease),
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<v1::AttachResponse> {
        let Outcome::Attached(allocation) = outcome else { return None };
        let allocation = Some(convert::allocation(&allocation, lookup));
        Some(v1::AttachResponse { allocation, revision })
    }
}

pub(crate) struct TakeOver;

impl Write for TakeOver {
    type Request = v1::TakeOverRequest;
    type Response = v1::TakeOverResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::TAKE_OVER;

    fn command(request: &v1::TakeOverRequest) -> Result<Command, Status> {
        let no_lease =
            || errors::invalid(Invalid::new("lease", 0, "the id of the new holder's lease"));
        Ok(Command::TakeOver {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            lease: convert::lease(request.lease).ok_or_else(no_lease)?,
            force: request.force,
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<Self::Response> {
        let Outcome::TakenOver(allocation) = outcome else { return None };
        let allocation = Some(convert::allocation(&allocation, lookup));
        Some(v1::TakeOverResponse { allocation, revision })
    }
}

pub(crate) struct Collect;

impl Write for Collect {
    type Request = v1::CollectRequest;
    type Response = v1::AttachResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::COLLECT;

    fn command(request: &v1::CollectRequest) -> Result<Command, Status> {
        let name = convert::instance(&request.name)?;
        let (token, lease) = (Token(request.token), LeaseId(request.lease));
        let runner = super::holder::parse_runner(request.runner.clone().unwrap_or_default());

        let has_final_ports = request.ports_final;
        if request.as_rank {
            Ok(Command::CollectRank { name, token, lease, runner, has_final_ports })
        } else if has_final_ports {
            Err(errors::invalid(Invalid::new("ports_final", true, "false without as_rank")))
        } else {
            Ok(Command::Collect { name, token, lease, runner })
        }
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<v1::AttachResponse> {
        <Attach as Write>::answer(revision, outcome, lookup)
    }
}

pub(crate) struct Stop;

impl Write for Stop {
    type Request = v1::StopRequest;
    type Response = v1::StopResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::STOP;

    fn command(request: &v1::StopRequest) -> Result<Command, Status> {
        let kind = match request.kind.try_into() {
            Ok(v1::stop_request::Kind::Instance) => StopKind::Instance,
            Ok(v1::stop_request::Kind::Array) => StopKind::Array,
            Ok(v1::stop_request::Kind::Evict) => StopKind::Evict,
            Err(_) => {
                let limit = "INSTANCE, ARRAY or EVICT";
                return Err(errors::invalid(Invalid::new("kind", request.kind, limit)));
            }
        };
        let name = convert::instance(&request.name)?;
        let (token, reason) = (Token(request.token), request.reason.clone());
        Ok(if request.for_good {
            Command::StopForGood { name, token, reason, kind }
        } else {
            Command::Stop { name, token, reason, kind }
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<v1::StopResponse> {
        let place_ended = matches!(outcome, Outcome::VacancyEnded);
        let service_deleted = matches!(outcome, Outcome::ServiceDeleted);
        let allocation = match outcome {
            Outcome::Stopping(allocation) => allocation.map(|a| convert::allocation(&a, lookup)),
            Outcome::Cancelled | Outcome::VacancyEnded | Outcome::ServiceDeleted => None,
            _ => return None,
        };
        Some(v1::StopResponse { allocation, revision, place_ended, service_deleted })
    }
}

pub(crate) struct Update;

impl Write for Update {
    type Request = v1::UpdateAllocationRequest;
    type Response = v1::UpdateAllocationResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::UPDATE;

    fn command(request: &Self::Request) -> Result<Command, Status> {
        Ok(Command::Update {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            time: request.time_ms.map(Millis),
            priority: request.priority,
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<Self::Response> {
        let (allocation, waiting) = match outcome {
            Outcome::Updated(held) => (Some(convert::allocation(&held, lookup)), None),
            Outcome::Waiting(request) => (None, Some(queue::message(&request))),
            _ => return None,
        };
        Some(Self::Response { allocation, waiting, revision })
    }
}

pub(crate) struct Unlist;

impl Write for Unlist {
    type Request = v1::StopRequest;
    type Response = v1::StopResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::UNLIST;

    fn command(request: &v1::StopRequest) -> Result<Command, Status> {
        Ok(Command::Unlist {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            reason: request.reason.clone(),
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<v1::StopResponse> {
        <Stop as Write>::answer(revision, outcome, lookup)
    }
}

pub(crate) struct SetHealth;

impl Write for SetHealth {
    type Request = v1::SetHealthRequest;
    type Response = v1::SetHealthResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::SET_HEALTH;

    fn command(request: &Self::Request) -> Result<Command, Status> {
        Ok(Command::SetHealth {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            failure: request.unhealthy.then(|| request.reason.clone()),
        })
    }

    fn answer(revision: u64, outcome: Outcome, lookup: &dyn Lookup) -> Option<Self::Response> {
        let Outcome::Updated(held) = outcome else { return None };
        Some(Self::Response { allocation: Some(convert::allocation(&held, lookup)), revision })
    }
}

pub(crate) struct SetLoopbackPorts;

impl Write for SetLoopbackPorts {
    type Request = v1::SetLoopbackPortsRequest;
    type Response = v1::SetLoopbackPortsResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::SET_LOOPBACK_PORTS;

    fn command(request: &Self::Request) -> Result<Command, Status> {
        Ok(Command::SetLoopbackPorts {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            ports: convert::ports("ports", &request.ports)?,
        })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<Self::Response> {
        matches!(outcome, Outcome::LoopbackPortsSet).then_some(Self::Response { revision })
    }
}

pub(crate) struct ReportConflict;

impl Write for ReportConflict {
    type Request = v1::ReportConflictRequest;
    type Response = v1::ReportConflictResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::REPORT_CONFLICT;

    fn command(request: &v1::ReportConflictRequest) -> Result<Command, Status> {
        Ok(Command::ReportConflict {
            name: convert::instance(&request.name)?,
            token: Token(request.token),
            version: Revision(request.version),
            port: convert::port("port", request.port)?,
            or_keep: request.or_keep,
            also_in_use: convert::ports("also_in_use", &request.also_in_use)?,
        })
    }

    fn answer(
        revision: u64,
        outcome: Outcome,
        lookup: &dyn Lookup,
    ) -> Option<v1::ReportConflictResponse> {
        let (allocation, reclaimed, kept, reason) = match outcome {
            Outcome::Swapped(allocation) => (allocation, false, false, String::new()),
            Outcome::Reclaimed { allocation, reason } => (allocation, true, false, reason),
            Outcome::NotSwapped { allocation, reason } => (allocation, false, true, reason),
            _ => return None,
        };

        // A reclaimed allocation with the mark of a release still lingers.
        let allocation = Some(if reclaimed && !allocation.is_released() {
            convert::ended_allocation(&allocation, lookup)
        } else {
            convert::allocation(&allocation, lookup)
        });
        Some(v1::ReportConflictResponse { allocation, reclaimed, reason, revision, kept })
    }
}

pub(crate) struct Get;

impl Read for Get {
    type Request = v1::GetRequest;
    type Response = v1::GetResponse;
    type Query = InstanceName;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::GET;

    fn query(request: &v1::GetRequest) -> Result<(Freshness, InstanceName), Status> {
        Ok((Freshness::parse(request.read.as_ref())?, convert::instance(&request.name)?))
    }

    fn answer(
        view: &State,
        name: &InstanceName,
        context: &Context,
    ) -> Result<v1::GetResponse, Status> {
        let Some(found) = view.allocation(name) else {
            if let Some(request) = view.request(name) {
                return Err(errors::still_waiting(name, request));
            }
            let departed = view.tombstone(name).cloned();
            return Err(errors::refusal(Refusal::NoAllocation { name: name.clone(), departed }));
        };
        let allocation = Some(convert::allocation_for(&context.caller, found, view));
        Ok(v1::GetResponse { allocation, revision: view.revision.0 })
    }
}

pub(crate) struct Explain;

impl Method for Explain {
    type Request = v1::ExplainRequest;
    type Response = v1::ExplainResponse;
    type Parsed = (Freshness, Claims);
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::EXPLAIN;
    const IS_LARGE: bool = true;

    fn parse(request: &v1::ExplainRequest) -> Result<Self::Parsed, Status> {
        let claims = request.claims.clone();
        let claims = Allocate::parse(&v1::AllocateRequest { claims, ..Default::default() })?;
        Ok((Freshness::parse(request.read.as_ref())?, claims))
    }

    fn feature_level((_, claims): &Self::Parsed) -> u32 {
        claims.feature_level()
    }

    fn route((freshness, _): &Self::Parsed) -> Route {
        freshness.route()
    }

    async fn run(
        services: &Services,
        (freshness, claims): &Self::Parsed,
        context: &Context,
    ) -> Reply<Self> {
        let (view, turn) = freshness.view_and_turn(&services.api, context.deadline).await?;
        let within = services.node().confirm_within();
        let simulation = Simulation::new(claims, within, context);
        Ok(turn.run(move || Encoded::new(&explain_claims(view, &simulation))).await?)
    }
}

/// Applies the claims to a copy of the table, and lists the verdict for each examined worker.
fn explain_claims(view: State, simulation: &Simulation) -> v1::ExplainResponse {
    let mut granted = view.clone();
    let (allocations, is_new, refusal) = match simulation.run(&mut granted) {
        Ok((allocations, repeated)) => (allocations, !repeated, String::new()),
        Err(refusal) => (Vec::new(), false, refusal.message().into()),
    };

    let revision = view.revision.0;
    let mut answer = v1::ExplainResponse { allocations, refusal, claims: Vec::new(), revision };
    let mut budget_bytes = EXPLAINED_MAX_BYTES.saturating_sub(answer.encoded_len());

    // Each claim is placed on this copy after it is explained, so the later claims of a gang see
    // its ports and GPUs as taken.
    let mut copy = view;
    let mut explained = BTreeMap::new();
    let mut taken = Vec::new();
    for i in table::placement_order(&simulation.request.claims) {
        if Instant::now() >= simulation.context.deadline {
            break; // nobody waits for the response any more
        }

        let claim = &simulation.request.claims[i];
        let held = if is_new { granted.allocation(&claim.name) } else { None };
        let mut explanation = table::explain(&mut copy, claim, held.map(Arc::as_ref));
        let mut placed = held.map_or_else(|| Claim::clone(claim), |held| as_granted(held));
        if claim.distinct_worker {
            explanation.exclude(&taken);
            let fitting = explanation.workers.iter().find(|(_, verdict)| verdict.is_ok());
            if let (None, Some((worker, _))) = (held, fitting) {
                placed.placement = Placement::Worker(worker.clone());
            }
            taken.extend(placed.placement.worker().cloned());
        }
        explained.insert(i, limited_explanation(&mut budget_bytes, claim, explanation));

        let request = Claims { claims: [Arc::new(placed)].into(), ..simulation.request };
        let _ = Simulation { request, ..simulation.clone() }.run(&mut copy);
    }

    answer.claims = explained.into_values().collect();
    answer
}

/// Returns a claim for exactly the worker, the GPUs and the ports of an allocation. If the ports
/// are too many to list, it keeps the original requests for them.
fn as_granted(held: &table::Allocation) -> Claim {
    let mut claim = Claim::clone(&held.claim);
    claim.placement = Placement::Worker(held.worker.clone());
    let ports = held.ports.iter().filter_map(|port| Port::new("port", port.number.into()).ok());
    let specific = |port| PortRequest { name: None, range: None, ports: Ports::Specific(port, 1) };
    if held.ports.len() <= limits::PORT_REQUESTS_MAX {
        claim.ports = ports.map(specific).collect();
    }
    if let Some(gpus) = &mut claim.gpus
        && let GpuChoice::Count(_, share) = gpus.which
    {
        **gpus = GpuChoice::indexes(held.gpus.iter().map(|gpu| gpu.index), share).into();
    }
    claim
}

/// Converts an explanation, and omits the workers beyond `budget_bytes`.
fn limited_explanation(
    budget_bytes: &mut usize,
    claim: &Claim,
    explanation: table::Explanation,
) -> v1::ClaimExplanation {
    let table::Explanation { candidates, not_ready, workers, gpu_reasons } = explanation;
    *budget_bytes = budget_bytes.saturating_sub(gpu_reasons.iter().map(String::len).sum());

    let verdict = |(worker, fits): (WorkerName, Result<(), String>)| v1::WorkerVerdict {
        worker: worker.to_string(),
        fits: fits.is_ok(),
        lack: fits.err().unwrap_or_default(),
    };
    let fits_budget = |verdict: &v1::WorkerVerdict| {
        let left = budget_bytes.checked_sub(verdict.encoded_len() + FIELD_BYTES);
        *budget_bytes = left.unwrap_or(0);
        left.is_some()
    };
    let workers = workers.into_iter().map(verdict).take_while(fits_budget).collect();

    v1::ClaimExplanation {
        name: claim.name.to_string(),
        candidates,
        not_ready,
        workers,
        gpu_reasons,
    }
}

/// An allocation that is tried on a copy of the table.
#[derive(Clone)]
struct Simulation {
    request: Claims,
    confirm_within: Millis,
    context: Context,
}

impl Simulation {
    fn new(parsed: &Claims, confirm_within: Millis, context: &Context) -> Simulation {
        let request = Claims { known: Revision(0), ..parsed.clone() };
        Simulation { request, confirm_within, context: context.clone() }
    }

    /// Applies the allocation to `copy` and returns its result, and whether it had been granted
    /// before.
    ///
    /// New allocations have neither token nor version, because the real ones would differ. A dry
    /// run also accepts uids that have expired, except for a submitted job, whose stop is in the
    /// same fence.
    fn run(&self, copy: &mut State) -> Result<(Vec<v1::Allocation>, bool), Status> {
        let mut holders = self.request.claims.iter().map(|claim| &claim.holder);
        if !holders.any(|holder| matches!(holder, table::Holder::Job(_))) {
            copy.clear_fence();
        }

        let command = self.request.command(self.confirm_within);
        let origin =
            Origin { caller: self.context.caller.principal().cloned(), ..Origin::default() };
        let (applied, _) = table::apply(copy, &origin, &command);
        let refused =
            |refusal| errors::refusal(convert::refusal_for(&self.context.caller, refusal));
        let outcome = applied.outcome.map_err(refused)?;
        let Outcome::Allocated { allocations, repeated } = outcome else {
            return Ok((Vec::new(), false));
        };

        let shown = allocations.iter().map(|allocation| {
            if repeated {
                convert::allocation_for(&self.context.caller, allocation, copy)
            } else {
                v1::Allocation {
                    token: 0,
                    first_token: 0,
                    version: 0,
                    ..convert::allocation(allocation, copy)
                }
            }
        });
        Ok((shown.collect(), repeated))
    }
}

pub(crate) struct List;

pub(crate) struct ListFilter {
    claims: Filter,
    phase: v1::Phase,
    port: Option<Port>,
    mine: bool,
}

impl ListFilter {
    /// Returns all matching allocations without pages, sorted by name.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn all(&self, view: &State) -> Vec<v1::Allocation> {
        let held = view.allocations_named(&self.claims.prefix, None);
        let wanted = held.filter(|held| self.matches(held));
        wanted.map(|held| convert::allocation(held, view)).collect()
    }

    fn matches(&self, allocation: &table::Allocation) -> bool {
        let phase_fits = self.phase == v1::Phase::Unspecified
            || self.phase == convert::phase(allocation.phase());
        let holds = |port: &Port| allocation.ports.iter().any(|held| held.number == port.get());
        phase_fits && self.port.as_ref().is_none_or(holds) && self.claims.matches(allocation)
    }
}

impl Listing for List {
    type Request = v1::ListRequest;
    type Response = v1::ListResponse;
    type Filter = ListFilter;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LIST;

    fn query(request: &v1::ListRequest) -> Result<(Freshness, Paged<Self::Filter>), Status> {
        let filter = ListFilter {
            claims: Filter::parse(&request.worker, &request.selector, &request.name_prefix)?,
            phase: convert::phase_filter(request.phase)?,
            port: match request.port {
                0 => None,
                port => Some(convert::port("port", port)?),
            },
            mine: request.mine,
        };
        let query = Paged::parse(filter, request.page_size, &request.page_token)?;
        Ok((Freshness::parse(request.read.as_ref())?, query))
    }

    fn answer(page: PageRequest<Self::Filter>) -> Result<v1::ListResponse, Status> {
        let PageRequest { view, query, context, .. } = page;
        let filter = &query.filter;
        let after = query.after(InstanceName::parse)?;

        let caller = context.caller.principal().map(|caller| &caller.name);
        let shown = |allocation: &table::Allocation| {
            let owner_fits = !filter.mine || allocation.grant.by.as_ref() == caller;
            (owner_fits && filter.matches(allocation))
                .then(|| convert::allocation_for(&context.caller, allocation, view))
        };

        let (allocations, next_page_token) = match &filter.claims.worker {
            Some(name) => {
                let worker = view.worker(name);
                let on = worker.into_iter().flat_map(|w| view.allocations_on(w, after.as_ref()));
                page.fill(on.map(|a| (a.name(), shown(a))))
            }
            None => {
                let Filter { selector, prefix, .. } = &filter.claims;
                let candidates = view.candidates_for(selector, prefix, after.as_ref());
                page.fill(candidates.map(|a| (a.name(), shown(a))))
            }
        };
        Ok(v1::ListResponse { allocations, next_page_token, revision: view.revision.0 })
    }
}
