//! The HTTP service discovery of Prometheus,
//! <https://prometheus.io/docs/prometheus/latest/http_sd/>.
//!
//! The node builds the response from the pages of `Allocator.List`, which it calls with the
//! identity of the client. So the request needs the same role, and is linearizable. If a page
//! fails, the whole request fails, and Prometheus keeps its current targets.

use std::collections::BTreeMap;

use axum::http::header::CONTENT_TYPE;
use axum::http::{Response, Uri};
use axum::response::IntoResponse as _;
use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_table::{Invalid, PortName};
use prost::Message as _;
use prost::bytes::Bytes;
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;

use super::events::query_fields;
use super::messages::{JSON, convert};
use crate::api::Api;
use crate::call::Call;
use crate::errors;

pub const TARGETS_PATH: &str = "/prometheus/targets";
/// Maximum size of the targets in a response. It is enough for about 50 000.
const TARGETS_MAX_BYTES: usize = 16 << 20;

/// Serves a request for targets. `list` runs an encoded request of `Allocator.List`.
pub async fn targets<F: Future<Output = Result<Bytes, Status>>>(
    api: &Api,
    call: &Call,
    uri: &Uri,
    list: impl Fn(Bytes) -> F,
) -> Result<Response<Body>, Status> {
    let (mut request, port) = parse(uri)?;

    let mut targets = Targets::default();
    loop {
        let page = list(request.encode_to_vec().into()).await?;
        let port = port.clone();
        let converted = convert(api, page.len(), call.deadline, move || {
            let page = v1::ListResponse::decode(page)
                .map_err(|error| Status::internal(format!("cannot decode a page: {error}")))?;
            let mut found =
                page.allocations.iter().filter_map(|held| target(held, port.as_deref()));
            Ok::<_, Status>((found.join(","), page.next_page_token))
        });
        let (found, next) = converted.await.map_err(errors::call)??;
        targets.push(&found)?;

        if next.is_empty() {
            let body = format!("[{}]", targets.0);
            return Ok(([(CONTENT_TYPE, JSON)], body).into_response().map(Body::new));
        }
        request.page_token = next;
    }
}

/// Returns the request for the first page, and the name of the port.
fn parse(uri: &Uri) -> Result<(v1::ListRequest, Option<String>), Status> {
    let mut fields = query_fields(uri)?;
    let selector = fields.remove("selector").unwrap_or_default();
    let port = fields.remove("port");
    if let Some(unknown) = fields.keys().next() {
        return Err(errors::invalid(Invalid::new("query", unknown, "selector or port")));
    }
    port.as_deref().map(PortName::parse).transpose().map_err(errors::invalid)?;
    Ok((v1::ListRequest { selector, ..Default::default() }, port))
}

/// JSON objects with commas between them.
#[derive(Default)]
struct Targets(String);

impl Targets {
    fn push(&mut self, more: &str) -> Result<(), Status> {
        if !self.0.is_empty() && !more.is_empty() {
            self.0.push(',');
        }
        self.0.push_str(more);
        if self.0.len() > TARGETS_MAX_BYTES {
            return Err(Status::out_of_range(format!(
                "the targets have more than {TARGETS_MAX_BYTES} bytes; split them with selectors"
            )));
        }
        Ok(())
    }
}

/// Converts a discoverable allocation into a group with one target. Prometheus drops the labels
/// that begin with `__meta` after relabeling.
fn target(held: &v1::Allocation, port: Option<&str>) -> Option<Value> {
    let endpoint = held.endpoint(held.discoverable_port(port)?);
    let own = [
        // The default of Prometheus is the endpoint, which later belongs to another instance.
        ("instance", held.name.clone()),
        ("owner", held.owner.clone()),
        ("worker", held.worker.clone()),
        ("gpus", held.gpus.iter().map(|gpu| gpu.index).join(",")),
        ("__meta_portwarden_program", held.program.clone()),
        ("__meta_portwarden_unhealthy", held.unhealthy.is_some().to_string()),
    ];
    let of_claim = held.labels.iter().map(|(key, value)| {
        let key = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        (format!("__meta_portwarden_label_{key}"), value.clone())
    });
    let own = own.into_iter().map(|(key, value)| (key.to_string(), value));
    let labels: BTreeMap<_, _> = own.chain(of_claim).collect();
    Some(json!({ "targets": [endpoint], "labels": labels }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_above_the_limit_are_refused_and_not_truncated() {
        let mut targets = Targets::default();
        for page in ["", "1", "", &"2".repeat(TARGETS_MAX_BYTES - 2)] {
            targets.push(page).unwrap();
        }
        assert!(targets.0.starts_with("1,2"));
        let refused = Targets::default().push(&"1".repeat(TARGETS_MAX_BYTES + 1));
        assert_eq!(refused.unwrap_err().code(), tonic::Code::OutOfRange);
    }
}
