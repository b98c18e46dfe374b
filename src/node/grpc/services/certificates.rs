//! The methods of `portwarden.v1.Cluster` that issue, list and revoke certificates.
//!
//! The leader runs all of them. As a voter it has the key of the CA, and its table has the newest
//! join tokens.

use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_listener::tls::{MachineCertificates, MachineRequest};
use portwarden_proto::{methods, v1};
use portwarden_server::{CertifyError, Node};
use portwarden_table::{CertificateRecord, Command, State, TokenHash, WorkerName};
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::freshness::Freshness;
use super::method::{Encoded, Method, Read, Reply};
use super::state::Services;
use crate::api::Context;
use crate::errors::{self, Failure};

/// Maximum number of certificates in one response.
const LISTED_MAX: usize = 100;

/// A machine that requests certificates.
pub(crate) struct Applicant {
    name: WorkerName,
    request: MachineRequest,
    token: TokenHash,
}

impl Applicant {
    fn parse(request: &v1::IssueCertificatesRequest) -> Result<Applicant, Status> {
        let v1::IssueCertificatesRequest { join_token, name, host, node_request, client_request } =
            request.clone();
        let name = WorkerName::parse(&name).map_err(errors::invalid)?;
        let request =
            MachineRequest { node: node_request, client: client_request, host, worker: None };
        Ok(Applicant { name, request, token: Sha256::digest(join_token).into() })
    }

    /// Serves both `Issue` and `Renew`, which have the same response.
    async fn certify(&self, node: &Node, context: &Context) -> Reply<Issue> {
        let Applicant { name, request, token } = self;
        let issued = node.issue_certificates(name, request, token, context.deadline).await;
        let MachineCertificates { ca, node, client } = issued.map_err(not_certified)?;
        Ok(Encoded::new(&v1::IssueCertificatesResponse { ca, node, client }))
    }
}

fn not_certified(error: CertifyError) -> Failure {
    let why = error.to_string();
    Failure::Status(match error {
        CertifyError::NotRecorded(error) => return error.into(),
        CertifyError::NoKey(_) | CertifyError::NoRecords => errors::not_ready(&why),
        CertifyError::NoToken => Status::permission_denied(why),
        CertifyError::Refused(_) => Status::invalid_argument(why),
        CertifyError::NoCa | CertifyError::Unusable(_) => Status::failed_precondition(why),
    })
}

pub(crate) struct Issue;

impl Method for Issue {
    type Request = v1::IssueCertificatesRequest;
    type Response = v1::IssueCertificatesResponse;
    /// `None`: the caller only needs the certificate of the CA.
    type Parsed = Option<Applicant>;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::ISSUE_CERTIFICATES;

    fn parse(request: &Self::Request) -> Result<Self::Parsed, Status> {
        (*request != Self::Request::default()).then(|| Applicant::parse(request)).transpose()
    }

    async fn run(services: &Services, machine: &Self::Parsed, context: &Context) -> Reply<Self> {
        if let Some(machine) = machine {
            return machine.certify(services.node(), context).await;
        }
        services.node().read(context.deadline).await?;
        let ca = services.node().ca_certificate().await.map_err(not_certified)?;
        Ok(Encoded::new(&v1::IssueCertificatesResponse { ca, ..Default::default() }))
    }
}

pub(crate) struct Renew;

impl Method for Renew {
    type Request = v1::IssueCertificatesRequest;
    type Response = v1::IssueCertificatesResponse;
    type Parsed = Applicant;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::RENEW_CERTIFICATES;

    fn parse(request: &Self::Request) -> Result<Applicant, Status> {
        // A renewal has no join token. This hash matches none, so the leader records no new
        // machine.
        Ok(Applicant { token: TokenHash::default(), ..Applicant::parse(request)? })
    }

    async fn run(services: &Services, machine: &Applicant, context: &Context) -> Reply<Self> {
        machine.certify(services.node(), context).await
    }
}

pub(crate) struct Revoke;

impl Method for Revoke {
    type Request = v1::RevokeCertificatesRequest;
    type Response = v1::RevokeCertificatesResponse;
    type Parsed = Arc<str>;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::REVOKE_CERTIFICATES;

    fn parse(request: &Self::Request) -> Result<Arc<str>, Status> {
        let name: Arc<str> = request.name.as_str().into();
        Command::RevokeCertificates { name: name.clone() }.validate().map_err(errors::invalid)?;
        Ok(name)
    }

    async fn run(services: &Services, name: &Arc<str>, context: &Context) -> Reply<Self> {
        let node = services.node();
        let caller = context.caller.principal();
        let revoked = node.revoke_certificates(name.clone(), caller, context.deadline).await?;
        Ok(Encoded::new(&v1::RevokeCertificatesResponse { revoked }))
    }
}

pub(crate) fn message(record: &CertificateRecord) -> v1::Certificate {
    let CertificateRecord { name, machine, node, host, join_token, recorded_at, .. } = record;
    v1::Certificate {
        name: name.to_string(),
        revoked: false,
        machine: machine.as_ref().map(ToString::to_string).unwrap_or_default(),
        host: host.clone(),
        role: if node.is_some() { "node" } else { "worker" }.into(),
        join_token: join_token.as_deref().unwrap_or_default().into(),
        recorded_at_ms: recorded_at.0,
    }
}

pub(crate) struct List;

impl Read for List {
    type Request = v1::ListCertificatesRequest;
    type Response = v1::ListCertificatesResponse;
    /// The last name of the previous page.
    type Query = String;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::LIST_CERTIFICATES;

    fn query(request: &Self::Request) -> Result<(Freshness, String), Status> {
        // A learner is not trusted to tell an operator which credentials are valid.
        Ok((Freshness::OnLeader, request.after.clone()))
    }

    fn answer(view: &State, after: &String, _: &Context) -> Result<Self::Response, Status> {
        let recorded = view.certificates().records_after(after).map(|record| message(record));
        let revoked = view.certificates().revoked_after(after);
        let revoked = revoked.map(|name| v1::Certificate {
            name: name.to_string(),
            revoked: true,
            ..Default::default()
        });
        let all = recorded.merge_by(revoked, |a, b| a.name < b.name);
        Ok(v1::ListCertificatesResponse { certificates: all.take(LISTED_MAX).collect() })
    }
}
