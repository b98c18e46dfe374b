//! The methods of `portwarden.v1.Queue` for quotas and teams.
//!
//! A request names owners as people type them, such as `alice`. The leader resolves these names
//! before it proposes a command, because their meaning depends on the tokens and certificates that
//! exist.

use std::collections::BTreeMap;

use portwarden_proto::{methods, v1};
use portwarden_server::Node;
use portwarden_table::{
    Command, Invalid, Millis, Outcome, Owner, Quota, State, check_count, limits,
};
use tonic::Status;

use super::convert::Lookup;
use super::freshness::Freshness;
use super::method::{Encoded, Listing, Method, PageRequest, Reply, propose, validated};
use super::pagination::Paged;
use super::state::Services;
use crate::api::Context;
use crate::errors::{self, Failure};

/// Resolves the name of an owner. An empty name stands for the default quota.
fn owner_or_default(view: &State, name: &str) -> Result<Option<Owner>, Invalid> {
    (!name.is_empty()).then(|| view.resolve_owner(name)).transpose()
}

/// Proposes the command that `resolve` builds from the current table.
async fn set(
    node: &Node,
    context: &Context,
    resolve: impl FnOnce(&State) -> Result<Command, Invalid>,
) -> Result<Encoded<v1::SetQuotaResponse>, Failure> {
    let command = resolve(&node.read(context.deadline).await?.state).map_err(errors::invalid)?;
    Ok(Encoded::new(&propose(node, validated(command)?, context, answer).await?))
}

pub(crate) fn answer(
    revision: u64,
    outcome: Outcome,
    _: &dyn Lookup,
) -> Option<v1::SetQuotaResponse> {
    matches!(outcome, Outcome::QuotaSet).then_some(v1::SetQuotaResponse { revision })
}

pub(crate) struct SetQuota;

impl SetQuota {
    pub(crate) fn command(request: &v1::SetQuotaRequest, view: &State) -> Result<Command, Invalid> {
        let given = request.quota.unwrap_or_default();
        let quota = Quota {
            gpus: given.gpus,
            gpu_memory_bytes: given.gpu_memory_bytes,
            ports: given.ports,
            cpus: given.cpus,
            memory_bytes: given.memory_bytes,
            max_priority: given.max_priority,
            max_waiting: given.max_waiting,
            max_time: given.max_time_ms.map(Millis),
            max_idle: given.max_idle_ms.map(Millis),
            max_grace: given.max_grace_ms.map(Millis),
            extensions: Default::default(),
        };
        Ok(Command::SetQuota { owner: owner_or_default(view, &request.owner)?, quota })
    }
}

impl Method for SetQuota {
    type Request = v1::SetQuotaRequest;
    type Response = v1::SetQuotaResponse;
    type Parsed = v1::SetQuotaRequest;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::QUOTA_SET;

    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status> {
        Ok(request.clone())
    }

    async fn run(services: &Services, request: &Self::Parsed, context: &Context) -> Reply<Self> {
        set(services.node(), context, |view| Self::command(request, view)).await
    }
}

pub(crate) struct SetTeam;

impl Method for SetTeam {
    type Request = v1::SetTeamRequest;
    type Response = v1::SetQuotaResponse;
    type Parsed = v1::SetTeamRequest;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::TEAM_SET;

    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status> {
        check_count("members", request.members.len(), limits::TEAM_MEMBERS_MAX)
            .map_err(errors::invalid)?;
        Ok(request.clone())
    }

    async fn run(services: &Services, request: &Self::Parsed, context: &Context) -> Reply<Self> {
        let resolve = |view: &State| {
            let members = request.members.iter().map(|member| view.resolve_owner(member));
            let members = members.collect::<Result<_, _>>()?;
            Ok(Command::SetTeam { team: Owner::parse(&request.team)?, members })
        };
        set(services.node(), context, resolve).await
    }
}

pub(crate) struct List;

impl Listing for List {
    type Request = v1::ListQuotasRequest;
    type Response = v1::ListQuotasResponse;
    /// The name of an owner. It is empty for all owners.
    type Filter = String;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::QUOTA_LIST;

    fn query(request: &v1::ListQuotasRequest) -> Result<(Freshness, Paged<Self::Filter>), Status> {
        let query = Paged::parse(request.owner.clone(), request.page_size, &request.page_token)?;
        Ok((Freshness::parse(request.read.as_ref())?, query))
    }

    fn answer(page: PageRequest<Self::Filter>) -> Result<v1::ListQuotasResponse, Status> {
        let PageRequest { view, query, .. } = page;
        let only = owner_or_default(view, &query.filter).map_err(errors::invalid)?;

        let mut owners = BTreeMap::<&Owner, v1::OwnerQuota>::new();
        for owner in view.active_owners().chain(&only) {
            owners.entry(owner).or_default();
        }
        for (owner, quota) in view.quotas() {
            owners.entry(owner).or_default().quota = Some(message(quota));
        }
        for (member, team) in view.teams() {
            owners.entry(team).or_default().members.push(member.to_string());
        }

        let after = query.after(Owner::parse)?;
        let is_wanted = |owner: &Owner| {
            only.as_ref().is_none_or(|only| only == owner) && after.as_ref() < Some(owner)
        };
        let shown = owners.into_iter().filter(|(owner, _)| is_wanted(owner)).map(|(owner, row)| {
            let (usage, preemptible) = (view.usage_of(owner), view.preemptible_usage_of(owner));
            let row = v1::OwnerQuota {
                owner: owner.to_string(),
                gpus: usage.gpus,
                gpu_memory_bytes: usage.gpu_memory_bytes,
                ports: usage.ports,
                cpus: usage.cpus,
                memory_bytes: usage.memory_bytes,
                waiting: view.waiting_of(owner),
                preemptible_gpus: preemptible.gpus,
                preemptible_ports: preemptible.ports,
                ..row
            };
            (owner.as_str(), Some(row))
        });

        let (owners, next_page_token) = page.fill(shown);
        Ok(v1::ListQuotasResponse {
            owners,
            default_quota: Some(message(&view.default_quota())),
            next_page_token,
            revision: view.revision.0,
        })
    }
}

fn message(quota: &Quota) -> v1::Quota {
    v1::Quota {
        gpus: quota.gpus,
        gpu_memory_bytes: quota.gpu_memory_bytes,
        ports: quota.ports,
        cpus: quota.cpus,
        memory_bytes: quota.memory_bytes,
        max_priority: quota.max_priority,
        max_waiting: quota.max_waiting,
        max_time_ms: quota.max_time.map(|time| time.0),
        max_idle_ms: quota.max_idle.map(|time| time.0),
        max_grace_ms: quota.max_grace.map(|time| time.0),
    }
}
