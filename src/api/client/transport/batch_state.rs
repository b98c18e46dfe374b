//! The state that [`super::batch`] keeps for each endpoint.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_proto::batch::Size;
use prost::bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::request_id::RequestId;
use crate::error::AttemptError;

/// While this many batches are in flight, the next one collects commands until it is full.
const PARTIAL_BATCHES_MAX: usize = 2;

/// The state that the attempts at one endpoint share.
#[derive(Debug)]
pub(crate) struct Batches {
    /// Each attempt in flight holds a clone.
    pub attempts: Arc<()>,
    pub open: Mutex<Option<OpenBatch>>,
    pub in_flight: Semaphore,
    /// The endpoint has denied a batch, for example because the caller may only read.
    pub is_denied: AtomicBool,
}

impl Default for Batches {
    fn default() -> Batches {
        let (attempts, open, is_denied) = Default::default();
        Batches { attempts, open, in_flight: Semaphore::new(PARTIAL_BATCHES_MAX), is_denied }
    }
}

/// The batch that new commands join. Its task sends it at the latest when this value is dropped.
#[derive(Debug)]
pub(crate) struct OpenBatch {
    pub members: mpsc::UnboundedSender<Member>,
    pub size: Size,
    pub request_id: RequestId,
    /// The time limit of its first command.
    pub time_limit: Duration,
    pub _is_open: oneshot::Sender<()>,
}

impl OpenBatch {
    /// A batch ends at the earliest deadline of its commands, so their time limits must be similar.
    pub fn accepts(&self, size: Size, time_limit: Duration) -> bool {
        self.size.plus(size).exceeded_limit().is_none()
            && self.time_limit.abs_diff(time_limit) <= self.time_limit / 8
    }
}

/// A command in a batch.
pub(crate) struct Member {
    pub command: Bytes,
    pub deadline: Instant,
    /// Receives the encoded `BatchResult`, or the error of the whole batch.
    pub done: oneshot::Sender<Result<Bytes, AttemptError>>,
}
