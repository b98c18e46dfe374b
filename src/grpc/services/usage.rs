//! The method `Workers.ListUsage`: the measured usage of GPUs, which only the leader has.

use std::sync::Arc;

use portwarden_proto::{methods, v1};
use portwarden_table::{Selector, State, Worker, WorkerName};
use tonic::Status;

use super::convert;
use super::pagination::Paged;
use crate::api::{Api, Context};
use crate::method::{Freshness, Read};

pub(crate) struct List;

pub(crate) struct ListFilter {
    worker: Option<WorkerName>,
    selector: Selector,
}

impl Read for List {
    type Request = v1::ListUsageRequest;
    type Response = v1::ListUsageResponse;
    type Query = Paged<ListFilter>;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_LIST_USAGE;

    fn query(request: &v1::ListUsageRequest) -> Result<(Freshness, Self::Query), Status> {
        let worker = Some(&request.worker).filter(|name| !name.is_empty());
        let filter = ListFilter {
            worker: worker.map(|name| convert::worker_name("worker", name)).transpose()?,
            selector: convert::selector(&request.selector)?,
        };
        Ok((Freshness::Linearizable, Paged::parse(filter, request.page_size, &request.page_token)?))
    }

    fn answer(
        api: &Api,
        view: &State,
        query: &Self::Query,
        context: &Context,
    ) -> Result<v1::ListUsageResponse, Status> {
        let (filter, after) = (&query.filter, query.after(WorkerName::parse)?);
        let usage = |worker: &Worker| {
            let is_shown = !worker.gpus.is_empty() && filter.selector.matches(&worker.spec.labels);
            is_shown.then(|| api.inner.node.usage(view, worker))
        };
        let shown = |worker: &Arc<Worker>| (worker.name.clone(), usage(worker));
        let (workers, next_page_token) = match &filter.worker {
            Some(name) => query.page(api, view, context, view.worker(name).into_iter().map(shown)),
            None => query.page(api, view, context, view.workers_after(after.as_ref()).map(shown)),
        };
        Ok(v1::ListUsageResponse { workers, next_page_token, revision: view.revision.0 })
    }
}
