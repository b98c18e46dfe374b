//! The HTTP service discovery of Prometheus,
//! <https://prometheus.io/docs/prometheus/latest/http_sd/>.
//!
//! The node builds the response from the pages of `Allocator.List`, which it calls with the
//! identity of the client. So the request needs the same role, and is linearizable. If a page
//! fails, the whole request fails, and Prometheus keeps its current targets.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::{Response, Uri};
use axum::response::IntoResponse as _;
use itertools::Itertools as _;
use portwarden_identity::{Principal, Role};
use portwarden_proto::v1;
use portwarden_table::{Invalid, Owner, PortName, State};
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
    let Query { mut request, port, owners } = parse(uri, call.identity.caller.principal())?;

    let mut targets = Targets::default();
    loop {
        let page = list(request.encode_to_vec().into()).await?;
        let (port, owners, table) = (port.clone(), owners.clone(), api.node().table());
        let converted = convert(api, page.len(), call.deadline, move || {
            let page = v1::ListResponse::decode(page)
                .map_err(|error| Status::internal(format!("cannot decode a page: {error}")))?;
            let meant = page.allocations.iter().filter(|held| owners.include(held, &table.state));
            let mut found = meant.filter_map(|held| target(held, port.as_deref()));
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

struct Query {
    /// The request for the first page.
    request: v1::ListRequest,
    /// The name of the port.
    port: Option<String>,
    owners: Owners,
}

/// The owners whose instances a query means, as in `portwarden resolve` (decision 46).
#[derive(Clone)]
enum Owners {
    All,
    /// A team, or a caller. A caller keeps its name when it joins a team.
    Named(Owner),
    /// This caller and its team.
    Own(Arc<Principal>),
}

impl Owners {
    fn parse(owner: Option<&str>, caller: Option<&Arc<Principal>>) -> Result<Owners, Invalid> {
        Ok(match (owner, caller) {
            (Some("*"), _) => Owners::All,
            (Some(owner), _) => Owners::Named(Owner::parse(owner)?),
            (None, Some(caller)) if caller.is_user() || caller.role == Role::Scheduler => {
                Owners::Own(caller.clone())
            }
            // A reader monitors the whole cluster, and each target has the label `owner`.
            (None, _) => Owners::All,
        })
    }

    fn include(&self, held: &v1::Allocation, state: &State) -> bool {
        match self {
            Owners::All => true,
            Owners::Named(owner) => [&*held.owner, &*held.granted_by].contains(&owner.as_str()),
            Owners::Own(caller) => {
                let own = state.owner_of(Some(caller));
                held.owner == own.as_str() || state.owner_named(Some(&held.granted_by)) == own
            }
        }
    }
}

fn parse(uri: &Uri, caller: Option<&Arc<Principal>>) -> Result<Query, Status> {
    let mut fields = query_fields(uri)?;
    let selector = fields.remove("selector").unwrap_or_default();
    let port = fields.remove("port");
    let owners =
        Owners::parse(fields.remove("owner").as_deref(), caller).map_err(errors::invalid)?;
    if let Some(unknown) = fields.keys().next() {
        return Err(errors::invalid(Invalid::new("query", unknown, "selector, owner or port")));
    }
    port.as_deref().map(PortName::parse).transpose().map_err(errors::invalid)?;
    Ok(Query { request: v1::ListRequest { selector, ..Default::default() }, port, owners })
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
