//! The service `portwarden.v1.Workers`: registers and manages the machines on which instances run.

use portwarden_identity::Principal;
use portwarden_proto::{methods, v1};
use portwarden_server::leader::sweeper::{ReportAck, ReportError, Sample};
use portwarden_table::{
    Actor, Command, Invalid, Outcome, Refusal, Revision, Selector, State, SuspectGpu, WorkerName,
};
use tonic::Status;

use super::convert;
use super::convert::Lookup;
use super::freshness::Freshness;
use super::method::{Encoded, Listing, Method, PageRequest, Read, Reply, Write};
use super::pagination::Paged;
use super::state::Services;
use crate::api::Context;
use crate::errors::{self, Failure};

/// Defines a method that proposes one command and returns the worker after it.
macro_rules! worker_write {
    ($name:ident, $request:ty, $method:expr, $command:expr) => {
        pub(crate) struct $name;

        impl Write for $name {
            type Request = $request;
            type Response = v1::WorkerResponse;
            const METHOD: methods::Method<Self::Request, Self::Response> = $method;

            fn command(request: &$request) -> Result<Command, Status> {
                let command: fn(&$request) -> Result<Command, Status> = $command;
                command(request)
            }

            fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<Self::Response> {
                let Outcome::Worker(worker) = outcome else { return None };
                Some(v1::WorkerResponse { worker: Some(convert::worker(&worker)), revision })
            }
        }
    };
}

worker_write!(Register, v1::RegisterRequest, methods::WORKER_REGISTER, |request| {
    Ok(Command::RegisterWorker {
        name: convert::worker_name("name", &request.name)?,
        spec: convert::worker_spec(request.spec.as_ref())?,
    })
});

worker_write!(Update, v1::UpdateRequest, methods::WORKER_UPDATE, |request| {
    Ok(Command::UpdateWorker {
        name: convert::worker_name("name", &request.name)?,
        patch: convert::worker_patch(request.spec.as_ref(), &request.fields)?,
    })
});

worker_write!(SetPhase, v1::SetPhaseRequest, methods::WORKER_SET_PHASE, |request| {
    Ok(Command::SetWorkerPhase {
        name: convert::worker_name("name", &request.name)?,
        phase: convert::settable_phase(request.phase)?,
        by: Actor::Operator,
    })
});

worker_write!(Verify, v1::VerifyRequest, methods::WORKER_VERIFY, |request| {
    let name = convert::worker_name("name", &request.name)?;
    Ok(Command::VerifyWorker { name, by: Actor::Operator })
});

worker_write!(Quarantine, v1::QuarantineRequest, methods::WORKER_QUARANTINE, |request| {
    let worker = convert::worker_name("worker", &request.worker)?;
    let reason = request.reason.clone();
    let by = Actor::Operator;
    if is_about_ports(&request.ports, &request.gpus)? {
        let ports = convert::ports("ports", &request.ports)?;
        return Ok(Command::Quarantine { worker, ports, reason, by });
    }
    let gpu = |index: &u32| SuspectGpu { index: *index, uuid: None, reason: reason.clone() };
    Ok(Command::QuarantineGpus { worker, gpus: request.gpus.iter().map(gpu).collect(), by })
});

worker_write!(
    LiftQuarantine,
    v1::LiftQuarantineRequest,
    methods::WORKER_LIFT_QUARANTINE,
    |request| {
        let worker = convert::worker_name("worker", &request.worker)?;
        let by = Actor::Operator;
        let seen = Revision(0);
        if is_about_ports(&request.ports, &request.gpus)? {
            let ports = convert::ports("ports", &request.ports)?;
            return Ok(Command::LiftQuarantine { worker, ports, by, seen });
        }
        Ok(Command::LiftGpuQuarantine { worker, gpus: request.gpus.clone(), by, seen })
    }
);

/// Returns true for a request about ports, false for one about GPUs. It cannot contain both,
/// because they are separate commands.
fn is_about_ports(ports: &[u32], gpus: &[u32]) -> Result<bool, Status> {
    if !ports.is_empty() && !gpus.is_empty() {
        let limit = "0 if ports are given: send one request for ports and another for GPUs";
        return Err(errors::invalid(Invalid::new("gpus", gpus.len(), limit)));
    }
    Ok(gpus.is_empty())
}

/// Reports a sample of an agent. The sample itself does not change the table, so the method is
/// idempotent.
pub(crate) struct Report;

impl Method for Report {
    type Request = v1::ReportRequest;
    type Response = v1::ReportResponse;
    type Parsed = (Sample, Vec<v1::Finding>);
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_REPORT;

    fn parse(request: &v1::ReportRequest) -> Result<Self::Parsed, Status> {
        Ok((convert::sample(request).map_err(errors::invalid)?, request.findings.clone()))
    }

    /// An agent reports only its own worker.
    fn denial((sample, _): &Self::Parsed, caller: &Principal) -> Option<&'static str> {
        let is_own = caller.scope.has_worker(sample.worker.as_str());
        (!is_own).then_some("an agent reports only its own worker")
    }

    async fn run(
        services: &Services,
        (sample, findings): &Self::Parsed,
        context: &Context,
    ) -> Reply<Self> {
        match services.node().report(sample.clone(), context.deadline).await {
            Ok(ReportAck { ignored, revision, lost_after }) => {
                Ok(Encoded::new(&v1::ReportResponse {
                    ignored: ignored.unwrap_or_default().into(),
                    revision: revision.0,
                    lost_after_ms: lost_after.0,
                    inquiries: services.inquiries.exchange(&sample.worker, findings),
                }))
            }
            Err(ReportError::Call(error)) => Err(Failure::Call(error)),
            Err(ReportError::NoWorker(name)) => {
                Err(Failure::Status(errors::refusal(Refusal::NoWorker(name))))
            }
            Err(ReportError::OtherIdentity { worker, held, given }) => {
                let why = ReportError::OtherIdentity { worker: worker.clone(), held, given };
                Err(Failure::Status(errors::other_identity(&worker, &why.to_string())))
            }
        }
    }
}

pub(crate) struct Remove;

impl Write for Remove {
    type Request = v1::RemoveRequest;
    type Response = v1::RemoveResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_REMOVE;

    fn command(request: &v1::RemoveRequest) -> Result<Command, Status> {
        Ok(Command::RemoveWorker {
            name: convert::worker_name("name", &request.name)?,
            force: request.force.as_ref().map(|force| force.reason.clone()),
        })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<v1::RemoveResponse> {
        let Outcome::WorkerRemoved { removed } = outcome else { return None };
        Some(v1::RemoveResponse { removed, revision })
    }
}

pub(crate) struct Get;

impl Read for Get {
    type Request = v1::GetWorkerRequest;
    type Response = v1::WorkerResponse;
    type Query = WorkerName;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_GET;

    fn query(request: &v1::GetWorkerRequest) -> Result<(Freshness, WorkerName), Status> {
        let name = convert::worker_name("name", &request.name)?;
        Ok((Freshness::parse(request.read.as_ref())?, name))
    }

    fn answer(view: &State, name: &WorkerName, _: &Context) -> Result<v1::WorkerResponse, Status> {
        let found = view.worker(name);
        let found = found.ok_or_else(|| errors::refusal(Refusal::NoWorker(name.clone())))?;
        Ok(v1::WorkerResponse { worker: Some(convert::worker(found)), revision: view.revision.0 })
    }
}

pub(crate) struct List;

impl Listing for List {
    type Request = v1::ListWorkersRequest;
    type Response = v1::ListWorkersResponse;
    type Filter = Selector;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_LIST;

    fn query(request: &v1::ListWorkersRequest) -> Result<(Freshness, Paged<Self::Filter>), Status> {
        let selector = convert::selector(&request.selector)?;
        let query = Paged::parse(selector, request.page_size, &request.page_token)?;
        Ok((Freshness::parse(request.read.as_ref())?, query))
    }

    fn answer(page: PageRequest<Self::Filter>) -> Result<v1::ListWorkersResponse, Status> {
        let PageRequest { view, query, .. } = page;
        let after = query.after(WorkerName::parse)?;
        let workers = view.workers_after(after.as_ref()).map(|worker| {
            let shown = query.filter.matches_worker(&worker.name, &worker.spec.labels);
            (worker.name.as_str(), shown.then(|| convert::worker(worker)))
        });
        let (workers, next_page_token) = page.fill(workers);
        Ok(v1::ListWorkersResponse { workers, next_page_token, revision: view.revision.0 })
    }
}
