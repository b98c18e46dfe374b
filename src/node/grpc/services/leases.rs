//! The service `portwarden.v1.Leases`: grants, renews and ends leases.

use portwarden_proto::{KEEP_ALIVE_LEASES_MAX, methods, v1};
use portwarden_table::{Command, Invalid, LeaseId, Millis, Outcome, Refusal, State};
use tonic::Status;

use super::convert;
use super::convert::Lookup;
use super::freshness::Freshness;
use super::method::{Encoded, Listing, Method, PageRequest, Read, Reply, Write};
use super::pagination::Paged;
use super::state::Services;
use crate::api::Context;
use crate::errors;

pub(crate) struct Grant;

impl Write for Grant {
    type Request = v1::GrantRequest;
    type Response = v1::GrantResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LEASE_GRANT;

    fn command(request: &v1::GrantRequest) -> Result<Command, Status> {
        let ttl = Millis::span("ttl_ms", request.ttl_ms).map_err(errors::invalid)?;
        Ok(Command::GrantLease { ttl })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<v1::GrantResponse> {
        let Outcome::Lease(lease) = outcome else { return None };
        Some(v1::GrantResponse { lease: Some(convert::lease_message(&lease)), revision })
    }
}

pub(crate) struct Revoke;

impl Write for Revoke {
    type Request = v1::RevokeRequest;
    type Response = v1::RevokeResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LEASE_REVOKE;

    fn command(request: &v1::RevokeRequest) -> Result<Command, Status> {
        Ok(Command::RevokeLease { id: lease_id(request.id)? })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<v1::RevokeResponse> {
        let Outcome::LeaseEnded(lease) = outcome else { return None };
        Some(v1::RevokeResponse { revoked: lease.is_some(), revision })
    }
}

/// Renews leases. A renewal changes nothing in the table, so it is idempotent.
pub(crate) struct KeepAlive;

impl Method for KeepAlive {
    type Request = v1::KeepAliveRequest;
    type Response = v1::KeepAliveResponse;
    type Parsed = Vec<LeaseId>;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LEASE_KEEP_ALIVE;

    fn parse(request: &v1::KeepAliveRequest) -> Result<Vec<LeaseId>, Status> {
        let given = request.ids.len();
        if !(1..=KEEP_ALIVE_LEASES_MAX).contains(&given) {
            let limit = format!("1 to {KEEP_ALIVE_LEASES_MAX} ids");
            return Err(errors::invalid(Invalid::new("ids", given, limit)));
        }
        request.ids.iter().map(|id| lease_id(*id)).collect()
    }

    async fn run(services: &Services, ids: &Vec<LeaseId>, context: &Context) -> Reply<Self> {
        let caller = context.caller.principal().map(|caller| &**caller);
        let ttls = services.node().keep_alive(ids, caller, context.deadline).await?;
        let renewals = ids.iter().zip(ttls).map(|(id, ttl)| renewal(*id, ttl)).collect();
        Ok(Encoded::new(&v1::KeepAliveResponse { renewals }))
    }
}

/// `ttl` is `None` if the lease has ended.
pub(crate) fn renewal(id: LeaseId, ttl: Option<Millis>) -> v1::LeaseRenewal {
    v1::LeaseRenewal { id: id.0, ttl_ms: ttl.map_or(0, |ttl| ttl.0) }
}

pub(crate) struct Get;

impl Read for Get {
    type Request = v1::GetLeaseRequest;
    type Response = v1::GetLeaseResponse;
    type Query = LeaseId;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LEASE_GET;

    fn query(request: &v1::GetLeaseRequest) -> Result<(Freshness, LeaseId), Status> {
        Ok((Freshness::parse(request.read.as_ref())?, lease_id(request.id)?))
    }

    fn answer(view: &State, &id: &LeaseId, _: &Context) -> Result<v1::GetLeaseResponse, Status> {
        let lease = view.lease(id).ok_or_else(|| errors::refusal(Refusal::NoLease(id)))?;
        Ok(v1::GetLeaseResponse {
            lease: Some(convert::lease_message(lease)),
            allocations: lease.allocations.keys().map(ToString::to_string).collect(),
            revision: view.revision.0,
        })
    }
}

pub(crate) struct List;

impl Listing for List {
    type Request = v1::ListLeasesRequest;
    type Response = v1::ListLeasesResponse;
    type Filter = ();
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LEASE_LIST;

    fn query(request: &v1::ListLeasesRequest) -> Result<(Freshness, Paged<Self::Filter>), Status> {
        let query = Paged::parse((), request.page_size, &request.page_token)?;
        Ok((Freshness::parse(request.read.as_ref())?, query))
    }

    fn answer(page: PageRequest<Self::Filter>) -> Result<v1::ListLeasesResponse, Status> {
        let PageRequest { view, query, .. } = page;
        let leases = view.leases_after(query.after(|id| id.parse().map(LeaseId))?);
        let shown = leases.map(|lease| (lease.id, Some(convert::lease_message(lease))));
        let (leases, next_page_token) = page.fill(shown);
        Ok(v1::ListLeasesResponse { leases, next_page_token, revision: view.revision.0 })
    }
}

fn lease_id(id: u64) -> Result<LeaseId, Status> {
    let missing = || errors::invalid(Invalid::new("id", 0, "the id of a lease: 1 or more"));
    convert::lease(id).ok_or_else(missing)
}
