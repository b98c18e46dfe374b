//! The method `Workers.ListUsage`: the measured usage of GPUs and host memory, which only the
//! leader has.

use std::sync::Arc;

use portwarden_proto::{methods, v1};
use portwarden_table::{Selector, Worker, WorkerName};
use tonic::Status;

use super::convert;
use super::freshness::Freshness;
use super::method::{Listing, PageRequest};
use super::pagination::Paged;

pub(crate) struct List;

pub(crate) struct ListFilter {
    worker: Option<WorkerName>,
    selector: Selector,
}

impl Listing for List {
    type Request = v1::ListUsageRequest;
    type Response = v1::ListUsageResponse;
    type Filter = ListFilter;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_LIST_USAGE;

    fn query(request: &v1::ListUsageRequest) -> Result<(Freshness, Paged<Self::Filter>), Status> {
        let worker = Some(&request.worker).filter(|name| !name.is_empty());
        let filter = ListFilter {
            worker: worker.map(|name| convert::worker_name("worker", name)).transpose()?,
            selector: convert::selector(&request.selector)?,
        };
        Ok((Freshness::OnLeader, Paged::parse(filter, request.page_size, &request.page_token)?))
    }

    fn answer(page: PageRequest<Self::Filter>) -> Result<v1::ListUsageResponse, Status> {
        let PageRequest { services, view, query, .. } = page;
        let filter = &query.filter;
        let after = query.after(WorkerName::parse)?;
        let usage = |worker: &Worker| {
            let is_shown = (!worker.gpus.is_empty() || filter.worker.is_some())
                && filter.selector.matches_worker(&worker.name, &worker.spec.labels);
            is_shown.then(|| services.node().usage(view, worker))
        };
        let shown = |worker: &Arc<Worker>| (worker.name.clone(), usage(worker));
        let (workers, next_page_token) = match &filter.worker {
            Some(name) => page.fill(view.worker(name).into_iter().map(shown)),
            None => page.fill(view.workers_after(after.as_ref()).map(shown)),
        };
        Ok(v1::ListUsageResponse { workers, next_page_token, revision: view.revision.0 })
    }
}
