//! Converts messages between protobuf and JSON, by their descriptors.
//!
//! The JSON is the canonical one of protobuf: names in lowerCamelCase, 64-bit numbers as strings,
//! and enum values by name. In a request, the names of the fields in `proto/` and 64-bit numbers
//! are valid too.

use std::fmt::Display;

use portwarden_listener::budget::UNCOUNTED_MAX_BYTES;
use portwarden_server::{CallError, Deadline};
use prost::Message as _;
use prost::bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Deserializer, Serializer, Value};
use tonic::Status;

use crate::api::Api;
use crate::descriptors::{TYPES, method, request_type};
use crate::limits::{JSON_ITEMS_MAX, JSON_OBJECTS_MAX};

/// The content type of requests and responses.
pub(super) const JSON: &str = "application/json";

/// Maximum length of the reason why a request is invalid.
const ERROR_MAX_CHARS: usize = 500;

/// Whether JSON has the fields whose value is the default of protobuf: 0, `false`, empty, or the
/// first value of an enum. An unset message, `optional` field or member of a `oneof` is always
/// absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defaults {
    /// A client without protobuf needs these fields. Otherwise GPU 0 would have no index.
    Included,
    Omitted,
}

impl Defaults {
    fn options(self) -> SerializeOptions {
        SerializeOptions::new().skip_default_fields(self == Defaults::Omitted)
    }
}

/// The error for JSON that does not have the form of the message.
fn invalid(kind: &MessageDescriptor, error: impl Display) -> Status {
    let kind = kind.full_name();
    // The error can contain a part of the request, which can be long.
    let error = error.to_string();
    let (error, dots) = match error.char_indices().nth(ERROR_MAX_CHARS) {
        Some((end, _)) => (&error[..end], "…"),
        None => (&error[..], ""),
    };
    Status::invalid_argument(format!("the request must be a {kind} as JSON: {error}{dots}"))
}

/// Encodes the JSON of a request for a method. An unknown field is an error.
pub fn encode_request(path: &str, json: &[u8]) -> Result<Bytes, Status> {
    let kind = request_type(path)?;
    // Braces and commas in strings count too. No ordinary request has that many.
    for (mark, what, limit) in
        [(b'{', "objects", JSON_OBJECTS_MAX), (b',', "items", JSON_ITEMS_MAX)]
    {
        let count = json.iter().filter(|byte| **byte == mark).count();
        if count > limit {
            return Err(invalid(&kind, format!("it has {count} {what}, and the limit is {limit}")));
        }
    }
    let mut json = Deserializer::from_slice(json);
    let message = DynamicMessage::deserialize(kind.clone(), &mut json);
    let message = message.and_then(|message| json.end().map(|()| message));
    Ok(message.map_err(|error| invalid(&kind, error))?.encode_to_vec().into())
}

/// Like [`encode_request`], for fields that are parsed already.
pub fn encode_fields(path: &str, fields: Value) -> Result<Bytes, Status> {
    let kind = request_type(path)?;
    let message = DynamicMessage::deserialize(kind.clone(), fields);
    Ok(message.map_err(|error| invalid(&kind, error))?.encode_to_vec().into())
}

/// Converts the encoded response of a method into JSON. `None`: it is not a response of this
/// method.
pub fn decode_response(path: &str, response: &[u8], defaults: Defaults) -> Option<Vec<u8>> {
    let message = DynamicMessage::decode(method(path)?.output(), response).ok()?;
    let mut json = Serializer::new(Vec::new());
    message.serialize_with_options(&mut json, &defaults.options()).ok()?;
    Some(json.into_inner())
}

/// Converts an encoded message into JSON. `None`: the type is unknown, or the message has another
/// one.
pub fn decode(kind: &str, message: &[u8], defaults: Defaults) -> Option<Value> {
    let message = DynamicMessage::decode(TYPES.get_message_by_name(kind)?, message).ok()?;
    message.serialize_with_options(serde_json::value::Serializer, &defaults.options()).ok()
}

/// Runs a conversion of a message with this size. A large one waits for its turn among the large
/// responses, and runs outside the async runtime like them.
pub(super) async fn convert<T: Send + 'static>(
    api: &Api,
    bytes: usize,
    deadline: Deadline,
    conversion: impl FnOnce() -> T + Send + 'static,
) -> Result<T, CallError> {
    if bytes <= UNCOUNTED_MAX_BYTES {
        Ok(conversion())
    } else {
        api.inner.builders.run(deadline, conversion).await
    }
}
