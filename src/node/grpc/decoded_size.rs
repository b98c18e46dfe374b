//! Bounds the memory of a decoded request, before the request is decoded.
//!
//! An empty claim has two bytes in a request and hundreds in memory, so the limit on the size of a
//! request is not enough. The limits on its lists are checked too late, because they need the
//! decoded request.

use std::collections::BTreeMap;

use portwarden_table::Invalid;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

use super::limits::DECODED_REQUEST_MAX_BYTES;

/// The size of a string, a list or a map in a Rust struct. Most other fields are smaller.
const FIELD_BYTES: usize = 24;

/// Refuses an encoded message that would take more than [`DECODED_REQUEST_MAX_BYTES`]. The error
/// names the field with the most items. A malformed message passes, and its decoder reports the
/// error.
pub(super) fn check(kind: &MessageDescriptor, message: &[u8]) -> Result<(), Invalid> {
    let mut estimate = Estimate::default();
    estimate.add(kind, message);
    match estimate.items.into_values().max() {
        Some((count, field)) if estimate.bytes > DECODED_REQUEST_MAX_BYTES => {
            let limit = format!(
                "fewer items: the request would take {} bytes of memory, and the limit is \
                 {DECODED_REQUEST_MAX_BYTES}",
                estimate.bytes
            );
            Err(Invalid::new(field, count, limit))
        }
        _ => Ok(()),
    }
}

#[derive(Default)]
struct Estimate {
    bytes: usize,
    /// The number of items and the name of each list, by the full name of its field.
    items: BTreeMap<String, (usize, String)>,
}

impl Estimate {
    /// Adds the strings and messages in a message. Returns `None` at the first malformed field.
    fn add(&mut self, kind: &MessageDescriptor, mut message: &[u8]) -> Option<()> {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            let field =
                if wire_type == WireType::LengthDelimited { kind.get_field(number) } else { None };
            let Some(field) = field else {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
                continue;
            };
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let content = message.split_off(..length)?;

            if let Some((count, _)) = self.items.get_mut(field.full_name()) {
                *count += 1;
            } else if field.is_list() || field.is_map() {
                self.items.insert(field.full_name().into(), (1, field.name().into()));
            }

            match field.kind() {
                // No message of the API contains itself, so the recursion is shallow.
                Kind::Message(inner) => {
                    self.bytes += FIELD_BYTES * inner.fields().len();
                    self.add(&inner, content)?;
                }
                _ => self.bytes += FIELD_BYTES,
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use portwarden_proto::{methods, v1};
    use prost::Message as _;

    use super::*;
    use crate::descriptors::request_type;

    #[test]
    fn request_is_accepted_up_to_the_limit() {
        let kind = request_type(methods::ALLOCATE.info.path).unwrap();
        let claim = kind.get_field_by_name("claims").unwrap().kind();
        let claim_bytes = FIELD_BYTES * claim.as_message().unwrap().fields().len();
        assert!(size_of::<v1::Claim>() <= 2 * claim_bytes, "the estimate must stay realistic");
        let check_claims = |count| {
            let claims = vec![v1::Claim::default(); count];
            check(&kind, &v1::AllocateRequest { claims, ..Default::default() }.encode_to_vec())
        };
        let most = DECODED_REQUEST_MAX_BYTES / claim_bytes;
        assert_eq!(check_claims(most), Ok(()));
        let error = check_claims(most + 1).unwrap_err();
        assert_eq!((&*error.field, error.value), ("claims", (most + 1).to_string()));
    }
}
