//! The limits of a node on the size of messages and on the number of concurrent calls.
//!
//! The limits of a single caller are in `net::caps`.

pub use portwarden_listener::caps::REQUEST_MAX_BYTES;

/// Maximum estimated memory of a decoded request.
pub const DECODED_REQUEST_MAX_BYTES: usize = 16 << 20;
/// Maximum number of objects in a request with JSON. Each takes up to 1 KiB of memory while it is
/// converted.
pub const JSON_OBJECTS_MAX: usize = 20_000;
/// Maximum number of fields and items of lists in a request with JSON. Each takes about 100 bytes
/// while it is converted.
pub const JSON_ITEMS_MAX: usize = 200_000;
/// Maximum size of a request for a health check or for reflection.
pub const QUERY_MAX_BYTES: usize = 4 << 10;
/// Maximum size of a response. It is the default limit of gRPC clients.
pub const RESPONSE_MAX_BYTES: usize = 4 << 20;
/// Maximum size of the response to a batch. The largest possible one has about 25 MB: 1024 new
/// allocations with 64 GPUs each, and 240 existing ones with as many ports and labels as possible.
pub const BATCH_RESPONSE_MAX_BYTES: usize = 32 << 20;
/// Maximum number of concurrent calls on a node. Further calls are refused with `OVERLOADED`.
pub const CALLS_IN_FLIGHT_MAX: usize = 16_384;
/// Additional capacity for calls with [`Priority::Urgent`](portwarden_proto::methods::Priority).
pub const URGENT_CALLS_MAX: usize = 4_096;
