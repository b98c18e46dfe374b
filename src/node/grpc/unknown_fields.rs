//! Refuses unknown fields in requests for a grant (decision 5).
//!
//! Protobuf skips a field that the receiver does not have. If a newer client requests a GPU under a
//! new condition, an older node would then grant one that does not meet it. So the messages in
//! [`STRICT_MESSAGES`], and all messages inside them, may have only known fields.
//!
//! prost does not report skipped fields, so this module scans the encoded request. The known fields
//! come from the descriptors of the API. The scan of a valid request allocates no memory.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use portwarden_proto::DESCRIPTORS;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use tonic::Status;

/// A node of 0.10.0 checks only the claim of a `ReconcileRequest`.
const STRICT_MESSAGES: [&str; 3] =
    ["portwarden.v1.AllocateRequest", "portwarden.v1.Claim", "portwarden.v1.ReconcileRequest"];

/// The schemas of the requests that can contain a strict message, by the path of their method.
static SCHEMAS: LazyLock<BTreeMap<String, Schema>> = LazyLock::new(|| {
    // This pool is temporary, so that only a node that serves JSON keeps one in memory.
    let types = DescriptorPool::decode(DESCRIPTORS).expect("the build creates valid descriptors");
    let mut schemas = BTreeMap::new();
    for service in types.services() {
        for method in service.methods() {
            if let Some(schema) = Schema::of(&method.input(), false) {
                schemas.insert(format!("/{}/{}", service.full_name(), method.name()), schema);
            }
        }
    }
    schemas
});

/// Builds the schemas now, so that no request has to wait for that.
pub(super) fn prepare() {
    LazyLock::force(&SCHEMAS);
}

/// Checks a request for the method with this path. The request must be valid protobuf.
pub(super) fn check(path: &str, request: &[u8]) -> Result<(), Status> {
    match SCHEMAS.get(path).and_then(|schema| schema.find_unknown(request)) {
        None => Ok(()),
        Some(UnknownField { message, number }) => Err(Status::invalid_argument(format!(
            "unknown field {number} in {message}: this node has version {}, and cannot ignore a \
             part of a request for a grant; upgrade all nodes, or leave out the newer feature",
            env!("CARGO_PKG_VERSION")
        ))),
    }
}

/// The fields of a message that is strict, or that contains a strict message.
struct Schema {
    name: String,
    is_strict: bool,
    /// All fields by number. A field has a schema if its content must be scanned too.
    fields: BTreeMap<u32, Option<Schema>>,
}

struct UnknownField<'a> {
    message: &'a str,
    number: u32,
}

impl Schema {
    /// Returns `None` if the message needs no scan. No message of the API contains itself, so the
    /// recursion ends.
    fn of(message: &MessageDescriptor, is_inside_strict: bool) -> Option<Schema> {
        let is_strict = is_inside_strict || STRICT_MESSAGES.contains(&message.full_name());
        let mut fields = BTreeMap::new();
        for field in message.fields() {
            let content = field.kind().as_message().and_then(|inner| Schema::of(inner, is_strict));
            fields.insert(field.number(), content);
        }

        let needs_scan = is_strict || fields.values().any(Option::is_some);
        needs_scan.then(|| Schema { name: message.full_name().into(), is_strict, fields })
    }

    fn find_unknown(&self, mut message: &[u8]) -> Option<UnknownField<'_>> {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            match self.fields.get(&number) {
                None if self.is_strict => {
                    return Some(UnknownField { message: &self.name, number });
                }
                Some(Some(inner)) => {
                    let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                    if let Some(unknown) = inner.find_unknown(message.split_off(..length)?) {
                        return Some(unknown);
                    }
                }
                _ => skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?,
            }
        }
        None
    }
}
