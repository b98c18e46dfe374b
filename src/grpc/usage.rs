//! The method `Workers.ListUsage`: the measured usage of GPUs, which only the leader has.

use portwarden_proto::{methods, v1};
use portwarden_table::{Selector, State, Worker, WorkerName};
use tonic::Status;

use super::api::{Api, Context};
use super::convert;
use super::method::{Freshness, Read};
use super::pagination::{PageToken, fill, page_size};

pub(super) struct List;

pub(super) struct ListQuery {
    worker: Option<WorkerName>,
    selector: Selector,
    size: usize,
    token: Option<PageToken>,
}

impl Read for List {
    type Request = v1::ListUsageRequest;
    type Response = v1::ListUsageResponse;
    type Query = ListQuery;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::WORKER_LIST_USAGE;

    fn query(request: &v1::ListUsageRequest) -> Result<(Freshness, ListQuery), Status> {
        let worker = Some(&request.worker).filter(|name| !name.is_empty());
        let query = ListQuery {
            worker: worker.map(|name| convert::worker_name("worker", name)).transpose()?,
            selector: convert::selector(&request.selector)?,
            size: page_size(request.page_size)?,
            token: PageToken::parse(&request.page_token)?,
        };
        Ok((Freshness::Linearizable, query))
    }

    fn resumes(query: &ListQuery) -> Option<&PageToken> {
        query.token.as_ref()
    }

    fn answer(
        api: &Api,
        view: &State,
        query: &ListQuery,
        context: &Context,
    ) -> Result<v1::ListUsageResponse, Status> {
        let after = query.token.as_ref().map(|token| token.position(WorkerName::parse));
        let after = after.transpose()?;
        let usage = |worker: &Worker| {
            let is_shown = !worker.gpus.is_empty() && query.selector.matches(&worker.spec.labels);
            is_shown.then(|| api.inner.node.usage(view, worker))
        };
        let page = match &query.worker {
            Some(name) => {
                fill(view.worker(name).into_iter().map(|w| (w.name.as_str(), usage(w))), query.size)
            }
            None => {
                let workers = view.workers_after(after.as_ref());
                fill(workers.map(|w| (w.name.as_str(), usage(w))), query.size)
            }
        };
        Ok(v1::ListUsageResponse {
            workers: page.items,
            next_page_token: api.next_page_token(view, query.token.as_ref(), page.after, context),
            revision: view.revision.0,
        })
    }
}
