//! A log entry as the log stores it.

use bytes::Bytes;

use super::codec::{Batch, Position};

/// A log entry: its position, and its payload as encoded by [`super::codec`].
#[derive(Debug, Clone)]
pub struct LogRecord {
    pub at: Position,
    pub payload: Bytes,
    /// The decoded `payload`, if it is available in memory.
    pub(super) batch: Option<Batch>,
}

impl LogRecord {
    pub fn new(at: Position, payload: impl Into<Bytes>) -> LogRecord {
        LogRecord { at, payload: payload.into(), batch: None }
    }

    /// Attaches the decoded payload, so that readers need not decode it again.
    pub fn with_batch(self, batch: Batch) -> LogRecord {
        LogRecord { batch: Some(batch), ..self }
    }

    /// The decoded commands, if they are in memory. `None` means that the caller has to decode
    /// `payload`.
    pub fn batch(&self) -> Option<&Batch> {
        self.batch.as_ref()
    }
}

impl PartialEq for LogRecord {
    fn eq(&self, other: &LogRecord) -> bool {
        (self.at, &self.payload) == (other.at, &other.payload)
    }
}

impl Eq for LogRecord {}
