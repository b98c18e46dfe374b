//! The keys in the metadata of an error's `ErrorInfo`. `errors.proto` describes them with their
//! reasons, and `proto/stable.toml` lists those that stay.

pub const AT_MS: &str = "at_ms";
pub const BY: &str = "by";
pub const CANDIDATES: &str = "candidates";
pub const CAUSE: &str = "cause";
pub const CLAIM: &str = "claim";
pub const CLOSING: &str = "closing";
pub const DIFFERENCE: &str = "difference";
pub const ENDPOINT: &str = "endpoint";
pub const FITTING: &str = "fitting";
pub const FREE: &str = "free";
pub const FREE_BYTES: &str = "free_bytes";
pub const GPU: &str = "gpu";
pub const HELD: &str = "held";
pub const HOLDERS: &str = "holders";
pub const KEPT_FOR: &str = "kept_for";
pub const LEADER: &str = "leader";
pub const LEASE: &str = "lease";
pub const LIMIT: &str = "limit";
pub const LONGEST: &str = "longest";
pub const LOOKED_AT: &str = "looked_at";
pub const MANAGED: &str = "managed";
pub const MEMORY_BYTES: &str = "memory_bytes";
pub const MOST_FREE_BYTES: &str = "most_free_bytes";
pub const NAME: &str = "name";
pub const NEVER_FITS: &str = "never_fits";
pub const NOT_READY: &str = "not_ready";
pub const OLDEST_REVISION: &str = "oldest_revision";
pub const OTHER_CLUSTER: &str = "other_cluster";
pub const OWNER: &str = "owner";
pub const PHASE: &str = "phase";
pub const PORT: &str = "port";
pub const PORTS: &str = "ports";
pub const QUARANTINED: &str = "quarantined";
pub const QUOTA: &str = "quota";
pub const RANGE: &str = "range";
pub const REPEAT_WITH: &str = "repeat_with";
pub const REPLACED_CLUSTER: &str = "replaced_cluster";
pub const RESERVED: &str = "reserved";
pub const RESERVED_FOR: &str = "reserved_for";
pub const RESERVED_FOR_SLOT: &str = "reserved_for_slot";
pub const REVISION: &str = "revision";
pub const SEARCH_LIMIT: &str = "search_limit";
pub const SEEN: &str = "seen";
pub const SHARED_WITH: &str = "shared_with";
pub const TICKET: &str = "ticket";
pub const TOKEN: &str = "token";
pub const TOTAL: &str = "total";
pub const UID: &str = "uid";
pub const VERSION: &str = "version";
pub const WANTED: &str = "wanted";
pub const WANTED_BYTES: &str = "wanted_bytes";
pub const WHAT: &str = "what";
pub const WHY: &str = "why";
pub const WORKER: &str = "worker";

/// The key for the number of workers that lack one kind of resource.
pub fn lacking(kind: &str) -> String {
    format!("lacking_{kind}")
}
