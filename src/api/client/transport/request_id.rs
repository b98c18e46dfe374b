//! The ids by which an operator finds a call in the logs of the nodes, and by which the table
//! recognises the attempts of one setting.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use portwarden_proto::SEEN_HEADER;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

/// The id of a call, which its retries keep. A call that joins a batch takes the id of the batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestId {
    number: u64,
    /// With this number of a setting, the id also guards against late copies of the call.
    pub seen: Option<u64>,
}

impl RequestId {
    pub fn add_header(self, request: &mut MetadataMap) {
        let mut value = AsciiMetadataValue::try_from(self.to_string()).expect("digits are ASCII");
        // HPACK does not index a sensitive value, so the ids do not evict the headers that repeat.
        value.set_sensitive(true);
        request.insert("x-request-id", value);
        if let Some(seen) = self.seen {
            request.insert(SEEN_HEADER, seen.into());
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.number)
    }
}

/// Generates the ids of one client. They are consecutive, and begin at a random number.
#[derive(Debug)]
pub(crate) struct RequestIds(AtomicU64);

impl RequestIds {
    pub fn new(seed: Option<u64>) -> RequestIds {
        #[expect(clippy::disallowed_methods, reason = "a simulation passes a seed")]
        let mut rng = seed.map_or_else(rand::make_rng, StdRng::seed_from_u64);
        RequestIds(AtomicU64::new(rng.next_u64()))
    }

    pub fn generate(&self) -> RequestId {
        RequestId { number: self.0.fetch_add(1, Ordering::Relaxed), seen: None }
    }
}
