//! `Allocator.ListServices`: combines the servers and the record of each service in the table with
//! its last call.
//!
//! It never waits for the turn of a service, and does not count as a call. The table has an index
//! of the servers, so other allocations cost nothing.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_listener::connections::Caller;
use portwarden_planner::{
    ABANDON_TIMEOUT, Health, Overview, ServiceId, Summary, records_by_service, servers_by_service,
};
use portwarden_proto::{methods, ms, v1};
use portwarden_server::CallError;
use portwarden_table::{Allocation, FailedServer, Invalid, LabelValue, ServiceRecord, State};
use prost::Message as _;
use tonic::Status;

use super::convert;
use super::freshness::Freshness;
use super::method::{Encoded, Method, Reply};
use super::pagination::{PAGE_SOFT_BYTES, SCAN_MAX, malformed_token, page_size};
use super::reconcile::obstacle;
use super::service_turns::LastCalls;
use super::state::Services;
use crate::api::Context;
use crate::errors;

/// The name of a service, and that of its caller. A page ends only between two such groups.
type Group = (LabelValue, Option<Arc<str>>);

pub(crate) struct ListServices;

#[derive(Clone)]
pub(crate) struct Query {
    name: Option<LabelValue>,
    size: usize,
    /// The first group of the page.
    from: Option<Group>,
}

impl Method for ListServices {
    type Request = v1::ListServicesRequest;
    type Response = v1::ListServicesResponse;
    type Parsed = Query;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LIST_SERVICES;
    const IS_LARGE: bool = true;

    fn parse(request: &v1::ListServicesRequest) -> Result<Query, Status> {
        let invalid = |_| Invalid::new("name", &request.name, "the name of a service, or empty");
        let name = LabelValue::parse(&request.name).map_err(invalid).map_err(errors::invalid)?;
        let name = (!request.name.is_empty()).then_some(name);

        let from = match request.page_token.as_str() {
            "" => name.clone().map(|name| (name, None)),
            token => Some(parse_token(token).ok_or_else(|| malformed_token(token))?),
        };
        Ok(Query { name, size: page_size(request.page_size)?, from })
    }

    async fn run(services: &Services, query: &Query, context: &Context) -> Reply<Self> {
        let (state, builder) =
            Freshness::OnLeader.view_and_turn(&services.api, context.deadline).await?;
        let term = services.node().leads().ok_or(CallError::NotLeader { leader: None })?;

        let (turns, query) = (services.service_turns.clone(), query.clone());
        let caller = context.caller.clone();
        let build = move || {
            let calls = turns.last_calls(term)?;
            Ok::<_, CallError>(Encoded::new(&page(&state, &calls, &query, &caller)))
        };
        Ok(builder.run(build).await??)
    }
}

fn parse_token(token: &str) -> Option<Group> {
    let (name, caller) = token.split_once(' ')?;
    Some((LabelValue::parse(name).ok()?, (!caller.is_empty()).then(|| caller.into())))
}

fn page(
    state: &State,
    calls: &LastCalls,
    query: &Query,
    caller: &Caller,
) -> v1::ListServicesResponse {
    let mut response = v1::ListServicesResponse::default();
    let (mut examined, mut size_bytes) = (0, 0);
    let is_wanted = |group: &Group| query.name.as_ref().is_none_or(|name| *name == group.0);

    for group in groups(state, calls, query.from.as_ref()).take_while(is_wanted) {
        let is_full = response.services.len() >= query.size || size_bytes >= PAGE_SOFT_BYTES;
        if is_full || examined >= SCAN_MAX {
            response.next_page_token = format!("{} {}", group.0, group.1.as_deref().unwrap_or(""));
            break;
        }
        examined += 1 + state.allocations_of_service(&group.0, &group.1).take(SCAN_MAX).count();

        for found in services_of(state, calls, &group) {
            let mut shown = found.to_message(state);
            size_bytes += shown.encoded_len();
            if query.name.is_some() {
                let show = |held: &Arc<Allocation>| convert::allocation_for(caller, held, state);
                let by_server =
                    |held: &&Arc<Allocation>| (held.claim.server_name(), held.claim.rank());
                let servers = found.servers.iter().sorted_by_cached_key(by_server);
                let servers = servers.map(show).take_while(|server| {
                    size_bytes += server.encoded_len();
                    size_bytes <= PAGE_SOFT_BYTES + PAGE_SOFT_BYTES / 2
                });
                shown.servers = servers.collect();
            }
            response.services.push(shown);
        }
    }
    v1::ListServicesResponse { revision: state.revision.0, ..response }
}

/// Returns the groups that have servers, records or calls, in order.
pub(super) fn groups<'a>(
    state: &'a State,
    calls: &'a LastCalls,
    from: Option<&'a Group>,
) -> impl Iterator<Item = Group> + 'a {
    let called = calls.by_service.keys().map(|id| (id.name.clone(), id.caller.clone()));
    let called = called.skip_while(move |group| from.is_some_and(|from| group < from));
    let recorded = state.service_records_from(from);
    let recorded = recorded.map(|record| (record.key.name.clone(), record.key.caller.clone()));
    state.services_from(from).cloned().merge(recorded).merge(called).dedup()
}

/// One service, with the facts from the table and from the leader's memory.
pub(super) struct Found<'a> {
    pub id: ServiceId,
    pub overview: Overview,
    pub summary: Option<&'a Summary>,
    pub record: Option<Arc<ServiceRecord>>,
    /// The age of the last call. Without a summary, the call may be older.
    pub last_call: Duration,
    servers: Vec<Arc<Allocation>>,
}

pub(super) fn services_of<'a>(
    state: &State,
    calls: &'a LastCalls,
    (name, caller): &Group,
) -> Vec<Found<'a>> {
    let mut services = servers_by_service(state, name, caller);
    let records = records_by_service(state, name, caller);
    let first = ServiceId { name: name.clone(), caller: caller.clone(), worker: None };
    let called = calls.by_service.range(first..).map(|(id, _)| id);
    let called = called.take_while(|id| id.name == *name && id.caller == *caller);
    for id in called.chain(records.keys()) {
        services.entry(id.clone()).or_default();
    }

    let describe = |(id, servers): (ServiceId, Vec<_>)| {
        let last_call = calls.age_of(&id);
        let summary = calls.by_service.get(&id).and_then(|call| call.summary.as_deref());
        let (record, silence) = (records.get(&id).cloned(), last_call.min(calls.reachable_for));
        let overview = Overview::new(state, &servers, record.is_some(), summary, silence)?;
        Some(Found { id, overview, summary, record, last_call, servers })
    };
    services.into_iter().filter_map(describe).collect()
}

impl Found<'_> {
    fn to_message(&self, state: &State) -> v1::Service {
        use v1::service::State as Shown;
        let Found { id, overview, summary, .. } = self;
        let health = match overview.health {
            Health::Complete => Shown::Complete,
            Health::Progressing => Shown::Progressing,
            Health::Degraded => Shown::Degraded,
            Health::Stuck => Shown::Stuck,
            Health::Abandoned => Shown::Abandoned,
            Health::Unknown => Shown::Unknown,
        };

        // The obstacles of an abandoned service are minutes old.
        let current = summary.filter(|_| overview.health != Health::Abandoned);
        let obstacles = current.into_iter().flat_map(|last| last.obstacles_after(self.last_call));
        let obstacles = obstacles.map(|found| obstacle(&found)).collect_vec();
        let version = summary.and_then(Summary::version);
        let claim_hash = summary.and_then(Summary::claim_hash);
        // Servers can have ended since the last call, so the current count is an upper limit.
        let proven = summary.zip(overview.up_to_date).map(|(last, most)| last.proven.min(most));

        v1::Service {
            name: id.name.to_string(),
            owner: state.owner_named(id.caller.as_deref()).to_string(),
            caller: id.caller.as_deref().unwrap_or_default().into(),
            server_prefix: id.prefix(),
            state: health.into(),
            count: summary.map(|summary| summary.count as u32),
            ready: overview.ready as u32,
            up_to_date: overview.up_to_date.map(|number| number as u32),
            version: version.map(ToString::to_string).unwrap_or_default(),
            workers: overview.workers as u32,
            last_call_ms: ms(self.last_call),
            call_revision: summary.map_or(0, |summary| summary.read_at.0),
            summary: self.explain(&obstacles),
            obstacles,
            servers: Vec::new(),
            id: self.id_to_delete(),
            proven: proven.map(|number| number as u32),
            claim_hash: claim_hash.map(ToString::to_string).unwrap_or_default(),
            stuck: overview.is_stuck,
            restarts: self.restarts(),
            last_failure: self.last_failure().map(failed_server),
            nodes: summary.map(|summary| summary.nodes),
            active_ranks: overview.active_ranks.unwrap_or(0) as u32,
        }
    }

    pub fn restarts(&self) -> u64 {
        self.record.as_ref().map_or(0, |record| record.restarts)
    }

    pub fn last_failure(&self) -> Option<&FailedServer> {
        self.record.as_ref()?.last_failure.as_ref()
    }

    fn id_to_delete(&self) -> String {
        self.id.prefix().trim_end_matches('-').into()
    }

    fn explain(&self, obstacles: &[v1::Obstacle]) -> String {
        let silence = match self.overview.health {
            Health::Abandoned => {
                format!("no call for {} minutes or more", ABANDON_TIMEOUT.as_secs() / 60)
            }
            Health::Degraded if self.summary.is_none() => "no call since the election".into(),
            Health::Unknown => {
                return "the count is unknown until the next call, as after each election".into();
            }
            _ => return obstacles.iter().map(|obstacle| &obstacle.message).join("; "),
        };

        let (action, target) = match self.overview.workers {
            0 => ("delete the service", self.id_to_delete()),
            _ => ("stop its servers", format!("--prefix {}", self.id.prefix())),
        };
        format!(
            "{silence}; start its scheduler, or {action} with `portwarden stop {target} --for-good`"
        )
    }
}

fn failed_server(FailedServer { name, worker, at, exit_code }: &FailedServer) -> v1::FailedServer {
    let (name, worker) = (name.to_string(), worker.to_string());
    v1::FailedServer { name, worker, at_ms: at.0, exit_code: *exit_code }
}
