//! The stream `Watch` as server-sent events, which browsers can read with `EventSource`.
//!
//! Each change is one event. The `id` of an event is the last revision whose changes the client has
//! received completely. When a client connects again, it sends this id in the header
//! `Last-Event-ID`, and gets all later revisions. If it has received a part of a revision, it gets
//! that part again. Events of progress arrive every few seconds, so proxies do not close the
//! connection.
//!
//! The events of one message are converted into one text, which counts towards the limit of unsent
//! responses. That is why this module does not use `axum::response::Sse`, which takes one event at
//! a time.

use std::collections::BTreeMap;
use std::future::ready;
use std::io::Write as _;
use std::mem::replace;

use axum::http;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use axum::response::IntoResponse as _;
use futures::FutureExt as _;
use futures::StreamExt as _;
use portwarden_proto::v1;
use prost::Message as _;
use prost::bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::error_response::error_json;
use super::messages::{self, Defaults, convert};
use crate::account::Account;
use crate::api::Api;
use crate::call::Call;
use crate::deadline::LONGEST_TIMEOUT;
use crate::errors;
use crate::recent_events::EventText;
use crate::services::watch::{self, EncodedEvents};

/// Serves a watch. The query has the fields of the request.
pub async fn watch(
    api: &Api,
    call: &Call,
    request: http::request::Parts,
) -> Result<http::Response<Body>, Status> {
    let api = api.clone();
    let account = Account::current();
    let responses = watch::serve(&api, call, read_request(&request)?).await?;

    let events = responses.then(move |response| {
        let (api, account) = (api.clone(), account.clone());
        async move {
            let response = EncodedEvents::decode(response?).map_err(undecodable)?;
            let known = response.events.iter().map(|event| api.inner.recent_events.get(event));
            if let Some(events) = known.collect::<Option<Vec<_>>>() {
                return Ok(account.count(text_of(&response, &events)));
            }

            // The HTTP library stops polling a body whose client does not read. So the conversion
            // needs a task of its own, which cannot stall while it has a turn.
            let (task, converted) = account.run(convert_once(api, response)).remote_handle();
            tokio::spawn(task);
            converted.await
        }
    });

    // The stream ends at its first error. If it continued, the client would not notice that changes
    // are missing.
    let mut has_ended = false;
    let events = events.take_while(move |events| ready(!replace(&mut has_ended, events.is_err())));
    let events = events.map(|events| Ok::<_, !>(events.unwrap_or_else(end)));

    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-cache"),
        // Without this header, a default nginx holds the events back until its buffer is full.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    Ok((headers, axum::body::Body::from_stream(events)).into_response().map(Body::new))
}

async fn convert_once(api: Api, response: EncodedEvents) -> Result<Bytes, Status> {
    let (bytes, inner) = (response.encoded_len(), api.inner.clone());
    let conversion = move || {
        let convert = |event: &Bytes| inner.recent_events.get_or_convert(event, convert_event);
        let events: Result<Vec<_>, _> = response.events.iter().map(convert).collect();
        events.map(|events| text_of(&response, &events))
    };
    let events = convert(&api, bytes, Instant::now() + LONGEST_TIMEOUT, conversion).await;
    Ok(Account::current().count(events.map_err(errors::call)??))
}

/// Reads the request from the query and the header `Last-Event-ID`.
fn read_request(parts: &http::request::Parts) -> Result<Bytes, Status> {
    let mut fields: Value = query_fields(&parts.uri)?.into_iter().collect();
    // Protobuf JSON accepts a number as a string, but not a boolean.
    if let Some(ticks) = fields["ticks"].as_str().and_then(|text| text.parse::<bool>().ok()) {
        fields["ticks"] = ticks.into();
    }
    let message = messages::encode_fields(parts.uri.path(), fields)?;
    let Some(id) = parts.headers.get("last-event-id").filter(|id| !id.is_empty()) else {
        return Ok(message);
    };
    let revision = id.to_str().ok().and_then(|id| id.parse::<u64>().ok());
    let next = revision.and_then(|revision| revision.checked_add(1)).ok_or_else(|| {
        Status::invalid_argument(format!("Last-Event-ID: {id:?} must be the id of an event"))
    })?;
    let request = v1::WatchRequest::decode(message)
        .map_err(|error| Status::invalid_argument(format!("cannot decode the query: {error}")))?;
    Ok(v1::WatchRequest { from_revision: next, ..request }.encode_to_vec().into())
}

/// Decodes the query of a URI.
pub(super) fn query_fields(uri: &http::Uri) -> Result<BTreeMap<String, String>, Status> {
    let fields = uri.query().unwrap_or_default().split('&').filter(|field| !field.is_empty());
    let decode = |field: &str| {
        let (name, value) = field.split_once('=').unwrap_or((field, ""));
        let decoded = decode_text(name).zip(decode_text(value));
        decoded
            .ok_or_else(|| Status::invalid_argument(format!("cannot decode {field} in the query")))
    };
    fields.map(decode).collect()
}

/// Decodes a name or a value in a query. `None`: an escape is invalid, or the text is not UTF-8.
fn decode_text(text: &str) -> Option<String> {
    let text = text.replace('+', " ");
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

fn undecodable(error: prost::DecodeError) -> Status {
    Status::internal(format!("cannot decode the changes: {error}"))
}

fn convert_event(encoded: &[u8]) -> Result<EventText, Status> {
    let change = v1::WatchEvent::decode(encoded).map_err(undecodable)?;
    let data = messages::decode("portwarden.v1.WatchEvent", encoded, Defaults::Included);
    let text = event(&change.r#type, &data.unwrap_or_default());
    Ok(EventText { revision: change.revision, text })
}

/// Joins the converted events of a message, with their ids. A progress message becomes an event,
/// too.
fn text_of(response: &EncodedEvents, events: &[EventText]) -> Bytes {
    const ID_MAX_BYTES: usize = "id: 18446744073709551615\n".len();
    if events.is_empty() {
        let revision = response.revision;
        let text = event("progress", &json!({ "revision": revision.to_string() }));
        return text_of(response, &[EventText { revision, text }]);
    }

    let bytes = events.iter().map(|event| ID_MAX_BYTES + event.text.len()).sum();
    let mut text = Vec::with_capacity(bytes);
    for (at, event) in events.iter().enumerate() {
        let id = last_complete(response, events, at);
        writeln!(text, "id: {id}").expect("a vector takes every write");
        text.extend_from_slice(&event.text);
    }
    text.into()
}

/// Returns the last revision that a client has received completely with the event at this index.
pub(super) fn last_complete(response: &EncodedEvents, events: &[EventText], at: usize) -> u64 {
    let own = events[at].revision;
    match events.get(at + 1) {
        Some(next) if next.revision != own => own,
        None if !response.partial => response.revision,
        // The revision has further changes.
        _ => own.saturating_sub(1),
    }
}

/// Formats an event without an id. Compact JSON has no line breaks, so the data needs only one
/// line.
fn event(kind: &str, data: &Value) -> Bytes {
    format!("event: {kind}\ndata: {data}\n\n").into()
}

/// The last event of a watch that the node ends. It has no id, so the client keeps the previous
/// one.
fn end(status: Status) -> Bytes {
    event("end", &error_json(&status))
}
